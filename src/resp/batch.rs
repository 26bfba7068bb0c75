//! The operations of several commands, executed together. Operations can be merged into one
//! program, which takes one round trip and one commit.
//!
//! Invariant: each command gets the replies that it would get if its operations ran alone, in the
//! same order.

use std::mem::replace;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use super::commands::{Finish, Operations};
use super::error::{CommandResult, ErrorExt};
use super::record::record_tally;
use super::requester::OPERATIONS_MAX;
use crate::commands::{Call, Error, Flags, Program, Replies, Reply, ReplySize};
use crate::edge::{Edge, Routing, Tenant, is_degraded};
use crate::node::{Done, NodeError, Operation, Outcome, ReadBudget};
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::{Condition, Entry, Kind, UnixMs, prefetch};

const FILTER_WORDS: usize = 16;

#[derive(Default)]
pub(super) struct PipelineBatch {
    pub(super) operations: Vec<Operation>,
    /// Where each pushed operation went. A command has a range of these.
    places: Vec<Place>,
    /// A Bloom filter of the slots of `operations`, which spares most commands a search for their
    /// key.
    slots: [u64; FILTER_WORDS],
}

struct Place {
    operation: usize,
    /// The range of the operation's replies.
    replies: Range<usize>,
}

/// The result of each operation, in request order.
pub(super) struct Executed {
    pub(super) results: SmallVec<[Result<Replies, NodeError>; 1]>,
    /// The memory reservation shared by the values in `results`. `None` for a single operation,
    /// whose values carry their own reservation.
    pub(super) memory: Option<Box<ReadBudget>>,
}

impl PipelineBatch {
    /// The number of operations pushed so far, before merging.
    pub(super) fn pushed(&self) -> usize {
        self.places.len()
    }

    pub(super) fn reserve(&mut self, operations: usize) {
        self.places.reserve(operations);
        self.operations.reserve(operations);
    }

    pub(super) fn push(&mut self, operation: Operation) {
        self.places.push(Place {
            operation: self.operations.len(),
            replies: 0..reply_count(&operation),
        });
        let (word, bit) = filter_bit(&operation);
        self.slots[word] |= bit;
        self.operations.push(operation);
        if let Some(next) = self.operations.spare_capacity_mut().first() {
            prefetch(next);
        }
    }

    /// Returns the operations, or none if none of them is in the slot of `operation`.
    pub(super) fn candidates_for(&self, operation: &Operation) -> &[Operation] {
        let (word, bit) = filter_bit(operation);
        if self.slots[word] & bit == 0 {
            &[]
        } else {
            &self.operations
        }
    }

    /// Appends `operation` to the one at `index`, which must be in the same slot. `wall` is the
    /// current time.
    pub(super) fn merge(&mut self, index: usize, operation: Operation, wall: UnixMs) {
        let program = self.program_mut(index, wall);
        let first = program.calls().len();
        program.append(into_program(operation, wall));
        let replies = first..program.calls().len();
        self.places.push(Place {
            operation: index,
            replies,
        });
    }

    /// Replaces the plain `Put` at `index` with a later one of the same key. Both get the later
    /// one's reply.
    pub(super) fn supersede(&mut self, index: usize, operation: Operation) {
        self.operations[index] = operation;
        self.places.push(Place {
            operation: index,
            replies: 0..1,
        });
    }

    /// Turns the operation at `index` into a program, if it is not one yet.
    fn program_mut(&mut self, index: usize, wall: UnixMs) -> &mut Program {
        let operation = &mut self.operations[index];
        if operation.program().is_none() {
            *operation = into_program(operation.clone(), wall).into();
        }
        let Operation::Run(program) = operation else {
            unreachable!("the operation has just become a program")
        };
        Arc::make_mut(program)
    }

    /// The indexes of the operations that a command's `places` went to.
    fn indexes(&self, places: Range<usize>) -> impl Iterator<Item = usize> + Clone {
        self.places[places].iter().map(|place| place.operation)
    }

    /// Returns a command's operations if they are reads of data that can be repeated by themselves.
    pub(super) fn repeatable(&self, places: Range<usize>) -> Option<Operations> {
        let operation = |place: &Place| {
            let operation = &self.operations[place.operation];
            (is_data_read(operation) && place.replies.len() == reply_count(operation))
                .then(|| operation.clone())
        };
        self.places[places].iter().map(operation).collect()
    }

