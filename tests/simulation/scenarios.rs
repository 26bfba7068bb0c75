//! Handwritten regression scenarios. Each reproduces a fault that once violated a guarantee.
//!
//! Each scenario runs with one seed by default. `ROUNDS=20 make simulate` runs it with twenty.

mod commits;
mod full_cache;
mod notifications;
mod pipelines;
mod transactions;
mod waiting;
mod workload;

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::OnceLock;

use futures_util::future::{LocalBoxFuture, join_all};
use serde_json::{Value, json};
use shoal::types::Slot;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::client::{Client, NIL, redis};
use crate::operation::{Action, Operation, Outcome};
use crate::run::{FORM_MS, RunResult, WORKLOAD_MS, run_schedule};
use crate::schedule::{Direction, Event, Fault, LEAVE_MS, RECOVERY_MS, Schedule, Traffic};
use crate::world::{Access, NetworkFaults, World};

const HOUR_MS: i64 = 3_600_000;
/// Their values fit on a small-memory node.
const KEYS: Range<usize> = 0..24;
/// Keys used to force eviction. Together, their values exceed the capacity of a small-memory node.
const FILLERS: Range<usize> = 100..220;

#[test]
fn write_is_visible_after_clock_rollback_restart_and_eviction() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 2);
        cluster.set_clocks(HOUR_MS);
        cluster.start(0..2);
        cluster.put(1, KEYS, "old");
        cluster.set_clocks(0);
        cluster.restart(0);
        cluster.world.shrink_memory();
        cluster.restart(1);
        cluster.put(1, FILLERS, "filler");
        cluster.put(1, KEYS, "new");
        cluster.assert_value(0..2, Some("new"));
    }
}

/// All other scenarios use few slots. With all of them, transfers run in several
/// batches.
#[test]
fn keys_survive_a_join_and_a_crash_with_all_slots_in_use() {
    let mut cluster = Cluster::new(1, 3);
    Slot::set_used(Slot::COUNT.into());
    cluster.start(0..2);
    cluster.put(0, KEYS, "kept");
    cluster.start(2..3);
    cluster.world.kill(0);
    cluster.assert_value(1..3, Some("kept"));
    cluster.put(1, KEYS, "new");
    cluster.assert_value(1..3, Some("new"));
}

#[test]
fn no_reply_is_wrong_in_a_tcp_partition() {
    for (seed, nodes) in seeds().flat_map(|seed| [(seed, 4), (seed, 5)]) {
        let halves = Fault::Partition {
            left: BTreeSet::from([0, 1]),
            drops: Traffic::Tcp,
        };
        let failures = run_workload(seed, nodes, [(halves, 1_000..16_000)]).failures;
        assert_eq!(failures, [""; 0], "seed {seed}, {nodes} nodes");
    }
}

#[test]
fn udp_partition_does_not_divide_the_cluster() {
    // UDP loss alone must not cause any anomalies.
    serve_during_partition(Traffic::Udp);
}

#[test]
fn lost_datagrams_move_no_slot() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 4);
        cluster.start(0..4);
        cluster.wait(3_000);
        let before = cluster.metric("shoal_elections");
        let udp =
            (0..2).flat_map(|left| (2..4).flat_map(move |right| [(left, right), (right, left)]));
        cluster.world.set_network_faults(NetworkFaults {
            udp: udp.collect(),
            ..NetworkFaults::default()
        });
        cluster.wait(15_000);
        assert_eq!(
            cluster.metric("shoal_elections"),
            before,
            "\nseed {seed}: slots have lost their replicas"
        );
    }
}

