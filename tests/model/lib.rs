//! A small exhaustive model of leases, pauses, ring changes and conditional writes: three nodes, one slot, one key. A write may be
//! tried again, and an owner may still do an earlier try.
//!
//! `rules.rs` has the rules, `world.rs` the state and what a node may conclude from it, `events.rs` the possible events,
//! `protocol.rs` the actions of a node, `tick.rs` the effects of time, `search.rs` the search. Invariant: no schedule grants two
//! creates, and no read that claims to be current hides an acknowledged write. The ignored tests visit millions of states: `make
//! model`. It is a crate of its own, because it has to be optimised much more than the others.

#![cfg(test)]

mod events;
mod protocol;
mod rules;
mod search;
mod tick;
mod world;

use crate::rules::{Event, Fault, Model, Rule};
use crate::search::{Found, search};
use crate::world::Kind;

const TWO_CREATES: &[Kind] = &[Kind::Create, Kind::Create];
/// Limit for an exhaustive search; no such search needs as many states.
const ALL: usize = 30_000_000;
/// Limit for a long search that is not exhaustive.
const MOST: usize = 8_000_000;
/// Limit for a search that should take only some seconds.
const SOME: usize = 300_000;

fn model(copies: usize, ops: &[Kind], menu: &[Fault], changes: u8) -> Model {
    Model {
        nodes: 3,
        copies,
        quorum: 0,
        ops: ops.to_vec(),
        menu: menu.to_vec(),
        faults: 1,
        changes,
        skips_bystanders: false,
        without: Vec::new(),
        after: Vec::new(),
    }
}

fn locks(fault: Fault) -> Model {
    model(2, TWO_CREATES, &[fault], 0)
}

fn a_write_and_a_false_death(changes: u8) -> Model {
    model(2, &[Kind::Put], &[Fault::FalseDeath], changes)
}

fn a_write_and_a_refusing_port() -> Model {
    model(2, &[Kind::Put], &[Fault::Refuse], 0)
}

fn one_copy_a_pause_and_a_death() -> Model {
    model(1, &[Kind::Put], &[Fault::Sleep], 1)
}

fn a_write_a_pause_a_death_and_a_return() -> Model {
    model(2, &[Kind::Put], &[Fault::Sleep], 2)
}

fn a_write_a_cut_pair_and_a_leave() -> Model {
    model(2, &[Kind::Put], &[Fault::CutPair, Fault::Leave], 1)
}

fn four_nodes_two_pauses_and_a_death() -> Model {
    Model { nodes: 4, faults: 2, ..model(2, &[Kind::Put], &[Fault::Sleep], 1) }
}

fn two_creates_and_a_partition(quorum: u32) -> Model {
    Model { quorum, ..model(2, TWO_CREATES, &[Fault::Partition], 1) }
}

fn shown(found: &Found) -> String {
    let Some((what, path)) = &found.violation else { return format!("{} states", found.states) };
    let events: Vec<String> = path.iter().map(|event| format!("  {event:?}")).collect();
    format!("{what}, after\n{}", events.join("\n"))
}

/// Demands that an exhaustive search finds no violation.
fn demand_safe(models: impl IntoIterator<Item = Model>) {
    for model in models {
        let found = search(&model, ALL);
        assert!(found.violation.is_none() && found.is_exhaustive, "{model:?}: {}", shown(&found));
        println!("{:?} after {:?}: {}", model.ops, model.menu, shown(&found));
    }
}

/// Demands that the shortest schedules have no violation.
fn demand_safe_so_far(models: impl IntoIterator<Item = Model>, states: usize) {
    for model in models {
        let found = search(&model, states);
        assert!(found.violation.is_none(), "{model:?}: {}", shown(&found));
        println!("{:?} after {:?}: {} (not all)", model.ops, model.menu, shown(&found));
    }
}

/// Demands that the rule is needed: without it, a schedule breaks the invariant.
fn demand_violation(mut model: Model, rule: Rule) {
    model.without.push(rule);
    let found = search(&model, ALL);
    assert!(found.violation.is_some(), "without {rule:?}: nothing in {}", shown(&found));
    println!("without {rule:?}, {} states: {}", found.states, shown(&found));
}

#[test]
fn with_all_rules_no_schedule_grants_a_lock_twice_or_hides_a_write() {
    let faults = [Fault::Sleep, Fault::CutPair, Fault::Isolate, Fault::CutPort, Fault::Refuse, Fault::Kill];
    demand_safe(faults.map(|fault| model(2, &[Kind::Put], &[fault], 0)));
    demand_safe([one_copy_a_pause_and_a_death(), model(2, &[Kind::Put], &[Fault::Kill], 1)]);
    demand_safe(faults.map(locks));
    // The ignored tests search these models further.
    let parting = [Fault::Isolate, Fault::CutPort, Fault::Sleep, Fault::FalseDeath];
    demand_safe_so_far(parting.map(|fault| model(2, TWO_CREATES, &[fault], 1)), SOME);
    demand_safe_so_far(
        [
            a_write_and_a_false_death(1),
            a_write_a_pause_a_death_and_a_return(),
            a_write_a_cut_pair_and_a_leave(),
        ],
        SOME,
    );
}

