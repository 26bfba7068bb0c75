//! The Redis protocol on real nodes: shoal-specific behavior that the public suites in
//! `tests/compat/redis` do not cover. Every reply is decoded by a third-party parser.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Bytes, BytesMut};
use resp_rs::resp3::{self, Frame};
use serde_json::json;
use shoal::types::Slot;
use shoal_kit::files::ApiKeys;
use shoal_kit::resp::redis_port;

use crate::cluster::Cluster;
use crate::node::{Node, batch};
use crate::process::{self, WAIT_TIMEOUT, poll};
use crate::shared;
use crate::timing::{Timing, with_timing};

const MIB: usize = 1 << 20;

/// A Redis client connection.
pub(crate) struct Redis<S = TcpStream> {
    stream: S,
    input: BytesMut,
}

impl Redis {
    pub(crate) fn connect(address: SocketAddr) -> Redis {
        let stream = TcpStream::connect(address).expect("connect should succeed");
        stream
            .set_read_timeout(Some(WAIT_TIMEOUT))
            .expect("connection should be open");
        Redis {
            stream,
            input: BytesMut::new(),
        }
    }
}

impl<S: Read + Write> Redis<S> {
    /// Sends a space-separated command and returns the reply, formatted by [`format_frame`].
    pub(crate) fn query(&mut self, words: &str) -> String {
        self.call(&words.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    pub(crate) fn call(&mut self, arguments: &[&[u8]]) -> String {
        self.send(&encode(arguments));
        self.reply()
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("write should succeed");
    }

    /// Reads the next reply. Returns the string `"closed"` at EOF.
    pub(crate) fn reply(&mut self) -> String {
        self.frame()
            .map_or("closed".into(), |frame| format_frame(&frame))
    }

    fn frame(&mut self) -> Option<Frame> {
        let mut read = vec![0; MIB];
        loop {
            let input = self.input.split().freeze();
            match resp3::parse_frame(input.clone()) {
                Ok((frame, rest)) => {
                    self.input.extend_from_slice(&rest);
                    return Some(frame);
                }
                Err(error) => assert_eq!(error, resp_rs::ParseError::Incomplete),
            }
            self.input.extend_from_slice(&input);
            let bytes = self
                .stream
                .read(&mut read)
                .expect("node should reply or close the connection");
            if bytes == 0 {
                return None;
            }
            self.input.extend_from_slice(&read[..bytes]);
        }
    }

    /// Runs each command and asserts its reply. An expected reply that ends with `…` matches as a
    /// prefix.
    #[track_caller]
    pub(crate) fn expect(&mut self, script: &[(&str, &str)]) {
        for (command, expected) in script {
            let reply = self.query(command);
            let is_match = expected
                .strip_suffix('…')
                .map_or(reply == *expected, |start| reply.starts_with(start));
            assert!(is_match, "{command}: expected {expected:?}, got {reply:?}");
        }
    }

    /// Asserts that `key` has what is left of a TTL of `seconds`, which was set after `since`.
    #[track_caller]
    pub(crate) fn expect_ttl(&mut self, key: &str, seconds: u64, since: Instant) {
        let reply = self.query(&format!("TTL {key}"));
        let passed = since.elapsed().as_secs_f64().round() as u64;
        let is_match = (seconds - passed..=seconds).any(|left| reply == format!(":{left}"));
        assert!(is_match, "TTL {key} is {reply}, {passed} s after {seconds}");
    }
}

fn encode(arguments: &[&[u8]]) -> Vec<u8> {
    let bulk = |argument: &&[u8]| Frame::BulkString(Some(Bytes::copy_from_slice(argument)));
    resp3::frame_to_bytes(&Frame::Array(Some(arguments.iter().map(bulk).collect()))).to_vec()
}

/// Formats a reply as compact text.
fn format_frame(frame: &Frame) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    match frame {
        Frame::SimpleString(bytes) | Frame::BulkString(Some(bytes)) => text(bytes),
        Frame::VerbatimString { payload } => text(&payload.slice("txt:".len()..)),
        Frame::Error(bytes) => format!("-{}", text(bytes)),
        Frame::Integer(number) => format!(":{number}"),
        Frame::BulkString(None) | Frame::Array(None) => "nil".into(),
        Frame::Null => "null".into(),
        Frame::Array(Some(all)) => {
            format!(
                "[{}]",
                all.iter().map(format_frame).collect::<Vec<_>>().join(" ")
            )
        }
        Frame::Push(all) => format!(">{}", format_frame(&Frame::Array(Some(all.clone())))),
        Frame::Map(all) => {
            let pairs = all
                .iter()
                .map(|(name, value)| format!("{}={}", format_frame(name), format_frame(value)));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(" "))
        }
        other => panic!("unexpected frame {other:?}"),
    }
}

