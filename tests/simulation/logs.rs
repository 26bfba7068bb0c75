//! Prints the nodes' logs when a single seed is replayed.

use shoal::telemetry::LogFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::run::FORM_MS;

/// Enables logging to stderr with simulated timestamps. `SHOAL_LOG` sets the filter.
pub(crate) fn init() {
    struct SimulatedTime;
    impl fmt::time::FormatTime for SimulatedTime {
        fn format_time(&self, out: &mut fmt::format::Writer<'_>) -> std::fmt::Result {
            let elapsed = turmoil::sim_elapsed().unwrap_or_default().as_secs_f64();
            write!(out, "{:8.3}", elapsed - FORM_MS as f64 / 1000.0)
        }
    }
    let filter = std::env::var("SHOAL_LOG").unwrap_or_else(|_| "warn,shoal=debug".into());
    let filter: LogFilter = filter
        .parse()
        .expect("SHOAL_LOG should be a valid --log filter");
    let layer = fmt::layer()
        .with_timer(SimulatedTime)
        .with_ansi(false)
        .with_writer(std::io::stderr);
    // Ignore the error if an earlier test has already installed a subscriber.
    let _ = tracing_subscriber::registry()
        .with(Targets::from(filter))
        .with(layer)
        .try_init();
}
