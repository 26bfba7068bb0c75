//! Executes a transaction. The commands of one slot form one program, which is atomic and isolated.
//!
//! There is no two-phase commit across slots. Instead, the slots run in four phases:
//!
//! 1. The slot whose watched keys the transaction writes. If they have changed, nothing else runs.
//! 2. The other slots, concurrently.
//! 3. The slots whose writes end with a delete, so that a lock is released after the data is written.
//! 4. The slot of the last write, so that a pointer never becomes visible before its value.
//!
//! A command that takes several steps, such as `FLUSHDB`, divides a transaction into *parts*, which run in
//! turn. Each part that writes watched keys checks them again. A script is such a command, unless the whole
//! transaction stays in one slot. Messages are published after the writes of their part.
//!
//! Invariant: a transaction runs to its end before its first reply is sent, even if the client has gone.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::batch::{
    Batch, Executed, Write, check_results, is_data_read, may_have_written, reply_count, writes,
};
use super::commands::transaction::Watched;
use super::commands::{Finish, Job, Operations, Plan, first};
use super::error::{CANCELED, CommandResult, ErrorExt};
use super::eval::{Route, finish_atomic};
use super::requester::{OPERATIONS_MAX, Requester, receivers};
use crate::commands::{Call, Error, Program, Replies, Reply, ReplySize};
use crate::node::{NodeError, Operation};
use crate::pubsub::Message;
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::types::{Key, Slot, UnixMs};

/// The memory that a multi-step command may hold while it waits for its turn.
const JOB_BYTES: usize = 4 << 10;

/// A transaction whose commands have been planned.
pub(super) struct Exec {
    requester: Requester,
    watched: Watched,
    wall: UnixMs,
    parts: Vec<Part>,
    /// The commands of a transaction with scripts, until the slots of those are known.
    deferred: Option<Vec<(Result<Plan, Error>, Effects)>>,
    /// The slot in which the transaction writes watched keys.
    guarded: Option<Slot>,
    room: Room,
}

/// The memory of a transaction's jobs, and of its replies that do not come from keys.
struct Room {
    bytes: usize,
    bytes_max: usize,
    permit: MemoryPermit,
}

/// Commands that run together, and the multi-step command after them.
#[derive(Default)]
struct Part {
    batch: Batch,
    /// The index of each slot's operation.
    slots: BTreeMap<Slot, usize>,
    last_write: Option<usize>,
    commands: Vec<Command>,
    messages: Vec<Message>,
    job: Option<(Job, Effects)>,
}

/// What a multi-step command may write.
#[derive(PartialEq)]
pub(super) enum Effects {
    None,
    /// It may create these watched keys with these values, and write keys that are not watched.
    Creates(Vec<(Key, Bytes)>),
    /// It may delete any key.
    Flush,
}

enum Command {
    Ready(CommandResult),
    Keys(Range<usize>, Finish),
    /// The next of the part's messages.
    Message,
}

/// The result of a transaction that was not aborted.
pub(super) struct Finished {
    /// Each command's reply, or a read that did not fit in memory and runs when its reply is due.
    pub(super) replies: Vec<Result<Plan, Error>>,
    /// The memory reserved for the replies.
    #[expect(dead_code, reason = "guard that releases the memory when dropped")]
    memory: [MemoryPermit; 2],
}

impl Exec {
    pub(super) fn new(requester: Requester, watched: Watched, has_scripts: bool) -> Exec {
        let (wall, bytes_max) =
            (requester.edge.node.clock.wall(), requester.edge.node.batch_read_bytes_max());
        let room = Room { bytes: 0, bytes_max, permit: MemoryPermit::default() };
        Exec {
            requester,
            watched,
            wall,
            parts: vec![Part::default()],
            deferred: has_scripts.then(Vec::new),
            guarded: None,
            room,
        }
    }

    /// Adds a command. `effects` matters only if its plan is a job.
    ///
    /// # Errors
    /// `CROSSSLOT` if the transaction could lose an update to a watched key. Also fails if there is no memory
    /// for the plan.
    pub(super) fn push(&mut self, plan: Result<Plan, Error>, effects: Effects) -> Result<(), Error> {
        match &plan {
            Ok(Plan::Sequential(_) | Plan::Eval(_)) => self.room.reserve(&self.requester, JOB_BYTES)?,
            Ok(Plan::Reply(reply)) => self.room.reserve(&self.requester, reply.size().memory_bytes())?,
            _ => {}
        }
        match &mut self.deferred {
            Some(deferred) => deferred.push((plan, effects)),
            None => self.place(plan, effects)?,
        }
        Ok(())
    }

