//! The model checker of `shoal-replication`. It drives the code that ships, on two to five nodes.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `SCHEDULES=100000` | The number of random schedules for each scenario. |
//! | `FIRST=7` | The first seed. |
//! | `ONLY=cuts,files` | Only the scenarios or files whose names start like this. |
//! | `REWRITE=1` | Updates the files, and searches for the counterexamples that are missing or no longer fail. |
//! | `AMONG=kills,files` | Only those scenarios are searched for them. |
//! | `TRACE=1` | Prints the packets and states of a schedule. |
//!
//! A failure prints as a schedule. Fix it, and keep the schedule in `schedules/`.

mod action;
mod data;
mod harness;
mod machines;
mod node;
mod oracle;
mod packet;
mod scenario;
mod schedule;
mod search;
mod set;
mod shards;
mod transaction;
mod world;

use std::{env, fs};

use shoal_replication::logs::{Request, RequestId};
use shoal_replication::{Condition, Instance};

use self::data::Op;
use self::harness::{
    check_each, check_file, directory, exhaust, find_if_stale, is_selected, sample,
};
use self::node::Io;
use self::scenario::Scenario;
use self::world::World;

#[test]
fn random_schedules_keep_the_invariants() {
    check_each(scenario::random(), sample);
}

#[test]
fn every_state_of_small_scenarios_keeps_the_invariants() {
    check_each(scenario::exhaustive(), exhaust);
}

#[test]
fn each_condition_has_a_counterexample() {
    for condition in Condition::ALL
        .iter()
        .filter(|condition| is_selected(&format!("{condition:?}")))
    {
        let path = directory("counterexamples").join(format!("{condition:?}.txt"));
        let weaken = |scenario| Scenario {
            without: Some(*condition),
            ..scenario
        };
        // These are there for progress. Any other must show a fork, or harm to a client.
        let is_for_progress = matches!(
            condition,
            Condition::StartOverAlone
                | Condition::OneClusterYields
                | Condition::LeaveKeepsQuorum
                | Condition::OlderWounds
                | Condition::EndIsFinal
                | Condition::SilenceAborts
        );
        let is_transactional = *condition as usize >= Condition::WriteWaits as usize;
        let among = env::var("AMONG").unwrap_or_default();
        let mut weakened = Vec::from_iter(scenario::random().into_iter().map(weaken));
        weakened.retain(|scenario| {
            scenario.has_transactions() == is_transactional
                && among.split(',').any(|name| scenario.name.starts_with(name))
        });
        find_if_stale(&path, is_for_progress, &weakened);

        let (scenario, actions) = check_file(&path, false);
        assert_eq!(scenario.without, Some(*condition));
        let failure = schedule::replay(World::new(&scenario), &actions).unwrap_err();
        assert_eq!(
            failure.violation.is_liveness(),
            is_for_progress,
            "{condition:?}"
        );

        let whole = Scenario {
            without: None,
            ..scenario
        };
        assert!(
            schedule::replay(World::new(&whole), &actions).is_ok(),
            "it also fails with {condition:?}"
        );
    }
}

#[test]
fn each_limit_of_the_guarantees_has_a_counterexample() {
    for scenario in scenario::limits()
        .into_iter()
        .filter(|scenario| is_selected(scenario.name))
    {
        let path = directory("limits").join(format!("{}.txt", scenario.name));
        find_if_stale(&path, false, &[scenario]);
        check_file(&path, false);
    }
}

#[test]
fn written_schedules_run_as_written() {
    for entry in fs::read_dir(directory("schedules"))
        .unwrap()
        .map(Result::unwrap)
    {
        if is_selected(&entry.file_name().to_string_lossy()) {
            check_file(&entry.path(), true);
        }
    }
}

#[test]
fn results_of_a_crashed_coordinator_do_not_hold_up_others() {
    let scenario = Scenario {
        backlog_bytes_max: 1 << 16,
        ..Scenario::named("one-copy")
    };
    let mut node = World::new(&scenario).node(0).clone();
    let slot = data::slot_of(0);
    let epoch = node.routes.row(slot).unwrap().epoch;

    // How many requests a coordinator can finish while its oldest one is stuck.
    let mut window = |coordinator| {
        let ids = (1..10_000).map(|number| RequestId {
            coordinator: Instance(coordinator),
            number,
        });
        let requests = ids.map(|id| Request {
            slot,
            epoch,
            id,
            watermark: 0,
        });
        requests
            .take_while(|request| {
                node.execute(&mut Io::default(), *request, node.store.run(0, Op::Set(0)))
            })
            .count()
    };

    let crashed = window(100);
    assert!((500..2000).contains(&crashed), "{crashed}");
    assert!((crashed / 4..crashed / 2).contains(&window(101)));
}
