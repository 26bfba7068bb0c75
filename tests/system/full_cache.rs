//! Tests the cluster's guarantees when nodes run out of memory.
//!
//! The stores are small, so they fill up quickly. `make bench NAME=full` uses production sizes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;
use shoal_kit::full::{
    self, Churn, DELETES, EXPIRIES, Outcome, keys, total, wait_until_replicated,
};
use shoal_kit::resp::{Client, Reply, encode};

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::process::{self, WAIT_TIMEOUT};
use crate::{http, run_as_heavy};

/// Flags for a small store, with room for about 1600 filler values per node.
const SMALL: &[&str] = &["--max-memory=2MiB", "--max-value-size=64KiB"];
const VOLATILE: &[&str] = &[
    "--max-memory=1MiB",
    "--max-value-size=64KiB",
    "--eviction-policy=volatile-lru",
];
const WAITING_SLOTS: &str = "shoal_repair_waiting_slots";

#[test]
fn deleted_keys_stay_deleted_after_a_pause_under_heavy_deletes() {
    let _heavy = run_as_heavy();
    let both: Churn = |number| [DELETES, EXPIRIES][number % 2](number);
    assert_intact(&full::delete_during_pause(
        &mut Cluster::start_with(3, SMALL),
        both,
        4000,
    ));
}

#[test]
fn old_values_stay_gone_when_new_ones_are_evicted_during_a_pause() {
    let _heavy = run_as_heavy();
    assert_intact(&full::evict_during_pause(
        &mut Cluster::start_with(3, SMALL),
        2000,
    ));
}

#[test]
fn join_under_heavy_deletes_revives_no_key_and_loses_none() {
    let _heavy = run_as_heavy();
    let join = |cluster: &mut Cluster| _ = cluster.add(SMALL);
    assert_intact(&full::delete_during_ring_change(
        &mut Cluster::start_with(3, SMALL),
        6000,
        DELETES,
        join,
    ));
}

#[test]
fn leave_under_heavy_deletes_revives_no_key_and_loses_none() {
    let _heavy = run_as_heavy();
    let leave = |cluster: &mut Cluster| assert!(cluster.terminate(4).success());
    // Use many keys to make the handoff slow, so that many deletes arrive while it is in progress.
    let mut cluster = Cluster::start_with(4, &["--max-memory=4MiB", "--max-value-size=64KiB"]);
    assert_intact(&full::delete_during_ring_change(
        &mut cluster,
        20_000,
        DELETES,
        leave,
    ));
}

#[test]
fn rolling_restart_of_a_full_cluster_keeps_fresh_locks_and_counters() {
    let _heavy = run_as_heavy();
    let mut cluster = Cluster::start_with(3, SMALL);
    full::fill(&cluster);
    let (locks, counters) = (keys("lock", 0..300), keys("counter", 0..300));
    let take: Vec<_> = locks
        .iter()
        .map(|key| format!("SET {key} held NX EX 600"))
        .collect();
    let increment: Vec<_> = counters.iter().map(|key| format!("INCR {key}")).collect();
    let count =
        |replies: Vec<Reply>, wanted| replies.into_iter().filter(|reply| *reply == wanted).count();
    let mut redis = client(&cluster, 1);
    assert_eq!(count(redis.pipeline(&take), Reply::Text("OK".into())), 300);
    assert_eq!(count(redis.pipeline(&increment), Reply::Integer(1)), 300);

    // Each restart moves data between nodes, which causes evictions. The nodes must keep the locks
    // and counters, which are the newest entries. Restart each node twice, to expose even a gradual
    // loss.
    for number in [1, 2, 3, 1, 2, 3] {
        cluster.terminate(number);
        cluster.restart(number);
        wait_until_replicated(&cluster);
    }

    let mut redis = client(&cluster, 1);
    let held = count(redis.retrying(take), Reply::Nil);
    let continued = count(redis.pipeline(&increment), Reply::Integer(2));
    assert_eq!(
        (held, continued),
        (300, 300),
        "locks still held, and counters that continued"
    );
}

#[test]
fn hot_keys_survive_the_crash_of_the_node_that_served_them() {
    let _heavy = run_as_heavy();
    let mut cluster = Cluster::start_with(3, &[SMALL, &["--repair-delay=0s"]].concat());
    let (hot, _) = read_hot_keys_amid_evictions(&cluster);
    // Only one owner serves a read, and reports the access to the other owner later. Eviction is so
    // fast here that the other owner may drop a hot key first. Wait until each hot key has two
    // replicas again.
    process::poll(WAIT_TIMEOUT, || {
        hot.iter().all(|key| replicas(&cluster, key) == 2)
    });

    cluster.kill(1);
    wait_until_replicated(&cluster);

    assert_eq!(client(&cluster, 2).existing(&hot).len(), hot.len());
}

