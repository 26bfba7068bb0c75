//! Frees large collections in steps. Freeing one at once would stall a worker for up to a second.
//!
//! Invariant: garbage never keeps memory from an entry. Any write that needs its room frees it.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use shoal_types::Sequence;

use super::Store;

/// Freeing this much takes about a millisecond.
pub(super) const STEP_BYTES: usize = 1 << 20;

/// The collections that no key has any more.
#[derive(Default)]
pub(super) struct Garbage {
    parts: Mutex<Vec<Sequence>>,
    /// An estimate, because a part can share nodes with a reader. It is exact once it is zero.
    bytes: AtomicUsize,
}

impl Garbage {
    /// Adds a tree, of which `bytes` are not shared with its key's new value.
    pub(super) fn add(&self, tree: Arc<Sequence>, bytes: usize) {
        let mut parts = self.parts.lock();
        parts.push(Arc::unwrap_or_clone(tree));
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }
}

impl Store {
    /// Frees about a MiB of removed collections. Returns `false` if none is left. The caller must
    /// not hold a shard's lock.
    pub fn free_garbage(&self) -> bool {
        let garbage = &self.budget.garbage;
        let mut parts = garbage.parts.lock();
        let mut freed_bytes = 0;
        while freed_bytes < STEP_BYTES
            && let Some(part) = parts.pop()
        {
            freed_bytes += part.dismantle(&mut parts);
        }

        let is_left = !parts.is_empty();
        let left_bytes = garbage.bytes().saturating_sub(freed_bytes);
        garbage
            .bytes
            .store(if is_left { left_bytes } else { 0 }, Relaxed);
        is_left
    }

    /// Frees the garbage that does not fit in the budget beside the entries.
    #[inline]
    pub(super) fn displace_garbage(&self) {
        while let bytes @ 1.. = self.budget.garbage.bytes()
            && self.bytes() + bytes > self.budget.entry_bytes_max()
            && self.free_garbage()
        {}
    }
}
