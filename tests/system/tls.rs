//! TLS on the node's single port, and rotation of certificates and secrets at runtime.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned};
use tokio_rustls::rustls;

use crate::files::{TempDir, secret};
use crate::http::{self, Response};
use crate::node::Node;
use crate::process::{Process, Signal, WAIT_TIMEOUT, poll, run};

const DAY: Duration = Duration::from_hours(24);

/// A certificate authority for tests.
pub(crate) struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) pem: String,
}

impl TestCa {
    pub(crate) fn new(name: &str) -> TestCa {
        let mut params =
            CertificateParams::new([]).expect("certificate parameters should be valid");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("key generation should succeed");
        let pem = params
            .self_signed(&key)
            .expect("signing should succeed")
            .pem();
        TestCa {
            issuer: Issuer::new(params, key),
            pem,
        }
    }

    /// Issues a one-year certificate for `names`. Returns the certificate and its private key as
    /// PEM.
    pub(crate) fn issue(&self, names: &[&str]) -> (String, String) {
        self.issue_for(names, 365 * DAY)
    }

    /// Like `issue`, with a custom validity period.
    fn issue_for(&self, names: &[&str], validity: Duration) -> (String, String) {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let key = KeyPair::generate().expect("key generation should succeed");
        let mut params =
            CertificateParams::new(names).expect("certificate parameters should be valid");
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("clock should be after 1970");
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + validity;
        let pem = params
            .signed_by(&key, &self.issuer)
            .expect("signing should succeed")
            .pem();
        (pem, key.serialize_pem())
    }

    /// Writes three files to `dir`: a node certificate for the loopback address, its private key,
    /// and the CA certificate. Returns the flags that make a node use these files.
    pub(crate) fn write_node_files(&self, dir: &TempDir) -> Vec<String> {
        let (cert, key) = self.issue(&["127.0.0.1", "localhost"]);
        let files = [
            ("--tls-cert", "cert", &cert),
            ("--tls-key", "key", &key),
            ("--tls-ca", "ca", &self.pem),
        ];
        files
            .iter()
            .flat_map(|(flag, name, pem)| [(*flag).to_string(), dir.write(name, pem)])
            .collect()
    }

    /// Builds a server config that presents this certificate.
    pub(crate) fn server((cert, key): (String, String)) -> Arc<ServerConfig> {
        let config =
            ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let chain = vec![
            CertificateDer::from_pem_slice(cert.as_bytes()).expect("certificate should be valid"),
        ];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("key should be valid");
        let config = config
            .expect("provider should support the default TLS versions")
            .with_no_client_auth()
            .with_single_cert(chain, key);
        Arc::new(config.expect("key should match the certificate"))
    }

    /// Builds a client config that trusts this CA.
    pub(crate) fn client(&self, identity: Option<(String, String)>) -> Arc<ClientConfig> {
        client(&[self], identity)
    }
}

#[expect(deprecated, reason = "deny.toml says why shoal uses ring")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Builds a client config that trusts these CAs and optionally presents a client certificate.
pub(crate) fn client(trusted: &[&TestCa], identity: Option<(String, String)>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for ca in trusted {
        let certificate =
            CertificateDer::from_pem_slice(ca.pem.as_bytes()).expect("certificate should be valid");
        roots
            .add(certificate)
            .expect("CA certificate should be valid");
    }

    let config =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config
        .expect("provider should support the default TLS versions")
        .with_root_certificates(roots);

    Arc::new(match identity {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let chain = vec![
                CertificateDer::from_pem_slice(cert.as_bytes())
                    .expect("certificate should be valid"),
            ];
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("key should be valid");
            config
                .with_client_auth_cert(chain, key)
                .expect("key should match the certificate")
        }
    })
}

pub(crate) fn strs(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

/// Sends a request on a new TLS connection. Returns the response and the node's certificate.
pub(crate) fn request(
    config: &Arc<ClientConfig>,
    to: SocketAddr,
    method: &str,
    path: &str,
    body: &[u8],
) -> io::Result<(Response, CertificateDer<'static>)> {
    let name = ServerName::from(to.ip());
    let connection = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
    let mut stream = StreamOwned::new(connection, http::connect(to)?);

    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {to}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat())?;

    let mut response = Vec::new();
    let read = stream.read_to_end(&mut response);
    let server_cert = stream
        .conn
        .peer_certificates()
        .and_then(|chain| chain.first())
        .cloned();
    let response = http::parse(&response).ok_or_else(|| {
        read.err()
            .unwrap_or_else(|| io::Error::other("no response"))
    })?;

    Ok((
        response,
        server_cert
            .ok_or_else(|| io::Error::other("no certificate"))?
            .into_owned(),
    ))
}

