//! Turns the results of a command's operations into its reply.
//!
//! Invariant: a client is told to retry only if no operation of the command may have written.

use std::sync::atomic::Ordering;

use super::commands::Finish;
use super::error::{CommandResult, read_error};
use super::record::record_tally;
use crate::commands::{Error, Replies, Reply};
use crate::edge::{Edge, Tenant, is_degraded};
use crate::node::{Finished, NodeError, Operation, Outcome};
use crate::types::{Entry, Kind};

/// Takes the results of a command, records their statistics, and builds its reply.
pub(super) fn reply(
    edge: &Edge,
    tenant: &Tenant,
    finished: &mut Finished,
    finish: Finish,
) -> CommandResult {
    for done in finished.results.iter().flatten() {
        // `WAIT` reports it.
        if is_degraded(&done.outcome) {
            tenant.degraded_writes.fetch_add(1, Ordering::Relaxed);
        }
        if let Outcome::Ran { tally, .. } = &done.outcome {
            record_tally(edge, tenant, tally);
        }
    }

    match (&finished.operations[..], &finished.results[..]) {
        ([Operation::Put(..)], [Err(NodeError::PreconditionFailed(_))]) => {
            finish(&mut [Reply::Null].into_iter())
        }
        // A watched key has changed.
        (_, [Err(NodeError::PreconditionFailed(_))]) => Ok(Reply::NullArray),
        _ => {
            check(edge, finished)?;
            let outcomes = finished.results.drain(..).flatten();
            finish(&mut outcomes.flat_map(|done| replies(done.outcome)))
        }
    }
}

/// Returns the error for the client, if any operation has failed.
pub(super) fn check(edge: &Edge, finished: &Finished) -> Result<(), Error> {
    let Finished {
        operations,
        results,
        ..
    } = finished;
    let Some(error) = results.iter().find_map(|result| result.as_ref().err()) else {
        return Ok(());
    };
    edge.count_failure(error);

    let is_read = !operations.is_empty() && !operations.iter().any(Operation::is_write);
    Err(if is_read {
        read_error(error.clone())
    } else if results.iter().any(may_have_written) {
        Error::from(error.clone()).non_retryable()
    } else {
        error.clone().into()
    })
}

fn may_have_written<T>(result: &Result<T, NodeError>) -> bool {
    result.as_ref().err().is_none_or(NodeError::may_be_applied)
}

/// Returns the replies of a program, or that of `GET`, `SET` or `DEL`.
pub(super) fn replies(outcome: Outcome) -> Replies {
    let reply = match outcome {
        Outcome::Ran { replies, .. } => return replies,
        Outcome::Hit(Entry {
            value,
            kind: Kind::String,
            ..
        }) => Reply::Bulk(value.into_bytes()),
        Outcome::Hit(_) => Reply::Error(Error::WRONG_TYPE),
        Outcome::Miss
        | Outcome::Verdict(_)
        | Outcome::Watched(_)
        | Outcome::Probed(_)
        | Outcome::Acknowledged => Reply::Null,
        Outcome::Stored { .. } => Reply::OK,
        Outcome::Deleted { found, .. } => found.into(),
    };
    [reply].into()
}
