//! A blocking, pipelining RESP2 client that generates load for tests and benchmarks.
//!
//! It trusts the server's framing. The protocol tests check replies with a third-party parser
//! instead.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::node::Node;
use crate::process::{WAIT_TIMEOUT, cpu_seconds, poll};

/// The maximum number of commands in flight on a connection.
pub const PIPELINE_DEPTH: usize = 200;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple string or a bulk string.
    Text(String),
    /// A bulk string that is not UTF-8, such as a HyperLogLog.
    Binary(Vec<u8>),
    /// An error, without the leading `-`.
    Error(String),
    Integer(i64),
    Nil,
    Array(Vec<Reply>),
}

impl Reply {
    #[track_caller]
    pub fn text(&self) -> &str {
        let Reply::Text(text) = self else {
            panic!("expected a string, got {self:?}")
        };
        text
    }

    #[track_caller]
    pub fn integer(&self) -> i64 {
        let Reply::Integer(number) = self else {
            panic!("expected an integer, got {self:?}")
        };
        *number
    }

    #[track_caller]
    pub fn array(&self) -> &[Reply] {
        let Reply::Array(items) = self else {
            panic!("expected an array, got {self:?}")
        };
        items
    }

    pub fn is_out_of_memory(&self) -> bool {
        matches!(self, Reply::Error(message) if message.starts_with("OOM"))
    }
}

/// A blocking Redis client with one connection. Commands are passed as strings, such as
/// `SET key value`, and are split into arguments at each space.
pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn connect(address: SocketAddr) -> Client {
        Client(BufReader::with_capacity(64 << 10, connect(address)))
    }

    /// Connects and authenticates.
    pub fn login(address: SocketAddr, api_key: &str) -> Client {
        let mut client = Client::connect(address);
        assert_eq!(client.query(&format!("AUTH {api_key}")).text(), "OK");
        client
    }

    pub fn query(&mut self, command: &str) -> Reply {
        self.pipeline(&[command]).remove(0)
    }

    /// Runs a script without keys or arguments.
    pub fn eval(&mut self, script: &str) -> Reply {
        self.send(&encode(&["EVAL", script, "0"]));
        self.reply()
    }

    /// Sends each command once and returns the replies in order.
    pub fn pipeline(&mut self, commands: &[impl AsRef<str>]) -> Vec<Reply> {
        let mut replies = Vec::with_capacity(commands.len());
        for commands in commands.chunks(PIPELINE_DEPTH) {
            let mut bytes = Vec::new();
            for command in commands {
                bytes.extend(encode(&command.as_ref().split(' ').collect::<Vec<_>>()));
            }
            self.send(&bytes);
            replies.extend(commands.iter().map(|_| self.reply()));
        }
        replies
    }

    /// Sends commands that set up a test, and asserts that none of them fails.
    #[track_caller]
    pub fn set_up(&mut self, commands: &[impl AsRef<str>]) {
        for (command, reply) in commands.iter().zip(self.pipeline(commands)) {
            assert!(
                !matches!(reply, Reply::Error(_)),
                "{:.60}: {reply:?}",
                command.as_ref()
            );
        }
    }

    /// Builds a large collection with a `command` such as `SADD key`. A node limits the time that
    /// one command may take, so each gets few enough `members` to stay far below that limit on any
    /// machine.
    #[track_caller]
    pub fn add_all(&mut self, command: &str, members: impl IntoIterator<Item = String>) {
        const MEMBERS_PER_COMMAND: usize = 500;
        for members in Vec::from_iter(members).chunks(MEMBERS_PER_COMMAND) {
            self.set_up(&[format!("{command} {}", members.join(" "))]);
        }
    }

    /// Like `pipeline`, but retries failed commands, because faults and overload can cause
    /// timeouts. `OOM` errors are not retried. The commands must be idempotent and independent of
    /// each other.
    #[track_caller]
    pub fn retrying(&mut self, commands: impl IntoIterator<Item = String>) -> Vec<Reply> {
        let commands: Vec<String> = commands.into_iter().collect();
        let mut replies = self.pipeline(&commands);
        let has_failed =
            |reply: &Reply| matches!(reply, Reply::Error(_)) && !reply.is_out_of_memory();
        for (command, reply) in commands
            .iter()
            .zip(&mut replies)
            .filter(|(_, reply)| has_failed(reply))
        {
            let succeeded = poll(WAIT_TIMEOUT, || {
                *reply = self.query(command);
                !has_failed(reply)
            });
            assert!(succeeded, "{command:.60}: {reply:?}");
        }
        replies
    }

    /// Sets each key. `value` may be followed by options, such as `EX 60`.
    #[track_caller]
    pub fn set_all(&mut self, keys: &[String], value: &str) {
        for keys in keys.chunks(PIPELINE_DEPTH) {
            for reply in self.retrying(keys.iter().map(|key| format!("SET {key} {value}"))) {
                assert_eq!(reply.text(), "OK");
            }
        }
    }

    /// Reads each key with `GET`, and returns those that exist.
    #[track_caller]
    pub fn existing(&mut self, keys: &[String]) -> Vec<String> {
        let replies = self.retrying(keys.iter().map(|key| format!("GET {key}")));
        keys.iter()
            .zip(replies)
            .filter(|(_, reply)| *reply != Reply::Nil)
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Runs `SCAN` until the cursor returns to 0. Returns all keys, including any duplicates.
    #[track_caller]
    pub fn scan(&mut self, options: &str) -> Vec<String> {
        let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
        loop {
            let page = self
                .retrying([format!("SCAN {cursor} {options}")])
                .remove(0);
            keys.extend(
                page.array()[1]
                    .array()
                    .iter()
                    .map(|key| key.text().to_owned()),
            );
            cursor = page.array()[0].text().to_owned();
            if cursor == "0" {
                return keys;
            }
        }
    }

    /// Returns a field of `INFO`.
    #[track_caller]
    pub fn info(&mut self, field: &str) -> String {
        let info = self.query("INFO");
        let value = info
            .text()
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value
            .unwrap_or_else(|| panic!("{field} not found in {info:?}"))
            .to_owned()
    }

    /// Sends encoded commands without waiting for their replies.
    pub fn send(&mut self, commands: &[u8]) {
        self.0
            .get_mut()
            .write_all(commands)
            .expect("server should accept commands");
    }

    pub fn reply(&mut self) -> Reply {
        let mut line = String::new();
        self.0.read_line(&mut line).expect("server should reply");
        let (kind, rest) = line
            .trim_end()
            .split_at_checked(1)
            .expect("connection should stay open");

        let length = || rest.parse::<usize>().expect("length should be an integer");
        match kind {
            "+" => Reply::Text(rest.into()),
            "-" => Reply::Error(rest.into()),
            ":" => Reply::Integer(rest.parse().expect("reply should be an integer")),
            "$" | "*" if rest == "-1" => Reply::Nil,
            "$" => {
                let mut bytes = vec![0; length() + 2];
                self.0
                    .read_exact(&mut bytes)
                    .expect("server should send the whole string");
                bytes.truncate(length());
                String::from_utf8(bytes)
                    .map_or_else(|error| Reply::Binary(error.into_bytes()), Reply::Text)
            }
            "*" => Reply::Array((0..length()).map(|_| self.reply()).collect()),
            _ => panic!("unexpected reply {line:?}"),
        }
    }
}

