//! Per-node Prometheus metrics. Process-wide logging is in `logs`, and tracing is in `traces`.
//!
//! Each node creates its own [`Metrics`] registry at startup, so nodes that share a process (as in tests)
//! have separate metrics. The request path uses cached metric handles, so incrementing a counter costs a
//! single atomic add. Invariant: label values never come from client input.

#![forbid(unsafe_code)]

mod counters;
mod gauges;
mod log_limiter;
mod logs;
mod process;
#[cfg_attr(not(feature = "traces"), path = "no_traces.rs")]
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
use shoal_types::NodeId;

use self::counters::Counters;
use self::gauges::Gauges;
pub use self::gauges::{NodeSnapshot, PeerSnapshot};
pub use self::log_limiter::LogLimiter;
pub use self::logs::{ACCESS_LOG, LogFilter, LogFilterError, LogFormat, Logs, LogsError, log_fatal};
use self::process::Process;
pub use self::process::ProcessUsage;
pub use self::traces::Traces;

/// A monotonically increasing counter.
pub type Counter = GenericCounter<AtomicU64>;

/// The trace context propagated between nodes: trace ID, span ID and flags, in the order of the W3C
/// `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext(pub [u8; TraceContext::BYTES]);

impl TraceContext {
    /// The encoded size, in bytes.
    pub const BYTES: usize = 25;
}

/// Defines an enum whose variants map to metric label values.
macro_rules! label {
    ($(#[$about:meta])* $name:ident { $($(#[$about_one:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$about_one])* $variant,)*
        }

        impl $name {
            /// The label values, in variant order.
            const TEXTS: [&str; [$($text),*].len()] = [$($text),*];
        }
    };
}

label! {
    /// The `operation` label of the request metrics.
    #[expect(missing_docs, reason = "the variant names are self-explanatory")]
    Operation {
        Get = "get",
        Put = "put",
        Delete = "delete",
        Rmw = "rmw",
        Batch = "batch",
    }
}

label! {
    /// The `route` label of the request metrics, which indicates whether a request was served locally or
    /// forwarded.
    Route {
        /// Served locally, because this node owns the key.
        Local = "local",
        /// Forwarded to another node.
        Forwarded = "forwarded",
    }
}

