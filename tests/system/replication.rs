//! Replication with two replicas: what clients see while an owner crashes, stalls, or restarts
//! empty.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use shoal_kit::full::SetOnDrop;

use crate::cluster::Cluster;
use crate::node::{Node, key_path};
use crate::process::WAIT_TIMEOUT;
use crate::timing::{Timing, with_timing};

const KEYS: usize = 300;
/// The request deadline plus slack for a busy machine.
const MAX_LATENCY: Duration = Duration::from_millis(2500);

fn key(number: usize) -> String {
    format!("copied:{number}")
}

fn fill(node: &Node) {
    for number in 0..KEYS {
        node.put(&key(number), "0");
    }
}

/// Returns the owners that currently hold `key`.
fn holders(node: &Node, key: &str) -> BTreeSet<String> {
    let located = node.get(&format!("/admin/locate/{key}")).expect(200);
    let owners = located["owners"]
        .as_array()
        .expect("owners should be an array")
        .iter();
    let holding = owners.filter(|owner| owner["holds"] == true);
    holding
        .map(|owner| {
            owner["node_id"]
                .as_str()
                .expect("ID should be present")
                .to_string()
        })
        .collect()
}

/// Returns `count` keys that are owned by n1 and n2, in either order.
fn keys_owned_by_n1_and_n2(cluster: &Cluster, count: usize) -> Vec<String> {
    let is_theirs = |key: &String| !cluster.owners_of(key).contains(&"n3".to_owned());
    let keys: Vec<_> = (0..1000)
        .map(|index| format!("key-{index}"))
        .filter(is_theirs)
        .take(count)
        .collect();
    assert_eq!(keys.len(), count);
    keys
}

/// Waits until the running nodes agree on the ring and are in sync.
fn wait_until_replicated(cluster: &Cluster) {
    cluster.wait_until("every key has two replicas", WAIT_TIMEOUT, || {
        cluster.is_replicated()
            && (0..KEYS).step_by(10).all(|number| {
                cluster
                    .running()
                    .next()
                    .is_some_and(|node| holders(node, &key(number)).len() == 2)
            })
    });
}

with_timing!(owner_crash_fails_no_request_and_loses_no_value);
fn owner_crash_fails_no_request_and_loses_no_value(timing: Timing) {
    let mut cluster = Cluster::start(4);
    fill(&cluster[1]);
    let _heavy = crate::run_as_heavy();
    let survivors = [cluster[1].address, cluster[2].address, cluster[4].address];

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients: Vec<_> = survivors
            .into_iter()
            .enumerate()
            .map(|(client, address)| {
                let stop = &stop;
                scope.spawn(move || {
                    let mut written = vec![0; KEYS];
                    for turn in 0.. {
                        if stop.load(Ordering::Relaxed) {
                            return (turn, written);
                        }

                        // Each client uses a disjoint set of keys, so every read has a single
                        // expected value.
                        let number = (turn * 3 + client) % KEYS;
                        let sent_at = Instant::now();
                        if turn % 4 == 0 {
                            written[number] += 1;
                            let body = json!({"value": written[number].to_string()}).to_string();
                            let headers = [("content-type", "application/json")];
                            let path = key_path(&key(number));
                            let put = crate::http::request(
                                address,
                                "PUT",
                                &path,
                                &headers,
                                body.as_bytes(),
                            );
                            put.expect("node should respond").expect(200);
                        } else {
                            let read = crate::http::request(
                                address,
                                "GET",
                                &key_path(&key(number)),
                                &[],
                                b"",
                            );
                            let value =
                                read.expect("node should respond").expect(200)["value"].clone();
                            assert_eq!(value, written[number].to_string(), "{}", key(number));
                        }
                        timing.assert_below(sent_at.elapsed(), MAX_LATENCY);
                    }
                    unreachable!("the loop only exits by returning");
                })
            })
            .collect();

        // The guard stops the clients even if an assertion fails.
        let stop_guard = SetOnDrop(&stop);
        std::thread::sleep(Duration::from_millis(500));
        cluster.kill(3);
        cluster.wait_until("the survivors declare n3 dead", WAIT_TIMEOUT, || {
            cluster.agrees_on(&[
                ("n1", "healthy"),
                ("n2", "healthy"),
                ("n3", "unhealthy"),
                ("n4", "healthy"),
            ])
        });

        drop(stop_guard);
        for client in clients {
            let (turns, written) = client.join().expect("no request should fail");
            assert!(
                turns > 100 || timing == Timing::Unchecked,
                "{turns} requests"
            );
            for (number, count) in written.iter().enumerate().filter(|(_, count)| **count > 0) {
                assert_eq!(cluster[2].value(&key(number)), Some(count.to_string()));
            }
        }
    });

    wait_until_replicated(&cluster);
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn owner_crash_delays_writes_by_one_lease_at_most() {
    let mut cluster = Cluster::start(3);
    let keys = keys_owned_by_n1_and_n2(&cluster, 40);
    for key in &keys {
        cluster[1].put(key, "before");
    }

    cluster.kill(2);
    let killed = Instant::now();
    let latencies: Vec<_> = keys
        .iter()
        .map(|key| {
            let sent_at = Instant::now();
            cluster[1].put(key, "after");
            sent_at.elapsed()
        })
        .collect();

    // n2's read lease outlives the crash by up to 600 ms, and writes wait for the lease to expire.
    // The rest of the time limit is slack for a busy machine.
    assert!(
        killed.elapsed() < Duration::from_millis(1500),
        "all writes took {latencies:?}"
    );

    // The lease expires only once, so at most one write should be slow. Ignore delays of up to 300
    // ms, because a busy machine can cause those.
    let waited = latencies
        .iter()
        .filter(|time| **time > Duration::from_millis(300))
        .count();
    assert!(waited <= 1, "{latencies:?}");
    for key in &keys {
        assert_eq!(cluster[3].value(key).as_deref(), Some("after"), "{key}");
    }
}

