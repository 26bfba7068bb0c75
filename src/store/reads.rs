//! Decides which reads the node reports to a key's other replicas, so that all of them keep a similar LRU order.
//!
//! To limit traffic, time is divided into *reporting periods*, and a key is reported at most once per period.
//! The key's last-use time on other owners therefore lags by at most one period.
//!
//! A period ends once the bytes written add up to an eighth of the shard's capacity. An unused key is evicted
//! when new writes have filled the whole shard, which takes about eight periods. A lag of one period
//! therefore has little effect on eviction.

use shoal_types::{UptimeMs, is_injected};

use super::item::Item;

const PERIODS_PER_TURNOVER: usize = 8;
/// The maximum length of a reporting period. Without this limit, a period would never end under a read-only
/// workload, and each key would be reported only once.
///
/// LRU order matters even without writes: if a node fails, the other nodes take over its keys and may have to
/// evict entries to make room.
const PERIOD_MS_MAX: u64 = 60_000;

#[derive(Default)]
pub(super) struct Reads {
    period: u8,
    started: UptimeMs,
    written_bytes: usize,
}

impl Reads {
    /// Records that a client has read `item`. Returns whether to report the read.
    pub(super) fn record_read(&self, item: &Item) -> bool {
        let is_due = item.reported_in() != self.period;
        self.record_shared(item);
        is_due && !is_injected("unshared-reads")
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
}
