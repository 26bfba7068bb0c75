//! Runs nodes under a cgroup memory limit, as in a container. The kernel kills any node that
//! exceeds the limit.

use std::fs;
use std::io::{Read, Write};
use std::iter;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use serde_json::json;
use shoal_kit::http::{self, Response};
use shoal_kit::node::{Node, key_path, memory_limit_mib};
use shoal_kit::process::{WAIT_TIMEOUT, binary, poll};
use shoal_kit::resp::Client;

const MIB: usize = 1 << 20;
/// Four times the default of a container of 128 MiB.
const LARGE_VALUES: &str = "--max-value-size=8MiB";
/// Approximate memory overhead of an entry, excluding its value.
const OVERHEAD_BYTES: usize = 100;
/// Maximum number of operations in a batch.
const BATCH: usize = 1000;
/// How many writes a single client sends at the end, for each node. They refill the memory that the
/// store gave up for the frames of the concurrent writes.
const REFILL_REQUESTS: usize = 8;

/// A cgroup. It is removed on drop if all of its processes have exited.
pub(crate) struct Cgroup {
    dir: PathBuf,
    limit: &'static str,
    peak: &'static str,
}

impl Cgroup {
    /// Creates a cgroup with an optional memory limit, in bytes.
    pub(crate) fn new(name: &str, bytes: Option<usize>) -> Cgroup {
        let version_1 = Path::new("/sys/fs/cgroup/memory");
        let (parent, limit, peak) = match version_1.exists() {
            true => (
                version_1,
                "memory.limit_in_bytes",
                "memory.max_usage_in_bytes",
            ),
            false => (Path::new("/sys/fs/cgroup"), "memory.max", "memory.peak"),
        };
        let dir = parent.join(format!("shoal-{name}-{}", std::process::id()));
        fs::create_dir(&dir).expect("cgroup should be created");
        let cgroup = Cgroup { dir, limit, peak };
        if let Some(bytes) = bytes {
            cgroup.set_limit(bytes);
        }
        cgroup
    }

    fn set_limit(&self, bytes: usize) {
        fs::write(self.dir.join(self.limit), bytes.to_string())
            .expect("memory limit should be set");
    }

    /// Starts a node in this cgroup.
    pub(crate) fn start(&self, id: &str, flags: &[&str]) -> Node {
        let dir = self.dir.to_str().expect("cgroup path should be UTF-8");
        let command = [
            "sh",
            "-c",
            r#"echo $$ >"$0/cgroup.procs" && exec "$@""#,
            dir,
            &binary(),
        ];
        Node::start_with_command(&command, id, ([127, 0, 0, 1], 0).into(), flags)
    }

    /// Returns the peak memory usage of the cgroup.
    pub(crate) fn peak_bytes(&self) -> usize {
        let text = fs::read_to_string(self.dir.join(self.peak))
            .expect("peak memory usage should be readable");
        text.trim()
            .parse()
            .expect("peak memory usage should be a number")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Ignore the error: removal fails if the cgroup still contains a process, for example after
        // a failed test.
        let _ = fs::remove_dir(&self.dir);
    }
}

/// A workload that writes more data than the cluster can hold, and reads each value back from a
/// different node.
struct Workload<'a> {
    nodes: usize,
    /// The memory limit of each node's cgroup.
    limit_mib: Option<usize>,
    flags: &'a [&'a str],
    value_bytes: usize,
    /// The target size of one request. Values smaller than this are batched until the request
    /// reaches this size.
    request_bytes: usize,
    writers: usize,
    /// The total amount of data written to the cluster.
    sent_mib: usize,
    /// If set, the requests from this number on all use the keys of the first request.
    hot_from: Option<usize>,
}

/// The measurements from one workload run.
#[derive(Default)]
struct Outcome {
    /// The highest peak memory usage of any node, as reported by its cgroup.
    peak_mib: usize,
    /// The total size of the values, without per-entry overhead. The mean of the nodes: with few
    /// values, chance leaves one node well below its limit while the other owners evict.
    held_bytes: usize,
    /// The reported store size, including per-entry overhead. The mean of the nodes.
    counted_mib: usize,
    refused: usize,
    killed: usize,
    /// The estimated maximum memory usage of the process, taken from the first node's startup log.
    estimate_mib: usize,
}

