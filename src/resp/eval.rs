//! Finds where a Lua script runs. One that stays in a slot runs at that slot's primary, and any
//! other as a [transaction](super::exec).
//!
//! The slot is that of the declared keys, or else that of the script's first command. A script that
//! leaves it has written nothing, and its next call skips that attempt.

use std::sync::Arc;

use super::batch::{Executed, check_results};
use super::commands;
use super::error::CommandResult;
use super::record::record_tally;
use super::requester::Requester;
use super::session::Detached;
use crate::commands::{Abort, Call, Error, Invocation, Program, Reply};
use crate::lua::{Execution, Request, Step, sha1};
use crate::node::NodeError;
use crate::replication_driver::Refusal;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::scripts::{Engine, JobError, Script};
use crate::types::Key;

const NO_SCRIPT: Error = Error::from_static("NOSCRIPT", "No matching script. Please use EVAL.");

/// A script that a client has sent.
pub(super) struct Eval {
    pub(super) client: Detached,
    /// The script's hash, once that is known.
    pub(super) sha: Option<String>,
    /// Whether the invocation has the script's text.
    pub(super) has_source: bool,
    pub(super) invocation: Arc<Invocation>,
}

/// Where a script has to run.
pub(super) enum Route {
    /// It touches no key, and has ended with this reply.
    Done(Reply),
    /// It starts in one slot. A program with this call fails with [`NodeError::CrossSlot`] if it
    /// does not stay there.
    Slot(Call),
    Transaction,
}

impl Eval {
    /// Runs the script in one slot. Returns `None` if it needs a transaction.
    pub(super) async fn try_in_one_slot(&mut self) -> Result<Option<Reply>, Error> {
        let Requester { edge, tenant, .. } = self.client.requester.clone();
        let cached = self.find_cached();
        if cached.as_ref().is_some_and(|script| script.spans_slots) {
            return Ok(None);
        }
        let _admitted = tenant.begin_script(&edge.node).await?;
        if let Some(key) = cached.and_then(|_| self.declared_key())
            && let Some(result) = self
                .run_at_primary(Call::script(key, self.invocation.clone()))
                .await
        {
            return result.map(Some);
        }
        match self.route().await? {
            Route::Done(reply) => Ok(Some(reply)),
            Route::Slot(call) => self.run_at_primary(call).await.transpose(),
            Route::Transaction => Ok(None),
        }
    }

    /// Notes whether the script has needed its transaction.
    pub(super) fn set_spans_slots(&self, spans_slots: bool) {
        let requester = &self.client.requester;
        if let Some(sha) = &self.sha {
            requester.edge.node.scripts.cache().set_spans_slots(
                requester.tenant_name(),
                sha,
                spans_slots,
            );
        }
    }

    /// Finds the script's text.
    pub(super) async fn load(&mut self) -> Result<(), Error> {
        let requester = &self.client.requester;
        if let Some(sha) = self.sha.as_ref().filter(|_| !self.has_source) {
            let source = requester
                .edge
                .node
                .scripts
                .find(requester.tenant_name(), sha)
                .await
                .ok_or(NO_SCRIPT)?;
            Arc::make_mut(&mut self.invocation).source = source;
            self.has_source = true;
        }
        Ok(())
    }

    /// Runs the script until its first command, and caches it if it is new. Changes no key.
    pub(super) async fn route(&mut self) -> Result<Route, Error> {
        let is_new = self.sha.is_none();
        self.load().await?;

        let invocation = self.invocation.clone();
        let Requester {
            edge,
            tenant: payer,
            ..
        } = self.client.requester.clone();
        on_script_thread(&self.client.requester, move |engine, tenant| {
            let scripts = &edge.node.scripts;
            let mut vm = engine.vm(tenant);
            if is_new && vm.check(&invocation.source).is_ok() {
                scripts.cache().insert(Script::new(
                    tenant.into(),
                    false,
                    invocation.source.clone(),
                ));
            }

            let mut execution = Execution::new(vm, invocation.clone());
            engine.time_limit().start();
            execution.renew(scripts.reserve_times(1).take_us());
            let step = execution.resume(Reply::Null);
            let tally = std::mem::take(&mut execution.tally);
            engine.release(tenant, execution.into_vm());

            Ok(
                match step.map_err(|limit| NodeError::from(Refusal::from(Abort::from(limit))))? {
                    Step::Request(Request {
                        call: Some(call), ..
                    }) if !call.spans_slots() => {
                        Route::Slot(Call::script(call.keys()[0].clone(), invocation))
                    }
                    Step::Request(_) => Route::Transaction,
                    Step::Done(mut reply) => {
                        record_tally(&edge, &payer, &tally);
                        if let Reply::Encoded(bytes) = &mut reply {
                            let permit = payer
                                .responses
                                .try_reserve(bytes.len())
                                .ok_or(NodeError::NeedsMemory(bytes.len()))?;
                            *bytes = permit.attach_to(std::mem::take(bytes));
                        }
                        Route::Done(reply)
                    }
                },
            )
        })
        .await
    }

    /// Looks the script up at this node.
    pub(super) fn find_cached(&mut self) -> Option<Script> {
        // Hashing a long script would hold up the worker.
        if self.invocation.source.len() > SMALL_VALUE_BYTES {
            return None;
        }
        let requester = &self.client.requester;
        let sha = self
            .sha
            .clone()
            .unwrap_or_else(|| sha1(&self.invocation.source));
        let script = requester
            .edge
            .node
            .scripts
            .cache()
            .get(requester.tenant_name(), &sha)?;
        Arc::make_mut(&mut self.invocation).source = script.source.clone();
        self.sha = Some(sha);
        self.has_source = true;
        Some(script)
    }

    /// Returns the first declared key, if all are in its slot.
    fn declared_key(&self) -> Option<Key> {
        let mut keys = self
            .invocation
            .keys
            .iter()
            .map(|name| self.invocation.database.key(&name.0));
        let first = keys
            .next()?
            .ok()
            .filter(|key| self.invocation.rights.covers(key))?;
        keys.all(|key| key.is_ok_and(|key| key.slot() == first.slot()))
            .then_some(first)
    }

    /// Returns `None` if the script leaves the slot.
    async fn run_at_primary(&self, call: Call) -> Option<CommandResult> {
        let Requester { edge, tenant, .. } = &self.client.requester;
        let operations = [Program::new(call, edge.node.scripts.clock().wall())
            .ok()?
            .into()];
        let Executed { results, .. } = Executed::execute(edge, tenant, &operations).await;
        if matches!(results[0], Err(NodeError::CrossSlot)) {
            return None;
        }
        let checked = check_results(edge, operations.iter().zip(&results));
        Some(checked.and_then(|()| commands::first(&mut results.into_iter().flatten().flatten())))
    }
}

/// Runs `work` on a script thread, with the name of the client's tenant.
pub(super) async fn on_script_thread<T: Send + 'static>(
    requester: &Requester,
    work: impl FnOnce(&Engine, &str) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (node, own) = (&requester.edge.node, requester.clone());
    let job = move || work(own.edge.node.scripts.engine(), own.tenant_name());
    match node
        .scripts
        .engine()
        .run(requester.tenant_name(), node.deadline(), job)
        .await
    {
        Ok(result) => result,
        Err(JobError::Expired) => Err(NodeError::behind("scripts").into()),
        Err(JobError::Panicked) => Err(Error::new(
            "internal error while running the script; see the node's log",
        )),
    }
}
