//! The requests about membership, and the state that nodes report to each other.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::heartbeat::Heartbeat;
use crate::types::{NodeId, UnixMs, wire};

/// A request about membership.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// The sender's state.
    Heartbeat(Heartbeat),
    /// Requests the receiver's node ID and boot ID.
    Ping,
    /// Requests the receiver's member list.
    Members,
    /// Asks the receiver to check that the sender is reachable.
    CallBack {
        /// The sender's node ID.
        node_id: NodeId,
        /// The address that the sender advertises.
        address: SocketAddr,
    },
    /// Asks for the size of the largest UDP probe that recently arrived from the sender.
    UdpReceived {
        /// The address that the sender advertises.
        address: SocketAddr,
    },
    /// Asks the receiver to leave the cluster gracefully.
    Leave,
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to [`Request::Heartbeat`].
    Ack,
    /// Reply to [`Request::Ping`].
    Pong {
        /// The responder's node ID.
        node_id: NodeId,
        /// The responder's boot ID.
        boot_id: u64,
    },
    /// The member list in gossip's encoding.
    Members(#[serde(with = "wire::value")] Bytes),
    /// Reply to [`Request::CallBack`].
    JoinChecked(JoinResult),
    /// Reply to [`Request::UdpReceived`].
    UdpReceived {
        /// The size of the largest payload received, or zero if none arrived.
        bytes: u32,
        /// The responder's wall clock.
        now: UnixMs,
    },
    /// Reply to [`Request::Leave`].
    Leaving,
}

/// A node's progress in joining the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// The node is contacting its seeds.
    Joining,
    /// The node found no member among its seeds and is ready to start a new cluster.
    Bootstrapping,
    /// The node is a member and serves clients.
    Admitted,
    /// The node loads its saved file, or waits for those of others. No cluster starts meanwhile.
    Restoring,
}

/// A node's readiness, as reported to load balancers and clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// The node has not joined a cluster yet.
    #[default]
    Joining,
    /// The node serves clients.
    Serving,
    /// The node is shutting down. It still serves requests, but clients should move to other nodes.
    Stopping,
    /// The node sees too few others, and refuses its clients until they return.
    NoQuorum,
}

/// The host and port that a node advertises for each of its Redis listeners. Members exchange them
/// so that any node can list the endpoints of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// The endpoint for standalone Redis clients.
    pub plain: (String, u16),
    /// The endpoint for Sentinel clients.
    pub sentinel: Option<(String, u16)>,
    /// The endpoint for Redis Cluster clients.
    pub cluster: Option<(String, u16)>,
}

/// The result of a join attempt at one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResult {
    /// The seed accepted the join. Holds the seed's advertised address, which may differ from the
    /// address that was contacted.
    Accepted(SocketAddr),
    /// A node responded at the address, but the join attempt failed. Holds the reason.
    Rejected(String),
    /// A node responded over TCP, but UDP between the two nodes is blocked.
    UdpBlocked(String),
    /// One of two failures that either node's configuration could have caused:
    /// - The seed rejected the connection.
    /// - The seed cannot reach this node, and has not joined a cluster itself.
    ///
    /// If this node has no peers, it assumes that the fault is its own and does not start a new
    /// cluster.
    Isolated(String),
    /// The connection is refused, or the responder is not a node of this cluster.
    Absent(String),
    /// The address is one of this node's own addresses.
    Itself,
    /// The other node has different ring settings, so the two nodes can never be in the same
    /// cluster.
    Incompatible {
        /// Describes the settings of both nodes.
        reason: String,
        /// Whether the other node is already a cluster member, rather than still joining.
        is_member: bool,
    },
    /// Nothing responds at the address, so a member may run there.
    Silent(String),
}

impl JoinResult {
    /// Returns the reason why the join attempt failed, or `None` if it did not fail.
    pub(super) fn reason(&self) -> Option<&str> {
        match self {
            JoinResult::Rejected(reason)
            | JoinResult::UdpBlocked(reason)
            | JoinResult::Isolated(reason)
            | JoinResult::Incompatible { reason, .. }
            | JoinResult::Silent(reason)
            | JoinResult::Absent(reason) => Some(reason),
            JoinResult::Accepted(_) | JoinResult::Itself => None,
        }
    }
}