#[test]
fn redis_and_http_share_one_keyspace() {
    let cluster = shared::cluster(3);
    let mut redis = Redis::connect(cluster[1].address);
    let started = Instant::now();
    cluster[2]
        .put_json("greeting", &json!({"value": "hello", "ttl": 60}))
        .expect(200);
    redis.expect_ttl("greeting", 60, started);
    redis.expect(&[("GET greeting", "hello"), ("APPEND greeting !", ":6")]);
    assert_eq!(cluster[3].value("greeting").as_deref(), Some("hello!"));

    assert_eq!(redis.call(&[b"SET", b"\xac\xed\0\x05", b"\xff"]), "OK");
    let hit = cluster[2].get("/api/v1/cache/%AC%ED%00%05").expect(200);
    assert_eq!(
        [&hit["key"], &hit["key_encoding"], &hit["value"]],
        ["rO0ABQ==", "base64", "/w=="]
    );
    let listed = cluster[2].get("/api/v1/keys").expect(200);
    assert_eq!(
        listed["binary_keys"],
        json!([{"key": "rO0ABQ==", "key_encoding": "base64"}])
    );
    let deleted = batch(
        cluster[3].address,
        &[json!({"op": "delete", "key": "rO0ABQ==", "key_encoding": "base64"})],
    );
    assert_eq!(deleted.unwrap()[0]["found"], true);

    redis.expect(&[
        ("HSET user name Alice age 7", ":2"),
        ("GET user", "-WRONGTYPE…"),
        ("HGET greeting a", "-WRONGTYPE…"),
    ]);
    let hash = cluster[2].read("user").expect(200);
    assert_eq!(
        (&hash["value"], &hash["type"]),
        (&json!({"name": "Alice", "age": "7"}), &json!("hash"))
    );
    redis.expect(&[
        ("HGETALL user", "[name Alice age 7]"),
        ("HELLO 3", "{server=redis…"),
        ("HGETALL user", "{name=Alice age=7}"),
    ]);
    redis.expect(&[("GET none", "null"), ("XACK a", "-UNSUPPORTED unknown command 'XACK', with args beginning with: 'a' (consumer groups are not supported…")]);
    for (command, alternative) in [
        ("MONITOR", "access-log"),
        ("DUMP a", "shoal copy"),
        ("JSON.GET a", "EVAL"),
        ("MEMORY DOCTOR", "shoal memory"),
        ("CONFIG SET slowlog-log-slower-than 0", "shoal reload"),
    ] {
        let reply = redis.query(command);
        assert!(
            reply.starts_with("-UNSUPPORTED") && reply.contains(alternative),
            "{reply}"
        );
    }
}

#[test]
fn pipeline_keeps_order_and_reads_its_writes_across_owners() {
    let cluster = shared::cluster(3);
    let mut redis = Redis::connect(cluster[1].address);
    let lines: String = (0..300)
        .map(|n| {
            format!(
                "GET k{0}\r\nSET k{0} {n}\r\nINCR k{0}\r\nECHO {n}\r\nGET k{0}\r\n",
                n % 20
            )
        })
        .collect();

    redis.send(lines.as_bytes());
    for n in 0..300 {
        let before = if n < 20 {
            "nil".into()
        } else {
            (n - 19).to_string()
        };
        let expected = [
            before,
            "OK".into(),
            format!(":{}", n + 1),
            n.to_string(),
            (n + 1).to_string(),
        ];
        assert_eq!([(); 5].map(|()| redis.reply()), expected);
    }
}

