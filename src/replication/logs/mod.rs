#![doc = include_str!("README.md")]

mod decisions;
mod learner;
mod locks;
mod log;
mod message;
mod participant;
mod primary;
mod replica;
mod results;
mod shared;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use shoal_types::{Slot, UptimeMs, prefetch};

use self::decisions::Decisions;
use self::locks::Locks;
pub use self::message::{
    Body, Change, Chunk, Completion, Cursor, Input, Lane, Loss, Message, Output, Payload, Record,
    Refusal, Request, RequestId, Saved, Subscription, Wire, Write,
};
use self::replica::Replica;
use self::results::Results;
use self::shared::{Progress, SharedState, Turn};
use crate::local::{Command, Event, Notice, Origin};
use crate::{Condition, Config, Epoch, Instance, Routes};

/// The data plane of one shard of the store. It runs under that shard's lock, on any thread.
#[derive(Clone, Debug, Hash)]
pub struct Logs<P: Payload> {
    shared: SharedState<P>,
    first_slot: usize,
    replicas: Vec<Option<Box<Replica<P>>>>,
    /// The slots that have been busy since the last tick.
    watched: Vec<Slot>,
    activity: Vec<Activity>,
}

/// Kept apart from the replica, so that reads and ticks avoid a cache miss for it.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Activity {
    /// Whether the replica has a backlog, a transfer or pending keys.
    is_busy: bool,
    is_watched: bool,
    has_replica: bool,
}

/// The permission to run a request, from [`Logs::admit`].
#[derive(Clone, Debug, Hash)]
pub struct Permit(Request);

impl Permit {
    /// Returns the request that may run.
    pub fn request(&self) -> &Request {
        &self.0
    }
}

impl<P: Payload> Logs<P> {
    /// Creates the machine for the slots with the given numbers. Its methods panic for any other
    /// slot.
    pub fn new(config: Config, slots: Range<usize>) -> Self {
        Logs {
            shared: SharedState {
                config,
                results: Results::new(),
                locks: Locks::new(config),
                decisions: Decisions::default(),
                backlog_bytes: 0,
                last_transfer: 0,
                progress: Progress::default(),
            },
            first_slot: slots.start,
            replicas: vec![None; slots.len()],
            watched: Vec::new(),
            activity: vec![Activity::default(); slots.len()],
        }
    }

    /// Returns whether the store's answer for `key`, a hit or a miss, may go to a client (rules 1
    /// and 4). If not, another member may be able to answer, unless a transaction
    /// [blocks](Logs::blocks_read) the key.
    pub fn can_read(&self, now: UptimeMs, routes: &Routes, slot: Slot, key: &P::Name) -> bool {
        let config = &self.shared.config;
        let is_in_doubt = |replica: &Replica<P>| {
            replica.is_dirty(config)
                || (replica.is_pending(key) && config.has(Condition::PendingIsNoMiss))
        };
        let Activity {
            is_busy,
            has_replica,
            ..
        } = self.activity[slot.index() - self.first_slot];
        routes.is_current(now, slot)
            && has_replica
            && !(is_busy && self.replica(slot).is_some_and(is_in_doubt))
            && !self.blocks_read(key)
    }

    /// Returns whether this node should answer a read that it [cannot](Logs::can_read) answer at
    /// once, after a [barrier](Logs::barrier). With several followers, every member of a busy slot
    /// can have a write that another lacks (rule 1).
    pub fn can_read_behind_barrier(&self, slot: Slot, key: &P::Name) -> bool {
        self.primary(slot).is_ok_and(Replica::has_several_followers) && !self.blocks_read(key)
    }

    /// Checks that this node may run a write now. The caller then runs it without changing the
    /// store, and passes the outcome to [`Logs::write`]. It may release the lock in between, if it
    /// keeps other writes and barriers away from the slot, and sends no delta to an entry that has
    /// been evicted since.
    ///
    /// # Errors
    ///
    /// Any [`Refusal`] but `Full`.
    pub fn admit(
        &mut self,
        now: UptimeMs,
        routes: &Routes,
        request: Request,
    ) -> Result<Permit, Refusal> {
        let has_backlog = self.check_request(now, routes, &request)?.has_backlog();
        // A coordinator's oldest request must not wait for memory: finishing it is what frees the
        // results.
        let is_oldest = request.id.number == request.watermark;
        let is_in_oldest_batch =
            request.id.number.saturating_sub(request.watermark) < self.shared.config.batch_requests;
        let bytes_max = self
            .shared
            .config
            .backlog_bytes_max
            .saturating_mul(if is_in_oldest_batch { 2 } else { 1 });
        let has_room = self.shared.backlog_bytes < bytes_max
            && self
                .shared
                .results
                .has_room(request.id.coordinator, bytes_max);
        if (self.shared.is_crowded() && has_backlog) || !(has_room || is_oldest) {
            return Err(Refusal::Backlog);
        }
        Ok(Permit(request))
    }

