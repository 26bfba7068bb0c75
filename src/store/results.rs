//! The store's statistics and errors.

use shoal_types::UptimeMs;

use super::item::Item;

/// What a store has done over some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The live entries that were evicted, by this store or by
    /// [`Shard::evict`](super::Shard::evict).
    pub evicted: Evicted,
    /// The number of expired entries that were dropped or removed.
    pub expirations: usize,
    /// The size of the entries that defragmentation has visited, in bytes.
    pub defragmented_bytes: usize,
}

impl Statistics {
    /// Counts an item as an expiration or an eviction.
    pub(super) fn count(&mut self, item: &Item, now: UptimeMs) {
        if item.is_expired(now) {
            self.expirations += 1;
        } else {
            self.evicted.add(Evicted {
                entries: 1,
                bytes: item.cost(),
                idle_ms: item.used_at().age_ms(now),
            });
        }
    }

    pub(super) fn add(&mut self, other: Statistics) {
        self.evicted.add(other.evicted);
        self.expirations += other.expirations;
        self.defragmented_bytes += other.defragmented_bytes;
    }
}

/// The number and total size of the entries evicted to stay within the memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evicted {
    /// The number of entries.
    pub entries: usize,
    /// The memory freed, in bytes.
    pub bytes: usize,
    /// How long one of the latest entries had been unused, in milliseconds.
    pub idle_ms: u64,
}

impl Evicted {
    fn add(&mut self, other: Evicted) {
        if other.entries > 0 {
            self.entries += other.entries;
            self.bytes += other.bytes;
            self.idle_ms = other.idle_ms;
        }
    }
}

/// A string exceeds the size limit, or would not fit in an empty store. The store is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("entry too large: {bytes} bytes (limit {bytes_max})")]
pub struct StoreError {
    /// The size that exceeded the limit, in bytes: either the value's length or the entry's total
    /// size.
    pub bytes: usize,
    /// The limit that was exceeded, in bytes.
    pub bytes_max: usize,
}