fn serve_during_partition(drops: Traffic) {
    for (seed, nodes) in seeds().flat_map(|seed| [(seed, 4), (seed, 5)]) {
        let halves = Fault::Partition {
            left: BTreeSet::from([0, 1]),
            drops,
        };
        let RunResult {
            history, failures, ..
        } = run_workload(seed, nodes, [(halves, 1_000..16_000)]);
        assert!(
            failures.is_empty(),
            "seed {seed}, {nodes} nodes: {}",
            failures[0]
        );

        let during_fault = history
            .operations
            .iter()
            .filter(|op| (6_000..14_000).contains(&op.start.ms));
        let failed = during_fault
            .clone()
            .filter(|op| matches!(op.outcome(), Some(Outcome::Unknown(_))));
        let failed: Vec<String> = failed.map(ToString::to_string).collect();
        assert!(
            during_fault.count() > 500 && failed.is_empty(),
            "seed {seed}, {nodes} nodes: {failed:#?}"
        );
    }
}

#[test]
fn node_that_resumes_in_a_partition_costs_no_key() {
    let sides = [[0, 1, 2], [0, 1, 3], [0, 2, 4], [0, 3, 4]];
    for (seed, side) in seeds().flat_map(|seed| sides.map(|side| (seed, side))) {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..5);
        cluster.put(1, KEYS, "kept");
        cluster.world.pause(0, true);
        cluster.wait(4_000);
        cluster.partition(side);
        cluster.world.pause(0, false);
        cluster.wait(4_000);
        cluster.heal();
        cluster.assert_value(0..5, Some("kept"));
    }
}

#[test]
fn pause_that_takes_the_quorum_of_a_partition_costs_no_key() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..5);
        cluster.put(1, KEYS, "kept");

        cluster.partition([0, 1, 2]);
        cluster.world.pause(0, true);
        cluster.wait(4_000);
        cluster.world.pause(0, false);

        cluster.heal();
        cluster.assert_value(0..5, Some("kept"));
    }
}

#[test]
fn quorum_protects_locks_and_counters_from_an_isolated_node() {
    for seed in seeds() {
        let isolation = Event {
            fault: Fault::Isolate { node: 0 },
            start_ms: 2_000,
            end_ms: 6_000,
        };
        let schedule = Schedule {
            nodes: 3,
            copies: 2,
            events: vec![isolation],
            ..Schedule::default()
        };

        let RunResult {
            history, failures, ..
        } = run_schedule(seed, schedule);
        assert!(failures.is_empty(), "seed {seed}: {}", failures[0]);

        let isolated = |op: &&Operation| op.node == 0 && (4_500..5_900).contains(&op.start.ms);
        let isolated: Vec<_> = history.operations.iter().filter(isolated).collect();
        assert!(
            isolated.len() > 10,
            "seed {seed}: {} operations",
            isolated.len()
        );
        for op in isolated {
            let is_refused =
                matches!(op.outcome(), Some(Outcome::Unknown(text)) if text.contains("no quorum"));
            assert!(is_refused, "seed {seed}: {op}");
        }
    }
}

#[test]
fn node_that_stalls_while_joining_starts_no_second_cluster() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 2);
        cluster.start(0..2);
        cluster.world.kill(1);
        cluster.wait(3_000);
        let [first, second] = [0, 1].map(|node| cluster.world.addresses()[node]);
        cluster.call(first, "SET k0 1");

        cluster.world.pause(0, true);
        cluster.world.start(1, 2);
        cluster.wait(1_200);
        cluster.world.pause(1, true);
        cluster.world.pause(0, false);
        cluster.wait(6_000);

        let increment = cluster
            .run(async move |_| Box::new(tokio::task::spawn_local(redis(second, "INCR k0"))));
        cluster.wait(20);
        cluster.world.pause(1, false);
        let reply = cluster.run(async move |_| increment.await.expect("client should not panic"));
        let reply = reply.expect("node should respond");
        assert!(
            reply == ":2" || reply.contains("has not joined"),
            "seed {seed}: {reply}"
        );
    }
}

