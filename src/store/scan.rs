//! Scans the store by slot, to list and count keys and to copy records to other nodes.
//!
//! A scan is not a snapshot: it releases the shard's lock after each LRU list, to keep lock hold times under
//! a millisecond. Invariant: a key that has a value throughout a scan is visited exactly once.

use std::ops::Range;

use shoal_types::{Database, Filter, Key, Position, Slot, SlotSet, UptimeMs, shard_of};

use super::item::Item;
use super::shard::{ENTRIES, Shard, TOMBSTONES};
use super::table::Table;
use super::{SlotState, Store, Summary};

impl Store {
    /// Returns the number of shards. A slot never spans multiple shards.
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Returns the index of the shard that holds `slot`.
    pub(super) fn shard_of(&self, slot: Slot) -> usize {
        shard_of(slot.index(), self.shards.len())
    }

    /// Returns the statistics of each of `slots`.
    pub fn slot_states(&self, slots: &SlotSet) -> Vec<(Slot, SlotState)> {
        self.map_slots(slots.iter(), |shard, slot| (slot, *shard.slots.get(slot))).collect()
    }

    /// Returns the slots in which the store has ever evicted an entry or declined a copy from another node.
    /// No other slot has lost an entry for lack of memory.
    pub fn evicted_slots(&self) -> SlotSet {
        let mut slots = SlotSet::empty();
        self.shards.iter().for_each(|shard| slots.add(&shard.lock().slots.evicted));
        slots
    }

    /// Returns the number of entries that `database` has in each of `slots`, without scanning. The counts
    /// include expired entries that have not been freed.
    ///
    /// Returns `None` while flushed entries are being freed, because the counts still include them.
    pub fn count(&self, database: Database, slots: &SlotSet) -> Option<Vec<u32>> {
        let counts = || self.map_slots(slots.iter(), |shard, slot| shard.slots.entries(database, slot).keys);
        (!self.is_freeing()).then(|| counts().collect())
    }

    /// Returns, for each database, its number of entries in `slots` and the number of those with a TTL. See
    /// [`Store::count`] for what they include, and when the result is `None`.
    pub fn totals(&self, slots: &SlotSet) -> Option<[[u64; 2]; Database::COUNT as usize]> {
        let mut totals = [[0; 2]; Database::COUNT as usize];
        for shard in &self.shards {
            shard.lock().slots.add_up(slots, &mut totals);
        }
        (!self.is_freeing()).then_some(totals)
    }

    /// Calls `read` for each slot and yields the results. The iterator keeps a shard locked until it moves on
    /// to another shard or is dropped.
    fn map_slots<T>(
        &self,
        slots: impl Iterator<Item = Slot>,
        read: impl Fn(&Shard, Slot) -> T,
    ) -> impl Iterator<Item = T> {
        let mut locked = None;
        slots.map(move |slot| {
            let number = self.shard_of(slot);
            locked.take_if(|(held, _)| *held != number);
            read(&locked.get_or_insert_with(|| (number, self.shards[number].lock())).1, slot)
        })
    }

    /// Splits `slots` into groups of consecutive slots. `records` is the minimum number of records per group,
    /// but the last group may have fewer.
    pub fn parts(&self, slots: &SlotSet, records: usize) -> Vec<SlotSet> {
        let (mut parts, mut counted): (Vec<SlotSet>, _) = (Vec::new(), records);
        for (slot, state) in self.slot_states(slots) {
            if counted >= records {
                parts.push(SlotSet::empty());
                counted = 0;
            }
            parts.last_mut().into_iter().for_each(|part| part.insert(slot));
            counted += state.records as usize;
        }
        parts
    }

    /// Returns the end position for a scan of `slots` from `first`, chosen so that the scan covers at least
    /// `records` records. Only whole slots are counted, so the result is always the start of a slot. Returns
    /// `None` if the scan would reach the end of the keyspace.
    pub fn position_after(&self, first: Position, slots: &SlotSet, records: usize) -> Option<Position> {
        let (slots, mut counted) = (slots.within(first.slot()..Slot::COUNT.into()), 0);
        let mut sizes = self.map_slots(slots, |shard, slot| (slot, shard.slots.get(slot).records));
        let (last, _) = sizes.find(|(_, size)| {
            counted += *size as usize;
            counted >= records
        })?;
        Position::first_of(last.index() + 1)
    }

    /// Lists the records in `slots`, including tombstones, most recently used first.
    pub fn summaries(&self, slots: &SlotSet, now: UptimeMs) -> Vec<Summary> {
        // Scan entries first, so that an entry that turns into a tombstone during the scan is not missed.
        self.summarize(&[ENTRIES, TOMBSTONES], slots, 1, now)
    }

    /// Lists the most recently used fraction (about `1 / share`) of the entries in `slots`, starting with the
    /// most recent.
    pub fn recent_summaries(&self, slots: &SlotSet, share: usize, now: UptimeMs) -> Vec<Summary> {
        self.summarize(&[ENTRIES], slots, share, now)
    }

