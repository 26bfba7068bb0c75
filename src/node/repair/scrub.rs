//! Scrub: background anti-entropy between this node and the other owners of its slots (its co-owners). The
//! `sync` module repairs only the slots in which a member is suspected of missing writes. Scrub finds the
//! differences that went unnoticed.
//!
//! Each round compares the digests of one range of slots. Where the digests differ, it compares a limited
//! sample of record versions. A round is skipped while a sync is pending.
//!
//! Invariant: scrub only replaces stale records and never restores missing ones. A co-owner may be missing a
//! record because it evicted the record or never had space for it. Resending the record would only force the
//! co-owner to evict another one.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{debug, warn};

use super::transfer::Purpose;
use crate::node::message::{Reply, Request};
use crate::node::{Node, NodeError};
use crate::types::{NodeId, Slot, Version};

/// The interval between rounds. Each round compares one range of slots, which takes a few milliseconds in a
/// store with a million entries. A full pass over all slots takes three minutes.
const PERIOD: Duration = Duration::from_secs(5);
const RANGES: usize = 36;
/// The maximum number of record versions that one scrub round compares with each co-owner. The records come
/// from at most `SLOTS_MAX` slots.
const VERSIONS_MAX: usize = 1024;
const SLOTS_MAX: usize = 256;
/// The minimum age of a record for scrubbing. Newer records are skipped, because their replication may still
/// be in progress.
const MIN_AGE_MS: u64 = 5000;

/// Compares one range of slots with their other owners every `PERIOD`, until the node stops.
pub(crate) async fn run(node: Node) {
    for round in 0.. {
        sleep(PERIOD).await;
        // Skip this round if a sync is pending, because sync already compares the replicas.
        if node.ownership.is_in_sync() && !node.lifecycle.is_leaving() {
            scrub(&node, round).await;
        }
    }
}

async fn scrub(node: &Node, round: usize) {
    let placement = node.ownership.placement_full();
    if placement.ring.members().len() == 1 {
        return;
    }
    let mut range = placement.ring.slots_owned(node.id());
    range.retain(|slot| slot.index() * RANGES / usize::from(Slot::COUNT) == round % RANGES);
    let mut by_owner: BTreeMap<&NodeId, Vec<(Slot, u64)>> = BTreeMap::new();
    for (slot, digest) in node.local.digests(&range) {
        for owner in placement.ring.owners(slot).filter(|owner| *owner != node.id()) {
            by_owner.entry(owner).or_default().push((slot, digest));
        }
    }
    for (member, digests) in by_owner {
        match compare(node, member, digests, round).await {
            Ok(0) => {}
            Ok(transferred) => warn!(%member, transferred, "scrub repaired stale records on a co-owner"),
            Err(error) => debug!(%member, %error, "scrub failed to compare records with a co-owner"),
        }
    }
}

/// Replaces a co-owner's stale records with this node's newer versions. Returns the number of records
/// transferred.
async fn compare(
    node: &Node,
    member: &NodeId,
    digests: Vec<(Slot, u64)>,
    round: usize,
) -> Result<usize, NodeError> {
    let Ok(Reply::Differing(mut slots)) = node.sync_call(member, &Request::Digests(digests)).await else {
        return Ok(0);
    };
    if slots.is_empty() {
        return Ok(0);
    }
    let first = round % slots.len();
    slots.rotate_left(first);
    let mut records =
        node.local.summaries(&slots.into_iter().take(SLOTS_MAX).collect(), node.clock.uptime_ms());
    // If the wall clock was set back, records would look too recent to scrub. To avoid that, never let `now`
    // fall behind the timestamp of the newest version.
    let now = node.clock.wall().max(Version::new(node.local.latest(), 0).unix_ms());
    records.retain(|record| record.version.unix_ms() + MIN_AGE_MS < now);
    records.truncate(VERSIONS_MAX);
    let offered = node.offer(member, &records, Purpose::Scrub).await;
    offered.error.map_or(Ok(offered.transferred), Err)
}
