//! One shard of the store: the entries and tombstones for a range of slots, kept within a memory budget. The
//! caller is responsible for locking.
//!
//! Invariants:
//!
//! - A key has at most one record.
//! - Lookups treat expired entries and flushed (prefix-deleted) records as tombstones, whether or not their
//!   memory has been freed yet.
//! - Removing a record counts as an eviction (see `Store::low_water_mark`). The exceptions are overwrites,
//!   flushes and `Store::remove_version`.

use std::ops::Range;
use std::sync::Arc;

use shoal_types::{Cause, Flushes, Key, Moment, Position, Record, Sequence, UptimeMs, Version, is_injected};

use super::buffers::Buffers;
use super::defrag::Defrag;
use super::item::Item;
use super::reads::Reads;
use super::slots::Slots;
use super::table::{Sweep, Table};
use super::{Current, Evicted, EvictionPolicy, Held, Lookup, Put, Source, Summary};

/// Each shard reserves `1 / TOMBSTONES_SHARE` of its budget for tombstones. With 16-byte keys, that is enough
/// for about 300 tombstones per MiB of store memory.
const TOMBSTONES_SHARE: usize = 32;
/// Each shard reserves `1 / HEADROOM_SHARE` of its entry budget as headroom, which clients cannot fill with
/// non-evictable entries. Other owners keep replicating writes until they learn that the shard is full, and
/// the headroom leaves space for those writes.
const HEADROOM_SHARE: usize = 16;
/// When another node reports that it used a key at most this many milliseconds ago, the shard rounds the time
/// up to now. These reports always arrive slightly late, so their exact times would put the LRU lists out of
/// order and force frequent sorting.
const RECENT_MS: u64 = 250;

/// How much a shard shrinks while it holds its lock once. Evicting this much takes about a millisecond.
const SHRINK_STEP_BYTES: usize = 128 << 10;

// The indexes of a shard's tables.
const EVICTABLE: usize = 0;
/// The table of non-evictable entries: under `volatile-lru`, the entries without a TTL.
const PROTECTED: usize = 1;
const DELETED: usize = 2;
const EXPIRED: usize = 3;
pub(super) const ENTRIES: Range<usize> = EVICTABLE..DELETED;
pub(super) const TOMBSTONES: Range<usize> = DELETED..EXPIRED + 1;

pub(super) struct Shard {
    pub(super) tables: [Table; 4],
    pub(super) slots: Slots,
    pub(super) reads: Reads,
    pub(super) flushes: Arc<Flushes>,
    buffers: Arc<Buffers>,
    defrag: Arc<Defrag>,
    policy: EvictionPolicy,
    entries_budget: usize,
    tombstones_budget: usize,
    /// The highest version ever stored.
    newest: Option<Version>,
    /// The number of expired entries freed since the last `tick`, excluding those freed by `get`.
    expirations: usize,
    /// The large collections that were removed since the shard was locked.
    pub(super) garbage: Vec<Arc<Sequence>>,
}

impl Shard {
    pub(super) fn new(
        slots: Slots,
        reads: Reads,
        buffers: Arc<Buffers>,
        defrag: Arc<Defrag>,
        budget: usize,
        policy: EvictionPolicy,
        seed: u64,
    ) -> Shard {
        Shard {
            tables: std::array::from_fn(|_| Table::new(seed)),
            slots,
            reads,
            flushes: Arc::default(),
            buffers,
            defrag,
            policy,
            entries_budget: budget - budget / TOMBSTONES_SHARE,
            tombstones_budget: budget / TOMBSTONES_SHARE,
            newest: None,
            expirations: 0,
            garbage: Vec::new(),
        }
    }

    /// Returns the memory cost of the largest item that fits in a shard with the given budget.
    pub(super) fn item_bytes_max(budget: usize) -> usize {
        Table::item_bytes_max(budget - budget / TOMBSTONES_SHARE)
    }

