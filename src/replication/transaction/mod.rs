#![doc = include_str!("README.md")]

mod coordinator;

use serde::{Deserialize, Serialize};
use shoal_types::{Demand, Slot};
use smallvec::SmallVec;

pub use self::coordinator::{Commit, Locking, Step};
use crate::logs::{Request, RequestId, Wire};
use crate::{Epoch, Instance, Payload};

/// One attempt of a transaction. The order is the priority: the oldest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    /// When the first attempt began, in Unix microseconds. A wrong clock costs only fairness.
    pub began_us: u64,
    /// The node that the client called.
    pub coordinator: Instance,
    /// It grows with each attempt of that node.
    pub number: u64,
}

/// A coordinator's answer to a poll.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Open {
    /// The node that answers.
    pub coordinator: Instance,
    /// The highest [`TransactionId::number`] that it has used. The answer says nothing about later
    /// ones.
    pub last_number: u64,
    /// The transactions at which it is still at work, sorted. One that may have committed is among
    /// them until every slot has ended it.
    pub ids: Vec<TransactionId>,
}

/// What a lock is for. Two locks are compatible if they have the same mode, and that is not
/// `Exclusive`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// Reading.
    Shared,
    /// Writing within one slot. The primary orders such writes anyway, so they need not exclude
    /// each other.
    Plain,
    /// Writing in a transaction.
    Exclusive,
}

/// A fencing token. It stays the same for as long as a transaction holds its locks in a slot
/// without interruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Token {
    pub(crate) epoch: Epoch,
    pub(crate) serial: u64,
}

/// The answer to a request for locks.
#[derive(Clone, Debug, PartialEq, Hash, Serialize, Deserialize)]
pub enum Grant<K> {
    /// The transaction has all of them.
    Held(Token),
    /// It has none of them yet, and waits for this key.
    Queued(K),
}

/// A hint from a primary to a coordinator. Losing one costs a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Signal {
    /// The transaction has left the slot's queue, and should ask again.
    Dequeued,
    /// An older transaction waits for one of its locks.
    Wounded,
}

/// The state of a transaction in one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// The slot has its intent.
    Prepared,
    /// Its effects are applied.
    Committed,
    /// It has no effect, and can be restarted.
    Aborted,
    /// Its decision or its intent is lost.
    Unknown,
}

/// All that a node needs to finish a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommitId {
    /// The transaction.
    pub id: TransactionId,
    /// The first of its [`CommitId::NUMBERS`] request numbers.
    pub number: u64,
    /// The slot that decides.
    pub home: Slot,
    /// An epoch of that slot from before the decision.
    pub since: Epoch,
}

/// The part of a prepared transaction that is in one slot.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
#[serde(bound = "P: Wire")]
pub struct Intent<P: Payload> {
    /// The transaction.
    pub commit: CommitId,
    /// Its locks. They are exclusive for the keys that it could have changed.
    pub locks: SmallVec<(P::Name, Mode), 1>,
    /// What it changes, if anything.
    pub effects: Option<P::Effects>,
    /// The memory that each replica sets aside for it.
    pub added_bytes: usize,
}

/// An intent that its primary has yet to admit.
#[derive(Clone, Debug)]
pub struct Proposed<P: Payload> {
    /// What is replicated.
    pub intent: Intent<P>,
    /// The memory that its effects need.
    pub demand: Demand,
}

/// Why the values that a transaction has read may still be current.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    /// [`Locking::token`].
    pub token: Option<Token>,
    /// Whether each key has the version that the transaction has read.
    pub has_same_versions: bool,
}

impl<P: Payload> Intent<P> {
    /// Returns the keys that the transaction could have changed.
    pub(crate) fn written(&self) -> impl Iterator<Item = &P::Name> {
        let locks = self.locks.iter();
        locks.filter_map(|(key, mode)| (*mode == Mode::Exclusive).then_some(key))
    }
}

impl Token {
    /// The epoch in which the slot has granted the locks.
    pub fn epoch(self) -> Epoch {
        self.epoch
    }
}

impl Mode {
    pub(crate) fn conflicts_with(self, other: Mode) -> bool {
        self != other || self == Mode::Exclusive
    }
}

impl CommitId {
    /// How many request numbers a commit takes: one to prepare, and one to end.
    pub const NUMBERS: usize = 2;

    /// Returns the request for a step in one slot. Whichever node sends it, it has the same ID.
    /// `watermark` is that of the transaction's coordinator, or 0.
    pub fn request(&self, step: Step, slot: Slot, epoch: Epoch, watermark: u64) -> Request {
        let id = if step == Step::Prepare {
            RequestId {
                number: self.number,
                ..self.end()
            }
        } else {
            self.end()
        };
        Request {
            slot,
            epoch,
            id,
            watermark,
        }
    }

    pub(crate) fn end(&self) -> RequestId {
        RequestId {
            coordinator: self.id.coordinator,
            number: self.number.wrapping_add(1),
        }
    }
}
