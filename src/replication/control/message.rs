//! The inputs and outputs of [`Control`](super::Control), and its messages to other nodes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_types::{Room, Slot, UptimeMs};

use crate::local::{Command, Event, Notice, Summary};
use crate::timing::Multiplier;
use crate::{Epoch, History, Instance, Row, Update, View};

/// What happens to a [`Control`](super::Control).
#[derive(Clone, Debug)]
pub enum Input {
    /// The time of [`Control::next_tick`](super::Control::next_tick) has come.
    Tick,
    /// A tick that sends the leases even if they are not due. A driver can thus align the
    /// heartbeats of all nodes, so that each wakes up once for all of its peers.
    Heartbeat,
    /// A message from another node.
    Message(Instance, Message),
    /// An event from the shard of a slot.
    Event(Slot, Event),
    /// Gossip or the ring has changed.
    View(Arc<View>),
    /// The state of this node's memory has changed.
    Memory(Memory),
    /// This slot has a large key that does not fit, so it must not hold up the transfers of others.
    LargeKey(Slot),
    /// What this node has left for the writes of other primaries.
    Room(Room),
    /// This node's coordinator will not retry the requests below this number. Writes carry the
    /// watermark too, so this only frees the last results of an idle coordinator. Once in a
    /// heartbeat is enough.
    Watermark(u64),
    /// [`Config::quorum`](crate::Config::quorum) has changed.
    Quorum(usize),
    /// The cluster has become more or less overloaded. Any value is safe at any time.
    Multiplier(Multiplier),
    /// A node has left for good, so repair need not wait for its return.
    RepairNow,
    /// This node is about to exit. It leaves every ISR that has another member, replaced or not.
    Resign,
    /// This node has left the cluster, and only finishes its requests.
    Exit,
    /// One of the [rows](crate::restart::Restore::rows) that this node has saved. It must come
    /// before any tick or message.
    Row(Slot, Row),
    /// Calls an election without a reason, which must be safe at any time.
    #[cfg(feature = "testing")]
    Elect(Slot),
}

/// What the driver must do, in this order.
#[derive(Clone, Debug, Hash)]
pub enum Output {
    /// Send a message on the control lane, to that very instance. It may be lost, delayed or
    /// duplicated. The messages of one turn to one node belong in one frame.
    Send(Instance, Message),
    /// Pass a command to the shard of a slot.
    Command(Slot, Command),
    /// Pass a notice to every shard.
    Notify(Notice),
    /// Apply an update to the [`Routes`](crate::Routes).
    Publish(Update),
}

/// What it takes for a node to store another slot, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Memory {
    /// Nothing: it has free memory.
    Free,
    /// It has to evict.
    Evicting,
    /// It has to take the memory that is left for writes.
    Tight,
    /// Not even that is enough.
    Exhausted,
}

/// A message between the `Control`s of two nodes.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub enum Message {
    /// The heartbeat.
    Lease(Lease),
    /// A message about one epoch of one slot.
    Slot(Slot, Epoch, Step),
    /// Asks for the rows that differ.
    Compare {
        /// The first block to compare.
        from: usize,
        /// The hash of each block of the sender's table.
        hashes: Arc<[u64]>,
    },
    /// One piece of the answer.
    Rows {
        /// The first block that was compared.
        from: usize,
        /// The block at which to continue, unless this is the last piece.
        next: Option<usize>,
        /// The rows of the blocks that differ.
        rows: Vec<(Slot, Row)>,
    },
    /// The heartbeat to a silent node. It asks for a lease.
    Probe,
}

/// A step of an election, or of the repair of a row.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub enum Step {
    /// Asks for a promise to take no part in older epochs.
    Prepare,
    /// The answer to `Prepare`.
    Promise(Promise),
    /// The receiver has the best replica, so it should call the next election.
    Yield,
    /// The answer to [`Body::Start`](crate::logs::Body::Start).
    Started,
    /// The ISR of the new row. If the receiver's promise was not counted, it also gets the epochs
    /// that the row is known to descend from.
    Commit(
        #[serde(deserialize_with = "crate::epoch::non_empty")] Arc<[Instance]>,
        Option<History>,
    ),
    /// The answer to `Commit`.
    Committed,
    /// Permits a member to serve.
    Activate,
    /// The negative answer to any step, with the epoch that the sender has promised.
    Refuse(Epoch),
    /// The answer of a starting node, which has no replica and cannot vote yet.
    Abstain,
    /// Tells a primary that the sender's row has this epoch.
    Report,
}

/// What a node knows and has of a slot when it promises.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// The epoch of its row, and the nodes of that row's ISR that may still serve it.
    pub(super) row: Option<(Epoch, Arc<[Instance]>)>,
    pub(super) replica: Option<Arc<Summary>>,
    /// The nodes with which it does not want to be in an ISR. A node that resigns, or lacks a
    /// quorum lease, names itself.
    pub(super) avoided: Vec<Instance>,
}

/// A guarantee that no ISR of the two nodes continues without the receiver for a while, except in
/// the slots that are listed.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Lease {
    /// The sender's clock.
    pub(super) sent: UptimeMs,
    /// The latest `sent` that has come from the receiver. The lease runs from then, however late it
    /// arrives.
    pub(super) echo: Option<UptimeMs>,
    /// Scales the duration of the lease.
    pub(super) multiplier: Multiplier,
    /// The sender's promises in shared slots, repeated until the receiver has echoed them.
    pub(super) revoked: Vec<(Slot, Epoch)>,
    /// Whether the sender has given up on the receiver in one of those slots (rule 11).
    pub(super) has_given_up: bool,
    pub(super) wants_reply: bool,
    pub(super) state: NodeState,
}

/// What a node says about itself in every lease.
#[derive(Clone, Copy, Debug, Default, Hash, Serialize, Deserialize)]
pub(super) struct NodeState {
    pub(super) table_hash: u64,
    pub(super) ring: u64,
    pub(super) watermark: u64,
    pub(super) room: Room,
    /// It cannot vote yet.
    pub(super) is_starting: bool,
}
