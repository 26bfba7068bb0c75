//! Executes a Lua script for a client, in up to three stages:
//!
//! 1. This node runs it until its first command on a key, to find its slot. If its declared keys share a slot,
//!    stage 2 is tried there first.
//! 2. The slot's primary runs it atomically, from the start.
//! 3. If it leaves the slot, that attempt is abandoned with nothing written. This node then runs it *stepwise*,
//!    and sends each command to its owner.
//!
//! A stepwise run defers the deletes whose replies the script ignores. They then share round trips, and a cache entry
//! [leaves its tag](Stepwise::removes_tag) before it is deleted.
//!
//! Invariant: in a stepwise run, a key that the script has read is changed only if no other client has changed it
//! since, apart from [blind updates](Seen::tolerates). A lock or a limit on that key is therefore never granted twice.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::batch::{Batch, Executed, check_results, may_have_written};
use super::commands::transaction::{WATCH_OVERHEAD_BYTES, Watched, unchanged_since, version};
use super::commands::{self, Finish, Job, Operations, Plan};
use super::error::{CommandResult, ErrorExt};
use super::parser::Command;
use super::record::record_tally;
use super::requester::{OPERATIONS_MAX, Requester};
use super::session::Session;
use super::{Port, Shared};
use crate::commands::{Call, Error, Flags, Invocation, Program, Reply, Usage};
use crate::edge::Caller;
use crate::lua::{Execution, Request, Step, TIME_MAX, ignores_delete_replies, sha1};
use crate::node::{Node, NodeError, Operation, ReadBudget};
use crate::pubsub::Message;
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::scripts::{Engine, JobError, PRESUMED_RECEIVERS, Script};
use crate::types::{Condition, Key, Version, is_injected, packed};

/// The memory that a stepwise run waits for before it starts. Few scripts need more.
const STEPWISE_BYTES: usize = 1 << 20;
/// The CPU time for which a script may run ahead of its deletes.
const RUN_AHEAD: Duration = Duration::from_millis(1);

const NO_SCRIPT: Error = Error::from_static("NOSCRIPT", "No matching script. Please use EVAL.");
const CONFLICT: Error = Error::from_static(
    "CROSSSLOT",
    "a key that the script had read has changed or expired; the script's earlier writes remain. Give its keys a common hash tag to make it atomic",
);

/// A script that a client has sent.
pub(super) struct Eval {
    pub(super) shared: Arc<Shared>,
    pub(super) port: Port,
    pub(super) caller: Caller,
    pub(super) requester: Requester,
    /// The script's hash, while its text has yet to be looked up.
    pub(super) sha: Option<String>,
    pub(super) invocation: Arc<Invocation>,
}

/// Where a script has to run.
pub(super) enum Route {
    /// It touches no key, and has ended with this reply.
    Done(Reply),
    /// It starts in one slot. This operation fails with [`NodeError::CrossSlot`] if it does not stay there.
    Slot(Operation),
    Stepwise,
}

impl Eval {
    pub(super) async fn run(mut self: Box<Eval>) -> CommandResult {
        let Requester { edge, tenant, .. } = self.requester.clone();
        let admitted = tenant.begin_script(&edge.node).await?;
        if let Some(operation) = self.guess_route()
            && let Some(result) = self.run_atomic(operation).await
        {
            return result;
        }
        match self.route().await? {
            Route::Done(reply) => return Ok(reply),
            Route::Slot(operation) => {
                if let Some(result) = self.run_atomic(operation).await {
                    return result;
                }
            }
            Route::Stepwise => {}
        }
        // A stepwise run can take long, but holds no slot. Its memory limits how many there are.
        drop(admitted);
        Box::pin(self.run_stepwise()).await
    }

    /// Returns `None` if the script leaves the operation's slot. It has then written nothing.
    async fn run_atomic(&self, operation: Operation) -> Option<CommandResult> {
        let (Requester { edge, tenant, .. }, operations) = (&self.requester, [operation]);
        let Executed { results, .. } = Executed::execute(edge, tenant, &operations).await;
        if matches!(results[0], Err(NodeError::CrossSlot)) {
            return None;
        }
        let result = check_results(edge, operations.iter().zip(&results))
            .and_then(|_| commands::first(&mut results.into_iter().flatten().flatten()));
        Some(finish_atomic(&self.requester, result).await)
    }

