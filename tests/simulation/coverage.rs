//! Verifies that the consistency checker is not too lenient. A checker that allowed every anomaly
//! would accept every history.
//!
//! A *strict read* is a read that must return a specific write or a newer one to pass the checker.
//! *Coverage* is the fraction of reads that are strict reads.
//!
//! Invariant: each kind of schedule must reach a minimum coverage.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::OpCounts;
use crate::schedule::Schedule;

/// The kinds of fault schedule. A schedule is classified as the first kind that matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScheduleKind {
    /// The nodes have too little memory for the workload, so they must evict entries.
    FullCache,
    /// The schedule includes a network partition, or breaks the link in a cluster of two nodes.
    Partition,
    /// Several nodes are down, or one node is down and the link between two nodes is broken.
    NodesDown,
    /// The link between two nodes is broken, and no node is down.
    BrokenLink,
    /// At most one node or zone is ever down, and no link is broken.
    Basic,
}

/// The minimum number of reads needed to check the coverage of a schedule kind. About ten schedules
/// produce this many.
///
/// Coverage varies widely between schedules, so a smaller sample could fail the check by chance.
const READS_MIN: usize = 20_000;

impl ScheduleKind {
    pub(crate) fn of(schedule: &Schedule) -> ScheduleKind {
        match schedule {
            schedule if schedule.is_full_cache() => ScheduleKind::FullCache,
            schedule
                if schedule.has_partition()
                    || schedule.nodes == 2 && schedule.has_broken_link() =>
            {
                ScheduleKind::Partition
            }
            schedule if schedule.down_zone_count() > usize::from(!schedule.has_broken_link()) => {
                ScheduleKind::NodesDown
            }
            schedule if schedule.has_broken_link() => ScheduleKind::BrokenLink,
            _ => ScheduleKind::Basic,
        }
    }

    fn min_coverage(self) -> f64 {
        match self {
            ScheduleKind::Partition | ScheduleKind::NodesDown => 0.5,
            ScheduleKind::FullCache => 0.6,
            ScheduleKind::BrokenLink | ScheduleKind::Basic => 0.9,
        }
    }
}

/// Operation counts, summed by kind of schedule.
#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage(BTreeMap<ScheduleKind, OpCounts>);

impl Coverage {
    pub(crate) fn add(&mut self, kind: ScheduleKind, count: OpCounts) {
        *self.0.entry(kind).or_default() += count;
    }

    /// Returns the schedule kinds whose coverage (the fraction of strict reads) is below the
    /// minimum.
    pub(crate) fn below_minimum(&self) -> Vec<ScheduleKind> {
        let sampled = self.0.iter().filter(|(_, count)| count.reads >= READS_MIN);
        sampled
            .filter(|(kind, count)| share(count) < kind.min_coverage())
            .map(|(kind, _)| *kind)
            .collect()
    }
}

fn share(count: &OpCounts) -> f64 {
    count.strict_reads as f64 / count.reads.max(1) as f64
}

impl fmt::Display for Coverage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, count) in &self.0 {
            let OpCounts {
                operations,
                reads,
                errors,
                ..
            } = count;
            let (share, minimum) = (share(count), kind.min_coverage());
            let kind = format!("{kind:?}");
            writeln!(
                out,
                "{kind:>10}: {share:.3} of {reads} reads strict (minimum {minimum}); {operations} operations, {errors} errors"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::{Event, Fault};

    fn kind_of(faults: &[Fault]) -> ScheduleKind {
        let events = faults.iter().cloned().map(|fault| Event {
            fault,
            start_ms: 1,
            end_ms: 2,
        });
        ScheduleKind::of(&Schedule {
            nodes: 5,
            copies: 2,
            events: events.collect(),
            ..Schedule::default()
        })
    }

    #[test]
    fn schedule_kind_is_the_most_permissive_match() {
        let (pause, crash) = (Fault::Pause { node: 0 }, Fault::Crash { node: 1 });
        let (pair, partition) = (
            Fault::OneWayPartition { from: 0, to: 1 },
            Fault::Isolate { node: 1 },
        );
        assert_eq!(kind_of(&[]), ScheduleKind::Basic);
        assert_eq!(
            kind_of(&[pause.clone(), pause.clone()]),
            ScheduleKind::Basic
        );
        assert_eq!(kind_of(&[pause.clone(), crash]), ScheduleKind::NodesDown);
        assert_eq!(
            kind_of(std::slice::from_ref(&pair)),
            ScheduleKind::BrokenLink
        );
        assert_eq!(kind_of(&[pair.clone(), pause]), ScheduleKind::NodesDown);
        assert_eq!(kind_of(&[pair, partition]), ScheduleKind::Partition);
    }

    #[test]
    fn low_coverage_is_reported_only_with_enough_reads() {
        let count = |reads, strict_reads| OpCounts {
            reads,
            strict_reads,
            ..OpCounts::default()
        };
        let below = |count| {
            let mut counts = Coverage::default();
            counts.add(ScheduleKind::Basic, count);
            counts.below_minimum()
        };
        assert_eq!(below(count(READS_MIN, READS_MIN * 9 / 10)), []);
        assert_eq!(
            below(count(READS_MIN, READS_MIN * 9 / 10 - 1)),
            [ScheduleKind::Basic]
        );
        assert_eq!(below(count(READS_MIN - 1, 0)), []);
        assert_eq!(below(OpCounts::default()), []);
    }
}
