//! Runs operations at a node that has their slot, and turns writes into effects.
//!
//! A write runs under its shard's lock. A script or an expensive program takes too long for that,
//! so it *holds* its slot instead, and only that slot's writes wait.
//!
//! Invariant: a program holds a slot only while it runs. A short script does so on a worker.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::message::{self, Attempts, Execute, Executed, Item, Request};
use super::operation::{Operation, first_page, reserved_bytes};
use super::throttle::Throttle;
use crate::commands::{
    Abort, CommandContext, Draft, Error, Invocation, KeyUpdate, Program, Reply, ReplySize,
    RunScript,
};
use crate::feed::{Ticket, Tickets};
use crate::lua::Vm;
use crate::replication::logs;
use crate::replication_driver::{
    Answer, Attempt, Evaluated, LockedShard, Outcome, Refusal, Replicas, Retry, Sink,
};
use crate::runtime::{NodeClock, block_in_place, spawn};
use crate::scripts::Scripts;
use crate::types::{Condition, Entry, Event, Key, Slot, UptimeMs, Version, is_injected, splitmix};

/// An operation that has waited does not start this close to its deadline, so that its client
/// learns that it has not run.
const REPLY_TIME: Duration = Duration::from_millis(50);
/// The number of writes that run without releasing their shard's lock.
const WRITES_PER_LOCK: usize = 16;
/// The version of a program that writes nothing.
const UNUSED_VERSION: Version = Version::new(0, 0);

pub(super) struct Executor {
    pub(super) replicas: Arc<Replicas>,
    pub(super) scripts: Arc<Scripts<Request>>,
    pub(super) throttle: Throttle,
    pub(super) clock: NodeClock,
    /// The limit on the values that one batch or program returns.
    pub(super) read_bytes_max: usize,
    /// Counts programs, so that each has another seed.
    pub(super) programs: AtomicU64,
    pub(super) tickets: Mutex<Tickets>,
}

/// One attempt of one operation.
struct Job {
    operation: Operation,
    request: logs::Request,
    deadline: Instant,
    answer: Answer,
}

/// Replies once every operation of a request has its result.
struct Collector<F: FnOnce(Attempts)>(Mutex<Option<(Attempts, F)>>);

/// Releases a held slot, also after a panic.
struct Hold<'a> {
    replicas: &'a Replicas,
    slot: Slot,
}

impl Executor {
    /// Starts the operations of a request. `reply` gets their results, possibly under a shard's
    /// lock.
    pub(super) fn execute(
        self: &Arc<Self>,
        execute: Execute,
        deadline: Instant,
        reply: impl FnOnce(message::Reply) + Send + 'static,
    ) {
        let Execute { origin, items, .. } = execute;
        let dated = execute.wants_commit_age.then(|| {
            let slots = items.iter().map(|item| item.operation.slot());
            (self.replicas.clone(), Vec::from_iter(slots))
        });
        let sink = collector(items.len(), move |attempts| {
            let commit_age = dated.map(|(replicas, slots)| replicas.commit_age(slots));
            reply(message::Reply::Executed(Executed {
                attempts,
                commit_age,
            }));
        });

        let mut indexes = 0..;
        let mut job = |Item {
                           operation,
                           epoch,
                           number,
                       }| {
            let request = origin.request(operation.slot(), epoch, number);
            let answer = Answer::new(sink.clone(), indexes.next().unwrap_or_default());
            Job {
                operation,
                request,
                deadline,
                answer,
            }
        };

        let mut items = items.into_iter();
        while let [first, ..] = items.as_slice() {
            let (count, bytes) = self.adjacent_writes(items.as_slice());
            if count == 0 {
                if let Some(item) = items.next() {
                    self.start(job(item));
                }
                continue;
            }

            let mut shard = self.replicas.lock(first.operation.slot(), bytes);
            let writes = items.as_slice()[..count].iter().map(|item| &item.operation);
            shard.prefetch(
                writes.clone().map(Operation::slot),
                writes.map(Operation::key),
            );
            for (left, item) in (0..count).rev().zip(&mut items) {
                self.write(&mut shard, job(item));
                if left > 0 && !shard.may_stay_locked() {
                    break;
                }
            }
        }
    }

