//! Benchmarks the Redis API: CPU usage compared with Redis, a large flush, and the impact of
//! abusive clients.
//!
//! To select benchmarks, pass one or more of `commands`, `round-trips`, `sweep`, `collections`,
//! `bytes`, `publish`, `waiting`, `transactions`, `moves`, `flush` and `abuse`. The run fails if a benchmark misses its
//! performance target. Those of CPU time per command have none: compare with the previous binary.

mod abuse;
mod collections;
mod commands;
mod flush;
mod moves;
mod publish;
mod round_trips;
mod transactions;
mod waiting;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;

use shoal_kit::namespace;
use shoal_kit::resp::{connect, encode};

/// Runs one benchmark, and returns whether it met its performance targets.
type Benchmark = fn() -> bool;

const BENCHMARKS: [(&str, Benchmark); 11] = [
    ("commands", commands::run),
    ("round-trips", round_trips::run),
    ("sweep", commands::sweep),
    ("collections", collections::run),
    ("bytes", collections::bytes),
    ("publish", publish::run),
    ("waiting", waiting::run),
    ("transactions", transactions::run),
    ("moves", moves::run),
    ("flush", flush::run),
    ("abuse", abuse::run),
];

fn main() -> ExitCode {
    shoal_kit::measurements::print_builds();

    let is_named = |name: &str| std::env::args().any(|argument| argument == name);
    let runs_all = !BENCHMARKS.iter().any(|(name, _)| is_named(name));
    let mut failed = Vec::new();
    for (name, run) in BENCHMARKS
        .into_iter()
        .filter(|(name, _)| runs_all || is_named(name))
    {
        if !namespace::is_rerun() {
            println!("{name}");
        }
        if !run() {
            failed.push(name);
        }
    }
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("limits exceeded in {failed:?}");
    ExitCode::from(2)
}

/// Sends `commands` and asserts that the server returns exactly `replies`.
fn expect(stream: &mut TcpStream, commands: &[u8], replies: &[u8]) {
    let mut read = vec![0; replies.len()];
    stream
        .write_all(commands)
        .and_then(|()| stream.read_exact(&mut read))
        .expect("server should reply");
    assert!(read == replies, "{:.300}", String::from_utf8_lossy(&read));
}

fn client(address: SocketAddr) -> redis::Connection {
    let client = redis::Client::open(format!("redis://{address}"));
    client
        .and_then(|client| client.get_connection())
        .expect("node should accept connections")
}
