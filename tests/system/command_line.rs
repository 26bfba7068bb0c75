//! The CLI: output and exit codes.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::ports::{bind_unused, unused_address};
use crate::process::{CommandOutput, Process, WAIT_TIMEOUT, binary, poll, run};
use crate::shared;
use crate::timing::{Timing, with_timing};

fn shoal(command: &str, arguments: &[&str], cluster: &Cluster) -> CommandOutput {
    let address = cluster[1].address.to_string();
    run(&[&[command], arguments, &["--node", &address]].concat())
}

#[test]
fn port_in_use_error_names_the_port() {
    let (tcp, udp, address) = bind_unused();
    let assert_port_in_use = |protocol: &str| {
        let result = run(&["node", "--listen", &address.to_string(), "--id", "n1"]);
        assert_eq!(result.code, 2);
        let port = format!("port {} is in use ({protocol}", address.port());
        assert!(
            result.stderr.contains(&port) && result.stderr.contains("--listen"),
            "{}",
            result.stderr
        );
    };
    drop(udp);
    assert_port_in_use("TCP");
    drop(tcp);
    let _udp = std::net::UdpSocket::bind(address).expect("port should be free again");
    assert_port_in_use("UDP");
}

#[test]
fn invalid_flag_error_shows_the_accepted_format() {
    for (flag, given, accepted) in [
        ("--listen", "8001", "host:port"),
        (
            "--advertise",
            "0.0.0.0:8001",
            "specify a concrete address and port",
        ),
        ("--join", "no/where", "host:port"),
        ("--id", "a b", "letters, digits"),
        ("--cluster", "two words", "1-64"),
        ("--copies", "0", "1 to 8"),
        ("--max-memory", "lots", "KiB, MiB, GiB"),
        ("--max-value-size", "0", "1B to 1GiB"),
        ("--detection", "psychic", "lan, fast, relaxed"),
        ("--log-format", "xml", "text, json"),
    ] {
        let listen = if flag == "--listen" {
            &[][..]
        } else {
            &["--listen", "127.0.0.1:0"]
        };
        let result = run(&[&["node", flag, given], listen].concat());
        assert_eq!(result.code, 2, "{flag}: {}", result.stderr);
        for word in [flag, given, accepted] {
            assert!(
                result.stderr.contains(word),
                "{word:?} is missing in {:?}",
                result.stderr
            );
        }
    }
}

#[cfg(not(feature = "traces"))]
#[test]
fn otlp_endpoint_is_rejected_without_traces_feature() {
    // Not `TEST_BINARY`, which may have the feature.
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.args([
        "node",
        "--listen",
        "127.0.0.1:0",
        "--otlp-endpoint",
        "http://127.0.0.1:4318",
    ]);
    let mut node = Process::of(command.stderr(Stdio::piped()));

    assert_eq!(
        node.wait(WAIT_TIMEOUT).code(),
        Some(2),
        "{}",
        node.log().text()
    );
    assert!(
        node.log()
            .wait_for("--otlp-endpoint: trace export is not supported"),
        "{}",
        node.log().text()
    );
}

#[test]
fn unknown_flag_or_command_is_a_usage_error() {
    for arguments in [
        &["node", "--colour", "red"][..],
        &["swim"],
        &["get"],
        &["get", "key", "--node", "8001"],
    ] {
        let result = run(arguments);
        assert_eq!(result.code, 2, "{arguments:?}: {}", result.stderr);
        assert!(!result.stderr.is_empty());
    }
}

#[test]
fn put_get_and_delete_report_outcome_in_exit_code() {
    let cluster = shared::cluster(2);
    let miss = shoal("get", &["key"], &cluster);
    assert_eq!((miss.code, &*miss.stdout), (1, ""));
    assert!(miss.stderr.contains("not found"), "{}", miss.stderr);
    assert_eq!(shoal("delete", &["key"], &cluster).code, 1);

    assert_eq!(shoal("put", &["a key/🐟", "some text"], &cluster).code, 0);
    let hit = shoal("get", &["a key/🐟"], &cluster);
    assert_eq!((hit.code, &*hit.stdout), (0, "some text"));
    assert_eq!(cluster[2].value("a key/🐟").as_deref(), Some("some text"));

    assert_eq!(shoal("put", &["b", "text"], &cluster).code, 0);
    let listed = shoal("list", &["a "], &cluster);
    assert_eq!((listed.code, &*listed.stdout), (0, "a key/🐟"));
    assert_eq!(shoal("delete", &["a key/🐟"], &cluster).code, 0);
    assert_eq!(shoal("delete", &["a key/🐟"], &cluster).code, 1);

    assert_eq!(
        shoal("put", &["key", "value", "--ttl", "60"], &cluster).code,
        0
    );
    assert!(
        cluster[2].read("key").expect(200)["ttl"]
            .as_u64()
            .is_some_and(|ttl| ttl <= 60)
    );

    assert_eq!(
        shoal("put", &["key", "value", "--ttl", "0"], &cluster).code,
        2
    );
    let refused = shoal("put", &["", "no key"], &cluster);
    assert_eq!(refused.code, 1, "{}", refused.stderr);
}

