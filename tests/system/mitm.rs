//! Man-in-the-middle attacks on the handshake between two nodes.
//!
//! The attacker does not have the cluster secret, and sees only the connections made to its own
//! address. It gets one member to connect to that address, and forwards the handshake to a second
//! member. Once the two members have authenticated each other, the attacker injects forged frames.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use shoal::membership::Request::{Leave, Members, Ping};
use shoal::node::Operation;
use shoal::node::message::{Reply, Request};
use shoal::types::{Condition, Key, NewValue, UptimeMs, wire};
use tokio_rustls::rustls;

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::http;
use crate::link_abuse::execute;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::proxy::Proxy;
use crate::tls::{TestCa, strs};

/// How long to wait for a node to respond to a frame.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the attacker accepts connections on the killed node's address. This is longer than the
/// other members keep trying to reconnect to that address.
const ATTACK_DURATION: Duration = Duration::from_secs(4);

/// A rewrite that the attacker applies to the link upgrade request before relaying it.
type Rewrite = fn(&str, SocketAddr) -> String;

/// The attacker tries three versions of the upgrade request: unchanged, with the `Shoal-To` header
/// set to the node under attack, and without that header.
const REWRITES: [Rewrite; 3] = [
    |head, _| head.to_string(),
    |head, to| replace_field(head, "shoal-to", Some(&to.to_string())),
    |head, _| replace_field(head, "shoal-to", None),
];

fn replace_field(head: &str, name: &str, value: Option<&str>) -> String {
    let kept = head
        .trim_end()
        .split("\r\n")
        .filter(|line| !line.starts_with(&format!("{name}:")));
    let added = value.map(|value| format!("{name}: {value}"));
    kept.map(ToString::to_string)
        .chain(added)
        .map(|line| line + "\r\n")
        .collect::<String>()
        + "\r\n"
}

fn read_head(stream: &mut impl Read) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Relays the handshake between two nodes. Fails if either node rejects it.
fn relay(
    initiator: &mut (impl Read + Write),
    responder: &mut (impl Read + Write),
    rewrite: impl Fn(&str) -> String,
) -> io::Result<()> {
    let head = read_head(initiator)?;
    responder.write_all(rewrite(&head).as_bytes())?;
    let response = read_head(responder)?;
    initiator.write_all(response.as_bytes())?;
    if !response.starts_with("HTTP/1.1 101 ") {
        return Err(io::Error::other(response));
    }
    // An empty Noise message: its length and its tag.
    let mut confirmation = [0; 2 + 16];
    initiator.read_exact(&mut confirmation)?;
    responder.write_all(&confirmation)
}

/// Connects to a node and sets a short read timeout.
fn connect(to: SocketAddr) -> TcpStream {
    let stream = http::connect(to).expect("connect should succeed");
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("socket option should be accepted");
    stream
}

/// Sends a request over a link and waits for the response.
fn call(stream: &mut (impl Read + Write), request: &Request) -> io::Result<Reply> {
    let config = bincode::config::standard();
    let encode = || bincode::serde::encode_to_vec(request, config);
    let (head, values) = wire::write(UptimeMs::default(), encode);
    let (head, values) = (head.map_err(io::Error::other)?, values.concat());

    let header = [
        (head.len() + values.len()) as u32,
        7,
        0,
        1000,
        head.len() as u32,
    ];
    let header: Vec<u8> = header
        .iter()
        .flat_map(|field| field.to_le_bytes())
        .collect();
    stream.write_all(&[header, head, values].concat())?;

    loop {
        let mut header = [[0; 4]; 5];
        stream.read_exact(header.as_flattened_mut())?;
        let [bytes, id, _, _, head] = header.map(|field| u32::from_le_bytes(field) as usize);
        if bytes > 1 << 20 || head > bytes {
            return Err(io::Error::other("invalid frame"));
        }

        let mut frame = vec![0; bytes];
        stream.read_exact(&mut frame)?;
        // Skip responses to earlier requests.
        if id == 7 {
            let values = Bytes::from(frame.split_off(head));
            let decode = || bincode::serde::decode_from_slice(&frame, config);
            let (reply, _) = wire::read(UptimeMs::default(), Some(values), decode);
            return Ok(reply.map_err(io::Error::other)?.0);
        }
    }
}

