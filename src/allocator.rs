//! The global allocator for the shoal binary and its benchmarks. With jemalloc, resident memory
//! stays close to the store's own memory accounting, even with many threads and mixed value sizes.

#[path = "allocator/block_cache.rs"]
mod block_cache;

#[global_allocator]
static ALLOCATOR: block_cache::BlockCache<tikv_jemallocator::Jemalloc> =
    block_cache::BlockCache::new(tikv_jemallocator::Jemalloc);

/// jemalloc options; see "TUNING" in jemalloc(3).
///
/// - `dirty_decay_ms:0,muzzy_decay_ms:0`: return freed memory to the OS immediately. Even a 10 ms
///   delay gets nodes in 128 MiB containers OOM-killed. The cost is a page fault for every page of
///   a large value, which [`block_cache`] avoids for a bounded amount of memory.
/// - `narenas:1`: all threads share one arena. With more, a thread could not reuse the memory of
///   entries that another thread has written, and defragmentation would move entries to new slabs
///   instead of filling old ones.
/// - `cache_oblivious:false`: save one page for every value of 16 KiB or more. Without this option,
///   80 MiB of 20 kB values used 96 MiB of memory.
/// - `tcache_nslots_small_min:64`: let each thread cache 64 freed blocks of each small size,
///   instead of as few as 20. Concurrent batches overflow smaller caches, and then every emptied
///   slab costs a system call.
/// - `lg_tcache_nslots_mul:3,tcache_nslots_small_max:512`: likewise, let it cache eight slabs
///   instead of two. A pipeline has hundreds of records in flight.
/// - `tcache_gc_incr_bytes:8388608`: trim those caches after 8 MiB of allocations instead of 64
///   KiB, which is less than one round of pipelines.
#[expect(
    unsafe_code,
    reason = "jemalloc reads its options from this symbol, which nothing else defines"
)]
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 173] =
    b"dirty_decay_ms:0,muzzy_decay_ms:0,narenas:1,cache_oblivious:false,tcache_nslots_small_min:64,\
      lg_tcache_nslots_mul:3,tcache_nslots_small_max:512,tcache_gc_incr_bytes:8388608\0";
