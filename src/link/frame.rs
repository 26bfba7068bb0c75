//! The frame format: a fixed header, a bincode-encoded message (the *head*), and the message's
//! *values*. Values are byte strings, such as cached values. They bypass bincode to avoid a copy.
//!
//! This is the only link module that depends on bincode. The header consists of five little-endian
//! `u32` fields:
//!
//! 1. the length of the rest of the frame
//! 2. the request ID
//! 3. the low 32 bits of the sender's uptime, in milliseconds
//! 4. the time until the deadline, in milliseconds
//! 5. the length of the head; if its highest bit is set, a trace context precedes the head
//!
//! Invariant: a length is checked against its limit before any memory is allocated for it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_security::NoiseError;
use shoal_telemetry::TraceContext;
use shoal_types::wire::{self, Values};
use shoal_types::{Moment, UptimeMs};

use super::config::BULK_BYTES;
use super::transit::Transit;

/// Size of the fixed header.
pub(super) const HEADER_BYTES: usize = 20;
/// Maximum decoded size of a frame's head (the message without its values). This is enough for a
/// batch of 1000 operations with maximum-length keys.
const HEAD_BYTES_MAX: usize = 4 << 20;
/// How many bytes of a large frame must arrive before memory is allocated for its full declared
/// length.
const TRUST_LENGTH_AFTER_BYTES: usize = 512 << 10;
/// Memory for the full declared length is at most this multiple of the bytes that have arrived.
const TRUST_RATIO_MAX: usize = 64;
/// The capacity for the start of a frame whose length is not trusted yet.
const UNTRUSTED_BYTES: usize = 2 * TRUST_LENGTH_AFTER_BYTES;
/// The spare capacity that a buffer has before each socket read.
pub(super) const READ_BYTES_MIN: usize = 4 << 10;
/// A head of up to this many encoded bytes always decodes to at most `HEAD_BYTES_MAX` bytes. In the
/// worst case, a 1-byte varint decodes to an 8-byte integer.
pub(super) const HEAD_BYTES_GUARANTEED: usize = HEAD_BYTES_MAX / 8;
/// See [`Appender`]. The record of a small write fits.
const STAGED_BYTES: usize = 128;
const CONFIG: bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<HEAD_BYTES_MAX>,
> = bincode::config::standard().with_limit::<HEAD_BYTES_MAX>();

/// The received bytes are not a valid frame. The connection must be closed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("frame of {bytes} bytes exceeds the limit of {max}")]
    TooLarge { bytes: usize, max: usize },
    #[error("invalid frame header: message length {head} exceeds the frame length of {bytes}")]
    HeadLongerThanFrame { head: usize, bytes: usize },
    #[error("malformed message in frame: {0}")]
    Head(#[from] bincode::error::DecodeError),
    #[error("frame has {0} trailing bytes")]
    Trailing(usize),
    #[error("{0}")]
    Decryption(#[from] NoiseError),
}

/// The flag bit that marks a frame as carrying a trace context. It is stored in the same header
/// field as the head length.
const TRACED: u32 = 1 << 31;

/// The metadata of a frame.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tag {
    pub(super) id: u32,
    /// Milliseconds until the deadline. Zero in replies and one-way requests.
    pub(super) deadline_ms: u32,
    pub(super) trace: Option<TraceContext>,
}

impl Tag {
    pub(super) fn for_reply(id: u32) -> Tag {
        Tag {
            id,
            ..Tag::default()
        }
    }
}

/// A decoded frame.
#[derive(Debug)]
pub(super) struct Frame<T> {
    pub(super) tag: Tag,
    pub(super) message: T,
    /// How much longer the frame took to arrive than the fastest frame on the connection; see
    /// [`Transit`].
    pub(super) delay_ms: u32,
    /// The encoded size.
    pub(super) bytes: usize,
}

/// Returns two sizes: that of the encoded `message` without its byte strings (such as cached
/// values), and that of the byte strings. The first size is `usize::MAX` if encoding fails.
pub(super) fn lengths(message: &impl Serialize) -> (usize, usize) {
    let encode = || bincode::serde::encode_into_std_write(message, &mut std::io::sink(), CONFIG);
    let (head_bytes, values) = wire::write(UptimeMs::default(), encode);
    (head_bytes.unwrap_or(usize::MAX), total(&values))
}

pub(super) fn total(values: &Values) -> usize {
    values.iter().map(Bytes::len).sum()
}

