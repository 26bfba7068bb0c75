//! The owner's side of a request: reads keys, stores writes, and replicates them.
//!
//! An owner may execute a read or an unconditional write only if one of these is true:
//! - It holds the slot's *read leases*, one from each other owner. A lease is a short-lived guarantee that
//!   its holder has all of the grantor's writes (see [`Placement`](crate::node::leases::placement)).
//! - The primary could not serve the request, and the coordinator has just read the key from all reachable
//!   owners; see `route`.
//!
//! Only the primary commits conditional writes, and only while it holds leases from all other owners.
//!
//! The coordinator assigns each write a version, so an owner can recognize a retry of the same write. A
//! read-modify-write uses this version only as an ID, and may store its result under a greater version.
//!
//! Invariant: an owner that is not allowed to execute an operation leaves its store unchanged.

use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::Instant;

use super::message::RequestContext;
use crate::link::{BatchLimits, FrameBudget, ItemSize, ServiceReply};
use crate::node::local::Applied;
use crate::node::message::{Refusal, Reply};
use crate::node::recent::{Decision, Unknown};
use crate::node::replicas::full;
use crate::node::replicas::replicate::{Evaluation, PendingWrite};
use crate::node::service::defer;
use crate::node::{Node, NodeError, Operation, Outcome};
use crate::ring::Fingerprint;
use crate::runtime::MemoryPermit;
use crate::types::{Condition, Key, Record, Slot, UptimeMs, Version};

/// How long a coordinator's read of a key stays valid. If the primary cannot serve a request, the coordinator
/// reads the key from all reachable owners, and then sends the request to one of them. That owner rejects the
/// request if the read is older than this.
///
/// Must not exceed the coordinator's timeout for an unresponsive owner. Otherwise, a stalled owner could
/// apply a write after the coordinator has moved on to the next owner.
const PEEK_AGE_MAX: Duration = crate::link::SILENCE_TIMEOUT;

/// The clock skew tolerated when deciding whether two writes are concurrent. If a stored timestamp is more
/// than this far in the future, it says nothing about when the write happened.
const FUTURE_TOLERANCE_MS: u64 = 1000;

/// The result of each operation, in request order.
pub(crate) type OwnerResults = SmallVec<[Result<Outcome, Refusal>; 1]>;

/// An operation with its assigned version. The version is unused for reads.
pub(crate) type Versioned<'a> = (Version, &'a Operation);

/// The local outcome of an operation, and the write to replicate, if any.
type LocalResult<'a> = (Outcome, Option<PendingWrite<'a>>);

impl RequestContext {
    /// Creates the context for the first attempt of a request, with no failover or retry state.
    #[must_use]
    pub fn new(ring: Fingerprint, version: Version, assigned_at: UptimeMs) -> RequestContext {
        RequestContext { ring, failover: None, version, retry_age_ms: None, assigned_at }
    }
}

