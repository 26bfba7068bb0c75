//! Measures failure detection time: from `kill -9` of one node until every other node has reported
//! it dead.
//!
//! Runs real processes on loopback and watches the event stream of every surviving node. Between
//! trials, restarts the killed node and waits for the cluster to be ready. Flags: `--trials N`,
//! `--nodes N` (run only this cluster size), `--detection PROFILE`.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::http;
use shoal_kit::measurements::{Measurements, flag};
use shoal_kit::process::WAIT_TIMEOUT;

const SIZES: [usize; 2] = [5, 20];

fn main() {
    let (trials, profile) = (flag("--trials", 20), flag("--detection", "lan".to_string()));
    let one_size = flag("--nodes", 0);
    let sizes = if one_size == 0 {
        SIZES.to_vec()
    } else {
        vec![one_size]
    };
    println!("seconds from kill -9 until every survivor reports member_down; profile {profile}");
    println!(
        "{:>6}{:>8}{:>8}{:>8}{:>8}{:>16}",
        "nodes", "trials", "p50", "p99", "max", "first node p50"
    );
    for size in sizes {
        let mut cluster = Cluster::start_with(size, &["--detection", &profile]);
        let (mut all, mut first) = (Measurements::default(), Measurements::default());
        for trial in 0..trials {
            let victim = 1 + trial % size;
            let after = kill(&mut cluster, victim, trial);
            first.add(after.min());
            all.add(after.max());
            cluster.restart(victim);
            cluster.wait_until("the cluster is ready", WAIT_TIMEOUT, || {
                cluster.is_replicated()
            });
        }
        println!(
            "{size:>6}{trials:>8}{:>8.2}{:>8.2}{:>8.2}{:>16.2}",
            all.median(),
            all.quantile(0.99),
            all.max(),
            first.median()
        );
    }
}

/// Kills `victim` and returns each survivor's detection time in seconds.
fn kill(cluster: &mut Cluster, victim: usize, trial: usize) -> Measurements {
    let (sender, receiver) = mpsc::channel();
    let id = cluster[victim].id.clone();
    let survivors: Vec<_> = cluster
        .running()
        .filter(|node| node.id != id)
        .map(|node| node.address)
        .collect();
    for node in &survivors {
        let stream = listen(*node);
        let (sender, id) = (sender.clone(), id.clone());
        thread::spawn(move || {
            if wait_for_death(stream, &id).is_some() {
                // The send fails only if the receiver has been dropped.
                let _ = sender.send(Instant::now());
            }
        });
    }
    // Nodes probe each other every 100 to 500 ms. Vary the delay, so that each trial kills the node
    // at a different point in that interval.
    thread::sleep(Duration::from_millis(200 + trial as u64 * 37 % 500));
    let killed = Instant::now();
    cluster.kill(victim);
    let receive = |_| {
        receiver
            .recv_timeout(WAIT_TIMEOUT)
            .unwrap_or_else(|_| panic!("a node never reported {id} as dead"))
    };
    survivors
        .iter()
        .map(receive)
        .map(|detected_at| (detected_at - killed).as_secs_f64())
        .collect()
}

/// Opens a node's event stream and waits for the initial snapshot.
fn listen(address: SocketAddr) -> BufReader<TcpStream> {
    let mut stream = http::connect(address).expect("node should accept connections");
    write!(
        stream,
        "GET /admin/events HTTP/1.1\r\nhost: {address}\r\n\r\n"
    )
    .expect("request should be sent");
    let mut lines = BufReader::new(stream);
    let mut line = String::new();
    while !line.starts_with("event: snapshot") {
        line.clear();
        assert!(
            lines.read_line(&mut line).is_ok_and(|read| read > 0),
            "{address} closed its event stream"
        );
    }
    lines
}

fn wait_for_death(stream: BufReader<TcpStream>, id: &str) -> Option<()> {
    let id_field = format!("\"node_id\":\"{id}\"");
    let mut is_death = false;
    for line in stream.lines() {
        let line = line.ok()?;
        if let Some(kind) = line.strip_prefix("event: ") {
            is_death = kind == "member_down";
        } else if is_death && line.starts_with("data: ") && line.contains(&id_field) {
            return Some(());
        }
    }
    None
}
