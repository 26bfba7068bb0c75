//! Tests that a process without the cluster secret cannot gain access by guessing or eavesdropping.

use std::io::{BufRead, BufReader, Write};
use std::thread::sleep;
use std::time::Duration;

use serde_json::json;

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::http;
use crate::node::{Node, cluster_name};
use crate::ports::bind_unused;
use crate::process::{Process, Signal, WAIT_TIMEOUT, poll, run};

/// Starts a cluster that uses the secret in `file`.
fn start_with_secret(nodes: usize, file: &str) -> Cluster {
    Cluster::start_with(nodes, &["--cluster-secret-file", file])
}

/// Returns the header that `shoal proof` generates for a request to n1.
fn signature_header(arguments: &[&str]) -> (String, String) {
    signature_header_for("n1", arguments)
}

fn signature_header_for(node: &str, arguments: &[&str]) -> (String, String) {
    let own = cluster_name();
    let cluster = if arguments.contains(&"--cluster") {
        &[][..]
    } else {
        &["--cluster", &own]
    };
    let result = run(&[&["proof", "--to", node], arguments, cluster].concat());
    assert_eq!(result.code, 0, "{}", result.stderr);
    let (name, value) = result
        .stdout
        .trim()
        .split_once(": ")
        .expect("output should be an HTTP header");
    (name.into(), value.into())
}

#[test]
fn non_loopback_listener_requires_a_secret_or_insecure_flag() {
    let dir = TempDir::new();
    let file = dir.write("secret", &secret());
    let flags = [
        "node",
        "--listen",
        "0.0.0.0:0",
        "--advertise",
        "127.0.0.1:9",
    ];

    let refused = run(&flags);
    assert_eq!(refused.code, 2);
    for word in [
        "--listen",
        "--cluster-secret-file",
        "--insecure",
        "shoal secret",
    ] {
        assert!(refused.stderr.contains(word), "{}", refused.stderr);
    }

    for extra_flags in [&["--cluster-secret-file", &file][..], &["--insecure"]] {
        let process = Process::spawn([&flags, extra_flags, &["--log-format", "json"]].concat());
        let started = poll(WAIT_TIMEOUT, || process.log().address().is_some());
        assert!(started, "{}", process.log().tail(20));
    }
}

#[test]
fn exposed_or_invalid_secret_is_rejected_and_not_echoed() {
    let dir = TempDir::new();
    let text = secret();
    let file = dir.write("secret", &text);

    for mode in [0o644, 0o604, 0o602, 0o666] {
        dir.set_mode("secret", mode);
        let result = run(&[
            "node",
            "--listen",
            "127.0.0.1:0",
            "--cluster-secret-file",
            &file,
        ]);
        assert_eq!(result.code, 2, "{mode:o}");
        assert!(
            result.stderr.contains("chmod 600") && result.stderr.contains(&file),
            "{}",
            result.stderr
        );
    }

    for (wrong, expected) in [
        (
            "hunter2hunter2hunter2",
            "line 1 is not a valid cluster secret",
        ),
        ("", "no cluster secret found"),
    ] {
        let file = dir.write("wrong", wrong);
        let result = run(&[
            "node",
            "--listen",
            "127.0.0.1:0",
            "--cluster-secret-file",
            &file,
        ]);
        assert_eq!(result.code, 2);
        assert!(
            result.stderr.contains(expected) && !result.stderr.contains("hunter2"),
            "{}",
            result.stderr
        );
    }

    let result = run(&["node", "--cluster-secret-file", "/nowhere/secret"]);
    assert!(
        result.code == 2 && result.stderr.contains("cannot read /nowhere/secret"),
        "{}",
        result.stderr
    );
    assert_eq!(
        run(&["node", "--cluster-secret", &text]).code,
        2,
        "no flag should accept the secret itself"
    );

    let result = run(&["node", "--cluster-secret-file", &text]);
    assert!(
        result.code == 2 && result.stderr.contains("path of a file"),
        "{}",
        result.stderr
    );
    assert!(
        !result.stderr.contains(&text[20..]),
        "error should not echo the secret: {}",
        result.stderr
    );
}

