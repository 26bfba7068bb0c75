//! Command output: results go to stdout and errors to stderr.
//!
//! Writes run on tokio's blocking threads, so a command still handles signals while its output is
//! blocked. Unlike `println!`, these functions return an error instead of panicking if the pipe is
//! closed or the disk is full.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::Failure;

/// Timeout for writing an error message to stderr.
const ERROR_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Writes all bytes to stdout and flushes, so that a write error is detected before the command
/// exits.
pub(super) async fn write(bytes: impl AsRef<[u8]>) -> Result<(), Failure> {
    let written = write_to(&mut tokio::io::stdout(), bytes.as_ref()).await;
    written.map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::OutputClosed,
        _ => Failure::Refused(format!("cannot write to stdout: {error}")),
    })
}

pub(super) async fn line(text: &str) -> Result<(), Failure> {
    write(format!("{text}\n")).await
}

/// Writes a line to stderr.
pub(super) async fn stderr_line(text: &str) -> Result<(), Failure> {
    let written = write_to(&mut tokio::io::stderr(), format!("{text}\n").as_bytes()).await;
    written.map_err(|error| Failure::Refused(format!("cannot write to stderr: {error}")))
}

/// Prints an error message to stderr. Write errors are ignored, because the exit code also reports
/// that the command failed.
pub(super) async fn print_error(reason: &str) {
    let text = format!("shoal: {reason}\n");
    let _ = timeout(
        ERROR_WRITE_TIMEOUT,
        write_to(&mut tokio::io::stderr(), text.as_bytes()),
    )
    .await;
}

/// Escapes line breaks and terminal control characters, so that client-supplied text is safe to
/// print on one line.
pub(super) fn escaped(text: &str) -> String {
    // Matches the Unicode line and paragraph separators, and the `Bidi_Control` characters that can
    // reorder displayed text.
    let is_separator_or_bidi = |c| matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars()
        .fold(String::with_capacity(text.len()), |mut line, c| {
            if c.is_control() || is_separator_or_bidi(c) {
                line.extend(c.escape_default());
            } else {
                line.push(c);
            }
            line
        })
}

/// Aligns `rows` below `header`, and [escapes](escaped) their cells.
pub(super) fn table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows = rows.map(|row| row.map(|cell| escaped(&cell)));
    let rows = Vec::from_iter([header.map(String::from)].into_iter().chain(rows));
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or_default()
    });
    let line = |row: &[String; N]| {
        let cells: Vec<_> = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Formats a size, such as `1.5 MiB`.
pub(super) fn size(bytes: f64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units
        .map(|(bits, unit)| (bytes / 2_f64.powi(bits), unit))
        .iter()
        .find(|(count, _)| *count >= 1.0)
    {
        Some((count, unit)) => format!("{count:.1} {unit}"),
        None => format!("{bytes} B"),
    }
}

/// Formats a duration, such as `0.25 ms`. NaN is `-`.
pub(super) fn duration(seconds: f64) -> String {
    match seconds {
        ..0.01 => format!("{:.2} ms", seconds * 1e3),
        0.01..1.0 => format!("{:.0} ms", seconds * 1e3),
        1.0..120.0 => format!("{seconds:.1} s"),
        120.0..7200.0 => format!("{:.0} min", seconds / 60.0),
        7200.0.. => format!("{:.0} h", seconds / 3600.0),
        _ => "-".into(),
    }
}

/// Formats a ratio, such as `25.0 %`. NaN is `-`.
pub(super) fn percent(ratio: f64) -> String {
    if ratio.is_finite() {
        format!("{:.1} %", 100.0 * ratio)
    } else {
        "-".into()
    }
}

/// Formats the labels of a command, such as `CLIENT LIST` or `GET (http)`.
pub(super) fn command(protocol: &str, name: &str) -> String {
    let name = name.to_ascii_uppercase().replace('|', " ");
    if protocol == "redis" {
        name
    } else {
        format!("{name} ({protocol})")
    }
}

/// Formats a number with its noun, such as `1 key` or `2 keys`.
pub(super) fn count(amount: u64, noun: &str) -> String {
    format!("{amount} {noun}{}", if amount == 1 { "" } else { "s" })
}

/// Translates a member's `status` in the API to the word that the console and the docs use.
pub(super) fn status(status: &str, is_excluded: bool) -> &str {
    match status {
        "unhealthy" => "dead",
        _ if is_excluded => "excluded",
        other => other,
    }
}

/// Explains the `cause` of lost keys in the API.
pub(super) fn loss(cause: &str) -> &str {
    match cause {
        "replicas" => "all replicas had failed",
        "merge" => "two sides of a partition had accepted writes",
        "transaction" => "the outcome of a transaction was lost",
        other => other,
    }
}

async fn write_to(out: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes).await?;
    out.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_and_line_breaks_are_escaped() {
        assert_eq!(escaped("user:1 \u{e9} \\n"), "user:1 \u{e9} \\n");
        assert_eq!(
            escaped("a\nb\r\u{1b}]0;title\u{7}"),
            "a\\nb\\r\\u{1b}]0;title\\u{7}"
        );
        assert_eq!(
            escaped("\u{9b}1m\u{202e}\u{2028}\u{7f}"),
            "\\u{9b}1m\\u{202e}\\u{2028}\\u{7f}"
        );
    }
}
