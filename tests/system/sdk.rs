//! Tests the Rust SDK against real clusters. The SDK must send requests directly to owners and hide
//! node failures from callers.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::json;
use shoal::client::{Client, ClientConfig, ClientError};

use crate::cluster::{Cluster, DRAIN_FULLY};
use crate::node::Node;
use crate::process::WAIT_TIMEOUT;
use crate::timing::{Timing, with_timing};
use crate::{run_as_heavy, run_with_all_slots};

const KEYS: usize = 500;

fn client_for(cluster: &Cluster) -> Client {
    Client::new(cluster.running().map(|node| node.address.to_string()))
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_results_keep_key_order_across_owners() {
    let cluster = Cluster::start(3);
    let client = client_for(&cluster);

    let keys: Vec<String> = (0..2500).map(|number| format!("key-{number}")).collect();
    let entries = keys.iter().map(|key| (key, format!("value of {key}")));
    for stored in client
        .batch_set(entries, Some(Duration::from_secs(600)))
        .await
    {
        stored.unwrap();
    }
    let binary = [0xff_u8, 0].as_slice();
    client
        .batch_set([("binary", binary)], None)
        .await
        .remove(0)
        .unwrap();

    let wanted = keys.iter().map(String::as_str).chain(["binary", "missing"]);
    let found: Vec<_> = client
        .batch_get(wanted)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    for (key, hit) in keys.iter().zip(&found) {
        let hit = hit.as_ref().unwrap();
        assert_eq!(hit.value, format!("value of {key}"));
        assert!(
            hit.ttl
                .is_some_and(|remaining| remaining > Duration::from_secs(500))
        );
    }
    assert_eq!(found[2500].as_ref().unwrap().value, binary);
    assert_eq!(found[2501], None);

    let removed = client
        .batch_delete(["key-0", "missing", &"k".repeat(20_000)])
        .await;
    assert_matches!(
        removed[..],
        [
            Ok(true),
            Ok(false),
            Err(ClientError::Refused { status: 400, .. })
        ]
    );
}

with_timing!(every_key_is_listed_once_while_the_ring_changes);
#[tokio::main]
async fn every_key_is_listed_once_while_the_ring_changes(timing: Timing) {
    let mut cluster = Cluster::start_with(3, timing.node_flags());
    let client = client_for(&cluster);
    let number = |number: usize| format!("{}-{number:04}", if number < 3000 { "a" } else { "b" });
    for stored in client
        .batch_set((0..4000).map(|index| (number(index), "value")), None)
        .await
    {
        stored.unwrap();
    }

    let (mut found, mut cursor, mut pages) = (Vec::new(), json!(0), 0);
    while !cursor.is_null() {
        let page = cluster[1]
            .get(&format!("/api/v1/keys?prefix=a-&limit=250&cursor={cursor}"))
            .expect(200);
        let keys = page["keys"].as_array().expect("field should be an array");
        assert!(keys.len() <= 250);
        found.extend(
            keys.iter()
                .map(|key| key.as_str().expect("key should be a string").to_string()),
        );

        (cursor, pages) = (page["cursor"].clone(), pages + 1);
        match pages {
            2 => drop(cluster.add(timing.node_flags())),
            6 => cluster.kill(2),
            _ => {}
        }
    }

    found.sort_unstable();
    assert_eq!(found, (0..3000).map(number).collect::<Vec<_>>());
    assert!(pages >= 12, "{pages}");

    let mut listed = Vec::new();
    let mut keys = client.keys("b-");
    while let Some(key) = keys.next().await.unwrap() {
        listed.push(key);
    }
    listed.sort_unstable();
    assert_eq!(listed, (3000..4000).map(number).collect::<Vec<_>>());
}

with_timing!(callers_share_a_single_connection_to_each_node);
#[tokio::main]
async fn callers_share_a_single_connection_to_each_node(timing: Timing) {
    let cluster = Cluster::start(3);
    let failed = Arc::new(Mutex::new(Vec::new()));
    let errors = failed.clone();
    let defaults = ClientConfig::default();
    let client = Client::with_config(ClientConfig {
        addresses: vec![cluster[1].address.to_string()],
        connections_per_node: 1,
        attempt_timeout: timing.timeout(defaults.attempt_timeout),
        call_timeout: timing.timeout(defaults.call_timeout),
        on_attempt: Some(Arc::new(move |attempt| {
            errors
                .lock()
                .expect("mutex should not be poisoned")
                .extend(attempt.error.map(ToString::to_string));
        })),
        ..defaults
    });

    for round in 0..20 {
        let keys = (0..100).map(|number| format!("key-{round}-{number}"));
        let missing =
            futures_util::future::join_all(keys.map(async |key| client.get(&key).await)).await;
        assert!(
            missing
                .into_iter()
                .all(|missing| missing.expect("get should succeed").is_none())
        );
    }

    assert_eq!(
        *failed.lock().expect("mutex should not be poisoned"),
        [""; 0]
    );
}

#[test]
fn requests_go_to_the_owner_of_their_key_once_the_ring_is_known() {
    let _heavy = run_with_all_slots();
    let cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().expect("runtime should start");
    let client = Client::new([cluster[1].address.to_string()]);

    let forwarded = || -> Vec<String> {
        let counts = |node: &Node| {
            let text = node.get("/metrics").text();
            let count = "shoal_operations_total{route=\"forwarded\"";
            text.lines()
                .find(|line| line.starts_with(count))
                .expect("counter should be present")
                .to_string()
        };
        cluster.running().map(counts).collect()
    };

    let put = client.put("key", "value").into_future();
    runtime.block_on(put).unwrap();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let before = forwarded();
        for number in 0..100 {
            let key = format!("key-{number}");
            runtime.block_on(client.get(&key)).unwrap();
        }
        if forwarded() == before {
            return;
        }
        assert!(Instant::now() < deadline, "requests are still forwarded");
    }
}

