//! Nodes that crash, pause, leave and rejoin. Failure detection is checked against the documented
//! time bounds.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::process::WAIT_TIMEOUT;
use crate::timing::{Timing, with_timing};

/// Returns `count` distinct key-value pairs.
fn pairs(count: usize) -> impl Iterator<Item = (String, String)> {
    (0..count).map(|index| (format!("key-{index}"), format!("value-{index}")))
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn crash_is_detected_within_two_and_a_half_seconds() {
    let mut cluster = Cluster::start(5);
    cluster.kill(3);
    let survivors = [
        ("n1", "healthy"),
        ("n2", "healthy"),
        ("n3", "unhealthy"),
        ("n4", "healthy"),
        ("n5", "healthy"),
    ];
    cluster.wait_until(
        "the survivors agree on one ring without n3",
        Duration::from_millis(2500),
        || cluster.agrees_on(&survivors),
    );
}

#[test]
fn request_for_the_key_of_a_paused_sole_owner_fails_and_names_it() {
    let mut cluster = Cluster::start_with(3, &["--copies=1", "--request-timeout=1s"]);
    let key = cluster.key_owned_by(2);
    cluster[1].put(&key, "value");
    cluster.stop(2);
    cluster.wait_until("the error names the owner", WAIT_TIMEOUT, || {
        let response = cluster[1].read(&key);
        assert!(response.status >= 500, "{}", response.text());
        response.text().contains("n2")
    });

    cluster.resume(2);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(cluster[1].value(&key).as_deref(), Some("value"));
}

#[test]
fn keys_lost_in_a_crash_are_misses_and_can_be_rewritten() {
    let mut cluster = Cluster::start_with(3, &["--copies", "1"]);
    for (key, value) in pairs(60) {
        cluster[1].put(&key, &value);
    }

    let holder = |cluster: &Cluster, key: &str| {
        cluster[1].get(&format!("/admin/locate/{key}")).expect(200)["owners"][0]["node_id"].clone()
    };
    let lost: Vec<_> = pairs(60)
        .filter(|(key, _)| holder(&cluster, key) == "n2")
        .collect();
    assert!(
        (5..55).contains(&lost.len()),
        "n2 holds {} of 60",
        lost.len()
    );

    cluster.kill(2);
    cluster.wait_until("the survivors declare the node dead", WAIT_TIMEOUT, || {
        cluster.agrees_on(&[("n1", "healthy"), ("n2", "unhealthy"), ("n3", "healthy")])
    });
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    for (key, value) in pairs(60) {
        let expected = (!lost.contains(&(key.clone(), value.clone()))).then_some(value);
        for node in cluster.running() {
            assert_eq!(node.value(&key), expected, "{key} at {}", node.id);
        }
    }

    for (key, _) in lost {
        cluster[1].put(&key, "again");
        assert_eq!(cluster[3].value(&key).as_deref(), Some("again"));
    }
}

with_timing!(paused_node_is_declared_dead_and_rejoins_on_resume);
fn paused_node_is_declared_dead_and_rejoins_on_resume(timing: Timing) {
    let mut cluster = Cluster::start(3);

    cluster.stop(2);
    cluster.wait_until(
        "the paused node is declared dead",
        timing.timeout(Duration::from_millis(2500)),
        || cluster.agrees_on(&[("n1", "healthy"), ("n2", "unhealthy"), ("n3", "healthy")]),
    );
    cluster[1].put("meanwhile", "written");

    cluster.resume(2);
    cluster.wait_until(
        "all three nodes share one ring again",
        timing.timeout(Duration::from_secs(3)),
        || cluster.is_converged(),
    );

    for node in cluster.running() {
        assert_eq!(
            node.value("meanwhile").as_deref(),
            Some("written"),
            "at {}",
            node.id
        );
        node.put("afterwards", &node.id);
        assert_eq!(cluster[2].value("afterwards").as_deref(), Some(&*node.id));
    }
}

with_timing!(keys_stay_readable_while_a_node_leaves);
fn keys_stay_readable_while_a_node_leaves(timing: Timing) {
    let mut cluster = Cluster::start(3);
    for (key, value) in pairs(300) {
        cluster[1].put(&key, &value);
    }

    let reader = crate::handoff::Reader::start(cluster[3].address, pairs(300).collect());
    let status = cluster.terminate(2);
    assert!(status.success(), "{status}");
    cluster.wait_until(
        "n2 is removed rather than marked unhealthy",
        timing.timeout(Duration::from_secs(1)),
        || cluster.agrees_on(&[("n1", "healthy"), ("n3", "healthy")]),
    );

    let (reads, failures) = reader.finish();
    assert!(
        failures.is_empty(),
        "{} of {reads} reads failed: {failures:?}",
        failures.len()
    );

    for node in cluster.running() {
        let deaths = node.log().with_message("member down").len();
        assert_eq!(
            deaths, 0,
            "{} treated the graceful leave as a failure",
            node.id
        );
        node.log().only("member left");
        for (key, value) in pairs(300) {
            assert_eq!(node.value(&key), Some(value), "{key} at {}", node.id);
        }
    }
}

#[test]
fn node_that_leaves_and_rejoins_is_not_reported_unreachable() {
    let mut cluster = Cluster::start(4);
    cluster.terminate(4);
    let any_unreachable = |cluster: &Cluster| {
        cluster
            .running()
            .any(|node| node.metric("shoal_unreachable_members") > 0)
    };
    cluster.wait_until("no node counts n4 as unreachable", WAIT_TIMEOUT, || {
        !any_unreachable(&cluster)
    });

    // Wait long enough for an unresponsive member to be reported as unreachable.
    std::thread::sleep(Duration::from_secs(3));
    cluster.restart(4);
    cluster.wait_until("the node rejoins", WAIT_TIMEOUT, || cluster.is_converged());

    // Nodes check reachability on each heartbeat, so wait for one or two heartbeats.
    std::thread::sleep(Duration::from_millis(500));
    assert!(!any_unreachable(&cluster));
    for node in cluster.running() {
        assert!(
            !node.log().text().contains("member unreachable over TCP"),
            "{}",
            node.log().tail(10)
        );
    }
}