with_timing!(write_missed_by_a_paused_owner_is_degraded_and_never_read_stale);
fn write_missed_by_a_paused_owner_is_degraded_and_never_read_stale(timing: Timing) {
    let mut cluster = Cluster::start(3);
    fill(&cluster[1]);

    cluster.stop(2);
    let mut degraded = 0;
    for number in 0..KEYS {
        let sent_at = Instant::now();
        let response = if number % 3 == 0 {
            cluster[3]
                .request("DELETE", &key_path(&key(number)), &[], b"")
                .expect(200)
        } else {
            cluster[1]
                .put_json(&key(number), &json!({"value": "1"}))
                .expect(200)
        };
        timing.assert_below(sent_at.elapsed(), MAX_LATENCY);
        if response["degraded"] == true {
            degraded += 1;
        }
    }
    assert!(
        degraded > 0,
        "no write was degraded while an owner was paused"
    );

    cluster.resume(2);
    // Read immediately, while the resumed node still has its stale state.
    for number in 0..KEYS {
        let expected = (number % 3 != 0).then(|| "1".to_string());
        assert_eq!(
            cluster[2].value(&key(number)),
            expected,
            "{} at the resumed node",
            key(number)
        );
    }

    cluster.wait_until("all nodes are in sync", WAIT_TIMEOUT, || {
        cluster.is_converged() && cluster.is_replicated()
    });
    for number in 0..KEYS {
        assert_eq!(
            holders(&cluster[1], &key(number)).len(),
            if number % 3 == 0 { 0 } else { 2 }
        );
    }
}

#[test]
fn restarted_node_is_refilled_and_misses_no_key() {
    let mut cluster = Cluster::start(3);
    fill(&cluster[1]);

    cluster.kill(2);
    cluster.restart(2);
    // n2 serves no requests until it has rejoined. After that, every read must be a hit.
    cluster.wait_until("n2 is admitted", WAIT_TIMEOUT, || cluster[2].is_healthy());
    for number in 0..KEYS {
        assert_eq!(
            cluster[2].value(&key(number)).as_deref(),
            Some("0"),
            "{}",
            key(number)
        );
    }

    wait_until_replicated(&cluster);
    cluster.wait_until("all three nodes share one ring again", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });

    cluster[2].put("afterwards", "value");
    assert!(
        [1, 3]
            .iter()
            .all(|number| cluster[*number].value("afterwards").as_deref() == Some("value"))
    );

    let held = cluster[2].get("/api/v1/stats").expect(200)["cache_stats"]["total_Size"].as_u64();
    assert!(
        held.is_some_and(|held| held > KEYS as u64 / 2),
        "n2 holds {held:?} of {KEYS} keys, expected about 200"
    );
}

#[test]
fn rebalance_of_a_balanced_cluster_moves_nothing() {
    let cluster = Cluster::start(2);
    fill(&cluster[1]);
    let elections = cluster[1].metric("shoal_elections_total");
    let done = cluster[1]
        .post("/admin/cluster/rebalance", &json!({}))
        .expect(200);
    assert_eq!(done["message"], "rebalance completed");
    assert_eq!(done["moved"]["keys"], 0);
    assert_eq!(cluster[1].metric("shoal_elections_total"), elections);
}

with_timing!(second_signal_aborts_graceful_shutdown);
fn second_signal_aborts_graceful_shutdown(timing: Timing) {
    let mut cluster = Cluster::start_with(2, &["--stop-delay=5m"]);
    fill(&cluster[1]);
    cluster.request_shutdown(2);
    let health = |cluster: &Cluster| cluster[2].get("/api/v1/health").status;
    cluster.wait_until("n2 reports that it is stopping", WAIT_TIMEOUT, || {
        health(&cluster) == 503
    });
    // Within a second, it would count as the same signal.
    std::thread::sleep(Duration::from_millis(1200));
    let sent_at = Instant::now();
    while cluster.node(2).process().exit_status().is_none() && sent_at.elapsed() < WAIT_TIMEOUT {
        cluster.request_shutdown(2);
        std::thread::sleep(Duration::from_millis(50));
    }
    let status = cluster.wait_for_exit(2);
    assert_eq!(status.code(), Some(1));
    timing.assert_below(sent_at.elapsed(), Duration::from_millis(700));
}
