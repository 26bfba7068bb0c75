//! The CPU time spent on a request must be proportional to the request's size, regardless of its
//! contents.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use shoal_kit::measurements::Measurements;

use crate::cluster::Cluster;
use crate::http::{connect, exchange};
use crate::node::{Node, batch};
use crate::process::cpu_seconds;
use crate::timing::{Timing, with_timing};

/// The number of headers in a test request. With `FIELD_BYTES` bytes per header, the request is
/// just under the default limits of 100 headers and 64 KiB.
const FIELDS: usize = 95;
const FIELD_BYTES: usize = 600;
/// Every header that the node reads, plus one that it ignores.
const HEADER_NAMES: &[&str] = &[
    "accept",
    "accept-encoding",
    "authorization",
    "content-encoding",
    "content-type",
    "cookie",
    "expect",
    "forwarded",
    "if-match",
    "if-none-match",
    "origin",
    "prefer",
    "sec-fetch-site",
    "shoal-proof",
    "traceparent",
    "transfer-encoding",
    "via",
    "x-api-key",
    "x-forwarded-for",
    "x-nothing",
];
/// Fragments to repeat in header values: list separators, q-values, entity tags, and a character
/// that must be escaped in error messages.
const ELEMENTS: &[&str] = &[",", "a;q=0.1,", "\"a\",", "\u{80}"];

/// Returns the node's mean CPU time per request in seconds, and the size of the largest error body
/// in bytes.
fn cost(node: &Node, requests: &[Vec<u8>]) -> (f64, usize) {
    let before = cpu_seconds(&[node.pid()]);
    let responses = requests
        .iter()
        .map(|request| exchange(node.address, request).expect("node should respond"));
    let longest = responses
        .filter(|response| response.status >= 400)
        .map(|error| error.body.len())
        .max();
    (
        (cpu_seconds(&[node.pid()]) - before) / requests.len() as f64,
        longest.unwrap_or_default(),
    )
}

