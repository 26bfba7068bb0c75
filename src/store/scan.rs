//! Scans the store by slot, to list and count keys and to copy entries to other nodes.
//!
//! A scan is not a snapshot: it releases the shard's lock after each LRU list, to keep lock hold
//! times under a millisecond. Invariant: a key that has a value throughout a scan is visited
//! exactly once.

use shoal_types::{Database, Filter, Key, Position, Slot, SlotSet, UptimeMs, Version};

use super::item::Item;
use super::table::Table;
use super::{Shard, Store};

/// An entry without its value; see [`Shard::page`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The entry's key.
    pub key: Key,
    /// The entry's version.
    pub version: Version,
    /// The time since its last use, in milliseconds.
    pub idle_ms: u64,
}

impl Store {
    /// Returns, for each database, its number of entries in `slots` and the number of those with a
    /// TTL, without scanning. The counts include expired entries that have not been freed.
    ///
    /// Returns `None` while flushed entries of `slots` wait to be freed, because the counts still
    /// include them.
    pub fn totals(&self, slots: &SlotSet) -> Option<[[u64; 2]; Database::COUNT as usize]> {
        let mut totals = [[0; 2]; Database::COUNT as usize];
        for shard in &self.shards {
            let shard = shard.lock();
            if shard.flushes.is_pending_in(slots) {
                return None;
            }
            shard.slots.add_up(slots, &mut totals);
        }
        Some(totals)
    }

    /// Calls `read` for each slot and yields the results. The iterator keeps a shard locked until
    /// it moves on to another shard or is dropped.
    fn map_slots<T>(
        &self,
        slots: impl Iterator<Item = Slot>,
        read: impl Fn(&Shard, Slot) -> T,
    ) -> impl Iterator<Item = T> {
        let mut locked = None;
        slots.map(move |slot| {
            let number = self.shard_of(slot);
            locked.take_if(|(held, _)| *held != number);
            read(
                &locked
                    .get_or_insert_with(|| (number, self.shards[number].lock()))
                    .1,
                slot,
            )
        })
    }

    /// Returns the end position for a scan of `slots` from `first`, chosen so that the scan covers
    /// at least `entries` entries. Only whole slots are counted, so the result is always the start
    /// of a slot. Returns `None` if the scan would reach the end of the keyspace.
    pub fn position_after(
        &self,
        first: Position,
        slots: &SlotSet,
        entries: usize,
    ) -> Option<Position> {
        let (slots, mut counted) = (slots.within(first.slot()..Slot::COUNT.into()), 0);
        let mut sizes = self.map_slots(slots, |shard, slot| (slot, shard.slots.len(slot.index())));
        let (last, _) = sizes.find(|(_, size)| {
            counted += size;
            counted >= entries
        })?;
        Position::first_of(last.index() + 1)
    }

    /// Runs one step of a key scan, from `first` up to at most `end`, and returns the position for
    /// the next step. Each step scans one LRU list.
    ///
    /// Calls `visitor` with the position and key of each live entry that matches `filter`, ignoring
    /// the filter's glob pattern. The caller must match the pattern afterwards, because pattern
    /// matching is too slow to run under the shard's lock.
    pub fn keys_at(
        &self,
        (first, end): (Position, Option<Position>),
        filter: &Filter,
        now: UptimeMs,
        mut visitor: impl FnMut(Position, &[u8]),
    ) -> Option<Position> {
        self.visit(&filter.slots, first, end, |item| {
            let has_type = filter.kind.is_none_or(|kind| kind == item.kind());
            if !item.is_expired(now)
                && has_type
                && filter.scopes.iter().any(|scope| scope.covers(item.key()))
            {
                visitor(item.position(), item.key());
            }
        })
    }

    /// Calls `visitor` on the entries of `slots` in one in `stride` LRU lists, including those that
    /// have expired.
    pub(super) fn visit_lists(
        &self,
        slots: &SlotSet,
        stride: usize,
        mut visitor: impl FnMut(&Item),
    ) {
        let mut at = Some(Position::START);
        for step in 0.. {
            let Some(first) = at else { return };
            at = if step % stride == 0 {
                self.visit(slots, first, None, &mut visitor)
            } else {
                let (number, after_shard) = first.shard(self.shards.len());
                after_shard
                    .into_iter()
                    .chain(self.shards[number].lock().list_after(first))
                    .min()
            };
        }
    }

