//! Read repair: asks all owners of a key what they hold, when one of them cannot answer alone, and gives the newest record to the
//! owners that lack it.
//!
//! [`Replies`] says what the answers prove. This module does not decide which owner acts; `request::route` does. Invariant: unless an
//! owner knows that no newer record exists, every member is asked, by the coordinator's ring and by the ring of each member that
//! answers. Members that have left and still hand over are asked, too. A member is left out only if neither the coordinator nor any
//! member that answered has heard it for a while, or if it has just said that it is a bystander.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::replicate::Copied;
use crate::link::{LinkError, SILENCE};
use crate::model::{Basis, Fingerprint, Key, Leases, NodeId, Record, Slot, Tombstone, UptimeMs, Version};
use crate::node::error::unexpected;
use crate::node::leases::lease::UNHEARD_FOR;
use crate::node::message::{Reply, Request};
use crate::node::request::owner::Stamped;
use crate::node::{Node, NodeError};

/// How many evicted records of one batch are asked for at a time.
const RECALLING_MAX: usize = 128;

/// What one node's store has under a key, and what that node knows about the slot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Peeked {
    /// The record, if there is a live one.
    pub record: Option<Record>,
    /// What its write was done on, if that is known.
    pub basis: Option<Basis>,
    /// How much the record, or its absence, says about the other owners' records.
    pub state: ReplicaState,
    /// The members from which nothing arrives.
    pub unheard: Vec<NodeId>,
    /// The members of the answering node's ring, if the asking node has another ring.
    pub members: Vec<(NodeId, SocketAddr)>,
    /// The uptime of the answering process, in milliseconds.
    pub at: UptimeMs,
}

/// How far a node may answer for a slot, by the asking node's ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// It may lack acknowledged writes, or hold some that an owner lacks.
    #[default]
    Unknown,
    /// It has all acknowledged writes, except those that other owners may have done meanwhile.
    InSync,
    /// No other node has anything newer.
    LeaseHolder,
    /// It does not own the slot, and the owners have all that it holds there.
    Bystander,
}

/// By slot: the members that were no bystanders when a failover last asked all of them, and when it began.
#[derive(Debug, Default)]
pub(crate) struct Involved(parking_lot::Mutex<BTreeMap<Slot, (Vec<NodeId>, UptimeMs)>>);

impl Involved {
    /// Forgets the failovers that began over a lease ago. True if any are left.
    pub(crate) fn expire(&self, now: UptimeMs) -> bool {
        let mut slots = self.0.lock();
        slots.retain(|_, (_, at)| now < *at + Leases::LEASE_MS);
        !slots.is_empty()
    }
}

impl Node {
    /// Asks all owners. If that is not conclusive, asks all other members, too. Further failovers in the slot leave out the bystanders
    /// for [`UNHEARD_FOR`]: until then, no member that has just answered can count as unheard.
    pub(crate) async fn ask_owners(&self, key: &Key, deadline: Instant) -> Replies {
        let (placement, slot, began) = (self.0.ownership.placement_full(), key.slot(), self.uptime_ms());
        // Read before the owners answer: a member that becomes a bystander later has handed over what these answers lack.
        let (ring, known) = (placement.ring.fingerprint(), placement.involved.0.lock().get(&slot).cloned());
        let answers = self.peek_all(ring, placement.owners(slot).collect(), key, deadline).await;
        let mut found = Replies { owners: answers.len(), is_everybody: false, answers };
        if found.is_conclusive() {
            return found;
        }
        let known = known.filter(|(_, at)| self.uptime_ms() < *at + UNHEARD_FOR.as_millis() as u64);
        let mut others = placement.addresses.clone();
        if let Some((involved, _)) = &known {
            // Only its lease keeps a bystander from acting under another ring.
            others.retain(|member, _| involved.contains(member) || !placement.has_lease_of(member, began));
        }
        // This node counts, too: while it leaves, no ring has it, and it still holds what it has not handed over.
        others.insert(self.id().clone(), self.0.address);
        others.retain(|member, _| !placement.ring.owns(member, slot));
        found.answers.extend(self.peek_all(ring, others.into_iter().collect(), key, deadline).await);
        found.is_everybody = true;
        let more: BTreeMap<NodeId, SocketAddr> = found.not_asked().cloned().collect();
        found.answers.extend(self.peek_all(ring, more.into_iter().collect(), key, deadline).await);
        if let Some(involved) = found.involved().filter(|_| known.is_none()) {
            placement.involved.0.lock().insert(slot, (involved, began));
        }
        found
    }

