//! Specifies the anomalies that the checker allows.
//!
//! An [`Anomaly`] is an incorrect result, such as a miss or an error, that is allowed under certain
//! faults. The checker passes each incorrect result to a rule in [`AllowedAnomalies`]. The rule
//! returns the first anomaly that applies, or `None` if the result is a violation.
//!
//! Two behaviors are part of the consistency model and are not anomalies: a read may or may not see
//! a write in flight, and a write with an unknown outcome may be applied at any later time.
//!
//! Terms:
//!
//! - A fault is *active* from its start until [`RECOVERY_MS`] after its end.
//! - A node is *down* while it is crashed, paused, leaving or not accepting connections. Unless it
//!   is leaving, it has *failed*. A join or a leave allows no anomaly at the other nodes.
//! - A *partition* separates two groups of nodes. Dropping only UDP does not count as a partition.
//! - A *broken link* separates two individual nodes.
//!
//! A pause or a network fault allows only errors, and no fault allows a stale value.
//!
//! A fault *exceeds the cluster's fault tolerance* for a key if it may leave no replica of the key
//! available. `Schedule::exceeds_tolerance` has the exact rule.
//!
//! Invariant: the rules depend only on the schedule and the history, never on the state of the
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::AddAssign;

use super::{
    ADMISSION_MS, Event, Fault, MOVE_ADMISSION_MS, RECOVERY_MS, RELAY_MS, SYNC_MS, Schedule,
    Traffic,
};
use crate::operation::{OpContext, Operation, Outcome};

/// The default of `--join-timeout`.
const JOIN_TIMEOUT_MS: u64 = 5_000;

