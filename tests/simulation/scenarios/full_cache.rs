//! Scenarios in which the nodes evict entries, or delete and expire many keys. Each node has 1 MiB
//! of memory.

use std::ops::Range;

use super::{Cluster, seeds};
use crate::client::{NIL, redis_pipeline};
use crate::schedule::{ADMISSION_MS, Direction, LEAVE_MS, RECOVERY_MS, Schedule};
use crate::world::{NetworkFaults, SMALL_NODE_BYTES};

/// The keys whose values a scenario checks. Together, they take about 3% of a node's memory.
const KEYS: Range<usize> = 0..150;
/// A second set of keys that scenarios check. These keys are never deleted or overwritten.
const UNTOUCHED: Range<usize> = 1_000..1_150;
/// The number of deletes or expirations in a burst. They take more memory than a backlog has.
const OVERFLOW: usize = 2_000;
const FILLER_BYTES: usize = 2_000;
/// The capacity of a three-node cluster with two replicas per key. Writing this many bytes replaces
/// the cache's contents once (one *turnover*).
const TURNOVER_BYTES: usize = SMALL_NODE_BYTES * 3 / 2;

#[test]
fn key_deleted_during_a_pause_stays_deleted_after_many_expirations() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "old");
        cluster.pause(2);
        cluster.delete(KEYS);
        cluster.expire_other_keys(OVERFLOW);
        cluster.resume(2);
        cluster.assert_values(0..3, KEYS, &[NIL]);
    }
}

#[test]
fn key_overwritten_and_evicted_during_a_pause_never_has_its_old_value() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.expire_other_keys(OVERFLOW);
        cluster.set(KEYS, "old");
        cluster.pause(2);
        cluster.set(KEYS, "new");
        cluster.fill(TURNOVER_BYTES);
        cluster.resume(2);
        cluster.assert_values(0..3, KEYS, &["new", NIL]);
    }
}

#[test]
fn resumed_node_reads_the_writes_that_it_missed() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.delete_absent_keys(4 * OVERFLOW);
        cluster.pause(1);
        cluster.inner.wait(3_000);
        cluster.set(KEYS, "new");
        cluster.inner.world.pause(1, false);
        cluster.assert_values(1..2, KEYS, &["new"]);
    }
}

/// The resumed replica still has the old values, which the primary has deleted or evicted.
#[test]
fn create_succeeds_while_a_resumed_replica_has_a_forgotten_value() {
    let cases = [(70, true), (100, true), (70, false), (100, false)];
    for (seed, (after_ms, is_evicted)) in seeds().flat_map(|seed| cases.map(|case| (seed, case))) {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "old");
        cluster.pause(1);
        match is_evicted {
            true => cluster.fill(TURNOVER_BYTES),
            false => cluster.delete(KEYS),
        }
        cluster.delete_absent_keys(4 * OVERFLOW);
        cluster.inner.wait(1_000);
        cluster.inner.world.pause(1, false);
        cluster.inner.wait(after_ms);
        let replies = cluster.each(0, KEYS, "SET", "new NX");
        assert!(
            replies.iter().all(|reply| !reply.starts_with('-')),
            "seed {seed}: wrong replies: {replies:?}"
        );
    }
}

#[test]
fn keys_stay_readable_while_a_node_resumes() {
    for (seed, after_ms) in seeds().flat_map(|seed| [160, 180, 200, 220].map(|ms| (seed, ms))) {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.inner.wait(10);
        cluster.delete(KEYS);
        cluster.delete_absent_keys(OVERFLOW);
        cluster.pause(1);
        cluster.set(KEYS, "new");
        cluster.inner.world.set_latency(1, 20);
        cluster.inner.world.pause(1, false);
        cluster.inner.wait(after_ms);
        cluster.assert_values(0..1, KEYS, &["new"]);
    }
}

#[test]
fn pause_with_many_deletes_leaves_two_replicas_of_every_live_key() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(UNTOUCHED, "kept");
        cluster.pause(2);
        cluster.set(KEYS, "new");
        cluster.delete_absent_keys(OVERFLOW);
        cluster.resume(2);
        cluster.inner.wait(RECOVERY_MS);
        cluster.assert_two_replicas(0..3, KEYS);
        cluster.assert_two_replicas(0..3, UNTOUCHED);
    }
}

#[test]
fn key_deleted_during_a_join_stays_deleted_under_many_deletes() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "old");
        cluster.inner.world.start(3, 2);
        cluster.delete_among_absent_keys(KEYS);
        cluster.assert_values(0..4, KEYS, &[NIL]);
    }
}

