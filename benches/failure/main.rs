//! Measures the impact on clients when nodes crash, pause, leave, restart or join. Runs real
//! processes under load, and verifies the responses: `GET` and `PUT` over HTTP, and `INCR` and a
//! script over the Redis protocol.
//!
//! `make bench NAME=failure` runs all scenarios, and `make bench NAME=failure FLAGS="kill
//! partition"` runs only the named ones. The run fails if a check fails. `partition` requires
//! iproute2, iptables and permission to create namespaces.
//!
//! In every scenario except `copies-cost` and `partition`, the cluster's memory is full and keys
//! expire continuously. With `--not-full`, the cluster holds only the keys that the scenario
//! verifies. To measure the hit ratio before and after a node is killed, run
//! `make bench NAME=full FLAGS=hot`.

mod background;
mod cost;
mod partition;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::load::Kind::{self, Get, Put};
use shoal_kit::load::{Keys, Load, Sample, latencies, name};
use shoal_kit::measurements::has_flag;
use shoal_kit::workload::{INCR, Job, SCRIPT, Workload};
use shoal_kit::{full, namespace, node::Node};

use background::Writer;

const KEYS: usize = 100_000;
const PER_SECOND: f64 = 5000.0;
const GETS_AND_PUTS: &[Kind] = &[Put, Get, Get, Get, Get];
const COUNTERS: &[Job] = &[INCR, SCRIPT];
/// A generous timeout that is reached only if something is broken.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Duration of steady load before and after a fault.
const STEADY_PERIOD: Duration = Duration::from_secs(4);
/// Requests in this period after a fault are reported separately from the other requests.
const FAULT_WINDOW: Duration = Duration::from_secs(2);
/// The pass/fail thresholds for the scenarios.
const REPLICATED_WITHIN: Duration = Duration::from_secs(10);
const SLOWLORIS_P99_MS_MAX: f64 = 20.0;

type Scenario = (&'static str, fn() -> Vec<String>);

const SCENARIOS: [Scenario; 11] = [
    ("kill", || one_fault(Fault::Kill)),
    ("term", || one_fault(Fault::Term)),
    ("stop", || one_fault(Fault::Stop)),
    ("rolling", rolling),
    ("two", double_failure),
    ("join", join),
    ("transfer", long_transfer),
    ("slowloris", slowloris),
    ("sync-cost", cost::sync),
    ("copies-cost", cost::copies),
    ("partition", partition::run),
];

fn main() {
    shoal_kit::measurements::print_builds();

    let chosen: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| !argument.starts_with('-'))
        .collect();
    let mut failed = 0;
    for (name, run) in SCENARIOS {
        if !chosen.is_empty() && !chosen.iter().any(|chosen| chosen == name) {
            continue;
        }
        if !namespace::is_rerun() {
            println!("{name}");
        }
        for description in run() {
            println!("  FAILED: {description}");
            failed += 1;
        }
    }
    assert!(failed == 0, "{failed} checks failed");
}

/// Collects the descriptions of failed checks.
#[derive(Default)]
struct Checks(Vec<String>);

impl Checks {
    fn check(&mut self, passed: bool, description: impl Into<String>) {
        if !passed {
            self.0.push(description.into());
        }
    }

    /// Checks that no request failed or returned data older than an acknowledged write.
    fn check_no_errors(&mut self, samples: &[Sample], description: &str) {
        let faults: Vec<_> = samples
            .iter()
            .filter_map(|sample| Some((sample.due, sample.fault()?)))
            .collect();
        println!("  {} requests, {} failed", samples.len(), faults.len());
        for (due, fault) in faults.iter().take(5) {
            println!("  {:.3} s: {fault}", due.as_secs_f64());
        }
        self.check(faults.is_empty(), description);
    }

    /// Prints the latency of `samples`, and checks that none has failed. `faults` holds the
    /// times at which faults were injected.
    fn check_load(&mut self, samples: &[Sample], faults: &[Duration]) {
        let is_after_fault = |sample: &&Sample| {
            let due = sample.due + Duration::from_millis(100);
            faults
                .iter()
                .any(|fault| (*fault..*fault + FAULT_WINDOW).contains(&due))
        };
        let steady = latencies(samples.iter().filter(|sample| !is_after_fault(sample)));
        let after_fault = latencies(samples.iter().filter(is_after_fault));
        println!(
            "  latency p50 {:.1} ms, p99 {:.1} ms; within 2 s of a fault p99 {:.1} ms, max {:.0} ms",
            steady.median(),
            steady.quantile(0.99),
            after_fault.quantile(0.99),
            after_fault.max(),
        );
        self.check_no_errors(samples, "no request fails");
    }

