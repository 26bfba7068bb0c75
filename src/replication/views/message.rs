//! The inputs and outputs of [`Control`](super::Control), and its messages to other nodes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_types::{NodeId, Room, Slot, UptimeMs};

use super::owners::Owners;
use super::roster::Member;
use super::view::{ClusterId, Diff, GroupId, View};
use super::vote::{PackedVote, Vote};
use crate::local::{Command, Event, Notice};
use crate::timing::Multiplier;
use crate::{Epoch, Instance, Position, Update};

/// What happens to a [`Control`](super::Control).
#[derive(Clone, Debug)]
pub enum Input {
    /// The time of [`Control::next_tick`](super::Control::next_tick) has come.
    Tick,
    /// A tick that sends the heartbeats even if they are not due. A driver can thus align those of
    /// all nodes, so that each wakes up once for all of its peers.
    Heartbeat,
    /// A message from another node.
    Message(Instance, Message),
    /// An event from the shard of a slot.
    Event(Slot, Event),
    /// What gossip now says about the other nodes. It has one process for each node ID.
    Gossip(Arc<[Contact]>),
    /// A lifeline has ended with a FIN after this vote, so its node is dead.
    Proof(Vote),
    /// What one round of connections has found at the seeds' addresses, other than this node's own. With
    /// `None`, as at first, this node founds no cluster.
    Seeds(Option<Vec<Seed>>),
    /// [`Config::quorum`](crate::Config::quorum) has changed.
    Quorum(usize),
    /// An operator says that a node no longer runs, and has no file.
    Remove(Instance),
    /// This node has come further in its stop.
    Stage(Stage),
    /// A client has written to this cluster, which then outranks an empty one.
    Written,
    /// The state of this node's memory has changed.
    Memory(Memory),
    /// This slot has a large key that does not fit, so it must not hold up the transfers of others.
    LargeKey(Slot),
    /// What this node has left for the writes of other primaries.
    Room(Room),
    /// This node's coordinator will not retry the requests below this number.
    Watermark(u64),
    /// The cluster has become more or less overloaded. Any value is safe at any time.
    Multiplier(Multiplier),
    /// A node has left for good, so repair need not wait for its return.
    RepairNow,
    /// This node now describes itself differently.
    Describe(Member),
    /// Begins an attempt that takes these nodes for dead, whatever the voters say. That must be
    /// safe at any time.
    #[cfg(feature = "testing")]
    Propose(Vec<Instance>),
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
    /// Write this to every lifeline, and begin each later one with it. An heir first deletes its
    /// file, and has no lifelines before.
    Vote(Vote),
    /// This node has installed a view, which has this ring.
    Install(Arc<View>, Arc<Owners>),
    /// Drop all data, report the loss, and become a new node. This machine has stopped.
    StartOver(Cause),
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

/// Why a node starts over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// It has no quorum, and no absent member can return. They may have served without it.
    NoQuorum,
    /// It has met another cluster, which continues.
    OtherCluster,
    /// The others have taken it for dead or gone while it served, so the line may have forked.
    Fork,
}

impl Cause {
    /// Describes it for the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::NoQuorum => "most members are gone, and may have served without this node",
            Cause::OtherCluster => "another cluster with this name is serving",
            Cause::Fork => "the other members have taken this node for dead",
        }
    }
}

/// What gossip says about a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Contact {
    /// Its process.
    pub instance: Instance,
    /// Its node ID.
    pub id: NodeId,
    /// Its state.
    pub health: Health,
}

/// The state of a node according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Health {
    /// It runs, or loads its file.
    Alive,
    /// It runs, but too many nodes cannot reach it.
    Excluded,
    /// It has been declared dead.
    Dead,
}

/// What is at the address of a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Seed {
    /// A node answers.
    Node(Instance),
    /// Connections are refused, or another program answers.
    Refused {
        /// When the first of those connections began.
        since: UptimeMs,
    },
    /// Nothing answers, or the name does not resolve.
    Silent {
        /// When the first of those connections began.
        since: UptimeMs,
    },
}

/// How far the stop of a node has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Stage {
    /// It has not begun.
    Running,
    /// The node hands off its slots, and then leaves.
    Leaving,
    /// It no longer waits to be replaced where a holder stays.
    Resigning,
    /// It leaves at once, and saves the slots that it still holds.
    Saving,
}

