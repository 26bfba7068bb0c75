//! The real memory cost of an allocation.
//!
//! Invariant: an estimate is never lower than the actual cost.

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
        LARGE_ALLOCATION_BYTES.. => len.next_multiple_of(4 << 10),
        _ => len.next_multiple_of(1 << ((len - 1).ilog2() - 2)),
    }
}

/// The size from which an allocation has its own pages instead of a place in a slab.
pub const LARGE_ALLOCATION_BYTES: usize = (14 << 10) + 1;

#[cfg(test)]
mod tests {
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
}
