//! The node's local data: its store, its version clock, and its history of recent writes.
//!
//! `Local` is independent of ownership and replication.
//!
//! Invariant: a record is stored under the version that its coordinator assigned. The only exception is a
//! read-modify-write, which may get a higher version; see `Local::rmw`.

use std::sync::Arc;

use tokio::sync::Notify;

use super::message::{Item, Origin, Refusal};
use super::replicas::full::FullReplicas;
use super::replicas::replicate::IN_FLIGHT_MS;
use super::request::barrier::FlushBarriers;
use super::{Operation, Outcome};
use crate::node::recent::{BaseVersion, Decision, Recent};
use crate::runtime::{MemoryBudget, MemoryPermit, SMALL_VALUE_BYTES, block_in_place};
use crate::store::{Current, Evicted, Lookup, Put, Source, Store, StoreConfig, Summary};
use crate::telemetry::Metrics;
use crate::types::rmw::{Change, Rmw};
use crate::types::{
    Cause, Clock, Condition, Entry, Expiry, Key, Moment, NodeId, Record, Slot, SlotSet, Tombstone, UnixMs,
    UptimeMs, Version, is_injected,
};

/// The number of records per chunk when listing keys and versions.
pub(crate) const RECORDS_PER_CHUNK: usize = 16_384;

/// The maximum number of local attempts for a read-modify-write that races with other writes. If all attempts
/// fail, the coordinator retries the operation.
const RMW_ATTEMPTS_MAX: usize = 8;
/// The minimum memory budget for the results of in-flight read-modify-writes. The budget is raised if
/// necessary to fit a value of the maximum size.
const RMW_BYTES_MIN: usize = 4 << 20;

/// The effect of an operation on the store.
#[derive(Debug, PartialEq)]
pub(crate) struct Applied {
    pub(crate) outcome: Outcome,
    /// The record that was stored, if any.
    pub(crate) record: Option<Record>,
    /// The version that the key had before the operation.
    pub(crate) base_version: Option<Version>,
    /// Whether the key was missing or had been evicted before the operation. In that case, this node cannot
    /// tell whether the key existed on another owner.
    pub(crate) was_unknown: bool,
}

/// The result of applying a record from another node to the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Received {
    /// The version of a conflicting write, if any. In order of precedence, that is:
    /// - A write that the primary missed when it checked the received record's condition.
    /// - A newer write that is already in the store.
    pub(crate) conflict: Option<Version>,
    /// Whether storing the record added a key that was missing or had been evicted.
    pub(crate) is_new_key: bool,
    /// Whether the record replaced a value.
    pub(crate) replaced_value: bool,
    /// Whether the record was rejected because it may be stale. This happens if the store may have already
    /// discarded a newer version of the key.
    pub(crate) is_doubtful: bool,
    /// Whether the record was rejected because the store is out of memory.
    pub(crate) is_dropped: bool,
}

/// The node's store and the state needed to write to it.
pub(crate) struct Local {
    pub(crate) store: Store,
    /// Assigns versions to the writes that this node coordinates.
    pub(crate) versions: Clock,
    /// The writes that this node recently applied, including replicated writes.
    pub(crate) recent: Recent,
    /// The key prefixes that are being flushed. Conditional writes to matching keys are blocked.
    pub(crate) flush_barriers: FlushBarriers,
    /// The slots for which another owner has run out of memory.
    pub(crate) full_replicas: FullReplicas,
    /// Wakes the task that reports recently read keys to their other owners. Without these reports, the other
    /// owners would evict the keys as unused.
    pub(crate) reads_queued: Notify,
    /// Limits the memory used by large read-modify-write results that have not been replicated yet. The limit
    /// is needed because a request of a few bytes can produce a value of several megabytes.
    rmw_memory: MemoryBudget,
    metrics: Arc<Metrics>,
}

