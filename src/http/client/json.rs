//! Serializes JSON responses for key operations directly into one buffer. Large values are streamed
//! as the client reads them.
//!
//! Invariant: a response uses about as much memory as the raw value, even if escaping makes the
//! JSON much larger.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use serde::{Serialize, Serializer as _};

use crate::commands::{Page, Reply};
use crate::http::shared::request::key_text;
use crate::node::{Done, Operation, Outcome};
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::{Entry, Key, Kind, NewValue, NodeId, UptimeMs, Version, packed};

/// The string to include in the response, if any.
pub(crate) fn value<'a>(operation: &'a Operation, done: &'a Done) -> Option<&'a Bytes> {
    match (&done.outcome, operation) {
        (Outcome::Hit(entry), _) => entry.string(),
        (Outcome::Stored { .. }, Operation::Put(_, new, _)) => Some(&new.value),
        _ => None,
    }
}

/// Whether a value exceeds `SMALL_VALUE_BYTES` when encoded as JSON.
pub(crate) fn is_large(value: &[u8]) -> bool {
    !fits(value, SMALL_VALUE_BYTES)
}

/// Returns `true` if the JSON encoding of `value` is at most `bytes` long. Escaping expands a value
/// at most sixfold, so short values do not need to be scanned.
pub(crate) fn fits(value: &[u8], bytes: usize) -> bool {
    value.len() <= bytes && (6 * value.len() <= bytes || json_bytes(value) <= bytes)
}

/// Returns the length of `value` as a JSON string, excluding the quotes. If `value` is not UTF-8,
/// returns its length in base64.
pub(crate) fn json_bytes(value: &[u8]) -> usize {
    let escaped_len = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        0..0x20 => 6,
        _ => 1,
    };
    match std::str::from_utf8(value) {
        Ok(_) => value.iter().map(escaped_len).sum(),
        Err(_) => value.len().div_ceil(3) * 4,
    }
}

/// Appends the JSON response for one operation to `out`.
///
/// For a batch response, pass `status`. The JSON then also includes the status and the ETag.
///
/// To stream the value separately, pass `gap`. The value is then left out, and `gap` is set to the
/// offset in `out` where the value belongs.
pub(crate) fn write_body(
    out: &mut Vec<u8>,
    operation: &Operation,
    done: &Done,
    is_degraded: bool,
    now: UptimeMs,
    status: Option<u16>,
    gap: Option<&mut usize>,
) {
    let mut object = Object::open(out);
    match (&done.outcome, operation) {
        (Outcome::Hit(entry), _) => {
            object.key(operation.key());
            match entry.string() {
                Some(value) => object.value(value, gap),
                None => object.page(entry),
            }
            object.found(true);
            if let Some(remaining) = entry.ttl_left(now) {
                object.field("ttl", &ceil_seconds(remaining));
            }
        }
        (
            Outcome::Miss
            | Outcome::Verdict(_)
            | Outcome::Watched(_)
            | Outcome::Probed(_)
            | Outcome::Acknowledged,
            _,
        ) => {
            object.key(operation.key());
            object.found(false);
            object.field("message", "key not found");
        }
        (Outcome::Stored { .. }, Operation::Put(key, new, _)) => {
            let NewValue { value, .. } = &**new;
            object.key(key);
            object.value(value, gap);
            object.found(true);
            object.field("message", "success");
        }
        (Outcome::Stored { .. }, _) => object.field("message", "success"),
        (Outcome::Deleted { found, .. }, _) => {
            object.field("message", "deleted");
            object.key(operation.key());
            object.found(*found);
        }
        (Outcome::Ran { replies, .. }, _) => {
            object.key(operation.key());
            object.found(true);
            if let Some(Reply::Metadata(entry)) = replies.last()
                && let Some(remaining) = entry.ttl_left(now)
            {
                object.field("ttl", &ceil_seconds(remaining));
            }
        }
    }

    object.node_id(&done.node_id);
    if is_degraded {
        object.field("degraded", &true);
    }
    if let Some(status) = status {
        if let Some(version) = done.outcome.version() {
            object.version(version);
        }
        object.field("status", &status);
    }

    object.close();
}

/// Appends a page of a collection to `out`: an object for a hash, an array of `[member, score]` for
/// a sorted set, one of `[ID, [field, value, …]]` for a stream, and otherwise an array.
/// Returns `true` if all strings but the scores and IDs were
/// base64-encoded.
///
/// Base64 is used if any string is not UTF-8, or if JSON escaping would more than double the page's
/// size.
pub(crate) fn write_page(out: &mut Vec<u8>, kind: Kind, page: Page<'_>) -> bool {
    let strings = || packed::iter(page.strings);
    let is_text = match kind {
        Kind::Stream => is_text(strings().skip(1).step_by(2).flat_map(packed::iter), page),
        _ => is_text(strings(), page),
    };
    let text = |string| {
        if is_text {
            String::from_utf8_lossy(string)
        } else {
            BASE64.encode(string).into()
        }
    };

    let (pairs, json) = (
        strings().map(text).zip(strings().skip(1)).step_by(2),
        &mut serde_json::Serializer::new(out),
    );
    // Serializing strings into a `Vec` cannot fail.
    let _ = match kind {
        Kind::Hash => json.collect_map(pairs.map(|(field, value)| (field, text(value)))),
        Kind::SortedSet => {
            json.collect_seq(pairs.map(|(member, score)| (member, String::from_utf8_lossy(score))))
        }
        Kind::Stream => {
            let entry = |(id, fields)| {
                let fields = Vec::from_iter(packed::iter(fields).map(text));
                (String::from_utf8_lossy(id), fields)
            };
            json.collect_seq(strings().zip(strings().skip(1)).step_by(2).map(entry))
        }
        _ => json.collect_seq(strings().map(text)),
    };
    !is_text
}

