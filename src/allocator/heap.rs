//! Gives the store access to jemalloc; see "MALLCTL NAMESPACE" in jemalloc(3).

#![expect(unsafe_code, reason = "`mallctl` is a C function")]

use std::ffi::CStr;
use std::ptr::null_mut;

use shoal::runtime::block_in_place;
use shoal::store::Heap;
use tikv_jemalloc_sys::mallctl;

/// Each size class has one partly used slab, however compact the heap is. Together, they have about
/// this many pages.
const PARTIAL_SLAB_PAGES: usize = 128;
/// Moving more than this takes tens of milliseconds, which the other tasks of the worker must not
/// wait for.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// The heap of the global allocator.
pub(crate) struct Jemalloc;

impl Heap for Jemalloc {
    /// Asks the kernel, because jemalloc does not know which pages were written; see
    /// proc_pid_statm(5).
    fn resident_bytes(&self) -> Option<usize> {
        let text = std::fs::read_to_string("/proc/self/statm").ok()?;
        let [resident, files] =
            [1, 2].map(|index| text.split(' ').nth(index)?.parse::<usize>().ok());
        Some(resident?.saturating_sub(files?) * rustix::param::page_size())
    }

    fn fragmented_bytes(&self) -> usize {
        // The statistics are a snapshot, which this refreshes.
        write(c"epoch", 1_u64);
        read(c"stats.active")
            .saturating_sub(read(c"stats.allocated") + PARTIAL_SLAB_PAGES * read(c"arenas.page"))
    }

    fn pack(&self, bytes: usize, work: &mut dyn FnMut()) {
        write(c"thread.tcache.enabled", false);
        if bytes > INLINE_BYTES_MAX {
            block_in_place(work);
        } else {
            work();
        }
        write(c"thread.tcache.enabled", true);
    }
}

fn read(name: &CStr) -> usize {
    let (mut value, mut bytes) = (0_usize, size_of::<usize>());
    // SAFETY: jemalloc writes at most `bytes` bytes to `value`.
    let status = unsafe {
        mallctl(
            name.as_ptr(),
            (&raw mut value).cast(),
            &raw mut bytes,
            null_mut(),
            0,
        )
    };
    assert_eq!(status, 0, "jemalloc should report {name:?}");
    value
}

fn write<T: Into<u64>>(name: &CStr, mut value: T) {
    // SAFETY: jemalloc checks the size of `value`, and none of the settings in this module is a
    // pointer.
    let status = unsafe {
        mallctl(
            name.as_ptr(),
            null_mut(),
            null_mut(),
            (&raw mut value).cast(),
            size_of::<T>(),
        )
    };
    assert_eq!(status, 0, "jemalloc should accept {name:?}");
}
