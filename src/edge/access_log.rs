//! The metrics of requests about keys, and the access log.
//!
//! Invariant: an operation is counted and logged once, whether it succeeded or not.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::Edge;
use crate::node::{NodeError, Operation, Outcome};
use crate::telemetry::{self, ACCESS_LOG, Route, traces};

impl Edge {
    /// Counts an operation and, with `--access-log`, logs it.
    pub(super) fn note(
        &self,
        operation: &Operation,
        result: Result<(&Outcome, Route), &NodeError>,
        took: Duration,
    ) {
        let (kind, name) = match operation {
            Operation::Get(_) => (telemetry::Operation::Get, "GET"),
            Operation::Put(..) => (telemetry::Operation::Put, "PUT"),
            Operation::Delete(..) => (telemetry::Operation::Delete, "DELETE"),
            Operation::Edit(..) => (telemetry::Operation::Edit, "EDIT"),
        };
        let route = result.map_or(Route::Local, |(_, route)| route);
        self.node.metrics().request(kind, route, took);
        self.note_key(operation, result.ok().map(|(outcome, _)| outcome));
        traces::took(route);
        if let (Operation::Get(_), Ok((outcome, route))) = (operation, result) {
            self.node.metrics().read(route, matches!(outcome, Outcome::Hit(_)));
        }
        if self.has_access_log.load(Ordering::Relaxed) {
            let status = match result.map(|(outcome, _)| outcome) {
                Ok(Outcome::Hit(_)) => "hit",
                Ok(Outcome::Miss(_) | Outcome::Gone) => "miss",
                Ok(Outcome::Stored { .. }) => "stored",
                Ok(Outcome::Deleted { .. }) => "deleted",
                Ok(Outcome::Edited(edited)) if edited.version.is_some() => "stored",
                Ok(Outcome::Edited(_)) => "unchanged",
                Err(_) => "error",
            };
            let duration = format!("{}ms", took.as_millis());
            tracing::info!(target: ACCESS_LOG, operation = name, key = %operation.key(), duration, status, "request");
        }
    }
}