/// The others also call their former members, of which they pick two in each second.
#[test]
fn restarted_seed_without_seeds_of_its_own_starts_no_second_cluster() {
    const HOSTS: usize = 3 + 16;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, HOSTS);
        cluster.world.start(0, 0);
        for first in (1..HOSTS).step_by(2) {
            cluster.world.start(first, 1);
            cluster.world.start(first + 1, 1);
            cluster.wait(1_500);
            if first > 1 {
                cluster.world.leave(first);
                cluster.world.leave(first + 1);
                cluster.wait(1_500);
            }
        }
        cluster.put(1, KEYS, "held");

        for _ in 0..12 {
            cluster.world.kill(0);
            cluster.wait(3_000);
            cluster.world.start(0, 0);
            cluster.wait(1_100);
            let outcome = cluster.perform(0, 0, Action::Create("second".into()));
            assert!(
                outcome == Outcome::ConditionFailed,
                "seed {seed}: wrong reply: {outcome:?}"
            );
            cluster.wait(3_000);
        }
    }
}

#[test]
fn key_deleted_during_an_eleven_minute_pause_stays_deleted() {
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    cluster.put(0, KEYS, "old");
    cluster.world.pause(2, true);
    cluster.wait(4_000);
    for key in KEYS {
        assert_eq!(cluster.perform(0, key, Action::Delete), Outcome::Deleted);
    }
    cluster.wait(660_000);
    cluster.world.pause(2, false);
    cluster.wait(14_000);
    cluster.assert_value(0..3, None);
}

/// A node is paused and declared dead, so its peers close their connections to it. When it resumes,
/// its first requests to those peers fail. The node must not assume that the peers are down and
/// serve stale local data.
#[test]
fn resumed_node_serves_no_stale_value_before_it_reconnects() {
    for seed in seeds() {
        let (mut cluster, [paused, other, _]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.put(other, 0..1, "old");
        // Simulate a slow reconnect: block TCP until shortly after the node resumes.
        cluster.block_tcp(paused, Direction::Both);
        cluster.world.pause(paused, true);
        cluster.wait(3_000);
        assert_eq!(cluster.perform(other, 0, Action::Delete), Outcome::Deleted);
        let address = cluster.world.addresses()[paused];
        let read = cluster
            .run(async move |_| Box::new(tokio::task::spawn_local(redis(address, "GET k0"))));
        cluster.world.pause(paused, false);
        cluster.wait(300);
        cluster.world.set_network_faults(NetworkFaults::default());
        let reply = cluster.run(async move |_| read.await.expect("client should not panic"));
        let reply = reply.expect("node should respond");
        assert!(reply == NIL, "seed {seed}: wrong reply: {reply:.20}");
    }
}

#[test]
fn slow_node_stops_delaying_other_nodes_after_five_seconds() {
    const SLOW: usize = 3;
    // A round trip takes 120 ms. The coordinator waits only 100 ms before it retries on another
    // owner.
    let late = vec![(Fault::Slow { node: SLOW, ms: 60 }, 1_000..WORKLOAD_MS)];
    let stall = |start_ms| (Fault::Pause { node: SLOW }, start_ms..start_ms + 200);
    let stalling = (1_000..WORKLOAD_MS).step_by(1_000).map(stall).collect();

    for (seed, faults) in seeds().flat_map(|seed| [(seed, &late), (seed, &stalling)]) {
        let RunResult { history, .. } = run_workload(seed, 4, faults.clone());
        let others = history
            .operations
            .iter()
            .filter(|op| op.node != SLOW && op.start.ms > 6_000);
        let latencies: Vec<u64> = others
            .map(Operation::span)
            .map(|(start, end)| end - start)
            .collect();

        let (late, all) = (
            latencies.iter().filter(|ms| **ms > 50).count(),
            latencies.len(),
        );
        assert!(
            all > 500 && late * 100 <= all,
            "seed {seed}, {:?}: {late} of {all} over 50 ms",
            faults[0]
        );
    }
}

#[test]
fn last_member_to_recover_from_overload_is_not_reported_unreachable() {
    const NODES: usize = 5;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, NODES);
        cluster.start(0..NODES);
        for node in 0..NODES {
            cluster.world.set_latency(node, 60);
        }
        cluster.wait(3_000);
        for node in 0..NODES {
            cluster.world.set_latency(node, 1);
        }
        cluster.world.set_latency(NODES - 1, 60);
        cluster.wait(1_000);
        cluster.world.set_latency(NODES - 1, 1);
        // Keep this wait short. Reports of an unreachable node expire, so a later check would miss
        // a false report.
        cluster.wait(3_000);
        cluster.assert_none_reported_unreachable();
    }
}

