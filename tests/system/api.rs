//! The HTTP API: the response fields that existing clients rely on, and the admin endpoints.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_kit::full::keys;

use crate::cluster::Cluster;
use crate::http::is_time;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, run};
use crate::shared;
use crate::timing::{Timing, with_timing};

/// Asserts that the JSON object `value` has every field in `fields`, a list of `(name, type)`
/// pairs. The type is `text`, `count`, `time`, `list` or `object`. Extra fields are allowed.
#[track_caller]
fn assert_fields(value: &Value, fields: &[(&str, &str)]) {
    for (name, kind) in fields {
        let field = &value[name];
        let has_type = match *kind {
            "text" => field.is_string(),
            "count" => field.is_u64(),
            "time" => is_time(field),
            "list" => field.is_array(),
            "object" => field.is_object(),
            other => panic!("unknown field type {other}"),
        };
        assert!(has_type, "{name} is not a {kind} in {value}");
    }
}

#[track_caller]
fn assert_node_fields(value: &Value) {
    assert_fields(
        value,
        &[
            ("node_id", "text"),
            ("address", "text"),
            ("status", "text"),
            ("last_seen", "time"),
            ("response_time", "count"),
            ("rtt_us", "count"),
            ("unreachable_from", "list"),
            ("zone", "text"),
        ],
    );
}

const CLUSTER_STATS: &[(&str, &str)] = &[
    ("total_nodes", "count"),
    ("healthy_nodes", "count"),
    ("unhealthy_nodes", "count"),
    ("nodes", "list"),
    ("last_update", "time"),
];
const CACHE_STATS: &[(&str, &str)] = &[
    ("total_Hits", "count"),
    ("total_Misses", "count"),
    ("total_Size", "count"),
];

#[test]
fn status_endpoints_keep_the_fields_clients_rely_on() {
    let mut cluster = Cluster::start(3);
    cluster[1].put("key", "value");
    cluster[1].read("key").expect(200);
    cluster[1].read("absent").expect(404);
    cluster.kill(3);
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || {
        cluster.agrees_on(&[("n1", "healthy"), ("n2", "healthy"), ("n3", "unhealthy")])
    });
    let get = |path: &str| cluster[1].get(path).expect(200);

    let health = get("/api/v1/health");
    assert_fields(
        &health,
        &[
            ("status", "text"),
            ("node_id", "text"),
            ("timestamp", "time"),
            ("uptime", "count"),
        ],
    );
    assert_eq!([&health["status"], &health["node_id"]], ["healthy", "n1"]);

    let stats = get("/api/v1/stats");
    assert_fields(&stats, &[("node_id", "text"), ("timestamp", "time")]);
    assert_fields(&stats["cache_stats"], CACHE_STATS);
    assert_fields(&stats["cluster_stats"], CLUSTER_STATS);
    let nodes = stats["cluster_stats"]["nodes"]
        .as_array()
        .expect("nodes should be an array");
    for node in nodes {
        assert_node_fields(node);
    }

    let overview = get("/admin/cluster");
    assert_fields(
        &overview,
        &[
            ("current_node", "text"),
            ("ring", "text"),
            ("timestamp", "time"),
        ],
    );
    assert_fields(&overview["cluster_status"], CLUSTER_STATS);
    let status = &overview["cluster_status"];
    let counts =
        ["total_nodes", "healthy_nodes", "unhealthy_nodes"].map(|name| status[name].as_u64());
    assert_eq!(counts, [Some(3), Some(2), Some(1)]);

    let nodes = get("/admin/nodes");
    assert_fields(
        &nodes,
        &[
            ("nodes", "object"),
            ("count", "count"),
            ("timestamp", "time"),
        ],
    );
    assert_eq!(nodes["count"], 3);

    for number in 1..=3 {
        let node = &nodes["nodes"][format!("n{number}")];
        assert_node_fields(node);
        assert_eq!(node["address"], cluster[number].address.to_string());
        assert_eq!(
            node["status"],
            if number == 3 { "unhealthy" } else { "healthy" }
        );
    }

    let other = &nodes["nodes"]["n2"];
    assert_eq!(
        (&other["reachable_from"], &other["copies"]),
        (&json!(["n1"]), &json!(2)),
        "{other}"
    );
    assert_fields(other, &[("version", "text"), ("max_memory", "count")]);

    let metrics = get("/admin/metrics");
    assert_fields(&metrics, &[("node_id", "text"), ("timestamp", "time")]);
    assert_fields(&metrics["cache_stats"], CACHE_STATS);
    assert_fields(
        &metrics["migration_stats"],
        &[("MigratedKeys", "count"), ("Duration", "text")],
    );
    assert!(
        metrics["migration_stats"]["Duration"]
            .as_str()
            .is_some_and(|text| text.ends_with("ms"))
    );
    assert!(metrics["migration_stats"].get("LastMigration").is_some());
    assert_fields(&metrics["cluster_stats"], &CLUSTER_STATS[..3]);

    let internal = get("/internal/cluster/health");
    assert_fields(
        &internal,
        &[
            ("status", "text"),
            ("node_id", "text"),
            ("ring", "text"),
            ("timestamp", "time"),
        ],
    );
    assert_fields(&internal, &CLUSTER_STATS[..3]);
    assert_eq!(internal["ring"], overview["ring"]);
}

