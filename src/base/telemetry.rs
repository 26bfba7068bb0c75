//! One node's metrics; `logs` has the logs of the process, and `traces` its traces.
//!
//! [`Metrics`] is a registry that a node makes at start and shares by handle, so that two nodes in one process (as in tests)
//! count apart. Its handles are resolved once: counting on the request path is one atomic addition. Invariant: no label comes
//! from a client's input.

mod counters;
mod log_limiter;
mod logs;
mod process;
mod readings;
#[cfg_attr(not(feature = "traces"), path = "telemetry/no_traces.rs")]
pub mod traces;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use prometheus::core::{AtomicU64, Collector, GenericCounter};
use prometheus::{
    Encoder, Histogram, HistogramOpts, HistogramVec, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    TextEncoder,
};

use self::counters::Counters;
pub use self::log_limiter::LogLimiter;
pub use self::logs::{ACCESS_LOG, LogFilter, LogFilterError, LogFormat, Logs, LogsError, last_words};
use self::process::Process;
use self::readings::Gauges;
pub use self::readings::{PeerReading, Readings};
pub use self::traces::Traces;
use shoal_model::NodeId;

/// A count that only grows.
pub type Counter = GenericCounter<AtomicU64>;

/// What a node tells another one of the trace that a request belongs to: the ids of the trace and of the span, and the flags, in
/// the order of the W3C's `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext(pub [u8; TraceContext::BYTES]);

impl TraceContext {
    /// Its length.
    pub const BYTES: usize = 25;
}

/// An enum whose variants each have a text as a metric's label.
macro_rules! label {
    ($(#[$about:meta])* $name:ident { $($(#[$about_one:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$about_one])* $variant,)*
        }

        impl $name {
            /// The labels in the order of the variants.
            const TEXTS: [&str; [$($text),*].len()] = [$($text),*];
        }
    };
}

label! {
    /// What a request asked for; a label of the request metrics.
    #[expect(missing_docs, reason = "the names say it")]
    Operation {
        Get = "get",
        Put = "put",
        Delete = "delete",
        Edit = "edit",
        Batch = "batch",
    }
}

label! {
    /// Where a request was served; a label of the request metrics.
    Route {
        /// This node served the request, as an owner of the key.
        Local = "local",
        /// Another node served the request, over the link.
        Forwarded = "forwarded",
    }
}

label! {
    /// Why a request or a connection was refused; a label of a metric.
    #[expect(missing_docs, reason = "the names say it")]
    Limit {
        HeadSize = "head_size",
        HeadTime = "head_time",
        HeadMemory = "head_memory",
        Malformed = "malformed",
        BodySize = "body_size",
        BodyTime = "body_time",
        BodyMemory = "body_memory",
        AnswerTime = "answer_time",
        BatchSize = "batch_size",
        Idle = "idle",
        Connections = "connections",
        ConnectionsPerAddress = "connections_per_address",
        Requests = "requests",
        EventStreams = "event_streams",
        Unauthorized = "unauthorized",
        Forbidden = "forbidden",
        NotTls = "not_tls",
    }
}

/// The errors that are exported from the start.
const ERRORS: [&str; 6] =
    ["forward_failed", "node_not_found", "decode_failed", "overloaded", "joining", "undecided"];

/// One node's metrics.
#[expect(missing_docs, reason = "each is described by the help text it is registered with")]
pub struct Metrics {
    registry: Registry,
    counters: Counters,
    requests: [[Histogram; 2]; Operation::TEXTS.len()],
    gossip_rejected: IntCounterVec,
    refused: [Counter; Limit::TEXTS.len()],
    connections: IntGauge,
    pub unreached_members: IntGauge,
    members: IntGaugeVec,
    reads: [[Counter; 2]; 2],
    errors: IntCounterVec,
    gauges: Gauges,
    process: Process,
}

