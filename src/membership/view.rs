//! The ring and the addresses that membership publishes to the rest of the node.
//!
//! Invariant: a published view never changes. A new view replaces it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::sync::Arc;

use crate::ring::Ring;
use crate::types::NodeId;

/// Node addresses by node ID.
pub(crate) type Addresses = BTreeMap<NodeId, SocketAddr>;

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) me: NodeId,
    pub(crate) ring: Arc<Ring>,
    /// The addresses of all members, including this node, and of departed nodes that are still
    /// handing off records.
    pub(crate) addresses: Addresses,
}

impl View {
    /// Creates a view with a ring of all `members`, no two of which share a zone.
    pub(crate) fn without_zones(me: &NodeId, members: &Addresses, copies: NonZeroU8) -> View {
        let ring = Arc::new(Ring::build(members.keys().cloned(), copies));
        View {
            me: me.clone(),
            ring,
            addresses: members.clone(),
        }
    }

    /// Returns all other nodes that may hold records: the ring's members and the departed nodes.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&NodeId, SocketAddr)> {
        let others = self
            .addresses
            .iter()
            .filter(|(member, _)| **member != self.me);
        others.map(|(member, address)| (member, *address))
    }

    /// The members of the ring, with their addresses.
    pub(crate) fn members(&self) -> Vec<(NodeId, SocketAddr)> {
        let members = self.ring.members().iter();
        members
            .filter_map(|member| Some((member.clone(), *self.addresses.get(member)?)))
            .collect()
    }

    /// Returns `true` if `member` is in the ring. Returns `false` for departed nodes.
    pub(crate) fn is_member(&self, member: &NodeId) -> bool {
        self.ring.has_member(member)
    }
}
