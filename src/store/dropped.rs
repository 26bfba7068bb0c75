//! The entries that a shard has dropped by itself. The caller replicates them as deletes.
//!
//! One large value can displace 100,000 small entries, and their deletes would take several times the memory that they
//! free. Most of such a burst is therefore *deferred*: packed by slot, until the caller recalls it.
//!
//! Invariant: a key is not reported if it has been put since it was dropped.

use std::collections::{BTreeMap, HashMap};

use bytes::{Buf, BufMut};
use shoal_types::{Key, Slot, Version};

/// The capacity that an empty queue keeps, so that steady eviction does not allocate.
const KEPT_CAPACITY: usize = 64;
/// While the queue is this long, further reports are deferred.
const QUEUED_MAX: usize = 1024;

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
    deferred: BTreeMap<Slot, Vec<u8>>,
}

impl Dropped {
    fn pack(&self, out: &mut Vec<u8>) {
        out.put_u64(self.version.time());
        out.put_u32(self.version.tiebreaker());
        out.put_u64(self.idle_ms);
        out.put_u16(self.key.as_bytes().len() as u16);
        out.put_slice(self.key.as_bytes());
    }

    fn unpack(packed: &mut &[u8]) -> Dropped {
        let version = Version::new(packed.get_u64(), packed.get_u32());
        let idle_ms = packed.get_u64();
        let length = usize::from(packed.get_u16());
        let key = Key::from_bytes(&packed[..length]).expect("a stored key should be valid");
        packed.advance(length);
        Dropped { key, version, idle_ms }
    }
}

impl DroppedQueue {
    pub(super) fn push(&mut self, key: Key, version: Version, idle_ms: u64) {
        let dropped = Dropped { key, version, idle_ms };
        if self.queue.len() < QUEUED_MAX {
            self.queue.push(dropped);
        } else {
            dropped.pack(self.deferred.entry(dropped.key.slot()).or_default());
        }
    }

    #[inline]
    pub(super) fn first_deferred(&self) -> Option<Slot> {
        self.deferred.keys().next().copied()
    }

    /// Queues the deferred reports of a slot, and returns whether there were any.
    pub(super) fn recall(&mut self, slot: Slot) -> bool {
        let Some(packed) = self.deferred.remove(&slot) else { return false };
        let mut unread = &packed[..];
        while !unread.is_empty() {
            self.queue.push(Dropped::unpack(&mut unread));
        }
        true
    }

    /// Withdraws any report of `key`, in amortized O(1).
    pub(super) fn cancel(&mut self, key: &Key) {
        self.recall(key.slot());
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