impl Metrics {
    /// Makes a registry in which every metric has the label `node="<node_id>"`.
    ///
    /// # Panics
    /// Never: the names below are distinct and valid, which the tests of this module show.
    #[must_use]
    pub fn new(node_id: &NodeId) -> Arc<Metrics> {
        let labels = [("node".to_string(), node_id.to_string())].into();
        let registry = Registry::new_custom(None, Some(labels)).expect("a valid label");
        let gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));
        let counters = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let reads = counters(
            "shoal_reads_total",
            "Reads of clients at this node, by where they were served and whether they found their key.",
            &["route", "result"],
        );
        let errors = counters(
            "shoal_errors_total",
            "Requests answered with a status of 500 or more, except 501, by the name of the error.",
            &["error"],
        );
        // A rate shows the first error only if the count was exported before.
        ERRORS.iter().for_each(|error| drop(errors.with_label_values(&[error])));
        let build = Opts::new("shoal_build_info", "1 for the version of this node.");
        let build = register(&registry, IntGaugeVec::new(build, &["version"]));
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        let members = Opts::new("shoal_members", "Visible members by status, this node included.");
        register(&registry, Ok(logs::dropped().clone()));
        Arc::new(Metrics {
            counters: Counters::register(&registry),
            requests: request_histograms(&registry),
            gossip_rejected: counters(
                "shoal_gossip_rejected_total",
                "Datagrams that were not this cluster's, by reason.",
                &["reason"],
            ),
            refused: refusal_counters(&registry),
            connections: gauge(
                "shoal_http_connections",
                "Connections that are open, those of peers among them.",
            ),
            unreached_members: gauge(
                "shoal_unreached_members",
                "Members that this node does not reach over connections of its own, or only since a short while, and suspects.",
            ),
            members: register(&registry, IntGaugeVec::new(members, &["status"])),
            reads: Route::TEXTS
                .map(|route| ["hit", "miss"].map(|result| reads.with_label_values(&[route, result]))),
            errors,
            gauges: Gauges::register(&registry),
            process: Process::register(&registry),
            registry,
        })
    }

    /// Counts one request and how long it took.
    pub fn request(&self, operation: Operation, route: Route, took: Duration) {
        self.requests[operation as usize][route as usize].observe(took.as_secs_f64());
    }

    /// Sets the number of members with a status.
    pub fn set_members(&self, status: &str, count: usize) {
        self.members.with_label_values(&[status]).set(count as i64);
    }

    /// Counts a request or connection that was refused.
    pub fn refuse(&self, limit: Limit) {
        self.refused[limit as usize].inc();
    }

    /// Exports these reasons from the start with a count of 0. Otherwise a rate could not show the first rejection.
    pub fn show_rejections(&self, reasons: &[&str]) {
        reasons.iter().for_each(|reason| drop(self.gossip_rejected.with_label_values(&[reason])));
    }

    /// Counts a datagram that was dropped. Pass only a few different reasons: each is a time series.
    pub fn reject_datagram(&self, reason: &str) {
        self.gossip_rejected.with_label_values(&[reason]).inc();
    }

    /// Sets the number of open connections.
    pub fn set_connections(&self, open: usize) {
        self.connections.set(open as i64);
    }

    /// Counts a read of a client by where it was served, and whether it found its key.
    pub fn read(&self, route: Route, is_hit: bool) {
        self.reads[route as usize][usize::from(!is_hit)].inc();
    }

    /// Counts a request that was answered with a status of 500 or more, by the name of the error.
    pub fn fail(&self, error: &'static str) {
        self.errors.with_label_values(&[error]).inc();
    }

    /// All metrics in the Prometheus text format. `readings` is the state of the node at this moment.
    #[must_use]
    pub fn render(&self, readings: &Readings) -> Vec<u8> {
        self.gauges.set(readings);
        self.process.update();
        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&self.registry.gather(), &mut text) {
            tracing::error!(%error, "could not render the metrics");
        }
        text
    }
}

impl Deref for Metrics {
    type Target = Counters;

    fn deref(&self) -> &Counters {
        &self.counters
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Metrics")
    }
}

/// Registers a new metric, whose name has to be valid and distinct.
fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("a valid name");
    registry.register(Box::new(metric.clone())).expect("a distinct name");
    metric
}

fn refusal_counters(registry: &Registry) -> [Counter; Limit::TEXTS.len()] {
    let options = Opts::new("shoal_http_refused_total", "Requests and connections turned away, by reason.");
    let family = register(registry, IntCounterVec::new(options, &["reason"]));
    Limit::TEXTS.map(|reason| family.with_label_values(&[reason]))
}

fn request_histograms(registry: &Registry) -> [[Histogram; 2]; Operation::TEXTS.len()] {
    // The bounds reach from a local hit (tens of microseconds under load) to the longest deadline.
    let bounds = vec![
        50e-6, 100e-6, 250e-6, 500e-6, 1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 0.1, 0.25, 0.5, 0.75, 1.0,
        2.5,
    ];
    let options = HistogramOpts::new("shoal_request_duration_seconds", "Requests, by operation and route.");
    let family = register(registry, HistogramVec::new(options.buckets(bounds), &["operation", "route"]));
    Operation::TEXTS.map(|operation| Route::TEXTS.map(|route| family.with_label_values(&[operation, route])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_are_rendered_under_the_name_that_dashboards_use() {
        let metrics = Metrics::new(&NodeId::parse("node1").unwrap());
        metrics.hits.inc();
        metrics.request(Operation::Get, Route::Local, Duration::from_millis(2));
        let text = String::from_utf8(metrics.render(&Readings::default())).unwrap();
        assert!(text.contains("cache_hits_total{node=\"node1\"} 1\n"), "{text}");
        assert!(text.contains("cache_misses_total{node=\"node1\"} 0\n"), "{text}");
        let count = r#"shoal_request_duration_seconds_count{operation="get",route="local",node="node1"} 1"#;
        assert!(text.contains(count), "{text}");
    }

    #[test]
    fn two_nodes_in_one_process_count_apart() {
        let [a, b] = ["a", "b"].map(|name| Metrics::new(&NodeId::parse(name).unwrap()));
        a.hits.inc_by(3);
        assert_eq!((a.hits.get(), b.hits.get()), (3, 0));
    }
}
