//! Batches: the operations for one primary travel in one frame.
//!
//! An operation that its primary does not complete takes the path of a single operation; see [`super::route`]. Invariant:
//! operations on one key are done one after another, in the order in which they were given. The values that a batch reads have a
//! bound, because a few short operations may name long values many times.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::memory::{ReadBudget, value_bytes};
use super::owner::Served;
use crate::link::{BATCH_BYTES_MAX, Room, cut};
use crate::model::{NodeId, Version};
use crate::node::error::{Failure, unexpected};
use crate::node::message::{Reply, Request, RequestContext};
use crate::node::{Done, Node, NodeError, Operation, Outcome};
use crate::runtime::{Now, task};
use crate::telemetry::{Route, traces};

/// The most operations that one batch may have.
pub const BATCH_OPERATIONS_MAX: usize = 1000;
/// How many operations of one batch may be completed one by one at a time.
const FAILOVERS_MAX: usize = 64;

/// The most that one frame carries of a batch.
const ROOM: Room = Room { items: usize::MAX, value_bytes: BATCH_BYTES_MAX };

/// The index of an operation, the version that it had, and its outcome at the primary.
type Answered = (usize, Version, Result<Outcome, Failure>);

impl Node {
    /// Does many operations. Those for one primary travel together, and those on one key are done one after another. The results
    /// are in the order of the operations.
    ///
    /// # Errors
    /// [`NodeError::Joining`]; nothing was done then.
    pub async fn perform_all(
        &self,
        operations: &Arc<Vec<Operation>>,
        read: &Arc<ReadBudget>,
    ) -> Result<Vec<Result<Done, NodeError>>, NodeError> {
        let deadline = self.deadline();
        self.check_admitted(deadline).await?;
        let (ring, now) = (self.ring(), self.now());
        let mut results: Vec<Option<Result<Done, NodeError>>> = vec![None; operations.len()];
        let mut groups: BTreeMap<&NodeId, Vec<usize>> = BTreeMap::new();
        let mut chains: Vec<Vec<usize>> = Vec::new();
        for same_key in
            by_key(operations).chunk_by(|one, next| operations[*one].key() == operations[*next].key())
        {
            let is_alone = |index: &usize| {
                let operation = &operations[*index];
                // The answer to an edit cannot be asked for again if a frame has no room for it.
                operation.shows_entry() || operation.is_write() && same_key.len() > 1
            };
            if same_key.iter().any(is_alone) {
                chains.push(same_key.to_vec());
                continue;
            }
            for &index in same_key {
                if operations[index].is_conditional()
                    && let Err(error) = self.check_quorum(&ring)
                {
                    results[index] = Some(Err(error));
                    continue;
                }
                // Most reads of this node's own keys are done here and now: a task and its future cost more than the read.
                results[index] = self.read_at_once(&operations[index], read, now);
                if results[index].is_none()
                    && let Some(primary) = ring.primary(operations[index].key().slot())
                {
                    groups.entry(primary).or_default().push(index);
                }
            }
        }
        let context = RequestContext::new(ring.fingerprint(), Version::new(0, 0));
        let mut under_way = tokio::task::JoinSet::new();
        // The last group needs no task of its own.
        let last = groups.pop_last();
        for (primary, indexes) in groups {
            let (node, operations, primary) = (self.clone(), operations.clone(), primary.clone());
            let read = read.clone();
            under_way.spawn(task(traces::go_on(async move {
                node.perform_group(&primary, &operations, &indexes, &read, context, deadline).await
            })));
        }
        for chain in chains {
            let (node, operations, read) = (self.clone(), operations.clone(), read.clone());
            under_way.spawn(task(traces::go_on(async move {
                let mut done = Vec::with_capacity(chain.len());
                for index in chain {
                    let operation = &operations[index];
                    done.push((index, read.bounded(operation, node.perform_by(operation, deadline)).await));
                }
                done
            })));
        }
        let mut keep =
            |done: Vec<_>| done.into_iter().for_each(|(index, done): (usize, _)| results[index] = Some(done));
        if let Some((primary, indexes)) = last {
            keep(Box::pin(self.perform_group(primary, operations, &indexes, read, context, deadline)).await);
        }
        while let Some(group) = under_way.join_next().await {
            keep(group.unwrap_or_default());
        }
        // An operation has no result only if its task panicked, and the panic was reported.
        let failed =
            || Err(NodeError::ForwardFailed("this node failed at the operation; see its log".into()));
        Ok(results.into_iter().map(|result| result.unwrap_or_else(failed)).collect())
    }

    /// Reads from this node's own store if that is all there is to do: the node may answer alone, it knows what became of the key,
    /// and there is memory for the value.
    fn read_at_once(
        &self,
        operation: &Operation,
        read: &ReadBudget,
        now: Now,
    ) -> Option<Result<Done, NodeError>> {
        let take = |found: &Outcome| !matches!(found, Outcome::Miss(_)) && read.try_hold(value_bytes(found));
        self.read_by_leases(operation, now, take).map(|found| read.count(Done::at(self.id(), found)))
    }