impl Node {
    /// Executes operations as an owner of their keys. Returns the results in request order.
    pub(crate) async fn serve_all(
        &self,
        operations: &[Versioned<'_>],
        context: RequestContext,
        deadline: Instant,
    ) -> OwnerResults {
        self.local.observe(context.version.time(), self.clock.wall());
        let too_large = full::without_space(self, operations, deadline).await;
        let deferred = self.fetch_missing(operations, deadline).await;
        let mut results = OwnerResults::with_capacity(operations.len());
        let mut written = SmallVec::<[PendingWrite<'_>; 1]>::new();
        let mut held = MemoryPermit::default();
        for (index, operation) in operations.iter().enumerate() {
            if too_large.contains(&index) {
                results.push(Err(Refusal::OutOfMemory));
                continue;
            }
            let reservation = self.local.reserve_rmw_memory(operation.1, || self.clock.uptime_ms());
            let Some(reservation) = reservation.filter(|_| !deferred.contains(&index)) else {
                results.push(Err(Refusal::NotSynced));
                continue;
            };
            held.merge(reservation);
            results.push(self.apply_as_owner(index, *operation, context).map(|(outcome, write)| {
                written.extend(write);
                outcome
            }));
        }
        if !written.is_empty() {
            // Store the writes before looking up the owners, so that a new owner cannot miss them. If the
            // ring changes before the lookup, they are replicated to the new owner here. If it changes
            // afterwards, the background sync finds them in the store.
            let placement = self.ownership.placement_full();
            for (index, refusal) in self.replicate(&placement, &mut written, deadline).await {
                results[index] = Err(refusal);
            }
            for write in &written {
                let result = &mut results[write.index];
                let decision = match (&mut *result, write.evaluation) {
                    (Err(_), Some(_)) => Decision::Indeterminate,
                    (Ok(_), Some(evaluation)) if self.may_commit(&placement, write, evaluation) => {
                        Decision::Granted
                    }
                    // The write is stored here but cannot be committed yet, for example because another owner
                    // has not received it. Return an error, so that the coordinator retries.
                    (Ok(_), Some(_)) => {
                        *result = Err(Refusal::Unconfirmed);
                        Decision::Incomplete
                    }
                    (Ok(outcome), None) => {
                        outcome.set_degraded(write.degraded);
                        if let Outcome::Deleted { found, .. } = outcome {
                            *found |= write.was_unknown && write.deleted_elsewhere;
                        }
                        continue;
                    }
                    (Err(_), None) => continue,
                };
                let (id, version) = (operations[write.index].0, write.record.version());
                self.local.recent.record_decision(id, decision);
                if version != id {
                    self.local.recent.record_decision(version, decision);
                }
            }
        }
        results
    }

    /// Executes one operation as an owner of its key.
    pub(crate) async fn serve(
        &self,
        operation: &Operation,
        context: RequestContext,
        deadline: Instant,
    ) -> Result<Outcome, Refusal> {
        if let Operation::Get(key) = operation {
            return self.read(key, context);
        }
        // Box the large `serve_all` future, so that reads do not pay for its size.
        let operations = [(context.version, operation)];
        let serving = Box::pin(async move { self.serve_all(&operations, context, deadline).await.pop() });
        serving.await.unwrap_or(Err(Refusal::NotSynced))
    }

    /// Reads a key as one of its owners.
    pub(crate) fn read(&self, key: &Key, context: RequestContext) -> Result<Outcome, Refusal> {
        let now = self.clock.uptime_ms();
        self.check_may_serve(key.slot(), context, now)?;
        Ok(self.local.lookup(key, now))
    }

    /// Applies one operation to the local store, without replicating it.
    fn apply_as_owner<'a>(
        &self,
        index: usize,
        (version, operation): Versioned<'a>,
        context: RequestContext,
    ) -> Result<LocalResult<'a>, Refusal> {
        let (key, at) = (operation.key(), self.clock.uptime_ms());
        if operation.is_conditional() {
            return self.apply_conditional(index, (version, operation), context, at);
        }
        self.check_may_serve(key.slot(), context, at)?;
        match self.local.apply(operation, version, context.assigned_at, at) {
            Ok(Applied { outcome, record, was_unknown, .. }) => {
                if context.failover.is_some() && record.is_some() {
                    self.local.recent.record_unseen(key, version);
                }
                let mut write = record.map(|record| PendingWrite::new(index, key, (record, at), None));
                write.iter_mut().for_each(|write| write.was_unknown = was_unknown);
                Ok((outcome, write))
            }
            Err(Refusal::Superseded(held)) => {
                // The write was not stored, because the key already has this version or a newer one. A
                // retried write can sometimes be acknowledged anyway; see `effective_version`. In that case,
                // replicate the key's current record instead, so that the other owners have it before the
                // client gets the reply.
                let effective =
                    self.effective_version(version, held, context, at).ok_or(Refusal::Superseded(held))?;
                let held = self.local.store.peek(key, at).ok_or(Refusal::NotSynced)?;
                let deleted_by_another = effective != version && matches!(held, Record::Tombstone(_));
                Ok((
                    operation.replayed_outcome(effective, deleted_by_another),
                    Some(PendingWrite::new(index, key, (held, at), None)),
                ))
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Decides whether to acknowledge a write that the store rejected. `write` is the version of that write.
    /// `held` is the key's current version, which is the same or newer. The write is acknowledged if:
    /// - the two versions are equal, which means that an earlier attempt stored the write, or
    /// - the write is a retry that was concurrent with `held`, and can be treated as overwritten by `held`.
    ///
    /// Returns the version to acknowledge, or `None` if the write must be retried with a new version.
    fn effective_version(
        &self,
        write: Version,
        held: Version,
        context: RequestContext,
        at: UptimeMs,
    ) -> Option<Version> {
        if held == write {
            return Some(write);
        }
        let since = at - u64::from(context.retry_age_ms?);
        // If `recent` has no arrival time for `held`, assume that the two writes are concurrent, and order
        // `write` just before `held`. Return `None` instead if `held` has a timestamp far in the future. Such
        // a timestamp comes from a skewed clock, so `held` may have been written long before `write`.
        let is_later = || held.unix_ms() <= self.version_time_ms() + FUTURE_TOLERANCE_MS;
        let known = self.local.recent.before(held, write, since);
        known.unwrap_or_else(|Unknown| is_later().then(|| held.previous(write)))
    }

    /// Evaluates and applies a conditional write. The primary evaluates each write only once, however often
    /// it is retried.
    fn apply_conditional<'a>(
        &self,
        index: usize,
        (version, operation): Versioned<'a>,
        context: RequestContext,
        at: UptimeMs,
    ) -> Result<LocalResult<'a>, Refusal> {
        let (key, recent) = (operation.key(), &self.local.recent);
        self.check_may_commit(key.slot(), context, at)?;
        match recent.begin(version) {
            Some(Decision::Granted) => return Ok((self.previous_outcome((version, operation))?.0, None)),
            // The first attempt is still in flight on this node. The coordinator will retry.
            Some(Decision::Open) => return Err(Refusal::NotSynced),
            Some(Decision::Incomplete) => return self.resume_replication(index, (version, operation), at),
            // An earlier attempt was refused, so the write will never be applied under this version. The
            // coordinator can safely retry with a new version.
            Some(Decision::Refused) => return Err(Refusal::Superseded(version)),
            Some(Decision::Indeterminate) => return Err(Refusal::Indeterminate),
            None => {}
        }
        // This node has no recorded outcome for the write, but an earlier attempt may still have applied it:
        // - on the previous primary,
        // - on this node, before a restart, or
        // - on this node, so long ago that the outcome has been evicted from `recent`.
        let forgotten = recent.may_have_forgotten(version);
        let was_tried_before_start =
            context.retry_age_ms.is_some_and(|retry_age_ms| at < UptimeMs(retry_age_ms.into()));
        let applied = match (operation, forgotten) {
            // This read-modify-write may have run already, and its outcome may have been evicted from
            // `recent`. Refuse it rather than risk applying it twice.
            (Operation::Rmw(..), Some(forgotten)) => Err(Refusal::Superseded(forgotten)),
            (Operation::Rmw(..), None) if was_tried_before_start => Err(Refusal::Indeterminate),
            _ => self.local.apply(operation, version, context.assigned_at, at),
        };
        let Applied { outcome, record, base_version, .. } = applied.map_err(|refusal| {
            let is_unknown =
                matches!(refusal, Refusal::Superseded(_) | Refusal::Outdated(_)) || forgotten.is_some();
            let may_be_applied = self.local.store.peek(key, at).is_some_and(|held| held.version() == version)
                || context.retry_age_ms.is_some() && is_unknown
                || was_tried_before_start;
            // Record `Refused` only if no attempt can have applied the write. If `forgotten` is set, `recent`
            // may have evicted the outcome of a successful attempt. This is possible even if the current
            // attempt is the first one sent, because a retry can overtake it.
            let is_refused = !may_be_applied && forgotten.is_none();
            recent.record_decision(
                version,
                if is_refused { Decision::Refused } else { Decision::Indeterminate },
            );
            if may_be_applied { Refusal::Indeterminate } else { refusal }
        })?;
        let Some(record) = record else {
            recent.record_decision(version, Decision::Refused);
            return Ok((outcome, None));
        };
        if let Outcome::Rmw(result) = &outcome {
            recent.record_result(version, result);
            self.local.observe(record.version().time(), self.clock.wall());
        }
        Ok((
            outcome,
            Some(PendingWrite::new(index, key, (record, at), Some(Evaluation { at, base_version }))),
        ))
    }

    /// Looks up a conditional write that this node has already applied. Returns the write's outcome and the
    /// version under which its record was stored.
    fn previous_outcome(&self, (version, operation): Versioned<'_>) -> Result<(Outcome, Version), Refusal> {
        let Operation::Rmw(..) = operation else {
            return Ok((operation.replayed_outcome(version, false), version));
        };
        let result = self.local.recent.result(version).ok_or(Refusal::Indeterminate)?;
        let written = result.version.unwrap_or(version);
        Ok((Outcome::Rmw(Box::new(result)), written))
    }

    /// Prepares to replicate a conditional write again, because an owner does not have the write yet.
    fn resume_replication<'a>(
        &self,
        index: usize,
        (id, operation): Versioned<'a>,
        at: UptimeMs,
    ) -> Result<LocalResult<'a>, Refusal> {
        let (outcome, version) = self.previous_outcome((id, operation))?;
        let held = self.local.store.peek(operation.key(), at).filter(|held| held.version() == version);
        let (record, base) =
            held.zip(self.local.recent.base_version(version)).ok_or(Refusal::Indeterminate)?;
        let evaluation = Evaluation { at, base_version: base.version() };
        Ok((outcome, Some(PendingWrite::new(index, operation.key(), (record, at), Some(evaluation)))))
    }

    /// Checks that this node may commit a conditional write in the slot. The node must be the primary, and
    /// must hold a lease from every other owner. Leases alone are not enough, because the owners can all hold
    /// leases from each other at the same time.
    ///
    /// This does not check that the key's record is in the local store. The caller must first call
    /// `fetch_missing`, which fetches records that were evicted or have not been handed off yet.
    fn check_may_commit(&self, slot: Slot, context: RequestContext, now: UptimeMs) -> Result<(), Refusal> {
        let placement = self.ownership.placement();
        let is_primary = placement.ring.primary(slot) == Some(&self.id);
        let is_same_ring = context.ring == placement.ring.fingerprint();
        let may_commit = self.lifecycle.is_admitted()
            && is_primary
            && is_same_ring
            && self.ownership.holds_all_leases(&placement, slot, now);
        if may_commit { Ok(()) } else { Err(Refusal::NotSynced) }
    }

    /// Checks that this node may serve a read or an unconditional write in the slot.
    fn check_may_serve(&self, slot: Slot, context: RequestContext, now: UptimeMs) -> Result<(), Refusal> {
        let placement = self.ownership.placement();
        if !self.lifecycle.is_admitted() || !placement.owns(slot) {
            return Err(Refusal::NotOwner);
        }
        // The checks below assume that this node and the coordinator agree on who the owners are, so reject
        // the request if their rings differ.
        if context.ring != placement.ring.fingerprint() {
            return Err(Refusal::NotSynced);
        }
        if self.ownership.can_serve_locally(&placement, slot, now) {
            return Ok(());
        }
        let is_fresh = |peeked_at| now.since(peeked_at) <= PEEK_AGE_MAX.as_millis() as u64;
        let may_fail_over = context.failover.is_some_and(is_fresh) && self.may_act_in_failover(&placement);
        if may_fail_over { Ok(()) } else { Err(Refusal::NotSynced) }
    }

    /// Applies one operation to the local store, even if this node does not own the key.
    ///
    /// A DELETE normally writes a tombstone, which eventually reaches the other nodes. The exception is an
    /// unconditional DELETE on a non-owner, which removes only the local record.
    ///
    /// # Errors
    /// [`NodeError::TooLarge`], [`NodeError::PreconditionFailed`] or [`NodeError::Joining`]. The store is
    /// unchanged in these cases.
    pub fn apply_locally(&self, operation: &Operation) -> Result<Outcome, NodeError> {
        self.lifecycle.check_admitted_now()?;
        if let Operation::Delete(key, Condition::Always) = operation
            && !self.ownership.placement().owns(key.slot())
        {
            // Remove the record without writing a tombstone. A tombstone would be handed off to the owners
            // and would delete the key there too.
            let held = self.local.store.peek(key, self.clock.uptime_ms());
            let removed =
                held.as_ref().is_some_and(|record| self.local.store.remove_version(key, record.version()));
            let found = removed && matches!(held, Some(Record::Entry(_)));
            return Ok(Outcome::Deleted { found, degraded: false });
        }
        let mut version = self.next_versions(1);
        let outcome = loop {
            let now = self.clock.uptime_ms();
            match self.local.apply(operation, version, now, now) {
                Err(Refusal::Superseded(held)) => version = self.next_version_after(held),
                result => break result?.outcome,
            }
        };
        if operation.is_write() && !self.ownership.placement().owns(operation.key().slot()) {
            self.mark_out_of_sync(operation.key().slot());
        }
        Ok(outcome.for_clients())
    }
}

