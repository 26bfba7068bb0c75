//! One shard of the store: the entries of a range of slots.
//!
//! Invariants:
//!
//! - A key has at most one entry.
//! - Lookups hide expired and flushed entries, whether or not their memory has been freed.
//! - Every entry that the shard drops by itself is reported by [`Shard::take_dropped`], unless it
//!   was flushed.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use shoal_types::{Entry, Key, Moment, Position, Sequence, Slot, UptimeMs, Version, is_injected};

use super::budget::{Budget, Usage};
use super::defrag::Defrag;
use super::dropped::{DropReason, DroppedQueue};
use super::flush::Flushes;
use super::item::Item;
use super::slots::Slots;
use super::table::{Sweep, Table};
use super::{Dropped, Statistics, StoreConfig, garbage};

/// A last use that is at most this many milliseconds ago is rounded up to now. Transfers always
/// arrive slightly late, so their exact times would put the LRU lists out of order and force
/// frequent sorting.
const RECENT_MS: u64 = 250;
/// How long an expired entry waits for its primary's delete before a sweep drops it.
const EXPIRY_GRACE_MS: u64 = 2000;

// The indexes of a shard's tables.
const EVICTABLE: usize = 0;
/// The table of non-evictable entries: under `volatile-lru`, the entries without a TTL, and under
/// `noeviction`, all.
const PROTECTED: usize = 1;
pub(super) const TABLES: usize = 2;

/// The entries of a range of slots; see [`Store::lock`](super::Store::lock). Every key, slot and
/// position that is passed to a shard must be in that range.
pub struct Shard {
    pub(super) tables: [Table; TABLES],
    pub(super) slots: Slots,
    pub(super) flushes: Flushes,
    dropped: DroppedQueue,
    number: usize,
    pub(super) budget: Arc<Budget>,
    /// The shard's part of each total of the budget, indexed by [`Usage`].
    published: [usize; Usage::ALL.len()],
    reserved_bytes: usize,
    partial_bytes: usize,
    /// Whether other shards must evict for the writes since the shard was locked.
    needs_others: bool,
    defrag: Arc<Defrag>,
    /// How much closer the heap has come to its limit since the shard was locked.
    grown_bytes: usize,
    pub(super) value_bytes_max: usize,
    pub(super) statistics: Statistics,
    /// The large collections that were removed since the shard was locked, each with the bytes that
    /// it does not share with its key's new value.
    pub(super) garbage: Vec<(Arc<Sequence>, usize)>,
}

impl Shard {
    /// Creates an empty shard. `config` has the shard's own seed.
    pub(super) fn new(
        number: usize,
        slots: Range<usize>,
        config: StoreConfig,
        budget: Arc<Budget>,
        defrag: Arc<Defrag>,
    ) -> Shard {
        Shard {
            tables: std::array::from_fn(|_| Table::new(config.hash_seed)),
            slots: Slots::new(slots),
            flushes: Flushes::default(),
            dropped: DroppedQueue::default(),
            number,
            budget,
            published: <_>::default(),
            reserved_bytes: 0,
            partial_bytes: 0,
            needs_others: false,
            defrag,
            grown_bytes: 0,
            value_bytes_max: config.value_bytes_max,
            statistics: Statistics::default(),
            garbage: Vec::new(),
        }
    }

    /// Sets whether this node is the primary of `slot`, which at first it is not.
    ///
    /// In a primary slot, lookups and sweeps drop the expired entries that they find. Elsewhere,
    /// those wait for the primary's delete, and only a sweep that finds one two seconds after its
    /// expiration drops it.
    pub fn set_primary(&mut self, slot: Slot, is_primary: bool) {
        self.slots.set_primary(slot, is_primary);
    }

    /// Looks up a live entry for a client, and marks it as most recently used. Also returns whether
    /// to report this use to the other replicas; see `store/reads.rs`.
    pub fn get(&mut self, key: &Key, now: UptimeMs) -> Option<(Entry, bool)> {
        let found = self.tables.iter_mut().find_map(|table| table.get(key, now));
        let item = found.filter(|item| !self.flushes.hides(item))?;
        if item.is_expired(now) {
            self.expire(key, now);
            return None;
        }
        Some((item.to_entry(), self.budget.reads.record_read(item)))
    }

