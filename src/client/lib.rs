//! The Rust SDK: reads and writes a cluster's keys over its HTTP API.
//!
//! ```
//! # use shoal_client::{Client, ClientError};
//! # shoal::server::example(async |address: String| {
//! let cache = Client::new([address]); // of any members, `host:port`
//! cache.put("greeting", "hello").await?;
//! let hit = cache.get("greeting").await?;
//! assert_eq!(hit.map(|hit| hit.value), Some("hello".into()));
//! # Ok::<(), ClientError>(())
//! # });
//! ```
//!
//! A [`Client`] learns the ring from the cluster, sends each request straight to the primary of its key, and turns to other
//! members when that one fails. [`NodeClient`] asks one node only: for its health, or to have it leave.
//!
//! Of the rest of shoal, the crate knows only how a key is hashed.
//! Invariant: every wait is bounded, and an error says whether a write may have been done.

#![forbid(unsafe_code)]

mod access;
mod answer;
mod batch;
mod call;
mod cluster;
mod config;
mod connections;
mod diagnosis;
mod edit;
mod error;
mod events;
mod keys;
mod load;
mod node;
mod ring;
mod router;
#[doc(hidden)]
pub mod sealed_key;
mod typed;
mod write;

pub use self::access::{Access, ClientTls, TlsError};
pub use self::answer::{Cluster, ClusterStatus, Health, Hit, HotKey, Member, Version};
pub use self::cluster::Client;
pub use self::config::{Attempt, ClientConfig, OnAttempt};
pub use self::diagnosis::{Bound, Diagnosis, Fault};
pub use self::error::ClientError;
pub use self::events::{Event, EventStream};
pub use self::keys::Keys;
pub use self::node::NodeClient;
pub use self::typed::{Codec, Json, Typed};
pub use self::write::{Delete, Put};

type Result<T> = std::result::Result<T, ClientError>;

#[cfg(test)]
mod tests;
