//! Computes which nodes own a key, from the node IDs and zones alone.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU8;

use shoal::ring::Ring;
use shoal::types::NodeId;

use super::Schedule;
use crate::operation::slot_of;

/// The index and zone of each member, and the replication factor.
type RingInput = (Vec<(usize, usize)>, u8);

thread_local! {
    /// Rings are expensive to build, and the runs use only a few distinct rings.
    static RINGS: RefCell<BTreeMap<RingInput, Ring>> = const { RefCell::new(BTreeMap::new()) };
}

impl Schedule {
    /// Returns the owners of a key, primary first. Ignores nodes that join later.
    pub(crate) fn owners(&self, key: usize) -> Vec<usize> {
        self.owners_among(&Vec::from_iter(0..self.nodes), key)
    }

    /// Returns the owners of `key` for every possible set of members. The nodes in `absent` and the
    /// nodes that join later may or may not be members. All other nodes are always members.
    pub(super) fn possible_owners(&self, key: usize, absent: &BTreeSet<usize>) -> Vec<Vec<usize>> {
        let mut memberships = vec![Vec::new()];
        for node in 0..self.total_nodes() {
            let without = if node >= self.nodes || absent.contains(&node) {
                memberships.clone()
            } else {
                Vec::new()
            };
            for members in &mut memberships {
                members.push(node);
            }
            memberships.extend(without);
        }
        let memberships = memberships
            .into_iter()
            .filter(|members| !members.is_empty());
        memberships
            .map(|members| self.owners_among(&members, key))
            .collect()
    }

    /// Returns the owners of a key in the ring of `members`, primary first.
    pub(crate) fn owners_among(&self, members: &[usize], key: usize) -> Vec<usize> {
        let id =
            |node: usize| NodeId::parse(&format!("node{}", node + 1)).expect("ID should be valid");
        let copies = NonZeroU8::new(self.copies).unwrap_or(NonZeroU8::MIN);
        let slot = slot_of(key);
        let zones = || members.iter().map(|node| (*node, self.zone_of(*node)));
        RINGS.with_borrow_mut(|rings| {
            let ring = rings
                .entry((zones().collect(), self.copies))
                .or_insert_with(|| {
                    Ring::with_zones(
                        &zones().map(|(node, zone)| (id(node), zone)).collect(),
                        copies,
                    )
                });
            let index_of =
                |owner: &NodeId| members.iter().copied().find(|node| id(*node) == *owner);
            ring.owners(slot).filter_map(index_of).collect()
        })
    }
}