with_timing!(client_hides_crashes_pauses_restarts_and_joins);
fn client_hides_crashes_pauses_restarts_and_joins(timing: Timing) {
    // No change waits for the repair after the one before it.
    let mut cluster = Cluster::start_with(3, &[DRAIN_FULLY]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime should start");
    let client = client_for(&cluster);
    let _heavy = run_as_heavy();

    let (stop, calls) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicUsize::new(0)),
    );
    let callers: Vec<_> = (0..8)
        .map(|caller| {
            let (client, stop, calls) = (client.clone(), stop.clone(), calls.clone());
            runtime.spawn(async move {
                let mut slowest = Duration::ZERO;
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }

                    let (key, value) = (format!("{caller}-{}", number % KEYS), number.to_string());
                    let started = Instant::now();
                    client
                        .put(&key, value.clone())
                        .await
                        .expect("put should succeed");
                    let hit = client
                        .get(&key)
                        .await
                        .expect("get should succeed")
                        .expect("stored key should be found");
                    assert_eq!(hit.value, value);
                    slowest = slowest.max(started.elapsed());
                    calls.fetch_add(2, Ordering::Relaxed);
                }
                slowest
            })
        })
        .collect();

    // Each change must meet calls, however fast the cluster converges. A caller that has failed is
    // reported below.
    let settle = |cluster: &Cluster, what: &str, is_settled: &dyn Fn(&Cluster) -> bool| {
        cluster.wait_until(what, WAIT_TIMEOUT, || is_settled(cluster));
        let wanted = calls.load(Ordering::Relaxed) + 200;
        cluster.wait_until("the callers make progress", WAIT_TIMEOUT, || {
            calls.load(Ordering::Relaxed) > wanted
                || callers.iter().any(tokio::task::JoinHandle::is_finished)
        });
    };

    let without_second = [("n1", "healthy"), ("n2", "unhealthy"), ("n3", "healthy")];
    cluster.kill(2);
    settle(&cluster, "the other nodes declare n2 dead", &|cluster| {
        cluster.agrees_on(&without_second)
    });

    cluster.restart(2);
    settle(&cluster, "the node rejoins", &Cluster::is_converged);

    cluster.stop(2);
    settle(&cluster, "the other nodes declare n2 dead", &|cluster| {
        cluster.agrees_on(&without_second)
    });
    cluster.resume(2);
    settle(&cluster, "the resumed node rejoins", &Cluster::is_converged);

    cluster.add(&[]);
    settle(&cluster, "the new node joins", &Cluster::is_converged);
    cluster.terminate(1);
    settle(&cluster, "n1 leaves", &Cluster::is_converged);

    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        let slowest = runtime.block_on(caller).expect("no call should fail");
        timing.assert_below(slowest, Duration::from_secs(3));
    }
    assert!(calls.load(Ordering::Relaxed) > 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_misses_compute_the_value_once() {
    let cluster = Cluster::start(1);
    let client = client_for(&cluster);
    let computed = Arc::new(AtomicUsize::new(0));

    let callers: Vec<_> = (0..64)
        .map(|_| {
            let (client, computed) = (client.clone(), computed.clone());
            tokio::spawn(async move {
                let compute = async || {
                    computed.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    Ok::<_, ClientError>("value")
                };
                client
                    .get_or_insert_with("key", Duration::from_secs(60), compute)
                    .await
            })
        })
        .collect();

    for caller in callers {
        assert_eq!(caller.await.unwrap().unwrap(), "value");
    }
    assert_eq!(computed.load(Ordering::Relaxed), 1);
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "value");
}

#[tokio::test]
async fn value_is_computed_when_no_node_responds() {
    let config = ClientConfig {
        addresses: vec!["127.0.0.1:1".into()],
        call_timeout: Duration::from_millis(50),
        ..ClientConfig::default()
    };
    let compute = async || Ok::<_, ClientError>("value");
    let value = Client::with_config(config)
        .get_or_insert_with("key", None, compute)
        .await;
    assert_eq!(value.unwrap(), "value");
}
