//! The node's in-memory record store, with a memory budget and LRU eviction.
//!
//! The store takes the current time as an argument and is independent of slot ownership. It keeps no metrics;
//! callers derive them from the return values.
//!
//! Invariants:
//!
//! - [`Store::bytes`] never exceeds the budget.
//! - A key's version never decreases while the store has an entry or a tombstone for the key.
//! - Evicting an entry or dropping a tombstone can cause a miss, but it cannot bring back an older value.
//!
//! A tombstone holds the version of a delete or of an expired entry, and is replicated like an entry.
//! Tombstones have a separate budget, 1/32 of the total, so entries and tombstones never evict each other.
//!
//! Once a record is evicted, its version is lost, so the store could mistake an older record from another
//! node for a new one. To prevent this, each slot has a *low-water mark*: a time after which none of the
//! slot's evicted records was read or written. A record copied from another node comes with the time at which
//! it was known to be current. If the key is absent from the store, that time must be after the mark, or the
//! store rejects the record.
//!
//! A flush (prefix delete) acts as a tombstone for every key with that prefix; see [`Store::flush`].
//!
//! The store is sharded by slot, with one lock per shard. Memory accounting includes allocator overhead, so
//! that resident memory stays close to the budget; see `store/cost.rs` and `store/defrag.rs`.
//!
//! Large buffers can displace entries; see `store/buffers.rs`. This includes the copy that precedes a write, so
//! even a rejected write, which otherwise leaves the store unchanged, can evict.

#![forbid(unsafe_code)]

mod buffers;
mod commit;
mod cost;
mod defrag;
mod flush;
mod hasher;
mod heap;
mod item;
mod lock;
mod peek;
mod prefixes;
mod reads;
mod results;
mod scan;
mod shard;
mod slots;
mod table;

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use shoal_types::{Key, Moment, Record, Slot, SlotSet, Tombstone, UptimeMs, Version, is_injected, splitmix};

pub use self::buffers::BufferLimits;
use self::buffers::Buffers;
pub use self::commit::Change;
use self::defrag::Defrag;
use self::flush::Flushing;
pub use self::heap::Heap;
use self::item::Item;
use self::lock::ShardLock;
pub use self::prefixes::PrefixUsage;
use self::reads::Reads;
pub use self::results::{Current, Evicted, Held, Lookup, Put, Source, StoreError, Summary};
use self::shard::{ENTRIES, Shard, TOMBSTONES};
pub use self::slots::SlotState;
use self::slots::Slots;
pub use self::table::Sweep;

/// Which entries a full store evicts. The names and meanings are those of Redis' `maxmemory-policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Evicts the least recently used entries.
    #[default]
    AllKeysLru,
    /// Evicts the least recently used entries that have a TTL.
    VolatileLru,
}

impl fmt::Display for EvictionPolicy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            EvictionPolicy::AllKeysLru => "allkeys-lru",
            EvictionPolicy::VolatileLru => "volatile-lru",
        })
    }
}

impl FromStr for EvictionPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<EvictionPolicy, &'static str> {
        let mut policies = [EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileLru].into_iter();
        policies.find(|policy| policy.to_string() == text).ok_or("expected allkeys-lru or volatile-lru")
    }
}

/// The configuration of a [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The memory budget in bytes. It covers keys, values, hash tables and allocator overhead, but not the
    /// rest of the process. 1/32 of the budget is reserved for tombstones.
    pub memory_bytes_max: usize,
    /// The maximum value size in bytes. A higher limit results in fewer, larger shards, because each shard is
    /// sized to hold at least five maximum-size entries.
    pub value_bytes_max: usize,
    /// The random seed for the hash tables. It is secret, so that untrusted clients cannot choose keys that
    /// collide. Each process uses a new seed.
    pub hash_seed: u64,
    /// Which entries the store evicts when it is full.
    pub policy: EvictionPolicy,
}