#[test]
fn scan_and_del_remove_every_matching_key_from_a_full_cluster() {
    let _heavy = run_as_heavy();
    let cluster = Cluster::start_with(3, SMALL);
    let (hot, cold) = read_hot_keys_amid_evictions(&cluster);
    let mut redis = client(&cluster, 1);
    let mut invalidate = |pattern: &str| -> i64 {
        let matching = BTreeSet::from_iter(redis.scan(&format!("MATCH {pattern} COUNT 100")));
        redis
            .retrying(matching.iter().map(|key| format!("DEL {key}")))
            .iter()
            .map(Reply::integer)
            .sum()
    };

    let deleted = invalidate("hot:*");
    invalidate("cold:*");

    assert_eq!(
        found_at_any_node(&cluster, &[&hot[..], &cold].concat()).len(),
        0,
        "keys that GET still finds"
    );
    assert_eq!(
        deleted,
        hot.len() as i64,
        "DEL should count every key that GET found"
    );
}

#[test]
fn listings_of_a_full_cluster_include_every_key_that_get_finds() {
    let _heavy = run_as_heavy();
    let cluster = Cluster::start_with(3, SMALL);
    let (hot, cold) = read_hot_keys_amid_evictions(&cluster);

    let from_keys = client(&cluster, 2).query("KEYS *");
    let from_keys: BTreeSet<&str> = from_keys.array().iter().map(Reply::text).collect();
    let from_list = process::run(&["list", "--node", &cluster[3].address.to_string()]);
    assert_eq!(from_list.code, 0, "{}", from_list.stderr);
    let from_list: BTreeSet<&str> = from_list.stdout.lines().collect();

    let found = found_at_any_node(&cluster, &[hot, cold].concat());
    let missing = |listed: &BTreeSet<&str>| {
        found
            .iter()
            .filter(|key| !listed.contains(key.as_str()))
            .count()
    };
    assert_eq!(
        (missing(&from_keys), missing(&from_list)),
        (0, 0),
        "keys missing from KEYS and `shoal list`"
    );
}

#[test]
fn key_that_the_smaller_owner_evicts_is_deleted_at_both() {
    let mut cluster =
        Cluster::start_with(1, &["--max-memory", "1MiB", "--max-value-size", "64KiB"]);
    cluster.add(&[]);
    wait_until_replicated(&cluster);
    let written = keys("key", 0..2000);

    client(&cluster, 2).set_all(&written, &"v".repeat(1000));

    let oldest = &written[..50];
    let newest = &written[1950..];
    cluster.wait_until("no owner has the oldest keys", WAIT_TIMEOUT, || {
        oldest.iter().all(|key| replicas(&cluster, key) == 0)
    });
    for number in 1..=2 {
        let values = client(&cluster, number)
            .query(&format!("MGET {}", [oldest, newest].concat().join(" ")));
        let is_found: Vec<bool> = values
            .array()
            .iter()
            .map(|value| *value != Reply::Nil)
            .collect();
        assert_eq!(is_found, [[false; 50], [true; 50]].concat(), "at n{number}");
    }
}

#[test]
fn repair_that_would_evict_is_reported_and_waits_for_a_rebalance() {
    let _heavy = run_as_heavy();
    let mut cluster = full_cluster("--repair-delay=1h");

    cluster.kill(3);

    cluster.wait_until("both survivors report waiting slots", WAIT_TIMEOUT, || {
        cluster.running().all(|node| node.metric(WAITING_SLOTS) > 0)
    });
    assert!(finds(cluster[1].address, "free memory", "--repair-delay"));
    assert!(!cluster.is_replicated());

    cluster[1]
        .post("/admin/cluster/rebalance", &json!({}))
        .expect(200);
    assert_repair_completes(&cluster);
}

#[test]
fn repair_evicts_after_the_delay() {
    let _heavy = run_as_heavy();
    let mut cluster = full_cluster("--repair-delay=5s");
    let started = Instant::now();

    assert!(cluster.terminate(3).success());

    assert_repair_completes(&cluster);
    assert!(
        started.elapsed() >= Duration::from_secs(5),
        "SIGTERM should not skip the delay"
    );
}

#[test]
fn leave_command_skips_the_repair_delay() {
    let _heavy = run_as_heavy();
    let mut cluster = full_cluster("--repair-delay=1h");

    let left = process::run(&["leave", "--node", &cluster[3].address.to_string()]);

    assert_eq!(left.code, 0, "{}", left.stderr);
    assert!(cluster.wait_for_exit(3).success());
    assert_repair_completes(&cluster);
}

