//! The HTTP server's configuration and the state shared by its handlers.
//!
//! State shared by all protocols is in [`Edge`].

use std::mem::Discriminant;
use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::edge::Edge;
use crate::link::{InitiatorAuthError, LinkConfig, LinkRejection};
use crate::telemetry::LogLimiter;

/// Configuration of the HTTP server.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Maximum value size, in bytes.
    pub value_bytes_max: usize,
    /// The names allowed in the `Host` header of an unauthenticated request, as a defense against
    /// DNS rebinding. IP addresses and `localhost` are always allowed.
    pub hosts: Vec<String>,
    /// The memory budget of the whole process, in bytes.
    pub process_bytes_max: usize,
}

/// The state that HTTP handlers need: the [`Edge`] that all client protocols share, plus
/// HTTP-specific fields. Clones share the same state.
#[derive(Clone)]
pub(crate) struct HttpEdge {
    edge: Edge,
    pub(crate) value_bytes_max: usize,
    pub(crate) process_bytes_max: usize,
    /// Configuration for connections that are upgraded to node-to-node links.
    pub(crate) link: Arc<LinkConfig>,
    pub(crate) event_streams: Arc<Semaphore>,
    pub(crate) log_limiter: Arc<LogLimiter<LogKind>>,
}

/// The kinds of warnings that a client can trigger. Each kind is rate-limited separately.
#[derive(PartialEq, Eq, Hash)]
pub(crate) enum LogKind {
    /// A link handshake was rejected. Each rejection reason is rate-limited separately.
    Refused(Discriminant<LinkRejection>),
    /// A peer failed to authenticate while opening a link. Each failure reason is rate-limited
    /// separately.
    AuthFailed(Discriminant<InitiatorAuthError>),
    /// The upgrade from HTTP to a node-to-node link failed because the connection was closed.
    Upgrade,
    /// A request had missing or invalid credentials.
    Credential,
}

impl HttpEdge {
    pub(crate) fn new(edge: Edge, config: &HttpConfig, link: LinkConfig) -> HttpEdge {
        let streams = edge.limits.event_streams;
        HttpEdge {
            edge,
            value_bytes_max: config.value_bytes_max,
            process_bytes_max: config.process_bytes_max,
            link: Arc::new(link),
            event_streams: Arc::new(Semaphore::new(streams)),
            log_limiter: Arc::default(),
        }
    }
}

impl Deref for HttpEdge {
    type Target = Edge;

    fn deref(&self) -> &Edge {
        &self.edge
    }
}
