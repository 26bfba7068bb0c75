//! Executes batches of operations. Operations that have the same primary are sent together in one frame.
//!
//! If an operation fails on the primary, the coordinator retries it as a single request; see
//! [`super::route`]. If an owner reports a miss for a key that it may have evicted, the coordinator asks the
//! other owners. These follow-up queries are batched too, in one frame per owner.
//!
//! Invariants:
//! - Operations on the same key run sequentially, in request order.
//! - The total size of the values that a batch reads is limited. Otherwise a small request could produce a
//!   huge response.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::sync::Arc;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::memory::ReadBudget;
use super::operation::key_size;
use super::owner::OwnerResults;
use crate::link::{BATCH_BYTES_MAX, BatchLimits, into_batches};
use crate::node::error::{Failure, unexpected};
use crate::node::message::{Reply, Request, RequestContext};
use crate::node::repair::low_water;
use crate::node::{Done, Node, NodeError, Operation, Outcome};
use crate::runtime::task;
use crate::telemetry::{Route, traces};
use crate::types::{NodeId, Slot, Version};

/// The maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 1000;
/// The maximum number of a batch's failed operations that are retried concurrently, per primary. The same
/// limit applies to fetching values from other owners after cache misses.
const FAILOVERS_MAX: usize = 64;

/// The size limits of one batch frame.
const FRAME_LIMITS: BatchLimits = BatchLimits { items: usize::MAX, value_bytes: BATCH_BYTES_MAX };

/// An operation's index in the batch, the version assigned to its write, and its result at the primary.
type PrimaryResult = (usize, Version, Result<Outcome, Failure>);

/// A cache miss on an owner that may have evicted the key. The other owners must be asked for that key. Holds
/// the operation's index, the owner that reported the miss, and the version that the owner evicted, if known.
type Miss = (usize, NodeId, Option<Version>);

/// The results of part of a batch, each with its operation's index.
#[derive(Default)]
struct Results {
    done: Vec<(usize, Result<Done, NodeError>)>,
    misses: Vec<Miss>,
}

