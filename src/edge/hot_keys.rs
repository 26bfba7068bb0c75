//! Finds the most requested keys in bounded memory.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal and El Abbadi 2005, "Efficient Computation of
//! Frequent and Top-k Elements in Data Streams"): when all counters are in use, a new key takes
//! over the counter with the smallest count. Counts decay exponentially over time, using forward
//! decay (Cormode, Shkapenyuk, Srivastava and Xu 2009).
//!
//! Invariant: a reported rate includes only requests recorded for that key, so it is a lower bound.
//! The counters use at most 64 KiB.

use crate::types::{Key, UptimeMs};

/// The maximum number of tracked keys. Each key has one counter.
const COUNTERS_MAX: usize = 256;
/// The maximum total size of the tracked keys, in bytes.
const KEY_BYTES_MAX: usize = 48 << 10;
const _: () = assert!(COUNTERS_MAX * size_of::<Counter>() + KEY_BYTES_MAX <= 64 << 10);

/// Counts requests by key.
#[derive(Debug, Default)]
pub(crate) struct HotKeys {
    counters: Vec<Counter>,
    key_bytes: usize,
    /// The reference time for request weights (the "landmark" in forward decay). A request at this
    /// time has weight 1, and later requests have exponentially larger weights.
    landmark: UptimeMs,
}

#[derive(Debug)]
struct Counter {
    hash: u64,
    key: Box<[u8]>,
    weight: f64,
    /// The part of `weight` that was taken over from the replaced counter. This part counts
    /// requests for other keys, so the reported rate excludes it.
    inherited: f64,
}

/// A frequently requested key.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HotKey {
    /// The key.
    pub(crate) key: Box<[u8]>,
    /// A lower bound on the requests per second.
    pub(crate) rate: f64,
}

impl HotKeys {
    /// The time constant of the exponential decay. A request's contribution to the rate falls by a
    /// factor of e in this time.
    pub(crate) const WINDOW_MS: u64 = 15_000;

    /// Adds `requests` to the request count of a key at time `now`.
    pub(crate) fn record(&mut self, key: &Key, requests: f64, now: UptimeMs) {
        let weight = requests * self.weight(now);
        let hash = u64::from(key.position());

        let known = self
            .counters
            .iter_mut()
            .find(|counter| counter.hash == hash && *counter.key == *key.as_bytes());
        if let Some(counter) = known {
            counter.weight += weight;
            return;
        }

        let mut inherited = 0.0;
        while self.counters.len() == COUNTERS_MAX
            || self.key_bytes + key.as_bytes().len() > KEY_BYTES_MAX
        {
            inherited = self.drop_smallest();
        }

        self.key_bytes += key.as_bytes().len();
        let key = key.as_bytes().into();
        self.counters.push(Counter {
            hash,
            key,
            weight: inherited + weight,
            inherited,
        });
    }

    /// Returns up to `count` of the most requested keys.
    pub(crate) fn top(&self, count: usize, now: UptimeMs) -> Vec<HotKey> {
        let window = HotKeys::WINDOW_MS as f64 / 1000.0;
        // Shortly after startup, the counters cover only part of the averaging window, so the rates
        // would be too low. Scale them up to compensate.
        let full = 1.0 - (-(now.0 as f64) / HotKeys::WINDOW_MS as f64).exp();
        let scale = 1.0 / (self.weight_at(now) * window * full.max(f64::EPSILON));
        let rate = |counter: &Counter| (counter.weight - counter.inherited) * scale;
        let mut top: Vec<&Counter> = self
            .counters
            .iter()
            .filter(|counter| rate(counter) > 0.01)
            .collect();
        top.sort_by(|a, b| rate(b).total_cmp(&rate(a)));
        let report = |counter: &Counter| HotKey {
            key: counter.key.clone(),
            rate: rate(counter),
        };
        top.into_iter().take(count).map(report).collect()
    }

    fn weight_at(&self, now: UptimeMs) -> f64 {
        (now.since(self.landmark) as f64 / HotKeys::WINDOW_MS as f64).exp()
    }

    /// Returns the weight of a request made at `now`. Weights grow exponentially over time. When
    /// they get too large, this method scales down all counters to preserve floating-point
    /// precision.
    fn weight(&mut self, now: UptimeMs) -> f64 {
        let weight = self.weight_at(now);
        if weight < 1e9 {
            return weight;
        }
        for counter in &mut self.counters {
            counter.weight /= weight;
            counter.inherited /= weight;
        }
        self.landmark = now;
        1.0
    }

    /// Removes the counter with the smallest weight, and returns that weight.
    fn drop_smallest(&mut self) -> f64 {
        // Weights are positive, so their bit patterns have the same order and are faster to
        // compare.
        let weights = self
            .counters
            .iter()
            .map(|counter| counter.weight.to_bits())
            .enumerate();
        let Some((index, _)) = weights.min_by_key(|(_, bits)| *bits) else {
            return 0.0;
        };
        let smallest = self.counters.swap_remove(index);
        self.key_bytes -= smallest.key.len();
        smallest.weight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    #[test]
    fn hottest_keys_are_found_among_one_off_keys() {
        let mut hot = HotKeys::default();

        // Simulate 100 s of traffic: 40 requests/s for one key, 20 requests/s for another, and
        // about 300 requests/s for keys that are each requested once.
        for tick in 0..100_000_u64 {
            let now = UptimeMs(tick);
            if tick % 25 == 0 {
                hot.record(&key("hot"), 1.0, now);
            }
            if tick % 50 == 0 {
                hot.record(&key("warm"), 1.0, now);
            }
            if tick % 3 == 0 {
                hot.record(&key(&format!("cold-{tick}")), 1.0, now);
            }
        }

        let top = hot.top(2, UptimeMs(100_000));
        assert_eq!(
            top.iter().map(|hot_key| &*hot_key.key).collect::<Vec<_>>(),
            [&b"hot"[..], &b"warm"[..]]
        );
        for (found, real) in top.iter().zip([40.0, 20.0]) {
            assert!(
                found.rate <= real * 1.01 && found.rate > real * 0.5,
                "{found:?}"
            );
        }
    }

    #[test]
    fn rate_is_accurate_from_startup_and_decays() {
        let mut hot = HotKeys::default();
        for tick in 0..2000 {
            hot.record(&key("hot"), 1.0, UptimeMs(tick));
        }
        let rate = |now| {
            hot.top(1, UptimeMs(now))
                .first()
                .map_or(0.0, |hot_key| hot_key.rate)
        };
        assert!((990.0..1010.0).contains(&rate(2000)), "{}", rate(2000));
        assert!(rate(62_000) < 5.0, "{}", rate(62_000));
        assert_eq!(rate(1_000_000), 0.0);
    }

    #[test]
    fn counters_stay_accurate_for_weeks_and_within_their_memory_limit() {
        let mut hot = HotKeys::default();
        let week = 7 * 24 * 3_600_000;
        for tick in 0..1000 {
            hot.record(&key("hot"), 1.0, UptimeMs(week / 1000 * tick));
        }
        for tick in 0..1000 {
            hot.record(&key("hot"), 1.0, UptimeMs(week + tick * 100));
            hot.record(
                &key(&format!("{tick:01024}")),
                1.0,
                UptimeMs(week + tick * 100),
            );
            assert!(hot.key_bytes <= KEY_BYTES_MAX && hot.counters.len() <= COUNTERS_MAX);
        }
        let top = hot.top(1, UptimeMs(week + 100_000));
        assert!(
            &*top[0].key == b"hot" && (9.0..10.1).contains(&top[0].rate),
            "{top:?}"
        );
    }
}
