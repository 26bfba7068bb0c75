//! A sequence of encoded messages that travels as one field of a request.
//!
//! Each message consists of the lengths of its head and its values (little-endian `u32`s), the
//! head, and the values.
//!
//! Invariant: the times in the messages are relative to the packet's creation, and the packet
//! carries its age. They therefore stay correct however long the packet is queued or relayed.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_types::{Moment, UptimeMs, wire};

use super::frame::{self, FrameError};

/// The size of the two lengths before each message.
const PREFIX_BYTES: usize = 8;
/// The spare capacity before a message is encoded. Most messages fit in it.
const SPARE_BYTES: usize = 512;
/// The capacity of a new part. The allocator reuses blocks of one size, whereas a growing buffer
/// takes page faults.
const PART_BYTES: usize = 4 << 10;
/// Larger values are kept by reference.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Maximum decoded size of a message without its values.
const HEAD_BYTES_MAX: usize = 16 << 20;
/// Maximum encoded size of all messages without their values.
const HEADS_BYTES_MAX: usize = 2 * HEAD_BYTES_MAX;
/// Maximum number of messages. A short message takes much more memory once it is decoded.
const MESSAGES_MAX: usize = 1 << 18;

/// Messages that are encoded when they are produced, and sent together later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// It can be before the receiver started.
    #[serde(with = "wire::moment")]
    created_at: Moment,
    bytes: Rope,
}

/// The reason a packet cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    /// The packet ends in the middle of a message.
    #[error("packet is truncated")]
    Truncated,
    /// The messages would take too much memory.
    #[error(
        "packet exceeds the limit of {MESSAGES_MAX} messages, or of {HEADS_BYTES_MAX} bytes besides values"
    )]
    TooLarge,
    /// A message is malformed or too large.
    #[error("{0}")]
    Message(#[from] FrameError),
}

impl Packet {
    /// Creates an empty packet without allocating.
    #[must_use]
    pub fn new(now: UptimeMs) -> Packet {
        Packet {
            created_at: now.into(),
            bytes: Rope::default(),
        }
    }

    /// The inverse of [`Packet::to_bytes`], for a packet that was created at `created_at`.
    #[must_use]
    pub fn from_bytes(created_at: Moment, bytes: Bytes) -> Packet {
        Packet {
            created_at,
            bytes: bytes.into(),
        }
    }

    /// Returns the encoded messages, without the time to which they refer.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.bytes.to_bytes()
    }

    /// Encodes and appends a message. Large values are not copied.
    ///
    /// # Panics
    /// Panics if the message's `Serialize` implementation fails.
    pub fn push(&mut self, message: &impl Serialize) {
        self.bytes.reserve();
        let tail = &mut self.bytes.tail;
        let start = tail.len();
        tail.put_bytes(0, PREFIX_BYTES);
        let values = frame::append_head(tail, message, self.created_at)
            .expect("message should be serializable");
        let (mut prefix, head) = tail[start..].split_at_mut(PREFIX_BYTES);
        // A length that overflows is harmless, because no frame can hold the packet.
        prefix.put_u32_le(head.len() as u32);
        prefix.put_u32_le(frame::total(&values) as u32);
        for value in values {
            self.bytes.push(value);
        }
    }

    /// Returns the size of the messages, including their values, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns whether the packet has no messages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Decodes the messages, in the order in which they were pushed.
    ///
    /// # Errors
    /// See [`PacketError`].
    pub fn decode<T: DeserializeOwned>(self) -> Result<Vec<T>, PacketError> {
        let mut all = Vec::new();
        self.decode_in_parts(usize::MAX, |messages| all = std::mem::take(messages))?;
        Ok(all)
    }

    /// Like [`Packet::decode`], but passes up to `count` messages at a time to `handle`, which must
    /// remove them.
    ///
    /// # Errors
    /// See [`PacketError`]. The earlier parts have been handled.
    pub fn decode_in_parts<T: DeserializeOwned>(
        self,
        count: usize,
        mut handle: impl FnMut(&mut Vec<T>),
    ) -> Result<(), PacketError> {
        let bytes = self.bytes.to_bytes();
        let mut unread = &bytes[..];
        let mut messages = Vec::with_capacity(32);
        let mut heads_bytes = 0;
        let mut total = 0;

        while !unread.is_empty() {
            let mut take = |bytes: usize| unread.split_off(..bytes).ok_or(PacketError::Truncated);
            let mut prefix = take(PREFIX_BYTES)?;
            let head = take(prefix.get_u32_le() as usize)?;
            let values = take(prefix.get_u32_le() as usize)?;

            heads_bytes += head.len();
            total += 1;
            if total > MESSAGES_MAX || heads_bytes > HEADS_BYTES_MAX {
                return Err(PacketError::TooLarge);
            }

            // A small part is copied, so that it does not keep the whole packet alive.
            let values = if values.len() < bytes.len() / 2 {
                Bytes::copy_from_slice(values)
            } else {
                bytes.slice_ref(values)
            };
            messages.push(frame::decode_limited::<T, HEAD_BYTES_MAX>(
                head,
                Some(values),
                self.created_at,
            )?);
            if messages.len() == count || unread.is_empty() {
                handle(&mut messages);
            }
        }
        Ok(())
    }
}

