//! Node startup with `--join`: the node serves no requests until it has joined a cluster or started
//! a new one.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::http;
use crate::node::{Node, key_path};
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::proxy::Proxy;
use crate::timing::{Timing, with_timing};

/// Tries to acquire a lock. Returns the HTTP status, which is 200 on success.
fn lock(address: SocketAddr, key: &str) -> u16 {
    let headers = [("if-none-match", "*"), ("content-type", "application/json")];
    let body = json!({"value": "second"}).to_string();
    http::request(address, "PUT", &key_path(key), &headers, body.as_bytes())
        .expect("node should respond")
        .status
}

/// Kills n2 and immediately starts a replacement with the same ID at another address. Then sends
/// the replacement a lock request and a GET for each key in `locks`. Returns both HTTP statuses for
/// each key.
fn replace_immediately(cluster: &mut Cluster, locks: &[String]) -> Vec<(u16, u16)> {
    let seeds = [
        cluster[1].address.to_string(),
        cluster[3].address.to_string(),
    ]
    .join(",");
    cluster.kill(2);
    let replacement = Node::start("n2", &["--join", &seeds]);
    let responses = locks
        .iter()
        .map(|key| {
            let statuses = (lock(replacement.address, key), replacement.read(key).status);
            std::thread::sleep(Duration::from_millis(20));
            statuses
        })
        .collect();
    cluster.replace(2, replacement);
    responses
}

#[test]
fn replacement_node_never_grants_a_held_lock() {
    let mut cluster = Cluster::start(3);
    for round in 0..3 {
        let locks: Vec<_> = (0..30)
            .map(|index| format!("lock-{round}-{index}"))
            .collect();
        for key in &locks {
            assert_eq!(lock(cluster[1].address, key), 200);
        }

        let responses = replace_immediately(&mut cluster, &locks);
        for (number, (locked, read)) in responses.iter().enumerate() {
            assert!(
                [412, 503].contains(locked),
                "round {round}, lock {number}: {responses:?}"
            );
            assert!(
                [200, 503].contains(read),
                "round {round}, read {number}: {responses:?}"
            );
        }

        cluster.wait_until("the replacement node joins", WAIT_TIMEOUT, || {
            cluster.is_converged()
        });
        for key in &locks {
            assert_eq!(lock(cluster[2].address, key), 412, "{key}");
        }
    }
}

#[test]
fn duplicate_id_cannot_join_while_original_is_unreachable() {
    let mut cluster = Cluster::default();
    cluster.add(&[]);
    let listen = unused_address();
    let proxy = Proxy::start(listen);
    let (seed, advertised) = (cluster[1].address.to_string(), proxy.address.to_string());
    cluster.adopt(Node::start_at(
        "n2",
        listen,
        &["--join", &seed, "--advertise", &advertised],
    ));
    cluster.wait_until("the two nodes form a cluster", WAIT_TIMEOUT, || {
        cluster.is_replicated()
    });
    cluster[1].put("key", "kept");

    // Gossip over UDP still works, so n1 continues to consider the original n2 alive.
    proxy.blackhole_tcp();
    let duplicate = Node::start("n2", &["--join", &seed]);
    let reports_reason = || {
        duplicate.get("/api/v1/health").json()["reason"]
            .as_str()
            .is_some_and(|why| why.contains("duplicate node ID"))
    };
    assert!(
        poll(WAIT_TIMEOUT, reports_reason),
        "{}",
        duplicate.get("/api/v1/health").text()
    );

    let health = duplicate.get("/api/v1/health");
    assert_eq!(
        (health.status, &health.json()["status"]),
        (503, &json!("joining")),
        "{}",
        health.text()
    );
    assert_eq!(
        (duplicate.read("key").status, lock(duplicate.address, "key")),
        (503, 503)
    );

    // The second n2 must not start its own cluster when the five-second join timeout expires.
    assert!(
        !poll(Duration::from_secs(6), || duplicate.is_healthy()),
        "{}",
        duplicate.log().tail(8)
    );
}

with_timing!(joining_node_rejects_requests_immediately);
fn joining_node_rejects_requests_immediately(timing: Timing) {
    let closed = unused_address().to_string();
    let node = Node::start("n1", &["--join", &closed]);
    let has_tried_seed = || {
        node.get("/api/v1/health").json()["reason"]
            .as_str()
            .is_some_and(|why| why.contains(&closed))
    };
    assert!(
        poll(WAIT_TIMEOUT, has_tried_seed),
        "{}",
        node.get("/api/v1/health").text()
    );

    let sent_at = Instant::now();
    let batch = json!({"operations": [{"op": "get", "key": "a"}]});
    for response in [
        node.read("key"),
        node.put_json("key", &json!({"value": "early"})),
        node.request("DELETE", &key_path("key"), &[], b""),
        node.post("/api/v1/batch", &batch),
        node.get("/internal/cache/key"),
    ] {
        let message = response.expect_error(503, "joining");
        assert!(
            message.contains(&closed) && message.contains("5 s"),
            "{message}"
        );
        assert_eq!(response.header("retry-after"), Some("1"));
    }
    timing.assert_below(sent_at.elapsed(), Duration::from_secs(1));

    let health = node.get("/api/v1/health");
    assert_eq!(
        (health.status, health.header("retry-after")),
        (503, Some("1"))
    );
    assert_eq!(node.metric("shoal_overloaded_total"), 0);
}

