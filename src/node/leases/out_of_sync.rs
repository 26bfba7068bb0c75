//! Tracks the slots in which other members may be missing writes.
//!
//! If a member may be missing a record that this node holds, the record's slot is marked as *out of sync* for
//! that member (the term is from DRBD). This node then pushes the slot's records to the member.
//!
//! Invariant: a mark is cleared in only two cases:
//! - The member has acknowledged every record that was in the slot when the push started.
//! - The member no longer owns the slot.

use std::collections::BTreeMap;

use crate::ring::Ring;
use crate::types::{NodeId, Slot, SlotSet};

/// For each member, the slots in which it may be missing writes.
#[derive(Debug, Default)]
pub(crate) struct OutOfSync {
    members: BTreeMap<NodeId, Pending>,
}

/// The out-of-sync slots of one member.
#[derive(Debug, Default)]
struct Pending {
    slots: SlotSet,
    /// The slots that were marked after the latest sync to the member started. That sync may not include
    /// their new writes, so its acknowledgement does not clear them.
    marked: SlotSet,
    /// The subset of `slots` in which the member may have missed writes that this node applied, so its
    /// records may be stale. In the rest of `slots`, it may only lack records, for example as a new owner.
    missed: SlotSet,
}

impl OutOfSync {
    /// Marks `slot` as out of sync for `member`.
    pub(crate) fn mark(&mut self, slot: Slot, member: &NodeId) {
        self.mark_all(&SlotSet::from_iter([slot]), member);
    }

    /// Marks `slots` as out of sync for `member`.
    pub(crate) fn mark_all(&mut self, slots: &SlotSet, member: &NodeId) {
        if !slots.is_empty() {
            let pending = self.members.entry(member.clone()).or_default();
            pending.slots.add(slots);
            pending.marked.add(slots);
        }
    }

    /// Marks `slots` as out of sync for `member`, because it may have missed writes that this node applied.
    pub(crate) fn mark_missed(&mut self, slots: &SlotSet, member: &NodeId) {
        self.mark_all(slots, member);
        if let Some(pending) = self.members.get_mut(member) {
            pending.missed.add(slots);
        }
    }

    /// Returns the out-of-sync slots in which `member` may have missed writes; see
    /// [`OutOfSync::mark_missed`].
    pub(crate) fn missed(&self, member: &NodeId) -> SlotSet {
        self.members.get(member).map_or_else(SlotSet::empty, |pending| pending.missed.clone())
    }

    /// For every other member, marks all the slots that it owns as out of sync.
    pub(crate) fn mark_everything(&mut self, me: &NodeId, ring: &Ring) {
        for (member, share) in ring.slots_by_member().iter().filter(|(member, _)| **member != me) {
            self.mark_all(share, member);
        }
    }

    /// Updates which slots must be pushed to which members after a ring change:
    /// - If this node owns a slot in the new ring, it must push the slot to the newly added owners.
    /// - Otherwise, it must push the slot to all owners.
    /// - It stops pushing a slot to a member that no longer owns it.
    pub(crate) fn change_ring(&mut self, me: &NodeId, old: &Ring, new: &Ring) {
        let (mut shares, former) = (new.slots_by_member(), old.slots_by_member());
        self.members.retain(|member, pending| {
            pending.slots =
                shares.get(member).map(|share| pending.slots.intersection(share)).unwrap_or_default();
            pending.missed = pending.missed.intersection(&pending.slots);
            !pending.slots.is_empty()
        });
        let mine = shares.remove(me).unwrap_or_default();
        for (member, mut share) in shares {
            if let Some(former) = former.get(member) {
                share.subtract(&former.intersection(&mine));
            }
            self.mark_all(&share, member);
        }
    }

    /// Returns the members that may be missing writes in `slots`, each with the affected slots. Considers
    /// only the members selected by `is_away`, and skips `member`.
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

    /// Returns the slots that are out of sync for `member`.
    pub(crate) fn of(&self, member: &NodeId) -> SlotSet {
        self.members.get(member).map_or_else(SlotSet::empty, |pending| pending.slots.clone())
    }

    /// Returns the slots that are out of sync for at least one member.
    pub(crate) fn slots(&self) -> SlotSet {
        let mut slots = SlotSet::empty();
        self.members.values().for_each(|pending| slots.add(&pending.slots));
        slots
    }

    /// Returns the members that have at least one out-of-sync slot.
    pub(crate) fn members(&self) -> impl Iterator<Item = &NodeId> {
        self.members.keys()
    }

    /// Records that a sync to `member` is starting, and returns the out-of-sync slots to send.
    pub(crate) fn start_push(&mut self, member: &NodeId) -> SlotSet {
        if let Some(pending) = self.members.get_mut(member) {
            pending.marked = SlotSet::empty();
        }
        self.of(member)
    }

    /// Marks `slots` as in sync for `member` after a successful sync. If a slot was marked as out of sync
    /// again after `start_push`, it stays out of sync.
    pub(crate) fn acknowledge(&mut self, member: &NodeId, slots: &SlotSet) {
        if let Some(pending) = self.members.get_mut(member) {
            let mut done = slots.clone();
            done.subtract(&pending.marked);
            pending.slots.subtract(&done);
            pending.missed.subtract(&done);
        }
        self.members.retain(|_, pending| !pending.slots.is_empty());
    }

    /// Records that none of `member`'s records in `slots` are stale. The member still lacks some keys, so the
    /// slots remain marked as out of sync.
    pub(crate) fn acknowledge_missed(&mut self, member: &NodeId, slots: &SlotSet) {
        if let Some(pending) = self.members.get_mut(member) {
            let mut done = slots.clone();
            done.subtract(&pending.marked);
            pending.missed.subtract(&done);
        }
    }

    /// Returns whether all members are in sync.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}