pub fn encode<W: AsRef<[u8]>>(words: &[W]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        write!(bytes, "${}\r\n", word.len()).expect("writing to a vector should succeed");
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

pub fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("server should accept connections");
    stream
        .set_read_timeout(Some(WAIT_TIMEOUT))
        .and(stream.set_write_timeout(Some(WAIT_TIMEOUT)))
        .and(stream.set_nodelay(true))
        .expect("socket should be open");
    stream
}

/// Returns the CPU time that the processes in `pids` use per pipeline, in microseconds.
///
/// Sends the encoded `pipelines` round-robin for `duration`. Each of 50 connections keeps one
/// pipeline in flight. Panics if the response to a pipeline differs from `replies`.
pub fn cpu_per_pipeline(
    address: SocketAddr,
    pids: &[u32],
    pipelines: &[Vec<u8>],
    replies: &[u8],
    duration: Duration,
) -> f64 {
    const CONNECTIONS: usize = 50;
    let mut pipelines = pipelines.iter().cycle();
    let mut streams: Vec<_> = (0..CONNECTIONS).map(|_| connect(address)).collect();
    let (until, before) = (Instant::now() + duration, cpu_seconds(pids));
    let (mut read, mut sent, mut is_running) = (replies.to_vec(), CONNECTIONS, true);
    for (stream, pipeline) in streams.iter_mut().zip(&mut pipelines) {
        stream.write_all(pipeline).expect("write should succeed");
    }
    while is_running {
        is_running = Instant::now() < until;
        for (stream, pipeline) in streams.iter_mut().zip(&mut pipelines) {
            stream.read_exact(&mut read).expect("server should reply");
            assert!(read == replies, "{}", String::from_utf8_lossy(&read));
            if is_running {
                stream.write_all(pipeline).expect("write should succeed");
                sent += 1;
            }
        }
    }
    (cpu_seconds(pids) - before) * 1e6 / sent as f64
}

/// Finds the address of the additional Redis listener for `mode` in the node's log.
pub fn redis_port(node: &Node, mode: &str) -> SocketAddr {
    let find = || {
        let lines = node.log().with_message("listening for Redis clients");
        lines.iter().find(|line| line["mode"] == mode)?["address"]
            .as_str()?
            .parse()
            .ok()
    };
    assert!(
        poll(WAIT_TIMEOUT, || find().is_some()),
        "{}",
        node.log().tail(20)
    );
    find().expect("node should log the listener address")
}

/// Waits until `CLUSTER SLOTS` lists this many `masters` on the host of `address`. Returns the
/// master of each slot.
pub fn slot_table(address: SocketAddr, masters: usize) -> Vec<SocketAddr> {
    let mut table = Vec::new();
    let is_complete = poll(WAIT_TIMEOUT, || {
        table.clear();
        for range in Client::connect(address).query("CLUSTER SLOTS").array() {
            let [first, last, master, ..] = range.array() else {
                panic!("invalid slot range {range:?}")
            };
            assert_eq!(
                first.integer() as usize,
                table.len(),
                "ranges should be consecutive"
            );
            let master = SocketAddr::new(address.ip(), master.array()[1].integer() as u16);
            table.resize(last.integer() as usize + 1, master);
        }
        BTreeSet::from_iter(&table).len() == masters
    });
    assert!(is_complete, "{address} does not list {masters} masters");
    table
}