    /// Asks all owners but one. That one holds the read leases and has no record, or has evicted this version.
    pub(crate) async fn ask_owners_besides(
        &self,
        key: &Key,
        (one, evicted): (&NodeId, Option<Version>),
        deadline: Instant,
    ) -> Replies {
        let placement = self.0.ownership.placement_full();
        let others = placement.owners(key.slot()).filter(|(owner, _)| owner != one).collect();
        let tombstone = |version| Record::Tombstone(Tombstone::of_evicted(version, self.uptime_ms()));
        let (record, state) = (evicted.map(tombstone), ReplicaState::LeaseHolder);
        let mut answers = vec![(one.clone(), Ok(Peeked { record, state, ..Peeked::default() }))];
        answers.extend(self.peek_all(placement.ring.fingerprint(), others, key, deadline).await);
        Replies { owners: answers.len(), is_everybody: false, answers }
    }

    /// Takes over the records that this primary may lack and that conditions are about: it has evicted them, or a former owner has
    /// not brought them yet. Returns the indexes of the operations that cannot be decided now.
    pub(crate) async fn recall_missing(&self, operations: &[Stamped<'_>], deadline: Instant) -> Vec<usize> {
        if !operations.iter().any(|(_, operation)| operation.is_conditional()) {
            return Vec::new();
        }
        let (placement, now) = (self.0.ownership.placement_full(), self.uptime_ms());
        let deadline = deadline.min(Instant::now() + SILENCE);
        let (mut recalling, mut unsure) = (Vec::new(), Vec::new());
        for (index, (version, operation)) in
            operations.iter().enumerate().filter(|(_, one)| one.1.is_conditional())
        {
            let (key, slot) = (operation.key(), operation.key().slot());
            let is_synced = placement.is_synced(slot);
            if placement.ring.primary(slot) != Some(self.id()) || !self.rules_alone(&placement, slot) {
                // The leases may arrive before the decision, which would then be made without the recall.
                unsure.push(index);
            } else if !is_synced || self.0.local.store.may_have_evicted(key, now) {
                recalling.push(self.recall(index, (key, *version), is_synced, deadline));
            }
        }
        let silent = stream::iter(recalling).buffered(RECALLING_MAX).filter_map(std::future::ready);
        silent.chain(stream::iter(unsure)).collect().await
    }

    async fn recall(
        &self,
        index: usize,
        (key, version): (&Key, Version),
        is_synced: bool,
        deadline: Instant,
    ) -> Option<usize> {
        let (found, is_known) = if is_synced {
            let found = self.ask_owners_besides(key, (self.id(), None), deadline).await;
            let is_known = found.answers.iter().all(|(_, answer)| is_certain(answer));
            (found, is_known)
        } else {
            let found = self.ask_owners(key, deadline).await;
            // This write may have been decided here before, and a former owner may have done another one since then.
            let version =
                self.0.local.recent.answer(version).and_then(|edited| edited.version).unwrap_or(version);
            let basis = self.0.local.recent.basis(version);
            let has_rival = basis.is_some_and(|basis| found.has_rival(version, basis.version()));
            let is_known = found.is_conclusive() && !has_rival;
            (found, is_known)
        };
        self.keep_newest(key, &found);
        (!is_known).then_some(index)
    }

    /// Asks these members what their own stores have. The coordinator's ring may lack some of them.
    pub(crate) async fn peek_all(
        &self,
        ring: Fingerprint,
        members: Vec<(NodeId, SocketAddr)>,
        key: &Key,
        deadline: Instant,
    ) -> Vec<Holding> {
        let asking = members.into_iter().map(async |(member, address)| {
            let peeked = self.peek(ring, (&member, address), key, deadline).await;
            (member, peeked)
        });
        join_all(asking).await
    }

    /// What this node's own store has of a key.
    pub(crate) fn peek_here(&self, key: &Key, theirs: Fingerprint) -> Peeked {
        let placement = self.0.ownership.placement();
        let (slot, now) = (key.slot(), self.uptime_ms());
        let is_sure = self.is_admitted() && placement.owns(slot) && theirs == placement.ring.fingerprint();
        let state = if is_sure && self.may_answer(&placement, slot) {
            ReplicaState::LeaseHolder
        } else if is_sure && self.0.ownership.is_current(&placement, now) && placement.is_synced(slot) {
            ReplicaState::InSync
        } else if self.0.ownership.is_bystander(slot) {
            ReplicaState::Bystander
        } else {
            ReplicaState::Unknown
        };
        let record = self.0.local.store.peek(key, now);
        let basis = record.as_ref().and_then(|record| self.0.local.recent.basis(record.version()));
        let unheard = self.unheard(&placement);
        let members = if theirs == placement.ring.fingerprint() { Vec::new() } else { placement.members() };
        Peeked { record, basis, state, unheard, members, at: now }
    }

    async fn peek(
        &self,
        ring: Fingerprint,
        (member, address): (&NodeId, SocketAddr),
        key: &Key,
        deadline: Instant,
    ) -> Result<Peeked, LinkError> {
        if member == self.id() {
            return Ok(self.peek_here(key, ring));
        }
        let request = Request::Peek { key: key.clone(), ring };
        let reply = self.0.links.call((member, address), &request, deadline).await;
        match reply.map_err(|error| self.refused_if_gone(member, error))? {
            Reply::Peeked(peeked) => {
                // Another owner may get the record from here, and has to know what it was done on.
                if let (Some(record), Some(basis)) = (&peeked.record, peeked.basis) {
                    self.0.local.recent.note(record.version(), basis, self.uptime_ms());
                }
                Ok(*peeked)
            }
            other => {
                if self.0.complaints.is_due("peek") {
                    tracing::warn!(
                        error = %unexpected(member, &other),
                        "a peek was not answered; more like it are not logged for a minute"
                    );
                }
                Err(LinkError::Broken(address))
            }
        }
    }

    /// Gives the newest record to all owners that lack it. A failure is ignored: the record stays where it was found, and sync
    /// brings it later.
    pub(crate) async fn repair(&self, key: &Key, found: &Replies, deadline: Instant) {
        let behind: Vec<_> = found.behind().collect();
        join_all(behind.into_iter().map(|owner| self.repair_owner(key, found, owner, deadline))).await;
    }

    /// Gives the newest record to an owner that lacks it. False if the owner did not take it.
    pub(crate) async fn repair_owner(
        &self,
        key: &Key,
        found: &Replies,
        owner: &NodeId,
        deadline: Instant,
    ) -> bool {
        let Some((_, newest)) = found.newest().filter(|_| found.behind().any(|behind| behind == owner))
        else {
            return true;
        };
        if owner == self.id() {
            self.keep_newest(key, found);
            return true;
        }
        let basis = self.0.local.recent.basis(newest.version());
        let (ring, item) = (self.ring().fingerprint(), (key.clone(), newest.clone(), basis));
        let copied = self.copy_to(owner, ring, [item].into_iter(), deadline).await;
        matches!(copied, Copied::Held { .. })
    }

    /// Keeps the newest record that was found in this node's own store.
    fn keep_newest(&self, key: &Key, found: &Replies) {
        let Some((_, newest)) = found.newest() else { return };
        self.0.local.keep(key, newest.clone(), None, self.uptime_ms());
    }
}

/// A member, and what it holds.
pub(crate) type Holding = (NodeId, Result<Peeked, LinkError>);

/// The answers of the members that were asked. Those of the owners come first, in the order of the ring.
pub(crate) struct Replies {
    pub(crate) owners: usize,
    pub(crate) is_everybody: bool,
    pub(crate) answers: Vec<Holding>,
}

impl Replies {
    /// Whether no member can have a newer record than those found.
    pub(crate) fn is_conclusive(&self) -> bool {
        let is_certain = |(member, answer): &Holding| is_certain(answer) || self.is_unheard(member);
        self.has(ReplicaState::LeaseHolder)
            || self.has(ReplicaState::InSync) && self.owners().iter().all(is_certain)
            || self.is_everybody && self.answers.iter().all(is_certain) && self.not_asked().next().is_none()
    }

