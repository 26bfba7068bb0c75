//! Handoff and rebalancing: nodes join and leave while thousands of keys are stored and read.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;

use crate::cluster::{Cluster, DRAIN_FULLY};
use crate::http;
use crate::node::{Node, batch, key_path};
use crate::process::WAIT_TIMEOUT;
use crate::timing::{Timing, with_timing};

const KEYS: usize = 3000;
/// The maximum number of operations that the API accepts in a batch.
const BATCH: usize = 1000;

/// Reads keys in a loop on a background thread, using the batch API.
pub(crate) struct Reader {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(usize, Vec<String>)>,
}

impl Reader {
    pub(crate) fn start(address: SocketAddr, pairs: Vec<(String, String)>) -> Reader {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_requested = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let (mut reads, mut failures) = (0, Vec::new());
            // Complete at least one full pass, even if stopped immediately.
            for chunk in pairs.chunks(250).cycle() {
                if reads >= pairs.len() && stop_requested.load(Ordering::Relaxed) {
                    break;
                }
                match read_all(address, chunk) {
                    Ok(wrong) => failures.extend(wrong),
                    Err(error) => failures.push(error.to_string()),
                }
                reads += chunk.len();
            }
            (reads, failures)
        });
        Reader { stop, thread }
    }

    /// Stops the reader. Returns the number of reads, and a list of all errors and unexpected
    /// results.
    pub(crate) fn finish(self) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("reader should not panic")
    }
}

fn read_all(address: SocketAddr, pairs: &[(String, String)]) -> std::io::Result<Vec<String>> {
    let mut failures = Vec::new();
    for chunk in pairs.chunks(BATCH) {
        let gets: Vec<_> = chunk
            .iter()
            .map(|(key, _)| json!({"op": "get", "key": key}))
            .collect();
        let results = batch(address, &gets)?;
        assert_eq!(results.len(), chunk.len());
        let wrong = results
            .iter()
            .zip(chunk)
            .filter(|(result, (_, value))| result["value"] != **value);
        failures.extend(wrong.map(|(result, _)| result.to_string()));
    }
    Ok(failures)
}

fn write_all(node: &Node, pairs: &[(String, String)]) {
    for chunk in pairs.chunks(BATCH) {
        let puts: Vec<_> = chunk
            .iter()
            .map(|(key, value)| json!({"op": "put", "key": key, "value": value}))
            .collect();
        let results = batch(node.address, &puts).expect("node should respond");
        assert!(
            results.iter().all(|result| result["status"] == 200),
            "{results:?}"
        );
    }
}

fn pairs(count: usize) -> Vec<(String, String)> {
    (0..count)
        .map(|index| (format!("moving:{index}"), format!("value {index}")))
        .collect()
}

fn moved_keys(node: &Node) -> u64 {
    node.get("/admin/metrics").expect(200)["migration_stats"]["MigratedKeys"]
        .as_u64()
        .expect("counter should be present")
}

