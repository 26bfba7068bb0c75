//! Replay protection for encrypted datagrams and signed requests. A message is accepted only if its
//! timestamp is within a time window and its nonce has not been seen before.
//!
//! The caller supplies the current time. Invariant: a nonce is never accepted twice. Old nonces are
//! evicted from the history, so replays of those messages cannot be recognized. A message is
//! therefore accepted only if it is newer than all evicted messages.

use std::collections::BTreeSet;

use shoal_types::UnixMs;

/// Maximum difference between a message's timestamp and the receiver's clock. Allows for clock skew
/// and network delay.
pub const WINDOW_MS: u64 = 30_000;
/// Maximum number of stored nonces. This is far more than normal traffic needs: a node in a
/// 100-node cluster receives about 1000 datagrams in `WINDOW_MS`.
const NONCES_MAX: usize = 1 << 16;

/// The reason a message failed the replay check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// The timestamp is too far from the local time. The value is the difference in milliseconds.
    #[error(
        "timestamp differs from this node's clock by {0} ms (limit {WINDOW_MS} ms); check for clock skew"
    )]
    OutsideWindow(u64),
    /// The nonce has already been seen.
    #[error("replay detected: nonce already used")]
    Replayed,
    /// The message is too old to check for replay, because its nonce may already have been evicted
    /// from the history.
    #[error(
        "message timestamp is outside the replay protection window; restart this node if its clock was set back"
    )]
    Evicted,
}

/// Tracks the nonces seen within the time window.
#[derive(Debug, Default)]
pub struct ReplayGuard {
    seen: BTreeSet<(UnixMs, u128)>,
    /// The newest timestamp that has been evicted from `seen`. Messages at or before this time are
    /// rejected, because they could be replays of evicted messages.
    evicted_until: UnixMs,
}

impl ReplayGuard {
    /// Accepts a message if its timestamp `at` is within the window and its `nonce` is new. The
    /// caller must authenticate the message first, so that untrusted senders cannot fill the nonce
    /// history.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn admit(&mut self, at: UnixMs, nonce: u128, now: UnixMs) -> Result<(), ReplayError> {
        let oldest = now - WINDOW_MS;
        let skew_ms = at.0.abs_diff(now.0);
        if skew_ms > WINDOW_MS {
            return Err(ReplayError::OutsideWindow(skew_ms));
        }
        if at <= self.evicted_until && self.evicted_until > UnixMs(0) {
            return Err(ReplayError::Evicted);
        }
        if !self.seen.insert((at, nonce)) {
            return Err(ReplayError::Replayed);
        }
        while let Some(&(first, _)) = self.seen.first()
            && (first < oldest || self.seen.len() > NONCES_MAX)
        {
            self.seen.pop_first();
            self.evicted_until = self.evicted_until.max(first);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: UnixMs = UnixMs(1_000_000);

    #[test]
    fn nonce_is_accepted_once_within_window() {
        let mut guard = ReplayGuard::default();
        assert_eq!(guard.admit(NOW, 1, NOW), Ok(()));
        assert_eq!(guard.admit(NOW, 1, NOW), Err(ReplayError::Replayed));
        assert_eq!(guard.admit(NOW, 2, NOW), Ok(()));
        assert_eq!(guard.admit(NOW - WINDOW_MS, 3, NOW), Ok(()));
        assert_eq!(guard.admit(NOW + WINDOW_MS, 3, NOW), Ok(()));
        assert_eq!(
            guard.admit(NOW - WINDOW_MS - 1, 3, NOW),
            Err(ReplayError::OutsideWindow(WINDOW_MS + 1))
        );
        assert_eq!(
            guard.admit(NOW + WINDOW_MS + 1, 3, NOW),
            Err(ReplayError::OutsideWindow(WINDOW_MS + 1))
        );
    }

    #[test]
    fn evicted_nonce_is_still_rejected() {
        let mut guard = ReplayGuard::default();
        for index in 0..=NONCES_MAX as u64 {
            assert_eq!(
                guard.admit(NOW + index / 100, u128::from(index), NOW),
                Ok(())
            );
        }
        assert_eq!(guard.seen.len(), NONCES_MAX);
        assert_eq!(guard.admit(NOW, 0, NOW), Err(ReplayError::Evicted));
    }

    proptest! {
        /// Checks that no nonce is accepted twice, even if the clock jumps and messages arrive out
        /// of order.
        #[test]
        fn no_nonce_is_accepted_twice(steps in proptest::collection::vec((0..90_000_u64, 0..60_000_u64, 0..3_u128), 1..200)) {
            let (mut guard, mut admitted) = (ReplayGuard::default(), BTreeSet::new());
            for (clock, offset, nonce) in steps {
                let (now, at) = (NOW + clock, NOW + clock + offset - WINDOW_MS);
                if guard.admit(at, nonce, now).is_ok() {
                    prop_assert!(admitted.insert((at, nonce)));
                }
            }
        }
    }
}