impl Workload<'_> {
    fn run(&self) -> Outcome {
        let cgroups: Vec<Cgroup> = (1..=self.nodes)
            .map(|number| {
                Cgroup::new(
                    &format!("memory-{number}"),
                    self.limit_mib.map(|mib| mib * MIB),
                )
            })
            .collect();

        let mut nodes: Vec<Node> = Vec::new();
        for (number, cgroup) in cgroups.iter().enumerate() {
            let first = nodes.first().map(|node| node.address.to_string());
            let join = first.iter().flat_map(|address| ["--join", address]);
            let flags: Vec<&str> = self.flags.iter().copied().chain(join).collect();
            nodes.push(cgroup.start(&format!("n{}", number + 1), &flags));
        }

        let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
        let has_all = |node: &Node| {
            node.view()
                .is_some_and(|view| view.members.len() == self.nodes)
        };
        let formed = poll(WAIT_TIMEOUT, || {
            nodes.iter().all(|node| has_all(node) && node.is_ready())
        });
        assert!(formed, "cluster should form");

        let refused = self.fill(&addresses);
        if self.value_bytes < OVERHEAD_BYTES {
            // Each of these values displaces about 28,000 entries at once.
            Workload {
                value_bytes: 3 * MIB,
                sent_mib: 0,
                ..*self
            }
            .fill(&addresses);
            Workload {
                sent_mib: 20,
                ..*self
            }
            .fill(&addresses);
        }

        let estimate_mib = memory_limit_mib(&nodes[0].log().text());
        let mut outcome = Outcome {
            refused,
            estimate_mib,
            ..Outcome::default()
        };
        for (node, cgroup) in nodes.iter_mut().zip(&cgroups) {
            outcome.peak_mib = outcome.peak_mib.max(cgroup.peak_bytes() / MIB);
            if node.process().exit_status().is_some() {
                outcome.killed += 1;
                continue;
            }
            let stats = &node.get("/api/v1/stats").expect(200)["cache_stats"];
            let stat = |name| stats[name].as_u64().expect("statistic should be a number") as usize;
            outcome.held_bytes += stat("total_Size") * self.value_bytes;
            outcome.counted_mib += stat("total_bytes") / MIB;
            node.process().kill();
        }

        outcome.held_bytes /= self.nodes;
        outcome.counted_mib /= self.nodes;
        outcome
    }

    /// Writes more data than the cluster can hold. Returns the number of requests rejected
    /// with 503.
    fn fill(&self, nodes: &[SocketAddr]) -> usize {
        let value = "v".repeat(self.value_bytes);
        let batch_size = (self.request_bytes / (self.value_bytes + OVERHEAD_BYTES)).clamp(1, BATCH);
        let requests = self.sent_mib * MIB / batch_size / (self.value_bytes + OVERHEAD_BYTES);
        let (next, refused) = (AtomicUsize::new(0), AtomicUsize::new(0));

        let send = |node: usize, method: &str, path: &str, body: &[u8]| {
            let to = nodes[node % nodes.len()];
            // Retry on 503, and ignore I/O errors. An I/O error means that the node was killed, and
            // `Outcome::killed` already counts that.
            while let Ok(Response { status: 503, .. }) = http::request(to, method, path, &[], body)
            {
                refused.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(10));
            }
        };

        let write_until = |end: usize| {
            let numbers = iter::from_fn(|| Some(next.fetch_add(1, Ordering::Relaxed)));
            for number in numbers.take_while(|number| *number < end) {
                let key = if self.hot_from.is_some_and(|first| number >= first) {
                    0
                } else {
                    number
                };

                if batch_size == 1 {
                    let path = key_path(&key.to_string());
                    send(number, "PUT", &path, value.as_bytes());
                    send(number + 1, "GET", &path, b"");
                    continue;
                }

                let batch = |operation: &dyn Fn(String) -> serde_json::Value| {
                    let operations: Vec<_> = (0..batch_size)
                        .map(|index| operation(format!("{key}-{index}")))
                        .collect();
                    json!({"operations": operations}).to_string()
                };
                let puts = batch(&|key| json!({"op": "put", "key": key, "value": value}));
                send(number, "POST", "/api/v1/batch", puts.as_bytes());
                let gets = batch(&|key| json!({"op": "get", "key": key}));
                send(number + 1, "POST", "/api/v1/batch", gets.as_bytes());
            }
        };

        thread::scope(|scope| {
            for _ in 0..self.writers {
                scope.spawn(|| write_until(requests));
            }
        });
        write_until(next.load(Ordering::Relaxed) + REFILL_REQUESTS * nodes.len());
        refused.into_inner()
    }
}

