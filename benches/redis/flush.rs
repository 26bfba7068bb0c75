//! A flush of ten million keys at five nodes, then a join, a death, and another flush at one side of a split.

use std::ops::Range;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::net::{Extras, Net, Way, is_apart};
use shoal_kit::node::Node;

use super::{client, connect, encode, expect};

const KEYS: usize = 10_000_000;
const ANSWERED_WITHIN: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(120);
/// So many keys are read at each node after each step. The number of entries shows that no other one is left.
const SAMPLE: usize = 20_000;

pub(super) fn run() -> bool {
    if !is_apart("flush") {
        return true;
    }
    let mut net = Net::start(6, Extras { is_open: true, flags: &["--max-memory=2GiB"], ..Extras::default() });
    net.cluster.terminate(6);
    net.cluster.wait_until("five are left", PATIENCE, || net.cluster.is_replicated());
    let filling = Instant::now();
    fill(&net.cluster[1], "old:", 0..KEYS);
    fill(&net.cluster[1], "kept:", 0..SAMPLE);
    let entries =
        |cluster: &Cluster| cluster.running().map(|node| node.metric("shoal_store_entries")).sum::<u64>();
    println!("  {KEYS} keys in {:.0?}, {} entries", filling.elapsed(), entries(&net.cluster));
    let mut is_kept = found(&net.cluster, "old:", KEYS) == 5 * SAMPLE;

    let (took, flushed) = (flush(&net.cluster[2], "old:"), Instant::now());
    println!("  the flush was answered in {took:.1?}");
    let mut check = |cluster: &Cluster, step: &str, prefix: &str| {
        let found = found(cluster, prefix, if prefix == "old:" { KEYS } else { SAMPLE });
        println!("  {step}: {found} values of {prefix}; {} entries", entries(cluster));
        is_kept &= found == 0;
    };
    check(&net.cluster, "at once", "old:");
    net.cluster.restart(6);
    // The nodes still hold flushed entries then.
    net.cluster.wait_until("the sixth has joined", PATIENCE, || net.cluster.is_whole());
    check(&net.cluster, "after a join", "old:");
    net.cluster.kill(3);
    check(&net.cluster, "after a death", "old:");
    let is_freed = || net.cluster.is_replicated() && entries(&net.cluster) == 2 * SAMPLE as u64;
    net.cluster.wait_until("only the other keys are left, all of them", PATIENCE, is_freed);
    println!("  the memory was free at most {:.1?} after the flush", flushed.elapsed());

    for (left, right) in [1, 2].into_iter().flat_map(|left| [4, 5, 6].map(|right| (left, right))) {
        net.lose(left, Way::Both, &[], right);
    }
    let sees = |number: usize, members| {
        net.cluster[number].view().is_some_and(|view| view.healthy().len() == members)
    };
    net.cluster.wait_until("each side is alone", PATIENCE, || sees(1, 2) && sees(4, 3));
    flush(&net.cluster[1], "kept:");
    net.drop_rules();
    net.cluster.wait_until("the split has healed", PATIENCE, || net.cluster.is_replicated());
    check(&net.cluster, "after a split", "old:");
    check(&net.cluster, "flushed during the split", "kept:");
    is_kept && took <= ANSWERED_WITHIN
}

fn fill(node: &Node, prefix: &str, numbers: Range<usize>) {
    let mut stream = connect(node.address);
    for first in numbers.clone().step_by(1000) {
        let some = first..numbers.end.min(first + 1000);
        let sets = some.clone().flat_map(|number| encode(&["SET", &format!("{prefix}{number}"), "v"]));
        expect(&mut stream, &sets.collect::<Vec<_>>(), &b"+OK\r\n".repeat(some.len()));
    }
}

fn flush(node: &Node, prefix: &str) -> Duration {
    let began = Instant::now();
    node.request("POST", &format!("/api/v1/flush?prefix={prefix}"), &[], b"").expect(200);
    began.elapsed()
}

/// How many values all nodes together return for a sample of so many keys.
fn found(cluster: &Cluster, prefix: &str, keys: usize) -> usize {
    let sample: Vec<_> = (0..SAMPLE).map(|number| format!("{prefix}{}", number * keys / SAMPLE)).collect();
    let at = |node: &Node| {
        let mut client = client(node.address);
        let exist = |keys| redis::cmd("EXISTS").arg(keys).query::<usize>(&mut client).expect("it answers");
        sample.chunks(200).map(exist).sum::<usize>()
    };
    cluster.running().map(at).sum()
}