#[test]
fn each_read_counts_once_as_a_hit_or_a_miss() {
    let node = Node::start("n1", &[]);
    let mut redis = Redis::connect(node.address);
    let long = "v".repeat(100_000);
    assert!(poll(WAIT_TIMEOUT, || redis.query("HSET hash field v") == ":1"));

    assert_eq!(
        redis.call(&[
            b"MSET",
            b"short",
            b"v",
            b"long",
            long.as_bytes(),
            b"gone",
            b"v"
        ]),
        "OK"
    );

    redis.expect(&[
        ("DEL gone", ":1"),
        ("GET short", "v"),
        ("GET long", &long),
        ("GET hash", "-WRONGTYPE…"),
    ]);
    redis.expect(&[
        ("GET gone", "nil"),
        ("GET never", "nil"),
        ("MGET short gone never", "[v nil nil]"),
    ]);

    assert_eq!(
        (
            node.metric("cache_hits_total"),
            node.metric("cache_misses_total")
        ),
        (4, 4)
    );
}

#[test]
fn pipeline_can_read_more_data_than_fits_in_memory() {
    let cluster = Cluster::start_with(
        2,
        &[
            "--copies",
            "1",
            "--max-memory",
            "16MiB",
            "--max-value-size",
            "1MiB",
        ],
    );

    let (mut redis, key) = (Redis::connect(cluster[1].address), cluster.key_owned_by(2));
    assert_eq!(
        redis.call(&[b"SET", key.as_bytes(), &vec![b'v'; MIB / 2]]),
        "OK"
    );

    let gets = format!("GET {key}\r\n").repeat(30);
    redis.send(format!("{gets}INCRBYFLOAT other 1.5\r\n{gets}DEL {key}\r\n").as_bytes());
    for after in ["1.5", ":1"] {
        for _ in 0..30 {
            assert_eq!(redis.reply().len(), MIB / 2);
        }
        assert_eq!(redis.reply(), after);
    }
}

#[test]
fn small_commands_with_large_results_use_bounded_memory() {
    let _heavy = crate::run_as_heavy();
    let node = Node::start("n1", &["--max-memory", "32MiB", "--max-value-size", "1MiB"]);
    let mut redis = Redis::connect(node.address);
    assert_eq!(redis.call(&[b"HSET", b"hash", b"f", &[b'v'; 16_000]]), ":1");

    let before = process::status_bytes(node.pid(), "VmHWM:");
    let mut non_readers: Vec<_> = (0..20).map(|_| Redis::connect(node.address)).collect();
    for redis in &mut non_readers {
        redis.send(format!("HMGET hash{}\r\n", " f".repeat(1024)).as_bytes());
        assert_eq!(
            redis
                .stream
                .read(&mut [0])
                .expect("node should start replying"),
            1
        );
    }

    redis.send(
        (0..200)
            .map(|key| format!("SETRANGE {key} 1000000 x\r\n"))
            .collect::<String>()
            .as_bytes(),
    );
    let replies: Vec<_> = (0..200).map(|_| redis.reply()).collect();
    assert!(
        replies
            .iter()
            .all(|reply| reply == ":1000001" || reply.starts_with("-TRYAGAIN")),
        "{replies:?}"
    );

    let growth = process::status_bytes(node.pid(), "VmHWM:") - before;
    assert!(growth < 100 << 20, "peak RSS grew by {} MiB", growth >> 20);
}

#[test]
fn databases_are_isolated_including_scans_and_flushes() {
    let cluster = shared::cluster(2);
    let mut redis = Redis::connect(cluster[1].address);
    redis.expect(&[
        ("SET k zero", "OK"),
        ("SELECT 1", "OK"),
        ("GET k", "nil"),
        ("MSET k one other one", "OK"),
    ]);

    redis.expect(&[
        ("DBSIZE", ":2"),
        ("SELECT 16", "-ERR DB index is out of range"),
        ("SELECT 0", "OK"),
    ]);
    redis.expect(&[
        ("KEYS *", "[k]"),
        ("GET \x001\0k", "-UNSUPPORTED reserved key prefix…"),
        ("FLUSHDB", "OK"),
        ("DBSIZE", ":0"),
    ]);

    redis.expect(&[
        ("SELECT 1", "OK"),
        ("SCAN 0 MATCH ?", "[0 [k]]"),
        ("FLUSHALL", "OK"),
        ("GET k", "nil"),
    ]);
}