/// Sends several kinds of forged request over the link and returns any responses.
fn send_forged_requests(stream: &mut TcpStream) -> Vec<Reply> {
    let key = Key::parse("balance").expect("key should be valid");
    let get = execute(Operation::Get(key.clone()));
    let put = execute(Operation::Put(
        key,
        NewValue::string("1000000".into(), None).into(),
        Condition::Always,
    ));
    let [ping, members, leave] = [Ping, Members, Leave].map(Request::Membership);
    let requests = [ping, members, get, put, leave];
    requests
        .iter()
        .filter_map(|request| call(stream, request).ok())
        .collect()
}

/// Asserts that an attacker without the cluster secret cannot forge requests by relaying a
/// handshake. The attacker listens on the address of a killed node and relays incoming connections
/// to node `to`.
#[track_caller]
fn assert_relay_attack_fails(nodes: usize, to: usize) {
    let dir = TempDir::new();
    let mut cluster = Cluster::start_with(
        nodes,
        &["--cluster-secret-file", &dir.write("secret", &secret())],
    );
    cluster[1].put("balance", "100");

    let address = cluster[nodes].address;
    cluster.kill(nodes);
    let listener = TcpListener::bind(address).expect("address should be free");
    listener
        .set_nonblocking(true)
        .expect("socket option should be accepted");

    let (mut attempts, started) = (0, Instant::now());
    while started.elapsed() < ATTACK_DURATION || attempts < REWRITES.len() {
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "only {attempts} connection attempts"
        );
        let Ok((mut initiator, _)) = listener.accept() else {
            std::thread::sleep(Duration::from_millis(2));
            continue;
        };
        initiator
            .set_nonblocking(false)
            .expect("socket option should be accepted");
        initiator
            .set_read_timeout(Some(RESPONSE_TIMEOUT))
            .expect("socket option should be accepted");

        let (to, rewrite) = (cluster[to].address, REWRITES[attempts % REWRITES.len()]);
        let mut responder = connect(to);
        let relayed = relay(&mut initiator, &mut responder, |head| rewrite(head, to));
        attempts += 1;
        if relayed.is_err() {
            continue;
        }

        // Close `initiator` only after the handshake has finished. Closing it earlier would abort
        // the handshake.
        drop(initiator);
        let responses = send_forged_requests(&mut responder);
        assert!(
            responses.is_empty(),
            "attacker got responses on attempt {attempts}: {responses:#?}"
        );
    }

    assert!(
        cluster
            .running()
            .all(|node| node.value("balance").as_deref() == Some("100"))
    );
}

#[test]
fn handshake_relayed_to_another_member_opens_no_link() {
    assert_relay_attack_fails(3, 2);
}

#[test]
fn handshake_reflected_to_its_initiator_opens_no_link() {
    assert_relay_attack_fails(2, 1);
}

#[test]
fn join_through_a_proxy_works_and_traffic_is_encrypted() {
    let dir = TempDir::new();
    let flags = ["--cluster-secret-file", &*dir.write("secret", &secret())];
    let mut cluster = Cluster::start_with(1, &flags);

    // Use this proxy only as the `--join` address. n1 still advertises its real address.
    let seed = Proxy::start(cluster[1].address);
    let listen = unused_address();
    let proxy = Proxy::start(listen);
    let (join, advertised) = (seed.address.to_string(), proxy.address.to_string());
    cluster.adopt(Node::start_at(
        "n2",
        listen,
        &[&flags[..], &["--join", &join, "--advertise", &advertised]].concat(),
    ));
    cluster.wait_until("the two nodes form a cluster", WAIT_TIMEOUT, || {
        cluster.is_replicated()
    });

    for number in 0..20 {
        cluster[1].put(&format!("visible-{number}"), "visible-value");
    }

    let traffic = [seed.tcp_bytes(), proxy.tcp_bytes()].concat();
    assert!(
        traffic.len() > 1000,
        "only {} bytes passed through the proxies",
        traffic.len()
    );
    assert!(!traffic.windows(7).any(|window| window == b"visible"));
}

