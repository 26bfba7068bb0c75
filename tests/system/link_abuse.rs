//! Connections from clients that pose as peers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::cluster::Cluster;
use crate::http;
use crate::node::{Node, cluster_name};
use crate::process::WAIT_TIMEOUT;

/// Opens a connection and upgrades it to a peer link.
fn open_link(node: &Node) -> TcpStream {
    let mut stream = http::connect(node.address).expect("connect should succeed");
    let request = format!(
        "GET /internal/link HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n\
         upgrade: shoal-link\r\nshoal-protocols: 1\r\nshoal-cluster: {}\r\n\r\n",
        cluster_name()
    );
    stream.write_all(request.as_bytes()).expect("write should succeed");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("node should respond");
        head.push(byte[0]);
    }
    assert!(head.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&head));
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
    assert!(!timed_out, "link is still open; received {} bytes", rest.len());
    let logged = || {
        let closed = cluster[1].log().with_message("link closed");
        closed.iter().any(|line| line["reason"].as_str().is_some_and(|text| text.contains(reason)))
    };
    cluster.wait_until(&format!("the log contains {reason:?}"), WAIT_TIMEOUT, logged);
    cluster[1].put("key", "value");
    assert_eq!(cluster[2].value("key").as_deref(), Some("value"));
}

/// Encodes a frame header: frame length, request ID, sender uptime (ms), deadline (ms) and head length.
fn header(bytes: u32, head: u32) -> Vec<u8> {
    [bytes, 1, 0, 1000, head].iter().flat_map(|field| field.to_le_bytes()).collect()
}

#[test]
fn malformed_frame_closes_only_its_link() {
    let cluster = Cluster::start(2);
    for (bytes, reason) in [
        (header(u32::MAX, 10), "frame of 4294967295 bytes"),
        (header(10, 11), "invalid frame header: message length 11 exceeds the frame length of 10"),
        ([header(4, 4), vec![0xfa; 4]].concat(), "malformed message in frame"),
        (
            replicate_frame(&[record(7, "key", 1, &"x".repeat(60_000))]),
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

/// Encodes a record with a one-byte value, in bincode format. `node` is the hash of the node that assigned
/// the version. bincode encodes an integer below 251 as one byte, and prefixes a larger one with a size
/// marker.
fn record(node: u32, key: &str, version: u64, content_type: &str) -> Vec<u8> {
    let time = [&[253], &version.to_le_bytes()[..]].concat();
    let node = if node < 251 { vec![node as u8] } else { [&[252], &node.to_le_bytes()[..]].concat() };
    let length = [&[251], &(content_type.len() as u16).to_le_bytes()[..]].concat();
    let key = [&[key.len() as u8], key.as_bytes()].concat();
    let (one_byte_string, new_without_expiry_base_or_delta) = (vec![0, 1, 0, 1], vec![0; 5]);
    [key, one_byte_string, length, content_type.into(), time, node, new_without_expiry_base_or_delta].concat()
}

/// Encodes a frame that replicates `records` to a node.
fn replicate_frame(records: &[Vec<u8>]) -> Vec<u8> {
    let head = [vec![1, 0, records.len() as u8], records.concat()].concat();
    let values = vec![b'v'; records.len()];
    [header((head.len() + values.len()) as u32, head.len() as u32), head, values].concat()
}

/// Replicates `records` to the node and waits for its acknowledgment.
fn sync(stream: &mut TcpStream, records: &[Vec<u8>]) {
    stream.write_all(&replicate_frame(records)).expect("write should succeed");
    let mut response = [0; 20];
    stream.read_exact(&mut response).expect("node should respond");
    let mut body = vec![0; u32::from_le_bytes([response[0], response[1], response[2], response[3]]) as usize];
    stream.read_exact(&mut body).expect("node should send the frame body");
    // Check that the node stored the records and reported no newer versions.
    assert_eq!((body.first(), body.last()), (Some(&1), Some(&0)), "{body:?}");
}

#[test]
fn write_supersedes_a_future_version_on_another_owner() {
    // Store entries on n2 only, with versions one hour in the future. In production, this can happen if all
    // clocks are set back an hour, and n1 then loses its copies and restarts with a fresh logical clock.
    let cluster = Cluster::start(2);
    let in_an_hour = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock should be after 1970")
        + Duration::from_secs(3600);
    let version = (in_an_hour.as_millis() as u64) << 16;
    let keys = (0..).map(|number| format!("key{number}")).filter(|key| cluster.owners_of(key)[0] == "n1");
    let keys: Vec<String> = keys.take(12).collect();
    let written = cluster[1].put_json("any", &serde_json::json!({"value": "any"}));
    let node = written
        .header("etag")
        .and_then(|etag| u32::from_str_radix(&etag[etag.len() - 9..etag.len() - 1], 16).ok());
    let node = node.expect("ETag should end with the coordinator's node hash");
    let records: Vec<_> = keys.iter().map(|key| record(node, key, version, "text/plain")).collect();
    sync(&mut open_link(&cluster[2]), &records);
    for key in &keys {
        cluster[1].put(key, "new");
        let found = [1, 2].map(|number| cluster[number].value(key));
        assert_eq!(found, [Some("new".into()), Some("new".into())], "{key}");
    }
}

#[test]
fn link_rejects_other_clusters_and_invalid_upgrades() {
    let cluster = Cluster::start(1);
    let upgrade = [("connection", "upgrade"), ("upgrade", "shoal-link"), ("shoal-cluster", "other")];
    let refused = |headers| cluster[1].request("GET", "/internal/link", headers, b"");
    let message = refused(&upgrade).expect_error(403, "forbidden");
    assert!(message.contains("other") && !message.contains(&cluster_name()), "{message}");
    refused(&upgrade[..2]).expect_error(403, "forbidden");
    refused(&[]).expect_error(400, "invalid_request");
    refused(&[("connection", "upgrade"), ("upgrade", "websocket")]).expect_error(400, "invalid_request");
    // The error for a protocol version mismatch includes both versions.
    let other_version = refused(&[
        ("connection", "upgrade"),
        ("upgrade", "shoal-link"),
        ("shoal-protocols", "200-201"),
        ("shoal-cluster", &cluster_name()),
    ]);
    let message = other_version.expect_error(400, "invalid_request");
    assert!(message.contains("this node supports 1, the peer supports 200-201"), "{message}");
    assert!(cluster[1].log().wait_for("200-201"), "{}", cluster[1].log().tail(3));
}
