//! Replicates an owner's writes to the other owners, and decides which writes may be acknowledged. Background
//! sync also uses this module to send records.
//!
//! If another owner does not acknowledge a replicated write, this node:
//! 1. Marks the write's slot as *out of sync*, so that background sync sends the write to that owner later.
//! 2. Waits until the last lease granted to that owner expires, so that the owner can no longer serve the
//!    slot locally.
//! 3. Acknowledges the write to the client, and flags it as degraded (not on every owner yet).
//!
//! Invariants:
//! - Every write is either replicated or has its slot marked as out of sync, even if the request is canceled.
//! - A replica stores a record under its original version, and never overwrites a newer record.

use std::time::Duration;

use futures_util::future::join_all;
use smallvec::{SmallVec, smallvec};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use crate::link::{BATCH_BYTES_MAX, BatchLimits, ItemSize, LinkError, SILENCE_TIMEOUT, into_batches};
use crate::node::Node;
use crate::node::error::unexpected;
use crate::node::leases::granted::Leases;
use crate::node::leases::placement::Placement;
use crate::node::local::Received;
use crate::node::message::{Item, Origin, Refusal, ReplicaAck, Reply, Request};
use crate::node::recent::BaseVersion;
use crate::ring::Fingerprint;
use crate::types::{Delta, Key, NodeId, Record, Slot, SlotSet, UptimeMs, Version, is_injected};

/// The assumed maximum time for a write to reach the other owners, in milliseconds. Even an up-to-date owner
/// can be this far behind. If replication takes longer, the sender compensates by calling `Node::remember`.
pub(crate) const IN_FLIGHT_MS: u64 = SILENCE_TIMEOUT.as_millis() as u64;

/// A write that this node has stored and still has to replicate.
pub(crate) struct PendingWrite<'a> {
    /// The index of the operation in its batch.
    pub(crate) index: usize,
    pub(crate) key: &'a Key,
    pub(crate) record: Record,
    /// A shorter way to send the record's value.
    delta: Option<&'a Delta>,
    /// The time at which this node checked its leases and applied the write.
    applied_at: UptimeMs,
    /// For a commit that is sent again, when it was stored. A plain write since then is not a conflict, even if
    /// this node has evicted its record.
    pub(crate) committed_at: Option<UptimeMs>,
    /// Whether the write belongs to a commit. If an owner misses it, it is sent again instead of being acknowledged.
    pub(crate) is_commit: bool,
    /// Whether any owner is missing the write, or has yet to confirm a commit.
    pub(crate) degraded: bool,
    /// Whether at least one member may have missed the write. Unlike `degraded`, this also counts former
    /// owners, which may still be serving the key.
    missed: bool,
    /// Whether the key's previous state is unknown, because this node may have evicted its value.
    pub(crate) was_unknown: bool,
    /// Whether the write is a delete that removed a value on another owner.
    pub(crate) deleted_elsewhere: bool,
    /// The version that the write's condition was evaluated against.
    base: BaseVersion,
}

/// How an owner stores the records of one request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// One by one, and possibly from several frames.
    Independent,
    /// All or none; see [`Request::Commit`].
    Atomic,
}

