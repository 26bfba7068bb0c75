//! Cuts off one of four nodes for twenty seconds, while the others receive writes. Then heals the
//! partition.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::load::name;
use shoal_kit::net::{Direction, Net, NetOptions, is_in_private_network};
use shoal_kit::node::{Node, key_path};

use super::{Checks, TIMEOUT};

const PARTITION_DURATION: Duration = Duration::from_secs(20);
const ONE_RING_WITHIN: Duration = Duration::from_secs(5);
const CONVERGED_WITHIN: Duration = Duration::from_secs(15);
const KEYS: usize = 200;
const VICTIM: usize = 4;

pub(super) fn run() -> Vec<String> {
    if !is_in_private_network("partition") {
        return Vec::new();
    }

    let net = Net::start(
        4,
        NetOptions {
            without_secret: true,
            ..NetOptions::default()
        },
    );
    let cluster = &net.cluster;
    let mut checks = Checks::default();

    // The version of each key's last write.
    let mut newest: BTreeMap<usize, String> = BTreeMap::new();
    let mut write = |node: usize, key: usize, value: &str| {
        // The first writes after the partition starts are slow, because they block until the node
        // detects that the other side is not responding.
        let response = cluster[node].request("PUT", &key_path(&name(key)), &[], value.as_bytes());
        let version = response
            .header("etag")
            .unwrap_or_else(|| panic!("{} {}", response.status, response.text()));
        newest.insert(key, version.to_string());
    };

    for key in 0..KEYS {
        write(1 + key % 4, key, "before");
    }

    for peer in 1..VICTIM {
        net.drop_packets(VICTIM, Direction::Both, &[], peer);
    }

    let until = Instant::now() + PARTITION_DURATION;
    let mut written = 0;
    while Instant::now() < until {
        write(1 + written % 3, written * 7 % KEYS, &written.to_string());
        written += 1;
        sleep(Duration::from_millis(5));
    }

    println!("  {written} writes during the partition");
    checks.check(written > KEYS, "the majority accepts writes");
    let refusal = cluster[VICTIM].get(&key_path(&name(0)));
    checks.check(refusal.status == 503, "the minority serves no key");

    net.clear_rules();
    let healed = Instant::now();
    cluster.wait_until("all nodes use the same ring", TIMEOUT, || {
        cluster.is_converged()
    });
    let one_ring = healed.elapsed();
    cluster.wait_until("all replicas have converged", TIMEOUT, || {
        cluster.is_replicated() && (0..KEYS).all(|key| has_converged(&net, key))
    });
    let converged = healed.elapsed();

    let reads = (0..KEYS).flat_map(|key| cluster.running().map(move |node| (key, node)));
    let is_stale = |(key, node): &(usize, &Node)| {
        let response = node.get(&key_path(&name(*key)));
        response.header("etag") != Some(&newest[key])
    };
    let stale = reads.filter(is_stale).count();

    println!(
        "  same ring {:.2} s after healing, replicas converged after {:.2} s; {stale} of {} reads were stale",
        one_ring.as_secs_f64(),
        converged.as_secs_f64(),
        4 * KEYS
    );
    checks.check(
        one_ring <= ONE_RING_WITHIN,
        "all nodes use the same ring within 5 s",
    );
    checks.check(
        converged <= CONVERGED_WITHIN,
        "replicas converge within 15 s",
    );
    checks.check(stale == 0, "each key has its last value");
    checks.0
}

fn etag(node: &Node, path: &str) -> Option<String> {
    node.get(path).header("etag").map(str::to_string)
}

/// Returns whether both owners of `key` store the same version of it, or none.
fn has_converged(net: &Net, key: usize) -> bool {
    let owners = net.cluster.owners_of(&name(key));
    let nodes = net
        .cluster
        .running()
        .filter(|node| owners.contains(&node.id));
    let versions: Vec<_> = nodes
        .map(|node| etag(node, &format!("/internal/cache/{}", name(key))))
        .collect();
    versions.len() == 2 && versions[0] == versions[1]
}
