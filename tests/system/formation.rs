//! Cluster formation: which nodes can join, and which are rejected.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::node::{Node, cluster_name};
use crate::ports::{bind_unused, unused_address};
use crate::process::WAIT_TIMEOUT;
use crate::proxy::Proxy;
use crate::timing::{Timing, with_timing};

/// A node starts a new cluster if none of its seeds responds within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Every slot has two elections among all forty nodes, which is five million messages on one
/// machine.
#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn forty_concurrent_joins_finish_within_a_minute() {
    let mut cluster = Cluster::default();
    cluster.add(&[]);
    let seed = cluster[1].address.to_string();
    let started = Instant::now();
    let joining: Vec<_> = (2..=40)
        .map(|number| {
            // Get the cluster name before spawning a thread. The harness derives it from the thread
            // name, and spawned threads are unnamed.
            let (seed, name) = (seed.clone(), cluster_name());
            std::thread::spawn(move || {
                Node::start(
                    &format!("n{number}"),
                    &["--join", &seed, "--cluster", &name],
                )
            })
        })
        .collect();
    for node in joining {
        cluster.adopt(node.join().expect("node should start"));
    }
    cluster.wait_until_replicated(Duration::from_secs(60).saturating_sub(started.elapsed()));
}

with_timing!(node_starts_alone_and_merges_when_its_seed_comes_up);
fn node_starts_alone_and_merges_when_its_seed_comes_up(timing: Timing) {
    // Three bad seeds: one is not listening yet, one never responds, and one does not resolve.
    let (seed, black_hole) = (unused_address(), bind_unused());
    let join = [
        format!("localhost:{}", seed.port()),
        black_hole.2.to_string(),
        "nobody.invalid:8001".into(),
    ];

    let mut cluster = Cluster::default();
    let started = Instant::now();
    cluster.adopt(Node::start("early", &["--join", &join.join(",")]));
    cluster.wait_until("the node starts a new cluster", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
    assert!(started.elapsed() >= JOIN_TIMEOUT, "{:?}", started.elapsed());
    cluster[1]
        .log()
        .only("no running cluster found; forming the cluster");

    cluster[1].put("key", "kept");
    assert_eq!(cluster[1].value("key").as_deref(), Some("kept"));

    cluster.adopt(Node::start_at("late", seed, &[]));
    cluster.wait_until(
        "the node joins its seed",
        timing.timeout(Duration::from_secs(5)),
        || cluster.is_converged(),
    );
    // The seed may have started a separate cluster, whose slots are empty until they merge.
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    for node in cluster.running() {
        assert_eq!(node.value("key").as_deref(), Some("kept"), "at {}", node.id);
    }
}

with_timing!(bad_seed_addresses_do_not_block_bootstrap);
fn bad_seed_addresses_do_not_block_bootstrap(timing: Timing) {
    // Three bad seeds: a web server, a node of another cluster, and a node that is unreachable over
    // TCP.
    let web = TcpListener::bind("127.0.0.1:0").expect("bind should succeed");
    let web_address = web.local_addr().expect("listener should have an address");
    std::thread::spawn(move || {
        for mut stream in web.incoming().flatten() {
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\nno such page");
        }
    });

    let outsider = Node::start("x1", &["--cluster", "other"]);
    let listen = unused_address();
    let proxy = Proxy::start(listen);
    proxy.blackhole_tcp();
    let [first, second] = [(); 2].map(|()| unused_address());
    let join = [web_address, outsider.address, proxy.address, first, second]
        .map(|address| address.to_string());
    let flags = ["--join", &join.join(",")];
    let unreachable = Node::start_at(
        "n3",
        listen,
        &[&flags[..], &["--advertise", &join[2]]].concat(),
    );

    let mut cluster = Cluster::default();
    cluster.adopt(Node::start_at("n1", first, &flags));
    cluster.adopt(Node::start_at("n2", second, &flags));
    cluster.wait_until(
        "the two nodes form a cluster",
        timing.timeout(Duration::from_secs(10)),
        || cluster.is_converged(),
    );

    cluster[1].put("key", "kept");
    assert_eq!(cluster[2].value("key").as_deref(), Some("kept"));

    // Members call their missing seeds four times a second.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster[1].view().expect("n1 should run").members.len(), 2);
    assert_eq!(
        unreachable.read("key").status,
        503,
        "the unreachable node should not have joined"
    );
    drop(outsider);
}

with_timing!(bootstrap_tolerates_address_aliases_and_a_seed_with_another_secret);
fn bootstrap_tolerates_address_aliases_and_a_seed_with_another_secret(timing: Timing) {
    let dir = TempDir::new();
    let [ours, other] = ["ours", "other"].map(|name| dir.write(name, &secret()));
    let outsider = Node::start("x1", &["--cluster-secret-file", &other]);
    let ports = [(); 2].map(|()| unused_address().port());
    let at = |ip: &str| ports.map(|port| format!("{ip}:{port}"));

    // Use seed addresses that differ from the advertised addresses. The nodes advertise 127.0.0.1,
    // but are also reachable at the loopback address 127.0.0.2.
    let join = [&at("127.0.0.2")[..], &[outsider.address.to_string()]]
        .concat()
        .join(",");

    let mut cluster = Cluster::default();
    for (number, advertised) in at("127.0.0.1").iter().enumerate() {
        let listen = SocketAddr::from(([0, 0, 0, 0], ports[number]));
        let flags = [
            "--cluster-secret-file",
            &*ours,
            "--join",
            &join,
            "--advertise",
            advertised,
        ];
        cluster.adopt(Node::start_at(&format!("n{}", number + 1), listen, &flags));
    }

    cluster.wait_until(
        "the two nodes form a cluster",
        timing.timeout(Duration::from_secs(10)),
        || cluster.is_converged(),
    );
}

with_timing!(unreachable_node_cannot_join_and_logs_why);
fn unreachable_node_cannot_join_and_logs_why(timing: Timing) {
    let mut cluster = Cluster::start(3);
    cluster[1].put("key", "kept");

    let listen = unused_address();
    let proxy = Proxy::start(listen);
    proxy.blackhole_tcp();
    let (seed, advertised) = (cluster[1].address.to_string(), proxy.address.to_string());
    let outside = Node::start_at("n4", listen, &["--join", &seed, "--advertise", &advertised]);

    let logs_reason = || outside.log().tail(8).contains("cannot reach this node");
    cluster.wait_until(
        "the node logs why it cannot join",
        WAIT_TIMEOUT,
        logs_reason,
    );

    let deadline = Instant::now() + Duration::from_secs(2);
    while Instant::now() < deadline {
        assert!(
            cluster.is_converged(),
            "the unreachable node should not have joined"
        );
        let sent_at = Instant::now();
        assert_eq!(cluster[2].value("key").as_deref(), Some("kept"));
        timing.assert_below(sent_at.elapsed(), Duration::from_millis(500));
    }

    proxy.heal();
    cluster.adopt(outside);
    cluster.wait_until("the node joins once it is reachable", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
}

#[test]
fn node_restarted_without_seeds_rejoins_before_serving() {
    let mut cluster = Cluster::start(4);
    let keys: Vec<_> = (0..50).map(|index| format!("kept-{index}")).collect();
    for key in &keys {
        cluster[2].put(key, "value");
    }
    cluster.kill(1);
    cluster.restart(1);
    for key in &keys {
        assert_eq!(cluster[1].value(key).as_deref(), Some("value"), "{key}");
    }
    cluster.wait_until("the node rejoins", WAIT_TIMEOUT, || cluster.is_converged());
    cluster.wait_until(
        "all entries are fully replicated again",
        WAIT_TIMEOUT,
        || cluster.is_replicated(),
    );
}

#[test]
fn nodes_of_different_clusters_never_mix() {
    let mut cluster = Cluster::start(2);
    let seed = cluster[1].address.to_string();
    let outsider = Node::start("x1", &["--cluster", "other", "--join", &seed]);
    let refused = |node: &Node| node.log().text().contains("link rejected");
    cluster.wait_until(
        "the node of the other cluster is rejected",
        WAIT_TIMEOUT,
        || refused(&cluster[1]),
    );

    // A node from another cluster is also rejected when it is added through the join endpoint.
    let join = serde_json::json!({"node_id": "x1", "address": outsider.address});
    cluster[1]
        .post("/internal/cluster/join", &join)
        .expect_error(500, "add_node_error");
    assert_eq!(
        outsider
            .view()
            .expect("node should report its cluster view")
            .statuses(),
        [("x1", "healthy")]
    );
    assert!(cluster.is_converged());

    cluster.add(&[]);
    cluster.wait_until(
        "a node of the same cluster still joins",
        WAIT_TIMEOUT,
        || cluster.is_converged(),
    );
}

#[test]
fn duplicate_node_id_error_shows_both_addresses() {
    let cluster = Cluster::start(2);
    let seed = cluster[1].address.to_string();
    let mut duplicate = Node::launch("n2", ([127, 0, 0, 1], 0).into(), &["--join", &seed]);
    let status = duplicate.process().wait(WAIT_TIMEOUT);
    assert_eq!(status.code(), Some(2));

    let duplicate_address = duplicate
        .log()
        .address()
        .expect("node should log its address");
    let log_text = duplicate.log().text();
    let last = log_text.lines().last().expect("log should not be empty");
    assert!(last.contains("already in use"), "{log_text}");
    for word in [
        "n2",
        &cluster[2].address.to_string(),
        &duplicate_address.to_string(),
        "--id",
    ] {
        assert!(last.contains(word), "{word} is missing in {last:?}");
    }

    cluster.wait_until("the original n2 remains a member", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
}
