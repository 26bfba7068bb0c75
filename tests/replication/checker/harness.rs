//! Runs scenarios and files for the tests, as the environment's variables select.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use std::{env, fs, thread};

use crate::action::Action;
use crate::scenario::Scenario;
use crate::schedule::{self, Counterexample};
use crate::search;

pub(crate) fn sample(scenario: &Scenario) -> Result<String, Counterexample> {
    let first = number("FIRST", 0);
    let count = number("SCHEDULES", 500);
    match search::sample(scenario, first..first + count).next() {
        None => Ok(format!("{count} schedules")),
        Some((seed, counterexample)) => {
            println!("{}: seed {seed} fails", scenario.name);
            Err(counterexample)
        }
    }
}

pub(crate) fn exhaust(scenario: &Scenario) -> Result<String, Counterexample> {
    search::exhaust(scenario).map(|states| format!("{states} states"))
}

/// Checks the scenarios on all cores, and prints a short schedule for each that fails.
pub(crate) fn check_each(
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
pub(crate) fn check_file(path: &Path, holds: bool) -> (Scenario, Vec<Action>) {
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
pub(crate) fn find_if_stale(path: &Path, is_liveness: bool, scenarios: &[Scenario]) {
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

pub(crate) fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn is_rewriting() -> bool {
    number("REWRITE", 0) == 1
}

pub(crate) fn is_selected(name: &str) -> bool {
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
