//! `shoal copy` between Redis, shoal and files. `src/copy` tests corrupt files and races.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use shoal_kit::baseline::Server;
use shoal_kit::files::{ApiKeys, TempDir};
use shoal_kit::resp::{Client, Reply, encode, redis_port};

use crate::cluster::Cluster;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{Process, Signal, WAIT_TIMEOUT, poll, run};
use crate::shared;
use crate::tls::TestCa;

/// Creates `ARGV[1]` small keys of all types. Half of them have a TTL.
const SMALL_KEYS: &str = r"
    for n = 1, ARGV[1] do
        local key = 'key:' .. n
        redis.call(unpack(({
            {'SET', key, string.rep('v', n % 100)}, {'RPUSH', key, n, '', n}, {'SADD', key, n, '\255\0'},
            {'HSET', key, 'id', n, '', '\r\n'}, {'ZADD', key, n / 7, 'a', 'inf', 'b', '-inf', 'c'},
        })[n % 5 + 1]))
        if n % 2 == 0 then redis.call('EXPIRE', key, 3600 + n) end
    end";
/// Creates a value of each type that takes several pages.
const LARGE_KEYS: &str = r"
    for n = 1, 10000 do
        local member = string.rep('\200', 50) .. n
        redis.call('APPEND', 'string', member)
        redis.call('RPUSH', 'list', member)
        redis.call('SADD', 'set', member)
        redis.call('HSET', 'hash', n, member)
        redis.call('ZADD', 'zset', n / 7, member)
        redis.call('XADD', 'stream', n, 'member', member, '', '')
    end
    redis.call('XADD', 'emptied', 'MAXLEN', 0, 5, 'f', 'v')
    redis.call('XDEL', 'stream', 10000)
    redis.call('EXPIRE', 'hash', 3600)";
const ODD_KEYS: &str = r"
    for _, key in ipairs({'\255\0\r\n', '{', '}', 'a{}b', '{}{a}', '{a}b', string.rep('k', 16384)}) do
        redis.call('SADD', key, key)
    end";

