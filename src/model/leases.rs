//! The leases that this node has granted to other members. (Leases: Gray and Cheriton 1989.)
//!
//! For [`Leases::LEASE_MS`] a lease lets a member answer from its own memory, except in the slots that were out of sync when it
//! was granted; see [`SyncState`](super::SyncState). Times are milliseconds since this process started. Invariant: while a lease
//! runs, others are granted only under its ring, or under the ring that its holder has now.

use std::collections::BTreeMap;

use super::key::NodeId;
use super::ring::{Fingerprint, Ring};
use super::time::UptimeMs;

/// The leases granted, by member.
#[derive(Debug, Default)]
pub struct Leases {
    granted: BTreeMap<NodeId, Lease>,
}

/// What one member has asked, and when it last got a lease.
#[derive(Clone, Copy, Debug)]
struct Lease {
    boot: u64,
    /// The process before this one, and when it asked last, by its own clock.
    former: Option<(u64, u64)>,
    /// When the member asked its last question, by its own clock.
    asked_us: u64,
    /// The ring of that question.
    theirs: Fingerprint,
    /// The ring under which the last lease was granted, and when; none before the first.
    last: Option<(Fingerprint, UptimeMs)>,
}

impl Leases {
    /// How long a lease holds, counted from the moment when the member asked. It is three times the pause between two questions,
    /// and an answer takes up to two of them. It is short because the first writes after a failure wait for it to run out.
    pub const LEASE_MS: u64 = 600;

    /// Whether this process of a member has asked before.
    pub fn knows(&self, member: &NodeId, boot: u64) -> bool {
        let is_same = |lease: &Lease| lease.boot == boot || crate::is_planted("restart-is-renewal");
        self.granted.get(member).is_some_and(is_same)
    }

    /// Whether a question is out of date: the member has asked a later one, or is a later process by now. Frames on a former
    /// connection may be read after those on the next.
    pub(super) fn is_stale(&self, member: &NodeId, (boot, asked_us): (u64, u64), now: UptimeMs) -> bool {
        let Some(lease) = self.granted.get(member) else { return false };
        if boot == lease.boot {
            return asked_us < lease.asked_us;
        }
        // The former process may still run, or run again. Then the later one stops: of two processes with one name the older stays.
        let holds = lease.last.is_some_and(|(_, at)| now <= at + Leases::LEASE_MS);
        lease.former.is_some_and(|(former, last_us)| boot == former && (holds || asked_us <= last_us))
    }

    /// Notes a question, asked by the process `boot` at `asked_us` of its own clock, under the ring `theirs`.
    pub(super) fn note_question(
        &mut self,
        member: &NodeId,
        (boot, asked_us): (u64, u64),
        theirs: Fingerprint,
        ring: &Ring,
        now: UptimeMs,
    ) {
        if !self.knows(member, boot) {
            let is_over = |lease: &Lease| lease.last.is_none_or(|(_, at)| now > at + Leases::LEASE_MS);
            self.granted.retain(|other, lease| ring.has_member(other) || !is_over(lease));
            let former = self.granted.get(member).map(|lease| (lease.boot, lease.asked_us));
            self.granted.insert(member.clone(), Lease { boot, former, asked_us, theirs, last: None });
        }
        if let Some(lease) = self.granted.get_mut(member) {
            (lease.asked_us, lease.theirs) = (asked_us, theirs);
        }
    }

    /// Grants a lease under `ring` to a member that has asked under it. False while a lease under another ring runs.
    pub(super) fn grant(&mut self, member: &NodeId, ring: &Ring, now: UptimeMs) -> bool {
        let ours = ring.fingerprint();
        if self.is_bound_elsewhere(ours, now) {
            return false;
        }
        // A node outside the ring owns no slot by it, so its lease binds nobody.
        if let Some(lease) = self.granted.get_mut(member).filter(|_| ring.has_member(member)) {
            lease.last = Some((ours, now));
        }
        true
    }

    /// Whether a lease still runs that was granted under another ring than this one, to a member that has not asked under this one since.
    /// A question under a third ring does not end the lease: its holder may still acknowledge by it the writes that it was copying.
    pub fn is_bound_elsewhere(&self, ring: Fingerprint, now: UptimeMs) -> bool {
        let binds = |(under, at): (Fingerprint, UptimeMs)| under != ring && now <= at + Leases::LEASE_MS;
        self.granted.values().any(|lease| lease.theirs != ring && lease.last.is_some_and(binds))
    }

    /// When the last lease of a member runs out. The process before this one, of the same name, may have granted one up to the
    /// moment at which this one's clock began.
    pub fn end_of(&self, member: &NodeId) -> UptimeMs {
        // A member with another ring answers nothing by its former lease.
        let last =
            self.granted.get(member).and_then(|lease| lease.last.filter(|last| last.0 == lease.theirs));
        // Both ends cut their clocks to milliseconds, so the other's may run for one more.
        last.map(|(_, at)| at).unwrap_or_default() + Leases::LEASE_MS + 1
    }
}
