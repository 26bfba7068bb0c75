use super::*;
use crate::schedule::{Event, Fault, Memory, Traffic};

/// An operation on a single key: `(start, end, action, outcome)`, with times in milliseconds.
type Line = (u64, u64, Action, Outcome);

fn check(lines: &[Line], events: &[(Fault, u64, u64)]) -> Vec<String> {
    check_and_count(lines, events, &mut AnomalyCounts::default())
}

fn check_and_count(
    lines: &[Line],
    events: &[(Fault, u64, u64)],
    used: &mut AnomalyCounts,
) -> Vec<String> {
    violations(&history(lines), &schedule(events), used)
}

/// Checks a history as if the cache were full. At each time in `fills_ms`, simulates writes to
/// other keys that total a third of the cluster's capacity.
fn check_full(lines: &[Line], events: &[(Fault, u64, u64)], fills_ms: &[u64]) -> Vec<String> {
    let (mut history, schedule) = (
        history(lines),
        Schedule {
            memory: Memory::Full,
            ..schedule(events)
        },
    );
    let bytes = schedule.smallest_capacity_bytes().unwrap() / 3;
    for ms in fills_ms {
        history.written.record(*ms, 1, bytes);
    }
    violations(&history, &schedule, &mut AnomalyCounts::default())
}

fn history(lines: &[Line]) -> History {
    // Use a key whose owners are the nodes that the tests take down.
    let key = (0..)
        .find(|key| schedule(&[]).owners(*key) == [0, 1])
        .unwrap();
    let mut history = History::default();
    for (start, end, action, outcome) in lines {
        // Within one millisecond, end events (even `order`) sort before start events (odd `order`).
        let [start, end] =
            [(2 * start + 1, *start), (2 * end, *end)].map(|(order, ms)| EventTime { order, ms });
        let end = Some((end, outcome.clone()));
        let operation = Operation {
            client: 0,
            node: 0,
            key,
            action: action.clone(),
            start,
            end,
        };
        history.operations.push(operation);
    }
    history
}

fn schedule(events: &[(Fault, u64, u64)]) -> Schedule {
    let events = events.iter().cloned();
    let events = events
        .map(|(fault, start_ms, end_ms)| Event {
            fault,
            start_ms,
            end_ms,
        })
        .collect();
    Schedule {
        nodes: 4,
        copies: 2,
        events,
        ..Schedule::default()
    }
}

fn violations(history: &History, schedule: &Schedule, used: &mut AnomalyCounts) -> Vec<String> {
    let violations = history.check(schedule, used);
    violations
        .into_iter()
        .map(|violation| violation.message.split(':').next().unwrap().to_string())
        .collect()
}

fn put(start: u64, end: u64, value: &str) -> Line {
    (
        start,
        end,
        Action::Put(value.into()),
        Outcome::Stored {
            version: value.into(),
        },
    )
}

fn create(start: u64, end: u64, value: &str) -> Line {
    (
        start,
        end,
        Action::Create(value.into()),
        Outcome::Stored {
            version: value.into(),
        },
    )
}

fn replace(start: u64, end: u64, old: &str, new: &str) -> Line {
    (
        start,
        end,
        Action::Replace(new.into(), old.into()),
        Outcome::Stored {
            version: new.into(),
        },
    )
}

fn unknown(start: u64, end: u64, action: Action) -> Line {
    (start, end, action, Outcome::Unknown("500".into()))
}

fn delete(start: u64, end: u64) -> Line {
    (start, end, Action::Delete, Outcome::Deleted)
}

fn get(start: u64, end: u64, value: &str) -> Line {
    let outcome = match value {
        "" => Outcome::Missing,
        value => Outcome::Found {
            value: value.into(),
            version: value.into(),
        },
    };
    (start, end, Action::Get, outcome)
}

const CRASH_0: (Fault, u64, u64) = (Fault::Crash { node: 0 }, 10, 20);
const CRASH_1: (Fault, u64, u64) = (Fault::Crash { node: 1 }, 15, 20);
/// The violation reported for an error that the schedule does not allow.
const ERROR: [&str; 1] = ["unexpected error"];
const PARTITION: (Fault, u64, u64) = (Fault::Isolate { node: 0 }, 10, 20);

#[test]
fn read_may_return_latest_or_in_flight_write() {
    assert!(
        check(
            &[
                put(1, 2, "a"),
                put(3, 9, "b"),
                get(4, 5, "a"),
                get(6, 7, "b")
            ],
            &[]
        )
        .is_empty()
    );
    assert_eq!(
        check(&[put(1, 2, "a"), put(3, 4, "b"), get(5, 6, "a")], &[]),
        ["stale read"]
    );
}

