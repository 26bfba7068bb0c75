//! Runs the commands that a client has sent together, in their [`order`].
//!
//! A wave starts when the previous one has its results, including errors. A *refusal* ends the
//! waves of a pipeline: the commands lack memory, are too large together, or have left their slot.
//! They have then written nothing, and the rest run in turn, as the client takes the replies.
//!
//! Invariant: each command gets the replies that it would get if it ran alone.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use std::{mem, slice};

use smallvec::SmallVec;

use super::coordinator::Coordinator;
use super::deadline::Deadline;
use super::error::{Failure, NodeError};
use super::memory::ReplyMemory;
use super::operation::{Done, Operation};
use super::order::{Footprint, Place, Rule, Stage, count_steps, order};
use super::share::Share;
use super::transaction::{Exec, Report};
use super::wave::{Task, Wave};
use crate::commands::Reply;
use crate::pubsub::Message;
use crate::replication_driver::{Outcome, Refusal};
use crate::runtime::{MemoryPermit, Now, run_to_completion};
use crate::types::{Key, Slot};

/// The number of commands, and of keys, from which a pipeline continues in another batch.
pub const PIPELINE_MAX: usize = 256;

/// What one command does.
pub(crate) enum Action {
    /// One operation in one slot.
    One(Operation),
    /// Reads of at most [`BATCH_OPERATIONS_MAX`](super::BATCH_OPERATIONS_MAX) keys, which together
    /// see each transaction whole.
    Read(Vec<Operation>),
    /// Any number of operations, which are neither ordered nor isolated.
    Each(Vec<Operation>),
    /// Commands that run atomically.
    Exec(Box<Exec>),
    /// A message. Its reply is the number of receivers.
    Publish(Box<Message>),
}

/// Which commands of a batch take effect in the order sent, apart from those on one key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Order {
    /// All, if there are at most this many steps. Otherwise, their classes decide.
    Pipeline(usize),
    /// None. All replies are sent at the end, so nothing is gained by running commands in turn.
    ByKey,
}

/// A command that has run.
#[derive(Default)]
pub(crate) struct Finished {
    /// Empty for a message or a transaction across slots.
    pub(crate) operations: SmallVec<Operation, 1>,
    /// One for each operation, or just one if there is none.
    pub(crate) results: SmallVec<Result<Done, NodeError>, 1>,
    /// Must be kept until the reply is sent.
    pub(crate) report: Option<Box<Report>>,
    /// How long it has taken, without its wait for other commands of the batch. If it shares an
    /// expensive program with others, the slowest of them has all of the time.
    pub(crate) elapsed: Duration,
}

/// The commands of a batch whose results have not been taken yet.
pub(crate) struct Batch<'a> {
    coordinator: &'a Arc<Coordinator>,
    share: &'a Arc<Share>,
    rule: Rule,
    commands: VecDeque<State>,
    /// How many of the commands follow a refusal.
    in_turn: usize,
    memory: ReplyMemory<'a>,
}

#[allow(
    clippy::large_enum_variant,
    reason = "every command becomes the large one"
)]
enum State {
    Waiting(Action),
    Finished(Finished),
}

/// The results that the waves have brought for one command.
struct Partial {
    results: SmallVec<Option<Result<Done, NodeError>>, 1>,
    report: Option<Box<Report>>,
    elapsed: Duration,
}

