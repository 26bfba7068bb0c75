//! Strict clusters: how long a minority serves, how long a slot waits, and that one failure costs
//! no more than without a quorum.

use shoal_replication::control::{Input, Memory};
use shoal_replication::timing::{MEMBER_WAIT_MS, QUORUM_LEASE_MS, REPAIR_DELAY_MS};
use shoal_types::Slot;

use super::failures::{assert_failover, crash, pauses};
use super::membership::{add_node, cold_start, remove_node, rolling_restart};
use super::repair::tell_all;
use crate::cluster::Setup;
use crate::harness::simulate;
use crate::network::Fault;
use crate::run::Run;
use crate::{GOSSIP_FAILOVER_MS_MAX, HANDOVER_MS_MAX, Host, Ms};

const THREE: Setup = Setup {
    quorum: 2,
    ..Setup::of(3)
};
const FIVE: Setup = Setup {
    quorum: 3,
    ..Setup::of(5)
};

#[test]
fn minority_stops_serving_and_loses_nothing() {
    simulate(THREE, |run| {
        let victim = run.pick_host();
        run.load_slots_of(&[victim]);
        run.cluster.cut_off(Fault::Drop, &[victim]);
        run.wait(GOSSIP_FAILOVER_MS_MAX);
        assert_eq!(served_by(run, victim), 0);

        run.wait(2 * MEMBER_WAIT_MS);
        run.cluster.heal();
        assert_failover(run, &[victim]);
    });
}

/// Two members that hear each other have each other's leases.
#[test]
fn slots_of_a_minority_stop_with_its_quorum_lease_and_wait_for_it() {
    simulate(FIVE, |run| {
        let stranded = slots_within(run, &[3, 4]).len();
        run.cluster.cut_off(Fault::Drop, &[3, 4]);
        run.wait(QUORUM_LEASE_MS);
        assert_eq!(served_by(run, 3) + served_by(run, 4), 0);

        run.wait(3 * MEMBER_WAIT_MS);
        assert_eq!(run.cluster.world.monitor.unavailable_slots(), stranded);
        run.cluster.heal();
    });
}

/// In a full cache, a slot has one replica for all of the repair delay.
#[test]
fn slot_waits_for_its_paused_last_member() {
    simulate(FIVE, |run| {
        tell_all(run, &Input::Memory(Memory::Evicting));
        run.cluster.crash(4);
        run.wait(GOSSIP_FAILOVER_MS_MAX);
        run.cluster.pause(3);
        run.wait(2 * MEMBER_WAIT_MS);
        run.cluster.resume(3);
        tell_all(run, &Input::Memory(Memory::Free));
    });
}

#[test]
fn slots_of_dead_members_restart_after_the_repair_delay() {
    simulate(FIVE, |run| lose_two(run, false, REPAIR_DELAY_MS));
}

#[test]
fn slots_of_restarted_members_restart_once_their_leases_have_ended() {
    simulate(FIVE, |run| lose_two(run, true, MEMBER_WAIT_MS));
}

/// The first three nodes that meet again must not give up on the other two at once.
#[test]
#[ignore = "runs in `make soak`"]
fn time_without_a_quorum_does_not_count_toward_the_wait() {
    simulate(FIVE, |run| {
        for host in [2, 3, 4] {
            run.cluster.pause(host);
        }
        run.wait(REPAIR_DELAY_MS + 2 * MEMBER_WAIT_MS);
        run.cluster.resume(2);
        run.wait(2 * MEMBER_WAIT_MS);
        run.cluster.resume(3);
        run.cluster.resume(4);
    });
}

#[test]
fn join_that_raises_the_quorum_is_invisible() {
    simulate(THREE, |run| {
        add_node(run, THREE.nodes);
        run.assert_waits_within(HANDOVER_MS_MAX);

        remove_node(run, 1);
        run.settle();
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

#[test]
fn changing_the_quorum_calls_no_election() {
    simulate(Setup::of(3), |run| {
        for quorum in [2, 3, 0] {
            tell_all(run, &Input::Quorum(quorum));
            run.wait(2 * QUORUM_LEASE_MS);
        }
        assert_eq!(run.report().elections.len(), 0);
    });
}

#[test]
#[ignore = "runs in `make soak`"]
fn single_changes_cost_no_more_than_without_a_quorum() {
    for setup in [THREE, FIVE] {
        for scenario in [cold_start, crash, pauses, rolling_restart] {
            scenario(setup);
        }
    }
}

/// Crashes both members of some slots, which must then restart empty after `wait`.
fn lose_two(run: &mut Run, restarts: bool, wait: Ms) {
    let lost = slots_within(run, &[3, 4]);
    for (key, count) in &mut run.expected {
        if lost.binary_search(&key.slot).is_ok() {
            *count = 0;
        }
    }

    run.cluster.crash(3);
    run.cluster.crash(4);
    if restarts {
        run.cluster.start(&[3, 4]);
    }
    run.wait(wait);
    assert_eq!(run.cluster.world.monitor.unavailable_slots(), lost.len());

    run.wait(GOSSIP_FAILOVER_MS_MAX);
    assert_eq!(run.cluster.world.monitor.unavailable_slots(), 0);
    // The wait is no time in which elections should have ended.
    run.cluster.world.monitor.report.last_fault += wait;
}

fn slots_within(run: &Run, hosts: &[Host]) -> Vec<Slot> {
    run.slots_where(0, |isr| isr.iter().all(|host| hosts.contains(host)))
}

/// Returns the number of slots that a node would read.
fn served_by(run: &Run, host: Host) -> usize {
    let node = run.cluster.node(host);
    let readable = |key: &&_| node.read(run.now(), **key).is_some();
    run.expected.keys().filter(readable).count()
}