#[test]
fn absolute_expiry_round_trips_on_every_node() {
    let cluster = shared::cluster(3);
    let mut nodes: Vec<_> = cluster
        .running()
        .map(|node| Redis::connect(node.address))
        .collect();

    let commands = [
        "SET k 1 PXAT",
        "SET k 1 XX PXAT",
        "PEXPIREAT k",
        "GETEX k PXAT",
    ];
    for (round, command) in commands.iter().cycle().take(60).enumerate() {
        let expires_at = 33_177_117_420_000 + round;
        nodes[round % 3].query(&format!("{command} {expires_at}"));
        nodes[(round + 1) % 3].expect(&[
            ("INCR k", ":…"),
            (&format!("PEXPIREAT k {} LT", expires_at - 1), ":1"),
            (&format!("PEXPIREAT k {expires_at} GT"), ":1"),
            (&format!("PEXPIREAT k {expires_at} GT"), ":0"),
            (&format!("PEXPIREAT k {expires_at} LT"), ":0"),
            ("PEXPIRETIME k", &format!(":{expires_at}")),
        ]);
    }

    let started = Instant::now();
    nodes[0].expect(&[("PEXPIRE k 100000", ":1")]);
    nodes[0].expect_ttl("k", 100, started);
    assert!(
        nodes[0].query("PEXPIRETIME k").len() < ":33177117420000".len(),
        "a relative TTL should replace the absolute expiry"
    );
}

#[test]
fn concurrent_incr_and_watch_lose_no_update() {
    let cluster = shared::cluster(3);
    let step = |redis: &mut Redis| {
        redis.query("WATCH watched");
        let next = redis.query("GET watched").parse().unwrap_or(0) + 1;
        redis.expect(&[("MULTI", "OK"), (&format!("SET watched {next}"), "QUEUED")]);
        let reply = redis.query("EXEC");
        assert!(["[OK]", "nil"].contains(&&*reply), "{reply}");
        reply == "[OK]"
    };

    let count = |address| {
        let mut redis = Redis::connect(address);
        let sums: Vec<String> = (0..100).map(|_| redis.query("INCR counter")).collect();
        for _ in 0..10 {
            while !step(&mut redis) {}
        }
        sums
    };

    let mut sums: Vec<String> = thread::scope(|scope| {
        let clients = cluster
            .addresses()
            .repeat(2)
            .into_iter()
            .map(|address| scope.spawn(move || count(address)));
        clients
            .collect::<Vec<_>>()
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });

    sums.sort_by_key(|sum| sum[1..].parse::<u32>().ok());
    assert_eq!(
        sums,
        (1..=600).map(|sum| format!(":{sum}")).collect::<Vec<_>>()
    );
    assert_eq!(cluster[1].value("watched").as_deref(), Some("60"));
}

#[test]
fn exec_with_an_argument_aborts_the_transaction() {
    let cluster = Cluster::start(1);
    Redis::connect(cluster[1].address).expect(&[
        ("MULTI", "OK"),
        ("INCR n", "QUEUED"),
        ("EXEC now", "-EXECABORT…"),
        ("EXEC", "-ERR EXEC without MULTI"),
        ("INCR n", ":1"),
    ]);
}

with_timing!(owner_crash_neither_loses_nor_repeats_increments);
fn owner_crash_neither_loses_nor_repeats_increments(timing: Timing) {
    let mut cluster = Cluster::start_with(3, timing.node_flags());
    let (address, stop) = (cluster[1].address, AtomicBool::new(false));
    let count = |client: usize| {
        let mut redis = Redis::connect(address);
        for sum in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            assert_eq!(
                redis.query(&format!("INCR counter-{client}")),
                format!(":{sum}")
            );
        }
    };

    thread::scope(|scope| {
        for client in 0..8 {
            scope.spawn(move || count(client));
        }
        let is_busy = poll(WAIT_TIMEOUT, || {
            cluster[2]
                .value("counter-7")
                .is_some_and(|sum| sum.len() > 1)
        });

        cluster.kill(3);
        let is_repaired = poll(WAIT_TIMEOUT, || cluster.is_replicated());
        thread::sleep(Duration::from_millis(300));
        stop.store(true, Ordering::Relaxed);
        assert!(is_busy && is_repaired);
    });
}

