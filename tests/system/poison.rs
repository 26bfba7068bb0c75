//! Oversized values and metadata stored by one client must not affect other clients.

use serde_json::json;
use shoal_kit::resp::Client;

use crate::cluster::Cluster;
use crate::http;
use crate::node::{Node, batch, key_path};
use crate::process::WAIT_TIMEOUT;

/// The maximum length of a stored `Content-Type`.
const TYPE_BYTES: usize = 256;

/// Stores one-byte values in a single slot, each with a maximum-length `Content-Type`.
fn poison(node: &Node, count: usize) {
    let content_type = format!("a/{}", "x".repeat(TYPE_BYTES - 2));
    for key in poisoned(count) {
        let response = node.request(
            "PUT",
            &key_path(&key),
            &[("content-type", &content_type)],
            b"1",
        );
        assert_eq!(response.status, 204, "{}", response.text());
    }
}

fn poisoned(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|index| format!("{{x}}{index}"))
}

fn ordinary(count: usize) -> Vec<String> {
    (0..count)
        .map(|index| format!("ordinary:{index}"))
        .collect()
}

fn write_all(node: &Node, keys: &[String]) {
    for chunk in keys.chunks(1000) {
        let puts: Vec<_> = chunk
            .iter()
            .map(|key| json!({"op": "put", "key": key, "value": "v"}))
            .collect();
        let results = batch(node.address, &puts).expect("node should respond");
        assert!(
            results.iter().all(|result| result["status"] == 200),
            "{:?}",
            results.first()
        );
    }
}

/// Reads each key and returns the number of misses and errors.
fn lost(node: &Node, keys: &[String]) -> usize {
    let gets = |chunk: &[String]| -> Vec<_> {
        chunk
            .iter()
            .map(|key| json!({"op": "get", "key": key}))
            .collect()
    };
    let results = keys
        .chunks(1000)
        .flat_map(|chunk| batch(node.address, &gets(chunk)).expect("node should respond"));
    results
        .filter(|result| result["status"] != 200)
        .inspect(|result| eprintln!("{result}"))
        .count()
}

#[test]
fn long_content_types_lose_no_key_across_join_leave_and_crash() {
    let flags = ["--max-memory", "128MiB"];
    let mut cluster = Cluster::start_with(2, &flags);
    let keys = ordinary(3000);
    poison(&cluster[1], 300);
    write_all(&cluster[1], &keys);

    let third = cluster.add(&flags);
    cluster.wait_until("n3 is in sync", WAIT_TIMEOUT, || {
        cluster.is_converged() && cluster.is_replicated()
    });

    assert!(
        cluster.terminate(1).success(),
        "{}",
        cluster[1].log().tail(8)
    );
    cluster.wait_until(
        "all entries are fully replicated again",
        WAIT_TIMEOUT,
        || cluster.is_converged() && cluster.is_replicated(),
    );

    cluster.kill(2);
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || {
        cluster.agrees_on(&[("n2", "unhealthy"), ("n3", "healthy")])
    });

    assert_eq!(lost(&cluster[third], &keys), 0);
    assert_eq!(lost(&cluster[third], &poisoned(300).collect::<Vec<_>>()), 0);
    assert_eq!(cluster[third].metric("shoal_link_rejected_total"), 0);
}

#[test]
fn oversized_content_type_is_rejected_on_every_endpoint() {
    let cluster = Cluster::start(1);
    for path in [key_path("key"), "/internal/cache/key".into()] {
        for bytes in [257, 60_000] {
            let long = format!("a/{}", "x".repeat(bytes - 2));
            let response = cluster[1].request("PUT", &path, &[("content-type", &long)], b"1");
            let message = response.expect_error(400, "invalid_request");
            assert_eq!(
                message,
                format!("Content-Type too long: {bytes} bytes (limit 256)")
            );
        }

        let longest = format!("a/{}", "x".repeat(TYPE_BYTES - 2));
        assert_eq!(
            cluster[1]
                .request("PUT", &path, &[("content-type", &longest)], b"1")
                .status,
            204
        );
        let read = cluster[1].request("GET", &path, &[("accept", &longest)], b"");
        assert_eq!(
            (read.header("content-type"), &read.body[..]),
            (Some(&*longest), &b"1"[..])
        );
    }
}

