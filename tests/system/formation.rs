//! Cluster formation: which nodes can join, and which are rejected.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::node::{Node, cluster_name};
use crate::ports::{bind_unused, unused_address};
use crate::process::{WAIT_TIMEOUT, run};
use crate::proxy::Proxy;
use crate::timing::{Timing, with_timing};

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

with_timing!(node_waits_for_bad_seeds_until_forced_and_keeps_its_keys_when_one_comes_up);
fn node_waits_for_bad_seeds_until_forced_and_keeps_its_keys_when_one_comes_up(timing: Timing) {
    // Three bad seeds: one is not listening yet, one never responds, and one does not resolve.
    let (seed, black_hole) = (unused_address(), bind_unused());
    let join = [
        format!("localhost:{}", seed.port()),
        black_hole.2.to_string(),
        "nobody.invalid:8001".into(),
    ];

    let mut cluster = Cluster::default();
    let flags = ["--join", &join.join(","), "--join-timeout=1s"];
    cluster.adopt(Node::start("early", &flags));
    assert!(cluster[1].log().wait_for("waiting for the seeds"));
    cluster[1].read("key").expect_error(503, "joining");

    let force = ["force", "--node", &cluster[1].address.to_string()];
    assert_eq!(run(&force).stdout, "declared gone: the absent seeds");
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    let again = run(&force);
    assert!(again.code != 0 && again.stderr.contains("early waits for no node"));

    cluster[1].put("key", "kept");
    assert_eq!(cluster[1].value("key").as_deref(), Some("kept"));

    cluster.adopt(Node::start_at("late", seed, &[]));
    cluster.wait_until(
        "the node joins its seed",
        timing.timeout(Duration::from_secs(5)),
        || cluster.is_converged(),
    );
    // The seed may have founded a cluster, which yields because it has no writes.
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    for node in cluster.running() {
        assert_eq!(node.value("key").as_deref(), Some("kept"), "at {}", node.id);
    }
}

with_timing!(bad_seed_addresses_do_not_block_bootstrap);
fn bad_seed_addresses_do_not_block_bootstrap(timing: Timing) {
    // Two bad seeds: a web server, and a node of another cluster.
    let web = TcpListener::bind("127.0.0.1:0").expect("bind should succeed");
    let web_address = web.local_addr().expect("listener should have an address");
    std::thread::spawn(move || {
        for mut stream in web.incoming().flatten() {
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\nno such page");
        }
    });

    let outsider = Node::start("x1", &["--cluster", "other"]);
    let founders = [(); 3].map(|()| unused_address());
    let seeds = [web_address, outsider.address].into_iter().chain(founders);
    let join = Vec::from_iter(seeds.map(|address| address.to_string())).join(",");

    let mut cluster = Cluster::default();
    for (id, address) in ["n1", "n2", "n3"].into_iter().zip(founders) {
        cluster.adopt(Node::start_at(id, address, &["--join", &join]));
    }
    cluster.wait_until(
        "the three nodes form a cluster",
        timing.timeout(Duration::from_secs(10)),
        || cluster.is_converged(),
    );

    cluster[1].put("key", "kept");
    assert_eq!(cluster[2].value("key").as_deref(), Some("kept"));

    let listen = unused_address();
    let proxy = Proxy::start(listen);
    proxy.blackhole_tcp();
    let flags = ["--join", &join, "--advertise", &proxy.address.to_string()];
    let unreachable = Node::start_at("n4", listen, &flags);

    // Members call their missing seeds four times a second.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster[1].view().expect("n1 should run").members.len(), 3);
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
