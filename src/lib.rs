//! shoal: a gossip-based peer-to-peer cache.
//!
//! All nodes have the same role. A node starts with the address of any peer and discovers the others with
//! SWIM over UDP. Keys are distributed over 16384 hash slots, and every node serves both HTTP and the Redis
//! protocol.
//!
//! # Layers
//!
//! A module never imports from a higher layer, even in tests. Each module in layers 0 to 2 is a separate
//! crate, so it is not recompiled when a higher layer changes.
//!
//! | layer | module | responsibility |
//! | --- | --- | --- |
//! | 6 | [`cli`], [`config`], [`server`] | the command line, configuration, startup and shutdown |
//! | 5 | [`http`] | the client, internal and admin HTTP APIs, and the web console |
//! | 5 | [`resp`] | the Redis protocol: sessions, pipelines, transactions and server commands |
//! | 4 | [`edge`] | connections, limits, authentication, statistics and logs, for all client protocols |
//! | 3 | [`node`] | request routing, replication, leases, repair, join and leave |
//! | 2 | [`gossip`] | membership and failure detection: SWIM over UDP |
//! | 2 | [`link`] | node-to-node RPC over TCP |
//! | 2 | [`client`] | the Rust SDK |
//! | 2 | `copy` | `shoal copy`: copies keys between Redis servers, shoal and files |
//! | 1 | [`lua`] | the sandbox for the scripts of `EVAL` |
//! | 1 | [`security`] | cluster secrets, TLS and API keys |
//! | 1 | [`runtime`] | sockets, clocks and tasks, real or simulated |
//! | 1 | [`telemetry`] | logs, metrics and traces |
//! | 0 | [`commands`] | the data commands, as functions over the keys of one slot |
//! | 0 | [`ring`] | the owners of each slot, as a pure function of the members |
//! | 0 | [`store`] | the in-memory store, with LRU eviction |
//! | 0 | [`types`] | keys, slots, versions and records |
//!
//! Layer 0 is pure: it has no sockets, no clock and no global randomness.
//!
//! # A read
//!
//! `edge` accepts the connection, and `http/client/keys.rs` parses the path into a [`types::Key`].
//! [`node::Node::perform`] looks up the nodes that own the key's slot ([`ring::Ring::owners`]). An owner may
//! serve reads from its local [`store::Store`] only while it holds a *read lease* from each of the other
//! owners. A lease is a short-lived guarantee from another owner that the holder has not missed any writes.
//!
//! If this node cannot serve the read, it forwards the request to the primary over a `link`. If the primary
//! does not respond or lacks the leases, this node queries all owners. It then returns the newest record and
//! repairs the stale replicas.
//!
//! `/internal/cache/{key}` skips the routing and uses the local store (`http/internal/cache.rs`).
//!
//! # A write
//!
//! The node that receives the request (the coordinator) assigns a version, and the primary stores the value.
//! If the store is full, it first evicts its least recently used entries (`store/shard.rs`). The primary then
//! replicates the write to the other owners (`node/replicas/replicate.rs`), and acknowledges it once every
//! owner has applied it. If an owner misses the write, the primary delays the acknowledgment until that
//! owner's read lease expires, so that the owner cannot serve the old value.
//!
//! # A command
//!
//! Anything else, such as `INCR` or a transaction, is a [`commands::Program`]. It runs at an owner, so the
//! stored value does not travel. The primary runs the programs that wait for a slot as one group, and
//! replicates their effects once (`node/commit`). A Lua script is a call in such a program (`resp/eval.rs`,
//! `node/scripts`).
//!
//! # A node failure
//!
//! 1. The foca crate implements SWIM. It probes members and times out suspects (`gossip/machine.rs`).
//! 2. `gossip/machine/view.rs` classifies the member as dead, and `gossip/members.rs` records the change.
//!    foca calls this state `Down`, and the APIs call it `unhealthy`.
//! 3. Every node switches to the same new ring (`node/members/ring_change.rs`). [`ring::Ring::with_zones`]
//!    computes the new owners.
//! 4. The remaining owners sync the affected slots to the new owners (`node/repair/sync.rs`).
//!
//! `docs/consistency.md` specifies the protocol, and `CONTRIBUTING.md` explains where to add new code.

#![forbid(unsafe_code)]

/// Compiles the examples in `docs/clients.md` as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../docs/clients.md")]
pub struct Clients;

pub use shoal_client as client;
pub use shoal_commands as commands;
#[cfg(feature = "copy")]
pub use shoal_copy as copy;
pub use shoal_gossip as gossip;
pub use shoal_link as link;
pub use shoal_lua as lua;
pub use shoal_ring as ring;
pub use shoal_runtime as runtime;
pub use shoal_security as security;
pub use shoal_store as store;
pub use shoal_telemetry as telemetry;
pub use shoal_types as types;

pub mod cli;
pub mod config;
pub mod edge;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod http;
pub mod node;
pub mod resp;
pub mod server;
