//! Replies and errors. The first word of an error is its code; many clients also match on its text.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de};
use shoal_types::{Entry, KeyError, wire};

use crate::Edit;

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// A simple string, such as `OK`.
    Status(Cow<'static, str>),
    /// An error.
    Error(Error),
    /// An integer.
    Integer(i64),
    /// A byte string.
    Bulk(#[serde(with = "wire::value")] Bytes),
    /// Human-readable text: a verbatim string in RESP3.
    Text(String),
    /// No value.
    Null,
    /// A null array, which RESP2 encodes differently from a null string.
    NullArray,
    /// An array.
    Array(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// What a dry run has made of its key. No client gets this.
    Edit(Box<Edit>),
    /// Interleaved keys and values: a flat array in RESP2.
    Map(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// A [`packed`](shoal_types::packed) list of bulk strings. It takes a fraction of the memory of
    /// an array, and counts as one bulk string.
    Packed(Layout, #[serde(with = "wire::value")] Bytes),
    /// A floating-point number: a bulk string in RESP2.
    Double(f64),
    /// An entry without its value. Only internal commands return it.
    Metadata(Box<Entry>),
    /// A reply that is already encoded in its client's protocol, such as a script's. It counts as a
    /// bulk string.
    Encoded(#[serde(with = "wire::value")] Bytes),
    /// Like [`Reply::Map`], but an array of pairs in RESP2.
    Pairs(#[serde(deserialize_with = "nested")] Vec<Reply>),
}

/// How the strings of [`Reply::Packed`] are grouped in RESP3. In RESP2, all but the last two are a
/// flat array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// An array.
    Array,
    /// A set.
    Set,
    /// A map.
    Map,
    /// An array of pairs.
    Pairs,
    /// An array of pairs whose second parts are doubles.
    Scores,
    /// Like `Scores`, with pairs in RESP2 too.
    NestedScores,
    /// The entries of a stream: pairs of an ID and a packed list, which is an array.
    Entries,
}

impl Layout {
    /// Whether every two strings form an array of their own.
    #[must_use]
    pub fn is_nested(self, is_resp3: bool) -> bool {
        matches!(self, Layout::NestedScores | Layout::Entries)
            || is_resp3 && matches!(self, Layout::Pairs | Layout::Scores)
    }

    /// Whether every second string is a double.
    #[must_use]
    pub fn has_doubles(self, is_resp3: bool) -> bool {
        is_resp3 && matches!(self, Layout::Scores | Layout::NestedScores)
    }
}

/// The space that replies take in a message between nodes, and in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplySize {
    /// An upper bound on the bytes of everything but bulk strings.
    pub overhead_bytes: usize,
    /// The total length of the bulk strings.
    pub value_bytes: usize,
    /// The memory that arrays, maps and texts take, apart from the contents of bulk strings.
    pub heap_bytes: usize,
}

impl Reply {
    /// Returns the message if this is the error of a limit. That ends a script or a transaction, and
    /// undoes its writes: it may have taken a job that it now cannot store.
    #[must_use]
    pub fn exceeded_limit(&self) -> Option<&str> {
        match self {
            Reply::Error(error) if error.code == Error::TOO_LARGE => Some(&error.message),
            _ => None,
        }
    }

    /// The reply of a command that has nothing to report.
    pub const OK: Reply = Reply::status("OK");

    /// Creates a simple string.
    #[must_use]
    pub const fn status(status: &'static str) -> Reply {
        Reply::Status(Cow::Borrowed(status))
    }

    /// Copies `bytes` into a bulk string.
    pub fn bulk(bytes: impl AsRef<[u8]>) -> Reply {
        Reply::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
    }

    /// Creates an integer.
    #[must_use]
    pub fn count(count: usize) -> Reply {
        Reply::Integer(count as i64)
    }

    /// Creates a map whose keys are bulk strings.
    pub fn map<'a>(pairs: impl IntoIterator<Item = (&'a str, Reply)>) -> Reply {
        Reply::Map(
            pairs
                .into_iter()
                .flat_map(|(name, value)| [Reply::bulk(name), value])
                .collect(),
        )
    }

    /// Measures the reply.
    #[must_use]
    pub fn size(&self) -> ReplySize {
        ReplySize::of(std::slice::from_ref(self))
    }

    /// Separates an error reply from the others.
    ///
    /// # Errors
    /// Fails if the reply is [`Reply::Error`].
    pub fn into_result(self) -> Result<Reply, Error> {
        if let Reply::Error(error) = self {
            Err(error)
        } else {
            Ok(self)
        }
    }

    /// Calls `visit` on each bulk string, in order.
    pub fn for_each_value(&mut self, visit: &mut impl FnMut(&mut Bytes)) {
        match self {
            Reply::Bulk(value) | Reply::Encoded(value) | Reply::Packed(_, value) => visit(value),
            Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) => {
                for element in all {
                    element.for_each_value(visit);
                }
            }
            _ => {}
        }
    }
}

impl ReplySize {
    /// The overhead of any reply: its tag, and a number or a length.
    const ELEMENT_BYTES: usize = 16;
    /// The overhead of an entry's metadata, with the longest content type.
    const METADATA_BYTES: usize = 320;

    /// Measures `replies`.
    #[inline]
    #[must_use]
    pub fn of(replies: &[Reply]) -> ReplySize {
        let mut size = ReplySize::default();
        for reply in replies {
            size.add(reply);
        }
        size
    }

    /// The memory that the replies hold, in bytes.
    #[must_use]
    pub fn memory_bytes(self) -> usize {
        self.value_bytes + self.heap_bytes
    }

    #[inline]
    pub(crate) fn add(&mut self, reply: &Reply) {
        self.overhead_bytes += ReplySize::ELEMENT_BYTES;
        match reply {
            Reply::Status(text) => self.overhead_bytes += text.len(),
            Reply::Text(text) => {
                self.overhead_bytes += text.len();
                self.heap_bytes += text.len();
            }
            Reply::Error(error) => {
                self.overhead_bytes += error.code.len() + error.message.len() + 8;
            }
            Reply::Edit(edit) => {
                self.overhead_bytes += edit.overhead_bytes();
                self.value_bytes += edit.value_bytes();
            }
            Reply::Metadata(_) => self.overhead_bytes += ReplySize::METADATA_BYTES,
            Reply::Bulk(value) | Reply::Encoded(value) | Reply::Packed(_, value) => {
                self.value_bytes += value.len();
            }
            Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) => {
                *self = self.with_elements(all);
            }
            Reply::Integer(_) | Reply::Double(_) | Reply::Null | Reply::NullArray => {}
        }
    }

    /// Holds the recursion, which would keep `add` from being inlined.
    #[inline(never)]
    fn with_elements(mut self, elements: &[Reply]) -> ReplySize {
        self.heap_bytes += size_of_val(elements);
        for element in elements {
            self.add(element);
        }
        self
    }
}

