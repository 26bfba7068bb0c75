//! Commands that run atomically: those of `MULTI`, a script, or one command on several slots. If
//! they stay in one slot, they are a program at its primary. Otherwise, a [`Driver`] runs them as a
//! transaction.
//!
//! Invariant: the commands can run any number of times, and only the last run has an effect. The
//! exceptions are flushes, the deletes of a bulk script, and the key of an oversized `SET`, which
//! is deleted although the rest is undone.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::driver::{Driver, Ending};
use super::eval::{Eval, Route};
use crate::commands::{Call, Error, Program, Replies, Reply, Tally, Uncommitted};
use crate::node::batch::Finished;
use crate::node::coordinator::Coordinator;
use crate::node::deadline::Deadline;
use crate::node::error::{Failure, NodeError};
use crate::node::memory::ReplyMemory;
use crate::node::operation::{Done, Operation};
use crate::node::order::Footprint;
use crate::node::share::Share;
use crate::node::wave::Wave;
use crate::pubsub::Message;
use crate::replication_driver::{Outcome, Refusal};
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::scripts::Reach;
use crate::types::{Condition, Database, Key, Scope, Version};

/// The memory that a command without keys may hold while it waits for its turn.
const ITEM_BYTES: usize = 4 << 10;

/// Commands that have been authorized. Their outcome has one reply for each. If a watched key has
/// changed, they fail with [`NodeError::PreconditionFailed`].
pub(crate) struct Exec {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) share: Arc<Share>,
    /// A client that may only read must not hold up writers. Its locks are not renewed, and it
    /// counts as the youngest transaction, so it overtakes no writer that waits.
    pub(super) may_write: bool,
    pub(super) watched: Watched,
    pub(super) items: Vec<Item>,
    /// The data commands of all items.
    pub(super) calls: Vec<Call>,
    /// The commands as a program, once they are known to start in one slot.
    program: Option<Operation>,
    /// The keys that the first trial run of its scripts has used.
    pub(super) likely: Vec<Key>,
    /// How long it has waited to be admitted.
    pub(in crate::node) waited: Duration,
    /// Set once it runs by itself. It covers the attempt in one slot, and all those across slots.
    pub(in crate::node) deadline: Option<Deadline>,
    /// The statistics of the scripts that have become [`Item::Ready`].
    pub(super) tally: Tally,
    /// The memory of the other items.
    bytes: usize,
    pub(super) memory: MemoryPermit,
}

/// The watched keys, each with its [`Outcome::Watched`].
pub(crate) type Watched = BTreeMap<Key, Version>;

pub(super) enum Item {
    /// Consecutive data commands.
    Calls(Range<usize>),
    Script(Eval),
    Publish(Box<Message>),
    /// A command on the whole keyspace. It is planned in each run, because it must see the earlier
    /// writes.
    Keyspace(Box<dyn Client>, Database, Vec<Bytes>),
    /// A command that does not use keys. It runs once. The lock only makes it `Sync`.
    Job(Mutex<Job>),
    Ready(Reply),
}

/// The work of a command that only its protocol knows.
pub(crate) type Job = BoxFuture<'static, Result<Reply, Error>>;

/// The sender of an [`Exec`], whose protocol has the commands without keys.
pub(crate) trait Client: Send + Sync {
    /// Plans a command as if the client had sent it after the `uncommitted` writes.
    ///
    /// # Errors
    /// The reply to an invalid command.
    fn plan(
        &self,
        database: Database,
        uncommitted: Uncommitted,
        command: &[Bytes],
    ) -> Result<Keyless, Error>;

    /// Checks that a script's message is within the limits.
    ///
    /// # Errors
    /// [`NodeError::TooLarge`].
    fn check_message(&self, message: Message) -> Result<Message, NodeError>;
}

