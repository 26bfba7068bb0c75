//! The Redis protocol at real nodes: what the public suites of `tests/redis` cannot know of shoal. A parser that is not ours reads
//! every reply.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use resp_rs::resp3::{self, Frame};
use serde_json::json;
use shoal_kit::files::{Folder, secret};

use crate::cluster::Cluster;
use crate::node::{Node, batch};
use crate::process::{self, PATIENCE, poll};

const MIB: usize = 1 << 20;

/// One connection.
pub(crate) struct Redis<S = TcpStream> {
    stream: S,
    input: BytesMut,
}

impl Redis {
    pub(crate) fn connect(address: SocketAddr) -> Redis {
        let stream = TcpStream::connect(address).expect("the node listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("it is open");
        Redis { stream, input: BytesMut::new() }
    }
}

impl<S: Read + Write> Redis<S> {
    /// Sends the words of a command, and returns the reply in the form of [`shown`].
    pub(crate) fn ask(&mut self, words: &str) -> String {
        self.call(&words.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    fn call(&mut self, arguments: &[&[u8]]) -> String {
        self.send(&encode(arguments));
        self.reply()
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the node takes it");
    }

    /// The next reply; `closed` at the end of the connection.
    fn reply(&mut self) -> String {
        self.frame().map_or("closed".into(), |frame| shown(&frame))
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
            let bytes = self.stream.read(&mut read).expect("a reply or the end");
            if bytes == 0 {
                return None;
            }
            self.input.extend_from_slice(&read[..bytes]);
        }
    }

    /// Each command has the reply beside it. One that ends with `…` only begins so.
    #[track_caller]
    pub(crate) fn expect(&mut self, script: &[(&str, &str)]) {
        for (command, wanted) in script {
            let reply = self.ask(command);
            let fits = wanted.strip_suffix('…').map_or(reply == *wanted, |start| reply.starts_with(start));
            assert!(fits, "{command}: {reply:?} instead of {wanted:?}");
        }
    }
}

fn encode(arguments: &[&[u8]]) -> Vec<u8> {
    let bulk = |argument: &&[u8]| Frame::BulkString(Some(Bytes::copy_from_slice(argument)));
    resp3::frame_to_bytes(&Frame::Array(Some(arguments.iter().map(bulk).collect()))).to_vec()
}

/// A reply as a short text.
fn shown(frame: &Frame) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    match frame {
        Frame::SimpleString(bytes) | Frame::BulkString(Some(bytes)) | Frame::VerbatimString(_, bytes) => {
            text(bytes)
        }
        Frame::Error(bytes) => format!("-{}", text(bytes)),
        Frame::Integer(number) => format!(":{number}"),
        Frame::BulkString(None) | Frame::Array(None) => "nil".into(),
        Frame::Null => "null".into(),
        Frame::Array(Some(all)) => format!("[{}]", all.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Frame::Map(all) => {
            let pairs = all.iter().map(|(name, value)| format!("{}={}", shown(name), shown(value)));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(" "))
        }
        other => panic!("no node sends {other:?}"),
    }
}

/// The address of a further port, by the node's log.
pub(crate) fn port(node: &Node, mode: &str) -> SocketAddr {
    let find = || {
        let lines = node.log().with_message("a further port serves Redis clients");
        lines.iter().find(|line| line["mode"] == mode)?["address"].as_str()?.parse().ok()
    };
    assert!(poll(PATIENCE, || find().is_some()), "{}", node.log().tail(20));
    find().expect("it is there")
}

#[test]
fn each_protocol_reads_what_the_other_stored() {
    let cluster = Cluster::start(3);
    let mut redis = Redis::connect(cluster[1].address);
    cluster[2].put_json("greeting", &json!({"value": "hello", "ttl": 60})).expect(200);
    redis.expect(&[("GET greeting", "hello"), ("TTL greeting", ":60"), ("APPEND greeting !", ":6")]);
    assert_eq!(cluster[3].value("greeting").as_deref(), Some("hello!"));

    assert_eq!(redis.call(&[b"SET", b"\xac\xed\0\x05", b"\xff"]), "OK");
    let hit = cluster[2].get("/api/v1/cache/%AC%ED%00%05").expect(200);
    assert_eq!([&hit["key"], &hit["key_encoding"], &hit["value"]], ["rO0ABQ==", "base64", "/w=="]);
    let listed = cluster[2].get("/api/v1/keys").expect(200);
    assert_eq!(listed["binary_keys"], json!([{"key": "rO0ABQ==", "key_encoding": "base64"}]));
    let deleted =
        batch(cluster[3].address, &[json!({"op": "delete", "key": "rO0ABQ==", "key_encoding": "base64"})]);
    assert_eq!(deleted.unwrap()[0]["found"], true);

    redis.expect(&[
        ("HSET user name Alice age 7", ":2"),
        ("GET user", "-WRONGTYPE…"),
        ("HGET greeting a", "-WRONGTYPE…"),
    ]);
    let hash = cluster[2].read("user").expect(200);
    assert_eq!((&hash["value"], &hash["type"]), (&json!({"name": "Alice", "age": "7"}), &json!("hash")));
    redis.expect(&[
        ("HGETALL user", "[name Alice age 7]"),
        ("HELLO 3", "{server=redis…"),
        ("HGETALL user", "{name=Alice age=7}"),
    ]);
    redis.expect(&[("GET none", "null"), ("LPUSH a b", "-ERR unknown command 'LPUSH', with args beginning with: 'a' 'b' (shoal is a cache, and has no lists)")]);
}

#[test]
fn a_pipeline_reads_its_own_writes_and_keeps_its_order_wherever_the_keys_are() {
    let cluster = Cluster::start(3);
    let mut redis = Redis::connect(cluster[1].address);
    let lines: String = (0..300)
        .map(|n| format!("GET k{0}\r\nSET k{0} {n}\r\nINCR k{0}\r\nECHO {n}\r\nGET k{0}\r\n", n % 20))
        .collect();
    redis.send(lines.as_bytes());
    for n in 0..300 {
        let before = if n < 20 { "nil".into() } else { (n - 19).to_string() };
        let wanted = [before, "OK".into(), format!(":{}", n + 1), n.to_string(), (n + 1).to_string()];
        assert_eq!([(); 5].map(|()| redis.reply()), wanted);
    }
}

#[test]
fn each_read_counts_once_as_a_hit_or_a_miss() {
    let node = Node::start("n1", &[]);
    let mut redis = Redis::connect(node.address);
    let long = "v".repeat(100_000);
    assert!(poll(PATIENCE, || redis.ask("HSET hash field v") == ":1"));
    assert_eq!(redis.call(&[b"MSET", b"short", b"v", b"long", long.as_bytes(), b"gone", b"v"]), "OK");
    redis.expect(&[("DEL gone", ":1"), ("GET short", "v"), ("GET long", &long), ("GET hash", "-WRONGTYPE…")]);
    redis.expect(&[("GET gone", "nil"), ("GET never", "nil"), ("MGET short gone never", "[v nil nil]")]);
    assert_eq!((node.metric("cache_hits_total"), node.metric("cache_misses_total")), (4, 4));
}

#[test]
fn a_pipeline_gets_more_values_than_the_node_has_memory_for_at_once() {
    let cluster =
        Cluster::start_with(2, &["--copies", "1", "--max-memory", "16MiB", "--max-value-size", "1MiB"]);
    let (mut redis, key) = (Redis::connect(cluster[1].address), cluster.key_owned_by(2));
    assert_eq!(redis.call(&[b"SET", key.as_bytes(), &vec![b'v'; MIB / 2]]), "OK");
    let gets = format!("GET {key}\r\n").repeat(30);
    redis.send(format!("{gets}INCRBYFLOAT other 1.5\r\n{gets}DEL {key}\r\n").as_bytes());
    for after in ["1.5", ":1"] {
        (0..30).for_each(|_| assert_eq!(redis.reply().len(), MIB / 2));
        assert_eq!(redis.reply(), after);
    }
}

#[test]
fn short_commands_that_make_long_values_or_replies_take_little_memory() {
    let _measured = crate::measured();
    let node = Node::start("n1", &["--max-memory", "32MiB", "--max-value-size", "1MiB"]);
    let mut redis = Redis::connect(node.address);
    assert_eq!(redis.call(&[b"HSET", b"hash", b"f", &[b'v'; 16_000]]), ":1");
    let before = process::status_bytes(node.pid(), "VmHWM:");
    let mut deaf: Vec<_> = (0..20).map(|_| Redis::connect(node.address)).collect();
    for redis in &mut deaf {
        redis.send(format!("HMGET hash{}\r\n", " f".repeat(1024)).as_bytes());
        assert_eq!(redis.stream.read(&mut [0]).expect("the reply begins"), 1);
    }
    redis.send((0..200).map(|key| format!("SETRANGE {key} 1000000 x\r\n")).collect::<String>().as_bytes());
    let replies: Vec<_> = (0..200).map(|_| redis.reply()).collect();
    assert!(replies.iter().all(|reply| reply == ":1000001" || reply.starts_with("-TRYAGAIN")), "{replies:?}");
    let more = process::status_bytes(node.pid(), "VmHWM:") - before;
    assert!(more < 100 << 20, "{} MiB more", more >> 20);
}

#[test]
fn a_client_may_write_a_long_pipeline_before_it_reads() {
    let node = Node::start("n1", &["--max-body-memory", "128MiB"]);
    let mut redis = Redis::connect(node.address);
    // More than the buffers of both systems hold, in both directions.
    let echo = encode(&[b"ECHO", &[b'e'; 10_000]]);
    redis.stream.set_write_timeout(Some(PATIENCE)).unwrap();
    redis.send(&echo.repeat(2_400));
    let mut replies = vec![0; 2_400 * (echo.len() - "*2\r\n$4\r\nECHO\r\n".len())];
    redis.stream.read_exact(&mut replies).unwrap();
}

#[test]
fn databases_keep_their_keys_apart_also_in_lists_and_flushes() {
    let cluster = Cluster::start(2);
    let mut redis = Redis::connect(cluster[1].address);
    redis.expect(&[
        ("SET k zero", "OK"),
        ("SELECT 1", "OK"),
        ("GET k", "nil"),
        ("MSET k one other one", "OK"),
    ]);
    redis.expect(&[("DBSIZE", ":2"), ("SELECT 16", "-ERR DB index is out of range"), ("SELECT 0", "OK")]);
    redis.expect(&[
        ("KEYS *", "[k]"),
        ("GET \x001\0k", "-ERR keys that begin…"),
        ("FLUSHDB", "OK"),
        ("DBSIZE", ":0"),
    ]);
    redis.expect(&[("SELECT 1", "OK"), ("SCAN 0 MATCH ?", "[0 [k]]"), ("FLUSHALL", "OK"), ("GET k", "nil")]);
}

#[test]
fn a_unix_time_comes_back_from_every_node_as_it_was_given() {
    let cluster = Cluster::start(3);
    let mut nodes: Vec<_> = cluster.running().map(|node| Redis::connect(node.address)).collect();
    let ways = ["SET k 1 PXAT", "SET k 1 XX PXAT", "PEXPIREAT k", "GETEX k PXAT"];
    for (round, way) in ways.iter().cycle().take(60).enumerate() {
        let end = 33_177_117_420_000 + round;
        nodes[round % 3].ask(&format!("{way} {end}"));
        nodes[(round + 1) % 3].expect(&[
            ("INCR k", ":…"),
            (&format!("PEXPIREAT k {} LT", end - 1), ":1"),
            (&format!("PEXPIREAT k {end} GT"), ":1"),
            (&format!("PEXPIREAT k {end} GT"), ":0"),
            (&format!("PEXPIREAT k {end} LT"), ":0"),
            ("PEXPIRETIME k", &format!(":{end}")),
        ]);
    }
    nodes[0].expect(&[("PEXPIRE k 100000", ":1"), ("TTL k", ":100")]);
    assert!(nodes[0].ask("PEXPIRETIME k").len() < ":33177117420000".len(), "a duration replaces the time");
}

#[test]
fn increments_at_all_nodes_count_once_each_and_watch_loses_no_update() {
    let cluster = Cluster::start(3);
    let step = |redis: &mut Redis| {
        redis.ask("WATCH watched");
        let next = redis.ask("GET watched").parse().unwrap_or(0) + 1;
        redis.expect(&[("MULTI", "OK"), (&format!("SET watched {next}"), "QUEUED")]);
        let reply = redis.ask("EXEC");
        assert!(["[OK]", "nil"].contains(&&*reply), "{reply}");
        reply == "[OK]"
    };
    let count = |address| {
        let mut redis = Redis::connect(address);
        let sums: Vec<String> = (0..100).map(|_| redis.ask("INCR counter")).collect();
        (0..10).for_each(|_| while !step(&mut redis) {});
        sums
    };
    let mut sums: Vec<String> = thread::scope(|scope| {
        let clients =
            cluster.addresses().repeat(2).into_iter().map(|address| scope.spawn(move || count(address)));
        clients.collect::<Vec<_>>().into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    sums.sort_by_key(|sum| sum[1..].parse::<u32>().ok());
    assert_eq!(sums, (1..=600).map(|sum| format!(":{sum}")).collect::<Vec<_>>());
    assert_eq!(cluster[1].value("watched").as_deref(), Some("60"));
}

#[test]
fn no_increment_is_done_twice_or_lost_when_an_owner_dies() {
    let mut cluster = Cluster::start(3);
    let (address, is_over) = (cluster[1].address, AtomicBool::new(false));
    let count = |client: usize| {
        let (mut redis, mut last, mut in_doubt) = (Redis::connect(address), 0, 0);
        while !is_over.load(Ordering::Relaxed) {
            let reply = redis.ask(&format!("INCR counter-{client}"));
            match reply.strip_prefix(':').map(|sum| sum.parse::<u64>().unwrap()) {
                Some(sum) => {
                    assert!((last + 1..=last + 1 + in_doubt).contains(&sum), "{sum} after {last}");
                    (last, in_doubt) = (sum, 0);
                }
                None if reply.starts_with("-ERR the write may have been done") => in_doubt += 1,
                None => assert!(reply.starts_with("-TRYAGAIN"), "{reply}"),
            }
        }
        assert_eq!(in_doubt, 0, "the last increments are answered again");
    };
    thread::scope(|scope| {
        (0..8).for_each(|client| drop(scope.spawn(move || count(client))));
        let is_busy = poll(PATIENCE, || cluster[2].value("counter-7").is_some_and(|sum| sum.len() > 1));
        cluster.kill(3);
        let is_repaired = poll(PATIENCE, || cluster.is_replicated());
        thread::sleep(Duration::from_millis(300));
        is_over.store(true, Ordering::Relaxed);
        assert!(is_busy && is_repaired);
    });
}

#[test]
fn a_script_is_known_whatever_its_layout_and_another_is_refused_logged_once_and_counted() {
    let node = Node::start("n1", &[]);
    let mut redis = Redis::connect(node.address);
    let release = b"if redis.call('get', KEYS[1]) == ARGV[1] then -- ours?\n return redis.call(\"del\", KEYS[1])\nelse return 0 end";
    assert!(poll(PATIENCE, || redis.ask("SET lock mine NX") == "OK"));
    assert_eq!(redis.call(&[b"EVAL", release, b"1", b"lock", b"yours"]), ":0");
    let name = redis.call(&[b"SCRIPT", b"LOAD", release]);
    redis.expect(&[
        (&format!("EVALSHA {name} 1 lock mine"), ":1"),
        ("EXISTS lock", ":0"),
        ("EVALSHA ffff 0", "-NOSCRIPT…"),
    ]);
    redis.expect(&[("EVAL return(1) 0", "-ERR shoal runs no Lua…"); 2]);
    node.log().only("refused a Lua script that is not known");
    assert_eq!(node.metric("shoal_redis_unknown_scripts_total"), 2);
}

#[test]
fn a_client_does_what_its_api_key_grants_for_as_long_as_the_file_has_it() {
    let folder = Folder::new();
    let (keys, secret) = (folder.write("keys", ""), folder.write("secret", &secret()));
    let issue =
        |flags: &[&str]| process::run(&[&["key", "--file", &keys], flags].concat()).output.trim().to_string();
    let (web, reader) = (issue(&["web", "--prefix", "page/"]), issue(&["reader", "--rights", "read"]));
    let (all, writer) =
        (issue(&["all", "--rights", "read,write,operate"]), issue(&["writer", "--rights", "write"]));
    let node = Node::start("n1", &["--api-keys-file", &keys, "--cluster-secret-file", &secret]);
    assert!(poll(PATIENCE, || node.is_healthy()));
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
        (&(0..300).fold("MSET".into(), |words: String, key| format!("{words} hidden{key} v")), "OK"),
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
        ("MGET page/1 secret", "-NOPERM \"web\" may read only keys that begin with \"page/\""),
    ]);
    redis.expect(&[
        ("GET secret", "-NOPERM…"),
        ("MSETNX page/2 a other b", "-NOPERM…"),
        ("WATCH secret", "-NOPERM…"),
        ("KEYS *", "[page/1]"),
        ("DBSIZE", ":1"),
        ("SCAN 0 MATCH hidden*", "[0 []]"),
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
    let mut stranger = Redis::connect(node.address);
    stranger.send(format!("{}\r\n", "a ".repeat(11)).as_bytes());
    assert_eq!(stranger.reply(), "-ERR Protocol error: unauthenticated inline length");
    let shown = [("x-api-key", &*web)];
    node.request("POST", "/api/v1/flush?prefix=page", &shown, b"").expect_error(403, "forbidden");
    folder.write("keys", "");
    node.signal(process::Signal::HUP);
    assert!(poll(PATIENCE, || redis.ask("GET secret").starts_with("-NOAUTH")));
}

#[test]
fn a_client_may_be_silent_before_a_command_but_not_within_one() {
    let node = Node::start("n1", &["--header-timeout", "1s", "--body-timeout", "1s", "--idle-timeout", "3s"]);
    assert!(poll(PATIENCE, || node.is_healthy()));
    let [mut silent, mut idle, mut slow, mut long] = [(); 4].map(|()| Redis::connect(node.address));
    idle.expect(&[("PING", "PONG")]);
    slow.send(b"*2\r\n$3\r\nGET\r\n");
    long.expect(&[("MULTI", "OK"), (&format!("DEL{}", " key".repeat(1000)), "QUEUED")]);
    for late in [&mut slow, &mut long] {
        assert_eq!([late.reply(), late.reply()], ["-ERR the request did not arrive in time", "closed"]);
    }
    thread::sleep(Duration::from_millis(700));
    silent.expect(&[("PING", "PONG")]);
    thread::sleep(Duration::from_millis(2500));
    idle.expect(&[("PING", "PONG")]);
}

#[test]
fn what_is_too_long_or_too_many_is_refused_with_the_reason() {
    let node = Node::start("n1", &["--max-connections", "8"]);
    assert!(poll(PATIENCE, || node.is_healthy()));
    for (bytes, reason) in [
        ("*1000000000\r\n", "invalid multibulk length"),
        ("*1\r\n$9999999999\r\n", "invalid bulk length"),
        ("*1\r\n*1\r\n*1\r\n", "expected '$', got '*'"),
    ] {
        let mut redis = Redis::connect(node.address);
        redis.send(format!("PING\r\n{bytes}").as_bytes());
        assert_eq!(redis.reply(), "PONG");
        assert!(
            redis.reply().starts_with(&format!("-ERR Protocol error: {reason}")) && redis.reply() == "closed"
        );
    }
    // Those three connections may still have their places.
    let connect = |_| Redis::connect(node.address);
    let open: Vec<_> = (0..12).map(connect).map(|mut redis| (redis.ask("PING"), redis)).collect();
    let count = |wanted: &str| open.iter().filter(|(reply, _)| reply == wanted).count();
    let (served, refused) = (count("PONG"), count("-ERR max number of clients reached"));
    assert!((5..=8).contains(&served) && served + refused == 12, "{served} served, {refused} refused");
}

#[test]
fn a_client_that_reads_nothing_is_held_back_and_then_closed() {
    let _measured = crate::measured();
    let node = Node::start("n1", &["--max-memory", "64MiB", "--body-timeout", "2s"]);
    let (mut greedy, mut other) = (Redis::connect(node.address), Redis::connect(node.address));
    assert!(poll(PATIENCE, || other.call(&[b"SET", b"long", &vec![b'v'; MIB]]) == "OK"));
    let before = node.metric("process_resident_memory_bytes");
    let sending = thread::spawn(move || {
        let gets = encode(&[b"GET", b"long"]).repeat(10_000);
        (0..1000).all(|_| greedy.stream.write_all(&gets).is_ok())
    });
    let (mut most, began) = (0, Instant::now());
    while !sending.is_finished() && began.elapsed() < PATIENCE {
        other.expect(&[("STRLEN long", ":1048576")]);
        most = most.max(node.metric("process_resident_memory_bytes"));
    }
    assert!(sending.is_finished() && !sending.join().unwrap(), "ten million commands were taken");
    assert!(most.saturating_sub(before) < 16 * MIB as u64, "{before} bytes grew to {most}");
}

#[test]
fn each_sentinel_names_its_own_node_and_the_other_sentinels() {
    let cluster =
        Cluster::start_with(2, &["--redis-sentinel-listen", "127.0.0.1:0", "--redis-sentinel-name", "cache"]);
    let mut sentinel = Redis::connect(port(&cluster[1], "sentinel"));
    let master = format!("[127.0.0.1 {}]", cluster[1].address.port());
    sentinel.expect(&[
        ("SENTINEL get-master-addr-by-name any", &master),
        ("SENTINEL MASTERS", "[[name cache ip 127.0.0.1…"),
    ]);
    sentinel.expect(&[("ROLE", "[sentinel [cache]]"), ("GET k", "-ERR unknown command…")]);
    let other = format!("port {} ", port(&cluster[2], "sentinel").port());
    assert!(poll(PATIENCE, || sentinel.ask("SENTINEL SENTINELS cache").contains(&other)));
    Redis::connect(cluster[1].address).expect(&[
        ("SENTINEL MASTERS", "-ERR unknown command…"),
        ("CLUSTER SLOTS", "-ERR This instance has cluster support disabled"),
    ]);
    sentinel.send(b"POST / HTTP/1.1\r\nPING\r\n");
    assert!(
        sentinel.reply().starts_with("-ERR") && sentinel.reply() == "closed",
        "no web page sends commands"
    );
}

#[test]
fn cluster_clients_get_even_ranges_sums_that_add_up_and_one_moved_after_a_change() {
    let mut cluster = Cluster::start_with(3, &["--redis-cluster-listen", "127.0.0.1:0"]);
    let ports = [1, 2, 3].map(|number| port(&cluster[number], "cluster"));
    let masters = |port| Redis::connect(port).ask("CLUSTER NODES").lines().count();
    cluster.wait_until("all list all", PATIENCE, || ports.map(masters) == [3; 3]);
    let mut nodes = ports.map(Redis::connect);
    let tables = nodes.each_mut().map(|node| node.ask("CLUSTER SLOTS"));
    assert!(
        tables[0].starts_with(&format!("[[:0 :5460 [127.0.0.1 :{} ", ports[0].port()))
            && tables[1..] == tables[..2]
    );
    (0..90).for_each(|key| nodes[0].expect(&[(&format!("SET k{key} v"), "OK")]));
    let sizes = nodes.each_mut().map(|node| node.ask("DBSIZE")[1..].parse::<usize>().unwrap());
    assert!(sizes.iter().sum::<usize>() == 90 && !sizes.contains(&0), "{sizes:?}");
    cluster.kill(3);
    cluster.wait_until("two are listed", PATIENCE, || masters(ports[0]) == 2);
    let moved = format!("-MOVED 12182 {}", ports[0]);
    nodes[0].expect(&[
        ("GET foo", &moved),
        ("GET foo", "nil"),
        ("SELECT 1", "-ERR SELECT is not allowed in cluster mode"),
    ]);
}
