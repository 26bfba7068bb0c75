//! Which writes and transfers fit in the store.
//!
//! Entries that cannot be evicted stop at the *limit*, which `INFO` shows as `maxmemory`. A sixteenth
//! above it is the *reserve*: for requests that also remove something, for records in flight, and
//! for a node that gets its own slots back.
//!
//! Invariant: a write is charged its net growth, so one that does not grow is never refused.

use shoal_types::{Entry, Key, Kind, Room};

use super::budget::{Budget, Usage};
use super::item::Item;
use super::shard::Shard;
use super::{EvictionPolicy, Store, StoreError};

/// The reserve is `1 / RESERVE_SHARE` of the limit.
const RESERVE_SHARE: usize = 16;
/// A repair leaves `1 / SPARE_SHARE` of the limit to writes. So does a key that can be evicted, or
/// the next other write would evict it whole.
const SPARE_SHARE: usize = 8;

/// What the writes of one request do to the memory of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// The new and the old size of the entries that cannot be evicted.
    added_bytes: usize,
    freed_bytes: usize,
    /// The whole size of the other entries that grow.
    evictable_bytes: usize,
}

impl Growth {
    /// The net growth of the entries that cannot be evicted.
    #[must_use]
    pub fn protected_bytes(self) -> usize {
        self.added_bytes.saturating_sub(self.freed_bytes)
    }

    /// The [`Room`] that the writes need.
    #[must_use]
    pub fn needed_bytes(self) -> usize {
        let spare_bytes = self.evictable_bytes / (SPARE_SHARE - 1);
        (self.added_bytes + self.evictable_bytes + spare_bytes).saturating_sub(self.freed_bytes)
    }
}

impl Store {
    /// Returns the limit on [`Store::bytes`] that clients see, as `maxmemory`.
    pub fn limit_bytes(&self) -> usize {
        self.budget.limit_bytes()
    }

    /// Returns whether a repair would take the memory that is left to writes.
    pub fn is_nearly_full(&self) -> bool {
        self.bytes() > without_spare(self.limit_bytes())
    }
}

impl Shard {
    /// Measures the writes of one client request before the primary orders them. An entry of `None`
    /// deletes its key.
    ///
    /// # Errors
    /// [`StoreError`] if a string is too large.
    pub fn growth<'a>(
        &self,
        writes: impl Iterator<Item = (&'a Key, Option<&'a Entry>)>,
    ) -> Result<Growth, StoreError> {
        let policy = self.budget.policy();
        let mut growth = Growth::default();

        for (key, entry) in writes {
            let old = self.read(key, |old| (old.cost(), old.value_bytes(), old.has_ttl()));
            let (old_cost, old_length, had_ttl) = old.unwrap_or_default();
            if !policy.evicts(had_ttl) {
                growth.freed_bytes += old_cost;
            }
            let Some(entry) = entry else { continue };

            let (length, has_ttl) = (entry.value.len(), entry.expiry.is_some());
            let mut cost = Item::cost_of(key, entry);
            if entry.kind == Kind::String {
                check_size(length, self.value_bytes_max)?;
                check_size(cost, self.item_bytes_max())?;
            }
            // A shorter value or a first TTL can take a few more bytes, but is a way to free them.
            if old.is_some() && (length < old_length || length == old_length && has_ttl && !had_ttl)
            {
                cost = cost.min(old_cost);
            }

            if !policy.evicts(has_ttl) {
                growth.added_bytes += cost;
            } else if cost > old_cost {
                growth.evictable_bytes += cost;
            }
        }
        Ok(growth)
    }

    /// Returns the room for the writes that this node orders. They get half of the reserve.
    pub fn room(&self) -> Room {
        self.room_between([0, 2])
    }

    /// Returns the room for the writes that other nodes order. They learn it late, so it has a
    /// quarter of the reserve more: the limit of their own store then usually decides.
    pub fn room_for_records(&self) -> Room {
        self.room_between([1, 3])
    }

    /// Returns how many more bytes that cannot be evicted a repair may bring.
    pub fn room_for_repair(&self) -> usize {
        without_spare(self.budget.protected_limit()).saturating_sub(self.kept_bytes())
    }

    /// Likewise for a file, or for a transfer that may use the whole reserve.
    pub fn room_with_reserve(&self) -> usize {
        self.room_between([4, 4]).bytes
    }

    /// Returns how many bytes of any entries a repair can bring without an eviction; see
    /// [`cost_of`](super::cost_of).
    pub fn free_bytes(&self) -> usize {
        let spare_bytes = self.budget.limit_bytes() / SPARE_SHARE;
        let used_bytes = self.total(Usage::Entries) + spare_bytes;
        self.budget.entry_bytes_max().saturating_sub(used_bytes)
    }

    /// Returns the room up to that many `quarters` of the reserve: for any write, and for one that
    /// removes something.
    fn room_between(&self, quarters: [usize; 2]) -> Room {
        let (limit, kept_bytes) = (self.budget.protected_limit(), self.kept_bytes());
        let quarter_bytes = self.budget.reserve_bytes() / 4;
        let [bytes, bytes_with_reserve] =
            quarters.map(|quarters| (limit + quarters * quarter_bytes).saturating_sub(kept_bytes));
        Room {
            bytes,
            bytes_with_reserve,
        }
    }

    /// The memory that eviction cannot free.
    fn kept_bytes(&self) -> usize {
        self.total(Usage::Protected) + self.total(Usage::Reserved)
    }
}

impl Budget {
    /// See [`Store::limit_bytes`].
    pub(super) fn limit_bytes(&self) -> usize {
        match self.policy() {
            EvictionPolicy::AllKeysLru => self.bytes_max(),
            EvictionPolicy::VolatileLru | EvictionPolicy::NoEviction => self.protected_limit(),
        }
    }

    /// The limit on what eviction does not free. It leaves out what buffers may need.
    fn protected_limit(&self) -> usize {
        self.buffers.protected_part_of(self.bytes_max()) - self.reserve_bytes()
    }

    fn reserve_bytes(&self) -> usize {
        match self.policy() {
            EvictionPolicy::AllKeysLru => 0,
            EvictionPolicy::VolatileLru | EvictionPolicy::NoEviction => {
                self.buffers.protected_part_of(self.bytes_max()) / (RESERVE_SHARE + 1)
            }
        }
    }
}

fn without_spare(bytes: usize) -> usize {
    bytes - bytes / SPARE_SHARE
}

fn check_size(bytes: usize, bytes_max: usize) -> Result<(), StoreError> {
    if bytes > bytes_max {
        return Err(StoreError { bytes, bytes_max });
    }
    Ok(())
}
