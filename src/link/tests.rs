//! End-to-end link tests over loopback, with responsive, slow and misbehaving peers.

mod authentication;
mod calls;
mod failures;
mod lifelines;
mod message;
mod one_way;
mod relay;
mod secrets;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use shoal_runtime::{NodeClock, TcpListener, TcpStream};
use shoal_telemetry::Metrics;
use shoal_types::{NodeId, Protocols};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout_at};

use self::message::{TestReply, TestRequest, get};
use super::*;

/// A service that replies to a [`TestRequest::Get`] with the request's own text. If the text starts
/// with a number, the reply is delayed by that many milliseconds.
struct Echo;

impl Service for Echo {
    type Request = TestRequest;

    fn call(&self, request: TestRequest, _deadline: Instant) -> ServiceReply<TestReply> {
        let TestRequest::Get(text) = request else {
            return ServiceReply::Ready(TestReply::Done(Bytes::new()));
        };
        if text == "long head" {
            return ServiceReply::Ready(TestReply::Refused("x".repeat(BULK_BYTES)));
        }
        let delay = text.split(' ').next().and_then(|first| first.parse().ok());
        let value = if text == "long" {
            Bytes::from(vec![7; BULK_BYTES + 1])
        } else {
            Bytes::from(text)
        };
        match delay {
            None => ServiceReply::Ready(TestReply::Done(value)),
            Some(ms) => ServiceReply::Deferred(Box::pin(async move {
                sleep(Duration::from_millis(ms)).await;
                TestReply::Done(value)
            })),
        }
    }
}

fn config() -> LinkConfig {
    let node_id = NodeId::parse("test").unwrap();
    LinkConfig {
        cluster: "test".into(),
        ring: shoal_ring::RingSettings::default(),
        me: PeerIdentity {
            address: ([127, 0, 0, 1], 1).into(),
            node_id,
            boot_id: 1,
        },
        keyring: None,
        nonces: Arc::default(),
        tls: None,
        protocols: Protocols::supported(),
        value_bytes_max: 1 << 20,
        clock: NodeClock::system(),
        seed: 1,
        threads: shoal_runtime::Threads::default(),
        frame_memory: FrameMemory::default(),
    }
}

/// Sends many concurrent requests and checks that each gets its own reply. Every third reply is
/// delayed, so replies arrive out of order.
async fn call_out_of_order(pool: &Arc<Pool<TestRequest>>, peer: SocketAddr) {
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..500 {
        let pool = pool.clone();
        let key = if number % 3 == 0 {
            format!("{} ms {number}", number % 20)
        } else {
            format!("key {number}")
        };
        calls.spawn(async move {
            let value = pool
                .call(peer, &get(&key), test_deadline())
                .await
                .unwrap()
                .value();
            assert_eq!(value, key.as_bytes());
        });
    }
    while let Some(result) = calls.join_next().await {
        result.unwrap();
    }
}

/// Returns the bulk lane if `bulk` is set, or else the request lane. Also returns the maximum frame
/// size of the test configuration.
fn lane(bulk: bool) -> (Lane, usize) {
    (
        if bulk { Lane::Bulk } else { Lane::Requests },
        config().frame_bytes_max(),
    )
}

fn metrics() -> Arc<Metrics> {
    Metrics::new(&NodeId::parse("test").unwrap())
}

fn test_deadline() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

/// Reads and accepts an upgrade request. Returns `true` if the request is for `Lane::Bulk`, the
/// connection for large messages.
async fn accept(stream: &mut TcpStream) -> bool {
    accept_lane(stream).await == Lane::Bulk
}

async fn accept_lane(stream: &mut TcpStream) -> Lane {
    let head = read_upgrade_request(stream).await;
    stream
        .write_all(b"HTTP/1.1 101 Switching Protocols\r\nshoal-protocols: 2\r\n\r\n")
        .await
        .unwrap();
    Lane::parse(
        head.lines()
            .find_map(|line| line.strip_prefix("shoal-lane: ")),
    )
}

/// Starts a peer that serves `Echo`. Returns its address and its connection count per lane.
async fn echo_peer() -> (SocketAddr, Arc<[AtomicUsize; 2]>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let connects: Arc<[AtomicUsize; 2]> = Arc::default();
    let counters = connects.clone();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counters = counters.clone();
            tokio::spawn(async move {
                let bulk = accept(&mut stream).await;
                counters[usize::from(bulk)].fetch_add(1, Ordering::SeqCst);
                let _ = serve(
                    stream,
                    b"",
                    lane(bulk),
                    Arc::new(Echo),
                    None,
                    &config(),
                    &metrics(),
                )
                .await;
            });
        }
    });

    (address, connects)
}

/// Reads the request line and headers of an upgrade request.
async fn read_upgrade_request(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}
