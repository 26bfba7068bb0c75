//! Checks that each fault injection function has its intended effect and no other.

use std::collections::BTreeSet;

use super::*;
use crate::client::Client;
use crate::operation::{Action, Outcome};

/// Runs two nodes with a fault that starts at 2 s and ends at 3 s. `set_fault` turns the fault on
/// and off.
///
/// Sends a request to each node during the fault (at 2.1 s) and after it (at 3.1 s). Returns each
/// request's outcome and latency in milliseconds.
fn outcomes(set_fault: fn(&mut World, bool)) -> [[(Outcome, u64); 2]; 2] {
    let mut world = World::new(1, 2, 2);
    for node in 0..2 {
        world.start(node, 2);
    }

    let (results, nodes) = (Rc::new(RefCell::new(Vec::new())), world.addresses());
    for start_ms in [2_100, 3_100] {
        for (node, &address) in nodes.iter().enumerate() {
            let results = results.clone();
            let request = async move {
                tokio::time::sleep(Duration::from_millis(start_ms)).await;
                let outcome = Client::new(Access::new(1, false))
                    .perform(address, 0, &Action::Get)
                    .await;
                let latency_ms = turmoil::sim_elapsed().unwrap().as_millis() as u64 - start_ms;
                results
                    .borrow_mut()
                    .push((start_ms, node, outcome, latency_ms));
                Ok(())
            };
            world
                .sim
                .client(format!("client-{start_ms}-{node}"), request);
        }
    }

    let clients: Vec<_> = [2_100, 3_100]
        .iter()
        .flat_map(|ms| (0..2).map(move |n| format!("client-{ms}-{n}")))
        .collect();
    world.clients = world.sim.lookup(clients[0].as_str());

    for now in 1.. {
        match now {
            2_000 => set_fault(&mut world, true),
            3_000 => set_fault(&mut world, false),
            _ => {}
        }
        if world.step().unwrap() {
            break;
        }
    }

    let mut results = results.take();
    results.sort_by_key(|(start_ms, node, ..)| (*start_ms, *node));
    let mut results = results
        .into_iter()
        .map(|(.., outcome, latency_ms)| (outcome, latency_ms));
    std::array::from_fn(|_| std::array::from_fn(|_| results.next().unwrap()))
}

fn is_fast_miss(result: &(Outcome, u64)) -> bool {
    result.0 == Outcome::Missing && result.1 < 500
}

#[test]
fn paused_node_responds_after_it_resumes() {
    let [during, after] = outcomes(|world, inject| world.pause(0, inject));
    assert_eq!(during[0].0, Outcome::Missing);
    assert!(during[0].1 >= 900, "{during:?}");
    assert!(
        is_fast_miss(&during[1]) && after.iter().all(is_fast_miss),
        "{during:?} {after:?}"
    );
}

#[test]
fn killed_node_refuses_connections_and_restarts_at_same_address() {
    let [during, after] = outcomes(|world, inject| {
        if inject {
            world.kill(0);
        } else {
            world.start(0, 2);
        }
    });
    assert_eq!(during[0].0, Outcome::NotSent);
    assert!(during[0].1 < 20, "{during:?}");
    assert!(
        is_fast_miss(&during[1]) && after.iter().all(is_fast_miss),
        "{during:?} {after:?}"
    );
}

#[test]
fn moved_node_no_longer_listens_at_its_old_address() {
    let [during, after] = outcomes(|world, inject| {
        world.kill(0);
        if !inject {
            world.relocate(0);
            world.start(0, 2);
        }
    });
    assert_eq!([&during[0].0, &after[0].0], [&Outcome::NotSent; 2]);
    assert!(
        is_fast_miss(&during[1]) && is_fast_miss(&after[1]),
        "{during:?} {after:?}"
    );
}

#[test]
fn silent_host_responds_only_after_it_recovers() {
    let [during, after] = outcomes(|world, inject| {
        let silent = if inject {
            BTreeSet::from([0])
        } else {
            BTreeSet::new()
        };
        world.set_network_faults(NetworkFaults {
            silent,
            ..NetworkFaults::default()
        });
    });
    assert!(during[0].1 >= 900, "{during:?}");
    assert!(
        is_fast_miss(&during[1]) && after.iter().all(is_fast_miss),
        "{during:?} {after:?}"
    );
}

#[test]
fn partition_between_nodes_does_not_cut_off_clients() {
    let [during, after] = outcomes(|world, inject| {
        let pairs = if inject {
            BTreeSet::from([(0, 1), (1, 0)])
        } else {
            BTreeSet::new()
        };
        world.set_network_faults(NetworkFaults {
            pairs,
            ..NetworkFaults::default()
        });
    });
    assert!(
        during.iter().chain(&after).all(|result| result.1 < 2_500),
        "{during:?} {after:?}"
    );
    assert!(after.iter().all(is_fast_miss), "{after:?}");
}
