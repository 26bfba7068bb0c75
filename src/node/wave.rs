//! Runs operations in any order, and obtains what their refusals ask for: locks, memory for a
//! reply, or the tenant's turn.
//!
//! Invariants:
//! - A write never fails once it is applied, so the memory of its reply is reserved first.
//! - A wave holds no lock while it waits for memory, and neither the turn nor room for scripts
//!   while it waits for a lock. A task that has the one may be waiting for the other.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::MutexGuard;

use super::coordinator::{Coordinator, Pending};
use super::deadline::Deadline;
use super::error::{Failure, NodeError};
use super::memory::ReplyMemory;
use super::operation::{Done, Operation};
use super::router::Backoff;
use super::share::{SCRIPTS_MAX, Share};
use super::transaction::Locks;
use crate::replication_driver::{Outcome, Refusal};
use crate::runtime::Now;

/// How often an operation may find that its reply needs more memory. The value can grow meanwhile,
/// so each time after the first doubles the reservation.
const SHORTAGES_MAX: u32 = 3;

/// The surroundings of some operations that may run at the same time.
pub(super) struct Wave<'a, 'm> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) share: &'a Share,
    pub(super) memory: &'a mut ReplyMemory<'m>,
    /// Whether to wait for memory. Otherwise, an operation ends with [`Refusal::NeedsMemory`].
    pub(super) may_wait: bool,
    /// Whether the client gets the data of an outcome, which otherwise needs no memory.
    pub(super) is_sent: &'a (dyn Fn(&Outcome) -> bool + Sync),
}

/// One operation of a wave.
pub(super) struct Task<'o> {
    pending: Pending<'o>,
    shortages: u32,
    is_finished: bool,
    /// The time of the rounds in which it has taken part.
    pub(super) elapsed: Duration,
}

/// Some tasks of a wave, by their indexes.
type Round = SmallVec<usize, 1>;

impl<'a, 'm> Wave<'a, 'm> {
    /// Creates a wave that waits for memory, and whose replies are all sent.
    pub(super) fn new(
        coordinator: &'a Coordinator,
        share: &'a Share,
        memory: &'a mut ReplyMemory<'m>,
    ) -> Wave<'a, 'm> {
        Wave {
            coordinator,
            share,
            memory,
            may_wait: true,
            is_sent: &|_| true,
        }
    }

    /// Runs one operation.
    pub(super) async fn run_one(
        &mut self,
        operation: &Operation,
        deadline: &mut Deadline,
    ) -> Result<Done, Failure> {
        let mut tasks = [Task::new(Cow::Borrowed(operation), None)];
        self.run(&mut tasks, deadline).await;
        let [task] = tasks;
        task.into_result()
    }

    /// Runs operations, and returns their results in the given order.
    pub(super) async fn run_all(
        &mut self,
        operations: &[Operation],
        deadline: &mut Deadline,
    ) -> Vec<Result<Done, NodeError>> {
        let task = |operation| Task::new(Cow::Borrowed(operation), None);
        let mut tasks = Vec::from_iter(operations.iter().map(task));
        self.run(&mut tasks, deadline).await;
        let results = tasks.into_iter().map(Task::into_result);
        results.map(|result| Ok(result?)).collect()
    }

