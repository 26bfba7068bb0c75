//! The Redis interface: its CPU beside redis, a flush of many keys, and what abusive clients do to the others.
//!
//! Name some of `cpu`, `flush` and `abuse` to run only those. The run fails if a bound is exceeded.

mod abuse;
mod cpu;
mod flush;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use shoal_kit::namespace;
use shoal_kit::process::PATIENCE;

/// Returns whether it kept its bounds.
type Part = fn() -> bool;

const PARTS: [(&str, Part); 3] = [("cpu", cpu::run), ("flush", flush::run), ("abuse", abuse::run)];

fn main() {
    let is_named = |name: &str| std::env::args().any(|argument| argument == name);
    let runs_all = !PARTS.iter().any(|(name, _)| is_named(name));
    let mut broken = Vec::new();
    for (name, run) in PARTS.into_iter().filter(|(name, _)| runs_all || is_named(name)) {
        if !namespace::is_rerun() {
            println!("{name}");
        }
        broken.extend((!run()).then_some(name));
    }
    assert!(broken.is_empty(), "bounds were exceeded in {broken:?}");
}

fn encode<W: AsRef<[u8]>>(words: &[W]) -> Vec<u8> {
    redis::pack_command(&words.iter().map(|word| word.as_ref().to_vec()).collect::<Vec<_>>())
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the server listens");
    stream.set_read_timeout(Some(PATIENCE)).and(stream.set_nodelay(true)).expect("it is open");
    stream
}

/// Sends commands whose replies are known.
fn expect(stream: &mut TcpStream, commands: &[u8], replies: &[u8]) {
    let mut read = vec![0; replies.len()];
    stream.write_all(commands).and_then(|()| stream.read_exact(&mut read)).expect("the server answers");
    assert!(read == replies, "{:.300}", String::from_utf8_lossy(&read));
}

fn client(address: SocketAddr) -> redis::Connection {
    let client = redis::Client::open(format!("redis://{address}"));
    client.and_then(|client| client.get_connection()).expect("the node listens")
}
