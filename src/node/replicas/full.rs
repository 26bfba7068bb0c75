//! Tracks the slots in which another owner is out of memory. This node rejects a write if another owner would
//! have no space for it. Only an owner with `--eviction-policy volatile-lru` can run out of memory.
//!
//! Each owner lists its full slots in every lease message, and when it acknowledges a write. The store keeps
//! enough headroom for the small writes that arrive between these reports. Before a large write, this node
//! asks the other owners whether they have space.

use std::collections::BTreeMap;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::link::{ItemSize, SILENCE_TIMEOUT};
use crate::node::Node;
use crate::node::message::{Refusal, Reply, Request};
use crate::node::request::owner::Versioned;
use crate::ring::Ring;
use crate::store::EvictionPolicy;
use crate::types::{NodeId, Slot, SlotSet};

#[derive(Debug, Default)]
pub(crate) struct FullReplicas {
    /// For each member, the slots in which it reported being out of memory. May include slots that the member
    /// does not own.
    reported: Mutex<BTreeMap<NodeId, SlotSet>>,
    /// The slots in which at least one other owner is out of memory. Every write checks this set.
    slots: ArcSwap<SlotSet>,
}

impl FullReplicas {
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.slots.load().contains(slot)
    }

    /// Records the slots in which `member` is out of memory.
    pub(crate) fn set(&self, member: &NodeId, full: &SlotSet, ring: &Ring) {
        let mut reported = self.reported.lock();
        if reported.get(member).map_or(!full.is_empty(), |before| before != full) {
            reported.insert(member.clone(), full.clone());
            drop(reported);
            self.update(ring);
        }
    }

    /// Recomputes the slots in which another owner is out of memory. A member's report counts only for the
    /// slots that it owns in `ring`.
    pub(crate) fn update(&self, ring: &Ring) {
        let (mut reported, mut slots) = (self.reported.lock(), SlotSet::empty());
        reported.retain(|member, full| ring.has_member(member) && !full.is_empty());
        reported.iter().for_each(|(member, full)| slots.add(&full.intersection(&ring.slots_owned(member))));
        self.slots.store(slots.into());
    }
}

/// Asks the other owners whether they have space for each large write. Returns the indexes of the writes that
/// do not fit. An owner that does not respond is assumed to have enough space.
pub(crate) async fn without_space(
    node: &Node,
    operations: &[Versioned<'_>],
    deadline: Instant,
) -> Vec<usize> {
    let mut rejected = Vec::new();
    if node.local.store.policy() == EvictionPolicy::AllKeysLru {
        return rejected;
    }
    for (index, (_, operation)) in operations.iter().enumerate().filter(|(_, write)| write.1.is_write()) {
        let (key, value_bytes) = (operation.key(), ItemSize::of(operation).value_bytes());
        if !node.local.store.may_overfill(value_bytes) {
            continue;
        }
        let (ring, request) = (node.ring(), Request::HasSpace(key.clone(), value_bytes));
        for owner in ring.owners(key.slot()).filter(|owner| *owner != node.id()) {
            // Boxed to keep the write path's future small.
            let reply =
                Box::pin(node.call(owner, &request, deadline.min(Instant::now() + SILENCE_TIMEOUT))).await;
            rejected.extend(matches!(reply, Ok(Reply::Refused(Refusal::OutOfMemory))).then_some(index));
        }
    }
    rejected
}
