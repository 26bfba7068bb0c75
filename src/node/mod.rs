//! Runs clients' requests on the cluster. Client protocols reach it only through [`Node`].
//!
//! No rule of replication lives here; see [`crate::replication`] for those, and
//! [`crate::replication_driver`] for their driver. Invariant: every attempt of a write has the same
//! request ID, so the write is applied at most once.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `coordinator` | routes operations, and retries them |
//! | `batch`, `memory` | the order of a batch's operations, and the memory of their replies |
//! | `executor`, `throttle` | turns operations into replies and effects, within limits on their work |
//! | `transaction` | locks, runs and commits work across slots |
//! | `keyspace`, `scan` | listing, counting and flushing keys |
//! | `local` | the values that `/internal/cache` keeps at a node that does not own them |
//! | `moves` | reports and awaits the movement of slots: sync events, rebalancing, leaving |
//! | `losses` | reports lost keys |
//! | `message`, `service` | the requests between nodes, and their dispatch |
//! | `assembly`, `admin` | [`Node`] itself |

mod admin;
mod assembly;
mod batch;
mod coordinator;
mod error;
mod executor;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod keyspace;
mod local;
mod losses;
mod memory;
pub mod message;
mod moves;
mod operation;
mod scan;
mod service;
#[cfg(test)]
mod tests;
mod throttle;
mod transaction;

pub use self::admin::{Location, Routes};
pub use self::assembly::{Components, Node, NodeConfig, PeerAdminRequest};
pub use self::error::NodeError;
pub use self::keyspace::Keyspace;
pub use self::losses::{Losses, RecentLoss};
pub use self::memory::ReadBudget;
pub use self::moves::Moves;
pub use self::operation::{Done, Operation};
pub use self::throttle::Turn;
pub(crate) use self::transaction::{Stop, Transaction, TransactionLimits};
pub use crate::replication::transaction::Mode;
pub use crate::replication_driver::{BATCH_OPERATIONS_MAX, Claim, Outcome};
