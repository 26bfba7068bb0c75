//! The global allocator for the shoal binary and its benchmarks. jemalloc keeps resident memory close to the
//! usage that the store reports, even with many threads and mixed value sizes.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc options; see "TUNING" in jemalloc(3).
///
/// All threads share two arenas. Freed memory is returned to the OS immediately, because nodes in 128 MiB
/// containers get OOM-killed if jemalloc retains it for even 10 ms. The tradeoff is more CPU time for large
/// values. The measured CPU times for a 1 MiB value are:
///
/// - Forwarded GET: 1.2 ms, compared with 0.6 ms if memory is retained.
/// - PUT: 3.2 ms, compared with 0.8 ms if memory is retained.
///
/// `cache_oblivious:false` saves one page for every value of 16 KiB or more. Without this option, a store of
/// 20 kB values reported 80 MiB but actually used 96 MiB.
#[expect(unsafe_code, reason = "jemalloc reads its options from this symbol, which nothing else defines")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 66] = b"dirty_decay_ms:0,muzzy_decay_ms:0,narenas:2,cache_oblivious:false\0";
