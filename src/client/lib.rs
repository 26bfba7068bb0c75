//! The Rust SDK for shoal. Reads and writes keys through the cluster's HTTP API.
//!
//! ```
//! # use shoal_client::{Client, ClientError};
//! # shoal::server::example(async |address: String| {
//! let cache = Client::new([address]); // `host:port` of any member
//! cache.put("greeting", "hello").await?;
//! let hit = cache.get("greeting").await?;
//! assert_eq!(hit.map(|hit| hit.value), Some("hello".into()));
//! # Ok::<(), ClientError>(())
//! # });
//! ```
//!
//! [`Client`] fetches the ring from the cluster, sends each request directly to the key's primary,
//! and fails over to other members. [`NodeClient`] talks to a single node, for example to check its
//! health or make it leave the cluster.
//!
//! Apart from the mapping from keys to slots, the client does not depend on server internals.
//! Invariant: every call has a timeout, and every error indicates whether a write may have been
//! applied.

#![forbid(unsafe_code)]

mod access;
mod batch;
mod call;
mod cluster;
mod config;
mod connections;
mod diagnosis;
#[doc(hidden)]
pub mod encrypted_key;
mod error;
mod events;
mod keys;
mod load;
mod node;
mod pubsub;
mod rankings;
mod response;
mod ring;
mod rmw;
mod router;
mod typed;
mod write;

pub use self::access::{Access, ClientTls, TlsError};
pub use self::cluster::Client;
pub use self::config::{Attempt, ClientConfig, OnAttempt};
pub use self::diagnosis::{
    Diagnosis, Fault, Finding, Loss, Problem, ResourceLimit, RestoreReport, Severity,
};
pub use self::error::ClientError;
pub use self::events::{Event, EventStream};
pub use self::keys::Keys;
pub use self::node::NodeClient;
pub use self::pubsub::{Message, Subscription};
pub use self::rankings::{PrefixUsage, SlowCommand};
pub use self::response::{Cluster, ClusterStatus, Health, Hit, HotKey, Member, Version};
pub use self::typed::{Codec, Json, Typed};
pub use self::write::{Delete, Put};

type Result<T> = std::result::Result<T, ClientError>;

#[cfg(test)]
mod tests;

/// Compiles the example in the README as a doc test.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
pub struct Readme;
