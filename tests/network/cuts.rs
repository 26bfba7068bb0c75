//! One of five full nodes is cut off from the others, while clients write at all five.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use shoal_kit::full::{self, SetOnDrop, keys, size, wait_until_replicated};
use shoal_kit::net::{Net, NetOptions, is_in_private_network};
use shoal_kit::resp::{Client, Reply};
use shoal_kit::workload::{CHURN, Workload};

const VICTIM: usize = 3;
/// The keys that no client writes during the cut.
const IDLE_KEYS: usize = 30_000;
/// How many of each writer's keys have an old value.
const OLD_KEYS: usize = 3000;
/// How long the clients write after the cut. TCP retransmissions can prolong a short cut by as much
/// again.
const AFTERMATH: Duration = Duration::from_millis(1500);

#[test]
fn short_cut_loses_no_key() {
    if !is_in_private_network("cuts::short_cut_loses_no_key") {
        return;
    }
    cut_off(Duration::from_millis(700));
}

#[test]
fn long_cut_loses_no_key() {
    if !is_in_private_network("cuts::long_cut_loses_no_key") {
        return;
    }
    cut_off(Duration::from_secs(size(3, 10)));
}

/// Cuts off the victim for `duration`. Asserts that no write fails at another node, and that no key
/// ends up stale or missing.
fn cut_off(duration: Duration) {
    let net = Net::start(
        5,
        NetOptions {
            flags: &["--max-memory=16MiB"],
            ..NetOptions::default()
        },
    );
    full::fill(&net.cluster);
    let idle = keys("idle", 0..IDLE_KEYS);
    let mut client = Client::connect(net.address(1));
    client.set_all(&idle, "old");
    for node in net.cluster.running() {
        client.set_all(&keys(&node.id, 0..OLD_KEYS), "old");
    }

    let mut churn = Workload::new("", &[CHURN]);
    let writes = churn.during(&net.cluster.addresses_except(VICTIM), || {
        write_during(&net, || {
            net.cut_off_for(VICTIM, duration);
            sleep(AFTERMATH);
        })
    });
    wait_until_replicated(&net.cluster);

    let mut acknowledged = Vec::new();
    for (number, writes) in net.numbers().zip(writes) {
        for (key, reply) in writes {
            match reply {
                Reply::Error(error) => assert_eq!(number, VICTIM, "SET {key}: {error}"),
                _ => acknowledged.push(key),
            }
        }
    }
    churn.assert_exact("at the other nodes");
    assert_eq!(count_misses(&net, &idle, "old"), 0);
    assert_eq!(count_misses(&net, &acknowledged, "new"), 0);
}

/// Runs a writer at each node during `event`. Returns the keys and replies of each.
fn write_during(net: &Net, event: impl FnOnce()) -> Vec<Vec<(String, Reply)>> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let stop = SetOnDrop(&is_done);
        let nodes = net.cluster.running();
        let writers = Vec::from_iter(
            nodes.map(|node| scope.spawn(|| write(node.address, &node.id, &is_done))),
        );
        event();
        drop(stop);
        writers
            .into_iter()
            .map(|writer| writer.join().expect("writer should not panic"))
            .collect()
    })
}

/// Writes up to 1000 keys per second, each of them once.
fn write(node: SocketAddr, prefix: &str, is_done: &AtomicBool) -> Vec<(String, Reply)> {
    let mut client = Client::connect(node);
    let mut writes = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        let keys = keys(prefix, writes.len()..writes.len() + 10);
        let replies = client.pipeline(&Vec::from_iter(
            keys.iter().map(|key| format!("SET {key} new")),
        ));
        writes.extend(keys.into_iter().zip(replies));
        sleep(Duration::from_millis(10));
    }
    writes
}

/// Counts the keys that either side of the cut misses, and asserts that all others have `value`.
fn count_misses(net: &Net, keys: &[String], value: &str) -> usize {
    let gets = Vec::from_iter(keys.iter().map(|key| format!("GET {key}")));
    let mut is_missing = vec![false; keys.len()];
    for number in [1, VICTIM] {
        for (index, reply) in Client::connect(net.address(number))
            .pipeline(&gets)
            .into_iter()
            .enumerate()
        {
            match reply {
                Reply::Nil => is_missing[index] = true,
                reply => assert_eq!(reply.text(), value, "{} at n{number}", keys[index]),
            }
        }
    }
    is_missing
        .into_iter()
        .filter(|is_missing| *is_missing)
        .count()
}
