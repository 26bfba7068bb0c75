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
/// - `tcache_ncached_max`: let each thread cache 64 to 512 freed blocks of each size up to 14 KiB,
///   instead of 20 to 200. A pipeline has hundreds of small records in flight. They overflow
///   smaller caches, and then every emptied slab costs a system call.
/// - `tcache_gc_incr_bytes:8388608`: trim those caches after 8 MiB of allocations instead of 64
///   KiB, which is less than one round of pipelines.
#[expect(
    unsafe_code,
    reason = "jemalloc reads its options from this symbol, which nothing else defines"
)]
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 149] = b"dirty_decay_ms:0,muzzy_decay_ms:0,narenas:1,cache_oblivious:false,\
      tcache_ncached_max:1-448:512|449-896:256|897-14336:64,tcache_gc_incr_bytes:8388608\0";
