//! Executes key operations for clients. Also limits the number of requests in flight, samples hot
//! keys, and reserves memory for responses.
//!
//! This module does not check permissions. The protocol handler checks them first, so that it can
//! reject a request without reading the body. Invariant: a response value larger than
//! [`SMALL_VALUE_BYTES`] counts against the memory budget until the value is freed. The reservation
//! for a write is made before the write.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::Instant;
use tracing::info;

use super::state::{Edge, LogKind};
use super::{Caller, Principal, Tenant};
use crate::node::{
    Done, NodeError, Operation, Outcome, ReadBudget, Transaction, TransactionLimits,
};
use crate::runtime::{MemoryPermit, Now, SMALL_VALUE_BYTES};
use crate::security::Right;
use crate::telemetry::{Route, traces};
use crate::types::{Entry, Key, Kind, Scope};

/// Where an operation is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Routing {
    /// The operation is routed to the node that owns the key.
    Cluster,
    /// The operation is addressed to this node; see [`crate::node::Node::apply_locally`].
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

impl Edge {
    /// Executes an operation.
    ///
    /// Reserves response memory for a large value that the operation reads. To skip the
    /// reservation, return `false` from `will_send`, meaning that the response will omit the value.
    ///
    /// # Errors
    /// Returns the errors of [`crate::node::Node::perform`], and [`NodeError::Overloaded`] if too
    /// many requests are in flight or the response memory budget is exhausted.
    pub(crate) async fn perform(
        &self,
        tenant: &Tenant,
        operation: &Operation,
        routing: Routing,
        will_send: impl Fn(&Entry) -> bool,
    ) -> Result<Completed, NodeError> {
        let in_flight = tenant.begin(1).await?;
        let result = self.run(tenant, operation, routing).await;
        let mut at = self.node.clock.now();
        self.record_key_access(operation, result.as_ref().ok().map(|done| &done.outcome));

        let is_forwarded = result
            .as_ref()
            .is_ok_and(|done| done.node_id != *self.node.id());
        let route = if is_forwarded {
            Route::Forwarded
        } else {
            Route::Local
        };
        traces::record_route(route);

        let mut done = result?;
        self.node.metrics.record_operations(route, 1);

        let is_sent = if let Outcome::Hit(entry) = &done.outcome {
            will_send(entry)
        } else {
            true
        };
        if is_sent && done.outcome.memory_bytes() > SMALL_VALUE_BYTES && !operation.is_write() {
            done = Box::pin(self.reserve_read(tenant, operation, routing, done)).await?;
            at = self.node.clock.now();
        }

        Ok(Completed {
            done,
            at,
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
        self.record_key_access(&operation, Some(&found));
        self.node.metrics.record_operations(Route::Local, 1);
        Some(if let Outcome::Hit(entry) = found {
            Some(entry.value.into_bytes())
        } else {
            None
        })
    }

    /// Executes a batch of operations. `read` is the memory budget for the returned values.
    /// The caller must have admitted the operations with [`Tenant::begin`].
    ///
    /// # Errors
    /// Returns the errors of [`crate::node::Node::perform_all`].
    pub(crate) async fn perform_all(
        &self,
        operations: &[Operation],
        read: &ReadBudget,
    ) -> Result<Vec<Result<Done, NodeError>>, NodeError> {
        let results = self.node.perform_all(operations, read).await?;
        for (operation, result) in operations.iter().zip(&results) {
            self.record_key_access(operation, result.as_ref().ok().map(|done| &done.outcome));
        }
        let completed = results.iter().flatten();
        let local = completed
            .clone()
            .filter(|done| done.node_id == *self.node.id())
            .count();
        self.node.metrics.record_operations(Route::Local, local);
        self.node
            .metrics
            .record_operations(Route::Forwarded, completed.count() - local);
        Ok(results)
    }

    /// Begins a transaction across slots. The caller must admit it with [`Tenant::begin`].
    pub(crate) fn begin_transaction(
        &self,
        tenant: &Tenant,
        principal: &Principal,
        deadline: Instant,
        is_group: bool,
    ) -> Transaction {
        // It must be able to read the largest value, and to write it under another key.
        let largest_bytes = 2 * (self.node.store().value_bytes_max() + SMALL_VALUE_BYTES);
        self.node.begin_transaction(TransactionLimits {
            memory: tenant.responses.clone(),
            turn: tenant.expensive.clone(),
            bytes_max: largest_bytes
                .max(self.node.batch_read_bytes_max())
                .max(self.tenants.connection_bytes_max()),
            deadline,
            is_group,
            timeout: self.limits.body_timeout,
            may_write: principal.check_any(Right::Write).is_ok(),
        })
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
        let _in_flight = self.tenants.of(principal).begin(1).await?;
        let prefix = scopes
            .first()
            .map(|scope| scope.prefix().escape_ascii().to_string());
        self.node.keyspace.flush(scopes).await?;
        let log_rate_limited = !self.has_access_log.load(Ordering::Relaxed);
        if !log_rate_limited || self.log_limiter.should_log(LogKind::Flush) {
            info!(
                peer = %caller.address, key = principal.key_name(), prefix, log_rate_limited,
                "keys flushed by client"
            );
        }
        Ok(())
    }

    async fn run(
        &self,
        tenant: &Tenant,
        operation: &Operation,
        routing: Routing,
    ) -> Result<Done, NodeError> {
        match routing {
            Routing::Cluster => {
                let error = match self.node.perform(operation).await {
                    Err(error) => error,
                    done => return done,
                };
                // Boxed to keep the fast path's future small.
                Box::pin(self.retry_refused(tenant, operation, error)).await
            }
            Routing::Local => {
                let outcome = Box::pin(self.node.apply_locally(operation)).await?;
                Ok(Done {
                    outcome,
                    node_id: self.node.id().clone(),
                })
            }
        }
    }

    /// Retries a program that its owner refused for lack of reserved memory or of the tenant's
    /// turn.
    async fn retry_refused(
        &self,
        tenant: &Tenant,
        operation: &Operation,
        error: NodeError,
    ) -> Result<Done, NodeError> {
        let memory = tenant.read_budget(&self.node);
        let done = self.node.retry_refused(operation, error, &memory).await?;
        let held = memory.keep(done.outcome.memory_bytes());
        Ok(attach_reservation(done, held))
    }

    /// Reserves the memory of a large value that has been read.
    async fn reserve_read(
        &self,
        tenant: &Tenant,
        operation: &Operation,
        routing: Routing,
        done: Done,
    ) -> Result<Done, NodeError> {
        let memory = tenant.read_budget(&self.node);
        let bytes =
            |found: &Result<Done, _>| found.as_ref().map_or(0, |done| done.outcome.memory_bytes());
        let done = memory
            .hold_or_repeat(Ok(done), || self.run(tenant, operation, routing), bytes)
            .await??;
        let held = memory.keep(done.outcome.memory_bytes());
        Ok(attach_reservation(done, held))
    }
}

/// Returns whether `outcome` is that of a write whose slot had fewer in-sync replicas than owners.
pub(crate) fn is_degraded(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Stored { degraded, .. }
        | Outcome::Deleted { degraded, .. }
        | Outcome::Ran { degraded, .. } => *degraded,
        Outcome::Hit(_) | Outcome::Miss | Outcome::Verdict(_) => false,
    }
}

/// Ties the memory reservation to the last value, so that the reservation is released once that
/// value has been sent.
fn attach_reservation(mut done: Done, held: MemoryPermit) -> Done {
    let (mut left, mut held) = (0, Some(held));
    done.outcome.for_each_value(|_| left += 1);
    done.outcome.for_each_value(|value| {
        left -= 1;
        if let Some(held) = held.take_if(|_| left == 0) {
            *value = held.attach_to(std::mem::take(value));
        }
    });
    done
}