    /// Builds a command's reply from `results`, which has one element for each of the batch's
    /// operations.
    pub(super) fn reply(
        &self,
        edge: &Edge,
        results: &mut [Result<Replies, NodeError>],
        places: Range<usize>,
        finish: Finish,
    ) -> CommandResult {
        check_results(
            edge,
            self.indexes(places.clone())
                .map(|index| (&self.operations[index], &results[index])),
        )?;
        let mut replies = self.places[places]
            .iter()
            .flat_map(|place| place.replies.clone().map(|at| (place.operation, at)));
        finish(&mut std::iter::from_fn(|| {
            let (operation, at) = replies.next()?;
            // Leave `OK` behind for the other commands of a superseded `Put`.
            Some(replace(
                results[operation].as_mut().ok()?.get_mut(at)?,
                Reply::OK,
            ))
        }))
    }

    /// Empties the batch. Keeps its buffers if they have room for at most `capacity` operations.
    pub(super) fn clear(&mut self, capacity: usize) {
        if self.operations.capacity().max(self.places.capacity()) > capacity {
            *self = PipelineBatch::default();
        }
        self.operations.clear();
        self.places.clear();
        self.slots.fill(0);
    }
}

fn filter_bit(operation: &Operation) -> (usize, u64) {
    let slot = operation.slot().index();
    (slot / 64 % FILTER_WORDS, 1 << (slot % 64))
}

/// The number of replies that an operation has.
fn reply_count(operation: &Operation) -> usize {
    operation
        .program()
        .map_or(1, |program| program.calls().len())
}

pub(super) fn is_data_read(operation: &Operation) -> bool {
    operation.returns_data() && !operation.is_write()
}

/// The kind of a write. A delete waits for earlier updates, so that "write, then unlock" is safe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    Update,
    Delete,
}

/// The kind of each of an operation's writes, in order.
pub(super) fn writes(operation: &Operation) -> impl DoubleEndedIterator<Item = WriteKind> {
    let (plain, calls) = match operation {
        Operation::Get(_) => (None, &[][..]),
        Operation::Put(..) => (Some(WriteKind::Update), &[][..]),
        Operation::Delete(..) => (Some(WriteKind::Delete), &[][..]),
        Operation::Run(program) => (None, program.calls()),
    };
    let kind = |flags: Flags| {
        if flags.contains(Flags::DELETE) {
            WriteKind::Delete
        } else {
            WriteKind::Update
        }
    };
    plain.into_iter().chain(
        calls
            .iter()
            .map(Call::flags)
            .filter(|flags| flags.contains(Flags::WRITE))
            .map(kind),
    )
}

/// Expresses an operation as commands that have the same replies; see [`replies`].
fn into_program(operation: Operation, wall: UnixMs) -> Program {
    let call = match operation {
        Operation::Run(program) => return Arc::unwrap_or_clone(program),
        Operation::Get(key) => Call::new("get", key, []),
        Operation::Delete(key, _) => Call::new("del", key, []),
        Operation::Put(key, new, condition) => {
            let ttl = new
                .ttl
                .into_iter()
                .flat_map(|ttl| ["px".into(), ttl.as_millis().to_string().into()]);
            let guard = (condition == Condition::Absent).then_some(Bytes::from_static(b"nx"));
            Call::new("set", key, [new.value].into_iter().chain(ttl).chain(guard))
        }
    };
    Program::new(call, wall).expect("a call with one key should have one slot")
}

impl Executed {
    /// Executes operations that have already been authorized.
    pub(super) async fn execute(
        edge: &Edge,
        tenant: &Tenant,
        operations: &[Operation],
    ) -> Executed {
        if let [only] = operations {
            let performed = edge.perform(tenant, only, Routing::Cluster, |_| true).await;
            return Executed {
                results: smallvec![replies(
                    edge,
                    tenant,
                    only,
                    performed.map(|performed| performed.done)
                )],
                memory: None,
            };
        }
        match tenant.begin(operations.len().min(OPERATIONS_MAX)).await {
            Ok(_in_flight) => {
                Executed::admitted(edge, tenant, operations, tenant.read_budget(&edge.node)).await
            }
            Err(error) => Executed {
                results: smallvec![Err(error); operations.len()],
                memory: None,
            },
        }
    }