/// Declares [`Anomaly`] together with the list of its variants and their names.
macro_rules! anomalies {
    ($($(#[$doc:meta])+ $variant:ident = $name:literal,)+) => {
        /// A result that the checker accepts although it would be a violation in a healthy cluster.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Anomaly {
            $($(#[$doc])+ $variant,)+
        }

        /// Every anomaly, with the name of its entry under "What is not promised" in
        /// `docs/guarantees.md`.
        const ANOMALIES: &[(Anomaly, &str)] = &[$((Anomaly::$variant, $name),)+];
    };
}

anomalies! {
    /// A key is missing from a full cache. This is allowed only if the key was not recently used;
    /// `history/recency.rs` has the rule.
    Eviction = "Eviction",
    /// A value outlives its TTL. This is allowed only if its slot may move during a
    /// [`Fault::Slow`], and only for that latency per move.
    LateExpiration = "Expiration",
    /// An acknowledged write is missing for good. This is allowed if a node loses its data, and
    /// that node may have held the last in-sync replica. The loss must occur between the start of
    /// the write and the end of the read that misses the write.
    ReplicaLoss = "A lost slot",
    /// A subscriber misses an acknowledged message and stays connected. This is allowed only if a
    /// failure or a network fault keeps the message from being delivered, and the publisher's
    /// process ends meanwhile.
    LostMessage = "Messages",

    /// A request fails or misses its deadline. This is allowed if the receiving node was down or
    /// had not started at some point during the request. Missed deadlines are not allowed in any
    /// other case.
    NodeDown = "Errors",
    /// A node rejects a request with the `joining` error. This is allowed for [`ADMISSION_MS`]
    /// after the node starts, or for [`MOVE_ADMISSION_MS`] if it restarted at a new address. After
    /// the whole cluster has stopped, that time counts from when the last node starts, or from the
    /// end of [`JOIN_TIMEOUT_MS`]. If half of the machines have lost power, it counts from when the
    /// last of them is back.
    NodeJoining = "Errors",
    /// A request fails while nodes of at least `--copies` zones have failed, or while all nodes are
    /// down. A node that leaves without a quorum counts as failed.
    TooManyDown = "Errors",
    /// A request fails during a partition. This is allowed if at least `--copies` nodes are down or
    /// cut off from the receiving node.
    PartitionError = "Errors",
    /// A request fails because the receiving node has a broken link, and no third node relays the
    /// request. This is allowed within [`RELAY_MS`] of the link failure, or while any node has
    /// failed.
    BrokenLink = "Errors",
    /// A request fails during one of these combinations of faults:
    ///
    /// - A partition and a second network fault.
    /// - A partition and two pauses.
    /// - One node not accepting connections and another node having failed, at most [`RECOVERY_MS`]
    ///   apart.
    /// - A broken link, while some node cannot reach a majority of the cluster.
    OverlappingFaults = "Errors",
    /// A request fails while the receiving node may reach too few others.
    BelowQuorum = "Errors",
}

/// The rules that decide which anomalies a schedule allows for one key.
///
/// The lists are precomputed, because the checker needs them for every pair of a write and a read.
pub(crate) struct AllowedAnomalies<'a> {
    schedule: &'a Schedule,
    /// The faults that may destroy the last replica of the key or make it unreachable.
    exceeds_tolerance: Vec<&'a Event>,
}

impl AllowedAnomalies<'_> {
    /// Returns whether the key is free of all anomalies but eviction and errors.
    pub(crate) fn is_linearizable(&self) -> bool {
        self.losses().next().is_none()
    }

    /// Returns the anomaly, if any, that allows `read` to find no value after the acknowledged
    /// `write`. Here and below, `read` can also be a write that depends on the current value.
    pub(crate) fn missing_value(&self, write: OpContext, read: OpContext) -> Option<Anomaly> {
        self.lost_write(write.start_ms, read.end_ms)
    }

    /// Returns the anomaly, if any, that allows a write that started at `from_ms` to be lost by
    /// `to_ms`.
    pub(crate) fn lost_write(&self, from_ms: u64, to_ms: u64) -> Option<Anomaly> {
        self.losses()
            .any(|loss| loss.loses_data_between(from_ms, to_ms))
            .then_some(Anomaly::ReplicaLoss)
    }

    /// Returns the anomaly, if any, that allows the value of `write` to exist at `ms`, although
    /// its TTL has ended.
    pub(crate) fn late_expiration(&self, write: &Operation, ms: u64) -> Option<Anomaly> {
        let expiration_ms = write.latest_expiration_ms()?;
        let added_ms = self
            .schedule
            .latency_of_moves(write.start.ms, expiration_ms);
        (ms <= expiration_ms + added_ms).then_some(Anomaly::LateExpiration)
    }

    /// Returns the anomaly, if any, that allows `later` to get a lower version than `earlier`. That
    /// takes a primary whose clock is behind, and whose replica has never had `earlier`.
    pub(crate) fn lower_version(&self, earlier: OpContext, later: OpContext) -> Option<Anomaly> {
        self.missing_value(earlier, later)
            .filter(|_| self.schedule.has_skew())
    }

    /// Returns the anomaly, if any, that allows `other` to miss or overwrite the acknowledged
    /// `append`. `other` is another append, or the final read.
    pub(crate) fn lost_append(&self, append: OpContext, other: OpContext) -> Option<Anomaly> {
        (append.start_ms <= other.end_ms)
            .then(|| self.missing_value(append, other))
            .flatten()
    }

    /// Returns the anomaly, if any, that allows `request` to get no response by `deadline_ms`.
    pub(crate) fn late_response(&self, request: &Operation, deadline_ms: u64) -> Option<Anomaly> {
        (!self
            .schedule
            .was_up(request.node, request.start.ms, deadline_ms))
        .then_some(Anomaly::NodeDown)
    }

    /// Returns the anomaly, if any, that allows `request` to fail with an error before its
    /// deadline.
    pub(crate) fn failed_request(&self, request: &Operation) -> Option<Anomaly> {
        let (schedule, op) = (self.schedule, request.context());
        let is_joining = request.outcome() == Some(&Outcome::Joining);
        if !schedule.was_up(op.node, op.start_ms, op.end_ms) {
            Some(Anomaly::NodeDown)
        } else if is_joining && schedule.has_just_started(op.node, op.start_ms) {
            Some(Anomaly::NodeJoining)
        } else {
            self.any_error(op)
        }
    }

    /// Returns the anomaly, if any, that allows `op` to fail with any kind of error. Assumes that
    /// the receiving node was running.
    fn any_error(&self, op: OpContext) -> Option<Anomaly> {
        let schedule = self.schedule;
        let active = || schedule.active_faults(op.start_ms, op.end_ms);
        let may_lack_relay = |link: &Event| {
            op.start_ms <= link.start_ms + RELAY_MS
                || active().any(|event| event.fault.failed_node().is_some())
        };

        if schedule.may_lack_quorum(op) {
            Some(Anomaly::BelowQuorum)
        } else if schedule.has_overlapping_partitions(op) {
            Some(Anomaly::OverlappingFaults)
        } else if active()
            .any(|event| event.fault.peer_of(op.node).is_some() && may_lack_relay(event))
        {
            Some(Anomaly::BrokenLink)
        } else if active()
            .any(|event| event.fault.is_partition() && schedule.replicas_may_be_cut_off(event, op))
        {
            Some(Anomaly::PartitionError)
        } else if schedule.has_too_many_down(
            active().filter_map(|event| schedule.leaves_without_quorum(event)),
            op.start_ms,
            op.end_ms,
            RECOVERY_MS,
        ) {
            Some(Anomaly::TooManyDown)
        } else {
            None
        }
    }

    /// Returns the faults that erase a node's data and exceed the cluster's fault tolerance.
    fn losses(&self) -> impl Iterator<Item = &Event> {
        self.exceeds_tolerance
            .iter()
            .copied()
            .filter(|event| event.fault.loses_memory().is_some())
    }
}

/// The result of one check: `Ok(None)` if it passed, `Ok(Some(_))` for an allowed anomaly, or `Err`
/// for a violation.
pub(crate) type Verdict<Violation = String> = Result<Option<Anomaly>, Violation>;

/// Checks that `rule` allows each of the suspected violations in `conflicts`. Returns the anomaly
/// for the first one, or fails with the first one that `rule` does not allow.
pub(crate) fn allow_all<T: Copy>(
    mut conflicts: impl Iterator<Item = T>,
    rule: impl Fn(T) -> Option<Anomaly>,
) -> Verdict<T> {
    conflicts.try_fold(None, |first: Option<Anomaly>, conflict| {
        let anomaly = rule(conflict).ok_or(conflict)?;
        Ok(first.or(Some(anomaly)))
    })
}

/// How many times the checker accepted each anomaly.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AnomalyCounts(BTreeMap<Anomaly, usize>);

impl AnomalyCounts {
    /// Increments the count for the verdict's anomaly, if it has one. Returns an error if the
    /// verdict is a violation.
    pub(crate) fn record(&mut self, verdict: Verdict) -> Result<(), String> {
        if let Some(anomaly) = verdict? {
            *self.0.entry(anomaly).or_default() += 1;
        }
        Ok(())
    }
}

impl AddAssign for AnomalyCounts {
    fn add_assign(&mut self, other: AnomalyCounts) {
        for (anomaly, count) in other.0 {
            *self.0.entry(anomaly).or_default() += count;
        }
    }
}

impl fmt::Display for AnomalyCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "allowed anomalies used (see docs/guarantees.md):")?;
        let count = |anomaly| self.0.get(anomaly).unwrap_or(&0);
        for (anomaly, name) in ANOMALIES {
            writeln!(out, "{:10}  {anomaly:?} ({name})", count(anomaly))?;
        }
        Ok(())
    }
}

