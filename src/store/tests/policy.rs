use super::*;

fn put_all(store: &Store, numbers: Range<usize>) {
    for key in numbers.map(key) {
        let mut shard = store.lock(store.shard_of(key.slot()));
        shard.put(&key, &entry(1, 1000), false, NOW.into(), NOW);
        drop(shard);
        store.finish_writes(NOW, drop);
    }
}

#[test]
fn stricter_policy_protects_the_old_entries_at_once() {
    let store = store(4 << 20);
    put_all(&store, 0..3000);
    assert!(store.set_policy(EvictionPolicy::NoEviction));

    put_all(&store, 3000..5000);
    assert_eq!(store.len(), 5000);
}

#[test]
fn refiled_entries_count_under_the_new_policy() {
    let store = store(4 << 20);
    put_all(&store, 0..3000);
    let room = || store.lock(0).room().bytes;

    store.set_policy(EvictionPolicy::NoEviction);
    let before = room();
    while store.refile() {}
    assert!(room() + 3000 * 1000 <= before, "{} of {before}", room());

    store.set_policy(EvictionPolicy::AllKeysLru);
    while store.refile() {}
    assert!(room() >= before);
    put_all(&store, 3000..9000);
    assert!(store.bytes() <= store.bytes_max() && store.len() > 3000);
}
