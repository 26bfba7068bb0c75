//! The result types of store operations. Callers use these results to update their metrics.
//!
//! Invariant: an operation that returns an error leaves the store unchanged.

use shoal_types::{Cause, Entry, Key, Moment, Record, Version};

/// Where a record comes from, which determines what the store may do to make space for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A client's write, which the store may reject with [`StoreError::OutOfMemory`].
    Client {
        /// Whether another owner of the key is out of memory. If so, this store rejects the write as if it
        /// were out of memory itself.
        is_replica_full: bool,
        /// When the write's version was assigned. Set only for a write that arrived late. Such a write could
        /// undo a newer write or delete, so the store rejects it if the key may have been written and then
        /// evicted since this time.
        delayed_since: Option<Moment>,
    },
    /// A new write that another owner has already applied.
    Replica,
    /// A copy of a record that a client has just read or written on another node. The copy may be stale.
    ///
    /// Unlike with `Transfer`, rejecting this copy does not count as an eviction (see
    /// `Store::low_water_mark`). That is safe because replication or repair delivers the same record
    /// separately.
    InUse {
        /// The last time at which this copy was known to be up to date.
        current_at: Moment,
    },
    /// An existing record copied from another node's store. If this store cannot keep the copy, it treats the
    /// key as evicted, so that it also rejects older copies later; see `Store::low_water_mark`.
    Transfer {
        /// When the key was last written or read.
        used_at: Moment,
        /// The last time at which this copy was known to be up to date.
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
    /// The record was not stored, because it may be stale. This store may have had a newer version of the key
    /// and evicted it.
    Doubtful,
    /// The copy from another node was not stored, because the store is full and the copy would be the next
    /// entry evicted.
    TooOld,
    /// The record was not stored, because the store is full of non-evictable entries. Any older record of the
    /// key has been removed.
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

/// A record's metadata, without the value. A node sends summaries to find out which records another node
/// needs.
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
        /// The tombstone of the newest flush (prefix delete) that matches the key, if any.
        flush: Option<Record>,
        /// If the key was evicted, it was last used at or before this time; see
        /// [`Store::low_water_mark`](super::Store::low_water_mark).
        low_water_mark: Option<Moment>,
    },
}

impl Held {
    /// Returns the key's record. If the key was flushed, returns a tombstone with the flush's version.
    pub fn into_record(self) -> Option<Record> {
        match self {
            Held::Record(record, _) => Some(record),
            Held::Nothing { flush, .. } => flush,
        }
    }
}

/// The number and total size of the entries evicted to stay within the memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evicted {
    /// The number of entries.
    pub entries: usize,
    /// The memory freed, in bytes.
    pub bytes: usize,
    /// The time since the last of the entries was read or written, in milliseconds.
    pub idle_ms: u64,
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
    /// The store is full of non-evictable entries.
    #[error("out of memory: the store is full of keys without a TTL")]
    OutOfMemory,
}

/// The result of a get.
#[derive(Clone, Debug, PartialEq)]
pub enum Lookup {
    /// A live entry.
    Hit(Entry),
    /// The entry had expired and has now been removed.
    Expired,
    /// The key has no value and was not evicted. Unless this node has missed a write, the other owners have
    /// no value either.
    Absent,
    /// The key was not found here, but it may have been evicted, so another owner may still have it. Contains
    /// the latest version that this store knows of for the key, if any. A copy with an older version is
    /// stale.
    Miss(Option<Version>),
}
