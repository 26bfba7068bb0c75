//! Commands on real nodes: what they send between nodes, how they work across slots, and what tools
//! read.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use shoal_kit::full::keys;
use shoal_kit::resp::{Client, Reply, redis_port};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::redis::Redis;
use crate::shared;

#[test]
fn bytes_between_nodes_follow_the_request_and_not_the_value() {
    const ROUNDS: u64 = 200;
    let mut cluster = Cluster::start(3);
    let is_remote =
        |key: &String| cluster.owners_of(key) == [cluster[2].id.clone(), cluster[3].id.clone()];
    let [text, hash] =
        ["text", "hash"].map(|name| keys(name, 0..100).into_iter().find(is_remote).unwrap());
    let (mut client, large) = (Client::connect(cluster[1].address), "v".repeat(1 << 20));
    client.set_up(&[
        format!("SET {text} {large}"),
        format!("HSET {hash} first 1 large {large} last 1"),
    ]);

    let sent = || {
        cluster
            .running()
            .map(|node| node.metric("shoal_link_sent_bytes_total"))
            .sum::<u64>()
    };

    let commands = "TTL text,TYPE text,EXISTS text,STRLEN text,GETRANGE text 5 9,WATCH text,EXPIRE text 600,\
        APPEND text x,SETRANGE text 7 x,HGET hash last,HSET hash first 22 last 22";
    for command in commands
        .split(',')
        .map(|command| command.replace("text", &text).replace("hash", &hash))
    {
        let before = sent();
        for _ in 0..ROUNDS {
            assert!(!matches!(client.query(&command), Reply::Error(_)));
        }
        let bytes = (sent() - before) / ROUNDS;
        println!("{command}: {bytes} bytes");
        assert!(bytes <= 1000, "{command}: {bytes} bytes");
    }

    let expected = client.pipeline(&[format!("GET {text}"), format!("HGETALL {hash}")]);
    cluster.kill(2);
    assert!(
        client.pipeline(&[format!("GET {text}"), format!("HGETALL {hash}")]) == expected,
        "the replica differs"
    );
}

#[test]
fn owners_agree_on_an_append_to_a_key_that_the_replica_has_evicted() {
    let mut cluster =
        Cluster::start_with(1, &["--max-memory", "1MiB", "--max-value-size", "64KiB"]);
    cluster.add(&[]);
    shoal_kit::full::wait_until_replicated(&cluster);
    let mut client = Client::connect(cluster[2].address);
    let key = cluster.key_owned_by(2);
    let value = "v".repeat(2000);
    let stored_at = |number: usize| cluster[number].get(&format!("/internal/cache/{key}"));
    client.set_up(&[format!("SET {key} {value}")]);
    client.set_all(&keys("filler", 0..1000), &value);
    cluster.wait_until(
        "the primary deletes what n1 has evicted",
        WAIT_TIMEOUT,
        || cluster[1].metric("shoal_store_entries") == cluster[2].metric("shoal_store_entries"),
    );
    assert_eq!(client.query(&format!("APPEND {key} !")), Reply::Integer(1));
    assert_eq!(
        [1, 2].map(|number| stored_at(number).expect(200)["value"].take()),
        ["!", "!"]
    );
}

#[test]
fn rename_across_slots_loses_no_concurrent_update() {
    let (cluster, is_done) = (Cluster::start(3), AtomicBool::new(false));
    let mut redis = Redis::connect(cluster[1].address);
    let started = Instant::now();
    redis.expect(&[
        ("HSET old user 7", ":1"),
        ("EXPIRE old 600", ":1"),
        ("RENAME old new", "OK"),
    ]);
    redis.expect_ttl("new", 600, started);
    redis.expect(&[
        ("EXISTS old", ":0"),
        ("HGET new user", "7"),
        ("RENAME old new", "-ERR no such key"),
    ]);

    let (increments, renamed) = thread::scope(|scope| {
        let counting = scope.spawn(|| {
            let mut client = Client::connect(cluster[2].address);
            let mut increments = 0;
            while !is_done.load(Ordering::Relaxed) {
                if client.query("INCR visits").integer() > 0 {
                    increments += 1;
                }
            }
            increments
        });

        let mut rename = |name: &String| {
            let reply = redis.query(&format!("RENAME visits {name}"));
            assert!(reply == "OK" || reply == "-ERR no such key", "{reply}");
            reply == "OK"
        };
        let mut renamed = Vec::new();
        poll(WAIT_TIMEOUT, || {
            let name = format!("visits{}", renamed.len());
            if rename(&name) {
                renamed.push(name);
            }
            renamed.len() == 40
        });

        is_done.store(true, Ordering::Relaxed);
        (counting.join().unwrap(), renamed)
    });

    let count = |key: &str| {
        cluster[3]
            .value(key)
            .map_or(0, |digits| digits.parse::<i64>().unwrap())
    };
    assert_eq!(
        (
            renamed.len(),
            renamed.iter().map(|key| count(key)).sum::<i64>() + count("visits")
        ),
        (40, increments)
    );
}

#[test]
fn key_limit_does_not_count_the_database() {
    let cluster = shared::cluster(2);
    let (mut redis, key) = (Redis::connect(cluster[1].address), "k".repeat(16_384));
    redis.expect(&[
        ("SELECT 15", "OK"),
        (&format!("SET {key} 1"), "OK"),
        (&format!("INCR {key}"), ":2"),
    ]);
    redis.expect(&[
        ("KEYS *", &format!("[{key}]")),
        (&format!("DEL {key}"), ":1"),
        (&format!("GET {key}k"), "-TOOLARGE…"),
    ]);
}