impl Local {
    pub(crate) fn new(node_id: &NodeId, config: StoreConfig, metrics: Arc<Metrics>) -> Local {
        let (store, versions) = (Store::new(config), Clock::new(node_id));
        let rmw_memory = MemoryBudget::new(
            store.value_bytes_max().max(RMW_BYTES_MIN) + SMALL_VALUE_BYTES,
            metrics.clone(),
        );
        Local {
            store,
            versions,
            recent: Recent::default(),
            flush_barriers: FlushBarriers::default(),
            full_replicas: FullReplicas::default(),
            reads_queued: Notify::new(),
            rmw_memory,
            metrics,
        }
    }

    /// The highest version timestamp that this node has assigned or seen.
    pub(crate) fn latest(&self) -> u64 {
        self.versions.latest()
    }

    /// Advances the version clock past a timestamp from another node, so that future local versions are
    /// greater.
    pub(crate) fn observe(&self, time: u64, wall: UnixMs) {
        if !self.versions.observe(time, wall) {
            self.metrics.clamped_versions.inc();
        }
    }

    /// Reads a key for a client and counts the hit or miss.
    pub(crate) fn lookup(&self, key: &Key, now: UptimeMs) -> Outcome {
        self.count(self.find(key, now))
    }

    /// Reads a key without counting a hit or miss.
    pub(crate) fn find(&self, key: &Key, now: UptimeMs) -> Outcome {
        match self.store.get(key, now) {
            Lookup::Hit(entry) => Outcome::Hit(entry),
            Lookup::Expired => {
                self.metrics.expirations.inc();
                Outcome::Gone
            }
            Lookup::Absent => Outcome::Gone,
            Lookup::Miss(evicted) => Outcome::Miss(evicted),
        }
    }

    /// Counts the outcome of a read as a hit or a miss.
    pub(crate) fn count(&self, found: Outcome) -> Outcome {
        let counter = if found.entry().is_some() { &self.metrics.hits } else { &self.metrics.misses };
        counter.inc();
        found
    }

    /// Returns `true` if the stored version of `key` is at least `version`.
    pub(crate) fn has_version_or_newer(&self, key: &Key, version: Version, now: UptimeMs) -> bool {
        self.store.peek(key, now).is_some_and(|held| held.version() >= version)
    }

    /// Applies an operation to the store. For a conditional write, the check and the update are atomic.
    /// `assigned_at` is when the coordinator assigned `version`.
    ///
    /// # Errors
    /// Returns [`Refusal::NotSynced`] for a conditional write to a key that is being flushed. Can also return
    /// [`Refusal::PreconditionFailed`], [`Refusal::TooLarge`], [`Refusal::OutOfMemory`],
    /// [`Refusal::InvalidValue`], [`Refusal::Superseded`] or [`Refusal::Outdated`]. The store is unchanged in
    /// all cases.
    pub(crate) fn apply(
        &self,
        operation: &Operation,
        version: Version,
        assigned_at: UptimeMs,
        now: UptimeMs,
    ) -> Result<Applied, Refusal> {
        // A request can be delayed in transit or retried. Meanwhile, a client may have deleted the key and the
        // store may have dropped the tombstone. The write's old version must not bring the key back.
        let is_delayed = is_late(assigned_at, now) && !is_injected("late-write-is-fresh");
        let delayed_since = is_delayed.then(|| assigned_at.into());
        let (key, condition) = (operation.key(), operation.condition());
        let record = match operation {
            Operation::Get(key) => {
                let outcome = self.lookup(key, now);
                return Ok(Applied { outcome, record: None, base_version: None, was_unknown: false });
            }
            Operation::Rmw(key, rmw) => return self.rmw(key, rmw, version, delayed_since, now),
            Operation::Put(_, new, _) => Record::Entry(Entry {
                value: new.value.clone(),
                content_type: new.content_type.clone(),
                version,
                expiry: new.ttl.map(|ttl| Expiry::from_ttl(ttl, now)),
            }),
            Operation::Delete(..) => Record::Tombstone(Tombstone::for_delete(version)),
        };
        let evaluate = |current: Option<Current>| {
            check_condition(
                condition,
                current.filter(|current| current.is_live()).map(|current| current.version),
            )
        };
        let before = self.write(key, &record, operation.is_conditional(), delayed_since, now, evaluate)?;
        let outcome = match operation {
            Operation::Delete(..) => {
                Outcome::Deleted { found: before.is_some_and(Current::is_live), degraded: false }
            }
            _ => Outcome::Stored { version, degraded: false },
        };
        let was_unknown = is_unknown(before);
        Ok(Applied {
            outcome,
            record: Some(record),
            base_version: before.map(|before| before.version),
            was_unknown,
        })
    }