    /// Runs an operation that neither writes nor has a script.
    pub(super) fn read(&self, operation: &Operation) -> Attempt {
        self.read_by(operation, LockedShard::check_read)
    }

    /// Like `read`, but a primary may also wait until its followers have the writes in flight.
    fn answer_read(
        &self,
        Job {
            operation, answer, ..
        }: Job,
    ) {
        let attempt = self.read(&operation);
        if !matches!(attempt, Err(Retry::NotServing(_))) {
            return answer.send(attempt);
        }

        let since = self.replicas.activations();
        match self.read_by(&operation, LockedShard::check_read_ahead) {
            Ok(result) => {
                let slot = operation.slot();
                let answer = answer.holding(result);
                self.replicas.lock(slot, 0).barrier(slot, since, answer);
            }
            Err(retry) => answer.send(Err(retry)),
        }
    }

    /// Takes or checks a watch. It sees the primary's latest state, so the answer waits until all
    /// replicas have that.
    fn answer_watch(&self, job: Job) {
        let slot = job.request.slot;
        let since = self.replicas.activations();
        let mut shard = self.replicas.lock(slot, 0);
        if let Err(retry) = shard.validate(slot, since) {
            return job.answer.send(Err(retry));
        }
        if let Err(locked) = shard.check_unlocked(job.operation.keys(), false) {
            return job.answer.send(Ok(Err(locked)));
        }

        let result = match job.operation.program() {
            Some(program) => {
                let mut draft = self.load(&mut shard, program);
                self.run(program, &mut draft, UNUSED_VERSION, &mut no_script)
                    .result
            }
            None => Ok(Outcome::Watched(shard.watch(job.operation.key()))),
        };
        for key in job.operation.keys() {
            shard.touch(key);
        }
        shard.barrier(slot, since, job.answer.holding(result));
    }

    /// Looks at a key for a blocked client. That is only a hint, so it waits for no lock and no
    /// replica: a write in flight fires the client's watch later.
    fn probe(&self, key: &Key, ticket: Ticket, request: logs::Request) -> Attempt {
        let mut shard = self.replicas.lock(request.slot, 0);
        shard.validate(request.slot, self.replicas.activations())?;
        let entry = shard.peek(key);
        drop(shard);

        let mut tickets = self.tickets.lock();
        let probed = tickets.probe(key, entry.as_ref(), request.id.coordinator, ticket);
        Ok(Ok(probed.map_or(Outcome::Miss, Outcome::Probed)))
    }

    fn read_by<'a>(
        &'a self,
        operation: &Operation,
        check: impl Fn(&mut LockedShard<'a>, &Key) -> Result<(), Retry>,
    ) -> Attempt {
        let mut shard = self.replicas.lock(operation.slot(), 0);
        let Some(program) = operation.program() else {
            if let Err(retry) = check(&mut shard, operation.key()) {
                return refuse_read(&shard, operation, retry);
            }
            let entry = shard.get(operation.key());
            drop(shard);
            return Ok(Ok(first_page(entry)));
        };

        let mut read = |key| {
            // A dry run names the version that it needs, so any copy of that will do.
            if program.is_dry_run() {
                return Ok(shard.peek(key));
            }
            check(&mut shard, key)?;
            Ok(if program.only_peeks() {
                shard.peek(key)
            } else {
                shard.get(key)
            })
        };
        let entries: SmallVec<_, 1> = match distinct_keys(program)
            .map(|key| Ok((key.clone(), read(key)?)))
            .collect()
        {
            Ok(entries) => entries,
            Err(retry) => return refuse_read(&shard, operation, retry),
        };
        let mut draft = Draft::new(entries, self.context(shard.now()));
        drop(shard);

        Ok(
            match self
                .run(program, &mut draft, UNUSED_VERSION, &mut no_script)
                .result
            {
                Err(Refusal::Busy) => return Err(Retry::Busy),
                // The limit is not that of a batch, so running the command alone would not help.
                Err(Refusal::TooLarge(reason))
                    if program.calls().len() == 1 && !program.is_dry_run() =>
                {
                    let replies = SmallVec::from([Reply::Error(Error::too_large(reason))]);
                    Ok(Outcome::Ran {
                        replies,
                        is_written: false,
                        degraded: false,
                        tally: <_>::default(),
                    })
                }
                result => result,
            },
        )
    }

