//! Sync: sends other members the records that they are missing.
//!
//! If a member may be missing a write, this node marks the write's slot as *out of sync* for that member.
//! Each such member (the *target*) gets its own sync task. The task compares slot digests with the target,
//! and transfers the records of the slots that differ; see [`super::transfer`].
//!
//! *Orphaned* slots go first: those in which no current owner has the records. A former owner receives no more
//! writes, so the target rejects its entries once it has dropped a newer tombstone, and they would be lost.
//! The most recently used entries across all other slots go next, so that hot keys are fully replicated early.
//! As the last step for each slot, the task asks the target to remove its stale entries; see
//! [`super::low_water`].
//!
//! # Delegation
//! Suppose that node A holds a write that B and C are both missing, and that A can reach only B. If A just
//! sent the write to B and then exited, no node would know that C is missing it. C would then serve stale
//! reads. To prevent this, A *delegates* the slot to B: B marks the slot as out of sync for C and takes over
//! syncing C.
//!
//! # Invariants
//! A slot stays out of sync for the target until all of these conditions hold:
//! - The target has acknowledged every record that this node held in the slot when the sync attempt started.
//!   Records that the target can never store are exempt.
//! - The target has removed its stale entries (see `low_water`).
//! - Any required delegation has finished. In the example, B has taken over syncing C, and C can no longer
//!   serve reads under an old lease from B. A slot that is empty on this node needs no delegation.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use super::low_water;
use super::transfer::{BATCH_TIMEOUT, OfferResult, Purpose};
use crate::gossip::Status;
use crate::link::{LinkError, SILENCE_TIMEOUT};
use crate::node::error::unexpected;
use crate::node::leases::granted::Leases;
use crate::node::leases::placement::{Placement, SILENT_AFTER};
use crate::node::leases::sync_state::SyncState;
use crate::node::local::RECORDS_PER_CHUNK;
use crate::node::members::events::EventPayload;
use crate::node::message::{Reply, Request};
use crate::node::{Node, NodeError};
use crate::runtime::{block_in_place, critical, task};
use crate::types::{NodeId, Slot, SlotSet, UptimeMs, is_injected};

/// The delay before retrying a failed or incomplete sync with a member.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Sync starts with the most recently used `1 / RECENT_SHARE` of the entries.
const RECENT_SHARE: usize = 16;
/// How long to delay a large transfer after a member is declared dead, in milliseconds. The member might just
/// be paused. In that case, re-replicating its slots wastes work, and can force other nodes to evict many
/// entries.
const RETURN_WAIT_MS: u64 = 3000;
/// The number of records at which a transfer counts as large. Smaller transfers are never delayed by
/// `RETURN_WAIT_MS`.
const LARGE_TRANSFER: usize = 2048;
/// A rebalance fails if it makes no progress for this long.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// Transfer statistics for a sync.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct SyncReport {
    /// The number of records that members acknowledged.
    pub keys: u64,
    /// The total size of the values in the acknowledged records, in bytes.
    pub bytes: u64,
    /// The number of sync attempts that failed and had to be retried.
    pub failed: u64,
    /// The number of records skipped because a member cannot store them.
    pub skipped: u64,
    /// Duration in milliseconds.
    pub duration_ms: u64,
}