impl StoreConfig {
    /// Returns a configuration that keeps the store's *resident* memory near `resident_bytes_max`.
    ///
    /// The store's budget is 15/16 of `resident_bytes_max`. The rest allows for heap fragmentation caused by
    /// short-lived request buffers. The ratio was measured with `benches/memory.rs`, which fills real nodes
    /// over HTTP.
    #[must_use]
    pub fn for_resident(resident_bytes_max: usize, value_bytes_max: usize, hash_seed: u64) -> StoreConfig {
        let (memory_bytes_max, policy) = (resident_bytes_max / 16 * 15, EvictionPolicy::default());
        StoreConfig { memory_bytes_max, value_bytes_max, hash_seed, policy }
    }
}

/// A thread-safe, in-memory store for a node's records.
pub struct Store {
    shards: Box<[ShardLock]>,
    /// The budget of each shard. After a change, the shards follow in [`Store::resize`].
    shard_bytes_max: AtomicUsize,
    /// The lowest value of `shard_bytes_max`, at which a value that other owners accept still fits.
    shard_bytes_min: usize,
    buffers: Arc<Buffers>,
    defrag: Arc<Defrag>,
    heap: OnceLock<&'static dyn Heap>,
    value_bytes_max: usize,
    policy: EvictionPolicy,
    /// The index of the shard at which the next sweep starts.
    sweep_cursor: AtomicUsize,
    /// The active flushes, and the progress of freeing flushed entries. Acquire this lock before any shard
    /// lock.
    flushing: Mutex<Flushing>,
}

/// The store limits the number of shards so that each shard can hold at least this many entries of the
/// maximum size.
const ENTRIES_PER_SHARD_MIN: usize = 5;

/// The maximum number of shards. More shards would barely reduce lock contention, and each shard adds a hash
/// table that may be half empty.
const SHARDS_MAX: usize = 36;

/// The memory limit, in bytes, for the queue of recently read keys; see `Store::take_reads`.
const QUEUED_READS_BYTES_MAX: usize = 1 << 20;

impl Store {
    /// Creates an empty store.
    pub fn new(config: StoreConfig) -> Store {
        let StoreConfig { memory_bytes_max, value_bytes_max, hash_seed, policy } = config;
        let wanted = value_bytes_max.saturating_add(Key::BYTES_MAX).saturating_mul(ENTRIES_PER_SHARD_MIN);
        let shards = (memory_bytes_max / wanted).clamp(1, SHARDS_MAX);
        let shard_bytes_max = memory_bytes_max / shards;
        let first_slot = |number: usize| (number * usize::from(Slot::COUNT)).div_ceil(shards);
        let (buffers, defrag) = (Arc::new(Buffers::new(shards)), Arc::<Defrag>::default());
        // Each shard gets its own hash seed, which it uses for all of its hash tables.
        let shard = |number| {
            let seed = splitmix::mix(hash_seed.wrapping_add(number as u64));
            let slots = Slots::new(first_slot(number)..first_slot(number + 1));
            let reads = Reads::new(QUEUED_READS_BYTES_MAX / shards);
            let (buffers, defrag) = (buffers.clone(), defrag.clone());
            ShardLock::new(Shard::new(slots, reads, buffers, defrag, shard_bytes_max, policy, seed))
        };
        Store {
            shards: (0..shards).map(shard).collect(),
            shard_bytes_max: shard_bytes_max.into(),
            shard_bytes_min: shard_bytes_max.min(wanted / ENTRIES_PER_SHARD_MIN * 5 / 4),
            buffers,
            defrag,
            heap: OnceLock::new(),
            value_bytes_max,
            policy,
            sweep_cursor: AtomicUsize::new(0),
            flushing: Mutex::default(),
        }
    }

    /// Looks up a key for a client, and marks its entry as most recently used.
    pub fn get(&self, key: &Key, now: UptimeMs) -> Lookup {
        self.shard(key).lock().get(key, now)
    }

    /// Marks a key's record as most recently used. Unlike `get`, this does not queue the key for
    /// `take_reads`, so use it when the other owners already know about the read.
    pub fn touch(&self, key: &Key, now: UptimeMs) {
        self.shard(key).lock().touch(key, now.into(), now);
    }

    /// Returns what the store knows about a key, without changing the LRU order. An expired entry is returned
    /// as a tombstone.
    pub fn held(&self, key: &Key, now: UptimeMs) -> Held {
        self.shard(key).lock().held(key, now)
    }