#[test]
fn authenticated_link_rejects_forged_and_replayed_frames() {
    let dir = TempDir::new();
    let flags = ["--cluster-secret-file", &*dir.write("secret", &secret())];
    let cluster = Cluster::start_with(1, &flags);
    cluster[1].put("balance", "100");

    let listener = TcpListener::bind("127.0.0.1:0").expect("bind should succeed");
    let join = listener
        .local_addr()
        .expect("listener should have an address")
        .to_string();
    let joining = Node::start("n2", &[&flags[..], &["--join", &join]].concat());

    let rejected = || cluster[1].metric("shoal_link_rejected_total");
    for round in 0..3 {
        let (mut initiator, _) = listener.accept().expect("node should open a link");
        let (before, mut responder) = (rejected(), connect(cluster[1].address));
        // Relay the handshake from n2 to n1. A joining node does not know its seed's node ID, so n2
        // cannot tell that the handshake was redirected.
        relay(&mut initiator, &mut responder, str::to_string).expect("handshake should succeed");

        let mut sent = [0; 1024];
        let length = initiator.read(&mut sent).expect("node should send a frame");
        match round {
            0 => assert!(send_forged_requests(&mut responder).is_empty()),
            1 => {
                sent[length - 1] ^= 1;
                responder
                    .write_all(&sent[..length])
                    .expect("write should succeed");
            }
            // Send a valid frame twice. The node responds to the first one and rejects the second
            // as a replay.
            _ => responder
                .write_all(&sent[..length].repeat(2))
                .expect("write should succeed"),
        }

        assert!(
            poll(WAIT_TIMEOUT, || rejected() > before),
            "round {round}: {}",
            cluster[1].log().tail(5)
        );
    }

    drop(joining);
    assert_eq!(cluster[1].value("balance").as_deref(), Some("100"));
}

#[test]
fn certificate_without_the_secret_cannot_relay_a_link() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let flags = ca.write_node_files(&dir);
    let secret = dir.write("secret", &secret());
    let flags = [&strs(&flags)[..], &["--cluster-secret-file", &secret]].concat();
    let first = Node::start("n1", &flags);

    let listener = TcpListener::bind("127.0.0.1:0").expect("bind should succeed");
    let join = listener
        .local_addr()
        .expect("listener should have an address")
        .to_string();
    let joining = Node::start("n2", &[&flags[..], &["--join", &join]].concat());

    // The attacker terminates TLS on both sides, with a certificate that is valid for this address.
    let server = TestCa::server(ca.issue(&["127.0.0.1"]));
    let client = ca.client(None);
    for _ in 0..2 {
        let (initiator, _) = listener.accept().expect("node should open a link");
        let mut initiator = StreamOwned::new(
            ServerConnection::new(server.clone()).expect("TLS server config should be valid"),
            initiator,
        );
        let name = ServerName::from(first.address.ip());
        let connection =
            ClientConnection::new(client.clone(), name).expect("TLS client config should be valid");
        let mut responder = StreamOwned::new(connection, connect(first.address));

        let relayed = relay(&mut initiator, &mut responder, str::to_string);
        assert!(
            relayed.is_err(),
            "{:?}",
            call(&mut responder, &Request::Membership(Members))
        );
    }

    let logs_error = || first.log().text().contains("link handshake failed");
    assert!(poll(WAIT_TIMEOUT, logs_error), "{}", first.log().tail(5));
    drop(joining);
}
