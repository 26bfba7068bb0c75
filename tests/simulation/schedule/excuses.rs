//! What a schedule excuses: which writes may be lost or hidden, and which requests may fail.
//!
//! A fault excuses only what it really takes away. A node that lost its memory may have lost a write, a paused node hides what it
//! holds while it is paused, and the two sides of a split do not see each other. A pair of nodes that cannot talk, or an
//! unreachable node, hides nothing as long as every node reaches a majority: then only errors of the nodes concerned are excused.
//! Invariant: all of this follows from the schedule alone.

use std::collections::BTreeSet;

use super::{ADMISSION_MS, Event, Fault, MOVED_MS, SETTLE_MS, Schedule, Traffic};

/// The node and the time of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct At {
    pub(crate) node: usize,
    pub(crate) start_ms: u64,
    pub(crate) end_ms: u64,
    /// Whether it is a conditional write, which only a ring with the quorum decides.
    pub(crate) is_conditional: bool,
}

impl Fault {
    /// The node that does not serve the others while the fault lasts.
    pub(crate) fn down(&self) -> Option<usize> {
        match self {
            Fault::Pause { node } | Fault::Unreachable { node } | Fault::Refuse { node } => Some(*node),
            fault => fault.loser(),
        }
    }

    /// The node that loses its memory.
    fn loser(&self) -> Option<usize> {
        match self {
            Fault::Crash { node }
            | Fault::Move { node }
            | Fault::PowerCut { node }
            | Fault::Leave { node } => Some(*node),
            _ => None,
        }
    }

    /// The side of a split that a node is on.
    fn side(&self, node: usize) -> Option<bool> {
        match self {
            // A member that answers over TCP stays one.
            Fault::Halves { drops: Traffic::Udp, .. } | Fault::Filter { drops: Traffic::Udp, .. } => None,
            Fault::Halves { left, .. } => Some(left.contains(&node)),
            Fault::OneAgainstAll { node: one } | Fault::Filter { node: one, .. } => Some(*one == node),
            _ => None,
        }
    }

    fn is_split(&self) -> bool {
        self.side(0).is_some()
    }

    /// The two nodes that cannot talk to each other.
    fn pair(&self) -> Option<(usize, usize)> {
        match self {
            Fault::OneWayCut { from, to } | Fault::Pair { from, to, .. } => Some((*from, *to)),
            _ => None,
        }
    }

    /// Whether the fault keeps running nodes from reaching each other.
    pub(crate) fn is_cut(&self) -> bool {
        self.is_split() || self.pair().is_some()
    }

    /// The node that `node` cannot talk to, if this fault cuts such a pair.
    fn peer_of(&self, node: usize) -> Option<usize> {
        let (a, b) = self.pair()?;
        (a == node || b == node).then_some(if a == node { b } else { a })
    }
}

impl Event {
    pub(super) fn overlaps(&self, start_ms: u64, end_ms: u64) -> bool {
        self.start_ms <= end_ms && start_ms <= self.end_ms
    }

    /// Whether the fault, or the repair after it, overlaps that time.
    fn is_felt(&self, start_ms: u64, end_ms: u64) -> bool {
        self.start_ms <= end_ms && start_ms <= self.end_ms + SETTLE_MS
    }

    fn is_felt_by(&self, one: At) -> bool {
        self.is_felt(one.start_ms, one.end_ms)
    }

    /// A node that leaves loses its entries at the end of the fault, and a paused one hides them until then. The other nodes lose
    /// them at its start.
    fn takes_entries_until_ms(&self) -> u64 {
        match self.fault {
            Fault::Leave { .. } | Fault::Pause { .. } => self.end_ms,
            _ => self.start_ms,
        }
    }
}

/// What a schedule excuses a read from.
pub(crate) struct Excuses<'a> {
    pub(crate) schedule: &'a Schedule,
    /// The events that may take away the last copy of an entry. Each pair of a write and a read asks for them, so they are found
    /// once.
    one_too_many: Vec<&'a Event>,
}

