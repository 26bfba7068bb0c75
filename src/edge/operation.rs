//! Admits the commands of clients, hands them to the node, and records what they have done.
//!
//! This module does not check permissions. The protocol handler checks them first, so that it can
//! reject a request without reading the body. Invariant: commands count as in flight while they
//! run, and not while their client reads the replies.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tracing::info;

use super::state::{Edge, LogKind};
use super::{Caller, Principal, Tenant};
use crate::node::{
    Action, Batch, Done, Finished, NodeError, Operation, Order, Outcome, PIPELINE_MAX, ReplyMemory,
};
use crate::runtime::{MemoryPermit, Now, SMALL_VALUE_BYTES};
use crate::telemetry::{Route, traces};
use crate::types::{Entry, Key, Kind, Scope};

/// Where an operation is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Routing {
    /// The operation is routed to the node that owns the key.
    Cluster,
    /// The operation is addressed to this node; see [`crate::node::Node::perform_locally`].
    Local,
}

/// The result of an operation. The request counts as in flight until this struct is dropped.
pub(crate) struct Completed {
    pub(crate) done: Done,
    /// When the operation completed.
    pub(crate) at: Now,
    #[expect(
        dead_code,
        reason = "guard that counts the request as in flight until dropped"
    )]
    in_flight: MemoryPermit,
}

/// A batch of commands whose results are being taken.
pub(crate) struct Running<'a> {
    edge: &'a Edge,
    tenant: &'a Tenant,
    batch: Batch<'a>,
    /// The number of operations that it counts as.
    operations: usize,
    /// Why it was not admitted. Its other commands would wait as long again.
    rejection: Option<NodeError>,
    /// How long the latest commands have waited to be admitted.
    waited: Duration,
}

impl Edge {
    /// Executes an operation.
    ///
    /// Reserves response memory for a large value that the operation reads. To skip the
    /// reservation, return `false` from `will_send`, meaning that the response will omit the value.
    ///
    /// # Errors
    /// Returns the errors of [`crate::node::Node::perform`], and [`NodeError::Overloaded`] if too
    /// many requests are in flight.
    pub(crate) async fn perform(
        &self,
        tenant: &Tenant,
        operation: &Operation,
        routing: Routing,
        will_send: impl Fn(&Entry) -> bool + Sync,
    ) -> Result<Completed, NodeError> {
        let (admitted, waited) = self.admit(tenant, 1).await;
        let in_flight = admitted?;
        let share = &tenant.share;
        let is_sent = &|outcome: &Outcome| match outcome {
            Outcome::Hit(entry) => will_send(entry),
            _ => true,
        };
        let result = match routing {
            Routing::Cluster => self.node.perform(share, operation, waited, is_sent).await,
            Routing::Local => {
                Box::pin(self.node.perform_locally(share, operation, waited, is_sent)).await
            }
        };

        traces::record_route(self.record_operation(operation, &result));
        Ok(Completed {
            done: result?,
            at: self.node.clock.now(),
            in_flight,
        })
    }

    /// Fast path that reads a key from the local store, if the local copy is known to be up to
    /// date. The read never waits, so it does not count toward `--max-requests`.
    ///
    /// Returns:
    /// - `Some(Some(value))` for a small string value.
    /// - `Some(None)` for an absent key.
    /// - `None` if the caller must fall back to [`Edge::perform`].
    pub(crate) fn try_get_local(&self, key: Key) -> Option<Option<Bytes>> {
        let operation = Operation::Get(key);
        let is_final = |found: &Outcome| match found {
            Outcome::Hit(entry) => {
                entry.value.len() <= SMALL_VALUE_BYTES && entry.kind == Kind::String
            }
            other => *other == Outcome::Miss,
        };
        let found = self.node.read_locally(&operation).filter(is_final)?;
        self.record_key_access(operation.key());
        self.node.metrics.record_operations(Route::Local, 1);
        Some(if let Outcome::Hit(entry) = found {
            Some(entry.value.into_bytes())
        } else {
            None
        })
    }

