//! Tracks, for each slot, the last time at which this node is known to have missed no acknowledged write.
//!
//! Another node compares that time with its low-water mark, which tells how far back it remembers writes. If
//! the mark is later, it may have forgotten a write that supersedes one of this node's records; see
//! [`low_water`](crate::node::repair::low_water).
//!
//! The time advances with each lease that the slot's other owners grant. It stops while this node has no
//! leases, does not own the slot, or is reported to have missed writes.
//!
//! # Partitions
//! During a partition, the time advances on both sides. When the sides merge, a node that was not on a
//! majority side turns it back to the start of the partition. A node that was on the majority side ignores
//! the writes that it missed on the other side, so that one isolated node cannot empty the cluster.
//!
//! Invariant: no record in a slot was superseded by a write that was acknowledged before the slot's time,
//! except on the minority side of a partition.

use std::collections::{BTreeMap, BTreeSet};

use super::out_of_sync::OutOfSync;
use super::placement::Placement;
use crate::ring::Ring;
use crate::store::SlotState;
use crate::types::{Moment, NodeId, Slot, SlotSet, UptimeMs};

/// Members that leave the ring within this many milliseconds of each other count as lost in one partition.
const SAME_PARTITION_MS: u64 = 10_000;
/// The maximum number of absent members that a node remembers. Each takes 2 KiB.
const ABSENT_MAX: usize = 512;

#[derive(Debug)]
pub(crate) struct SyncedAt {
    /// Each slot's time as of the last event that stopped it. The current placement may know a later time.
    stopped: Box<[Moment]>,
    absent: BTreeMap<NodeId, Absence>,
    /// The members that have returned from a minority side and still report writes that they made there.
    outvoted: BTreeSet<NodeId>,
    /// For each member that has returned, the last contact before its absence and the time of its return.
    returned: BTreeMap<NodeId, (UptimeMs, UptimeMs)>,
}

/// A member that has left the ring without announcing it, and may still be running.
#[derive(Debug)]
struct Absence {
    last_contact: LastContact,
    removed_at: UptimeMs,
    /// The slots that the member owned when it was removed, and in which it had missed no write.
    complete: SlotSet,
    /// The size of the ring before the partition.
    members_before: usize,
    /// The smallest size of this node's ring since then.
    members_min: usize,
}

/// The last contact with a member's process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastContact {
    pub(crate) boot_id: u64,
    pub(crate) at: UptimeMs,
}

/// What a ring change needs to know about the rest of the node.
pub(crate) struct RingChange<'a> {
    pub(crate) old: &'a Placement,
    pub(crate) new: &'a Ring,
    /// The state of every slot in the store, in slot order.
    pub(crate) slots: &'a [(Slot, SlotState)],
    /// Returns the last contact with a member, or `None` if the member has left gracefully.
    pub(crate) last_contact: &'a dyn Fn(&NodeId) -> Option<LastContact>,
    pub(crate) now: UptimeMs,
}

impl Default for SyncedAt {
    fn default() -> SyncedAt {
        let stopped = vec![UptimeMs::default().into(); Slot::COUNT.into()].into();
        SyncedAt { stopped, absent: BTreeMap::new(), outvoted: BTreeSet::new(), returned: BTreeMap::new() }
    }
}

impl SyncedAt {
    /// Returns the time before which this node has missed no write in `slot`.
    pub(crate) fn get(&self, placement: &Placement, slot: Slot, now: UptimeMs) -> Moment {
        let stopped = self.stopped[slot.index()];
        placement.confirmed_at(slot, now).map_or(stopped, |confirmed| stopped.max(confirmed.into()))
    }

    /// Saves the times that `placement` knows, before it is replaced or stops confirming `slots`.
    pub(crate) fn stop(&mut self, placement: &Placement, slots: impl Iterator<Item = Slot>, now: UptimeMs) {
        for slot in slots {
            self.stopped[slot.index()] = self.get(placement, slot, now);
        }
    }

    /// Records that `slot` now has a record from another node, which was current at `current_at`.
    pub(crate) fn adopt(&mut self, slot: Slot, current_at: Moment) {
        let stopped = &mut self.stopped[slot.index()];
        *stopped = current_at.min(*stopped);
    }