#[test]
fn unwritten_value_is_a_violation_even_in_a_partition() {
    assert_eq!(
        check(&[get(12, 13, "x")], &[PARTITION]),
        ["read of a value that was never written"]
    );
    assert_eq!(
        check(&[get(1, 2, "x"), put(3, 4, "x")], &[]),
        ["read from the future"]
    );
    let refused = Outcome::Unknown("503 undecided".into());
    let refused = (11, 12, Action::Put("x".into()), refused);
    assert_eq!(
        check(&[refused, get(13, 14, "x")], &[PARTITION]),
        ["read of a rejected write"]
    );
}

#[test]
fn rejected_write_is_never_visible() {
    let rejected = (9, 12, Action::Create("x".into()), Outcome::ConditionFailed);
    let history = [rejected, put(11, 12, "a"), get(13, 14, "x")];
    assert!(!check(&history, &[PARTITION]).is_empty());
    assert!(!check(&history, &[CRASH_1]).is_empty());
}

#[test]
fn reads_agree_about_a_write_in_flight() {
    let ambiguous = unknown(13, 14, Action::Put("b".into()));
    for write in [put(13, 19, "b"), ambiguous] {
        let then = |first, second| {
            let reads = [get(15, 16, first), get(17, 18, second)];
            check(
                &[&[put(1, 2, "a"), write.clone()], &reads[..]].concat(),
                &[PARTITION],
            )
        };
        assert!(then("a", "b").is_empty() && then("a", "a").is_empty());
        assert_eq!(then("b", "a"), ["not linearizable"]);
    }
}

#[test]
fn miss_requires_a_concurrent_or_later_delete() {
    assert!(check(&[put(1, 5, "a"), delete(2, 3), get(6, 7, "")], &[]).is_empty());
    let ambiguous = [put(1, 2, "a"), unknown(3, 4, Action::Delete), get(6, 7, "")];
    assert_eq!(check(&ambiguous, &[]), ERROR);
    let lost = ["lost write"];
    assert_eq!(check(&[put(1, 2, "a"), get(3, 4, "")], &[]), lost);
    assert_eq!(
        check(&[delete(1, 2), put(3, 4, "a"), get(5, 6, "")], &[]),
        lost
    );
    assert_eq!(
        check(&[put(1, 2, "a"), get(3, 4, ""), delete(5, 6)], &[]),
        lost
    );
    let unsent = (3, 4, Action::Delete, Outcome::NotSent);
    assert!(check(&[put(1, 2, "a"), unsent, get(5, 6, "")], &[]).contains(&lost[0].to_string()));
}

#[test]
fn full_cache_may_evict_only_keys_that_were_not_recently_used() {
    let (lost, miss) = (["lost write"], [put(1, 2, "a"), get(8, 9, "")]);
    assert_eq!(check_full(&miss, &[], &[0, 10]), lost);
    assert!(check_full(&miss, &[], &[3]).is_empty());
    assert_eq!(
        check_full(&[put(1, 2, "a"), put(3, 4, "b"), get(8, 9, "a")], &[], &[5]),
        ["stale read"]
    );
    let hit_then_miss = [put(1, 2, "a"), get(4, 5, "a"), get(21, 22, "")];
    assert_eq!(check_full(&hit_then_miss, &[], &[3]), lost);
    assert_eq!(check_full(&hit_then_miss, &[CRASH_1], &[]), lost);
    assert!(
        check_full(&hit_then_miss, &[CRASH_1], &[3]).is_empty(),
        "the hit may have found the last replica"
    );
}

#[test]
fn only_the_first_hit_on_an_idle_key_may_race_with_its_eviction() {
    let second_hit_at = |ms| {
        [
            put(1, 2, "a"),
            get(5, 6, "a"),
            get(ms, ms + 1, "a"),
            get(99, 100, ""),
        ]
    };
    assert!(check_full(&second_hit_at(7), &[], &[3, 4]).is_empty());
    assert_eq!(check_full(&second_hit_at(60), &[], &[3, 4]), ["lost write"]);
}

#[test]
fn higher_version_does_not_make_an_earlier_write_remove_a_later_one() {
    let expired = (
        1,
        2,
        Action::PutWithTtl("z".into(), 1),
        Outcome::Stored {
            version: "z".into(),
        },
    );
    let rejected = (
        2003,
        2004,
        Action::Create("b".into()),
        Outcome::ConditionFailed,
    );
    assert_eq!(
        check(&[expired, put(2001, 2002, "a"), rejected], &[]),
        ["version regression"]
    );
}

