//! A rolling upgrade from the binary in `OLD_BINARY`, such as the previous release, to this build.
//!
//! The new nodes support one more protocol version than their source says, so the ranges differ
//! even if both binaries come from the same commit.

use shoal::types::Protocols;
use shoal_kit::full::{fill, wait_until_replicated};
use shoal_kit::load::{ALL_KINDS, Keys, Load};
use shoal_kit::resp::{Client, Reply};

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::node::{Node, cluster_name};
use crate::process::binary;
use crate::timing::{Timing, with_timing};

const NEW: [&str; 3] = [
    "env",
    "INJECTED_BUG=next-protocol",
    env!("CARGO_BIN_EXE_shoal"),
];

/// Reads a node's protocol versions from its rejection of a link.
fn protocols(node: &Node) -> Protocols {
    let headers = [
        ("upgrade", "shoal-link"),
        ("shoal-cluster", &cluster_name()),
        ("shoal-protocols", "0"),
    ];
    let message = node
        .request("GET", "/internal/link", &headers, b"")
        .expect_error(400, "invalid_request");
    message
        .split([' ', ','])
        .find_map(|word| word.parse().ok())
        .expect("error should list the versions")
}

with_timing!(rolling_upgrade_under_load_fails_no_request);
fn rolling_upgrade_under_load_fails_no_request(timing: Timing) {
    let _heavy = crate::run_with_all_slots();
    let dir = TempDir::new();
    let flags = [
        "--max-memory=4MiB",
        "--cluster-secret-file",
        &dir.write("secret", &secret()),
    ];
    let old = std::env::var("OLD_BINARY").unwrap_or_else(|_| binary());
    let mut cluster = Cluster::start_with_binary(&old, 3, &flags);
    fill(&cluster);
    let (keys, old_protocols) = (Keys::store(500, cluster[1].address), protocols(&cluster[1]));

    for number in 1..=3 {
        let mut others = cluster.addresses();
        let address = others.remove(number - 1);
        let load = Load::start(&keys, &others, 150.0, ALL_KINDS);

        assert!(cluster.terminate(number).success());
        let join = format!("--join={}", others[0]);
        let node = Node::start_with_command(
            &NEW,
            &cluster[number].id,
            address,
            &[&flags[..], &[&join]].concat(),
        );
        cluster.replace(number, node);
        wait_until_replicated(&cluster);

        timing.assert_no_faults(&load.stop());
        assert_eq!(keys.stale_at(address), [0; 0]);
        assert_ne!(protocols(&cluster[number]), old_protocols);

        let counters = [
            "HINCRBY hash field 1",
            "RPUSH list item",
            "EVAL return(redis.call('incr',KEYS[1])) 1 n",
        ];
        assert_eq!(
            Client::connect(address).pipeline(&counters),
            vec![Reply::Integer(number as i64); 3]
        );
    }
}
