//! What all protocols of a node share.
//!
//! Invariant: there is one [`Edge`] for all listeners of a node, so that a limit holds for all of them together.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::account::Account;
use super::bodies::Bodies;
use super::connection::Caller;
use super::connections::ConnectionLimiter;
use super::hot_keys::HotKey;
use super::limits::Limits;
use super::popular::Popular;
use super::principal::Authorizer;
use crate::model::UnixMs;
use crate::node::{Node, NodeError, Operation, Outcome, Readiness};
use crate::security::{Security, Session, Tls, TlsFailure};
use crate::telemetry::{Limit, LogLimiter, Readings};

/// The node, and what clients may take of it. Clones share it.
#[derive(Clone)]
pub(crate) struct Edge(Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) node: Node,
    pub(crate) limits: Limits,
    pub(super) has_access_log: AtomicBool,
    pub(crate) authorizer: Authorizer,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) connections: ConnectionLimiter,
    /// Those under way. A semaphore would take a lock for each.
    requests: AtomicUsize,
    pub(crate) account: Arc<Account>,
    pub(crate) bodies: Bodies,
    pub(super) complaints: LogLimiter<Complaint>,
    popular: Popular,
    reloads: Reloads,
    pub(crate) stopping: CancellationToken,
}

/// Takes the result of a reload to the client that has asked for it. The text says why nothing was changed.
pub type ReloadResult = oneshot::Sender<Result<(), String>>;

/// The clients that have asked for a reload.
struct Reloads {
    asked: mpsc::Sender<ReloadResult>,
    wanted: Mutex<mpsc::Receiver<ReloadResult>>,
}

/// What clients can bring about often, and is logged seldom.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Complaint {
    /// A handshake of TLS failed, for a reason of this kind.
    Tls(TlsFailure),
    /// The system gave no connection.
    Accept,
    /// A client has flushed keys.
    Flush,
}

/// A request that is under way until this is dropped.
pub(crate) struct UnderWay<'a>(&'a AtomicUsize);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Deref for Edge {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Edge {
    /// An edge that serves clients until `stopping`.
    pub(crate) fn new(
        node: Node,
        limits: Limits,
        has_access_log: bool,
        security: &Security,
        stopping: CancellationToken,
    ) -> Edge {
        let metrics = node.metrics().clone();
        let account = Arc::new(Account::new(limits.body_memory_bytes, limits.arrival_bytes_max(), &metrics));
        let (asked, wanted) = mpsc::channel(1);
        Edge(Arc::new(Inner {
            authorizer: Authorizer::new(security),
            tls: security.tls(),
            connections: ConnectionLimiter::new(&limits, metrics.clone(), stopping.clone()),
            requests: AtomicUsize::new(0),
            bodies: Bodies::new(limits.body_timeout, account.clone(), metrics),
            account,
            complaints: LogLimiter::default(),
            node,
            limits,
            has_access_log: has_access_log.into(),
            popular: Popular::default(),
            reloads: Reloads { asked, wanted: Mutex::new(wanted) },
            stopping,
        }))
    }

    /// Counts one more request as under way until the permit is dropped. To be called once the body is here, so that a slow
    /// client takes no place. A request that is answered at once needs no permit: members get in and operators get answers
    /// also when there is too much to do.
    ///
    /// # Errors
    /// [`NodeError::Overloaded`] if there are `--max-requests` already.
    pub(crate) fn begin(&self) -> Result<UnderWay<'_>, NodeError> {
        let under_way = UnderWay(&self.requests);
        let is_free = self.requests.fetch_add(1, Ordering::Relaxed) < self.limits.requests;
        is_free.then_some(under_way).ok_or_else(|| {
            self.node.metrics().refuse(Limit::Requests);
            NodeError::Overloaded("too many requests are under way".into())
        })
    }

