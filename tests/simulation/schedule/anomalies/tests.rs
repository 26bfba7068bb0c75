use super::super::Traffic;
use super::*;

fn schedule(events: &[(Fault, u64, u64)]) -> Schedule {
    let events = events.iter().cloned();
    let events = events.map(|(fault, start_ms, end_ms)| Event {
        fault,
        start_ms,
        end_ms,
    });
    Schedule {
        nodes: 4,
        copies: 2,
        events: events.collect(),
        ..Schedule::default()
    }
}

/// Returns a key with these owners in a cluster of four nodes.
fn key_on(owners: [usize; 2]) -> usize {
    (0..)
        .find(|key| schedule(&[]).owners(*key) == owners)
        .unwrap()
}

/// Returns a key owned by nodes 0 and 1. Most of these tests inject faults into those two nodes.
fn exposed_key() -> usize {
    key_on([0, 1])
}

fn op(node: usize, (start_ms, end_ms): (u64, u64)) -> OpContext {
    OpContext {
        node,
        start_ms,
        end_ms,
    }
}

impl AllowedAnomalies<'_> {
    fn must_see(&self, write: OpContext, read: OpContext) -> bool {
        self.missing_value(write, read).is_none()
    }
}

impl Schedule {
    fn may_fail(&self, op: OpContext) -> bool {
        self.allowed_anomalies(exposed_key())
            .any_error(op)
            .is_some()
    }
}

/// Returns `true` if the read is guaranteed to see the write despite the faults in `schedule`.
/// `write` and `read` are each a start and end time. Both operations run on node 3, which does not
/// own the key.
fn sees(schedule: &Schedule, write: (u64, u64), read: (u64, u64)) -> bool {
    schedule
        .allowed_anomalies(exposed_key())
        .must_see(op(3, write), op(3, read))
}

const CRASH_0: Fault = Fault::Crash { node: 0 };
const CRASH_1: Fault = Fault::Crash { node: 1 };
const PAUSE_0: Fault = Fault::Pause { node: 0 };
const PAUSE_1: Fault = Fault::Pause { node: 1 };
const PAIR: Fault = Fault::OneWayPartition { from: 0, to: 1 };

#[test]
fn every_anomaly_is_an_entry_of_the_guarantees_page() {
    let page = include_str!("../../../../docs/guarantees.md");
    let (_, section) = page.split_once("\n## What is not promised\n").unwrap();
    let section = section.split("\n## ").next().unwrap();
    assert!(
        section.matches("\n- ").count() <= 12,
        "the list should stay short"
    );
    for (anomaly, name) in ANOMALIES {
        assert!(
            section.contains(&format!("\n- **{name}.** ")),
            "{anomaly:?} has no entry named {name:?}"
        );
    }
}

#[test]
fn single_fault_allows_no_anomaly() {
    let faults = [
        CRASH_0,
        PAUSE_1,
        PAIR,
        Fault::Isolate { node: 0 },
        Fault::PowerLoss { node: 1 },
        Fault::Leave { node: 1 },
        Fault::Unreachable { node: 1 },
        Fault::Refuse { node: 1 },
        Fault::Pair {
            from: 0,
            to: 1,
            drops: Traffic::Tcp,
            bidirectional: true,
        },
        Fault::Join { node: 4 },
        Fault::Skew {
            node: 0,
            ms: 300_000,
        },
        Fault::Datagrams {
            loss: 0.1,
            duplication: 0.1,
            corruption: 0.1,
        },
    ];

    for fault in faults {
        let schedule = schedule(&[(fault, 1_000, 3_000)]);
        assert!(sees(&schedule, (900, 950), (1_500, 1_600)));
        assert!(sees(&schedule, (1_500, 1_600), (2_000, 2_100)));
    }
}

#[test]
fn two_nodes_down_may_lose_only_earlier_writes() {
    let both = schedule(&[(CRASH_0, 1_000, 3_000), (CRASH_1, 7_000, 8_000)]);
    assert!(
        sees(&both, (2_000, 2_100), (6_000, 6_100)),
        "read before the second crash"
    );
    assert!(
        !sees(&both, (2_000, 2_100), (7_500, 7_600)),
        "read after the second crash"
    );
    assert!(
        !sees(&both, (6_950, 7_050), (40_000, 40_100)),
        "write concurrent with the second crash"
    );
    assert!(
        sees(&both, (7_100, 7_200), (7_500, 7_600)),
        "write after the second crash"
    );
    let spaced = schedule(&[(CRASH_0, 1_000, 3_000), (CRASH_1, 8_100, 9_000)]);
    assert!(sees(&spaced, (2_000, 2_100), (8_500, 8_600)));
    let three_replicas = Schedule { copies: 3, ..both };
    assert!(sees(&three_replicas, (2_000, 2_100), (7_500, 7_600)));
}

