//! The link between nodes: framed requests and replies, many at a time, over two connections to each peer.
//!
//! A connection starts as an HTTP upgrade on the peer's one port, then carries frames both ways. The link is generic over the
//! requests: it knows of each what [`Message`] states, and hands it to a [`Service`]. It knows neither the members nor why a
//! peer is called. Invariant: a request is sent on at most once, by a relay; every other node serves or refuses it.

mod batch;
mod buffers;
mod config;
mod connection;
mod connector;
mod error;
mod frame;
#[cfg(feature = "testing")]
pub mod fuzz;
mod handshake;
mod liveness;
mod message;
mod party;
mod peer;
mod pool;
mod protocols;
mod relay;
mod reversed;
mod server;
#[cfg(test)]
mod tests;
mod transit;
mod upgrade;

pub use self::batch::{Batch, Load, Room, Weight, cut};
pub use self::config::{
    BATCH_BYTES_MAX, BULK_BYTES, CLUSTER_HEADER, FRAME_BYTES_LEAST, FRAME_HEADER, LOSS_TIMEOUT, LinkConfig,
    PATH, PROTOCOL, PROTOCOL_FAMILY, RING_HEADER, RING_MEMBER, SILENCE,
};
pub use self::error::LinkError;
#[cfg(feature = "testing")]
pub use self::frame::carried;
pub use self::handshake::{Answered, Refused, Seals, Unproved, answer, until_revoked};
pub use self::message::{Lane, Line, LinkReply, Message};
pub use self::party::{Called, Nonces, Party};
pub use self::pool::Pool;
pub use self::protocols::{NoneShared, Protocols};
pub use self::server::{Answer, Service, serve};