    fn check_counters(&mut self, counters: &mut Workload) {
        self.0.extend(counters.report("during the change"));
    }

    /// Checks that every key has its latest value. Also checks that every 50th key has two
    /// replicas.
    fn check_keys(&mut self, cluster: &Cluster, keys: &Keys) {
        const STEP: usize = 50;
        let node = cluster.running().next().expect("a node should be running");
        let lost = keys.stale_at(node.address).len();
        let under_replicated = (0..KEYS)
            .step_by(STEP)
            .filter(|key| holders(node, *key).len() != 2)
            .count();
        println!(
            "  {lost} of {KEYS} keys lost; {under_replicated} of {} without two replicas",
            KEYS / STEP
        );
        self.check(lost == 0, "no key is lost");
        self.check(under_replicated == 0, "every key has two replicas");
    }
}

/// Starts a cluster and stores `keys` keys for the scenario to verify. By default, also fills the
/// cluster's memory first and starts a background writer. `--not-full` skips both steps.
fn preloaded_cluster(nodes: usize, keys: usize) -> (Cluster, Arc<Keys>, Option<Writer>) {
    let cluster = Cluster::start_with(nodes, &[&memory_flag(nodes, keys)]);
    if is_full() {
        full::fill(&cluster);
    }
    let keys = Keys::store(keys, cluster[1].address);
    wait_until_replicated(&cluster);
    let writer = is_full().then(|| Writer::start(cluster[2].address));
    (cluster, keys, writer)
}

fn is_full() -> bool {
    !has_flag("--not-full")
}

/// Returns the `--max-memory` flag for each node. The scenario's keys must not be evicted, even
/// after a node fails, so the limit is about twice each surviving node's share of them. With
/// `--not-full`, the limit is 256 MiB.
fn memory_flag(nodes: usize, keys: usize) -> String {
    const REPLICA_BYTES: usize = 300;
    let verified_bytes = 2 * keys * REPLICA_BYTES / (nodes - 1);
    let mib = if is_full() {
        ((2 * verified_bytes) >> 20).max(16)
    } else {
        256
    };
    format!("--max-memory={mib}MiB")
}

fn wait_until_replicated(cluster: &Cluster) {
    cluster.wait_until("all keys are fully replicated", TIMEOUT, || {
        cluster.is_replicated()
    });
}

/// Restores the replicas of nodes that have exited, without waiting for the repair delay.
fn repair(cluster: &Cluster) {
    cluster.wait_until("the remaining nodes form a ring", TIMEOUT, || {
        cluster.has_one_ring()
    });
    thread::scope(|scope| {
        for node in cluster.running() {
            scope.spawn(|| {
                node.request("POST", "/admin/cluster/rebalance", &[], b"")
                    .expect(200)
            });
        }
    });
    wait_until_replicated(cluster);
}

/// Returns the IDs of the nodes that both own the key and currently store it.
fn holders(node: &Node, key: usize) -> BTreeSet<String> {
    let located = node
        .get(&format!("/admin/locate/{}", name(key)))
        .expect(200);
    let owners = located["owners"].as_array().expect("owners").iter();
    let holding = owners.filter(|owner| owner["holds"] == true);
    holding
        .filter_map(|owner| owner["node_id"].as_str().map(str::to_string))
        .collect()
}

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Term,
    Stop,
}

/// Injects one fault into a five-node cluster: a node is killed, stopped gracefully, or paused for
/// ten seconds.
fn one_fault(fault: Fault) -> Vec<String> {
    const VICTIM: usize = 3;
    let (mut cluster, keys, _writer) = preloaded_cluster(5, KEYS);
    let mut checks = Checks::default();
    let load = Load::start(
        &keys,
        &cluster.addresses_except(VICTIM),
        PER_SECOND,
        GETS_AND_PUTS,
    );
    sleep(STEADY_PERIOD);

    let mut faults = Vec::new();
    let mut counters = Workload::new("", COUNTERS);
    counters.during(&cluster.addresses_except(VICTIM), || {
        faults.push(load.now());
        let injected_at = Instant::now();
        match fault {
            Fault::Stop => {
                cluster.stop(VICTIM);
                sleep(Duration::from_secs(10));
                faults.push(load.now());
                cluster.resume(VICTIM);
                // Read from the resumed node immediately: it must not return stale values.
                let reads = Load::start(&keys, &[cluster[VICTIM].address], 500.0, &[Get]);
                sleep(STEADY_PERIOD);
                checks.check_no_errors(&reads.stop(), "the resumed node returns no stale values");
                return wait_until_replicated(&cluster);
            }
            Fault::Kill => cluster.kill(VICTIM),
            Fault::Term => {
                cluster.terminate(VICTIM);
                println!(
                    "  exited after {:.2} s",
                    injected_at.elapsed().as_secs_f64()
                );
            }
        }

        repair(&cluster);
        let took = injected_at.elapsed();
        println!("  fully replicated again after {:.2} s", took.as_secs_f64());
        checks.check(
            took <= REPLICATED_WITHIN,
            "fully replicated again within 10 s",
        );
        sleep(STEADY_PERIOD);
    });

    checks.check_counters(&mut counters);
    checks.check_load(&load.stop(), &faults);
    checks.check_keys(&cluster, &keys);
    checks.0
}

