//! Tests for eviction order, eviction policies, and the reads that a node reports to the other
//! replicas.

use super::*;

/// Returns a full store and the number of keys written to it. The store has a single shard (lock
/// stripe), which contains many LRU lists. Key `n` was written `n` milliseconds after [`NOW`].
fn full() -> (Store, usize) {
    let store = Store::new(config(4 << 20, 4 << 20));
    for number in 0..30_000 {
        put_at(&store, number, &entry(1, 100), NOW + number as u64);
    }
    assert!((15_000..25_000).contains(&store.len()));
    (store, 30_000)
}

fn holds(store: &Store, mut numbers: Range<usize>) -> bool {
    numbers.all(|number| peek(store, number, NOW).is_some())
}

#[test]
fn store_follows_its_budget_down_and_up() {
    let (store, now) = (Store::new(config(4 << 20, 1000)), NOW + 60_000);
    let fill = |numbers: Range<usize>| {
        for number in numbers {
            put_at(&store, number, &entry(1, 100), NOW + number as u64);
        }
    };
    fill(0..30_000);
    let before = store.len();
    store.take_statistics();
    store.set_bytes_max(2 << 20);
    while store.resize(now) {}
    let evicted = store.take_statistics().evicted.entries;
    assert!(
        store.bytes() <= 2 << 20
            && evicted == before - store.len()
            && holds(&store, 27_000..30_000)
    );
    store.set_bytes_max(8 << 20);
    while store.resize(now) {}
    fill(30_000..60_000);
    assert!(store.bytes() > 5 << 20, "{}", store.bytes());
}

#[test]
fn buffers_beyond_their_allowance_displace_the_oldest_entries() {
    const MIB: usize = 1 << 20;
    let (store, now) = (Store::new(config(4 * MIB, 100_000)), NOW + 30_000);
    let fill = |numbers: Range<usize>| {
        for number in numbers {
            put_at(&store, number, &entry(1, 100), NOW + number as u64);
        }
    };

    fill(0..30_000);
    let before = store.len();
    store.take_statistics();

    store.set_buffer_limits(BufferLimits {
        allowance_bytes: MIB,
        ..BufferLimits::default()
    });
    store.resize_buffer(0, MIB, now);
    assert_eq!(store.len(), before);

    store.resize_buffer(MIB, 3 * MIB, now);
    assert!(store.bytes() <= 2 * MIB && holds(&store, 25_000..30_000));
    assert_eq!(
        store.take_statistics().evicted.entries,
        before - store.len()
    );

    fill(30_000..60_000);
    assert!(
        store.bytes() <= 2 * MIB,
        "writes should not take the memory back"
    );

    store.resize_buffer(3 * MIB, 100 * MIB, now + 30_000);
    assert!(
        holds(&store, 59_000..60_000),
        "a burst should not empty the store"
    );

    store.resize_buffer(100 * MIB, 0, now + 30_000);
    fill(60_000..90_000);
    assert!(store.bytes() > 3 * MIB, "{}", store.bytes());
}

#[test]
fn full_store_evicts_before_it_copies_a_large_value() {
    let (store, keys) = full();
    store.set_buffer_limits(BufferLimits::default());
    let copy = store.reserve_copy(1 << 20, NOW + keys as u64);
    assert!(store.bytes() <= 3 << 20);
    drop(copy);
    put_at(&store, keys, &entry(1, 1 << 20), NOW + keys as u64);
    assert!(store.bytes() > 7 << 19);
}

#[test]
fn recently_used_entries_survive_eviction() {
    let store = store(16 << 20);
    let mut writes = 0;
    let mut fill = |entries: usize, bytes: usize| {
        for _ in 0..entries {
            // Read the first 100 keys in rotation, often enough to keep them from being evicted.
            let (used, now) = (writes * 2000 / entries % 100, NOW + writes as u64);
            let is_hit = get(&store, &key(used), now).is_some();
            assert!(
                writes < 100 || is_hit,
                "key {used} was evicted after {writes} writes of {bytes} bytes"
            );
            put_at(&store, writes, &entry(1, bytes), now);
            writes += 1;
        }
        assert!(
            store.bytes() > 15 << 20 && store.bytes() <= 16 << 20,
            "{}",
            store.bytes()
        );
    };

    fill(200_000, 100);
    // Switch to large entries. The store can hold only about 1000 of them.
    fill(4000, 16_000);
    fill(200_000, 100);
}

#[test]
fn one_slot_takes_the_memory_of_older_entries_and_gives_it_back() {
    let store = Store::new(config(4 << 20, 1 << 10));
    assert_eq!(store.shards(), SHARDS_MAX);
    for (round, name) in [key, tagged, key].into_iter().enumerate() {
        let numbers = round * 5000..(round + 1) * 5000;
        for number in numbers.clone() {
            put_key(&store, &name(number), &entry(1, 900), NOW + number as u64);
            assert!(store.bytes() <= store.bytes_max());
        }
        let mut newest = numbers.rev().take(store.len() * 7 / 8).map(name);
        assert!(
            store.len() > 3500 && newest.all(|key| shard(&store, &key).base(&key).is_some()),
            "round {round}"
        );
    }
    assert_eq!(dropped(&store).len() + store.len(), 15_000);
}

