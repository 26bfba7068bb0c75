//! Behavior of a joining node or an existing member when a firewall blocks UDP but allows TCP.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::Cluster;
use crate::namespace;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::timing::{Timing, with_timing};

/// How long to watch the cluster to confirm that nothing changes.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(6);

fn log_lines(node: &Node) -> usize {
    node.log().text().lines().count()
}

#[test]
fn node_with_blocked_udp_cannot_join_and_logs_why_once() {
    if !namespace::is_inside() {
        return;
    }

    let mut cluster = Cluster::start(3);
    let (listen, seed) = (unused_address(), cluster[1].address.to_string());
    namespace::block_udp_to(listen);
    let before: usize = cluster.running().map(log_lines).sum();

    let outsider = Node::start_at("n4", listen, &["--join", &seed]);
    let reason =
        format!("TCP works, but UDP from {seed} to {listen} does not arrive; check the firewall");
    let health = || outsider.get("/api/v1/health");
    let reports_reason = || {
        health().json()["reason"]
            .as_str()
            .is_some_and(|why| why.contains(&reason))
    };
    assert!(poll(WAIT_TIMEOUT, reports_reason), "{}", health().text());

    let deadline = Instant::now() + OBSERVATION_PERIOD;
    while Instant::now() < deadline {
        assert_eq!(
            (health().status, &health().json()["status"]),
            (503, &json!("joining"))
        );
        assert!(cluster.is_converged());
        std::thread::sleep(Duration::from_millis(50));
    }

    let written = cluster.running().map(log_lines).sum::<usize>() - before;
    assert_eq!(written, 1, "the seed should log the rejection once");
    assert!(
        cluster[1].log().wait_for(&reason),
        "{}",
        cluster[1].log().tail(5)
    );
    assert_eq!(
        outsider.log().text().matches(&reason).count(),
        1,
        "{}",
        outsider.log().tail(5)
    );

    namespace::unblock_udp_to(listen);
    cluster.adopt(outsider);
    cluster.wait_until("the node joins", WAIT_TIMEOUT, || cluster.is_converged());
}

with_timing!(member_with_blocked_udp_stays_and_suspects_no_peer);
fn member_with_blocked_udp_stays_and_suspects_no_peer(timing: Timing) {
    if !namespace::is_inside() {
        return;
    }

    let mut cluster = Cluster::start(3);
    let count = |cluster: &Cluster, number: usize, message| {
        cluster[number].log().with_message(message).len()
    };
    // Ignore earlier "member suspect" log lines. A busy machine can cause them during startup.
    let suspected_before = count(&cluster, 3, "member suspect");

    namespace::block_udp_to(cluster[3].address);
    let is_suspect = |at: usize| {
        cluster[at]
            .view()
            .is_some_and(|view| view.members["n3"].0 == "suspect")
    };
    cluster.wait_until("the other nodes suspect n3", WAIT_TIMEOUT, || {
        (1..=2).all(is_suspect)
    });

    cluster.add(&[]);
    // n3 must keep serving while slots move to n4.
    let deadline = Instant::now() + OBSERVATION_PERIOD;
    for number in 0.. {
        cluster[3].put(&format!("key-{number}"), "value");
        if Instant::now() > deadline {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }

    let has_warned = |number: usize| {
        cluster[number]
            .log()
            .text()
            .contains("is not responding over UDP")
    };
    cluster.wait_until(
        "n3 learns of the new member, and the others warn",
        timing.timeout(Duration::ZERO),
        || {
            let view = cluster[3].view();
            view.is_some_and(|view| view.healthy().contains(&"n4"))
                && [1, 2, 4].into_iter().all(has_warned)
        },
    );
    assert!(!has_warned(3), "{}", cluster[3].log().tail(30));

    for number in 1..=4 {
        let log = cluster[number].log();
        assert_eq!(
            count(&cluster, number, "member down"),
            0,
            "{}",
            log.tail(30)
        );
    }
    assert_eq!(
        count(&cluster, 3, "member suspect"),
        suspected_before,
        "{}",
        cluster[3].log().tail(30)
    );

    namespace::unblock_udp_to(cluster[3].address);
    cluster.wait_until("no member is suspect", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
}