/// Runs one sync task for each member that may be missing writes. Publishes `sync_started` when the first
/// task starts, and `sync_done` when all members have caught up.
pub(crate) async fn run(node: Node) {
    let mut pushing = JoinSet::new();
    let mut active: BTreeSet<NodeId> = BTreeSet::new();
    let mut current_sync: Option<(Instant, SyncReport)> = None;
    loop {
        let members =
            node.ownership.inspect(|state| state.out_of_sync.members().cloned().collect::<Vec<_>>());
        for member in members {
            if active.insert(member.clone()) {
                pushing.spawn(task(critical("sync", push(node.clone(), member))));
            }
        }
        let is_done = active.is_empty() && node.ownership.is_in_sync();
        match current_sync {
            None if !is_done => {
                current_sync = Some((Instant::now(), totals(&node)));
                // Publish `sync_started` while holding the lock, so that subscribers receive it after the
                // `ring_changed` event for the current ring and before the next `ring_changed` event.
                node.ownership.inspect(|state| {
                    let (ring, slots) = (node.ring().fingerprint(), state.out_of_sync.slots().len());
                    let payload = EventPayload::SyncStarted { node_id: node.id().clone(), ring, slots };
                    node.publish("sync_started", payload);
                });
            }
            Some((at, before)) if is_done => {
                current_sync = None;
                publish_done(&node, at, before);
            }
            _ => {}
        }
        tokio::select! {
            biased;
            Some(Ok(member)) = pushing.join_next(), if !pushing.is_empty() => drop(active.remove(&member)),
            () = node.ownership.sync_needed.notified() => {}
        }
    }
}

impl Node {
    /// Updates the sync state by calling `change` with the state and the current placement.
    pub(crate) fn update_sync<T>(&self, change: impl FnOnce(&mut SyncState, &Placement) -> T) -> T {
        self.ownership.update(change)
    }

    /// Schedules a sync of `slot` to its other owners. Called when those owners may be missing one of this
    /// node's records.
    pub(crate) fn mark_out_of_sync(&self, slot: Slot) {
        self.ownership.update_and_sync(|state, placement| {
            let others = placement.ring.owners(slot).filter(|owner| **owner != self.id);
            others.for_each(|owner| state.out_of_sync.mark(slot, owner));
        });
    }

    /// Syncs every slot with its other owners, and waits until all slots are in sync. Only one rebalance runs
    /// at a time.
    ///
    /// # Errors
    /// Fails if the node is shutting down, or if the rebalance stalls because a member is not accepting
    /// records.
    pub async fn rebalance(&self) -> Result<SyncReport, NodeError> {
        let _guard = self.rebalancing.lock().await;
        if self.lifecycle.is_leaving() {
            return Err(NodeError::Overloaded("the node is shutting down".into()));
        }
        let (started, before) = (Instant::now(), totals(self));
        self.mark_all_out_of_sync();
        let mut in_sync = self.ownership.watch_in_sync();
        loop {
            let progress = (totals(self).keys, self.under_replicated_slots());
            match timeout(STALLED_AFTER, in_sync.wait_for(|in_sync| *in_sync)).await {
                Ok(Ok(_)) => return Ok(report(self, started, before)),
                Ok(Err(_)) => return Err(NodeError::Overloaded("the node is shutting down".into())),
                Err(_) if progress != (totals(self).keys, self.under_replicated_slots()) => {}
                Err(_) => return Err(self.stalled_error()),
            }
        }
    }

    fn stalled_error(&self) -> NodeError {
        let members =
            |state: &SyncState| state.out_of_sync.members().map(NodeId::to_string).collect::<Vec<_>>();
        let (members, slots) = (self.ownership.inspect(members).join(", "), self.under_replicated_slots());
        let seconds = STALLED_AFTER.as_secs();
        NodeError::ForwardFailed(format!(
            "rebalance timed out after {seconds} s without progress; sync will continue in the background ({slots} slots still need to be synced to {members})"
        ))
    }

    /// Schedules a sync of every slot to its owners. Used when this node does not know which records the
    /// owners have.
    pub(crate) fn mark_all_out_of_sync(&self) {
        self.update_sync(|state, placement| state.out_of_sync.mark_everything(&self.id, &placement.ring));
        self.ownership.trigger_sync();
    }

    /// Returns the number of slots in which another owner may be missing some of this node's records.
    #[must_use]
    pub fn under_replicated_slots(&self) -> usize {
        self.ownership.inspect(|state| state.out_of_sync.slots().len())
    }
}

