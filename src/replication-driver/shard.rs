//! One shard of the store together with its [`Logs`]: reads, writes, and what the state machine
//! asks for.
//!
//! Invariant: between two calls on a [`LockedShard`], the store has every record. `Logs` knows of
//! an eviction before a request, a scan or a learner finds the key missing.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::fast::FixedState;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use shoal_commands::{Access, KeyUpdate, Snapshot};
use shoal_link::{BATCH_BYTES_MAX, Lane, Packet, PacketError};
use shoal_replication::local::Command;
use shoal_replication::logs::{self, Body, Change, Input, Output, Permit, Request, RequestId};
use shoal_replication::timing::SILENCE_MS;
use shoal_replication::transaction::{
    CommitId, Evidence, Grant, Intent, Mode, Open, Step, Token, TransactionId, Verdict,
};
use shoal_replication::{Instance, Keys, Logs, Purge, control};
use shoal_runtime::SMALL_VALUE_BYTES;
use shoal_store::{DropReason, Dropped, ShardGuard, Sweep, cost_of};
use shoal_types::{
    Entry, Key, Kind, Scope, Slot, SlotSet, UnixMs, UptimeMs, Value, Version, is_injected, splitmix,
};
use smallvec::{SmallVec, smallvec};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use crate::commits::Commits;
use crate::context::{Context, ToShards};
use crate::outcome::{Answer, Outcome, Refusal, Retry};
use crate::payload::{Cache, DataMessage, Effect, Effects, Recorded, Victim, key_hash};
use crate::pieces::{PIECE_BYTES, Piece, Prefixes};
use crate::transfer::{self, Fetch, MemoryState};
use crate::watches::Watches;

/// The number of commands after which requests get their turn on a worker.
const COMMANDS_PER_TURN: usize = 256;
/// The number of consecutive messages for one shard that are handled without releasing its lock.
const MESSAGES_PER_LOCK: usize = 16;
/// The number of messages that are decoded at a time.
const MESSAGES_PER_PART: usize = 32;
/// The capacity that a shard keeps for outputs after a burst.
const SPARE_OUTPUTS: usize = 32;
/// The capacity that a busy shard keeps for answers.
const SPARE_ANSWERS: usize = 256;
/// An intent has a delta only to an entry that lives this much longer, so that the entry outlasts a
/// failover.
const DELTA_BASE_TTL_MS: u64 = 2000;
/// The tokens of watched keys may take `1 / WATCHES_SHARE` of a shard's memory.
const WATCHES_SHARE: usize = 64;

/// All shards of a node.
pub(crate) struct Shards {
    pub(crate) context: Arc<Context>,
    pub(crate) memory: MemoryState,
    /// How often this node has begun to serve a slot.
    pub(crate) activations: AtomicU64,
    /// The uptime until which some node counts as running a bulk script.
    pub(crate) bulk_until_ms: AtomicU64,
    pub(crate) commits: Commits,
    states: Box<[Mutex<State>]>,
    to_transfers: UnboundedSender<Fetch>,
}

struct State {
    logs: Logs<Cache>,
    outputs: Vec<Output<Cache>>,
    dropped: Vec<Dropped>,
    /// The writes and barriers that wait for acknowledgments.
    answers: HashMap<(RequestId, Slot), Answer, FixedState>,
    /// The slots that a program [holds](LockedShard::hold), each with what waits for it.
    held: BTreeMap<Slot, Vec<Box<dyn FnOnce() + Send>>>,
    /// The slots that may have entries, but no replica.
    released: SlotSet,
    prefixes: Prefixes,
    watches: Watches,
    /// For each slot, the value of [`Shards::activations`] when this node last began to serve it.
    activated: Box<[u64]>,
    first_slot: usize,
    /// The latest [`Version::time`] of any slot.
    version_time: u64,
    last_barrier: u64,
    /// The latest [`LockedShard::now`]. An entry that has expired for one holder of the lock must
    /// not be live for the next.
    now: UptimeMs,
}

/// A locked shard. Its methods panic for the slots of other shards.
pub struct LockedShard<'a> {
    shards: &'a Shards,
    now: UptimeMs,
    /// The wall clock at the first write.
    wall: Option<UnixMs>,
    /// The values that the deltas of the next record yield, if this node has computed them, last
    /// first.
    computed: Vec<Value>,
    /// Whether this turn only continues an eviction, so that its messages are not worth a packet of
    /// their own.
    is_eviction: bool,
    // The fields are dropped in this order, so slow work happens after both locks are released.
    state: MutexGuard<'a, State>,
    store: ShardGuard<'a>,
    finish: FinishWrites<'a>,
}

/// Calls [`Store::finish_writes`](shoal_store::Store::finish_writes) when it is dropped, unless it
/// is empty.
struct FinishWrites<'a>(Option<(&'a Shards, UptimeMs)>);

/// What running a write has produced. The store has not changed yet.
pub struct Evaluated {
    /// The result for the client.
    pub result: Result<Outcome, Refusal>,
    /// The keys that it changes.
    pub writes: SmallVec<[KeyUpdate; 1]>,
    /// The other keys that it could have changed.
    pub unchanged: SmallVec<[Key; 1]>,
}

/// A request for the lock on one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Claim {
    /// The key.
    pub key: Key,
    /// What the lock is for.
    pub mode: Mode,
    /// Whether the transaction needs the value.
    pub is_read: bool,
}

