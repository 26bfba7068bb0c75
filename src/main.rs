//! The `shoal` command.

#[cfg(feature = "jemalloc")]
mod allocator;
// The tests are built without jemalloc.
#[cfg(all(test, not(feature = "jemalloc")))]
#[path = "allocator/block_cache.rs"]
mod block_cache;

use std::process::ExitCode;

fn main() -> ExitCode {
    shoal::cli::main()
}
