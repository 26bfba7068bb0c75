//! shoal: a gossip-based peer-to-peer cache.
//!
//! A handful of equal nodes, started with the address of any peer, find each other by SWIM over UDP, place keys on a ring of
//! 16384 slots, and serve HTTP and the Redis protocol from any node.
//!
//! # The floors
//!
//! Imports point downwards only, test code included. The transports do not know each other, nor do the protocols. `client` and
//! `model` are crates of their own, and so are the other modules of floors 1 and 2 together: a change above compiles none of them.
//!
//! | floor | modules | what it is |
//! | --- | --- | --- |
//! | 6 | [`cli`], [`config`], [`server`] | assembly: parse, wire together, start, stop |
//! | 5 | [`http`], [`resp`] | protocols for clients: each a codec and its handlers |
//! | 4 | [`edge`] | what every protocol needs: connections, limits, timeouts, TLS, principals, access log |
//! | 3 | [`node`] | what the cluster does with a key: own, replicate, repair, hand off |
//! | 2 | [`gossip`], [`link`], [`client`] | transports |
//! | 1 | [`security`], [`telemetry`], [`runtime`] | secrets and proofs; logs, metrics and traces; network, clocks, tasks |
//! | 0 | [`model`] | pure: no sockets, no clock, no global randomness |
//!
//! # The life of a GET
//!
//! `edge` accepts the connection, and `http` parses the path into a [`model::Key`], which knows its slot. `edge` admits and counts
//! the operation, and [`node::Node::perform`] looks up the slot in the ring. If this node owns the slot and holds its read leases, it
//! reads its [`model::Store`]. Otherwise it sends one frame over its `link` to the primary, and one frame comes back. `http` writes
//! the value into one buffer and answers.
//!
//! Before a miss becomes a 404, the other owners are asked, too. If no owner is sure, because the ring has just changed or an owner
//! is silent, the request fails over: all owners are asked, the newest record counts, and owners that lack it are repaired.
//!
//! Read leases come from the other owners: each member tells its co-owners, several times a second, in which slots they may lack
//! writes ([`model::SyncState`]). `docs/consistency.md` has the whole protocol, `docs/glossary.md` the words.
//!
//! # The life of a PUT, and what follows a death
//!
//! The primary of the key stores the value. `node::replicas::replicate` copies it to the other owners, and decides when the write is
//! acknowledged. When gossip declares a member dead, `node::members::ring_change` computes the next ring, by which other nodes own its
//! keys. `node::repair::sync` brings each new owner up to date, and each one that has missed a write.
//!
//! # Where new things go
//!
//! - A protocol for clients goes beside `http` and `resp`: a codec that implements `edge`'s `Protocol` and has `Edge` perform its operations.
//! - [`node::Node::perform`] is the only way to a key. Copies of keys that this node does not own would have a store of their own,
//!   which is asked there before a request is forwarded.
//! - Nothing is written to disk. `node` would decide what a snapshot holds and when it is made, and `runtime` would write the file.

#![forbid(unsafe_code)]

/// Has the examples of this page compiled.
#[cfg(doctest)]
#[doc = include_str!("../docs/clients.md")]
pub struct Clients;

pub use shoal_base::{gossip, link, runtime, security, telemetry};
pub use shoal_client as client;
pub use shoal_model as model;

pub mod cli;
pub mod config;
pub mod edge;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod http;
pub mod node;
pub mod resp;
pub mod server;
