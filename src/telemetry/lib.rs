//! Per-node Prometheus metrics. Process-wide logging is in `logs`, and tracing is in `traces`.
//!
//! Each node creates its own [`Metrics`] registry at startup, so nodes that share a process (as in
//! tests) have separate metrics. The request path uses cached metric handles, so incrementing a
//! counter costs a single atomic add. Invariant: label values never come from client input.

#![forbid(unsafe_code)]

mod commands;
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

use prometheus::core::{AtomicU64, Collector, GenericCounter};
use prometheus::{Gauge, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};
use shoal_types::NodeId;

pub use self::commands::{
    CommandName, CommandStats, Commands, LATENCY_BOUNDS_US, LATENCY_BUCKETS, quantile,
};
use self::counters::Counters;
use self::gauges::Gauges;
pub use self::gauges::{NodeSnapshot, PeerSnapshot};
pub use self::log_limiter::LogLimiter;
pub use self::logs::{
    ACCESS_LOG, LogFilter, LogFilterError, LogFormat, Logs, LogsError, log_fatal,
};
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

            /// The label's value.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                $name::TEXTS[self as usize]
            }
        }
    };
}

label! {
    /// The `protocol` label of the command metrics.
    Protocol {
        /// A Redis client has sent the command.
        Redis = "redis",
        /// An HTTP client has sent it.
        Http = "http",
        /// A Lua script has called it. Its time is a part of the script's.
        Script = "script",
    }
}

label! {
    /// The `access` label, which says what a command does with keys.
    Access {
        /// It only reads keys.
        Read = "read",
        /// It may change keys.
        Write = "write",
        /// It uses no key, or only runs other commands, as `EXEC` and `EVAL` do.
        Other = "other",
    }
}

