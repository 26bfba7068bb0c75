//! Message types for requesting and granting leases.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::node::members::message::{Admission, Endpoints, Readiness};
use crate::node::members::reachability::Unreachable;
use crate::ring::Fingerprint;
use crate::types::{Flush, NodeId, SlotSet, UnixMs};

/// The state of the sending node, included in every lease frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderState {
    /// The sender's node ID.
    pub node_id: NodeId,
    /// The sender's boot ID.
    pub boot_id: u64,
    /// The sender's version clock: the timestamp of the latest record version that it has seen.
    pub clock: u64,
    /// The sender's wall clock, in Unix milliseconds.
    pub wall: UnixMs,
    /// The sender's progress in joining the cluster.
    pub admission: Admission,
    /// Whether the sender is serving clients.
    pub readiness: Readiness,
    /// The members that the sender cannot reach directly, or recently could not.
    pub unreachable: Vec<Unreachable>,
    /// The sender's Redis endpoints, if any.
    pub endpoints: Option<Arc<Endpoints>>,
    /// The slots in which the sender is out of memory and is not allowed to evict entries.
    pub full: SlotSet,
    /// Whether the sender lists a dead member. A node that started after that member's death does not know it.
    pub has_dead_member: bool,
    /// The lowest number of a published message that the sender may still send to the receiver.
    pub next_message: u64,
}

/// A request for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The fingerprint of the requester's ring.
    pub ring: Fingerprint,
    /// The requester's uptime in microseconds. Strictly increases from one request to the next.
    pub requested_us: u64,
    /// A digest of the flushes (deletes by key prefix) that the requester knows about.
    pub flushes: u64,
}

/// The response to a lease request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseResponse {
    /// The requester's boot ID.
    pub boot_id: u64,
    /// Echoes [`LeaseRequest::requested_us`].
    pub requested_us: u64,
    /// How long the request was queued at the responder, in microseconds.
    pub queued_us: u64,
    /// The fingerprint of the responder's ring. The lease is valid only for that ring.
    pub ring: Fingerprint,
    /// The sync report: the slots in which the requester may be missing writes. `None` if the lease was not
    /// granted; a later request may succeed.
    pub out_of_sync: Option<SlotSet>,
    /// The slots in which the requester may hold outdated values. This is a subset of `out_of_sync`. In the
    /// rest of `out_of_sync`, the requester may lack keys, but the values that it has are current.
    pub missed: SlotSet,
    /// The flushes (deletes by key prefix) that the responder knows about. Empty if the requester already has
    /// the same list, according to the digest in its request. The requester must apply these flushes before
    /// it uses the lease.
    pub flushes: Vec<Flush>,
}
