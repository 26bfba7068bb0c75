//! Read repair. Normally, one owner serves a key from its own replica. If that owner is unreachable or may be
//! out of date, the coordinator queries all owners and sends the newest record to those with a stale replica.
//! `request::route` then chooses the owner that executes the operation.
//!
//! Invariant: if a non-owner could have a newer record, the coordinator queries every node that may hold the
//! key:
//! - The members of its own ring.
//! - The members of each responder's ring.
//! - Nodes that have left the cluster but are still handing off records.
//!
//! The coordinator ignores a node in only two cases:
//! - Neither the coordinator nor any responder has heard from the node recently.
//! - The node does not own the slot, and recently reported that it has handed off all of the slot's records.
//!
//! Even the newest record in the responses may be stale. For example, node B misses the deletion of a key,
//! and node A later drops the tombstone. Only B returns a record, but that record must be ignored; see
//! `Replies::judged`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::message::{Item, Knowledge, Omit, Origin, PeekResponse, ReplicaState};
use super::replicate::{Delivery, IN_FLIGHT_MS, ReplicateResult};
use crate::link::{FanOut, LinkError};
use crate::node::error::unexpected;
use crate::node::leases::placement::SILENT_AFTER;
use crate::node::message::{Refusal, Reply, Request};
use crate::node::{Node, NodeError, Operation, Outcome};
use crate::ring::Fingerprint;
use crate::store::Held;
use crate::types::{Entry, Key, Moment, NodeId, Record, Tombstone, UptimeMs, Value, Version, is_injected};

/// What a node wants to know about a key.
#[derive(Clone, Copy)]
pub(crate) struct Query<'a> {
    key: &'a Key,
    /// Whether the query is for a client. It then needs the value, and counts as an access for LRU eviction.
    is_use: bool,
    /// The read that the holder of a large collection runs, instead of sending all of it.
    read: Option<&'a Operation>,
    /// Shared by the requests to all members.
    fan_out: Option<&'a FanOut>,
}

impl Query<'_> {
    pub(crate) fn metadata(key: &Key) -> Query<'_> {
        Query { key, is_use: false, read: None, fan_out: None }
    }

    pub(crate) fn record(key: &Key) -> Query<'_> {
        Query { key, is_use: true, read: None, fan_out: None }
    }

    pub(crate) fn for_operation(operation: &Operation) -> Query<'_> {
        Query { read: operation.is_plain_read().then_some(operation), ..Query::record(operation.key()) }
    }
}

impl Node {
    /// Queries all owners of a key. If a non-owner could have a newer record, queries the other members too,
    /// except those that are known to have handed off the key's slot.
    pub(crate) async fn query_owners(&self, query: Query<'_>, deadline: Instant) -> Replies {
        let (started, fan_out) = (Instant::now(), FanOut::default());
        let query = Query { fan_out: Some(&fan_out), ..query };
        self.collect_responses(query, deadline).await.judged(started.elapsed())
    }

    async fn collect_responses(&self, query: Query<'_>, deadline: Instant) -> Replies {
        let (placement, slot, started) =
            (self.ownership.placement_full(), query.key.slot(), self.clock.uptime_ms());
        // `cached` lists the members that may still hold records in the slot. Load this list before querying
        // the owners. Otherwise, a member could hand off the record after the owners report a miss, but
        // before the list is loaded. This node would then skip that member and never find the record.
        let (ring, cached) = (placement.ring.fingerprint(), placement.undrained.get(slot));
        let responses = self.peek_all(ring, placement.owners(slot).collect(), query, deadline).await;
        let mut found = Replies::of_owners(responses);
        if found.is_conclusive() {
            return found;
        }
        let cached = cached.filter(|(_, at)| self.clock.uptime_ms() < *at + SILENT_AFTER.as_millis() as u64);
        let mut others = placement.addresses.clone();
        if let Some((undrained, _)) = &cached {
            // Skip the members that have no records left in the slot. This is safe only if a member uses this
            // node's ring: under a different ring, it could still be accepting writes as an owner. So skip a
            // member only if it has granted this node a valid lease, which proves that the rings match.
            others
                .retain(|member, _| undrained.contains(member) || !placement.has_lease_from(member, started));
        }
        // Always query the local store too. If this node is leaving, it is no longer in the ring, but it may
        // still hold records that it has not handed off.
        others.insert(self.id().clone(), self.address);
        others.retain(|member, _| !placement.ring.owns(member, slot));
        found.responses.extend(self.peek_all(ring, others.into_iter().collect(), query, deadline).await);
        found.queried_all = true;
        let more: BTreeMap<NodeId, SocketAddr> = found.not_queried().cloned().collect();
        found.responses.extend(self.peek_all(ring, more.into_iter().collect(), query, deadline).await);
        if let Some(undrained) = found.undrained().filter(|_| cached.is_none()) {
            placement.undrained.insert(slot, undrained, started);
        }
        found
    }

