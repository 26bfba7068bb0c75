//! Makes room for large buffers outside the store: frames from other nodes, and values that are
//! being copied in.
//!
//! A node must be able to hold a few values of the maximum size at once, or two nodes that wait for
//! each other's replication would deadlock. A small container cannot set that much aside. Whatever
//! exceeds a fixed allowance therefore counts against the store's budget, as client buffers count
//! against Redis' `maxmemory`.
//!
//! The store has no counter for other memory, such as connections, or an overwritten value that is
//! still being sent. In a container, it therefore also checks the resident memory: at each tick,
//! before a large value is processed, and whenever such memory has grown by a MiB.
//!
//! Invariant: buffers evict nothing while they fit in the allowance and the container.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use shoal_types::UptimeMs;

use super::Store;

/// Copies up to this size are not counted. Each thread makes only one at a time.
const UNCOUNTED_COPY_BYTES: usize = 64 << 10;
/// Buffers leave `1 / KEPT_SHARE` of the budget to entries, so that a burst cannot empty the cache.
const KEPT_SHARE: usize = 4;
/// Smaller values are processed without a check of the resident memory, which takes system calls.
const MEASURED_BYTES_MIN: usize = 1 << 20;
/// How many copies of a value may appear before the next check: two for a command, and one for a
/// concurrent request.
const COPIES_MAX: usize = 3;
/// `1 / MARGIN_SHARE` of a container, up to a maximum, stays free for what is allocated between two
/// checks.
const MARGIN_SHARE: usize = 10;
const MARGIN_BYTES_MAX: usize = 32 << 20;
/// An allowance for the page tables and other kernel memory that count against a container's limit.
const KERNEL_BYTES: usize = 4 << 20;

/// How memory outside the store affects its budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferLimits {
    /// How many bytes of buffers do not count against the budget.
    pub allowance_bytes: usize,
    /// How many bytes of the budget are not available to non-evictable entries, so that buffers can
    /// displace them.
    pub evictable_bytes: usize,
    /// The memory limit of the process, if it has one.
    pub container_bytes: Option<usize>,
}

/// The memory of the buffers, shared by all shards.
#[derive(Default)]
pub(super) struct Buffers {
    bytes: AtomicUsize,
    allowance_bytes: AtomicUsize,
    evictable_bytes: AtomicUsize,
    /// 0 if there is no limit.
    container_bytes: AtomicUsize,
    /// By how much a full store would have exceeded the container's limit at the last check.
    shortage_bytes: AtomicUsize,
    /// The sum of all that [`Store::note_growth`] has been told.
    grown_bytes: AtomicUsize,
}

impl Buffers {
    pub(super) fn new() -> Buffers {
        Buffers {
            allowance_bytes: usize::MAX.into(),
            ..Buffers::default()
        }
    }

    /// Returns how much of the `budget` is left for entries.
    pub(super) fn remainder_of(&self, budget: usize) -> usize {
        reduced(budget, self.excess_bytes())
    }

    /// Returns how much of the `budget` may go to entries that buffers cannot displace.
    pub(super) fn protected_part_of(&self, budget: usize) -> usize {
        reduced(budget, self.evictable_bytes.load(Relaxed))
    }

    /// Returns how many bytes count against the budget.
    pub(super) fn excess_bytes(&self) -> usize {
        let counted = self
            .bytes
            .load(Relaxed)
            .saturating_sub(self.allowance_bytes.load(Relaxed));
        counted.max(self.shortage_bytes.load(Relaxed))
    }

    fn margin_bytes(&self) -> usize {
        (self.container_bytes.load(Relaxed) / MARGIN_SHARE).min(MARGIN_BYTES_MAX)
    }
}

impl Store {
    /// Changes the limits. By default, buffers never displace entries.
    pub fn set_buffer_limits(&self, limits: BufferLimits) {
        self.budget
            .buffers
            .allowance_bytes
            .store(limits.allowance_bytes, Relaxed);
        self.budget
            .buffers
            .evictable_bytes
            .store(limits.evictable_bytes, Relaxed);
        self.budget
            .buffers
            .container_bytes
            .store(limits.container_bytes.unwrap_or(0), Relaxed);
        self.budget.buffers.shortage_bytes.store(0, Relaxed);
    }

