//! Scenarios that run random client requests under a fixed schedule of faults, and then check the
//! history. They cover races that are too narrow to script one request at a time. Most of them keep
//! a hot key busy while its owners fail.

use std::ops::Range;

use super::seeds;
use crate::run::run_schedule;
use crate::schedule::{Event, Fault, LEAVE_MS, Load, Schedule, Traffic};

const HOT_KEY: usize = 0;

#[test]
fn resumed_sole_owner_serves_no_stale_value() {
    let (schedule, owners) = cluster(3, 1);
    check(schedule, [(Fault::Pause { node: owners[0] }, 2_000..6_000)]);
}

#[test]
fn write_is_applied_once_when_its_primary_stalls() {
    let (schedule, owners) = cluster(3, 2);
    check(
        schedule,
        repeated(Fault::Pause { node: owners[0] }, &[85, 100, 115]),
    );
}

#[test]
fn stalls_of_the_primary_shorter_than_a_lease_lose_no_update() {
    let (schedule, owners) = cluster(3, 2);
    check(
        schedule,
        repeated(Fault::Pause { node: owners[0] }, &[150, 300, 550]),
    );
}

#[test]
fn primary_that_is_briefly_unreachable_loses_no_update() {
    let (schedule, owners) = cluster(4, 2);
    check(
        schedule,
        repeated(Fault::Unreachable { node: owners[0] }, &[150, 250, 390]),
    );
}

#[test]
fn conditional_writes_use_a_relay_before_their_deadline() {
    let (schedule, owners) = cluster(4, 2);
    check(
        schedule,
        [
            (broken_tcp(owners[1], owners[0], false), 2_000..6_000),
            (broken_tcp(owners[0], owners[1], true), 12_000..16_000),
        ],
    );
}

#[test]
fn restarted_node_finds_a_relay_immediately() {
    let (schedule, owners) = cluster(5, 2);
    let broken_link = (broken_tcp(owners[0], owners[1], true), 2_000..14_000);
    check(
        schedule,
        [
            broken_link,
            (Fault::Leave { node: owners[0] }, 3_000..3_000 + LEAVE_MS),
        ],
    );
}

#[test]
fn owner_that_refuses_connections_is_excluded_before_requests_time_out() {
    let (schedule, owners) = cluster(3, 2);
    check(
        schedule,
        [(Fault::Refuse { node: owners[0] }, 2_000..8_000)],
    );
}

/// Its own connections work, so the other nodes keep receiving its leases.
#[test]
fn owner_that_receives_nothing_is_replaced_before_requests_time_out() {
    let (schedule, owners) = cluster(3, 2);
    check(
        schedule,
        [(Fault::Unreachable { node: owners[0] }, 550..5_000)],
    );
}

/// The first node has the casting vote.
#[test]
fn either_of_two_nodes_that_receives_nothing_does_not_serve_alone() {
    for node in [0, 1] {
        let (schedule, _) = cluster(2, 2);
        check(schedule, [(Fault::Unreachable { node }, 2_000..6_000)]);
    }
}

#[test]
fn sole_owner_that_receives_nothing_keeps_its_slots() {
    for nodes in [2, 4] {
        let (schedule, owners) = cluster(nodes, 1);
        check(
            schedule,
            [(Fault::Unreachable { node: owners[0] }, 2_000..6_000)],
        );
    }
}

#[test]
fn one_way_delay_is_not_mistaken_for_clock_skew() {
    let (schedule, owners) = cluster(3, 2);
    check(
        schedule,
        [(
            Fault::OneWayPartition {
                from: owners[0],
                to: owners[1],
            },
            2_000..9_000,
        )],
    );
}

#[test]
fn writes_keep_distinct_versions_after_a_clock_was_far_ahead() {
    let (schedule, owners) = cluster(3, 2);
    check(
        schedule,
        [(
            Fault::Skew {
                node: owners[0],
                ms: 300_000,
            },
            2_000..5_000,
        )],
    );
}

#[test]
fn ttls_are_unaffected_by_messages_that_a_pause_delayed() {
    let (schedule, owners) = cluster(3, 2);
    let pause = Fault::Pause { node: owners[1] };
    check(
        Schedule {
            target_key: None,
            ..schedule
        },
        [(pause.clone(), 2_000..2_700), (pause, 6_000..10_000)],
    );
}

#[test]
fn ttls_are_unaffected_by_messages_that_a_partition_delayed() {
    let (schedule, owners) = cluster(4, 2);
    check(
        Schedule {
            target_key: None,
            ..schedule
        },
        [(Fault::Isolate { node: owners[0] }, 2_000..9_000)],
    );
}

#[test]
fn resumed_node_reads_from_owners_that_joined_during_its_pause() {
    let (schedule, owners) = cluster(3, 2);
    let joins = [3, 4].map(|node| (Fault::Join { node }, 3_500..4_000));
    let faults = [(Fault::Pause { node: owners[0] }, 2_000..7_000)]
        .into_iter()
        .chain(joins);
    check(
        Schedule {
            target_key: None,
            ..schedule
        },
        faults,
    );
}

#[test]
fn node_that_restarts_in_a_partition_waits_for_returning_members() {
    let (schedule, _) = cluster(4, 2);
    let faults = [
        (Fault::Isolate { node: 2 }, 1_000..7_000),
        (Fault::Crash { node: 0 }, 2_000..3_000),
    ];
    check(
        Schedule {
            target_key: None,
            ..schedule
        },
        faults,
    );
}