impl Node {
    /// Executes a batch and returns the results in request order. Operations that share a primary are sent
    /// together, and operations on the same key run sequentially.
    ///
    /// # Errors
    /// [`NodeError::Joining`] if this node has not joined the cluster yet. No operation was executed.
    pub async fn perform_all(
        &self,
        operations: &Arc<Vec<Operation>>,
        read: &Arc<ReadBudget>,
    ) -> Result<Vec<Result<Done, NodeError>>, NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        let (ring, now) = (self.ring(), self.clock.now());
        let mut results: Vec<Option<Result<Done, NodeError>>> = vec![None; operations.len()];
        let mut groups: BTreeMap<&NodeId, Vec<usize>> = BTreeMap::new();
        let (mut chains, mut misses): (Vec<Vec<usize>>, Vec<Miss>) = Default::default();
        let (indexes, is_related) = by_key(operations);
        for same_key in indexes.chunk_by(|left, next| is_related(*left, *next)) {
            let needs_own_request = |index: &usize| {
                let operation = &operations[*index];
                // A write that returns data gets its own request, because a batch's reply might have no room
                // for the data.
                operation.is_write() && (same_key.len() > 1 || operation.returns_data())
            };
            if same_key.iter().any(needs_own_request) {
                chains.push(same_key.to_vec());
                continue;
            }
            for &index in same_key {
                if operations[index].is_conditional()
                    && let Err(error) = self.lifecycle.quorum.check(&ring)
                {
                    results[index] = Some(Err(error));
                    continue;
                }
                // Serve local reads inline where possible, because spawning a task costs more than the read.
                let operation = &operations[index];
                match self.read_locally(operation, now, |found| read.try_hold(found.memory_bytes())) {
                    Some(Outcome::Miss(evicted)) => misses.push((index, self.id().clone(), evicted)),
                    Some(found) => results[index] = Some(read.count(Done::at(self.id(), found))),
                    None => {
                        if let Some(primary) = ring.primary(operation.key().slot()) {
                            groups.entry(primary).or_default().push(index);
                        }
                    }
                }
            }
        }
        let context = RequestContext::new(ring.fingerprint(), Version::new(0, 0), now.ms());
        let mut in_flight = tokio::task::JoinSet::new();
        // Run the last group on the current task to avoid one spawn.
        let last = groups.pop_last();
        for (primary, indexes) in groups {
            let (node, operations, primary) = (self.clone(), operations.clone(), primary.clone());
            let read = read.clone();
            in_flight.spawn(task(traces::in_current_span(async move {
                node.perform_group(&primary, &operations, &indexes, &read, context, deadline).await
            })));
        }
        for chain in chains {
            let (node, operations, read) = (self.clone(), operations.clone(), read.clone());
            in_flight.spawn(task(traces::in_current_span(async move {
                let mut done = Vec::with_capacity(chain.len());
                for index in chain {
                    let operation = &operations[index];
                    let performed = node.perform_with_deadline(operation, deadline);
                    done.push((index, read.bounded(&node, operation, performed).await));
                }
                Results { done, misses: Vec::new() }
            })));
        }
        let mut store_results = |group: Results| {
            group.done.into_iter().for_each(|(index, done)| results[index] = Some(done));
            misses.extend(group.misses);
        };
        if let Some((primary, indexes)) = last {
            store_results(
                Box::pin(self.perform_group(primary, operations, &indexes, read, context, deadline)).await,
            );
        }
        while let Some(group) = in_flight.join_next().await {
            store_results(group.unwrap_or_default());
        }
        if !misses.is_empty() {
            for (index, done) in
                Box::pin(self.confirm_misses(operations, misses, read, context, deadline)).await
            {
                results[index] = Some(done);
            }
        }
        // An operation has no result only if its task panicked, and that panic has been logged.
        let failed = || {
            Err(NodeError::ForwardFailed(
                "internal error while executing the operation; see the node's log".into(),
            ))
        };
        Ok(results.into_iter().map(|result| result.unwrap_or_else(failed)).collect())
    }

    /// Asks the other owners for the keys in `misses`, in one batch per owner, and fetches the values that
    /// they have. Returns each result with its operation's index.
    async fn confirm_misses(
        &self,
        operations: &[Operation],
        misses: Vec<Miss>,
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Vec<(usize, Result<Done, NodeError>)> {
        let ring = self.ring();
        let mut by_owner = vec![Vec::new(); ring.members().len()];
        for (index, holder, _) in &misses {
            let owners =
                ring.owner_indices(operations[*index].key().slot()).iter().map(|owner| usize::from(*owner));
            owners
                .filter(|owner| ring.members()[*owner] != *holder)
                .for_each(|owner| by_owner[owner].push(*index));
        }
        let frames = ring.members().iter().zip(by_owner).flat_map(|(owner, indexes)| {
            let frames = into_batches(indexes, FRAME_LIMITS, |index| key_size(operations[*index].key()));
            frames.into_iter().map(move |frame| (owner, frame))
        });
        let asked = join_all(frames.map(async |(owner, frame)| {
            let keys = frame.iter().map(|index| operations[*index].key().clone()).collect();
            // As in unbatched reads, an owner that does not respond counts as a miss.
            let held = low_water::ask_held(self, owner, keys, None, deadline).await.unwrap_or_default();
            held.into_iter().filter_map(move |(position, _)| frame.get(position as usize).copied())
        }));
        let elsewhere: BTreeSet<usize> = asked.await.into_iter().flatten().collect();
        let (mut results, mut fetched) = (Vec::with_capacity(misses.len()), Vec::new());
        let now = self.clock.uptime_ms();
        for (index, node_id, evicted) in misses {
            match elsewhere.contains(&index) {
                true => fetched.push((index, node_id, evicted)),
                false => {
                    let outcome = self.answer(&operations[index], Outcome::Miss(None), now);
                    results.push((
                        index,
                        outcome.map(|outcome| Done { outcome, node_id }).map_err(NodeError::from),
                    ));
                }
            }
        }
        let fetched = fetched.into_iter().map(async |(index, holder, evicted)| {
            let (operation, miss) = (&operations[index], Ok(Outcome::Miss(evicted)));
            let completed = self.complete(operation, miss, &holder, Route::Forwarded, context, deadline);
            (index, read.bounded(self, operation, completed).await)
        });
        if fetched.len() > 0 {
            results.extend(stream::iter(fetched).buffered(FAILOVERS_MAX).collect::<Vec<_>>().await);
        }
        results
    }

    /// Executes a group of operations on their primary, and falls back to individual requests for any that
    /// the primary does not complete.
    async fn perform_group(
        &self,
        primary: &NodeId,
        operations: &[Operation],
        indexes: &[usize],
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Results {
        let outcomes = if primary == self.id() {
            // Box the `serve_group` future, because it would otherwise make the enclosing future much larger.
            Box::pin(self.serve_group(operations, indexes, read, context, deadline)).await
        } else {
            let frames = frames(operations, indexes);
            let send = |frame| self.forward_frame(primary, frame, read, context, deadline);
            match &frames[..] {
                [only] => send(only).await,
                several => {
                    join_all(several.iter().map(|frame| send(frame))).await.into_iter().flatten().collect()
                }
            }
        };
        // Call `complete` only for failed operations, because its future is large (3 KB per call).
        let (mut results, mut misses, mut incomplete) =
            (Vec::with_capacity(indexes.len()), Vec::new(), Vec::new());
        for (index, version, outcome) in outcomes {
            match outcome {
                Ok(Outcome::Miss(evicted)) => misses.push((index, primary.clone(), evicted)),
                Ok(outcome) => results.push((index, read.count(Done::at(primary, outcome)))),
                outcome => incomplete.push((index, version, outcome)),
            }
        }
        let completing = incomplete.into_iter().map(async |(index, version, outcome)| {
            let (operation, context): (&Operation, _) =
                (&operations[index], RequestContext { version, ..context });
            let completed = self.complete(operation, outcome, primary, Route::Forwarded, context, deadline);
            (index, read.bounded(self, operation, completed).await)
        });
        if completing.len() > 0 {
            results.extend(stream::iter(completing).buffered(FAILOVERS_MAX).collect::<Vec<_>>().await);
        }
        Results { done: results, misses }
    }

    /// Executes operations locally, as the primary of their keys.
    async fn serve_group(
        &self,
        operations: &[Operation],
        indexes: &[usize],
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Vec<PrimaryResult> {
        let [reads, writes] = partition_by_kind(operations, indexes);
        let context = RequestContext { version: self.next_versions(writes.len()), ..context };
        let serve = |subset: &[usize]| {
            let own = subset.iter().enumerate();
            let own: Vec<_> =
                own.map(|(offset, &index)| (context.version.nth(offset), &operations[index])).collect();
            async move { self.serve_all(&own, context, deadline).await }
        };
        let bytes = |found: &OwnerResults| found.iter().flatten().map(Outcome::memory_bytes).sum();
        let (written, found) = tokio::join!(serve(&writes), read.within(|| serve(&reads), bytes));
        let found = match found {
            Ok(found) => found.into_iter().map(|outcome| outcome.map_err(Failure::from)).collect(),
            Err(error) => vec![Err(Failure::Permanent(error)); reads.len()],
        };
        let written = written.into_iter().map(|outcome| outcome.map_err(Failure::from));
        context
            .with_versions(writes.into_iter().zip(written))
            .chain(context.with_versions(reads.into_iter().zip(found)))
            .collect()
    }

    /// Forwards one frame of operations to their primary.
    async fn forward_frame(
        &self,
        primary: &NodeId,
        frame: &[(usize, &Operation)],
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Vec<PrimaryResult> {
        let writes = frame.iter().filter(|(_, operation)| operation.is_write()).count();
        let context = RequestContext { version: self.next_versions(writes), ..context };
        let mut operations = frame.iter().map(|(_, operation)| (*operation).clone());
        let Some(first) = operations.next() else { return Vec::new() };
        let request = Request::Execute { first, more: operations.collect(), context };
        let send = async || match self.call(primary, &request, deadline).await? {
            Reply::Executed(first, more) if more.len() + 1 == frame.len() => Ok((first, more)),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(Failure::Permanent(unexpected(primary, &other))),
        };
        // If the returned values do not fit in memory, `read.within` waits and resends the frame. This cannot
        // repeat a write, because writes go in separate frames and return no values.
        let bytes = |done: &Result<(_, Vec<_>), _>| {
            done.iter()
                .flat_map(|(first, more)| once(first).chain(more))
                .flatten()
                .map(Outcome::memory_bytes)
                .sum()
        };
        let done = read.within(send, bytes).await.unwrap_or_else(|error| Err(Failure::Permanent(error)));
        let indexes = frame.iter().map(|(index, _)| *index);
        match done {
            Ok((first, more)) => {
                let outcomes = once(first).chain(more).map(|outcome| outcome.map_err(Failure::from));
                context.with_versions(indexes.zip(outcomes)).collect()
            }
            Err(failure) => {
                context.with_versions(indexes.map(|index| (index, Err(failure.clone())))).collect()
            }
        }
    }
}

impl RequestContext {
    /// Adds each operation's version to its outcome. `outcomes` must be in the same order as the operations
    /// in the frame.
    fn with_versions(
        self,
        outcomes: impl Iterator<Item = (usize, Result<Outcome, Failure>)>,
    ) -> impl Iterator<Item = PrimaryResult> {
        outcomes.enumerate().map(move |(offset, (index, outcome))| (index, self.version.nth(offset), outcome))
    }
}

/// Returns the indexes of `operations`, and a function that says whether two operations must run in order. If
/// the batch contains a write, the indexes are sorted so that such operations are adjacent and remain in
/// request order.
///
/// Operations must run in order if they have the same key, or share a slot with an operation on several keys.
fn by_key(operations: &[Operation]) -> (Vec<usize>, impl Fn(usize, usize) -> bool) {
    let mut indexes: Vec<usize> = (0..operations.len()).collect();
    let has_writes = operations.iter().any(Operation::is_write);
    let joined = operations.iter().filter(|operation| has_writes && operation.has_several_keys());
    let joined: BTreeSet<Slot> = joined.map(|operation| operation.key().slot()).collect();
    let order = move |left: usize, right: usize| {
        let (left, right) = (operations[left].key(), operations[right].key());
        // Compare slots before keys, because slots are cheaper to compare and usually differ.
        left.slot().cmp(&right.slot()).then_with(|| match joined.contains(&left.slot()) {
            true => Ordering::Equal,
            false => left.as_bytes().cmp(right.as_bytes()),
        })
    };
    if has_writes {
        indexes.sort_by(|left, right| order(*left, *right));
    }
    (indexes, move |left, right| has_writes && order(left, right).is_eq())
}

/// Packs operations and their indexes into frames. Reads and writes go in separate frames, because a frame of
/// reads may be resent, whereas writes must not be applied twice.
pub(crate) fn frames<'a>(operations: &'a [Operation], indexes: &[usize]) -> Vec<Vec<(usize, &'a Operation)>> {
    let frames = partition_by_kind(operations, indexes).into_iter().flat_map(|subset| {
        let subset = subset.into_iter().map(|index| (index, &operations[index]));
        into_batches(subset, FRAME_LIMITS, |(_, operation)| operation.weight())
    });
    frames.collect()
}

/// Partitions the indexes into reads and writes.
fn partition_by_kind(operations: &[Operation], indexes: &[usize]) -> [Vec<usize>; 2] {
    let is_read = |index: &usize| !operations[*index].is_write();
    let (reads, writes) = indexes.iter().partition(|index| is_read(index));
    [reads, writes]
}