    /// Queries the other owners of a key after a miss on `known_owner`. `known_owner` has not missed any
    /// writes, but it may have evicted the key. `evicted` is the version that it evicted, if known.
    pub(crate) async fn query_other_owners(
        &self,
        query: Query<'_>,
        (known_owner, evicted): (&NodeId, Option<Version>),
        deadline: Instant,
    ) -> Replies {
        let (placement, fan_out) = (self.ownership.placement_full(), FanOut::default());
        let query = Query { fan_out: Some(&fan_out), ..query };
        let others = placement.owners(query.key.slot()).filter(|(owner, _)| owner != known_owner).collect();
        let (ring, started) = (placement.ring.fingerprint(), Instant::now());
        let mut responses = self.peek_all(ring, others, query, deadline).await;
        let record = evicted.map(|version| Record::Tombstone(Tombstone::for_evicted(version)));
        let mut known =
            Ok(PeekResponse { record, state: ReplicaState::LeaseHolder, ..PeekResponse::default() });
        // To save a round trip, `known` is built locally instead of querying `known_owner`. That is enough in
        // the common case, where no owner has the key. If another owner does have an entry, query
        // `known_owner` after all, because the staleness check and read repair need its real response.
        if peeked(&responses).any(|(_, peeked)| matches!(peeked.record, Some(Record::Entry(_))))
            && let Some(address) = placement.addresses.get(known_owner)
        {
            known = self.peek(ring, (known_owner, *address), query, deadline).await;
            if known.is_err() {
                responses.retain(|(_, response)| response.as_ref().is_ok_and(PeekResponse::is_current));
            }
        }
        responses.insert(0, (known_owner.clone(), known));
        Replies::of_owners(responses).judged(started.elapsed())
    }

    /// Queries each of `members` for its local record of a key. The members do not have to be in this node's
    /// ring.
    pub(crate) async fn peek_all(
        &self,
        ring: Fingerprint,
        members: Vec<(NodeId, SocketAddr)>,
        query: Query<'_>,
        deadline: Instant,
    ) -> Vec<MemberResponse> {
        let queries = members.into_iter().map(async |(member, address)| {
            let peeked = self.peek(ring, (&member, address), query, deadline).await;
            (member, peeked)
        });
        join_all(queries).await
    }