    /// Whom this node serves, in words. The same at nodes that serve the same callers.
    pub(crate) fn open_to(&self) -> String {
        let callers = self.authorizer.describe();
        match &self.tls {
            None => callers,
            Some(tls) if tls.takes_certificates() => format!("{callers} over TLS with a certificate"),
            Some(_) => format!("{callers} over TLS"),
        }
    }

    /// Counts a request that was refused because the node cannot serve it now. A node that joins or stops refuses requests as
    /// well, and is not overloaded.
    pub(crate) fn count_unavailable(&self) {
        if self.node.readiness() == Readiness::Serving {
            self.node.metrics().overloaded.inc();
        }
    }

    /// Counts an error that is the cluster's fault and not the client's, under the name that HTTP has for it.
    pub(crate) fn count_failure(&self, error: &NodeError) {
        let name = match error {
            NodeError::ForwardFailed(_) => "forward_failed",
            NodeError::DecodeFailed(_) => "decode_failed",
            NodeError::NodeNotFound(_) => "node_not_found",
            NodeError::Joining(_) => "joining",
            NodeError::Undecided(_) => "undecided",
            NodeError::Overloaded(_) => {
                self.count_unavailable();
                "overloaded"
            }
            NodeError::TooLarge(_)
            | NodeError::PreconditionFailed(_)
            | NodeError::Unfit(_)
            | NodeError::TooManyFlushes => return,
        };
        self.node.metrics().fail(name);
    }

    /// The keys that this node's clients ask for most, at most `count` of them.
    pub(crate) fn hot_keys(&self, count: usize) -> Vec<HotKey> {
        self.popular.top(count, self.node.uptime_ms())
    }

    /// Counts a request for a key.
    pub(crate) fn note_key(&self, operation: &Operation, outcome: Option<&Outcome>) {
        self.popular.note(operation, outcome, || self.node.uptime_ms());
    }

    /// Reads the state of the node and of this edge, for the metrics.
    pub(crate) fn readings(&self) -> Readings {
        Readings {
            request_bytes: self.account.bodies.held_bytes(),
            response_bytes: self.account.answers.held_bytes(),
            certificate_expiry: self.certificate_expiry().map_or(0, |at| (at.0 / 1000) as usize),
            ..self.node.readings()
        }
    }

    /// Logs each request for a key from now on, or does not.
    pub(crate) fn set_access_log(&self, is_on: bool) {
        self.has_access_log.store(is_on, Ordering::Relaxed);
    }

    /// Has the process read its settings and files again.
    ///
    /// # Errors
    /// When a setting or a file is unusable. Then nothing has changed.
    pub(crate) async fn reload(&self) -> Result<(), String> {
        let (result, reloaded) = oneshot::channel();
        // If this fails, so does the next line.
        let _ = self.reloads.asked.send(result).await;
        reloaded.await.unwrap_or_else(|_| Err("this process reads its settings only once".into()))
    }

    /// Waits until a client asks for a reload.
    pub(crate) async fn reload_wanted(&self) -> ReloadResult {
        let asked = self.reloads.wanted.lock().await.recv().await;
        asked.expect("this edge has the other end of the channel")
    }

    /// When the node's certificate or its authority expires.
    pub(crate) fn certificate_expiry(&self) -> Option<UnixMs> {
        self.tls.as_ref()?.expiry()
    }

    /// Whether clients need a certificate here, and this one has shown none.
    pub(super) fn lacks_certificate(&self, session: Option<&Session>) -> bool {
        let is_wanted = self.tls.as_ref().is_some_and(|tls| tls.takes_certificates());
        is_wanted && !session.is_some_and(Session::has_certificate)
    }

    /// Returns once the authority of the certificate that the caller showed is no longer accepted.
    pub(crate) async fn until_disowned(&self, caller: &Caller) {
        match self.tls.as_ref().zip(caller.session.as_ref()) {
            Some((tls, session)) => tls.until_disowned(session).await,
            None => std::future::pending().await,
        }
    }
}
