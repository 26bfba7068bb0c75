//! Tests for eviction order and eviction policies. Also tests the queue of recently read keys, which a node
//! reports to the other replicas.

use super::*;

/// Returns a full store and the number of keys written to it. The store has a single shard (lock stripe),
/// which contains many LRU lists. Key `n` was written `n` milliseconds after [`NOW`].
fn full() -> (Store, usize) {
    let store = Store::new(config(4 << 20, 4 << 20));
    (0..30_000).for_each(|number| _ = put_at(&store, number, entry(1, 100), NOW + number as u64));
    assert!((15_000..25_000).contains(&store.len()));
    (store, 30_000)
}

fn holds(store: &Store, mut numbers: std::ops::Range<usize>) -> bool {
    numbers.all(|number| peek(store, number, NOW).is_some())
}

fn offer(number: usize, used_at: UptimeMs) -> Summary {
    Summary { key: key(number), version: Version::new(1, 1), used_at: used_at.into(), is_live: true }
}

#[test]
fn store_follows_its_budget_down_and_up() {
    let (store, now) = (Store::new(config(4 << 20, 1000)), NOW + 60_000);
    let fill = |numbers: std::ops::Range<usize>| {
        numbers.for_each(|number| _ = put_at(&store, number, entry(1, 100), NOW + number as u64));
    };
    fill(0..30_000);
    let before = store.len();
    store.set_bytes_max(2 << 20);
    let evicted: usize = std::iter::from_fn(|| store.resize(now)).map(|evicted| evicted.entries).sum();
    assert!(store.bytes() <= 2 << 20 && evicted == before - store.len() && holds(&store, 27_000..30_000));
    store.set_bytes_max(8 << 20);
    while store.resize(now).is_some() {}
    fill(30_000..60_000);
    assert!(store.bytes() > 5 << 20, "{}", store.bytes());
}

#[test]
fn buffers_beyond_their_allowance_displace_the_oldest_entries() {
    const MIB: usize = 1 << 20;
    let (store, now) = (Store::new(config(4 * MIB, 100_000)), NOW + 30_000);
    let fill = |numbers: std::ops::Range<usize>| {
        numbers.for_each(|number| _ = put_at(&store, number, entry(1, 100), NOW + number as u64));
    };
    fill(0..30_000);
    let before = store.len();
    store.set_buffer_limits(BufferLimits { allowance_bytes: MIB, ..BufferLimits::default() });
    store.resize_buffer(0, MIB, now);
    assert_eq!(store.len(), before);
    store.resize_buffer(MIB, 3 * MIB, now);
    assert!(store.bytes() <= 2 * MIB && holds(&store, 25_000..30_000));
    assert_eq!(store.take_buffer_evictions().entries, before - store.len());
    fill(30_000..60_000);
    assert!(store.bytes() <= 2 * MIB, "writes should not take the memory back");
    store.resize_buffer(3 * MIB, 100 * MIB, now + 30_000);
    assert!(holds(&store, 59_000..60_000), "a burst should not empty the store");
    store.resize_buffer(100 * MIB, 0, now + 30_000);
    fill(60_000..90_000);
    assert!(store.bytes() > 3 * MIB, "{}", store.bytes());
}

#[test]
fn full_store_evicts_before_it_copies_a_large_value() {
    let (store, keys) = full();
    store.set_buffer_limits(BufferLimits::default());
    put_at(&store, keys, entry(1, 1 << 20), NOW + keys as u64);
    assert!(store.take_buffer_evictions().bytes > 1 << 19 && store.bytes() > 7 << 19);
}

#[test]
fn recently_used_entries_survive_eviction() {
    let store = store(16 << 20);
    let mut writes = 0;
    let mut fill = |entries: usize, bytes: usize| {
        for _ in 0..entries {
            // Read the first 100 keys in rotation, often enough to keep them from being evicted.
            let (used, now) = (writes * 2000 / entries % 100, NOW + writes as u64);
            let is_hit = matches!(store.get(&key(used), now), Lookup::Hit(_));
            assert!(writes < 100 || is_hit, "key {used} was evicted after {writes} writes of {bytes} bytes");
            put_at(&store, writes, entry(1, bytes), now);
            writes += 1;
        }
        assert!(store.bytes() > 15 << 20 && store.bytes() <= 16 << 20, "{}", store.bytes());
    };
    fill(200_000, 100);
    // Switch to large entries. The store can hold only about 1000 of them.
    fill(4000, 16_000);
    fill(200_000, 100);
}