    /// Builds this node's response to `Request::Peek`, a query for its local record of `key`. `theirs` is the
    /// fingerprint of the requester's ring.
    pub(crate) fn peek_locally(
        &self,
        key: &Key,
        theirs: Fingerprint,
        is_use: bool,
        omit: &Omit,
    ) -> PeekResponse {
        let placement = self.ownership.placement();
        let (slot, now) = (key.slot(), self.clock.uptime_ms());
        let is_owner =
            self.lifecycle.is_admitted() && placement.owns(slot) && theirs == placement.ring.fingerprint();
        let state = if is_owner && self.can_serve_locally(&placement, slot) {
            ReplicaState::LeaseHolder
        } else if is_owner && self.ownership.is_current(&placement, now) && placement.is_synced(slot) {
            ReplicaState::InSync
        } else if self.ownership.is_drained(slot) {
            ReplicaState::Drained
        } else {
            ReplicaState::Unknown
        };
        // `lag_ms` is how long this node may have been missing writes. Compute it before reading the record.
        // Otherwise, this node could read a stale record, catch up, and then report no lag for that record.
        let lag_ms = self.ownership.lag_ms(slot, now);
        let (held, is_unconfirmed) = self.local.unconfirmed.read(&self.local.store, key, now);
        let (mut record, knowledge) = match held {
            Held::Record(record, _) => (Some(record), Knowledge::Held { lag_ms }),
            Held::Nothing { flush, low_water_mark: None } => (flush, Knowledge::Nothing),
            // Without a majority, the others assume a partition, and would distrust their records because of the mark.
            Held::Nothing { flush, low_water_mark: Some(mark) }
                if self.ownership.is_from_before_resume(mark, now) && !is_injected("stall-is-partition") =>
            {
                (flush, Knowledge::Nothing)
            }
            Held::Nothing { flush, low_water_mark: Some(mark) } => {
                (flush, Knowledge::Forgotten { age_ms: mark.age_ms(now) })
            }
        };
        if is_use && lag_ms == 0 && matches!(record, Some(Record::Entry(_))) {
            self.local.store.touch(key, now);
        }
        let base = record.as_ref().and_then(|record| self.local.recent.base_version(record.version()));
        let silent_members = self.silent_members(&placement);
        let members = if theirs == placement.ring.fingerprint() { Vec::new() } else { placement.members() };
        let answer = large_collection(&mut record).and_then(|entry| self.omit(entry, omit, now));
        PeekResponse {
            record,
            answer,
            is_unconfirmed,
            knowledge,
            base,
            state,
            silent_members,
            members,
            at: now,
        }
    }

    /// Removes the value from `entry` if the requester does not need it. Returns the outcome of its read.
    fn omit(&self, entry: &mut Entry, omit: &Omit, now: UptimeMs) -> Option<Result<Outcome, Refusal>> {
        let answer = match omit {
            Omit::Answering(read) if read.is_plain_read() => {
                Some(self.answer(read, Outcome::Hit(entry.clone()), now))
            }
            Omit::Version(version) if *version == entry.version => None,
            Omit::Always => None,
            _ => return None,
        };
        entry.value = Value::default();
        answer
    }

    async fn peek(
        &self,
        ring: Fingerprint,
        (member, address): (&NodeId, SocketAddr),
        query: Query<'_>,
        deadline: Instant,
    ) -> Result<PeekResponse, LinkError> {
        let Query { key, is_use, read, fan_out } = query;
        let is_comparing = read.is_none() && member != self.id();
        let mut own = is_comparing.then(|| self.local.store.peek(key, self.clock.uptime_ms())).flatten();
        let omit = match (read, large_collection(&mut own)) {
            _ if !is_use => Omit::Always,
            (Some(read), _) => Omit::Answering(Box::new(read.clone())),
            (None, own) => own.map_or(Omit::Never, |own| Omit::Version(own.version)),
        };
        if member == self.id() {
            return Ok(self.peek_locally(key, ring, is_use, &omit));
        }
        let request = Request::Peek { key: key.clone(), ring, is_use, omit };
        let reply = self.links.call_in(fan_out, (member, address), &request, deadline).await;
        match reply.map_err(|error| self.refused_if_gone(member, error))? {
            Reply::Peeked(mut peeked) => {
                // The value is held while the other owners respond and are repaired, before any client budget applies.
                if let Some(Record::Entry(Entry { value: Value::Flat(value), .. })) = &mut peeked.record {
                    *value = self.links.frame_memory().track(std::mem::take(value));
                }
                if let (Some(Record::Entry(theirs)), Some(own)) =
                    (&mut peeked.record, large_collection(&mut own))
                    && theirs.version == own.version
                {
                    theirs.value = own.value.clone();
                }
                // If the responder's ring is at most half the size of ours, the responder was on the minority
                // side of a partition. It may not know yet that it missed the majority's writes, so it can
                // report too small a lag. Raise `lag_ms` to at least the time since the partition began.
                let is_minority = (1..=self.ring().members().len() / 2).contains(&peeked.members.len());
                if let (Knowledge::Held { lag_ms }, true) = (&mut peeked.knowledge, is_minority) {
                    let now = self.clock.uptime_ms();
                    let separated_at =
                        self.ownership.inspect(|state| state.synced_at.separated_at(member, now));
                    *lag_ms = separated_at.map_or(0, |at| now.since(at)).max(*lag_ms);
                }
                // Remember which version the write's condition was checked against (`base`). Read repair
                // sends `base` with the record, so that the receiver can detect conflicts.
                if let (Some(record), Some(base)) = (&peeked.record, peeked.base) {
                    self.local.recent.record_write(record.version(), base, self.clock.uptime_ms());
                }
                Ok(*peeked)
            }
            other => {
                if self.log_limiter.should_log("peek") {
                    tracing::warn!(
                        error = %unexpected(member, &other),
                        log_rate_limited = true, "unexpected response to a key lookup"
                    );
                }
                Err(LinkError::Broken(address))
            }
        }
    }

