//! Estimates the real memory cost of allocations and hash tables.
//!
//! The estimates follow the sizing rules of jemalloc and hashbrown. `benches/memory.rs` compares
//! the estimates with measured resident memory. Invariant: an estimate is never lower than the
//! actual cost.

/// Returns the memory that jemalloc 5, the global allocator, uses for an allocation of `len`
/// bytes.
///
/// Size classes are 16 bytes apart up to 128 bytes. Above that, there are four classes for each
/// doubling in size. Allocations of 16 KiB or more get dedicated pages, which become resident only
/// when written. Source: "size classes" in jemalloc(3).
pub const fn allocated(len: usize) -> usize {
    match len {
        0 => 0,
        1..=64 => len.next_multiple_of(16),
        LARGE.. => len.next_multiple_of(4 << 10),
        _ => len.next_multiple_of(1 << ((len - 1).ilog2() - 2)),
    }
}

/// The size from which an allocation has its own pages instead of a place in a slab.
pub(super) const LARGE: usize = (14 << 10) + 1;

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
    fn sizes_match_jemalloc_size_classes() {
        // The expected values come from the table of size classes in jemalloc(3).
        let table = [
            (0, 0),
            (1, 16),
            (16, 16),
            (17, 32),
            (64, 64),
            (65, 80),
            (94, 96),
            (97, 112),
            (129, 160),
        ];
        for (len, taken) in table.into_iter().chain([(5000, 5120), (600_000, 602_112)]) {
            assert_eq!(allocated(len), taken, "{len}");
        }
    }

    #[test]
    fn allocation_overhead_is_at_most_one_third() {
        for len in 65..1_000_000 {
            assert!(
                (len..=len + len / 3).contains(&allocated(len)),
                "{len}: {}",
                allocated(len)
            );
        }
    }

    #[test]
    fn table_capacity_matches_hashbrown() {
        // The standard library's `HashMap` is implemented with hashbrown.
        for len in 1..100_000 {
            let real = HashMap::<usize, usize>::with_capacity(len);
            assert_eq!(real.capacity(), capacity(buckets_for(len)), "{len}");
        }
    }
}