impl Node {
    /// Replicates the writes to all other owners. Returns the writes that must not be acknowledged to the
    /// client, as pairs of batch index and error.
    pub(crate) async fn replicate(
        &self,
        placement: &Placement,
        written: &mut [PendingWrite<'_>],
        delivery: Delivery,
        deadline: Instant,
    ) -> Vec<(usize, Refusal)> {
        let targets = targets(placement, &self.id, written);
        if targets.is_empty() {
            return Vec::new();
        }
        let mut unacknowledged: SmallVec<[Unacknowledged<'_>; 1]> = targets
            .iter()
            .map(|(member, indexes)| {
                let slots = indexes.iter().map(|&index| written[index].key.slot());
                Unacknowledged { node: self, member, slots: slots.collect() }
            })
            .collect();
        let started = Instant::now();
        let timeout = deadline.saturating_duration_since(started) / 2;
        let (ring, until) = (placement.ring.fingerprint(), started + timeout);
        let results: SmallVec<[ReplicateResult; 1]> = match &targets[..] {
            // Fast path: most writes have one other owner, so avoid allocating a list of futures.
            [only] => smallvec![self.send_writes(only, written, ring, delivery, until).await],
            several => {
                let sending =
                    several.iter().map(|target| self.send_writes(target, written, ring, delivery, until));
                join_all(sending).await.into()
            }
        };
        let (mut failed, mut lease_expiry) = (Vec::new(), UptimeMs::default());
        for ((unacknowledged, result), (member, indexes)) in
            unacknowledged.iter_mut().zip(results).zip(&targets)
        {
            match result {
                ReplicateResult::Applied(ack) if ack.doubtful.is_empty() => {
                    let ReplicaAck { ring_mismatch, conflicts, deleted, dropped, full, .. } = ack;
                    unacknowledged.slots.clear();
                    // The member is out of memory and dropped these writes, so flag them as degraded (not on
                    // every owner). Do not set the flag if the slot was already known to be full. The flag
                    // makes a conditional write fail, and clients must still be able to increment counters in
                    // a full slot.
                    for index in dropped.iter().filter_map(|position| indexes.get(*position as usize)) {
                        let slot = written[*index].key.slot();
                        written[*index].degraded |=
                            placement.ring.owns(member, slot) && !self.local.full_replicas.contains(slot);
                    }
                    if !full.is_empty() {
                        self.local.full_replicas.set(member, &full, &placement.ring);
                    }
                    for (position, &index) in indexes.iter().enumerate() {
                        let write = &mut written[index];
                        write.deleted_elsewhere |= deleted.binary_search(&(position as u32)).is_ok()
                            && placement.ring.owns(member, write.key.slot());
                        let ring_mismatch = ring_mismatch && placement.ring.owns(member, write.key.slot());
                        let other =
                            conflicts.iter().find(|(at, _)| *at == position as u32).map(|(_, other)| *other);
                        match self.objection(placement, write, ring_mismatch, other) {
                            // As if the response had been lost: the commit is checked and sent again once this
                            // node has its leases.
                            Some(Objection::NoLeases)
                                if write.is_commit && !is_injected("doubt-is-conflict") =>
                            {
                                write.degraded = true;
                            }
                            Some(_) => failed.push((write.index, write.unconfirmed())),
                            None => {}
                        }
                    }
                }
                // The member may have missed the writes and can serve the old values until its lease expires.
                // Delay the reply to the client until then. A refused connection is no exception, because it
                // does not prove that the member has stopped serving reads.
                _ => {
                    for &index in indexes {
                        let write = &mut written[index];
                        write.missed = true;
                        write.degraded |= placement.ring.owns(member, write.key.slot());
                    }
                    // The member is considered up to date until `mark` runs, although it missed these writes.
                    // Set their last-use time to that moment (`remember` explains why). Do this while `mark`
                    // holds its lock, so that a sync cannot start between the two steps.
                    let remember = || indexes.iter().for_each(|&index| self.remember(&written[index]));
                    // Also outwait the lease that the member has already requested. Otherwise, the client's next
                    // write would wait again, although the member has sent nothing since.
                    let queued = self.queued_lease_expiry(member);
                    lease_expiry = lease_expiry.max(queued).max(unacknowledged.mark(remember));
                }
            }
        }
        let degraded = written.iter().filter(|write| write.degraded && !write.is_commit).count();
        if degraded > 0 {
            self.metrics.degraded_writes.inc_by(degraded as u64);
        }
        // A member that missed a write can serve the old value until its lease from this node expires, so
        // wait until then. This includes non-owners, which may still be serving the slot under the previous
        // ring. A commit that will be sent again must not wait, or it could miss each moment at which a flapping
        // owner responds.
        let is_resent = |write: &PendingWrite<'_>| {
            write.is_commit && write.degraded && !is_injected("commit-waits-for-lease")
        };
        if written.iter().any(|write| write.missed && !is_resent(write)) && !is_injected("no-wait") {
            let lease_expiry = self.clock.instant_at(lease_expiry);
            sleep_until(lease_expiry.min(deadline)).await;
            let late = written.iter().filter(|write| lease_expiry > deadline && write.missed);
            failed.extend(late.map(|write| (write.index, write.unconfirmed())));
        }
        if written.first().is_some_and(|first| self.clock.uptime_ms() >= first.applied_at + IN_FLIGHT_MS) {
            written.iter().for_each(|write| self.remember(write));
        }
        failed
    }

    /// Sends one member its share of `written`. Sends whole values if it lacks the base version of a delta.
    async fn send_writes(
        &self,
        (member, indexes): &Target,
        written: &[PendingWrite<'_>],
        ring: Fingerprint,
        delivery: Delivery,
        deadline: Instant,
    ) -> ReplicateResult {
        let items = |is_whole| indexes.iter().map(move |&index| written[index].to_item(is_whole));
        match self.replicate_to(member, ring, items(false), delivery, deadline).await {
            ReplicateResult::NoBase => {
                Box::pin(self.replicate_to(member, ring, items(true), delivery, deadline)).await
            }
            result => result,
        }
    }

    /// Sets a write's last-use time in the store to now, even if the store has already evicted the write.
    ///
    /// After evicting a record, this node trusts another owner's copy only if that owner was up to date at
    /// the record's last use. For example, this node stores a write at 1 s, and notices at 2 s that node B
    /// missed it. B is considered up to date until 2 s. If the last-use time stayed at 1 s, this node would
    /// trust B's stale copy after an eviction.
    fn remember(&self, write: &PendingWrite<'_>) {
        self.local.store.remember(write.key, write.record.version(), self.clock.uptime_ms());
    }

    /// Returns `true` if a conditional write can be committed, which requires that:
    /// - All owners have the write.
    /// - No other node can have taken over the slot: this node still holds its leases, and has not stalled
    ///   since it evaluated the condition.
    ///
    /// Pass the `placement` that was used to replicate the write, even if the ring has changed since. Leases
    /// granted under the old ring still cover in-flight writes; see [`Leases::has_conflicting_lease`].
    pub(crate) fn may_commit(&self, placement: &Placement, write: &PendingWrite<'_>) -> bool {
        !write.degraded
            && self.holds_all_leases(placement, write.key.slot())
            && self.resumed_at() <= write.applied_at
    }

    /// Returns why `write` must not be acknowledged to the client, given the `conflict` and `ring_mismatch`
    /// that another owner reported. See `Confirmation` for the rules.
    fn objection(
        &self,
        placement: &Placement,
        write: &PendingWrite<'_>,
        ring_mismatch: bool,
        conflict: Option<Version>,
    ) -> Option<Objection> {
        if !ring_mismatch && conflict.is_none() {
            return None;
        }
        let now = self.clock.uptime_ms();
        // A conditional write was stored before the barrier, so the flush simply deletes it. Check the barrier
        // before the store, because the flush reaches the store before it removes its barrier.
        let is_later_flush = |conflict| {
            write.is_conditional()
                && self.local.flush_barriers.expects(write.key, conflict, now)
                && !is_injected("later-flush-is-conflict")
        };
        let ack = Confirmation {
            ring_mismatch,
            conflict,
            is_conflict_known: conflict.is_some_and(|conflict| {
                is_later_flush(conflict)
                    || self.local.has_version_or_newer(write.key, conflict, now)
                    || write.committed_at.is_some_and(|at| self.local.recent.is_overwrite_since(conflict, at))
            }),
            has_leases: match write.is_conditional() {
                true => self.holds_all_leases(placement, write.key.slot()),
                false => self.can_serve_locally(placement, write.key.slot()),
            },
        };
        ack.objection(write)
    }
}

/// The facts that decide whether a write may be acknowledged to the client: another owner's response to the
/// write, and this node's own state.
#[derive(Clone, Copy)]
struct Confirmation {
    /// Whether the other owner's ring differs from this node's. Also set if that owner granted a lease under
    /// an earlier ring and the lease may still be in use.
    ring_mismatch: bool,
    /// The conflicting version that the owner reported; see [`ReplicaAck::conflicts`].
    conflict: Option<Version>,
    /// Whether this node has the conflicting version or a newer one.
    is_conflict_known: bool,
    /// Whether this node still holds its leases for the write's slot. If it does, no other node can have
    /// taken over the slot.
    has_leases: bool,
}

/// Why a write that another owner has received must not be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Objection {
    /// That owner has a write that this node has not seen.
    Conflict,
    /// Another node may have taken over the slot.
    NoLeases,
}

impl Confirmation {
    /// Returns why the write must not be acknowledged to the client. There are three such cases:
    ///
    /// - A conditional write caused a lost update. For example, its condition was checked against version 1,
    ///   but the write replaced version 2 on the other owner.
    /// - The other owner has a newer version than the write, and this node has not seen that version.
    /// - This node has lost its leases, and the other owner reported a newer version or a ring mismatch.
    ///   Another node may have taken over the slot while this node was stalled.
    ///
    /// In all other cases, a newer version is harmless. This node has seen that version, so the write was
    /// simply overwritten.
    fn objection(self, write: &PendingWrite<'_>) -> Option<Objection> {
        let is_newer = self.conflict.is_some_and(|conflict| conflict > write.record.version());
        let is_unseen = write.is_conditional() && !is_newer && self.conflict > write.base.version();
        // Reads on the other owner would return its newer version instead of this write. That version may
        // belong to an earlier write, from a node whose clock is far ahead. This write would then be lost.
        let is_hidden = is_newer && !self.is_conflict_known;
        if is_unseen || is_hidden {
            return Some(Objection::Conflict);
        }
        ((self.ring_mismatch || is_newer) && !self.has_leases).then_some(Objection::NoLeases)
    }
}

impl<'a> PendingWrite<'a> {
    pub(crate) fn new(
        index: usize,
        key: &'a Key,
        (record, applied_at): (Record, UptimeMs),
        base: BaseVersion,
    ) -> PendingWrite<'a> {
        PendingWrite {
            index,
            key,
            record,
            applied_at,
            committed_at: None,
            is_commit: false,
            degraded: false,
            missed: false,
            was_unknown: false,
            deleted_elsewhere: false,
            delta: None,
            base,
        }
    }

