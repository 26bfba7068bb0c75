//! What the edge asks of a protocol: to serve a connection, and to say why one is refused.

use std::io;

use super::connection::Caller;
use super::stream::TimeoutStream;
use super::timeouts::ConnectionState;
use crate::telemetry::Limit;

/// A protocol that clients speak.
pub(crate) trait Protocol: Send + Sync + 'static {
    /// Serves one connection until it ends. If [`Caller::refused`] has a reason, that is the answer to everything but probes. Calls [`ConnectionState::begin`] for each request, so that the edge can tell a
    /// request that is being served from an idle connection.
    fn serve(
        &self,
        stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// The bytes that tell a client why its connection is closed. `first` is the first byte that it has sent.
    fn rejection(rejection: Rejection, first: u8) -> Vec<u8>;
}

/// Why a connection is closed. Each protocol may have words of its own for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    /// `--max-connections` are open.
    #[error("too many connections are open")]
    Connections,
    /// `--max-connections-per-address` are open from the client's address.
    #[error("too many connections are open from this address")]
    ConnectionsPerAddress,
    /// Clients need a certificate, and this one has shown none.
    #[error("this takes a client certificate (--tls-client-ca)")]
    NoCertificate,
    /// The client sent something else than a TLS handshake.
    #[error("this port speaks TLS")]
    NotTls,
    /// The head of a request took longer than `--header-timeout`.
    #[error("the request did not arrive in time")]
    HeadTime,
    /// Too many long heads have begun to arrive.
    #[error("too many long requests are arriving")]
    HeadMemory,
}

impl Rejection {
    /// The label under which it is counted.
    pub(super) fn limit(self) -> Limit {
        match self {
            Rejection::Connections => Limit::Connections,
            Rejection::ConnectionsPerAddress => Limit::ConnectionsPerAddress,
            Rejection::NoCertificate => Limit::Forbidden,
            Rejection::NotTls => Limit::NotTls,
            Rejection::HeadTime => Limit::HeadTime,
            Rejection::HeadMemory => Limit::HeadMemory,
        }
    }
}
