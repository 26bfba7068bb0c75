//! Removes stale entries that a sync cannot overwrite, because the sender no longer has the newer record.
//!
//! For example, node B misses the deletion of a key, and node A later drops the tombstone. When A syncs B, it
//! has nothing to send for that key, so B would keep the deleted value. Evicting an entry has the same
//! effect.
//!
//! To detect this, each node keeps a timestamp per slot, the *low-water mark*. The node still has every write
//! that it received after that time. Evicting or dropping a record raises the mark to that record's last-use
//! time.
//!
//! A sends its marks at the end of the sync. Suppose that a slot's mark is 10:05, and B has been missing
//! writes since 10:00. A write from 10:02 could then be gone from A without ever having reached B.
//!
//! B therefore checks each of its entries in that slot. It keeps an entry if A also has it, or if another
//! up-to-date owner does. Otherwise, the entry has been deleted, has expired or has been evicted on those
//! nodes, so B can safely remove it.
//!
//! Invariant: A does not consider B up to date in the slot until B has finished this check.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::transfer::{BATCH_LIMITS, BATCH_TIMEOUT};
use crate::link::{ItemSize, into_batches};
use crate::node::error::unexpected;
use crate::node::message::{Refusal, Reply, Request};
use crate::node::request::route::Backoff;
use crate::node::{Node, NodeError};
use crate::ring::Fingerprint;
use crate::store::Summary;
use crate::types::{Key, Moment, NodeId, Slot, SlotSet, Version};

/// The maximum number of slots in one message, which bounds the work that the receiver does before it
/// replies.
const SLOTS_MAX: usize = 256;

/// A node's low-water marks for some slots. A mark is a point in time: the node may have evicted or dropped
/// records that were last used at or before that time, but none that were used later.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LowWaterMarks {
    sender: NodeId,
    ring: Fingerprint,
    /// One tuple per slot: the slot, the age of its low-water mark in milliseconds, and whether the receiver
    /// may have missed writes in the slot.
    marks: Vec<(Slot, u64, bool)>,
}

/// Sends this node's low-water marks for `slots` to `member`, and waits until the member has removed its
/// stale entries.
///
/// # Errors
/// Fails if the member cannot be reached or cannot check its entries yet.
pub(super) async fn send(node: &Node, member: &NodeId, slots: &SlotSet) -> Result<(), NodeError> {
    let missed = node.ownership.inspect(|state| state.out_of_sync.missed(member));
    let states = node.local.store.slot_states(slots).into_iter();
    let marks: Vec<_> = states.filter_map(|(slot, state)| Some((slot, state.low_water_mark()?))).collect();
    for marks in marks.chunks(SLOTS_MAX) {
        let now = node.clock.uptime_ms();
        let marks =
            marks.iter().map(|(slot, mark)| (*slot, mark.age_ms(now), missed.contains(*slot))).collect();
        let ring = node.ring().fingerprint();
        let request = Request::LowWaterMarks(LowWaterMarks { sender: node.id().clone(), ring, marks });
        match node.sync_call(member, &request).await? {
            Reply::Ack => {}
            Reply::Refused(refusal) => return Err(refusal.into()),
            other => return Err(unexpected(member, &other)),
        }
    }
    Ok(())
}

/// Handles `Request::LowWaterMarks`. Removes the local entries that may be stale. Then raises each slot's
/// low-water mark to the sender's, because the records that the sender evicted may be missing here too.
pub(crate) async fn receive(node: &Node, theirs: LowWaterMarks, deadline: Instant) -> Reply {
    let now = Moment::from(node.clock.uptime_ms());
    let mut backoff = Backoff::until(deadline.min(Instant::now() + BATCH_TIMEOUT / 2));
    // `remove_stale` fails until the owners have agreed on a ring, which usually takes less than a second.
    while remove_stale(node, &theirs, now).await.is_err() {
        if !backoff.wait().await {
            return Reply::Refused(Refusal::NotSynced);
        }
    }
    for (slot, age_ms, _) in theirs.marks {
        node.local.store.raise_low_water_mark(slot, now - age_ms);
    }
    Reply::Ack
}