impl Shards {
    pub(crate) fn new(context: Arc<Context>, to_transfers: UnboundedSender<Fetch>) -> Shards {
        let shard_bytes = context.store.bytes_max() / context.store.shards();
        let state = |number| {
            let slots = context.store.slots_of(number);
            Mutex::new(State {
                activated: vec![0; slots.len()].into(),
                first_slot: slots.start,
                logs: Logs::new(context.config, slots),
                outputs: Vec::new(),
                dropped: Vec::new(),
                answers: HashMap::default(),
                held: BTreeMap::new(),
                released: SlotSet::empty(),
                prefixes: Prefixes::default(),
                watches: Watches::new(shard_bytes / WATCHES_SHARE),
                version_time: 0,
                last_barrier: 0,
                now: UptimeMs::default(),
            })
        };
        let states = (0..context.store.shards()).map(state).collect();

        Shards {
            memory: MemoryState::new(context.clone()),
            activations: 0.into(),
            bulk_until_ms: 0.into(),
            commits: Commits::new(),
            context,
            states,
            to_transfers,
        }
    }

    pub(crate) fn lock(&self, number: usize) -> LockedShard<'_> {
        self.lock_at(number, self.context.clock.uptime_ms())
    }

    fn lock_at(&self, number: usize, now: UptimeMs) -> LockedShard<'_> {
        let mut shard = LockedShard {
            shards: self,
            wall: None,
            computed: Vec::new(),
            is_eviction: false,
            state: self.states[number].lock(),
            store: self.context.store.lock(number),
            now,
            finish: FinishWrites(Some((self, now))),
        };
        shard.now = now.max(shard.state.now);
        shard.state.now = shard.now;
        // Buffers and other shards evict without this lock.
        shard.settle();
        shard
    }

    /// Locks the shard of `slot`, after making room for a copy of `bytes` bytes.
    pub(crate) fn lock_for(&self, slot: Slot, bytes: usize) -> LockedShard<'_> {
        let Context { store, clock, .. } = &*self.context;
        let now = clock.uptime_ms();
        let _copy = store.reserve_copy(bytes, now);
        self.lock_at(store.shard_of(slot), now)
    }

    /// Locks one shard after the other.
    pub(crate) fn iter(&self) -> impl Iterator<Item = LockedShard<'_>> {
        (0..self.states.len()).map(|number| self.lock(number))
    }

    /// Handles a packet in parts, so that the decoded messages stay in the CPU's cache. An invalid
    /// one counts as the loss of the rest.
    pub(crate) fn receive_packet(&self, from: Instance, packet: Packet) -> Result<(), PacketError> {
        let Context { store, clock, .. } = &*self.context;
        drop(store.reserve_copy(packet.len(), clock.uptime_ms()));
        packet.decode_in_parts(MESSAGES_PER_PART, |messages| self.receive(from, messages))
    }

    /// Handles and removes `messages`.
    pub(crate) fn receive(&self, from: Instance, messages: &mut Vec<DataMessage>) {
        let Context {
            store,
            clock,
            open,
            outbox,
            config,
            ..
        } = &*self.context;
        let now = clock.uptime_ms();
        let shard_of = |message: &DataMessage| store.shard_of(message.slot());

        // Only the order within a shard matters.
        messages.sort_by_cached_key(shard_of);
        let mut messages = messages.drain(..);
        let mut answers = Vec::new();

        while let Some(number) = messages.as_slice().first().map(shard_of) {
            let next = messages.as_slice().iter().take(MESSAGES_PER_LOCK);
            let count = next
                .take_while(|message| shard_of(message) == number)
                .count();

            let mut shard = self.lock_at(number, now);
            let next = messages.as_slice()[..count].iter();
            let steps = next
                .clone()
                .filter(|message| matches!(message, DataMessage::Protocol(_)));
            shard.prefetch(
                steps.clone().map(DataMessage::slot),
                next.filter_map(DataMessage::key),
            );
            for step in steps {
                shard.state.logs.prefetch_backlog(step.slot());
            }

            for message in messages.by_ref().take(count) {
                match message {
                    DataMessage::Protocol(message) => shard.receive(from, message),
                    DataMessage::Used(key) => shard.store.touch(&key, now),
                    DataMessage::Signal(slot, id, signal) => open.signal(slot, id, signal),
                    DataMessage::Unlock(slot, id) => shard.step(Input::Unlock(slot, id)),
                    DataMessage::Open(answer) => answers.push(answer),
                    DataMessage::Poll => {
                        outbox.send(
                            from,
                            Lane::Requests,
                            &DataMessage::Open(open.answer(config.me)),
                        );
                    }
                    DataMessage::BulkScript => self.note_bulk_script(),
                }
            }
        }

        for answer in &answers {
            self.renew(answer);
        }
    }

    /// See [`Input::Open`].
    pub(crate) fn renew(&self, answer: &Arc<Open>) {
        for mut shard in self.iter() {
            shard.step(Input::Open(answer.clone()));
        }
    }

    pub(crate) fn note_bulk_script(&self) {
        let silence_ms = self.context.multiplier.lock().timeout_ms(SILENCE_MS);
        self.bulk_until_ms
            .store(self.context.clock.uptime_ms().0 + silence_ms, Relaxed);
    }

    /// Passes the commands of the control thread to the shards.
    pub(crate) async fn obey(self: Arc<Self>, mut commands: UnboundedReceiver<Vec<ToShards>>) {
        while let Some(batch) = commands.recv().await {
            for (count, command) in (1usize..).zip(batch) {
                match command {
                    ToShards::Command(slot, command) => self.lock_for(slot, 0).obey(slot, command),
                    ToShards::Notice(notice) => {
                        for mut shard in self.iter() {
                            shard.step(Input::Notice(notice.clone()));
                        }
                    }
                    ToShards::Considered(memory) => self.memory.set_considered(memory),
                }
                if count.is_multiple_of(COMMANDS_PER_TURN) {
                    tokio::task::yield_now().await;
                }
            }
        }
    }
}

