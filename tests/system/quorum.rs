//! The floor that `--quorum` sets, from an operator's point of view. The simulation and `tests/network` cover network
//! partitions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;
use shoal_kit::files::TempDir;
use shoal_kit::full::{SetOnDrop, size};
use shoal_kit::resp::Client;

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

    // The second node has `--quorum 3`, so it founds no cluster until there is a third.
    cluster.add(&["--quorum", "3"]);
    cluster.wait_until("the second node sees the first", WAIT_TIMEOUT, || {
        let reason = cluster[2].read("key").expect_error(503, "joining");
        reason.contains("2 of 3 members seen (--quorum)")
    });

    cluster.add(&["--quorum", "2"]);
    cluster.wait_until("all nodes are ready", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
    let problem = "warning: GET failed with joining";
    assert!(finds(cluster[1].address, problem, "was starting"));
}

#[test]
fn node_below_the_quorum_serves_nothing_until_a_reload() {
    let files = TempDir::new();
    let mut cluster =
        Cluster::start_with(2, &["--config", &files.write("shoal.toml", "quorum = 2\n")]);
    let [mut client, mut subscriber] = [(); 2].map(|()| Redis::connect(cluster[1].address));
    client.expect(&[("INCR counter", ":1")]);
    subscriber.query("SUBSCRIBE news");

    cluster.kill(2);
    assert_eq!([client.reply(), subscriber.reply()], ["closed"; 2]);
    let node = &cluster[1];
    assert_eq!(node.metric("shoal_below_quorum"), 1);

    let mut redis = Redis::connect(node.address);
    let refused = "-TRYAGAIN no quorum: this node sees 1 of the 2 required nodes (--quorum)…";
    for command in [
        "GET counter",
        "INCR counter",
        "MGET a b",
        "MSET a 1 b 2",
        "EVAL return(redis.call('get','counter')) 0",
        "SCAN 0",
        "DBSIZE",
        "FLUSHALL",
        "PUBLISH news 1",
        "SUBSCRIBE news",
    ] {
        redis.expect(&[(command, refused)]);
    }
    redis.expect(&[
        ("MULTI", "OK"),
        ("GET counter", "QUEUED"),
        ("EXEC", refused),
    ]);
    redis.expect(&[("PING", "-LOADING…"), ("ROLE", "[no_quorum…")]);

    node.read("counter").expect_error(503, "undecided");
    node.request("PUT", &key_path("plain"), &[], b"1")
        .expect_error(503, "undecided");
    node.post("/api/v1/flush?prefix=", &json!({}))
        .expect_error(503, "undecided");
    assert!(!node.is_healthy() && !node.is_ready() && node.get("/livez").status == 200);
    assert!(node.log().wait_for("quorum lost"));
    assert!(finds(
        node.address,
        "n1 refuses its clients",
        "lower --quorum"
    ));

    files.write("shoal.toml", "quorum = 0\n");
    assert_eq!(
        run(&["reload", "--node", &node.address.to_string()]).code,
        0
    );
    redis.expect(&[("INCR counter", ":2"), ("PING", "PONG")]);
    assert_eq!(node.metric("shoal_below_quorum"), 0);
}

#[test]
fn busy_counter_with_three_replicas_never_goes_down() {
    let _heavy = crate::run_as_heavy();
    let cluster = Cluster::start_with(3, &["--copies=3"]);
    let mut readers = Vec::from_iter(cluster.addresses().into_iter().map(Client::connect));
    let is_done = AtomicBool::new(false);

    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for address in cluster.addresses() {
            let is_done = &is_done;
            scope.spawn(move || {
                let mut writer = Client::connect(address);
                while !is_done.load(Ordering::Relaxed) {
                    writer.retrying(["RPUSH counter x".into()]);
                }
            });
        }

        let mut last = 0;
        for turn in 0..size(1_500, 50_000) {
            let count = readers[turn % 3].retrying(["LLEN counter".into()])[0].integer();
            assert!(count >= last, "{count} after {last}");
            last = count;
        }
    });
}