label! {
    /// The `route` label, which says whether an operation was served locally or forwarded.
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
const ERRORS: [&str; 7] = [
    "forward_failed",
    "node_not_found",
    "decode_failed",
    "overloaded",
    "joining",
    "undecided",
    "out_of_memory",
];

/// The metrics of one node.
#[expect(missing_docs, reason = "each metric is documented by its help text")]
pub struct Metrics {
    registry: Registry,
    counters: Counters,
    node_id: NodeId,
    pub commands: Commands,
    operations: [Counter; 2],
    api_key_requests: IntCounterVec,
    pub evicted_age: Gauge,
    gossip_rejected: IntCounterVec,
    refused: [Counter; Limit::TEXTS.len()],
    connections: IntGauge,
    pub unreachable_members: IntGauge,
    pub timeout_multiplier: IntGauge,
    members: IntGaugeVec,
    errors: IntCounterVec,
    lost_slots: IntCounterVec,
    saved_slots: IntGaugeVec,
    gauges: Gauges,
    process: Process,
}

impl Metrics {
    /// Creates a registry in which every metric has the label `node="<node_id>"`.
    ///
    /// # Panics
    /// Panics if a metric name is invalid or duplicated. The tests in this module verify that this
    /// cannot happen.
    #[must_use]
    pub fn new(node_id: &NodeId) -> Arc<Metrics> {
        let labels = [("node".to_string(), node_id.to_string())].into();
        let registry =
            Registry::new_custom(None, Some(labels)).expect("node label should be valid");
        let gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));
        let counters = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntCounterVec::new(Opts::new(name, help), labels))
        };

        let operations = counters(
            "shoal_operations_total",
            "Operations on keys that this node has completed for its clients, by route.",
            &["route"],
        );
        let evicted_age = Gauge::new(
            "shoal_evicted_age_seconds",
            "How long the most recently evicted entry had not been read or written, in seconds.",
        );

        let errors = counters(
            "shoal_errors_total",
            "Requests that failed with a 5xx status other than 501, by error code.",
            &["error"],
        );
        // Initialize the counters to zero, so that `rate()` does not miss the first error.
        for error in ERRORS {
            errors.with_label_values(&[error]);
        }

        let lost_slots = counters(
            "shoal_lost_slots_total",
            "Slots in which this node has deleted keys whose latest values are lost, by cause.",
            &["cause"],
        );

        let saved_slots = Opts::new(
            "shoal_saved_slots",
            "Slots in the file that this node has started with, by result: restored, or why not.",
        );

        let build = Opts::new(
            "shoal_build_info",
            "Always 1, labeled with the shoal version that this node is running.",
        );
        let build = register(&registry, IntGaugeVec::new(build, &["version"]));
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);

        let members = Opts::new(
            "shoal_members",
            "Members known to this node, including itself, by status.",
        );
        register(&registry, Ok(logs::dropped().clone()));

        Arc::new(Metrics {
            counters: Counters::register(&registry),
            node_id: node_id.clone(),
            commands: Commands::new(),
            operations: Route::TEXTS.map(|route| operations.with_label_values(&[route])),
            api_key_requests: counters(
                "shoal_api_key_requests_total",
                "Commands received, by the name of their API key. The name is empty without one.",
                &["api_key"],
            ),
            evicted_age: register(&registry, evicted_age),
            gossip_rejected: counters(
                "shoal_gossip_rejected_total",
                "Gossip datagrams rejected, by reason.",
                &["reason"],
            ),
            refused: refusal_counters(&registry),
            connections: gauge(
                "shoal_http_connections",
                "Open connections, including those from peers.",
            ),
            timeout_multiplier: gauge(
                "shoal_timeout_multiplier",
                "The factor by which an overloaded cluster has lengthened its timeouts; normally 1.",
            ),
            unreachable_members: gauge(
                "shoal_unreachable_members",
                "Members that are suspect, are not directly reachable from this node, or have only recently reconnected.",
            ),
            members: register(&registry, IntGaugeVec::new(members, &["status"])),
            errors,
            lost_slots,
            saved_slots: register(&registry, IntGaugeVec::new(saved_slots, &["result"])),
            gauges: Gauges::register(&registry),
            process: Process::register(&registry),
            registry,
        })
    }

    /// Counts operations on keys.
    pub fn record_operations(&self, route: Route, count: usize) {
        self.operations[route as usize].inc_by(count as u64);
    }

    /// Returns the counter of the requests of the API key that has this `name`.
    #[must_use]
    pub fn requests_of(&self, name: &str) -> Counter {
        self.api_key_requests.with_label_values(&[name])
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

    /// Initializes the rejection counters for `reasons` to zero, so that `rate()` does not miss the
    /// first rejection.
    pub fn init_rejection_counters(&self, reasons: &[&str]) {
        for reason in reasons {
            self.gossip_rejected.with_label_values(&[reason]);
        }
    }

    /// Counts a rejected datagram. Keep the cardinality of `reason` low, because each value creates
    /// a time series.
    pub fn reject_datagram(&self, reason: &str) {
        self.gossip_rejected.with_label_values(&[reason]).inc();
    }

    /// Sets the number of open connections.
    pub fn set_connections(&self, open: usize) {
        self.connections.set(open as i64);
    }

    /// Counts a request that failed with a 5xx status, by error code.
    pub fn record_error(&self, error: &'static str) {
        self.errors.with_label_values(&[error]).inc();
    }

    /// Counts slots that have lost keys.
    pub fn record_loss(&self, cause: &'static str, slots: usize) {
        self.lost_slots
            .with_label_values(&[cause])
            .inc_by(slots as u64);
    }

    /// Sets how many slots of the saved file have had this result.
    pub fn set_saved_slots(&self, result: &'static str, slots: usize) {
        self.saved_slots
            .with_label_values(&[result])
            .set(slots as i64);
    }

    /// Renders all metrics in the Prometheus text format, taking gauge values from `snapshot`.
    #[must_use]
    pub fn render(&self, snapshot: &NodeSnapshot) -> Vec<u8> {
        self.gauges.set(snapshot);
        self.process.update();
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = self.commands.render(&mut text, &self.node_id);
        if let Err(error) = TextEncoder::new().encode_utf8(&self.registry.gather(), &mut text) {
            tracing::error!(%error, "failed to render metrics");
        }
        text.into_bytes()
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
fn register<M: Collector + Clone + 'static>(
    registry: &Registry,
    metric: prometheus::Result<M>,
) -> M {
    let metric = metric.expect("metric name should be valid");
    registry
        .register(Box::new(metric.clone()))
        .expect("metric name should be unique");
    metric
}

fn refusal_counters(registry: &Registry) -> [Counter; Limit::TEXTS.len()] {
    let options = Opts::new(
        "shoal_http_refused_total",
        "Requests and connections rejected, by reason.",
    );
    let family = register(registry, IntCounterVec::new(options, &["reason"]));
    Limit::TEXTS.map(|reason| family.with_label_values(&[reason]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_use_the_metric_name_dashboards_expect() {
        let metrics = Metrics::new(&NodeId::parse("node1").unwrap());
        let get = metrics.commands.of(
            Protocol::Http,
            &CommandName {
                index: 0,
                name: "get",
                access: Access::Read,
            },
        );
        get.add_lookups(1, 0);
        get.add_calls(1, std::time::Duration::from_millis(2));

        let text = String::from_utf8(metrics.render(&NodeSnapshot::default())).unwrap();
        assert!(
            text.contains("cache_hits_total{node=\"node1\"} 1\n"),
            "{text}"
        );
        assert!(
            text.contains("cache_misses_total{node=\"node1\"} 0\n"),
            "{text}"
        );
        let count =
            r#"shoal_command_duration_seconds_count{command="get",protocol="http",node="node1"} 1"#;
        assert!(text.contains(count), "{text}");
    }

    #[test]
    fn nodes_in_one_process_have_separate_metrics() {
        let [a, b] = ["a", "b"].map(|name| Metrics::new(&NodeId::parse(name).unwrap()));
        a.evictions.inc_by(3);
        assert_eq!((a.evictions.get(), b.evictions.get()), (3, 0));
    }
}
