//! What a write needs of a store's memory, and what a store has left.
//!
//! Invariant: a write that needs nothing fits in any room.

use serde::{Deserialize, Serialize};

/// The memory that must be left at each replica for a write to be admitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// Its net growth.
    pub bytes: usize,
    /// Whether its request also removes a key or an element, in any slot. Such a request may use
    /// the reserve, because it is how a full cluster is drained.
    pub removes: bool,
}

/// The memory that writes may still take in one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Room {
    /// For any write.
    pub bytes: usize,
    /// For one that [removes](Demand::removes) something.
    pub bytes_with_reserve: usize,
}

impl Room {
    /// The room of a node that has not reported any.
    pub const UNLIMITED: Room = Room::of(usize::MAX);

    /// Returns a room without a reserve.
    #[must_use]
    pub const fn of(bytes: usize) -> Room {
        Room {
            bytes,
            bytes_with_reserve: bytes,
        }
    }

    /// Whether the write fits.
    #[must_use]
    pub fn admits(self, Demand { bytes, removes }: Demand) -> bool {
        bytes <= self.bytes || removes && bytes <= self.bytes_with_reserve
    }

    /// Whether less than half of `other` is left, with or without the reserve.
    #[must_use]
    pub fn is_far_below(self, other: Room) -> bool {
        self.bytes < other.bytes.div_ceil(2)
            || self.bytes_with_reserve < other.bytes_with_reserve.div_ceil(2)
    }
}

impl Default for Room {
    fn default() -> Room {
        Room::UNLIMITED
    }
}
