//! The RESP2 and RESP3 encodings of replies.
//!
//! Invariant: a large value is never copied. It is sent straight from the store or, if it came from
//! another node, from the receive buffer.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use crate::commands::{Layout, Reply, format_double};
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::packed;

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
    /// The chunks to send, in order. Each large value is a separate chunk, so that it is never
    /// copied. Everything else, such as headers and small values, is copied into shared chunks.
    parts: VecDeque<Bytes>,
    /// The most recently encoded bytes, which are sent after `parts`.
    tail: BytesMut,
}

/// The parts of a reply that have yet to be encoded, innermost last.
pub(super) type Remainder<'a> = SmallVec<Elements<'a>, 2>;

pub(super) enum Elements<'a> {
    Replies(&'a [Reply]),
    /// Every two replies form an array.
    Pairs(&'a [Reply]),
    /// The layout, the whole packed list, and the rest of it.
    Packed(Layout, &'a Bytes, &'a [u8]),
}

impl Output {
    /// Encodes a whole reply into one buffer.
    pub(super) fn encode(reply: &Reply, resp_version: RespVersion) -> Bytes {
        let mut output = Output::default();
        let mut remainder = Remainder::from_iter(output.begin(reply, resp_version));
        while !remainder.is_empty() {
            output.resume(&mut remainder, resp_version);
        }
        output.parts.push_back(output.tail.freeze());
        output.parts.make_contiguous().concat().into()
    }

    /// Encodes the next element of an array or map.
    pub(super) fn resume(&mut self, remainder: &mut Remainder<'_>, resp_version: RespVersion) {
        let is_resp3 = resp_version == RespVersion::Resp3;
        match remainder.last_mut() {
            Some(Elements::Replies(rest @ [_, ..])) => {
                let nested = rest
                    .split_off_first()
                    .and_then(|next| self.begin(next, resp_version));
                remainder.extend(nested);
            }
            Some(Elements::Pairs(rest @ [_, _, ..])) => {
                self.number(b'*', 2);
                let pair = rest.split_off(..2).map(Elements::Replies);
                remainder.extend(pair);
            }
            Some(Elements::Packed(Layout::Entries, whole, rest @ [_, ..])) => {
                let (id, after) = packed::split_first(rest).unwrap_or_default();
                let (fields, after) = packed::split_first(after).unwrap_or_default();
                *rest = after;
                self.number(b'*', 2);
                self.string(b'$', id);
                self.number(b'*', packed::iter(fields).count());
                let fields = Elements::Packed(Layout::Array, whole, fields);
                remainder.push(fields);
            }
            Some(Elements::Packed(layout, whole, rest @ [_, ..])) => {
                let is_pair = layout.is_nested(is_resp3);
                if is_pair {
                    self.number(b'*', 2);
                }
                for index in 0..=usize::from(is_pair) {
                    let (string, after) = packed::split_first(rest).unwrap_or_default();
                    *rest = after;
                    match index {
                        1 if layout.has_doubles(is_resp3) => self.line(b',', string),
                        _ => self.bulk(string, whole),
                    }
                }
            }
            _ => _ = remainder.pop(),
        }
    }

    /// Encodes a reply. For an array or map, encodes only the header and returns the elements for
    /// `resume`.
    pub(super) fn begin<'a>(
        &mut self,
        reply: &'a Reply,
        resp_version: RespVersion,
    ) -> Option<Elements<'a>> {
        match (reply, resp_version) {
            (Reply::Status(status), _) => self.line(b'+', status.as_bytes()),
            // Replace line breaks with spaces. An error may quote client input, and a line break
            // would end the reply early.
            (Reply::Error(error), _) => {
                self.line(
                    b'-',
                    error.to_string().replace(['\r', '\n'], " ").as_bytes(),
                );
            }
            (Reply::Integer(number), _) => self.number(b':', *number),
            (Reply::Double(number), RespVersion::Resp2) => {
                self.string(b'$', format_double(*number).as_bytes());
            }
            (Reply::Double(number), RespVersion::Resp3) => {
                self.line(b',', format_double(*number).as_bytes());
            }
            (Reply::Bulk(value), _) => self.bulk(value, value),
            (Reply::Encoded(bytes), _) if bytes.len() > SMALL_VALUE_BYTES => {
                self.parts
                    .extend([self.tail.split().freeze(), bytes.clone()]);
            }
            (Reply::Encoded(bytes), _) => self.tail.extend_from_slice(bytes),
            (Reply::Text(text), RespVersion::Resp2) => self.string(b'$', text.as_bytes()),
            (Reply::Text(text), RespVersion::Resp3) => {
                self.string(b'=', format!("txt:{text}").as_bytes());
            }
            (Reply::Null | Reply::NullArray, RespVersion::Resp3) => self.line(b'_', b""),
            (Reply::Null, RespVersion::Resp2) => self.number(b'$', -1),
            (Reply::NullArray, RespVersion::Resp2) => self.number(b'*', -1),
            (Reply::Map(all) | Reply::Pairs(all), RespVersion::Resp3) => {
                self.number(b'%', all.len() / 2);
            }
            (Reply::Pairs(all), RespVersion::Resp2) => {
                self.number(b'*', all.len() / 2);
                return Some(Elements::Pairs(all));
            }
            (Reply::Array(all) | Reply::Map(all), _) => self.number(b'*', all.len()),
            (Reply::Packed(layout, strings), _) => {
                let (count, is_resp3) = (
                    packed::iter(strings).count(),
                    resp_version == RespVersion::Resp3,
                );
                match layout {
                    Layout::Set if is_resp3 => self.number(b'~', count),
                    Layout::Map if is_resp3 => self.number(b'%', count / 2),
                    _ => self.number(
                        b'*',
                        if layout.is_nested(is_resp3) {
                            count / 2
                        } else {
                            count
                        },
                    ),
                }
                return Some(Elements::Packed(*layout, strings, strings));
            }
            (Reply::Metadata(_) | Reply::Edit(_), _) => {
                return self.begin(&Reply::Null, resp_version);
            }
        }

        if let Reply::Array(all) | Reply::Map(all) | Reply::Pairs(all) = reply {
            Some(Elements::Replies(all))
        } else {
            None
        }
    }

    /// Encodes the header of a message that is not the reply to a command.
    pub(super) fn begin_push(&mut self, elements: usize, resp_version: RespVersion) {
        self.number(
            if resp_version == RespVersion::Resp3 {
                b'>'
            } else {
                b'*'
            },
            elements,
        );
    }

    /// Encodes a bulk string that is a part of `buffer`.
    fn bulk(&mut self, string: &[u8], buffer: &Bytes) {
        if string.len() <= SMALL_VALUE_BYTES {
            return self.string(b'$', string);
        }
        self.number(b'$', string.len());
        self.parts
            .extend([self.tail.split().freeze(), buffer.slice_ref(string)]);
        self.tail.put_slice(b"\r\n");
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

    /// The number of bytes that have been copied into the buffer, or `None` if it holds a large
    /// value.
    pub(super) fn copied_bytes(&self) -> Option<usize> {
        self.parts.is_empty().then_some(self.tail.len())
    }

    /// The length and the capacity of the buffer that replies are copied into, in bytes.
    pub(super) fn buffer_bytes(&self) -> (usize, usize) {
        (self.tail.len(), self.tail.capacity())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.tail.is_empty()
    }

    /// The next bytes to send.
    pub(super) fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        self.parts
            .iter()
            .map(|part| &part[..])
            .chain([&self.tail[..]])
            .map(IoSlice::new)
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
