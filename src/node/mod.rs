//! Routes requests to the owners of their keys, replicates writes, and repairs copies. The edges reach the cluster only
//! through [`Node`].
//!
//! Owns the store, the ring and the links to peers, and follows the membership view that gossip publishes. Speaks no protocol
//! towards clients. Invariant: a record keeps the version that its coordinator stamped,
//! and never replaces a newer one.
//!
//! | folder | what it owns |
//! | --- | --- |
//! | `request` | one request: `route` finds an owner and fails over, `owner` does the operation there; `batch` does many, `scan` lists keys, `flush` removes all of a prefix |
//! | `replicas` | the copies of a write: `replicate` brings them to the owners and decides what is acknowledged, `read_repair` finds the newest |
//! | `leases` | which slots this node owns, and when it may answer for them alone |
//! | `repair` | records that move: `sync` brings a member up to date that may lack some, `handoff` drops what others own now |
//! | `members` | who belongs to the cluster: `join` and `leave`, `ring_change` makes a new ring after each change, `reach` judges who is cut off |
//!
//! Beside them, `state` has the parts of a node and its tasks, `local` its own data, `message` what travels over links, and `service`
//! answers it.

mod admin;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod local;
pub mod message;
mod service;
mod state;
#[cfg(test)]
mod tests;

mod request {
    pub(crate) mod batch;
    pub(crate) mod flush;
    pub(crate) mod memory;
    pub(crate) mod operation;
    pub(crate) mod owner;
    pub(crate) mod route;
    pub(crate) mod scan;
}

mod replicas {
    pub(crate) mod read_repair;
    pub(crate) mod replicate;
}

mod leases {
    pub(crate) mod lease;
    pub(crate) mod ownership;
    pub(crate) mod placement;
}

mod repair {
    pub(crate) mod expiry;
    pub(crate) mod handoff;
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
    pub(crate) mod mtu_check;
    pub(crate) mod quorum;
    pub(crate) mod reach;
    pub(crate) mod readiness;
    pub(crate) mod ring_change;
    pub(crate) mod udp_check;
}

pub use self::admin::{Location, PathFault, Routes};
pub use self::error::NodeError;
pub use self::members::events::{Event, rfc3339};
pub use self::members::health::Endpoints;
pub use self::members::lifecycle::Stop;
pub use self::members::readiness::Readiness;
pub use self::members::ring_change::MemberView;
pub use self::repair::sync::SyncReport;
pub use self::request::batch::BATCH_OPERATIONS_MAX;
pub use self::request::memory::ReadBudget;
pub use self::request::operation::{Done, NewValue, Operation, Outcome};
pub use self::state::{Node, NodeConfig, WantedPage};
