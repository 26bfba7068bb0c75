//! The per-connection loop: read input, execute all complete commands, send their replies together, and
//! repeat.
//!
//! Invariant: a partially received command has a deadline and counts against the memory limit. An idle
//! connection has no deadline and reserves no memory.

use std::io;
use std::sync::atomic::Ordering;

use tokio::time::{Instant, timeout_at};

use super::Resp;
use super::commands::transaction::Watched;
use super::commands::{self, Plan, cluster};
use super::error::CommandResult;
use super::exec::Exec;
use super::parser::{Command, Parser};
use super::pipeline::{Pipeline, ReplyMode};
use super::session::Session;
use super::wire::Wire;
use crate::commands::{Error, Reply};
use crate::edge::{Caller, ConnectionState, Rejection, TimeoutStream};
use crate::node::Operation;
use crate::runtime::{SMALL_VALUE_BYTES, run_to_completion};
use crate::security::Right;
use crate::telemetry::Limit;

/// The number of commands that a connection processes before it yields to other tasks.
const YIELD_AFTER_COMMANDS: usize = 512;

pub(super) struct Connection<'a> {
    session: Session<'a>,
    wire: Wire<'a>,
    parser: Parser,
    pipeline: Pipeline,
    /// The number of commands processed so far.
    processed: usize,
}

