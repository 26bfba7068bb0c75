//! The lowest layer: the types for keys, records, versions, members and the ring, and the rules that they follow.
//!
//! It has no I/O, no clock and no randomness: time and seeds are arguments. It counts nothing: results tell the caller
//! what happened. Invariant: the same calls give the same results. Builds for tests ask the environment once which fault to plant.

#![forbid(unsafe_code)]

mod address;
mod condition;
mod content_type;
pub mod edit;
mod entry;
mod flushes;
pub mod hash;
mod heartbeat;
mod key;
mod leases;
mod listing;
mod members;
mod out_of_sync;
mod planted;
mod recent;
mod ring;
mod scope;
mod slots;
pub mod splitmix;
mod store;
mod sync_state;
mod time;
mod version;
pub mod wire;

pub use address::host_port;
pub use condition::Condition;
pub use content_type::{ContentType, ContentTypeError};
pub use entry::{Entry, Expiry, Record, Tombstone};
pub use flushes::{Flush, Flushes};
pub use heartbeat::Heartbeat;
pub use key::{Key, KeyError, NodeId, NodeIdError, Slot};
pub use leases::Leases;
pub use listing::{Filter, Listing, Position};
pub use members::{Absence, Change, Counts, Member, Members, Seen, Status};
pub use out_of_sync::OutOfSync;
pub use planted::is_planted;
pub use recent::{Basis, Decision, Recent, Unknown};
pub use ring::{Fingerprint, FingerprintError, Ring, RingSettings};
pub use scope::{Database, Scope};
pub use slots::SlotSet;
pub use store::{Current, Evicted, Lookup, Put, Store, StoreConfig, StoreError, Swept};
pub use sync_state::SyncState;
pub use time::{UnixMs, UptimeMs};
pub use version::{Clock, Version, VersionError};