#[test]
fn key_deleted_during_a_leave_stays_deleted_under_many_deletes() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "old");
        // A real handoff takes seconds. Delay this one, so that it is still running during the
        // deletes.
        cluster.inner.block_tcp(2, Direction::Both);
        cluster.inner.world.leave(2);
        cluster.inner.wait(300);
        cluster.delete(KEYS);
        cluster.delete_absent_keys(OVERFLOW);
        cluster
            .inner
            .world
            .set_network_faults(NetworkFaults::default());
        cluster.inner.wait(LEAVE_MS);
        cluster.assert_values(0..2, KEYS, &[NIL]);
    }
}

/// Node 0 forwards writes over a blocked link, and then completes them through a relay. The
/// original requests arrive when the link recovers. By then, the keys have been deleted.
#[test]
fn deleted_key_stays_deleted_when_a_delayed_write_arrives() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.inner.block_link(0, 1);
        cluster.set(KEYS, "old");
        cluster.delete(KEYS);
        cluster.delete_absent_keys(OVERFLOW);
        cluster.inner.heal();
        cluster.assert_values(0..3, KEYS, &[NIL]);
    }
}

#[test]
fn join_under_many_deletes_loses_no_live_key() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(UNTOUCHED, "kept");
        cluster.inner.world.start(3, 2);
        cluster.delete_among_absent_keys(KEYS);
        cluster.assert_two_replicas(0..4, UNTOUCHED);
        cluster.assert_values(0..4, UNTOUCHED, &["kept"]);
    }
}

/// To stay balanced, the ring of the survivors gives a few slots two new owners.
#[test]
fn orphaned_slots_survive_the_loss_of_a_zone_under_many_deletes() {
    let schedule = Schedule {
        nodes: 6,
        copies: 2,
        zones: 3,
        ..Schedule::default()
    };
    let is_orphaned = |key: &usize| {
        let after = schedule.owners_among(&[0, 2, 3, 5], *key);
        !schedule
            .owners(*key)
            .iter()
            .any(|owner| after.contains(owner))
    };
    let keys = Vec::from_iter((0..5_000).filter(is_orphaned).take(8));
    assert_eq!(keys.len(), 8);

    for seed in seeds() {
        let mut cluster = FullCluster {
            inner: Cluster::new(seed, 6),
            unused_key: 0,
        };
        cluster
            .inner
            .world
            .set_zones((0..6).map(|node| schedule.zone_of(node)));
        cluster.inner.start(0..6);

        cluster.pipeline(
            0,
            keys.iter().map(|key| format!("SET k{key} kept")).collect(),
        );

        for node in 0..6 {
            cluster.inner.world.set_latency(node, 20);
        }
        for node in [1, 4] {
            cluster.inner.world.kill(node);
        }

        // The client does not wait for replies, so that it keeps its rate during the failover.
        for _ in 0..150 {
            let absent = cluster.unused_keys(16).into_iter().zip(keys.iter().cycle());
            let deletes: Vec<_> = absent
                .map(|(name, key)| format!("DEL {{k{key}}}{name}"))
                .collect();
            let address = cluster.inner.world.addresses()[0];
            let send = async move { redis_pipeline(address, &deletes).await };
            cluster
                .inner
                .run(async move |_| drop(tokio::task::spawn_local(send)));
            cluster.inner.wait(20);
        }

        cluster.inner.wait(RECOVERY_MS);
        for key in &keys {
            cluster.assert_values(0..1, *key..key + 1, &["kept"]);
        }
    }
}

#[test]
fn key_deleted_while_one_of_three_nodes_is_isolated_stays_deleted_after_many_deletes() {
    let nodes = 3;
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, nodes);
        cluster.set(KEYS, "old");
        cluster.set(UNTOUCHED, "kept");
        cluster.inner.partition([nodes - 1]);
        cluster.delete(KEYS);
        cluster.delete_absent_keys(OVERFLOW);
        cluster.inner.heal();
        cluster.assert_values(0..nodes, KEYS, &[NIL]);
        cluster.assert_values(0..nodes, UNTOUCHED, &["kept"]);
    }
}

#[test]
fn partition_of_a_pair_loses_no_key() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 2);
        cluster.set(KEYS, "old");
        cluster.inner.partition([1]);
        let writers = [0, 1].map(|node| cluster.each(node, 0..1, "SET", "old") == ["+OK"]);
        assert_ne!(writers, [true; 2], "seed {seed}");
        cluster.inner.heal();
        cluster.assert_values(0..2, KEYS, &["old"]);
    }
}

#[test]
fn create_succeeds_after_an_entry_from_a_clock_far_ahead_expires() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 2);
        cluster.inner.world.set_skew(1, 600_000);
        cluster.inner.wait(3_000);
        cluster.each(1, KEYS, "SET", "x PX 300");
        cluster.inner.wait(5_000);
        let replies = cluster.each(0, KEYS, "SET", "held NX");
        assert!(
            replies.iter().all(|reply| reply == "+OK"),
            "seed {seed}: wrong replies: {replies:?}"
        );
    }
}

