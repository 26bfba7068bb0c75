//! Replies as values, and their bytes in RESP2 and RESP3.
//!
//! Invariant: a long value is not copied; it is sent from the buffer in which the store or a link holds it.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::error::Error;
use crate::runtime::SHORT_BYTES;

/// The version of the protocol that a connection speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Dialect {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Reply {
    Status(&'static str),
    Error(Error),
    Integer(i64),
    Bulk(Bytes),
    /// Lines for people: a verbatim string in RESP3.
    Text(String),
    Null,
    /// What RESP2 has in place of an array that is not there.
    NullArray,
    Array(Vec<Reply>),
    /// The head of an array whose elements are the next replies.
    ArrayOf(usize),
    /// Keys and values in turn, which RESP2 sends as an array.
    Map(Vec<Reply>),
}

impl Reply {
    pub(super) const OK: Reply = Reply::Status("OK");

    /// A bulk string with a copy of these bytes.
    pub(super) fn bulk(bytes: impl AsRef<[u8]>) -> Reply {
        Reply::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
    }

    pub(super) fn count(count: usize) -> Reply {
        Reply::Integer(count as i64)
    }

    pub(super) fn map<'a>(pairs: impl IntoIterator<Item = (&'a str, Reply)>) -> Reply {
        Reply::Map(pairs.into_iter().flat_map(|(name, value)| [Reply::bulk(name), value]).collect())
    }
}

impl From<bool> for Reply {
    fn from(is_so: bool) -> Reply {
        Reply::Integer(is_so.into())
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Bulk)
    }
}

/// The bytes that are still to be sent.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// Long values, each after the bytes before it.
    parts: VecDeque<Bytes>,
    /// What follows them.
    tail: BytesMut,
}

impl Output {
    pub(super) fn push(&mut self, reply: &Reply, dialect: Dialect) {
        self.begin(reply, dialect).iter().for_each(|element| self.push(element, dialect));
    }

    /// Adds a reply without its elements, and returns those.
    pub(super) fn begin<'a>(&mut self, reply: &'a Reply, dialect: Dialect) -> &'a [Reply] {
        match (reply, dialect) {
            (Reply::Status(status), _) => self.line(b'+', status.as_bytes()),
            // An error may quote what the client sent.
            (Reply::Error(error), _) => {
                self.line(b'-', error.to_string().replace(['\r', '\n'], " ").as_bytes());
            }
            (Reply::Integer(number), _) => self.number(b':', *number),
            (Reply::Bulk(value), _) if value.len() > SHORT_BYTES => {
                self.number(b'$', value.len());
                self.parts.extend([self.tail.split().freeze(), value.clone()]);
                self.tail.put_slice(b"\r\n");
            }
            (Reply::Bulk(value), _) => self.string(b'$', value),
            (Reply::Text(text), Dialect::Resp2) => self.string(b'$', text.as_bytes()),
            (Reply::Text(text), Dialect::Resp3) => self.string(b'=', format!("txt:{text}").as_bytes()),
            (Reply::Null | Reply::NullArray, Dialect::Resp3) => self.line(b'_', b""),
            (Reply::Null, Dialect::Resp2) => self.number(b'$', -1),
            (Reply::NullArray, Dialect::Resp2) => self.number(b'*', -1),
            (Reply::ArrayOf(length), _) => self.number(b'*', *length),
            (Reply::Map(elements), Dialect::Resp3) => self.number(b'%', elements.len() / 2),
            (Reply::Array(elements) | Reply::Map(elements), _) => self.number(b'*', elements.len()),
        }
        if let Reply::Array(elements) | Reply::Map(elements) = reply { elements } else { &[] }
    }

    fn line(&mut self, kind: u8, line: &[u8]) {
        self.tail.put_u8(kind);
        self.tail.extend_from_slice(line);
        self.tail.extend_from_slice(b"\r\n");
    }

    fn number(&mut self, kind: u8, number: impl itoa::Integer) {
        self.line(kind, itoa::Buffer::new().format(number).as_bytes());
    }

    fn string(&mut self, kind: u8, bytes: &[u8]) {
        self.number(kind, bytes.len());
        self.tail.extend_from_slice(bytes);
        self.tail.extend_from_slice(b"\r\n");
    }

    /// Whether so much has gathered that it should be sent before more is added.
    pub(super) fn is_full(&self) -> bool {
        !self.parts.is_empty() || self.tail.len() > 2 * SHORT_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.tail.is_empty()
    }

    /// The next bytes to send.
    pub(super) fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        self.parts.iter().map(|part| &part[..]).chain([&self.tail[..]]).map(IoSlice::new)
    }

    /// Drops bytes that were sent. After the last ones it keeps a short buffer at most.
    pub(super) fn advance(&mut self, mut bytes: usize) {
        while let Some(part) = self.parts.front_mut() {
            if bytes < part.len() {
                return part.advance(bytes);
            }
            bytes -= part.len();
            self.parts.pop_front();
        }
        self.tail.advance(bytes);
        if self.tail.is_empty() && self.tail.try_reclaim(SHORT_BYTES) {
            *self = Output::default();
        }
    }
}