/// The waves of one [`Stage`].
struct Waves<'a, 'm> {
    wave: Wave<'a, 'm>,
    coordinator: &'a Arc<Coordinator>,
    share: &'a Arc<Share>,
    commands: &'a [State],
    partials: SmallVec<Partial, 1>,
    /// The keys on which an operation has timed out. Each later one would wait as long again.
    unavailable: BTreeMap<Key, NodeError>,
    /// The wait for admission, which counts toward the timeout of the first wave.
    waited: Duration,
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        coordinator: &'a Arc<Coordinator>,
        share: &'a Arc<Share>,
        order: Order,
        actions: impl IntoIterator<Item = Action>,
    ) -> Batch<'a> {
        let commands: VecDeque<_> = actions.into_iter().map(State::Waiting).collect();
        let steps = || {
            count_steps(commands.iter().map(|command| match command {
                State::Waiting(Action::One(operation)) => Some(operation),
                _ => None,
            }))
        };
        let rule = match order {
            Order::Pipeline(most) if commands.len() <= most || steps() <= most => Rule::InTurn,
            Order::Pipeline(_) => Rule::ByClass,
            Order::ByKey => Rule::ByKey,
        };

        let bytes_max = coordinator.executor.read_bytes_max;
        Batch {
            coordinator,
            share,
            rule,
            commands,
            in_turn: 0,
            memory: ReplyMemory::new(&share.memory, MemoryPermit::default(), bytes_max),
        }
    }

    /// Takes the next command, if it has run. In a pipeline, the memory of its reply is reserved
    /// until the next `advance`.
    pub(crate) fn pop(&mut self) -> Option<Finished> {
        let State::Finished(finished) = self.commands.front_mut()? else {
            return None;
        };
        let finished = mem::take(finished);
        self.commands.pop_front();
        self.in_turn = self.in_turn.saturating_sub(1);
        Some(finished)
    }

    /// Runs some commands, after `pop` has returned `None`. The next one may need a second call.
    /// They have `waited` that long to be admitted.
    pub(crate) async fn advance(&mut self, waited: Duration) {
        if self.rule != Rule::ByKey {
            let unsent = self.commands.iter().map(State::reply_bytes).sum();
            self.memory.restart(unsent);
        }

        let (count_max, rule) = match self.in_turn {
            0 => (usize::MAX, self.rule),
            _ => (1, Rule::InTurn),
        };
        let commands = self.commands.iter_mut().take(count_max);
        let stage = order(commands.map(State::footprint), rule);

        let starts_with_exec = matches!(self.commands[0], State::Waiting(Action::Exec(_)));
        // Boxed to keep the future of the waves small.
        match stage {
            Stage::Barrier | Stage::Group(1) => Box::pin(self.run_alone(waited)).await,
            Stage::Waves(1, _) if starts_with_exec => Box::pin(self.run_alone(waited)).await,
            Stage::Group(count) => Box::pin(self.run_group(count, waited)).await,
            Stage::Waves(count, places) => self.run_waves(count, &places, waited).await,
        }
    }

    /// Ends the next command, which has not run, with an error.
    pub(crate) fn fail_next(&mut self, error: NodeError) {
        let action = self.commands[0].take_action();
        let partial = Partial {
            results: std::iter::repeat_n(Some(Err(error)), action.operations().len().max(1))
                .collect(),
            report: None,
            elapsed: Duration::ZERO,
        };
        self.commands[0] = State::Finished(action.finish(partial));
    }

    /// Returns the reservation for the replies.
    pub(crate) fn into_memory(self) -> ReplyMemory<'a> {
        self.memory
    }

    async fn run_alone(&mut self, waited: Duration) {
        let started = self.now();
        let mut finished = match self.commands[0].take_action() {
            Action::Exec(mut exec) => {
                exec.waited = waited;
                run_to_completion(exec.run()).await
            }
            Action::Each(operations) => self.run_each(operations, waited).await,
            _ => unreachable!("any other command should run in a wave"),
        };
        finished.elapsed = self.now().since(started);
        self.commands[0] = State::Finished(finished);
    }

    fn now(&self) -> Now {
        self.coordinator.executor.clock.now()
    }

    async fn run_each(&mut self, operations: Vec<Operation>, mut waited: Duration) -> Finished {
        let mut results = SmallVec::with_capacity(operations.len());
        let mut wave = Wave::new(self.coordinator, self.share, &mut self.memory);
        for chunk in operations.chunks(PIPELINE_MAX) {
            let mut deadline = self
                .coordinator
                .timeouts
                .start_after(mem::take(&mut waited));
            results.extend(wave.run_all(chunk, &mut deadline).await);
        }
        Finished {
            operations: operations.into(),
            results,
            ..Finished::default()
        }
    }

    async fn run_group(&mut self, count: usize, waited: Duration) {
        let mut members = Vec::with_capacity(count);
        for command in self.commands.range_mut(..count) {
            let Action::Exec(mut exec) = command.take_action() else {
                unreachable!("a group should consist of transactions");
            };
            exec.waited = waited;
            members.push(*exec);
        }

        let group = async move { (Exec::run_group(&mut members).await, members) };
        let started = self.now();
        let (finished, members) = run_to_completion(group).await;
        let elapsed = self.now().since(started);
        let transactions = &self.coordinator.metrics.transactions;
        transactions.inc_by(finished.len() as u64);
        if finished.is_empty() {
            self.in_turn = count;
        }

        let mut finished = finished.into_iter();
        for (command, exec) in self.commands.iter_mut().zip(members) {
            *command = match finished.next() {
                Some(finished) => State::Finished(Finished {
                    elapsed,
                    ..finished
                }),
                None => State::Waiting(Action::Exec(Box::new(exec))),
            };
        }
    }

    async fn run_waves(&mut self, count: usize, places: &[Place], waited: Duration) {
        let commands = &mut self.commands.make_contiguous()[..count];
        let mut waves = Waves {
            wave: Wave {
                may_wait: count == 1 || self.rule == Rule::ByKey,
                ..Wave::new(self.coordinator, self.share, &mut self.memory)
            },
            coordinator: self.coordinator,
            share: self.share,
            partials: commands.iter().map(Partial::new).collect(),
            commands,
            unavailable: BTreeMap::new(),
            waited,
        };
        if !waves.run(places).await {
            self.in_turn = count;
        }

        let partials = waves.partials;
        for (command, partial) in commands.iter_mut().zip(partials) {
            if partial.results.iter().all(Option::is_some) {
                *command = State::Finished(command.take_action().finish(partial));
            }
        }
    }
}