    /// Orders a write (rules 1 and 2). [`Output::Reply`] or [`Output::Retry`] follows, now or in a
    /// later step. If the request is already in the log, `write` is discarded, and the reply is the
    /// recorded one.
    ///
    /// # Errors
    ///
    /// Any [`Refusal`] but `Backlog`.
    pub fn write(
        &mut self,
        now: UptimeMs,
        routes: &Routes,
        Permit(request): Permit,
        write: Write<P>,
        outputs: &mut Vec<Output<P>>,
    ) -> Result<(), Refusal> {
        self.check_request(now, routes, &request)?;
        let Request {
            slot,
            id,
            watermark,
            ..
        } = request;
        if !routes.admits(slot, write.demand) && self.shared.results.get(slot, id).is_none() {
            return Err(Refusal::Full);
        }

        let change = write.effects.map_or(Change::None, Change::Effects);
        self.append(
            slot,
            change,
            Completion {
                id,
                watermark,
                reply: write.reply,
            },
            outputs,
        );
        Ok(())
    }

    /// Waits until every member has the slot's state as of now, so that no failover can bring back
    /// a key that a scan has not seen (rule 4). [`Output::Passed`] or [`Output::Retry`] follows,
    /// now or in a later step.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotPrimary`], also if the primary lacks a lease.
    pub fn barrier(
        &mut self,
        now: UptimeMs,
        routes: &Routes,
        slot: Slot,
        id: RequestId,
        outputs: &mut Vec<Output<P>>,
    ) -> Result<(), Refusal> {
        if !routes.is_current(now, slot) || !self.is_primary(slot) {
            return Err(Refusal::NotPrimary);
        }
        self.with_replica(slot, outputs, |replica, turn| replica.barrier(turn, id));
        Ok(())
    }

    /// Returns whether a [barrier](Logs::barrier) at the slot's primary would pass at once.
    pub fn is_settled(&self, now: UptimeMs, routes: &Routes, slot: Slot) -> bool {
        !self.activity[slot.index() - self.first_slot].is_busy && routes.is_current(now, slot)
    }

    /// Handles one input, and appends what the driver must do to `outputs`.
    pub fn step(&mut self, input: Input<P>, outputs: &mut Vec<Output<P>>) {
        match input {
            Input::Tick => self.tick(outputs),
            Input::Message(from, message) => self.receive(from, message, outputs),
            Input::Command(slot, command) => self.obey(slot, command, outputs),
            Input::Notice(Notice::Watermark(node, number)) => {
                self.shared.results.raise_watermark(node, number);
                self.shared.results.shrink(node);
            }
            Input::Notice(Notice::Known(nodes)) => {
                self.shared.results.sweep(&nodes);
                self.shared.decisions.sweep(&nodes);
            }
            Input::Evicted(slot, key) => {
                self.with_replica(slot, outputs, |replica, turn| replica.evicted(turn, key));
            }
            Input::Remove(slot, key) => self.maintain(slot, Change::Remove(key), outputs),
            Input::Restore(slot, effects) => self.maintain(slot, Change::Effects(effects), outputs),
            Input::Digest(slot, cursor, digest) => {
                self.with_replica(slot, outputs, |replica, turn| {
                    turn.send_on(
                        Lane::Bulk,
                        replica.row().primary(),
                        Body::Fetch(cursor, digest),
                    );
                });
            }
            Input::Chunk(slot, to, chunk) => {
                self.with_replica(slot, outputs, |replica, turn| {
                    replica.send_chunk(turn, to, chunk);
                });
            }
            Input::Unlock(slot, id) => self.shared.locks.unlock(slot, id, outputs),
            Input::Open(open) => {
                self.shared.locks.renew(&open.ids);
                self.shared.decisions.close(&open, &self.shared.config);
            }
        }
    }

    /// Gives up a slot, and returns what a member must save beside its entries. The
    /// replica is gone, so it acknowledges no write that this lacks.
    pub fn save(&mut self, slot: Slot, outputs: &mut Vec<Output<P>>) -> Option<Saved<P>> {
        let saved = self.replica(slot)?.save(slot, &self.shared);
        self.remove(slot, outputs);
        saved
    }

