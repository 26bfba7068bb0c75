//! Owns the record of a key, as the rest of the node sees it: an entry with a value, or a tombstone.
//!
//! It does not know how records lie in memory (`store` does). Invariants: a record is whole and has the version of the
//! one write that made it. It expires by the uptime of the node that holds it, which no operator can set. Between nodes
//! only the time left travels.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::time::{UnixMs, UptimeMs};
use super::{content_type::ContentType, version::Version, wire};

/// A value and the properties that its write gave it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The bytes as they were put.
    #[serde(with = "wire::value")]
    pub value: Bytes,
    /// The Content-Type of raw bytes; none for the text of a JSON string, and for a string of Redis.
    pub content_type: Option<ContentType>,
    /// The version of the write that made this entry.
    pub version: Version,
    /// When the entry expires. Without an expiry it stays until it is evicted.
    pub expiry: Option<Expiry>,
}

/// When an entry expires, in milliseconds of the uptime of the node that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The entry is gone from this millisecond on.
    #[serde(with = "wire::time_left")]
    pub at: UptimeMs,
    /// How long the key is remembered after that, in milliseconds: until [`Tombstone::LIFE_MS`] after the write.
    pub remembered_ms: u32,
    /// The Unix time that the client gave in place of a duration. Clients read it back unchanged. Only `at` decides the expiry.
    pub given: Option<UnixMs>,
}

/// Says that a key is gone since a version, so that no older copy brings it back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The version of the delete, or of the entry that expired or was evicted.
    pub version: Version,
    /// When the tombstone is forgotten, in milliseconds of the uptime of the node that holds it. A copy gets the time
    /// left, so it does not live longer.
    #[serde(with = "wire::time_left")]
    pub expires_at: UptimeMs,
    /// The record was evicted, and another node may still have this version of it.
    pub is_evicted: bool,
}

impl Tombstone {
    /// How long a delete is remembered, in milliseconds: a day, because a node that was away for hours may bring back an older
    /// copy. A store forgets deletes earlier if there are more than its budget has room for.
    pub const LIFE_MS: u64 = 24 * 60 * 60 * 1000;
    /// How long an eviction is remembered, in milliseconds. It is shorter, so that deletes are not forgotten for evictions.
    const EVICTED_MS: u64 = 10 * 60 * 1000;

    /// The tombstone that a delete leaves.
    pub fn of_delete(version: Version, now: UptimeMs) -> Tombstone {
        Tombstone { version, expires_at: now + Tombstone::LIFE_MS, is_evicted: false }
    }

    /// The tombstone of a record that was evicted while another node may have had an older one.
    pub fn of_evicted(version: Version, now: UptimeMs) -> Tombstone {
        Tombstone { version, expires_at: now + Tombstone::EVICTED_MS, is_evicted: true }
    }

    /// The tombstone that an entry leaves when it expires. Without it, an older version that arrives late would be
    /// visible again. None if the entry is so old that no older version can be under way.
    pub(super) fn of_expired(version: Version, expiry: Expiry, now: UptimeMs) -> Option<Tombstone> {
        let expires_at = expiry.at + u64::from(expiry.remembered_ms);
        Tombstone { version, expires_at, is_evicted: false }.standing(now)
    }

    /// The tombstone as this node keeps it. None if its time is over. It lives for [`Tombstone::LIFE_MS`] from now at
    /// most, whatever another node says.
    pub(super) fn standing(self, now: UptimeMs) -> Option<Tombstone> {
        let expires_at = self.expires_at.min(now + Tombstone::LIFE_MS);
        (!is_over(Some(expires_at), now)).then_some(Tombstone { expires_at, ..self })
    }
}

/// What the store keeps under a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    /// A key with a value.
    Entry(Entry),
    /// A key whose value is gone.
    Tombstone(Tombstone),
}

impl Record {
    /// The version of the write that made the record.
    pub fn version(&self) -> Version {
        match self {
            Record::Entry(entry) => entry.version,
            Record::Tombstone(tombstone) => tombstone.version,
        }
    }