#[test]
fn keys_stay_readable_while_a_node_joins() {
    let _heavy = crate::run_with_all_slots();
    let pairs = pairs(KEYS);
    let mut cluster = Cluster::start(3);
    write_all(&cluster[1], &pairs);

    let readers = [1, 3].map(|number| Reader::start(cluster[number].address, pairs.clone()));
    let newcomer = cluster.add(&[]);
    cluster.wait_until("the new node joins", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
    let newcomer_reader = Reader::start(cluster[newcomer].address, pairs.clone());
    cluster.wait_until(
        "the new node receives a share of the keys",
        WAIT_TIMEOUT,
        || {
            let held = cluster[newcomer].get("/api/v1/stats").expect(200);
            held["cache_stats"]["total_Size"]
                .as_u64()
                .is_some_and(|held| held > KEYS as u64 / 5)
        },
    );

    for reader in readers.into_iter().chain([newcomer_reader]) {
        let (reads, failures) = reader.finish();
        assert!(
            failures.is_empty(),
            "{} of {reads} reads failed, first: {:?}",
            failures.len(),
            failures.first()
        );
    }

    for node in cluster.running() {
        assert_eq!(
            read_all(node.address, &pairs).expect("node should respond"),
            Vec::<String>::new(),
            "at {}",
            node.id
        );
    }

    let moved: u64 = [1, 2, 3]
        .map(|number| moved_keys(&cluster[number]))
        .iter()
        .sum();
    assert!(
        moved > KEYS as u64 / 5,
        "the nodes report {moved} moved keys"
    );
}

#[test]
fn no_key_is_lost_when_three_of_five_nodes_leave_concurrently() {
    let pairs = pairs(2000);
    let mut cluster = Cluster::start_with(5, &[DRAIN_FULLY]);
    let _heavy = crate::run_as_heavy();
    write_all(&cluster[1], &pairs);

    let leavers = [1, 3, 5];
    for number in leavers {
        cluster.request_shutdown(number);
    }
    for number in leavers {
        assert!(
            cluster.wait_for_exit(number).success(),
            "{}",
            cluster[number].log().tail(8)
        );
    }

    for number in [2, 4] {
        let wrong = read_all(cluster[number].address, &pairs).expect("node should respond");
        assert!(
            wrong.is_empty(),
            "{} of {} reads failed at n{number}, first: {:?}",
            wrong.len(),
            pairs.len(),
            wrong[0]
        );
    }
}

with_timing!(rebalance_waits_for_handoff_and_reports_moved_keys);
fn rebalance_waits_for_handoff_and_reports_moved_keys(timing: Timing) {
    let mut cluster = Cluster::start_with(1, &["--copies", "1"]);
    let pairs = pairs(50);
    write_all(&cluster[1], &pairs);

    cluster.add(&["--copies", "1"]);
    cluster.wait_until("n2 is in n1's ring", WAIT_TIMEOUT, || {
        cluster[1]
            .view()
            .is_some_and(|view| view.healthy().len() == 2 && view.is_settled())
    });

    let report = cluster[1]
        .request("POST", "/admin/cluster/rebalance", &[], b"")
        .expect(200);
    assert_eq!(report["message"], "rebalance completed");
    assert_eq!(report["node_id"], "n1");
    assert!(http::is_time(&report["timestamp"]), "{report}");

    let moved = Vec::from_iter(
        pairs
            .iter()
            .filter(|(key, _)| cluster.owners_of(key) == ["n2"]),
    );
    assert!(
        moved.len() > 5,
        "only {} of 50 keys belong to n2",
        moved.len()
    );
    // Background handoff may have moved some keys already.
    assert!(
        report["moved"]["keys"].as_u64() <= Some(moved.len() as u64),
        "{report}"
    );

    for (key, value) in &moved {
        assert_eq!(
            cluster[2]
                .get(&format!("/internal/cache/{key}"))
                .expect(200)["value"],
            **value,
            "{key}"
        );
    }

    let stats = cluster[1].get("/admin/metrics").expect(200)["migration_stats"].clone();
    assert_eq!(stats["MigratedKeys"], moved.len(), "{stats}");
    assert!(http::is_time(&stats["LastMigration"]), "{stats}");
    cluster.wait_until(
        "n1 drops the keys that it handed off",
        timing.timeout(Duration::from_secs(5)),
        || {
            cluster[1].get("/api/v1/stats").expect(200)["cache_stats"]["total_Size"]
                == pairs.len() - moved.len()
        },
    );
}

#[test]
fn node_joining_during_a_handoff_misses_no_key() {
    let flags = ["--copies", "1", DRAIN_FULLY];
    let mut cluster = Cluster::start_with(2, &flags);
    let value = vec![b'x'; 1 << 20];
    let paths: Vec<_> = (0..120)
        .map(|index| key_path(&format!("long:{index}")))
        .collect();
    for path in &paths {
        assert_eq!(cluster[1].request("PUT", path, &[], &value).status, 204);
    }

    // n2 holds about half of the keys, so its handoff takes much longer than the start of the new
    // node.
    cluster.request_shutdown(2);
    let newcomer = cluster.add(&flags);
    cluster.wait_until("the new node is ready", WAIT_TIMEOUT, || {
        cluster[newcomer].is_healthy()
    });

    let statuses: Vec<_> = paths
        .iter()
        .map(|path| cluster[newcomer].request("HEAD", path, &[], b"").status)
        .collect();
    assert!(statuses.iter().all(|status| *status == 200), "{statuses:?}");
    assert!(cluster.wait_for_exit(2).success());
}