impl<'a> Waves<'a, '_> {
    /// Returns `false` after a refusal.
    async fn run(&mut self, places: &[Place]) -> bool {
        for places in places.chunk_by(|one, next| one.wave == next.wave) {
            if !self.run_wave(places).await {
                return false;
            }
        }

        let is_message = |command: &State| matches!(command, State::Waiting(Action::Publish(_)));
        if self.commands.iter().any(is_message) {
            Box::pin(self.publish()).await;
        }
        true
    }

    async fn run_wave(&mut self, places: &[Place]) -> bool {
        let programs = || places.chunk_by(|_, next| next.joins_previous);
        let mut tasks = SmallVec::<_, 1>::with_capacity(places.len());
        let mut started = None;
        for members in programs() {
            let is_part = |place| matches!(self.action(place), Action::Read(_));
            let is_part = members.iter().any(is_part);
            let now = || self.coordinator.executor.clock.now();
            let part_since = is_part.then(|| *started.get_or_insert_with(now));
            tasks.push(match self.earlier_error(members) {
                Some(error) => Task::failed(self.operation(&members[0]), error),
                None => Task::new(self.merge(members), part_since),
            });
        }
        let waited = mem::take(&mut self.waited);
        let mut deadline = self.coordinator.timeouts.start_after(waited);
        self.wave.run(&mut tasks, &mut deadline).await;

        let may_refuse = !self.wave.may_wait;
        let is_refusal = |task: &Task<'_>, members| may_refuse && is_refusal(task, members);
        let is_refused = programs()
            .zip(&tasks)
            .any(|(members, task)| is_refusal(task, members));

        let (mut is_torn, mut is_complete) = (false, !is_refused);
        for (members, task) in programs().zip(tasks) {
            // Values that are not kept need no memory while the other commands wait for theirs.
            let is_read = || !task.operation().is_write() && task.failure().is_none();
            match task.failure() {
                _ if is_refused && (is_read() || is_refusal(&task, members)) => {}
                Some(Failure::Torn) => is_torn = true,
                _ => {
                    let elapsed = task.elapsed;
                    is_complete &= self.distribute(members, task.into_result());
                    self.note_time(members, elapsed);
                }
            }
        }
        if is_complete && !is_torn {
            return true;
        }

        let open = self.reopen(places);
        is_complete && Box::pin(self.repeat(open, deadline)).await
    }

    /// Returns a place of each repeatable read that lacks a result, in order. A later one in the
    /// same slot loses its results, which could otherwise be older.
    fn reopen(&mut self, places: &[Place]) -> Vec<Place> {
        let mut reads = Vec::from_iter(places.iter().filter(|place| place.is_repeatable));
        reads.sort_by_key(|place| place.command);

        let (mut open, mut open_slots) = (Vec::new(), BTreeSet::new());
        for parts in reads.chunk_by(|one, next| one.command == next.command) {
            let slots = Vec::from_iter(parts.iter().map(|part| self.operation(part).slot()));
            let results = &mut self.partials[parts[0].command].results;
            if results.iter().any(Option::is_none)
                || slots.iter().any(|slot| open_slots.contains(slot))
            {
                results.fill(None);
                open_slots.extend(slots);
                open.push(*parts[0]);
            }
        }
        open
    }

    /// Runs the reads at these `places` again, in turn, the first one until the `deadline` of its
    /// wave. Returns `false` after a refusal.
    async fn repeat(&mut self, places: Vec<Place>, mut deadline: Deadline) -> bool {
        for place in places {
            if let Action::Read(_) = self.action(&place) {
                self.read_in_transaction(place.command, deadline).await;
            } else if !self.run_wave(&[place]).await {
                return false;
            }
            deadline = self.coordinator.timeouts.start();
        }
        true
    }

    /// Returns the operation that does the work of `members`.
    fn merge(&self, members: &[Place]) -> Cow<'a, Operation> {
        let first = self.operation(&members[0]);
        let others = || members[1..].iter().map(|place| self.operation(place));
        if others().all(|other| matches!(other, Operation::Get(_)) && other == first) {
            return Cow::Borrowed(first);
        }

        let wall = self.coordinator.executor.clock.wall();
        let mut program = first.to_program(wall);
        for other in others() {
            program.append(other.to_program(wall));
        }
        Cow::Owned(program.into())
    }

    /// Gives each of `members` its part of the result of their [merged](Waves::merge) operation.
    /// Returns `false` if some must run again, because the replies are too large together.
    fn distribute(&mut self, members: &[Place], result: Result<Done, Failure>) -> bool {
        if let Err(Failure::Permanent(error)) = &result
            && !matches!(error, NodeError::TooLarge(_))
        {
            for place in members {
                let key = self.operation(place).key().clone();
                self.unavailable.insert(key, error.clone());
            }
        }

        let mut result = result.map_err(NodeError::from);
        match &mut result {
            Ok(done) if matches!(done.outcome, Outcome::Ran { .. }) => {
                for place in members[1..].iter().rev() {
                    let own = done.split_off(self.operation(place).reply_count());
                    self.set(place, Ok(own));
                }
            }
            Ok(done) => {
                for place in &members[1..] {
                    let counted = self.wave.memory.add_copy(done.memory_bytes());
                    if counted.is_err() && !self.wave.may_wait {
                        self.set(&members[0], result);
                        return false;
                    }
                    self.set(place, counted.map(|()| done.clone()));
                }
            }
            Err(error) => {
                for place in &members[1..] {
                    self.set(place, Err(error.clone()));
                }
            }
        }
        self.set(&members[0], result);
        true
    }

    /// Notes that the operation of `members` has taken `elapsed`.
    fn note_time(&mut self, members: &[Place], elapsed: Duration) {
        let has_slowest_call = |place: &&Place| {
            let result = &self.partials[place.command].results[place.part];
            matches!(result, Some(Ok(done)) if done.slowest_call().is_some())
        };
        let slowest = members.iter().find(has_slowest_call);
        for place in slowest.map_or(members, slice::from_ref) {
            let own = &mut self.partials[place.command].elapsed;
            *own = elapsed.max(*own);
        }
    }

    /// Repeats the reads of a command under locks.
    async fn read_in_transaction(&mut self, command: usize, deadline: Deadline) {
        let State::Waiting(Action::Read(operations)) = &self.commands[command] else {
            unreachable!("only a read of several keys can be torn");
        };
        let wall = self.coordinator.executor.clock.wall();
        // It holds its locks only briefly, so it may have the priority of a writer.
        let mut exec = Exec::new(self.coordinator.clone(), self.share.clone(), true);
        exec.deadline = Some(deadline);
        for operation in operations {
            exec.push_call(operation.to_program(wall).calls()[0].clone());
        }

        let partial = &mut self.partials[command];
        let clock = &self.coordinator.executor.clock;
        let started = clock.now();
        let mut finished = run_to_completion(Box::new(exec).run()).await;
        partial.elapsed += clock.now().since(started);
        partial.report = finished.report;
        if let Some(report) = &mut partial.report {
            // The operations have them.
            report.keys.clear();
        }

        let mut result = finished.results.remove(0);
        for own in partial.results[1..].iter_mut().rev() {
            let last = result.as_mut().map(|done| done.split_off(1));
            *own = Some(last.map_err(|error| error.clone()));
        }
        partial.results[0] = Some(result);
    }

    async fn publish(&mut self) {
        let mut messages = Vec::new();
        let mut partials = Vec::new();
        for (command, partial) in self.commands.iter().zip(&mut self.partials) {
            if let State::Waiting(Action::Publish(message)) = command {
                messages.push(Message::clone(message));
                partials.push(partial);
            }
        }

        let clock = &self.coordinator.executor.clock;
        let started = clock.now();
        let results = self.share.publish(self.coordinator, &messages).await;
        let elapsed = clock.now().since(started);

        let done = |count| Done::of(&self.coordinator.id, SmallVec::from([Reply::count(count)]));
        for (partial, result) in partials.into_iter().zip(results) {
            partial.results[0] = Some(result.map(done));
            partial.elapsed = elapsed;
        }
    }

    fn earlier_error(&self, members: &[Place]) -> Option<NodeError> {
        let error = self.unavailable.get(self.operation(&members[0]).key())?;
        Some(if error.may_be_applied() {
            NodeError::Undecided(format!("an earlier command on the key has failed: {error}"))
        } else {
            error.clone()
        })
    }

    fn action(&self, place: &Place) -> &'a Action {
        match &self.commands[place.command] {
            State::Waiting(action) => action,
            State::Finished(_) => unreachable!("a stage should have no finished command"),
        }
    }

    fn operation(&self, place: &Place) -> &'a Operation {
        &self.action(place).operations()[place.part]
    }

    fn set(&mut self, place: &Place, result: Result<Done, NodeError>) {
        self.partials[place.command].results[place.part] = Some(result);
    }
}

