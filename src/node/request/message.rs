//! The request metadata that a coordinator sends to other nodes.

use serde::{Deserialize, Serialize};

use crate::ring::Fingerprint;
use crate::types::{Scope, UptimeMs, Version, wire};

/// The metadata that a coordinator sends to an owner along with an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// The fingerprint of the ring that the coordinator used to choose the receiver.
    pub ring: Fingerprint,
    /// Set if the primary could not serve the request. The coordinator then reads the key from all reachable
    /// owners, picks one of them, and sends it the newest record, followed by this request.
    ///
    /// Holds the time of that read, on the chosen owner's clock. The owner rejects the request if the read is
    /// too old.
    pub failover: Option<UptimeMs>,
    /// The version under which every owner stores the write. The operations in a batch get consecutive
    /// versions, starting with this one; see [`Version::nth`].
    pub version: Version,
    /// The time since the client sent the request, in milliseconds. Set only when retrying:
    /// - a write that may already have been applied, or
    /// - an unconditional write that was rejected because the key had a newer version.
    pub retry_age_ms: Option<u32>,
    /// When the coordinator assigned `version`. The time is encoded as an age, because nodes do not share a
    /// clock.
    #[serde(with = "wire::age")]
    pub assigned_at: UptimeMs,
}

/// The request for one of the two rounds of a flush. The first round blocks conditional writes to the keys
/// being flushed. The second round deletes the keys and unblocks the writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlushRound {
    /// Identifies this flush among concurrent flushes.
    pub(super) id: Version,
    /// The scopes to flush. An empty list aborts the flush and unblocks conditional writes.
    pub(super) scopes: Vec<Scope>,
    /// Records older than this version count as deleted. `None` in the first round, which deletes nothing.
    pub(super) version: Option<Version>,
}
