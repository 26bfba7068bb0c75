//! A node that was told whom to join answers for nobody until it is a member, or may begin a cluster of its own.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::Cluster;
use crate::http;
use crate::node::{Node, key_path};
use crate::process::{PATIENCE, poll};
use crate::proxy::{Proxy, bind_both, free_addresses};

/// Asks for a lock: 200 if it is granted.
fn lock(address: SocketAddr, key: &str) -> u16 {
    let headers = [("if-none-match", "*"), ("content-type", "application/json")];
    let body = json!({"value": "second"}).to_string();
    http::request(address, "PUT", &key_path(key), &headers, body.as_bytes()).expect("an answer").status
}

/// Kills the second node and starts it at once under its name at another address. Gives what its first answers were to
/// requests for locks that are taken, and to reads of them.
fn replace_at_once(cluster: &mut Cluster, locks: &[String]) -> Vec<(u16, u16)> {
    let seeds = [cluster[1].address.to_string(), cluster[3].address.to_string()].join(",");
    cluster.kill(2);
    let replacement = Node::start("n2", &["--join", &seeds]);
    let answers = locks
        .iter()
        .map(|key| {
            let answered = (lock(replacement.address, key), replacement.read(key).status);
            std::thread::sleep(Duration::from_millis(20));
            answered
        })
        .collect();
    cluster.replace(2, replacement);
    answers
}

#[test]
fn a_node_whose_name_is_still_taken_grants_no_lock_that_is_held() {
    let mut cluster = Cluster::start(3);
    for round in 0..3 {
        let locks: Vec<_> = (0..30).map(|index| format!("lock-{round}-{index}")).collect();
        locks.iter().for_each(|key| assert_eq!(lock(cluster[1].address, key), 200));
        let answers = replace_at_once(&mut cluster, &locks);
        for (number, (locked, read)) in answers.iter().enumerate() {
            assert!([412, 503].contains(locked), "round {round}, lock {number}: {answers:?}");
            assert!([200, 503].contains(read), "round {round}, read {number}: {answers:?}");
        }
        cluster.wait_until("it takes its predecessor's place", PATIENCE, || cluster.is_whole());
        locks.iter().for_each(|key| assert_eq!(lock(cluster[2].address, key), 412, "{key}"));
    }
}

#[test]
fn a_node_that_cannot_reach_its_namesake_stays_outside_and_says_why() {
    let mut cluster = Cluster::default();
    cluster.add(&[]);
    let listen = bind_both().2;
    let proxy = Proxy::start(listen);
    let (seed, advertised) = (cluster[1].address.to_string(), proxy.address.to_string());
    cluster.admit(Node::start_at("n2", listen, &["--join", &seed, "--advertise", &advertised]));
    cluster.wait_until("the two are one ring", PATIENCE, || cluster.is_whole());
    cluster[1].put("key", "kept");
    // Its gossip still passes, so that the first node goes on to take it for alive.
    proxy.deafen();
    let double = Node::start("n2", &["--join", &seed]);
    let told =
        || double.get("/api/v1/health").json()["reason"].as_str().is_some_and(|why| why.contains("name"));
    assert!(poll(PATIENCE, told), "{}", double.get("/api/v1/health").text());
    let health = double.get("/api/v1/health");
    assert_eq!((health.status, &health.json()["status"]), (503, &json!("joining")), "{}", health.text());
    assert_eq!((double.read("key").status, lock(double.address, "key")), (503, 503));
    // A node that met nobody would begin by itself after five seconds.
    assert!(!poll(Duration::from_secs(6), || double.is_healthy()), "{}", double.log().tail(8));
}

