//! Reads the cluster's `/metrics`, so that the CLI shows the same numbers as a dashboard.

use std::collections::{BTreeMap, BTreeSet};

use super::{Failure, output};
use crate::client::Client;
use crate::telemetry::quantile;

/// The value of each time series, by the name of its metric and by its labels.
#[derive(Clone, Default)]
pub(super) struct Samples(BTreeMap<String, BTreeMap<Labels, f64>>);

type Labels = BTreeMap<String, String>;
/// Selects the time series that have all of these labels and values.
pub(super) type Selector<'a> = &'a [(&'a str, &'a str)];

impl Samples {
    /// Fetches the metrics of all members, and warns on stderr about those that do not respond.
    pub(super) async fn fetch(client: &Client) -> Result<Samples, Failure> {
        let samples = Samples::parse(&client.metrics().await?);
        let responding = samples.values_of("shoal_store_bytes", &[], "node");
        for member in samples
            .values_of("shoal_peer_silence_seconds", &[], "member")
            .difference(&responding)
        {
            output::stderr_line(&format!(
                "warning: {member} did not respond, and is left out"
            ))
            .await?;
        }
        Ok(samples)
    }

    /// Parses the Prometheus text format. No label value of shoal has a comma or a quote.
    pub(super) fn parse(text: &str) -> Samples {
        let mut samples = Samples::default();
        for (name, labels, value) in text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(parse_line)
        {
            samples
                .0
                .entry(name.into())
                .or_default()
                .insert(labels, value);
        }
        samples
    }

    /// Replaces each counter with its increase since `earlier`. Gauges keep their values.
    pub(super) fn since(mut self, earlier: &Samples) -> Samples {
        let is_counter = |name: &str| {
            ["_total", "_bucket", "_sum", "_count"]
                .iter()
                .any(|end| name.ends_with(end))
        };
        for (name, series) in self.0.iter_mut().filter(|(name, _)| is_counter(name)) {
            for (labels, value) in series {
                let before = earlier.0.get(name).and_then(|series| series.get(labels));
                // A counter falls if its node restarts.
                *value -= before.filter(|before| **before <= *value).unwrap_or(&0.0);
            }
        }
        self
    }

    pub(super) fn sum(&self, name: &str, selector: Selector<'_>) -> f64 {
        // An empty `sum` would be -0.
        self.select(name, selector)
            .fold(0.0, |sum, (_, value)| sum + value)
    }

    /// Returns the values that `label` has in the selected time series.
    pub(super) fn values_of(
        &self,
        name: &str,
        selector: Selector<'_>,
        label: &str,
    ) -> BTreeSet<&str> {
        self.select(name, selector)
            .filter_map(|(labels, _)| labels.get(label))
            .map(String::as_str)
            .collect()
    }

    /// The number of commands that clients have sent.
    pub(super) fn requests(&self, selector: Selector<'_>) -> f64 {
        self.sum("shoal_api_key_requests_total", selector)
    }

    /// The number of errors that clients have got.
    pub(super) fn errors(&self, selector: Selector<'_>) -> f64 {
        let name = "shoal_command_errors_total";
        self.sum(name, selector) - self.sum(name, &[selector, &[("protocol", "script")]].concat())
    }

    /// The share of lookups that were hits. NaN if there was none.
    pub(super) fn hit_ratio(&self, selector: Selector<'_>) -> f64 {
        let name = "shoal_command_lookups_total";
        self.sum(name, &[selector, &[("result", "hit")]].concat()) / self.sum(name, selector)
    }

    /// The 99th percentile of the commands' latency, in seconds. NaN if there was none.
    pub(super) fn p99(&self, selector: Selector<'_>) -> f64 {
        let name = "shoal_command_duration_seconds_bucket";
        let bucket = |bound: &str| {
            Some((
                bound.parse().ok()?,
                self.sum(name, &[selector, &[("le", bound)]].concat()),
            ))
        };
        let mut histogram: Vec<(f64, f64)> = self
            .values_of(name, selector, "le")
            .into_iter()
            .filter_map(bucket)
            .collect();
        histogram.sort_by(|left, right| left.0.total_cmp(&right.0));
        quantile(&histogram, 0.99).unwrap_or(f64::NAN)
    }

    fn select<'a>(
        &'a self,
        name: &str,
        selector: Selector<'_>,
    ) -> impl Iterator<Item = (&'a Labels, &'a f64)> {
        self.0
            .get(name)
            .into_iter()
            .flatten()
            .filter(move |(labels, _)| {
                selector
                    .iter()
                    .all(|(label, value)| labels.get(*label).is_some_and(|own| own == value))
            })
    }
}

fn parse_line(line: &str) -> Option<(&str, Labels, f64)> {
    let (name, rest) = line.split_once('{')?;
    let (labels, value) = rest.rsplit_once("} ")?;
    let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
    let labels = pairs
        .map(|(label, value)| (label.into(), value.trim_matches('"').into()))
        .collect();
    Some((name, labels, value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_has_the_increase_of_counters_and_the_value_of_gauges() {
        let samples = |[a, b, gauge]: [u32; 3]| {
            Samples::parse(&format!(
                "x_total{{node=\"a\"}} {a}\nx_total{{node=\"b\"}} {b}\ny{{node=\"a\"}} {gauge}"
            ))
        };
        let change = samples([15, 2, 7]).since(&samples([10, 90, 3]));
        assert_eq!(
            ["a", "b"].map(|node| change.sum("x_total", &[("node", node)])),
            [5.0, 2.0]
        );
        assert_eq!(change.sum("y", &[]), 7.0);
    }
}