/// Returns whether the commands of a task might succeed if each ran alone.
fn is_refusal(task: &Task<'_>, members: &[Place]) -> bool {
    use Refusal::{CrossSlot, NeedsMemory, OutOfMemory, Overloaded, Preempted, TooLarge};
    match task.failure() {
        Some(Failure::Refused(NeedsMemory(_) | CrossSlot)) => true,
        // Reads share the limit of their frame.
        Some(Failure::Refused(TooLarge(_)) | Failure::Permanent(NodeError::TooLarge(_))) => {
            members.len() > 1 || !task.operation().is_write()
        }
        Some(Failure::Refused(OutOfMemory | Overloaded | Preempted)) => members.len() > 1,
        _ => false,
    }
}

impl Action {
    /// The number of keys that the command names.
    pub(crate) fn key_count(&self) -> usize {
        match self {
            Action::Exec(exec) => exec.key_count(),
            other => other.operations().len(),
        }
    }

    /// Whether the command can have no effect but its reply.
    pub(crate) fn is_read(&self) -> bool {
        !matches!(self, Action::Exec(_) | Action::Publish(_))
            && !self.operations().iter().any(Operation::is_write)
    }

    /// The keys that a tracking client may cache something of after the command.
    pub(crate) fn tracked_keys(&self) -> Vec<Key> {
        if let Action::Exec(exec) = self {
            return exec.tracked_keys();
        }
        let reads = self.operations().iter().filter(|one| !one.is_write());
        reads.flat_map(Operation::keys).cloned().collect()
    }

