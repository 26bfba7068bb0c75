//! The numbers of a coordinator's requests, and its watermark (rule 2 of the logs).
//!
//! Invariant: the watermark never decreases, and is at most the number of any request that may be
//! retried.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// Hands out request numbers.
#[derive(Default)]
pub struct Numbers(Mutex<State>);

#[derive(Default)]
struct State {
    next: u64,
    /// The lowest unfinished number of each reservation.
    open: BTreeSet<u64>,
}

/// Consecutive numbers, whose requests may be retried until this is dropped.
pub struct Reservation<'a> {
    numbers: &'a Numbers,
    first: u64,
    unfinished: u64,
}

impl Numbers {
    /// Reserves `count` numbers, and at least one.
    pub fn reserve(&self, count: usize) -> Reservation<'_> {
        let mut state = self.0.lock();
        let first = state.next;
        state.next += count.max(1) as u64;
        state.open.insert(first);
        Reservation {
            numbers: self,
            first,
            unfinished: first,
        }
    }

    /// Returns whether this node has ever coordinated a write.
    pub fn has_reserved(&self) -> bool {
        self.0.lock().next > 0
    }

    /// Returns the lowest number that may still be retried.
    pub fn watermark(&self) -> u64 {
        let state = self.0.lock();
        state.open.first().copied().unwrap_or(state.next)
    }
}

impl Reservation<'_> {
    /// Returns the number of the request at `index`.
    pub fn number(&self, index: usize) -> u64 {
        self.first + index as u64
    }

    /// Declares the requests before `index` finished. A primary may have no room for the others
    /// until then.
    pub fn finish_before(&mut self, index: usize) {
        let mut state = self.numbers.0.lock();
        state.open.remove(&self.unfinished);
        self.unfinished = self.number(index);
        state.open.insert(self.unfinished);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.numbers.0.lock().open.remove(&self.unfinished);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_waits_for_the_oldest_unfinished_request() {
        let numbers = Numbers::default();
        let mut batch = numbers.reserve(10);
        drop(numbers.reserve(1));
        assert_eq!(numbers.watermark(), 0);
        batch.finish_before(7);
        assert_eq!(numbers.watermark(), 7);
        drop(batch);
        assert_eq!(numbers.watermark(), 11);
    }
}