    /// Returns an operation for the slot of the declared keys, if they have one and the script is cached.
    fn guess_route(&mut self) -> Option<Operation> {
        let (node, invocation) = (&self.requester.edge.node, &self.invocation);
        // A script that touches none of its keys needs no quorum.
        node.lifecycle().quorum().check(&node.ring()).ok()?;
        let mut keys = invocation.keys.iter().map(|name| invocation.database.key(&name.0));
        let first = keys.next()?.ok().filter(|key| invocation.rights.covers(key))?;
        // Hashing a long script would hold up the worker.
        if invocation.source.len() > SMALL_VALUE_BYTES
            || !keys.all(|key| key.is_ok_and(|key| key.slot() == first.slot()))
        {
            return None;
        }
        let sha = self.sha.clone().unwrap_or_else(|| sha1(&invocation.source));
        Arc::make_mut(&mut self.invocation).source =
            node.scripts.cache().get(self.requester.tenant_name(), &sha)?.source;
        atomic_operation(node, &first, &self.invocation).ok()
    }

    /// Finds the script's text and its slot. Changes no key.
    pub(super) async fn route(&mut self) -> Result<Route, Error> {
        let (node, is_new) = (&self.requester.edge.node, self.sha.is_none());
        if let Some(sha) = &self.sha {
            let source = node.scripts.find(self.requester.tenant_name(), sha).await.ok_or(NO_SCRIPT)?;
            Arc::make_mut(&mut self.invocation).source = source;
        }
        let (invocation, requester) = (self.invocation.clone(), self.requester.clone());
        on_script_thread(&self.requester, move |engine, tenant| {
            let (node, mut vm) = (&requester.edge.node, engine.vm(tenant));
            if is_new && vm.check(&invocation.source).is_ok() {
                node.scripts.cache().insert(Script {
                    tenant: tenant.into(),
                    is_loaded: false,
                    source: invocation.source.clone(),
                });
            }
            let mut execution = Execution::new(vm, invocation.clone());
            let mut step = resume(&requester, &mut execution, Reply::Null);
            // A message does not decide the slot. If no key follows, the script can get the true replies.
            let publishes = matches!(&step, Ok(Step::Request(request)) if request.is_publish());
            while matches!(&step, Ok(Step::Request(request)) if request.is_publish()) {
                step =
                    execution.resume(PRESUMED_RECEIVERS).map_err(|limit| Error::too_large(limit.to_string()));
            }
            let tally = std::mem::take(&mut execution.tally);
            engine.release(tenant, execution.into_vm());
            let first = match step? {
                Step::Done(_) if publishes => return Ok(Route::Stepwise),
                Step::Done(reply) => {
                    record_tally(&requester.edge, &requester.tenant, &tally);
                    return Ok(Route::Done(reply));
                }
                Step::Request(Request { call: Some(call), .. }) => call.keys()[0].clone(),
                Step::Request(_) => return Ok(Route::Stepwise),
            };
            atomic_operation(node, &first, &invocation).map(Route::Slot)
        })
        .await
    }

    async fn run_stepwise(&self) -> CommandResult {
        let Requester { edge, tenant, .. } = &self.requester;
        edge.node.metrics.cross_slot_scripts.inc();
        let (mut memory, bytes) =
            (MemoryPermit::default(), STEPWISE_BYTES.min(edge.limits.body_memory_bytes / 8));
        tenant.bodies.buffers.charge(&mut memory, bytes).await.map_err(NodeError::from)?;
        let deadline = Instant::now() + edge.limits.body_timeout;
        let defers = ignores_delete_replies(&self.invocation.source) && !is_injected("entry-before-tag");
        loop {
            let mut run = Stepwise {
                eval: self,
                seen: HashMap::new(),
                seen_bytes: 0,
                reply_memory: None,
                has_written: false,
                defers,
                deferred: Deferred::default(),
            };
            let result = run.run(bytes, deadline).await;
            if run.has_written || result != Err(CONFLICT) {
                let result = run.delete_deferred().await.and(result);
                if result == Err(CONFLICT) {
                    let message = format!("{}. script: {}", CONFLICT.message, sha1(&self.invocation.source));
                    return Err(Error { message: message.into(), ..CONFLICT });
                }
                return result.map_err(|error| if run.has_written { error.non_retryable() } else { error });
            }
        }
    }
}

