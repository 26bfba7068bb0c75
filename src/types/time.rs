//! Timestamp types for the monotonic clock and the wall clock. The types are distinct so that they
//! cannot be mixed up.
//!
//! Arithmetic on timestamps saturates instead of overflowing. The `runtime` module reads the
//! clocks.

use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A monotonic timestamp in milliseconds since process start. Timestamps from different processes
/// are not comparable.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct UptimeMs(pub u64);

/// A wall-clock timestamp in Unix milliseconds. The wall clock can be adjusted, so do not use it to
/// measure durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnixMs(pub u64);

macro_rules! timestamp {
    ($name:ident) => {
        impl $name {
            /// A timestamp later than any other.
            pub const NEVER: $name = $name(u64::MAX);

            /// Returns the milliseconds elapsed since `earlier`, or zero if `earlier` is later than
            /// `self`.
            #[must_use]
            pub const fn since(self, earlier: $name) -> u64 {
                self.0.saturating_sub(earlier.0)
            }
        }

        impl Add<u64> for $name {
            type Output = $name;

            fn add(self, ms: u64) -> $name {
                $name(self.0.saturating_add(ms))
            }
        }

        impl Sub<u64> for $name {
            type Output = $name;

            fn sub(self, ms: u64) -> $name {
                $name(self.0.saturating_sub(ms))
            }
        }
    };
}

timestamp!(UptimeMs);
timestamp!(UnixMs);

/// Like [`UptimeMs`], but signed, so it can represent a time before this process started. For
/// example, an entry copied from another node may have been last used before this node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Moment(i64);

impl Moment {
    /// The number of bits needed to store a `Moment`, including the sign bit. This covers 69 years
    /// before and after process start.
    pub const BITS: u32 = 42;
    /// The earliest representable `Moment`. Subtraction saturates at this value.
    pub const EARLIEST: Moment = Moment(-1 << (Moment::BITS - 1));

    /// Returns the moment `ms` milliseconds after process start, clamped to the representable
    /// range.
    #[must_use]
    pub fn from_ms(ms: i64) -> Moment {
        Moment(ms.clamp(Moment::EARLIEST.0, !Moment::EARLIEST.0))
    }

    /// Returns the milliseconds since process start, or a negative number if the moment is before
    /// process start.
    #[must_use]
    pub fn as_ms(self) -> i64 {
        self.0
    }

    /// Returns the milliseconds from `self` to `now`, or zero if `self` is later than `now`. Nodes
    /// do not share a clock, so they send each other this age instead of a `Moment`.
    #[must_use]
    pub fn age_ms(self, now: UptimeMs) -> u64 {
        Moment::from(now)
            .0
            .saturating_sub(self.0)
            .max(0)
            .unsigned_abs()
    }
}

impl From<UptimeMs> for Moment {
    fn from(uptime: UptimeMs) -> Moment {
        Moment::from_ms(uptime.0.try_into().unwrap_or(i64::MAX))
    }
}

impl Sub<u64> for Moment {
    type Output = Moment;

    fn sub(self, ms: u64) -> Moment {
        Moment::from_ms(self.0.saturating_sub_unsigned(ms))
    }
}

/// Time on the two clocks that limit a piece of work.
#[derive(Clone, Copy, Debug, Default)]
pub struct Elapsed {
    /// The CPU time of the thread that does the work.
    pub cpu: Duration,
    /// The real time, which is longer on a busy machine.
    pub wall: Duration,
}

impl Elapsed {
    /// A limit that is never exceeded.
    pub const MAX: Elapsed = Elapsed {
        cpu: Duration::MAX,
        wall: Duration::MAX,
    };

    /// The time between an `earlier` reading on the same thread and this one.
    #[must_use]
    pub fn since(self, earlier: Elapsed) -> Elapsed {
        Elapsed {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            wall: self.wall.saturating_sub(earlier.wall),
        }
    }

    /// Whether either time is over its `limit`.
    pub fn exceeds(self, limit: Elapsed) -> bool {
        self.cpu > limit.cpu || self.wall > limit.wall
    }
}
