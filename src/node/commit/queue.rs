//! The operations that wait for a slot at its primary.
//!
//! Invariants:
//! - A slot has at most one [`Group`] at a time. An operation in the queue has not been applied, so it can always
//!   be refused.
//! - An operation leaves the queue when its caller stops waiting, because the caller holds its memory reservation.
//! - A group never holds its slot while it waits for a script thread. Only the thread may wait for the slot.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::commands::{Invocation, Program};
use crate::node::message::{Refusal, RequestContext};
use crate::node::recent::Decision;
use crate::node::replicas::fetch::{Fetched, Ignored};
use crate::node::scripts::time::Times;
use crate::node::{Node, Operation, Outcome};
use crate::runtime::MemoryPermit;
use crate::types::{Key, Slot, UptimeMs};

/// The maximum number of operations in a group.
const OPERATIONS_MAX: usize = 256;
/// An expensive program that takes less than this is not charged for the time that others have waited.
const UNCHARGED_TIME: Duration = Duration::from_millis(100);

pub(super) type OwnerResult = Result<Outcome, Refusal>;

/// The operations that wait for the slots of this node.
#[derive(Default)]
pub(crate) struct Queues {
    /// For each slot that has a group in progress, the operations that arrived since.
    slots: Mutex<BTreeMap<Slot, Queue>>,
    /// The tenants whose expensive programs are refused, and until when; see [`Group::charge`].
    suspended: Mutex<BTreeMap<u64, Instant>>,
}

#[derive(Default)]
struct Queue {
    waiters: VecDeque<Waiter>,
    /// The script threads that wait for the slot. They get it before the waiters.
    threads: VecDeque<mpsc::Sender<()>>,
}

/// An operation whose coordinator is waiting for the result.
pub(super) struct Waiter {
    pub(super) operation: Operation,
    /// `context.version` is the operation's ID.
    pub(super) context: RequestContext,
    pub(super) deadline: Instant,
    /// Whether the outcome of an earlier attempt may have been evicted from `Recent`.
    pub(super) may_be_forgotten: bool,
    /// Whether a script thread has already found the slot busy, and has put the operation back.
    pub(super) was_put_back: bool,
    pub(super) result: oneshot::Sender<OwnerResult>,
}

/// The operations that have their turn at a slot.
pub(super) struct Group {
    pub(super) node: Node,
    pub(super) slot: Slot,
    pub(super) waiters: Vec<Waiter>,
    /// The memory reserved for the values that the group has computed.
    pub(super) memory: MemoryPermit,
    /// `None` unless the group has scripts.
    pub(super) scripted: Option<Box<Scripted>>,
    /// The possibly stale records of its keys that other nodes still have, if any.
    pub(super) ignored: Option<Ignored>,
    /// The [tenant](Program::turn) if the group is an expensive program, which always runs alone.
    pub(super) turn: Option<u64>,
    has_slot: bool,
}

/// What the scripts of a group keep from one run to the next.
pub(super) struct Scripted {
    pub(super) times: Times,
    /// The keys that the scripts turned out to use.
    pub(super) keys: Vec<Key>,
}

impl Queues {
    /// Refuses the operations in the queue of `slot` that nobody waits for any longer.
    pub(super) fn remove_abandoned(&self, node: &Node, slot: Slot) {
        let now = Instant::now();
        let mut queues = self.slots.lock();
        let Some(Queue { waiters, .. }) = queues.get_mut(&slot) else { return };
        let (abandoned, others): (VecDeque<_>, _) =
            waiters.drain(..).partition(|waiter| waiter.deadline <= now || waiter.result.is_closed());
        *waiters = others;
        drop(queues);
        abandoned.into_iter().for_each(|waiter| waiter.refuse(node, Refusal::NotSynced));
    }
}

impl Group {
    /// Starts a group with `waiter` if its slot is idle. Otherwise, queues the waiter for a later group.
    pub(super) fn start(node: &Node, waiter: Waiter) -> Option<Group> {
        let slot = waiter.operation.key().slot();
        match node.commit_queues.slots.lock().entry(slot) {
            Entry::Vacant(idle) => _ = idle.insert(Queue::default()),
            Entry::Occupied(mut queue) => {
                queue.get_mut().waiters.push_back(waiter);
                return None;
            }
        }
        Some(Group::new(node, slot, vec![waiter]))
    }