fn is_text<'a>(strings: impl Iterator<Item = &'a [u8]> + Clone, page: Page<'_>) -> bool {
    strings.clone().all(|string| str::from_utf8(string).is_ok())
        && strings.map(json_bytes).sum::<usize>() <= 2 * page.strings.len()
}

/// An upper bound on what [`write_page`] appends for the page in `entry`. Punctuation matters only
/// in a small one.
pub(crate) fn page_bytes_max(entry: &Entry) -> usize {
    2 * entry.value.len() + SMALL_VALUE_BYTES.min(2 * entry.value.len())
}

/// Estimates the size of the response body, for preallocating its buffer. The estimate may be too
/// low if the value needs escaping.
pub(crate) fn body_bytes(operation: &Operation, done: &Done) -> usize {
    let value = match &done.outcome {
        Outcome::Hit(entry) if entry.kind != Kind::String => page_bytes_max(entry),
        _ => value(operation, done).map_or(0, Bytes::len),
    };
    operation.key().as_bytes().len() + value + value / 16 + 160
}

/// Converts a TTL to seconds, rounding up so that a live entry never reports zero.
pub(crate) fn ceil_seconds(remaining: Duration) -> u64 {
    remaining.as_millis().div_ceil(1000) as u64
}

/// Writes a JSON object to the end of a buffer.
struct Object<'a> {
    out: &'a mut Vec<u8>,
    separator: u8,
}

impl<'a> Object<'a> {
    fn open(out: &'a mut Vec<u8>) -> Object<'a> {
        Object {
            out,
            separator: b'{',
        }
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) {
        self.name(name);
        // Serializing strings and numbers into a `Vec` cannot fail.
        let _ = serde_json::to_writer(&mut *self.out, value);
    }

    /// Writes a string field, with a fast path for strings that need no escaping.
    #[inline(always)]
    fn text(&mut self, name: &str, text: &str) {
        if needs_escapes(text) {
            return self.field(name, text);
        }
        self.plain(name, text.as_bytes());
    }

    /// Writes a string field that is known to need no escaping.
    #[inline(always)]
    fn plain(&mut self, name: &str, text: &[u8]) {
        self.name(name);
        self.out.reserve(text.len() + 2);
        self.out.push(b'"');
        self.out.extend_from_slice(text);
        self.out.push(b'"');
    }

    fn key(&mut self, key: &Key) {
        if is_plain(key.as_bytes()) {
            return self.plain("key", key.as_bytes());
        }
        let (text, encoding) = key_text(key.as_bytes());
        self.text("key", &text);
        if let Some(encoding) = encoding {
            self.field("key_encoding", encoding);
        }
    }

    fn page(&mut self, entry: &Entry) {
        let encoded = entry.value.clone().into_bytes();
        let page = Page::decode(&encoded);
        self.name("value");
        if write_page(self.out, entry.kind, page) {
            self.field("encoding", "base64");
        }
        self.field("type", entry.kind.name());
        self.field("length", &page.length);
        if let Some(cursor) = &page.next_cursor {
            self.field("next_cursor", cursor);
        }
    }

    fn value(&mut self, value: &[u8], gap: Option<&mut usize>) {
        if gap.is_none() && is_plain(value) {
            return self.plain("value", value);
        }
        let text = std::str::from_utf8(value);
        match (gap, text) {
            (Some(gap), _) => {
                self.field("value", "");
                *gap = self.out.len() - 1;
            }
            (None, Ok(text)) => self.text("value", text),
            (None, Err(_)) => self.field("value", &BASE64.encode(value)),
        }
        if text.is_err() {
            self.field("encoding", "base64");
        }
    }

    fn version(&mut self, version: Version) {
        self.plain("etag", &version.to_ascii());
    }

    fn found(&mut self, found: bool) {
        self.name("found");
        self.out
            .extend_from_slice(if found { b"true" } else { b"false" });
    }

    fn node_id(&mut self, node_id: &NodeId) {
        self.plain("node_id", node_id.as_str().as_bytes());
    }

    /// Writes a field name. Inlining makes the length of `name` a compile-time constant, which
    /// avoids a call to `memcpy`.
    #[inline(always)]
    fn name(&mut self, name: &str) {
        self.out.extend_from_slice(&[self.separator, b'"']);
        self.out.extend_from_slice(name.as_bytes());
        self.out.extend_from_slice(b"\":");
        self.separator = b',';
    }

    fn close(self) {
        self.out.push(b'}');
    }
}

/// Whether `text` needs escaping in a JSON string (RFC 8259, section 7).
fn needs_escapes(text: &str) -> bool {
    has_any(text.as_bytes(), is_escaped)
}

/// Returns `true` if `bytes` is ASCII and needs no escaping. This is the fast path for most keys
/// and values, because it avoids UTF-8 validation.
fn is_plain(bytes: &[u8]) -> bool {
    !has_any(bytes, |byte| !byte.is_ascii() | is_escaped(byte))
}

fn is_escaped(byte: u8) -> bool {
    byte < 0x20 || matches!(byte, b'"' | b'\\')
}

/// Whether any byte satisfies `predicate`. The inner loop has no early exit, so that the compiler
/// can vectorize it.
fn has_any(bytes: &[u8], predicate: impl Fn(u8) -> bool) -> bool {
    bytes
        .chunks(256)
        .any(|chunk| chunk.iter().fold(false, |any, byte| any | predicate(*byte)))
}

/// The chunk size for streaming a value. A multiple of three, so that base64 chunks concatenate
/// without padding.
const CHUNK_BYTES: usize = 12 << 10;

/// A JSON response body that encodes a large value chunk by chunk. Encoding the whole value up
/// front could require six times its size in memory.
pub(crate) struct StreamingJson {
    before: Bytes,
    value: Bytes,
    after: Bytes,
    is_text: bool,
    /// The number of body bytes not yet sent.
    remaining: usize,
}

impl StreamingJson {
    /// Creates a streaming response. `body` is the complete JSON, except that the value is empty
    /// (`""`). `gap` is the byte offset between those two quotes, where the encoded `value` is
    /// inserted.
    pub(crate) fn new(body: &Bytes, gap: usize, value: Bytes) -> StreamingJson {
        let is_text = std::str::from_utf8(&value).is_ok();
        let remaining = body.len() + json_bytes(&value);
        StreamingJson {
            before: body.slice(..gap),
            value,
            after: body.slice(gap..),
            is_text,
            remaining,
        }
    }

