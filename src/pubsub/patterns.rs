//! Finds the patterns of one tenant that match a channel, at that tenant's expense.
//!
//! Anybody's message is matched against everybody's patterns, on the tasks that serve all clients.
//! Patterns are therefore indexed by their literal prefix, and the remaining work has a quota. A
//! *step* reads about one byte of a pattern.
//!
//! Invariant: beyond a few free steps for each message, a tenant's patterns take a quarter of the
//! time at most.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::runtime::{NodeClock, TimeQuota};
use crate::types::glob;

/// The steps that any message may take, and how many more for each byte of its channel's name. They
/// cost about as much as publishing it does.
const FREE_STEPS: usize = 2048;
const FREE_STEPS_PER_BYTE: usize = 8;
/// The most steps that one message may take.
const MESSAGE_STEPS_MAX: usize = 1 << 18;
/// The period over which the time of matching is averaged.
const PERIOD: Duration = Duration::from_millis(20);
/// What looking up a prefix costs besides its length.
const LOOKUP_STEPS: usize = 64;

/// The distinct patterns of one tenant.
pub(super) struct Patterns {
    /// Each pattern after its literal prefix.
    index: BTreeSet<(Bytes, Bytes)>,
    quota: TimeQuota,
}

/// Why the matching patterns are not known.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unmatched {
    /// The tenant's quota is used up for now.
    Later,
    /// This one channel takes too many steps.
    TooSlow,
}

impl Default for Patterns {
    fn default() -> Patterns {
        Patterns {
            index: BTreeSet::new(),
            quota: TimeQuota::new(PERIOD),
        }
    }
}

impl Patterns {
    pub(super) fn insert(&mut self, pattern: &Bytes) {
        self.index.insert(with_prefix(pattern));
    }

    pub(super) fn remove(&mut self, pattern: &Bytes) {
        self.index.remove(&with_prefix(pattern));
    }

    /// Returns the patterns that match `channel`. Without `may_charge`, that must take only the
    /// free steps.
    pub(super) fn matching(
        &self,
        channel: &Bytes,
        may_charge: bool,
        clock: &NodeClock,
    ) -> Result<Vec<Bytes>, Unmatched> {
        if self.index.is_empty() {
            return Ok(Vec::new());
        }
        let free = FREE_STEPS + FREE_STEPS_PER_BYTE * channel.len();
        let started = clock.uptime();
        if !may_charge || !self.quota.has_capacity(started) {
            return self.search(channel, &mut { free }).ok_or(Unmatched::Later);
        }
        let mut left = MESSAGE_STEPS_MAX;
        let found = self.search(channel, &mut left);
        if MESSAGE_STEPS_MAX - left > free {
            self.quota.charge(started, clock.uptime());
        }
        found.ok_or(Unmatched::TooSlow)
    }

    /// Visits the prefixes of `channel` that are in the index, from the longest to the shortest.
    fn search(&self, channel: &Bytes, steps: &mut usize) -> Option<Vec<Bytes>> {
        let mut found = Vec::new();
        let mut first = (channel.clone(), Bytes::new());
        loop {
            *steps = steps.checked_sub(LOOKUP_STEPS + first.0.len())?;
            for (_, pattern) in self
                .index
                .range(&first..)
                .take_while(|(prefix, _)| *prefix == first.0)
            {
                if glob::matches_within(pattern, channel, steps)? {
                    found.push(pattern.clone());
                }
            }

            // Any shorter prefix of the channel in the index is also a prefix of the previous
            // entry.
            let Some((previous, _)) = self.index.range(..&first).next_back() else {
                return Some(found);
            };
            first.0.truncate(
                previous
                    .iter()
                    .zip(channel)
                    .take_while(|(left, right)| left == right)
                    .count(),
            );
        }
    }
}

fn with_prefix(pattern: &Bytes) -> (Bytes, Bytes) {
    (
        pattern.slice(..glob::prefix(pattern).len()),
        pattern.clone(),
    )
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;

    fn patterns(all: impl IntoIterator<Item = String>) -> Patterns {
        let mut patterns = Patterns::default();
        for pattern in all {
            patterns.insert(&pattern.into());
        }
        patterns
    }

    proptest! {
        #[test]
        fn index_finds_exactly_the_matching_patterns(all in btree_set(r"[aab*?\\]{0,4}", 0..30), channel in "[ab]{0,4}") {
            let mut found = patterns(all.clone()).matching(&channel.clone().into(), true, &NodeClock::system()).unwrap();
            found.sort();
            let expected = all.into_iter().filter(|pattern| glob::matches(pattern.as_bytes(), channel.as_bytes()));
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }

    #[test]
    fn patterns_with_their_own_prefixes_are_free() {
        let patterns = patterns((0..4096).map(|number| format!("user:{number}:*")));
        let found = patterns.matching(&"user:77:inbox".into(), false, &NodeClock::system());
        assert_eq!(found.unwrap(), ["user:77:*"]);
    }
}
