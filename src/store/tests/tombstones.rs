//! Tests for tombstones and low-water marks.
//!
//! When the store evicts or drops a record, it raises the slot's *low-water mark* to the time the record was
//! last used. Another node may later send an older copy of that key, and the store then has no version to
//! compare it with. Instead, the store compares times. Each copy carries the time at which it was last known
//! to be up to date, and the store accepts the copy only if that time is after the mark.

use shoal_types::Cause;

use super::*;

#[test]
fn tombstone_rejects_older_versions_and_accepts_newer_ones() {
    let store = store(1 << 20);
    let (deleted, older) = (at(NOW), Entry { version: at(NOW - 1), ..entry(1, 10) });
    put(&store, 1, older.clone());
    for number in [1, 2] {
        delete(&store, number, NOW);
        assert_eq!(store.get(&key(number), NOW), Lookup::Absent);
        assert_eq!(put(&store, number, older.clone()), Put::Stale { held: deleted });
    }
    assert_eq!((store.len(), store.tombstones()), (0, 2));
    let newer = Entry { version: at(NOW + 1), ..entry(1, 10) };
    let replaced = Some(Current { version: deleted, cause: Some(Cause::Deleted) });
    assert_eq!(put(&store, 1, newer.clone()), Put::Stored { evicted: Evicted::default(), replaced });
    assert_eq!(store.get(&key(1), NOW), Lookup::Hit(newer));
    assert!(store.remove_version(&key(2), deleted));
    assert_eq!(store.tombstones(), 0);
}

#[test]
fn expired_entry_still_hides_older_versions() {
    let store = store(1 << 20);
    let [old, new] = [1, 2].map(|ms| Entry { version: at(NOW + ms), ..entry(1, 10) });
    let is_stale = |number| put_at(&store, number, old.clone(), NOW + 20) == Put::Stale { held: new.version };
    for number in 1..=3 {
        put(&store, number, until(NOW + 10, new.clone()));
    }
    assert!(is_stale(1), "not yet freed");
    assert_eq!(store.get(&key(2), NOW + 20), Lookup::Expired);
    assert!(is_stale(2), "freed by a read");
    sweep(&store, NOW + 20);
    assert!(is_stale(3), "freed by a sweep");
    put_at(&store, 4, until(NOW + 10, new.clone()), NOW + 20);
    assert!(is_stale(4), "already expired on arrival");
}

/// Four ways to make the store lose its record of a write. Each function writes or deletes key 0 at `NOW`.
///
/// 1. The key is deleted, and its tombstone is dropped to make room for others.
/// 2. The key is written and then evicted.
/// 3. The key is written with a TTL, expires, and is purged.
/// 4. The key is flushed, and the store drops the flush after `Flush::LIFE_MS`.
const WAYS_TO_FORGET: [fn(&Store); 4] = [
    |store| (0..2000).for_each(|number| _ = delete(store, number, NOW + number as u64)),
    |store| (0..2000).for_each(|number| _ = put_at(store, number, entry(2, 1000), NOW + number as u64)),
    |store| {
        put(store, 0, until(NOW + 1, entry(2, 10)));
        sweep(store, NOW + 1);
        assert!(store.forget_expired((NOW + 1).into(), u64::MAX, 100));
        assert_eq!(store.bytes(), 0);
    },
    |store| {
        store.flush(&[Flush::new(Scope::default(), at(NOW), NOW)], NOW);
        store.tick(NOW + Flush::LIFE_MS);
    },
];

#[test]
fn forgotten_write_rejects_transfers_from_nodes_that_missed_it() {
    for (way, forget) in WAYS_TO_FORGET.into_iter().enumerate() {
        let (store, now) = (store(1 << 20), NOW + Flush::LIFE_MS);
        forget(&store);
        let Held::Nothing { flush: None, low_water_mark } = store.held(&key(0), now) else { panic!("{way}") };
        assert!(low_water_mark >= Some(NOW.into()), "{way}");
        assert_eq!(transfer(&store, 0, entry(1, 10), [NOW, NOW], now), Put::Doubtful, "{way}");
        assert!(
            matches!(transfer(&store, 0, entry(3, 10), [now, NOW + 2000], now), Put::Stored { .. }),
            "{way}"
        );
    }
}

#[test]
fn expirations_do_not_crowd_out_deletes() {
    let store = Store::new(config(1 << 20, 1 << 20));
    (0..100).for_each(|number| _ = delete(&store, number, NOW));
    for number in 100..5000 {
        let now = NOW + number as u64;
        put_at(&store, number, until(now + 1, entry(1, 10)), now);
        sweep(&store, now);
    }
    assert!(store.low_water_mark() > Some((NOW + 4000).into()));
    assert!((0..100).all(|number| store.peek(&key(number), NOW) == Some(tombstone(at(NOW)))));
}

#[test]
fn entries_and_tombstones_do_not_evict_each_other() {
    let store = Store::new(config(1 << 20, 1 << 20));
    put(&store, 0, entry(1, 100));
    (1..20_000).for_each(|number| _ = delete(&store, number, NOW + number as u64));
    assert!(peek(&store, 0, NOW).is_some() && (250..350).contains(&store.tombstones()));
    (20_000..40_000).for_each(|number| _ = put(&store, number, entry(1, 100)));
    assert!(store.len() < 20_000 && store.bytes() <= store.bytes_max());
    assert!(store.peek(&key(19_999), NOW).is_some());
}

#[test]
fn remembered_write_hides_older_versions_and_can_be_restored() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    store.remember(&key(1), Version::new(5, 1), NOW + 7);
    assert_eq!(store.held(&key(1), NOW + 7), Held::Record(Record::Entry(entry(5, 10)), (NOW + 7).into()));
    store.remember(&key(1), Version::new(6, 1), NOW);
    assert_eq!(store.get(&key(1), NOW), Lookup::Miss(Some(Version::new(6, 1))));
    assert_eq!(put(&store, 1, entry(5, 10)), Put::Stale { held: Version::new(6, 1) });
    assert_eq!(put(&store, 1, entry(6, 10)), STORED);
}
