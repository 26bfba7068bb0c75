//! Property tests that compare the store with a simple reference model.

use proptest::prelude::*;

use super::*;

const KEYS: usize = 40;

/// An operation on a key, or on its slot or store.
#[derive(Clone, Debug)]
enum Step {
    Put {
        time: u64,
        bytes: usize,
        ttl: Option<u64>,
        idle_ms: u64,
    },
    Get,
    Peek,
    Remove,
    Evict,
    Sweep,
    Wait(u64),
    SetPrimary(bool),
    Flush {
        time: u64,
        prefix_bytes: usize,
    },
    Clear,
    FreeFlushed,
    Retain {
        time: u64,
    },
    Resize(usize),
    Buffer(usize),
}

/// The steps after which the store drops live entries only in LRU order.
fn client_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => put_step(9000, 0),
        3 => Just(Step::Get),
        1 => Just(Step::Peek),
        1 => prop_oneof![Just(Step::Remove), Just(Step::Evict)],
        1 => Just(Step::Sweep),
        1 => prop_oneof![1..50_u64, 1..3000_u64].prop_map(Step::Wait),
        1 => any::<bool>().prop_map(Step::SetPrimary),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => client_step(),
        6 => put_step(18_000, 3000),
        2 => (0..10_u64, 3..5_usize).prop_map(|(time, prefix_bytes)| Step::Flush { time, prefix_bytes }),
        1 => prop_oneof![Just(Step::Clear), Just(Step::FreeFlushed)],
        1 => (0..10_u64).prop_map(|time| Step::Retain { time }),
        1 => (20_000..100_000_usize).prop_map(Step::Resize),
        1 => (0..50_000_usize).prop_map(Step::Buffer),
    ]
}

fn put_step(bytes_max: usize, idle_ms_max: u64) -> impl Strategy<Value = Step> {
    (
        0..10_u64,
        0..bytes_max,
        prop::option::of(0..200_u64),
        0..=idle_ms_max,
    )
        .prop_map(|(time, bytes, ttl, idle_ms)| Step::Put {
            time,
            bytes,
            ttl,
            idle_ms,
        })
}

/// Returns a key in one of three slots.
fn key(number: usize) -> Key {
    Key::parse(format!("{{{}}}{number}", number % 3)).unwrap()
}

/// A store with one shard, and a model that never drops an entry until the store reports it.
struct Pair {
    store: Store,
    /// Least recently used first.
    model: Vec<(Key, Entry)>,
    now: UptimeMs,
}

impl Pair {
    fn new(memory_bytes_max: usize, policy: EvictionPolicy) -> Pair {
        let store = Store::new(StoreConfig {
            policy,
            ..config(memory_bytes_max, 16 << 10)
        });
        assert_eq!(store.shards(), 1);
        store.set_buffer_limits(BufferLimits::default());
        Pair {
            store,
            model: Vec::new(),
            now: NOW,
        }
    }

