//! Measures what waiting clients cost. Two full clusters of three nodes take turns, and only the
//! second has the idle workers or the tracking clients.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::full;
use shoal_kit::measurements::Measurements;
use shoal_kit::node::Node;
use shoal_kit::resp::{Client, connect};

use super::commands::cpu_seconds;

const ROUNDS: usize = 10;
const WORKERS: usize = 500;
const JOBS: usize = 500;
const SETS: usize = 4800;

/// When a worker has got its job, and at which node.
type Taken = (Instant, SocketAddr);

pub(super) fn run() -> bool {
    let clusters = [(); 2].map(|()| Cluster::start_with(3, &["--max-memory=32MiB"]));
    clusters.iter().for_each(full::fill);
    workers(&clusters);
    broadcasts(&clusters);
    true
}

fn workers(clusters: &[Cluster; 2]) {
    let queues = [(&clusters[0], 3), (&clusters[1], WORKERS)].map(|(cluster, count)| {
        let (sender, taken) = mpsc::channel();
        for address in cluster.addresses().into_iter().cycle().take(count) {
            let (client, sender) = (Client::connect(address), sender.clone());
            thread::spawn(move || work(client, address, &sender));
        }
        (count, taken)
    });

    let mut wake_ms = Measurements::default();
    let [few, many] = in_turn(clusters, |number, cluster| {
        push_jobs(cluster, &queues[number].1, &mut wake_ms);
    });
    println!(
        "  a job: {:.0} µs with 3 workers, {:.0} µs with {WORKERS}; ratio {:.2}",
        few.median() * 1e6 / JOBS as f64,
        many.median() * 1e6 / JOBS as f64,
        many.divided_by(&few).median()
    );
    println!(
        "  from a push to a worker at another node: {:.2} ms",
        wake_ms.median()
    );

    let stop = |number: usize| {
        let stops = " stop".repeat(queues[number].0);
        Client::connect(clusters[number][1].address).set_up(&[format!("RPUSH jobs{stops}")]);
    };
    stop(0);
    // Its polls go on for up to 20 s. The jobs keep the other workers from their read timeout.
    for _ in 0..20 {
        push_jobs(&clusters[1], &queues[1].1, &mut Measurements::default());
        thread::sleep(Duration::from_secs(1));
    }
    let before = clusters.each_ref().map(cpu);
    let idle = Duration::from_secs(10);
    thread::sleep(idle);
    let percent =
        |number: usize| (cpu(&clusters[number]) - before[number]) * 100.0 / idle.as_secs_f64();
    println!(
        "  idle: {:.2} % of a core without workers, {:.2} % with {WORKERS}",
        percent(0),
        percent(1)
    );
    stop(1);
}

fn work(mut client: Client, address: SocketAddr, taken: &Sender<Taken>) {
    while client.query("BLPOP jobs 0").array()[1].text() != "stop" {
        let _ = taken.send((Instant::now(), address));
    }
}

/// Pushes one job at a time.
fn push_jobs(cluster: &Cluster, taken: &Receiver<Taken>, wake_ms: &mut Measurements) {
    let mut producer = Client::connect(cluster[1].address);
    for _ in 0..JOBS {
        let pushed = Instant::now();
        producer.query("RPUSH jobs job");
        let (at, address) = taken.recv().expect("a worker should take the job");
        if address != cluster[1].address {
            wake_ms.add((at - pushed).as_secs_f64() * 1e3);
        }
    }
}

fn broadcasts(clusters: &[Cluster; 2]) {
    for address in clusters[1].addresses() {
        let mut stream = connect(address);
        let tracking = stream.write_all(b"HELLO 3\r\nCLIENT TRACKING ON BCAST\r\n");
        tracking.expect("node should accept commands");
        thread::spawn(move || io::copy(&mut stream, &mut io::sink()));
    }

    for clients in [1, 48] {
        let [without, with] = in_turn(clusters, |_, cluster| {
            thread::scope(|scope| {
                for number in 0..clients {
                    let mut client = Client::connect(cluster[1].address);
                    scope.spawn(move || {
                        for key in (number..SETS).step_by(clients) {
                            client.set_up(&[format!("SET key:{key} {key:0100} EX 600")]);
                        }
                    });
                }
            });
        });
        println!(
            "  SET by {clients}: {:.0} µs, and {:.0} µs with BCAST at each node; ratio {:.2}",
            without.median() * 1e6 / SETS as f64,
            with.median() * 1e6 / SETS as f64,
            with.divided_by(&without).median()
        );
    }
}

/// Returns the CPU seconds of each cluster for each round.
fn in_turn(clusters: &[Cluster; 2], mut round: impl FnMut(usize, &Cluster)) -> [Measurements; 2] {
    let mut seconds = <[Measurements; 2]>::default();
    for _ in 0..ROUNDS {
        for (number, cluster) in clusters.iter().enumerate() {
            let before = cpu(cluster);
            round(number, cluster);
            seconds[number].add(cpu(cluster) - before);
        }
    }
    seconds
}

fn cpu(cluster: &Cluster) -> f64 {
    cpu_seconds(&Vec::from_iter(cluster.running().map(Node::pid)))
}
