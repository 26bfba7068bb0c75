//! One shard of the store together with its [`Logs`]: reads, writes, and what the state machine
//! asks for.
//!
//! Invariant: between two calls on a [`LockedShard`], the store has every record. `Logs` knows of
//! an eviction before a request, a scan or a learner finds the key missing.

mod outputs;
mod requests;
mod transactions;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::fast::FixedState;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use shoal_commands::KeyUpdate;
use shoal_link::{Lane, Packet, PacketError};
use shoal_replication::logs::{Input, Output, RequestId};
use shoal_replication::timing::SILENCE_MS;
use shoal_replication::transaction::{Mode, Open};
use shoal_replication::{Instance, Logs};
use shoal_store::{Dropped, ShardGuard};
use shoal_types::{Key, Slot, SlotSet, UnixMs, UptimeMs, Value};
use smallvec::SmallVec;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::commits::Commits;
use crate::context::{Context, ToShards};
use crate::memory::MemoryState;
use crate::outcome::{Answer, Outcome, Refusal};
use crate::pacing::Pacer;
use crate::payload::{Cache, DataMessage};
use crate::pieces::Prefixes;
use crate::watches::Watches;

/// The number of commands after which requests get their turn on a worker.
const COMMANDS_PER_TURN: usize = 256;
/// The number of consecutive messages for one shard that are handled without releasing its lock.
const MESSAGES_PER_LOCK: usize = 16;
/// The number of messages that are decoded at a time.
const MESSAGES_PER_PART: usize = 32;
/// The tokens of watched keys may take `1 / WATCHES_SHARE` of a shard's memory.
const WATCHES_SHARE: usize = 64;

/// All shards of a node.
pub(crate) struct Shards {
    pub(crate) context: Arc<Context>,
    pub(crate) memory: MemoryState,
    /// How often this node has begun to serve a slot.
    pub(crate) activations: AtomicU64,
    /// The uptime until which some node counts as running a bulk transaction.
    pub(crate) bulk_until_ms: AtomicU64,
    pub(crate) commits: Commits,
    pub(crate) pacer: Pacer,
    states: Box<[Mutex<State>]>,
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
    /// The latest [`Version::time`](shoal_types::Version::time) of any slot.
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
    pub writes: SmallVec<KeyUpdate, 1>,
    /// The other keys that it could have changed.
    pub unchanged: SmallVec<Key, 1>,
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
    pub(crate) fn new(context: Arc<Context>, pacer: Pacer) -> Shards {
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
            pacer,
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
        let started = clock.now();
        drop(store.reserve_copy(packet.len(), started.ms()));

        let mut chunks = 0;
        let result =
            packet.decode_in_parts(MESSAGES_PER_PART, |messages: &mut Vec<DataMessage>| {
                chunks += messages.iter().filter(|message| message.is_chunk()).count();
                self.receive(from, messages);
            });
        if chunks > 0 {
            self.pacer
                .note_install(clock.now().since(started) / chunks as u32);
        }
        result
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
                steps.map(DataMessage::slot),
                next.filter_map(DataMessage::key),
            );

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
                    DataMessage::BulkTransaction => self.note_bulk_transaction(),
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

    pub(crate) fn note_bulk_transaction(&self) {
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