    /// Looks up a live entry without changing the LRU order.
    pub fn peek(&mut self, key: &Key, now: UptimeMs) -> Option<Entry> {
        self.read_live(key, now, Item::to_entry)
    }

    /// Loads the entries and counters of a few keys into the CPU's cache, so that their misses
    /// overlap.
    pub fn prefetch(&self, keys: &[&Key]) {
        for key in keys {
            self.slots.prefetch(key);
        }
        for table in &self.tables {
            table.prefetch(keys);
        }
    }

    /// Returns how many bytes were put since the shard was locked.
    /// [`Store::finish_writes`](super::Store::finish_writes) may still have to make room for them.
    #[inline]
    pub fn grown_bytes(&self) -> usize {
        self.grown_bytes
    }

    /// Like [`Shard::peek`], but copies only the version.
    pub fn version(&mut self, key: &Key, now: UptimeMs) -> Option<Version> {
        self.read_live(key, now, Item::version)
    }

    /// Returns the entry to which a delta applies, even if it has expired by this node's clock.
    pub fn base(&self, key: &Key) -> Option<Entry> {
        self.read(key, Item::to_entry)
    }

    /// Returns the time since a live entry was last used, in milliseconds.
    pub fn idle_ms(&self, key: &Key, now: UptimeMs) -> Option<u64> {
        self.read(key, |item| {
            (!item.is_expired(now)).then(|| item.used_at().age_ms(now))
        })?
    }

    /// Marks an entry as most recently used, because another replica has reported a read.
    pub fn touch(&mut self, key: &Key, now: UptimeMs) {
        if let Some(item) = self.tables.iter_mut().find_map(|table| table.get(key, now)) {
            self.budget.reads.record_shared(item);
        }
    }

    /// Sets the memory of the writes and collections that were admitted, but have not been put yet.
    #[inline]
    pub fn set_reserved(&mut self, bytes: usize) {
        self.reserved_bytes = bytes;
    }

    /// Sets the memory of the entries that have arrived only in part. They displace others like
    /// whole ones.
    pub fn set_partial(&mut self, bytes: usize) {
        let grown_bytes = bytes.saturating_sub(std::mem::replace(&mut self.partial_bytes, bytes));
        self.grown_bytes += grown_bytes;
        self.needs_others |= grown_bytes > 0;
    }

    /// Replaces the key's entry, whatever its version, and evicts others as needed. If nothing is
    /// left to evict, the store exceeds its budget.
    ///
    /// `is_unshared` says that the value's buffer holds nothing else, so that it can be kept
    /// without a copy. `used_at` is `now`, except for a transferred entry.
    ///
    /// An evictable entry that exceeds the budget, or a transferred one that would be the next to be
    /// evicted, is dropped at once. The limit on strings does not apply, because the primary that has
    /// accepted one can have a higher limit.
    pub fn put(
        &mut self,
        key: &Key,
        entry: &Entry,
        is_unshared: bool,
        used_at: Moment,
        now: UptimeMs,
    ) {
        let item = Item::new(key, entry, is_unshared, rounded_use(used_at, now));
        if used_at < now.into() {
            self.budget.reads.record_unshared(&item);
        } else {
            self.budget.reads.record_shared(&item);
        }

        if self.flushes.hides(&item) {
            self.finish_flushes(key.slot());
        }

        let older = self.take_for(key, item.tree().map_or(0, |tree| tree.memory_bytes()));
        let grown_bytes = item.allocated_beside(older.as_ref());
        self.grown_bytes += grown_bytes;
        match older {
            Some(older) => item.set_used_at(item.used_at().max(older.used_at())),
            None => self.dropped.cancel(key),
        }

        if item.cost() <= self.item_bytes_max() || !self.budget.policy().evicts(item.has_ttl()) {
            self.insert(key, item, now);
            self.budget.reads.advance(
                grown_bytes,
                self.budget
                    .bytes_max()
                    .saturating_sub(self.total(Usage::Protected)),
                now,
            );
        } else {
            self.decline(key, &item, DropReason::TooLarge);
        }
    }