impl Excuses<'_> {
    /// Whether a read must show a write that was acknowledged before the read began, or a newer one. For a conditional write:
    /// whether its condition must have been decided on that write.
    pub(crate) fn must_see(&self, write: At, read: At) -> bool {
        !self.may_have_lost(write.start_ms, read.end_ms)
            && !self.is_hidden(write, read)
            && !self.schedule.is_parted(write, read)
    }

    /// Whether a conditional write may be granted without a plain write that overlaps it. `docs/guarantees.md` allows that while the
    /// ring changes. The checker also demands a second fault, which keeps the plain write from the primary.
    pub(crate) fn may_miss_a_plain_write(&self, conditional: At) -> bool {
        let faults =
            || self.schedule.felt(conditional.start_ms, conditional.end_ms).map(|event| &event.fault);
        let changes_ring = |fault: &Fault| fault.down().is_some() || matches!(fault, Fault::Join { .. });
        let parts = |fault: &Fault| fault.is_cut() || fault.down().is_some() && fault.loser().is_none();
        faults().any(|one| changes_ring(one) && faults().any(|other| other != one && parts(other)))
    }

    /// Whether all copies of a write made at `from_ms` may be lost at `to_ms`.
    pub(crate) fn may_have_lost(&self, from_ms: u64, to_ms: u64) -> bool {
        let mut losses = self.one_too_many.iter().filter(|event| event.fault.loser().is_some());
        losses.any(|event| event.start_ms <= to_ms && from_ms <= event.takes_entries_until_ms())
    }

    /// Whether new owners may ever begin a key anew, because all of its copies are lost or at paused nodes.
    pub(crate) fn may_begin_anew(&self) -> bool {
        let takes_all = |fault: &Fault| fault.loser().is_some() || matches!(fault, Fault::Pause { .. });
        self.one_too_many.iter().any(|event| takes_all(&event.fault))
    }

    /// Whether all copies of a write may be at paused nodes. A write acknowledged during a pause is held by another node.
    fn is_hidden(&self, write: At, read: At) -> bool {
        let mut pauses = self.one_too_many.iter().filter(|event| matches!(event.fault, Fault::Pause { .. }));
        pauses.any(|pause| write.start_ms <= pause.start_ms && pause.is_felt_by(read))
    }
}

impl Schedule {
    /// Each start of a node while others run: the node, the time, and how long it may take to join.
    fn starts(&self) -> impl Iterator<Item = (usize, u64, u64)> {
        self.events.iter().filter_map(|event| match event.fault {
            Fault::Crash { node } | Fault::PowerCut { node } | Fault::Leave { node } => {
                Some((node, event.end_ms, ADMISSION_MS))
            }
            Fault::Move { node } => Some((node, event.end_ms, MOVED_MS)),
            Fault::Join { node } => Some((node, event.start_ms, ADMISSION_MS)),
            _ => None,
        })
    }

    /// Whether `node` was started so shortly before `ms` that it may not have joined yet.
    pub(crate) fn has_just_started(&self, node: usize, ms: u64) -> bool {
        self.starts().any(|(one, at_ms, within_ms)| one == node && (at_ms..=at_ms + within_ms).contains(&ms))
    }

    /// Whether `node` was running, and not paused, during the whole time.
    pub(crate) fn was_up(&self, node: usize, start_ms: u64, end_ms: u64) -> bool {
        self.events.iter().all(|event| match &event.fault {
            Fault::Join { node: joined } => *joined != node || start_ms >= event.start_ms,
            fault => fault.down() != Some(node) || !event.overlaps(start_ms, end_ms),
        })
    }

