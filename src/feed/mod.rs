//! The change feed, which tells this node's clients that keys have changed. Blocking commands,
//! client tracking and HTTP waits are built on it.
//!
//! A client's *watches* stay at its node, and nothing is replicated for them. The node long-polls
//! the primaries of their slots, each of which keeps a journal of its [`Change`]s. A reply *covers*
//! the slots whose further changes the next reply will have. Where changes may be missing, a *gap*
//! fires every watch of the slot, so in a failure waiting degrades to polling.
//!
//! Invariant: a watch can fire needlessly, but is never missed. A client that watches a key and
//! then reads it, at any replica, either sees a change or has its watch fired by it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `covers` | which slots are wanted, which are covered, and where that leaves gaps |
//! | `watches` | which watches a change fires |
//! | `watcher` | one client's watches |
//! | `waiter`, `tickets` | whose turn it is to pop, at this node and among all nodes |
//! | `notifications`, `sources` | keyspace notifications, which follow the journals of all members |

mod covers;
mod notifications;
mod sources;
mod tickets;
mod waiter;
mod watcher;
mod watches;

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use self::covers::Covers;
pub(crate) use self::notifications::Notifications;
pub use self::tickets::Ticket;
pub(crate) use self::tickets::Tickets;
use self::waiter::Queues;
pub(crate) use self::waiter::{Turn, Waiter};
pub(crate) use self::watcher::Watcher;
use self::watches::Watches;
pub(crate) use self::watches::{Fired, NoMemory};
use crate::link::Carries;
use crate::membership::Peers;
use crate::replication::Instance;
use crate::replication::timing::HEARTBEAT_MS;
use crate::replication_driver::{COVER_MS, Change, Changes, Poll, Replicas};
use crate::runtime::NodeClock;
use crate::telemetry::Metrics;
use crate::types::{Slot, SlotSet, UptimeMs};

/// The interval between the gaps of an uncovered slot, and the longest wait for a primary.
const TICK: Duration = Duration::from_millis(HEARTBEAT_MS);
/// The least average time between the polls of a node, to all primaries together. The changes in
/// between share a reply.
const POLL_INTERVAL: Duration = Duration::from_micros(250);
/// The delay after a poll that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// One node's watches and polls.
pub(crate) struct Feed {
    state: Mutex<State>,
    /// Tells [`Feed::run`] that a poller has been added.
    has_new_poller: Notify,
    /// Whether [`Feed::cover`] has ever been called. Until then, a write need not lock the state.
    has_trackers: AtomicBool,
    replicas: Arc<Replicas>,
    clock: NodeClock,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct State {
    covers: Covers,
    watches: Watches,
    queues: Queues,
    pollers: BTreeMap<Instance, Poller>,
    /// The slots of [`Feed::note_writes`] that have not been polled since.
    written: SlotSet,
}

/// The polls to one primary, of which one is in flight.
#[derive(Default)]
struct Poller {
    is_running: bool,
    /// The slots of the latest poll.
    slots: SlotSet,
    /// Those of [`State::written`] that wait for a reply.
    written: SlotSet,
    /// Those who want a poll that is answered at once. Each is dropped after its reply.
    urgent: Vec<oneshot::Sender<()>>,
    has_urgent: Arc<Notify>,
}

impl Feed {
    pub(crate) fn new(replicas: Arc<Replicas>, clock: NodeClock, metrics: Arc<Metrics>) -> Feed {
        Feed {
            state: Mutex::default(),
            has_new_poller: Notify::new(),
            has_trackers: AtomicBool::new(false),
            replicas,
            clock,
            metrics,
        }
    }

