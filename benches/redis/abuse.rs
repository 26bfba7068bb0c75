//! Measures how abusive clients affect a well-behaved client that sends one request per
//! millisecond. The abusive clients send oversized requests, never read replies, or open too many
//! connections.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::Measurements;
use shoal_kit::node::memory_limit_mib;
use shoal_kit::process::status_bytes;

use super::{connect, encode, expect};

const ATTACK_DURATION: Duration = Duration::from_secs(5);
const P99_MS_MAX: f64 = 50.0;

/// Runs one abusive client, and returns a summary of the node's replies.
type Abuse = fn(SocketAddr) -> String;

pub(super) fn run() -> bool {
    let cluster = Cluster::start_with(3, &["--max-memory=256MiB"]);
    let (node, limit_mib) = (
        &cluster[1],
        memory_limit_mib(&cluster[1].log().text()) as u64,
    );

    let mut stream = connect(node.address);
    let sets = [
        encode(&[&b"SET"[..], b"long", &vec![0; 1 << 20]]),
        encode(&["SET", "short", "v"]),
    ];
    expect(&mut stream, &sets.concat(), b"+OK\r\n+OK\r\n");

    let cases: [(&str, Abuse); 5] = [
        ("*1000000000", |node| repeat(node, b"*1000000000\r\n")),
        ("$9999999999", |node| repeat(node, b"*1\r\n$9999999999\r\n")),
        ("nested arrays", |node| {
            repeat(node, &b"*1\r\n".repeat(1000))
        }),
        ("ten million GETs of 1 MiB, unread", never_read),
        ("10 000 connections", connection_flood),
    ];

    let mut passed = true;
    for (name, abuse) in cases {
        let (address, mut took_ms, started) =
            (node.address, Measurements::default(), Instant::now());
        let abuser = thread::spawn(move || abuse(address));
        for iteration in (0..).take_while(|_| !abuser.is_finished()) {
            // Measure latency from the scheduled send time. If the node stalls, every request that
            // the stall delays then counts as slow, not just the first one.
            let due = started + Duration::from_millis(iteration);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            expect(&mut stream, b"GET short\r\n", b"$1\r\nv\r\n");
            took_ms.add(due.elapsed().as_secs_f64() * 1e3);
        }

        let (p99, peak) = (
            took_ms.quantile(0.99),
            status_bytes(node.pid(), "VmHWM:") >> 20,
        );
        let summary = abuser.join().expect("abusive client should not panic");
        println!(
            "  {name}: well-behaved client p99 {p99:.1} ms, peak memory so far {peak} MiB\n    {summary}"
        );
        passed &= p99 <= P99_MS_MAX && peak <= limit_mib;
    }
    passed
}

fn first_line(stream: &TcpStream) -> String {
    let mut line = String::new();
    BufReader::new(stream)
        .read_line(&mut line)
        .map_or_else(|error| error.to_string(), |_| line.trim().into())
}

fn tally(lines: impl Iterator<Item = String>) -> String {
    let mut counts = BTreeMap::<String, usize>::new();
    for line in lines {
        *counts.entry(line).or_default() += 1;
    }
    counts
        .iter()
        .map(|(line, count)| format!("{count} × {line}"))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Repeatedly sends `bytes`, each time on a new connection.
fn repeat(node: SocketAddr, bytes: &[u8]) -> String {
    let started = Instant::now();
    tally(
        (0..3000)
            .take_while(|_| started.elapsed() < ATTACK_DURATION)
            .map(|_| {
                let mut stream = connect(node);
                stream.write_all(bytes).expect("write should succeed");
                let line = first_line(&stream);
                assert!(
                    matches!(stream.read(&mut [0]), Ok(0) | Err(_)),
                    "the connection should be closed after {line}"
                );
                line
            }),
    )
}

fn never_read(node: SocketAddr) -> String {
    let (mut stream, gets) = (connect(node), encode(&["GET", "long"]).repeat(1000));
    stream
        .set_write_timeout(Some(ATTACK_DURATION))
        .expect("socket should be open");
    let sent = (0..10_000)
        .take_while(|_| stream.write_all(&gets).is_ok())
        .count();
    format!("blocked by backpressure after {sent} thousand commands")
}

fn connection_flood(node: SocketAddr) -> String {
    let open = |_| {
        let mut stream = connect(node);
        stream
            .write_all(&encode(&["PING"]))
            .expect("write should succeed");
        let line = first_line(&stream);
        // Close rejected connections, as a real client would.
        ((line == "+PONG").then_some(stream), line)
    };
    let all: Vec<_> = (0..10_000).map(open).collect();
    tally(all.iter().map(|(_, line)| line.clone()))
}
