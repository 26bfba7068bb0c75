//! Executes commands atomically: those of `MULTI`, a script, or one command on several slots. If
//! they stay in one slot, they are a program at its primary. Otherwise, they are a [`Transaction`].
//!
//! Invariant: the commands can run any number of times, and only the last run has an effect. The
//! exceptions are flushes and the deletes of a bulk script.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::batch::{Executed, check_results};
use super::commands::transaction::Watched;
use super::commands::{Job, Plan};
use super::error::{CANCELED, CommandResult, ErrorExt};
use super::eval::{Eval, Route};
use super::groups::{self, Busy, Groups, Name};
use super::parser::Command;
use super::record::record_tally;
use super::requester::{OPERATIONS_MAX, Requester, receivers};
use super::session::Detached;
use crate::commands::{Call, Error, Program, Reply};
use crate::lua::{Request, Step};
use crate::node::{Claim, Mode, NodeError, Stop, Transaction};
use crate::pubsub::Message;
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::types::{Database, Key, is_injected};

/// The memory that a command without keys may hold while it waits for its turn.
const ITEM_BYTES: usize = 4 << 10;
/// A transaction counts as this many operations in flight, besides one for each key that it names.
const OPERATIONS_MIN: usize = 8;

/// Commands that have been planned and authorized.
pub(super) struct Exec {
    requester: Requester,
    watched: Watched,
    items: Vec<Item>,
    /// The data commands of all items.
    calls: Vec<Call>,
    /// The keys that the first trial run of its scripts has used.
    likely: Vec<Key>,
    groups: Groups,
    /// Set once it runs across slots.
    deadline: Option<Instant>,
    /// The memory of the other items.
    bytes: usize,
    memory: MemoryPermit,
}

enum Item {
    /// Consecutive data commands.
    Calls(Range<usize>),
    Script(Box<Eval>),
    Publish(Box<Message>),
    /// A command on the whole keyspace. It is planned in each run, because it must see the earlier
    /// writes.
    Keyspace(Box<(Detached, Database, Command)>),
    /// A command that does not use keys. It runs once.
    Job(Job),
    Ready(Reply),
}

/// How an [`Exec`] has ended.
pub(super) struct Finished {
    /// The reply to each command, or `None` if a watched key has changed.
    pub(super) result: Result<Option<Vec<Reply>>, Error>,
    /// The last key for which it has waited.
    pub(super) waited_for: Option<Key>,
    /// The memory of the replies: its own, and that of its group.
    #[expect(dead_code, reason = "held until the replies are sent")]
    memory: (MemoryPermit, Option<Arc<MemoryPermit>>),
}

/// The state of an [`Exec`] across slots, or of a group of them.
struct Run<'a> {
    transaction: Transaction,
    /// How scripts lock their keys.
    mode: Mode,
    gone: &'a CancellationToken,
    replies: Vec<Reply>,
    /// What waits for the commit, each with the place of its reply unless a script has published
    /// it.
    messages: Vec<(Message, Option<usize>)>,
    /// For a script without keys, which publishes at once, the replies to its messages so far.
    published: Option<Vec<Reply>>,
    /// Whether a script has called a command without keys.
    has_left_slot: bool,
    /// Whether it has yet to check if its keys are busy.
    may_join: bool,
    /// What that check has found.
    busy: Option<Result<Busy, Name>>,
}

impl Exec {
    pub(super) fn new(shared: &Shared, requester: Requester, watched: Watched) -> Exec {
        Exec {
            requester,
            watched,
            items: Vec::new(),
            calls: Vec::new(),
            likely: Vec::new(),
            groups: shared.groups.clone(),
            deadline: None,
            bytes: 0,
            memory: MemoryPermit::default(),
        }
    }

    /// Runs a script that needs a transaction.
    pub(super) async fn run_script(eval: Box<Eval>) -> Finished {
        let mut exec = Exec::new(
            &eval.client.shared,
            eval.client.requester.clone(),
            Watched::default(),
        );
        exec.items.push(Item::Script(eval));
        exec.run_across_slots(&CancellationToken::new()).await
    }

