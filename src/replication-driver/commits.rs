//! When this node has last applied a transaction across slots to a key. A read of several keys
//! takes no locks, and learns from this whether it may have seen only a part of a transaction.
//!
//! Invariant: an age is never too high. One that is too low only makes a read run again.

use std::time::Duration;

use parking_lot::Mutex;
use shoal_types::{Key, Slot};

use crate::payload::key_hash;

/// How long a slot tells the keys of its commits from its other keys.
const MEMORY_US: u64 = 250_000;

/// The last commits of each slot. Its locks are taken last, so any caller may hold a shard's.
pub(crate) struct Commits(Box<[Mutex<Last>]>);

#[derive(Default)]
struct Last {
    uptime_us: u64,
    /// A Bloom filter. The last commit of any other key was at least [`MEMORY_US`] earlier.
    keys: u64,
}

impl Commits {
    pub(crate) fn new() -> Commits {
        Commits((0..Slot::used()).map(|_| Mutex::default()).collect())
    }

    /// Notes that a transaction has written `key` at this `uptime`.
    pub(crate) fn note(&self, key: &Key, uptime: Duration) {
        self.add(key.slot(), bit(key), uptime);
    }

    /// Notes that any key of `slot` may have been written, as in a transfer.
    pub(crate) fn note_all(&self, slot: Slot, uptime: Duration) {
        self.add(slot, u64::MAX, uptime);
    }

    /// Returns for how long before `uptime` no transaction has written `key`.
    pub(crate) fn age(&self, key: &Key, uptime: Duration) -> Duration {
        let last = self.0[key.slot().index()].lock();
        let earlier_us = if last.keys & bit(key) == 0 {
            MEMORY_US
        } else {
            0
        };
        Duration::from_micros(micros(uptime).saturating_sub(last.uptime_us + 1) + earlier_us)
    }

    fn add(&self, slot: Slot, keys: u64, uptime: Duration) {
        let mut last = self.0[slot.index()].lock();
        if micros(uptime) > last.uptime_us + MEMORY_US {
            last.keys = 0;
        }
        last.keys |= keys;
        last.uptime_us = micros(uptime);
    }
}

fn bit(key: &Key) -> u64 {
    1 << (key_hash(key.position()) % 64)
}

fn micros(uptime: Duration) -> u64 {
    uptime.as_micros() as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use shoal_types::splitmix;

    use super::*;

    #[test]
    fn age_is_never_too_high_and_spares_most_other_keys() {
        let keys =
            Vec::from_iter((0..20).map(|number| Key::parse(format!("{{t}}{number}")).unwrap()));
        let commits = Commits::new();
        let mut written = BTreeMap::new();
        let mut now = Duration::ZERO;
        let mut spared = 0;

        for step in 0..1000 {
            let random = splitmix::mix(step);
            now += Duration::from_nanos(random % 500_000_000);
            let key = &keys[(random >> 40) as usize % keys.len()];
            commits.note(key, now);
            written.insert(key, now);

            for (key, at) in &written {
                assert!(commits.age(key, now) <= now - *at);
                spared += usize::from(!commits.age(key, now).is_zero());
            }
        }
        assert!(spared > 15_000, "{spared}");
    }
}