/// Sends records to one member until that member is in sync or is no longer in the cluster. Returns the
/// member's ID.
async fn push(node: Node, member: NodeId) -> NodeId {
    loop {
        let (slots, ring) = node.update_sync(|state, placement| {
            (state.out_of_sync.start_push(&member), placement.ring.fingerprint())
        });
        if slots.is_empty() {
            return member;
        }
        // Start over when the ring changes. The new ring may have orphaned slots, which cannot wait, and the member
        // may be delaying a reply until it has the previous ring, which may now never happen.
        tokio::select! {
            biased;
            () = node.ownership.wait_for_ring(|current| current.fingerprint() != ring) => {}
            () = push_once(&node, &member, slots) => {}
        }
    }
}

/// Makes one attempt to sync `slots` to `member`, and waits until the next one is due. Cancellation leaves the
/// unfinished slots out of sync.
async fn push_once(node: &Node, member: &NodeId, mut slots: SlotSet) {
    let resume_at = defer_for_paused(node, member, &mut slots).await;
    let mut attempt = Attempt { node, member, to_delegate: SlotSet::empty(), is_done: true };
    let is_done = attempt.run(slots).await.unwrap_or_else(|error| {
        debug!(%member, %error, "failed to sync records to member; retrying");
        false
    });
    if !is_done {
        node.metrics.sync_failures.inc();
        sleep(RETRY_DELAY).await;
    } else if let Some(resume_at) = resume_at {
        sleep_until(resume_at.min(Instant::now() + RETRY_DELAY)).await;
    }
}

/// Postpones a large transfer to `member` if another node was recently declared dead. The dead node might
/// just be paused, and its return would make the transfer unnecessary. If it refuses connections, it has
/// really crashed, so nothing is postponed.
///
/// Two kinds of slots are never postponed, because clients would notice the delay: slots whose primary is
/// `member`, and slots that this node no longer owns.
///
/// Removes the postponed slots from `slots`. Returns the time at which to resume them, or `None` if nothing
/// is postponed.
async fn defer_for_paused(node: &Node, member: &NodeId, slots: &mut SlotSet) -> Option<Instant> {
    let (members, now) = (node.members(), node.clock.uptime_ms());
    let dead = members.iter().filter(|member| member.status == Status::Unhealthy);
    let dead = dead.max_by_key(|dead| dead.since).filter(|dead| now < dead.since + RETURN_WAIT_MS)?;
    let (placement, mut deferred) = (node.ownership.placement_full(), slots.clone());
    deferred.retain(|slot| placement.owns(slot) && placement.ring.primary(slot) != Some(member));
    if node.local.store.parts(&deferred, LARGE_TRANSFER).len() <= 1 {
        return None;
    }
    let deadline = Instant::now() + SILENCE_TIMEOUT;
    let ping = node.links.call_directly((&dead.node_id, dead.address), &Request::Ping, deadline).await;
    if matches!(ping, Err(LinkError::Refused(_))) {
        return None;
    }
    slots.subtract(&deferred);
    Some(node.clock.instant_at(dead.since + RETURN_WAIT_MS))
}

/// One attempt to sync a member.
struct Attempt<'a> {
    node: &'a Node,
    member: &'a NodeId,
    /// The slots in which some unreachable node may be missing writes. After the transfer, this node asks
    /// `member` to sync these slots to the unreachable node.
    to_delegate: SlotSet,
    is_done: bool,
}

