//! Tracks which slots are out of sync for other members, and the leases granted to those members.
//!
//! A lease (Gray and Cheriton 1989) lists the slots that are out of sync for its holder. The holder may serve
//! all other slots locally for [`Leases::LEASE_MS`] after requesting the lease.
//!
//! A member that misses a write can serve the old value until its current lease expires. This node therefore
//! waits for the lease to expire before acknowledging the write. The member's next lease lists the write's
//! slot as out of sync, so the member can no longer serve that slot without querying other nodes.

use crate::node::leases::granted::Leases;
use crate::node::leases::out_of_sync::OutOfSync;
use crate::node::leases::synced_at::SyncedAt;
use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, SlotSet, UptimeMs};

/// Tracks other members' out-of-sync slots and the leases granted to them.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    /// The slots in which other members may be missing writes.
    pub out_of_sync: OutOfSync,
    /// The leases granted to other members.
    pub leases: Leases,
    /// When this node was last in sync in each slot.
    pub synced_at: SyncedAt,
}

impl SyncState {
    /// Handles a lease request from `member`. `requested_us` is the send time on the member's clock, and
    /// `their_ring` is the member's ring at that time.
    ///
    /// Returns the slots that are out of sync for the member. A newly started member has an empty store, so
    /// all of its slots are out of sync.
    ///
    /// Returns `None` and grants no lease if the request is stale or the two nodes use different rings. Also
    /// returns `None` while a conflicting lease that this node granted under another ring is active.
    pub(crate) fn grant(
        &mut self,
        member: &NodeId,
        (boot_id, requested_us): (u64, u64),
        their_ring: Fingerprint,
        ring: &Ring,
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
        let is_granted = their_ring == ring.fingerprint() && self.leases.grant(member, ring, now);
        is_granted.then(|| self.out_of_sync.of(member))
    }
}

#[cfg(test)]
mod tests;