#[test]
fn secret_can_come_from_environment_or_systemd_credential() {
    let dir = TempDir::new();
    let text = secret();
    let file = dir.write("shoal-cluster-secret", &text);
    // Use mode 0440, as systemd does. The node accepts this mode for a systemd credential, because
    // systemd controls who can read the file.
    dir.set_mode("shoal-cluster-secret", 0o440);
    let credentials = dir.path("").display().to_string();

    // Create an invalid systemd credential: a directory in place of the secret file.
    std::fs::create_dir_all(dir.path("wrong/shoal-cluster-secret")).expect("mkdir should succeed");
    let invalid_credentials = dir.path("wrong").display().to_string();
    let arguments = [
        "node",
        "--listen",
        "127.0.0.1:0",
        "--log-format",
        "json",
        "--id",
        "n1",
    ];

    for variable in [
        ("SHOAL_CLUSTER_SECRET", &text),
        ("CREDENTIALS_DIRECTORY", &credentials),
    ] {
        let process = Process::spawn_with(&[(variable.0, variable.1)], arguments);
        assert!(
            poll(WAIT_TIMEOUT, || process.log().address().is_some()),
            "{}",
            process.log().tail(3)
        );
        let address = process
            .log()
            .address()
            .expect("node should log its address");
        let response = http::request(address, "GET", "/internal/cluster/health", &[], b"")
            .expect("node should respond");
        response.expect_error(401, "unauthorized");
    }

    for (variables, expected) in [
        (
            vec![("SHOAL_CLUSTER_SECRET", "hunter2hunter2hunter2")],
            "SHOAL_CLUSTER_SECRET: line 1 is not a valid cluster secret",
        ),
        // An accidentally empty variable must not disable authentication.
        (
            vec![("SHOAL_CLUSTER_SECRET", "")],
            "SHOAL_CLUSTER_SECRET: no cluster secret found",
        ),
        (
            vec![
                ("SHOAL_CLUSTER_SECRET", &*text),
                ("SHOAL_CLUSTER_SECRET_FILE", &*file),
            ],
            "set only one of them",
        ),
        (
            vec![("CREDENTIALS_DIRECTORY", &*invalid_credentials)],
            "cannot read",
        ),
    ] {
        let mut process = Process::spawn_with(&variables, arguments);
        assert_eq!(process.wait(WAIT_TIMEOUT).code(), Some(2));
        let errors = process.log().text();
        assert!(
            errors.contains(expected) && !errors.contains("hunter2") && !errors.contains(&text),
            "{errors}"
        );
    }
}

#[test]
fn secured_cluster_works_and_never_leaks_its_secret() {
    let dir = TempDir::new();
    let text = secret();
    let mut cluster = start_with_secret(3, &dir.write("secret", &text));
    cluster[1].put("key", "value");
    assert!((1..=3).all(|number| cluster[number].value("key").as_deref() == Some("value")));

    cluster.kill(3);
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || {
        cluster.agrees_on(&[("n1", "healthy"), ("n2", "healthy"), ("n3", "unhealthy")])
    });
    cluster.restart(3);
    cluster.wait_until("the node rejoins", WAIT_TIMEOUT, || cluster.is_converged());
    assert_eq!(cluster[3].value("key").as_deref(), Some("value"));

    cluster.node(1).process().signal(Signal::HUP);
    cluster.wait_until("the node reloads its secret", WAIT_TIMEOUT, || {
        cluster[1].log().text().contains("configuration reloaded")
    });

    let secret = text
        .strip_prefix("shoal-secret-")
        .expect("secret should have the shoal-secret- prefix");
    for number in 1..=3 {
        for path in [
            "/admin/cluster",
            "/admin/nodes",
            "/admin/metrics",
            "/metrics",
            "/api/v1/stats",
        ] {
            assert!(!cluster[number].get(path).text().contains(secret), "{path}");
        }
        assert!(!cluster[number].log().text().contains(secret));
    }
}