    /// The length of its value.
    pub fn value_bytes(&self) -> usize {
        if let Record::Entry(entry) = self { entry.value.len() } else { 0 }
    }
}

impl Entry {
    /// Whether the value is a hash; see [`crate::hash`].
    pub fn is_hash(&self) -> bool {
        self.content_type.as_ref().is_some_and(|content_type| content_type.as_str() == ContentType::HASH)
    }

    /// The time that the entry has left. None if it has no TTL, zero if it has expired.
    pub fn ttl_left(&self, now: UptimeMs) -> Option<Duration> {
        self.expiry.map(|expiry| Duration::from_millis(expiry.at.since(now)))
    }

    /// The Unix time at which the entry expires, if its client gave one.
    pub fn given_end(&self) -> Option<UnixMs> {
        self.expiry?.given
    }
}

impl Expiry {
    /// The expiry of an entry that is written at `now`, by the uptime of the node that writes it, and lives for
    /// `ttl`.
    #[must_use]
    pub fn of_write(ttl: Duration, now: UptimeMs) -> Expiry {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        // The result is at most a day, so it fits.
        let remembered_ms = Tombstone::LIFE_MS.saturating_sub(ttl_ms) as u32;
        Expiry { at: now + ttl_ms, remembered_ms, given: None }
    }
}

/// Whether an expiry has passed. The record is gone at the very millisecond of its expiry. All expiries are judged
/// here.
pub(super) fn is_over(expires_at: Option<UptimeMs>, now: UptimeMs) -> bool {
    expires_at.is_some_and(|at| at <= now)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Entry {
        /// Whether the entry has expired.
        pub(crate) fn is_expired(&self, now: UptimeMs) -> bool {
            is_over(self.expiry.map(|expiry| expiry.at), now)
        }
    }

    fn entry(at: Option<UptimeMs>) -> Entry {
        let expiry = at.map(|at| Expiry { at, remembered_ms: 0, given: None });
        Entry { value: Bytes::new(), content_type: None, version: Version::new(1, 1), expiry }
    }

    #[test]
    fn an_entry_is_gone_at_its_very_millisecond() {
        assert!(!entry(Some(UptimeMs(1000))).is_expired(UptimeMs(999)));
        assert_eq!(entry(Some(UptimeMs(1000))).ttl_left(UptimeMs(999)), Some(Duration::from_millis(1)));
        assert!(entry(Some(UptimeMs(1000))).is_expired(UptimeMs(1000)));
        assert_eq!(entry(Some(UptimeMs(1000))).ttl_left(UptimeMs(2000)), Some(Duration::ZERO));
    }

    #[test]
    fn an_entry_without_a_ttl_stays() {
        assert!(!entry(None).is_expired(UptimeMs::NEVER));
        assert_eq!(entry(None).ttl_left(UptimeMs(0)), None);
    }

    #[test]
    fn what_is_left_of_a_write_is_the_same_by_another_clock_and_its_key_is_remembered_a_day_in_all() {
        let sent = |expiry: Expiry, at, then| {
            let (message, _) = wire::write(at, || serde_json::to_string(&expiry).unwrap());
            wire::read(then, None, || serde_json::from_str::<Expiry>(&message).unwrap()).0
        };
        let here = Expiry::of_write(Duration::from_secs(15), UptimeMs(1_000_000));
        let there = sent(here, UptimeMs(1_010_000), UptimeMs(77_000));
        assert_eq!(there.at, UptimeMs(82_000));
        let until = |expiry: Expiry| expiry.at + u64::from(expiry.remembered_ms);
        assert_eq!((until(here), until(there)), (UptimeMs(87_400_000), UptimeMs(86_467_000)));
        let long = Expiry::of_write(Duration::MAX, UptimeMs(5));
        assert_eq!(long, Expiry { at: UptimeMs::NEVER, remembered_ms: 0, given: None });
        assert_eq!(sent(long, UptimeMs(7), UptimeMs(9)), long);
    }
}
