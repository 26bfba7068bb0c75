//! Clients that ask for too much: each is served, slowed down or refused alone, and the others are
//! not affected.
//!
//! `tests/network/overload.rs` runs sustained loads against full nodes in containers.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::files::ApiKeys;
use shoal_kit::resp::{Client, Reply, connect, encode, redis_port};

use crate::cluster::Cluster;
use crate::needs::Need::{OpenFiles, Tool};
use crate::needs::skip_if_missing;
use crate::node::{Node, memory_limit_mib};
use crate::process::{Signal, WAIT_TIMEOUT, cpu_seconds, poll, status_bytes};
use crate::shared;

const MIB: usize = 1 << 20;

fn start(flags: &[&str]) -> Node {
    let node = Node::start("n1", flags);
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    node
}

/// Whether no socket buffer holds data that is on its way to `server`.
fn has_read_everything(server: SocketAddr) -> bool {
    let SocketAddr::V4(server) = server else {
        panic!("the address should be IPv4")
    };
    let server = format!(
        "{:08X}:{:04X}",
        u32::from_ne_bytes(server.ip().octets()),
        server.port()
    );
    let sockets =
        std::fs::read_to_string("/proc/net/tcp").expect("the kernel should list its sockets");
    sockets
        .lines()
        .all(|line| match Vec::from_iter(line.split_whitespace())[..] {
            [_, local, _, _, queues, ..] if local == server => queues.ends_with(":00000000"),
            [_, _, remote, _, queues, ..] if remote == server => queues.starts_with("00000000:"),
            _ => true,
        })
}

/// Sends `bytes` on a new connection, and returns all that arrives before the node closes it.
fn exchange(address: SocketAddr, bytes: &[u8]) -> String {
    let (mut stream, mut replies) = (connect(address), Vec::new());
    stream.write_all(bytes).expect("write should succeed");
    stream
        .read_to_end(&mut replies)
        .expect("node should close the connection");
    String::from_utf8_lossy(&replies).into_owned()
}

#[track_caller]
fn assert_error(reply: &Reply, code: &str, flag: &str) {
    assert!(
        matches!(reply, Reply::Error(text) if text.starts_with(code) && text.contains(flag)),
        "{reply:.200?}"
    );
}

#[test]
fn bulk_jobs_succeed_with_the_default_limits() {
    let _heavy = crate::run_as_heavy();
    let node = start(&[]);
    let (mut client, key) = (Client::connect(node.address), |number| {
        format!("page:{number:055}")
    });

    let value = "v".repeat(200);
    let sets = (0..100_000).map(|number| encode(&["SET", &key(number), &value]));
    client.send(
        &[
            encode(&["MULTI"]),
            sets.collect::<Vec<_>>().concat(),
            encode(&["EXEC"]),
        ]
        .concat(),
    );

    for _ in 0..=100_000 {
        assert_matches!(client.reply().text(), "OK" | "QUEUED");
    }
    let replies = client.reply();
    assert!(
        replies.array().len() == 100_000
            && replies.array().iter().all(|reply| reply.text() == "OK")
    );

    client.send(
        &(0..250_000)
            .flat_map(|number| encode(&["GET", &key(number % 100_000)]))
            .collect::<Vec<_>>(),
    );
    for _ in 0..250_000 {
        assert_eq!(client.reply().text(), value);
    }

    let keys: Vec<String> = (0..70_000).map(key).collect();
    assert_eq!(
        client.query(&format!("DEL {}", keys.join(" "))).integer(),
        70_000
    );
}