#[test]
fn member_that_is_slow_after_ring_changes_is_not_reported_unreachable() {
    const BUSY: usize = 3;
    const RESTARTING: usize = 4;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..RESTARTING);
        let sync = |cluster: &mut Cluster| {
            cluster.wait(300);
            cluster.world.set_latency(BUSY, 60);
            cluster.wait(600);
            cluster.world.set_latency(BUSY, 1);
            cluster.wait(900);
        };
        for _ in 0..2 {
            cluster.world.start(RESTARTING, 2);
            sync(&mut cluster);
            cluster.world.leave(RESTARTING);
            sync(&mut cluster);
            cluster.world.kill(RESTARTING);
        }
        cluster.assert_none_reported_unreachable();
    }
}

#[test]
fn short_pause_causes_no_relaying_while_all_members_are_slow() {
    const NODES: usize = 10;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, NODES);
        cluster.start(0..NODES);
        for node in 0..NODES {
            cluster.world.set_latency(node, 60);
        }
        cluster.wait(1_000);
        let before = cluster.metric("shoal_link_relayed_total");
        cluster.world.pause(1, true);
        cluster.wait(700);
        cluster.world.pause(1, false);
        cluster.wait(1_000);
        assert_eq!(
            cluster.metric("shoal_link_relayed_total"),
            before,
            "seed {seed}"
        );
    }
}

#[test]
fn crash_is_detected_after_restart_with_clock_rollback() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.set_clocks(HOUR_MS);
        cluster.start(0..3);
        cluster.set_clocks(0);
        cluster.restart(2);
        assert_eq!(cluster.status()["healthy_nodes"], 3, "seed {seed}");
        cluster.world.kill(2);
        cluster.wait(3_000);
        assert_eq!(cluster.status()["unhealthy_nodes"], 1, "seed {seed}");
    }
}

#[test]
fn excluded_node_serves_immediately_after_restart_at_new_address() {
    const MOVING: usize = 3;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 4);
        cluster.start(0..4);
        cluster.block_tcp(MOVING, Direction::Both);
        cluster.wait(1_500);
        cluster.world.kill(MOVING);
        cluster.world.set_network_faults(NetworkFaults::default());
        cluster.world.relocate(MOVING);
        cluster.world.start(MOVING, 2);
        // The write fails if a node is still waiting for a response from the old address. That wait
        // times out 5 s after `block_tcp`, so write before then, as soon as the old process is
        // declared dead.
        cluster.wait(2_700);
        cluster.put(MOVING, KEYS, "moved");
    }
}

#[test]
fn conditional_write_commits_before_deadline_when_an_owner_loses_tcp() {
    // Start the fault at different points in the heartbeat interval.
    for (direction, after_ms) in [Direction::In, Direction::Out, Direction::Both]
        .into_iter()
        .flat_map(|direction| [(direction, 10), (direction, 150)])
    {
        let mut cluster = Cluster::new(1, 4);
        cluster.start(0..4);
        cluster.wait(after_ms);
        let owners = Schedule {
            nodes: 4,
            copies: 2,
            ..Schedule::default()
        }
        .owners(0);

        cluster.block_tcp(owners[1], direction);
        let started_ms = cluster.world.now_ms();
        let outcome = cluster.perform(owners[0], 0, Action::Create("lock".into()));
        let elapsed_ms = cluster.world.now_ms() - started_ms;

        let is_in_time = matches!(outcome, Outcome::Stored { .. }) && elapsed_ms <= 1_700;
        assert!(
            is_in_time,
            "{direction:?}, {after_ms} ms after a heartbeat: {outcome:?} after {elapsed_ms} ms"
        );
    }
}

