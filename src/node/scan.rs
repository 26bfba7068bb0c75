//! Lists one page of the keys in this node's store, within limits on its time.
//!
//! Invariant: all scans together use at most half of one CPU.

use std::ops::Range;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::message::Found;
use crate::runtime::{NodeClock, block_in_place};
use crate::store::Store;
use crate::types::{Filter, Listing, Position, Slot, SlotSet};

/// The maximum time that a node spends scanning its store for one page. When the time runs out, the
/// node returns a partial page.
const PAGE_TIME_MAX: Duration = Duration::from_millis(50);
/// A store with at most this many entries is scanned without a time limit. Redis lists a small
/// database in one page, and tests of applications rely on that, even when the process is
/// preempted.
const UNTIMED_ENTRIES_MAX: usize = 64;
/// How long a scan runs before it yields to other tasks. The scan holds no store lock while it
/// yields.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// The maximum number of keys in a reply that can be merged directly on the async task. A larger
/// reply is merged in `block_in_place`, so that it does not stall other tasks.
const INLINE_KEYS_MAX: usize = 2048;

pub(super) struct Scanner {
    clock: NodeClock,
    /// Locked by the scan that runs. Holds the time that scans have run since their last pause.
    owed: Mutex<Duration>,
}

impl Scanner {
    pub(super) fn new(clock: NodeClock) -> Scanner {
        Scanner {
            clock,
            owed: Mutex::default(),
        }
    }

    /// Fills this node's part of an empty `page`, to which a number of `primaries` contribute.
    pub(super) async fn list(
        &self,
        store: &Store,
        filter: &Filter,
        page: Listing,
        primaries: usize,
    ) -> Listing {
        // Until its first yield, a request runs on the task of its link, where it would delay the
        // others.
        tokio::task::yield_now().await;

        // Excess keys must be read again for the next page, so aim for a little less than an equal
        // share.
        let wanted = (page.keys_max() - page.keys_max() / 8)
            .div_ceil(primaries.max(1))
            .max(1);
        let at = page.first().next_in(&filter.slots);
        let clock = &self.clock;
        let mut scan = Scan {
            store,
            clock,
            filter,
            wanted,
            span: wanted,
            at,
            until: at,
            candidates: Vec::new(),
            page,
        };

        let started = Instant::now();
        loop {
            let mut owed = self.owed.lock().await;
            let slice_started = Instant::now();
            let mut has_more = scan.step(started);
            while has_more && slice_started.elapsed() < TIME_SLICE {
                has_more = scan.step(started);
            }

            *owed += slice_started.elapsed();
            if *owed >= TIME_SLICE {
                sleep(std::mem::take(&mut *owed)).await;
            }
            if !has_more {
                return scan.page;
            }
        }
    }
}

/// Returns the range of slot numbers that overlap the scan positions `first..end`.
pub(super) fn slots_between(first: Position, end: Option<Position>) -> Range<usize> {
    let end = end.map(|end| end.slot() + usize::from(Position::first_of(end.slot()) != Some(end)));
    first.slot()..end.unwrap_or(Slot::COUNT.into())
}

/// The state of a scan of the local store for one page.
struct Scan<'a> {
    store: &'a Store,
    clock: &'a NodeClock,
    filter: &'a Filter,
    /// The target number of keys for the page.
    wanted: usize,
    /// The minimum number of records in the next range of slots that the scan reads. Doubles after
    /// each range, to speed up scans in which few keys match.
    span: usize,
    /// The next position to read, or `None` at the end of the store.
    at: Option<Position>,
    /// The end of the current range, or `None` if the range extends to the end of the store.
    until: Option<Position>,
    /// The keys that were read but not yet matched against the pattern, in descending order of
    /// position.
    candidates: Vec<(Position, Box<[u8]>)>,
    page: Listing,
}

impl Scan<'_> {
    /// Matches one candidate key against the pattern. If no candidate is left, reads more keys from
    /// the store instead. Returns `false` once the page is complete.
    fn step(&mut self, started: Instant) -> bool {
        if let Some((position, key)) = self.candidates.pop() {
            if self.filter.matches_pattern(&key) {
                self.page.add_at(position, key);
            }
        } else if let Some(at) = self.at {
            self.read_list(at);
        }

        let Some(next) = self
            .candidates
            .last()
            .map(|(position, _)| *position)
            .or(self.at)
        else {
            return false;
        };

        let is_range_done =
            self.candidates.is_empty() && self.until.is_some_and(|until| next >= until);
        let has_enough = is_range_done && 2 * self.page.len() >= self.wanted;
        let is_late =
            || started.elapsed() > PAGE_TIME_MAX && self.store.len() > UNTIMED_ENTRIES_MAX;
        if next > self.page.first() && (has_enough || is_late()) {
            self.page.end_at(next);
        }
        self.page.end().is_none_or(|end| next < end)
    }

    fn read_list(&mut self, at: Position) {
        let (store, slots) = (self.store, &self.filter.slots);
        if self.until.is_some_and(|until| at >= until) {
            self.until = store.position_after(at, slots, self.span);
            self.span = self.span.saturating_mul(2);
        }
        let (candidates, now) = (&mut self.candidates, self.clock.uptime_ms());
        self.at = store.keys_at((at, self.until), self.filter, now, |position, key| {
            candidates.push((position, key.into()));
        });
        candidates.sort_unstable_by_key(|(position, _)| std::cmp::Reverse(*position));
        if self.filter.pattern.is_none() {
            for (position, key) in candidates.drain(..).rev() {
                self.page.add_at(position, key);
            }
        }
    }
}

/// Encodes the keys of `page` that are in `slots`.
pub(super) fn encode(page: &Listing, slots: &SlotSet) -> Found {
    let keys = Vec::from_iter(page.keys().filter(|key| slots.contains(Slot::of(key))));
    let lengths = keys.iter().map(|key| key.len() as u16).collect();
    Found::Keys {
        text: keys.concat().into(),
        lengths,
        end: page.end(),
    }
}

/// Adds the keys that a primary has found to `page`.
pub(super) fn merge(found: &Found, page: &mut Listing) {
    let Found::Keys { text, lengths, end } = found else {
        return;
    };
    let mut merge = || {
        if let Some(end) = end {
            page.end_at(*end);
        }
        let mut rest = &text[..];
        for key in lengths
            .iter()
            .map_while(|length| rest.split_off(..usize::from(*length)))
        {
            page.add(Slot::of(key), key);
        }
    };
    if lengths.len() > INLINE_KEYS_MAX {
        block_in_place(merge);
    } else {
        merge();
    }
}
