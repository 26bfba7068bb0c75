//! Handoff: drops the records in slots that this node no longer owns.
//!
//! When this node loses a slot in a ring change, [`super::sync`] sends the slot's records to the new owners.
//! The slot is *out of sync* until the owners have all of those records.
//!
//! Once no slot is out of sync, a background task lists the records to drop, waits briefly, and drops them.
//! If a slot goes out of sync during the wait, the task starts over.
//!
//! Invariant: if a key is overwritten after it was listed, the task does not drop the new record.

use std::time::Duration;

use tokio::time::timeout;

use crate::node::Node;
use crate::types::{Slot, SlotSet, is_injected};

/// How long this node keeps records after handing them off to their new owners. During this time, nodes that
/// still use the previous ring can read the records here.
const GRACE: Duration = Duration::from_secs(1);
/// The delay between listing the records that this node does not own and dropping them.
///
/// A write stores its record first, and only then marks the slot as out of sync. Without the delay, this task
/// could drop the record between those two steps, before it is sent to the slot's owners.
const MARKED_WITHIN: Duration = Duration::from_millis(100);

/// Drops the records that this node does not own, once all slots are in sync.
pub(crate) async fn run(node: Node) {
    // Watching `in_sync` is enough. There are new records to drop only after a ring change, or after this
    // node stores a write for a slot that it does not own. Both events mark a slot as out of sync.
    let mut in_sync = node.ownership.watch_in_sync();
    while in_sync.changed().await.is_ok() {
        while !drop_foreign(&node).await {}
    }
}

/// Waits until the owners have every record that this node needs to send, then drops the records that this
/// node does not own. Returns `false` if interrupted because there are new records to send.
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