#[test]
fn a_node_that_is_joining_answers_at_once_that_it_is() {
    let nobody = bind_both().2.to_string();
    let node = Node::start("n1", &["--join", &nobody]);
    let has_asked =
        || node.get("/api/v1/health").json()["reason"].as_str().is_some_and(|why| why.contains(&nobody));
    assert!(poll(PATIENCE, has_asked), "{}", node.get("/api/v1/health").text());
    let asked = Instant::now();
    let batch = json!({"operations": [{"op": "get", "key": "a"}]});
    for answer in [
        node.read("key"),
        node.put_json("key", &json!({"value": "early"})),
        node.request("DELETE", &key_path("key"), &[], b""),
        node.post("/api/v1/batch", &batch),
        node.get("/internal/cache/key"),
    ] {
        let message = answer.expect_error(503, "joining");
        assert!(message.contains(&nobody) && message.contains("5 s"), "{message}");
        assert_eq!(answer.header("retry-after"), Some("1"));
    }
    assert!(asked.elapsed() < Duration::from_secs(1), "{:?}", asked.elapsed());
    let health = node.get("/api/v1/health");
    assert_eq!((health.status, health.header("retry-after")), (503, Some("1")));
    assert_eq!(node.metric("shoal_overloaded_total"), 0);
}

#[test]
fn nodes_that_were_all_given_each_other_begin_together_at_once() {
    let _alone = crate::measured();
    let listen = free_addresses::<5>();
    let join = listen.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let mut cluster = Cluster::default();
    for (index, address) in listen.iter().enumerate() {
        cluster.admit(Node::start_at(&format!("n{}", index + 1), *address, &["--join", &join]));
    }
    cluster.wait_until("all five serve", Duration::from_secs(3), || cluster.is_whole());
}

/// Asserts that the node stays outside and names the setting, for longer than it would wait before it starts a cluster.
#[track_caller]
fn assert_rejected(cluster: &Cluster, outsider: &Node) {
    let rejected = outsider.log().only("join rejected");
    assert!(rejected["error"].as_str().is_some_and(|error| error.contains("has --copies 3")), "{rejected}");
    assert!(poll(PATIENCE, || crate::doctor::finds(
        outsider.address,
        "has not joined: ",
        "the same --copies"
    )));
    cluster.wait_until("the others are one ring", PATIENCE, || cluster.is_replicated());
    let has_joined = poll(Duration::from_secs(3), || {
        for (node, key) in cluster.running().flat_map(|node| (0..8).map(move |key| (node, key))) {
            node.put(&format!("key-{key}"), "value");
        }
        outsider.is_healthy()
    });
    assert!(!has_joined && cluster.is_replicated(), "{}", outsider.log().tail(8));
}

#[test]
fn a_node_with_other_ring_settings_stays_outside_and_disturbs_no_member() {
    let mut cluster = Cluster::start(3);
    let seed = cluster[2].address.to_string();
    let flags = ["--copies", "3", "--join-timeout", "1s", "--join", &seed];
    assert_rejected(&cluster, &Node::start("n4", &flags));
    assert!(cluster.is_whole(), "the members have never heard of it");

    // The members still call its former process, and it has no join address.
    cluster.kill(1);
    assert_rejected(&cluster, &Node::start_at("n1", cluster[1].address, &flags[..4]));
}

#[test]
fn a_node_with_other_ring_settings_does_not_keep_a_cluster_from_starting() {
    let listen = free_addresses::<3>();
    let join = listen.map(|address| address.to_string()).join(",");
    let flags = ["--join-timeout", "1s", "--join", &join];
    let mut cluster = Cluster::default();
    cluster.admit(Node::start_at("n1", listen[0], &[&flags[..], &["--quorum", "2"]].concat()));
    let outsider = Node::start_at("n3", listen[2], &[&flags[..], &["--copies", "3"]].concat());
    cluster.admit(Node::start_at("n2", listen[1], &flags));
    assert_rejected(&cluster, &outsider);
}

#[test]
fn a_node_whose_join_address_is_its_own_second_address_starts_a_cluster() {
    let port = bind_both().2.port();
    let [advertised, second] = [1, 2].map(|host| format!("127.0.0.{host}:{port}"));
    let flags = ["--advertise", &advertised, "--join", &second, "--insecure"];
    let node = Node::start_at("n1", ([0, 0, 0, 0], port).into(), &flags);
    assert!(poll(PATIENCE, || node.is_healthy()), "{}", node.log().tail(8));
    assert_eq!(node.metric("shoal_link_rejected_total"), 0);
}
