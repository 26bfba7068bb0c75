use std::time::Duration;

use super::*;
use crate::{Database, Entry, Expiry, Filter, Flush, Listing, Position, Scope, Slot, SlotSet, Tombstone};

mod properties;
mod tombstones;

/// Both clocks of a node show this time in these tests. It is more than a day after the first versions, so that entries with them leave
/// no tombstone when they expire.
const NOW: UptimeMs = UptimeMs(100_000_000);

fn store(memory_bytes_max: usize) -> Store {
    Store::new(StoreConfig { memory_bytes_max, value_bytes_max: 16 << 10, hash_seed: 7 })
}

fn key(number: usize) -> Key {
    Key::parse(format!("key-{number}")).unwrap()
}

fn entry(time: u64, bytes: usize) -> Entry {
    Entry {
        value: vec![time as u8; bytes].into(),
        content_type: None,
        version: Version::new(time, 1),
        expiry: None,
    }
}

/// Gives an entry an expiry at `at`. The entry counts as written when its version was stamped.
fn until(at: UptimeMs, entry: Entry) -> Entry {
    let written = UptimeMs(entry.version.unix_ms().0);
    let ttl = Duration::from_millis(at.since(written));
    Entry { expiry: Some(Expiry { at, ..Expiry::of_write(ttl, written) }), ..entry }
}

fn put(store: &Store, number: usize, entry: Entry) -> Put {
    store.put_if_newer(&key(number), Record::Entry(entry), NOW).unwrap()
}

fn peek(store: &Store, number: usize, now: UptimeMs) -> Option<Entry> {
    match store.peek(&key(number), now) {
        Some(Record::Entry(entry)) => Some(entry),
        _ => None,
    }
}

/// A version that was stamped at this millisecond.
fn at(now: UptimeMs) -> Version {
    Version::new(now.0 << 16, 1)
}

fn tombstone(version: Version) -> Record {
    Record::Tombstone(Tombstone::of_delete(version, UptimeMs(version.unix_ms().0)))
}

/// The bytes of the smallest table, which has four buckets. It stays when its only entry goes.
const EMPTY_TABLE: usize = 96;

const STORED: Put = Put::Stored { evicted: Evicted { entries: 0, bytes: 0 }, replaced: false, older: None };

#[test]
fn what_was_put_is_there_until_it_is_removed() {
    let store = store(1 << 20);
    assert_eq!(put(&store, 1, entry(1, 100)), STORED);
    assert_eq!(store.get(&key(1), NOW), Lookup::Hit(entry(1, 100)));
    assert_eq!(store.get(&key(2), NOW), Lookup::Miss);
    assert!(store.remove_version(&key(1), Version::new(1, 1)));
    assert!(!store.remove_version(&key(1), Version::new(1, 1)));
    assert_eq!((store.get(&key(1), NOW), store.len()), (Lookup::Miss, 0));
    assert_eq!(store.bytes(), EMPTY_TABLE);
}

#[test]
fn an_older_or_equal_version_is_stale() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    let held = Version::new(5, 1);
    assert_eq!(put(&store, 1, entry(5, 20)), Put::Stale { held });
    assert_eq!(put(&store, 1, entry(4, 20)), Put::Stale { held });
    assert!(matches!(put(&store, 1, entry(6, 20)), Put::Stored { replaced: true, .. }));
    assert_eq!(peek(&store, 1, NOW), Some(entry(6, 20)));
}

#[test]
fn a_removal_of_a_version_spares_every_other() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    assert!(!store.remove_version(&key(1), Version::new(4, 1)));
    assert!(!store.remove_version(&key(1), Version::new(6, 1)));
    assert!(store.remove_version(&key(1), Version::new(5, 1)));
    assert!(store.is_empty());
}

