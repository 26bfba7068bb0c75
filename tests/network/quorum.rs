//! Overlapping faults and long partitions, with clients on all sides. Each test holds many locks, so
//! that most pairs of nodes share some.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::full::{self, keys};
use shoal_kit::net::Direction::Both;
use shoal_kit::net::{Net, NetOptions, is_in_private_network};
use shoal_kit::node::{Node, View};
use shoal_kit::process::WAIT_TIMEOUT;
use shoal_kit::resp::{Client, Reply, connect, encode};

const LOCKS: usize = 1500;
const SMALL: &[&str] = &["--max-memory=32MiB"];
/// How long a minority may take to send its clients elsewhere.
const STEP_DOWN: Duration = Duration::from_secs(4);

#[test]
fn minority_sends_its_clients_away_and_gives_no_wrong_reply() {
    if !is_in_private_network("quorum::minority_sends_its_clients_away_and_gives_no_wrong_reply") {
        return;
    }

    let net = start(3, SMALL);
    let (cluster, sessions) = (&net.cluster, keys("session", 0..LOCKS));
    full::fill(cluster);
    Client::connect(cluster[2].address).set_all(&sessions, "valid");
    take_locks(cluster);
    let mut subscriber = connect(cluster[1].address);
    subscriber.write_all(b"SUBSCRIBE news\r\n").unwrap();

    cut(&net, &[1]);
    let started = Instant::now();
    let deletes = sessions.iter().map(|key| format!("DEL {key}"));
    Client::connect(cluster[2].address).retrying(deletes);
    let assert_logged_out = || {
        let reads = sessions.iter().map(|key| format!("GET {key}"));
        let replies = attempt(cluster[1].address, reads);
        assert!(!replies.contains("valid"), "a deleted session is back");
    };
    assert_logged_out();

    let closed = subscriber.read_to_end(&mut Vec::new());
    let master = ["SENTINEL GET-MASTER-ADDR-BY-NAME mymaster".into()];
    let master = attempt(cluster[1].address, master.into_iter());
    assert!(closed.is_ok() && !cluster[1].is_healthy() && !cluster[1].is_ready());
    assert!(!master.contains(&net.host(1)), "{master}");
    println!(
        "the minority has stepped down after {:?}",
        started.elapsed()
    );
    assert!(started.elapsed() < STEP_DOWN);

    contend(cluster, Duration::from_secs(2));
    net.clear_rules();
    cluster.wait_until("the partition has healed", WAIT_TIMEOUT, || {
        assert_logged_out();
        cluster.is_replicated()
    });
    assert_locks_held(cluster);
}

#[test]
fn locks_survive_a_pause_that_begins_as_another_ends() {
    if !is_in_private_network("quorum::locks_survive_a_pause_that_begins_as_another_ends") {
        return;
    }

    let mut net = start(3, SMALL);
    let cluster = &mut net.cluster;
    full::fill(cluster);
    take_locks(cluster);

    for node in [2, 3] {
        cluster.stop(node);
        contend(cluster, Duration::from_millis(2500));
        cluster.resume(node);
    }
    assert_locks_held(cluster);
}

#[test]
fn locks_survive_a_pause_while_a_dead_node_is_not_repaired() {
    if !is_in_private_network("quorum::locks_survive_a_pause_while_a_dead_node_is_not_repaired") {
        return;
    }

    let mut net = start(5, SMALL);
    let cluster = &mut net.cluster;
    full::fill(cluster);
    take_locks(cluster);

    cluster.kill(5);
    sleep(Duration::from_secs(5));
    cluster.stop(4);
    contend(cluster, Duration::from_secs(5));
    cluster.resume(4);
    cluster.restart(5);
    assert_locks_held(cluster);
}

#[test]
fn two_of_five_nodes_keep_their_locks_in_a_partition() {
    if !is_in_private_network("quorum::two_of_five_nodes_keep_their_locks_in_a_partition") {
        return;
    }

    let net = start(5, SMALL);
    full::fill(&net.cluster);
    take_locks(&net.cluster);
    cut(&net, &[1, 2]);
    contend(&net.cluster, Duration::from_secs(8));
    assert!(!net.cluster[1].is_healthy() && net.cluster[3].is_healthy());
    net.clear_rules();
    assert_locks_held(&net.cluster);
}