    /// Returns how many of the first `items` are writes that can share one lock, and the size of
    /// the largest one's data. A batch of writes is sorted by slot, so those of one shard are
    /// adjacent.
    fn adjacent_writes(&self, items: &[Item]) -> (usize, usize) {
        let shard_of = |operation: &Operation| self.replicas.store().shard_of(operation.slot());
        let shard = shard_of(&items[0].operation);
        let operations = items
            .iter()
            .take(WRITES_PER_LOCK)
            .map(|item| &item.operation);
        operations
            .take_while(|operation| {
                shard_of(operation) == shard && operation.is_write() && !operation.is_slow()
            })
            .fold((0, 0), |(count, bytes), write| {
                (count + 1, write.value_bytes().max(bytes))
            })
    }

    fn start(self: &Arc<Self>, job: Job) {
        if job.operation.is_slow() {
            self.start_slow(job);
        } else if job.operation.is_write() {
            self.write(
                &mut self
                    .replicas
                    .lock(job.request.slot, job.operation.value_bytes()),
                job,
            );
        } else if job.operation.is_watch() {
            self.answer_watch(job);
        } else if let Operation::Probe(key, ticket) = &job.operation {
            job.answer.send(self.probe(key, **ticket, job.request));
        } else {
            self.answer_read(job);
        }
    }

    fn write(self: &Arc<Self>, shard: &mut LockedShard<'_>, job: Job) {
        let slot = job.request.slot;
        if shard.is_held(slot) {
            let this = self.clone();
            let resume = move || {
                if job.is_late() {
                    job.answer.send(Err(Retry::Busy));
                } else {
                    this.start(job);
                }
            };
            return shard.wait(slot, Box::new(resume));
        }

        let (permit, version) = match shard.admit(job.request) {
            Ok(admitted) => admitted,
            Err(retry) => return job.answer.send(Err(retry)),
        };
        if let Err(locked) = shard.check_unlocked(job.operation.keys(), true)
            && !is_injected("write-ignores-locks")
        {
            return shard.commit(permit, locked.into(), job.answer);
        }

        let evaluated = match job.operation {
            Operation::Put(key, new, condition) => {
                let entry = new.into_entry(version, shard.now());
                replace(shard, key, Some(entry), &condition)
            }
            Operation::Delete(key, condition) => replace(shard, key, None, &condition),
            Operation::Run(program) => {
                let mut draft = self.load(shard, &program);
                self.run(&program, &mut draft, version, &mut no_script)
            }
            Operation::Get(_) | Operation::Watch(_) | Operation::Probe(..) => {
                unreachable!("a read is not a write")
            }
        };
        shard.commit(permit, evaluated, job.answer);
    }

    /// Runs a script at once if the engine allows that, and otherwise queues the job for a thread.
    fn start_slow(self: &Arc<Self>, job: Job) {
        let Operation::Run(program) = job.operation.clone() else {
            return;
        };
        let engine = self.scripts.engine();
        let started = self.clock.uptime();
        if let Some(_hold) = Hold::try_take(&self.replicas, job.request.slot)
            && let Some(vm) = engine.inline_vm(&program, started)
        {
            self.run_held(&program, job, Some(vm));
            engine.inline_quota.charge(started, self.clock.uptime());
        } else {
            spawn(self.clone().run_slowly(program, job));
        }
    }

    /// Runs a script on a script thread, and any other slow program on a thread that may block.
    async fn run_slowly(self: Arc<Self>, program: Arc<Program>, job: Job) {
        let Some(tenant) = program
            .scripts()
            .next()
            .map(|script| script.rights.tenant.clone())
        else {
            if job.operation.is_write() || job.operation.is_watch() {
                return block_in_place(|| self.run_holding(&program, job));
            }
            return block_in_place(|| self.answer_read(job));
        };
        let this = self.clone();
        let start_by = job.deadline - REPLY_TIME;
        job.answer.set_default(Retry::Busy);
        // A job that gets no thread is dropped, which answers it.
        let _ = self
            .scripts
            .engine()
            .run(&tenant, start_by, move || this.run_holding(&program, job))
            .await;
    }

    fn run_holding(&self, program: &Program, job: Job) {
        let _hold = Hold::take(&self.replicas, job.request.slot);
        self.run_held(program, job, None);
    }