#[test]
fn an_expired_entry_is_gone_when_it_is_read() {
    let store = store(1 << 20);
    put(&store, 1, until(NOW + 10, entry(1, 10)));
    assert!(matches!(store.get(&key(1), NOW + 9), Lookup::Hit(_)));
    assert_eq!(store.peek(&key(1), NOW + 10), None);
    assert_eq!(store.get(&key(1), NOW + 10), Lookup::Expired);
    assert_eq!((store.get(&key(1), NOW + 10), store.bytes()), (Lookup::Miss, EMPTY_TABLE));
}

#[test]
fn an_expired_entry_was_not_there_to_be_replaced() {
    let store = store(1 << 20);
    put(&store, 1, until(NOW + 1, entry(1, 10)));
    let put = store.put_if_newer(&key(1), Record::Entry(entry(2, 10)), NOW + 1).unwrap();
    assert_eq!(put, STORED);
}

#[test]
fn writes_that_look_at_the_version_do_not_lose_one_another() {
    let store = store(1 << 20);
    let count = |entry: &Entry| u64::from_le_bytes(entry.value[..].try_into().unwrap());
    let add_one = || loop {
        let seen = peek(&store, 1, NOW);
        let next = seen.as_ref().map_or(0, count) + 1;
        let expected = seen.map(|entry| entry.version);
        let version = Version::new(next, 1);
        let new = Entry { value: next.to_le_bytes().to_vec().into(), version, ..entry(0, 0) };
        let decide = |current: Option<Current>| {
            let found = current.map(|current| current.version);
            if found == expected { Ok(()) } else { Err(()) }
        };
        let written = store.put_if(&key(1), Record::Entry(new), NOW, decide);
        if written.unwrap().is_ok() {
            return;
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..500).for_each(|_| add_one()));
        }
    });
    assert_eq!(count(&peek(&store, 1, NOW).unwrap()), 2000);
}

#[test]
fn a_write_that_is_refused_changes_nothing() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    let refused = store.put_if(&key(1), tombstone(at(NOW)), NOW, |current| {
        assert_eq!(current, Some(Current { version: Version::new(5, 1), live: true }));
        Err("no")
    });
    assert_eq!(refused, Ok(Err("no")));
    assert_eq!(peek(&store, 1, NOW), Some(entry(5, 10)));
}

#[test]
fn a_sweep_frees_what_has_expired_and_nothing_else() {
    let store = store(8 << 20);
    for number in 0..1000 {
        put(&store, number, until(NOW + 1 + number as u64, entry(1, 10)));
    }
    put(&store, 1000, entry(1, 10));
    assert_eq!(store.sweep(NOW + 500, 200).entries, 200);
    assert_eq!(store.sweep(NOW + 500, 1000).entries, 300);
    assert_eq!(store.sweep(NOW + 500, 1000).entries, 0);
    assert_eq!(store.len(), 501);
    assert!((500..=1000).all(|number| store.peek(&key(number), NOW).is_some()));
}

#[test]
fn a_new_ttl_replaces_the_old() {
    let store = store(1 << 20);
    put(&store, 1, until(NOW + 10, entry(1, 10)));
    put(&store, 1, until(NOW + 1000, entry(2, 10)));
    put(&store, 2, until(NOW + 10, entry(1, 10)));
    put(&store, 2, entry(2, 10));
    assert_eq!(store.sweep(NOW + 999, 10).entries, 0);
    assert_eq!(store.sweep(NOW + 1000, 10).entries, 1);
    assert_eq!(store.len(), 1);
}

#[test]
fn what_is_too_large_is_refused_and_changes_nothing() {
    let store =
        Store::new(StoreConfig { memory_bytes_max: 8 << 10, value_bytes_max: 16 << 10, hash_seed: 7 });
    put(&store, 1, entry(1, 100));
    let refused = |bytes| store.put_if_newer(&key(1), Record::Entry(entry(2, bytes)), NOW);
    assert_eq!(refused((16 << 10) + 1), Err(StoreError::TooLarge { bytes: 16385, bytes_max: 16384 }));
    assert!(matches!(refused(8 << 10), Err(StoreError::TooLarge { bytes_max: 7776, .. })));
    assert_eq!(peek(&store, 1, NOW), Some(entry(1, 100)));
    assert!(refused(7 << 10).is_ok());
    assert_eq!(store.len(), 1);
}

