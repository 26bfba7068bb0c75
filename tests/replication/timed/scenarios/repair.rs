//! Transfers to nodes that lack memory. None evicts for the slots of a node that may only be
//! restarting.

use shoal_replication::timing::{HEARTBEAT_MS, REPAIR_DELAY_MS};

use super::membership::{pace_transfers, remove_node};
use crate::cluster::Setup;
use crate::control::{Input, Memory, resign};
use crate::harness::simulate;
use crate::node::Node;
use crate::run::Run;
use crate::{FAILOVER_MS_MAX, HANDOVER_MS_MAX, Ms, SETTLING_MS_MAX};

#[test]
fn repair_that_would_evict_waits_for_the_delay() {
    simulate(Setup::of(10), |run| {
        tell_all(run, &Input::Memory(Memory::Evicting));
        run.cluster.crash(1);
        assert_no_transfer_for(run, REPAIR_DELAY_MS);
        assert_prompt_repair(run);
        run.assert_waits_within(FAILOVER_MS_MAX);
    });
}

#[test]
fn repair_now_ends_the_delay() {
    simulate(Setup::of(10), |run| {
        tell_all(run, &Input::Memory(Memory::Evicting));
        run.cluster.crash(1);
        assert_no_transfer_for(run, SETTLING_MS_MAX);
        tell_all(run, &Input::RepairNow);
        assert_prompt_repair(run);
    });
}

#[test]
fn repair_leaves_room_for_writes_also_after_the_delay() {
    simulate(Setup::of(10), |run| {
        tell_all(run, &Input::Memory(Memory::Tight));
        run.cluster.crash(1);
        assert_no_transfer_for(run, REPAIR_DELAY_MS + SETTLING_MS_MAX);
        tell_all(run, &Input::Memory(Memory::Evicting));
        assert_prompt_repair(run);
    });
}

#[test]
fn node_that_restarts_may_take_the_room_for_writes() {
    simulate(Setup::of(10), |run| {
        tell_all(run, &Input::Memory(Memory::Tight));
        run.cluster.crash(1);
        assert_no_transfer_for(run, SETTLING_MS_MAX);
        run.cluster.start(&[1]);
        tell_all(run, &Input::Memory(Memory::Tight));
        assert_prompt_repair(run);
    });
}

#[test]
fn node_resigns_and_restarts_without_being_replaced() {
    simulate(Setup::of(10), |run| {
        tell_all(run, &Input::Memory(Memory::Evicting));
        run.load_slots_of(&[1]);
        run.cluster.leave(1);
        assert_no_transfer_for(run, SETTLING_MS_MAX);
        assert!(!run.cluster.node(1).is_drained());

        run.cluster.tell(1, resign());
        assert_no_transfer_for(run, FAILOVER_MS_MAX);
        assert!(run.cluster.node(1).is_drained());
        run.assert_writes_met_elections();

        run.cluster.exit(1);
        run.cluster.start(&[1]);
        assert_prompt_repair(run);
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

#[test]
fn last_replica_of_leaving_node_moves_without_delay() {
    simulate(
        Setup {
            copies: 1,
            ..Setup::of(3)
        },
        |run| {
            tell_all(run, &Input::Memory(Memory::Evicting));
            let start = run.now();
            run.cluster.tell(1, resign());
            remove_node(run, 1);
            assert!(run.now() - start < REPAIR_DELAY_MS);
            tell_all(run, &Input::RepairNow);
            run.assert_waits_within(HANDOVER_MS_MAX);
        },
    );
}

#[test]
fn primary_keeps_no_backlog_for_learner_that_gave_up() {
    simulate(Setup::of(10), |run| {
        run.cluster.leave(1);
        pace_transfers(run);
        run.wait(FAILOVER_MS_MAX);
        tell_all(run, &Input::Memory(Memory::Evicting));
        run.fill();
        run.wait(2 * HEARTBEAT_MS);
        assert!(run.cluster.nodes().all(Node::has_no_backlog));

        tell_all(run, &Input::RepairNow);
        run.wait_until(|run| run.cluster.node(1).is_drained());
        run.cluster.exit(1);
    });
}

pub(super) fn tell_all(run: &mut Run, input: &Input) {
    for host in run.cluster.hosts_except(&[]) {
        run.cluster.tell(host, input.clone());
    }
}

#[track_caller]
fn assert_no_transfer_for(run: &mut Run, duration: Ms) {
    let start = run.now();
    run.wait(duration);
    assert!(run.report().last_transfer < start);
}

#[track_caller]
fn assert_prompt_repair(run: &mut Run) {
    let start = run.now();
    run.settle();
    assert!((start..start + SETTLING_MS_MAX).contains(&run.report().last_transfer));
}
