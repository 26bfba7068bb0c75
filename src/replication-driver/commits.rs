//! When this node has last applied a transaction across slots to a slot. A read of several keys
//! takes no locks, and learns from this whether it may have seen only a part of a transaction.
//!
//! Invariant: an age is never too high. One that is too low only makes a read run again.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use shoal_types::Slot;

/// The uptime of each slot's last commit, in microseconds. A commit is noted under its shard's
/// lock, so a reader of one of its writes also sees its time.
pub(crate) struct Commits(Box<[AtomicU64]>);

impl Commits {
    pub(crate) fn new() -> Commits {
        Commits((0..Slot::used()).map(|_| AtomicU64::new(0)).collect())
    }

    /// Notes that a transaction or a transfer may have written `slot` at this `uptime`.
    pub(crate) fn note(&self, slot: Slot, uptime: Duration) {
        // Rounded up.
        self.0[slot.index()].store(uptime.as_micros() as u64 + 1, Relaxed);
    }

    /// Returns for how long before `uptime` no transaction has written `slot`.
    pub(crate) fn age(&self, slot: Slot, uptime: Duration) -> Duration {
        uptime.saturating_sub(Duration::from_micros(self.0[slot.index()].load(Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_never_too_high() {
        let (commits, slot) = (Commits::new(), Slot::of(b"key"));
        for noted in [1000, 1001, 1999, 7_000_500].map(Duration::from_nanos) {
            commits.note(slot, noted);
            for age in [0, 1, 999, 1000, 5_000_000].map(Duration::from_nanos) {
                assert!(commits.age(slot, noted + age) <= age);
            }
        }
    }
}
