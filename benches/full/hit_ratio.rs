//! Runs a cache-aside application against a cluster whose memory is full. The application reads a
//! key and, on a miss, stores it with a TTL. The Redis baseline has the same total memory as the
//! three nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::baseline::Pair;
use shoal_kit::cluster::Cluster;
use shoal_kit::full::{keys, total, wait_until_replicated};
use shoal_kit::measurements::flag;
use shoal_kit::process::binary;
use shoal_kit::resp::{Client, PIPELINE_DEPTH, Reply, redis_port, slot_table};
use shoal_types::Slot;

use super::Report;

const MIB: usize = 1 << 20;
/// The memory limit of each node in the Zipf workload, in MiB.
const NODE_MIB: usize = 32;
const VALUE_BYTES: usize = 200;
/// The number of warm-up reads. Each miss stores a value, so the warm-up writes about twice the
/// cache's capacity.
const WARM_UP_READS: usize = 700_000;
const MEASURED_READS: usize = 100_000;
const HOT_KEYS: usize = 1000;

/// Fills the cache and kills one node, then measures the hit ratio and the number of hot keys lost.
pub(super) fn kill(report: &mut Report) {
    type Connect = fn(&Cluster) -> Application;
    let setups: [(&str, Connect); 3] = [
        ("one node", |cluster| {
            Application::new(&[cluster[1].address], VALUE_BYTES)
        }),
        ("all nodes", |cluster| {
            Application::new(&cluster.addresses(), VALUE_BYTES)
        }),
        ("the cluster port", Application::at_cluster_port),
    ];

    for (name, connect) in setups {
        let mut cluster = start();
        let (lost, ratios) = across_failure(connect(&cluster), || {
            cluster.kill(1);
            cluster.addresses()
        });
        report.at_most(
            &format!("of {HOT_KEYS} hot keys lost, clients at {name}"),
            lost as f64,
            20.0,
            &ratios,
        );
    }

    let mut redis = Pair::with_memory(3 * NODE_MIB * MIB);
    let (lost, ratios) = across_failure(
        Application::new(&[redis.primary.address], VALUE_BYTES),
        || {
            redis.fail_over();
            vec![redis.replica.address]
        },
    );
    println!("  Redis with a replica lost {lost} hot keys; {ratios}");
}

/// Warms up the cache, then kills a server by calling `fail`, which returns the surviving servers'
/// addresses.
///
/// Returns the number of hot keys lost, and a summary of the hit ratios before and after the
/// failure.
fn across_failure(
    mut application: Application,
    fail: impl FnOnce() -> Vec<SocketAddr>,
) -> (usize, String) {
    let mut zipf = Zipf::new();
    application.replay(&zipf.sample(WARM_UP_READS));
    let before = application.replay(&zipf.sample(MEASURED_READS));
    let survivors = fail();
    let mut client = Client::connect(survivors[0]);
    let lost = HOT_KEYS - client.existing(&keys("key", 0..HOT_KEYS)).len();
    // The application has not refilled the cache yet, so this hit ratio reflects only the surviving
    // entries.
    let sample = zipf.sample(MEASURED_READS / 5);
    let survived = 100.0 * client.existing(&sample).len() as f64 / sample.len() as f64;
    let after = Application::new(&survivors, VALUE_BYTES).replay(&zipf.sample(MEASURED_READS));
    let ratios = format!(
        "hit ratio {before:.1} % before the kill, {survived:.1} % right after, {after:.1} % over the next \
         {MEASURED_READS} reads"
    );
    (lost, ratios)
}

/// Fills the cache, pauses one node under load, then resumes it. Counts the entries that the nodes
/// exchange to bring that node up to date.
pub(super) fn pause(report: &mut Report) {
    const PAUSE: Duration = Duration::from_millis(2500);
    let (mut cluster, mut zipf) = (start(), Zipf::new());
    let mut application = Application::new(&[cluster[1].address], VALUE_BYTES);
    application.replay(&zipf.sample(WARM_UP_READS));
    wait_until_replicated(&cluster);

    let (sent_before, writes_before) =
        (total(&cluster, "shoal_sync_keys_total"), application.writes);
    cluster.stop(3);
    let started = Instant::now();
    while started.elapsed() < PAUSE {
        application.replay(&zipf.sample(PIPELINE_DEPTH));
    }
    cluster.resume(3);

    // Each write goes to two of the three nodes, so about two thirds of the writes were meant for
    // the paused node.
    let missed = (application.writes - writes_before) as f64 * 2.0 / 3.0;
    let sent = || total(&cluster, "shoal_sync_keys_total") - sent_before;
    cluster.wait_until("repair has ended", Duration::from_secs(120), || {
        let earlier = sent();
        sleep(Duration::from_secs(2));
        cluster.is_replicated() && sent() == earlier
    });

    let details = format!("{} entries for {missed:.0} missed writes", sent());
    report.at_most(
        "entries sent per missed write",
        sent() as f64 / missed,
        3.0,
        &details,
    );
}

