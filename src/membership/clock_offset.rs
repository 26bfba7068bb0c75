//! Measures clock skew between this node and each member, and warns when it is large.
//!
//! Skew shifts absolute expiration times, and a large one causes encrypted datagrams and signed
//! requests to be rejected. Timeouts and other durations are not affected, because they are
//! measured with a monotonic clock.
//!
//! Invariant: network delay is never mistaken for clock skew.

use std::time::Duration;

use tracing::{info, warn};

use crate::types::{NodeId, UnixMs};

/// The clock skew at which a warning is logged.
const SKEW_WARNING_MS: u64 = 1000;
/// A clock is no longer considered skewed once its skew drops to this value or below.
const SKEW_RECOVERED_MS: u64 = 500;

/// The offset of a member's clock from this node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offset {
    /// How far the member's clock is ahead, in milliseconds. Negative if it is behind.
    pub(crate) ahead_ms: i64,
    /// Whether the member's clock is currently considered skewed.
    pub(crate) is_skewed: bool,
}

impl Offset {
    /// Updates the offset estimate from one round trip. `theirs` is the member's wall-clock time
    /// when it sent the response. `ours` is this node's wall-clock time when the response arrived.
    pub(crate) fn measure(
        previous: Option<Offset>,
        theirs: UnixMs,
        ours: UnixMs,
        round_trip: Duration,
    ) -> Offset {
        // The member may have responded at any point during the round trip, so one sample gives
        // only a range for the true offset. Use the value in that range that is closest to the
        // previous estimate. This keeps asymmetric network delay from being mistaken for skew.
        let min_ms = (theirs.0 as i64).saturating_sub(ours.0 as i64);
        let previous = previous.unwrap_or_default();
        let ahead_ms = previous
            .ahead_ms
            .clamp(min_ms, min_ms.saturating_add(round_trip.as_millis() as i64));
        let skew_ms = ahead_ms.unsigned_abs();
        let is_skewed = if previous.is_skewed {
            skew_ms > SKEW_RECOVERED_MS
        } else {
            skew_ms >= SKEW_WARNING_MS
        };
        Offset {
            ahead_ms,
            is_skewed,
        }
    }

    /// Logs that the member's clock is skewed or has recovered.
    pub(crate) fn log(self, member: &NodeId) {
        if !self.is_skewed {
            return info!(%member, "member clock is no longer skewed");
        }
        let direction = if self.ahead_ms < 0 { "behind" } else { "ahead" };
        warn!(%member, direction, skew_ms = self.ahead_ms.unsigned_abs(), hint = "absolute expiration times depend on the clock, and a cluster secret tolerates at most 30 s of skew", "member clock is skewed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_764_000_000_000;

    fn measure(previous: Option<Offset>, ahead_ms: i64, round_trip_ms: u64) -> Offset {
        let half = Duration::from_millis(round_trip_ms / 2);
        let sent_ms = NOW_MS - half.as_millis() as u64;
        Offset::measure(
            previous,
            UnixMs(sent_ms.saturating_add_signed(ahead_ms)),
            UnixMs(NOW_MS),
            2 * half,
        )
    }

    #[test]
    fn clock_off_by_a_second_is_skewed_until_it_recovers() {
        let mut offset = None;
        for (ahead_ms, is_skewed) in [
            (-999, false),
            (-20_000, true),
            (-600, true),
            (20, false),
            (600, false),
            (1001, true),
        ] {
            let now = measure(offset, ahead_ms, 0);
            assert_eq!((now.ahead_ms, now.is_skewed), (ahead_ms, is_skewed));
            offset = Some(now);
        }
    }

    #[test]
    fn offset_explained_by_round_trip_is_ignored() {
        assert_eq!(
            measure(None, 250, 500).ahead_ms,
            0,
            "the request may have taken the whole round trip"
        );
        assert!(!measure(None, 1200, 500).is_skewed);
        let skewed = measure(None, 1250, 500);
        assert!(skewed.is_skewed && measure(Some(skewed), 400, 500).is_skewed);
    }
}