/// Requests.
impl LockedShard<'_> {
    /// The time at which the lock was requested, or later. It never decreases.
    pub fn now(&self) -> UptimeMs {
        self.now
    }

    /// Reads a key for a client, and marks it as used at all replicas.
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn read(&mut self, key: &Key) -> Result<Option<Entry>, Retry> {
        // The lookup reports the key's eviction, on which `can_read` depends.
        if self.store.has_deferred() {
            self.version(key);
        }
        if self.state.logs.can_read(
            self.now,
            &self.shards.context.routes.read(),
            key.slot(),
            key,
        ) {
            Ok(self.get(key))
        } else {
            Err(self.not_serving(key.slot()))
        }
    }

    /// Like [`LockedShard::read`], at a primary that [should](Logs::can_read_behind_barrier) also
    /// show the writes in flight. The result may go to a client only after a
    /// [barrier](LockedShard::barrier).
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn read_ahead(&mut self, key: &Key) -> Result<Option<Entry>, Retry> {
        if self.state.logs.can_read_behind_barrier(key.slot(), key) {
            Ok(self.get(key))
        } else {
            Err(self.not_serving(key.slot()))
        }
    }

    /// Loads what the next operations need into the CPU's cache, so that their misses overlap.
    pub fn prefetch<'k>(
        &self,
        slots: impl Iterator<Item = Slot>,
        keys: impl Iterator<Item = &'k Key>,
    ) {
        for slot in slots {
            self.state.logs.prefetch(slot);
        }
        self.store
            .prefetch(&SmallVec::<[_; MESSAGES_PER_LOCK]>::from_iter(keys));
    }

    /// Returns whether the writes so far are too small to need the evictions that follow the
    /// release of the lock, and [`LockedShard::now`] is still current.
    pub fn may_stay_locked(&self) -> bool {
        self.store.grown_bytes() <= SMALL_VALUE_BYTES
            && self.shards.context.clock.uptime_ms() <= self.now
    }

    /// Marks a key as used at all replicas.
    pub fn touch(&mut self, key: &Key) {
        self.get(key);
    }

    /// Returns a key's entry whether or not it is current, and without marking it as used.
    pub fn peek(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.store.peek(key, self.now);
        self.settle();
        entry
    }

    /// Like [`LockedShard::peek`], for the version alone.
    pub fn version(&mut self, key: &Key) -> Option<Version> {
        let version = self.store.version(key, self.now);
        self.settle();
        version
    }

    /// Returns a key's version. If it is absent, returns its token, which it gets now if it has
    /// none. Only the primary may call this.
    pub fn watch(&mut self, key: &Key) -> Version {
        if let Some(version) = self.version(key).or_else(|| self.token(key)) {
            return version;
        }
        let me = self.shards.context.config.me;
        let token = Version::new(self.next_version_time(), splitmix::mix(me.0) as u32);
        let activation = self.activation(key.slot());
        self.state.watches.insert(key, activation, token);
        token
    }

    /// Returns the token of a key that has been absent since it was [watched](LockedShard::watch).
    pub fn token(&mut self, key: &Key) -> Option<Version> {
        let activation = self.activation(key.slot());
        self.state.watches.get(key, activation)
    }

    /// Checks that this node may run a write, and returns the version for its entries.
    /// [`LockedShard::peek`] is current from then on, provided that [`LockedShard::commit`] accepts
    /// the permit.
    ///
    /// # Errors
    /// Any [`Retry`] but `Interrupted`.
    pub fn admit(&mut self, request: Request) -> Result<(Permit, Version), Retry> {
        let routes = &self.shards.context.routes;
        let permit = self.state.logs.admit(self.now, &routes.read(), request);
        let permit = permit.map_err(|refusal| self.retry(request.slot, refusal))?;
        let time = self.next_version_time();
        Ok((
            permit,
            Version::new(time, splitmix::mix(request.epoch.to_bits()) as u32),
        ))
    }

    /// Appends a write to its slot's log. `answer` gets the result once all replicas have it.
    ///
    /// A refusal is recorded too. Otherwise, another attempt of the same request could succeed.
    pub fn commit(
        &mut self,
        permit: Permit,
        Evaluated {
            result,
            mut writes,
            unchanged,
        }: Evaluated,
        answer: Answer,
    ) {
        for KeyUpdate { key, delta, .. } in &mut writes {
            // The base can be evicted or expire while a program runs without the lock.
            delta.take_if(|delta| delta.base.is_some() && delta.base != self.version(key));
        }
        let adds_data = match self.check(permit.request().slot, &writes) {
            Ok(adds_data) => adds_data,
            Err(refusal) => return self.commit(permit, refusal.into(), answer),
        };

        for key in &unchanged {
            self.touch(key);
        }
        for KeyUpdate { entry, delta, .. } in writes.iter().rev() {
            if let Some(entry) = entry
                && delta.is_some()
            {
                self.computed.push(entry.value.clone());
            }
        }

        let keys = writes.iter().map(|write| &write.key).chain(&unchanged);
        let keys = Keys::Hashes(keys.map(|key| key_hash(key.position())).collect());

        // An effect is large, and `collect` would copy it several times.
        let mut effects = SmallVec::with_capacity(writes.len());
        for write in writes.drain(..) {
            effects.push(Effect::from(write));
        }
        let effects = if effects.is_empty() {
            None
        } else {
            Some(Effects::Writes(effects))
        };

        self.order(
            permit,
            logs::Write {
                keys,
                effects,
                adds_data,
                reply: Recorded(result),
            },
            answer,
        );
    }

    /// Deletes the keys of the request's slot that are in one of `scopes`.
    pub fn flush(&mut self, request: Request, scopes: Arc<[Scope]>, answer: Answer) {
        match self.admit(request) {
            Ok((permit, version)) => {
                let effects = Some(Effects::Flush(scopes.clone(), version));
                let reply = Recorded(Ok(Outcome::Acknowledged));
                self.order(
                    permit,
                    logs::Write {
                        keys: Keys::Scopes(scopes),
                        effects,
                        adds_data: false,
                        reply,
                    },
                    answer,
                );
            }
            Err(retry) => answer.send(Err(retry)),
        }
    }

    /// Checks that this node has been the slot's primary since
    /// [`Replicas::activations`](crate::Replicas::activations) returned `since`, and that it has
    /// the leases. What it has read in the meantime was then current.
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn validate(&self, slot: Slot, since: u64) -> Result<(), Retry> {
        let is_valid = self.state.logs.is_primary(slot)
            && self.activation(slot) <= since
            && self.shards.context.routes.read().is_current(self.now, slot);
        if is_valid {
            Ok(())
        } else {
            Err(self.not_serving(slot))
        }
    }

    /// Like [`LockedShard::validate`], but answers only once all replicas have the slot's present
    /// state.
    pub fn barrier(&mut self, slot: Slot, since: u64, answer: Answer) {
        if let Err(retry) = self.validate(slot, since) {
            return answer.send(Err(retry));
        }
        if self.store.has_deferred()
            && self.state.logs.backlog_bytes() > 2 * self.delete_bytes_max()
        {
            return answer.send(Err(Retry::Busy));
        }

        self.report_evictions(slot);
        let state = &mut *self.state;
        state.last_barrier += 1;
        let id = RequestId {
            coordinator: Instance(0),
            number: state.last_barrier,
        };

        if state
            .logs
            .barrier(
                self.now,
                &self.shards.context.routes.read(),
                slot,
                id,
                &mut state.outputs,
            )
            .is_ok()
        {
            state.answers.insert((id, slot), answer);
        }

        self.settle();
    }

    /// Returns whether a program runs in the slot without the lock. Other writes must
    /// [wait](LockedShard::wait) for it.
    pub fn is_held(&self, slot: Slot) -> bool {
        self.state.held.contains_key(&slot)
    }

    /// Returns whether anything waits for a held slot.
    pub fn has_waiters(&self, slot: Slot) -> bool {
        self.state
            .held
            .get(&slot)
            .is_some_and(|waiting| !waiting.is_empty())
    }

    /// Marks a slot as held.
    pub fn hold(&mut self, slot: Slot) {
        self.state.held.entry(slot).or_default();
    }

    /// Queues a job behind the program that holds the slot.
    pub fn wait(&mut self, slot: Slot, job: Box<dyn FnOnce() + Send>) {
        self.state
            .held
            .get_mut(&slot)
            .expect("slot should be held")
            .push(job);
    }

    /// Releases a held slot and the lock, and runs the jobs that have waited, in order.
    pub fn release(mut self, slot: Slot) {
        let waiting = self.state.held.remove(&slot);
        drop(self);
        for job in waiting.into_iter().flatten() {
            job();
        }
    }

    fn activation(&self, slot: Slot) -> u64 {
        self.state.activated[slot.index() - self.state.first_slot]
    }

    fn next_version_time(&mut self) -> u64 {
        let clock = &self.shards.context.clock;
        let wall = *self.wall.get_or_insert_with(|| clock.wall());
        let time = &mut self.state.version_time;
        *time = time.saturating_add(1).max(Version::first_at(wall).time());
        *time
    }

    fn get(&mut self, key: &Key) -> Option<Entry> {
        let Some((entry, is_news)) = self.store.get(key, self.now) else {
            self.settle();
            return None;
        };
        let Context {
            routes,
            outbox,
            config,
            ..
        } = &*self.shards.context;
        if is_news && let Some(row) = { routes.read().row(key.slot()).cloned() } {
            for member in row.isr.iter().filter(|member| **member != config.me) {
                outbox.piggyback(*member, Lane::Requests, &DataMessage::Used(key.clone()));
            }
        }
        Some(entry)
    }

    /// Checks that the entries fit in the store and in the frames to each member. Returns whether
    /// they add data.
    fn check(&mut self, slot: Slot, writes: &[KeyUpdate]) -> Result<bool, Refusal> {
        let entries = writes
            .iter()
            .filter_map(|write| Some((&write.key, write.entry.as_ref()?)));
        let adds_data = self.store.check(entries)?;
        let sent_bytes = |write: &KeyUpdate| match (&write.entry, &write.delta) {
            (Some(entry), Some(delta)) if entry.kind != Kind::String => delta.value_bytes(),
            (entry, _) => entry.as_ref().map_or(0, |entry| entry.value.len()),
        };
        let bytes = writes.iter().map(sent_bytes).sum();
        if !self.can_send(slot, bytes) {
            return Err(Refusal::TooLarge(format!(
                "write of {bytes} bytes exceeds the --max-value-size of a replica"
            )));
        }
        Ok(adds_data)
    }

    /// Returns whether a record with `bytes` bytes of values fits in the frames to each member, and
    /// to a learner.
    fn can_send(&self, slot: Slot, bytes: usize) -> bool {
        if bytes <= BATCH_BYTES_MAX {
            return true;
        }
        let Context {
            routes,
            outbox,
            store,
            ..
        } = &*self.shards.context;
        let row = routes.read().row(slot).cloned();
        bytes <= store.value_bytes_max()
            && !row
                .iter()
                .flat_map(|row| row.isr.iter())
                .any(|member| outbox.is_too_large(*member, bytes))
    }

    fn order(&mut self, permit: Permit, write: logs::Write<Cache>, answer: Answer) {
        let Request { id, slot, .. } = *permit.request();
        let State {
            logs,
            outputs,
            answers,
            ..
        } = &mut *self.state;
        let ordered = logs.write(
            self.now,
            &self.shards.context.routes.read(),
            permit.clone(),
            write,
            outputs,
        );
        match ordered {
            Ok(()) => _ = answers.insert((id, slot), answer),
            Err(logs::Refusal::Full) => self.commit(permit, Refusal::OutOfMemory.into(), answer),
            Err(refusal) => answer.send(Err(self.retry(slot, refusal))),
        }
        self.settle();
        self.computed.clear();
    }

    fn retry(&self, slot: Slot, refusal: logs::Refusal) -> Retry {
        match refusal {
            logs::Refusal::NotPrimary | logs::Refusal::Finished => self.not_serving(slot),
            logs::Refusal::Backlog | logs::Refusal::Full => Retry::Busy,
        }
    }

    fn not_serving(&self, slot: Slot) -> Retry {
        Retry::NotServing(self.shards.context.routes.read().row(slot).cloned())
    }
}