    /// Moves the shard's budget toward `budget`, and evicts what no longer fits. Returns whether it has changed.
    pub(super) fn resize(&mut self, budget: usize, evicted: &mut Evicted, now: UptimeMs) -> bool {
        let before = self.entries_budget + self.tombstones_budget;
        if budget == before {
            return false;
        }
        let budget = budget.max(before.saturating_sub(SHRINK_STEP_BYTES));
        (self.entries_budget, self.tombstones_budget) =
            (budget - budget / TOMBSTONES_SHARE, budget / TOMBSTONES_SHARE);
        self.defrag.record_growth(before.saturating_sub(budget));
        self.trim_entries(evicted, now);
        self.trim_tombstones();
        true
    }

    /// Evicts the entries that do not fit in the budget beside the [`Buffers`].
    pub(super) fn trim_entries(&mut self, evicted: &mut Evicted, now: UptimeMs) {
        let budget = self.buffers.remainder_of(self.entries_budget);
        while self.bytes(ENTRIES) > budget && self.make_space(evicted, now) {}
    }

    pub(super) fn len(&self, tables: Range<usize>) -> usize {
        self.tables[tables].iter().map(Table::len).sum()
    }

    pub(super) fn bytes(&self, tables: Range<usize>) -> usize {
        self.tables[tables].iter().map(Table::bytes).sum()
    }

    /// Returns the highest version among the active flushes and all records ever stored in the shard.
    pub(super) fn newest(&self) -> Option<Version> {
        self.newest.max(self.flushes.newest())
    }

    pub(super) fn get(&mut self, key: &Key, now: UptimeMs) -> Lookup {
        let found = self.tables[ENTRIES].iter_mut().find_map(|table| table.get(key, now));
        match found.filter(|item| !self.flushes.hides(key.as_bytes(), item.version())) {
            Some(item) if !item.is_expired(now) => {
                self.reads.record_read(key, item);
                Lookup::Hit(item.to_entry())
            }
            Some(_) => {
                if let Some(item) = self.take(key) {
                    self.insert_tombstone(key.position(), item.to_tombstone(Cause::Expired));
                }
                Lookup::Expired
            }
            None if !self.slots.evicted.contains(key.slot()) => Lookup::Absent,
            None => {
                let tombstone =
                    |item: &Item| (!self.is_flushed(item)).then(|| (item.version(), item.stored_cause()));
                match self.tables[TOMBSTONES].iter().find_map(|table| table.peek(key, tombstone)).flatten() {
                    Some((version, Some(Cause::Evicted))) => Lookup::Miss(Some(version)),
                    Some(_) => Lookup::Absent,
                    None => {
                        Lookup::Miss(self.flushes.tombstone(key.as_bytes(), None).map(|flush| flush.version))
                    }
                }
            }
        }
    }

    /// Reads the key's item, unless a flush hides it.
    fn read<R>(&self, key: &Key, read: impl Fn(&Item) -> R) -> Option<R> {
        let visible = |item: &Item| (!self.is_flushed(item)).then(|| read(item));
        self.tables.iter().find_map(|table| table.peek(key, visible)).flatten()
    }

    pub(super) fn held(&self, key: &Key, now: UptimeMs) -> Held {
        self.slots.prefetch(key);
        self.read(key, |item| Held::Record(item.to_record(now), item.used_at())).unwrap_or_else(|| {
            let flush = self.flushes.tombstone(key.as_bytes(), None).map(Record::Tombstone);
            Held::Nothing { flush, low_water_mark: self.slots.get(key.slot()).low_water_mark() }
        })
    }

    /// Returns the version and state of the key's stored record. Unlike `current`, this returns `None` for a
    /// flushed key.
    pub(super) fn own(&self, key: &Key, now: UptimeMs) -> Option<Current> {
        self.read(key, |item| Current { version: item.version(), cause: item.cause(now) })
    }

    /// Returns a summary of the key's record, or of the flush that covers the key.
    pub(super) fn current(&self, key: &Key, now: UptimeMs) -> Option<Current> {
        self.own(key, now).or_else(|| {
            let flush = self.flushes.tombstone(key.as_bytes(), None)?;
            Some(Current { version: flush.version, cause: Some(flush.cause) })
        })
    }