    /// Adds a command to the last part.
    fn place(&mut self, plan: Result<Plan, Error>, effects: Effects) -> Result<(), Error> {
        let command = match plan {
            Ok(Plan::Eval(_)) if !self.watched.is_empty() => return Err(Program::CROSS_SLOT),
            Ok(Plan::Eval(eval)) => {
                return self.place(Ok(Plan::Sequential(Box::pin(eval.run()))), Effects::Creates(Vec::new()));
            }
            Ok(Plan::Keys(operations, finish)) => {
                let first = self.part().batch.pushed();
                operations.into_iter().try_for_each(|operation| self.push_operation(operation))?;
                Command::Keys(first..self.part().batch.pushed(), finish)
            }
            Ok(Plan::Sequential(job)) => {
                if let Effects::Creates(created) = &effects {
                    created.iter().try_for_each(|(key, _)| self.note_write(key))?;
                }
                self.part().job = Some((job, effects));
                self.parts.push(Part::default());
                return Ok(());
            }
            Ok(Plan::Reply(reply)) => Command::Ready(Ok(reply)),
            Ok(Plan::Publish(message)) => {
                self.part().messages.push(*message);
                Command::Message
            }
            Ok(Plan::Watch(_) | Plan::Exec(_) | Plan::Subscribe(_)) => {
                Command::Ready(Err(Error::new("command not allowed in a transaction")))
            }
            Err(error) => Command::Ready(Err(error)),
        };
        self.part().commands.push(command);
        Ok(())
    }

    pub(super) fn is_watching(&self, key: &Key) -> bool {
        self.watched.contains(key)
    }

    fn part(&mut self) -> &mut Part {
        self.parts.last_mut().expect("a transaction should have a part")
    }

    fn push_operation(&mut self, operation: Operation) -> Result<(), Error> {
        match operation.program() {
            _ if self.watched.is_empty() || !operation.is_write() => {}
            None => self.note_write(operation.key())?,
            Some(program) => {
                program
                    .calls()
                    .iter()
                    .flat_map(Call::written_keys)
                    .try_for_each(|key| self.note_write(key))?;
            }
        }
        let (wall, is_write, part) = (self.wall, operation.is_write(), self.part());
        let index = part.batch.push_by_slot(&mut part.slots, operation, wall);
        part.last_write = is_write.then_some(index).or(part.last_write);
        Ok(())
    }

    fn note_write(&mut self, key: &Key) -> Result<(), Error> {
        match self.watched.contains(key) && *self.guarded.get_or_insert(key.slot()) != key.slot() {
            true => Err(Program::CROSS_SLOT),
            false => Ok(()),
        }
    }

    /// Returns how to execute the transaction.
    ///
    /// # Errors
    /// Fails if a part of the transaction needs a quorum that the cluster does not have.
    pub(super) fn into_plan(mut self) -> Result<Plan, Error> {
        if let ([part], true) = (&self.parts[..], self.watched.is_empty())
            && part.slots.len() == 1
            && part.messages.is_empty()
            && self.room.bytes == 0
        {
            return Ok(self.parts.remove(0).into_plan());
        }
        self.check_quorum()?;
        Ok(Plan::Exec(Box::new(self)))
    }

    /// Below the quorum, rejects a transaction that writes before any of its parts runs.
    fn check_quorum(&self) -> Result<(), Error> {
        let needs_quorum = |part: &Part| {
            part.batch.operations.iter().any(Operation::is_write)
                || part.job.as_ref().is_some_and(|(_, effects)| *effects != Effects::None)
        };
        if self.parts.iter().any(needs_quorum) {
            self.requester.check_quorum()?;
        }
        Ok(())
    }