/// What a command without keys does.
pub(crate) enum Keyless {
    /// Deletes the keys in these scopes.
    Flush(Vec<Scope>, BoxFuture<'static, Result<(), NodeError>>),
    /// Changes no key.
    Read(Job),
}

/// What an [`Exec`] leaves apart from its replies.
#[derive(Default)]
pub(crate) struct Report {
    /// The keys of a transaction.
    pub(crate) keys: Vec<Key>,
    /// The last key for which it has waited.
    pub(crate) waited_for: Option<Key>,
    /// Its largest key, if that is large.
    pub(crate) largest: Option<Key>,
    /// The memory of the replies: its own, and that of its group.
    pub(super) memory: (MemoryPermit, Option<Arc<MemoryPermit>>),
}

impl Exec {
    pub(in crate::node) fn new(
        coordinator: Arc<Coordinator>,
        share: Arc<Share>,
        may_write: bool,
    ) -> Exec {
        Exec {
            coordinator,
            share,
            may_write,
            watched: Watched::new(),
            items: Vec::new(),
            calls: Vec::new(),
            program: None,
            likely: Vec::new(),
            waited: Duration::ZERO,
            deadline: None,
            tally: Tally::default(),
            bytes: 0,
            memory: MemoryPermit::default(),
        }
    }

    /// Makes the commands depend on keys.
    pub(crate) fn watch(&mut self, watched: Watched) {
        self.watched = watched;
    }

    /// Adds a data command.
    pub(crate) fn push_call(&mut self, call: Call) {
        let index = self.calls.len();
        match self.items.last_mut() {
            Some(Item::Calls(range)) => range.end += 1,
            _ => self.items.push(Item::Calls(index..index + 1)),
        }
        self.calls.push(call);
    }

    /// Adds a message, which is published after the commit.
    pub(crate) fn push_message(&mut self, message: Box<Message>) {
        self.items.push(Item::Publish(message));
    }

    /// Adds a script. Like the following methods, it fails if there is no memory for the command.
    pub(crate) fn push_script(&mut self, eval: Eval) -> Result<(), NodeError> {
        self.push(Item::Script(eval), ITEM_BYTES)
    }

    /// Adds a command on the whole keyspace.
    pub(crate) fn push_keyspace(
        &mut self,
        client: Box<dyn Client>,
        database: Database,
        command: Vec<Bytes>,
    ) -> Result<(), NodeError> {
        self.push(Item::Keyspace(client, database, command), ITEM_BYTES)
    }

    /// Adds a command that uses no key.
    pub(crate) fn push_job(&mut self, job: Job) -> Result<(), NodeError> {
        self.push(Item::Job(job.into()), ITEM_BYTES)
    }

    /// Adds a command whose reply is known.
    pub(crate) fn push_reply(&mut self, reply: Reply) -> Result<(), NodeError> {
        let bytes = reply.size().memory_bytes();
        self.push(Item::Ready(reply), bytes)
    }

    /// The number of keys that the commands name. A script counts as one.
    pub(in crate::node) fn key_count(&self) -> usize {
        let keys: usize = self.calls.iter().map(|call| call.keys().len()).sum();
        keys + self.scripts().count()
    }

    /// The keys of the commands that only read, and the `KEYS` of the scripts.
    pub(in crate::node) fn tracked_keys(&self) -> Vec<Key> {
        let reads = self
            .calls
            .iter()
            .filter(|call| call.written_keys().is_empty());
        let mut keys = Vec::from_iter(reads.flat_map(Call::keys).cloned());
        for Eval { invocation, .. } in self.scripts() {
            let names = invocation.keys.iter();
            keys.extend(names.filter_map(|name| invocation.database.key(&name.0).ok()));
        }
        keys
    }

    pub(in crate::node) fn program(&self) -> Option<&Operation> {
        self.program.as_ref()
    }

    /// Looks up the scripts, and returns what the order of the commands depends on.
    pub(in crate::node) fn footprint(&mut self) -> Footprint<'_> {
        for item in &mut self.items {
            if let Item::Script(eval) = item {
                eval.find_cached(&self.coordinator);
            }
        }
        if self.program.is_none() {
            self.program = self.to_program(Eval::declared_call);
        }

        // Only by itself does a script without keys learn who has received its messages.
        let is_known = |eval: &Eval| {
            matches!(eval.reach, Reach::DeclaredSlot | Reach::Cluster)
                && !eval.invocation.keys.is_empty()
        };
        match &self.program {
            _ if !self.may_join_group() || !self.scripts().all(is_known) => Footprint::Barrier,
            Some(program) => Footprint::One(program),
            None => Footprint::Transaction,
        }
    }

    /// Runs the commands by themselves.
    pub(in crate::node) async fn run(mut self: Box<Self>) -> Finished {
        if self.program.is_some() {
            if let Some(finished) = self.run_program().await {
                if finished.results[0].is_ok() {
                    self.note_reach(Reach::DeclaredSlot);
                }
                return finished;
            }
            self.note_reach(Reach::Varying);
        }

        if self.scripts().next().is_some() {
            match Box::pin(self.run_where_scripts_start()).await {
                Ok(Some(finished)) => return finished,
                Ok(None) => {}
                Err(error) => return Finished::of(Err(error), Report::default()),
            }
        }
        Box::pin(self.run_across_slots()).await
    }

