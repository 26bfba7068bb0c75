//! Runs whole clusters on a simulated network and clock, each from a seed: a seed that fails once fails again. A few need
//! several tries, probably because tokio's `watch` wakes its waiters in a random order.
//!
//! `SEEDS=5000 make simulate` runs 5000 new seeds, `SEED=17 make simulate` runs one with its logs. `seeds.rs` has the seeds that
//! failed once.

mod client;
mod floors;
mod logs;
mod operation;
mod record;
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

use crate::floors::{Counts, Kind};
use crate::record::Count;
use crate::run::Verdict;

/// How many failures of a seed are printed.
const FAILURES_SHOWN: usize = 3;
const SEEDS_SHOWN: usize = 12;

thread_local! {
    /// Panics of this thread. The simulation catches panics of tasks and would go on.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Runs one seed. Returns what was counted, and how the seed failed, if it did.
fn try_seed(seed: u64) -> (Option<(Kind, Count)>, Option<Failed>) {
    PANICS.take();
    let caught = std::panic::catch_unwind(|| run::run(seed));
    let panics = PANICS.take();
    let Ok(Verdict { schedule, history, mut failures }) = caught else {
        return (None, Some(Failed { seed, schedule: String::new(), failures: panics }));
    };
    failures.extend(panics);
    let count = (Kind::of(&schedule), history.count(&schedule));
    (Some(count), (!failures.is_empty()).then(|| Failed { seed, schedule: schedule.to_string(), failures }))
}

struct Failed {
    seed: u64,
    schedule: String,
    failures: Vec<String>,
}

impl Failed {
    /// The kinds of its failures: their first words.
    fn kinds(&self) -> BTreeSet<&str> {
        self.failures.iter().filter_map(|failure| failure.split([':', '\n']).next()).collect()
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failed { seed, schedule, failures } = self;
        let count = failures.len();
        writeln!(out, "seed {seed} fails in {count} ways; again: SEED={seed} make simulate\n{schedule}")?;
        failures.iter().take(FAILURES_SHOWN).try_for_each(|failure| writeln!(out, "{failure}"))
    }
}

/// The results of many seeds.
#[derive(Default)]
struct Tried {
    seeds: u64,
    counts: Counts,
    failed: Vec<Failed>,
}

fn note_panics() {
    let shown = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()));
        shown(panic);
    }));
}

#[test]
fn promises_hold_whatever_breaks() {
    note_panics();
    if let Some(seed) = from_environment("SEED") {
        logs::show();
        let (count, failed) = try_seed(seed);
        eprintln!("{count:?}");
        if let Some(failed) = &failed {
            eprintln!("{failed}");
        }
        return assert!(failed.is_none(), "seed {seed} fails");
    }
    let until_failure = std::env::var_os("UNTIL_FAILURE").is_some();
    let step = from_environment("STEP").map_or(1, |step| step.max(1) as usize);
    let seeds = seeds::choose(from_environment("FIRST"), from_environment("SEEDS"), step, !until_failure);
    let (next, tried, started) = (AtomicUsize::new(0), Mutex::new(Tried::default()), Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) else { return };
                    if until_failure && !tried.lock().failed.is_empty() {
                        return;
                    }
                    let (count, failure) = try_seed(*seed);
                    let mut tried = tried.lock();
                    tried.seeds += 1;
                    if let Some((kind, count)) = count {
                        tried.counts.add(kind, count);
                    }
                    if let Some(failure) = failure {
                        eprintln!("{failure}");
                        tried.failed.push(failure);
                    }
                }
            });
        }
    });
    summarize(&tried.into_inner(), started.elapsed());
}

fn summarize(tried: &Tried, took: Duration) {
    let Tried { seeds, counts, failed } = tried;
    let mut seeds_of = BTreeMap::<&str, Vec<u64>>::new();
    for one in failed {
        one.kinds().into_iter().for_each(|kind| seeds_of.entry(kind).or_default().push(one.seed));
    }
    eprintln!("{seeds} seeds in {:.0} s, {} failed", took.as_secs_f64(), failed.len());
    for (kind, mut seeds) in seeds_of {
        seeds.sort_unstable();
        eprintln!("{:5} {kind}: {:?}", seeds.len(), &seeds[..seeds.len().min(SEEDS_SHOWN)]);
    }
    eprintln!("{counts}");
    assert!(failed.is_empty(), "{} of {seeds} seeds fail", failed.len());
    assert_eq!(counts.below_floor(), [], "too little is checked strictly");
}

#[test]
fn the_same_seed_gives_the_same_history() {
    // In this seed a node resumes again and again, so that many things are ready at once.
    let seed = from_environment("SEED").unwrap_or(29_969_490_025);
    let runs = [(); 2].map(|()| std::thread::spawn(move || run::run(seed).history));
    let [first, second] = runs.map(|run| run.join().unwrap());
    // Operations that end in the same millisecond may do so in another order: tokio's `watch` wakes its waiters in a random one.
    let [first, second] =
        [first, second].map(|history| history.operations.iter().map(ToString::to_string).collect::<Vec<_>>());
    let differ = first.iter().zip(&second).find(|(a, b)| a != b);
    assert!(differ.is_none() && first.len() == second.len(), "{differ:?}");
}
