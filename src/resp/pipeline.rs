//! Batches pipelined commands, executes their operations concurrently, and sends the replies in
//! order.
//!
//! Commands on one key are merged where possible. Commands on different keys are not ordered,
//! except that a delete waits for the earlier writes, so that a lock is not released before the
//! data that it protects is written. Only the last command of a pipeline also waits for earlier
//! deletes, so that bulk deletes stay fast. Messages are published after the writes of their batch,
//! so that a subscriber finds what it is told about.
//!
//! If the values that a batch reads do not fit in the memory budget, they are discarded. The reads
//! are then retried one command at a time, as the client consumes the replies.
//!
//! Invariant: a write never joins a batch that already reads data from the same key. Suppose that
//! `GET k` and a later `SET k v` shared a batch. A retry of the `GET` would run after the `SET` and
//! wrongly return `v`.

use std::io;
use std::ops::Range;
use std::time::Duration;

use super::batch::{Executed, PipelineBatch, WriteKind, is_data_read, writes};
use super::commands::{self, Finish, Operations};
use super::error::CommandResult;
use super::record::Received;
use super::reply::RespVersion;
use super::requester::{OPERATIONS_MAX, receivers};
use super::session::Session;
use super::wire::Wire;
use crate::commands::{Replies, Reply};
use crate::edge::{Edge, Tenant};
use crate::node::Operation;
use crate::pubsub::Message;
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::types::{Condition, Key, prefetch};

/// Maximum capacity, in commands, of a batch buffer that is kept for the next batch. Reuse saves
/// time: the allocator returns freed pages to the OS immediately, which makes allocating them again
/// slow.
const RETAINED_CAPACITY: usize = 16;

/// How to send a command's reply. The settings are copied from the connection when the command
/// arrives.
#[derive(Debug, Default)]
pub(super) struct ReplyMode {
    pub(super) resp_version: RespVersion,
    /// Whether the client has disabled replies with `CLIENT REPLY`.
    pub(super) is_muted: bool,
    /// The command to record. `None` if the reply completes none, as `QUEUED` does not.
    pub(super) received: Option<Received>,
}

impl ReplyMode {
    /// Adds to the time that the command has taken.
    pub(super) fn add_time(&mut self, elapsed: Duration) {
        if let Some(received) = &mut self.received {
            received.elapsed += elapsed;
        }
    }

    /// Records the command of `tenant`, and returns its reply unless that is muted.
    pub(super) fn finish(
        &self,
        session: &Session<'_>,
        tenant: &Tenant,
        result: CommandResult,
    ) -> Option<Reply> {
        let reply = result.unwrap_or_else(Reply::Error);
        if let Some(received) = &self.received {
            received.record(session, tenant, &reply);
        }
        (!self.is_muted).then_some(reply)
    }
}

/// A batch of commands that are waiting to be executed and replied to.
#[derive(Default)]
pub(super) struct Pipeline {
    pending: Vec<(PendingReply, ReplyMode)>,
    batch: PipelineBatch,
    messages: Vec<Message>,
    /// Whether the batch has a write that is not a delete.
    has_updates: bool,
    /// Whether it has a read of data.
    has_reads: bool,
    /// The number of commands in the previous batch, which the next one probably has too.
    previous_length: usize,
    /// The memory that the commands take until their replies are sent, apart from their values.
    bytes: usize,
    memory: MemoryPermit,
}

enum PendingReply {
    /// The reply is ready, but must wait until the replies to earlier commands are sent.
    Ready(CommandResult),
    /// The reply will be built from the results of the command's operations, which have this range
    /// of places in the batch.
    Keys(Range<usize>, Finish),
    /// The reply to the next of the messages.
    Message,
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Accounts for one more command, which takes `bytes`. Returns `false` if there is no memory
    /// for it. The caller must then execute the batch first, so a pipeline goes on with smaller
    /// batches.
    pub(super) fn try_reserve(&mut self, tenant: &Tenant, bytes: usize) -> bool {
        // The connection has accounted for the first command by itself.
        self.bytes = if self.is_empty() {
            0
        } else {
            self.bytes + bytes
        };
        self.bytes <= SMALL_VALUE_BYTES
            || tenant.bodies.buffers.try_charge(
                &mut self.memory,
                self.bytes.next_multiple_of(SMALL_VALUE_BYTES),
            )
    }

    /// Whether a command with these operations can join the current batch. `is_last` tells whether
    /// it is the last command that has arrived.
    pub(super) fn can_batch(&self, new: &[Operation], is_last: bool) -> bool {
        let earlier = &self.batch.operations;
        let was_read = |write: &Operation| {
            self.has_reads
                && self
                    .batch
                    .candidates_for(write)
                    .iter()
                    .any(|read| may_overlap(read, write) && is_data_read(read))
        };

        // A batch that runs out of memory discards the values it has read, and reads them again
        // later. A write that returns data, such as `GETDEL`, cannot be repeated, so it runs in a
        // batch by itself.
        let needs_own_batch = |operations: &[Operation]| {
            operations
                .first()
                .is_some_and(|first| first.returns_data() && first.is_write())
        };

        (earlier.is_empty() || !needs_own_batch(new) && !needs_own_batch(earlier))
            && self.pending.len() < OPERATIONS_MAX
            && self.batch.pushed() + new.len() <= OPERATIONS_MAX
            && !((self.has_updates || is_last && earlier.iter().any(Operation::is_write))
                && new
                    .iter()
                    .flat_map(writes)
                    .any(|write| write == WriteKind::Delete))
            && !new
                .iter()
                .filter(|operation| operation.is_write())
                .any(was_read)
    }

