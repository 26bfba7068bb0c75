//! Collects the commands that have arrived together, hands them to the node as one batch, and sends
//! their replies in order.
//!
//! Invariant: the batch advances only once all earlier replies are sent, so a client that does not
//! read its replies holds the memory of few.

use std::io;
use std::mem;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::commands::Finish;
use super::error::CommandResult;
use super::record::Received;
use super::reply::RespVersion;
use super::results;
use super::session::Session;
use super::tracking;
use super::wire::Wire;
use crate::commands::Reply;
use crate::edge::{Running, Tenant};
use crate::node::{Action, Finished, Order, PIPELINE_MAX};
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::types::Database;

/// Maximum capacity, in commands, of a buffer that is kept for the next batch. Reuse saves time:
/// the allocator returns freed pages to the OS immediately, which makes allocating them again slow.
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

    /// Gives the slow log the key that has made a transaction slow.
    fn note_slowest_key(&mut self, finished: &Finished) {
        if let Some(key) = finished.slowest_key()
            && let Some(received) = &mut self.received
        {
            received.key = Database::strip(key.as_bytes()).to_vec().into();
        }
    }
}

/// The commands that wait to be executed and replied to.
#[derive(Default)]
pub(super) struct Pipeline {
    pending: Vec<(PendingReply, ReplyMode)>,
    actions: Vec<Action>,
    /// The number of keys in `actions`.
    keys: usize,
    /// The memory that the commands take until their replies are sent, apart from their values.
    bytes: usize,
    memory: MemoryPermit,
}

enum PendingReply {
    /// The reply is ready, but must wait until the replies to earlier commands are sent.
    Ready(CommandResult),
    /// The reply will be built from the result of the next action.
    Action(Finish),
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

    /// Whether a command with that many `keys` can join the batch.
    pub(super) fn has_room(&self, keys: usize) -> bool {
        self.is_empty() || self.pending.len() < PIPELINE_MAX && self.keys + keys <= PIPELINE_MAX
    }

    pub(super) fn push_reply(&mut self, result: CommandResult, mode: ReplyMode) {
        self.pending.push((PendingReply::Ready(result), mode));
    }

    pub(super) fn push(&mut self, action: Action, finish: Finish, mode: ReplyMode) {
        self.keys += action.key_count();
        self.actions.push(action);
        self.pending.push((PendingReply::Action(finish), mode));
    }

    /// Executes the commands, and writes their replies to `wire`. Returns whether the last one has
    /// run. `gone` is canceled once the client has gone.
    pub(super) async fn flush(
        &mut self,
        session: &mut Session<'_>,
        wire: &mut Wire,
        gone: Option<CancellationToken>,
    ) -> io::Result<bool> {
        if let Some(tracking) = &mut session.tracking {
            Box::pin(tracking.watch()).await;
        }

        let edge = &session.shared.edge;
        let tenant = wire.tenant.clone();
        let order = Order::Pipeline(edge.limits.ordered_commands);
        let keys = mem::take(&mut self.keys);
        let mut running = edge.run(&tenant, order, self.actions.drain(..), keys);
        let mut gone = gone.map(CancellationToken::drop_guard);
        let mut has_run = false;

        for (pending, mut mode) in self.pending.drain(..) {
            // It holds the memory of a transaction's replies.
            let mut finished;
            let result = match pending {
                PendingReply::Ready(result) => result,
                PendingReply::Action(finish) => {
                    finished = match gone {
                        Some(_) => Box::pin(next_until_gone(&mut running, wire, &mut gone)).await,
                        None => running.next().await,
                    };
                    has_run = finished.results.iter().all(Result::is_ok);
                    mode.add_time(finished.elapsed);
                    mode.note_slowest_key(&finished);
                    tracking::note_writes(session, || finished.written_slots());
                    results::reply(edge, &tenant, &mut finished, finish)
                }
            };

            if let Some(reply) = &mode.finish(session, &tenant, result) {
                wire.send(reply, mode.resp_version).await?;
            }
        }

        if self.pending.capacity() > RETAINED_CAPACITY {
            self.pending = Vec::new();
            self.actions = Vec::new();
        }
        self.bytes = 0;
        self.memory = MemoryPermit::default();
        Ok(has_run)
    }
}

/// Returns the next result, and drops `gone` if the client goes away meanwhile.
async fn next_until_gone<T>(
    running: &mut Running<'_>,
    wire: &mut Wire,
    gone: &mut Option<T>,
) -> Finished {
    let mut next = std::pin::pin!(running.next());
    tokio::select! {
        biased;
        finished = &mut next => return finished,
        () = wire.until_gone() => *gone = None,
    }
    next.await
}
