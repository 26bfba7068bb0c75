use std::num::NonZeroU8;

use proptest::prelude::*;

use super::*;
use crate::Slot;
use crate::UptimeMs;
use crate::UptimeMs as Ms;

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

/// A state that has granted a lease to process 1 of "b" and nothing out of sync, at `now`.
fn settled(ring: &Ring, now: UptimeMs) -> SyncState {
    let mut state = SyncState::default();
    state.grant(&id("b"), (1, 0), ring.fingerprint(), ring, now).unwrap();
    let all = state.out_of_sync.begin(&id("b"));
    state.out_of_sync.acknowledge(&id("b"), &all);
    assert!(state.out_of_sync.is_empty());
    state
}

#[test]
fn a_new_process_lacks_everything_it_owns() {
    let ring = ring(&["a", "b", "c"]);
    let mut state = settled(&ring, Ms(0));
    let again = state.grant(&id("b"), (1, 0), ring.fingerprint(), &ring, Ms(10)).unwrap();
    assert!(again.is_empty());
    let restarted = state.grant(&id("b"), (2, 0), ring.fingerprint(), &ring, Ms(20)).unwrap();
    assert_eq!(restarted, owned(&ring, "b"));
}

#[test]
fn a_slot_stays_out_of_sync_until_the_member_has_what_was_marked_last() {
    let (ring, b) = (ring(&["a", "b"]), id("b"));
    let mut state = settled(&ring, Ms(0));
    state.out_of_sync.mark(slot(7), &b);
    let first = state.out_of_sync.begin(&b);
    state.out_of_sync.mark(slot(7), &b);
    state.out_of_sync.acknowledge(&b, &first);
    assert!(state.out_of_sync.of(&b).contains(slot(7)), "marked again while it was pushed");
    assert_eq!(state.out_of_sync.begin(&b), first);
    let third = state.out_of_sync.begin(&b);
    state.out_of_sync.acknowledge(&b, &third);
    assert!(state.out_of_sync.is_empty());
    assert!(state.out_of_sync.begin(&b).is_empty());
    assert!(state.out_of_sync.is_empty());
}

#[test]
fn nobody_has_a_lease_under_two_rings() {
    let (old, new) = (ring(&["a", "b", "c"]), ring(&["a", "b", "c", "d"]));
    let mut state = settled(&old, Ms(1000));
    state.out_of_sync.change_ring(&id("a"), &old, &new);
    let at = |state: &mut SyncState, name: &str, ring: &Ring, now| {
        state.grant(&id(name), (1, 0), ring.fingerprint(), &new, now).is_some()
    };
    assert!(!at(&mut state, "b", &old, Ms(1100)), "it goes by the old table");
    assert!(!at(&mut state, "d", &new, Ms(1100)), "b may still go by the old table");
    assert!(!at(&mut state, "b", &ring(&["a", "b"]), Ms(1100)), "it has a third ring");
    assert!(!at(&mut state, "d", &new, Ms(1100)), "b may still acknowledge by its lease");
    assert!(state.leases.is_bound_elsewhere(new.fingerprint(), Ms(1600)));
    assert!(at(&mut state, "d", &new, Ms(1601)), "what b was told has run out");
    let mut state = settled(&old, Ms(1000));
    state.out_of_sync.change_ring(&id("a"), &old, &new);
    state.grant(&id("c"), (1, 0), old.fingerprint(), &old, Ms(1050)).unwrap();
    assert!(!at(&mut state, "b", &new, Ms(1100)), "c may still go by the old table");
    assert!(at(&mut state, "c", &new, Ms(1100)), "b has asked under the new one, and forgot the old");
    assert!(at(&mut state, "b", &new, Ms(1100)));
}

