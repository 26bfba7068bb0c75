//! Checks the guarantees of a cluster whose memory is full, and measures its performance. The
//! baseline is a Redis primary with one replica. Run with `make bench NAME=full`.
//!
//! To run only some benchmarks, pass their names (see `ROWS` below). The run fails if a measurement
//! exceeds its limit.
//!
//! - `--base BINARY`: the baseline binary. Without it, `hit` is skipped, and `traces` compares with
//!   Redis.
//! - `--traces DIR`: the `*.trace.xz` files that `traces` replays. Without it, `traces` is skipped.
//! - `--reads N`: how many reads of each trace are replayed.
//! - `--keys N`: the number of keys in `million`, `scan` and `join`. Lower it for a quick run.
//! - `--rounds N`: the number of interleaved rounds of `misses`, `scan` and `hit`.

mod cost;
mod faults;
mod hit_ratio;
mod size;

use std::time::Instant;

type Row = (&'static str, fn(&mut Report));

const ROWS: [Row; 9] = [
    ("hot", hit_ratio::kill),
    ("traces", hit_ratio::traces),
    ("misses", cost::misses),
    ("scan", cost::scan),
    ("million", size::million),
    ("join", size::join),
    ("pause", hit_ratio::pause),
    ("hit", cost::hit),
    ("faults", faults::run),
];

fn main() {
    shoal_kit::measurements::print_builds();

    // Skip each `--flag` and its value. The remaining arguments are benchmark names.
    let (mut arguments, mut chosen) = (std::env::args().skip(1), Vec::new());
    while let Some(argument) = arguments.next() {
        if argument.starts_with("--") {
            arguments.next();
        } else {
            let row = ROWS.iter().find(|(name, _)| *name == argument);
            chosen.push(
                *row.unwrap_or_else(|| panic!("{argument} is not in {:?}", ROWS.map(|row| row.0))),
            );
        }
    }

    let mut report = Report::default();
    for (name, run) in if chosen.is_empty() {
        ROWS.to_vec()
    } else {
        chosen
    } {
        println!("{name}");
        let started = Instant::now();
        run(&mut report);
        println!("  took {:.0} s", started.elapsed().as_secs_f64());
    }

    assert!(
        report.exceeded.is_empty(),
        "limits exceeded: {:#?}",
        report.exceeded
    );
}

/// Prints measurements and remembers those that exceed their limits.
#[derive(Default)]
struct Report {
    exceeded: Vec<String>,
}

impl Report {
    fn at_most(&mut self, name: &str, figure: f64, limit: f64, details: &str) {
        let passed = figure <= limit;
        let verdict = if passed { "ok" } else { "FAILED" };
        let figure = (figure * 100.0).round() / 100.0;
        println!("  {name:52}{figure:>9}  limit {limit:<5}{verdict:7}{details}");
        if !passed {
            self.exceeded.push(name.to_owned());
        }
    }
}
