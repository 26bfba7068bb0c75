//! Splits a client's batch into the operations that can run together, and those that must run one
//! after the other.
//!
//! Invariants:
//! - Operations on the same key run sequentially, in request order.
//! - The total size of the values that a batch reads is limited. Otherwise a small request could
//!   produce a huge response.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use tokio::time::Instant;

use super::coordinator::Coordinator;
use super::error::NodeError;
use super::memory::ReadBudget;
use super::operation::{Done, Operation};
use crate::types::{Slot, SlotSet};

/// Some results, each with the index of its operation.
type Indexed = Vec<(usize, Result<Done, NodeError>)>;

/// The results so far, in request order.
type Partial = Vec<Option<Result<Done, NodeError>>>;

pub(super) struct Batch<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) operations: &'a [Operation],
    pub(super) budget: &'a ReadBudget,
    pub(super) deadline: Instant,
}

impl Batch<'_> {
    /// Returns the results in request order.
    pub(super) async fn run(&self) -> Vec<Result<Done, NodeError>> {
        // Unlike a command, a batch copies each value only once.
        let bytes = self
            .operations
            .iter()
            .map(Operation::value_bytes)
            .sum::<usize>()
            / 3;
        self.coordinator
            .replicas
            .store()
            .make_room(bytes, self.coordinator.executor.clock.uptime_ms());
        self.coordinator
            .replicas
            .prefetch(self.operations.iter().map(Operation::slot));

        // Allocated with the first result, so that it takes no room in the CPU's cache while the
        // batch waits.
        let mut results = Vec::new();
        let mut together = Vec::with_capacity(self.operations.len());
        let (indexes, is_related) = by_key(self.operations);
        let mut deferred = SlotSet::empty();
        let mut chains = Vec::new();
        for related in indexes.chunk_by(|left, next| is_related(*left, *next)) {
            // A write that returns data gets its own request, because a batch's reply might have no
            // room for it.
            let runs_alone = |operation: &Operation| {
                operation.is_write() && (related.len() > 1 || operation.returns_data())
            };

            if related
                .iter()
                .any(|index| runs_alone(&self.operations[*index]))
            {
                chains.push(self.run_in_order(related));
                continue;
            }

            for &index in related {
                let operation = &self.operations[index];
                let slot = operation.slot();
                // A local read must not overtake an earlier one that this node has refused.
                if operation.is_write() {
                    together.push(index);
                } else if !deferred.contains(slot)
                    && let Some(result) = self.read_locally(operation)
                {
                    self.set(&mut results, index, result);
                } else {
                    deferred.insert(slot);
                    together.push(index);
                }
            }
        }
        drop(deferred);

        let ((), chains) = Box::pin(join(
            self.run_together(&together, &mut results),
            join_all(chains),
        ))
        .await;
        for (index, result) in chains.into_iter().flatten() {
            self.set(&mut results, index, result);
        }

        results
            .into_iter()
            .map(|result| result.expect("each operation should have run"))
            .collect()
    }

    fn set(&self, results: &mut Partial, index: usize, result: Result<Done, NodeError>) {
        results.resize_with(self.operations.len(), || None);
        results[index] = Some(result);
    }

    fn read_locally(&self, operation: &Operation) -> Option<Result<Done, NodeError>> {
        let outcome = self.coordinator.read_locally(operation)?;
        let is_held = self.budget.try_hold(outcome.memory_bytes());
        is_held.then(|| {
            self.budget.count(Done {
                outcome,
                node_id: self.coordinator.id.clone(),
            })
        })
    }

    async fn run_together(&self, indexes: &[usize], results: &mut Partial) {
        let operations = Vec::from_iter(indexes.iter().map(|index| &self.operations[*index]));
        let attempted = self
            .coordinator
            .run(&operations, Some(self.budget), self.deadline)
            .await;
        for (&index, result) in indexes.iter().zip(attempted) {
            let operation = &self.operations[index];
            let result = match result {
                Ok(done) if !operation.is_write() => self.budget.count(done),
                Err(NodeError::NeedsTurn) => {
                    Box::pin(self.budget.bounded(
                        self.coordinator,
                        operation,
                        self.coordinator.membership.deadline(),
                    ))
                    .await
                }
                result => result,
            };
            self.set(results, index, result);
        }
    }

    async fn run_in_order(&self, indexes: &[usize]) -> Indexed {
        let mut results = Vec::with_capacity(indexes.len());
        let mut deadline = self.deadline;
        for &index in indexes {
            let result = self
                .budget
                .bounded(self.coordinator, &self.operations[index], deadline)
                .await;
            // An operation can succeed late if it has waited for its turn or for a bulk script.
            if result.is_ok() && Instant::now() >= deadline {
                deadline = self.coordinator.membership.deadline();
            }
            results.push((index, result));
        }
        results
    }
}

/// Returns the indexes of `operations`, and a function that says whether two operations must run in
/// order. If the batch contains a write, the indexes are sorted so that such operations are
/// adjacent and remain in request order.
///
/// Operations must run in order if they have the same key, or share a slot with an operation on
/// several keys.
fn by_key(operations: &[Operation]) -> (Vec<usize>, impl Fn(usize, usize) -> bool) {
    let mut indexes: Vec<usize> = (0..operations.len()).collect();
    let has_writes = operations.iter().any(Operation::is_write);
    let joined = operations
        .iter()
        .filter(|operation| has_writes && operation.has_several_keys());
    let joined: BTreeSet<Slot> = joined.map(Operation::slot).collect();

    // Slots come first, because they are cheaper to compare and usually differ.
    let group = move |index: usize| {
        let key = operations[index].key();
        (
            key.slot(),
            (!joined.contains(&key.slot())).then(|| key.as_bytes()),
        )
    };
    if has_writes {
        indexes.sort_by_cached_key(|index| group(*index));
    }

    let share_a_slot =
        |left: usize, right: usize| operations[left].slot() == operations[right].slot();
    (indexes, move |left, right| {
        has_writes && share_a_slot(left, right) && group(left) == group(right)
    })
}