    /// Deletes the key's entry. An expired one counts as an expiration.
    pub fn remove(&mut self, key: &Key, now: UptimeMs) {
        if self
            .take(key)
            .is_some_and(|item| item.is_expired(now) && !self.flushes.hides(&item))
        {
            self.statistics.expirations += 1;
        }
    }

    /// Like [`Shard::remove`], but a live entry counts as an eviction, and a deferred report of the
    /// key is withdrawn.
    pub fn evict(&mut self, key: &Key, now: UptimeMs) {
        match self.take(key) {
            Some(item) if self.flushes.hides(&item) => {}
            Some(item) => self.statistics.count(&item, now),
            None => _ = self.dropped.take_deferred(key),
        }
    }

    /// Appends the entries that the shard has dropped by itself since the last call, except those
    /// whose key has been put again. Buffers and resizing drop entries too, so call this regularly
    /// even for an idle shard.
    ///
    /// Most of a burst is *deferred*, until it is recalled, or [`Shard::peek`] or
    /// [`Shard::version`] misses its key.
    #[inline]
    pub fn take_dropped(&mut self, out: &mut Vec<Dropped>) {
        self.dropped.drain_into(out);
    }

    /// Returns whether any reports of dropped entries are deferred.
    #[inline]
    pub fn has_deferred(&self) -> bool {
        self.dropped.has_deferred()
    }

    /// Passes about a hundred deferred reports to [`Shard::take_dropped`].
    pub fn recall_some(&mut self) {
        self.dropped.recall_some();
    }

    /// Passes at least the deferred reports of `slot` to [`Shard::take_dropped`].
    pub fn recall_slot(&mut self, slot: Slot) {
        self.dropped.recall_slot(slot);
    }

    /// Drops the expired entries of one LRU list; see [`Shard::set_primary`]. Returns the number of
    /// entries visited, or `None` if no list needs a scan. `sweep` determines which lists need one.
    pub fn sweep(&mut self, sweep: Sweep, now: UptimeMs) -> Option<usize> {
        let due_at = |item: &Item| {
            let is_waiting = item.is_expired(now) && !self.slots.is_primary(item.slot());
            if is_waiting {
                item.expires_at() + EXPIRY_GRACE_MS
            } else {
                item.expires_at()
            }
        };
        let mut tables = self.tables.iter_mut();
        let (expired, visited) = tables.find_map(|table| table.take_expired(sweep, now, due_at))?;
        for item in expired {
            self.release(&item);
            self.report(&item, now);
        }
        Some(visited)
    }

    /// Runs when the lock is released. Any earlier, a small request on another thread would
    /// defragment for a large one.
    pub(super) fn publish(&mut self) {
        for usage in Usage::ALL {
            let bytes = self.own(usage);
            self.budget.update(
                usage,
                std::mem::replace(&mut self.published[usage as usize], bytes),
                bytes,
            );
        }
        if std::mem::take(&mut self.needs_others) {
            self.budget.is_exceeded.store(true, Relaxed);
        }
        if self.grown_bytes > 0 {
            self.defrag
                .record_growth(std::mem::take(&mut self.grown_bytes));
        }
    }

    /// Leaves large garbage to [`Store::free_garbage`](super::Store::free_garbage), and returns the
    /// rest.
    pub(super) fn take_small_garbage(&mut self) -> Vec<Arc<Sequence>> {
        let mut small = Vec::new();
        for (tree, bytes) in std::mem::take(&mut self.garbage) {
            if bytes < garbage::STEP_BYTES {
                small.push(tree);
            } else {
                self.budget.garbage.add(tree, bytes);
            }
        }
        small
    }

    pub(super) fn len(&self) -> usize {
        self.tables.iter().map(Table::len).sum()
    }

    /// Evicts until the store is within its budget, or another shard has older entries.
    pub(super) fn trim(&mut self, now: UptimeMs) {
        while self.total(Usage::Entries) > self.budget.entry_bytes_max() && self.make_space(now) {}
    }