#[test]
fn probes_hide_addresses_from_the_clients_of_a_local_proxy() {
    let seed = unused_address().to_string();
    let node = Node::start("n1", &["--join", &seed, "--join-timeout", "60s"]);
    for path in ["/api/v1/health", "/readyz"] {
        assert!(
            poll(WAIT_TIMEOUT, || node.get(path).text().contains(&seed)),
            "{}",
            node.get(path).text()
        );
        let proxied = node
            .request("GET", path, &[("x-forwarded-for", "192.0.2.1")], b"")
            .text();
        assert!(!proxied.contains(&seed), "{proxied}");
    }
}

with_timing!(nodes_with_the_same_seed_list_form_a_cluster);
fn nodes_with_the_same_seed_list_form_a_cluster(timing: Timing) {
    let listen = [(); 5].map(|()| unused_address());
    let join = listen
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",");
    let mut cluster = Cluster::default();
    for (index, address) in listen.iter().enumerate() {
        cluster.adopt(Node::start_at(
            &format!("n{}", index + 1),
            *address,
            &["--join", &join],
        ));
    }
    cluster.wait_until(
        "all five nodes are ready",
        timing.timeout(Duration::from_secs(3)),
        || cluster.is_converged(),
    );
}

/// Asserts that `outsider` is rejected with an error that names the mismatched setting, and that it
/// stays unready past its join timeout.
#[track_caller]
fn assert_rejected(cluster: &Cluster, outsider: &Node) {
    let rejected = outsider.log().only("join rejected");
    assert!(
        rejected["error"]
            .as_str()
            .is_some_and(|error| error.contains("has --copies 3")),
        "{rejected}"
    );
    assert!(poll(WAIT_TIMEOUT, || crate::doctor::finds(
        outsider.address,
        "has not joined: ",
        "the same --copies"
    )));

    cluster.wait_until("the other nodes share one ring", WAIT_TIMEOUT, || {
        cluster.is_replicated()
    });
    let has_joined = poll(Duration::from_secs(3), || {
        for (node, key) in cluster
            .running()
            .flat_map(|node| (0..8).map(move |key| (node, key)))
        {
            node.put(&format!("key-{key}"), "value");
        }
        outsider.is_healthy()
    });
    assert!(
        !has_joined && cluster.is_replicated(),
        "{}",
        outsider.log().tail(8)
    );
}

#[test]
fn node_with_different_ring_settings_is_rejected() {
    let mut cluster = Cluster::start(3);
    let seed = cluster[2].address.to_string();
    let flags = ["--copies", "3", "--join-timeout", "1s", "--join", &seed];
    assert_rejected(&cluster, &Node::start("n4", &flags));
    assert!(
        cluster.is_converged(),
        "the rejected node should not appear in the membership"
    );

    // Restart n1 with the wrong `--copies` and without `--join`. This time, the other members make
    // first contact, because they still know n1's address. n1 must still be rejected.
    cluster.kill(1);
    assert_rejected(
        &cluster,
        &Node::start_at("n1", cluster[1].address, &flags[..4]),
    );
}

#[test]
fn node_with_different_ring_settings_does_not_block_bootstrap() {
    let listen = [(); 3].map(|()| unused_address());
    let join = listen.map(|address| address.to_string()).join(",");
    // With a secret, the rejection travels in the encrypted handshake.
    let dir = TempDir::new();
    let flags = [
        "--join-timeout",
        "1s",
        "--join",
        &join,
        "--cluster-secret-file",
        &dir.write("secret", &secret()),
    ];
    let mut cluster = Cluster::default();
    cluster.adopt(Node::start_at(
        "n1",
        listen[0],
        &[&flags[..], &["--quorum", "2"]].concat(),
    ));
    let outsider = Node::start_at("n3", listen[2], &[&flags[..], &["--copies", "3"]].concat());
    cluster.adopt(Node::start_at("n2", listen[1], &flags));
    assert_rejected(&cluster, &outsider);
}

#[test]
fn node_seeded_with_its_own_alias_starts_a_cluster() {
    let port = unused_address().port();
    let [advertised, second] = [1, 2].map(|host| format!("127.0.0.{host}:{port}"));
    let flags = ["--advertise", &advertised, "--join", &second, "--insecure"];
    let node = Node::start_at("n1", ([0, 0, 0, 0], port).into(), &flags);
    assert!(
        poll(WAIT_TIMEOUT, || node.is_healthy()),
        "{}",
        node.log().tail(8)
    );
    assert_eq!(node.metric("shoal_link_rejected_total"), 0);
}
