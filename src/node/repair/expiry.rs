//! Background expiry: frees the memory of expired and flushed records. Reads never return such records, even
//! before they are freed. Also applies a change of the store's memory budget.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};

use crate::node::Node;
use crate::store::Sweep;
use crate::types::{Clock, Moment, UptimeMs, Version, is_injected};

/// How often expired records are freed.
const PERIOD: Duration = Duration::from_millis(250);
/// The number of records to visit or free in one batch. A batch takes about a millisecond.
const STEP_RECORDS: usize = 2048;
/// The minimum number of entries that each tick checks for expiry. This uses about 0.2% of one CPU.
const SPARSE_VISITS_PER_TICK: usize = 8192;
/// How long a healthy cluster keeps the tombstone of an expired entry, in milliseconds since the key's last
/// use.
///
/// This must be longer than a lease. A replica is known to be up to date only as of its last lease renewal.
/// Dropping a more recent tombstone tells the replica that it may have missed a write, so the replica
/// needlessly checks the slot for stale entries (see `low_water`).
const EXPIRED_KEPT_MS: u64 = 2000;
/// How long the cluster must stay in sync before the tombstones of expired entries are freed, in
/// milliseconds.
const SETTLE_MS: u64 = 2000;
/// The safety margin for errors in a measured clock offset, in milliseconds.
const OFFSET_ERROR_MS: u64 = 2000;

/// If a batch frees fewer flushed entries than this, the expiry task slows down to save CPU.
const FEW_ENTRIES: usize = 100;

pub(crate) async fn run(node: Node) {
    let (store, mut ticks) = (&node.local.store, interval(PERIOD));
    let mut unsettled_at = UptimeMs::default();
    loop {
        ticks.tick().await;
        node.metrics.expirations.inc_by(store.tick(node.clock.uptime_ms()) as u64);
        node.local.count_evicted(store.take_buffer_evictions());
        node.metrics.defragmented_bytes.inc_by(store.take_defragmented_bytes() as u64);
        if store.has_reads() {
            node.local.reads_queued.notify_one();
        }
        repeat(|| {
            store.resize(node.clock.uptime_ms()).map(|evicted| node.local.count_evicted(evicted)).and(Some(1))
        })
        .await;
        let sweep = |sweep, visits_max| store.sweep(sweep, visits_max, node.clock.uptime_ms());
        repeat(|| (!sweep(Sweep::Dense, STEP_RECORDS)).then_some(1)).await;
        sweep(Sweep::All, SPARSE_VISITS_PER_TICK);
        let now = node.clock.uptime_ms();
        if !is_settled(&node) {
            unsettled_at = now;
        }
        // Wait for `SETTLE_MS` before freeing tombstones. Just after a partition heals, the cluster looks in
        // sync, but writes from the other side have yet to arrive. Without the tombstones, this node could
        // not tell which of those writes are stale, and would have to reject valid ones too.
        let settle_ms = if is_injected("forget-at-heal") { 1 } else { SETTLE_MS };
        if now >= unsettled_at + settle_ms && (is_clock_shared(&node) || is_injected("forget-ahead")) {
            let before = Moment::from(now) - EXPIRED_KEPT_MS;
            repeat(|| (!store.forget_expired(before, node.local.latest(), STEP_RECORDS)).then_some(1)).await;
        }
        // Freeing flushed entries scans the whole store, even for a small flush. To keep frequent small
        // flushes cheap, lower the CPU limit from 50% to 10% after a step that frees few entries (see
        // `repeat`).
        repeat(|| store.free_flushed().map(|freed| if freed < FEW_ENTRIES { 9 } else { 1 })).await;
    }
}

/// Runs `step` until it returns `None`, for at most half a [`PERIOD`].
///
/// To limit CPU use, this function sleeps between steps. If `step` returns `Some(n)`, the sleep is `n` times
/// as long as the step took. For example, 1 uses 50% of one CPU, and 9 uses 10%.
async fn repeat(mut step: impl FnMut() -> Option<u32>) {
    let (started, mut owed) = (Instant::now(), Duration::ZERO);
    loop {
        let step_started = Instant::now();
        let Some(factor) = step() else { return };
        owed += step_started.elapsed() * factor;
        // Accumulate at least 2 ms before sleeping. Timers have a resolution of 1 ms, so a shorter sleep
        // would last much longer than requested.
        if owed >= Duration::from_millis(2) {
            sleep(std::mem::take(&mut owed)).await;
        }
        if started.elapsed() >= PERIOD / 2 {
            return;
        }
    }
}

/// Returns `true` if all members appear up to date: none is dead, excluded from the ring or missing writes.
/// No member should then hold an old value of an expired key, so the key's tombstone can be freed.
///
/// This check is only an optimization. `low_water` still detects and discards any stale records that appear
/// later.
fn is_settled(node: &Node) -> bool {
    let is_death_reported =
        node.health.is_death_reported.swap(false, Ordering::Relaxed) && !is_injected("forget-after-restart");
    !is_death_reported
        && node.ownership.is_in_sync()
        && node.ownership.placement().out_of_sync_slots() == 0
        && node.health.excluded().is_empty()
        && !node.members().has_dead()
}

/// Returns `false` if this node's hybrid logical clock is too far ahead of any member's wall clock.
/// Tombstones must then be kept.
///
/// A member whose clock lags that far does not advance it to match this node's versions. So the member can
/// give a new write a lower version than the key's tombstone. The tombstone lets this node detect the problem
/// and have the write retried with a higher version.
fn is_clock_shared(node: &Node) -> bool {
    let members = node.members();
    let offsets = members.peers().filter_map(|member| node.clock_offset_ms(&member.node_id));
    let slowest = node.clock.wall() - offsets.fold(0, i64::min).unsigned_abs();
    Version::new(node.local.latest(), 0).unix_ms() + OFFSET_ERROR_MS <= slowest + Clock::AHEAD_MS_MAX
}
