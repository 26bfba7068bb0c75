//! Sync: brings members up to date in the slots that are out of sync for them.
//!
//! For each member that may lack something, one task compares digests of the slots, and offers the records that this node
//! holds in those that differ; see [`super::transfer`]. After each batch the task pauses for as long as the batch took, or longer
//! if the batch was large, so that requests always find half of the link and of the processors free.
//!
//! A member that takes over records also learns which others lack them: this node *delegates* the slots that are out of sync for
//! members out of its reach. If only one node knew that, the knowledge would end with that node, and the member would answer from its
//! own memory without the write.
//!
//! Invariants: a slot stays out of sync for a member until the member has acknowledged every record that this node held there when the
//! push began, except those that it can never take. If there are any, it also has to know for whom out of this node's reach the slot is
//! out of sync, and no lease that it granted to one of those may still say otherwise.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info};

use super::transfer::BATCH_TIMEOUT;
use crate::model::{Leases, NodeId, Slot, SlotSet, SyncState, UptimeMs, is_planted};
use crate::node::error::unexpected;
use crate::node::leases::{lease::UNHEARD_FOR, placement::Placement};
use crate::node::members::events::News;
use crate::node::message::{Reply, Request};
use crate::node::{Node, NodeError};
use crate::runtime::{critical, task};

/// Pause before the next try with a member that did not acknowledge.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a rebalance waits for any progress.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// What sync has moved.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct SyncReport {
    /// Records that members acknowledged.
    pub keys: u64,
    /// Bytes of the values of these records.
    pub bytes: u64,
    /// How often something was not acknowledged. It is tried again.
    pub failed: u64,
    /// Records that a member cannot take.
    pub left_out: u64,
    /// Duration in milliseconds.
    pub duration_ms: u64,
}

/// Pushes all slots that are out of sync. Publishes an event when that begins, and when nothing is out of sync any more.
pub(crate) async fn run(node: Node) {
    let mut pushing = JoinSet::new();
    let mut busy: BTreeSet<NodeId> = BTreeSet::new();
    let mut began: Option<(Instant, SyncReport)> = None;
    loop {
        let members = node.0.ownership.look(|state| state.out_of_sync.members().cloned().collect::<Vec<_>>());
        for member in members {
            if busy.insert(member.clone()) {
                pushing.spawn(task(critical("sync", push(node.clone(), member))));
            }
        }
        let is_done = busy.is_empty() && node.0.ownership.is_in_sync();
        match began {
            None if !is_done => {
                began = Some((Instant::now(), totals(&node)));
                // Under the lock, so that it is told after the ring that it goes by, and before the next one.
                node.0.ownership.look(|state| {
                    let (ring, slots) = (node.ring().fingerprint(), state.out_of_sync.slots().len());
                    let news = News::SyncStarted { node_id: node.id().clone(), ring, slots };
                    node.publish("sync_started", news);
                });
            }
            Some((at, before)) if is_done => {
                began = None;
                tell_done(&node, at, before);
            }
            _ => {}
        }
        tokio::select! {
            biased;
            Some(Ok(member)) = pushing.join_next(), if !pushing.is_empty() => drop(busy.remove(&member)),
            () = node.0.ownership.sync_wanted.notified() => {}
        }
    }
}

impl Node {
    /// Changes the sync state, which goes with the ring in force.
    pub(crate) fn update_sync<T>(&self, change: impl FnOnce(&mut SyncState, &Placement) -> T) -> T {
        self.0.ownership.update(&self.0.local, change)
    }

    /// Marks a slot as out of sync for its other owners, because this node holds a record that they may lack.
    pub(crate) fn pass_on(&self, slot: Slot) {
        self.0.ownership.note(&self.0.local, |state, placement| {
            let others = placement.ring.owners(slot).filter(|owner| **owner != self.0.id);
            others.for_each(|owner| state.out_of_sync.mark(slot, owner));
        });
    }

    /// Compares all slots with their other owners and sends what those lack. Returns when that is done. Only one rebalance
    /// runs at a time.
    ///
    /// # Errors
    /// When there is no progress, because a member does not take what it lacks; or when the node is stopping.
    pub async fn rebalance(&self) -> Result<SyncReport, NodeError> {
        let _turn = self.0.rebalancing.lock().await;
        if self.is_leaving() {
            return Err(NodeError::Overloaded("the node is stopping".into()));
        }
        let (started, before) = (Instant::now(), totals(self));
        self.share_everything();
        let mut in_sync = self.0.ownership.follow_in_sync();
        loop {
            let progress = (totals(self).keys, self.under_replicated_slots());
            match timeout(STALLED_AFTER, in_sync.wait_for(|in_sync| *in_sync)).await {
                Ok(Ok(_)) => return Ok(report(self, started, before)),
                Ok(Err(_)) => return Err(NodeError::Overloaded("the node is stopping".into())),
                Err(_) if progress != (totals(self).keys, self.under_replicated_slots()) => {}
                Err(_) => return Err(self.stalled()),
            }
        }
    }