    pub(super) fn push_call(&mut self, call: Call) {
        match self.items.last_mut() {
            Some(Item::Calls(range)) => range.end += 1,
            _ => self
                .items
                .push(Item::Calls(self.calls.len()..self.calls.len() + 1)),
        }
        self.calls.push(call);
    }

    /// Adds a command on the whole keyspace. Fails if there is no memory for it.
    pub(super) fn push_keyspace(
        &mut self,
        client: Detached,
        database: Database,
        command: Command,
    ) -> Result<(), Error> {
        self.items
            .push(Item::Keyspace(Box::new((client, database, command))));
        self.reserve(ITEM_BYTES)
    }

    /// Adds any other command. Fails if there is no memory for it.
    pub(super) fn push(&mut self, plan: Result<Plan, Error>) -> Result<(), Error> {
        let (bytes, item) = match plan {
            Ok(Plan::Eval(eval)) => (ITEM_BYTES, Item::Script(eval)),
            Ok(Plan::Sequential(job)) => (ITEM_BYTES, Item::Job(job)),
            Ok(Plan::Publish(message)) => (0, Item::Publish(message)),
            Ok(Plan::Reply(reply)) => (reply.size().memory_bytes(), Item::Ready(reply)),
            Ok(_) => (
                0,
                Item::Ready(Reply::Error(Error::new(
                    "command not allowed in a transaction",
                ))),
            ),
            Err(error) => (0, Item::Ready(Reply::Error(error))),
        };
        self.items.push(item);
        self.reserve(bytes)
    }

    /// Returns how to execute the commands of `MULTI`. Data commands of one slot can join a
    /// pipeline.
    pub(super) fn into_plan(self) -> Result<Plan, Error> {
        if !matches!(self.items[..], [Item::Calls(_)])
            || !self.watched.is_empty()
            || !self.is_in_one_slot(&self.calls)
        {
            return Ok(Plan::Exec(Box::new(self)));
        }
        let program = Program::of(self.calls, self.requester.edge.node.clock.wall())?;
        Ok(Plan::Keys(
            [program.into()].into(),
            Box::new(|replies| Ok(Reply::Array(replies.collect()))),
        ))
    }

    /// Runs the commands. Scans stop once `gone` is canceled.
    pub(super) async fn run(mut self, gone: CancellationToken) -> Finished {
        match self.try_in_one_slot().await {
            Some(result) => Finished::new(result, self.memory),
            None => Box::pin(self.run_across_slots(&gone)).await,
        }
    }