impl Schedule {
    /// Returns the anomaly, if any, that allows a message that `publisher` acknowledged to be lost
    /// unnoticed.
    pub(crate) fn lost_message(
        &self,
        publisher: usize,
        start_ms: u64,
        end_ms: u64,
    ) -> Option<Anomaly> {
        let ends_publisher = |event: &&Event| {
            matches!(event.fault, Fault::Crash { node } | Fault::Move { node } | Fault::PowerLoss { node } | Fault::Leave { node } if node == publisher)
                && start_ms <= event.data_at_risk_until_ms()
        };
        let delays_until = |death: &Event, other: &Event| {
            other != death
                && !self.is_zone_outage(death, other)
                && other.fault.is_failure()
                && other.affects_interval(death.start_ms.max(start_ms), end_ms)
        };
        let mut deaths = self.events.iter().filter(ends_publisher);
        deaths
            .any(|death| self.events.iter().any(|other| delays_until(death, other)))
            .then_some(Anomaly::LostMessage)
    }

    pub(crate) fn allowed_anomalies(&self, key: usize) -> AllowedAnomalies<'_> {
        let exceeds_tolerance = self
            .events
            .iter()
            .filter(|event| self.exceeds_tolerance(event, key))
            .collect();
        AllowedAnomalies {
            schedule: self,
            exceeds_tolerance,
        }
    }

    /// Compares the anomalies of a run with the causes of the losses that its nodes have reported.
    pub(crate) fn check_reports(
        &self,
        used: &AnomalyCounts,
        causes: &BTreeSet<String>,
    ) -> Result<(), String> {
        let has_lost = used.0.contains_key(&Anomaly::ReplicaLoss);
        let has_witness = self.starts_without_witness().next().is_none();
        if has_lost && causes.is_empty() && has_witness {
            return Err("silent loss: keys are lost, but no node has reported it".into());
        }

        let has_lost_memory = self.has(|fault| fault.loses_memory().is_some());
        match causes.first() {
            Some(cause) if !has_lost_memory => Err(format!(
                "loss although no node has stopped: its cause is {cause}"
            )),
            _ => Ok(()),
        }
    }

    /// Returns the faults around each start of a node at which they affect all other nodes.
    fn starts_without_witness(&self) -> impl Iterator<Item = Vec<&Fault>> {
        self.starts().filter_map(|(_, at_ms, within_ms)| {
            let events = self.events.iter();
            let events = events.filter(|event| {
                event.overlaps(at_ms.saturating_sub(ADMISSION_MS), at_ms + within_ms)
            });
            let faults = Vec::from_iter(events.map(|event| &event.fault));

            let affected = faults
                .iter()
                .flat_map(|fault| fault.affected_nodes(self.nodes));
            let affected = BTreeSet::from_iter(affected);
            (0..self.nodes)
                .all(|node| affected.contains(&node))
                .then_some(faults)
        })
    }

    /// Returns `true` if `event` takes a node down and may leave no replica of `key` available.
    ///
    /// Both of these conditions must hold:
    ///
    /// - Too many nodes are unavailable (see `has_too_many_down`). This includes nodes that were
    ///   down within the last `SYNC_MS`, and nodes that it has removed from its ISRs because it
    ///   does not reach them. Or the node leaves without a quorum, and so hands off nothing.
    /// - Each owner of the key is affected by a fault, or may stop owning the key because the ring
    ///   changes.
    fn exceeds_tolerance(&self, event: &Event, key: usize) -> bool {
        let Some(node) = event.fault.down_node() else {
            return false;
        };
        let (start_ms, end_ms) = (event.start_ms, event.data_at_risk_until_ms());
        // A broken link does not put the data of a leaving node at risk, because the node can hand
        // off its records to any other node.
        let leaves = matches!(event.fault, Fault::Leave { .. });
        let active = || self.active_faults(start_ms, end_ms);
        let unreachable = active()
            .filter_map(|other| other.fault.peer_of(node))
            .filter(|_| !leaves);

        // Only a side with the quorum drops nodes.
        let cut_off = active().flat_map(|other| {
            let nodes = (0..self.total_nodes()).filter(|_| other.fault.is_partition());
            let (own, others): (Vec<_>, Vec<_>) =
                nodes.partition(|peer| other.fault.side(*peer) == other.fault.side(node));
            others
                .into_iter()
                .filter(move |_| 2 * own.len() > self.nodes)
        });
        let is_last = self.has_too_many_down(unreachable.chain(cut_off), start_ms, end_ms, SYNC_MS)
            || self.leaves_without_quorum(event).is_some();
        is_last && !self.has_unaffected_owner(key, start_ms, end_ms)
    }

    /// Returns `true` if some node owns `key` throughout the interval, and no fault affects that
    /// node.
    fn has_unaffected_owner(&self, key: usize, start_ms: u64, end_ms: u64) -> bool {
        let faults = self.unrepaired_faults(start_ms, end_ms, SYNC_MS);
        let affected: BTreeSet<_> = faults
            .flat_map(|event| event.fault.affected_nodes(self.total_nodes()))
            .collect();
        let rings = self.possible_owners(key, &affected);
        (0..self.nodes).any(|node| {
            !affected.contains(&node) && rings.iter().all(|owners| owners.contains(&node))
        })
    }

    /// Returns `true` if the node that received `op` may reach no more than half of the members. A
    /// process whose end that node notices does not count, and neither does one that is just joining.
    fn may_lack_quorum(&self, op: OpContext) -> bool {
        let faults = || self.active_faults(op.start_ms, op.end_ms);
        let is_hidden = |node: usize| {
            faults().any(|Event { fault, .. }| {
                fault.silent_node() == Some(node)
                    || *fault == Fault::Refuse { node: op.node }
                    || *fault == Fault::Unreachable { node: op.node }
                    || fault.side(node) != fault.side(op.node)
                    || fault.peer_of(op.node) == Some(node)
            })
        };
        let may_be_absent = |node: usize| {
            faults().any(|event| {
                event.fault.loses_memory() == Some(node) || event.fault == Fault::Join { node }
            })
        };

        let has_started = |node: &usize| {
            let mut later = self
                .events
                .iter()
                .filter(|event| op.end_ms < event.start_ms);
            !later.any(|event| event.fault == Fault::Join { node: *node })
        };
        let others = (0..self.total_nodes()).filter(|node| *node != op.node && has_started(node));
        let (hidden, reached): (Vec<usize>, Vec<usize>) = others.partition(|node| is_hidden(*node));
        hidden.len() > reached.iter().filter(|node| !may_be_absent(**node)).count()
    }

    /// Returns the node of a leave that may hand off nothing, which is then like a crash.
    fn leaves_without_quorum(&self, event: &Event) -> Option<usize> {
        let Fault::Leave { node } = event.fault else {
            return None;
        };
        let during = OpContext {
            node,
            start_ms: event.start_ms,
            end_ms: event.end_ms,
        };
        self.may_lack_quorum(during).then_some(node)
    }

    /// Returns `true` if all replicas of some key may be unreachable for `op`. This is the case if
    /// at least `--copies` nodes are down or on the other side of `partition`.
    fn replicas_may_be_cut_off(&self, partition: &Event, op: OpContext) -> bool {
        let other_side = (0..self.total_nodes())
            .filter(|node| partition.fault.side(*node) != partition.fault.side(op.node));
        let down = self
            .active_faults(op.start_ms, op.end_ms)
            .filter_map(|event| event.fault.down_node());
        other_side.chain(down).collect::<BTreeSet<_>>().len() >= usize::from(self.copies)
    }

    /// Returns `true` if so many faults overlap during `op` that the checker cannot tell which
    /// nodes can reach each other.
    fn has_overlapping_partitions(&self, op: OpContext) -> bool {
        // Avoid allocating here, because this function runs for every write/read pair.
        let active = || self.active_faults(op.start_ms, op.end_ms);
        let count = |predicate: fn(&Fault) -> bool| {
            active().filter(|event| predicate(&event.fault)).count()
        };
        // Two pauses can split one side of a partition again: if two of its nodes pause one after
        // the other, each declares the other dead.
        let has_second_partition = || {
            count(Fault::is_network_fault) > 1
                || count(|fault| matches!(fault, Fault::Pause { .. })) > 1
        };
        count(Fault::is_partition) > 0 && has_second_partition()
            || active().any(|event| self.is_unreachable_with_another_down(event))
            || active().any(|event| event.fault.broken_link().is_some())
                && self.may_lose_majority(op)
    }

    /// Returns `true` if broken links and down nodes may prevent some node from reaching a majority
    /// during `op`.
    fn may_lose_majority(&self, op: OpContext) -> bool {
        let (leave, gone): (Vec<_>, Vec<_>) = self
            .active_faults(op.start_ms, op.end_ms)
            .partition(|event| matches!(event.fault, Fault::Leave { .. }));
        let nodes = |events: &[&Event]| -> BTreeSet<usize> {
            events
                .iter()
                .filter_map(|event| event.fault.down_node())
                .collect()
        };
        let (leave, down) = (nodes(&leave), nodes(&gone));

        // A link that breaks repeatedly counts once.
        let pairs: BTreeSet<_> = gone
            .iter()
            .filter_map(|event| event.fault.broken_link())
            .collect();
        let pairs = Vec::from_iter(pairs);

        let has_no_majority = |pairs: &[(usize, usize)], members: usize| {
            (0..self.nodes).any(|node| {
                let broken_links = pairs
                    .iter()
                    .filter(|(a, b)| *a == node || *b == node)
                    .count();
                2 * (broken_links + down.iter().filter(|other| **other != node).count()) >= members
            })
        };

        // A leaving node remains a member until its handoff completes, so check for a majority both
        // with and without the leaving nodes.
        let stays = |node: &usize| !leave.contains(node);
        let staying: Vec<_> = pairs
            .iter()
            .copied()
            .filter(|(a, b)| stays(a) && stays(b))
            .collect();
        has_no_majority(&pairs, self.nodes)
            || has_no_majority(&staying, self.nodes.saturating_sub(leave.len()))
    }

    /// Returns `true` if `event` blocks inbound connections to one node, and another node fails at
    /// about the same time (at most `RECOVERY_MS` before or after `event`).
    fn is_unreachable_with_another_down(&self, event: &Event) -> bool {
        let (from_ms, to_ms) = (
            event.start_ms.saturating_sub(RECOVERY_MS),
            event.end_ms + RECOVERY_MS,
        );
        let is_another = |other: &Event| {
            other
                .fault
                .failed_node()
                .is_some_and(|node| Some(node) != event.fault.down_node())
        };
        matches!(
            event.fault,
            Fault::Unreachable { .. } | Fault::Refuse { .. }
        ) && self
            .events
            .iter()
            .any(|other| is_another(other) && other.overlaps(from_ms, to_ms))
    }

    /// Returns `(node, start time, maximum time to join)` for every node that joins or restarts
    /// during the run.
    fn starts(&self) -> impl Iterator<Item = (usize, u64, u64)> {
        self.events.iter().filter_map(|event| match event.fault {
            Fault::Crash { node } | Fault::PowerLoss { node } | Fault::Leave { node } => {
                Some((node, event.end_ms, ADMISSION_MS))
            }
            Fault::Move { node } => Some((node, event.end_ms, MOVE_ADMISSION_MS)),
            Fault::Join { node } => Some((node, event.start_ms, ADMISSION_MS)),
            _ => None,
        })
    }

    /// Returns the sum of the slow links' latencies over all moves of a slot in the interval. A
    /// slot may move once after a node goes down, and once after a node starts.
    fn latency_of_moves(&self, start_ms: u64, end_ms: u64) -> u64 {
        let stops = self
            .events
            .iter()
            .filter_map(|event| event.fault.down_node().map(|_| event.start_ms));
        stops
            .chain(self.starts().map(|(_, at_ms, _)| at_ms))
            .map(|at_ms| (start_ms.max(at_ms), end_ms.min(at_ms + RECOVERY_MS)))
            .filter(|(from_ms, to_ms)| from_ms <= to_ms)
            .filter_map(|(from_ms, to_ms)| self.slowest_link_ms(from_ms, to_ms))
            .sum()
    }

    /// Returns the highest latency of a [`Fault::Slow`] in the interval.
    fn slowest_link_ms(&self, start_ms: u64, end_ms: u64) -> Option<u64> {
        let latencies = self.events.iter().filter_map(|event| match event.fault {
            Fault::Slow { ms, .. } if event.overlaps(start_ms, end_ms) => Some(ms),
            _ => None,
        });
        latencies.max()
    }

    /// Returns `true` if `node` may still be joining the cluster at time `ms`.
    pub(crate) fn has_just_started(&self, node: usize, ms: u64) -> bool {
        self.starts()
            .filter(|(started, ..)| *started == node)
            .any(|(_, at_ms, within_ms)| {
                // A node cannot join until the members can connect to it. If it is unreachable when
                // it starts, the time allowed for joining begins when it becomes reachable.
                let is_blocking = |event: &&Event| {
                    event.fault == Fault::Unreachable { node } && event.overlaps(at_ms, at_ms)
                };
                let reachable_ms = self
                    .events
                    .iter()
                    .find(is_blocking)
                    .map_or(at_ms, |event| event.end_ms);
                let from_ms = reachable_ms
                    .max(self.awaits_seeds_until(at_ms))
                    .max(self.awaits_quorum_until(at_ms));
                (at_ms..=from_ms + within_ms).contains(&ms)
            })
    }

    /// Returns until when no quorum can admit a node that starts at `at_ms`. A rebooted node has no
    /// vote, so half of the members are a quorum only once all of the other half have rebooted.
    fn awaits_quorum_until(&self, at_ms: u64) -> u64 {
        let is_off = |event: &&Event| {
            matches!(event.fault, Fault::PowerLoss { .. }) && event.overlaps(at_ms, at_ms)
        };
        let ends_ms = self.events.iter().filter(is_off).map(|event| event.end_ms);
        let lacks_quorum = 2 * ends_ms.clone().count() >= self.nodes;
        ends_ms.max().filter(|_| lacks_quorum).unwrap_or(at_ms)
    }

    /// Returns until when a node that starts at `at_ms` may wait for its seeds. It waits only if
    /// there is no cluster to join, because all nodes were stopped just before.
    fn awaits_seeds_until(&self, at_ms: u64) -> u64 {
        let restart_of = |node| {
            let stops = |event: &&Event| {
                event.fault.loses_memory() == Some(node) && event.overlaps(at_ms, at_ms)
            };
            self.events.iter().find(stops).map(|event| event.end_ms)
        };
        let last_ms = (0..self.total_nodes())
            .try_fold(at_ms, |last_ms, node| Some(last_ms.max(restart_of(node)?)));
        last_ms.map_or(at_ms, |last_ms| last_ms.min(at_ms + JOIN_TIMEOUT_MS))
    }

    /// Whether `node` had started and was not down at any point in the interval.
    pub(crate) fn was_up(&self, node: usize, start_ms: u64, end_ms: u64) -> bool {
        self.events.iter().all(|event| match &event.fault {
            Fault::Join { node: joined } => *joined != node || start_ms >= event.start_ms,
            fault => fault.down_node() != Some(node) || !event.overlaps(start_ms, end_ms),
        })
    }

    /// Whether the schedule has clock skew, which affects the versions that nodes assign.
    pub(crate) fn has_skew(&self) -> bool {
        self.has(|fault| matches!(fault, Fault::Skew { .. }))
    }

    /// Returns `true` if the schedule has a fault that breaks only the link between two nodes.
    pub(crate) fn has_broken_link(&self) -> bool {
        self.has(|fault| fault.broken_link().is_some())
    }

    pub(crate) fn has(&self, predicate: impl Fn(&Fault) -> bool) -> bool {
        self.events.iter().any(|event| predicate(&event.fault))
    }

    /// Whether the schedule has a network partition.
    pub(crate) fn has_partition(&self) -> bool {
        self.has(Fault::is_partition)
    }

    /// Returns the number of zones in which a node is down at some point.
    pub(crate) fn down_zone_count(&self) -> usize {
        let down = self
            .events
            .iter()
            .filter_map(|event| event.fault.down_node());
        down.map(|node| self.zone_of(node))
            .collect::<BTreeSet<_>>()
            .len()
    }

    fn active_faults(&self, start_ms: u64, end_ms: u64) -> impl Iterator<Item = &Event> {
        self.events
            .iter()
            .filter(move |event| event.affects_interval(start_ms, end_ms))
    }

    /// Like `active_faults`, but a node that was down takes `outage_ms` to recover instead of
    /// `RECOVERY_MS`. A node that restarts at a new address gets extra time to rejoin.
    fn unrepaired_faults(
        &self,
        start_ms: u64,
        end_ms: u64,
        outage_ms: u64,
    ) -> impl Iterator<Item = &Event> {
        self.active_faults(start_ms, end_ms)
            .filter(move |event| match event.fault {
                Fault::Move { .. } => {
                    start_ms <= event.end_ms + MOVE_ADMISSION_MS - ADMISSION_MS + outage_ms
                }
                _ => event.fault.down_node().is_none() || start_ms <= event.end_ms + outage_ms,
            })
    }

    /// Whether nodes of at least `--copies` zones have failed, or all nodes are down. This counts
    /// the `unreachable` nodes, and the nodes that are down at any time from `start_ms - outage_ms`
    /// to `end_ms`.
    ///
    /// A leaving node can hand off its slots to any node, even to one that has just rejoined.
    /// Without a failure, `ADMISSION_MS` therefore replaces `outage_ms`.
    fn has_too_many_down(
        &self,
        unreachable: impl Iterator<Item = usize>,
        start_ms: u64,
        end_ms: u64,
        outage_ms: u64,
    ) -> bool {
        let faults = |outage_ms| {
            self.unrepaired_faults(start_ms, end_ms, outage_ms)
                .map(|event| &event.fault)
        };
        let failed = BTreeSet::from_iter(
            faults(outage_ms)
                .filter_map(Fault::failed_node)
                .chain(unreachable),
        );
        let zones = BTreeSet::from_iter(failed.iter().map(|node| self.zone_of(*node)));
        let outage_ms = if failed.is_empty() {
            ADMISSION_MS
        } else {
            outage_ms
        };
        let down =
            BTreeSet::from_iter(faults(outage_ms).filter_map(Fault::down_node).chain(failed));
        zones.len() >= self.copies.into() || down.len() >= self.nodes
    }
}

