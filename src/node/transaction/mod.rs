//! Coordinates a transaction across slots: locks its keys, runs its commands in a [`Workspace`],
//! and commits. The rules are in [`crate::replication::transaction`].
//!
//! Invariant: a transaction that lacks memory releases its locks before it waits for more, because
//! those that have the memory may be waiting for the locks.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `exec`, `eval` | a client's commands and scripts, and whether they stay in one slot |
//! | `driver`, `groups` | repeats the commands until they commit, alone or in a group |
//! | `script` | runs a script on the locked keys |
//! | `locks`, `commit`, `message` | the requests to the primaries |

mod commit;
mod driver;
mod eval;
mod exec;
mod groups;
mod locks;
pub(super) mod message;
mod script;

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use self::commit::Proposal;
pub(super) use self::commit::recover_orphans;
pub(crate) use self::eval::Eval;
pub(crate) use self::exec::{Client, Exec, Job, Keyless, Report, Watched};
pub(super) use self::groups::Groups;
pub(super) use self::locks::Locks;
use super::coordinator::Coordinator;
use super::deadline::Deadline;
use super::error::NodeError;
use super::memory::ReplyMemory;
use super::operation::Operation;
use super::share::Share;
use super::wave::Wave;
use crate::commands::{
    Abort, Access, Call, Program, Replies, Reply, ReplySize, StreamRead, Workspace,
};
use crate::link::BATCH_BYTES_MAX;
use crate::pubsub::Message;
use crate::replication::transaction::Verdict;
use crate::replication_driver::{Claim, Outcome, Refusal};
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES, block_in_place};
use crate::types::{Key, Scope, Slot};

/// A transaction up to this size is never refused for the memory of other transactions at a
/// primary.
const SMALL_BYTES: usize = 64 << 10;
/// The number of commands that run without a pause.
const CALLS_PER_TURN: usize = 256;
/// A command with more keys than this counts as expensive.
const CHEAP_KEYS_MAX: usize = 4096;
/// The limit on everything but values in one slot's intent, which must fit in a frame.
const INTENT_HEAD_BYTES_MAX: usize = 2 << 20;
/// A commit that times out is ambiguous, so one that begins late may overrun the deadline by this
/// much.
const COMMIT_TIME_MIN: Duration = Duration::from_millis(400);

/// A transaction across slots, with all of its attempts.
struct Transaction {
    /// The keys of the current attempt.
    workspace: Workspace,
    coordinator: Arc<Coordinator>,
    share: Arc<Share>,
    /// The limit on its keys, values and replies.
    bytes_max: usize,
    /// Whether it has several members. A script that would do something at once, which cannot be
    /// undone, then stops it with [`Stop::Alone`].
    is_group: bool,
    /// See [`Exec::may_write`].
    may_write: bool,
    /// `None` once the attempt has committed or aborted.
    locks: Option<Locks>,
    began_us: u64,
    deadline: Deadline,
    /// The time that the attempt's scripts have run.
    script_time: Duration,
    memory: MemoryPermit,
    /// The size of the transaction that the store knows of.
    noted_bytes: usize,
    /// The memory of the run's replies and messages.
    output_bytes: usize,
    /// The memory of a suspended script.
    heap_bytes: usize,
    /// The memory to reserve before the next attempt.
    wanted_bytes: usize,
    /// Whether the commands need the tenant's turn.
    is_expensive: bool,
    /// Whether an attempt has lost its locks.
    has_lost_locks: bool,
    /// Whether a flush of its own has deleted a key that it may have read. Another attempt would
    /// get other replies.
    is_irrevocable: bool,
    waited_for: Option<Key>,
}

/// Why an attempt has ended early.
#[derive(Debug)]
enum Stop {
    /// Nothing was written. Call [`Transaction::restart`].
    Restart,
    /// Nothing was written, and the members of the group must run alone.
    Alone,
    Failed(NodeError),
}