/// Starts nodes that use TLS for both peers and clients, and waits until they form a cluster.
/// `Cluster` cannot be used here, because it polls over plain HTTP.
pub(crate) fn start(nodes: usize, flags: &[String], config: &Arc<ClientConfig>) -> Vec<Node> {
    let mut started: Vec<Node> = Vec::new();
    for number in 1..=nodes {
        let join = started
            .first()
            .map(|first| format!("--join={}", first.address));
        let flags = flags
            .iter()
            .chain(join.as_ref())
            .map(String::as_str)
            .collect::<Vec<_>>();
        started.push(Node::start(&format!("n{number}"), &flags));
    }

    let serves = |node: &Node| {
        request(config, node.address, "GET", "/readyz", b"")
            .is_ok_and(|(response, _)| response.status == 200)
    };
    let is_whole = || {
        started
            .iter()
            .all(|node| members(node, config) == Some(nodes as u64) && serves(node))
    };
    let formed = poll(WAIT_TIMEOUT, is_whole);
    assert!(
        formed,
        "{}",
        started
            .iter()
            .map(|node| node.log().tail(6))
            .collect::<Vec<_>>()
            .join("\n\n")
    );
    started
}

pub(crate) fn members(node: &Node, config: &Arc<ClientConfig>) -> Option<u64> {
    let (response, _) = request(config, node.address, "GET", "/admin/cluster", b"").ok()?;
    response.json()["cluster_status"]["healthy_nodes"].as_u64()
}

#[test]
fn certificate_expiry_is_logged_and_exported_as_a_metric() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let mut flags = ca.write_node_files(&dir);
    flags.extend([
        "--cluster-secret-file".into(),
        dir.write("secret", &secret()),
    ]);
    let (cert, key) = ca.issue_for(&["127.0.0.1"], 5 * DAY + DAY / 2);
    dir.write("cert", &cert);
    dir.write("key", &key);

    let client = ca.client(None);
    let nodes = start(1, &flags, &client);
    let warnings = nodes[0]
        .log()
        .with_message("node or CA certificate expires soon; renew it (no restart required)");
    assert_eq!(warnings[0]["days"], 5, "{warnings:?}");

    let (metrics, _) =
        request(&client, nodes[0].address, "GET", "/metrics", b"").expect("node should respond");
    let text = metrics.text();
    let line = text
        .lines()
        .find(|line| line.starts_with("shoal_tls_certificate_expiry_timestamp_seconds"));
    let expires_at: u64 = line
        .and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .expect("value should be a number");

    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("clock should be after 1970")
        .as_secs();
    assert!(
        (5..6).contains(&((expires_at - now) / DAY.as_secs())),
        "{expires_at}"
    );
}

#[test]
fn tls_cluster_serves_any_key_from_any_node() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let client = ca.client(None);
    let mut flags = ca.write_node_files(&dir);
    flags.extend([
        "--cluster-secret-file".into(),
        dir.write("secret", &secret()),
    ]);
    let nodes = start(3, &flags, &client);

    for number in 0..30 {
        let path = format!("/api/v1/cache/key-{number}");
        let (put, _) = request(&client, nodes[number % 3].address, "PUT", &path, b"value")
            .expect("node should respond");
        assert_eq!(put.status, 204);
        for node in &nodes {
            assert_eq!(
                request(&client, node.address, "GET", &path, b"")
                    .expect("node should respond")
                    .0
                    .status,
                200
            );
        }
    }

    // Nodes send large values to each other on a separate TCP connection. Test that connection too.
    let long = vec![7; 1 << 20];
    request(
        &client,
        nodes[0].address,
        "PUT",
        "/api/v1/cache/long",
        &long,
    )
    .expect("node should respond");
    for node in &nodes {
        let (read, _) = request(&client, node.address, "GET", "/api/v1/cache/long", b"")
            .expect("node should respond");
        assert!(read.body == long);
    }

    let plain = http::request(nodes[0].address, "GET", "/api/v1/health", &[], b"")
        .expect("node should respond");
    assert!(
        plain
            .expect_error(400, "invalid_request")
            .contains("https://")
    );

    // The CLI works over TLS too.
    let ca_file = dir.path("ca");
    let node = [
        "--node",
        &nodes[1].address.to_string(),
        "--tls-ca",
        ca_file.to_str().expect("path should be UTF-8"),
    ];
    assert_eq!(
        run(&[&["put", "greeting", "hello"][..], &node].concat()).code,
        0
    );
    assert_eq!(
        run(&[&["get", "greeting"][..], &node].concat()).stdout,
        "hello"
    );
    assert!(run(&[&["nodes"][..], &node].concat()).stdout.contains("n3"));
    assert_ne!(
        run(&["get", "greeting", "--node", &nodes[1].address.to_string()]).code,
        0
    );

    let other = TestCa::new("other").client(None);
    let refused = request(&other, nodes[0].address, "GET", "/api/v1/health", b"")
        .expect_err("client should reject the untrusted CA");
    assert!(refused.to_string().contains("UnknownIssuer"), "{refused}");
}

