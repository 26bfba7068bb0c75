//! The replies to `TIME` in scripts. Redis runs one script at a time, so no two see the same
//! microsecond, and sliding-window limiters use the time as an ID.
//!
//! The clock follows the median of the members' clocks, so one wrong clock does not matter. What
//! skew remains is hidden as in a hybrid logical clock (Kulkarni et al. 2014): a script's time is
//! later than that of the scripts whose locks it has taken over.
//!
//! Invariant: a node never gives out a time twice, unless its clock is set back. The members of a
//! ring of up to [`STEP_US_MAX`] nodes use different microseconds.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::runtime::NodeClock;
use crate::types::{UnixMs, is_injected};

/// Each time takes this many microseconds at most, so that the times of a busy node do not run
/// ahead of its clock.
const STEP_US_MAX: usize = 16;
/// If the clock is further behind the last time than this, it has been set back.
const AHEAD_US_MAX: u64 = 1_000_000;
/// A smaller offset can be an error of measurement.
const OFFSET_MS_MIN: i64 = 5;

/// The clock that scripts see.
pub(crate) struct ScriptClock {
    clock: NodeClock,
    /// How far the median clock is ahead.
    offset_ms: AtomicI64,
    free: FreeTime,
}

/// Holds the first Unix microsecond that has not been given out.
#[derive(Default)]
struct FreeTime(Mutex<u64>);

/// The times that are reserved for some scripts, in order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Times {
    next_us: u64,
    step_us: u64,
}

impl ScriptClock {
    pub(super) fn new(clock: NodeClock) -> ScriptClock {
        ScriptClock {
            clock,
            offset_ms: 0.into(),
            free: FreeTime::default(),
        }
    }

    /// Takes how far the clock of each member is ahead, including this node's own.
    pub(crate) fn adjust(&self, mut offsets_ms: Vec<i64>) {
        offsets_ms.sort_unstable();
        let median = offsets_ms
            .get(offsets_ms.len() / 2)
            .filter(|ms| ms.abs() >= OFFSET_MS_MIN);
        self.offset_ms.store(
            median
                .filter(|_| !is_injected("own-clock"))
                .copied()
                .unwrap_or(0),
            Relaxed,
        );
    }

    /// The present time, in Unix microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        later(self.median_us(), *self.free.0.lock())
    }

    /// The same in milliseconds.
    pub(crate) fn wall(&self) -> UnixMs {
        UnixMs(self.now_us() / 1000)
    }

    /// Notes the [`ScriptClock::now_us`] of another node.
    pub(crate) fn observe(&self, time_us: u64) {
        let now_us = self.median_us();
        let mut free_us = self.free.0.lock();
        *free_us = later(now_us, *free_us).max(later(now_us, time_us));
    }

    /// Reserves `count` times for the member that has `index` among `members`.
    pub(super) fn reserve(&self, index: usize, members: usize, count: usize) -> Times {
        self.free.reserve(self.median_us(), index, members, count)
    }

    fn median_us(&self) -> u64 {
        self.clock
            .wall_us()
            .saturating_add_signed(self.offset_ms.load(Relaxed).saturating_mul(1000))
    }
}

impl FreeTime {
    fn reserve(&self, now_us: u64, index: usize, members: usize, count: usize) -> Times {
        let step_us = members.clamp(1, STEP_US_MAX) as u64;
        let mut free_us = self.0.lock();
        let start_us = later(now_us, *free_us).next_multiple_of(step_us);
        *free_us = start_us + count as u64 * step_us;
        Times {
            next_us: start_us + index as u64 % step_us,
            step_us,
        }
    }
}

impl Times {
    /// Takes the next time, in Unix microseconds.
    pub(crate) fn take_us(&mut self) -> u64 {
        let time_us = self.next_us;
        self.next_us += self.step_us;
        time_us
    }
}

/// Returns the later time, unless `other_us` is too far ahead.
fn later(now_us: u64, other_us: u64) -> u64 {
    if other_us.wrapping_sub(now_us) < AHEAD_US_MAX {
        other_us
    } else {
        now_us
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn members_with_equal_clocks_never_give_out_the_same_time() {
        let mut seen = BTreeSet::new();
        for index in 0..3 {
            let clock = FreeTime::default();
            for now_us in [1000, 1000, 1001, 1100] {
                let mut times = clock.reserve(now_us, index, 3, 2);
                for time_us in [times.take_us(), times.take_us()] {
                    assert!(
                        seen.insert(time_us) && (now_us..now_us + 30).contains(&time_us),
                        "{time_us}"
                    );
                }
            }
        }
    }
}
