//! How groups split and merge while their slots move.

use std::collections::BTreeSet;

use shoal_replication::views::{Contact, Health, Standing};
use shoal_types::Slot;

use super::membership::pace_transfers;
use crate::FAILOVER_MS_MAX;
use crate::cluster::Setup;
use crate::control::{Input, Memory};
use crate::gossip::node_id;
use crate::harness::{simulate, simulate_from_scratch};
use crate::run::Run;

#[test]
fn slots_move_in_parts_and_end_in_one_group_for_each_list_of_owners() {
    simulate(Setup::of(3), |run| {
        run.cluster.start(&[3]);
        pace_transfers(run);
        let part_slots = usize::from(Slot::COUNT) * 2 / 4 / 16;
        while !run.cluster.is_settled() {
            run.wait(1);
            let view = run.cluster.node(0).control.view().unwrap();
            let mut moving = view
                .groups()
                .iter()
                .filter(|group| !group.joiners().is_empty());
            assert!(moving.all(|group| group.slots().len() <= part_slots));
        }

        let ring = run.cluster.final_ring();
        let lists = BTreeSet::from_iter(Slot::all().map(|slot| ring.owners(slot)));
        assert_eq!(
            run.cluster.node(0).control.view().unwrap().groups().len(),
            lists.len()
        );
    });
}

#[test]
fn no_group_splits_while_nodes_keep_joining() {
    simulate_from_scratch(Setup::of(7), |run| {
        run.cluster.start(&[0]);
        run.settle();
        run.wait(1000);
        for host in 1..7 {
            run.cluster.start(&[host]);
            run.wait(150);
            let view = run.cluster.node(0).control.view().unwrap();
            assert_eq!(view.groups().len(), 1, "after host {host}");
        }
        let view = run.cluster.node(0).control.view().unwrap();
        assert!(view.roster().members().count() > 4);
    });
}

#[test]
fn slot_with_a_key_that_does_not_fit_becomes_a_part_by_itself() {
    simulate(Setup::of(3), |run| {
        run.cluster.start(&[3]);
        run.cluster.tell(3, Input::Memory(Memory::Exhausted));
        run.wait(2 * FAILOVER_MS_MAX);
        let (me, ring) = (run.cluster.node(3).me, run.cluster.final_ring());
        let slot = Slot::all()
            .find(|slot| ring.owners(*slot).contains(&me))
            .unwrap();
        let is_alone = |run: &Run| {
            let view = run.cluster.node(0).control.view().unwrap();
            view.groups().iter().any(|group| group.slots() == [slot])
        };
        assert!(!is_alone(run));

        run.cluster.tell(3, Input::LargeKey(slot));
        run.wait(FAILOVER_MS_MAX);
        assert!(is_alone(run));
        run.cluster.tell(3, Input::Memory(Memory::Free));
    });
}

#[test]
fn excluded_node_leaves_the_ring_and_proposes_nothing() {
    simulate(Setup::of(3), |run| {
        let excluded = run.cluster.node(2).me;
        tell_health_of_last(run, Health::Excluded);
        run.wait(5 * FAILOVER_MS_MAX);
        let view = run.cluster.node(2).control.view().unwrap();
        assert_eq!(view.roster().standing(excluded), Some(Standing::Excluded));
        assert!(run.slots_where(0, |isr| isr.contains(&2)).is_empty());

        let start = run.now();
        run.wait(20 * FAILOVER_MS_MAX);
        assert!(run.report().last_election < start);
        tell_health_of_last(run, Health::Alive);
        run.wait(FAILOVER_MS_MAX);
        run.reset_report();
    });
}

/// Has gossip tell the first two of three nodes about the third.
fn tell_health_of_last(run: &mut Run, health: Health) {
    for host in [0, 1] {
        let contacts = [(1 - host, Health::Alive), (2, health)].map(|(other, health)| Contact {
            instance: run.cluster.node(other).me,
            id: node_id(other),
            health,
        });
        run.cluster.tell(host, Input::Gossip(contacts.into()));
    }
}