#[test]
fn node_with_an_untrusted_certificate_cannot_join() {
    let (dir, their_dir) = (TempDir::new(), TempDir::new());
    let (ours, theirs) = (TestCa::new("ours"), TestCa::new("theirs"));
    let secret = dir.write("secret", &secret());
    let with_secret = |mut flags: Vec<String>| {
        flags.extend(["--cluster-secret-file".into(), secret.clone()]);
        flags
    };

    let nodes = start(
        2,
        &with_secret(ours.write_node_files(&dir)),
        &ours.client(None),
    );

    let join = format!("--join={}", nodes[0].address);
    let flags = with_secret(theirs.write_node_files(&their_dir));
    let untrusted = Node::start("x1", &[&strs(&flags)[..], &[&join]].concat());
    let plaintext = Node::start("x2", &["--cluster-secret-file", &secret, &join]);

    let has_logged = |node: &Node, text: &str| node.log().text().contains(text);
    let logged_errors = poll(WAIT_TIMEOUT, || {
        has_logged(&untrusted, "UnknownIssuer") && has_logged(&plaintext, "requires TLS")
    });
    assert!(
        logged_errors,
        "{}\n{}",
        untrusted.log().tail(3),
        plaintext.log().tail(3)
    );
    assert!(
        nodes[0].log().wait_for("TLS handshake failed"),
        "{}",
        nodes[0].log().tail(5)
    );

    // The untrusted node has the cluster secret and can gossip over UDP, but its TLS connections
    // must fail.
    sleep(Duration::from_secs(3));
    assert_eq!(members(&nodes[0], &ours.client(None)), Some(2));
    assert_eq!(members(&untrusted, &theirs.client(None)), Some(1));
}

#[test]
fn client_ca_makes_client_certificates_mandatory() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let identity = ca.issue(&["client"]);
    let client = ca.client(Some(identity.clone()));
    let mut flags = ca.write_node_files(&dir);
    flags.extend(["--tls-client-ca".into(), dir.write("client-ca", &ca.pem)]);
    let nodes = start(2, &flags, &client);

    assert_eq!(
        request(&client, nodes[0].address, "GET", "/api/v1/stats", b"")
            .expect("node should respond")
            .0
            .status,
        200
    );

    let anonymous = ca.client(None);
    // Health endpoints do not require a client certificate, because orchestrator probes do not have
    // one.
    for (path, status) in [
        ("/livez", 200),
        ("/api/v1/health", 200),
        ("/api/v1/stats", 403),
        ("/console", 403),
    ] {
        let response = request(&anonymous, nodes[0].address, "GET", path, b"")
            .expect("node should respond")
            .0;
        assert_eq!(response.status, status, "{path}: {}", response.text());
    }

    let other = TestCa::new("other");
    let foreign = ca.client(Some(other.issue(&["client"])));
    request(&foreign, nodes[0].address, "GET", "/api/v1/stats", b"")
        .expect_err("node should reject the untrusted client certificate");

    // Fail a second handshake for a different reason. The node must log both failures, because each
    // reason has its own log rate limit.
    let junk = TcpStream::connect(nodes[0].address)
        .and_then(|mut stream| stream.write_all(b"\x16junk\r\n\r\n"));
    junk.expect("write should succeed");
    let failed_handshakes = || {
        nodes[0]
            .log()
            .text()
            .matches("TLS handshake failed")
            .count()
    };
    assert!(
        poll(WAIT_TIMEOUT, || failed_handshakes() == 2),
        "{}",
        nodes[0].log().tail(8)
    );

    let (cert, key) = (
        dir.write("client-cert", &identity.0),
        dir.write("client-key", &identity.1),
    );
    let ca_file = dir.path("ca");
    let access = [
        "--tls-ca",
        ca_file.to_str().expect("path should be UTF-8"),
        "--tls-cert",
        &cert,
        "--tls-key",
        &key,
    ];
    let address = nodes[1].address.to_string();
    let result = run(&[&["put", "a", "b", "--node", &address][..], &access].concat());
    assert_eq!(result.code, 0, "{}", result.stderr);
}

