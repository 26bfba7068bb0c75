//! The latency of writes while slots move between full nodes of small keys, and how long each key
//! takes. Both are compared with a full sync of Redis under the same load.
//!
//! The load is an open loop on connections that are opened in advance. A latency counts from the time
//! at which its request was due, so a slow server does not slow down its own measurement.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::baseline::Server;
use shoal_kit::cluster::Cluster;
use shoal_kit::full::{SetOnDrop, keys};
use shoal_kit::measurements::Measurements;
use shoal_kit::process::{poll_every, run as run_command};
use shoal_kit::resp::{Client, Reply};

/// Repair starts when the benchmark asks for it.
const FLAGS: [&str; 2] = ["--max-memory=160MiB", "--repair-delay=1h"];
/// More than three such nodes hold.
const KEYS: usize = 1_500_000;
const VALUE_BYTES: usize = 100;
const REQUESTS_PER_SECOND: u32 = 5000;
const CONNECTIONS: u32 = 100;
/// The rate of the requests that show how much the machine delays an idle server.
const PROBES_PER_SECOND: u32 = 500;
const TIMEOUT: Duration = Duration::from_secs(300);

/// A p99 may be this many times the largest of `FLOOR_MS`, Redis' p99, and an idle server's.
const P99_RATIO_MAX: f64 = 5.0;
const FLOOR_MS: f64 = 5.0;
/// Moving a key may take this many times as long as in Redis.
const TIME_RATIO_MAX: f64 = 15.0;

/// Changes the members, and returns the number of keys that have moved.
type Change = fn(&mut Cluster) -> u64;

/// What the load has seen during one change.
struct Observed {
    took: Duration,
    /// The latencies of writes, in milliseconds.
    writes: Measurements,
    idle_p99_ms: f64,
    errors: usize,
}

pub(super) fn run() -> bool {
    let idle = Server::start();
    // The better of two, so that one stall of the machine does not raise the bounds.
    let (first, second) = (full_sync(&idle), full_sync(&idle));
    let (redis_p99_ms, redis_us_per_key) = (first.0.min(second.0), first.1.min(second.1));

    let mut cluster = Cluster::start_with(3, &FLAGS);
    fill(cluster[1].address);
    // These two nodes stay, and take part in every change.
    let targets = [cluster[1].address, cluster[2].address];

    let steady = observe(&targets, &idle, || sleep(Duration::from_secs(3)));
    println!("  steady   {steady}");

    let changes: [(&str, Change); 4] = [
        ("restart", restart),
        ("join", join),
        ("leave", leave),
        ("repair", repair),
    ];
    let mut passed = true;
    for (name, change) in changes {
        let mut moved = 0;
        let seen = observe(&targets, &idle, || moved = change(&mut cluster));

        let p99_ms = seen.writes.quantile(0.99);
        let p99_ratio = p99_ms / FLOOR_MS.max(redis_p99_ms).max(seen.idle_p99_ms);
        let time_ratio = seen.print(name, moved) / redis_us_per_key;
        println!("           p99 ratio {p99_ratio:.1}, time ratio {time_ratio:.1}");
        passed &= p99_ratio <= P99_RATIO_MAX && time_ratio <= TIME_RATIO_MAX && seen.errors == 0;
    }
    passed
}

/// Returns the p99 of Redis' writes in milliseconds, and the microseconds that it takes for a key.
fn full_sync(idle: &Server) -> (f64, f64) {
    // Room for the buffers of the sync. Redis would evict for them in one go, and its own stall would
    // then raise the bound.
    let flags = ["--maxmemory", "160mb", "--maxmemory-policy", "allkeys-lru"];
    let primary = Server::start_with("redis-server", &flags);
    fill(primary.address);
    primary.client().query("CONFIG SET maxmemory 320mb");
    let keys = primary.client().query("DBSIZE").integer() as u64;

    let mut replica = None;
    let seen = observe(&[primary.address], idle, || {
        replica = Some(primary.add_replica());
    });
    (seen.writes.quantile(0.99), seen.print("Redis", keys))
}

fn restart(cluster: &mut Cluster) -> u64 {
    cluster.terminate(3);
    cluster.restart(3);
    settle(cluster);
    cluster[3].metric("shoal_store_entries")
}

fn join(cluster: &mut Cluster) -> u64 {
    let fourth = cluster.add(&FLAGS);
    settle(cluster);
    cluster[fourth].metric("shoal_store_entries")
}

