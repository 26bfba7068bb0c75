//! A shard's state for each of its slots. The counters follow every change, so keys can be counted
//! without a scan.

use std::ops::Range;

use shoal_types::{Database, Key, Slot, SlotSet, prefetch};

use super::item::Item;

pub(super) struct Slots {
    /// The number of the shard's first slot.
    first: usize,
    states: Box<[SlotState]>,
    /// For each database, the number of entries in each slot. The vector is empty if the database
    /// was never used.
    entries: [Vec<Entries>; Database::COUNT as usize],
}

/// The number of entries that one database has in one slot.
#[derive(Clone, Copy, Default)]
struct Entries {
    keys: u32,
    with_ttl: u32,
}

#[derive(Clone, Copy, Default)]
struct SlotState {
    /// The number of entries in all databases.
    len: u32,
    is_primary: bool,
}

impl Slots {
    pub(super) fn new(slots: Range<usize>) -> Slots {
        let states = vec![SlotState::default(); slots.len()].into();
        Slots {
            first: slots.start,
            states,
            entries: Default::default(),
        }
    }

    /// Returns the number of entries in the slot with this number, including expired and flushed
    /// ones.
    pub(super) fn len(&self, slot: usize) -> usize {
        self.states[slot - self.first].len as usize
    }

    pub(super) fn is_primary(&self, slot: Slot) -> bool {
        self.states[slot.index() - self.first].is_primary
    }

    pub(super) fn set_primary(&mut self, slot: Slot, is_primary: bool) {
        self.states[slot.index() - self.first].is_primary = is_primary;
    }

    /// Adds each database's entries in `slots` to its totals: all entries, and those with a TTL.
    pub(super) fn add_up(&self, slots: &SlotSet, totals: &mut [[u64; 2]]) {
        for (row, [keys, with_ttl]) in self.entries.iter().zip(totals) {
            for run in slots.runs(self.first..self.first + row.len()) {
                let run = &row[run.start - self.first..run.end - self.first];
                let sum = run.iter().fold(Entries::default(), |sum, entries| Entries {
                    keys: sum.keys + entries.keys,
                    with_ttl: sum.with_ttl + entries.with_ttl,
                });
                *keys += u64::from(sum.keys);
                *with_ttl += u64::from(sum.with_ttl);
            }
        }
    }

    /// Loads the statistics that a write of `key` will update. Called before the key is looked up,
    /// so that the CPU overlaps the cache misses of both.
    pub(super) fn prefetch(&self, key: &Key) {
        let index = key.slot().index() - self.first;
        let row = &self.entries[Database::of(key.as_bytes()).index()];
        prefetch(&self.states[index]);
        if let Some(entries) = row.get(index) {
            prefetch(entries);
        }
    }

    pub(super) fn add(&mut self, item: &Item) {
        let (state, entries) = self.counters(item);
        state.len += 1;
        entries.keys += 1;
        entries.with_ttl += u32::from(item.has_ttl());
    }

    pub(super) fn remove(&mut self, item: &Item) {
        let (state, entries) = self.counters(item);
        state.len -= 1;
        entries.keys -= 1;
        entries.with_ttl -= u32::from(item.has_ttl());
    }

    fn counters(&mut self, item: &Item) -> (&mut SlotState, &mut Entries) {
        let index = item.slot().index() - self.first;
        let row = &mut self.entries[Database::of(item.key()).index()];
        if row.is_empty() {
            row.resize(self.states.len(), Entries::default());
        }
        (&mut self.states[index], &mut row[index])
    }
}
