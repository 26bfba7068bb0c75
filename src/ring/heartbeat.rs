//! Schedules membership heartbeats: selects the members that a node polls for their health and
//! reachability.
//!
//! A node replicates to its *co-owners* (the members that share a slot with it), so it polls them
//! on every heartbeat. Even in a large cluster, a node has a limited number of co-owners, because
//! it owns few slots. With a replication factor of 2, the maximum is about 115.
//!
//! The other members are polled in round-robin order, and also on demand: for example, while a
//! member is suspect or unreachable, or has another ring. Invariant: an unanswered poll is repeated
//! on every heartbeat until the member responds.

use std::collections::{BTreeMap, BTreeSet};

use shoal_types::NodeId;

use crate::Ring;

/// The minimum number of heartbeats between two round-robin polls of the same member (three
/// seconds).
const ROUND_HEARTBEATS_MIN: usize = 15;

/// Decides which members a node polls on each heartbeat. Create a new one whenever the ring
/// changes.
#[derive(Debug)]
pub struct Heartbeat {
    /// The members that share no slot with this node, each with the time at which it was last due
    /// for a poll (uptime in microseconds). A member is polled until it answers a poll sent at or
    /// after that time.
    non_co_owners: BTreeMap<NodeId, u64>,
    turn: usize,
}

impl Heartbeat {
    /// Creates the polling state for node `me`. In two cases, the node polls every member on every
    /// heartbeat:
    ///
    /// - The replication factor is 1, so the node has no co-owners.
    /// - The node is not in the ring, so it may have to hand off its slots to any member.
    pub fn new(me: &NodeId, ring: &Ring) -> Heartbeat {
        let mut non_co_owners = BTreeMap::new();
        if ring.copies().get() > 1 && ring.has_member(me) {
            non_co_owners.extend(ring.members().iter().map(|member| (member.clone(), 0)));
            for owner in ring
                .slots_owned(me)
                .iter()
                .flat_map(|slot| ring.owners(slot))
            {
                non_co_owners.remove(owner);
            }
        }
        // Start each node's round-robin cycle at a different member, to spread the load.
        Heartbeat {
            non_co_owners,
            turn: ring.members().partition_point(|member| member < me),
        }
    }

    /// Returns whether this node and `member` poll each other on every heartbeat. If so, `member`
    /// can save a message by answering this node's poll together with its own next poll.
    pub fn is_mutual(&self, member: &NodeId) -> bool {
        !self.non_co_owners.contains_key(member)
    }

    /// Starts a new heartbeat. Returns the members that do not need to be polled this time.
    ///
    /// `answered_us(member)` returns the send time of the last poll that `member` has answered.
    /// Returning `None` forces a poll.
    pub fn tick(
        &mut self,
        now_us: u64,
        answered_us: impl Fn(&NodeId) -> Option<u64>,
    ) -> BTreeSet<NodeId> {
        self.turn = (self.turn + 1) % self.non_co_owners.len().max(ROUND_HEARTBEATS_MIN);
        let mut skipped = BTreeSet::new();
        for (index, (member, due_us)) in self.non_co_owners.iter_mut().enumerate() {
            match answered_us(member).filter(|_| index != self.turn) {
                None => *due_us = now_us,
                Some(answered_us) if answered_us >= *due_us => {
                    skipped.insert(member.clone());
                }
                Some(_) => {}
            }
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> NodeId {
        NodeId::parse(&format!("n{number}")).unwrap()
    }

    fn ring(members: usize, copies: u8) -> Ring {
        Ring::build((0..members).map(id), copies.try_into().unwrap())
    }

    #[test]
    fn heartbeat_polls_co_owners_and_one_other_member() {
        let (ring, me) = (ring(300, 2), id(0));
        let (mut heartbeat, shares) = (Heartbeat::new(&me, &ring), ring.slots_by_member());
        let is_non_co_owner =
            |member: &&NodeId| shares[*member].intersection(&shares[&me]).is_empty();
        let non_co_owners: BTreeSet<NodeId> = ring
            .members()
            .iter()
            .filter(is_non_co_owner)
            .cloned()
            .collect();
        assert!(non_co_owners.len() > 180);
        let mut polled = BTreeSet::new();
        for now_us in 0..non_co_owners.len() as u64 {
            let skipped = heartbeat.tick(now_us, |_| Some(now_us));
            assert!(skipped.is_subset(&non_co_owners) && skipped.len() == non_co_owners.len() - 1);
            polled.extend(&non_co_owners - &skipped);
        }
        assert_eq!(polled, non_co_owners);
    }

    #[test]
    fn doubtful_member_is_polled_until_it_responds() {
        let mut heartbeat = Heartbeat::new(&id(0), &ring(300, 2));
        assert!(heartbeat.tick(10, |_| None).is_empty());
        assert!(
            heartbeat.tick(20, |_| Some(9)).is_empty(),
            "responses that predate the doubt should not count"
        );
        assert!(!heartbeat.tick(30, |_| Some(10)).is_empty());
    }

    #[test]
    fn sole_owner_and_node_outside_ring_poll_all_members() {
        for (me, copies) in [(0, 1), (300, 2)] {
            assert!(
                Heartbeat::new(&id(me), &ring(300, copies))
                    .tick(1, |_| Some(1))
                    .is_empty()
            );
        }
    }
}
