//! Defragments the heap by moving items to new allocations, like Redis' active defragmentation.
//!
//! The allocator keeps small allocations of one size in slabs, and one live allocation keeps a
//! whole slab resident. When values of another size replace most entries, eviction alone therefore
//! returns no memory.
//!
//! A background task could not keep up with fast writers. As with the assists of Go's garbage
//! collector, a thread that allocates while the heap is too large moves items in proportion to what
//! it has allocated.
//!
//! Invariant: moving an item changes neither its entry nor its last-use time.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use shoal_types::Position;

use super::shard::TABLES;
use super::{Heap, Store};

/// Fragmentation may take the unused part of the budget, and another `1 / TOLERATED_SHARE` of the
/// budget.
const TOLERATED_SHARE: usize = 32;
/// Connections and requests leave about this much unused, which moving items cannot recover.
const TOLERATED_BYTES_MIN: usize = 2 << 20;
/// How many bytes are moved for each byte that is allocated. Most slabs become empty only at the
/// end of a pass over all items, so the heap can grow by `1 / MOVES_PER_BYTE` of the budget until
/// then.
const MOVES_PER_BYTE: usize = 16;
/// How much is allocated between two measurements of a fragmented heap.
const CHECK_BYTES: usize = 64 << 10;
/// How much is moved while a shard is locked once, unless a single item is larger.
const STEP_BYTES: usize = 1 << 20;

/// The state of defragmentation, shared by all shards.
#[derive(Default)]
pub(super) struct Defrag {
    /// The bytes allocated since the heap was last measured.
    allocated_bytes: AtomicUsize,
    /// How much the heap could grow within its limit when it was last measured.
    headroom_bytes: AtomicUsize,
    /// Acquire this lock before any shard lock.
    cursor: Mutex<Cursor>,
}

/// The next items to move.
#[derive(Default)]
struct Cursor {
    /// Counts through the tables of all shards.
    table: usize,
    /// `None` at the start of the table.
    position: Option<Position>,
    /// How much more the last step moved than was due.
    ahead_bytes: usize,
}

impl Defrag {
    /// Records that the heap may have come `bytes` closer to its limit.
    pub(super) fn record_growth(&self, bytes: usize) {
        self.allocated_bytes.fetch_add(bytes, Relaxed);
    }

    /// Makes the next growth measure the heap. Call this when its limit changes.
    pub(super) fn reset_headroom(&self) {
        self.headroom_bytes.store(0, Relaxed);
    }

    fn is_due(&self) -> bool {
        self.allocated_bytes.load(Relaxed) >= self.headroom_bytes.load(Relaxed) + CHECK_BYTES
    }
}

impl Store {
    /// Enables defragmentation and [`Store::free_container`]. `heap` must describe the global
    /// allocator.
    /// Further calls have no effect.
    pub fn set_heap(&self, heap: &'static dyn Heap) {
        self.heap.get_or_init(|| heap);
    }

    /// Does any defragmentation that is due for recent writes. The caller must not hold a shard's
    /// lock.
    pub(super) fn defragment(&self) {
        let defrag = &*self.defrag;
        let Some(heap) = self.heap.get().filter(|_| defrag.is_due()) else {
            return;
        };
        // What has fit in the headroom is free. It can be megabytes, from many earlier writes.
        let allocated = defrag.allocated_bytes.swap(0, Relaxed);
        let allocated = allocated.saturating_sub(defrag.headroom_bytes.load(Relaxed));
        let due = (allocated.min(self.measure_excess(*heap)) * MOVES_PER_BYTE).min(self.bytes());
        if due > 0 {
            self.move_while(*heap, due, || self.measure_excess(*heap) > 0);
        }
    }

    /// Moves up to `due` bytes of items. Stops after the first step at which `is_needed` returns
    /// `false`.
    pub(super) fn move_while(&self, heap: &dyn Heap, mut due: usize, is_needed: impl Fn() -> bool) {
        heap.pack(due, &mut || {
            loop {
                due -= self.move_items(due);
                if due == 0 || self.is_empty() || !is_needed() {
                    return;
                }
            }
        });
    }

    /// Returns how many fragmented bytes a full store leaves alone.
    pub(super) fn tolerated_fragmentation(&self) -> usize {
        (self.bytes_max() / TOLERATED_SHARE).max(TOLERATED_BYTES_MIN)
    }

    /// Returns by how many bytes the heap exceeds its limit, and records any headroom.
    fn measure_excess(&self, heap: &dyn Heap) -> usize {
        let (budget, fragmented) = (self.bytes_max(), heap.fragmented_bytes());
        let unused = budget.saturating_sub(self.bytes() + self.budget.buffers.excess_bytes());
        let tolerated = unused + self.tolerated_fragmentation();
        self.defrag
            .headroom_bytes
            .store(tolerated.saturating_sub(fragmented), Relaxed);
        fragmented.saturating_sub(tolerated)
    }

    /// Takes one step, unless the last one has moved more than was due. Returns how much of `due`
    /// is done.
    fn move_items(&self, due: usize) -> usize {
        let mut cursor = self.defrag.cursor.lock();
        if cursor.ahead_bytes == 0 {
            let mut shard = self.shards[cursor.table / TABLES % self.shards.len()].lock();
            let table = &mut shard.tables[cursor.table % TABLES];
            let (moved, position) =
                table.reallocate(cursor.position.unwrap_or(Position::START), STEP_BYTES);
            shard.statistics.defragmented_bytes += moved;
            *cursor = Cursor {
                table: cursor.table + usize::from(position.is_none()),
                position,
                ahead_bytes: moved,
            };
        }
        let done = due.min(cursor.ahead_bytes);
        cursor.ahead_bytes -= done;
        done
    }
}
