use shoal_types::{Database, Entry, Expiry, Filter, Flush, Listing, Position, Scope};

use super::*;

mod defrag;
mod eviction;
mod properties;
mod tombstones;

/// The current time in these tests.
const NOW: UptimeMs = UptimeMs(100_000_000);

const CLIENT: Source = Source::Client { is_replica_full: false, delayed_since: None };

fn config(memory_bytes_max: usize, value_bytes_max: usize) -> StoreConfig {
    StoreConfig { memory_bytes_max, value_bytes_max, hash_seed: 7, policy: EvictionPolicy::AllKeysLru }
}

fn store(memory_bytes_max: usize) -> Store {
    Store::new(config(memory_bytes_max, 16 << 10))
}

fn key(number: usize) -> Key {
    Key::parse(format!("key-{number}")).unwrap()
}

fn entry(time: u64, bytes: usize) -> Entry {
    Entry {
        value: vec![time as u8; bytes].into(),
        kind: shoal_types::Kind::String,
        content_type: None,
        version: Version::new(time, 1),
        expiry: None,
    }
}

/// Makes an entry expire at `at`.
fn until(at: UptimeMs, entry: Entry) -> Entry {
    Entry { expiry: Some(Expiry { at, unix_time: None }), ..entry }
}

fn put(store: &Store, number: usize, entry: Entry) -> Put {
    put_at(store, number, entry, NOW)
}

fn put_at(store: &Store, number: usize, entry: Entry, now: UptimeMs) -> Put {
    store.put_if_newer(&key(number), &Record::Entry(entry), CLIENT, now).unwrap()
}

fn delete(store: &Store, number: usize, now: UptimeMs) -> Put {
    store.put_if_newer(&key(number), &tombstone(at(now)), CLIENT, now).unwrap()
}

/// Stores an entry copied from another node. The entry was last used at `used_at` and was still up to date at
/// `current_at`.
fn transfer(
    store: &Store,
    number: usize,
    entry: Entry,
    [used_at, current_at]: [UptimeMs; 2],
    now: UptimeMs,
) -> Put {
    let source = Source::Transfer { used_at: used_at.into(), current_at: current_at.into() };
    store.put_if_newer(&key(number), &Record::Entry(entry), source, now).unwrap()
}

/// Frees all expired entries and returns their number.
fn sweep(store: &Store, now: UptimeMs) -> usize {
    assert!(store.sweep(Sweep::All, usize::MAX, now));
    store.tick(now)
}

fn versions(store: &Store, slots: &SlotSet, now: UptimeMs) -> Vec<(Key, Version)> {
    store.summaries(slots, now).into_iter().map(|summary| (summary.key, summary.version)).collect()
}

fn peek(store: &Store, number: usize, now: UptimeMs) -> Option<Entry> {
    match store.peek(&key(number), now) {
        Some(Record::Entry(entry)) => Some(entry),
        _ => None,
    }
}

/// Returns a version whose timestamp is `now`.
fn at(now: UptimeMs) -> Version {
    Version::new(now.0 << 16, 1)
}

fn tombstone(version: Version) -> Record {
    Record::Tombstone(Tombstone::for_delete(version))
}

const STORED: Put = Put::Stored { evicted: Evicted { entries: 0, bytes: 0, idle_ms: 0 }, replaced: None };

#[test]
fn entry_is_readable_until_removed() {
    let store = store(1 << 20);
    assert_eq!(put(&store, 1, entry(1, 100)), STORED);
    assert_eq!(store.get(&key(1), NOW), Lookup::Hit(entry(1, 100)));
    assert_eq!(store.get(&key(2), NOW), Lookup::Absent);
    assert!(store.remove_version(&key(1), Version::new(1, 1)));
    assert!(!store.remove_version(&key(1), Version::new(1, 1)));
    assert_eq!((store.get(&key(1), NOW), store.len()), (Lookup::Absent, 0));
    assert_eq!(store.bytes(), 0);
}

#[test]
fn an_older_or_equal_version_is_stale() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    let held = Version::new(5, 1);
    assert_eq!(put(&store, 1, entry(5, 20)), Put::Stale { held });
    assert_eq!(put(&store, 1, entry(4, 20)), Put::Stale { held });
    assert!(matches!(put(&store, 1, entry(6, 20)), Put::Stored { replaced: Some(_), .. }));
    assert_eq!(peek(&store, 1, NOW), Some(entry(6, 20)));
}

#[test]
fn remove_version_requires_exact_version() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    assert!(!store.remove_version(&key(1), Version::new(4, 1)));
    assert!(!store.remove_version(&key(1), Version::new(6, 1)));
    assert!(store.remove_version(&key(1), Version::new(5, 1)));
    assert!(store.is_empty());
}

