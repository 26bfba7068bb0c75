//! Limits one kind of work to a quarter of the time, with a leaky bucket. The time is measured,
//! because an estimate can be many times too low. It is wall time, so the limit also holds on a
//! machine that is short of CPU.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The work may take one part in this many of the time.
const SHARE: u64 = 4;
/// The most that one piece of work counts, so that a stall of the process does not count as work.
const CHARGE_MAX: Duration = Duration::from_millis(20);

/// The time that one kind of work may still take. Points in time are uptimes.
#[derive(Debug)]
pub struct TimeQuota {
    period_us: u64,
    /// The uptime at which the bucket is empty, in microseconds.
    empty_at_us: AtomicU64,
}

impl TimeQuota {
    /// Creates a quota whose share is averaged over `period`.
    #[must_use]
    pub fn new(period: Duration) -> TimeQuota {
        TimeQuota {
            period_us: period.as_micros() as u64,
            empty_at_us: AtomicU64::new(0),
        }
    }

    /// Whether more work may start.
    #[must_use]
    pub fn has_capacity(&self, now: Duration) -> bool {
        self.empty_at_us.load(Ordering::Relaxed) <= now.as_micros() as u64 + self.period_us
    }

    /// Accounts for work that has run from `started` to `ended`.
    pub fn charge(&self, started: Duration, ended: Duration) {
        let elapsed = ended.saturating_sub(started).min(CHARGE_MAX);
        self.empty_at_us
            .fetch_max(started.as_micros() as u64, Ordering::Relaxed);
        self.empty_at_us
            .fetch_add(SHARE * elapsed.as_micros() as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_gets_a_quarter_of_the_time() {
        let quota = TimeQuota::new(Duration::from_millis(20));
        let work_for_a_millisecond = |ms: &u64| {
            let [started, ended] = [*ms, ms + 1].map(Duration::from_millis);
            let has_capacity = quota.has_capacity(started);
            if has_capacity {
                quota.charge(started, ended);
            }
            has_capacity
        };
        assert_eq!((0..1000).filter(work_for_a_millisecond).count(), 255);
    }
}