#[test]
fn writes_wait_for_a_killed_replica_briefly_and_only_once() {
    // The skew shifts the replica's heartbeats against the primary's.
    let phases = [0, 70, 140]
        .into_iter()
        .flat_map(|skew_ms| [10, 80, 150].map(|after_ms| (skew_ms, after_ms)));
    for (skew_ms, after_ms) in phases {
        let (mut cluster, [primary, replica, _]) = (Cluster::new(1, 3), nodes_by_role());
        cluster.world.set_skew(replica, skew_ms);
        cluster.start(0..3);
        cluster.wait(after_ms);
        cluster.world.kill(replica);
        let latencies_ms = [(); 2].map(|()| {
            let started_ms = cluster.world.now_ms();
            cluster.put(primary, 0..1, "new");
            cluster.world.now_ms() - started_ms
        });
        assert!(
            latencies_ms[0] <= 150 && latencies_ms[1] <= 20,
            "seed 1, skew {skew_ms} ms, crash after {after_ms} ms: wrong delays: {latencies_ms:?}"
        );
    }
}

#[test]
fn no_create_fails_while_a_node_joins_or_leaves() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 4);
        cluster.start(0..3);
        cluster.world.start(3, 2);
        cluster.create_concurrently(0, 0..1_600);
        cluster.wait(FORM_MS);
        cluster.world.leave(2);
        cluster.create_concurrently(0, 1_600..3_200);
    }
}

#[test]
fn distant_writer_is_not_starved_on_a_hot_key() {
    for seed in seeds() {
        let (mut cluster, [primary, _, distant]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.world.set_latency(distant, 5);
        let addresses = cluster.world.addresses();

        let put = async move |address, times| {
            let mut client = Client::new(Access::new(seed, false));
            for _ in 0..times {
                let started = Instant::now();
                let outcome = client.perform(address, 0, &Action::Put("hot".into())).await;
                let elapsed_ms = started.elapsed().as_millis();
                let is_in_time = matches!(outcome, Outcome::Stored { .. }) && elapsed_ms <= 100;
                assert!(
                    is_in_time,
                    "seed {seed}, {address}: {outcome:?} after {elapsed_ms} ms"
                );
            }
        };

        let clients = repeat_n((addresses[primary], 100), 8).chain([(addresses[distant], 10)]);
        cluster.run(async move |_| {
            join_all(clients.map(|(address, times)| put(address, times))).await
        });
    }
}

#[test]
fn a_degraded_write_is_visible_after_its_only_holder_has_left() {
    for seed in seeds() {
        let (mut cluster, [leaving, lagging, successor]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.put(successor, 0..1, "old");

        // Make `lagging` miss the write: block its links to `leaving` and to `successor`, which
        // could relay the write. The link to `successor` is restored soon, so that `lagging` stays
        // in the ring.
        let blocked = |nodes: &[usize]| NetworkFaults {
            tcp: nodes
                .iter()
                .flat_map(|node| [(*node, lagging), (lagging, *node)])
                .collect(),
            ..NetworkFaults::default()
        };
        cluster
            .world
            .set_network_faults(blocked(&[leaving, successor]));
        cluster.put(leaving, 0..1, "new");

        cluster.world.leave(leaving);
        // Give the leaving node time to hand off to the successor.
        cluster.wait(200);
        cluster.world.kill(leaving);
        cluster.world.set_network_faults(blocked(&[leaving]));
        cluster.wait(3_000);

        let outcome = cluster.perform(lagging, 0, Action::Get);
        let is_new = matches!(&outcome, Outcome::Found { value, .. } if value == "new");
        assert!(is_new, "seed {seed}: {outcome:?}");
    }
}

#[test]
fn flush_survives_partition_join_crash_and_restart() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..4);
        cluster.put(0, KEYS, "old");

        cluster.cut_off(&[3]);
        cluster.wait(5_000);
        cluster.flush(0);
        cluster.assert_value(0..3, None);

        cluster.world.set_network_faults(NetworkFaults::default());
        cluster.wait(14_000);
        cluster.assert_value(0..4, None);

        cluster.start(4..5);
        cluster.world.kill(0);
        cluster.assert_value(1..5, None);
        cluster.start(0..1);
        cluster.assert_value(0..5, None);
    }
}