#[test]
fn two_nodes_down_lose_no_key_of_the_other_nodes() {
    let both = schedule(&[(CRASH_0, 1_000, 3_000), (CRASH_1, 1_000, 3_000)]);
    assert!(
        both.allowed_anomalies(key_on([2, 3]))
            .must_see(op(3, (500, 600)), op(3, (2_000, 2_100)))
    );
}

#[test]
fn rolling_restart_allows_no_anomaly() {
    let leave = |node: usize| {
        (
            Fault::Leave { node },
            1_000 + node as u64 * 6_600,
            6_000 + node as u64 * 6_600,
        )
    };
    let two_nodes = Schedule {
        nodes: 2,
        ..schedule(&[leave(0), leave(1)])
    };
    assert!(
        sees(&two_nodes, (500, 600), (20_000, 20_100))
            && !two_nodes.may_fail(op(0, (8_000, 8_100)))
    );
}

#[test]
fn planned_change_allows_no_error_and_no_lost_message() {
    let leave = |node| (Fault::Leave { node }, 1_000, 7_000);
    let planned = schedule(&[leave(0), leave(1), (Fault::Join { node: 4 }, 1_000, 2_000)]);
    assert!(
        !planned.may_fail(op(3, (1_100, 1_200))) && planned.lost_message(0, 1_100, 1_200).is_none()
    );
    let with_crash = schedule(&[leave(0), (CRASH_1, 1_000, 2_000)]);
    assert!(
        !with_crash.may_fail(op(3, (1_100, 1_200)))
            && with_crash.lost_message(1, 990, 1_000).is_none()
    );
    assert!(
        schedule(&[leave(0), (PAIR, 500, 9_000)])
            .lost_message(0, 1_100, 1_200)
            .is_some()
    );
}

#[test]
fn concurrent_leaves_lose_nothing_if_one_node_remains() {
    let leave = |node| (Fault::Leave { node }, 1_000, 7_000);
    assert!(sees(
        &schedule(&[leave(0), leave(1), leave(2)]),
        (500, 600),
        (8_000, 8_100)
    ));
    assert!(!sees(
        &schedule(&[leave(0), leave(1), leave(2), leave(3)]),
        (500, 600),
        (8_000, 8_100)
    ));
    assert!(sees(
        &schedule(&[leave(0), leave(1), (CRASH_1, 9_000, 9_500)]),
        (500, 600),
        (9_200, 9_300)
    ));
}

#[test]
fn a_crash_during_a_pause_counts_as_two_down() {
    let schedule = schedule(&[(PAUSE_1, 1_000, 3_000), (CRASH_0, 2_000, 2_100)]);
    assert!(!sees(&schedule, (500, 600), (2_500, 2_600)));
    assert!(
        !sees(&schedule, (1_500, 1_600), (2_500, 2_600)),
        "the only replica may have been on node 0"
    );
    assert!(sees(&schedule, (2_200, 2_300), (2_500, 2_600)));
}

#[test]
fn broken_link_allows_only_errors_at_its_ends() {
    let pair = schedule(&[(PAIR, 1_000, 3_000)]);
    for node in 0..4 {
        assert!(
            pair.allowed_anomalies(exposed_key())
                .must_see(op(1, (1_500, 1_600)), op(node, (2_000, 2_100)))
        );
        assert_eq!(pair.may_fail(op(node, (2_000, 2_100))), node < 2);
        assert!(
            !pair.may_fail(op(node, (2_001, 2_100))),
            "the nodes must use a relay by now"
        );
    }
    let leave = (Fault::Leave { node: 0 }, 2_000, 8_000);
    assert!(sees(
        &schedule(&[(PAIR, 1_000, 9_000), leave]),
        (1_500, 1_600),
        (9_000, 9_100)
    ));
}

#[test]
fn node_with_broken_link_may_hold_the_only_replica() {
    let then = |fault| schedule(&[(PAIR, 1_000, 9_000), (fault, 2_000, 2_100)]);
    assert!(!sees(&then(CRASH_0), (1_500, 1_600), (3_000, 3_100)));
    assert!(sees(&then(PAUSE_0), (1_500, 1_600), (2_050, 2_060)));
}

#[test]
fn crash_during_partition_may_lose_the_only_replica() {
    let partition = (Fault::Isolate { node: 1 }, 1_000, 3_000);
    let schedule = schedule(&[partition, (CRASH_0, 2_000, 2_500)]);
    assert!(!sees(&schedule, (100, 200), (20_000, 20_100)));
    assert!(sees(&schedule, (13_100, 13_200), (20_000, 20_100)));
}