/// Restarts all five nodes, one at a time. Each node restarts with an empty store.
fn rolling() -> Vec<String> {
    let (mut cluster, keys, _writer) = preloaded_cluster(5, KEYS);
    let mut checks = Checks::default();
    let load = Load::start(&keys, &cluster.addresses(), PER_SECOND, GETS_AND_PUTS);
    sleep(STEADY_PERIOD);

    let mut faults = Vec::new();
    let mut counters = Workload::new("", COUNTERS);
    let started = Instant::now();
    for number in 1..=5 {
        load.set_targets(&cluster.addresses_except(number));
        // Wait for the in-flight requests to this node to complete.
        sleep(Duration::from_millis(200));
        counters.during(&cluster.addresses_except(number), || {
            faults.push(load.now());
            cluster.terminate(number);
            faults.push(load.now());
            cluster.restart(number);
            wait_until_replicated(&cluster);
        });
        load.set_targets(&cluster.addresses());
    }

    checks.check_counters(&mut counters);
    println!(
        "  five restarts took {:.1} s",
        started.elapsed().as_secs_f64()
    );
    sleep(STEADY_PERIOD);
    checks.check_load(&load.stop(), &faults);
    checks.check_keys(&cluster, &keys);
    checks.0
}

/// Kills two nodes simultaneously. Checks that the only keys lost are those with both replicas on
/// these nodes.
fn double_failure() -> Vec<String> {
    const KEY_COUNT: usize = KEYS / 10;
    let (mut cluster, keys, _writer) = preloaded_cluster(5, KEY_COUNT);
    let mut checks = Checks::default();
    let victims = ["n2", "n4"].map(str::to_string).into();
    let expected_lost: Vec<usize> = (0..KEY_COUNT)
        .filter(|key| holders(&cluster[1], *key) == victims)
        .collect();

    for number in [4, 2] {
        cluster.kill(number);
    }
    repair(&cluster);

    let lost = keys.stale_at(cluster[1].address);
    println!(
        "  {} of {KEY_COUNT} keys lost; {} had both replicas on the killed nodes",
        lost.len(),
        expected_lost.len()
    );
    checks.check(
        lost == expected_lost,
        "exactly the keys with both replicas on the killed nodes are lost",
    );
    checks.0
}

/// Adds a sixth node to a five-node cluster.
fn join() -> Vec<String> {
    const STEP: usize = 25;
    let (mut cluster, keys, _writer) = preloaded_cluster(5, KEYS);
    let mut checks = Checks::default();
    let owners = |cluster: &Cluster| -> Vec<BTreeSet<String>> {
        (0..KEYS)
            .step_by(STEP)
            .map(|key| holders(&cluster[1], key))
            .collect()
    };
    let before = owners(&cluster);

    let load = Load::start(&keys, &cluster.addresses(), PER_SECOND, GETS_AND_PUTS);
    sleep(STEADY_PERIOD);

    let mut faults = Vec::new();
    let mut counters = Workload::new("", COUNTERS);
    let new_node = counters.during(&cluster.addresses(), || {
        faults.push(load.now());
        let started = Instant::now();
        let new_node = cluster.add(&[&memory_flag(5, KEYS)]);
        // Wait for the node to become healthy, as a load balancer would.
        cluster.wait_until("the new node is healthy", TIMEOUT, || {
            cluster[new_node].is_healthy()
        });
        load.set_targets(&cluster.addresses());
        wait_until_replicated(&cluster);
        println!(
            "  joined and synced within {:.2} s",
            started.elapsed().as_secs_f64()
        );
        new_node
    });

    checks.check_counters(&mut counters);
    sleep(STEADY_PERIOD);
    checks.check_load(&load.stop(), &faults);

    let after = owners(&cluster);
    let moved: usize = after
        .iter()
        .zip(&before)
        .map(|(after, before)| after.difference(before).count())
        .sum();
    let on_new_node = after
        .iter()
        .filter(|owners| owners.contains(&cluster[new_node].id))
        .count();
    let minimum = (2 * before.len()) as f64 / 6.0;
    println!(
        "  of {} replicas, {moved} moved, {on_new_node} of them to the new node; the minimum is {minimum:.0}, ratio {:.3}",
        2 * before.len(),
        moved as f64 / minimum
    );

    checks.check(
        moved as f64 <= 1.10 * minimum,
        "at most 1.10 times the minimum number of replicas move",
    );
    checks.check_keys(&cluster, &keys);
    checks.0
}