impl Attempt<'_> {
    /// Sends the member the records that it is missing in `slots`, and marks each slot as in sync once the
    /// member has acknowledged them. Returns `false` if the member did not acknowledge all records.
    async fn run(&mut self, slots: SlotSet) -> Result<bool, NodeError> {
        let (node, member) = (self.node, self.member);
        // First finish the slots with matching digests, so that the member can serve them while the other
        // slots are transferred.
        let mut differing = self.finish_equal(&slots).await?;
        if !is_injected("orphans-wait") {
            let orphaned =
                node.ownership.inspect(|state| differing.intersection(state.out_of_sync.orphaned()));
            differing.subtract(&orphaned);
            self.transfer_all(orphaned).await?;
        }
        self.transfer_all(differing).await?;
        if !self.to_delegate.is_empty() {
            // The unreachable members may have missed more writes during the transfer, so look up again which
            // slots each of them needs.
            node.delegate(member, node.out_of_sync_for_unreachable(member, &self.to_delegate)).await?;
            node.update_sync(|state, _| state.out_of_sync.acknowledge(member, &self.to_delegate));
        }
        Ok(self.is_done)
    }

    /// Transfers slots whose digests differ: first their most recently used entries, then one chunk at a time.
    async fn transfer_all(&mut self, differing: SlotSet) -> Result<(), NodeError> {
        let (node, member, ring) = (self.node, self.member, self.node.ring());
        if node.local.chunks(&differing).len() > 1 {
            self.offer_recent(&differing).await?;
        }
        // A new owner may receive the same slots from two senders: a current owner and a former owner. The
        // former owner goes through the slots in reverse order, so the senders meet in the middle. From there
        // on the digests already match, so neither sender repeats the other's work.
        let (mut kept, mut given_up) = (differing.clone(), differing);
        kept.retain(|slot| ring.owns(node.id(), slot));
        given_up.subtract(&kept);
        let chunks =
            node.local.chunks(&kept).into_iter().chain(node.local.chunks(&given_up).into_iter().rev());
        for (number, mut chunk) in chunks.enumerate() {
            // After a ring change, the member may no longer own these slots.
            chunk = chunk.intersection(&node.ownership.inspect(|state| state.out_of_sync.of(member)));
            if number > 0 {
                chunk = self.finish_equal(&chunk).await?;
            }
            self.transfer(chunk).await?;
        }
        Ok(())
    }

    /// Finishes syncing the slots that need no transfer: either they are empty on this node, or their digests
    /// match the member's. Returns the slots that differ.
    async fn finish_equal(&mut self, slots: &SlotSet) -> Result<SlotSet, NodeError> {
        let digests = self.node.local.digests(slots);
        let held: SlotSet = digests.iter().map(|(slot, _)| *slot).collect();
        // There are no records to send for a slot that is empty on this node. In a new cluster, every slot is
        // empty.
        let mut empty = slots.clone();
        empty.subtract(&held);
        low_water::send(self.node, self.member, &empty).await?;
        self.node.update_sync(|state, _| state.out_of_sync.acknowledge(self.member, &empty));
        if held.is_empty() {
            return Ok(held);
        }
        let differing = match self.node.sync_call(self.member, &Request::Digests(digests)).await {
            Ok(Reply::Differing(slots)) => held.intersection(&slots.into_iter().collect()),
            Ok(other) => return Err(unexpected(self.member, &other)),
            Err(error) if error.is_request_specific() => {
                debug!(member = %self.member, %error, "digest comparison failed; assuming that all slots differ");
                held.clone()
            }
            Err(error) => return Err(error.into()),
        };
        let mut equal = held;
        equal.subtract(&differing);
        low_water::send(self.node, self.member, &equal).await?;
        self.acknowledge(equal);
        Ok(differing)
    }

    /// Sends the member the most recently used entries in `slots`, unless it already has them.
    async fn offer_recent(&self, slots: &SlotSet) -> Result<(), NodeError> {
        let (node, store, mut slots) = (self.node, &self.node.local.store, slots.clone());
        // Skip the slots that this node no longer owns, because their other owners send the same entries. Do
        // not skip them if this node is leaving the cluster or they are orphaned.
        if !node.lifecycle.is_leaving() {
            let orphaned = node.ownership.inspect(|state| state.out_of_sync.orphaned().clone());
            let placement = node.ownership.placement();
            slots.retain(|slot| placement.owns(slot) || orphaned.contains(slot));
        }
        for part in store.parts(&slots, RECENT_SHARE * RECORDS_PER_CHUNK) {
            let recent =
                block_in_place(|| store.recent_summaries(&part, RECENT_SHARE, node.clock.uptime_ms()));
            node.offer(self.member, &recent, Purpose::Sync).await.error.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Sends the member the records that it needs in `slots`. A slot stays out of sync if any of its records
    /// goes unacknowledged.
    async fn transfer(&mut self, mut slots: SlotSet) -> Result<(), NodeError> {
        let (node, member, count) = (self.node, self.member, slots.len());
        if count == 0 {
            return Ok(());
        }
        let mut records = node.local.summaries(&slots, node.clock.uptime_ms());
        // Entries go first. The member may drop a tombstone at once, and would then reject them as possibly stale.
        records.sort_by_key(|record| !record.is_live);
        let OfferResult { error, unanswered, undelivered, mut doubtful, doubtful_entries, .. } =
            node.offer(member, &records, Purpose::Sync).await;
        error.map_or(Ok(()), Err)?;
        slots.subtract(&unanswered);
        slots.subtract(&undelivered);
        low_water::send(node, member, &slots).await?;
        // With `--copies 1`, an entry is lost if the member rejects it as possibly stale, so log a warning.
        // With more replicas, the member can still get the entry from another owner.
        if doubtful_entries > 0 && node.copies() == 1 {
            node.metrics.sync_skipped.inc_by(doubtful_entries as u64);
            if node.log_limiter.should_log("doubtful entries") {
                warn!(
                    %member, entries = doubtful_entries, log_rate_limited = true,
                    "entries discarded during handoff: the new owner cannot tell whether they are stale"
                );
            }
        }
        // `doubtful` holds the slots in which the member rejected a record as possibly stale. Retry a slot
        // only if this node still owns it. A former owner receives no more updates, so it can never prove
        // that its record is current. Giving up on a record causes at worst a cache miss.
        let placement = node.ownership.placement_full();
        doubtful.retain(|slot| placement.owns(slot) && slots.contains(slot));
        node.update_sync(|state, _| state.out_of_sync.acknowledge_missed(member, &doubtful));
        slots.subtract(&doubtful);
        self.is_done &= slots.len() == count;
        self.acknowledge(slots);
        Ok(())
    }

    /// Marks `slots` as in sync: the member now has all of this node's writes in them.
    ///
    /// A slot goes into `to_delegate` instead if some unreachable node may be missing writes in it. Such a
    /// slot is marked later, once the member has agreed to sync the unreachable node.
    fn acknowledge(&mut self, mut slots: SlotSet) {
        for (_, behind) in self.node.out_of_sync_for_unreachable(self.member, &slots) {
            slots.subtract(&behind);
            self.to_delegate.add(&behind);
        }
        self.node.update_sync(|state, _| state.out_of_sync.acknowledge(self.member, &slots));
    }
}

/// Returns the cumulative sync statistics of this process.
fn totals(node: &Node) -> SyncReport {
    report(node, Instant::now(), SyncReport::default())
}

/// Returns the statistics of the sync that began at `started`. `before` is a snapshot of the totals at that
/// time.
fn report(node: &Node, started: Instant, before: SyncReport) -> SyncReport {
    let metrics = &node.metrics;
    SyncReport {
        keys: metrics.sync_keys.get() - before.keys,
        bytes: metrics.sync_bytes.get() - before.bytes,
        failed: metrics.sync_failures.get() - before.failed,
        skipped: metrics.sync_skipped.get() - before.skipped,
        duration_ms: started.elapsed().as_millis() as u64,
    }
}

fn publish_done(node: &Node, started: Instant, before: SyncReport) {
    let report = report(node, started, before);
    *node.last_move.lock() = Some((node.clock.uptime_ms(), Duration::from_millis(report.duration_ms)));
    let SyncReport { keys, bytes, failed, skipped, duration_ms } = report;
    let has_activity = keys > 0 || failed > 0 || skipped > 0;
    // Log at most one small sync per minute, because a flapping member causes many of them.
    let is_large = keys >= 100 || skipped > 0;
    if has_activity && (is_large || node.log_limiter.should_log("sync complete")) {
        info!(keys, bytes, failed, skipped, duration_ms, "sync complete");
    }
    node.publish("sync_done", EventPayload::SyncDone { node_id: node.id().clone(), report });
}

/// How long a stopping node waits for other members to take over its pending syncs. A member may wait for a
/// lease to expire before it replies, so the timeout is one lease duration plus 400 ms for network delay.
const FINAL_DELEGATION_TIMEOUT: Duration = Duration::from_millis(Leases::LEASE_MS + 400);

/// A member and the slots in which it may be missing writes.
type Delegated = (NodeId, SlotSet);

impl Node {
    /// Returns the unreachable members, other than `member`, that may be missing writes in `slots`. Each is
    /// paired with its affected slots.
    fn out_of_sync_for_unreachable(&self, member: &NodeId, slots: &SlotSet) -> Vec<Delegated> {
        let placement = self.ownership.placement();
        let is_unreachable = |lagging: &NodeId| {
            let address = placement.addresses.get(lagging);
            // Use a fixed timeout, not one that grows under load. An unreachable member waits only a limited
            // time for this node, and then serves requests without the writes that it missed. Before that
            // happens, this node must ask another member to deliver those writes.
            address.is_none_or(|address| self.links.time_since_contact(*address) >= SILENT_AFTER)
        };
        self.ownership.inspect(|state| state.out_of_sync.of_others(member, slots, is_unreachable))
    }

    /// Asks `member` to sync other nodes on this node's behalf. `unacknowledged` lists each of those nodes
    /// with the slots in which it may be missing writes.
    ///
    /// # Errors
    /// Fails if `member` does not acknowledge the request.
    async fn delegate(&self, member: &NodeId, unacknowledged: Vec<Delegated>) -> Result<(), NodeError> {
        if unacknowledged.is_empty() || is_injected("undelegated") {
            return Ok(());
        }
        // Send the whole list in one request, because each request can take as long as a lease lasts; see
        // `accept_delegated`.
        let (request, deadline) = (Request::Delegate(unacknowledged), Instant::now() + BATCH_TIMEOUT);
        match self.call(member, &request, deadline).await? {
            Reply::Ack => Ok(()),
            other => Err(unexpected(member, &other)),
        }
    }

    /// Handles `Request::Delegate`: takes over syncing the listed slots to the listed members.
    ///
    /// Replies only after the leases that this node granted to those members have expired. Until then, the
    /// members could still serve stale reads from the slots.
    pub(crate) async fn accept_delegated(&self, delegated: Vec<Delegated>) -> Reply {
        if self.lifecycle.is_leaving() {
            return Reply::Leaving;
        }
        let until = self.update_sync(|state, placement| {
            let mut until = UptimeMs::default();
            for (lagging, mut slots) in delegated {
                // `lagging` is a member that may be missing writes. Skip the slots that it does not own. If
                // it becomes an owner later, that ring change schedules the sync.
                slots.retain(|slot| lagging != self.id && placement.ring.owns(&lagging, slot));
                state.out_of_sync.mark_missed(&slots, &lagging);
                if !slots.is_empty() {
                    until = until.max(state.leases.expiry_of(&lagging));
                }
            }
            until
        });
        self.ownership.trigger_sync();
        sleep_until(self.clock.instant_at(until)).await;
        Reply::Ack
    }

    /// Asks the remaining members to take over this node's unfinished syncs. Called before this node stops.
    pub(crate) async fn delegate_all(&self) {
        let placement = self.ownership.placement_full();
        let delegations = placement.others().map(async |(member, _)| {
            let owned = placement.ring.slots_owned(member);
            let slots = self.ownership.inspect(|state| state.out_of_sync.of_others(member, &owned, |_| true));
            if let Err(error) = self.delegate(member, slots).await {
                debug!(%member, %error, "failed to hand off pending slot syncs before shutdown");
            }
        });
        let _ = timeout(FINAL_DELEGATION_TIMEOUT, join_all(delegations)).await;
    }
}
