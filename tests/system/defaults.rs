//! What the agreement on views gives to nodes without any flags: kills, pauses, founding and files.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_kit::files::TempDir;
use shoal_kit::full::{self, keys};
use shoal_kit::resp::{Client, Reply};

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, run};
use crate::timing::{Timing, with_timing};

const KEYS: usize = 300;
const SMALL: [&str; 2] = ["--max-memory=8MiB", "--max-value-size=256KiB"];

/// Starts nodes that all have each other as seeds. With `files`, each has a data directory there.
fn start(nodes: usize, files: Option<&TempDir>, extra: &[&str]) -> Cluster {
    let addresses = Vec::from_iter((0..nodes).map(|_| unused_address()));
    let seeds = Vec::from_iter(addresses.iter().map(SocketAddr::to_string)).join(",");

    let mut cluster = Cluster::default();
    for (number, address) in (1..).zip(addresses) {
        let id = format!("n{number}");
        let data = files.map(|files| format!("--data-dir={}", files.path(&id).display()));
        let mut flags = vec!["--join", &seeds, "--request-timeout=20s"];
        flags.extend(data.as_deref());
        flags.extend(extra);
        cluster.adopt(Node::start_at(&id, address, &flags));
    }
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    cluster
}

fn write_all(node: &Node, value: &str) {
    let mut client = Client::connect(node.address);
    for key in 0..KEYS {
        let reply = client.query(&format!("SET k{key} {value}"));
        assert_eq!(reply, Reply::Text("OK".into()), "k{key} at {}", node.id);
    }
}

/// Returns how many keys are missing, and asserts that the others have `value`.
fn count_missing(node: &Node, value: &str) -> usize {
    let mut client = Client::connect(node.address);
    let is_missing = |key: &usize| match client.query(&format!("GET k{key}")) {
        Reply::Nil => true,
        reply => {
            assert_eq!(reply, Reply::Text(value.into()), "k{key} at {}", node.id);
            false
        }
    };
    (0..KEYS).filter(is_missing).count()
}

fn wait_for_refusal(cluster: &Cluster, number: usize, reason: &str) {
    cluster.wait_until(reason, WAIT_TIMEOUT, || {
        let ready = cluster[number].try_request("GET", "/readyz", &[], b"");
        ready.is_ok_and(|ready| ready.status == 503 && ready.text().contains(reason))
    });
}

/// Kills `victims` in turn, each once the slots of the last are repaired.
fn kill_down_to(last: usize, victims: &[usize], mut cluster: Cluster) {
    let mut value = "first".to_owned();
    write_all(&cluster[last], &value);

    for victim in victims {
        cluster.kill(*victim);
        assert_eq!(count_missing(&cluster[last], &value), 0);
        value = format!("after-{victim}");
        write_all(&cluster[last], &value);
        cluster.wait_until_replicated(WAIT_TIMEOUT);
    }
    assert_eq!(count_missing(&cluster[last], &value), 0);
}

#[test]
fn kills_from_five_nodes_down_to_one_fail_no_request_and_lose_no_key() {
    kill_down_to(4, &[1, 5, 2, 3], start(5, None, &[]));
}

/// A repair that has to evict waits for `--repair-delay`.
#[test]
fn kills_in_a_full_cache_lose_no_recent_key() {
    let _heavy = crate::run_as_heavy();
    let flags = [&SMALL[..], &["--repair-delay=1s"]].concat();
    for (last, victims) in [(5, &[1, 2, 3, 4][..]), (1, &[5, 4, 3, 2]), (1, &[2])] {
        let cluster = start(victims.len() + 1, None, &flags);
        full::fill(&cluster);
        kill_down_to(last, victims, cluster);
    }
}

#[test]
fn either_of_two_survives_the_kill_of_the_other() {
    for (victim, survivor) in [(1, 2), (2, 1)] {
        let mut cluster = start(2, None, &[]);
        write_all(&cluster[victim], "old");
        cluster.kill(victim);
        assert_eq!(count_missing(&cluster[survivor], "old"), 0);
        write_all(&cluster[survivor], "new");
    }
}

