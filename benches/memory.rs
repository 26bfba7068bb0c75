//! Measures the memory usage of entries: `make bench NAME=memory`.
//!
//! Reports resident memory (RSS), minus the RSS of a process with an empty store. The program
//! re-executes itself so that each case runs in a fresh process. The last cases measure a real
//! node, filled over HTTP, instead of a standalone store.

#[cfg(feature = "jemalloc")]
#[path = "../src/allocator.rs"]
mod allocator;

use std::error::Error;
use std::process::Command;
use std::sync::Barrier;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use std::{env, fs};

use bytes::Bytes;
use serde_json::json;
use shoal_kit::cluster::Cluster;
use shoal_kit::node::memory_limit_mib;
use shoal_store::{ShardGuard, Store, StoreConfig};
use shoal_types::{Entry, Expiry, Key, UptimeMs, Version};

const MIB: usize = 1 << 20;
const BUDGET: usize = 128 * MIB;
/// Maximum ratio of resident memory to the store's memory budget.
const RATIO_MAX: f64 = 1.10;

type Outcome = Result<(), Box<dyn Error>>;

/// A benchmark case: its command-line name and the function that runs it.
type Case = (&'static str, fn() -> Outcome);

const CASES: [Case; 11] = [
    ("million", million),
    ("million-ttl", million_with_ttl),
    ("small", || bounded("16 B + 64 B", 4 * BUDGET, |_| 64)),
    ("mixed", || {
        bounded("1 B to 16 KiB", 4 * BUDGET, |random| {
            1 + random % (16 << 10)
        })
    }),
    ("skewed", || {
        bounded("1 B to 1 MiB, mostly small", 4 * BUDGET, |random| {
            ((random >> 32) % MIB) >> (random % 20)
        })
    }),
    ("large", || {
        bounded("64 KiB to 1 MiB", 8 * BUDGET, |random| {
            (64 << 10) + random % (MIB - (64 << 10))
        })
    }),
    ("threads", threads),
    ("node-small", || {
        fill_node(&start_node()?, "64 B", 4 * BUDGET, |_| 64)
    }),
    ("node-1000", || {
        fill_node(&start_node()?, "1000 B", 4 * BUDGET, |_| 1000)
    }),
    ("node-mixed", || {
        fill_node(&start_node()?, "1 B to 16 KiB", 4 * BUDGET, |random| {
            1 + random % (16 << 10)
        })
    }),
    ("node-churn", churn),
];

fn main() -> Outcome {
    let selected = env::args()
        .skip(1)
        .find(|argument| !argument.starts_with('-'));
    if let Some(run) = env::var("MEMORY_CASE").ok().and_then(|name| find(&name)) {
        return run();
    }
    shoal_kit::measurements::print_builds();

    let mut failed = Vec::new();
    for (name, _) in CASES
        .iter()
        .filter(|(name, _)| selected.as_deref().is_none_or(|selected| *name == selected))
    {
        if !Command::new(env::current_exe()?)
            .env("MEMORY_CASE", name)
            .status()?
            .success()
        {
            failed.push(*name);
        }
    }

    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("memory limit exceeded in: {failed:?}").into())
    }
}

fn find(name: &str) -> Option<fn() -> Outcome> {
    CASES
        .iter()
        .find(|(case, _)| *case == name)
        .map(|(_, run)| *run)
}

fn million() -> Outcome {
    million_entries("1 M entries of 16 B + 64 B", None)
}

fn million_with_ttl() -> Outcome {
    million_entries("the same, each with a TTL", Some(3_600_000))
}

fn million_entries(name: &str, ttl_ms: Option<u64>) -> Outcome {
    const ENTRIES: usize = 1_000_000;
    let store = Store::new(config(1024 * MIB));
    let empty = resident("self")?;

    let start = Instant::now();
    for number in 0..ENTRIES {
        let expiry = |ttl_ms| Expiry {
            at: UptimeMs(ttl_ms + number as u64 / 100),
            unix_time: None,
        };
        put(
            &store,
            &key(number)?,
            &Entry {
                expiry: ttl_ms.map(expiry),
                ..entry(number, 64)
            },
        );
    }

    let took = start.elapsed().as_nanos() as usize / ENTRIES;
    let per_entry = |bytes: usize| bytes as f64 / ENTRIES as f64;
    println!(
        "{name}: {:.1} B resident per entry (redis 7: 174, memcached: 150), {:.1} counted; {took} ns per put",
        per_entry(resident("self")? - empty),
        per_entry(store.bytes()),
    );

    let start = Instant::now();
    let hits = (0..ENTRIES)
        .filter(|number| hit(&store, number * 7919 % ENTRIES))
        .count();
    println!(
        "  {} ns per random get, {hits} hits",
        start.elapsed().as_nanos() as usize / ENTRIES
    );
    Ok(())
}

