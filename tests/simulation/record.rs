//! The history of what clients did and saw, and the check whether it breaks a promise.
//!
//! A counter orders the operations, because all clients share one host: an operation that ended before another began is older.
//! `record/order.rs` checks the operations on one key. Invariant: nothing here looks at the cluster.

mod order;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::AddAssign;

use crate::operation::{Action, Moment, Operation, Outcome};
use crate::schedule::{At, Schedule};

/// Maximum time for an answer: the node's own deadline, and a little for the network.
pub(crate) const ANSWER_MS_MAX: u64 = 2_500;

/// The time after its start in which a write is on its way from the coordinator to the owner, and the number of latest operations
/// to look for it in.
const FORWARDED_MS: std::ops::RangeInclusive<u64> = 2..=5;
const FORWARDED_MAX: usize = 32;

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) key: usize,
    pub(crate) what: String,
}

/// The numbers of operations in a history.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Count {
    pub(crate) operations: usize,
    pub(crate) reads: usize,
    /// Reads that had to show a certain write or a newer one.
    pub(crate) strict_reads: usize,
    /// Errors from nodes that were up during the whole operation.
    pub(crate) errors: usize,
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Count) {
        self.operations += other.operations;
        self.reads += other.reads;
        self.strict_reads += other.strict_reads;
        self.errors += other.errors;
    }
}

/// All operations, in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) operations: Vec<Operation>,
    events: u64,
}

impl History {
    /// The next moment.
    pub(crate) fn moment(&mut self, ms: u64) -> Moment {
        self.events += 1;
        Moment { order: self.events, ms }
    }

    /// Records the start of an operation. Returns its number for [`History::end`].
    pub(crate) fn begin(&mut self, ms: u64, client: usize, node: usize, key: usize, action: Action) -> usize {
        let start = self.moment(ms);
        self.operations.push(Operation { client, node, key, action, start, end: None });
        self.operations.len() - 1
    }

    /// Records the outcome of an operation.
    pub(crate) fn end(&mut self, operation: usize, ms: u64, outcome: Outcome) {
        let at = self.moment(ms);
        self.operations[operation].end = Some((at, outcome));
    }

    /// Whether a write of `key` is on its way from another node to one of these nodes.
    pub(crate) fn is_forwarded(&self, key: usize, nodes: &[usize], now_ms: u64) -> bool {
        let latest = self.operations.iter().rev().take(FORWARDED_MAX);
        let mut writes = latest.filter(|one| one.is_write_of(key) && one.end.is_none());
        writes.any(|one| {
            !nodes.contains(&one.node) && (FORWARDED_MS.contains(&now_ms.saturating_sub(one.start.ms)))
        })
    }

    /// The history of one key as text.
    pub(crate) fn of_key(&self, key: usize) -> String {
        self.operations.iter().filter(|operation| operation.key == key).fold(
            String::new(),
            |mut text, one| {
                // Writing into a string does not fail.
                let _ = writeln!(text, "  {one}");
                text
            },
        )
    }

    fn of(&self, key: usize) -> Vec<&Operation> {
        self.operations.iter().filter(|operation| operation.key == key).collect()
    }

    /// All broken promises in the history.
    pub(crate) fn check(&self, schedule: &Schedule) -> Vec<Violation> {
        let keys: BTreeSet<usize> = self.operations.iter().map(|operation| operation.key).collect();
        let excuses = schedule.excuses();
        let of_key = |key| {
            let found = order::check(&self.of(key), &excuses);
            found.into_iter().map(move |what| Violation { key, what })
        };
        let mut found: Vec<_> = keys.into_iter().flat_map(of_key).collect();
        found.extend(self.check_answers(schedule));
        found
    }

    /// Every request to a running node must end in time, and without an error unless the schedule excuses it. A conditional write
    /// may also end as ambiguous while a silent node is felt, because its own effect may be what makes the condition fail.
    fn check_answers(&self, schedule: &Schedule) -> Vec<Violation> {
        let wrong = self.operations.iter().filter_map(|operation| {
            let (start, end) = operation.span();
            let up_to = end.min(start + ANSWER_MS_MAX);
            let is_late = end.saturating_sub(start) > ANSWER_MS_MAX;
            let is_error = match operation.outcome() {
                Some(Outcome::NotAdmitted) => !schedule.has_just_started(operation.node, start),
                outcome => matches!(outcome, Some(Outcome::Unknown(_) | Outcome::NotSent)),
            };
            let is_excused = schedule.may_fail(At { end_ms: up_to, ..operation.at() })
                || operation.lacks_quorum() && schedule.may_lack_quorum(operation.at())
                || operation.is_in_doubt() && schedule.is_felt(start, up_to);
            let what = match (is_late, is_error && !is_excused) {
                _ if !schedule.was_up(operation.node, start, up_to) => return None,
                (true, _) => "no answer in time",
                (_, true) => "an error although little is wrong",
                _ => return None,
            };
            Some(Violation { key: operation.key, what: format!("{what}: {operation}") })
        });
        wrong.collect()
    }

    /// Counts the operations, and how many reads were checked strictly.
    pub(crate) fn count(&self, schedule: &Schedule) -> Count {
        let excuses = schedule.excuses();
        let mut count = Count { operations: self.operations.len(), ..Count::default() };
        let mut writes = BTreeMap::<usize, Vec<&Operation>>::new();
        for write in self.operations.iter().filter(|one| one.is_write_of(one.key)) {
            writes.entry(write.key).or_default().push(write);
        }
        for read in &self.operations {
            let (start, end) = read.span();
            let is_up = schedule.was_up(read.node, start, end);
            count.errors += usize::from(is_up && matches!(read.outcome(), Some(Outcome::Unknown(_))));
            if read.action == Action::Get {
                let writes = writes.get(&read.key).map_or(&[][..], Vec::as_slice);
                count.reads += 1;
                count.strict_reads += usize::from(order::must_see(read, writes, &excuses).next().is_some());
            }
        }
        count
    }

    /// The greatest acknowledged version of a key that cannot have been lost, to compare with the final one.
    pub(crate) fn newest_version(&self, key: usize, now_ms: u64, schedule: &Schedule) -> Option<&str> {
        let excuses = schedule.excuses();
        let stored = self.operations.iter().filter(|operation| operation.key == key).filter_map(|one| {
            match one.outcome() {
                Some(Outcome::Stored { version }) if !excuses.may_have_lost(one.start.ms, now_ms) => {
                    Some(version.as_str())
                }
                _ => None,
            }
        });
        stored.max()
    }
}

#[cfg(test)]
mod tests;
