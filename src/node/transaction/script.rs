//! Runs a script in a transaction. It stays on its script thread for as long as the workspace has
//! what it needs.
//!
//! Invariant: a script never has a thread while it waits for another node.

use std::borrow::Cow;
use std::mem;
use std::sync::Arc;

use super::{Stop, Transaction, empty_workspace};
use crate::commands::{Abort, BULK_DELETES, Call, Invocation, Reply, Workspace};
use crate::lua::{Execution, Limit, Request, Step};
use crate::node::coordinator::Pending;
use crate::node::error::{Failure, NodeError};
use crate::node::executor::Executor;
use crate::node::operation::Operation;
use crate::node::throttle::SHORT_TIME;
use crate::replication::transaction::Mode;
use crate::replication_driver::{Claim, Refusal};
use crate::scripts::LARGE_REPLY_BYTES;
use crate::types::{Condition, Key, is_injected};

/// The reply to a `PUBLISH` that has yet to happen. Zero would make some scripts skip their further
/// messages.
const PRESUMED_RECEIVERS: Reply = Reply::Integer(1);
/// A script that leaves its thread more often than this is a long one.
const SHORT_PAUSES_MAX: usize = 16;
/// One run of one script.
#[derive(Default)]
pub(super) struct ScriptRun {
    invocation: Arc<Invocation>,
    /// `None` before the start and after the end.
    execution: Option<Execution>,
    time_us: u64,
    /// The `PUBLISH` commands that wait for the commit, or `None` if the caller gets each at once.
    pub(super) messages: Option<Vec<Request>>,
    /// The memory of the messages that is not reserved yet.
    message_bytes: usize,
    pauses: usize,
}

/// Why a script has left its thread.
enum Pause {
    Step(Step),
    /// Other scripts get their turn before it gets this reply.
    Preempted(Reply),
}

impl Transaction {
    /// Prepares to run a script. Its messages wait for the commit if it `defers_messages`.
    pub(super) fn begin_script(
        &mut self,
        invocation: Arc<Invocation>,
        defers_messages: bool,
    ) -> ScriptRun {
        self.workspace.begin_script();
        let time_us = self.coordinator.executor.scripts.reserve_times(1).take_us();
        ScriptRun {
            invocation,
            execution: None,
            time_us,
            messages: defers_messages.then(Vec::new),
            message_bytes: 0,
            pauses: 0,
        }
    }

    /// Gives a script `reply`, and runs it until it ends or calls a command without keys. It locks
    /// further keys in `mode`. A trial run ends early instead of waiting, with any reply.
    pub(super) async fn resume(
        &mut self,
        script: &mut ScriptRun,
        mode: Mode,
        mut reply: Reply,
    ) -> Result<Step, Stop> {
        loop {
            let pause = self.run_on_thread(script, reply).await?;
            if self.is_group
                && (self.workspace.acts_before_commit()
                    || matches!(
                        pause,
                        Pause::Step(Step::Request(Request { call: None, .. }))
                    ))
            {
                return Err(Stop::Alone);
            }

            script.pauses += 1;
            if script.pauses > SHORT_PAUSES_MAX {
                self.deadline.progress();
            }

            self.output_bytes += mem::take(&mut script.message_bytes);
            self.heap_bytes = script.execution.as_ref().map_or(0, Execution::memory_bytes);
            self.reserve()?;

            reply = match pause {
                Pause::Preempted(reply) => reply,
                Pause::Step(Step::Request(Request {
                    call: Some(call), ..
                })) => Box::pin(self.serve(&call, mode)).await?,
                Pause::Step(step @ Step::Request(_)) => {
                    return self.delete_queued().await.map(|()| step);
                }
                Pause::Step(done) => return self.finish_deletes().await.map(|()| done),
            };
        }
    }

    async fn run_on_thread(&mut self, script: &mut ScriptRun, reply: Reply) -> Result<Pause, Stop> {
        let timeouts = self.coordinator.timeouts;
        if self.deadline.has_ended() || self.script_time >= timeouts.request && !self.is_long() {
            let flag = if self.deadline.has_ended() {
                "--body-timeout"
            } else {
                "--request-timeout"
            };
            return Err(NodeError::TooLarge(format!(
                "script exceeded its time limit across slots ({flag})"
            ))
            .into());
        }

        let invocation = script.invocation.clone();
        let executor = self.coordinator.executor.clone();
        let mut workspace = mem::replace(
            &mut self.workspace,
            empty_workspace(&self.coordinator, self.bytes_max),
        );
        let mut own = mem::take(script);
        let job = move || {
            let started = executor.clock.uptime();
            let pause = own.advance(&executor, &mut workspace, reply);
            Box::new((own, workspace, pause, executor.clock.uptime() - started))
        };

        let engine = self.coordinator.executor.scripts.engine();
        let ran = engine.run(&invocation.rights.tenant, timeouts.start().at(), job);
        let (own, workspace, pause, time) = *ran.await.map_err(NodeError::from)?;

        *script = own;
        self.workspace = workspace;
        self.script_time += time;
        Ok(pause?)
    }