    fn new(node: &Node, slot: Slot, waiters: Vec<Waiter>) -> Group {
        let memory = MemoryPermit::default();
        let turn = waiters.first().and_then(Waiter::turn);
        Group {
            node: node.clone(),
            slot,
            waiters,
            memory,
            scripted: None,
            ignored: None,
            turn,
            has_slot: true,
        }
    }

    /// Ends this group, whose waiters must have their results. Returns the next one, if any operation waits and no
    /// script thread does.
    pub(super) fn next(mut self) -> Option<Group> {
        (self.memory, self.scripted) = Default::default();
        self.has_slot = false;
        let mut queues = self.node.commit_queues.slots.lock();
        let Queue { waiters, threads } = queues.get_mut(&self.slot)?;
        if std::iter::from_fn(|| threads.pop_front()).any(|thread| thread.send(()).is_ok()) {
            return None;
        }
        if waiters.is_empty() {
            queues.remove(&self.slot);
            return None;
        }
        let cheap = waiters.iter().take(OPERATIONS_MAX).take_while(|waiter| waiter.turn().is_none()).count();
        self.turn = waiters[0].turn();
        self.waiters.extend(waiters.drain(..cheap.max(1)));
        drop(queues);
        self.has_slot = true;
        Some(self)
    }

    /// Gives up the slot to wait for a script thread, and leaves the operations without scripts in the queue. Returns
    /// the group that has the slot next.
    pub(super) fn leave_slot(&mut self) -> Option<Group> {
        let others = Vec::from_iter(self.waiters.extract_if(.., |waiter| waiter.script_tenant().is_none()));
        self.put_back(others);
        (self.memory, self.has_slot) = (MemoryPermit::default(), false);
        Group::new(&self.node, self.slot, Vec::new()).next()
    }

    /// Takes the slot again after [`Group::leave_slot`], and returns whether the group has it. Call this on a script
    /// thread.
    ///
    /// If the slot is busy, the operations go back to its queue, where they share the next commit. The second time, the
    /// thread waits for the commit in flight instead. Otherwise, scripts would never get a slot that is always busy.
    pub(super) fn take_slot(&mut self) -> bool {
        if self.has_slot {
            return true;
        }
        let mut queues = self.node.commit_queues.slots.lock();
        match queues.entry(self.slot) {
            Entry::Vacant(idle) => {
                idle.insert(Queue::default());
                self.has_slot = true;
            }
            Entry::Occupied(mut queue) if self.waiters.iter().any(|waiter| waiter.was_put_back) => {
                let (sender, receiver) = mpsc::channel();
                queue.get_mut().threads.push_back(sender);
                drop(queues);
                self.has_slot = receiver.recv().is_ok();
            }
            Entry::Occupied(mut queue) => {
                for waiter in self.waiters.drain(..).rev() {
                    queue.get_mut().waiters.push_front(Waiter { was_put_back: true, ..waiter });
                }
            }
        }
        self.has_slot
    }

    /// Accounts for the `time` that the group has run. If an expensive program has kept others waiting, its tenant's
    /// further ones are refused for as long. The others thus get half of the time, however many nodes send such programs.
    pub(super) fn charge(&self, time: Duration) {
        let Some(tenant) = self.turn.filter(|_| time > UNCHARGED_TIME) else { return };
        let Queues { slots, suspended } = &self.node.commit_queues;
        let has_others = |queue: &Queue| {
            !queue.threads.is_empty() || queue.waiters.iter().any(|waiter| waiter.turn() != self.turn)
        };
        if slots.lock().get(&self.slot).is_some_and(has_others) {
            suspended.lock().insert(tenant, Instant::now() + time);
        }
    }

    /// Whether the group is an expensive program that [must not run](Group::charge) now.
    pub(super) fn is_suspended(&self) -> bool {
        self.turn.is_some_and(|tenant| {
            self.node.commit_queues.suspended.lock().get(&tenant).is_some_and(|until| Instant::now() < *until)
        })
    }

    /// Takes what a fetch has found out about the group's keys. Refuses the operations if one may be out of date.
    pub(super) fn accept(&mut self, fetched: &mut Fetched) {
        self.ignored = fetched.ignored.remove(&self.slot);
        if fetched.unknown.contains(&self.slot) {
            self.refuse(&Refusal::NotSynced);
        }
    }

