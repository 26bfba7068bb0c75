//! Finds where a Lua script runs. One that stays in a slot runs at that slot's primary, and any
//! other as a transaction.
//!
//! The slot is that of the declared keys, or else that of the script's first command. A script that
//! leaves it has written nothing, and its next call skips that attempt.

use std::mem;
use std::sync::Arc;

use super::exec::Client;
use crate::commands::{Abort, Call, Error, Invocation, Reply, Tally};
use crate::lua::{Execution, Request, Step, sha1};
use crate::node::coordinator::Coordinator;
use crate::node::error::NodeError;
use crate::node::executor::Executor;
use crate::node::share::Share;
use crate::replication_driver::Refusal;
use crate::runtime::{Account, SMALL_VALUE_BYTES};
use crate::scripts::{Reach, Script};

const NO_SCRIPT: Error = Error::from_static("NOSCRIPT", "No matching script. Please use EVAL.");

/// A script that a client has sent.
pub(crate) struct Eval {
    pub(super) client: Box<dyn Client>,
    pub(super) invocation: Arc<Invocation>,
    /// The script's hash, once that is known.
    sha: Option<String>,
    /// Whether the invocation has the script's text.
    has_source: bool,
    /// Where its earlier calls have run, as far as this node knows.
    pub(super) reach: Reach,
}

/// Where a script has to run.
pub(super) enum Route {
    /// It touches no key, and has ended with this reply.
    Done(Reply, Tally),
    /// It starts in one slot. A program with this call is refused if it does not stay there.
    Slot(Call),
    Transaction,
}

impl Eval {
    /// `sha` names the script if the invocation lacks its text.
    pub(crate) fn new(
        client: Box<dyn Client>,
        invocation: Invocation,
        sha: Option<String>,
    ) -> Eval {
        Eval {
            client,
            invocation: Arc::new(invocation),
            has_source: sha.is_none(),
            sha,
            reach: Reach::Unknown,
        }
    }

    /// Whether the client has sent the text, and this node has not found it in its cache.
    pub(super) fn is_new(&self) -> bool {
        self.sha.is_none()
    }

    /// Looks the script up at this node.
    pub(super) fn find_cached(&mut self, coordinator: &Coordinator) {
        // Hashing a long script would hold up the worker.
        if self.invocation.source.len() > SMALL_VALUE_BYTES {
            return;
        }
        let sha = self.sha.clone();
        let sha = sha.unwrap_or_else(|| sha1(&self.invocation.source));
        let cache = coordinator.executor.scripts.cache();
        let Some(script) = cache.get(&self.invocation.rights.tenant, &sha) else {
            return;
        };

        if !self.has_source || self.is_new() {
            Arc::make_mut(&mut self.invocation).source = script.source;
        }
        self.sha = Some(sha);
        self.has_source = true;
        self.reach = script.reach;
    }

    /// Finds the script's text, if necessary at other nodes.
    pub(super) async fn load(&mut self, coordinator: &Coordinator) -> Result<(), Error> {
        if let Some(sha) = self.sha.as_ref().filter(|_| !self.has_source) {
            let scripts = &coordinator.executor.scripts;
            let source = scripts.find(&self.invocation.rights.tenant, sha).await;
            Arc::make_mut(&mut self.invocation).source = source.ok_or(NO_SCRIPT)?;
            self.has_source = true;
        }
        Ok(())
    }

    /// Notes where this call has run.
    pub(super) fn note_reach(&self, coordinator: &Coordinator, reach: Reach) {
        if let Some(sha) = self.sha.as_ref().filter(|_| reach != self.reach) {
            let cache = coordinator.executor.scripts.cache();
            cache.note_reach(&self.invocation.rights.tenant, sha, reach);
        }
    }

    /// Returns the call of a cached script whose declared keys are in one slot, unless its last
    /// call has needed a transaction.
    pub(super) fn declared_call(&self) -> Option<Call> {
        let Invocation {
            keys,
            database,
            rights,
            ..
        } = &*self.invocation;
        if self.is_new() || !self.has_source || self.reach == Reach::Cluster {
            return None;
        }

        let mut keys = keys.iter().map(|name| database.key(&name.0));
        let first = keys.next()?.ok().filter(|key| rights.covers(key))?;
        keys.all(|key| key.is_ok_and(|key| key.slot() == first.slot()))
            .then(|| Call::script(first, self.invocation.clone()))
    }

    /// Runs the script until its first command, and caches it if it is new. Changes no key.
    pub(super) async fn route(
        &mut self,
        coordinator: &Coordinator,
        share: &Share,
    ) -> Result<Route, NodeError> {
        let mut deadline = coordinator.timeouts.start();
        let admitted = share.begin_scripts(1, deadline.at());
        let _admitted = deadline.excluding(admitted).await?;
        if let Err(error) = self.load(coordinator).await {
            return Ok(Route::Done(Reply::Error(error), Tally::default()));
        }

        let executor = coordinator.executor.clone();
        let invocation = self.invocation.clone();
        let memory = share.memory.clone();
        let is_new = self.is_new();
        let job = move || start(&executor, invocation, is_new, &memory);

        let engine = coordinator.executor.scripts.engine();
        let tenant = &self.invocation.rights.tenant;
        engine.run(tenant, deadline.at(), job).await?
    }
}

/// Does the work of [`Eval::route`] on a script thread.
fn start(
    Executor { scripts, .. }: &Executor,
    invocation: Arc<Invocation>,
    is_new: bool,
    memory: &Account,
) -> Result<Route, NodeError> {
    let engine = scripts.engine();
    let tenant = &invocation.rights.tenant;
    let mut vm = engine.vm(tenant);
    if is_new && vm.check(&invocation.source).is_ok() {
        let script = Script::new(tenant.clone(), false, invocation.source.clone());
        scripts.cache().insert(script);
    }

    let mut execution = Execution::new(vm, invocation.clone());
    engine.time_limit().start();
    execution.renew(scripts.reserve_times(1).take_us());
    let step = execution.resume(Reply::Null);
    let tally = mem::take(&mut execution.tally);
    engine.release(tenant, execution.into_vm());

    match step.map_err(|limit| Refusal::from(Abort::from(limit)))? {
        Step::Request(Request {
            call: Some(call), ..
        }) if !call.spans_slots() => Ok(Route::Slot(Call::script(
            call.keys()[0].clone(),
            invocation,
        ))),
        Step::Request(_) => Ok(Route::Transaction),
        Step::Done(mut reply) => {
            if let Reply::Encoded(bytes) = &mut reply {
                let permit = memory.try_reserve(bytes.len());
                let permit = permit.ok_or(NodeError::no_memory(bytes.len()))?;
                *bytes = permit.attach_to(mem::take(bytes));
            }
            Ok(Route::Done(reply, tally))
        }
    }
}
