//! `shoal stats`: prints hits, evictions, latency and errors by node, by command and by API key.

use clap::Args;
use tokio::time::sleep;

use super::output::{self, duration, percent, size, table};
use super::samples::Samples;
use super::{Failure, Target};
use crate::config::Span;

const CALLS: &str = "shoal_commands_total";

#[derive(Args, Debug)]
pub(super) struct StatsArgs {
    /// Watch for this long, and count only what happens meanwhile: 1s to 1h [default: count since
    /// each node started]
    #[arg(long, value_name = "DURATION")]
    interval: Option<Span<1000, 3_600_000>>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: &StatsArgs) -> Result<(), Failure> {
    let client = args.target.cluster()?;
    let mut samples = Samples::fetch(&client).await?;
    if let Some(interval) = args.interval {
        sleep(interval.duration()).await;
        samples = Samples::fetch(&client).await?.since(&samples);
    }
    output::write([nodes(&samples), commands(&samples), api_keys(&samples)].join("\n")).await
}

fn nodes(samples: &Samples) -> String {
    let row = |node: &str| {
        let selector = &[("node", node)];
        let sum = |name| samples.sum(name, selector);
        let evictions = sum("shoal_evictions_total");
        [
            node.into(),
            samples.requests(selector).to_string(),
            percent(samples.hit_ratio(selector)),
            format!(
                "{} of {}",
                size(sum("shoal_store_bytes")),
                size(sum("shoal_store_max_bytes"))
            ),
            sum("shoal_expirations_total").to_string(),
            evictions.to_string(),
            if evictions > 0.0 {
                duration(sum("shoal_evicted_age_seconds"))
            } else {
                "-".into()
            },
        ]
    };

    let header = [
        "NODE",
        "REQUESTS",
        "HIT RATIO",
        "MEMORY",
        "EXPIRED",
        "EVICTED",
        "EVICTED AGE",
    ];
    table(
        header,
        samples
            .values_of("shoal_store_bytes", &[], "node")
            .into_iter()
            .map(row),
    )
}

/// Lists the commands by their total time.
fn commands(samples: &Samples) -> String {
    let mut rows = Vec::new();
    for protocol in samples.values_of(CALLS, &[], "protocol") {
        for command in samples.values_of(CALLS, &[("protocol", protocol)], "command") {
            let selector = &[("protocol", protocol), ("command", command)];
            let [calls, errors, time] = [
                CALLS,
                "shoal_command_errors_total",
                "shoal_command_duration_seconds_sum",
            ]
            .map(|name| samples.sum(name, selector));

            let cells = [
                output::command(protocol, command),
                calls.to_string(),
                errors.to_string(),
                percent(samples.hit_ratio(selector)),
                duration(samples.p99(selector)),
                if time > 0.0 {
                    duration(time)
                } else {
                    "-".into()
                },
            ];
            if calls + errors > 0.0 {
                rows.push((time, cells));
            }
        }
    }

    table(
        [
            "COMMAND",
            "CALLS",
            "ERRORS",
            "HIT RATIO",
            "P99",
            "TOTAL TIME",
        ],
        descending(rows),
    )
}

fn api_keys(samples: &Samples) -> String {
    let row = |name: &str| {
        let requests = samples.requests(&[("api_key", name)]);
        let name = if name.is_empty() { "(none)" } else { name };
        (requests > 0.0).then(|| (requests, [name.into(), requests.to_string()]))
    };
    let names = samples.values_of("shoal_api_key_requests_total", &[], "api_key");
    table(
        ["API KEY", "REQUESTS"],
        descending(names.into_iter().filter_map(row).collect()),
    )
}

fn descending<T>(mut rows: Vec<(f64, T)>) -> impl Iterator<Item = T> {
    rows.sort_by(|left, right| right.0.total_cmp(&left.0));
    rows.into_iter().map(|(_, row)| row)
}
