//! The operations that wait for a slot at its primary.
//!
//! Invariant: a slot has at most one [`Group`] at a time. An operation in the queue has not been applied, so
//! it can always be refused.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::commands::{Invocation, Program};
use crate::node::message::{Refusal, RequestContext};
use crate::node::recent::Decision;
use crate::node::replicas::fetch::Ignored;
use crate::node::{Node, Operation, Outcome};
use crate::runtime::MemoryPermit;
use crate::types::{Key, Slot, UptimeMs};

/// The maximum number of operations in a group.
const OPERATIONS_MAX: usize = 256;

pub(super) type OwnerResult = Result<Outcome, Refusal>;

/// For each slot that has a group in progress, the operations that arrived since.
#[derive(Default)]
pub(crate) struct Queues(Mutex<BTreeMap<Slot, VecDeque<Waiter>>>);

/// An operation whose coordinator is waiting for the result.
pub(super) struct Waiter {
    pub(super) operation: Operation,
    /// `context.version` is the operation's ID.
    pub(super) context: RequestContext,
    pub(super) deadline: Instant,
    /// Whether the outcome of an earlier attempt may have been evicted from `Recent`.
    pub(super) may_be_forgotten: bool,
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
    has_turn: bool,
}

/// What the scripts of a group keep from one run to the next.
pub(super) struct Scripted {
    /// The first script's reply to `TIME`.
    pub(super) time_us: u64,
    /// The keys that the scripts turned out to use.
    pub(super) keys: Vec<Key>,
}

impl Group {
    /// Starts a group with `waiter` if its slot is idle. Otherwise, queues the waiter for a later group.
    pub(super) fn start(node: &Node, waiter: Waiter) -> Option<Group> {
        let slot = waiter.operation.key().slot();
        match node.commit_queues.0.lock().entry(slot) {
            Entry::Vacant(idle) => _ = idle.insert(VecDeque::new()),
            Entry::Occupied(mut queue) => {
                queue.get_mut().push_back(waiter);
                return None;
            }
        }
        let memory = MemoryPermit::default();
        Some(Group {
            node: node.clone(),
            slot,
            waiters: vec![waiter],
            memory,
            scripted: None,
            ignored: None,
            has_turn: true,
        })
    }

    /// Ends this group, whose waiters must have their results. Returns the next one, if any operation waits.
    pub(super) fn next(mut self) -> Option<Group> {
        (self.memory, self.scripted) = Default::default();
        let mut queues = self.node.commit_queues.0.lock();
        if let Some(queue) = queues.get_mut(&self.slot) {
            self.waiters.extend(queue.drain(..queue.len().min(OPERATIONS_MAX)));
        }
        self.has_turn = !self.waiters.is_empty();
        if !self.has_turn {
            queues.remove(&self.slot);
        }
        drop(queues);
        self.has_turn.then_some(self)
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
        if let Some(queue) = self.node.commit_queues.0.lock().get_mut(&self.slot) {
            self.waiters.drain(count..).rev().for_each(|waiter| queue.push_front(waiter));
        }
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
        let queued = self.node.commit_queues.0.lock().get_mut(&self.slot).map(std::mem::take);
        let has_quorum = self.node.lifecycle.quorum.check(&self.node.ring()).is_ok();
        for waiter in queued.into_iter().flatten() {
            let may_retry = has_quorum || waiter.operation.is_write();
            waiter.refuse(&self.node, if may_retry { Refusal::NotSynced } else { Refusal::NoQuorum });
        }
    }
}

/// Frees the slot after a panic, or when the node shuts down.
impl Drop for Group {
    fn drop(&mut self) {
        if self.has_turn {
            self.node.local.unconfirmed.clear(self.slot);
            self.node.commit_queues.0.lock().remove(&self.slot);
        }
    }
}

impl Waiter {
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
