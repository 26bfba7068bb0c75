//! The data of this node: its store, the clock of its versions, and what it knows of recent writes.
//!
//! `Local` does not know which nodes own a key, and copies nothing. A digest of eight bytes tells whether two nodes hold the same
//! records in a slot. Invariant: a record enters the store under the version that its coordinator stamped.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::message::Refusal;
use super::request::flush::Holds;
use super::{Operation, Outcome};
use crate::model::edit::{Change, Edit};
use crate::model::{
    Basis, Clock, Condition, Current, Decision, Entry, Evicted, Expiry, Key, Lookup, NodeId, Put, Recent,
    Record, Slot, SlotSet, Store, StoreConfig, StoreError, Tombstone, UnixMs, UptimeMs, Version, is_planted,
    splitmix,
};
use crate::runtime::{Held, Memory, SHORT_BYTES, busy};
use crate::telemetry::Metrics;

/// How many records have their keys and versions listed at a time.
const RECORDS_AT_ONCE: usize = 50_000;

/// How often an edit is applied anew because another write came between. Then its coordinator asks again.
const EDIT_TRIES: usize = 8;
/// The memory for the values of edits under way, unless one value may be longer.
const EDITED_BYTES_LEAST: usize = 4 << 20;

/// Keys, each with the version that is held.
pub(crate) type Heads = Vec<(Key, Version)>;

/// What an operation did to the store.
#[derive(Debug, PartialEq)]
pub(crate) struct Applied {
    pub(crate) outcome: Outcome,
    /// The record that it stored.
    pub(crate) record: Option<Record>,
    /// The version that the key had before.
    pub(crate) on: Option<Version>,
}

/// The part of a node that owns its store.
pub(crate) struct Local {
    pub(crate) store: Store,
    /// Stamps the versions of the writes that this node coordinates.
    pub(crate) versions: Clock,
    /// The writes that this node did or copied lately.
    pub(crate) recent: Recent,
    /// The flushes that are about to come.
    pub(crate) holds: Holds,
    /// Bounds the long values that edits have made and not yet copied: a few bytes of a request can make megabytes.
    edited: Memory,
    metrics: Arc<Metrics>,
}

// Times are this node's uptime in milliseconds, unless their names say otherwise.
impl Local {
    pub(crate) fn new(node_id: &NodeId, config: StoreConfig, metrics: Arc<Metrics>) -> Local {
        let (store, versions) = (Store::new(config), Clock::new(node_id));
        let edited =
            Memory::new(store.value_bytes_max().max(EDITED_BYTES_LEAST) + SHORT_BYTES, metrics.clone());
        Local { store, versions, recent: Recent::default(), holds: Holds::default(), edited, metrics }
    }

    /// The time of the latest version that this node knows.
    pub(crate) fn latest(&self) -> u64 {
        self.versions.latest()
    }

    /// Learns the time of another node's versions, so that this node's next ones are later.
    pub(crate) fn observe(&self, time: u64, wall: UnixMs) {
        if !self.versions.observe(time, wall) {
            self.metrics.clamped_versions.inc();
        }
    }

    /// Reads a key for a client.
    pub(crate) fn lookup(&self, key: &Key, now: UptimeMs) -> Outcome {
        self.count(self.find(key, now))
    }

    /// Reads a key, and counts neither a hit nor a miss.
    pub(crate) fn find(&self, key: &Key, now: UptimeMs) -> Outcome {
        match self.store.get(key, now) {
            Lookup::Hit(entry) => Outcome::Hit(entry),
            Lookup::Expired => {
                self.metrics.expirations.inc();
                Outcome::Gone
            }
            Lookup::Deleted(_) => Outcome::Gone,
            Lookup::Evicted(version) => Outcome::Miss(Some(version)),
            Lookup::Miss => Outcome::Miss(None),
        }
    }

    /// Counts what a read found as a hit or a miss.
    pub(crate) fn count(&self, found: Outcome) -> Outcome {
        let counter = if found.entry().is_some() { &self.metrics.hits } else { &self.metrics.misses };
        counter.inc();
        found
    }

    /// Whether this node holds this version of the key, or a newer one.
    pub(crate) fn holds_since(&self, key: &Key, version: Version, now: UptimeMs) -> bool {
        self.store.peek(key, now).is_some_and(|held| held.version() >= version)
    }

