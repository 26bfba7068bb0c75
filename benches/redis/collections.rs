//! Compares the CPU time of adding a member to a large and to a small collection, in interleaved
//! rounds. Only the additions are measured. Their members are removed between rounds, so that the
//! sizes stay the same.

use shoal_kit::baseline::Server;
use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::node::Node;
use shoal_kit::process::status_bytes;
use shoal_kit::resp::Client;
use shoal_types::splitmix;

use super::commands::cpu_seconds;

const SIZES: [usize; 2] = [100, 500_000];
const ROUNDS: usize = 300;
const ADDED: usize = 20;
const RATIO_MAX: f64 = 3.0;
const BYTES_RATIO_MAX: f64 = 1.6;

pub(super) fn run() -> bool {
    let cluster = Cluster::start_with(3, &["--max-memory=1GiB", "--max-value-size=64MiB"]);
    let (pids, tag) = (
        Vec::from_iter(cluster.running().map(Node::pid)),
        cluster.key_owned_by(2),
    );
    let (mut client, mut passed) = (Client::connect(cluster[1].address), true);

    for (add, remove) in [("SADD", "SREM"), ("ZADD", "ZREM"), ("HSET", "HDEL")] {
        let mut send = |command: &str, size: usize, first: usize, count: usize| {
            let member = |number: usize| match command {
                "ZADD" => format!(" {} {number:016}", splitmix::mix(number as u64) >> 32),
                "HSET" => format!(" {number:016} value"),
                _ => format!(" {number:016}"),
            };
            let members = String::from_iter((first..first + count).map(member));
            assert_eq!(
                client
                    .query(&format!("{command} {{{tag}}}{add}{size}{members}"))
                    .integer(),
                count as i64
            );
        };

        for size in SIZES {
            for first in (0..size).step_by(100) {
                send(add, size, first, 100);
            }
        }

        let mut cpu_us: [Measurements; 2] = Default::default();
        for first in (SIZES[1]..).step_by(ADDED).take(ROUNDS) {
            for (size, cpu_us) in SIZES.into_iter().zip(&mut cpu_us) {
                let before = cpu_seconds(&pids);
                for number in first..first + ADDED {
                    send(add, size, number, 1);
                }
                cpu_us.add((cpu_seconds(&pids) - before) * 1e6 / ADDED as f64);
                send(remove, size, first, ADDED);
            }
        }

        let ([small, large], ratio) = (&cpu_us, cpu_us[1].divided_by(&cpu_us[0]).median());
        println!(
            "  {add}: {:.0} and {:.0} µs with {SIZES:?} members; ratio {ratio:.2}",
            small.median(),
            large.median()
        );
        passed &= ratio <= RATIO_MAX;
    }
    passed
}

/// Compares the resident memory per key with that of `--server`, which is `redis-server` or
/// `valkey-server`.
pub(super) fn bytes() -> bool {
    const KEYS: usize = 100_000;
    let set = String::from_iter((0..10).map(|number| format!(" member:{number}")));
    let sorted =
        String::from_iter((0..10).map(|number| format!(" 170000000{number} member:{number}")));
    let string = format!(" {} EX 600", "v".repeat(64));

    let mut passed = true;
    for (command, arguments) in [("SADD", set), ("ZADD", sorted), ("SET", string)] {
        let cluster = Cluster::start(1);
        let server = Server::start_with(&flag("--server", "redis-server".to_string()), &[]);
        let commands = Vec::from_iter(
            (0..KEYS).map(|number| format!("{command} key:{number:012}{arguments}")),
        );

        let [shoal, other] = [
            (cluster[1].address, cluster[1].pid()),
            (server.address, server.pid()),
        ]
        .map(|(address, pid)| {
            let mut client = Client::connect(address);
            let before = status_bytes(pid, "RssAnon:");
            for commands in commands.chunks(100) {
                client.set_up(commands);
            }
            (status_bytes(pid, "RssAnon:") - before) as f64 / KEYS as f64
        });

        println!(
            "  {command}: {shoal:.0} and {other:.0} B per key; ratio {:.2}",
            shoal / other
        );
        passed &= shoal / other <= BYTES_RATIO_MAX;
    }
    passed
}