    pub(crate) fn with_delta(self, delta: Option<&'a Delta>) -> PendingWrite<'a> {
        PendingWrite { delta, ..self }
    }

    fn is_conditional(&self) -> bool {
        self.base != BaseVersion::Unconditional
    }

    /// Builds the message for this write. Unless `is_whole` is set, a delta replaces the value.
    fn to_item(&self, is_whole: bool) -> Item {
        let delta = self.delta.filter(|_| !is_whole).cloned().map(Box::new);
        let record = match &self.record {
            Record::Entry(entry) if delta.is_some() => Record::Entry(entry.without_value()),
            record => record.clone(),
        };
        Item {
            key: self.key.clone(),
            record,
            base: Some(self.base),
            origin: Origin::Write(self.applied_at),
            delta,
        }
    }

    /// Returns the error to report when this node has applied the write but must not acknowledge it.
    fn unconfirmed(&self) -> Refusal {
        if self.is_conditional() { Refusal::Indeterminate } else { Refusal::Unconfirmed }
    }
}

/// A member to replicate to, and the indexes of the writes that it needs.
pub(crate) type Target = (NodeId, SmallVec<[usize; 1]>);

/// Returns the members to replicate to. These are normally the other owners. Just after a ring change, the
/// list also includes members that have not confirmed the new ring. Those members may still be serving the
/// slot under the previous ring.
pub(crate) fn targets(
    placement: &Placement,
    me: &NodeId,
    written: &[PendingWrite<'_>],
) -> SmallVec<[Target; 1]> {
    let mut targets: SmallVec<[Target; 1]> = SmallVec::new();
    let unreported = placement.without_report();
    for (index, write) in written.iter().enumerate() {
        let owners = placement.ring.owners(write.key.slot());
        let also = unreported.iter().filter(|member| !placement.ring.owns(member, write.key.slot()));
        for member in owners.chain(also).filter(|member| *member != me) {
            match targets.iter_mut().find(|(target, _)| target == member) {
                Some((_, indexes)) => indexes.push(index),
                None => targets.push((member.clone(), [index].into())),
            }
        }
    }
    targets
}

/// A drop guard that makes it safe to cancel replication. `slots` holds the slots of the writes that `member`
/// has not acknowledged yet. Dropping the guard schedules a background sync of those slots, which resends the
/// writes.
struct Unacknowledged<'a> {
    node: &'a Node,
    member: &'a NodeId,
    slots: SmallVec<[Slot; 1]>,
}

impl Unacknowledged<'_> {
    /// Records that the member missed writes in the slots, and triggers a sync. Calls `on_mark` while still
    /// holding the lock on the sync state.
    ///
    /// Returns the expiry time of the last lease granted to the member. After that time, the member cannot
    /// serve the slots locally.
    fn mark(&mut self, on_mark: impl FnOnce()) -> UptimeMs {
        let slots = std::mem::take(&mut self.slots);
        let lease_end = self.node.update_sync(|state, placement| {
            // Skip slots that the member no longer owns. The ring change has already scheduled a sync of
            // those slots to their new owners.
            let owned = slots.into_iter().filter(|slot| placement.ring.owns(self.member, *slot));
            state.out_of_sync.mark_missed(&owned.collect(), self.member);
            on_mark();
            state.leases.expiry_of(self.member)
        });
        self.node.ownership.trigger_sync();
        lease_end
    }
}

