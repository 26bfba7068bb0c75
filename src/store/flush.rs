//! Flushes (prefix deletes), which hide a slot's entries at once and are forgotten when those have
//! been freed.
//!
//! Invariant: a flush hides only entries that were stored before it, and they never become visible
//! again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use shoal_types::{Position, Scope, Slot, SlotSet, Version};

use super::item::Item;
use super::{Shard, Store};

/// The limit on the pending flushes of one slot, each of which slows down its lookups.
const PENDING_MAX: usize = 16;

/// The flushes of a shard whose entries have not all been freed.
#[derive(Default)]
pub(super) struct Flushes {
    slots: BTreeMap<Slot, Pending>,
    /// The scopes of the last flush. A client's flush reaches every slot, and they share one
    /// allocation.
    last_scopes: Arc<[Scope]>,
    /// The slot that was last worked on. Slots take turns, so that frequent flushes starve none of
    /// them.
    cursor: Option<Slot>,
}

struct Pending {
    flushes: Vec<Flush>,
    /// The slot has no flushed entries before this position.
    freed_until: Position,
}

struct Flush {
    scopes: Arc<[Scope]>,
    version: Version,
}

impl Store {
    /// Frees some flushed entries, which takes at most about a millisecond. Returns their number,
    /// or `None` if no flush is pending.
    pub fn free_flushed(&self) -> Option<usize> {
        let first = self.flush_cursor.fetch_add(1, Relaxed) % self.shards();
        (first..self.shards()).chain(0..first).find_map(|number| {
            let mut shard = self.lock(number);
            let from = shard.flushes.next_turn()?;
            Some(shard.free_flushed_from(from))
        })
    }
}

impl Shard {
    /// Hides the entries of `slot` that are in one of `scopes` and have a version below `version`.
    /// [`Store::free_flushed`] frees them, unless so many flushes are pending that this call has
    /// to.
    pub fn flush(&mut self, slot: Slot, scopes: &Arc<[Scope]>, version: Version) {
        if self.slots.len(slot.index()) > 0 && self.flushes.add(slot, scopes, version) > PENDING_MAX
        {
            self.finish_flushes(slot);
        }
    }

    /// Like [`Shard::flush`], for all present entries of `slot`.
    pub fn clear(&mut self, slot: Slot) {
        self.flush(
            slot,
            &[Scope::default()].into(),
            Version::new(u64::MAX, u32::MAX),
        );
    }

    /// Frees the flushed entries of `slot`, and forgets its flushes.
    pub(super) fn finish_flushes(&mut self, slot: Slot) {
        while let Some(pending) = self.flushes.slots.get(&slot) {
            self.free_flushed_from(pending.freed_until);
        }
    }

    /// Frees the flushed entries in the LRU lists that cover `from`, and returns their number.
    fn free_flushed_from(&mut self, from: Position) -> usize {
        let end = self.list_after(from);
        let freed = self.remove_where(from, |_| false);
        self.flushes.record_freed(from, end);
        freed
    }
}

impl Flushes {
    pub(super) fn hides(&self, item: &Item) -> bool {
        let hides = |pending: &Pending| pending.flushes.iter().any(|flush| flush.hides(item));
        !self.slots.is_empty() && self.slots.get(&item.slot()).is_some_and(hides)
    }

    pub(super) fn is_pending_in(&self, slots: &SlotSet) -> bool {
        self.slots.keys().any(|slot| slots.contains(*slot))
    }

    /// Adds a flush in place of those that it covers. Returns the slot's number of pending flushes.
    fn add(&mut self, slot: Slot, scopes: &Arc<[Scope]>, version: Version) -> usize {
        if self.last_scopes != *scopes {
            self.last_scopes = scopes.clone();
        }
        let flush = Flush {
            scopes: self.last_scopes.clone(),
            version,
        };
        let freed_until =
            Position::first_of(slot.index()).expect("a slot should have a first position");
        let pending = self.slots.entry(slot).or_insert(Pending {
            flushes: Vec::new(),
            freed_until,
        });
        pending.freed_until = freed_until;
        pending.flushes.retain(|earlier| !flush.covers(earlier));
        pending.flushes.reserve_exact(1);
        pending.flushes.push(flush);
        pending.flushes.len()
    }

    /// Returns the position from which to free entries next.
    fn next_turn(&mut self) -> Option<Position> {
        let later = self
            .slots
            .iter()
            .find(|(slot, _)| Some(**slot) > self.cursor);
        let (slot, pending) = later.or(self.slots.first_key_value())?;
        self.cursor = Some(*slot);
        Some(pending.freed_until)
    }

    /// Records that no flushed entry is left between `from` and `end`, or else the end of the
    /// shard.
    fn record_freed(&mut self, from: Position, end: Option<Position>) {
        self.slots.retain(|slot, pending| {
            if pending.freed_until < from {
                return true;
            }
            let Some(end) = end else { return false };
            pending.freed_until = pending.freed_until.max(end);
            pending.freed_until.slot() == slot.index()
        });
    }
}

impl Flush {
    fn hides(&self, item: &Item) -> bool {
        item.version() < self.version && self.scopes.iter().any(|scope| scope.covers(item.key()))
    }

    fn covers(&self, other: &Flush) -> bool {
        let contains = |inner| self.scopes.iter().any(|scope| scope.contains(inner));
        self.version >= other.version && other.scopes.iter().all(contains)
    }
}
