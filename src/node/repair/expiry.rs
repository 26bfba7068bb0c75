//! Expiry: frees the memory of expired records. Reads never return an expired entry, freed or not. At the same pace this notes
//! when other nodes cannot hold older versions any more, so that evictions leave no tombstones from then on.

use std::time::Duration;

use tokio::time::interval;

use crate::node::Node;
use crate::node::members::ring_change::note_older;

/// How often expired records are freed.
const PERIOD: Duration = Duration::from_millis(250);
/// How many expired records are freed at a time.
const RECORDS: usize = 10_000;

pub(crate) async fn run(node: Node) {
    let mut ticks = interval(PERIOD);
    loop {
        ticks.tick().await;
        note_older(&node);
        node.0.local.sweep(node.uptime_ms(), RECORDS);
    }
}
