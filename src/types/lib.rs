//! The data types shared by all shoal crates: keys, slots, node IDs, versions and entries.
//!
//! This crate performs no I/O, reads no clock and generates no random numbers. Callers pass the
//! time and seeds as arguments. Invariant: all functions are deterministic, except [`is_injected`],
//! which reads an environment variable in test builds.

#![forbid(unsafe_code)]

mod address;
mod allocation;
mod condition;
mod content_type;
mod delta;
mod entry;
mod event;
mod eviction_policy;
pub mod glob;
mod injected;
mod key;
mod listing;
mod number;
pub mod packed;
mod prefetch;
mod protocols;
mod room;
mod scope;
mod sequence;
mod slot_set;
pub mod splitmix;
mod time;
mod value;
mod version;
pub mod wire;
mod zone;

pub use address::host_port;
pub use allocation::{LARGE_ALLOCATION_BYTES, allocated};
pub use condition::Condition;
pub use content_type::{ContentType, ContentTypeError};
pub use delta::{Delta, Splice};
pub use entry::{Entry, Expiry, Kind, NewValue};
pub use event::{Event, Events};
pub use eviction_policy::EvictionPolicy;
pub use injected::is_injected;
pub use key::{Key, KeyError, KeyText, NodeId, NodeIdError, Slot, hash_tag};
pub use listing::{Filter, Listing, Position, shard_of};
pub use number::integer;
pub use prefetch::prefetch;
pub use protocols::{ProtocolError, Protocols};
pub use room::{Demand, Room};
pub use scope::{Database, Scope};
pub use sequence::Sequence;
pub use slot_set::SlotSet;
pub use time::{Elapsed, Moment, UnixMs, UptimeMs};
pub use value::Value;
pub use version::{Version, VersionError};
pub use zone::{Zone, ZoneError};
