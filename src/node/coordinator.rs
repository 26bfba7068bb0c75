//! Sends operations to the nodes that have their slots, until each has an outcome or a refusal. A
//! write goes to its slot's primary, and so do scripts and watches. Any other read goes to any
//! member of the ISR.
//!
//! Invariant: a write fails as ambiguous exactly if an attempt may be in a log, and its result has
//! not come back.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use super::deadline::{Deadline, Timeouts};
use super::error::{Failure, unexpected};
use super::executor::Executor;
use super::keyspace::Queries;
use super::message::{Execute, Executed, Item, Links, Origin, Reply, Request};
use super::operation::{Done, Operation};
use super::router::{ByNode, Frame, Frames, Routed, Router};
use crate::membership::Membership;
use crate::pubsub::PubSub;
use crate::replication::{Instance, Row};
use crate::replication_driver::{Attempt, Outcome, Replicas, Reservation};
use crate::runtime::Now;
use crate::telemetry::Metrics;
use crate::types::{NodeId, is_injected};

/// What a node needs to run the commands of its clients.
pub(super) struct Coordinator {
    pub(super) id: NodeId,
    pub(super) timeouts: Timeouts,
    pub(super) replicas: Arc<Replicas>,
    pub(super) executor: Arc<Executor>,
    pub(super) queries: Queries,
    pub(super) links: Arc<Links>,
    pub(super) membership: Arc<Membership<Request>>,
    pub(super) pubsub: Arc<PubSub<Request>>,
    pub(super) metrics: Arc<Metrics>,
}

/// An operation that has no final result yet.
pub(super) struct Pending<'a> {
    pub(super) operation: Cow<'a, Operation>,
    /// If the operation is one read of a command that must see transactions whole, the time at
    /// which that command started.
    pub(super) part_since: Option<Now>,
    /// The memory that is reserved for the reply.
    pub(super) reserved_bytes: usize,
    /// What the last attempt has returned.
    pub(super) result: Result<Done, Failure>,
}

