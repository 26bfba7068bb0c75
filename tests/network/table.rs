//! Measures the client-visible impact of each fault and prints the results as a table. The test
//! fails if the SLO is violated.
//!
//! The SLO applies to nodes that can reach a majority:
//!
//! - No request fails.
//! - No read is stale, and no key is lost.
//! - After the first five seconds of the fault, the p99 latency is at most 50 ms.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_kit::load::{ALL_KINDS, Keys, Load, Outcome, Sample, latencies};
use shoal_kit::net::{Net, is_in_private_network};
use shoal_kit::process::poll;

use crate::fault::{FAULTS, Fault};

const KEYS: usize = 300;
/// Request rate per node.
const PER_SECOND: f64 = 40.0;
const BASELINE: Duration = Duration::from_secs(4);
const TRANSIENT: Duration = Duration::from_secs(5);
const FAULT_DURATION: Duration = Duration::from_secs(17);
/// Maximum time to wait for recovery after the fault ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
const P99_MS_MAX: f64 = 50.0;
/// Number of faults to test concurrently. Each fault is tested in a separate network and needs
/// about one CPU core.
const CONCURRENCY: usize = 2;

const HEADER: &str = "\
| fault | nodes | requests | failed in the first 5 s, after | stale | degraded | p50, p99 before | first 5 s | after | \
log lines per minute | recovery time | bad reads after recovery | SLO |
| --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |";

#[test]
fn sustained_faults_stay_within_the_slo() {
    if !is_in_private_network("table::sustained_faults_stay_within_the_slo") {
        return;
    }

    let chosen: Vec<String> = std::env::var("ONLY")
        .map(|names| names.split_whitespace().map(str::to_owned).collect())
        .unwrap_or_default();
    let faults: Vec<&Fault> = FAULTS
        .iter()
        .filter(|fault| chosen.is_empty() || chosen.iter().any(|name| name == fault.name))
        .collect();
    assert!(!faults.is_empty(), "no fault matches {chosen:?}");

    let (next, measurements) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                while let Some(fault) = faults.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let measurement = measure(fault);
                    println!("{}", measurement.details());
                    measurements.lock().push(measurement);
                }
            });
        }
    });

    let measurements = measurements.into_inner();
    println!("{HEADER}");
    let mut violations = Vec::new();
    for fault in faults {
        let Some(measurement) = measurements
            .iter()
            .find(|measurement| measurement.fault.name == fault.name)
        else {
            continue;
        };
        for group in measurement.groups() {
            println!("{}", measurement.row(&group));
            if group.has_slo && !measurement.meets_slo(&group) {
                violations.push(fault.name);
            }
        }
    }

    assert!(
        violations.is_empty(),
        "SLO violated under faults {violations:?}"
    );
}

/// The measurements for one fault.
struct Measurement {
    fault: &'static Fault,
    samples: Vec<Sample>,
    started: Duration,
    ended: Duration,
    /// The lines that each node logged during the fault.
    logs: Vec<Vec<String>>,
    /// The number of packets that matched the fault's iptables rules.
    packets: u64,
    recovery_time: Option<Duration>,
    /// For each node, the number of keys that it served stale or failed to return after recovery.
    bad_reads: Vec<usize>,
}

/// A set of nodes that is reported as one table row.
struct Group {
    name: String,
    nodes: Vec<usize>,
    /// Whether the SLO applies to these nodes.
    has_slo: bool,
}

fn measure(fault: &'static Fault) -> Measurement {
    let mut net = Net::start(fault.nodes, fault.options());
    let nodes: Vec<_> = net.numbers().map(|node| net.address(node)).collect();
    let keys = Keys::store(KEYS, nodes[0]);
    let load = Load::start(&keys, &nodes, PER_SECOND * nodes.len() as f64, ALL_KINDS);
    sleep(BASELINE);

    let logs = |net: &Net| -> Vec<Vec<String>> {
        let lines = |node| {
            net.cluster[node]
                .log()
                .text()
                .lines()
                .map(str::to_owned)
                .collect()
        };
        net.numbers().map(lines).collect()
    };
    let before = logs(&net);

    let started = load.now();
    let active = fault.inject(&mut net);
    sleep(FAULT_DURATION);
    let ended = load.now();

    let logs = logs(&net)
        .into_iter()
        .zip(before)
        .map(|(mut all, before)| all.split_off(before.len()))
        .collect();
    let packets = net.blocked_packets();

    active.heal(&net);
    let samples = load.stop();
    let healing = Instant::now();
    let recovery_time =
        poll(RECOVERY_TIMEOUT, || net.cluster.is_replicated()).then(|| healing.elapsed());

    let bad_reads = nodes
        .iter()
        .map(|node| keys.stale_at(*node).len())
        .collect();

    Measurement {
        fault,
        samples,
        started,
        ended,
        logs,
        packets,
        recovery_time,
        bad_reads,
    }
}