#[test]
fn keys_are_lost_only_with_the_memory_of_their_last_replica() {
    let is_linearizable = |second| {
        let schedule = schedule(&[(Fault::Isolate { node: 0 }, 1_000, 5_000), second]);
        schedule.allowed_anomalies(exposed_key()).is_linearizable()
    };
    assert!(is_linearizable((PAUSE_1, 2_000, 9_000)));
    assert!(is_linearizable((CRASH_0, 5_200, 9_000)));
    assert!(!is_linearizable((CRASH_1, 2_000, 9_000)));
}

#[test]
fn requests_may_fail_only_below_the_quorum() {
    let isolated = schedule(&[(Fault::Isolate { node: 0 }, 1_000, 5_000)]);
    assert!(isolated.may_fail(op(0, (3_000, 3_100))));
    assert!(!isolated.may_fail(op(1, (3_000, 3_100))) && !isolated.may_fail(op(0, (500, 600))));

    let may_fail = |fault| {
        let pair = Schedule {
            nodes: 2,
            ..schedule(&[(fault, 1_000, 5_000)])
        };
        pair.may_fail(op(0, (3_000, 3_100)))
    };
    assert!(may_fail(PAUSE_1) && may_fail(Fault::PowerLoss { node: 1 }));
    assert!(!may_fail(CRASH_1) && !may_fail(Fault::Leave { node: 1 }));
}

#[test]
fn rebooted_node_may_wait_only_while_half_of_the_machines_are_off() {
    let is_joining = |nodes, other, ms| {
        let events = [
            (Fault::PowerLoss { node: 0 }, 1_000, 2_000),
            (other, 1_000, 6_000),
        ];
        let schedule = Schedule {
            nodes,
            ..schedule(&events)
        };
        schedule.has_just_started(0, ms)
    };
    const OFF_1: Fault = Fault::PowerLoss { node: 1 };
    assert!(is_joining(4, OFF_1, 6_000 + ADMISSION_MS));
    assert!(!is_joining(4, OFF_1, 6_001 + ADMISSION_MS));
    assert!(!is_joining(5, OFF_1, 5_000) && !is_joining(4, CRASH_1, 5_000));
}

#[test]
fn loss_needs_a_report_and_a_node_that_stops() {
    let crashes = [(CRASH_0, 1_000, 3_000), (CRASH_1, 1_000, 3_000)];
    let used = AnomalyCounts([(Anomaly::ReplicaLoss, 1)].into());
    let passes = |schedule: Schedule, causes: &[&str]| {
        let causes = causes.iter().map(ToString::to_string).collect();
        schedule.check_reports(&used, &causes).is_ok()
    };
    assert!(passes(schedule(&crashes), &["replicas"]) && !passes(schedule(&crashes), &[]));
    let pauses = [(PAUSE_0, 1_000, 3_000), (PAUSE_1, 1_000, 3_000)];
    assert!(!passes(schedule(&pauses), &["replicas"]));
}

#[test]
fn first_node_of_a_stopped_cluster_may_wait_for_its_seeds() {
    let may_be_joining = |nodes, other_starts_ms, at_ms| {
        let leaves = [
            (Fault::Leave { node: 0 }, 1_000, 7_000),
            (Fault::Leave { node: 1 }, 2_000, other_starts_ms),
        ];
        Schedule {
            nodes,
            ..schedule(&leaves)
        }
        .has_just_started(0, at_ms)
    };

    assert!(
        may_be_joining(2, 9_000, 9_000 + ADMISSION_MS)
            && !may_be_joining(2, 9_000, 9_001 + ADMISSION_MS)
    );
    assert!(
        !may_be_joining(2, 20_000, 7_001 + JOIN_TIMEOUT_MS + ADMISSION_MS),
        "it starts a new cluster"
    );
    assert!(
        !may_be_joining(3, 9_000, 7_001 + ADMISSION_MS),
        "one node kept running"
    );
}

#[test]
fn unreachable_node_may_be_joining_until_shortly_after_it_becomes_reachable() {
    let may_be_joining = |node, start_ms, at_ms| {
        let events = [
            (Fault::Join { node: 4 }, 2_000, 9_000),
            (Fault::Unreachable { node }, start_ms, 5_000),
        ];
        schedule(&events).has_just_started(4, at_ms)
    };
    assert!(may_be_joining(4, 1_000, 5_000 + ADMISSION_MS));
    assert!(!may_be_joining(4, 1_000, 5_001 + ADMISSION_MS));
    assert!(
        !may_be_joining(0, 1_000, 5_001),
        "another node was unreachable"
    );
    assert!(
        !may_be_joining(4, 4_000, 5_001),
        "the node had time to join before the fault"
    );
}
