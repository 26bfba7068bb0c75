//! Replicates a group's writes until every owner has them, and then answers its operations.
//!
//! A commit is *atomic* if a program that has several keys took part, and several keys changed. Repair works
//! key by key, so it could spread a part of such a commit. Three things prevent that:
//!
//! - The records travel in one frame. An owner applies them together, and only while its lease to the sender
//!   is active. No other node can have become the primary by then.
//! - Until every owner has them, the records are [`Unconfirmed`], and repair does not copy them.
//! - If another node may have become the primary before that, this node reverts the commit.
//!
//! Invariant: while this node runs and stays the primary, a commit fails only if it conflicts with a write
//! that another owner accepted, or if its deadline passes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use super::group::{self, Evaluated};
use super::queue::Group;
use crate::commands::Write;
use crate::node::Node;
use crate::node::leases::placement::Placement;
use crate::node::message::Refusal;
use crate::node::recent::{BaseVersion, Decision};
use crate::node::replicas::fetch;
use crate::node::replicas::read_repair::Replies;
use crate::node::replicas::replicate::{Delivery, PendingWrite};
use crate::runtime::spawn;
use crate::store::{Held, Store};
use crate::types::{Cause, Key, Record, Slot, Tombstone, UptimeMs, Version, is_injected};

/// How often a commit that is missing on an owner checks whether it can go on.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The versions of the atomic commits that this node has stored as a primary, but that may be missing on
/// another owner.
#[derive(Default)]
pub(crate) struct Unconfirmed(Mutex<BTreeMap<Slot, BTreeSet<Version>>>);

impl Unconfirmed {
    /// Call this before the writes are stored.
    pub(crate) fn set(&self, slot: Slot, writes: &[Write]) {
        self.0.lock().insert(slot, writes.iter().map(|write| write.record.version()).collect());
    }

    pub(crate) fn clear(&self, slot: Slot) {
        self.0.lock().remove(&slot);
    }

    /// Reads a key for another node. Also returns whether the record is unconfirmed, and must not be copied.
    pub(crate) fn read(&self, store: &Store, key: &Key, now: UptimeMs) -> (Held, bool) {
        let slots = self.0.lock();
        let (held, versions) = (store.held(key, now), slots.get(&key.slot()));
        let is_unconfirmed = matches!((&held, versions), (Held::Record(record, _), Some(versions)) if versions.contains(&record.version()));
        (held, is_unconfirmed && !is_injected("repair-spreads-commit"))
    }

    fn contains(&self, slot: Slot) -> bool {
        self.0.lock().contains_key(&slot)
    }
}

/// A group whose writes this node has stored.
pub(super) struct Commit {
    group: Group,
    evaluated: Evaluated,
    stored_at: UptimeMs,
    /// The ring and the leases under which the writes were stored.
    placement: Arc<Placement>,
    /// Whether this node has since stalled, or has been excluded from the ring or below the quorum.
    was_absent: bool,
    /// Whether the ring has since been [halved](Commit::is_halved).
    was_halved: bool,
}

