//! Thread-local state for serializing and deserializing peer messages.
//!
//! The state holds two things:
//!
//! - The message's byte strings, called *values* here. To avoid copying, they are sent out of band:
//!   the message contains only their lengths, and their bytes follow the message.
//! - The current time. Nodes do not share a clock, so an expiration time is sent as the time
//!   remaining.
//!
//! Fields that use this state must be serialized inside [`write()`] and deserialized inside
//! [`read`].

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use smallvec::SmallVec;

use crate::Moment;

/// The byte strings that are sent after one message (out of band). Most messages have at most one.
pub type Values = SmallVec<Bytes, 1>;

struct Message {
    /// The uptime at which the message is encoded. Negative if that was before this process
    /// started.
    now_ms: Cell<i64>,
    /// The total size of the out-of-band values: bytes queued so far when encoding, or bytes left
    /// to read when decoding.
    bytes: Cell<usize>,
    values: RefCell<Values>,
}

thread_local! {
    static MESSAGE: Message = const {
        Message { now_ms: Cell::new(0), bytes: Cell::new(0), values: RefCell::new(SmallVec::new()) }
    };
}

/// A sentinel for `Message::bytes` that makes every value decode as empty, whatever its declared
/// length. `read` sets it when `values` is `None`.
const ANY: usize = usize::MAX;

/// Calls the `write` closure to encode a message at local time `now`. Returns the closure's result
/// and the out-of-band values to send after the message.
pub fn write<T>(now: impl Into<Moment>, write: impl FnOnce() -> T) -> (T, Values) {
    MESSAGE.with(|message| {
        message.now_ms.set(now.into().as_ms());
        message.bytes.set(0);
        let written = write();
        let has_values = message.bytes.get() > 0;
        (
            written,
            if has_values {
                message.values.take()
            } else {
                Values::new()
            },
        )
    })
}

/// Calls the `read` closure to decode a message. Returns the closure's result and the number of
/// bytes left unread in `values`.
///
/// The argument `then` is the time at which the sender encoded the message, converted to this
/// node's clock. `values` holds the bytes that follow the message. If it is `None`, only the
/// message itself is validated, and every value decodes as empty.
pub fn read<T>(
    then: impl Into<Moment>,
    values: Option<Bytes>,
    read: impl FnOnce() -> T,
) -> (T, usize) {
    MESSAGE.with(|message| {
        message.now_ms.set(then.into().as_ms());
        message.bytes.set(values.as_ref().map_or(ANY, Bytes::len));
        if let Some(values) = values.filter(|values| !values.is_empty()) {
            message.values.replace([values].into());
        }
        let read = read();
        let left = message.bytes.get();
        if left > 0 {
            message.values.take();
        }
        (read, if left == ANY { 0 } else { left })
    })
}

/// Deserializes an `Arc` with one allocation. serde's own implementation copies it out of a `Box`.
pub fn shared<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Arc<T>, D::Error> {
    T::deserialize(deserializer).map(Arc::new)
}

fn now_ms() -> i64 {
    MESSAGE.with(|message| message.now_ms.get())
}

/// A serde adapter for a value that is sent out of band, after its message.
pub mod value {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    use super::{ANY, MESSAGE};

    /// Serializes the value's length and queues the value to be sent.
    pub fn serialize<S: Serializer>(value: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        enqueue(value);
        (value.len() as u32).serialize(serializer)
    }

    /// Queues a value, or the next part of one. The caller serializes the total length as a `u32`.
    pub fn enqueue(value: &Bytes) {
        if !value.is_empty() {
            MESSAGE.with(|message| {
                message.bytes.set(message.bytes.get() + value.len());
                message.values.borrow_mut().push(value.clone());
            });
        }
    }

    /// Reads a value's length from the message, then takes that many bytes from the data that
    /// follows the message.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let bytes = u32::deserialize(deserializer)? as usize;
        MESSAGE.with(|message| {
            let left = message.bytes.get();
            if bytes == 0 || left == ANY {
                return Ok(Bytes::new());
            }
            if bytes > left {
                let reason = format!("truncated value: expected {bytes} bytes, got {left}");
                return Err(D::Error::custom(reason));
            }
            message.bytes.set(left - bytes);
            let mut values = message.values.borrow_mut();
            let value = if bytes == left {
                values.pop()
            } else {
                values.first_mut().map(|unread| unread.split_to(bytes))
            };
            Ok(value.unwrap_or_default())
        })
    }
}

/// A serde adapter that encodes a deadline as the remaining time.
pub(crate) mod time_left {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::now_ms;
    use crate::UptimeMs;

    pub(crate) fn serialize<S: Serializer>(
        at: &UptimeMs,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        at.0.saturating_add_signed(-now_ms()).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<UptimeMs, D::Error> {
        Ok(UptimeMs(
            u64::deserialize(deserializer)?.saturating_add_signed(now_ms()),
        ))
    }
}

/// A serde adapter that encodes a time in the past as its age.
pub mod age {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::now_ms;
    use crate::UptimeMs;

    /// Serializes `at` as its age in milliseconds at the time the message is encoded.
    pub fn serialize<S: Serializer>(at: &UptimeMs, serializer: S) -> Result<S::Ok, S::Error> {
        UptimeMs(now_ms().max(0).unsigned_abs())
            .since(*at)
            .serialize(serializer)
    }

    /// Deserializes an age and converts it to a time on this node's clock.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<UptimeMs, D::Error> {
        Ok(UptimeMs(now_ms().max(0).unsigned_abs()) - u64::deserialize(deserializer)?)
    }
}

/// Like [`age`], for a time that can be before the receiver started, or after the message's own
/// time.
pub mod moment {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::now_ms;
    use crate::Moment;

    /// Serializes `at` as its signed age in milliseconds.
    pub fn serialize<S: Serializer>(at: &Moment, serializer: S) -> Result<S::Ok, S::Error> {
        now_ms().saturating_sub(at.as_ms()).serialize(serializer)
    }

    /// Deserializes an age and converts it to a time on this node's clock.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Moment, D::Error> {
        Ok(Moment::from_ms(
            now_ms().saturating_sub(i64::deserialize(deserializer)?),
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::UptimeMs;

    #[derive(Serialize, Deserialize)]
    struct Message(#[serde(with = "value")] Bytes);

    #[test]
    fn decoded_value_does_not_leak_into_next_message() {
        let message = Message(Bytes::from_static(b"value"));
        let written = || write(UptimeMs(0), || serde_json::to_string(&message).unwrap());
        let (text, values) = written();
        let decode = || serde_json::from_str::<Message>(&text).unwrap();
        let (back, left) = read(UptimeMs(0), values.first().cloned(), decode);
        assert_eq!((back.0, left), (message.0.clone(), 0));
        assert_eq!(written().1, values);
    }
}
