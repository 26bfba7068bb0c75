//! Runs a scenario with each seed, audits the result, and prints its row of the table.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::{env, thread};

use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::audit::audit;
use crate::cluster::Setup;
use crate::monitor::Report;
use crate::run::Run;

/// Runs a scenario on a settled cluster that has a key in every slot.
pub(crate) fn simulate(setup: Setup, scenario: impl Fn(&mut Run)) {
    for_each_seed(setup, scenario, |seed| {
        let mut run = settled(setup);
        run.cluster.rng = SmallRng::seed_from_u64(seed);
        run
    });
}

/// Runs a scenario on hosts that have no nodes yet.
pub(crate) fn simulate_from_scratch(setup: Setup, scenario: impl Fn(&mut Run)) {
    for_each_seed(setup, scenario, |seed| Run::new(setup, seed));
}

/// Returns the number in an environment variable.
pub(crate) fn variable(name: &str) -> Option<u64> {
    env::var(name)
        .ok()
        .map(|text| text.parse().expect("a number"))
}

fn for_each_seed(setup: Setup, scenario: impl Fn(&mut Run), prepare: impl Fn(u64) -> Run) {
    let reports = seeds(setup).map(|seed| {
        let _guard = PrintOnPanic(seed);
        let mut run = prepare(seed);
        scenario(&mut run);
        audit(&mut run);
        run.cluster.world.monitor.report
    });
    print_row(setup, &reports.collect::<Vec<_>>());
}

fn seeds(setup: Setup) -> Range<u64> {
    let first = variable("SEED").unwrap_or(1);
    first
        ..first
            + if setup.is_large() {
                1
            } else {
                variable("RUNS").unwrap_or(1)
            }
}

/// A cold start costs more than most scenarios, so they share one for each setup.
fn settled(setup: Setup) -> Run {
    static RUNS: Mutex<BTreeMap<Setup, Run>> = Mutex::new(BTreeMap::new());
    let start = || {
        let mut run = Run::new(setup, 0);
        run.cluster.start(&Vec::from_iter(0..setup.nodes));
        run.settle();
        run.fill();
        audit(&mut run);
        run.reset_report();
        // A clone has none of the spare capacity that the start has left in the queues.
        run.clone()
    };
    RUNS.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .entry(setup)
        .or_insert_with(start)
        .clone()
}

fn print_row(setup: Setup, reports: &[Report]) {
    let worst = |measure: fn(&Report) -> u64| reports.iter().map(measure).max().unwrap_or(0);
    println!(
        "\n| {:<76} | write {:>4} ms | any slot {:>4} ms | read {:>4} ms | settled {:>4} ms | {:>6} elections | seeds {:?} |",
        thread::current()
            .name()
            .unwrap_or_default()
            .trim_start_matches("scenarios::"),
        worst(|report| report.write_wait),
        worst(|report| report.outage),
        worst(|report| report.read_wait),
        worst(|report| report.settling),
        worst(|report| report.elections.len() as u64),
        seeds(setup),
    );
}

struct PrintOnPanic(u64);

impl Drop for PrintOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("to repeat this run, set SEED={}", self.0);
        }
    }
}