/// Replicates commits of different slots in one frame, and finishes those that every owner has applied. See
/// [`Commit::can_join`].
pub(super) async fn replicate(node: &Node, commits: Vec<Commit>) {
    let Some(first) = commits.first() else { return };
    let mut pending = SmallVec::<[PendingWrite<'_>; 1]>::new();
    for (index, commit) in commits.iter().enumerate() {
        pending.extend(commit.evaluated.writes.iter().map(|write| {
            node.local.observe(write.record.version().time(), node.clock.wall());
            let record = (write.record.clone(), commit.stored_at);
            PendingWrite::new(index, &write.key, record, BaseVersion::evaluated_against(write.base))
                .with_delta(write.delta.as_ref())
        }));
    }
    let progress = send(node, &first.placement, &mut pending, first.delivery(), commits.len()).await;
    drop(pending);
    for (mut commit, progress) in commits.into_iter().zip(progress) {
        if commit.advance(progress) {
            commit.finish();
        } else {
            spawn(commit.retry());
        }
    }
}

/// The result of one attempt to replicate a commit.
#[derive(Clone, Copy)]
struct Progress {
    is_on_all_owners: bool,
    may_grant: bool,
    /// Whether an owner's response shows that the commit can never be granted.
    has_failed: bool,
}

/// Sends writes to the other owners, and returns the progress of each of the `commits` that they belong to.
async fn send(
    node: &Node,
    placement: &Placement,
    pending: &mut [PendingWrite<'_>],
    delivery: Delivery,
    commits: usize,
) -> SmallVec<[Progress; 1]> {
    let done = Progress { is_on_all_owners: true, may_grant: true, has_failed: false };
    let mut progress: SmallVec<[Progress; 1]> = SmallVec::from_elem(done, commits);
    pending.iter_mut().for_each(|write| write.is_commit = true);
    for (index, _) in node.replicate(placement, pending, delivery, node.deadline()).await {
        progress[index].has_failed = true;
    }
    for write in pending {
        progress[write.index].is_on_all_owners &= !write.degraded;
        progress[write.index].may_grant &= node.may_commit(placement, write);
    }
    progress
}

impl Commit {
    pub(super) fn new(
        group: Group,
        evaluated: Evaluated,
        placement: Arc<Placement>,
        stored_at: UptimeMs,
    ) -> Commit {
        Commit { placement, group, evaluated, stored_at, was_absent: false, was_halved: false }
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.evaluated.writes.is_empty()
    }

    /// Returns whether this commit can share a frame with `others`.
    pub(super) fn can_join(&self, others: &[Commit]) -> bool {
        !self.is_atomic() && others.first().is_none_or(|other| Arc::ptr_eq(&other.placement, &self.placement))
    }

    fn is_atomic(&self) -> bool {
        self.evaluated.before.is_some()
    }

    /// Sends each operation its result.
    pub(super) fn grant(&mut self) {
        let node = &self.group.node;
        for (waiter, (result, is_written)) in
            self.group.waiters.drain(..).zip(self.evaluated.results.drain(..))
        {
            match result {
                Ok(_) => waiter.answer(
                    node,
                    if is_written { Decision::Granted } else { Decision::Refused },
                    result,
                ),
                Err(refusal) => waiter.refuse(node, refusal),
            }
        }
    }

    /// Lets repair copy the records, and starts the slot's next group.
    pub(super) fn finish(self) {
        if self.is_atomic() {
            self.group.node.local.unconfirmed.clear(self.group.slot);
        }
        group::finish(self.group);
    }

    /// Tells the operations that wrote that their outcome is unknown. The others can run again.
    fn give_up(&mut self) {
        let node = &self.group.node;
        for (waiter, (_, is_written)) in self.group.waiters.drain(..).zip(self.evaluated.results.drain(..)) {
            match is_written {
                true => waiter.answer(node, Decision::Indeterminate, Err(Refusal::Indeterminate)),
                false => waiter.refuse(node, Refusal::NotSynced),
            }
        }
        for write in &self.evaluated.writes {
            node.local.recent.record_decision(write.record.version(), Decision::Indeterminate);
        }
    }

    fn delivery(&self) -> Delivery {
        if self.is_atomic() { Delivery::Atomic } else { Delivery::Independent }
    }

    fn is_unconfirmed(&self) -> bool {
        self.is_atomic() && self.group.node.local.unconfirmed.contains(self.group.slot)
    }

    /// Returns whether the ring has lost half of its members. They may be dead, or the other side of a partition.
    fn is_halved(&self, placement: &Placement) -> bool {
        2 * placement.ring.members().len() <= self.placement.ring.members().len()
    }

    /// Returns whether another node may have acted as the primary since the commit was stored.
    fn may_be_replaced(&self) -> bool {
        self.was_absent || self.was_halved
    }

    /// Returns whether the members of the ring may hold the writes of another primary. If not, any later version
    /// is a plain write that has overwritten the commit. The other side of a partition does not count until it returns.
    fn may_see_other_primary(&self, placement: &Placement) -> bool {
        let is_apart = self.is_halved(placement) && !is_injected("own-overwrite-is-conflict");
        self.was_absent || self.was_halved && !is_apart
    }

    /// Acts on an attempt to replicate the commit. Returns whether nothing is left to do.
    fn advance(&mut self, Progress { is_on_all_owners, may_grant, has_failed }: Progress) -> bool {
        if is_on_all_owners && self.is_atomic() {
            self.group.node.local.unconfirmed.clear(self.group.slot);
        }
        if has_failed {
            self.give_up();
        } else if may_grant {
            self.grant();
        }
        self.group.waiters.is_empty() && !self.is_unconfirmed()
    }

    /// Replicates the commit again once the missing owner responds or the next ring replaces it. An atomic
    /// commit goes on after its operations have timed out, until it is on all owners or reverted.
    async fn retry(mut self) {
        loop {
            sleep(RETRY_INTERVAL).await;
            if !self.group.waiters.is_empty()
                && self.group.waiters.iter().all(|waiter| waiter.deadline <= Instant::now())
            {
                self.give_up();
            }
            if self.group.waiters.is_empty() && !self.is_unconfirmed() || self.step().await {
                return self.finish();
            }
            self.group.refuse_queued();
        }
    }

    /// Makes one attempt to complete the commit. Returns whether nothing is left to do.
    async fn step(&mut self) -> bool {
        let (node, slot) = (self.group.node.clone(), self.group.slot);
        let placement = node.ownership.placement_full();
        let ring = &placement.ring;
        let has_quorum = ring.fingerprint() == self.placement.ring.fingerprint()
            || node.lifecycle.quorum.check(ring).is_ok();
        self.was_absent |= node.resumed_at() > self.stored_at || !ring.has_member(node.id()) || !has_quorum;
        self.was_halved |= self.is_halved(&placement);
        if ring.primary(slot) != Some(node.id()) {
            return self.abandon().await;
        }
        if !has_quorum || !node.holds_all_leases(&placement, slot) {
            return false;
        }
        match self.has_conflict(&placement).await {
            None => false,
            Some(true) => self.abandon().await,
            Some(false) => self.resend(&placement).await,
        }
    }

    /// Returns whether a key has a write that this commit did not see, or `None` if that is not known yet.
    /// Owners report such writes when they receive the commit, but a former owner or primary does not.
    async fn has_conflict(&self, placement: &Placement) -> Option<bool> {
        if !self.may_be_replaced() && placement.is_synced(self.group.slot) {
            return Some(false);
        }
        let (node, writes) = (&self.group.node, &self.evaluated.writes);
        let found = fetch::query_all(node, writes.iter().map(|write| &write.key)).await;
        let conflicts = |write: &Write, other: &Record| match other.version() {
            version if version >= write.record.version() => {
                version != write.record.version() && self.may_see_other_primary(placement)
            }
            version => {
                Some(version) > write.base && (write.base.is_some() || matches!(other, Record::Entry(_)))
            }
        };
        let mut checks = writes.iter().zip(&found);
        let has_conflict =
            checks.any(|(write, found)| found.records().any(|(_, other)| conflicts(write, other)));
        (has_conflict || found.iter().all(Replies::is_conclusive)).then_some(has_conflict)
    }

    /// Sends the current record of each key, so that a delete in the meantime is not undone. If that record was
    /// evicted, sends the eviction's tombstone, which removes older values and yields to the value itself.
    async fn resend(&mut self, placement: &Placement) -> bool {
        let (node, now) = (&self.group.node, self.group.node.clock.uptime_ms());
        let current = self.evaluated.writes.iter().map(|write| {
            let version = write.record.version();
            let record = match node.local.store.peek(&write.key, now) {
                // The commit's own record undoes nothing if it was the last one, or if a flush hides it everywhere.
                Some(Record::Tombstone(Tombstone { cause: Cause::Evicted, version: held }))
                    if held == version || node.local.store.flushed_at(&write.key) > Some(version) =>
                {
                    write.record.clone()
                }
                Some(record) => record,
                None => Record::Tombstone(Tombstone::for_evicted(version)),
            };
            let base = match record.version() == version {
                true => BaseVersion::evaluated_against(write.base),
                false => BaseVersion::Unconditional,
            };
            let delta = write
                .delta
                .as_ref()
                .filter(|_| matches!(&record, Record::Entry(entry) if entry.version == version));
            (record.version() >= version)
                .then(|| PendingWrite::new(0, &write.key, (record, now), base).with_delta(delta))
        });
        let Some(mut pending) = current.collect::<Option<Vec<_>>>() else { return self.abandon().await };
        let committed_at = Some(self.stored_at).filter(|_| {
            !self.may_see_other_primary(placement) && !is_injected("evicted-overwrite-is-unseen")
        });
        pending.iter_mut().for_each(|write| write.committed_at = committed_at);
        if !std::ptr::eq(placement, &**node.ownership.placement()) {
            return false;
        }
        let mut progress = send(node, placement, &mut pending, self.delivery(), 1).await[0];
        // An overwrite has no base version, so owners have not reported the writes that the commit missed. Ask
        // for them with a tombstone that is older than the overwrite, and therefore changes nothing.
        let overwritten = self
            .evaluated
            .writes
            .iter()
            .zip(&pending)
            .filter(|(write, sent)| sent.record.version() != write.record.version());
        let mut checks = Vec::from_iter(overwritten.map(|(write, _)| {
            let tombstone = Record::Tombstone(Tombstone::for_evicted(write.record.version()));
            PendingWrite::new(0, &write.key, (tombstone, now), BaseVersion::evaluated_against(write.base))
        }));
        if progress.may_grant && !progress.has_failed && !is_injected("overwrite-hides-conflict") {
            checks.iter_mut().for_each(|check| check.committed_at = committed_at);
            let latest = node.ownership.placement_full();
            let checked = send(node, &latest, &mut checks, Delivery::Independent, 1).await[0];
            progress = Progress { is_on_all_owners: progress.is_on_all_owners, ..checked };
        }
        self.advance(progress)
    }

    /// Stops replicating the commit. Returns `false` if it has to be reverted, but cannot be yet.
    ///
    /// If no other primary has acted, the records stay: the next primary waits for this node to sync them.
    async fn abandon(&mut self) -> bool {
        self.give_up();
        let Some(before) = self.evaluated.before.as_ref().filter(|_| self.is_unconfirmed()) else {
            return true;
        };
        if !self.may_be_replaced() || is_injected("commit-is-never-reverted") {
            return true;
        }
        let (node, writes) = (&self.group.node, &self.evaluated.writes);
        let found = fetch::query_all(node, writes.iter().map(|write| &write.key)).await;
        if !found.iter().all(|found| found.is_conclusive() && found.has_all_owners()) {
            return false;
        }
        // The other nodes have all of the commit or none of it, so take each record from them.
        let before: BTreeMap<_, _> = before.iter().map(|(key, held)| (key.as_bytes(), held)).collect();
        for (write, found) in writes.iter().zip(&found) {
            let own = before.get(write.key.as_bytes()).and_then(|held| Held::clone(held).into_record());
            let theirs = found.records().filter(|(holder, _)| *holder != node.id()).map(|(_, record)| record);
            let newest = theirs
                .chain(&own)
                .max_by_key(|record| (record.version(), matches!(record, Record::Entry(_))));
            node.local.store.revert(&write.key, write.record.version(), newest, node.clock.uptime_ms());
        }
        true
    }
}
