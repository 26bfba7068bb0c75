use std::num::NonZeroU8;

use proptest::prelude::*;

use super::*;
use crate::types::{Slot, UptimeMs, UptimeMs as Ms};

fn id(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn ring(names: &[&str]) -> Ring {
    Ring::build(names.iter().map(|name| id(name)), NonZeroU8::new(2).unwrap())
}

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn owned(ring: &Ring, name: &str) -> SlotSet {
    Slot::all().filter(|slot| ring.owns(&id(name), *slot)).collect()
}

/// Returns a state in which node "b" (boot ID 1) is missing no writes and holds a lease granted at `now`.
fn in_sync(ring: &Ring, now: UptimeMs) -> SyncState {
    let mut state = SyncState::default();
    state.grant(&id("b"), (1, 0), ring.fingerprint(), ring, now, now).unwrap();
    let all = state.out_of_sync.start_push(&id("b"));
    state.out_of_sync.acknowledge(&id("b"), &all);
    assert!(state.out_of_sync.is_empty());
    state
}

#[test]
fn new_process_is_out_of_sync_in_all_its_slots() {
    let ring = ring(&["a", "b", "c"]);
    let mut state = in_sync(&ring, Ms(0));
    let again = state.grant(&id("b"), (1, 0), ring.fingerprint(), &ring, Ms(10), Ms(10)).unwrap();
    assert!(again.is_empty());
    let restarted = state.grant(&id("b"), (2, 0), ring.fingerprint(), &ring, Ms(20), Ms(20)).unwrap();
    assert_eq!(restarted, owned(&ring, "b"));
}

#[test]
fn slot_marked_during_push_stays_out_of_sync() {
    let (ring, b) = (ring(&["a", "b"]), id("b"));
    let mut state = in_sync(&ring, Ms(0));
    state.out_of_sync.mark(slot(7), &b);
    let first = state.out_of_sync.start_push(&b);
    state.out_of_sync.mark(slot(7), &b);
    state.out_of_sync.acknowledge(&b, &first);
    assert!(state.out_of_sync.of(&b).contains(slot(7)), "the slot was marked again during the push");
    assert_eq!(state.out_of_sync.start_push(&b), first);
    let third = state.out_of_sync.start_push(&b);
    state.out_of_sync.acknowledge(&b, &third);
    assert!(state.out_of_sync.is_empty());
    assert!(state.out_of_sync.start_push(&b).is_empty());
    assert!(state.out_of_sync.is_empty());
}

#[test]
fn slot_is_orphaned_until_an_owner_that_stays_has_acknowledged_it() {
    let (first, second, third) = (ring(&["a", "b"]), ring(&["a", "c"]), ring(&["c", "d"]));
    for is_acknowledged in [false, true] {
        let mut marks = OutOfSync::default();
        marks.change_ring(&id("a"), &first, &second);
        assert!(marks.orphaned().is_empty());
        if is_acknowledged {
            let slots = marks.start_push(&id("c"));
            marks.acknowledge(&id("c"), &slots);
        }
        marks.change_ring(&id("a"), &second, &third);
        assert_eq!(marks.orphaned().is_empty(), is_acknowledged);
    }
}

#[test]
fn leases_are_never_active_under_two_rings() {
    let (old, new) = (ring(&["a", "b", "c"]), ring(&["a", "b", "c", "d"]));
    let mut state = in_sync(&old, Ms(1000));
    state.out_of_sync.change_ring(&id("a"), &old, &new);
    let at = |state: &mut SyncState, name: &str, ring: &Ring, now| {
        state.grant(&id(name), (1, 0), ring.fingerprint(), &new, now, now).is_some()
    };
    assert!(!at(&mut state, "b", &old, Ms(1100)), "b uses the old ring");
    assert!(!at(&mut state, "d", &new, Ms(1100)), "b may still use the old ring");
    assert!(!at(&mut state, "b", &ring(&["a", "b"]), Ms(1100)), "b uses a third ring");
    assert!(!at(&mut state, "d", &new, Ms(1100)), "b may still acknowledge writes under its lease");
    assert!(state.leases.has_conflicting_lease(new.fingerprint(), Ms(1600)));
    assert!(at(&mut state, "d", &new, Ms(1601)), "b's lease has expired");
    let mut state = in_sync(&old, Ms(1000));
    state.out_of_sync.change_ring(&id("a"), &old, &new);
    state.grant(&id("c"), (1, 0), old.fingerprint(), &old, Ms(1050), Ms(1050)).unwrap();
    assert!(!at(&mut state, "b", &new, Ms(1100)), "c may still use the old ring");
    assert!(at(&mut state, "c", &new, Ms(1100)), "b has switched to the new ring");
    assert!(at(&mut state, "b", &new, Ms(1100)));
}

#[test]
fn stale_request_does_not_clear_newer_lease() {
    let (ring, former) = (ring(&["a", "b", "c"]), ring(&["a", "b"]));
    let mut state = SyncState::default();
    let b = id("b");
    let mut request = |sent, their_ring: &Ring, now| {
        let granted = state.grant(&b, sent, their_ring.fingerprint(), &ring, now, now).is_some();
        (granted, state.leases.expiry_of(&b))
    };
    let end = Ms(5000) + Leases::LEASE_MS + 1;
    assert_eq!(request((1, 20), &ring, Ms(5000)), (true, end));
    assert_eq!(request((1, 19), &former, Ms(5001)), (false, end), "stale request under the old ring");
    assert_eq!(
        request((1, 19), &ring, Ms(5002)),
        (false, end),
        "stale request; a newer one may have been granted"
    );
    assert_eq!(request((2, 3), &ring, Ms(5003)), (true, end + 3), "a new process has a different clock");
    assert_eq!(request((1, 21), &former, Ms(5004)), (false, end + 3), "request from the previous process");
    assert_eq!(request((2, 4), &ring, Ms(5005)), (true, end + 5));
}

#[test]
fn process_that_outlives_its_replacement_gets_lease_and_full_sync() {
    let ring = ring(&["a", "b"]);
    let (mut state, b) = (SyncState::default(), id("b"));
    let mut request = |sent, now| state.grant(&b, sent, ring.fingerprint(), &ring, now, now);
    assert!(request((1, 20), Ms(5000)).is_some());
    assert!(request((2, 3), Ms(7000)).is_some(), "second process with the same node ID");
    assert_eq!(request((1, 2020), Ms(7100)), None, "the second process may still serve reads");
    let dirty = request((1, 2620), Ms(7601)).expect("the second process's lease should have expired");
    assert_eq!(dirty.len(), usize::from(Slot::COUNT));
}

#[test]
fn lease_expiry_covers_grants_by_previous_process() {
    let ring = ring(&["a", "b"]);
    let mut state = SyncState::default();
    assert_eq!(state.leases.expiry_of(&id("b")), Ms(Leases::LEASE_MS + 1));
    state.grant(&id("b"), (1, 0), ring.fingerprint(), &ring, Ms(5000), Ms(5000)).unwrap();
    assert_eq!(state.leases.expiry_of(&id("b")), Ms(5000 + Leases::LEASE_MS + 1));
}

#[test]
fn queued_request_does_not_extend_its_lease() {
    let (ring, mut state) = (ring(&["a", "b"]), SyncState::default());
    state.grant(&id("b"), (1, 0), ring.fingerprint(), &ring, Ms(5000), Ms(5200)).unwrap();
    assert_eq!(state.leases.expiry_of(&id("b")), Ms(5000 + Leases::LEASE_MS + 1));
}

#[test]
fn leaving_node_reports_marks_of_unreachable_members() {
    let here: SlotSet = Slot::new(7).into_iter().collect();
    let mut state = SyncState::default();
    state.out_of_sync.mark_all(&here, &id("b"));
    let to_b = vec![(id("b"), here.clone())];
    assert_eq!(state.out_of_sync.of_others(&id("c"), &here, |_| false), []);
    assert_eq!(state.out_of_sync.of_others(&id("c"), &here, |_| true), to_b);
    assert_eq!(state.out_of_sync.of_others(&id("b"), &here, |_| true), []);
}

proptest! {
    /// After a ring change, a slot's old owner A records that each current owner B may be missing writes,
    /// unless A and B both owned the slot before and after the change.
    #[test]
    fn ring_change_marks_slots_for_every_new_owner(
        before in prop::collection::btree_set(0..8_u8, 1..6),
        after in prop::collection::btree_set(0..8_u8, 1..6),
    ) {
        let name = |number: &u8| format!("n{number}");
        let build = |numbers: &std::collections::BTreeSet<u8>| {
            Ring::build(numbers.iter().map(|number| id(&name(number))), NonZeroU8::new(2).unwrap())
        };
        let (old, new) = (build(&before), build(&after));
        for me in before.iter().map(|number| id(&name(number))) {
            let mut state = SyncState::default();
            state.out_of_sync.change_ring(&me, &old, &new);
            for slot in Slot::all().filter(|slot| old.owns(&me, *slot)) {
                for owner in new.owners(slot).filter(|owner| **owner != me) {
                    let had_it = old.owns(owner, slot) && new.owns(&me, slot);
                    prop_assert_eq!(state.out_of_sync.of(owner).contains(slot), !had_it);
                }
            }
        }
    }

    /// Changes the ring several times without copying any data. A slot's original owner A then records that
    /// each final owner B may be missing writes, unless A and B both owned the slot in every ring.
    #[test]
    fn marks_follow_current_owners_across_ring_changes(
        memberships in prop::collection::vec(prop::collection::btree_set(0..7_u8, 1..6), 2..5),
    ) {
        let name = |number: &u8| id(&format!("n{number}"));
        let build = |numbers: &std::collections::BTreeSet<u8>| {
            Ring::build(numbers.iter().map(name), NonZeroU8::new(2).unwrap())
        };
        let rings: Vec<Ring> = memberships.iter().map(build).collect();
        let (first, last) = (&rings[0], &rings[rings.len() - 1]);
        for me in memberships[0].iter().map(name) {
            let mut state = SyncState::default();
            rings.windows(2).for_each(|two| state.out_of_sync.change_ring(&me, &two[0], &two[1]));
            for slot in Slot::all().filter(|slot| first.owns(&me, *slot)) {
                for owner in last.owners(slot).filter(|owner| **owner != me) {
                    let had_it = rings.iter().all(|ring| ring.owns(&me, slot) && ring.owns(owner, slot));
                    prop_assert_eq!(state.out_of_sync.of(owner).contains(slot), !had_it, "{} {}", owner, slot);
                }
            }
        }
    }
}