    /// Like `can_batch`, for a read of one key.
    pub(super) fn can_batch_read(&self) -> bool {
        self.batch.pushed() < OPERATIONS_MAX && self.can_batch(&[], false)
    }

    pub(super) fn push_get(&mut self, key: Key, mode: ReplyMode) {
        let place = self.batch.pushed();
        self.has_reads = true;
        self.batch.push(Operation::Get(key));
        self.pending.push((
            PendingReply::Keys(place..place + 1, Box::new(commands::first)),
            mode,
        ));
    }

    pub(super) fn push_reply(&mut self, result: CommandResult, mode: ReplyMode) {
        self.pending.push((PendingReply::Ready(result), mode));
    }

    pub(super) fn push_message(&mut self, message: Message, mode: ReplyMode) {
        self.has_updates = true;
        self.messages.push(message);
        self.pending.push((PendingReply::Message, mode));
    }

    pub(super) fn push(
        &mut self,
        edge: &Edge,
        operations: Operations,
        finish: Finish,
        mode: ReplyMode,
    ) {
        let (first, earlier) = (self.batch.pushed(), self.batch.operations.len());
        let is_plain_put = |operation: &Operation| {
            let bytes_max = edge.node.config.store.value_bytes_max;
            matches!(operation, Operation::Put(_, new, Condition::Always) if new.value.len() <= bytes_max)
        };
        let is_conditional = |operation: &Operation| match operation {
            Operation::Put(.., condition) | Operation::Delete(_, condition) => {
                *condition != Condition::Always
            }
            Operation::Get(_) | Operation::Run(_) => operation.is_write(),
        };
        let is_mergeable =
            |operation: &Operation| !operation.returns_data() && !operation.has_several_keys();

        self.batch.reserve(operations.len());
        if self.pending.is_empty() {
            self.pending.reserve(self.previous_length);
        }

        for operation in operations {
            self.has_updates =
                self.has_updates || writes(&operation).any(|write| write == WriteKind::Update);
            self.has_reads = self.has_reads || is_data_read(&operation);

            let mut candidates = self
                .batch
                .candidates_for(&operation)
                .iter()
                .take(earlier)
                .enumerate();
            let previous = is_mergeable(&operation)
                .then(|| candidates.rfind(|(_, other)| may_overlap(other, &operation)));
            match previous
                .flatten()
                .filter(|(_, previous)| is_mergeable(previous))
            {
                Some((index, previous))
                    if is_conditional(previous) || is_conditional(&operation) =>
                {
                    self.batch.merge(index, operation, edge.node.clock.wall());
                }
                Some((index, previous)) if is_plain_put(previous) && is_plain_put(&operation) => {
                    self.batch.supersede(index, operation);
                }
                _ => self.batch.push(operation),
            }
        }

        self.pending
            .push((PendingReply::Keys(first..self.batch.pushed(), finish), mode));
        if let Some(next) = self.pending.spare_capacity_mut().first() {
            prefetch(next);
        }
    }

    /// Executes all pending operations and writes the replies to `wire`.
    pub(super) async fn flush(&mut self, session: &Session<'_>, wire: &mut Wire) -> io::Result<()> {
        let edge = &session.shared.edge;
        let started = edge.node.clock.now();
        let batch = &self.batch;
        let mut executed = Executed::execute(edge, &wire.tenant, &batch.operations).await;

        let retries_reads =
            self.pending.len() > 1 && batch.operations.len() > 1 && !executed.fits_in_memory();
        if retries_reads {
            executed.memory = None;
            let reads = executed
                .results
                .iter_mut()
                .zip(&*batch.operations)
                .filter(|(_, read)| is_data_read(read));
            for (result, _) in reads {
                *result = Ok(Replies::new());
            }
        }

        let mut published = match std::mem::take(&mut self.messages) {
            messages if messages.is_empty() => Vec::new().into_iter(),
            messages => Box::pin(wire.tenant.publish(&edge.node, &messages))
                .await
                .into_iter(),
        };
        let elapsed = edge.node.clock.now().since(started);

        self.previous_length = self.pending.len();
        for (pending, mut mode) in self.pending.drain(..) {
            if !matches!(pending, PendingReply::Ready(_)) {
                mode.add_time(elapsed);
            }

            // Holds the memory of a repeated read until its reply is sent.
            let mut retried = None;
            let result = match pending {
                PendingReply::Ready(result) => result,
                PendingReply::Message => receivers(&mut published),
                PendingReply::Keys(places, finish) => {
                    match (retries_reads && !wire.is_disconnected)
                        .then(|| batch.repeatable(places.clone()))
                        .flatten()
                    {
                        None => batch.reply(edge, &mut executed.results, places, finish),
                        Some(reads) => {
                            let mut own = PipelineBatch::default();
                            for read in reads {
                                own.push(read);
                            }
                            let executed = retried.insert(
                                Box::pin(Executed::execute(edge, &wire.tenant, &own.operations))
                                    .await,
                            );
                            own.reply(edge, &mut executed.results, 0..own.pushed(), finish)
                        }
                    }
                }
            };

            if let Some(reply) = &mode.finish(session, &wire.tenant, result) {
                wire.send(reply, mode.resp_version).await?;
            }
        }

        if self.pending.capacity() > RETAINED_CAPACITY {
            self.pending = Vec::new();
        }
        self.batch.clear(RETAINED_CAPACITY);
        (self.has_updates, self.has_reads, self.bytes, self.memory) = Default::default();
        Ok(())
    }
}

/// Whether two operations may have a key in common.
fn may_overlap(left: &Operation, right: &Operation) -> bool {
    left.slot() == right.slot()
        && (left.key() == right.key() || left.has_several_keys() || right.has_several_keys())
}
