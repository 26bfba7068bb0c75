//! Property tests that compare the store with simple reference models.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Put { number: usize, bytes: usize, ttl: Option<u64> },
    Get(usize),
    Peek(usize),
    Remove(usize),
    Sweep,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let number = 0..60_usize;
    let ttl = prop::option::weighted(0.3, 1..200_u64);
    prop_oneof![
        6 => (number.clone(), 0..9000_usize, ttl)
            .prop_map(|(number, bytes, ttl)| Step::Put { number, bytes, ttl }),
        3 => number.clone().prop_map(Step::Get),
        1 => number.clone().prop_map(Step::Peek),
        1 => number.prop_map(Step::Remove),
        1 => Just(Step::Sweep),
        1 => (1..50_u64).prop_map(Step::Wait),
    ]
}

/// A naive reference model: a list of entries, least recently used first.
#[derive(Default)]
struct Model(Vec<(usize, Entry)>);

impl Model {
    fn find(&self, number: usize) -> Option<&Entry> {
        self.0.iter().find(|(other, _)| *other == number).map(|(_, entry)| entry)
    }

    fn take(&mut self, number: usize) -> Option<Entry> {
        let at = self.0.iter().position(|(other, _)| *other == number)?;
        Some(self.0.remove(at).1)
    }
}

