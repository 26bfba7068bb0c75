//! Every loss of keys is reported, and an operator's call causes none.

use serde_json::json;
use shoal_kit::full::{keys, total};
use shoal_kit::resp::Client;

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::events::Stream;
use crate::node::Node;
use crate::process::{Signal, WAIT_TIMEOUT};

const LOST_SLOTS: &str = "shoal_lost_slots_total";

#[test]
fn loss_of_all_replicas_is_reported_by_the_log_an_event_a_metric_and_doctor() {
    let mut cluster = Cluster::start(4);
    let sessions = keys("session", 0..500);
    let mut client = Client::connect(cluster[1].address);
    client.set_all(&sessions, "v");
    let events = Stream::open(cluster[2].address);
    cluster.wait_until("the snapshot arrives", WAIT_TIMEOUT, || {
        events.has("snapshot", None)
    });
    assert_eq!(total(&cluster, LOST_SLOTS), 0);

    // Paused first, so that no slot is repaired between the two deaths.
    cluster.stop(3);
    cluster.stop(4);
    cluster.kill(3);
    cluster.kill(4);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert!(client.existing(&sessions).len() < sessions.len());

    assert!(cluster[1].log().wait_for("keys lost"));
    cluster.wait_until("the loss is counted", WAIT_TIMEOUT, || {
        cluster[1].metric(LOST_SLOTS) > 0
    });
    cluster.wait_until("another node has the event", WAIT_TIMEOUT, || {
        events.has("keys_lost", Some("n1"))
    });
    assert!(finds(
        cluster[1].address,
        "because no replica was reachable",
        "sessions and locks may be gone"
    ));
}

#[test]
fn join_call_refuses_a_node_that_has_flushed_outside_the_cluster() {
    let mut cluster = Cluster::start(3);
    let sessions = keys("session", 0..500);
    let mut client = Client::connect(cluster[1].address);
    client.set_all(&sessions, "v");

    // The outsider replaces a dead member.
    cluster.kill(3);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    let outsider = Node::start("n3", &[]);
    Client::connect(outsider.address).retrying(["FLUSHALL".into()]);

    let request = json!({"node_id": "n3", "address": outsider.address.to_string()});
    let refusal = || {
        let response = cluster[1].post("/internal/cluster/join", &request);
        response.expect_error(500, "add_node_error")
    };
    assert!(refusal().contains("restart the new node with --join"));

    outsider.signal(Signal::STOP);
    let silence = refusal();
    assert!(silence.contains("did not answer"), "{silence}");
    outsider.signal(Signal::CONT);
    assert!(cluster.is_replicated() && client.existing(&sessions) == sessions);
}
