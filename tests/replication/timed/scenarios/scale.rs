//! What one line of views must not cost: waits for nodes outside a group, members under overload, and
//! traffic in a large cluster.

use std::cell::Cell;

use rand::RngExt;
use shoal_replication::timing::{HEARTBEAT_MS, Multiplier, SILENCE_MS};
use shoal_types::Slot;

use super::failures::kill;
use super::repair::tell_all;
use crate::cluster::Setup;
use crate::control::Input;
use crate::harness::simulate;
use crate::run::Run;
use crate::{Host, Ms};

at_every_size! {
    paused_voter_hardly_delays_a_failover: quick [n5], soak [n30];
    starved_cluster_keeps_its_members_and_leases: quick [], soak [n30];
}

/// Each node in turn pauses, at the moment in which the others notice the failure.
fn paused_voter_hardly_delays_a_failover(setup: Setup) {
    const DELAY_MS_MAX: Ms = 100;
    for is_killed in [true, false] {
        let time = |paused: Option<Host>| {
            let longest = Cell::new(0);
            simulate(setup, |run| {
                longest.set(time_failover(run, is_killed, paused).max(longest.get()));
            });
            longest.get()
        };
        let alone = time(None);
        for paused in (2..setup.nodes).take(5) {
            let beside = time(Some(paused));
            assert!(
                beside < alone + DELAY_MS_MAX,
                "{beside} ms instead of {alone}"
            );
        }
    }
}

/// Returns how long host 1 takes to serve a slot that it has shared with host 0.
fn time_failover(run: &mut Run, is_killed: bool, paused: Option<Host>) -> Ms {
    let slot = run.slots_where(1, |isr| isr == [0, 1])[0];
    let start = run.now();
    if is_killed {
        kill(run, &[0]);
    } else {
        run.cluster.crash(0);
        run.wait(SILENCE_MS - HEARTBEAT_MS);
    }
    paused.into_iter().for_each(|host| run.cluster.pause(host));

    run.wait_until(|run| {
        let routes = &run.cluster.node(1).routes;
        routes.is_serving(slot) && routes.row(slot).is_some_and(|row| row.isr.len() == 1)
    });
    let elapsed = run.now() - start;
    paused.into_iter().for_each(|host| run.cluster.resume(host));
    elapsed
}

/// Each node runs for an instant, and then waits for a core: mostly for up to 2 s, and now and then for
/// up to 6 s. Real nodes then vote for this multiplier.
fn starved_cluster_keeps_its_members_and_leases(setup: Setup) {
    const DURATION_MS: Ms = 300_000;
    simulate(setup, |run| {
        tell_all(run, &Input::Multiplier(Multiplier::new(4)));
        run.wait(1000);
        let slot = Slot::all().next().unwrap();

        for _ in 0..DURATION_MS / 10 {
            for host in 0..setup.nodes {
                if run.cluster.starved_until[host] + 10 <= run.now() {
                    assert!(
                        run.cluster.node(host).control.has_long_lease(),
                        "host {host}"
                    );
                    let view = run.cluster.node(host).control.view().unwrap();
                    assert_eq!(view.roster().members().count(), setup.nodes);

                    let longest = if run.cluster.rng.random_ratio(1, 50) {
                        6000
                    } else {
                        2000
                    };
                    run.cluster.starved_until[host] =
                        run.now() + run.cluster.rng.random_range(0..longest);
                }
            }
            run.wait(10);
        }

        println!(
            "{:?} after the overload",
            run.cluster.node(0).routes.row(slot)
        );
        run.cluster.starved_until.fill(0);
        tell_all(run, &Input::Multiplier(Multiplier::new(1)));
        run.wait(20_000);
        run.reset_report();
    });
}
