//! What the protocol carries for a node, and the messages in its packets.
//!
//! Invariant: the order of variants and fields defines the wire format.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_commands::KeyUpdate;
use shoal_link::BULK_BYTES;
use shoal_replication::logs::{Change, Wire};
use shoal_replication::transaction::{Open, Signal, TransactionId, Verdict};
use shoal_replication::{Payload, logs, views};
use shoal_store::DropReason;
use shoal_types::{
    Delta, Entry, Events, Key, Kind, Position, Scope, Slot, Splice, Version, splitmix,
};
use smallvec::SmallVec;

use crate::outcome::{Outcome, Refusal};
use crate::pieces::{Piece, Wanted};

const LONG_STRING_BYTES: usize = 1 << 20;
/// See [`discounted`].
const LARGE_DISCOUNT: usize = 16;

/// A message on the control lane.
#[derive(Debug, Serialize, Deserialize)]
pub enum ControlMessage {
    /// For `Control`.
    Protocol(views::Message),
    /// An operator has ended the repair delay.
    RepairNow,
}

/// A message between shards.
#[derive(Debug, Serialize, Deserialize)]
pub enum DataMessage {
    /// For `Logs`.
    Protocol(logs::Message<Cache>),
    /// A client has read this key at the sender, so the receiver should not evict it.
    Used(Key),
    /// For a transaction that the receiver coordinates.
    Signal(Slot, TransactionId, Signal),
    /// See [`logs::Input::Unlock`].
    Unlock(Slot, TransactionId),
    /// See [`logs::Input::Open`]. It is for all shards.
    Open(Arc<Open>),
    /// See [`logs::Output::Poll`].
    Poll,
    /// See [`Replicas::has_bulk_transaction`](crate::Replicas::has_bulk_transaction).
    BulkTransaction,
}

impl DataMessage {
    pub(crate) fn slot(&self) -> Slot {
        match self {
            DataMessage::Protocol(message) => message.slot,
            DataMessage::Used(key) => key.slot(),
            DataMessage::Signal(slot, ..) | DataMessage::Unlock(slot, _) => *slot,
            DataMessage::Open(_) | DataMessage::Poll | DataMessage::BulkTransaction => {
                Slot::of(b"")
            }
        }
    }

    pub(crate) fn is_chunk(&self) -> bool {
        matches!(self, DataMessage::Protocol(message) if matches!(message.body, logs::Body::Chunk(..)))
    }

    /// Returns the first key that the receiver will look up.
    pub(crate) fn key(&self) -> Option<&Key> {
        match self {
            DataMessage::Used(key) => Some(key),
            DataMessage::Signal(..)
            | DataMessage::Unlock(..)
            | DataMessage::Open(_)
            | DataMessage::Poll
            | DataMessage::BulkTransaction => None,
            DataMessage::Protocol(message) => match &message.body {
                logs::Body::Evict(victim) => Some(&victim.key),
                logs::Body::Append(record, _) => match &record.change {
                    Change::Effects(Effects::Writes(effects)) => Some(&effects.first()?.key),
                    Change::Remove(victim) => Some(&victim.key),
                    Change::Prepare(intent) => Some(&intent.locks.first()?.0),
                    _ => None,
                },
                _ => None,
            },
        }
    }
}

/// The [`Payload`] of a node.
#[derive(Clone, Debug, Hash)]
pub enum Cache {}

/// What a request changes in one slot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Effects {
    Writes(SmallVec<Effect, 1>),
    /// Deletes the entries in these scopes. All entries of the slot have a lower version.
    Flush(Arc<[Scope]>, Version),
}

/// The new state of one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Effect {
    pub(crate) key: Key,
    /// `None` deletes the key. With a delta, the value is empty.
    pub(crate) entry: Option<Entry>,
    pub(crate) delta: Option<Box<Delta>>,
    pub(crate) events: Events,
}

/// The key of an entry that a node has dropped. Only the key takes part in comparisons.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Victim {
    pub(crate) key: Key,
    /// The version that it had there.
    pub(crate) version: Version,
    pub(crate) reason: DropReason,
}

/// The recorded result of a write.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recorded(pub(crate) Result<Outcome, Refusal>);

/// What a learner has in a range.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Digest {
    /// The sorted [`fingerprint`]s of its entries.
    pub(crate) present: Vec<u64>,
    /// The end of the range, unless that is the end of the slot.
    pub(crate) end: Option<Position>,
    /// The collections of which it has only the first elements.
    pub(crate) prefixes: Vec<(Key, Wanted)>,
}

/// What the primary has in a range.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Entries {
    /// The sorted [`fingerprint`]s of the entries that the learner has too, each with the
    /// milliseconds since its last use.
    pub(crate) kept: Vec<(u64, u64)>,
    /// The others, likewise.
    pub(crate) new: Vec<(Key, Entry, u64)>,
    /// No version that the slot has ever had has a later [`Version::time`].
    pub(crate) version_time: u64,
    /// The large collections at the last position of the range.
    pub(crate) pieces: Vec<Piece>,
}

