//! Reuses large freed blocks, so that a large value is not copied into fresh pages at each step.
//!
//! jemalloc can limit how long it keeps freed pages, but not how many. This cache has a fixed size,
//! so it fits in a node's memory bound.
//!
//! Invariant: every block in the cache is unused, and was allocated by the inner allocator with its
//! `Layout`.

#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The sizes of the blocks that are cached. Smaller ones share their pages.
const BLOCK_BYTES: RangeInclusive<usize> = (14 << 10) + 1..=2 << 20;
/// The limit on the total size of the cached blocks.
const CACHE_BYTES_MAX: usize = 4 << 20;
const BLOCKS_MAX: usize = CACHE_BYTES_MAX / *BLOCK_BYTES.start();

/// An allocator that keeps the most recently freed large blocks of `A`.
pub(crate) struct BlockCache<A> {
    inner: A,
    blocks: Mutex<Blocks>,
}

struct Blocks {
    /// The first `count` elements are the cached blocks, oldest first.
    list: [(*mut u8, Layout); BLOCKS_MAX],
    count: usize,
    bytes: usize,
}

// SAFETY: the cache owns its blocks, and a global allocator's blocks are not tied to a thread.
unsafe impl Send for Blocks {}

impl Blocks {
    fn remove(&mut self, index: usize) -> (*mut u8, Layout) {
        let block = self.list[index];
        self.list.copy_within(index + 1..self.count, index);
        self.count -= 1;
        self.bytes -= block.1.size();
        block
    }
}

impl<A> BlockCache<A> {
    pub(crate) const fn new(inner: A) -> BlockCache<A> {
        let list = [(std::ptr::null_mut(), Layout::new::<u8>()); BLOCKS_MAX];
        BlockCache {
            inner,
            blocks: Mutex::new(Blocks {
                list,
                count: 0,
                bytes: 0,
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Blocks> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Rounds a layout up to its size class, or returns `None` if such blocks are not cached. Like
/// jemalloc, this has four classes for each power of two, so the rounding wastes no further memory.
#[inline]
fn size_class(layout: Layout) -> Option<Layout> {
    let bytes = Some(layout.size()).filter(|bytes| BLOCK_BYTES.contains(bytes))?;
    Layout::from_size_align(
        bytes.next_multiple_of(bytes.next_power_of_two() / 8),
        layout.align(),
    )
    .ok()
}

// SAFETY: every method passes the inner allocator the size class of a cached layout, and any other
// layout unchanged. A block is therefore freed with the layout that it was allocated with, which is
// at least as large as the caller's. A cached block is handed out once, and only for the same
// layout.
unsafe impl<A: GlobalAlloc> GlobalAlloc for BlockCache<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = size_class(layout);
        if let Some(class) = class {
            let mut blocks = self.lock();
            if let Some(index) = blocks.list[..blocks.count]
                .iter()
                .rposition(|(_, other)| *other == class)
            {
                return blocks.remove(index).0;
            }
        }
        // SAFETY: the caller guarantees that the size is not zero.
        unsafe { self.inner.alloc(class.unwrap_or(layout)) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is not zero.
        unsafe {
            self.inner
                .alloc_zeroed(size_class(layout).unwrap_or(layout))
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller guarantees that the block was allocated with this layout.
        let Some(class) = size_class(layout) else {
            return unsafe { self.inner.dealloc(block, layout) };
        };
        loop {
            let mut blocks = self.lock();
            if blocks.bytes + class.size() <= CACHE_BYTES_MAX {
                let index = blocks.count;
                blocks.list[index] = (block, class);
                (blocks.count, blocks.bytes) = (index + 1, blocks.bytes + class.size());
                return;
            }
            let (oldest, layout) = blocks.remove(0);
            // Freeing takes a system call, which other threads should not wait for.
            drop(blocks);
            // SAFETY: see the module's invariant.
            unsafe { self.inner.dealloc(oldest, layout) };
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, old: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `bytes` is a valid size for this alignment, and not
        // zero, and that the block was allocated with `old`. A new block does not overlap it.
        unsafe {
            let new = Layout::from_size_align_unchecked(bytes, old.align());
            match (size_class(old), size_class(new)) {
                (old_class, None) => self.inner.realloc(block, old_class.unwrap_or(old), bytes),
                (old_class, new_class) if old_class == new_class => block,
                _ => {
                    let moved = self.alloc(new);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, old.size().min(bytes));
                        self.dealloc(block, old);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;
    use std::collections::BTreeMap;

    use super::*;

    /// Checks that each block is freed with its layout.
    #[derive(Default)]
    struct Checked(Mutex<BTreeMap<usize, Layout>>);

    // SAFETY: all calls go to `System` unchanged.
    unsafe impl GlobalAlloc for Checked {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            let block = unsafe { System.alloc(layout) };
            self.0.lock().unwrap().insert(block.addr(), layout);
            block
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            assert_eq!(self.0.lock().unwrap().remove(&block.addr()), Some(layout));
            unsafe { System.dealloc(block, layout) };
        }
    }

    #[test]
    fn blocks_are_reused_within_the_limit_and_keep_their_contents() {
        let (cache, layout) = (BlockCache::new(Checked::default()), |bytes| {
            Layout::array::<u8>(bytes).unwrap()
        });
        let sizes = [
            1,
            14 << 10,
            (14 << 10) + 1,
            40 << 10,
            100_000,
            100_010,
            2 << 20,
            (2 << 20) + 1,
        ];

        // SAFETY: each block is used within its size, and freed once.
        unsafe {
            for (old, new) in sizes
                .into_iter()
                .flat_map(|old| sizes.map(|new| (old, new)))
            {
                let block = cache.alloc(layout(old));
                block.write_bytes(7, old);
                let block = cache.realloc(block, layout(old), new);
                assert!(cache.inner.0.lock().unwrap()[&block.addr()].size() >= new);
                assert_eq!(block.add(old.min(new) - 1).read(), 7);
                cache.dealloc(block, layout(new));
            }

            let blocks: Vec<_> = (0..200).map(|_| cache.alloc(layout(33_000))).collect();
            for block in &blocks {
                cache.dealloc(*block, layout(33_000));
            }
            let held: usize = cache
                .inner
                .0
                .lock()
                .unwrap()
                .values()
                .map(Layout::size)
                .sum();
            assert!(
                (CACHE_BYTES_MAX / 2..=CACHE_BYTES_MAX).contains(&held),
                "{held}"
            );
            assert_eq!(cache.alloc(layout(40_000)), blocks[199]);
        }
    }
}
