//! Reads the store slot by slot, as sync and handoff do.

use super::Store;
use crate::{Filter, Key, Position, Slot, SlotSet, UptimeMs, Version, listing};

impl Store {
    /// The number of shards. All entries of a slot are in one shard.
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// The shard that holds a slot's entries.
    pub(super) fn shard_of(&self, slot: Slot) -> usize {
        listing::shard_of(slot.index(), self.shards.len())
    }

    /// The keys and versions of all records in these slots; see [`Store::visit`].
    pub fn versions(&self, slots: &SlotSet, now: UptimeMs) -> Vec<(Key, Version)> {
        let mut versions = Vec::new();
        self.visit(slots, now, |_, key, version| {
            versions.extend(Key::from_bytes(key).ok().map(|key| (key, version)));
        });
        versions
    }

    /// Calls `see` with the slot and the bytes of each key that passes the filter, from the position `at` to the end of its list.
    /// Returns the first position after that which such a key can have. The shard is locked meanwhile, so `see` has to be quick.
    pub fn keys_at(
        &self,
        at: Position,
        filter: &Filter,
        now: UptimeMs,
        see: impl FnMut(Slot, &[u8]),
    ) -> Option<Position> {
        let (number, after_shard) = at.shard(self.shards.len());
        let next = self.shards[number].lock().keys_at(at, filter, now, see);
        next.or(after_shard)?.next_in(&filter.slots)
    }

    /// The keys with the longest values, with the length of each value. This goes through all shards, one after another.
    pub fn largest(&self, count: usize, now: UptimeMs) -> Vec<(Key, usize)> {
        let mut largest: Vec<(usize, Box<[u8]>)> = Vec::new();
        for shard in &self.shards {
            for (key, bytes) in shard.lock().lengths(now) {
                if largest.len() == count && largest.last().is_none_or(|(least, _)| bytes <= *least) {
                    continue;
                }
                let place = largest.partition_point(|(other, _)| *other >= bytes);
                largest.insert(place, (bytes, key.into()));
                largest.truncate(count);
            }
        }
        let parse = |(bytes, key): (usize, Box<[u8]>)| Some((Key::from_bytes(&key).ok()?, bytes));
        largest.into_iter().filter_map(parse).collect()
    }

    /// Calls `see` with the slot, the key and the version of each record in these slots: entries, then the tombstones of their shard.
    /// An expired entry counts as its tombstone, and a tombstone whose time is over is left out. A lock is held for one list of
    /// entries at a time, for less than a millisecond. So a record that is written or moved meanwhile may be missed, or seen twice.
    pub fn visit(&self, slots: &SlotSet, now: UptimeMs, mut see: impl FnMut(Slot, &[u8], Version)) {
        let mut see = |(key, version): (&[u8], Version)| {
            let slot = Slot::of(key);
            if slots.contains(slot) {
                see(slot, key, version);
            }
        };
        let mut at = Position::START.next_in(slots);
        while let Some(position) = at {
            let (number, after_shard) = position.shard(self.shards.len());
            let shard = self.shards[number].lock();
            let (entries, next) = shard.versions_at(position, now);
            entries.for_each(&mut see);
            at = next.or(after_shard).and_then(|next| next.next_in(slots));
            if at.is_none_or(|at| at.shard(self.shards.len()).0 != number) {
                shard.deleted_versions(now).for_each(&mut see);
            }
        }
    }

    /// Divides slots into parts with no more than about this many `records` each.
    pub fn parts(&self, slots: &SlotSet, records: usize) -> Vec<SlotSet> {
        listing::parts(slots, (self.len() + self.tombstones()).div_ceil(records).max(1))
    }
}
