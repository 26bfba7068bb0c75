//! Gives the store's shards the flushes, and frees what those hide.
//!
//! Invariant: a record is hidden from the moment at which its shard has the flush, so nothing depends on when it is freed.

use std::sync::Arc;

use super::Store;
use crate::{Flush, Flushes, Key, Position, UptimeMs, Version};

/// The flushes of a store, and how far it has come with freeing.
#[derive(Default)]
pub(super) struct Flushing {
    flushes: Arc<Flushes>,
    /// Where freeing goes on.
    at: Option<Position>,
    /// A flush has come since the pass under way began.
    is_due: bool,
}

impl Store {
    /// The flushes that the store remembers.
    pub fn flushes(&self) -> Arc<Flushes> {
        self.flushing.lock().flushes.clone()
    }

    /// Hides what these flushes cover, and forgets those whose time is over. That takes one short lock for each shard, however many
    /// records there are.
    pub fn flush(&self, more: &[Flush], now: UptimeMs) {
        let mut flushing = self.flushing.lock();
        let Some(flushes) = flushing.flushes.with(more, now) else { return };
        flushing.flushes = Arc::new(flushes);
        flushing.is_due |= !more.is_empty();
        for shard in &self.shards {
            shard.lock().flushes = flushing.flushes.clone();
        }
    }

    /// The version of the newest flush of a key.
    pub fn flushed_at(&self, key: &Key) -> Option<Version> {
        self.shard(key).lock().flushes.tombstone(key.as_bytes(), None).map(|tombstone| tombstone.version)
    }

    /// The greatest version of any record or flush that the store has had.
    pub fn newest(&self) -> Option<Version> {
        self.shards.iter().map(|shard| shard.lock().newest()).max().flatten()
    }

    /// Frees the flushed entries of one list, which takes about a millisecond at most. Returns how many; none if there was
    /// nothing left to look at.
    pub fn free_flushed(&self) -> Option<usize> {
        let at = {
            let mut flushing = self.flushing.lock();
            flushing.at.or_else(|| std::mem::take(&mut flushing.is_due).then_some(Position::START))
        }?;
        let (number, after_shard) = at.shard(self.shards.len());
        let (freed, next) = self.shards[number].lock().free_flushed(at);
        self.flushing.lock().at = next.or(after_shard);
        Some(freed)
    }
}
