//! Operations on keys, and their outcomes. The same types are used for client requests and for
//! requests between nodes.
//!
//! Invariant: an operation received from another node always has a valid key and content type.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::commands::{Call, Flags, Page, Program, Replies, Tally};
use crate::feed::Ticket;
use crate::link::ItemSize;
use crate::replication_driver::Outcome;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::{Condition, Entry, Key, Kind, NewValue, NodeId, Slot, UnixMs, wire};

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
    /// Returns the key's [`Outcome::Watched`].
    Watch(Key),
    /// Returns the key's [`Outcome::Probed`], or a miss, and leaves a ticket at its primary.
    Probe(Key, Box<Ticket>),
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
            Operation::Get(key)
            | Operation::Put(key, ..)
            | Operation::Delete(key, _)
            | Operation::Watch(key)
            | Operation::Probe(key, _) => key,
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
            Operation::Get(_) | Operation::Watch(_) | Operation::Probe(..) => "get",
            Operation::Put(..) => "put",
            Operation::Delete(..) => "delete",
            Operation::Run(_) if self.is_write() => "rmw",
            Operation::Run(_) => "get",
        }
    }

    /// An upper bound on the space that the operation takes in a frame, and that a reply which
    /// cannot be refused takes in one.
    pub(crate) fn weight(&self) -> ItemSize {
        let head_bytes = match self {
            Operation::Get(key) => Some(key.as_bytes().len()),
            Operation::Run(program) if !program.is_watching() => {
                program.calls().iter().map(Call::head_bytes_max).sum()
            }
            _ => None,
        };
        let request = match head_bytes {
            Some(bytes) => ItemSize::at_most(FIELDS_BYTES + bytes, self.value_bytes()),
            // With an epoch and a request number.
            None => ItemSize::of(&(self, u64::MAX, u64::MAX)),
        };
        request.at_least(self.reserved_bytes())
    }

    /// Whether the operation may modify a key.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Operation::Get(_) | Operation::Watch(_) | Operation::Probe(..) => false,
            Operation::Put(..) | Operation::Delete(..) => true,
            Operation::Run(program) => program.has(Flags::WRITE) && !program.is_dry_run(),
        }
    }

    /// Whether only the slot's primary can run the operation even if it is no write.
    pub(super) fn reads_at_primary(&self) -> bool {
        self.has_script()
            || self.is_watch()
            || self.is_probe()
            || self.program().is_some_and(Program::is_dry_run)
    }

    fn is_probe(&self) -> bool {
        matches!(self, Operation::Probe(..))
    }

    /// Whether the operation takes or checks a watch. Only the primary knows those of absent keys.
    pub(super) fn is_watch(&self) -> bool {
        let is_watching = |program: &Program| program.is_watching() && !program.is_dry_run();
        matches!(self, Operation::Watch(_)) || self.program().is_some_and(is_watching)
    }

    /// Whether a replica can answer the operation at once.
    pub(super) fn is_plain_read(&self) -> bool {
        !self.is_write() && !self.is_slow() && !self.is_watch() && !self.is_probe()
    }

    pub(super) fn has_script(&self) -> bool {
        self.program().is_some_and(Program::has_script)
    }

    /// Whether the operation is expensive, and runs only in its tenant's turn.
    pub(super) fn has_turn(&self) -> bool {
        self.program().is_some_and(|program| program.turn.is_some())
    }

    /// Whether the operation needs a thread of its own.
    pub(super) fn is_slow(&self) -> bool {
        self.has_script() || self.has_turn()
    }

    /// See [`reserved_bytes`].
    pub(super) fn reserved_bytes(&self) -> usize {
        self.program().map_or(0, reserved_bytes)
    }

    /// The number of Redis replies in the outcome.
    pub(super) fn reply_count(&self) -> usize {
        self.program().map_or(1, |program| program.calls().len())
    }

    /// Expresses the operation of a Redis command as calls that have the same replies. `wall` is
    /// the current time.
    pub(super) fn to_program(&self, wall: UnixMs) -> Program {
        let call = match self {
            Operation::Run(program) => return Program::clone(program),
            Operation::Get(key) => Call::new("get", key.clone(), []),
            Operation::Delete(key, _) => Call::new("del", key.clone(), []),
            Operation::Put(key, new, condition) => {
                let mut arguments = vec![new.value.clone()];
                if let Some(ttl) = new.ttl {
                    arguments.extend(["px".into(), ttl.as_millis().to_string().into()]);
                }
                if *condition == Condition::Absent {
                    arguments.push(Bytes::from_static(b"nx"));
                }
                Call::new("set", key.clone(), arguments)
            }
            Operation::Watch(_) | Operation::Probe(..) => {
                unreachable!("a watch or a probe should run by itself")
            }
        };
        Program::new(call, wall).expect("a call with one key should have one slot")
    }

    /// The size of the data in the operation.
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Operation::Get(_)
            | Operation::Delete(..)
            | Operation::Watch(_)
            | Operation::Probe(..) => 0,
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

impl Done {
    /// The outcome of commands that have changed no key.
    pub(super) fn of(node_id: &NodeId, replies: Replies) -> Done {
        Done {
            outcome: Outcome::Ran {
                replies,
                is_written: false,
                degraded: false,
                tally: Tally::default(),
            },
            node_id: node_id.clone(),
        }
    }

    /// See [`Outcome::memory_bytes`].
    pub(crate) fn memory_bytes(&self) -> usize {
        self.outcome.memory_bytes()
    }

    /// Whether the operation has changed a key.
    pub(super) fn has_written(&self) -> bool {
        match self.outcome {
            Outcome::Stored { .. } => true,
            Outcome::Deleted { found, .. } => found,
            Outcome::Ran { is_written, .. } => is_written,
            _ => false,
        }
    }

    /// See [`Tally::slowest_call`].
    pub(super) fn slowest_call(&self) -> Option<usize> {
        match &self.outcome {
            Outcome::Ran { tally, .. } => tally.slowest_call,
            _ => None,
        }
    }

    /// Removes the last `count` replies of a program, and returns them as an outcome of their own.
    /// The statistics stay with the rest.
    pub(super) fn split_off(&mut self, count: usize) -> Done {
        let Outcome::Ran {
            replies,
            is_written,
            degraded,
            tally,
        } = &mut self.outcome
        else {
            return self.clone();
        };
        let first = replies.len().saturating_sub(count);
        let slowest_call = tally.slowest_call.take_if(|index| *index >= first);
        Done {
            outcome: Outcome::Ran {
                replies: replies.drain(first..).collect(),
                is_written: *is_written,
                degraded: *degraded,
                tally: Tally {
                    rows: Vec::new(),
                    slowest_call: slowest_call.map(|index| index - first),
                },
            },
            node_id: self.node_id.clone(),
        }
    }
}

/// Returns the memory that the coordinator reserves for a program's replies before it sends it, or
/// 0 if it can do so afterwards. A write cannot be refused once it is committed, and a frame's
/// scripts would keep their replies at the primary until the last has ended.
pub(super) fn reserved_bytes(program: &Program) -> usize {
    let is_reserved = program.has(Flags::DATA)
        && (program.has(Flags::WRITE) || program.has_script())
        && !program.is_dry_run();
    if is_reserved {
        program.reserved_bytes.max(SMALL_VALUE_BYTES)
    } else {
        0
    }
}

/// Returns the outcome of a `Get`, which never moves all of a collection.
pub(super) fn first_page(entry: Option<Entry>) -> Outcome {
    match entry {
        Some(entry) if entry.is_placeholder() => Outcome::Miss,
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