    /// Reserves memory for the result of a read-modify-write. Returns `None` if `rmw_memory` has too little
    /// left.
    #[inline]
    pub(crate) fn reserve_rmw_memory(
        &self,
        operation: &Operation,
        now: impl FnOnce() -> UptimeMs,
    ) -> Option<MemoryPermit> {
        let Operation::Rmw(key, rmw) = operation else { return Some(MemoryPermit::default()) };
        let old =
            if let Some(Record::Entry(entry)) = self.store.peek(key, now()) { entry.value.len() } else { 0 };
        let offset = if let Change::SetRange(offset, _) = rmw.change { offset } else { 0 };
        // The result can be as large as the old value, or as the `SETRANGE` offset, because `SETRANGE` pads
        // the value with zeros. Any bytes that the request itself carries are already accounted for.
        self.rmw_memory.try_reserve(offset.max(old as u64).min(self.store.value_bytes_max() as u64) as usize)
    }

    /// Applies a read-modify-write with optimistic concurrency control. The new value may be large, so it is
    /// computed outside the store's lock, and recomputed if the key changed in the meantime.
    ///
    /// The new record normally gets version `id`. If the stored version is already `id` or higher, the record
    /// gets a version just above the stored one. Without this adjustment, an increment of a hot counter could
    /// keep losing to newer writes.
    fn rmw(
        &self,
        key: &Key,
        rmw: &Rmw,
        id: Version,
        delayed_since: Option<Moment>,
        now: UptimeMs,
    ) -> Result<Applied, Refusal> {
        for _ in 0..RMW_ATTEMPTS_MAX {
            let held = self.store.peek(key, now);
            let base_version = held.as_ref().map(Record::version);
            let entry = if let Some(Record::Entry(entry)) = held { Some(entry) } else { None };
            check_condition(&rmw.condition, entry.as_ref().map(|entry| entry.version))?;
            let applied = rmw.apply(entry, id.above(base_version), self.store.value_bytes_max(), now);
            let (result, record) = applied.map_err(Refusal::InvalidValue)?;
            let evaluate = |current: Option<Current>| match current.map(|current| current.version) {
                current if current == base_version => Ok(()),
                current => Err(Refusal::Superseded(current.unwrap_or(id))),
            };
            match record
                .as_ref()
                .map(|record| self.write(key, record, true, delayed_since, now, evaluate))
                .transpose()
            {
                Err(Refusal::Superseded(_)) => {}
                written => {
                    return written.map(|_| Applied {
                        outcome: Outcome::Rmw(Box::new(result)),
                        record,
                        base_version,
                        was_unknown: false,
                    });
                }
            }
        }
        Err(Refusal::NotSynced)
    }