    /// Returns a key's record without changing the LRU order. If the key was flushed, returns a tombstone
    /// with the flush's version; see [`Store::held`].
    pub fn peek(&self, key: &Key, now: UptimeMs) -> Option<Record> {
        self.held(key, now).into_record()
    }

    /// Returns the version of the key's record and whether it has a value. Returns `None` if the record is
    /// missing or flushed.
    pub fn current(&self, key: &Key, now: UptimeMs) -> Option<Current> {
        self.shard(key).lock().own(key, now)
    }

    /// Returns whether the key is absent and may have been evicted.
    pub fn may_have_evicted(&self, key: &Key, now: UptimeMs) -> bool {
        self.shard(key).lock().may_have_evicted(key, now)
    }

    /// Stores a record unless the store already has the same or a newer version. The newest record therefore
    /// wins even if writes are reordered or duplicated.
    ///
    /// # Errors
    /// - [`StoreError::TooLarge`] if the entry exceeds a size limit.
    /// - [`StoreError::OutOfMemory`] if `source` is [`Source::Client`] and eviction cannot free enough space.
    pub fn put_if_newer(
        &self,
        key: &Key,
        record: &Record,
        source: Source,
        now: UptimeMs,
    ) -> Result<Put, StoreError> {
        let Ok(put) = self.put_if(key, record, source, now, |_| Ok::<_, Infallible>(()))?;
        Ok(put)
    }

    /// Like [`Store::put_if_newer`], but first calls `precondition` with the current record. The check and
    /// the write are atomic. If `precondition` returns `Err`, the store is unchanged.
    ///
    /// # Errors
    /// Same as [`Store::put_if_newer`]. These errors are detected before `precondition` is called.
    pub fn put_if<E>(
        &self,
        key: &Key,
        record: &Record,
        source: Source,
        now: UptimeMs,
        precondition: impl FnOnce(Option<Current>) -> Result<(), E>,
    ) -> Result<Result<Put, E>, StoreError> {
        let copy = self.reserve_copy(record.value_bytes(), now);
        let item = self.prepare(&Change { key, record, source, is_unshared: false }, now)?;
        let mut shard = self.shard(key).lock();
        drop(copy);
        if let Source::Client { is_replica_full, delayed_since } = source {
            if !shard.has_space_for(key, &item, is_replica_full, 0) {
                return Err(StoreError::OutOfMemory);
            }
            if delayed_since.is_some_and(|sent_at| shard.may_have_forgotten(key, sent_at, now)) {
                return Ok(Ok(Put::Doubtful));
            }
        }
        let current = shard.replaced_by(key, record, now);
        let result = precondition(current).map(|()| shard.put_if_newer(key, item, source, current, now));
        drop(shard);
        self.defragment();
        Ok(result)
    }

    /// Builds the item for a write. Call this before locking the shard, because copying a value can be slow.
    fn prepare(&self, change: &Change<'_>, now: UptimeMs) -> Result<Item, StoreError> {
        let Change { key, record, source, is_unshared } = *change;
        check(record.value_bytes(), self.value_bytes_max)?;
        let used_at = match source {
            Source::Transfer { used_at, .. } => Shard::reported_use(used_at, now),
            Source::Client { .. } | Source::Replica | Source::InUse { .. } => now.into(),
        };
        let item =
            if is_unshared { Item::sharing(key, record, used_at) } else { Item::new(key, record, used_at) };
        check(item.cost(), Shard::item_bytes_max(self.shard_bytes_max())).map(|()| item)
    }

    /// Removes a key's entry or tombstone if it has exactly this version. Returns whether a record was
    /// removed. Unlike `discard`, this does not record an eviction, so the store can later accept an older
    /// version of the key.
    pub fn remove_version(&self, key: &Key, version: Version) -> bool {
        self.shard(key).lock().remove_version(key, version)
    }

    /// Evicts a key's record if it has exactly this version. Returns whether a record was removed.
    pub fn discard(&self, key: &Key, version: Version) -> bool {
        self.shard(key).lock().discard(key, version)
    }

