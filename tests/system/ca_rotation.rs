//! CA rotation, and how removing a CA affects open connections.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use tokio_rustls::rustls;

use crate::files::{TempDir, secret};
use crate::http;
use crate::node::Node;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::timing::{Timing, with_timing};
use crate::tls::{Load, TestCa, client, members, reload, request, start, strs};

/// A keep-alive TLS connection that authenticates with a client certificate.
struct KeepAlive(StreamOwned<ClientConnection, TcpStream>);

impl KeepAlive {
    fn open(config: &Arc<ClientConfig>, to: SocketAddr) -> KeepAlive {
        let connection = ClientConnection::new(config.clone(), ServerName::from(to.ip()))
            .expect("TLS client config should be valid");
        KeepAlive(StreamOwned::new(
            connection,
            http::connect(to).expect("connect should succeed"),
        ))
    }

    fn send(&mut self, path: &str) -> io::Result<()> {
        self.0
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes())
    }

    /// Sends a GET. Returns the status and whether the response has `Connection: close`.
    fn get(&mut self, path: &str) -> io::Result<(u16, bool)> {
        self.send(path)?;
        let mut response = Vec::new();
        loop {
            let mut bytes = [0; 4096];
            match self.0.read(&mut bytes)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                length => response.extend_from_slice(&bytes[..length]),
            }
            if let Some(response) =
                http::parse(&response).filter(|response| !response.body.is_empty())
            {
                return Ok((
                    response.status,
                    response.header("connection") == Some("close"),
                ));
            }
        }
    }

    /// Reads until the server closes the connection. Returns `false` on timeout.
    fn closes_within(mut self, timeout: Duration) -> bool {
        self.0
            .sock
            .set_read_timeout(Some(Duration::from_millis(50)))
            .expect("socket option should be accepted");
        poll(timeout, || {
            let read = self.0.read(&mut [0; 4096]);
            matches!(read, Ok(0))
                || read.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
        })
    }
}

with_timing!(removing_a_ca_closes_its_client_connections);
fn removing_a_ca_closes_its_client_connections(timing: Timing) {
    let (dir, ours) = (TempDir::new(), TestCa::new("ours"));
    let (kept, removed) = (TestCa::new("kept"), TestCa::new("removed"));
    let [trusted_client, revoked_client] =
        [&kept, &removed].map(|ca| ours.client(Some(ca.issue(&["client"]))));
    let both = dir.write(
        "client-ca",
        &format!("{}{}{}", ours.pem, kept.pem, removed.pem),
    );
    let mut flags = ours.write_node_files(&dir);
    flags.extend(["--tls-client-ca".into(), both]);
    let mut nodes = start(1, &flags, &trusted_client);
    let to = nodes[0].address;

    let open = |config| {
        let mut connection = KeepAlive::open(config, to);
        assert_eq!(
            connection
                .get("/api/v1/stats")
                .expect("node should respond"),
            (200, false)
        );
        connection
    };

    let (mut good, idle, mut busy, mut streaming) = (
        open(&trusted_client),
        open(&revoked_client),
        open(&revoked_client),
        open(&revoked_client),
    );
    streaming
        .send("/admin/events")
        .expect("write should succeed");

    // Renewing the node's own certificate does not close any connection.
    let (cert, key) = ours.issue(&["127.0.0.1", "localhost"]);
    dir.write("cert", &cert);
    dir.write("key", &key);
    reload(&mut nodes);
    assert_eq!(
        busy.get("/api/v1/stats").expect("node should respond"),
        (200, false)
    );

    dir.write("client-ca", &format!("{}{}", ours.pem, kept.pem));
    reload(&mut nodes);
    assert!(
        idle.closes_within(timing.timeout(Duration::from_secs(3))),
        "idle connection should be closed"
    );

    // An active connection may get one more response, but is then closed.
    assert!(
        !matches!(busy.get("/api/v1/stats"), Ok((_, false))),
        "active connection should be closed"
    );
    assert!(
        streaming.closes_within(timing.timeout(Duration::from_secs(5))),
        "event stream should be closed"
    );

    KeepAlive::open(&revoked_client, to)
        .get("/api/v1/stats")
        .expect_err("new connection should be rejected");
    assert_eq!(
        good.get("/api/v1/stats").expect("node should respond"),
        (200, false)
    );
}

/// Returns the local addresses of the established connections to `to`, in the hex format of
/// `/proc/net/tcp`.
fn local_addresses_connected_to(to: SocketAddr) -> BTreeSet<String> {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("/proc/net/tcp should be readable");
    let to = format!("0100007F:{:04X}", to.port());
    let rows = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[2] == to && row[3] == "01")
        .map(|row| row[1].to_string())
        .collect()
}

