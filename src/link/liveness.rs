//! Tracks when a peer last sent data, on any connection, and whether its responses are late.
//!
//! This state never removes a member from the cluster. That is left to gossip, which reacts more
//! slowly and also consults other members.
//!
//! A peer that stops responding is marked as *silent*, and requests to it fail fast. Invariant: any
//! data received directly from the peer clears the mark.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::config::{IDLE_PROBE_PERIOD, REQUEST_LANE_GRACE, SILENT_BACKOFF};
use super::message::Lane;

/// Liveness state shared by all connections to one peer.
#[derive(Debug)]
pub(super) struct Liveness {
    /// The reference point for the `_ms` fields, which count milliseconds since this instant.
    epoch: Instant,
    /// When data was last received directly from the peer.
    direct_contact_ms: AtomicU64,
    /// When data was last received on the request lane.
    request_lane_contact_ms: AtomicU64,
    /// Since when a probe or a connection attempt on the request lane has had no response, or
    /// [`NEVER`].
    unanswered_since_ms: AtomicU64,
    /// When data was last received through a relay.
    relayed_contact_ms: AtomicU64,
    /// Requests to the peer fail fast until this time.
    silent_until_ms: AtomicU64,
    /// The last time that a response from the peer was late or missing.
    last_late_ms: AtomicU64,
    /// The time of the first late response in the current series; see [`LATE_STREAK_GAP`].
    streak_start_ms: AtomicU64,
}

const NEVER: u64 = u64::MAX;

/// Late responses belong to the same series (a streak) if they are at most this far apart. After a
/// longer gap, the peer counts as recovered.
const LATE_STREAK_GAP: Duration = Duration::from_millis(2500);

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness {
            epoch: Instant::now(),
            direct_contact_ms: AtomicU64::new(0),
            request_lane_contact_ms: AtomicU64::new(0),
            unanswered_since_ms: AtomicU64::new(NEVER),
            relayed_contact_ms: AtomicU64::new(0),
            silent_until_ms: AtomicU64::new(0),
            last_late_ms: AtomicU64::new(0),
            streak_start_ms: AtomicU64::new(0),
        }
    }
}

impl Liveness {
    /// Records that data was received directly from the peer, on `lane`.
    pub(super) fn record_contact(&self, lane: Lane) {
        let now_ms = self.since_epoch(Instant::now());
        self.direct_contact_ms.store(now_ms, Ordering::Relaxed);
        self.silent_until_ms.store(0, Ordering::Relaxed);
        if lane == Lane::Requests {
            self.request_lane_contact_ms
                .store(now_ms, Ordering::Relaxed);
            self.unanswered_since_ms.store(NEVER, Ordering::Relaxed);
        }
    }

    /// Records that the peer is about to be asked for a response on `lane`.
    pub(super) fn expect_response(&self, lane: Lane) {
        if lane == Lane::Requests {
            self.unanswered_since_ms
                .fetch_min(self.since_epoch(Instant::now()), Ordering::Relaxed);
        }
    }

    /// Whether the request lane is idle or owes a response, so that it is time to probe it.
    pub(super) fn needs_probe(&self, multiplier: u32) -> bool {
        let contact = Duration::from_millis(self.request_lane_contact_ms.load(Ordering::Relaxed));
        self.epoch.elapsed() >= contact + IDLE_PROBE_PERIOD * multiplier
            || self.unanswered_since_ms.load(Ordering::Relaxed) != NEVER
    }

    /// Returns when the direct path was last known to carry requests. Unlike `last_direct_contact`,
    /// it stops advancing if the request lane is stuck.
    pub(super) fn last_usable(&self) -> Instant {
        let stuck_ms = self
            .unanswered_since_ms
            .load(Ordering::Relaxed)
            .saturating_add(REQUEST_LANE_GRACE.as_millis() as u64);
        self.epoch
            + Duration::from_millis(self.direct_contact_ms.load(Ordering::Relaxed).min(stuck_ms))
    }

