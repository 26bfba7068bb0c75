//! The results of operations, which replicas record, and their way back to the coordinator.
//!
//! Invariant: an [`Outcome`] or a [`Refusal`] of a write is final, so every attempt gets the same
//! one. A [`Retry`] speaks only of one attempt.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_commands::{Abort, Replies, Reply, ReplySize, Tally};
use shoal_replication::Row;
use shoal_replication::transaction::Verdict;
use shoal_store::StoreError;
use shoal_types::{Entry, Key, Kind, Value, Version};

/// The result of one attempt of an operation.
pub type Attempt = Result<Result<Outcome, Refusal>, Retry>;

/// The result of an operation. A write is *degraded* if it has fewer replicas than the ring wants.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// A read found this entry. The value of a collection is replaced with its first
    /// [`Page`](shoal_commands::Page).
    Hit(Entry),
    /// A read found no entry.
    Miss,
    /// A write stored its value.
    Stored {
        /// The version of the new entry.
        version: Version,
        /// Whether the write is degraded.
        degraded: bool,
    },
    /// A delete was applied.
    Deleted {
        /// Whether the key had a value.
        found: bool,
        /// Whether the write is degraded.
        degraded: bool,
    },
    /// A program completed.
    Ran {
        /// The reply to each command.
        replies: Replies,
        /// Whether the program changed a key.
        is_written: bool,
        /// Whether that write is degraded.
        degraded: bool,
        /// What the program adds to the statistics.
        tally: Tally,
    },
    /// A slot has answered a step of a transaction.
    Verdict(Verdict),
    /// A watched key's version, or its token if it is absent. Any write to the key changes it.
    Watched(Version),
    /// All replicas have a flush, or have passed a barrier.
    Acknowledged,
    /// A probe has found a key that a blocked client waits for.
    Probed(Probed),
}

/// A key as its primary has it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probed {
    /// Its type.
    pub kind: Kind,
    /// Its version.
    pub version: Version,
    /// The number of its elements that are not due to the older waiters of other nodes.
    pub available: usize,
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
            Outcome::Hit(Entry {
                value: Value::Flat(value),
                ..
            }) => visit(value),
            Outcome::Ran { replies, .. } => {
                for reply in replies {
                    reply.for_each_value(&mut visit);
                }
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
            _ => None,
        }
    }

    /// Returns the `degraded` flag, if this is the outcome of a write.
    pub fn degraded_mut(&mut self) -> Option<&mut bool> {
        match self {
            Outcome::Stored { degraded, .. }
            | Outcome::Deleted { degraded, .. }
            | Outcome::Ran {
                degraded,
                is_written: true,
                ..
            } => Some(degraded),
            _ => None,
        }
    }
}

/// Why a node has refused an operation. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The key, value or request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The value is too large for a replica, or the response is too large for a frame.
    #[error("{0}")]
    TooLarge(String),
    /// The precondition of a conditional write was not met.
    #[error("{0}")]
    PreconditionFailed(String),
    /// Too many requests are in flight.
    #[error("node overloaded: too many requests in flight")]
    Overloaded,
    /// A replica has no room for what the write adds, even if it evicts all that it may.
    #[error(
        "out of memory: --eviction-policy allows no further key to be evicted, or one key nearly fills a node; delete keys, set TTLs or raise --max-memory"
    )]
    OutOfMemory,
    /// The replies of a write would take this many bytes, which is more than its coordinator has
    /// reserved.
    #[error("the coordinator has not reserved memory for a reply of {0} bytes")]
    NeedsMemory(usize),
    /// The program needs more work than this node allows one that has not waited for its turn.
    #[error("the command is expensive and must wait for its turn")]
    NeedsTurn,
    /// A script used more than its slot.
    #[error("the script uses several slots")]
    CrossSlot,
    /// A transaction has locked this key. The operation must wait in its queue.
    #[error("key {0:?} is locked")]
    Locked(Key),
    /// A script was aborted, so that other requests can run.
    #[error("node overloaded: the script keeps other requests waiting")]
    Preempted,
    /// Other commands hold the node's working memory. An owner answers with [`Retry::Busy`] instead.
    #[error("node overloaded: other commands hold the working memory (--max-body-memory)")]
    Busy,
}

impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Refusal {
        Refusal::TooLarge(error.to_string())
    }
}

impl From<Abort> for Refusal {
    fn from(abort: Abort) -> Refusal {
        match abort {
            Abort::ConditionFailed(reason) => Refusal::PreconditionFailed(reason),
            Abort::TooLarge(reason) => Refusal::TooLarge(reason),
            Abort::Overloaded => Refusal::Preempted,
            Abort::Busy => Refusal::Busy,
            Abort::CrossSlot => Refusal::CrossSlot,
            Abort::OverAllowance => Refusal::NeedsTurn,
        }
    }
}

/// Why an attempt has no result. Only an interrupted one may have changed anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Retry {
    /// The node does not serve the slot, or not in the request's epoch. Holds its row.
    #[error("the members do not yet agree on who owns the key")]
    NotServing(Option<Row>),
    /// The slot's backlog is full, or the operation has not had its turn in time.
    #[error("node overloaded: timed out behind other commands (--request-timeout)")]
    Busy,
    /// The write may be in the log, but not every replica has acknowledged it.
    #[error("a replica has not acknowledged it")]
    Interrupted,
}

/// Collects the results of one request's operations. It is dropped with its last [`Answer`].
pub trait Sink: Send + Sync {
    /// Takes the result of the operation at `index`. It can be called under a shard's lock.
    fn set(&self, index: usize, result: Attempt);
}

/// Where the result of one operation goes. If it is dropped unused, the operation was
/// [`Retry::Interrupted`].
pub struct Answer {
    sink: Arc<dyn Sink>,
    index: usize,
}

impl Answer {
    /// Creates the answer to the operation at `index`.
    pub fn new(sink: Arc<dyn Sink>, index: usize) -> Answer {
        Answer { sink, index }
    }

    /// Changes what it means if the answer is dropped unused.
    pub fn set_default(&self, retry: Retry) {
        self.sink.set(self.index, Err(retry));
    }

    /// Returns an answer for a [barrier](crate::LockedShard::barrier), which delivers `result` if
    /// that is passed.
    #[must_use]
    pub fn holding(self, result: Result<Outcome, Refusal>) -> Answer {
        Answer::new(Arc::new(Held(Mutex::new(Some((self, result))))), 0)
    }

    /// Delivers the result.
    pub fn send(self, result: Attempt) {
        self.sink.set(self.index, result);
    }
}

/// See [`Answer::holding`].
struct Held(Mutex<Option<(Answer, Result<Outcome, Refusal>)>>);

impl Sink for Held {
    fn set(&self, _: usize, passed: Attempt) {
        if let Some((answer, result)) = self.0.lock().take() {
            answer.send(passed.map(|_| result));
        }
    }
}
