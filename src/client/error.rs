//! The client's error type.

use std::time::Duration;

/// The reason a call failed. Use [`ClientError::is_ambiguous`] to check whether a failed write may
/// still have been applied.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection could not be established. The request was not executed.
    #[error("{address} is unreachable: {reason}")]
    Unreachable {
        /// The node's address.
        address: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The connection was lost before the response arrived. A write may have been applied.
    #[error("connection to {address} lost: {reason}")]
    Interrupted {
        /// The node's address.
        address: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The node did not respond in time. A write may have been applied.
    #[error("{address} did not respond within {:.1} s", timeout.as_secs_f64())]
    Timeout {
        /// The node's address.
        address: String,
        /// The timeout that elapsed.
        timeout: Duration,
    },
    /// The request was not sent, because all of this client's connections to the node were in use.
    /// See [`ClientConfig::connections_per_node`](super::ClientConfig::connections_per_node).
    #[error("all connections to {address} are in use")]
    Busy {
        /// The node's address.
        address: String,
    },
    /// The precondition of a conditional write was not met. Nothing was written.
    #[error("{0}")]
    PreconditionFailed(String),
    /// The node returned an error response.
    #[error("{error}: {message}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The error code, such as `forbidden` or `overloaded`.
        error: String,
        /// A human-readable description of the error.
        message: String,
        /// How long to wait before retrying, if the node sent `Retry-After`.
        retry_after: Option<Duration>,
    },
    /// The response was malformed or unexpected. A write may have been applied.
    #[error("{0}")]
    Protocol(String),
    /// The request or the configuration is invalid. For example, a header contains invalid
    /// characters. The request was not executed.
    #[error("{0}")]
    Invalid(String),
}

/// The error codes that indicate that a failed write may still have been applied.
const AMBIGUOUS: [&str; 3] = ["forward_failed", "decode_failed", "cache_error"];
/// The error codes for transient failures. Retrying later or on another node may succeed.
const TRANSIENT: [&str; 6] = [
    "joining",
    "overloaded",
    "undecided",
    "node_not_found",
    "forward_failed",
    "decode_failed",
];

impl ClientError {
    /// Returns whether a write that failed with this error may have been applied, or may still be
    /// applied later.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # async fn create(cache: &Client) -> Result<(), ClientError> {
    /// match cache.put("order:7", "paid").if_absent().await {
    ///     Err(error) if error.is_ambiguous() => println!("outcome unknown; read order:7 to check"),
    ///     Err(error) => println!("nothing was written: {error}"),
    ///     Ok(version) => println!("written as {version}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        match self {
            ClientError::Interrupted { .. }
            | ClientError::Timeout { .. }
            | ClientError::Protocol(_) => true,
            ClientError::Refused { error, .. } => AMBIGUOUS.contains(&error.as_str()),
            ClientError::Unreachable { .. }
            | ClientError::Busy { .. }
            | ClientError::PreconditionFailed(_)
            | ClientError::Invalid(_) => false,
        }
    }

    /// Returns whether the error indicates that the node is down, unresponsive or not serving.
    /// Later calls should avoid such a node.
    pub(super) fn is_node_failure(&self) -> bool {
        match self {
            ClientError::Unreachable { .. }
            | ClientError::Interrupted { .. }
            | ClientError::Timeout { .. } => true,
            ClientError::Refused { error, .. } => error == "joining",
            ClientError::Busy { .. }
            | ClientError::PreconditionFailed(_)
            | ClientError::Protocol(_)
            | ClientError::Invalid(_) => false,
        }
    }

    /// Returns `true` if the node rejected the request because it has no API keys configured. Such
    /// a node serves only local clients.
    pub(super) fn is_local_only(&self) -> bool {
        matches!(self, ClientError::Refused { error, .. } if error == "no_keys")
    }

    /// Returns whether retrying later or on another node may succeed.
    pub(super) fn is_transient(&self) -> bool {
        self.is_node_failure()
            || matches!(self, ClientError::Busy { .. })
            || matches!(self, ClientError::Refused { error, .. } if TRANSIENT.contains(&error.as_str()))
    }

    /// Returns how long to wait before a retry. This is the `Retry-After` delay if the node is
    /// overloaded, and zero otherwise.
    ///
    /// `Retry-After` is ignored for other errors, because they usually clear up sooner than the
    /// header says. For example, a dead node's slots are reassigned within a second.
    pub(super) fn retry_delay(&self) -> Duration {
        match self {
            ClientError::Refused {
                error, retry_after, ..
            } if error == "overloaded" => retry_after.unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }

    /// Returns whether the request or its response exceeds the node's size limit.
    pub(super) fn is_too_large(&self) -> bool {
        matches!(self, ClientError::Refused { status: 413, .. })
    }
}
