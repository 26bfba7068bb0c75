//! What clients see of planned changes and of single faults in a full and expiring cache: nothing
//! but latency.
//!
//! `make test SUITE=timing` runs these tests at small sizes, and `make soak PART=availability` at
//! full size.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_kit::full::{self, keys, size, total};
use shoal_kit::resp::{Client, Reply};
use shoal_kit::workload::{
    ALL_JOBS, CHURN, DELETE_FLOOD, GET, INCR, Job, LOCK, SCRIPT, SET, Workload,
};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::process::WAIT_TIMEOUT;

/// Shorter than the repair delay, for which none of these changes may wait.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
const HEAVY_DELETES: &[Job] = &[GET, SET, INCR, LOCK, CHURN, DELETE_FLOOD, DELETE_FLOOD];
const WRITES_IN_FLIGHT: &[Job] = &[INCR.unpaced(), LOCK.unpaced(), SCRIPT.unpaced(), CHURN];

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn transfer_that_outlasts_the_request_timeout_fails_no_request() {
    // Transfers are paced by their time, which small values take the most of.
    let mut cluster = Cluster::start_with(2, &[&memory(size(128, 400))]);
    full::fill_with(&cluster, 200);
    let mut workload = Workload::new("", ALL_JOBS);

    workload.during(&cluster.addresses_except(2), || {
        assert!(cluster.terminate(2).success());
        cluster.restart(2);
        let started = Instant::now();
        wait_until_ready(&cluster);
        assert!(
            started.elapsed() > Duration::from_secs(2),
            "the transfer should outlast a request"
        );
    });

    workload.assert_exact("restart of one node of two");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn leave_outlasts_the_drain_timeout_while_it_makes_progress() {
    let mut cluster = Cluster::start_with(2, &["--copies=1", "--drain-timeout=1s"]);
    let mut client = Client::connect(cluster[1].address);
    client.set_all(&keys("key", 0..1_200_000), "v");

    // Transfers are paced only while clients are active.
    let mut workload = Workload::new("", &[GET, SET]);
    let took = workload.during(&cluster.addresses_except(2), || {
        let started = Instant::now();
        // The pace follows the CPU, and this leave is meant to be long.
        leave_within(&mut cluster, 2, READY_TIMEOUT);
        started.elapsed()
    });

    println!("the leave took {took:.1?}");
    assert!(took > Duration::from_secs(2), "{took:?}");
    cluster[2].log().only("handoff complete");
    assert!(client.query("DBSIZE").integer() >= 1_200_000);
    workload.assert_exact("long leave");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn pause_of_one_of_two_nodes_under_heavy_deletes_loses_no_write() {
    let mut cluster = full_cluster(2, 4);
    let tag = format!("{{{}}}", cluster.key_owned_by(2));
    let mut workload = Workload::new(&tag, HEAVY_DELETES);

    for seconds in [2, 2, 4].into_iter().cycle().take(size(1, 6)) {
        assert_keeps_keys(&mut cluster, &tag, |cluster| {
            workload.during(&cluster.addresses_except(2), || {
                pause(cluster, 2, Duration::from_secs(seconds));
            });
        });
    }

    workload.assert_exact("pauses of one node of two");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn slot_that_changes_both_owners_under_heavy_deletes_loses_no_write() {
    /// With these node IDs and zones, the fifth node changes both owners of this tag's slot.
    const TAG: &str = "{app1772}";
    let add = |cluster: &mut Cluster, index: usize| {
        let mut flags = vec![memory(4), format!("--zone=z{}", index % 3)];
        flags.extend(
            cluster
                .addresses()
                .first()
                .map(|seed| format!("--join={seed}")),
        );
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        cluster.adopt(Node::start(&format!("node{index}"), &flags))
    };

    let mut cluster = Cluster::default();
    for index in 0..4 {
        add(&mut cluster, index);
    }
    wait_until_ready(&cluster);
    full::fill(&cluster);

    let owners = |cluster: &Cluster| BTreeSet::from_iter(cluster.owners_of(TAG));
    let former_owners = owners(&cluster);
    let mut workload = Workload::new(TAG, HEAVY_DELETES);

    for _ in 0..size(1, 3) {
        assert_keeps_keys(&mut cluster, TAG, |cluster| {
            workload.during(&cluster.addresses(), || {
                let fifth = add(cluster, 4);
                wait_until_ready(cluster);
                assert!(
                    owners(cluster).is_disjoint(&former_owners),
                    "both owners should change"
                );
                leave(cluster, fifth);
            });
        });
    }

    workload.assert_exact("joins and leaves");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn pipelined_appends_to_keys_that_are_being_evicted_never_fail() {
    const BYTES: i64 = 1000;
    let cluster = full_cluster(3, size(12, 48));
    let suffix = "v".repeat(BYTES as usize);
    let appends =
        Vec::from_iter((0..size(1000, 4000)).map(|number| format!("APPEND log:{number} {suffix}")));
    let mut lengths = vec![0; appends.len()];
    let mut evicted = 0;
    let mut client = Client::connect(cluster[1].address);
    let mut workload = Workload::new("", &[CHURN]);

    workload.during(&cluster.addresses(), || {
        for _ in 0..30 {
            for (length, reply) in lengths.iter_mut().zip(client.pipeline(&appends)) {
                if reply != Reply::Integer(*length + BYTES) {
                    assert_eq!(reply, Reply::Integer(BYTES), "APPEND to {length} bytes");
                    evicted += 1;
                }
                *length = reply.integer();
            }
        }
    });

    workload.assert_exact("beside the appends");
    assert!(evicted > 0, "the values should outgrow the cache");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn join_leave_and_rolling_restart_fail_no_request() {
    let node_mib = size(24, 400);
    let mut cluster = full_cluster(3, node_mib);
    let mut workload = Workload::new("", ALL_JOBS);

    workload.during(&cluster.addresses(), || {
        cluster.add(&[&memory(node_mib)]);
        wait_until_ready(&cluster);
    });
    workload.assert_exact("join");

    workload.during(&cluster.addresses_except(4), || leave(&mut cluster, 4));
    workload.assert_exact("leave");

    for number in 1..=3 {
        workload.during(&cluster.addresses_except(number), || {
            assert!(cluster.terminate(number).success());
            rejoin(&mut cluster, number, node_mib);
        });
    }
    workload.assert_exact("rolling restart");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn kills_and_pauses_fail_no_write_and_keep_every_count_exact() {
    const NODE_MIB: usize = 8;
    /// On both sides of the lease, of failure detection and of the request timeout.
    const PAUSES_MS: [u64; 5] = [2200, 700, 1100, 550, 300];
    let mut cluster = full_cluster(3, NODE_MIB);
    let mut workload = Workload::new("", WRITES_IN_FLIGHT);

    for round in 0..size(2, 20) {
        let victim = 1 + round % 3;
        workload.during(&cluster.addresses_except(victim), || {
            cluster.kill(victim);
            // In the other rounds, the node is back before its failure is detected.
            if round % 2 == 0 {
                cluster.wait_until("the node is declared dead", READY_TIMEOUT, || {
                    cluster.has_one_ring()
                });
            }
            rejoin(&mut cluster, victim, NODE_MIB);
        });
    }
    workload.assert_exact("kills");

    for round in 0..size(1, 20) {
        let victim = 1 + round % 3;
        let duration = Duration::from_millis(PAUSES_MS[round % PAUSES_MS.len()]);
        workload.during(&cluster.addresses_except(victim), || {
            pause(&mut cluster, victim, duration);
        });
    }
    workload.assert_exact("pauses");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn rolling_restart_of_a_nearly_full_cache_keeps_its_keys() {
    let node_mib = size(8, 128);
    let mut cluster = Cluster::start_with(3, &[&memory(node_mib)]);
    let mut client = Client::connect(cluster[1].address);
    let step = full::capacity(&cluster) / 100;
    let mut written = 0;
    while total(&cluster, "shoal_store_bytes") < total(&cluster, "shoal_store_max_bytes") * 9 / 10 {
        client.set_all(&keys("key", written..written + step), &full::filler());
        written += step;
        assert_eq!(
            total(&cluster, "shoal_evictions_total"),
            0,
            "90% should fit without evictions"
        );
    }

    for number in 1..=3 {
        assert!(cluster.terminate(number).success());
        rejoin(&mut cluster, number, node_mib);
    }

    let kept = Client::connect(cluster[1].address)
        .existing(&keys("key", 0..written))
        .len();
    println!("  {kept} of {written} keys kept");
    assert!(kept * 100 >= written * 99);
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn transfers_across_slots_keep_their_sum_through_kills_joins_and_leaves() {
    const NODE_MIB: usize = 8;
    let mut cluster = full_cluster(3, NODE_MIB);
    let mut slowest = Duration::ZERO;

    for round in 0..size(2, 20) {
        let victim = 1 + round % 3;
        let doomed = cluster[victim].address;
        let others = cluster.addresses_except(victim).repeat(2);
        let is_done = std::sync::OnceLock::new();

        thread::scope(|scope| {
            let start = |(address, seed)| {
                scope.spawn({
                    let is_done = &is_done;
                    move || transfer(address, seed, || is_done.get().is_none())
                })
            };
            let [doomed, others] = [vec![doomed; 2], others]
                .map(|addresses| Vec::from_iter(addresses.into_iter().zip(0..).map(start)));

            let change = AssertUnwindSafe(|| {
                cluster.wait_until("the victim coordinates", READY_TIMEOUT, || {
                    cluster[victim].metric("shoal_transactions_total") > 50
                });
                if round % 2 == 0 {
                    cluster.kill(victim);
                    cluster.wait_until("the node is declared dead", READY_TIMEOUT, || {
                        cluster.has_one_ring()
                    });
                } else {
                    leave(&mut cluster, victim);
                }
                rejoin(&mut cluster, victim, NODE_MIB);
            });
            assert!(is_done.get_or_init(|| catch_unwind(change).is_ok()));

            // They have lost their connections.
            for client in doomed {
                drop(client.join());
            }
            for client in others {
                slowest = slowest.max(
                    client
                        .join()
                        .expect("the other nodes should fail no transfer"),
                );
            }
        });
    }

    println!("  the slowest transfer took {slowest:.2?}");
    assert!(slowest < Duration::from_secs(2));
}

/// Moves amounts between ten keys, and checks that their sum stays 0. Returns the time of the
/// slowest request.
fn transfer(address: SocketAddr, seed: u64, goes_on: impl Fn() -> bool) -> Duration {
    const SUM: &str = "local sum = 0 for i = 0, 9 do sum = sum + (redis.call('get', 'account' .. i) or 0) end return sum";
    let mut client = Client::connect(address);
    let mut random = StdRng::seed_from_u64(seed);

    let request = |count: usize| {
        let started = Instant::now();
        let [from, to] = [(); 2].map(|()| format!("account{}", random.random_range(0..10)));
        match count % 3 {
            0 => assert_eq!(client.eval(SUM), Reply::Integer(0)),
            1 => {
                let commands = [
                    "MULTI",
                    &format!("DECRBY {from} 7"),
                    &format!("INCRBY {to} 7"),
                    "EXEC",
                ];
                client.pipeline(&commands)[3].array();
            }
            _ => {
                let debit =
                    format!("redis.call('set', '{from}', (redis.call('get', '{from}') or 0) - 1)");
                client
                    .eval(&format!("{debit} return redis.call('incr', '{to}')"))
                    .integer();
            }
        }
        started.elapsed()
    };

    (0..)
        .take_while(|_| goes_on())
        .map(request)
        .max()
        .unwrap_or_default()
}

fn memory(mib: usize) -> String {
    format!("--max-memory={mib}MiB")
}

fn full_cluster(nodes: usize, node_mib: usize) -> Cluster {
    let cluster = Cluster::start_with(nodes, &[&memory(node_mib)]);
    full::fill(&cluster);
    cluster
}

#[track_caller]
fn wait_until_ready(cluster: &Cluster) {
    cluster.wait_until("every slot is at its owners", READY_TIMEOUT, || {
        // More frequent polls would add to the latencies that the tests print.
        sleep(Duration::from_millis(50));
        cluster.is_replicated()
    });
}

/// Starts a node that has exited, with a seed. Without one, the first node would start a new
/// cluster.
fn rejoin(cluster: &mut Cluster, number: usize, node_mib: usize) {
    let seed = format!("--join={}", cluster.addresses()[0]);
    let node = Node::start_at(
        &cluster[number].id,
        cluster[number].address,
        &[&memory(node_mib), &seed],
    );
    cluster.replace(number, node);
    wait_until_ready(cluster);
}

/// Removes a node for good, so that the others evict for its slots at once.
fn leave(cluster: &mut Cluster, number: usize) {
    leave_within(cluster, number, WAIT_TIMEOUT);
}

fn leave_within(cluster: &mut Cluster, number: usize, timeout: Duration) {
    cluster[number]
        .request("POST", "/admin/cluster/leave", &[], b"")
        .expect(200);
    cluster.node(number).process().wait(timeout);
    assert!(cluster.wait_for_exit(number).success());
    wait_until_ready(cluster);
}

fn pause(cluster: &mut Cluster, number: usize, duration: Duration) {
    // The elections after a short pause can begin when the cluster already looks ready again.
    wait_until_ready(cluster);
    cluster.stop(number);
    sleep(duration);
    cluster.resume(number);
    wait_until_ready(cluster);
}

/// Asserts that every node finds the keys that were written under `tag` just before `event`.
#[track_caller]
fn assert_keeps_keys(cluster: &mut Cluster, tag: &str, event: impl FnOnce(&mut Cluster)) {
    // Eviction treats two entries as equally old if their ages differ by less than a sixteenth.
    sleep(READY_TIMEOUT / 16);
    let written = keys(tag, 0..5000);
    Client::connect(cluster[1].address).set_all(&written, "v");
    event(cluster);
    for node in cluster.running() {
        assert_eq!(
            Client::connect(node.address).existing(&written).len(),
            written.len(),
            "at {}",
            node.id
        );
    }
}
