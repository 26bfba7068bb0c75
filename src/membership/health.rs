//! Health data for each member: last contact, round-trip time, clock offset and endpoints.
//!
//! `Health` does not track membership and performs no I/O.
//!
//! Invariant: former members do not accumulate here. A former member's entry is dropped once its
//! heartbeats stop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::clock_offset::Offset;
use super::message::{Admission, Endpoints, Readiness};
use crate::link::SILENCE_TIMEOUT;
use crate::replication::timing::Multiplier;
use crate::ring::Fingerprint;
use crate::types::{NodeId, UnixMs, UptimeMs};

/// Health data for the other members, such as their round-trip times and clock offsets.
#[derive(Debug, Default)]
pub(crate) struct Health {
    members: Mutex<BTreeMap<NodeId, Peer>>,
    /// The members that are alive but own no slots, for example because they are too slow or
    /// unreachable over TCP.
    pub(super) excluded: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// The last member that reported a ring different from this node's ring.
    pub(super) other_ring: watch::Sender<Option<NodeId>>,
}

/// The health table's entry for one member.
#[derive(Debug, Default)]
struct Peer {
    contact: Contact,
    endpoints: Option<Arc<Endpoints>>,
}

/// The measurements and state recorded at the most recent contact with a member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contact {
    /// When the member was last seen, on this node's uptime clock. `None` if it has never been
    /// seen.
    pub(crate) seen_at: Option<UptimeMs>,
    /// The most recent RTT.
    pub(crate) round_trip: Option<Duration>,
    /// The member's clock offset, or `None` until it has responded.
    pub(crate) offset: Option<Offset>,
    /// The member's progress in joining the cluster, as last reported. `None` until it has
    /// responded.
    pub(crate) admission: Option<Admission>,
    /// The fingerprint of the member's ring, as last reported by the member.
    pub(crate) ring: Option<Fingerprint>,
    /// The readiness that the member last reported.
    pub(crate) readiness: Option<Readiness>,
    /// Its last [`Heartbeat::vote`](super::Heartbeat::vote).
    pub(crate) vote: Option<Multiplier>,
}

impl Health {
    /// Updates a member's entry, creating it if necessary.
    fn update<T>(&self, member: &NodeId, update: impl FnOnce(&mut Peer) -> T) -> T {
        update(self.members.lock().entry(member.clone()).or_default())
    }

    /// Calls `inspect` on the entry for `member` and returns the result. Returns `T::default()` if
    /// the member has no entry.
    fn inspect<T: Default>(&self, member: &NodeId, inspect: impl FnOnce(&Peer) -> T) -> T {
        self.members
            .lock()
            .get(member)
            .map(inspect)
            .unwrap_or_default()
    }

    /// Drops the entries of the nodes for which `keep` returns false.
    pub(super) fn retain(&self, keep: impl Fn(&NodeId) -> bool) {
        self.members.lock().retain(|member, _| keep(member));
    }

    /// Counts the slow members, as a measure of overload. A member is slow if its last RTT was at
    /// least `SILENCE_TIMEOUT`, or if it has been known for as long without responding.
    ///
    /// A fast member that suddenly stops responding is not counted, because the likely cause is a
    /// partition.
    pub(super) fn count_late(&self, now: UptimeMs, is_member: impl Fn(&NodeId) -> bool) -> usize {
        let is_late = |Peer { contact, .. }: &Peer| {
            let waited = contact
                .seen_at
                .map(|time| Duration::from_millis(now.since(time)));
            contact.round_trip.or(waited) >= Some(SILENCE_TIMEOUT)
        };
        self.members
            .lock()
            .iter()
            .filter(|(member, peer)| is_late(peer) && is_member(member))
            .count()
    }

    pub(crate) fn contact(&self, member: &NodeId) -> Contact {
        self.inspect(member, |peer| peer.contact)
    }

    /// The members that are alive but own no slots, for example because they are too slow or
    /// unreachable over TCP.
    pub(crate) fn excluded(&self) -> Arc<BTreeSet<NodeId>> {
        self.excluded.borrow().clone()
    }

