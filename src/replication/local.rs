//! The messages between the [`Control`](crate::Control) of a node and its [`Logs`](crate::Logs).
//!
//! The driver only carries them. Invariant: between `Control` and one shard, they may be late, but
//! they are never lost or reordered.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::lineage::Lineage;
use crate::{Epoch, Instance, Position, Purge, Row};

/// From `Control` to the shard of one slot.
#[derive(Clone, Debug, Hash)]
pub enum Command {
    /// Take no part in epochs before this one. If a proposer is given, answer with
    /// [`Event::Fenced`].
    Fence(Epoch, Option<Instance>),
    /// Send a plan to a node of its ISR, with the records after that node's position.
    Start(Arc<Plan>, Instance, Position),
    /// The replica's epoch is committed, so its primary may order writes.
    Activate,
    /// This epoch was committed without this node, so an older replica is obsolete.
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
    /// The replica, if there is a complete one, has stopped for this epoch and proposer.
    Fenced(Epoch, Instance, Option<Arc<Summary>>),
    /// The replica is now a member of the plan's ISR.
    Started(Arc<Plan>),
    /// A saved replica is now the only member of the plan's ISR, which no other node knows yet.
    Restored(Arc<Plan>),
    /// The replica cannot follow the plan.
    NotStarted(Arc<Plan>),
    /// This node has received the last chunk from the primary of this epoch.
    Learned(Epoch),
    /// A learner of this node, which is the primary of this epoch, is complete.
    LearnerReady(Epoch, Instance),
    /// A member has acknowledged nothing for [`LAG_MS`](crate::timing::LAG_MS) while records wait.
    Lagging(Instance),
}

/// What a proposer needs to know about a complete replica.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Summary {
    /// The last epoch that the replica has started, or that it learns from.
    pub(crate) row: Row,
    /// `None` for a learner, which can lack acknowledged writes.
    pub(crate) lineage: Option<Lineage>,
    pub(crate) position: Position,
    /// The sequence number just before the backlog.
    pub(crate) trimmed: u64,
    /// The last position of each epoch from there on.
    pub(crate) epoch_ends: SmallVec<Position, 2>,
}

impl Summary {
    pub(crate) fn is_member_in(&self, epoch: Epoch) -> bool {
        self.lineage.is_some() && self.row.epoch == epoch
    }

    /// Returns whether the backlog can bring a replica from `position` to the position of this one.
    pub(crate) fn extends(&self, position: Position) -> bool {
        let covers = |end: &Position| (self.trimmed..=end.sequence).contains(&position.sequence);
        self.epoch_ends
            .iter()
            .any(|end| end.epoch == position.epoch && covers(end))
    }
}

/// The state in which every member of a new ISR starts its epoch.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Plan {
    pub(crate) proposer: Instance,
    pub(crate) row: Row,
    pub(crate) lineage: Lineage,
    /// The end of the proposer's log, or `None` if the slot starts without a replica.
    pub(crate) position: Option<Position>,
    /// The first record of the epoch, if keys are lost.
    pub(crate) purge: Option<Box<Purge>>,
}
