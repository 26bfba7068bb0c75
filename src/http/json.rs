//! The JSON of answers about keys, written straight into one buffer; that of a long value as the client takes it.
//!
//! Invariant: an answer takes little more memory than the value that is in it, however many escapes its JSON has.

use std::borrow::Cow;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use serde::{Serialize, Serializer as _};

use crate::model::{Key, NodeId, UptimeMs, Version, hash};
use crate::node::{Done, NewValue, Operation, Outcome};
use crate::runtime::SHORT_BYTES;

/// The value in an answer.
pub(super) fn value<'a>(operation: &'a Operation, done: &'a Done) -> Option<&'a Bytes> {
    match (&done.outcome, operation) {
        (Outcome::Hit(entry), _) => Some(&entry.value),
        (Outcome::Stored { .. }, Operation::Put(_, new, _)) => Some(&new.value),
        _ => None,
    }
}

/// Whether a value is long in JSON.
pub(super) fn is_long(value: &[u8]) -> bool {
    !fits(value, SHORT_BYTES)
}

/// Whether a value has at most so many bytes in JSON. An escape turns one byte into six at most, so that most values need no count.
pub(super) fn fits(value: &[u8], bytes: usize) -> bool {
    value.len() <= bytes && (6 * value.len() <= bytes || json_bytes(value) <= bytes)
}

/// How long a value is as a JSON string, without its quotes.
pub(super) fn json_bytes(value: &[u8]) -> usize {
    let of_byte = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        0..0x20 => 6,
        _ => 1,
    };
    match std::str::from_utf8(value) {
        Ok(_) => value.iter().map(of_byte).sum(),
        Err(_) => value.len().div_ceil(3) * 4,
    }
}