with_timing!(pathological_requests_use_bounded_cpu_time);
fn pathological_requests_use_bounded_cpu_time(timing: Timing) {
    // The bound is for the debug build, in which a wasteful loop stands out most.
    let cluster = Cluster::start_with_binary(env!("CARGO_BIN_EXE_shoal"), 1, &[]);
    let node = &cluster[1];
    let head = |line: &str, fields: &str| {
        format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{fields}\r\n")
            .into_bytes()
    };

    let mut kinds: Vec<(String, Vec<Vec<u8>>)> = Vec::new();
    for name in HEADER_NAMES {
        let field = |element: &str| {
            format!(
                "{name}: {}\r\n",
                element.repeat(FIELD_BYTES / element.len())
            )
        };
        let lines = [
            "GET /api/v1/cache/a",
            "PUT /api/v1/cache/a",
            "GET /api/v1/ring",
        ];
        let heads = ELEMENTS.iter().flat_map(|element| {
            lines
                .iter()
                .map(|line| head(line, &field(element).repeat(FIELDS)))
        });
        kinds.push(((*name).into(), heads.collect()));
    }

    for (path, element) in [
        ("GET /api/v1/cache/", "%25"),
        ("GET /api/v1/cache/a?", "ttl&"),
        ("GET /api/v1/keys?", "limit=1&"),
        ("GET /api/v1/keys?", "a"),
        ("GET /api/v1/keys?prefix=", "%25"),
        ("GET /admin/nodes?", "node&"),
        ("GET /admin/nodes?node=", "a"),
        ("GET /admin/hot-keys?", "a"),
        ("DELETE /admin/locate/", "a"),
        ("GET /", "\""),
    ] {
        let target = format!("{path}{}", element.repeat((60 << 10) / element.len()));
        kinds.push((format!("{path}{element}"), vec![head(&target, ""); 4]));
    }

    let body = |line: &str, body: &str| {
        let fields = format!(
            "content-type: application/json\r\ncontent-length: {}\r\n",
            body.len()
        );
        [head(line, &fields), body.into()].concat()
    };
    for (start, element, end) in [
        ("", "[", ""),
        ("{\"value\":\"", "\\u0061", "\"}"),
        ("{\"value\":\"a\",\"ttl\":1", "0", "}"),
        ("{", "\"value\":\"a\",", "\"value\":\"a\"}"),
        (
            "{\"operations\":[",
            "{\"op\":\"get\",\"key\":\"a\"},",
            "{}]}",
        ),
        ("{\"operations\":[", "{},", "{}]}"),
    ] {
        let json = format!("{start}{}{end}", element.repeat((60 << 10) / element.len()));
        let requests = ["PUT /api/v1/cache/a", "POST /api/v1/batch"].map(|line| body(line, &json));
        kinds.push((
            format!("{start}{element}"),
            [requests.clone(), requests].concat(),
        ));
    }

    for (kind, requests) in kinds {
        let (seconds, longest) = cost(node, &requests);
        eprintln!("{:5.1} ms, {longest} bytes: {kind}", seconds * 1e3);
        timing.assert_below(Duration::from_secs_f64(seconds), Duration::from_millis(50));
        assert!(longest < 1500, "{kind}: error body is {longest} bytes");
    }
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn key_listing_barely_delays_other_clients() {
    const KEYS: usize = 300_000;
    const LISTERS: usize = 4;
    const WRITES: usize = 1000;
    let cluster = Cluster::start(2);
    for first in (0..KEYS).step_by(1000) {
        let put = |number| json!({"op": "put", "key": format!("key-{number}"), "value": "v"});
        batch(
            cluster[1].address,
            &(first..first + 1000).map(put).collect::<Vec<_>>(),
        )
        .expect("batch should succeed");
    }

    let written = AtomicUsize::new(0);
    let (mut latencies, lists) = (Measurements::default(), AtomicUsize::new(0));
    thread::scope(|scope| {
        for _ in 0..LISTERS {
            scope.spawn(|| {
                while written.load(Ordering::Relaxed) < WRITES {
                    cluster[1]
                        .get("/api/v1/keys?prefix=none-begins-so")
                        .expect(200);
                    lists.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        while written.fetch_add(1, Ordering::Relaxed) < WRITES {
            let started = Instant::now();
            cluster[1].put("other", "v");
            latencies.add(started.elapsed().as_secs_f64() * 1e3);
        }
    });

    let (p99, lists) = (latencies.quantile(0.99), lists.into_inner());
    println!(
        "{lists} pages listed; write latency: median {:.1} ms, p99 {p99:.1} ms",
        latencies.median()
    );
    assert!(lists >= 2 * LISTERS, "listings should overlap the writes");
    assert!(p99 <= 20.0, "{p99:.1} ms");
}

#[test]
fn rejected_request_keeps_connection_usable_or_announces_close() {
    let cluster = Cluster::start(1);
    let json = "content-type: application/json\r\n";
    let form = "content-type: application/x-www-form-urlencoded\r\n";
    for (line, fields, bytes) in [
        ("PUT /api/v1/cache/a", form, 10),
        ("PUT /api/v1/cache/%00", json, 10),
        ("PUT /api/v1/cache/a", "content-encoding: gzip\r\n", 10),
        ("PUT /api/v1/cache/a", "content-encoding: gzip\r\n", 1 << 20),
        ("PUT /api/v1/cache/a", "if-match: a\r\n", 10),
        ("GET /api/v1/cache/a", "", 10),
        ("POST /api/v1/batch", form, 10),
        ("POST /nowhere", "", 10),
        ("GET /admin/nodes", "host: localhost\r\n", 10),
    ] {
        let mut stream = connect(cluster[1].address).expect("connect should succeed");
        let head = format!(
            "{line} HTTP/1.1\r\nhost: localhost\r\n{fields}content-length: {bytes}\r\n\r\n"
        );
        stream
            .write_all(head.as_bytes())
            .expect("write should succeed");

        // Mimic clients that send the body separately from the headers.
        thread::sleep(Duration::from_millis(20));
        let _ = stream.write_all(&vec![b'x'; bytes]);
        let mut response = vec![0; 64 << 10];
        let read = stream.read(&mut response).expect("node should respond");
        let response = String::from_utf8_lossy(&response[..read]).to_ascii_lowercase();

        if !response.contains("connection: close") {
            let next =
                b"GET /api/v1/health HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
            stream.write_all(next).expect("write should succeed");
            let mut health = String::new();
            stream
                .read_to_string(&mut health)
                .expect("node should respond");
            assert!(
                health.starts_with("HTTP/1.1 200 "),
                "{line} {fields}: {response}, and then {health:?}"
            );
        }
    }
}