#[test]
fn command_over_a_limit_fails_alone() {
    let node = start(&["--max-body-memory", "1MiB", "--max-value-size", "64KiB"]);
    let mut client = Client::connect(node.address);
    for (command, flag) in [
        (
            format!("APPEND k {}", "v".repeat(70_000)),
            "--max-value-size",
        ),
        (
            format!("MSET{}", format!(" k {}", "v".repeat(60_000)).repeat(20)),
            "--max-body-memory",
        ),
        (format!("DEL{}", " k".repeat(10_000)), "--max-body-memory"),
        (format!("DEL{}", " k".repeat(100_000)), "--max-body-memory"),
    ] {
        let replies = client.pipeline(&[
            "SET k kept",
            &command,
            "MULTI",
            "DEL k",
            &command,
            "EXEC",
            "GET k",
        ]);

        for index in [1, 4] {
            assert_error(&replies[index], "TOOLARGE", flag);
        }
        assert_error(&replies[5], "EXECABORT", "");
        assert_eq!(replies[6].text(), "kept");
    }

    let replies = client.pipeline(&[&["MULTI"][..], &["DEL k"; 5000], &["EXEC", "GET k"]].concat());
    let errors: Vec<_> = replies
        .iter()
        .filter(|reply| matches!(reply, Reply::Error(_)))
        .collect();
    assert_error(errors[0], "TOOLARGE", "--max-body-memory");
    assert_eq!((errors.len(), replies[5002].text()), (2, "kept"));
}

#[test]
fn refused_overwrite_leaves_a_miss_and_not_the_stale_value() {
    let node = start(&["--max-value-size", "4KiB"]);
    for value in [5000, 3 * MIB].map(|bytes| "v".repeat(bytes)) {
        for command in [
            format!("SET k {value} PX 9000"),
            format!("SETEX k 9 {value}"),
        ] {
            let replies =
                Client::connect(node.address).pipeline(&["SET k stale", &command, "GET k"]);
            assert_error(&replies[1], "TOOLARGE", "--max-value-size");
            assert_eq!(replies[2], Reply::Nil);
        }
    }
}

#[test]
fn pipeline_that_does_not_fit_is_refused_instead_of_hanging() {
    const TRANSACTIONS: usize = 4000;
    let node = start(&["--max-body-memory", "3MiB"]);
    let (mut client, padding) = (Client::connect(node.address), "p".repeat(8000));
    let transaction = [
        &["MULTI"][..],
        &["ECHO", &padding],
        &["INCR", "n"],
        &["EXEC"],
    ]
    .map(encode)
    .concat();

    // The pipeline ends in the middle of a transaction.
    client.send(&[transaction.repeat(TRANSACTIONS), encode(&["MULTI"])].concat());
    // The kernel can buffer most of it, and what the node reads after the client has caught up is
    // not refused.
    assert!(poll(WAIT_TIMEOUT, || has_read_everything(node.address)));

    let replies: Vec<Reply> = (0..=4 * TRANSACTIONS).map(|_| client.reply()).collect();
    assert_error(&replies[4 * TRANSACTIONS], "TOOLARGE", "--max-body-memory");
    let later = client.pipeline(&["INCR n", "EXEC", "GET n"]);
    assert_error(&later[1], "EXECABORT", "");
    let committed = replies
        .iter()
        .filter(|reply| matches!(reply, Reply::Array(_)))
        .count();
    assert_eq!(later[2].text(), committed.to_string());
}

#[test]
fn idle_transaction_leaves_memory_for_other_clients() {
    let node = start(&["--max-memory", "64MiB"]);
    let (mut idle, mut other) = (Client::connect(node.address), Client::connect(node.address));
    let line = format!("INFO{}", " a".repeat(30));
    idle.pipeline(&[&["MULTI"][..], &[&*line; 3000]].concat());
    let value = "v".repeat(100_000);
    assert_eq!(other.query(&format!("SET k {value}")).text(), "OK");
    assert_eq!(
        other
            .query(&format!("MGET k{}", " none".repeat(100)))
            .array()[0]
            .text(),
        value
    );
}

#[test]
fn write_is_not_applied_without_memory_for_its_reply() {
    let keys = ApiKeys::new();
    let [greedy, modest] = ["greedy", "modest"].map(|name| keys.issue(&[name]));
    let node = start(&[&keys.flags()[..], &["--max-body-memory", "32MiB"]].concat());
    let [mut same, mut other] = [&greedy, &modest].map(|key| Client::login(node.address, key));
    same.set_up(&["SETRANGE large 8388607 x", "SETRANGE taken 8388607 x"]);

    // Two unread replies fill the share of this API key, and a third takes the overdraft.
    let unread = [(); 3].map(|()| {
        let mut stream = connect(node.address);
        stream
            .write_all(format!("AUTH {greedy}\r\nGETEX large PERSIST\r\n").as_bytes())
            .expect("write should succeed");
        stream
            .read_exact(&mut [0; 10])
            .expect("node should start replying");
        stream
    });

    assert_error(&same.query("GETDEL taken"), "TRYAGAIN", "--max-body-memory");
    let in_transaction = same.pipeline(&["MULTI", "GETDEL taken", "GET none", "EXEC"]);
    assert_error(&in_transaction[3], "TRYAGAIN", "--max-body-memory");
    assert_eq!(
        other.query("GETDEL taken").text().len(),
        8 * MIB,
        "another API key should have its own share"
    );
    drop(unread);
}

