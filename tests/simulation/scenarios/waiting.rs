//! Scenarios for the change feed, and for the ways of waiting that are built on it.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use futures_util::future::join_all;
use tokio::task::spawn_local;
use tokio::time::{Duration, sleep, timeout};

use super::{Cluster, FILLERS, nodes_by_role, seeds};
use crate::client::{Client, Connection, Failure, NIL, redis, redis_pipeline};
use crate::operation::Action;
use crate::run::local_caches::{LocalCache, STALE_MS_MAX};
use crate::schedule::{Direction, Schedule};
use crate::world::{Access, NetworkFaults};

/// Enough for a few round trips, and less than the interval between the gaps of an uncovered slot.
const PROMPT_MS: u64 = 150;

/// What a client has received last.
type Seen = Rc<RefCell<Option<String>>>;

#[test]
fn local_caches_follow_writes_flushes_and_evictions() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.world.shrink_memory();
        cluster.start(0..3);
        let caches = [0, 1, 2].map(|node| cluster.cache(node, "k0"));

        let changes: [(fn(&mut Cluster), _); 4] = [
            (|cluster| cluster.set("k0", "first"), "first"),
            (|cluster| cluster.flush(1), NIL),
            (|cluster| cluster.set("k0", "second"), "second"),
            (|cluster| cluster.put(2, FILLERS, "filler"), NIL),
        ];
        for (change, expected) in changes {
            change(&mut cluster);
            cluster.wait(PROMPT_MS);
            cluster.assert_cached(&caches, expected);
        }
    }
}

/// The second write falls between the client's read and its watch, or between the arrival of the
/// first write at the primary and at the follower.
#[test]
fn local_cache_has_the_last_of_two_close_writes() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        for (number, node) in (0..60).zip((0..3).cycle()) {
            cluster.world.set_latency(node, 10);
            let (key, address) = (format!("k{number}"), cluster.address((node + 1) % 3));
            let caches = [cluster.cache(node, &key)];
            cluster.wait(number);
            cluster.run(async move |_| {
                for value in ["old", "new"] {
                    let command = format!("SET {key} {value}");
                    spawn_local(async move { redis(address, &command).await });
                    sleep(Duration::from_millis(1 + number % 7)).await;
                }
            });
            cluster.wait(2 * PROMPT_MS);

            // The writes have connections of their own, so either can be the last.
            let cached = caches[0].borrow().clone();
            let last = cluster.call(address, &format!("GET k{number}"));
            assert!(
                cached
                    .as_ref()
                    .is_some_and(|value| last.ends_with(value.as_str())),
                "\nseed {seed}: old value {cached:?} instead of {last}"
            );
            cluster.world.set_latency(node, 1);
        }
    }
}

#[test]
fn local_cache_is_not_stale_for_long_in_any_failure() {
    let [primary, follower, other] = nodes_by_role();
    let faults: [&dyn Fn(&mut Cluster); 5] = [
        &|cluster| cluster.world.kill(primary),
        &|cluster| cluster.world.leave(primary),
        &|cluster| cluster.world.pause(primary, true),
        &|cluster| cluster.block_link(other, primary),
        &|cluster| cluster.block_tcp(other, Direction::Both),
    ];
    for (seed, fault) in seeds().flat_map(|seed| faults.map(|fault| (seed, fault))) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.set("k0", "old");
        let caches = [cluster.cache(other, "k0")];
        cluster.wait(PROMPT_MS);
        cluster.assert_cached(&caches, "old");

        fault(&mut cluster);
        assert_eq!(cluster.call(cluster.address(follower), "SET k0 new"), "+OK");
        cluster.wait(STALE_MS_MAX);
        cluster.assert_not_cached(&caches, "old");
    }
}

