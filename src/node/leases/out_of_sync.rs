//! Tracks the slots in which other members may be missing writes.
//!
//! If a member may be missing a record that this node holds, this node marks the record's slot as *out of
//! sync* for that member (the term is from DRBD). This node then pushes the slot's records to the member.
//!
//! Invariant: a slot stays marked until one of these happens:
//! - The member acknowledges every record that was in the slot when the push started.
//! - The member stops owning the slot.

use std::collections::BTreeMap;

use crate::ring::Ring;
use crate::types::{NodeId, Slot, SlotSet};

/// For each member, the slots in which it may be missing writes.
#[derive(Debug, Default)]
pub(crate) struct OutOfSync {
    members: BTreeMap<NodeId, Pending>,
    orphaned: SlotSet,
}

/// The slots in which one member may be missing writes.
#[derive(Debug, Default)]
struct Pending {
    slots: SlotSet,
    /// The slots passed to `mark_all` since the latest push started. That push may not include their newest
    /// writes, so they need another push.
    marked: SlotSet,
    /// The subset of `slots` in which the member may hold outdated values, because it may have missed writes.
    /// In the remaining slots it can only be missing keys, for example because it has just become an owner.
    missed: SlotSet,
}

impl OutOfSync {
    /// Records that `member` may be missing writes in `slot`.
    pub(crate) fn mark(&mut self, slot: Slot, member: &NodeId) {
        self.mark_all(&SlotSet::from_iter([slot]), member);
    }

    /// Records that `member` may be missing writes in `slots`.
    pub(crate) fn mark_all(&mut self, slots: &SlotSet, member: &NodeId) {
        if !slots.is_empty() {
            let pending = self.members.entry(member.clone()).or_default();
            pending.slots.add(slots);
            pending.marked.add(slots);
        }
    }

    /// Records that `member` may hold outdated values in `slots`, because it may have missed writes. If the
    /// member can only be missing keys, use `mark_all` instead.
    pub(crate) fn mark_missed(&mut self, slots: &SlotSet, member: &NodeId) {
        self.mark_all(slots, member);
        if let Some(pending) = self.members.get_mut(member) {
            pending.missed.add(slots);
        }
    }

    /// Returns the slots in which the member's records may be stale because of missed writes; see
    /// [`OutOfSync::mark_missed`].
    pub(crate) fn missed(&self, member: &NodeId) -> SlotSet {
        self.members.get(member).map_or_else(SlotSet::empty, |pending| pending.missed.clone())
    }

    /// Records that every other member may be missing writes in all the slots that the member owns.
    pub(crate) fn mark_everything(&mut self, me: &NodeId, ring: &Ring) {
        for (member, share) in ring.slots_by_member().iter().filter(|(member, _)| **member != me) {
            self.mark_all(share, member);
        }
    }

    /// Updates the slots that this node must push to other members after a ring change:
    /// - A slot that this node owns in `new` goes only to the members that just became its owners.
    /// - A slot that this node does not own in `new` goes to all of its owners. So does a slot whose primary
    ///   has left the ring, because its last commit may have reached only some of the other owners.
    /// - A pending push is canceled if the recipient no longer owns the slot.
    pub(crate) fn change_ring(&mut self, me: &NodeId, old: &Ring, new: &Ring) {
        let (mut shares, former) = (new.slots_by_member(), old.slots_by_member());
        self.orphaned = SlotSet::full();
        for (member, share) in &shares {
            let mut kept = former.get(member).map(|former| former.intersection(share)).unwrap_or_default();
            kept.subtract(&self.of(member));
            self.orphaned.subtract(&kept);
        }
        self.members.retain(|member, pending| {
            pending.slots =
                shares.get(member).map(|share| pending.slots.intersection(share)).unwrap_or_default();
            pending.missed = pending.missed.intersection(&pending.slots);
            !pending.slots.is_empty()
        });
        let mut mine = shares.remove(me).unwrap_or_default();
        mine.retain(|slot| old.primary(slot).is_none_or(|primary| new.has_member(primary)));
        for (member, mut share) in shares {
            if let Some(former) = former.get(member) {
                share.subtract(&former.intersection(&mine));
            }
            self.mark_all(&share, member);
        }
    }

    /// Returns the slots in which the last ring change kept no owner that was in sync. Former owners may have the
    /// only replicas of their records.
    ///
    /// With one replica, this is every slot that moved. With more, a ring replaces all owners of a few slots to stay
    /// balanced.
    pub(crate) fn orphaned(&self) -> &SlotSet {
        &self.orphaned
    }

    /// Returns the nodes that may be missing writes in `slots`, each with its affected slots. Skips `member`,
    /// and any node for which `is_away` returns `false`.
    pub(crate) fn of_others(
        &self,
        member: &NodeId,
        slots: &SlotSet,
        is_away: impl Fn(&NodeId) -> bool,
    ) -> Vec<(NodeId, SlotSet)> {
        let away = self.members.iter().filter(|(other, _)| *other != member && is_away(other));
        let found = away.map(|(other, pending)| (other.clone(), pending.slots.intersection(slots)));
        found.filter(|(_, slots)| !slots.is_empty()).collect()
    }

    /// Returns the slots in which `member` may be missing writes.
    pub(crate) fn of(&self, member: &NodeId) -> SlotSet {
        self.members.get(member).map_or_else(SlotSet::empty, |pending| pending.slots.clone())
    }

    /// Returns the slots in which at least one member may be missing writes.
    pub(crate) fn slots(&self) -> SlotSet {
        let mut slots = SlotSet::empty();
        self.members.values().for_each(|pending| slots.add(&pending.slots));
        slots
    }

    /// Returns the members that may be missing writes.
    pub(crate) fn members(&self) -> impl Iterator<Item = &NodeId> {
        self.members.keys()
    }

    /// Records that this node is starting to push records to `member`, and returns the slots to push.
    pub(crate) fn start_push(&mut self, member: &NodeId) -> SlotSet {
        if let Some(pending) = self.members.get_mut(member) {
            pending.marked = SlotSet::empty();
        }
        self.of(member)
    }

    /// Removes `slots` from the pending slots of `member`, which has acknowledged the pushed records. A slot
    /// that was marked again after `start_push` stays pending, because the push may not include its newest
    /// writes.
    pub(crate) fn acknowledge(&mut self, member: &NodeId, slots: &SlotSet) {
        if let Some(pending) = self.members.get_mut(member) {
            let mut done = slots.clone();
            done.subtract(&pending.marked);
            pending.slots.subtract(&done);
            pending.missed.subtract(&done);
        }
        self.members.retain(|_, pending| !pending.slots.is_empty());
    }

    /// Records that `member` no longer holds outdated values in `slots`. It may still lack some keys
    /// entirely, so the slots need another push.
    pub(crate) fn acknowledge_missed(&mut self, member: &NodeId, slots: &SlotSet) {
        if let Some(pending) = self.members.get_mut(member) {
            let mut done = slots.clone();
            done.subtract(&pending.marked);
            pending.missed.subtract(&done);
        }
    }

    /// Returns `true` if no member needs records from this node.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}
