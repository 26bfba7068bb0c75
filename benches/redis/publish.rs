//! Compares the CPU time of `PUBLISH` to 100 subscribers between three nodes and Redis with one
//! replica, in interleaved rounds. The subscribers are spread over the nodes.

use shoal_kit::baseline::Pair;
use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::Measurements;
use shoal_kit::node::Node;
use shoal_kit::resp::Client;

use super::commands::cpu_seconds;

const SUBSCRIBERS: usize = 100;
const ROUNDS: usize = 20;
const MESSAGES: usize = 100;

pub(super) fn run() -> bool {
    let (redis, cluster) = (Pair::start(), Cluster::start(3));
    let servers = [
        (vec![redis.primary.address], redis.pids()),
        (
            cluster.addresses(),
            cluster.running().map(Node::pid).collect(),
        ),
    ];
    let (command, mut cpu_us) = (
        format!("PUBLISH news {}", "v".repeat(100)),
        <[Measurements; 2]>::default(),
    );

    for _ in 0..ROUNDS {
        for ((addresses, pids), cpu_us) in servers.iter().zip(&mut cpu_us) {
            let mut subscribers = Vec::from_iter(
                addresses
                    .iter()
                    .cycle()
                    .take(SUBSCRIBERS)
                    .copied()
                    .map(Client::connect),
            );
            for subscriber in &mut subscribers {
                subscriber.query("SUBSCRIBE news");
            }

            let (mut publisher, before) = (Client::connect(addresses[0]), cpu_seconds(pids));
            for _ in 0..MESSAGES {
                assert_eq!(publisher.query(&command).integer(), SUBSCRIBERS as i64);
                for subscriber in &mut subscribers {
                    subscriber.reply();
                }
            }
            cpu_us.add((cpu_seconds(pids) - before) * 1e6 / MESSAGES as f64);
        }
    }

    let [redis, shoal] = &cpu_us;
    println!(
        "  Redis {:.0} µs, shoal {:.0} µs; ratio {:.2}",
        redis.median(),
        shoal.median(),
        shoal.divided_by(redis).median()
    );
    true
}
