//! Versions, which order writes, and the hybrid logical clock that generates them.
//!
//! The caller supplies the wall-clock time. Each version that a clock generates is greater than its previous
//! versions, and greater than every timestamp that the clock has accepted from other nodes.
//!
//! Source: Kulkarni, Demirbas, Madappa, Avva and Leone 2014, "Logical Physical Clocks".

use std::{
    fmt,
    str::FromStr,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
};

use serde::{Deserialize, Serialize};

use super::time::UnixMs;
use super::{key::NodeId, splitmix};

/// The version of a write. If writes conflict, the highest version wins. A version is formatted as
/// `<time>-<node>` in hex, and that string is used as the `ETag`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    // Versions are compared by `time` first, then by `node`.
    time: u64,
    node: u32,
}

impl Version {
    /// The length of a version's string form in bytes.
    pub const TEXT_BYTES: usize = TIME_DIGITS + 1 + NODE_DIGITS;

    /// Builds a version from its parts. Use a [`Clock`] to generate new versions.
    pub const fn new(time: u64, node: u32) -> Version {
        Version { time, node }
    }

    /// Returns the lowest version with this wall-clock time.
    pub fn first_at(time: UnixMs) -> Version {
        Version { time: time_at(time), node: 0 }
    }

    /// Returns the timestamp, which consists of Unix milliseconds (high 48 bits) and a counter (low 16 bits).
    pub fn time(self) -> u64 {
        self.time
    }

    /// Returns the wall-clock part of [`Version::time`].
    pub fn unix_ms(self) -> UnixMs {
        UnixMs(self.time >> COUNTER_BITS)
    }

    /// Returns a hash of the ID of the node that generated this version. It only breaks ties between equal
    /// timestamps.
    pub fn node(self) -> u32 {
        self.node
    }

    /// Formats the version without allocating. This is a hot path, because nearly every response includes a
    /// version. With `format!`, this function accounted for 1/8 of the instructions in a local GET.
    pub fn to_ascii(self) -> [u8; Version::TEXT_BYTES] {
        let mut text = [b'-'; Version::TEXT_BYTES];
        write_hex(self.time, &mut text[..TIME_DIGITS]);
        write_hex(self.node.into(), &mut text[TIME_DIGITS + 1..]);
        text
    }

    /// Returns `self` with `number` added to its timestamp. [`Clock::next_versions`] returns only the first
    /// version that it reserves; use this method to get the others.
    pub fn nth(self, number: usize) -> Version {
        Version { time: self.time.saturating_add(number as u64), ..self }
    }

    /// Returns a version just below `self`, to be used in place of the version `write`.
    ///
    /// The result has the same timestamp as `self` and a lower `node` field. That field is derived from a
    /// hash of `write`, so that different writes get different versions.
    pub fn previous(self, write: Version) -> Version {
        Version { node: (write.hash64() as u32).checked_rem(self.node).unwrap_or_default(), ..self }
    }

    /// Returns `self` if it is greater than `held`, the key's stored version. Otherwise returns a version
    /// just above `held`.
    ///
    /// The result does not depend on the current time, so a write that stalls on this node does not gain a
    /// newer timestamp from the delay.
    pub fn above(self, held: Option<Version>) -> Version {
        match held {
            Some(held) if held >= self => {
                Version { time: held.time.saturating_add(1), node: self.hash64() as u32 }
            }
            _ => self,
        }
    }

    /// Returns a hash of the version, which is the same on every node. Both `time` and `node` are hashed,
    /// because two nodes can generate the same timestamp.
    pub fn hash64(self) -> u64 {
        splitmix::mix(self.time ^ u64::from(self.node) << 32)
    }
}

const COUNTER_BITS: u32 = 16;
const TIME_DIGITS: usize = 16;
const NODE_DIGITS: usize = 8;

/// Fills `text` with the low-order hex digits of `number`.
fn write_hex(number: u64, text: &mut [u8]) {
    for (index, digit) in text.iter_mut().rev().enumerate() {
        *digit = b"0123456789abcdef"[(number >> (4 * index)) as usize & 0xf];
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(&self.to_ascii()).map_err(|_| fmt::Error)?)
    }
}

impl FromStr for Version {
    type Err = VersionError;