#[test]
fn memory_for_protected_entries_is_shared_by_all_shards() {
    let store = Store::new(StoreConfig {
        policy: EvictionPolicy::VolatileLru,
        ..config(4 << 20, 16 << 10)
    });
    for number in 0..3000 {
        put_key(&store, &tagged(number), &entry(1, 900), NOW);
    }
    assert!(!is_overfull(&store) && write(&store, 0, &entry(1, 900)).is_ok());
    shard(&store, &tagged(0)).set_reserved(1 << 20);
    assert_eq!(write(&store, 1, &entry(1, 900)), Err(Refused::OutOfMemory));
}

#[test]
fn hot_keys_of_one_hash_tag_outlive_the_cold_keys_in_their_list() {
    let store = Store::new(config(4 << 20, 4 << 20));
    for number in 0..100_000 {
        let now = NOW + number as u64;
        let new = if number < 3000 || number % 2000 == 0 {
            tagged(number)
        } else {
            key(number)
        };
        put_key(&store, &new, &entry(1, 100), now);
        assert!(
            get(&store, &tagged(number % 3000), now).is_some(),
            "{number}"
        );
    }
}

#[test]
fn transferred_entries_are_evicted_by_the_time_of_their_last_use() {
    let (store, written) = full();
    let now = NOW + written as u64;
    let send = |number, used_at: UptimeMs| {
        store
            .lock(0)
            .put(&key(number), &entry(1, 100), false, used_at.into(), now);
    };

    send(100_000, NOW);
    assert!(dropped(&store).contains(&(key(100_000), DropReason::Evicted(written as u64))));

    // Transfer 40,000 entries, about twice the store's capacity: 1,000 that were used recently,
    // then 39,000 that were not.
    for number in 100_000..101_000 {
        send(number, NOW + 28_000);
    }
    for number in 101_000..140_000 {
        send(number, NOW + 20_000 + number as u64 % 1000);
    }
    assert!(holds(&store, 22_000..written) && holds(&store, 100_000..101_000));

    for number in 200_000..208_000 {
        put_at(&store, number, &entry(1, 100), now);
    }
    assert!(holds(&store, 27_000..written) && holds(&store, 100_000..101_000));
}

#[test]
fn burst_of_evictions_is_deferred_but_reported_once() {
    let (store, written) = full();
    let earlier = dropped(&store).len();
    put_at(&store, written, &entry(1, 1 << 20), NOW + written as u64);
    assert!(!holds(&store, earlier + 3000..earlier + 3001));
    put_at(&store, earlier + 3000, &entry(2, 100), NOW + written as u64);
    let mut first = Vec::new();
    store.lock(0).take_dropped(&mut first);
    assert!(first.len() < 1100);
    let rest = dropped(&store);
    assert_eq!(
        earlier + first.len() + rest.len() + store.len(),
        written + 1
    );
    assert!(
        rest.iter()
            .all(|(key, _)| store.lock(0).base(key).is_none())
    );
}

#[test]
fn deferred_eviction_is_reported_when_its_key_or_slot_is_needed() {
    let (store, written) = full();
    let earlier = dropped(&store).len();
    let now = NOW + written as u64;
    put_at(&store, written, &entry(1, 1 << 20), now);

    let mut shard = store.lock(0);
    let mut reported_after = |step: &dyn Fn(&mut Shard)| {
        let mut reported = Vec::new();
        step(&mut shard);
        shard.take_dropped(&mut reported);
        Vec::from_iter(reported.into_iter().map(|dropped| dropped.key))
    };

    reported_after(&|_| ());
    for key in (earlier + 2000..earlier + 2500).map(key) {
        let reported = reported_after(&|shard| assert!(shard.peek(&key, now).is_none()));
        assert_eq!(reported, [key]);
    }

    let mut recalled = Vec::new();
    for key in (earlier + 2500..earlier + 2600).map(key) {
        let reported = reported_after(&|shard| shard.recall_slot(key.slot()));
        assert!(reported.len() < 300);
        recalled.extend(reported);
        assert!(recalled.contains(&key));
    }
}

#[test]
fn read_at_another_replica_renews_an_entry() {
    let (store, written) = full();
    let now = NOW + written as u64;
    store.lock(0).touch(&key(16_000), now);
    for number in 200_000..210_000 {
        put_at(&store, number, &entry(1, 100), now);
    }
    assert!(holds(&store, 16_000..16_001) && !holds(&store, 16_001..16_002));
}

#[test]
fn read_is_reported_about_eight_times_per_turnover() {
    let (store, written) = full();
    let (hot, mut reports) = (written - 1, 0);
    for number in 100_000..100_000 + store.len() {
        let now = NOW + written as u64;
        put_at(&store, number, &entry(1, 100), now);
        reports += usize::from(store.lock(0).get(&key(hot), now).unwrap().1);
    }
    assert!((6..=9).contains(&reports), "{reports}");
}

