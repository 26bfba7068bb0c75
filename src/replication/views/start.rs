//! One node's part in the start of a changed group (rules 3 and 4). Every node reports its positions
//! to all others, and the holder with a slot's longest log sends what they lack.
//!
//! Invariant: a node says that it has started only once it has that log in every slot, and no node
//! that the group has dropped can still use its lease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use super::context::Context;
use super::message::Message;
use super::peers::Peers;
use super::view::Group;
use crate::local::{Command, Plan, Summary};
use crate::timing::{HEARTBEAT_MS, SILENCE_MS};
use crate::{Condition, Epoch, Instance, Position};

#[derive(Clone, Debug, Hash)]
pub(super) struct Start {
    pub(super) group: Arc<Group>,
    /// The leases that must end first.
    pub(super) leases: BTreeSet<OldLease>,
    /// Whether this node has served its slots, so that it has every acknowledged write.
    pub(super) has_served: bool,
    /// The replicas of this node that have stopped.
    stopped: BTreeMap<Slot, Arc<Summary>>,
    reports: BTreeMap<Instance, Arc<[Position]>>,
    /// The slots that this node has started since its report.
    started_slots: BTreeSet<Slot>,
    started: BTreeSet<Instance>,
    /// Whether this node lacks a replica, or has one that the longest log does not continue.
    pub(super) is_unfit: bool,
    /// When this node has last sent its report or logs to each other.
    sent_at: BTreeMap<Instance, UptimeMs>,
    /// When the nodes that hold up the start lag, on the clock [`Context::running`].
    overdue_at: UptimeMs,
}

/// This node's last lease to a node that a view has dropped from one of its groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct OldLease {
    pub(super) holder: Instance,
    /// The view.
    pub(super) dropped_in: Epoch,
    pub(super) until: UptimeMs,
}

impl Start {
    pub(super) fn new(
        cx: &Context,
        group: Arc<Group>,
        leases: BTreeSet<OldLease>,
        has_served: bool,
    ) -> Start {
        Start {
            group,
            leases,
            has_served,
            stopped: BTreeMap::new(),
            reports: BTreeMap::new(),
            started_slots: BTreeSet::new(),
            started: BTreeSet::new(),
            is_unfit: false,
            sent_at: BTreeMap::new(),
            overdue_at: overdue_at(cx),
        }
    }

    pub(super) fn on_stopped(&mut self, cx: &mut Context, slot: Slot, replica: Arc<Summary>) {
        self.stopped.insert(slot, replica);
        if self.stopped.len() < self.group.slots.len() {
            return;
        }
        let positions = self.stopped.values().map(|replica| replica.position);
        let positions = Arc::<[Position]>::from_iter(positions);
        for node in self.group.others(cx.me()) {
            cx.send(node, Message::Report(self.group.id(), positions.clone()));
            self.sent_at.insert(node, cx.now);
        }
        self.on_report(cx, cx.me(), positions);
    }

    pub(super) fn on_report(
        &mut self,
        cx: &mut Context,
        from: Instance,
        positions: Arc<[Position]>,
    ) {
        if self.started.contains(&cx.me()) {
            cx.send(from, Message::Started(self.group.id()));
        }
        let is_valid =
            self.group.nodes.contains(&from) && positions.len() == self.group.slots.len();
        if is_valid && self.reports.insert(from, positions).is_none() && self.has_all_reports() {
            for node in self.group.nodes.iter() {
                self.send_logs(cx, *node);
            }
            self.sent_at.values_mut().for_each(|time| *time = cx.now);
        }
    }

    /// Returns whether that was the last slot.
    pub(super) fn on_slot_started(&mut self, cx: &Context, slot: Slot) -> bool {
        // A replica that is created empty says so too, before it stops.
        self.reports.contains_key(&cx.me())
            && self.started_slots.insert(slot)
            && self.started_slots.len() == self.group.slots.len()
    }

    pub(super) fn on_started(&mut self, from: Instance) {
        self.started.insert(from);
    }