/// Restarts one of two full nodes. Its transfer takes longer than a request may.
fn long_transfer() -> Vec<String> {
    let mut cluster = Cluster::start_with(2, &["--max-memory=900MiB"]);
    full::fill_with(&cluster, 500);
    let survivor = cluster[1].address;
    let keys = Keys::store(KEYS, survivor);
    let _writer = Writer::start(survivor);
    let mut checks = Checks::default();
    let load = Load::start(&keys, &[survivor], PER_SECOND, GETS_AND_PUTS);

    let mut faults = Vec::new();
    let mut counters = Workload::new("", COUNTERS);
    let took = counters.during(&[survivor], || {
        faults.push(load.now());
        cluster.terminate(2);
        faults.push(load.now());
        cluster.restart(2);
        cluster.wait_until("the transfer has ended", 2 * TIMEOUT, || {
            cluster.is_replicated()
        })
    });

    println!(
        "  moved {} MiB in {took:.1?}",
        cluster[2].metric("shoal_store_bytes") >> 20
    );
    checks.check(
        took >= Duration::from_secs(10),
        "the transfer takes at least 10 s",
    );

    checks.check_counters(&mut counters);
    checks.check_load(&load.stop(), &faults);
    checks.check_keys(&cluster, &keys);
    checks.0
}

/// Slowloris attack: 500 connections send their headers one byte at a time during normal load.
fn slowloris() -> Vec<String> {
    let (cluster, keys, _writer) = preloaded_cluster(3, KEYS / 10);
    let mut checks = Checks::default();
    let load = Load::start(&keys, &cluster.addresses(), 2000.0, GETS_AND_PUTS);
    sleep(STEADY_PERIOD);

    let attack_start = load.now();
    let (opened, closed) = send_slow_headers(cluster[1].address, Duration::from_secs(15));
    let attack_end = load.now();
    sleep(STEADY_PERIOD);

    let samples = load.stop();
    let during = latencies(
        samples
            .iter()
            .filter(|sample| (attack_start..attack_end).contains(&sample.due)),
    );
    let before = latencies(samples.iter().filter(|sample| sample.due < attack_start));

    println!("  {opened} slow connections opened, {closed} closed by the node");
    println!(
        "  latency p50 {:.1} ms, p99 {:.1} ms; before p50 {:.1} ms, p99 {:.1} ms",
        during.median(),
        during.quantile(0.99),
        before.median(),
        before.quantile(0.99),
    );

    checks.check_no_errors(&samples, "no request fails");
    checks.check(
        opened == 500 && closed == 500,
        "all slow connections are closed",
    );
    checks.check(
        during.quantile(0.99) <= SLOWLORIS_P99_MS_MAX,
        "p99 is at most 20 ms during the attack",
    );
    checks.0
}

/// Opens many connections. Each connection sends one header byte every 500 ms until `time` has
/// elapsed. Returns the number of connections opened, and the number that the node closed.
#[tokio::main(flavor = "current_thread")]
async fn send_slow_headers(node: SocketAddr, time: Duration) -> (usize, usize) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut streams = Vec::new();
    for _ in 0..500 {
        let mut stream = tokio::net::TcpStream::connect(node)
            .await
            .expect("node should accept connections");
        stream
            .write_all(b"GET /api/v1/health HTTP/1.1\r\nx: ")
            .await
            .expect("request should be sent");
        streams.push(stream);
    }

    let (opened, started, mut closed) = (streams.len(), Instant::now(), 0);
    while started.elapsed() < time {
        let mut open = Vec::new();
        for mut stream in streams {
            let mut response = [0; 64];
            let read = tokio::time::timeout(Duration::ZERO, stream.read(&mut response)).await;
            // The read completes on EOF or on an error response. Either way, the node closes the
            // connection.
            if read.is_ok() || stream.write_all(b"y").await.is_err() {
                closed += 1;
            } else {
                open.push(stream);
            }
        }
        streams = open;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    (opened, closed)
}
