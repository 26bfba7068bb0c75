//! Selects the reads that a shard reports to the other owners, so that all owners evict the same keys.
//!
//! Time is divided into periods, and only the first read of a key in each period is reported. A period ends
//! when the shard has taken in an eighth of its capacity. Another owner therefore sees a key as older than it
//! is by at most an eighth of the time that an unused key survives, however fast the cache turns over.
//!
//! Invariant: the queue is bounded. A read that does not fit is not marked as reported, so the key's next
//! read is queued instead.

use shoal_types::{Key, UptimeMs, is_injected};

use super::Summary;
use super::item::Item;

const PERIODS_PER_TURNOVER: usize = 8;
/// The maximum length of a period. A cache that takes no writes evicts nothing, but its owners must still
/// agree on the order in case a failure leaves them with less memory.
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

    /// Records that all owners know of a use of `item` in this period, as they do after a write.
    pub(super) fn record_shared(&self, item: &Item) {
        item.set_reported_in(self.period);
    }

    /// Makes the next read of `item` be reported.
    pub(super) fn record_unshared(&self, item: &Item) {
        item.set_reported_in(self.period.wrapping_sub(1));
    }

    /// Counts `bytes` of writes into a shard that has `capacity` bytes for evictable entries, and starts the
    /// next period if it is due.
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