/// Fills a store with `total` bytes of values of varying sizes.
fn bounded(name: &str, total: usize, size: fn(usize) -> usize) -> Outcome {
    let store = Store::new(config(BUDGET));
    let empty = resident("self")?;
    fill(&store, 0, total, size)?;
    report(name, &store, empty, size)
}

/// Fills a node in phases that alternate between small and large values. The allocator groups pages
/// by allocation size, so a phase can reuse the previous one's pages only after defragmentation. A
/// standalone store has none.
fn churn() -> Outcome {
    const SIZES: [fn(usize) -> usize; 7] = [
        |random| 40 + random % 40,
        |random| 3000 + random % 4096,
        |random| 300 + random % 40,
        |random| 9000 + random % 4096,
        |random| 100 + random % 40,
        |random| 60_000 + random % 4096,
        |random| 700 + random % 40,
    ];
    let node = start_node()?;
    for size in SIZES {
        fill_node(&node, &format!("{} B in turn", size(0)), 2 * BUDGET, size)?;
    }
    Ok(())
}

/// Fills the store from four threads. The threads stay alive during the measurement, so that the
/// allocator's per-thread memory is included.
fn threads() -> Outcome {
    const THREADS: usize = 4;
    let store = Store::new(config(BUDGET));
    let empty = resident("self")?;
    let size: fn(usize) -> usize = |random| 1 + random % (16 << 10);
    let (filled, measured) = (Barrier::new(THREADS + 1), Barrier::new(THREADS + 1));

    let run = |thread: usize| {
        let done = fill(&store, thread << 32, BUDGET, size).map_err(|error| error.to_string());
        filled.wait();
        measured.wait();
        done
    };

    thread::scope(|scope| {
        let run = &run;
        let threads: Vec<_> = (1..=THREADS)
            .map(|thread| scope.spawn(move || run(thread)))
            .collect();
        filled.wait();
        let outcome = report("1 B to 16 KiB from four threads", &store, empty, size);
        measured.wait();
        for thread in threads {
            thread.join().map_err(|_| "a thread panicked")??;
        }
        outcome
    })
}

/// Starts a node that has a 128 MiB memory budget. Returns it with its resident bytes once it is
/// ready, because what it allocates at startup is not part of the budget.
fn start_node() -> Result<(Cluster, usize), Box<dyn Error>> {
    let cluster = Cluster::start_with(1, &["--max-memory", "128MiB"]);
    let empty = resident(&cluster[1].pid().to_string())?;
    Ok((cluster, empty))
}

/// Writes `total` bytes to a node. The writes are batched and sent over four connections.
fn fill_node(
    (cluster, empty): &(Cluster, usize),
    name: &str,
    total: usize,
    size: fn(usize) -> usize,
) -> Outcome {
    const CONNECTIONS: usize = 4;
    let node = &cluster[1];
    let process = node.pid().to_string();

    let put = |connection: usize| {
        // The seed depends on the size, so that each phase of `churn` writes new keys.
        let (mut filled, mut random) = (0, size(0) * CONNECTIONS + connection + 1);
        while filled < total / CONNECTIONS {
            let (mut operations, mut bytes) = (Vec::new(), 0);
            while operations.len() < 1000 && bytes < MIB {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                let value = "v".repeat(size(random >> 1));
                bytes += value.len() + 16;
                operations
                    .push(json!({"op": "put", "key": format!("{random:016x}"), "value": value}));
            }

            filled += bytes;
            node.post("/api/v1/batch", &json!({"operations": operations}))
                .expect(200);
        }
    };

    let put = &put;
    thread::scope(|scope| {
        for number in 0..CONNECTIONS {
            scope.spawn(move || put(number));
        }
    });

    let ratio = (resident(&process)? - empty) as f64 / BUDGET as f64;
    let verdict = if ratio <= RATIO_MAX { "" } else { " TOO MUCH" };
    let (peak, limit) = (peak_mib(&process)?, memory_limit_mib(&node.log().text()));
    let peak_verdict = if peak <= limit { "" } else { " TOO MUCH" };
    println!(
        "node filled with values of {name}: resident ÷ budget {ratio:.3}{verdict}; {} MiB empty, peak {peak} MiB, \
         limit {limit} MiB{peak_verdict}",
        empty / MIB
    );

    if verdict.is_empty() && peak_verdict.is_empty() {
        Ok(())
    } else {
        Err(name.into())
    }
}