#[test]
fn a_large_value_is_shared_with_its_readers() {
    let store = store(1 << 20);
    put(&store, 1, entry(1, 16 << 10));
    let (Some(one), Some(other)) = (peek(&store, 1, NOW), peek(&store, 1, NOW)) else { panic!() };
    assert_eq!(one.value.as_ptr(), other.value.as_ptr());
}

#[test]
fn keys_are_listed_by_shard_slot_and_prefix_while_they_can_be_read() {
    let store = store(64 << 20);
    for number in 0..100 {
        put(&store, number, entry(1, 10));
    }
    store.put_if_newer(&key(1), tombstone(at(NOW)), NOW).unwrap();
    put(&store, 2, until(NOW + 1, entry(2, 10)));
    let listed = |prefix: &str, slots: &SlotSet, now| {
        let (mut listing, mut at) = (Listing::new(Position::START, 1000), Some(Position::START));
        while let Some(position) = at {
            let filter = Filter { slots: slots.clone(), ..Scope::new(prefix.as_bytes()).into() };
            at = store.keys_at(position, &filter, now, |slot, key| listing.add(slot, key));
        }
        let mut keys: Vec<Key> = listing.keys().map(|key| Key::from_bytes(key).unwrap()).collect();
        keys.sort_unstable_by(|one, other| one.as_bytes().cmp(other.as_bytes()));
        keys
    };
    let mut all: Vec<Key> = (0..100).filter(|number| *number != 1).map(key).collect();
    all.sort_unstable_by(|one, other| one.as_bytes().cmp(other.as_bytes()));
    assert_eq!(listed("", &SlotSet::full(), NOW), all);
    assert_eq!(listed("", &SlotSet::full(), NOW + 1).len(), 98);
    assert_eq!(listed(&key(7).to_string(), &SlotSet::full(), NOW)[0], key(7));
    assert_eq!(listed("", &[key(7).slot()].into_iter().collect(), NOW), [key(7)]);
}

#[test]
fn a_listing_reads_a_few_thousand_keys_under_one_lock_whatever_a_slot_holds() {
    const KEYS: usize = 100_000;
    let store =
        Store::new(StoreConfig { memory_bytes_max: 96 << 20, value_bytes_max: 8 << 20, hash_seed: 7 });
    assert_eq!(store.shards(), 2);
    // Half of them are in one slot.
    let key = |number| Key::parse(format!("{}{number}", ["", "{tag}"][number % 2])).unwrap();
    for number in 0..KEYS {
        store.put_if_newer(&key(number), Record::Entry(entry(1, 1)), NOW).unwrap();
    }
    let (mut at, mut listed) = (Some(Position::START), Vec::new());
    while let Some(position) = at {
        let before = listed.len();
        let see = |_, key: &[u8]| listed.push(Key::from_bytes(key).unwrap());
        at = store.keys_at(position, &Scope::default().into(), NOW, see);
        assert!(listed.len() - before < 4000);
    }
    let tagged = store.versions(&[Slot::of(b"tag")].into_iter().collect(), NOW);
    let in_slot = (0..KEYS).filter(|number| key(*number).slot() == Slot::of(b"tag"));
    assert_eq!(tagged.len(), in_slot.count(), "a slot is read whole, though it is in many lists");
    listed.sort_unstable_by(|one, other| one.as_bytes().cmp(other.as_bytes()));
    listed.dedup();
    assert_eq!(listed.len(), KEYS);
}

