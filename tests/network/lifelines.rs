//! No fault of the network proves a death, so neither node of a pair serves alone.

use shoal_kit::full::keys;
use shoal_kit::net::Direction::Both;
use shoal_kit::net::{Net, NetOptions, is_in_private_network};
use shoal_kit::process::WAIT_TIMEOUT;
use shoal_kit::resp::Client;

const PROOF: &str = "peer process has ended";

#[test]
fn only_a_kill_proves_a_death() {
    if !is_in_private_network("lifelines::only_a_kill_proves_a_death") {
        return;
    }
    let options = NetOptions {
        flags: &["--log=info,shoal::node::lifelines=debug"],
        ..NetOptions::default()
    };
    let mut net = Net::start(2, options);
    let keys = keys("key", 0..300);
    Client::connect(net.address(1)).set_all(&keys, "value");

    let faults: [fn(&Net); 3] = [
        |net| net.drop_packets(1, Both, &[], 2),
        |net| net.refuse(1, 2),
        |net| net.reset(1, 2),
    ];
    for fault in faults {
        // An answer over UDP would refute a false proof.
        net.drop_packets(1, Both, &["-p", "udp"], 2);
        fault(&net);
        let cluster = &net.cluster;
        cluster.wait_until("neither node serves", WAIT_TIMEOUT, || {
            cluster.running().all(|node| !node.is_healthy())
        });

        net.clear_rules();
        cluster.wait_until_replicated(WAIT_TIMEOUT);
        assert!(
            cluster
                .running()
                .all(|node| !node.log().text().contains(PROOF))
        );
    }

    net.cluster
        .wait_until("n2 has a lifeline", WAIT_TIMEOUT, || {
            let log = net.cluster[2].log();
            log.with_message("lifeline connected").len() > log.with_message("lifeline lost").len()
        });
    net.cluster.kill(2);
    assert!(net.cluster[1].log().wait_for(PROOF));
    assert_eq!(Client::connect(net.address(1)).existing(&keys), keys);
}