#[test]
#[ignore = "visits 40 million states, which are not all"]
fn with_all_rules_no_ring_change_grants_a_lock_twice() {
    let faults = [Fault::Isolate, Fault::CutPort, Fault::Sleep, Fault::FalseDeath];
    demand_safe([Fault::CutPair, Fault::Refuse, Fault::Kill].map(|fault| model(2, TWO_CREATES, &[fault], 1)));
    demand_safe_so_far(faults.map(|fault| model(2, TWO_CREATES, &[fault], 1)), MOST);
}

#[test]
#[ignore = "visits 40 million states, which are not all"]
fn with_all_rules_two_ring_changes_hide_no_write() {
    let more = [four_nodes_two_pauses_and_a_death(), model(2, TWO_CREATES, &[Fault::Sleep], 2)];
    demand_safe([a_write_and_a_false_death(1)]);
    let models = [
        a_write_and_a_false_death(2),
        a_write_a_pause_a_death_and_a_return(),
        a_write_a_cut_pair_and_a_leave(),
    ];
    demand_safe_so_far(models.into_iter().chain(more), MOST);
}

#[test]
#[ignore = "visits 14 million states, which are not all"]
fn a_failover_that_leaves_out_bystanders_hides_no_write() {
    // If a node that is cut off is declared dead, that is a split, in which both sides serve.
    let cut = [Fault::Isolate, Fault::CutPort].map(|fault| model(2, &[Kind::Put], &[fault], 0));
    let faults = [Fault::Sleep, Fault::CutPair, Fault::Kill, Fault::FalseDeath];
    let more = [
        one_copy_a_pause_and_a_death(),
        a_write_a_cut_pair_and_a_leave(),
        four_nodes_two_pauses_and_a_death(),
    ];
    let models = faults.map(|fault| model(2, &[Kind::Put], &[fault], 1)).into_iter().chain(cut).chain(more);
    demand_safe_so_far(models.map(|model| Model { skips_bystanders: true, ..model }), MOST / 4);
}

#[test]
#[ignore = "visits 12 million states, which are not all"]
fn a_write_that_is_acknowledged_by_the_leases_of_a_former_ring_stays_visible() {
    let stored = [Event::Send { op: 0, coordinator: 0 }, Event::Serve { op: 0 }];
    // The node that leaves never exits here. If it did, and the other owner were declared dead, no former owner would be left to hold
    // the new ones back: `docs/consistency.md` names that exception.
    for node in 0..3 {
        let after = [stored, [Event::Leave { node }, Event::Learn { node: 0, of: node }]].concat();
        let models = [Kind::Create, Kind::Put].map(|kind| model(2, &[kind], &[Fault::FalseDeath], 2));
        demand_safe_so_far(models.map(|model| Model { after: after.clone(), ..model }), MOST / 4);
    }
}

#[test]
fn relying_on_what_was_heard_before_a_sleep_hides_a_write() {
    demand_violation(four_nodes_two_pauses_and_a_death(), Rule::Wake);
}

#[test]
fn acting_in_a_failover_on_old_answers_hides_a_write() {
    demand_violation(one_copy_a_pause_and_a_death(), Rule::HearFirst);
}

#[test]
fn acting_in_a_failover_beside_a_lease_under_a_former_ring_hides_a_write() {
    demand_violation(a_write_and_a_false_death(1), Rule::OldLeases);
}

#[test]
fn leases_under_two_rings_hide_a_write() {
    demand_violation(a_write_and_a_false_death(1), Rule::OneTable);
}

#[test]
fn a_copy_from_another_ring_not_passed_on_hides_a_write() {
    demand_violation(a_write_and_a_false_death(1), Rule::ForeignCopies);
}

#[test]
fn a_copy_taken_while_bound_elsewhere_hides_a_write() {
    demand_violation(a_write_a_pause_a_death_and_a_return(), Rule::BoundCopies);
}

#[test]
fn a_refusing_node_taken_for_gone_hides_a_write() {
    demand_violation(a_write_and_a_refusing_port(), Rule::RefusedIsNotGone);
}

#[test]
fn not_waiting_for_a_lease_hides_a_write() {
    demand_violation(a_write_and_a_refusing_port(), Rule::WaitForLease);
}

#[test]
#[ignore = "visits 5 million states"]
fn marks_that_stay_with_one_that_leaves_hide_a_write() {
    demand_violation(a_write_a_cut_pair_and_a_leave(), Rule::MarksTravel);
}

#[test]
fn granting_a_create_that_an_owner_lacks_hides_it() {
    demand_violation(model(2, TWO_CREATES, &[Fault::Isolate], 1), Rule::AllHold);
}

#[test]
fn without_a_quorum_both_sides_of_a_partition_grant_a_lock() {
    let found = search(&two_creates_and_a_partition(0), ALL);
    assert!(
        found.violation.as_ref().is_some_and(|(what, _)| what == "two creates granted"),
        "{}",
        shown(&found)
    );
}

#[test]
#[ignore = "visits 8 million states, which are not all"]
fn with_a_quorum_no_lock_changes_hands_in_a_partition() {
    demand_safe_so_far([two_creates_and_a_partition(2)], MOST);
}

#[test]
#[ignore = "visits 2 million states"]
fn a_create_that_goes_to_a_second_primary_is_superseded_after_a_partition() {
    demand_violation(two_creates_and_a_partition(2), Rule::OnePrimary);
}
