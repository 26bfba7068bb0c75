//! Conditional requests, whether sent directly to an owner, forwarded by another node, or included in a
//! batch.

use std::thread;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::http::Response;
use crate::node::{Node, batch, key_path};
use crate::process::{WAIT_TIMEOUT, poll};

const JSON: (&str, &str) = ("content-type", "application/json");

fn put_if(node: &Node, key: &str, value: &str, condition: (&str, &str)) -> Response {
    let body = json!({"value": value}).to_string();
    node.request("PUT", &key_path(key), &[JSON, condition], body.as_bytes())
}

fn etag(response: &Response) -> String {
    response.header("etag").expect("response should have an ETag").to_string()
}

#[test]
fn conditional_writes_check_existence_and_version() {
    let cluster = Cluster::start(3);
    let _exclusive = crate::run_exclusively();
    for number in 0..6 {
        let key = format!("conditional {number}");
        for (node, expected) in [(1, 200), (2, 412), (3, 412)] {
            let response = put_if(&cluster[node], &key, "first", ("if-none-match", "*"));
            assert_eq!(response.status, expected, "{response:?}");
        }
        let refused = put_if(&cluster[2], &key, "other", ("if-none-match", "*"));
        assert_eq!(refused.json()["error"], "precondition_failed");
        let found = cluster[3].get(&key_path(&key));
        let version = etag(&found);
        assert_eq!(found.expect(200)["value"], "first");
        let second = put_if(&cluster[1], &key, "second", ("if-match", &version));
        assert_eq!(second.status, 200);
        assert_ne!(etag(&second), version);
        assert_eq!(put_if(&cluster[2], &key, "third", ("if-match", &version)).status, 412);
        let delete = |tag: &str| cluster[3].request("DELETE", &key_path(&key), &[("if-match", tag)], b"");
        assert_eq!(delete(&version).status, 412);
        for node in cluster.running() {
            assert_eq!(node.get(&key_path(&key)).expect(200)["value"], "second", "at {}", node.id);
        }
        assert_eq!(delete(&etag(&second)).status, 200);
        assert_eq!(put_if(&cluster[1], &key, "fourth", ("if-match", "*")).status, 412);
        assert_eq!(put_if(&cluster[1], &key, "fifth", ("if-none-match", "*")).status, 200);
    }
}

#[test]
fn lock_survives_eviction_at_its_primary() {
    let (cluster, lock) = lock_evicted_at_its_primary();
    assert_eq!(put_if(&cluster[1], &lock, "again", ("if-none-match", "*")).status, 412);
    assert_eq!(cluster[1].value(&lock).as_deref(), Some("held"));
}

#[test]
fn lock_evicted_by_one_owner_survives_a_ring_change() {
    let (mut cluster, lock) = lock_evicted_at_its_primary();
    cluster.add(&[]);
    cluster.wait_until("all nodes agree on the membership", WAIT_TIMEOUT, || cluster.is_converged());
    // Make the nodes compare their replicas now. They must not mistake n1's eviction of the lock for a delete
    // and remove n2's copy.
    for node in cluster.running() {
        node.request("POST", "/admin/cluster/rebalance", &[], b"").expect(200);
    }
    for node in cluster.running() {
        assert_eq!(put_if(node, &lock, "again", ("if-none-match", "*")).status, 412, "at {}", node.id);
        assert_eq!(node.value(&lock).as_deref(), Some("held"), "at {}", node.id);
    }
}

#[test]
fn evicted_keys_are_found_on_the_other_owner_while_a_member_is_down() {
    let mut cluster = Cluster::start_with(1, &["--max-memory", "1MiB", "--max-value-size", "64KiB"]);
    for _ in 2..=3 {
        cluster.add(&[]);
    }
    cluster.wait_until("all nodes agree on the membership", WAIT_TIMEOUT, || cluster.is_converged());
    cluster.kill(3);
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || cluster.is_replicated());
    // Write enough keys that n1, which has little memory, evicts some of them.
    let put = |number| json!({"op": "put", "key": format!("key-{number}"), "value": "x".repeat(200)});
    for first in (0..6000).step_by(1000) {
        batch(cluster[2].address, &(first..first + 1000).map(put).collect::<Vec<_>>())
            .expect("node should respond");
    }
    let is_evicted = |key: &String| cluster[1].get(&format!("/internal/cache/{key}")).status == 404;
    let evicted: Vec<_> =
        (0..6000).map(|number| format!("key-{number}")).filter(is_evicted).take(100).collect();
    assert_eq!(evicted.len(), 100);
    // A node that was away for longer than the others remember discards the entries that only it has; see
    // "Eviction" in `docs/guarantees.md`. n2's absence counts from its last lease request, which can be half a
    // second before the pause. On a fast machine, n1 evicts keys that were written more recently than that.
    cluster.wait_until("n1 remembers further back than n2's last lease", WAIT_TIMEOUT, || {
        cluster[1].metric("shoal_store_history_seconds") >= 2
    });
    // Pause n2 until it is declared dead. Meanwhile, write a new key to the slot of each evicted key. When n2
    // rejoins, n1 syncs those slots to n2. n2 must keep its copies of the keys that n1 evicted.
    let put = |key: &String| json!({"op": "put", "key": format!("{{{key}}}late"), "value": "late"});
    let (address, late) = (cluster[1].address, evicted.iter().map(put).collect::<Vec<_>>());
    cluster.stop(2);
    let writing = thread::spawn(move || batch(address, &late).is_ok());
    cluster.wait_until("n2 is declared dead", WAIT_TIMEOUT, || {
        cluster[1].view().is_some_and(|view| view.healthy() == ["n1"] && !view.has_suspect())
    });
    cluster.resume(2);
    assert!(writing.join().expect("thread should not panic"));
    cluster.wait_until("n2 catches up", WAIT_TIMEOUT, || cluster.is_replicated());
    assert_eq!(cluster[2].metric("shoal_discarded_entries_total"), 0);
    for key in evicted {
        for node in cluster.running() {
            // Only n2 has the key, so retry the read until n2 has fully rejoined. The conditional write needs
            // no retry, because it always waits for n2's response.
            assert!(poll(WAIT_TIMEOUT, || node.value(&key).is_some()), "{key} at {}", node.id);
            assert_eq!(
                put_if(node, &key, "again", ("if-none-match", "*")).status,
                412,
                "{key} at {}",
                node.id
            );
        }
    }
}