#[test]
fn invalid_tls_files_are_reported_at_startup() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let (cert, key) = ca.issue(&["127.0.0.1"]);
    let (_, other_key) = ca.issue(&["127.0.0.1"]);
    let write = |name: &str, text: &str| dir.write(name, text);
    let (cert, key, ca_file) = (
        write("cert", &cert),
        write("key", &key),
        write("ca", &ca.pem),
    );
    let (other_key, nothing) = (write("other-key", &other_key), write("nothing", "nothing"));

    for (flags, expected) in [
        (
            vec!["--tls-cert", &*cert],
            "TLS also requires --tls-key and --tls-ca",
        ),
        (
            vec!["--tls-cert", &cert, "--tls-key", &key],
            "TLS also requires --tls-ca",
        ),
        (
            vec![
                "--tls-cert",
                &nothing,
                "--tls-key",
                &key,
                "--tls-ca",
                &ca_file,
            ],
            "no certificate found",
        ),
        (
            vec![
                "--tls-cert",
                &cert,
                "--tls-key",
                &nothing,
                "--tls-ca",
                &ca_file,
            ],
            "no private key",
        ),
        (
            vec![
                "--tls-cert",
                &cert,
                "--tls-key",
                &other_key,
                "--tls-ca",
                &ca_file,
            ],
            "cert: ",
        ),
        (
            vec![
                "--tls-cert",
                "/nowhere",
                "--tls-key",
                &key,
                "--tls-ca",
                &ca_file,
            ],
            "cannot read /nowhere",
        ),
    ] {
        let result = run(&[&["node", "--listen", "127.0.0.1:0"][..], &flags].concat());
        assert!(
            result.code == 2 && result.stderr.contains(expected),
            "{}",
            result.stderr
        );
    }

    dir.set_mode("key", 0o644);
    let flags = [
        "node",
        "--listen",
        "127.0.0.1:0",
        "--tls-cert",
        &cert,
        "--tls-key",
        &key,
        "--tls-ca",
        &ca_file,
    ];
    assert!(run(&flags).stderr.contains("chmod 600"));
}

/// Background load that sends requests to the nodes in round-robin order, each on a new connection.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    threads: Vec<std::thread::JoinHandle<Vec<String>>>,
}

impl Load {
    pub(crate) fn start(nodes: &[Node], config: &Arc<ClientConfig>) -> Load {
        let (stop, done) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();

        let threads = (0..3).map(|number: usize| {
            let (stop, done, config, addresses) = (
                stop.clone(),
                done.clone(),
                config.clone(),
                addresses.clone(),
            );
            std::thread::spawn(move || {
                let mut failures = Vec::new();
                for round in 0_usize.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }

                    let path = format!("/api/v1/cache/load-{number}-{}", round % 50);
                    let (put_at, get_at) = (addresses[round % 3], addresses[(round + 1) % 3]);
                    for (method, to) in [("PUT", put_at), ("GET", get_at)] {
                        match request(&config, to, method, &path, b"value") {
                            Ok((response, _)) if response.status < 300 => {
                                done.fetch_add(1, Ordering::Relaxed);
                            }
                            Ok((response, _)) => {
                                failures.push(format!("{method} {path}: {response:?}"));
                            }
                            Err(error) => {
                                failures.push(format!("{method} {path} at {to}: {error}"));
                            }
                        }
                    }
                }
                failures
            })
        });

        let threads = threads.collect();
        Load {
            stop,
            done,
            threads,
        }
    }

    pub(crate) fn finish(self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let failures = self
            .threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("thread should not panic"))
            .collect();
        (self.done.load(Ordering::Relaxed), failures)
    }
}

