//! The request metadata that a coordinator sends to other nodes.

use serde::{Deserialize, Serialize};

use crate::ring::Fingerprint;
use crate::types::{Scope, UptimeMs, Version};

/// The metadata that a coordinator sends to an owner along with an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// The fingerprint of the ring that the coordinator used to choose the receiver.
    pub ring: Fingerprint,
    /// Set only if the primary could not serve the request. The coordinator has then queried all reachable
    /// owners for the key, and made sure that the receiver has the newest record.
    ///
    /// The value is the receiver's uptime when it answered that query. The receiver rejects the request if
    /// its answer is too old.
    pub failover: Option<UptimeMs>,
    /// The version of the write, which is the same on every owner. In a batch, this is the first operation's
    /// version, and the remaining operations use consecutive versions; see [`Version::nth`].
    pub version: Version,
    /// The time since the client sent the request, in milliseconds. Set for two kinds of retry:
    /// - An earlier attempt may have been applied.
    /// - An unconditional write was rejected because the key had a newer version.
    pub retry_age_ms: Option<u32>,
}

/// The request for one of the two rounds of a flush. The first round blocks conditional writes in the scopes.
/// The second round deletes the keys and unblocks the writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlushRound {
    /// Identifies this flush among concurrent flushes.
    pub(super) id: Version,
    /// The scopes to flush. An empty list aborts the flush and unblocks conditional writes.
    pub(super) scopes: Vec<Scope>,
    /// The flush version, or `None` in the first round.
    pub(super) version: Option<Version>,
}
