//! Why a call over a link failed, and whether the request may have been done.

use std::net::SocketAddr;

use shoal_model::NodeId;

/// Why a peer did not answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    /// The caller knows no address of a peer with this name. Nothing was sent.
    #[error("{0} is not a member")]
    NotAMember(NodeId),
    /// No connection could be made. Nothing was sent.
    #[error("{address} cannot be reached: {reason}")]
    Unreachable {
        /// The peer.
        address: SocketAddr,
        /// What went wrong.
        reason: String,
    },
    /// The port refuses connections: the process is gone, or a rule on the way says so of one that lives. Nothing was sent.
    #[error("nothing listens at {0}")]
    Refused(SocketAddr),
    /// A node is there and gives this one no link. Nothing was sent.
    #[error("{address} cannot be reached: {reason}")]
    Rejected {
        /// The peer.
        address: SocketAddr,
        /// What it said.
        reason: String,
    },
    /// The node there has other ring settings than this one. Nothing was sent.
    #[error("{address} has other ring settings: {reason}")]
    Incompatible {
        /// The peer.
        address: SocketAddr,
        /// What it said.
        reason: String,
        /// Whether it is a member of a cluster, rather than joining.
        is_member: bool,
    },
    /// What answers there is no node of this cluster. Nothing was sent.
    #[error("{address} is no node of this cluster: {reason}")]
    Foreign {
        /// What was called.
        address: SocketAddr,
        /// What it said.
        reason: String,
    },
    /// This node itself answers there. Nothing was sent.
    #[error("{0} is an address of this node itself")]
    Itself(SocketAddr),
    /// The connection broke while the request was under way: it may have been done.
    #[error("the link to {0} broke")]
    Broken(SocketAddr),
    /// Nothing arrives from the peer although it was asked: it may have been done.
    #[error("{0} is silent")]
    Silent(SocketAddr),
    /// The deadline passed while the peer was alive: it may have been done.
    #[error("the time was up before {0} was done")]
    Late(SocketAddr),
    /// Too much is under way to this peer. Nothing was sent.
    #[error("too many requests are under way to {0}")]
    Overloaded(SocketAddr),
    /// The peer is of an older release, which does not know the request. Nothing was sent.
    #[error("{0} is of an older release, which cannot answer this")]
    Older(SocketAddr),
    /// The request does not fit a frame. Nothing was sent.
    #[error("the request is longer than a frame that the peer takes")]
    TooLong,
}

impl LinkError {
    /// Whether only this request failed. Otherwise the next one to this peer would fail, too.
    #[must_use]
    pub fn is_of_request(&self) -> bool {
        matches!(self, LinkError::Late(_) | LinkError::Overloaded(_) | LinkError::TooLong)
    }

    /// Whether the request was sent, so that the peer may have done it.
    #[must_use]
    pub fn may_be_done(&self) -> bool {
        matches!(self, LinkError::Broken(_) | LinkError::Silent(_) | LinkError::Late(_))
    }

    pub(super) fn unreachable(address: SocketAddr, reason: impl Into<String>) -> LinkError {
        LinkError::Unreachable { address, reason: reason.into() }
    }

    pub(super) fn rejected(address: SocketAddr, reason: impl Into<String>) -> LinkError {
        LinkError::Rejected { address, reason: reason.into() }
    }
}
