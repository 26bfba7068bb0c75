//! Planned changes: nodes start, join and leave.

use rand::RngExt;
use shoal_types::Slot;

use crate::cluster::Setup;
use crate::harness::{simulate, simulate_from_scratch, variable};
use crate::run::Run;
use crate::{GOSSIP_FAILOVER_MS_MAX, HANDOVER_MS_MAX, Host, TRANSFERS_MS, host_of};

at_every_size! {
    cold_start: quick [], soak [n2, n3, n10, n200];
    cold_start_with_growing_views: quick [], soak [n2, n3, n10, n200];
    cold_start_from_one_seed: quick [], soak [n2, n3, n10, n200];
    join: quick [n10], soak [n2, n3, n200];
    leave: quick [n10], soak [n2, n3, n200];
    rolling_restart: quick [], soak [n2, n3, n10, n200];
}

/// The number of groups in which nodes start, if they do not all start together.
const GROUPS: usize = 4;
/// How many nodes of a large cluster restart, unless `RESTARTS` is set. All 200 take over an hour
/// of simulated time, and half a billion leases.
const RESTARTS: u64 = 4;

pub(super) fn cold_start(setup: Setup) {
    simulate_from_scratch(setup, |run| {
        run.cluster.start(&Vec::from_iter(0..setup.nodes));
        run.load(&Vec::from_iter(Slot::all()), &[]);
        run.settle();
        run.assert_waits_within(GOSSIP_FAILOVER_MS_MAX);
    });
}

/// Until gossip joins them, the groups are separate clusters, and each may elect its own ISRs.
fn cold_start_with_growing_views(setup: Setup) {
    simulate_from_scratch(setup, |run| {
        for group in Vec::from_iter(0..setup.nodes).chunks(setup.nodes.div_ceil(GROUPS)) {
            run.cluster.start_apart(group);
            run.wait(1);
        }
        run.settle();
        run.fill();
    });
}

fn cold_start_from_one_seed(setup: Setup) {
    simulate_from_scratch(setup, |run| {
        run.cluster.start(&[0]);
        run.settle();
        run.fill();
        run.reset_report();
        run.load(&Vec::from_iter(Slot::all()), &[]);
        for group in Vec::from_iter(1..setup.nodes).chunks(setup.nodes.div_ceil(GROUPS)) {
            run.cluster.start(group);
            let delay = run.cluster.rng.random_range(1..500);
            run.wait(delay);
        }
        run.settle();
        run.assert_writes_met_elections();
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

fn join(setup: Setup) {
    simulate(setup, |run| {
        add_node(run, setup.nodes);
        run.settle();
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

fn leave(setup: Setup) {
    simulate(setup, |run| {
        let host = run.pick_host();
        remove_node(run, host);
        run.settle();
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

/// A node starts as soon as it has exited, and the next one leaves as soon as the cluster is
/// healthy.
pub(super) fn rolling_restart(setup: Setup) {
    let restarts = if setup.is_large() {
        variable("RESTARTS").unwrap_or(RESTARTS) as usize
    } else {
        setup.nodes
    };
    simulate(setup, |run| {
        for host in 0..restarts {
            remove_node(run, host);
            run.assert_waits_within(HANDOVER_MS_MAX);
            add_node(run, host);
            run.assert_waits_within(HANDOVER_MS_MAX);
        }
        run.settle();
        run.assert_waits_within(HANDOVER_MS_MAX);
    });
}

pub(super) fn add_node(run: &mut Run, host: Host) {
    run.cluster.start(&[host]);
    let view = run.cluster.final_ring();
    let me = run.cluster.node(host).me;
    let slots: Vec<Slot> = Slot::all()
        .filter(|slot| view.owners(*slot).contains(&me))
        .collect();
    move_slots(run, host, &slots, |run| run.cluster.is_healthy());
}

pub(super) fn remove_node(run: &mut Run, host: Host) {
    run.cluster.leave(host);
    let slots = run.slots_where(host, |isr| isr.contains(&host));
    move_slots(run, host, &slots, |run| run.cluster.node(host).is_drained());
    run.cluster.exit(host);
}

/// Moves `slots` to or from `host`, slowly and under load.
fn move_slots(run: &mut Run, host: Host, slots: &[Slot], is_done: impl Fn(&Run) -> bool) {
    let start = run.now();
    let transfers = pace_transfers(run);
    run.load(slots, &[host]);
    run.wait_until(is_done);
    run.assert_writes_met_elections();
    let duration = run.report().last_transfer.saturating_sub(start);
    assert!(
        transfers == 0 || duration >= TRANSFERS_MS,
        "the transfers took only {duration} ms"
    );
}

/// Makes the transfers that the ring now requires take at least [`TRANSFERS_MS`], and returns their
/// number.
pub(super) fn pace_transfers(run: &mut Run) -> usize {
    let view = run.cluster.final_ring();
    let lacks = |slot, owner| {
        let row = run.cluster.node(host_of(owner)).routes.row(slot);
        row.is_none_or(|row| !row.isr.contains(&owner))
    };
    let learners = |slot| {
        view.owners(slot)
            .iter()
            .filter(|owner| lacks(slot, **owner))
            .count()
    };
    let transfers = Slot::all().map(learners).sum();
    // The count is an estimate, so the pace has a margin.
    run.cluster
        .world
        .rate_limit
        .set(transfers, TRANSFERS_MS + TRANSFERS_MS / 20);
    transfers
}
