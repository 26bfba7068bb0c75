//! Other values of `--copies`.

use super::failures::{assert_failover, crash};
use super::membership::{add_node, rolling_restart};
use crate::cluster::Setup;
use crate::harness::simulate;
use crate::{GOSSIP_FAILOVER_MS_MAX, HANDOVER_MS_MAX};

const ONE_COPY: Setup = Setup {
    copies: 1,
    ..Setup::of(3)
};
const THREE_COPIES: Setup = Setup {
    copies: 3,
    ..Setup::of(5)
};

#[test]
fn join_with_one_copy_loses_nothing() {
    simulate(ONE_COPY, |run| {
        add_node(run, ONE_COPY.nodes);
        run.settle();
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

#[test]
fn crash_with_one_copy_empties_only_slots_of_victim() {
    simulate(ONE_COPY, |run| {
        let victim = run.pick_host();
        let lost = run.slots_where(0, |isr| isr == [victim]);
        run.cluster.crash(victim);
        run.load(&lost, &[victim]);
        for (_, count) in run
            .expected
            .iter_mut()
            .filter(|(key, _)| lost.binary_search(&key.slot).is_ok())
        {
            *count = 0;
        }
        run.settle();
        run.assert_waits_within(GOSSIP_FAILOVER_MS_MAX);
    });
}

#[test]
#[ignore = "runs in `make soak`"]
fn three_copies_survive_two_crashes() {
    simulate(THREE_COPIES, |run| {
        run.load_slots_of(&[0, 1]);
        run.cluster.crash(0);
        run.cluster.crash(1);
        assert_failover(run, &[0, 1]);
    });
}

#[test]
#[ignore = "runs in `make soak`"]
fn crash_with_three_copies() {
    crash(THREE_COPIES);
}

#[test]
#[ignore = "runs in `make soak`"]
fn rolling_restart_with_one_copy() {
    rolling_restart(ONE_COPY);
}

#[test]
#[ignore = "runs in `make soak`"]
fn rolling_restart_with_three_copies() {
    rolling_restart(THREE_COPIES);
}
