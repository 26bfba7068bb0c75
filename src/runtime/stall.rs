//! Detects process stalls (pauses or CPU starvation). During a stall, other nodes may take over
//! this node's slots.
//!
//! The caller supplies the current time. Invariant: after a stall, `tick` reports it to every
//! calling thread. This holds because `tick` records the stall before it updates `last_tick_ms`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_types::UptimeMs;
use tokio::time::Instant;

/// Returns the length of a stall, measured as how far `now` is past `due`. Returns `None` if the
/// delay is at most `tolerance`.
#[must_use]
pub fn stalled_for(due: Instant, now: Instant, tolerance: Duration) -> Option<Duration> {
    Some(now.saturating_duration_since(due)).filter(|lateness| *lateness > tolerance)
}

/// Tracks when this process last ran and when it last resumed from a stall.
#[derive(Debug)]
pub struct StallDetector {
    threshold_ms: u64,
    last_tick_ms: AtomicU64,
    resumed_ms: AtomicU64,
}

impl StallDetector {
    /// Creates a detector for a newly started process. A gap of `threshold_ms` or more between
    /// ticks counts as a stall.
    #[must_use]
    pub fn new(threshold_ms: u64) -> StallDetector {
        StallDetector {
            threshold_ms,
            last_tick_ms: AtomicU64::new(0),
            resumed_ms: AtomicU64::new(0),
        }
    }

    /// Records that the process resumed from a stall at `now`. Also called when this node rejoins
    /// after its peers declared it dead. In both cases, the node may have missed writes.
    pub fn mark_resumed(&self, now: UptimeMs) {
        self.resumed_ms.fetch_max(now.0, Ordering::AcqRel);
    }

    /// Records that the process is running. Returns the time at which it last resumed from a stall,
    /// or zero if it has never stalled.
    pub fn tick(&self, now: UptimeMs) -> UptimeMs {
        let last = UptimeMs(self.last_tick_ms.load(Ordering::Acquire));
        if now.since(last) >= self.threshold_ms {
            self.mark_resumed(now);
        }
        // This method runs on every request, on all threads. Skip the write if the timestamp has
        // not advanced, to limit cache line contention.
        if now > last {
            self.last_tick_ms.fetch_max(now.0, Ordering::AcqRel);
        }
        UptimeMs(self.resumed_ms.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALLED_MS: u64 = 100;

    #[test]
    fn stall_is_detected_when_process_resumes() {
        let stalls = StallDetector::new(STALLED_MS);
        assert_eq!(stalls.tick(UptimeMs(STALLED_MS - 1)), UptimeMs(0));
        assert_eq!(stalls.tick(UptimeMs(2 * STALLED_MS - 2)), UptimeMs(0));
        assert_eq!(
            stalls.tick(UptimeMs(3 * STALLED_MS)),
            UptimeMs(3 * STALLED_MS)
        );
        assert_eq!(
            stalls.tick(UptimeMs(3 * STALLED_MS + 1)),
            UptimeMs(3 * STALLED_MS)
        );
        stalls.mark_resumed(UptimeMs(3 * STALLED_MS + 5));
        assert_eq!(
            stalls.tick(UptimeMs(3 * STALLED_MS + 6)),
            UptimeMs(3 * STALLED_MS + 5),
            "a false death should count as a stall"
        );
    }
}
