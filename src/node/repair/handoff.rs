//! Handoff: drops the records in slots that this node no longer owns.
//!
//! When this node loses a slot in a ring change, it marks the slot as *out of sync*, which means that the
//! slot's owners may be missing some of its records. [`super::sync`] then sends them the records, and this
//! module drops the local copies. Expired records are freed separately, by [`super::expiry`].
//!
//! A background task lists the records to drop and waits briefly before it drops them. If any slot goes out
//! of sync during the wait, the task starts over. Invariant: the task drops only the version that it listed,
//! never a newer one.

use std::time::Duration;

use tokio::time::timeout;

use crate::node::Node;
use crate::types::{Slot, SlotSet, is_injected};

/// How long to keep foreign records (records in slots that this node does not own) after all slots are in
/// sync. The delay lets nodes that still use the previous ring read them.
const GRACE: Duration = Duration::from_secs(1);
/// The delay between listing the records that this node does not own and dropping them.
///
/// A write first stores its record, and then marks the slot as needing a sync. Without the delay, the record
/// could be dropped between those two steps, and would never reach the slot's owners.
const MARKED_WITHIN: Duration = Duration::from_millis(100);

/// Drops the records that this node does not own, once all slots are in sync.
pub(crate) async fn run(node: Node) {
    // There is something to drop only after a ring change, or after a write to a slot that this node does not
    // own. Both events start a sync, so it is enough to check whenever `in_sync` changes. The loop exits when
    // the node stops.
    let mut in_sync = node.ownership.watch_in_sync();
    while in_sync.changed().await.is_ok() {
        while !drop_foreign(&node).await {}
    }
}

/// Waits until all slots are in sync, then drops the records that this node does not own. Returns false if a
/// slot goes out of sync before all of those records are dropped.
async fn drop_foreign(node: &Node) -> bool {
    if !is_injected("early-drop") {
        node.ownership.wait_until_quiet(GRACE).await;
    }
    let mut in_sync = node.ownership.watch_in_sync();
    let placement = node.ownership.placement_full();
    let foreign: SlotSet = Slot::all().filter(|slot| !placement.owns(*slot)).collect();
    for slots in node.local.chunks(&foreign) {
        let listed = node.local.summaries(&slots, node.clock.uptime_ms());
        let is_marked = in_sync.wait_for(|in_sync| !in_sync);
        if !listed.is_empty() && timeout(MARKED_WITHIN, is_marked).await.is_ok() && !is_injected("early-drop")
        {
            return false;
        }
        for record in listed {
            node.local.store.remove_version(&record.key, record.version);
        }
    }
    true
}