    fn run_held(&self, program: &Program, job: Job, inline_vm: Option<Vm>) {
        let slot = job.request.slot;
        let bytes = job.operation.value_bytes();
        let read = &|key: &Key| self.replicas.lock(slot, 0).peek(key);
        let mut scripts = self
            .scripts
            .begin(program, read, self.throttle.time_max.wall, inline_vm);
        if job.is_late() || self.throttle.is_suspended(program) {
            return job.answer.send(Err(Retry::Busy));
        }

        let since = self.replicas.activations();
        let mut shard = self.replicas.lock(slot, bytes);
        let admitted = if job.operation.is_write() {
            shard.admit(job.request).map(Some)
        } else {
            shard.validate(slot, since).map(|()| None)
        };
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(retry) => return job.answer.send(Err(retry)),
        };

        let draft = shard
            .check_unlocked(program.keys(), admitted.is_some())
            .map(|()| self.load(&mut shard, program));
        let started = shard.now();
        drop(shard);

        let version = admitted
            .as_ref()
            .map_or(UNUSED_VERSION, |(_, version)| *version);
        // After the check of the locks, so that the time is later than that of a transaction whose
        // writes it sees.
        let mut times = self.scripts.reserve_times(program.scripts().count());
        let run = |mut draft| {
            self.run(program, &mut draft, version, &mut |draft, script| {
                scripts.run(draft, script, times.take_us())
            })
        };
        let mut evaluated = draft.map_or_else(Evaluated::from, run);
        if let Err(Refusal::Busy) = evaluated.result {
            return job.answer.send(Err(Retry::Busy));
        }

        let mut shard = self.replicas.lock(slot, bytes);
        // Only now are the keys of a script known.
        let used = evaluated
            .writes
            .iter()
            .map(|write| &write.key)
            .chain(&evaluated.unchanged);
        if let Err(locked) = shard.check_unlocked(used, admitted.is_some()) {
            evaluated = locked.into();
        }
        if shard.has_waiters(slot) {
            self.throttle
                .charge(program, Duration::from_millis(shard.now().since(started)));
        }

        if let Some((permit, _)) = admitted {
            job.answer.set_default(Retry::Interrupted);
            shard.commit(permit, evaluated, job.answer);
        } else {
            for key in &evaluated.unchanged {
                shard.touch(key);
            }
            shard.barrier(slot, since, job.answer.holding(evaluated.result));
        }
    }

    fn load(&self, shard: &mut LockedShard<'_>, program: &Program) -> Draft {
        let context = self.context(shard.now());
        let entries = distinct_keys(program).map(|key| (key.clone(), shard.peek(key)));
        let mut draft = Draft::new(entries, context);
        for key in program.watched_keys() {
            draft.tokens.extend(shard.token(key));
        }
        draft
    }

    fn run(
        &self,
        program: &Program,
        draft: &mut Draft,
        version: Version,
        run_script: RunScript<'_>,
    ) -> Evaluated {
        let replies = match self.throttle.run(program, draft, version, run_script) {
            Ok(replies) => replies,
            Err(refusal) => return refusal.into(),
        };

        let reserved_bytes = reserved_bytes(program);
        if reserved_bytes > 0 {
            let size = ReplySize::of(&replies);
            let bytes = size.memory_bytes().max(size.overhead_bytes);
            if bytes > reserved_bytes {
                return Refusal::NeedsMemory(bytes).into();
            }
        }

        let tally = std::mem::take(&mut draft.tally);
        let (writes, unchanged) = draft.finish();
        let outcome = Outcome::Ran {
            replies,
            is_written: !writes.is_empty(),
            degraded: false,
            tally,
        };
        Evaluated {
            result: Ok(outcome),
            writes,
            unchanged,
        }
    }

    /// The limit on the memory of one command or transaction, in bytes.
    pub(super) fn request_bytes_max(&self) -> usize {
        self.throttle.memory.bytes_max()
    }

    pub(super) fn context(&self, now: UptimeMs) -> CommandContext {
        let value_bytes_max = self.replicas.store().value_bytes_max();
        CommandContext {
            now,
            seed: splitmix::mix(now.0 << 32 ^ self.programs.fetch_add(1, Relaxed)),
            value_bytes_max,
            request_bytes_max: self.request_bytes_max(),
            total_bytes_max: self.read_bytes_max.max(value_bytes_max),
            memory_of: crate::store::memory_of,
            clock: self.clock.work_clock(),
        }
    }
}