    /// The operations that a wave would run.
    pub(crate) fn operations(&self) -> &[Operation] {
        match self {
            Action::One(operation) => slice::from_ref(operation),
            Action::Read(operations) | Action::Each(operations) => operations,
            Action::Exec(exec) => exec.program().map_or(&[], slice::from_ref),
            Action::Publish(_) => &[],
        }
    }

    fn finish(
        self,
        Partial {
            results,
            report,
            elapsed,
        }: Partial,
    ) -> Finished {
        let mut results = results.into_iter().flatten();
        let operations = match self {
            Action::One(operation) => [operation].into(),
            Action::Read(operations) | Action::Each(operations) => operations.into(),
            Action::Publish(_) => SmallVec::new(),
            Action::Exec(mut exec) => {
                let result = results.next().expect("a program should have a result");
                let finished = exec.finish_program(result, MemoryPermit::default());
                return Finished {
                    elapsed,
                    ..finished
                };
            }
        };
        let mut finished = Finished {
            results: SmallVec::with_capacity(operations.len()),
            operations,
            report,
            elapsed,
        };
        finished.results.extend(results);
        finished
    }
}

impl Finished {
    /// The slots that the command may have changed.
    pub(crate) fn written_slots(&self) -> impl Iterator<Item = Slot> {
        let has_written = self.results.iter().any(|result| match result {
            Ok(done) => done.has_written(),
            Err(error) => error.may_be_applied(),
        });
        let keys = self.report.iter().flat_map(|report| &report.keys);
        let slots = self.operations.iter().map(Operation::slot);
        slots
            .chain(keys.map(Key::slot))
            .filter(move |_| has_written)
    }