/// Two nodes leave in quick succession, so the ring changes twice. After the first change, node 0
/// starts to transfer records to node 1. But node 1 is paused and never sees that ring. Node 0 must
/// restart the transfer under the final ring instead of waiting for node 1.
#[test]
fn creates_succeed_when_an_owner_skips_a_ring() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 4);
        cluster.delete_absent_keys(4 * OVERFLOW);
        cluster.inner.wait(1_000);
        cluster.inner.world.pause(1, true);
        for node in [2, 3] {
            cluster.inner.world.leave(node);
            cluster.inner.wait(150);
        }
        cluster.inner.world.pause(1, false);
        let replies = cluster.each(0, KEYS, "SET", "held NX");
        assert!(
            replies.iter().all(|reply| reply == "+OK"),
            "seed {seed}: wrong replies: {replies:?}"
        );
    }
}

#[test]
fn hot_keys_read_through_one_node_survive_its_crash() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "hot");
        cluster.turn_over_while_reading(KEYS);
        cluster.inner.world.kill(0);
        cluster.inner.wait(3_000);
        cluster.assert_values(1..3, KEYS, &["hot"]);
    }
}

/// The resumed node still has the keys, so its transfers omit them. For all it knows, they are its
/// oldest entries.
#[test]
fn keys_read_during_a_pause_are_not_evicted_by_the_resumed_node() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "hot");
        cluster.fill(SMALL_NODE_BYTES * 2 / 3);
        cluster.pause(1);
        cluster.assert_values(0..1, KEYS, &["hot"]);
        cluster.resume(1);
        cluster.fill(SMALL_NODE_BYTES / 2);
        cluster.assert_values(0..2, KEYS, &["hot"]);
    }
}

#[test]
fn rolling_restart_of_a_full_cluster_keeps_fresh_locks() {
    const LOCKS: Range<usize> = 0..300;
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.fill(TURNOVER_BYTES * 2);
        assert_eq!(cluster.each(0, LOCKS, "SET", "held NX"), ["+OK"; LOCKS.end]);
        for node in 0..3 {
            cluster.inner.restart(node);
        }
        cluster.assert_two_replicas(0..3, LOCKS);
        cluster.assert_values(0..3, LOCKS, &["held"]);
    }
}

#[test]
fn deleting_the_result_of_a_scan_leaves_no_matching_key() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "hot");
        cluster.turn_over_while_reading(KEYS);
        let found = cluster.scan("k*");
        cluster.call(0, format!("DEL {}", found.join(" ")));
        cluster.assert_values(0..3, KEYS, &[NIL]);
    }
}

#[test]
fn del_counts_every_key_that_get_finds() {
    for seed in seeds() {
        let mut cluster = FullCluster::start(seed, 3);
        cluster.set(KEYS, "hot");
        cluster.turn_over_while_reading(KEYS);
        let removed = cluster
            .each(0, KEYS, "DEL", "")
            .iter()
            .filter(|reply| *reply == ":1")
            .count();
        assert_eq!(removed, KEYS.len(), "seed {seed}");
    }
}

/// A cluster of small-memory nodes, accessed over the Redis protocol. Commands go to node 0 unless
/// the method takes a node.
struct FullCluster {
    inner: Cluster,
    /// The counter that `unused_keys` uses to generate unique key names.
    unused_key: usize,
}

impl FullCluster {
    /// Starts `nodes` nodes, and reserves a spare host for a node that joins later.
    fn start(seed: u64, nodes: usize) -> FullCluster {
        let mut inner = Cluster::new(seed, nodes + 1);
        inner.world.shrink_memory();
        inner.start(0..nodes);
        FullCluster {
            inner,
            unused_key: 0,
        }
    }

    /// Pauses a node, and waits until the other nodes have declared it dead.
    fn pause(&mut self, node: usize) {
        self.inner.world.pause(node, true);
        self.inner.wait(2_500);
    }

    fn resume(&mut self, node: usize) {
        self.inner.world.pause(node, false);
        self.inner.wait(3_000);
    }

    fn set(&mut self, keys: Range<usize>, value: &str) {
        let replies = self.each(0, keys, "SET", value);
        assert!(
            replies.iter().all(|reply| reply == "+OK"),
            "seed {}: {replies:?}",
            self.inner.seed
        );
    }

    fn delete(&mut self, keys: Range<usize>) {
        let replies = self.each(0, keys, "DEL", "");
        assert!(
            replies.iter().all(|reply| reply.starts_with(':')),
            "seed {}: {replies:?}",
            self.inner.seed
        );
    }

    /// Writes `bytes` of values that are never read.
    fn fill(&mut self, bytes: usize) {
        self.set_other_keys(bytes / FILLER_BYTES, &"x".repeat(FILLER_BYTES));
    }