    /// Does an operation. The condition of a write is judged and its record stored under one lock.
    ///
    /// # Errors
    /// [`Refusal::PreconditionFailed`], [`Refusal::TooLarge`], [`Refusal::Unfit`], [`Refusal::Overtaken`], and [`Refusal::NotSynced`]
    /// while a flush holds the key. Nothing has changed then.
    pub(crate) fn apply(
        &self,
        operation: &Operation,
        version: Version,
        now: UptimeMs,
    ) -> Result<Applied, Refusal> {
        let (key, condition) = (operation.key(), operation.condition());
        let record = match operation {
            Operation::Get(key) => {
                return Ok(Applied { outcome: self.lookup(key, now), record: None, on: None });
            }
            Operation::Edit(key, edit) => return self.edit(key, edit, version, now),
            Operation::Put(_, new, _) => Record::Entry(Entry {
                value: new.value.clone(),
                content_type: new.content_type.clone(),
                version,
                expiry: new.ttl.map(|ttl| Expiry::of_write(ttl, now)),
            }),
            Operation::Delete(..) => Record::Tombstone(Tombstone::of_delete(version, now)),
        };
        let judge = |current: Option<Current>| {
            check(condition, current.filter(|current| current.live).map(|current| current.version))
        };
        let before = self.write(key, record.clone(), operation.is_conditional(), now, judge)?;
        let outcome = match operation {
            Operation::Delete(..) => {
                Outcome::Deleted { found: before.is_some_and(|one| one.live), degraded: false }
            }
            _ => Outcome::Stored { version, degraded: false },
        };
        Ok(Applied { outcome, record: Some(record), on: before.map(|before| before.version) })
    }

    /// The memory for the value that an operation may make. None if other edits have taken it.
    #[inline]
    pub(crate) fn hold_for(&self, operation: &Operation, now: impl FnOnce() -> UptimeMs) -> Option<Held> {
        let Operation::Edit(key, edit) = operation else { return Some(Held::default()) };
        let old =
            if let Some(Record::Entry(entry)) = self.store.peek(key, now()) { entry.value.len() } else { 0 };
        let offset = if let Change::SetRange(offset, _) = edit.change { offset } else { 0 };
        // The bytes that the edit brings count as a part of its request.
        self.edited.try_hold(offset.max(old as u64).min(self.store.value_bytes_max() as u64) as usize)
    }

    /// Applies an edit outside the store's lock, because its value may be long, and once more if another write has come between.
    ///
    /// The record gets a version above the one that is held, so no edit is ever overtaken: on a counter that changes within every
    /// round trip, the coordinator could never stamp one that is new enough.
    fn edit(&self, key: &Key, edit: &Edit, id: Version, now: UptimeMs) -> Result<Applied, Refusal> {
        for _ in 0..EDIT_TRIES {
            let held = self.store.peek(key, now);
            let on = held.as_ref().map(Record::version);
            let entry = if let Some(Record::Entry(entry)) = held { Some(entry) } else { None };
            check(&edit.condition, entry.as_ref().map(|entry| entry.version))?;
            let applied = edit.apply(entry, id.above(on), self.store.value_bytes_max(), now);
            let (edited, record) = applied.map_err(Refusal::Unfit)?;
            let judge = |current: Option<Current>| match current.map(|current| current.version) {
                current if current == on => Ok(()),
                current => Err(Refusal::Overtaken(current.unwrap_or(id))),
            };
            match record.clone().map(|record| self.write(key, record, true, now, judge)).transpose() {
                Err(Refusal::Overtaken(_)) => {}
                written => {
                    return written.map(|_| Applied {
                        outcome: Outcome::Edited(Box::new(edited)),
                        record,
                        on,
                    });
                }
            }
        }
        Err(Refusal::NotSynced)
    }

    /// Stores the record of a new write if `judge` agrees with what is there. Returns what was there.
    fn write(
        &self,
        key: &Key,
        record: Record,
        is_conditional: bool,
        now: UptimeMs,
        judge: impl FnOnce(Option<Current>) -> Result<(), Refusal>,
    ) -> Result<Option<Current>, Refusal> {
        let version = record.version();
        let decide = |current: Option<Current>| {
            if is_conditional && self.holds.cover(key, now) && !is_planted("flush-without-hold") {
                return Err(Refusal::NotSynced);
            }
            judge(current)?;
            // A write that is stored is noted under the store's lock: a task that finds it there finds the note, too.
            let on = current.map(|current| current.version);
            if on < Some(version) {
                self.recent.note(
                    version,
                    if is_conditional { Basis::decided_on(on) } else { Basis::Anything },
                    now,
                );
            }
            Ok(())
        };
        match self
            .store
            .put_if(key, record, now, decide)
            .map_err(|error| Refusal::TooLarge(error.to_string()))??
        {
            Put::Stale { held } => Err(Refusal::Overtaken(held)),
            Put::Stored { evicted, replaced, older } => {
                self.count_evicted(evicted);
                Ok(older.map(|version| Current { version, live: replaced }))
            }
        }
    }