/// Executes the operations sent by a coordinator. Reads are served inline. Writes complete asynchronously,
/// because they wait for replication.
pub(crate) fn handle(
    node: &Node,
    (first, more): (Operation, Vec<Operation>),
    context: RequestContext,
    deadline: Instant,
) -> ServiceReply<Reply> {
    if more.is_empty() {
        return match first {
            Operation::Get(key) => ServiceReply::Ready(Reply::Executed(node.read(&key, context), Vec::new())),
            write => defer(node, async move |node| {
                Reply::Executed(node.serve(&write, context, deadline).await, Vec::new())
            }),
        };
    }
    let read_bytes_max = node.batch_read_bytes_max();
    let operations: Vec<Operation> = std::iter::once(first).chain(more).collect();
    if !operations.iter().any(Operation::is_write) {
        let read = operations.iter().map(|operation| node.read(operation.key(), context));
        return ServiceReply::Ready(batch_reply(read, read_bytes_max));
    }
    defer(node, async move |node| {
        let versioned = operations.iter().enumerate();
        let versioned: Vec<_> =
            versioned.map(|(offset, operation)| (context.version.nth(offset), operation)).collect();
        batch_reply(node.serve_all(&versioned, context, deadline).await.into_iter(), read_bytes_max)
    })
}

