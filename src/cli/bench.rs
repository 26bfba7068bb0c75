//! `shoal bench`: a load generator that simulates many clients and reports throughput and latency.
//!
//! With `--rate`, latency is measured from the scheduled send time, not the actual one. A long
//! stall therefore counts against every request that it delays. This avoids coordinated omission
//! (Gil Tene, "How NOT to Measure Latency").

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use rand::distr::Distribution;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rand_distr::Zipf;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Failure, Target, output};
use crate::client::{Client, ClientError};
use crate::config::{Count, Size, Span};

/// Prefix of the benchmark's keys. The keys expire a few minutes after the run.
const PREFIX: &str = "shoal-bench";
const TTL_AFTER_RUN: Duration = Duration::from_secs(300);
/// Number of keys per batch when preloading.
const PRELOAD_BATCH_SIZE: usize = 10_000;
/// Upper bound of the latency histograms, in microseconds. No request takes this long.
const LATENCY_US_MAX: u64 = 60_000_000;
const PERCENTILES: [(&str, f64); 5] = [
    ("p50", 0.5),
    ("p90", 0.9),
    ("p99", 0.99),
    ("p99.9", 0.999),
    ("max", 1.0),
];

#[derive(Args, Debug)]
pub(super) struct BenchArgs {
    /// Duration of the measurement: 1s to 1h
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    duration: Span<1000, 3_600_000>,
    /// Duration of the warm-up, which is not measured: 0s to 1h
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    warm_up: Span<0, 3_600_000>,
    /// Number of concurrent callers: 1 to 10000
    #[arg(long, value_name = "N", default_value = "64")]
    callers: Count<1, 10_000>,
    /// Target rate in requests per second, across all callers [default: unlimited]
    #[arg(long, value_name = "N")]
    rate: Option<Count<1, 10_000_000>>,
    /// Number of keys: 1 to 100000000
    #[arg(long, value_name = "N", default_value = "10000")]
    keys: Count<1, 100_000_000>,
    /// Size of each value: 0B to 64MiB
    #[arg(long, value_name = "SIZE", default_value = "100B")]
    value_size: Size<0, { 64 << 20 }>,
    /// Fraction of requests that are reads, from 0 to 1; the rest are writes
    #[arg(long, value_name = "SHARE", default_value = "0.9", value_parser = parse_fraction)]
    reads: f64,
    /// Pick keys from a Zipf distribution with this exponent, which must be greater than 0. An
    /// exponent of about 1 is typical of web traffic [default: uniform]
    #[arg(long, value_name = "EXPONENT", value_parser = parse_exponent)]
    zipf: Option<f64>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    let fraction = text
        .parse()
        .ok()
        .filter(|fraction| (0.0..=1.0).contains(fraction));
    fraction.ok_or_else(|| "must be a number from 0 to 1".into())
}

fn parse_exponent(text: &str) -> Result<f64, String> {
    let exponent = text
        .parse()
        .ok()
        .filter(|exponent: &f64| exponent.is_finite() && *exponent > 0.0);
    exponent.ok_or_else(|| "must be a number greater than 0".into())
}

/// Latencies, misses and errors recorded by one or more callers (simulated clients).
struct Stats {
    reads: Histogram<u64>,
    writes: Histogram<u64>,
    misses: u64,
    errors: BTreeMap<String, u64>,
}

/// The workload, shared by all callers.
struct Workload {
    client: Client,
    value: Bytes,
    keys: usize,
    ttl: Duration,
    reads: f64,
    zipf: Option<Zipf<f64>>,
    callers: usize,
    rate: Option<f64>,
    /// Start of the warm-up, start of the measurement, and end of the run.
    times: [Instant; 3],
}

