//! The order of writes: a hybrid logical clock and the versions it stamps.
//!
//! The clock does not read the time: the caller brings it. Invariant: a clock's stamps only grow, and each is greater
//! than every time it has accepted from another node.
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

/// The version of a write; the greater one wins. As text (an `ETag`) it is `time-node` in hex.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    // Compared in this order.
    time: u64,
    node: u32,
}

impl Version {
    /// Bytes of every version's text.
    pub const TEXT_BYTES: usize = TIME_DIGITS + 1 + NODE_DIGITS;

    /// The version with these parts; a [`Clock`] makes new ones.
    pub const fn new(time: u64, node: u32) -> Version {
        Version { time, node }
    }

    /// Unix milliseconds (48 bits) followed by a counter (16 bits).
    pub fn time(self) -> u64 {
        self.time
    }

    /// The wall clock time in [`Version::time`].
    pub fn unix_ms(self) -> UnixMs {
        UnixMs(self.time >> COUNTER_BITS)
    }

    /// A hash of the stamping node's id: it only breaks ties.
    pub fn node(self) -> u32 {
        self.node
    }

    /// The version's text, without an allocation: nearly every answer has one, and `format!` took an eighth of a local GET's instructions.
    pub fn to_ascii(self) -> [u8; Version::TEXT_BYTES] {
        let mut text = [b'-'; Version::TEXT_BYTES];
        write_hex(self.time, &mut text[..TIME_DIGITS]);
        write_hex(self.node.into(), &mut text[TIME_DIGITS + 1..]);
        text
    }

    /// The version that is this many after the first one of [`Clock::stamp_many`].
    pub fn nth(self, number: usize) -> Version {
        Version { time: self.time.saturating_add(number as u64), ..self }
    }

    /// A version right before this one, for a write that this one has overtaken. `write` tells it from others.
    pub fn previous(self, write: Version) -> Version {
        Version { node: (write.hash64() as u32).checked_rem(self.node).unwrap_or_default(), ..self }
    }

    /// This version if it is greater than the one that is `held`, else one right after that. It asks no clock: a node that stalls
    /// before the call must not get a version above those that were written meanwhile.
    pub fn above(self, held: Option<Version>) -> Version {
        match held {
            Some(held) if held >= self => {
                Version { time: held.time.saturating_add(1), node: self.hash64() as u32 }
            }
            _ => self,
        }
    }

    /// A hash of both parts, equal on all nodes. The time alone does not name a write: two nodes may stamp the same one.
    pub fn hash64(self) -> u64 {
        splitmix::mix(self.time ^ u64::from(self.node) << 32)
    }
}

const COUNTER_BITS: u32 = 16;
const TIME_DIGITS: usize = 16;
const NODE_DIGITS: usize = 8;

/// Fills `text` with the last digits of `number`.
fn write_hex(number: u64, text: &mut [u8]) {
    for (place, digit) in text.iter_mut().rev().enumerate() {
        *digit = b"0123456789abcdef"[(number >> (4 * place)) as usize & 0xf];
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
        // `from_str_radix` would accept a sign and other lengths: one version has one text.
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

/// The text is no version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a version is 16 hex digits, '-', 8 hex digits")]
pub struct VersionError;

/// Stamps versions for one node; shared by all its threads without a lock.
#[derive(Debug)]
pub struct Clock {
    last: AtomicU64,
    /// Counts the versions that were stamped after one far ahead.
    steps: AtomicU32,
    node: u32,
}

impl Clock {
    /// How far ahead of this node's own time another's may be, in milliseconds.
    pub const AHEAD_MS_MAX: u64 = 60_000;

    /// A clock for that node, having seen nothing.
    pub fn new(node: &NodeId) -> Clock {
        // The upper half, as good as any of the hash; two ids share it once in 2^32 pairs.
        let node = (node.hash64() >> 32) as u32;
        Clock { last: AtomicU64::new(0), steps: AtomicU32::new(0), node }
    }

    /// A version greater than anything this clock has stamped or accepted. When a millisecond's counter is
    /// used up it carries into the milliseconds.
    pub fn stamp(&self, now: UnixMs) -> Version {
        self.stamp_many(now, 1)
    }

    /// Stamps `count` versions at once, and returns the first. [`Version::nth`] has the others.
    pub fn stamp_many(&self, now: UnixMs, count: usize) -> Version {
        let now = time_at(now);
        let first = |last: u64| now.max(last.saturating_add(1));
        let next = |last: u64| Some(first(last).saturating_add((count as u64).saturating_sub(1)));
        // The word publishes no other memory, so relaxed order is enough.
        let (Ok(last) | Err(last)) = self.last.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        Version { time: first(last), node: self.node }
    }

    /// A version that is greater than `existing`, too. One that is more than [`Clock::AHEAD_MS_MAX`] ahead leaves the clock
    /// alone, so that a single key from a node with a wrong clock does not put all others ahead: the new version is at most a
    /// millisecond after it, and only that key is ahead.
    pub fn stamp_after(&self, now: UnixMs, existing: Version) -> Version {
        if existing.time <= limit_at(now) {
            self.last.fetch_max(existing.time, Ordering::Relaxed);
        }
        let stamp = self.stamp(now);
        if stamp > existing {
            return stamp;
        }
        // A version names one write. Another write may get the same time here, and this clock may reach that time later. So each of these
        // versions has a node number of its own.
        let step = self.steps.fetch_add(1, Ordering::Relaxed);
        let node = splitmix::mix(u64::from(self.node) << 32 | u64::from(step)) as u32;
        Version { time: existing.time.saturating_add(1), node }
    }

    /// Notes the [`Version::time`] of a write that another node stamped. False if it is more than [`Clock::AHEAD_MS_MAX`] ahead: the
    /// clock moves only that far, because some node's clock is wrong.
    pub fn observe(&self, time: u64, now: UnixMs) -> bool {
        let limit = limit_at(now);
        self.last.fetch_max(time.min(limit), Ordering::Relaxed);
        time <= limit
    }

    /// The greatest time stamped or accepted so far.
    pub fn latest(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }
}

/// The greatest time that is believed of another node.
fn limit_at(now: UnixMs) -> u64 {
    time_at(now + Clock::AHEAD_MS_MAX)
}

/// The first time of a millisecond; 48 bits last until the year 10889.
fn time_at(moment: UnixMs) -> u64 {
    moment.0.min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS
}

#[cfg(test)]
mod tests;
