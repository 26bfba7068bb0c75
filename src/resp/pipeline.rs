//! Batches pipelined commands, executes their operations concurrently, and sends the replies in order.
//!
//! If the values that a batch reads do not fit in the memory budget, they are discarded. The reads are then
//! retried one command at a time, as the client consumes the replies.
//!
//! Invariant: a write never joins a batch that already reads the same key. Suppose that `GET k` and a later
//! `SET k v` shared a batch. A retry of the `GET` would run after the `SET` and wrongly return `v`.

use std::io;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

use super::commands::{Finish, Operations};
use super::error::CommandResult;
use super::reply::{Reply, RespVersion};
use super::requester::{Effect, Effects, OPERATIONS_MAX, check_results};
use super::wire::Wire;
use crate::edge::Edge;
use crate::node::{NodeError, Operation};
use crate::runtime::SMALL_VALUE_BYTES;

/// Maximum capacity, in commands, of a batch buffer that is kept for the next batch. Reuse saves time: the
/// allocator returns freed pages to the OS immediately, which makes allocating them again slow.
const RETAINED_CAPACITY: usize = 16;

/// How to send a command's reply. The settings are copied from the connection when the command arrives.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplyMode {
    pub(super) resp_version: RespVersion,
    /// Whether the client has disabled replies with `CLIENT REPLY`.
    pub(super) is_muted: bool,
    /// Whether the command is part of a transaction. If so, its errors are reported as non-retryable, because
    /// other commands in the transaction may already have been applied.
    pub(super) is_in_transaction: bool,
}

impl ReplyMode {
    pub(super) async fn send(self, result: CommandResult, wire: &mut Wire<'_>) -> io::Result<()> {
        let reply = result.unwrap_or_else(|error| {
            Reply::Error(if self.is_in_transaction { error.non_retryable() } else { error })
        });
        if self.is_muted { Ok(()) } else { wire.send(&reply, self.resp_version).await }
    }
}

/// A batch of commands that are waiting to be executed and replied to.
#[derive(Default)]
pub(super) struct Pipeline {
    pending: Vec<(Pending, ReplyMode)>,
    /// The operations of all queued commands. The `Arc` lets concurrent tasks execute the operations without
    /// copying them.
    operations: Arc<Vec<Operation>>,
}

enum Pending {
    /// The reply is ready, but must wait until the replies to earlier commands are sent.
    Ready(CommandResult),
    /// The reply will be built from the results of the command's operations. The range gives their indices in
    /// the batch.
    Effects(Range<usize>, Finish),
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether a command with these operations can join the current batch.
    pub(super) fn can_batch(&self, new: &[Operation]) -> bool {
        let was_read = |write: &Operation| {
            self.operations.iter().any(|read| {
                read.key().slot() == write.key().slot() && !read.is_write() && read.key() == write.key()
            })
        };
        // A batch that runs out of memory discards the values it has read, and reads them again later. A
        // write that returns a value, such as `GETDEL`, cannot be repeated, so it runs in a batch by itself.
        let needs_own_batch =
            |operations: &[Operation]| operations.first().is_some_and(Operation::returns_entry);
        (self.operations.is_empty() || !needs_own_batch(new) && !needs_own_batch(&self.operations))
            && self.pending.len() < OPERATIONS_MAX
            && self.operations.len() + new.len() <= OPERATIONS_MAX
            && !new.iter().filter(|operation| operation.is_write()).any(was_read)
    }

    pub(super) fn push_reply(&mut self, result: CommandResult, mode: ReplyMode) {
        self.pending.push((Pending::Ready(result), mode));
    }

    pub(super) fn push(&mut self, operations: Operations, finish: Finish, mode: ReplyMode) {
        let first = self.operations.len();
        Arc::make_mut(&mut self.operations).extend(operations);
        self.pending.push((Pending::Effects(first..self.operations.len(), finish), mode));
    }

    /// Executes all pending operations and writes the replies to `wire`.
    pub(super) async fn flush(&mut self, edge: &Edge, wire: &mut Wire<'_>) -> io::Result<()> {
        let operations = &self.operations;
        let mut effects = Effects::execute(edge, operations).await;
        let retry_reads = self.pending.len() > 1 && operations.len() > 1 && !effects.fits_in_memory();
        if retry_reads {
            effects.drop_reads(operations);
        }
        for (pending, mode) in self.pending.drain(..) {
            let mut retried = None;
            let result = match pending {
                Pending::Ready(result) => result,
                Pending::Effects(range, finish) => {
                    let command_operations = &operations[range.clone()];
                    let results = if retry_reads && !command_operations.iter().any(Operation::is_write) {
                        &mut retried
                            .insert(
                                Box::pin(Effects::execute(edge, &Arc::new(command_operations.to_vec())))
                                    .await,
                            )
                            .results[..]
                    } else {
                        &mut effects.results[range]
                    };
                    let checked = check_results(edge, command_operations, results);
                    checked.and_then(|()| finish(&mut results.iter_mut().flatten().map(take)))
                }
            };
            mode.send(result, wire).await?;
        }
        if self.pending.capacity().max(self.operations.capacity()) > RETAINED_CAPACITY {
            *self = Pipeline::default();
        }
        Arc::make_mut(&mut self.operations).clear();
        Ok(())
    }
}

impl Effects {
    /// Tries to reserve memory for the small values in the results; large values already have a reservation.
    /// Returns whether all of the values fit in the memory budget.
    fn fits_in_memory(&self) -> bool {
        let is_too_large = |result: &Result<Effect, _>| matches!(result, Err(NodeError::TooLarge(_)));
        let lengths =
            self.results.iter().flatten().flat_map(|effect| &effect.entry).map(|entry| entry.value.len());
        let small_bytes = lengths.filter(|bytes| *bytes <= SMALL_VALUE_BYTES).sum();
        !self.results.iter().any(is_too_large)
            && self.memory.as_ref().is_none_or(|memory| memory.try_hold(small_bytes))
    }

    /// Drops the values that were read and releases their memory.
    fn drop_reads(&mut self, operations: &[Operation]) {
        self.memory = None;
        let reads = self.results.iter_mut().zip(operations).filter(|(_, operation)| !operation.is_write());
        reads.for_each(|(result, _)| *result = Ok(Effect::default()));
    }
}