#[test]
fn hits_and_misses_are_counted_on_the_owner() {
    let cluster = Cluster::start(1);
    cluster[1].put("key", "value");
    for _ in 0..3 {
        cluster[1].read("key").expect(200);
    }
    cluster[1].read("absent").expect(404);
    let stats = cluster[1].get("/api/v1/stats").expect(200)["cache_stats"].clone();
    let counts = ["total_Hits", "total_Misses", "total_Size"].map(|name| stats[name].as_u64());
    assert_eq!(counts, [Some(3), Some(1), Some(1)]);
    let text = cluster[1].get("/metrics").text();
    for line in [
        "cache_hits_total{node=\"n1\"} 3",
        "cache_misses_total{node=\"n1\"} 1",
    ] {
        assert!(
            text.lines().any(|actual| actual == line),
            "{line} is missing in\n{text}"
        );
    }
}

#[test]
fn internal_cache_api_uses_only_the_local_store() {
    let cluster = Cluster::start_with(2, &["--copies", "1"]);
    let key = cluster.key_owned_by(2);
    cluster[1].put(&key, "value");

    let path = format!("/internal/cache/{key}");
    let miss = cluster[1].get(&path).expect(404);
    assert_eq!(
        [&miss["found"], &miss["node_id"]],
        [&json!(false), &json!("n1")]
    );
    let hit = cluster[2].get(&path).expect(200);
    assert_eq!([&hit["value"], &hit["node_id"]], ["value", "n2"]);

    assert_eq!(
        cluster[1].request("DELETE", &path, &[], b"").expect(200)["found"],
        false
    );
    assert_eq!(cluster[1].value(&key).as_deref(), Some("value"));
    assert_eq!(
        cluster[2].request("DELETE", &path, &[], b"").expect(200)["found"],
        true
    );
    assert_eq!(cluster[1].value(&key), None);

    let json = [("content-type", "application/json")];
    cluster[2]
        .request("PUT", &path, &json, br#"{"value": "direct"}"#)
        .expect(200);
    assert_eq!(cluster[1].value(&key).as_deref(), Some("direct"));
}

#[test]
fn internal_cache_write_is_replicated_at_an_owner_and_private_elsewhere() {
    let cluster = Cluster::start(3);
    let is_placed = |key: &String| cluster.owners_of(key) == ["n1", "n2"];
    let key = keys("key", 0..1000)
        .into_iter()
        .find(is_placed)
        .expect("n1 and n2 should share a slot");
    let path = format!("/internal/cache/{key}");

    let put = |at: usize, value: &str| {
        cluster[at]
            .request("PUT", &path, &[], value.as_bytes())
            .status
    };
    let delete =
        |at: usize| cluster[at].request("DELETE", &path, &[], b"").expect(200)["found"] == true;
    let assert_values = |internal: [Option<&str>; 3], for_clients: Option<&str>| {
        for (node, internal) in cluster.running().zip(internal) {
            let response = node.get(&path);
            let stored = (response.status != 404).then(|| response.text());
            assert_eq!(stored.as_deref(), internal, "at {}", node.id);
            assert_eq!(node.value(&key).as_deref(), for_clients, "at {}", node.id);
        }
    };

    assert_eq!(put(3, "private"), 204);
    assert_values([None, None, Some("private")], None);
    assert_eq!(
        cluster[3].get("/api/v1/keys").expect(200)["keys"],
        json!([])
    );
    for owner in [1, 2] {
        assert_eq!(put(owner, "shared"), 204);
        assert_values(
            [Some("shared"), Some("shared"), Some("private")],
            Some("shared"),
        );
        assert!(delete(owner));
        assert_values([None, None, Some("private")], None);
    }
    assert_eq!(put(1, "shared"), 204);
    assert!(delete(3));
    assert_values([Some("shared"), Some("shared"), None], Some("shared"));
}

#[test]
fn private_values_of_the_internal_cache_expire_and_are_evicted_in_lru_order() {
    let cluster = Cluster::start_with(2, &["--copies", "1"]);
    let tag = cluster.key_owned_by(2);
    let path = |name: &str| format!("/internal/cache/%7B{tag}%7D{name}");
    let put = |name, bytes| {
        assert_eq!(
            cluster[1]
                .request("PUT", &path(name), &[], &vec![b'v'; bytes])
                .status,
            204
        );
    };
    let status = |name| cluster[1].get(&path(name)).status;

    // The table has 1 MiB.
    put("used", 400_000);
    put("unused", 400_000);
    assert_eq!(status("used"), 200);
    put("new", 400_000);
    assert_eq!(["used", "unused", "new"].map(status), [200, 404, 200]);

    put("large", 2 << 20);
    assert_eq!(["used", "new", "large"].map(status), [404, 404, 200]);
    assert_eq!(cluster[1].metric("shoal_store_entries"), 0);

    put("brief?ttl=1", 1);
    cluster.wait_until("the value expires", WAIT_TIMEOUT, || status("brief") == 404);
}

#[test]
fn locate_reports_slot_owners_and_holders() {
    let cluster = shared::cluster(3);
    let key = cluster.key_owned_by(2);
    let locate = |node: &Node| node.get(&format!("/admin/locate/{key}")).expect(200);
    assert_eq!(
        locate(&cluster[1])["owners"][0],
        json!({"node_id": "n2", "holds": false})
    );

    cluster[3].put(&key, "value");
    let seen = [1, 2, 3].map(|number| locate(&cluster[number]));
    for located in &seen {
        assert_fields(
            located,
            &[("key", "text"), ("slot", "count"), ("owners", "list")],
        );
        assert_eq!(
            located["owners"][0],
            json!({"node_id": "n2", "holds": true})
        );
        assert_eq!(located["owners"], seen[0]["owners"]);
        assert_eq!(
            located["owners"].as_array().map(Vec::len),
            Some(2),
            "the default replication factor should be 2"
        );
    }

    cluster[1]
        .get(&format!("/admin/locate/{}", "k".repeat(16_385)))
        .expect_error(400, "invalid_request");
    assert_eq!(
        cluster[1].get("/admin/locate//admin/locate/a").expect(200)["key"],
        "/admin/locate/a"
    );
}

with_timing!(node_can_be_added_through_the_api);
fn node_can_be_added_through_the_api(timing: Timing) {
    let mut cluster = Cluster::start(2);
    let standalone = cluster.adopt(Node::start("lonely", &[]));
    let join = json!({"node_id": "lonely", "address": cluster[standalone].address});
    let joined = cluster[1].post("/internal/cluster/join", &join).expect(200);
    assert_eq!(joined["node_id"], "lonely");
    cluster.wait_until("all nodes list the new member", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });

    let closed = unused_address();
    let started = Instant::now();
    let join = json!({"node_id": "ghost", "address": closed});
    let message = cluster[1]
        .post("/internal/cluster/join", &join)
        .expect_error(500, "add_node_error");
    assert!(
        message.contains("ghost") && message.contains(&closed.to_string()),
        "{message}"
    );
    timing.assert_below(started.elapsed(), Duration::from_secs(10));
    for join in [
        json!({"node_id": "a b", "address": closed}),
        json!({"node_id": "n2", "address": "8001"}),
    ] {
        cluster[1]
            .post("/internal/cluster/join", &join)
            .expect_error(400, "invalid_request");
    }
}

