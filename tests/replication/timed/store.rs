//! The data that the simulation replicates: counters.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use shoal_replication::Payload;
use shoal_replication::logs::{Change, Chunk, Cursor, Write};
use shoal_replication::transaction::Verdict;
use shoal_types::Slot;

/// A key, which is its own hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) slot: Slot,
    pub(crate) hash: u16,
}

/// A write. It is replicated as a delta, so a replica that skips or repeats a record keeps a wrong
/// count.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Increment {
    pub(crate) key: Key,
    pub(crate) amount: u64,
    /// The size that the protocol is told.
    pub(crate) bytes: usize,
}

impl Increment {
    pub(crate) fn new(key: Key, amount: u64) -> Increment {
        Increment {
            key,
            amount,
            bytes: size_of::<Increment>(),
        }
    }
}

/// The entries of one node.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Store(BTreeMap<Key, u64>);

impl Store {
    /// Returns a count, or 0 for a miss.
    pub(crate) fn get(&self, key: Key) -> u64 {
        self.0.get(&key).copied().unwrap_or(0)
    }

    /// Runs a write without changing the store.
    pub(crate) fn run(&self, increment: Increment) -> Write<Store> {
        let reply = self.get(increment.key) + increment.amount;
        Write {
            effects: Some(increment),
            demand: shoal_types::Demand {
                bytes: 1,
                removes: false,
            },
            reply,
        }
    }

    pub(crate) fn apply(&mut self, slot: Slot, change: &Change<Store>) {
        match change {
            Change::None | Change::Prepare(_) | Change::End(..) | Change::Purge(_) => {}
            Change::Effects(increment) => {
                *self.0.entry(increment.key).or_default() += increment.amount;
            }
            Change::Remove(key) => _ = self.0.remove(key),
            Change::Restart => self.remove(slot, |_| true),
        }
    }

    /// Reads one entry, so that a slot with several keys takes several chunks.
    pub(crate) fn read_chunk(&self, slot: Slot, cursor: Cursor) -> Chunk<Store> {
        let mut rest = self.0.range(keys_from(slot, cursor.from as u16));
        let entries = rest.next().map(|(key, count)| (*key, *count));
        Chunk {
            cursor,
            next: rest.next().map(|(key, _)| key.hash.into()),
            entries,
        }
    }

    pub(crate) fn install(&mut self, slot: Slot, chunk: &Chunk<Store>) {
        let range = chunk.cursor.from..chunk.next.unwrap_or(u64::MAX);
        self.remove(slot, |hash| range.contains(&hash.into()));
        self.0.extend(chunk.entries);
    }

    fn remove(&mut self, slot: Slot, matches: impl Fn(u16) -> bool) {
        while let Some((&key, _)) = self
            .0
            .range(keys_from(slot, 0))
            .find(|(key, _)| matches(key.hash))
        {
            self.0.remove(&key);
        }
    }
}

impl Payload for Store {
    type Name = Key;
    type Key = Key;
    type Effects = Increment;
    type Reply = u64;
    type Digest = ();
    type Entries = Option<(Key, u64)>;

    fn replaced_keys(_: &Increment) -> impl Iterator<Item = Key> {
        std::iter::empty()
    }

    fn is_flush(_: &Increment) -> bool {
        false
    }

    fn trim(_: &mut Increment, _: &Increment) {}

    fn reply_of(_: Verdict) -> u64 {
        unreachable!("no client runs a transaction")
    }

    fn key_bytes(_: &Key) -> usize {
        size_of::<Key>()
    }

    fn effects_bytes(increment: &Increment) -> usize {
        increment.bytes
    }

    fn reply_bytes(_: &u64) -> usize {
        0
    }
}

fn keys_from(slot: Slot, hash: u16) -> RangeInclusive<Key> {
    Key { slot, hash }..=Key {
        slot,
        hash: u16::MAX,
    }
}