#[test]
fn listed_keys_cannot_inject_terminal_escapes() {
    let cluster = Cluster::start(1);
    // If this key were printed without escaping, it would clear the screen and appear as two keys.
    let hostile = "\u{1b}[2J\nkey";
    for _ in 0..100 {
        cluster[1].put(hostile, "value");
    }
    let escaped = "\\u{1b}[2J\\nkey";
    let listed = shoal("list", &[], &cluster);
    assert_eq!((listed.code, &*listed.stdout), (0, escaped));
    let hot = shoal("hot", &[], &cluster);
    assert!(
        hot.stdout.contains(escaped) && !hot.stdout.contains('\u{1b}'),
        "{}",
        hot.stdout
    );
    assert_eq!(
        shoal("list", &["--null"], &cluster).stdout,
        format!("{hostile}\0"),
        "--null should print keys unescaped"
    );
}

#[test]
fn every_command_reports_an_unreachable_node_in_its_exit_code() {
    let closed = unused_address().to_string();
    for command in [
        &["get", "key"][..],
        &["put", "key", "value"],
        &["delete", "key"],
        &["nodes"],
        &["watch"],
    ] {
        let result = run(&[command, &["--node", &closed]].concat());
        assert_eq!(result.code, 3, "{command:?}: {}", result.stderr);
        assert!(result.stderr.contains(&closed), "{}", result.stderr);
    }
}

#[test]
fn nodes_shows_each_member_and_the_ring() {
    let cluster = shared::cluster(3);
    let result = shoal("nodes", &[], &cluster);
    assert_eq!(result.code, 0, "{}", result.stderr);
    for node in cluster.running() {
        let shows = |line: &str| {
            [&*node.id, &*node.address.to_string(), "healthy"]
                .iter()
                .all(|word| line.contains(word))
        };
        assert!(result.stdout.lines().any(shows), "{}", result.stdout);
    }
    assert!(
        result.stdout.contains(
            &cluster[1]
                .view()
                .expect("node should report its cluster view")
                .ring
        ),
        "{}",
        result.stdout
    );
}

#[test]
fn health_exit_code_reports_liveness_and_readiness() {
    let closed = unused_address().to_string();
    let (joining, alone) = (
        Node::start("n1", &["--join", &closed]),
        Node::start("n2", &[]),
    );
    let health = |node: &Node, flags: &[&str]| {
        run(&[&["health", "--node", &node.address.to_string()], flags].concat())
    };
    let not_ready = health(&joining, &["--ready"]);
    assert_eq!((health(&joining, &[]).code, not_ready.code), (0, 1));
    assert!(
        not_ready.stderr.contains("has not joined a cluster yet"),
        "{}",
        not_ready.stderr
    );
    let is_ready = || health(&alone, &["--ready"]).code == 0;
    assert!(
        poll(WAIT_TIMEOUT, is_ready),
        "{}",
        health(&alone, &["--ready"]).stderr
    );
}

#[test]
fn wait_returns_once_enough_members_are_healthy() {
    let mut cluster = Cluster::start(1);
    let timed_out = shoal("wait", &["--healthy", "2", "--timeout", "300ms"], &cluster);
    assert_eq!(timed_out.code, 1);
    assert!(
        timed_out.stderr.contains("1 of 2 members are healthy"),
        "{}",
        timed_out.stderr
    );
    let mut waiting = Process::spawn([
        "wait",
        "--healthy",
        "2",
        "--node",
        &cluster[1].address.to_string(),
    ]);
    assert!(waiting.log().wait_for("waiting: 1 of 2 members"));
    cluster.add(&[]);
    assert!(
        waiting.wait(WAIT_TIMEOUT).success(),
        "{}",
        waiting.log().text()
    );
}

#[test]
fn command_exits_quietly_on_broken_pipe() {
    let cluster = Cluster::start(1);
    for command in ["nodes", "watch"] {
        let mut child = Command::new(binary())
            .args([command, "--node", &cluster[1].address.to_string()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("shoal should start");
        drop(child.stdout.take());
        let result = child.wait_with_output().expect("wait should succeed");
        assert_eq!(
            (
                result.status.code(),
                &*String::from_utf8_lossy(&result.stderr)
            ),
            (Some(0), ""),
            "{command}"
        );
    }
}

with_timing!(watch_reports_node_death_and_fails_over);
fn watch_reports_node_death_and_fails_over(timing: Timing) {
    let mut cluster = Cluster::start(3);
    let watch_at =
        |number: usize| Process::spawn(["watch", "--node", &cluster[number].address.to_string()]);
    let (watch, orphan) = (watch_at(1), watch_at(3));
    let has_printed = |watch: &Process, text: &str| watch.output().text().contains(text);
    cluster.wait_until("both watchers print the members", WAIT_TIMEOUT, || {
        has_printed(&watch, "n1 sees 3 members") && has_printed(&orphan, "n3 sees 3 members")
    });

    cluster.kill(3);
    cluster.wait_until(
        "watch reports the dead node and the new ring",
        timing.timeout(Duration::from_secs(2)),
        || {
            ["n3 (", " is dead", "new ring ", ": 2 members"]
                .iter()
                .all(|text| has_printed(&watch, text))
        },
    );
    cluster.wait_until(
        "the watcher of n3 fails over to another node",
        WAIT_TIMEOUT,
        || has_printed(&orphan, "reconnected to"),
    );
}