/// Replays each access trace in the `--traces` directory. A trace is an xz-compressed sequence of
/// keys. Each key is a 32-bit big-endian integer.
pub(super) fn traces(report: &mut Report) {
    // With these sizes, the cache holds about 5000 entries, which is 5% to 33% of the keys in a
    // trace.
    const NODE_MIB: usize = 2;
    const VALUE_BYTES: usize = 500;

    let directory = flag("--traces", String::new());
    if directory.is_empty() {
        return println!("  skipped: needs --traces DIR");
    }

    let files = std::fs::read_dir(&directory)
        .expect("--traces should be a directory")
        .flatten();
    let names = files.filter_map(|file| {
        Some(
            file.file_name()
                .to_str()?
                .strip_suffix(".trace.xz")?
                .to_owned(),
        )
    });
    let names: BTreeSet<String> = names.collect();
    assert!(!names.is_empty(), "no *.trace.xz files in {directory}");

    let memory = format!("--max-memory={NODE_MIB}MiB");
    let base = flag("--base", String::new());
    let (other, limit) = if base.is_empty() {
        ("Redis", 2.0)
    } else {
        ("base", 1.0)
    };

    for name in names {
        let trace = read_trace(&Path::new(&directory).join(format!("{name}.trace.xz")));
        let replay = |address| {
            let hit_ratio = Application::new(&[address], VALUE_BYTES).replay(&trace);
            (
                hit_ratio,
                Client::connect(address).query("DBSIZE").integer(),
            )
        };

        let replay_on =
            |binary: &str| replay(Cluster::start_with_binary(binary, 3, &[&memory])[1].address);
        let (own, own_keys) = replay_on(&binary());
        let (baseline, baseline_keys) = if base.is_empty() {
            replay(Pair::with_memory(3 * NODE_MIB * MIB).primary.address)
        } else {
            replay_on(&base)
        };

        let details = format!(
            "{own:.1} % with {own_keys} entries against {baseline:.1} % with {baseline_keys}; {} reads",
            trace.len(),
        );
        report.at_most(
            &format!("{name}: points of hit ratio below {other}"),
            baseline - own,
            limit,
            &details,
        );
    }
}

fn read_trace(path: &Path) -> Vec<String> {
    let reads = flag("--reads", 500_000);
    let output = Command::new("xz")
        .arg("-dc")
        .arg(path)
        .output()
        .expect("xz should be installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let (numbers, _) = output.stdout.as_chunks();
    numbers
        .iter()
        .take(reads)
        .map(|bytes| format!("key:{}", u32::from_be_bytes(*bytes)))
        .collect()
}

fn start() -> Cluster {
    Cluster::start_with(
        3,
        &[
            &format!("--max-memory={NODE_MIB}MiB"),
            "--redis-cluster-listen=127.0.0.1:0",
        ],
    )
}

struct Application {
    clients: Vec<Client>,
    /// For each slot, the index of its client. If this is empty, the clients are used round-robin.
    routes: Vec<usize>,
    /// The arguments after the key in each `SET` command: `<value> EX 3600`.
    value: String,
    writes: usize,
}

impl Application {
    fn new(addresses: &[SocketAddr], value_bytes: usize) -> Application {
        let clients = addresses.iter().copied().map(Client::connect).collect();
        let value = format!("{} EX 3600", "v".repeat(value_bytes));
        Application {
            clients,
            routes: Vec::new(),
            value,
            writes: 0,
        }
    }

    /// Creates an application that routes each key according to `CLUSTER SLOTS`, as a Redis Cluster
    /// client does.
    fn at_cluster_port(cluster: &Cluster) -> Application {
        let table = slot_table(redis_port(&cluster[1], "cluster"), 3);
        let addresses = Vec::from_iter(BTreeSet::from_iter(table.iter().copied()));
        let routes = table
            .iter()
            .filter_map(|address| addresses.binary_search(address).ok())
            .collect();
        Application {
            routes,
            ..Application::new(&addresses, VALUE_BYTES)
        }
    }

    /// Reads `keys` in pipelines, and stores a value after each miss. Returns the hit ratio as a
    /// percentage.
    fn replay(&mut self, keys: &[String]) -> f64 {
        let writes_before = self.writes;
        for (turn, keys) in keys.chunks(PIPELINE_DEPTH).enumerate() {
            let mut shares = vec![Vec::new(); self.clients.len()];
            for key in keys {
                let slot = Slot::of(key.as_bytes()).index();
                let by_slot = self.routes.get(slot).copied();
                shares[by_slot.unwrap_or(turn % self.clients.len())].push(key);
            }

            for (client, keys) in self.clients.iter_mut().zip(shares) {
                let replies = client.retrying(keys.iter().map(|key| format!("GET {key}")));
                // If a missing key appears several times in one pipeline, count only one miss.
                // Without pipelining, the application would store the key after the first miss, and
                // the later reads would hit.
                let mut seen = BTreeSet::new();
                let misses = keys
                    .into_iter()
                    .zip(replies)
                    .filter(|(_, reply)| *reply == Reply::Nil);
                let misses: Vec<_> = misses
                    .map(|(key, _)| key)
                    .filter(|key| seen.insert(*key))
                    .cloned()
                    .collect();
                client.set_all(&misses, &self.value);
                self.writes += misses.len();
            }
        }
        100.0 - 100.0 * (self.writes - writes_before) as f64 / keys.len() as f64
    }
}

/// A reproducible key generator. It draws from a million keys with a Zipf distribution (exponent
/// 0.9). `key:0` is the most popular.
struct Zipf {
    cumulative_weights: Vec<f64>,
    random: u64,
}

impl Zipf {
    fn new() -> Zipf {
        let sums = (1..=1_000_000).scan(0.0, |sum, rank| {
            *sum += f64::from(rank).powf(-0.9);
            Some(*sum)
        });
        Zipf {
            cumulative_weights: sums.collect(),
            random: 0x5eed,
        }
    }

    fn sample(&mut self, count: usize) -> Vec<String> {
        let weights = &self.cumulative_weights;
        let draw = |_| {
            // xorshift64 (Marsaglia 2003).
            self.random ^= self.random << 13;
            self.random ^= self.random >> 7;
            self.random ^= self.random << 17;
            let point = self.random as f64 / u64::MAX as f64 * weights[weights.len() - 1];
            format!("key:{}", weights.partition_point(|sum| *sum < point))
        };
        (0..count).map(draw).collect()
    }
}
