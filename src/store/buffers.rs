//! Makes room for large buffers outside the store: frames from other nodes, and values that are being copied in.
//!
//! A node must be able to hold a few values of the maximum size at once, or two nodes that wait for each other's
//! replication would deadlock. A small container cannot set that much aside. Whatever exceeds a fixed allowance
//! therefore counts against the store's budget, as client buffers count against Redis' `maxmemory`.
//!
//! Invariant: buffers evict nothing while they fit in the allowance. All shards bear equal parts of the excess.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use shoal_types::UptimeMs;

use super::{Evicted, Store};

/// Copies up to this size are not counted. Each thread makes only one at a time.
const UNCOUNTED_COPY_BYTES: usize = 64 << 10;
/// Buffers leave `1 / KEPT_SHARE` of the budget to entries, so that a burst cannot empty the cache.
const KEPT_SHARE: usize = 4;

/// The memory of the buffers, shared by all shards.
pub(super) struct Buffers {
    bytes: AtomicUsize,
    allowance_bytes: AtomicUsize,
    evictable_bytes: AtomicUsize,
    shards: usize,
    evicted: Mutex<Evicted>,
}

impl Buffers {
    pub(super) fn new(shards: usize) -> Buffers {
        let (bytes, evictable_bytes, evicted) = Default::default();
        Buffers { bytes, allowance_bytes: usize::MAX.into(), evictable_bytes, shards, evicted }
    }

    /// Returns how much of a shard's `budget` is left for its entries.
    pub(super) fn remainder_of(&self, budget: usize) -> usize {
        match self.excess_bytes() {
            0 => budget,
            excess => self.reduced(budget, excess),
        }
    }

    /// Returns how much of a shard's `budget` may go to entries that buffers cannot displace.
    pub(super) fn protected_part_of(&self, budget: usize) -> usize {
        self.reduced(budget, self.evictable_bytes.load(Relaxed))
    }

    fn reduced(&self, budget: usize, total_bytes: usize) -> usize {
        budget.saturating_sub(total_bytes.div_ceil(self.shards)).max(budget / KEPT_SHARE)
    }

    /// Returns how many bytes count against the budget.
    pub(super) fn excess_bytes(&self) -> usize {
        self.bytes.load(Relaxed).saturating_sub(self.allowance_bytes.load(Relaxed))
    }
}

impl Store {
    /// Sets how many bytes of buffers do not count against the budget. By default, none count.
    pub fn set_buffer_allowance(&self, bytes: usize) {
        self.buffers.allowance_bytes.store(bytes, Relaxed);
    }

    /// Sets how many bytes of the budget are not available to non-evictable entries.
    pub fn keep_evictable(&self, bytes: usize) {
        self.buffers.evictable_bytes.store(bytes, Relaxed);
    }

    /// Records that a buffer changes its size from `old_bytes` to `new_bytes`, and evicts the entries that no
    /// longer fit. Call this before filling the buffer, and with a `new_bytes` of 0 after freeing it.
    pub fn resize_buffer(&self, old_bytes: usize, new_bytes: usize, now: UptimeMs) {
        if new_bytes <= old_bytes {
            self.buffers.bytes.fetch_sub(old_bytes - new_bytes, Relaxed);
            return;
        }
        self.buffers.bytes.fetch_add(new_bytes - old_bytes, Relaxed);
        if self.buffers.excess_bytes() > 0 {
            let mut evicted = self.buffers.evicted.lock();
            self.shards.iter().for_each(|shard| shard.lock().trim_entries(&mut evicted, now));
            drop(evicted);
            self.defrag.record_growth(new_bytes - old_bytes);
            self.defragment();
        }
    }

    /// Returns what [`Store::resize_buffer`] has evicted since the last call.
    pub fn take_buffer_evictions(&self) -> Evicted {
        std::mem::take(&mut self.buffers.evicted.lock())
    }

    /// Makes room for a copy of `bytes` bytes. Drop the result after locking the shard that will store the copy,
    /// so that other threads always find it counted.
    pub(super) fn reserve_copy(&self, bytes: usize, now: UptimeMs) -> Option<ReservedCopy<'_>> {
        (bytes > UNCOUNTED_COPY_BYTES).then(|| {
            self.resize_buffer(0, bytes, now);
            ReservedCopy { buffers: &self.buffers, bytes }
        })
    }
}

/// Counts as a buffer until it is dropped.
pub(super) struct ReservedCopy<'a> {
    buffers: &'a Buffers,
    bytes: usize,
}

impl Drop for ReservedCopy<'_> {
    fn drop(&mut self) {
        self.buffers.bytes.fetch_sub(self.bytes, Relaxed);
    }
}