/// Appends the JSON body of one operation. In a batch it carries its own `status`, and what would be in headers. With a `gap` the
/// value is left out, and that says where it belongs.
pub(super) fn write_body(
    out: &mut Vec<u8>,
    operation: &Operation,
    done: &Done,
    now: UptimeMs,
    status: Option<u16>,
    gap: Option<&mut usize>,
) {
    let mut object = Object::open(out);
    match (&done.outcome, operation) {
        (Outcome::Hit(entry), _) => {
            object.key(operation.key());
            if entry.is_hash() {
                object.hash(&entry.value);
            } else {
                object.value(&entry.value, gap);
            }
            object.found(true);
            if let Some(left) = entry.ttl_left(now) {
                object.field("ttl", &whole_seconds(left));
            }
        }
        (Outcome::Miss(_) | Outcome::Gone, _) => {
            object.key(operation.key());
            object.found(false);
            object.field("message", "key not found");
        }
        (Outcome::Stored { .. }, Operation::Put(key, NewValue { value, .. }, _)) => {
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
        (Outcome::Edited(edited), _) => {
            object.key(operation.key());
            object.found(true);
            if let Some(left) = edited.ttl {
                object.field("ttl", &whole_seconds(left));
            }
        }
    }
    object.node_id(&done.node_id);
    if let Outcome::Stored { degraded: true, .. } | Outcome::Deleted { degraded: true, .. } = &done.outcome {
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

/// A key as JSON shows it, and its `"key_encoding"` if it is not UTF-8.
pub(super) fn key_text(key: &[u8]) -> (Cow<'_, str>, Option<&'static str>) {
    str::from_utf8(key)
        .map_or_else(|_| (BASE64.encode(key).into(), Some("base64")), |text| (text.into(), None))
}

/// Appends a hash as a JSON object, of at most twice its length. Returns whether all its fields and values are in base64: they are
/// if one is not UTF-8, or escapes would make the object longer than that.
pub(super) fn write_hash(out: &mut Vec<u8>, fields: &[u8]) -> bool {
    let parts = || hash::pairs(fields).flat_map(<[&[u8]; 2]>::from);
    let is_text = parts().all(|part| str::from_utf8(part).is_ok())
        && parts().map(|part| json_bytes(part) + 4).sum::<usize>() <= 2 * fields.len();
    let text = |part| if is_text { String::from_utf8_lossy(part) } else { BASE64.encode(part).into() };
    let pairs = hash::pairs(fields).map(|(field, value)| (text(field), text(value)));
    // Strings into a vector: this does not fail.
    let _ = serde_json::Serializer::new(out).collect_map(pairs);
    !is_text
}

/// Room for the body: exact for values that need no escapes, which most do not.
pub(super) fn body_bytes(operation: &Operation, done: &Done) -> usize {
    let value = value(operation, done).map_or(0, Bytes::len);
    operation.key().as_bytes().len() + value + value / 16 + 160
}

/// Rounded up: an entry that is there has some time left.
pub(super) fn whole_seconds(left: Duration) -> u64 {
    left.as_millis().div_ceil(1000) as u64
}

/// A JSON object under construction at the end of a buffer.
struct Object<'a> {
    out: &'a mut Vec<u8>,
    separator: u8,
}

impl<'a> Object<'a> {
    fn open(out: &'a mut Vec<u8>) -> Object<'a> {
        Object { out, separator: b'{' }
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) {
        self.name(name);
        // Strings and numbers into a vector: this does not fail.
        let _ = serde_json::to_writer(&mut *self.out, value);
    }

    /// Most strings need no escapes, and are copied as they are.
    #[inline(always)]
    fn text(&mut self, name: &str, text: &str) {
        if needs_escapes(text) {
            return self.field(name, text);
        }
        self.plain(name, text.as_bytes());
    }

    /// A string that needs no escapes.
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

    fn hash(&mut self, hash: &[u8]) {
        self.name("value");
        if write_hash(self.out, hash) {
            self.field("encoding", "base64");
        }
        self.field("type", "hash");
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
        self.out.extend_from_slice(if found { b"true" } else { b"false" });
    }

    fn node_id(&mut self, node_id: &NodeId) {
        self.plain("node_id", node_id.as_str().as_bytes());
    }

    /// Inlined, the length of each name is known, and copying it takes no call.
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

/// Whether a JSON string of this text has escapes (RFC 8259 section 7).
fn needs_escapes(text: &str) -> bool {
    has_any(text.as_bytes(), is_escaped)
}

/// Whether these bytes are ASCII without escapes, as most keys and values are. They then need no check for UTF-8.
fn is_plain(bytes: &[u8]) -> bool {
    !has_any(bytes, |byte| !byte.is_ascii() | is_escaped(byte))
}

fn is_escaped(byte: u8) -> bool {
    byte < 0x20 || matches!(byte, b'"' | b'\\')
}

/// Looks at many bytes in a step: the compiler makes vectors of a loop that does not end early.
fn has_any(bytes: &[u8], is_one: impl Fn(u8) -> bool) -> bool {
    bytes.chunks(256).any(|some| some.iter().fold(false, |any, byte| any | is_one(*byte)))
}

/// How much of a value is written at a time. A multiple of three, so that pieces of base64 are one text.
const PIECE_BYTES: usize = 12 << 10;

/// A JSON body around a long value, which is written piece by piece: with all its escapes it could be six times as long.
pub(super) struct LongJson {
    before: Bytes,
    value: Bytes,
    after: Bytes,
    is_text: bool,
    /// Bytes of the body that are still to come.
    left: usize,
}

impl LongJson {
    /// `body` has an empty string in place of the value, which ends at `gap`.
    pub(super) fn new(body: &Bytes, gap: usize, value: Bytes) -> LongJson {
        let is_text = std::str::from_utf8(&value).is_ok();
        let left = body.len() + json_bytes(&value);
        LongJson { before: body.slice(..gap), value, after: body.slice(gap..), is_text, left }
    }

    /// Takes the next piece of the value, as it is in JSON.
    fn write_piece(&mut self) -> Bytes {
        let mut bytes = self.value.len().min(PIECE_BYTES);
        // Bytes that go on with a character of UTF-8 (RFC 3629): a piece ends before one that it cannot hold.
        while self.is_text && self.value.get(bytes).is_some_and(|byte| byte & 0xc0 == 0x80) {
            bytes -= 1;
        }
        let piece = self.value.split_to(bytes);
        match std::str::from_utf8(&piece) {
            Ok(text) if self.is_text => {
                // A string: this does not fail.
                let quoted = Bytes::from(serde_json::to_vec(text).unwrap_or_default());
                quoted.slice(1..quoted.len() - 1)
            }
            _ => BASE64.encode(&piece).into(),
        }
    }
}

impl Body for LongJson {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = match (self.before.is_empty(), self.value.is_empty()) {
            (false, _) => std::mem::take(&mut self.before),
            (true, false) => self.write_piece(),
            (true, true) => std::mem::take(&mut self.after),
        };
        self.left -= piece.len();
        Poll::Ready((!piece.is_empty()).then(|| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[test]
    fn the_length_of_a_value_in_json_is_known_before_it_is_written() {
        let all: Vec<u8> = (0..=127).collect();
        for value in [&b""[..], "plain and \u{1f41f}".as_bytes(), &all, &[0xff], &[0xff, 0, 1], &[0xff; 7]] {
            let mut body = Vec::new();
            let mut object = Object::open(&mut body);
            object.value(value, None);
            let written: serde_json::Value =
                serde_json::from_str(&format!("{}}}", std::str::from_utf8(&body).unwrap())).unwrap();
            let text = written["value"].to_string();
            assert_eq!(json_bytes(value), text.len() - 2, "{text}");
        }
    }

    #[tokio::test]
    async fn the_json_of_a_long_value_is_what_it_is_of_a_short_one() {
        let fish = "\"\u{1f41f}\n".repeat(10_000);
        for value in
            [fish.as_bytes(), &fish.as_bytes()[1..], &[0; 40_000], &[0xff; 40_001], &[0xfe; 12 << 10]]
        {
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
            let long = LongJson::new(&write(Some(&mut gap)), gap, value.clone());
            assert_eq!(long.size_hint().exact(), Some(write(None).len() as u64));
            assert!(long.collect().await.unwrap().to_bytes() == write(None));
        }
    }
}