impl Event {
    pub(super) fn overlaps(&self, start_ms: u64, end_ms: u64) -> bool {
        self.start_ms <= end_ms && start_ms <= self.end_ms
    }

    /// Whether the fault or its recovery period overlaps the interval.
    fn affects_interval(&self, start_ms: u64, end_ms: u64) -> bool {
        self.start_ms <= end_ms && start_ms <= self.end_ms + RECOVERY_MS
    }

    fn loses_data_between(&self, from_ms: u64, to_ms: u64) -> bool {
        self.start_ms <= to_ms && from_ms <= self.data_at_risk_until_ms()
    }

    /// Returns the latest time at which the fault can cause a write to be lost or hidden. A leave
    /// or a pause can do so until it ends. Other faults, such as a crash, can do so only at the
    /// moment when they start.
    fn data_at_risk_until_ms(&self) -> u64 {
        match self.fault {
            Fault::Leave { .. } | Fault::Pause { .. } => self.end_ms,
            _ => self.start_ms,
        }
    }
}

impl Fault {
    /// Returns the node that this fault makes unavailable to its peers, if any.
    pub(crate) fn down_node(&self) -> Option<usize> {
        match self {
            Fault::Pause { node } | Fault::Unreachable { node } | Fault::Refuse { node } => {
                Some(*node)
            }
            fault => fault.loses_memory(),
        }
    }

