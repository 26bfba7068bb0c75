//! Flushes, and the listing and removal of a slot's entries. `properties.rs` checks which entries a
//! flush hides.

use super::*;

/// Returns a store with one shard and 20,000 entries of version 1. Half of them share a slot, which
/// is also returned.
fn with_large_slot() -> (Store, Slot) {
    let store = Store::new(config(64 << 20, 64 << 20));
    for key in (0..10_000).flat_map(|number| [key(number), tagged(number)]) {
        put_key(&store, &key, &entry(1, 10), NOW);
    }
    (store, tagged(0).slot())
}

fn free_flushed(store: &Store) -> Vec<usize> {
    std::iter::from_fn(|| store.free_flushed()).collect()
}

#[test]
fn flush_hides_entries_immediately_and_frees_them_later() {
    let store = store(64 << 20);
    let other = Database::new(1).unwrap().key(b"key-1").unwrap();
    put_key(&store, &other, &entry(1, 10), NOW);
    for number in 0..20_000 {
        put(&store, number, &entry(1, 10));
    }
    put(&store, 0, &entry(3, 10));

    for slot in Slot::all() {
        store.lock(store.shard_of(slot)).flush(
            slot,
            &[Database::default().scope(b"")].into(),
            Version::new(2, 1),
        );
    }

    let check = || {
        assert_eq!(get(&store, &key(1), NOW), None);
        assert!(
            [&key(0), &other]
                .iter()
                .all(|key| get(&store, key, NOW).is_some())
        );
        assert_eq!(store.largest(10, NOW).len(), 2);
    };

    check();
    assert_eq!(
        store.totals(&SlotSet::full()),
        None,
        "the counters still include flushed entries"
    );

    assert_eq!(
        free_flushed(&store).len(),
        store.shards(),
        "each list should be visited once"
    );
    check();
    assert_eq!(
        store.totals(&SlotSet::full()).unwrap()[..3],
        [[1, 0], [1, 0], [0, 0]]
    );
    assert!(
        store.len() == 2 && store.bytes() < 4096,
        "{} bytes are still in use",
        store.bytes()
    );
    assert_eq!(dropped(&store), []);
}

#[test]
fn flush_of_one_slot_leaves_the_other_slots_and_lists_alone() {
    let (store, large) = with_large_slot();
    store.lock(0).clear(key(1).slot());
    assert!(store.totals(&[large].into_iter().collect()).is_some());
    assert_eq!(free_flushed(&store).len(), 1);
    store.lock(0).clear(key(1).slot());
    assert_eq!(
        store.free_flushed(),
        None,
        "an empty slot should keep no flush"
    );
}

#[test]
fn flush_during_freeing_also_frees_the_lists_that_were_visited() {
    let (store, slot) = with_large_slot();
    let others = store.len() - listed(&store, slot, NOW).len();
    store
        .lock(0)
        .flush(slot, &[Scope::new(b"{tag}1")].into(), Version::new(2, 1));
    assert!((0..3).all(|_| store.free_flushed().is_some()));
    store.lock(0).clear(slot);
    assert!(free_flushed(&store).iter().all(|freed| *freed < 2000));
    assert_eq!(store.len(), others);
}

#[test]
fn pending_flushes_of_a_slot_are_bounded() {
    let (store, slot) = with_large_slot();
    let flush = |number| {
        store.lock(0).flush(
            slot,
            &[Scope::new(tagged(number).as_bytes())].into(),
            Version::new(2, 1),
        );
    };
    for number in (1000..1016).cycle().take(100) {
        flush(number);
    }
    assert_eq!(
        store.len(),
        20_000,
        "a repeated flush should replace the earlier one"
    );
    flush(1016);
    assert_eq!((store.len(), store.free_flushed()), (20_000 - 17, None));
}

#[test]
fn old_version_that_is_put_after_a_flush_is_the_only_one_visible() {
    let (store, slot) = with_large_slot();
    store.lock(0).clear(slot);
    put_key(&store, &tagged(7), &entry(1, 10), NOW);
    assert_eq!(
        listed(&store, slot, NOW + 5),
        [Listed {
            key: tagged(7),
            version: Version::new(1, 1),
            idle_ms: 5
        }]
    );
}

#[test]
fn retain_removes_only_within_its_range() {
    let (store, slot) = with_large_slot();
    let positions = || {
        Vec::from_iter(
            listed(&store, slot, NOW)
                .iter()
                .map(|listed| listed.key.position()),
        )
    };
    let all = positions();
    assert!(all.is_sorted());

    store
        .lock(0)
        .retain(all[100], Some(all[7000]), |_, position, _| {
            position == all[3000]
        });
    store.lock(0).retain(all[7100], None, |_, _, version| {
        version != Version::new(1, 1)
    });

    assert_eq!(
        positions(),
        [&all[..100], &[all[3000]], &all[7000..7100]].concat()
    );
    assert_eq!(
        (store.len(), dropped(&store)),
        (20_000 - all.len() + 201, vec![])
    );
}
