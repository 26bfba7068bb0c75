//! Regression tests that run on real nodes. Each test injects a single fault that once caused the
//! nodes to violate a guarantee.
//!
//! Some bugs can be triggered only once per slot, so each test uses many keys, spread over many
//! slots. A failing test reports how many keys had a violation.

use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::http::Response;
use shoal_kit::net::Direction::{Both, In, Out};
use shoal_kit::net::{Net, NetOptions, is_in_private_network};
use shoal_kit::node::{Node, key_path};
use shoal_kit::process::{Signal, WAIT_TIMEOUT, poll, run};

use crate::fault::Packets::{All, FromListener, Tcp, ToListener};
use crate::fault::Step::{DropPackets, Refuse};
use crate::fault::{ActiveFault, Step};

const OCTETS: (&str, &str) = ("accept", "application/octet-stream");

/// Returns keys whose primary is n1 and whose second owner is n2.
fn keys_owned_by_n1_n2(cluster: &Cluster, count: usize) -> Vec<String> {
    let keys = (0..).map(|number| format!("scheduled-{number}"));
    keys.filter(|key| cluster.owners_of(key) == ["n1", "n2"])
        .take(count)
        .collect()
}

fn put(node: &Node, key: &str, value: &str) {
    let response = node.request("PUT", &key_path(key), &[], value.as_bytes());
    assert_eq!(
        response.status,
        204,
        "PUT {key} at {}: {}",
        node.id,
        response.text()
    );
}

/// Sends a PUT that succeeds only if the key does not exist.
fn create(node: &Node, key: &str, value: &str) -> Response {
    node.request(
        "PUT",
        &key_path(key),
        &[("if-none-match", "*")],
        value.as_bytes(),
    )
}

fn value(node: &Node, key: &str) -> String {
    node.request("GET", &key_path(key), &[OCTETS], b"").text()
}

/// Injects a fault without keeping a handle to heal it.
fn inject(net: &mut Net, step: Step) {
    step.inject(net, &mut ActiveFault::default());
}

#[track_caller]
fn assert_no_violations(violations: &[&String], keys: &[String], anomaly: &str) {
    println!("{anomaly}: {} of {} keys", violations.len(), keys.len());
    assert!(
        violations.is_empty(),
        "{anomaly}: {} of {} keys, {violations:?}",
        violations.len(),
        keys.len()
    );
}

#[test]
fn peers_sync_an_owner_that_a_leaving_node_could_not_reach() {
    if !is_in_private_network("schedules::peers_sync_an_owner_that_a_leaving_node_could_not_reach")
    {
        return;
    }

    // With a short drain timeout, n1 cannot wait for its link to n2.
    let mut net = Net::start(
        4,
        NetOptions {
            flags: &["--drain-timeout", "1s"],
            ..NetOptions::default()
        },
    );
    let keys = keys_owned_by_n1_n2(&net.cluster, 10);
    for key in &keys {
        put(&net.cluster[3], key, "former");
    }

    inject(&mut net, DropPackets(1, Both, Tcp, &[2]));
    for key in &keys {
        put(&net.cluster[3], key, "latter");
    }

    net.cluster.terminate(1);
    net.cluster
        .wait_until("every slot is at its owners", WAIT_TIMEOUT, || {
            net.cluster.is_replicated()
        });

    let is_hidden = |key: &&String| (2..=4).any(|node| value(&net.cluster[node], key) != "latter");
    assert_no_violations(
        &keys.iter().filter(is_hidden).collect::<Vec<_>>(),
        &keys,
        "stale read",
    );
}

#[test]
fn key_is_created_once_while_its_owners_are_partitioned() {
    if !is_in_private_network("schedules::key_is_created_once_while_its_owners_are_partitioned") {
        return;
    }

    let mut net = Net::start(3, NetOptions::default());
    let keys = keys_owned_by_n1_n2(&net.cluster, 10);
    inject(&mut net, DropPackets(1, Both, All, &[2]));

    let first: Vec<_> = keys
        .iter()
        .map(|key| create(&net.cluster[3], key, "first").status)
        .collect();
    sleep(Duration::from_secs(2));
    let second: Vec<_> = keys
        .iter()
        .map(|key| create(&net.cluster[2], key, "second").status)
        .collect();

    let twice: Vec<_> = (0..keys.len())
        .filter(|index| (first[*index], second[*index]) == (204, 204))
        .collect();
    assert_no_violations(
        &twice.iter().map(|index| &keys[*index]).collect::<Vec<_>>(),
        &keys,
        "created twice",
    );
    assert!(first.contains(&204), "no create succeeded: {first:?}");
}

