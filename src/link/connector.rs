//! Manages a single connection to a peer: connects on first use and reconnects after a failure.
//!
//! Invariant: at most one connection attempt is in progress at a time. Failed attempts are retried
//! with exponential backoff.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use futures_util::FutureExt;
use parking_lot::Mutex;
use shoal_runtime::spawn;
use shoal_telemetry::Metrics;
use shoal_types::{NodeId, splitmix};
use tokio::task::unconstrained;
use tokio::time::{Duration, Instant, timeout};

use super::config::{CONNECT_TIMEOUT, LinkConfig};
use super::connection::Connection;
use super::error::LinkError;
use super::identity::Target;
use super::liveness::Liveness;
use super::message::{Lane, Message};
use super::upgrade::{Upgraded, upgrade};

/// Minimum and maximum backoff after a failed connection attempt. Jitter shortens each delay by up
/// to half.
const BACKOFF: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];

/// Manages one of the connections to a peer. Holds the open connection, or the backoff state if
/// connecting failed.
pub(super) struct Connector<M: Message> {
    current: ArcSwapOption<Connection<M>>,
    backoff: tokio::sync::Mutex<Option<Backoff>>,
    /// The connection that was retired last. Its successor must not overtake its one-way requests.
    retired: Mutex<Weak<Connection<M>>>,
}

struct Backoff {
    until: Instant,
    delay: Duration,
    error: LinkError,
}

impl<M: Message> Default for Connector<M> {
    fn default() -> Connector<M> {
        Connector {
            current: ArcSwapOption::default(),
            backoff: tokio::sync::Mutex::default(),
            retired: Mutex::default(),
        }
    }
}

impl<M: Message> Connector<M> {
    pub(super) fn open(&self) -> Option<Arc<Connection<M>>> {
        self.current
            .load_full()
            .filter(|connection| !connection.is_closed())
    }

    /// Gracefully closes the current connection if it is outdated. In-flight requests finish on the
    /// old connection, and the next request opens a new one.
    pub(super) fn retire_if(&self, is_outdated: impl Fn(&Connection<M>) -> bool) {
        if let Some(connection) = self.open().filter(|connection| is_outdated(connection)) {
            *self.retired.lock() = Arc::downgrade(&connection);
            // Use compare-and-swap, because another task may have just installed a new connection.
            // Clearing `current` unconditionally would leak that connection.
            self.current.compare_and_swap(&connection, None);
            spawn(connection.retire());
        }
    }

    async fn flush_retired(&self) {
        let retired = std::mem::take(&mut *self.retired.lock());
        if let Some(retired) = retired.upgrade() {
            retired.flush(CONNECT_TIMEOUT).await;
        }
    }

    /// Resets the backoff, so that the next request connects immediately.
    pub(super) fn reset_backoff(&self) {
        // If the lock is held, a connection attempt is already in progress, so there is nothing to
        // reset.
        if let Ok(mut backoff) = self.backoff.try_lock() {
            *backoff = None;
        }
    }

    pub(super) fn close(&self) {
        if let Some(connection) = self.current.swap(None) {
            connection.close();
        }
    }

    /// Starts a new connection and makes it the current one.
    fn start(
        &self,
        address: SocketAddr,
        lane: Lane,
        upgraded: Upgraded,
        liveness: &Arc<Liveness>,
        config: &LinkConfig,
        metrics: &Arc<Metrics>,
    ) -> Arc<Connection<M>> {
        let connection =
            Connection::start(address, upgraded, liveness.clone(), lane, config, metrics);
        if let Some(previous) = self.current.swap(Some(connection.clone())) {
            // Close the previous connection, which may still be open. For example, it may lead to a
            // node that no longer has this address.
            previous.close();
        }
        connection
    }

    /// Returns the open connection, or opens a new one. During backoff, returns the error of the
    /// last attempt.
    pub(super) async fn connect(
        self: Arc<Self>,
        address: SocketAddr,
        node_id: Option<NodeId>,
        lane: Lane,
        liveness: Arc<Liveness>,
        config: Arc<LinkConfig>,
        metrics: Arc<Metrics>,
    ) -> Result<Arc<Connection<M>>, LinkError> {
        let target = Target {
            address,
            node_id: node_id.as_ref(),
        };
        let mut backoff = self.backoff.lock().await;
        if let Some(connection) = self
            .open()
            .filter(|connection| connection.is_connected_to(target))
        {
            return Ok(connection);
        }

        liveness.expect_response(lane);
        if let Some(failed) = backoff
            .as_ref()
            .filter(|failed| Instant::now() < failed.until)
        {
            return Err(failed.error.clone());
        }

        let change = config.security_change();
        let (attempt, ()) = tokio::join!(
            timeout(CONNECT_TIMEOUT, upgrade(target, lane, &config)),
            self.flush_retired()
        );
        let upgraded = match attempt {
            Ok(upgraded) => upgraded,
            Err(_) => Err(LinkError::unreachable(
                address,
                format!("connection timed out after {} s", CONNECT_TIMEOUT.as_secs()),
            )),
        };

        match upgraded {
            Ok(upgraded) => {
                metrics.link_connects.inc();
                liveness.record_contact(lane);
                let connection = self.start(address, lane, upgraded, &liveness, &config, &metrics);
                // If the secrets or certificates changed during the handshake, the new connection
                // is already outdated. Close it here, because the pool checked only the connections
                // that were open at the time of the change.
                if unconstrained(change).now_or_never().is_some() {
                    self.retire_if(|open| std::ptr::eq(open, &*connection));
                }
                *backoff = None;
                Ok(connection)
            }
            Err(error) => {
                let delay = backoff
                    .as_ref()
                    .map_or(BACKOFF[0], |failed| (failed.delay * 2).min(BACKOFF[1]));
                let jitter = splitmix::mix(
                    config.seed ^ u64::from(address.port()) ^ delay.as_millis() as u64,
                );
                let until = Instant::now() + delay.mul_f64(0.5 + (jitter % 512) as f64 / 1024.0);
                *backoff = Some(Backoff {
                    until,
                    delay,
                    error: error.clone(),
                });
                Err(error)
            }
        }
    }
}

/// Closes the connection on drop. A connection attempt can complete after the pool has removed the
/// peer. The pool no longer tracks such a connection, so it would otherwise stay open with outdated
/// credentials.
impl<M: Message> Drop for Connector<M> {
    fn drop(&mut self) {
        self.close();
    }
}
