//! What the node has done in the last ten minutes, so that a chart can explain an incident that is
//! over.
//!
//! Invariant: the samples are consecutive, and their number is fixed.

use std::array;
use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::node::Node;
use crate::telemetry::{Access, LATENCY_BUCKETS, Protocol};
use crate::types::UptimeMs;

const INTERVAL: Duration = Duration::from_secs(2);

/// The samples, oldest first, each with the time at which it has ended.
#[derive(Default)]
pub(crate) struct History(Mutex<VecDeque<(UptimeMs, Sample)>>);

/// One interval.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// The time since its end.
    age_ms: u64,
    duration_ms: u64,
    #[serde(flatten)]
    counts: Counts,
    memory_bytes: usize,
    memory_bytes_max: usize,
    /// How long the last evicted entry had not been used.
    evicted_age_s: f64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counts {
    requests: u64,
    reads: u64,
    writes: u64,
    hits: u64,
    misses: u64,
    errors: u64,
    evictions: u64,
    expirations: u64,
    sync_bytes: u64,
    /// The commands in each bucket of [`LATENCY_BOUNDS_US`](crate::telemetry::LATENCY_BOUNDS_US).
    latency: [u64; LATENCY_BUCKETS],
}

impl History {
    /// How long a sample is kept.
    pub(crate) const RETENTION: Duration = Duration::from_secs(600);

    /// Takes the samples. It never returns.
    pub(crate) async fn record(&self, node: &Node) {
        let samples_max = (History::RETENTION.as_secs() / INTERVAL.as_secs()) as usize;
        let mut started = node.clock.uptime_ms();
        let mut before = Counts::of(node);
        loop {
            sleep(INTERVAL).await;
            let now = node.clock.uptime_ms();
            let totals = Counts::of(node);
            let sample = Sample {
                age_ms: 0,
                duration_ms: now.since(started),
                counts: totals.since(&before),
                memory_bytes: node.store().bytes(),
                memory_bytes_max: node.store().limit_bytes(),
                evicted_age_s: node.metrics.evicted_age.get(),
            };
            (started, before) = (now, totals);

            let mut samples = self.0.lock();
            if samples.len() == samples_max {
                samples.pop_front();
            }
            samples.push_back((now, sample));
        }
    }

    /// Returns the samples that have ended within `window` before `now`, oldest first.
    pub(crate) fn recent(&self, window: Duration, now: UptimeMs) -> Vec<Sample> {
        let samples = self.0.lock();
        let dated = samples.iter().map(|(at, sample)| Sample {
            age_ms: now.since(*at),
            ..sample.clone()
        });
        dated
            .filter(|sample| u128::from(sample.age_ms) <= window.as_millis())
            .collect()
    }
}

impl Counts {
    /// Returns the totals since the node has started.
    fn of(node: &Node) -> Counts {
        node.replicas.record_statistics();
        let metrics = &node.metrics;
        let mut counts = Counts {
            hits: metrics.commands.hits(),
            misses: metrics.commands.misses(),
            evictions: metrics.evictions.get(),
            expirations: metrics.expirations.get(),
            sync_bytes: metrics.sync_bytes.get(),
            ..Counts::default()
        };

        for stats in metrics.commands.iter() {
            let calls = stats.calls();
            match stats.command.access {
                Access::Read => counts.reads += calls,
                Access::Write => counts.writes += calls,
                Access::Other => {}
            }
            // The commands of a script are a part of its request.
            if stats.protocol != Protocol::Script {
                counts.requests += calls + stats.rejected();
                counts.errors += stats.errors().values().sum::<u64>();
                for (total, calls) in counts.latency.iter_mut().zip(stats.buckets()) {
                    *total += calls;
                }
            }
        }
        counts
    }

    fn since(&self, before: &Counts) -> Counts {
        Counts {
            requests: self.requests - before.requests,
            reads: self.reads - before.reads,
            writes: self.writes - before.writes,
            hits: self.hits - before.hits,
            misses: self.misses - before.misses,
            errors: self.errors - before.errors,
            evictions: self.evictions - before.evictions,
            expirations: self.expirations - before.expirations,
            sync_bytes: self.sync_bytes - before.sync_bytes,
            latency: array::from_fn(|bucket| self.latency[bucket] - before.latency[bucket]),
        }
    }
}
