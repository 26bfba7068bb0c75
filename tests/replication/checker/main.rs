//! The model checker of `shoal-replication`. It drives the code that ships, on two to five nodes.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `SCHEDULES=100000` | The number of random schedules for each scenario. |
//! | `FIRST=7` | The first seed. |
//! | `ONLY=partition,quorum` | Only the scenarios or files whose names start like this. |
//! | `REWRITE=1` | Updates the files, and searches for the counterexamples that are missing or no longer fail. |
//! | `TRACE=1` | Prints the packets and states of a schedule. |
//!
//! A failure prints as a schedule. Fix it, and keep the schedule in `schedules/`.

mod action;
mod data;
mod node;
mod oracle;
mod packet;
mod scenario;
mod schedule;
mod search;
mod set;
mod topology;
mod transaction;
mod world;

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use std::{env, fs, thread};

use shoal_replication::logs::{Request, RequestId};
use shoal_replication::{Condition, History, Instance};

use self::action::Action;
use self::data::Op;
use self::node::Io;
use self::scenario::Scenario;
use self::schedule::Counterexample;
use self::world::World;

/// The number of exhaustive scenarios that are quick enough for `make test`.
const QUICK_SEARCHES: usize = 3;

#[test]
fn random_schedules_keep_the_invariants() {
    let first = number("FIRST", 0);
    let count = number("SCHEDULES", 500);
    check_each(scenario::random(), |scenario| {
        match search::sample(scenario, first..first + count).next() {
            None => Ok(format!("{count} schedules")),
            Some((seed, counterexample)) => {
                println!("{}: seed {seed} fails", scenario.name);
                Err(counterexample)
            }
        }
    });
}

#[test]
fn every_state_of_small_scenarios_keeps_the_invariants() {
    check_each(scenario::exhaustive()[..QUICK_SEARCHES].to_vec(), exhaust);
}

#[test]
#[ignore = "takes minutes; `make soak PART=model` runs it"]
fn every_state_of_larger_scenarios_keeps_the_invariants() {
    check_each(scenario::exhaustive().split_off(QUICK_SEARCHES), exhaust);
}