#[test]
fn expired_entry_is_removed_on_read() {
    let store = store(1 << 20);
    put(&store, 1, until(NOW + 10, entry(1, 10)));
    assert!(matches!(store.get(&key(1), NOW + 9), Lookup::Hit(_)));
    assert_eq!(peek(&store, 1, NOW + 10), None);
    assert_eq!(store.get(&key(1), NOW + 10), Lookup::Expired);
    assert_eq!((store.get(&key(1), NOW + 10), store.len()), (Lookup::Absent, 0));
}

#[test]
fn concurrent_conditional_writes_lose_no_updates() {
    let store = store(1 << 20);
    let count = |entry: &Entry| u64::from_le_bytes(entry.string().unwrap()[..].try_into().unwrap());
    let add_one = || loop {
        let seen = peek(&store, 1, NOW);
        let next = seen.as_ref().map_or(0, count) + 1;
        let expected = seen.map(|entry| entry.version);
        let version = Version::new(next, 1);
        let new = Entry { value: next.to_le_bytes().to_vec().into(), version, ..entry(0, 0) };
        let precondition = |current: Option<Current>| {
            let found = current.map(|current| current.version);
            if found == expected { Ok(()) } else { Err(()) }
        };
        let written = store.put_if(&key(1), &Record::Entry(new), CLIENT, NOW, precondition);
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
fn rejected_write_leaves_store_unchanged() {
    let store = store(1 << 20);
    put(&store, 1, entry(5, 10));
    let refused = store.put_if(&key(1), &tombstone(at(NOW)), CLIENT, NOW, |current| {
        assert_eq!(current, Some(Current { version: Version::new(5, 1), cause: None }));
        Err("no")
    });
    assert_eq!(refused, Ok(Err("no")));
    assert_eq!(peek(&store, 1, NOW), Some(entry(5, 10)));
}

#[test]
fn sweep_frees_only_expired_entries() {
    let store = store(8 << 20);
    for number in 0..1000 {
        put(&store, number, until(NOW + 1 + number as u64, entry(1, 10)));
    }
    put(&store, 1000, entry(1, 10));
    assert!(!store.sweep(Sweep::All, 200, NOW + 500));
    assert!((1..500).contains(&store.tick(NOW + 500)), "the sweep should stop early");
    sweep(&store, NOW + 500);
    assert_eq!(store.len(), 501);
    assert!((500..=1000).all(|number| peek(&store, number, NOW).is_some()));
}

#[test]
fn dense_sweep_skips_lists_with_few_expired_entries() {
    let store = Store::new(config(8 << 20, 8 << 20));
    for number in 0..1000 {
        put(&store, number, until(NOW + 1000 - number as u64, entry(1, 10)));
    }
    let freed = |now| store.sweep(Sweep::Dense, usize::MAX, now).then(|| store.tick(now));
    assert_eq!([freed(NOW + 10), freed(NOW + 100)], [Some(0), Some(100)]);
}

#[test]
fn a_new_ttl_replaces_the_old() {
    let store = store(1 << 20);
    put(&store, 1, until(NOW + 10, entry(1, 10)));
    put(&store, 1, until(NOW + 1000, entry(2, 10)));
    put(&store, 2, until(NOW + 10, entry(1, 10)));
    put(&store, 2, entry(2, 10));
    assert_eq!(sweep(&store, NOW + 999), 0);
    assert_eq!(sweep(&store, NOW + 1000), 1);
    assert_eq!(store.len(), 1);
}

#[test]
fn oversized_entry_is_rejected_without_changes() {
    let store = Store::new(config(8 << 10, 16 << 10));
    put(&store, 1, entry(1, 100));
    let refused = |bytes| store.put_if_newer(&key(1), &Record::Entry(entry(2, bytes)), CLIENT, NOW);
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
    assert_eq!(one.string().unwrap().as_ptr(), other.string().unwrap().as_ptr());
}

#[test]
fn live_keys_are_listed_by_slot_and_prefix() {
    let store = store(64 << 20);
    for number in 0..100 {
        put(&store, number, entry(1, 10));
    }
    delete(&store, 1, NOW);
    put(&store, 2, until(NOW + 1, entry(2, 10)));
    let listed = |prefix: &str, slots: &SlotSet, now| {
        let (mut listing, mut at) = (Listing::new(Position::START, 1000), Some(Position::START));
        while let Some(position) = at {
            let filter = Filter { slots: slots.clone(), ..Scope::new(prefix.as_bytes()).into() };
            at = store.keys_at((position, None), &filter, now, |position, key| {
                listing.add_at(position, key.into());
            });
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
fn listing_reads_bounded_number_of_keys_per_lock() {
    const KEYS: usize = 100_000;
    let store = Store::new(config(96 << 20, 8 << 20));
    assert_eq!(store.shards(), 2);
    // Half of the keys share one slot.
    let key = |number| Key::parse(format!("{}{number}", ["", "{tag}"][number % 2])).unwrap();
    for number in 0..KEYS {
        store.put_if_newer(&key(number), &Record::Entry(entry(1, 1)), CLIENT, NOW).unwrap();
    }
    let (mut at, mut listed) = (Some(Position::START), Vec::new());
    while let Some(position) = at {
        let before = listed.len();
        let visitor = |_, key: &[u8]| listed.push(Key::from_bytes(key).unwrap());
        at = store.keys_at((position, None), &Scope::default().into(), NOW, visitor);
        assert!(listed.len() - before < 4000);
    }
    let tagged = versions(&store, &[Slot::of(b"tag")].into_iter().collect(), NOW);
    let in_slot = (0..KEYS).filter(|number| key(*number).slot() == Slot::of(b"tag"));
    assert_eq!(tagged.len(), in_slot.count(), "a slot that spans many lists should be read completely");
    listed.sort_unstable_by(|one, other| one.as_bytes().cmp(other.as_bytes()));
    listed.dedup();
    assert_eq!(listed.len(), KEYS);
}

#[test]
fn entries_stay_readable_while_store_grows_and_shrinks() {
    const KEYS: usize = 20_000;
    let store = Store::new(config(64 << 20, 8 << 20));
    let mut held = vec![false; KEYS];
    for step in 0..300_000_u64 {
        let random = splitmix::mix(step) as usize;
        // Alternate between phases of mostly writes and mostly removals.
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
fn versions_are_listed_by_slot_including_tombstones() {
    let store = store(64 << 20);
    assert_eq!(store.shards(), 36);
    for number in 0..900 {
        put(&store, number, entry(1, 10));
    }
    for number in 900..1000 {
        delete(&store, number, NOW);
    }
    put(&store, 1000, until(NOW + 1, entry(1, 10)));
    let even: SlotSet = Slot::all().filter(|slot| slot.index().is_multiple_of(2)).collect();
    let listed = versions(&store, &even, NOW + 1);
    assert_eq!(listed.len(), (0..=1000).filter(|number| even.contains(key(*number).slot())).count());
    for (key, version) in &listed {
        assert!(even.contains(key.slot()));
        assert_eq!(store.peek(key, NOW).unwrap().version(), *version);
    }
    assert!(versions(&store, &SlotSet::empty(), NOW).is_empty());
    let parts = store.parts(&even, 300);
    assert_eq!(parts.len(), 2);
    let in_parts: Vec<(Key, Version)> =
        parts.iter().flat_map(|part| versions(&store, part, NOW + 1)).collect();
    assert!(in_parts.len() == listed.len() && in_parts.iter().all(|head| listed.contains(head)));
}

#[test]
fn shard_count_depends_on_max_value_size() {
    let shards =
        |memory_bytes_max, value_bytes_max| Store::new(config(memory_bytes_max, value_bytes_max)).shards();
    assert_eq!(shards(256 << 20, 8 << 20), 6);
    assert_eq!(shards(256 << 20, 1 << 20), 36);
    assert_eq!(shards(1 << 20, 8 << 20), 1);
    assert_eq!(shards(0, usize::MAX), 1);
}

#[test]
fn large_entry_evicts_small_entries_and_shrinks_their_table() {
    let store = Store::new(config(1 << 20, 900 << 10));
    for number in 0..20_000 {
        put(&store, number, entry(1, 1));
    }
    assert!(store.len() > 5_000);
    put(&store, 0, entry(2, 900 << 10));
    assert!(store.peek(&key(0), NOW).is_some());
    assert!(store.bytes() <= 1 << 20);
}

#[test]
fn flush_hides_records_immediately_and_frees_them_later() {
    let store = store(64 << 20);
    let other = Database::new(1).unwrap().key(b"key-1").unwrap();
    store.put_if_newer(&other, &Record::Entry(entry(1, 10)), CLIENT, NOW).unwrap();
    for number in 0..20_000 {
        put(&store, number, entry(1, 10));
    }
    put(&store, 0, entry(3, 10));
    let version = Version::new(2, 1);
    store.flush(&[Flush::new(Database::default().scope(b""), version, NOW)], NOW);
    let check = || {
        assert_eq!(store.get(&key(1), NOW), Lookup::Absent);
        assert_eq!(
            put(&store, 1, entry(1, 10)),
            Put::Stale { held: version },
            "a delayed replicated write should be rejected"
        );
        assert!([&key(0), &other].iter().all(|key| matches!(store.get(key, NOW), Lookup::Hit(_))));
        assert_eq!(versions(&store, &SlotSet::full(), NOW).len(), 2);
    };
    let count = |database| Some(store.count(database, &SlotSet::full())?.into_iter().sum::<u32>());
    check();
    assert_eq!(count(Database::default()), None, "the counters still include flushed entries");
    while store.free_flushed().is_some() {}
    check();
    assert_eq!([0, 1, 2].map(|number| count(Database::new(number).unwrap())), [Some(1), Some(1), Some(0)]);
    assert!(store.len() == 2 && store.bytes() < 4096, "{} bytes are still in use", store.bytes());
}