    /// Has a primary do its operations together. Operations that it does not complete take the path of a single operation.
    /// Returns each result with its index.
    async fn perform_group(
        &self,
        primary: &NodeId,
        operations: &[Operation],
        indexes: &[usize],
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Vec<(usize, Result<Done, NodeError>)> {
        let outcomes = if primary == self.id() {
            // In a box, because it is most of this future.
            Box::pin(self.serve_group(operations, indexes, read, context, deadline)).await
        } else {
            let frames = frames(operations, indexes);
            let ask = |frame| self.forward_frame(primary, frame, read, context, deadline);
            match &frames[..] {
                [only] => ask(only).await,
                several => {
                    join_all(several.iter().map(|frame| ask(frame))).await.into_iter().flatten().collect()
                }
            }
        };
        // This answer completes most operations. A future takes three kilobytes, so only the others get one.
        let (mut results, mut open) = (Vec::with_capacity(indexes.len()), Vec::new());
        for (index, version, outcome) in outcomes {
            match outcome {
                Ok(outcome) if !matches!(outcome, Outcome::Miss(_)) => {
                    results.push((index, read.count(Done::at(primary, outcome))));
                }
                outcome => open.push((index, version, outcome)),
            }
        }
        let completing = open.into_iter().map(async |(index, version, outcome)| {
            let (operation, context): (&Operation, _) =
                (&operations[index], RequestContext { version, ..context });
            let completed = self.complete(operation, outcome, primary, Route::Forwarded, context, deadline);
            (index, read.bounded(operation, completed).await)
        });
        if completing.len() > 0 {
            results.extend(stream::iter(completing).buffered(FAILOVERS_MAX).collect::<Vec<_>>().await);
        }
        results
    }

    /// Does operations as the primary of their keys.
    async fn serve_group(
        &self,
        operations: &[Operation],
        indexes: &[usize],
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Vec<Answered> {
        let [reads, writes] = apart(operations, indexes);
        let context = RequestContext { version: self.stamp(writes.len()), ..context };
        let serve = |some: &[usize]| {
            let own = some.iter().enumerate();
            let own: Vec<_> =
                own.map(|(place, &index)| (context.version.nth(place), &operations[index])).collect();
            async move { self.serve_all(&own, context, deadline).await }
        };
        let bytes = |found: &Served| found.iter().flatten().map(value_bytes).sum();
        let (written, found) = tokio::join!(serve(&writes), read.within(|| serve(&reads), bytes));
        let found = match found {
            Ok(found) => found.into_iter().map(|outcome| outcome.map_err(Failure::from)).collect(),
            Err(error) => vec![Err(Failure::Permanent(error)); reads.len()],
        };
        let written = written.into_iter().map(|outcome| outcome.map_err(Failure::from));
        context
            .answered(writes.into_iter().zip(written))
            .chain(context.answered(reads.into_iter().zip(found)))
            .collect()
    }

    /// Has a primary do the operations of one frame.
    async fn forward_frame(
        &self,
        primary: &NodeId,
        frame: &[(usize, &Operation)],
        read: &ReadBudget,
        context: RequestContext,
        deadline: Instant,
    ) -> Vec<Answered> {
        let writes = frame.iter().filter(|(_, operation)| operation.is_write()).count();
        let context = RequestContext { version: self.stamp(writes), ..context };
        let mut operations = frame.iter().map(|(_, operation)| (*operation).clone());
        let Some(first) = operations.next() else { return Vec::new() };
        let request = Request::Do { first, more: operations.collect(), context };
        let ask = async || match self.call(primary, &request, deadline).await? {
            Reply::Done(first, more) if more.len() + 1 == frame.len() => Ok((first, more)),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(Failure::Permanent(unexpected(primary, &other))),
        };
        // Only reads bring values back, so no write is repeated for lack of memory.
        let bytes = |done: &Result<(_, Vec<_>), _>| {
            done.iter().flat_map(|(first, more)| once(first).chain(more)).flatten().map(value_bytes).sum()
        };
        let done = read.within(ask, bytes).await.unwrap_or_else(|error| Err(Failure::Permanent(error)));
        let indexes = frame.iter().map(|(index, _)| *index);
        match done {
            Ok((first, more)) => {
                let outcomes = once(first).chain(more).map(|outcome| outcome.map_err(Failure::from));
                context.answered(indexes.zip(outcomes)).collect()
            }
            Err(failure) => context.answered(indexes.map(|index| (index, Err(failure.clone())))).collect(),
        }
    }
}

impl RequestContext {
    /// Adds to the outcomes of one frame, which are in its order, the versions that its operations had.
    fn answered(
        self,
        outcomes: impl Iterator<Item = (usize, Result<Outcome, Failure>)>,
    ) -> impl Iterator<Item = Answered> {
        outcomes.enumerate().map(move |(place, (index, outcome))| (index, self.version.nth(place), outcome))
    }
}

/// The indexes of operations, those on one key side by side and in their order.
fn by_key(operations: &[Operation]) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..operations.len()).collect();
    let key = |index: &usize| operations[*index].key();
    // The slot decides most comparisons.
    indexes.sort_by(|one, other| {
        key(one).slot().cmp(&key(other).slot()).then_with(|| key(one).as_bytes().cmp(key(other).as_bytes()))
    });
    indexes
}

/// Packs operations into frames, each with its index. Reads and writes go in separate frames: a read is repeated if its answer is too
/// long, and a write must not be done twice.
pub(crate) fn frames<'a>(operations: &'a [Operation], indexes: &[usize]) -> Vec<Vec<(usize, &'a Operation)>> {
    let frames = apart(operations, indexes).into_iter().flat_map(|some| {
        let some = some.into_iter().map(|index| (index, &operations[index]));
        cut(some, ROOM, |(_, operation)| operation.weight())
    });
    frames.collect()
}

/// Splits indexes into those of reads and those of writes.
fn apart(operations: &[Operation], indexes: &[usize]) -> [Vec<usize>; 2] {
    let is_read = |index: &usize| matches!(operations[*index], Operation::Get(_));
    let (reads, writes) = indexes.iter().partition(|index| is_read(index));
    [reads, writes]
}