/// The primary still answers the polls of its neighbor, while the majority elects another.
#[test]
fn local_cache_beside_a_deposed_primary_is_not_stale_for_long() {
    let [primary, follower, other, ..] = nodes_of_five();
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..5);
        cluster.set("k0", "old");
        let caches = [cluster.cache(other, "k0")];
        cluster.wait(PROMPT_MS);

        cluster.cut_off(&[primary, other]);
        assert_eq!(cluster.call(cluster.address(follower), "SET k0 new"), "+OK");
        cluster.assert_not_cached(&caches, "old");
    }
}

#[test]
fn local_cache_learns_of_a_change_that_has_left_the_journal() {
    let [primary, _, other] = nodes_by_role();
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.set("k0", "old");
        let caches = [cluster.cache(other, "k0")];
        cluster.wait(PROMPT_MS);

        // The first write uses up the poll in flight.
        cluster.world.pause(other, true);
        let address = cluster.address(primary);
        cluster.call(address, "SET {k0}first v");
        cluster.wait(5);
        cluster.call(address, "SET k0 new");
        let writes = Vec::from_iter(long_keys(300).map(|key| format!("SET {key} v")));
        let written = cluster.run(async move |_| redis_pipeline(address, &writes).await);
        written.expect("node should respond");
        cluster.world.pause(other, false);

        cluster.wait(PROMPT_MS);
        cluster.assert_cached(&caches, "new");
    }
}

#[test]
fn local_cache_loses_the_keys_that_its_node_has_no_memory_to_watch() {
    let mut cluster = Cluster::new(1, 2);
    cluster.start(0..2);
    let address = cluster.address(0);
    let is_cached = cluster.run(async move |_| {
        let mut cache = LocalCache::open(address, "").await?;
        for key in ["k0".into()].into_iter().chain(long_keys(1_500)) {
            cache.load(&key).await?;
        }
        cache.call(&["PING"]).await?;
        Ok::<_, Failure>(cache.values.contains_key("k0"))
    });
    assert!(
        !is_cached.expect("node should respond"),
        "\nseed 1: a watch is lost"
    );
}

/// Other writes keep the polls in flight, so that the change arrives after the write's own reply.
#[test]
fn local_cache_is_invalidated_by_its_own_write_before_the_next_reply() {
    let [primary, _, other] = nodes_by_role();
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    cluster.world.set_latency(other, 10);
    let [primary, other] = [primary, other].map(|node| cluster.address(node));

    let stale = cluster.run(async move |_| {
        spawn_local(async move { while redis(primary, "INCR {k0}other").await.is_ok() {} });
        let mut cache = LocalCache::open(other, "").await?;
        let mut stale = 0;
        for round in 0..20 {
            cache.load("k0").await?;
            sleep(Duration::from_millis(round)).await;
            cache.call(&["INCR k0"]).await?;
            cache.call(&["PING"]).await?;
            stale += cache.values.len();
        }
        Ok::<_, Failure>(stale)
    });
    let stale = stale.expect("node should respond");
    assert!(stale == 0, "\nseed 1: {stale} old values");
}

#[test]
fn write_through_a_node_does_not_invalidate_a_later_read_there() {
    let [primary, _, other] = nodes_by_role();
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    cluster.world.set_latency(other, 10);
    let [primary, other] = [primary, other].map(|node| cluster.address(node));

    let kept = cluster.run(async move |_| {
        spawn_local(async move { while redis(primary, "INCR {k0}other").await.is_ok() {} });
        let mut cache = LocalCache::open(other, "").await?;
        let mut writer = Connection::open(other).await?;
        for round in 0..20 {
            let key = format!("{{k0}}{round}");
            writer.pipeline(&[format!("SET {key} v")]).await?;
            cache.load(&key).await?;
            sleep(Duration::from_millis(round)).await;
        }
        sleep(Duration::from_millis(PROMPT_MS)).await;
        cache.call(&["PING"]).await?;
        Ok::<_, Failure>(cache.values.len())
    });
    assert_eq!(kept.expect("node should respond"), 20);
}

