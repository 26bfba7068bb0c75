//! Measures each node's CPU usage in an idle cluster, and how long a new cluster takes to become
//! ready.
//!
//! Runs real processes on loopback and measures their user and system CPU time, so other load on
//! the machine has little effect. Flags: `--nodes N` (run only this cluster size), `--rounds N`,
//! `--seconds N` (idle time per round), `--base BINARY` (also measure another build, in alternating
//! rounds).

use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::node::Node;
use shoal_kit::process::{binary, cpu_seconds};

const SIZES: [usize; 3] = [3, 10, 40];
/// How long to wait for startup activity to finish before measuring.
const SETTLE_TIME: Duration = Duration::from_secs(5);

fn main() {
    let (rounds, seconds) = (flag("--rounds", 3), flag("--seconds", 20));
    let (this, base) = (binary(), flag("--base", String::new()));
    let one_size = flag("--nodes", 0);
    let sizes = if one_size == 0 {
        SIZES.to_vec()
    } else {
        vec![one_size]
    };
    let builds: Vec<(&str, &str)> = [("this", &*this), ("base", &base)]
        .into_iter()
        .filter(|(_, binary)| !binary.is_empty())
        .collect();
    println!("CPU per idle node, in % of a core; {rounds} rounds of {seconds} s");
    println!(
        "{:>6}{:>8}{:>8}{:>8}{:>8}{:>14}",
        "nodes", "build", "median", "min", "max", "ready after"
    );
    for size in sizes {
        let mut results = vec![(Measurements::default(), Measurements::default()); builds.len()];
        for _ in 0..rounds {
            for ((_, binary), (shares, starts)) in builds.iter().zip(&mut results) {
                let (share, start) = measure_idle(binary, size, Duration::from_secs(seconds));
                shares.add(share);
                starts.add(start.as_secs_f64());
            }
        }
        for ((build, _), (shares, starts)) in builds.iter().zip(&results) {
            let [median, min, max] = [shares.median(), shares.min(), shares.max()];
            println!(
                "{size:>6}{build:>8}{median:>8.2}{min:>8.2}{max:>8.2}{:>12.1} s",
                starts.median()
            );
        }
        if let [(this, _), (base, _)] = &results[..] {
            let ratios = this.divided_by(base);
            println!(
                "{size:>6}{:>8}{:>8.2}{:>8.2}{:>8.2}",
                "ratio",
                ratios.median(),
                ratios.min(),
                ratios.max()
            );
        }
    }
}

/// Starts a cluster and leaves it idle. Returns the mean CPU usage per node, as a percentage of one
/// core, and the time that the cluster took to become fully replicated.
fn measure_idle(binary: &str, size: usize, time: Duration) -> (f64, Duration) {
    let starting = Instant::now();
    let cluster = Cluster::start_with_binary(binary, size, &[]);
    let start = starting.elapsed();
    thread::sleep(SETTLE_TIME);
    let pids: Vec<u32> = cluster.running().map(Node::pid).collect();
    let (idle_start, before) = (Instant::now(), cpu_seconds(&pids));
    thread::sleep(time);
    let (idle_time, after) = (idle_start.elapsed(), cpu_seconds(&pids));
    (
        (after - before) / idle_time.as_secs_f64() / size as f64 * 100.0,
        start,
    )
}