#[test]
fn read_is_reported_once_a_minute_without_writes() {
    let store = store(64 << 10);
    put(&store, 1, &entry(1, 10));
    for now in [NOW + 60_000, NOW + 120_000] {
        store.tick(now);
        assert_eq!(
            [(); 2].map(|()| store.lock(0).get(&key(1), now).unwrap().1),
            [true, false]
        );
    }
}

#[test]
fn evicted_key_that_is_put_again_is_not_reported() {
    let store = store(64 << 10);
    for (ms, number) in (0..).zip([0, 1, 2, 3, 0]) {
        put_at(&store, number, &entry(1, 16_000), NOW + ms);
    }
    assert_eq!(dropped(&store), [(key(1), DropReason::Evicted(3))]);
}

#[test]
fn expired_entries_are_freed_before_live_ones_are_evicted() {
    let store = primary(store(400_000));
    for number in 0..100 {
        put(&store, number, &entry(1, 100));
    }
    for number in 1000..2400 {
        put_at(&store, number, &until(NOW + 2, entry(1, 100)), NOW + 1);
    }
    for number in 100..1000 {
        put_at(&store, number, &entry(1, 100), NOW + 2);
    }
    assert!(holds(&store, 0..1000));
}

fn volatile() -> Store {
    Store::new(StoreConfig {
        policy: EvictionPolicy::VolatileLru,
        ..config(1 << 20, 1 << 20)
    })
}

/// Writes entries without a TTL until one is rejected, and returns their number.
fn fill_as_client(store: &Store) -> usize {
    (0..)
        .take_while(|number| write(store, *number, &entry(1, 100)) == Ok(true))
        .count()
}

#[test]
fn volatile_lru_evicts_only_entries_with_a_ttl() {
    let store = volatile();
    for number in 0..1000 {
        put(&store, number, &entry(1, 100));
    }
    for number in 1000..20_000 {
        put_at(&store, number, &until(NOW + 99, entry(1, 100)), NOW + 1);
    }
    assert!(
        holds(&store, 0..1000) && !holds(&store, 1000..1001) && store.bytes() <= store.bytes_max()
    );
}

#[test]
fn full_volatile_store_rejects_growth_and_never_evicts_protected_entries() {
    let store = volatile();
    let stored = fill_as_client(&store);
    assert_eq!(write(&store, 0, &entry(2, 5000)), Err(Refused::OutOfMemory));
    assert_eq!(peek(&store, 0, NOW), Some(entry(1, 100)));
    assert_eq!(write(&store, 0, &entry(2, 100)), Ok(false));
    assert_eq!(write(&store, 1, &until(NOW + 9, entry(2, 100))), Ok(false));
    assert_eq!(write(&store, 1, &entry(3, 100)), Ok(true));
    assert!(!is_overfull(&store));
    let total = stored + stored / 32;
    for number in stored..total {
        put(&store, number, &entry(1, 100));
    }
    assert!(is_overfull(&store) && holds(&store, 0..total) && store.bytes() <= store.bytes_max());
    for number in 0..1000 {
        delete(&store, number, NOW);
    }
    assert!(!is_overfull(&store) && write(&store, 100_000, &entry(1, 100)).is_ok());
}

#[test]
fn writes_of_one_request_must_fit_together() {
    let large = entry(1, 600_000);
    let check = |keys: &[Key]| {
        let writes = keys.iter().map(|key| (key.clone(), Some(large.clone())));
        check(&volatile(), &Vec::from_iter(writes))
    };
    assert_eq!(check(&[key(1)]), Ok(true));
    assert_eq!(check(&[key(1), key(2)]), Err(Refused::OutOfMemory));
}

#[test]
fn put_exceeds_the_budget_if_nothing_else_can_be_evicted() {
    let store = volatile();
    for number in 0..10_000 {
        put(&store, number, &entry(1, 100));
    }
    for number in 10_000..10_002 {
        put(&store, number, &until(NOW + 9, entry(1, 100)));
    }
    assert!(
        holds(&store, 0..10_000)
            && holds(&store, 10_001..10_002)
            && store.bytes() > store.bytes_max()
    );
    assert_eq!(dropped(&store), [(key(10_000), DropReason::Evicted(0))]);
}

#[test]
fn protected_entries_leave_room_for_buffers() {
    let store = volatile();
    store.set_buffer_limits(BufferLimits {
        evictable_bytes: store.bytes_max() / 2,
        ..BufferLimits::default()
    });
    let stored = fill_as_client(&store);
    assert!(
        (40..50).contains(&(store.bytes() * 100 / store.bytes_max())),
        "{stored} entries"
    );
}

#[test]
fn protected_entries_over_a_reduced_budget_survive_overwrites() {
    let store = volatile();
    let stored = fill_as_client(&store);
    store.set_buffer_limits(BufferLimits {
        evictable_bytes: store.bytes_max() / 2,
        ..BufferLimits::default()
    });
    assert_eq!(write(&store, 0, &entry(2, 10)), Ok(false));
    assert_eq!(write(&store, 2, &entry(2, 5000)), Err(Refused::OutOfMemory));
    assert!(holds(&store, 0..stored));
}
