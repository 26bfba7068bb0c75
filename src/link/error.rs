//! Errors from calls over a link. Each indicates whether the request may have been executed.

use std::net::SocketAddr;

use shoal_types::NodeId;

/// The reason a call to a peer failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    /// The caller has no address for this node ID. Nothing was sent.
    #[error("{0} is not a member")]
    NotAMember(NodeId),
    /// The connection could not be established. Nothing was sent.
    #[error("{address} is unreachable: {reason}")]
    Unreachable {
        /// The peer's address.
        address: SocketAddr,
        /// The cause of the failure.
        reason: String,
    },
    /// The connection was refused. Either the process is gone, or a firewall rejects connections to
    /// it. Nothing was sent.
    #[error("connection refused by {0}")]
    Refused(SocketAddr),
    /// A node is listening at the address, but the TLS or link handshake failed. Nothing was sent.
    #[error("handshake with {address} failed: {reason}")]
    Rejected {
        /// The peer's address.
        address: SocketAddr,
        /// The reason for the rejection.
        reason: String,
    },
    /// The peer's ring settings differ from this node's. Nothing was sent.
    #[error("{address} has incompatible ring settings: {reason}")]
    Incompatible {
        /// The peer's address.
        address: SocketAddr,
        /// The reason given by the peer.
        reason: String,
        /// Whether the peer has already joined a cluster.
        is_member: bool,
    },
    /// The server at the address is not a node in this cluster. Nothing was sent.
    #[error("{address} is not a member of this cluster: {reason}")]
    Foreign {
        /// The address that was called.
        address: SocketAddr,
        /// A description of the server's response.
        reason: String,
    },
    /// The address belongs to this node. Nothing was sent.
    #[error("{0} is this node's own address")]
    SelfConnection(SocketAddr),
    /// The connection was lost while the request was in flight. The request may have been executed.
    #[error("link to {0} was lost")]
    Broken(SocketAddr),
    /// Nothing was received from the peer while the request was in flight. The request may have
    /// been executed.
    #[error("{0} is not responding")]
    Silent(SocketAddr),
    /// The deadline passed before the reply arrived. The request may have been executed.
    #[error("deadline exceeded waiting for {0}")]
    DeadlineExceeded(SocketAddr),
    /// Too many requests or bytes are already queued for this peer. Nothing was sent.
    #[error("too many requests in flight to {0}")]
    Overloaded(SocketAddr),
    /// The peer runs an older release that does not support the request. Nothing was sent.
    #[error("{0} runs an older release that does not support this request")]
    Unsupported(SocketAddr),
    /// The request does not fit in a frame. Nothing was sent.
    #[error(
        "request exceeds the peer's maximum frame size: it has too many keys in one slot, or a value over the peer's --max-value-size"
    )]
    TooLarge,
}

impl LinkError {
    /// Returns `true` if the error affects only this request. Returns `false` if the next request
    /// to the same peer is likely to fail too.
    #[must_use]
    pub fn is_request_specific(&self) -> bool {
        matches!(
            self,
            LinkError::DeadlineExceeded(_) | LinkError::Overloaded(_) | LinkError::TooLarge
        )
    }

    /// Returns `true` if the request was sent and the peer may have executed it.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        matches!(
            self,
            LinkError::Broken(_) | LinkError::Silent(_) | LinkError::DeadlineExceeded(_)
        )
    }

    pub(super) fn unreachable(address: SocketAddr, reason: impl Into<String>) -> LinkError {
        LinkError::Unreachable {
            address,
            reason: reason.into(),
        }
    }

    pub(super) fn rejected(address: SocketAddr, reason: impl Into<String>) -> LinkError {
        LinkError::Rejected {
            address,
            reason: reason.into(),
        }
    }
}
