//! Helpers that fill a cluster to its memory limit, and fault scenarios for full clusters.
//!
//! The system tests run the scenarios with small stores, and `make bench NAME=full` runs them at
//! production sizes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::process::WAIT_TIMEOUT;
use crate::resp::{Client, PIPELINE_DEPTH, Reply};

/// A generous timeout for repair under load. It is reached only if something is broken.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// The minimum time that a node stays paused. This is long enough for the other nodes to declare it
/// dead.
const PAUSE: Duration = Duration::from_secs(3);
/// The number of concurrent connections that run the background workload (`Churn`).
const CLIENTS: usize = 4;
/// The number of keys that a scenario deletes or overwrites while a node is paused.
const CHANGED_KEYS: usize = 300;
/// The size of the values that [`fill`] writes.
pub const FILLER_BYTES: usize = 1000;

/// A background workload of deletes or expirations. The function returns the workload's nth
/// command.
pub type Churn = fn(usize) -> String;

pub const DELETES: Churn = |number| format!("DEL absent:{number}");
pub const EXPIRIES: Churn = |number| format!("SET brief:{number} v PX 300");

/// What clients observed in a scenario.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The number of keys that were deleted or overwritten.
    pub changed: usize,
    /// The number of changed keys for which a node returned the old value.
    pub stale: usize,
    /// The number of unchanged keys. None should be evicted, because the cluster has room for all
    /// of them.
    pub live: usize,
    /// The number of unchanged keys that were missing on at least one node.
    pub lost: usize,
    /// Throughput in commands per second. This measures the background workload (`Churn`) if the
    /// scenario has one, and the scenario's own writes otherwise.
    pub per_second: f64,
}

/// Chooses between the size of a test in CI and its full size, which `FULL_SIZE=1` selects.
pub fn size<T>(small: T, full: T) -> T {
    if std::env::var_os("FULL_SIZE").is_some() {
        full
    } else {
        small
    }
}

pub fn keys(prefix: &str, numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("{prefix}:{number}")).collect()
}

/// Returns the sum of a metric over the running nodes.
pub fn total(cluster: &Cluster, metric: &str) -> u64 {
    cluster.running().map(|node| node.metric(metric)).sum()
}

/// Returns how many values of `FILLER_BYTES` the cluster could hold with two replicas each. The
/// result ignores per-entry overhead, so writing this many values causes evictions.
pub fn capacity(cluster: &Cluster) -> usize {
    total(cluster, "shoal_store_max_bytes") as usize / 2 / FILLER_BYTES
}

/// Returns the `SET` arguments that come after the key: a value of `FILLER_BYTES` bytes and a long
/// TTL.
pub fn filler() -> String {
    format!("{} EX 3600", "v".repeat(FILLER_BYTES))
}

/// Fills the cluster until every node has to evict entries. All entries are written with a TTL.
pub fn fill(cluster: &Cluster) {
    fill_with(cluster, FILLER_BYTES);
}

/// Like [`fill`], but with values of the given size.
pub fn fill_with(cluster: &Cluster, value_bytes: usize) {
    let keys = keys(
        "filler",
        0..capacity(cluster) * FILLER_BYTES / value_bytes * 5 / 4,
    );
    Client::connect(cluster[1].address)
        .set_all(&keys, &format!("{} EX 3600", "v".repeat(value_bytes)));
    // A node updates this counter once in a heartbeat.
    cluster.wait_until("the cluster is full", WAIT_TIMEOUT, || {
        cluster
            .running()
            .all(|node| node.metric("shoal_evictions_total") > 0)
    });
}

#[track_caller]
pub fn wait_until_replicated(cluster: &Cluster) {
    cluster.wait_until_replicated(REPAIR_TIMEOUT);
}

/// Pauses node 3, deletes some keys, and overwrites others with short-lived values. Then sends at
/// least `commands` commands from the background workload `churn`, and resumes node 3.
pub fn delete_during_pause(cluster: &mut Cluster, churn: Churn, commands: usize) -> Outcome {
    let (changed, live) = (
        keys("changed", 0..CHANGED_KEYS),
        keys("live", 0..CHANGED_KEYS),
    );
    let address = cluster[1].address;
    let mut client = Client::connect(address);
    client.set_all(&[&changed[..], &live].concat(), "old");
    let per_second = while_paused(cluster, || {
        let (deleted, overwritten) = changed.split_at(CHANGED_KEYS * 2 / 3);
        client.retrying(deleted.iter().map(|key| format!("DEL {key}")));
        client.set_all(overwritten, "new PX 300");
        let per_second = send_churn(address, churn, |_, next| next < commands);
        // Wait for the periodic sweep, which deletes the expired entries.
        sleep(Duration::from_secs(1));
        per_second
    });
    Outcome {
        per_second,
        ..observe(cluster, &changed, &live)
    }
}

