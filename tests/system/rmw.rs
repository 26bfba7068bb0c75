//! Read-modify-writes and flushes through the HTTP API, the Rust client and the CLI.

use std::time::Duration;

use serde_json::{Value, json};
use shoal::client::{Client, ClientError};

use crate::cluster::Cluster;
use crate::http::Response;
use crate::node::{Node, batch, key_path};
use crate::process::{self, WAIT_TIMEOUT};
use crate::shared;
use crate::timing::{Timing, with_timing};

fn patch(node: &Node, key: &str, body: &Value) -> Response {
    node.request(
        "PATCH",
        &key_path(key),
        &[("content-type", "application/json")],
        body.to_string().as_bytes(),
    )
}

fn flush(node: &Node, query: &str) -> Response {
    node.request("POST", &format!("/api/v1/flush{query}"), &[], b"")
}

#[test]
fn read_modify_write_returns_the_entry_or_changes_nothing() {
    let cluster = shared::cluster(2);
    for (node, key) in [
        (&cluster[1], cluster.key_owned_by(1)),
        (&cluster[1], cluster.key_owned_by(2)),
    ] {
        let first = patch(
            node,
            &key,
            &json!({"op": "increment", "by": 5.0, "ttl": 60}),
        )
        .expect(200);
        assert_eq!((&first["value"], &first["ttl"]), (&json!("5"), &json!(60)));

        assert_eq!(
            patch(node, &key, &json!({"op": "expire", "ttl": 9})).expect(200)["ttl"],
            9
        );
        assert_eq!(
            patch(node, &key, &json!({"op": "persist"})).expect(200)["ttl"],
            Value::Null
        );

        patch(node, &key, &json!({"op": "increment", "by": i64::MAX}))
            .expect_error(409, "wrong_value");
        let wrong =
            patch(node, &key, &json!({"op": "double"})).expect_error(400, "invalid_request");
        assert!(wrong.contains("\"increment\""), "{wrong}");

        assert_eq!(
            patch(node, &key, &json!({"op": "take"})).expect(200)["value"],
            "5"
        );
        for op in [json!({"op": "take"}), json!({"op": "expire", "ttl": 1})] {
            assert_eq!(patch(node, &key, &op).expect(404)["found"], false);
        }
    }
}

#[tokio::test]
async fn client_supports_single_and_batch_read_modify_write() {
    let cluster = Cluster::start(2);
    let cache = Client::new([cluster[1].address.to_string()]);
    cache.put("text", "no number").await.unwrap();

    let sums = cache
        .batch_increment([("a", 1), ("b", 2), ("a", 3), ("text", 1)], None)
        .await;
    assert!(
        matches!(
            sums[..],
            [
                Ok(1),
                Ok(2),
                Ok(4),
                Err(ClientError::Refused { status: 409, .. })
            ]
        ),
        "{sums:?}"
    );

    let found = cache
        .batch_expire(["a", "none"], Some(Duration::from_secs(9)))
        .await;
    assert!(matches!(found[..], [Ok(true), Ok(false)]), "{found:?}");
    assert!(cache.expire("b", None).await.unwrap() && !cache.expire("none", None).await.unwrap());

    let taken = cache.batch_take(["a", "b", "a"]).await.into_iter();
    let taken: Vec<_> = taken
        .map(|hit| hit.unwrap().map(|hit| (hit.value, hit.ttl.is_some())))
        .collect();
    assert_eq!(
        taken,
        [Some(("4".into(), true)), Some(("2".into(), false)), None]
    );
}

#[test]
fn flush_removes_a_prefix_on_all_nodes_and_frees_memory() {
    let _heavy = crate::run_with_all_slots();
    let cluster = Cluster::start(3);
    let puts: Vec<_> = (0..500)
        .map(|user| json!({"op": "put", "key": format!("user:{user}"), "value": "v"}))
        .collect();
    batch(cluster[1].address, &puts).unwrap();
    cluster[1].put("page:1", "kept");

    for query in ["", "?prefx=user:", "?prefix=user:&all=1"] {
        flush(&cluster[1], query).expect_error(400, "invalid_request");
    }

    let flushed = process::run(&["flush", "user:", "--node", &cluster[2].address.to_string()]);
    assert_eq!(flushed.code, 0, "{}", flushed.stderr);
    for node in cluster.running() {
        assert_eq!(
            (node.value("user:7"), node.value("page:1")),
            (None, Some("kept".into()))
        );
        assert_eq!(
            node.get("/api/v1/keys").expect(200)["keys"],
            json!(["page:1"])
        );
    }

    let entries = || {
        cluster
            .running()
            .map(|node| node.metric("shoal_store_entries"))
            .sum::<u64>()
    };
    cluster.wait_until(
        "only the two replicas of page:1 remain",
        WAIT_TIMEOUT,
        || entries() == 2,
    );

    cluster[3].put("user:7", "new");
    assert_eq!(cluster[1].value("user:7").as_deref(), Some("new"));
}

with_timing!(concurrent_flushes_each_remove_only_their_prefix);
fn concurrent_flushes_each_remove_only_their_prefix(timing: Timing) {
    let cluster = Cluster::start_with(1, timing.node_flags());
    let node = &cluster[1];
    let name = |user| format!("user:{user}:name");
    for user in 0..8 {
        node.put(&name(user), "old");
    }
    std::thread::scope(|scope| {
        for user in 0..4 {
            scope.spawn(move || flush(node, &format!("?prefix=user:{user}:")).expect(200));
        }
    });
    let kept = Vec::from_iter((0..8).filter(|user| node.value(&name(*user)).is_some()));
    assert_eq!(kept, [4, 5, 6, 7]);
}
