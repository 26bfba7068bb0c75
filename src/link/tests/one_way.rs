//! Tests of ordered streams of one-way requests.

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::relay::relay_to;
use super::*;

const PARTS: usize = 200;

/// Reports the number of each `Part`.
struct Recorder(UnboundedSender<usize>);

impl Service for Recorder {
    type Request = TestRequest;

    fn call(&self, request: TestRequest, _deadline: Instant) -> ServiceReply<TestReply> {
        if let TestRequest::Part(number, _) = request {
            self.0.send(number).unwrap();
        }
        ServiceReply::Ready(TestReply::Done(Bytes::new()))
    }
}

/// Starts a peer that does not read its first connection for `stall`.
async fn recording_peer(mut stall: Duration) -> (SocketAddr, UnboundedReceiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (numbers, received) = unbounded_channel();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            assert_eq!(accept_lane(&mut stream).await, Lane::Requests);
            let service = Arc::new(Recorder(numbers.clone()));
            let stalled = sleep(std::mem::take(&mut stall));
            tokio::spawn(async move {
                stalled.await;
                serve(
                    stream,
                    b"",
                    lane(false),
                    service,
                    None,
                    &config(),
                    &metrics(),
                )
                .await
            });
        }
    });

    (address, received)
}

/// Sends a part. Every tenth one is too large for a call on the request lane.
fn send(
    pool: &Pool<TestRequest>,
    peer: SocketAddr,
    number: usize,
) -> impl Future<Output = Result<(), LinkError>> + Send {
    let part = TestRequest::Part(
        number,
        vec![7; if number % 10 == 9 { 8 * BULK_BYTES } else { 1 }].into(),
    );
    async move {
        pool.send((&NodeId::parse("n1").unwrap(), peer), &part)
            .await
    }
}

async fn assert_in_order(mut received: UnboundedReceiver<usize>, count: usize) {
    for number in 0..count {
        assert_eq!(
            timeout_at(test_deadline(), received.recv()).await,
            Ok(Some(number))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_any_size_arrive_in_order_with_or_without_a_relay() {
    for is_relayed in [false, true] {
        let (peer, received) = recording_peer(Duration::ZERO).await;
        let pool = Pool::new(config(), metrics());
        if is_relayed {
            pool.set_relays([(peer, (NodeId::parse("n2").unwrap(), relay_to(peer).await))].into());
        }
        pool.peer(peer).liveness.mark_silent(Instant::now());
        for number in 0..PARTS {
            send(&pool, peer, number).await.unwrap();
        }
        assert_in_order(received, PARTS).await;
        assert_eq!(pool.metrics.link_relayed.get() > 0, is_relayed);
    }
}

#[tokio::test]
async fn new_connection_does_not_overtake_a_retired_one() {
    let (peer, received) = recording_peer(Duration::from_millis(100)).await;
    let pool = Pool::new(config(), metrics());
    send(&pool, peer, 0).await.unwrap();
    pool.peer(peer).lanes[Lane::Requests as usize].retire_if(|_| true);
    send(&pool, peer, 1).await.unwrap();
    assert_in_order(received, 2).await;
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn stalled_peer_stops_the_sender_and_retirement_loses_nothing() {
    let (peer, received) = recording_peer(Duration::from_secs(3)).await;
    let pool = Pool::new(config(), metrics());
    let mut sent = 0;
    let error = loop {
        match send(&pool, peer, sent).await {
            Ok(()) => sent += 1,
            Err(error) => break error,
        }
        assert!(sent < 5 * PARTS, "the queue should be bounded");
    };
    assert!(matches!(error, LinkError::Overloaded(_)), "{error:?}");
    pool.peer(peer).lanes[Lane::Requests as usize].retire_if(|_| true);
    assert_in_order(received, sent).await;
}
