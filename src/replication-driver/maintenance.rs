//! The periodic work of the shards: ticks, expiration, freeing flushed entries and large
//! collections, and changes of the memory budget and of the eviction policy.
//!
//! Invariant: no read depends on this work, because expired and flushed entries are hidden until
//! they are freed.

use std::sync::Arc;
use std::time::Duration;

use shoal_link::Lane;
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_store::{Statistics, Sweep};
use tokio::time::{Instant, sleep, sleep_until};

use crate::context::Context;
use crate::payload::DataMessage;
use crate::shard::Shards;

const PERIOD: Duration = Duration::from_millis(HEARTBEAT_MS);
/// The number of entries to visit in one step, which takes about a millisecond.
const STEP_VISITS: usize = 2048;
/// The minimum number of entries that each tick checks for expiry. This uses about 0.2% of one CPU.
const SPARSE_VISITS_PER_TICK: usize = 8192;
/// After a step that frees fewer flushed entries than this, the task slows down to save CPU.
const FEW_ENTRIES: usize = 100;

pub(crate) async fn run(shards: Arc<Shards>) {
    let Context {
        store,
        clock,
        journal,
        ..
    } = &*shards.context;
    let mut next_shard = 0;
    let mut buffer_bytes = 0;

    loop {
        let next_tick = Instant::now() + PERIOD * shards.context.multiplier.lock().periods();
        store.tick(clock.uptime_ms());

        let old_bytes = std::mem::replace(&mut buffer_bytes, journal.tick(clock.uptime_ms()));
        for mut shard in shards.iter() {
            shard.tick();
            buffer_bytes += shard.lock_bytes();
        }
        store.resize_buffer(old_bytes, buffer_bytes, clock.uptime_ms());

        maintain_transactions(&shards);
        shards.memory.measure();

        repeat(next_tick, || store.refile().then_some(1)).await;
        repeat(next_tick, || store.resize(clock.uptime_ms()).then_some(1)).await;
        repeat(next_tick, || {
            sweep(&shards, &mut next_shard, Sweep::Dense, STEP_VISITS).then_some(1)
        })
        .await;
        sweep(&shards, &mut next_shard, Sweep::All, SPARSE_VISITS_PER_TICK);

        repeat(next_tick, || store.free_garbage().then_some(1)).await;

        // Even a small flush makes this visit the whole store.
        repeat(next_tick, || {
            store
                .free_flushed()
                .map(|freed| if freed < FEW_ENTRIES { 9 } else { 1 })
        })
        .await;

        record_statistics(&shards.context);
        sleep_until(next_tick).await;
    }
}

/// Acts on what the ticks have found, and announces this node's bulk transactions.
fn maintain_transactions(shards: &Shards) {
    let Context {
        config,
        open,
        outbox,
        polls,
        orphans,
        has_orphans,
        ..
    } = &*shards.context;

    let coordinators = std::mem::take(&mut *polls.lock());
    for coordinator in coordinators {
        if coordinator == config.me {
            shards.renew(&open.answer(config.me));
        } else {
            outbox.send(coordinator, Lane::Requests, &DataMessage::Poll);
        }
    }

    if !orphans.lock().is_empty() {
        has_orphans.notify_one();
    }
    if open.has_bulk() {
        shards.note_bulk_transaction();
        outbox.broadcast(Lane::Requests, &DataMessage::BulkTransaction);
    }
}

/// Deletes expired entries in one shard after the other. Returns `true` if it has stopped at
/// `visits_max`.
pub(crate) fn sweep(
    shards: &Shards,
    next_shard: &mut usize,
    sweep: Sweep,
    visits_max: usize,
) -> bool {
    let count = shards.context.store.shards();
    let mut visited = 0;
    for _ in 0..count {
        *next_shard = (*next_shard + 1) % count;
        while let Some(visits) = { shards.lock(*next_shard).sweep(sweep) } {
            visited += visits;
            if visited >= visits_max {
                return true;
            }
        }
    }
    false
}

/// Runs `step` until it returns `None`, for at most half of the time until `end`. After `Some(n)`,
/// it sleeps `n` times as long as the step took.
async fn repeat(end: Instant, mut step: impl FnMut() -> Option<u32>) {
    let mut started = Instant::now();
    let end = started + end.saturating_duration_since(started) / 2;
    let mut owed = Duration::ZERO;
    while let Some(factor) = step() {
        owed += started.elapsed() * factor;
        // Timers have a resolution of 1 ms, so a shorter sleep would last much longer than
        // requested.
        if owed >= Duration::from_millis(2) {
            sleep(std::mem::take(&mut owed).min(PERIOD / 2)).await;
        }
        started = Instant::now();
        if started >= end {
            return;
        }
    }
}

pub(crate) fn record_statistics(Context { store, metrics, .. }: &Context) {
    let Statistics {
        evicted,
        expirations,
        defragmented_bytes,
    } = store.take_statistics();
    metrics.expirations.inc_by(expirations as u64);
    metrics.defragmented_bytes.inc_by(defragmented_bytes as u64);
    if evicted.entries > 0 {
        metrics.evictions.inc_by(evicted.entries as u64);
        metrics.evicted_bytes.inc_by(evicted.bytes as u64);
        metrics.evicted_age.set(evicted.idle_ms as f64 / 1000.0);
    }
}
