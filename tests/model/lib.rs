//! A model checker for leases, pauses, ring changes and conditional writes. It models three or four nodes,
//! one slot and one key. Writes may be retried, and an owner may still apply an earlier attempt.
//!
//! The checker tries every order of events and verifies a two-part invariant:
//!
//! - At most one put-if-absent of the key succeeds.
//! - If the protocol treats a read as up to date, that read sees every acknowledged write.
//!
//! `rules.rs` defines the protocol rules, `world.rs` the state and its predicates, `events.rs` the enabled
//! events, `protocol.rs` the node actions, `tick.rs` the passage of time, and `search.rs` the state search.
//! `forgetting.rs` and `commits.rs` are separate, smaller models: of eviction and dropped tombstones, and of a
//! commit of two keys.
//!
//! The `#[ignore]` tests visit millions of states; run them with `make model`. The model is a separate crate
//! because it needs a much higher optimization level than the other crates.

#![cfg(test)]

mod commits;
mod events;
mod forgetting;
mod protocol;
mod rules;
mod search;
mod tick;
mod world;

use crate::rules::{Event, Fault, Model, Rule};
use crate::search::{SearchResult, search};
use crate::world::Kind;

const TWO_CREATES: &[Kind] = &[Kind::Create, Kind::Create];
/// The state limit for a search that must visit every state. It is only a safety net, and is never reached.
const EXHAUSTIVE_LIMIT: usize = 30_000_000;
/// The state limit for a long, non-exhaustive search.
const LONG_LIMIT: usize = 8_000_000;
/// The maximum number of states to visit in a search that should take only a few seconds.
const SHORT_LIMIT: usize = 300_000;