#[test]
fn volatile_lru_evicts_only_keys_with_a_ttl() {
    let cluster = Cluster::start_with(3, VOLATILE);
    let mut redis = client(&cluster, 1);
    assert_eq!(redis.info("maxmemory_policy"), "volatile-lru");
    assert_eq!(
        redis.query("CONFIG GET maxmemory-policy").array()[1].text(),
        "volatile-lru"
    );
    let persistent = keys("persistent", 0..300);
    redis.set_all(&persistent, "v");

    full::fill(&cluster);

    assert_replicated(&cluster, &persistent);
}

#[test]
fn volatile_lru_rejects_writes_until_a_delete_makes_room() {
    let _heavy = run_as_heavy();
    let cluster = Cluster::start_with(3, VOLATILE);
    let (stored, rejected) = fill_without_ttl(&cluster);
    let mut redis = client(&cluster, 1);
    let (before, large) = (
        redis.query(&format!("GET {}", stored[0])),
        "w".repeat(32 << 10),
    );

    let reply = redis.query(&format!("SET {} {large}", stored[0]));
    assert!(reply.is_out_of_memory(), "{reply:?}");
    cluster[2]
        .put_json(&stored[0], &json!({"value": large}))
        .expect_error(507, "out_of_memory");

    for number in 1..=3 {
        assert!(
            client(&cluster, number).query(&format!("GET {}", stored[0])) == before,
            "value changed"
        );
    }
    assert_eq!(found_at_any_node(&cluster, &rejected), BTreeSet::new());
    assert_replicated(&cluster, &stored);

    redis.retrying(stored.iter().step_by(2).map(|key| format!("DEL {key}")));
    // Retry the write until it succeeds. The owners learn from each other's next heartbeat that
    // memory is free again, and may reject the write until then.
    let write = format!("SET {} {}", rejected[0], before.text());
    cluster.wait_until("a write succeeds", WAIT_TIMEOUT, || {
        redis.query(&write) == Reply::Text("OK".into())
    });
    assert_replicated(&cluster, &rejected[..1]);
}

#[test]
fn volatile_lru_rejects_a_large_value_that_fits_on_only_one_owner() {
    let _heavy = run_as_heavy();
    let cluster = Cluster::start_with(3, &["--max-memory=2MiB", "--eviction-policy=volatile-lru"]);
    let value = json!({"value": "v".repeat(300_000)});
    let is_stored = |key: &String| cluster[1].put_json(key, &value).status == 200;

    let stored: Vec<_> = keys("large", 0..40).into_iter().filter(is_stored).collect();

    assert!(
        (6..12).contains(&stored.len()),
        "{} values were stored",
        stored.len()
    );
    assert_eq!(
        stored.iter().find(|key| replicas(&cluster, key) != 2),
        None,
        "key without two replicas"
    );
}

#[test]
fn volatile_lru_slot_that_does_not_fit_blocks_nothing_once_it_is_deleted() {
    let mut cluster = Cluster::start_with(1, &["--eviction-policy=volatile-lru"]);
    let mut redis = client(&cluster, 1);
    redis.set_all(&keys("{tag}", 0..1500), &"v".repeat(1000));
    cluster.add(VOLATILE);
    cluster.wait_until("the slot waits", WAIT_TIMEOUT, || {
        cluster[2].metric(WAITING_SLOTS) > 0
    });

    redis.set_up(&["FLUSHALL"]);

    wait_until_replicated(&cluster);
    redis.set_all(&keys("new", 0..100), "v");
}

#[test]
fn eviction_of_an_old_value_at_a_replica_spares_the_new_one() {
    let _heavy = run_as_heavy();
    let mut cluster = Cluster::start_with(1, &["--eviction-policy=volatile-lru"]);
    cluster.add(&["--eviction-policy=volatile-lru", "--max-memory=1MiB"]);
    cluster.add(&["--eviction-policy=volatile-lru"]);
    wait_until_replicated(&cluster);
    let mut keys = (0..).map(|number| format!("key{number}"));
    let key = keys
        .find(|key| cluster.owners_of(key) == ["n1", "n2"])
        .unwrap();
    let other = format!("{{{key}}}other");
    let large = format!("{} EX 99", "v".repeat(550_000));
    let mut reader = client(&cluster, 1);

    // The replica gets all three at once, and evicts the first value for the second.
    cluster.stop(2);
    let writers = [
        (&key, &*large, 550_000),
        (&other, &*large, 550_000),
        (&key, "keep", 4),
    ]
    .map(|(key, value, length)| {
        let mut writer = client(&cluster, 1);
        writer.send(&encode(&Vec::from_iter(
            ["SET", key].into_iter().chain(value.split(' ')),
        )));
        let is_applied = || reader.query(&format!("STRLEN {key}")) == Reply::Integer(length);
        assert!(process::poll_every(
            Duration::from_millis(1),
            WAIT_TIMEOUT,
            is_applied
        ));
        writer
    });
    cluster.resume(2);

    for mut writer in writers {
        assert_eq!(writer.reply().text(), "OK");
    }
    // This one follows the primary's answer to the eviction.
    reader.set_up(&[format!("DEL {other}")]);
    assert_eq!(reader.query(&format!("GET {key}")).text(), "keep");
}

