//! Samples client requests to track hot keys.
//!
//! Under load, only one request in 16 is recorded, which keeps the overhead low. Invariant:
//! recording a request never waits for a lock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::hot_keys::{HotKey, HotKeys};
use crate::types::{Key, UptimeMs, splitmix};

/// Under load, only one in this many requests is recorded. Each recorded request then counts as
/// this many requests.
const SAMPLE_INTERVAL: u64 = 16;
/// Sampling starts when the load exceeds this many requests per second. At lower rates, every
/// request is recorded.
const SAMPLING_THRESHOLD: u64 = 100;

#[derive(Default)]
pub(super) struct HotKeySampler {
    requests: AtomicU64,
    is_sampling: AtomicBool,
    state: Mutex<SamplerState>,
}

#[derive(Default)]
struct SamplerState {
    keys: HotKeys,
    /// When the request rate was last evaluated, and the total request count at that time.
    last_evaluated: (UptimeMs, u64),
}

impl HotKeySampler {
    pub(super) fn record(&self, key: &Key, now: impl Fn() -> UptimeMs) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let interval = if self.is_sampling.load(Ordering::Relaxed) {
            SAMPLE_INTERVAL
        } else {
            1
        };
        // Hash the request number to pick samples pseudorandomly. Sampling every nth request could
        // miss some keys entirely if a client cycles through its keys in a fixed order.
        if !splitmix::mix(number).is_multiple_of(interval) {
            return;
        }
        if let Some(mut state) = self.state.try_lock() {
            let now = now();
            state.keys.record(key, interval as f64, now);
            self.update_sampling(&mut state, now);
        }
    }

    pub(super) fn top(&self, count: usize, now: UptimeMs) -> Vec<HotKey> {
        let mut state = self.state.lock();
        // Reevaluate the request rate now, so that sampling stops promptly if the load has dropped.
        self.update_sampling(&mut state, now);
        state.keys.top(count, now)
    }

    /// Turns sampling on or off, based on the current request rate.
    fn update_sampling(&self, state: &mut SamplerState, now: UptimeMs) {
        let (at, before) = state.last_evaluated;
        let total = self.requests.load(Ordering::Relaxed);
        let (ms, requests) = (now.since(at), total - before);
        if ms >= 1000 || requests > SAMPLING_THRESHOLD {
            self.is_sampling
                .store(requests * 1000 > SAMPLING_THRESHOLD * ms, Ordering::Relaxed);
            state.last_evaluated = (now, total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Key;

    #[test]
    fn low_rates_are_exact_and_sampled_rates_are_close() {
        let sampler = HotKeySampler::default();
        let get = |name: &str, at| {
            sampler.record(&Key::parse(name).unwrap(), || UptimeMs(at));
        };
        let rate = |name: &str, now| {
            let top = sampler.top(10, UptimeMs(now));
            top.iter()
                .find(|hot_key| &*hot_key.key == name.as_bytes())
                .map_or(0.0, |hot_key| hot_key.rate)
        };

        for tick in 0..10 {
            get("few", 60_000 + 100 * tick);
        }
        assert!(
            (0.6..0.7).contains(&rate("few", 61_000)),
            "{}",
            rate("few", 61_000)
        );

        for tick in 0..60_000 {
            get("many", 61_000 + tick);
        }
        assert!(
            (900.0..1100.0).contains(&rate("many", 121_000)),
            "{}",
            rate("many", 121_000)
        );

        assert_eq!(rate("later", 200_000), 0.0);
        for tick in 0..10 {
            get("later", 200_000 + 100 * tick);
        }
        assert!(
            (0.6..0.7).contains(&rate("later", 201_000)),
            "{}",
            rate("later", 201_000)
        );
    }
}
