//! The nodes that a view names: its members, and its former members.
//!
//! Invariant: no two members have the same node ID.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use shoal_types::{EvictionPolicy, NodeId, Zone};

use crate::timing::{LONG_LEASE_MS_MIN, LONG_LEASE_MS_PER_MEMBER};
use crate::{Epoch, Instance};

/// What a node says about itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// Its process.
    pub instance: Instance,
    /// Its node ID.
    pub id: NodeId,
    /// Its advertised address.
    pub address: SocketAddr,
    /// Its zone.
    pub zone: Zone,
    /// Its `--eviction-policy`.
    pub policy: EvictionPolicy,
}

/// A node's place in a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Standing {
    /// A member that is in the ring.
    Active,
    /// A member that is handing off its slots.
    Leaving,
    /// A member that too many others cannot reach, and that the ring therefore omits.
    Excluded,
    /// No longer a member.
    Former(Departure),
}

/// Why a node is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Departure {
    /// It is silent, and gossip has declared it dead or excludes it. It may return.
    Failed,
    /// It has stopped with a file, so its heir may return.
    Saved,
    /// It has stopped without one.
    Left,
    /// A lifeline has proven its death.
    Dead,
    /// Another process has its ID, or it has been given up.
    Gone,
}

/// The nodes that a view names.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roster {
    /// The view in which it last changed.
    pub(super) epoch: Epoch,
    /// Sorted by instance.
    pub(super) nodes: Vec<(Member, Standing)>,
    /// The most members that any view up to this one has had.
    pub(super) size_max: usize,
}

impl Standing {
    /// Returns whether the node votes.
    pub fn is_member(self) -> bool {
        !matches!(self, Standing::Former(_))
    }

    /// Returns whether neither the node nor its replicas can return.
    pub fn is_final(self) -> bool {
        matches!(
            self,
            Standing::Former(Departure::Left | Departure::Dead | Departure::Gone)
        )
    }
}

impl Roster {
    pub(super) fn new(epoch: Epoch, mut nodes: Vec<(Member, Standing)>, size_max: usize) -> Roster {
        nodes.sort_by_key(|(node, _)| node.instance);
        let size = nodes.iter().filter(|(_, standing)| standing.is_member());
        Roster {
            epoch,
            size_max: size_max.max(size.count()),
            nodes,
        }
    }

    /// Returns the members and the former members.
    pub fn nodes(&self) -> &[(Member, Standing)] {
        &self.nodes
    }

    /// Returns the nodes that vote.
    pub fn members(&self) -> impl Iterator<Item = Instance> + Clone {
        let members = self
            .nodes
            .iter()
            .filter(|(_, standing)| standing.is_member());
        members.map(|(member, _)| member.instance)
    }

    /// Returns a member or a former member.
    pub fn get(&self, node: Instance) -> Option<&(Member, Standing)> {
        let place = self
            .nodes
            .binary_search_by_key(&node, |(member, _)| member.instance);
        Some(&self.nodes[place.ok()?])
    }

    /// Returns the standing of a member or a former member.
    pub fn standing(&self, node: Instance) -> Option<Standing> {
        self.get(node).map(|(_, standing)| *standing)
    }

    /// Returns whether `node` votes.
    pub fn is_member(&self, node: Instance) -> bool {
        self.standing(node).is_some_and(Standing::is_member)
    }

    /// Returns whether a member has the ID of a former member.
    pub(super) fn is_replaced(&self, former: Instance) -> bool {
        self.get(former).is_some_and(|(former, _)| {
            let mut nodes = self.nodes.iter();
            nodes.any(|(other, standing)| other.id == former.id && standing.is_member())
        })
    }

    /// Returns the members that are in the ring.
    pub fn active(&self) -> impl Iterator<Item = &Member> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(member, standing)| (*standing == Standing::Active).then_some(member))
    }

    /// Returns the strictest eviction policy, which all nodes apply. A former member counts until it is
    /// replaced, because it may be restarting.
    pub fn policy(&self) -> EvictionPolicy {
        let counted = self
            .nodes
            .iter()
            .filter(|(node, standing)| standing.is_member() || !self.is_replaced(node.instance));
        let policies = counted.map(|(node, _)| node.policy);
        policies.max().unwrap_or_default()
    }

    /// Returns whether saved keys are awaited without a limit, because some may not be evicted.
    pub(super) fn awaits_files(&self) -> bool {
        !self.policy().evicts(false)
    }

    /// Returns the time after which every long lease of this view or an earlier one has ended.
    pub fn long_lease_ms(&self) -> u64 {
        (self.size_max as u64)
            .saturating_mul(LONG_LEASE_MS_PER_MEMBER)
            .max(LONG_LEASE_MS_MIN)
    }
}
