//! Tells the other owners which keys clients have read on this node, so that they do not evict those keys.
//!
//! The store selects the keys to report, and this task sends the keys and their versions in batches; see
//! [`super::transfer`]. An owner that has the record moves it to the front of its LRU order. An owner that
//! has evicted the record requests it again.
//!
//! Invariant: a slow member never delays the reports to other members, and the backlog is bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;

use super::transfer::Purpose;
use crate::node::Node;
use crate::runtime::{critical, task};
use crate::store::Summary;
use crate::types::NodeId;

/// The interval between batches while there are reads to report.
const BATCH_PERIOD: Duration = Duration::from_millis(20);
/// The memory limit for recently read keys that have not been reported yet, in bytes. Each member's queue
/// gets an equal share.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

/// Reports recently read keys to the other owners until the node stops. Sleeps while there is nothing to
/// report. The periodic task in `repair::expiry` wakes this task when the store has queued more keys.
pub(crate) async fn run(node: Node) {
    let (mut backlogs, mut busy) = (BTreeMap::<NodeId, Backlog>::new(), BTreeSet::new());
    let mut reporting = JoinSet::new();
    loop {
        let (ring, reads) = (node.ring(), node.local.store.take_reads());
        if reads.is_empty() && backlogs.is_empty() {
            node.local.reads_queued.notified().await;
            continue;
        }
        let bytes_max = BACKLOG_BYTES_MAX / ring.members().len().max(1);
        for read in reads {
            for owner in ring.owners(read.key.slot()).filter(|owner| *owner != node.id()) {
                let backlog = backlogs.entry(owner.clone()).or_default();
                if backlog.bytes >= bytes_max && busy.contains(owner) {
                    node.metrics.unreported_reads.inc();
                    continue;
                }
                backlog.bytes += size_of::<Summary>() + read.key.as_bytes().len();
                backlog.reads.push(read.clone());
            }
        }
        while let Some(Ok(member)) = reporting.try_join_next() {
            busy.remove(&member);
        }
        backlogs.retain(|member, backlog| {
            let is_idle = busy.insert(member.clone());
            if is_idle {
                let reads = std::mem::take(&mut backlog.reads);
                reporting.spawn(task(critical("recency", report(node.clone(), member.clone(), reads))));
            }
            !is_idle
        });
        sleep(BATCH_PERIOD).await;
    }
}

/// One member's queue of recently read keys that have not been reported yet.
#[derive(Default)]
struct Backlog {
    reads: Vec<Summary>,
    bytes: usize,
}

/// Tells `member` which keys were recently read, and sends any records that it requests. Returns the member's
/// ID.
async fn report(node: Node, member: NodeId, reads: Vec<Summary>) -> NodeId {
    let offered = node.offer(&member, &reads, Purpose::Recency).await;
    if let Some(error) = &offered.error {
        debug!(%member, %error, "failed to send recently read keys to another owner");
    }
    // If the member requested records but did not store them, mark their slots as out of sync, so that sync
    // resends the records.
    let mut lacking = offered.undelivered;
    lacking.add(&offered.doubtful);
    if !lacking.is_empty() {
        node.ownership.update_and_sync(|state, placement| {
            lacking.retain(|slot| placement.ring.owns(&member, slot));
            state.out_of_sync.mark_all(&lacking, &member);
        });
    }
    member
}
