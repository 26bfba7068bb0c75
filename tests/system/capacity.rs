//! A job is not lost while there is room, and a full queue can be worked off.

use std::assert_matches;

use shoal_kit::full::{keys, total, wait_until_replicated};
use shoal_kit::resp::{Client, Reply};

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::restart::Saving;
use crate::run_as_heavy;

const QUEUES: &[&str] = &[
    "--eviction-policy=noeviction",
    "--max-memory=16MiB",
    "--max-value-size=256KiB",
];
const NODE_BYTES: usize = 16 << 20;
const JOB_BYTES: usize = 4000;

fn job(number: usize) -> String {
    format!("{number:0JOB_BYTES$}")
}

/// Pushes jobs that take this many percent of a node, and returns their number.
fn push(client: &mut Client, list: &str, percent: usize) -> usize {
    let count = NODE_BYTES * percent / 100 / JOB_BYTES;
    client.set_up(&Vec::from_iter(
        (0..count).map(|number| format!("RPUSH {list} {}", job(number))),
    ));
    count
}

/// Writes cache entries until hardly any slot takes one.
fn fill_up(client: &mut Client) {
    for first in (0..).step_by(200) {
        let sets = (first..first + 200).map(|number| format!("SET cache:{number} {}", job(0)));
        if client.retrying(sets).iter().all(Reply::is_out_of_memory) {
            return;
        }
    }
}

#[test]
fn capped_stream_over_an_eighth_of_the_memory_keeps_trimming() {
    let cluster = Cluster::start_with(3, QUEUES);
    let mut client = Client::connect(cluster[1].address);
    client.set_up(&vec![
        format!("XADD events MAXLEN ~ 1500 * v {}", job(0));
        2500
    ]);
    assert!((1500..1700).contains(&client.query("XLEN events").integer()));
}

#[test]
fn list_that_takes_most_of_a_node_survives_a_join_a_kill_and_a_warm_restart() {
    let _heavy = run_as_heavy();
    for policy in [
        "--eviction-policy=noeviction",
        "--eviction-policy=allkeys-lru",
    ] {
        let flags = [policy, QUEUES[1], QUEUES[2], "--repair-delay=3s"];
        let mut saving = Saving::start(3, &[&flags]);
        let count = push(&mut saving.client(1), "jobs", 60);
        let assert_is_whole = |saving: &Saving, node| {
            let reads = (0..count)
                .step_by(97)
                .map(|index| format!("LINDEX jobs {index}"));
            let jobs = saving
                .client(node)
                .retrying(reads.chain(["LLEN jobs".into()]));
            let expected = (0..count)
                .step_by(97)
                .map(|number| Reply::Text(job(number)));
            assert!(
                jobs.into_iter()
                    .eq(expected.chain([Reply::Integer(count as i64)])),
                "{policy}"
            );
        };

        saving.stop(&[1, 2, 3]);
        saving.resume(&[1, 2, 3]);
        assert_is_whole(&saving, 2);

        // Only the nodes that have joined remain, so the list has moved.
        for old in 1..=3 {
            let seed = format!("--join={}", saving.cluster[3].address);
            let new = saving.cluster.add(&[&flags[..], &[&seed]].concat());
            wait_until_replicated(&saving.cluster);
            saving.cluster.kill(old);
            wait_until_replicated(&saving.cluster);
            assert_is_whole(&saving, new);
        }
    }
}

#[test]
fn jobs_move_in_a_full_cache() {
    const RESERVE: &str = "local job = redis.call('LPOP', 'queue') redis.call('ZADD', 'queue:reserved', 1, job) return job";
    let _heavy = run_as_heavy();
    let cluster = Cluster::start_with(3, QUEUES);
    let mut client = Client::connect(cluster[1].address);
    let mails = push(&mut client, "{mail}:queued", 10);
    let jobs = push(&mut client, "queue", 5);
    fill_up(&mut client);

    for number in 0..mails {
        assert_eq!(
            client
                .query("BLMOVE {mail}:queued {mail}:active LEFT RIGHT 1")
                .text(),
            job(number)
        );
    }
    for number in 0..jobs {
        assert_eq!(client.eval(RESERVE).text(), job(number));
        client.set_up(&[format!("ZREM queue:reserved {}", job(number))]);
    }
}