#[test]
fn a_late_frame_on_a_former_connection_clears_no_newer_lease() {
    let (ring, former) = (ring(&["a", "b", "c"]), ring(&["a", "b"]));
    let mut state = SyncState::default();
    let b = id("b");
    let mut ask = |asked, theirs: &Ring, now| {
        let granted = state.grant(&b, asked, theirs.fingerprint(), &ring, now).is_some();
        (granted, state.leases.end_of(&b))
    };
    let end = Ms(5000) + Leases::LEASE_MS + 1;
    assert_eq!(ask((1, 20), &ring, Ms(5000)), (true, end));
    assert_eq!(ask((1, 19), &former, Ms(5001)), (false, end), "asked before, under the former table");
    assert_eq!(ask((1, 19), &ring, Ms(5002)), (false, end), "what it asked since may have been answered");
    assert_eq!(ask((2, 3), &ring, Ms(5003)), (true, end + 3), "the next process, by a clock of its own");
    assert_eq!(ask((1, 21), &former, Ms(5004)), (false, end + 3), "asked by the process before");
    assert_eq!(ask((2, 4), &ring, Ms(5005)), (true, end + 5));
}

#[test]
fn a_process_that_outlives_its_replacement_gets_leases_again_and_all_it_missed() {
    let ring = ring(&["a", "b"]);
    let (mut state, b) = (SyncState::default(), id("b"));
    let mut ask = |asked, now| state.grant(&b, asked, ring.fingerprint(), &ring, now);
    assert!(ask((1, 20), Ms(5000)).is_some());
    assert!(ask((2, 3), Ms(7000)).is_some(), "another one of that name");
    assert_eq!(ask((1, 2020), Ms(7100)), None, "the other one may still answer");
    let dirty = ask((1, 2620), Ms(7601)).expect("the other one has stopped");
    assert_eq!(dirty.len(), usize::from(Slot::COUNT));
}

#[test]
fn a_write_that_was_missed_waits_for_the_last_lease_of_this_process_or_the_one_before() {
    let ring = ring(&["a", "b"]);
    let mut state = SyncState::default();
    assert_eq!(state.leases.end_of(&id("b")), Ms(Leases::LEASE_MS + 1));
    state.grant(&id("b"), (1, 0), ring.fingerprint(), &ring, Ms(5000)).unwrap();
    assert_eq!(state.leases.end_of(&id("b")), Ms(5000 + Leases::LEASE_MS + 1));
}

#[test]
fn a_leaver_tells_what_members_lack_that_it_cannot_reach() {
    let here: SlotSet = Slot::new(7).into_iter().collect();
    let mut state = SyncState::default();
    state.out_of_sync.mark_all(&here, &id("b"));
    let to_b = vec![(id("b"), here.clone())];
    assert_eq!(state.out_of_sync.besides(&id("c"), &here, |_| false), []);
    assert_eq!(state.out_of_sync.besides(&id("c"), &here, |_| true), to_b);
    assert_eq!(state.out_of_sync.besides(&id("b"), &here, |_| true), []);
}

proptest! {
    /// Whoever leaves or joins: each owner of a slot that did not own it before is told so by every former owner.
    #[test]
    fn the_slots_of_every_new_owner_are_out_of_sync(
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

    /// However often the table changes before anything is paid, nobody that once owned a slot forgets whom it owes it.
    #[test]
    fn a_holder_marks_its_slots_for_the_owners_of_today_whatever_rings_lie_between(
        memberships in prop::collection::vec(prop::collection::btree_set(0..7_u8, 1..6), 2..5),
    ) {
        let name = |number: &u8| id(&format!("n{number}"));
        let build = |numbers: &std::collections::BTreeSet<u8>| {
            Ring::build(numbers.iter().map(name), NonZeroU8::new(2).unwrap())
        };
        let tables: Vec<Ring> = memberships.iter().map(build).collect();
        let (first, last) = (&tables[0], &tables[tables.len() - 1]);
        for me in memberships[0].iter().map(name) {
            let mut state = SyncState::default();
            tables.windows(2).for_each(|two| state.out_of_sync.change_ring(&me, &two[0], &two[1]));
            for slot in Slot::all().filter(|slot| first.owns(&me, *slot)) {
                for owner in last.owners(slot).filter(|owner| **owner != me) {
                    let had_it = tables.iter().all(|table| table.owns(&me, slot) && table.owns(owner, slot));
                    prop_assert_eq!(state.out_of_sync.of(owner).contains(slot), !had_it, "{} {}", owner, slot);
                }
            }
        }
    }
}