/// Starts two nodes and acquires a lock. Then writes filler values until n1, the primary for the lock's key,
/// evicts the lock. n2 has more memory and keeps its replica.
fn lock_evicted_at_its_primary() -> (Cluster, String) {
    let mut cluster = Cluster::start_with(1, &["--max-memory", "8MiB", "--max-value-size", "1MiB"]);
    cluster.add(&[]);
    cluster.wait_until("the two nodes form a cluster", WAIT_TIMEOUT, || cluster.is_converged());
    let (lock, filler) = (cluster.key_owned_by(1), "x".repeat(500_000));
    assert_eq!(put_if(&cluster[1], &lock, "held", ("if-none-match", "*")).status, 200);
    (0..30).for_each(|number| cluster[1].put(&format!("filler {number}"), &filler));
    let local_path = format!("/internal/cache/{lock}");
    assert_eq!((cluster[1].get(&local_path).status, cluster[2].get(&local_path).status), (404, 200));
    (cluster, lock)
}

#[test]
fn conditional_get_omits_an_unchanged_value() {
    let cluster = Cluster::start(2);
    cluster[1].put("cached", "value");
    let version = etag(&cluster[2].get(&key_path("cached")));
    for node in cluster.running() {
        let read = |name: &str, tag: &str| node.request("GET", &key_path("cached"), &[(name, tag)], b"");
        let unchanged = read("if-none-match", &version);
        assert_eq!((unchanged.status, unchanged.body.len()), (304, 0));
        assert_eq!(etag(&unchanged), version);
        assert_eq!(read("if-none-match", "\"other\"").status, 200);
        assert_eq!(read("if-match", &version).status, 200);
        assert_eq!(read("if-match", "\"other\"").status, 412);
        assert_eq!(read("if-none-match", "unquoted").status, 400);
    }
}

#[test]
fn concurrent_compare_and_swap_loses_no_update() {
    const CLIENTS: usize = 5;
    const STEPS: usize = 50;
    let cluster = Cluster::start(3);
    // Run exclusively. If an owner stalled for 100 ms on a busy machine, a conditional write could return an
    // "outcome unknown" error and fail this test.
    let _exclusive = crate::run_exclusively();
    cluster[1].put("counter", "0");
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let node = &cluster[1 + client % 3];
            scope.spawn(move || {
                for _ in 0..STEPS {
                    loop {
                        let read = node.get(&key_path("counter"));
                        let version = etag(&read);
                        let count: usize = read.expect(200)["value"].as_str().unwrap().parse().unwrap();
                        let written =
                            put_if(node, "counter", &(count + 1).to_string(), ("if-match", &version));
                        match written.status {
                            200 => break,
                            412 => {}
                            other => panic!("{other}: {written:?}"),
                        }
                    }
                }
            });
        }
    });
    let count = cluster[2].get(&key_path("counter")).expect(200)["value"].clone();
    assert_eq!(count, (CLIENTS * STEPS).to_string());
}

#[test]
fn batch_conditions_are_evaluated_independently() {
    let cluster = Cluster::start(3);
    let batch = |operations: Value| -> Vec<Value> {
        let response = cluster[1].post("/api/v1/batch", &json!({"operations": operations})).expect(200);
        response["results"].as_array().expect("results should be an array").clone()
    };
    let keys: Vec<String> = (0..9).map(|number| format!("batched {number}")).collect();
    let create: Vec<_> =
        keys.iter().map(|key| json!({"op": "put", "key": key, "value": "1", "if_none_match": "*"})).collect();
    let created = batch(json!(create));
    assert!(created.iter().all(|result| result["status"] == 200), "{created:?}");
    for result in batch(json!(create)) {
        assert_eq!([&result["status"], &result["error"]], [&json!(412), &json!("precondition_failed")]);
    }
    let update: Vec<_> = keys
        .iter()
        .zip(&created)
        .enumerate()
        .map(|(index, (key, result))| {
            let wanted = if index % 2 == 0 { result["etag"].clone() } else { json!("0") };
            json!({"op": "put", "key": key, "value": "2", "if_match": wanted})
        })
        .collect();
    for (index, result) in batch(json!(update)).iter().enumerate() {
        assert_eq!(result["status"], if index % 2 == 0 { 200 } else { 412 }, "{result}");
    }
    let gets: Vec<_> = keys.iter().map(|key| json!({"op": "get", "key": key})).collect();
    for (index, result) in batch(json!(gets)).iter().enumerate() {
        assert_eq!(result["value"], if index % 2 == 0 { "2" } else { "1" }, "{result}");
    }
    let bad =
        batch(json!([{"op": "get", "key": "a", "if_match": "*"}, {"op": "put", "key": "a", "value": "",
        "if_none_match": "x"}]));
    assert!(bad.iter().all(|result| result["status"] == 400), "{bad:?}");
}