/// A message between the `Control`s of two nodes.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub enum Message {
    /// The sender's state, and both of its leases.
    Heartbeat(Heartbeat),
    /// Asks for a promise.
    Prepare(Prepare),
    /// The answer.
    Promise(Box<Promise>),
    /// Proposes a view.
    Accept(Box<Diff>),
    /// The answer, with the names under which the sender votes.
    Accepted(Epoch, Vec<Instance>),
    /// Asks for the receiver's view, because the sender has installed only this one.
    Fetch(Epoch),
    /// The answer.
    View(Box<Diff>),
    /// The sender has stopped the slots of a group at these positions.
    Report(GroupId, Arc<[Position]>),
    /// The sender has the logs with which the group begins, and its dropped nodes have stopped.
    Started(GroupId),
}

/// Tells a node that the sender runs, and grants it the leases of rule 4.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
pub struct Heartbeat {
    pub(super) kind: Kind,
    /// The sender's clock.
    pub(super) sent: UptimeMs,
    /// The latest `sent` that has come from the receiver, and the milliseconds since it came. The
    /// leases run from that time, however late they arrive.
    pub(super) echo: Option<(UptimeMs, u64)>,
    /// Scales the duration of the short lease.
    pub(super) multiplier: Multiplier,
    pub(super) state: NodeState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Kind {
    Notice,
    Request,
    Reply,
}

/// What a node says about itself in every heartbeat.
#[derive(Clone, Copy, Debug, Default, Hash, Serialize, Deserialize)]
pub(super) struct NodeState {
    /// `None` without a record.
    pub(super) cluster: Option<ClusterId>,
    pub(super) promise: Epoch,
    pub(super) record: Epoch,
    pub(super) installed: Epoch,
    pub(super) strength: Strength,
    pub(super) is_stopping: bool,
    pub(super) watermark: u64,
    pub(super) room: Room,
}

/// What decides between two clusters that meet, in the order of the fields.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(super) struct Strength {
    pub(super) has_long_lease: bool,
    pub(super) writes: Writes,
    pub(super) size_max: usize,
}

/// How recent a cluster's last write is.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(super) enum Writes {
    #[default]
    Never,
    /// Before its nodes have stopped with files. A younger cluster may have served in its place.
    Saved(ClusterId),
    SinceStart,
}

/// Begins an attempt to form a view.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Prepare {
    /// `None` to found one.
    pub(super) cluster: Option<ClusterId>,
    pub(super) epoch: Epoch,
    /// The proposer's view.
    pub(super) installed: Epoch,
    /// The members that the proposer takes for failed.
    pub(super) doubted: Arc<[Instance]>,
}

/// The answer to [`Prepare`].
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Promise {
    pub(super) vote: PackedVote,
    pub(super) installed: Epoch,
    /// The last votes of the nodes that it knows to be dead.
    pub(super) proofs: Vec<PackedVote>,
    /// The doubted nodes that it hears.
    pub(super) heard: Vec<Instance>,
    pub(super) statement: Statement,
}

/// What a node knows that the next view should follow. The lists are sorted.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub(super) struct Statement {
    pub(super) member: Member,
    pub(super) stage: Stage,
    /// The earlier processes whose file it has inherited.
    pub(super) inherited: Vec<Instance>,
    /// The slots that it has from that file, and has not started.
    pub(super) saved: Vec<Slot>,
    /// The groups that it serves.
    pub(super) active: Vec<GroupId>,
    /// Those that it has not started, but whose slots it has already served as a joiner.
    pub(super) joined: Vec<GroupId>,
    /// Those that it has copied as a learner.
    pub(super) learned: Vec<GroupId>,
    /// Those that it cannot start.
    pub(super) unfit: Vec<GroupId>,
    /// The slots that it has failed to copy because of a large key.
    pub(super) oversized: Vec<Slot>,
    /// The nodes with which it cannot be in a group.
    pub(super) avoided: Vec<Instance>,
    /// The nodes that its gossip excludes.
    pub(super) excluded: Vec<Instance>,
    /// The nodes that an operator has removed.
    pub(super) removed: Vec<Instance>,
}
