//! Memory and time limits for reading request bodies.
//!
//! This module only does the accounting. The protocol implementation reads and buffers the body. Invariant: a
//! body is charged for the bytes received so far, never for its declared length.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::timeout;

use super::budgets::MemoryBudgets;
use crate::node::NodeError;
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};
use crate::telemetry::{Limit, Metrics};

/// Up to this size, a partially received request is not charged to a memory budget. The threshold applies
/// separately to the body and to the head (request line and headers). Almost all heads are smaller, even with
/// a cache key of maximum length.
pub(crate) const UNCOUNTED_BYTES: usize = 4 << 10;

/// Enforces the memory and time limits for request bodies, across all connections.
pub(crate) struct BodyLimiter {
    timeout: Duration,
    budgets: Arc<MemoryBudgets>,
    metrics: Arc<Metrics>,
}

/// The memory reserved for one body.
#[derive(Debug, Default)]
pub(crate) struct BodyPermit {
    small: MemoryPermit,
    large: MemoryPermit,
}

impl BodyLimiter {
    /// Creates a limiter. Each body must arrive within `timeout`.
    pub(crate) fn new(timeout: Duration, budgets: Arc<MemoryBudgets>, metrics: Arc<Metrics>) -> BodyLimiter {
        BodyLimiter { timeout, budgets, metrics }
    }

    /// Awaits `reading`. Returns `None` if it does not finish within the timeout for request bodies.
    pub(crate) async fn with_timeout<F: Future>(&self, mut reading: Pin<&mut F>) -> Option<F::Output> {
        // Fast path: most bodies are already fully received, so poll once before starting a timer.
        if let Some(read) = reading.as_mut().now_or_never() {
            return Some(read);
        }
        let read = timeout(self.timeout, reading).await.ok();
        if read.is_none() {
            self.metrics.refuse(Limit::BodyTime);
        }
        read
    }

    /// Grows `permit` to cover `bytes`, the number of body bytes received so far.
    ///
    /// - A body larger than `SMALL_VALUE_BYTES` is charged to the large-body budget.
    /// - A smaller, incomplete body is charged to the small-body budget once it exceeds `UNCOUNTED_BYTES`.
    /// - A smaller, complete body is not charged, because `--max-requests` limits the number of such bodies.
    ///
    /// The small-body budget overflows into the large-body budget. A burst of new connections can leave many
    /// bodies incomplete, because TCP sends only about 14 KB in the first round trip (RFC 6928).
    ///
    /// # Errors
    /// Returns [`NodeError::Overloaded`] if the large-body budget is still exhausted after a short wait.
    pub(crate) async fn count(
        &self,
        permit: &mut BodyPermit,
        bytes: usize,
        is_complete: bool,
    ) -> Result<(), NodeError> {
        let MemoryBudgets { small_bodies: small, bodies, .. } = &*self.budgets;
        if bytes > SMALL_VALUE_BYTES {
            bodies.charge(&mut permit.large, bytes).await?;
            permit.small = MemoryPermit::default();
        } else if !is_complete && bytes > UNCOUNTED_BYTES && !small.try_charge(&mut permit.small, bytes) {
            bodies.charge(&mut permit.large, bytes).await?;
        }
        Ok(())
    }

    /// Tries to reserve `bytes` from the budget for large bodies, without waiting.
    pub(crate) fn try_count(&self, permit: &mut BodyPermit, bytes: usize) -> bool {
        self.budgets.bodies.try_charge(&mut permit.large, bytes)
    }

    /// Records in the metrics that a body exceeded the size limit.
    pub(crate) fn count_too_large(&self) {
        self.metrics.refuse(Limit::BodySize);
    }
}

impl BodyPermit {
    /// Returns the memory reservation to keep for a fully received body of size `bytes`. Only large bodies
    /// keep a reservation.
    pub(crate) fn complete(self, bytes: usize) -> MemoryPermit {
        if bytes > SMALL_VALUE_BYTES { self.large } else { MemoryPermit::default() }
    }
}