impl Drop for Unacknowledged<'_> {
    fn drop(&mut self) {
        if !self.slots.is_empty() {
            self.mark(|| {});
        }
    }
}

/// The result of a replication request.
pub(crate) enum ReplicateResult {
    /// The member has processed the records.
    Applied(ReplicaAck),
    /// The member is reachable, but cannot store some of the records.
    Rejected(String),
    /// The member stored nothing, because it does not have the base version of a delta.
    NoBase,
    /// The member is reachable, but did not finish in time.
    TimedOut,
    /// The request failed. The member may still be running, and may not have received the records.
    Failed,
}

/// The size limits of one replication request on the write path.
pub(crate) const BATCH_LIMITS: BatchLimits = BatchLimits { items: usize::MAX, value_bytes: BATCH_BYTES_MAX };
/// Timeout for the ping that checks whether a member is alive. The ping is sent after a replication request
/// has failed twice with a broken connection.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Replicates records to a member as part of a client request. `ring` is the fingerprint of this node's
    /// ring. Any result other than [`ReplicateResult::Applied`] means that the member may be missing some of
    /// the records.
    pub(crate) async fn replicate_to(
        &self,
        member: &NodeId,
        ring: Fingerprint,
        items: impl Iterator<Item = Item>,
        delivery: Delivery,
        deadline: Instant,
    ) -> ReplicateResult {
        let is_split = delivery == Delivery::Atomic && is_injected("commit-in-two-frames");
        if delivery == Delivery::Atomic && !is_split {
            let request = Request::Commit { primary: self.id.clone(), ring, items: items.collect() };
            return self.replicate_batch(member, &request, deadline).await;
        }
        let limits = if is_split { BatchLimits { items: 1, ..BATCH_LIMITS } } else { BATCH_LIMITS };
        let (mut all, mut sent) = (ReplicaAck::default(), 0);
        for batch in into_batches(items, limits, ItemSize::of) {
            let count = batch.len() as u32;
            match self.replicate_batch(member, &Request::Replicate(Some(ring), batch), deadline).await {
                ReplicateResult::Applied(ack) if sent == 0 => (all, sent) = (ack, count),
                ReplicateResult::Applied(ack) => {
                    all.ring_mismatch |= ack.ring_mismatch;
                    all.conflicts.extend(ack.conflicts.iter().map(|(index, other)| (sent + index, *other)));
                    all.deleted.extend(ack.deleted.iter().map(|index| sent + index));
                    all.doubtful.extend(ack.doubtful.iter().map(|index| sent + index));
                    all.dropped.extend(ack.dropped.iter().map(|index| sent + index));
                    all.full.add(&ack.full);
                    sent += count;
                }
                failed => return failed,
            }
        }
        ReplicateResult::Applied(all)
    }

    /// Sends a [`Request::Replicate`] or [`Request::Commit`] to a member.
    pub(crate) async fn replicate_batch(
        &self,
        member: &NodeId,
        request: &Request,
        deadline: Instant,
    ) -> ReplicateResult {
        let mut reply = self.call(member, request, deadline).await;
        if matches!(reply, Err(LinkError::Broken(_))) {
            // The connection broke, but the member may still be running, so retry once. The retry is safe,
            // because replication is idempotent.
            reply = self.call(member, request, deadline).await;
        }
        match reply {
            Err(LinkError::Refused(_)) if is_injected("refused-is-gone") => {
                ReplicateResult::Applied(ReplicaAck::default())
            }
            Ok(Reply::Replicated(ack)) => ReplicateResult::Applied(ack),
            Ok(Reply::Refused(Refusal::NoBase)) => ReplicateResult::NoBase,
            Ok(Reply::Refused(Refusal::NotSynced)) => ReplicateResult::Failed,
            Ok(Reply::Refused(refusal @ (Refusal::Invalid(_) | Refusal::TooLarge(_)))) => {
                ReplicateResult::Rejected(refusal.to_string())
            }
            Err(LinkError::TooLarge) => ReplicateResult::Rejected(LinkError::TooLarge.to_string()),
            Err(error @ LinkError::Broken(_)) if self.responds_to_ping(member, deadline).await => {
                ReplicateResult::Rejected(format!(
                    "{error} (the request failed twice, although the member responds to pings)"
                ))
            }
            Ok(Reply::Refused(Refusal::Overloaded))
            | Err(LinkError::DeadlineExceeded(_) | LinkError::Overloaded(_)) => ReplicateResult::TimedOut,
            Ok(other) => {
                if self.log_limiter.should_log("replicate") {
                    warn!(%member, error = %unexpected(member, &other), log_rate_limited = true, "unexpected response to a replicated write");
                }
                ReplicateResult::Failed
            }
            Err(error) => {
                debug!(%member, %error, "failed to replicate a write");
                ReplicateResult::Failed
            }
        }
    }

    /// Pings the member and returns `true` if it responds in time.
    async fn responds_to_ping(&self, member: &NodeId, deadline: Instant) -> bool {
        let deadline = deadline.min(Instant::now() + PING_TIMEOUT);
        let ping = Request::Ping;
        matches!(self.call(member, &ping, deadline).await, Ok(Reply::Pong { .. }))
    }

    /// Applies the records sent by [`Node::replicate_to`].
    ///
    /// `theirs` is the fingerprint of the sender's ring, or `None` for a background transfer.
    ///
    /// A sender with a different ring may not know all of a record's owners. In that case, this node
    /// schedules a sync of the slot before it replies. Sync then passes the record on to the owners in this
    /// node's ring.
    pub(crate) fn handle_replicate(
        &self,
        theirs: Option<Fingerprint>,
        mut items: Vec<Item>,
        delivery: Delivery,
    ) -> Reply {
        let now = self.clock.uptime_ms();
        if !items.iter_mut().all(|item| self.local.expand(item, now)) {
            return Reply::Refused(Refusal::NoBase);
        }
        let committed =
            if delivery == Delivery::Atomic { self.local.receive_all(&items, now) } else { Vec::new() };
        let (mut ack, mut is_full) = (ReplicaAck::default(), false);
        let wall = self.clock.wall();
        for (index, item) in (0..).zip(&items) {
            let key = &item.key;
            self.local.observe(item.record.version().time(), wall);
            if is_injected("no-versions")
                && delivery == Delivery::Independent
                && let Some(held) = self.local.store.peek(key, self.clock.uptime_ms())
            {
                self.local.store.remove_version(key, held.version());
            }
            let received = committed.get(index as usize).copied().unwrap_or_else(|| self.receive(item));
            ack.conflicts.extend(received.conflict.map(|other| (index, other)));
            ack.dropped.extend(received.is_dropped.then_some(index));
            ack.doubtful.extend(received.is_doubtful.then_some(index));
            if received.replaced_value && matches!(item.record, Record::Tombstone(_)) {
                ack.deleted.push(index);
            }
            is_full = is_full || self.local.store.is_full_at(key);
        }
        // Read the ring after storing the records. If it changes later, sync finds them in the store.
        let placement = self.ownership.placement();
        let is_foreign = theirs.is_some_and(|theirs| theirs != placement.ring.fingerprint());
        let slots = items.iter().map(|item| item.key.slot());
        slots
            .filter(|slot| is_foreign || !placement.owns(*slot))
            .for_each(|slot| self.mark_out_of_sync(slot));
        ack.ring_mismatch = theirs.is_some_and(|theirs| self.has_ring_mismatch(theirs));
        ack.full = if is_full { self.local.store.full_slots() } else { SlotSet::empty() };
        Reply::Replicated(ack)
    }

    /// Stores a record from another node.
    pub(crate) fn receive(&self, item: &Item) -> Received {
        let received = self.local.receive(item, self.clock.uptime_ms());
        if let Origin::Read { current_at } | Origin::Sync { current_at, .. } = item.origin
            && received.is_new_key
        {
            self.ownership.adopt(item.key.slot(), current_at);
        }
        received
    }

    /// Returns `true` if this node's ring differs from `theirs`. Also returns `true` if a member may still be
    /// using a lease that this node granted under an earlier ring.
    pub(crate) fn has_ring_mismatch(&self, theirs: Fingerprint) -> bool {
        let (placement, now) = (self.ownership.placement(), self.clock.uptime_ms());
        // `is_bound_to_other_ring` takes a lock, so call it only shortly after a ring change. All leases from
        // earlier rings expire within two lease durations of the change (`placement.since`).
        theirs != placement.ring.fingerprint()
            || now <= placement.since + 2 * Leases::LEASE_MS
                && self.ownership.is_bound_to_other_ring(theirs, now)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::num::NonZeroU8;
    use std::sync::LazyLock;

    use super::*;
    use crate::types::{Clock, Key, Record, Tombstone, UnixMs};

    fn version(node: &str, at: u64) -> Version {
        Clock::new(&NodeId::parse(node).unwrap()).next_version(UnixMs(at))
    }

    /// Returns a write whose version was assigned by node "a" at time 100.
    fn written(base: BaseVersion) -> PendingWrite<'static> {
        static KEY: LazyLock<Key> = LazyLock::new(|| Key::parse("key").unwrap());
        let record = Record::Tombstone(Tombstone::for_delete(version("a", 100)));
        PendingWrite::new(0, &KEY, (record, UptimeMs(0)), base)
    }

    const CLEAN: Confirmation =
        Confirmation { ring_mismatch: false, conflict: None, is_conflict_known: true, has_leases: true };

    #[test]
    fn newer_version_fails_a_write_only_if_node_may_have_stalled() {
        let newer = Confirmation { conflict: Some(version("b", 200)), ..CLEAN };
        let must_not_ack = |ack: Confirmation| ack.objection(&written(BaseVersion::Unconditional)).is_some();
        assert!(!must_not_ack(CLEAN) && !must_not_ack(newer), "the writes were concurrent");
        assert!(must_not_ack(Confirmation { has_leases: false, ..newer }));
        assert!(
            must_not_ack(Confirmation { is_conflict_known: false, ..newer }),
            "the newer version comes from a clock that is far ahead"
        );
        assert!(!must_not_ack(Confirmation { conflict: Some(version("b", 60)), has_leases: false, ..CLEAN }));
        assert!(must_not_ack(Confirmation { ring_mismatch: true, has_leases: false, ..CLEAN }));
    }

    #[test]
    fn conditional_write_fails_if_an_owner_had_an_unseen_version() {
        let base = BaseVersion::Version(version("b", 50));
        let must_not_ack = |at| {
            Confirmation { conflict: Some(version("b", at)), ..CLEAN }.objection(&written(base)).is_some()
        };
        assert_eq!(CLEAN.objection(&written(base)), None);
        assert!(!must_not_ack(50), "the condition was evaluated against this version");
        assert!(must_not_ack(60), "this would be a lost update");
        // A later write from this node can reach the other owner first. That conflict is harmless.
        assert!(!must_not_ack(200), "the newer write was committed here, after this one");
        let newer = Confirmation { conflict: Some(version("b", 200)), ..CLEAN };
        let must_not_ack = |ack: Confirmation| ack.objection(&written(base)) == Some(Objection::Conflict);
        assert!(
            must_not_ack(Confirmation { is_conflict_known: false, ..newer }),
            "the newer write was committed on another node"
        );
        assert_eq!(
            Confirmation { has_leases: false, ..newer }.objection(&written(base)),
            Some(Objection::NoLeases)
        );
    }

    #[test]
    fn writes_replicate_to_other_owners_and_unreported_members() {
        let [a, b, c] = ["a", "b", "c"].map(|name| NodeId::parse(name).unwrap());
        let members = [&a, &b, &c].map(|member| (member.clone(), SocketAddr::from(([127, 0, 0, 1], 1))));
        let copies = NonZeroU8::new(2).unwrap();
        let placement = Placement::without_zones(&a, &members.into(), copies, UptimeMs(0));
        let keys = (0..).map(|number| Key::parse(format!("key{number}")).unwrap());
        let is_owned_by_a_and_b =
            |key: &Key| placement.ring.owns(&a, key.slot()) && placement.ring.owns(&b, key.slot());
        let key = keys.into_iter().find(is_owned_by_a_and_b).unwrap();
        let record = Record::Tombstone(Tombstone::for_delete(Clock::new(&a).next_version(UnixMs(1))));
        let written = [PendingWrite::new(0, &key, (record, UptimeMs(0)), BaseVersion::Unconditional)];
        let recipients =
            || targets(&placement, &a, &written).into_iter().map(|(member, _)| member).collect::<Vec<_>>();
        assert_eq!(recipients(), [b.clone(), c.clone()], "c may still serve under the previous ring");
        for member in [&b, &c] {
            placement.renew(member, SlotSet::empty(), SlotSet::empty(), 1000);
        }
        assert_eq!(recipients(), [b]);
    }
}
