//! Limits on untrusted HTTP clients: oversized requests, slow clients and floods.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::http::{self, Response, exchange};
use crate::malformed_http::refused;
use crate::needs::Need::{OpenFiles, Tool};
use crate::needs::skip_if_missing;
use crate::node::{Node, key_path};
use crate::process::{Signal, WAIT_TIMEOUT};
use crate::timing::{Timing, with_timing};

const JSON: (&str, &str) = ("content-type", "application/json");

#[test]
fn oversized_headers_and_paths_are_rejected() {
    let cluster = Cluster::start(1);
    let long = format!(
        "GET / HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n",
        "y".repeat(128 << 10)
    );
    exchange(cluster[1].address, long.as_bytes())
        .expect("node should respond")
        .expect_error(431, "too_large");

    let many = format!(
        "GET / HTTP/1.1\r\nhost: localhost\r\n{}\r\n",
        "x: y\r\n".repeat(101)
    );
    exchange(cluster[1].address, many.as_bytes())
        .expect("node should respond")
        .expect_error(431, "too_large");

    // Send requests that never end. As soon as a request exceeds the size limit, the node must
    // return an error or close the connection.
    for (endless, expected_prefixes) in [
        (
            format!("GET /{}", "a".repeat(100 << 10)).into_bytes(),
            &["HTTP/1.1 431 ", "HTTP/1.1 414 "][..],
        ),
        (
            vec![0xff; 100 << 10],
            &["-ERR Protocol error: too big inline request"],
        ),
    ] {
        let mut stream = http::connect(cluster[1].address).expect("connect should succeed");
        let _ = stream.write_all(&endless);
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        assert!(
            response.is_empty()
                || expected_prefixes
                    .iter()
                    .any(|prefix| response.starts_with(prefix)),
            "{response}"
        );
    }
    assert!(refused(&cluster[1], "head_size") >= 2);

    let fits = format!(
        "GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nx: {}\r\n\r\n",
        "y".repeat(8 << 10)
    );
    assert_eq!(
        exchange(cluster[1].address, fits.as_bytes())
            .expect("node should respond")
            .status,
        200
    );
}