    /// Removes the flushed and the matching entries of the LRU lists that cover `position`. Returns
    /// their number.
    pub(super) fn remove_where(
        &mut self,
        position: Position,
        matches: impl Fn(&Item) -> bool,
    ) -> usize {
        let before = self.len();
        for table in 0..TABLES {
            for item in self.tables[table]
                .take_where(position, |item| self.flushes.hides(item) || matches(item))
            {
                self.release(&item);
            }
        }
        before - self.len()
    }

    /// Returns the start position of the next LRU list after `position` in either table.
    pub(super) fn list_after(&self, position: Position) -> Option<Position> {
        self.tables
            .iter()
            .filter_map(|table| table.list_after(position))
            .min()
    }

    fn own(&self, usage: Usage) -> usize {
        match usage {
            Usage::Entries => {
                self.tables.iter().map(Table::bytes).sum::<usize>() + self.partial_bytes
            }
            Usage::Protected => self.tables[PROTECTED].bytes(),
            Usage::Reserved => self.reserved_bytes,
        }
    }

    /// Returns the total of all shards, with the changes since this one was locked.
    pub(super) fn total(&self, usage: Usage) -> usize {
        self.budget.total(usage) - self.published[usage as usize] + self.own(usage)
    }

    /// Reads the key's item, unless a flush hides it.
    pub(super) fn read<R>(&self, key: &Key, read: impl Fn(&Item) -> R) -> Option<R> {
        let visible = |item: &Item| (!self.flushes.hides(item)).then(|| read(item));
        self.tables
            .iter()
            .find_map(|table| table.peek(key, visible))?
    }

    fn read_live<R>(&mut self, key: &Key, now: UptimeMs, read: impl Fn(&Item) -> R) -> Option<R> {
        match self.read(key, |item| (!item.is_expired(now)).then(|| read(item))) {
            Some(Some(live)) => return Some(live),
            Some(None) => self.expire(key, now),
            None => {}
        }
        self.dropped.recall_key(key);
        None
    }

    /// Drops an entry that a lookup has found expired, if this node is its primary.
    fn expire(&mut self, key: &Key, now: UptimeMs) {
        if self.slots.is_primary(key.slot())
            && let Some(item) = self.take(key)
        {
            self.report(&item, now);
        }
    }

    pub(super) fn item_bytes_max(&self) -> usize {
        Table::item_bytes_max(self.budget.bytes_max())
    }

    /// Inserts the item for a key that has no entry, and evicts other entries if necessary.
    fn insert(&mut self, key: &Key, item: Item, now: UptimeMs) {
        let is_evictable = self.budget.policy().evicts(item.has_ttl());
        let table = if is_evictable { EVICTABLE } else { PROTECTED };
        let cost = item.cost();
        let used_at = item.used_at();

        let budget = self.budget.entry_bytes_max();
        while self.total(Usage::Entries) + cost + self.tables[table].growth_at(key.position())
            > budget
        {
            if is_evictable && used_at < now.into() && self.is_oldest(used_at, now) {
                return self.decline(key, &item, drop_reason(&item, now));
            }
            if !self.make_space(now) {
                self.needs_others = self.budget.next_shard(now).is_some();
                break;
            }
        }

        self.slots.add(&item);
        self.file(table, key.position(), item);

        // Check the budget again, because a hash table may have grown unexpectedly. hashbrown marks
        // the buckets of removed items as deleted, and these markers can force a table to grow
        // before it is full.
        while !self.needs_others && self.total(Usage::Entries) > self.budget.bytes_max() {
            let is_alone = is_evictable && self.tables[EVICTABLE].len() == 1;
            if is_alone || !self.make_space(now) {
                self.tables[table].compact(key.position());
                self.needs_others = self
                    .budget
                    .next_shard(now)
                    .is_some_and(|shard| shard != self.number);
                break;
            }
        }
    }

    fn file(&mut self, table: usize, position: Position, item: Item) {
        let used_at = item.used_at();
        let sweep_at = self.tables[table].insert(position, item);
        if table == EVICTABLE {
            self.budget.note_use(self.number, used_at, sweep_at);
        }
    }

