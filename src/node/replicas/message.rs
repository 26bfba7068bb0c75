//! The messages that carry records between nodes, for replication and for read repair.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::node::error::Refusal;
use crate::node::recent::BaseVersion;
use crate::node::{Operation, Outcome};
use crate::types::{Delta, Key, Moment, NodeId, Record, SlotSet, UptimeMs, Version, wire};

/// A record that one node sends to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Item {
    /// The record's key.
    pub key: Key,
    /// The record.
    pub record: Record,
    /// The version that the write's condition was checked against, or `None` if the sender does not know it.
    pub base: Option<BaseVersion>,
    /// Where the record comes from.
    pub origin: Origin,
    /// If set, the record's value is left out, and the receiver computes it from this delta.
    pub delta: Option<Box<Delta>>,
}

/// Where a record comes from. The receiver uses this to decide whether the record may be stale. Comparing
/// versions is not enough, because the receiver may have evicted a newer entry or purged a newer tombstone.
///
/// `Read` and `Sync` carry `current_at`, a time at which the record was known to be up to date. It is an
/// absolute time on the *receiver's* clock. A relative age would ignore the time in transit, and make the
/// record look more recent than it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A new write, which the sender applied at the given time.
    Write(#[serde(with = "wire::age")] UptimeMs),
    /// A copy of a record that a client has recently accessed. It is sent by read repair, or to restore an
    /// entry that the receiver has evicted. The receiver is not required to store it.
    Read {
        /// The record was up to date at this time.
        current_at: Moment,
    },
    /// A record sent by sync or scrub. If the receiver does not store the record, it must treat the record as
    /// evicted. Otherwise, it would later claim that the key was never written, and an older copy on another
    /// node would look current.
    Sync {
        /// The record was up to date at this time.
        current_at: Moment,
        /// The milliseconds since the key was last written or read.
        idle_ms: u64,
    },
}

/// The response to a replication request. `doubtful` and `dropped` list the records that the responder
/// rejected. All other records count as accepted. This includes records that the responder did not store
/// because it has a newer version, or because it would have evicted them immediately.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReplicaAck {
    /// `true` if the responder's ring differs from the sender's. Also `true` shortly after a ring change,
    /// while the leases that the responder granted under an earlier ring could still be in use.
    pub ring_mismatch: bool,
    /// The conflicts that the responder found, as pairs of record index and the responder's version of the
    /// key. There are two kinds:
    /// - The responder has a newer version than the write, and keeps it.
    /// - A conditional write missed an update. For example, the primary checked the condition against version
    ///   1 and wrote version 3, but the responder had version 2.
    pub conflicts: Vec<(u32, Version)>,
    /// The indexes of the tombstones that removed a value, in ascending order.
    pub deleted: Vec<u32>,
    /// The indexes of the records that were rejected as possibly stale. The responder may have evicted a
    /// newer version of the key or dropped its tombstone.
    pub doubtful: Vec<u32>,
    /// The indexes of the entries that the responder dropped because it was out of memory.
    pub dropped: Vec<u32>,
    /// All slots in which the responder is out of memory. Filled in only if a key in the request is in such a
    /// slot, and empty otherwise.
    pub full: SlotSet,
}

/// What a node knows about a key. The requester uses this to detect stale records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Knowledge {
    /// The node has no record of the key. It cannot have discarded one, because it has never evicted an entry
    /// or dropped a tombstone in the key's slot.
    #[default]
    Nothing,
    /// The node has no record of the key, but may have evicted its entry or dropped its tombstone.
    Forgotten {
        /// The node still has every write that it received in the slot in the last `age_ms` milliseconds.
        /// Older writes may be gone.
        age_ms: u64,
    },
    /// The node has a record of the key.
    Held {
        /// How long the node may have been missing writes, in milliseconds. Zero if it is up to date.
        lag_ms: u64,
    },
}

/// When the response to a query needs only the metadata of a large collection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Omit {
    /// The requester needs the value.
    Never,
    /// The requester needs no value.
    Always,
    /// The requester has the value of this version.
    Version(Version),
    /// The requester needs the outcome of this plain read; see [`PeekResponse::answer`].
    Answering(Box<Operation>),
}

/// A node's record for a key, and how up to date the node's replica is. A coordinator requests this from
/// several nodes for read repair, or when the primary cannot serve a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeekResponse {
    /// The responder's record for the key, or the tombstone of a flush that covers the key.
    pub record: Option<Record>,
    /// The outcome of the requester's read. If it is set, `record` has no value and must not be copied.
    pub answer: Option<Result<Outcome, Refusal>>,
    /// Whether `record` is part of a commit that may yet be reverted. It must not be copied to other nodes.
    pub is_unconfirmed: bool,
    /// What the responder knows about the key. Used to decide whether a record may be stale.
    pub knowledge: Knowledge,
    /// The base version of the write that created `record`: the version that the key had when the write's
    /// condition was checked. `None` if the responder does not know it.
    pub base: Option<BaseVersion>,
    /// How up to date the responder's replica of the slot is.
    pub state: ReplicaState,
    /// The members from which the responder has received nothing recently.
    pub silent_members: Vec<NodeId>,
    /// The members of the responder's ring. Empty if the requester uses the same ring.
    pub members: Vec<(NodeId, SocketAddr)>,
    /// The responder's uptime, in milliseconds.
    pub at: UptimeMs,
}

/// How up to date a node's replica of a slot is. In the variants below, "owner" means an owner in the
/// requester's ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// The node may be missing acknowledged writes, or may hold writes that have not reached every owner.
    #[default]
    Unknown,
    /// The node had all acknowledged writes the last time it checked with the other owners. It may be missing
    /// later writes.
    InSync,
    /// The node holds the slot's read leases: the other owners have confirmed that it has all of their
    /// writes. No other node has a newer record in the slot.
    LeaseHolder,
    /// The node does not own the slot, and has handed off all of its records in the slot to the owners.
    Drained,
}