    /// The key that explains best why the command has taken long, if that is known.
    pub(crate) fn slowest_key(&self) -> Option<&Key> {
        let of_program = || {
            let index = self.results[0].as_ref().ok()?.slowest_call()?;
            let program = self.operations.first()?.program()?;
            program.calls().get(index)?.keys().first()
        };
        let of_transaction = || {
            let report = self.report.as_ref()?;
            report.waited_for.as_ref().or(report.largest.as_ref())
        };
        of_transaction().or_else(of_program)
    }
}

impl State {
    fn footprint(&mut self) -> Footprint<'_> {
        match self {
            State::Waiting(Action::One(operation)) => Footprint::One(operation),
            State::Waiting(Action::Read(operations)) => Footprint::Read(operations),
            State::Waiting(Action::Publish(_)) => Footprint::Message,
            State::Waiting(Action::Exec(exec)) => exec.footprint(),
            State::Waiting(Action::Each(_)) | State::Finished(_) => Footprint::Barrier,
        }
    }

    /// Takes the action of a waiting command. The caller must give the command a new state.
    fn take_action(&mut self) -> Action {
        match mem::replace(self, State::Waiting(Action::Each(Vec::new()))) {
            State::Waiting(action) => action,
            State::Finished(_) => unreachable!("a command should run once"),
        }
    }

    fn reply_bytes(&self) -> usize {
        let State::Finished(finished) = self else {
            return 0;
        };
        let results = finished.results.iter().flatten();
        results.map(Done::memory_bytes).sum()
    }
}

impl Partial {
    fn new(command: &State) -> Partial {
        let count = match command {
            State::Waiting(Action::Read(operations)) => operations.len(),
            _ => 1,
        };
        Partial {
            results: std::iter::repeat_n(None, count).collect(),
            report: None,
            elapsed: Duration::ZERO,
        }
    }
}
