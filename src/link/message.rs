//! The [`Message`] trait, which tells the link layer how to send each request.
//!
//! Each concrete message type is defined in the module that sends it. The link layer uses only this trait.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_types::NodeId;

/// Identifies one of the connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    /// Messages that decide whether a member is alive. They never wait behind the work of clients.
    Control,
    /// Requests and small values.
    Requests,
    /// Large values, and transfers of cache records between nodes.
    Bulk,
    /// Requests that are not idempotent (forwarded writes), if they are large or the receiver is busy. They wait for
    /// earlier writes to be replicated, so they must not block the lane that carries the replication.
    Writes,
}

/// The purpose of a connection: which messages it carries, and which end sends the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionKind {
    /// The messages that the connection carries.
    pub lane: Lane,
    /// Whether the client and server roles are swapped, so that the connecting node serves requests instead
    /// of sending them. If node A cannot connect to node B, then B opens a reversed connection to A.
    pub is_reversed: bool,
}

impl ConnectionKind {
    /// The upgrade request header that carries the connection kind.
    pub const HEADER: &str = "shoal-lane";

    /// Parses the header value. Defaults to a non-reversed `Lane::Requests` connection if the value is
    /// missing or unknown.
    #[must_use]
    pub fn parse(header: Option<&str>) -> ConnectionKind {
        let kinds = [Lane::Control, Lane::Requests, Lane::Bulk, Lane::Writes]
            .map(|lane| [false, true].map(|is_reversed| ConnectionKind { lane, is_reversed }));
        let matching = kinds.into_iter().flatten().find(|kind| Some(kind.as_str()) == header);
        matching.unwrap_or(Lane::Requests.into())
    }

    pub(super) fn as_str(self) -> &'static str {
        match (self.lane, self.is_reversed) {
            (Lane::Control, false) => "control",
            (Lane::Control, true) => "control-reversed",
            (Lane::Requests, false) => "requests",
            (Lane::Bulk, false) => "bulk",
            (Lane::Requests, true) => "requests-reversed",
            (Lane::Bulk, true) => "bulk-reversed",
            (Lane::Writes, false) => "writes",
            (Lane::Writes, true) => "writes-reversed",
        }
    }
}

impl From<Lane> for ConnectionKind {
    fn from(lane: Lane) -> ConnectionKind {
        ConnectionKind { lane, is_reversed: false }
    }
}

/// A request that can be sent over a link.
pub trait Message: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The reply type. It must be convertible from `LinkReply`, because the link layer generates some replies
    /// itself.
    type Reply: Serialize + DeserializeOwned + From<LinkReply> + Send + 'static;

    /// Returns which connection to send this request on. A large request uses `Lane::Bulk` or
    /// `Lane::Writes` instead of `Lane::Requests`.
    fn lane(&self) -> Lane;

    /// Returns whether the call keeps waiting for an unresponsive peer until the deadline. If `false`, the
    /// call fails once the peer has sent nothing for `SILENCE_TIMEOUT`.
    fn waits_for_deadline(&self) -> bool;

    /// Returns the oldest protocol version that supports this request; see [`Protocols`](shoal_types::Protocols).
    /// The default, 0, means that every version supports it.
    fn protocol(&self) -> u8 {
        0
    }

    /// Returns whether the request is safe to execute twice.
    ///
    /// If an idempotent request on `Lane::Requests` produces a large reply, the peer discards the reply, and
    /// the caller repeats the request on `Lane::Bulk`. This keeps large replies from delaying small ones.
    fn is_idempotent(&self) -> bool;

    /// Returns whether another node may relay the request.
    fn is_relayable(&self) -> bool;

    /// Returns the name of the tracing span that the peer opens to serve this request. Returns `None` if
    /// this kind of request is not traced.
    fn span(&self) -> Option<&'static str>;

    /// Returns a liveness probe, which is a request that peers respond to immediately even under load.
    fn probe() -> Self;

    /// Builds a message that asks another node to forward this request to the member `to`. The request is
    /// passed already encoded: `values` holds its byte strings, such as cached values, and `head` holds the
    /// rest.
    fn relay(&self, to: &NodeId, head: Vec<u8>, values: Bytes) -> Self;

    /// Converts `reply` back to a `LinkReply` if it is one that the link layer handles itself:
    /// [`LinkReply::RetryOnBulk`] or [`LinkReply::NotRelayed`]. Returns `None` for any other reply.
    fn link_reply(reply: &Self::Reply) -> Option<LinkReply>;
}

/// A reply generated by the link itself rather than by the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkReply {
    /// The reply is too large for `Lane::Requests`. The caller should repeat the request on `Lane::Bulk`.
    ///
    /// For a request that is not idempotent, this means that too many are in flight, and that it was not executed.
    /// The caller should repeat it on `Lane::Writes`, where it can wait.
    RetryOnBulk,
    /// Too many requests are in flight on this connection. The request was not executed.
    Overloaded,
    /// The reply exceeds the caller's maximum frame size. The string describes the error.
    TooLarge(String),
    /// The request cannot be relayed. It was not executed.
    NotRelayable,
    /// The relay got no response from the target member.
    NotRelayed {
        /// Whether the target may have received the request.
        is_ambiguous: bool,
    },
}