fn model(copies: usize, ops: &[Kind], fault_kinds: &[Fault], changes: u8) -> Model {
    Model {
        nodes: 3,
        copies,
        quorum: 0,
        ops: ops.to_vec(),
        fault_kinds: fault_kinds.to_vec(),
        faults: 1,
        changes,
        skips_drained: false,
        disabled_rules: Vec::new(),
        initial_events: Vec::new(),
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

fn one_replica_a_pause_and_a_death() -> Model {
    model(1, &[Kind::Put], &[Fault::Pause], 1)
}

fn a_write_a_pause_a_death_and_a_return() -> Model {
    model(2, &[Kind::Put], &[Fault::Pause], 2)
}

fn a_write_a_broken_link_and_a_leave() -> Model {
    model(2, &[Kind::Put], &[Fault::BreakLink, Fault::Leave], 1)
}

fn four_nodes_two_pauses_and_a_death() -> Model {
    Model { nodes: 4, faults: 2, ..model(2, &[Kind::Put], &[Fault::Pause], 1) }
}

fn two_creates_and_a_partition(quorum: u32) -> Model {
    Model { quorum, ..model(2, TWO_CREATES, &[Fault::Partition], 1) }
}

fn describe(found: &SearchResult) -> String {
    let Some((what, path)) = &found.violation else { return format!("{} states", found.states) };
    let events: Vec<String> = path.iter().map(|event| format!("  {event:?}")).collect();
    format!("{what}, after\n{}", events.join("\n"))
}

/// Asserts that an exhaustive search finds no violation.
fn assert_safe(models: impl IntoIterator<Item = Model>) {
    for model in models {
        let found = search(&model, EXHAUSTIVE_LIMIT);
        assert!(found.violation.is_none() && found.is_exhaustive, "{model:?}: {}", describe(&found));
        println!("{:?} after {:?}: {}", model.ops, model.fault_kinds, describe(&found));
    }
}

/// Asserts that the first `states` states, in breadth-first order, contain no violation.
fn assert_safe_up_to(models: impl IntoIterator<Item = Model>, states: usize) {
    for model in models {
        let found = search(&model, states);
        assert!(found.violation.is_none(), "{model:?}: {}", describe(&found));
        println!("{:?} after {:?}: {} (not exhaustive)", model.ops, model.fault_kinds, describe(&found));
    }
}

/// Asserts that `rule` is necessary: with the rule disabled, the search must find a violation.
fn assert_rule_is_needed(mut model: Model, rule: Rule) {
    model.disabled_rules.push(rule);
    let found = search(&model, EXHAUSTIVE_LIMIT);
    assert!(found.violation.is_some(), "without {rule:?}: no violation found in {}", describe(&found));
    println!("without {rule:?}, {} states: {}", found.states, describe(&found));
}

#[test]
fn no_schedule_grants_lock_twice_or_hides_write() {
    let faults =
        [Fault::Pause, Fault::BreakLink, Fault::Isolate, Fault::BlockPort, Fault::Refuse, Fault::Kill];
    assert_safe(faults.map(|fault| model(2, &[Kind::Put], &[fault], 0)));
    assert_safe([one_replica_a_pause_and_a_death(), model(2, &[Kind::Put], &[Fault::Kill], 1)]);
    assert_safe(faults.map(locks));
    // Run only a short search on the following models. The `#[ignore]` tests search them more deeply.
    let isolating = [Fault::Isolate, Fault::BlockPort, Fault::Pause, Fault::FalseDeath];
    assert_safe_up_to(isolating.map(|fault| model(2, TWO_CREATES, &[fault], 1)), SHORT_LIMIT);
    assert_safe_up_to(
        [
            a_write_and_a_false_death(1),
            a_write_a_pause_a_death_and_a_return(),
            a_write_a_broken_link_and_a_leave(),
        ],
        SHORT_LIMIT,
    );
}

#[test]
#[ignore = "visits 40 million states (not exhaustive)"]
fn ring_change_never_grants_lock_twice() {
    let faults = [Fault::Isolate, Fault::BlockPort, Fault::Pause, Fault::FalseDeath];
    assert_safe(
        [Fault::BreakLink, Fault::Refuse, Fault::Kill].map(|fault| model(2, TWO_CREATES, &[fault], 1)),
    );
    assert_safe_up_to(faults.map(|fault| model(2, TWO_CREATES, &[fault], 1)), LONG_LIMIT);
}

#[test]
#[ignore = "visits 40 million states (not exhaustive)"]
fn two_ring_changes_never_hide_write() {
    let more = [four_nodes_two_pauses_and_a_death(), model(2, TWO_CREATES, &[Fault::Pause], 2)];
    assert_safe([a_write_and_a_false_death(1)]);
    let models = [
        a_write_and_a_false_death(2),
        a_write_a_pause_a_death_and_a_return(),
        a_write_a_broken_link_and_a_leave(),
    ];
    assert_safe_up_to(models.into_iter().chain(more), LONG_LIMIT);
}

#[test]
#[ignore = "visits 14 million states (not exhaustive)"]
fn skipping_drained_nodes_in_failover_never_hides_write() {
    // These two models allow no ring changes. Otherwise, the unreachable node could be declared dead while it
    // still serves requests. That is a split brain, in which reads may be stale.
    let unreachable = [Fault::Isolate, Fault::BlockPort].map(|fault| model(2, &[Kind::Put], &[fault], 0));
    let faults = [Fault::Pause, Fault::BreakLink, Fault::Kill, Fault::FalseDeath];
    let more = [
        one_replica_a_pause_and_a_death(),
        a_write_a_broken_link_and_a_leave(),
        four_nodes_two_pauses_and_a_death(),
    ];
    let models =
        faults.map(|fault| model(2, &[Kind::Put], &[fault], 1)).into_iter().chain(unreachable).chain(more);
    assert_safe_up_to(models.map(|model| Model { skips_drained: true, ..model }), LONG_LIMIT / 4);
}

#[test]
#[ignore = "visits 12 million states (not exhaustive)"]
fn write_acknowledged_under_old_ring_leases_stays_visible() {
    let stored = [Event::Send { op: 0, coordinator: 0 }, Event::Serve { op: 0 }];
    // The leaving node never exits in these models, to avoid a known limitation (see `docs/consistency.md`):
    // if one owner exits and the other is declared dead, the new owners serve reads without the latest write.
    for node in 0..3 {
        let after = [stored, [Event::Leave { node }, Event::Learn { node: 0, of: node }]].concat();
        let models = [Kind::Create, Kind::Put].map(|kind| model(2, &[kind], &[Fault::FalseDeath], 2));
        assert_safe_up_to(
            models.map(|model| Model { initial_events: after.clone(), ..model }),
            LONG_LIMIT / 4,
        );
    }
}

#[test]
fn keeping_leases_after_pause_hides_write() {
    assert_rule_is_needed(four_nodes_two_pauses_and_a_death(), Rule::DiscardLeasesOnResume);
}

#[test]
fn failover_with_stale_reports_hides_write() {
    assert_rule_is_needed(one_replica_a_pause_and_a_death(), Rule::ReportsBeforeFailover);
}

#[test]
fn failover_during_old_ring_lease_hides_write() {
    assert_rule_is_needed(a_write_and_a_false_death(1), Rule::NoOldLeasesInFailover);
}

#[test]
fn leases_under_two_rings_hide_a_write() {
    assert_rule_is_needed(a_write_and_a_false_death(1), Rule::SingleRingLeases);
}

#[test]
fn not_marking_write_from_other_ring_hides_it() {
    assert_rule_is_needed(a_write_and_a_false_death(1), Rule::MarkForeignWrites);
}

#[test]
fn not_reporting_conflicting_lease_hides_write() {
    assert_rule_is_needed(a_write_a_pause_a_death_and_a_return(), Rule::ReportConflictingLease);
}

#[test]
fn treating_refused_connection_as_death_hides_write() {
    assert_rule_is_needed(a_write_and_a_refusing_port(), Rule::RefusedIsNotGone);
}

#[test]
fn not_waiting_for_a_lease_hides_a_write() {
    assert_rule_is_needed(a_write_and_a_refusing_port(), Rule::WaitForLease);
}

#[test]
#[ignore = "visits 5 million states"]
fn dropping_sync_marks_on_leave_hides_write() {
    assert_rule_is_needed(a_write_a_broken_link_and_a_leave(), Rule::HandOffMarks);
}

#[test]
fn granting_partially_replicated_create_hides_it() {
    assert_rule_is_needed(model(2, TWO_CREATES, &[Fault::Isolate], 1), Rule::AllOwnersApply);
}

#[test]
fn without_a_quorum_both_sides_of_a_partition_grant_a_lock() {
    let found = search(&two_creates_and_a_partition(0), EXHAUSTIVE_LIMIT);
    assert!(
        found.violation.as_ref().is_some_and(|(what, _)| what == "two creates granted"),
        "{}",
        describe(&found)
    );
}

#[test]
#[ignore = "visits 8 million states (not exhaustive)"]
fn with_a_quorum_no_lock_changes_hands_in_a_partition() {
    assert_safe_up_to([two_creates_and_a_partition(2)], LONG_LIMIT);
}

#[test]
#[ignore = "visits 2 million states"]
fn create_retried_on_second_primary_is_superseded_after_partition() {
    assert_rule_is_needed(two_creates_and_a_partition(2), Rule::OnePrimary);
}
