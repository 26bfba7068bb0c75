//! The owner's side of a request: reads keys, stores writes, and replicates them.
//!
//! An owner may execute a read or an unconditional write only if one of these is true:
//! - It holds the slot's *read leases*, one from each other owner. A lease is a short-lived guarantee that
//!   its holder has all of the grantor's writes (see [`Placement`](crate::node::leases::placement)).
//! - The primary could not serve the request, and the coordinator has just read the key from all reachable
//!   owners; see `route`.
//!
//! Conditional writes and most programs run only at the primary; see [`group`].
//!
//! The coordinator assigns each write a version, so an owner can recognize a retry of the same write. A
//! program uses this version only as an ID, and may store its results under greater versions.
//!
//! Invariant: an owner that is not allowed to execute an operation leaves its store unchanged.

use std::time::Duration;

use futures_util::future::join;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::message::RequestContext;
use crate::commands::{Context, Error, Reply as CommandReply, RunScript, Txn};
use crate::link::{BatchLimits, FrameBudget, ItemSize, ServiceReply};
use crate::node::commit::group;
use crate::node::local::Applied;
use crate::node::message::{Refusal, Reply};
use crate::node::recent::{BaseVersion, Unknown};
use crate::node::replicas::full;
use crate::node::replicas::replicate::{Delivery, PendingWrite};
use crate::node::service::defer;
use crate::node::{Node, NodeError, Operation, Outcome};
use crate::ring::Fingerprint;
use crate::store::EvictionPolicy;
use crate::types::{Condition, Record, Slot, UptimeMs, Version};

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
        let mut results = OwnerResults::with_capacity(operations.len());
        let mut written = SmallVec::<[PendingWrite<'_>; 1]>::new();
        let (mut queued, mut queued_indexes) = (SmallVec::<[_; 1]>::new(), SmallVec::<[_; 1]>::new());
        for (index, operation) in operations.iter().enumerate() {
            results.push(if too_large.contains(&index) {
                Err(Refusal::OutOfMemory)
            } else if operation.1.needs_primary() {
                queued.push(*operation);
                queued_indexes.push(index);
                Err(Refusal::NotSynced)
            } else {
                self.apply_as_owner(index, *operation, context).map(|(outcome, write)| {
                    written.extend(write);
                    outcome
                })
            });
        }
        let replicated = self.acknowledge(&mut written, &mut results, deadline);
        if queued.is_empty() {
            replicated.await;
            return results;
        }
        // Boxed to keep the future of plain writes small.
        let (committed, ()) =
            join(Box::pin(group::submit(self, &queued, context, deadline)), replicated).await;
        queued_indexes.into_iter().zip(committed).for_each(|(index, result)| results[index] = result);
        results
    }

    /// Replicates plain writes, and completes their `results`.
    async fn acknowledge(
        &self,
        written: &mut [PendingWrite<'_>],
        results: &mut OwnerResults,
        deadline: Instant,
    ) {
        if written.is_empty() {
            return;
        }
        // Store the writes before looking up the owners, so that a new owner cannot miss them. If the ring
        // changes before the lookup, they are replicated to the new owner here. If it changes afterwards, the
        // background sync finds them in the store.
        let placement = self.ownership.placement_full();
        for (index, refusal) in self.replicate(&placement, written, Delivery::Independent, deadline).await {
            results[index] = Err(refusal);
        }
        for write in written {
            if let Ok(outcome) = &mut results[write.index] {
                outcome.set_degraded(write.degraded);
                if let Outcome::Deleted { found, .. } = outcome {
                    *found |= write.was_unknown && write.deleted_elsewhere;
                }
            }
        }
    }

    /// Executes one operation as an owner of its key.
    pub(crate) async fn serve(
        &self,
        operation: &Operation,
        context: RequestContext,
        deadline: Instant,
    ) -> Result<Outcome, Refusal> {
        if operation.is_plain_read() {
            return self.read(operation, context);
        }
        // Box the large `serve_all` future, so that reads do not pay for its size.
        let operations = [(context.version, operation)];
        let mut results =
            match operation.needs_primary() && self.local.store.policy() == EvictionPolicy::AllKeysLru {
                // Fast path: there is no space to check, and no plain write to replicate.
                true => {
                    self.local.observe(context.version.time(), self.clock.wall());
                    group::submit(self, &operations, context, deadline).await
                }
                false => Box::pin(self.serve_all(&operations, context, deadline)).await,
            };
        results.pop().unwrap_or(Err(Refusal::NotSynced))
    }

    /// Serves a plain read as an owner of its key.
    fn read(&self, operation: &Operation, context: RequestContext) -> Result<Outcome, Refusal> {
        let (key, now) = (operation.key(), self.clock.uptime_ms());
        self.check_may_serve(key.slot(), context, now)?;
        Ok(match self.local.find(key, now) {
            miss @ Outcome::Miss(_) => miss,
            found => self.answer(operation, found, now)?,
        })
    }

    /// Returns the outcome of a plain read, given the final result of looking up its key.
    ///
    /// # Errors
    /// [`Refusal::NeedsTurn`].
    pub(crate) fn answer(
        &self,
        operation: &Operation,
        found: Outcome,
        now: UptimeMs,
    ) -> Result<Outcome, Refusal> {
        let Operation::Run(program) = operation else { return Ok(found.first_page()) };
        let record = if let Outcome::Hit(entry) = found { Some(Record::Entry(entry)) } else { None };
        let mut txn = Txn::new([(program.key().clone(), record)], self.command_context(now));
        let no_script: RunScript<'_> = &mut |_, _| unreachable!("a script is never a plain read");
        let replies = match self.throttle.run(program, &mut txn, Version::new(0, 0), no_script) {
            Err(Refusal::TooLarge(reason)) => {
                SmallVec::from_elem(CommandReply::Error(Error::too_large(reason)), program.calls().len())
            }
            result => result?,
        };
        Ok(Outcome::Ran { replies, is_written: false, tally: txn.tally })
    }

    /// Returns the limits and the clock for commands that run on this node.
    pub(crate) fn command_context(&self, now: UptimeMs) -> Context {
        let value_bytes_max = self.local.store.value_bytes_max();
        let (seed, total_bytes_max) = (self.clock.uptime().as_nanos() as u64, self.batch_read_bytes_max());
        let clock = self.clock.work_clock();
        Context { now, seed, value_bytes_max, total_bytes_max: total_bytes_max.max(value_bytes_max), clock }
    }

    /// Applies one operation to the local store, without replicating it.
    fn apply_as_owner<'a>(
        &self,
        index: usize,
        (version, operation): Versioned<'a>,
        context: RequestContext,
    ) -> Result<LocalResult<'a>, Refusal> {
        let (key, at) = (operation.key(), self.clock.uptime_ms());
        if !operation.is_write() {
            return Ok((self.read(operation, context)?, None));
        }
        self.check_may_serve(key.slot(), context, at)?;
        match self.local.apply(operation, version, context.assigned_at, at) {
            Ok(Applied { outcome, record, was_unknown, .. }) => {
                if context.failover.is_some() && record.is_some() {
                    self.local.recent.record_unseen(key, version);
                }
                let mut write = record
                    .map(|record| PendingWrite::new(index, key, (record, at), BaseVersion::Unconditional));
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
                let (held, is_unconfirmed) = self.local.unconfirmed.read(&self.local.store, key, at);
                let held = held.into_record().filter(|_| !is_unconfirmed).ok_or(Refusal::NotSynced)?;
                let deleted_by_another = effective != version && matches!(held, Record::Tombstone(_));
                Ok((
                    operation.replayed_outcome(effective, deleted_by_another),
                    Some(PendingWrite::new(index, key, (held, at), BaseVersion::Unconditional)),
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
        if first.program().is_some_and(|program| program.turn.is_some()) {
            return defer(node, async move |node| {
                // The first poll is on the link's task, where other requests would wait for this one.
                tokio::task::yield_now().await;
                Reply::Executed(node.serve(&first, context, deadline).await, Vec::new())
            });
        }
        return match first.is_plain_read() {
            true => ServiceReply::Ready(Reply::Executed(node.read(&first, context), Vec::new())),
            false => defer(node, async move |node| {
                Reply::Executed(node.serve(&first, context, deadline).await, Vec::new())
            }),
        };
    }
    let read_bytes_max = node.batch_read_bytes_max();
    let operations: Vec<Operation> = std::iter::once(first).chain(more).collect();
    if operations.iter().all(Operation::is_plain_read) {
        let read = operations.iter().map(|operation| node.read(operation, context));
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
        if let Ok(Outcome::Ran { is_written: true, .. }) = outcome {
            return Err(Refusal::Indeterminate);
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
    pub(crate) fn replayed_outcome(&self, version: Version, deleted_by_another: bool) -> Outcome {
        match self {
            Operation::Delete(_, condition) => Outcome::Deleted {
                found: *condition != Condition::Absent && !deleted_by_another,
                degraded: false,
            },
            _ => Outcome::Stored { version, degraded: false },
        }
    }
}
