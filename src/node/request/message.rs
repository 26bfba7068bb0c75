//! The request metadata that a coordinator sends to other nodes.

use serde::{Deserialize, Serialize};

use crate::ring::Fingerprint;
use crate::types::{Scope, UptimeMs, Version, wire};

/// The metadata that a coordinator sends to an owner along with an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// The fingerprint of the ring that the coordinator used to choose the receiver.
    pub ring: Fingerprint,
    /// Set if the primary could not serve the request and the coordinator fell back to any available owner.
    /// In that case, the coordinator first reads the key from all reachable owners and sends the newest
    /// record to the receiver.
    ///
    /// The value is the receiver's uptime at the time of that read. The receiver rejects the request if the
    /// read is too old.
    pub failover: Option<UptimeMs>,
    /// The version under which every owner stores the write. The operations in a batch get consecutive
    /// versions, starting with this one; see [`Version::nth`].
    pub version: Version,
    /// The time since the client sent the request, in milliseconds. Set only when retrying:
    /// - a write that may already have been applied, or
    /// - an unconditional write that was rejected because the key had a newer version.
    pub retry_age_ms: Option<u32>,
    /// When the coordinator sent the request, on the receiver's clock. The coordinator sets the placeholder
    /// [`UptimeMs::NEVER`], which is encoded as "0 ms ago". The receiver converts that age to a time.
    #[serde(with = "wire::age")]
    pub sent_at: UptimeMs,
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