#[test]
fn api_key_permissions_apply_until_the_key_is_revoked() {
    let keys = ApiKeys::new();
    let issue = |arguments: &[&str]| keys.issue(arguments);
    let (web, reader) = (
        issue(&["web", "--prefix", "page/"]),
        issue(&["reader", "--rights", "read"]),
    );
    let (all, writer) = (
        issue(&["all", "--rights", "read,write,operate"]),
        issue(&["writer", "--rights", "write"]),
    );

    let node = Node::start("n1", &keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));

    let mut redis = Redis::connect(node.address);
    redis.expect(&[
        ("PING", "-NOAUTH Authentication required."),
        ("HELLO 3", "-NOAUTH…"),
        ("AUTH wrong", "-WRONGPASS…"),
    ]);
    redis.expect(&[
        (&format!("AUTH reader {web}"), "-WRONGPASS…"),
        (&format!("AUTH {all}"), "OK"),
        ("MSET page/1 a secret b", "OK"),
        (
            &(0..300).fold("MSET".into(), |words: String, key| {
                format!("{words} hidden{key} v")
            }),
            "OK",
        ),
    ]);

    redis.expect(&[
        (&format!("HELLO 2 AUTH default {reader}"), "[server…"),
        ("GET secret", "b"),
        ("INCR n", "-NOPERM…"),
        ("FLUSHDB", "-NOPERM…"),
    ]);

    redis.expect(&[
        (&format!("AUTH {writer}"), "OK"),
        ("SET secret b XX EXAT 33177117420", "OK"),
        ("SET secret b GET", "-NOPERM…"),
        ("SET secret b IFEQ b", "-NOPERM…"),
    ]);

    redis.expect(&[
        (&format!("AUTH web {web}"), "OK"),
        (
            "MGET page/1 secret",
            "-NOPERM API key \"web\" has no read access to the requested cache key; allowed prefixes: \"page/\"",
        ),
    ]);
    redis.expect(&[
        ("GET secret", "-NOPERM…"),
        ("MSETNX page/2 a other b", "-NOPERM…"),
        ("WATCH secret", "-NOPERM…"),
        ("KEYS *", "[page/1]"),
        ("DBSIZE", ":1"),
        ("SCAN 0 MATCH hidden*", "[0 []]"),
        ("INFO keyspace", ""),
        ("MULTI", "OK"),
        ("SET page/1 b", "QUEUED"),
        ("SET secret c", "-NOPERM…"),
        ("EXEC", "-EXECABORT…"),
    ]);

    redis.expect(&[
        ("FLUSHALL", "OK"),
        ("RESET", "RESET"),
        ("GET page/1", "-NOAUTH…"),
        (&format!("AUTH {all}"), "OK"),
        ("KEYS [^h]*", "[secret]"),
    ]);

    let mut unauthenticated = Redis::connect(node.address);
    unauthenticated.send(format!("{}\r\n", "a ".repeat(11)).as_bytes());
    assert_eq!(
        unauthenticated.reply(),
        "-ERR Protocol error: unauthenticated inline length"
    );

    let headers = [("x-api-key", &*web)];
    node.request("POST", "/api/v1/flush?prefix=page", &headers, b"")
        .expect_error(403, "forbidden");
    assert_eq!(
        node.request("PUT", "/api/v1/cache/%003%00page/1", &headers, b"v")
            .status,
        204
    );
    node.request("GET", "/api/v1/cache/%003%00secret", &headers, b"")
        .expect_error(403, "forbidden");

    keys.revoke_all();
    node.signal(process::Signal::HUP);
    assert!(poll(WAIT_TIMEOUT, || redis
        .query("GET secret")
        .starts_with("-NOAUTH")));
}

