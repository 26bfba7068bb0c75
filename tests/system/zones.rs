//! Zones: what clients see when nodes fail together, and what operators see when the zones are
//! uneven.

use std::net::SocketAddr;

use shoal_kit::full::{fill, wait_until_replicated};
use shoal_kit::load::{Keys, Kind, Load};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::run;
use crate::timing::{Timing, with_timing};

const MEMORY: &str = "--max-memory=4MiB";
const REPAIR_AT_ONCE: &str = "--repair-delay=0s";

/// Fills six nodes, and kills the last two under load.
fn assert_survives_loss_of_last_zone(mut cluster: Cluster, timing: Timing) {
    wait_until_replicated(&cluster);
    assert_eq!(
        ["shoal_zones", "shoal_single_zone_slots"].map(|name| cluster[1].metric(name)),
        [3, 0]
    );

    fill(&cluster);
    // These keys are the most recently used, and take a fifth of the survivors' memory, so none may
    // be evicted.
    let keys = Keys::store(6000, cluster[1].address);
    wait_until_replicated(&cluster);

    let survivors = &cluster.addresses()[..4];
    let load = Load::start(&keys, survivors, 200.0, &[Kind::Get, Kind::Get, Kind::Put]);
    for number in 5..=6 {
        cluster.kill(number);
    }
    wait_until_replicated(&cluster);

    let samples = load.stop();
    timing.assert_no_faults(&samples);
    assert!(samples.len() > 20, "{} requests", samples.len());
    assert_eq!(
        survivors
            .iter()
            .flat_map(|node| keys.stale_at(*node))
            .count(),
        0
    );
}

with_timing!(loss_of_a_zone_fails_no_request_and_loses_no_value);
fn loss_of_a_zone_fails_no_request_and_loses_no_value(timing: Timing) {
    let (_heavy, mut cluster) = (crate::run_as_heavy(), Cluster::default());
    // The lists are what the chart passes with and without a Kubernetes zone.
    for zone in ["a", "a", "b", "b", "c,host", ",c"] {
        cluster.add(&[MEMORY, REPAIR_AT_ONCE, "--zone", zone]);
    }
    assert_survives_loss_of_last_zone(cluster, timing);
}

with_timing!(nodes_at_one_address_are_a_zone_by_default);
fn nodes_at_one_address_are_a_zone_by_default(timing: Timing) {
    let (_heavy, mut cluster) = (crate::run_as_heavy(), Cluster::default());
    cluster.add(&[MEMORY, REPAIR_AT_ONCE]);
    let seed = cluster[1].address.to_string();
    for number in 2..=6_u8 {
        let listen = SocketAddr::from(([127, 0, 0, number.div_ceil(2)], unused_address().port()));
        cluster.adopt(Node::start_at(
            &format!("n{number}"),
            listen,
            &[MEMORY, REPAIR_AT_ONCE, "--join", &seed],
        ));
    }
    assert_survives_loss_of_last_zone(cluster, timing);
}

#[test]
fn uneven_zones_are_reported_until_a_node_restarts_in_the_smaller_one() {
    let _heavy = crate::run_with_all_slots();
    let mut cluster = Cluster::start_with(3, &["--zone=east"]);
    cluster.add(&["--zone=west"]);
    wait_until_replicated(&cluster);
    let (keys, first) = (
        Keys::store(1000, cluster[1].address),
        cluster[1].address.to_string(),
    );
    assert_eq!(
        cluster[1].get("/admin/nodes").expect(200)["nodes"]["n4"]["zone"],
        "west"
    );
    let doctor = run(&["doctor", "--node", &first]).stdout;
    assert!(
        doctor.contains("4096 slots have all replicas in one zone"),
        "{doctor}"
    );

    // The restart is faster than failure detection, so the ring changes although its members do
    // not.
    wait_until_replicated(&cluster);
    cluster.kill(3);
    cluster.replace(
        3,
        Node::start_at("n3", cluster[3].address, &["--zone=west", "--join", &first]),
    );
    wait_until_replicated(&cluster);
    assert_eq!(cluster[1].metric("shoal_single_zone_slots"), 0);
    assert_eq!(keys.stale_at(cluster[3].address), [0; 0]);
}
