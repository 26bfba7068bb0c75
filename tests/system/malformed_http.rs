//! Handling of malformed or ambiguous HTTP requests from untrusted clients. Also checks which parts
//! of a request are forwarded to peers.

use std::io::{Read, Write};

use serde_json::json;

use crate::cluster::Cluster;
use crate::http::{self, exchange};
use crate::node::{Node, key_path};
use crate::ports::unused_address;
use crate::process::WAIT_TIMEOUT;
use crate::proxy::Proxy;
use crate::shared;

/// Returns the node's `shoal_http_refused_total` counter for `reason`.
pub(crate) fn refused(node: &Node, reason: &str) -> u64 {
    let text = node.get("/metrics").text();
    let name = format!(
        "shoal_http_refused_total{{reason=\"{reason}\",node=\"{}\"}} ",
        node.id
    );
    let line = text.lines().find_map(|line| line.strip_prefix(&name));
    line.and_then(|value| value.parse().ok())
        .unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// Sends `bytes` and returns everything that the node sends until it closes the connection.
fn all_responses(node: &Node, bytes: &str) -> String {
    let mut stream = http::connect(node.address).expect("connect should succeed");
    stream
        .write_all(bytes.as_bytes())
        .expect("write should succeed");
    stream
        .shutdown(std::net::Shutdown::Write)
        .expect("connection should be open");
    let mut responses = Vec::new();
    let _ = stream.read_to_end(&mut responses);
    String::from_utf8_lossy(&responses).into_owned()
}

#[test]
fn malformed_http_is_rejected_with_a_standard_error_body() {
    let cluster = Cluster::start(1);
    for request in [
        "GET HTTP/1.1\r\n\r\n",
        "\u{16}\u{3}\u{1}\r\n\r\n",
        "\0\0\0\0 HTTP/1.1\r\n\r\n",
        "GET / HTTP/9.9\r\n\r\n",
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nxx",
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1, 2\r\n\r\nxx",
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: +1\r\n\r\nx",
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: -1\r\n\r\nx",
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked, identity\r\n\r\n0\r\n\r\n",
        "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: xchunked\r\n\r\n0\r\n\r\n",
        "PUT /api/v1/cache/a HTTP/1.0\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        "GET /api/v1/cache/a HTTP/1.1\r\nhost : x\r\n\r\n",
        "GET /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\n folded: y\r\n\r\n",
        "GET /api/v1/cache/a HTTP/1.1\r\nx: a\0b\r\n\r\n",
        "GET /api/v1/cache/a b HTTP/1.1\r\nhost: localhost\r\n\r\n",
    ] {
        let response = exchange(cluster[1].address, request.as_bytes());
        let response = response.unwrap_or_else(|error| panic!("{request:?}: {error}"));
        response.expect_error(400, "invalid_request");
    }

    assert!(refused(&cluster[1], "malformed") >= 10);
    assert_eq!(cluster[1].value("a"), None);
}

#[test]
fn ambiguous_body_length_cannot_smuggle_a_request() {
    let cluster = Cluster::start(1);
    let smuggled =
        "PUT /api/v1/cache/smuggled HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\nx";
    let chunked = "0\r\n\r\n";
    for fields in [
        "content-length: 5\r\ntransfer-encoding: chunked",
        "transfer-encoding: chunked\r\ncontent-length: 5",
        "content-length: 4\r\nTransfer-Encoding:\tchunked",
    ] {
        let outer = format!(
            "PUT /api/v1/cache/outer HTTP/1.1\r\nhost: localhost\r\n{fields}\r\n\r\n{chunked}"
        );
        let responses = all_responses(&cluster[1], &format!("{outer}{smuggled}"));
        assert_eq!(responses.matches("HTTP/1.1 ").count(), 1, "{responses}");
    }
    assert_eq!(cluster[1].value("smuggled"), None);
    // Unambiguous requests can still be pipelined.
    let responses = all_responses(&cluster[1], &smuggled.repeat(2));
    assert_eq!(responses.matches("HTTP/1.1 204").count(), 2, "{responses}");
}

#[test]
fn crlf_and_nul_in_a_key_are_treated_as_data() {
    let cluster = shared::cluster(2);
    for key in [
        "a\r\nx-evil: 1\r\n\r\nHTTP/1.1 200 OK",
        "a\0b",
        "\0",
        "../../admin/cluster",
        "a//b?c#d",
        "\u{7f}\t",
    ] {
        assert_eq!(
            cluster[1]
                .request("PUT", &key_path(key), &[], key.as_bytes())
                .status,
            204
        );
        let response = cluster[2].read(key);
        assert_eq!(
            (&response.expect(200)["value"], response.header("x-evil")),
            (&json!(key), None)
        );
        let message = cluster[1].read(&format!("{key}-absent")).expect(404);
        assert_eq!(message["key"], format!("{key}-absent"));
    }

    // The HTTP parser must reject a NUL or CR in the path unless it is percent-encoded.
    for bytes in [
        "GET /api/v1/cache/a\0b HTTP/1.1\r\nhost: localhost\r\n\r\n",
        "GET /api/v1/cache/a\rb HTTP/1.1\r\nhost: localhost\r\n\r\n",
    ] {
        exchange(cluster[1].address, bytes.as_bytes())
            .expect("node should respond")
            .expect_error(400, "invalid_request");
    }

    // The node must reject an invalid content type, because it would later send that content type
    // in a response header.
    let types = [("content-type", "text/plain; x=\u{e9}")];
    cluster[1]
        .request("PUT", &key_path("typed"), &types, b"v")
        .expect_error(400, "invalid_request");
}

#[test]
fn client_headers_are_not_forwarded_to_peers() {
    let listen = unused_address();
    let proxy = Proxy::start(listen);
    let mut cluster = Cluster::start_with(1, &["--anonymous-clients"]);
    let (seed, advertised) = (cluster[1].address.to_string(), proxy.address.to_string());
    cluster.adopt(Node::start_at(
        "n2",
        listen,
        &["--join", &seed, "--advertise", &advertised],
    ));
    cluster.wait_until("the two nodes form a cluster", WAIT_TIMEOUT, || {
        cluster.is_replicated()
    });

    let headers = [
        ("content-type", "text/x-visible"),
        ("x-needle", "hidden-needle"),
        ("cookie", "hidden-needle"),
        ("authorization", "Bearer hidden-needle"),
        ("x-forwarded-for", "hidden-needle"),
        ("user-agent", "hidden-needle"),
    ];
    for number in 0..20 {
        let path = format!("/api/v1/cache/visible-{number}?ttl=60");
        assert_eq!(
            cluster[1]
                .request("PUT", &path, &headers, b"visible-value")
                .status,
            204
        );
        let path = path.trim_end_matches("?ttl=60");
        assert_eq!(cluster[1].request("GET", path, &headers, b"").status, 200);
    }

    let traffic = proxy.tcp_bytes();
    let has = |text: &str| {
        traffic
            .windows(text.len())
            .any(|part| part == text.as_bytes())
    };
    assert!(
        has("visible-7") && has("visible-value") && has("text/x-visible"),
        "writes should pass through the proxy"
    );
    assert!(!has("hidden-needle") && !has("ttl=60") && !has("/api/v1/"));
}
