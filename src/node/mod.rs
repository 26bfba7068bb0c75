//! Runs clients' requests on the cluster. Client protocols reach it only through [`Node`].
//!
//! No rule of replication lives here; see [`crate::replication`] for those, and
//! [`crate::replication_driver`] for their driver. Invariant: every attempt of a write has the same
//! request ID, so the write is applied at most once. Only final errors leave this module.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `order`, `batch` | which commands run together, and their waves |
//! | `wave`, `memory`, `share` | obtains locks, memory and turns from a tenant's share |
//! | `limits` | the limits that follow from the memory settings |
//! | `coordinator`, `router`, `deadline` | routes requests, and retries them |
//! | `executor`, `throttle` | turns operations into replies and effects, within limits on their work |
//! | `transaction` | locks, runs and commits work across slots |
//! | `keyspace`, `scan` | listing, counting and flushing keys |
//! | `local` | the values that `/internal/cache` keeps at a node that does not own them |
//! | `moves` | reports and awaits the movement of slots: sync events, rebalancing, leaving |
//! | `losses` | reports lost keys |
//! | `restart` | saves the replicas in `--data-dir`, and restores them |
//! | `redirects` | finds the client at another node that is to get another's invalidations |
//! | `lifelines` | proves the death of a process to the other nodes |
//! | `message`, `service` | the requests between nodes, and their dispatch |
//! | `assembly`, `admin` | [`Node`] itself |

mod admin;
mod assembly;
mod batch;
mod coordinator;
mod deadline;
mod error;
mod executor;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod keyspace;
mod lifelines;
mod limits;
mod local;
mod losses;
mod memory;
pub mod message;
mod moves;
mod operation;
mod order;
mod redirects;
pub(crate) mod restart;
mod router;
mod scan;
mod service;
mod share;
#[cfg(test)]
mod tests;
mod throttle;
mod transaction;
mod wave;

pub use self::admin::{KeyUsage, Location, Presence, Routes};
pub use self::assembly::{Components, Node, NodeConfig, PeerAdminRequest};
pub use self::batch::PIPELINE_MAX;
pub(crate) use self::batch::{Action, Batch, Finished, Order};
pub use self::deadline::Timeouts;
pub use self::error::NodeError;
pub use self::keyspace::Keyspace;
pub use self::limits::{read_bytes_max, request_bytes_max};
pub use self::losses::{Losses, RecentLoss};
pub(crate) use self::memory::ReplyMemory;
pub use self::moves::Moves;
pub use self::operation::{Done, Operation};
pub use self::redirects::Redirect;
pub use self::restart::{DataDir, Report, Restart};
pub use self::share::Share;
pub(crate) use self::transaction::{Client, Eval, Exec, Job, Keyless, Watched};
pub use crate::replication_driver::{BATCH_OPERATIONS_MAX, Outcome};
