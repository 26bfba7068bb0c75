//! Versions, which identify the writes of a key.
//!
//! A slot's primary assigns them. Replicas apply writes in the primary's order, so versions resolve
//! no conflicts.
//!
//! Invariant: a version has exactly one string form, and those strings sort like the versions.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::splitmix;
use super::time::UnixMs;

/// The version of a write: the primary's clock, raised above the slot's earlier versions, and a
/// hash of the primary's epoch. It is formatted as `<time>-<tiebreaker>` in hex, and that string is
/// used as the `ETag`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    // Versions are compared by `time` first, then by `tiebreaker`.
    time: u64,
    tiebreaker: u32,
}

impl Version {
    /// The length of a version's string form in bytes.
    pub const TEXT_BYTES: usize = TIME_DIGITS + 1 + TIEBREAKER_DIGITS;

    /// Builds a version from its parts.
    pub const fn new(time: u64, tiebreaker: u32) -> Version {
        Version { time, tiebreaker }
    }

    /// Returns the lowest version with this wall-clock time.
    pub fn first_at(time: UnixMs) -> Version {
        Version {
            time: time.0.min(u64::MAX >> COUNTER_BITS) << COUNTER_BITS,
            tiebreaker: 0,
        }
    }

    /// Returns the timestamp, which consists of Unix milliseconds (high 48 bits) and a counter (low
    /// 16 bits).
    pub fn time(self) -> u64 {
        self.time
    }

    /// Returns the wall-clock part of [`Version::time`].
    pub fn unix_ms(self) -> UnixMs {
        UnixMs(self.time >> COUNTER_BITS)
    }

    /// Returns the part that tells apart equal timestamps: those of different epochs, and those of
    /// the keys that one request writes.
    pub fn tiebreaker(self) -> u32 {
        self.tiebreaker
    }

    /// Formats the version without allocating. This is a hot path, because nearly every response
    /// includes a version. With `format!`, this function accounted for 1/8 of the instructions in a
    /// local GET.
    pub fn to_ascii(self) -> [u8; Version::TEXT_BYTES] {
        let mut text = [b'-'; Version::TEXT_BYTES];
        write_hex(self.time, &mut text[..TIME_DIGITS]);
        write_hex(self.tiebreaker.into(), &mut text[TIME_DIGITS + 1..]);
        text
    }

    /// Returns a hash of the version, which is the same on every node.
    pub fn hash64(self) -> u64 {
        splitmix::mix(self.time ^ u64::from(self.tiebreaker) << 32)
    }
}

const COUNTER_BITS: u32 = 16;
const TIME_DIGITS: usize = 16;
const TIEBREAKER_DIGITS: usize = 8;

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
        let (time, tiebreaker) = text.split_once('-').ok_or(VersionError)?;
        // `from_str_radix` accepts a sign and any number of digits. Validate the format first, so
        // that each version has exactly one string form.
        let exact = |part: &str, digits: usize| {
            part.len() == digits
                && part
                    .bytes()
                    .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        if !exact(time, TIME_DIGITS) || !exact(tiebreaker, TIEBREAKER_DIGITS) {
            return Err(VersionError);
        }
        let time = u64::from_str_radix(time, 16).map_err(|_| VersionError)?;
        let tiebreaker = u32::from_str_radix(tiebreaker, 16).map_err(|_| VersionError)?;
        Ok(Version { time, tiebreaker })
    }
}

/// The error returned for an invalid version string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid version: expected 16 hex digits, '-' and 8 hex digits")]
pub struct VersionError;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn version_contains_wall_clock_time() {
        let version = Version::first_at(UnixMs(1_764_000_000_000));
        assert_eq!(version.time(), 1_764_000_000_000 << 16);
    }

    #[test]
    fn only_canonical_version_strings_are_parsed() {
        for bad in [
            "",
            "1-2",
            "+00000000000000f-00000001",
            "000000000000000F-00000001",
        ] {
            assert_eq!(bad.parse::<Version>(), Err(VersionError), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn version_round_trips_through_text(time: u64, tiebreaker: u32) {
            let version = Version::new(time, tiebreaker);
            prop_assert_eq!(version.to_string().parse::<Version>(), Ok(version));
        }

        #[test]
        fn text_sorts_like_versions(a: (u64, u32), b: (u64, u32)) {
            let (a, b) = (Version::new(a.0, a.1), Version::new(b.0, b.1));
            prop_assert_eq!(a.cmp(&b), a.to_string().cmp(&b.to_string()));
        }
    }
}
