//! Software prefetching. A write spends much of its time on cache misses, and most of them can
//! overlap.
//!
//! Source: Chen et al. 2004, "Improving Hash Join Performance through Prefetching".

const LINE_BYTES: usize = 64;

/// Starts to load `value` into the CPU's cache, without what it points to. It does not wait.
#[inline]
pub fn prefetch<T>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    // The value need not start at a line, so its last word can be in one more.
    let last = size_of::<T>().saturating_sub(align_of::<T>());
    for line in 0..last.div_ceil(LINE_BYTES) + 1 {
        branches::prefetch_read_data::<_, 0>(start.wrapping_add(last.min(line * LINE_BYTES)));
    }
}
