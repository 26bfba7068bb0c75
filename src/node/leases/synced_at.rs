//! Tracks each slot's *sync time*: the last time when this node's copy of the slot was known to be up to
//! date.
//!
//! The sync time helps detect stale records. Suppose that this node misses a delete, and the other owner
//! later purges the tombstone. This node would then keep the deleted value. To catch this, the other owner
//! remembers how recently its purged or evicted records were used, as one timestamp per slot. If that
//! timestamp is after this node's sync time, one of those records may be a write that this node never
//! received; see [`low_water`](crate::node::repair::low_water).
//!
//! The sync time advances as the slot's other owners renew this node's leases. It stops advancing when the
//! renewals stop, when this node loses the slot, or when a member reports that this node missed writes.
//!
//! # Partitions
//! During a partition, sync times advance on both sides. When the partition heals:
//! - A node that was not in the majority resets its sync times to the start of the partition.
//! - A node that was in the majority ignores the minority's reports of missed writes. Otherwise, one isolated
//!   node could make all the others discard their records as stale.
//!
//! Invariant: each record on this node is at least as new as every write to its key that was acknowledged
//! before the slot's sync time. Writes on the minority side of a partition are exempt.

use std::collections::{BTreeMap, BTreeSet};

use super::out_of_sync::OutOfSync;
use super::placement::Placement;
use crate::ring::Ring;
use crate::store::SlotState;
use crate::types::{Moment, NodeId, Slot, SlotSet, UptimeMs};

/// If members drop out of the ring within this many milliseconds of each other, this node assumes that the
/// same network partition cut them off.
const SAME_PARTITION_MS: u64 = 10_000;
/// The maximum number of entries in `SyncedAt::absent`. Each takes 2 KiB.
const ABSENT_MAX: usize = 512;

#[derive(Debug)]
pub(crate) struct SyncedAt {
    /// The last saved sync time of each slot. Lease renewals do not update it, so `get` may return a later
    /// time.
    stopped: Box<[Moment]>,
    absent: BTreeMap<NodeId, Absence>,
    /// The members that have rejoined from the minority side of a partition. If such a member reports that
    /// this node missed writes, the report is ignored. The member leaves this set once it reports no missed
    /// writes.
    outvoted: BTreeSet<NodeId>,
    /// The members that have rejoined the ring, each with two times: when contact with it was lost, and when
    /// it rejoined.
    returned: BTreeMap<NodeId, (UptimeMs, UptimeMs)>,
}

/// A member that dropped out of the ring without leaving gracefully. It may still be running.
#[derive(Debug)]
struct Absence {
    last_contact: LastContact,
    removed_at: UptimeMs,
    /// The slots in which the member had every write when it was removed from the ring.
    complete: SlotSet,
    /// The size of the ring before the member dropped out. If several members drop out within
    /// `SAME_PARTITION_MS` of each other, this is the size before the first one did.
    members_before: usize,
    /// The smallest size of this node's ring since the member was removed.
    members_min: usize,
}

/// The time of this node's last contact with a member, and the member's boot ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastContact {
    pub(crate) boot_id: u64,
    pub(crate) at: UptimeMs,
}

/// A ring change, with the state that `SyncedAt::change_ring` needs to handle it.
pub(crate) struct RingChange<'a> {
    pub(crate) old: &'a Placement,
    pub(crate) new: &'a Ring,
    /// The state of every slot in the store, in slot order.
    pub(crate) slots: &'a [(Slot, SlotState)],
    /// Looks up when this node last heard from a member. Returns `None` if the member has left gracefully.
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
    /// Returns the last time when this node's copy of `slot` was known to be up to date.
    pub(crate) fn get(&self, placement: &Placement, slot: Slot, now: UptimeMs) -> Moment {
        let stopped = self.stopped[slot.index()];
        placement.confirmed_at(slot, now).map_or(stopped, |confirmed| stopped.max(confirmed.into()))
    }

    /// Saves the current sync times of `slots`.
    ///
    /// Call this before replacing `placement`, and before recording missed writes in `slots`. After either
    /// change, `get` can no longer compute these times from the current leases, and relies on the saved
    /// times.
    pub(crate) fn stop(&mut self, placement: &Placement, slots: impl Iterator<Item = Slot>, now: UptimeMs) {
        for slot in slots {
            self.stopped[slot.index()] = self.get(placement, slot, now);
        }
    }

    /// Lowers the slot's sync time to at most `current_at`.
    ///
    /// Call this after fetching a missing or evicted key from another node. The fetched record may lack
    /// writes made after `current_at`, and a slot is only as up to date as its stalest record.
    pub(crate) fn adopt(&mut self, slot: Slot, current_at: Moment) {
        let stopped = &mut self.stopped[slot.index()];
        *stopped = current_at.min(*stopped);
    }

    /// Handles a report from `member` that this node missed writes in the `missed` slots. Stops the sync
    /// times of those slots from advancing, and returns `missed`.
    ///
    /// Ignores the report and returns an empty set if `member` was on the minority side of a partition.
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

    /// Returns when this node lost contact with `member`, if the member dropped out of the ring without
    /// leaving gracefully. Returns `None` once the member has been back for more than `SAME_PARTITION_MS`.
    pub(crate) fn separated_at(&self, member: &NodeId, now: UptimeMs) -> Option<UptimeMs> {
        let returned = self.returned.get(member).filter(|(_, at)| now <= *at + SAME_PARTITION_MS);
        self.absent.get(member).map(|absence| absence.last_contact.at).or(returned.map(|(lost, _)| *lost))
    }

    /// Returns whether `member` has rejoined from the minority side of a partition. Such a member's reports
    /// of missed writes are ignored.
    pub(crate) fn is_outvoted(&self, member: &NodeId) -> bool {
        self.outvoted.contains(member)
    }

    /// Updates the sync times for a ring change. Call this before updating `out_of_sync` for the new ring.
    ///
    /// Returns, for each member, the newly assigned slots in which that member may be missing writes.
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
        // An empty slot has no record that could be stale, so its sync time can advance to `now`.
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

    /// Removes and returns the `Absence` of a member that has rejoined the ring. Returns `None` if the member
    /// was not absent or has restarted.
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
