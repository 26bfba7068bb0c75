//! Calls, time, errors, hits and misses by command: the one source of `/metrics` and `INFO`.
//!
//! These are plain atomics and not `prometheus` types, so that a call costs two additions, and so
//! that a command has time series only once it is used.
//!
//! Invariant: command names and error codes are `'static`, so clients cannot create any number of
//! time series.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_types::NodeId;

use super::{Access, Protocol};

/// The upper bounds of the latency buckets, in microseconds: from a local hit to a request that
/// times out.
pub const LATENCY_BOUNDS_US: [u64; 17] = [
    10, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    750_000, 1_000_000, 2_500_000,
];
/// The number of latency buckets. The last has no upper bound.
pub const LATENCY_BUCKETS: usize = LATENCY_BOUNDS_US.len() + 1;
/// The limit on [`CommandName::index`].
const NAMES_MAX: usize = 384;

/// The name under which a command is counted.
#[derive(Debug, PartialEq, Eq)]
pub struct CommandName {
    /// A number below 384 that no other command of the same protocol has.
    pub index: usize,
    /// The name, in lowercase.
    pub name: &'static str,
    /// What the command does with keys.
    pub access: Access,
}

/// The statistics of all commands that a node has received.
pub struct Commands([Box<[OnceLock<Box<CommandStats>>]>; Protocol::TEXTS.len()]);

/// The statistics of one command in one protocol.
pub struct CommandStats {
    /// How the command arrived.
    pub protocol: Protocol,
    /// The command.
    pub command: &'static CommandName,
    /// The calls by latency.
    buckets: [AtomicU64; LATENCY_BUCKETS],
    nanoseconds: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
    rejected: AtomicU64,
    errors: Mutex<BTreeMap<&'static str, u64>>,
}

impl Commands {
    pub(super) fn new() -> Commands {
        Commands(Protocol::TEXTS.map(|_| (0..NAMES_MAX).map(|_| OnceLock::new()).collect()))
    }

    /// Returns the statistics of a command.
    #[inline]
    pub fn of(&self, protocol: Protocol, command: &'static CommandName) -> &CommandStats {
        self.0[protocol as usize][command.index].get_or_init(|| {
            let (buckets, nanoseconds, hits, misses, rejected, errors) = Default::default();
            Box::new(CommandStats {
                protocol,
                command,
                buckets,
                nanoseconds,
                hits,
                misses,
                rejected,
                errors,
            })
        })
    }

    /// Returns the commands that have been used.
    pub fn iter(&self) -> impl Iterator<Item = &CommandStats> {
        self.0
            .iter()
            .flatten()
            .filter_map(|stats| Some(&**stats.get()?))
    }

    /// The number of lookups that found their key.
    #[must_use]
    pub fn hits(&self) -> u64 {
        self.iter().map(|stats| stats.hits.load(Relaxed)).sum()
    }

    /// The number of lookups that did not find their key.
    #[must_use]
    pub fn misses(&self) -> u64 {
        self.iter().map(|stats| stats.misses.load(Relaxed)).sum()
    }

    /// Writes the metrics in the Prometheus text format.
    pub(super) fn render(&self, out: &mut String, node: &NodeId) -> fmt::Result {
        for (name, help, count) in [
            (
                "cache_hits_total",
                "Lookups by this node's clients that found the key.",
                self.hits(),
            ),
            (
                "cache_misses_total",
                "Lookups by this node's clients that did not find the key.",
                self.misses(),
            ),
        ] {
            writeln!(
                out,
                "# HELP {name} {help}\n# TYPE {name} counter\n{name}{{node=\"{node}\"}} {count}"
            )?;
        }

        for Family {
            name,
            kind,
            help,
            write,
        } in FAMILIES
        {
            writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
            for stats in self.iter() {
                let (command, protocol) = (stats.command.name, stats.protocol.as_str());
                write(
                    stats,
                    out,
                    name,
                    &format!("command=\"{command}\",protocol=\"{protocol}\",node=\"{node}\""),
                )?;
            }
        }
        Ok(())
    }
}

impl CommandStats {
    /// Counts `calls` calls, each of which took `elapsed`.
    #[inline]
    pub fn add_calls(&self, calls: u64, elapsed: Duration) {
        let nanoseconds = elapsed.as_nanos() as u64;
        let bucket = LATENCY_BOUNDS_US
            .iter()
            .take_while(|bound| **bound * 1000 < nanoseconds)
            .count();
        self.buckets[bucket].fetch_add(calls, Relaxed);
        add(&self.nanoseconds, calls * nanoseconds);
    }

    /// Counts lookups.
    #[inline]
    pub fn add_lookups(&self, hits: u32, misses: u32) {
        add(&self.hits, hits.into());
        add(&self.misses, misses.into());
    }

    /// Counts `count` errors. As in Redis, a command that `is_rejected` before it runs is not a
    /// call.
    pub fn add_errors(&self, code: &'static str, count: u64, is_rejected: bool) {
        *self.errors.lock().entry(code).or_default() += count;
        add(&self.rejected, if is_rejected { count } else { 0 });
    }

    /// The number of calls, including those that failed.
    pub fn calls(&self) -> u64 {
        self.buckets.iter().map(|calls| calls.load(Relaxed)).sum()
    }

    /// The calls in each bucket of [`LATENCY_BOUNDS_US`].
    pub fn buckets(&self) -> [u64; LATENCY_BUCKETS] {
        self.buckets.each_ref().map(|calls| calls.load(Relaxed))
    }