fn print_header() {
    println!(
        "\n nodes  limit MiB  value B  request B  writers  peak MiB  estimate  values MiB  counted MiB  refused  killed"
    );
}

fn run(workload: &Workload) -> Outcome {
    let outcome = workload.run();
    let Outcome {
        peak_mib,
        held_bytes,
        counted_mib,
        refused,
        killed,
        estimate_mib,
    } = outcome;

    let held_mib = held_bytes as f64 / MIB as f64;
    let Workload {
        nodes,
        limit_mib,
        value_bytes,
        request_bytes,
        writers,
        ..
    } = workload;
    let limit = limit_mib.map_or("-".to_string(), |mib| mib.to_string());
    println!(
        "{nodes:>6}{limit:>11}{value_bytes:>9}{request_bytes:>11}{writers:>9}{peak_mib:>10}{estimate_mib:>10}{held_mib:>12.1}{counted_mib:>13}{refused:>9}{killed:>8}"
    );
    outcome
}

#[test]
fn default_config_fits_and_uses_the_container_memory_limit() {
    const LIMIT_MIB: usize = 128;
    /// The store must fill at least this percentage of the memory limit.
    const MIN_USED_PERCENT: usize = 54;
    /// The maximum number of rejected requests. The run with three nodes and one-byte values sends
    /// about ten times this many.
    ///
    /// This limit guards against a past bug. Full nodes spent all their time syncing a few missed
    /// writes, became overloaded, and rejected client requests.
    const MAX_REFUSED: usize = 600;

    print_header();
    let mut failures = Vec::new();
    for nodes in [1, 3] {
        for (value_bytes, request_bytes) in [
            (1, MIB),
            (1000, MIB),
            (20_000, 6 * MIB),
            (MIB, MIB),
            (7 * MIB, MIB),
        ] {
            // Write enough to overfill the cluster. Three nodes hold only 1.5 times as much as one
            // node, because each value is stored twice.
            let sent_mib = if nodes == 1 { 160 } else { 280 };
            let limit_mib = Some(LIMIT_MIB);
            let workload = Workload {
                nodes,
                limit_mib,
                flags: if value_bytes > MIB || request_bytes > MIB {
                    &[LARGE_VALUES]
                } else {
                    &[]
                },
                value_bytes,
                request_bytes,
                writers: 40,
                sent_mib,
                hot_from: None,
            };
            let Outcome {
                held_bytes,
                counted_mib,
                killed,
                refused,
                ..
            } = run(&workload);

            // Check that the store makes good use of the memory limit. Tiny entries are mostly
            // overhead, so use the store size that the node reports. For larger entries, sum the
            // value sizes, and add one value because a full store can have almost that much space
            // left. In a cluster, an eviction at either owner frees a value at both, in each of the
            // two shards.
            let free_values = if nodes == 1 { 1 } else { 4 };
            let used = if value_bytes < OVERHEAD_BYTES {
                counted_mib * MIB
            } else {
                held_bytes + free_values * value_bytes
            };
            if killed > 0
                || used * 100 < LIMIT_MIB * MIB * MIN_USED_PERCENT
                || refused > MAX_REFUSED
            {
                failures.push((nodes, value_bytes));
            }
        }
    }

    assert!(
        failures.is_empty(),
        "node was killed, used less than {MIN_USED_PERCENT}% of its limit, or was overloaded for (nodes, value size) in {failures:?}"
    );
}

/// Each peer has its own budget for requests, so what the owners of a hot key are sent at once
/// grows with the cluster.
#[test]
fn full_node_survives_large_writes_from_all_peers_in_a_container() {
    print_header();
    for (value_bytes, writers, policy) in [
        (7 * MIB, 40, "allkeys-lru"),
        (7 * MIB, 40, "volatile-lru"),
        (60_000, 800, "allkeys-lru"),
    ] {
        let Outcome { killed, .. } = run(&Workload {
            nodes: 10,
            limit_mib: Some(128),
            flags: &["--eviction-policy", policy, LARGE_VALUES],
            value_bytes,
            request_bytes: value_bytes,
            writers,
            sent_mib: 1000,
            hot_from: Some(500 * MIB / value_bytes),
        });
        assert_eq!(killed, 0);
    }
}

