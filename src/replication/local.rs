//! The messages between the [`Control`](crate::Control) of a node and its [`Logs`](crate::Logs).
//!
//! The driver only carries them. Invariant: between `Control` and one shard, they may be late, but
//! they are never lost or reordered.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::{Epoch, Instance, Position, Row};

/// From `Control` to the shard of one slot.
#[derive(Clone, Debug, Hash)]
pub enum Command {
    /// Take no part in epochs before this one, and answer with [`Event::Fenced`].
    Fence(Epoch),
    /// Send a plan to a node of its ISR, with the records after that node's position.
    Start(Arc<Plan>, Instance, Position),
    /// All nodes have started the replica's epoch, so its primary may order writes.
    Activate,
    /// The group of this epoch is without this node, so an older replica is obsolete.
    Retire(Epoch),
    /// Fetch the slot from the primary of this row.
    Learn(Row),
    /// Give up the transfer.
    StopLearning,
}

/// From `Control` to every shard.
#[derive(Clone, Debug, Hash)]
pub enum Notice {
    /// A coordinator will not retry the requests below this number.
    Watermark(Instance, u64),
    /// The known nodes, sent every [`FORGET_MS`](crate::timing::FORGET_MS).
    Known(Arc<[Instance]>),
}

/// From the shard of one slot to `Control`.
#[derive(Clone, Debug, Hash)]
pub enum Event {
    /// The replica, if there is a complete one, has stopped for this epoch.
    Fenced(Epoch, Option<Arc<Summary>>),
    /// The replica is now in the ISR of this epoch.
    Started(Epoch),
    /// It cannot follow the plan of this epoch.
    NotStarted(Epoch),
    /// This node has received the last chunk from the primary of this epoch.
    Learned(Epoch),
    /// A member has acknowledged nothing for [`LAG_MS`](crate::timing::LAG_MS) while records wait.
    Lagging(Instance),
}

/// What the start of a group needs to know about a complete replica.
#[derive(Clone, Debug, Hash)]
pub struct Summary {
    pub(crate) whole_since: Epoch,
    pub(crate) position: Position,
    /// The sequence number just before the backlog.
    pub(crate) trimmed: u64,
    /// The last position of each epoch from there on.
    pub(crate) epoch_ends: SmallVec<Position, 2>,
}

impl Summary {
    /// Returns whether the backlog can bring a replica from `position` to the position of this one.
    fn extends(&self, position: Position) -> bool {
        let covers = |end: &Position| (self.trimmed..=end.sequence).contains(&position.sequence);
        self.epoch_ends
            .iter()
            .any(|end| end.epoch == position.epoch && covers(end))
    }

    /// Returns `position` if the backlog continues it, and otherwise the start of the backlog.
    pub(crate) fn backlog_from(&self, position: Position) -> Position {
        if self.extends(position) {
            return position;
        }
        Position {
            sequence: self.trimmed,
            ..self.epoch_ends[0]
        }
    }
}

/// The state in which every member of a new ISR starts its epoch.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Plan {
    pub(crate) row: Row,
    /// The epoch in which the slot has last started empty. It has the results of all later writes.
    pub(crate) whole_since: Epoch,
    pub(crate) origin: Origin,
}

/// The log with which an epoch begins.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// The longest one, which ends here.
    Log(Position),
    /// None, because the cluster is new.
    New,
    /// None, because all replicas are lost.
    Lost,
}

impl Plan {
    /// Returns the plan by which the nodes of `row` continue a holder's `replica`.
    pub(crate) fn continuing(row: Row, replica: &Summary) -> Plan {
        Plan {
            row,
            whole_since: replica.whole_since,
            origin: Origin::Log(replica.position),
        }
    }

    /// Returns the plan by which they start empty.
    pub(crate) fn empty(row: Row, is_loss: bool) -> Plan {
        Plan {
            whole_since: row.epoch,
            row,
            origin: if is_loss { Origin::Lost } else { Origin::New },
        }
    }
}