#[test]
fn worker_gets_its_job_after_earlier_ones_have_timed_out_or_left() {
    for (seed, node) in seeds().flat_map(|seed| [0, 1, 2].map(|node| (seed, node))) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.block(node, "BLPOP k0 0.5", 9_000);
        cluster.block(node, "BLPOP k0 0", 1_000);
        let worker = cluster.block(node, "BLPOP k0 0", 9_000);
        cluster.wait(1_100);

        cluster.call(cluster.address(0), "RPUSH k0 job");
        cluster.wait(PROMPT_MS);
        let reply = worker.take();
        assert!(
            reply.as_deref() == Some("job"),
            "\nseed {seed}: the job is lost: {reply:?}"
        );
    }
}

/// The first worker's poll is in flight, so the slot of the second is polled only after its probe.
#[test]
fn worker_gets_a_job_that_is_pushed_before_its_slot_is_polled() {
    let [primary, _, other] = nodes_by_role();
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.world.set_latency(other, 30);
        cluster.block(other, "BLPOP k1 k2 k3 k4 k5 k6 k7 k8 0", 9_000);
        let worker = cluster.block(other, "BLPOP k0 0", 9_000);
        cluster.wait(15);

        cluster.call(cluster.address(primary), "RPUSH k0 job");
        cluster.wait(1_000);
        assert!(worker.take().is_some(), "\nseed {seed}: the job is lost");
    }
}

#[test]
fn worker_at_a_node_that_is_cut_off_costs_the_others_no_job() {
    for (seed, node) in seeds().flat_map(|seed| nodes_by_role().map(|node| (seed, node))) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.block(node, "BLPOP k0 6", 9_000);
        cluster.cut_off(&[node]);
        cluster.wait(4_000);
        let address = cluster.address((node + 1) % 3);
        assert_eq!(cluster.call(address, "RPUSH k0 a b c"), ":3");
        cluster.block(node, "BLPOP k0 1", 9_000);
        cluster.wait(3_000);

        cluster.cut_off(&[]);
        cluster.wait(8_000);
        let left = cluster.call(address, "LLEN k0");
        assert!(left == ":3", "\nseed {seed}: jobs are lost: {left} left");
    }
}

#[test]
fn node_without_a_quorum_disconnects_its_workers() {
    let mut cluster = Cluster::new(1, 3);
    cluster.world.set_quorum(2);
    cluster.start(0..3);
    let worker = cluster.block(0, "BLPOP k0 0", 60_000);
    cluster.cut_off(&[0]);
    cluster.wait(6_000);
    let reply = worker.take().unwrap_or_default();
    assert!(reply.contains("connection closed"), "{reply}");
}

/// Both owners pause at each moment of the pop, for longer than it may take.
#[test]
fn pop_with_an_unknown_outcome_is_reported() {
    seeds().for_each(pop_while_its_owners_pause);
}

fn pop_while_its_owners_pause(seed: u64) {
    let [primary, follower, other, ..] = nodes_of_five();
    let mut cluster = Cluster::new(seed, 5);
    cluster.world.set_quorum(3);
    cluster.start(0..5);
    let address = cluster.address(other);

    for delay_ms in 0..10 {
        cluster.call(address, "DEL k0");
        let worker = cluster.block(other, "BLPOP k0 0", 20_000);
        cluster.run(async move |_| drop(spawn_local(redis(address, "RPUSH k0 a b"))));
        cluster.wait(4 + delay_ms);
        for is_paused in [true, false] {
            cluster.world.pause(primary, is_paused);
            cluster.world.pause(follower, is_paused);
            cluster.wait(if is_paused { 3_000 } else { 6_000 });
        }

        // The pause can also fail the push. That worker must not take a job of the next round.
        if worker.borrow().is_none() {
            cluster.call(address, "RPUSH k0 a");
            cluster.wait(PROMPT_MS);
        }
        let reply = worker.take().expect("the worker should have a reply");
        assert!(
            reply != "b",
            "\nseed {seed}: a job is lost without an error"
        );
    }
}