#[test]
fn deleted_value_must_not_reappear() {
    assert!(check(&[put(1, 4, "a"), delete(2, 3), get(5, 6, "a")], &[]).is_empty());
    assert_eq!(
        check(&[put(1, 2, "a"), delete(3, 4), get(5, 6, "a")], &[]),
        ["deleted value reappeared"]
    );
}

#[test]
fn value_lives_for_its_ttl_and_hides_older_values() {
    let put_with_ttl = (
        3,
        4,
        Action::PutWithTtl("b".into(), 1),
        Outcome::Stored {
            version: "b".into(),
        },
    );
    let then = |line: Line| check(&[put(1, 2, "a"), put_with_ttl.clone(), line], &[]);
    assert!(then(get(5, 1004, "b")).is_empty());
    assert_eq!(then(get(5, 1002, "")), ["lost write"]);
    assert!(then(get(5, 1003, "")).is_empty());
    assert_eq!(then(get(1005, 1006, "b")), ["read of an expired value"]);
    assert_eq!(then(get(1005, 1006, "a")), ["stale read"]);
    let skewed = (Fault::Skew { node: 0, ms: 1 }, 1, 2);
    assert_eq!(
        check(&[put_with_ttl.clone(), get(1005, 1006, "b")], &[skewed]),
        ["read of an expired value"]
    );
}

#[test]
fn only_a_move_over_a_slow_link_lengthens_a_ttl_and_only_by_its_latency() {
    let version = "a".into();
    let put_with_ttl = (
        3,
        4,
        Action::PutWithTtl("a".into(), 1),
        Outcome::Stored { version },
    );
    let then = |line: Line, faults: &[_]| check(&[put_with_ttl.clone(), line], faults);
    let read = |ms| get(ms, ms + 1, "a");
    let create = |ms| {
        let action = Action::Create("b".into());
        (ms, ms + 1, action, Outcome::ConditionFailed)
    };
    let slow = |start_ms| (Fault::Slow { node: 1, ms: 24 }, start_ms, 2_000);
    let leave = |start_ms| (Fault::Leave { node: 1 }, start_ms, 2_000);
    let (expired, spurious) = (["read of an expired value"], ["spurious condition failure"]);

    let slow_move = [slow(500), leave(500)];
    assert!(then(read(1028), &slow_move).is_empty());
    assert_eq!(then(read(1029), &slow_move), expired);
    assert!(then(create(1028), &slow_move).is_empty());
    assert_eq!(then(create(1029), &slow_move), spurious);
    assert_eq!(then(read(1006), &[slow(500), leave(1005)]), expired);
    assert_eq!(then(read(1006), &[slow(1005), leave(500)]), expired);
}

#[test]
fn ambiguous_write_may_apply_at_any_time() {
    let late = [
        unknown(1, 2, Action::Put("c".into())),
        put(3, 4, "b"),
        get(5, 6, "b"),
        get(7, 8, "c"),
    ];
    assert_eq!(check(&late, &[]), ERROR);
    let acknowledged = [
        put(1, 2, "a"),
        put(3, 4, "b"),
        get(5, 6, "b"),
        get(7, 8, "a"),
    ];
    assert_eq!(check(&acknowledged, &[]), ["stale read"]);
}

#[test]
fn one_version_has_one_value() {
    let read = |at, value: &str| {
        let found = Outcome::Found {
            value: value.into(),
            version: "v".into(),
        };
        (at, at + 1, Action::Get, found)
    };
    let both = [
        unknown(12, 13, Action::Put("a".into())),
        unknown(12, 13, Action::Put("b".into())),
    ];

    assert!(
        check(
            &[
                both[0].clone(),
                both[1].clone(),
                read(14, "a"),
                read(16, "a")
            ],
            &[PARTITION]
        )
        .is_empty()
    );

    let torn = check(
        &[
            both[0].clone(),
            both[1].clone(),
            read(14, "a"),
            read(16, "b"),
        ],
        &[PARTITION],
    );
    assert_eq!(torn, ["two values with the same version"]);
}

#[test]
fn create_requires_a_missing_key() {
    assert!(check(&[put(1, 2, "a"), delete(3, 4), create(5, 6, "c")], &[]).is_empty());
    assert_eq!(
        check(&[put(1, 2, "a"), create(5, 6, "c")], &[]),
        ["create overwrote a value"]
    );
}