#[test]
fn key_is_created_once_while_its_primary_drops_inbound_connections() {
    if !is_in_private_network(
        "schedules::key_is_created_once_while_its_primary_drops_inbound_connections",
    ) {
        return;
    }

    let mut net = Net::start(3, NetOptions::default());
    let keys = keys_owned_by_n1_n2(&net.cluster, 24);
    inject(&mut net, DropPackets(1, In, ToListener, &[2, 3]));
    // This request never reaches n1. n2 takes over its slots, while clients still reach n1.
    create(&net.cluster[3], "scheduled", "before");

    let cluster = &net.cluster;
    let mut attempts = 0;
    let is_created_twice = |key: &&String| {
        // The race depends on when a lease expires, and leases are renewed by a heartbeat every 200
        // ms. Vary the delay, so that each attempt starts at a different point between two
        // heartbeats.
        attempts += 1;
        sleep(Duration::from_millis(37 * attempts % 200));
        std::thread::scope(|scope| {
            let first = scope.spawn(|| create(&cluster[3], key, "first").status);
            sleep(Duration::from_millis(12));
            let second = create(&cluster[1], key, "second").status;
            (
                first.join().expect("client thread should not panic"),
                second,
            ) == (204, 204)
        })
    };

    assert_no_violations(
        &keys.iter().filter(is_created_twice).collect::<Vec<_>>(),
        &keys,
        "created twice",
    );
}

#[test]
fn key_is_created_once_while_its_primary_pauses_briefly() {
    if !is_in_private_network("schedules::key_is_created_once_while_its_primary_pauses_briefly") {
        return;
    }

    let net = Net::start(3, NetOptions::default());
    let cluster = &net.cluster;
    let keys = keys_owned_by_n1_n2(cluster, 24);
    let (keys, others) = keys.split_at(12);

    let mut attempts = 0;
    let is_created_twice = |(key, other): &(&String, &String)| {
        attempts += 1;
        assert!(
            poll(WAIT_TIMEOUT, || cluster.is_replicated()),
            "{}",
            cluster[1].log().tail(5)
        );

        cluster[1].signal(Signal::STOP);
        std::thread::scope(|scope| {
            // n1 is paused, so this write stalls, and n3 finds n1 unresponsive before the next one.
            scope.spawn(|| create(&cluster[3], other, "before"));
            sleep(Duration::from_millis(230));
            let first = scope.spawn(|| create(&cluster[3], key, "first").status);
            sleep(Duration::from_millis(10 * attempts));
            // Resume n1 before its lease expires, and send it a competing write.
            cluster[1].signal(Signal::CONT);
            let second = create(&cluster[1], key, "second").status;
            (
                first.join().expect("client thread should not panic"),
                second,
            ) == (204, 204)
        })
    };

    let twice: Vec<_> = keys
        .iter()
        .zip(others)
        .filter(is_created_twice)
        .map(|(key, _)| key)
        .collect();
    assert_no_violations(&twice, keys, "created twice");
}

#[test]
fn conditional_write_succeeds_when_the_primary_response_is_lost() {
    if !is_in_private_network(
        "schedules::conditional_write_succeeds_when_the_primary_response_is_lost",
    ) {
        return;
    }

    let mut net = Net::start(3, NetOptions::default());
    let keys = keys_owned_by_n1_n2(&net.cluster, 6);

    let is_refused = |key: &&String| {
        let mut etag = None;
        (0..3).any(|number| {
            assert!(
                poll(WAIT_TIMEOUT, || net.cluster.is_replicated()),
                "{}",
                net.cluster[1].log().tail(5)
            );

            // n1 applies the write and replicates it to n2, but its response to n3 is dropped.
            inject(&mut net, DropPackets(1, Out, FromListener, &[3]));
            let condition = match &etag {
                None => ("if-none-match", "*"),
                Some(etag) => ("if-match", String::as_str(etag)),
            };
            let value = number.to_string();
            let response =
                net.cluster[3].request("PUT", &key_path(key), &[condition], value.as_bytes());
            net.clear_rules();

            etag = response.header("etag").map(str::to_owned);
            println!("{} {}", response.status, response.text());
            response.status != 204
        })
    };

    assert_no_violations(
        &keys.iter().filter(is_refused).collect::<Vec<_>>(),
        &keys,
        "conditional write failed",
    );
}