    pub(crate) fn excuses(&self) -> Excuses<'_> {
        let events = self.events.iter().filter(|event| self.is_one_too_many(event));
        Excuses { schedule: self, one_too_many: events.collect() }
    }

    /// Whether as many nodes are down as there are copies until this event takes the entries of its own node away.
    fn is_one_too_many(&self, event: &Event) -> bool {
        let node = event.fault.down();
        // A node that leaves hands over to the nodes that it reaches.
        let leaves = matches!(event.fault, Fault::Leave { .. });
        let felt = || self.felt(event.start_ms, event.takes_entries_until_ms());
        let lack = felt().filter_map(|other| other.fault.peer_of(node?)).filter(|_| !leaves);
        felt().any(|other| other.fault.is_split())
            || self.is_too_much(lack, event.start_ms, event.takes_entries_until_ms())
    }

    /// Whether a split may hide a write from a read.
    fn is_parted(&self, write: At, read: At) -> bool {
        if self.is_muddle(write) || self.is_muddle(read) {
            return true;
        }
        let mut splits = self.events.iter().filter(|event| event.fault.is_split());
        splits.any(|split| {
            if let Some(majority) = self.quorum_side(split) {
                // A conditional write is decided on the majority side, whichever node received it.
                let is_on_majority =
                    |one: At| one.is_conditional || split.fault.side(one.node) == Some(majority);
                let is_replicated = is_on_majority(write) || write.end_ms < split.start_ms;
                if is_replicated && is_on_majority(read) {
                    return false;
                }
            }
            // A request to a node that has lost TCP may be done on either side.
            let lacks_tcp = |one: At| {
                matches!(split.fault, Fault::Filter { .. } | Fault::Halves { drops: Traffic::Tcp, .. })
                    && split.fault.side(one.node) == Some(true)
            };
            let is_anywhere =
                [write, read].into_iter().any(|one| lacks_tcp(one) || self.may_join_either(split, one));
            let is_same_side = split.fault.side(write.node) == split.fault.side(read.node) && !is_anywhere;
            if !split.is_felt_by(read) {
                false
            } else if write.end_ms < split.start_ms {
                self.is_out_of_sight(split, read) || self.may_join_either(split, read)
            } else {
                write.start_ms < split.start_ms || split.is_felt_by(write) && !is_same_side
            }
        })
    }

    /// The side of a partition that has the quorum, if the other side has fewer nodes than a key has replicas and there is no other
    /// fault. That side then has every write from before, and it alone decides conditional writes.
    fn quorum_side(&self, split: &Event) -> Option<bool> {
        if self.quorum == 0 || self.events.len() > 1 {
            return None;
        }
        let size = |side| (0..self.nodes).filter(|node| split.fault.side(*node) == Some(side)).count();
        [true, false]
            .into_iter()
            .find(|side| size(*side) >= self.quorum && size(!side) < usize::from(self.copies))
    }

    /// Whether the quorum makes the only fault, a partition, harmless to locks and counters.
    pub(crate) fn is_protected_by_quorum(&self) -> bool {
        self.events.iter().any(|event| self.quorum_side(event).is_some())
    }

    /// Whether the request's node is on a side of a partition that has fewer nodes than the quorum, and so has to refuse conditional
    /// writes and flushes: "only the majority side of a partition decides" in `docs/guarantees.md`.
    pub(crate) fn may_lack_quorum(&self, one: At) -> bool {
        let mut splits = self.felt(one.start_ms, one.end_ms).filter(|event| event.fault.is_split());
        splits.any(|Event { fault, .. }| {
            (0..self.nodes).filter(|node| fault.side(*node) == fault.side(one.node)).count() < self.quorum
        })
    }

    /// Whether the request's node started so late in a split that either side may have admitted it. The sides find each other
    /// only some time after the cut has ended.
    fn may_join_either(&self, split: &Event, one: At) -> bool {
        self.starts().any(|(node, at_ms, within_ms)| {
            let meets_either = split.end_ms <= at_ms + within_ms && at_ms <= split.end_ms + SETTLE_MS;
            node == one.node && at_ms <= one.end_ms && meets_either
        })
    }

    /// Whether all copies of a write from before the split may be on the other side.
    fn is_out_of_sight(&self, split: &Event, one: At) -> bool {
        let other_side =
            (0..self.nodes_ever()).filter(|node| split.fault.side(*node) != split.fault.side(one.node));
        let down = self.felt(one.start_ms, one.end_ms).filter_map(|event| event.fault.down());
        other_side.chain(down).collect::<BTreeSet<_>>().len() >= usize::from(self.copies)
    }

    /// Whether there are so many cuts that the checker cannot tell which nodes reach each other.
    fn is_muddle(&self, one: At) -> bool {
        // Runs for each pair of a write and a read, so nothing is collected here.
        let felt = || self.felt(one.start_ms, one.end_ms);
        let count = |is_it: fn(&Fault) -> bool| felt().filter(|event| is_it(&event.fault)).count();
        // Two nodes on one side that pause one after the other declare each other dead, and are on two sides when they resume.
        let is_split_twice =
            || count(Fault::is_cut) > 1 || count(|fault| matches!(fault, Fault::Pause { .. })) > 1;
        count(Fault::is_split) > 0 && is_split_twice()
            || felt().any(|event| self.is_deaf_alone(event))
            || felt().any(|event| event.fault.pair().is_some()) && self.reaches_few(one)
    }

    /// Whether pairs that cannot talk leave a node without a majority.
    fn reaches_few(&self, one: At) -> bool {
        let (leave, gone): (Vec<_>, Vec<_>) =
            self.felt(one.start_ms, one.end_ms).partition(|event| matches!(event.fault, Fault::Leave { .. }));
        let nodes = |events: &[&Event]| -> BTreeSet<usize> {
            events.iter().filter_map(|event| event.fault.down()).collect()
        };
        let (leave, down) = (nodes(&leave), nodes(&gone));
        let pairs: Vec<_> = gone.iter().filter_map(|event| event.fault.pair()).collect();
        let reaches_few = |pairs: &[(usize, usize)], members: usize| {
            (0..self.nodes).any(|node| {
                let lacks = pairs.iter().filter(|(a, b)| *a == node || *b == node).count();
                2 * (lacks + down.iter().filter(|other| **other != node).count()) >= members
            })
        };
        // A node that leaves is a member until it has handed over, and then no longer. Both cases are checked.
        let stays = |node: &usize| !leave.contains(node);
        let staying: Vec<_> = pairs.iter().copied().filter(|(a, b)| stays(a) && stays(b)).collect();
        reaches_few(&pairs, self.nodes) || reaches_few(&staying, self.nodes.saturating_sub(leave.len()))
    }

    /// Whether this event makes a node unreachable while another node is down, or shortly before or after.
    fn is_deaf_alone(&self, event: &Event) -> bool {
        let (from_ms, to_ms) = (event.start_ms.saturating_sub(SETTLE_MS), event.end_ms + SETTLE_MS);
        let is_another =
            |other: &Event| other.fault.down().is_some_and(|node| Some(node) != event.fault.down());
        matches!(event.fault, Fault::Unreachable { .. } | Fault::Refuse { .. })
            && self.events.iter().any(|other| is_another(other) && other.overlaps(from_ms, to_ms))
    }

    /// Whether a node's clock is ever wrong. Versions are made by those clocks.
    pub(crate) fn has_skew(&self) -> bool {
        self.has(|fault| matches!(fault, Fault::Skew { .. }))
    }

    /// Whether there is ever a pair of nodes that cannot talk while other nodes reach both.
    pub(crate) fn has_pair(&self) -> bool {
        self.has(|fault| fault.pair().is_some())
    }

    pub(crate) fn has(&self, is_it: impl Fn(&Fault) -> bool) -> bool {
        self.events.iter().any(|event| is_it(&event.fault))
    }

    /// Whether the nodes are ever split into sides.
    pub(crate) fn has_split(&self) -> bool {
        self.has(Fault::is_split)
    }

    /// The number of nodes that are ever down.
    pub(crate) fn ever_down(&self) -> usize {
        self.events.iter().filter_map(|event| event.fault.down()).collect::<BTreeSet<_>>().len()
    }

    /// Whether a node is down or cut off in that time, or was shortly before.
    pub(crate) fn is_felt(&self, start_ms: u64, end_ms: u64) -> bool {
        self.felt(start_ms, end_ms).any(|event| event.fault.down().is_some() || event.fault.is_cut())
    }

    fn felt(&self, start_ms: u64, end_ms: u64) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.is_felt(start_ms, end_ms))
    }

    /// Whether a request to a running node may fail: as many nodes are down, or on another side of a split, as there are copies,
    /// or the node is one of a pair that cannot talk.
    pub(crate) fn may_fail(&self, one: At) -> bool {
        let is_among = |event: &Event| {
            event.fault.peer_of(one.node).is_some()
                || event.fault.is_split() && self.is_out_of_sight(event, one)
        };
        self.is_muddle(one)
            || self.felt(one.start_ms, one.end_ms).any(is_among)
            || self.is_too_much(std::iter::empty(), one.start_ms, one.end_ms)
    }

    /// Whether as many nodes are down at once as there are copies. Any number of nodes may leave at once, as long as one stays
    /// and there is no other fault.
    fn is_too_much(&self, lack: impl Iterator<Item = usize>, start_ms: u64, end_ms: u64) -> bool {
        let mut down: BTreeSet<usize> = lack.collect();
        let mut all_leave = true;
        for event in self.felt(start_ms, end_ms) {
            all_leave &= matches!(event.fault, Fault::Leave { .. }) || event.fault.pair().is_some();
            down.extend(event.fault.down());
        }
        down.len() >= if all_leave { self.nodes } else { usize::from(self.copies) }
    }
}

#[cfg(test)]
mod tests;
