//! Node-to-node links, which carry framed, multiplexed requests and replies. Each link has up to
//! five TCP connections, called lanes: the control lane for membership and leases, the request lane
//! for small messages, the write lane for large forwarded writes, the replication lane for large
//! records and transfers, and the bulk lane for other large messages. The control lane runs on the
//! control thread at both ends.
//!
//! A connection starts as an HTTP upgrade on the peer's HTTP port, then carries frames in both
//! directions. This crate sends any request type that implements [`Message`], and passes received
//! requests to a [`Service`]. It does not depend on cluster membership or on the contents of a
//! request.
//!
//! [`Pool::call`] waits for a reply. [`Pool::send`] sends an ordered stream of one-way requests.
//!
//! A [`Lifeline`] is a separate connection, whose orderly end proves the death of its node.
//!
//! If a node cannot reach a peer directly, another member (a relay) can forward the node's
//! requests. Invariant: a request passes through at most one relay.

#![forbid(unsafe_code)]

mod batch;
mod buffers;
mod config;
mod connection;
mod connector;
mod error;
mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod handshake;
mod identity;
mod lifeline;
mod liveness;
mod memory;
mod message;
mod one_way;
mod packet;
mod peer;
mod pool;
mod relay;
mod server;
#[cfg(test)]
mod tests;
mod transit;
mod upgrade;
mod window;

pub use self::batch::{BatchLimits, FrameBatch, FrameBudget, ItemSize, into_batches};
pub use self::config::{
    BATCH_BYTES_MAX, BULK_BYTES, CLUSTER_HEADER, FRAME_BYTES_MIN, FRAME_HEADER, LinkConfig, PATH,
    PROTOCOL, SILENCE_TIMEOUT, configure_socket,
};
pub use self::error::LinkError;

#[cfg(any(test, feature = "testing"))]
pub use self::frame::round_trip;
pub use self::handshake::{
    Accepted, Ciphers, InitiatorAuthError, LinkRejection, Rejected, Responder, respond,
    until_revoked,
};
pub use self::identity::{Nonces, PeerIdentity, Target};
pub use self::lifeline::{LIFELINE, Lifeline, NoProof, watch_lifeline};
pub use self::memory::FrameMemory;
pub use self::message::{Carries, Lane, LinkReply, Message};
pub use self::packet::{Packet, PacketError};
pub use self::pool::Pool;
pub use self::server::{ReplySender, Service, ServiceReply, serve};
