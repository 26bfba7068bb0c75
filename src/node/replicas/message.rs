//! The messages that carry records between nodes: replicated writes, and responses to queries.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::node::recent::BaseVersion;
use crate::types::{Key, Moment, NodeId, Record, SlotSet, UptimeMs, Version, wire};

/// A record that one node sends to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Item {
    /// The record's key.
    pub key: Key,
    /// The record.
    pub record: Record,
    /// The base version of the write that created the record, if the sender knows it.
    pub base: Option<BaseVersion>,
    /// Where the record comes from.
    pub origin: Origin,
}

/// Where a record comes from. It tells the receiver whether it may have forgotten a newer one.
///
/// `current_at` is a time at which the record was the key's newest, on the *receiver's* clock. A delay of the
/// message therefore cannot make the record look more recent than it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A new write, which the sender applied at the given time.
    Write(#[serde(with = "wire::age")] UptimeMs),
    /// A record that a client has just read. The receiver is not required to keep it.
    Read {
        /// When the record was known to be the newest.
        current_at: Moment,
    },
    /// A record that sync sends. The receiver must keep it, or count it as forgotten.
    Sync {
        /// When the record was known to be the newest.
        current_at: Moment,
        /// The milliseconds since the key was last written or read.
        idle_ms: u64,
    },
}

/// The response to replicated records. The responder now holds each record or a newer one, or has forgotten
/// it, unless the record is listed in `doubtful` or `dropped`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReplicaAck {
    /// `true` if the responder uses a different ring than the sender, or has granted an unexpired lease under
    /// a different ring.
    pub ring_mismatch: bool,
    /// The conflicts that the responder found. Each pair holds the index of a record in the request, and the
    /// responder's version of that key. That version is either:
    /// - Newer than the write. The responder keeps it.
    /// - Newer than a conditional write's base version, but not newer than the write. The primary evaluated
    ///   the condition without seeing it.
    pub conflicts: Vec<(u32, Version)>,
    /// The indexes of the tombstones that removed a value, in ascending order.
    pub deleted: Vec<u32>,
    /// The indexes of the records that the responder rejected, because it may have forgotten a
    /// newer one.
    pub doubtful: Vec<u32>,
    /// The indexes of the entries for which the responder had no memory.
    pub dropped: Vec<u32>,
    /// If the records have filled the responder's memory, the slots in which it has no space for more.
    pub full: SlotSet,
}

/// How far a node's answer about a key can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Knowledge {
    /// The node has no record of the key, and has forgotten nothing in the key's slot.
    #[default]
    Nothing,
    /// The node has no record of the key, but may have forgotten a write from this many milliseconds ago.
    Forgotten {
        /// The age of the slot's low-water mark.
        age_ms: u64,
    },
    /// The node has a record of the key.
    Held {
        /// For how many milliseconds the node may have been missing writes. Zero if it is up to date.
        lag_ms: u64,
    },
}

/// A node's response to a query sent during failover or read repair. It contains the node's record for the
/// key, and reports how up to date the node's replica of the slot is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeekResponse {
    /// The responder's record for the key, or the tombstone of a flush that covers the key.
    pub record: Option<Record>,
    /// How far `record` can be trusted.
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
    /// The node has all acknowledged writes, except any that other owners accepted after sending their last
    /// sync report.
    InSync,
    /// The node holds the slot's read leases, so no other node has a newer record in the slot.
    LeaseHolder,
    /// The node does not own the slot, and has handed off all of its records in the slot to the owners.
    Drained,
}
