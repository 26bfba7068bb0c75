//! Finds the keys that are asked for most, in bounded memory.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal and El Abbadi 2005, "Efficient Computation of Frequent and Top-k Elements in
//! Data Streams"): a key that has no counter takes over the smallest one. Older requests count less, by forward decay (Cormode,
//! Shkapenyuk, Srivastava and Xu 2009). Invariant: no key is reported with more requests than it had, and the counters take at
//! most 64 KiB.

use crate::model::{Key, UptimeMs, splitmix};

/// How many counters there are at most, and how many bytes their keys have together.
const COUNTERS_MAX: usize = 256;
const KEY_BYTES_MAX: usize = 48 << 10;
const _: () = assert!(COUNTERS_MAX * size_of::<Counter>() + KEY_BYTES_MAX <= 64 << 10);

/// Counts requests by key.
#[derive(Debug, Default)]
pub(crate) struct HotKeys {
    counters: Vec<Counter>,
    key_bytes: usize,
    /// The moment at which a request has the weight 1. Later ones weigh more.
    weighs_one: UptimeMs,
}

#[derive(Debug)]
struct Counter {
    hash: u64,
    key: Box<[u8]>,
    weight: f64,
    /// The part of the weight that may be of the keys that had the counter before.
    inherited: f64,
    value_bytes: u32,
}

/// A key that is asked for often.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HotKey {
    /// The key.
    pub(crate) key: Box<[u8]>,
    /// Requests for each second, as a lower bound.
    pub(crate) rate: f64,
    /// The length of its value when it was last read or written.
    pub(crate) value_bytes: u32,
}

impl HotKeys {
    /// The mean age of the requests that count.
    pub(crate) const WINDOW_MS: u64 = 15_000;

    /// Counts `requests` for a key, now.
    pub(crate) fn note(&mut self, key: &Key, value_bytes: usize, requests: f64, now: UptimeMs) {
        let weight = requests * self.weight(now);
        let (hash, value_bytes) = (splitmix::hash(0, key.as_bytes()), value_bytes as u32);
        let known = self.counters.iter_mut().find(|one| one.hash == hash && *one.key == *key.as_bytes());
        if let Some(counter) = known {
            counter.weight += weight;
            counter.value_bytes = value_bytes;
            return;
        }
        let mut inherited = 0.0;
        while self.counters.len() == COUNTERS_MAX || self.key_bytes + key.as_bytes().len() > KEY_BYTES_MAX {
            inherited = self.drop_smallest();
        }
        self.key_bytes += key.as_bytes().len();
        let key = key.as_bytes().into();
        self.counters.push(Counter { hash, key, weight: inherited + weight, inherited, value_bytes });
    }

    /// The keys with the most requests, at most `count` of them.
    pub(crate) fn top(&self, count: usize, now: UptimeMs) -> Vec<HotKey> {
        let window = HotKeys::WINDOW_MS as f64 / 1000.0;
        // Shortly after the start of the process, there are fewer requests than a window has.
        let full = 1.0 - (-(now.0 as f64) / HotKeys::WINDOW_MS as f64).exp();
        let scale = 1.0 / (self.weight_at(now) * window * full.max(f64::EPSILON));
        let rate = |counter: &Counter| (counter.weight - counter.inherited) * scale;
        let mut top: Vec<&Counter> = self.counters.iter().filter(|counter| rate(counter) > 0.01).collect();
        top.sort_by(|one, other| rate(other).total_cmp(&rate(one)));
        let report =
            |one: &Counter| HotKey { key: one.key.clone(), rate: rate(one), value_bytes: one.value_bytes };
        top.into_iter().take(count).map(report).collect()
    }

    fn weight_at(&self, now: UptimeMs) -> f64 {
        (now.since(self.weighs_one) as f64 / HotKeys::WINDOW_MS as f64).exp()
    }

    /// The weight of a request now. Before weights get too large to be added exactly, all are made small again.
    fn weight(&mut self, now: UptimeMs) -> f64 {
        let weight = self.weight_at(now);
        if weight < 1e9 {
            return weight;
        }
        for counter in &mut self.counters {
            counter.weight /= weight;
            counter.inherited /= weight;
        }
        self.weighs_one = now;
        1.0
    }

    /// Frees the counter with the smallest weight, and returns that.
    fn drop_smallest(&mut self) -> f64 {
        let weights = self.counters.iter().map(|counter| counter.weight).enumerate();
        let smallest = weights.min_by(|(_, one), (_, other)| one.total_cmp(other));
        let Some((index, weight)) = smallest else { return 0.0 };
        self.key_bytes -= self.counters.swap_remove(index).key.len();
        weight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    #[test]
    fn the_hottest_keys_are_found_among_many_that_are_asked_for_once() {
        let mut hot = HotKeys::default();
        // 100 s with 40 requests for a key and 20 for another in each, among 300 others.
        for turn in 0..100_000_u64 {
            let now = UptimeMs(turn);
            if turn % 25 == 0 {
                hot.note(&key("hot"), 7, 1.0, now);
            }
            if turn % 50 == 0 {
                hot.note(&key("warm"), 8, 1.0, now);
            }
            if turn % 3 == 0 {
                hot.note(&key(&format!("cold-{turn}")), 9, 1.0, now);
            }
        }
        let top = hot.top(2, UptimeMs(100_000));
        assert_eq!(
            top.iter().map(|one| (&*one.key, one.value_bytes)).collect::<Vec<_>>(),
            [(&b"hot"[..], 7), (&b"warm"[..], 8)]
        );
        for (found, real) in top.iter().zip([40.0, 20.0]) {
            assert!(found.rate <= real * 1.01 && found.rate > real * 0.5, "{found:?}");
        }
    }

    #[test]
    fn a_rate_is_right_from_the_start_and_fades() {
        let mut hot = HotKeys::default();
        for turn in 0..2000 {
            hot.note(&key("hot"), 0, 1.0, UptimeMs(turn));
        }
        let rate = |now| hot.top(1, UptimeMs(now)).first().map_or(0.0, |one| one.rate);
        assert!((990.0..1010.0).contains(&rate(2000)), "{}", rate(2000));
        assert!(rate(62_000) < 5.0, "{}", rate(62_000));
        assert_eq!(rate(1_000_000), 0.0);
    }

    #[test]
    fn counters_stay_exact_for_weeks_and_long_keys_within_their_memory() {
        let mut hot = HotKeys::default();
        let week = 7 * 24 * 3_600_000;
        for turn in 0..1000 {
            hot.note(&key("hot"), 0, 1.0, UptimeMs(week / 1000 * turn));
        }
        for turn in 0..1000 {
            hot.note(&key("hot"), 0, 1.0, UptimeMs(week + turn * 100));
            hot.note(&key(&format!("{turn:01024}")), 0, 1.0, UptimeMs(week + turn * 100));
            assert!(hot.key_bytes <= KEY_BYTES_MAX && hot.counters.len() <= COUNTERS_MAX);
        }
        let top = hot.top(1, UptimeMs(week + 100_000));
        assert!(&*top[0].key == b"hot" && (9.0..10.1).contains(&top[0].rate), "{top:?}");
    }
}
