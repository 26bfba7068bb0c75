//! CPU of all serving processes for each GET, at one redis and at three nodes. The rounds of all subjects alternate.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::figures::{Figures, flag};
use shoal_kit::node::Node;
use shoal_kit::process::{cpu_seconds, start_redis};

use super::{connect, encode, expect};

const CONNECTIONS: usize = 50;
const KEYS: usize = 1000;
const VALUE: [u8; 100] = [b'v'; 100];

pub(super) fn run() -> bool {
    let (redis, redis_address) = start_redis().expect("redis-server is installed");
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
        ("16 in a pipeline", 16, &owned, 2.0),
        ("the same, of other nodes' keys", 16, &others, 4.0),
    ];
    let mut figures = rows.map(|_| (Figures::default(), Figures::default()));
    for _ in 0..flag("--rounds", 9) {
        for ((_, depth, keys, _), (own, theirs)) in rows.iter().zip(&mut figures) {
            own.add(round(node, &nodes, keys, *depth));
            theirs.add(round(redis_address, &[redis.id()], keys, *depth));
        }
    }
    let mut is_kept = true;
    for ((name, _, _, most), (own, theirs)) in rows.iter().zip(figures) {
        let (ratios, own, theirs) = (own.over(&theirs), own.median(), theirs.median());
        let (ratio, least, greatest) = (ratios.median(), ratios.min(), ratios.max());
        println!(
            "  {name:32}{own:5.2} µs, redis {theirs:5.2} µs: {ratio:.2} ({least:.2} to {greatest:.2}), at most {most}"
        );
        is_kept &= ratio <= *most;
    }
    is_kept
}

/// Microseconds of these processes for each command, while every connection has one pipeline under way.
fn round(address: SocketAddr, pids: &[u32], keys: &[String], depth: usize) -> f64 {
    let gets = |keys: &[String]| keys.iter().flat_map(|key| encode(&["GET", key])).collect::<Vec<u8>>();
    let pipelines: Vec<_> = keys.chunks_exact(depth).map(gets).collect();
    let mut pipelines = pipelines.iter().cycle();
    let replies = [&b"$100\r\n"[..], &VALUE, b"\r\n"].concat().repeat(depth);
    let mut streams: Vec<_> = (0..CONNECTIONS).map(|_| connect(address)).collect();
    let (until, before) = (Instant::now() + Duration::from_secs(flag("--seconds", 2)), cpu_seconds(pids));
    let (mut read, mut commands) = (replies.clone(), 0);
    for (stream, pipeline) in streams.iter_mut().zip(&mut pipelines) {
        stream.write_all(pipeline).expect("the server reads");
    }
    while Instant::now() < until {
        for (stream, pipeline) in streams.iter_mut().zip(&mut pipelines) {
            stream.read_exact(&mut read).and_then(|()| stream.write_all(pipeline)).expect("it answers");
            assert!(read == replies, "{}", String::from_utf8_lossy(&read));
        }
        commands += CONNECTIONS * depth;
    }
    (cpu_seconds(pids) - before) * 1e6 / commands as f64
}