/// Appends a frame's header and encoded message to `out`, with `now` as the send time. Returns the
/// message's values without copying them. The caller must append them.
///
/// Returns `None` and leaves `out` unchanged if the frame exceeds `bytes_max`, or if the peer's
/// [`decode`] would reject the frame.
pub(super) fn encode<T: Serialize + DeserializeOwned>(
    out: &mut BytesMut,
    tag: Tag,
    message: &T,
    now: UptimeMs,
    bytes_max: usize,
) -> Option<Values> {
    let start = out.len();
    out.put_bytes(0, HEADER_BYTES);
    if let Some(TraceContext(trace)) = &tag.trace {
        out.put_slice(trace);
    }

    let head_start = out.len();
    let trace_bytes = head_start - start - HEADER_BYTES;
    let values = append_head(out, message, now.into());
    let head_bytes = out.len() - head_start;

    let value_bytes = values.as_ref().map_or(0, total);
    let fits = trace_bytes + head_bytes + value_bytes <= bytes_max.min(u32::MAX as usize)
        && (head_bytes <= HEAD_BYTES_GUARANTEED
            || decode_head::<T>(&out[head_start..], None, now).is_ok());
    let Some(values) = values.filter(|_| fits) else {
        out.truncate(start);
        return None;
    };

    let mut header = &mut out[start..start + HEADER_BYTES];
    header.put_u32_le((trace_bytes + head_bytes + value_bytes) as u32);
    header.put_u32_le(tag.id);
    header.put_u32_le(now.0 as u32);
    header.put_u32_le(tag.deadline_ms);
    header.put_u32_le(head_bytes as u32 | if tag.trace.is_some() { TRACED } else { 0 });
    Some(values)
}

/// Decodes the first frame in `buffer` and removes it. If the frame is incomplete, reserves space
/// for the missing bytes and returns `None`.
pub(super) fn decode<T: DeserializeOwned>(
    buffer: &mut BytesMut,
    bytes_max: usize,
    transit: &mut Transit,
) -> Result<Option<Frame<T>>, FrameError> {
    let Some((mut header, payload)) = buffer.split_at_checked(HEADER_BYTES) else {
        return Ok(None);
    };
    let bytes = header.get_u32_le() as usize;
    let id = header.get_u32_le();
    let sent_ms = header.get_u32_le();
    let deadline_ms = header.get_u32_le();
    let head_bytes = header.get_u32_le();
    let trace_bytes = if head_bytes & TRACED == 0 {
        0
    } else {
        TraceContext::BYTES
    };
    let head_end = trace_bytes + (head_bytes & !TRACED) as usize;

    if bytes > bytes_max {
        return Err(FrameError::TooLarge {
            bytes,
            max: bytes_max,
        });
    }
    if head_end > bytes {
        return Err(FrameError::HeadLongerThanFrame {
            head: head_end,
            bytes,
        });
    }

    let Some(frame) = payload.get(..bytes) else {
        reserve(buffer, HEADER_BYTES + bytes);
        return Ok(None);
    };

    let trace = frame[..trace_bytes]
        .first_chunk()
        .copied()
        .map(TraceContext);
    let delay_ms = transit.delay_ms(sent_ms);
    let sent_at = transit.now - u64::from(delay_ms);
    let (frame_bytes, value_bytes) = (HEADER_BYTES + bytes, bytes - head_end);

    // Copy small values, so that they do not keep the whole receive buffer alive. A large value is
    // not copied: it keeps the buffer's allocation, and the unread bytes move to a new buffer.
    let message = if value_bytes < BULK_BYTES || value_bytes < buffer.len() - frame_bytes {
        let values = Bytes::copy_from_slice(&frame[head_end..]);
        let message = decode_head(&frame[trace_bytes..head_end], Some(values), sent_at)?;
        buffer.advance(frame_bytes);
        message
    } else {
        let frame = buffer.split_to(frame_bytes).freeze().slice(HEADER_BYTES..);
        *buffer = BytesMut::from(&buffer[..]);
        decode_head(
            &frame[trace_bytes..head_end],
            Some(frame.slice(head_end..)),
            sent_at,
        )?
    };

    Ok(Some(Frame {
        tag: Tag {
            id,
            deadline_ms,
            trace,
        },
        message,
        delay_ms,
        bytes: frame_bytes,
    }))
}

/// Returns the declared size and the send time of the first frame in `buffer`, or `None` if its
/// header is incomplete.
pub(super) fn peek(buffer: &[u8]) -> Option<(usize, u32)> {
    let mut header = buffer.get(..HEADER_BYTES)?;
    let [bytes, _id, sent_ms] = std::array::from_fn(|_| header.get_u32_le());
    Some((HEADER_BYTES + bytes as usize, sent_ms))
}