    fn run(&mut self, key: Key, step: &Step) {
        // Advance the clock on every step, so that the LRU order has no ties.
        self.now = self.now + 1;
        let now = self.now;
        let slot = key.slot();
        let live = self
            .store
            .lock(0)
            .base(&key)
            .filter(|entry| !entry.is_expired(now));

        match *step {
            Step::Put {
                time,
                bytes,
                ttl,
                idle_ms,
            } => {
                let expiry = ttl.map(|ttl| Expiry {
                    at: now + ttl,
                    unix_time: None,
                });
                let entry = Entry {
                    expiry,
                    ..entry(time, bytes)
                };
                self.store
                    .lock(0)
                    .put(&key, &entry, false, (now - idle_ms).into(), now);
                self.take(&key);
                self.model.push((key, entry));
            }
            Step::Get => {
                assert_eq!(get(&self.store, &key, now), live);
                self.model.sort_by_key(|(other, _)| *other == key);
            }
            Step::Peek => assert_eq!(self.store.lock(0).peek(&key, now), live),
            Step::Remove => {
                self.store.lock(0).remove(&key, now);
                self.take(&key);
            }
            Step::Evict => {
                self.store.lock(0).evict(&key, now);
                self.take(&key);
            }
            Step::Sweep => _ = sweep(&self.store, Sweep::All, now),
            Step::Wait(ms) => self.now = now + ms,
            Step::SetPrimary(is_primary) => self.store.lock(0).set_primary(slot, is_primary),
            Step::Flush { time, prefix_bytes } => {
                let scope = Scope::new(&key.as_bytes()[..prefix_bytes]);
                self.model.retain(|(key, entry)| {
                    !scope.covers(key.as_bytes()) || entry.version.time() >= time
                });
                self.store
                    .lock(0)
                    .flush(slot, &[scope].into(), Version::new(time, 1));
            }
            Step::Clear => {
                self.store.lock(0).clear(slot);
                self.model.retain(|(key, _)| key.slot() != slot);
            }
            Step::FreeFlushed => _ = self.store.free_flushed(),
            Step::Retain { time } => {
                let from = key.position();
                self.store
                    .lock(0)
                    .retain(from, None, |_, _, version| version.time() < time);
                self.model.retain(|(key, entry)| {
                    key.slot() != slot || key.position() < from || entry.version.time() < time
                });
            }
            Step::Resize(bytes) => {
                self.store.set_bytes_max(bytes);
                while self.store.resize(now) {}
            }
            Step::Buffer(bytes) => {
                self.store.resize_buffer(0, bytes, now);
                self.store.resize_buffer(bytes, 0, now);
            }
        }

        assert!(
            self.store.bytes() <= self.store.bytes_max()
                || self.store.policy() == EvictionPolicy::VolatileLru
        );
    }

    fn take(&mut self, key: &Key) -> Option<Entry> {
        let index = self.model.iter().position(|(other, _)| other == key)?;
        Some(self.model.remove(index).1)
    }

    fn assert_equal(&self) {
        for key in (0..KEYS).map(key) {
            let expected = self
                .model
                .iter()
                .find(|(other, _)| *other == key)
                .map(|(_, entry)| entry);
            assert!(self.store.lock(0).base(&key).as_ref() == expected, "{key}");
        }
    }
}

proptest! {
    #[test]
    fn the_store_is_an_lru_list_that_never_exceeds_its_budget(
        memory_bytes_max in 20_000..100_000_usize,
        steps in prop::collection::vec((0..KEYS, client_step()), 1..400),
    ) {
        let mut pair = Pair::new(memory_bytes_max, EvictionPolicy::AllKeysLru);
        for (number, step) in steps {
            pair.run(key(number), &step);
            for (key, reason) in dropped(&pair.store) {
                let is_oldest = pair.model[0].0 == key;
                let is_expired = pair.take(&key).unwrap().is_expired(pair.now);
                prop_assert!(is_oldest || is_expired);
                prop_assert_eq!(reason == DropReason::Expired, is_expired);
            }
            pair.assert_equal();
        }
    }

    /// Several steps can pass between two calls of `take_dropped`, as in a transaction.
    #[test]
    fn every_entry_that_vanishes_by_itself_is_reported(
        memory_bytes_max in 20_000..100_000_usize,
        policy in prop::sample::select(&[EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileLru][..]),
        batches in prop::collection::vec(prop::collection::vec((0..KEYS, any_step()), 1..8), 1..100),
    ) {
        let mut pair = Pair::new(memory_bytes_max, policy);
        for batch in batches {
            for (number, step) in &batch {
                pair.run(key(*number), step);
            }
            for (key, _) in dropped(&pair.store) {
                // A later step of the batch may have removed the key from the model.
                prop_assert!(pair.take(&key).is_some() || batch.len() > 1);
            }
            pair.assert_equal();
        }
        while pair.store.free_flushed().is_some() {}
        pair.assert_equal();
        let with_ttl = pair.model.iter().filter(|(_, entry)| entry.expiry.is_some()).count();
        let totals = pair.store.totals(&SlotSet::full()).unwrap();
        prop_assert_eq!(totals[0], [pair.model.len() as u64, with_ttl as u64]);
    }
}
