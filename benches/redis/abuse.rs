//! Clients that send too much, read nothing or open too many connections, beside one that asks every millisecond.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::figures::Figures;
use shoal_kit::node::promised_mib;
use shoal_kit::process::status_bytes;

use super::{connect, encode, expect};

const LASTS: Duration = Duration::from_secs(5);
const P99_MS_MAX: f64 = 50.0;

/// Returns what the node said to it.
type Abuse = fn(SocketAddr) -> String;

pub(super) fn run() -> bool {
    let cluster = Cluster::start_with(3, &["--max-memory=256MiB"]);
    let (node, promised) = (&cluster[1], promised_mib(&cluster[1].log().text()) as u64);
    let mut stream = connect(node.address);
    let sets = [encode(&[&b"SET"[..], b"long", &vec![0; 1 << 20]]), encode(&["SET", "short", "v"])];
    expect(&mut stream, &sets.concat(), b"+OK\r\n+OK\r\n");
    let cases: [(&str, Abuse); 5] = [
        ("*1000000000", |node| repeat(node, b"*1000000000\r\n")),
        ("$9999999999", |node| repeat(node, b"*1\r\n$9999999999\r\n")),
        ("nested arrays", |node| repeat(node, &b"*1\r\n".repeat(1000))),
        ("ten million GETs of 1 MiB, unread", unread),
        ("10 000 connections", crowd),
    ];
    let mut is_kept = true;
    for (name, abuse) in cases {
        let (address, mut took_ms, began) = (node.address, Figures::default(), Instant::now());
        let abuser = thread::spawn(move || abuse(address));
        for turn in (0..).take_while(|_| !abuser.is_finished()) {
            // From the time at which the request is due, so that a stall counts for all that it holds up.
            let due = began + Duration::from_millis(turn);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            expect(&mut stream, b"GET short\r\n", b"$1\r\nv\r\n");
            took_ms.add(due.elapsed().as_secs_f64() * 1e3);
        }
        let (p99, peak) = (took_ms.quantile(0.99), status_bytes(node.pid(), "VmHWM:") >> 20);
        let said = abuser.join().expect("it has not failed");
        println!("  {name}: p99 of another client {p99:.1} ms, at most {peak} MiB so far\n    {said}");
        is_kept &= p99 <= P99_MS_MAX && peak <= promised;
    }
    is_kept
}

fn first_line(stream: &TcpStream) -> String {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).map_or_else(|error| error.to_string(), |_| line.trim().into())
}

fn tally(lines: impl Iterator<Item = String>) -> String {
    let mut counts = BTreeMap::<String, usize>::new();
    lines.for_each(|line| *counts.entry(line).or_default() += 1);
    counts.iter().map(|(line, count)| format!("{count} × {line}")).collect::<Vec<_>>().join("; ")
}

/// Sends this on one new connection after the other.
fn repeat(node: SocketAddr, bytes: &[u8]) -> String {
    let began = Instant::now();
    tally((0..3000).take_while(|_| began.elapsed() < LASTS).map(|_| {
        let mut stream = connect(node);
        stream.write_all(bytes).expect("the node reads");
        let line = first_line(&stream);
        assert!(matches!(stream.read(&mut [0]), Ok(0) | Err(_)), "the connection ends after {line}");
        line
    }))
}

fn unread(node: SocketAddr) -> String {
    let (mut stream, gets) = (connect(node), encode(&["GET", "long"]).repeat(1000));
    stream.set_write_timeout(Some(LASTS)).expect("it is open");
    let sent = (0..10_000).take_while(|_| stream.write_all(&gets).is_ok()).count();
    format!("held back after {sent} thousand commands")
}

fn crowd(node: SocketAddr) -> String {
    let open = |_| {
        let mut stream = connect(node);
        stream.write_all(&encode(&["PING"])).expect("the node reads");
        let line = first_line(&stream);
        // A client closes a connection that was refused.
        (Some(stream).filter(|_| line == "+PONG"), line)
    };
    let all: Vec<_> = (0..10_000).map(open).collect();
    tally(all.iter().map(|(_, line)| line.clone()))
}