    /// Takes the steps that are due, and returns whether the group is active.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        peers: &Peers,
        is_dead: impl Fn(Instance) -> bool,
    ) -> bool {
        self.leases.retain(|lease| {
            let installed = peers.get(lease.holder).map(|peer| peer.installed(cx));
            !(installed >= Some(lease.dropped_in)
                || is_dead(lease.holder)
                || cx.has_reached(lease.until))
        });

        let is_ready = self.started_slots.len() == self.group.slots.len()
            && (self.leases.is_empty() || !cx.has(Condition::StartOutlastsLeases));
        if is_ready && self.started.insert(cx.me()) {
            for node in self.group.others(cx.me()) {
                cx.send(node, Message::Started(self.group.id()));
            }
        }
        is_ready && (self.unstarted().next().is_none() || !cx.has(Condition::AllStart))
    }

    /// Repeats this node's messages to the nodes that have not started. Until one has echoed a later
    /// heartbeat, they may only be queued, and repeating them would lengthen the queue.
    pub(super) fn retransmit(&mut self, cx: &mut Context, peers: &Peers) {
        let Some(positions) = self.reports.get(&cx.me()) else {
            return;
        };
        let period_ms = cx.multiplier.period_ms(HEARTBEAT_MS);
        let has_lost = |node: &Instance| {
            let (Some(sent_at), Some(peer)) = (self.sent_at.get(node), peers.get(*node)) else {
                return false;
            };
            cx.now >= *sent_at + period_ms && peer.has_echoed(*sent_at)
        };
        for node in Vec::from_iter(self.unstarted().filter(has_lost)) {
            cx.send(node, Message::Report(self.group.id(), positions.clone()));
            if self.has_all_reports() {
                self.send_logs(cx, node);
            }
            self.sent_at.insert(node, cx.now);
        }
    }

    /// Returns the other nodes that have held up the start for too long.
    pub(super) fn take_laggards(&mut self, cx: &Context) -> Vec<Instance> {
        if cx.running < self.overdue_at || !self.reports.contains_key(&cx.me()) {
            return Vec::new();
        }
        self.overdue_at = overdue_at(cx);
        let is_late = |node: &Instance| self.has_all_reports() || !self.reports.contains_key(node);
        let others = self.unstarted().filter(|node| *node != cx.me());
        others.filter(is_late).collect()
    }

    fn has_all_reports(&self) -> bool {
        self.reports.len() == self.group.nodes.len()
    }

    fn unstarted(&self) -> impl Iterator<Item = Instance> {
        let nodes = self.group.nodes.iter().copied();
        nodes.filter(|node| !self.started.contains(node))
    }

    /// Starts the slots of `to` for which this node is responsible. A holder that already has the
    /// longest log is responsible for itself, so most slots need no message.
    fn send_logs(&self, cx: &mut Context, to: Instance) {
        for (index, (slot, replica)) in self.stopped.iter().enumerate() {
            let position = |node: Instance| self.reports[&node][index];
            let best = self.longest(cx, index);
            let has_log = self.group.holders().contains(&to) && position(to) == position(best);
            let source = if has_log { to } else { best };

            if source == cx.me() {
                let plan = Plan::continuing(self.group.row(), replica);
                // A joiner follows its old primary until that stops, so it may have moved on.
                let after = replica.backlog_from(position(to));
                cx.command(*slot, Command::Start(Arc::new(plan), to, after));
            }
        }
    }

    /// Returns the first holder that has the longest log of the group's slot number `index`.
    fn longest(&self, cx: &Context, index: usize) -> Instance {
        let holders = self.group.holders();
        let longest = holders
            .iter()
            .rev()
            .max_by_key(|node| self.reports[node][index].sequence);
        *longest
            .filter(|_| cx.has(Condition::LongestLog))
            .unwrap_or(&holders[0])
    }
}

/// A healthy node may first have to wait for a lease.
fn overdue_at(cx: &Context) -> UptimeMs {
    cx.running + cx.timeout_ms(SILENCE_MS) + cx.timeout_ms(cx.settings.config.lag_ms)
}
