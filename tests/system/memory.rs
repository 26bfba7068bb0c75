//! The resident memory of a full node. `make bench-memory` measures more mixes of sizes.

use serde_json::json;

use crate::node::{Node, batch};
use crate::process::status_bytes;

const MAX_MEMORY_BYTES: usize = 128 << 20;
/// A lower bound on what an entry takes besides its value.
const OVERHEAD_BYTES: usize = 80;

#[test]
#[ignore = "the bound is that of a release, whose allocator returns what is freed: make test-release"]
fn entries_stay_within_max_memory_while_long_values_replace_short_ones() {
    let _alone = crate::measured();
    let node = Node::start("n1", &["--max-memory", &format!("{}MiB", MAX_MEMORY_BYTES >> 20)]);
    // Without the pages of the binary, which are loaded as its code first runs.
    let resident = || status_bytes(node.pid(), "RssAnon:");
    let empty = resident();
    for (value_bytes, ratio_max) in [(64, 1.10), (5000, 1.35)] {
        let value = "v".repeat(value_bytes);
        let put =
            |number| json!({"op": "put", "key": format!("{value_bytes:04}{number:012}"), "value": value});
        let entries = MAX_MEMORY_BYTES * 3 / 2 / (value_bytes + OVERHEAD_BYTES);
        for first in (0..entries).step_by(200) {
            batch(node.address, &(first..first + 200).map(put).collect::<Vec<_>>()).expect("they are stored");
        }
        let ratio = (resident() - empty) as f64 / MAX_MEMORY_BYTES as f64;
        println!("values of {value_bytes} B take {ratio:.3} of --max-memory");
        assert!(ratio <= ratio_max, "values of {value_bytes} B take {ratio:.3} of --max-memory");
    }
}