proptest! {
    #[test]
    fn the_store_is_an_lru_list_that_never_exceeds_its_budget(
        memory_bytes_max in 20_000..100_000_usize,
        steps in prop::collection::vec(step(), 1..400),
    ) {
        let store = store(memory_bytes_max);
        prop_assert_eq!(store.shards(), 1);
        let (mut model, mut now) = (Model::default(), NOW);
        for (turn, step) in (0..).zip(steps) {
            // Advance the clock on every step, so that the LRU order has no ties.
            now = now + 1;
            model.0.retain(|(_, entry)| !entry.is_expired(now));
            match step {
                Step::Put { number, bytes, ttl } => {
                    let expiry = ttl.map(|ttl| Expiry { at: now + ttl, unix_time: None });
                    let entry = Entry { expiry, ..entry(turn, bytes) };
                    let put = put_at(&store, number, entry.clone(), now);
                    let Put::Stored { evicted, replaced } = put else { panic!("{put:?}") };
                    prop_assert_eq!(replaced.is_some_and(Current::is_live), model.take(number).is_some());
                    model.0.drain(..evicted.entries);
                    model.0.push((number, entry));
                }
                Step::Get(number) => match (store.get(&key(number), now), model.take(number)) {
                    (Lookup::Hit(hit), Some(entry)) => {
                        prop_assert_eq!(&hit, &entry);
                        model.0.push((number, entry));
                    }
                    (Lookup::Hit(_), None) | (_, Some(_)) => prop_assert!(false, "key {}", number),
                    (_, None) => {}
                },
                Step::Peek(number) => prop_assert_eq!(peek(&store, number, now), model.find(number).cloned()),
                Step::Remove(number) => {
                    let removed = model.take(number).map(|entry| store.remove_version(&key(number), entry.version));
                    prop_assert_ne!(removed, Some(false));
                }
                Step::Sweep => {
                    sweep(&store, now);
                    let counts = store.count(Database::default(), &SlotSet::full()).unwrap();
                    prop_assert_eq!(counts.into_iter().sum::<u32>() as usize, model.0.len());
                }
                Step::Wait(ms) => now = now + ms,
            }
            prop_assert!(store.bytes() <= memory_bytes_max);
            let live = model.0.iter().rev().filter(|(_, entry)| !entry.is_expired(now));
            let listed = store.summaries(&SlotSet::full(), now).into_iter().filter(|listed| listed.is_live);
            prop_assert!(listed.map(|listed| listed.key).eq(live.map(|(number, _)| key(*number))));
        }
    }

    /// The store ends up with the same record even if writes are reordered, duplicated, or interleaved with
    /// gets and sweeps.
    #[test]
    fn newest_record_wins_in_any_order(
        writes in prop::collection::btree_map(0..100_u64, kind(), 1..=5),
        wait in 0..60_u64,
    ) {
        let records: Vec<Record> = writes.iter().map(|(ms, kind)| record(*ms, *kind)).collect();
        let newest = records.last().cloned();
        let now = NOW + 100 + wait;
        let visible = newest.map(|newest| match newest {
            Record::Entry(entry) if entry.is_expired(now) => (entry.version, None),
            Record::Entry(entry) => (entry.version, Some(entry)),
            Record::Tombstone(tombstone) => (tombstone.version, None),
        });
        for order in permutations(records.len()) {
            let (plain, disturbed) = (store(1 << 20), store(1 << 20));
            for (turn, index) in order.iter().chain(&order).enumerate() {
                let at = NOW + 100;
                plain.put_if_newer(&key(1), &records[*index], CLIENT, at).unwrap();
                disturbed.put_if_newer(&key(1), &records[*index], CLIENT, at).unwrap();
                if turn % 2 == 0 {
                    sweep(&disturbed, at);
                } else {
                    disturbed.get(&key(1), at);
                }
            }
            disturbed.get(&key(1), now);
            let digest = |store: &Store| store.slot_states(&[key(1).slot()].into_iter().collect())[0].1.digest;
            prop_assert_eq!(digest(&plain), splitmix::hash(records[records.len() - 1].version().hash64(), b"key-1"));
            prop_assert_eq!(digest(&plain), digest(&disturbed));
            for store in [plain, disturbed] {
                let version = store.peek(&key(1), now).map(|record| record.version());
                prop_assert_eq!(version.map(|version| (version, peek(&store, 1, now))), visible.clone());
                let listed = versions(&store, &SlotSet::full(), now);
                prop_assert_eq!(listed.first().map(|(_, version)| *version), version);
                prop_assert_eq!(store.len() + store.tombstones(), 1);
            }
        }
    }

    /// A key must never revert to an older version, even after its entry is evicted or its tombstone is
    /// dropped. The test mixes new writes with stale copies from lagging nodes.
    #[test]
    fn transfers_never_bring_back_an_older_version(
        memory_bytes_max in 20_000..100_000_usize,
        is_volatile: bool,
        steps in prop::collection::vec((0..40_usize, kind(), 0..8_u8, any::<prop::sample::Index>()), 1..400),
    ) {
        let policy = if is_volatile { EvictionPolicy::VolatileLru } else { EvictionPolicy::AllKeysLru };
        let store = Store::new(StoreConfig { policy, ..config(memory_bytes_max, 16 << 10) });
        let mut history = HashMap::<usize, Vec<(UptimeMs, Record)>>::new();
        for (ms, (number, kind, call, earlier)) in (0..).zip(steps) {
            let (now, writes) = (NOW + ms, history.entry(number).or_default());
            match call {
                0 => _ = sweep(&store, now),
                1 => _ = store.forget_expired(now.into(), u64::MAX, 5),
                2 => _ = store.get(&key(number), now),
                3 | 4 if !writes.is_empty() => {
                    // Simulate a lagging node: it sends one of the key's past writes, and has missed all
                    // later ones.
                    let index = earlier.index(writes.len());
                    let current_at = writes.get(index + 1).map_or(now, |(at, _)| *at).into();
                    let source = Source::Transfer { used_at: writes[index].0.into(), current_at };
                    store.put_if_newer(&key(number), &writes[index].1, source, now).unwrap();
                }
                _ => {
                    writes.push((now, record(ms, kind)));
                    store.put_if_newer(&key(number), &record(ms, kind), Source::Replica, now).unwrap();
                }
            }
            prop_assert!(store.bytes() <= memory_bytes_max, "{} bytes", store.bytes());
            for (number, writes) in &history {
                let stored = store.peek(&key(*number), now).map(|record| record.version());
                prop_assert!(stored.is_none() || stored == writes.last().map(|(_, record)| record.version()));
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Value,
    Deleted,
    /// An entry that expires this many milliseconds after the test starts. It may already be expired when it
    /// is stored.
    Until(u64),
}

fn kind() -> impl Strategy<Value = Kind> {
    prop_oneof![Just(Kind::Value), Just(Kind::Deleted), (0..200_u64).prop_map(Kind::Until)]
}

/// Returns a record written `ms` milliseconds after the test starts. Values are up to 4 KB, large enough for
/// the tests to fill the store.
fn record(ms: u64, kind: Kind) -> Record {
    let entry = Entry { version: at(NOW + ms), ..entry(ms, 40 * (ms as usize % 100)) };
    match kind {
        Kind::Value => Record::Entry(entry),
        Kind::Deleted => tombstone(entry.version),
        Kind::Until(end) => Record::Entry(until(NOW + end, entry)),
    }
}

/// Returns all permutations of `0..count`.
fn permutations(count: usize) -> Vec<Vec<usize>> {
    let Some(last) = count.checked_sub(1) else { return vec![Vec::new()] };
    let with_last = |order: Vec<usize>| {
        (0..count).map(move |index| {
            let mut order = order.clone();
            order.insert(index, last);
            order
        })
    };
    permutations(last).into_iter().flat_map(with_last).collect()
}