    pub(super) fn is_flushed(&self, item: &Item) -> bool {
        self.flushes.hides(item.key(), item.version())
    }

    /// Returns whether the shard may have evicted or dropped a record of `key` that was written at or after
    /// `since`.
    pub(super) fn may_have_forgotten(&self, key: &Key, since: Moment, now: UptimeMs) -> bool {
        self.slots.get(key.slot()).low_water_mark() >= Some(since) && self.own(key, now).is_none()
    }

    pub(super) fn may_have_evicted(&self, key: &Key, now: UptimeMs) -> bool {
        self.slots.evicted.contains(key.slot())
            && self.current(key, now).is_none_or(|current| current.cause == Some(Cause::Evicted))
    }

    /// Returns whether the shard rejects client writes that need more memory.
    pub(super) fn is_full(&self) -> bool {
        self.tables[PROTECTED].bytes() > self.protected_bytes_max()
    }

    /// Returns whether the shard has room for `bytes` more bytes of non-evictable entries. Half of the
    /// reserved headroom (see `HEADROOM_SHARE`) counts as available.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.tables[PROTECTED].bytes().saturating_add(bytes)
            <= self.protected_budget() - self.protected_budget() / HEADROOM_SHARE / 2
    }

    fn protected_bytes_max(&self) -> usize {
        self.protected_budget() - self.protected_budget() / HEADROOM_SHARE
    }

    fn protected_budget(&self) -> usize {
        self.buffers.protected_part_of(self.entries_budget)
    }

    /// Returns whether the shard has room for a client's write of `item`.
    ///
    /// `reserved` is the memory that earlier writes of the same commit will take.
    pub(super) fn has_space_for(
        &self,
        key: &Key,
        item: &Item,
        is_replica_full: bool,
        reserved: usize,
    ) -> bool {
        if self.policy == EvictionPolicy::AllKeysLru && !is_replica_full || item.stored_cause().is_some() {
            return true;
        }
        let kept =
            self.tables[PROTECTED].bytes() - self.tables[PROTECTED].peek(key, Item::cost).unwrap_or_default();
        self.tables[ENTRIES]
            .iter()
            .any(|table| table.peek(key, |older| item.fits_in_place_of(older)) == Some(true))
            || !is_replica_full && kept + reserved + item.cost() <= self.protected_bytes_max()
    }

    /// Returns the last-use time to store when another node reports `used_at`. A very recent time is rounded
    /// up to `now`; see `RECENT_MS`.
    pub(super) fn reported_use(used_at: Moment, now: UptimeMs) -> Moment {
        if used_at.age_ms(now) <= RECENT_MS || is_injected("transfer-is-use") { now.into() } else { used_at }
    }

    /// Records that the key was used at `used_at`, unless the shard knows of a later use.
    pub(super) fn touch(&mut self, key: &Key, used_at: Moment, now: UptimeMs) {
        if used_at == now.into() {
            if let Some(item) = self.tables.iter_mut().find_map(|table| table.get(key, now)) {
                self.reads.record_shared(item);
            }
        } else if self.read(key, |item| item.used_at() < used_at - RECENT_MS) == Some(true)
            && let Some(item) = self.take(key)
        {
            item.set_used_at(used_at);
            self.restore(key, item, now);
        }
    }

    /// Puts back an item that the shard has held before. The key must have no record.
    pub(super) fn restore(&mut self, key: &Key, item: Item, now: UptimeMs) {
        let used_at = item.used_at();
        if !matches!(self.insert(key, item, true, now), Put::Stored { .. }) {
            self.record_lost_entry(key, used_at);
        }
    }

    /// Returns whether another node should send the record that `offered` describes; see `Store::consider`.
    pub(super) fn consider(&mut self, offered: &Summary, only_older: bool, now: UptimeMs) -> bool {
        let (key, used_at) = (&offered.key, Shard::reported_use(offered.used_at, now));
        if let Some(own) = self.own(key, now) {
            let restores = offered.is_live && own.cause == Some(Cause::Evicted) && !only_older;
            if own.version == offered.version && own.is_live() {
                self.touch(key, used_at, now);
            }
            return own.version < offered.version || restores && own.version == offered.version;
        }
        if only_older || self.flushes.hides(key.as_bytes(), offered.version) {
            return false;
        }
        if !offered.is_live {
            // A tombstone's only purpose is to make the shard reject older copies of its key. The shard
            // already rejects copies that date from the slot's `low_water_mark` or earlier, so fetch the
            // tombstone only if it is more recent than the mark.
            return Some(offered.used_at) > self.slots.get(key.slot()).low_water_mark();
        }
        // `offered` does not include the entry's size or TTL, so an exact check for space is impossible.
        // Decline the entry only if the shard is nearly full and would evict this entry first.
        let is_nearly_full = self.bytes(ENTRIES) > self.entries_budget - self.entries_budget / 256;
        let is_declined = self.policy == EvictionPolicy::AllKeysLru
            && is_nearly_full
            && self.tables[EVICTABLE].oldest() > Some(used_at);
        if is_declined {
            self.record_lost_entry(key, used_at);
        }
        !is_declined
    }

    /// Returns the record that a write of `record` would replace. An entry restores its own evicted version.
    pub(super) fn replaced_by(&self, key: &Key, record: &Record, now: UptimeMs) -> Option<Current> {
        self.slots.prefetch(key);
        let evicted = Current { version: record.version(), cause: Some(Cause::Evicted) };
        self.current(key, now).filter(|current| !(matches!(record, Record::Entry(_)) && *current == evicted))
    }

    /// Stores `item` unless `current`, the record that it would replace, is the same version or newer.
    pub(super) fn put_if_newer(
        &mut self,
        key: &Key,
        item: Item,
        source: Source,
        current: Option<Current>,
        now: UptimeMs,
    ) -> Put {
        match current {
            Some(current) if current.version >= item.version() => Put::Stale { held: current.version },
            _ => self.put(key, item, source, current, now),
        }
    }

    /// Stores `item` without comparing versions. The caller must check that `item` is newer than `current`,
    /// the record being replaced. `current` is returned in `Put::Stored`.
    pub(super) fn put(
        &mut self,
        key: &Key,
        item: Item,
        source: Source,
        current: Option<Current>,
        now: UptimeMs,
    ) -> Put {
        let (used_at, is_entry, mut is_lost) = (item.used_at(), item.cause(now).is_none(), true);
        let mut is_doubtful = false;
        if let Source::Transfer { current_at, .. } | Source::InUse { current_at } = source {
            is_lost = matches!(source, Source::Transfer { .. });
            is_doubtful = self.may_have_forgotten(key, current_at, now);
            self.reads.record_unshared(&item);
        } else {
            self.reads.record_shared(&item);
        }
        let put = if is_doubtful {
            Put::Doubtful
        } else {
            self.newest = self.newest.max(Some(item.version()));
            let older = self.take(key);
            self.defrag.record_growth(item.allocated_beside(older.as_ref()));
            let is_in_place = older.as_ref().is_some_and(|older| item.fits_in_place_of(older));
            if let Some(older) = older {
                item.set_used_at(used_at.max(older.used_at()));
                is_lost = true;
            }
            self.insert(key, item, is_in_place, now)
        };
        if let Put::Stored { evicted, .. } = put {
            return Put::Stored { evicted, replaced: current };
        }
        if is_entry {
            self.slots.evicted.insert(key.slot());
        }
        if is_lost {
            self.slots.forget(key.slot(), used_at);
        }
        put
    }

    /// Inserts the item for a key that has no record, and evicts other entries if necessary.
    ///
    /// An item that `is_in_place` of the key's previous entry is stored even if the non-evictable entries exceed
    /// a reduced budget. If it has a TTL, it may be evicted at once.
    fn insert(&mut self, key: &Key, item: Item, is_in_place: bool, now: UptimeMs) -> Put {
        let mut evicted = Evicted::default();
        if item.cause(now).is_some() {
            if item.stored_cause() == Some(Cause::Evicted) {
                self.slots.evicted.insert(key.slot());
            }
            self.insert_tombstone(
                key.position(),
                if item.is_expired(now) { item.to_tombstone(Cause::Expired) } else { item },
            );
            return Put::Stored { evicted, replaced: None };
        }
        let is_protected = self.policy == EvictionPolicy::VolatileLru && !item.has_ttl();
        let (table, cost, used_at) =
            (if is_protected { PROTECTED } else { EVICTABLE }, item.cost(), item.used_at());
        let needed = |shard: &Shard| cost + shard.tables[table].growth_at(key.position());
        let total = if is_protected { self.protected_budget() } else { self.entries_budget };
        let capacity = total.saturating_sub(self.tables[PROTECTED].bytes());
        // Drop the entry if it would not fit even after evicting everything. Count hash table growth only for
        // a non-evictable entry: the evictable table would be empty by then, so it would not need to grow.
        if !is_in_place && capacity < if is_protected { needed(self) } else { cost } {
            return Put::Dropped;
        }
        let budget = self.buffers.remainder_of(self.entries_budget);
        while self.bytes(ENTRIES) + needed(self) > budget {
            if !is_protected && used_at < now.into() && self.tables[EVICTABLE].oldest() > Some(used_at) {
                if evicted.entries == 0 {
                    return Put::TooOld;
                }
                // There is still no room, and every entry older than the new one has been evicted. The new
                // entry would be next, so treat it as stored and then immediately evicted.
                self.record_lost_entry(key, used_at);
                return Put::Stored { evicted, replaced: None };
            }
            if !self.make_space(&mut evicted, now) {
                break;
            }
        }
        self.slots.add(&item);
        self.tables[table].insert(key.position(), item);
        self.reads.advance(cost, capacity, now);
        // Check the budget again, because a hash table may have grown unexpectedly. hashbrown marks the
        // buckets of removed items as deleted, and these markers can force a table to grow before it is full.
        while self.bytes(ENTRIES) > self.entries_budget {
            if !self.make_space(&mut evicted, now) {
                self.tables[table].compact(key.position());
                break;
            }
        }
        Put::Stored { evicted, replaced: None }
    }

    /// Frees some expired entries if that is cheap, and otherwise evicts one entry. Returns `false` if there
    /// is nothing to evict.
    fn make_space(&mut self, evicted: &mut Evicted, now: UptimeMs) -> bool {
        self.tables[EVICTABLE].is_between_evictions() && self.sweep(Sweep::Dense, now).is_some()
            || self.evict(evicted, now)
    }

    fn evict(&mut self, evicted: &mut Evicted, now: UptimeMs) -> bool {
        let Some(item) = self.tables[EVICTABLE].take_oldest() else { return false };
        self.release(&item);
        if !self.is_flushed(&item) {
            self.slots.forget(item.slot(), item.used_at());
        }
        if item.is_expired(now) {
            self.expirations += 1;
        } else if !self.is_flushed(&item) {
            self.slots.evicted.insert(item.slot());
            evicted.entries += 1;
            evicted.bytes += item.cost();
            evicted.idle_ms = item.used_at().age_ms(now);
        }
        true
    }

    /// Records that this shard has dropped or rejected an entry for `key`. Another owner may still have the
    /// entry.
    fn record_lost_entry(&mut self, key: &Key, used_at: Moment) {
        self.slots.forget(key.slot(), used_at);
        self.slots.evicted.insert(key.slot());
    }

    /// Inserts a tombstone, and drops the oldest tombstones if the tombstone budget is exceeded. The
    /// `DELETED` and `EXPIRED` tables each get half of the budget, and can borrow each other's unused space.
    fn insert_tombstone(&mut self, position: Position, item: Item) {
        if is_injected("no-tombstones") {
            return;
        }
        self.slots.add(&item);
        let table = if item.stored_cause() == Some(Cause::Expired) { EXPIRED } else { DELETED };
        self.tables[table].insert(position, item);
        self.trim_tombstones();
    }

    fn trim_tombstones(&mut self) {
        while self.bytes(TOMBSTONES) > self.tombstones_budget {
            let is_over = self.tables[EXPIRED].bytes() > self.tombstones_budget / 2;
            self.forget_tombstone(if is_over { EXPIRED } else { DELETED });
        }
    }

    fn forget_tombstone(&mut self, table: usize) {
        if let Some(item) = self.tables[table].take_oldest() {
            self.release(&item);
            self.slots.forget(item.slot(), item.used_at());
        }
    }

    /// Removes up to `limit` tombstones from the `EXPIRED` table, and returns the number removed; see
    /// [`Store::forget_expired`].
    ///
    /// [`Store::forget_expired`]: super::Store::forget_expired
    pub(super) fn forget_expired(&mut self, before: Moment, clock: u64, limit: usize) -> usize {
        let mut examined = 0;
        while examined < limit
            && self.tables[EXPIRED].oldest().is_some_and(|oldest| oldest < before)
            && let Some(item) = self.tables[EXPIRED].take_oldest()
        {
            self.release(&item);
            if item.version().time() > clock {
                self.insert_tombstone(item.position(), item.to_tombstone(Cause::Deleted));
            } else {
                self.slots.forget(item.slot(), item.used_at());
            }
            examined += 1;
        }
        examined
    }

    fn take(&mut self, key: &Key) -> Option<Item> {
        let item = self.tables.iter_mut().find_map(|table| table.take(key))?;
        self.release(&item);
        Some(item)
    }

    /// Accounts for an item that has left its table.
    fn release(&mut self, item: &Item) {
        self.slots.remove(item);
        self.garbage.extend(item.tree());
    }

    pub(super) fn remove_version(&mut self, key: &Key, version: Version) -> bool {
        let held = self.tables.iter().find_map(|table| table.peek(key, Item::version));
        held == Some(version) && self.take(key).is_some()
    }

    pub(super) fn discard(&mut self, key: &Key, version: Version) -> bool {
        let used_at = self.read(key, Item::used_at).filter(|_| self.remove_version(key, version));
        used_at.inspect(|used_at| self.record_lost_entry(key, *used_at)).is_some()
    }

    /// Frees the expired entries of one LRU list. Returns the number of entries visited, or `None` if no list
    /// needs a scan. `sweep` determines which lists need one.
    pub(super) fn sweep(&mut self, sweep: Sweep, now: UptimeMs) -> Option<usize> {
        let (expired, visited) = self.tables[EVICTABLE].take_expired(sweep, now)?;
        self.expirations += expired.len();
        let mut oldest_first = expired;
        oldest_first.sort_by_key(Item::used_at);
        for item in oldest_first {
            self.release(&item);
            self.insert_tombstone(item.position(), item.to_tombstone(Cause::Expired));
        }
        Some(visited)
    }

    /// Runs the shard's periodic maintenance. Returns the number of expired entries freed since the last
    /// call, excluding those freed by `get`.
    pub(super) fn tick(&mut self, now: UptimeMs) -> usize {
        self.reads.advance(0, self.entries_budget, now);
        std::mem::take(&mut self.expirations)
    }

    /// Frees the flushed entries in the LRU lists that cover `position`. Returns the number of entries freed
    /// and the position at which to continue.
    pub(super) fn free_flushed(&mut self, position: Position) -> (usize, Option<Position>) {
        let (mut freed, next) = (0, self.list_after(ENTRIES, position));
        for table in ENTRIES {
            let flushed = self.tables[table]
                .take_where(position, |item| self.flushes.hides(item.key(), item.version()));
            flushed.iter().for_each(|item| self.release(item));
            freed += flushed.len();
        }
        (freed, next)
    }

    /// Returns the start position of the next LRU list after `position` in any of `tables`.
    pub(super) fn list_after(&self, tables: Range<usize>, position: Position) -> Option<Position> {
        self.tables[tables].iter().filter_map(|table| table.list_after(position)).min()
    }
}