#[test]
fn seeds_that_restart_together_rejoin_the_remaining_node() {
    let (schedule, _) = cluster(2, 2);
    let restarts = [0, 1].map(|node| (Fault::Leave { node }, 3_200..3_200 + LEAVE_MS));
    check(
        schedule,
        [(Fault::Join { node: 2 }, 900..2_500)]
            .into_iter()
            .chain(restarts),
    );
}

/// The resumed node learns of its own death from a peer that no longer exists.
#[test]
fn only_peer_of_a_paused_node_can_move_to_another_address() {
    let (mut schedule, _) = cluster(2, 2);
    schedule.events = vec![
        Event {
            fault: Fault::Pause { node: 1 },
            start_ms: 1_000,
            end_ms: 4_000,
        },
        Event {
            fault: Fault::Move { node: 0 },
            start_ms: 3_000,
            end_ms: 3_050,
        },
    ];
    for seed in seeds() {
        let failures = run_schedule(seed, schedule.clone()).failures;
        assert!(
            failures.is_empty(),
            "seed {seed}: wrong outcome of the move: {}",
            failures[0]
        );
    }
}

#[test]
fn owners_that_pause_together_serve_no_stale_value_after_they_resume() {
    let (schedule, owners) = cluster(4, 2);
    check(
        schedule,
        owners
            .into_iter()
            .map(|node| (Fault::Pause { node }, 2_000..3_500)),
    );
}

#[test]
fn join_fails_no_request_while_its_transfer_outlasts_the_request_timeout() {
    check(
        under(Load::SlowTransfers, 3),
        [(Fault::Join { node: 3 }, 3_000..8_000)],
    );
}

#[test]
fn rolling_restart_with_slow_transfers_fails_no_request_and_loses_no_message() {
    let restart = |node, at_ms| (Fault::Leave { node }, at_ms..at_ms + LEAVE_MS);
    check(
        under(Load::SlowTransfers, 2),
        [restart(0, 2_000), restart(1, 12_000)],
    );
}

#[test]
fn counts_stay_exact_while_a_crashed_node_is_slowly_refilled() {
    check(
        under(Load::SlowTransfers, 3),
        [(Fault::Crash { node: 1 }, 3_000..3_100)],
    );
}

#[test]
fn pause_of_one_of_two_nodes_loses_no_lock_under_heavy_deletes() {
    for load in [Load::Deletes, Load::DeletesInSlotOf { key: HOT_KEY }] {
        let schedule = under(load, 2);
        let primary = schedule.owners(HOT_KEY)[0];
        let distant = (
            Fault::Slow {
                node: primary,
                ms: 20,
            },
            2_000..5_000,
        );
        check(
            schedule,
            [distant, (Fault::Pause { node: primary }, 2_000..4_000)],
        );
    }
}

/// The deletes wait for the paused node until they time out, and so fill `--max-requests`.
#[test]
fn wait_for_admission_counts_toward_the_request_timeout() {
    check(
        under(Load::Deletes, 2),
        [(Fault::Pause { node: 1 }, 2_000..5_400)],
    );
}

#[test]
fn slot_that_changes_all_of_its_owners_loses_no_lock_under_heavy_deletes() {
    let schedule = Schedule {
        copies: 1,
        ..under(Load::DeletesInSlotOf { key: HOT_KEY }, 3)
    };
    let owner = schedule.owners(HOT_KEY)[0];
    let distant = (
        Fault::Slow {
            node: owner,
            ms: 20,
        },
        2_000..5_000,
    );
    check(
        schedule,
        [
            distant,
            (Fault::Leave { node: owner }, 2_000..2_000 + LEAVE_MS),
        ],
    );
}

#[test]
fn two_zones_resume_with_all_keys_once_all_machines_of_one_have_rebooted() {
    let schedule = Schedule {
        zones: 2,
        ..under(Load::Light, 4)
    };
    let reboot = |node, at_ms| (Fault::PowerLoss { node }, 2_000..at_ms);
    check(schedule, [reboot(1, 5_000), reboot(3, 8_000)]);
}

fn under(load: Load, nodes: usize) -> Schedule {
    Schedule {
        nodes,
        copies: 2,
        load,
        ..Schedule::default()
    }
}

/// Creates a fault-free schedule that targets `HOT_KEY`. Returns the schedule and the key's owners,
/// primary first.
fn cluster(nodes: usize, copies: u8) -> (Schedule, Vec<usize>) {
    let schedule = Schedule {
        nodes,
        copies,
        target_key: Some(HOT_KEY),
        ..Schedule::default()
    };
    let owners = schedule.owners(HOT_KEY);
    (schedule, owners)
}

fn broken_tcp(from: usize, to: usize, bidirectional: bool) -> Fault {
    Fault::Pair {
        from,
        to,
        drops: Traffic::Tcp,
        bidirectional,
    }
}

/// Injects `fault` once a second, and cycles through the given durations.
fn repeated(fault: Fault, durations_ms: &[u64]) -> impl Iterator<Item = (Fault, Range<u64>)> {
    let times = (1_000..20_000)
        .step_by(1_000)
        .zip(durations_ms.iter().cycle());
    times.map(move |(start_ms, duration_ms)| (fault.clone(), start_ms..start_ms + duration_ms))
}

fn check(mut schedule: Schedule, faults: impl IntoIterator<Item = (Fault, Range<u64>)>) {
    let events = faults.into_iter().map(|(fault, ms)| Event {
        fault,
        start_ms: ms.start,
        end_ms: ms.end,
    });
    schedule.events = events.collect();
    for seed in seeds() {
        let failures = run_schedule(seed, schedule.clone()).failures;
        assert!(failures.is_empty(), "seed {seed}: {}", failures[0]);
    }
}
