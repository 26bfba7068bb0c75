//! Processes are killed, machines vanish, and nodes pause.

use rand::RngExt;
use rand::seq::SliceRandom;
use shoal_replication::timing::{FORGET_MS, LONG_LEASE_MS_MIN, REPAIR_DELAY_MS, SILENCE_MS};
use shoal_replication::views::{Departure, Standing};
use shoal_types::Slot;

use super::membership::{pace_transfers, rolling_restart};
use crate::cluster::Setup;
use crate::control::Input;
use crate::harness::simulate;
use crate::run::Run;
use crate::{FAILOVER_MS_MAX, Host, KILL_MS_MAX, Ms, TRANSFERS_MS};

at_every_size! {
    kill_of_one: quick [n2, n3, n10], soak [n30, n200];
    kill_and_restart: quick [n2, n10], soak [n3, n200];
    kill_during_join: quick [n3], soak [n2, n10, n200];
    machine_vanishes: quick [n3, n10], soak [n30, n200];
    machine_reboots: quick [n2, n3], soak [n10];
    zone_loss: quick [n10], soak [n3, n200];
    pauses: quick [n3], soak [n10, n200];
    short_stalls_cause_no_view: quick [n3], soak [n2, n10, n200];
}

/// How long a FIN waits for the answer to a ping before it is a proof.
const PROOF_MS: Ms = 50;
/// The number of nodes to which each has a lifeline.
const LIFELINES: usize = 8;

fn kill_of_one(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        run.load_slots_of(&[victim]);
        kill(run, &[victim]);
        assert_failover(run, KILL_MS_MAX);
    });
}

fn kill_and_restart(setup: Setup) {
    simulate(setup, |run| {
        run.load_slots_of(&[0]);
        kill(run, &[0]);
        run.cluster.start(&[0]);
        assert_failover(run, KILL_MS_MAX);
    });
}

fn kill_during_join(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        run.cluster.start(&[setup.nodes]);
        pace_transfers(run);
        run.wait(TRANSFERS_MS / 2);
        assert!(!run.cluster.is_healthy());

        run.load_slots_of(&[victim]);
        kill(run, &[victim]);
        assert_failover(run, KILL_MS_MAX);
    });
}

#[test]
fn kills_down_to_one_node_lose_no_key() {
    simulate(Setup::of(5), |run| {
        let mut hosts = Vec::from_iter(0..5);
        hosts.shuffle(&mut run.cluster.rng);
        run.load(&Vec::from_iter(Slot::all()), &hosts[1..]);
        for victim in &hosts[1..] {
            kill(run, &[*victim]);
            run.settle();
        }
        run.assert_waits_within(KILL_MS_MAX);
    });
}

#[test]
fn one_of_three_serves_after_the_others_are_killed_at_once() {
    simulate(Setup::of(3), |run| {
        let lost = forget_slots_of(run, &[0, 1]);
        kill(run, &[0, 1]);
        run.load(&lost, &[]);
        run.settle();
        run.assert_waits_within(LONG_LEASE_MS_MIN + KILL_MS_MAX);
    });
}

#[test]
fn three_copies_survive_two_kills() {
    let setup = Setup {
        copies: 3,
        ..Setup::of(3)
    };
    simulate(setup, |run| {
        run.load_slots_of(&[0, 1]);
        kill(run, &[0, 1]);
        assert_failover(run, KILL_MS_MAX);
    });
}

#[test]
#[ignore = "runs in `make soak`"]
fn rolling_restart_with_other_numbers_of_copies() {
    rolling_restart(Setup {
        copies: 1,
        ..Setup::of(3)
    });
    rolling_restart(Setup {
        copies: 3,
        ..Setup::of(5)
    });
}

fn machine_vanishes(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        run.load_slots_of(&[victim]);
        run.cluster.crash(victim);
        assert_failover(run, FAILOVER_MS_MAX);
    });
}

/// One of two waits for the reboot.
fn machine_reboots(setup: Setup) {
    const REBOOT_MS: Ms = 20_000;
    simulate(setup, |run| {
        run.load_slots_of(&[0]);
        run.cluster.crash(0);
        run.wait(REBOOT_MS);
        run.cluster.start(&[0]);
        let outage = if setup.nodes == 2 { REBOOT_MS } else { 0 };
        assert_failover(run, outage + FAILOVER_MS_MAX);
    });
}

fn zone_loss(setup: Setup) {
    let setup = Setup {
        zones: Some(3),
        ..setup
    };
    simulate(setup, |run| {
        let victims = Vec::from_iter((0..setup.nodes).filter(|host| setup.zone(*host) == 1));
        run.load_slots_of(&victims);
        for victim in victims {
            run.cluster.crash(victim);
        }
        assert_failover(run, FAILOVER_MS_MAX);
    });
}

#[test]
fn slots_of_vanished_holders_restart_after_the_repair_delay() {
    simulate(Setup::of(5), |run| {
        let lost = forget_slots_of(run, &[0, 1]);
        run.cluster.crash(0);
        run.cluster.crash(1);
        run.wait(REPAIR_DELAY_MS);
        assert_eq!(run.cluster.world.monitor.unavailable_slots(), lost.len());

        run.wait(2 * FAILOVER_MS_MAX);
        assert_eq!(run.cluster.world.monitor.unavailable_slots(), 0);
    });
}