#[test]
fn full_node_survives_connection_flood_in_a_container() {
    const LIMIT_MIB: usize = 128;
    /// The number of connections to open. It exceeds the node's connection limit.
    const CONNECTIONS: usize = 8192;

    let files = format!("--nofile={}", 2 * CONNECTIONS);
    let raised = Command::new("prlimit")
        .args(["--pid", &std::process::id().to_string(), &files])
        .status();
    assert!(raised.expect("prlimit should run").success());

    let cgroup = Cgroup::new("connections", Some(LIMIT_MIB * MIB));
    let node = cgroup.start("n1", &["--max-connections-per-address", "8192"]);
    let full = Workload {
        nodes: 1,
        limit_mib: None,
        flags: &[],
        value_bytes: 1000,
        request_bytes: MIB,
        writers: 4,
        sent_mib: LIMIT_MIB,
        hot_from: None,
    };
    full.fill(&[node.address]);

    // Send a large header to maximize memory usage. The HTTP parser keeps its buffer until the
    // connection closes.
    let request = format!(
        "GET /livez HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n",
        "x".repeat(15_000)
    );
    let connections: Vec<_> = (0..CONNECTIONS)
        .map_while(|_| {
            let mut stream = http::connect(node.address).ok()?;
            // Ignore I/O errors. They are expected, because the node closes any connection that
            // exceeds its connection limit.
            let _ = stream
                .write_all(request.as_bytes())
                .and_then(|()| stream.read(&mut [0; 1000]));
            Some(stream)
        })
        .collect();

    println!(
        "{} connections, peak memory {} MiB",
        connections.len(),
        cgroup.peak_bytes() / MIB
    );
    assert_eq!(connections.len(), CONNECTIONS, "the node was killed");
    assert_eq!(node.get("/livez").status, 200);
}

#[test]
fn peak_memory_stays_within_the_startup_estimate() {
    print_header();
    for (nodes, writers) in [(1, 16), (3, 16), (3, 40)] {
        let flags = &["--max-memory", "64MiB"];
        let (value_bytes, request_bytes) = (7 * MIB, MIB);
        let workload = Workload {
            nodes,
            limit_mib: None,
            flags,
            value_bytes,
            request_bytes,
            writers,
            sent_mib: 600,
            hot_from: None,
        };
        let Outcome {
            peak_mib,
            estimate_mib,
            ..
        } = run(&workload);
        assert!(peak_mib <= estimate_mib);
    }
}

#[test]
fn store_follows_the_memory_limit_of_its_container() {
    let cgroup = Cgroup::new("resize", Some(256 * MIB));
    let node = cgroup.start("n1", &[]);
    for (limit_mib, store_mib) in [(512, 321), (128, 80)] {
        cgroup.set_limit(limit_mib * MIB);
        let actual_mib = || node.metric("shoal_store_max_bytes") as usize / MIB;
        assert!(
            poll(WAIT_TIMEOUT, || actual_mib() == store_mib),
            "{} MiB",
            actual_mib()
        );
    }
}

#[test]
fn busy_subscriber_of_many_channels_gets_a_whole_burst() {
    let cgroup = Cgroup::new("subscriber", Some(512 * MIB));
    let node = cgroup.start("n1", &[]);
    assert!(poll(WAIT_TIMEOUT, || node.is_ready()));

    let channel = |number: usize| format!("user:{:015}", number % 100_000);
    let mut subscriber = Client::connect(node.address);
    for names in Vec::from_iter((0..100_000).map(channel)).chunks(1000) {
        subscriber.send(format!("SUBSCRIBE {}\r\n", names.join(" ")).as_bytes());
        for name in names {
            assert_eq!(subscriber.reply().array()[1].text(), name);
        }
    }

    let mut publisher = Client::connect(node.address);
    let burst = Vec::from_iter(
        (0..150_000).map(|number| format!("PUBLISH {} {number:024}", channel(number))),
    );
    for commands in burst.chunks(1000) {
        publisher.set_up(commands);
    }

    for number in 0..150_000 {
        assert_eq!(
            subscriber.reply().array()[2].text(),
            format!("{number:024}")
        );
    }
}