    /// Runs each task until it has its result.
    pub(super) async fn run(&mut self, tasks: &mut [Task<'_>], deadline: &mut Deadline) {
        let clock = &self.coordinator.executor.clock;
        let mut since = clock.now();
        let mut lap = || {
            let now = clock.now();
            now.since(std::mem::replace(&mut since, now))
        };

        let slots = tasks.iter().map(|task| task.operation().slot());
        self.coordinator.replicas.prefetch(slots);
        for task in &mut *tasks {
            self.set_time(task);
            self.read_locally(task);
        }

        let membership = &self.coordinator.membership;
        if let Err(error) = membership.check_serving(deadline.at()).await {
            fail(tasks, |_| true, &Failure::Permanent(error.into()));
        }

        let elapsed = lap();
        for task in &mut *tasks {
            task.elapsed = elapsed;
        }

        let mut locks = None;
        let mut backoff = Backoff::default();
        while tasks.iter().any(|task| !task.is_finished) {
            let open =
                Round::from_iter((0..tasks.len()).filter(|index| !tasks[*index].is_finished));
            if tasks.iter().any(Task::is_blocked) {
                // Boxed to keep the common future small.
                Box::pin(self.lock(tasks, &mut locks, &mut backoff, deadline)).await;
            } else {
                locks = None;
            }

            let mut round = self.select(tasks);
            let mut turn = None;
            if round.is_empty() {
                (round, turn) = Box::pin(self.wait(tasks, &mut locks, deadline)).await;
            }
            self.send(tasks, &round, deadline).await;
            drop(turn);

            // A task can also end while it waits for a lock, for memory or for its turn.
            let elapsed = lap();
            for index in open {
                if tasks[index].is_finished || round.binary_search(&index).is_ok() {
                    tasks[index].elapsed += elapsed;
                }
            }

            // The tasks that remain have only waited for other commands of their client.
            let is_over = |index: &usize| !tasks[*index].is_blocked();
            if round.iter().any(is_over) && tasks.iter().any(|task| !task.is_finished) {
                *deadline = self.coordinator.timeouts.start();
            }
        }
        self.memory.trim();
    }

    /// A program may have waited for earlier commands, and its Unix times would be late by as much.
    fn set_time(&self, task: &mut Task<'_>) {
        let executor = &self.coordinator.executor;
        let Some(program) = task.operation().program() else {
            return;
        };
        let wall = if program.has_script() {
            executor.scripts.clock().wall()
        } else {
            executor.clock.wall()
        };

        if program.wall != wall
            && let Operation::Run(program) = task.pending.operation.to_mut()
        {
            Arc::make_mut(program).wall = wall;
        }
    }

    fn read_locally(&mut self, task: &mut Task<'_>) {
        let coordinator = self.coordinator;
        let pending = &mut task.pending;
        if task.is_finished {
            return;
        }
        let Some(outcome) = coordinator.read_locally(&pending.operation) else {
            return;
        };

        let commit_age = || coordinator.replicas.commit_age([pending.operation.slot()]);
        if let Some(since) = pending.part_since
            && coordinator.may_be_torn(since, commit_age())
        {
            pending.result = Err(Failure::Torn);
        } else {
            let node_id = coordinator.id.clone();
            pending.result = Ok(Done { outcome, node_id });
            self.accept(pending);
        }
        self.settle(task);
    }

    /// Waits for the locks of the tasks that have found a key locked. They hold no request number
    /// meanwhile, which would hold back the watermark.
    async fn lock(
        &self,
        tasks: &mut [Task<'_>],
        locks: &mut Option<Locks>,
        backoff: &mut Backoff,
        deadline: &mut Deadline,
    ) {
        let mut blocked = Vec::new();
        for task in &*tasks {
            if let Err(Failure::Refused(Refusal::Locked(key))) = &task.pending.result {
                blocked.push((&*task.pending.operation, key));
            }
        }

        let locks = locks.get_or_insert_with(|| Locks::begin(self.coordinator));
        let locked = if backoff.wait(deadline.at()).await {
            locks.wait_for(self.coordinator, &blocked, deadline).await
        } else {
            Err(Refusal::Locked(blocked[0].1.clone()).into())
        };
        if let Err(error) = locked {
            fail(tasks, Task::is_blocked, &Failure::Permanent(error));
        }
    }

    /// Returns the tasks that can be sent at once, and reserves their memory.
    fn select(&mut self, tasks: &[Task<'_>]) -> Round {
        let mut round = Round::with_capacity(tasks.len());
        let mut scripts = 0;
        for (index, task) in tasks.iter().enumerate() {
            let has_script = task.pending.operation.has_script();
            if !task.is_finished
                && !task.needs_turn()
                && (!has_script || scripts < SCRIPTS_MAX)
                && (!task.needs_memory() || self.memory.try_add(task.pending.reserved_bytes))
            {
                scripts += usize::from(has_script);
                round.push(index);
            }
        }
        round
    }

    /// Waits until the first task can be sent, and returns it with the turn if it needs that. If
    /// the wait fails, so do all tasks that need the same.
    async fn wait(
        &mut self,
        tasks: &mut [Task<'_>],
        locks: &mut Option<Locks>,
        deadline: &mut Deadline,
    ) -> (Round, Option<MutexGuard<'a, ()>>) {
        let Some(index) = tasks.iter().position(|task| !task.is_finished) else {
            return (Round::new(), None);
        };
        let task = &tasks[index];
        let bytes = task.pending.reserved_bytes;

        if task.needs_memory() && !self.memory.try_add(bytes) {
            *locks = None;
            let reserved = if self.may_wait {
                let added = deadline.excluding(self.memory.add(bytes)).await;
                added.map_err(Failure::Permanent)
            } else {
                Err(Failure::Refused(Refusal::NeedsMemory(bytes)))
            };
            if let Err(failure) = reserved {
                fail(tasks, Task::needs_memory, &failure);
                return (Round::new(), None);
            }
        }
        if !task.needs_turn() {
            return ([index].into(), None);
        }

        let turn = self.share.turn.take(deadline.at());
        match deadline.excluding(turn).await {
            Ok(turn) => ([index].into(), Some(turn)),
            Err(error) => {
                self.memory.remove(bytes);
                fail(tasks, Task::needs_turn, &Failure::Permanent(error));
                (Round::new(), None)
            }
        }
    }

    /// Sends the tasks of a round, whose memory is reserved.
    async fn send(&mut self, tasks: &mut [Task<'_>], round: &Round, deadline: &mut Deadline) {
        let has_script = |index: &&usize| tasks[**index].pending.operation.has_script();
        let scripts = round.iter().filter(has_script).count();
        let admitted = match scripts {
            0 => Ok(None),
            count => {
                let admitted = self.share.begin_scripts(count, deadline.at());
                deadline.excluding(admitted).await.map(Some)
            }
        };

        let mut batch = SmallVec::<_, 1>::with_capacity(round.len());
        let mut indexes = round.iter().peekable();
        for (index, Task { pending, .. }) in tasks.iter_mut().enumerate() {
            match (indexes.next_if_eq(&&index), &admitted) {
                (None, _) => {}
                (Some(_), Err(error)) if pending.operation.has_script() => {
                    pending.result = Err(Failure::Permanent(error.clone()));
                }
                (Some(_), _) => batch.push(pending),
            }
        }

        let coordinator = self.coordinator;
        let accept = &mut |pending: &mut Pending<'_>| self.accept(pending);
        coordinator.send(&mut batch, deadline, accept).await;
        drop(batch);
        for index in round {
            self.settle(&mut tasks[*index]);
        }
    }

    /// Reserves the memory of a value that has just been read. If there is none, drops the value,
    /// because waiting with it would use memory that is not reserved.
    fn accept(&mut self, pending: &mut Pending<'_>) {
        let Ok(Done { outcome, .. }) = &pending.result else {
            return;
        };
        let bytes = outcome.memory_bytes();
        if bytes <= pending.reserved_bytes
            || pending.operation.is_write()
            || !pending.operation.returns_data()
            || !(self.is_sent)(outcome)
        {
            return;
        }

        if self.memory.try_add(bytes - pending.reserved_bytes) {
            pending.reserved_bytes = bytes;
        } else {
            pending.result = Err(Failure::Refused(Refusal::NeedsMemory(bytes)));
        }
    }

    /// Takes back the memory that a task has not used, and finishes it unless it must run again.
    fn settle(&mut self, task: &mut Task<'_>) {
        let pending = &mut task.pending;
        let used_bytes = pending.result.as_ref().map_or(0, Done::memory_bytes);
        let unused_bytes = pending.reserved_bytes.saturating_sub(used_bytes);
        self.memory.remove(unused_bytes);

        match pending.result {
            Err(Failure::Refused(Refusal::NeedsMemory(bytes)))
                if task.shortages < SHORTAGES_MAX =>
            {
                pending.reserved_bytes = bytes << task.shortages;
                task.shortages += 1;
                if pending.operation.reserved_bytes() > 0
                    && let Operation::Run(program) = pending.operation.to_mut()
                {
                    Arc::make_mut(program).reserved_bytes = pending.reserved_bytes;
                }
            }
            Err(Failure::Refused(Refusal::NeedsTurn)) if !pending.operation.has_turn() => {
                if let Operation::Run(program) = pending.operation.to_mut() {
                    Arc::make_mut(program).turn = Some(self.share.turn.tenant);
                }
            }
            Err(Failure::Refused(Refusal::Locked(_))) => {}
            _ => task.is_finished = true,
        }
    }
}

impl<'o> Task<'o> {
    /// See [`Pending::part_since`].
    pub(super) fn new(operation: Cow<'o, Operation>, part_since: Option<Now>) -> Task<'o> {
        Task {
            pending: Pending {
                part_since,
                ..Pending::new(operation)
            },
            shortages: 0,
            is_finished: false,
            elapsed: Duration::ZERO,
        }
    }

    /// Creates a task that has failed without being sent.
    pub(super) fn failed(operation: &'o Operation, error: NodeError) -> Task<'o> {
        let mut task = Task::new(Cow::Borrowed(operation), None);
        task.pending.result = Err(Failure::Permanent(error));
        task.is_finished = true;
        task
    }

    pub(super) fn operation(&self) -> &Operation {
        &self.pending.operation
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.pending.result.as_ref().err()
    }

    pub(super) fn into_result(self) -> Result<Done, Failure> {
        self.pending.result
    }

    fn is_blocked(&self) -> bool {
        matches!(self.failure(), Some(Failure::Refused(Refusal::Locked(_))))
    }

    fn needs_memory(&self) -> bool {
        self.pending.operation.returns_data()
    }

    fn needs_turn(&self) -> bool {
        self.pending.operation.has_turn()
    }
}

/// Ends the unfinished tasks that meet a condition.
fn fail<'o>(tasks: &mut [Task<'o>], condition: impl Fn(&Task<'o>) -> bool, failure: &Failure) {
    for task in tasks {
        if !task.is_finished && condition(task) {
            task.pending.result = Err(failure.clone());
            task.is_finished = true;
        }
    }
}