    fn stalled(&self) -> NodeError {
        let members =
            |state: &SyncState| state.out_of_sync.members().map(NodeId::to_string).collect::<Vec<_>>();
        let (members, slots) = (self.0.ownership.look(members).join(", "), self.under_replicated_slots());
        let seconds = STALLED_AFTER.as_secs();
        NodeError::ForwardFailed(format!(
            "nothing was taken for {seconds} s: {slots} slots are still to be compared with {members}; it goes on in the background"
        ))
    }

    /// Marks all slots as out of sync for their owners, because this node does not know what they hold.
    pub(crate) fn share_everything(&self) {
        self.update_sync(|state, placement| state.out_of_sync.mark_everything(&self.0.id, &placement.ring));
        self.0.ownership.want_sync();
    }

    /// Waits until nothing has been out of sync for `quiet`.
    pub(crate) async fn wait_until_quiet(&self, quiet: Duration) {
        let mut in_sync = self.0.ownership.follow_in_sync();
        // The wait fails when the node is dropped.
        while in_sync.wait_for(|in_sync| *in_sync).await.is_ok() {
            if timeout(quiet, in_sync.wait_for(|in_sync| !in_sync)).await.is_err() {
                return;
            }
        }
    }

    /// How many slots have an owner that may lack something that this node holds.
    #[must_use]
    pub fn under_replicated_slots(&self) -> usize {
        self.0.ownership.look(|state| state.out_of_sync.slots().len())
    }
}