    /// Records that a buffer changes its size from `old_bytes` to `new_bytes`, and evicts the
    /// entries that no longer fit. Call this before filling the buffer, and with a `new_bytes` of 0
    /// after freeing it.
    pub fn resize_buffer(&self, old_bytes: usize, new_bytes: usize, now: UptimeMs) {
        if new_bytes <= old_bytes {
            self.budget
                .buffers
                .bytes
                .fetch_sub(old_bytes - new_bytes, Relaxed);
            return;
        }
        self.budget
            .buffers
            .bytes
            .fetch_add(new_bytes - old_bytes, Relaxed);
        self.displace_entries(new_bytes - old_bytes, now);
        self.make_room(new_bytes, now);
    }

    /// Evicts entries until the container has room to process a value of `value_bytes` bytes.
    /// The caller must not hold a shard's lock.
    pub fn make_room(&self, value_bytes: usize, now: UptimeMs) {
        if value_bytes >= MEASURED_BYTES_MIN {
            self.free_container(COPIES_MAX * value_bytes, now);
        }
    }

    /// Makes room for `bytes` that are about to be allocated outside the store. Many small
    /// allocations can use up the container's margin between two ticks. The caller must not hold a
    /// shard's lock.
    pub fn note_growth(&self, bytes: usize, now: UptimeMs) {
        let before = self.budget.buffers.grown_bytes.fetch_add(bytes, Relaxed);
        if before % MEASURED_BYTES_MIN + bytes >= MEASURED_BYTES_MIN {
            self.free_container(self.budget.buffers.margin_bytes() + bytes, now);
        }
    }

    /// Adjusts the budget so that `bytes` bytes of the container are free, or its margin if that is
    /// more. The caller must not hold a shard's lock.
    pub fn free_container(&self, bytes: usize, now: UptimeMs) {
        let container_bytes = self.budget.buffers.container_bytes.load(Relaxed);
        if container_bytes > 0
            && let Some(heap) = self.heap.get()
            && let Some(resident) = heap.resident_bytes()
        {
            let recoverable = heap
                .fragmented_bytes()
                .saturating_sub(self.tolerated_fragmentation());
            let own = self.bytes() + self.budget.garbage.bytes() + recoverable;
            let others = resident.saturating_sub(own) + KERNEL_BYTES;
            let bytes = bytes.max(self.budget.buffers.margin_bytes());
            let shortage = (self.bytes_max() + others + bytes).saturating_sub(container_bytes);
            let before = self.budget.buffers.shortage_bytes.swap(shortage, Relaxed);
            self.displace_entries(shortage.saturating_sub(before), now);

            // Small entries return their memory only once it is defragmented, which can take a
            // second.
            let is_short = |resident| resident + KERNEL_BYTES + bytes > container_bytes;
            let can_help = || {
                heap.resident_bytes().is_some_and(is_short)
                    && heap.fragmented_bytes() > self.tolerated_fragmentation()
            };
            if is_short(resident) && can_help() {
                self.move_while(*heap, self.bytes(), can_help);
            }
        }
    }

    /// Evicts what no longer fits after the memory outside the store has grown by `bytes`.
    fn displace_entries(&self, bytes: usize, now: UptimeMs) {
        if self.budget.buffers.excess_bytes() > 0 {
            self.trim(now, &drop);
            self.defrag.record_growth(bytes);
            self.defragment();
        }
    }

    /// Makes room for a copy of `bytes` bytes. Drop the result after locking the shard that will
    /// store the copy, so that other threads always find it counted. The caller must not hold a
    /// shard's lock.
    pub fn reserve_copy(&self, bytes: usize, now: UptimeMs) -> Option<impl Drop> {
        (bytes > UNCOUNTED_COPY_BYTES).then(|| {
            self.resize_buffer(0, bytes, now);
            ReservedCopy {
                buffers: &self.budget.buffers,
                bytes,
            }
        })
    }
}

fn reduced(budget: usize, bytes: usize) -> usize {
    budget.saturating_sub(bytes).max(budget / KEPT_SHARE)
}

/// Counts as a buffer until it is dropped.
struct ReservedCopy<'a> {
    buffers: &'a Buffers,
    bytes: usize,
}

impl Drop for ReservedCopy<'_> {
    fn drop(&mut self) {
        self.buffers.bytes.fetch_sub(self.bytes, Relaxed);
    }
}
