//! The RESP2 and RESP3 encodings of replies.
//!
//! Invariant: a large value is never copied. It is sent straight from the store or, if it came from another
//! node, from the receive buffer.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::commands::Reply;
use crate::runtime::SMALL_VALUE_BYTES;

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RespVersion {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

/// Encoded replies waiting to be sent.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The chunks to send, in order. Each large value is a separate chunk, so that it is never copied.
    /// Everything else, such as headers and small values, is copied into shared chunks.
    parts: VecDeque<Bytes>,
    /// The most recently encoded bytes, which are sent after `parts`.
    tail: BytesMut,
}

impl Output {
    pub(super) fn push(&mut self, reply: &Reply, resp_version: RespVersion) {
        self.begin(reply, resp_version).iter().for_each(|element| self.push(element, resp_version));
    }

    /// Encodes a reply. For an array or map, encodes only the header and returns the elements for the caller
    /// to encode.
    pub(super) fn begin<'a>(&mut self, reply: &'a Reply, resp_version: RespVersion) -> &'a [Reply] {
        match (reply, resp_version) {
            (Reply::Status(status), _) => self.line(b'+', status.as_bytes()),
            // Replace line breaks with spaces. An error may quote client input, and a line break would end
            // the reply early.
            (Reply::Error(error), _) => {
                self.line(b'-', error.to_string().replace(['\r', '\n'], " ").as_bytes());
            }
            (Reply::Integer(number), _) => self.number(b':', *number),
            (Reply::Bulk(value), _) if value.len() > SMALL_VALUE_BYTES => {
                self.number(b'$', value.len());
                self.parts.extend([self.tail.split().freeze(), value.clone()]);
                self.tail.put_slice(b"\r\n");
            }
            (Reply::Bulk(value), _) => self.string(b'$', value),
            (Reply::Encoded(bytes), _) if bytes.len() > SMALL_VALUE_BYTES => {
                self.parts.extend([self.tail.split().freeze(), bytes.clone()]);
            }
            (Reply::Encoded(bytes), _) => self.tail.extend_from_slice(bytes),
            (Reply::Text(text), RespVersion::Resp2) => self.string(b'$', text.as_bytes()),
            (Reply::Text(text), RespVersion::Resp3) => self.string(b'=', format!("txt:{text}").as_bytes()),
            (Reply::Null | Reply::NullArray, RespVersion::Resp3) => self.line(b'_', b""),
            (Reply::Null, RespVersion::Resp2) => self.number(b'$', -1),
            (Reply::NullArray, RespVersion::Resp2) => self.number(b'*', -1),
            (Reply::ArrayHeader(length), _) => self.number(b'*', *length),
            (Reply::Map(elements), RespVersion::Resp3) => self.number(b'%', elements.len() / 2),
            (Reply::Pairs(elements), RespVersion::Resp3) => {
                self.number(b'*', elements.len() / 2);
                elements.chunks(2).for_each(|pair| self.push(&Reply::Array(pair.into()), resp_version));
                return &[];
            }
            (Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all), _) => self.number(b'*', all.len()),
            (Reply::Metadata(_), _) => self.push(&Reply::Null, resp_version),
        }
        if let Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) = reply { all } else { &[] }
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

    /// The number of bytes that have been copied into the buffer, or `None` if it holds a large value.
    pub(super) fn copied_bytes(&self) -> Option<usize> {
        self.parts.is_empty().then_some(self.tail.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.tail.is_empty()
    }

    /// The next bytes to send.
    pub(super) fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        self.parts.iter().map(|part| &part[..]).chain([&self.tail[..]]).map(IoSlice::new)
    }

    /// Discards bytes that have been sent. If the buffer becomes empty, frees any large allocation.
    pub(super) fn advance(&mut self, mut bytes: usize) {
        while let Some(part) = self.parts.front_mut() {
            if bytes < part.len() {
                return part.advance(bytes);
            }
            bytes -= part.len();
            self.parts.pop_front();
        }
        self.tail.advance(bytes);
        if self.tail.is_empty() && self.tail.try_reclaim(SMALL_VALUE_BYTES) {
            *self = Output::default();
        }
    }
}
