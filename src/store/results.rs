//! The result types of store operations. Callers use these results to update their metrics.
//!
//! Invariant: an operation that returns an error leaves the store unchanged.

use shoal_types::{Cause, Entry, Key, Moment, Record, Version};

/// Where a record comes from, which determines what the store may do to make space for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A client's write, which the store may reject with [`StoreError::OutOfMemory`].
    Client {
        /// Whether another owner of the key is out of memory. The store then acts as if it were, too.
        is_replica_full: bool,
    },
    /// A new write that another owner has already applied.
    Replica,
    /// A record that a client has just used on another node, but that may have been superseded. If the store
    /// does not keep it, it has forgotten nothing: it either knew of that write already, or sync will send it.
    InUse {
        /// A time at which the record is known to have been the key's newest.
        current_at: Moment,
    },
    /// An existing record from another node's store. If the store does not keep it, it counts as forgotten.
    Transfer {
        /// When the key was last written or read.
        used_at: Moment,
        /// A time at which the record is known to have been the key's newest.
        current_at: Moment,
    },
}

/// The result of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// The record was stored.
    Stored {
        /// The entries evicted to make space for the record.
        evicted: Evicted,
        /// The replaced record.
        replaced: Option<Current>,
    },
    /// The store has the same or a newer version. Nothing changed.
    Stale {
        /// The currently stored version.
        held: Version,
    },
    /// The record was transferred, and a newer one may be among those that the store has forgotten. It was
    /// not stored.
    Doubtful,
    /// The record was transferred, and all entries that could make space for it were used more recently. It
    /// was not stored.
    TooOld,
    /// The store is full of entries that it may not evict. The key now has no record.
    Dropped,
}

/// A summary of the record that a write would replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Current {
    /// The version of the record.
    pub version: Version,
    /// Why the key has no value, or `None` if it has one.
    pub cause: Option<Cause>,
}

impl Current {
    /// Returns whether the record has a value.
    pub fn is_live(self) -> bool {
        self.cause.is_none()
    }
}

/// A record without its value, as one node offers it to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The record's key.
    pub key: Key,
    /// The record's version.
    pub version: Version,
    /// When the key was last written or read.
    pub used_at: Moment,
    /// Whether the record has a value.
    pub is_live: bool,
}

/// What the store knows about a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Held {
    /// The store has a record of the key, which was last written or read at the given time.
    Record(Record, Moment),
    /// The store has no record of the key.
    Nothing {
        /// The tombstone of the newest flush that covers the key.
        flush: Option<Record>,
        /// The low-water mark of the key's slot; see [`Store::low_water_mark`](super::Store::low_water_mark).
        low_water_mark: Option<Moment>,
    },
}

/// The number and total size of the entries evicted to stay within the memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evicted {
    /// The number of entries.
    pub entries: usize,
    /// The memory freed, in bytes.
    pub bytes: usize,
}

/// The reason an entry was not stored. The store is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The value exceeds the size limit, or the entry would not fit in an empty shard.
    #[error("entry too large: {bytes} bytes (limit {bytes_max})")]
    TooLarge {
        /// The size that exceeded the limit, in bytes: either the value's length or the entry's total size.
        bytes: usize,
        /// The limit that was exceeded, in bytes.
        bytes_max: usize,
    },
    /// The entries that the eviction policy protects have filled the memory.
    #[error("out of memory: keys without a TTL fill the store")]
    OutOfMemory,
}

/// The result of a get.
#[derive(Clone, Debug, PartialEq)]
pub enum Lookup {
    /// A live entry.
    Hit(Entry),
    /// The entry had expired and has now been removed.
    Expired,
    /// The key has no value, and no owner that is in sync with this store can have one.
    Absent,
    /// The store has no value, but it may have evicted one that another owner still has. Holds the evicted
    /// version if it is known, so that older versions can be recognized as stale.
    Miss(Option<Version>),
}