fn leave(cluster: &mut Cluster) -> u64 {
    let keys = cluster[4].metric("shoal_store_entries");
    let address = cluster[4].address.to_string();
    assert_eq!(run_command(&["leave", "--node", &address]).code, 0);
    cluster.wait_for_exit(4);
    settle(cluster);
    keys
}

/// The failover is no part of it, so the third node stops gracefully. The others are too full to take
/// its slots before the repair.
fn repair(cluster: &mut Cluster) -> u64 {
    let keys = cluster[3].metric("shoal_store_entries");
    cluster.terminate(3);
    // The reply comes once the slots have moved, which can take longer than the client waits.
    let _ = cluster[1].try_request("POST", "/admin/cluster/rebalance", &[], b"");
    settle(cluster);
    keys
}

fn settle(cluster: &Cluster) {
    let is_settled = poll_every(Duration::from_millis(200), TIMEOUT, || {
        cluster.is_replicated()
    });
    assert!(is_settled, "slots should stop moving");
}

fn fill(address: SocketAddr) {
    let value = format!("{} EX 3600", "v".repeat(VALUE_BYTES));
    Client::connect(address).set_all(&keys("key", 0..KEYS), &value);
}

/// Runs `change` under the load.
fn observe(targets: &[SocketAddr], idle: &Server, change: impl FnOnce()) -> Observed {
    let is_done = AtomicBool::new(false);
    let targets = targets.iter().cycle().take(CONNECTIONS as usize);
    let clients = Vec::from_iter(targets.map(|address| Client::connect(*address)));
    let probe = idle.client();

    thread::scope(|scope| {
        let (stop, is_done) = (SetOnDrop(&is_done), &is_done);
        let started = Instant::now();
        let interval = Duration::from_secs(1) / REQUESTS_PER_SECOND;
        let spawn = |(index, client): (u32, Client)| {
            let first = started + index * interval;
            scope.spawn(move || send(client, index, first, CONNECTIONS * interval, is_done))
        };
        let senders = Vec::from_iter((0..).zip(clients).map(spawn));
        let interval = Duration::from_secs(1) / PROBES_PER_SECOND;
        let prober = scope.spawn(move || send(probe, 0, started, interval, is_done));

        change();
        let took = started.elapsed();
        drop(stop);

        let results = senders.into_iter().map(thread::ScopedJoinHandle::join);
        let (writes, errors): (Vec<_>, Vec<_>) =
            results.map(|sent| sent.expect("no panic")).unzip();
        let probes = prober.join().expect("no panic").0;
        Observed {
            took,
            writes: writes.into_iter().flatten().collect(),
            idle_p99_ms: Measurements::from_iter(probes).quantile(0.99),
            errors: errors.into_iter().sum(),
        }
    })
}

/// Sends a request in each `interval`, two of five of them writes. Returns the latencies of those in
/// milliseconds, and the number of errors.
fn send(
    mut client: Client,
    index: u32,
    mut due: Instant,
    interval: Duration,
    is_done: &AtomicBool,
) -> (Vec<f64>, usize) {
    let value = "v".repeat(VALUE_BYTES);
    let (mut latencies, mut errors) = (Vec::new(), 0);
    for number in (u64::from(index)..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        sleep(due.saturating_duration_since(Instant::now()));
        let key = shoal_types::splitmix::mix(number << 8 | u64::from(index)) as usize % KEYS;
        let is_write = number % 5 < 2;
        let reply = if is_write {
            client.query(&format!("SET key:{key} {value} EX 3600"))
        } else {
            client.query(&format!("GET key:{key}"))
        };

        errors += usize::from(matches!(reply, Reply::Error(_)));
        latencies.extend(is_write.then(|| due.elapsed().as_secs_f64() * 1e3));
        due += interval;
    }
    (latencies, errors)
}

impl Observed {
    /// Returns the microseconds that each of `keys` has taken.
    fn print(&self, name: &str, keys: u64) -> f64 {
        let us_per_key = self.took.as_secs_f64() * 1e6 / keys as f64;
        println!(
            "  {name:<8} {self}; {keys} keys in {:.1?}, {us_per_key:.1} µs each",
            self.took
        );
        us_per_key
    }
}

impl fmt::Display for Observed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|fraction| self.writes.quantile(fraction));
        write!(
            out,
            "writes: p50 {p50:.1} ms, p99 {p99:.1} ms, max {max:.0} ms; idle p99 {:.1} ms; {} errors",
            self.idle_p99_ms, self.errors
        )
    }
}