impl Transaction {
    /// Begins the transaction of one or more `members`, with the first of their deadlines.
    fn new(members: &[Exec]) -> Transaction {
        let exec = &members[0];
        let deadlines = members.iter().filter_map(|member| member.deadline);
        let deadline = deadlines.min_by_key(|deadline| deadline.at());
        let coordinator = exec.coordinator.clone();
        let executor = &coordinator.executor;
        let began_us = executor.scripts.clock().now_us();
        let bytes_max = executor.request_bytes_max();

        Transaction {
            workspace: empty_workspace(&coordinator, bytes_max),
            share: exec.share.clone(),
            bytes_max,
            is_group: members.len() > 1,
            may_write: exec.may_write,
            locks: Some(new_locks(&coordinator, began_us, exec.may_write)),
            began_us,
            deadline: deadline.unwrap_or(coordinator.timeouts.start_after(exec.waited)),
            script_time: Duration::ZERO,
            memory: MemoryPermit::default(),
            noted_bytes: 0,
            output_bytes: 0,
            heap_bytes: 0,
            wanted_bytes: 0,
            is_expensive: false,
            has_lost_locks: false,
            is_irrevocable: false,
            waited_for: None,
            coordinator,
        }
    }

    async fn check_serving(&self) -> Result<(), NodeError> {
        let membership = &self.coordinator.membership;
        Ok(membership.check_serving(self.deadline.at()).await?)
    }

    /// Releases the locks, and begins another attempt with the same priority.
    async fn restart(&mut self) -> Result<(), NodeError> {
        if self.is_irrevocable {
            return Err(NodeError::Overloaded(
                "transaction aborted after its flush, by a conflict or for lack of memory".into(),
            ));
        }

        self.coordinator.metrics.transaction_restarts.inc();
        self.locks = None;
        self.workspace = empty_workspace(&self.coordinator, self.bytes_max);
        self.script_time = Duration::ZERO;
        self.heap_bytes = 0;
        self.output_bytes = 0;

        if self.deadline.has_passed() {
            return Err(NodeError::Overloaded(
                "transaction timed out after conflicts with others (--request-timeout)".into(),
            ));
        }

        self.memory = MemoryPermit::default();
        let reserved = self.share.memory.grow(&mut self.memory, self.wanted_bytes);
        self.deadline.excluding(reserved).await?;

        tokio::task::yield_now().await;
        self.locks = Some(new_locks(&self.coordinator, self.began_us, self.may_write));
        Ok(())
    }

    /// Locks keys that the attempt has not locked yet, and begins a run of its commands at the
    /// present time.
    async fn begin_run(&mut self, claims: Vec<Claim>) -> Result<(), Stop> {
        self.output_bytes = 0;
        self.lock(claims).await?;
        let executor = &self.coordinator.executor;
        let mut context = executor.context(executor.clock.uptime_ms());
        context.seed = self.began_us;
        self.workspace
            .set_time(context, executor.scripts.clock().wall());
        Ok(())
    }

