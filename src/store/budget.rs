//! The memory that all shards share, and the choice of the shard that evicts.
//!
//! A shard that needs room evicts its own oldest entry if that is about as old as the oldest of the
//! store. Otherwise it exceeds the budget, and the writer evicts from the other shards once it has
//! released its lock. Many expired entries in any shard go first.
//!
//! Invariant: no thread holds the locks of two shards.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};

use shoal_types::{Moment, UptimeMs};

use super::buffers::Buffers;
use super::garbage::Garbage;
use super::reads::Reads;
use super::{EvictionPolicy, Store};

/// An entry may be evicted before one that is older by `1 / AGE_SHARE` of its age.
pub(super) const AGE_SHARE: u64 = 16;
/// The last use of a shard that has nothing to evict.
const NEVER: i64 = i64::MAX;

pub(super) struct Budget {
    /// It follows [`Store::bytes_max`] in [`Store::resize`].
    pub(super) bytes_max: AtomicUsize,
    /// A place in [`EvictionPolicy::ALL`].
    policy: AtomicUsize,
    pub(super) buffers: Buffers,
    pub(super) garbage: Garbage,
    pub(super) reads: Reads,
    /// Indexed by [`Usage`]. A shard adds its changes when it is unlocked.
    totals: [AtomicUsize; Usage::ALL.len()],
    /// For each shard, a lower bound on the last use of its evictable entries, as
    /// [`Moment::as_ms`].
    oldest: Box<[AtomicI64]>,
    /// For each shard, the uptime from which a sweep may be worthwhile.
    pub(super) sweep_at: Box<[AtomicU64]>,
    /// Whether a shard has left an eviction to another.
    pub(super) is_exceeded: AtomicBool,
}

/// A number of bytes that is added up over all shards.
#[derive(Clone, Copy)]
pub(super) enum Usage {
    Entries,
    /// The entries that cannot be evicted.
    Protected,
    /// See [`Shard::set_reserved`](super::Shard::set_reserved).
    Reserved,
}

impl Usage {
    pub(super) const ALL: [Usage; 3] = [Usage::Entries, Usage::Protected, Usage::Reserved];
}

impl Budget {
    pub(super) fn new(bytes_max: usize, policy: EvictionPolicy, shards: usize) -> Budget {
        Budget {
            bytes_max: bytes_max.into(),
            policy: (policy as usize).into(),
            buffers: Buffers::new(),
            garbage: Garbage::default(),
            reads: Reads::default(),
            totals: <_>::default(),
            oldest: (0..shards).map(|_| NEVER.into()).collect(),
            sweep_at: (0..shards).map(|_| UptimeMs::NEVER.0.into()).collect(),
            is_exceeded: false.into(),
        }
    }

    pub(super) fn policy(&self) -> EvictionPolicy {
        EvictionPolicy::ALL[self.policy.load(Relaxed)]
    }

    /// Returns whether the policy has changed.
    pub(super) fn set_policy(&self, policy: EvictionPolicy) -> bool {
        self.policy.swap(policy as usize, Relaxed) != policy as usize
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Relaxed)
    }

    /// Returns the size from which entries are evicted: the limit, or what the buffers leave.
    pub(super) fn entry_bytes_max(&self) -> usize {
        let remainder = self.buffers.remainder_of(self.bytes_max());
        remainder.min(self.limit_bytes())
    }

    pub(super) fn total(&self, usage: Usage) -> usize {
        self.totals[usage as usize].load(Relaxed)
    }

    /// Replaces one shard's part of a total.
    pub(super) fn update(&self, usage: Usage, old_bytes: usize, new_bytes: usize) {
        if new_bytes != old_bytes {
            self.totals[usage as usize].fetch_add(new_bytes.wrapping_sub(old_bytes), Relaxed);
        }
    }

    /// Notes a new evictable entry, and when to sweep its list. The caller must have locked the
    /// shard.
    pub(super) fn note_use(&self, shard: usize, used_at: Moment, sweep_at: UptimeMs) {
        if sweep_at.0 < self.sweep_at[shard].load(Relaxed) {
            self.sweep_at[shard].store(sweep_at.0, Relaxed);
        }
        if used_at.as_ms() < self.oldest[shard].load(Relaxed) {
            self.set_oldest(shard, Some(used_at));
        }
    }

    /// Notes the last use of the entry that a shard would evict next. The caller must have locked
    /// the shard.
    pub(super) fn set_oldest(&self, shard: usize, used_at: Option<Moment>) {
        self.oldest[shard].store(used_at.map_or(NEVER, Moment::as_ms), Relaxed);
    }

    /// Returns the earliest last use in the store, or a lower bound, and its shard.
    pub(super) fn oldest(&self) -> Option<(Moment, usize)> {
        let (ms, shard) = self
            .oldest
            .iter()
            .map(|ms| ms.load(Relaxed))
            .zip(0..)
            .min_by_key(|(ms, _)| *ms)?;
        (ms != NEVER).then(|| (Moment::from_ms(ms), shard))
    }

    /// Returns the shard that should free memory next.
    pub(super) fn next_shard(&self, now: UptimeMs) -> Option<usize> {
        self.due_for_sweep(now).or_else(|| Some(self.oldest()?.1))
    }

    fn due_for_sweep(&self, now: UptimeMs) -> Option<usize> {
        self.sweep_at
            .iter()
            .position(|ms| ms.load(Relaxed) <= now.0)
    }

    /// Returns whether an entry is among the next that the store should evict.
    pub(super) fn is_next(&self, used_at: Moment, now: UptimeMs) -> bool {
        self.due_for_sweep(now).is_none()
            && self
                .oldest()
                .is_none_or(|(oldest, _)| used_at - oldest.age_ms(now) / AGE_SHARE <= oldest)
    }
}

impl Store {
    /// Does the evictions and the defragmentation that recent writes have left undone. Calls
    /// `evicted` with each shard that may have [dropped](super::Shard::take_dropped) entries. The
    /// caller must not hold a shard's lock.
    #[inline]
    pub fn finish_writes(&self, now: UptimeMs, evicted: impl Fn(usize)) {
        if self.budget.is_exceeded.load(Relaxed) {
            self.trim(now, &evicted);
        }
        self.displace_garbage();
        self.defragment();
    }

    /// Evicts the entries that do not fit in the budget beside the [`Buffers`].
    pub(super) fn trim(&self, now: UptimeMs, evicted: &dyn Fn(usize)) {
        self.budget.is_exceeded.store(false, Relaxed);
        while self.bytes() > self.budget.entry_bytes_max()
            && let Some(shard) = self.budget.next_shard(now)
        {
            self.lock(shard).trim(now);
            evicted(shard);
        }
        self.displace_garbage();
    }
}
