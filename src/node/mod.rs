//! Routes requests to the owners of their keys, replicates writes and repairs replicas. Client protocols
//! reach the cluster only through [`Node`].
//!
//! A node holds the store, the ring and the connections to its peers. It learns about membership changes from
//! gossip. Invariant: a record keeps the version that its coordinator assigned, and never replaces a newer
//! record.
//!
//! | directory | responsibility |
//! | --- | --- |
//! | `request` | routing and retries at the coordinator, execution at the owner; batches, scans, flushes |
//! | `commit` | group commit of conditional writes and programs at the primary |
//! | `scripts` | the threads for Lua scripts, their atomic run at the primary, and the cache of their texts |
//! | `pubsub` | numbered messages to all members, and their delivery to subscribers |
//! | `replicas` | replicating and acknowledging writes; read repair |
//! | `leases` | which slots this node owns, and when it may serve them locally |
//! | `repair` | background tasks: replica sync, handoff, scrubbing, sharing LRU access times, expiry |
//! | `members` | join, leave, quorum, reachability and ring changes |
//!
//! `state` defines the node's components and tasks, `local` wraps its store, `message` defines the requests
//! between nodes, and `service` dispatches them.

mod admin;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod local;
pub mod message;
pub(crate) mod pubsub;
mod recent;
mod service;
mod state;
#[cfg(test)]
mod tests;

mod request {
    pub(crate) mod barrier;
    pub(crate) mod batch;
    pub(crate) mod flush;
    pub(crate) mod memory;
    pub(crate) mod message;
    pub(crate) mod operation;
    pub(crate) mod owner;
    pub(crate) mod route;
    pub(crate) mod scan;
    pub(crate) mod throttle;
}

mod commit {
    pub(crate) mod confirm;
    pub(crate) mod group;
    pub(crate) mod queue;
}

pub(crate) mod scripts {
    pub(crate) mod atomic;
    pub(crate) mod cache;
    pub(crate) mod engine;
    pub(crate) mod time;
}

mod replicas {
    pub(crate) mod fetch;
    pub(crate) mod full;
    pub(crate) mod message;
    pub(crate) mod read_repair;
    pub(crate) mod replicate;
}

mod leases {
    pub(crate) mod granted;
    pub(crate) mod lease;
    pub(crate) mod message;
    pub(crate) mod out_of_sync;
    pub(crate) mod ownership;
    pub(crate) mod placement;
    pub(crate) mod sync_state;
    pub(crate) mod synced_at;
}

mod repair {
    pub(crate) mod expiry;
    pub(crate) mod handoff;
    pub(crate) mod low_water;
    pub(crate) mod recency;
    pub(crate) mod scrub;
    pub(crate) mod sync;
    pub(crate) mod transfer;
}

mod members {
    pub(crate) mod admission;
    pub(crate) mod clock_offset;
    pub(crate) mod events;
    pub(crate) mod health;
    pub(crate) mod join;
    pub(crate) mod leave;
    pub(crate) mod lifecycle;
    pub(crate) mod message;
    pub(crate) mod mtu_check;
    pub(crate) mod probe;
    pub(crate) mod quorum;
    pub(crate) mod reachability;
    pub(crate) mod readiness;
    pub(crate) mod ring_change;
    pub(crate) mod udp_check;
}

pub use self::admin::{Location, PathFault, Routes};
pub use self::error::NodeError;
pub use self::members::events::{Event, rfc3339};
pub use self::members::lifecycle::{Lifecycle, Stop};
pub use self::members::message::{Endpoints, Readiness};
pub use self::members::quorum::Quorum;
pub use self::members::ring_change::MemberView;
pub use self::repair::sync::SyncReport;
pub use self::request::batch::BATCH_OPERATIONS_MAX;
pub use self::request::memory::ReadBudget;
pub use self::request::operation::{Done, Operation, Outcome};
pub use self::request::throttle::Turn;
pub use self::scripts::engine::script_memory_bytes;
pub use self::state::{Components, Node, NodeConfig, PeerAdminRequest};