    /// Stores `record` if `evaluate` returns `Ok` for the key's current state. Returns the key's state before
    /// the write.
    fn write(
        &self,
        key: &Key,
        record: &Record,
        is_conditional: bool,
        delayed_since: Option<Moment>,
        now: UptimeMs,
        evaluate: impl FnOnce(Option<Current>) -> Result<(), Refusal>,
    ) -> Result<Option<Current>, Refusal> {
        let version = record.version();
        let validate = |current: Option<Current>| {
            if is_conditional && self.flush_barriers.blocks(key, now) && !is_injected("flush-without-hold") {
                return Err(Refusal::NotSynced);
            }
            evaluate(current)?;
            // Add the write to `recent` while holding the store's lock, so that any task that reads the new
            // record also finds it in `recent`.
            let base_version = current.map(|current| current.version);
            if base_version < Some(version) {
                self.recent.record_write(
                    version,
                    if is_conditional {
                        BaseVersion::evaluated_against(base_version)
                    } else {
                        BaseVersion::Unconditional
                    },
                    now,
                );
            }
            Ok(())
        };
        let source =
            Source::Client { is_replica_full: self.full_replicas.contains(key.slot()), delayed_since };
        match self.store.put_if(key, record, source, now, validate).map_err(Refusal::from)?? {
            Put::Stale { held } => Err(Refusal::Superseded(held)),
            Put::Stored { evicted, replaced } => {
                self.count_evicted(evicted);
                Ok(replaced)
            }
            Put::Doubtful => Err(Refusal::Outdated(Version::new(self.latest(), u32::MAX))),
            Put::TooOld | Put::Dropped => Err(Refusal::OutOfMemory),
        }
    }

    /// Stores a record received from another node, unless the store has a newer one.
    pub(crate) fn receive(&self, item: &Item, now: UptimeMs) -> Received {
        let Item { key, record, base, origin } = item;
        let (version, base) = (record.version(), *base);
        if let Some(base) = base {
            self.recent.record_write(version, base, now);
        }
        let is_unseen = |other: &Version| {
            base.is_some_and(|base| base != BaseVersion::Unconditional && Some(*other) > base.version())
        };
        let record_unseen = |unseen: &Version| {
            self.recent.record_unseen(key, *unseen);
            self.recent.record_decision(version, Decision::Indeterminate);
        };
        let source = source_of(*origin, record, now);
        let mut received = Received::default();
        match self.store.put_if_newer(key, record, source, now) {
            Ok(Put::Stored { evicted, replaced }) => {
                self.count_evicted(evicted);
                received.is_new_key = is_unknown(replaced);
                received.replaced_value = replaced.is_some_and(Current::is_live);
                // It is a conflict if a conditional write replaces a record that the primary never saw. There
                // is one exception: the replaced record is a tombstone, and the primary found the key absent
                // or flushed. Both nodes then agree that the key had no value.
                let was_empty = || base.and_then(BaseVersion::version) <= self.store.flushed_at(key);
                let older = replaced.map(|replaced| replaced.version).filter(is_unseen);
                received.conflict =
                    older.filter(|_| received.replaced_value || !was_empty()).inspect(record_unseen);
            }
            // The store already has this version or a newer one. There can still be a conflict with an
            // earlier write that the primary missed. That write has been overwritten in the store, so look
            // for it in `recent`.
            Ok(Put::Stale { held }) => {
                let unseen = self.recent.unseen(key).filter(is_unseen).map(|unseen| unseen.min(version));
                received.conflict = unseen.or((held > version).then_some(held));
            }
            // The store rejected the tombstone of a delayed delete. The delete still counts as applied,
            // because this node has no record of the key. The store also treats the tombstone as evicted, so
            // it will reject older copies of the key that arrive later.
            Ok(Put::Doubtful) if matches!((origin, record), (Origin::Write(_), Record::Tombstone(_))) => {}
            Ok(Put::Doubtful) => received.is_doubtful = true,
            Ok(Put::TooOld) => {}
            Ok(Put::Dropped) => {
                received.is_dropped = true;
                // The store is out of memory. Do not count a copy that was sent because of a read. Otherwise,
                // the same entry would be counted repeatedly as clients keep reading it.
                self.metrics.dropped_entries.inc_by((!matches!(origin, Origin::Read { .. })).into());
            }
            // The record is too large for this node's store. Mark the key as evicted at this version, so that
            // this node stops serving the old value.
            Err(_) => self.store.remember(key, version, now),
        }
        received
    }

    /// Splits `slots` into chunks of about `RECORDS_PER_CHUNK` records. Listing keys one chunk at a time
    /// limits memory use.
    pub(crate) fn chunks(&self, slots: &SlotSet) -> Vec<SlotSet> {
        self.store.parts(slots, RECORDS_PER_CHUNK)
    }