    /// Runs a transaction with scripts as one program, and replaces each plan with its reply. Does nothing if the
    /// transaction uses several slots. Returns `false` if a watched key has changed.
    async fn try_in_one_slot(&mut self, plans: &mut [(Result<Plan, Error>, Effects)]) -> Result<bool, Error> {
        let Requester { edge, tenant, .. } = self.requester.clone();
        let _admitted = tenant.begin_script(&edge.node).await?;
        let (mut batch, mut slots, mut places) = (Batch::default(), BTreeMap::new(), Vec::new());
        for (plan, _) in &mut *plans {
            let operations = match plan {
                Ok(Plan::Keys(operations, _)) => operations.clone(),
                Ok(Plan::Eval(eval)) => {
                    match eval.route().await.unwrap_or_else(|error| Route::Done(Reply::Error(error))) {
                        Route::Slot(operation) => [operation].into(),
                        Route::Stepwise => return Ok(true),
                        Route::Done(reply) => {
                            self.room.reserve(
                                &self.requester,
                                reply.size().memory_bytes().min(SMALL_VALUE_BYTES),
                            )?;
                            *plan = Ok(Plan::Reply(reply));
                            Operations::new()
                        }
                    }
                }
                Ok(Plan::Sequential(_)) => return Ok(true),
                _ => Operations::new(),
            };
            places.push(batch.pushed()..batch.pushed() + operations.len());
            operations
                .into_iter()
                .for_each(|operation| _ = batch.push_by_slot(&mut slots, operation, self.wall));
            if slots.len() > 1 {
                return Ok(true);
            }
        }
        let Some(&slot) = slots.keys().next() else { return Ok(true) };
        if !self.watched.is_unchanged(&self.requester, |key| key.slot() != slot).await? {
            return Ok(false);
        }
        self.watched.guard(slot, batch.program_mut(0, self.wall));
        let Executed { mut results, .. } = Executed::execute(&edge, &tenant, &batch.operations).await;
        match results[0] {
            Err(NodeError::CrossSlot) => return Ok(true),
            Err(NodeError::PreconditionFailed(_)) => return Ok(false),
            _ => check_results(&edge, batch.operations.iter().zip(&results))?,
        }
        for ((plan, _), places) in plans.iter_mut().zip(places) {
            *plan = match std::mem::replace(plan, Err(CANCELED)) {
                Ok(Plan::Keys(_, finish)) => {
                    batch.reply(&edge, &mut results, places, finish).map(Plan::Reply)
                }
                Ok(Plan::Eval(_)) => {
                    finish_atomic(&self.requester, batch.reply(&edge, &mut results, places, Box::new(first)))
                        .await
                        .map(Plan::Reply)
                }
                Ok(Plan::Publish(message)) => self.requester.publish(*message).await.map(Plan::Reply),
                other => other,
            };
        }
        self.watched = Watched::default();
        Ok(true)
    }

    /// Runs the transaction. Returns `None` if a watched key has changed. Scans stop once `gone` is canceled.
    ///
    /// # Errors
    /// Fails only if nothing was written, or if the outcome of its only program is unknown.
    pub(super) async fn run(mut self, gone: CancellationToken) -> Result<Option<Finished>, Error> {
        if let Some(mut plans) = self.deferred.take() {
            if !Box::pin(self.try_in_one_slot(&mut plans)).await? {
                return Ok(None);
            }
            plans.into_iter().try_for_each(|(plan, effects)| self.place(plan, effects))?;
            self.check_quorum()?;
        }
        let Exec { requester, mut watched, wall, parts, guarded, room, .. } = self;
        let guarded =
            guarded.or_else(|| watched.slots().iter().find(|slot| parts[0].slots.contains_key(slot)));
        // The first part's program checks the keys of the guarded slot itself.
        let in_program = guarded.filter(|slot| parts[0].slots.contains_key(slot));
        if !watched.is_unchanged(&requester, |key| Some(key.slot()) != in_program).await? {
            return Ok(None);
        }
        let mut run = Run {
            requester,
            has_written: false,
            failure: None,
            replies: Vec::new(),
            memory: MemoryPermit::default(),
            value_bytes: 0,
            gone,
            room,
        };
        for mut part in parts {
            let guard = guarded.and_then(|slot| Some((slot, *part.slots.get(&slot)?)));
            // Once the transaction has written, it can no longer abort, so a conflict matters only to writes.
            let guard =
                guard.filter(|(_, index)| !run.has_written || part.batch.operations[*index].is_write());
            let tracked =
                guard.filter(|(_, index)| part.job.is_some() && part.batch.operations[*index].is_write());
            if let Some((slot, index)) = guard {
                watched.guard(slot, part.batch.program_mut(index, wall));
            }
            if let Some((slot, index)) = tracked {
                watched.track(slot, part.batch.program_mut(index, wall), wall);
            }
            let results =
                run.execute(&part.batch.operations, part.last_write, guard.map(|(_, index)| index)).await;
            // The transaction's own writes are not a conflict for its later parts.
            if let Some((slot, index)) = tracked
                && let Some(Ok(replies)) = &results[index]
            {
                watched.advance(slot, replies);
            }
            match &run.failure {
                Some(NodeError::PreconditionFailed(_)) if !run.has_written => return Ok(None),
                Some(error) if !run.has_written => {
                    run.requester.edge.count_failure(error);
                    return Err(error.clone().into());
                }
                _ => {}
            }
            let own: Vec<_> = match run.finish(part, results).await {
                Effects::None => Vec::new(),
                Effects::Creates(created) => {
                    created.into_iter().map(|(key, value)| (key, Some(value))).collect()
                }
                Effects::Flush => {
                    guarded.iter().flat_map(|slot| watched.keys_in(*slot)).map(|key| (key, None)).collect()
                }
            };
            for (key, value) in own {
                watched.adopt(&run.requester, &key, value.as_ref()).await;
            }
        }
        Ok(Some(Finished { replies: run.replies, memory: [run.memory, run.room.permit] }))
    }
}