#[test]
fn node_that_misses_an_acknowledged_flush_returns_no_stale_value() {
    const LATE: usize = 2;
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.put(0, KEYS, "old");
        // Break only the link between `LATE` and node 0, which coordinates the flush. Node 1 can
        // still reach `LATE`, and keeps renewing the leases that let `LATE` serve reads locally.
        cluster.block_link(0, LATE);
        cluster.flush(0);
        cluster.assert_value(LATE..LATE + 1, None);
    }
}

#[test]
fn read_modify_write_carries_no_old_value_past_a_flush() {
    for seed in seeds() {
        let (mut cluster, [primary, other, third]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.world.set_latency(third, 5);
        let addresses = cluster.world.addresses();

        // An append that races with the flush must not preserve the old value. To provoke the race,
        // clients keep appending on the primary, which receives the flush last. In the final round,
        // the link between the flush's coordinator and the primary is also broken.
        for (round, coordinator) in [other, third].repeat(3).into_iter().enumerate() {
            let call = async move |address, command| {
                redis(address, command).await.expect("node should respond")
            };
            let (near, far) = (addresses[primary], addresses[coordinator]);
            assert_eq!(
                cluster.run(async move |_| call(near, "SET k0 old").await),
                "+OK"
            );

            if round == 5 {
                cluster.block_link(third, primary);
            }
            let value = cluster.run(async move |_| {
                let flushed = OnceLock::new();
                let append = async |_| {
                    while flushed.get().is_none() {
                        call(near, "APPEND k0 .").await;
                    }
                };
                tokio::join!(
                    async { flushed.set(call(far, "FLUSHALL").await).ok() },
                    join_all((0..8).map(append))
                );
                assert_eq!(flushed.get().map(String::as_str), Some("+OK"));
                call(near, "GET k0").await
            });

            assert!(
                !value.contains("old"),
                "seed {seed}, round {round}: {value:.20}"
            );
        }
    }
}

#[test]
fn distant_increment_is_not_starved_on_a_hot_counter() {
    for seed in seeds() {
        let (mut cluster, [primary, _, distant]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.world.set_latency(distant, 5);
        let addresses = cluster.world.addresses();

        let count = async move |address, times| {
            for _ in 0..times {
                let started = Instant::now();
                let (reply, elapsed_ms) = (
                    redis(address, "INCR k0").await,
                    started.elapsed().as_millis(),
                );
                let is_in_time =
                    reply.as_ref().is_ok_and(|reply| reply.starts_with(':')) && elapsed_ms <= 60;
                assert!(
                    is_in_time,
                    "seed {seed}, {address}: {reply:?} after {elapsed_ms} ms"
                );
            }
        };

        let clients = repeat_n((addresses[primary], 100), 8).chain([(addresses[distant], 10)]);
        cluster.run(async move |_| {
            join_all(clients.map(|(address, times)| count(address, times))).await
        });
        assert_eq!(
            cluster.run(async move |_| redis(addresses[distant], "GET k0").await.ok()),
            Some("810".into())
        );
    }
}

/// Returns the nodes of a three-node cluster by their role for key 0: primary, second owner,
/// non-owner.
fn nodes_by_role() -> [usize; 3] {
    let ranked = Schedule {
        nodes: 3,
        copies: 3,
        ..Schedule::default()
    }
    .owners(0);
    ranked.try_into().expect("all three nodes should be owners")
}

fn seeds() -> Range<u64> {
    1..1 + crate::env_u64("ROUNDS").unwrap_or(1)
}

/// Runs the standard workload with the given faults. Each fault is paired with the time range, in
/// milliseconds, during which it is injected.
fn run_workload(
    seed: u64,
    nodes: usize,
    faults: impl IntoIterator<Item = (Fault, Range<u64>)>,
) -> RunResult {
    let events = faults.into_iter().map(|(fault, ms)| Event {
        fault,
        start_ms: ms.start,
        end_ms: ms.end,
    });
    run_schedule(
        seed,
        Schedule {
            nodes,
            copies: 2,
            events: events.collect(),
            ..Schedule::default()
        },
    )
}

/// A simulated cluster with one client. Simulated time advances only during method calls.
struct Cluster {
    world: World,
    seed: u64,
    jobs: mpsc::UnboundedSender<Job>,
}

type Job = Box<dyn FnOnce(&mut Client) -> LocalBoxFuture<'_, ()>>;

impl Cluster {
    fn new(seed: u64, hosts: usize) -> Cluster {
        Cluster::with_copies(seed, hosts, 2)
    }

    fn with_copies(seed: u64, hosts: usize, copies: u8) -> Cluster {
        let mut world = World::new(seed, hosts, copies);
        let mut access = Access::new(seed, false);
        access.pads_values = true;
        let (jobs, mut waiting) = mpsc::unbounded_channel::<Job>();
        world.run_clients(async move {
            let mut client = Client::new(access);
            while let Some(job) = waiting.recv().await {
                job(&mut client).await;
            }
            Ok(())
        });
        Cluster { world, seed, jobs }
    }

    fn start(&mut self, nodes: Range<usize>) {
        for node in nodes {
            self.world.start(node, 2);
        }
        self.wait(FORM_MS);
    }

    fn restart(&mut self, node: usize) {
        self.world.leave(node);
        self.wait(LEAVE_MS);
        self.world.kill(node);
        self.start(node..node + 1);
    }

    fn block_tcp(&mut self, node: usize, direction: Direction) {
        let filter = Fault::Filter {
            node,
            drops: Traffic::Tcp,
            direction,
        };
        let (_, links) = filter
            .filtered_links(self.world.addresses().len())
            .expect("fault should be a filter");
        self.world.set_network_faults(NetworkFaults {
            tcp: links.into_iter().collect(),
            ..NetworkFaults::default()
        });
    }

    /// Blocks TCP between two nodes, in both directions.
    fn block_link(&mut self, a: usize, b: usize) {
        let tcp = [(a, b), (b, a)].into();
        self.world.set_network_faults(NetworkFaults {
            tcp,
            ..NetworkFaults::default()
        });
    }

    /// Separates `left` from the other nodes, and waits until the nodes have noticed.
    fn partition(&mut self, left: impl Into<BTreeSet<usize>>) {
        let partition = Fault::Partition {
            left: left.into(),
            drops: Traffic::All,
        };
        let links = partition.blocked_links(self.world.addresses().len());
        self.world.set_network_faults(NetworkFaults {
            pairs: links.into_iter().collect(),
            ..NetworkFaults::default()
        });
        self.wait(4_000);
    }

    /// Ends all network faults, and waits for the recovery.
    fn heal(&mut self) {
        self.world.set_network_faults(NetworkFaults::default());
        self.wait(RECOVERY_MS);
    }

    fn set_clocks(&mut self, ahead_ms: i64) {
        for node in 0..self.world.addresses().len() {
            self.world.set_skew(node, ahead_ms);
        }
    }

    fn put(&mut self, node: usize, keys: Range<usize>, value: &str) {
        for key in keys {
            let outcome = self.perform(node, key, Action::Put(value.into()));
            assert!(
                matches!(outcome, Outcome::Stored { .. }),
                "seed {}, k{key}: {outcome:?}",
                self.seed
            );
        }
    }

    fn flush(&mut self, node: usize) {
        let address = self.world.addresses()[node];
        assert_eq!(
            self.run(async move |client| client.flush(address, "k").await),
            Outcome::Deleted
        );
    }

    /// Creates the keys from eight concurrent clients with no think time, so that some creates are
    /// always in flight.
    fn create_concurrently(&mut self, node: usize, keys: Range<usize>) {
        const CLIENTS: usize = 8;
        let (address, seed) = (self.world.addresses()[node], self.seed);
        let create = async move |keys: Range<usize>| {
            let mut client = Client::new(Access::new(seed, false));
            for key in keys.step_by(CLIENTS) {
                let outcome = client
                    .perform(address, key, &Action::Create("lock".into()))
                    .await;
                assert!(
                    matches!(outcome, Outcome::Stored { .. }),
                    "seed {seed}, k{key}: {outcome:?}"
                );
            }
        };
        self.run(async move |_| {
            join_all((0..CLIENTS).map(|first| create(keys.start + first..keys.end))).await
        });
    }

    /// Asserts that each of `nodes` returns `expected` for all [`KEYS`].
    fn assert_value(&mut self, nodes: Range<usize>, expected: Option<&str>) {
        for (node, key) in nodes.flat_map(|node| KEYS.map(move |key| (node, key))) {
            match (self.perform(node, key, Action::Get), expected) {
                (Outcome::Found { value, .. }, Some(expected)) if value == expected => {}
                (Outcome::Missing, None) => {}
                (other, _) => panic!("seed {}, k{key} at node{}: {other:?}", self.seed, node + 1),
            }
        }
    }

    fn assert_none_reported_unreachable(&mut self) {
        for member in self.status()["nodes"]
            .as_array()
            .expect("nodes should be an array")
        {
            assert_eq!(
                member["unreachable_from"],
                json!([]),
                "seed {}: {member}",
                self.seed
            );
        }
    }

    fn perform(&mut self, node: usize, key: usize, action: Action) -> Outcome {
        let address = self.world.addresses()[node];
        self.run(async move |client| client.perform(address, key, &action).await)
    }

    /// Sends a Redis command, and returns the reply, which may be an error.
    fn call(&mut self, address: SocketAddr, command: &str) -> String {
        let command = command.to_owned();
        self.run(async move |_| redis(address, &command).await)
            .expect("node should respond")
    }

    /// Returns the cluster status as seen by the first node.
    fn status(&mut self) -> Value {
        let address = self.world.addresses()[0];
        let response = self.run(async move |client| client.get(address, "/admin/cluster").await);
        let body: Value = serde_json::from_slice(&response.expect("node should respond").body)
            .expect("body should be JSON");
        body["cluster_status"].clone()
    }

    /// Fetches `/metrics` from the first node and returns the line for the metric `name`.
    fn metric(&mut self, name: &str) -> String {
        let address = self.world.addresses()[0];
        let response = self.run(async move |client| client.get(address, "/metrics").await);
        let text = String::from_utf8(response.expect("node should respond").body.to_vec())
            .expect("body should be UTF-8");
        text.lines()
            .find(|line| line.starts_with(name))
            .expect("metric should exist")
            .into()
    }

    fn run<T: 'static>(&mut self, job: impl AsyncFnOnce(&mut Client) -> T + 'static) -> T {
        let (done, mut result) = oneshot::channel();
        let job: Job = Box::new(|client| Box::pin(async { drop(done.send(job(client).await)) }));
        self.jobs.send(job).expect("client task should be running");
        loop {
            self.wait(1);
            if let Ok(result) = result.try_recv() {
                return result;
            }
        }
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms {
            self.world.step().expect("simulation step should succeed");
        }
    }
}