/// Lets `expiries` short-lived keys expire. Then pauses node 3 and overwrites some
/// other keys. Finally, writes enough filler data to evict the new values, and resumes node 3.
pub fn evict_during_pause(cluster: &mut Cluster, expiries: usize) -> Outcome {
    let mut client = Client::connect(cluster[1].address);
    client.retrying((0..expiries).map(EXPIRIES));
    cluster.wait_until("all keys have expired", REPAIR_TIMEOUT, || {
        total(cluster, "shoal_store_entries") == 0
    });
    let (changed, others) = (
        keys("changed", 0..CHANGED_KEYS),
        keys("filler", 0..capacity(cluster) * 3 / 2),
    );
    client.set_all(&changed, "old");
    let per_second = while_paused(cluster, || {
        client.set_all(&changed, "new");
        let started = Instant::now();
        client.set_all(&others, &filler());
        others.len() as f64 / started.elapsed().as_secs_f64()
    });
    Outcome {
        per_second,
        ..observe(cluster, &changed, &[])
    }
}

/// Stores `count` keys, then calls `change` to add or remove a node. During the ring change, runs
/// the background workload `churn` and deletes up to half of the keys.
///
/// `change` must not remove node 1. The cluster must have room for all the keys.
pub fn delete_during_ring_change(
    cluster: &mut Cluster,
    count: usize,
    churn: Churn,
    change: impl FnOnce(&mut Cluster),
) -> Outcome {
    /// The number of keys that a client deletes before each pipeline of the background workload.
    const STEP: usize = 8;

    let (all, address) = (keys("key", 0..count), cluster[1].address);
    Client::connect(address).set_all(&all, "old");
    wait_until_replicated(cluster);

    let (deleted, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let delete_some = |client: &mut Client| {
        let claim = |next: usize| (next + STEP <= count / 2).then_some(next + STEP);
        if let Ok(first) = deleted.try_update(Ordering::Relaxed, Ordering::Relaxed, claim) {
            client.retrying(
                all[first..first + STEP]
                    .iter()
                    .map(|key| format!("DEL {key}")),
            );
        }
    };

    let per_second = thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        let clients = scope.spawn(|| {
            send_churn(address, churn, |client, _| {
                delete_some(client);
                !is_done.load(Ordering::Relaxed)
            })
        });

        change(cluster);
        wait_until_replicated(cluster);
        is_done.store(true, Ordering::Relaxed);
        clients.join().expect("clients should not panic")
    });

    let (changed, live) = all.split_at(deleted.into_inner());
    Outcome {
        per_second,
        ..observe(cluster, changed, live)
    }
}

/// Sets a stop flag on drop, so that scoped threads exit after a panic. The scope would otherwise
/// wait for them forever.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `work` while node 3 is paused. The pause lasts at least `PAUSE`.
fn while_paused<T>(cluster: &mut Cluster, work: impl FnOnce() -> T) -> T {
    wait_until_replicated(cluster);
    cluster.stop(3);
    let started = Instant::now();
    let result = work();
    sleep(PAUSE.saturating_sub(started.elapsed()));
    cluster.resume(3);
    result
}

/// Sends the commands that `churn` generates as fast as the node accepts them. Returns the number
/// of commands per second.
///
/// Uses `CLIENTS` connections. Before each pipeline, calls `proceed` with the connection and the
/// next command number. That connection stops sending if `proceed` returns `false`.
fn send_churn(
    address: SocketAddr,
    churn: Churn,
    proceed: impl Fn(&mut Client, usize) -> bool + Sync,
) -> f64 {
    let (next, started) = (AtomicUsize::new(0), Instant::now());
    let send = || {
        let mut client = Client::connect(address);
        while proceed(&mut client, next.load(Ordering::Relaxed)) {
            let first = next.fetch_add(PIPELINE_DEPTH, Ordering::Relaxed);
            client.retrying((first..first + PIPELINE_DEPTH).map(churn));
        }
    };
    thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(send);
        }
    });
    next.into_inner() as f64 / started.elapsed().as_secs_f64()
}

/// Counts stale and lost keys. Reads the `changed` keys from every node repeatedly until the
/// cluster is fully replicated, because a stale value may be visible only briefly. Then reads the
/// unchanged (`live`) keys from every node.
fn observe(cluster: &Cluster, changed: &[String], live: &[String]) -> Outcome {
    let (mut stale, mut lost) = (BTreeSet::new(), BTreeSet::new());
    let read = |keys: &[String], wrong: Reply, found: &mut BTreeSet<String>| {
        // Start with the last node, which has just resumed or joined and is the most likely to be
        // stale.
        for address in cluster.addresses().into_iter().rev() {
            let replies =
                Client::connect(address).retrying(keys.iter().map(|key| format!("GET {key}")));
            let keys = keys
                .iter()
                .zip(replies)
                .filter(|(_, reply)| *reply == wrong);
            found.extend(keys.map(|(key, _)| key.clone()));
        }
    };

    cluster.wait_until("all keys are fully replicated", REPAIR_TIMEOUT, || {
        let is_replicated = cluster.is_replicated();
        read(changed, Reply::Text("old".into()), &mut stale);
        is_replicated
    });
    read(live, Reply::Nil, &mut lost);

    Outcome {
        changed: changed.len(),
        stale: stale.len(),
        live: live.len(),
        lost: lost.len(),
        per_second: 0.0,
    }
}