    fn summarize(
        &self,
        kinds: &[Range<usize>],
        slots: &SlotSet,
        share: usize,
        now: UptimeMs,
    ) -> Vec<Summary> {
        let mut listed = Vec::new();
        for tables in kinds {
            let mut at = Position::START.next_in(slots);
            while let Some(first) = at {
                let selection = Selection { tables: tables.clone(), slots, first, end: None, share };
                at = self.visit(selection, |item| {
                    let (version, used_at, is_live) =
                        (item.version(), item.used_at(), item.cause(now).is_none());
                    let key = Key::from_bytes(item.key()).ok();
                    listed.extend(key.map(|key| Summary { key, version, used_at, is_live }));
                });
            }
        }
        listed.sort_unstable_by_key(|summary| std::cmp::Reverse(summary.used_at));
        listed
    }

    /// Runs one step of a key scan, from `first` up to at most `end`, and returns the position for the next
    /// step. Each step scans one LRU list.
    ///
    /// Calls `visitor` with the position and key of each live entry that matches `filter`, ignoring the
    /// filter's glob pattern. The caller must match the pattern afterwards, because pattern matching is too
    /// slow to run under the shard's lock.
    pub fn keys_at(
        &self,
        (first, end): (Position, Option<Position>),
        filter: &Filter,
        now: UptimeMs,
        mut visitor: impl FnMut(Position, &[u8]),
    ) -> Option<Position> {
        self.visit(Selection { tables: ENTRIES, slots: &filter.slots, first, end, share: 1 }, |item| {
            let has_type = filter.kind.is_none_or(|kind| Some(kind) == item.kind());
            if !item.is_expired(now) && has_type && filter.scopes.iter().any(|scope| scope.covers(item.key()))
            {
                visitor(item.position(), item.key());
            }
        })
    }

    /// Calls `visitor` on the entries of one in `stride` LRU lists, including those that have expired.
    pub(super) fn visit_lists(&self, stride: usize, mut visitor: impl FnMut(&Item)) {
        let slots = &Slot::all().collect();
        let mut at = Some(Position::START);
        for step in 0.. {
            let Some(first) = at else { return };
            at = if step % stride == 0 {
                self.visit(Selection { tables: ENTRIES, slots, first, end: None, share: 1 }, &mut visitor)
            } else {
                let (number, after_shard) = first.shard(self.shards.len());
                after_shard.into_iter().chain(self.shards[number].lock().list_after(ENTRIES, first)).min()
            };
        }
    }

    /// Runs one step of a scan: calls `visitor` on the selected items in one LRU list per table, skipping
    /// flushed items. Returns the position for the next step.
    fn visit(&self, selection: Selection<'_>, mut visitor: impl FnMut(&Item)) -> Option<Position> {
        let Selection { tables, slots, first, end, share } = selection;
        let (number, after_shard) = first.shard(self.shards.len());
        let shard = self.shards[number].lock();
        let end = [end, after_shard, shard.list_after(tables.clone(), first)].into_iter().flatten().min();
        let (first_slot, last_slot) = (first.slot(), end.map_or(usize::MAX, Position::slot));
        // Computing an item's position requires hashing its key, so do it only in the first and last slots of
        // the range.
        let is_in_range = |item: &Item| match item.slot().index() {
            slot if slot == first_slot || slot == last_slot => {
                let position = item.position();
                first <= position && end.is_none_or(|end| position < end)
            }
            slot => (first_slot..last_slot).contains(&slot),
        };
        for items in shard.tables[tables].iter().map(|table| table.iter_at(first)) {
            let recent = items.len().div_ceil(share);
            let selected = items.take(recent).filter(|item| slots.contains(item.slot()) && is_in_range(item));
            selected.filter(|item| !shard.is_flushed(item)).for_each(&mut visitor);
        }
        end?.next_in(slots)
    }

    /// Returns the `count` keys with the largest values, and their value lengths. This scans every shard in
    /// turn.
    pub fn largest(&self, count: usize, now: UptimeMs) -> Vec<(Key, usize)> {
        let mut largest: Vec<(usize, Box<[u8]>)> = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock();
            let items = shard.tables[ENTRIES].iter().flat_map(Table::iter);
            for item in items.filter(|item| !item.is_expired(now) && !shard.is_flushed(item)) {
                let bytes = item.value_bytes();
                if largest.len() == count && largest.last().is_none_or(|(least, _)| bytes <= *least) {
                    continue;
                }
                let index = largest.partition_point(|(other, _)| *other >= bytes);
                largest.insert(index, (bytes, item.key().into()));
                largest.truncate(count);
            }
        }
        let parse = |(bytes, key): (usize, Box<[u8]>)| Some((Key::from_bytes(&key).ok()?, bytes));
        largest.into_iter().filter_map(parse).collect()
    }
}

/// The items that one step of a scan visits.
struct Selection<'a> {
    tables: Range<usize>,
    slots: &'a SlotSet,
    first: Position,
    end: Option<Position>,
    /// The scan visits only the most recently used `1 / share` of each LRU list. 1 means the whole list.
    share: usize,
}
