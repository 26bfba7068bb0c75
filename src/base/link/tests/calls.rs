//! Calls that succeed, and the connection that each takes.

use super::*;

/// Answers with how many requests began before. A note is served by a future.
#[derive(Default)]
struct Counter(Arc<AtomicUsize>);

impl Service for Counter {
    type Request = Ask;

    fn call(&self, request: Ask, _deadline: Instant) -> Answer<Told> {
        let counter = self.0.clone();
        let count = move || Told::Count(counter.fetch_add(1, Ordering::SeqCst));
        match request {
            Ask::Note => Answer::Later(Box::pin(async move { count() })),
            _ => Answer::Now(count()),
        }
    }
}

#[tokio::test]
async fn what_is_told_begins_in_order_without_a_reply_and_opens_no_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        accept(&mut stream).await;
        let service = Arc::new(Counter::default());
        serve(stream, b"", lane(false), service, None, &config(), &metrics()).await
    });
    let pool = Pool::new(config(), metrics());
    assert!(matches!(pool.tell(peer, &Ask::Note), Err(LinkError::Broken(_))), "nothing is open");
    let count = async || pool.call(peer, &get("key"), soon()).await.unwrap();
    assert_eq!(count().await, Told::Count(0));
    pool.tell(peer, &Ask::Note).unwrap();
    pool.tell(peer, &Ask::Note).unwrap();
    assert_eq!(count().await, Told::Count(3));
}

#[tokio::test]
async fn every_asker_gets_its_own_answer_over_one_connection() {
    let (peer, connects) = echo_peer().await;
    let pool = Arc::new(Pool::new(config(), metrics()));
    ask_out_of_order(&pool, peer).await;
    assert_eq!(connects[0].load(Ordering::SeqCst), 1);
    assert_eq!(connects[1].load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_long_answer_comes_over_the_bulk_connection() {
    let (peer, connects) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    let value = pool.call(peer, &get("long"), soon()).await.unwrap().value();
    assert_eq!(value.len(), BULK_BYTES + 1);
    assert_eq!(connects[1].load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_long_head_takes_the_bulk_connection_in_either_direction() {
    let (peer, connects) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    assert!(pool.call(peer, &get("long head"), soon()).await.is_ok());
    assert_eq!(connects[1].load(Ordering::SeqCst), 1);
    let (peer, connects) = echo_peer().await;
    assert!(pool.call(peer, &get(&"x".repeat(BULK_BYTES)), soon()).await.is_ok());
    assert_eq!(connects[1].load(Ordering::SeqCst), 1);
}

/// Counts what it is asked, and answers everything at length.
struct Wordy(AtomicUsize);

impl Service for Wordy {
    type Request = Ask;

    fn call(&self, _: Ask, _: Instant) -> Answer<Told> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Answer::Now(Told::Done(Bytes::from(vec![7; BULK_BYTES + 1])))
    }
}

#[tokio::test]
async fn a_write_is_not_asked_twice_however_long_its_answer_is() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    let service = Arc::new(Wordy(AtomicUsize::new(0)));
    let served = service.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let bulk = accept(&mut stream).await;
            let service = served.clone();
            tokio::spawn(async move {
                let _ = serve(stream, b"", lane(bulk), service, None, &config(), &metrics()).await;
            });
        }
    });
    let pool = Pool::new(config(), metrics());
    for (request, times) in [(get("key"), 2), (Ask::Write, 1)] {
        service.0.store(0, Ordering::SeqCst);
        let value = pool.call(peer, &request, soon()).await.unwrap().value();
        assert_eq!(value.len(), BULK_BYTES + 1);
        assert_eq!(service.0.load(Ordering::SeqCst), times);
    }
}

#[tokio::test]
async fn a_frame_that_is_longer_than_the_peer_takes_is_not_sent() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            asked(&mut stream).await;
            let answer =
                format!("HTTP/1.1 101 Switching Protocols\r\n{FRAME_HEADER}: {FRAME_BYTES_LEAST}\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.unwrap();
            tokio::spawn(async move {
                let _ = serve(stream, b"", lane(true), Arc::new(Echo), None, &config(), &metrics()).await;
            });
        }
    });
    let metrics = metrics();
    let pool = Pool::new(config(), metrics.clone());
    let long = Bytes::from(vec![7; FRAME_BYTES_LEAST]);
    let refused = pool.call(peer, &Ask::Copy(long.clone()), soon()).await;
    assert!(matches!(refused, Err(LinkError::TooLong)), "{refused:?}");
    // It goes on over the connection that is there.
    assert!(pool.call(peer, &Ask::Copy(long.slice(1024..)), soon()).await.is_ok());
    assert_eq!(metrics.link_connects.get(), 1);
}

#[tokio::test]
async fn a_deadline_is_kept_and_the_late_answer_disturbs_nobody() {
    let (peer, _) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    let asked = Instant::now();
    let late = pool.call(peer, &get("300 late"), asked + Duration::from_millis(50)).await;
    assert!(matches!(late, Err(LinkError::Late(_))), "{late:?}");
    assert!(asked.elapsed() < Duration::from_millis(250));
    sleep(Duration::from_millis(400)).await;
    let value = pool.call(peer, &get("still here"), soon()).await.unwrap().value();
    assert_eq!(value, "still here");
}

#[tokio::test]
async fn a_peer_that_is_busy_is_waited_for() {
    let (peer, _) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    let value = pool.call(peer, &get("350 ms of work"), soon()).await.unwrap().value();
    assert_eq!(value, "350 ms of work");
}
