//! Expiry: frees the memory of expired and of flushed records. Reads never return one, freed or not. At the same pace this notes
//! when other nodes cannot hold older versions any more, so that evictions leave no tombstones from then on.

use std::iter::from_fn;
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};

use crate::node::Node;
use crate::node::members::ring_change::note_older;
use crate::runtime::busy;

/// How often expired records are freed.
const PERIOD: Duration = Duration::from_millis(250);
/// How many expired records are freed at a time.
const RECORDS: usize = 10_000;

/// How long flushed entries are freed before requests have their turn.
const TURN: Duration = Duration::from_millis(2);
/// A turn that frees fewer entries than this has mostly searched.
const FEW: usize = 100;

pub(crate) async fn run(node: Node) {
    let mut ticks = interval(PERIOD);
    loop {
        ticks.tick().await;
        note_older(&node);
        node.0.local.sweep(node.uptime_ms(), RECORDS);
        free_flushed(&node).await;
    }
}

/// Frees flushed entries until the next tick, with half of one processor. Every flush takes a look at all entries, and clients may
/// flush a few keys all the time, so a turn that finds little takes a tenth.
async fn free_flushed(node: &Node) {
    let (store, started) = (&node.0.local.store, Instant::now());
    while started.elapsed() < PERIOD
        && let Some(first) = store.free_flushed()
    {
        let began = Instant::now();
        let turn = from_fn(|| store.free_flushed());
        let freed = first + busy(|| turn.take_while(|_| began.elapsed() < TURN).sum::<usize>());
        sleep(began.elapsed() * if freed < FEW { 9 } else { 1 }).await;
    }
}