    /// Sends the newest record to all owners whose replica is stale or missing. Failures are ignored: if an
    /// owner missed the write, background sync sends it later.
    pub(crate) async fn repair(&self, key: &Key, found: &Replies, deadline: Instant) {
        let behind: Vec<_> = found.behind().collect();
        join_all(behind.into_iter().map(|owner| self.repair_owner(key, found, owner, deadline))).await;
    }

    /// Sends the newest record to `owner` if that owner's replica is stale or missing. Returns `false` if the
    /// owner needed the record but did not acknowledge it.
    pub(crate) async fn repair_owner(
        &self,
        key: &Key,
        found: &Replies,
        owner: &NodeId,
        deadline: Instant,
    ) -> bool {
        let is_behind = found.behind().any(|behind| behind == owner);
        let Some(mut item) = found.newest_for(key, owner).filter(|_| is_behind) else { return true };
        if owner == self.id() {
            self.receive(&item);
            return true;
        }
        item.base = self.local.recent.base_version(item.record.version());
        let (ring, items) = (self.ring().fingerprint(), [item].into_iter());
        let result = self.replicate_to(owner, ring, items, Delivery::Independent, deadline).await;
        matches!(result, ReplicateResult::Applied(_))
    }
}

impl PeekResponse {
    /// Returns whether the responder has a record of the key and cannot have missed a newer one.
    fn is_current(&self) -> bool {
        self.knowledge == Knowledge::Held { lag_ms: 0 }
    }
}

/// A queried member, and its response or the error.
pub(crate) type MemberResponse = (NodeId, Result<PeekResponse, LinkError>);

/// The responses of the queried members. The owners come first, in ring order.
pub(crate) struct Replies {
    pub(crate) owners: usize,
    pub(crate) queried_all: bool,
    pub(crate) responses: Vec<MemberResponse>,
    /// How long the queries took, in milliseconds.
    elapsed_ms: u64,
    /// The holder and version of each record that was removed from the responses as possibly stale.
    ignored: Vec<(NodeId, Version)>,
}

impl Replies {
    fn of_owners(responses: Vec<MemberResponse>) -> Replies {
        Replies { owners: responses.len(), queried_all: false, responses, elapsed_ms: 0, ignored: Vec::new() }
    }

    /// Removes the key's records from the responses if they may be stale.
    ///
    /// For example, node B returns a record, but may have missed the last 10 s of writes (its *lag*). Node A
    /// has no record, but reports that writes older than 5 s may have been evicted or purged. B could have
    /// missed a write from 7 s ago that A no longer has, so B's record cannot be trusted.
    ///
    /// If several nodes return a record, the smallest lag is used. The duration of the queries (`elapsed`) is
    /// added to the lag, because the nodes responded at different times.
    fn judged(mut self, elapsed: Duration) -> Replies {
        self.elapsed_ms = elapsed.as_millis() as u64 + 1;
        let lag_ms =
            self.lag_ms().filter(|lag_ms| *lag_ms > 0).map(|lag_ms| lag_ms.saturating_add(self.elapsed_ms));
        let has_forgotten = |(_, peeked): (_, &PeekResponse)| matches!(peeked.knowledge, Knowledge::Forgotten { age_ms } if Some(age_ms) <= lag_ms);
        if !self.peeked().any(has_forgotten) {
            return self;
        }
        for (holder, response) in &mut self.responses {
            if let Ok(peeked @ PeekResponse { knowledge: Knowledge::Held { .. }, .. }) = response {
                self.ignored.extend(peeked.record.take().map(|record| (holder.clone(), record.version())));
                peeked.knowledge = Knowledge::Nothing;
            }
        }
        self
    }