#[test]
fn node_with_wrong_secret_or_cluster_name_cannot_join() {
    let dir = TempDir::new();
    let [ours, theirs] = ["ours", "theirs"].map(|name| dir.write(name, &secret()));
    let cluster = start_with_secret(2, &ours);
    let seed = cluster[1].address.to_string();

    let outsiders = [
        (
            vec!["--cluster-secret-file", &*theirs],
            "unknown cluster secret",
        ),
        (
            vec!["--cluster-secret-file", &*ours, "--cluster", "other"],
            "cluster mismatch",
        ),
        (vec![], "cluster secret required, but the connecting node"),
    ];
    let outsiders: Vec<_> = outsiders
        .into_iter()
        .enumerate()
        .map(|(index, (flags, reason))| {
            let flags = [&["--join", &seed][..], &flags].concat();
            (Node::start(&format!("x{index}"), &flags), reason)
        })
        .collect();

    // Ask a member to add an outsider through the join endpoint. This must fail too.
    let body = dir.write(
        "join",
        &json!({"node_id": "x0", "address": outsiders[0].0.address}).to_string(),
    );
    let (name, value) = signature_header(&[
        "POST",
        "/internal/cluster/join",
        "--body",
        &body,
        "--cluster-secret-file",
        &ours,
    ]);
    let text = std::fs::read(&body).expect("body file should be readable");
    let join_response =
        cluster[1].request("POST", "/internal/cluster/join", &[(&name, &value)], &text);
    join_response.expect_error(500, "add_node_error");

    // The outsiders keep retrying, and none of them joins.
    cluster.wait_until(
        "the outsiders are rejected repeatedly",
        WAIT_TIMEOUT,
        || {
            sleep(Duration::from_millis(200));
            assert!(cluster.is_converged());
            for (outsider, _) in &outsiders {
                let view = outsider
                    .view()
                    .expect("node should report its cluster view");
                assert_eq!(
                    view.statuses(),
                    [(&*outsider.id, "healthy")],
                    "{}",
                    outsider.log().tail(5)
                );
            }
            cluster[1].metric("shoal_link_rejected_total") >= 30
        },
    );

    for (outsider, reason) in &outsiders {
        assert!(
            outsider.log().wait_for(reason),
            "{reason}: {}",
            outsider.log().tail(9)
        );
    }

    // The member also logs the rejections, once per reason.
    for (_, reason) in &outsiders {
        assert!(
            cluster[1].log().wait_for(reason),
            "{reason}: {}",
            cluster[1].log().tail(9)
        );
    }

    let refused = cluster[1].log().with_message("link rejected");
    let reasons: Vec<_> = refused
        .iter()
        .filter_map(|line| line["reason"].as_str())
        .collect();
    for (_, reason) in &outsiders {
        assert_eq!(
            reasons
                .iter()
                .filter(|logged| logged.contains(reason))
                .count(),
            1,
            "{reason}: {reasons:?}"
        );
    }
}

#[test]
fn internal_api_requires_a_single_use_request_signature() {
    let dir = TempDir::new();
    let [ours, theirs] = ["ours", "theirs"].map(|name| dir.write(name, &secret()));
    let cluster = start_with_secret(1, &ours);
    let path = "/internal/cache/key";
    let put =
        |headers: &[(&str, &str)], body: &[u8]| cluster[1].request("PUT", path, headers, body);

    let message = put(&[], b"value").expect_error(401, "unauthorized");
    assert!(message.contains("shoal proof"), "{message}");
    put(&[("shoal-proof", "v1 x")], b"value").expect_error(401, "unauthorized");

    let body = dir.write("body", "value");
    let sign = |method: &str, target: &str, file: &str| {
        signature_header(&[
            method,
            target,
            "--body",
            &body,
            "--cluster-secret-file",
            file,
        ])
        .1
    };

    let wrong = [
        sign("PUT", path, &theirs),
        sign("GET", path, &ours),
        sign("PUT", "/internal/cache/other", &ours),
        sign("PUT", "/internal/cache/key?ttl=1", &ours),
        signature_header(&[
            "PUT",
            path,
            "--body",
            &body,
            "--cluster-secret-file",
            &ours,
            "--cluster",
            "other",
        ])
        .1,
        signature_header(&["PUT", path, "--cluster-secret-file", &ours]).1,
        signature_header_for(
            "n2",
            &["PUT", path, "--body", &body, "--cluster-secret-file", &ours],
        )
        .1,
    ];
    for value in wrong {
        put(&[("shoal-proof", &value)], b"value").expect_error(401, "unauthorized");
    }

    let good = sign("PUT", path, &ours);
    put(&[("shoal-proof", &good)], b"other").expect_error(401, "unauthorized");
    assert_eq!(cluster[1].value("key"), None);
    // A signature is valid only once. The rejected request above has already used up `good`.
    put(&[("shoal-proof", &good)], b"value").expect_error(401, "unauthorized");

    let good = sign("PUT", path, &ours);
    assert_eq!(put(&[("shoal-proof", &good)], b"value").status, 204);
    assert!(
        put(&[("shoal-proof", &good)], b"value")
            .expect_error(401, "unauthorized")
            .contains("replay")
    );

    for (method, path) in [
        ("GET", "/internal/cache/key"),
        ("HEAD", "/internal/cache/key"),
        ("DELETE", "/internal/cache/key"),
        ("GET", "/internal/cluster/health"),
        ("POST", "/internal/cluster/leave"),
        ("POST", "/internal/cluster/join"),
        ("GET", "/internal/nothing"),
        ("OPTIONS", "/internal/cache/key"),
    ] {
        let response = cluster[1].request(method, path, &[], b"");
        assert_eq!(response.status, 401, "{method} {path}");
    }
    assert_eq!(cluster[1].get("/api/v1/health").status, 200);
}

