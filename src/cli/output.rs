//! Command output: results go to stdout and errors to stderr.
//!
//! Writes run on tokio's blocking threads, so a command still handles signals while its output is
//! blocked. Unlike `println!`, these functions return an error instead of panicking if the pipe is
//! closed or the disk is full.

use std::io::{self, ErrorKind, IsTerminal};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::Failure;
pub(super) use crate::wording::{command, count, duration, key, loss, percent, size, status};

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

/// Writes a value: to a terminal as text that cannot control it, and elsewhere byte for byte.
pub(super) async fn value(bytes: &[u8]) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        write(escaped_lines(bytes)).await
    } else {
        write(bytes).await
    }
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
    let text = format!("shoal: {}\n", escaped_lines(reason.as_bytes()));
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

/// Like [`escaped`], but keeps line feeds and tabs. It also escapes bytes that are not UTF-8.
fn escaped_lines(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for part in chunk.valid().split_inclusive(['\n', '\t']) {
            let words = part.trim_end_matches(['\n', '\t']);
            text.push_str(&escaped(words));
            text.push_str(&part[words.len()..]);
        }
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    text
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

async fn write_to(out: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes).await?;
    out.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_keeps_its_lines_on_a_terminal() {
        assert_eq!(
            escaped_lines(b"a\n\tb\x1b[2J\xff\x9b\r\n"),
            "a\n\tb\\u{1b}[2J\\xff\\x9b\\r\n"
        );
    }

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