/// `COPY_KEYS` sets the number of keys; `make soak PART=copy` uses a million.
#[test]
#[ignore = "bounds memory; run make test SUITE=timing"]
fn keys_survive_a_round_trip_through_shoal_and_a_file() {
    let Some([first, last]) = redis_servers() else {
        return;
    };

    let keys = std::env::var("COPY_KEYS").map_or(20_000, |keys| keys.parse().unwrap());
    let databases = [(0, keys / 10 * 9), (15, keys / 10)];
    for (database, keys) in databases {
        let mut client = first.client();
        client.query(&format!("SELECT {database}"));
        eval(
            &mut client,
            &[SMALL_KEYS, LARGE_KEYS, ODD_KEYS].concat(),
            keys,
        );
    }

    let dir = TempDir::new();
    let file = dir.path("keys").display().to_string();
    for (source, target) in [(&url(first.address), &file), (&file, &url(last.address))] {
        let cluster = Cluster::start_with(3, &["--max-memory", "1GiB"]);
        copy_in_bounded_memory(source, &url(cluster[1].address));
        copy_in_bounded_memory(&url(cluster[2].address), target);
    }

    assert_eq!(
        fs::metadata(file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert_eq!(digest(&first), digest(&last));

    for (database, keys) in databases {
        let mut commands = vec![format!("SELECT {database}"), "PEXPIRETIME hash".into()];
        commands.extend((1..=keys).map(|number| format!("PEXPIRETIME key:{number}")));
        let [before, after] = [&first, &last].map(|server| server.client().pipeline(&commands));
        let times = before.iter().zip(&after).skip(1);
        let drift_ms = times
            .map(|(before, after)| before.integer().abs_diff(after.integer()))
            .max()
            .unwrap();
        println!("database {database}: TTLs are within {drift_ms} ms");
        assert!(drift_ms < 2000);
    }
}

#[test]
fn hyperloglogs_and_streams_keep_working_in_both_directions() {
    let Some([first, last]) = redis_servers() else {
        return;
    };
    let add = |client: &mut Client, first: usize| {
        client.add_all(
            "PFADD sparse",
            (first..first + 100).map(|number| number.to_string()),
        );
        client.add_all(
            "PFADD dense",
            (first..first + 20_000).map(|number| number.to_string()),
        );
        client.set_up(&[
            "XADD log 7-* f v",
            "XADD log 7-* g w",
            "XADD empty MAXLEN 0 7-* f v",
        ]);
    };
    let reads = [
        "PFCOUNT sparse",
        "PFCOUNT dense",
        "PFCOUNT sparse dense",
        "XRANGE log - +",
        "XLEN empty",
    ];
    let read = |client: &mut Client| client.pipeline(&reads);
    let mut control = first.client();
    add(&mut control, 0);
    control.set_up(&["XDEL log 7-1"]);
    assert!(control.query("STRLEN sparse").integer() < 1000);

    let cluster = shared::cluster(3);
    let mut shoal = Client::connect(cluster[1].address);
    assert_eq!(
        run(&["copy", &url(first.address), &url(cluster[2].address)]).code,
        0
    );
    assert_eq!(read(&mut shoal), read(&mut control));

    add(&mut control, 50_000);
    add(&mut shoal, 50_000);
    assert_eq!(
        run(&["copy", &url(cluster[3].address), &url(last.address)]).code,
        0
    );
    for client in [&mut control, &mut shoal, &mut last.client()] {
        add(client, 90_000);
    }
    assert_eq!(read(&mut shoal), read(&mut control));
    assert_eq!(read(&mut last.client()), read(&mut control));
}

#[test]
#[ignore = "bounds memory; run make test SUITE=timing"]
fn large_values_are_copied_in_bounded_memory() {
    let Some([source, target]) = redis_servers() else {
        return;
    };
    let script = "
        local value = string.rep('v', 200000)
        for n = 1, ARGV[1] do
            redis.call('SET', n, value)
            redis.call('HSET', 'hash', n, value)
            redis.call('APPEND', 'string', value)
            redis.call('RPUSH', 'tiny members ' .. n % 10, value:byte(1, 2000))
        end";
    eval(&mut source.client(), script, 550);
    copy_in_bounded_memory(&url(source.address), &url(target.address));
    assert_eq!(digest(&source), digest(&target));
}

#[test]
fn collection_that_is_too_large_to_rename_is_copied() {
    let _heavy = crate::run_as_heavy();
    let Some([redis]) = redis_servers() else {
        return;
    };
    let script = "
        for n = 1, ARGV[1] do
            redis.call('RPUSH', 'list', string.rep('v', 10000))
            redis.call('ZADD', 'zset', n, string.rep('v', 5000) .. n)
        end
        redis.call('EXPIRE', 'zset', 3600)";
    eval(&mut redis.client(), script, 4000);
    let node = Node::start("node", &["--max-memory=1GiB"]);
    copy(&[&url(redis.address), &url(node.address)], 0, "2 copied");

    let commands = ["DBSIZE", "LLEN list", "ZCARD zset", "TTL list", "TTL zset"];
    let replies = Client::connect(node.address).pipeline(&commands);
    assert_eq!(replies[..4], [2, 4000, 4000, -1].map(Reply::Integer));
    assert!(replies[4].integer() > 120);
}

#[test]
fn existing_keys_are_overwritten_only_on_request() {
    let Some([redis]) = redis_servers() else {
        return;
    };

    eval(&mut redis.client(), &[SMALL_KEYS, LARGE_KEYS].concat(), 5);
    let node = Node::start("node", &[]);
    let mut client = Client::connect(node.address);
    client.query("MSET key:1 kept key:5 kept list kept");

    let [source, target] = [redis.address, node.address].map(url);
    copy(
        &[&source, &target],
        0,
        "9 copied, 3 already in the target, 0 expired or deleted, 0 failed",
    );
    assert!(
        client
            .query("MGET key:1 key:5 list")
            .array()
            .iter()
            .all(|value| value.text() == "kept")
    );

    copy(&[&source, &target, "--replace"], 0, "12 copied");
    assert_eq!(
        client.pipeline(&["LLEN key:1", "STRLEN key:5", "LLEN list"]),
        [3, 5, 10_000].map(Reply::Integer)
    );
    assert_eq!(client.scan("MATCH *").len(), 12);
}

#[test]
fn keys_that_cannot_be_copied_are_named_and_counted() {
    let Some([redis]) = redis_servers() else {
        return;
    };

    eval(&mut redis.client(), &[SMALL_KEYS, LARGE_KEYS].concat(), 50);
    let long = "k".repeat(16_385);
    redis.client().pipeline(&[
        "XGROUP CREATE a\nstream workers $ MKSTREAM",
        &format!("SET {long} v"),
        &format!("ZADD zset 1e9 {}", "m".repeat(400 << 10)),
        "SELECT 16",
        "SET high v",
    ]);

    let node = Node::start("node", &["--max-value-size", "300KiB"]);

    let summary = "55 copied, 0 already in the target, 0 expired or deleted, 5 failed";
    let output = copy(&[&url(redis.address), &url(node.address)], 1, summary);
    for text in [
        r#""a\nstream" in database 0: the stream has consumer groups"#,
        r#""zset""#,
        "TOOLARGE",
        &long,
        r#""high""#,
    ] {
        assert!(output.contains(text), "{text} is not in {output}");
    }
    assert_eq!(Client::connect(node.address).scan("MATCH *").len(), 55);
}

#[test]
fn copy_is_limited_by_pattern_database_and_rate() {
    let Some([redis]) = redis_servers() else {
        return;
    };
    let mut client = redis.client();
    eval(&mut client, &[SMALL_KEYS, LARGE_KEYS].concat(), 100);
    let dir = TempDir::new();
    let [all, some] = ["all", "some"].map(|name| dir.path(name).display().to_string());
    let [zero, three] = [0, 3].map(|database| format!("{}/{database}", url(redis.address)));
    copy(&[&zero, &three, "--match", "key:?"], 0, "9 copied");
    assert_eq!(client.pipeline(&["SELECT 3", "DBSIZE"])[1].integer(), 9);
    // Some hosted servers refuse `MEMORY USAGE`.
    client.query("ACL SETUSER default -memory");
    copy(&[&zero, &all], 0, "107 copied");
    copy(&[&all, &three], 2, "can name a database only if");
    copy(&[&all, &some, "--match", "key:??"], 0, "90 copied");
    client.query("ACL SETUSER default +memory");
    let started = Instant::now();
    copy(&[&three, &some, "--replace", "--rate", "9"], 0, "9 copied");
    assert!(started.elapsed() >= Duration::from_secs(1));
}

#[test]
fn interrupted_copy_leaves_no_partial_value_or_file() {
    let Some([redis]) = redis_servers() else {
        return;
    };
    eval(&mut redis.client(), LARGE_KEYS, 0);
    let node = Node::start("node", &[]);
    let mut client = Client::connect(node.address);
    let [source, target] = [redis.address, node.address].map(url);
    let mut process = Process::spawn(["copy", &source, &target, "--match", "list", "--rate", "1"]);
    assert!(poll(WAIT_TIMEOUT, || client.query("DBSIZE").integer() > 0));
    process.kill();
    assert_eq!(client.query("EXISTS list").integer(), 0);
    let temporary = client.scan("MATCH *").remove(0);
    assert!((1..=120).contains(&client.query(&format!("TTL {temporary}")).integer()));
    copy(&[&target, &source], 0, "0 copied, 0 already");

    let dir = TempDir::new();
    let file = dir.write("keys", "earlier");
    let files = || {
        fs::read_dir(dir.path(""))
            .unwrap()
            .flatten()
            .filter(|file| file.metadata().unwrap().len() > 0)
    };
    copy(&[&source, &file], 2, "--replace");
    let mut process = Process::spawn(["copy", &source, &file, "--replace", "--rate", "1"]);
    assert!(poll(WAIT_TIMEOUT, || files().count() == 2));
    process.signal(Signal::TERM);
    assert_eq!(process.wait(WAIT_TIMEOUT).code(), Some(1));
    assert_eq!(
        (files().count(), &*fs::read_to_string(file).unwrap()),
        (1, "earlier")
    );
}

#[test]
fn eviction_and_cluster_mode_are_reported() {
    let Some([redis]) = redis_servers() else {
        return;
    };

    redis
        .client()
        .retrying((0..2000).map(|key| format!("SETRANGE {key} 10000 v")));
    let node = Node::start(
        "node",
        &[
            "--max-memory",
            "8MiB",
            "--redis-cluster-listen",
            "127.0.0.1:0",
        ],
    );
    let cluster_port = url(redis_port(&node, "cluster"));

    copy(
        &[&url(redis.address), &url(node.address)],
        1,
        "the target has evicted",
    );
    copy(
        &[&cluster_port, &url(redis.address)],
        0,
        "copy from each primary",
    );
    copy(&[&url(redis.address), &cluster_port], 2, "cluster mode");
}

#[test]
fn eviction_at_another_node_is_reported() {
    let Some([redis]) = redis_servers() else {
        return;
    };
    let fill = (0..2000).map(|key| format!("SETRANGE {{app}}:{key} 10000 v"));
    redis.client().retrying(fill);

    let cluster = Cluster::start_with(3, &["--max-memory=8MiB", "--max-value-size=64KiB"]);
    let owners = cluster.owners_of("app");
    let other = cluster
        .running()
        .find(|node| !owners.contains(&node.id))
        .unwrap();
    copy(
        &[&url(redis.address), &url(other.address)],
        1,
        "the target has evicted",
    );
    assert_eq!(other.metric("shoal_evictions_total"), 0);
}

#[test]
fn source_may_be_full_and_read_only_but_not_a_detached_replica() {
    let Some([redis, target]) = redis_servers() else {
        return;
    };
    let mut client = redis.client();
    eval(&mut client, LARGE_KEYS, 0);
    client.set_up(&[
        "SETRANGE huge 9000000 v",
        "ACL SETUSER reader on >password ~* +@read +@connection",
        "CONFIG SET maxmemory 1",
    ]);

    let sources = [
        url(redis.address),
        format!("redis://reader:password@{}", redis.address),
    ];
    for source in &sources {
        copy(&[source, &url(target.address), "--replace"], 0, "8 copied");
        assert_eq!(digest(&redis), digest(&target));
    }

    client.query(&format!("REPLICAOF 127.0.0.1 {}", unused_address().port()));
    for source in &sources {
        copy(
            &[source, &url(target.address)],
            1,
            "the source is a replica",
        );
    }
}

#[test]
fn copy_uses_tls_and_restricted_api_keys_without_printing_them() {
    let Some([redis]) = redis_servers() else {
        return;
    };

    eval(
        &mut redis.client(),
        &[
            SMALL_KEYS,
            LARGE_KEYS,
            " redis.call('RENAME', 'set', 'key:set')",
        ]
        .concat(),
        5,
    );

    let keys = ApiKeys::new();
    let dir = TempDir::new();
    let writer = dir.write("writer", &keys.issue(&["writer", "--prefix", "key:"]));
    let reader = keys.issue(&["reader", "--rights", "read", "--prefix", "key:"]);
    let tls = TestCa::new("private").write_node_files(&dir);
    let flags: Vec<_> = tls.iter().map(String::as_str).chain(keys.flags()).collect();
    let node = Node::start("node", &flags);

    let ca = format!("--tls-ca={}", dir.path("ca").display());
    let plain = url(redis.address);
    let secure = |credentials: &str| format!("rediss://{credentials}{}", node.address);

    copy(
        &[
            &plain,
            &secure(""),
            &ca,
            "--target-key-file",
            &writer,
            "--match",
            "key:*",
        ],
        0,
        "6 copied",
    );

    copy(
        &[
            &secure(&format!("reader:{reader}@")),
            &plain,
            &ca,
            "--replace",
        ],
        0,
        "6 copied",
    );

    copy(&[&plain, &secure(""), &ca], 1, "NOAUTH");
    let other_ca = dir.write("other", &TestCa::new("other").pem);
    for output in [
        copy(
            &[&plain, &secure(":hunter2@"), &ca],
            1,
            "authentication failed",
        ),
        copy(&[&plain, &secure(":hunter2/@"), &ca], 2, "invalid target"),
        copy(
            &[&plain, &secure(":hunter2@"), "--tls-ca", &other_ca],
            3,
            "certificate",
        ),
    ] {
        assert!(!output.contains("hunter2"), "{output}");
    }
}

fn redis_servers<const N: usize>() -> Option<[Server; N]> {
    let start = |()| {
        Server::start_with(
            "redis-server",
            &["--enable-debug-command", "yes", "--databases", "17"],
        )
    };
    (!skip_if_missing(&[Tool("redis-server")])).then(|| [(); N].map(start))
}

fn url(address: SocketAddr) -> String {
    format!("redis://{address}")
}

fn eval(client: &mut Client, script: &str, count: usize) {
    client.send(&encode(&["EVAL", script, "0", &count.to_string()]));
    assert_eq!(client.reply(), Reply::Nil);
}

/// A hash of all databases, keys and values, and of which keys have a TTL.
fn digest(server: &Server) -> String {
    server.client().query("DEBUG DIGEST").text().into()
}

/// Runs `shoal copy`, checks its exit code and that it prints `text`, and returns all that it
/// prints.
#[track_caller]
fn copy(arguments: &[&str], code: i32, text: &str) -> String {
    let result = run(&[&["copy"], arguments].concat());
    let output = result.stderr + &result.stdout;
    assert!(
        result.code == code && output.contains(text),
        "exit code {}: {output}",
        result.code
    );
    output
}

fn copy_in_bounded_memory(source: &str, target: &str) {
    let mut process = Process::spawn(["copy", source, target]);
    let mut peak_kib = 0;
    poll(Duration::from_secs(600), || {
        // The field disappears when the process exits.
        let status =
            fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap_or_default();
        let field = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:")
            .nth(1);
        peak_kib = field.and_then(|kib| kib.parse().ok()).unwrap_or(peak_kib);
        process.exit_status().is_some()
    });

    assert!(
        process.wait(WAIT_TIMEOUT).success(),
        "{}",
        process.log().tail(20)
    );
    println!(
        "{source} to {target}: {}, {} MiB",
        process.output().text().trim(),
        peak_kib >> 10
    );
    assert!((1..100 << 10).contains(&peak_kib));
}
