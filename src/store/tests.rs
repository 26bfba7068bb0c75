use std::assert_matches;

use shoal_types::{Database, Demand, Expiry, Filter, Listing, Position, Scope, SlotSet, Version};

use super::*;

mod capacity;
mod defrag;
mod eviction;
mod flush;
mod policy;
mod properties;

/// The current time in these tests.
const NOW: UptimeMs = UptimeMs(100_000_000);

fn config(memory_bytes_max: usize, value_bytes_max: usize) -> StoreConfig {
    StoreConfig {
        memory_bytes_max,
        value_bytes_max,
        hash_seed: 7,
        policy: EvictionPolicy::AllKeysLru,
    }
}

fn store(memory_bytes_max: usize) -> Store {
    Store::new(config(memory_bytes_max, 16 << 10))
}

fn key(number: usize) -> Key {
    Key::parse(format!("key-{number}")).unwrap()
}

/// Returns one of many keys that share a slot.
fn tagged(number: usize) -> Key {
    Key::parse(format!("{{tag}}{number}")).unwrap()
}

pub(crate) fn entry(time: u64, bytes: usize) -> Entry {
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
    Entry {
        expiry: Some(Expiry {
            at,
            unix_time: None,
        }),
        ..entry
    }
}

/// Makes the store the primary of all slots.
fn primary(store: Store) -> Store {
    for slot in Slot::all() {
        store.lock(store.shard_of(slot)).set_primary(slot, true);
    }
    store
}

fn shard<'a>(store: &'a Store, key: &Key) -> ShardGuard<'a> {
    store.lock(store.shard_of(key.slot()))
}

fn put(store: &Store, number: usize, entry: &Entry) {
    put_at(store, number, entry, NOW);
}

fn put_at(store: &Store, number: usize, entry: &Entry, now: UptimeMs) {
    put_key(store, &key(number), entry, now);
}

fn put_key(store: &Store, key: &Key, entry: &Entry, now: UptimeMs) {
    shard(store, key).put(key, entry, false, now.into(), now);
    store.finish_writes(now, drop);
}

/// Why a write is refused.
#[derive(Debug, PartialEq)]
enum Refused {
    TooLarge(StoreError),
    OutOfMemory,
}

/// Checks a client's writes as their primary does. Returns whether they need any room.
fn check(store: &Store, writes: &[(Key, Option<Entry>)]) -> Result<bool, Refused> {
    let shard = shard(store, &writes[0].0);
    let growth = shard.growth(writes.iter().map(|(key, entry)| (key, entry.as_ref())));
    let demand = Demand {
        bytes: growth.map_err(Refused::TooLarge)?.needed_bytes(),
        removes: writes.iter().any(|(_, entry)| entry.is_none()),
    };
    if shard.room().admits(demand) {
        Ok(demand.bytes > 0)
    } else {
        Err(Refused::OutOfMemory)
    }
}

/// Checks and puts a client's write. Returns whether it needs any room.
fn write(store: &Store, number: usize, entry: &Entry) -> Result<bool, Refused> {
    let grows = check(store, &[(key(number), Some(entry.clone()))])?;
    put(store, number, entry);
    Ok(grows)
}

/// Returns whether other primaries refuse all writes that grow.
fn is_overfull(store: &Store) -> bool {
    store.lock(0).room_for_records().bytes == 0
}

fn delete(store: &Store, number: usize, now: UptimeMs) {
    shard(store, &key(number)).remove(&key(number), now);
}

fn get(store: &Store, key: &Key, now: UptimeMs) -> Option<Entry> {
    shard(store, key).get(key, now).map(|(entry, _)| entry)
}

fn peek(store: &Store, number: usize, now: UptimeMs) -> Option<Entry> {
    shard(store, &key(number)).peek(&key(number), now)
}

/// Sweeps until no list is due, and returns the number of expirations.
fn sweep(store: &Store, sweep: Sweep, now: UptimeMs) -> usize {
    for shard in 0..store.shards() {
        while store.lock(shard).sweep(sweep, now).is_some() {}
    }
    store.take_statistics().expirations
}