#[test]
fn one_of_two_serves_once_an_operator_has_removed_the_other() {
    simulate(Setup::of(2), |run| {
        let victim = run.cluster.node(0).me;
        run.cluster.crash(0);
        run.wait(2 * REPAIR_DELAY_MS);
        assert_eq!(
            run.cluster.world.monitor.unavailable_slots(),
            Slot::COUNT.into()
        );

        run.cluster.tell(1, Input::Remove(victim));
        run.wait(2 * FAILOVER_MS_MAX);
        assert_eq!(run.cluster.world.monitor.unavailable_slots(), 0);
        run.reset_report();
    });
}

#[test]
fn one_of_three_starts_over_once_an_operator_has_removed_the_others() {
    simulate(Setup::of(3), |run| {
        let [first, second, last] = [0, 1, 2].map(|host| run.cluster.node(host).me);
        run.cluster.crash(0);
        run.cluster.crash(1);
        run.wait(2 * REPAIR_DELAY_MS);
        assert_eq!(run.cluster.node(2).me, last);

        run.cluster.tell(2, Input::Remove(first));
        run.cluster.tell(2, Input::Remove(second));
        run.wait_until(|run| run.cluster.node(2).me != last);
        run.expected.values_mut().for_each(|count| *count = 0);
    });
}

/// The pauses end around the end of the leases, before gossip reports a death, while it does, and
/// long after.
fn pauses(setup: Setup) {
    simulate(setup, |run| {
        let victim = run.pick_host();
        for lengths in [400..500, 500..600, 600..950, 950..1250, 3000..5000] {
            let length = run.cluster.rng.random_range(lengths);
            run.load_slots_of(&[victim]);
            run.cluster.pause(victim);
            run.wait(length);
            run.cluster.resume(victim);
            run.settle();
            if length > SILENCE_MS + 100 {
                run.assert_writes_met_elections();
            }
            run.assert_waits_within(FAILOVER_MS_MAX);
        }
    });
}

/// Every node stalls for 300 ms in every second, at its own time.
fn short_stalls_cause_no_view(setup: Setup) {
    simulate(setup, |run| {
        run.load_slots_of(&[0]);
        let phases = Vec::from_iter((0..setup.nodes).map(|_| run.cluster.rng.random_range(0..10)));
        for tenth in 0..100 {
            for host in (0..setup.nodes).filter(|host| (tenth + phases[*host]) % 10 == 0) {
                run.cluster.starved_until[host] = run.now() + 300;
            }
            run.wait(100);
        }
        run.settle();
        assert_eq!(run.report().elections.len(), 0);
    });
}

#[test]
fn all_nodes_list_a_dead_member_for_ten_minutes() {
    simulate(Setup::of(3), |run| {
        let victim = run.cluster.node(0).me;
        let standings = |run: &Run| {
            let views = run.cluster.nodes().filter_map(|node| node.control.view());
            Vec::from_iter(views.map(|view| view.roster().standing(victim)))
        };
        kill(run, &[0]);
        run.wait(FORGET_MS - FAILOVER_MS_MAX);
        assert_eq!(standings(run), [Some(Standing::Former(Departure::Dead)); 2]);

        run.wait_until(|run| standings(run) == [None; 2]);
        run.reset_report();
    });
}

/// Kills processes at once. The next nodes in the circle get the proofs.
pub(super) fn kill(run: &mut Run, victims: &[Host]) {
    let circle = run.cluster.hosts_except(&[]);
    let mut proofs = Vec::new();
    for victim in victims {
        let vote = run.cluster.node(*victim).control.vote().clone();
        let later = circle
            .iter()
            .cycle()
            .skip_while(|host| *host != victim)
            .skip(1);
        let receivers = later.take(LIFELINES.min(circle.len() - 1));
        proofs.extend(receivers.map(|host| (*host, vote.clone())));
        run.cluster.crash(*victim);
    }
    run.wait(PROOF_MS);
    for (host, vote) in proofs {
        run.cluster.tell(host, Input::Proof(vote));
    }
}

/// Asserts that a failure has interrupted writes, and that they were completed in time.
#[track_caller]
pub(super) fn assert_failover(run: &mut Run, limit: Ms) {
    run.settle();
    run.assert_writes_met_elections();
    assert!(
        run.report().replays > 0,
        "no write was retried after it had been applied"
    );
    run.assert_waits_within(limit);
}

/// Returns the slots that only `victims` hold, and expects them to be empty from now on.
fn forget_slots_of(run: &mut Run, victims: &[Host]) -> Vec<Slot> {
    let lost = run.slots_where(0, |isr| isr.iter().all(|host| victims.contains(host)));
    assert!(!lost.is_empty());
    for (key, count) in &mut run.expected {
        if lost.binary_search(&key.slot).is_ok() {
            *count = 0;
        }
    }
    lost
}
