//! Connections that claim to be a peer's and are not.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::cluster::Cluster;
use crate::http;
use crate::node::{Node, cluster_name};
use crate::process::PATIENCE;

/// A connection that the node takes for a peer's link.
fn upgraded(node: &Node) -> TcpStream {
    let mut stream = http::connect(node.address).expect("a connection");
    let request = format!(
        "GET /internal/link HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n\
         upgrade: shoal-link/9\r\nshoal-cluster: {}\r\n\r\n",
        cluster_name()
    );
    stream.write_all(request.as_bytes()).expect("the request goes out");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("an answer");
        head.push(byte[0]);
    }
    assert!(head.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&head));
    stream
}

/// Sends the bytes, and waits until the node has closed the connection for this reason.
#[track_caller]
fn expect_closed(cluster: &Cluster, bytes: &[u8], reason: &str) {
    let mut stream = upgraded(&cluster[1]);
    // The node may close before it has taken everything.
    let _ = stream.write_all(bytes);
    let mut rest = Vec::new();
    let closed = stream.read_to_end(&mut rest);
    let timed_out = closed.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    assert!(!timed_out, "the link is still open; {} bytes came back", rest.len());
    let logged = || {
        let closed = cluster[1].log().with_message("closed a link");
        closed.iter().any(|line| line["reason"].as_str().is_some_and(|text| text.contains(reason)))
    };
    cluster.wait_until(&format!("the log says {reason:?}"), PATIENCE, logged);
    cluster[1].put("key", "value");
    assert_eq!(cluster[2].value("key").as_deref(), Some("value"));
}

/// A frame's header: length, id, the sender's uptime and the deadline in milliseconds, length of the head.
fn header(bytes: u32, head: u32) -> Vec<u8> {
    [bytes, 1, 0, 1000, head].iter().flat_map(|field| field.to_le_bytes()).collect()
}

#[test]
fn what_is_no_frame_closes_the_link_and_the_node_goes_on() {
    let cluster = Cluster::start(2);
    for (bytes, reason) in [
        (header(u32::MAX, 10), "a frame of 4294967295 bytes"),
        (header(10, 11), "a head of 11 bytes in a frame of 10"),
        ([header(4, 4), vec![0xfa; 4]].concat(), "an unreadable head"),
        (
            copies(&[record(7, "key", 1, &"x".repeat(60_000))]),
            "the Content-Type has 60000 bytes: at most 256 are accepted",
        ),
    ] {
        expect_closed(&cluster, &bytes, reason);
    }
    // Lehmer's generator with the factor of Park and Miller, so that a failure can be repeated.
    let mut state: u64 = 20_261_123;
    for _ in 0..20 {
        let noise = std::iter::repeat_with(|| {
            state = state * 48_271 % 0x7fff_ffff;
            (state >> 8) as u8
        });
        let noise: Vec<u8> = noise.take(4096).collect();
        let mut stream = upgraded(&cluster[1]);
        let _ = stream.write_all(&noise);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let closed = stream.read_to_end(&mut Vec::new());
        assert!(
            !closed.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
            "it is still open"
        );
    }
    cluster[1].put("key", "value");
    assert_eq!(cluster[2].value("key").as_deref(), Some("value"));
}

/// An entry of one byte that the node with this hash has written, as it travels in a list of records; bincode's numbers below 251 are one byte.
fn record(node: u32, key: &str, version: u64, content_type: &str) -> Vec<u8> {
    let time = [&[253], &version.to_le_bytes()[..]].concat();
    let node = if node < 251 { vec![node as u8] } else { [&[252], &node.to_le_bytes()[..]].concat() };
    let length = [&[251], &(content_type.len() as u16).to_le_bytes()[..]].concat();
    let key = [&[key.len() as u8], key.as_bytes()].concat();
    let (entry_of_one_byte, no_expiry_and_no_basis) = (vec![0, 1, 1], vec![0, 0]);
    [key, entry_of_one_byte, length, content_type.into(), time, node, no_expiry_and_no_basis].concat()
}

/// The frame that has a node keep these records.
fn copies(records: &[Vec<u8>]) -> Vec<u8> {
    let head = [vec![1, 0, records.len() as u8], records.concat()].concat();
    let values = vec![b'v'; records.len()];
    [header((head.len() + values.len()) as u32, head.len() as u32), head, values].concat()
}

/// Has the node keep these records, and waits until it says that it does.
fn sync(stream: &mut TcpStream, records: &[Vec<u8>]) {
    stream.write_all(&copies(records)).expect("it is sent");
    let mut answer = [0; 20];
    stream.read_exact(&mut answer).expect("an answer");
    let mut body = vec![0; u32::from_le_bytes([answer[0], answer[1], answer[2], answer[3]]) as usize];
    stream.read_exact(&mut body).expect("the rest");
    // That they are held, none in a newer version.
    assert_eq!((body.first(), body.last()), (Some(&1), Some(&0)), "{body:?}");
}

#[test]
fn a_write_replaces_a_version_from_the_future_that_only_another_owner_has() {
    // As after all clocks were set back by an hour, the nodes restarted, and one of them evicted the entries.
    let cluster = Cluster::start(2);
    let in_an_hour =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970") + Duration::from_secs(3600);
    let version = (in_an_hour.as_millis() as u64) << 16;
    let keys = (0..).map(|number| format!("key{number}")).filter(|key| cluster.owners_of(key)[0] == "n1");
    let keys: Vec<String> = keys.take(12).collect();
    let stamped = cluster[1].put_json("any", &serde_json::json!({"value": "any"}));
    let node = stamped
        .header("etag")
        .and_then(|etag| u32::from_str_radix(&etag[etag.len() - 9..etag.len() - 1], 16).ok());
    let node = node.expect("a version ends with the hash of the node that stamped it");
    let records: Vec<_> = keys.iter().map(|key| record(node, key, version, "text/plain")).collect();
    sync(&mut upgraded(&cluster[2]), &records);
    for key in &keys {
        cluster[1].put(key, "new");
        let found = [1, 2].map(|number| cluster[number].value(key));
        assert_eq!(found, [Some("new".into()), Some("new".into())], "{key}");
    }
}

#[test]
fn the_link_of_another_cluster_is_forbidden_and_what_is_no_upgrade_is_invalid() {
    let cluster = Cluster::start(1);
    let upgrade = [("connection", "upgrade"), ("upgrade", "shoal-link/9"), ("shoal-cluster", "other")];
    let refused = |headers| cluster[1].request("GET", "/internal/link", headers, b"");
    let message = refused(&upgrade).expect_error(403, "forbidden");
    assert!(message.contains("other") && !message.contains(&cluster_name()), "{message}");
    refused(&upgrade[..2]).expect_error(403, "forbidden");
    refused(&[]).expect_error(400, "invalid_request");
    refused(&[("connection", "upgrade"), ("upgrade", "websocket")]).expect_error(400, "invalid_request");
    // Of another version both are told.
    let former = refused(&[
        ("connection", "upgrade"),
        ("upgrade", "shoal-link/1"),
        ("shoal-cluster", &cluster_name()),
    ]);
    let message = former.expect_error(400, "invalid_request");
    assert!(message.contains("shoal-link/9") && message.contains("shoal-link/1"), "{message}");
    assert!(cluster[1].log().says("shoal-link/1"), "{}", cluster[1].log().tail(3));
}
