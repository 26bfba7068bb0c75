use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

fn nodes(count: usize) -> Vec<NodeId> {
    (1..=count)
        .map(|number| NodeId::parse(&format!("node{number}")).unwrap())
        .collect()
}

fn ring(members: &[NodeId], copies: u8) -> Ring {
    Ring::build(members.iter().cloned(), NonZeroU8::new(copies).unwrap())
}

/// Builds a ring with the given number of nodes in each zone. `salt` varies their names.
fn zoned(sizes: &[usize], copies: u8, salt: u32) -> Ring {
    let zones = sizes
        .iter()
        .enumerate()
        .flat_map(|(zone, size)| vec![zone; *size])
        .enumerate();
    let members =
        zones.map(|(node, zone)| (NodeId::parse(&format!("{salt}-{node}")).unwrap(), zone));
    Ring::with_zones(&members.collect(), NonZeroU8::new(copies).unwrap())
}

/// Returns the number of slots of the fullest node, divided by the mean.
fn imbalance(ring: &Ring) -> f64 {
    let most = ring
        .slots_by_member()
        .values()
        .map(SlotSet::len)
        .max()
        .unwrap();
    (most * ring.members().len()) as f64 / ring.owners.len() as f64
}

/// Counts the replicas of slots that have to be copied to a new owner.
fn moved(before: &Ring, after: &Ring) -> usize {
    Slot::all()
        .map(|slot| {
            after
                .owners(slot)
                .filter(|owner| !before.owns(owner, slot))
                .count()
        })
        .sum()
}

#[test]
fn empty_ring_has_no_owners() {
    let ring = ring(&[], 2);
    let slot = Slot::of(b"foo");
    assert_eq!(ring.owners(slot).len(), 0);
    assert_eq!(ring.primary(slot), None);
}

#[test]
fn a_single_member_owns_every_slot_once() {
    let members = nodes(1);
    let ring = ring(&members, 3);
    assert!(Slot::all().all(|slot| ring.owners(slot).eq(&members)));
    assert_eq!(ring.primary_slot_count(&members[0]), 16384);
}

#[test]
fn every_slot_has_distinct_owners() {
    for (count, copies) in [(2, 2), (3, 3), (5, 5), (8, 8), (9, 8), (4, 8), (30, 3)] {
        let ring = ring(&nodes(count), copies);
        for slot in Slot::all() {
            let owners: BTreeSet<_> = ring.owners(slot).collect();
            assert_eq!(
                owners.len(),
                count.min(usize::from(copies)),
                "{count} nodes, {copies} replicas, slot {slot}"
            );
        }
    }
}

#[test]
fn no_node_has_more_than_105_percent_of_the_mean() {
    for (count, copies) in (1..=100).flat_map(|count| [1, 2, 3].map(|copies| (count, copies))) {
        let imbalance = imbalance(&ring(&nodes(count), copies));
        assert!(
            imbalance <= 1.05,
            "{count} nodes, {copies} replicas: {imbalance}"
        );
    }
}

#[test]
fn slots_are_separated_until_a_node_would_exceed_the_bound() {
    let single_zone_slots = |sizes: &[usize]| zoned(sizes, 2, 0).single_zone_slot_count();
    assert_eq!(
        [&[1, 2][..], &[2, 3], &[1, 2, 2]].map(single_zone_slots),
        [0; 3]
    );
    assert_eq!(
        [&[1, 5][..], &[3]].map(single_zone_slots),
        [SLOTS / 2, SLOTS]
    );
}

