//! Text and JSON formatting of log lines.
//!
//! Invariant: no value can end its line or its field, or send a command to a terminal. Many values
//! come from clients.

use std::fmt::{self, Write as _};

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Formats log lines without going through `tracing`. Two kinds of lines need this: panic messages,
/// because `tracing` itself may have panicked, and lines that bypass the log filter.
#[derive(Clone, Debug)]
pub(super) enum LineFormatter {
    Text,
    Json(JsonLines),
}

impl LineFormatter {
    /// Formats a complete line, including the trailing newline.
    pub(super) fn line(&self, level: Level, message: &str, fields: &[(&str, Value)]) -> String {
        match self {
            LineFormatter::Text => {
                let message = escaped(message);
                let mut line =
                    format!("{} {:>5} {message}", jiff::Timestamp::now(), level.as_str());
                for (name, value) in fields {
                    // Writing to a `String` cannot fail.
                    let _ = write!(line, " {name}={value}");
                }
                line.push('\n');
                line
            }
            LineFormatter::Json(lines) => {
                let mut all = lines.base_fields(level);
                all.insert("message".into(), message.into());
                all.extend(
                    fields
                        .iter()
                        .map(|(name, value)| ((*name).to_string(), value.clone())),
                );
                format!("{}\n", Value::Object(all))
            }
        }
    }
}

/// Formats the fields of a line of text as `name=value`, with quotes where a value needs them.
pub(super) fn text_fields() -> impl for<'a> FormatFields<'a> {
    let write = |out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug| {
        let text = format!("{value:?}");
        match field.name() {
            "message" => out.write_str(&escaped(&text)),
            name if is_one_value(&text) => write!(out, "{name}={text}"),
            name => write!(out, "{name}={text:?}"),
        }
    };
    debug_fn(write).delimited(" ")
}

/// Whether `text` is a single word, or a string in quotes, as `Debug` writes it.
fn is_one_value(text: &str) -> bool {
    let quoted = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let is_delimited = match quoted {
        Some(inner) => {
            let unescaped = inner.replace(r"\\", "").replace("\\\"", "");
            !unescaped.contains('"') && !unescaped.ends_with('\\')
        }
        None => !text.contains([' ', '=', '"']),
    };
    is_delimited && text.chars().all(is_printable)
}

fn escaped(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        if is_printable(c) {
            line.push(c);
        } else {
            line.extend(c.escape_debug());
        }
    }
    line
}

fn is_printable(c: char) -> bool {
    matches!(c, '"' | '\'' | '\\') || c.escape_debug().len() == 1
}

/// Formats each event as one JSON object per line, with the node ID as a top-level field.
#[derive(Clone, Debug)]
pub(super) struct JsonLines {
    pub(super) node_id: String,
}

impl JsonLines {
    fn base_fields(&self, level: Level) -> Map<String, Value> {
        let mut fields = Map::new();
        fields.insert(
            "timestamp".into(),
            jiff::Timestamp::now().to_string().into(),
        );
        fields.insert("level".into(), level.as_str().into());
        fields.insert("node_id".into(), self.node_id.clone().into());
        fields
    }
}

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = self.base_fields(*event.metadata().level());
        event.record(&mut Fields(&mut fields));
        writeln!(out, "{}", Value::Object(fields))
    }
}

struct Fields<'a>(&'a mut Map<String, Value>);

impl Fields<'_> {
    fn put(&mut self, field: &Field, value: Value) {
        self.0.insert(field.name().to_string(), value);
    }
}

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{value:?}");
        self.put(field, text.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }
}
