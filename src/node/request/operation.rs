//! Operations on keys, and their outcomes, as clients ask for them and as nodes send them to each other.
//!
//! Invariant: whatever arrives from another node has a valid key and a valid content type.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::link::Weight;
use crate::model::edit::{Edit, Edited, Show};
use crate::model::{Condition, ContentType, Entry, Key, NodeId, Version, wire};

/// More than the fields of an operation or an outcome take that have a bounded length.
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
    /// Changes the entry that is there. The primary decides it as it decides a condition.
    Edit(Key, Box<Edit>),
}

/// A value before it has a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewValue {
    /// The bytes.
    #[serde(with = "wire::value")]
    pub value: Bytes,
    /// The content type of the value; none for a JSON string.
    pub content_type: Option<ContentType>,
    /// Time to live, counted from the moment at which an owner stores the value.
    pub ttl: Option<Duration>,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// A read found this entry.
    Hit(Entry),
    /// A read found nothing. If there is a version, the key may have been evicted in it, so older values do not count.
    Miss(Option<Version>),
    /// A read found that the key was deleted or has expired, so whatever another node holds is older.
    Gone,
    /// A write stored its value.
    Stored {
        /// The version of the new entry.
        version: Version,
        /// Whether some owners lack the write. Sync brings it to them.
        degraded: bool,
    },
    /// A delete was done.
    Deleted {
        /// Whether the key had a value.
        found: bool,
        /// Whether some owners have not heard of the delete yet.
        degraded: bool,
    },
    /// An edit was answered. All owners have what it wrote.
    Edited(Box<Edited>),
}

impl Outcome {
    /// The entry that the outcome brings to the client.
    #[must_use]
    pub fn entry(&self) -> Option<&Entry> {
        match self {
            Outcome::Hit(entry) => Some(entry),
            Outcome::Edited(edited) => edited.entry.as_ref(),
            _ => None,
        }
    }

    /// The version of the entry that was read or written.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        match self {
            Outcome::Hit(Entry { version, .. }) | Outcome::Stored { version, .. } => Some(*version),
            Outcome::Edited(edited) => edited.version,
            Outcome::Miss(_) | Outcome::Gone | Outcome::Deleted { .. } => None,
        }
    }

    /// Sets whether a write is degraded. Does not change the outcome of a read.
    pub(crate) fn set_degraded(&mut self, now_degraded: bool) {
        if let Outcome::Stored { degraded, .. } | Outcome::Deleted { degraded, .. } = self {
            *degraded = now_degraded;
        }
    }

    /// What it takes of a frame at most.
    pub(crate) fn weight(&self) -> Weight {
        match self {
            Outcome::Hit(entry) if entry.content_type.is_none() => {
                Weight::at_most(FIELDS_BYTES, entry.value.len())
            }
            _ => Weight::of(self),
        }
    }

    /// Hides from clients why a read found nothing.
    pub(crate) fn for_clients(self) -> Outcome {
        if self == Outcome::Gone { Outcome::Miss(None) } else { self }
    }
}

/// An outcome, and the node that held the key.
#[derive(Clone, Debug, PartialEq)]
pub struct Done {
    /// The result.
    pub outcome: Outcome,
    /// The node that held the key.
    pub node_id: NodeId,
}

impl Done {
    /// What clients are told of an outcome at the node `holder`.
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
            | Operation::Edit(key, _) => key,
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Operation::Get(_) => "get",
            Operation::Put(..) => "put",
            Operation::Delete(..) => "delete",
            Operation::Edit(..) => "edit",
        }
    }

    /// What it takes of a frame at most.
    pub(crate) fn weight(&self) -> Weight {
        match self {
            Operation::Get(key) => Weight::at_most(FIELDS_BYTES + key.as_bytes().len(), 0),
            _ => Weight::of(self),
        }
    }

    /// Whether it may change the key.
    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(self, Operation::Get(_))
    }

    /// Whether only a primary with the leases of all owners may do it.
    pub(crate) fn is_conditional(&self) -> bool {
        matches!(self, Operation::Edit(..)) || *self.condition() != Condition::Always
    }

    /// Whether it is an edit whose answer may have a value.
    pub(crate) fn shows_entry(&self) -> bool {
        matches!(self, Operation::Edit(_, edit) if edit.show != Show::Nothing)
    }

    /// The condition of a write. A read has none.
    pub(crate) fn condition(&self) -> &Condition {
        match self {
            Operation::Get(_) => &Condition::Always,
            Operation::Put(.., condition) | Operation::Delete(_, condition) => condition,
            Operation::Edit(_, edit) => &edit.condition,
        }
    }
}