/// Grows `buffer` to hold a frame of `bytes` bytes. A peer could forge the frame length to trigger
/// a large allocation, so a large size is reserved only after enough of the frame has arrived.
fn reserve(buffer: &mut BytesMut, bytes: usize) {
    // Without room for the last read, the buffer would be doubled and copied when the frame is
    // almost complete.
    let whole = bytes + READ_BYTES_MIN;
    // A buffer at least doubles when it grows, so a smaller frame must get its size in one step.
    let is_trusted = whole <= 2 * UNTRUSTED_BYTES
        || buffer.len() >= TRUST_LENGTH_AFTER_BYTES.max(bytes / TRUST_RATIO_MAX);
    let capacity = if is_trusted { whole } else { UNTRUSTED_BYTES };
    buffer.reserve(capacity.saturating_sub(buffer.len()));
}

/// Encodes a message without a frame header. Returns the bincode data (the head) and the byte
/// strings that follow it in a frame (the values). Returns `None` if encoding fails.
pub(super) fn encode_head(message: &impl Serialize, now: UptimeMs) -> Option<(Vec<u8>, Values)> {
    let (head, values) = wire::write(now, || bincode::serde::encode_to_vec(message, CONFIG));
    Some((head.ok()?, values))
}

/// Like [`encode_head`], but appends the head to `out`.
pub(super) fn append_head(
    out: &mut BytesMut,
    message: &impl Serialize,
    now: Moment,
) -> Option<Values> {
    let mut appender = Appender {
        out,
        staged: [0; STAGED_BYTES],
        length: 0,
    };
    let (written, values) = wire::write(now, || {
        bincode::serde::encode_into_writer(message, &mut appender, CONFIG)
    });
    appender.flush();
    written.ok().map(|()| values)
}

/// Collects the fields of a message on the stack. Most have one byte, and each append to `out`
/// checks its capacity twice.
struct Appender<'a> {
    out: &'a mut BytesMut,
    staged: [u8; STAGED_BYTES],
    length: usize,
}

impl Appender<'_> {
    #[inline]
    fn flush(&mut self) {
        self.out
            .extend_from_slice(&self.staged[..std::mem::take(&mut self.length)]);
    }

    #[inline(never)]
    fn write_through(&mut self, bytes: &[u8]) {
        self.flush();
        self.out.extend_from_slice(bytes);
    }
}

impl bincode::enc::write::Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        match self.staged.get_mut(self.length..self.length + bytes.len()) {
            Some(free) => {
                free.copy_from_slice(bytes);
                self.length += bytes.len();
            }
            None => self.write_through(bytes),
        }
        Ok(())
    }
}

/// Decodes a message from the `head` and `values` that [`encode_head`] produced. `sent_at` is the
/// time when the message was sent. To check only that `head` is valid, pass `None` for `values`.
pub(super) fn decode_head<T: DeserializeOwned>(
    head: &[u8],
    values: Option<Bytes>,
    sent_at: UptimeMs,
) -> Result<T, FrameError> {
    decode_limited::<T, HEAD_BYTES_MAX>(head, values, sent_at.into())
}

/// Like [`decode_head`], for a head that decodes to at most `BYTES_MAX` bytes.
pub(super) fn decode_limited<T: DeserializeOwned, const BYTES_MAX: usize>(
    head: &[u8],
    values: Option<Bytes>,
    sent_at: Moment,
) -> Result<T, FrameError> {
    let config = CONFIG.with_limit::<BYTES_MAX>();
    let (decoded, rest) = wire::read(sent_at, values, || {
        bincode::serde::decode_from_slice(head, config)
    });
    let (message, used) = decoded?;
    let trailing = head.len() - used + rest;
    if trailing == 0 {
        Ok(message)
    } else {
        Err(FrameError::Trailing(trailing))
    }
}

