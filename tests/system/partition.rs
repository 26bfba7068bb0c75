//! Network partitions and recovery from them. Proxies simulate the partitions.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::node::{Node, key_path};
use crate::ports::unused_address;
use crate::process::WAIT_TIMEOUT;
use crate::proxy::Proxy;
use crate::timing::{Timing, with_timing};

/// Starts two nodes that reach each other only through their proxies.
fn proxied_pair() -> (Cluster, [Proxy; 2]) {
    let listen = [(); 2].map(|()| unused_address());
    let proxies = listen.map(Proxy::start);
    let advertised = [0, 1].map(|index: usize| proxies[index].address.to_string());
    let mut cluster = Cluster::default();
    let start = |index: usize, flags: &[&str]| {
        let flags = [&["--advertise", &advertised[index]], flags].concat();
        Node::start_at(&format!("n{}", index + 1), listen[index], &flags)
    };
    cluster.adopt(start(0, &[]));
    cluster.adopt(start(1, &["--join", &advertised[0]]));
    cluster.wait_until("the two nodes form a cluster", WAIT_TIMEOUT, || {
        cluster.is_replicated()
    });
    (cluster, proxies)
}

with_timing!(member_with_blackholed_tcp_is_excluded_from_the_ring);
fn member_with_blackholed_tcp_is_excluded_from_the_ring(timing: Timing) {
    let mut cluster = Cluster::start(3);
    let listen = unused_address();
    let proxy = Proxy::start(listen);
    let (seed, advertised) = (cluster[1].address.to_string(), proxy.address.to_string());
    let flags = ["--join", &seed, "--advertise", &advertised];
    cluster.adopt(Node::start_at("n4", listen, &flags));
    cluster.wait_until("n4 joins", WAIT_TIMEOUT, || cluster.is_replicated());
    let keys: Vec<_> = (0..100).map(|index| format!("kept-{index}")).collect();
    for key in &keys {
        cluster[1].put(key, "before");
    }

    proxy.blackhole_tcp();
    let read_all = |number: usize, value: &str| {
        let slowest = keys.iter().map(|key| {
            let sent_at = Instant::now();
            assert_eq!(cluster[number].value(key).as_deref(), Some(value), "{key}");
            sent_at.elapsed()
        });
        slowest.max().expect("key list should not be empty")
    };
    let slowest = read_all(1, "before");
    timing.assert_below(slowest, Duration::from_secs(1));

    let newcomer = Node::start("n5", &["--join", &seed]);
    for number in 1..=3 {
        cluster.wait_until("n5 joins", WAIT_TIMEOUT, || {
            cluster[number]
                .view()
                .is_some_and(|view| view.members.contains_key("n5"))
        });
    }

    // Give the nodes time to exclude n4, which none of them reaches over TCP.
    sleep(Duration::from_secs(3));
    for key in &keys {
        cluster[2].put(key, "after");
    }
    for number in 1..=3 {
        let slowest = read_all(number, "after");
        timing.assert_below(slowest, Duration::from_millis(400));
    }

    proxy.heal();
    cluster.adopt(newcomer);
    cluster.wait_until("all nodes share one ring again", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
    for node in cluster.running() {
        for key in &keys {
            assert_eq!(node.value(key).as_deref(), Some("after"), "at {}", node.id);
        }
    }
}

with_timing!(partitioned_pair_waits_and_resumes_with_every_key);
fn partitioned_pair_waits_and_resumes_with_every_key(timing: Timing) {
    let (cluster, proxies) = proxied_pair();
    cluster[1].put("key", "before");

    for proxy in &proxies {
        proxy.partition();
    }
    let sees_as_dead = |observer: usize, peer: &str| {
        cluster[observer]
            .view()
            .expect("node should still serve")
            .members[peer]
            .0
            == "unhealthy"
    };
    cluster.wait_until("each node declares the other dead", WAIT_TIMEOUT, || {
        sees_as_dead(1, "n2") && sees_as_dead(2, "n1")
    });

    for (node, other) in cluster.running().zip(["n2", "n1"]) {
        cluster.wait_until("it refuses its clients", WAIT_TIMEOUT, || {
            !node.is_healthy()
        });
        let refusal = node.request("PUT", &key_path("key"), &[], b"alone");
        let refusal = refusal.expect_error(503, "undecided");
        assert!(
            refusal.contains(&format!("waiting for {other}")),
            "{refusal}"
        );
        node.read("key").expect_error(503, "undecided");
    }

    for proxy in &proxies {
        proxy.heal();
    }
    cluster.wait_until(
        "both nodes share one ring again",
        timing.timeout(Duration::from_secs(5)),
        || cluster.is_converged(),
    );
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    for node in cluster.running() {
        assert_eq!(node.value("key").as_deref(), Some("before"), "{}", node.id);
    }
}
