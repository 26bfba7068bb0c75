//! Watches which keys clients ask for most.
//!
//! While there are many requests it counts one in sixteen, so that the others cost next to nothing. Invariant: no request waits
//! for another one here.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::hot_keys::{HotKey, HotKeys};
use crate::model::{UptimeMs, splitmix};
use crate::node::{Operation, Outcome};

/// While there are many requests, one in this many is counted, and it counts for all of them.
const SAMPLED: u64 = 16;
/// More requests a second than this are many.
const MANY: u64 = 100;

#[derive(Default)]
pub(super) struct Popular {
    requests: AtomicU64,
    are_many: AtomicBool,
    counted: Mutex<Counted>,
}

#[derive(Default)]
struct Counted {
    keys: HotKeys,
    /// When it was last decided whether there are many requests, and how many there were in all by then.
    decided: (UptimeMs, u64),
}

impl Popular {
    pub(super) fn note(&self, operation: &Operation, outcome: Option<&Outcome>, now: impl Fn() -> UptimeMs) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let sampled = if self.are_many.load(Ordering::Relaxed) { SAMPLED } else { 1 };
        // Mixed, as clients may ask for their keys in a fixed order.
        if !splitmix::mix(number).is_multiple_of(sampled) {
            return;
        }
        let value_bytes = match (operation, outcome) {
            (_, Some(Outcome::Hit(entry))) => entry.value.len(),
            (Operation::Put(_, new, _), _) => new.value.len(),
            _ => 0,
        };
        if let Some(mut counted) = self.counted.try_lock() {
            let now = now();
            counted.keys.note(operation.key(), value_bytes, sampled as f64, now);
            self.decide(&mut counted, now);
        }
    }

    pub(super) fn top(&self, count: usize, now: UptimeMs) -> Vec<HotKey> {
        let mut counted = self.counted.lock();
        // After many requests, those to come may be few, and somebody is looking.
        self.decide(&mut counted, now);
        counted.keys.top(count, now)
    }

    /// Decides whether there are many requests now.
    fn decide(&self, counted: &mut Counted, now: UptimeMs) {
        let (at, before) = counted.decided;
        let in_all = self.requests.load(Ordering::Relaxed);
        let (ms, requests) = (now.since(at), in_all - before);
        if ms >= 1000 || requests > MANY {
            self.are_many.store(requests * 1000 > MANY * ms, Ordering::Relaxed);
            counted.decided = (now, in_all);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Key;

    #[test]
    fn few_requests_are_all_counted_and_many_nearly_right() {
        let popular = Popular::default();
        let get = |name: &str, at| {
            popular.note(&Operation::Get(Key::parse(name).unwrap()), None, || UptimeMs(at));
        };
        let rate = |name: &str, now| {
            let top = popular.top(10, UptimeMs(now));
            top.iter().find(|one| &*one.key == name.as_bytes()).map_or(0.0, |one| one.rate)
        };
        (0..10).for_each(|turn| get("few", 60_000 + 100 * turn));
        assert!((0.6..0.7).contains(&rate("few", 61_000)), "{}", rate("few", 61_000));
        (0..60_000).for_each(|turn| get("many", 61_000 + turn));
        assert!((900.0..1100.0).contains(&rate("many", 121_000)), "{}", rate("many", 121_000));
        assert_eq!(rate("later", 200_000), 0.0);
        (0..10).for_each(|turn| get("later", 200_000 + 100 * turn));
        assert!((0.6..0.7).contains(&rate("later", 201_000)), "{}", rate("later", 201_000));
    }
}
