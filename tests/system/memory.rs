//! Resident memory of a node whose store is full. `make bench NAME=memory` covers more value size
//! distributions.

use serde_json::json;

use crate::node::{Node, batch};
use crate::process::{WAIT_TIMEOUT, poll, status_bytes};

const MAX_MEMORY_BYTES: usize = 128 << 20;
const BATCH_BYTES: usize = 200_000;
/// A lower bound on the per-entry overhead.
const OVERHEAD_BYTES: usize = 80;

#[test]
#[ignore = "needs the release's allocator; run make test SUITE=timing"]
fn memory_stays_bounded_as_large_values_replace_small_ones() {
    let node = Node::start(
        "n1",
        &["--max-memory", &format!("{}MiB", MAX_MEMORY_BYTES >> 20)],
    );
    // The slot table is not part of the entries, and it grows until the first elections have ended.
    assert!(poll(WAIT_TIMEOUT, || node.is_ready()));

    // Measure `RssAnon` to exclude the binary's own pages, which are loaded on demand.
    let resident = || status_bytes(node.pid(), "RssAnon:");
    let empty = resident();
    let key = |value_bytes: usize, number: usize| format!("{value_bytes:06}{number:010}");
    let mut hot_keys = Vec::new();

    for (value_bytes, percent, ratio_max) in
        [(64, 150, 1.10), (5000, 60, 1.20), (100_000, 60, 1.20)]
    {
        let value = "v".repeat(value_bytes);
        let put = |number| json!({"op": "put", "key": key(value_bytes, number), "value": value});
        let entries = MAX_MEMORY_BYTES / 100 * percent / (value_bytes + OVERHEAD_BYTES);
        let (step, mut peak) = ((BATCH_BYTES / value_bytes).min(200), 0);
        for first in (0..entries).step_by(step) {
            batch(
                node.address,
                &(first..first + step).map(put).collect::<Vec<_>>(),
            )
            .expect("batch should succeed");
            peak = peak.max(resident());
        }

        let ratio = (peak - empty) as f64 / MAX_MEMORY_BYTES as f64;
        println!("{value_bytes}-byte values use {ratio:.3} times --max-memory");
        assert!(
            ratio <= ratio_max,
            "{value_bytes}-byte values use {ratio:.3} times --max-memory"
        );

        // These keys outlive their neighbors, so they would keep the allocator from freeing any
        // pages.
        hot_keys.extend(
            (entries * 3 / 5..entries)
                .step_by(10)
                .map(|number| key(value_bytes, number)),
        );
        for keys in hot_keys.chunks(100) {
            let gets: Vec<_> = keys
                .iter()
                .map(|key| json!({"op": "get", "key": key}))
                .collect();
            let results = batch(node.address, &gets).expect("batch should succeed");
            assert!(
                results.iter().all(|result| result["status"] == 200),
                "a hot key was evicted"
            );
        }
    }
}
