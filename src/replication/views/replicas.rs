//! This node's replicas (rule 3): it stops those whose groups change, and serves those that start.
//!
//! Invariant: a node serves a slot only in the group that its installed view has for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_types::Slot;

use super::context::Context;
use super::peers::Peers;
use super::start::{OldLease, Start};
use super::view::{Group, GroupId, View};
use crate::local::{Command, Plan, Summary};
use crate::{Condition, Epoch, Instance, Position, Update};

#[derive(Clone, Debug, Hash)]
pub(super) struct Replicas {
    /// For each slot of which the shard has a replica, the last group that has had it.
    held: Vec<Option<Arc<Group>>>,
    /// Those of the slots that are from a file, and whose groups still name the process that saved it.
    saved: BTreeSet<Slot>,
    active: BTreeMap<GroupId, Arc<Group>>,
    starts: BTreeMap<GroupId, Start>,
    /// The reports for views that this node has not installed yet.
    early: BTreeMap<(GroupId, Instance), Arc<[Position]>>,
}

impl Replicas {
    pub(super) fn new(slots: usize) -> Replicas {
        Replicas {
            held: vec![None; slots],
            saved: BTreeSet::new(),
            active: BTreeMap::new(),
            starts: BTreeMap::new(),
            early: BTreeMap::new(),
        }
    }

    /// Takes over the replicas of a file, which are in the given epochs. `view` is the file's.
    pub(super) fn inherit(&mut self, cx: &mut Context, view: &View, saved: &BTreeMap<Slot, Epoch>) {
        for group in &view.groups {
            for (slot, epoch) in group
                .slots
                .iter()
                .filter_map(|slot| saved.get_key_value(slot))
            {
                // The shard may have stopped before it has replaced its replica.
                if Some(*epoch) < group.since {
                    cx.command(*slot, Command::Retire(group.epoch));
                } else {
                    self.held[slot.index()] = Some(group.clone());
                    self.saved.insert(*slot);
                }
            }
        }
    }

    pub(super) fn holds(&self, slot: Slot) -> bool {
        self.held[slot.index()].is_some()
    }

    pub(super) fn saved(&self) -> impl Iterator<Item = Slot> {
        self.saved.iter().copied()
    }

    pub(super) fn active(&self) -> impl Iterator<Item = GroupId> {
        self.active.keys().copied()
    }

    /// Returns the groups in which this node is still a joiner, because they have changed before any
    /// proposer knew that they were active.
    pub(super) fn joined(&self, me: Instance) -> impl Iterator<Item = GroupId> {
        let starts = self.starts.iter();
        starts.filter_map(move |(id, start)| {
            (start.has_served && start.group.joiners().contains(&me)).then_some(*id)
        })
    }

    pub(super) fn unfit(&self) -> impl Iterator<Item = GroupId> {
        let starts = self.starts.iter();
        starts.filter_map(|(id, start)| start.is_unfit.then_some(*id))
    }

    pub(super) fn is_starting(&self) -> bool {
        !self.starts.is_empty()
    }

    /// Returns the other nodes of this node's groups.
    pub(super) fn partners(&self, me: Instance) -> BTreeSet<Instance> {
        self.groups().flat_map(|group| group.others(me)).collect()
    }

    /// Follows a view whose `changed` groups the last one did not have. This node votes under `names`.
    /// Returns the nodes that wait to hear of that: those of its old and new groups.
    pub(super) fn install(
        &mut self,
        cx: &mut Context,
        peers: &Peers,
        view: &View,
        changed: &[&Arc<Group>],
        names: &[Instance],
    ) -> BTreeSet<Instance> {
        let me = cx.me();
        let ended = self.groups().filter(|group| !view.has(group.id()));
        let mut affected = BTreeSet::from_iter(ended.flat_map(|group| group.others(me)));

        for group in changed {
            if group.nodes.contains(&me) {
                affected.extend(group.others(me));
                let leases = self.old_leases(cx, peers, view, group);
                let has_served = group.slots.iter().all(|slot| self.has_served(*slot));
                let start = Start::new(cx, Arc::clone(group), leases, has_served);
                self.starts.insert(group.id(), start);
            }
            for slot in group.slots.iter() {
                self.stop(cx, view, group, *slot, names);
            }
        }
        self.active.retain(|id, _| view.has(*id));
        self.starts.retain(|id, _| view.has(*id));

        let due = self
            .early
            .extract_if(.., |(group, _), _| group.0 <= view.epoch());
        for ((group, from), positions) in Vec::from_iter(due) {
            self.on_report(cx, from, group, positions);
        }
        affected
    }

    pub(super) fn on_stopped(
        &mut self,
        cx: &mut Context,
        slot: Slot,
        epoch: Epoch,
        replica: Option<Arc<Summary>>,
    ) {
        match (self.start_of(slot, epoch), replica) {
            (Some(start), Some(replica)) => start.on_stopped(cx, slot, replica),
            (Some(_), None) => self.on_not_started(cx, slot, epoch),
            (None, _) => {}
        }
    }

    pub(super) fn on_slot_started(&mut self, cx: &mut Context, slot: Slot, epoch: Epoch) {
        if self
            .start_of(slot, epoch)
            .is_some_and(|start| start.on_slot_started(cx, slot))
        {
            cx.tick_soon();
        }
    }

