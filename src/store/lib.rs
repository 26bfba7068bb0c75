//! The node's in-memory store of entries, with a memory budget and LRU eviction.
//!
//! The store is sharded by slot. A caller [locks](Store::lock) a [`Shard`], and can then run
//! several operations atomically. The store takes the current time as an argument, and applies
//! writes in the order of the calls.
//!
//! Invariants:
//!
//! - [`Store::bytes`] exceeds the budget only until [`Store::finish_writes`], or if non-evictable
//!   entries leave no room.
//! - Every entry that the store drops by itself is reported by [`Shard::take_dropped`], so that the
//!   caller can delete it at the other replicas.
//!
//! Memory accounting includes allocator overhead, so that resident memory stays close to the
//! budget; see `store/cost.rs` and `store/defrag.rs`. Large buffers can displace entries; see
//! `store/buffers.rs`. `store/capacity.rs` says which writes fit.

#![forbid(unsafe_code)]

mod budget;
mod buffers;
mod capacity;
mod cost;
mod defrag;
mod dropped;
mod flush;
mod garbage;
mod hasher;
mod heap;
mod item;
mod lock;
mod lru_internals;
mod policy;
mod prefixes;
mod reads;
mod results;
mod scan;
mod shard;
mod slots;
mod table;

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use shoal_types::{Entry, Key, Position, Slot, UptimeMs, shard_of, splitmix};

use self::budget::{Budget, Usage};
pub use self::buffers::BufferLimits;
pub use self::capacity::Growth;
use self::defrag::Defrag;
pub use self::dropped::{DropReason, Dropped};
pub use self::heap::Heap;
use self::item::Item;
pub use self::lock::ShardGuard;
use self::lock::ShardLock;
pub use self::prefixes::{KeyGroup, PrefixUsage};
pub use self::results::{Evicted, Statistics, StoreError};
pub use self::scan::Listed;
pub use self::shard::Shard;
pub use self::table::Sweep;
pub use shoal_types::EvictionPolicy;

/// The configuration of a [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The memory budget in bytes. It covers keys, values, hash tables and allocator overhead, but
    /// not the rest of the process.
    pub memory_bytes_max: usize,
    /// The size to which clients may grow a string, in bytes. A higher limit results in fewer shards.
    pub value_bytes_max: usize,
    /// The random seed for the hash tables. It is secret, so that untrusted clients cannot choose
    /// keys that collide. Each process uses a new seed.
    pub hash_seed: u64,
    /// Which entries the store evicts when it is full.
    pub policy: EvictionPolicy,
}

impl StoreConfig {
    /// Returns a configuration that keeps the store's *resident* memory near `resident_bytes_max`.
    ///
    /// The store's budget is 15/16 of `resident_bytes_max`. The rest allows for heap fragmentation
    /// caused by short-lived request buffers. The ratio was measured with `benches/memory.rs`,
    /// which fills real nodes over HTTP.
    #[must_use]
    pub fn for_resident(
        resident_bytes_max: usize,
        value_bytes_max: usize,
        hash_seed: u64,
    ) -> StoreConfig {
        let (memory_bytes_max, policy) = (resident_bytes_max / 16 * 15, EvictionPolicy::default());
        StoreConfig {
            memory_bytes_max,
            value_bytes_max,
            hash_seed,
            policy,
        }
    }
}

/// A thread-safe, in-memory store for a node's entries.
pub struct Store {
    shards: Box<[ShardLock]>,
    bytes_max: AtomicUsize,
    /// The lowest value of `bytes_max`, at which a value that other owners accept still fits.
    bytes_min: usize,
    budget: Arc<Budget>,
    defrag: Arc<Defrag>,
    heap: OnceLock<&'static dyn Heap>,
    value_bytes_max: usize,
    /// Counts through the shards, which take turns in [`Store::free_flushed`].
    flush_cursor: AtomicUsize,
    /// Where [`Store::refile`] continues, if the policy has changed.
    refile_cursor: Mutex<Option<Position>>,
}

/// The store limits the number of shards so that it holds this many entries of the maximum size for
/// each. All shards can be copying one at the same time.
const ENTRIES_PER_SHARD_MIN: usize = 5;

/// The maximum number of shards. More shards would barely reduce lock contention, and each shard
/// adds a hash table that may be half empty.
const SHARDS_MAX: usize = 36;
/// How much the budget shrinks in one step. Evicting this much takes about a millisecond.
const SHRINK_STEP_BYTES: usize = 128 << 10;

