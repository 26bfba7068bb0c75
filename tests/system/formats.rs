//! The files that earlier releases have stored load whole. `tests/formats` has them, with their
//! contents.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use shoal_kit::files::TempDir;
use shoal_kit::full::wait_until_replicated;
use shoal_kit::resp::{Client, Reply, encode};

use crate::cluster::Cluster;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::run;

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/17cb9270");
/// The bytes that `expected.json` has percent-encoded.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b' ')
    .remove(b'_')
    .remove(b'.')
    .remove(b'-')
    .remove(b'~')
    .remove(b':')
    .remove(b'{')
    .remove(b'}')
    .remove(b'/')
    .remove(b',')
    .remove(b'+');

#[test]
fn files_of_the_first_release_load_whole() {
    let _heavy = crate::run_with_all_slots();
    if skip_if_missing(&[Tool("python3"), Tool("openssl")]) {
        return;
    }
    let directory = TempDir::new();
    let path = |name: &str| directory.path(name).display().to_string();
    let unpack = Command::new("python3")
        .args(["-B", &format!("{RELEASE}/unpack.py"), &path("")])
        .status();
    assert!(unpack.unwrap().success());
    let expected: Value =
        serde_json::from_slice(&fs::read(format!("{RELEASE}/expected.json")).unwrap()).unwrap();

    let secret = path("cluster-secret");
    let strict = ["--quorum=2", "--cluster-secret-file", &secret];
    for (set, nodes, mode) in [
        ("one", 1, &[][..]),
        ("three", 3, &[]),
        ("quorum", 3, &strict),
    ] {
        let addresses = Vec::from_iter((0..nodes).map(|_| unused_address()));
        let seeds = Vec::from_iter(addresses.iter().map(SocketAddr::to_string)).join(",");
        let mut cluster = Cluster::default();
        for (number, address) in (1..).zip(addresses) {
            let data = path(&format!("{set}/node{number}"));
            let flags = [
                &["--cluster=shoal", "--join", &seeds, "--data-dir", &data],
                mode,
            ]
            .concat();
            cluster.adopt(Node::start_at(&format!("node{number}"), address, &flags));
        }
        wait_until_replicated(&cluster);

        assert_has_keys(&cluster[nodes], &expected["keys"]);
        for (name, etag) in expected["etags"][set].as_object().unwrap() {
            let response = cluster[1].get(&http_path(name));
            assert_eq!(response.header("etag"), etag.as_str(), "{set} {name}");
            assert_eq!(
                response.header("content-type"),
                expected["keys"][name]["content_type"].as_str(),
                "{set} {name}"
            );
        }
    }

    let cluster = Cluster::start(1);
    let copied = run(&[
        "copy",
        &path("cache.keys"),
        &format!("redis://{}", cluster[1].address),
    ]);
    assert_eq!(copied.code, 0, "{}", copied.stderr);
    assert_has_keys(&cluster[1], &expected["keys"]);
}

/// Asserts that the cluster has exactly these keys.
fn assert_has_keys(node: &Node, expected: &Value) {
    let expected = expected.as_object().unwrap();
    let mut client = Client::connect(node.address);
    let mut names = BTreeSet::new();
    for database in 0..16 {
        client.set_up(&[format!("SELECT {database}")]);
        let keys = to_json(&client.query("KEYS *"));
        let keys = keys.as_array().unwrap().iter();
        names.extend(keys.map(|key| format!("{database}/{}", key.as_str().unwrap())));
    }
    assert!(names.iter().eq(expected.keys()), "{names:?}");

    for (name, expected) in expected {
        let (database, key) = name.split_once('/').unwrap();
        client.set_up(&[format!("SELECT {database}")]);
        let key = Vec::from_iter(percent_decode_str(key));
        let mut read = |command: &str| {
            let word = |word: &str| {
                if word == "KEY" {
                    key.clone()
                } else {
                    word.into()
                }
            };
            client.send(&encode(&Vec::from_iter(command.split(' ').map(word))));
            to_json(&client.reply())
        };

        assert_eq!(read("TYPE KEY"), expected["type"], "{name}");
        let value = match expected["type"].as_str().unwrap() {
            "string" => read("GET KEY"),
            "list" => read("LRANGE KEY 0 -1"),
            "set" => sorted(read("SMEMBERS KEY")),
            "hash" => sorted(pairs(&read("HGETALL KEY"))),
            "zset" => pairs(&read("ZRANGE KEY 0 -1 WITHSCORES")),
            _ => read("XRANGE KEY - +"),
        };
        assert_eq!(abridged(value), expected["value"], "{name}");

        let expires_ms = read("PEXPIRETIME KEY").as_i64().unwrap();
        let wanted_ms = expected["expires_ms"].as_i64();
        assert!(
            wanted_ms.map_or(expires_ms == -1, |ms| ms.abs_diff(expires_ms) <= 2000),
            "{name}: {expires_ms}"
        );
        if let Some(count) = expected.get("count") {
            assert_eq!(read("PFCOUNT KEY"), *count, "{name}");
        }
        if let Some(id) = expected.get("last_id") {
            let fields = pairs(&read("XINFO STREAM KEY"));
            assert!(
                fields
                    .as_array()
                    .unwrap()
                    .contains(&json!(["last-generated-id", id])),
                "{name}"
            );
        }
    }
}

fn http_path(name: &str) -> String {
    let (database, key) = name.split_once('/').unwrap();
    let key = Vec::from_iter(percent_decode_str(key));
    let key = percent_encode(&key, NON_ALPHANUMERIC);
    match database {
        "0" => format!("/api/v1/cache/{key}"),
        _ => format!("/api/v1/cache/%00{database}%00{key}"),
    }
}

fn to_json(reply: &Reply) -> Value {
    match reply {
        Reply::Text(text) => percent_encode(text.as_bytes(), ENCODED).to_string().into(),
        Reply::Binary(bytes) => percent_encode(bytes, ENCODED).to_string().into(),
        Reply::Integer(number) => (*number).into(),
        Reply::Array(items) => items.iter().map(to_json).collect(),
        Reply::Nil => Value::Null,
        Reply::Error(error) => panic!("{error}"),
    }
}

fn pairs(items: &Value) -> Value {
    items.as_array().unwrap().chunks(2).collect()
}

fn sorted(mut items: Value) -> Value {
    let name = |item: &Value| item.as_str().or(item[0].as_str()).map(String::from);
    items.as_array_mut().unwrap().sort_by_key(name);
    items
}

/// Replaces a long value with its length and its hash.
fn abridged(value: Value) -> Value {
    let text = as_python_prints(&value);
    if text.len() < 500 {
        return value;
    }
    let hash = digest(&SHA256, text.as_bytes());
    let hash = String::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}")));
    let length = value
        .as_array()
        .map(Vec::len)
        .or(value.as_str().map(str::len));
    json!({"length": length, "sha256_of_json": hash})
}

fn as_python_prints(value: &Value) -> String {
    match value {
        Value::Array(items) => format!(
            "[{}]",
            Vec::from_iter(items.iter().map(as_python_prints)).join(", ")
        ),
        other => other.to_string(),
    }
}