#[test]
fn leave_request_removes_live_and_dead_members() {
    let mut cluster = Cluster::start_with(6, &["--copies", "1"]);
    let leave_internal =
        |node: &Node, id: &str| node.post("/internal/cluster/leave", &json!({"node_id": id}));
    let leave_admin = |node: &Node, id: &str| {
        node.request("POST", &format!("/admin/cluster/leave?node={id}"), &[], b"")
    };

    assert!(
        leave_internal(&cluster[1], "n9")
            .expect_error(500, "remove_node_error")
            .contains("n9")
    );
    leave_admin(&cluster[1], "n9").expect_error(500, "remove_node_error");
    assert!(cluster.is_converged());

    cluster.kill(6);
    let members = ["n1", "n2", "n3", "n4", "n5"].map(|id| (id, "healthy"));
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || {
        cluster.agrees_on(&[&members[..], &[("n6", "unhealthy")]].concat())
    });
    leave_internal(&cluster[2], "n6").expect(200);
    cluster.wait_until("all nodes remove the dead member", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });

    cluster.wait_until_replicated(WAIT_TIMEOUT);
    let keys: Vec<_> = (0..200).map(|index| format!("key-{index}")).collect();
    for key in &keys {
        cluster[1].put(key, "value");
    }

    leave_internal(&cluster[1], "n5").expect(200);
    assert!(
        cluster.wait_for_exit(5).success(),
        "n5 should exit after a leave request sent to n1"
    );
    leave_internal(&cluster[4], "n4").expect(200);
    assert!(
        cluster.wait_for_exit(4).success(),
        "n4 should exit after a leave request sent directly to it"
    );
    assert_eq!(leave_admin(&cluster[1], "n3").expect(200)["node_id"], "n3");
    assert!(
        cluster.wait_for_exit(3).success(),
        "n3 should exit after an admin leave request sent to n1"
    );

    let left = run(&["leave", "--node", &cluster[2].address.to_string()]);
    assert_eq!(
        (left.code, &*left.stdout),
        (0, "n2 left the cluster and stopped"),
        "{}",
        left.stderr
    );

    // `shoal leave` returns only after the handoff has finished, so every key must be readable now.
    for key in &keys {
        assert_eq!(cluster[1].value(key).as_deref(), Some("value"), "{key}");
    }
    assert!(cluster.wait_for_exit(2).success());
    cluster.wait_until("only n1 remains", WAIT_TIMEOUT, || cluster.is_converged());
}

