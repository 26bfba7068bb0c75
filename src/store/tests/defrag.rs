//! How the store reacts to the state of the heap. `tests/system/memory.rs` checks that it frees
//! memory.

use shoal_types::{Kind, Value, packed};

use super::*;

const MIB: usize = 1 << 20;

/// A heap of 100 MiB whose fragmentation never changes.
struct Fragmented(usize);

impl Heap for Fragmented {
    fn resident_bytes(&self) -> Option<usize> {
        Some(100 * MIB)
    }

    fn fragmented_bytes(&self) -> usize {
        self.0
    }

    fn pack(&self, _: usize, work: &mut dyn FnMut()) {
        work();
    }
}

#[test]
fn work_starts_when_memory_is_short_and_follows_the_writes() {
    let store = store(16 * MIB);
    store.set_heap(&Fragmented(8 * MIB));
    let write_mib = |mib: Range<usize>| {
        for number in mib.start * 1000..mib.end * 1000 {
            put(&store, number, &entry(1, 950));
        }
        store.take_statistics().defragmented_bytes / MIB
    };
    assert_eq!(write_mib(0..9), 0);
    write_mib(9..11);
    assert!((15..=17).contains(&write_mib(11..12)));
}

#[test]
fn moved_entries_keep_their_contents_and_last_use() {
    let store = primary(Store::new(config(32 * MIB, 8 * MIB)));
    let list = Entry {
        kind: Kind::List,
        value: packed::from_iter([&[7; 100][..]; 500]).into(),
        ..entry(1, 0)
    };
    let entries = [
        entry(1, 10),
        until(NOW + 9999, entry(2, 5000)),
        entry(3, 20_000),
        list,
    ];

    for number in 0..400 {
        put_at(
            &store,
            number,
            &entries[number % entries.len()],
            NOW + number as u64,
        );
    }
    delete(&store, 0, NOW);

    // Holds only the first leaf of a collection, because shared branches are not moved.
    let first_chunk = |number| match peek(&store, number, NOW).unwrap().value {
        Value::Flat(bytes) => bytes,
        Value::Tree(tree) => tree.chunks().next().unwrap().clone(),
    };
    let before: Vec<_> = (1..400).map(first_chunk).collect();

    store.set_heap(&Fragmented(100 * MIB));
    put_at(&store, 400, &entry(1, MIB), NOW + 400);

    for (number, old) in (1..).zip(before) {
        assert!(
            peek(&store, number, NOW).unwrap() == entries[number % entries.len()],
            "{number}"
        );
        assert_eq!(
            store.lock(0).idle_ms(&key(number), NOW + 400),
            Some(400 - number as u64)
        );
        assert_eq!(
            first_chunk(number).as_ptr() != old.as_ptr(),
            old.len() < shoal_types::LARGE_ALLOCATION_BYTES,
            "{number}"
        );
    }
    assert_eq!(sweep(&store, Sweep::All, NOW + 9999), 100);
}

#[test]
fn large_value_evicts_only_if_the_container_is_short_of_memory() {
    let store = Store::new(config(32 * MIB, 8 * MIB));
    let fill = |first| {
        for number in first..first + 2000 {
            put(&store, number, &entry(1, 20_000));
        }
    };

    store.set_heap(&Fragmented(0));
    store.set_buffer_limits(BufferLimits {
        container_bytes: Some(120 * MIB),
        ..BufferLimits::default()
    });
    fill(0);
    for (value_mib, store_mib) in [(4, 31), (8, 23)] {
        store.make_room(value_mib * MIB, NOW);
        assert_eq!(store.bytes() / MIB, store_mib);
    }

    store.set_buffer_limits(BufferLimits {
        container_bytes: Some(200 * MIB),
        ..BufferLimits::default()
    });
    fill(2000);
    assert_eq!(store.bytes() / MIB, 31);
}