    /// Records that data was received through a relay.
    pub(super) fn record_relayed_contact(&self) {
        self.relayed_contact_ms
            .store(self.since_epoch(Instant::now()), Ordering::Relaxed);
    }

    /// Returns when data was last received, directly or through a relay.
    pub(super) fn last_contact(&self) -> Instant {
        let relayed_ms = self.relayed_contact_ms.load(Ordering::Relaxed);
        self.last_direct_contact()
            .max(self.epoch + Duration::from_millis(relayed_ms))
    }

    pub(super) fn last_direct_contact(&self) -> Instant {
        self.epoch + Duration::from_millis(self.direct_contact_ms.load(Ordering::Relaxed))
    }

    /// Records that a request got no response. Further requests to the peer fail fast for up to
    /// `SILENT_BACKOFF`.
    pub(super) fn mark_silent(&self, now: Instant) {
        self.record_late_response(now);
        self.silent_until_ms
            .store(self.since_epoch(now + SILENT_BACKOFF), Ordering::Relaxed);
    }

    pub(super) fn is_silent(&self) -> bool {
        let until = self.silent_until_ms.load(Ordering::Relaxed);
        until > 0 && self.since_epoch(Instant::now()) < until
    }

    /// Records that a response from the peer arrived late.
    pub(super) fn record_late_response(&self, now: Instant) {
        if self.has_recovered(now) {
            self.streak_start_ms
                .store(self.since_epoch(now), Ordering::Relaxed);
        }
        self.last_late_ms
            .store(self.since_epoch(now), Ordering::Relaxed);
    }

    /// Shortens the current series of late responses, so that it starts no earlier than `max`
    /// before now.
    pub(super) fn cap_late_streak(&self, max: Duration) {
        let since_ms = self
            .since_epoch(Instant::now())
            .saturating_sub(max.as_millis() as u64);
        self.streak_start_ms.fetch_max(since_ms, Ordering::Relaxed);
    }

    /// Returns how long the peer has been responding late, or `None` if it has recovered.
    pub(super) fn late_streak(&self) -> Option<Duration> {
        let since_ms = self.streak_start_ms.load(Ordering::Relaxed);
        let streak_ms = self
            .last_late_ms
            .load(Ordering::Relaxed)
            .saturating_sub(since_ms);
        (!self.has_recovered(Instant::now())).then(|| Duration::from_millis(streak_ms))
    }

    fn has_recovered(&self, now: Instant) -> bool {
        let last_late_ms = self.last_late_ms.load(Ordering::Relaxed);
        last_late_ms == 0
            || self.since_epoch(now) > last_late_ms + LATE_STREAK_GAP.as_millis() as u64
    }

    fn since_epoch(&self, at: Instant) -> u64 {
        at.duration_since(self.epoch).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn control_lane_covers_for_a_slow_request_lane_but_not_for_a_stuck_one() {
        let (peer, asked_at) = (Liveness::default(), Instant::now());
        for waited in [1, 2, 3].map(|halves| halves * REQUEST_LANE_GRACE / 2) {
            peer.expect_response(Lane::Requests);
            advance(REQUEST_LANE_GRACE / 2).await;
            peer.record_contact(Lane::Control);
            assert_eq!(
                peer.last_usable(),
                asked_at + waited.min(REQUEST_LANE_GRACE)
            );
        }
        peer.record_contact(Lane::Requests);
        assert!(peer.last_usable() == Instant::now() && !peer.needs_probe(1));
    }

    #[tokio::test(start_paused = true)]
    async fn late_responses_every_second_form_one_streak() {
        let (peer, second) = (Liveness::default(), Duration::from_secs(1));
        advance(second).await;
        assert_eq!(peer.late_streak(), None);
        for _ in 0..4 {
            peer.record_late_response(Instant::now());
            advance(second).await;
        }
        assert_eq!(peer.late_streak(), Some(3 * second));
        advance(LATE_STREAK_GAP).await;
        assert_eq!(peer.late_streak(), None);
        peer.record_late_response(Instant::now());
        assert_eq!(
            peer.late_streak(),
            Some(Duration::ZERO),
            "a single late response is a streak of zero duration"
        );
    }
}