    /// Like [`Fault::down_node`], if no lifeline proves a death.
    fn silent_node(&self) -> Option<usize> {
        let is_ending = matches!(
            self,
            Fault::Crash { .. } | Fault::Move { .. } | Fault::Leave { .. }
        );
        self.down_node().filter(|_| !is_ending)
    }

    /// Like [`Fault::down_node`], but a graceful leave does not count.
    fn failed_node(&self) -> Option<usize> {
        self.down_node().filter(|_| !self.is_planned())
    }

    /// Whether a node or the network fails.
    fn is_failure(&self) -> bool {
        self.failed_node().is_some() || self.is_network_fault()
    }

    /// Returns the nodes that the fault takes down, adds or disconnects, in a cluster of `nodes`
    /// nodes.
    pub(super) fn affected_nodes(&self, nodes: usize) -> Vec<usize> {
        match (self, self.broken_link()) {
            (Fault::Join { node }, _) => vec![*node],
            (_, Some((a, b))) => vec![a, b],
            _ if self.is_partition() => (0..nodes).collect(),
            _ => self.down_node().into_iter().collect(),
        }
    }

    /// Returns the node that loses its data in this fault.
    fn loses_memory(&self) -> Option<usize> {
        match self {
            Fault::Crash { node }
            | Fault::Move { node }
            | Fault::PowerLoss { node }
            | Fault::Leave { node } => Some(*node),
            _ => None,
        }
    }

