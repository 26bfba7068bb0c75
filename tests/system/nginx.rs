//! The HTTP API behind a real nginx.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use shoal_kit::files::ApiKeys;
use shoal_kit::resp::Client;

use crate::cluster::Cluster;
use crate::files::TempDir;
use crate::http;
use crate::needs::{Need, skip_if_missing};
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{Process, WAIT_TIMEOUT, poll, run};

/// Locations that forward to the upstream `localhost`, which is a name that every node accepts as
/// its `Host`.
const DEFAULT: &str = "location / { proxy_pass http://localhost; }";
const TUNED: &str = "location / {
    proxy_pass http://localhost/;
    proxy_http_version 1.1;
    proxy_set_header Connection '';
    gzip on;
    gzip_types *;
}";

struct Nginx {
    address: SocketAddr,
    _process: Process,
    _dir: TempDir,
}

impl Nginx {
    fn start(node: SocketAddr, location: &str) -> Nginx {
        let dir = TempDir::new();
        let address = unused_address();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|module| format!("{module}_temp_path {module};"))
            .concat();

        // Without a master process, no worker outlives the test.
        let config = format!(
            "daemon off; master_process off; pid pid; events {{}}
            http {{
                access_log off; {temporary}
                upstream localhost {{ server {node}; keepalive 4; }}
                server {{ listen {address}; {location} }}
            }}"
        );

        let mut command = Command::new("nginx");
        command
            .args([
                "-e",
                "stderr",
                "-c",
                &dir.write("nginx.conf", &config),
                "-p",
            ])
            .arg(dir.path(""));
        let process = Process::of(command.stderr(Stdio::piped()));
        assert!(
            poll(WAIT_TIMEOUT, || http::connect(address).is_ok()),
            "{}",
            process.log().text()
        );

        Nginx {
            address,
            _process: process,
            _dir: dir,
        }
    }
}

#[test]
fn events_pass_nginx_at_once() {
    if skip_if_missing(&[Need::Tool("nginx")]) {
        return;
    }

    let cluster = Cluster::start(1);
    for location in [DEFAULT, TUNED] {
        let nginx = Nginx::start(cluster[1].address, location);
        for (path, first) in [
            ("/admin/events", "snapshot"),
            ("/api/v1/subscribe?channel=news", "subscribed"),
        ] {
            let mut stream = http::connect(nginx.address).unwrap();
            write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
            let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
            let mut receives = |kind: &str| lines.any(|line| line == format!("event: {kind}"));
            assert!(receives(first), "{path} with {location}");

            if first == "subscribed" {
                http::request(
                    nginx.address,
                    "POST",
                    "/api/v1/publish?channel=news",
                    &[],
                    b"hello",
                )
                .unwrap();
                assert!(receives("message"), "{location}");
            }
        }
    }
}

#[test]
fn etag_of_a_compressed_response_works_in_a_conditional_write() {
    if skip_if_missing(&[Need::Tool("nginx")]) {
        return;
    }
    let cluster = Cluster::start(1);
    let nginx = Nginx::start(cluster[1].address, TUNED);
    let send = |method, header| {
        http::request(nginx.address, method, "/api/v1/cache/a", &[header], b"").unwrap()
    };
    cluster[1].put("a", "value");
    let read = send("GET", ("accept-encoding", "gzip"));
    let etag = read.header("etag").unwrap();
    assert!(etag.starts_with("W/"), "{read:?}");
    assert_eq!(send("GET", ("if-none-match", etag)).status, 304);
    assert_eq!(send("PUT", ("if-match", etag)).status, 204);
    assert_eq!(send("PUT", ("if-match", etag)).status, 412);
}

#[test]
fn keys_of_the_cli_survive_the_normalization_of_paths() {
    if skip_if_missing(&[Need::Tool("nginx")]) {
        return;
    }

    let keys = ApiKeys::new();
    let api_key = keys.issue(&["app"]);
    let node = Node::start("n1", &keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let nginx = Nginx::start(node.address, TUNED);

    let dir = TempDir::new();
    // The CLI encrypts its API key for the exact request target.
    let flags = [
        "--node",
        &nginx.address.to_string(),
        "--key-file",
        &dir.write("key", &api_key),
    ];

    let mut redis = Client::login(node.address, &api_key);
    for key in ["user:7", "https://example.org/a/../b", "..", "a+b&c=%"] {
        let put = run(&[&["put", key, key], &flags[..]].concat());
        assert_eq!(put.code, 0, "{key}: {}", put.stderr);
        assert_eq!(redis.query(&format!("GET {key}")).text(), key);
    }
}

#[test]
fn console_loads_under_a_path_prefix() {
    if skip_if_missing(&[Need::Tool("nginx")]) {
        return;
    }

    let cluster = Cluster::start(1);
    let nginx = Nginx::start(
        cluster[1].address,
        "location /cache/ { proxy_pass http://localhost/; }",
    );
    let follow = |url: &str| {
        let path = if url.starts_with('/') {
            url.into()
        } else {
            format!("/cache/{url}")
        };
        http::request(nginx.address, "GET", &path, &[], b"").unwrap()
    };

    let page = follow(follow("").header("location").unwrap()).text();
    let urls = Vec::from_iter(page.split('"').filter(|text| text.contains("console/")));
    assert!(urls.len() >= 3, "{page}");
    for url in urls {
        assert_eq!(follow(url).status, 200, "{url}");
    }
}
