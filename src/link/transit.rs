//! Estimates how long frames were delayed in transit.
//!
//! A stalled process or a network partition can delay a frame. The two nodes' clocks are not
//! synchronized, so the absolute delay is unknown. As in LEDBAT (RFC 6817), delays are therefore
//! measured against a baseline: the fastest frame on the connection. Invariant: a burst of delayed
//! frames never changes the baseline.

use shoal_types::UptimeMs;

/// A transit delay that stays steady for this many milliseconds becomes the new baseline. Such a
/// delay indicates a lasting change, such as higher network latency or a clock that was paused.
const STEADY_MS: u32 = 1000;
/// The delay counts as steady while it varies by at most this many milliseconds.
const STEADY_WITHIN_MS: u32 = 50;
/// The assumed bound on clock drift: two machines' clocks diverge by less than 1 ms every `DRIFT`
/// ms.
const DRIFT: u32 = 1024;

/// The delay estimator for one connection.
#[derive(Debug, Default)]
pub(super) struct Transit {
    /// The current time on the local clock.
    pub(super) now: UptimeMs,
    // The remaining fields are in milliseconds, modulo 2^32.
    /// The `(offset, arrival time)` of the fastest frame. A frame's offset is its local arrival
    /// time minus the peer's send time. A frame's delay is its offset minus the fastest frame's
    /// offset.
    fastest: Option<(u32, u32)>,
    /// The `(time, new delay)` of the last change in delay that exceeded `STEADY_WITHIN_MS`.
    steady: (u32, u32),
}

impl Transit {
    /// Returns the transit delay, in milliseconds, of a frame that has just arrived. `sent_ms` is
    /// the frame's send time on the peer's clock.
    pub(super) fn delay_ms(&mut self, sent_ms: u32) -> u32 {
        let now_ms = self.now.0 as u32;
        let offset = now_ms.wrapping_sub(sent_ms);
        let excess = self.fastest.map_or(-1, |(fastest, at)| {
            offset
                .wrapping_sub(fastest)
                .wrapping_sub(now_ms.wrapping_sub(at) / DRIFT) as i32
        });
        let delay_ms = excess.max(0) as u32;
        let (since, steady_delay) = self.steady;
        let is_steady = delay_ms.abs_diff(steady_delay) <= STEADY_WITHIN_MS;
        if excess < 0
            || is_steady && delay_ms > STEADY_WITHIN_MS && now_ms.wrapping_sub(since) >= STEADY_MS
        {
            (self.fastest, self.steady) = (Some((offset, now_ms)), (now_ms, 0));
            return 0;
        }
        if !is_steady {
            self.steady = (now_ms, delay_ms);
        }
        delay_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The initial clock readings of the sender and the receiver. The sender's clock is about to
    /// wrap around.
    const START: (u32, u64) = (u32::MAX - 700, 5_000_000);

    fn delay(transit: &mut Transit, sent: u32, arrived: u32) -> u32 {
        transit.now = UptimeMs(START.1 + u64::from(arrived));
        transit.delay_ms(START.0.wrapping_add(sent))
    }

    #[test]
    fn delay_is_measured_against_the_fastest_frame() {
        let mut transit = Transit::default();
        assert_eq!(
            delay(&mut transit, 0, 30),
            0,
            "the first frame sets the baseline"
        );
        assert_eq!(delay(&mut transit, 100, 101), 0);
        assert_eq!(delay(&mut transit, 200, 230), 29);
        // The network is partitioned for five seconds. The queued frames then arrive within two
        // seconds.
        for sent in (1000..6000).step_by(100) {
            let arrived = 6000 + (sent - 1000) / 3;
            assert!(
                (-10..=10).contains(
                    &(delay(&mut transit, sent, arrived) as i32 - (arrived - sent) as i32)
                )
            );
        }
        assert_eq!(delay(&mut transit, 8000, 8001), 0);
    }

    #[test]
    fn baseline_adapts_to_paused_and_drifting_clocks() {
        let mut transit = Transit::default();
        delay(&mut transit, 0, 0);
        // The peer's machine was suspended for a minute.
        let late: Vec<u32> = (0..20)
            .map(|tick| delay(&mut transit, tick * 100, 60_000 + tick * 100))
            .collect();
        assert!(
            late[0] > 59_900 && late[10..].iter().all(|late| *late == 0),
            "{late:?}"
        );
        // The local clock gains 40 s per day.
        for minute in 0..1440 {
            let sent = 100_000 + minute * 60_000;
            assert!(
                delay(&mut transit, sent, sent + 58_100 + minute * 28) <= 1,
                "{minute}"
            );
        }
    }
}
