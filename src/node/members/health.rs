//! The health of all other members, in one table: when each was heard, whether this node can call it, and what it says of the others.
//!
//! `Health` does not know which nodes are members, and sends nothing. [`super::reach`] says what follows from the table. Invariant: a
//! node that is no member has a row only for as long as what it said is valid.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::clock_offset::{FOLLOWED_MS, Offset};
use super::reach::{Path, Said};
use super::readiness::Readiness;
use crate::model::{Fingerprint, NodeId, UnixMs, UptimeMs};
use crate::node::leases::lease::Waiting;
use crate::node::message::{Admission, Unreached};

/// What this node knows of the other members, and what it concludes.
#[derive(Debug, Default)]
pub(crate) struct Health {
    pub(crate) members: Mutex<BTreeMap<NodeId, Peer>>,
    /// Milliseconds by which the clock that is furthest ahead is ahead of this node's.
    ahead_ms: AtomicU64,
    /// When this process last asked for a lease, in microseconds of its uptime.
    pub(crate) asked_us: AtomicU64,
    /// The members that this node cannot reach, as it tells the others.
    pub(crate) unreached: ArcSwap<Vec<Unreached>>,
    /// The members that are set apart: they own no slot.
    pub(crate) apart: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// The last member that was heard to go by another ring.
    pub(crate) other_ring: watch::Sender<Option<NodeId>>,
}

/// One member.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) contact: Contact,
    pub(crate) path: Path,
    pub(crate) said: Said,
    /// Its last question for a lease, until this node's next frame to it answers that.
    pub(crate) question: Option<Waiting>,
    pub(crate) endpoints: Option<Arc<Endpoints>>,
}

/// The addresses that a node with further ports for Redis clients tells them, each a host and a port. Members learn them of each
/// other, so that each can name all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// For plain clients.
    pub plain: (String, u16),
    /// For clients of Sentinel.
    pub sentinel: Option<(String, u16)>,
    /// For clients of Redis Cluster.
    pub cluster: Option<(String, u16)>,
}

/// The last contact with a member over the link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contact {
    /// When it was, by this node's uptime in milliseconds; none if there was none yet.
    pub(crate) seen_at: Option<UptimeMs>,
    /// How long the last round trip took.
    pub(crate) round_trip: Option<Duration>,
    /// How far the member's clock is ahead; none before it has answered.
    pub(crate) offset: Option<Offset>,
    /// Whether the member said that it is admitted to the cluster; none before it has answered.
    pub(crate) admission: Option<Admission>,
    /// The ring that the member last said it goes by.
    pub(crate) ring: Option<Fingerprint>,
    /// The readiness that the member last reported.
    pub(crate) readiness: Option<Readiness>,
}

impl Health {
    /// Changes the row of a member.
    pub(crate) fn change<T>(&self, member: &NodeId, change: impl FnOnce(&mut Peer) -> T) -> T {
        change(self.members.lock().entry(member.clone()).or_default())
    }

    /// Reads the row of a member.
    pub(crate) fn look<T: Default>(&self, member: &NodeId, look: impl FnOnce(&Peer) -> T) -> T {
        self.members.lock().get(member).map(look).unwrap_or_default()
    }

    pub(crate) fn contact(&self, member: &NodeId) -> Contact {
        self.look(member, |peer| peer.contact)
    }

    /// The members that are set apart: they own no slot.
    pub(crate) fn apart(&self) -> Arc<BTreeSet<NodeId>> {
        self.apart.borrow().clone()
    }

    /// Notes that gossip has reported a new process of a member. The process may die before this node first calls it, and the
    /// admin API shows a time for it even then.
    pub(crate) fn note_up(&self, member: &NodeId, now: UptimeMs) {
        self.change(member, |Peer { contact, .. }| {
            (contact.seen_at, contact.admission, contact.readiness) = (Some(now), None, None);
        });
    }

    /// Notes what a member's answer showed: its admission, its wall clock beside this node's, and the round trip. Returns the
    /// clock's offset if it is apart from now on, or no longer.
    pub(crate) fn note_answer(
        &self,
        member: &NodeId,
        (admission, clocks, round_trip): (Admission, (UnixMs, UnixMs), Duration),
        now: UptimeMs,
    ) -> Option<Offset> {
        self.change(member, |Peer { contact, .. }| {
            let former = contact.offset;
            let offset = Offset::measure(former, clocks.0, clocks.1, round_trip);
            *contact = Contact {
                seen_at: Some(now),
                round_trip: Some(round_trip),
                admission: Some(admission),
                offset: Some(offset),
                ..*contact
            };
            (offset.is_apart != former.is_some_and(|former| former.is_apart)).then_some(offset)
        })
    }

    /// Milliseconds by which the clock that is furthest ahead is ahead of this node's, as of the last beat.
    pub(crate) fn ahead_ms(&self) -> u64 {
        self.ahead_ms.load(Ordering::Relaxed)
    }

    /// Finds the clock that is furthest ahead. Runs on every beat.
    pub(crate) fn compare_clocks(&self, now: UptimeMs) {
        // A member that fell silent longer ago was at most this far ahead, so it has stamped nothing that is later than now.
        let is_recent =
            |contact: &&Contact| contact.seen_at.is_some_and(|seen_at| now <= seen_at + FOLLOWED_MS as u64);
        let members = self.members.lock();
        let heard = members.values().map(|peer| &peer.contact).filter(is_recent);
        let ahead = heard.filter_map(|contact| Some(contact.offset?.ahead_ms));
        let ahead_ms = ahead.filter(|ahead_ms| *ahead_ms <= FOLLOWED_MS).max().unwrap_or(0).max(0);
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

    /// Notes an answer at `now` from a member whose clock is ahead by `ahead_ms`.
    fn answer(health: &Health, member: &str, ahead_ms: i64, now: UptimeMs) {
        let theirs = WALL_MS.saturating_add_signed(ahead_ms);
        let answer = (Admission::Admitted, (UnixMs(theirs), UnixMs(WALL_MS)), Duration::ZERO);
        health.note_answer(&id(member), answer, now);
    }

    #[test]
    fn the_clock_that_is_furthest_ahead_is_followed_while_its_member_is_heard() {
        let health = Health::default();
        answer(&health, "b", -5000, UptimeMs(100));
        health.compare_clocks(UptimeMs(100));
        assert_eq!(health.ahead_ms(), 0, "a clock that is behind is not followed");
        answer(&health, "c", 400, UptimeMs(100));
        answer(&health, "d", FOLLOWED_MS + 1, UptimeMs(100));
        health.compare_clocks(UptimeMs(100 + FOLLOWED_MS as u64));
        assert_eq!(health.ahead_ms(), 400, "nor is one that is too far ahead");
        health.compare_clocks(UptimeMs(101 + FOLLOWED_MS as u64));
        assert_eq!(health.ahead_ms(), 0, "c fell silent");
    }

    #[test]
    fn a_new_process_of_a_member_has_not_said_whether_it_is_admitted() {
        let health = Health::default();
        answer(&health, "b", 0, UptimeMs(100));
        health.note_up(&id("b"), UptimeMs(200));
        let contact = health.contact(&id("b"));
        assert_eq!((contact.seen_at, contact.admission), (Some(UptimeMs(200)), None));
    }
}
