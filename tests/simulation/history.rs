//! The history of client operations, and the checker that finds consistency violations in it.
//!
//! All clients run on one host, so a single counter gives their events a total order. An operation
//! precedes another if it ended before the other started. The `order` module checks the operations
//! on each key, and in a strict cluster so does `linearizability`.
//!
//! Invariant: the checker never inspects the state of the cluster.

mod linearizability;
mod order;
mod recency;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::AddAssign;

use self::recency::{Recency, WrittenBytes};
use crate::operation::{Action, EventTime, Operation, Outcome};
use crate::schedule::{AllowedAnomalies, AnomalyCounts, Schedule, Verdict};

/// Maximum response time: the node's request deadline plus a margin for the network.
pub(crate) const RESPONSE_MS_MAX: u64 = 2_500;

/// A write that started this many milliseconds ago is assumed to be in transit from coordinator to
/// owner.
const FORWARDED_MS: std::ops::RangeInclusive<u64> = 2..=5;
/// How many of the most recent operations `is_forwarded` searches.
const FORWARDED_MAX: usize = 32;

/// A violation of a consistency or availability guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) key: usize,
    pub(crate) message: String,
}

/// Operation counts for a history.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpCounts {
    pub(crate) operations: usize,
    pub(crate) reads: usize,
    /// The number of reads that were required to return a specific write or a newer one.
    pub(crate) strict_reads: usize,
    /// The number of errors returned by nodes that were up for the whole operation.
    pub(crate) errors: usize,
}

impl AddAssign for OpCounts {
    fn add_assign(&mut self, other: OpCounts) {
        self.operations += other.operations;
        self.reads += other.reads;
        self.strict_reads += other.strict_reads;
        self.errors += other.errors;
    }
}

/// All operations, ordered by start time.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) operations: Vec<Operation>,
    /// The running total of bytes written. Includes filler writes, which are not recorded in
    /// `operations`.
    pub(crate) written: WrittenBytes,
    events: u64,
}

impl History {
    /// Returns the timestamp for a new event at time `ms`, and advances the event counter.
    pub(crate) fn next_time(&mut self, ms: u64) -> EventTime {
        self.events += 1;
        EventTime {
            order: self.events,
            ms,
        }
    }

    /// Records the start of an operation. Returns its index, to be passed to [`History::end`].
    pub(crate) fn begin(
        &mut self,
        ms: u64,
        client: usize,
        node: usize,
        key: usize,
        action: Action,
    ) -> usize {
        let start = self.next_time(ms);
        if let Some(value) = action.value() {
            self.written.record(ms, 1, value.len());
        }
        self.operations.push(Operation {
            client,
            node,
            key,
            action,
            start,
            end: None,
        });
        self.operations.len() - 1
    }

    /// Records the outcome of an operation.
    pub(crate) fn end(&mut self, operation: usize, ms: u64, outcome: Outcome) {
        let at = self.next_time(ms);
        self.operations[operation].end = Some((at, outcome));
    }

    /// Whether a write to `key` is in transit from another node to one of `nodes`.
    pub(crate) fn is_forwarded(&self, key: usize, nodes: &[usize], now_ms: u64) -> bool {
        let latest = self.operations.iter().rev().take(FORWARDED_MAX);
        let mut writes = latest.filter(|op| op.is_write_of(key) && op.end.is_none());
        writes.any(|op| {
            !nodes.contains(&op.node)
                && (FORWARDED_MS.contains(&now_ms.saturating_sub(op.start.ms)))
        })
    }

    /// Formats the history of one key.
    pub(crate) fn format_key(&self, key: usize) -> String {
        self.operations
            .iter()
            .filter(|operation| operation.key == key)
            .fold(String::new(), |mut text, op| {
                // Writing to a `String` cannot fail.
                let _ = writeln!(text, "  {op}");
                text
            })
    }

    fn operations_by_key(&self) -> BTreeMap<usize, Vec<&Operation>> {
        let mut by_key = BTreeMap::<usize, Vec<&Operation>>::new();
        for operation in &self.operations {
            by_key.entry(operation.key).or_default().push(operation);
        }
        by_key
    }

    /// Returns all violations in the history. Allowed anomalies are counted in `used`.
    pub(crate) fn check(&self, schedule: &Schedule, used: &mut AnomalyCounts) -> Vec<Violation> {
        let (mut consistency, mut availability) = (Vec::new(), Vec::new());
        for (key, operations) in self.operations_by_key() {
            let anomalies = schedule.allowed_anomalies(key);
            let recency = Recency::new(&operations, &self.written, schedule);
            let mut verdicts = order::check(&operations, &anomalies, &recency);
            // The other violations say more.
            if anomalies.is_linearizable() && verdicts.iter().all(Result::is_ok) {
                let result = linearizability::check(&operations, schedule.is_full_cache());
                verdicts.push(result.map(|()| None));
            }
            consistency.extend(verdicts.into_iter().map(|verdict| (key, verdict)));
            availability.extend(
                operations
                    .iter()
                    .map(|op| (key, check_availability(op, &anomalies))),
            );
        }

        let violation = |(key, verdict)| {
            used.record(verdict)
                .err()
                .map(|message| Violation { key, message })
        };
        consistency
            .into_iter()
            .chain(availability)
            .filter_map(violation)
            .collect()
    }

    /// Counts the operations, reads and errors in this history; see [`OpCounts`].
    pub(crate) fn count(&self, schedule: &Schedule) -> OpCounts {
        let mut count = OpCounts {
            operations: self.operations.len(),
            ..OpCounts::default()
        };

        for (key, operations) in self.operations_by_key() {
            let anomalies = schedule.allowed_anomalies(key);
            let recency = Recency::new(&operations, &self.written, schedule);
            let writes: Vec<_> = operations.iter().filter(|op| op.is_write_of(key)).collect();
            for read in &operations {
                let (start, end) = read.span();
                let is_up = schedule.was_up(read.node, start, end);
                if is_up && matches!(read.outcome(), Some(Outcome::Unknown(_))) {
                    count.errors += 1;
                }

                if read.action == Action::Get {
                    count.reads += 1;
                    let must_see = |write: &&&Operation| {
                        order::should_see(read, write)
                            && anomalies
                                .missing_value(write.context(), read.context())
                                .is_none()
                            && recency.evicted(write, read).is_none()
                    };
                    if writes.iter().rev().any(must_see) {
                        count.strict_reads += 1;
                    }
                }
            }
        }
        count
    }
}

/// Checks that a request succeeded within its deadline.
pub(crate) fn check_availability(
    operation: &Operation,
    anomalies: &AllowedAnomalies<'_>,
) -> Verdict {
    check_availability_in_turn(operation, 1, anomalies)
}

/// Like [`check_availability`], for a pipeline of that many `steps`, whose replies arrive together.
/// The time of each starts after the previous one; see `docs/guarantees.md`.
pub(crate) fn check_availability_in_turn(
    operation: &Operation,
    steps: usize,
    anomalies: &AllowedAnomalies<'_>,
) -> Verdict {
    let (start, end) = operation.span();
    let deadline = start + steps as u64 * RESPONSE_MS_MAX;
    let (anomaly, violation) = match operation.outcome() {
        _ if end > deadline => (
            anomalies.late_response(operation, deadline),
            "response deadline exceeded",
        ),
        Some(Outcome::Unknown(_) | Outcome::NotSent | Outcome::Joining) => {
            (anomalies.failed_request(operation), "unexpected error")
        }
        _ => return Ok(None),
    };
    anomaly
        .map(Some)
        .ok_or_else(|| format!("{violation}: {operation}"))
}

#[cfg(test)]
mod tests;
