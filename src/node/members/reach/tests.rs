use proptest::prelude::*;

use super::*;
use crate::model::UptimeMs as Ms;

const MS: Duration = Duration::from_millis(1);

fn id(number: usize) -> NodeId {
    NodeId::parse(&format!("n{number}")).unwrap()
}

/// What members report of which one cannot reach the other.
fn reports(faults: &[(usize, usize)]) -> Vec<(NodeId, [Unreached; 1])> {
    let accused = |number| Unreached { member: id(number).hash64(), is_accused: true };
    faults.iter().map(|(one, other)| (id(*one), [accused(*other)])).collect()
}

fn apart(members: usize, faults: &[(usize, usize)]) -> Vec<NodeId> {
    let reports = reports(faults);
    let faults = super::faults(reports.iter().map(|(member, unreached)| (member.hash64(), &unreached[..])));
    named(members, &set_apart(&hashes(members), &faults))
}

fn hashes(members: usize) -> BTreeSet<u64> {
    (1..=members).map(|number| id(number).hash64()).collect()
}

fn named(members: usize, hashes: &BTreeSet<u64>) -> Vec<NodeId> {
    (1..=members).map(id).filter(|member| hashes.contains(&member.hash64())).collect()
}

#[test]
fn who_has_a_fault_with_most_of_the_others_is_set_apart_and_a_pair_is_not() {
    assert_eq!(apart(3, &[(1, 2)]), []);
    assert_eq!(apart(3, &[(1, 2), (1, 3)]), [id(1)]);
    assert_eq!(apart(5, &[(5, 2), (5, 3), (5, 4)]), [id(5)], "it reaches one");
    assert_eq!(apart(5, &[(5, 3), (5, 4)]), [], "it reaches half");
    assert_eq!(apart(2, &[(1, 2)]), [], "whose word would count?");
    assert_eq!(apart(4, &[(1, 3), (1, 4), (2, 3), (2, 4)]), [], "halves are a split");
}

proptest! {
    #[test]
    fn never_are_half_of_the_members_set_apart_nor_anybody_by_one_word(
        members in 1_usize..9,
        faults in prop::collection::vec((1_usize..9, 1_usize..9), 0..40),
    ) {
        let apart = apart(members, &faults);
        prop_assert!(2 * apart.len() < members.max(1));
        for member in apart {
            let with: BTreeSet<_> = faults
                .iter()
                .flat_map(|(a, b)| [(id(*a), id(*b)), (id(*b), id(*a))])
                .filter(|(one, other)| *one == member && *other != member)
                .collect();
            prop_assert!(with.len() >= 2);
        }
    }
}

#[test]
fn a_member_is_accused_after_a_while_and_cleared_later_each_time() {
    let mut path = Path::default();
    assert!(!path.look(1, 899 * MS, true, Ms(0)));
    assert!(path.look(1, 900 * MS, true, Ms(1)));
    assert!(!path.look(1, 10 * MS, true, Ms(1000)) && path.is_accused);
    assert!(!path.look(1, 10 * MS, true, Ms(5999)));
    assert!(path.look(1, 10 * MS, true, Ms(6000)) && !path.is_accused);
    assert!(path.look(1, 1000 * MS, true, Ms(9000)));
    assert!(
        !path.look(1, 10 * MS, true, Ms(10_000)) && !path.look(1, 500 * MS, true, Ms(15_000)),
        "it was lost again"
    );
    assert!(!path.look(1, 10 * MS, true, Ms(16_000)) && !path.look(1, 10 * MS, true, Ms(25_999)));
    assert!(path.look(1, 10 * MS, true, Ms(26_000)));
    assert!(!path.look(1, 10 * MS, true, Ms(3_700_000)) && path.accusations == 0, "that was an hour ago");
}

#[test]
fn a_suspect_is_left_to_gossip() {
    let mut path = Path::default();
    assert!(!path.look(1, 9000 * MS, false, Ms(0)) && !path.is_accused);
    assert!(path.look(1, 9100 * MS, true, Ms(100)), "it was not declared dead");
}

#[test]
fn a_new_process_starts_with_a_clean_record() {
    let mut path = Path::default();
    path.look(1, 1000 * MS, true, Ms(0));
    path.look(2, Duration::ZERO, true, Ms(10));
    assert!(!path.is_accused && path.accusations == 0);
}

#[test]
fn a_side_that_cannot_call_the_other_goes_on_without_it_and_a_relay_keeps_one_ring() {
    let far = |me, members: usize, faults: &[(usize, usize)]| -> Vec<NodeId> {
        let reports = reports(faults);
        let faults =
            super::faults(reports.iter().map(|(member, unreached)| (member.hash64(), &unreached[..])));
        named(members, &cut_off(id(me).hash64(), &hashes(members), &faults))
    };
    let halves = [(1, 3), (1, 4), (2, 3), (2, 4)];
    assert_eq!([far(1, 4, &halves), far(2, 4, &halves)], [[id(3), id(4)], [id(3), id(4)]]);
    assert_eq!([far(3, 4, &halves), far(4, 4, &halves)], [[id(1), id(2)], [id(1), id(2)]]);
    // 1 calls 2, which calls 3, which calls 4.
    let chain = [(1, 3), (1, 4), (2, 4)];
    assert!([1, 2, 3, 4].iter().all(|me| far(*me, 4, &chain).is_empty()), "one ring for all");
    assert_eq!(far(1, 2, &[(1, 2)]), [id(2)]);
}

#[test]
fn a_detour_leads_through_a_member_that_says_it_reaches_the_other() {
    let reach = Health::default();
    let cut = |number| Unreached { member: id(number).hash64(), is_accused: false };
    reach.hear(&id(3), &[cut(2)], Ms(0));
    reach.hear(&id(4), &[], Ms(0));
    let (id3, id4, id5) = (id(3), id(4), id(5));
    let reached = [&id3, &id4, &id5];
    assert_eq!(reach.relay(&id(2), &reached, Ms(0)), Some(id(4)));
    assert_eq!(reach.relay(&id(2), &reached, Ms(1001)), None, "that was a while ago");
    assert_eq!(reach.relay(&id(2), &[&id5], Ms(0)), None, "it has said nothing");
}