#[test]
fn limit_undoes_the_script_or_transaction_that_has_taken_a_job() {
    let cluster = Cluster::start_with(3, &["--max-value-size=1KiB"]);
    let mut client = Client::connect(cluster[1].address);
    let long = "v".repeat(1000);
    client.set_up(&[
        format!("RPUSH {{a}}jobs {long}"),
        format!("MSET {{a}}full {long} full {long}"),
    ]);

    for full in ["{a}full", "full"] {
        for call in ["call", "pcall"] {
            let script =
                format!("return redis.{call}('APPEND', '{full}', redis.call('LPOP', '{{a}}jobs'))");
            assert_matches!(client.eval(&script), Reply::Error(error) if error.starts_with("TOOLARGE"));
        }
        let replies = client.pipeline(&[
            "MULTI",
            "LPOP {a}jobs",
            &format!("APPEND {full} {long}"),
            "EXEC",
        ]);
        assert_matches!(&replies[3], Reply::Error(_));
        assert_eq!(client.query("LLEN {a}jobs").integer(), 1);
    }

    // Only the value that was to be replaced is gone, so that it is not served.
    for key in ["{a}full", "full"] {
        let script = format!("redis.call('SET', '{key}', redis.call('LPOP', '{{a}}jobs'):rep(2))");
        let set = format!("SET {key} {long}{long}");
        for commands in [
            &["MULTI", "LPOP {a}jobs", &set, "EXEC"][..],
            &[&format!("EVAL {} 0", script.replace(' ', ""))],
        ] {
            client.set_up(&[format!("SET {key} old")]);
            assert_matches!(client.pipeline(commands).last(), Some(Reply::Error(_)));
            let counts = client.pipeline(&["LLEN {a}jobs", &format!("EXISTS {key}")]);
            assert_eq!(counts, [1, 0].map(Reply::Integer));
        }
    }
}

#[test]
fn repair_leaves_room_for_writes() {
    let _heavy = run_as_heavy();
    let mut cluster = Cluster::start_with(3, &[QUEUES, &["--repair-delay=1s"]].concat());
    let mut client = Client::connect(cluster[1].address);
    let stored = keys("job", 0..3 * NODE_BYTES * 65 / 100 / 2 / (JOB_BYTES + 200));
    client.set_all(&stored, &job(0));
    client.add_all("RPUSH queued", keys("job", 0..200));

    cluster.kill(3);
    let address = cluster[1].address;
    assert!(poll(2 * WAIT_TIMEOUT, || finds(
        address,
        "no free memory to repair",
        "lack a replica"
    )));
    client.set_all(&keys("new", 0..200), &"v".repeat(1000));
    client.set_up(&["BLMOVE queued active LEFT RIGHT 1"; 200]);
    assert_eq!(client.existing(&stored).len(), stored.len());
}

#[test]
fn small_hyperloglogs_evict_nothing() {
    let cluster = Cluster::start_with(1, &["--max-memory=8MiB", "--max-value-size=64KiB"]);
    let mut client = Client::connect(cluster[1].address);
    let sessions = keys("session", 0..200);
    client.set_all(&sessions, "v");
    client.set_up(&Vec::from_iter(
        (0..5000).map(|page| format!("PFADD visitors:{page} a b c")),
    ));

    assert_eq!(client.existing(&sessions), sessions);
    assert_eq!(client.query("PFCOUNT visitors:0").integer(), 3);
    assert_eq!(total(&cluster, "shoal_evictions_total"), 0);
}