    /// Frees the values that neither `operation` nor a repair needs, because both can wait for other nodes.
    pub(crate) fn trimmed_for(mut self, operation: &Operation) -> Replies {
        let is_needed = !operation.is_write() || self.behind().next().is_some();
        let holder = self.newest().filter(|_| is_needed).map(|(holder, _)| holder.clone());
        for (member, response) in &mut self.responses {
            if let Ok(PeekResponse { record: Some(Record::Entry(entry)), .. }) = response
                && holder.as_ref() != Some(member)
            {
                entry.value = Value::default();
            }
        }
        self
    }

    /// Returns the smallest lag among the responders that have a record of the key. A node's lag is how long
    /// it may have been missing writes, in milliseconds.
    fn lag_ms(&self) -> Option<u64> {
        let lag_ms = |(_, peeked): (_, &PeekResponse)| match peeked.knowledge {
            Knowledge::Held { lag_ms } => Some(lag_ms),
            Knowledge::Nothing | Knowledge::Forgotten { .. } => None,
        };
        self.peeked().filter_map(lag_ms).min()
    }

    /// Builds the `Item` that sends the newest record to `target`. Returns `None` if there is no record, if a
    /// record is unconfirmed or has come without its value, or if `target` did not respond.
    pub(crate) fn newest_for(&self, key: &Key, target: &NodeId) -> Option<Item> {
        if self.has_unconfirmed() || self.answer().is_some() {
            return None;
        }
        let ((_, newest), (_, peeked)) =
            self.newest().zip(self.peeked().find(|(member, _)| *member == target))?;
        let lag_ms = self.lag_ms().unwrap_or(u64::MAX).saturating_add(self.elapsed_ms + IN_FLIGHT_MS);
        let origin = Origin::Read { current_at: Moment::from(peeked.at) - lag_ms };
        Some(Item { key: key.clone(), record: newest.clone(), base: None, origin, delta: None })
    }

    /// Returns `true` if the responses prove that no member has a record newer than the ones returned.
    pub(crate) fn is_conclusive(&self) -> bool {
        let is_definitive =
            |(member, response): &MemberResponse| is_definitive(response) || self.is_silent(member);
        self.has(ReplicaState::LeaseHolder)
            || self.has(ReplicaState::InSync) && self.owners().iter().all(is_definitive)
            || self.queried_all
                && self.responses.iter().all(is_definitive)
                && self.not_queried().next().is_none()
    }

    /// Returns the queried members that may still hold records in the slot. The caller caches this list, so
    /// that later queries can skip the other members.
    ///
    /// Returns `None` if the list could be incomplete: either the responses do not rule out a newer record on
    /// another node, or a responder uses a different ring.
    fn undrained(&self) -> Option<Vec<NodeId>> {
        let is_settled = self.is_conclusive() && self.peeked().all(|(_, peeked)| peeked.members.is_empty());
        let is_undrained = |entry: &&MemberResponse| {
            !matches!(entry.1, Ok(PeekResponse { state: ReplicaState::Drained, .. }))
        };
        is_settled
            .then(|| self.responses.iter().filter(is_undrained).map(|(member, _)| member.clone()).collect())
    }

    /// Returns the members that are in a responder's ring but have not been queried yet. This node may not
    /// know about them, for example because it was stalled when they joined.
    fn not_queried(&self) -> impl Iterator<Item = &(NodeId, SocketAddr)> {
        let listed = self.peeked().flat_map(|(_, peeked)| &peeked.members);
        listed.filter(|(member, _)| !self.responses.iter().any(|(queried, _)| queried == member))
    }

    fn has(&self, state: ReplicaState) -> bool {
        self.peeked().any(|(_, peeked)| peeked.state == state)
    }

    /// Returns `true` if no responder has heard from `member` recently. Always returns `false` until all
    /// members have been queried.
    fn is_silent(&self, member: &NodeId) -> bool {
        self.queried_all && self.peeked().all(|(_, peeked)| peeked.silent_members.contains(member))
    }

    fn owners(&self) -> &[MemberResponse] {
        &self.responses[..self.owners]
    }

    /// The members that responded, with their responses.
    fn peeked(&self) -> impl Iterator<Item = (&NodeId, &PeekResponse)> {
        peeked(&self.responses)
    }

