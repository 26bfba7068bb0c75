//! State shared by all client protocols of a node.
//!
//! Invariant: all listeners of a node share one [`Edge`], so each limit applies to their combined
//! load.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::clients::{Client, Clients};
use super::connection::Caller;
use super::connections::ConnectionLimiter;
use super::history::History;
use super::hot_keys::HotKey;
use super::limits::Limits;
use super::principal::Authorizer;
use super::problems::Problems;
use super::sampler::HotKeySampler;
use super::tenant::{Tenant, Tenants};
use crate::membership::Readiness;
use crate::node::{Node, NodeError};
use crate::security::{Security, Session, Tls, TlsFailure};
use crate::telemetry::{LogLimiter, NodeSnapshot};
use crate::types::{Key, UnixMs};

/// A handle to the node and its client-facing limits. Clones share the state.
#[derive(Clone)]
pub(crate) struct Edge(Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) node: Node,
    pub(crate) limits: Limits,
    pub(super) has_access_log: AtomicBool,
    slow_log_threshold_us: AtomicU64,
    pub(crate) authorizer: Authorizer,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) connections: ConnectionLimiter,
    pub(crate) redis_clients: Clients,
    pub(crate) http_clients: Clients,
    pub(crate) tenants: Tenants,
    pub(super) log_limiter: LogLimiter<LogKind>,
    hot_key_sampler: HotKeySampler,
    pub(crate) history: History,
    pub(super) next_slow_id: AtomicU64,
    pub(crate) problems: parking_lot::Mutex<Problems>,
    reloads: Reloads,
    /// Why the last reload failed, if it did.
    pub(crate) reload_error: parking_lot::Mutex<Option<String>>,
    pub(crate) stopping: CancellationToken,
}

/// A channel that returns the result of a configuration reload to the requesting client. An `Err`
/// holds the error message and means that the configuration is unchanged.
pub type ReloadResult = oneshot::Sender<Result<(), String>>;

/// The queue of reload requests from clients.
struct Reloads {
    sender: mpsc::Sender<ReloadResult>,
    receiver: Mutex<mpsc::Receiver<ReloadResult>>,
}

/// The kinds of log messages that a client can trigger. They are rate-limited so that clients
/// cannot flood the log.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum LogKind {
    /// A TLS handshake failed. Each kind of failure is rate-limited separately.
    Tls(TlsFailure),
    /// Accepting a connection failed.
    Accept,
    /// A client flushed keys.
    Flush,
}

impl Deref for Edge {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Edge {
    /// Creates the state that all of the node's client listeners share. Canceling `stopping` shuts
    /// down the listeners and their connections.
    pub(crate) fn new(
        node: Node,
        limits: Limits,
        has_access_log: bool,
        security: &Security,
        stopping: CancellationToken,
    ) -> Edge {
        let metrics = node.metrics.clone();
        let (sender, receiver) = mpsc::channel(1);
        let shared = node.clone();
        let note_growth =
            Arc::new(move |bytes| shared.store().note_growth(bytes, shared.clock.uptime_ms()));

        Edge(Arc::new(Inner {
            authorizer: Authorizer::new(security, node.clock.clone()),
            tls: security.tls(),
            connections: ConnectionLimiter::new(&limits, metrics.clone(), stopping.clone()),
            redis_clients: Clients::of(node.replicas.me()),
            http_clients: Clients::default(),
            tenants: Tenants::new(&limits, note_growth, metrics),
            log_limiter: LogLimiter::default(),
            node,
            slow_log_threshold_us: (limits.slow_log_threshold.as_micros() as u64).into(),
            limits,
            has_access_log: has_access_log.into(),
            hot_key_sampler: HotKeySampler::default(),
            history: History::default(),
            next_slow_id: AtomicU64::default(),
            problems: parking_lot::Mutex::default(),
            reload_error: parking_lot::Mutex::default(),
            reloads: Reloads {
                sender,
                receiver: Mutex::new(receiver),
            },
            stopping,
        }))
    }

    /// Describes the node's authentication and TLS requirements. `shoal doctor` compares this text
    /// across nodes to find mismatched settings.
    pub(crate) fn open_to(&self) -> String {
        let callers = self.authorizer.describe();
        match &self.tls {
            None => callers,
            Some(tls) if tls.requires_client_certificate() => {
                format!("{callers} over TLS with a certificate")
            }
            Some(_) => format!("{callers} over TLS"),
        }
    }

    /// Counts a rejected request in the `overloaded` metric. Rejections during joining or shutdown
    /// are not counted, because load is not their cause.
    pub(crate) fn count_unavailable(&self) {
        if self.node.lifecycle().readiness() == Readiness::Serving {
            self.node.metrics.overloaded.inc();
        }
    }

