//! Deterministic simulation tests. Each run simulates a whole cluster, including its network and
//! clocks. A run is generated from a single seed, so failures can be reproduced.
//!
//! `SEEDS=5000 make simulate` runs 5000 new seeds. `SEED=17 make simulate` replays one seed with
//! logging. `FIRST=3 STEP=4 make simulate` runs seeds 3, 7, 11 and so on, which all test a full
//! cache. [`schedule::Schedule::generate`] lists which seeds test which faults.

mod bugs;
mod client;
mod coverage;
mod history;
mod logs;
mod operation;
mod restarts;
mod run;
mod scenarios;
mod schedule;
mod seeds;
mod world;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::coverage::{Coverage, ScheduleKind};
use crate::history::OpCounts;
use crate::run::{RunResult, WORKLOAD_MS};
use crate::schedule::{AnomalyCounts, Schedule};

/// Maximum number of failures printed per seed.
const FAILURES_SHOWN: usize = 3;
const SEEDS_SHOWN: usize = 12;

thread_local! {
    /// Panics recorded on this thread. The simulation catches task panics and continues, so they
    /// would otherwise go unnoticed.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

fn env_u64(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// A seed's operation counts, the allowed anomalies that occurred, and its failures, if any.
type SeedResult = (
    Option<(ScheduleKind, OpCounts)>,
    AnomalyCounts,
    Option<FailedSeed>,
);

fn run_seed(seed: u64) -> SeedResult {
    PANICS.take();
    let caught = std::panic::catch_unwind(|| run::run(seed));
    let panics = PANICS.take();
    let Ok(RunResult {
        schedule,
        history,
        mut failures,
        anomalies,
    }) = caught
    else {
        let failed = FailedSeed {
            seed,
            schedule: String::new(),
            failures: panics,
        };
        return (None, AnomalyCounts::default(), Some(failed));
    };

    failures.extend(panics);
    let count = (ScheduleKind::of(&schedule), history.count(&schedule));
    (
        Some(count),
        anomalies,
        (!failures.is_empty()).then(|| FailedSeed {
            seed,
            schedule: schedule.to_string(),
            failures,
        }),
    )
}

fn run_restarts(seed: u64) -> SeedResult {
    PANICS.take();
    let caught = std::panic::catch_unwind(|| restarts::run(seed));
    let (schedule, mut failures) = caught.unwrap_or_default();
    failures.extend(PANICS.take());

    let failed = (!failures.is_empty()).then_some(FailedSeed {
        seed,
        schedule,
        failures,
    });
    (None, AnomalyCounts::default(), failed)
}

struct FailedSeed {
    seed: u64,
    schedule: String,
    failures: Vec<String>,
}

impl FailedSeed {
    /// Returns the distinct failure categories. A category is the part of a failure message before
    /// the first colon or newline.
    fn kinds(&self) -> BTreeSet<&str> {
        self.failures
            .iter()
            .filter_map(|failure| failure.split([':', '\n']).next())
            .collect()
    }
}

impl fmt::Display for FailedSeed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FailedSeed {
            seed,
            schedule,
            failures,
        } = self;
        let count = failures.len();
        writeln!(
            out,
            "seed {seed} fails with {count} violations; to reproduce: SEED={seed} make simulate\n{schedule}"
        )?;
        for failure in failures.iter().take(FAILURES_SHOWN) {
            writeln!(out, "{failure}")?;
        }
        Ok(())
    }
}

/// The aggregated results of many seeds.
#[derive(Default)]
struct Results {
    seeds: u64,
    counts: Coverage,
    anomalies: AnomalyCounts,
    failed: Vec<FailedSeed>,
}

fn record_panics() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()));
        previous_hook(panic);
    }));
}

#[test]
fn promises_hold_under_random_faults() {
    check_seeds(run_seed);
}

#[test]
fn keys_stay_current_across_random_restarts() {
    check_seeds(run_restarts);
}

fn check_seeds(run_seed: fn(u64) -> SeedResult) {
    record_panics();
    if let Some(seed) = env_u64("SEED") {
        let (count, anomalies, failed) = run_seed(seed);
        eprintln!("{count:?}\n{anomalies}");
        if let Some(failed) = &failed {
            eprintln!("{failed}");
        }
        return assert!(failed.is_none(), "seed {seed} fails");
    }

    let until_failure = std::env::var_os("UNTIL_FAILURE").is_some();
    let step = env_u64("STEP").map_or(1, |step| step.max(1) as usize);
    let seeds = seeds::choose(env_u64("FIRST"), env_u64("SEEDS"), step);
    let (next, results, started) = (
        AtomicUsize::new(0),
        Mutex::new(Results::default()),
        Instant::now(),
    );

    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) else {
                        return;
                    };
                    if until_failure && !results.lock().failed.is_empty() {
                        return;
                    }

                    let (count, anomalies, failure) = run_seed(*seed);
                    let mut results = results.lock();
                    results.seeds += 1;
                    results.anomalies += anomalies;
                    if let Some((kind, count)) = count {
                        results.counts.add(kind, count);
                    }
                    if let Some(failure) = failure {
                        eprintln!("{failure}");
                        results.failed.push(failure);
                    }
                }
            });
        }
    });

    summarize(&results.into_inner(), started.elapsed());
}

fn summarize(results: &Results, elapsed: Duration) {
    let Results {
        seeds,
        counts,
        anomalies,
        failed,
    } = results;
    let mut seeds_by_kind = BTreeMap::<&str, Vec<u64>>::new();
    for failure in failed {
        for kind in failure.kinds() {
            seeds_by_kind.entry(kind).or_default().push(failure.seed);
        }
    }

    eprintln!(
        "{seeds} seeds in {:.0} s, {} failed",
        elapsed.as_secs_f64(),
        failed.len()
    );
    for (kind, mut seeds) in seeds_by_kind {
        seeds.sort_unstable();
        eprintln!(
            "{:5} {kind}: {:?}",
            seeds.len(),
            &seeds[..seeds.len().min(SEEDS_SHOWN)]
        );
    }
    eprintln!("{counts}\n{anomalies}");

    assert!(
        failed.is_empty(),
        "{} of {seeds} seeds failed",
        failed.len()
    );
    assert_eq!(
        counts.below_minimum(),
        [],
        "strict read coverage is below the minimum"
    );
}

#[test]
#[cfg_attr(
    not(tokio_unstable),
    ignore = "`make test` builds tokio so that it can be seeded"
)]
fn same_seed_produces_same_history() {
    // The default seed is a hard case for determinism: it repeatedly pauses and resumes a node, so
    // many tasks become ready at the same time.
    let is_hard = |schedule: Schedule| schedule.targets_writes() && schedule.events.len() > 10;
    let seed = env_u64("SEED")
        .or_else(|| (0..).find(|seed| is_hard(Schedule::generate(*seed, WORKLOAD_MS))));
    let seed = seed.expect("some seed should pause a node repeatedly");

    let runs = [(); 2].map(|()| std::thread::spawn(move || run::run(seed).history));
    let [first, second] = runs.map(|run| run.join().unwrap());

    let [first, second] = [first, second].map(|history| {
        history
            .operations
            .iter()
            .map(|operation| format!("{operation:?}"))
            .collect::<Vec<_>>()
    });
    let mismatch = first.iter().zip(&second).find(|(a, b)| a != b);
    assert!(
        mismatch.is_none() && first.len() == second.len(),
        "{mismatch:?}"
    );
}