#[test]
fn unauthenticated_link_is_closed_before_any_frame_is_read() {
    let dir = TempDir::new();
    let file = dir.write("secret", &secret());
    let cluster = start_with_secret(2, &file);
    let upgrade = |fields: &str| {
        format!(
            "GET /internal/link HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: shoal-link\r\n\
             shoal-protocols: 2\r\nshoal-cluster: {}\r\n{fields}\r\n",
            cluster_name()
        )
    };

    // Ask the node to close the connection after the response, because `exchange` reads to EOF.
    let refused = http::exchange(
        cluster[1].address,
        upgrade("connection: close\r\n").as_bytes(),
    )
    .expect("node should respond");
    refused.expect_error(401, "unauthorized");

    let unknown = upgrade(
        "connection: close\r\nshoal-key: 00000000\r\nshoal-nonce: AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\r\n",
    );
    let refused =
        http::exchange(cluster[1].address, unknown.as_bytes()).expect("node should respond");
    refused.expect_error(401, "unauthorized");

    let names = "shoal-from: 127.0.0.1:9 x1 0000000000000007\r\nshoal-to: 127.0.0.1:8\r\n";
    // Assume that the attacker knows the key ID. The node omits the ID from its error responses,
    // but the ID is not secret.
    let (_, header) = signature_header(&["GET", "/", "--cluster-secret-file", &file]);
    let key = header
        .split(' ')
        .nth(1)
        .expect("header should contain a key ID");
    let guess = "A".repeat(64);
    let known = upgrade(&format!(
        "connection: close\r\nshoal-key: {key}\r\nshoal-noise: {guess}\r\n{names}"
    ));

    let refused =
        http::exchange(cluster[1].address, known.as_bytes()).expect("node should respond");
    assert!(
        refused
            .expect_error(401, "unauthorized")
            .contains("handshake failed")
    );

    cluster[1].put("key", "value");
    assert_eq!(cluster[2].value("key").as_deref(), Some("value"));
}

/// Starts a node with `--copies 3`, whose seed is a process without the secret that claims to be a
/// member with other ring settings, and then exits. Returns the node, and the head of its request.
fn start_with_impostor_as_seed(file: &str) -> (Node, String) {
    let (impostor, _udp, seed) = bind_unused();
    let flags = [
        "--cluster-secret-file",
        file,
        "--copies",
        "3",
        "--join-timeout",
        "1s",
        "--join",
        &seed.to_string(),
    ];
    let node = Node::start("x1", &flags);
    let (mut stream, _) = impostor.accept().expect("node should connect");
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let request = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\r\n");
    // The node may have given up already, if this process was slow.
    let _ = stream.write_all(b"HTTP/1.1 403 Forbidden\r\nshoal-ring: member\r\n\r\n");
    (node, request)
}

#[test]
fn impostor_cannot_keep_a_node_from_ever_starting_a_cluster() {
    let dir = TempDir::new();
    let (node, _) = start_with_impostor_as_seed(&dir.write("secret", &secret()));
    // A node that takes a seed for a member with other settings never gets this far.
    assert!(node.log().wait_for("no running cluster found"));
    node.request("POST", "/admin/cluster/force", &[], b"")
        .expect(200);
    assert!(
        poll(WAIT_TIMEOUT, || node.is_healthy()),
        "{}",
        node.log().tail(5)
    );
}

#[test]
fn rejection_of_a_replayed_request_reveals_no_setting_or_id() {
    let dir = TempDir::new();
    let file = dir.write("secret", &secret());
    let (_, recorded) = start_with_impostor_as_seed(&file);
    let cluster = start_with_secret(1, &file);
    let for_another_node = recorded
        .replace("--copies 3", "--copies 2")
        .replace("shoal-to:", "shoal-to: 127.0.0.1:1 x2\r\nignored:");
    for (request, status) in [(for_another_node, 401), (recorded, 403)] {
        let request = format!("{request}\r\nconnection: close\r\n\r\n");
        let response =
            http::exchange(cluster[1].address, request.as_bytes()).expect("node should respond");
        let text = response.text();
        assert!(!text.contains("--copies") && !text.contains("n1"), "{text}");
        assert_eq!(
            (response.status, response.header("shoal-ring")),
            (status, None)
        );
    }
}
