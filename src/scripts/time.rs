//! The replies to `TIME` in scripts. Redis runs one script at a time, so no two see the same microsecond, and
//! sliding-window limiters use the time as an ID.
//!
//! Invariant: a node never gives out a time twice, unless its clock is set back. The members of a ring of up to
//! [`STEP_US_MAX`] nodes use different microseconds.

use parking_lot::Mutex;

/// Each time takes this many microseconds at most, so that the times of a busy node do not run ahead of its clock.
const STEP_US_MAX: usize = 16;
/// If the clock is further behind the last time than this, it has been set back.
const AHEAD_US_MAX: u64 = 1_000_000;

/// Holds the first Unix microsecond that has not been given out.
#[derive(Default)]
pub(super) struct ScriptClock(Mutex<u64>);

/// The times that are reserved for some scripts, in order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Times {
    next_us: u64,
    step_us: u64,
}

impl ScriptClock {
    /// Reserves `count` times from `now_us` on, for the member that has `index` among `members`.
    pub(super) fn reserve(&self, now_us: u64, index: usize, members: usize, count: usize) -> Times {
        let step_us = members.clamp(1, STEP_US_MAX) as u64;
        let mut free_us = self.0.lock();
        let earliest_us = if (now_us..now_us + AHEAD_US_MAX).contains(&free_us) { *free_us } else { now_us };
        let start_us = earliest_us.next_multiple_of(step_us);
        *free_us = start_us + count as u64 * step_us;
        Times { next_us: start_us + index as u64 % step_us, step_us }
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn members_with_equal_clocks_never_give_out_the_same_time() {
        let mut seen = BTreeSet::new();
        for index in 0..3 {
            let clock = ScriptClock::default();
            for now_us in [1000, 1000, 1001, 1100] {
                let mut times = clock.reserve(now_us, index, 3, 2);
                for time_us in [times.take_us(), times.take_us()] {
                    assert!(seen.insert(time_us) && (now_us..now_us + 30).contains(&time_us), "{time_us}");
                }
            }
        }
    }
}
