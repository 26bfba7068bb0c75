use super::super::{Direction, Traffic};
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
        is_write: false,
    }
}

impl AllowedAnomalies<'_> {
    fn must_see(&self, write: OpContext, read: OpContext) -> bool {
        self.missing_value(write, read).is_none()
    }

    fn may_recreate_key(&self) -> bool {
        self.pauses().next().is_some()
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
fn single_fault_other_than_partition_allows_no_anomaly() {
    let faults = [
        CRASH_0,
        PAUSE_1,
        PAIR,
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
fn node_that_was_paused_throughout_a_partition_is_on_either_side_until_the_merge() {
    let may_be_stale = |paused_ms, resumed_ms, read_ms| {
        let events = [
            (PAUSE_0, paused_ms, resumed_ms),
            (Fault::Isolate { node: 1 }, 2_000, 5_000),
        ];
        schedule(&events)
            .is_hidden_by_partition(op(2, (4_000, 4_010)), op(0, (read_ms, read_ms + 10)))
    };
    assert!(may_be_stale(1_000, 4_900, 5_100));
    assert!(!may_be_stale(3_000, 4_900, 5_100) && !may_be_stale(1_000, 4_500, 5_100));
    assert!(!may_be_stale(1_000, 4_900, 4_950) && !may_be_stale(1_000, 4_900, 5_001 + RECOVERY_MS));
}

#[test]
fn lost_write_may_leave_a_stale_value_only_without_a_witness() {
    let may_be_stale = |nodes, write| {
        let schedule = Schedule {
            nodes,
            ..schedule(&[(PAUSE_1, 1_000, 4_000), (CRASH_0, 3_000, 9_000)])
        };
        let key = (0..).find(|key| schedule.owners(*key) == [0, 1]).unwrap();
        schedule
            .allowed_anomalies(key)
            .stale_value(op(0, write), op(1, (6_000, 6_100)))
            .is_some()
    };
    assert!(may_be_stale(2, (2_000, 2_100)) && !may_be_stale(5, (2_000, 2_100)));
    assert!(!may_be_stale(2, (500, 600)), "both replicas have the write");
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
fn pauses_hide_earlier_writes_only_temporarily() {
    let both = schedule(&[(PAUSE_0, 1_000, 3_000), (PAUSE_1, 1_500, 3_000)]);
    assert!(!sees(&both, (500, 600), (2_000, 2_100)));
    assert!(
        !sees(&both, (1_200, 1_300), (2_000, 2_100)),
        "the only replica may be on node 1"
    );
    assert!(
        sees(&both, (1_600, 1_700), (2_000, 2_100)),
        "neither paused node stores the write"
    );
    assert!(
        sees(&both, (1_600, 1_700), (3_001, 3_010)),
        "the resumed nodes must not serve an older value"
    );
    assert!(sees(&both, (500, 600), (13_100, 13_200)));
    assert!(both.allowed_anomalies(exposed_key()).may_recreate_key());

    let single_pause = schedule(&[(PAUSE_0, 1_000, 3_000)]);
    assert!(
        sees(&single_pause, (500, 600), (2_000, 2_100))
            && !single_pause
                .allowed_anomalies(exposed_key())
                .may_recreate_key()
    );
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
fn broken_link_is_a_partition_once_all_other_nodes_leave() {
    let leave = |node| (Fault::Leave { node }, 2_000, 8_000);
    let sees = |nodes, events: &[_]| {
        let schedule = Schedule {
            nodes,
            ..schedule(&[&[(PAIR, 1_000, 9_000)], events].concat())
        };
        schedule
            .allowed_anomalies(exposed_key())
            .must_see(op(0, (4_000, 4_100)), op(1, (5_000, 5_100)))
    };
    assert!(sees(4, &[leave(2)]) && sees(3, &[leave(0)]));
    assert!(!sees(3, &[leave(2)]) && !sees(4, &[leave(2), leave(3)]));
}

#[test]
fn node_with_broken_link_may_hold_the_only_replica() {
    let then = |fault| schedule(&[(PAIR, 1_000, 9_000), (fault, 2_000, 2_100)]);
    assert!(!sees(&then(CRASH_0), (1_500, 1_600), (3_000, 3_100)));
    assert!(!sees(&then(PAUSE_0), (1_500, 1_600), (2_050, 2_060)));
}

#[test]
fn partition_may_hide_writes_from_the_other_side() {
    let isolated = schedule(&[(Fault::Isolate { node: 2 }, 1_000, 3_000)]);
    let sees = |from: usize, write, to: usize, read| {
        isolated
            .allowed_anomalies(exposed_key())
            .must_see(op(from, write), op(to, read))
    };

    assert!(
        sees(2, (100, 200), 1, (2_000, 2_100)),
        "one replica is on the reader's side"
    );
    assert!(
        !sees(1, (100, 200), 2, (2_000, 2_100)),
        "both replicas may be on the other side"
    );
    assert!(
        !sees(1, (950, 1_050), 1, (2_000, 2_100)),
        "the write was concurrent with the start of the partition"
    );

    assert!(sees(1, (1_100, 1_200), 3, (2_000, 2_100)));
    assert!(sees(2, (1_100, 1_200), 2, (2_000, 2_100)));
    assert!(!sees(1, (1_100, 1_200), 2, (2_000, 2_100)));
    assert!(
        !sees(1, (1_100, 1_200), 2, (12_000, 12_100)),
        "read during the recovery period"
    );
    assert!(sees(1, (1_100, 1_200), 2, (13_100, 13_200)));
    assert!(isolated.may_fail(op(2, (2_000, 2_100))) && !isolated.may_fail(op(1, (2_000, 2_100))));

    let halves = schedule(&[(
        Fault::Partition {
            left: BTreeSet::from([0, 1]),
            drops: Traffic::All,
        },
        1_000,
        3_000,
    )]);
    let (before, during) = ((100, 200), (2_000, 2_100));
    assert!(
        !halves
            .allowed_anomalies(exposed_key())
            .must_see(op(1, before), op(1, during)),
        "both replicas may be on the other side"
    );
    assert!(halves.may_fail(op(1, during)));
}

#[test]
fn node_that_starts_as_partition_heals_may_join_either_side() {
    let sees = |end_ms, from: usize, written, to: usize| {
        let partition = (Fault::Isolate { node: 2 }, 1_000, 3_000);
        let schedule = schedule(&[partition, (CRASH_0, 1_100, end_ms)]);
        schedule
            .allowed_anomalies(exposed_key())
            .must_see(op(from, (written, written + 10)), op(to, (3_500, 3_510)))
    };
    assert!(!sees(2_900, 3, 3_300, 0) && !sees(2_900, 0, 3_300, 3));
    assert!(sees(2_900, 1, 3_300, 3), "neither node has restarted");
    assert!(
        sees(1_400, 0, 3_300, 3),
        "the node joined before the partition healed"
    );
}

#[test]
fn two_pauses_during_a_partition_may_divide_one_side() {
    let halves = Fault::Partition {
        left: BTreeSet::from([0, 1]),
        drops: Traffic::All,
    };
    let must_see = |pauses: &[(Fault, u64, u64)]| {
        let schedule = schedule(&[&[(halves.clone(), 1_000, 4_000)], pauses].concat());
        schedule
            .allowed_anomalies(exposed_key())
            .must_see(op(0, (3_450, 3_460)), op(1, (3_500, 3_600)))
    };
    assert!(must_see(&[(PAUSE_0, 1_700, 2_500)]));
    assert!(!must_see(&[
        (PAUSE_0, 1_700, 2_500),
        (PAUSE_1, 2_400, 3_400)
    ]));
}

#[test]
fn crash_during_partition_may_lose_the_only_replica() {
    let partition = (Fault::Isolate { node: 2 }, 1_000, 3_000);
    let schedule = schedule(&[partition, (CRASH_0, 2_000, 2_500)]);
    assert!(!sees(&schedule, (100, 200), (20_000, 20_100)));
    assert!(sees(&schedule, (13_100, 13_200), (20_000, 20_100)));
}

#[test]
fn broken_links_allow_anomalies_once_a_node_has_no_majority() {
    let broken_link = |to| (Fault::OneWayPartition { from: 0, to }, 1_000, 3_000);
    assert!(sees(
        &schedule(&[broken_link(1)]),
        (1_500, 1_600),
        (2_000, 2_100)
    ));
    assert!(!sees(
        &schedule(&[broken_link(1), broken_link(2)]),
        (1_500, 1_600),
        (2_000, 2_100)
    ));
}

#[test]
fn request_to_node_without_tcp_may_run_on_either_side() {
    let sees = |drops, from, to| {
        let schedule = schedule(&[(
            Fault::Filter {
                node: 2,
                drops,
                direction: Direction::In,
            },
            1_000,
            3_000,
        )]);
        schedule
            .allowed_anomalies(exposed_key())
            .must_see(op(from, (1_500, 1_600)), op(to, (2_000, 2_100)))
    };

    let at_the_node = [(2, 2), (0, 2), (2, 0)];
    assert!(
        sees(Traffic::Tcp, 0, 1)
            && !at_the_node
                .iter()
                .any(|(from, to)| sees(Traffic::Tcp, *from, *to))
    );

    // If node 2 loses only UDP, its reads and writes stay consistent with those of the other nodes.
    assert!(
        at_the_node
            .iter()
            .all(|(from, to)| sees(Traffic::Udp, *from, *to))
    );
}

fn strict(events: &[(Fault, u64, u64)]) -> Schedule {
    Schedule {
        quorum: 3,
        ..schedule(events)
    }
}

#[test]
fn strict_cluster_loses_keys_only_with_the_memory_of_their_last_replica() {
    let is_linearizable = |second| {
        let schedule = strict(&[(Fault::Isolate { node: 0 }, 1_000, 5_000), second]);
        schedule.allowed_anomalies(exposed_key()).is_linearizable()
    };
    assert!(is_linearizable((PAUSE_1, 2_000, 9_000)));
    assert!(is_linearizable((CRASH_0, 5_200, 9_000)));
    assert!(!is_linearizable((CRASH_1, 2_000, 9_000)));
}

#[test]
fn strict_cluster_may_fail_requests_only_below_the_quorum() {
    let isolated = strict(&[(Fault::Isolate { node: 0 }, 1_000, 5_000)]);
    assert!(isolated.may_fail(op(0, (3_000, 3_100))));
    assert!(!isolated.may_fail(op(1, (3_000, 3_100))) && !isolated.may_fail(op(0, (500, 600))));

    let leave = |node, start_ms| (Fault::Leave { node }, start_ms, start_ms + 5_000);
    let may_fail = |start_ms| {
        strict(&[leave(0, 1_000), leave(1, start_ms)]).may_fail(op(3, (start_ms, start_ms + 10)))
    };
    assert!(may_fail(5_000) && !may_fail(7_600));

    // The slots of nodes that have left without a quorum are awaited once it is back.
    let waits = |start_ms| {
        let leaves = [leave(0, 1_000), leave(1, 1_000), leave(2, start_ms)];
        strict(&leaves).may_fail(op(3, (14_500, 14_510)))
    };
    assert!(waits(1_000) && !waits(7_600));
}

#[test]
fn loss_needs_a_report_and_a_strict_cluster_no_merge() {
    let crashes = [(CRASH_0, 1_000, 3_000), (CRASH_1, 1_000, 3_000)];
    let used = AnomalyCounts([(Anomaly::ReplicaLoss, 1)].into());
    let passes = |schedule: Schedule, causes: &[&str]| {
        let causes = causes.iter().map(ToString::to_string).collect();
        schedule.check_reports(&used, &causes).is_ok()
    };
    assert!(passes(strict(&crashes), &["replicas"]) && !passes(strict(&crashes), &[]));
    assert!(passes(schedule(&crashes), &["merge"]) && !passes(strict(&crashes), &["merge"]));

    let cut_off = |node| {
        [
            (Fault::Isolate { node }, 500, 2_000),
            (CRASH_0, 1_000, 9_000),
        ]
    };
    assert!(passes(schedule(&cut_off(0)), &[]));
    assert!(!passes(schedule(&cut_off(1)), &[]) && !passes(strict(&cut_off(0)), &[]));

    let beside_pause = |nodes| Schedule {
        nodes,
        ..schedule(&[
            (Fault::Pause { node: 1 }, 500, 2_000),
            (CRASH_0, 1_000, 9_000),
        ])
    };
    assert!(passes(beside_pause(2), &[]) && !passes(beside_pause(3), &[]));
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