    /// Never waits, because the memory is already allocated.
    fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        let Requester { edge, tenant, .. } = &self.requester;
        let bytes_max = edge.node.batch_read_bytes_max();
        self.bytes += bytes;
        if self.bytes > bytes_max {
            return Err(Error::too_large(format!(
                "the transaction's replies exceed {bytes_max} bytes (--max-memory)"
            )));
        }
        let fits = self.bytes <= SMALL_VALUE_BYTES
            || tenant.responses.try_charge(&mut self.memory, self.bytes);
        if fits {
            Ok(())
        } else {
            Err(NodeError::NeedsMemory(self.bytes).into())
        }
    }

    fn is_in_one_slot(&self, calls: &[Call]) -> bool {
        let mut slots = calls
            .iter()
            .flat_map(Call::keys)
            .chain(self.watched.keys())
            .map(Key::slot);
        slots
            .next()
            .is_none_or(|first| slots.all(|slot| slot == first))
    }

    /// Returns `None` if the commands need a transaction. They have then written nothing.
    async fn try_in_one_slot(&mut self) -> Option<Result<Option<Vec<Reply>>, Error>> {
        let Requester { edge, tenant, .. } = self.requester.clone();
        let has_scripts = self
            .items
            .iter()
            .any(|item| matches!(item, Item::Script(_)));
        let admitted = if has_scripts {
            Some(tenant.begin_script(&edge.node).await)
        } else {
            None
        };
        if let Some(Err(error)) = admitted {
            return Some(Err(error.into()));
        }

        let wall = if has_scripts {
            edge.node.scripts.clock().wall()
        } else {
            edge.node.clock.wall()
        };
        let mut program = Program::of(self.route().await?, wall).ok()?;
        self.watched.guard(&mut program);

        let operations = [program.into()];
        let Executed { results, .. } = Executed::execute(&edge, &tenant, &operations).await;
        match results[0] {
            Err(NodeError::CrossSlot) => return None,
            Err(NodeError::PreconditionFailed(_)) => return Some(Ok(None)),
            _ => {}
        }
        if let Err(error) = check_results(&edge, operations.iter().zip(&results)) {
            return Some(Err(error));
        }

        let mut ran = results.into_iter().flatten().flatten();
        let mut replies = Vec::new();
        for item in self.items.drain(..) {
            match item {
                Item::Ready(reply) => replies.push(reply),
                Item::Calls(range) => replies.extend(ran.by_ref().take(range.len())),
                _ => replies.extend(ran.next()),
            }
        }
        Some(Ok(Some(replies)))
    }

    /// Returns the calls of a program, if all commands start in one slot. Caches the new scripts in
    /// any case.
    async fn route(&mut self) -> Option<Vec<Call>> {
        let is_simple =
            |item: &Item| matches!(item, Item::Calls(_) | Item::Script(_) | Item::Ready(_));
        let mut calls =
            (self.items.iter().all(is_simple) && self.is_in_one_slot(&self.calls)).then(Vec::new);

        for index in 0..self.items.len() {
            let route = match &mut self.items[index] {
                Item::Script(eval) => match eval.find_cached() {
                    Some(script) if script.spans_slots || calls.is_none() => Ok(Route::Transaction),
                    _ => eval.route().await,
                },
                Item::Calls(range) => {
                    if let Some(calls) = &mut calls {
                        calls.extend_from_slice(&self.calls[range.clone()]);
                    }
                    continue;
                }
                _ => continue,
            };

            match route {
                Ok(Route::Slot(call)) => {
                    if let Some(calls) = &mut calls {
                        calls.push(call.clone());
                    }
                }
                Ok(Route::Done(reply)) => {
                    // A larger reply has its own reservation.
                    self.reserve(reply.size().memory_bytes().min(SMALL_VALUE_BYTES))
                        .ok()?;
                    self.items[index] = Item::Ready(reply);
                }
                Ok(Route::Transaction) | Err(_) => calls = None,
            }
        }

        calls.filter(|calls| self.is_in_one_slot(calls))
    }

    async fn run_across_slots(mut self, gone: &CancellationToken) -> Finished {
        let Requester { edge, tenant, .. } = self.requester.clone();
        edge.node.metrics.transactions.inc();
        let keys: usize = self.calls.iter().map(|call| call.keys().len()).sum();
        let _in_flight = match tenant
            .begin(OPERATIONS_MAX.min(OPERATIONS_MIN + keys))
            .await
        {
            Ok(in_flight) => in_flight,
            Err(error) => return Finished::new(Err(error.into()), MemoryPermit::default()),
        };

        self.deadline = Some(edge.node.deadline());
        let is_simple = |item: &Item| !matches!(item, Item::Keyspace(_) | Item::Job(_));
        let mut may_join = self.watched.is_empty() && self.items.iter().all(is_simple);

        loop {
            let alone = std::slice::from_mut(&mut self);
            let mut run = Run::new(alone, gone);
            run.may_join = mem::take(&mut may_join);
            let result = run.complete(alone).await;
            let Some(Err(name)) = run.busy.take() else {
                return run.finish(alone, result).remove(0);
            };

            drop(run);
            edge.node.metrics.lock_waits.inc();
            match self.groups.clone().join(&name, Box::new(self)).await {
                Ok(finished) => {
                    return Finished {
                        waited_for: Some(name.0),
                        ..finished
                    };
                }
                Err(exec) => self = *exec,
            }
        }
    }

    /// Runs the commands of several clients in order, as one transaction. Returns nothing if each
    /// must run alone, because the error of one would fail the others.
    pub(super) async fn run_group(members: &mut [Exec]) -> Vec<Finished> {
        let gone = CancellationToken::new();
        let mut run = Run::new(members, &gone);
        match run.complete(members).await {
            Err(NodeError::CrossSlot | NodeError::TooLarge(_) | NodeError::OutOfMemory)
                if members.len() > 1 && !is_injected("group-shares-errors") =>
            {
                Vec::new()
            }
            result => run.finish(members, result),
        }
    }

    fn command_count(&self) -> usize {
        self.items
            .iter()
            .map(|item| {
                if let Item::Calls(range) = item {
                    range.len()
                } else {
                    1
                }
            })
            .sum()
    }

    /// Adds the keys that are known in advance. `mode` is the least that each needs.
    fn claim(&self, mode: Mode, claims: &mut Vec<Claim>) {
        let claim = |key: &Key, mode, is_read| Claim {
            key: key.clone(),
            mode,
            is_read,
        };

        claims.reserve(self.calls.len());
        claims.extend(self.likely.iter().map(|key| claim(key, mode, true)));
        claims.extend(self.watched.keys().map(|key| claim(key, mode, false)));

        for call in &self.calls {
            let read = call.read_keys().iter().map(|key| claim(key, mode, true));
            let written = call
                .written_keys()
                .iter()
                .map(|key| claim(key, Mode::Exclusive, false));
            let others = if read.len() + written.len() == 0 {
                call.keys()
            } else {
                &[]
            };
            claims.extend(
                read.chain(written)
                    .chain(others.iter().map(|key| claim(key, mode, false))),
            );
        }
    }
}