#[test]
fn transaction_does_not_wait_for_its_own_memory() {
    let node = start(&["--max-body-memory", "8MiB"]);
    let setup = ["SETRANGE a 3000000 x", "SETRANGE b 3000000 x"];
    let replies = Client::connect(node.address)
        .pipeline(&[&setup[..], &["MULTI", "GETDEL a", "GETDEL b", "EXEC"]].concat());
    assert!(
        replies[5]
            .array()
            .iter()
            .all(|value| value.text().len() == 3_000_001)
    );
}

#[test]
fn expensive_commands_are_applied_once_and_in_order() {
    let cluster = shared::cluster(3);
    for node in cluster.running() {
        let replies = Client::connect(node.address).pipeline(&[
            "DEL a b",
            "APPEND a x",
            "SETRANGE b 5000000 x",
            "SETRANGE a 6000000 y",
            "APPEND a z",
            "GETRANGE a -2 -1",
            "HSET h f v",
            "HRANDFIELD h -20000",
            "MULTI",
            "APPEND b y",
            "GETDEL b",
            "EXEC",
        ]);

        assert_eq!(
            [1, 2, 4].map(|index| replies[index].integer()),
            [1, 5_000_001, 6_000_002]
        );
        assert_eq!(
            (replies[5].text(), replies[7].array().len()),
            ("yz", 20_000)
        );
        assert_eq!(replies[11].array()[1].text().len(), 5_000_002);
    }
}