#[test]
fn volatile_lru_survivors_keep_their_keys_and_report_waiting_slots() {
    let _heavy = run_as_heavy();
    let mut cluster = Cluster::start_with(3, VOLATILE);
    let (stored, _) = fill_without_ttl(&cluster);

    cluster.kill(3);
    cluster.wait_until("both survivors report waiting slots", WAIT_TIMEOUT, || {
        for node in cluster.running() {
            assert!(
                node.metric("shoal_store_bytes") <= node.metric("shoal_store_max_bytes"),
                "{}",
                node.id
            );
        }
        cluster.running().all(|node| node.metric(WAITING_SLOTS) > 0)
    });

    for number in 1..=2 {
        assert_eq!(
            client(&cluster, number).existing(&stored).len(),
            stored.len()
        );
    }
}

fn full_cluster(flag: &str) -> Cluster {
    let cluster = Cluster::start_with(3, &[SMALL, &[flag]].concat());
    full::fill(&cluster);
    cluster
}

#[track_caller]
fn assert_repair_completes(cluster: &Cluster) {
    cluster.wait_until("every slot has two replicas", WAIT_TIMEOUT, || {
        cluster.is_replicated() && total(cluster, WAITING_SLOTS) == 0
    });
}

fn client(cluster: &Cluster, number: usize) -> Client {
    Client::connect(cluster[number].address)
}

#[track_caller]
fn assert_intact(outcome: &Outcome) {
    assert!(
        outcome.changed > 0 && outcome.stale == 0 && outcome.lost == 0,
        "{outcome:?}"
    );
}

/// Asserts that each key has two replicas and is readable.
#[track_caller]
fn assert_replicated(cluster: &Cluster, keys: &[String]) {
    assert_eq!(
        keys.iter().find(|key| replicas(cluster, key) != 2),
        None,
        "key without two replicas"
    );
    assert_eq!(client(cluster, 3).existing(keys).len(), keys.len());
}

/// Returns the number of owners that store the key.
fn replicas(cluster: &Cluster, key: &str) -> usize {
    let located = cluster[1]
        .get(&format!("/admin/locate/{}", http::encode(key)))
        .expect(200);
    let owners = located["owners"]
        .as_array()
        .expect("owners should be an array");
    owners.iter().filter(|owner| owner["holds"] == true).count()
}

fn found_at_any_node(cluster: &Cluster, keys: &[String]) -> BTreeSet<String> {
    cluster
        .running()
        .flat_map(|node| Client::connect(node.address).existing(keys))
        .collect()
}

/// Reads the hot keys through node 1 repeatedly, while writing enough cold keys to fill the cluster
/// twice. Returns the hot keys and the cold keys.
fn read_hot_keys_amid_evictions(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    let (hot, cold) = (
        keys("hot", 0..200),
        keys("cold", 0..2 * full::capacity(cluster)),
    );
    let mut redis = client(cluster, 1);
    redis.set_all(&hot, "v EX 3600");
    for cold in cold.chunks(cold.len() / 30) {
        redis.set_all(cold, &full::filler());
        assert_eq!(
            redis.existing(&hot).len(),
            hot.len(),
            "a hot key was evicted"
        );
    }
    (hot, cold)
}

/// Writes keys without a TTL, about twice as many as the cluster can hold. Returns the keys that
/// were stored and the keys that were rejected with `OOM`.
fn fill_without_ttl(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    let (all, value) = (
        keys("key", 0..full::capacity(cluster) / 2),
        "v".repeat(4 * full::FILLER_BYTES),
    );
    let replies = client(cluster, 1).retrying(all.iter().map(|key| format!("SET {key} {value}")));
    let (mut stored, mut rejected) = (Vec::new(), Vec::new());
    for (key, reply) in all.iter().zip(replies) {
        if reply.is_out_of_memory() {
            &mut rejected
        } else {
            &mut stored
        }
        .push(key.clone());
    }
    assert!(
        stored.len() > all.len() / 4 && !rejected.is_empty(),
        "{} of {} stored",
        stored.len(),
        all.len()
    );
    (stored, rejected)
}

#[test]
#[ignore = "slow without optimization; run make test SUITE=timing"]
fn hash_tag_keeps_100_mb_in_nodes_of_256_mib() {
    let cluster = Cluster::start_with(3, &["--max-memory=256MiB"]);
    let mut client = Client::connect(cluster[1].address);
    let keys = keys("{app}", 0..10_000);
    for keys in keys.chunks(100) {
        client.set_all(keys, &"v".repeat(10_000));
    }
    assert_eq!(client.query("DBSIZE").integer(), 10_000);
}