    /// Prepares to run commands, which count as that many `operations` in flight. Pass 0 if the
    /// caller has admitted them with [`Tenant::begin`].
    pub(crate) fn run<'a>(
        &'a self,
        tenant: &'a Tenant,
        order: Order,
        actions: impl IntoIterator<Item = Action>,
        operations: usize,
    ) -> Running<'a> {
        Running {
            edge: self,
            tenant,
            batch: self.node.batch(&tenant.share, order, actions),
            operations: operations.min(PIPELINE_MAX),
            rejection: None,
            waited: Duration::ZERO,
        }
    }

    /// Removes all keys in `scopes` and logs which client requested the flush. The caller must
    /// first check that the client has write permission for every scope.
    ///
    /// # Errors
    /// Returns the errors of [`crate::node::Keyspace::flush`], and [`NodeError::Overloaded`].
    pub(crate) async fn flush(
        &self,
        scopes: Vec<Scope>,
        principal: &Principal,
        caller: &Caller,
    ) -> Result<(), NodeError> {
        let tenant = self.tenants.of(principal);
        let _in_flight = tenant.begin(1).await?;
        let prefix = scopes
            .first()
            .map(|scope| scope.prefix().escape_ascii().to_string());
        self.node.keyspace.flush(&tenant.share, scopes).await?;
        let log_rate_limited = !self.has_access_log.load(Ordering::Relaxed);
        if !log_rate_limited || self.log_limiter.should_log(LogKind::Flush) {
            info!(
                peer = %caller.address, key = principal.key_name(), prefix, log_rate_limited,
                "keys flushed by client"
            );
        }
        Ok(())
    }

    /// Like [`Tenant::begin`], and returns how long that has taken.
    async fn admit(
        &self,
        tenant: &Tenant,
        operations: usize,
    ) -> (Result<MemoryPermit, NodeError>, Duration) {
        let started = self.node.clock.now();
        let admitted = tenant.begin(operations).await;
        (admitted, self.node.clock.now().since(started))
    }

    /// Samples the key of an operation, and counts it by its route, which it returns.
    fn record_operation(&self, operation: &Operation, result: &Result<Done, NodeError>) -> Route {
        self.record_key_access(operation.key());
        let route = match result {
            Ok(done) if done.node_id != *self.node.id() => Route::Forwarded,
            _ => Route::Local,
        };
        if result.is_ok() {
            self.node.metrics.record_operations(route, 1);
        }
        route
    }
}

impl Completed {
    /// Stops counting the request as in flight.
    pub(crate) fn released(self) -> Completed {
        Completed {
            in_flight: MemoryPermit::default(),
            ..self
        }
    }
}

impl<'a> Running<'a> {
    /// Returns the result of the next command, of which there must be one.
    pub(crate) async fn next(&mut self) -> Finished {
        let mut finished = loop {
            match self.batch.pop() {
                Some(finished) => break finished,
                // Boxed to keep the future of a connection small.
                None => Box::pin(self.advance()).await,
            }
        };
        finished.elapsed += self.waited;

        for (operation, result) in finished.operations.iter().zip(&finished.results) {
            self.edge.record_operation(operation, result);
        }
        for key in finished.report.iter().flat_map(|report| &report.keys) {
            self.edge.record_key_access(key);
        }
        finished
    }

    /// Returns the reservation for the replies.
    pub(crate) fn into_memory(self) -> ReplyMemory<'a> {
        self.batch.into_memory()
    }

    async fn advance(&mut self) {
        if let Some(error) = &self.rejection {
            return self.batch.fail_next(error.clone());
        }

        let (admitted, waited) = self.edge.admit(self.tenant, self.operations).await;
        self.waited = waited;
        match admitted {
            Ok(_in_flight) => self.batch.advance(waited).await,
            Err(error) => self.rejection = Some(error),
        }
    }
}

/// Returns whether `outcome` is that of a write whose slot had fewer in-sync replicas than owners.
pub(crate) fn is_degraded(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Stored { degraded, .. }
        | Outcome::Deleted { degraded, .. }
        | Outcome::Ran { degraded, .. } => *degraded,
        Outcome::Hit(_)
        | Outcome::Miss
        | Outcome::Verdict(_)
        | Outcome::Watched(_)
        | Outcome::Probed(_)
        | Outcome::Acknowledged => false,
    }
}
