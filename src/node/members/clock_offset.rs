//! Measures clock skew between this node and each member, and warns when it is large.
//!
//! Skew matters because versions are based on wall clocks: if two nodes write concurrently, the node whose
//! clock is ahead wins. A large skew also causes encrypted datagrams and signed requests to be rejected.
//! Timeouts and other durations are not affected, because they are measured with a monotonic clock.
//!
//! Invariant: network delay is never mistaken for clock skew.

use std::time::Duration;

use tracing::{info, warn};

use crate::node::Node;
use crate::types::{NodeId, UnixMs, Version};

/// The clock skew at which a warning is logged.
const SKEW_WARNING_MS: u64 = 1000;
/// A clock is no longer considered skewed once its skew drops to this value or below.
const SKEW_RECOVERED_MS: u64 = 500;

/// The largest clock skew that this node compensates for when it assigns versions. Clocks that are further
/// ahead are ignored. The value matches the largest skew that authentication tolerates (`WINDOW_MS` in
/// `security::replay`).
pub(crate) const FOLLOWED_SKEW_MAX_MS: i64 = 30_000;

/// The offset of a member's clock from this node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offset {
    /// How far the member's clock is ahead, in milliseconds. Negative if it is behind.
    pub(crate) ahead_ms: i64,
    /// Whether the member's clock is currently considered skewed.
    pub(crate) is_skewed: bool,
}

impl Offset {
    /// Updates the offset estimate from one round trip. `theirs` is the member's wall-clock time when it sent
    /// the response. `ours` is this node's wall-clock time when the response arrived.
    pub(crate) fn measure(
        previous: Option<Offset>,
        theirs: UnixMs,
        ours: UnixMs,
        round_trip: Duration,
    ) -> Offset {
        // The member may have responded at any point during the round trip, so one sample gives only a range
        // for the true offset. Use the value in that range that is closest to the previous estimate. This
        // keeps asymmetric network delay from being mistaken for skew.
        let min_ms = (theirs.0 as i64).saturating_sub(ours.0 as i64);
        let previous = previous.unwrap_or_default();
        let ahead_ms = previous.ahead_ms.clamp(min_ms, min_ms.saturating_add(round_trip.as_millis() as i64));
        let skew_ms = ahead_ms.unsigned_abs();
        let is_skewed =
            if previous.is_skewed { skew_ms > SKEW_RECOVERED_MS } else { skew_ms >= SKEW_WARNING_MS };
        Offset { ahead_ms, is_skewed }
    }

    /// Logs that the member's clock is skewed or has recovered.
    pub(crate) fn log(self, member: &NodeId) {
        if !self.is_skewed {
            return info!(%member, "member clock is no longer skewed");
        }
        let direction = if self.ahead_ms < 0 { "behind" } else { "ahead" };
        warn!(%member, direction, skew_ms = self.ahead_ms.unsigned_abs(), hint = "when two nodes write a key concurrently, the node whose clock is ahead wins", "member clock is skewed");
    }
}

impl Node {
    /// Allocates `count` consecutive versions and returns the first; see [`Version::nth`]. They are higher
    /// than the version of any acknowledged write that this node has seen.
    pub(crate) fn next_versions(&self, count: usize) -> Version {
        // `count` is 0 if the request contains only reads. Return early to avoid contention on the shared
        // version clock.
        if count == 0 {
            return Version::new(0, 0);
        }
        self.local.versions.next_versions(self.version_time_ms(), count)
    }

    /// Allocates a single version, which is guaranteed to be greater than `held`.
    pub(crate) fn next_version_after(&self, held: Version) -> Version {
        self.local.versions.next_version_after(self.version_time_ms(), held)
    }

    /// Returns a version that the writes to a key, whose version is `held` now, are unlikely to pass within
    /// `ms` milliseconds. If `held` is ahead of all clocks, those writes only increment its counter.
    pub(crate) fn version_ahead(&self, held: Version, ms: u64) -> Version {
        const WRITES_PER_MS_MAX: usize = 256;
        Version::first_at(self.version_time_ms() + ms).max(held.nth(ms as usize * WRITES_PER_MS_MAX))
    }

    /// Returns the timestamp for a new version: an estimate of the time on the clock that is furthest ahead
    /// in the cluster.
    ///
    /// For example, if a member's clock is 2 s ahead, this node adds 2 s to its own time. Without this
    /// offset, a new write on this node could lose to an earlier write on that member.
    pub(crate) fn version_time_ms(&self) -> UnixMs {
        self.clock.wall() + self.health.ahead_ms()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_764_000_000_000;

    fn measure(previous: Option<Offset>, ahead_ms: i64, round_trip_ms: u64) -> Offset {
        let half = Duration::from_millis(round_trip_ms / 2);
        let sent_ms = NOW_MS - half.as_millis() as u64;
        Offset::measure(previous, UnixMs(sent_ms.saturating_add_signed(ahead_ms)), UnixMs(NOW_MS), 2 * half)
    }

    #[test]
    fn clock_off_by_a_second_is_skewed_until_it_recovers() {
        let mut offset = None;
        for (ahead_ms, is_skewed) in
            [(-999, false), (-20_000, true), (-600, true), (20, false), (600, false), (1001, true)]
        {
            let now = measure(offset, ahead_ms, 0);
            assert_eq!((now.ahead_ms, now.is_skewed), (ahead_ms, is_skewed));
            offset = Some(now);
        }
    }

    #[test]
    fn offset_explained_by_round_trip_is_ignored() {
        assert_eq!(measure(None, 250, 500).ahead_ms, 0, "the request may have taken the whole round trip");
        assert!(!measure(None, 1200, 500).is_skewed);
        let skewed = measure(None, 1250, 500);
        assert!(skewed.is_skewed && measure(Some(skewed), 400, 500).is_skewed);
    }
}
