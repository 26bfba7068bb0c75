//! Tests for the limits on keys and values. Every node must return a value unchanged, whether or
//! not it owns the key.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_kit::files::ApiKeys;
use shoal_kit::resp::Client;

use crate::cluster::Cluster;
use crate::files::TempDir;
use crate::needs::{Need, skip_if_missing};
use crate::node::{Node, batch, key_path};
use crate::process::{WAIT_TIMEOUT, poll, run};
use crate::shared;
use crate::timing::{Timing, with_timing};

const MIB: usize = 1 << 20;
/// The default value of `--max-value-size`.
const VALUE_BYTES_MAX: usize = 8 * MIB;
const OCTETS: &[(&str, &str)] = &[("accept", "application/octet-stream")];

/// Starts two nodes and returns two keys: one owned only by n1, and one owned only by n2. Tests
/// send all requests to n1, which serves the first key locally and forwards requests for the
/// second.
fn local_and_forwarded() -> (Cluster, [String; 2]) {
    let cluster = Cluster::start_with(2, &["--copies", "1"]);
    let keys = [1, 2].map(|number| cluster.key_owned_by(number));
    (cluster, keys)
}

fn put_raw(node: &Node, key: &str, query: &str, headers: &[(&str, &str)], value: &[u8]) {
    let response = node.request("PUT", &format!("{}{query}", key_path(key)), headers, value);
    assert_eq!((response.status, response.text().as_str()), (204, ""));
    assert!(
        response
            .header("etag")
            .is_some_and(|tag| tag.starts_with('"') && tag.ends_with('"')),
        "{response:?}"
    );
}

#[test]
fn any_node_can_read_and_delete_any_key() {
    let cluster = shared::cluster(3);
    for writer in 1..=3 {
        for reader in 1..=3 {
            let (key, value) = (
                format!("from n{writer} to n{reader}"),
                format!("value {writer}{reader}"),
            );
            let stored = cluster[writer]
                .put_json(&key, &json!({"value": value}))
                .expect(200);
            let expected = json!({"key": key, "value": value, "found": true, "node_id": stored["node_id"],
                "message": "success"});
            assert_eq!(stored, expected);

            let hit = cluster[reader].read(&key);
            assert!(hit.header("etag").is_some());
            let read = hit.expect(200);
            assert_eq!([&read["key"], &read["value"]], [&json!(key), &json!(value)]);
            assert_eq!(read["found"], true);
            assert!(
                read["node_id"]
                    .as_str()
                    .is_some_and(|id| id.starts_with('n')),
                "{read}"
            );

            let head = cluster[reader].request("HEAD", &key_path(&key), &[], b"");
            assert_eq!((head.status, head.body.len()), (200, 0));
            assert_eq!(head.header("etag"), hit.header("etag"));

            let delete = |found: bool| {
                let deleted = cluster[reader]
                    .request("DELETE", &key_path(&key), &[], b"")
                    .expect(200);
                let fields = [&deleted["message"], &deleted["key"], &deleted["found"]];
                assert_eq!(fields, [&json!("deleted"), &json!(key), &json!(found)]);
                assert!(deleted["node_id"].is_string());
            };
            delete(true);
            delete(false);

            let miss = cluster[writer].read(&key).expect(404);
            assert_eq!(
                [&miss["key"], &miss["message"]],
                [&json!(key), &json!("key not found")]
            );
            assert_eq!(miss["found"], false);
            assert!(miss["node_id"].is_string());
            assert_eq!(
                cluster[writer]
                    .request("HEAD", &key_path(&key), &[], b"")
                    .status,
                404
            );
        }
    }
}

#[test]
fn batch_results_keep_request_order_across_owners() {
    let cluster = shared::cluster(3);
    let keys: Vec<String> = (0..30).map(|index| format!("batched {index}")).collect();
    let mut operations: Vec<Value> = keys
        .iter()
        .map(|key| json!({"op": "put", "key": key, "value": key, "ttl": 60}))
        .collect();
    operations.insert(7, json!({"op": "get", "key": "absent"}));
    operations.insert(19, json!({"op": "shout", "key": "what"}));
    operations.push(json!({"op": "get", "key": keys[3]}));
    operations.push(json!({"op": "delete", "key": keys[4]}));

    let response = cluster[2]
        .post("/api/v1/batch", &json!({"operations": operations}))
        .expect(200);
    assert_eq!(response["node_id"], "n2");
    let results = response["results"]
        .as_array()
        .expect("results should be an array");
    assert_eq!(results.len(), operations.len());

    let mut primaries = std::collections::BTreeSet::new();
    for (operation, result) in operations.iter().zip(results) {
        if operation["op"] == "shout" {
            assert_eq!(
                [&result["error"], &result["status"]],
                [&json!("invalid_request"), &json!(400)]
            );
            continue;
        }

        assert_eq!(result["key"], operation["key"]);
        let status = if operation["key"] == "absent" {
            404
        } else {
            200
        };
        assert_eq!(result["status"], status, "{result}");

        // Accept a response from any owner. Right after nodes join, the primary may not have
        // received its keys yet, so another owner may respond instead.
        let owners = cluster.owners_of(operation["key"].as_str().expect("key should be a string"));
        assert!(
            owners.iter().any(|owner| result["node_id"] == *owner),
            "{result} should come from one of the owners {owners:?}"
        );
        primaries.extend(owners.into_iter().next());
    }

    assert_eq!(
        primaries.len(),
        3,
        "keys should span all three primaries, got {primaries:?}"
    );
    assert_eq!(results[32]["value"], keys[3]);
    assert_eq!(
        [&results[33]["message"], &results[33]["found"]],
        [&json!("deleted"), &json!(true)]
    );
}

