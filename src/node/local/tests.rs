use super::*;
use crate::model::UptimeMs as Ms;
use crate::node::NewValue;

/// A wall clock in November 2025, far from the uptimes of these tests.
const WALL: UnixMs = UnixMs(1_764_000_000_000);

fn local() -> Local {
    let node_id = NodeId::parse("n1").unwrap();
    let config = StoreConfig { memory_bytes_max: 1 << 20, value_bytes_max: 1 << 10, hash_seed: 1 };
    Local::new(&node_id, config, Metrics::new(&node_id))
}

fn key() -> Key {
    Key::parse("key").unwrap()
}

fn put(condition: Condition) -> Operation {
    let new = NewValue { value: b"value".as_slice().into(), content_type: None, ttl: None };
    Operation::Put(key(), new, condition)
}

fn record(version: Version) -> Record {
    Record::Entry(Entry { value: "value".into(), content_type: None, version, expiry: None })
}

/// A version that another node stamped `after` after [`WALL`].
fn of_another(after: u64) -> Version {
    let clock = Clock::new(&NodeId::parse("n2").unwrap());
    clock.stamp(WALL + after)
}

#[test]
fn a_write_whose_condition_fails_or_that_comes_late_changes_nothing() {
    let local = local();
    let first = local.versions.stamp(WALL);
    assert_eq!(local.apply(&put(Condition::Absent), first, Ms(5)).unwrap().on, None);
    let later = local.versions.stamp(WALL);
    let refused = local.apply(&put(Condition::Absent), later, Ms(6));
    assert!(matches!(refused, Err(Refusal::PreconditionFailed(_))));
    let overtaken = local.apply(&put(Condition::Always), of_another(0).min(first), Ms(6));
    assert_eq!(overtaken, Err(Refusal::Overtaken(first)));
    assert_eq!(local.store.peek(&key(), Ms(7)).map(|held| held.version()), Some(first));
    let on = local.apply(&put(Condition::Versions([first].into())), later, Ms(8)).unwrap().on;
    assert_eq!(on, Some(first));
}

#[test]
fn the_newest_version_stays_and_is_named() {
    let local = local();
    let (own, newer) = (local.versions.stamp(WALL), of_another(100));
    local.apply(&put(Condition::Always), own, Ms(5)).unwrap();
    assert_eq!(local.keep(&key(), record(newer), None, Ms(6)), None);
    assert_eq!(local.keep(&key(), record(own), None, Ms(8)), Some(newer), "it stays");
    assert!(local.holds_since(&key(), newer, Ms(9)) && local.holds_since(&key(), own, Ms(9)));
    let long = |version| match record(version) {
        Record::Entry(entry) => Record::Entry(Entry { value: vec![7; 1 << 20].into(), ..entry }),
        other => other,
    };
    assert_eq!(local.keep(&key(), long(newer), None, Ms(9)), None);
    assert!(matches!(local.lookup(&key(), Ms(9)), Outcome::Hit(_)), "it is not older than itself");
    local.keep(&key(), long(of_another(200)), None, Ms(9));
    assert_eq!(local.lookup(&key(), Ms(9)), Outcome::Miss(Some(of_another(200))), "too long for this store");
}

#[test]
fn each_copy_of_a_conditional_write_is_told_what_it_was_decided_without() {
    // One coordinator has stamped all of them.
    let [seen, unseen, decided, next] = [1, 2, 3, 4].map(of_another);
    let keep = |local: &Local, version, basis| local.keep(&key(), record(version), basis, Ms(5));
    let bases = [Basis::Nothing, Basis::Version(seen), Basis::Version(unseen), Basis::Anything];
    for (basis, missed) in bases.map(Some).into_iter().zip([Some(unseen), Some(unseen), None, None]) {
        let (twice, hidden) = (local(), local());
        keep(&twice, unseen, None);
        assert_eq!([(); 2].map(|()| keep(&twice, decided, basis)), [missed; 2], "{basis:?}");
        hidden.recent.note_unseen(&key(), unseen);
        assert_eq!(hidden.recent.unseen(&Key::parse("other").unwrap()), None);
        keep(&hidden, next, None);
        assert_eq!(keep(&hidden, decided, basis), missed.or(Some(next)), "{basis:?}");
    }
    for (basis, missed) in [(Basis::Nothing, None), (Basis::Version(seen), Some(unseen))] {
        let deleted = local();
        deleted.apply(&Operation::Delete(key(), Condition::Always), unseen, Ms(5)).unwrap();
        assert_eq!(keep(&deleted, decided, Some(basis)), missed, "{basis:?}");
    }
}

#[test]
fn versions_are_later_than_those_of_others_but_for_a_clock_that_is_far_ahead() {
    let local = local();
    local.observe(of_another(1000).time(), WALL);
    assert!(local.versions.stamp(WALL) > of_another(999));
    assert_eq!(local.metrics.clamped_versions.get(), 0);
    local.observe(of_another(3_600_000).time(), WALL);
    assert!(local.versions.stamp(WALL) < of_another(3_600_000));
    assert_eq!(local.metrics.clamped_versions.get(), 1);
}
