//! Compares the CPU cost of reads on a three-node cluster and on a baseline, in interleaved rounds.
//! Clients connect to one node, but CPU time is summed over all server processes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_kit::baseline::Pair;
use shoal_kit::cluster::Cluster;
use shoal_kit::full::{fill, keys, wait_until_replicated};
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::node::Node;
use shoal_kit::process::cpu_seconds;
use shoal_kit::resp::{Client, cpu_per_pipeline, encode};

use super::Report;

const ROUND: Duration = Duration::from_millis(800);
/// The number of keys that clients read.
const KEYS: usize = 20_000;
const VALUE_BYTES: usize = 100;
const FLAGS: &[&str] = &["--max-memory=16MiB"];

/// A system under test: the address that clients connect to, and the PIDs of its server processes.
type Target = (SocketAddr, Vec<u32>);

pub(super) fn misses(report: &mut Report) {
    let (cluster, redis) = (Cluster::start_with(3, FLAGS), Pair::start());
    let targets = [target(&cluster), (redis.primary.address, redis.pids())];
    store(&targets, &keys("key", 0..KEYS));

    let absent = keys("none", 0..KEYS);
    let mget = |keys: &[String]| encode(&[&["MGET".to_owned()], keys].concat());
    let mgets: Vec<_> = absent.chunks(100).map(mget).collect();
    let nils = |count| "$-1\r\n".repeat(count);
    let rows = [
        (
            "MGET of 100 misses",
            mgets,
            format!("*100\r\n{}", nils(100)),
            6.0,
        ),
        ("16 pipelined misses", gets(&absent, 16), nils(16), 4.0),
    ];

    for state in ["not full", "full"] {
        if state == "full" {
            fill(&cluster);
        }
        wait_until_replicated(&cluster);
        for (name, pipelines, replies, limit) in &rows {
            compare(
                report,
                &format!("{name}, {state} ÷ Redis"),
                *limit,
                5,
                &targets,
                |(address, pids)| {
                    cpu_per_pipeline(*address, pids, pipelines, replies.as_bytes(), ROUND)
                },
            );
        }
    }
}

pub(super) fn scan(report: &mut Report) {
    let count = flag("--keys", 200_000);
    let (cluster, redis) = (Cluster::start(3), Pair::start());
    let targets = [target(&cluster), (redis.primary.address, redis.pids())];
    store(&targets, &keys("key", 0..count));

    compare(
        report,
        "SCAN with COUNT 100, per key ÷ Redis",
        10.0,
        3,
        &targets,
        |(address, pids)| {
            let before = cpu_seconds(pids);
            let listed = Client::connect(*address).scan("COUNT 100");
            let used = cpu_seconds(pids) - before;
            assert_eq!(
                BTreeSet::from_iter(listed).len(),
                count,
                "SCAN should return every key"
            );
            used * 1e6 / count as f64
        },
    );
}

pub(super) fn hit(report: &mut Report) {
    let base = flag("--base", String::new());
    if base.is_empty() {
        return println!("  skipped: needs --base BINARY");
    }

    let clusters = [
        Cluster::start_with(3, FLAGS),
        Cluster::start_with_binary(&base, 3, FLAGS),
    ];
    let (targets, stored) = (clusters.each_ref().map(target), keys("key", 0..KEYS));

    for state in ["not full", "full"] {
        if state == "full" {
            for cluster in &clusters {
                fill(cluster);
            }
        }
        store(&targets, &stored);

        for (name, depth) in [("a hit", 1), ("16 pipelined hits", 16)] {
            let pipelines = gets(&stored, depth);
            let replies =
                format!("${VALUE_BYTES}\r\n{}\r\n", "v".repeat(VALUE_BYTES)).repeat(depth);
            compare(
                report,
                &format!("{name}, {state} ÷ base"),
                1.10,
                7,
                &targets,
                |(address, pids)| {
                    cpu_per_pipeline(*address, pids, &pipelines, replies.as_bytes(), ROUND)
                },
            );
        }
    }
}

/// Runs `measure` alternately on `own` (the system under test) and on `baseline`. `measure` returns
/// a time in microseconds. Checks that the median of `own / baseline` is at most `limit`.
fn compare(
    report: &mut Report,
    name: &str,
    limit: f64,
    rounds: usize,
    [own, baseline]: &[Target; 2],
    measure: impl Fn(&Target) -> f64,
) {
    let (mut own_us, mut baseline_us) = (Measurements::default(), Measurements::default());
    for _ in 0..flag("--rounds", rounds) {
        own_us.add(measure(own));
        baseline_us.add(measure(baseline));
    }
    let ratios = own_us.divided_by(&baseline_us);
    let (own_us, baseline_us, min, max) = (
        own_us.median(),
        baseline_us.median(),
        ratios.min(),
        ratios.max(),
    );
    let details =
        format!("{own_us:.1} µs against {baseline_us:.1} µs; ratios {min:.2} to {max:.2}");
    report.at_most(name, ratios.median(), limit, &details);
}

fn target(cluster: &Cluster) -> Target {
    (
        cluster[1].address,
        cluster.running().map(Node::pid).collect(),
    )
}

fn store(targets: &[Target], keys: &[String]) {
    for (address, _) in targets {
        Client::connect(*address).set_all(keys, &format!("{} EX 3600", "v".repeat(VALUE_BYTES)));
    }
}

/// Splits `keys` into pipelines of `depth` `GET` commands, and returns each pipeline encoded as
/// RESP.
fn gets(keys: &[String], depth: usize) -> Vec<Vec<u8>> {
    keys.chunks_exact(depth)
        .map(|keys| keys.iter().flat_map(|key| encode(&["GET", key])).collect())
        .collect()
}
