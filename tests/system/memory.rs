//! Resident memory of a node whose store is full. `make bench-memory` covers more value size distributions.

use serde_json::json;

use crate::node::{Node, batch};
use crate::process::status_bytes;

const MAX_MEMORY_BYTES: usize = 128 << 20;
/// A lower bound on the per-entry overhead.
const OVERHEAD_BYTES: usize = 80;

#[test]
#[ignore = "requires a release build, whose allocator returns freed memory; run make test-release"]
fn memory_stays_bounded_as_large_values_replace_small_ones() {
    let _exclusive = crate::run_exclusively();
    let node = Node::start("n1", &["--max-memory", &format!("{}MiB", MAX_MEMORY_BYTES >> 20)]);
    // Measure `RssAnon` to exclude the binary's own pages, which are loaded on demand.
    let resident = || status_bytes(node.pid(), "RssAnon:");
    let empty = resident();
    for (value_bytes, ratio_max) in [(64, 1.10), (5000, 1.35)] {
        let value = "v".repeat(value_bytes);
        let put =
            |number| json!({"op": "put", "key": format!("{value_bytes:04}{number:012}"), "value": value});
        let entries = MAX_MEMORY_BYTES * 3 / 2 / (value_bytes + OVERHEAD_BYTES);
        for first in (0..entries).step_by(200) {
            batch(node.address, &(first..first + 200).map(put).collect::<Vec<_>>())
                .expect("batch should succeed");
        }
        let ratio = (resident() - empty) as f64 / MAX_MEMORY_BYTES as f64;
        println!("{value_bytes}-byte values use {ratio:.3} times --max-memory");
        assert!(ratio <= ratio_max, "{value_bytes}-byte values use {ratio:.3} times --max-memory");
    }
}
