//! The node's local data: its store, its version clock, and its history of recent writes.
//!
//! `Local` is independent of ownership and replication.
//!
//! Invariant: a record is stored under the version that its coordinator assigned. The only exception is a
//! record that a program writes, which may get a higher version.

use std::convert::Infallible;
use std::sync::Arc;

use smallvec::SmallVec;
use tokio::sync::Notify;

use super::commit::confirm::Unconfirmed;
use super::message::{Item, Origin, Refusal};
use super::replicas::full::FullReplicas;
use super::replicas::replicate::IN_FLIGHT_MS;
use super::request::barrier::FlushBarriers;
use super::{Operation, Outcome};
use crate::commands::Write;
use crate::node::recent::{BaseVersion, Decision, Recent};
use crate::runtime::{Account, AccountRules, MemoryBudget, Overdraft, SMALL_VALUE_BYTES, block_in_place};
use crate::store::{Change, Current, Evicted, Lookup, Put, Source, Store, StoreConfig, StoreError, Summary};
use crate::telemetry::{Limit, Metrics};
use crate::types::{
    Cause, Clock, Entry, Key, Moment, NodeId, Record, Slot, SlotSet, Tombstone, UnixMs, UptimeMs, Value,
    Version, is_injected,
};

/// The number of records per chunk when listing keys and versions.
pub(crate) const RECORDS_PER_CHUNK: usize = 16_384;

/// The minimum memory budget for the values of commits in flight. The budget is raised if necessary to fit a
/// value of the maximum size.
const COMMIT_BYTES_MIN: usize = 4 << 20;

/// The effect of an operation on the store.
#[derive(Debug, PartialEq)]
pub(crate) struct Applied {
    pub(crate) outcome: Outcome,
    /// The record that was stored, if any.
    pub(crate) record: Option<Record>,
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
    /// Limits the memory used by large values that programs have computed, until they are replicated.
    pub(crate) commit_memory: Account,
    pub(crate) unconfirmed: Unconfirmed,
    metrics: Arc<Metrics>,
}

impl Local {
    pub(crate) fn new(node_id: &NodeId, config: StoreConfig, metrics: Arc<Metrics>) -> Local {
        let (store, versions) = (Store::new(config), Clock::new(node_id));
        let bytes_max = store.value_bytes_max().max(COMMIT_BYTES_MIN) + SMALL_VALUE_BYTES;
        let rules = AccountRules {
            bytes_min: 0,
            bytes_max,
            overdraft: Some(Overdraft::default()),
            limit: Limit::BodyMemory,
        };
        // This is the budget's only account, so its own limit is the only one that should apply.
        let commit_memory = MemoryBudget::new(4 * bytes_max, metrics.clone()).account(rules);
        Local {
            store,
            versions,
            recent: Recent::default(),
            flush_barriers: FlushBarriers::default(),
            full_replicas: FullReplicas::default(),
            reads_queued: Notify::new(),
            commit_memory,
            unconfirmed: Unconfirmed::default(),
            metrics,
        }
    }

    /// The highest version timestamp that this node has assigned or seen.
    pub(crate) fn latest(&self) -> u64 {
        self.versions.latest()
    }

    /// An upper bound on the versions that this node has assigned or seen.
    pub(crate) fn latest_version(&self) -> Version {
        Version::new(self.latest(), u32::MAX)
    }

    /// Advances the version clock past a timestamp from another node, so that future local versions are
    /// greater.
    pub(crate) fn observe(&self, time: u64, wall: UnixMs) {
        if !self.versions.observe(time, wall) {
            self.metrics.clamped_versions.inc();
        }
    }

    /// Reads a key, and marks it as recently used.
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

    /// Returns `true` if the stored version of `key` is at least `version`.
    pub(crate) fn has_version_or_newer(&self, key: &Key, version: Version, now: UptimeMs) -> bool {
        self.store.peek(key, now).is_some_and(|held| held.version() >= version)
    }