pub(super) async fn run(args: &BenchArgs) -> Result<(), Failure> {
    let client = args.target.high_rate_cluster()?;
    let (warm_up, duration) = (args.warm_up.duration(), args.duration.duration());
    let keys = args.keys.get();

    // Use random bytes, so that network compression cannot skew the result.
    let value: Bytes = StdRng::seed_from_u64(1)
        .random_iter::<u8>()
        .take(args.value_size.bytes())
        .collect();
    let ttl = warm_up + duration + TTL_AFTER_RUN;
    preload(&client, keys, &value, ttl).await?;

    let start = Instant::now();
    let zipf = args.zipf.map(|exponent| {
        Zipf::new(keys as f64, exponent).expect("key count and exponent should be positive")
    });
    let workload = Arc::new(Workload {
        client,
        value,
        keys,
        ttl,
        reads: args.reads,
        zipf,
        callers: args.callers.get(),
        rate: args.rate.map(|rate| rate.get() as f64),
        times: [start, start + warm_up, start + warm_up + duration],
    });

    let mut callers: JoinSet<Stats> = (0..workload.callers)
        .map(|number| run_caller(workload.clone(), number))
        .collect();
    let mut total = Stats::new();
    let bar = progress_bar("running", (warm_up + duration).as_millis() as u64);
    loop {
        tokio::select! {
            stats = callers.join_next() => match stats {
                Some(Ok(stats)) => total.merge(stats),
                Some(Err(panic)) => return Err(Failure::Refused(panic.to_string())),
                None => break,
            },
            () = sleep(Duration::from_millis(100)) => bar.set_position(start.elapsed().as_millis() as u64),
        }
    }
    bar.finish_and_clear();

    if args.json {
        output::line(&total.to_json(duration).to_string()).await
    } else {
        output::write(total.to_text(duration)).await
    }
}

fn progress_bar(label: &str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix} {wide_bar} {percent} %")
        .expect("progress bar template should be valid");
    ProgressBar::new(length)
        .with_style(style)
        .with_prefix(label.to_string())
}

fn key(number: usize) -> String {
    format!("{PREFIX}:{number}")
}

/// Preloads every key so that reads hit.
async fn preload(
    client: &Client,
    keys: usize,
    value: &Bytes,
    ttl: Duration,
) -> Result<(), Failure> {
    let bar = progress_bar("preloading", keys as u64);
    for first in (0..keys).step_by(PRELOAD_BATCH_SIZE) {
        let batch = first..keys.min(first + PRELOAD_BATCH_SIZE);
        let entries = batch.map(|number| (key(number), value.clone()));
        for stored in client.batch_set(entries, Some(ttl)).await {
            stored?;
        }
        bar.set_position(first as u64);
    }
    bar.finish_and_clear();
    Ok(())
}

/// Runs one caller: a simulated client that sends one request at a time.
async fn run_caller(workload: Arc<Workload>, number: usize) -> Stats {
    let (mut stats, mut random) = (Stats::new(), StdRng::seed_from_u64(number as u64));
    let [start, measure_from, end] = workload.times;
    for iteration in 0_usize.. {
        let due = match workload.rate {
            None => Instant::now(),
            // Stagger the callers' send times, so that requests are evenly spaced across all
            // callers.
            Some(rate) => {
                start
                    + Duration::from_secs_f64((iteration * workload.callers + number) as f64 / rate)
            }
        };
        if due >= end {
            break;
        }

        sleep_until(due).await;
        let key_index = match &workload.zipf {
            None => random.random_range(0..workload.keys),
            Some(zipf) => zipf.sample(&mut random) as usize - 1,
        };
        let (key, is_read) = (key(key_index), random.random_bool(workload.reads));
        let result = if is_read {
            workload.client.get(&key).await.map(|hit| hit.is_some())
        } else {
            workload
                .client
                .put(&key, workload.value.clone())
                .ttl(workload.ttl)
                .await
                .map(|_| true)
        };

        if due >= measure_from {
            stats.record(is_read, due.elapsed(), result);
        }
    }

    stats
}

impl Stats {
    fn new() -> Stats {
        let latencies = || {
            Histogram::new_with_max(LATENCY_US_MAX, 3).expect("histogram bounds should be valid")
        };
        Stats {
            reads: latencies(),
            writes: latencies(),
            misses: 0,
            errors: BTreeMap::new(),
        }
    }