/// Returns the operation that runs a script in the slot of `first`.
fn atomic_operation(node: &Node, first: &Key, invocation: &Arc<Invocation>) -> Result<Operation, Error> {
    let mut program = Program::new(Call::script(first.clone(), invocation.clone()), node.clock.wall())?;
    // Declaring the likely keys saves the primary a second run.
    let likely = invocation.keys.iter().filter_map(|name| invocation.database.key(&name.0).ok());
    for key in
        likely.filter(|key| key.slot() == first.slot() && key != first && invocation.rights.covers(key))
    {
        program.watch(key, Condition::Always);
    }
    Ok(program.into())
}

/// Publishes the messages of an atomic run that has committed, and returns the script's own reply.
pub(super) async fn finish_atomic(requester: &Requester, result: CommandResult) -> CommandResult {
    let Ok(Reply::Array(parts)) = &result else { return result };
    let [reply, Reply::Bulk(commands)] = &parts[..] else { return result };
    let mut arguments = packed::iter(commands).map(|argument| commands.slice_ref(argument));
    while let (Some(name), Some(channel), Some(payload)) =
        (arguments.next(), arguments.next(), arguments.next())
    {
        let message = Message { is_sharded: name.eq_ignore_ascii_case(b"spublish"), channel, payload };
        let message = requester.edge.check_message::<Error>(&requester.principal, message)?;
        requester.publish(message).await.map_err(Error::non_retryable)?;
    }
    reply.clone().into_result()
}

/// Runs `work` on a script thread, with the name of the client's tenant.
pub(super) async fn on_script_thread<T: Send + 'static>(
    requester: &Requester,
    work: impl FnOnce(&Engine, &str) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (node, own) = (&requester.edge.node, requester.clone());
    let job = move || work(own.edge.node.scripts.engine(), own.tenant_name());
    match node.scripts.engine().run(requester.tenant_name(), node.deadline(), job).await {
        Ok(result) => result,
        Err(JobError::Expired) => Err(NodeError::behind("scripts").into()),
        Err(JobError::Panicked) => {
            Err(Error::new("internal error while running the script; see the node's log"))
        }
    }
}

/// Runs a script until its next step, and reserves the memory of its final reply. Call this on a script thread.
fn resume(requester: &Requester, execution: &mut Execution, reply: Reply) -> Result<Step, Error> {
    let node = &requester.edge.node;
    execution.grant(TIME_MAX, node.scripts.reserve_times(1).take_us());
    match execution.resume(reply).map_err(|limit| Error::too_large(limit.to_string()))? {
        Step::Done(Reply::Encoded(bytes)) => {
            let permit = requester
                .tenant
                .responses
                .try_reserve(bytes.len())
                .ok_or(NodeError::NeedsMemory(bytes.len()))?;
            Ok(Step::Done(Reply::Encoded(permit.attach_to(bytes))))
        }
        step => Ok(step),
    }
}

/// Like `resume`, but goes on after deletes if their replies are ignored. Returns those with the next step.
fn run_ahead(
    requester: &Requester,
    execution: &mut Execution,
    mut reply: Reply,
    ignores_deletes: bool,
) -> Result<(Vec<Request>, Step), Error> {
    let (mut deletes, mut spent) = (Vec::new(), Duration::ZERO);
    loop {
        let step = resume(requester, execution, std::mem::replace(&mut reply, Reply::Null))?;
        spent += TIME_MAX.saturating_sub(execution.time_left());
        let may_go_on = ignores_deletes && spent < RUN_AHEAD && deletes.len() < OPERATIONS_MAX;
        match step {
            Step::Request(request) if may_go_on && request.call.as_ref().is_some_and(Call::is_delete) => {
                deletes.push(request);
            }
            step => return Ok((deletes, step)),
        }
    }
}

/// One stepwise run. An error ends it without the script seeing the error.
struct Stepwise<'a> {
    eval: &'a Eval,
    seen: HashMap<Key, Seen>,
    seen_bytes: usize,
    /// The reservation for the last reply, which the script may not have received yet.
    reply_memory: Option<Box<ReadBudget>>,
    /// Whether any write may have been applied.
    has_written: bool,
    /// Whether the script ignores the replies of its deletes.
    defers: bool,
    deferred: Deferred,
}

