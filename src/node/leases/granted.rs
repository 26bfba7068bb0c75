//! The leases that this node has granted to other members (Gray and Cheriton 1989).
//!
//! A lease lets a member serve reads locally for [`Leases::LEASE_MS`]. Each lease lists the slots in which
//! the member may be missing writes, and is not valid for those slots; see
//! [`SyncState`](super::sync_state::SyncState). Times are in milliseconds since process start.
//!
//! Invariant: after a ring change, this node grants no new lease while an old one may be in use. An old lease
//! is in use until it expires or its holder switches to the new ring.

use std::collections::BTreeMap;

use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, UptimeMs, is_injected};

/// The granted leases, indexed by member.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    granted: BTreeMap<NodeId, Lease>,
}

/// A member's latest lease request and the last lease granted to it.
#[derive(Clone, Copy, Debug)]
struct Lease {
    boot_id: u64,
    /// The `boot_id` and `requested_us` of the member's previous process, if the member has restarted.
    previous: Option<(u64, u64)>,
    /// The time of the member's latest request, on the member's clock.
    requested_us: u64,
    /// The ring that the member used for its latest request.
    their_ring: Fingerprint,
    /// The most recent lease granted to the member, as `(ring, grant time)`. `None` until the first grant.
    last: Option<(Fingerprint, UptimeMs)>,
    /// When the request for that lease arrived. It can wait for up to a heartbeat before it is granted.
    arrived_at: UptimeMs,
}

impl Leases {
    /// The lease duration, measured from the time the holder sent its lease request.
    ///
    /// A lease lasts three heartbeat intervals and is renewed on every heartbeat. It therefore stays valid
    /// even if a renewal is up to two intervals late. The duration is kept short because writes must wait for
    /// a failed member's lease to expire.
    pub(crate) const LEASE_MS: u64 = 600;

    /// Returns whether the member's latest lease request had this boot ID.
    pub(crate) fn knows(&self, member: &NodeId, boot_id: u64) -> bool {
        let is_same = |lease: &Lease| lease.boot_id == boot_id || is_injected("restart-is-renewal");
        self.granted.get(member).is_some_and(is_same)
    }

    /// Returns whether a lease request is stale, which means that the member has since sent a newer request
    /// or restarted. For example, after a reconnect, a request on the old connection can arrive after one on
    /// the new connection.
    pub(super) fn is_stale(
        &self,
        member: &NodeId,
        (boot_id, requested_us): (u64, u64),
        now: UptimeMs,
    ) -> bool {
        let Some(lease) = self.granted.get(member) else { return false };
        if boot_id == lease.boot_id {
            return requested_us < lease.requested_us;
        }
        // A request with the previous boot ID is normally a delayed message from before the member restarted.
        // However, the previous process can still be alive: the newer one may have been a short-lived
        // duplicate with the same node ID. To recover from that case, accept new requests from the previous
        // process once the newer process's lease has expired.
        let is_active = lease.last.is_some_and(|(_, at)| now <= at + Leases::LEASE_MS);
        lease
            .previous
            .is_some_and(|(previous, last_us)| boot_id == previous && (is_active || requested_us <= last_us))
    }

    /// Records a lease request from `member`. `requested_us` is the send time on the member's clock, and
    /// `their_ring` is the member's ring at that time.
    pub(super) fn record_request(
        &mut self,
        member: &NodeId,
        (boot_id, requested_us): (u64, u64),
        their_ring: Fingerprint,
        ring: &Ring,
        now: UptimeMs,
    ) {
        if !self.knows(member, boot_id) {
            let is_expired = |lease: &Lease| lease.last.is_none_or(|(_, at)| now > at + Leases::LEASE_MS);
            self.granted.retain(|other, lease| ring.has_member(other) || !is_expired(lease));
            let previous = self.granted.get(member).map(|lease| (lease.boot_id, lease.requested_us));
            let lease = Lease { boot_id, previous, requested_us, their_ring, last: None, arrived_at: now };
            self.granted.insert(member.clone(), lease);
        }
        if let Some(lease) = self.granted.get_mut(member) {
            (lease.requested_us, lease.their_ring) = (requested_us, their_ring);
        }
    }

    /// Grants `member` a lease that is valid only for `ring`. Returns `false` and grants nothing if a lease
    /// for another ring may still be in use; see `has_conflicting_lease`. `arrived_at` is when the request arrived.
    pub(super) fn grant(
        &mut self,
        member: &NodeId,
        ring: &Ring,
        arrived_at: UptimeMs,
        now: UptimeMs,
    ) -> bool {
        let ours = ring.fingerprint();
        if self.has_conflicting_lease(ours, now) {
            return false;
        }
        // Track the lease only if `member` is in the ring. Otherwise, it owns no slots and cannot use the
        // lease to serve keys.
        if let Some(lease) = self.granted.get_mut(member).filter(|_| ring.has_member(member)) {
            lease.last = Some((ours, now));
            lease.arrived_at = if is_injected("lease-from-grant") { now } else { arrived_at };
        }
        true
    }

    /// Returns whether a member may still be using a lease for a ring other than `ring`.
    ///
    /// For example, suppose that `ring` is B and a member holds a lease for ring A. The lease conflicts until
    /// it expires or the member switches to B. If the member switches to ring C instead, the lease still
    /// conflicts, because the member could use it to acknowledge in-flight writes.
    pub(crate) fn has_conflicting_lease(&self, ring: Fingerprint, now: UptimeMs) -> bool {
        let conflicts = |(under, at): (Fingerprint, UptimeMs)| under != ring && now <= at + Leases::LEASE_MS;
        self.granted.values().any(|lease| lease.their_ring != ring && lease.last.is_some_and(conflicts))
    }

    /// Returns whether the last lease granted to `member` is for `ring`, and has not expired.
    pub(crate) fn is_active(&self, member: &NodeId, ring: Fingerprint, now: UptimeMs) -> bool {
        let last = self.granted.get(member).and_then(|lease| lease.last);
        last.is_some_and(|(under, at)| under == ring && now <= at + Leases::LEASE_MS)
    }

    /// Returns the time by which the last lease granted to `member` has expired. The holder measures the lease
    /// from when it sent the request, which is before the request arrived.
    ///
    /// This node may have granted a lease just before a restart and forgotten it. The result is therefore
    /// never earlier than one lease duration after process start.
    pub(crate) fn expiry_of(&self, member: &NodeId) -> UptimeMs {
        // A member that has switched rings no longer serves reads with its old lease, so ignore that lease.
        let in_use = |lease: &&Lease| lease.last.is_some_and(|(ring, _)| ring == lease.their_ring);
        let arrived_at = self.granted.get(member).filter(in_use).map(|lease| lease.arrived_at);
        Leases::expiry_from(arrived_at.unwrap_or_default())
    }

    /// Returns the time by which a lease has expired, given when its request arrived.
    pub(super) fn expiry_from(arrived_at: UptimeMs) -> UptimeMs {
        // Add 1 ms. Both nodes truncate their clocks to milliseconds, so the holder may consider the lease
        // valid for 1 ms longer than this node does.
        arrived_at + Leases::LEASE_MS + 1
    }
}
