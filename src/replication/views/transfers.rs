//! Which groups this node copies as a learner, and when (rule 3).
//!
//! Invariant: at most [`Config::batch_slots`](crate::Config::batch_slots) transfers are incomplete.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use super::context::Context;
use super::message::Memory;
use super::owners::Owners;
use super::peer::Peer;
use super::peers::Peers;
use super::roster::{Roster, Standing};
use super::view::{Group, GroupId, View};
use crate::local::Command;
use crate::{Epoch, Instance};

#[derive(Clone, Debug, Hash)]
pub(super) struct Transfers {
    /// The groups that this node should join, and that are small enough to move.
    wanted: BTreeMap<GroupId, Part>,
    /// The group of each slot that is being copied.
    running: BTreeMap<Slot, GroupId>,
    /// The slots that this node owns only because the ring has shrunk. Their transfers are *repairs*.
    inherited: BTreeSet<Slot>,
    /// The slots with a key that has not fit. They move alone, and last.
    oversized: BTreeSet<Slot>,
    pub(super) memory: Memory,
    /// Until then, a node that has gone may be restarting, so it is too early to evict for its
    /// slots.
    pub(super) repair_at: UptimeMs,
}

#[derive(Clone, Debug, Hash)]
struct Part {
    group: Arc<Group>,
    complete: BTreeSet<Slot>,
    /// The number of its holders that are not about to go.
    staying: usize,
    is_repair: bool,
}