/// The keys that a script has deleted without reading them, but that still exist.
#[derive(Default)]
struct Deferred {
    keys: Vec<Key>,
    set: HashSet<Key>,
    bytes: usize,
}

/// What a script knows about a key that it has read.
#[derive(Default)]
struct Seen {
    /// The version that the key has if only the script has changed it since.
    version: Option<Version>,
    is_updated: bool,
    is_incremented: bool,
    is_scanned: bool,
    is_inspected: bool,
    is_listed: bool,
    /// The [member](Call::sole_member) that the script has added last.
    added: Option<u64>,
}

impl Seen {
    fn note(&mut self, call: &Call) {
        self.is_listed |= call.is_listing();
        match call.usage() {
            Usage::Ttl => {}
            Usage::Update => (self.is_updated, self.added) = (true, call.sole_member()),
            Usage::Removal => self.is_updated = true,
            Usage::Increment => (self.is_updated, self.is_incremented) = (true, true),
            Usage::Scan => self.is_scanned = true,
            Usage::Inspection => self.is_inspected = true,
        }
    }

    /// Whether a command may run although another client has changed the key: it cannot be writing back what the
    /// script has read. Refusing the `EXPIRE` after an update would leave a key that never expires.
    fn tolerates(&self, call: &Call) -> bool {
        let is_blind = self.is_updated && !self.is_scanned && !self.is_inspected;
        match call.usage() {
            // Refusing to undo an addition would leak the permit of a semaphore.
            Usage::Removal if self.added.is_some() && self.added == call.sole_member() => true,
            Usage::Ttl => self.is_updated,
            Usage::Increment => is_blind,
            Usage::Update => is_blind && !self.is_incremented,
            Usage::Removal => {
                (self.is_updated || self.is_scanned) && !self.is_inspected && !self.is_incremented
            }
            Usage::Scan | Usage::Inspection => false,
        }
    }
}