#[test]
fn only_the_grouping_of_zones_matters() {
    let members = |zones: [&'static str; 3]| BTreeMap::from_iter(nodes(3).into_iter().zip(zones));
    let build = |zones| Ring::with_zones(&members(zones), NonZeroU8::new(2).unwrap());
    let ring = build(["a", "a", "b"]);
    for (zones, is_same) in [(["z", "z", "a"], true), (["a", "b", "b"], false)] {
        assert_eq!(build(zones).fingerprint() == ring.fingerprint(), is_same);
        assert_eq!(ring.is_built_from(&members(zones)), is_same);
    }
}

#[test]
fn membership_change_moves_near_minimum_of_slots() {
    // `bound` limits how many slots may move, as a multiple of the theoretical minimum. With 100
    // nodes, about 1.17 times the minimum is normal, so that case has a higher bound.
    for (count, bound) in [
        (2, 1.10),
        (3, 1.10),
        (5, 1.10),
        (10, 1.10),
        (20, 1.10),
        (50, 1.10),
        (100, 1.25),
    ] {
        let all = nodes(count + 1);
        let (fewer, more) = (ring(&all[..count], 2), ring(&all, 2));
        let unavoidable = more.slots_owned(&all[count]).len();
        let ratio = moved(&fewer, &more) as f64 / unavoidable as f64;
        println!("adding a node to {count}: moved {ratio:.3} times the minimum");
        assert!(ratio <= bound, "{count} nodes: {ratio}");
    }
}

#[test]
fn replica_usually_succeeds_dead_primary() {
    for count in [3, 5, 10, 50, 100] {
        let members = nodes(count);
        let (before, after) = (ring(&members, 2), ring(&members[1..], 2));
        let orphans: Vec<Slot> = Slot::all()
            .filter(|slot| before.primary(*slot) == Some(&members[0]))
            .collect();
        let followed = orphans
            .iter()
            .filter(|slot| before.owners(**slot).nth(1) == after.primary(**slot))
            .count() as f64;
        let share = followed / orphans.len() as f64;
        println!("{count} nodes: {share:.3} of a dead primary's slots go to their replica");
        assert!(share > 0.85, "{count} nodes: {share}");
    }
}

/// If this test fails, the ring algorithm now produces different results. Such a build cannot share
/// a cluster with any release; see `Protocols`.
#[test]
fn the_ring_never_changes_between_releases() {
    let ring = zoned(&[1, 1, 6], 3, 0);
    assert_eq!(ring.fingerprint().to_string(), "e0c875d47cf03bfd");
    let all: Vec<u8> = Slot::all()
        .flat_map(|slot| {
            ring.owners(slot)
                .flat_map(|id| id.as_str().bytes())
                .collect::<Vec<_>>()
        })
        .collect();
    assert_eq!(splitmix::hash(0, &all), 0x705b_a80b_c53a_727c);
}

#[test]
fn fingerprint_identifies_ring_and_round_trips_as_text() {
    let of = |count, copies| ring(&nodes(count), copies).fingerprint();
    assert_ne!(of(3, 2), of(4, 2));
    assert_ne!(of(3, 2), of(3, 1));
    let text = serde_json::to_string(&of(3, 2)).unwrap();
    assert_eq!(text.len(), 18);
    assert_eq!(
        serde_json::from_str::<Fingerprint>(&text).unwrap(),
        of(3, 2)
    );
    assert!("+00000000000000f".parse::<Fingerprint>().is_err());
}

#[test]
#[ignore = "measurement only; run with --release and --nocapture"]
fn print_rebuild_time_for_100_nodes_and_3_replicas() {
    let members = nodes(100);
    let mut times: Vec<_> = (0..21)
        .map(|_| {
            let start = std::time::Instant::now();
            std::hint::black_box(ring(&members, 3));
            start.elapsed()
        })
        .collect();
    times.sort();
    println!(
        "rebuild, 100 nodes, 3 replicas: median {:?}, slowest {:?}",
        times[10], times[20]
    );
}

/// The maximum number of slots whose owners may all be replaced when one member joins or fails.
/// This is an empirical bound for clusters of up to 21 members. Such slots come in runs, and most
/// changes have none.
const LOST_MAX: usize = 64;

/// Counts the slots that keep none of their owners when the ring changes from `before` to `after`.
fn without_an_old_owner(before: &Ring, after: &Ring) -> usize {
    let keeps_one = |slot| before.owners(slot).any(|owner| after.owns(owner, slot));
    Slot::all().filter(|slot| !keeps_one(*slot)).count()
}

#[test]
#[ignore = "measurement only; run with --release and --nocapture"]
fn print_how_many_slots_a_change_leaves_without_an_old_owner() {
    for (count, rounds) in [
        (3, 500),
        (4, 500),
        (5, 500),
        (6, 500),
        (7, 500),
        (8, 500),
        (9, 500),
        (10, 500),
        (12, 300),
        (15, 200),
        (20, 100),
        (30, 50),
        (50, 20),
        (100, 20),
        (200, 10),
    ] {
        for copies in [2, 3] {
            let mut slots = [0; 3];
            for round in 0..rounds {
                let name = |number| NodeId::parse(&format!("cluster{round}-node{number}")).unwrap();
                let all: Vec<NodeId> = (0..=count).map(name).collect();
                let before = ring(&all[..count], copies);
                for (sum, after) in slots
                    .iter_mut()
                    .zip([&all[..], &all[1..count], &all[2..count]])
                {
                    *sum += without_an_old_owner(&before, &ring(after, copies));
                }
            }

            let [join, death, two] = slots;
            println!(
                "{count} nodes, {copies} replicas, {rounds} clusters: {join} slots after a join, {death} after one failure, {two} after two failures"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn even_zones_separate_every_slot_and_stay_balanced(
        zones in 2..=5_usize, size in 1..=20_usize, copies in 2..=3_u8, salt: u32,
    ) {
        let ring = zoned(&vec![size; zones], copies, salt);
        prop_assert!(imbalance(&ring) <= 1.05, "{}", imbalance(&ring));
        for slot in Slot::all() {
            let used = ring.owner_indices(slot).iter().map(|owner| ring.zones[usize::from(*owner)]);
            prop_assert_eq!(BTreeSet::from_iter(used).len(), zones.min(copies.into()));
        }
    }

    #[test]
    fn uneven_zones_give_no_node_more_than_150_percent_of_the_mean(
        sizes in prop::collection::vec(1..=9_usize, 2..=3), salt: u32,
    ) {
        // The bound is rounded up to a whole slot.
        prop_assert!(imbalance(&zoned(&sizes, 2, salt)) < 1.501);
    }

    #[test]
    fn primaries_of_ten_nodes_form_at_most_2000_ranges(salt: u32) {
        let ring = zoned(&[10], 1, salt);
        prop_assert!(ring.owners.chunk_by(PartialEq::eq).count() <= 2000);
    }

    #[test]
    fn ring_is_independent_of_member_order(
        (members, shuffled) in
            (1..=40_usize).prop_flat_map(|count| (Just(nodes(count)), Just(nodes(count)).prop_shuffle())),
        copies in 1..=8_u8,
        again in any::<prop::sample::Index>(),
    ) {
        let twice = [shuffled.clone(), vec![again.get(&shuffled).clone()]].concat();
        let (one, other) = (ring(&members, copies), ring(&twice, copies));
        prop_assert_eq!(one.fingerprint(), other.fingerprint());
        prop_assert!(Slot::all().all(|slot| one.owners(slot).eq(other.owners(slot))));
    }

    /// Checks that nearly every slot keeps at least one of its owners when a member joins or fails.
    /// A few slots may get entirely new owners, because the limit on slots per node changes too.
    ///
    /// Such a slot is still safe, because its replicas serve it until the new owners have copied
    /// it.
    #[test]
    fn single_member_change_keeps_an_owner_for_nearly_every_slot(
        names in prop::collection::btree_set(any::<u32>(), 4..=21),
        copies in 2..=3_u8,
        changed in any::<prop::sample::Index>(),
    ) {
        let more: Vec<NodeId> = names.iter().map(|name| NodeId::parse(&format!("n{name}")).unwrap()).collect();
        let mut fewer = more.clone();
        fewer.remove(changed.index(more.len()));
        let (more, fewer) = (ring(&more, copies), ring(&fewer, copies));
        prop_assert!(without_an_old_owner(&fewer, &more) <= LOST_MAX, "after a join");
        prop_assert!(without_an_old_owner(&more, &fewer) <= LOST_MAX, "after a failure");
    }

    #[test]
    fn majority_replication_always_keeps_an_old_owner(
        names in prop::collection::btree_set(any::<u32>(), 3..=7),
        changed in any::<prop::sample::Index>(),
    ) {
        let more: Vec<NodeId> = names.iter().map(|name| NodeId::parse(&format!("n{name}")).unwrap()).collect();
        let mut fewer = more.clone();
        fewer.remove(changed.index(more.len()));
        // Set the replication factor to more than half the number of nodes, so that each slot's old
        // and new owners must overlap.
        let copies = more.len() as u8 / 2 + 1;
        let (more, fewer) = (ring(&more, copies), ring(&fewer, copies));
        prop_assert_eq!(without_an_old_owner(&fewer, &more) + without_an_old_owner(&more, &fewer), 0);
    }
}