    /// Makes the entries of a slot the stopped replica of an heir, and returns its epoch; see
    /// [`Control::inherit`](crate::views::Control::inherit).
    pub fn inherit(&mut self, slot: Slot, saved: Saved<P>, outputs: &mut Vec<Output<P>>) -> Epoch {
        let epoch = saved.epoch;
        self.create(slot, epoch, outputs, |turn| Replica::inherited(turn, saved));
        epoch
    }

    /// Starts to load a slot's state into the CPU's cache.
    pub fn prefetch(&self, slot: Slot) {
        prefetch(&self.activity[slot.index() - self.first_slot]);
        if let Some(replica) = self.replica(slot) {
            prefetch(replica);
        }
    }

    /// Returns whether this node orders the slot's writes.
    pub fn is_primary(&self, slot: Slot) -> bool {
        self.replica(slot).is_some_and(Replica::is_primary)
    }

    /// Returns whether this node is a member or a learner of the slot.
    pub fn has_replica(&self, slot: Slot) -> bool {
        self.replica(slot).is_some()
    }

    /// Returns whether this node is a member or a learner of any slot of the shard.
    pub fn has_replicas(&self) -> bool {
        self.replicas.iter().any(Option::is_some)
    }

    /// Returns whether a tick has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.watched.is_empty() && self.shared.locks.is_empty() && self.shared.decisions.is_empty()
    }

    /// Returns the memory that counts against [`Config::backlog_bytes_max`].
    pub fn backlog_bytes(&self) -> usize {
        self.shared.backlog_bytes
    }

    /// Returns the memory of all backlogs, results, locks and keys pending eviction.
    pub fn bytes(&self) -> usize {
        self.shared.backlog_bytes + self.shared.results.bytes() + self.lock_bytes()
    }

    fn check_request(
        &mut self,
        now: UptimeMs,
        routes: &Routes,
        request: &Request,
    ) -> Result<&Replica<P>, Refusal> {
        let watermark = self
            .shared
            .results
            .raise_watermark(request.id.coordinator, request.watermark);
        let config = &self.shared.config;
        if request.id.number < watermark && config.has(Condition::Watermark) {
            return Err(Refusal::Finished);
        }
        let replica = self.primary(request.slot)?;
        if request.epoch != replica.row().epoch && config.has(Condition::RequestEpoch) {
            return Err(Refusal::NotPrimary);
        }
        routes.check_write(now, request.slot)?;
        Ok(replica)
    }

    fn primary(&self, slot: Slot) -> Result<&Replica<P>, Refusal> {
        self.replica(slot)
            .filter(|replica| replica.is_primary())
            .ok_or(Refusal::NotPrimary)
    }

    /// Orders the record of a request. If the request is in the log already, the record only
    /// repeats its result.
    #[inline]
    fn append(
        &mut self,
        slot: Slot,
        change: Change<P>,
        completion: Completion<P>,
        outputs: &mut Vec<Output<P>>,
    ) {
        let (change, completion) = match self.shared.results.get(slot, completion.id) {
            Some(recorded) if self.shared.config.has(Condition::Results) => {
                (Change::None, recorded.clone())
            }
            _ => (change, completion),
        };
        self.with_replica(slot, outputs, |replica, turn| {
            replica.order(turn, change, Some(completion));
        });
    }

    fn maintain(&mut self, slot: Slot, change: Change<P>, outputs: &mut Vec<Output<P>>) {
        self.with_replica(slot, outputs, |replica, turn| {
            replica.order(turn, change, None);
        });
    }

    fn tick(&mut self, outputs: &mut Vec<Output<P>>) {
        self.shared.progress.tick(self.shared.config.lag_ms);
        let due = self.watched.len();
        for index in 0..due {
            let slot = self.watched[index];
            let activity = &mut self.activity[slot.index() - self.first_slot];
            activity.is_watched = false;
            if std::mem::take(&mut activity.is_busy) {
                self.with_replica(slot, outputs, Replica::tick);
            }
        }
        self.watched.drain(..due);

        let SharedState {
            locks, decisions, ..
        } = &mut self.shared;
        let polled = BTreeSet::from_iter(locks.coordinators().chain(decisions.coordinators()));
        let is_primary = |slot: Slot| {
            self.replicas[slot.index() - self.first_slot]
                .as_deref()
                .is_some_and(Replica::is_primary)
        };
        locks.tick(is_primary, outputs);
        outputs.extend(polled.into_iter().map(Output::Poll));
    }

    fn receive(
        &mut self,
        from: Instance,
        Message { slot, epoch, body }: Message<P>,
        outputs: &mut Vec<Output<P>>,
    ) {
        let own = self.replica(slot).map(|replica| replica.row().epoch);
        match body {
            Body::Start(plan, ..) if own.is_none() => {
                outputs.push(Output::Event(slot, Event::NotStarted(plan.row.epoch)));
            }
            Body::Start(plan, after, records) => {
                self.with_replica(slot, outputs, |replica, turn| {
                    replica.start(turn, &plan, after, &records);
                });
            }
            Body::Append(..) | Body::Probe(_) if own.is_none() => {
                Turn {
                    slot,
                    epoch,
                    shared: &mut self.shared,
                    outputs,
                }
                .send(from, Body::Unsubscribe);
            }
            body if own == Some(epoch) => {
                self.with_replica(slot, outputs, |replica, turn| {
                    replica.receive(turn, from, body);
                });
            }
            _ => {}
        }
    }

    fn obey(&mut self, slot: Slot, command: Command, outputs: &mut Vec<Output<P>>) {
        let replica = self.replica(slot);
        match command {
            Command::Fence(epoch) => {
                let summary = replica.and_then(Replica::summary).map(Arc::new);
                outputs.push(Output::Event(slot, Event::Fenced(epoch, summary)));
                self.with_replica(slot, outputs, |replica, turn| replica.fence(turn, epoch));
            }
            Command::Start(plan, ..) if !matches!(plan.origin, Origin::Log(_)) => {
                self.create(slot, plan.row.epoch, outputs, |turn| {
                    Replica::founder(turn, &plan)
                });
            }
            Command::Start(plan, to, after) => {
                self.with_replica(slot, outputs, |replica, turn| {
                    replica.send_start(turn, plan, to, after);
                });
            }
            Command::Activate => self.with_replica(slot, outputs, Replica::activate),
            Command::Retire(epoch)
                if replica.is_some_and(|replica| replica.row().epoch < epoch) =>
            {
                self.with_replica(slot, outputs, |replica, turn| replica.fence(turn, epoch));
                self.remove(slot, outputs);
            }
            Command::Learn(row) if replica.is_none() => {
                self.create(slot, row.epoch, outputs, |turn| Replica::learner(turn, row));
            }
            Command::StopLearning if replica.is_some_and(Replica::is_learner) => {
                self.remove(slot, outputs);
            }
            // `Start` has changed the replica, and `Control` did not know that yet.
            Command::Retire(_) | Command::Learn(_) | Command::StopLearning => {}
        }
    }

    fn create(
        &mut self,
        slot: Slot,
        epoch: Epoch,
        outputs: &mut Vec<Output<P>>,
        new: impl FnOnce(&mut Turn<P>) -> Replica<P>,
    ) {
        self.with_replica(slot, outputs, Replica::clear);
        let replica = new(&mut Turn {
            slot,
            epoch,
            shared: &mut self.shared,
            outputs,
        });
        self.replicas[slot.index() - self.first_slot] = Some(Box::new(replica));
        self.activity[slot.index() - self.first_slot].has_replica = true;
        self.set_busy(slot, true);
    }

    fn remove(&mut self, slot: Slot, outputs: &mut Vec<Output<P>>) {
        self.with_replica(slot, outputs, Replica::clear);
        self.replicas[slot.index() - self.first_slot] = None;
        self.activity[slot.index() - self.first_slot].has_replica = false;
        outputs.push(Output::Release(slot));
    }

    fn replica(&self, slot: Slot) -> Option<&Replica<P>> {
        self.replicas[slot.index() - self.first_slot].as_deref()
    }

    fn with_replica(
        &mut self,
        slot: Slot,
        outputs: &mut Vec<Output<P>>,
        step: impl FnOnce(&mut Replica<P>, &mut Turn<P>),
    ) {
        let Some(replica) = &mut self.replicas[slot.index() - self.first_slot] else {
            return;
        };
        let epoch = replica.row().epoch;
        step(
            replica,
            &mut Turn {
                slot,
                epoch,
                shared: &mut self.shared,
                outputs,
            },
        );
        let is_busy = replica.needs_ticks();
        self.set_busy(slot, is_busy);
    }

    fn set_busy(&mut self, slot: Slot, is_busy: bool) {
        let activity = &mut self.activity[slot.index() - self.first_slot];
        activity.is_busy = is_busy;
        if is_busy && !std::mem::replace(&mut activity.is_watched, true) {
            self.watched.push(slot);
        }
    }
}