#[test]
fn refusals_have_their_own_codes_and_are_counted_by_command() {
    let node = Node::start("n1", &["--max-value-size", "1KiB"]);
    let mut redis = Redis::connect(node.address);
    assert!(poll(WAIT_TIMEOUT, || redis.query("SET k v") == "OK"));

    redis.expect(&[
        ("GEOPOS s a", "-UNSUPPORTED…"),
        ("JSON.GET k", "-UNSUPPORTED…"),
        ("EVAL redis.call('xack','s') 0", "-UNSUPPORTED…"),
    ]);
    redis.expect(&[
        (&format!("SET k {}", "v".repeat(1025)), "-TOOLARGE…"),
        ("SETRANGE k 1024 v", "-TOOLARGE…"),
    ]);
    redis.expect(&[
        ("CLIENT MAINT_NOTIFICATIONS on", "-ERR unknown subcommand…"),
        ("SENTINEL MASTERS", "-ERR unknown command…"),
    ]);

    let metrics = String::from_utf8(node.get("/metrics").body).unwrap();
    let counted: Vec<&str> = metrics
        .lines()
        .filter(|line| {
            line.starts_with("shoal_command_errors_total")
                && (line.contains("UNSUPPORTED") || line.contains("TOOLARGE"))
        })
        .collect();

    let is_counted = |name| {
        counted
            .iter()
            .any(|line| line.contains(&format!("command=\"{name}\"")) && line.ends_with(" 1"))
    };
    assert!(
        counted.len() == 6
            && ["geopos", "other", "eval", "xack", "set", "setrange"]
                .into_iter()
                .all(is_counted),
        "{counted:#?}"
    );
    assert_eq!(node.metric("shoal_refused_commands_total"), 5);
}

#[test]
fn info_counts_keys_by_database_and_commands() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[1].address);
    client.query("SELECT 1");
    client.set_all(&keys("expiring", 0..600), "v EX 600");
    client.set_all(&keys("lasting", 0..5), "v");
    assert_eq!(
        client.query("INFO keyspace").text(),
        "# Keyspace\r\ndb1:keys=605,expires=600,avg_ttl=0\r\n"
    );
    assert_eq!(client.info("total_commands_processed"), "607");
    let mut bytes = |field| client.info(field).parse::<u64>().unwrap();
    assert!(bytes("total_net_input_bytes") > 600 * 20 && bytes("total_net_output_bytes") > 600 * 5);
    assert!(
        bytes("used_memory_rss") > bytes("used_memory_peak") && bytes("used_memory_peak") > 10_000
    );
}

#[test]
fn scan_on_the_cluster_port_survives_a_join_and_a_leave() {
    let _heavy = crate::run_with_all_slots();
    let flags = ["--redis-cluster-listen", "127.0.0.1:0"];
    let (mut cluster, stored) = (Cluster::start_with(3, &flags), keys("key", 0..10_000));

    let connect =
        |cluster: &Cluster, number: usize| Client::connect(redis_port(&cluster[number], "cluster"));
    let wait_for_masters = |cluster: &Cluster, count: usize| {
        let lists_all = |number| {
            connect(cluster, number)
                .query("CLUSTER NODES")
                .text()
                .lines()
                .count()
                == count
        };
        cluster.wait_until("the slot tables agree", WAIT_TIMEOUT, || {
            (1..=count).all(lists_all)
        });
    };

    let page = |client: &mut Client, cursor: &str, found: &mut BTreeSet<String>| {
        let page = client.retrying([format!("SCAN {cursor}")]).remove(0);
        found.extend(
            page.array()[1]
                .array()
                .iter()
                .map(|key| key.text().to_owned()),
        );
        page.array()[0].text().to_owned()
    };

    shoal_kit::full::wait_until_replicated(&cluster);
    Client::connect(cluster[1].address).set_all(&stored, "v");

    // Like redis-py, take turns at all nodes.
    let (mut found, mut clients) = (
        BTreeSet::new(),
        [1, 2, 3].map(|number| connect(&cluster, number)),
    );
    let cursors = clients
        .each_mut()
        .map(|client| page(client, "0", &mut found));
    cluster.add(&flags);
    wait_for_masters(&cluster, 4);
    for (client, mut cursor) in clients.iter_mut().zip(cursors) {
        while cursor != "0" {
            cursor = page(client, &cursor, &mut found);
        }
    }
    assert_eq!(found.len(), stored.len());

    // Like other clients, scan one node after the other.
    let mut found = BTreeSet::from_iter(clients[0].scan("COUNT 1000"));
    cluster.terminate(4);
    wait_for_masters(&cluster, 3);
    for client in &mut clients[1..] {
        found.extend(client.scan("COUNT 1000"));
    }
    assert_eq!(found.len(), stored.len());
}

#[test]
fn scan_covers_the_former_slots_of_a_node_that_had_no_cluster_client() {
    let _heavy = crate::run_with_all_slots();
    let flags = ["--redis-cluster-listen", "127.0.0.1:0"];
    let (mut cluster, stored) = (Cluster::start_with(2, &flags), keys("key", 0..3000));
    let ports = [1, 2].map(|number| redis_port(&cluster[number], "cluster"));
    shoal_kit::resp::slot_table(ports[0], 2);
    Client::connect(cluster[1].address).set_all(&stored, "v");
    let mut found = BTreeSet::from_iter(Client::connect(ports[0]).scan("COUNT 1000"));
    assert!(
        found.len() < stored.len(),
        "n1 should not cover the slots that it had while it was empty"
    );
    cluster.add(&flags);
    shoal_kit::full::wait_until_replicated(&cluster);
    found.extend(Client::connect(ports[1]).scan("COUNT 1000"));
    assert_eq!(found.len(), stored.len());
}
