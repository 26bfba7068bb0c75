//! Measures the costs that grow with the number of keys: memory usage, `DBSIZE` latency, and the
//! CPU time to add a node. Each entry has a 16 B key, a 64 B value and a TTL.

use std::net::SocketAddr;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::baseline::Server;
use shoal_kit::cluster::Cluster;
use shoal_kit::full::{total, wait_until_replicated};
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::node::Node;
use shoal_kit::process::{cpu_seconds, status_bytes};
use shoal_kit::resp::Client;

use super::Report;

const TIMEOUT: Duration = Duration::from_secs(600);
/// The interval between metrics requests. It is long because these requests add to the measured CPU
/// time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn million(report: &mut Report) {
    /// The keys' TTL. It must outlast the memory and `DBSIZE` measurements.
    const TTL_SECONDS: u64 = 30;
    const MIB: f64 = (1 << 20) as f64;
    let (count, cluster) = (flag("--keys", 1_000_000), Cluster::start(3));
    let resident = || {
        cluster
            .running()
            .map(|node| status_bytes(node.pid(), "VmRSS:"))
            .sum::<u64>() as f64
    };

    let empty = resident();
    store(cluster[1].address, count, TTL_SECONDS);
    let filled = resident() - empty;

    let replicas = total(&cluster, "shoal_store_entries") as f64;
    let counted = total(&cluster, "shoal_store_bytes") as f64 / replicas;
    let details = format!("{counted:.0} B count toward --max-memory");
    report.at_most(
        "resident bytes per replica",
        filled / replicas,
        190.0,
        &details,
    );

    let mut client = Client::connect(cluster[1].address);
    let dbsize_ms = |_| {
        let started = Instant::now();
        assert_eq!(
            client.query("DBSIZE").integer(),
            count as i64,
            "DBSIZE is wrong, or keys have expired"
        );
        started.elapsed().as_secs_f64() * 1e3
    };
    let took: Measurements = (0..3).map(dbsize_ms).collect();
    report.at_most("DBSIZE, ms", took.median(), 50.0, &format!("{count} keys"));

    cluster.wait_until("all keys have expired", TIMEOUT, || {
        sleep(POLL_INTERVAL);
        total(&cluster, "shoal_store_entries") == 0
    });
    // Give the allocator time to return freed pages to the system.
    sleep(Duration::from_secs(3));
    println!(
        "  after all keys expired, {:.1} of {:.1} MiB stay resident on each node; the store counts {:.1} MiB",
        (resident() - empty) / 3.0 / MIB,
        filled / 3.0 / MIB,
        total(&cluster, "shoal_store_bytes") as f64 / 3.0 / MIB,
    );
}

pub(super) fn join(report: &mut Report) {
    const FEW: usize = 100_000;
    let many = flag("--keys", 5_000_000);
    // Take the median of three runs. With so few keys, a join uses too little CPU time to measure
    // precisely in one run.
    let few_us = (0..3)
        .map(|_| join_us(FEW))
        .collect::<Measurements>()
        .median();
    let (many_us, redis_us) = (join_us(many), new_replica_us(many));
    let details =
        format!("{many_us:.1} µs against {few_us:.1} µs; a new Redis replica {redis_us:.1} µs");
    report.at_most(
        &format!("CPU per moved key, {many} keys ÷ {FEW}"),
        many_us / few_us,
        1.5,
        &details,
    );
}

/// Adds a node to a three-node cluster that holds `count` keys. Returns the combined CPU time of
/// all nodes per entry moved, in microseconds.
fn join_us(count: usize) -> f64 {
    const FLAGS: &[&str] = &["--max-memory=2GiB"];
    let mut cluster = Cluster::start_with(3, FLAGS);
    store(cluster[1].address, count, 3600);
    wait_until_replicated(&cluster);

    let cpu =
        |cluster: &Cluster| cpu_seconds(&cluster.running().map(Node::pid).collect::<Vec<_>>());
    let (sent_before, before) = (total(&cluster, "shoal_sync_keys_total"), cpu(&cluster));
    let new = cluster.add(FLAGS);
    let took = cluster.wait_until(
        "the former owners have handed off and dropped their replicas",
        TIMEOUT,
        || {
            sleep(POLL_INTERVAL);
            total(&cluster, "shoal_store_entries") == 2 * count as u64 && cluster.is_replicated()
        },
    );

    let (used, moved) = (
        cpu(&cluster) - before,
        cluster[new].metric("shoal_store_entries"),
    );
    let sent = total(&cluster, "shoal_sync_keys_total") - sent_before;
    println!("  {count} keys: {moved} moved, {sent} sent, in {took:.1?} with {used:.2} s of CPU");
    used * 1e6 / moved as f64
}

/// Adds a replica to a Redis primary that holds `count` keys. Returns the combined CPU time of both
/// servers per key, in microseconds.
fn new_replica_us(count: usize) -> f64 {
    let primary = Server::start();
    store(primary.address, count, 3600);
    let before = primary.cpu_seconds();
    let replica = primary.add_replica();
    (primary.cpu_seconds() - before + replica.cpu_seconds()) * 1e6 / count as f64
}

fn store(address: SocketAddr, count: usize, ttl_seconds: u64) {
    const CLIENTS: usize = 4;
    const BATCH: usize = 10_000;
    let value = &format!("{} EX {ttl_seconds}", "v".repeat(64));
    let write = move |index: usize| {
        let mut client = Client::connect(address);
        for first in (index * BATCH..count).step_by(CLIENTS * BATCH) {
            let keys = (first..count.min(first + BATCH)).map(|number| format!("key:{number:012}"));
            client.set_all(&keys.collect::<Vec<_>>(), value);
        }
    };
    thread::scope(|scope| {
        for index in 0..CLIENTS {
            scope.spawn(move || write(index));
        }
    });
}