#[test]
fn every_entry_stays_where_it_is_found_while_the_store_grows_and_shrinks() {
    const KEYS: usize = 20_000;
    let store =
        Store::new(StoreConfig { memory_bytes_max: 64 << 20, value_bytes_max: 8 << 20, hash_seed: 7 });
    let mut held = vec![false; KEYS];
    for step in 0..300_000_u64 {
        let random = splitmix::mix(step) as usize;
        // Mostly writes at first, then mostly removals, and so on.
        let (number, is_write) = (random % KEYS, (random >> 32) % 8 < [7, 1][step as usize / 50_000 % 2]);
        if is_write {
            put(&store, number, entry(1, 10));
        } else {
            assert_eq!(store.remove_version(&key(number), Version::new(1, 1)), held[number]);
        }
        held[number] = is_write;
    }
    assert_eq!(store.len(), held.iter().filter(|held| **held).count());
    for (number, held) in held.into_iter().enumerate() {
        assert_eq!(store.peek(&key(number), NOW).is_some(), held, "{number}");
    }
}

#[test]
fn entries_in_use_stay_while_others_are_evicted() {
    let store = store(16 << 20);
    let mut writes = 0;
    let mut fill = |entries: usize, bytes: usize| {
        for _ in 0..entries {
            // Each of the first hundred is read once while a twentieth of the store is replaced.
            let used = writes * 2000 / entries % 100;
            assert!(
                writes < 100 || peek(&store, used, NOW).is_some(),
                "{used} after {writes} of {bytes} bytes"
            );
            store.get(&key(used), NOW);
            put(&store, writes, entry(1, bytes));
            writes += 1;
        }
        assert!(store.bytes() > 15 << 20 && store.bytes() <= 16 << 20, "{}", store.bytes());
    };
    fill(200_000, 100);
    // Now there is room for a thousand.
    fill(4000, 16_000);
    fill(200_000, 100);
}

#[test]
fn the_largest_entries_are_found_in_all_shards() {
    let store = store(64 << 20);
    for number in 0..100 {
        put(&store, number, entry(1, 100 + 10 * number));
    }
    put(&store, 200, until(NOW + 1, entry(2, 10_000)));
    let largest = store.largest(3, NOW + 1);
    assert_eq!(largest, [(key(99), 1090), (key(98), 1080), (key(97), 1070)]);
    assert_eq!(store.largest(1, NOW), [(key(200), 10_000)]);
}

#[test]
fn versions_are_listed_by_slot_deletes_among_them() {
    let store = store(64 << 20);
    assert_eq!(store.shards(), 36);
    for number in 0..900 {
        put(&store, number, entry(1, 10));
    }
    for number in 900..1000 {
        store.put_if_newer(&key(number), tombstone(at(NOW)), NOW).unwrap();
    }
    put(&store, 1000, until(NOW + 1, entry(1, 10)));
    let even: SlotSet = Slot::all().filter(|slot| slot.index().is_multiple_of(2)).collect();
    let listed = store.versions(&even, NOW + 1);
    assert_eq!(listed.len(), (0..1000).filter(|number| even.contains(key(*number).slot())).count());
    for (key, version) in &listed {
        assert!(even.contains(key.slot()));
        assert_eq!(store.peek(key, NOW).unwrap().version(), *version);
    }
    assert!(store.versions(&SlotSet::empty(), NOW).is_empty());
    let parts = store.parts(&even, 300);
    assert_eq!(parts.len(), 4);
    let in_parts: Vec<(Key, Version)> = parts.iter().flat_map(|part| store.versions(part, NOW + 1)).collect();
    assert!(in_parts.len() == listed.len() && in_parts.iter().all(|head| listed.contains(head)));
}

#[test]
fn a_store_has_as_many_shards_as_its_largest_values_allow() {
    let shards = |memory_bytes_max, value_bytes_max| {
        Store::new(StoreConfig { memory_bytes_max, value_bytes_max, hash_seed: 7 }).shards()
    };
    assert_eq!(shards(256 << 20, 8 << 20), 6);
    assert_eq!(shards(256 << 20, 1 << 20), 36);
    assert_eq!(shards(1 << 20, 8 << 20), 1);
    assert_eq!(shards(0, usize::MAX), 1);
}