    /// Lists the records that this node holds in `slots`, most recently used first.
    pub(crate) fn summaries(&self, slots: &SlotSet, now: UptimeMs) -> Vec<Summary> {
        block_in_place(|| self.store.summaries(slots, now))
    }

    /// Returns the keys with the largest values, each with its value size in bytes.
    pub(crate) fn largest(&self, count: usize, now: UptimeMs) -> Vec<(Key, usize)> {
        block_in_place(|| self.store.largest(count, now))
    }

    /// Returns the digest of each non-empty slot in `slots`. Nodes compare digests to check whether they hold
    /// the same records.
    pub(crate) fn digests(&self, slots: &SlotSet) -> Vec<(Slot, u64)> {
        let held = self.store.slot_states(slots).into_iter().filter(|(_, state)| state.records > 0);
        held.map(|(slot, state)| (slot, state.digest)).collect()
    }

    /// Returns the slots whose local digest differs from the one in `theirs`.
    pub(crate) fn differing(&self, theirs: &[(Slot, u64)]) -> Vec<Slot> {
        let ours = self.store.slot_states(&theirs.iter().map(|(slot, _)| *slot).collect());
        let digest =
            |slot| ours.binary_search_by_key(slot, |(slot, _)| *slot).map(|index| ours[index].1.digest);
        theirs.iter().filter(|(slot, theirs)| digest(slot) != Ok(*theirs)).map(|(slot, _)| *slot).collect()
    }

    fn count_evicted(&self, evicted: Evicted) {
        self.metrics.evictions.inc_by(evicted.entries as u64);
        self.metrics.evicted_bytes.inc_by(evicted.bytes as u64);
    }
}

/// Converts the `Origin` of a record from another node into a `Source`, which tells the store how to treat
/// the record.
fn source_of(origin: Origin, record: &Record, now: UptimeMs) -> Source {
    // The sender derives `current_at` from an uptime that this node reported earlier. If this node has
    // restarted since then, `current_at` can be in the future, so clamp it to `now`.
    let clamped = |current_at: Moment| current_at.min(now.into());
    match origin {
        // A replicated write can arrive late, for example if its sender was paused. By then, the key may have
        // been deleted and its tombstone purged. `Source::InUse` makes the store check for this, so that the
        // write does not resurrect the key.
        Origin::Write(at) if is_late(at, now) => match record {
            Record::Entry(_) => Source::InUse { current_at: at.into() },
            Record::Tombstone(_) => Source::Transfer { used_at: now.into(), current_at: at.into() },
        },
        Origin::Write(_) => Source::Replica,
        Origin::Read { current_at } => Source::InUse { current_at: clamped(current_at) },
        Origin::Sync { current_at, idle_ms } => {
            Source::Transfer { used_at: Moment::from(now) - idle_ms, current_at: clamped(current_at) }
        }
    }
}

/// Returns whether the key is missing or has been evicted. Such a key may still exist on other nodes.
fn is_unknown(current: Option<Current>) -> bool {
    current.is_none_or(|current| current.cause == Some(Cause::Evicted))
}

fn check_condition(condition: &Condition, live: Option<Version>) -> Result<(), Refusal> {
    if condition.holds(live) {
        return Ok(());
    }
    let expected = match condition {
        Condition::Absent => "the key must not exist".to_string(),
        Condition::Present => "the key must exist".to_string(),
        Condition::Always | Condition::Versions(_) => "the key must have the given version".to_string(),
    };
    let found =
        live.map_or("it does not exist".to_string(), |version| format!("its version is \"{version}\""));
    Err(Refusal::PreconditionFailed(format!("{expected}; {found}")))
}

/// Returns whether a write is late: it has been in flight for longer than `IN_FLIGHT_MS`.
///
/// The store checks a late write for staleness, but only if the key has no record. Late deletes need this
/// check too, because a stale tombstone is a record and would disable the check for the next write.
fn is_late(sent_at: UptimeMs, now: UptimeMs) -> bool {
    now.since(sent_at) > IN_FLIGHT_MS
}

#[cfg(test)]
mod tests;
