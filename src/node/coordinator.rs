//! Sends operations to the nodes that have their slots, and retries them until they have a result.
//! A write goes to its slot's primary, and so does a script. Any other read goes to any member of
//! the ISR.
//!
//! Invariant: a write fails as ambiguous exactly if an attempt may be in a log, and its result has
//! not come back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use smallvec::{SmallVec, smallvec};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::error::{Failure, NodeError, unexpected};
use super::executor::Executor;
use super::memory::ReadBudget;
use super::message::{Attempts, Execute, Item, Links, Origin, Reply, Request};
use super::operation::{Done, Operation};
use super::transaction::Locks;
use crate::link::{BATCH_BYTES_MAX, BatchLimits, into_batches};
use crate::membership::{Membership, SILENT_AFTER};
use crate::replication::{Instance, Routes, Row};
use crate::replication_driver::{Attempt, Outcome, Replicas, Reservation, Retry};
use crate::telemetry::Metrics;
use crate::types::{NodeId, SlotSet, prefetch};

/// The range of the delay between two attempts.
const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(25);
pub(super) const FRAME_LIMITS: BatchLimits = BatchLimits {
    items: usize::MAX,
    value_bytes: BATCH_BYTES_MAX,
};

pub(super) type Results = SmallVec<[Result<Done, NodeError>; 1]>;

pub(super) struct Coordinator {
    pub(super) id: NodeId,
    pub(super) replicas: Arc<Replicas>,
    pub(super) executor: Arc<Executor>,
    pub(super) links: Arc<Links>,
    pub(super) membership: Arc<Membership<Request>>,
    pub(super) metrics: Arc<Metrics>,
}

/// An operation in flight.
struct Pending<'a> {
    operation: &'a Operation,
    is_write: bool,
    number: u64,
    /// The row of the current attempt, and between attempts the row of the node that has refused.
    row: Option<Row>,
    /// The row of the first attempt that may be in a log.
    applied_in: Option<Row>,
    /// What the last attempt has returned.
    result: Result<Done, Failure>,
}

impl Coordinator {
    /// Serves a cheap read from this node's replica. Returns `None` if that is not possible.
    pub(super) fn read_locally(&self, operation: &Operation) -> Option<Outcome> {
        let is_possible = !operation.is_write()
            && !operation.is_slow()
            && self.membership.lifecycle().has_quorum()
            && self.replicas.is_serving(operation.slot());
        is_possible
            .then(|| self.executor.read(operation))?
            .ok()?
            .ok()
    }