impl From<bool> for Reply {
    fn from(value: bool) -> Reply {
        Reply::Integer(value.into())
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Bulk)
    }
}

/// Decodes the elements of an array or map. Limits the nesting, so that a peer cannot overflow the
/// stack.
fn nested<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Reply>, D::Error> {
    const DEPTH_MAX: u8 = 16;
    thread_local!(static DEPTH: Cell<u8> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth == DEPTH_MAX {
        return Err(de::Error::custom("reply nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let elements = Vec::deserialize(deserializer);
    DEPTH.set(depth);
    elements
}

/// An error reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    /// The first word, in uppercase.
    pub code: Cow<'static, str>,
    /// The rest of the reply.
    pub message: Cow<'static, str>,
}

impl Error {
    /// The code for a command that shoal does not have. It is not `ERR`, because phpredis turns
    /// that into `false`, and the application goes on as if the key were missing.
    pub const UNSUPPORTED: &str = "UNSUPPORTED";
    /// The code for a value, collection, request or reply over its limit; not `ERR`, for the same
    /// reason.
    pub const TOO_LARGE: &str = "TOOLARGE";
    /// The code for a command that has changed nothing, and may succeed later.
    pub const TRY_AGAIN: &str = "TRYAGAIN";
    /// The code for a write that may have been applied.
    pub const AMBIGUOUS: &str = "AMBIGUOUS";

    /// The options of a command are invalid.
    pub const SYNTAX: Error = Error::from_static("ERR", "syntax error");
    /// The key holds another data type.
    pub const WRONG_TYPE: Error = Error::from_static(
        "WRONGTYPE",
        "Operation against a key holding the wrong kind of value",
    );
    /// An argument or a value is not a 64-bit integer.
    pub const NOT_INTEGER: Error =
        Error::from_static("ERR", "value is not an integer or out of range");
    /// The source of a `RENAME` does not exist.
    pub const NO_SUCH_KEY: Error = Error::from_static("ERR", "no such key");

    /// Creates an error without allocating.
    #[must_use]
    pub const fn from_static(code: &'static str, message: &'static str) -> Error {
        Error {
            code: Cow::Borrowed(code),
            message: Cow::Borrowed(message),
        }
    }

    /// Creates an error with the given code.
    pub fn with_code(code: &'static str, message: impl Into<Cow<'static, str>>) -> Error {
        Error {
            code: code.into(),
            message: message.into(),
        }
    }

    /// Creates an error with the generic code `ERR`.
    pub fn new(message: impl Into<Cow<'static, str>>) -> Error {
        Error::with_code("ERR", message)
    }

    /// Creates an error with the code [`Error::UNSUPPORTED`].
    pub fn unsupported(message: impl Into<Cow<'static, str>>) -> Error {
        Error::with_code(Error::UNSUPPORTED, message)
    }

    /// Creates an error with the code [`Error::TOO_LARGE`].
    pub fn too_large(message: impl Into<Cow<'static, str>>) -> Error {
        Error::with_code(Error::TOO_LARGE, message)
    }

    /// Keeps clients from retrying, because a part of the command may have been applied.
    #[must_use]
    pub fn non_retryable(self) -> Error {
        if self.code == Error::TRY_AGAIN {
            Error::with_code(Error::AMBIGUOUS, self.message)
        } else {
            self
        }
    }

    /// The error for a wrong number of arguments to the command `name`.
    #[must_use]
    pub fn wrong_arity(name: &str) -> Error {
        Error::new(format!("wrong number of arguments for '{name}' command"))
    }

    /// The error for a subcommand of `name` that shoal does not have.
    #[must_use]
    pub fn unknown_subcommand(name: &str, given: &[u8]) -> Error {
        let (name, given) = (name.to_ascii_uppercase(), excerpt(given));
        // Clients probe these commands for features, and expect `ERR`.
        let code = if matches!(&*name, "CLIENT" | "CLUSTER" | "SENTINEL") {
            "ERR"
        } else {
            Error::UNSUPPORTED
        };
        let alternative = match &*name {
            "MEMORY" => " For the others, use INFO memory or `shoal memory`.",
            "LATENCY" => " For the others, use SLOWLOG or `shoal stats`.",
            _ => "",
        };
        Error::with_code(
            code,
            format!(
                "unknown subcommand '{given}' or wrong number of arguments. See docs/compatibility.md for the supported {name} subcommands.{alternative}"
            ),
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.message.is_empty() { "" } else { " " };
        write!(out, "{}{separator}{}", self.code, self.message)
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Error {
        match error {
            KeyError::TooLong { .. } => Error::too_large(error.to_string()),
            KeyError::Empty | KeyError::Reserved => Error::unsupported(error.to_string()),
        }
    }
}

/// Formats a number as Redis 7.2 does: with the fewest digits that identify it.
#[must_use]
pub fn format_double(number: f64) -> String {
    match number.abs() {
        size if size.fract() == 0.0 && size <= (i64::MAX / 2) as f64 => {
            itoa::Buffer::new().format(number as i64).into()
        }
        size if size.is_nan() => "nan".into(),
        1e-6..1e17 => number.to_string(),
        1.0.. => format!("{number:e}").replace('e', "e+"),
        _ => format!("{number:e}"),
    }
}

/// Truncates client input so that it can be quoted in an error message.
#[must_use]
pub fn excerpt(input: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&input[..input.len().min(128)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deeply_nested_reply_is_rejected() {
        let round_trips = |depth| {
            let reply = (0..depth).fold(Reply::Null, |inner, _| Reply::Array(vec![inner]));
            serde_json::from_value::<Reply>(serde_json::to_value(&reply).unwrap()).is_ok()
        };
        assert_eq!([16, 17, 16].map(round_trips), [true, false, true]);
    }
}
