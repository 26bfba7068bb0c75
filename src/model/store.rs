//! Owns the records of this node, within a budget of bytes. It evicts the least recently used entry first.
//!
//! It does not count hits or evictions (results tell the caller), does not know which keys the node should hold, and
//! takes the time as an argument. Invariants: [`Store::bytes`] never exceeds the budget, and the version of a key never
//! goes back while the key is remembered. A key is remembered while its entry is here, and for
//! [`Tombstone::LIFE_MS`](super::Tombstone::LIFE_MS) after the write that deleted it or that has expired.
//!
//! A tombstone remembers a key that is gone. It has the version of the delete or of the entry that expired, and nodes
//! copy it as they copy entries. An evicted entry leaves one, too, while another node may hold an older version
//! ([`Store::watch`]). Tombstones have a budget of their own, a thirty-second of the store's. When it is full, the
//! tombstones that end first are forgotten early: those of evicted entries before those of deletes. No entry is evicted
//! for a tombstone, and no tombstone is forgotten for an entry.
//!
//! A flush counts as a tombstone of every key that it covers; see [`Store::flush`].
//!
//! The store is divided into shards by slot. Each shard has LRU lists behind a lock that is held briefly. Bytes are
//! counted as the allocator takes them from the machine, so that resident memory follows the budget: see
//! `store/cost.rs`.

mod cost;
mod entries;
mod flush;
mod hasher;
mod item;
mod peek;
mod results;
mod shard;
mod slots;
mod tombstones;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

pub use self::results::{Current, Evicted, Lookup, Put, StoreError, Swept};
use self::{
    flush::Flushing,
    item::Item,
    shard::{New, Shard},
};
use super::time::UptimeMs;
use super::{Key, Record, Version, splitmix};

/// The limits of a store.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The most memory that records take, in bytes: keys, values, tables, and the allocator's rounding. A thirty-second
    /// of it is for tombstones, 136 of them per MiB with keys of 16 bytes. The rest of the process needs memory
    /// besides.
    pub memory_bytes_max: usize,
    /// The longest value, in bytes. A large limit leads to fewer shards, because five of the largest entries must fit a
    /// shard.
    pub value_bytes_max: usize,
    /// The secret seed of the hash tables, so that untrusted clients cannot choose keys that collide. It is random and
    /// new for each process.
    pub hash_seed: u64,
}

impl StoreConfig {
    /// The limits of a store whose *resident* memory is to stay at about `resident_bytes_max`.
    ///
    /// A sixteenth is left for the parts of pages that the allocator cannot use, because requests allocate and free
    /// between the entries. `benches/memory.rs` measured this with whole nodes that are filled over HTTP.
    #[must_use]
    pub fn for_resident(resident_bytes_max: usize, value_bytes_max: usize, hash_seed: u64) -> StoreConfig {
        StoreConfig { memory_bytes_max: resident_bytes_max / 16 * 15, value_bytes_max, hash_seed }
    }
}

/// The records of a node, shared by all its threads.
pub struct Store {
    shards: Box<[Mutex<Shard>]>,
    shard_bytes_max: usize,
    value_bytes_max: usize,
    /// Whether evicted entries leave tombstones.
    watches: AtomicBool,
    /// The shard at which the last sweep ended.
    swept: AtomicUsize,
    /// Locked before any shard.
    flushing: Mutex<Flushing>,
}

/// How many of the largest entries a shard should have room for.
const ENTRIES_PER_SHARD_MIN: usize = 5;

/// More shards would hardly reduce contention, and each has a table that is up to half empty. With 36 shards the tables of a million
/// entries are 85 % full. With 32 or 64 they would have just doubled.
const SHARDS_MAX: usize = 36;

/// How many records a sweep frees under one lock, which takes some ten microseconds.
const SWEEP_STEP: usize = 64;

impl Store {
    /// An empty store.
    pub fn new(config: StoreConfig) -> Store {
        let StoreConfig { memory_bytes_max, value_bytes_max, hash_seed } = config;
        let wanted = value_bytes_max.saturating_add(Key::BYTES_MAX).saturating_mul(ENTRIES_PER_SHARD_MIN);
        let shards = (memory_bytes_max / wanted).clamp(1, SHARDS_MAX);
        let shard_bytes_max = memory_bytes_max / shards;
        // Each table has its own seed. With a common seed, copying keys from one table to another would fill the
        // buckets in order.
        let shard = |number| {
            let seed = splitmix::mix(hash_seed.wrapping_add(number));
            Mutex::new(Shard::new(shard_bytes_max, seed))
        };
        Store {
            shards: (0..shards as u64).map(shard).collect(),
            shard_bytes_max,
            value_bytes_max,
            watches: AtomicBool::new(false),
            swept: AtomicUsize::new(0),
            flushing: Mutex::default(),
        }
    }

    /// Looks a key up and makes its entry the most recently used.
    pub fn get(&self, key: &Key, now: UptimeMs) -> Lookup {
        self.shard(key).lock().get(key, now)
    }

    /// The record of a key, unless its time is over. An expired entry counts as the tombstone that it leaves. The order
    /// of eviction does not change.
    pub fn peek(&self, key: &Key, now: UptimeMs) -> Option<Record> {
        self.shard(key).lock().peek(key, now)
    }

