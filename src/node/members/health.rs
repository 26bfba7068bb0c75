//! Health data for each member: last contact, round-trip time, clock offset and endpoints.
//!
//! `Health` does not track membership and performs no I/O.
//!
//! Invariant: former members do not accumulate here. A former member's entry is dropped once its heartbeats
//! stop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::clock_offset::{FOLLOWED_SKEW_MAX_MS, Offset};
use super::message::{Admission, Endpoints, Readiness};
use crate::link::SILENCE_TIMEOUT;
use crate::node::leases::message::LeaseRequest;
use crate::ring::Fingerprint;
use crate::types::{NodeId, UnixMs, UptimeMs};

/// Health data for the other members, such as their round-trip times and clock offsets.
#[derive(Debug, Default)]
pub(crate) struct Health {
    members: Mutex<BTreeMap<NodeId, Peer>>,
    /// The largest amount by which a member's clock is ahead of this node's clock, in milliseconds. Zero if
    /// no member's clock is ahead.
    ahead_ms: AtomicU64,
    /// When this process last requested a lease, in microseconds of uptime.
    pub(crate) requested_us: AtomicU64,
    /// Whether a member has reported a dead member since the expiry task last looked.
    pub(crate) is_death_reported: AtomicBool,
    /// The members that are alive but own no slots, for example because they are too slow or unreachable over
    /// TCP.
    pub(crate) excluded: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// The last member that reported a ring different from this node's ring.
    pub(crate) other_ring: watch::Sender<Option<NodeId>>,
}

/// The health table's entry for one member.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) contact: Contact,
    /// The latest unanswered lease request from the member. This node piggybacks the response on the next
    /// lease request that it sends to the member.
    pub(crate) pending_request: Option<PendingRequest>,
    pub(crate) endpoints: Option<Arc<Endpoints>>,
}

/// The measurements and state recorded at the most recent contact with a member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contact {
    /// When the member was last seen, on this node's uptime clock. `None` if it has never been seen.
    pub(crate) seen_at: Option<UptimeMs>,
    /// The most recent RTT.
    pub(crate) round_trip: Option<Duration>,
    /// The member's clock offset, or `None` until it has responded.
    pub(crate) offset: Option<Offset>,
    /// The member's progress in joining the cluster, as last reported. `None` until it has responded.
    pub(crate) admission: Option<Admission>,
    /// The fingerprint of the member's ring, as last reported by the member.
    pub(crate) ring: Option<Fingerprint>,
    /// The readiness that the member last reported.
    pub(crate) readiness: Option<Readiness>,
}

/// A member's lease request that this node has not responded to yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest {
    pub(crate) boot_id: u64,
    pub(crate) lease_request: LeaseRequest,
    pub(crate) since_us: u64,
}

impl Health {
    /// Updates a member's entry, creating it if necessary.
    pub(crate) fn update<T>(&self, member: &NodeId, update: impl FnOnce(&mut Peer) -> T) -> T {
        update(self.members.lock().entry(member.clone()).or_default())
    }

    /// Calls `inspect` on the entry for `member` and returns the result. Returns `T::default()` if the member
    /// has no entry.
    pub(crate) fn inspect<T: Default>(&self, member: &NodeId, inspect: impl FnOnce(&Peer) -> T) -> T {
        self.members.lock().get(member).map(inspect).unwrap_or_default()
    }

