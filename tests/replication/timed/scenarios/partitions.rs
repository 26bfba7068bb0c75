//! Links break, and the network is partitioned. The audit finds any key that is lost.

use shoal_replication::timing::{LAG_MS, REPAIR_DELAY_MS, SILENCE_MS};
use shoal_types::Slot;

use crate::cluster::Setup;
use crate::control::Input;
use crate::harness::simulate;
use crate::network::Fault;
use crate::run::Run;
use crate::{FAILOVER_MS_MAX, Host, Ms};

at_every_size! {
    cut_off_node_loses_nothing: quick [n3, n10], soak [n200];
    minority_stops_and_its_slots_wait: quick [n5], soak [n10];
    link_that_a_relay_replaces_causes_no_change: quick [n3], soak [n10];
    lasting_broken_link_is_paid_for_once: quick [n3], soak [n10];
}

/// The node that is cut off has clients too, so a second primary would lose their writes.
fn cut_off_node_loses_nothing(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        for (fault, length) in [
            (Fault::Drop, 800),
            (Fault::Hold, 3000),
            (Fault::Drop, 10_000),
        ] {
            run.load(&run.slots_where(0, |isr| isr.contains(&victim)), &[]);
            run.cluster.cut_off(fault, &[victim]);
            run.wait(length);
            assert_eq!(run.cluster.world.monitor.unavailable_slots(), 0);
            assert_eq!(served_by(run, victim), 0);

            run.cluster.heal();
            run.settle();
            run.unload();
            assert!(run.report().outage <= FAILOVER_MS_MAX);
        }
    });
}

fn minority_stops_and_its_slots_wait(setup: Setup) {
    simulate(setup, |run| {
        let minority = [0, 1];
        let theirs = run.slots_where(0, |isr| isr.iter().all(|host| minority.contains(host)));
        run.load(&theirs, &[]);
        assert!(theirs.iter().any(|slot| run.has_clients(*slot)));
        run.cluster.cut_off(Fault::Drop, &minority);
        run.wait(REPAIR_DELAY_MS / 2);
        assert_eq!(minority.map(|host| served_by(run, host)), [0; 2]);
        assert_eq!(run.cluster.world.monitor.unavailable_slots(), theirs.len());

        run.cluster.heal();
        run.settle();
    });
}

#[test]
fn nodes_without_a_quorum_resume_when_one_returns() {
    simulate(Setup::of(3), |run| {
        run.load(&Vec::from_iter(Slot::all()), &[1, 2]);
        run.cluster.pause(1);
        run.cluster.pause(2);
        run.wait(2 * REPAIR_DELAY_MS);
        assert_eq!(served_by(run, 0), 0);

        run.cluster.resume(1);
        run.wait(2 * FAILOVER_MS_MAX);
        assert_eq!(run.cluster.world.monitor.unavailable_slots(), 0);
        run.cluster.resume(2);
    });
}

/// Neither half has a quorum, and each finds the other lagging.
#[test]
fn outage_of_the_network_drops_no_replica() {
    simulate(Setup::of(4), |run| {
        run.load(&Vec::from_iter(Slot::all()), &[]);
        run.cluster.impair(Fault::Drop, &[0, 1], &[2, 3]);
        run.wait(2500);
        run.cluster.heal();
        run.wait(FAILOVER_MS_MAX);
        run.settle();
        assert_eq!(run.report().elections.len(), 0);
    });
}

/// The first three nodes that meet again must not give up on the other two at once.
#[test]
fn time_without_a_quorum_does_not_count_toward_the_repair_delay() {
    simulate(Setup::of(5), |run| {
        let theirs = run.slots_where(0, |isr| isr.iter().all(|host| *host < 2));
        for hosts in [[0, 1], [2, 3]] {
            hosts.into_iter().for_each(|host| run.cluster.pause(host));
            run.wait(5 * FAILOVER_MS_MAX);
        }
        run.wait(REPAIR_DELAY_MS);

        run.cluster.resume(2);
        run.cluster.tell(4, Input::Propose(Vec::new()));
        run.wait(REPAIR_DELAY_MS / 2);
        assert!(
            theirs
                .iter()
                .all(|slot| !run.cluster.node(4).routes.is_serving(*slot))
        );
        [0, 1, 3]
            .into_iter()
            .for_each(|host| run.cluster.resume(host));
    });
}

/// Each side is told that the other is gone, so the line forks.
#[test]
fn one_side_starts_over_after_an_operator_has_removed_running_nodes() {
    simulate(Setup::of(2), |run| {
        let nodes = [0, 1].map(|host| run.cluster.node(host).me);
        run.cluster.cut_off(Fault::Drop, &[0]);
        run.wait(5 * FAILOVER_MS_MAX);
        run.cluster.tell(0, Input::Remove(nodes[1]));
        run.cluster.tell(1, Input::Remove(nodes[0]));
        run.wait(5 * FAILOVER_MS_MAX);
        assert_eq!(
            [0, 1].map(|host| served_by(run, host)),
            [Slot::COUNT.into(); 2]
        );

        run.cluster.heal();
        run.settle();
        assert_eq!(
            run.cluster
                .nodes()
                .filter(|node| nodes.contains(&node.me))
                .count(),
            1
        );
    });
}

/// The other voters hear both ends, so neither drops the other for its silence. A later relay would
/// leave a record unanswered for too long.
fn link_that_a_relay_replaces_causes_no_change(setup: Setup) {
    const RELAY_MS: Ms = SILENCE_MS.midpoint(LAG_MS);
    simulate(setup, |run| {
        run.load(
            &run.slots_where(0, |isr| isr.contains(&0) && isr.contains(&1)),
            &[],
        );
        run.cluster.impair(Fault::Drop, &[0], &[1]);
        run.wait(RELAY_MS);
        run.cluster.impair(Fault::Relay, &[0], &[1]);
        run.settle();
        assert_eq!(run.report().elections.len(), 0);
        run.assert_waits_within(RELAY_MS + SILENCE_MS);
        run.cluster.heal();
    });
}

fn lasting_broken_link_is_paid_for_once(setup: Setup) {
    simulate(setup, |run| {
        run.load(
            &run.slots_where(0, |isr| isr.contains(&0) && isr.contains(&1)),
            &[0, 1],
        );
        run.cluster.impair(Fault::Drop, &[0], &[1]);
        run.wait(5 * LAG_MS);
        let epoch = run.cluster.node(2).view_epoch();
        run.wait(20 * LAG_MS);
        assert_eq!(run.cluster.node(2).view_epoch(), epoch);
        run.assert_waits_within(SILENCE_MS + LAG_MS + FAILOVER_MS_MAX);
        run.cluster.heal();
    });
}

/// Returns the number of slots that a node would read.
fn served_by(run: &Run, host: Host) -> usize {
    let node = run.cluster.node(host);
    let keys = run.expected.keys().filter(|key| key.hash == 0);
    keys.filter(|key| node.read(run.now(), **key).is_some())
        .count()
}