#[test]
fn access_log_has_standard_and_request_fields() {
    let mut cluster = Cluster::default();
    cluster.add(&["--access-log"]);
    cluster[1].put("key", "value");
    cluster[1].read("key").expect(200);
    cluster[1].read("absent").expect(404);
    cluster[1]
        .request("DELETE", "/api/v1/cache/key", &[], b"")
        .expect(200);
    cluster.wait_until("the requests are logged", WAIT_TIMEOUT, || {
        cluster[1].log().with_message("request").len() == 4
    });

    let lines = cluster[1].log().with_message("request");
    let logged: Vec<_> = lines
        .iter()
        .map(|line| [&line["operation"], &line["key"], &line["status"]])
        .collect();
    assert_eq!(
        logged,
        [
            ["PUT", "key", "stored"],
            ["GET", "key", "hit"],
            ["GET", "absent", "miss"],
            ["DELETE", "key", "deleted"]
        ]
    );

    for line in &lines {
        assert_fields(
            line,
            &[
                ("timestamp", "time"),
                ("level", "text"),
                ("duration", "text"),
            ],
        );
        assert_eq!(line["node_id"], "n1");
        assert!(
            line["duration"]
                .as_str()
                .is_some_and(|text| text.ends_with("ms")),
            "{line}"
        );
    }
}

#[test]
fn admin_requests_can_target_any_member() {
    let cluster = Cluster::start(2);
    for path in [
        "/admin/cluster",
        "/admin/locate/key?a=b",
        "/admin/diagnosis",
    ] {
        let separator = if path.contains('?') { '&' } else { '?' };
        let get_from = |node: &str| {
            cluster[1]
                .get(&format!("{path}{separator}node={node}"))
                .expect(200)
        };
        for id in ["n1", "n2"] {
            let body = get_from(id);
            assert_eq!(
                body.get("current_node").unwrap_or(&body["node_id"]),
                id,
                "{path}"
            );
        }
    }

    let metrics = cluster[1].get("/metrics?node=n2");
    assert!(metrics.text().contains("node=\"n2\""), "{}", metrics.text());
    cluster[1]
        .get("/admin/nothing?node=n2")
        .expect_error(404, "not_found");
    cluster[1]
        .get("/admin/nodes?node=n3")
        .expect_error(404, "not_found");
    cluster[1]
        .get("/admin/nodes?node=a%20b")
        .expect_error(400, "invalid_request");
    cluster[1]
        .get("/admin/events?node=n2")
        .expect_error(400, "invalid_request");
    cluster[1]
        .request("POST", "/admin/reload?node=n2", &[], b"")
        .expect_error(400, "invalid_request");
}