fn dropped(store: &Store) -> Vec<(Key, DropReason)> {
    let mut dropped = Vec::new();
    for mut shard in (0..store.shards()).map(|shard| store.lock(shard)) {
        while shard.has_deferred() {
            shard.recall_some();
        }
        shard.take_dropped(&mut dropped);
    }
    dropped
        .into_iter()
        .map(|Dropped { key, reason, .. }| (key, reason))
        .collect()
}

/// Returns all pages of a slot.
fn listed(store: &Store, slot: Slot, now: UptimeMs) -> Vec<Listed> {
    let mut listed = Vec::new();
    let mut at = Position::first_of(slot.index());
    while let Some(from) = at {
        let (page, next) = store.lock(store.shard_of(slot)).page(from, now);
        listed.extend(page);
        at = next;
    }
    listed
}

#[test]
fn entry_is_readable_until_removed() {
    let store = store(1 << 20);
    put(&store, 1, &entry(1, 100));
    assert_eq!(get(&store, &key(1), NOW), Some(entry(1, 100)));
    assert_eq!(get(&store, &key(2), NOW), None);
    delete(&store, 1, NOW);
    assert_eq!(
        (get(&store, &key(1), NOW), store.len(), store.bytes()),
        (None, 0, 0)
    );
}

#[test]
fn last_put_wins_whatever_its_version() {
    let store = store(1 << 20);
    put(&store, 1, &entry(5, 10));
    put(&store, 1, &entry(4, 20));
    assert_eq!(
        shard(&store, &key(1)).version(&key(1), NOW),
        Some(Version::new(4, 1))
    );
}

#[test]
fn replicated_evictions_and_expirations_are_counted_but_not_reported() {
    let store = store(64 << 10);
    for number in 0..3 {
        put(&store, number, &until(NOW + 10, entry(1, 10)));
    }
    delete(&store, 0, NOW);
    delete(&store, 1, NOW + 10);
    store.lock(0).evict(&key(2), NOW + 7);
    let Statistics {
        evicted,
        expirations,
        ..
    } = store.take_statistics();
    assert_eq!((evicted.entries, evicted.idle_ms, expirations), (1, 7, 1));
    assert_eq!(
        (dropped(&store), store.take_statistics()),
        Default::default()
    );
}

#[test]
fn expired_entry_is_removed_on_read() {
    let store = primary(store(64 << 10));
    for number in 0..2 {
        put(&store, number, &until(NOW + 10, entry(1, 10)));
    }
    assert!(get(&store, &key(0), NOW + 9).is_some());
    assert_eq!(
        (
            get(&store, &key(0), NOW + 10),
            peek(&store, 1, NOW + 10),
            store.len()
        ),
        (None, None, 0)
    );
    assert_eq!(
        dropped(&store),
        [0, 1].map(|number| (key(number), DropReason::Expired))
    );
}

#[test]
fn expired_entry_waits_for_its_primary_without_repeated_scans() {
    let store = store(64 << 10);
    put(&store, 1, &until(NOW, entry(1, 10)));
    assert_eq!(
        (get(&store, &key(1), NOW), peek(&store, 1, NOW)),
        (None, None)
    );
    let scans = (0..2000)
        .filter_map(|ms| store.lock(0).sweep(Sweep::All, NOW + ms))
        .count();
    assert_eq!(
        (scans, store.lock(0).base(&key(1))),
        (1, Some(until(NOW, entry(1, 10))))
    );
    assert_eq!(sweep(&store, Sweep::All, NOW + 2000), 1);
    assert_eq!(dropped(&store), [(key(1), DropReason::Expired)]);
}

#[test]
fn oversized_put_drops_the_key() {
    let store = store(1 << 20);
    put(&store, 1, &entry(1, 10));
    put_at(&store, 1, &entry(2, 1 << 20), NOW + 5);
    assert_eq!(
        (store.len(), dropped(&store)),
        (0, vec![(key(1), DropReason::TooLarge)])
    );
}

#[test]
fn sweep_frees_only_expired_entries() {
    let store = primary(store(8 << 20));
    for number in 0..1000 {
        put(
            &store,
            number,
            &until(NOW + 1 + number as u64, entry(1, 10)),
        );
    }
    put(&store, 1000, &entry(1, 10));
    sweep(&store, Sweep::All, NOW + 500);
    assert_eq!(store.len(), 501);
    assert!((500..=1000).all(|number| peek(&store, number, NOW).is_some()));
}