/// Encodes and decodes a message, simulating an instant transfer to a peer whose frame limit is
/// `bytes_max`. Returns `None` if the message cannot be sent.
#[cfg(any(test, feature = "testing"))]
pub fn round_trip<T: Serialize + DeserializeOwned>(message: &T, bytes_max: usize) -> Option<T> {
    let mut sent = BytesMut::new();
    let now = UptimeMs::default();
    let values = encode(&mut sent, Tag::default(), message, now, bytes_max)?;
    for value in &values {
        sent.extend_from_slice(value);
    }
    let frame = decode(&mut sent, bytes_max, &mut Transit::default());
    Some(
        frame
            .expect("frame should be valid")
            .expect("frame should be complete")
            .message,
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Message(String, #[serde(with = "wire::value")] Bytes);

    fn message(text: &str, value: impl Into<Bytes>) -> Message {
        Message(text.into(), value.into())
    }

    fn encode<T: Serialize + DeserializeOwned>(out: &mut BytesMut, tag: Tag, message: &T) {
        let values = super::encode(out, tag, message, UptimeMs(7), 2 << 20).unwrap();
        for value in &values {
            out.put_slice(value);
        }
    }

    fn decode<T: DeserializeOwned>(
        buffer: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Frame<T>>, FrameError> {
        super::decode(buffer, bytes_max, &mut Transit::default())
    }

    #[test]
    fn frames_round_trip_with_any_fragmentation() {
        let mut sent = BytesMut::new();
        let trace = Some(TraceContext([3; TraceContext::BYTES]));
        let messages = [message("a", ""), message("b", "value")];
        encode(
            &mut sent,
            Tag {
                id: 7,
                deadline_ms: 2000,
                trace: None,
            },
            &messages[0],
        );
        encode(
            &mut sent,
            Tag {
                id: 8,
                deadline_ms: 50,
                trace,
            },
            &messages[1],
        );

        let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());
        for byte in sent {
            buffer.put_u8(byte);
            while let Some(frame) = decode::<Message>(&mut buffer, 1000).unwrap() {
                let Tag {
                    id,
                    deadline_ms,
                    trace,
                } = frame.tag;
                frames.push((id, deadline_ms, trace, frame.message));
            }
        }

        let [a, b] = messages;
        assert_eq!(frames, [(7, 2000, None, a), (8, 50, trace, b)]);
    }

    #[test]
    fn large_value_does_not_leave_a_large_buffer() {
        let large = message("a", vec![7; 1 << 20]);
        let mut buffer = BytesMut::new();
        encode(&mut buffer, Tag::for_reply(7), &large);
        encode(&mut buffer, Tag::for_reply(8), &message("b", ""));
        assert!(
            decode::<Message>(&mut buffer, 2 << 20)
                .unwrap()
                .unwrap()
                .message
                == large
        );
        assert_eq!(
            decode::<Message>(&mut buffer, 2 << 20)
                .unwrap()
                .unwrap()
                .message,
            message("b", "")
        );
        buffer.reserve(4 << 10);
        assert!(buffer.capacity() < 64 << 10, "{}", buffer.capacity());
    }

    #[test]
    fn value_length_mismatch_is_rejected() {
        let mut frame = BytesMut::new();
        encode(&mut frame, Tag::for_reply(7), &message("a", "value"));
        let decode_error = |change: i8| {
            let mut changed = frame.clone();
            // The frame ends with a length byte and a 5-byte value. Corrupt the length byte.
            let length = changed.len() - 6;
            changed[length] = changed[length].wrapping_add_signed(change);
            decode::<Message>(&mut changed, 1000)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(decode_error(-1), "frame has 1 trailing bytes");
        assert!(
            decode_error(1).contains("truncated value: expected 6 bytes, got 5"),
            "{}",
            decode_error(1)
        );
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        let mut buffer = BytesMut::new();
        buffer.put_u32_le(1001);
        buffer.put_bytes(0, HEADER_BYTES - 4);
        let error = decode::<String>(&mut buffer, 1000).unwrap_err();
        assert_eq!(
            error.to_string(),
            "frame of 1001 bytes exceeds the limit of 1000"
        );
    }

    #[test]
    fn declared_gigabyte_length_is_not_allocated() {
        let mut buffer = BytesMut::new();
        buffer.put_u32_le(1 << 30);
        buffer.put_bytes(0, HEADER_BYTES - 4);
        for received in [HEADER_BYTES, TRUST_LENGTH_AFTER_BYTES, UNTRUSTED_BYTES + 1] {
            buffer.resize(received, 0);
            assert!(decode::<String>(&mut buffer, usize::MAX).unwrap().is_none());
            assert!(buffer.capacity() < 4 << 20);
        }
    }

    #[test]
    fn buffer_of_a_large_frame_is_not_oversized() {
        for bytes in [1 << 20, 1_300_000, 2 << 20, 7 << 20] {
            let mut buffer = BytesMut::new();
            buffer.put_u32_le(bytes as u32);
            for received in [READ_BYTES_MIN, BULK_BYTES, TRUST_LENGTH_AFTER_BYTES, bytes] {
                buffer.resize(received, 0);
                assert!(decode::<String>(&mut buffer, bytes).unwrap().is_none());
                buffer.reserve(READ_BYTES_MIN);
            }
            assert_eq!(buffer.capacity(), HEADER_BYTES + bytes + READ_BYTES_MIN);
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = decode::<Message>(&mut buffer, 1 << 16) {}
        }
    }
}