    /// Executes operations that already count as in flight, and reserves their values in `memory`.
    async fn admitted(
        edge: &Edge,
        tenant: &Tenant,
        operations: &[Operation],
        memory: ReadBudget,
    ) -> Executed {
        let mut results = SmallVec::with_capacity(operations.len());
        for chunk in operations.chunks(OPERATIONS_MAX.min(edge.limits.batch_operations)) {
            let done = edge.perform_all(chunk, &memory).await;
            let done = done.unwrap_or_else(|error| vec![Err(error); chunk.len()]);
            results.extend(
                chunk
                    .iter()
                    .zip(done)
                    .map(|(operation, done)| replies(edge, tenant, operation, done)),
            );
        }
        Executed {
            results,
            memory: Some(Box::new(memory)),
        }
    }

    /// Tries to reserve memory for the small values in the results; large values already have a
    /// reservation. Returns whether all of the values fit in the memory budget.
    pub(super) fn fits_in_memory(&self) -> bool {
        let is_too_large =
            |result: &Result<Replies, _>| matches!(result, Err(NodeError::TooLarge(_)));
        let lengths = self
            .results
            .iter()
            .flatten()
            .map(|replies| ReplySize::of(replies).memory_bytes());
        let small_bytes = lengths.filter(|bytes| *bytes <= SMALL_VALUE_BYTES).sum();
        !self.results.iter().any(is_too_large)
            && self
                .memory
                .as_ref()
                .is_none_or(|memory| memory.try_hold(small_bytes))
    }
}

/// Checks the results of a command's operations. If any operation failed, returns the error to send
/// to the client.
pub(super) fn check_results<'a>(
    edge: &Edge,
    mut results: impl Iterator<Item = (&'a Operation, &'a Result<Replies, NodeError>)> + Clone,
) -> Result<(), Error> {
    let Some(error) = results
        .clone()
        .find_map(|(_, result)| result.as_ref().err())
    else {
        return Ok(());
    };
    edge.count_failure(error);
    Err(
        if !results.clone().any(|(operation, _)| operation.is_write()) {
            Error::for_read(error.clone())
        } else if results.any(|(operation, result)| may_have_written(operation, result)) {
            Error::from(error.clone()).non_retryable()
        } else {
            error.clone().into()
        },
    )
}

fn may_have_written(operation: &Operation, result: &Result<Replies, NodeError>) -> bool {
    operation.is_write() && result.as_ref().err().is_none_or(NodeError::may_be_applied)
}

/// Counts a degraded write, so that `WAIT` reports it.
fn count_if_degraded(tenant: &Tenant, outcome: &Outcome) {
    if is_degraded(outcome) {
        tenant.degraded_writes.fetch_add(1, Ordering::Relaxed);
    }
}

/// Converts the outcome of a `Get`, `Put` or `Delete` to the reply of `GET`, `SET` or `DEL`, and
/// records a program's tally.
fn replies(
    edge: &Edge,
    tenant: &Tenant,
    operation: &Operation,
    done: Result<Done, NodeError>,
) -> Result<Replies, NodeError> {
    let outcome = done.map(|done| done.outcome);
    if let Ok(outcome) = &outcome {
        count_if_degraded(tenant, outcome);
    }
    Ok(smallvec![match outcome {
        Ok(Outcome::Ran { replies, tally, .. }) => {
            record_tally(edge, tenant, &tally);
            return Ok(replies);
        }
        Ok(Outcome::Hit(Entry {
            value,
            kind: Kind::String,
            ..
        })) => Reply::Bulk(value.into_bytes()),
        Ok(Outcome::Hit(_)) => Reply::Error(Error::WRONG_TYPE),
        Ok(Outcome::Miss | Outcome::Verdict(_)) => Reply::Null,
        Ok(Outcome::Stored { .. }) => Reply::OK,
        Ok(Outcome::Deleted { found, .. }) => found.into(),
        Err(NodeError::PreconditionFailed(_)) if operation.program().is_none() => Reply::Null,
        Err(error) => return Err(error),
    }])
}
