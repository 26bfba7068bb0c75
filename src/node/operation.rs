//! Operations on keys, and their outcomes. The same types are used for client requests and for
//! requests between nodes.
//!
//! Invariant: an operation received from another node always has a valid key and content type.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::commands::{Call, Flags, Page, Program};
use crate::link::ItemSize;
use crate::replication_driver::Outcome;
use crate::types::{Condition, Entry, Key, Kind, NewValue, NodeId, Slot, wire};

/// An upper bound on the encoded size of the fixed-size fields of an operation or outcome.
pub(super) const FIELDS_BYTES: usize = 64;

/// One operation on one key, or on several keys of one slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads the key.
    Get(Key),
    /// Stores a value if the condition holds. Boxed, because a batch moves each operation several
    /// times.
    Put(Key, Box<NewValue>, Condition),
    /// Removes the key if the condition holds.
    Delete(Key, Condition),
    /// Runs commands. A program that neither writes nor has a script is routed like `Get`.
    Run(#[serde(deserialize_with = "wire::shared")] Arc<Program>),
}

/// The outcome of an operation, and the node that produced it.
#[derive(Clone, Debug, PartialEq)]
pub struct Done {
    /// The outcome of the operation.
    pub outcome: Outcome,
    /// The node that produced the outcome.
    pub node_id: NodeId,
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

    /// The slot of the operation's keys.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.program()
            .map_or_else(|| self.key().slot(), Program::slot)
    }

    /// All keys of the operation. A key can occur more than once.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let program = self.program().into_iter().flat_map(Program::keys);
        std::iter::once(self.key()).chain(program.skip(1))
    }

    /// The program, if the operation is one.
    #[must_use]
    pub fn program(&self) -> Option<&Program> {
        if let Operation::Run(program) = self {
            Some(program)
        } else {
            None
        }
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
        let head_bytes = match self {
            Operation::Get(key) => Some(key.as_bytes().len()),
            Operation::Run(program) if !program.is_watching() => {
                program.calls().iter().map(Call::head_bytes_max).sum()
            }
            _ => None,
        };
        match head_bytes {
            Some(bytes) => ItemSize::at_most(FIELDS_BYTES + bytes, self.value_bytes()),
            // With an epoch and a request number.
            None => ItemSize::of(&(self, u64::MAX, u64::MAX)),
        }
    }

    /// Whether the operation may modify a key.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Operation::Get(_) => false,
            Operation::Put(..) | Operation::Delete(..) => true,
            Operation::Run(program) => program.has(Flags::WRITE) && !program.is_dry_run(),
        }
    }

    /// Whether only the slot's primary can run the operation even if it is no write.
    pub(super) fn reads_at_primary(&self) -> bool {
        self.has_script() || self.program().is_some_and(Program::is_dry_run)
    }

    fn has_script(&self) -> bool {
        self.program().is_some_and(Program::has_script)
    }

    /// Whether the operation needs a thread of its own: a script, or a program that has waited for
    /// its turn.
    pub(super) fn is_slow(&self) -> bool {
        self.has_script() || self.program().is_some_and(|program| program.turn.is_some())
    }

    /// The size of the data in the operation.
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Operation::Get(_) | Operation::Delete(..) => 0,
            Operation::Put(_, new, _) => new.value.len(),
            Operation::Run(program) => program.calls().iter().map(Call::argument_bytes).sum(),
        }
    }

    /// Whether the outcome contains stored data, and can therefore be much larger than the
    /// operation.
    pub(crate) fn returns_data(&self) -> bool {
        matches!(self, Operation::Get(_))
            || self
                .program()
                .is_some_and(|program| program.has(Flags::DATA) || program.is_dry_run())
    }
}

/// Returns the outcome of a `Get`, which never moves all of a collection.
pub(super) fn first_page(entry: Option<Entry>) -> Outcome {
    match entry {
        Some(entry) if entry.kind == Kind::String => Outcome::Hit(entry),
        Some(entry) => Outcome::Hit(Entry {
            value: Page::first(&entry).into(),
            ..entry
        }),
        None => Outcome::Miss,
    }
}

impl From<Program> for Operation {
    fn from(program: Program) -> Operation {
        Operation::Run(Arc::new(program))
    }
}