#[test]
fn dense_sweep_skips_lists_with_few_expired_entries() {
    let store = primary(Store::new(config(8 << 20, 8 << 20)));
    for number in 0..1000 {
        put(
            &store,
            number,
            &until(NOW + 1000 - number as u64, entry(1, 10)),
        );
    }
    let freed = |now| sweep(&store, Sweep::Dense, now);
    assert_eq!([freed(NOW + 10), freed(NOW + 100)], [0, 100]);
}

#[test]
fn a_new_ttl_replaces_the_old() {
    let store = primary(store(1 << 20));
    put(&store, 1, &until(NOW + 10, entry(1, 10)));
    put(&store, 1, &until(NOW + 1000, entry(2, 10)));
    put(&store, 2, &until(NOW + 10, entry(1, 10)));
    put(&store, 2, &entry(2, 10));
    assert_eq!(sweep(&store, Sweep::All, NOW + 999), 0);
    assert_eq!(sweep(&store, Sweep::All, NOW + 1000), 1);
    assert_eq!(store.len(), 1);
}

#[test]
fn oversized_entry_is_rejected_without_changes() {
    let store = Store::new(config(8 << 10, 16 << 10));
    put(&store, 1, &entry(1, 100));
    let refused = |bytes| write(&store, 1, &entry(2, bytes));
    assert_eq!(
        refused((16 << 10) + 1),
        Err(Refused::TooLarge(StoreError {
            bytes: 16385,
            bytes_max: 16384
        }))
    );
    assert_matches!(
        refused(8 << 10),
        Err(Refused::TooLarge(StoreError {
            bytes_max: 8032,
            ..
        }))
    );
    assert_eq!(refused(7 << 10), Err(Refused::OutOfMemory));
    assert_eq!(peek(&store, 1, NOW), Some(entry(1, 100)));
    assert!(refused(6 << 10).is_ok());
    assert_eq!(store.len(), 1);
}

#[test]
fn a_large_value_is_shared_with_its_readers() {
    let store = store(1 << 20);
    put(&store, 1, &entry(1, 16 << 10));
    let (Some(one), Some(other)) = (peek(&store, 1, NOW), peek(&store, 1, NOW)) else {
        panic!()
    };
    assert_eq!(
        one.string().unwrap().as_ptr(),
        other.string().unwrap().as_ptr()
    );
}

#[test]
fn live_keys_are_listed_by_slot_and_prefix() {
    let store = store(64 << 20);
    for number in 0..100 {
        put(&store, number, &entry(1, 10));
    }
    delete(&store, 1, NOW);
    put(&store, 2, &until(NOW + 1, entry(2, 10)));

    let listed = |prefix: &str, slots: &SlotSet, now| {
        let (mut listing, mut at) = (Listing::new(Position::START, 1000), Some(Position::START));
        while let Some(position) = at {
            let filter = Filter {
                slots: slots.clone(),
                ..Scope::new(prefix.as_bytes()).into()
            };
            at = store.keys_at((position, None), &filter, now, |position, key| {
                listing.add_at(position, key.into());
            });
        }
        let mut keys: Vec<Key> = listing
            .keys()
            .map(|key| Key::from_bytes(key).unwrap())
            .collect();
        keys.sort_unstable_by(|one, other| one.as_bytes().cmp(other.as_bytes()));
        keys
    };

    let mut all: Vec<Key> = (0..100).filter(|number| *number != 1).map(key).collect();
    all.sort_unstable_by(|one, other| one.as_bytes().cmp(other.as_bytes()));
    assert_eq!(listed("", &SlotSet::full(), NOW), all);
    assert_eq!(listed("", &SlotSet::full(), NOW + 1).len(), 98);
    assert_eq!(
        listed(&key(7).to_string(), &SlotSet::full(), NOW)[0],
        key(7)
    );
    assert_eq!(
        listed("", &[key(7).slot()].into_iter().collect(), NOW),
        [key(7)]
    );
}