impl Store {
    /// Creates an empty store.
    pub fn new(config: StoreConfig) -> Store {
        let StoreConfig {
            memory_bytes_max,
            value_bytes_max,
            hash_seed,
            policy,
        } = config;

        let wanted = value_bytes_max
            .saturating_add(Key::BYTES_MAX)
            .saturating_mul(ENTRIES_PER_SHARD_MIN);
        let shards = (memory_bytes_max / wanted).clamp(1, SHARDS_MAX);
        let budget = Arc::new(Budget::new(memory_bytes_max, policy, shards));
        let defrag = Arc::<Defrag>::default();

        // Each shard gets its own hash seed, which it uses for all of its hash tables.
        let shard = |number| {
            let hash_seed = splitmix::mix(hash_seed.wrapping_add(number as u64));
            let config = StoreConfig {
                hash_seed,
                ..config
            };
            ShardLock::new(Shard::new(
                number,
                slots_of(number, shards),
                config,
                budget.clone(),
                defrag.clone(),
            ))
        };

        Store {
            shards: (0..shards).map(shard).collect(),
            bytes_max: memory_bytes_max.into(),
            bytes_min: memory_bytes_max.min(wanted / ENTRIES_PER_SHARD_MIN * 5 / 4),
            budget,
            defrag,
            heap: OnceLock::new(),
            value_bytes_max,
            flush_cursor: AtomicUsize::new(0),
            refile_cursor: Mutex::default(),
        }
    }

    /// Returns the number of shards. A slot never spans multiple shards.
    pub fn shards(&self) -> usize {
        self.shards.len()
    }

    /// Returns the index of the shard that holds `slot`.
    pub fn shard_of(&self, slot: Slot) -> usize {
        shard_of(slot.index(), self.shards())
    }

    /// Returns the numbers of the slots that a shard holds.
    pub fn slots_of(&self, shard: usize) -> Range<usize> {
        slots_of(shard, self.shards())
    }

    /// Locks a shard. Most other methods of the store lock shards too, so drop the guard before
    /// calling them. After a [`Shard::put`], then call [`Store::finish_writes`].
    pub fn lock(&self, shard: usize) -> ShardGuard<'_> {
        self.shards[shard].lock()
    }

    /// Runs the store's periodic maintenance. Call this every few seconds.
    pub fn tick(&self, now: UptimeMs) {
        self.free_container(0, now);
        self.budget.reads.advance(0, self.bytes_max(), now);
    }

    /// Returns what has happened since the last call.
    pub fn take_statistics(&self) -> Statistics {
        let mut total = Statistics::default();
        for shard in &self.shards {
            total.add(std::mem::take(&mut shard.lock().statistics));
        }
        total
    }

    /// Returns the number of entries, including expired and flushed ones that have not been freed
    /// yet.
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    /// Returns the size to which clients may grow a string, in bytes.
    pub fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Returns whether the store has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory used by entries in bytes, including keys, values and all overhead.
    pub fn bytes(&self) -> usize {
        self.budget.total(Usage::Entries)
    }

    /// Returns the budget: the [limit](Store::limit_bytes), and what is set aside above it.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Changes the memory budget; see [`StoreConfig::memory_bytes_max`]. Call [`Store::resize`] to
    /// apply it.
    pub fn set_bytes_max(&self, bytes_max: usize) {
        self.bytes_max
            .store(bytes_max.max(self.bytes_min), Ordering::Relaxed);
        self.defrag.reset_headroom();
    }

    /// Takes one step toward a new memory budget, and evicts what no longer fits. Returns `false`
    /// if none is left.
    pub fn resize(&self, now: UptimeMs) -> bool {
        self.defragment();
        let old = self.budget.bytes_max();
        let new = self.bytes_max().max(old.saturating_sub(SHRINK_STEP_BYTES));
        if new == old {
            return false;
        }
        self.budget.bytes_max.store(new, Ordering::Relaxed);
        self.defrag.record_growth(old.saturating_sub(new));
        self.trim(now, &drop);
        true
    }
}

/// Returns the memory that an entry takes in a store, in bytes. This is the size of a key wherever
/// an operator sees one.
pub fn memory_of(key: &Key, entry: &Entry) -> usize {
    Item::cost_of(key, entry)
}

/// Like [`memory_of`], with a generous share of a hash table.
pub fn cost_of(key: &Key, entry: &Entry) -> usize {
    memory_of(key, entry) + cost::TABLE_BYTES_PER_ITEM
}

fn slots_of(shard: usize, shards: usize) -> Range<usize> {
    let first_slot = |shard: usize| (shard * Slot::used()).div_ceil(shards);
    first_slot(shard)..if shard + 1 < shards {
        first_slot(shard + 1)
    } else {
        Slot::COUNT.into()
    }
}

#[cfg(test)]
mod tests;