impl<'a> Connection<'a> {
    pub(super) fn new(resp: &'a Resp, stream: TimeoutStream, caller: &'a Caller) -> Connection<'a> {
        let (session, wire) = (Session::new(resp, caller), Wire::new(&resp.shared.edge, stream));
        Connection { session, wire, parser: Parser::default(), pipeline: Pipeline::default(), processed: 0 }
    }

    pub(super) async fn serve(mut self, state: &ConnectionState) -> io::Result<()> {
        while self.wire.read().await? {
            let _serving = state.begin();
            self.serve_input(state).await?;
            if self.session.is_closing {
                return self.wire.close().await;
            }
            // Exempt authenticated connections from the idle timeout. Redis clients keep pooled connections
            // for hours, and many of them return an error instead of reconnecting when a pooled connection
            // has been closed.
            state.set_may_idle(self.session.requester.is_ok());
        }
        Ok(())
    }

    /// Executes the commands in the input buffer and sends their replies. If the client is partway through a
    /// command or a large transaction, waits for the rest. Returns when the connection is idle or closing.
    async fn serve_input(&mut self, state: &ConnectionState) -> io::Result<()> {
        let (mut deadline, mut last_processed) = (None, self.processed);
        loop {
            self.session.refresh_auth();
            self.wire.may_read_ahead = self.session.requester.is_ok();
            self.wire.read_rest()?;
            let before = self.processed;
            self.process_all().await?;
            self.session.shared.stats.commands.fetch_add((self.processed - before) as u64, Ordering::Relaxed);
            let left = self.wire.input.len();
            self.flush_pipeline().await?;
            self.wire.flush().await?;
            self.wire.shrink(self.session.transaction.bytes());
            self.session.is_closing |= state.take_closing();
            if self.wire.input.is_empty() && !self.session.transaction.is_large() || self.session.is_closing {
                return Ok(());
            }
            if std::mem::replace(&mut last_processed, self.processed) != self.processed {
                deadline = None;
            }
            // `flush` may have read more commands while it waited to write. If so, process them without
            // waiting for more input.
            if self.wire.input.len() == left {
                Box::pin(self.read_more(&mut deadline)).await?;
            }
        }
    }

    /// Waits for the client to send the rest of a command or transaction. Closes the connection on timeout.
    async fn read_more(&mut self, deadline: &mut Option<Instant>) -> io::Result<()> {
        let edge = &self.session.shared.edge;
        let (timeout, limit) = match self.session.requester {
            Ok(_) => (edge.limits.body_timeout, Limit::BodyTime),
            Err(_) => (edge.limits.head_timeout, Limit::HeadTime),
        };
        let transaction = &mut self.session.transaction;
        let deadline = if transaction.is_large() { &mut transaction.deadline } else { deadline };
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + timeout);
        if let Err(error) = self.wire.count(self.session.transaction.bytes()).await {
            return self.close_with_error(error.into()).await;
        }
        let Some(read) =
            timeout_at(deadline, self.wire.read()).await.ok().filter(|_| Instant::now() < deadline)
        else {
            edge.node.metrics.refuse(limit);
            return self.close_with_error(Rejection::HeadTimeout.into()).await;
        };
        self.session.is_closing |= !read?;
        Ok(())
    }

    async fn process_all(&mut self) -> io::Result<()> {
        while !self.session.is_closing {
            match self.parser.next(&mut self.wire.input, self.session.command_limits()) {
                Ok(Some(command)) => match self.try_fast_get(&command) {
                    Some(reply) => self.wire.send(&reply, self.session.resp_version).await?,
                    None => self.process(command).await?,
                },
                Ok(None) => break,
                Err(error) => {
                    self.session.shared.edge.node.metrics.refuse(Limit::Malformed);
                    let command = commands::name_for_metrics(self.parser.name(&self.wire.input));
                    self.session.is_closing = true;
                    return Box::pin(
                        self.reply(Err(error.into()), ReplyMode { command, ..ReplyMode::default() }),
                    )
                    .await;
                }
            }
            self.processed += 1;
            if self.processed.is_multiple_of(YIELD_AFTER_COMMANDS) {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// The fast path for `GET`. It skips building an execution plan, which would cost more than the read
    /// itself.
    ///
    /// Returns `None`, without recording metrics, if the command must take the normal path:
    /// - The command is not a `GET`, or would fail.
    /// - An earlier command is still pending.
    /// - The read needs another node, or would have to wait for memory.
    fn try_fast_get(&self, command: &Command) -> Option<Reply> {
        let is_get = command.len() == 2 && command.get(0).eq_ignore_ascii_case(b"get");
        if !(is_get && self.pipeline.is_empty() && self.session.is_plain()) {
            return None;
        }
        let (requester, name) = (self.session.requester.as_ref().ok()?, command.get(1));
        requester.principal.check_prefix(Right::Read, name).ok()?;
        requester.edge.try_get_local(self.session.database.key(name).ok()?).map(Reply::from)
    }

    async fn process(&mut self, command: Command) -> io::Result<()> {
        let bytes = command.memory_bytes() + self.session.transaction.bytes();
        if bytes > SMALL_VALUE_BYTES
            && let Err(error) = Box::pin(self.wire.count(bytes)).await
        {
            return Box::pin(self.close_with_error(error.into())).await;
        }
        // Do not reply `MOVED` to a pipelined command, because that would reorder the pipeline: the client
        // resends the redirected command after the later commands have run.
        let is_unpipelined = self.pipeline.is_empty() && self.wire.input.is_empty();
        let moved = is_unpipelined.then(|| cluster::moved(&mut self.session, &command)).flatten();
        let (mut name, database) = ("", self.session.database);
        let plan = moved.map_or_else(|| commands::plan(&mut self.session, command, &mut name), Err);
        let mode = ReplyMode { command: name, ..self.session.next_reply_mode() };
        match plan {
            Ok(Plan::Exec(exec)) => {
                if !Box::pin(self.exec(*exec, mode)).await? {
                    self.session.database = database;
                }
                Ok(())
            }
            plan => self.dispatch(plan, mode).await,
        }
    }

    /// Adds a command's execution plan to the current batch. If the plan cannot join that batch, executes the
    /// batch first.
    async fn dispatch(&mut self, plan: Result<Plan, Error>, mode: ReplyMode) -> io::Result<()> {
        match plan {
            Ok(Plan::Keys(operations, _))
                if self.wire.is_disconnected && !operations.iter().any(Operation::is_write) =>
            {
                Ok(())
            }
            Ok(Plan::Keys(operations, finish)) => {
                if !self.pipeline.can_batch(&operations, self.wire.input.is_empty()) {
                    self.flush_pipeline().await?;
                }
                self.pipeline.push(&self.session.shared.edge, operations, finish, mode);
                Ok(())
            }
            Ok(Plan::Reply(reply)) => self.reply(Ok(reply), mode).await,
            Err(error) => self.reply(Err(error), mode).await,
            Ok(plan) => {
                Box::pin(async {
                    self.flush_pipeline().await?;
                    let reply = self.execute_sequential(plan).await;
                    self.reply(reply, mode).await
                })
                .await
            }
        }
    }

    /// Sends `reply` after the replies to all earlier commands. If commands are still pending, a small reply
    /// is queued behind them. If the reply is large or the queue is full, the pending commands are executed
    /// first.
    async fn reply(&mut self, reply: CommandResult, mode: ReplyMode) -> io::Result<()> {
        let is_small = !matches!(reply, Ok(Reply::Array(_) | Reply::Map(_) | Reply::Text(_)));
        if is_small && !self.pipeline.is_empty() && self.pipeline.can_batch(&[], false) {
            self.pipeline.push_reply(reply, mode);
            return Ok(());
        }
        if !self.pipeline.is_empty() {
            Box::pin(self.flush_pipeline()).await?;
        }
        mode.send(&self.session.shared.edge, reply, &mut self.wire).await
    }

    async fn flush_pipeline(&mut self) -> io::Result<()> {
        if self.pipeline.is_empty() {
            return Ok(());
        }
        self.pipeline.flush(&self.session.shared.edge, &mut self.wire).await
    }

    async fn close_with_error(&mut self, error: Error) -> io::Result<()> {
        self.session.is_closing = true;
        self.reply(Err(error), ReplyMode::default()).await
    }

    /// Executes a multi-step plan. All earlier commands on the connection must have completed.
    async fn execute_sequential(&mut self, plan: Plan) -> CommandResult {
        match plan {
            Plan::Sequential(job) => job.await,
            Plan::Watch(keys) => {
                let watched = Watched::read(self.session.requester()?, keys).await?;
                self.session.transaction.watch(watched);
                Ok(Reply::OK)
            }
            Plan::Reply(_) | Plan::Keys(..) | Plan::Exec(_) => {
                Err(Error::new("internal error: unexpected plan"))
            }
        }
    }

    /// Executes a transaction that has several steps. Returns whether it ran.
    async fn exec(&mut self, exec: Exec, mode: ReplyMode) -> io::Result<bool> {
        self.flush_pipeline().await?;
        let mut finished = match run_to_completion(exec.run()).await {
            Ok(Some(finished)) => finished,
            aborted => return self.reply(aborted.map(|_| Reply::NullArray), mode).await.map(|()| false),
        };
        self.reply(Ok(Reply::ArrayHeader(finished.replies.len())), mode).await?;
        for plan in finished.replies.drain(..) {
            self.dispatch(plan, ReplyMode { is_in_transaction: true, ..mode }).await?;
        }
        self.flush_pipeline().await.map(|()| true)
    }
}