#[test]
fn listing_reads_bounded_number_of_keys_per_lock() {
    const KEYS: usize = 100_000;
    let store = Store::new(config(96 << 20, 8 << 20));
    assert_eq!(store.shards(), 2);

    // Half of the keys share one slot.
    let key = |number| Key::parse(format!("{}{number}", ["", "{tag}"][number % 2])).unwrap();
    for number in 0..KEYS {
        put_key(&store, &key(number), &entry(1, 1), NOW);
    }

    let (mut at, mut listed) = (Some(Position::START), Vec::new());
    while let Some(position) = at {
        let before = listed.len();
        let visitor = |_, key: &[u8]| listed.push(Key::from_bytes(key).unwrap());
        at = store.keys_at((position, None), &Scope::default().into(), NOW, visitor);
        assert!(listed.len() - before < 4000);
    }

    let tagged = self::listed(&store, Slot::of(b"tag"), NOW);
    let in_slot = (0..KEYS).filter(|number| key(*number).slot() == Slot::of(b"tag"));
    assert_eq!(
        tagged.len(),
        in_slot.count(),
        "a slot that spans many lists should be read completely"
    );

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
        let (number, is_write) = (
            random % KEYS,
            (random >> 32) % 8 < [7, 1][step as usize / 50_000 % 2],
        );
        if is_write {
            put(&store, number, &entry(1, 10));
        } else {
            assert_eq!(peek(&store, number, NOW).is_some(), held[number]);
            delete(&store, number, NOW);
        }
        held[number] = is_write;
    }

    assert_eq!(store.len(), held.iter().filter(|held| **held).count());
    for (number, held) in held.into_iter().enumerate() {
        assert_eq!(peek(&store, number, NOW).is_some(), held, "{number}");
    }
}

#[test]
fn the_largest_entries_are_found_in_all_shards() {
    let store = store(64 << 20);
    for number in 0..100 {
        put(&store, number, &entry(1, 2000 * number));
    }
    put(&store, 200, &until(NOW + 1, entry(2, 300_000)));
    let largest = store.largest(3, NOW + 1);
    let sized = |number| {
        (
            key(number),
            memory_of(&key(number), &entry(1, 2000 * number)),
        )
    };
    assert_eq!(largest[0], sized(99));
    assert_eq!(largest[2].1, sized(97).1);
    assert_eq!(store.largest(1, NOW)[0].0, key(200));
}

#[test]
fn pages_list_the_live_entries_of_their_slot() {
    let store = store(64 << 20);
    for number in 0..1000 {
        put(&store, number, &entry(1, 10));
    }
    put(&store, 1000, &until(NOW, entry(1, 10)));
    let mut count = 0;
    for slot in Slot::all() {
        assert!(store.slots_of(store.shard_of(slot)).contains(&slot.index()));
        let listed = listed(&store, slot, NOW);
        assert!(listed.iter().all(|listed| listed.key.slot() == slot));
        count += listed.len();
    }
    assert_eq!(count, 1000);
}

#[test]
fn shard_count_depends_on_max_value_size() {
    let shards = |memory_bytes_max, value_bytes_max| {
        Store::new(config(memory_bytes_max, value_bytes_max)).shards()
    };
    assert_eq!(shards(256 << 20, 8 << 20), 6);
    assert_eq!(shards(256 << 20, 1 << 20), 36);
    assert_eq!(shards(1 << 20, 8 << 20), 1);
    assert_eq!(shards(0, usize::MAX), 1);
}

#[test]
fn large_entry_evicts_small_entries_and_shrinks_their_table() {
    let store = Store::new(config(1 << 20, 900 << 10));
    for number in 0..20_000 {
        put(&store, number, &entry(1, 1));
    }
    assert!(store.len() > 5_000);
    put(&store, 0, &entry(2, 900 << 10));
    assert!(peek(&store, 0, NOW).is_some());
    assert!(store.bytes() <= 1 << 20);
}

#[test]
fn entries_whose_cost_fits_in_the_free_memory_evict_nothing() {
    let list = shoal_types::packed::from_iter([&[7; 100][..]; 6000]);
    let list = Entry {
        kind: shoal_types::Kind::List,
        value: list.into(),
        ..entry(1, 0)
    };
    for entry in [entry(1, 10), entry(1, 5000), list] {
        let store = Store::new(config(4 << 20, 4 << 20));
        let count = store.lock(0).free_bytes() / cost_of(&key(99_999), &entry);
        for number in 0..count {
            put(&store, number, &entry);
        }
        assert_eq!(store.len(), count);
        assert!(store.lock(0).free_bytes() < 1 << 20);
    }
}