    /// Records that the key was just written with `version`, without storing the value.
    ///
    /// The store behaves as if it had stored the value and evicted it at once. It keeps only the version, in
    /// a tombstone, so that it can reject older values of the key. If the store already has the same or a
    /// newer version, this method only marks that record as recently used.
    pub fn remember(&self, key: &Key, version: Version, now: UptimeMs) {
        let mut shard = self.shard(key).lock();
        if shard.current(key, now).is_some_and(|current| current.version >= version) {
            shard.touch(key, now.into(), now);
        } else {
            let item = Item::new(key, &Record::Tombstone(Tombstone::for_evicted(version)), now.into());
            shard.put(key, item, Source::Replica, None, now);
        }
    }

    /// Returns whether another node should send the record that `offered` describes.
    ///
    /// - If this store has an older version of the key, returns `true`.
    /// - If this store does not have the record, normally returns `true`. Returns `false` if `only_older` is
    ///   set, or if the record is not worth fetching (for example, it would be the next one evicted).
    /// - If this store already has the entry, returns `false`. As a side effect, updates the entry's last-use
    ///   time if `offered.used_at` is significantly later.
    pub fn consider(&self, offered: &Summary, only_older: bool, now: UptimeMs) -> bool {
        self.shard(&offered.key).lock().consider(offered, only_older, now) || is_injected("no-versions")
    }

    /// Returns whether any recently read keys are queued for [`Store::take_reads`].
    pub fn has_reads(&self) -> bool {
        self.shards.iter().any(|shard| !shard.lock().reads.is_empty())
    }

    /// Drains the queue of keys that clients have recently read. The caller sends the keys to their other
    /// owners, so that all owners keep about the same LRU order. Repeated reads of a key are rate-limited;
    /// see `store/reads.rs`.
    pub fn take_reads(&self) -> Vec<Summary> {
        self.shards.iter().flat_map(|shard| shard.lock().reads.take()).collect()
    }

    /// Returns the last time that any evicted entry or dropped tombstone was read or written. No key written
    /// after that time has been evicted. Returns `None` if nothing has been evicted or dropped.
    ///
    /// The store tracks such a time for each slot, called the slot's *low-water mark*. This method returns
    /// the latest of these marks.
    pub fn low_water_mark(&self) -> Option<Moment> {
        self.shards.iter().filter_map(|shard| shard.lock().slots.latest_mark()).max()
    }

    /// Raises the slot's low-water mark to `mark`. The store then assumes that it may have evicted any of the
    /// slot's records that were last used at or before `mark`.
    ///
    /// When copying a slot from another node, pass that node's mark for the slot. That node cannot send the
    /// records that it has evicted, so this store must treat them as evicted too.
    pub fn raise_low_water_mark(&self, slot: Slot, mark: Moment) {
        self.shards[self.shard_of(slot)].lock().slots.forget(slot, mark);
    }

    /// Returns the slots that are out of memory because their shard is full of non-evictable entries.
    pub fn full_slots(&self) -> SlotSet {
        if self.policy == EvictionPolicy::AllKeysLru {
            return SlotSet::empty();
        }
        let full: Vec<bool> = self.shards.iter().map(|shard| shard.lock().is_full()).collect();
        if !full.contains(&true) {
            return SlotSet::empty();
        }
        Slot::all().filter(|slot| full[self.shard_of(*slot)]).collect()
    }

    /// Returns whether the key's slot is one of [`Store::full_slots`].
    pub fn is_full_at(&self, key: &Key) -> bool {
        self.policy != EvictionPolicy::AllKeysLru && self.shard(key).lock().is_full()
    }

    /// Returns whether a value of `value_bytes` bytes can be stored under `key`. Memory used by evictable
    /// entries counts as free.
    pub fn has_space_for(&self, key: &Key, value_bytes: usize) -> bool {
        let shard = self.shard(key).lock();
        let replaced = shard.tables[ENTRIES].iter().find_map(|table| table.peek(key, Item::value_bytes));
        replaced >= Some(value_bytes) || shard.fits(value_bytes)
    }

