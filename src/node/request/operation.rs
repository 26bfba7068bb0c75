//! Operations on keys, and their outcomes. The same types are used for client requests and for requests
//! between nodes.
//!
//! Invariant: an operation received from another node always has a valid key and content type.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::link::ItemSize;
use crate::types::rmw::{Returning, Rmw, RmwResult};
use crate::types::{Condition, ContentType, Entry, Key, NodeId, Version, wire};

/// An upper bound on the encoded size of the fixed-size fields of an operation or outcome.
const FIELDS_BYTES: usize = 64;

/// One operation on one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads the key.
    Get(Key),
    /// Stores a value if the condition holds.
    Put(Key, NewValue, Condition),
    /// Removes the key if the condition holds.
    Delete(Key, Condition),
    /// Modifies the existing entry with a read-modify-write. The primary commits the change in the same way
    /// as a conditional write.
    Rmw(Key, Box<Rmw>),
}

/// A value to write, before it is assigned a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewValue {
    /// The value's bytes.
    #[serde(with = "wire::value")]
    pub value: Bytes,
    /// The Content-Type of a value that was uploaded as raw bytes. `None` for strings written through the
    /// JSON API or the Redis protocol.
    pub content_type: Option<ContentType>,
    /// The TTL, measured from when an owner stores the value.
    pub ttl: Option<Duration>,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// A read found this entry.
    Hit(Entry),
    /// A read found no entry, possibly because this node evicted it. Another owner may still have the key.
    /// Holds the evicted entry's version, if known, so that the coordinator can ignore older copies.
    Miss(Option<Version>),
    /// A read found no entry. Unlike `Miss`, this result is final: the other owners are not asked.
    Gone,
    /// A write stored its value.
    Stored {
        /// The version of the new entry.
        version: Version,
        /// Whether some owners are still missing the write. A later sync sends it to them.
        degraded: bool,
    },
    /// A delete was applied.
    Deleted {
        /// Whether the key had a value.
        found: bool,
        /// Whether some owners are still missing the delete.
        degraded: bool,
    },
    /// A read-modify-write completed. If it wrote a record, all owners have that record.
    Rmw(Box<RmwResult>),
}

impl Outcome {
    /// The entry to return to the client, if any.
    #[must_use]
    pub fn entry(&self) -> Option<&Entry> {
        match self {
            Outcome::Hit(entry) => Some(entry),
            Outcome::Rmw(result) => result.entry.as_ref(),
            _ => None,
        }
    }

    /// The version of the entry that was read or written.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        match self {
            Outcome::Hit(Entry { version, .. }) | Outcome::Stored { version, .. } => Some(*version),
            Outcome::Rmw(result) => result.version,
            Outcome::Miss(_) | Outcome::Gone | Outcome::Deleted { .. } => None,
        }
    }

    /// Sets the `degraded` flag of a `Stored` or `Deleted` outcome. Has no effect on other outcomes.
    pub(crate) fn set_degraded(&mut self, now_degraded: bool) {
        if let Outcome::Stored { degraded, .. } | Outcome::Deleted { degraded, .. } = self {
            *degraded = now_degraded;
        }
    }

    /// An upper bound on the space that the outcome takes in a frame.
    pub(crate) fn weight(&self) -> ItemSize {
        match self {
            Outcome::Hit(entry) if entry.content_type.is_none() => {
                ItemSize::at_most(FIELDS_BYTES, entry.value.len())
            }
            _ => ItemSize::of(self),
        }
    }

    /// Converts `Gone` to `Miss`. Both mean "not found" to a client.
    pub(crate) fn for_clients(self) -> Outcome {
        if self == Outcome::Gone { Outcome::Miss(None) } else { self }
    }
}

/// The outcome of an operation, and the node that produced it.
#[derive(Clone, Debug, PartialEq)]
pub struct Done {
    /// The outcome of the operation.
    pub outcome: Outcome,
    /// The node that produced the outcome.
    pub node_id: NodeId,
}

impl Done {
    /// Builds the client's result from an outcome. `holder` is the node that produced the outcome.
    pub(crate) fn at(holder: &NodeId, outcome: Outcome) -> Done {
        Done { outcome: outcome.for_clients(), node_id: holder.clone() }
    }
}

impl Operation {
    /// The key that the operation reads or writes.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Operation::Get(key)
            | Operation::Put(key, ..)
            | Operation::Delete(key, _)
            | Operation::Rmw(key, _) => key,
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Operation::Get(_) => "get",
            Operation::Put(..) => "put",
            Operation::Delete(..) => "delete",
            Operation::Rmw(..) => "rmw",
        }
    }

    /// An upper bound on the space that the operation takes in a frame.
    pub(crate) fn weight(&self) -> ItemSize {
        match self {
            Operation::Get(key) => ItemSize::at_most(FIELDS_BYTES + key.as_bytes().len(), 0),
            _ => ItemSize::of(self),
        }
    }

    /// Whether the operation may modify the key.
    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(self, Operation::Get(_))
    }

    /// Whether the operation is a conditional write or a read-modify-write. Only the primary may execute
    /// these.
    pub(crate) fn is_conditional(&self) -> bool {
        matches!(self, Operation::Rmw(..)) || *self.condition() != Condition::Always
    }

    /// Whether this is a read-modify-write whose result may include a value.
    pub(crate) fn returns_entry(&self) -> bool {
        matches!(self, Operation::Rmw(_, rmw) if rmw.returning != Returning::Nothing)
    }

    /// The condition of a write, or `Condition::Always` for a read.
    pub(crate) fn condition(&self) -> &Condition {
        match self {
            Operation::Get(_) => &Condition::Always,
            Operation::Put(.., condition) | Operation::Delete(_, condition) => condition,
            Operation::Rmw(_, rmw) => &rmw.condition,
        }
    }
}