    /// Returns which of the `missed` slots in a member's sync report count, and stops their times.
    pub(crate) fn receive(
        &mut self,
        placement: &Placement,
        member: &NodeId,
        missed: SlotSet,
        now: UptimeMs,
    ) -> SlotSet {
        if missed.is_empty() {
            self.outvoted.remove(member);
        } else if self.is_outvoted(member) {
            return SlotSet::empty();
        }
        let mut new = missed.clone();
        new.subtract(&placement.missed_from(member));
        self.stop(placement, new.iter(), now);
        missed
    }

    /// Returns when this node lost contact with `member`, if the member is absent or has just returned.
    pub(crate) fn separated_at(&self, member: &NodeId, now: UptimeMs) -> Option<UptimeMs> {
        let returned = self.returned.get(member).filter(|(_, at)| now <= *at + SAME_PARTITION_MS);
        self.absent.get(member).map(|absence| absence.last_contact.at).or(returned.map(|(lost, _)| *lost))
    }

    /// Returns whether this node ignores the writes that it missed on `member`.
    pub(crate) fn is_outvoted(&self, member: &NodeId) -> bool {
        self.outvoted.contains(member)
    }

    /// Handles a ring change. Returns the slots that each member has gained and may have missed writes in.
    /// `out_of_sync` must still describe the old ring.
    pub(crate) fn change_ring(
        &mut self,
        change: &RingChange<'_>,
        out_of_sync: &OutOfSync,
    ) -> Vec<(NodeId, SlotSet)> {
        let RingChange { old, new, slots, now, .. } = *change;
        self.stop(old, Slot::all(), now);
        self.record_absences(change, out_of_sync);
        let former = old.ring.slots_by_member();
        let mut missed = Vec::new();
        for (member, mut gained) in new.slots_by_member() {
            gained.subtract(former.get(member).unwrap_or(&SlotSet::empty()));
            let absence = self.end_absence(member, change);
            let has_changed = |slot: Slot| {
                let known = absence.as_ref().filter(|absence| absence.complete.contains(slot));
                let changed_at = slots[slot.index()].1.changed_at;
                known.map_or(changed_at > Moment::EARLIEST, |known| changed_at >= known.removed_at.into())
            };
            gained.retain(has_changed);
            missed.push((member.clone(), gained));
        }
        self.returned.retain(|member, _| new.has_member(member));
        self.outvoted.retain(|member| new.has_member(member));
        // An empty slot has no record that could be stale.
        for (slot, _) in slots.iter().filter(|(_, state)| state.records == 0) {
            self.stopped[slot.index()] = now.into();
        }
        missed
    }

    fn record_absences(&mut self, change: &RingChange<'_>, out_of_sync: &OutOfSync) {
        let RingChange { old, new, last_contact, now, .. } = *change;
        let recent = self.absent.values().filter(|absence| now <= absence.removed_at + SAME_PARTITION_MS);
        let members_before =
            recent.map(|absence| absence.members_before).fold(old.ring.members().len(), usize::max);
        for member in old.ring.members().iter().filter(|member| !new.has_member(member)) {
            let Some(last_contact) = last_contact(member) else { continue };
            let mut complete = old.ring.slots_owned(member);
            complete.subtract(&out_of_sync.missed(member));
            let absence =
                Absence { last_contact, removed_at: now, complete, members_before, members_min: usize::MAX };
            self.absent.insert(member.clone(), absence);
        }
        for absence in self.absent.values_mut() {
            absence.members_min = absence.members_min.min(new.members().len());
        }
        while self.absent.len() > ABSENT_MAX
            && let Some((oldest, _)) = self.absent.iter().min_by_key(|(_, absence)| absence.removed_at)
        {
            self.absent.remove(&oldest.clone());
        }
    }

    /// Returns the absence of a member that is back in the ring, unless the member has restarted.
    fn end_absence(&mut self, member: &NodeId, change: &RingChange<'_>) -> Option<Absence> {
        let absence = self.absent.remove(member)?;
        (change.last_contact)(member).filter(|contact| contact.boot_id == absence.last_contact.boot_id)?;
        self.returned.insert(member.clone(), (absence.last_contact.at, change.now));
        if 2 * absence.members_min > absence.members_before {
            self.outvoted.insert(member.clone());
        } else {
            Slot::all().for_each(|slot| self.adopt(slot, absence.last_contact.at.into()));
        }
        Some(absence)
    }
}

#[cfg(test)]
mod tests;