#[test]
fn hottest_and_largest_keys_are_reported_cluster_wide() {
    let cluster = Cluster::start(2);
    cluster[2].put("large", &"x".repeat(5000));
    cluster[1].put("hot", "value");
    for number in 0..400 {
        cluster[1 + number % 2].read("hot").expect(200);
    }

    let first = |path: &str| cluster[1].get(path).expect(200)["keys"][0].clone();
    let hot = first("/admin/hot-keys?cluster=true&limit=1");
    assert!(
        hot["key"] == "hot" && hot["rate"].as_f64() > Some(1.0),
        "{hot}"
    );
    let large = first("/admin/largest-keys?cluster=true");
    assert_eq!(large["key"], "large");

    let printed = run(&["hot", "--node", &cluster[2].address.to_string()]);
    assert!(
        printed
            .stdout
            .lines()
            .nth(1)
            .is_some_and(|line| line.ends_with("  hot")),
        "{}",
        printed.stdout
    );
    cluster[1]
        .get("/admin/hot-keys?limit=0")
        .expect_error(400, "invalid_request");

    let all = cluster[1].get("/metrics?cluster=true").text();
    assert!(
        all.contains("shoal_copies{node=\"n1\"} 2") && all.contains("shoal_copies{node=\"n2\"} 2"),
        "{all}"
    );
}

#[test]
fn openapi_paths_match_the_routes() {
    let node = Node::start("n1", &[]);
    let document = node.get("/api/openapi.json").expect(200);
    let described: BTreeSet<String> = document["paths"]
        .as_object()
        .expect("paths should be an object")
        .keys()
        .cloned()
        .collect();

    let source = concat!(
        include_str!("../../src/http/routes.rs"),
        include_str!("../../src/http/shared/paths.rs")
    );
    let literals = source
        .split('"')
        .skip(1)
        .step_by(2)
        .filter(|text| text.starts_with('/'));

    // In the Rust source, a path that ends with a slash is a prefix to which a key is appended. The
    // OpenAPI document writes such a path with a trailing `{key}`, so append `{key}` here too.
    let to_template = |path: &str| {
        path.replace("{*key}", "{key}") + if path.ends_with('/') { "{key}" } else { "" }
    };
    let served: BTreeSet<String> = literals
        .map(to_template)
        .filter(|path| path != "/api/openapi.json")
        .collect();
    assert_eq!(described, served);
}

/// Many JSON libraries write an absent field as `null`.
#[test]
fn null_fields_are_accepted_where_openapi_allows_them() {
    let node = Node::start("n1", &[]);
    let document = node.get("/api/openapi.json").expect(200);
    let schemas = &document["components"]["schemas"];
    let requests = [
        ("PUT", &schemas["Put"], json!({"value": "1"})),
        (
            "PATCH",
            &schemas["ReadModifyWrite"],
            json!({"op": "increment"}),
        ),
        (
            "PATCH",
            &schemas["ReadModifyWrite"],
            json!({"op": "persist"}),
        ),
    ];

    let allows_null = |property: &Value| match &property["type"] {
        Value::Null => true,
        Value::Array(types) => types.contains(&json!("null")),
        single => single == "null",
    };

    for (method, schema, valid) in requests {
        for field in
            "value ttl by encoding key key_encoding found node_id message degraded".split(' ')
        {
            let mut body = valid.clone();
            body[field] = Value::Null;
            let headers = [("Content-Type", "application/json")];
            let response = node.request(
                method,
                "/api/v1/cache/k",
                &headers,
                body.to_string().as_bytes(),
            );

            let expected = if schema["properties"].get(field).is_some_and(allows_null) {
                200
            } else {
                400
            };
            assert_eq!(response.status, expected, "{method} {body}");
        }
    }
}

#[test]
fn listing_cursor_range_matches_openapi() {
    let node = Node::start("n1", &[]);
    let document = node.get("/api/openapi.json").expect(200);
    let parameters = document["paths"]["/api/v1/keys"]["get"]["parameters"]
        .as_array()
        .expect("field should be an array");
    let cursor = parameters
        .iter()
        .find(|parameter| parameter["name"] == "cursor")
        .expect("cursor parameter should be documented");
    let last = cursor["schema"]["maximum"]
        .as_u64()
        .expect("value should be a number");
    let statuses =
        [last, last + 1].map(|cursor| node.get(&format!("/api/v1/keys?cursor={cursor}")).status);
    assert_eq!(statuses, [200, 400]);
}
