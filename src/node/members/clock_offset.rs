//! Measures how far a member's clock is from this node's, and decides when that is worth a warning.
//!
//! Versions are made of wall clocks: of two concurrent writes, the one by the clock that is ahead wins. Sealed datagrams and
//! proofs are refused when clocks are too far apart. No duration depends on a wall clock. Invariant: an offset that a long
//! round trip can explain is neither followed nor reported.

use std::time::Duration;

use tracing::{info, warn};

use crate::model::{NodeId, UnixMs, Version};
use crate::node::Node;

/// The node warns of a clock that is at least this far off.
const APART_MS: u64 = 1000;
/// After a warning, a clock counts as right again when it is at most this far off.
const TOGETHER_MS: u64 = 500;

/// The node does not follow a clock that is further ahead than this. The clocks of members that share a secret never are.
pub(crate) const FOLLOWED_MS: i64 = 30_000;

/// How far the clock of a member is from this node's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offset {
    /// Milliseconds by which the member's clock is ahead.
    pub(crate) ahead_ms: i64,
    /// Whether a warning was given and the clock is not right again.
    pub(crate) is_apart: bool,
}

impl Offset {
    /// Measures the offset by a round trip. The member sent its answer at `theirs` by its own clock, and the answer arrived
    /// at `ours` by this node's clock.
    pub(crate) fn measure(
        former: Option<Offset>,
        theirs: UnixMs,
        ours: UnixMs,
        round_trip: Duration,
    ) -> Offset {
        // The answer was sent at some moment within the round trip. A delay in one direction must not count as an offset, because
        // versions follow the offset. So the offset moves only as far as the round trip proves.
        let least_ms = (theirs.0 as i64).saturating_sub(ours.0 as i64);
        let former = former.unwrap_or_default();
        let ahead_ms =
            former.ahead_ms.clamp(least_ms, least_ms.saturating_add(round_trip.as_millis() as i64));
        let off_ms = ahead_ms.unsigned_abs();
        let is_apart = if former.is_apart { off_ms > TOGETHER_MS } else { off_ms >= APART_MS };
        Offset { ahead_ms, is_apart }
    }

    /// Logs that the clock is apart, or is right again.
    pub(crate) fn tell(self, member: &NodeId) {
        if !self.is_apart {
            return info!(%member, "the clock of {member} agrees with this node's again");
        }
        let way = if self.ahead_ms < 0 { "behind" } else { "ahead of" };
        warn!(
            %member,
            "the clock of {member} is {:.1} s {way} this node's: of two writes at the same time the one by the clock that is ahead stays",
            self.ahead_ms.unsigned_abs() as f64 / 1000.0
        );
    }
}

impl Node {
    /// Stamps `count` versions, and returns the first; see [`Version::nth`]. They are greater than those of all writes that were
    /// acknowledged before, as far as this node knows.
    pub(crate) fn stamp(&self, count: usize) -> Version {
        // All threads share the clock, so reads, which need no version, do not write there.
        if count == 0 {
            return Version::new(0, 0);
        }
        self.0.local.versions.stamp_many(self.stamp_ms(), count)
    }

    /// Stamps a version that is greater than this one, too.
    pub(crate) fn stamp_after(&self, held: Version) -> Version {
        self.0.local.versions.stamp_after(self.stamp_ms(), held)
    }

    /// The time for a new version, by the clock that is furthest ahead: this node's, or that of a member. A write that begins
    /// here after that member fell silent must have the greater version.
    pub(crate) fn stamp_ms(&self) -> UnixMs {
        self.wall() + self.0.health.ahead_ms()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_764_000_000_000;

    fn measure(former: Option<Offset>, ahead_ms: i64, round_trip_ms: u64) -> Offset {
        let half = Duration::from_millis(round_trip_ms / 2);
        let sent_ms = NOW_MS - half.as_millis() as u64;
        Offset::measure(former, UnixMs(sent_ms.saturating_add_signed(ahead_ms)), UnixMs(NOW_MS), 2 * half)
    }

    #[test]
    fn a_clock_a_second_off_is_apart_until_it_is_right_again() {
        let mut offset = None;
        for (ahead_ms, is_apart) in
            [(-999, false), (-20_000, true), (-600, true), (20, false), (600, false), (1001, true)]
        {
            let now = measure(offset, ahead_ms, 0);
            assert_eq!((now.ahead_ms, now.is_apart), (ahead_ms, is_apart));
            offset = Some(now);
        }
    }

    #[test]
    fn what_a_long_round_trip_could_be_the_reason_of_changes_nothing() {
        assert_eq!(measure(None, 250, 500).ahead_ms, 0, "the question may have taken all of it");
        assert!(!measure(None, 1200, 500).is_apart);
        let apart = measure(None, 1250, 500);
        assert!(apart.is_apart && measure(Some(apart), 400, 500).is_apart);
    }
}