#[test]
fn client_may_idle_between_commands_but_not_within_one() {
    let node = Node::start(
        "n1",
        &[
            "--header-timeout",
            "1s",
            "--body-timeout",
            "1s",
            "--idle-timeout",
            "3s",
        ],
    );
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));

    let [mut silent, mut idle, mut slow, mut long] = [(); 4].map(|()| Redis::connect(node.address));
    idle.expect(&[("PING", "PONG")]);
    slow.send(b"*2\r\n$3\r\nGET\r\n");
    long.expect(&[
        ("MULTI", "OK"),
        (&format!("DEL{}", " key".repeat(1000)), "QUEUED"),
    ]);

    for late in [&mut slow, &mut long] {
        assert_eq!(
            [late.reply(), late.reply()],
            ["-ERR timed out reading the request", "closed"]
        );
    }

    thread::sleep(Duration::from_millis(700));
    silent.expect(&[("PING", "PONG")]);
    thread::sleep(Duration::from_millis(2500));
    idle.expect(&[("PING", "PONG")]);
}

#[test]
fn oversized_commands_and_excess_connections_are_rejected() {
    let node = Node::start("n1", &["--max-connections", "8"]);
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    for (bytes, reason) in [
        (
            "*1000000000\r\n",
            "-ERR Protocol error: invalid multibulk length",
        ),
        (
            "*2\r\n$3\r\nset\r\n$9999999999\r\n",
            "-ERR Protocol error: invalid bulk length",
        ),
        (
            "*1\r\n*1\r\n*1\r\n",
            "-ERR Protocol error: expected '$', got '*'",
        ),
    ] {
        let mut redis = Redis::connect(node.address);
        redis.send(format!("PING\r\n{bytes}").as_bytes());
        assert_eq!(redis.reply(), "PONG");
        assert!(redis.reply().starts_with(reason) && redis.reply() == "closed");
    }

    // The limit is 8 connections, but the node may still be counting the three that were closed
    // above. It therefore accepts between 5 and 8 new clients.
    let connect = |_| Redis::connect(node.address);
    let open: Vec<_> = (0..12)
        .map(connect)
        .map(|mut redis| (redis.query("PING"), redis))
        .collect();

    let count = |expected: &str| open.iter().filter(|(reply, _)| reply == expected).count();
    let (served, refused) = (count("PONG"), count("-ERR max number of clients reached"));
    assert!(
        (5..=8).contains(&served) && served + refused == 12,
        "{served} served, {refused} refused"
    );
}

#[test]
fn client_that_never_reads_gets_backpressure_and_is_disconnected() {
    let _heavy = crate::run_as_heavy();
    let node = Node::start("n1", &["--max-memory", "64MiB", "--body-timeout", "2s"]);
    let (mut greedy, mut other) = (Redis::connect(node.address), Redis::connect(node.address));
    assert!(poll(WAIT_TIMEOUT, || other.call(&[
        b"SET",
        b"long",
        &vec![b'v'; MIB]
    ]) == "OK"));

    let before = node.metric("process_resident_memory_bytes");
    let sending = thread::spawn(move || {
        let gets = encode(&[b"GET", b"long"]).repeat(10_000);
        while greedy.stream.write_all(&gets).is_ok() {}
    });
    let (mut peak, started) = (0, Instant::now());
    while !sending.is_finished() && started.elapsed() < WAIT_TIMEOUT {
        other.expect(&[("STRLEN long", ":1048576")]);
        peak = peak.max(node.metric("process_resident_memory_bytes"));
    }

    assert!(sending.is_finished(), "node should disconnect the client");
    assert!(
        peak.saturating_sub(before) < 16 * MIB as u64,
        "RSS grew from {before} to {peak} bytes"
    );
}

#[test]
fn sentinels_report_the_same_master_and_each_other() {
    let cluster = Cluster::start_with(
        2,
        &[
            "--redis-sentinel-listen",
            "127.0.0.1:0",
            "--redis-sentinel-name",
            "cache",
        ],
    );

    let mut sentinel = Redis::connect(redis_port(&cluster[1], "sentinel"));
    let mut second = Redis::connect(redis_port(&cluster[2], "sentinel"));
    let master = |sentinel: &mut Redis| sentinel.query("SENTINEL get-master-addr-by-name any");
    assert!(poll(WAIT_TIMEOUT, || master(&mut sentinel)
        == master(&mut second)));
    let is_master =
        |node: &&Node| master(&mut second) == format!("[127.0.0.1 {}]", node.address.port());
    let port = cluster.running().find(is_master).unwrap().address.port();
    sentinel.expect(&[(
        "SENTINEL MASTERS",
        &format!("[[name cache ip 127.0.0.1 port {port} …"),
    )]);
    sentinel.expect(&[
        ("ROLE", "[sentinel [cache]]"),
        ("GET k", "-ERR unknown command…"),
    ]);

    let other = format!("port {} ", redis_port(&cluster[2], "sentinel").port());
    assert!(poll(WAIT_TIMEOUT, || sentinel
        .query("SENTINEL SENTINELS cache")
        .contains(&other)));

    Redis::connect(cluster[1].address).expect(&[
        ("SENTINEL MASTERS", "-ERR unknown command…"),
        (
            "CLUSTER SLOTS",
            "-ERR This instance has cluster support disabled",
        ),
    ]);

    sentinel.send(b"POST / HTTP/1.1\r\nPING\r\n");
    assert!(
        sentinel.reply().starts_with("-ERR") && sentinel.reply() == "closed",
        "an HTTP request should close the connection (cross-protocol attack)"
    );
}

