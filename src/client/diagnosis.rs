//! What a node tells of itself to `shoal doctor`.

use std::collections::BTreeMap;

use serde::Deserialize;

/// A node's faults, and its settings that have to be those of the others.
#[derive(Clone, Debug, Deserialize)]
pub struct Diagnosis {
    /// The node that answered.
    pub node_id: String,
    /// Its version of shoal.
    pub version: String,
    /// Why it has not joined a cluster yet. `None` if it has.
    pub joining: Option<String>,
    /// Why no `--join` address leads to a member, if the node has no peers.
    pub alone: Option<String>,
    /// Why the node cannot share a cluster with a node at one of its `--join` addresses, if there is such a node.
    pub incompatible: Option<String>,
    /// The members that its ring needs for conditional writes. 0: no quorum.
    pub quorum: usize,
    /// The members that its ring has.
    pub ring_members: usize,
    /// The fingerprint of its ring.
    pub ring: String,
    /// The copies that it makes of each entry.
    pub copies: u8,
    /// Whom it serves.
    pub open_to: String,
    /// The longest value that it takes, in bytes.
    pub max_value_size: u64,
    /// When its certificate or the authority expires, in milliseconds of Unix time. `None` without TLS.
    pub certificate_expiry_ms: Option<u64>,
    /// The ids of its secrets, of which the first seals.
    pub secrets: Vec<String>,
    /// How many milliseconds the clocks of the other members are ahead of its own.
    pub clock_offsets_ms: BTreeMap<String, i64>,
    /// What does not pass between it and other members.
    pub faults: Vec<Fault>,
    /// The open files that it wants, and may have.
    pub open_files: Bound,
    /// The bytes of memory that it may grow to, and may have.
    pub memory: Bound,
}

/// Something that does not pass between two nodes.
#[derive(Clone, Debug, Deserialize)]
pub struct Fault {
    /// The other member.
    pub node_id: String,
    /// Its address.
    pub address: String,
    /// What does not pass, and in which direction.
    pub reason: String,
}

/// What a node wants of something, and what the system lets it have.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Bound {
    /// What the node may need.
    pub wanted: u64,
    /// The system's limit. `None`: there is none.
    pub max: Option<u64>,
}