    fn from_str(text: &str) -> Result<Version, VersionError> {
        let (time, node) = text.split_once('-').ok_or(VersionError)?;
        // `from_str_radix` accepts a sign and any number of digits. Validate the format first, so that each
        // version has exactly one string form.
        let exact = |part: &str, digits: usize| {
            part.len() == digits && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        if !exact(time, TIME_DIGITS) || !exact(node, NODE_DIGITS) {
            return Err(VersionError);
        }
        let time = u64::from_str_radix(time, 16).map_err(|_| VersionError)?;
        let node = u32::from_str_radix(node, 16).map_err(|_| VersionError)?;
        Ok(Version { time, node })
    }
}

/// The error returned for an invalid version string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid version: expected 16 hex digits, '-' and 8 hex digits")]
pub struct VersionError;

/// A lock-free hybrid logical clock that generates one node's versions.
#[derive(Debug)]
pub struct Clock {
    last: AtomicU64,
    /// A counter that `next_version_after` uses to keep versions distinct when their timestamps are equal.
    steps: AtomicU32,
    node: u32,
}

impl Clock {
    /// How far a peer's clock may be ahead of the local clock, in milliseconds.
    pub const AHEAD_MS_MAX: u64 = 60_000;

    /// Creates a clock for `node`.
    pub fn new(node: &NodeId) -> Clock {
        // Truncate the hash to 32 bits. Two node IDs then collide with probability 2^-32.
        let node = (node.hash64() >> 32) as u32;
        Clock { last: AtomicU64::new(0), steps: AtomicU32::new(0), node }
    }

    /// Returns a version greater than any that this clock has generated or observed. If the 16-bit counter
    /// overflows, the millisecond part of the timestamp is incremented.
    pub fn next_version(&self, now: UnixMs) -> Version {
        self.next_versions(now, 1)
    }

    /// Reserves `count` consecutive versions and returns the first. Use [`Version::nth`] to get the others.
    pub fn next_versions(&self, now: UnixMs, count: usize) -> Version {
        let now = time_at(now);
        let first = |last: u64| now.max(last.saturating_add(1));
        let next = |last: u64| Some(first(last).saturating_add((count as u64).saturating_sub(1)));
        // Relaxed ordering is sufficient, because this atomic does not guard other memory.
        let (Ok(last) | Err(last)) = self.last.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        Version { time: first(last), node: self.node }
    }

    /// Like [`Clock::next_version`], but the result is also greater than `existing`.
    ///
    /// The clock advances to `existing`, unless `existing` is more than [`Clock::AHEAD_MS_MAX`] in the
    /// future. In that case, only the returned version jumps ahead, so that one key's bad timestamp cannot
    /// skew the versions of all other keys.
    pub fn next_version_after(&self, now: UnixMs, existing: Version) -> Version {
        if existing.time <= limit_at(now) {
            self.last.fetch_max(existing.time, Ordering::Relaxed);
        }
        let version = self.next_version(now);
        if version > existing {
            return version;
        }
        // `existing` is far ahead of the clock, so use its timestamp plus 1. Two calls with the same
        // `existing` get the same timestamp, so mix a counter into the `node` field to keep the versions
        // distinct.
        let step = self.steps.fetch_add(1, Ordering::Relaxed);
        let node = splitmix::mix(u64::from(self.node) << 32 | u64::from(step)) as u32;
        Version { time: existing.time.saturating_add(1), node }
    }

    /// Advances the clock to `time`, the [`Version::time`] of another node's write.
    ///
    /// The clock advances to at most [`Clock::AHEAD_MS_MAX`] past `now`. Returns `false` if `time` is beyond
    /// that limit, which indicates clock skew.
    pub fn observe(&self, time: u64, now: UnixMs) -> bool {
        let limit = limit_at(now);
        self.last.fetch_max(time.min(limit), Ordering::Relaxed);
        time <= limit
    }

    /// Returns the highest time generated or observed so far.
    pub fn latest(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }
}

/// Returns the highest timestamp that is accepted from another node when the local time is `now`.
fn limit_at(now: UnixMs) -> u64 {
    time_at(now + Clock::AHEAD_MS_MAX)
}

/// Converts Unix milliseconds to a hybrid timestamp whose counter is zero. The 48-bit millisecond field lasts
/// until the year 10889.
fn time_at(wall_time: UnixMs) -> u64 {
    wall_time.0.min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS
}

#[cfg(test)]
mod tests;
