use super::*;
use crate::types::{Condition, Delta, Kind, NewValue, UptimeMs as Ms};

/// A wall-clock time in November 2025. It is far larger than any uptime value in these tests.
const WALL: UnixMs = UnixMs(1_764_000_000_000);

fn local() -> Local {
    let node_id = NodeId::parse("n1").unwrap();
    let config = StoreConfig::for_resident(1 << 20, 1 << 10, 1);
    Local::new(&node_id, config, Metrics::new(&node_id))
}

fn key() -> Key {
    Key::parse("key").unwrap()
}

fn put(condition: Condition) -> Operation {
    let new = NewValue::string("value".into(), None);
    Operation::Put(key(), new, condition)
}

fn record(version: Version) -> Record {
    Record::Entry(Entry { value: "value".into(), ..Entry::empty(Kind::String, version) })
}

/// Applies a replicated write, and returns the conflict that it reports.
fn conflict_of(local: &Local, record: Record, base: Option<BaseVersion>, now: Ms) -> Option<Version> {
    local.receive(&Item { key: key(), record, base, origin: Origin::Write(now), delta: None }, now).conflict
}

/// Returns a version that another node assigned at [`WALL`] plus `after` milliseconds.
fn remote_version(after: u64) -> Version {
    let clock = Clock::new(&NodeId::parse("n2").unwrap());
    clock.next_version(WALL + after)
}

#[test]
fn failed_condition_or_superseded_write_changes_nothing() {
    let local = local();
    let first = local.versions.next_version(WALL);
    local.apply(&put(Condition::Absent), first, Ms(5), Ms(5)).unwrap();
    assert_eq!(local.recent.base_version(first), Some(BaseVersion::Absent));
    let later = local.versions.next_version(WALL);
    let refused = local.apply(&put(Condition::Absent), later, Ms(6), Ms(6));
    assert!(matches!(refused, Err(Refusal::PreconditionFailed(_))));
    let superseded = local.apply(&put(Condition::Always), remote_version(0).min(first), Ms(6), Ms(6));
    assert_eq!(superseded, Err(Refusal::Superseded(first)));
    assert_eq!(local.store.peek(&key(), Ms(7)).map(|held| held.version()), Some(first));
    local.apply(&put(Condition::Versions([first].into())), later, Ms(8), Ms(8)).unwrap();
    assert_eq!(local.recent.base_version(later), Some(BaseVersion::Version(first)));
}

#[test]
fn delta_is_applied_only_to_its_base_version_and_within_the_size_limit() {
    let (local, [older, base, next]) = (local(), [1, 2, 3].map(remote_version));
    conflict_of(&local, record(base), None, Ms(5));
    let expanded = |base, start: usize| {
        let delta = Some(Box::new(Delta {
            base,
            splices: vec![crate::types::Splice::new(start..start, "s".into())],
        }));
        let mut item =
            Item { key: key(), record: record(next), base: None, origin: Origin::Write(Ms(5)), delta };
        local.expand(&mut item, Ms(5)).then(|| item.record.value_bytes())
    };
    assert_eq!([expanded(Some(base), 5), expanded(None, 0)], [Some(6), Some(1)]);
    assert_eq!([expanded(Some(older), 5), expanded(Some(base), usize::MAX)], [None, None]);
}

#[test]
fn newest_version_is_kept_and_reported_as_conflict() {
    let local = local();
    let (own, newer) = (local.versions.next_version(WALL), remote_version(100));
    local.apply(&put(Condition::Always), own, Ms(5), Ms(5)).unwrap();
    assert_eq!(conflict_of(&local, record(newer), None, Ms(6)), None);
    assert_eq!(conflict_of(&local, record(own), None, Ms(8)), Some(newer), "the newer version is kept");
    assert!(
        local.has_version_or_newer(&key(), newer, Ms(9)) && local.has_version_or_newer(&key(), own, Ms(9))
    );
    let large = |version| match record(version) {
        Record::Entry(entry) => Record::Entry(Entry { value: vec![7; 1 << 20].into(), ..entry }),
        other => other,
    };
    assert_eq!(conflict_of(&local, large(newer), None, Ms(9)), None);
    assert!(
        matches!(local.find(&key(), Ms(9)), Outcome::Hit(_)),
        "an oversized record with the same version does not evict the entry"
    );
    conflict_of(&local, large(remote_version(200)), None, Ms(9));
    assert_eq!(
        local.find(&key(), Ms(9)),
        Outcome::Miss(Some(remote_version(200))),
        "the record is too large for this store"
    );
}