#[test]
fn each_condition_has_a_counterexample() {
    for condition in Condition::ALL
        .iter()
        .filter(|condition| is_selected(&format!("{condition:?}")))
    {
        let path = directory("counterexamples").join(format!("{condition:?}.txt"));
        let weakened = scenario::random().into_iter().map(|scenario| Scenario {
            without: Some(*condition),
            ..scenario
        });

        // A trigger is there for progress. Any other condition must show harm to a client.
        let is_trigger = format!("{condition:?}").starts_with("Elect")
            || matches!(
                condition,
                Condition::OlderWounds
                    | Condition::EndIsFinal
                    | Condition::SilenceAborts
                    | Condition::SilenceRestarts
                    | Condition::HighestRow
                    | Condition::OrphanRowsSpread
            );
        let rule_11 = Condition::Quorum as usize..=Condition::OrphanRowsSpread as usize;
        let is_strict = rule_11.contains(&(*condition as usize))
            || matches!(
                condition,
                Condition::SilenceRestarts
                    | Condition::SweepNeedsQuorum
                    | Condition::QuorumVouches
                    | Condition::CountOnce
                    | Condition::RowsReturn
            );
        let rule_12 = Condition::ExitEndsElections as usize..=Condition::RowsReturn as usize;
        let has_restarts = rule_12.contains(&(*condition as usize))
            || *condition == Condition::ForeignCommitDeletes;
        let weakened = weakened.filter(|scenario| {
            scenario.is_strict() == is_strict && scenario.has_restarts() == has_restarts
        });

        // With one slot and the real length of a history, a counterexample is easier to read and to
        // believe.
        let is_transactional = *condition as usize >= Condition::WriteWaits as usize;
        let is_plain = |scenario: &Scenario| {
            if is_transactional {
                scenario.has_transactions()
            } else {
                scenario.slots == 1
            }
        };
        let needs_floor = matches!(condition, Condition::Floor | Condition::EpochsFromClock);
        let weakened = weakened.filter(|scenario| {
            is_plain(scenario) && (scenario.history_epochs < History::EPOCHS_MAX) == needs_floor
        });
        find_if_stale(&path, is_trigger, &weakened.collect::<Vec<_>>());

        let (scenario, actions) = check_file(&path, false);
        assert_eq!(scenario.without, Some(*condition));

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
    assert!((500..1500).contains(&crashed), "{crashed}");
    assert!((crashed / 4..crashed / 2).contains(&window(101)));
}

fn exhaust(scenario: &Scenario) -> Result<String, Counterexample> {
    search::exhaust(scenario).map(|states| format!("{states} states"))
}

/// Checks the scenarios on all cores, and prints a short schedule for each that fails.
fn check_each(
    scenarios: Vec<Scenario>,
    check: impl Fn(&Scenario) -> Result<String, Counterexample> + Sync,
) {
    let queue = Mutex::new(
        scenarios
            .into_iter()
            .filter(|scenario| is_selected(scenario.name)),
    );
    let next = || queue.lock().expect("no panic holds the lock").next();

    let holds = |scenario: &Scenario| {
        let started = Instant::now();
        let result = check(scenario).map_err(|failure| failure.shrink(scenario));
        match &result {
            Ok(extent) => println!(
                "{} holds in {extent} ({:.1?})",
                scenario.name,
                started.elapsed()
            ),
            Err(failure) => println!("{}", schedule::print(scenario, &failure.actions)),
        }
        result.is_ok()
    };

    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                assert_eq!(
                    std::iter::from_fn(next)
                        .filter(|scenario| !holds(scenario))
                        .count(),
                    0
                );
            });
        }
    });
}

/// Runs a file, and compares all that it shows.
fn check_file(path: &Path, holds: bool) -> (Scenario, Vec<Action>) {
    let name = path.display();
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{name}: {error}"));
    let (scenario, actions, verdict) =
        schedule::parse(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
    let comments: String = text
        .split_inclusive('\n')
        .filter(|line| line.starts_with("//"))
        .collect();
    let actual = comments + &schedule::print(&scenario, &actions);
    assert!(
        verdict.is_ok() == holds,
        "{name} has the wrong outcome:\n{actual}"
    );
    if actual != text {
        assert!(
            is_rewriting(),
            "{name} runs differently; REWRITE=1 accepts this:\n{actual}"
        );
        fs::write(path, actual).expect("the file is writable");
    }
    (scenario, actions)
}

/// With `REWRITE=1`, replaces a file that does not fail by the shortest of some new
/// counterexamples.
fn find_if_stale(path: &Path, is_liveness: bool, scenarios: &[Scenario]) {
    let text = fs::read_to_string(path).unwrap_or_default();

    if !is_rewriting() || matches!(schedule::parse(&text), Ok((.., Err(_)))) {
        return;
    }
    for first in (0..number("SCHEDULES", 10_000)).step_by(100) {
        let failures = scenarios.iter().flat_map(|scenario| {
            search::sample(scenario, first..first + 100)
                .filter(|(_, failure)| failure.violation.is_liveness() == is_liveness)
                .take(2)
                .map(move |(_, failure)| (scenario, failure.shrink(scenario)))
        });
        if let Some((scenario, shortest)) = failures
            .take(6)
            .min_by_key(|(_, failure)| failure.actions.len())
        {
            return fs::write(path, schedule::print(scenario, &shortest.actions))
                .expect("the file is writable");
        }
    }
}

fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn is_rewriting() -> bool {
    number("REWRITE", 0) == 1
}

fn is_selected(name: &str) -> bool {
    env::var("ONLY")
        .unwrap_or_default()
        .split(',')
        .any(|prefix| name.starts_with(prefix))
}

fn number(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} must be a number"))
    })
}
