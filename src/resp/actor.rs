//! Does operations for a client: checks its rights, has the edge perform them, and gives all outcomes one form.
//!
//! Invariant: the rights of an API key apply to the names of keys, in whatever database they are.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use super::error::Error;
use crate::edge::{Denial, Edge, Principal, Reach};
use crate::model::{Database, Entry, UptimeMs};
use crate::node::{Done, NodeError, Operation, Outcome, ReadBudget};
use crate::security::Right;
use crate::telemetry::Limit;

/// The most operations that are under way together for one connection.
pub(super) const OPERATIONS_MAX: usize = 256;

/// A client that is served.
#[derive(Clone)]
pub(super) struct Actor {
    pub(super) edge: Edge,
    pub(super) principal: Principal,
}

/// What came of an operation.
#[derive(Debug, Default)]
pub(super) struct Effect {
    /// Whether it changed the key. A delete did if it found a value.
    pub(super) is_written: bool,
    /// Whether its condition failed.
    pub(super) is_refused: bool,
    /// The number that an edit names.
    pub(super) number: i64,
    /// The time to live that a read found, or that an edit left.
    pub(super) ttl: Option<Duration>,
    /// The entry that a read found, or that an edit shows.
    pub(super) entry: Option<Entry>,
}

/// The results of operations, in their order.
pub(super) struct Effects {
    pub(super) results: SmallVec<[Result<Effect, NodeError>; 1]>,
    /// The memory of the values in them. A single value keeps its own.
    pub(super) memory: Option<Arc<ReadBudget>>,
}

impl Actor {
    /// Checks the rights for an operation. Most edits take both, because their answers tell what the key had.
    pub(super) fn check(&self, operation: &Operation) -> Result<(), Error> {
        let key = operation.key().as_bytes();
        let name = &key[Database::of(key).prefix().len()..];
        let rights: &[Right] = match operation {
            Operation::Get(_) => &[Right::Read],
            Operation::Put(..) | Operation::Delete(..) => &[Right::Write],
            Operation::Edit(_, edit) if edit.is_blind() => &[Right::Write],
            Operation::Edit(..) => &[Right::Write, Right::Read],
        };
        let checked = rights.iter().try_for_each(|right| self.principal.check_prefix(*right, name));
        checked.map_err(|denial| self.deny(&denial))
    }

    /// Counts a command that the client has no right for.
    pub(super) fn deny(&self, denial: &Denial) -> Error {
        self.edge.node.metrics().refuse(Limit::Forbidden);
        denial.into()
    }

    /// Checks and does the operations of one step of a command.
    pub(super) async fn step(&self, operations: Vec<Operation>) -> Result<Vec<Effect>, Error> {
        operations.iter().try_for_each(|operation| self.check(operation))?;
        let operations = Arc::new(operations);
        let Effects { results, .. } = Effects::of(&self.edge, &operations).await;
        check_results(&self.edge, &operations, &results)?;
        Ok(results.into_iter().flatten().collect())
    }
}

impl Effects {
    /// Does operations whose rights were checked.
    pub(super) async fn of(edge: &Edge, operations: &Arc<Vec<Operation>>) -> Effects {
        let started = edge.node.now();
        if let [only] = &operations[..] {
            let performed = edge.perform(only, Reach::Cluster, started, |_| true).await;
            let now = performed.as_ref().map_or(started, |performed| performed.at).ms();
            return Effects { results: smallvec![effect(performed.map(|one| one.done), now)], memory: None };
        }
        let memory = Arc::new(edge.node.read_budget(edge.account.answers.clone()));
        let mut results = SmallVec::new();
        for chunk in operations.chunks(OPERATIONS_MAX.min(edge.limits.batch_operations)) {
            let chunk =
                if chunk.len() == operations.len() { operations.clone() } else { Arc::new(chunk.to_vec()) };
            let done = edge.perform_all(&chunk, &memory, started).await;
            let now = edge.node.uptime_ms();
            let done = done.unwrap_or_else(|error| vec![Err(error); chunk.len()]);
            results.extend(done.into_iter().map(|done| effect(done, now)));
        }
        Effects { results, memory: Some(memory) }
    }
}

/// The error of a command, if one of its operations has failed.
pub(super) fn check_results(
    edge: &Edge,
    operations: &[Operation],
    results: &[Result<Effect, NodeError>],
) -> Result<(), Error> {
    let Some(error) = results.iter().find_map(|result| result.as_ref().err()) else { return Ok(()) };
    edge.count_failure(error);
    Err(match operations {
        _ if !operations.iter().any(Operation::is_write) => Error::of_read(error.clone()),
        _ if results.iter().all(|result| result.as_ref().is_err_and(|error| !error.may_be_done())) => {
            error.clone().into()
        }
        _ => Error::from(error.clone()).not_to_repeat(),
    })
}

fn effect(done: Result<Done, NodeError>, now: UptimeMs) -> Result<Effect, NodeError> {
    let nothing = Effect::default();
    Ok(match done.map(|done| done.outcome) {
        Ok(Outcome::Hit(entry)) => Effect { ttl: entry.ttl_left(now), entry: Some(entry), ..nothing },
        Ok(Outcome::Miss(_) | Outcome::Gone) => nothing,
        Ok(Outcome::Stored { .. }) => Effect { is_written: true, ..nothing },
        Ok(Outcome::Deleted { found, .. }) => Effect { is_written: found, ..nothing },
        Ok(Outcome::Edited(edited)) => {
            let (is_written, number, ttl) = (edited.version.is_some(), edited.number, edited.ttl);
            Effect { is_written, number, ttl, entry: edited.entry, ..nothing }
        }
        Err(NodeError::PreconditionFailed(_)) => Effect { is_refused: true, ..nothing },
        Err(error) => return Err(error),
    })
}

impl Effect {
    /// The value, unless it is a hash.
    pub(super) fn string(self) -> Result<Option<Bytes>, Error> {
        self.value(false)
    }

    /// The value, if it is a hash. A missing key is an empty one.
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
