//! Non-blocking logging to stderr through a dedicated writer thread.
//!
//! This module starts the thread, installs the `tracing` subscriber, and logs panics and fatal
//! errors. Invariant: logging blocks the caller only when the process is exiting, and never for
//! longer than [`FLUSH_TIMEOUT`].

mod format;
mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::str::FromStr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use serde_json::Value;
use shoal_types::NodeId;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};

use self::format::{JsonLines, LineFormatter, text_fields};
use self::queue::{LogClass, Queue};
use super::Counter;

/// The `tracing` target for the access log. Lines with this target have a separate quota in the log
/// queue.
pub const ACCESS_LOG: &str = "shoal::http::access";
/// How long an exiting process waits for the log to be flushed.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The handle for reloading the log filter. Set when logging is initialized.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();
static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();
/// The formatter for lines that bypass `tracing`. Set when logging is initialized.
static FORMATTER: OnceLock<LineFormatter> = OnceLock::new();
static DROPPED: LazyLock<Counter> = LazyLock::new(|| {
    Counter::new(
        "shoal_log_lines_dropped_total",
        "Log lines dropped because they could not be written.",
    )
    .expect("metric name should be valid")
});

/// The log output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// A guard for the log writer thread. Dropping it waits briefly for pending lines to be flushed.
#[derive(Debug)]
pub struct Logs(());

impl Logs {
    /// Waits briefly until the queued lines are written.
    pub fn flush(&self) {
        flush();
    }

    /// Starts the writer thread. Call this once per process.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned or the stderr file descriptor cannot be duplicated.
    pub fn start() -> io::Result<Logs> {
        // Duplicate the file descriptor to avoid the global lock in `io::stderr()`. If stderr is a
        // pipe that is never read, a blocked write would hold that lock forever.
        let out = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let format_drop_notice = |lines: u64, reason: &str| {
            let fields = [("lines", lines.into()), ("reason", reason.into())];
            format_line(Level::WARN, "log lines dropped", &fields)
        };
        let queue = Queue::start(out, DROPPED.clone(), format_drop_notice)?;
        // Ignore the error if logging was already started: the existing queue stays in use.
        let _ = QUEUE.set(queue);
        Ok(Logs(()))
    }

    /// Installs the global subscriber and a panic hook that logs panics.
    ///
    /// # Errors
    /// Fails if logging is already initialized.
    pub fn init(
        &self,
        format: Option<LogFormat>,
        filter: &LogFilter,
        node_id: &NodeId,
    ) -> Result<(), LogsError> {
        let is_terminal = io::stderr().is_terminal();
        let format = format.unwrap_or(if is_terminal {
            LogFormat::Text
        } else {
            LogFormat::Json
        });

        let lines = fmt::layer()
            .with_writer(MakeLineWriter)
            .log_internal_errors(false);
        let (formatter, lines) = match format {
            LogFormat::Text => (
                LineFormatter::Text,
                lines
                    .with_ansi(is_terminal)
                    .with_target(false)
                    .fmt_fields(text_fields())
                    .boxed(),
            ),
            LogFormat::Json => {
                let json = JsonLines {
                    node_id: node_id.to_string(),
                };
                (
                    LineFormatter::Json(json.clone()),
                    lines.event_format(json).boxed(),
                )
            }
        };

        let (filter, handle) = reload::Layer::new(filter.0.clone());
        let started = tracing_subscriber::registry()
            .with(filter)
            .with(lines)
            .try_init();
        started.map_err(|error| LogsError(error.into()))?;

        let _ = FILTER.set(handle);
        // Cannot fail: a second initialization would have returned an error above.
        let _ = FORMATTER.set(formatter);
        std::panic::set_hook(Box::new(log_panic));
        Ok(())
    }

    /// Replaces the log filter.
    pub fn set_filter(&self, filter: &LogFilter) {
        if let Some(current) = FILTER.get() {
            // This fails only if the subscriber is gone, in which case nothing is logged anyway.
            let _ = current.reload(filter.0.clone());
        }
    }
}

/// The error returned when logging is already initialized.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LogsError(Box<dyn std::error::Error + Send + Sync>);

/// A log filter: a default level, plus overrides by module prefix.
#[derive(Clone, Debug)]
pub struct LogFilter(Targets);

/// The error returned for a log filter directive that is neither a level nor a `module=level` pair.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid log filter directive {0:?}: expected a level (off, error, warn, info, debug or trace) or MODULE=LEVEL, \
     such as shoal::gossip=debug"
)]
pub struct LogFilterError(String);

impl From<LogFilter> for Targets {
    fn from(filter: LogFilter) -> Targets {
        filter.0
    }
}

impl FromStr for LogFilter {
    type Err = LogFilterError;