#[test]
fn hot_keys_of_one_hash_tag_outlive_the_cold_keys_in_their_list() {
    let store = Store::new(config(4 << 20, 4 << 20));
    let tagged = |number: usize| Key::parse(format!("{{tag}}{number}")).unwrap();
    for number in 0..100_000 {
        let now = NOW + number as u64;
        let new = if number < 3000 || number % 2000 == 0 { tagged(number) } else { key(number) };
        store.put_if_newer(&new, &Record::Entry(entry(1, 100)), CLIENT, now).unwrap();
        assert!(matches!(store.get(&tagged(number % 3000), now), Lookup::Hit(_)), "{number}");
    }
}

#[test]
fn transferred_entries_are_evicted_by_the_time_of_their_last_use() {
    let (store, written) = full();
    let now = NOW + written as u64;
    let send = |number, used_at| transfer(&store, number, entry(1, 100), [used_at, now], now);
    assert_eq!(send(100_000, NOW), Put::TooOld);
    assert!(!store.consider(&offer(100_000, NOW), false, now));
    // Transfer 40,000 entries, about twice the store's capacity: 1,000 that were used recently, then 39,000
    // that were not.
    (100_000..101_000).for_each(|number| _ = send(number, NOW + 28_000));
    (101_000..140_000).for_each(|number| _ = send(number, NOW + 20_000 + number as u64 % 1000));
    assert!(holds(&store, 22_000..written) && holds(&store, 100_000..101_000));
    (200_000..208_000).for_each(|number| _ = put_at(&store, number, entry(1, 100), now));
    assert!(holds(&store, 27_000..written) && holds(&store, 100_000..101_000));
}

#[test]
fn offer_renews_a_held_entry_and_restores_an_evicted_one() {
    let (store, written) = full();
    let now = NOW + written as u64;
    assert!(store.consider(&offer(0, now), false, now) && !store.consider(&offer(0, now), true, now));
    for (number, used_at) in [(16_000, now), (16_001, now - 1000)] {
        assert!(!store.consider(&offer(number, used_at), false, now));
    }
    (200_000..210_000).for_each(|number| _ = put_at(&store, number, entry(1, 100), now));
    assert!(holds(&store, 16_000..16_002) && !holds(&store, 16_002..16_003));
}

#[test]
fn read_is_reported_about_eight_times_per_turnover() {
    let (store, written) = full();
    let (hot, mut reports) = (written - 1, 0);
    for number in 100_000..100_000 + store.len() {
        let now = NOW + written as u64;
        put_at(&store, number, entry(1, 100), now);
        assert!(matches!(store.get(&key(hot), now), Lookup::Hit(_)));
        reports += store.take_reads().len();
    }
    assert!((6..=9).contains(&reports), "{reports}");
}

#[test]
fn reads_beyond_the_queue_limit_are_reported_later() {
    let (store, written) = full();
    let (later, mut reported) = (NOW + 1_000_000, Vec::new());
    store.tick(later);
    for _ in 0..3 {
        (0..written).for_each(|number| _ = store.get(&key(number), later));
        reported.push(store.take_reads().len());
    }
    assert!(reported[0] < store.len() && reported[2] == 0, "{reported:?}");
    assert_eq!(reported[0] + reported[1], store.len());
}

#[test]
fn miss_is_final_only_in_slots_without_evictions() {
    let store = store(64 << 10);
    (0..10).for_each(|number| _ = put_at(&store, number, entry(1, 16_000), NOW + number as u64));
    assert_eq!([0, 100].map(|number| store.get(&key(number), NOW)), [Lookup::Miss(None), Lookup::Absent]);
}

