//! Streams, HyperLogLogs, keyspace notifications and `noeviction` on real nodes. `tests/compat` has
//! the replies and the applications, and the simulation has partitions.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use shoal_kit::files::ApiKeys;
use shoal_kit::full::{self, filler, keys, total, wait_until_replicated};
use shoal_kit::resp::{Client, Reply, encode};

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::node::{Node, key_path};
use crate::process::{Process, WAIT_TIMEOUT, poll};
use crate::redis::Redis;
use crate::run_as_heavy;
use crate::shared;

const SMALL: &[&str] = &["--max-memory=2MiB", "--max-value-size=64KiB"];
const NO_EVICTION: &[&str] = &[
    "--max-memory=2MiB",
    "--max-value-size=64KiB",
    "--eviction-policy=noeviction",
    "--repair-delay=0s",
    "--drain-timeout=3s",
];

#[test]
fn blocked_readers_of_streams_get_each_entry_through_a_crash() {
    let mut cluster = Cluster::start_with(3, SMALL);
    full::fill(&cluster);
    let key = cluster.key_owned_by(3);
    let mut writer = Client::connect(cluster[1].address);
    writer.set_up(&[format!("XADD {key} 9000000000000-0 old entry")]);

    let mut readers = [1, 2].map(|node| Redis::connect(cluster[node].address));
    for (node, reader) in (1..).zip(&mut readers) {
        reader.send(format!("XREAD BLOCK 0 STREAMS other {key} $ $\r\n").as_bytes());
        assert!(poll(WAIT_TIMEOUT, || cluster[node]
            .metric("shoal_blocked_clients")
            == 1));
    }
    cluster.kill(3);
    writer.retrying([format!("XADD {key} * new entry")]);

    for reader in &mut readers {
        assert_eq!(
            reader.reply(),
            format!("[[{key} [[9000000000000-1 [new entry]]]]]")
        );
        assert_eq!(
            reader.query(&format!("XREAD BLOCK 1 STREAMS {key} $")),
            "nil"
        );
    }
}

#[test]
fn large_stream_is_read_in_pages_and_beside_another_slot() {
    let cluster = shared::cluster(3);
    let mut client = Client::connect(cluster[1].address);
    let add = |number| format!("XADD log {number}-0 number {number}");
    client.set_up(&Vec::from_iter((1..=2000).map(add)));

    let first = cluster[2].get(&key_path("log")).expect(200);
    assert_eq!(
        (&first["type"], &first["length"]),
        (&json!("stream"), &json!(2000))
    );
    assert_eq!(first["value"][0], json!(["1-0", ["number", "1"]]));
    client.set_up(&["XTRIM log MINID 500", "XDEL log 600"]);
    let path = format!("{}?cursor={}", key_path("log"), first["next_cursor"]);
    assert_eq!(cluster[3].get(&path).expect(200)["value"][0][0], "1025-0");

    Redis::connect(cluster[2].address).expect(&[
        ("MULTI", "OK"),
        ("XADD log MAXLEN ~ 1000 2001 a b", "QUEUED"),
        ("XADD other 1 c d", "QUEUED"),
        ("XREAD BLOCK 0 STREAMS log other 2000 0", "QUEUED"),
        (
            "EXEC",
            "[2001-0 1-0 [[log [[2001-0 [a b]]]] [other [[1-0 [c d]]]]]]",
        ),
        ("XGROUP CREATE log workers $", "-UNSUPPORTED…"),
    ]);
}

#[test]
fn subscriber_hears_of_expirations_and_evictions_at_any_node() {
    let cluster = Cluster::start_with(3, SMALL);
    let mut subscriber = Client::connect(cluster[1].address);
    subscriber.set_up(&[
        "CONFIG SET notify-keyspace-events Egx",
        "PSUBSCRIBE __keyspace@0__:mine*",
    ]);
    let mut expect = |keys: &[String], event: &str| {
        let mut missing =
            BTreeSet::from_iter(keys.iter().map(|key| format!("__keyspace@0__:{key}")));
        while !missing.is_empty() {
            let message = subscriber.reply();
            if message.array()[3].text() == event {
                assert!(missing.remove(message.array()[2].text()), "{message:?}");
            }
        }
    };

    let (mine, mut writer) = (keys("mine", 0..30), Client::connect(cluster[2].address));
    writer.set_all(&mine, "v PX 50");
    expect(&mine, "expired");
    // A pipeline on one key runs as one request.
    writer.set_up(&["RPUSH mine-list job"; 100]);
    for _ in 0..100 {
        expect(&["mine-list".into()], "rpush");
    }
    writer.set_up(&["DEL mine-list"]);
    writer.set_all(&mine, "v");
    full::fill(&cluster);
    expect(&mine, "evicted");
}

#[test]
fn notifications_follow_the_rights_of_an_api_key() {
    let keys = ApiKeys::new();
    let app = keys.issue(&["app", "--prefix", "app:"]);
    let other = keys.issue(&["other", "--prefix", "other:"]);
    let blind = keys.issue(&["blind", "--rights", "write"]);
    let node = Node::start("n1", &keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_ready()));
    let login = |key: &str| Client::login(node.address, key);
    let is_denied = |reply| matches!(reply, Reply::Error(error) if error.starts_with("NOPERM"));
    assert!(is_denied(
        login(&blind).query("SUBSCRIBE __keyevent@0__:set")
    ));
    assert!(is_denied(
        login(&blind).query("PUBLISH __keyevent@0__:set app:forged")
    ));

    let mut subscriber = login(&app);
    subscriber.set_up(&["PSUBSCRIBE __key*"]);
    login(&other).set_up(&["SET other:secret 1"]);
    login(&blind).set_up(&["PUBLISH __keys secret", "SELECT 2", "SET app:own 1"]);
    for expected in [
        ["__keyspace@2__:app:own", "set"],
        ["__keyevent@2__:set", "app:own"],
    ] {
        let message = subscriber.reply();
        assert_eq!([2, 3].map(|index| message.array()[index].text()), expected);
    }
}