    /// Runs commands whose keys are locked, and appends their replies.
    async fn run(&mut self, calls: &[Call], replies: &mut Vec<Reply>) -> Result<(), Stop> {
        let alike = calls.chunk_by(|one, next| one.keys().len() == 1 && next.keys().len() == 1);
        for calls in Vec::from_iter(alike.flat_map(|calls| calls.chunks(CALLS_PER_TURN))) {
            let before = replies.len();
            match calls {
                [call] => replies.push(self.run_one(call).await?),
                _ => replies.extend(self.run_by_key(calls).await?),
            }
            self.count_output(ReplySize::of(&replies[before..]).memory_bytes())?;
            if before / CALLS_PER_TURN < replies.len() / CALLS_PER_TURN {
                self.deadline.progress();
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Notes that the transaction flushes `scopes`. That cannot be undone, so it avoids a restart
    /// from now on.
    fn note_flush(&mut self, scopes: &[Scope]) {
        self.is_irrevocable |= self.workspace.flush(scopes);
        self.is_expensive = true;
        // A flush revokes the tokens of all slots.
        self.has_lost_locks = true;
    }

    /// Reserves `bytes` more for the run's replies and messages.
    fn count_output(&mut self, bytes: usize) -> Result<(), Stop> {
        self.output_bytes += bytes;
        self.reserve()
    }

    /// Commits the run, and returns whether the write is degraded. `publish` runs before any key is
    /// unlocked.
    async fn commit(&mut self, publish: Option<BoxFuture<'static, ()>>) -> Result<bool, Stop> {
        let mut slots = Vec::from_iter(self.workspace.keys().map(|(key, _)| key.slot()));
        slots.sort_unstable();
        slots.dedup();
        if slots.is_empty() {
            futures_util::future::OptionFuture::from(publish).await;
            return Ok(false);
        }

        // While slots move, a large reader would lose some lock in every attempt. Preparing
        // outlasts that.
        let prepares = self.workspace.has_writes() || publish.is_some() || self.has_lost_locks;
        let accesses = prepares.then(|| self.workspace.accesses());
        if let Some(accesses) = &accesses {
            check_intents(accesses)?;
            self.make_room_for_commit(accesses);
        }

        let locks = self.locks.take().expect("an attempt should commit once");
        let at = self.deadline.at().max(Instant::now() + COMMIT_TIME_MIN);
        let proposal = Proposal {
            locks,
            slots,
            deadline: self.coordinator.timeouts.start().at_most(at),
            accesses,
            publish,
        };
        match proposal.commit(self.coordinator.clone()).await? {
            Verdict::Committed => Ok(self.count_if_degraded()),
            Verdict::Aborted => {
                self.has_lost_locks = true;
                Err(Stop::Restart)
            }
            Verdict::Prepared | Verdict::Unknown => Err(Stop::Failed(NodeError::ForwardFailed(
                "the transaction may have been applied, but a slot has lost its outcome in a failure".into(),
            ))),
        }
    }

    /// Returns the keys, the memory of the replies, and the last key for which the transaction has
    /// waited.
    fn finish(self) -> (Workspace, MemoryPermit, Option<Key>) {
        (self.workspace, self.memory, self.waited_for)
    }

    /// Publishes messages in order, and returns the number of receivers of each.
    fn publish(
        &self,
        messages: Vec<Message>,
    ) -> impl Future<Output = Vec<Result<usize, NodeError>>> + use<> {
        let coordinator = self.coordinator.clone();
        let share = self.share.clone();
        async move { share.publish(&coordinator, &messages).await }
    }

    async fn lock(&mut self, mut claims: Vec<Claim>) -> Result<(), Stop> {
        locks::merge(&mut claims);
        let mut chunks = locks::chunks(&claims).peekable();
        while let Some(claims) = chunks.next() {
            let locks = self
                .locks
                .as_mut()
                .expect("an attempt should lock before it commits");
            let acquired = locks
                .acquire(&self.coordinator, claims, &mut self.deadline)
                .await;
            self.waited_for = locks.waited_for.take().or(self.waited_for.take());
            self.workspace.load(acquired?);
            self.reserve()?;
            if chunks.peek().is_some() {
                self.deadline.progress();
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn run_one(&mut self, call: &Call) -> Result<Reply, Stop> {
        let omitted = call
            .read_keys()
            .iter()
            .filter(|key| self.workspace.is_omitted(key));
        let omitted = Vec::from_iter(omitted.cloned());
        if call.keys().len() == 1 || omitted.is_empty() {
            self.is_expensive |= call.keys().len() > CHEAP_KEYS_MAX;
            return self.run_alone(call).await;
        }

        if let Some(Ok(read)) = call.is_stream_read().then(|| StreamRead::new(call)) {
            let replies = self.run_by_key(&Vec::from_iter(read.parts())).await?;
            return Ok(StreamRead::join(replies.into_iter()).unwrap_or_else(Reply::Error));
        }

        if let Some(lookups) = self
            .compute(1, |workspace| Ok(workspace.lookups(call)))
            .await?
        {
            let replies = self.run_by_key(&lookups).await?;
            return self
                .compute(1, |workspace| {
                    workspace.run_with_lookups(call, &lookups, &replies)
                })
                .await;
        }

        let Some(steps) = self
            .workspace
            .as_move(call)
            .filter(|_| call.keys()[0] != call.keys()[1])
        else {
            self.fetch(omitted).await?;
            return self.run_alone(call).await;
        };

        let reply = self.run_alone(&steps.take).await?;
        if let Some(put) = steps.put(&reply) {
            self.run_alone(&put)
                .await?
                .into_result()
                .map_err(|error| NodeError::TooLarge(error.message.into()))?;
        }
        Ok(reply)
    }

    async fn run_alone(&mut self, call: &Call) -> Result<Reply, Stop> {
        Ok(self.run_by_key(std::slice::from_ref(call)).await?.remove(0))
    }

    /// Runs commands that each have one key, or need no omitted value. All dry runs share one round
    /// trip.
    async fn run_by_key(&mut self, calls: &[Call]) -> Result<Vec<Reply>, Stop> {
        let mut remote = BTreeMap::<&Key, Vec<usize>>::new();
        let mut replies = Vec::with_capacity(calls.len());
        let run_local = |workspace: &mut Workspace| {
            for (index, call) in calls.iter().enumerate() {
                let key = &call.keys()[0];
                let reply = if remote.contains_key(key) {
                    None
                } else {
                    workspace.run(call)?
                };
                if reply.is_none() {
                    remote.entry(key).or_default().push(index);
                }
                replies.push(reply.unwrap_or(Reply::Null));
            }
            Ok(())
        };
        self.compute(calls.len(), run_local).await?;

        if !remote.is_empty() {
            // Boxed to keep the common future small.
            Box::pin(self.dry_run(calls, remote, &mut replies)).await?;
        }
        Ok(replies)
    }

    /// Runs the `calls` that `remote` lists for each key, and fills in their `replies`.
    async fn dry_run(
        &mut self,
        calls: &[Call],
        remote: BTreeMap<&Key, Vec<usize>>,
        replies: &mut [Reply],
    ) -> Result<(), Stop> {
        let due = Vec::from_iter(
            remote
                .keys()
                .copied()
                .filter(|key| self.workspace.is_worth_fetching(key))
                .cloned(),
        );

        let own_calls =
            |indexes: &Vec<usize>| indexes.iter().map(|index| calls[*index].clone()).collect();
        let programs = remote
            .values()
            .map(|indexes| self.workspace.dry_run(own_calls(indexes)).into());
        let programs: Vec<Arc<Program>> = programs.collect();

        for ((program, indexes), mut own) in programs
            .iter()
            .zip(remote.values())
            .zip(self.read(&programs).await?)
        {
            self.workspace.finish_dry_run(program, &mut own);
            for (index, reply) in indexes.iter().zip(own) {
                replies[*index] = reply;
            }
        }

        self.fetch(due).await
    }

    /// Fetches the values of those `keys` that are omitted.
    async fn fetch(&mut self, mut keys: Vec<Key>) -> Result<(), Stop> {
        keys.retain(|key| self.workspace.is_omitted(key));
        keys.sort_unstable();
        keys.dedup();
        for keys in keys.chunks(CALLS_PER_TURN) {
            let programs =
                Vec::from_iter(keys.iter().map(|key| Arc::new(self.workspace.fetch(key))));
            let mut values = keys.iter().zip(Box::pin(self.read(&programs)).await?);
            self.compute(keys.len(), |workspace| {
                for (key, value) in &mut values {
                    workspace.finish_fetch(key, value)?;
                }
                Ok(())
            })
            .await?;
            self.reserve()?;
        }
        Ok(())
    }

    /// Sends dry runs to their primaries.
    async fn read(&mut self, programs: &[Arc<Program>]) -> Result<Vec<Replies>, Stop> {
        let held = mem::take(&mut self.memory);
        let mut memory = ReplyMemory::new(&self.share.memory, held, self.bytes_max);
        let operations = Vec::from_iter(programs.iter().cloned().map(Operation::Run));
        let mut wave = Wave::new(&self.coordinator, &self.share, &mut memory);
        let results = wave.run_all(&operations, &mut self.deadline).await;
        self.memory = memory.keep(self.bytes_max.max(self.wanted_bytes));

        // The reads may have waited for memory or for their turn.
        if results
            .iter()
            .flatten()
            .any(|done| done.memory_bytes() > SMALL_VALUE_BYTES)
        {
            self.deadline.progress();
        }

        let replies = results
            .into_iter()
            .map(|result| match result.map(|done| done.outcome) {
                Ok(Outcome::Ran { replies, tally, .. }) => {
                    self.workspace.tally().append(tally);
                    Ok(replies)
                }
                Ok(_) | Err(NodeError::PreconditionFailed(_)) => Err(Stop::Restart),
                Err(error) if error.may_be_applied() => {
                    Err(NodeError::Undecided(error.to_string()).into())
                }
                Err(error) => Err(error.into()),
            });
        replies.collect()
    }

    /// Runs that many `calls` at this node, within the allowance of a program.
    async fn compute<T>(
        &mut self,
        calls: usize,
        work: impl FnOnce(&mut Workspace) -> Result<T, Abort>,
    ) -> Result<T, Stop> {
        let throttle = &self.coordinator.executor.throttle;
        let run = |allowance| {
            let result = self.workspace.within(allowance, work);
            (result, self.workspace.work_bytes())
        };

        let result = if self.is_expensive {
            let turn = self.share.turn.take(self.deadline.at());
            let _turn = self.deadline.excluding(turn).await?;
            let result = block_in_place(|| throttle.expensive(|allowance| run(allowance).0));
            self.deadline.progress();
            result
        } else {
            throttle.cheap(calls, run)
        };

        if let Err(Refusal::NeedsTurn) = result {
            self.is_expensive = true;
            return Err(Stop::Restart);
        }
        Ok(result.map_err(NodeError::from)?)
    }

    /// Adjusts the reservation to the present size.
    fn reserve(&mut self) -> Result<(), Stop> {
        // A trial run may owe its size to an assumption. It ends at the limit by itself.
        if !self.workspace.is_trial() {
            self.workspace.check_size(self.output_bytes)?;
        }
        let is_long = self.is_long();
        if let Some(locks) = &mut self.locks {
            locks.is_large = self.workspace.bytes() > SMALL_BYTES;
            if is_long {
                locks.open.set_bulk();
            }
        }

        let bytes = self.workspace.bytes() + self.output_bytes + self.heap_bytes;
        let account = &self.share.memory;
        if bytes > SMALL_VALUE_BYTES
            && !account.try_charge(&mut self.memory, bytes)
            && !account.try_overdraw(&mut self.memory)
        {
            self.wanted_bytes = 2 * bytes;
            return Err(Stop::Restart);
        }
        self.memory = mem::take(&mut self.memory).shrink_to(bytes.max(self.wanted_bytes));

        let grown_bytes = bytes.saturating_sub(mem::replace(&mut self.noted_bytes, bytes));
        if bytes > SMALL_VALUE_BYTES {
            let now = self.coordinator.executor.clock.uptime_ms();
            let store = self.coordinator.replicas.store();
            store.note_growth(grown_bytes, now);
        }
        Ok(())
    }

    /// The frames, intents and records of a commit share its values, but copy all the rest.
    fn make_room_for_commit(&self, accesses: &[Access]) {
        let [_, value_bytes] = message::sizes(accesses);
        let copied_bytes = self.workspace.bytes().saturating_sub(value_bytes);
        let now = self.coordinator.executor.clock.uptime_ms();
        let store = self.coordinator.replicas.store();
        store.make_room(copied_bytes, now);
    }

    /// Whether the transaction has `--body-timeout`, and others wait that long for its locks.
    fn is_long(&self) -> bool {
        !self.is_group && self.workspace.is_bulk()
    }

    fn count_if_degraded(&self) -> bool {
        let Coordinator {
            replicas, metrics, ..
        } = &*self.coordinator;
        let is_degraded = |slot: Slot| {
            replicas
                .row(slot)
                .is_some_and(|row| replicas.is_degraded(slot, &row))
        };
        let is_degraded = self
            .workspace
            .keys()
            .any(|(key, is_written)| is_written && is_degraded(key.slot()));
        if is_degraded {
            metrics.degraded_writes.inc();
        }
        is_degraded
    }
}

impl From<NodeError> for Stop {
    fn from(error: NodeError) -> Stop {
        Stop::Failed(error)
    }
}

impl From<Abort> for Stop {
    fn from(abort: Abort) -> Stop {
        Stop::Failed(Refusal::from(abort).into())
    }
}

/// Begins the locks of an attempt; see [`Exec::may_write`].
fn new_locks(coordinator: &Coordinator, began_us: u64, may_write: bool) -> Locks {
    if may_write {
        Locks::new(coordinator, began_us, true)
    } else {
        Locks::new(coordinator, u64::MAX, false)
    }
}

fn empty_workspace(Coordinator { executor, .. }: &Coordinator, bytes_max: usize) -> Workspace {
    Workspace::new(
        executor.context(executor.clock.uptime_ms()),
        executor.clock.wall(),
        bytes_max,
    )
}

/// Checks that each slot's part of `accesses` fits in a frame. One value can be of any size that
/// its replicas accept.
fn check_intents(accesses: &[Access]) -> Result<(), NodeError> {
    for intent in accesses
        .chunk_by(|one, next| one.key.slot() == next.key.slot())
        .filter(|intent| intent.len() > 1)
    {
        let [head_bytes, value_bytes] = message::sizes(intent);
        if head_bytes > INTENT_HEAD_BYTES_MAX || value_bytes > BATCH_BYTES_MAX {
            return Err(NodeError::TooLarge(format!(
                "too much written in one slot: the fixed limits are {INTENT_HEAD_BYTES_MAX} bytes of keys and metadata, and {BATCH_BYTES_MAX} bytes of values"
            )));
        }
    }
    Ok(())
}