    fn record(&mut self, is_read: bool, latency: Duration, result: Result<bool, ClientError>) {
        match result {
            Ok(is_found) => {
                if !is_found {
                    self.misses += 1;
                }
                let latencies = if is_read {
                    &mut self.reads
                } else {
                    &mut self.writes
                };
                latencies.saturating_record(latency.as_micros() as u64);
            }
            Err(error) => *self.errors.entry(kind(&error)).or_default() += 1,
        }
    }

    fn merge(&mut self, other: Stats) {
        // `add` cannot fail, because the histograms have the same bounds.
        let _ = self.reads.add(other.reads);
        let _ = self.writes.add(other.writes);
        self.misses += other.misses;
        for (kind, count) in other.errors {
            *self.errors.entry(kind).or_default() += count;
        }
    }

    fn kinds(&self) -> [(&'static str, &Histogram<u64>); 2] {
        [("reads", &self.reads), ("writes", &self.writes)]
    }

    fn to_json(&self, duration: Duration) -> serde_json::Value {
        let mut report = json!({"duration_s": duration.as_secs_f64(), "misses": self.misses, "errors": self.errors});
        for (name, latencies) in self.kinds() {
            let at = PERCENTILES.map(|(percentile, quantile)| {
                (
                    percentile.to_string(),
                    latencies.value_at_quantile(quantile).into(),
                )
            });
            let at: serde_json::Map<_, _> = at.into_iter().collect();
            report[name] = json!({
                "count": latencies.len(),
                "per_second": latencies.len() as f64 / duration.as_secs_f64(),
                "latency_us": at,
            });
        }
        report
    }

    fn to_text(&self, duration: Duration) -> String {
        let mut text = format!("{:8}{:>10}{:>10}", "", "count", "req/s");
        for (percentile, _) in PERCENTILES {
            text += &format!("{percentile:>10}");
        }

        for (name, latencies) in self.kinds() {
            let per_second = latencies.len() as f64 / duration.as_secs_f64();
            text += &format!("\n{name:8}{:>10}{per_second:>10.0}", latencies.len());
            for (_, quantile) in PERCENTILES {
                text += &format!(
                    "{:>7.2} ms",
                    latencies.value_at_quantile(quantile) as f64 / 1000.0
                );
            }
        }

        text += &format!(
            "\nmisses  {:>10}\nerrors  {:>10}\n",
            self.misses,
            self.errors.values().sum::<u64>()
        );
        for (kind, count) in &self.errors {
            text += &format!("  {count} x {kind}\n");
        }
        text
    }
}

/// Describes an error without per-request details, so that errors can be grouped.
fn kind(error: &ClientError) -> String {
    match error {
        ClientError::Unreachable { address, .. } => format!("{address} is unreachable"),
        ClientError::Interrupted { address, .. } => format!("{address} closed the connection"),
        ClientError::Refused { error, .. } => error.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_stats_are_merged_into_one_report() {
        let mut stats = Stats::new();
        for _ in 0..3 {
            let mut other = Stats::new();
            other.record(true, Duration::from_millis(2), Ok(true));
            other.record(true, Duration::from_millis(2), Ok(false));
            other.record(false, Duration::from_millis(4), Ok(true));
            let error = ClientError::Refused {
                status: 503,
                error: "overloaded".into(),
                message: "full".into(),
                retry_after: None,
            };
            other.record(false, Duration::from_millis(4), Err(error));
            stats.merge(other);
        }

        let result = stats.to_json(Duration::from_secs(2));
        assert_eq!(
            (&result["reads"]["count"], &result["reads"]["per_second"]),
            (&json!(6), &json!(3.0))
        );
        assert_eq!(
            (&result["writes"]["count"], &result["misses"]),
            (&json!(3), &json!(3))
        );
        assert_eq!(result["errors"], json!({"overloaded": 3}));

        let text = stats.to_text(Duration::from_secs(2));
        assert!(
            text.contains("2.00 ms") && text.ends_with("3 x overloaded\n"),
            "{text}"
        );
    }
}