    pub(super) fn on_not_started(&mut self, cx: &mut Context, slot: Slot, epoch: Epoch) {
        if let Some(start) = self.start_of(slot, epoch) {
            start.is_unfit = true;
            cx.tick_soon();
        }
    }

    pub(super) fn on_report(
        &mut self,
        cx: &mut Context,
        from: Instance,
        group: GroupId,
        positions: Arc<[Position]>,
    ) {
        if let Some(start) = self.starts.get_mut(&group) {
            start.on_report(cx, from, positions);
        } else if self.active.contains_key(&group) {
            cx.send(from, super::Message::Started(group));
        } else if group.0 > cx.state.installed && self.early.len() < self.held.len() {
            self.early.insert((group, from), positions);
        }
    }

    pub(super) fn on_started(&mut self, cx: &mut Context, from: Instance, group: GroupId) {
        if let Some(start) = self.starts.get_mut(&group) {
            start.on_started(from);
            cx.tick_soon();
        }
    }

    /// Advances the starts, and serves the groups that all of their nodes have started.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        peers: &mut Peers,
        is_dead: impl Fn(Instance) -> bool,
    ) {
        let started = self
            .starts
            .extract_if(.., |_, start| start.advance(cx, peers, &is_dead));
        for (id, Start { group, .. }) in Vec::from_iter(started) {
            for slot in group.slots.iter() {
                cx.command(*slot, Command::Activate);
                cx.publish(Update::Serving(*slot, true));
            }
            self.active.insert(id, group);
        }

        for start in self.starts.values_mut() {
            start.retransmit(cx, peers);
            for node in start.take_laggards(cx) {
                peers.avoid(cx, node);
            }
        }
    }

    fn groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        let starting = self.starts.values().map(|start| &start.group);
        self.active.values().chain(starting)
    }

    fn has_served(&self, slot: Slot) -> bool {
        self.held[slot.index()].as_ref().is_some_and(|group| {
            let start = self.starts.get(&group.id());
            self.active.contains_key(&group.id()) || start.is_some_and(|start| start.has_served)
        })
    }

    fn start_of(&mut self, slot: Slot, epoch: Epoch) -> Option<&mut Start> {
        let group = self.held[slot.index()].as_ref()?;
        self.starts
            .get_mut(&group.id())
            .filter(|_| group.epoch == epoch)
    }

    /// Returns this node's leases that must end before `group` starts: those to the nodes that it
    /// drops, and those for which its slots were still waiting.
    fn old_leases(
        &self,
        cx: &Context,
        peers: &Peers,
        view: &View,
        group: &Group,
    ) -> BTreeSet<OldLease> {
        let held = group
            .slots
            .iter()
            .filter_map(|slot| self.held[slot.index()].as_ref());
        let old = BTreeMap::from_iter(held.map(|old| (old.id(), old)));

        let mut leases = BTreeSet::new();
        for (id, old) in old {
            leases.extend(self.starts.get(&id).iter().flat_map(|start| &start.leases));
            let dropped = old
                .others(cx.me())
                .filter(|node| !group.nodes.contains(node));
            leases.extend(dropped.filter_map(|holder| {
                Some(OldLease {
                    holder,
                    dropped_in: view.epoch(),
                    until: peers.get(holder)?.granted_until(),
                })
            }));
        }
        leases
    }

    /// Moves a slot to its next `group`.
    fn stop(
        &mut self,
        cx: &mut Context,
        view: &View,
        group: &Arc<Group>,
        slot: Slot,
        names: &[Instance],
    ) {
        let me = cx.me();
        let old = &mut self.held[slot.index()];
        if !cx.has(Condition::InstallFences) && old.is_some() && !group.nodes.contains(&me) {
            return;
        }
        if old.is_some() {
            cx.publish(Update::Serving(slot, false));
        }
        cx.publish(Update::Row(slot, group.row()));

        if group.nodes.contains(&me) {
            let is_void = match old.replace(group.clone()) {
                Some(old) => Some(old.epoch) < group.since && cx.has(Condition::RestartEmpties),
                None => true,
            };
            if is_void && group.holders().contains(&me) {
                let is_heir = names.len() > 1 && group.nodes.len() == 1;
                create_empty(
                    cx,
                    group,
                    slot,
                    is_heir || group.since != Some(view.cluster().epoch),
                );
            }
            self.saved.remove(&slot);
            cx.command(slot, Command::Fence(group.epoch));
        } else if !group.nodes.iter().any(|node| names.contains(node)) && old.take().is_some() {
            self.saved.remove(&slot);
            cx.command(slot, Command::Retire(group.epoch));
        }
    }
}

/// Creates the replica of a holder that has none. The holders of a restarted group all create the
/// same, whichever of its views they install first. A sole holder can also be an heir whose file
/// lacks the slot.
fn create_empty(cx: &mut Context, group: &Group, slot: Slot, is_loss: bool) {
    let mut row = group.row();
    row.epoch = group
        .since
        .filter(|_| group.nodes.len() > 1)
        .unwrap_or(group.epoch);
    let plan = Plan::empty(row, is_loss);
    cx.command(
        slot,
        Command::Start(Arc::new(plan), cx.me(), Position::default()),
    );
}