with_timing!(slow_clients_are_timed_out);
fn slow_clients_are_timed_out(timing: Timing) {
    let flags = [
        "--header-timeout",
        "1s",
        "--body-timeout",
        "1s",
        "--idle-timeout",
        "2s",
    ];
    let cluster = Cluster::start_with(1, &flags);

    let started = Instant::now();
    let slow = |bytes: &[u8]| {
        let mut stream = http::connect(cluster[1].address).expect("connect should succeed");
        stream.write_all(bytes).expect("write should succeed");
        stream
    };
    let read_all = |mut stream: TcpStream| {
        let mut response = Vec::new();
        stream
            .read_to_end(&mut response)
            .expect("node should close the connection");
        String::from_utf8_lossy(&response).into_owned()
    };
    let is_timeout = |response: &str| {
        response.starts_with("HTTP/1.1 408 ") && response.contains(r#""error":"timeout""#)
    };

    // This client requests more data than the socket buffers can hold, and never reads the
    // response.
    let value = vec![b'x'; 7 << 20];
    assert_eq!(
        cluster[1]
            .request("PUT", &key_path("long"), &[], &value)
            .status,
        204
    );

    let stalled_reader =
        slow(&b"GET /api/v1/cache/long HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(4));
    let mut events = slow(b"GET /admin/events HTTP/1.1\r\nhost: localhost\r\n\r\n");
    let head = slow(b"GET /api/v1/health HTTP/1.1\r\nhost:");
    let body =
        slow(b"PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 10\r\n\r\nhalf");
    let idle = slow(b"");
    let keep_alive = slow(b"GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\n\r\n");

    for response in [read_all(head), read_all(body)] {
        assert!(is_timeout(&response), "{response}");
    }
    assert_eq!(read_all(idle), "");
    assert!(read_all(keep_alive).starts_with("HTTP/1.1 200 "));
    timing.assert_below(started.elapsed(), Duration::from_secs(5));

    cluster.wait_until(
        "the client that never reads is disconnected",
        WAIT_TIMEOUT,
        || refused(&cluster[1], "response_time") == 1,
    );
    drop(stalled_reader);

    // The idle timeout does not apply to an event stream, even if it carries no events.
    assert!(
        events.read(&mut [0; 1 << 16]).is_ok_and(|bytes| bytes > 0),
        "event stream should still be open"
    );

    for (reason, count) in [
        ("head_time", 1),
        ("body_time", 1),
        ("response_time", 1),
        ("idle", 2),
    ] {
        assert_eq!(refused(&cluster[1], reason), count, "{reason}");
    }
    assert_eq!(cluster[1].value("a"), None);
}

/// Returns the node's resident set size in bytes.
fn resident_bytes(node: &mut Node) -> u64 {
    shoal_kit::process::status_bytes(node.pid(), "VmRSS:")
}

/// Returns the node's peak resident set size in bytes.
fn peak_bytes(node: &mut Node) -> u64 {
    shoal_kit::process::status_bytes(node.pid(), "VmHWM:")
}

with_timing!(oversized_requests_are_rejected_before_buffering);
fn oversized_requests_are_rejected_before_buffering(timing: Timing) {
    let mut cluster = Cluster::start(1);
    let before = resident_bytes(cluster.node(1));
    let announced =
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1073741824\r\n\r\nx";
    let mut stream = http::connect(cluster[1].address).expect("connect should succeed");
    let started = Instant::now();
    stream
        .write_all(announced.as_bytes())
        .expect("write should succeed");
    let mut response = [0; 12];
    stream
        .read_exact(&mut response)
        .expect("node should respond");
    assert_eq!(&response, b"HTTP/1.1 413");
    timing.assert_below(started.elapsed(), Duration::from_secs(1));

    // Repeat the upload with chunked encoding, so that the node does not know its size in advance.
    let mut stream = http::connect(cluster[1].address).expect("connect should succeed");
    stream
        .write_all(b"PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n")
        .expect("write should succeed");
    let chunk = [b"100000\r\n", &vec![b'x'; 1 << 20][..], b"\r\n"].concat();
    let sent = (0..1024)
        .take_while(|_| stream.write_all(&chunk).is_ok())
        .count();
    assert!(sent < 100, "node accepted {sent} MiB");

    let bomb = |count: usize| {
        format!(
            r#"{{"operations":[{}{{"op":"get","key":"a"}}]}}"#,
            r#"{"op":"get","key":"a"},"#.repeat(count)
        )
    };

    for (body, status, code) in [
        (bomb(800_000), 413, "too_large"),
        (
            format!(r#"{{"operations":{}"#, "[".repeat(1 << 20)),
            400,
            "invalid_request",
        ),
        (
            format!(r#"{{"operations":[{}]}}"#, r#"{"a":"#.repeat(100_000)),
            400,
            "invalid_request",
        ),
        (
            format!(
                r#"{{"operations":[{{"op":"get","key":"a","more":[{}0]}}]}}"#,
                "0,".repeat(5_000_000)
            ),
            200,
            "",
        ),
        (
            format!(
                r#"{{"operations":[{{"op":"put","key":"a","value":"v","ttl":[{}0]}}]}}"#,
                "0,".repeat(5_000_000)
            ),
            200,
            "",
        ),
    ] {
        let response: Response =
            cluster[1].request("POST", "/api/v1/batch", &[JSON], body.as_bytes());
        if status == 200 {
            response.expect(200);
        } else {
            response.expect_error(status, code);
        }
    }
    assert_eq!(refused(&cluster[1], "batch_size"), 1);

    // Send a small batch that reads the same large value 500 times.
    let value = vec![b'x'; 8 << 20];
    assert_eq!(
        cluster[1]
            .request("PUT", &key_path("long"), &[], &value)
            .status,
        204
    );

    let gets = json!({"operations": vec![json!({"op": "get", "key": "long"}); 500]});
    let response = cluster[1].post("/api/v1/batch", &gets);
    assert!(
        response.body.len() < 40 << 20,
        "{} MiB",
        response.body.len() >> 20
    );
    let statuses: Vec<_> = response.expect(200)["results"]
        .as_array()
        .expect("results should be an array")
        .iter()
        .map(|result| result["status"].clone())
        .collect();
    assert!(statuses[0] == 200 && statuses[499] == 413, "{statuses:?}");
    drop(response);

    let deep = format!(r#"{{"value":{}"#, "[".repeat(100_000));
    cluster[1]
        .request("PUT", &key_path("a"), &[JSON], deep.as_bytes())
        .expect_error(400, "invalid_request");
    assert_eq!(cluster[1].value("a"), None);

    let after = resident_bytes(cluster.node(1));
    assert!(
        after < before + (128 << 20),
        "RSS grew by {} MiB",
        (after - before) >> 20
    );
}

#[test]
fn batch_fetches_remote_values_only_up_to_the_response_limit() {
    let mut cluster = Cluster::start_with(2, &["--copies", "1", "--request-timeout", "30s"]);
    let key = cluster.key_owned_by(2);
    assert_eq!(
        cluster[2]
            .request("PUT", &key_path(&key), &[], &vec![b'x'; 8 << 20])
            .status,
        204
    );

    let before = resident_bytes(cluster.node(1));
    let gets = json!({"operations": vec![json!({"op": "get", "key": key}); 200]});
    let response = cluster[1].post("/api/v1/batch", &gets).expect(200);

    let statuses: Vec<_> = response["results"]
        .as_array()
        .expect("results should be an array")
        .iter()
        .map(|result| &result["status"])
        .collect();
    assert!(
        statuses[..3].iter().all(|status| **status == 200),
        "{statuses:?}"
    );
    assert!(
        statuses[4..].iter().all(|status| **status == 413),
        "{statuses:?}"
    );

    let peak = peak_bytes(cluster.node(1));
    assert!(
        peak < before + (160 << 20),
        "peak RSS grew by {} MiB",
        (peak - before) >> 20
    );
}

#[test]
fn slow_clients_use_bounded_memory_and_do_not_block_small_requests() {
    let flags = [
        "--max-body-memory",
        "192MiB",
        "--max-requests",
        "3",
        "--body-timeout",
        "5s",
    ];
    let mut cluster = Cluster::start_with(1, &flags);
    let value = vec![b'x'; 8 << 20];
    assert_eq!(
        cluster[1]
            .request("PUT", &key_path("long"), &[], &value)
            .status,
        204
    );

    let address = cluster[1].address;
    let start_request = |bytes: &[u8]| {
        let mut stream = http::connect(address).expect("connect should succeed");
        // The write fails if the node has closed the connection.
        let _ = stream.write_all(bytes);
        stream
    };

    let before = resident_bytes(cluster.node(1));
    // Start 20 uploads (160 MB in total), and withhold the end of each body.
    let body = [
        &b"PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 8388608\r\n\r\n"[..],
        &value[..8_000_000],
    ]
    .concat();
    let slow: Vec<TcpStream> = (0..20).map(|_| start_request(&body)).collect();
    cluster.wait_until("the body memory limit is reached", WAIT_TIMEOUT, || {
        refused(&cluster[1], "body_memory") >= 1
    });

    let during = resident_bytes(cluster.node(1));
    assert!(
        during < before + (160 << 20),
        "RSS grew by {} MiB",
        (during - before) >> 20
    );

    // Small requests still succeed, because slow uploads do not count toward `--max-requests`.
    // Large responses are also unaffected, because they have a separate memory budget.
    cluster[1].put("short", "value");
    assert_eq!(cluster[1].value("short").as_deref(), Some("value"));
    assert_eq!(cluster[1].read("long").status, 200);

    cluster.wait_until("the slow uploads time out", WAIT_TIMEOUT, || {
        refused(&cluster[1], "body_time") >= 10
    });
    drop(slow);

    // Repeat with clients that never read their responses.
    let rejected_before = refused(&cluster[1], "body_memory");
    let _stalled_readers: Vec<TcpStream> =
        (0..20).map(|_| start_request(b"GET /api/v1/cache/long HTTP/1.1\r\nhost: localhost\r\naccept: application/octet-stream\r\n\r\n")).collect();
    cluster.wait_until("the body memory limit is reached", WAIT_TIMEOUT, || {
        refused(&cluster[1], "body_memory") > rejected_before
    });
    assert_eq!(cluster[1].value("short").as_deref(), Some("value"));

    cluster.wait_until(
        "the clients that never read are disconnected",
        WAIT_TIMEOUT,
        || refused(&cluster[1], "response_time") >= 5,
    );

    let response =
        http::request(address, "GET", &key_path("long"), &[], b"").expect("node should respond");
    assert_eq!(response.status, 200, "memory should have been released");
    drop(response);
    let after = resident_bytes(cluster.node(1));
    assert!(
        after < before + (64 << 20),
        "RSS grew by {} MiB",
        (after - before) >> 20
    );
}

#[test]
fn partial_requests_use_bounded_memory_and_do_not_block_small_requests() {
    if skip_if_missing(&[OpenFiles(4096)]) {
        return;
    }

    let head = [
        &b"GET /api/v1/health HTTP/1.1\r\nhost: localhost\r\nx: "[..],
        &vec![b'y'; 58_000],
    ]
    .concat();
    let body = [
        &b"PUT /api/v1/cache/slow HTTP/1.1\r\nhost: localhost\r\ncontent-length: 16001\r\n\r\n"[..],
        &vec![b'y'; 16_000],
    ]
    .concat();

    // Request heads (the request line and headers) and bodies have separate memory budgets. Count
    // the rejections for both, because body bytes that arrive together with the head are charged to
    // the head budget.
    let memory_rejections =
        |node: &Node| refused(node, "head_memory") + refused(node, "body_memory");
    for (bytes, what, memory, kept_at_least) in [
        (&head, "heads", "320MiB", 100),
        (&body, "bodies", "14MiB", 500),
    ] {
        let mut cluster = Cluster::start_with(1, &["--max-body-memory", memory]);
        cluster[1].put("key", "value");
        let (to, before) = (cluster[1].address, resident_bytes(cluster.node(1)));

        let mut streams = Vec::new();
        for _ in 0..1000 {
            let mut stream = http::connect(to).expect("connect should succeed");
            // The write fails if the node has closed the connection.
            let _ = stream.write_all(bytes);
            streams.push(stream);
        }
        cluster.wait_until("a memory limit is reached", WAIT_TIMEOUT, || {
            memory_rejections(&cluster[1]) >= 1
        });

        let peak = peak_bytes(cluster.node(1)) - before;
        let count = memory_rejections(&cluster[1]);
        println!(
            "peak RSS grew by {} MiB, {count} {what} rejected",
            peak >> 20
        );
        assert!(
            peak < 44 << 20,
            "partial {what} grew peak RSS by {} MiB",
            peak >> 20
        );
        assert!(count <= 1000 - kept_at_least, "{count} {what} rejected");

        // While the partial requests hold the memory, the node still serves requests that are small
        // or that arrive in one piece.
        cluster[1].put("short", "value");
        assert_eq!(cluster[1].value("key").as_deref(), Some("value"));
        let long_key = "%61".repeat(1024);
        assert_eq!(
            cluster[1].get(&format!("/api/v1/cache/{long_key}")).status,
            404
        );

        drop(streams);
        let accepts_large_requests = |cluster: &Cluster| {
            let long = [("x", &*"y".repeat(40_000))];
            http::request(to, "GET", &key_path("key"), &long, b"")
                .is_ok_and(|response| response.status == 200)
                && cluster[1]
                    .request("PUT", &key_path("key"), &[], &vec![b'v'; 15_000])
                    .status
                    == 204
        };
        cluster.wait_until("the memory is released", WAIT_TIMEOUT, || {
            accepts_large_requests(&cluster)
        });
        if refused(&cluster[1], "head_memory") > 0 {
            assert!(finds(to, "too many large requests", "raise the limit"));
        }
    }
}

#[test]
fn requests_waiting_for_an_owner_do_not_use_header_memory() {
    const CLIENTS: usize = 300;
    // `--max-body-memory 32MiB` gives the node a 1 MiB budget for reading headers, enough for only
    // 128 of these requests. Each of the 300 must release its header memory before it waits for the
    // paused owner.
    let mut cluster = Cluster::start_with(3, &["--max-body-memory=32MiB", "--copies=3"]);
    cluster.stop(2);
    let (node, value) = (&cluster[1], vec![b'x'; 20 << 10]);
    std::thread::scope(|scope| {
        let put =
            |client: usize| node.request("PUT", &key_path(&format!("key{client}")), &[], &value);
        let puts: Vec<_> = (0..CLIENTS)
            .map(|client| scope.spawn(move || put(client)))
            .collect();
        for put in puts {
            let response = put.join().expect("node should respond");
            assert_eq!(response.status, 204, "{response:?}");
        }
    });
    assert_eq!(refused(node, "head_memory"), 0);
}

#[test]
fn request_stream_and_batch_limits_are_enforced() {
    let flags = [
        "--max-requests",
        "2",
        "--max-event-streams",
        "1",
        "--copies=3",
    ];
    let mut cluster = Cluster::start_with(3, &flags);
    let is_healthy = |cluster: &Cluster| cluster[1].get("/api/v1/health").status == 200;
    cluster.wait_until("the node is ready", WAIT_TIMEOUT, || is_healthy(&cluster));

    // Pause an owner so that writes stay in flight.
    cluster.stop(2);
    let to = cluster[1].address;
    let writing: Vec<_> = (0..8)
        .map(|number| {
            std::thread::spawn(move || {
                http::request(to, "PUT", &key_path(&format!("key-{number}")), &[], b"v")
                    .expect("node should respond")
            })
        })
        .collect();

    while !writing.iter().all(JoinHandle::is_finished) {
        assert!(
            is_healthy(&cluster),
            "health checks should succeed under overload"
        );
        sleep(Duration::from_millis(5));
    }

    let responses: Vec<_> = writing
        .into_iter()
        .map(|thread| thread.join().expect("thread should not panic"))
        .collect();
    // Only two writes are in flight at a time. The others wait for them.
    assert!(
        responses.iter().all(|response| response.status == 204),
        "{responses:?}"
    );
    cluster.resume(2);

    let stream = || {
        let mut stream = http::connect(cluster[1].address).expect("connect should succeed");
        stream
            .write_all(b"GET /admin/events HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .expect("write should succeed");
        let mut status = [0; 12];
        stream.read_exact(&mut status).expect("node should respond");
        (stream, String::from_utf8_lossy(&status).into_owned())
    };
    let (first, status) = stream();
    assert_eq!(status, "HTTP/1.1 200");
    assert_eq!(stream().1, "HTTP/1.1 503");
    drop(first);
    cluster.wait_until("a new event stream is accepted", WAIT_TIMEOUT, || {
        stream().1 == "HTTP/1.1 200"
    });

    let gets = |count: usize| json!({"operations": vec![json!({"op": "get", "key": "a"}); count]});
    assert_eq!(cluster[1].post("/api/v1/batch", &gets(1000)).status, 200);
    cluster[1]
        .post("/api/v1/batch", &gets(1001))
        .expect_error(413, "too_large");
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("runtime should start")
}

/// Connects from the local IP address `source`.
async fn connect_from(
    source: [u8; 4],
    to: std::net::SocketAddr,
) -> std::io::Result<tokio::net::TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    socket.connect(to).await
}

#[test]
#[ignore = "needs the release's allocator; run make test SUITE=timing"]
fn memory_stays_within_the_estimate_when_clients_never_read() {
    const CONNECTIONS: usize = 30;
    let flags = [
        "--max-memory",
        "64MiB",
        "--max-value-size",
        "1MiB",
        "--max-connections-per-address",
        "8000",
    ];
    let mut cluster = Cluster::start_with(1, &flags);

    let node = &cluster[1];
    for number in 0..40 {
        let stored = node.request(
            "PUT",
            &key_path(&format!("long-{number}")),
            &[],
            &vec![b'v'; 1 << 20],
        );
        assert_eq!(stored.status, 204);
    }
    let long_keys = json!({"operations": (0..1000).map(|number| {
        json!({"op": "put", "key": format!("{number}{}", "k".repeat(1000)), "value": "v"})
    }).collect::<Vec<_>>()});
    assert_eq!(node.post("/api/v1/batch", &long_keys).status, 200);

    let wanted = node.get("/admin/diagnosis").json()["memory"]["wanted"]
        .as_u64()
        .expect("value should be a number");
    let openapi: serde_json::Value =
        serde_json::from_str(include_str!("../../src/http/openapi.json"))
            .expect("openapi.json should parse");
    let gets = json!({"operations": vec![json!({"op": "get", "key": "long-1"}); 60]}).to_string();

    let mut connections = Vec::new();
    for (path, methods) in openapi["paths"]
        .as_object()
        .expect("paths should be an object")
    {
        // Skip the leave endpoints, because they would shut down a node.
        if path.ends_with("/leave") {
            continue;
        }

        let methods = methods
            .as_object()
            .expect("path item should be an object")
            .keys()
            .filter(|name| *name != "parameters");
        for method in methods {
            let body = if path.ends_with("/batch") { &gets } else { "" };
            let (method, path) = (method.to_uppercase(), path.replace("{key}", "long-1"));
            let request = |extra_headers: &str| {
                let length = if method == "GET" {
                    String::new()
                } else {
                    format!("content-length: {}\r\n", body.len())
                };
                format!(
                    "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\naccept: */*\r\n\
                     {length}{extra_headers}\r\n{body}"
                )
            };

            // Send two kinds of load: many pipelined requests, and one request whose headers are
            // near the size limit.
            let (many, long) = (
                request("").repeat(20),
                request(&format!("x: {}\r\n", "y".repeat(60_000))),
            );
            for _ in 0..CONNECTIONS {
                for bytes in [&many, &long] {
                    let mut stream = http::connect(node.address).expect("connect should succeed");
                    stream
                        .set_nonblocking(true)
                        .expect("connection should be open");
                    let _ = stream.write(bytes.as_bytes());
                    connections.push(stream);
                }
            }
        }
    }

    sleep(Duration::from_secs(1));
    assert_eq!(node.get("/livez").status, 200);

    let peak = peak_bytes(cluster.node(1));
    println!(
        "{} connections: peak RSS {} MiB, estimate {} MiB",
        connections.len(),
        peak >> 20,
        wanted >> 20
    );
    assert!(
        peak < wanted,
        "peak RSS of {} MiB exceeds the estimate of {} MiB",
        peak >> 20,
        wanted >> 20
    );
}

/// Sends a GET on a new connection from `source` and returns the raw response.
async fn get_from(source: [u8; 4], to: std::net::SocketAddr, path: &str) -> String {
    let mut stream = connect_from(source, to)
        .await
        .expect("connect should succeed");
    let mut response = Vec::new();
    // Ignore errors: when a connection limit is exceeded, the node may close the connection without
    // responding.
    let _ = stream
        .write_all(
            format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
                .as_bytes(),
        )
        .await;
    let _ = tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_end(&mut response)).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[test]
fn idle_connections_do_not_starve_other_clients_or_probes() {
    if skip_if_missing(&[OpenFiles(4096)]) {
        return;
    }

    let flags = [
        "--max-connections",
        "500",
        "--max-connections-per-address",
        "400",
    ];
    let cluster = Cluster::start_with(2, &flags);
    let _heavy = crate::run_as_heavy();
    let (to, greedy, modest) = (cluster[1].address, [127, 0, 0, 2], [127, 0, 0, 3]);

    runtime().block_on(async {
        let mut idle = Vec::new();
        for _ in 0..400 {
            idle.push(
                connect_from(greedy, to)
                    .await
                    .expect("connect should succeed"),
            );
        }

        let mut rejected = 0;
        for _ in 0..1000 {
            let response = get_from(greedy, to, "/api/v1/stats").await;
            if response.starts_with("HTTP/1.1 503 ") && response.contains("from this address") {
                rejected += 1;
            }
        }
        assert!(
            rejected > 990,
            "only {rejected} of 1000 rejections gave the reason"
        );

        let mut others = Vec::new();
        for _ in 0..200 {
            others.push(
                connect_from(modest, to)
                    .await
                    .expect("connect should succeed"),
            );
        }

        // The node is now at its connection limit, and `greedy` has the most connections. The node
        // makes room for a new client by closing one of those, and rejects new connections from
        // `greedy`.
        let mut another = connect_from([127, 0, 0, 4], to)
            .await
            .expect("connect should succeed");
        another
            .write_all(b"GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await
            .expect("connection should be open");
        let mut status = [0; 12];
        another
            .read_exact(&mut status)
            .await
            .expect("node should respond");
        assert_eq!(&status, b"HTTP/1.1 200");

        // Keep `another` open, so that the node stays at its connection limit.
        others.push(another);
        others.push(
            connect_from(modest, to)
                .await
                .expect("connect should succeed"),
        );
        let refused = get_from(greedy, to, "/api/v1/stats").await;
        assert!(
            refused.starts_with("HTTP/1.1 503 ") && refused.contains("overloaded"),
            "{refused}"
        );

        for path in ["/livez", "/api/v1/health"] {
            let probe = get_from(greedy, to, path).await;
            assert!(probe.starts_with("HTTP/1.1 200 "), "{probe}");
        }

        let mut closed = 0;
        for stream in &mut idle {
            let read = tokio::time::timeout(Duration::from_millis(1), stream.read_u8()).await;
            if read.is_ok() {
                closed += 1;
            }
        }
        assert!(
            (100..=110).contains(&closed),
            "{closed} idle connections were closed"
        );

        for mut stream in others {
            // Expect a timeout or data, but not EOF or an error. Data is possible because one
            // connection still has part of a response unread.
            let mut rest = [0; 10_000];
            let read = tokio::time::timeout(Duration::from_millis(1), stream.read(&mut rest)).await;
            assert!(
                !matches!(read, Ok(Ok(0) | Err(_))),
                "connections from other addresses should stay open"
            );
        }
    });

    assert!(refused(&cluster[1], "connections_per_address") >= 1000);
    assert!(cluster.is_converged());
}

/// Checks the TCP keepalive timer with `ss`, because waiting for the timer to fire would take too
/// long.
#[test]
fn tcp_keepalive_detects_a_dead_client_within_a_minute() {
    if skip_if_missing(&[Tool("ss")]) {
        return;
    }

    let node = Node::start("n1", &[]);
    let _idle = http::connect(node.address).expect("connect should succeed");
    let port = format!("sport = :{}", node.address.port());

    let ss_output = || {
        let listed = std::process::Command::new("ss")
            .args(["-Htno", "state", "established", &port])
            .output();
        String::from_utf8_lossy(&listed.expect("ss should run").stdout).into_owned()
    };
    let keepalive_seconds = || {
        let text = ss_output();
        let (_, timer) = text.split_once("timer:(keepalive,")?;
        timer
            .split_once("sec,")?
            .0
            .parse::<u32>()
            .ok()
            .filter(|seconds| *seconds <= 45)
    };

    assert!(
        crate::process::poll(WAIT_TIMEOUT, || keepalive_seconds().is_some()),
        "{}",
        ss_output()
    );
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn node_keeps_serving_during_stop_delay() {
    let mut cluster = Cluster::start_with(2, &["--stop-delay", "2s"]);
    cluster[1].put("key", "value");

    let signaled_at = Instant::now();
    cluster[2].signal(Signal::TERM);
    cluster.wait_until("the health check fails", WAIT_TIMEOUT, || {
        cluster[2].get("/api/v1/health").status == 503
    });

    while signaled_at.elapsed() < Duration::from_millis(1500) {
        let response = cluster[2].request(
            "GET",
            &key_path("key"),
            &[("connection", "keep-alive")],
            b"",
        );
        assert_eq!(
            (response.status, response.header("connection")),
            (200, Some("close"))
        );
        assert_eq!(
            cluster[1]
                .view()
                .expect("node should report its cluster view")
                .members["n2"]
                .0,
            "healthy",
            "n2 should still be a member"
        );
        sleep(Duration::from_millis(100));
    }

    assert!(cluster.node(2).process().wait(WAIT_TIMEOUT).success());
    assert!(signaled_at.elapsed() > Duration::from_secs(2));
}

with_timing!(slowloris_attack_does_not_affect_other_clients);
fn slowloris_attack_does_not_affect_other_clients(timing: Timing) {
    if skip_if_missing(&[OpenFiles(4096)]) {
        return;
    }

    let cluster = Cluster::start_with(2, &["--header-timeout", "1s"]);
    let to = cluster[1].address;

    let slowloris = std::thread::spawn(move || {
        runtime().block_on(async move {
            let mut streams = Vec::new();
            for _ in 0..500 {
                let mut stream = connect_from([127, 0, 0, 2], to)
                    .await
                    .expect("connect should succeed");
                stream
                    .write_all(b"GET /api/v1/health HTTP/1.1\r\nx: ")
                    .await
                    .expect("write should succeed");
                streams.push(stream);
            }

            let started = Instant::now();
            while started.elapsed() < Duration::from_secs(2) {
                for stream in &mut streams {
                    // Ignore errors, which are expected once the node has closed the connection.
                    let _ = stream.write_all(b"y").await;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }

            let mut timed_out = 0;
            for stream in &mut streams {
                let mut response = Vec::new();
                let _ = stream.read_to_end(&mut response).await;
                if response.starts_with(b"HTTP/1.1 408 ") {
                    timed_out += 1;
                }
            }
            timed_out
        })
    });

    let mut latencies = Vec::new();
    for number in 0.. {
        let sent_at = Instant::now();
        let key = format!("key-{number}");
        cluster[1].put(&key, "value");
        assert_eq!(cluster[1].value(&key).as_deref(), Some("value"));
        latencies.push(sent_at.elapsed());
        if slowloris.is_finished() {
            break;
        }
        sleep(Duration::from_millis(2));
    }

    // Some clients may not receive the 408 response. A client that sends more data after the
    // timeout gets a TCP reset instead.
    let timed_out: usize = slowloris.join().expect("thread should not panic");
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100];
    println!(
        "{} rounds, p99 {p99:?}, {timed_out} of 500 received a 408",
        latencies.len()
    );
    timing.assert_below(p99, Duration::from_millis(500));
    assert_eq!(refused(&cluster[1], "head_time"), 500);
}