    /// Records that gossip has discovered a new or restarted member. Also sets the member's
    /// last-seen time, so that the admin API has a value to show even if the member dies before
    /// this node contacts it.
    pub(super) fn record_up(&self, member: &NodeId, now: UptimeMs) {
        self.update(member, |Peer { contact, .. }| {
            (contact.seen_at, contact.admission, contact.readiness) = (Some(now), None, None);
        });
    }

    /// Creates an entry for a member that this node is about to contact.
    pub(crate) fn track(&self, member: &NodeId) {
        self.update(member, |_| ());
    }

    /// Whether the member has an entry.
    pub(crate) fn is_tracked(&self, member: &NodeId) -> bool {
        self.members.lock().contains_key(member)
    }

    /// Returns the member's Redis endpoints, if it last reported that it serves clients.
    pub(crate) fn serving_endpoints(&self, member: &NodeId) -> Option<Arc<Endpoints>> {
        self.inspect(member, |peer| {
            peer.endpoints
                .clone()
                .filter(|_| peer.contact.readiness == Some(Readiness::Serving))
        })
    }

    /// Records the state that a member reports in a heartbeat.
    pub(crate) fn record_state(
        &self,
        member: &NodeId,
        ring: Fingerprint,
        readiness: Readiness,
        endpoints: Option<Arc<Endpoints>>,
    ) {
        self.update(member, |peer| {
            peer.contact.ring = Some(ring);
            peer.contact.readiness = Some(readiness);
            peer.endpoints = endpoints;
        });
    }

    pub(super) fn record_vote(&self, member: &NodeId, vote: Multiplier) {
        self.update(member, |peer| peer.contact.vote = Some(vote));
    }

    pub(super) fn record_seen(&self, member: &NodeId, now: UptimeMs) {
        self.update(member, |peer| peer.contact.seen_at = Some(now));
    }

    /// Records that `member` uses another ring, which makes this node pull its member list.
    pub(crate) fn record_ring_mismatch(&self, member: &NodeId) {
        self.other_ring.send_replace(Some(member.clone()));
    }

    /// Records a response from `member`. `clocks` is a pair of wall-clock times: the member's and
    /// this node's.
    ///
    /// Returns the new clock offset if the member's clock has just become skewed or has just
    /// recovered.
    pub(crate) fn record_response(
        &self,
        member: &NodeId,
        (admission, clocks, round_trip): (Admission, (UnixMs, UnixMs), Duration),
        now: UptimeMs,
    ) -> Option<Offset> {
        self.update(member, |Peer { contact, .. }| {
            let previous = contact.offset;
            let offset = Offset::measure(previous, clocks.0, clocks.1, round_trip);
            *contact = Contact {
                seen_at: Some(now),
                round_trip: Some(round_trip),
                admission: Some(admission),
                offset: Some(offset),
                ..*contact
            };
            (offset.is_skewed != previous.is_some_and(|previous| previous.is_skewed))
                .then_some(offset)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL_MS: u64 = 1_764_000_000_000;

    fn id(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    /// Records a response at `now` from a member whose clock is ahead by `ahead_ms`.
    fn respond(health: &Health, member: &str, ahead_ms: i64, now: UptimeMs) {
        let theirs = WALL_MS.saturating_add_signed(ahead_ms);
        let sample = (
            Admission::Admitted,
            (UnixMs(theirs), UnixMs(WALL_MS)),
            Duration::ZERO,
        );
        health.record_response(&id(member), sample, now);
    }

    #[test]
    fn restart_clears_a_members_admission_state() {
        let health = Health::default();
        respond(&health, "b", 0, UptimeMs(100));
        health.record_up(&id("b"), UptimeMs(200));
        let contact = health.contact(&id("b"));
        assert_eq!(
            (contact.seen_at, contact.admission),
            (Some(UptimeMs(200)), None)
        );
    }
}
