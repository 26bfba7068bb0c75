//! A node's replicas: the store, joined to the state machines of [`shoal_replication`] and to the
//! other nodes.
//!
//! This crate is the protocol's *driver*. It carries messages, applies records and keeps time, but
//! it decides nothing about who may read or write. Invariant: an entry changes only under its
//! [`LockedShard`]'s lock, by a record, a chunk, or an eviction that the state machine is told
//! about before it can affect a read or a write.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `shard` | reads and writes under one lock, and the outputs of `Logs` |
//! | `views` | runs `Control` on the control thread |
//! | `outbox` | one ordered stream of packets for each peer and lane |
//! | `transfer`, `pieces` | digests and chunks |
//! | `restart` | saves and loads the replicas |
//! | `pacing` | leaves clients most of the time during transfers |
//! | `maintenance` | ticks, expiration, and freeing what is flushed or has moved |
//! | `numbers`, `open` | this node's unfinished requests and transactions |
//! | `commits`, `watches` | what reads without locks need to notice a write |
//! | `journal` | the recent changes of this primary, for the nodes whose clients wait for keys |
//! | `payload`, `outcome` | what records contain |

#![forbid(unsafe_code)]

mod commits;
mod context;
mod journal;
mod maintenance;
mod memory;
mod numbers;
mod open;
mod outbox;
mod outcome;
mod pacing;
mod payload;
mod pieces;
mod restart;
mod shard;
mod transfer;
mod views;
mod watches;

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::RwLock;
use shoal_link::Lane;
use shoal_replication::timing::{HEARTBEAT_MS, Multiplier};
use shoal_replication::transaction::{CommitId, TransactionId};
use shoal_replication::views::{Control, Input, Member, Settings, Standing};
use shoal_replication::{Config, Instance, Loss, Routes, Row};
use shoal_runtime::{NodeClock, Threads, critical_forever, task};
use shoal_store::{Store, StoreConfig, Sweep};
use shoal_telemetry::Metrics;
use shoal_types::{Slot, SlotSet, UptimeMs};
use tokio::sync::Notify;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;
use tracing::debug;

use self::context::Context;
use self::journal::SharedJournal;
pub use self::journal::{COVER_MS, Change, Changes, Poll};
pub use self::numbers::{Numbers, Reservation};
pub use self::open::OpenTransaction;
use self::outbox::Outbox;
pub use self::outbox::{Envelope, Peer, Transport};
pub use self::outcome::{Answer, Attempt, Outcome, Probed, Refusal, Retry, Sink};
use self::pacing::Pacer;
pub use self::payload::{ControlMessage, DataMessage};
pub use self::restart::{Format, Loaded, SavedRecord, Stopped};
use self::shard::Shards;
pub use self::shard::{Claim, Evaluated, LockedShard};
pub use self::views::{Heir, Views};

/// A shard's backlog may take `1 / BACKLOG_SHARE` of its memory, within this range.
const BACKLOG_BYTES: [usize; 2] = [1 << 20, 2 << 20];
const BACKLOG_SHARE: usize = 64;
/// The maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 1000;

/// The settings of [`Replicas`].
#[derive(Clone, Debug)]
pub struct ReplicasConfig {
    /// This node.
    pub me: Member,
    /// `--copies`.
    pub copies: NonZeroU8,
    /// `--quorum`.
    pub quorum: usize,
    /// `--repair-delay`.
    pub repair_delay: Duration,
    /// For a simulation, whose clock stands still while a node works: the bytes of entries that this
    /// node reads for learners in a second.
    pub simulated_transfer_rate: Option<usize>,
    /// The store's limits.
    pub store: StoreConfig,
    /// `--join-timeout`.
    pub join_timeout: Duration,
}

/// How far this node's slots are from where the ring wants them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The number of slots that the ring gives to this node, but that it does not serve.
    pub missing: usize,
    /// The number of slots in whose ISR this node is, but whose ISR differs from the ring's owners.
    pub moving: usize,
}

impl Placement {
    /// The number of slots of either kind. A healthy node has none.
    pub fn unsettled(self) -> usize {
        self.missing + self.moving
    }
}

/// The replicas of one node.
pub struct Replicas {
    context: Arc<Context>,
    shards: Arc<Shards>,
    views: Arc<Views>,
    slots: SlotSet,
}

