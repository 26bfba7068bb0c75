//! Owns one part of the store: its entries and tombstones, and what they say together about a key.
//!
//! It takes no lock: the store has one lock for each shard. Invariants: no key has both an item and a tombstone. An
//! expired item counts as the tombstone that it leaves, and a flushed record as the tombstone of the flush, so an answer
//! does not depend on when they are freed.

use std::sync::Arc;

use super::{Current, Evicted, Lookup, Swept, entries::Entries, item::Item, tombstones::Tombstones};
use crate::{Filter, Flushes, Key, Position, Record, Slot, Tombstone, UptimeMs, Version};

pub(super) struct Shard {
    entries: Entries,
    tombstones: Tombstones,
    pub(super) flushes: Arc<Flushes>,
    /// The greatest version that was ever stored.
    newest: Option<Version>,
}

/// The stored form of a new record.
pub(super) enum New {
    Item(Item),
    Tombstone(Tombstone),
}

/// Tombstones get one part in this many of the shard's bytes. With keys of 16 bytes that is 136 tombstones per MiB of
/// the store.
const TOMBSTONES_SHARE: usize = 32;

impl Shard {
    pub(super) fn new(budget: usize, hash_seed: u64) -> Shard {
        let entries = Entries::new(Shard::entries_budget(budget), hash_seed);
        let tombstones = Tombstones::new(budget / TOMBSTONES_SHARE);
        Shard { entries, tombstones, flushes: Arc::default(), newest: None }
    }

    /// The cost of the largest item that fits a shard with this budget.
    pub(super) fn item_bytes_max(budget: usize) -> usize {
        Entries::item_bytes_max(Shard::entries_budget(budget))
    }