    pub(super) async fn run_one(
        &self,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<Done, NodeError> {
        self.run(&[operation], None, deadline)
            .await
            .pop()
            .expect("each operation should have a result")
    }

    /// Runs operations in any order, and returns their results in the given one. The values that
    /// they read are reserved from `budget`, if any.
    pub(super) async fn run(
        &self,
        operations: &[&Operation],
        budget: Option<&ReadBudget>,
        deadline: Instant,
    ) -> Results {
        let mut results = self.try_run(operations, budget, deadline).await;
        if results
            .iter()
            .any(|result| matches!(result, Err(NodeError::Locked(_))))
        {
            Box::pin(self.run_locked(operations, &mut results, budget, deadline)).await;
        }
        results
    }

    /// Like `run`, but an operation on a key that a transaction has locked fails with
    /// [`NodeError::Locked`].
    pub(super) async fn try_run(
        &self,
        operations: &[&Operation],
        budget: Option<&ReadBudget>,
        deadline: Instant,
    ) -> Results {
        let has_writes = operations.iter().any(|operation| operation.is_write());
        let mut numbers = has_writes.then(|| self.replicas.numbers().reserve(operations.len()));
        let mut batch: SmallVec<[Pending<'_>; 1]> = (0..)
            .zip(operations)
            .map(|(index, operation)| Pending::new(operation, numbers.as_ref(), index))
            .collect();

        let mut backoff = Backoff::until(deadline);
        for attempt in 0.. {
            if batch.len() == 1 {
                let mut routed = None;
                self.route(&mut batch, attempt, |to, only| routed = Some((to, only)));
                if let Some((to, only)) = routed {
                    self.send(to, &mut [only], budget, deadline).await;
                }
            } else {
                // Boxed to keep the future of a single operation small.
                Box::pin(self.send_all(&mut batch, attempt, budget, deadline)).await;
            }

            let Some(unfinished) = batch.iter().position(Pending::needs_retry) else {
                break;
            };
            if let Some(numbers) = &mut numbers {
                numbers.finish_before(unfinished);
            }

            // A healthy primary refuses reads too, while a write is in flight.
            let failover_attempt = if batch[unfinished].is_write { 0 } else { 1 };
            if attempt == failover_attempt {
                self.metrics.failovers.inc();
            }
            if !backoff.wait().await {
                break;
            }
        }

        batch.into_iter().map(Pending::finish).collect()
    }

    /// Sends a request to another node, and returns its ID and its reply.
    pub(super) async fn call(
        &self,
        to: Instance,
        request: &Request,
        deadline: Instant,
    ) -> Result<(NodeId, Reply), Failure> {
        let peer = self.replicas.peer(to).ok_or(Retry::NotServing(None))?;
        match self
            .links
            .call((&peer.id, peer.address), request, deadline)
            .await?
        {
            Reply::Refused(refusal) => Err(Failure::Permanent(refusal.into())),
            reply => Ok((peer.id, reply)),
        }
    }

    /// Checks that it is worth sending a request in the slot that has this row. In a strict
    /// cluster, the wait for the quorum or for the slot's members is much longer than a request.
    pub(super) fn check_available(&self, row: Option<&Row>) -> Result<(), Failure> {
        let lifecycle = self.membership.lifecycle();
        if let Err(error) = lifecycle.check_quorum() {
            return Err(Failure::Permanent(error.into()));
        }
        if row.is_some_and(|row| self.is_cut_off(row)) && lifecycle.quorum().is_strict() {
            return Err(Failure::Permanent(NodeError::Undecided(
                "all replicas of the slot are down; it waits for them until --repair-delay ends"
                    .into(),
            )));
        }
        Ok(())
    }

    pub(super) fn origin(&self) -> Origin {
        Origin {
            coordinator: self.replicas.me(),
            watermark: self.replicas.numbers().watermark(),
        }
    }

    /// Repeats the operations that have found a key locked, once they have its lock. They get new
    /// request numbers, so their wait does not hold back the watermark.
    async fn run_locked(
        &self,
        operations: &[&Operation],
        results: &mut Results,
        budget: Option<&ReadBudget>,
        mut deadline: Instant,
    ) {
        let mut locks = Locks::begin(self);
        let mut backoff = Backoff::until(deadline);
        loop {
            let mut blocked = Vec::new();
            let mut indexes = Vec::new();
            let mut slots = SlotSet::empty();
            for (index, (operation, result)) in operations.iter().zip(&*results).enumerate() {
                if let Err(NodeError::Locked(key)) = result {
                    blocked.push((*operation, key));
                    slots.insert(key.slot());
                    indexes.push(index);
                } else if !operation.is_write() && slots.contains(operation.slot()) {
                    // See `keep_reads_in_order`.
                    indexes.push(index);
                }
            }

            if blocked.is_empty()
                || !backoff.wait().await
                || locks.wait_for(self, &blocked, &mut deadline).await.is_err()
            {
                return;
            }
            backoff.extend(deadline);

            let repeated = Vec::from_iter(indexes.iter().map(|index| operations[*index]));
            let repeated = self.try_run(&repeated, budget, deadline).await;
            for (index, result) in indexes.into_iter().zip(repeated) {
                results[index] = result;
            }
        }
    }

    /// Chooses the node for the next attempt of each unfinished operation, and passes both to
    /// `routed`.
    fn route<'p, 'a>(
        &self,
        batch: &'p mut [Pending<'a>],
        attempt: usize,
        mut routed: impl FnMut(Instance, &'p mut Pending<'a>),
    ) {
        let routes = self.replicas.routes();
        for pending in batch.iter_mut().filter(|pending| pending.needs_retry()) {
            if let Err(failure) = self.check_available(routes.row(pending.operation.slot())) {
                pending.result = Err(failure);
            } else if let Some(to) = self.choose(&routes, pending, attempt) {
                routed(to, pending);
            }
        }
    }

    fn choose(
        &self,
        routes: &Routes,
        pending: &mut Pending<'_>,
        attempt: usize,
    ) -> Option<Instance> {
        let operation = pending.operation;
        let rows = routes
            .row(operation.slot())
            .cloned()
            .into_iter()
            .chain(pending.row.take());
        let row = pending.row.insert(rows.max_by_key(|row| row.epoch)?);
        if pending.is_write || operation.reads_at_primary() {
            return Some(row.primary());
        }

        // With several followers, only the primary can read a busy slot.
        let turn = match (row.isr.len(), attempt % 2) {
            (..=2, _) => attempt,
            (_, 0) => attempt / 2,
            _ => return Some(row.primary()),
        };
        Some(row.isr[(self.replicas.first_reader(row) + turn) % row.isr.len()])
    }

    /// Reads and writes go in separate frames, because a link repeats reads whose reply is large.
    async fn send_all(
        &self,
        batch: &mut [Pending<'_>],
        attempt: usize,
        budget: Option<&ReadBudget>,
        deadline: Instant,
    ) {
        let mut groups = BTreeMap::new();
        self.route(batch, attempt, |to, pending| {
            groups
                .entry((to, pending.is_write))
                .or_insert_with(|| Vec::with_capacity(16))
                .push(pending);
        });
        let mut sent = Vec::with_capacity(groups.len());
        for ((to, _), group) in groups {
            for mut frame in into_batches(group, FRAME_LIMITS, |pending| pending.operation.weight())
            {
                sent.push(async move { self.send(to, &mut frame, budget, deadline).await });
            }
        }
        join_all(sent).await;
    }

    async fn send(
        &self,
        to: Instance,
        frame: &mut [&mut Pending<'_>],
        budget: Option<&ReadBudget>,
        deadline: Instant,
    ) {
        let execute = || {
            let items = frame.iter().map(|pending| pending.item()).collect();
            self.execute(
                to,
                Execute {
                    origin: self.origin(),
                    items,
                },
                deadline,
            )
        };
        let mut executed = execute().await;

        // Other requests have displaced the operations meanwhile.
        for pending in &*frame {
            prefetch(&**pending);
        }
        for pending in &*frame {
            prefetch(pending.operation);
        }
        for pending in &*frame {
            if let Some(program) = pending.operation.program() {
                prefetch(program);
            }
        }

        if let Some(budget) = budget.filter(|_| !frame[0].is_write) {
            executed = budget
                .hold_or_repeat(executed, execute, reply_bytes)
                .await
                .unwrap_or_else(|error| Err(Failure::Permanent(error)));
        }

        match executed {
            Ok((node_id, attempts)) => {
                for (pending, attempt) in frame.iter_mut().zip(attempts) {
                    self.record(pending, &node_id, attempt);
                }
                keep_reads_in_order(frame);
            }
            Err(failure) => {
                for pending in frame {
                    pending.fail(failure.clone());
                }
            }
        }
    }

    async fn execute(
        &self,
        to: Instance,
        execute: Execute,
        deadline: Instant,
    ) -> Result<(NodeId, Attempts), Failure> {
        let count = execute.items.len();
        if to == self.replicas.me() {
            let (sender, attempts) = oneshot::channel();
            self.executor
                .execute(execute, deadline, |attempts| _ = sender.send(attempts));
            let attempts = timeout_at(deadline, attempts)
                .await
                .ok()
                .and_then(Result::ok);
            return Ok((
                self.id.clone(),
                attempts.unwrap_or_else(|| smallvec![Err(Retry::Interrupted); count]),
            ));
        }
        match self.call(to, &Request::Execute(execute), deadline).await? {
            (node_id, Reply::Executed(attempts)) if attempts.len() == count => {
                Ok((node_id, attempts))
            }
            (node_id, other) => Err(Failure::Permanent(unexpected(&node_id, &other))),
        }
    }

    /// Returns whether all members of `row` are cut off. One that is excluded from the ring counts
    /// as dead, but may still hand off its slots.
    fn is_cut_off(&self, row: &Row) -> bool {
        let mut members = row
            .isr
            .iter()
            .filter_map(|member| self.replicas.peer(*member));
        self.replicas.is_lost(row)
            && !members.any(|member| self.links.is_linked(member.address, SILENT_AFTER))
    }

    fn record(&self, pending: &mut Pending<'_>, node_id: &NodeId, attempt: Attempt) {
        match attempt {
            Ok(Ok(mut outcome)) => {
                if let (Some(degraded), Some(row)) = (outcome.degraded_mut(), &pending.row)
                    && self.replicas.is_degraded(pending.operation.slot(), row)
                {
                    *degraded = true;
                    self.metrics.degraded_writes.inc();
                }
                pending.result = Ok(Done {
                    outcome,
                    node_id: node_id.clone(),
                });
            }
            Ok(Err(refusal)) => {
                // The members of that row have passed on its result or will lose it, unless they
                // are all cut off.
                pending.applied_in.take_if(|row| !self.is_cut_off(row));
                pending.result = Err(Failure::Permanent(refusal.into()));
            }
            Err(retry) => pending.fail(retry.into()),
        }
    }
}

/// Repeats the reads that follow a refused one in its slot. Its retry could otherwise see a later
/// value than they did.
fn keep_reads_in_order(frame: &mut [&mut Pending<'_>]) {
    let mut refused = BTreeSet::new();
    let rest = frame
        .iter_mut()
        .skip_while(|pending| !pending.needs_retry());
    for pending in rest.filter(|pending| !pending.is_write) {
        let slot = pending.operation.slot();
        if pending.needs_retry() {
            refused.insert(slot);
        } else if refused.contains(&slot) {
            pending.fail(Retry::NotServing(None).into());
        }
    }
}

fn reply_bytes(executed: &Result<(NodeId, Attempts), Failure>) -> usize {
    executed
        .iter()
        .flat_map(|(_, attempts)| attempts)
        .flatten()
        .flatten()
        .map(Outcome::memory_bytes)
        .sum()
}

impl<'a> Pending<'a> {
    fn new(
        operation: &'a Operation,
        numbers: Option<&Reservation<'_>>,
        index: usize,
    ) -> Pending<'a> {
        let number = numbers.map_or(0, |numbers| numbers.number(index));
        Pending {
            operation,
            is_write: operation.is_write(),
            number,
            row: None,
            applied_in: None,
            result: Err(Retry::NotServing(None).into()),
        }
    }

    fn item(&self) -> Item {
        let epoch = self.row.as_ref().map(|row| row.epoch).unwrap_or_default();
        Item {
            operation: self.operation.clone(),
            epoch,
            number: self.number,
        }
    }

    fn needs_retry(&self) -> bool {
        self.result.as_ref().is_err_and(Failure::is_transient)
    }

    fn fail(&mut self, failure: Failure) {
        if failure.may_be_applied() {
            self.applied_in = self.applied_in.take().or(self.row.take());
        }
        self.row = if let Failure::Retry(Retry::NotServing(row)) = &failure {
            row.clone()
        } else {
            None
        };
        self.result = Err(failure);
    }

    fn finish(self) -> Result<Done, NodeError> {
        self.result.map_err(|failure| {
            if self.is_write {
                failure.of_write(self.applied_in.is_some())
            } else {
                failure.of_read()
            }
        })
    }
}

/// The delays between the attempts of one request. The first retry is immediate, because another
/// node may be able to serve it. Each later one waits for a quarter of the time so far, so a short
/// election costs a short wait.
pub(super) struct Backoff {
    first_retry: Option<Instant>,
    deadline: Instant,
}

impl Backoff {
    pub(super) fn until(deadline: Instant) -> Backoff {
        Backoff {
            first_retry: None,
            deadline,
        }
    }

    pub(super) fn extend(&mut self, deadline: Instant) {
        self.deadline = deadline;
    }

    /// Sleeps until the next attempt is due. Returns `false` if its reply might come too late.
    pub(super) async fn wait(&mut self) -> bool {
        let now = Instant::now();
        if now + 2 * DELAY_MAX >= self.deadline {
            return false;
        }
        match self.first_retry {
            Some(first) => sleep(((now - first) / 4).clamp(DELAY_MIN, DELAY_MAX)).await,
            None => self.first_retry = Some(now),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Key;

    #[test]
    fn read_is_repeated_after_a_refused_read_of_its_slot() {
        let reads = ["a", "a", "b", "a"].map(|key| Operation::Get(Key::parse(key).unwrap()));
        let mut frame = reads.each_ref().map(|read| Pending::new(read, None, 0));
        for served in [0, 2, 3] {
            frame[served].result = Ok(Done {
                outcome: Outcome::Miss,
                node_id: NodeId::parse("n1").unwrap(),
            });
        }
        keep_reads_in_order(&mut frame.each_mut());
        assert_eq!(
            frame.each_ref().map(Pending::needs_retry),
            [false, true, false, true]
        );
    }
}
