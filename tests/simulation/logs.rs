//! Collects the losses that the nodes report in their logs, and prints the logs when a single seed
//! is replayed.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Once;

use shoal::telemetry::LogFilter;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

use crate::run::FORM_MS;

thread_local! {
    /// All nodes of a run share its thread.
    static LOSSES: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Installs the subscriber. With `SEED`, it logs to stderr, and `SHOAL_LOG` sets the filter.
pub(crate) fn init() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let printer = std::env::var_os("SEED").map(|_| {
            let filter = std::env::var("SHOAL_LOG").unwrap_or_else(|_| "warn,shoal=debug".into());
            let filter: LogFilter = filter
                .parse()
                .expect("SHOAL_LOG should be a valid --log filter");
            fmt::layer()
                .with_timer(SimulatedTime)
                .with_ansi(false)
                .with_writer(std::io::stderr)
                .with_filter(Targets::from(filter))
        });
        let losses = Targets::new().with_target("shoal::node::losses", Level::WARN);

        tracing_subscriber::registry()
            .with(Losses.with_filter(losses))
            .with(printer)
            .init();
    });
}

/// Returns the causes of the losses that nodes have reported since the last call.
pub(crate) fn take_losses() -> BTreeSet<String> {
    LOSSES.take()
}

struct SimulatedTime;

impl fmt::time::FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut fmt::format::Writer<'_>) -> std::fmt::Result {
        let elapsed = turmoil::sim_elapsed().unwrap_or_default().as_secs_f64();
        write!(out, "{:8.3}", elapsed - FORM_MS as f64 / 1000.0)
    }
}

struct Losses;

impl<S: Subscriber> Layer<S> for Losses {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut Losses);
    }
}

impl Visit for Losses {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "cause" {
            LOSSES.with_borrow_mut(|losses| losses.insert(value.into()));
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}