/// Prints the ratio of resident memory to the budget twice: immediately, and after a few seconds of
/// light write load. The delay gives the allocator time to return freed memory to the OS.
fn report(name: &str, store: &Store, empty: usize, size: fn(usize) -> usize) -> Outcome {
    let ratio = || resident("self").map(|bytes| bytes.saturating_sub(empty) as f64 / BUDGET as f64);
    let initial = ratio()?;
    for pause in 1..=8 {
        sleep(Duration::from_millis(300));
        fill(store, (1 << 60) + (pause << 32), BUDGET / 256, size)?;
    }
    let settled = ratio()?;

    let verdict = if settled <= RATIO_MAX {
        ""
    } else {
        " TOO MUCH"
    };
    println!(
        "{name}: resident ÷ budget {initial:.3} immediately, {settled:.3} settled{verdict}; {:.3} counted, \
         {} entries in {} shards",
        store.bytes() as f64 / BUDGET as f64,
        store.len(),
        store.shards(),
    );

    if verdict.is_empty() {
        Ok(())
    } else {
        Err(name.into())
    }
}

fn fill(store: &Store, first: usize, total: usize, size: fn(usize) -> usize) -> Outcome {
    let (mut filled, mut random) = (0, first as u64 + 1);
    for number in first.. {
        if filled >= total {
            break;
        }
        // Generate reproducible sizes with xorshift64 (Marsaglia 2003).
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let bytes = size(random as usize >> 1);
        put(store, &key(number)?, &entry(number, bytes));
        filled += bytes + 16;
    }
    Ok(())
}

fn config(resident_bytes_max: usize) -> StoreConfig {
    StoreConfig::for_resident(resident_bytes_max, MIB, 0x5eed)
}

/// Returns a 16-byte key.
fn key(number: usize) -> Result<Key, Box<dyn Error>> {
    Ok(Key::parse(format!("{number:016x}"))?)
}

fn entry(number: usize, bytes: usize) -> Entry {
    Entry {
        value: Bytes::from(vec![b'v'; bytes]).into(),
        kind: shoal_types::Kind::String,
        content_type: None,
        version: Version::new(number as u64, 1),
        expiry: None,
    }
}

fn shard<'a>(store: &'a Store, key: &Key) -> ShardGuard<'a> {
    store.lock(store.shard_of(key.slot()))
}

fn put(store: &Store, key: &Key, entry: &Entry) {
    let now = UptimeMs(0);
    let mut shard = shard(store, key);
    shard.put(key, entry, false, now.into(), now);
    // The shard keeps the keys that it has evicted until they are taken.
    shard.take_dropped(&mut Vec::new());
}

fn hit(store: &Store, number: usize) -> bool {
    key(number).is_ok_and(|key| shard(store, &key).get(&key, UptimeMs(0)).is_some())
}

/// The peak resident memory of a process, in MiB.
fn peak_mib(process: &str) -> Result<usize, Box<dyn Error>> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .ok_or("status has no VmHWM line")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<usize>()? >> 10)
}

/// The resident memory of a process in bytes, from the second field of `/proc/PID/statm` (in 4 KiB
/// pages).
fn resident(process: &str) -> Result<usize, Box<dyn Error>> {
    let statm = fs::read_to_string(format!("/proc/{process}/statm"))?;
    let pages: usize = statm
        .split(' ')
        .nth(1)
        .ok_or("statm has no second field")?
        .parse()?;
    Ok(pages * 4096)
}