    /// Returns the side of the partition that `node` is on, or `None` if the fault is not a
    /// partition.
    fn side(&self, node: usize) -> Option<bool> {
        match self {
            // Losing only UDP does not partition the cluster, because a node that responds over TCP
            // remains a member.
            Fault::Partition {
                drops: Traffic::Udp,
                ..
            }
            | Fault::Filter {
                drops: Traffic::Udp,
                ..
            } => None,
            Fault::Partition { left, .. } => Some(left.contains(&node)),
            Fault::Isolate { node: isolated } | Fault::Filter { node: isolated, .. } => {
                Some(*isolated == node)
            }
            _ => None,
        }
    }

    fn is_partition(&self) -> bool {
        self.side(0).is_some()
    }

    /// Returns the two nodes whose link this fault breaks.
    fn broken_link(&self) -> Option<(usize, usize)> {
        match self {
            Fault::OneWayPartition { from, to } | Fault::Pair { from, to, .. } => {
                Some((*from, *to))
            }
            _ => None,
        }
    }

    /// Whether the fault prevents running nodes from reaching each other.
    pub(crate) fn is_network_fault(&self) -> bool {
        self.is_partition() || self.broken_link().is_some()
    }

    /// If this fault breaks a link of `node`, returns the node at the other end.
    fn peer_of(&self, node: usize) -> Option<usize> {
        let (a, b) = self.broken_link()?;
        (a == node || b == node).then_some(if a == node { b } else { a })
    }
}

#[cfg(test)]
mod tests;
