//! The per-connection loop: read input, execute all complete commands, send their replies together,
//! and repeat.
//!
//! Invariant: a partially received command has a deadline and counts against the memory limit. An
//! idle connection has no deadline and reserves no memory.

use std::io;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};

use super::Resp;
use super::blocking::{Blocked, Blocking};
use super::commands::transaction::MultiState;
use super::commands::{self, Finish, OPERATION_OVERHEAD_BYTES, Plan, Spec, cluster, names};
use super::error::{CANCELED, CommandResult};
use super::parser::{ARGUMENT_OVERHEAD_BYTES, Command, ParseError};
use super::pipeline::{Pipeline, ReplyMode};
use super::pushes;
use super::record::{Received, record_get};
use super::requester::Requester;
use super::results;
use super::session::Session;
use super::shed::Shed;
use super::subscriptions::Change;
use super::tracking::{self, Tracking, TrackingOptions};
use super::wire::Wire;
use crate::commands::{Error, Reply};
use crate::edge::{Activity, Caller, ConnectionState, Rejection, TimeoutStream};
use crate::node::{Action, Eval, Job, NodeError, Operation, Order, Outcome};
use crate::runtime::{Now, SMALL_VALUE_BYTES};
use crate::security::Right;
use crate::telemetry::{CommandName, Limit};
use crate::types::{Key, Scope, Slot};

/// The number of pipelined commands that a connection starts in one turn.
const COMMANDS_PER_TURN: usize = 32;

pub(super) struct Connection<'a> {
    session: Session<'a>,
    state: &'a ConnectionState,
    wire: Wire,
    pipeline: Pipeline,
    /// The number of commands processed so far.
    processed: usize,
    /// How many of those count as requests of a tenant so far.
    counted: usize,
    last_command: Option<&'static str>,
    /// The number of commands that may still start in this turn.
    turn_left: usize,
}