impl Replicas {
    /// Creates empty replicas, and spawns their tasks. The node takes no part in the protocol
    /// before [`Views::begin`].
    pub fn start(
        ReplicasConfig {
            me,
            copies,
            quorum,
            repair_delay,
            simulated_transfer_rate,
            store,
            join_timeout,
        }: ReplicasConfig,
        transport: Arc<dyn Transport>,
        threads: &Threads,
        clock: NodeClock,
        metrics: Arc<Metrics>,
        tasks: &mut JoinSet<()>,
    ) -> Replicas {
        let store = Store::new(store);
        let config = Config {
            backlog_bytes_max: (store.bytes_max() / store.shards() / BACKLOG_SHARE)
                .clamp(BACKLOG_BYTES[0], BACKLOG_BYTES[1]),
            quorum,
            started_unix_s: (clock.wall_at(UptimeMs::default()).0 / 1000) as u32,
            batch_requests: BATCH_OPERATIONS_MAX as u64,
            repair_delay_ms: repair_delay.as_millis() as u64,
            ..Config::new(me.instance, copies)
        };

        let (to_control, orders) = unbounded_channel();
        let (to_shards, commands) = unbounded_channel();
        let (to_pacer, steps) = unbounded_channel();
        let context = Arc::new(Context {
            config,
            journal: SharedJournal::new(store.bytes_max()),
            store,
            routes: RwLock::new(Routes::new(config)),
            installed: None.into(),
            successor: config.me.0.into(),
            multiplier: <_>::default(),
            groups: None.into(),
            changed: Notify::new(),
            outbox: Outbox::new(config.me, transport, clock.clone()),
            numbers: Numbers::default(),
            open: <_>::default(),
            polls: <_>::default(),
            orphans: <_>::default(),
            has_orphans: Notify::new(),
            losses: <_>::default(),
            has_losses: Notify::new(),
            to_control,
            clock,
            metrics,
        });

        let shards = Arc::new(Shards::new(context.clone(), Pacer::new(to_pacer)));
        let settings = Settings::new(config, me, join_timeout.as_millis() as u64);
        let views = Arc::new(Views::new(context.clone(), settings, to_shards));

        let running = critical_forever("views", views.clone().run(orders));
        threads.on_control(|| tasks.spawn(task(running)));
        tasks.spawn(task(critical_forever(
            "replication",
            shards.clone().obey(commands),
        )));
        let transfers = pacing::run(shards.clone(), steps, simulated_transfer_rate);
        tasks.spawn(task(critical_forever("transfers", transfers)));
        let shared = context.clone();
        tasks.spawn(task(critical_forever("replication", async move {
            shared.outbox.flush().await;
        })));
        let shared = context.clone();
        tasks.spawn(task(critical_forever("replication", async move {
            shared.outbox.flush_late().await;
        })));
        tasks.spawn(task(critical_forever(
            "expiry",
            maintenance::run(shards.clone()),
        )));

        Replicas {
            context,
            shards,
            views,
            slots: Slot::all().take(Slot::used()).collect(),
        }
    }

    /// The control plane.
    pub fn views(&self) -> &Views {
        &self.views
    }

    /// Renews the leases now, so that they share a write with another heartbeat. Call this on the
    /// control thread.
    pub fn heartbeat(&self, multiplier: Multiplier) {
        *self.context.multiplier.lock() = multiplier;
        self.views.heartbeat();
    }

    /// Ends the current repair delay at every node that receives the message.
    pub fn repair_now(&self) {
        self.context.tell(Input::RepairNow);
        self.context
            .outbox
            .broadcast(Lane::Control, &ControlMessage::RepairNow);
    }

    /// Handles a packet from another node. One of the control lane must be handled on the control
    /// thread.
    pub fn receive(
        &self,
        Envelope {
            from,
            to,
            lane,
            packet,
        }: Envelope,
    ) {
        // It is for an earlier process at this address.
        if to != self.me() {
            return;
        }
        let handled = if lane == Lane::Control {
            let messages = packet.decode();
            messages.map(|messages| self.views.receive(from, messages))
        } else {
            self.shards.receive_packet(from, packet)
        };
        if let Err(error) = handled {
            self.context.metrics.link_rejected.inc();
            debug!(%error, "invalid replication packet");
        }
    }

