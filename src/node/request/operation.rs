//! Operations on keys, and their outcomes. The same types are used for client requests and for requests
//! between nodes.
//!
//! Invariant: an operation received from another node always has a valid key and content type.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::commands::{Flags, Page, Program, Replies, Reply, ReplySize, Tally};
use crate::link::ItemSize;
use crate::types::{Condition, Entry, Key, Kind, NewValue, NodeId, Value, Version};

/// An upper bound on the encoded size of the fixed-size fields of an operation or outcome.
const FIELDS_BYTES: usize = 64;

/// One operation on one key, or on several keys of one slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads the key.
    Get(Key),
    /// Stores a value if the condition holds.
    Put(Key, NewValue, Condition),
    /// Removes the key if the condition holds.
    Delete(Key, Condition),
    /// Runs commands. A program that only reads one key is routed like `Get`. Any other one runs at the
    /// primary, like a conditional write.
    Run(Arc<Program>),
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// A read found this entry. Its owner replaces the value of a collection with the first [`Page`].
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
    /// A program completed. If it wrote any records, all owners have them.
    Ran {
        /// The reply to each command.
        replies: Replies,
        /// Whether the program changed a key.
        is_written: bool,
        /// What the program adds to the statistics. Empty in the recorded result that a retry gets.
        tally: Tally,
    },
}

impl Outcome {
    /// The memory that the data for the client takes, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        match self {
            Outcome::Hit(entry) => entry.value.len(),
            Outcome::Ran { replies, .. } => ReplySize::of(replies).memory_bytes(),
            _ => 0,
        }
    }

    /// Calls `visit` on each piece of stored data that goes to the client, in order.
    pub fn for_each_value(&mut self, mut visit: impl FnMut(&mut Bytes)) {
        match self {
            Outcome::Hit(Entry { value: Value::Flat(value), .. }) => visit(value),
            Outcome::Ran { replies, .. } => {
                replies.iter_mut().for_each(|reply| reply.for_each_value(&mut visit));
            }
            _ => {}
        }
    }

    /// The version of the entry that was read or written.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        match self {
            Outcome::Hit(Entry { version, .. }) | Outcome::Stored { version, .. } => Some(*version),
            Outcome::Ran { replies, .. } => match replies.last() {
                Some(Reply::Metadata(entry)) => Some(entry.version),
                _ => None,
            },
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

    /// Replaces a collection with its first page, so that a `Get` never moves all of it.
    pub(crate) fn first_page(mut self) -> Outcome {
        if let Outcome::Hit(entry) = &mut self
            && entry.kind != Kind::String
        {
            entry.value = Page::first(entry).into();
        }
        self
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
    /// The key that the operation reads or writes; for a program, the first one.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Operation::Get(key) | Operation::Put(key, ..) | Operation::Delete(key, _) => key,
            Operation::Run(program) => program.key(),
        }
    }

    /// All keys of the operation. A key can occur more than once.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let program = self.program().into_iter().flat_map(Program::keys);
        std::iter::once(self.key()).chain(program.skip(1))
    }

    /// The program, if the operation is one.
    #[must_use]
    pub fn program(&self) -> Option<&Program> {
        if let Operation::Run(program) = self { Some(program) } else { None }
    }

    pub(crate) fn has_several_keys(&self) -> bool {
        self.program().is_some_and(Program::has_several_keys)
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Operation::Get(_) => "get",
            Operation::Put(..) => "put",
            Operation::Delete(..) => "delete",
            Operation::Run(_) if self.is_write() => "rmw",
            Operation::Run(_) => "get",
        }
    }

    /// An upper bound on the space that the operation takes in a frame.
    pub(crate) fn weight(&self) -> ItemSize {
        match self {
            Operation::Get(key) => key_size(key),
            _ => ItemSize::of(self),
        }
    }

    /// Whether the operation may modify a key.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Operation::Get(_) => false,
            Operation::Put(..) | Operation::Delete(..) => true,
            Operation::Run(program) => program.has(Flags::WRITE),
        }
    }

    /// Whether only the primary may execute the operation: a conditional write, or a program that does more
    /// than read one key.
    pub(crate) fn needs_primary(&self) -> bool {
        match self {
            Operation::Get(_) => false,
            Operation::Put(.., condition) | Operation::Delete(_, condition) => {
                *condition != Condition::Always
            }
            Operation::Run(program) => self.is_write() || program.has_several_keys() || program.is_watching(),
        }
    }

    /// Whether the operation is a write that depends on the stored records. `--quorum` applies to these.
    pub(crate) fn is_conditional(&self) -> bool {
        self.is_write() && self.needs_primary()
    }

    /// Whether the operation is a read that any owner may serve.
    pub(crate) fn is_plain_read(&self) -> bool {
        !self.is_write() && !self.needs_primary()
    }

    /// Whether the outcome contains stored data, and can therefore be much larger than the operation.
    pub(crate) fn returns_data(&self) -> bool {
        matches!(self, Operation::Get(_)) || self.program().is_some_and(|program| program.has(Flags::DATA))
    }
}

/// An upper bound on the space that a read of `key` takes in a frame.
pub(crate) fn key_size(key: &Key) -> ItemSize {
    ItemSize::at_most(FIELDS_BYTES + key.as_bytes().len(), 0)
}

impl From<Program> for Operation {
    fn from(program: Program) -> Operation {
        Operation::Run(Arc::new(program))
    }
}