    /// The total time of the calls.
    pub fn time(&self) -> Duration {
        Duration::from_nanos(self.nanoseconds.load(Relaxed))
    }

    /// How many of the [errors](CommandStats::errors) are not calls.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Relaxed)
    }

    /// The number of errors by code.
    pub fn errors(&self) -> BTreeMap<&'static str, u64> {
        self.errors.lock().clone()
    }

    /// The cumulative histogram of the calls: each bucket's upper bound in seconds, and the calls
    /// up to it.
    pub fn histogram(&self) -> Vec<(f64, f64)> {
        let bounds = LATENCY_BOUNDS_US
            .iter()
            .map(|us| *us as f64 / 1e6)
            .chain([f64::INFINITY]);
        let calls = self.buckets.iter().scan(0, |sum, calls| {
            *sum += calls.load(Relaxed);
            Some(*sum as f64)
        });
        bounds.zip(calls).collect()
    }

    fn write_calls(&self, out: &mut String, name: &str, labels: &str) -> fmt::Result {
        writeln!(
            out,
            "{name}{{access=\"{}\",{labels}}} {}",
            self.command.access.as_str(),
            self.calls()
        )
    }

    fn write_histogram(&self, out: &mut String, name: &str, labels: &str) -> fmt::Result {
        let histogram = self.histogram();
        let (_, calls) = histogram[LATENCY_BOUNDS_US.len()];
        if self.protocol == Protocol::Script || calls == 0.0 {
            return Ok(());
        }
        for (bound, calls) in &histogram[..LATENCY_BOUNDS_US.len()] {
            writeln!(out, "{name}_bucket{{{labels},le=\"{bound}\"}} {calls}")?;
        }
        writeln!(out, "{name}_bucket{{{labels},le=\"+Inf\"}} {calls}")?;
        writeln!(
            out,
            "{name}_sum{{{labels}}} {}\n{name}_count{{{labels}}} {calls}",
            self.time().as_secs_f64()
        )
    }

    fn write_lookups(&self, out: &mut String, name: &str, labels: &str) -> fmt::Result {
        match [&self.hits, &self.misses].map(|count| count.load(Relaxed)) {
            [0, 0] => Ok(()),
            [hits, misses] => {
                writeln!(out, "{name}{{result=\"hit\",{labels}}} {hits}")?;
                writeln!(out, "{name}{{result=\"miss\",{labels}}} {misses}")
            }
        }
    }

    fn write_errors(&self, out: &mut String, name: &str, labels: &str) -> fmt::Result {
        for (code, count) in self.errors() {
            writeln!(out, "{name}{{code=\"{code}\",{labels}}} {count}")?;
        }
        Ok(())
    }
}

/// A metric that has time series for each command.
struct Family {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    /// Writes a command's samples, given the metric's name and the command's labels.
    write: fn(&CommandStats, &mut String, &str, &str) -> fmt::Result,
}

const FAMILIES: [Family; 4] = [
    Family {
        name: "shoal_commands_total",
        kind: "counter",
        help: "Commands executed for this node's clients. Those that a script calls have the protocol script.",
        write: CommandStats::write_calls,
    },
    Family {
        name: "shoal_command_duration_seconds",
        kind: "histogram",
        help: "Time to execute a command, including forwarding and replication, in seconds.",
        write: CommandStats::write_histogram,
    },
    Family {
        name: "shoal_command_lookups_total",
        kind: "counter",
        help: "Keys that commands have looked up, by result (hit or miss).",
        write: CommandStats::write_lookups,
    },
    Family {
        name: "shoal_command_errors_total",
        kind: "counter",
        help: "Commands that failed or were rejected, by error code.",
        write: CommandStats::write_errors,
    },
];

/// Skips a zero, because writing a cache line that other threads use is what costs time.
fn add(counter: &AtomicU64, amount: u64) {
    if amount > 0 {
        counter.fetch_add(amount, Relaxed);
    }
}

/// Estimates a quantile of a [cumulative histogram](CommandStats::histogram) by linear
/// interpolation within its bucket, as Prometheus' `histogram_quantile` does. `fraction` is above 0
/// and at most 1. Returns `None` if the histogram is empty.
#[must_use]
pub fn quantile(histogram: &[(f64, f64)], fraction: f64) -> Option<f64> {
    let rank = fraction * histogram.last().filter(|(_, count)| *count > 0.0)?.1;
    let index = histogram.iter().position(|(_, count)| *count >= rank)?;
    let (lower, below) = index
        .checked_sub(1)
        .map_or((0.0, 0.0), |previous| histogram[previous]);
    let (upper, count) = histogram[index];
    Some(if upper.is_finite() {
        lower + (upper - lower) * (rank - below) / (count - below)
    } else {
        lower
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_lies_in_the_bucket_of_its_call() {
        let commands = Commands::new();
        let stats = commands.of(
            Protocol::Redis,
            &CommandName {
                index: 0,
                name: "get",
                access: Access::Read,
            },
        );
        assert_eq!(quantile(&stats.histogram(), 0.5), None);
        stats.add_calls(2, Duration::from_millis(500));
        stats.add_calls(2, Duration::from_secs(9));
        let quantiles = [0.25, 0.5, 1.0].map(|fraction| quantile(&stats.histogram(), fraction));
        assert_eq!(quantiles, [0.375, 0.5, 2.5].map(Some));
    }
}