#[test]
fn batch_accepts_at_most_a_thousand_operations() {
    let cluster = shared::cluster(2);
    let gets = |count: usize| -> Value {
        let gets: Vec<_> = (0..count)
            .map(|index| json!({"op": "get", "key": index.to_string()}))
            .collect();
        json!({ "operations": gets })
    };
    let response = cluster[1].post("/api/v1/batch", &gets(1000)).expect(200);
    assert_eq!(response["results"].as_array().map(Vec::len), Some(1000));
    cluster[1]
        .post("/api/v1/batch", &gets(1001))
        .expect_error(413, "too_large");
    assert_eq!(
        cluster[1].post("/api/v1/batch", &gets(0)).expect(200)["results"],
        json!([])
    );
}

#[test]
fn values_round_trip_up_to_the_size_limit() {
    let (cluster, keys) = local_and_forwarded();
    for key in &keys {
        for bytes in [0, 1, 65 << 10, MIB, VALUE_BYTES_MAX] {
            let value: Vec<u8> = (0..bytes).map(|index| (index % 251) as u8).collect();
            put_raw(&cluster[1], key, "", &[], &value);
            for node in cluster.running() {
                let read = node.request("GET", &key_path(key), OCTETS, b"");
                assert_eq!(
                    (read.status, read.body.len()),
                    (200, bytes),
                    "at {}",
                    node.id
                );
                assert!(
                    read.body == value,
                    "value of {bytes} bytes is corrupted at {}",
                    node.id
                );
            }

            let text = "x".repeat(bytes);
            assert_eq!(
                cluster[1]
                    .put_json(key, &json!({"value": text}))
                    .expect(200)["value"],
                text
            );
            for node in cluster.running() {
                assert!(
                    node.value(key).as_ref() == Some(&text),
                    "{bytes} bytes of text at {}",
                    node.id
                );
            }
        }

        let long = vec![b'x'; VALUE_BYTES_MAX + 1];
        let raw = cluster[1].request("PUT", &key_path(key), &[], &long);
        assert!(raw.expect_error(413, "too_large").contains("8388608"));
        let text = String::from_utf8(long).expect("value should be ASCII");
        cluster[1]
            .put_json(key, &json!({"value": text}))
            .expect_error(413, "too_large");
    }
}

#[test]
fn value_over_the_limit_deletes_the_one_that_it_would_replace() {
    let cluster = Cluster::start_with(1, &["--max-value-size", "1KiB"]);
    let (node, long) = (&cluster[1], "v".repeat(1025));
    let raw = |headers: &[(&str, &str)], body: &str| {
        node.request("PUT", &key_path("key"), headers, body.as_bytes())
            .status
    };
    let in_batch = |condition: Option<&str>| {
        let put = json!({"op": "put", "key": "key", "value": long, "if_match": condition});
        let results = batch(node.address, &[put, json!({"op": "get", "key": "key"})]).unwrap();
        [0, 1].map(|index| results[index]["status"].as_u64().unwrap())
    };

    assert_eq!(raw(&[], &long[1..]), 204);
    assert_eq!(raw(&[("if-match", "*")], &long), 413);
    assert_eq!(in_batch(Some("*")), [413, 200]);
    assert_eq!(in_batch(None), [413, 404]);

    let json = json!({"value": long}).to_string();
    for (kind, body) in [("text/plain", &long), ("application/json", &json)] {
        node.put("key", "old");
        assert_eq!(raw(&[("content-type", kind)], body), 413);
        assert_eq!(node.value("key"), None);
    }
}

