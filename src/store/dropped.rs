//! The entries that a shard has dropped by itself. The caller replicates them as deletes.
//!
//! Invariant: a key is not reported if it has been put since it was dropped.

use std::collections::HashMap;

use shoal_types::{Key, Version};

/// The capacity that an empty queue keeps, so that steady eviction does not allocate.
const KEPT_CAPACITY: usize = 64;

/// An entry that the store has evicted, freed after its expiration, or not been able to keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dropped {
    /// The entry's key.
    pub key: Key,
    /// The entry's version.
    pub version: Version,
    /// The time since its last use, in milliseconds: `u64::MAX` if it had expired, and 0 if it was too large.
    pub idle_ms: u64,
}

#[derive(Default)]
pub(super) struct DroppedQueue {
    queue: Vec<Dropped>,
    /// For each canceled key, the index in `queue` from which its reports count.
    canceled: HashMap<Key, usize>,
}

impl DroppedQueue {
    pub(super) fn push(&mut self, key: Key, version: Version, idle_ms: u64) {
        self.queue.push(Dropped { key, version, idle_ms });
    }

    /// Withdraws any report of `key`, in O(1).
    pub(super) fn cancel(&mut self, key: &Key) {
        if !self.queue.is_empty() {
            self.canceled.insert(key.clone(), self.queue.len());
        }
    }

    #[inline]
    pub(super) fn drain_into(&mut self, out: &mut Vec<Dropped>) {
        if self.queue.is_empty() {
            return;
        }
        for (index, dropped) in self.queue.drain(..).enumerate() {
            if self.canceled.get(&dropped.key).is_none_or(|first| *first <= index) {
                out.push(dropped);
            }
        }
        self.queue.shrink_to(KEPT_CAPACITY);
        self.canceled.clear();
        self.canceled.shrink_to(KEPT_CAPACITY);
    }
}