#[test]
fn only_one_concurrent_create_succeeds_without_a_delete() {
    let both = [create(1, 5, "a"), create(2, 6, "b")];
    assert_eq!(check(&both, &[]), ["create overwrote a value"]);
    assert_eq!(
        check(&[both[1].clone(), both[0].clone()], &[]),
        ["create overwrote a value"]
    );
    assert!(check(&[both[0].clone(), delete(3, 4), both[1].clone()], &[]).is_empty());
    let overwritten_create = [put(1, 9, "b"), create(2, 6, "a")];
    assert!(
        check(&overwritten_create, &[]).is_empty(),
        "the write with the higher version was applied later"
    );
}

#[test]
fn replace_must_not_skip_an_intervening_write() {
    let history = |between: Line| check(&[put(1, 2, "a"), between, replace(3, 9, "a", "c")], &[]);
    assert_eq!(history(put(4, 5, "b")), ["lost update"]);
    assert_eq!(history(replace(4, 5, "a", "b")), ["lost update"]);
    assert!(
        history(put(4, 5, "d")).is_empty(),
        "the put was applied after the replace"
    );
    let ambiguous = history(unknown(4, 5, Action::Put("b".into())));
    assert_eq!(
        ambiguous, ERROR,
        "an ambiguous write may never have been applied"
    );
}

#[test]
fn condition_must_see_a_concurrent_write_despite_a_broken_link_and_a_ring_change() {
    let broken_link = (
        Fault::Pair {
            from: 0,
            to: 1,
            drops: Traffic::Tcp,
            bidirectional: true,
        },
        10,
        20,
    );
    let both = [broken_link, (Fault::Leave { node: 1 }, 12, 20)];
    assert_eq!(
        check(
            &[put(1, 2, "a"), put(11, 18, "b"), replace(13, 19, "a", "c")],
            &both
        ),
        ["lost update"]
    );
}

#[test]
fn versions_must_not_regress() {
    assert_eq!(
        check(&[put(1, 2, "b"), put(3, 4, "a")], &[]),
        ["version regression"]
    );
    let concurrent = [put(1, 4, "b"), put(1, 5, "a"), get(6, 7, "a")];
    assert_eq!(check(&concurrent, &[]), ["stale read"]);
    assert!(check(&[put(1, 4, "b"), put(1, 5, "a"), get(6, 7, "b")], &[]).is_empty());
    assert_eq!(
        check(&[put(1, 9, "b"), get(2, 3, "b"), get(4, 5, "")], &[]),
        ["not linearizable"]
    );
}

#[test]
fn one_failure_gives_no_value_a_second_version() {
    let history = |read_ms, events: &[_]| {
        let other = Outcome::Found {
            value: "a".into(),
            version: "b".into(),
        };
        check(
            &[put(11, 19, "a"), (read_ms, read_ms + 1, Action::Get, other)],
            events,
        )
    };
    let twice = ["write applied twice"];
    assert_eq!(history(12, &[CRASH_1]), twice);
    assert_eq!(history(20, &[CRASH_1]), twice);
    assert_eq!(history(12, &[(Fault::Leave { node: 1 }, 10, 20)]), twice);
}

#[test]
fn condition_must_not_fail_spuriously() {
    let unjustified = ["spurious condition failure"];
    let create = |start, end| {
        (
            start,
            end,
            Action::Create("c".into()),
            Outcome::ConditionFailed,
        )
    };
    assert_eq!(check(&[create(1, 2)], &[]), unjustified);
    assert_eq!(
        check(&[put(1, 2, "a"), delete(3, 4), create(5, 6)], &[]),
        unjustified
    );
    assert!(check(&[put(1, 2, "a"), create(5, 6)], &[]).is_empty());
    assert!(check(&[delete(1, 2), put(5, 9, "a"), create(5, 6)], &[]).is_empty());

    let ambiguous = [
        unknown(1, 2, Action::Put("a".into())),
        delete(3, 4),
        create(5, 6),
    ];
    assert_eq!(
        check(&ambiguous, &[]),
        ERROR,
        "the put may have been applied after the delete"
    );
    assert!(
        check(&[put(1, 2, "a"), delete(3, 6), create(4, 5)], &[]).is_empty(),
        "the create may have been evaluated before the delete"
    );

    let put_with_ttl = (
        1,
        2,
        Action::PutWithTtl("a".into(), 1),
        Outcome::Stored {
            version: "a".into(),
        },
    );
    assert!(check(&[put_with_ttl.clone(), create(1002, 1003)], &[]).is_empty());
    assert_eq!(check(&[put_with_ttl, create(1003, 1004)], &[]), unjustified);

    let replace = |start, end| {
        (
            start,
            end,
            Action::Replace("c".into(), "a".into()),
            Outcome::ConditionFailed,
        )
    };
    assert_eq!(check(&[put(1, 2, "a"), replace(3, 4)], &[]), unjustified);
    assert_eq!(
        check(
            &[delete(1, 2), put(3, 4, "a"), replace(5, 6), put(7, 8, "b")],
            &[]
        ),
        unjustified
    );

    for reason in [put(3, 4, "b"), delete(3, 4), put(5, 9, "b"), put(1, 9, "b")] {
        assert!(check(&[put(1, 2, "a"), reason, replace(5, 6)], &[]).is_empty());
    }
    let ambiguous = [put(1, 2, "a"), unknown(3, 4, Action::Delete), replace(5, 6)];
    assert_eq!(check(&ambiguous, &[]), ERROR);
    let greater = [put(1, 2, "b"), put(3, 4, "a"), replace(5, 6)];
    assert_eq!(
        check(&greater, &[]),
        ["version regression"],
        "no other violation should be reported"
    );
}

