//! The request metadata that a coordinator sends to other nodes.

use serde::{Deserialize, Serialize};

use crate::ring::Fingerprint;
use crate::types::{Scope, UptimeMs, Version};

/// The metadata that a coordinator sends to an owner along with an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// The fingerprint of the ring that the coordinator used to choose the receiver.
    pub ring: Fingerprint,
    /// The receiver's uptime when it responded to the coordinator's query for the key. The receiver rejects
    /// the request if too much time has passed since then.
    ///
    /// Set only in a request failover: the primary could not serve the request, so the coordinator has
    /// queried all reachable owners and sent the newest record to the receiver.
    pub failover: Option<UptimeMs>,
    /// The version of the write, which is the same on every owner. In a batch, this is the first operation's
    /// version, and the remaining operations use consecutive versions; see [`Version::nth`].
    pub version: Version,
    /// The time since the client sent the request, in milliseconds. Set only on a retry, and only if one of
    /// these holds:
    /// - An earlier attempt may have been applied.
    /// - The write is unconditional, and a newer version superseded an earlier attempt.
    pub retry_age_ms: Option<u32>,
}

/// One round of a flush.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlushRound {
    /// Identifies this flush among concurrent flushes.
    pub(super) id: Version,
    /// The scopes to flush. An empty list aborts the flush and removes its barrier.
    pub(super) scopes: Vec<Scope>,
    /// The flush version, or `None` in the first round.
    pub(super) version: Option<Version>,
}
