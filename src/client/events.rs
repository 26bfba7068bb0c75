//! A Server-Sent Events client. The parser follows the section "Interpreting an event stream" of
//! the HTML standard.

use std::collections::VecDeque;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::ClientError;
use super::call::Call;
use super::connections::{self, ConnectionPool, Sender};

const EVENTS: &str = "text/event-stream";

/// How long to wait for data before treating the stream as broken. Nodes send a keep-alive every 5
/// s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of an event, and of any single line in the stream. The largest message can take 8
/// MiB as JSON.
const EVENT_BYTES_MAX: usize = 9 << 20;
/// The Unicode byte order mark, which the parser skips at the start of a stream.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// A cluster event.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Event {
    /// The event's sequence number, as text. Each node numbers its own events. A gap in the numbers
    /// means that this stream missed events.
    pub id: String,
    /// The event type, such as `snapshot`, `member_up` or `ring_changed`.
    pub kind: String,
    /// The event's JSON data.
    pub data: Value,
}

impl Event {
    /// Converts an entry of a list of past events, such as `recent` in a snapshot.
    #[must_use]
    pub fn from_past(data: Value) -> Event {
        Event {
            id: data["id"].to_string(),
            kind: data["event"].as_str().unwrap_or_default().into(),
            data,
        }
    }
}

/// An ordered stream of events from one node.
pub struct EventStream {
    pub(super) address: String,
    /// Keeps the connection open.
    _sender: Sender,
    body: Incoming,
    parser: Parser,
    ready: VecDeque<Event>,
}

impl EventStream {
    /// Opens a node's event stream. The response headers must arrive by `deadline`.
    pub(super) async fn open(
        node: &ConnectionPool,
        path: &str,
        deadline: Instant,
    ) -> Result<EventStream, ClientError> {
        let (sender, response) = node
            .open(&Call::new(Method::GET, path, EVENTS), deadline)
            .await?;
        if !response.status().is_success() {
            return Err(connections::read(response).await?.to_error());
        }
        let content_type = response.headers().get(CONTENT_TYPE);
        if !content_type.is_some_and(|value| value.as_bytes().starts_with(EVENTS.as_bytes())) {
            return Err(ClientError::Protocol(format!(
                "{path} did not return an event stream"
            )));
        }
        Ok(EventStream {
            address: node.address().into(),
            _sender: sender,
            body: response.into_body(),
            parser: Parser::default(),
            ready: VecDeque::new(),
        })
    }

    /// Waits for the next event.
    ///
    /// # Errors
    /// Fails if the node closes the stream, sends nothing for 15 s, or sends a malformed event.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            let interrupted = |reason: &str| ClientError::Interrupted {
                address: self.address.clone(),
                reason: reason.into(),
            };
            match timeout(IDLE_TIMEOUT, self.body.frame()).await {
                Err(_) => return Err(interrupted("no data received for 15 s")),
                Ok(None) => return Err(interrupted("event stream closed by the node")),
                Ok(Some(Err(_))) => return Err(interrupted("failed to read the event stream")),
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    self.parser
                        .feed(&data, &mut self.ready)
                        .map_err(|error| ClientError::Protocol(error.to_string()))?;
                }
            }
        }
    }
}

/// An incremental event parser. Input chunks may end in the middle of a line.
#[derive(Default)]
struct Parser {
    line: Vec<u8>,
    /// Whether the previous byte was a CR. Used to treat CRLF as a single line ending.
    after_cr: bool,
    started: bool,
    kind: String,
    data: String,
    /// The current event ID. As the HTML standard requires, an event without an `id` field keeps
    /// the ID of the previous event.
    id: String,
}

impl Parser {
    fn feed(&mut self, bytes: &[u8], out: &mut VecDeque<Event>) -> Result<(), EventError> {
        for &byte in bytes {
            let after_cr = std::mem::replace(&mut self.after_cr, byte == b'\r');
            match byte {
                b'\n' if after_cr => {}
                b'\n' | b'\r' => self.end_line(out)?,
                _ if self.line.len() == EVENT_BYTES_MAX => return Err(EventError::TooLarge),
                _ => self.line.push(byte),
            }
        }
        Ok(())
    }

    fn end_line(&mut self, out: &mut VecDeque<Event>) -> Result<(), EventError> {
        let line = String::from_utf8_lossy_owned(std::mem::take(&mut self.line));
        let first = !std::mem::replace(&mut self.started, true);
        let line = if first {
            line.trim_start_matches(BYTE_ORDER_MARK)
        } else {
            &line
        };
        if line.is_empty() {
            return self.dispatch(out);
        }

        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.trim_prefix(' ');
        match field {
            "event" => self.kind = value.to_string(),
            "data" if self.data.len() + value.len() > EVENT_BYTES_MAX => {
                return Err(EventError::TooLarge);
            }
            "data" => {
                self.data.push_str(value);
                self.data.push('\n');
            }
            "id" if !value.contains('\0') => self.id = value.to_string(),
            // Ignore SSE comment lines and unknown fields.
            _ => {}
        }
        Ok(())
    }

    fn dispatch(&mut self, out: &mut VecDeque<Event>) -> Result<(), EventError> {
        let (mut kind, data) = (
            std::mem::take(&mut self.kind),
            std::mem::take(&mut self.data),
        );
        if data.is_empty() {
            return Ok(());
        }
        if kind.is_empty() {
            kind.push_str("message");
        }
        let data = serde_json::from_str(&data)?;
        out.push_back(Event {
            id: self.id.clone(),
            kind,
            data,
        });
        Ok(())
    }
}

/// An error that occurred while parsing an event.
#[derive(Debug, thiserror::Error)]
enum EventError {
    #[error("event exceeds the size limit of 9 MiB")]
    TooLarge,
    #[error("event data is not valid JSON: {0}")]
    NotJson(#[from] serde_json::Error),
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(id: &str, kind: &str, data: Value) -> Event {
        Event {
            id: id.into(),
            kind: kind.into(),
            data,
        }
    }

    #[test]
    fn events_parse_with_any_chunking_and_line_ending() {
        let text = ": alive\n\nid: 1\nevent: member_up\ndata: {\"a\":\ndata: 1}\n\nevent:x\ndata:2\n\ndata:3\n\n";
        let expected = [
            event("1", "member_up", json!({"a": 1})),
            event("1", "x", json!(2)),
            event("1", "message", json!(3)),
        ];
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("\u{feff}{}", text.replace('\n', end));
            for step in [1, 3, 1000] {
                let (mut parser, mut events) = (Parser::default(), VecDeque::new());
                for part in text.as_bytes().chunks(step) {
                    parser.feed(part, &mut events).unwrap();
                }
                assert_eq!(
                    events, expected,
                    "line ending {end:?}, {step} bytes at a time"
                );
            }
        }
    }

    #[test]
    fn oversized_event_is_rejected_on_one_line_or_many() {
        let line = format!("data: {}\n", "x".repeat(1000));
        for text in [
            line.repeat(EVENT_BYTES_MAX / 900),
            "x".repeat(EVENT_BYTES_MAX + 1),
        ] {
            let result = Parser::default().feed(text.as_bytes(), &mut VecDeque::new());
            assert!(matches!(result, Err(EventError::TooLarge)), "{result:?}");
        }
    }

    #[test]
    fn data_that_is_not_json_is_an_error() {
        assert!(
            Parser::default()
                .feed(b"data: nope\n\n", &mut VecDeque::new())
                .is_err()
        );
    }
}
