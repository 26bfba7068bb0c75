//! Both ends of a link over loopback, with services that answer, dawdle or talk nonsense.

mod calls;
mod failures;
mod message;
mod proof;
mod relay;
mod reversed;
mod secrets;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout_at};

use self::message::{Ask, Told, get};
use super::*;
use crate::runtime::{NodeClock, TcpListener, TcpStream};
use crate::telemetry::Metrics;
use shoal_model::NodeId;

/// Answers [`Ask::Get`] with its text as the value. A text that starts with a number of milliseconds takes that long.
struct Echo;

impl Service for Echo {
    type Request = Ask;

    fn call(&self, request: Ask, _deadline: Instant) -> Answer<Told> {
        let Ask::Get(text) = request else { return Answer::Now(Told::Done(Bytes::new())) };
        if text == "long head" {
            return Answer::Now(Told::Refused("x".repeat(BULK_BYTES)));
        }
        let pause = text.split(' ').next().and_then(|first| first.parse().ok());
        let value = if text == "long" { Bytes::from(vec![7; BULK_BYTES + 1]) } else { Bytes::from(text) };
        match pause {
            None => Answer::Now(Told::Done(value)),
            Some(ms) => Answer::Later(Box::pin(async move {
                sleep(Duration::from_millis(ms)).await;
                Told::Done(value)
            })),
        }
    }
}

fn config() -> LinkConfig {
    let node_id = NodeId::parse("test").unwrap();
    LinkConfig {
        cluster: "test".into(),
        ring: shoal_model::RingSettings::default(),
        me: Party { address: ([127, 0, 0, 1], 1).into(), node_id, boot: 1 },
        keyring: None,
        nonces: Arc::default(),
        tls: None,
        protocols: Protocols::OURS,
        value_bytes_max: 1 << 20,
        clock: NodeClock::system(),
        seed: 1,
    }
}

/// Many requests at once, every third of which takes some time, so that answers come out of order. Each must get its own.
async fn ask_out_of_order(pool: &Arc<Pool<Ask>>, peer: SocketAddr) {
    let mut asking = tokio::task::JoinSet::new();
    for number in 0..500 {
        let pool = pool.clone();
        let key =
            if number % 3 == 0 { format!("{} ms {number}", number % 20) } else { format!("key {number}") };
        asking.spawn(async move {
            let value = pool.call(peer, &get(&key), soon()).await.unwrap().value();
            assert_eq!(value, key.as_bytes());
        });
    }
    while let Some(asked) = asking.join_next().await {
        asked.unwrap();
    }
}

/// Of a peer that takes what this node takes.
fn lane(bulk: bool) -> (Lane, usize) {
    (if bulk { Lane::Bulk } else { Lane::Requests }, config().frame_bytes_max())
}

fn metrics() -> Arc<Metrics> {
    Metrics::new(&NodeId::parse("test").unwrap())
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

/// Reads the upgrade request and accepts it; true if it was for the bulk lane.
async fn accept(stream: &mut TcpStream) -> bool {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\n\r\n").await.unwrap();
    String::from_utf8(head).unwrap().contains("shoal-lane: bulk")
}

/// A peer that serves `Echo`, and how often it was connected to on each lane.
async fn echo_peer() -> (SocketAddr, Arc<[AtomicUsize; 2]>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let connects: Arc<[AtomicUsize; 2]> = Arc::default();
    let counted = connects.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counted = counted.clone();
            tokio::spawn(async move {
                let bulk = accept(&mut stream).await;
                counted[usize::from(bulk)].fetch_add(1, Ordering::SeqCst);
                let _ = serve(stream, b"", lane(bulk), Arc::new(Echo), None, &config(), &metrics()).await;
            });
        }
    });
    (address, connects)
}

/// The request for a link, and the value of one of its headers.
async fn asked(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}