/// Returns a sink for `count` results, which passes them to `reply` once it is dropped.
pub(super) fn collector(
    count: usize,
    reply: impl FnOnce(Attempts) + Send + 'static,
) -> Arc<dyn Sink> {
    Arc::new(Collector(Mutex::new(Some((
        std::iter::repeat_n(Err(Retry::Interrupted), count).collect(),
        reply,
    )))))
}

fn no_script(_: &mut Draft, _: &Arc<Invocation>) -> Result<Reply, Abort> {
    unreachable!("a program with a script should hold its slot")
}

/// Returns the result of a read that `shard` has refused.
fn refuse_read(shard: &LockedShard<'_>, operation: &Operation, retry: Retry) -> Attempt {
    shard
        .check_unlocked(operation.keys(), false)
        .map_or_else(|locked| Ok(Err(locked)), |()| Err(retry))
}

/// Evaluates a `Put`, or a `Delete` if there is no `entry`.
fn replace(
    shard: &mut LockedShard<'_>,
    key: Key,
    entry: Option<Entry>,
    condition: &Condition,
) -> Evaluated {
    let is_blind = entry.is_some() && *condition == Condition::Always;
    let current = if is_blind { None } else { shard.version(&key) };
    let result = condition
        .check(current)
        .map_err(Refusal::PreconditionFailed)
        .map(|()| match &entry {
            Some(entry) => Outcome::Stored {
                version: entry.version,
                degraded: false,
            },
            None => Outcome::Deleted {
                found: current.is_some(),
                degraded: false,
            },
        });

    if result.is_ok() && (entry.is_some() || current.is_some()) {
        let events: &[Event] = match &entry {
            Some(Entry {
                expiry: Some(_), ..
            }) => &[Event::Set, Event::Expire],
            Some(_) => &[Event::Set],
            None => &[Event::Del],
        };
        let write = KeyUpdate {
            key,
            entry,
            delta: None,
            events: events.into(),
        };
        Evaluated {
            result,
            writes: SmallVec::from([write]),
            unchanged: SmallVec::new(),
        }
    } else {
        Evaluated {
            result,
            writes: SmallVec::new(),
            unchanged: SmallVec::from([key]),
        }
    }
}

fn distinct_keys(program: &Program) -> impl Iterator<Item = &Key> {
    let mut keys: SmallVec<&Key, 4> = SmallVec::from([program.key()]);
    if program.has_several_keys() {
        keys.extend(program.keys().skip(1));
        keys.sort_unstable();
        keys.dedup();
    }
    keys.into_iter()
}

impl Job {
    fn is_late(&self) -> bool {
        Instant::now() + REPLY_TIME >= self.deadline
    }
}

impl<F: FnOnce(Attempts) + Send> Sink for Collector<F> {
    fn set(&self, index: usize, result: Attempt) {
        if let Some((results, _)) = &mut *self.0.lock() {
            results[index] = result;
        }
    }
}

impl<F: FnOnce(Attempts)> Drop for Collector<F> {
    fn drop(&mut self) {
        if let Some((results, reply)) = self.0.get_mut().take() {
            reply(results);
        }
    }
}

impl Hold<'_> {
    fn try_take(replicas: &Replicas, slot: Slot) -> Option<Hold<'_>> {
        let mut shard = replicas.lock(slot, 0);
        if shard.is_held(slot) {
            return None;
        }
        shard.hold(slot);
        Some(Hold { replicas, slot })
    }

    /// Blocks this thread until it holds the slot.
    fn take(replicas: &Arc<Replicas>, slot: Slot) -> Hold<'_> {
        let (granted, grant) = mpsc::sync_channel(1);
        replicas.when_free(slot, move |shard| {
            shard.hold(slot);
            // The receiver waits below.
            let _ = granted.send(());
        });
        grant
            .recv()
            .expect("a released slot should run the jobs that wait");
        Hold { replicas, slot }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.replicas.lock(self.slot, 0).release(self.slot);
    }
}