impl Payload for Cache {
    type Name = Key;
    type Key = Victim;
    type Effects = Effects;
    type Reply = Recorded;
    // Boxed to keep all other messages small.
    type Digest = Box<Digest>;
    type Entries = Box<Entries>;

    fn replaced_keys(effects: &Effects) -> impl Iterator<Item = Victim> {
        let whole = effects
            .writes()
            .iter()
            .filter(|effect| effect.delta.is_none());
        whole.map(|effect| Victim {
            key: effect.key.clone(),
            version: Version::new(0, 0),
            reason: DropReason::Expired,
        })
    }

    fn is_flush(effects: &Effects) -> bool {
        matches!(effects, Effects::Flush(..))
    }

    fn trim(effects: &mut Effects, flush: &Effects) {
        if let (Effects::Writes(writes), Effects::Flush(scopes, _)) = (effects, flush) {
            writes.retain(|write| {
                !scopes
                    .iter()
                    .any(|scope| scope.covers(write.key.as_bytes()))
            });
        }
    }

    fn reply_of(verdict: Verdict) -> Recorded {
        Recorded(Ok(Outcome::Verdict(verdict)))
    }

    fn key_bytes(victim: &Victim) -> usize {
        size_of::<Victim>() + victim.key.as_bytes().len()
    }

    fn effects_bytes(effects: &Effects) -> usize {
        discounted(effects.writes().iter().map(Effect::bytes).sum())
    }

    fn reply_bytes(Recorded(result): &Recorded) -> usize {
        discounted(result.as_ref().map_or(0, Outcome::memory_bytes))
    }
}

impl Wire for Cache {}

impl Entries {
    /// The new entries and the pieces.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, &Entry)> {
        let whole = self.new.iter().map(|(key, entry, _)| (key, entry));
        whole.chain(self.pieces.iter().map(|piece| (&piece.key, &piece.entry)))
    }
}

impl Effects {
    fn writes(&self) -> &[Effect] {
        if let Effects::Writes(writes) = self {
            writes
        } else {
            &[]
        }
    }
}

impl Effect {
    fn bytes(&self) -> usize {
        let value = self.entry.as_ref().map_or(0, |entry| entry.value.len());
        let delta = self.delta.as_ref().map_or(0, |delta| {
            delta.value_bytes() + size_of::<Splice>() * delta.splices.len()
        });
        let names = self.key.as_bytes().len() + self.events.bytes();
        size_of::<Effect>() + names + value + delta + self.copied_bytes()
    }

    /// A short delta to a long string makes a follower copy the string, so it counts as a large
    /// record.
    fn copied_bytes(&self) -> usize {
        let is_string = self
            .entry
            .as_ref()
            .is_some_and(|entry| entry.kind == Kind::String);
        let splices = self
            .delta
            .iter()
            .filter(|_| is_string)
            .flat_map(|delta| &delta.splices);
        splices
            .map(|splice| splice.length_after(0))
            .max()
            .filter(|bytes| *bytes >= LONG_STRING_BYTES)
            .unwrap_or(0)
    }
}

impl From<KeyUpdate> for Effect {
    fn from(
        KeyUpdate {
            key,
            entry,
            delta,
            events,
        }: KeyUpdate,
    ) -> Effect {
        let entry = if delta.is_some() {
            entry.as_ref().map(Entry::without_value)
        } else {
            entry
        };
        Effect {
            key,
            entry,
            delta: delta.map(Box::new),
            events,
        }
    }
}

/// A request has reserved the memory of its large values. Counted in full again, one would fill a
/// shard's backlog.
fn discounted(bytes: usize) -> usize {
    bytes.min(BULK_BYTES) + bytes.saturating_sub(BULK_BYTES) / LARGE_DISCOUNT
}

/// Identifies one version of one key.
pub(crate) fn fingerprint(position: Position, version: Version) -> u64 {
    splitmix::mix(
        splitmix::mix(u64::from(position) ^ splitmix::mix(version.time()))
            ^ u64::from(version.tiebreaker()),
    )
}

impl Borrow<Key> for Victim {
    fn borrow(&self) -> &Key {
        &self.key
    }
}

impl Ord for Victim {
    fn cmp(&self, other: &Victim) -> Ordering {
        self.key.cmp(&other.key)
    }
}

impl PartialOrd for Victim {
    fn partial_cmp(&self, other: &Victim) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Victim {
    fn eq(&self, other: &Victim) -> bool {
        self.key == other.key
    }
}

impl Eq for Victim {}

/// [`Payload`] requires `Hash` for the model checker. A node never hashes its state.
macro_rules! unhashed {
    ($($name:ty),*) => {
        $(impl Hash for $name {
            fn hash<H: Hasher>(&self, _: &mut H) {}
        })*
    };
}

unhashed!(Effects, Entries, Recorded, Victim);