#[test]
fn long_outage_leaves_each_transaction_whole() {
    const CLIENTS: usize = 36;
    if !is_in_private_network("quorum::long_outage_leaves_each_transaction_whole") {
        return;
    }

    let net = start(3, SMALL);
    // Returns the lowest and the highest number of transfers that can have committed.
    let transfer_until_error = |number: usize| {
        let (from, to) = (format!("DECR a{number}"), format!("INCR b{number}"));
        let mut client = Client::connect(net.address(1 + number % 3));
        let mut count = 0;
        loop {
            // One command at a time, because the node closes the connection after the last reply.
            client.set_up(&["MULTI", &from, &to]);
            match client.query("EXEC") {
                Reply::Array(_) => count += 1,
                Reply::Error(error) if error.starts_with("TRYAGAIN") => return count..=count,
                _ => return count..=count + 1,
            }
        }
    };

    let counts = thread::scope(|scope| {
        let start = |number| scope.spawn(move || transfer_until_error(number));
        let clients = Vec::from_iter((0..CLIENTS).map(start));
        sleep(Duration::from_secs(1));
        cut(&net, &[1]);
        cut(&net, &[2]);
        sleep(Duration::from_secs(15));
        Vec::from_iter(clients.into_iter().map(|client| client.join().unwrap()))
    });
    net.clear_rules();
    full::wait_until_replicated(&net.cluster);

    let mut client = Client::connect(net.address(1));
    for (number, count) in counts.iter().enumerate() {
        let replies = client.retrying(["a", "b"].map(|name| format!("INCRBY {name}{number} 0")));
        let [from, to] = [0, 1].map(|place| replies[place].integer());
        assert!(from == -to && count.contains(&to), "{replies:?} {count:?}");
    }
}

/// Expirations make the logs of both sides differ.
#[test]
fn node_that_dies_as_it_returns_takes_no_lock_along() {
    if !is_in_private_network("quorum::node_that_dies_as_it_returns_takes_no_lock_along") {
        return;
    }

    let mut net = start(3, SMALL);
    full::fill(&net.cluster);
    for after_ms in [150, 400, 900] {
        let mut client = Client::connect(net.address(1));
        client.set_all(&keys("brief", 0..15_000), "v PX 3000");
        take_locks(&net.cluster);

        net.cut_off_for(3, Duration::from_secs(6));
        net.cluster.wait_until("n3 is back", WAIT_TIMEOUT, || {
            let view = net.cluster[1].view();
            view.is_some_and(|view| view.healthy().contains(&"n3"))
        });
        sleep(Duration::from_millis(after_ms));
        net.cluster.kill(3);
        sleep(Duration::from_secs(2));
        net.cluster.restart(3);
        assert_locks_held(&net.cluster);
    }
}

#[test]
fn node_that_has_missed_many_views_deletes_no_key() {
    if !is_in_private_network("quorum::node_that_has_missed_many_views_deletes_no_key") {
        return;
    }

    let mut net = start(3, SMALL);
    take_locks(&net.cluster);
    cut(&net, &[3]);
    let await_repair = |cluster: &Cluster| {
        let is_repaired = |node: &Node| {
            let is_pair = |view: View| view.healthy() == ["n1", "n2"] && view.is_settled();
            node.view()
                .is_some_and(|view| !view.has_suspect() && is_pair(view))
                && node.is_ready()
        };
        cluster.wait_until("n1 and n2 have all slots", WAIT_TIMEOUT, || {
            is_repaired(&cluster[1]) && is_repaired(&cluster[2])
        });
    };

    await_repair(&net.cluster);
    for _ in 0..18 {
        net.cluster.kill(2);
        net.cluster.restart(2);
        await_repair(&net.cluster);
    }

    let newer = keys("newer", 0..LOCKS);
    let mut client = Client::connect(net.address(1));
    client.set_all(&newer, "v");
    net.clear_rules();
    assert_locks_held(&net.cluster);
    assert_eq!(client.existing(&newer).len(), LOCKS);
}

#[test]
fn node_that_loses_its_links_one_by_one_grants_no_lock_again() {
    if !is_in_private_network("quorum::node_that_loses_its_links_one_by_one_grants_no_lock_again") {
        return;
    }

    let net = start(5, SMALL);
    full::fill(&net.cluster);
    take_locks(&net.cluster);
    for peer in 2..=5 {
        net.drop_packets(1, Both, &[], peer);
        contend(&net.cluster, Duration::from_secs(4));
    }
    assert!(!net.cluster[1].is_healthy() && net.cluster[2].is_healthy());
    net.clear_rules();
    assert_locks_held(&net.cluster);
}

