//! Which writes fit, and how large collections are freed.

use shoal_types::{Kind, Sequence, packed};

use super::*;

const BUDGET: usize = 17 << 20;

fn store_with(policy: EvictionPolicy) -> Store {
    Store::new(StoreConfig {
        policy,
        ..config(BUDGET, BUDGET)
    })
}

fn list(kilobytes: usize) -> Entry {
    let items = packed::from_iter(vec![[7; 1000]; kilobytes]);
    Entry {
        value: Sequence::new(&items.into()).into(),
        ..Entry::empty(Kind::List, Version::new(1, 1))
    }
}

/// Writes small keys until one is refused.
fn fill(store: &Store) {
    let mut numbers = 100..;
    while write(store, numbers.next().unwrap(), &entry(1, 1000)).is_ok() {}
}

#[test]
fn writes_are_refused_at_the_limit_that_clients_see() {
    let store = store_with(EvictionPolicy::NoEviction);
    fill(&store);
    assert_eq!(store.limit_bytes(), 16 << 20);
    assert!(store.bytes().abs_diff(store.limit_bytes()) < 2000);
}

#[test]
fn move_between_large_lists_needs_no_room() {
    let store = store_with(EvictionPolicy::NoEviction);
    put(&store, 1, &list(7000));
    put(&store, 2, &list(7000));
    fill(&store);

    let moved = [(key(1), Some(list(6000))), (key(2), Some(list(7990)))];
    assert_eq!(check(&store, &moved), Ok(false));
    assert_eq!(check(&store, &moved[1..]), Err(Refused::OutOfMemory));
}

#[test]
fn only_a_request_that_removes_something_uses_the_reserve() {
    let store = store_with(EvictionPolicy::NoEviction);
    put(&store, 1, &entry(1, 1));
    fill(&store);

    let taken = |kilobytes| [(key(1), None), (key(2), Some(list(kilobytes)))];
    assert_eq!(check(&store, &taken(400)), Ok(true));
    assert_eq!(check(&store, &taken(400)[1..]), Err(Refused::OutOfMemory));
    assert_eq!(check(&store, &taken(600)), Err(Refused::OutOfMemory));
}

#[test]
fn key_grows_to_the_limit_unless_other_writes_would_evict_it() {
    let fits = |policy, kilobytes| write(&store_with(policy), 1, &list(kilobytes)).is_ok();
    assert!(fits(EvictionPolicy::NoEviction, 15_000));
    assert!(!fits(EvictionPolicy::NoEviction, 16_000));
    assert!(fits(EvictionPolicy::AllKeysLru, 14_000));
    assert!(!fits(EvictionPolicy::AllKeysLru, 15_000));
}

#[test]
fn repair_leaves_an_eighth() {
    let store = store_with(EvictionPolicy::NoEviction);
    let shard = store.lock(0);
    assert_eq!(shard.room_for_repair(), 14 << 20);
    assert_eq!(shard.room_with_reserve(), BUDGET);
}

#[test]
fn deleted_collection_is_freed_in_steps_or_by_the_writes_that_need_its_memory() {
    let store = store_with(EvictionPolicy::NoEviction);
    let garbage_mib = || store.budget.garbage.bytes() >> 20;
    put(&store, 1, &list(12_000));
    delete(&store, 1, NOW);
    assert_eq!((store.bytes(), garbage_mib()), (0, 12));

    assert!(store.free_garbage());
    assert_eq!(garbage_mib(), 11);
    put(&store, 2, &list(10_000));
    assert!(store.bytes() + store.budget.garbage.bytes() <= store.limit_bytes());

    while store.free_garbage() {}
    assert_eq!(store.budget.garbage.bytes(), 0);
}