#[test]
fn binary_values_are_base64_in_json() {
    let (cluster, keys) = local_and_forwarded();
    for key in &keys {
        put_raw(&cluster[1], key, "", &[], &[0xff, 0x00, 0xfe]);
        let read = cluster[1].read(key).expect(200);
        assert_eq!(
            [&read["value"], &read["encoding"]],
            [&json!("/wD+"), &json!("base64")]
        );
        cluster[1]
            .put_json(key, &json!({"value": "AAECgA==", "encoding": "base64"}))
            .expect(200);
        assert_eq!(
            cluster[2].request("GET", &key_path(key), OCTETS, b"").body,
            [0, 1, 2, 0x80]
        );
    }
}

#[test]
fn content_type_round_trips_and_accept_selects_the_format() {
    let (cluster, keys) = local_and_forwarded();
    let png = ("content-type", "image/png; note=\"a b\"");

    for key in &keys {
        put_raw(&cluster[1], key, "", &[png], b"pixels");
        for (accept, raw) in [
            ("application/octet-stream", true),
            ("image/png", true),
            ("text/html, image/png;q=0.5", true),
            ("application/json", false),
            ("image/png;q=0", false),
        ] {
            let read = cluster[1].request("GET", &key_path(key), &[("accept", accept)], b"");
            assert_eq!(read.status, 200);
            if raw {
                assert_eq!(
                    (read.header("content-type"), &read.body[..]),
                    (Some(png.1), &b"pixels"[..])
                );
            } else {
                assert_eq!(
                    read.header("content-type"),
                    Some("application/json"),
                    "{accept}"
                );
                assert_eq!(read.json()["value"], "pixels");
            }
        }

        // A JSON string is stored as text. A body without `Content-Type` is stored as
        // `application/octet-stream`.
        cluster[1].put(key, "text");
        let read = cluster[1].request("GET", &key_path(key), &[("accept", "text/plain")], b"");
        assert_eq!(
            (read.header("content-type"), &*read.text()),
            (Some("text/plain; charset=utf-8"), "text")
        );

        put_raw(&cluster[1], key, "", &[], b"octets");
        let read = cluster[1].request("GET", &key_path(key), OCTETS, b"");
        assert_eq!(
            read.header("content-type"),
            Some("application/octet-stream")
        );
    }
}