with_timing!(one_of_three_serves_and_reports_its_loss_after_two_kills);
fn one_of_three_serves_and_reports_its_loss_after_two_kills(timing: Timing) {
    let mut cluster = start(3, None, &SMALL);
    full::fill(&cluster);
    write_all(&cluster[1], "old");
    // Neither can take part in a repair before it dies.
    for victim in [2, 3] {
        cluster.stop(victim);
    }
    let killed_at = Instant::now();
    for victim in [2, 3] {
        cluster.kill(victim);
    }

    cluster.wait_until_replicated(WAIT_TIMEOUT);
    let missing = count_missing(&cluster[1], "old");
    timing.assert_below(killed_at.elapsed(), Duration::from_secs(5));
    assert!((KEYS / 5..KEYS / 2).contains(&missing), "{missing}");
    let percent = &cluster[1].log().with_message("keys lost")[0]["percent"];
    assert!(percent.as_f64().is_some_and(|percent| percent > 0.0));
    write_all(&cluster[1], "new");
}

#[test]
fn pause_proves_no_death_so_one_of_two_waits_and_says_for_whom() {
    let mut cluster = start(2, None, &[]);
    write_all(&cluster[1], "old");

    cluster.stop(2);
    wait_for_refusal(&cluster, 1, "waiting for n2");
    let refusal = cluster[1].read("k1").expect_error(503, "undecided");
    assert!(refusal.contains("waiting for n2"), "{refusal}");
    assert!(finds(cluster[1].address, "waiting for n2", "shoal force"));

    cluster.resume(2);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[1], "old"), 0);
}

#[test]
fn force_gives_up_only_the_nodes_for_which_keys_wait() {
    let mut cluster = start(5, None, &[]);
    let address = cluster[1].address;
    let force = || run(&["force", "--node", &address.to_string()]);
    write_all(&cluster[1], "old");

    cluster.stop(5);
    cluster.wait_until("n5 has left the ring", WAIT_TIMEOUT, || {
        assert!(force().stderr.contains("n1 waits for no node"));
        cluster.is_replicated()
    });

    cluster.resume(5);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    for paused in [4, 5] {
        cluster.stop(paused);
    }
    cluster.wait_until("doctor names both", WAIT_TIMEOUT, || {
        finds(address, "only replicas are on n4, n5", "shoal force")
    });
    assert_eq!(force().stdout, "declared gone: n4, n5");
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert!((1..KEYS / 4).contains(&count_missing(&cluster[1], "old")));
}

#[test]
fn one_of_two_serves_once_an_operator_removes_the_other_which_later_returns() {
    let mut cluster = start(2, None, &[]);
    write_all(&cluster[1], "old");
    cluster.stop(2);
    cluster.wait_until("n2 counts as dead", WAIT_TIMEOUT, || {
        cluster[1]
            .view()
            .is_some_and(|view| view.healthy() == ["n1"] && !view.has_suspect())
    });

    cluster[1]
        .request("POST", "/admin/cluster/leave?node=n2", &[], b"")
        .expect(200);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[1], "old"), 0);
    write_all(&cluster[1], "new");

    cluster.resume(2);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[2], "new"), 0);
}

#[test]
fn node_whose_only_seed_is_down_waits_for_it() {
    let seed = unused_address();
    let mut cluster = Cluster::default();
    let flags = ["--join", &seed.to_string(), "--join-timeout=1s"];
    cluster.adopt(Node::start("n1", &flags));
    wait_for_refusal(&cluster, 1, &format!("waiting for the seeds {seed}"));

    cluster.adopt(Node::start_at("n2", seed, &[]));
    cluster.wait_until_replicated(WAIT_TIMEOUT);
}

#[test]
fn cluster_without_writes_yields_to_one_with_writes() {
    let mut cluster = Cluster::default();
    cluster.adopt(Node::start("n1", &[]));
    cluster.adopt(Node::start("n2", &[]));
    cluster.wait_until("each serves", WAIT_TIMEOUT, || {
        cluster.running().all(Node::is_ready)
    });
    write_all(&cluster[2], "old");

    let seed = cluster[1].address.to_string() + "," + &cluster[2].address.to_string();
    cluster.adopt(Node::start("n3", &["--join", &seed]));
    assert!(cluster[1].log().wait_for("starting over"));
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[1], "old"), 0);
}

/// Returns three nodes that have stopped together, with the value `old`.
fn save_three(files: &TempDir) -> Cluster {
    let mut cluster = start(3, Some(files), &["--stop-delay=20s"]);
    write_all(&cluster[1], "old");
    (1..=3).for_each(|number| cluster.request_shutdown(number));
    for number in 1..=3 {
        assert!(cluster.wait_for_exit(number).success());
    }
    cluster
}