    /// Runs several `members` in order, as one transaction. Returns nothing if each must run alone,
    /// because the error of one would fail the others.
    pub(in crate::node) async fn run_group(members: &mut [Exec]) -> Vec<Finished> {
        match Driver::new(members, false).run(members).await {
            Ending::Finished(finished) => finished,
            Ending::Busy(_) | Ending::Alone => Vec::new(),
        }
    }

    /// Makes the result of the program that of the commands. `memory` covers its replies.
    pub(in crate::node) fn finish_program(
        &mut self,
        mut result: Result<Done, NodeError>,
        memory: MemoryPermit,
    ) -> Finished {
        if let Ok(Done {
            outcome: Outcome::Ran { replies, tally, .. },
            ..
        }) = &mut result
            && replies.len() < self.command_count()
        {
            *replies = self.with_ready_replies(mem::take(replies));
            tally.append(mem::take(&mut self.tally));
        }

        self.memory.merge(memory);
        let is_reserved = self.memory.bytes() > 0 || self.memory.is_unbounded();
        Finished {
            operations: self.program.take().into_iter().collect(),
            results: [result].into(),
            report: is_reserved.then(|| Box::new(self.report())),
            elapsed: Duration::ZERO,
        }
    }

    pub(super) fn command_count(&self) -> usize {
        let count = |item: &Item| match item {
            Item::Calls(range) => range.len(),
            _ => 1,
        };
        self.items.iter().map(count).sum()
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = &Eval> {
        self.items.iter().filter_map(|item| match item {
            Item::Script(eval) => Some(eval),
            _ => None,
        })
    }

    /// Takes the memory of the items.
    pub(super) fn report(&mut self) -> Report {
        Report {
            memory: (mem::take(&mut self.memory), None),
            ..Report::default()
        }
    }

    fn push(&mut self, item: Item, bytes: usize) -> Result<(), NodeError> {
        self.items.push(item);
        self.reserve(bytes)
    }

    /// Never waits, because the memory is already allocated.
    fn reserve(&mut self, bytes: usize) -> Result<(), NodeError> {
        let bytes_max = self.coordinator.executor.request_bytes_max();
        self.bytes += bytes;
        if self.bytes > bytes_max {
            return Err(NodeError::TooLarge(format!(
                "the transaction's replies exceed {bytes_max} bytes (--max-body-memory)"
            )));
        }
        if self.bytes > SMALL_VALUE_BYTES
            && !self.share.memory.try_charge(&mut self.memory, self.bytes)
        {
            return Err(NodeError::no_memory(self.bytes));
        }
        Ok(())
    }

    /// Whether the commands neither depend on earlier ones, nor do anything before their commit.
    fn may_join_group(&self) -> bool {
        let acts_at_once = |item: &Item| matches!(item, Item::Keyspace(..) | Item::Job(_));
        self.watched.is_empty() && !self.items.iter().any(acts_at_once)
    }

    /// Whether the commands can be a program, if their scripts stay in its slot.
    fn may_be_program(&self) -> bool {
        let is_simple =
            |item: &Item| matches!(item, Item::Calls(_) | Item::Script(_) | Item::Ready(_));
        let keys = self.calls.iter().flat_map(Call::keys);
        let mut slots = keys.chain(self.watched.keys()).map(Key::slot);
        let first = slots.next();
        self.items.iter().all(is_simple) && slots.all(|slot| Some(slot) == first)
    }

    /// Returns the commands as a program, if all start in one slot. `call_of` returns where a
    /// script starts.
    fn to_program(&self, mut call_of: impl FnMut(&Eval) -> Option<Call>) -> Option<Operation> {
        if !self.may_be_program() {
            return None;
        }

        let mut calls = SmallVec::<Call, 1>::new();
        for item in &self.items {
            match item {
                Item::Calls(range) => calls.extend(self.calls[range.clone()].iter().cloned()),
                Item::Script(eval) => calls.push(call_of(eval)?),
                _ => {}
            }
        }

        let wall = self.coordinator.executor.clock.wall();
        let mut program = Program::of(calls, wall).ok()?;
        for (key, version) in &self.watched {
            if key.slot() != program.slot() {
                return None;
            }
            program.watch(key.clone(), Condition::Versions(vec![*version]));
        }
        Some(program.into())
    }

    /// Returns `None` if a script has left its slot. The program has then written nothing.
    async fn run_program(&mut self) -> Option<Finished> {
        let bytes_max = self.coordinator.executor.read_bytes_max;
        let mut memory = ReplyMemory::new(&self.share.memory, MemoryPermit::default(), bytes_max);
        let mut wave = Wave::new(&self.coordinator, &self.share, &mut memory);
        let deadline = self
            .deadline
            .get_or_insert(self.coordinator.timeouts.start_after(self.waited));
        let result = wave.run_one(self.program.as_ref()?, deadline).await;
        if let Err(Failure::Refused(Refusal::CrossSlot)) = result {
            return None;
        }

        let memory = memory.keep(result.as_ref().map_or(0, Done::memory_bytes));
        Some(self.finish_program(result.map_err(NodeError::from), memory))
    }

    /// Runs each script up to its first command, and then all commands in that slot. Returns `None`
    /// if they need a transaction. Caches the new scripts in any case.
    async fn run_where_scripts_start(&mut self) -> Result<Option<Finished>, NodeError> {
        let mut may_be_program = self.may_be_program();
        let mut starts = Vec::new();

        for index in 0..self.items.len() {
            let Item::Script(eval) = &mut self.items[index] else {
                continue;
            };
            eval.find_cached(&self.coordinator);
            may_be_program &= eval.reach != Reach::Cluster;
            // An earlier command of the transaction may still load a missing script.
            if !may_be_program && !eval.is_new() {
                continue;
            }

            match eval.route(&self.coordinator, &self.share).await? {
                Route::Slot(call) => starts.push(call),
                Route::Transaction => may_be_program = false,
                Route::Done(reply, tally) => {
                    // A larger reply has its own reservation.
                    self.reserve(reply.size().memory_bytes().min(SMALL_VALUE_BYTES))?;
                    self.items[index] = Item::Ready(reply);
                    self.tally.append(tally);
                }
            }
        }
        if !may_be_program {
            return Ok(None);
        }

        if starts.is_empty() && self.calls.is_empty() && self.watched.is_empty() {
            self.program = None;
            let done = Done::of(&self.coordinator.id, Replies::new());
            return Ok(Some(self.finish_program(Ok(done), MemoryPermit::default())));
        }
        let mut starts = starts.into_iter();
        self.program = self.to_program(|_| starts.next());
        Ok(self.run_program().await)
    }

    async fn run_across_slots(mut self: Box<Self>) -> Finished {
        self.coordinator.metrics.transactions.inc();
        self.deadline
            .get_or_insert(self.coordinator.timeouts.start_after(self.waited));
        let mut may_join = self.may_join_group();
        loop {
            let alone = std::slice::from_mut(&mut *self);
            let key = match Driver::new(alone, mem::take(&mut may_join))
                .run(alone)
                .await
            {
                Ending::Finished(mut finished) => return finished.remove(0),
                Ending::Busy(key) => key,
                Ending::Alone => unreachable!("a group should have several members"),
            };

            self.coordinator.metrics.lock_waits.inc();
            match self.share.groups.clone().join(&key, self).await {
                Ok(mut finished) => {
                    finished.report.get_or_insert_default().waited_for = Some(key);
                    return finished;
                }
                Err(exec) => self = exec,
            }
        }
    }

    fn note_reach(&self, reach: Reach) {
        for eval in self.scripts() {
            eval.note_reach(&self.coordinator, reach);
        }
    }

    /// Returns the replies of the program, with those that were known before between them.
    fn with_ready_replies(&mut self, ran: Replies) -> Replies {
        let mut ran = ran.into_iter();
        let mut replies = Replies::new();
        for item in &mut self.items {
            match item {
                Item::Ready(reply) => replies.push(mem::replace(reply, Reply::Null)),
                Item::Calls(range) => replies.extend(ran.by_ref().take(range.len())),
                _ => replies.extend(ran.next()),
            }
        }
        replies
    }
}

impl Finished {
    pub(super) fn of(result: Result<Done, NodeError>, report: Report) -> Finished {
        Finished {
            operations: SmallVec::new(),
            results: [result].into(),
            report: Some(Box::new(report)),
            elapsed: Duration::ZERO,
        }
    }
}