impl Part {
    /// Plans a part that has one operation, so that it can join a pipeline like any command.
    fn into_plan(mut self) -> Plan {
        let counts: Vec<usize> = self.commands.iter().map(|command| self.reply_count(command)).collect();
        let operation = self.batch.operations.remove(0);
        let finish = move |replies: &mut dyn Iterator<Item = Reply>| {
            let reply = |(command, count)| match command {
                Command::Ready(result) => result,
                Command::Message => unreachable!("a part with messages is never one operation"),
                Command::Keys(_, finish) => {
                    let mut own = Iterator::take(&mut *replies, count);
                    let result = finish(&mut own);
                    own.for_each(drop);
                    result
                }
            };
            let replies = self.commands.into_iter().zip(counts).map(reply);
            Ok(Reply::Array(replies.map(|result| result.unwrap_or_else(Reply::Error)).collect()))
        };
        Plan::Keys([operation].into(), Box::new(finish))
    }

    fn reply_count(&self, command: &Command) -> usize {
        if let Command::Keys(places, _) = command { self.batch.reply_count(places.clone()) } else { 0 }
    }
}

/// A transaction in progress.
struct Run {
    requester: Requester,
    /// Whether any write may have been applied.
    has_written: bool,
    /// The error of the first write that failed. Later phases do not run, and report this error.
    failure: Option<NodeError>,
    replies: Vec<Result<Plan, Error>>,
    /// The reservation for all replies so far. The phases share it, so that none waits for an earlier one's memory.
    memory: MemoryPermit,
    /// The total size of the values in those replies.
    value_bytes: usize,
    gone: CancellationToken,
    room: Room,
}

/// The result of each operation of a part. `None` stands for a read that did not fit in memory.
type Results = Vec<Option<Result<Replies, NodeError>>>;

impl Run {
    /// Executes the operations of a part, starting with the one at `guarded`.
    async fn execute(
        &mut self,
        operations: &[Operation],
        last_write: Option<usize>,
        guarded: Option<usize>,
    ) -> Results {
        let has_other_writes =
            |last: &usize| (0..operations.len()).any(|index| index != *last && operations[index].is_write());
        let last = last_write.filter(|last| Some(*last) != guarded && has_other_writes(last));
        let (deletes, mut others): (Vec<usize>, Vec<usize>) = (0..operations.len())
            .filter(|index| ![guarded, last].contains(&Some(*index)))
            .partition(|index| writes(&operations[*index]).next_back() == Some(Write::Delete));
        // A read of one command can be repeated if it does not fit in memory, so the others go first.
        let is_repeatable = |index: usize| {
            is_data_read(&operations[index]) && reply_count(&operations[index]) == 1 && Some(index) != guarded
        };
        others.sort_by_key(|index| is_repeatable(*index));
        let mut results: Results = vec![None; operations.len()];
        if operations.is_empty() {
            return results;
        }
        // Admit all phases at once, so that overload does not stop a transaction halfway.
        let Requester { edge, tenant, .. } = self.requester.clone();
        let in_flight = tenant.begin(operations.len().min(OPERATIONS_MAX)).await;
        self.failure = self.failure.take().or(in_flight.as_ref().err().cloned());
        for phase in [guarded.as_slice(), &others, &deletes, last.as_slice()]
            .into_iter()
            .filter(|phase| !phase.is_empty())
        {
            if let Some(failure) = &self.failure {
                phase.iter().for_each(|index| results[*index] = Some(Err(skipped(failure))));
                continue;
            }
            let chosen: Vec<_> = phase.iter().map(|index| operations[*index].clone()).collect();
            let memory = tenant.read_budget(&edge.node).starting_with(std::mem::take(&mut self.memory));
            let executed = Executed::admitted(&edge, &tenant, &chosen, memory).await;
            let fits = executed.fits_in_memory();
            for (&index, result) in phase.iter().zip(executed.results) {
                self.has_written |= may_have_written(&operations[index], &result);
                if self.failure.is_none() && (operations[index].is_write() || Some(index) == guarded) {
                    self.failure = result.as_ref().err().cloned();
                }
                results[index] = Some(result).filter(|_| fits || !is_repeatable(index));
                let kept = results[index].iter().flatten();
                self.value_bytes += kept.map(|replies| ReplySize::of(replies).memory_bytes()).sum::<usize>();
            }
            self.memory = executed.memory.map(|memory| memory.keep(self.value_bytes)).unwrap_or_default();
        }
        results
    }

