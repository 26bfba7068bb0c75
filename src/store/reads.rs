//! Queues the keys that clients read, so that the node can report each key to its other owners. All owners
//! then keep a similar LRU order and evict the same keys.
//!
//! To limit traffic, time is divided into *reporting periods*, and a key is reported at most once per period.
//! The key's last-use time on other owners therefore lags by at most one period.
//!
//! A period ends once the bytes written add up to an eighth of the shard's capacity. An unused key is evicted
//! when new writes have filled the whole shard, which takes about eight periods. A lag of one period
//! therefore has little effect on eviction.
//!
//! Invariant: the queue is bounded. If it is full, the key is skipped, and its next read tries again.

use shoal_types::{Key, UptimeMs, is_injected};

use super::Summary;
use super::item::Item;

const PERIODS_PER_TURNOVER: usize = 8;
/// The maximum length of a reporting period. Without this limit, a period would never end under a read-only
/// workload, and each key would be reported only once.
///
/// LRU order matters even without writes: if a node fails, the other nodes take over its keys and may have to
/// evict entries to make room.
const PERIOD_MS_MAX: u64 = 60_000;

pub(super) struct Reads {
    period: u8,
    started: UptimeMs,
    written_bytes: usize,
    queue: Vec<Summary>,
    queued_bytes: usize,
    queued_bytes_max: usize,
}

impl Reads {
    pub(super) fn new(queued_bytes_max: usize) -> Reads {
        let (started, queue) = (UptimeMs::default(), Vec::new());
        Reads { period: 0, started, written_bytes: 0, queue, queued_bytes: 0, queued_bytes_max }
    }

    /// Records that a client has read `item`.
    pub(super) fn record_read(&mut self, key: &Key, item: &Item) {
        if item.reported_in() == self.period
            || self.queued_bytes >= self.queued_bytes_max
            || is_injected("unshared-reads")
        {
            return;
        }
        self.record_shared(item);
        self.queued_bytes += size_of::<Summary>() + key.as_bytes().len();
        let (version, used_at) = (item.version(), item.used_at());
        self.queue.push(Summary { key: key.clone(), version, used_at, is_live: true });
    }

    /// Stops reporting reads of `item` until the next reporting period. Called when the other owners already
    /// know that the key is in use, or are about to be told.
    pub(super) fn record_shared(&self, item: &Item) {
        item.set_reported_in(self.period);
    }

    /// Ensures that the next read of `item` is reported to the other owners.
    pub(super) fn record_unshared(&self, item: &Item) {
        item.set_reported_in(self.period.wrapping_sub(1));
    }

    /// Adds `bytes` to the bytes written in this reporting period, and starts a new period if enough bytes
    /// were written or enough time has passed. `capacity` is the shard's memory for evictable entries, in
    /// bytes.
    pub(super) fn advance(&mut self, bytes: usize, capacity: usize, now: UptimeMs) {
        self.written_bytes += bytes;
        if self.written_bytes > capacity / PERIODS_PER_TURNOVER || now >= self.started + PERIOD_MS_MAX {
            (self.period, self.started, self.written_bytes) = (self.period.wrapping_add(1), now, 0);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn take(&mut self) -> Vec<Summary> {
        self.queued_bytes = 0;
        std::mem::take(&mut self.queue)
    }
}