    /// Locks the shard of `slot`. `bytes` is the size of the values that the caller may store.
    pub fn lock(&self, slot: Slot, bytes: usize) -> LockedShard<'_> {
        self.shards.lock_for(slot, bytes)
    }

    /// Runs `job` once no program [holds](LockedShard::hold) the slot, on this thread or on that of
    /// the program.
    pub fn when_free(
        self: &Arc<Self>,
        slot: Slot,
        job: impl FnOnce(&mut LockedShard<'_>) + Send + 'static,
    ) {
        let mut shard = self.lock(slot, 0);
        if shard.is_held(slot) {
            let this = self.clone();
            shard.wait(slot, Box::new(move || this.when_free(slot, job)));
        } else {
            job(&mut shard);
        }
    }

    /// Like [`LockedShard::validate`] for each of `slots`, but a slot succeeds only once all
    /// replicas have its present state. The results go to `sink`, indexed by slot.
    pub fn barrier(self: &Arc<Self>, slots: &SlotSet, since: u64, sink: &Arc<dyn Sink>) {
        for slot in slots.iter() {
            let answer = Answer::new(sink.clone(), slot.index());
            self.when_free(slot, move |shard| shard.barrier(slot, since, answer));
        }
    }

    /// Begins an attempt of a transaction that this node coordinates. Its locks end after a few
    /// heartbeats, unless it `is_renewed`.
    pub fn open_transaction(&self, began_us: u64, is_renewed: bool) -> OpenTransaction {
        self.context.open.open(self.me(), began_us, is_renewed)
    }

    /// Tells a slot's `primary` to release the locks of a transaction. If the message is lost, they
    /// expire.
    pub fn unlock(&self, primary: Instance, slot: Slot, id: TransactionId) {
        if primary == self.me() {
            self.shards
                .receive(primary, &mut vec![DataMessage::Unlock(slot, id)]);
        } else {
            self.context
                .outbox
                .send(primary, Lane::Requests, &DataMessage::Unlock(slot, id));
        }
    }

    /// Waits for transactions whose coordinators are silent, and returns the slots at this primary
    /// that have their intents. Only one task may use this.
    pub async fn orphans(&self) -> BTreeMap<CommitId, Vec<Slot>> {
        self.context.has_orphans.notified().await;
        std::mem::take(&mut self.context.orphans.lock())
    }

    /// Waits until this node deletes keys that are lost, and returns their slots since the last
    /// call. Only one task may use this.
    pub async fn losses(&self) -> BTreeMap<Loss, SlotSet> {
        self.context.has_losses.notified().await;
        std::mem::take(&mut self.context.losses.lock())
    }

    /// Adds every slot to the next [`Replicas::losses`], because this node has started over.
    pub fn report_start_over(&self) {
        let mut losses = self.context.losses.lock();
        losses.insert(Loss::Replicas, self.slots.clone());
        self.context.has_losses.notify_one();
    }

    /// Returns whether any node has just said that it runs a bulk transaction, which holds its locks
    /// for long.
    pub fn has_bulk_transaction(&self) -> bool {
        self.context.clock.uptime_ms().0 < self.shards.bulk_until_ms.load(Relaxed)
    }

    /// The settings of the protocol.
    pub fn config(&self) -> Config {
        self.context.config
    }

    /// Deletes the expired entries among about `visits_max`.
    pub fn sweep(&self, visits_max: usize) {
        maintenance::sweep(&self.shards, &mut 0, Sweep::All, visits_max);
    }

    /// Brings the metrics of evictions and expirations up to date. They otherwise lag by one tick.
    pub fn record_statistics(&self) {
        maintenance::record_statistics(&self.context);
    }

    /// Returns the slots that keys are hashed into.
    pub fn slots(&self) -> &SlotSet {
        &self.slots
    }

    /// This node.
    pub fn me(&self) -> Instance {
        self.context.config.me
    }

    /// The store, for its statistics and limits. Its entries are current only as a [`LockedShard`]
    /// says.
    pub fn store(&self) -> &Store {
        &self.context.store
    }

    /// The numbers of this node's requests.
    pub fn numbers(&self) -> &Numbers {
        &self.context.numbers
    }

    /// Returns a known node.
    pub fn peer(&self, instance: Instance) -> Option<Peer> {
        self.context.outbox.peer(instance)
    }

    /// Returns the row of `slot` in the installed view.
    pub fn row(&self, slot: Slot) -> Option<Row> {
        self.context.routes.read().row(slot).cloned()
    }

    /// Loads the routes of `slots` into the CPU's cache, so that their misses overlap.
    pub fn prefetch(&self, slots: impl Iterator<Item = Slot>) {
        let routes = self.context.routes.read();
        for slot in slots {
            routes.prefetch(slot);
        }
    }

    /// Locks the rows, to read many. The caller must take no other lock meanwhile.
    pub fn routes(&self) -> impl Deref<Target = Routes> {
        self.context.routes.read()
    }

    /// Returns for how long no transaction across slots has written one of `slots` at this node.
    pub fn commit_age(&self, slots: impl IntoIterator<Item = Slot>) -> Duration {
        let uptime = self.context.clock.uptime();
        let ages = slots
            .into_iter()
            .map(|slot| self.shards.commits.age(slot, uptime));
        ages.min().unwrap_or(Duration::MAX)
    }

    /// Returns the place in `row` of the member to read from first: this node, its successor, or
    /// else the primary. Reads that go to the same node share their frames, and each node has
    /// another successor.
    pub fn first_reader(&self, row: &Row) -> usize {
        let preferred = [self.me(), Instance(self.context.successor.load(Relaxed))];
        preferred
            .iter()
            .find_map(|node| row.isr.iter().position(|member| member == node))
            .unwrap_or(0)
    }

    /// Returns whether a read of `slot` at this node is worth trying.
    pub fn is_serving(&self, slot: Slot) -> bool {
        self.context.routes.read().is_serving(slot)
    }

    /// Returns whether `row` has fewer replicas than the ring wants.
    pub fn is_degraded(&self, slot: Slot, row: &Row) -> bool {
        // The first test saves most writes a cache miss.
        row.isr.len() < self.context.config.copies.get().into()
            && row.isr.len() < self.context.with_owners(slot, <[_]>::len)
    }

    /// Returns the nodes of `row`, if all of them are former members.
    pub fn former_nodes(&self, row: &Row) -> Option<Vec<(Member, Standing)>> {
        let installed = self.context.installed.load();
        let roster = &installed.as_ref()?.roster;
        let former = |node: &Instance| {
            let known = roster.get(*node);
            known.filter(|(_, standing)| !standing.is_member()).cloned()
        };
        row.isr.iter().map(former).collect()
    }

    /// Groups those of `slots` that have a row by their primaries.
    pub fn by_primary(&self, slots: &SlotSet) -> BTreeMap<Instance, SlotSet> {
        self.context.with_groups(|_, groups| {
            let parts = groups
                .by_primary
                .iter()
                .map(|(primary, own)| (*primary, own.intersection(slots)));
            parts.filter(|(_, part)| !part.is_empty()).collect()
        })
    }

    /// Returns those of `slots` whose primary is this node, and in which it has every acknowledged
    /// write.
    pub fn current(&self, slots: &SlotSet) -> SlotSet {
        let now = self.context.clock.uptime_ms();
        self.context.with_groups(|routes, groups| {
            let mut current = SlotSet::empty();
            let is_current = |group: &&SlotSet| {
                group
                    .iter()
                    .next()
                    .is_some_and(|slot| routes.is_current(now, slot))
            };
            for group in groups.own_by_isr.values().filter(is_current) {
                current.add(group);
            }
            current.intersection(slots)
        })
    }

    /// Answers a poll for the changes of this primary's slots.
    pub async fn changes(&self, poll: &Poll) -> Changes {
        if poll.primary != self.me() {
            return Changes {
                is_foreign: true,
                ..Changes::default()
            };
        }

        // The shards give up their replicas, and report those last records, after `Control` has.
        let journal = &self.context.journal;
        let has_ended =
            journal.is_ending() && !self.shards.iter().any(|shard| shard.has_replicas());
        let changes = journal.read(poll).await;
        Changes {
            covered: self.current(&poll.slots),
            has_committed: journal.has_committed(),
            is_last: has_ended && !changes.has_more,
            ..changes
        }
    }

    /// Gives the nodes that poll this one time to fetch its last changes. Call this after the handoff.
    pub async fn end_changes(&self) {
        if self.context.journal.end() {
            let ms = self.context.multiplier.lock().timeout_ms(HEARTBEAT_MS);
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
    }

    /// Returns the members of the installed view.
    pub fn running(&self) -> Vec<Instance> {
        let installed = self.context.installed.load();
        let members = installed.iter().flat_map(|view| view.roster.members());
        members.collect()
    }

    /// Returns how often this node has begun to serve a slot; see [`LockedShard::validate`].
    pub fn activations(&self) -> u64 {
        self.shards.activations.load(Relaxed)
    }

    /// Waits until [`Replicas::placement`] may have changed since the last call. Only one task may
    /// use this.
    pub async fn changed(&self) {
        self.context.changed.notified().await;
    }

    /// Compares the slot table with the ring. It visits every slot.
    pub fn placement(&self) -> Placement {
        let mut placement = Placement::default();
        let Some(view) = self.context.installed.load_full() else {
            return placement;
        };

        let routes = self.context.routes.read();
        for slot in self.slots.iter() {
            let owners = view.owners.of(slot);
            let isr = routes.row(slot).map_or(&[][..], |row| &row.isr);
            if owners.contains(&self.me()) && !routes.is_serving(slot) {
                placement.missing += 1;
            }
            if isr.contains(&self.me()) && isr != owners {
                placement.moving += 1;
            }
        }
        placement
    }

    /// Returns the number of missing slots that this node does not copy for lack of memory.
    pub fn waiting_slots(&self) -> usize {
        let waiting = self.views.inspect(Control::waiting_slots);
        waiting.unwrap_or(0).max(self.stopped_slots())
    }

    /// Returns the number of those that no eviction and no delay makes room for.
    pub fn stopped_slots(&self) -> usize {
        let memory = self.shards.memory.recent_shortage();
        let stopped = self.views.inspect(|control| control.stopped_slots(memory));
        stopped.unwrap_or(0)
    }
}
