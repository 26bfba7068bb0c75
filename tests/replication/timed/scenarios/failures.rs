//! Nodes crash and pause.

use std::hash::{Hash, Hasher};

use rand::RngExt;
use shoal_replication::Instance;
use shoal_replication::timing::{FORGET_MS, SILENCE_MS};

use super::membership::pace_transfers;
use crate::cluster::Setup;
use crate::harness::simulate;
use crate::node::Node;
use crate::run::Run;
use crate::{FAILOVER_MS_MAX, GOSSIP_FAILOVER_MS_MAX, Host, Ms, TRANSFERS_MS};

at_every_size! {
    crash: quick [n2, n3, n10], soak [n200];
    crash_of_lowest_id: quick [n2, n10], soak [n3, n200];
    crash_and_restart: quick [n10], soak [n2, n3, n200];
    crash_and_restart_of_lowest_id: quick [], soak [n2, n3, n10, n200];
    crash_during_join: quick [n10], soak [n2, n3, n200];
    crash_of_joining_node: quick [], soak [n2, n3, n10, n200];
    zone_loss: quick [], soak [n2, n3, n10, n200];
    pauses: quick [n10], soak [n2, n3, n200];
    pauses_of_lowest_id: quick [], soak [n2, n10];
    short_stalls_cause_no_election: quick [n3], soak [n2, n10, n200];
}

pub(super) fn crash(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        crash_under_load(run, &[victim]);
        assert_failover(run, &[victim]);
    });
}

fn crash_of_lowest_id(setup: Setup) {
    simulate(setup, |run| {
        crash_under_load(run, &[0]);
        assert_failover(run, &[0]);
    });
}

fn crash_and_restart(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        crash_under_load(run, &[victim]);
        run.cluster.start(&[victim]);
        assert_failover(run, &[victim]);
    });
}

fn crash_and_restart_of_lowest_id(setup: Setup) {
    simulate(setup, |run| {
        crash_under_load(run, &[0]);
        run.cluster.start(&[0]);
        assert_failover(run, &[0]);
    });
}

fn crash_during_join(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        join_halfway(run, setup.nodes);
        crash_under_load(run, &[victim]);
        assert_failover(run, &[victim]);
    });
}

fn crash_of_joining_node(setup: Setup) {
    simulate(setup, |run| {
        join_halfway(run, setup.nodes);
        crash_under_load(run, &[setup.nodes]);
        assert_failover(run, &[setup.nodes]);
    });
}

fn zone_loss(setup: Setup) {
    let setup = Setup {
        zones: Some(3),
        ..setup
    };
    simulate(setup, |run| {
        let zone = setup.zone(run.pick_host());
        let victims: Vec<Host> = (0..setup.nodes)
            .filter(|host| setup.zone(*host) == zone)
            .collect();
        crash_under_load(run, &victims);
        assert_failover(run, &victims);
    });
}

pub(super) fn pauses(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        pause_repeatedly(run, victim);
    });
}

fn pauses_of_lowest_id(setup: Setup) {
    simulate(setup, |run| pause_repeatedly(run, 0));
}

/// Every node stalls for 300 ms in every second, at its own time.
fn short_stalls_cause_no_election(setup: Setup) {
    simulate(setup, |run| {
        run.load_slots_of(&[0]);
        let phases: Vec<Ms> = (0..setup.nodes)
            .map(|_| run.cluster.rng.random_range(0..10))
            .collect();
        for tenth in 0..100 {
            for (host, phase) in phases.iter().enumerate() {
                match (tenth + phase) % 10 {
                    0 => run.cluster.pause(host),
                    3 => run.cluster.resume(host),
                    _ => {}
                }
            }
            run.wait(100);
        }
        for host in 0..setup.nodes {
            run.cluster.resume(host);
        }
        run.settle();
        assert_eq!(run.report().elections.len(), 0);
    });
}

#[test]
fn state_of_departed_nodes_is_freed() {
    simulate(Setup::of(3), |run| {
        // Host 0 has coordinated the first writes, so the shards know it too.
        let departed = run.cluster.node(0).me;
        run.cluster.crash(0);
        run.wait(FORGET_MS);
        assert!(run.cluster.nodes().all(|node| mentions(node, departed)));
        // It now leaves the views. One sweep marks its state, and the next one frees it.
        run.wait(2 * FORGET_MS + GOSSIP_FAILOVER_MS_MAX);
        assert!(!run.cluster.nodes().any(|node| mentions(node, departed)));
    });
}

fn crash_under_load(run: &mut Run, victims: &[Host]) {
    run.load_slots_of(victims);
    for victim in victims {
        run.cluster.crash(*victim);
    }
}

fn join_halfway(run: &mut Run, host: Host) {
    run.cluster.start(&[host]);
    pace_transfers(run);
    run.wait(TRANSFERS_MS / 2);
    assert!(!run.cluster.is_healthy());
}

/// The pauses end around the end of the leases, before gossip reports a death, while it does, and
/// long after.
fn pause_repeatedly(run: &mut Run, victim: Host) {
    for lengths in [400..500, 500..600, 600..950, 950..1250, 3000..5000] {
        let length = run.cluster.rng.random_range(lengths);
        run.load_slots_of(&[victim]);
        run.cluster.pause(victim);
        run.wait(length);
        run.cluster.resume(victim);
        if length >= SILENCE_MS {
            assert_failover(run, &[victim]);
        } else {
            run.settle();
            run.assert_waits_within(FAILOVER_MS_MAX);
        }
    }
}

/// Asserts that the failure of `victims` has interrupted writes, and that they were completed in
/// time.
#[track_caller]
pub(super) fn assert_failover(run: &mut Run, victims: &[Host]) {
    run.settle();
    run.assert_writes_met_elections();
    assert!(
        run.report().replays > 0,
        "no write was retried after it had been applied"
    );
    let needs_gossip = run.cluster.setup.nodes == 2 && victims == [0];
    run.assert_waits_within(if needs_gossip {
        GOSSIP_FAILOVER_MS_MAX
    } else {
        FAILOVER_MS_MAX
    });
}

/// Returns whether `instance` occurs anywhere in the state of a node's machines, all of which
/// `Hash` visits.
fn mentions(node: &Node, instance: Instance) -> bool {
    let mut search = Search {
        instance,
        matches: 0,
    };
    (&node.control, &node.routes, &node.shards).hash(&mut search);
    search.finish() > 0
}

struct Search {
    instance: Instance,
    matches: u64,
}

impl Hasher for Search {
    fn write(&mut self, bytes: &[u8]) {
        if bytes == self.instance.0.to_ne_bytes() {
            self.matches += 1;
        }
    }

    fn finish(&self) -> u64 {
        self.matches
    }
}
