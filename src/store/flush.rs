//! Applies flushes (prefix deletes) to the store's shards and frees the flushed entries.
//!
//! Invariant: as soon as a flush is applied to a shard, the matching records in that shard become invisible.
//! Freeing them later only reclaims memory.

use std::sync::Arc;

use shoal_types::{Flush, Flushes, Key, Moment, Position, UptimeMs, Version};

use super::Store;

/// The store's active flushes, and the state of the background pass that frees flushed entries.
#[derive(Default)]
pub(super) struct Flushing {
    flushes: Arc<Flushes>,
    /// The position at which the background pass resumes, or `None` if no pass is in progress.
    at: Option<Position>,
    /// Whether another background pass is needed because a flush arrived after the last pass started.
    is_due: bool,
}

impl Store {
    /// Returns the flushes (prefix deletes) that are currently in effect.
    pub fn flushes(&self) -> Arc<Flushes> {
        self.flushing.lock().flushes.clone()
    }

    /// Adds `more` to the active flushes, and removes the flushes that have expired. Each shard is locked
    /// only briefly, regardless of how many records are flushed.
    pub fn flush(&self, more: &[Flush], now: UptimeMs) {
        let mut flushing = self.flushing.lock();
        let Some(flushes) = flushing.flushes.with(more, now) else { return };
        let has_expired = flushing.flushes.list().iter().any(|flush| flush.is_expired(now));
        flushing.flushes = Arc::new(flushes);
        flushing.is_due |= !more.is_empty();
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.flushes = flushing.flushes.clone();
            if has_expired {
                shard.slots.forget_in_all(Moment::from(now) - Flush::LIFE_MS);
            }
        }
    }

    /// Returns the version of the newest flush whose prefix matches `key`.
    pub fn flushed_at(&self, key: &Key) -> Option<Version> {
        self.shard(key).lock().flushes.tombstone(key.as_bytes(), None).map(|tombstone| tombstone.version)
    }

    /// Returns the highest version among the active flushes and all records ever stored.
    pub fn newest(&self) -> Option<Version> {
        self.shards.iter().map(|shard| shard.lock().newest()).max().flatten()
    }

    /// Returns whether flushed entries may still occupy memory.
    pub(super) fn is_freeing(&self) -> bool {
        let flushing = self.flushing.lock();
        flushing.is_due || flushing.at.is_some()
    }

    /// Runs one step of the background pass that frees flushed entries. A step scans a small part of one
    /// shard and takes at most about a millisecond. Returns the number of entries freed, or `None` if there
    /// is no work left.
    pub fn free_flushed(&self) -> Option<usize> {
        let at = {
            let mut flushing = self.flushing.lock();
            if flushing.at.is_none() && std::mem::take(&mut flushing.is_due) {
                flushing.at = Some(Position::START);
            }
            flushing.at
        }?;
        let (number, after_shard) = at.shard(self.shards.len());
        let (freed, next) = self.shards[number].lock().free_flushed(at);
        self.flushing.lock().at = next.or(after_shard);
        Some(freed)
    }
}
