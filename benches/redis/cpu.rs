//! Compares the server CPU time per GET between a single Redis server and a three-node shoal cluster. The
//! benchmark alternates between the setups in short rounds.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::node::Node;
use shoal_kit::process::start_redis;
use shoal_kit::resp::cpu_per_pipeline;

use super::{connect, encode, expect};

const KEYS: usize = 1000;
const VALUE: [u8; 100] = [b'v'; 100];

pub(super) fn run() -> bool {
    let (redis, redis_address) = start_redis().expect("redis-server should be installed");
    let cluster = Cluster::start(3);
    let (node, nodes) = (cluster[1].address, cluster.running().map(Node::pid).collect::<Vec<_>>());
    let keys = (0..4 * KEYS).map(|number| format!("key:{number:012}"));
    let (mut owned, mut others): (Vec<_>, Vec<_>) =
        keys.partition(|key| cluster.owners_of(key).contains(&cluster[1].id));
    for keys in [&mut owned, &mut others] {
        keys.truncate(KEYS);
        let sets: Vec<u8> = keys.iter().flat_map(|key| encode(&[b"SET", key.as_bytes(), &VALUE])).collect();
        for address in [node, redis_address] {
            expect(&mut connect(address), &sets, &b"+OK\r\n".repeat(keys.len()));
        }
    }
    let rows = [
        ("GET", 1, &owned, 1.1),
        ("pipeline of 16", 16, &owned, 2.0),
        ("pipeline of 16, remote keys", 16, &others, 4.0),
    ];
    let mut results = rows.map(|_| (Measurements::default(), Measurements::default()));
    for _ in 0..flag("--rounds", 9) {
        for ((_, depth, keys, _), (shoal_us, redis_us)) in rows.iter().zip(&mut results) {
            shoal_us.add(round(node, &nodes, keys, *depth));
            redis_us.add(round(redis_address, &[redis.id()], keys, *depth));
        }
    }
    let mut passed = true;
    for ((name, _, _, ratio_max), (shoal_us, redis_us)) in rows.iter().zip(results) {
        let (ratios, shoal_us, redis_us) =
            (shoal_us.divided_by(&redis_us), shoal_us.median(), redis_us.median());
        let (ratio, min, max) = (ratios.median(), ratios.min(), ratios.max());
        println!(
            "  {name:32}{shoal_us:5.2} µs, redis {redis_us:5.2} µs: {ratio:.2} ({min:.2} to {max:.2}), limit {ratio_max}"
        );
        passed &= ratio <= *ratio_max;
    }
    passed
}

/// Runs one round, keeping one pipeline in flight on each connection. Returns the CPU time that the processes
/// in `pids` used per command, in microseconds.
fn round(address: SocketAddr, pids: &[u32], keys: &[String], depth: usize) -> f64 {
    let gets = |keys: &[String]| keys.iter().flat_map(|key| encode(&["GET", key])).collect::<Vec<u8>>();
    let pipelines: Vec<_> = keys.chunks_exact(depth).map(gets).collect();
    let replies = [&b"$100\r\n"[..], &VALUE, b"\r\n"].concat().repeat(depth);
    let duration = Duration::from_secs(flag("--seconds", 2));
    cpu_per_pipeline(address, pids, &pipelines, &replies, duration) / depth as f64
}