#[test]
fn full_cluster_without_eviction_drains_a_queue_and_frees_expired_keys() {
    let _heavy = run_as_heavy();
    let cluster = Cluster::start_with(3, NO_EVICTION);
    let mut client = Client::connect(cluster[1].address);
    client.add_all("RPUSH jobs", keys("job", 0..1000));
    client.add_all(
        "ZADD delayed",
        (0..200).map(|number| format!("{number} job{number}")),
    );
    client.set_up(&Vec::from_iter((0..200).map(|_| "XADD log * f v")));
    let stored = fill_until_refused(&cluster);
    assert!(
        client
            .query(&format!("RPUSH jobs {}", "v".repeat(60_000)))
            .is_out_of_memory()
    );

    for _ in 0..200 {
        client.set_up(&[
            "BLPOP jobs 0",
            "LPOP jobs 4",
            "BZPOPMIN delayed 0",
            "XTRIM log MAXLEN ~ 0 LIMIT 1",
        ]);
    }
    assert_eq!(client.query("EXISTS jobs delayed").integer(), 0);
    assert!(finds(cluster[1].address, "blocking pops", "--data-dir"));

    client.retrying(stored.iter().map(|key| format!("PEXPIRE {key} 50")));
    cluster.wait_until("expired keys are freed", WAIT_TIMEOUT, || {
        total(&cluster, "shoal_store_entries") == 2
    });
    assert_eq!(total(&cluster, "shoal_evictions_total"), 0);
}

#[test]
fn full_cluster_without_eviction_loses_no_key_to_a_kill_a_join_or_a_restart() {
    let _heavy = run_as_heavy();
    let mut cluster = Cluster::start_with(3, NO_EVICTION);
    let stored = fill_until_refused(&cluster);
    let assert_kept = |cluster: &Cluster| {
        let kept = Client::connect(cluster[1].address).existing(&stored);
        assert_eq!(kept.len(), stored.len());
    };

    cluster.kill(3);
    assert!(poll(WAIT_TIMEOUT, || finds(
        cluster[1].address,
        "no free memory to repair",
        "noeviction"
    )));
    assert_kept(&cluster);
    cluster.restart(3);
    wait_until_replicated(&cluster);

    for node in 1..=3 {
        assert!(cluster.terminate(node).success());
        cluster.restart(node);
        wait_until_replicated(&cluster);
        assert_kept(&cluster);
    }

    let address = cluster[2].address.to_string();
    let mut leave = Process::spawn(["leave", "--node", &address]);
    assert!(cluster[2].log().wait_for("if the other nodes are full"));
    cluster.add(NO_EVICTION);
    cluster.add(NO_EVICTION);
    assert!(leave.wait(WAIT_TIMEOUT).success());
    cluster.wait_for_exit(2);
    wait_until_replicated(&cluster);
    assert_kept(&cluster);
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn capped_append_and_pfadd_cost_the_same_on_a_large_value() {
    let cluster = Cluster::start_with(3, &["--max-memory=1GiB"]);
    let mut client = Client::connect(cluster[1].address);
    let pids = Vec::from_iter(cluster.running().map(Node::pid));
    let mut number = 0;
    let mut cpu = |command: &str, count: usize| {
        let before = crate::process::cpu_seconds(&pids);
        for _ in 0..count / 100 {
            let next = |_| {
                number += 1;
                command.replace('#', &number.to_string())
            };
            client.set_up(&Vec::from_iter((0..100).map(next)));
        }
        Duration::from_secs_f64(crate::process::cpu_seconds(&pids) - before)
    };

    let appends = [("small", 100), ("large", 500_000)]
        .map(|(key, cap)| format!("XADD {{s}}{key} MAXLEN ~ {cap} * field #"));
    let counts = ["small", "large"].map(|key| format!("PFADD {{h}}{key} #"));
    cpu(&appends[1], 500_000);
    cpu(&counts[1], 500_000);
    for [small, large] in [appends, counts] {
        // Interleaved, because the speed of a machine drifts.
        let (mut small_cpu, mut large_cpu) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..10 {
            small_cpu += cpu(&small, 20_000);
            large_cpu += cpu(&large, 20_000);
        }
        println!("{small}: {small_cpu:.2?}; {large}: {large_cpu:.2?}");
        assert!(large_cpu <= 2 * small_cpu);
    }
}

/// Returns the keys that were stored.
fn fill_until_refused(cluster: &Cluster) -> Vec<String> {
    let mut client = Client::connect(cluster[1].address);
    let mut stored = keys("filler", 0..2 * full::capacity(cluster));
    stored.retain(|key| {
        client.send(&encode(&["SET", key, &filler(), "EX", "3600"]));
        match client.reply() {
            Reply::Text(_) => true,
            refusal if refusal.is_out_of_memory() => false,
            other => panic!("{other:?}"),
        }
    });
    stored
}