#[test]
fn connection_releases_the_memory_of_completed_commands() {
    let node = start(&["--max-body-memory", "8MiB"]);
    let (mut slow, mut other) = (Client::connect(node.address), Client::connect(node.address));
    let (large, next) = (
        "v".repeat(3 * MIB),
        encode(&["SET", "k", &"v".repeat(30_000)]),
    );
    slow.send(&[&encode(&["SET", "k", &large])[..], &next[..25_000]].concat());
    assert_eq!(
        [
            slow.reply().text(),
            other.query(&format!("SET k {large}")).text()
        ],
        ["OK"; 2]
    );
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn scans_take_turns_and_end_with_their_clients() {
    let keys = ApiKeys::new();
    let (greedy, modest) = (
        keys.issue(&["greedy", "--prefix", "t/", "--prefix", "u/"]),
        keys.issue(&["modest"]),
    );
    let node = start(&[&keys.flags()[..], &["--max-memory", "64MiB"]].concat());
    let mut other = Client::login(node.address, &modest);
    other.set_all(
        &Vec::from_iter((0..1000).map(|number| format!("t/{number}{}", "a".repeat(1000)))),
        "v",
    );
    other.set_all(&["large".into()], &"v".repeat(20_000));

    let keys = format!("KEYS *{}x\r\n", "[ab]".repeat(500));
    let in_transaction = format!("MULTI\r\n{}EXEC\r\n", keys.repeat(5));
    let scans = [[&keys, &in_transaction]; 32]
        .as_flattened()
        .to_vec()
        .into_iter()
        .map(|commands| {
            let mut client = Client::login(node.address, &greedy);
            client.send(commands.as_bytes());
            client
        });
    let scans = Vec::from_iter(scans);

    let cpu_share = || {
        let (before, started) = (cpu_seconds(&[node.pid()]), Instant::now());
        sleep(Duration::from_secs(1));
        (cpu_seconds(&[node.pid()]) - before) / started.elapsed().as_secs_f64()
    };
    let (share, started) = (cpu_share(), Instant::now());
    assert!(share < 0.75, "the scans use {share:.2} CPUs");
    assert!(
        other.query("GET large").text().len() == 20_000
            && started.elapsed() < Duration::from_secs(1)
    );

    drop(scans);
    assert!(
        poll(Duration::from_secs(5), || cpu_share() < 0.05),
        "the scans should have ended"
    );
}

#[test]
fn scan_pages_do_not_reveal_the_keys_of_others() {
    let keys = ApiKeys::new();
    let (narrow, all) = (
        keys.issue(&["narrow", "--prefix", "a/", "--prefix", "b/"]),
        keys.issue(&["all"]),
    );
    let node = start(&keys.flags());
    let names = (0..2000)
        .map(|number| format!("other/{number}"))
        .chain(["a/1".into(), "b/1".into()]);
    Client::login(node.address, &all).set_all(&Vec::from_iter(names), "v");
    // A page also ends after 50 ms, so a slow machine can need several attempts.
    let mut client = Client::login(node.address, &narrow);
    assert!(poll(
        WAIT_TIMEOUT,
        || matches!(client.query("SCAN 0").array(), [end, found] if end.text() == "0" && found.array().len() == 2)
    ));
}

#[test]
fn statistics_do_not_count_what_others_have() {
    let keys = ApiKeys::new();
    let issued = [
        keys.issue(&["narrow", "--prefix", "a/"]),
        keys.issue(&["all"]),
    ];
    let node = start(&keys.flags());
    let [mut narrow, mut all] = issued
        .each_ref()
        .map(|key| Client::login(node.address, key));

    let mut subscriber = Client::login(node.address, &issued[1]);
    subscriber.pipeline(&[
        "SET k v",
        "SCRIPT LOAD return(1)",
        "SUBSCRIBE c",
        "PSUBSCRIBE p",
        "SSUBSCRIBE s",
    ]);

    for field in [
        "number_of_cached_scripts",
        "pubsub_channels",
        "pubsub_patterns",
        "pubsubshard_channels",
    ] {
        assert_eq!([narrow.info(field), all.info(field)], ["0", "1"], "{field}");
    }

    let entries = issued.map(|key| {
        let stats = node
            .request("GET", "/api/v1/stats", &[("x-api-key", &key)], b"")
            .expect(200);
        stats["cache_stats"]["total_Size"].as_u64()
    });
    assert_eq!(entries, [None, Some(1)]);
}

#[test]
fn command_that_takes_too_long_fails_and_frees_its_slot() {
    let node = start(&["--request-timeout", "1s"]);
    let mut client = Client::connect(node.address);
    client.add_all("SADD long", (0..128).map(|number| number.to_string()));
    let members = String::from_iter((0..400_000).map(|number| format!(" {number}")));
    let reply = client.query(&format!("SADD long{members}"));
    // Which limit comes first depends on the load of the machine.
    assert!(
        matches!(&reply, Reply::Error(text) if text.contains("CPU time") || text.starts_with("TRYAGAIN")),
        "{reply:?}"
    );
    assert_eq!(client.query("SCARD long").integer(), 128);
}

#[test]
fn connection_without_a_valid_key_is_closed() {
    let keys = ApiKeys::new();
    let key = keys.issue(&["web"]);
    let node = start(&[&keys.flags()[..], &["--idle-timeout", "1s"]].concat());
    assert_eq!(
        exchange(node.address, &b"AUTH guess\r\n".repeat(100))
            .matches("-WRONGPASS")
            .count(),
        16
    );
    let requests = b"GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(20);
    assert_eq!(
        exchange(node.address, &requests)
            .matches("HTTP/1.1 401")
            .count(),
        16
    );

    let login = format!("AUTH {key}");
    let replies = Client::connect(node.address).pipeline(&["RESET", &login].repeat(20));
    assert_eq!(replies[39].text(), "OK");

    let mut idle = connect(node.address);
    idle.write_all(format!("AUTH {key}\r\n").as_bytes())
        .and_then(|()| idle.read_exact(&mut [0; 5]))
        .expect("AUTH should succeed");
    keys.revoke_all();
    node.signal(Signal::HUP);
    assert_eq!(
        idle.read(&mut [0])
            .expect("node should close the connection"),
        0
    );
}

#[test]
fn other_protocols_cannot_run_commands() {
    let node = start(&["--redis-cluster-listen", "127.0.0.1:0"]);
    let (mut client, cluster_port) = (Client::connect(node.address), redis_port(&node, "cluster"));
    client.query("SET /page kept");
    for (address, first_line) in [
        (node.address, "CLIENT libcurl 8.5.0"),
        (node.address, "PROXY TCP4 192.0.2.1 127.0.0.1 4000 8001"),
        (cluster_port, "DEL /page HTTP/1.1"),
        (cluster_port, "\x16\x03\x01\x02"),
    ] {
        let replies = exchange(
            address,
            format!("{first_line}\r\nDEL /page\r\nQUIT\r\n").as_bytes(),
        );
        assert_eq!(
            replies,
            "-ERR Protocol error: the first line is not a Redis command\r\n"
        );
    }
    assert_eq!(client.query("GET /page").text(), "kept");
}

#[test]
fn listen_queue_holds_a_burst_of_connections() {
    if skip_if_missing(&[Tool("ss")]) {
        return;
    }
    let node = start(&["--redis-cluster-listen", "127.0.0.1:0"]);
    for address in [node.address, redis_port(&node, "cluster")] {
        let listed = Command::new("ss")
            .args(["-Hltn", &format!("sport = :{}", address.port())])
            .output();
        let listed = String::from_utf8(listed.expect("ss should run").stdout)
            .expect("output should be text");
        assert!(
            listed
                .split_whitespace()
                .nth(2)
                .and_then(|backlog| backlog.parse().ok())
                >= Some(1024),
            "{listed}"
        );
    }
}

/// Takes the commands from the node, so that it covers new ones by itself. `limits.rs` does the
/// same for HTTP.
#[test]
#[ignore = "needs the release's allocator; run make test SUITE=timing"]
fn memory_stays_within_the_estimate_for_every_command() {
    const CONNECTIONS: usize = 150;
    if skip_if_missing(&[OpenFiles(4096)]) {
        return;
    }

    // With one copy, every value crosses a link, so each reply has a buffer of its own.
    let cluster = Cluster::start_with(
        2,
        &[
            "--copies",
            "1",
            "--max-memory",
            "32MiB",
            "--max-value-size",
            "1MiB",
        ],
    );

    let (mut client, tag) = (
        Client::connect(cluster[1].address),
        format!("{{{}}}", cluster.key_owned_by(2)),
    );
    let (large, bound_mib) = (
        "v".repeat(MIB - 100),
        memory_limit_mib(&cluster[1].log().text()) as u64,
    );
    let names: Vec<String> = client
        .query("COMMAND LIST")
        .array()
        .iter()
        .map(|name| name.text().into())
        .collect();

    for name in names
        .iter()
        .filter(|name| !["flushall", "flushdb"].contains(&name.as_str()))
    {
        // `RPOPLPUSH` takes an argument as its destination. That list would evict the keys below.
        client.retrying(["DEL 0 1 PERSIST -50000".into()]);
        client.retrying([
            format!("SET {tag}string {large}"),
            format!("HSET {tag}hash 1 {large}"),
        ]);
        client.retrying([format!("HSET {tag}tiny 1 1"), format!("DEL {tag}list")]);
        client.retrying([
            format!("RPUSH {tag}list {large}"),
            format!("SADD {tag}set {large}"),
            format!("ZADD {tag}zset 1 {}", &large[MIB / 2..]),
            format!("XADD {tag}stream MAXLEN 1 * 1 {large}"),
            format!("PFADD {tag}hll 1"),
        ]);

        let [restore, command] = accepted_commands(cluster[1].address, &tag, name);
        let mut pipeline = [&restore[..], &command].concat().repeat(20);
        // The same command with large arguments, whether or not they are valid.
        pipeline.extend(encode(&[name, &format!("{tag}key"), &large]).repeat(2));
        let batch = [restore, command.repeat(200)].concat();
        let pipelines = [
            pipeline,
            [encode(&["MULTI"]), batch.clone(), encode(&["EXEC"])]
                .concat()
                .repeat(3),
            batch,
        ];

        let open = |pipeline: &Vec<u8>| {
            let mut stream = connect(cluster[1].address);
            stream
                .set_nonblocking(true)
                .expect("connection should be open");
            let _ = stream.write(pipeline);
            stream
        };
        let streams: Vec<TcpStream> = pipelines
            .iter()
            .cycle()
            .take(CONNECTIONS)
            .map(open)
            .collect();
        sleep(Duration::from_millis(300));
        drop(streams);

        for node in cluster.running() {
            let peak_mib = status_bytes(node.pid(), "VmHWM:") >> 20;
            assert!(
                peak_mib <= bound_mib,
                "{name}: {} took {peak_mib} MiB of {bound_mib} MiB",
                node.id
            );
        }
    }
}

/// Returns commands that restore a large value, and then run the command `name` on it. Searches for
/// the type and the arguments that give the longest reply.
fn accepted_commands(address: SocketAddr, tag: &str, name: &str) -> [Vec<u8>; 2] {
    // With a timeout of 0, a pop waits forever if the commands of the last round have taken its list.
    let blocks = name.starts_with('b') && name.contains("pop");
    let arguments = [
        "",
        " 1",
        " 0 -1",
        " 1 1",
        " PERSIST",
        " 1 GET",
        " 1 WITHVALUES",
        " -50000",
        if blocks { " 0.1" } else { " 0" },
        " - +",
    ];

    let candidates = [
        "string", "hash", "tiny", "list", "set", "zset", "stream", "hll",
    ]
    .into_iter()
    .flat_map(|kind| {
        arguments.map(|arguments| {
            [
                format!("COPY {tag}{kind} {tag}key REPLACE"),
                format!("{name} {tag}key{arguments}"),
            ]
        })
    });

    let reply_bytes = |commands: &[String; 2]| match &Client::connect(address).pipeline(commands)[1]
    {
        Reply::Error(_) => 0,
        Reply::Text(text) => 1 + text.len(),
        Reply::Binary(bytes) => 1 + bytes.len(),
        Reply::Array(all) => 64 * all.len() + format!("{all:?}").len(),
        other => format!("{other:?}").len(),
    };
    let longest = candidates
        .max_by_key(reply_bytes)
        .expect("there should be candidates");
    longest.map(|command| encode(&command.split(' ').collect::<Vec<_>>()))
}

/// Script `n` reads the key once the cache has `n` keys, so their locks overlap.
#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn read_only_api_key_does_not_keep_a_writer_waiting() {
    const SCRIPTS: usize = 16;
    const SCRIPT: &str = "
        while redis.call('DBSIZE') < tonumber(ARGV[1]) do end
        redis.call('GET', 'session')
        while redis.call('DBSIZE') < 100 do end";

    let keys = ApiKeys::new();
    let reader = keys.issue(&["reader", "--rights", "read"]);
    let writer = keys.issue(&["writer"]);
    let node = Node::start("node", &keys.flags());
    let mut clients = Vec::new();
    for count in 1..=SCRIPTS {
        let mut client = Client::login(node.address, &reader);
        client.send(&encode(&["EVAL_RO", SCRIPT, "0", &count.to_string()]));
        clients.push(client);
    }

    let mut client = Client::login(node.address, &writer);
    thread::scope(|scope| {
        for count in 1..=SCRIPTS {
            client.set_up(&[format!("SET key{count} v")]);
            sleep(Duration::from_millis(300));
            if count == 2 {
                scope.spawn(|| Client::login(node.address, &writer).set_up(&["DEL session"]));
            }
        }
    });
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn flushes_of_one_api_key_do_not_fail_those_of_another() {
    let keys = ApiKeys::new();
    let [busy, other] = ["a", "b"].map(|name| keys.issue(&[name, "--prefix", name]));
    let node = Node::start("node", &keys.flags());
    let address = node.address;

    let is_done = AtomicBool::new(false);
    let replies = thread::scope(|scope| {
        for _ in 0..200 {
            let mut client = Client::login(address, &busy);
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    client.query("FLUSHDB");
                }
            });
        }
        let replies = Client::login(address, &other).pipeline(&["FLUSHDB"; 8]);
        is_done.store(true, Ordering::Relaxed);
        replies
    });
    assert!(replies.iter().all(|reply| reply.text() == "OK"));
}