label! {
    /// The `reason` label for rejected requests and connections.
    #[expect(missing_docs, reason = "the variant names are self-explanatory")]
    Limit {
        HeadSize = "head_size",
        HeadTime = "head_time",
        HeadMemory = "head_memory",
        Malformed = "malformed",
        BodySize = "body_size",
        BodyTime = "body_time",
        BodyMemory = "body_memory",
        ResponseTime = "response_time",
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

/// The error codes whose `shoal_errors_total` counters are initialized to zero at startup.
const ERRORS: [&str; 6] =
    ["forward_failed", "node_not_found", "decode_failed", "overloaded", "joining", "undecided"];

/// The metrics of one node.
#[expect(missing_docs, reason = "each metric is documented by its help text")]
pub struct Metrics {
    registry: Registry,
    counters: Counters,
    requests: [[Histogram; 2]; Operation::TEXTS.len()],
    gossip_rejected: IntCounterVec,
    refused: [Counter; Limit::TEXTS.len()],
    refused_commands: IntCounterVec,
    connections: IntGauge,
    pub unreachable_members: IntGauge,
    members: IntGaugeVec,
    reads: [[Counter; 2]; 2],
    errors: IntCounterVec,
    gauges: Gauges,
    process: Process,
}

impl Metrics {
    /// Creates a registry in which every metric has the label `node="<node_id>"`.
    ///
    /// # Panics
    /// Panics if a metric name is invalid or duplicated. The tests in this module verify that this cannot
    /// happen.
    #[must_use]
    pub fn new(node_id: &NodeId) -> Arc<Metrics> {
        let labels = [("node".to_string(), node_id.to_string())].into();
        let registry = Registry::new_custom(None, Some(labels)).expect("node label should be valid");
        let gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));
        let counters = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let reads = counters(
            "shoal_reads_total",
            "Client reads received by this node, by route and result (hit or miss).",
            &["route", "result"],
        );
        let errors = counters(
            "shoal_errors_total",
            "Requests that failed with a 5xx status other than 501, by error code.",
            &["error"],
        );
        // Initialize the counters to zero, so that `rate()` does not miss the first error.
        ERRORS.iter().for_each(|error| drop(errors.with_label_values(&[error])));
        let build = Opts::new(
            "shoal_build_info",
            "Always 1, labeled with the shoal version that this node is running.",
        );
        let build = register(&registry, IntGaugeVec::new(build, &["version"]));
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        let members = Opts::new("shoal_members", "Members known to this node, including itself, by status.");
        register(&registry, Ok(logs::dropped().clone()));
        Arc::new(Metrics {
            counters: Counters::register(&registry),
            requests: request_histograms(&registry),
            gossip_rejected: counters(
                "shoal_gossip_rejected_total",
                "Gossip datagrams rejected, by reason.",
                &["reason"],
            ),
            refused: refusal_counters(&registry),
            refused_commands: counters(
                "shoal_redis_refused_commands_total",
                "Redis commands refused as unsupported or too large, by command and error code.",
                &["command", "code"],
            ),
            connections: gauge("shoal_http_connections", "Open connections, including those from peers."),
            unreachable_members: gauge(
                "shoal_unreachable_members",
                "Members that are suspect, are not directly reachable from this node, or have only recently reconnected.",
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

    /// Records a request and its duration.
    pub fn record_request(&self, operation: Operation, route: Route, duration: Duration) {
        self.requests[operation as usize][route as usize].observe(duration.as_secs_f64());
    }

    /// Sets the number of members with the given status.
    pub fn set_members(&self, status: &str, count: usize) {
        self.members.with_label_values(&[status]).set(count as i64);
    }

    /// Counts a rejected request or connection.
    pub fn refuse(&self, limit: Limit) {
        self.refused[limit as usize].inc();
    }

    /// Returns how many requests or connections have been rejected for `limit`.
    #[must_use]
    pub fn refused(&self, limit: Limit) -> u64 {
        self.refused[limit as usize].get()
    }

    /// Counts a Redis command that was refused with the error code `code`.
    pub fn refuse_command(&self, command: &'static str, code: &str) {
        self.refused_commands.with_label_values(&[command, code]).inc();
    }

    /// Initializes the rejection counters for `reasons` to zero, so that `rate()` does not miss the first
    /// rejection.
    pub fn init_rejection_counters(&self, reasons: &[&str]) {
        reasons.iter().for_each(|reason| drop(self.gossip_rejected.with_label_values(&[reason])));
    }

    /// Counts a rejected datagram. Keep the cardinality of `reason` low, because each value creates a time
    /// series.
    pub fn reject_datagram(&self, reason: &str) {
        self.gossip_rejected.with_label_values(&[reason]).inc();
    }

    /// Sets the number of open connections.
    pub fn set_connections(&self, open: usize) {
        self.connections.set(open as i64);
    }

    /// Increments the counter of cache hits or misses for `route`.
    pub fn record_read(&self, route: Route, is_hit: bool) {
        self.reads[route as usize][usize::from(!is_hit)].inc();
    }

    /// Counts a request that failed with a 5xx status, by error code.
    pub fn record_error(&self, error: &'static str) {
        self.errors.with_label_values(&[error]).inc();
    }

    /// Renders all metrics in the Prometheus text format, taking gauge values from `snapshot`.
    #[must_use]
    pub fn render(&self, snapshot: &NodeSnapshot) -> Vec<u8> {
        self.gauges.set(snapshot);
        self.process.update();
        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&self.registry.gather(), &mut text) {
            tracing::error!(%error, "failed to render metrics");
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

/// Registers a metric. Panics if its name is invalid or already registered.
fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("metric name should be valid");
    registry.register(Box::new(metric.clone())).expect("metric name should be unique");
    metric
}

fn refusal_counters(registry: &Registry) -> [Counter; Limit::TEXTS.len()] {
    let options = Opts::new("shoal_http_refused_total", "Requests and connections rejected, by reason.");
    let family = register(registry, IntCounterVec::new(options, &["reason"]));
    Limit::TEXTS.map(|reason| family.with_label_values(&[reason]))
}

fn request_histograms(registry: &Registry) -> [[Histogram; 2]; Operation::TEXTS.len()] {
    // The histogram buckets range from tens of microseconds (a local cache hit under load) to the longest
    // request timeout.
    let buckets = vec![
        50e-6, 100e-6, 250e-6, 500e-6, 1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 0.1, 0.25, 0.5, 0.75, 1.0,
        2.5,
    ];
    let options = HistogramOpts::new(
        "shoal_request_duration_seconds",
        "Request latency in seconds, by operation and route.",
    );
    let family = register(registry, HistogramVec::new(options.buckets(buckets), &["operation", "route"]));
    Operation::TEXTS.map(|operation| Route::TEXTS.map(|route| family.with_label_values(&[operation, route])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_use_the_metric_name_dashboards_expect() {
        let metrics = Metrics::new(&NodeId::parse("node1").unwrap());
        metrics.hits.inc();
        metrics.record_request(Operation::Get, Route::Local, Duration::from_millis(2));
        let text = String::from_utf8(metrics.render(&NodeSnapshot::default())).unwrap();
        assert!(text.contains("cache_hits_total{node=\"node1\"} 1\n"), "{text}");
        assert!(text.contains("cache_misses_total{node=\"node1\"} 0\n"), "{text}");
        let count = r#"shoal_request_duration_seconds_count{operation="get",route="local",node="node1"} 1"#;
        assert!(text.contains(count), "{text}");
    }

    #[test]
    fn nodes_in_one_process_have_separate_metrics() {
        let [a, b] = ["a", "b"].map(|name| Metrics::new(&NodeId::parse(name).unwrap()));
        a.hits.inc_by(3);
        assert_eq!((a.hits.get(), b.hits.get()), (3, 0));
    }
}
