//! Reads and writes of several keys of one slot. A slot lives in one shard, so one lock covers them all.
//!
//! Invariant: no reader sees some records of a commit without the others, unless those were evicted.

use shoal_types::{Key, Record, UptimeMs, Version};

use super::item::Item;
use super::{Current, Held, Put, Source, Store, StoreError};

/// One record of a commit.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The record's key.
    pub key: &'a Key,
    /// The record.
    pub record: &'a Record,
    /// Where the record comes from.
    pub source: Source,
    /// Whether the value's buffer holds nothing else, so that the store can keep it without a copy.
    pub is_unshared: bool,
}

impl Store {
    /// Returns what the store knows about each of `keys` at one instant, without changing the LRU order. The
    /// keys must be in one slot.
    pub fn snapshot<'a>(&self, keys: impl IntoIterator<Item = &'a Key>, now: UptimeMs) -> Vec<(Key, Held)> {
        let mut shard = None;
        let read =
            |key: &Key| (key.clone(), shard.get_or_insert_with(|| self.shard(key).lock()).held(key, now));
        keys.into_iter().map(read).collect()
    }

    /// Stores records of one slot atomically, each as by [`Store::put_if_newer`], and returns their results.
    /// If any record may be stale, none is stored, and every result is [`Put::Doubtful`].
    ///
    /// First calls `precondition` with a function that looks up the current record of any key in the slot. If
    /// it fails, the store is unchanged.
    ///
    /// # Errors
    /// Same as [`Store::put_if_newer`]. No record is stored.
    pub fn commit<E>(
        &self,
        changes: &[Change<'_>],
        now: UptimeMs,
        precondition: impl FnOnce(&dyn Fn(&Key) -> Option<Current>) -> Result<(), E>,
    ) -> Result<Result<Vec<Put>, E>, StoreError> {
        let Some(first) = changes.first() else { return Ok(Ok(Vec::new())) };
        let copied = changes.iter().filter(|change| !change.is_unshared);
        let copy = self.reserve_copy(copied.map(|change| change.record.value_bytes()).sum(), now);
        let items = changes.iter().map(|change| self.prepare(change, now)).collect::<Result<Vec<_>, _>>()?;
        let (mut shard, mut reserved) = (self.shard(first.key).lock(), 0);
        drop(copy);
        for (Change { key, source, .. }, item) in changes.iter().zip(&items) {
            match *source {
                Source::Client { is_replica_full, .. } => {
                    if !shard.has_space_for(key, item, is_replica_full, reserved) {
                        return Err(StoreError::OutOfMemory);
                    }
                    reserved += item.cost();
                }
                Source::InUse { current_at } | Source::Transfer { current_at, .. } => {
                    if shard.may_have_forgotten(key, current_at, now) {
                        return Ok(Ok(vec![Put::Doubtful; changes.len()]));
                    }
                }
                Source::Replica => {}
            }
        }
        let checked = precondition(&|key| shard.current(key, now));
        let put = |(Change { key, record, source, .. }, item): (&Change<'_>, Item)| {
            let current = shard.replaced_by(key, record, now);
            shard.put_if_newer(key, item, *source, current, now)
        };
        let results = checked.map(|()| changes.iter().zip(items).map(put).collect());
        drop(shard);
        self.defragment();
        Ok(results)
    }

    /// Takes back the write `version` of a key, and stores `earlier` in its place. Does nothing if the key
    /// has another version.
    pub fn revert(&self, key: &Key, version: Version, earlier: Option<&Record>, now: UptimeMs) {
        let change = |record| Change { key, record, source: Source::Replica, is_unshared: false };
        let item = earlier.map(|record| self.prepare(&change(record), now));
        let mut shard = self.shard(key).lock();
        match item {
            Some(Ok(item)) if shard.remove_version(key, version) => {
                shard.reads.record_shared(&item);
                shard.restore(key, item, now);
            }
            Some(Ok(_)) => {}
            Some(Err(_)) => _ = shard.discard(key, version),
            None => _ = shard.remove_version(key, version),
        }
    }
}
