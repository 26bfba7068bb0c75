//! The `shoal` command.

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
mod allocator;
// The tests are built without jemalloc.
#[cfg(all(test, not(feature = "jemalloc")))]
#[path = "allocator/block_cache.rs"]
mod block_cache;

use std::process::ExitCode;

fn main() -> ExitCode {
    shoal::cli::main()
}