    /// Returns the first owner that responded. If no owner responded, returns the member with the newest
    /// record.
    pub(crate) fn first(&self) -> Option<&NodeId> {
        let owner = self.responding_owners().next().map(|(owner, _)| owner);
        owner.or_else(|| self.newest().map(|(holder, _)| holder))
    }

    /// Returns the ID and reported uptime of each owner that responded.
    pub(crate) fn responding_owners(&self) -> impl Iterator<Item = (&NodeId, UptimeMs)> {
        peeked(self.owners()).map(|(owner, peeked)| (owner, peeked.at))
    }

    /// The newest record, and a member that holds it.
    pub(crate) fn newest(&self) -> Option<(&NodeId, &Record)> {
        // On a tie the first record wins, so that owners are preferred over other members.
        self.records().reduce(|best, next| if rank(next.1) > rank(best.1) { next } else { best })
    }

    /// The outcome of the read, if the holder of the newest record has sent it in place of the value.
    pub(crate) fn answer(&self) -> Option<&Result<Outcome, Refusal>> {
        let (holder, _) = self.newest()?;
        self.peeked().find(|(member, _)| *member == holder)?.1.answer.as_ref()
    }

    /// The records in the responses, each with its holder.
    pub(crate) fn records(&self) -> impl Iterator<Item = (&NodeId, &Record)> {
        self.peeked().filter_map(|(holder, peeked)| Some((holder, peeked.record.as_ref()?)))
    }

    /// Returns whether a record belongs to a commit that may yet be reverted.
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.peeked().any(|(_, peeked)| peeked.is_unconfirmed)
    }

    /// Returns whether every owner has responded or is known to be gone.
    pub(crate) fn has_all_owners(&self) -> bool {
        self.owners().iter().all(|(_, response)| is_definitive(response))
    }

    /// Returns the version of `holder`'s record, if it was ignored as possibly stale.
    pub(crate) fn ignored_at(&self, holder: &NodeId) -> Option<Version> {
        self.ignored.iter().find(|(member, _)| member == holder).map(|(_, version)| *version)
    }

    /// Builds the error that is returned when too few members responded to complete the request.
    pub(crate) fn failure(&self) -> NodeError {
        let has_owner = self.responding_owners().next().is_some();
        let silent = if has_owner { &self.responses } else { self.owners() };
        let reasons: Vec<String> =
            silent.iter().filter_map(|(_, response)| Some(response.as_ref().err()?.to_string())).collect();
        let summary = if has_owner {
            "a member that may hold the key is not responding"
        } else {
            "no owner of the key could be reached"
        };
        NodeError::ForwardFailed(format!("{summary}: {}", reasons.join("; ")))
    }

    /// The owners that responded and are missing the newest record.
    pub(crate) fn behind(&self) -> impl Iterator<Item = &NodeId> {
        let newest = self.newest().map(|(_, record)| rank(record));
        let is_behind = move |peeked: &PeekResponse| peeked.record.as_ref().map(rank) < newest;
        peeked(self.owners()).filter(move |(_, peeked)| is_behind(peeked)).map(|(owner, _)| owner)
    }
}

/// Returns `true` if the member responded, or if the error shows that its process has exited.
pub(crate) fn is_definitive(response: &Result<PeekResponse, LinkError>) -> bool {
    matches!(response, Ok(_) | Err(LinkError::Refused(_)))
}

fn large_collection(record: &mut Option<Record>) -> Option<&mut Entry> {
    if let Some(Record::Entry(entry @ Entry { value: Value::Tree(_), .. })) = record {
        Some(entry)
    } else {
        None
    }
}

/// Returns a record's rank. The newest record has the highest rank. If an entry and a tombstone have the same
/// version, the entry ranks higher. In that case the key was not deleted: the tombstone only marks that one
/// member evicted the entry.
fn rank(record: &Record) -> (Version, bool) {
    (record.version(), matches!(record, Record::Entry(_)))
}

fn peeked(responses: &[MemberResponse]) -> impl Iterator<Item = (&NodeId, &PeekResponse)> {
    responses.iter().filter_map(|(member, response)| Some((member, response.as_ref().ok()?)))
}

#[cfg(test)]
mod tests;
