//! Decides when a full cache may have evicted a key.
//!
//! A write or a read hit makes a key *recently used*, and such a key must not be evicted. The key
//! stays recently used until further writes add up to a quarter of the cluster's capacity. If nodes
//! go down, the smallest capacity during the run applies.
//!
//! The other three quarters are a safety margin, because eviction is not exact LRU:
//!
//! - The shards of a node's store fill unevenly.
//! - An owner learns of reads on other owners only after a delay.
//! - Frequently read entries take up part of the memory.
//!
//! Invariant: the result depends only on the schedule and the history, never on the state of the
//! cluster.

use crate::operation::{EventTime, Operation, Outcome};
use crate::schedule::{Anomaly, Schedule};

/// The memory that an entry takes in addition to its value.
const ENTRY_OVERHEAD_BYTES: usize = 170;
/// The time allowed for restoring a missing replica after a read finds the key on another owner.
const RESTORE_MS: u64 = 500;
/// The time for a follower's report of a read to reach the primary, and for the primary's eviction
/// to come back.
const EVICTION_MS: u64 = 50;

/// The running total of the bytes that all clients have written, with the time of each write.
#[derive(Debug, Default)]
pub(crate) struct WrittenBytes(Vec<(u64, usize)>);

impl WrittenBytes {
    /// Records that a client sent `entries` values of `value_bytes` bytes each at time `ms`. `ms`
    /// must not decrease between calls.
    pub(crate) fn record(&mut self, ms: u64, entries: usize, value_bytes: usize) {
        let total = self.before(u64::MAX) + entries * (ENTRY_OVERHEAD_BYTES + value_bytes);
        self.0.push((ms, total));
    }

    fn between(&self, first_ms: u64, last_ms: u64) -> usize {
        self.before(last_ms.saturating_add(1))
            .saturating_sub(self.before(first_ms))
    }

    fn before(&self, ms: u64) -> usize {
        self.0[..self.0.partition_point(|(at_ms, _)| *at_ms < ms)]
            .last()
            .map_or(0, |(_, total)| *total)
    }
}

/// Tracks the times when one key was used. A use is a write or a read hit.
pub(crate) struct Recency<'a> {
    written: &'a WrittenBytes,
    /// How many bytes can be written before the key stops counting as recently used: a quarter of
    /// the cluster's smallest capacity. `None` if the cluster never evicts.
    recent_bytes: Option<usize>,
    /// One `(end, start_ms)` pair for each use of the key, sorted by `end`. `start_ms` is the
    /// latest start time among this use and the uses before it.
    uses: Vec<(EventTime, u64)>,
}

impl<'a> Recency<'a> {
    /// Builds the list of uses from `operations`, which must contain all operations on the key.
    pub(super) fn new(
        operations: &[&Operation],
        written: &'a WrittenBytes,
        schedule: &Schedule,
    ) -> Recency<'a> {
        let recent_bytes = schedule.smallest_capacity_bytes().map(|bytes| bytes / 4);
        let mut recency = Recency {
            written,
            recent_bytes,
            uses: Vec::new(),
        };

        let mut ended: Vec<_> = operations
            .iter()
            .filter_map(|op| Some((op.end.as_ref()?, op.start)))
            .collect();
        ended.sort_by_key(|((end, _), _)| *end);

        let mut hits: Vec<(u64, u64)> = Vec::new();
        for ((end, outcome), start) in ended {
            let last_ms = recency.uses.last().map_or(0, |(_, start_ms)| *start_ms);
            let is_use = match outcome {
                Outcome::Stored { .. } => true,
                // A hit counts as a use only if all owners hold the key afterwards. Either they
                // still hold it because it was recently used, or the primary restores it. That is
                // reliable only when no fault is starting or ending.
                Outcome::Found { .. } => {
                    let reported = hits
                        .iter()
                        .rfind(|(_, end_ms)| end_ms + EVICTION_MS < start.ms);
                    let known_ms = last_ms.max(reported.map_or(0, |(start_ms, _)| *start_ms));
                    hits.push((start.ms, end.ms));
                    recency.is_recent(last_ms, end.ms)
                        || schedule.is_steady(start.ms, end.ms + RESTORE_MS)
                            && !recency.may_be_evicting(known_ms, end.ms)
                }
                _ => false,
            };
            if is_use {
                recency.uses.push((*end, last_ms.max(start.ms)));
            }
        }
        recency
    }

    /// Returns [`Anomaly::Eviction`] if the value of `put` may have been evicted before `read`
    /// ended.
    pub(super) fn evicted(&self, put: &Operation, read: &Operation) -> Option<Anomaly> {
        let earlier = &self.uses[..self.uses.partition_point(|(end, _)| *end < read.start)];
        let used_ms = earlier
            .last()
            .map_or(0, |(_, start_ms)| *start_ms)
            .max(put.start.ms);
        (!self.is_recent(used_ms, read.span().1)).then_some(Anomaly::Eviction)
    }

    fn is_recent(&self, used_ms: u64, now_ms: u64) -> bool {
        self.recent_bytes
            .is_none_or(|recent_bytes| self.written.between(used_ms, now_ms) <= recent_bytes)
    }

    /// Returns whether a follower's hit can race with the primary's eviction ("Eviction" in
    /// `docs/guarantees.md`). That takes a key that has been idle for half of a turnover.
    fn may_be_evicting(&self, used_ms: u64, now_ms: u64) -> bool {
        self.recent_bytes
            .is_some_and(|recent_bytes| self.written.between(used_ms, now_ms) > 2 * recent_bytes)
    }
}
