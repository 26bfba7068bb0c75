//! `--quorum` from an operator's point of view. The simulation and `tests/network` cover network
//! partitions.

use std::time::Duration;

use serde_json::json;
use shoal_kit::files::TempDir;

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::node::key_path;
use crate::process::{WAIT_TIMEOUT, poll, run};
use crate::redis::Redis;

#[test]
fn node_is_not_ready_until_it_sees_a_quorum() {
    let mut cluster = Cluster::default();
    cluster.add(&["--quorum", "2"]);
    // The node must stay unready. Without `--quorum`, it would start its own cluster after one
    // second.
    assert!(!poll(Duration::from_secs(2), || cluster[1].is_healthy()));
    let reason = cluster[1].read("key").expect_error(503, "joining");
    assert!(
        reason.contains("1 of 2 members seen (--quorum)"),
        "{reason}"
    );

    // The second node has `--quorum 3`. It joins and serves reads, but its health check fails until
    // the cluster has three members.
    cluster.add(&["--quorum", "3"]);
    cluster.wait_until("the first node is ready", WAIT_TIMEOUT, || {
        cluster[1].is_healthy()
    });
    cluster.wait_until("the slots are at their owners", WAIT_TIMEOUT, || {
        cluster[1].is_ready()
    });

    let key = cluster.key_owned_by(1);
    cluster[1].put(&key, "1");
    cluster.wait_until("the second node is admitted", WAIT_TIMEOUT, || {
        cluster[2].read(&key).status == 200
    });
    assert!(!cluster[2].is_healthy());

    // A write needs the quorum of both its coordinator and its primary.
    let refused = "-TRYAGAIN no quorum…";
    let [at_n1, at_n2] = [1, 2].map(|primary| format!("INCR {}", cluster.key_owned_by(primary)));
    Redis::connect(cluster[2].address).expect(&[(&at_n1, refused)]);
    Redis::connect(cluster[1].address).expect(&[(&at_n2, refused), (&at_n1, ":2")]);

    cluster.add(&["--quorum", "2"]);
    cluster.wait_until("all nodes are ready", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
}

#[test]
fn below_quorum_only_reads_are_served_until_a_reload() {
    let files = TempDir::new();
    let mut cluster =
        Cluster::start_with(2, &["--config", &files.write("shoal.toml", "quorum = 2\n")]);
    let mut redis = Redis::connect(cluster[1].address);
    redis.expect(&[("INCR counter", ":1")]);
    cluster.kill(2);
    let node = &cluster[1];
    cluster.wait_until("n1 is below quorum", WAIT_TIMEOUT, || {
        node.metric("shoal_below_quorum") == 1
    });

    let refused =
        "-TRYAGAIN no quorum: the ring has 1 of the 2 members required for writes (--quorum)…";
    for command in [
        "SET plain 1",
        "DEL counter",
        "INCR counter",
        "SET lock me NX",
        "EXPIRE counter 1",
        "MSET {plain}a 2 plain 2",
        "MSETNX a 1 b 2",
        "FLUSHALL",
    ] {
        redis.expect(&[(command, refused)]);
    }

    let (multi, set) = (("MULTI", "OK"), ("SET plain 1", "QUEUED"));
    redis.expect(&[multi, set, ("INCR counter", "QUEUED"), ("EXEC", refused)]);
    redis.expect(&[("WATCH plain", "OK"), multi, set, ("EXEC", refused)]);
    redis.expect(&[multi, set, ("GET counter", "QUEUED"), ("EXEC", refused)]);
    redis.expect(&[multi, ("GET counter", "QUEUED"), ("EXEC", "[1]")]);
    redis.expect(&[
        ("MGET {plain}a plain", "[nil nil]"),
        ("GET counter", "1"),
        ("PING", "PONG"),
    ]);

    node.request("PUT", &key_path("plain"), &[], b"1")
        .expect_error(503, "undecided");
    node.request("PUT", &key_path("lock"), &[("if-none-match", "*")], b"me")
        .expect_error(503, "undecided");
    node.post("/api/v1/flush?prefix=", &json!({}))
        .expect_error(503, "undecided");

    assert!(node.log().wait_for("quorum lost") && node.is_healthy());
    assert!(finds(
        node.address,
        "n1 is below quorum",
        "lower the quorum"
    ));

    files.write("shoal.toml", "quorum = 0\n");
    assert_eq!(
        run(&["reload", "--node", &node.address.to_string()]).code,
        0
    );
    redis.expect(&[("INCR counter", ":2"), ("GET lock", "nil")]);
    assert_eq!(node.metric("shoal_below_quorum"), 0);
}
