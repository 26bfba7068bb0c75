//! Gossip datagrams from unauthenticated peers: forged, replayed, or sent as a flood.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use shoal_kit::full::SetOnDrop;

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::WAIT_TIMEOUT;
use crate::proxy::Proxy;

const RECEIVED: &str = "shoal_gossip_received_total";
const REJECTED: &str = "shoal_gossip_rejected_total";

/// Returns the number of datagrams that the node has rejected for each reason. Omits zero counts.
fn reasons(node: &Node) -> Vec<(String, u64)> {
    let text = node.get("/metrics").text();
    let rejected = text
        .lines()
        .filter(|line| line.starts_with("shoal_gossip_rejected_total{"));
    let parsed = rejected.map(|line| {
        let reason = line.split("reason=\"").nth(1)?.split('"').next()?;
        Some((reason.to_string(), line.rsplit(' ').next()?.parse().ok()?))
    });
    let all = parsed
        .collect::<Option<Vec<_>>>()
        .expect("metric lines should parse");
    all.into_iter().filter(|(_, count)| *count > 0).collect()
}

/// Starts two nodes with `flags`, each behind a proxy that captures its traffic.
fn proxied(flags: &[&str], cluster: &mut Cluster) -> [Proxy; 2] {
    let listen = [(); 2].map(|()| unused_address());
    let proxies = listen.map(Proxy::start);
    let seed = proxies[0].address.to_string();

    for number in [1, 2] {
        let advertised = proxies[number - 1].address.to_string();
        let join = if number == 2 {
            &["--join", &*seed][..]
        } else {
            &[]
        };
        let flags = [&["--advertise", &*advertised], join, flags].concat();
        cluster.adopt(Node::start_at(
            &format!("n{number}"),
            listen[number - 1],
            &flags,
        ));
    }

    cluster.wait_until("the two nodes form a cluster", WAIT_TIMEOUT, || {
        cluster.is_converged()
    });
    let enough = || proxies.iter().all(|proxy| proxy.captured().len() >= 50);
    cluster.wait_until("each proxy captures 50 datagrams", WAIT_TIMEOUT, enough);
    proxies
}

/// Sends datagrams to a node, and waits until its `counter` has grown by their number. [`RECEIVED`]
/// also counts the gossip of peers, so only [`REJECTED`] shows that the node has processed the last
/// one.
fn send_all(cluster: &Cluster, number: usize, datagrams: &[Vec<u8>], counter: &str) {
    let node = &cluster[number];
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind should succeed");
    let mut expected = node.metric(counter);

    // Each chunk fits in the socket's receive buffer, however long the node waits for the CPU.
    for datagrams in datagrams.chunks(50) {
        for datagram in datagrams {
            socket
                .send_to(datagram, node.address)
                .expect("write should succeed");
        }
        expected += datagrams.len() as u64;
        let condition = format!("{counter} reaches {expected}");
        cluster.wait_until(&condition, WAIT_TIMEOUT, || {
            node.metric(counter) >= expected
        });
    }
}

#[test]
fn forged_datagrams_change_nothing() {
    let dir = TempDir::new();

    // Capture real join and leave messages from two other clusters: one with no secret and one with
    // a different secret. These are the most realistic forgeries that an attacker can produce.
    let mut forged = Vec::new();
    let other = dir.write("other", &secret());
    for flags in [&[][..], &["--cluster-secret-file", &other]] {
        let mut donor = Cluster::default();
        let proxies = proxied(flags, &mut donor);
        donor.terminate(2);
        forged.extend(proxies.iter().flat_map(Proxy::captured));
    }

    let mut cluster = Cluster::default();
    let file = dir.write("secret", &secret());
    let proxies = proxied(&["--cluster-secret-file", &file], &mut cluster);

    // Add genuine datagrams with one bit flipped.
    let real = proxies.iter().flat_map(Proxy::captured);
    forged.extend(real.enumerate().map(|(index, mut datagram)| {
        let at = index % datagram.len();
        datagram[at] ^= 1 << (index % 8);
        datagram
    }));
    assert!(forged.len() > 100, "{} datagrams", forged.len());

    for number in [1, 2] {
        send_all(&cluster, number, &forged, REJECTED);
        let log_lines = cluster[number]
            .log()
            .text()
            .matches("dropped gossip datagram")
            .count();
        assert_eq!(
            log_lines,
            reasons(&cluster[number]).len(),
            "each reason should be logged once per minute"
        );
    }
    assert!(cluster.is_converged());
}

#[test]
fn junk_datagrams_do_not_suppress_other_log_reasons() {
    let cluster = Cluster::start(1);
    let (foreign, version) = (vec![0; 64], vec![0xB5; 64]);
    let junk = [vec![foreign; 100], vec![version; 100]].concat();
    send_all(&cluster, 1, &junk, REJECTED);
    assert_eq!(
        reasons(&cluster[1]),
        [("foreign".to_string(), 100), ("version".to_string(), 100)]
    );
    let log = cluster[1].log();
    cluster.wait_until("both reasons are logged", WAIT_TIMEOUT, || {
        let text = log.text();
        text.matches("not a shoal datagram").count() == 1
            && text.matches("the peer supports 181").count() == 1
    });
}

#[test]
fn replayed_datagrams_are_rejected() {
    let dir = TempDir::new();
    let file = dir.write("secret", &secret());
    let mut cluster = Cluster::default();
    let proxies = proxied(&["--cluster-secret-file", &file], &mut cluster);

    // Stop n2 gracefully, so that the proxy captures its leave notice. The test replays the notice
    // after n2 has rejoined.
    cluster.terminate(2);
    cluster.wait_until("n2 leaves", WAIT_TIMEOUT, || {
        cluster[1]
            .view()
            .is_some_and(|view| view.members.len() == 1)
    });
    let captured = proxies[0].captured();
    assert!(captured.len() > 10, "{} datagrams", captured.len());

    cluster.restart(2);
    cluster.wait_until("the node rejoins", WAIT_TIMEOUT, || cluster.is_converged());

    send_all(&cluster, 1, &captured, REJECTED);
    // The captured datagrams were addressed to n1. Now send them to n2, where they must also have
    // no effect.
    send_all(&cluster, 2, &captured, RECEIVED);
    for _ in 0..10 {
        assert!(cluster.is_converged());
        sleep(Duration::from_millis(100));
    }
}

#[test]
fn datagram_flood_does_not_block_join_or_leave() {
    let dir = TempDir::new();
    let file = dir.write("secret", &secret());
    let mut cluster = Cluster::start_with(2, &["--cluster-secret-file", &file]);
    let _heavy = crate::run_as_heavy();

    let stop = AtomicBool::new(false);
    let to = cluster[1].address;
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                // Send from a separate IP address, as an attacker would.
                let socket = UdpSocket::bind("127.0.0.9:0").expect("bind should succeed");
                while !stop.load(Ordering::Relaxed) {
                    // Errors are expected once the node's buffer is full.
                    let _ = socket.send_to(&[0; 64], to);
                }
            });
        }

        let _flood = SetOnDrop(&stop);
        let started = Instant::now();
        cluster.add(&["--cluster-secret-file", &file]);
        cluster.wait_until("all nodes list the new member", WAIT_TIMEOUT, || {
            cluster.is_converged()
        });
        println!("joined after {:?}", started.elapsed());

        let started = Instant::now();
        let status = cluster.terminate(1);
        assert!(status.success(), "{status}");
        println!("left after {:?}", started.elapsed());
    });
}