    /// The keys of all operations. A key can occur more than once.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        let found = self.scripted.iter().flat_map(|scripted| &scripted.keys);
        self.waiters.iter().flat_map(|waiter| waiter.operation.keys()).chain(found)
    }

    /// The scripts of all operations.
    pub(super) fn scripts(&self) -> impl Iterator<Item = &Invocation> {
        self.waiters.iter().filter_map(|waiter| waiter.operation.program()).flat_map(Program::scripts)
    }

    /// Leaves all but the first `count` operations to the next group.
    pub(super) fn truncate(&mut self, count: usize) {
        let rest = self.waiters.split_off(count);
        self.put_back(rest);
    }

    fn put_back(&self, waiters: Vec<Waiter>) {
        if let Some(queue) = self.node.commit_queues.slots.lock().get_mut(&self.slot) {
            waiters.into_iter().rev().for_each(|waiter| queue.waiters.push_front(waiter));
        }
    }

    /// The earliest deadline of the group's operations.
    pub(super) fn deadline(&self) -> Instant {
        self.waiters.iter().map(|waiter| waiter.deadline).min().unwrap_or_else(Instant::now)
    }

    /// Refuses the group's operations, none of which has been applied.
    pub(super) fn refuse(&mut self, refusal: &Refusal) {
        self.waiters.drain(..).for_each(|waiter| waiter.refuse(&self.node, refusal.clone()));
    }

    /// Returns the queued operations to their coordinators, which retry them. Left in the queue, they could
    /// time out with an unknown outcome, although they were never applied.
    ///
    /// Below the quorum, the group cannot finish, so reads fail at once. Writes fail at their coordinators.
    pub(super) fn refuse_queued(&self) {
        let queued = self.node.commit_queues.slots.lock().get_mut(&self.slot).map(std::mem::take);
        let has_quorum = self.node.lifecycle.quorum.check(&self.node.ring()).is_ok();
        for waiter in queued.into_iter().flat_map(|queue| queue.waiters) {
            let may_retry = has_quorum || waiter.operation.is_write();
            waiter.refuse(&self.node, if may_retry { Refusal::NotSynced } else { Refusal::NoQuorum });
        }
    }
}

/// Frees the slot after a panic, or when the node shuts down. Refuses the operations that did not get a script thread.
impl Drop for Group {
    fn drop(&mut self) {
        if self.has_slot {
            self.node.local.unconfirmed.clear(self.slot);
            self.node.commit_queues.slots.lock().remove(&self.slot);
        } else {
            self.refuse(&Refusal::NotSynced);
        }
    }
}

impl Waiter {
    fn turn(&self) -> Option<u64> {
        self.operation.program()?.turn
    }

    /// The tenant of the operation's scripts, if it has any.
    pub(super) fn script_tenant(&self) -> Option<&str> {
        Some(&self.operation.program()?.scripts().next()?.rights.tenant)
    }

    /// Records `decision` for retries of this operation, and sends `result` to the coordinator.
    pub(super) fn answer(self, node: &Node, decision: Decision, result: OwnerResult) {
        if self.operation.is_write() {
            if let (Decision::Granted, Ok(Outcome::Ran { replies, .. })) = (decision, &result) {
                node.local.recent.record_replies(self.context.version, replies);
            }
            node.local.recent.record_decision(self.context.version, decision);
        }
        // Sending fails if the coordinator has stopped waiting.
        let _ = self.result.send(result);
    }

    /// Refuses an attempt that changed nothing. If an earlier attempt may have been applied, here or on a
    /// former primary, reports that the outcome is unknown instead.
    pub(super) fn refuse(self, node: &Node, refusal: Refusal) {
        if refusal == Refusal::NotSynced || !self.operation.is_write() {
            return self.answer(node, Decision::Deferred, Err(refusal));
        }
        let (id, now) = (self.context.version, node.clock.uptime_ms());
        let is_stored =
            node.local.store.current(self.operation.key(), now).is_some_and(|held| held.version == id);
        let is_unknown =
            matches!(refusal, Refusal::Superseded(_) | Refusal::Outdated(_)) || self.may_be_forgotten;
        let may_be_applied = is_stored
            || self.context.retry_age_ms.is_some() && is_unknown
            || self.was_tried_before_start(now);
        // A forgotten attempt may have succeeded even if this one was sent first, because a retry can overtake it.
        let decision =
            if may_be_applied || self.may_be_forgotten { Decision::Indeterminate } else { Decision::Refused };
        self.answer(node, decision, Err(if may_be_applied { Refusal::Indeterminate } else { refusal }));
    }

    /// Whether an earlier attempt may have reached this node before it restarted.
    pub(super) fn was_tried_before_start(&self, now: UptimeMs) -> bool {
        self.context.retry_age_ms.is_some_and(|age_ms| now < UptimeMs(age_ms.into()))
    }
}