#[test]
fn concurrent_callers_compute_an_absent_key_once() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        let has_computed = move |address: SocketAddr| async move {
            let mut client = Client::new(Access::new(seed, false));
            let response = client.get(address, "/api/v1/cache/k0?fill=2").await;
            let response = response.expect("node should respond");
            let is_miss = response.status != 200;
            if is_miss {
                sleep(Duration::from_millis(100)).await;
                let put = Action::Replace("value".into(), response.etag);
                client.perform(address, 0, &put).await;
            }
            is_miss
        };

        let addresses = cluster.world.addresses().repeat(4);
        let callers = addresses.into_iter().map(has_computed);
        let callers = cluster.run(async move |_| join_all(callers).await);
        let count = callers.iter().filter(|has_computed| **has_computed).count();
        assert!(count == 1, "\nseed {seed}: wrong count: {count}");
    }
}

impl Cluster {
    pub(super) fn address(&self, node: usize) -> SocketAddr {
        self.world.addresses()[node]
    }

    fn set(&mut self, key: &str, value: &str) {
        let reply = self.call(self.address(0), &format!("SET {key} {value}"));
        assert_eq!(reply, "+OK");
    }

    /// Separates `nodes` from all others, and heals any earlier partition.
    pub(super) fn cut_off(&mut self, nodes: &[usize]) {
        let others = (0..self.world.addresses().len()).filter(|node| !nodes.contains(node));
        let links = |other| {
            nodes
                .iter()
                .flat_map(move |own| [(*own, other), (other, *own)])
        };
        self.world.set_network_faults(NetworkFaults {
            pairs: others.flat_map(links).collect(),
            ..NetworkFaults::default()
        });
    }

    /// Starts a client that caches `key`, and reads it again whenever it is invalidated. It ends with
    /// the returned value.
    fn cache(&mut self, node: usize, key: &str) -> Seen {
        let (seen, key, address) = (Seen::default(), key.to_owned(), self.address(node));
        let shared = Rc::downgrade(&seen);
        let follow = async move {
            let mut cache = LocalCache::open(address, "").await?;
            while let Some(seen) = shared.upgrade() {
                seen.replace(cache.values.get(&key).cloned());
                if cache.values.contains_key(&key) {
                    cache.call(&["PING"]).await?;
                } else {
                    cache.load(&key).await?;
                }
            }
            Ok::<_, Failure>(())
        };
        self.run(async move |_| drop(spawn_local(follow)));
        seen
    }

    fn assert_cached(&self, caches: &[Seen], expected: &str) {
        for cached in caches.iter().map(|seen| seen.borrow()) {
            assert!(
                cached.as_deref() == Some(expected),
                "\nseed {}: old value {cached:?} instead of {expected}",
                self.seed
            );
        }
    }

    fn assert_not_cached(&self, caches: &[Seen], old: &str) {
        let is_stale = |seen: &Seen| seen.borrow().as_deref() == Some(old);
        assert!(
            !caches.iter().any(is_stale),
            "\nseed {}: old value",
            self.seed
        );
    }

    /// Starts a client that sends a blocking command, and disconnects after `timeout_ms`.
    fn block(&mut self, node: usize, command: &'static str, timeout_ms: u64) -> Seen {
        let (seen, address) = (Seen::default(), self.address(node));
        let shared = seen.clone();
        let wait = async move {
            let call = async { Connection::open(address).await?.pipeline(&[command]).await };
            match timeout(Duration::from_millis(timeout_ms), call).await {
                Ok(Ok(replies)) => shared.replace(replies.concat().pop()),
                other => shared.replace(Some(format!("{other:?}"))),
            };
        };
        self.run(async move |_| drop(spawn_local(wait)));
        self.wait(20);
        seen
    }
}

/// Like [`nodes_by_role`], for five nodes.
fn nodes_of_five() -> [usize; 5] {
    let schedule = Schedule {
        nodes: 5,
        copies: 5,
        ..Schedule::default()
    };
    let ranked = schedule.owners(0).try_into();
    ranked.expect("all five nodes should be owners")
}

/// Keys of about 16 KB, in the slot of `k0`.
fn long_keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("{{k0}}{number:016000}"))
}
