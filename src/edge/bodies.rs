//! The memory and the time that bodies of requests may take while they arrive.
//!
//! Counts bytes; the protocol reads and keeps them. Invariant: nothing is counted that was only announced.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::timeout;

use super::account::Account;
use crate::node::NodeError;
use crate::runtime::{Held, SHORT_BYTES};
use crate::telemetry::{Limit, Metrics};

/// The part of a head or a body that does not count while it arrives: more than nearly every head has, with a key of the
/// longest kind.
pub(crate) const UNCOUNTED_BYTES: usize = 4 << 10;

/// Bounds the bodies of all requests that this node has in hand.
pub(crate) struct Bodies {
    timeout: Duration,
    account: Arc<Account>,
    metrics: Arc<Metrics>,
}

/// The memory that one body has.
#[derive(Debug, Default)]
pub(crate) struct BodyPermit {
    short: Held,
    long: Held,
}

impl Bodies {
    /// Bodies may take `timeout` to arrive.
    pub(crate) fn new(timeout: Duration, account: Arc<Account>, metrics: Arc<Metrics>) -> Bodies {
        Bodies { timeout, account, metrics }
    }

    /// Waits for `reading` as long as a body may take to arrive. Returns none if that was not enough.
    pub(crate) async fn in_time<F: Future>(&self, mut reading: Pin<&mut F>) -> Option<F::Output> {
        // Most bodies are there already: then no clock is asked.
        if let Some(read) = reading.as_mut().now_or_never() {
            return Some(read);
        }
        let read = timeout(self.timeout, reading).await.ok();
        if read.is_none() {
            self.metrics.refuse(Limit::BodyTime);
        }
        read
    }

    /// Counts in `permit` that `bytes` of one body are here by now. A short body that is whole does not count: the bound on the number of
    /// requests limits the memory of those. Many unfinished ones need not be an attack, because TCP sends about 14 KB at first, and the
    /// rest a round trip later (RFC 6928). So they may also use what is free of the memory for long ones.
    ///
    /// # Errors
    /// [`NodeError::Overloaded`] if all bodies together are too long for longer than a moment.
    pub(crate) async fn count(
        &self,
        permit: &mut BodyPermit,
        bytes: usize,
        is_whole: bool,
    ) -> Result<(), NodeError> {
        let Account { short, bodies, .. } = &*self.account;
        if bytes > SHORT_BYTES {
            bodies.count(&mut permit.long, bytes).await?;
            permit.short = Held::default();
        } else if !is_whole && bytes > UNCOUNTED_BYTES && !short.try_count(&mut permit.short, bytes) {
            bodies.count(&mut permit.long, bytes).await?;
        }
        Ok(())
    }

    /// Counts `bytes` as a long body if there is room now.
    pub(crate) fn try_count(&self, permit: &mut BodyPermit, bytes: usize) -> bool {
        self.account.bodies.try_count(&mut permit.long, bytes)
    }

    /// Counts a body that is longer than accepted.
    pub(crate) fn count_too_long(&self) {
        self.metrics.refuse(Limit::BodySize);
    }
}

impl BodyPermit {
    /// The memory of the body now that it is whole, and `bytes` long.
    pub(crate) fn whole(self, bytes: usize) -> Held {
        if bytes > SHORT_BYTES { self.long } else { Held::default() }
    }
}
