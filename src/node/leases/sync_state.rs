//! Tracks the slots in which other members may be missing writes, and the leases granted to those members.
//!
//! A lease (Gray and Cheriton 1989) lets a member serve reads from its own store for [`Leases::LEASE_MS`],
//! counted from the lease request. The lease excludes the slots in which the member may be missing writes.
//!
//! If a write does not reach a member, the member can keep serving the old value until its lease expires.
//! This node therefore waits for that lease to expire before acknowledging the write. The next lease excludes
//! the write's slot, so the member has to query other nodes for keys in that slot.

use crate::node::leases::granted::Leases;
use crate::node::leases::out_of_sync::OutOfSync;
use crate::node::leases::synced_at::SyncedAt;
use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, SlotSet, UptimeMs};

/// Tracks the slots in which other members may be missing writes, and the leases granted to those members.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    /// The slots in which other members may be missing writes.
    pub out_of_sync: OutOfSync,
    /// The leases granted to other members.
    pub leases: Leases,
    /// When this node's copy of each slot was last known to be up to date.
    pub synced_at: SyncedAt,
    /// When this node last learned that it was declared dead, if that was because of a stall.
    pub rejoined_at: Option<UptimeMs>,
}

impl SyncState {
    /// Handles a lease request from `member`. `requested_us` is the send time on the member's clock, and
    /// `their_ring` is the member's ring at that time. `arrived_at` is the arrival time on this node's clock.
    ///
    /// Returns the slots in which the member may be missing writes. For a newly started member, these are all
    /// the slots that it owns, because its store is empty.
    ///
    /// Returns `None` and grants no lease in any of these cases:
    /// - The member has restarted or sent a newer request since it sent this one.
    /// - The two nodes use different rings.
    /// - A lease that this node granted under an earlier ring may still be in use.
    pub(crate) fn grant(
        &mut self,
        member: &NodeId,
        (boot_id, requested_us): (u64, u64),
        their_ring: Fingerprint,
        ring: &Ring,
        arrived_at: UptimeMs,
        now: UptimeMs,
    ) -> Option<SlotSet> {
        let request = (boot_id, requested_us);
        if self.leases.is_stale(member, request, now) {
            return None;
        }
        if !self.leases.knows(member, boot_id) {
            self.out_of_sync.mark_all(&ring.slots_owned(member), member);
        }
        self.leases.record_request(member, request, their_ring, ring, now);
        let is_granted = their_ring == ring.fingerprint() && self.leases.grant(member, ring, arrived_at, now);
        is_granted.then(|| self.out_of_sync.of(member))
    }
}

#[cfg(test)]
mod tests;