#[test]
fn nodes_that_restart_inside_a_partition_grant_no_lock_again() {
    if !is_in_private_network("quorum::nodes_that_restart_inside_a_partition_grant_no_lock_again") {
        return;
    }

    let mut net = start(5, &["--max-memory=32MiB", "--copies=3"]);
    full::fill(&net.cluster);
    take_locks(&net.cluster);
    cut(&net, &[4, 5]);
    for node in [4, 5] {
        net.cluster.kill(node);
        net.cluster.restart(node);
        contend(&net.cluster, Duration::from_secs(7));
    }
    net.clear_rules();
    assert_locks_held(&net.cluster);
}

#[test]
fn new_nodes_that_start_inside_a_partition_grant_no_lock_again() {
    if !is_in_private_network("quorum::new_nodes_that_start_inside_a_partition_grant_no_lock_again")
    {
        return;
    }

    let options = NetOptions {
        flags: SMALL,
        spare_hosts: 2,
        ..NetOptions::default()
    };
    let mut net = Net::start(3, options);
    full::fill(&net.cluster);
    take_locks(&net.cluster);
    cut(&net, &[4, 5]);
    for node in [4, 5] {
        net.add(node, options);
        contend(&net.cluster, Duration::from_secs(7));
    }
    assert!(!net.cluster[4].is_healthy() && !net.cluster[5].is_healthy());
    net.clear_rules();
    assert_locks_held(&net.cluster);
}

fn start(nodes: usize, flags: &'static [&'static str]) -> Net {
    let options = NetOptions {
        flags,
        ..NetOptions::default()
    };
    Net::start(nodes, options)
}

/// Drops all packets between the nodes of `side` and the others.
fn cut(net: &Net, side: &[usize]) {
    for node in side {
        for peer in net.numbers().filter(|peer| !side.contains(peer)) {
            net.drop_packets(*node, Both, &[], peer);
        }
    }
}

fn take_locks(cluster: &Cluster) {
    Client::connect(cluster[1].address).set_all(&keys("lock", 0..LOCKS), "holder EX 900");
}

/// Tries to read and to take each lock at each running node. Any request may fail.
fn contend(cluster: &Cluster, duration: Duration) {
    let (locks, until) = (keys("lock", 0..LOCKS), Instant::now() + duration);
    let contend_at = |address| {
        while Instant::now() < until {
            let reads = attempt(address, locks.iter().map(|key| format!("GET {key}")));
            assert!(!reads.contains("$-1"), "a lock is missing at {address}");
            let writes = attempt(address, locks.iter().map(|key| format!("SETNX {key} x")));
            assert!(!writes.contains(":1"), "{address} grants a lock again");
            sleep(Duration::from_millis(100));
        }
    };

    thread::scope(|scope| {
        for address in cluster.addresses() {
            scope.spawn(move || contend_at(address));
        }
    });
}

/// Sends a pipeline, and returns the replies that arrive until the node pauses for half a second or
/// closes the connection.
fn attempt(address: SocketAddr, commands: impl Iterator<Item = String>) -> String {
    let commands = commands.chain(["QUIT".into()]);
    let request = commands.flat_map(|command| encode(&Vec::from_iter(command.split(' '))));
    let mut stream = connect(address);
    stream
        .set_read_timeout(Some(Duration::from_millis(500)))
        .expect("connection should be open");

    let mut replies = Vec::new();
    if stream.write_all(&Vec::from_iter(request)).is_ok() {
        // The replies before an error are still there.
        let _ = stream.read_to_end(&mut replies);
    }
    String::from_utf8_lossy(&replies).into()
}

/// Waits until the cluster has recovered, and reads all locks at each node.
#[track_caller]
fn assert_locks_held(cluster: &Cluster) {
    full::wait_until_replicated(cluster);
    for node in cluster.running() {
        let reads = (0..LOCKS).map(|number| format!("GET lock:{number}"));
        let holders = Client::connect(node.address).retrying(reads);
        let is_lost = |holder: &&Reply| **holder != Reply::Text("holder".into());
        let lost = holders.iter().filter(is_lost).count();
        assert_eq!(lost, 0, "locks are lost at {}", node.id);
    }
}