    /// Applies a `Get`, `Put` or `Delete` to the store. A condition is checked atomically with the update.
    /// `assigned_at` is when the coordinator assigned `version`.
    ///
    /// # Errors
    /// Returns [`Refusal::NotSynced`] for a conditional write to a key that is being flushed. Can also return
    /// [`Refusal::PreconditionFailed`], [`Refusal::TooLarge`], [`Refusal::OutOfMemory`],
    /// [`Refusal::Superseded`] or [`Refusal::Outdated`]. The store is unchanged in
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
        let (key, record, condition) = match operation {
            Operation::Get(key) => {
                return Ok(Applied {
                    outcome: self.find(key, now).first_page(),
                    record: None,
                    was_unknown: false,
                });
            }
            Operation::Put(key, new, condition) => {
                (key, Record::Entry(new.clone().into_entry(version, now)), condition)
            }
            Operation::Delete(key, condition) => {
                (key, Record::Tombstone(Tombstone::for_delete(version)), condition)
            }
            Operation::Run(_) => {
                return Err(Refusal::Invalid("a program can run only at the primary".into()));
            }
        };
        let validate = |current: Option<Current>| {
            let live = current.filter(|current| current.is_live()).map(|current| current.version);
            condition.check(live).map_err(Refusal::PreconditionFailed)?;
            self.announce(key, version, current, operation.is_conditional(), now)
        };
        let source =
            Source::Client { is_replica_full: self.full_replicas.contains(key.slot()), delayed_since };
        let before = match self.store.put_if(key, &record, source, now, validate)?? {
            Put::Stored { evicted, replaced } => {
                self.count_evicted(evicted);
                replaced
            }
            Put::Stale { held } => return Err(Refusal::Superseded(held)),
            Put::Doubtful => return Err(Refusal::Outdated(self.latest_version())),
            Put::TooOld | Put::Dropped => return Err(Refusal::OutOfMemory),
        };
        let outcome = match operation {
            Operation::Delete(..) => {
                Outcome::Deleted { found: before.is_some_and(Current::is_live), degraded: false }
            }
            _ => Outcome::Stored { version, degraded: false },
        };
        Ok(Applied { outcome, record: Some(record), was_unknown: is_unknown(before) })
    }

    /// Stores the writes of a group atomically, if they and the keys in `reads` still have the versions that
    /// the group saw. If `is_hidden` is set, the records are [`Unconfirmed`] from then on.
    ///
    /// `is_same_ring` is called under the store's lock. The sync that follows a later ring change therefore finds
    /// the records.
    ///
    /// # Errors
    /// [`Refusal::Superseded`] if a key has changed, [`Refusal::NotSynced`] if one is being flushed or the ring
    /// has changed, [`Refusal::TooLarge`] or [`Refusal::OutOfMemory`]. The store is unchanged in all cases.
    pub(crate) fn commit(
        &self,
        writes: &[Write],
        reads: &[(Key, Option<Version>)],
        is_hidden: bool,
        is_same_ring: impl Fn() -> bool,
        now: UptimeMs,
    ) -> Result<(), Refusal> {
        let Some(slot) = writes.first().map(|write| write.key.slot()) else { return Ok(()) };
        let source =
            Source::Client { is_replica_full: self.full_replicas.contains(slot), delayed_since: None };
        let changes = writes.iter().map(|Write { key, record, delta, .. }| Change {
            key,
            record,
            source,
            is_unshared: delta.is_some(),
        });
        let validate = |current: &dyn Fn(&Key) -> Option<Current>| {
            if !is_same_ring() {
                return Err(Refusal::NotSynced);
            }
            let reads = reads.iter().map(|(key, version)| (key, *version));
            for (key, seen) in writes.iter().map(|write| (&write.key, write.base)).chain(reads) {
                if current(key).map(|current| current.version) != seen {
                    return Err(Refusal::Superseded(self.latest_version()));
                }
            }
            writes.iter().try_for_each(|write| self.check_not_flushing(&write.key, now))?;
            for Write { record, base, .. } in writes {
                self.recent.record_write(record.version(), BaseVersion::evaluated_against(*base), now);
            }
            Ok(())
        };
        if is_hidden {
            self.unconfirmed.set(slot, writes);
        }
        let stored = self.store.commit(&changes.collect::<SmallVec<[_; 1]>>(), now, validate);
        let stored = stored.unwrap_or_else(|error| Err(error.into()));
        if is_hidden && stored.is_err() {
            self.unconfirmed.clear(slot);
        }
        for put in stored? {
            if let Put::Stored { evicted, .. } = put {
                self.count_evicted(evicted);
            }
        }
        Ok(())
    }

    /// Adds a write to `recent`. Call this while holding the store's lock, so that any task that reads the new
    /// record also finds it in `recent`.
    fn announce(
        &self,
        key: &Key,
        version: Version,
        current: Option<Current>,
        is_conditional: bool,
        now: UptimeMs,
    ) -> Result<(), Refusal> {
        let (held, mut base) = (current.map(|current| current.version), BaseVersion::Unconditional);
        if is_conditional {
            self.check_not_flushing(key, now)?;
            base = BaseVersion::evaluated_against(held);
        }
        if held < Some(version) {
            self.recent.record_write(version, base, now);
        }
        Ok(())
    }

    fn check_not_flushing(&self, key: &Key, now: UptimeMs) -> Result<(), Refusal> {
        let is_blocked = self.flush_barriers.blocks(key, now) && !is_injected("flush-without-hold");
        if is_blocked { Err(Refusal::NotSynced) } else { Ok(()) }
    }

    /// Rebuilds the value of a record that arrived as a delta. Returns `false` if the store does not have the
    /// delta's base version.
    pub(crate) fn expand(&self, item: &mut Item, now: UptimeMs) -> bool {
        let (Some(delta), Record::Entry(entry)) = (&item.delta, &mut item.record) else { return true };
        let held =
            if let Some(Record::Entry(held)) = self.store.peek(&item.key, now) { Some(held) } else { None };
        let base = match (delta.base, held) {
            // An earlier attempt has stored it.
            (_, Some(held)) if held.version == entry.version => {
                entry.value = held.value;
                return true;
            }
            (None, _) => Value::default(),
            (Some(base), Some(Entry { version, value, .. })) if version == base => value,
            (Some(_), held) if is_injected("delta-without-base") => {
                held.map(|held| held.value).unwrap_or_default()
            }
            (Some(_), _) => return false,
        };
        delta.apply(entry.kind, base, self.store.value_bytes_max()).map(|value| entry.value = value).is_some()
    }

    /// Stores a record received from another node, unless the store has a newer one.
    pub(crate) fn receive(&self, item: &Item, now: UptimeMs) -> Received {
        let Change { key, record, source, is_unshared } = self.arrive(item, now);
        let put = match is_unshared {
            true => self.put_all(&[Change { key, record, source, is_unshared }], now).map(|all| all[0]),
            false => self.store.put_if_newer(key, record, source, now),
        };
        self.assess(item, put.ok(), now)
    }

    /// Like `receive`, but stores the records of one slot atomically.
    pub(crate) fn receive_all(&self, items: &[Item], now: UptimeMs) -> Vec<Received> {
        let changes: Vec<_> = items.iter().map(|item| self.arrive(item, now)).collect();
        let puts = self.put_all(&changes, now).unwrap_or_default();
        let assess = |(index, item)| match puts.get(index) {
            Some(Put::Doubtful) => Received { is_doubtful: true, ..Received::default() },
            put => self.assess(item, put.copied(), now),
        };
        items.iter().enumerate().map(assess).collect()
    }

    fn put_all(&self, changes: &[Change<'_>], now: UptimeMs) -> Result<Vec<Put>, StoreError> {
        let Ok(puts) = self.store.commit(changes, now, |_| Ok::<_, Infallible>(()))?;
        Ok(puts)
    }

    /// Adds a received record to `recent`, and returns the change to the store.
    fn arrive<'a>(&self, Item { key, record, base, origin, delta }: &'a Item, now: UptimeMs) -> Change<'a> {
        if let Some(base) = base {
            self.recent.record_write(record.version(), *base, now);
        }
        Change { key, record, source: source_of(*origin, record, now), is_unshared: delta.is_some() }
    }

    /// Interprets what the store did with a received record. `put` is `None` if the record was too large.
    fn assess(&self, item: &Item, put: Option<Put>, now: UptimeMs) -> Received {
        let Item { key, record, base, origin, .. } = item;
        let (version, base) = (record.version(), *base);
        let is_unseen = |other: &Version| {
            base.is_some_and(|base| base != BaseVersion::Unconditional && Some(*other) > base.version())
        };
        let record_unseen = |unseen: &Version| {
            self.recent.record_unseen(key, *unseen);
            self.recent.record_decision(version, Decision::Indeterminate);
        };
        let mut received = Received::default();
        match put {
            Some(Put::Stored { evicted, replaced }) => {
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
            Some(Put::Stale { held }) => {
                let unseen = self.recent.unseen(key).filter(is_unseen).map(|unseen| unseen.min(version));
                received.conflict = unseen.or((held > version).then_some(held));
            }
            // The store rejected the tombstone of a delayed delete. The delete still counts as applied,
            // because this node has no record of the key. The store also treats the tombstone as evicted, so
            // it will reject older copies of the key that arrive later.
            Some(Put::Doubtful) if matches!((origin, record), (Origin::Write(_), Record::Tombstone(_))) => {}
            Some(Put::Doubtful) => received.is_doubtful = true,
            Some(Put::TooOld) => {}
            Some(Put::Dropped) => {
                received.is_dropped = true;
                // The store is out of memory. Do not count a copy that was sent because of a read. Otherwise,
                // the same entry would be counted repeatedly as clients keep reading it.
                self.metrics.dropped_entries.inc_by((!matches!(origin, Origin::Read { .. })).into());
            }
            // The record is too large for this node's store. Mark the key as evicted at this version, so that
            // this node stops serving the old value.
            None => self.store.remember(key, version, now),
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

    pub(crate) fn count_evicted(&self, evicted: Evicted) {
        if evicted.entries > 0 {
            self.metrics.evictions.inc_by(evicted.entries as u64);
            self.metrics.evicted_bytes.inc_by(evicted.bytes as u64);
            self.metrics.evicted_age.set(evicted.idle_ms as f64 / 1000.0);
        }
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

/// Returns whether a write is late: it has been in flight for longer than `IN_FLIGHT_MS`.
///
/// The store checks a late write for staleness, but only if the key has no record. Late deletes need this
/// check too, because a stale tombstone is a record and would disable the check for the next write.
pub(crate) fn is_late(sent_at: UptimeMs, now: UptimeMs) -> bool {
    now.since(sent_at) > IN_FLIGHT_MS
}

#[cfg(test)]
mod tests;
