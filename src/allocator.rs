//! The global allocator for the shoal binary and its benchmarks. With jemalloc, resident memory stays close
//! to the store's own memory accounting, even with many threads and mixed value sizes.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc options; see "TUNING" in jemalloc(3).
///
/// All threads share two arenas. Freed memory is returned to the OS immediately. With a delay of even 10 ms,
/// nodes in 128 MiB containers get OOM-killed. The tradeoff is more CPU time for large values, as measured
/// with a 1 MiB value:
///
/// - Forwarded GET: 1.2 ms, compared with 0.6 ms if memory is retained.
/// - PUT: 3.2 ms, compared with 0.8 ms if memory is retained.
///
/// `cache_oblivious:false` saves one page for every value of 16 KiB or more. Without this option, a store of
/// 20 kB values reported 80 MiB but actually used 96 MiB.
#[expect(unsafe_code, reason = "jemalloc reads its options from this symbol, which nothing else defines")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 66] = b"dirty_decay_ms:0,muzzy_decay_ms:0,narenas:2,cache_oblivious:false\0";
