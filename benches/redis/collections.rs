//! Compares the CPU time of adding a member to a large and to a small collection, in interleaved rounds. Only the
//! additions are measured. Their members are removed between rounds, so that the sizes stay the same.

use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::Measurements;
use shoal_kit::node::Node;
use shoal_kit::resp::Client;
use shoal_types::splitmix;

use super::commands::cpu_seconds;

const SIZES: [usize; 2] = [100, 500_000];
const ROUNDS: usize = 300;
const ADDED: usize = 20;
const RATIO_MAX: f64 = 3.0;

pub(super) fn run() -> bool {
    let cluster = Cluster::start_with(3, &["--max-memory=1GiB", "--max-value-size=64MiB"]);
    let (pids, tag) = (Vec::from_iter(cluster.running().map(Node::pid)), cluster.key_owned_by(2));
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
                client.query(&format!("{command} {{{tag}}}{add}{size}{members}")).integer(),
                count as i64
            );
        };
        SIZES
            .into_iter()
            .for_each(|size| (0..size).step_by(100).for_each(|first| send(add, size, first, 100)));
        let mut cpu_us: [Measurements; 2] = Default::default();
        for first in (SIZES[1]..).step_by(ADDED).take(ROUNDS) {
            for (size, cpu_us) in SIZES.into_iter().zip(&mut cpu_us) {
                let before = cpu_seconds(&pids);
                (first..first + ADDED).for_each(|number| send(add, size, number, 1));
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