    /// Keeps a record that another node sent, with the basis of its write if that is a new one. Returns a version that speaks against
    /// the write: one that its condition was decided without, or else a newer one, which stays.
    pub(crate) fn keep(
        &self,
        key: &Key,
        record: Record,
        basis: Option<Basis>,
        now: UptimeMs,
    ) -> Option<Version> {
        let version = record.version();
        if let Some(basis) = basis {
            self.recent.note(version, basis, now);
        }
        let is_missed = |other: &Version| {
            basis.is_some_and(|basis| basis != Basis::Anything && Some(*other) > basis.version())
        };
        let note_missed = |missed: &Version| {
            self.recent.note_unseen(key, *missed);
            self.recent.note_decision(version, Decision::Unsure);
        };
        match self.store.put_if_newer(key, record, now) {
            Ok(Put::Stored { evicted, replaced, older }) => {
                self.count_evicted(evicted);
                // A tombstone agrees with a primary that had no record but a flush: each owner forgets tombstones by its own budget.
                let was_empty = || basis.and_then(Basis::version) <= self.store.flushed_at(key);
                older.filter(is_missed).filter(|_| replaced || !was_empty()).inspect(note_missed)
            }
            // The store no longer shows what came before the write: it holds a newer one, or this one from a try whose reply was lost.
            Ok(Put::Stale { held }) => {
                let missed = self.recent.unseen(key).filter(is_missed).map(|missed| missed.min(version));
                missed.or((held > version).then_some(held))
            }
            Err(StoreError::TooLarge { .. }) => {
                // This node's store is smaller than the sender's. Nothing older counts any more.
                self.store.note_evicted(key, version, now);
                None
            }
        }
    }

    /// Frees expired records, at most `records_max` of them, and forgets the flushes whose time is over.
    pub(crate) fn sweep(&self, now: UptimeMs, records_max: usize) {
        self.store.flush(&[], now);
        let swept = self.store.sweep(now, records_max);
        self.metrics.expirations.inc_by(swept.entries as u64);
    }

    /// Divides slots into parts whose keys and versions take little memory.
    pub(crate) fn parts(&self, slots: &SlotSet) -> Vec<SlotSet> {
        self.store.parts(slots, RECORDS_AT_ONCE)
    }

    /// The keys and versions that this node holds in these slots.
    pub(crate) fn heads(&self, slots: &SlotSet, now: UptimeMs) -> Heads {
        busy(|| self.store.versions(slots, now))
    }

    /// The keys with the longest values, with the length of each value.
    pub(crate) fn largest(&self, count: usize, now: UptimeMs) -> Vec<(Key, usize)> {
        busy(|| self.store.largest(count, now))
    }

    /// The digest of each of these slots, except empty slots. It takes no list of the records: there may be millions.
    pub(crate) fn digests(&self, slots: &SlotSet, now: UptimeMs) -> Vec<(Slot, u64)> {
        // Each node of a new cluster compares with each other one after each join, and `busy` hands a thread over each time.
        if self.store.len() + self.store.tombstones() == 0 {
            return Vec::new();
        }
        let (mut held, mut sums) = (SlotSet::empty(), vec![0_u64; Slot::COUNT.into()]);
        let mut add = |slot: Slot, key: &[u8], version: Version| {
            held.insert(slot);
            // A sum does not depend on the order of the records.
            sums[slot.index()] = sums[slot.index()].wrapping_add(splitmix::hash(version.hash64(), key));
        };
        busy(|| self.store.visit(slots, now, &mut add));
        held.iter().map(|slot| (slot, sums[slot.index()])).collect()
    }

    /// The slots whose digests at this node differ from `theirs`.
    pub(crate) fn differing(&self, theirs: &[(Slot, u64)], now: UptimeMs) -> Vec<Slot> {
        let asked: SlotSet = theirs.iter().map(|(slot, _)| *slot).collect();
        let ours: BTreeMap<Slot, u64> = self.digests(&asked, now).into_iter().collect();
        let differs = |(slot, digest): &&(Slot, u64)| ours.get(slot).copied().unwrap_or_default() != *digest;
        theirs.iter().filter(differs).map(|(slot, _)| *slot).collect()
    }

    fn count_evicted(&self, evicted: Evicted) {
        self.metrics.evictions.inc_by(evicted.entries as u64);
        self.metrics.evicted_bytes.inc_by(evicted.bytes as u64);
    }
}

fn check(condition: &Condition, live: Option<Version>) -> Result<(), Refusal> {
    if condition.holds(live) {
        return Ok(());
    }
    let wanted = match condition {
        Condition::Absent => "the key must not exist".to_string(),
        Condition::Present => "the key must exist".to_string(),
        Condition::Always | Condition::Versions(_) => "the key must have the given version".to_string(),
    };
    let found =
        live.map_or("it does not exist".to_string(), |version| format!("its version is \"{version}\""));
    Err(Refusal::PreconditionFailed(format!("{wanted}; {found}")))
}

#[cfg(test)]
mod tests;