type OnOutcome<'a> = &'a mut (dyn FnMut(&mut Pending<'_>) + Send);

/// The attempts of some operations.
struct Sending<'a, 'p, 'o> {
    batch: &'a mut [&'p mut Pending<'o>],
    numbers: Option<Reservation<'a>>,
    attempts: usize,
    /// For each write that may be in a log, by its index, the row of the first such attempt.
    applied_in: BTreeMap<usize, Row>,
    on_outcome: OnOutcome<'a>,
}

/// The operations that may share a frame.
#[derive(Clone, Copy, PartialEq)]
struct Destination {
    node: Instance,
    /// A link repeats reads whose reply is large.
    is_write: bool,
    /// Plain reads are answered at once.
    is_plain_read: bool,
    is_part: bool,
}

impl Coordinator {
    /// Serves a cheap read from this node's replica. Returns `None` if that is not possible.
    pub(super) fn read_locally(&self, operation: &Operation) -> Option<Outcome> {
        let is_possible = operation.is_plain_read()
            && self.membership.lifecycle().has_quorum()
            && self.replicas.is_serving(operation.slot());
        is_possible
            .then(|| self.executor.read(operation))?
            .ok()?
            .ok()
    }

    /// Runs operations in any order, each with a new request number. No result is a transient
    /// failure afterwards. `on_outcome` gets each successful one as soon as it arrives.
    pub(super) async fn send(
        &self,
        batch: &mut [&mut Pending<'_>],
        deadline: &mut Deadline,
        on_outcome: OnOutcome<'_>,
    ) {
        for pending in &mut *batch {
            pending.result = Err(Failure::UNSENT);
        }
        let has_writes = batch.iter().any(|pending| pending.operation.is_write());
        let mut sending = Sending {
            numbers: has_writes.then(|| self.replicas.numbers().reserve(batch.len())),
            batch,
            attempts: 0,
            applied_in: BTreeMap::new(),
            on_outcome,
        };

        // Each operation keeps its own failure.
        let _ = Router::new(self).run(&mut sending, deadline).await;
        sending.finish();
    }

    /// Returns whether a transaction may have committed a key during the command that has read it,
    /// and which has started `since`. The key's slot has applied none for `commit_age`.
    ///
    /// A read waits for the intents on its key, and a transaction commits only once all of them
    /// exist. If the command has missed one write of a transaction and has seen another, that other
    /// one was therefore applied after the command started.
    pub(super) fn may_be_torn(&self, since: Now, commit_age: Duration) -> bool {
        let elapsed = self.executor.clock.now().since(since);
        // The rates of two clocks can differ by 1%.
        commit_age <= elapsed + elapsed / 64 && !is_injected("torn-reads")
    }

    pub(super) fn origin(&self) -> Origin {
        Origin {
            coordinator: self.replicas.me(),
            watermark: self.replicas.numbers().watermark(),
        }
    }
}

impl Routed for Sending<'_, '_, '_> {
    /// The index of each operation, and the row by which it was routed.
    type Sent = Vec<(usize, Row)>;

    fn requests(&mut self, router: &Router<'_>) -> Result<Frames<Self::Sent>, Failure> {
        let coordinator = router.coordinator;
        if self.attempts > 0 {
            self.note_retry(&coordinator.metrics);
        }

        let mut groups = ByNode::new();
        for (index, pending) in self.batch.iter_mut().enumerate() {
            if !pending.needs_retry() {
                continue;
            }
            match router.available_row(pending.operation.slot()) {
                Ok(Some(row)) => {
                    let to = pending.destination(&coordinator.replicas, &row, self.attempts);
                    groups.push(to, (index, row));
                }
                Ok(None) => {}
                Err(failure) => pending.result = Err(failure),
            }
        }
        self.attempts += 1;

        let origin = coordinator.origin();
        let frames = groups.into_frames(|(index, _)| self.batch[*index].operation.weight());
        let frames = frames.map(|(to, sent)| Frame {
            to: to.node,
            request: Request::Execute(Execute {
                origin,
                wants_commit_age: to.is_part,
                items: sent.iter().map(|part| self.item(part)).collect(),
            }),
            sent,
        });
        Ok(frames.collect())
    }

    fn record(
        &mut self,
        router: &mut Router<'_>,
        sent: Self::Sent,
        reply: Result<(NodeId, Reply), Failure>,
    ) -> Result<(), Failure> {
        let failure = match reply {
            Ok((node_id, Reply::Executed(executed))) if executed.attempts.len() == sent.len() => {
                return self.record_all(router, sent, &node_id, executed);
            }
            Ok((node_id, other)) => Failure::Permanent(unexpected(&node_id, &other)),
            Err(failure) => failure,
        };

        for (index, row) in sent {
            self.fail(index, row, failure.clone());
        }
        // The operations of other frames go on after a permanent failure.
        if failure.is_transient() {
            Err(failure)
        } else {
            Ok(())
        }
    }

    fn is_finished(&self) -> bool {
        !self.batch.iter().any(|pending| pending.needs_retry())
    }
}

impl Sending<'_, '_, '_> {
    fn item(&self, (index, row): &(usize, Row)) -> Item {
        let numbers = self.numbers.as_ref();
        Item {
            operation: Operation::clone(&self.batch[*index].operation),
            epoch: row.epoch,
            number: numbers.map_or(0, |numbers| numbers.number(*index)),
        }
    }

    fn note_retry(&mut self, metrics: &Metrics) {
        let Some(first) = self.batch.iter().position(|pending| pending.needs_retry()) else {
            return;
        };
        if let Some(numbers) = &mut self.numbers {
            numbers.finish_before(first);
        }

        // A healthy primary refuses reads too, while a write is in flight.
        let is_write = self.batch[first].operation.is_write();
        if self.attempts == if is_write { 1 } else { 2 } {
            metrics.failovers.inc();
        }
    }

    fn record_all(
        &mut self,
        router: &mut Router<'_>,
        sent: Vec<(usize, Row)>,
        node_id: &NodeId,
        executed: Executed,
    ) -> Result<(), Failure> {
        let since = self.batch[sent[0].0].part_since;
        let is_torn = since
            .zip(executed.commit_age)
            .is_some_and(|(since, age)| router.coordinator.may_be_torn(since, age));

        let mut result = Ok(());
        for ((index, row), attempt) in sent.into_iter().zip(executed.attempts) {
            if is_torn {
                self.batch[index].result = Err(Failure::Torn);
            } else if let Err(failure) = self.record_one(router, index, &row, node_id, attempt) {
                self.fail(index, row, failure.clone());
                result = Err(failure);
            }
        }
        result
    }

    fn record_one(
        &mut self,
        router: &mut Router<'_>,
        index: usize,
        row: &Row,
        node_id: &NodeId,
        attempt: Attempt,
    ) -> Result<(), Failure> {
        let pending = &mut *self.batch[index];
        let slot = pending.operation.slot();
        match attempt.map_err(|retry| router.learn(slot, retry))? {
            Ok(mut outcome) => {
                if let Some(degraded) = outcome.degraded_mut()
                    && router.coordinator.replicas.is_degraded(slot, row)
                {
                    *degraded = true;
                    router.coordinator.metrics.degraded_writes.inc();
                }
                let node_id = node_id.clone();
                pending.result = Ok(Done { outcome, node_id });
                (self.on_outcome)(pending);
            }
            Err(refusal) => {
                // The members of that row have passed on its result or will lose it, unless they
                // are all cut off.
                let earlier = self.applied_in.get(&index);
                if earlier.is_some_and(|row| router.cut_off(row).is_none()) {
                    self.applied_in.remove(&index);
                }
                pending.result = Err(Failure::Refused(refusal));
            }
        }
        Ok(())
    }

    fn fail(&mut self, index: usize, row: Row, failure: Failure) {
        let pending = &mut *self.batch[index];
        if failure.may_be_applied() && pending.operation.is_write() {
            self.applied_in.entry(index).or_insert(row);
        }
        pending.result = Err(failure);
    }

    /// Turns the failures that remain into errors.
    fn finish(self) {
        for (index, pending) in self.batch.iter_mut().enumerate() {
            let Err(failure) = &mut pending.result else {
                continue;
            };
            let may_be_applied = self.applied_in.contains_key(&index);
            if may_be_applied || failure.is_transient() {
                let last = mem::replace(failure, Failure::UNSENT);
                *failure = Failure::Permanent(if pending.operation.is_write() {
                    last.of_write(may_be_applied)
                } else {
                    last.of_read()
                });
            }
        }
    }
}

impl<'a> Pending<'a> {
    pub(super) fn new(operation: Cow<'a, Operation>) -> Pending<'a> {
        Pending {
            reserved_bytes: operation.reserved_bytes(),
            operation,
            part_since: None,
            result: Err(Failure::UNSENT),
        }
    }

    fn needs_retry(&self) -> bool {
        self.result.as_ref().is_err_and(Failure::is_transient)
    }

    fn destination(&self, replicas: &Replicas, row: &Row, attempt: usize) -> Destination {
        let operation = &*self.operation;
        let is_write = operation.is_write();

        // With several followers, only the primary can read a busy slot.
        let turn = match (row.isr.len(), attempt % 2) {
            _ if is_write || operation.reads_at_primary() => None,
            (..=2, _) => Some(attempt),
            (_, 0) => Some(attempt / 2),
            _ => None,
        };
        let reader = |turn| row.isr[(replicas.first_reader(row) + turn) % row.isr.len()];

        Destination {
            node: turn.map_or(row.primary(), reader),
            is_write,
            is_plain_read: operation.is_plain_read(),
            is_part: self.part_since.is_some(),
        }
    }
}
