//! What [`Control`] tells the rest of its node, and through that the operator.
//!
//! Invariant: no reply's correctness depends on it. The leases in [`Routes`](crate::Routes) decide.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_types::NodeId;

use super::Control;
use super::roster::{Departure, Member, Roster, Standing};
use super::view::Group;
use crate::timing::SILENCE_MS;

/// A node's place in its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// That of the installed view.
    pub roster: Option<Arc<Roster>>,
    /// Whether this node is a member with a long lease.
    pub may_serve: bool,
    /// Whether it has a long lease, or has only just lost it. After a stall, the next heartbeats
    /// renew it.
    pub has_quorum: bool,
    /// The members that are silent, and that no other process has replaced.
    pub missing: BTreeSet<NodeId>,
    /// Those, and the former members that have failed or whose files are awaited.
    pub dead: Vec<Member>,
    /// The former members for which groups wait, although they may never return.
    pub awaited: BTreeSet<NodeId>,
}

impl Status {
    /// Returns the nodes that `shoal force` declares gone. With a quorum, nothing waits for a silent
    /// member, which may only be paused.
    pub fn blocking(&self) -> BTreeSet<NodeId> {
        let missing = self.missing.iter().filter(|_| !self.has_quorum);
        missing.chain(&self.awaited).cloned().collect()
    }
}

impl Control {
    /// Returns the status as of the last tick.
    pub fn status(&self) -> Status {
        let Some(view) = self.view().filter(|_| !self.cx.has_ended) else {
            return Status::default();
        };
        let has_long_lease = self.has_long_lease();
        let renewed_by = self.long_lease.changed_at() + self.cx.timeout_ms(SILENCE_MS);

        let names = &self.voter.vote().names;
        let waiting = self.timers.waiting().filter_map(|id| view.get(id));
        let holders = BTreeSet::from_iter(waiting.flat_map(Group::holders));
        let mut status = Status {
            roster: Some(view.roster.clone()),
            may_serve: has_long_lease && view.roster.is_member(self.cx.me()),
            has_quorum: has_long_lease || self.cx.running < renewed_by,
            ..Status::default()
        };

        for (member, standing) in view.roster.nodes() {
            let node = member.instance;
            let is_dead = match standing {
                _ if names.contains(&node) || self.peers.has_successor(member) => false,
                Standing::Former(_) if view.roster.is_replaced(node) => false,
                Standing::Former(Departure::Left) => false,
                Standing::Former(Departure::Saved) => holders.contains(&node),
                Standing::Former(_) => true,
                _ => self.peers.is_silent(node),
            };
            if !is_dead {
                continue;
            }

            if standing.is_member() {
                status.missing.insert(member.id.clone());
            } else if holders.contains(&node) && !standing.is_final() {
                status.awaited.insert(member.id.clone());
            }
            if !self.removed.contains(&node) {
                status.dead.push(member.clone());
            }
        }
        status
    }
}