#[test]
fn client_without_a_preference_gets_a_value_as_it_was_stored() {
    let (cluster, keys) = local_and_forwarded();
    let node = &cluster[1];
    for key in &keys {
        let path = key_path(key);
        let expect = |accept: &[(&str, &str)], content_type: &str| {
            let [get, head] =
                ["GET", "HEAD"].map(|method| node.request(method, &path, accept, b""));
            assert_eq!(get.header("content-type"), Some(content_type), "{accept:?}");
            for name in ["content-type", "content-length", "etag", "vary"] {
                assert_eq!(head.header(name), get.header(name), "{name}");
            }
            get
        };

        for accept in [&[][..], &[("accept", "*/*")]] {
            put_raw(node, key, "", &[], b"\xff\0");
            assert_eq!(expect(accept, "application/octet-stream").body, b"\xff\0");
            put_raw(node, key, "", &[("content-type", "text/csv")], b"1,2");
            assert_eq!(expect(accept, "text/csv").body, b"1,2");
            assert_eq!(
                node.request("PATCH", &path, accept, br#"{"op":"take"}"#)
                    .body,
                b"1,2"
            );
        }

        // The last is the default of axios.
        for accept in [
            &[][..],
            &[("accept", "*/*")],
            &[("accept", "application/json, text/plain, */*")],
        ] {
            let value = || expect(accept, "application/json").json()["value"].take();
            node.put(key, "text");
            assert_eq!(value(), "text");
            node.put_json(key, &json!({"value": "/wA=", "encoding": "base64"}))
                .expect(200);
            assert_eq!(value(), "/wA=");
            Client::connect(node.address).query(&format!("SET {key} redis"));
            assert_eq!(value(), "redis");
            assert_eq!(
                run(&["put", key, "cli", "--node", &node.address.to_string()]).code,
                0
            );
            assert_eq!(value(), "cli");
        }
    }
}

#[test]
fn ccache_gets_hits_with_credentials_in_its_url() {
    if skip_if_missing(&[Need::Tool("ccache"), Need::Tool("cc")]) {
        return;
    }

    let api_keys = ApiKeys::new();
    let key = api_keys.issue(&["ci"]);
    let node = Node::start("n1", &api_keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let dir = TempDir::new();
    dir.write("main.c", "int main(void) { return 0; }");

    // Each machine has its own local cache, so the second compilation can only get a remote hit.
    let ccache = |machine: &str, arguments: &[&str]| {
        let mut command = Command::new("ccache");
        command
            .args(arguments)
            .current_dir(dir.path(""))
            .env("CCACHE_DIR", dir.path(machine));
        command.env(
            "CCACHE_REMOTE_STORAGE",
            format!(
                "http://ci:{key}@{}/api/v1/cache|connect-timeout=10000",
                node.address
            ),
        );
        let output = command.output().expect("ccache should start");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };

    for machine in ["first", "second"] {
        ccache(machine, &["cc", "-c", "main.c"]);
    }

    let statistics = ccache("second", &["--print-stats"]);
    assert!(
        statistics.lines().any(|line| line == "cache_miss\t0"),
        "{statistics}"
    );
    assert!(
        statistics
            .lines()
            .any(|line| line.ends_with("_cache_hit\t1")),
        "{statistics}"
    );
}

with_timing!(ttl_is_reported_and_expires_the_entry);
fn ttl_is_reported_and_expires_the_entry(timing: Timing) {
    let (cluster, keys) = local_and_forwarded();
    for key in &keys {
        cluster[1]
            .put_json(key, &json!({"value": "brief", "ttl": 90}))
            .expect(200);
        let read = cluster[1].read(key);
        let remaining = read.expect(200)["ttl"]
            .as_f64()
            .expect("response should have a TTL");
        assert!(remaining > 80.0 && remaining <= 90.0, "{remaining}");
        let age = read
            .header("cache-control")
            .and_then(|text| text.strip_prefix("private, no-cache, max-age="));
        assert!(
            age.and_then(|text| text.parse().ok())
                .is_some_and(|age: u32| (80..=90).contains(&age))
        );

        let sent_at = Instant::now();
        put_raw(&cluster[1], key, "?ttl=0.4", &[], b"briefer");
        let value = cluster[2].value(key);
        let may_have_expired =
            timing == Timing::Unchecked && sent_at.elapsed() >= Duration::from_millis(400);
        assert!(
            value
                .as_deref()
                .map_or(may_have_expired, |value| value == "briefer"),
            "{value:?}"
        );

        cluster.wait_until(
            "the entry expires",
            timing.timeout(Duration::from_secs(2)),
            || cluster[1].value(key).is_none(),
        );

        cluster[1].put(key, "for ever");
        let read = cluster[1].read(key);
        assert!(read.expect(200)["ttl"].is_null());
        assert_eq!(read.header("cache-control"), Some("private, no-cache"));
    }
}

#[test]
fn keys_may_be_any_text_of_1_to_16384_bytes() {
    let _heavy = crate::run_with_all_slots();
    let cluster = Cluster::start(2);
    let longest = "k".repeat(16_384);
    let fish = "🐟".repeat(256);
    let keys = [
        "a b",
        "a/b/c",
        "{user:7}.name",
        "{}",
        "🐟",
        "+&?=#%",
        "..",
        "\u{0}\n\"\\",
        &longest,
        &fish,
    ];

    for (index, key) in keys.into_iter().enumerate() {
        cluster[1].put(key, &index.to_string());
        let read = cluster[2].read(key).expect(200);
        assert_eq!(
            [&read["key"], &read["value"]],
            [&json!(key), &json!(index.to_string())]
        );
    }

    // A slash in a key does not have to be percent-encoded, and `+` is not decoded as a space.
    assert_eq!(
        cluster[1].get("/api/v1/cache/a/b/c").expect(200)["key"],
        "a/b/c"
    );
    assert_eq!(cluster[1].get("/api/v1/cache/+%26?x").status, 404);

    let slot = |key: &str| {
        let path = format!("/admin/locate/{}", crate::http::encode(key));
        cluster[1].get(&path).expect(200)["slot"].as_u64()
    };
    assert_eq!(slot("{user:7}.name"), slot("{user:7}.age"));
    // Test vector from the Redis Cluster specification: the CRC16 of "123456789" is 0x31C3.
    assert_eq!(slot("123456789"), Some(0x31C3));
}

#[test]
fn empty_and_oversized_keys_are_rejected() {
    let cluster = Cluster::start(1);
    for path in [
        String::new(),
        "k".repeat(16_385),
        "%FF".repeat(16_385),
        "🐟".repeat(4097),
    ] {
        let path = format!("/api/v1/cache/{path}");
        for method in ["GET", "PUT", "DELETE"] {
            cluster[1]
                .request(method, &path, &[], b"")
                .expect_error(400, "invalid_request");
        }
    }
    // Invalid percent-encodings are treated literally.
    for path in ["100%", "%zz"] {
        assert_eq!(
            cluster[1].get(&format!("/api/v1/cache/{path}")).expect(404)["key"],
            path
        );
    }
}