    fn entries_budget(budget: usize) -> usize {
        budget - budget / TOMBSTONES_SHARE
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn tombstones(&self) -> usize {
        self.tombstones.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.entries.bytes() + self.tombstones.bytes()
    }

    pub(super) fn get(&mut self, key: &Key, now: UptimeMs) -> Lookup {
        match self.entries.get(key).filter(|item| !self.flushes.hide(key.as_bytes(), item.version())) {
            Some(item) if item.expired(now).is_none() => Lookup::Hit(item.to_entry()),
            Some(_) => {
                if let Some(item) = self.entries.take(key) {
                    self.bury(&item, now);
                }
                Lookup::Expired
            }
            None => match self.tombstone(key, now) {
                Some(Tombstone { version, is_evicted: true, .. }) => Lookup::Evicted(version),
                Some(Tombstone { version, .. }) => Lookup::Deleted(version),
                None => Lookup::Miss,
            },
        }
    }

    pub(super) fn peek(&self, key: &Key, now: UptimeMs) -> Option<Record> {
        let tombstone = || self.tombstone(key, now).map(Record::Tombstone);
        let record = |item: &Item| record_of(item, now).filter(|_| !self.is_flushed(item));
        self.entries.peek(key, record).flatten().or_else(tombstone)
    }

    pub(super) fn current(&self, key: &Key, now: UptimeMs) -> Option<Current> {
        let tombstone = || self.tombstone(key, now).map(Current::from);
        let current = |item: &Item| current_of(item, now).filter(|_| !self.is_flushed(item));
        self.entries.peek(key, current).flatten().or_else(tombstone)
    }

    /// The tombstone of a key or that of its flush, whichever is newer.
    fn tombstone(&self, key: &Key, now: UptimeMs) -> Option<Tombstone> {
        let own = self.tombstones.get(key.as_bytes(), now);
        self.flushes.tombstone(key.as_bytes(), own.map(|own| own.version)).or(own)
    }

    fn is_flushed(&self, item: &Item) -> bool {
        self.flushes.hide(item.key(), item.version())
    }

    fn is_live(&self, item: &Item, now: UptimeMs) -> bool {
        item.expired(now).is_none() && !self.is_flushed(item)
    }

    /// The greatest version of any record or flush that the shard has had.
    pub(super) fn newest(&self) -> Option<Version> {
        self.newest.max(self.flushes.newest())
    }

    /// Frees the flushed items of the list that has this position. Returns how many, and where the next list begins.
    pub(super) fn free_flushed(&mut self, position: Position) -> (usize, Option<Position>) {
        let (items, next) = self.entries.iter_at(position);
        let flushed = items.filter(|item| self.is_flushed(item));
        let keys: Vec<Key> = flushed.filter_map(|item| Key::from_bytes(item.key()).ok()).collect();
        for key in &keys {
            self.entries.take(key);
            self.entries.shrink(key);
        }
        (keys.len(), next)
    }

    /// Whether the entry of this version was evicted, and the shard has nothing newer.
    pub(super) fn has_evicted(&self, key: &Key, version: Version, now: UptimeMs) -> bool {
        self.tombstone(key, now).is_some_and(|tombstone| tombstone.is_evicted && tombstone.version == version)
    }

    pub(super) fn may_have_evicted(&self, key: &Key, now: UptimeMs) -> bool {
        self.entries.has_evicted()
            && self.entries.peek(key, |_| ()).is_none()
            && self.tombstone(key, now).is_none_or(|tombstone| tombstone.is_evicted)
    }

    /// Leaves the tombstone of a record that was evicted, unless the shard has the same or a newer version of the key.
    pub(super) fn note_evicted(&mut self, key: &Key, version: Version, now: UptimeMs) {
        if self.current(key, now).is_none_or(|current| current.version < version) {
            self.replace(key, New::Tombstone(Tombstone::of_evicted(version, now)), false, now);
        }
    }

    /// Replaces the record of a key. A new item that has already expired leaves only its tombstone, if it leaves one.
    /// An item must cost no more than [`Shard::item_bytes_max`]. If `watches`, the entries that are evicted leave tombstones.
    pub(super) fn replace(&mut self, key: &Key, new: New, watches: bool, now: UptimeMs) -> Evicted {
        self.newest = self.newest.max(Some(match &new {
            New::Item(item) => item.version(),
            New::Tombstone(tombstone) => tombstone.version,
        }));
        self.entries.take(key);
        self.tombstones.remove(key.as_bytes());
        match new {
            New::Item(item) if item.expired(now).is_some() => self.bury(&item, now),
            New::Item(item) => {
                // No entry is evicted while there are expired ones, however many expire at once.
                while self.entries.has_expired(now)
                    && self.entries.has_no_room_for(key, &item)
                    && let Some(expired) = self.entries.take_expired(now)
                {
                    self.bury(&expired, now);
                }
                let watches = watches && !crate::is_planted("evict-without-mark");
                let tombstones = &mut self.tombstones;
                return self.entries.insert(key, item, |gone| {
                    if watches {
                        tombstones.put(gone.key(), Tombstone::of_evicted(gone.version(), now));
                    }
                });
            }
            New::Tombstone(tombstone) => self.remember(key.as_bytes(), tombstone.standing(now)),
        }
        self.entries.shrink(key);
        Evicted::default()
    }

    pub(super) fn remove_version(&mut self, key: &Key, version: Version) -> bool {
        if self.tombstones.remove_version(key.as_bytes(), version) {
            return true;
        }
        let removed =
            self.entries.peek(key, Item::version) == Some(version) && self.entries.take(key).is_some();
        self.entries.shrink(key);
        removed
    }

    /// The keys and versions of the items in the list that has this position, from the least to the most recently used, and where the
    /// next list begins. An expired item counts as its tombstone.
    pub(super) fn versions_at(
        &self,
        position: Position,
        now: UptimeMs,
    ) -> (impl Iterator<Item = (&[u8], Version)>, Option<Position>) {
        let (items, next) = self.entries.iter_at(position);
        let items = items.filter(|item| !self.is_flushed(item));
        (items.filter_map(move |item| Some((item.key(), current_of(item, now)?.version))), next)
    }

    /// The keys and versions of the tombstones whose time is not over.
    pub(super) fn deleted_versions(&self, now: UptimeMs) -> impl Iterator<Item = (&[u8], Version)> {
        self.tombstones.iter(now).filter(|(key, version)| !self.flushes.hide(key, *version))
    }

    /// Calls `see` with the slot and the key of each live item that passes the filter, in the list that has this position. Returns
    /// where the next list begins.
    pub(super) fn keys_at(
        &self,
        position: Position,
        filter: &Filter,
        now: UptimeMs,
        mut see: impl FnMut(Slot, &[u8]),
    ) -> Option<Position> {
        let (items, next) = self.entries.iter_at(position);
        for item in items.filter(|item| filter.scope.covers(item.key()) && self.is_live(item, now)) {
            let slot = Slot::of(item.key());
            let is_wanted =
                filter.slots.contains(slot) && filter.is_hash.is_none_or(|is| is == item.is_hash());
            // Lists are divided and merged between two calls.
            if is_wanted && Position::of(slot, item.key()) >= position {
                see(slot, item.key());
            }
        }
        next
    }

    /// The key of each live item, with the length of its value.
    pub(super) fn lengths(&self, now: UptimeMs) -> impl Iterator<Item = (&[u8], usize)> {
        let items = self.entries.iter().filter(move |item| self.is_live(item, now));
        items.map(|item| (item.key(), item.value_bytes()))
    }

    /// Frees up to `limit` records whose time is over: items before tombstones, the earliest first.
    pub(super) fn sweep(&mut self, now: UptimeMs, limit: usize) -> Swept {
        let mut swept = Swept::default();
        while swept.records() < limit
            && let Some(item) = self.entries.take_expired(now)
        {
            swept.entries += 1;
            self.bury(&item, now);
        }
        while swept.records() < limit && self.tombstones.remove_over(now) {
            swept.tombstones += 1;
        }
        swept
    }

    /// Adds the tombstone that an expired item leaves.
    fn bury(&mut self, item: &Item, now: UptimeMs) {
        let tombstone =
            item.expired(now).and_then(|expiry| Tombstone::of_expired(item.version(), expiry, now));
        self.remember(item.key(), tombstone);
    }

    fn remember(&mut self, key: &[u8], tombstone: Option<Tombstone>) {
        if let Some(tombstone) = tombstone {
            self.tombstones.put(key, tombstone);
        }
    }
}

/// The record that an item stands for: its entry, or the tombstone that it leaves if it has expired.
fn record_of(item: &Item, now: UptimeMs) -> Option<Record> {
    match item.expired(now) {
        Some(expiry) => Tombstone::of_expired(item.version(), expiry, now).map(Record::Tombstone),
        None => Some(Record::Entry(item.to_entry())),
    }
}

/// What [`record_of`] returns, without the value.
fn current_of(item: &Item, now: UptimeMs) -> Option<Current> {
    match item.expired(now) {
        Some(expiry) => Tombstone::of_expired(item.version(), expiry, now).map(Current::from),
        None => Some(Current { version: item.version(), live: true }),
    }
}

impl From<Tombstone> for Current {
    fn from(tombstone: Tombstone) -> Current {
        Current { version: tombstone.version, live: false }
    }
}
