//! A cluster whose heartbeats alone would take all of its CPU time.

use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::full::keys;
use shoal_kit::node::Node;
use shoal_kit::ports::unused_address;
use shoal_kit::process::{cpu_seconds, poll_every, use_all_slots};
use shoal_kit::resp::Client;

const NODES: usize = 80;
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn eighty_nodes_form_a_cluster_and_suspect_no_member() {
    use_all_slots();
    let addresses = [(); NODES].map(|()| unused_address());
    let seeds = format!("--join={},{}", addresses[0], addresses[1]);
    let started = Instant::now();
    let mut cluster = Cluster::default();
    for (number, address) in (1..).zip(addresses) {
        cluster.adopt(Node::launch(&format!("n{number}"), address, &[&seeds]));
    }

    let wait = |timeout, condition: fn(&Cluster) -> bool| {
        assert!(poll_every(Duration::from_secs(1), timeout, || condition(
            &cluster
        )));
    };
    wait(MINUTE, Cluster::has_one_ring);
    let formed = started.elapsed();

    let suspicions = || {
        cluster
            .running()
            .map(|node| node.log().text().matches("member suspect").count())
            .sum::<usize>()
    };
    let before = suspicions();
    wait(MINUTE, |cluster| cluster.running().all(Node::is_ready));

    println!(
        "one ring after {formed:.0?}; all slots at their owners after {:.0?}",
        started.elapsed()
    );
    assert!(formed <= MINUTE);

    let pids = Vec::from_iter(cluster.running().map(Node::pid));
    let cpu_before = cpu_seconds(&pids);
    sleep(MINUTE);
    let percent = (cpu_seconds(&pids) - cpu_before) / MINUTE.as_secs_f64() / NODES as f64 * 100.0;
    println!("an idle node takes {percent:.2}% of a core");
    assert_eq!(suspicions(), before);

    let keys = keys("key", 0..2000);
    Client::connect(addresses[0]).set_all(&keys, "value");
    cluster.kill(NODES);
    cluster.wait_until_replicated(MINUTE);
    assert_eq!(Client::connect(addresses[1]).existing(&keys), keys);
}