    /// Moves the items of the lists that cover `position` to the table that the policy now has for them.
    pub(super) fn refile(&mut self, position: Position) {
        let policy = self.budget.policy();
        for (from, to) in [(EVICTABLE, PROTECTED), (PROTECTED, EVICTABLE)] {
            let is_misplaced = |item: &Item| policy.evicts(item.has_ttl()) == (to == EVICTABLE);
            for item in self.tables[from].take_where(position, is_misplaced) {
                self.file(to, item.to_key().position(), item);
            }
        }
    }

    /// Drops an item instead of inserting it.
    fn decline(&mut self, key: &Key, item: &Item, reason: DropReason) {
        self.discard(item, 0);
        self.dropped.push(key.clone(), item.version(), reason);
    }

    /// Sweeps an LRU list if that is worthwhile, and otherwise evicts one entry. Returns `false` if
    /// this shard has none of the oldest.
    fn make_space(&mut self, now: UptimeMs) -> bool {
        if self.budget.sweep_at[self.number].load(Relaxed) <= now.0 {
            if self.sweep(Sweep::Dense, now).is_some() {
                return true;
            }
            self.budget.sweep_at[self.number].store(self.tables[EVICTABLE].dense_at().0, Relaxed);
        }
        if !self
            .publish_oldest(now)
            .is_some_and(|used_at| self.budget.is_next(used_at, now))
        {
            return false;
        }
        let Some(item) = self.tables[EVICTABLE].take_oldest(now) else {
            return false;
        };
        if self.budget.policy().evicts(item.has_ttl()) {
            self.release(&item);
            self.report(&item, now);
        } else {
            // The policy has just become stricter.
            self.file(PROTECTED, item.to_key().position(), item);
        }
        true
    }

    /// Returns whether an entry would be evicted before all that the store has.
    fn is_oldest(&mut self, used_at: Moment, now: UptimeMs) -> bool {
        self.publish_oldest(now);
        self.budget
            .oldest()
            .is_some_and(|(oldest, _)| used_at < oldest)
    }

    fn publish_oldest(&mut self, now: UptimeMs) -> Option<Moment> {
        let used_at = self.tables[EVICTABLE].oldest(now);
        self.budget.set_oldest(self.number, used_at);
        used_at
    }

    fn take(&mut self, key: &Key) -> Option<Item> {
        self.take_for(key, 0)
    }

    /// Takes an item to replace it with a collection of `new_bytes`, which can share its nodes.
    fn take_for(&mut self, key: &Key, new_bytes: usize) -> Option<Item> {
        let item = self.tables.iter_mut().find_map(|table| table.take(key))?;
        self.slots.remove(&item);
        self.discard(&item, new_bytes);
        Some(item)
    }

    /// Accounts for an item that has left its table.
    fn release(&mut self, item: &Item) {
        self.slots.remove(item);
        self.discard(item, 0);
    }

    /// Keeps an item's tree until the lock is released.
    fn discard(&mut self, item: &Item, shared_bytes: usize) {
        if let Some(tree) = item.tree() {
            let bytes = tree.memory_bytes().saturating_sub(shared_bytes);
            self.garbage.push((tree, bytes));
        }
    }

    /// Counts and reports an item that the shard has dropped by itself.
    fn report(&mut self, item: &Item, now: UptimeMs) {
        if !self.flushes.hides(item) {
            self.statistics.count(item, now);
            self.dropped
                .push(item.to_key(), item.version(), drop_reason(item, now));
        }
    }
}

/// Returns the last-use time to store; see `RECENT_MS`.
fn rounded_use(used_at: Moment, now: UptimeMs) -> Moment {
    if used_at.age_ms(now) <= RECENT_MS || is_injected("transfer-is-use") {
        now.into()
    } else {
        used_at
    }
}

fn drop_reason(item: &Item, now: UptimeMs) -> DropReason {
    if item.is_expired(now) {
        DropReason::Expired
    } else {
        DropReason::Evicted(item.used_at().age_ms(now))
    }
}
