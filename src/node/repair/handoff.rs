//! Handoff: drops the records that other nodes own now.
//!
//! A ring change marks the slots that this node gives up as out of sync for all of their owners, so [`super::sync`] brings them the
//! records. This module does not free expired records; see [`super::expiry`]. Invariant: a record is dropped only if nothing was out of
//! sync for a while after it was listed, in the version that was listed.

use std::time::Duration;

use tokio::time::timeout;

use crate::model::{Slot, SlotSet, is_planted};
use crate::node::Node;

/// How long records stay once all slots are in sync, for readers that still have the former ring.
const GRACE: Duration = Duration::from_secs(1);
/// A record is stored first, and marked as out of sync right after that.
const MARKED_WITHIN: Duration = Duration::from_millis(100);

/// Drops the records that this node does not own, once all slots are in sync.
pub(crate) async fn run(node: Node) {
    // Each ring change puts something out of sync, and so does each record that arrives for other owners. This fails if the node stops.
    let mut in_sync = node.0.ownership.follow_in_sync();
    while in_sync.changed().await.is_ok() {
        while !drop_foreign(&node).await {}
    }
}

/// Waits until all slots are in sync, and drops what this node does not own. False if something was out of sync again before the end.
async fn drop_foreign(node: &Node) -> bool {
    if !is_planted("early-drop") {
        node.wait_until_quiet(GRACE).await;
    }
    let mut in_sync = node.0.ownership.follow_in_sync();
    let placement = node.0.ownership.placement_full();
    let foreign: SlotSet = Slot::all().filter(|slot| !placement.owns(*slot)).collect();
    for slots in node.0.local.parts(&foreign) {
        let listed = node.0.local.heads(&slots, node.uptime_ms());
        let is_marked = in_sync.wait_for(|in_sync| !in_sync);
        if !listed.is_empty() && timeout(MARKED_WITHIN, is_marked).await.is_ok() && !is_planted("early-drop")
        {
            return false;
        }
        for (key, version) in listed {
            node.0.local.store.remove_version(&key, version);
        }
    }
    true
}