    fn expire_other_keys(&mut self, count: usize) {
        self.set_other_keys(count, "x PX 300");
        self.inner.wait(1_500);
    }

    fn set_other_keys(&mut self, count: usize, arguments: &str) {
        for keys in self.unused_keys(count).chunks(100) {
            self.pipeline(
                0,
                keys.iter()
                    .map(|key| format!("SET {key} {arguments}"))
                    .collect(),
            );
        }
    }

    fn delete_absent_keys(&mut self, count: usize) {
        let command = format!("DEL {}", self.unused_keys(count).join(" "));
        self.call(0, command);
    }

    /// Deletes `keys` in small batches during a ring change, and then waits for the handoff to end.
    /// After each batch, also deletes many nonexistent keys.
    fn delete_among_absent_keys(&mut self, keys: Range<usize>) {
        const KEYS_PER_ROUND: usize = 5;
        let started_ms = self.inner.world.now_ms();
        let rounds = keys.len().div_ceil(KEYS_PER_ROUND) as u64;
        for (first, round) in keys.clone().step_by(KEYS_PER_ROUND).zip(1..) {
            self.delete(first..keys.end.min(first + KEYS_PER_ROUND));
            self.delete_absent_keys(OVERFLOW / 2);
            let next_ms = started_ms + ADMISSION_MS / 2 * round / rounds;
            self.inner
                .wait(next_ms.saturating_sub(self.inner.world.now_ms()));
        }
        self.inner.wait(LEAVE_MS);
    }

    /// Writes twice the cluster's capacity in 32 batches, and reads the `hot` keys after each
    /// batch.
    fn turn_over_while_reading(&mut self, hot: Range<usize>) {
        for _ in 0..32 {
            self.fill(TURNOVER_BYTES / 16);
            self.assert_values(0..1, hot.clone(), &["hot"]);
            self.inner.wait(300);
        }
    }

    fn scan(&mut self, pattern: &str) -> Vec<String> {
        let (mut cursor, mut keys) = ("0".to_string(), Vec::new());
        loop {
            let mut reply = self.call(0, format!("SCAN {cursor} MATCH {pattern} COUNT 100"));
            cursor = reply.remove(0);
            keys.extend(reply);
            if cursor == "0" {
                return keys;
            }
        }
    }

    /// Asserts that each of `nodes` returns one of the `expected` replies for each key.
    fn assert_values(&mut self, nodes: Range<usize>, keys: Range<usize>, expected: &[&str]) {
        for node in nodes {
            let replies = keys.clone().zip(self.each(node, keys.clone(), "GET", ""));
            let wrong: Vec<_> = replies
                .filter(|(_, reply)| !expected.contains(&reply.as_str()))
                .collect();
            let (seed, count, total) = (self.inner.seed, wrong.len(), keys.len());
            assert!(
                wrong.is_empty(),
                "seed {seed}, node{}: {count} of {total} wrong: {wrong:?}",
                node + 1
            );
        }
    }

    /// Asserts that exactly two of `nodes` store each key.
    fn assert_two_replicas(&mut self, nodes: Range<usize>, keys: Range<usize>) {
        for key in keys {
            let has_replica = |node: &usize| {
                let (address, path) = (
                    self.inner.world.addresses()[*node],
                    format!("/internal/cache/k{key}"),
                );
                let response = self
                    .inner
                    .run(async move |client| client.get(address, &path).await);
                response.expect("node should respond").status == 200
            };
            let holders: Vec<_> = nodes.clone().filter(has_replica).collect();
            assert_eq!(
                holders.len(),
                2,
                "seed {}: k{key} is on {holders:?}",
                self.inner.seed
            );
        }
    }

    fn unused_keys(&mut self, count: usize) -> Vec<String> {
        self.unused_key += count;
        (self.unused_key - count..self.unused_key)
            .map(|number| format!("other{number}"))
            .collect()
    }

    /// Runs `command` on each key, in one pipeline.
    fn each(
        &mut self,
        node: usize,
        keys: Range<usize>,
        command: &str,
        arguments: &str,
    ) -> Vec<String> {
        let commands = keys.map(|key| {
            format!("{command} k{key} {arguments}")
                .trim_end()
                .to_string()
        });
        self.pipeline(node, commands.collect()).concat()
    }

    fn call(&mut self, node: usize, command: String) -> Vec<String> {
        self.pipeline(node, vec![command]).concat()
    }

    fn pipeline(&mut self, node: usize, commands: Vec<String>) -> Vec<Vec<String>> {
        let address = self.inner.world.addresses()[node];
        self.inner
            .run(async move |_| redis_pipeline(address, &commands).await)
            .expect("node should respond")
    }
}
