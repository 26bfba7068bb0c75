//! Metrics and access logging for key operations.
//!
//! Invariant: each operation is counted and logged exactly once, whether or not it succeeds.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::Edge;
use crate::node::{NodeError, Operation, Outcome};
use crate::telemetry::{self, ACCESS_LOG, Route, traces};

impl Edge {
    /// Records an operation in the metrics and, with `--access-log`, in the access log.
    pub(super) fn record_operation(
        &self,
        operation: &Operation,
        result: Result<(&Outcome, Route), &NodeError>,
        elapsed: Duration,
    ) {
        let (kind, name) = match operation {
            Operation::Get(_) => (telemetry::Operation::Get, "GET"),
            Operation::Put(..) => (telemetry::Operation::Put, "PUT"),
            Operation::Delete(..) => (telemetry::Operation::Delete, "DELETE"),
            Operation::Run(_) if operation.is_write() => (telemetry::Operation::Rmw, "RMW"),
            Operation::Run(_) => (telemetry::Operation::Get, "GET"),
        };
        let route = result.map_or(Route::Local, |(_, route)| route);
        self.node.metrics.record_request(kind, route, elapsed);
        self.record_key_access(operation, result.ok().map(|(outcome, _)| outcome));
        traces::record_route(route);
        if let (Operation::Get(_), Ok((outcome, route))) = (operation, result) {
            self.node.metrics.record_read(route, matches!(outcome, Outcome::Hit(_)));
        }
        if self.has_access_log.load(Ordering::Relaxed) {
            let status = match result.map(|(outcome, _)| outcome) {
                Ok(Outcome::Hit(_)) => "hit",
                Ok(Outcome::Miss(_) | Outcome::Gone) => "miss",
                Ok(Outcome::Stored { .. }) => "stored",
                Ok(Outcome::Deleted { .. }) => "deleted",
                Ok(Outcome::Ran { is_written: true, .. }) => "stored",
                Ok(Outcome::Ran { .. }) => "unchanged",
                Err(_) => "error",
            };
            let duration = format!("{}ms", elapsed.as_millis());
            tracing::info!(target: ACCESS_LOG, operation = name, key = %operation.key(), duration, status, "request");
        }
    }
}
