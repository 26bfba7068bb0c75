//! Decides which reads the node reports to a key's other replicas, so that all of them keep a
//! similar LRU order.
//!
//! To limit traffic, time is divided into *reporting periods*, and a key is reported at most once
//! per period. The key's last-use time on other owners therefore lags by at most one period.
//!
//! A period ends once the bytes written add up to an eighth of the store's capacity. An unused key
//! is evicted when new writes have filled the whole store, which takes about eight periods. A lag
//! of one period therefore has little effect on eviction.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize};

use shoal_types::{UptimeMs, is_injected};

use super::item::Item;

const PERIODS_PER_TURNOVER: usize = 8;
/// The maximum length of a reporting period. Without this limit, a period would never end under a
/// read-only workload, and each key would be reported only once.
///
/// LRU order matters even without writes: if a node fails, the other nodes take over its keys and
/// may have to evict entries to make room.
const PERIOD_MS_MAX: u64 = 60_000;

#[derive(Default)]
pub(super) struct Reads {
    period: AtomicU8,
    started_ms: AtomicU64,
    written_bytes: AtomicUsize,
}

impl Reads {
    /// Records that a client has read `item`. Returns whether to report the read.
    pub(super) fn record_read(&self, item: &Item) -> bool {
        let is_due = item.reported_in() != self.period.load(Relaxed);
        self.record_shared(item);
        is_due && !is_injected("unshared-reads")
    }

    /// Stops reporting reads of `item` until the next reporting period. Called when the other
    /// owners already know that the key is in use, or are about to be told.
    pub(super) fn record_shared(&self, item: &Item) {
        item.set_reported_in(self.period.load(Relaxed));
    }

    /// Ensures that the next read of `item` is reported to the other owners.
    pub(super) fn record_unshared(&self, item: &Item) {
        item.set_reported_in(self.period.load(Relaxed).wrapping_sub(1));
    }

    /// Adds `bytes` to the bytes written in this reporting period, and starts a new period if
    /// enough bytes were written or enough time has passed. `capacity` is the store's memory for
    /// evictable entries, in bytes.
    pub(super) fn advance(&self, bytes: usize, capacity: usize, now: UptimeMs) {
        // A race only moves the end of a period, and an atomic addition would wait for the cache
        // misses of the write.
        let written_bytes = self.written_bytes.load(Relaxed) + bytes;
        self.written_bytes.store(written_bytes, Relaxed);
        if written_bytes > capacity / PERIODS_PER_TURNOVER
            || now.0 >= self.started_ms.load(Relaxed) + PERIOD_MS_MAX
        {
            self.written_bytes.store(0, Relaxed);
            self.started_ms.store(now.0, Relaxed);
            self.period.fetch_add(1, Relaxed);
        }
    }
}
