//! Flushes ten million keys on a five-node cluster, and checks that the keys stay deleted after one
//! node joins and another crashes. Then runs a flush on one side of a network partition.

use std::ops::Range;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::net::{Direction, Net, NetOptions, is_in_private_network};
use shoal_kit::node::Node;

use super::{client, connect, encode, expect};

const KEYS: usize = 10_000_000;
const TIMEOUT: Duration = Duration::from_secs(120);
/// Number of keys to sample on each node after each step. The remaining keys are checked only
/// through the total entry count.
const SAMPLE: usize = 20_000;

pub(super) fn run() -> bool {
    if !is_in_private_network("flush") {
        return true;
    }

    let mut net = Net::start(
        6,
        NetOptions {
            without_secret: true,
            flags: &["--max-memory=2GiB"],
            ..NetOptions::default()
        },
    );
    net.cluster.terminate(6);
    net.cluster
        .wait_until("five nodes remain", TIMEOUT, || net.cluster.is_replicated());

    let filling = Instant::now();
    fill(&net.cluster[1], "old:", 0..KEYS);
    fill(&net.cluster[1], "kept:", 0..SAMPLE);
    let entries = |cluster: &Cluster| {
        cluster
            .running()
            .map(|node| node.metric("shoal_store_entries"))
            .sum::<u64>()
    };
    println!(
        "  {KEYS} keys in {:.0?}, {} entries",
        filling.elapsed(),
        entries(&net.cluster)
    );
    let mut passed = count_existing(&net.cluster, "old:", KEYS) == 5 * SAMPLE;

    let (took, flushed) = (flush(&net.cluster[2], "old:"), Instant::now());
    println!("  the flush completed in {took:.1?}");

    let mut check = |cluster: &Cluster, step: &str, prefix: &str| {
        let found = count_existing(
            cluster,
            prefix,
            if prefix == "old:" { KEYS } else { SAMPLE },
        );
        println!(
            "  {step}: {found} values of {prefix}; {} entries",
            entries(cluster)
        );
        passed &= found == 0;
    };
    check(&net.cluster, "immediately", "old:");

    net.cluster.restart(6);
    // Node 6 joins while the other nodes are still removing the flushed entries in the background.
    // The join must not bring those entries back.
    net.cluster
        .wait_until("the sixth node has joined", TIMEOUT, || {
            net.cluster.is_converged()
        });
    check(&net.cluster, "after a join", "old:");

    net.cluster.kill(3);
    check(&net.cluster, "after a crash", "old:");

    let is_freed = || net.cluster.is_replicated() && entries(&net.cluster) == 2 * SAMPLE as u64;
    net.cluster
        .wait_until("exactly the unflushed keys remain", TIMEOUT, is_freed);
    println!(
        "  memory was freed within {:.1?} of the flush",
        flushed.elapsed()
    );

    for (left, right) in [1, 2]
        .into_iter()
        .flat_map(|left| [4, 5, 6].map(|right| (left, right)))
    {
        net.drop_packets(left, Direction::Both, &[], right);
    }
    let sees = |number: usize, members| {
        net.cluster[number]
            .view()
            .is_some_and(|view| view.healthy().len() == members)
    };
    net.cluster
        .wait_until("each side sees only its own nodes", TIMEOUT, || {
            sees(1, 2) && sees(4, 3)
        });

    flush(&net.cluster[1], "kept:");
    net.clear_rules();
    net.cluster
        .wait_until("the partition has healed", TIMEOUT, || {
            net.cluster.is_replicated()
        });
    check(&net.cluster, "after a partition", "old:");
    check(&net.cluster, "flushed during the partition", "kept:");
    passed
}

fn fill(node: &Node, prefix: &str, numbers: Range<usize>) {
    let mut stream = connect(node.address);
    for first in numbers.clone().step_by(1000) {
        let batch = first..numbers.end.min(first + 1000);
        let sets = batch
            .clone()
            .flat_map(|number| encode(&["SET", &format!("{prefix}{number}"), "v"]));
        expect(
            &mut stream,
            &sets.collect::<Vec<_>>(),
            &b"+OK\r\n".repeat(batch.len()),
        );
    }
}

fn flush(node: &Node, prefix: &str) -> Duration {
    let started = Instant::now();
    node.request("POST", &format!("/api/v1/flush?prefix={prefix}"), &[], b"")
        .expect(200);
    started.elapsed()
}

/// Looks up an evenly spaced sample of the first `keys` keys on every node. Returns the total
/// number of hits.
fn count_existing(cluster: &Cluster, prefix: &str, keys: usize) -> usize {
    let sample: Vec<_> = (0..SAMPLE)
        .map(|number| format!("{prefix}{}", number * keys / SAMPLE))
        .collect();
    let count_on = |node: &Node| {
        let mut client = client(node.address);
        let exist = |keys| {
            redis::cmd("EXISTS")
                .arg(keys)
                .query::<usize>(&mut client)
                .expect("node should reply")
        };
        sample.chunks(200).map(exist).sum::<usize>()
    };
    cluster.running().map(count_on).sum()
}