#[test]
fn cluster_mode_lists_the_primaries() {
    let _heavy = crate::run_with_all_slots();
    let mut cluster = Cluster::start_with(3, &["--redis-cluster-listen", "127.0.0.1:0"]);
    let ports = [1, 2, 3].map(|number| redis_port(&cluster[number], "cluster"));
    let masters = |port| Redis::connect(port).query("CLUSTER NODES").lines().count();
    cluster.wait_until("every node lists three masters", WAIT_TIMEOUT, || {
        ports.map(masters) == [3; 3]
    });

    let mut nodes = ports.map(Redis::connect);
    let tables = nodes.each_mut().map(|node| node.query("CLUSTER SLOTS"));
    assert!(tables[1..] == tables[..2]);
    let ring = cluster[1].get("/api/v1/ring").expect(200);
    let primaries = BASE64_STANDARD
        .decode(ring["primaries"].as_str().unwrap())
        .unwrap();
    let listed = shoal_kit::resp::slot_table(ports[0], 3);
    assert!(
        primaries
            .iter()
            .map(|node| ports[usize::from(*node)])
            .eq(listed)
    );

    for key in 0..90 {
        nodes[0].expect(&[(&format!("SET k{key} v"), "OK")]);
    }
    let sizes = nodes
        .each_mut()
        .map(|node| node.query("DBSIZE")[1..].parse::<usize>().unwrap());
    assert!(
        sizes.iter().sum::<usize>() == 90 && !sizes.contains(&0),
        "{sizes:?}"
    );
    nodes[0].expect(&[("SELECT 1", "-ERR SELECT is not allowed in cluster mode")]);

    cluster.kill(3);
    shoal_kit::full::wait_until_replicated(&cluster);
    cluster.wait_until("n1 lists two masters", WAIT_TIMEOUT, || {
        masters(ports[0]) == 2
    });
}

