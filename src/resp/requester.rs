//! Executes operations on behalf of a client: checks permissions, passes the operations to the `edge` module,
//! and converts their outcomes to a common result type.
//!
//! Invariant: an API key grants the same permissions in every database. Stored keys start with a prefix that
//! identifies their database, and permission checks strip that prefix first.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use super::error::Error;
use crate::edge::{Denial, Edge, Principal, Routing};
use crate::node::{Done, NodeError, Operation, Outcome, ReadBudget};
use crate::security::Right;
use crate::telemetry::Limit;
use crate::types::{Database, Entry, UptimeMs};

/// Maximum number of operations in flight per connection.
pub(super) const OPERATIONS_MAX: usize = 256;

/// An authenticated client.
#[derive(Clone)]
pub(super) struct Requester {
    pub(super) edge: Edge,
    pub(super) principal: Principal,
}

/// The result of one operation.
#[derive(Debug, Default)]
pub(super) struct Effect {
    /// Whether the key was modified. For a delete, whether the key existed.
    pub(super) is_written: bool,
    /// Whether the operation's condition failed.
    pub(super) condition_failed: bool,
    /// The integer result of a read-modify-write.
    pub(super) number: i64,
    /// The key's remaining TTL after a read or read-modify-write.
    pub(super) ttl: Option<Duration>,
    /// The entry returned by a read or read-modify-write.
    pub(super) entry: Option<Entry>,
}

/// The result of each operation, in request order.
pub(super) struct Effects {
    pub(super) results: SmallVec<[Result<Effect, NodeError>; 1]>,
    /// The memory reservation shared by the values in `results`. `None` for a single operation, whose value
    /// carries its own reservation.
    pub(super) memory: Option<Arc<ReadBudget>>,
}

impl Requester {
    /// Checks the client's permissions for an operation. A read-modify-write needs `read` as well as `write`
    /// permission, because its reply can reveal the key's value. A blind write, such as `SET XX`, needs only
    /// `write`.
    pub(super) fn check(&self, operation: &Operation) -> Result<(), Error> {
        let key = operation.key().as_bytes();
        let name = &key[Database::of(key).prefix().len()..];
        let rights: &[Right] = match operation {
            Operation::Get(_) => &[Right::Read],
            Operation::Put(..) | Operation::Delete(..) => &[Right::Write],
            Operation::Rmw(_, rmw) if rmw.is_blind() => &[Right::Write],
            Operation::Rmw(..) => &[Right::Write, Right::Read],
        };
        let checked = rights.iter().try_for_each(|right| self.principal.check_prefix(*right, name));
        checked.map_err(|denial| self.deny(&denial))
    }

    /// Records a permission failure in the metrics and converts it to an error.
    pub(super) fn deny(&self, denial: &Denial) -> Error {
        self.edge.node.metrics.refuse(Limit::Forbidden);
        denial.into()
    }

    /// Checks the client's permissions for `operations`, then executes them. Fails if any operation fails.
    pub(super) async fn execute(&self, operations: Vec<Operation>) -> Result<Vec<Effect>, Error> {
        operations.iter().try_for_each(|operation| self.check(operation))?;
        let operations = Arc::new(operations);
        let Effects { results, .. } = Effects::execute(&self.edge, &operations).await;
        check_results(&self.edge, &operations, &results)?;
        Ok(results.into_iter().flatten().collect())
    }
}

impl Effects {
    /// Executes operations that have already been authorized.
    pub(super) async fn execute(edge: &Edge, operations: &Arc<Vec<Operation>>) -> Effects {
        let started = edge.node.clock.now();
        if let [only] = &operations[..] {
            let performed = edge.perform(only, Routing::Cluster, started, |_| true).await;
            let now = performed.as_ref().map_or(started, |performed| performed.at).ms();
            return Effects {
                results: smallvec![effect(performed.map(|performed| performed.done), now)],
                memory: None,
            };
        }
        let memory = Arc::new(edge.node.read_budget(edge.budgets.responses.clone()));
        let mut results = SmallVec::new();
        for chunk in operations.chunks(OPERATIONS_MAX.min(edge.limits.batch_operations)) {
            let chunk =
                if chunk.len() == operations.len() { operations.clone() } else { Arc::new(chunk.to_vec()) };
            let done = edge.perform_all(&chunk, &memory, started).await;
            let now = edge.node.clock.uptime_ms();
            let done = done.unwrap_or_else(|error| vec![Err(error); chunk.len()]);
            results.extend(done.into_iter().map(|done| effect(done, now)));
        }
        Effects { results, memory: Some(memory) }
    }
}

/// Checks the results of a command's operations. If any operation failed, returns the error to send to the
/// client.
pub(super) fn check_results(
    edge: &Edge,
    operations: &[Operation],
    results: &[Result<Effect, NodeError>],
) -> Result<(), Error> {
    let Some(error) = results.iter().find_map(|result| result.as_ref().err()) else { return Ok(()) };
    edge.count_failure(error);
    Err(match operations {
        _ if !operations.iter().any(Operation::is_write) => Error::for_read(error.clone()),
        _ if results.iter().all(|result| result.as_ref().is_err_and(|error| !error.may_be_applied())) => {
            error.clone().into()
        }
        _ => Error::from(error.clone()).non_retryable(),
    })
}

fn effect(done: Result<Done, NodeError>, now: UptimeMs) -> Result<Effect, NodeError> {
    let empty = Effect::default();
    Ok(match done.map(|done| done.outcome) {
        Ok(Outcome::Hit(entry)) => Effect { ttl: entry.ttl_left(now), entry: Some(entry), ..empty },
        Ok(Outcome::Miss(_) | Outcome::Gone) => empty,
        Ok(Outcome::Stored { .. }) => Effect { is_written: true, ..empty },
        Ok(Outcome::Deleted { found, .. }) => Effect { is_written: found, ..empty },
        Ok(Outcome::Rmw(result)) => {
            let (is_written, number, ttl) = (result.version.is_some(), result.number, result.ttl);
            Effect { is_written, number, ttl, entry: result.entry, ..empty }
        }
        Err(NodeError::PreconditionFailed(_)) => Effect { condition_failed: true, ..empty },
        Err(error) => return Err(error),
    })
}

impl Effect {
    /// Returns the string value, or a `WRONGTYPE` error if the key holds a hash.
    pub(super) fn string(self) -> Result<Option<Bytes>, Error> {
        self.value(false)
    }

    /// Returns the encoded Redis hash, or a `WRONGTYPE` error if the key holds a string. A missing key is
    /// treated as an empty hash.
    pub(super) fn hash(self) -> Result<Bytes, Error> {
        self.value(true).map(Option::unwrap_or_default)
    }

    fn value(self, is_hash: bool) -> Result<Option<Bytes>, Error> {
        match self.entry {
            Some(entry) if entry.is_hash() != is_hash => Err(Error::WRONG_TYPE),
            entry => Ok(entry.map(|entry| entry.value)),
        }
    }
}
