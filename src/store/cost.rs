//! Estimates the real memory cost of hash tables.
//!
//! The estimates follow the sizing rules of hashbrown. `benches/memory.rs` compares
//! the estimates with measured resident memory. Invariant: an estimate is never lower than the
//! actual cost.

use shoal_types::allocated;

/// Returns the number of buckets in a `hashbrown` table sized for `len` entries.
///
/// hashbrown keeps one eighth of the buckets empty. In very small tables, it keeps one bucket
/// empty. Source: `capacity_to_buckets` in `src/raw.rs` of hashbrown 0.17.
pub(super) const fn buckets_for(len: usize) -> usize {
    match len {
        0 => 0,
        1..4 => 4,
        4..8 => 8,
        8..15 => 16,
        len => (len * 8 / 7).next_power_of_two(),
    }
}

/// Returns how many entries a hash table with this many buckets can hold before it grows. Source:
/// `bucket_mask_to_capacity` in hashbrown.
pub(super) const fn capacity(buckets: usize) -> usize {
    match buckets {
        0 => 0,
        1..=8 => buckets - 1,
        buckets => buckets / 8 * 7,
    }
}

/// Returns the size of a hash table in bytes. Each bucket needs two pointers and a control byte,
/// and the table has 16 extra control bytes.
pub(super) const fn table(buckets: usize) -> usize {
    match buckets {
        0 => 0,
        buckets => allocated(buckets * 17 + 16),
    }
}

/// An item's share of a hash table that has just grown, and is therefore less than half full.
pub(super) const TABLE_BYTES_PER_ITEM: usize = 48;

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn table_capacity_matches_hashbrown() {
        // The standard library's `HashMap` is implemented with hashbrown.
        for len in 1..100_000 {
            let real = HashMap::<usize, usize>::with_capacity(len);
            assert_eq!(real.capacity(), capacity(buckets_for(len)), "{len}");
        }
    }
}