#[test]
fn replicated_conditional_write_reports_unseen_version() {
    // All four versions come from the same coordinator.
    let [seen, unseen, conditional, next] = [1, 2, 3, 4].map(remote_version);
    let replicate = |local: &Local, version, base| conflict_of(local, record(version), base, Ms(5));
    let bases = [
        BaseVersion::Absent,
        BaseVersion::Version(seen),
        BaseVersion::Version(unseen),
        BaseVersion::Unconditional,
    ];
    for (base, conflict) in bases.map(Some).into_iter().zip([Some(unseen), Some(unseen), None, None]) {
        let (twice, hidden) = (local(), local());
        replicate(&twice, unseen, None);
        assert_eq!([(); 2].map(|()| replicate(&twice, conditional, base)), [conflict; 2], "{base:?}");
        hidden.recent.record_unseen(&key(), unseen);
        assert_eq!(hidden.recent.unseen(&Key::parse("other").unwrap()), None);
        replicate(&hidden, next, None);
        assert_eq!(replicate(&hidden, conditional, base), conflict.or(Some(next)), "{base:?}");
    }
    for (base, conflict) in [(BaseVersion::Absent, None), (BaseVersion::Version(seen), Some(unseen))] {
        let deleted = local();
        deleted.apply(&Operation::Delete(key(), Condition::Always), unseen, Ms(5), Ms(5)).unwrap();
        assert_eq!(replicate(&deleted, conditional, Some(base)), conflict, "{base:?}");
    }
}

#[test]
fn versions_follow_remote_clocks_unless_far_ahead() {
    let local = local();
    local.observe(remote_version(1000).time(), WALL);
    assert!(local.versions.next_version(WALL) > remote_version(999));
    assert_eq!(local.metrics.clamped_versions.get(), 0);
    local.observe(remote_version(3_600_000).time(), WALL);
    assert!(local.versions.next_version(WALL) < remote_version(3_600_000));
    assert_eq!(local.metrics.clamped_versions.get(), 1);
}

#[test]
fn late_write_is_rejected_if_a_newer_one_may_have_been_forgotten() {
    let local = local();
    local.store.raise_low_water_mark(key().slot(), Ms(2000).into());
    let write = |at| Item {
        key: key(),
        record: record(remote_version(0)),
        base: None,
        origin: Origin::Write(at),
        delta: None,
    };
    assert!(local.receive(&write(Ms(1000)), Ms(3000)).is_doubtful);
    assert_eq!(local.store.peek(&key(), Ms(3000)), None);
    assert!(local.receive(&write(Ms(2999)), Ms(3000)).is_new_key);
}

#[test]
fn late_delete_does_not_let_a_late_write_through() {
    let (local, sent, now) = (local(), Ms(1000), Ms(3000));
    local.store.raise_low_water_mark(key().slot(), Ms(2000).into());
    let (deleted, written) = (remote_version(0), remote_version(1));

    for (operation, version) in
        [(Operation::Delete(key(), Condition::Always), deleted), (put(Condition::Always), written)]
    {
        assert!(matches!(local.apply(&operation, version, sent, now), Err(Refusal::Outdated(_))));
    }
    let replicated =
        |record| Item { key: key(), record, base: None, origin: Origin::Write(sent), delta: None };
    let delete = local.receive(&replicated(Record::Tombstone(Tombstone::for_delete(deleted))), now);
    let write = local.receive(&replicated(record(written)), now);

    assert_eq!((delete.is_doubtful, write.is_doubtful), (false, true));
    assert_eq!(local.store.peek(&key(), now), None);
    assert_eq!(local.store.low_water_mark(), Some(now.into()));
}