    /// Polls the primaries of the wanted slots. It never returns.
    pub(crate) async fn run<M: Carries<Poll, Changes>>(self: Arc<Self>, peers: Peers<M>) {
        let mut running = FuturesUnordered::new();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => self.tick(),
                () = self.has_new_poller.notified() => {}
                Some(()) = running.next() => {}
            }
            for (primary, poller) in &mut self.state.lock().pollers {
                if !mem::replace(&mut poller.is_running, true) {
                    running.push(self.poll(&peers, *primary, poller.has_urgent.clone()));
                }
            }
        }
    }

    /// Waits briefly until a watch in `slots` would not fire for the past: for the gap with which a
    /// cover begins, or for a write through this node whose change is still on its way.
    pub(crate) async fn cover(&self, slots: SlotSet) {
        self.has_trackers.store(true, Relaxed);
        let mut behind = slots.clone();
        {
            let state = &mut *self.state.lock();
            state.covers.want(&slots);
            state.covers.subtract_covered(&mut behind);
            let polled = state.pollers.values().map(|poller| &poller.written);
            for written in polled.chain([&state.written]) {
                behind.add(&written.intersection(&slots));
            }
        }
        self.catch_up(&behind).await;
    }

    /// Notes that a client's write has changed `slots`. Call this before its reply.
    pub(crate) fn note_writes(&self, slots: impl Iterator<Item = Slot>) {
        if self.has_trackers.load(Relaxed) {
            for slot in slots {
                self.state.lock().written.insert(slot);
            }
        }
    }

    /// Waits briefly until the writes to `slots` that are acknowledged by now have fired their
    /// watches.
    pub(crate) async fn catch_up(&self, slots: &SlotSet) {
        let replies = {
            let mut state = self.state.lock();
            let wanted = slots.intersection(state.covers.wanted());
            let primaries = self.primaries(&wanted).into_keys();
            Vec::from_iter(primaries.map(|primary| self.urge(&mut state, primary)))
        };
        // If a primary does not answer, its cover ends, which fires the watches too.
        let _ = timeout(TICK, join_all(replies)).await;
    }

    /// The number of watches on keys.
    pub(crate) fn watched_keys(&self) -> usize {
        self.state.lock().watches.key_count()
    }

    fn tick(&self) {
        let state = &mut *self.state.lock();
        let now = self.clock.uptime_ms();
        let gaps = state.covers.tick(now, || state.watches.slots());
        for slot in gaps.iter() {
            state.watches.fire(&Change::Gap(slot));
        }

        // Slots follow their primaries.
        for (primary, slots) in self.primaries(state.covers.wanted()) {
            let poller = state.pollers.get(&primary);
            if poller.is_none_or(|poller| poller.slots.intersection(&slots) != slots) {
                self.urge(state, primary);
            }
        }
    }

    /// Polls a slot from now on.
    fn want(&self, state: &mut State, slot: Slot) {
        state.covers.want_one(slot);
        if !state.covers.contains(slot)
            && let Some(row) = self.replicas.row(slot)
        {
            self.urge(state, row.primary());
        }
    }

    /// Asks for a poll that is answered at once. The receiver is closed after its reply.
    fn urge(&self, state: &mut State, primary: Instance) -> oneshot::Receiver<()> {
        let poller = state.pollers.entry(primary).or_default();
        let (sender, receiver) = oneshot::channel();
        poller.urgent.push(sender);
        if poller.is_running {
            poller.has_urgent.notify_one();
        } else {
            self.has_new_poller.notify_one();
        }
        receiver
    }

    fn primaries(&self, slots: &SlotSet) -> BTreeMap<Instance, SlotSet> {
        // Grouping the slot table is expensive while slots move.
        if slots.is_empty() {
            return BTreeMap::new();
        }
        self.replicas.by_primary(slots)
    }

    /// Polls one primary, until it has no wanted slot.
    async fn poll<M: Carries<Poll, Changes>>(
        &self,
        peers: &Peers<M>,
        primary: Instance,
        has_urgent: Arc<Notify>,
    ) {
        let until_urgent = async || {
            while self.state.lock().pollers[&primary].urgent.is_empty() {
                has_urgent.notified().await;
            }
        };

        let mut cursor = None;
        let mut urgent = Vec::new();
        while let Some(slots) = self.begin_poll(primary, &mut urgent) {
            let sent = self.clock.uptime_ms();
            let started = Instant::now();
            let may_wait = urgent.is_empty();
            let poll = Poll {
                primary,
                slots,
                cursor,
                may_wait,
            };

            let reply = tokio::select! {
                biased;
                reply = self.call(peers, poll) => reply,
                () = until_urgent(), if may_wait => continue,
            };
            let Some(reply) = reply else {
                urgent.clear();
                sleep_until(Instant::now() + RETRY_DELAY).await;
                continue;
            };

            cursor = Some(reply.cursor);
            let interval = self.deliver(primary, sent, &reply);
            if !reply.has_more {
                urgent.clear();
                if started.elapsed() < interval {
                    let _ = tokio::time::timeout_at(started + interval, until_urgent()).await;
                }
            }
        }
    }

    /// Returns the slots of the next poll, and takes those who are `urgent`. If there is no slot,
    /// removes the poller.
    fn begin_poll(
        &self,
        primary: Instance,
        urgent: &mut Vec<oneshot::Sender<()>>,
    ) -> Option<SlotSet> {
        let state = &mut *self.state.lock();
        let Some(slots) = self.primaries(state.covers.wanted()).remove(&primary) else {
            state.pollers.remove(&primary);
            state.covers.remove(primary);
            return None;
        };

        let poller = state.pollers.get_mut(&primary)?;
        poller.slots.clone_from(&slots);
        poller.written.add(&state.written.intersection(&slots));
        state.written.subtract(&slots);
        urgent.append(&mut poller.urgent);
        Some(slots)
    }

    async fn call<M: Carries<Poll, Changes>>(
        &self,
        peers: &Peers<M>,
        poll: Poll,
    ) -> Option<Changes> {
        self.metrics.feed_polls.inc();
        if poll.primary == self.replicas.me() {
            return Some(self.replicas.changes(&poll).await);
        }
        let peer = self.replicas.peer(poll.primary)?;
        let deadline = Instant::now() + Duration::from_millis(COVER_MS);
        peers.call(&peer.id, poll, deadline).await
    }

    /// Fires the watches that a reply concerns. Returns the least time between two polls.
    fn deliver(&self, primary: Instance, sent: UptimeMs, reply: &Changes) -> Duration {
        let state = &mut *self.state.lock();
        let gaps = state.covers.record(primary, sent, reply);
        for change in &reply.changes {
            state.watches.fire(change);
        }
        for slot in gaps.iter() {
            state.watches.fire(&Change::Gap(slot));
        }
        if let Some(poller) = state.pollers.get_mut(&primary).filter(|_| !reply.has_more) {
            poller.written = SlotSet::empty();
        }
        TICK.min(POLL_INTERVAL * state.pollers.len() as u32)
    }
}