    /// Runs a command for which the workspace lacks something.
    async fn serve(&mut self, call: &Call, mode: Mode) -> Result<Reply, Stop> {
        if call.is_delete() && self.workspace.is_queue_full() {
            self.delete_queued().await?;
            if let Some(reply) = self.workspace.run_for_script(call)? {
                return Ok(reply);
            }
        }

        let unlocked = call
            .keys()
            .iter()
            .filter(|key| !self.workspace.contains(key));
        self.lock(
            unlocked
                .map(|key| Claim {
                    key: key.clone(),
                    mode,
                    is_read: !call.is_delete(),
                })
                .collect(),
        )
        .await?;
        self.run_one(call).await
    }

    /// Disposes of the queued deletes of a script that has ended. A few still join its transaction.
    async fn finish_deletes(&mut self) -> Result<(), Stop> {
        match self.workspace.queued().len() {
            _ if self.workspace.is_trial() => Ok(()),
            ..BULK_DELETES => self.lock_queued().await,
            _ => self.delete_queued().await,
        }
    }

    /// Applies the queued deletes at once. A key that another transaction has locked joins this one
    /// instead, so that the script waits and wounds with its own age.
    async fn delete_queued(&mut self) -> Result<(), Stop> {
        let delete = |key| Pending::new(Cow::Owned(Operation::Delete(key, Condition::Always)));
        let mut keys = self.workspace.take_queued().into_iter();
        while keys.len() > 0 {
            let mut deletes = Vec::from_iter(keys.by_ref().take(BULK_DELETES).map(delete));
            let mut batch = Vec::from_iter(&mut deletes);
            Box::pin(
                self.coordinator
                    .send(&mut batch, &mut self.deadline, &mut |_| {}),
            )
            .await;

            for pending in deletes {
                match pending.result {
                    Ok(_) => {}
                    Err(Failure::Refused(Refusal::Locked(_)))
                        if is_injected("bulk-skips-locked") => {}
                    Err(Failure::Refused(Refusal::Locked(key))) => {
                        self.workspace.queue_delete(&key);
                    }
                    Err(failure) => return Err(NodeError::from(failure).into()),
                }
            }
            self.deadline.progress();
        }
        self.lock_queued().await
    }

    /// Makes the queued deletes a part of the transaction.
    async fn lock_queued(&mut self) -> Result<(), Stop> {
        let claim = |key: &Key| Claim {
            key: key.clone(),
            mode: Mode::Exclusive,
            is_read: false,
        };
        let claims = self.workspace.queued().iter().map(claim).collect();
        self.lock(claims).await
    }
}

impl ScriptRun {
    /// Call this on a script thread.
    fn advance(
        &mut self,
        executor: &Executor,
        workspace: &mut Workspace,
        reply: Reply,
    ) -> Result<Pause, Abort> {
        let engine = executor.scripts.engine();
        let invocation = self.invocation.clone();
        let tenant = &invocation.rights.tenant;
        let mut execution = self
            .execution
            .take()
            .unwrap_or_else(|| Execution::new(engine.vm(tenant), invocation.clone()));

        let run = |workspace: &mut Workspace| self.run(executor, &mut execution, workspace, reply);
        let pause = match workspace.within(executor.throttle.allowance_max(), run) {
            // The error may be due to an assumption.
            Ok(Pause::Step(_)) | Err(_) if workspace.is_trial() => {
                Ok(Pause::Step(Step::Done(Reply::Null)))
            }
            Err(Abort::OverAllowance) => Err(Abort::TooLarge(Limit::Time.to_string())),
            pause => pause,
        };

        if let Ok(Pause::Step(Step::Done(_))) | Err(_) = pause {
            workspace.tally().append(mem::take(&mut execution.tally));
            let mut vm = execution.into_vm();
            if workspace.is_trial() {
                vm.take_log();
            }
            engine.release(tenant, vm);
        } else {
            self.execution = Some(execution);
        }
        pause
    }

    fn run(
        &mut self,
        executor: &Executor,
        execution: &mut Execution,
        workspace: &mut Workspace,
        mut reply: Reply,
    ) -> Result<Pause, Abort> {
        let preempt_at = executor.clock.uptime() + SHORT_TIME;
        executor.scripts.engine().time_limit().start();

        loop {
            execution.renew(self.time_us);
            let request = match execution.resume(reply)? {
                Step::Request(request) => request,
                done => return Ok(Pause::Step(done)),
            };

            reply = match (&request.call, &mut self.messages) {
                (Some(call), _) => match workspace.run_for_script(call)? {
                    Some(reply) => reply,
                    None => return Ok(Pause::Step(Step::Request(request))),
                },
                (None, Some(messages)) if request.is_publish() => {
                    self.message_bytes += request
                        .arguments
                        .iter()
                        .map(|text| text.len() + size_of::<Request>())
                        .sum::<usize>();
                    messages.push(request);
                    PRESUMED_RECEIVERS
                }
                (None, _) => {
                    if request.is_scan() {
                        workspace.note_scan();
                    } else {
                        workspace.end_trials();
                    }
                    return Ok(Pause::Step(Step::Request(request)));
                }
            };

            if executor.clock.uptime() >= preempt_at
                || reply.size().memory_bytes() >= LARGE_REPLY_BYTES
            {
                return Ok(Pause::Preempted(reply));
            }
        }
    }
}
