//! Graceful shutdown when there is no reachable member left to receive the handoff.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::{Cluster, DRAIN_FULLY};
use crate::namespace;
use crate::node::key_path;
use crate::timing::{Timing, with_timing};

const NO_MEMBER_LEFT: &str = "last member is leaving; its entries will be lost";

/// Writes `count` keys and returns them.
fn fill(cluster: &Cluster, count: usize) -> Vec<String> {
    let names: Vec<_> = (0..count).map(|index| format!("key-{index}")).collect();
    for chunk in names.chunks(500) {
        let put = |key| json!({"op": "put", "key": key, "value": "kept"});
        let batch = json!({"operations": chunk.iter().map(put).collect::<Vec<_>>()});
        cluster[1].post("/api/v1/batch", &batch).expect(200);
    }
    names
}

/// Sends SIGTERM to the nodes at intervals of `pause`, and waits for all of them to exit. Returns
/// the total time.
fn stop(cluster: &mut Cluster, numbers: &[usize], pause: Duration) -> Duration {
    let sent_at = Instant::now();
    for number in numbers {
        cluster.request_shutdown(*number);
        std::thread::sleep(pause);
    }
    for number in numbers {
        let status = cluster.wait_for_exit(*number);
        assert!(
            status.success(),
            "n{number}: {status}\n{}",
            cluster[*number].log().tail(20)
        );
    }
    sent_at.elapsed()
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn whole_cluster_shuts_down_within_three_seconds() {
    if !namespace::is_inside() {
        return;
    }

    // The nodes receive SIGTERM one after another. The last node has no peer to hand off to, so it
    // exits immediately.
    for (nodes, pause_ms) in [(2, 0), (3, 0), (3, 5), (3, 40), (3, 200), (5, 20)] {
        let mut cluster = Cluster::start(nodes);
        fill(&cluster, 2000);

        let pause = Duration::from_millis(pause_ms);
        let elapsed = stop(&mut cluster, &(1..=nodes).collect::<Vec<_>>(), pause);
        assert!(
            elapsed <= Duration::from_secs(3),
            "{nodes} nodes, {pause:?} apart, took {elapsed:?}"
        );

        let log = |number: usize, message: &str| cluster[number].log().with_message(message).len();
        let outcomes: Vec<_> = (1..=nodes)
            .map(|node| (log(node, NO_MEMBER_LEFT), log(node, "handoff complete")))
            .collect();
        // Each node logs exactly one of the two messages, depending on timing. A node waits one
        // second after its handoff, and logs `NO_MEMBER_LEFT` if all other members have left by
        // then.
        assert!(
            outcomes.iter().all(|(lost, kept)| lost + kept == 1),
            "{outcomes:?}"
        );
        assert_eq!(
            outcomes[nodes - 1],
            (1, 0),
            "{}",
            cluster[nodes].log().tail(20)
        );
    }
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn partitioned_node_shuts_down_within_two_seconds() {
    if !namespace::is_inside() {
        return;
    }
    let mut cluster = Cluster::start(3);
    fill(&cluster, 200);
    namespace::block_all();
    let elapsed = stop(&mut cluster, &[3], Duration::ZERO);
    assert!(elapsed <= Duration::from_secs(2), "{elapsed:?}");
    cluster[3].log().only(NO_MEMBER_LEFT);
}

with_timing!(stopping_node_hands_off_to_a_peer_it_cannot_dial);
fn stopping_node_hands_off_to_a_peer_it_cannot_dial(timing: Timing) {
    if !namespace::is_inside() {
        return;
    }
    let mut cluster = Cluster::start_with(3, &["--copies", "1", DRAIN_FULLY]);
    let keys = fill(&cluster, 600);
    let owned_by_n1: Vec<_> = keys
        .into_iter()
        .filter(|key| cluster.owners_of(key)[0] == "n1")
        .collect();
    namespace::block_tcp_to(cluster[2].address);
    let elapsed = stop(&mut cluster, &[1], Duration::ZERO);
    timing.assert_below(elapsed, Duration::from_secs(5));
    cluster[1].log().only("handoff complete");
    for key in owned_by_n1 {
        assert_eq!(cluster[3].get(&key_path(&key)).status, 200, "{key}");
    }
}

with_timing!(last_node_logs_that_its_entries_are_lost);
fn last_node_logs_that_its_entries_are_lost(timing: Timing) {
    let mut cluster = Cluster::start(1);
    fill(&cluster, 20);
    let elapsed = stop(&mut cluster, &[1], Duration::ZERO);
    timing.assert_below(elapsed, Duration::from_secs(1));
    assert_eq!(cluster[1].log().only(NO_MEMBER_LEFT)["entries"], 20);
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn departed_node_does_not_delay_reads_during_a_join() {
    if !namespace::is_inside() {
        return;
    }
    let mut cluster = Cluster::start(4);
    let keys = fill(&cluster, 500);
    cluster.terminate(4);
    let stopped_at = Instant::now();
    cluster.add(&[]);
    let mut slowest = Duration::ZERO;
    for (turn, key) in keys.iter().cycle().enumerate() {
        let sent_at = Instant::now();
        assert_eq!(cluster[1 + turn % 3].value(key).as_deref(), Some("kept"));
        slowest = slowest.max(sent_at.elapsed());
        if stopped_at.elapsed() > Duration::from_secs(3) {
            break;
        }
    }
    println!("the slowest read took {slowest:?}");
    assert!(slowest < Duration::from_secs(1), "{slowest:?}");
}
