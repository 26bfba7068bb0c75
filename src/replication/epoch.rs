//! The identifiers of the protocol: nodes, epochs, log positions and rows.

use std::fmt;
use std::sync::Arc;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use shoal_types::{NodeId, splitmix};

/// One run of a node's process. A node that restarts is another instance, so it is in no ISR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Instance(pub u64);

impl Instance {
    /// Returns the instance of `node` that has the given boot ID.
    pub fn new(node: &NodeId, boot_id: u64) -> Instance {
        Instance(splitmix::hash(boot_id, node.as_str().as_bytes()))
    }
}

/// One attempt to form a view: a ballot in Paxos, or a term in Raft. The default precedes
/// all others.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(u64);

impl Epoch {
    /// Returns the epoch that precedes all others with this counter.
    #[cfg(test)]
    pub(crate) fn at(counter: u32) -> Epoch {
        Epoch(u64::from(counter) << 32)
    }

    /// Returns a later epoch: the next counter, and 32 bits that identify the proposer.
    pub(crate) fn next(self, proposer: Instance) -> Epoch {
        Epoch(((self.0 >> 32) + 1) << 32 | u64::from(proposer.0 as u32))
    }

    /// Returns the raw bits, for hashing.
    pub fn to_bits(self) -> u64 {
        self.0
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:x}", self.0 >> 32, self.0 as u32)
    }
}

/// A place in a slot's log. As in Raft, two logs that share a position are equal up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The epoch in which the record was created.
    pub epoch: Epoch,
    /// The number of records up to here. It continues across epochs.
    pub sequence: u64,
}

/// The nodes that have a slot, according to a view.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Row {
    /// The view in which the slot's group last changed.
    pub epoch: Epoch,
    /// The in-sync replica set, primary first. It is never empty.
    #[serde(deserialize_with = "non_empty")]
    pub isr: Arc<[Instance]>,
}

impl Row {
    /// Returns the node that orders the slot's writes.
    pub fn primary(&self) -> Instance {
        self.isr[0]
    }

    pub(crate) fn others(&self, me: Instance) -> impl Iterator<Item = Instance> {
        self.isr.iter().copied().filter(move |node| *node != me)
    }
}

/// Deserializes an ISR.
fn non_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[Instance]>, D::Error> {
    let isr = Arc::<[Instance]>::deserialize(deserializer)?;
    if isr.is_empty() {
        Err(D::Error::invalid_length(0, &"at least one node"))
    } else {
        Ok(isr)
    }
}
