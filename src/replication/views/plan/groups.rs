//! The groups of the next view (rules 3 and 6): who drops out, and the next step toward the ring.
//!
//! Invariant: the next holders of a slot have every acknowledged write of its last holders, unless
//! its group restarts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_types::Slot;

use super::Facts;
use crate::views::context::Context;
use crate::views::message::Stage;
use crate::views::owners::Owners;
use crate::views::roster::{Departure, Roster, Standing};
use crate::views::view::{Group, GroupId, View};
use crate::{Condition, Epoch, Instance};

pub(super) struct Planner<'a> {
    cx: &'a Context,
    base: &'a View,
    /// The next roster.
    roster: &'a Roster,
    facts: &'a Facts<'a>,
    active: BTreeSet<GroupId>,
    joined: BTreeSet<(GroupId, Instance)>,
    learned: BTreeSet<(GroupId, Instance)>,
    unfit: BTreeSet<(GroupId, Instance)>,
    oversized: BTreeSet<Slot>,
    /// For each node, those with which it cannot be in a group, whichever of the two says so.
    conflicts: BTreeMap<Instance, BTreeSet<Instance>>,
    /// The nodes that can change a group which no voter serves.
    troubled: BTreeSet<Instance>,
    is_ring_settled: bool,
}

/// A group, while it is being changed.
#[derive(Clone)]
struct Draft {
    slots: Arc<[Slot]>,
    holders: Vec<Instance>,
    joiners: Vec<Instance>,
    since: Option<Epoch>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        cx: &'a Context,
        base: &'a View,
        roster: &'a Roster,
        facts: &'a Facts<'a>,
    ) -> Planner<'a> {
        let is_outgrown = |owners: &Owners| roster.active().count() > owners.size();
        let mut planner = Planner {
            cx,
            base,
            roster,
            facts,
            active: BTreeSet::new(),
            joined: BTreeSet::new(),
            learned: BTreeSet::new(),
            unfit: BTreeSet::new(),
            oversized: BTreeSet::new(),
            conflicts: BTreeMap::new(),
            troubled: facts.failed.clone(),
            is_ring_settled: facts.is_settled && !facts.owners.is_some_and(is_outgrown),
        };

        for (node, statement) in facts.statements {
            // A primary accepts learners only while it serves.
            planner
                .active
                .extend(statement.active.iter().chain(&statement.learned));
            planner
                .learned
                .extend(statement.learned.iter().map(|group| (*group, *node)));
            planner
                .unfit
                .extend(statement.unfit.iter().map(|group| (*group, *node)));
            planner
                .joined
                .extend(statement.joined.iter().map(|group| (*group, *node)));
            planner.oversized.extend(&statement.oversized);
            for other in &statement.avoided {
                planner.conflicts.entry(*node).or_default().insert(*other);
                planner.conflicts.entry(*other).or_default().insert(*node);
            }
        }

        let nodes = base
            .roster
            .nodes()
            .iter()
            .map(|(member, _)| member.instance);
        let absent = nodes.filter(|node| !base.roster.is_member(*node) || !roster.is_member(*node));
        planner.troubled.extend(absent);
        planner.troubled.extend(planner.conflicts.keys());
        planner
            .troubled
            .extend(planner.unfit.iter().map(|(_, node)| node));
        planner
    }

    /// Returns the groups that change, and whether one of them does not serve until then, or has only
    /// holders that are about to leave.
    pub(super) fn run(&self) -> (Vec<Arc<Group>>, bool) {
        let mut changed = Vec::new();
        let mut is_urgent = false;
        // The groups that follow the ring, and whether each changes.
        let mut moving = Vec::new();
        // The slots of the groups that must be split, by their holders.
        let mut unsplit = BTreeMap::<&[Instance], Vec<Slot>>::new();

        for group in &self.base.groups {
            let is_active = self.is_active(group);
            if !is_active && !group.nodes.iter().any(|node| self.troubled.contains(node)) {
                continue;
            }

            let promoted = self.promote(group, is_active);
            let mut draft = promoted.clone();
            self.drop_failed(group, &mut draft);
            if !draft.has_nodes_of(&promoted) || self.has_other_members(group) {
                is_urgent = true;
                changed.push(draft);
            } else if let Some(owners) = self.facts.owners.filter(|_| is_active) {
                let is_last_replica = !self.has_staying_holder(group);
                let must_split = self.follow_ring(group, &mut draft, owners);
                if must_split && self.may_split(group) {
                    is_urgent |= is_last_replica;
                    let slots = unsplit.entry(group.holders()).or_default();
                    slots.extend(group.slots.iter());
                } else {
                    let is_changed = !draft.is_same_as(group);
                    is_urgent |= is_changed && is_last_replica;
                    moving.push((draft, is_changed));
                }
            }
        }

        if let Some(owners) = self.facts.owners {
            for (holders, slots) in unsplit {
                let parts = self.split(holders, slots, owners);
                moving.extend(parts.into_iter().map(|part| (part, true)));
            }
            changed.extend(merge(moving, owners));
        }
        let groups = changed
            .into_iter()
            .map(|draft| draft.finish(self.facts.epoch));
        (groups.collect(), is_urgent)
    }

    fn has_staying_holder(&self, group: &Group) -> bool {
        let stays = |node: &Instance| self.roster.standing(*node) == Some(Standing::Active);
        group.holders().iter().any(stays)
    }

    fn is_active(&self, group: &Group) -> bool {
        self.active.contains(&group.id()) || !self.cx.has(Condition::ActiveBeforePlan)
    }

    /// A joiner that has served has every acknowledged write. In an active group, no replica is left
    /// from before a restart.
    fn promote(&self, group: &Group, is_active: bool) -> Draft {
        let has_served = |node: &Instance| is_active || self.joined.contains(&(group.id(), *node));
        let (promoted, joiners): (Vec<Instance>, _) =
            group.joiners().iter().copied().partition(has_served);
        Draft {
            slots: group.slots.clone(),
            holders: [group.holders(), &promoted].concat(),
            joiners,
            since: group.since.filter(|_| !is_active),
        }
    }

    /// A group also changes when one of its nodes loses or regains membership, so that the wait for
    /// its restart begins only then.
    fn has_other_members(&self, group: &Group) -> bool {
        let has_changed =
            |node: &Instance| self.base.roster.is_member(*node) != self.roster.is_member(*node);
        group.nodes.iter().any(has_changed)
    }

    // Failures

    fn drop_failed(&self, group: &Group, draft: &mut Draft) {
        let stays =
            |node: &Instance| self.is_healthy(*node) && !self.unfit.contains(&(group.id(), *node));
        let survivors = Vec::from_iter(draft.holders.iter().copied().filter(stays));
        draft.joiners.retain(stays);

        let has_voter = survivors
            .iter()
            .any(|node| self.facts.present.contains(node));
        if has_voter || !(survivors.is_empty() || self.cx.has(Condition::HoldersContinue)) {
            draft.holders = survivors;
            while let Some(node) = self.worst_in_conflict(draft) {
                draft.holders.retain(|other| *other != node);
                draft.joiners.retain(|other| *other != node);
            }
        } else {
            self.find_successors(group, draft);
        }
    }

    fn is_healthy(&self, node: Instance) -> bool {
        self.roster.is_member(node) && !self.facts.failed.contains(&node)
    }

    fn has_conflict(&self, node: Instance, draft: &Draft) -> bool {
        let others = self.conflicts.get(&node);
        others.is_some_and(|others| {
            draft
                .nodes()
                .any(|other| other != node && others.contains(&other))
        })
    }

    /// Returns which of two nodes drops out if one avoids the other. A holder that has promised
    /// always stays.
    fn worst_in_conflict(&self, draft: &Draft) -> Option<Instance> {
        let avoids_another = |node: &Instance| {
            let statement = self.facts.statements.get(node);
            statement.is_some_and(|own| draft.nodes().any(|other| own.avoided.contains(&other)))
        };
        let candidates = draft.nodes().filter(|node| self.has_conflict(*node, draft));
        candidates.max_by_key(|node| {
            (
                draft.joiners.contains(node),
                !self.facts.present.contains(node),
                self.roster.standing(*node) != Some(Standing::Active),
                self.conflicts[node].len(),
                !avoids_another(node),
            )
        })
    }

    /// Gives a group whose holders have not promised to an heir, or restarts it, if it may.
    fn find_successors(&self, group: &Group, draft: &mut Draft) {
        let heirs = draft
            .holders
            .iter()
            .filter_map(|holder| self.heir_of(*holder));
        let saved = |heir: Instance| {
            let saved = &self.facts.statements[&heir].saved;
            let slots = group.slots.iter();
            slots
                .filter(|slot| saved.binary_search(slot).is_ok())
                .count()
        };
        let fullest = heirs
            .map(|heir| (saved(heir), heir))
            .min_by_key(|(count, _)| Reverse(*count));

        match fullest {
            Some((count, heir)) if count == group.slots.len() => draft.holders = vec![heir],
            Some((1.., heir)) if !self.cx.has(Condition::PartialFileWaits) => {
                draft.holders = vec![heir];
            }
            _ if !self.may_restart(group) => return,
            Some((1.., heir)) => draft.holders = vec![heir],
            _ => {
                let owners = self
                    .facts
                    .owners
                    .map_or(&[][..], |owners| owners.of(group.slots[0]));
                let owners =
                    Vec::from_iter(owners.iter().copied().filter(|node| self.is_healthy(*node)));
                if !owners.iter().any(|node| self.facts.present.contains(node)) {
                    return;
                }
                draft.holders = owners;
                draft.since = Some(self.facts.epoch);
            }
        }
        draft.joiners.clear();
    }

    fn heir_of(&self, holder: Instance) -> Option<Instance> {
        let mut statements = self.facts.statements.iter();
        let (heir, _) = statements.find(|(_, statement)| statement.inherited.contains(&holder))?;
        self.roster.is_member(*heir).then_some(*heir)
    }

    fn may_restart(&self, group: &Group) -> bool {
        let Some(wait) = self.facts.waited.get(&group.id()) else {
            return false;
        };
        let is_given_up = |holder: &Instance| match self.roster.standing(*holder) {
            Some(standing) if standing.is_final() || self.roster.is_replaced(*holder) => true,
            _ if self.facts.loading.contains(holder) => !self.cx.has(Condition::WaitForLoading),
            Some(Standing::Former(Departure::Saved)) if self.roster.awaits_files() => {
                !self.cx.has(Condition::WaitForSaved)
            }
            _ => wait.has_outlasted_repair_delay || !self.cx.has(Condition::WaitForFailed),
        };
        (wait.has_outlasted_leases || !self.cx.has(Condition::RestartOutlastsLeases))
            && group.is_waiting(self.roster)
            && group.holders().iter().all(is_given_up)
    }

    // Planned changes

    /// Moves an active group, whose joiners are promoted, one step toward its owners. Returns `true` if
    /// it must be split first.
    fn follow_ring(&self, group: &Group, draft: &mut Draft, owners: &Owners) -> bool {
        if self.resign(draft) {
            return false;
        }
        let Some(wanted) = owners.shared_by(&draft.slots) else {
            return true;
        };
        let missing = Vec::from_iter(
            wanted
                .iter()
                .copied()
                .filter(|node| !draft.holders.contains(node)),
        );

        if missing.is_empty() {
            if wanted.iter().any(|node| self.facts.present.contains(node)) {
                draft.hand_over(wanted);
            }
        } else if draft.slots.len() > owners.part_slots() || self.has_oversized(draft) {
            return true;
        } else {
            for node in missing {
                let has_learned = self.learned.contains(&(group.id(), node));
                if has_learned && self.is_healthy(node) && !self.has_conflict(node, draft) {
                    draft.joiners.push(node);
                }
            }
        }
        false
    }

    /// Returns whether holders that resign leave the group to one that stays.
    fn resign(&self, draft: &mut Draft) -> bool {
        let stage = |node: &Instance| self.facts.statements.get(node).map(|own| own.stage);
        let holders = draft.holders.iter().copied();
        let others = Vec::from_iter(holders.filter(|node| stage(node) < Some(Stage::Resigning)));

        let stays = |node: &Instance| {
            self.facts.present.contains(node)
                && self.roster.standing(*node) == Some(Standing::Active)
        };
        let is_possible = others.len() < draft.holders.len() && others.iter().any(stays);
        if is_possible {
            draft.hand_over(&others);
        }
        is_possible
    }

    fn has_oversized(&self, draft: &Draft) -> bool {
        draft.slots.len() > 1 && draft.slots.iter().any(|slot| self.oversized.contains(slot))
    }

    /// A split changes no holder, so joiners are promoted by a view of their own. While nodes keep
    /// joining, each of their rings would split the parts of the last again.
    fn may_split(&self, group: &Group) -> bool {
        group.joiners().is_empty() && (self.is_ring_settled || !self.has_staying_holder(group))
    }

    /// Splits the slots of active groups with the same holders by their owners, and those that must be
    /// copied into parts.
    fn split(&self, holders: &[Instance], mut slots: Vec<Slot>, owners: &Owners) -> Vec<Draft> {
        slots.sort_unstable();
        let mut parts = Vec::new();
        for (wanted, slots) in owners.partition(&slots) {
            if wanted.iter().all(|node| holders.contains(node)) {
                parts.push(Draft::at(holders, &slots));
                continue;
            }
            let (large, small): (Vec<Slot>, Vec<Slot>) =
                slots.iter().partition(|slot| self.oversized.contains(slot));
            let chunks = large.chunks(1).chain(small.chunks(owners.part_slots()));
            parts.extend(chunks.map(|slots| Draft::at(holders, slots)));
        }
        parts
    }
}