    /// Consumes and encodes the next chunk of the value.
    fn next_chunk(&mut self) -> Bytes {
        let mut bytes = self.value.len().min(CHUNK_BYTES);
        // Back up over UTF-8 continuation bytes (RFC 3629), so that the chunk ends on a character
        // boundary.
        while self.is_text
            && self
                .value
                .get(bytes)
                .is_some_and(|byte| byte & 0xc0 == 0x80)
        {
            bytes -= 1;
        }
        let chunk = self.value.split_to(bytes);
        match std::str::from_utf8(&chunk) {
            Ok(text) if self.is_text => {
                // Serializing a string cannot fail.
                let quoted = Bytes::from(serde_json::to_vec(text).unwrap_or_default());
                quoted.slice(1..quoted.len() - 1)
            }
            _ => BASE64.encode(&chunk).into(),
        }
    }
}

impl Body for StreamingJson {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let chunk = match (self.before.is_empty(), self.value.is_empty()) {
            (false, _) => std::mem::take(&mut self.before),
            (true, false) => self.next_chunk(),
            (true, true) => std::mem::take(&mut self.after),
        };
        self.remaining -= chunk.len();
        Poll::Ready((!chunk.is_empty()).then(|| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[test]
    fn computed_json_length_matches_the_output() {
        let all: Vec<u8> = (0..=127).collect();
        for value in [
            &b""[..],
            "plain and \u{1f41f}".as_bytes(),
            &all,
            &[0xff],
            &[0xff, 0, 1],
            &[0xff; 7],
        ] {
            let mut body = Vec::new();
            let mut object = Object::open(&mut body);
            object.value(value, None);
            let written: serde_json::Value =
                serde_json::from_str(&format!("{}}}", std::str::from_utf8(&body).unwrap()))
                    .unwrap();
            let text = written["value"].to_string();
            assert_eq!(json_bytes(value), text.len() - 2, "{text}");
        }
    }

    #[tokio::test]
    async fn streamed_json_matches_buffered_json() {
        let fish = "\"\u{1f41f}\n".repeat(10_000);
        for value in [
            fish.as_bytes(),
            &fish.as_bytes()[1..],
            &[0; 40_000],
            &[0xff; 40_001],
            &[0xfe; 12 << 10],
        ] {
            let value = &Bytes::copy_from_slice(value);
            let write = |gap: Option<&mut usize>| {
                let mut body = Vec::new();
                let mut object = Object::open(&mut body);
                object.key(&Key::parse("key").unwrap());
                object.value(value, gap);
                object.found(true);
                object.close();
                Bytes::from(body)
            };

            let mut gap = 0;
            let streamed = StreamingJson::new(&write(Some(&mut gap)), gap, value.clone());
            assert_eq!(streamed.size_hint().exact(), Some(write(None).len() as u64));
            assert!(streamed.collect().await.unwrap().to_bytes() == write(None));
        }
    }
}