/// Builds the reply to a batch. The reply must fit in one frame, and its values must total at most
/// `read_bytes_max` bytes. An outcome that would exceed either limit is replaced with an error.
pub(crate) fn batch_reply(
    outcomes: impl Iterator<Item = Result<Outcome, Refusal>>,
    read_bytes_max: usize,
) -> Reply {
    let mut load = FrameBudget::new(BatchLimits { items: usize::MAX, value_bytes: read_bytes_max });
    let mut bounded = outcomes.map(|outcome| {
        let weight = outcome.as_ref().map_or_else(ItemSize::of, Outcome::weight);
        if load.try_reserve(weight) {
            return outcome;
        }
        let reason = format!("batch too large: the responses exceed {read_bytes_max} bytes in total");
        Err(Refusal::TooLarge(reason))
    });
    let first = bounded.next().unwrap_or(Err(Refusal::NotSynced));
    Reply::Executed(first, bounded.collect())
}

impl Operation {
    /// Reconstructs the outcome of a write that was already applied under `version`.
    ///
    /// The original result of a DELETE is not stored, so this function reports that the key existed. It
    /// reports "not found" instead if a concurrent DELETE removed the key (`deleted_by_another`). Otherwise,
    /// two clients would count the same deletion.
    fn replayed_outcome(&self, version: Version, deleted_by_another: bool) -> Outcome {
        match self {
            Operation::Delete(_, condition) => Outcome::Deleted {
                found: *condition != Condition::Absent && !deleted_by_another,
                degraded: false,
            },
            _ => Outcome::Stored { version, degraded: false },
        }
    }
}