    /// Runs one step of a scan: calls `visitor` on the items of `slots` in one LRU list per table,
    /// skipping flushed items. Returns the position for the next step.
    fn visit(
        &self,
        slots: &SlotSet,
        first: Position,
        end: Option<Position>,
        mut visitor: impl FnMut(&Item),
    ) -> Option<Position> {
        let (number, after_shard) = first.shard(self.shards.len());
        let shard = self.lock(number);
        let end = [end, after_shard, shard.list_after(first)]
            .into_iter()
            .flatten()
            .min();
        for item in shard.items(first, end, |slot| slots.contains(slot)) {
            visitor(item);
        }
        end?.next_in(slots)
    }

    /// Returns the `count` largest keys, each with [its memory](super::memory_of). This scans every
    /// shard in turn.
    pub fn largest(&self, count: usize, now: UptimeMs) -> Vec<(Key, usize)> {
        let mut largest: Vec<(usize, Box<[u8]>)> = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock();
            let items = shard.tables.iter().flat_map(Table::iter);
            for item in items.filter(|item| !item.is_expired(now) && !shard.flushes.hides(item)) {
                let bytes = item.cost();
                if largest.len() == count && largest.last().is_none_or(|(least, _)| bytes <= *least)
                {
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

impl Shard {
    /// Lists the live entries of one slot, from `from` to the end of its LRU lists, sorted by
    /// position. Also returns the position at which the slot continues, if it does.
    pub fn page(&self, from: Position, now: UptimeMs) -> (Vec<Listed>, Option<Position>) {
        if self.slots.len(from.slot()) == 0 {
            return (Vec::new(), None);
        }
        let next = self.list_after_in_slot(from);
        let live = self
            .items(from, next, |slot| slot.index() == from.slot())
            .filter(|item| !item.is_expired(now));
        let list = |item: &Item| Listed {
            key: item.to_key(),
            version: item.version(),
            idle_ms: item.used_at().age_ms(now),
        };
        let mut page: Vec<Listed> = live.map(list).collect();
        page.sort_unstable_by_key(|listed| listed.key.position());
        (page, next)
    }

    /// Removes the entries of one slot, live or expired, that `keep` rejects, from `from` up to but
    /// excluding `end`. `None` stands for the end of the slot. They are not reported as dropped.
    pub fn retain(
        &mut self,
        from: Position,
        end: Option<Position>,
        keep: impl Fn(&[u8], Position, Version) -> bool,
    ) {
        let mut next = Some(from);
        while let Some(first) = next
            && self.slots.len(from.slot()) > 0
        {
            next = self
                .list_after_in_slot(first)
                .filter(|next| end.is_none_or(|end| *next < end));
            self.remove_where(first, |item| {
                item.slot().index() == from.slot()
                    && is_between(item, first, next.or(end))
                    && !keep(item.key(), item.position(), item.version())
            });
        }
    }

    fn list_after_in_slot(&self, position: Position) -> Option<Position> {
        self.list_after(position)
            .filter(|next| next.slot() == position.slot())
    }

    /// Returns the unflushed items of the wanted slots from `first` to `end`, in the LRU lists that
    /// cover `first`.
    fn items(
        &self,
        first: Position,
        end: Option<Position>,
        is_wanted: impl Fn(Slot) -> bool,
    ) -> impl Iterator<Item = &Item> {
        let items = self
            .tables
            .iter()
            .flat_map(move |table| table.iter_at(first));
        items.filter(move |item| {
            is_wanted(item.slot()) && is_between(item, first, end) && !self.flushes.hides(item)
        })
    }
}

/// Returns whether an item is at or after `first`, and before `end`. Computing its position
/// requires hashing its key, so that is done only in the first and last slots of the range.
fn is_between(item: &Item, first: Position, end: Option<Position>) -> bool {
    let slot = item.slot().index();
    let last_slot = end.map_or(usize::MAX, Position::slot);
    if slot != first.slot() && slot != last_slot {
        return (first.slot()..last_slot).contains(&slot);
    }
    let position = item.position();
    first <= position && end.is_none_or(|end| position < end)
}