#[test]
fn value_too_large_for_a_peer_does_not_block_sync() {
    let mut cluster = Cluster::default();
    cluster.add(&["--max-value-size", "64MiB", "--max-memory", "512MiB"]);
    let keys = ordinary(500);
    write_all(&cluster[1], &keys);

    // The frames that n2 accepts have no room for every message with this value.
    let long = vec![b'x'; 40 << 20];
    assert_eq!(
        cluster[1]
            .request("PUT", &key_path("long"), &[], &long)
            .status,
        204
    );

    cluster.add(&["--max-value-size", "1MiB"]);
    cluster.wait_until("n2 is in sync", WAIT_TIMEOUT, || {
        cluster.is_converged() && cluster.is_replicated()
    });
    let status_on_n2 = |key: &str| {
        cluster[2]
            .get(&format!("/internal/cache/{}", http::encode(key)))
            .status
    };
    assert!(keys.iter().all(|key| status_on_n2(key) == 200));
    assert!(cluster[1].metric("shoal_sync_bytes_total") < long.len() as u64);

    // Overwrite a key with a value that is too large for n2. n2 must stop serving the old value.
    let key = cluster.key_owned_by(1);
    cluster[1].put(&key, "old");
    cluster.wait_until("both owners have the key", WAIT_TIMEOUT, || {
        status_on_n2(&key) == 200
    });
    assert_eq!(
        cluster[1]
            .request("PUT", &key_path(&key), &[], &long)
            .status,
        413
    );
    assert_eq!(cluster[2].value(&key).as_deref(), Some("old"));

    // This one fits in a frame. It is acknowledged, so n2 must keep it, and apply changes to it.
    let written = cluster[1].request("PUT", &key_path(&key), &[], &long[..4 << 20]);
    assert_eq!(written.status, 204);
    assert_eq!(status_on_n2(&key), 200);
    Client::connect(cluster[1].address).set_up(&[format!("APPEND {key} v")]);
    assert_eq!(status_on_n2(&key), 200);
    let length = Client::connect(cluster[2].address).query(&format!("STRLEN {key}"));
    assert_eq!(length.integer(), (4 << 20) + 1);

    let metrics = |name| [1, 2].map(|number| cluster[number].metric(name));
    let connects = metrics("shoal_link_connects_total");
    for _ in 0..5 {
        assert_eq!(cluster[2].get(&key_path(&key)).status, 200);
    }
    assert_eq!(metrics("shoal_link_connects_total"), connects);
    assert_eq!(metrics("shoal_link_rejected_total"), [0, 0]);
}

#[test]
fn batch_response_limit_counts_json_escapes() {
    let cluster = Cluster::start(1);
    // JSON escapes each byte of this value as the six-byte sequence `\u0001`.
    let value = vec![1; 6 << 20];
    assert_eq!(
        cluster[1]
            .request("PUT", &key_path("escaped"), &[], &value)
            .status,
        204
    );
    cluster[1].put("short", "value");
    let keys = ["short", "escaped", "short"].map(|key| json!({"op": "get", "key": key}));
    let statuses: Vec<_> = batch(cluster[1].address, &keys)
        .expect("node should respond")
        .iter()
        .map(|result| result["status"].clone())
        .collect();
    assert_eq!(statuses, [200, 413, 200]);
}

#[test]
fn batch_read_of_long_content_types_causes_no_reconnect() {
    let flags = ["--max-memory", "128MiB", "--copies", "1"];
    let cluster = Cluster::start_with(2, &flags);
    let coordinator = if cluster.owners_of("{x}0")[0] == "n1" {
        2
    } else {
        1
    };
    poison(&cluster[1], 300);
    let _heavy = crate::run_as_heavy();
    let keys: Vec<String> = poisoned(300).collect();

    // Warm up the link between the nodes first, because it opens its two TCP connections on first
    // use.
    assert_eq!(lost(&cluster[coordinator], &keys), 0);

    let metrics = |name| [1, 2].map(|number| cluster[number].metric(name));
    let (before, received) = (
        metrics("shoal_link_connects_total"),
        metrics("shoal_link_received_bytes_total"),
    );
    for _ in 0..10 {
        assert_eq!(lost(&cluster[coordinator], &keys), 0);
    }

    assert_eq!(metrics("shoal_link_connects_total"), before);
    let moved =
        metrics("shoal_link_received_bytes_total")[coordinator - 1] - received[coordinator - 1];
    assert!(
        moved < 10 * 300 * 1024,
        "received {moved} bytes for ten responses"
    );
    assert_eq!(metrics("shoal_link_rejected_total"), [0, 0]);
}