    /// The members that are no bystanders. None unless the answers are conclusive, and all under one ring.
    fn involved(&self) -> Option<Vec<NodeId>> {
        let is_settled = self.is_conclusive() && self.peeked().all(|(_, peeked)| peeked.members.is_empty());
        let is_involved =
            |one: &&Holding| !matches!(one.1, Ok(Peeked { state: ReplicaState::Bystander, .. }));
        is_settled
            .then(|| self.answers.iter().filter(is_involved).map(|(member, _)| member.clone()).collect())
    }

    /// Members that only the ring of another member names. The coordinator may have stalled, or is about to hear of them.
    fn not_asked(&self) -> impl Iterator<Item = &(NodeId, SocketAddr)> {
        let named = self.peeked().flat_map(|(_, peeked)| &peeked.members);
        named.filter(|(member, _)| !self.answers.iter().any(|(asked, _)| asked == member))
    }

    fn has(&self, state: ReplicaState) -> bool {
        self.peeked().any(|(_, peeked)| peeked.state == state)
    }

    /// Whether no member that answered hears this one.
    fn is_unheard(&self, member: &NodeId) -> bool {
        self.is_everybody && self.peeked().all(|(_, peeked)| peeked.unheard.contains(member))
    }

    fn owners(&self) -> &[Holding] {
        &self.answers[..self.owners]
    }

