//! When something last arrived from a peer, on any connection, and how reliably it answers.
//!
//! It does not decide membership: gossip does, which takes longer and asks other members too. Invariant: whatever arrives ends
//! the silence.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::config::SILENT_FOR;

/// Shared by the connections to one peer.
#[derive(Debug)]
pub(super) struct Liveness {
    epoch: Instant,
    /// All in milliseconds since `epoch`.
    heard_ms: AtomicU64,
    heard_through_ms: AtomicU64,
    silent_until_ms: AtomicU64,
    /// When the peer last answered too late, or not at all.
    lapsed_ms: AtomicU64,
    /// When the current series of lapses began. No two of them are further apart than [`LAPSES_WITHIN`].
    lapses_since_ms: AtomicU64,
}

/// If a peer lapses again within this time, it has not recovered.
const LAPSES_WITHIN: Duration = Duration::from_millis(2500);

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness {
            epoch: Instant::now(),
            heard_ms: AtomicU64::new(0),
            heard_through_ms: AtomicU64::new(0),
            silent_until_ms: AtomicU64::new(0),
            lapsed_ms: AtomicU64::new(0),
            lapses_since_ms: AtomicU64::new(0),
        }
    }
}

impl Liveness {
    /// Something has arrived.
    pub(super) fn hear(&self) {
        self.heard_ms.store(self.since_epoch(Instant::now()), Ordering::Relaxed);
        self.silent_until_ms.store(0, Ordering::Relaxed);
    }

    /// Something has arrived by a detour.
    pub(super) fn hear_through(&self) {
        self.heard_through_ms.store(self.since_epoch(Instant::now()), Ordering::Relaxed);
    }

    /// When something last arrived, directly or by a detour.
    pub(super) fn heard_by_any_way_at(&self) -> Instant {
        let through_ms = self.heard_through_ms.load(Ordering::Relaxed);
        self.heard_at().max(self.epoch + Duration::from_millis(through_ms))
    }

    pub(super) fn heard_at(&self) -> Instant {
        self.epoch + Duration::from_millis(self.heard_ms.load(Ordering::Relaxed))
    }

    /// The peer was asked and nothing has arrived: for a while it is not asked again.
    pub(super) fn fall_silent(&self, now: Instant) {
        self.lapse(now);
        self.silent_until_ms.store(self.since_epoch(now + SILENT_FOR), Ordering::Relaxed);
    }

    pub(super) fn is_silent(&self) -> bool {
        let until = self.silent_until_ms.load(Ordering::Relaxed);
        until > 0 && self.since_epoch(Instant::now()) < until
    }

    /// The peer has answered later than a request can wait.
    pub(super) fn lapse(&self, now: Instant) {
        if self.has_recovered(now) {
            self.lapses_since_ms.store(self.since_epoch(now), Ordering::Relaxed);
        }
        self.lapsed_ms.store(self.since_epoch(now), Ordering::Relaxed);
    }

    /// Shortens the current series of lapses to this length, if it is longer.
    pub(super) fn forget_lapses(&self, older_than: Duration) {
        let since_ms = self.since_epoch(Instant::now()).saturating_sub(older_than.as_millis() as u64);
        self.lapses_since_ms.fetch_max(since_ms, Ordering::Relaxed);
    }

    /// For how long the peer has lapsed again and again; none once it has recovered.
    pub(super) fn lapsing_for(&self) -> Option<Duration> {
        let since_ms = self.lapses_since_ms.load(Ordering::Relaxed);
        let lapsing_ms = self.lapsed_ms.load(Ordering::Relaxed).saturating_sub(since_ms);
        (!self.has_recovered(Instant::now())).then(|| Duration::from_millis(lapsing_ms))
    }

    fn has_recovered(&self, now: Instant) -> bool {
        let lapsed_ms = self.lapsed_ms.load(Ordering::Relaxed);
        lapsed_ms == 0 || self.since_epoch(now) > lapsed_ms + LAPSES_WITHIN.as_millis() as u64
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
    async fn a_peer_that_lapses_each_second_has_not_recovered_in_between() {
        let (peer, second) = (Liveness::default(), Duration::from_secs(1));
        advance(second).await;
        assert_eq!(peer.lapsing_for(), None);
        for _ in 0..4 {
            peer.lapse(Instant::now());
            advance(second).await;
        }
        assert_eq!(peer.lapsing_for(), Some(3 * second));
        advance(LAPSES_WITHIN).await;
        assert_eq!(peer.lapsing_for(), None);
        peer.lapse(Instant::now());
        assert_eq!(peer.lapsing_for(), Some(Duration::ZERO), "one lapse is none that lasts");
    }
}
