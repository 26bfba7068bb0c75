//! Connections from clients that pose as peers.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde::Serialize;
use shoal::node::Operation;
use shoal::node::message::{Execute, Item, Origin, Request};
use shoal::types::{Condition, ContentType, Key, NewValue};
use shoal_replication::{Epoch, Instance};

use crate::cluster::Cluster;
use crate::http;
use crate::node::{Node, cluster_name};
use crate::process::WAIT_TIMEOUT;

/// Opens a connection and upgrades it to a peer link.
fn open_link(node: &Node) -> TcpStream {
    let mut stream = http::connect(node.address).expect("connect should succeed");
    let request = format!(
        "GET /internal/link HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n\
         upgrade: shoal-link\r\nshoal-protocols: 2\r\nshoal-cluster: {}\r\n\r\n",
        cluster_name()
    );
    stream
        .write_all(request.as_bytes())
        .expect("write should succeed");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("node should respond");
        head.push(byte[0]);
    }
    assert!(
        head.starts_with(b"HTTP/1.1 101 "),
        "{}",
        String::from_utf8_lossy(&head)
    );
    stream
}

/// Sends `bytes` on a new link and asserts that the node closes it and logs `reason`.
#[track_caller]
fn expect_closed(cluster: &Cluster, bytes: &[u8], reason: &str) {
    let mut stream = open_link(&cluster[1]);
    // The node may close the link before it has read everything.
    let _ = stream.write_all(bytes);

    let mut rest = Vec::new();
    let closed = stream.read_to_end(&mut rest);
    let timed_out = closed.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    assert!(
        !timed_out,
        "link is still open; received {} bytes",
        rest.len()
    );

    let logged = || {
        let closed = cluster[1].log().with_message("link closed");
        closed.iter().any(|line| {
            line["reason"]
                .as_str()
                .is_some_and(|text| text.contains(reason))
        })
    };
    cluster.wait_until(
        &format!("the log contains {reason:?}"),
        WAIT_TIMEOUT,
        logged,
    );

    cluster[1].put("key", "value");
    assert_eq!(cluster[2].value("key").as_deref(), Some("value"));
}

/// Encodes a frame header: frame length, request ID, sender uptime (ms), deadline (ms) and head
/// length.
fn header(bytes: u32, head: u32) -> Vec<u8> {
    [bytes, 1, 0, 1000, head]
        .iter()
        .flat_map(|field| field.to_le_bytes())
        .collect()
}

#[test]
fn malformed_frame_closes_only_its_link() {
    let cluster = Cluster::start(2);
    for (bytes, reason) in [
        (header(u32::MAX, 10), "frame of 4294967295 bytes"),
        (
            header(10, 11),
            "invalid frame header: message length 11 exceeds the frame length of 10",
        ),
        (
            [header(4, 4), vec![0xfa; 4]].concat(),
            "malformed message in frame",
        ),
        (
            put_frame(&"x".repeat(60_000)),
            "Content-Type too long: 60000 bytes (limit 256)",
        ),
    ] {
        expect_closed(&cluster, &bytes, reason);
    }

    // A Park-Miller generator with a fixed seed keeps failures reproducible.
    let mut state: u64 = 20_261_123;
    for _ in 0..20 {
        let noise = std::iter::repeat_with(|| {
            state = state * 48_271 % 0x7fff_ffff;
            (state >> 8) as u8
        });
        let noise: Vec<u8> = noise.take(4096).collect();
        let mut stream = open_link(&cluster[1]);
        let _ = stream.write_all(&noise);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let closed = stream.read_to_end(&mut Vec::new());
        assert!(
            !closed.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
            "link is still open"
        );
    }

    cluster[1].put("key", "value");
    assert_eq!(cluster[2].value("key").as_deref(), Some("value"));
}

/// Returns the request with which a made-up coordinator asks for `operation`.
pub(crate) fn execute(operation: Operation) -> Request {
    let origin = Origin {
        coordinator: Instance(1),
        watermark: 0,
    };
    Request::Execute(Execute {
        wants_commit_age: false,
        origin,
        items: [Item {
            operation,
            epoch: Epoch::default(),
            number: 1,
        }]
        .into(),
    })
}

/// Encodes a frame that puts an empty value. The types of a node cannot hold an invalid
/// `content_type`, so it replaces a valid one after encoding.
fn put_frame(content_type: &str) -> Vec<u8> {
    fn encode(value: impl Serialize) -> Vec<u8> {
        bincode::serde::encode_to_vec(value, bincode::config::standard())
            .expect("value should be encodable")
    }
    let key = Key::parse("key").expect("key should be valid");
    let new = NewValue {
        content_type: Some(ContentType::octets()),
        ..NewValue::string("".into(), None)
    };
    let mut head = encode(execute(Operation::Put(key, new.into(), Condition::Always)));
    let valid = encode(ContentType::octets());
    let start = head
        .windows(valid.len())
        .position(|bytes| bytes == valid)
        .expect("type should be encoded");
    head.splice(start..start + valid.len(), encode(content_type));
    [header(head.len() as u32, head.len() as u32), head].concat()
}

#[test]
fn link_rejects_other_clusters_and_invalid_upgrades() {
    let cluster = Cluster::start(1);
    let upgrade = [
        ("connection", "upgrade"),
        ("upgrade", "shoal-link"),
        ("shoal-cluster", "other"),
    ];

    let refused = |headers| cluster[1].request("GET", "/internal/link", headers, b"");
    let message = refused(&upgrade).expect_error(403, "forbidden");
    assert!(
        message.contains("other") && !message.contains(&cluster_name()),
        "{message}"
    );
    refused(&upgrade[..2]).expect_error(403, "forbidden");
    refused(&[]).expect_error(400, "invalid_request");
    refused(&[("connection", "upgrade"), ("upgrade", "websocket")])
        .expect_error(400, "invalid_request");

    // The error for a protocol version mismatch includes both versions.
    let other_version = refused(&[
        ("connection", "upgrade"),
        ("upgrade", "shoal-link"),
        ("shoal-protocols", "200-201"),
        ("shoal-cluster", &cluster_name()),
    ]);
    let message = other_version.expect_error(400, "invalid_request");
    assert!(
        message.contains("this node supports 2, the peer supports 200-201"),
        "{message}"
    );
    assert!(
        cluster[1].log().wait_for("200-201"),
        "{}",
        cluster[1].log().tail(3)
    );
}