/// Transactions.
impl LockedShard<'_> {
    /// Checks that no transaction blocks an operation on `keys`.
    ///
    /// # Errors
    /// [`Refusal::Locked`].
    pub fn check_unlocked<'k>(
        &self,
        mut keys: impl Iterator<Item = &'k Key>,
        is_write: bool,
    ) -> Result<(), Refusal> {
        let logs = &self.state.logs;
        if !logs.has_locks() {
            return Ok(());
        }
        let locked = keys.find(|key| {
            if is_write {
                logs.blocks_write(key)
            } else {
                logs.blocks_read(key)
            }
        });
        locked.map_or(Ok(()), |key| Err(Refusal::Locked(key.clone())))
    }

    /// Checks that locks and intents take less than half of the shard's memory.
    ///
    /// # Errors
    /// [`Refusal::Overloaded`].
    pub fn check_lock_memory(&self) -> Result<(), Refusal> {
        let store = &self.shards.context.store;
        if 2 * self.lock_bytes() * store.shards() < store.bytes_max() {
            Ok(())
        } else {
            Err(Refusal::Overloaded)
        }
    }

    /// Locks at least one key, all in one slot. If the locks are granted, appends the keys'
    /// `snapshots`.
    ///
    /// # Errors
    /// [`Retry::NotServing`].
    pub fn lock(
        &mut self,
        id: TransactionId,
        claims: &[Claim],
        snapshots: &mut Vec<Snapshot>,
    ) -> Result<Grant<Key>, Retry> {
        let slot = claims[0].key.slot();
        let state = &mut *self.state;
        let grant = state.logs.lock(
            slot,
            id,
            claims.iter().map(|claim| (&claim.key, claim.mode)),
            &mut state.outputs,
        );
        self.settle();

        if let Ok(Grant::Held(_)) = grant {
            for Claim { key, mode, is_read } in claims {
                if self.store.has_deferred() {
                    self.version(key);
                }
                let is_use = *is_read || *mode == Mode::Shared;
                let entry = if is_use {
                    self.get(key)
                } else {
                    self.peek(key)
                };
                snapshots.push(match entry {
                    Some(entry) => Snapshot::new(entry, *is_read),
                    None => Snapshot::absent(self.token(key)),
                });
            }
        }
        grant.map_err(|refusal| self.retry(slot, refusal))
    }

    /// See [`Logs::confirm`].
    pub fn confirm(&mut self, slot: Slot, id: TransactionId, token: Option<Token>, answer: Answer) {
        let state = &mut *self.state;
        let has_lasted = state.logs.confirm(slot, id, token, &mut state.outputs);
        self.settle();

        let verdict = Ok(Outcome::Verdict(if has_lasted {
            Verdict::Committed
        } else {
            Verdict::Aborted
        }));
        if has_lasted
            && !self
                .state
                .logs
                .is_settled(self.now, &self.shards.context.routes.read(), slot)
        {
            self.barrier(slot, u64::MAX, answer.holding(verdict));
        } else {
            answer.send(Ok(verdict));
        }
    }

    /// See [`Logs::prepare`]. After a refusal, the transaction must abort.
    pub fn prepare(
        &mut self,
        request: Request,
        commit: CommitId,
        token: Option<Token>,
        accesses: Vec<Access>,
        answer: Answer,
    ) {
        if accesses
            .iter()
            .any(|access| access.key.slot() != request.slot)
        {
            return answer.send(Ok(Err(Refusal::Invalid(
                "an intent has a key of another slot".into(),
            ))));
        }

        let (permit, version) = match self.admit(request) {
            Ok(admitted) => admitted,
            Err(retry) => return answer.send(Err(retry)),
        };

        let has_same_versions = accesses.iter().all(|Access { key, version, .. }| {
            // A token counts only if the key had one when it was locked.
            let token = |shard: &mut Self| version.and(shard.token(key));
            self.version(key).or_else(|| token(self)) == *version
        });
        let intent = match self.intent(request.slot, commit, accesses, version) {
            Ok(Some(intent)) => intent,
            failed => return answer.send(Ok(failed.map(|_| Outcome::Verdict(Verdict::Aborted)))),
        };

        let State { logs, outputs, .. } = &mut *self.state;
        let evidence = Evidence {
            token,
            has_same_versions,
        };
        let ordered = logs.prepare(
            self.now,
            &self.shards.context.routes.read(),
            permit,
            intent,
            evidence,
            outputs,
        );
        self.await_verdict(request, ordered, answer);
    }

    /// See [`Logs::end`].
    pub fn end(&mut self, request: Request, commit: &CommitId, step: Step, answer: Answer) {
        let State { logs, outputs, .. } = &mut *self.state;
        let ordered = logs.end(
            self.now,
            &self.shards.context.routes.read(),
            request,
            commit,
            step,
            outputs,
        );
        self.await_verdict(request, ordered, answer);
    }

    pub(crate) fn lock_bytes(&self) -> usize {
        self.state.logs.lock_bytes()
    }

    /// Returns `None` if the base of a delta is gone.
    fn intent(
        &mut self,
        slot: Slot,
        commit: CommitId,
        accesses: Vec<Access>,
        version: Version,
    ) -> Result<Option<Intent<Cache>>, Refusal> {
        let mut locks = SmallVec::with_capacity(accesses.len());
        let mut hashes = SmallVec::new();
        let mut writes = SmallVec::<[KeyUpdate; 1]>::new();

        for (
            index,
            Access {
                key,
                is_written,
                edit,
                ..
            },
        ) in (0..).zip(accesses)
        {
            locks.push((
                key.clone(),
                if is_written {
                    Mode::Exclusive
                } else {
                    Mode::Shared
                },
            ));
            if is_written {
                hashes.push(key_hash(key.position()));
            }

            let Some(edit) = edit else { continue };
            let stored = if edit.needs_stored() {
                self.peek(&key)
            } else {
                None
            };
            let expires_soon = stored
                .as_ref()
                .is_some_and(|entry| entry.is_expired(self.now + DELTA_BASE_TTL_MS));
            let Some(mut write) =
                edit.apply(key, stored, self.shards.context.store.value_bytes_max())
            else {
                return Ok(None);
            };

            let bytes = write.entry.as_ref().map_or(0, |entry| entry.value.len());
            write
                .delta
                .take_if(|_| expires_soon && self.can_send(slot, bytes));
            if let Some(entry) = &mut write.entry {
                entry.version =
                    Version::new(version.time(), version.tiebreaker().wrapping_add(index));
            }
            writes.push(write);
        }

        let adds_data = self.check(slot, &writes)?;
        let effects: SmallVec<_> = writes.into_iter().map(Effect::from).collect();
        let cost = |Effect { key, entry, delta }: &Effect| {
            Some(
                cost_of(key, entry.as_ref()?)
                    + delta.as_ref().map_or(0, |delta| delta.value_bytes()),
            )
        };

        Ok(Some(Intent {
            commit,
            locks,
            written: Keys::Hashes(hashes),
            added_bytes: if adds_data {
                effects.iter().filter_map(cost).sum()
            } else {
                0
            },
            effects: (!effects.is_empty()).then_some(Effects::Writes(effects)),
        }))
    }

    fn await_verdict(
        &mut self,
        Request { id, slot, .. }: Request,
        ordered: Result<(), logs::Refusal>,
        answer: Answer,
    ) {
        match ordered {
            Ok(()) => _ = self.state.answers.insert((id, slot), answer),
            Err(logs::Refusal::Full) => answer.send(Ok(Err(Refusal::OutOfMemory))),
            Err(refusal) => answer.send(Err(self.retry(slot, refusal))),
        }
        self.settle();
    }
}