/// Sends SIGHUP to each node in turn and waits for it to reload, as an operator would.
pub(crate) fn reload(nodes: &mut [Node]) {
    for node in nodes {
        let reload_count =
            |node: &Node| node.log().text().matches("configuration reloaded").count();
        let before = reload_count(node);
        node.process().signal(Signal::HUP);
        assert!(
            poll(WAIT_TIMEOUT, || reload_count(node) > before),
            "{}",
            node.log().tail(3)
        );
        sleep(Duration::from_millis(300));
    }
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn secret_and_certificate_rotation_under_load_fails_no_request() {
    let dir = TempDir::new();
    let (old_ca, new_ca) = (TestCa::new("old"), TestCa::new("new"));
    let (old_secret, new_secret) = (secret(), secret());
    let mut flags = old_ca.write_node_files(&dir);
    flags.extend([
        "--cluster-secret-file".into(),
        dir.write("secret", &old_secret),
    ]);
    let client = client(&[&old_ca, &new_ca], None);
    let mut nodes = start(3, &flags, &client);

    let server_cert = |nodes: &[Node]| {
        request(&client, nodes[0].address, "GET", "/api/v1/stats", b"")
            .expect("node should respond")
            .1
    };
    let original_cert = server_cert(&nodes);
    let load = Load::start(&nodes, &client);
    sleep(Duration::from_millis(500));

    // Rotate the secret in three steps: accept the new one, switch to it, then remove the old one.
    for secrets in [
        format!("{old_secret}\n{new_secret}"),
        format!("{new_secret}\n{old_secret}"),
        new_secret.clone(),
    ] {
        dir.write("secret", &secrets);
        reload(&mut nodes);
        // Wait for the connections between nodes to switch to the new secret. Each connection
        // switches once it has no requests in flight.
        sleep(Duration::from_millis(1500));
    }

    // Rotate the CA in three steps: trust both CAs, switch to a certificate from the new CA, then
    // remove the old CA.
    dir.write("ca", &format!("{}{}", old_ca.pem, new_ca.pem));
    reload(&mut nodes);
    let (cert, key) = new_ca.issue(&["127.0.0.1", "localhost"]);
    dir.write("cert", &cert);
    dir.write("key", &key);
    reload(&mut nodes);
    dir.write("ca", &new_ca.pem);
    reload(&mut nodes);
    sleep(Duration::from_millis(500));

    let (done, failures) = load.finish();
    println!("{done} requests, {} failed", failures.len());
    assert!(
        failures.is_empty(),
        "{} of {done}: {:#?}",
        failures.len(),
        &failures[..failures.len().min(5)]
    );
    assert!(done > 500, "{done} requests");
    assert_ne!(server_cert(&nodes), original_cert);
    assert!(nodes.iter().all(|node| members(node, &client) == Some(3)));

    // A node with the old secret is rejected. A node with the new secret joins.
    let late_dir = TempDir::new();
    let late = |ca: &TestCa, secret: &str, id: &str| {
        let mut flags = ca.write_node_files(&late_dir);
        flags.extend([
            "--cluster-secret-file".into(),
            late_dir.write("secret", secret),
        ]);
        flags.push(format!("--join={}", nodes[0].address));
        Node::start(id, &strs(&flags))
    };

    let outdated = late(&new_ca, &old_secret, "x1");
    let refused = poll(WAIT_TIMEOUT, || {
        outdated.log().text().contains("unknown cluster secret")
    });
    assert!(refused, "{}", outdated.log().tail(3));
    let _joined = late(&new_ca, &new_secret, "n4");
    assert!(poll(WAIT_TIMEOUT, || members(&nodes[0], &client) == Some(4)));
}

#[test]
fn incomplete_handshake_closes_the_connection() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let mut flags = ca.write_node_files(&dir);
    flags.extend(["--header-timeout=1s".into()]);
    let client = ca.client(None);
    let nodes = start(1, &flags, &client);
    let closed = |bytes: &[u8]| {
        let mut stream: TcpStream =
            http::connect(nodes[0].address).expect("connect should succeed");
        stream.write_all(bytes).expect("write should succeed");
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
    };
    // The node must close a connection that sends no data, or only an incomplete TLS record.
    closed(b"");
    closed(&[0x16, 3, 1, 2, 0, 1]);
    closed(&[0x16; 4096]);
    assert_eq!(members(&nodes[0], &client), Some(1));
}

#[test]
fn all_nodes_can_share_one_server_name() {
    let (dir, ca) = (TempDir::new(), TestCa::new("ours"));
    let (cert, key) = ca.issue(&["shoal.internal"]);
    let (cert, key, ca_file) = (
        dir.write("cert", &cert),
        dir.write("key", &key),
        dir.write("ca", &ca.pem),
    );
    let flags = [
        "--tls-cert",
        &cert,
        "--tls-key",
        &key,
        "--tls-ca",
        &ca_file,
        "--tls-server-name",
        "shoal.internal",
    ];

    let first = Node::start("n1", &flags);
    let join = format!("--join={}", first.address);
    let second = Node::start("n2", &[&flags[..], &[&join]].concat());
    let joined = poll(WAIT_TIMEOUT, || second.log().text().contains("member up"));
    assert!(joined, "{}", second.log().tail(4));

    let target = [
        "--node",
        &first.address.to_string(),
        "--tls-ca",
        &ca_file,
        "--tls-server-name",
        "shoal.internal",
    ];
    let mut process = Process::spawn([&["nodes"][..], &target].concat());
    assert_eq!(
        process.wait(WAIT_TIMEOUT).code(),
        Some(0),
        "{}",
        process.log().tail(3)
    );
}
