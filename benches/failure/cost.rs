//! Measures the cost of copying data to an empty node, and the cost of replicating writes.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use shoal_kit::cluster::Cluster;
use shoal_kit::http::Connection;
use shoal_kit::load::{Load, Sample, latencies, name};
use shoal_kit::measurements::Measurements;
use shoal_kit::node::{Node, key_path};
use shoal_kit::process::cpu_seconds;

use super::{Checks, GETS_AND_PUTS, preloaded_cluster, repair, wait_until_replicated};

const ROUNDS: usize = 5;
const STEADY_PERIOD: Duration = Duration::from_secs(3);
/// The maximum CPU time of a PUT with two replicas, as a multiple of the CPU time with one replica.
const REPLICATION_COST_MAX: f64 = 2.2;

/// Measures request latency on two nodes while they copy their data to an empty third node.
pub(super) fn sync() -> Vec<String> {
    let (mut cluster, keys, _writer) = preloaded_cluster(3, 200_000);
    let mut checks = Checks::default();
    let load = Load::start(&keys, &cluster.addresses()[..2], 2000.0, GETS_AND_PUTS);

    let (mut steady, mut syncing, mut bytes) = (Vec::new(), Vec::new(), 0);
    for _ in 0..ROUNDS {
        cluster.kill(3);
        repair(&cluster);
        sleep(Duration::from_secs(1));
        let from = load.now();
        sleep(STEADY_PERIOD);
        steady.push(from..load.now());

        let before = synced_bytes(&cluster);
        let from = load.now();
        cluster.restart(3);
        wait_until_replicated(&cluster);
        syncing.push(from..load.now());
        bytes += synced_bytes(&cluster) - before;
    }

    let samples = load.stop();
    let within = |spans: &[std::ops::Range<Duration>]| {
        let is_within = |sample: &&Sample| spans.iter().any(|span| span.contains(&sample.due));
        latencies(samples.iter().filter(is_within))
    };
    let (without, with) = (within(&steady), within(&syncing));
    let seconds: f64 = syncing
        .iter()
        .map(|span| (span.end - span.start).as_secs_f64())
        .sum();

    println!(
        "  p99 {:.2} ms without sync, {:.2} ms with ({:.2}x); p50 {:.2} and {:.2} ms",
        without.quantile(0.99),
        with.quantile(0.99),
        with.quantile(0.99) / without.quantile(0.99),
        without.median(),
        with.median(),
    );
    println!(
        "  {ROUNDS} syncs took {seconds:.1} s and moved {} MB in total",
        bytes / 1_000_000
    );

    checks.check_no_errors(&samples, "no request fails");
    checks.0
}

fn synced_bytes(cluster: &Cluster) -> u64 {
    cluster
        .running()
        .map(|node| node.metric("shoal_sync_bytes_total"))
        .sum()
}

/// Compares the cluster-wide CPU time per PUT with one and with two replicas.
pub(super) fn copies() -> Vec<String> {
    let [one, two] = ["1", "2"].map(|copies| Cluster::start_with(3, &["--copies", copies]));
    let (mut one_replica, mut two_replicas) = (Measurements::default(), Measurements::default());
    for _ in 0..ROUNDS {
        one_replica.add(put_cost(&one));
        two_replicas.add(put_cost(&two));
    }
    let ratio = two_replicas.divided_by(&one_replica);
    println!(
        "  a PUT takes {:.1} us with one replica, {:.1} us with two; ratio {:.2} ({:.2} to {:.2})",
        one_replica.median(),
        two_replicas.median(),
        ratio.median(),
        ratio.min(),
        ratio.max()
    );
    let mut checks = Checks::default();
    checks.check(
        ratio.median() <= REPLICATION_COST_MAX,
        "two replicas cost at most 2.2 times as much as one",
    );
    checks.0
}

/// Returns the CPU time per PUT across all nodes, in microseconds.
#[tokio::main(flavor = "current_thread")]
async fn put_cost(cluster: &Cluster) -> f64 {
    let pids: Vec<u32> = cluster.running().map(Node::pid).collect();
    let before = cpu_seconds(&pids);
    let clients = (0..64).map(|client| put_loop(cluster.addresses()[client % 3], client));
    let puts: usize = join_all(clients).await.into_iter().sum();
    (cpu_seconds(&pids) - before) * 1e6 / puts as f64
}

async fn put_loop(node: SocketAddr, client: usize) -> usize {
    let mut connection = Connection::open(node)
        .await
        .expect("node should accept connections");
    let (until, body) = (
        Instant::now() + STEADY_PERIOD,
        format!("{{\"value\":\"{}\"}}", "v".repeat(100)),
    );
    let json = [("content-type", "application/json")];
    let mut puts = 0;
    while Instant::now() < until {
        let path = key_path(&name(client * 1000 + puts % 1000));
        let response = connection
            .request("PUT", &path, &json, body.as_bytes())
            .await
            .expect("node should respond");
        response.expect(200);
        puts += 1;
    }
    puts
}