    /// Counts a server-side error, labeled with its HTTP API error code. Client errors are ignored.
    pub(crate) fn count_failure(&self, error: &NodeError) {
        let name = match error {
            NodeError::ForwardFailed(_) => "forward_failed",
            NodeError::DecodeFailed(_) => "decode_failed",
            NodeError::NodeNotFound(_) => "node_not_found",
            NodeError::Joining(_) => "joining",
            NodeError::NoQuorum(_) | NodeError::Undecided(_) => "undecided",
            NodeError::OutOfMemory => "out_of_memory",
            NodeError::Overloaded(_) => {
                self.count_unavailable();
                "overloaded"
            }
            NodeError::TooLarge(_) | NodeError::PreconditionFailed(_) => return,
        };
        self.node.metrics.record_error(name);
    }

    /// Returns up to `count` of the keys that this node's clients request most often.
    pub(crate) fn hot_keys(&self, count: usize) -> Vec<HotKey> {
        self.hot_key_sampler.top(count, self.node.clock.uptime_ms())
    }

    /// Reports a key access to the hot-key tracker.
    pub(super) fn record_key_access(&self, key: &Key) {
        self.hot_key_sampler
            .record(key, || self.node.clock.uptime_ms());
    }

    /// Returns the current values of the node's gauges, including buffer usage and certificate
    /// expiry.
    pub(crate) fn readings(&self) -> NodeSnapshot {
        let is_blocked = |client: &Client| client.caller.is_blocked();
        NodeSnapshot {
            request_bytes: self.tenants.sum(Tenant::request_bytes),
            response_bytes: self.tenants.sum(|tenant| {
                tenant.responses.reserved_bytes()
                    + tenant.subscribers.subscriptions.reserved_bytes()
                    + tenant.subscribers.messages.reserved_bytes()
                    + tenant.tracked.reserved_bytes()
            }),
            blocked_clients: self.redis_clients.count(is_blocked)
                + self.http_clients.count(is_blocked),
            tracking_clients: self.redis_clients.count(Client::is_tracking),
            watched_keys: self.node.feed.watched_keys(),
            certificate_expiry: self
                .certificate_expiry()
                .map_or(0, |at| (at.0 / 1000) as usize),
            reload_failed: self.reload_error.lock().is_some().into(),
            ..self.node.readings()
        }
    }

    /// Enables or disables the access log.
    pub(crate) fn set_access_log(&self, is_on: bool) {
        self.has_access_log.store(is_on, Ordering::Relaxed);
    }

    /// The time from which a command goes to the slow log.
    pub(crate) fn slow_log_threshold(&self) -> Duration {
        Duration::from_micros(self.slow_log_threshold_us.load(Ordering::Relaxed))
    }

    pub(crate) fn set_slow_log_threshold(&self, threshold: Duration) {
        self.slow_log_threshold_us
            .store(threshold.as_micros() as u64, Ordering::Relaxed);
    }

    /// Reloads the process's configuration and files.
    ///
    /// # Errors
    /// Fails if a setting or file is invalid. Nothing is changed in that case.
    pub(crate) async fn reload(&self) -> Result<(), String> {
        let (result, reloaded) = oneshot::channel();
        // Ignore the error. If sending fails, `result` is dropped, so `reloaded` returns an error
        // below.
        let _ = self.reloads.sender.send(result).await;
        reloaded.await.unwrap_or_else(|_| {
            Err("this process does not support reloading its configuration".into())
        })
    }

    /// Waits until a client requests a reload.
    pub(crate) async fn reload_requested(&self) -> ReloadResult {
        let request = self.reloads.receiver.lock().await.recv().await;
        request.expect("reload channel should stay open while `Edge` holds its sender")
    }

    /// Returns the time at which the node's certificate chain or its CA certificate expires,
    /// whichever is earlier.
    pub(crate) fn certificate_expiry(&self) -> Option<UnixMs> {
        self.tls.as_ref()?.expiry()
    }

    /// Returns whether a client certificate is required but was not presented.
    pub(super) fn is_missing_certificate(&self, session: Option<&Session>) -> bool {
        let is_required = self
            .tls
            .as_ref()
            .is_some_and(|tls| tls.requires_client_certificate());
        is_required && !session.is_some_and(Session::has_certificate)
    }

    /// Waits until the node has had its quorum and has lost it. Its clients then reconnect, and
    /// their libraries and load balancers find a node that serves.
    pub(super) async fn until_quorum_is_lost(&self) {
        self.node.lifecycle().until_quorum(true).await;
        self.node.lifecycle().until_quorum(false).await;
    }

    /// Waits until the node stops trusting the CA of the client's certificate.
    pub(crate) async fn until_untrusted(&self, caller: &Caller) {
        match self.tls.as_ref().zip(caller.session.as_ref()) {
            Some((tls, session)) => tls.until_untrusted(session).await,
            None => std::future::pending().await,
        }
    }
}
