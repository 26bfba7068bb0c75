//! The entry stored for a key. The store defines its memory layout.
//!
//! An entry is written atomically and carries the version of that write. Expiration times are based
//! on the local node's uptime, so changes to the wall clock do not affect them. When an entry is
//! sent to another node, its expiration time is converted to a remaining TTL.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::content_type::ContentType;
use super::time::{UnixMs, UptimeMs};
use super::value::Value;
use super::version::Version;
use super::wire;

/// A value and its metadata.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The value.
    pub value: Value,
    /// The data type, which determines how `value` is encoded.
    pub kind: Kind,
    /// The Content-Type of a value that was uploaded as raw bytes. `None` for strings written
    /// through the JSON API or the Redis protocol.
    pub content_type: Option<ContentType>,
    /// The version of the write that created this entry.
    pub version: Version,
    /// When the entry expires. An entry without an expiry is kept until it is evicted.
    pub expiry: Option<Expiry>,
}

/// The data type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Arbitrary bytes.
    String,
    /// Fields with values.
    Hash,
    /// Strings in the order of their insertion.
    List,
    /// Distinct strings.
    Set,
    /// Distinct strings, ordered by a score.
    SortedSet,
    /// Entries with growing IDs, each with fields and values.
    Stream,
}

/// A value to write, before it is assigned a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewValue {
    /// The value's bytes.
    #[serde(with = "wire::value")]
    pub value: Bytes,
    /// The data type.
    pub kind: Kind,
    /// See [`Entry::content_type`].
    pub content_type: Option<ContentType>,
    /// The TTL, measured from when an owner stores the value.
    pub ttl: Option<Duration>,
}

/// An entry's expiration time, expressed as this node's uptime in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The expiration time, in milliseconds since this node started.
    #[serde(with = "wire::time_left")]
    pub at: UptimeMs,
    /// The absolute expiration time, if the client specified one instead of a TTL. It is stored
    /// only so that it can be returned to clients; `at` determines when the entry expires.
    pub unix_time: Option<UnixMs>,
}

impl Kind {
    /// All data types.
    pub const ALL: [Kind; 6] = [
        Kind::String,
        Kind::Hash,
        Kind::List,
        Kind::Set,
        Kind::SortedSet,
        Kind::Stream,
    ];

    /// The name that the `TYPE` command reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::String => "string",
            Kind::Hash => "hash",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
        }
    }
}

impl NewValue {
    /// Creates a string without a content type.
    pub fn string(value: Bytes, ttl: Option<Duration>) -> NewValue {
        NewValue {
            value,
            kind: Kind::String,
            content_type: None,
            ttl,
        }
    }

    /// Creates a [placeholder](Entry::is_placeholder).
    pub fn placeholder(ttl: Duration) -> NewValue {
        NewValue {
            content_type: ContentType::parse(ContentType::PLACEHOLDER).ok(),
            ..NewValue::string(Bytes::new(), Some(ttl))
        }
    }

    /// Returns the entry that results if the value is stored under `version` at `now`.
    pub fn into_entry(self, version: Version, now: UptimeMs) -> Entry {
        let NewValue {
            value,
            kind,
            content_type,
            ttl,
        } = self;
        Entry {
            value: value.into(),
            kind,
            content_type,
            version,
            expiry: ttl.map(|ttl| Expiry::from_ttl(ttl, now)),
        }
    }
}

impl Entry {
    /// Creates an empty value without a TTL.
    pub fn empty(kind: Kind, version: Version) -> Entry {
        Entry {
            value: Value::default(),
            kind,
            content_type: None,
            version,
            expiry: None,
        }
    }

    /// Returns the entry with an empty value.
    #[must_use]
    pub fn without_value(&self) -> Entry {
        Entry {
            value: Value::default(),
            content_type: self.content_type.clone(),
            ..*self
        }
    }

    /// Returns the value if it is a string.
    pub fn string(&self) -> Option<&Bytes> {
        if let (Value::Flat(bytes), Kind::String) = (&self.value, self.kind) {
            Some(bytes)
        } else {
            None
        }
    }

    /// Whether the entry only holds the place of a value that a client is computing. A read of the
    /// value reports it as a miss.
    pub fn is_placeholder(&self) -> bool {
        let content_type = self.content_type.as_ref().map(ContentType::as_str);
        content_type == Some(ContentType::PLACEHOLDER) && self.value.is_empty()
    }

    /// Whether the entry has expired.
    pub fn is_expired(&self, now: UptimeMs) -> bool {
        self.expiry.is_some_and(|expiry| expiry.at <= now)
    }

    /// Returns the remaining TTL: `None` if the entry has no TTL, and zero if it has expired.
    pub fn ttl_left(&self, now: UptimeMs) -> Option<Duration> {
        self.expiry
            .map(|expiry| Duration::from_millis(expiry.at.since(now)))
    }

    /// Returns the absolute expiration time, if the client specified one.
    pub fn unix_expiry(&self) -> Option<UnixMs> {
        self.expiry?.unix_time
    }
}

impl Expiry {
    /// Returns the expiry of an entry written at `now` (local uptime) with the given `ttl`.
    #[must_use]
    pub fn from_ttl(ttl: Duration, now: UptimeMs) -> Expiry {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Expiry {
            at: now + ttl_ms,
            unix_time: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(at: Option<UptimeMs>) -> Entry {
        let expiry = at.map(|at| Expiry {
            at,
            unix_time: None,
        });
        Entry {
            expiry,
            ..Entry::empty(Kind::String, Version::new(1, 1))
        }
    }

    #[test]
    fn entry_expires_at_exact_millisecond() {
        assert!(!entry(Some(UptimeMs(1000))).is_expired(UptimeMs(999)));
        assert_eq!(
            entry(Some(UptimeMs(1000))).ttl_left(UptimeMs(999)),
            Some(Duration::from_millis(1))
        );
        assert!(entry(Some(UptimeMs(1000))).is_expired(UptimeMs(1000)));
        assert_eq!(
            entry(Some(UptimeMs(1000))).ttl_left(UptimeMs(2000)),
            Some(Duration::ZERO)
        );
    }

    #[test]
    fn entry_without_ttl_never_expires() {
        assert!(!entry(None).is_expired(UptimeMs::NEVER));
        assert_eq!(entry(None).ttl_left(UptimeMs(0)), None);
    }

    #[test]
    fn remaining_ttl_survives_replication() {
        let sent = |expiry: Expiry, at, then| {
            let (message, _) = wire::write(at, || serde_json::to_string(&expiry).unwrap());
            wire::read(then, None, || {
                serde_json::from_str::<Expiry>(&message).unwrap()
            })
            .0
        };
        let local = Expiry::from_ttl(Duration::from_secs(15), UptimeMs(1_000_000));
        let remote = sent(local, UptimeMs(1_010_000), UptimeMs(77_000));
        assert_eq!(remote.at, UptimeMs(82_000));
        let long = Expiry::from_ttl(Duration::MAX, UptimeMs(5));
        assert_eq!(
            long,
            Expiry {
                at: UptimeMs::NEVER,
                unix_time: None
            }
        );
        assert_eq!(sent(long, UptimeMs(7), UptimeMs(9)), long);
    }
}
