//! Selects the seeds for a test run.
//!
//! There is no list of regression seeds, because a seed produces different faults after any change
//! to the fault generators. When a seed exposes a bug, reproduce the bug as a test in the
//! `scenarios` module.

/// The default number of seeds per run. Set the `SEEDS` environment variable to override it.
const DEFAULT_SEEDS: u64 = 30;

/// Returns the seeds for one run.
///
/// - `first`: the first seed. Defaults to 0, so that `make test` always runs the same seeds.
/// - `seeds`: the number of seeds.
/// - `step`: the increment between seeds. `seed % 16` selects the kind of faults, so a step of 16
///   tests a single kind. See [`crate::schedule::Schedule::generate`].
pub(crate) fn choose(first: Option<u64>, seeds: Option<u64>, step: usize) -> Vec<u64> {
    let first = first.unwrap_or(0);
    let count = seeds.unwrap_or(DEFAULT_SEEDS);
    let command = format!("FIRST={first} SEEDS={count} STEP={step} make simulate");
    eprintln!("seeds start at {first}; to reproduce: {command}");
    (first..).step_by(step).take(count as usize).collect()
}