#[test]
fn owner_that_refuses_connections_is_not_considered_dead() {
    if !is_in_private_network("schedules::owner_that_refuses_connections_is_not_considered_dead") {
        return;
    }

    let mut net = Net::start(3, NetOptions::default());
    let keys = keys_owned_by_n1_n2(&net.cluster, 24);
    for key in &keys {
        put(&net.cluster[1], key, "former");
    }

    inject(&mut net, Refuse(2, &[1, 3]));
    let has_stale_read = |key: &&String| {
        put(&net.cluster[1], key, "latter");
        let acknowledged = Instant::now();
        while acknowledged.elapsed() < Duration::from_millis(200) {
            if value(&net.cluster[2], key) == "former" {
                return true;
            }
        }
        false
    };

    assert_no_violations(
        &keys.iter().filter(has_stale_read).collect::<Vec<_>>(),
        &keys,
        "stale read after an overwrite",
    );
}

#[test]
fn excluded_node_is_reported_by_the_log_the_cli_and_a_metric() {
    if !is_in_private_network(
        "schedules::excluded_node_is_reported_by_the_log_the_cli_and_a_metric",
    ) {
        return;
    }

    let net = Net::start(3, NetOptions::default());
    for peer in [1, 2] {
        net.drop_packets(3, In, &["-p", "tcp"], peer);
    }

    assert!(
        net.cluster[1]
            .log()
            .wait_for("members excluded from the ring")
    );
    for (command, expected) in [
        ("nodes", " excluded "),
        ("doctor", "n3 is excluded from the ring"),
    ] {
        let output = run(&[command, "--node", &net.address(1).to_string()]).stdout;
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(net.cluster[1].metric("shoal_excluded_members"), 1);
}

#[test]
fn mtu_black_hole_is_reported_by_the_log_and_by_doctor() {
    if !is_in_private_network("schedules::mtu_black_hole_is_reported_by_the_log_and_by_doctor") {
        return;
    }
    let net = Net::start(3, NetOptions::default());
    let key = net.cluster.key_owned_by(3);
    for peer in [1, 2] {
        net.drop_packets(3, In, &["-m", "length", "--length", "1451:"], peer);
    }
    let assert_diagnosed = |when: &str| {
        let output = run(&["doctor", "--node", &net.address(1).to_string()]).stdout;
        let expected = format!(
            "full-size TCP packets from {} to {} are dropped",
            net.address(1),
            net.address(3)
        );
        assert!(
            output.contains(&expected) && output.contains("lower the MTU"),
            "{when}: {output}"
        );
    };
    assert_diagnosed("before a large value is sent");

    let node = &net.cluster[1];
    let is_logged = poll(WAIT_TIMEOUT, || {
        node.request("PUT", &key_path(&key), &[], &[b'x'; 3000]);
        !node
            .log()
            .with_message("full-size TCP packets are dropped")
            .is_empty()
    });
    assert!(is_logged, "{}", node.log().tail(20));
    assert_diagnosed("while the link is blocked");
}

#[test]
fn member_recovers_quickly_after_a_long_partition() {
    if !is_in_private_network("schedules::member_recovers_quickly_after_a_long_partition") {
        return;
    }
    let mut net = Net::start(3, NetOptions::default());
    inject(&mut net, DropPackets(1, Both, Tcp, &[2, 3]));
    // End the fault in a long gap between TCP retransmissions, so that the nodes must recover
    // without one. A segment sent at the start of the fault is resent at 25 s, and then not until
    // 51 s.
    sleep(Duration::from_secs(28));
    net.clear_rules();
    let healed = Instant::now();
    // A member must stay reachable for 5 s before it owns slots again. The timeout allows for that
    // delay.
    let has_recovered = poll(Duration::from_secs(12), || net.cluster.is_converged());
    println!("recovered after {:?}", healed.elapsed());
    assert!(has_recovered, "{}", net.cluster[1].log().tail(10));
}