#[test]
fn expired_entries_are_freed_before_live_ones_are_evicted() {
    let store = store(400_000);
    (0..100).for_each(|number| _ = put(&store, number, entry(1, 100)));
    (1000..2400).for_each(|number| _ = put_at(&store, number, until(NOW + 2, entry(1, 100)), NOW + 1));
    (100..1000).for_each(|number| _ = put_at(&store, number, entry(1, 100), NOW + 2));
    assert!(holds(&store, 0..1000));
}

fn volatile() -> Store {
    Store::new(StoreConfig { policy: EvictionPolicy::VolatileLru, ..config(1 << 20, 1 << 20) })
}

#[test]
fn volatile_lru_evicts_only_entries_with_a_ttl() {
    let store = volatile();
    (0..1000).for_each(|number| _ = put(&store, number, entry(1, 100)));
    (1000..20_000).for_each(|number| _ = put_at(&store, number, until(NOW + 99, entry(1, 100)), NOW + 1));
    assert!(holds(&store, 0..1000) && !holds(&store, 1000..1001) && store.bytes() <= store.bytes_max());
}

#[test]
fn full_volatile_store_rejects_growth_and_never_evicts_protected_entries() {
    let store = volatile();
    let write = |number, entry, source| store.put_if_newer(&key(number), &Record::Entry(entry), source, NOW);
    let stored = (0..).take_while(|number| write(*number, entry(1, 100), CLIENT).is_ok()).count();
    assert_eq!(write(0, entry(2, 5000), CLIENT), Err(StoreError::OutOfMemory));
    assert_eq!(peek(&store, 0, NOW), Some(entry(1, 100)));
    assert!(
        write(0, entry(2, 100), CLIENT).is_ok() && write(1, until(NOW + 9, entry(2, 100)), CLIENT).is_ok()
    );
    assert!(write(1, entry(3, 100), CLIENT).is_ok());
    let replicated =
        (stored..).take_while(|number| write(*number, entry(1, 100), Source::Replica) != Ok(Put::Dropped));
    let replicated = replicated.count();
    assert!(replicated > stored / 32, "writes that other owners have accepted should still fit");
    assert!(holds(&store, 0..stored + replicated) && store.bytes() <= store.bytes_max());
    assert_eq!(store.full_slots(), SlotSet::full());
    (0..1000).for_each(|number| _ = delete(&store, number, NOW));
    assert!(store.full_slots().is_empty() && write(100_000, entry(1, 100), CLIENT).is_ok());
    let is_replica_full = true;
    assert_eq!(
        write(100_001, entry(1, 100), Source::Client { is_replica_full, delayed_since: None }),
        Err(StoreError::OutOfMemory)
    );
}

#[test]
fn protected_entries_leave_room_for_buffers() {
    let store = volatile();
    store.set_buffer_limits(BufferLimits {
        evictable_bytes: store.bytes_max() / 2,
        ..BufferLimits::default()
    });
    let write = |number| store.put_if_newer(&key(number), &Record::Entry(entry(1, 100)), CLIENT, NOW);
    let stored = (0..).take_while(|number| write(*number).is_ok()).count();
    assert!((40..50).contains(&(store.bytes() * 100 / store.bytes_max())), "{stored} entries");
}

#[test]
fn protected_entries_over_a_reduced_budget_survive_overwrites() {
    let store = volatile();
    let write = |number, entry, source| store.put_if_newer(&key(number), &Record::Entry(entry), source, NOW);
    let stored = (0..).take_while(|number| write(*number, entry(1, 100), CLIENT).is_ok()).count();
    store.set_buffer_limits(BufferLimits {
        evictable_bytes: store.bytes_max() / 2,
        ..BufferLimits::default()
    });
    for (number, source) in [(0, CLIENT), (1, Source::Replica)] {
        assert!(matches!(write(number, entry(2, 10), source), Ok(Put::Stored { .. })));
    }
    store.revert(&key(1), entry(2, 10).version, Some(&Record::Entry(entry(1, 100))), NOW);
    assert_eq!(write(2, entry(2, 5000), CLIENT), Err(StoreError::OutOfMemory));
    assert!(holds(&store, 0..stored));
}