/// Pushes to one member until no slot waits for it, or it is not a member any more. Returns the member.
async fn push(node: Node, member: NodeId) -> NodeId {
    loop {
        let slots = node.update_sync(|state, _| state.out_of_sync.begin(&member));
        if slots.is_empty() {
            return member;
        }
        let is_done = bring_up_to_date(&node, &member, &slots).await.unwrap_or_else(|error| {
            debug!(%member, %error, "could not bring a member up to date; trying again");
            false
        });
        if !is_done {
            node.0.metrics.sync_failures.inc();
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Brings a member what it lacks in these slots, and notes which ones it has acknowledged. False if some are left.
async fn bring_up_to_date(node: &Node, member: &NodeId, slots: &SlotSet) -> Result<bool, NodeError> {
    let mut is_done = true;
    // Slots that members out of this node's reach may lack something of, too.
    let mut to_delegate = SlotSet::empty();
    let mut acknowledge = |mut slots: SlotSet, left: &SlotSet| {
        slots.subtract(left);
        for (_, lacking) in node.out_of_sync_besides(member, &slots) {
            slots.subtract(&lacking);
            to_delegate.add(&lacking);
        }
        node.update_sync(|state, _| state.out_of_sync.acknowledge(member, &slots));
    };
    // Equal slots are acknowledged first, so that the member can answer for them while the rest is on its way.
    let mut differing = SlotSet::empty();
    for mut part in node.0.local.parts(slots) {
        let digests = node.0.local.digests(&part, node.uptime_ms());
        let held = digests.iter().map(|(slot, _)| *slot).collect();
        // The member can lack nothing in a slot where this node holds nothing. In a new cluster, these are all slots.
        part.subtract(&held);
        node.update_sync(|state, _| state.out_of_sync.acknowledge(member, &part));
        if !held.is_empty() {
            let left = compare(node, member, digests, &held).await?;
            differing.add(&left);
            acknowledge(held, &left);
        }
    }
    for part in node.0.local.parts(&differing) {
        let heads = node.0.local.heads(&part, node.uptime_ms());
        let left = node.offer(member, &heads, false).await?.postponed;
        is_done &= left.is_empty();
        acknowledge(part, &left);
    }
    if !to_delegate.is_empty() {
        // The pairs are read again, because more may have been marked.
        node.delegate(member, node.out_of_sync_besides(member, &to_delegate)).await?;
        node.update_sync(|state, _| state.out_of_sync.acknowledge(member, &to_delegate));
    }
    Ok(is_done)
}

/// The slots, of these, in which the member holds something else than this node.
async fn compare(
    node: &Node,
    member: &NodeId,
    digests: Vec<(Slot, u64)>,
    slots: &SlotSet,
) -> Result<SlotSet, NodeError> {
    match node.inquire(member, &Request::Digests(digests)).await {
        Ok(Reply::Differ(slots)) => Ok(slots.into_iter().collect()),
        Ok(other) => Err(unexpected(member, &other)),
        Err(error) if error.is_of_request() => {
            debug!(%member, %error, "some digests were not compared");
            Ok(slots.clone())
        }
        Err(error) => Err(error.into()),
    }
}

/// What sync has moved since this process started.
fn totals(node: &Node) -> SyncReport {
    report(node, Instant::now(), SyncReport::default())
}

/// What sync has moved since the moment `started`, at which the totals were `before`.
fn report(node: &Node, started: Instant, before: SyncReport) -> SyncReport {
    let metrics = &node.0.metrics;
    SyncReport {
        keys: metrics.sync_keys.get() - before.keys,
        bytes: metrics.sync_bytes.get() - before.bytes,
        failed: metrics.sync_failures.get() - before.failed,
        left_out: metrics.sync_left_out.get() - before.left_out,
        duration_ms: started.elapsed().as_millis() as u64,
    }
}

fn tell_done(node: &Node, started: Instant, before: SyncReport) {
    let report = report(node, started, before);
    *node.0.last_move.lock() = Some((node.uptime_ms(), Duration::from_millis(report.duration_ms)));
    let SyncReport { keys, bytes, failed, left_out, duration_ms } = report;
    let is_news = keys > 0 || failed > 0 || left_out > 0;
    // A member that comes and goes causes many small syncs. At most one a minute is logged.
    let is_large = keys >= 100 || left_out > 0;
    if is_news && (is_large || node.0.complaints.is_due("brought up to date")) {
        info!(keys, bytes, failed, left_out, duration_ms, "brought the members up to date");
    }
    node.publish("sync_done", News::SyncDone { node_id: node.id().clone(), report });
}

/// How long delegation may take when this node stops before sync is complete: one lease, and 400 ms for the messages.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_millis(Leases::LEASE_MS + 400);

/// A member, and the slots in which it may lack writes.
type Delegated = (NodeId, SlotSet);

impl Node {
    /// Which of these slots are out of sync for other members than `member` that this node cannot reach now.
    fn out_of_sync_besides(&self, member: &NodeId, slots: &SlotSet) -> Vec<Delegated> {
        let placement = self.0.ownership.placement();
        let is_away = |lagging: &NodeId| {
            let address = placement.addresses.get(lagging);
            // This node's patience does not count: the member may have less of it, and stop waiting for this node's report.
            address.is_none_or(|address| self.0.links.unheard_for(*address) >= UNHEARD_FOR)
        };
        self.0.ownership.look(|state| state.out_of_sync.besides(member, slots, is_away))
    }

    /// Has a member bring others up to date in the slots that are out of sync for them.
    ///
    /// # Errors
    /// If the member does not confirm that.
    async fn delegate(&self, member: &NodeId, unacknowledged: Vec<Delegated>) -> Result<(), NodeError> {
        if unacknowledged.is_empty() || is_planted("undelegated") {
            return Ok(());
        }
        // One request for all of them, because the reply waits for the end of their leases.
        let (request, deadline) = (Request::Delegate(unacknowledged), Instant::now() + BATCH_TIMEOUT);
        match self.call(member, &request, deadline).await? {
            Reply::Noted => Ok(()),
            other => Err(unexpected(member, &other)),
        }
    }

    /// Marks slots out of sync for other members, because another node asks for it. Replies when those can no longer rely on a lease
    /// of this node that leaves these slots out.
    pub(crate) async fn accept_delegated(&self, delegated: Vec<Delegated>) -> Reply {
        if self.is_leaving() {
            return Reply::Leaving;
        }
        let until = self.update_sync(|state, placement| {
            let mut until = UptimeMs::default();
            for (lagging, mut slots) in delegated {
                // If the member comes to own another slot later, the ring change marks that slot.
                slots.retain(|slot| lagging != self.0.id && placement.ring.owns(&lagging, slot));
                state.out_of_sync.mark_all(&slots, &lagging);
                if !slots.is_empty() {
                    until = until.max(state.leases.end_of(&lagging));
                }
            }
            until
        });
        self.0.ownership.want_sync();
        sleep_until(self.instant_at(until)).await;
        Reply::Noted
    }

    /// Tells the members that stay which slots this node leaves out of sync when it stops.
    pub(crate) async fn delegate_all(&self) {
        let placement = self.0.ownership.placement_full();
        let told = placement.others().map(async |(member, _)| {
            let owned = placement.ring.slots_owned(member);
            let slots = self.0.ownership.look(|state| state.out_of_sync.besides(member, &owned, |_| true));
            if let Err(error) = self.delegate(member, slots).await {
                debug!(%member, %error, "a member does not take over the slots that are out of sync");
            }
        });
        let _ = timeout(LAST_WORDS_TIMEOUT, join_all(told)).await;
    }
}