/// A byte string in several parts. It is sent as one out-of-band value.
#[derive(Clone, Debug, Default)]
struct Rope {
    parts: wire::Values,
    parts_bytes: usize,
    /// The bytes after `parts`.
    tail: BytesMut,
}

impl Rope {
    fn len(&self) -> usize {
        self.parts_bytes + self.tail.len()
    }

    /// Starts a new part if the next message may not fit.
    fn reserve(&mut self) {
        if self.tail.capacity() - self.tail.len() < SPARE_BYTES {
            let full = std::mem::replace(&mut self.tail, BytesMut::with_capacity(PART_BYTES));
            self.parts_bytes += full.len();
            if !full.is_empty() {
                self.parts.push(full.freeze());
            }
        }
    }

    fn push(&mut self, value: Bytes) {
        if value.len() <= COPIED_BYTES_MAX {
            self.tail.extend_from_slice(&value);
        } else {
            self.parts_bytes += self.tail.len() + value.len();
            self.parts.extend([self.tail.split().freeze(), value]);
        }
    }

    /// Concatenates the parts. A rope that was received has only one, which is not copied.
    fn to_bytes(&self) -> Bytes {
        match &self.parts[..] {
            [whole] if self.tail.is_empty() => whole.clone(),
            parts => {
                let mut whole = parts.concat();
                whole.extend_from_slice(&self.tail);
                whole.into()
            }
        }
    }

    /// Not generic, so that it is compiled with this crate's optimization level.
    fn enqueue(&self) {
        for part in &self.parts {
            wire::value::enqueue(part);
        }
        wire::value::enqueue(&Bytes::copy_from_slice(&self.tail));
    }
}

impl PartialEq for Rope {
    fn eq(&self, other: &Rope) -> bool {
        self.to_bytes() == other.to_bytes()
    }
}

impl Eq for Rope {}

impl Serialize for Rope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.enqueue();
        (self.len() as u32).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Rope {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Rope, D::Error> {
        wire::value::deserialize(deserializer).map(Rope::from)
    }
}

impl From<Bytes> for Rope {
    fn from(whole: Bytes) -> Rope {
        Rope {
            parts_bytes: whole.len(),
            parts: [whole].into(),
            tail: BytesMut::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_types::Expiry;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Message(usize, #[serde(with = "wire::value")] Bytes);

    /// Sends `packet` without delay. The times are the uptimes of the two nodes.
    fn transfer(packet: &Packet, sender_ms: u64, receiver_ms: u64) -> Packet {
        let (head, values) = frame::encode_head(packet, UptimeMs(sender_ms)).unwrap();
        frame::decode_head(&head, Some(values.concat().into()), UptimeMs(receiver_ms)).unwrap()
    }

    #[test]
    fn messages_round_trip_and_large_values_are_not_copied() {
        let messages = [0, 1, 1 << 20, COPIED_BYTES_MAX + 1, 2]
            .map(|bytes| Message(bytes, vec![bytes as u8; bytes].into()));
        let mut packet = Packet::new(UptimeMs(5));
        for message in &messages {
            packet.push(message);
        }
        let (_, values) = frame::encode_head(&packet, UptimeMs(5)).unwrap();
        assert!(
            values
                .iter()
                .any(|value| value.as_ptr() == messages[2].1.as_ptr())
        );
        assert_eq!(frame::total(&values), packet.len());
        let received = transfer(&packet, 9, 9);
        assert!(received == packet);
        assert!(received.decode::<Message>().unwrap() == messages);
    }

    #[test]
    fn ttls_survive_a_relay_and_a_receiver_that_are_younger_than_the_packet() {
        let expiry = |ms| Expiry {
            at: UptimeMs(ms),
            unix_time: None,
        };
        let mut packet = Packet::new(UptimeMs(10_000));
        packet.push(&expiry(10_100));
        packet.push(&expiry(15_000));
        // The packet waits 3 s at the sender and 0.5 s at the relay.
        let received = transfer(&transfer(&packet, 13_000, 100), 600, 20);
        assert_eq!(
            received.decode::<Expiry>().unwrap(),
            [expiry(0), expiry(1520)]
        );
    }

    #[test]
    fn hostile_packets_are_rejected() {
        let packet = |bytes: Vec<u8>| Packet::from_bytes(Moment::EARLIEST, bytes.into());
        assert!(matches!(
            packet(vec![0; 7]).decode::<()>(),
            Err(PacketError::Truncated)
        ));
        assert!(matches!(
            packet(vec![255; 9]).decode::<()>(),
            Err(PacketError::Truncated)
        ));

        let many = packet(vec![0; PREFIX_BYTES * (MESSAGES_MAX + 1)]);
        assert_matches!(
            many.decode_in_parts::<()>(32, Vec::clear),
            Err(PacketError::TooLarge)
        );

        let mut forged_length = Packet::new(UptimeMs(0));
        forged_length.push(&(1_u64 << 40));
        assert_matches!(
            forged_length.decode::<String>(),
            Err(PacketError::Message(_))
        );
    }
}
