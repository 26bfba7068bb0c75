use std::net::SocketAddr;
use std::num::NonZeroU8;

use super::*;
use crate::store::{Source, Store, StoreConfig};
use crate::types::{Key, Record, Tombstone, UptimeMs as Ms, Version};

fn id(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

/// Node "a", whose store has one key.
struct Node {
    synced_at: SyncedAt,
    placement: Placement,
    store: Store,
    key: Key,
}

impl Node {
    /// Creates node "a" with a ring of `members`, and writes a key that is owned by both "a" and "b".
    fn new(members: &[&str]) -> Node {
        let placement = placement(members, Ms(0));
        let is_shared = |key: &Key| ["a", "b"].iter().all(|name| placement.ring.owns(&id(name), key.slot()));
        let key = (0..).map(|number| Key::parse(format!("k{number}")).unwrap()).find(is_shared).unwrap();
        let store = Store::new(StoreConfig::for_resident(1 << 20, 1 << 10, 1));
        let node = Node { synced_at: SyncedAt::default(), placement, store, key };
        node.write(Ms(1));
        node
    }

    fn write(&self, now: Ms) {
        let record = Record::Tombstone(Tombstone::for_delete(Version::new(now.0, 1)));
        self.store.put_if_newer(&self.key, &record, Source::Replica, now).unwrap();
    }

    /// Simulates receiving a lease from every other member. If `has_missed` is set, node "b" reports that
    /// this node has missed writes in the key's slot.
    fn renew(&mut self, has_missed: bool, now: Ms) {
        for member in self.placement.ring.members().iter().filter(|member| **member != id("a")) {
            let slots: SlotSet =
                (has_missed && *member == id("b")).then(|| self.key.slot()).into_iter().collect();
            let missed = self.synced_at.receive(&self.placement, member, slots.clone(), now);
            self.placement.renew(member, slots, missed, now.0 * 1000);
        }
        self.placement.refresh(true, |_| false);
    }

    /// Switches to a ring of `members`. Every member has `boot_id` and last responded at 1000 ms. Returns
    /// whether "b" may have missed writes to `self.key`.
    fn change_ring(&mut self, members: &[&str], boot_id: u64, now: Ms) -> bool {
        let (new, slots) = (placement(members, now), self.store.slot_states(&SlotSet::full()));
        let last_contact = &|_: &NodeId| Some(LastContact { boot_id, at: Ms(1000) });
        let change = RingChange { old: &self.placement, new: &new.ring, slots: &slots, last_contact, now };
        let missed = self.synced_at.change_ring(&change, &OutOfSync::default());
        self.placement = new;
        missed.iter().any(|(member, slots)| *member == id("b") && slots.contains(self.key.slot()))
    }

    fn synced_ms(&self) -> i64 {
        self.synced_at.get(&self.placement, self.key.slot(), Ms(99_000)).as_ms()
    }
}

fn placement(members: &[&str], now: Ms) -> Placement {
    let members = members.iter().map(|name| (id(name), SocketAddr::from(([127, 0, 0, 1], 1)))).collect();
    Placement::without_zones(&id("a"), &members, NonZeroU8::new(2).unwrap(), now)
}

#[test]
fn time_follows_leases_and_stops_while_writes_are_missed() {
    let mut node = Node::new(&["a", "b"]);
    let times = [(false, 1000), (true, 2000), (true, 3000), (false, 4000)].map(|(has_missed, ms)| {
        node.renew(has_missed, Ms(ms));
        node.synced_ms()
    });
    assert_eq!(times, [1000, 1000, 1000, 4000]);
    node.change_ring(&["a", "b", "c"], 1, Ms(5000));
    assert_eq!(node.synced_ms(), 4000, "the new ring has no leases yet");
}

#[test]
fn minority_turns_its_time_back_unless_the_others_have_restarted() {
    for (boot_id, expected) in [(1, 1000), (2, 9000)] {
        let mut node = Node::new(&["a", "b", "c"]);
        node.change_ring(&["a", "b"], 1, Ms(2000));
        node.change_ring(&["a"], 1, Ms(2100));
        node.renew(false, Ms(2200));
        node.change_ring(&["a", "b", "c"], boot_id, Ms(9000));
        node.renew(true, Ms(9500));
        assert_eq!(node.synced_ms(), expected, "boot ID {boot_id}");
    }
}

#[test]
fn majority_ignores_only_the_writes_that_it_missed_during_the_partition() {
    let mut node = Node::new(&["a", "b", "c"]);
    node.change_ring(&["a", "c"], 1, Ms(2000));
    node.change_ring(&["a", "b", "c"], 1, Ms(9000));
    let times = [(true, 9500), (false, 9700), (true, 9900)].map(|(has_missed, ms)| {
        node.renew(has_missed, Ms(ms));
        node.synced_ms()
    });
    assert_eq!(times, [9500, 9700, 9700]);
}

#[test]
fn returning_member_has_missed_writes_only_in_slots_that_changed() {
    for is_written in [false, true] {
        let mut node = Node::new(&["a", "b"]);
        node.change_ring(&["a"], 1, Ms(2000));
        if is_written {
            node.write(Ms(3000));
        }
        assert_eq!(node.change_ring(&["a", "b"], 1, Ms(9000)), is_written);
    }
}