    /// Collects the replies of a part, and runs its job. Returns the job's effects.
    async fn finish(&mut self, part: Part, results: Results) -> Effects {
        let is_dropped: Vec<bool> = results.iter().map(Option::is_none).collect();
        let too_large = || Err(NodeError::TooLarge("the transaction's replies do not fit in memory".into()));
        let mut results: Vec<_> =
            results.into_iter().map(|result| result.unwrap_or_else(too_large)).collect();
        let mut published = match &self.failure {
            Some(failure) => vec![Err(skipped(failure)); part.messages.len()].into_iter(),
            None => {
                self.requester.tenant.publish(&self.requester.edge.node, &part.messages).await.into_iter()
            }
        };
        self.has_written |= !part.messages.is_empty();
        for command in part.commands {
            self.replies.push(match command {
                Command::Ready(result) => result.map(Plan::Reply),
                Command::Message => receivers(&mut published).map(Plan::Reply),
                Command::Keys(places, finish) => {
                    let was_dropped = part.job.is_none()
                        && part.batch.indexes(places.clone()).any(|index| is_dropped[index]);
                    match was_dropped.then(|| part.batch.repeatable(places.clone())).flatten() {
                        Some(operations) => Ok(Plan::Keys(operations, finish)),
                        None => part
                            .batch
                            .reply(&self.requester.edge, &mut results, places, finish)
                            .map(Plan::Reply),
                    }
                }
            });
        }
        let Some((job, effects)) = part.job else { return Effects::None };
        let result = match &self.failure {
            Some(failure) => Err(skipped(failure).into()),
            None if effects == Effects::None => {
                self.gone.run_until_cancelled(job).await.unwrap_or(Err(CANCELED))
            }
            None => job.await,
        };
        let result = result.and_then(|reply| {
            // `JOB_BYTES` covers a small reply, such as that of a write. A scan has reserved its own memory.
            let bytes = reply.size().memory_bytes().saturating_sub(JOB_BYTES);
            self.room.count(bytes).map(|()| reply)
        });
        self.has_written |= effects != Effects::None;
        self.replies.push(result.map(Plan::Reply).map_err(Error::non_retryable));
        effects
    }
}

/// The error for a command that did not run, because an earlier write of its transaction failed.
fn skipped(failure: &NodeError) -> NodeError {
    NodeError::Undecided(format!(
        "not executed, because an earlier write of the transaction failed: {failure}"
    ))
}

impl Room {
    /// Counts `bytes` more toward the limit.
    fn count(&mut self, bytes: usize) -> Result<(), Error> {
        if self.bytes + bytes > self.bytes_max {
            let reason = format!("the transaction's replies exceed {} bytes (--max-memory)", self.bytes_max);
            return Err(Error::too_large(reason));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Counts and reserves `bytes` more. Never waits, because they are already allocated.
    fn reserve(&mut self, requester: &Requester, bytes: usize) -> Result<(), Error> {
        self.count(bytes)?;
        let fits = self.bytes <= SMALL_VALUE_BYTES
            || requester.tenant.responses.try_charge(&mut self.permit, self.bytes);
        if fits { Ok(()) } else { Err(NodeError::NeedsMemory(self.bytes).into()) }
    }
}
