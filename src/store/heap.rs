//! The store's interface to the global allocator, which only the binary can choose.

/// What the store needs from the global allocator.
pub trait Heap: Sync {
    /// Returns the memory of the process that the kernel cannot reclaim, or `None` if it is
    /// unknown.
    fn resident_bytes(&self) -> Option<usize>;

    /// Returns the unused bytes in the process's slabs that moving allocations could recover.
    fn fragmented_bytes(&self) -> usize;

    /// Calls `work`. Meanwhile, each allocation of this thread takes a free place in the oldest
    /// slab that has one, instead of the place that was freed last. `work` moves up to `bytes`
    /// bytes.
    fn pack(&self, bytes: usize, work: &mut dyn FnMut());
}