impl Measurement {
    fn groups(&self) -> Vec<Group> {
        let (affected, healthy) =
            (1..=self.fault.nodes).partition(|node| self.fault.affected.contains(node));
        let label = if self.fault.reaches_majority {
            "affected, with majority"
        } else {
            "affected, without majority"
        };
        vec![
            Group {
                name: "healthy".into(),
                nodes: healthy,
                has_slo: true,
            },
            Group {
                name: label.into(),
                nodes: affected,
                has_slo: self.fault.reaches_majority,
            },
        ]
    }

    /// Returns the samples of the requests that were sent to `group` and scheduled in
    /// `from..until`.
    fn samples_in(
        &self,
        group: &Group,
        from: Duration,
        until: Duration,
    ) -> impl Iterator<Item = &Sample> + Clone {
        let is_selected = |sample: &&Sample| {
            group.nodes.contains(&sample.node) && (from..until).contains(&sample.due)
        };
        // Collect so that the returned iterator does not borrow `group`.
        self.samples
            .iter()
            .filter(is_selected)
            .collect::<Vec<_>>()
            .into_iter()
    }

    fn meets_slo(&self, group: &Group) -> bool {
        let after = latencies(self.samples_in(group, self.started + TRANSIENT, self.ended));
        let bad_reads: usize = group
            .nodes
            .iter()
            .map(|node| self.bad_reads[node - 1])
            .sum();
        self.samples_in(group, self.started, self.ended)
            .filter_map(Sample::fault)
            .count()
            + bad_reads
            == 0
            && after.quantile(0.99) <= P99_MS_MAX
    }

    fn row(&self, group: &Group) -> String {
        let transient_end = self.started + TRANSIENT;
        let count = |from, until, predicate: fn(&Outcome) -> bool| {
            self.samples_in(group, from, until)
                .filter(|sample| predicate(&sample.outcome))
                .count()
        };
        let failed = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
        let span = |from, until| {
            let histogram = latencies(self.samples_in(group, from, until));
            format!(
                "{:.1}, {:.0} ms",
                histogram.median(),
                histogram.quantile(0.99)
            )
        };

        let lines = group
            .nodes
            .iter()
            .map(|node| self.logs[node - 1].len())
            .max()
            .unwrap_or_default();
        let minutes = (self.ended - self.started).as_secs_f64() / 60.0;
        let recovery = self.recovery_time.map_or("timed out".into(), |after| {
            format!("{:.1} s", after.as_secs_f64())
        });

        let mut row = format!("| {} | {} ", self.fault.name, group.name);
        let all = count(self.started, self.ended, |_| true);
        let _ = write!(
            row,
            "| {all} | {}, {} ",
            count(self.started, transient_end, failed),
            count(transient_end, self.ended, failed)
        );

        let stale = count(self.started, self.ended, |outcome| {
            matches!(outcome, Outcome::Stale(_))
        });
        let degraded = count(self.started, self.ended, |outcome| {
            matches!(outcome, Outcome::Degraded)
        });
        let _ = write!(
            row,
            "| {stale} | {degraded} | {} ",
            span(Duration::ZERO, self.started)
        );
        let _ = write!(
            row,
            "| {} | {} ",
            span(self.started, transient_end),
            span(transient_end, self.ended)
        );

        let bad_reads: usize = group
            .nodes
            .iter()
            .map(|node| self.bad_reads[node - 1])
            .sum();
        let _ = write!(
            row,
            "| {:.0} | {recovery} | {bad_reads} ",
            lines as f64 / minutes
        );

        let slo = match (group.has_slo, self.meets_slo(group)) {
            (false, _) => "",
            (true, true) => "met",
            (true, false) => "violated",
        };
        let _ = write!(row, "| {slo} |");
        row
    }

    /// Formats some of the failed requests for debugging, with SLO violations first.
    fn details(&self) -> String {
        let (name, requests) = (self.fault.name, self.samples.len());
        let mut details = format!(
            "{name}: {requests} requests, {} packets dropped or rejected",
            self.packets
        );

        let failures = self
            .samples
            .iter()
            .filter_map(|sample| Some((sample, sample.fault()?)));
        let is_under_slo = |node| {
            self.groups()
                .iter()
                .any(|group| group.has_slo && group.nodes.contains(&node))
        };
        let mut failures: Vec<_> = failures.collect();
        failures.sort_by_key(|(sample, _)| !is_under_slo(sample.node));
        for (sample, reason) in failures.into_iter().take(6) {
            let since = sample.due.as_secs_f64() - self.started.as_secs_f64();
            let _ = write!(details, "\n  at n{} {since:+.2} s: {reason}", sample.node);
        }

        if self
            .groups()
            .iter()
            .any(|group| group.has_slo && !self.meets_slo(group))
        {
            for (node, lines) in self.logs.iter().enumerate() {
                let _ = write!(details, "\n  log of n{}:\n{}", node + 1, lines.join("\n"));
            }
        }
        details
    }
}