#[test]
fn two_of_three_files_restore_every_key() {
    let files = TempDir::new();
    let mut cluster = save_three(&files);

    cluster.restart(1);
    cluster.restart(2);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[1], "old"), 0);

    write_all(&cluster[1], "new");
    cluster.restart(3);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[3], "new"), 0);
}

#[test]
fn old_files_yield_to_the_smaller_cluster_that_has_served_in_their_place() {
    for is_restarted in [false, true] {
        let files = TempDir::new();
        let mut cluster = save_three(&files);

        cluster.restart(1);
        wait_for_refusal(&cluster, 1, "waiting for n2, n3");
        let force = run(&["force", "--node", &cluster[1].address.to_string()]);
        assert_eq!(force.stdout, "declared gone: n2, n3");
        cluster.wait_until_replicated(WAIT_TIMEOUT);
        write_all(&cluster[1], "new");

        if is_restarted {
            assert!(cluster.terminate(1).success());
        } else {
            cluster.stop(1);
        }
        cluster.restart(2);
        cluster.restart(3);
        cluster.wait_until_replicated(WAIT_TIMEOUT);
        if is_restarted {
            cluster.restart(1);
        } else {
            cluster.resume(1);
        }
        cluster.wait_until_replicated(WAIT_TIMEOUT);
        assert_eq!(count_missing(&cluster[2], "new"), 0);
    }
}

#[test]
fn nodes_that_stop_one_by_one_wait_for_the_last_file_even_through_a_kill() {
    let files = TempDir::new();
    let mut cluster = start(3, Some(&files), &[]);
    for number in 1..=3 {
        write_all(&cluster[3], &format!("before-{number}"));
        assert!(cluster.terminate(number).success());
    }

    for _ in 0..2 {
        cluster.restart(1);
        wait_for_refusal(&cluster, 1, "waiting for n2, n3");
    }
    cluster.restart(2);
    cluster.restart(3);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert_eq!(count_missing(&cluster[1], "before-3"), 0);
    assert!(
        cluster
            .running()
            .all(|node| !node.log().text().contains("saved file kept"))
    );
}

#[test]
fn restarted_node_names_the_same_dead_members_as_the_others() {
    let mut cluster = start(4, None, &[]);
    cluster.wait_until("n1 has a lifeline from each", WAIT_TIMEOUT, || {
        cluster[1].metric("shoal_lifelines") == 3
    });
    cluster.kill(4);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    cluster.kill(1);
    cluster.restart(1);

    let healthy = ["n1", "n2", "n3"].map(|id| (id, "healthy"));
    cluster.wait_until("all name n4", WAIT_TIMEOUT, || {
        cluster.agrees_on(&[&healthy[..], &[("n4", "unhealthy")]].concat())
    });
}

#[test]
fn node_that_may_evict_applies_the_stricter_policy_of_another() {
    let mut cluster = Cluster::default();
    for policy in ["allkeys-lru", "noeviction"] {
        cluster.add(&[
            "--max-memory=2MiB",
            "--max-value-size=64KiB",
            "--eviction-policy",
            policy,
        ]);
    }
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    assert!(finds(
        cluster[1].address,
        "eviction policy mismatch",
        "strictest"
    ));

    let mut client = Client::connect(cluster[1].address);
    let mut written = keys("key", 0..full::capacity(&cluster) * 2);
    written.retain(
        |key| match client.query(&format!("SET {key} {}", full::filler())) {
            Reply::Error(error) => {
                assert!(error.starts_with("OOM"), "{error}");
                false
            }
            _ => true,
        },
    );
    assert!(written.len() < full::capacity(&cluster));
    assert_eq!(client.existing(&written), written);
}

#[test]
fn sigterm_while_repair_waits_for_memory_loses_no_key() {
    let _heavy = crate::run_as_heavy();
    let mut cluster = start(4, None, &SMALL);
    full::fill(&cluster);
    write_all(&cluster[1], "old");

    cluster.kill(4);
    assert!(cluster.terminate(3).success());
    assert_eq!(count_missing(&cluster[1], "old"), 0);
    assert_eq!(full::total(&cluster, "shoal_lost_slots_total"), 0);
}