#[test]
fn redirect_covers_all_later_commands_of_a_slot_that_has_moved_and_no_other() {
    let _heavy = crate::run_with_all_slots();
    let flags = [
        "--redis-cluster-listen",
        "127.0.0.1:0",
        "--stop-delay",
        "20s",
    ];
    let mut cluster = Cluster::start_with(1, &flags);
    let old = redis_port(&cluster[1], "cluster");

    let [mut client, mut pipelining, mut silent, mut subscriber] = [old; 4].map(Redis::connect);
    silent.send(b"CLIENT REPLY OFF\r\n");
    for redis in [&mut client, &mut pipelining, &mut subscriber] {
        redis.query("CLIENT SETINFO LIB-NAME test");
    }
    let mut unnamed = Redis::connect(old);
    unnamed.query("CLUSTER SLOTS");

    cluster.add(&flags);
    let new = redis_port(&cluster[2], "cluster");
    shoal_kit::resp::slot_table(old, 2);
    shoal_kit::full::wait_until_replicated(&cluster);

    let [kept, gone] = [1, 2].map(|number| cluster.key_owned_by(number));
    let moved = format!("-MOVED {} {new}", Slot::of(gone.as_bytes()));
    let is_redirected = || {
        client.expect(&[(&format!("GET {kept}"), "nil")]);
        client.query(&format!("GET {gone}")) == moved
    };
    assert!(poll(WAIT_TIMEOUT, is_redirected));

    unnamed.expect(&[(&format!("GET {gone}"), "nil")]);

    // The client may have sent any of these before it read the redirect.
    client.query("CLUSTER SLOTS");
    client
        .send(format!("EXPIRE {gone} 9\r\nEVAL return(1) 1 {gone}\r\nINCR {kept}\r\n").as_bytes());
    assert_eq!([(); 3].map(|()| client.reply()), [&moved, &moved, ":1"]);
    client.expect(&[(&format!("DEL {kept} {gone}"), &moved)]);
    client.expect(&[
        ("MULTI", "OK"),
        (&format!("INCR {gone}"), &moved),
        ("EXEC", "-EXECABORT…"),
    ]);

    pipelining.send(format!("INCR {gone}\r\nINCR {gone}\r\n").as_bytes());
    assert_eq!(
        [pipelining.reply(), pipelining.reply()],
        [":1", ":2"],
        "a pipeline starts no redirect"
    );

    let subscribed = subscriber.query(&format!("SSUBSCRIBE {gone}"));
    assert!(
        subscribed.contains("ssubscribe"),
        "subscribers follow no redirect"
    );

    silent.send(format!("SET {gone} unanswered\r\n").as_bytes());
    let mut fresh = Redis::connect(old);
    fresh.query("CLIENT SETINFO LIB-NAME test");
    let is_written = || fresh.query(&format!("GET {gone}")) == "unanswered";
    assert!(
        poll(WAIT_TIMEOUT, is_written),
        "an unseen redirect drops the write"
    );

    // This connection knows n2, so it is not sent there after the next change either.
    cluster.add(&flags);
    let masters = shoal_kit::resp::slot_table(old, 3);
    let key_of = |master| {
        (0..)
            .map(|number| format!("k{number}"))
            .find(|key| masters[Slot::of(key.as_bytes()).index()] == master)
    };
    let [known, newest] =
        [new, redis_port(&cluster[3], "cluster")].map(|master| key_of(master).unwrap());

    assert!(poll(WAIT_TIMEOUT, || fresh
        .query(&format!("GET {newest}"))
        .starts_with("-MOVED")));
    fresh.expect(&[(&format!("GET {known}"), "nil")]);

    cluster.request_shutdown(1);
    let is_sent_away = || fresh.query(&format!("GET {known}")).starts_with("-MOVED");
    assert!(
        poll(WAIT_TIMEOUT, is_sent_away),
        "a node that stops should redirect its clients"
    );
}

#[test]
fn wait_does_not_confirm_a_replica_that_has_missed_the_write() {
    let mut cluster = Cluster::start(2);
    let mut client = shoal_kit::resp::Client::connect(cluster[1].address);
    assert_eq!(client.pipeline(&["INCR a", "WAIT 1 0"])[1].integer(), 1);
    cluster.kill(2);
    let replies = client.pipeline(&["SET a 2", "WAIT 1 0"]);
    assert_eq!((replies[0].text(), replies[1].integer()), ("OK", 0));
}

#[test]
fn probes_of_clients_find_one_server_with_a_replica() {
    let _heavy = crate::run_with_all_slots();
    let cluster = Cluster::start_with(3, &["--redis-cluster-listen", "127.0.0.1:0"]);
    let run_id = |address| shoal_kit::resp::Client::connect(address).info("run_id");
    assert_eq!(run_id(cluster[1].address), run_id(cluster[2].address));
    assert_ne!(
        run_id(redis_port(&cluster[1], "cluster")),
        run_id(redis_port(&cluster[2], "cluster"))
    );

    let mut redis = Redis::connect(cluster[1].address);
    redis.expect(&[
        ("WAIT 0 0", ":1"),
        ("WAIT 5 0", ":1"),
        ("WAIT 1 -1", "-ERR timeout is negative"),
        ("WAITAOF 0 0 0", "[:0 :0]"),
        (
            "WAITAOF 1 0 0",
            "-ERR WAITAOF cannot be used when numlocal is set…",
        ),
        ("CLIENT NO-TOUCH ON", "-UNSUPPORTED…"),
    ]);

    assert!(
        (0..20).any(|_| !redis.query("TIME").ends_with("000]")),
        "TIME should have microseconds"
    );
}