/// Returns those of the `parts` that change. The ones at the same owners merge once all of those
/// owners' slots have arrived, because each merge stops all of them.
fn merge(parts: Vec<(Draft, bool)>, owners: &Owners) -> Vec<Draft> {
    let mut changed = Vec::new();
    let mut arrived = BTreeMap::<&[Instance], Vec<(Draft, bool)>>::new();
    for (part, is_changed) in parts {
        match owners.shared_by(&part.slots) {
            Some(wanted) if part.holders == wanted && part.joiners.is_empty() => {
                arrived.entry(wanted).or_default().push((part, is_changed));
            }
            _ => changed.extend(is_changed.then_some(part)),
        }
    }

    for (wanted, parts) in arrived {
        let slots = parts
            .iter()
            .flat_map(|(part, _)| part.slots.iter().copied());
        if parts.len() > 1 && slots.clone().count() == owners.count_alike(parts[0].0.slots[0]) {
            let mut slots = Vec::from_iter(slots);
            slots.sort_unstable();
            changed.push(Draft::at(wanted, &slots));
        } else {
            let parts = parts.into_iter().filter(|(_, is_changed)| *is_changed);
            changed.extend(parts.map(|(part, _)| part));
        }
    }
    changed
}

impl Draft {
    /// Returns a group of `slots` that have been active at `holders`.
    fn at(holders: &[Instance], slots: &[Slot]) -> Draft {
        Draft {
            slots: slots.into(),
            holders: holders.into(),
            joiners: Vec::new(),
            since: None,
        }
    }

    fn nodes(&self) -> impl Iterator<Item = Instance> {
        self.holders.iter().chain(&self.joiners).copied()
    }

    /// Keeps only some of the holders. A primary first becomes a follower, because only a node that
    /// stays in its group learns what has become of its last records.
    fn hand_over(&mut self, holders: &[Instance]) {
        let primary = Some(self.holders[0]).filter(|node| !holders.contains(node));
        self.holders = holders.iter().copied().chain(primary).collect();
    }

    fn has_nodes_of(&self, other: &Draft) -> bool {
        self.holders == other.holders && self.joiners == other.joiners
    }

    fn is_same_as(&self, group: &Group) -> bool {
        self.slots.len() == group.slots.len()
            && self.holders == group.holders()
            && self.joiners == group.joiners()
    }

    fn finish(self, epoch: Epoch) -> Arc<Group> {
        Arc::new(Group {
            epoch,
            nodes: self.nodes().collect(),
            holders: self.holders.len(),
            slots: self.slots,
            since: self.since,
        })
    }
}