    /// Drops the entries of the nodes for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&NodeId) -> bool) {
        self.members.lock().retain(|member, _| keep(member));
    }

    /// Counts the slow members, as a measure of overload. A member is slow if it has never responded, or if
    /// its last RTT was at least `SILENCE_TIMEOUT`.
    ///
    /// A fast member that suddenly stops responding is not counted, because the likely cause is a partition.
    pub(crate) fn count_late(&self, is_member: impl Fn(&NodeId) -> bool) -> usize {
        let is_late = |peer: &Peer| peer.contact.round_trip.is_none_or(|time| time >= SILENCE_TIMEOUT);
        self.members.lock().iter().filter(|(member, peer)| is_late(peer) && is_member(member)).count()
    }

    pub(crate) fn contact(&self, member: &NodeId) -> Contact {
        self.inspect(member, |peer| peer.contact)
    }

    /// The members that are alive but own no slots, for example because they are too slow or unreachable over
    /// TCP.
    pub(crate) fn excluded(&self) -> Arc<BTreeSet<NodeId>> {
        self.excluded.borrow().clone()
    }

    /// Records that gossip has discovered a new or restarted member. Also sets the member's last-seen time,
    /// so that the admin API has a value to show even if the member dies before this node contacts it.
    pub(crate) fn record_up(&self, member: &NodeId, now: UptimeMs) {
        self.update(member, |Peer { contact, .. }| {
            (contact.seen_at, contact.admission, contact.readiness) = (Some(now), None, None);
        });
    }

    /// Records a response from `member`. `clocks` is a pair of wall-clock times: the member's and this
    /// node's.
    ///
    /// Returns the new clock offset if the member's clock has just become skewed or has just recovered.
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
            (offset.is_skewed != previous.is_some_and(|previous| previous.is_skewed)).then_some(offset)
        })
    }

    /// Returns the largest amount by which a member's clock is ahead, in milliseconds, or zero if none is
    /// ahead. Ignores clocks that are more than `FOLLOWED_SKEW_MAX_MS` ahead. Updated on every heartbeat.
    pub(crate) fn ahead_ms(&self) -> u64 {
        self.ahead_ms.load(Ordering::Relaxed)
    }

    /// Finds the member whose clock is furthest ahead, and stores its offset in `ahead_ms`. Called on every
    /// heartbeat.
    pub(crate) fn compare_clocks(&self, now: UptimeMs) {
        // `ahead_ms` is added to version timestamps, so that new writes win over a member's earlier writes.
        // That is unnecessary for a member last seen more than `FOLLOWED_SKEW_MAX_MS` ago: this node's clock
        // has already passed the timestamps of that member's writes.
        let is_recent = |contact: &&Contact| {
            contact.seen_at.is_some_and(|seen_at| now <= seen_at + FOLLOWED_SKEW_MAX_MS as u64)
        };
        let members = self.members.lock();
        let recent = members.values().map(|peer| &peer.contact).filter(is_recent);
        let ahead = recent.filter_map(|contact| Some(contact.offset?.ahead_ms));
        let ahead_ms = ahead.filter(|ahead_ms| *ahead_ms <= FOLLOWED_SKEW_MAX_MS).max().unwrap_or(0).max(0);
        self.ahead_ms.store(ahead_ms as u64, Ordering::Relaxed);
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
        let sample = (Admission::Admitted, (UnixMs(theirs), UnixMs(WALL_MS)), Duration::ZERO);
        health.record_response(&id(member), sample, now);
    }

    #[test]
    fn furthest_clock_is_followed_until_its_member_goes_silent() {
        let health = Health::default();
        respond(&health, "b", -5000, UptimeMs(100));
        health.compare_clocks(UptimeMs(100));
        assert_eq!(health.ahead_ms(), 0, "a clock that is behind is not followed");
        respond(&health, "c", 400, UptimeMs(100));
        respond(&health, "d", FOLLOWED_SKEW_MAX_MS + 1, UptimeMs(100));
        health.compare_clocks(UptimeMs(100 + FOLLOWED_SKEW_MAX_MS as u64));
        assert_eq!(health.ahead_ms(), 400, "a clock that is too far ahead is not followed");
        health.compare_clocks(UptimeMs(101 + FOLLOWED_SKEW_MAX_MS as u64));
        assert_eq!(health.ahead_ms(), 0, "c has gone silent");
    }

    #[test]
    fn restart_clears_a_members_admission_state() {
        let health = Health::default();
        respond(&health, "b", 0, UptimeMs(100));
        health.record_up(&id("b"), UptimeMs(200));
        let contact = health.contact(&id("b"));
        assert_eq!((contact.seen_at, contact.admission), (Some(UptimeMs(200)), None));
    }
}