    /// Returns whether a value is so large that a nearly full node might have no room for it. Before writing
    /// such a value, the caller checks that the key's other owners have space. Smaller values need no check,
    /// because each shard keeps some memory in reserve.
    pub fn may_overfill(&self, value_bytes: usize) -> bool {
        self.policy == EvictionPolicy::VolatileLru && value_bytes > self.shard_bytes_max() / 256
    }

    /// Frees expired entries in small batches, so that no shard stays locked for long. Stops early and
    /// returns `false` once it has visited `visits_max` entries. In that case, the next call starts at the
    /// following shard.
    pub fn sweep(&self, sweep: Sweep, visits_max: usize, now: UptimeMs) -> bool {
        let (start, mut visited) = (self.sweep_cursor.load(Ordering::Relaxed), 0);
        for number in (start..start + self.shards.len()).map(|turn| turn % self.shards.len()) {
            while let Some(visits) = { self.shards[number].lock().sweep(sweep, now) } {
                visited += visits;
                if visited >= visits_max {
                    self.sweep_cursor.store(number + 1, Ordering::Relaxed);
                    return false;
                }
            }
        }
        true
    }

    /// Drops the tombstones left by expired entries, if their last-use time is earlier than `before`. Stops
    /// early and returns `false` after about `limit` tombstones.
    ///
    /// `clock` is the lowest [`Version::time`] that a new write can get. With clock skew, a tombstone's
    /// version can be ahead of `clock`. Without that tombstone, the key's next write could get a lower
    /// version. The store therefore keeps such a tombstone, and changes its cause from expired to deleted.
    pub fn forget_expired(&self, before: Moment, clock: u64, limit: usize) -> bool {
        let limit = limit.div_ceil(self.shards.len());
        let stopped =
            self.shards.iter().filter(|shard| shard.lock().forget_expired(before, clock, limit) == limit);
        stopped.count() == 0
    }

    /// Runs the store's periodic maintenance. Call this every few seconds. Returns the number of expired
    /// entries freed since the last call, excluding those freed by `get`.
    pub fn tick(&self, now: UptimeMs) -> usize {
        self.flush(&[], now);
        self.free_container(0, now);
        self.shards.iter().map(|shard| shard.lock().tick(now)).sum()
    }

    /// Returns the eviction policy.
    pub fn policy(&self) -> EvictionPolicy {
        self.policy
    }

    /// Returns the number of entries, including expired ones that have not been freed yet.
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len(ENTRIES)).sum()
    }

    /// Returns the number of tombstones.
    pub fn tombstones(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len(TOMBSTONES)).sum()
    }

    /// Returns the maximum value size in bytes.
    pub fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Returns whether the store has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory used by records in bytes, including keys, values and all overhead.
    pub fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes(ENTRIES.start..TOMBSTONES.end)).sum()
    }

    /// Returns the upper limit of [`Store::bytes`]: the configured budget, rounded down to a multiple of the
    /// shard count.
    pub fn bytes_max(&self) -> usize {
        self.shard_bytes_max() * self.shards.len()
    }

    /// Changes the memory budget; see [`StoreConfig::memory_bytes_max`]. Call [`Store::resize`] to apply it.
    pub fn set_bytes_max(&self, bytes_max: usize) {
        self.shard_bytes_max
            .store((bytes_max / self.shards.len()).max(self.shard_bytes_min), Ordering::Relaxed);
        self.defrag.reset_headroom();
    }

    /// Moves the shards one step toward the memory budget. Returns what that evicted, or `None` if they all have
    /// their budget already.
    pub fn resize(&self, now: UptimeMs) -> Option<Evicted> {
        self.defragment();
        let (budget, mut evicted) = (self.shard_bytes_max(), Evicted::default());
        self.shards.iter().any(|shard| shard.lock().resize(budget, &mut evicted, now)).then_some(evicted)
    }

    fn shard_bytes_max(&self) -> usize {
        self.shard_bytes_max.load(Ordering::Relaxed)
    }

    fn shard(&self, key: &Key) -> &ShardLock {
        &self.shards[self.shard_of(key.slot())]
    }
}

fn check(bytes: usize, bytes_max: usize) -> Result<(), StoreError> {
    if bytes > bytes_max { Err(StoreError::TooLarge { bytes, bytes_max }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
