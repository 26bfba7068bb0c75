//! What a cluster costs at rest: the share of a core that each node takes while no client asks for anything. Also how soon a new
//! cluster is ready.
//!
//! Real processes on loopback, whose user and system time is counted, so that other work on the machine matters little.
//! Flags: `--nodes N` for one size only, `--rounds N`, `--seconds N` of rest a round, `--base BINARY` for another build of the
//! node, which is measured in turn with this one.

use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::figures::{Figures, flag};
use shoal_kit::node::Node;
use shoal_kit::process::{PATIENCE, binary, cpu_seconds};

const SIZES: [usize; 3] = [3, 10, 40];
/// What follows from the start of a cluster is over by then.
const SETTLING: Duration = Duration::from_secs(5);

fn main() {
    let (rounds, seconds) = (flag("--rounds", 3), flag("--seconds", 20));
    let (this, base) = (binary(), flag("--base", String::new()));
    let one_size = flag("--nodes", 0);
    let sizes = if one_size == 0 { SIZES.to_vec() } else { vec![one_size] };
    let builds: Vec<(&str, &str)> =
        [("this", &*this), ("base", &base)].into_iter().filter(|(_, binary)| !binary.is_empty()).collect();
    println!("CPU of a node at rest, in % of a core; {rounds} rounds of {seconds} s");
    println!("{:>6}{:>8}{:>8}{:>8}{:>8}{:>14}", "nodes", "build", "median", "min", "max", "ready after");
    for size in sizes {
        let mut figures = vec![(Figures::default(), Figures::default()); builds.len()];
        for _ in 0..rounds {
            for ((_, binary), (shares, starts)) in builds.iter().zip(&mut figures) {
                let (share, start) = rest(binary, size, Duration::from_secs(seconds));
                shares.add(share);
                starts.add(start.as_secs_f64());
            }
        }
        for ((build, _), (shares, starts)) in builds.iter().zip(&figures) {
            let [median, min, max] = [shares.median(), shares.min(), shares.max()];
            println!("{size:>6}{build:>8}{median:>8.2}{min:>8.2}{max:>8.2}{:>12.1} s", starts.median());
        }
    }
}

/// The mean share of a core that the nodes of a new cluster take, in percent, and the time until all entries had their copies.
fn rest(binary: &str, size: usize, time: Duration) -> (f64, Duration) {
    let starting = Instant::now();
    let cluster = Cluster::start_build(binary, size, &[]);
    cluster.wait_until("no entry lacks a copy", 3 * PATIENCE, || cluster.is_replicated());
    let start = starting.elapsed();
    thread::sleep(SETTLING);
    let pids: Vec<u32> = cluster.running().map(Node::pid).collect();
    let (began, before) = (Instant::now(), cpu_seconds(&pids));
    thread::sleep(time);
    let (rested, after) = (began.elapsed(), cpu_seconds(&pids));
    ((after - before) / rested.as_secs_f64() / size as f64 * 100.0, start)
}
