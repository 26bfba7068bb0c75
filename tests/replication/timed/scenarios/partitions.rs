//! Links break, and the network is partitioned.

use shoal_replication::control::{Input, Memory};
use shoal_types::Slot;

use super::failures::assert_failover;
use super::repair::tell_all;
use crate::cluster::Setup;
use crate::coordinator::Operation;
use crate::harness::simulate;
use crate::network::Fault;
use crate::run::Run;
use crate::store::{Increment, Key};
use crate::{FAILOVER_MS_MAX, GOSSIP_FAILOVER_MS_MAX, Host, Ms};

at_every_size! {
    broken_link: quick [n10], soak [n2, n3, n200];
    short_cut_loses_nothing: quick [n10], soak [n2, n3, n200];
    long_cut_loses_only_writes_of_loser: quick [n10], soak [n2, n3];
    partition_loses_only_writes_of_loser: quick [], soak [n10, n200];
}

/// How long a link is broken until a relay takes over. Between two nodes, that stands for a
/// reconnection.
const RELAY_MS: Ms = 2000;

/// The hashes of the keys that the two sides of a partition write in one slot.
const CONFLICTS: [[&[u16]; 2]; 5] = [
    [&[2], &[]],
    [&[], &[2]],
    [&[2], &[3]],
    [&[2, 3, 4], &[4, 5]],
    [&[2, 3], &[3, 4, 5]],
];

fn broken_link(setup: Setup) {
    simulate(setup, |run| {
        let far = run.pick_host();
        let shared_with =
            |near| run.slots_where(far, |isr| isr.contains(&near) && isr.contains(&far));
        let others = run.cluster.hosts_except(&[far]);
        let near = others
            .into_iter()
            .find(|near| !shared_with(*near).is_empty())
            .expect("a co-owner");
        let slots = shared_with(near);

        // A client at either end would wait for the relay if the other end becomes the primary.
        let ends = if setup.nodes == 2 {
            vec![far]
        } else {
            vec![near, far]
        };
        run.load(&slots, &ends);

        run.cluster.impair(Fault::Drop, &[near], &[far]);
        run.wait(RELAY_MS);
        run.cluster.impair(Fault::Relay, &[near], &[far]);
        assert_failover(run, &[far]);
        run.cluster.heal();
    });
}

/// A leaving node may have to exit before it has replaced a member that it removes.
#[test]
fn broken_link_leaves_no_slot_to_the_leaving_node_alone() {
    // Which of the two would win depends on their instances and on the phases of their heartbeats.
    for (leaving, staying) in [(0, 1), (1, 0)] {
        simulate(Setup::of(3), |run| {
            tell_all(run, &Input::Memory(Memory::Exhausted));
            run.cluster.leave(leaving);
            run.wait(FAILOVER_MS_MAX);
            run.cluster.impair(Fault::Drop, &[leaving], &[staying]);
            run.cluster.tell(leaving, Input::Resign);
            run.wait(RELAY_MS);
            assert_eq!(run.slots_where(2, |isr| isr == [leaving]).len(), 0);

            run.cluster.heal();
            run.wait_until(|run| run.cluster.node(leaving).control.is_drained());
            run.cluster.exit(leaving);
            tell_all(run, &Input::Memory(Memory::Free));
        });
    }
}

/// The node that is cut off has clients too, so a second primary would lose their writes.
fn short_cut_loses_nothing(setup: Setup) {
    simulate(setup, |run| {
        for fault in [Fault::Drop, Fault::Hold] {
            let victim = run.pick_host();
            run.load_slots_of(&[victim]);
            let slots = run.slots_where(victim, |isr| isr.contains(&victim));
            run.cluster.cut_off(fault, &[victim]);
            for key in slots.into_iter().take(20).map(|slot| Key { slot, hash: 2 }) {
                run.cluster
                    .submit(victim, Operation::Write(Increment::new(key, 1)));
                *run.expected.entry(key).or_default() += 1;
            }
            run.wait(700);
            run.cluster.heal();
            assert_failover(run, &[victim]);
        }
    });
}

fn long_cut_loses_only_writes_of_loser(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        diverge_and_merge(run, &[victim]);
    });
}

/// A third of the nodes is cut off. Below 10 nodes, that is the previous scenario.
fn partition_loses_only_writes_of_loser(setup: Setup) {
    simulate(setup, |run| {
        diverge_and_merge(run, &Vec::from_iter(1..=setup.nodes / 3));
    });
}

/// Both sides write, in slots that have no other clients. The audit finds any loss in the remaining
/// keys.
fn diverge_and_merge(run: &mut Run, minority: &[Host]) {
    run.load_slots_of(minority);
    let slots = Slot::all()
        .step_by(8)
        .filter(|slot| !run.has_clients(*slot));
    let conflicts: Vec<_> = slots.zip(CONFLICTS.into_iter().cycle()).collect();
    let writes = |side: usize, amount| -> Vec<Increment> {
        let keys = conflicts
            .iter()
            .flat_map(|(slot, sides)| keys(*slot, sides[side]));
        keys.map(|key| Increment::new(key, amount)).collect()
    };
    run.write(0, &writes(0, 1));
    run.write(0, &writes(1, 1));

    run.cluster.cut_off(Fault::Drop, minority);
    run.settle();
    run.assert_writes_met_elections();
    run.write(0, &writes(0, 10));
    run.write(minority[0], &writes(1, 100));

    run.cluster.heal();
    run.settle();
    run.assert_waits_within(GOSSIP_FAILOVER_MS_MAX);
    for (slot, sides) in conflicts {
        assert_merged(run, slot, sides);
    }
}

/// Asserts that each key has its last value or none, and that one side has written all of the lost
/// keys.
fn assert_merged(run: &mut Run, slot: Slot, sides: [&[u16]; 2]) {
    let mut lost = Vec::new();
    for key in keys(slot, &sides.concat()) {
        let count = run
            .cluster
            .nodes()
            .find_map(|node| node.read(run.now(), key));
        if count == Some(0) {
            lost.push(key.hash);
            run.expected.insert(key, 0);
        }
        assert_eq!(count, Some(run.expected[&key]), "{key:?} is stale");
    }
    let is_loser = |written: &[u16]| lost.iter().all(|hash| written.contains(hash));
    assert!(
        sides.into_iter().any(is_loser),
        "{slot:?} lost {lost:?} after writes to {sides:?}"
    );
}

fn keys(slot: Slot, hashes: &[u16]) -> impl Iterator<Item = Key> {
    hashes.iter().map(move |hash| Key { slot, hash: *hash })
}
