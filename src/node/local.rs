//! The data of this node: its store, the clock of its versions, and what it knows of recent writes.
//!
//! `Local` does not know which nodes own a key, and copies nothing. A digest of eight bytes tells whether two nodes hold the same
//! records in a slot. Invariant: a record enters the store under the version that its coordinator stamped.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::message::Refusal;
use super::{Operation, Outcome};
use crate::model::{
    Basis, Clock, Condition, Current, Decision, Evicted, Key, Lookup, NodeId, Put, Recent, Record, Slot,
    SlotSet, Store, StoreConfig, StoreError, UnixMs, UptimeMs, Version, splitmix,
};
use crate::runtime::busy;
use crate::telemetry::Metrics;

/// How many records have their keys and versions listed at a time.
const RECORDS_AT_ONCE: usize = 50_000;

/// Keys, each with the version that is held.
pub(crate) type Heads = Vec<(Key, Version)>;

/// The part of a node that owns its store.
pub(crate) struct Local {
    pub(crate) store: Store,
    /// Stamps the versions of the writes that this node coordinates.
    pub(crate) versions: Clock,
    /// The writes that this node did or copied lately.
    pub(crate) recent: Recent,
    metrics: Arc<Metrics>,
}

// Times are this node's uptime in milliseconds, unless their names say otherwise.
impl Local {
    pub(crate) fn new(node_id: &NodeId, config: StoreConfig, metrics: Arc<Metrics>) -> Local {
        Local { store: Store::new(config), versions: Clock::new(node_id), recent: Recent::default(), metrics }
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
        let outcome = match self.store.get(key, now) {
            Lookup::Hit(entry) => {
                self.metrics.hits.inc();
                return Outcome::Hit(entry);
            }
            Lookup::Expired => {
                self.metrics.expirations.inc();
                Outcome::Gone
            }
            Lookup::Deleted(_) => Outcome::Gone,
            Lookup::Evicted(version) => Outcome::Miss(Some(version)),
            Lookup::Miss => Outcome::Miss(None),
        };
        self.metrics.misses.inc();
        outcome
    }

    /// Whether this node holds this version of the key, or a newer one.
    pub(crate) fn holds_since(&self, key: &Key, version: Version, now: UptimeMs) -> bool {
        self.store.peek(key, now).is_some_and(|held| held.version() >= version)
    }

    /// Does an operation. The condition of a write is judged and its record stored under one lock. Also returns the version that
    /// was replaced.
    ///
    /// # Errors
    /// [`Refusal::PreconditionFailed`], [`Refusal::TooLarge`], and [`Refusal::Overtaken`]. Nothing has changed then.
    pub(crate) fn apply(
        &self,
        operation: &Operation,
        version: Version,
        now: UptimeMs,
    ) -> Result<(Outcome, Option<Version>), Refusal> {
        let (key, condition) = match operation {
            Operation::Get(key) => return Ok((self.lookup(key, now), None)),
            Operation::Put(key, _, condition) | Operation::Delete(key, condition) => (key, condition),
        };
        let decide = |current: Option<Current>| {
            let live = current.filter(|current| current.live).map(|current| current.version);
            if !condition.holds(live) {
                return Err(refused(condition, live));
            }
            // A write that is stored is noted under the store's lock: a task that finds it there finds the note, too.
            let on = current.map(|current| current.version);
            if on < Some(version) {
                let is_plain = *condition == Condition::Always;
                let basis = if is_plain { Basis::Anything } else { Basis::decided_on(on) };
                self.recent.note(version, basis, now);
            }
            Ok(())
        };
        let put = self.store.put_if(key, operation.record(version, now), now, decide);
        match put.map_err(|error| Refusal::TooLarge(error.to_string()))?? {
            Put::Stale { held } => Err(Refusal::Overtaken(held)),
            Put::Stored { evicted, replaced, older } => {
                self.count_evicted(evicted);
                let outcome = match operation {
                    Operation::Delete(..) => Outcome::Deleted { found: replaced, degraded: false },
                    _ => Outcome::Stored { version, degraded: false },
                };
                Ok((outcome, older))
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
                // A tombstone agrees with a primary that had no record: each owner forgets tombstones by its own budget.
                let older = older.filter(|_| replaced || basis != Some(Basis::Nothing));
                older.filter(is_missed).inspect(note_missed)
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

    /// Frees expired records, at most `records_max` of them.
    pub(crate) fn sweep(&self, now: UptimeMs, records_max: usize) {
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

fn refused(condition: &Condition, live: Option<Version>) -> Refusal {
    let wanted = match condition {
        Condition::Absent => "the key must not exist".to_string(),
        Condition::Present => "the key must exist".to_string(),
        Condition::Always | Condition::Versions(_) => "the key must have the given version".to_string(),
    };
    let found =
        live.map_or("it does not exist".to_string(), |version| format!("its version is \"{version}\""));
    Refusal::PreconditionFailed(format!("{wanted}; {found}"))
}

#[cfg(test)]
mod tests;