    /// Parses a filter. The `Targets` parser is not used because it is too lenient: it accepts any
    /// text as a module name, and an empty string as a level.
    fn from_str(text: &str) -> Result<LogFilter, LogFilterError> {
        let level = |text: &str| match &*text.trim().to_ascii_lowercase() {
            "off" | "none" | "nothing" => Some(LevelFilter::OFF),
            "error" | "err" => Some(LevelFilter::ERROR),
            "warn" | "warning" => Some(LevelFilter::WARN),
            "info" | "notice" => Some(LevelFilter::INFO),
            "debug" | "verbose" => Some(LevelFilter::DEBUG),
            "trace" => Some(LevelFilter::TRACE),
            _ => None,
        };
        let is_module = |text: &str| {
            !text.is_empty()
                && text
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_-:".contains(c))
        };

        // A filter that names only modules must not hide the errors of all others.
        let mut filter = Targets::new().with_default(LevelFilter::INFO);
        for part in text.split(',').map(str::trim) {
            // Any other bare word is a misspelled level.
            let implied = if part.contains("::") { "trace" } else { "" };
            let (module, module_level) = part.split_once('=').unwrap_or((part, implied));
            filter = match (level(part), level(module_level)) {
                (Some(all), _) => filter.with_default(all),
                (None, Some(level)) if is_module(module) => {
                    with_module_level(filter, module, level)
                }
                _ => return Err(LogFilterError(part.into())),
            };
        }
        Ok(LogFilter(filter))
    }
}

/// Sets the log level for `module`. A name such as `shoal::x` also matches the crate `shoal_x`, so
/// that users do not need to know which modules are separate crates.
fn with_module_level(filter: Targets, module: &str, level: LevelFilter) -> Targets {
    let Some(part) = module.strip_prefix("shoal::") else {
        return filter.with_target(module, level);
    };
    let prefixes = ["shoal::", "shoal_"];
    prefixes.iter().fold(filter, |filter, prefix| {
        filter.with_target(format!("{prefix}{part}"), level)
    })
}

impl Drop for Logs {
    fn drop(&mut self) {
        flush();
    }
}

/// Logs a fatal error regardless of the log filter, and waits briefly for the log to be flushed.
pub fn log_fatal(message: &str) {
    log_error(message, &[]);
    flush();
}

/// Returns the counter of dropped log lines.
pub(super) fn dropped() -> &'static Counter {
    &DROPPED
}

fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

fn log_error(message: &str, fields: &[(&str, Value)]) {
    let line = format_line(Level::ERROR, message, fields);
    match QUEUE.get() {
        Some(queue) => queue.push(LogClass::Node, line.as_bytes()),
        // There is no writer thread, so write to stderr directly. A failure here cannot be reported
        // anywhere.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Formats a line in the configured log format. If logging is not initialized yet, formats it as a
/// CLI error (`shoal: <message>`).
fn format_line(level: Level, message: &str, fields: &[(&str, Value)]) -> String {
    match FORMATTER.get() {
        Some(formatter) => formatter.line(level, message, fields),
        None => format!("shoal: {message}\n"),
    }
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let payload = panic.payload();
    let reason = payload.downcast_ref::<&str>().copied();
    let reason = reason
        .or(payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("?");
    let thread = std::thread::current().name().unwrap_or("?").to_string();
    let location = panic.location().map(ToString::to_string);
    let mut fields = vec![("thread", thread.into()), ("location", location.into())];
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        fields.push(("backtrace", trace.to_string().into()));
    }
    log_error(&format!("panicked: {reason}"), &fields);
}

/// Creates a writer for each `tracing` event.
struct MakeLineWriter;

/// Writes one line to the queue.
struct LineWriter(LogClass);

impl MakeWriter<'_> for MakeLineWriter {
    type Writer = LineWriter;

    fn make_writer(&self) -> LineWriter {
        LineWriter(LogClass::Node)
    }

    fn make_writer_for(&self, meta: &Metadata<'_>) -> LineWriter {
        LineWriter(if meta.target() == ACCESS_LOG {
            LogClass::Access
        } else {
            LogClass::Node
        })
    }
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(queue) = QUEUE.get() {
            queue.push(self.0, line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_default_and_per_module_levels() {
        let filter: LogFilter = "WARN, shoal::telemetry=debug,hyper=off,shoal::client"
            .parse()
            .unwrap();
        for (module, max_level) in [
            ("shoal::node", Some(Level::WARN)),
            (module_path!(), Some(Level::DEBUG)),
            ("shoal_client::cluster", Some(Level::TRACE)),
            ("hyper::client", None),
        ] {
            for level in [
                Level::ERROR,
                Level::WARN,
                Level::INFO,
                Level::DEBUG,
                Level::TRACE,
            ] {
                let is_logged = max_level.is_some_and(|max_level| level <= max_level);
                assert_eq!(
                    filter.0.would_enable(module, &level),
                    is_logged,
                    "{module} {level}"
                );
            }
        }

        for (text, level) in [
            ("warning", LevelFilter::WARN),
            ("Notice", LevelFilter::INFO),
            ("verbose", LevelFilter::DEBUG),
            ("shoal::gossip=debug", LevelFilter::INFO),
        ] {
            let filter: LogFilter = text.parse().unwrap();
            assert_eq!(filter.0.default_level(), Some(level), "{text}");
        }
        for text in ["inof", "info,gossip", "1", ""] {
            assert!(text.parse::<LogFilter>().is_err(), "{text}");
        }

        let off: LogFilter = "off".parse().unwrap();
        assert!(!off.0.would_enable("shoal", &Level::ERROR));
    }

    #[test]
    fn span_and_field_filters_are_rejected() {
        for (text, part) in [
            ("info,[get]=debug", "[get]=debug"),
            ("shoal[{key=a}]=debug", "shoal[{key=a}]=debug"),
            ("shoal=loud", "shoal=loud"),
            ("shoal=", "shoal="),
            ("=debug", "=debug"),
            ("info,", ""),
        ] {
            let error = text.parse::<LogFilter>().unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("invalid log filter directive {part:?}")),
                "{error}"
            );
        }
    }
}
