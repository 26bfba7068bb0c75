//! What gossip and the ring tell the protocol: which nodes exist, and where each slot belongs.
//!
//! Views can be late, and can differ between nodes. A view never gives a node the right to serve.

use shoal_ring::Ring;
use shoal_types::{NodeId, Slot, splitmix};

use crate::Instance;

/// What gossip says about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Status {
    /// It is in the ring.
    Alive,
    /// It still runs and votes, but is no longer in the ring.
    Leaving,
    /// It was declared dead less than [`FORGET_MS`](crate::timing::FORGET_MS) ago.
    Dead,
}

/// The *known* nodes, and the owners of each slot. A node that has left or restarted is not known.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct View {
    /// Sorted by instance.
    nodes: Vec<(Instance, Status)>,
    tiebreaker: Option<Instance>,
    /// `width` owners for each slot.
    owners: Vec<Instance>,
    width: usize,
    fingerprint: u64,
    ring_size: usize,
}

impl View {
    /// Creates a view from the known nodes, in the order of their node IDs, and `width` owners for
    /// each slot, preferred primary first.
    pub fn new(mut nodes: Vec<(Instance, Status)>, owners: Vec<Instance>, width: usize) -> View {
        let tiebreaker = nodes.first().map(|(node, _)| *node);
        nodes.sort_unstable_by_key(|(node, _)| *node);
        let fingerprint = owners
            .iter()
            .fold(0, |hash, owner| splitmix::mix(hash ^ owner.0));
        let ring_size = nodes
            .iter()
            .filter(|(_, status)| *status == Status::Alive)
            .count();
        View {
            nodes,
            tiebreaker,
            owners,
            width,
            fingerprint,
            ring_size,
        }
    }

    /// Like [`View::new`], with the owners of `ring`. `instance` returns the current instance of a
    /// ring member.
    pub fn of_ring(
        nodes: Vec<(Instance, Status)>,
        ring: &Ring,
        instance: impl Fn(&NodeId) -> Instance,
    ) -> View {
        let members: Vec<Instance> = ring.members().iter().map(instance).collect();
        let indices = Slot::all()
            .take(Slot::used())
            .flat_map(|slot| ring.owner_indices(slot));
        let owners: Vec<Instance> = indices.map(|index| members[usize::from(*index)]).collect();
        let width = owners.len() / Slot::used();
        View::new(nodes, owners, width)
    }

    /// States that gossip suspects no node. Neither of two healthy nodes is then a majority: if
    /// only TCP fails, and only toward the first, the second declares it dead, and both would
    /// serve.
    #[must_use]
    pub fn without_suspects(mut self) -> View {
        if matches!(self.nodes[..], [(_, Status::Alive), (_, Status::Alive)]) {
            self.tiebreaker = None;
        }
        self
    }

    /// Returns the nodes that should hold `slot`, preferred primary first.
    pub fn owners(&self, slot: Slot) -> &[Instance] {
        &self.owners[slot.index() * self.width..][..self.width]
    }

    /// Returns the status of a known node.
    pub fn status(&self, node: Instance) -> Option<Status> {
        let index = self
            .nodes
            .binary_search_by_key(&node, |(node, _)| *node)
            .ok()?;
        Some(self.nodes[index].1)
    }

    pub(crate) fn slots_of(&self, node: Instance) -> impl Iterator<Item = Slot> {
        let places = self
            .owners
            .iter()
            .enumerate()
            .filter(move |(_, owner)| **owner == node);
        places.filter_map(|(place, _)| Slot::new((place / self.width) as u16))
    }

    /// Returns the known nodes, sorted.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = Instance> + Clone {
        self.nodes.iter().map(|(node, _)| *node)
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = Status> + Clone {
        self.nodes.iter().map(|(_, status)| *status)
    }

    /// Returns the nodes that are alive or leaving, sorted.
    pub fn running(&self) -> impl Iterator<Item = Instance> + Clone {
        self.nodes
            .iter()
            .filter(|(_, status)| *status != Status::Dead)
            .map(|(node, _)| *node)
    }

    pub(crate) fn is_running(&self, node: Instance) -> bool {
        matches!(self.status(node), Some(Status::Alive | Status::Leaving))
    }

    pub(crate) fn is_leaving(&self, node: Instance) -> bool {
        self.status(node) == Some(Status::Leaving)
    }

    /// Returns the number of nodes in the ring.
    pub fn ring_size(&self) -> usize {
        self.ring_size
    }

    pub(crate) fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns the votes of a node. The lowest node ID has an extra one, so that one of two halves
    /// is a majority.
    pub(crate) fn votes(&self, node: Instance) -> usize {
        self.status(node)
            .map_or(0, |_| 2 + usize::from(self.tiebreaker == Some(node)))
    }

    /// Returns the number of known nodes that have this many votes.
    pub(crate) fn voters(votes: usize) -> usize {
        votes / 2
    }

    pub(crate) fn is_majority(&self, votes: usize) -> bool {
        votes > self.nodes.len()
    }
}