impl Finished {
    fn new(result: Result<Option<Vec<Reply>>, Error>, memory: MemoryPermit) -> Finished {
        Finished {
            result,
            waited_for: None,
            memory: (memory, None),
        }
    }

    pub(super) fn interrupted() -> Finished {
        let error = NodeError::ForwardFailed(
            "the transaction was interrupted, and may have been applied".into(),
        );
        Finished::new(Err(error.into()), MemoryPermit::default())
    }
}

impl<'a> Run<'a> {
    fn new(members: &[Exec], gone: &'a CancellationToken) -> Run<'a> {
        let Requester {
            edge,
            tenant,
            principal,
        } = &members[0].requester;
        let may_write =
            |item: &Item| matches!(item, Item::Script(eval) if eval.invocation.may_write());
        let deadline = members[0].deadline.unwrap_or_else(|| edge.node.deadline());

        Run {
            transaction: edge.begin_transaction(tenant, principal, deadline, members.len() > 1),
            mode: if members.iter().flat_map(|exec| &exec.items).any(may_write) {
                Mode::Exclusive
            } else {
                Mode::Shared
            },
            gone,
            replies: Vec::new(),
            messages: Vec::new(),
            published: None,
            has_left_slot: false,
            may_join: false,
            busy: None,
        }
    }

    /// Returns `false` if a watched key has changed, or if a key is busy.
    async fn complete(&mut self, members: &mut [Exec]) -> Result<bool, NodeError> {
        let node = &members[0].requester.edge.node;
        node.membership.check_serving(node.deadline()).await?;
        loop {
            match self.attempt(members).await {
                Ok(has_run) => return Ok(has_run),
                Err(Stop::Failed(error)) => return Err(error),
                Err(Stop::Restart) => self.transaction.restart().await?,
            }
        }
    }

    async fn attempt(&mut self, members: &mut [Exec]) -> Result<bool, Stop> {
        let mut claims = Vec::new();
        for exec in &*members {
            exec.claim(self.mode, &mut claims);
        }

        loop {
            if self.must_join(&mut members[0], &claims) {
                return Ok(false);
            }

            self.replies.clear();
            self.messages.clear();
            self.transaction.begin_run(claims).await?;
            if !members[0].watched.is_unchanged(&self.transaction.workspace) {
                return Ok(false);
            }
            for Exec { items, calls, .. } in &mut *members {
                for item in items {
                    self.execute(item, calls).await?;
                }
            }

            let workspace = &mut self.transaction.workspace;
            // Without keys, there is no commit to wait for, so the script can learn the number of
            // receivers.
            if matches!(members[0].items[..], [Item::Script(_)])
                && workspace.keys().next().is_none()
                && !self.messages.is_empty()
            {
                self.published = Some(Vec::new());
                self.may_join = false;
            } else if !workspace.is_trial() {
                break;
            }

            claims = workspace
                .rewind()
                .into_iter()
                .map(|(key, is_read)| Claim {
                    key,
                    mode: self.mode,
                    is_read,
                })
                .collect();
        }

        if let [Item::Script(eval)] = &members[0].items[..] {
            eval.set_spans_slots(
                self.has_left_slot
                    || !self.messages.is_empty()
                    || self.transaction.workspace.spans_slots(),
            );
        }
        self.commit(&members[0].requester).await.map(|()| true)
    }

    /// Before the first locks, returns whether `exec` must wait for a group instead.
    fn must_join(&mut self, exec: &mut Exec, claims: &[Claim]) -> bool {
        if !claims.is_empty()
            && mem::take(&mut self.may_join)
            && claims.len() <= groups::KEYS_MAX
            && claims.iter().any(|claim| claim.mode == Mode::Exclusive)
            && !self.has_left_slot
        {
            if exec.calls.is_empty() {
                exec.likely = claims.iter().map(|claim| claim.key.clone()).collect();
            }
            self.busy = Some(
                exec.groups
                    .enter(exec.requester.tenant.name.as_ref(), claims),
            );
        }
        matches!(self.busy, Some(Err(_)))
    }

    fn finish(self, members: &mut [Exec], result: Result<bool, NodeError>) -> Vec<Finished> {
        let (memory, waited_for) = self.transaction.finish();
        let memory = Arc::new(memory);
        let mut replies = self.replies.into_iter();
        let finish = move |exec: &mut Exec| {
            let result = result
                .clone()
                .inspect_err(|error| exec.requester.edge.count_failure(error));
            let result = result.map(|has_run| {
                has_run.then(|| replies.by_ref().take(exec.command_count()).collect())
            });
            Finished {
                result: result.map_err(Error::from),
                waited_for: waited_for.clone(),
                memory: (mem::take(&mut exec.memory), Some(memory.clone())),
            }
        };
        members.iter_mut().map(finish).collect()
    }

    async fn execute(&mut self, item: &mut Item, calls: &[Call]) -> Result<(), Stop> {
        let reply = match item {
            Item::Script(eval) => match eval.load().await {
                Ok(()) => Box::pin(self.run_script(eval)).await?,
                Err(error) => Reply::Error(error),
            },
            _ if self.transaction.workspace.is_trial() => return Ok(()),
            Item::Calls(range) => {
                return self
                    .transaction
                    .run(&calls[range.clone()], &mut self.replies)
                    .await;
            }
            Item::Publish(message) => {
                self.messages
                    .push((Message::clone(message), Some(self.replies.len())));
                Reply::Null
            }
            Item::Keyspace(command) => {
                self.transaction.workspace.end_trials();
                Box::pin(self.run_keyspace(&command.0, command.1, &command.2)).await?
            }
            Item::Job(job) => {
                let reply = as_reply(job.await);
                *item = Item::Ready(reply.clone());
                reply
            }
            Item::Ready(reply) => reply.clone(),
        };

        if !self.transaction.workspace.is_trial() {
            self.transaction.count_output(reply.size().memory_bytes())?;
            self.replies.push(reply);
        }
        Ok(())
    }

    async fn run_script(
        &mut self,
        Eval {
            client, invocation, ..
        }: &Eval,
    ) -> Result<Reply, Stop> {
        let mut script = self
            .transaction
            .begin_script(invocation.clone(), self.published.is_none());
        let mut reply = Reply::Null;
        let mut sent = 0;

        let reply = loop {
            let request = match self
                .transaction
                .resume(&mut script, self.mode, reply)
                .await?
            {
                Step::Request(request) => request,
                Step::Done(reply) => break reply,
            };

            self.has_left_slot = true;
            reply = match self.published.as_mut().filter(|_| request.is_publish()) {
                Some(published) => {
                    if sent == published.len() {
                        published.push(as_reply(
                            client
                                .requester
                                .publish(message_of(client, &request)?)
                                .await,
                        ));
                    }
                    sent += 1;
                    published[sent - 1].clone()
                }
                None => {
                    self.run_keyspace(client, request.database, &Command::of(&request.arguments))
                        .await?
                }
            };
        };

        if !self.transaction.workspace.is_trial() {
            for request in script.messages.iter().flatten() {
                self.messages.push((message_of(client, request)?, None));
            }
        }
        Ok(reply)
    }

    /// Runs a command without keys as if the client had sent it. If the cluster fails it, the
    /// transaction fails.
    async fn run_keyspace(
        &mut self,
        client: &Detached,
        database: Database,
        command: &Command,
    ) -> Result<Reply, Stop> {
        let uncommitted = Arc::new(self.transaction.workspace.uncommitted());
        let result = match client.plan(database, uncommitted, command) {
            Ok(Plan::Flush(scopes)) => {
                let Requester {
                    edge, principal, ..
                } = &client.requester;
                self.transaction.note_flush(&scopes);
                edge.flush(scopes, principal, &client.caller).await?;
                Ok(Reply::OK)
            }
            Ok(Plan::Sequential(job)) => self
                .gone
                .run_until_cancelled(job)
                .await
                .unwrap_or(Err(CANCELED)),
            Ok(Plan::Reply(reply)) => Ok(reply),
            Ok(_) => Err(Error::new("internal error: unexpected plan")),
            Err(error) => return Ok(Reply::Error(error)),
        };

        self.transaction.extend_deadline();
        match result {
            Err(error) if error.code == Error::TOO_LARGE => {
                Err(NodeError::TooLarge(error.message.into()).into())
            }
            Err(error) if error != CANCELED => {
                Err(NodeError::Undecided(error.message.into()).into())
            }
            result => Ok(as_reply(result)),
        }
    }

    async fn commit(&mut self, requester: &Requester) -> Result<(), Stop> {
        let Requester { edge, tenant, .. } = requester;
        let (messages, places): (Vec<_>, Vec<_>) =
            mem::take(&mut self.messages).into_iter().unzip();
        let (sender, mut counts) = oneshot::channel();
        let publish = (!messages.is_empty()).then(|| {
            let Requester { edge, tenant, .. } = requester.clone();
            async move { _ = sender.send(tenant.publish(&edge.node, &messages).await) }.boxed()
        });

        let is_degraded = self.transaction.commit(publish).await?;
        if is_degraded {
            tenant.degraded_writes.fetch_add(1, Ordering::Relaxed);
        }
        record_tally(edge, tenant, self.transaction.workspace.tally());
        edge.record_transaction(&self.transaction.workspace);

        let mut counts = counts.try_recv().unwrap_or_default().into_iter();
        for place in places {
            match (place, receivers(&mut counts)) {
                (Some(place), result) => self.replies[place] = as_reply(result),
                (None, Ok(_)) => {}
                (None, Err(error)) => {
                    let reason = format!(
                        "the script's writes were applied, but a message was not published: {}",
                        error.message
                    );
                    return Err(NodeError::ForwardFailed(reason).into());
                }
            }
        }
        Ok(())
    }
}

/// A client must not retry a transaction for the error of one command.
fn as_reply(result: CommandResult) -> Reply {
    result.unwrap_or_else(|error| Reply::Error(error.non_retryable()))
}

/// Returns the message of a script's `PUBLISH`, which has been authorized, if it is within the
/// limits.
fn message_of(
    Detached { requester, .. }: &Detached,
    Request { arguments, .. }: &Request,
) -> Result<Message, NodeError> {
    let is_sharded = arguments[0].eq_ignore_ascii_case(b"spublish");
    let message = Message {
        is_sharded,
        channel: arguments[1].clone(),
        payload: arguments[2].clone(),
    };
    let checked = requester
        .edge
        .check_message::<Error>(&requester.principal, message);
    checked.map_err(|error| NodeError::TooLarge(error.message.into()))
}