impl Stepwise<'_> {
    /// `reserved_bytes` is the memory that the caller holds for this run.
    async fn run(&mut self, reserved_bytes: usize, deadline: Instant) -> CommandResult {
        let (mut suspended, mut reply) = (None, Reply::Null);
        while Instant::now() < deadline {
            let (requester, invocation, seen_bytes, defers) = (
                self.eval.requester.clone(),
                self.eval.invocation.clone(),
                self.seen_bytes + self.deferred.bytes,
                self.defers,
            );
            let stepped = on_script_thread(&self.eval.requester, move |engine, tenant| {
                let start = || (Execution::new(engine.vm(tenant), invocation), MemoryPermit::default());
                let (mut execution, mut memory) = suspended.unwrap_or_else(start);
                let (deletes, step) = run_ahead(&requester, &mut execution, reply, defers)?;
                record_tally(&requester.edge, &requester.tenant, &std::mem::take(&mut execution.tally));
                if let Step::Done(_) = step {
                    engine.release(tenant, execution.into_vm());
                    return Ok((deletes, step, None));
                }
                // Never wait for this memory, because it is already allocated.
                let bytes = (execution.memory_bytes() + seen_bytes).saturating_sub(reserved_bytes);
                if bytes > SMALL_VALUE_BYTES && !requester.tenant.responses.try_charge(&mut memory, bytes) {
                    return Err(Error::too_large(
                        "no memory for a script that uses several slots (--max-body-memory)",
                    ));
                }
                Ok((deletes, step, Some((execution, memory))))
            });
            let (deletes, step, execution) = stepped.await?;
            for delete in deletes {
                self.serve(delete).await?.into_result()?;
            }
            (reply, suspended) = match step {
                Step::Done(reply) => return Ok(reply),
                Step::Request(request) => (self.serve(request).await?, execution),
            };
        }
        Err(Error::too_large("script on several slots timed out (--body-timeout); its earlier writes remain"))
    }

    /// Executes or defers the script's next command.
    async fn serve(&mut self, request: Request) -> CommandResult {
        self.reply_memory = None;
        let is_blind = |call: &&Call| {
            self.defers && call.is_delete() && !call.keys().iter().any(|key| self.seen.contains_key(key))
        };
        let Some(delete) = request.call.as_ref().filter(is_blind) else {
            if !self.removes_tag(&request) {
                self.delete_deferred().await?;
            }
            return self.send(request).await;
        };
        if self.deferred.bytes > self.eval.requester.edge.limits.body_memory_bytes / 8 {
            self.delete_deferred().await?;
        }
        for key in delete.keys().iter().filter(|key| self.deferred.set.insert(Key::clone(key))) {
            self.deferred.bytes += key.as_bytes().len() + 3 * size_of::<Key>();
            self.deferred.keys.push(key.clone());
        }
        Ok(Reply::Null)
    }

    /// Whether a command takes the keys that the script has just deleted out of a collection, by name or by deleting
    /// the collection. It must overtake those deletes. Otherwise, a client could fill such a key again in between, and
    /// the new entry would lose its tag.
    fn removes_tag(&self, Request { call, arguments, .. }: &Request) -> bool {
        let (Some(call), Some(deleted), Some(member)) = (call, self.deferred.keys.last(), arguments.last())
        else {
            return false;
        };
        let is_listed = |key| self.seen.get(key).is_some_and(|seen| seen.is_listed);
        !call.keys().iter().any(|key| self.deferred.set.contains(key))
            && (call.usage() == Usage::Removal && deleted.as_bytes().ends_with(member)
                || call.is_delete() && call.keys().iter().all(is_listed))
    }

    /// Executes the deferred deletes. As in a pipeline, the last one waits for the others, because it may release a lock.
    async fn delete_deferred(&mut self) -> Result<(), Error> {
        let keys = std::mem::take(&mut self.deferred).keys;
        let (others, last) = keys.split_at(keys.len().saturating_sub(1));
        for chunk in others.chunks(OPERATIONS_MAX).chain(last.chunks(1)) {
            self.has_written = true;
            let deletes = chunk.iter().map(|key| Operation::Delete(key.clone(), Condition::Always));
            self.eval.requester.execute(deletes.collect()).await?;
        }
        Ok(())
    }

    /// Executes one command as if the client had sent it.
    async fn send(&mut self, Request { database, arguments, call }: Request) -> CommandResult {
        let (Eval { shared, port, caller, requester, .. }, command) = (self.eval, Command::of(&arguments));
        let spec = commands::Spec::find(command.get(0));
        let mut session = Session::unlisted(shared, *port, caller, Ok(requester.clone()));
        session.database = database;
        let plan = commands::validate(&mut session, spec, &command)
            .and_then(|spec| commands::plan(&mut session, spec, &command));
        match (plan, call) {
            (Ok(Plan::Keys(operations, finish)), Some(call)) => {
                let had_written = self.has_written;
                let reply = match self.execute(&call, operations, finish).await {
                    Err(error) if error == CONFLICT => self.execute_despite_conflict(&call).await?,
                    result => result?,
                };
                if reply == Reply::Integer(0) && matches!(call.usage(), Usage::Removal | Usage::Ttl) {
                    self.has_written = had_written;
                }
                Ok(reply)
            }
            (Ok(Plan::Sequential(job)), call) => self.run_job(spec, job, call.as_ref()).await,
            (Ok(Plan::Publish(message)), _) => {
                requester.publish(*message).await.inspect(|_| self.has_written = true)
            }
            (Ok(Plan::Reply(reply)), _) => Ok(reply),
            (Err(error), _) => Ok(Reply::Error(error)),
            (Ok(_), _) => Err(Error::new("internal error: unexpected plan")),
        }
    }

    /// Runs a command whose key another client has changed, if that is [harmless](Seen::tolerates).
    async fn execute_despite_conflict(&mut self, call: &Call) -> CommandResult {
        let seen = self.seen.get_mut(&call.keys()[0]).filter(|seen| seen.tolerates(call)).ok_or(CONFLICT)?;
        let (requester, had_written) = (&self.eval.requester, std::mem::replace(&mut self.has_written, true));
        let reply = requester
            .execute_one(Program::new(call.clone(), requester.edge.node.clock.wall())?.into())
            .await?;
        // The first removal after a scan may claim a member, which another client has then taken.
        if !seen.is_updated && reply == Reply::Integer(0) {
            self.has_written = had_written;
            return Err(CONFLICT);
        }
        seen.note(call);
        Ok(reply)
    }

    /// Runs a command that takes several steps, and therefore cannot check versions.
    async fn run_job(
        &mut self,
        spec: Option<&commands::Spec>,
        job: Job,
        call: Option<&Call>,
    ) -> CommandResult {
        let (name, written) =
            (spec.map_or("", commands::Spec::name), call.map_or(&[][..], Call::written_keys));
        let replaced = match name {
            "msetnx" => &[],
            "renamenx" => &written[..1],
            _ => written,
        };
        if replaced.iter().any(|key| self.seen.contains_key(key)) {
            return Err(Program::CROSS_SLOT);
        }
        if name.starts_with("flush") {
            self.seen.clear();
        }
        // Versions from before the read can only cause a needless conflict, but never hide one.
        if let Some(call) = call.filter(|call| call.flags().contains(Flags::COMBINES)) {
            for (key, version) in Watched::read(&self.eval.requester, call.keys().into()).await?.versions {
                self.seen_bytes += key.as_bytes().len() + WATCH_OVERHEAD_BYTES;
                self.seen.entry(key).or_insert(Seen { version, ..Seen::default() }).note(call);
            }
        }
        self.has_written |= spec.is_some_and(commands::Spec::is_write);
        let reply = match job.await {
            Err(error) if matches!(&*error.code, "ERR" | "WRONGTYPE") => Reply::Error(error),
            result => result?,
        };
        // The job's own writes are not a conflict.
        let own = if reply == true.into() { written } else { replaced };
        own.iter().for_each(|key| _ = self.seen.remove(key));
        Ok(reply)
    }

    /// Executes the operations of `call`. Each slot's program checks the versions that the script has seen, and
    /// ends by reading the new ones.
    async fn execute(&mut self, call: &Call, operations: Operations, finish: Finish) -> CommandResult {
        let Requester { edge, tenant, .. } = &self.eval.requester;
        let (wall, flags) = (edge.node.clock.wall(), call.flags());
        let (mut batch, mut slots, mut tracked) = (Batch::default(), BTreeMap::new(), Vec::new());
        operations.into_iter().for_each(|operation| _ = batch.push_by_slot(&mut slots, operation, wall));
        let written: HashSet<&Key> = call.written_keys().iter().collect();
        for key in call.keys() {
            let (index, seen, is_written) = (slots[&key.slot()], self.seen.get(key), written.contains(key));
            // A command that reads all members supersedes what a scan has shown.
            let is_reread = |seen: &Seen| flags.contains(Flags::COMBINES) && !seen.is_inspected;
            if !seen.map_or(flags.contains(Flags::READ), |seen| is_written || is_reread(seen)) {
                continue;
            }
            let program = batch.program_mut(index, wall);
            if let Some(seen) = seen.filter(|_| is_written && !is_injected("script-writes-blindly")) {
                program.watch(key.clone(), unchanged_since(seen.version));
            }
            tracked.push((key, index, program.calls().len()));
            program.append(Program::new(Call::new("metadata", key.clone(), []), wall)?);
        }
        let Executed { mut results, memory } = Executed::execute(edge, tenant, &batch.operations).await;
        self.has_written |= batch
            .operations
            .iter()
            .zip(&results)
            .any(|(operation, result)| may_have_written(operation, result));
        if results.iter().any(|result| matches!(result, Err(NodeError::PreconditionFailed(_)))) {
            return Err(CONFLICT);
        }
        check_results(edge, batch.operations.iter().zip(&results))?;
        for (key, index, at) in tracked {
            let seen = self.seen.entry(key.clone()).or_insert_with(|| {
                self.seen_bytes += key.as_bytes().len() + WATCH_OVERHEAD_BYTES;
                Seen::default()
            });
            seen.version = results[index].iter().find_map(|replies| version(replies.get(at)?));
        }
        for key in call.keys() {
            self.seen.get_mut(key).into_iter().for_each(|seen| seen.note(call));
        }
        self.reply_memory = memory;
        Ok(batch.reply(edge, &mut results, 0..batch.pushed(), finish).unwrap_or_else(Reply::Error))
    }
}