#[test]
fn replace_requires_the_current_version() {
    assert!(
        check(
            &[put(1, 2, "a"), replace(3, 4, "a", "b"), get(5, 6, "b")],
            &[]
        )
        .is_empty()
    );
    let lost_update = [
        put(1, 2, "a"),
        replace(3, 4, "a", "b"),
        replace(5, 6, "a", "c"),
    ];
    assert_eq!(check(&lost_update, &[]), ["lost update"]);
}

#[test]
fn data_loss_is_allowed_after_two_crashes_but_not_one() {
    let history = [
        put(1, 2, "a"),
        put(3, 4, "b"),
        get(16, 17, "a"),
        get(18, 19, ""),
    ];
    assert_eq!(check(&history, &[CRASH_0]).len(), 2);
    assert_eq!(check(&history, &[CRASH_0, CRASH_1]), ["stale read"]);
    let written_after = [put(16, 17, "a"), get(18, 19, "")];
    assert_eq!(check(&written_after, &[CRASH_0, CRASH_1]), ["lost write"]);
}

#[test]
fn partition_allows_neither_a_stale_read_nor_a_miss() {
    let then = |read| check(&[put(1, 2, "a"), put(9, 12, "b"), read], &[PARTITION]);
    for ms in [15, 10_021] {
        assert_eq!(then(get(ms, ms + 1, "a")), ["stale read"]);
        assert_eq!(then(get(ms, ms + 1, "")), ["lost write"]);
    }
}

#[test]
fn response_must_meet_deadline_unless_node_is_down() {
    let late = [unknown(1, 5_001, Action::Delete)];
    assert_eq!(check(&late, &[]), ["response deadline exceeded"]);
    assert_eq!(check(&late, &[CRASH_1]), ["response deadline exceeded"]);
    assert!(check(&late, &[CRASH_0]).is_empty());
}

#[test]
fn anomaly_is_counted_only_if_it_prevents_a_violation() {
    let used = |last: Line, events: &[_]| {
        let mut used = AnomalyCounts::default();
        assert!(
            check_and_count(&[put(1, 2, "a"), put(3, 4, "b"), last], events, &mut used).is_empty()
        );
        let rows = used.to_string();
        let rows = rows
            .lines()
            .skip(1)
            .map(str::trim)
            .filter(|row| !row.starts_with('0'));
        rows.filter_map(|row| row.split(" (").next())
            .collect::<Vec<_>>()
            .join(", ")
    };

    assert_eq!(used(get(16, 17, "b"), &[PARTITION]), "");
    assert_eq!(used(get(16, 17, "b"), &[CRASH_0, CRASH_1]), "");
    assert_eq!(used(get(16, 17, ""), &[CRASH_0, CRASH_1]), "1  ReplicaLoss");
    assert_eq!(
        used(unknown(16, 17, Action::Get), &[PARTITION]),
        "1  BelowQuorum"
    );
    assert_eq!(
        used(unknown(16, 17, Action::Get), &[CRASH_0]),
        "1  NodeDown"
    );
}

#[test]
fn error_requires_more_than_one_fault() {
    let history = [unknown(12, 13, Action::Get)];
    assert_eq!(check(&history, &[CRASH_1]), ERROR);
    assert!(
        check(&history, &[CRASH_0]).is_empty(),
        "the node that received the request is down"
    );
    assert!(check(&history, &[PARTITION]).is_empty());
    assert!(check(&[unknown(16, 17, Action::Get)], &[CRASH_0, CRASH_1]).is_empty());
}