#[test]
fn small_entries_make_way_for_large_ones_and_so_does_their_table() {
    let store =
        Store::new(StoreConfig { memory_bytes_max: 1 << 20, value_bytes_max: 900 << 10, hash_seed: 7 });
    for number in 0..20_000 {
        put(&store, number, entry(1, 1));
    }
    assert!(store.len() > 5_000);
    put(&store, 0, entry(2, 900 << 10));
    assert!(store.peek(&key(0), NOW).is_some());
    assert!(store.bytes() <= 1 << 20);
}

#[test]
fn while_another_node_may_be_behind_an_eviction_leaves_nothing_older_visible() {
    let store = store(64 << 10);
    let big = |time| Entry { version: at(NOW + time), ..entry(time, 16_000) };
    let fill = |first: usize| {
        for number in first..first + 4 {
            put(&store, number, big(100));
        }
    };
    put(&store, 1, big(50));
    fill(10);
    assert_eq!(store.get(&key(1), NOW), Lookup::Miss);
    store.watch(true);
    put(&store, 1, big(50));
    fill(20);
    assert_eq!(store.get(&key(1), NOW), Lookup::Evicted(at(NOW + 50)));
    assert_eq!(store.peek(&key(1), NOW).map(|record| record.version()), Some(at(NOW + 50)));
    assert_eq!(put(&store, 1, big(49)), Put::Stale { held: at(NOW + 50) });
    assert!(matches!(put(&store, 1, big(50)), Put::Stored { .. }), "another node still had it");
    store.note_evicted(&key(1), at(NOW + 50), NOW);
    assert!(peek(&store, 1, NOW).is_some(), "it is still here");
    store.note_evicted(&key(1), at(NOW + 51), NOW);
    assert_eq!(store.get(&key(1), NOW), Lookup::Evicted(at(NOW + 51)));
}

#[test]
fn no_entry_is_evicted_while_others_have_expired() {
    let store = store(400_000);
    let evicted = |number, entry, now| match store.put_if_newer(&key(number), Record::Entry(entry), now) {
        Ok(Put::Stored { evicted, .. }) => evicted.entries,
        other => panic!("{number}: {other:?}"),
    };
    let brief =
        (1000..).take_while(|number| evicted(*number, until(NOW + 1, entry(1, 100)), NOW) == 0).count();
    assert!(brief > 300, "{brief}");
    (0..100).for_each(|number| assert!(evicted(number, entry(1, 100), NOW) < 2));
    (100..200).for_each(|number| assert_eq!(evicted(number, entry(1, 100), NOW + 1), 0, "{number}"));
    assert!((0..200).all(|number| peek(&store, number, NOW + 1).is_some()));
}

#[test]
fn a_flush_hides_older_records_at_once_and_frees_them_afterwards() {
    let store = store(64 << 20);
    let other = Database::new(1).unwrap().key(b"key-1").unwrap();
    store.put_if_newer(&other, Record::Entry(entry(1, 10)), NOW).unwrap();
    for number in 0..20_000 {
        put(&store, number, entry(1, 10));
    }
    put(&store, 0, entry(3, 10));
    let version = Version::new(2, 1);
    store.flush(&[Flush::new(Database::default().scope(b""), version, NOW)], NOW);
    let check = || {
        assert_eq!(store.get(&key(1), NOW), Lookup::Evicted(version));
        assert_eq!(put(&store, 1, entry(1, 10)), Put::Stale { held: version }, "a late copy stays out");
        assert!([&key(0), &other].iter().all(|key| matches!(store.get(key, NOW), Lookup::Hit(_))));
        assert_eq!(store.versions(&SlotSet::full(), NOW).len(), 2);
    };
    check();
    while store.free_flushed().is_some() {}
    check();
    assert!(store.len() == 2 && store.bytes() < 4096, "{} bytes are left", store.bytes());
}