impl<'a> Connection<'a> {
    pub(super) fn new(
        resp: &'a Resp,
        stream: TimeoutStream,
        caller: &'a Caller,
        state: &'a ConnectionState,
    ) -> Connection<'a> {
        let session = Session::new(resp, caller);
        let wire = Wire::new(session.client.clone(), session.tenant().clone(), stream);
        let mut connection = Connection {
            session,
            state,
            wire,
            pipeline: Pipeline::default(),
            processed: 0,
            counted: 0,
            last_command: None,
            turn_left: 0,
        };
        connection.adopt_identity();
        connection
    }

    pub(super) async fn serve(mut self) -> io::Result<()> {
        while if pushes::may_get(&self.session) {
            self.listen().await?
        } else {
            self.wire.read().await?
        } {
            let _serving = self.state.begin();
            let processed = self.processed;
            self.serve_input().await?;
            self.wire.cancel_at = None;
            // Empty lines count too. Otherwise, they could keep the connection open.
            if self.processed == processed {
                self.count_unauthenticated();
            }
            if self.session.is_closing {
                return self.wire.close().await;
            }
        }
        Ok(())
    }

    /// Sends messages and invalidations until input arrives. Returns `false` at EOF.
    async fn listen(&mut self) -> io::Result<bool> {
        while !self.wire.has_new_input {
            tokio::select! {
                biased;
                read = self.wire.read() => return read,
                () = pushes::ready(&self.session) => {}
            }
            let _serving = self.state.begin();
            // Boxed to keep the future of an ordinary connection small.
            Box::pin(pushes::send(&mut self.session, &mut self.wire)).await?;
        }
        Ok(true)
    }

    fn count_unauthenticated(&mut self) {
        self.session.is_closing |=
            self.session.requester.is_err() && self.state.count_unauthenticated();
    }

    /// Applies the limits of the session's client to the connection.
    fn adopt_identity(&mut self) {
        if !Arc::ptr_eq(self.session.tenant(), &self.wire.tenant) {
            self.count_requests();
            self.session
                .client
                .state
                .lock()
                .user
                .clone_from(&self.session.tenant().name);
        }
        let requester = self.session.requester.as_ref().ok();
        let principal = requester.map(|requester| requester.principal.clone());
        self.session
            .client
            .state
            .lock()
            .principal
            .clone_from(&principal);
        (self.wire.tenant, self.wire.limits) =
            (self.session.tenant().clone(), self.session.command_limits());
        // Redis clients keep pooled connections for hours, and many of them return an error instead
        // of reconnecting when a pooled connection has been closed.
        self.state.allow_idling(principal);
    }

    /// Counts a whole pipeline at once, because all connections of a tenant share the counter.
    fn count_requests(&mut self) {
        self.wire
            .tenant
            .requests
            .inc_by((self.processed - self.counted) as u64);
        self.counted = self.processed;
    }

    /// Updates the connection's entry in `CLIENT LIST`, and returns the current time.
    fn update_client(&self) -> Now {
        let Session {
            client,
            database,
            resp_version,
            transaction,
            subscriptions,
            tracking,
            ..
        } = &self.session;

        let now = self.now();
        let mut state = client.state.lock();
        state.activity = Activity {
            at: now.ms(),
            last_command: self.last_command,
            commands: self.processed,
            database: *database,
            resp_version: *resp_version as u8,
            subscriptions: subscriptions.as_ref().map(|own| own.describe()),
            queued: transaction.queued_count(),
            transaction_bytes: transaction.bytes(),
            tracking: tracking.as_ref().map(|tracking| tracking.state()),
        };
        self.wire.measure(&mut state.buffers);
        now
    }

    fn now(&self) -> Now {
        self.session.shared.edge.node.clock.now()
    }

    /// Executes the commands in the input buffer and sends their replies. If the client is partway
    /// through a command or a large transaction, waits for the rest. Returns when the connection is
    /// idle or closing.
    async fn serve_input(&mut self) -> io::Result<()> {
        let (mut deadline, mut last_processed) = (None, self.processed);
        loop {
            if self.session.refresh_auth() {
                self.adopt_identity();
            }
            self.wire.limits = self.session.command_limits();
            if pushes::has_source(&self.session) {
                Box::pin(pushes::send(&mut self.session, &mut self.wire)).await?;
            }

            self.wire.read_rest()?;
            self.session.arrived = Some(self.now());
            let processed = self.process_all().await;
            self.count_requests();
            processed?;
            self.wire.has_new_input = false;

            self.flush_pipeline().await?;
            self.update_client();
            if self.session.tracking.is_some() {
                Box::pin(tracking::send(&mut self.session, &mut self.wire)).await?;
            }
            if self.session.is_closing {
                // Once a client has quit, it must not be the target of invalidations.
                let clients = &self.session.shared.edge.redis_clients;
                clients.remove(&self.session.client);
            }
            self.wire.flush().await?;
            if self.wire.shrink(self.session.transaction.bytes()) {
                self.update_client();
            }

            self.session.is_closing |= self.state.take_closing() || self.session.client.is_killed();
            let has_more = self.wire.has_new_input || self.wire.shed.is_some();
            if !has_more && self.wire.input.is_empty() && !self.session.transaction.is_large()
                || self.session.is_closing
            {
                return Ok(());
            }

            if std::mem::replace(&mut last_processed, self.processed) != self.processed
                && !self.wire.has_overdraft()
            {
                deadline = None;
            }
            // `flush` may have read more commands while it waited to write. If so, process them
            // without waiting for more input.
            if !has_more {
                Box::pin(self.read_more(&mut deadline)).await?;
            }
        }
    }

    /// Waits for the client to send the rest of a command or transaction. Closes the connection on
    /// timeout.
    async fn read_more(&mut self, deadline: &mut Option<Instant>) -> io::Result<()> {
        let edge = &self.session.shared.edge;
        let (timeout, limit) = match self.session.requester {
            Ok(_) => (edge.limits.body_timeout, Limit::BodyTime),
            Err(_) => (edge.limits.head_timeout, Limit::HeadTime),
        };

        let transaction = &mut self.session.transaction;
        let deadline = if transaction.is_large() {
            &mut transaction.deadline
        } else {
            deadline
        };
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + timeout);

        if let Err(error) = self.wire.count(self.session.transaction.bytes()).await {
            if !self.session.transaction.is_large() {
                return self.refuse_partial(error.into()).await;
            }
            // No command is waiting for a reply. `EXEC` reports that the transaction has failed.
            self.session.transaction.abandon();
            return Ok(());
        }

        let Some(read) = timeout_at(deadline, self.wire.read())
            .await
            .ok()
            .filter(|_| Instant::now() < deadline)
        else {
            edge.node.metrics.refuse(limit);
            return self.close_with_error(Rejection::HeadTimeout.into()).await;
        };
        self.session.is_closing |= !read?;
        Ok(())
    }

    async fn process_all(&mut self) -> io::Result<()> {
        self.turn_left = 0;
        let first = self.processed;
        while !self.session.is_closing && !self.session.client.is_killed() {
            if self.wire.shed.is_some() {
                Box::pin(self.refuse_shed()).await?;
                continue;
            }

            if self.turn_left == 0 && !self.wire.input.is_empty() {
                if self.processed != first {
                    self.update_client();
                }
                self.wire.turn().await;
                self.turn_left = COMMANDS_PER_TURN;
            }

            let is_greeting = self.processed == 0 && self.wire.input.first() != Some(&b'*');
            match self
                .wire
                .parser
                .next(&mut self.wire.input, self.wire.limits)
            {
                Ok(Some(command)) if is_greeting && is_other_protocol(&command) => {
                    let error = Error::new("Protocol error: the first line is not a Redis command");
                    return Box::pin(self.close_with_error(error)).await;
                }
                Ok(Some(command)) => {
                    let is_alone = self.processed == first && self.wire.input.is_empty();
                    if let Some(moved) = cluster::moved(&mut self.session, &command, is_alone) {
                        Box::pin(self.refuse(names::find(command.get(0)), moved)).await?;
                    } else if let Some(key) = self.plain_get(&command) {
                        self.last_command = Some("get");
                        if let Some(reply) = self.get_locally(&key, command.get(1)) {
                            self.wire.send(&reply, self.session.resp_version).await?;
                        } else {
                            self.push_get(key, command);
                        }
                    } else {
                        self.process(command).await?;
                    }
                }
                Ok(None) => break,
                Err(error) if error.is_limit() => {
                    self.session
                        .shared
                        .edge
                        .node
                        .metrics
                        .refuse(Limit::BodySize);
                    Box::pin(self.refuse_partial(error.into())).await?;
                }
                Err(error) => {
                    self.session
                        .shared
                        .edge
                        .node
                        .metrics
                        .refuse(Limit::Malformed);
                    return Box::pin(self.close_with_error(error.into())).await;
                }
            }

            (self.processed, self.turn_left) =
                (self.processed + 1, self.turn_left.saturating_sub(1));
        }
        Ok(())
    }

    /// Refuses the command that is being received, and discards the rest of it.
    async fn refuse_partial(&mut self, error: Error) -> io::Result<()> {
        let name = names::find(self.wire.parser.name(&self.wire.input));
        // An inline command cannot be skipped.
        self.session.is_closing |= !self.wire.parser.skip();
        self.refuse(name, error).await
    }

    /// Refuses a command that has not been planned.
    async fn refuse(&mut self, command: &'static CommandName, error: Error) -> io::Result<()> {
        match command.name {
            "discard" => self.session.transaction = MultiState::default(),
            "multi" => self.session.transaction = MultiState::failed(),
            name => self.fail_transaction(name),
        }
        let mode = self
            .session
            .next_reply_mode(Some(Received::rejected(command)));
        self.reply(Err(error), mode).await
    }

    /// Notes that the command `name` was rejected. As in Redis, `EXEC` still ends its transaction.
    fn fail_transaction(&mut self, name: &str) {
        if name == "exec" {
            self.session.transaction = MultiState::default();
        } else {
            self.session.transaction.fail();
        }
    }

    /// Sends the errors for the commands that were shed. More may be shed meanwhile.
    async fn refuse_shed(&mut self) -> io::Result<()> {
        while let Some(shed) = &mut self.wire.shed
            && shed.take_one()
        {
            self.wire.turn().await;
            self.refuse(names::find(names::OTHER.as_bytes()), Shed::ERROR)
                .await?;
        }
        if let Some(shed) = self.wire.shed.take() {
            shed.finish(&mut self.session);
        }
        Ok(())
    }

    /// The fast path for `GET`. It skips building an execution plan, which would cost more than the
    /// read itself. Returns the key if the command is a `GET` that is allowed, and for which the
    /// pipeline has room.
    fn plain_get(&mut self, command: &Command) -> Option<Key> {
        let is_get = command.len() == 2 && command.get(0).eq_ignore_ascii_case(b"get");
        if !is_get
            || !self.session.is_plain()
            || self.session.tracking.is_some()
            || self.wire.is_disconnected
        {
            return None;
        }
        self.session
            .requester
            .as_ref()
            .ok()?
            .principal
            .check_name(Right::Read, command.get(1))
            .ok()?;
        let key = self.session.database.key(command.get(1)).ok()?;
        let bytes = 2 * (OPERATION_OVERHEAD_BYTES + ARGUMENT_OVERHEAD_BYTES);
        (self.pipeline.has_room(1) && self.pipeline.try_reserve(&self.wire.tenant, bytes))
            .then_some(key)
    }

    /// Returns `None` if an earlier command is pending, or if the read needs another node or would
    /// have to wait.
    fn get_locally(&self, key: &Key, name: &[u8]) -> Option<Reply> {
        let started = self.pipeline.is_empty().then(|| self.now())?;
        let value = self.session.shared.edge.try_get_local(key.clone())?;
        record_get(
            &self.session,
            name,
            value.is_some(),
            self.now().since(started),
        );
        Some(value.into())
    }

    fn push_get(&mut self, key: Key, command: Command) {
        let mode = self.session.next_reply_mode(Some(Received::get(command)));
        let get = Action::One(Operation::Get(key));
        self.pipeline.push(get, Box::new(commands::first), mode);
    }

    async fn process(&mut self, command: Command) -> io::Result<()> {
        let spec = Spec::find(command.get(0));
        let name = spec.map_or("", Spec::name);
        let execution_bytes = commands::execution_bytes(&self.session, spec, &command);

        // `WAIT` reports on the earlier writes.
        if name == "wait"
            || !self.pipeline.try_reserve(
                &self.wire.tenant,
                execution_bytes + command.len() * ARGUMENT_OVERHEAD_BYTES,
            )
        {
            Box::pin(self.flush_pipeline()).await?;
        }

        let bytes = command.memory_bytes() + execution_bytes + self.session.transaction.bytes();
        if bytes > SMALL_VALUE_BYTES
            && self.session.requester.is_ok()
            && !["discard", "unwatch", "reset", "quit"].contains(&name)
            && let Err(error) = Box::pin(self.reserve(name, bytes)).await
        {
            return Box::pin(self.refuse(names::of(spec, &command), error)).await;
        }

        let database = self.session.database;
        let (plan, received) = self.plan(spec, command, execution_bytes);
        let mode = self.session.next_reply_mode(received);

        if matches!(name, "auth" | "hello" | "reset") {
            // The earlier commands run at the expense of the client that sent them.
            if !Arc::ptr_eq(self.session.tenant(), &self.wire.tenant) {
                Box::pin(self.flush_pipeline()).await?;
            }
            self.adopt_identity();
        }
        self.count_unauthenticated();

        // Boxed to keep the future of the common commands small.
        let processed = match plan {
            Ok(Plan::Run(action, finish)) => {
                self.push(action, finish, mode).await?;
                // The next command is planned for the database that this `EXEC` has selected.
                if self.session.database != database && !Box::pin(self.flush_pipeline()).await? {
                    self.session.database = database;
                }
                Ok(())
            }
            Ok(Plan::Eval(eval)) => Box::pin(self.eval(*eval, mode)).await,
            Ok(Plan::Watch(operations)) => Box::pin(self.watch(operations, mode)).await,
            Ok(Plan::Flush(scopes)) => Box::pin(self.flush_keys(scopes, mode)).await,
            Ok(Plan::Subscribe(change)) => Box::pin(self.subscribe(*change, mode)).await,
            Ok(Plan::Block(command)) => Box::pin(self.block(*command, mode)).await,
            Ok(Plan::Track(options)) => Box::pin(self.track(*options, mode)).await,
            Ok(Plan::Sequential(job)) => {
                Box::pin(self.run_job(job, spec.is_some_and(Spec::is_read), mode)).await
            }
            Ok(Plan::Reply(reply @ (Reply::Array(_) | Reply::Map(_) | Reply::Text(_))))
                if name != "hello" =>
            {
                Box::pin(self.send_listing(reply, mode)).await
            }
            Ok(Plan::Reply(reply)) => self.reply(Ok(reply), mode).await,
            Err(error) => self.reply(Err(error), mode).await,
        };

        // `CLIENT CACHING` applies to the next command, or to all of the next transaction.
        if let Some(tracking) = &mut self.session.tracking
            && name != "client"
            && !self.session.transaction.is_open()
        {
            tracking.caching = None;
        }
        processed
    }

    /// Plans a command, or queues it in the open transaction. Also returns what to record with its
    /// reply.
    fn plan(
        &mut self,
        spec: Option<&'static Spec>,
        command: Command,
        execution_bytes: usize,
    ) -> (Result<Plan, Error>, Option<Received>) {
        self.last_command = Some(names::of(spec, &command).name);
        let spec = match commands::validate(&mut self.session, spec, &command) {
            Ok(spec) => spec,
            Err(error) => {
                self.fail_transaction(spec.map_or("", Spec::name));
                let mut received = Received::new(spec, command);
                received.is_rejected = true;
                return (Err(error), Some(received));
            }
        };

        if commands::is_queued(&self.session, spec) {
            self.session
                .transaction
                .queue(spec, command, execution_bytes);
            return (Ok(Plan::Reply(Reply::status("QUEUED"))), None);
        }

        let queued = if spec.name() == "exec" {
            self.session.transaction.received()
        } else {
            Vec::new()
        };
        let started = spec.is_immediate().then(|| self.update_client());
        let plan = commands::plan(&mut self.session, spec, &command);

        let mut received = Received::new(Some(spec), command);
        received.queued = queued;
        received.elapsed = started
            .map(|started| self.now().since(started))
            .unwrap_or_default();
        (plan, Some(received))
    }

    async fn subscribe(&mut self, change: Change, mut mode: ReplyMode) -> io::Result<()> {
        self.flush_pipeline().await?;
        let result = change.apply(&mut self.session, &mut self.wire).await?;
        // The confirmations have taken the place of a reply.
        mode.is_muted |= result.is_ok();
        self.reply(result.map(|()| Reply::OK), mode).await
    }

    async fn track(&mut self, options: TrackingOptions, mode: ReplyMode) -> io::Result<()> {
        self.flush_pipeline().await?;
        let result = Tracking::turn_on(&mut self.session, options).await;
        self.reply(result.map(|()| Reply::OK), mode).await
    }

    async fn block(&mut self, command: Blocking, mut mode: ReplyMode) -> io::Result<()> {
        self.flush_pipeline().await?;
        self.update_client();
        if let Some(received) = &mut mode.received {
            received.detach();
        }

        let blocked = Blocked::new(&mut self.session, &mut self.wire, self.state);
        let (result, elapsed) = blocked.run(command).await?;
        mode.add_time(elapsed);
        mode.is_muted |= self.session.is_closing;
        // The session has noticed if its API key has changed.
        self.adopt_identity();
        self.reply(result, mode).await
    }

    /// Sends a reply that can be large although it has no stored data, such as that of
    /// `CLIENT LIST`.
    async fn send_listing(&mut self, reply: Reply, mode: ReplyMode) -> io::Result<()> {
        let bytes = reply.size().memory_bytes();
        let permit = self.wire.tenant.responses.try_reserve(bytes);
        let reply = permit
            .as_ref()
            .map(|_| reply)
            .ok_or_else(|| NodeError::no_memory(bytes).into());
        self.reply(reply, mode).await
    }

    /// Reserves `bytes` for the command `name` and the transaction that it belongs to.
    async fn reserve(&mut self, name: &str, bytes: usize) -> Result<(), Error> {
        // Refuse the command with which the transaction grows too large, and not the `EXEC`.
        let later = if name == "exec" {
            0
        } else {
            self.session.transaction.execution_bytes()
        };
        let bytes_max = self.wire.limits.command_bytes;
        if bytes + later > bytes_max {
            self.session
                .shared
                .edge
                .node
                .metrics
                .refuse(Limit::BodySize);
            return Err(ParseError::CommandLength(bytes_max).into());
        }
        Ok(self.wire.count(bytes).await?)
    }

    /// Adds a command to the batch. If that is full, executes it first.
    async fn push(&mut self, action: Action, finish: Finish, mode: ReplyMode) -> io::Result<()> {
        if self.wire.is_disconnected && action.is_read() {
            return Ok(());
        }
        if !self.pipeline.has_room(action.key_count()) {
            Box::pin(self.flush_pipeline()).await?;
        }
        if let Some(tracking) = &mut self.session.tracking {
            tracking.note_reads(&action);
        }
        self.pipeline.push(action, finish, mode);
        Ok(())
    }

    async fn eval(&mut self, eval: Eval, mode: ReplyMode) -> io::Result<()> {
        let exec = self.session.requester().and_then(|requester| {
            let mut exec = requester.exec();
            exec.push_script(eval)?;
            Ok(Action::Exec(exec))
        });
        match exec {
            Ok(action) => self.push(action, Box::new(commands::first), mode).await,
            Err(error) => self.reply(Err(error), mode).await,
        }
    }

    async fn watch(&mut self, operations: Vec<Operation>, mut mode: ReplyMode) -> io::Result<()> {
        self.flush_pipeline().await?;
        let (edge, tenant) = (&self.session.shared.edge, self.wire.tenant.clone());
        let keys = operations.len();
        let mut running = edge.run(&tenant, Order::ByKey, [Action::Each(operations)], keys);
        let finished = running.next().await;
        mode.add_time(finished.elapsed);

        let checked = results::check(edge, &finished);
        for (operation, result) in finished.operations.into_iter().zip(finished.results) {
            if let (Operation::Watch(key), Ok(done)) = (operation, result)
                && let Outcome::Watched(version) = done.outcome
            {
                self.session.transaction.watch(key, version);
            }
        }
        self.reply(checked.map(|()| Reply::OK), mode).await
    }

    async fn flush_keys(&mut self, scopes: Vec<Scope>, mode: ReplyMode) -> io::Result<()> {
        let (requester, caller) = (
            self.session.requester().cloned(),
            self.session.caller.clone(),
        );
        let flush = async move {
            let Requester {
                edge, principal, ..
            } = requester?;
            let flushed = edge.flush(scopes, &principal, &caller).await;
            flushed.inspect_err(|error| edge.count_failure(error))?;
            Ok(Reply::OK)
        };
        self.run_job(Box::pin(flush), false, mode).await?;
        tracking::note_writes(&mut self.session, Slot::all);
        Ok(())
    }

    /// Runs a command after all earlier ones. One that `is_read` is abandoned if the client goes
    /// away.
    async fn run_job(&mut self, job: Job, is_read: bool, mut mode: ReplyMode) -> io::Result<()> {
        self.flush_pipeline().await?;
        let started = self.update_client();
        let reply = tokio::select! {
            biased;
            () = self.wire.until_gone(), if is_read => Err(CANCELED),
            reply = job => reply,
        };
        mode.add_time(self.now().since(started));
        self.reply(reply, mode).await
    }

    /// Sends `reply` after the replies to all earlier commands. If commands are still pending, a
    /// small reply is queued behind them. If the reply is large or the queue is full, the pending
    /// commands are executed first.
    async fn reply(&mut self, reply: CommandResult, mode: ReplyMode) -> io::Result<()> {
        let is_small = !matches!(reply, Ok(Reply::Array(_) | Reply::Map(_) | Reply::Text(_)));
        if is_small && !self.pipeline.is_empty() && self.pipeline.has_room(0) {
            self.pipeline.push_reply(reply, mode);
            return Ok(());
        }
        if !self.pipeline.is_empty() {
            Box::pin(self.flush_pipeline()).await?;
        }
        match &mode.finish(&self.session, &self.wire.tenant, reply) {
            Some(reply) => self.wire.send(reply, mode.resp_version).await,
            None => Ok(()),
        }
    }

    /// Executes the pending commands. Returns whether the last one has run.
    async fn flush_pipeline(&mut self) -> io::Result<bool> {
        if self.pipeline.is_empty() {
            return Ok(false);
        }
        // A batch can take much longer than parsing its commands did.
        self.turn_left = 0;
        let gone = self.session.gone.take();
        self.pipeline
            .flush(&mut self.session, &mut self.wire, gone)
            .await
    }

    async fn close_with_error(&mut self, error: Error) -> io::Result<()> {
        self.session.is_closing = true;
        self.reply(Err(error), ReplyMode::default()).await
    }
}

/// Whether the first line of a connection belongs to another protocol. A client of that protocol
/// could be made to send Redis commands in its later lines (cross-protocol scripting). For example,
/// `curl dict://` starts with `CLIENT libcurl`, and a web page can send `DEL /page HTTP/1.1`.
fn is_other_protocol(line: &Command) -> bool {
    let is_dict =
        line.get(0).eq_ignore_ascii_case(b"client") && line.get(1).starts_with(b"libcurl");
    is_dict
        || Spec::find(line.get(0)).is_none()
        || line.from(1).any(|word| word.starts_with(b"HTTP/"))
}