with_timing!(removing_a_ca_closes_its_peer_links);
fn removing_a_ca_closes_its_peer_links(timing: Timing) {
    let dirs = [TempDir::new(), TempDir::new()];
    let (old, new) = (TestCa::new("old"), TestCa::new("new"));
    let client = client(&[&old, &new], Some(new.issue(&["client"])));
    let secret = dirs[0].write("secret", &secret());

    let configure_tls = |ca: &TestCa, dir: &TempDir, trusted: &[&TestCa]| {
        let mut flags = ca.write_node_files(dir);
        let trusted: String = trusted.iter().map(|ca| &*ca.pem).collect();
        dir.write("ca", &trusted);
        flags.extend(["--tls-client-ca".into(), dir.write("client-ca", &trusted)]);
        flags.extend(["--cluster-secret-file".into(), secret.clone()]);
        flags
    };

    let first = Node::start("n1", &strs(&configure_tls(&old, &dirs[0], &[&old, &new])));
    let mut flags = configure_tls(&old, &dirs[1], &[&old, &new]);
    flags.push(format!("--join={}", first.address));
    let second = Node::start("n2", &strs(&flags));
    let mut nodes = [first, second];
    let see_each_other =
        |nodes: &[Node]| nodes.iter().all(|node| members(node, &client) == Some(2));
    assert!(
        poll(WAIT_TIMEOUT, || see_each_other(&nodes)),
        "{}",
        nodes[1].log().tail(5)
    );

    // n1 switches to trusting only the new CA. n2 plays an attacker with a stolen private key, and
    // keeps using its certificate from the old CA.
    let before = local_addresses_connected_to(nodes[1].address);
    assert!(!before.is_empty(), "n1 should have links to n2");
    configure_tls(&new, &dirs[0], &[&new]);
    reload(&mut nodes[..1]);

    let closed = || {
        let closed = nodes[0].log().with_message("link closed");
        closed.iter().any(|line| {
            line["reason"]
                .as_str()
                .is_some_and(|reason| reason.contains("authority"))
        })
    };
    assert!(
        poll(timing.timeout(Duration::from_secs(3)), closed),
        "{}",
        nodes[0].log().tail(5)
    );

    // The links that n1 opened to n2 are closed too.
    assert!(
        poll(WAIT_TIMEOUT, || local_addresses_connected_to(
            nodes[1].address
        )
        .is_disjoint(&before)),
        "{}",
        nodes[0].log().tail(5)
    );

    // n2 rejoins once it has a certificate from the trusted CA.
    configure_tls(&new, &dirs[1], &[&new]);
    reload(&mut nodes[1..]);
    let path = "/api/v1/cache/key";
    let is_served = || {
        let put = request(&client, nodes[0].address, "PUT", path, b"value");
        let get = request(&client, nodes[1].address, "GET", path, b"");
        put.is_ok_and(|(response, _)| response.status == 204)
            && get.is_ok_and(|(response, _)| response.status == 200)
    };
    assert!(poll(WAIT_TIMEOUT, is_served), "{}", nodes[1].log().tail(5));
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn mutual_tls_rotation_under_load_fails_no_request() {
    let dir = TempDir::new();
    let (old, new, clients) = (
        TestCa::new("old"),
        TestCa::new("new"),
        TestCa::new("clients"),
    );
    let trust = |nodes: &[&TestCa]| {
        let nodes: String = nodes.iter().map(|ca| &*ca.pem).collect();
        dir.write("ca", &nodes);
        dir.write("client-ca", &format!("{}{nodes}", clients.pem))
    };

    let client = client(&[&old, &new], Some(clients.issue(&["client"])));
    let mut flags = old.write_node_files(&dir);
    flags.extend(["--tls-client-ca".into(), trust(&[&old])]);
    let mut nodes = start(3, &flags, &client);

    let load = Load::start(&nodes, &client);
    sleep(Duration::from_millis(500));

    trust(&[&old, &new]);
    reload(&mut nodes);
    let (cert, key) = new.issue(&["127.0.0.1", "localhost"]);
    dir.write("cert", &cert);
    dir.write("key", &key);
    reload(&mut nodes);

    // Wait for the connections between nodes to switch to the new certificates. Each connection
    // switches once it has no requests in flight.
    sleep(Duration::from_millis(1500));
    trust(&[&new]);
    reload(&mut nodes);
    sleep(Duration::from_millis(1500));

    let (done, failures) = load.finish();
    println!("{done} requests, {} failed", failures.len());
    assert!(
        failures.is_empty(),
        "{} of {done}: {:#?}",
        failures.len(),
        &failures[..failures.len().min(5)]
    );
    assert!(done > 500, "{done} requests");

    let closed_links: Vec<_> = nodes
        .iter()
        .flat_map(|node| node.log().with_message("link closed"))
        .collect();
    assert!(
        closed_links.is_empty(),
        "links were closed forcibly: {closed_links:?}"
    );
}
