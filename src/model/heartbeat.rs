//! Which members a node asks for a lease on each beat.
//!
//! A node needs leases only from its *co-owners*, the members with which it shares a slot. With two copies it has at most about 115,
//! and 32 among 1000 members. It asks the others in turn, and while something about them is in doubt. Invariant: a member whose turn
//! has come, or that was in doubt, is asked on each beat until it has answered.

use std::collections::{BTreeMap, BTreeSet};

use super::{NodeId, Ring};

/// The fewest beats between two turns of one member: three seconds.
const ROUND_BEATS_MIN: usize = 15;

/// The schedule of one node under one ring.
#[derive(Debug)]
pub struct Heartbeat {
    /// The members that are no co-owners, each with the uptime in microseconds at which it was last due.
    distant: BTreeMap<NodeId, u64>,
    turn: usize,
}

impl Heartbeat {
    /// The schedule of the node `me`. The only owner of a slot needs leases of all members, and a node outside the ring hands over to all
    /// of them. Both leave out no member.
    pub fn new(me: &NodeId, ring: &Ring) -> Heartbeat {
        let mut distant = BTreeMap::new();
        if ring.copies().get() > 1 && ring.has_member(me) {
            distant.extend(ring.members().iter().map(|member| (member.clone(), 0)));
            for owner in ring.slots_owned(me).iter().flat_map(|slot| ring.owners(slot)) {
                distant.remove(owner);
            }
        }
        // Each node begins with another member.
        Heartbeat { distant, turn: ring.members().partition_point(|member| member < me) }
    }

    /// Whether the member and this node ask each other on every beat. Any other member has to answer at once.
    pub fn is_mutual(&self, member: &NodeId) -> bool {
        !self.distant.contains_key(member)
    }

    /// Returns the members that this beat leaves out. `answered_us` tells when this node asked the last question that a member has
    /// answered with a lease. It returns none while something about the member is in doubt.
    pub fn beat(&mut self, now_us: u64, answered_us: impl Fn(&NodeId) -> Option<u64>) -> BTreeSet<NodeId> {
        self.turn = (self.turn + 1) % self.distant.len().max(ROUND_BEATS_MIN);
        let mut left_out = BTreeSet::new();
        for (place, (member, due_us)) in self.distant.iter_mut().enumerate() {
            match answered_us(member).filter(|_| place != self.turn) {
                None => *due_us = now_us,
                Some(answered_us) => left_out.extend((answered_us >= *due_us).then(|| member.clone())),
            }
        }
        left_out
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
    fn a_beat_asks_the_co_owners_and_one_other_member_in_turn() {
        let (ring, me) = (ring(300, 2), id(0));
        let (mut heartbeat, shares) = (Heartbeat::new(&me, &ring), ring.shares());
        let is_distant = |member: &&NodeId| shares[*member].intersection(&shares[&me]).is_empty();
        let distant: BTreeSet<NodeId> = ring.members().iter().filter(is_distant).cloned().collect();
        assert!(distant.len() > 180);
        let mut asked = BTreeSet::new();
        for now_us in 0..distant.len() as u64 {
            let left_out = heartbeat.beat(now_us, |_| Some(now_us));
            assert!(left_out.is_subset(&distant) && left_out.len() == distant.len() - 1);
            asked.extend(&distant - &left_out);
        }
        assert_eq!(asked, distant);
    }

    #[test]
    fn a_member_that_was_in_doubt_is_asked_until_it_has_answered() {
        let mut heartbeat = Heartbeat::new(&id(0), &ring(300, 2));
        assert!(heartbeat.beat(10, |_| None).is_empty());
        assert!(heartbeat.beat(20, |_| Some(9)).is_empty(), "the answers are older than the doubt");
        assert!(!heartbeat.beat(30, |_| Some(10)).is_empty());
    }

    #[test]
    fn an_only_owner_and_a_node_outside_the_ring_ask_all_members() {
        for (me, copies) in [(0, 1), (300, 2)] {
            assert!(Heartbeat::new(&id(me), &ring(300, copies)).beat(1, |_| Some(1)).is_empty());
        }
    }
}