    /// The members that answered, and what they hold.
    fn peeked(&self) -> impl Iterator<Item = (&NodeId, &Peeked)> {
        peeked(&self.answers)
    }

    /// The first owner that answered. If none did, the member that holds the newest record.
    pub(crate) fn first(&self) -> Option<&NodeId> {
        let owner = self.actors().next().map(|(owner, _)| owner);
        owner.or_else(|| self.newest().map(|(holder, _)| holder))
    }

    /// The owners that may act, each with its own time when it answered.
    pub(crate) fn actors(&self) -> impl Iterator<Item = (&NodeId, UptimeMs)> {
        peeked(self.owners()).map(|(owner, peeked)| (owner, peeked.at))
    }

    /// The newest record, and a member that holds it.
    pub(crate) fn newest(&self) -> Option<(&NodeId, &Record)> {
        let records = self.peeked().filter_map(|(holder, peeked)| Some((holder, peeked.record.as_ref()?)));
        // Among equal records the first one counts, so that an owner comes before other members.
        records.reduce(|best, next| if rank(next.1) > rank(best.1) { next } else { best })
    }

    /// Whether a member has another version of the key than `own`, and than the one that it was decided on or older ones.
    pub(crate) fn has_rival(&self, own: Version, on: Option<Version>) -> bool {
        let mut held = self.peeked().filter_map(|(_, peeked)| Some(peeked.record.as_ref()?.version()));
        held.any(|held| held != own && Some(held) > on)
    }

    /// The error for a request that these answers are not enough to complete.
    pub(crate) fn failure(&self) -> NodeError {
        let has_actor = self.actors().next().is_some();
        let silent = if has_actor { &self.answers } else { self.owners() };
        let reasons: Vec<String> =
            silent.iter().filter_map(|(_, answer)| Some(answer.as_ref().err()?.to_string())).collect();
        let what = if has_actor {
            "a member that may hold the key does not answer"
        } else {
            "no owner of the key could be reached"
        };
        NodeError::ForwardFailed(format!("{what}: {}", reasons.join("; ")))
    }

    /// The owners that answered and lack the newest record.
    pub(crate) fn behind(&self) -> impl Iterator<Item = &NodeId> {
        let newest = self.newest().map(|(_, record)| rank(record));
        let lacks = move |peeked: &Peeked| peeked.record.as_ref().map(rank) < newest;
        peeked(self.owners()).filter(move |(_, peeked)| lacks(peeked)).map(|(owner, _)| owner)
    }
}

/// Whether the member has answered, or its process is known to be gone.
pub(crate) fn is_certain(answer: &Result<Peeked, LinkError>) -> bool {
    matches!(answer, Ok(_) | Err(LinkError::Refused(_)))
}

/// The order of records: the greater one counts. Of one version, an entry counts more than a tombstone, because one member may
/// have evicted what another still holds.
fn rank(record: &Record) -> (Version, bool) {
    (record.version(), matches!(record, Record::Entry(_)))
}

fn peeked(answers: &[Holding]) -> impl Iterator<Item = (&NodeId, &Peeked)> {
    answers.iter().filter_map(|(member, answer)| Some((member, answer.as_ref().ok()?)))
}

#[cfg(test)]
mod tests;