async fn remove_stale(node: &Node, theirs: &LowWaterMarks, received: Moment) -> Result<(), NodeError> {
    let (placement, now) = (node.ownership.placement_full(), node.clock.uptime_ms());
    let doubtful: SlotSet = node.ownership.inspect(|state| {
        let missed = theirs.marks.iter().filter(|(.., missed)| *missed);
        let is_doubtful = |(slot, age_ms, _): &&(Slot, u64, bool)| {
            received - *age_ms >= state.synced_at.get(&placement, *slot, now)
                && !state.synced_at.is_outvoted(&theirs.sender)
        };
        missed.filter(is_doubtful).map(|(slot, ..)| *slot).collect()
    });
    // Refuse the request until both nodes use the same ring. Before that, this node may underestimate how
    // long it has been missing writes, and so check too few slots. For example, it may not know yet that it
    // was on the minority side of a partition.
    let has_missed = theirs.marks.iter().any(|(.., missed)| *missed);
    if has_missed && theirs.ring != placement.ring.fingerprint() {
        return Err(Refusal::NotSynced.into());
    }
    for slots in node.local.chunks(&doubtful) {
        let mut entries = node.local.summaries(&slots, node.clock.uptime_ms());
        entries.retain(|entry| entry.is_live);
        let mut by_owner: BTreeMap<&NodeId, SlotSet> = BTreeMap::new();
        for slot in slots.iter() {
            let others =
                placement.ring.owners(slot).filter(|owner| ![node.id(), &theirs.sender].contains(owner));
            others.for_each(|owner| by_owner.entry(owner).or_default().insert(slot));
        }
        // Keep an entry if the sender has the same or an older version of it. The sender cannot have seen a
        // newer write, because that write would have replaced its copy.
        entries = without_held(node, &theirs.sender, None, entries).await?;
        for (owner, shared) in by_owner {
            let (asked, others) = entries.into_iter().partition(|entry| shared.contains(entry.key.slot()));
            entries = without_held(node, owner, Some(theirs.ring), asked).await?;
            entries.extend(others);
        }
        let removed = entries.iter().filter(|entry| node.local.store.discard(&entry.key, entry.version));
        node.metrics.discarded_entries.inc_by(removed.count() as u64);
    }
    Ok(())
}

/// Filters out the entries that `member` has in the same or an older version, and returns the rest. If
/// `current_in` is set, only the slots in which `member` is up to date count; see [`Request::Holds`].
async fn without_held(
    node: &Node,
    member: &NodeId,
    current_in: Option<Fingerprint>,
    entries: Vec<Summary>,
) -> Result<Vec<Summary>, NodeError> {
    let mut rest = Vec::new();
    for batch in into_batches(entries, BATCH_LIMITS, |entry| ItemSize::of(&entry.key)) {
        let keys = batch.iter().map(|entry| entry.key.clone()).collect();
        let held = ask_held(node, member, keys, current_in, Instant::now() + BATCH_TIMEOUT).await?;
        let is_confirmed = |index: u32, entry: &Summary| {
            held.binary_search_by_key(&index, |(index, _)| *index).is_ok_and(|at| held[at].1 <= entry.version)
        };
        let missing = (0..).zip(batch).filter(|(index, entry)| !is_confirmed(*index, entry));
        rest.extend(missing.map(|(_, entry)| entry));
    }
    Ok(rest)
}

/// Returns the index and version of each key in `keys` that exists on `member`, in index order. `member` may
/// be this node.
///
/// # Errors
/// Fails if the member cannot be reached or refuses; see [`Request::Holds`].
pub(crate) async fn ask_held(
    node: &Node,
    member: &NodeId,
    keys: Vec<Key>,
    current_in: Option<Fingerprint>,
    deadline: Instant,
) -> Result<Vec<(u32, Version)>, NodeError> {
    let reply = match member == node.id() {
        true => held(node, &keys, current_in),
        false => node.call(member, &Request::Holds { keys, current_in }, deadline).await?,
    };
    match reply {
        Reply::Held(indexes) => Ok(indexes),
        Reply::Refused(refusal) => Err(refusal.into()),
        other => Err(unexpected(member, &other)),
    }
}

/// Handles [`Request::Holds`].
pub(crate) fn held(node: &Node, keys: &[Key], current_in: Option<Fingerprint>) -> Reply {
    let (placement, now) = (node.ownership.placement(), node.clock.uptime_ms());
    let mut held = Vec::new();
    for (index, key) in (0..).zip(keys) {
        let Some(current) = node.local.store.current(key, now).filter(|current| current.is_live()) else {
            continue;
        };
        match current_in {
            Some(ring) if ring == placement.ring.fingerprint() && placement.has_missed(key.slot()) => {
                // This node has missed writes in the slot, so its entry may be stale. Leave the key out of
                // the reply. The risk is that the requester then deletes a valid copy. To restore that copy,
                // schedule a sync of the slot to the other owners.
                node.mark_out_of_sync(key.slot());
            }
            Some(ring)
                if ring != placement.ring.fingerprint() || node.ownership.lag_ms(key.slot(), now) > 0 =>
            {
                return Reply::Refused(Refusal::NotSynced);
            }
            _ => held.push((index, current.version)),
        }
    }
    Reply::Held(held)
}
