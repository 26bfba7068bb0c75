//! The leases that this node has granted to other members (Gray and Cheriton 1989).
//!
//! A lease lets a member serve reads locally for [`Leases::LEASE_MS`]. It does not cover the slots in which
//! the member may have been missing writes at grant time; see [`SyncState`](super::sync_state::SyncState).
//! Times are in milliseconds since process start.
//!
//! Invariant: after a ring change, this node grants no leases until each earlier lease has expired or its
//! holder has switched to the new ring.

use std::collections::BTreeMap;

use crate::ring::{Fingerprint, Ring};
use crate::types::{NodeId, UptimeMs};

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
    /// The ring and grant time of the member's most recent lease, or `None` if no lease has been granted yet.
    last: Option<(Fingerprint, UptimeMs)>,
}

impl Leases {
    /// The lease duration, measured from the time the holder sent its lease request.
    ///
    /// A lease lasts three heartbeat intervals and is renewed on every heartbeat. It therefore stays valid
    /// even if a renewal is up to two intervals late. The duration is kept short because writes must wait for
    /// a failed member's lease to expire.
    pub(crate) const LEASE_MS: u64 = 600;

    /// Returns whether the member has already sent a request with this boot ID.
    pub(crate) fn knows(&self, member: &NodeId, boot_id: u64) -> bool {
        let is_same =
            |lease: &Lease| lease.boot_id == boot_id || crate::types::is_injected("restart-is-renewal");
        self.granted.get(member).is_some_and(is_same)
    }

    /// Returns whether a lease request is stale: the member has since sent a newer request or has restarted.
    /// Requests can arrive out of order after a reconnect, because frames may still be read from the old
    /// connection.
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
        // A request from the member's previous process is normally stale. But that process may still be
        // running, if the apparent restart was a duplicate node with the same ID that then exited. So accept
        // its new requests once the duplicate's lease has expired.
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
            self.granted
                .insert(member.clone(), Lease { boot_id, previous, requested_us, their_ring, last: None });
        }
        if let Some(lease) = self.granted.get_mut(member) {
            (lease.requested_us, lease.their_ring) = (requested_us, their_ring);
        }
    }

    /// Grants `member` a lease under `ring`. Returns `false` and grants nothing if an earlier lease conflicts
    /// with `ring`; see `has_conflicting_lease`.
    pub(super) fn grant(&mut self, member: &NodeId, ring: &Ring, now: UptimeMs) -> bool {
        let ours = ring.fingerprint();
        if self.has_conflicting_lease(ours, now) {
            return false;
        }
        // Track the lease only if `member` is in the ring. Otherwise `member` owns no slots, so it cannot use
        // the lease to serve keys.
        if let Some(lease) = self.granted.get_mut(member).filter(|_| ring.has_member(member)) {
            lease.last = Some((ours, now));
        }
        true
    }

    /// Returns whether an active lease conflicts with `ring`. A lease conflicts if it was granted under a
    /// different ring and its holder has not switched to `ring` yet.
    ///
    /// For example, a lease granted under ring A conflicts with ring B even if its holder has moved to ring
    /// C. The holder may still rely on that lease to acknowledge in-flight writes.
    pub(crate) fn has_conflicting_lease(&self, ring: Fingerprint, now: UptimeMs) -> bool {
        let conflicts = |(under, at): (Fingerprint, UptimeMs)| under != ring && now <= at + Leases::LEASE_MS;
        self.granted.values().any(|lease| lease.their_ring != ring && lease.last.is_some_and(conflicts))
    }

    /// Returns the expiry time of the last lease granted to `member`.
    ///
    /// A lease that this node granted before it restarted may still be valid. The returned time is therefore
    /// never earlier than one lease duration after this process started.
    pub(crate) fn expiry_of(&self, member: &NodeId) -> UptimeMs {
        // Ignore the lease if the member has since switched rings, because it then stops using the lease for
        // reads.
        let last =
            self.granted.get(member).and_then(|lease| lease.last.filter(|last| last.0 == lease.their_ring));
        // Add 1 ms. Both nodes truncate their clocks to milliseconds, so the holder may consider the lease
        // valid for 1 ms longer than this node does.
        last.map(|(_, at)| at).unwrap_or_default() + Leases::LEASE_MS + 1
    }
}