/// The inputs and outputs of the state machine.
impl LockedShard<'_> {
    /// Deletes the expired entries of one LRU list. Returns how many entries it has visited, or
    /// `None` if there is nothing to do now.
    pub(crate) fn sweep(&mut self, sweep: Sweep) -> Option<usize> {
        if !self.has_room_for_deletes() {
            return None;
        }
        let visited = self.store.sweep(sweep, self.now);
        self.settle();
        visited
    }

    /// Also frees the slots that have moved away. An owner keeps its entries to shorten its next
    /// transfer, unless it is short of memory that it cannot evict.
    pub(crate) fn tick(&mut self) {
        // A backlog that clients keep long must not defer evictions forever.
        self.store.recall_some();
        self.settle();

        let spare = if self.state.logs.is_idle() {
            SPARE_OUTPUTS
        } else {
            self.step(Input::Tick);
            SPARE_ANSWERS
        };
        self.state.answers.shrink_to(spare);

        let Context {
            view,
            config,
            routes,
            ..
        } = &*self.shards.context;
        let State { prefixes, logs, .. } = &mut *self.state;
        prefixes
            .retain(|key| logs.has_replica(key.slot()) && !routes.read().is_serving(key.slot()));
        self.store.set_partial(prefixes.memory_bytes());

        for slot in mem::take(&mut self.state.released).iter() {
            match (
                self.state.logs.has_replica(slot),
                view.load().owners(slot).contains(&config.me),
            ) {
                (true, _) => {}
                (false, true) if !self.shards.memory.is_exhausted() => {
                    self.state.released.insert(slot);
                }
                (false, _) => self.store.clear(slot),
            }
        }

        self.state.outputs.shrink_to(SPARE_OUTPUTS);
        self.state.dropped.shrink_to(SPARE_OUTPUTS);
    }

    /// Sends the chunk that a learner has asked for, and returns the size of its entries.
    pub(crate) fn send_chunk(&mut self, fetch: &Fetch) -> usize {
        self.report_evictions(fetch.slot);
        let mut chunk = transfer::read(&mut self.store, fetch, self.now);
        let outbox = &self.shards.context.outbox;

        // The learner would evict such an entry at once.
        let too_large = chunk.entries.new.extract_if(.., |(_, entry, _)| {
            outbox.is_too_large(fetch.learner, entry.value.len())
        });
        let pieces = chunk.entries.pieces.extract_if(.., |piece| {
            outbox.is_too_large(
                fetch.learner,
                piece.entry.value.len().saturating_sub(PIECE_BYTES[1]),
            )
        });

        for (key, entry, idle_ms) in
            too_large.chain(pieces.map(|piece| (piece.key, piece.entry, piece.idle_ms)))
        {
            self.step(Input::Remove(
                fetch.slot,
                Victim {
                    key,
                    version: entry.version,
                    reason: DropReason::Evicted(idle_ms),
                },
            ));
        }

        chunk.entries.version_time = self.state.version_time;
        let bytes: usize = chunk
            .entries
            .iter()
            .map(|(_, entry)| entry.value.len())
            .sum();
        self.shards
            .context
            .metrics
            .sync_keys
            .inc_by(chunk.entries.new.len() as u64);
        self.shards.context.metrics.sync_bytes.inc_by(bytes as u64);

        let cost = transfer::cost(&chunk);
        self.step(Input::Chunk(fetch.slot, fetch.learner, chunk));
        cost
    }

    fn receive(&mut self, from: Instance, mut message: logs::Message<Cache>) {
        if let Body::Chunk(chunk, _) = &mut message.body {
            if !self.shards.memory.admits(chunk, &self.store, self.now) {
                return;
            }
            transfer::assemble(
                &mut self.store,
                &mut self.state.prefixes,
                chunk,
                self.shards.context.store.bytes_max(),
            );
        }
        self.is_eviction = match &message.body {
            Body::Append(record, _) => matches!(record.change, Change::Remove(_)),
            body => matches!(body, Body::Evict(_)),
        };
        self.step(Input::Message(from, message));
    }

    fn obey(&mut self, slot: Slot, command: Command) {
        if let Command::Activate = command {
            let index = slot.index() - self.state.first_slot;
            self.state.activated[index] = self.shards.activations.fetch_add(1, Relaxed) + 1;
            let uptime = self.shards.context.clock.uptime();
            self.shards.commits.note_all(slot, uptime);
        }
        self.step(Input::Command(slot, command));
        self.store
            .set_primary(slot, self.state.logs.is_primary(slot));
    }

    /// Each delete is a record, and clients need room for theirs.
    fn delete_bytes_max(&self) -> usize {
        self.shards.context.config.backlog_bytes_max / 8
    }

    fn has_room_for_deletes(&self) -> bool {
        self.state.logs.backlog_bytes() <= self.delete_bytes_max()
    }

    /// Reports the evictions that the store has deferred in a slot.
    fn report_evictions(&mut self, slot: Slot) {
        self.store.recall_slot(slot);
        self.settle();
    }

    fn step(&mut self, input: Input<Cache>) {
        self.feed(input);
        self.settle();
    }

    fn feed(&mut self, input: Input<Cache>) {
        let state = &mut *self.state;
        state.logs.step(input, &mut state.outputs);
    }

    /// Carries out the outputs, and reports the evictions that they cause, until there are no more
    /// of either.
    fn settle(&mut self) {
        loop {
            while !self.state.outputs.is_empty() {
                let mut outputs = mem::take(&mut self.state.outputs);
                for output in outputs.drain(..) {
                    self.carry_out(output);
                }
                outputs.append(&mut self.state.outputs);
                self.state.outputs = outputs;
            }

            if self.store.has_deferred()
                && self.has_room_for_deletes()
                && !is_injected("late-evictions")
            {
                self.store.recall_some();
            }

            let State {
                logs,
                outputs,
                dropped,
                watches,
                ..
            } = &mut *self.state;
            self.store.take_dropped(dropped);
            if dropped.is_empty() {
                return self
                    .store
                    .set_reserved(logs.reserved_bytes() + watches.memory_bytes());
            }

            for Dropped {
                key,
                version,
                reason,
            } in dropped.drain(..)
            {
                logs.step(
                    Input::Evicted(
                        key.slot(),
                        Victim {
                            key,
                            version,
                            reason,
                        },
                    ),
                    outputs,
                );
            }
        }
    }

    fn carry_out(&mut self, output: Output<Cache>) {
        let context = &*self.shards.context;
        match output {
            Output::Send(to, lane, message) => {
                let lane = if lane == logs::Lane::Small {
                    Lane::Requests
                } else {
                    Lane::Replication
                };
                if self.is_eviction || matches!(message.body, Body::Evict(_)) {
                    context
                        .outbox
                        .piggyback(to, lane, &DataMessage::Protocol(message));
                } else {
                    context
                        .outbox
                        .send(to, lane, &DataMessage::Protocol(message));
                }
            }
            Output::Event(slot, event) => context.tell(control::Input::Event(slot, event)),
            Output::Apply(slot, record) => self.apply(slot, &record),
            Output::Reply(slot, id, Recorded(result)) => self.answer(slot, id, result),
            Output::Passed(slot, id) => self.answer(slot, id, Ok(Outcome::Acknowledged)),
            Output::Retry(slot, id) => _ = self.state.answers.remove(&(id, slot)),
            Output::EvictionRequested(slot, victim) => self.consider_eviction(slot, victim),
            Output::Digest(slot, cursor) => {
                let digest = transfer::digest(
                    &mut self.store,
                    &self.state.prefixes,
                    slot,
                    cursor,
                    self.now,
                );
                self.feed(Input::Digest(slot, cursor, digest.into()));
            }
            Output::ReadChunk(slot, learner, cursor, digest) => {
                // Sending fails only once the node has stopped.
                let _ = self.shards.to_transfers.send(Fetch {
                    slot,
                    learner,
                    cursor,
                    digest: *digest,
                });
            }
            Output::Install(slot, chunk) => {
                self.observe(chunk.entries.version_time);

                let is_ahead =
                    |key: &Key| chunk.next.is_some_and(|next| next <= key.position().into());
                self.state
                    .prefixes
                    .retain(|key| key.slot() != slot || is_ahead(key));
                self.store.set_partial(self.state.prefixes.memory_bytes());

                transfer::install(&mut self.store, slot, &chunk, self.now);
                let too_large = |Piece { key, entry, .. }| Dropped {
                    key,
                    version: entry.version,
                    reason: DropReason::TooLarge,
                };
                self.state
                    .dropped
                    .extend(chunk.entries.pieces.into_iter().map(too_large));
                self.shards.memory.check_full(&self.store);
            }
            Output::Release(slot) => self.state.released.insert(slot),
            Output::Signal(slot, id, signal) if id.coordinator == context.config.me => {
                context.open.signal(slot, id, signal);
            }
            Output::Signal(slot, id, signal) => {
                context.outbox.send(
                    id.coordinator,
                    Lane::Requests,
                    &DataMessage::Signal(slot, id, signal),
                );
            }
            Output::Poll(coordinator) => _ = context.polls.lock().insert(coordinator),
            Output::Recover(slot, commit) => {
                context.orphans.lock().entry(commit).or_default().push(slot);
            }
        }
    }

    fn answer(&mut self, slot: Slot, id: RequestId, result: Result<Outcome, Refusal>) {
        if let Some(answer) = self.state.answers.remove(&(id, slot)) {
            answer.send(Ok(result));
        }
    }

    /// Replicas report their reads to each other, so they differ much only about a use that was
    /// still on its way.
    fn consider_eviction(&mut self, slot: Slot, victim: Victim) {
        let is_in_use = self.store.idle_ms(&victim.key, self.now).is_some_and(|ms| {
            let is_more_recent = match victim.reason {
                DropReason::Evicted(idle_ms) => ms < idle_ms / 2,
                DropReason::Expired => true,
                DropReason::TooLarge => false,
            };
            is_more_recent || self.store.version(&victim.key, self.now) != Some(victim.version)
        });
        let entry = is_in_use
            .then(|| self.store.peek(&victim.key, self.now))
            .flatten();
        if !entry
            .as_ref()
            .is_some_and(|entry| self.can_send(slot, entry.value.len()))
        {
            return self.feed(Input::Remove(slot, victim));
        }
        self.shards.context.metrics.restored_entries.inc();
        let effect = Effect {
            entry,
            key: victim.key,
            delta: None,
        };
        self.feed(Input::Restore(slot, Effects::Writes(smallvec![effect])));
    }

    fn apply(&mut self, slot: Slot, record: &logs::Record<Cache>) {
        match &record.change {
            Change::None | Change::Prepare(_) | Change::End(..) => {}
            Change::Effects(Effects::Writes(effects)) => {
                for effect in effects {
                    if !record.completes_request() {
                        let uptime = self.shards.context.clock.uptime();
                        self.shards.commits.note(&effect.key, uptime);
                    }
                    if !is_injected("token-outlives-write") {
                        self.state.watches.remove(&effect.key);
                    }
                    self.apply_effect(effect);
                }
                self.shards.memory.check_full(&self.store);
            }
            Change::Effects(Effects::Flush(scopes, version)) => {
                self.observe(version.time());
                self.store.flush(slot, scopes, *version);
            }
            Change::Remove(victim) => self.store.evict(&victim.key, self.now),
            Change::Purge(_) if is_injected("merge-keeps-keys") => {}
            Change::Purge(purge) => self.purge(slot, purge),
        }
    }

    fn purge(&mut self, slot: Slot, Purge { keys, cause }: &Purge) {
        if keys.is_all() {
            self.store.clear(slot);
        } else {
            let is_kept = |key: &[u8], position, _| !keys.contains(key, key_hash(position));
            self.store.retain(transfer::start(slot, 0), None, is_kept);
        }

        let context = &self.shards.context;
        if !is_injected("silent-loss") {
            context
                .losses
                .lock()
                .entry(*cause)
                .or_default()
                .insert(slot);
            context.has_losses.notify_one();
        }
    }

    fn apply_effect(&mut self, Effect { key, entry, delta }: &Effect) {
        let Some(entry) = entry else {
            return self.store.remove(key, self.now);
        };
        self.observe(entry.version.time());
        let Some(delta) = delta else {
            return self.store.put(key, entry, false, self.now.into(), self.now);
        };

        self.state.prefixes.apply(key, delta, entry.version);
        let value = self.computed.pop().or_else(|| {
            let base = match delta.base {
                Some(version) => {
                    self.store
                        .base(key)
                        .filter(|base| base.version == version)?
                        .value
                }
                None => Value::default(),
            };
            let value = delta.apply(
                entry.kind,
                base,
                self.shards.context.store.value_bytes_max(),
            );

            // The value is too large for this node, which counts as an eviction.
            if value.is_none() {
                self.state.dropped.push(Dropped {
                    key: key.clone(),
                    version: entry.version,
                    reason: DropReason::TooLarge,
                });
            }
            value
        });

        match value {
            Some(value) => {
                self.store.put(
                    key,
                    &Entry {
                        value,
                        ..entry.clone()
                    },
                    true,
                    self.now.into(),
                    self.now,
                );
            }
            None => self.store.remove(key, self.now),
        }
    }

    /// Keeps the versions of a slot increasing if this node becomes its primary.
    fn observe(&mut self, version_time: u64) {
        self.state.version_time = self.state.version_time.max(version_time);
    }
}

impl From<Refusal> for Evaluated {
    fn from(refusal: Refusal) -> Evaluated {
        Evaluated {
            result: Err(refusal),
            writes: SmallVec::new(),
            unchanged: SmallVec::new(),
        }
    }
}

impl Drop for FinishWrites<'_> {
    fn drop(&mut self) {
        let Some((shards, now)) = self.0 else { return };
        // Locking a shard replicates its evictions.
        shards
            .context
            .store
            .finish_writes(now, |number| shards.lock_at(number, now).finish.0 = None);
    }
}
