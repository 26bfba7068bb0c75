//! Memory and time limits for reading request bodies.
//!
//! This module only does the accounting. The protocol implementation reads and buffers the body.
//! Invariant: a large body is charged for the bytes received so far, never for its declared length.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::timeout;

use crate::node::NodeError;
use crate::runtime::{Account, MemoryPermit, SMALL_VALUE_BYTES};
use crate::telemetry::{Limit, Metrics};

/// Up to this size, a partially received request is not charged to a memory budget. The threshold
/// applies separately to the body and to the head (request line and headers). Almost all heads are
/// smaller.
pub(crate) const UNCOUNTED_BYTES: usize = 4 << 10;

/// Maximum size of a buffer that counts as small.
pub(crate) const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Calls [`Store::note_growth`](crate::store::Store::note_growth).
pub(crate) type NoteGrowth = Arc<dyn Fn(usize) + Send + Sync>;

/// Enforces the memory and time limits for request bodies, across all connections of one tenant.
pub(crate) struct BodyLimiter {
    timeout: Duration,
    /// Small buffers, such as a partial body, a request head or the commands of a pipeline.
    pub(crate) buffers: Account,
    requests: Account,
    pub(super) note_growth: NoteGrowth,
    metrics: Arc<Metrics>,
}

/// The memory reserved for one body.
#[derive(Debug, Default)]
pub(crate) struct BodyPermit {
    small: MemoryPermit,
    large: MemoryPermit,
    /// The size of the body that the store knows of.
    noted_bytes: usize,
}

impl BodyLimiter {
    /// Creates a limiter. Each body must arrive within `timeout`.
    pub(super) fn new(
        timeout: Duration,
        buffers: Account,
        requests: Account,
        note_growth: NoteGrowth,
        metrics: Arc<Metrics>,
    ) -> BodyLimiter {
        BodyLimiter {
            timeout,
            buffers,
            requests,
            note_growth,
            metrics,
        }
    }

    /// Creates a limiter with a budget of its own, of which small buffers may use
    /// `buffer_bytes_max`.
    #[cfg(test)]
    pub(crate) fn for_test(bytes_max: usize, buffer_bytes_max: usize) -> BodyLimiter {
        use crate::runtime::{AccountRules, MemoryBudget, Overdraft};

        let metrics = Metrics::new(&crate::types::NodeId::parse("test").unwrap());
        let budget = MemoryBudget::new(1 << 30, metrics.clone());
        let account = |bytes_max, overdraft| {
            budget.account(AccountRules {
                bytes_min: 0,
                bytes_max,
                overdraft,
                limit: Limit::BodyMemory,
            })
        };

        let (buffers, requests) = (
            account(buffer_bytes_max, None),
            account(bytes_max, Some(Overdraft::default())),
        );
        BodyLimiter::new(
            Duration::from_secs(10),
            buffers,
            requests,
            Arc::new(drop),
            metrics,
        )
    }

    /// The memory reserved for buffers and bodies, in bytes.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.buffers.reserved_bytes() + self.requests.reserved_bytes()
    }

    /// Awaits `reading`. Returns `None` if it does not finish within the timeout for request
    /// bodies.
    pub(crate) async fn with_timeout<F: Future>(
        &self,
        mut reading: Pin<&mut F>,
    ) -> Option<F::Output> {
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

    /// Grows `permit` to cover `bytes`: those received so far, or a small body's declared length.
    ///
    /// - A body larger than `SMALL_VALUE_BYTES` is charged to `requests`.
    /// - A smaller, incomplete body is charged to `buffers` once it exceeds `UNCOUNTED_BYTES`.
    /// - A smaller, complete body is not charged, because `--max-requests` limits the number of
    ///   such bodies.
    ///
    /// `buffers` overflows into `requests`. A burst of new connections can leave many bodies
    /// incomplete, because TCP sends only about 14 KB in the first round trip (RFC 6928).
    ///
    /// # Errors
    /// Returns [`NodeError::Overloaded`] if the memory is still not available after a short wait.
    pub(crate) async fn count(
        &self,
        permit: &mut BodyPermit,
        bytes: usize,
        is_complete: bool,
    ) -> Result<(), NodeError> {
        let BodyLimiter {
            buffers, requests, ..
        } = self;
        let is_small = bytes <= SMALL_VALUE_BYTES;
        if is_small && (is_complete || bytes <= UNCOUNTED_BYTES) {
            return Ok(());
        }

        let has_overflowed = permit.large.bytes() > 0 || permit.is_unbounded();
        if is_small && !has_overflowed && buffers.try_charge(&mut permit.small, bytes) {
            return Ok(());
        }

        requests.charge(&mut permit.large, bytes).await?;
        permit.small = MemoryPermit::default();
        if !is_small {
            (self.note_growth)(bytes.saturating_sub(permit.noted_bytes));
            permit.noted_bytes = bytes;
        }
        Ok(())
    }

    /// Tries to reserve `bytes` for input that is read in advance. Never waits, and never uses the
    /// overdraft, because the client decides how long this memory is held.
    pub(crate) fn try_count(&self, permit: &mut BodyPermit, bytes: usize) -> bool {
        match bytes {
            ..=BUFFER_BYTES_MAX => self.buffers.try_charge(&mut permit.small, bytes),
            _ if permit.large.is_unbounded() => self.requests.try_charge(&mut permit.small, bytes),
            _ => self.requests.try_charge(&mut permit.large, bytes),
        }
    }

    /// Shrinks `permit` to `bytes`. Returns whether that has released most of it.
    pub(crate) fn shrink(&self, permit: &mut BodyPermit, bytes: usize) -> bool {
        if permit.large.is_unbounded() {
            return self
                .requests
                .try_reserve(bytes)
                .map(|large| permit.large = large)
                .is_some();
        }
        let is_oversized = permit.large.bytes() > 2 * bytes.max(BUFFER_BYTES_MAX);
        if is_oversized {
            permit.large = std::mem::take(&mut permit.large).shrink_to(bytes);
        }
        is_oversized
    }

    /// Records in the metrics that a body exceeded the size limit.
    pub(crate) fn count_too_large(&self) {
        self.metrics.refuse(Limit::BodySize);
    }
}

impl BodyPermit {
    /// Whether the permit holds the overdraft, which all tenants share.
    pub(crate) fn is_unbounded(&self) -> bool {
        self.large.is_unbounded()
    }

    /// Returns the memory reservation to keep for a fully received body of size `bytes`. Only large
    /// bodies keep a reservation.
    pub(crate) fn complete(self, bytes: usize) -> MemoryPermit {
        if bytes > SMALL_VALUE_BYTES {
            self.large
        } else {
            MemoryPermit::default()
        }
    }
}
