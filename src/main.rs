//! The `shoal` command.

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
mod allocator;
// The tests are built without jemalloc.
#[cfg(all(test, not(feature = "jemalloc")))]
#[path = "allocator/block_cache.rs"]
mod block_cache;
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[path = "allocator/heap.rs"]
mod heap;

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(all(feature = "jemalloc", target_os = "linux"))]
    return shoal::cli::main(Some(&heap::Jemalloc));
    #[cfg(not(all(feature = "jemalloc", target_os = "linux")))]
    shoal::cli::main(None)
}
