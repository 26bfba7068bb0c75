//! shoal: a gossip-based peer-to-peer cache.
//!
//! All nodes have the same role. A node starts with the address of any peer and discovers the
//! others with SWIM over UDP. Keys are distributed over 16384 hash slots, and every node serves
//! both HTTP and the Redis protocol.
//!
//! **This library is internal.** It exists for the `shoal` binary and its tests, and any release may
//! change any item. The supported Rust interface is the crate `shoal-client`, which talks to running
//! nodes. Do not embed a node in another program: it exits the process if a critical task fails, takes
//! two thirds of the container's memory by default, and relies on the binary's allocator for that bound.
//!
//! # Layers
//!
//! A module never imports from a higher layer, even in tests. Each module in layers 0 to 2 is a
//! separate crate, so it is not recompiled when a higher layer changes.
//!
//! | layer | module | responsibility |
//! | --- | --- | --- |
//! | 6 | [`cli`], [`config`], [`server`] | the command line, configuration, startup and shutdown |
//! | 5 | [`http`] | the client, internal and admin HTTP APIs, and the web console |
//! | 5 | [`resp`] | the Redis protocol: sessions, pipelines, transactions and server commands |
//! | 4 | [`edge`] | connections, limits, authentication, statistics and logs, for all client protocols |
//! | 4 | `findings`, `wording` | what is wrong with a cluster, for `shoal doctor`, `shoal top` and the console |
//! | 3 | [`node`] | routing, retrying and executing requests; scans and flushes; the warm restart |
//! | 3 | [`feed`] | polls primaries for changed keys, for blocking commands, tracking and HTTP waits |
//! | 3 | [`pubsub`] | numbered messages to all members, and their delivery to subscribers |
//! | 3 | [`scripts`] | the threads for Lua scripts, and the cache of their texts |
//! | 3 | [`membership`] | join and leave, heartbeats, quorum, reachability, ring changes and events |
//! | 2 | [`replication_driver`] | drives `replication`: joins it to the store and the links |
//! | 2 | [`gossip`] | discovery and failure detection: SWIM over UDP |
//! | 2 | [`link`] | node-to-node RPC over TCP |
//! | 2 | [`client`] | the Rust SDK |
//! | 2 | [`copy`] | `shoal copy`: copies keys between Redis servers, shoal and files |
//! | 1 | [`lua`] | the sandbox for the scripts of `EVAL` |
//! | 1 | [`security`] | cluster secrets, TLS and API keys |
//! | 1 | [`runtime`] | sockets, clocks, files and tasks, real or simulated |
//! | 1 | [`telemetry`] | logs, metrics and traces |
//! | 0 | [`replication`] | the primary-ordered replication protocol, as a state machine |
//! | 0 | [`commands`] | the data commands, as functions over the keys of one slot |
//! | 0 | [`decode`] | text files, certificates and private keys, with errors that quote nothing |
//! | 0 | [`ring`] | the owners of each slot, as a pure function of the members |
//! | 0 | [`store`] | the in-memory store, with LRU eviction |
//! | 0 | [`types`] | keys, slots, versions and entries |
//!
//! `node` assembles the other modules of layer 3, which never import it.
//! Layer 0 is pure: it has no sockets, no clock and no global randomness.
//!
//! # A request
//!
//! [`edge`] accepts the connection, and [`resp`] or [`http`] parses it into operations. A node in the
//! slot's *in-sync replica set* (ISR) answers a cheap read from its own [`store::Store`], while it has
//! a lease from each of the others (`replication-driver/shard.rs`). All else takes one path:
//!
//! 1. `node/order.rs` puts the commands of a pipeline into *waves*. An HTTP request is a wave of one
//!    ([`node::Node::perform`]).
//! 2. `node/wave.rs` runs a wave, and obtains what its refusals ask for: locks, memory or a turn.
//! 3. `node/coordinator.rs` and `node/router.rs` send each operation to a node that has its slot, and
//!    repeat it until its deadline.
//! 4. There, `node/executor.rs` runs it. A command, a transaction or a script is a
//!    [`commands::Program`].
//! 5. A write's effects and its result become a record in the slot's log. The primary sends it to the
//!    other replicas (`replication-driver/outbox.rs`), and replies once all have it. If the store is
//!    full, it evicts its least recently used entries (`store/shard.rs`), which is replicated too.
//!
//! Across slots, `node/transaction` locks the keys, runs the program, and commits in two phases.
//!
//! # A waiter
//!
//! 1. A blocking pop (`resp/blocking.rs`) joins its node's queue for the key (`feed/waiter.rs`). The
//!    first of a queue watches the key, finds it empty, and sleeps.
//! 2. The watch makes [`feed`] poll the slot's primary, which notes each committed change in a journal
//!    (`replication-driver/journal.rs`).
//! 3. A change fires the watch, and so does a *gap*, where changes may be missing (`feed/covers.rs`).
//! 4. The waiter reads the key again. If an element is due to it, it pops, which is a request as above.
//!
//! Client tracking and HTTP waits use the same watches.
//!
//! # A node failure
//!
//! At the end of its lifelines (`node/lifelines.rs`), or after 600 ms of silence, the other nodes agree on
//! a view that drops the node from its groups (`replication/views`), and requests go on. Its replicas are
//! then replaced:
//!
//! 1. The foca crate implements SWIM. It probes members and times out suspects
//!    (`gossip/machine.rs`).
//! 2. `gossip/machine/view.rs` classifies the member as dead, and `gossip/members.rs` records the
//!    change. foca calls this state `Down`, and the APIs call it `unhealthy`.
//! 3. The next view omits the member (`membership/agreement.rs`), so every node switches to the same ring.
//!    [`ring::Ring::with_zones`] computes the new owners.
//! 4. The new owners copy their slots (`replication-driver/transfer.rs`), and further views add them
//!    to the groups.
//!
//! [`replication`] specifies the protocol, and `CONTRIBUTING.md` explains where to add new code.

#![forbid(unsafe_code)]

/// Compiles the examples in `docs/clients.md` as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../docs/clients.md")]
pub struct Clients;

pub use shoal_client as client;
pub use shoal_commands as commands;
pub use shoal_copy as copy;
pub use shoal_decode as decode;
pub use shoal_gossip as gossip;
pub use shoal_link as link;
pub use shoal_lua as lua;
pub use shoal_replication as replication;
pub use shoal_replication_driver as replication_driver;
pub use shoal_ring as ring;
pub use shoal_runtime as runtime;
pub use shoal_security as security;
pub use shoal_store as store;
pub use shoal_telemetry as telemetry;
pub use shoal_types as types;

pub mod cli;
pub mod config;
pub mod edge;
pub mod feed;
mod findings;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod http;
pub mod membership;
pub mod node;
pub mod pubsub;
pub mod resp;
pub mod scripts;
pub mod server;
mod wording;