impl Transfers {
    pub(super) fn new() -> Transfers {
        Transfers {
            wanted: BTreeMap::new(),
            running: BTreeMap::new(),
            inherited: BTreeSet::new(),
            oversized: BTreeSet::new(),
            memory: Memory::Free,
            repair_at: UptimeMs::default(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.wanted.is_empty()
    }

    pub(super) fn learned(&self) -> impl Iterator<Item = GroupId> {
        let parts = self.wanted.iter();
        parts.filter_map(|(id, part)| part.is_complete().then_some(*id))
    }

    pub(super) fn oversized(&self) -> impl Iterator<Item = Slot> {
        self.oversized.iter().copied()
    }

    /// Returns whether an oversized slot holds up the others of its group.
    pub(super) fn needs_split(&self) -> bool {
        let mut groups = self.wanted.values().map(|part| &part.group.slots);
        groups
            .any(|slots| slots.len() > 1 && slots.iter().any(|slot| self.oversized.contains(slot)))
    }

    /// Returns the nodes of the groups that this node should join.
    pub(super) fn sources(&self) -> BTreeSet<Instance> {
        let parts = self.wanted.values();
        parts
            .flat_map(|part| part.group.nodes.iter().copied())
            .collect()
    }

    /// Returns the number of slots that this node does not copy now, for lack of memory.
    pub(super) fn waiting_slots(&self, cx: &Context) -> usize {
        self.count_slots(|part| !self.has_room(cx, part))
    }

    /// Returns the number of slots that it never copies while it has this `memory`.
    pub(super) fn stopped_slots(&self, memory: Memory) -> usize {
        self.count_slots(|part| !part.fits(memory))
    }

    pub(super) fn follow_ring(&mut self, cx: &Context, old: &Owners, new: &Owners) {
        let owns = |owners: &Owners, slot: Slot| owners.of(slot).contains(&cx.me());
        self.inherited.retain(|slot| owns(new, *slot));

        match new.size().cmp(&old.size()) {
            Ordering::Less => {
                self.repair_at = cx.now + cx.settings.config.repair_delay_ms;
                let slots = Slot::all().take(cx.settings.config.slots);
                self.inherited
                    .extend(slots.filter(|slot| owns(new, *slot) && !owns(old, *slot)));
            }
            Ordering::Greater => self.repair_at = cx.now,
            Ordering::Equal => {}
        }
    }

    /// Follows a view. The slots that this node now `holds` keep their replicas.
    pub(super) fn install(
        &mut self,
        cx: &mut Context,
        view: &View,
        owners: &Owners,
        holds: impl Fn(Slot) -> bool,
    ) {
        let me = cx.me();
        let is_wanted = |group: &&Arc<Group>| {
            owners.of(group.slots[0]).contains(&me)
                && !group.nodes.contains(&me)
                && group.joiners().is_empty()
                && group.slots.len() <= owners.part_slots()
                && owners.shared_by(&group.slots).is_some()
                && !group.is_waiting(&view.roster)
        };

        let mut old = std::mem::take(&mut self.wanted);
        for group in view.groups.iter().filter(is_wanted) {
            let part = Part {
                group: group.clone(),
                complete: old
                    .remove(&group.id())
                    .map(|part| part.complete)
                    .unwrap_or_default(),
                staying: count_staying(group, &view.roster),
                is_repair: group.slots.iter().any(|slot| self.inherited.contains(slot)),
            };
            self.wanted.insert(group.id(), part);
        }

        let ended = self
            .running
            .extract_if(.., |_, group| old.contains_key(group));
        let complete = old.values().flat_map(|part| part.complete.iter().copied());
        for slot in ended
            .map(|(slot, _)| slot)
            .chain(complete)
            .filter(|slot| !holds(*slot))
        {
            cx.command(slot, Command::StopLearning);
        }
        self.inherited.retain(|slot| !holds(*slot));
        self.oversized
            .retain(|slot| !holds(*slot) && owners.of(*slot).contains(&me));
    }

    pub(super) fn postpone(&mut self, slot: Slot) {
        self.oversized.insert(slot);
    }

    /// Notes that a slot is copied. The next tick starts another.
    pub(super) fn complete(&mut self, cx: &mut Context, slot: Slot, epoch: Epoch) {
        if let Some(group) = self.running.get(&slot).filter(|group| group.0 == epoch)
            && let Some(part) = self.wanted.get_mut(group)
        {
            self.running.remove(&slot);
            part.complete.insert(slot);
            // One tick for every few slots keeps most of the batch busy.
            if part.is_complete() || self.running.len() <= cx.settings.config.batch_slots / 2 {
                cx.tick_soon();
            }
        }
    }

    /// Stops the transfers that cannot go on, and starts others, the groups most at risk first.
    pub(super) fn tick(&mut self, cx: &mut Context, peers: &Peers) {
        let is_reachable = |node: &Instance| {
            !peers
                .get(*node)
                .is_some_and(|peer: &Peer| peer.is_silent() || peer.is_avoided(cx))
        };
        let mut open = Vec::new();
        let mut stopped = Vec::new();
        for (id, part) in &self.wanted {
            if !part.group.nodes.iter().all(is_reachable) {
                stopped.push((*id, true));
            } else if !self.has_room(cx, part) {
                stopped.push((*id, false));
            } else if !part.is_complete() {
                let is_oversized = self.oversized.contains(&part.group.slots[0]);
                open.push((is_oversized, part.staying, part.complete.is_empty(), *id));
            }
        }

        for (id, is_cut_off) in stopped {
            self.stop(cx, id, is_cut_off);
        }
        open.sort_unstable();
        for (is_oversized, .., id) in open {
            let is_alone = || {
                self.running
                    .keys()
                    .all(|slot| self.oversized.contains(slot))
            };
            if !is_oversized || is_alone() {
                self.start(cx, id);
            }
        }
    }

    fn start(&mut self, cx: &mut Context, id: GroupId) {
        let Part {
            group, complete, ..
        } = &self.wanted[&id];
        for slot in group.slots.iter() {
            if self.running.len() >= cx.settings.config.batch_slots {
                return;
            }
            if !complete.contains(slot) && self.running.insert(*slot, id).is_none() {
                cx.command(*slot, Command::Learn(group.row()));
            }
        }
    }

    /// The complete slots stay, unless their primary may have dropped this learner.
    fn stop(&mut self, cx: &mut Context, id: GroupId, is_cut_off: bool) {
        let part = self
            .wanted
            .get_mut(&id)
            .expect("the group should be wanted");
        for slot in part.group.slots.iter() {
            if self.running.remove(slot).is_some() || (is_cut_off && part.complete.remove(slot)) {
                cx.command(*slot, Command::StopLearning);
            }
        }
    }

    fn has_room(&self, cx: &Context, part: &Part) -> bool {
        let is_due = self.memory == Memory::Free || cx.now >= self.repair_at || part.staying == 0;
        is_due && part.fits(self.memory)
    }

    fn count_slots(&self, is_counted: impl Fn(&Part) -> bool) -> usize {
        let parts = self
            .wanted
            .values()
            .filter(|part| !part.is_complete() && is_counted(part));
        parts.map(|part| part.group.slots.len()).sum()
    }
}

impl Part {
    fn is_complete(&self) -> bool {
        self.complete.len() == self.group.slots.len()
    }

    /// Returns whether it may take that `memory`. A repair leaves room for writes, unless all holders
    /// are about to go. A node that starts, or gets its own slots back, does not, so that a full
    /// cluster can be upgraded.
    fn fits(&self, memory: Memory) -> bool {
        match memory {
            Memory::Free | Memory::Evicting => true,
            Memory::Tight => !self.is_repair || self.staying == 0,
            Memory::Exhausted => false,
        }
    }
}

fn count_staying(group: &Group, roster: &Roster) -> usize {
    let holders = group.holders().iter();
    holders
        .filter(|node| roster.standing(**node) == Some(Standing::Active))
        .count()
}