    /// Whether a key that is not here may have been evicted.
    pub fn may_have_evicted(&self, key: &Key, now: UptimeMs) -> bool {
        self.shard(key).lock().may_have_evicted(key, now)
    }

    /// Stores a record unless the store has the same or a newer version. The newest record remains, in whatever order
    /// and however often records arrive. After it has expired, nothing older is visible for [`Tombstone::LIFE_MS`]
    /// after it was written.
    ///
    /// [`Tombstone::LIFE_MS`]: super::Tombstone::LIFE_MS
    ///
    /// # Errors
    /// [`StoreError::TooLarge`].
    pub fn put_if_newer(&self, key: &Key, record: Record, now: UptimeMs) -> Result<Put, StoreError> {
        let Ok(put) = self.put_if(key, record, now, |_| Ok::<_, Infallible>(()))?;
        Ok(put)
    }

    /// Stores a record as [`Store::put_if_newer`] does, if `decide` agrees to replace the current one. One lock covers all of this,
    /// so no other write comes between. If `decide` returns an `Err`, nothing changes.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`].
    pub fn put_if<E>(
        &self,
        key: &Key,
        record: Record,
        now: UptimeMs,
        decide: impl FnOnce(Option<Current>) -> Result<(), E>,
    ) -> Result<Result<Put, E>, StoreError> {
        let (version, is_entry) = (record.version(), matches!(record, Record::Entry(_)));
        let new = self.prepare(key, record)?;
        let mut shard = self.shard(key).lock();
        let comes_back = is_entry && shard.has_evicted(key, version, now);
        let current = if comes_back { None } else { shard.current(key, now) };
        if let Err(refused) = decide(current) {
            return Ok(Err(refused));
        }
        Ok(Ok(match current {
            Some(current) if current.version >= version => Put::Stale { held: current.version },
            current => {
                let older = current.map(|current| current.version);
                let evicted = shard.replace(key, new, self.watches.load(Ordering::Relaxed), now);
                Put::Stored { evicted, replaced: current.is_some_and(|current| current.live), older }
            }
        }))
    }

    /// Makes the stored form of a record before the lock is taken. The value is copied and the caller's buffer
    /// released.
    fn prepare(&self, key: &Key, record: Record) -> Result<New, StoreError> {
        Ok(match record {
            Record::Tombstone(tombstone) => New::Tombstone(tombstone),
            Record::Entry(entry) => {
                check(entry.value.len(), self.value_bytes_max)?;
                let item = Item::new(key, &entry);
                check(item.cost(), Shard::item_bytes_max(self.shard_bytes_max))?;
                New::Item(item)
            }
        })
    }

    /// Removes the record of a key, entry or tombstone, if it has exactly this version. Returns true if it had.
    pub fn remove_version(&self, key: &Key, version: Version) -> bool {
        self.shard(key).lock().remove_version(key, version)
    }

    /// Sets whether another node may hold older versions than this one. If so, evicted entries leave tombstones.
    pub fn watch(&self, may_be_older: bool) {
        self.watches.store(may_be_older, Ordering::Relaxed);
    }

    /// Leaves the tombstone of a record that was evicted, unless the store has the same or a newer version of the key.
    pub fn note_evicted(&self, key: &Key, version: Version, now: UptimeMs) {
        self.shard(key).lock().note_evicted(key, version, now);
    }

    /// Frees up to `limit` entries and tombstones whose time is over. It holds a lock for a small step at a time. The
    /// next call continues at the shard where this one ended.
    pub fn sweep(&self, now: UptimeMs, limit: usize) -> Swept {
        let mut swept = Swept::default();
        let start = self.swept.load(Ordering::Relaxed);
        for turn in 0..self.shards.len() {
            let at = (start + turn) % self.shards.len();
            loop {
                let step = SWEEP_STEP.min(limit - swept.records());
                let done = self.shards[at].lock().sweep(now, step);
                swept.entries += done.entries;
                swept.tombstones += done.tombstones;
                if swept.records() == limit {
                    self.swept.store(at, Ordering::Relaxed);
                    return swept;
                }
                if done.records() < step {
                    break;
                }
            }
        }
        swept
    }

    /// The number of entries, with those that have expired but are not removed yet.
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    /// The number of tombstones: remembered deletes and expired entries.
    pub fn tombstones(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().tombstones()).sum()
    }

    /// The longest value, in bytes.
    pub fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Whether the store has no entry.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory that the records take, in bytes: keys, values and all overhead.
    pub fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes()).sum()
    }

    /// The most that [`Store::bytes`] can be: the configured budget, less the remainder of its division by the shards.
    pub fn bytes_max(&self) -> usize {
        self.shard_bytes_max * self.shards.len()
    }

    fn shard(&self, key: &Key) -> &Mutex<Shard> {
        &self.shards[self.shard_of(key.slot())]
    }
}

fn check(bytes: usize, bytes_max: usize) -> Result<(), StoreError> {
    if bytes > bytes_max { Err(StoreError::TooLarge { bytes, bytes_max }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
