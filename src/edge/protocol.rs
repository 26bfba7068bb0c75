//! The trait that each client protocol implements to serve and reject connections.

use std::io;

use super::connection::Caller;
use super::stream::TimeoutStream;
use super::timeouts::ConnectionState;
use crate::telemetry::Limit;

/// A client-facing protocol.
pub(crate) trait Protocol: Send + Sync + 'static {
    /// Serves one connection until it closes.
    ///
    /// Implementations must:
    /// - Check [`Caller::rejection`]. If it is set, answer health probes normally and fail all
    ///   other requests with that error.
    /// - Call [`ConnectionState::begin`] for each request, so that the idle timeout does not close
    ///   a busy connection.
    fn serve(
        &self,
        stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// Encodes the error message for a rejected connection. `first` is the first byte received from
    /// the client.
    fn rejection(rejection: Rejection, first: u8) -> Vec<u8>;
}

/// The reason a connection is rejected. A protocol may replace the default error message with its
/// own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    /// The `--max-connections` limit has been reached.
    #[error("too many open connections (--max-connections)")]
    Connections,
    /// The client's address has reached the `--max-connections-per-address` limit.
    #[error("too many open connections from this address (--max-connections-per-address)")]
    ConnectionsPerAddress,
    /// A client certificate is required, but none was presented.
    #[error("client certificate required (--tls-client-ca)")]
    NoCertificate,
    /// The client sent something other than a TLS handshake.
    #[error("this port requires TLS")]
    NotTls,
    /// The request head took longer than `--header-timeout` to arrive.
    #[error("timed out reading the request")]
    HeadTimeout,
    /// The memory budget for partially received request heads is exhausted.
    #[error("too many large requests are being received at once (--max-body-memory)")]
    HeadMemory,
}

impl Rejection {
    /// Returns the metric label for this rejection.
    pub(super) fn limit(self) -> Limit {
        match self {
            Rejection::Connections => Limit::Connections,
            Rejection::ConnectionsPerAddress => Limit::ConnectionsPerAddress,
            Rejection::NoCertificate => Limit::Forbidden,
            Rejection::NotTls => Limit::NotTls,
            Rejection::HeadTimeout => Limit::HeadTime,
            Rejection::HeadMemory => Limit::HeadMemory,
        }
    }
}
