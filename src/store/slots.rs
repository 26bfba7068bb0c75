//! A shard's statistics for each of its slots. They are updated on every change, so that keys can be counted
//! and replicas compared without reading any records.

use std::hint::black_box;
use std::ops::Range;

use shoal_types::{Database, Key, Moment, Slot, SlotSet, is_injected, splitmix};

use super::item::Item;

pub(super) struct Slots {
    /// The number of the shard's first slot.
    first: usize,
    states: Box<[SlotState]>,
    /// The slots in which the shard has evicted or rejected an entry. Every lookup of a missing key checks
    /// this set, so it is kept as a separate bitmap that fits in the CPU cache.
    pub(super) evicted: SlotSet,
    /// For each database, the number of entries in each slot. The vector is empty if the database was never
    /// used.
    entries: [Vec<Entries>; Database::COUNT as usize],
    /// The maximum of `SlotState::low_water_mark` over this shard's slots.
    latest_mark: Option<Moment>,
}

/// The number of entries that one database has in one slot.
#[derive(Clone, Copy, Default)]
pub(super) struct Entries {
    pub(super) keys: u32,
    with_ttl: u32,
}

/// The statistics of one slot.
#[derive(Clone, Copy, Debug)]
pub struct SlotState {
    /// A checksum of the slot: the sum of the hashes of each record's key and version, including tombstones.
    /// It does not depend on the order of the records.
    pub digest: u64,
    /// The number of entries and tombstones.
    pub records: u32,
    /// Approximately when the slot last changed. Storing or evicting a record raises this to the record's
    /// last-use time.
    pub changed_at: Moment,
    low_water_mark: Moment,
}

impl SlotState {
    /// Returns the latest last-use time among the slot's evicted entries and dropped tombstones, if there are
    /// any. See [`Store::low_water_mark`](super::Store::low_water_mark).
    pub fn low_water_mark(&self) -> Option<Moment> {
        Some(self.low_water_mark).filter(|mark| *mark > Moment::EARLIEST)
    }
}

impl Slots {
    pub(super) fn new(slots: Range<usize>) -> Slots {
        let (changed_at, low_water_mark) = (Moment::EARLIEST, Moment::EARLIEST);
        let empty = SlotState { digest: 0, records: 0, changed_at, low_water_mark };
        let states = vec![empty; slots.len()].into();
        Slots {
            first: slots.start,
            states,
            evicted: SlotSet::empty(),
            entries: Default::default(),
            latest_mark: None,
        }
    }

    pub(super) fn get(&self, slot: Slot) -> &SlotState {
        &self.states[slot.index() - self.first]
    }

    fn get_mut(&mut self, slot: Slot) -> &mut SlotState {
        &mut self.states[slot.index() - self.first]
    }

    pub(super) fn entries(&self, database: Database, slot: Slot) -> Entries {
        self.entries[database.index()].get(slot.index() - self.first).copied().unwrap_or_default()
    }

    /// Adds each database's entries in `slots` to its totals: all entries, and those with a TTL.
    pub(super) fn add_up(&self, slots: &SlotSet, totals: &mut [[u64; 2]]) {
        for (row, [keys, with_ttl]) in self.entries.iter().zip(totals) {
            for slot in slots.within(self.first..self.first + row.len()) {
                let entries = row[slot.index() - self.first];
                (*keys, *with_ttl) =
                    (*keys + u64::from(entries.keys), *with_ttl + u64::from(entries.with_ttl));
            }
        }
    }

    /// Loads the statistics that a write of `key` will update. Called before the key is looked up, so that the
    /// CPU overlaps the cache misses of both.
    pub(super) fn prefetch(&self, key: &Key) {
        black_box((
            self.get(key.slot()).records,
            self.entries(Database::of(key.as_bytes()), key.slot()).keys,
        ));
    }

    pub(super) fn latest_mark(&self) -> Option<Moment> {
        self.latest_mark
    }

    pub(super) fn add(&mut self, item: &Item) {
        let state = self.get_mut(item.slot());
        state.digest = state.digest.wrapping_add(hash(item));
        state.records += 1;
        state.changed_at = state.changed_at.max(item.used_at());
        if let Some(entries) = self.counter(item) {
            entries.keys += 1;
            entries.with_ttl += u32::from(item.has_ttl());
        }
    }

    pub(super) fn remove(&mut self, item: &Item) {
        let state = self.get_mut(item.slot());
        state.digest = state.digest.wrapping_sub(hash(item));
        state.records -= 1;
        if let Some(entries) = self.counter(item) {
            entries.keys -= 1;
            entries.with_ttl -= u32::from(item.has_ttl());
        }
    }

    /// Raises the slot's `low_water_mark` to `used_at`, the last-use time of an evicted entry or a dropped
    /// tombstone.
    pub(super) fn forget(&mut self, slot: Slot, used_at: Moment) {
        if is_injected("no-low-water-mark") {
            return;
        }
        let state = self.get_mut(slot);
        state.low_water_mark = state.low_water_mark.max(used_at);
        state.changed_at = state.changed_at.max(used_at);
        self.latest_mark = self.latest_mark.max(Some(used_at));
    }

    pub(super) fn forget_in_all(&mut self, used_at: Moment) {
        Slot::all().skip(self.first).take(self.states.len()).for_each(|slot| self.forget(slot, used_at));
    }

    /// Returns the counter for an entry's database and slot, or `None` for a tombstone.
    fn counter(&mut self, item: &Item) -> Option<&mut Entries> {
        if item.stored_cause().is_some() {
            return None;
        }
        let row = &mut self.entries[Database::of(item.key()).index()];
        row.resize(self.states.len(), Entries::default());
        row.get_mut(item.slot().index() - self.first)
    }
}

fn hash(item: &Item) -> u64 {
    splitmix::hash(item.version().hash64(), item.key())
}
