//! Transactions and pipelines on real nodes, with concurrent clients. The simulation covers
//! failures, and `tests/compat/redis/differential.py` compares single replies with Redis.

use std::assert_matches;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use shoal_kit::resp::{Client, Reply};

use crate::cluster::Cluster;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::redis::Redis;
use crate::shared;

#[test]
fn one_time_token_is_redeemed_once() {
    let (cluster, barrier) = (Cluster::start(3), Barrier::new(3));
    let tokens: Vec<String> = (0..200).map(|number| format!("token{number}")).collect();
    Client::connect(cluster[1].address).set_all(&tokens, "x");
    let redeemed = at_each_node(&cluster, |client| {
        let redeem = |token: &&String| {
            barrier.wait();
            exec(client, &[&format!("GET {token}"), &format!("DEL {token}")]).array()[0]
                != Reply::Nil
        };
        tokens.iter().filter(redeem).count()
    });
    assert_eq!(redeemed, tokens.len());
}

#[test]
fn watched_transfers_in_one_slot_keep_their_sum() {
    let cluster = shared::cluster(3);
    Client::connect(cluster[1].address).query("MSET {a}1 4000 {a}2 0");
    let moved = at_each_node(&cluster, |client| {
        let mut transfer = || {
            let read = client.pipeline(&["WATCH {a}1 {a}2", "MGET {a}1 {a}2"]);
            let [first, second] = [0, 1].map(|index| number(&read[1].array()[index]));
            assert_eq!(first + second, 4000);
            exec(
                client,
                &[
                    &format!("SET {{a}}1 {}", first - 1),
                    &format!("SET {{a}}2 {}", second + 1),
                ],
            ) != Reply::Nil
        };
        (0..150).filter(|_| transfer()).count()
    });
    assert!(moved > 0 && cluster[2].value("{a}2") == Some(moved.to_string()));
}

#[test]
fn watched_key_loses_no_update_whatever_else_the_transaction_does() {
    let cluster = shared::cluster(3);
    for (key, first) in [
        ("a", "HDEL a error"),
        ("b", "HSET b by me"),
        ("c", "EXPIRE c 600"),
        ("e", "COPY a x REPLACE"),
        ("f", "HSET f by me,DBSIZE"),
        ("d", "INCR log"),
    ] {
        let confirmed = at_each_node(&cluster, |client| {
            let mut step = || {
                let count =
                    number(&client.pipeline(&[format!("WATCH {key}"), format!("HGET {key} n")])[1]);
                let commands = format!("{first},HSET {key} n {}", count + 1);
                let reply = exec(client, &commands.split(',').collect::<Vec<_>>());
                reply != Reply::Nil && matches!(reply.array().last(), Some(Reply::Integer(_)))
            };
            (0..100).filter(|_| step()).count()
        });

        let mut client = Client::connect(cluster[1].address);
        assert_eq!(
            number(&client.query(&format!("HGET {key} n"))),
            confirmed as i64,
            "{first}"
        );
        assert_eq!(
            number(&client.query("GET log")),
            if key == "d" { confirmed as i64 } else { 0 }
        );
    }
}

#[test]
fn watch_across_slots_aborts_before_any_write() {
    let cluster = shared::cluster(3);
    let (mut redis, mut other) = (
        Redis::connect(cluster[1].address),
        Redis::connect(cluster[2].address),
    );

    let mut run = |watched: &str, meanwhile: &str, commands: &[&str], expected: &str| {
        redis.expect(&[
            ("FLUSHALL", "OK"),
            (&format!("WATCH {watched}"), "OK"),
            ("MULTI", "OK"),
        ]);
        other.query(meanwhile);
        for command in commands {
            redis.expect(&[(command, "QUEUED")]);
        }
        redis.expect(&[("EXEC", expected)]);
        redis.query("MGET a b c")
    };

    assert_eq!(
        run(
            "a b",
            "PING",
            &["SET c 1", "SET a 1", "SET b 1"],
            "[OK OK OK]"
        ),
        "[1 1 1]"
    );
    assert_eq!(
        run("a b", "SET b 2", &["SET c 1", "SET a 1"], "nil"),
        "[nil 2 nil]"
    );
    assert_eq!(
        run(
            "a",
            "SET a 2",
            &["SELECT 1", "SET c 1", "SELECT 0", "SET a 1", "SELECT 2"],
            "nil"
        ),
        "[2 nil nil]"
    );
    assert_eq!(
        run(
            "a b",
            "PING",
            &["SET c 1", "GET b", "SET a 1"],
            "[OK nil OK]"
        ),
        "[1 nil 1]"
    );

    // The transaction's own writes are not a conflict.
    assert_eq!(
        run("a", "PING", &["MSETNX a 1 b 1", "SET a 2"], "[:1 OK]"),
        "[2 1 nil]"
    );
    assert_eq!(
        run(
            "a",
            "PING",
            &["SET a 1", "FLUSHDB", "SET a 2"],
            "[OK OK OK]"
        ),
        "[2 nil nil]"
    );
}

#[test]
fn concurrent_scripts_across_slots_run_as_on_one_server() {
    const RUNS: usize = 40;
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[1].address);
    // Returns the sum of the replies. Each client counts its runs in `run`.
    let run_everywhere = |script: &str| {
        at_each_node(&cluster, |client| {
            (0..RUNS)
                .map(|run| {
                    client
                        .eval(&format!("local run = {run} {script}"))
                        .integer() as usize
                })
                .sum()
        })
    };

    let register = "redis.call('hincrby', 'counter' .. run, 'count', 1)
        if redis.call('sadd', 'metrics', run) == 1 then redis.call('hset', 'counter' .. run, 'help', 'text') end
        return redis.call('hexists', 'counter' .. run, 'help')";
    assert_eq!(run_everywhere(register), 3 * RUNS);

    let take_token = "local tokens = tonumber(redis.call('get', 'tokens') or 50)
        redis.call('set', 'time', (redis.call('get', 'time') or 0) + 1)
        redis.call('set', 'tokens', math.max(0, tokens - 1))
        return math.min(1, tokens)";
    assert_eq!(run_everywhere(take_token), 50);
    assert_eq!(number(&client.query("GET time")), 3 * RUNS as i64);

    let enqueue_in_order = "local id = redis.call('incr', 'id')
        redis.call('hset', 'jobs', id, 'x')
        return redis.call('rpush', 'queue', id) == id and 1 or 0";
    assert_eq!(run_everywhere(enqueue_in_order), 3 * RUNS);

    let dequeue = "local id = redis.call('lpop', 'queue')
        return #redis.call('hget', 'jobs', id) * redis.call('hdel', 'jobs', id)";
    assert_eq!(run_everywhere(dequeue), 3 * RUNS);
    assert_eq!(client.query("EXISTS queue jobs"), Reply::Integer(0));
    assert!(shoal_kit::full::total(&cluster, "shoal_transactions_total") >= 12 * RUNS as u64);
}

#[test]
fn concurrent_writers_of_two_slots_leave_no_mixture() {
    let cluster = shared::cluster(3);
    let mixtures = at_each_node(&cluster, |client| {
        let is_mixed = |round: &usize| {
            let own = client.query("INCR writers").integer();
            match round % 2 {
                0 => client.query(&format!("MSET body {own} etag {own}")),
                _ => exec(
                    client,
                    &[&format!("SET body {own}"), &format!("SET etag {own}")],
                ),
            };
            let read = exec(client, &["GET body", "GET etag"]);
            read.array()[0].text() != read.array()[1].text()
        };
        (0..100).filter(is_mixed).count()
    });
    assert_eq!(mixtures, 0);
}

#[test]
fn slow_log_names_the_key_that_a_transaction_has_waited_for() {
    let cluster = Cluster::start_with(2, &["--slow-log-threshold", "1ms"]);
    let is_logged = AtomicBool::new(false);
    at_each_node(&cluster, |client| {
        let own = client.query("INCR clients").integer();
        let has_waited = || {
            client.pipeline(&vec![format!("MSET own{own} 1 busy 1"); 10]);
            let is_named = format!("{:?}", client.query("SLOWLOG GET")).contains("busy");
            is_logged.fetch_or(is_named, Ordering::Relaxed)
        };
        poll(WAIT_TIMEOUT, has_waited).into()
    });
    assert!(
        is_logged.into_inner() && shoal_kit::full::total(&cluster, "shoal_lock_waits_total") > 0
    );
}

#[test]
fn transaction_completes_after_its_client_has_gone() {
    let cluster = shared::cluster(3);
    let mut client = Client::connect(cluster[2].address);
    client.query(&format!("SET page {}", "v".repeat(100_000)));
    for round in 1..=10 {
        let commands = format!(
            "{reads}MULTI\r\nSET lock 1\r\n{reads}GETEX page EX 600\r\nDEL lock\r\nINCR done\r\nEXEC\r\n",
            reads = "GET page\r\n".repeat(4)
        );
        Redis::connect(cluster[1].address).send(commands.as_bytes());
        assert!(poll(WAIT_TIMEOUT, || number(&client.query("GET done")) == round));
        assert_eq!(client.query("GET lock"), Reply::Nil);
    }
}

#[test]
fn last_write_and_pipelined_delete_become_visible_after_earlier_writes() {
    let (cluster, value) = (Cluster::start(3), "v".repeat(500_000));
    let (mut writer, mut reader) = (
        Client::connect(cluster[1].address),
        Client::connect(cluster[2].address),
    );
    for round in 0..90 {
        let (set, lock, is_reading) = (
            format!("SET value{round} {value}"),
            format!("lock{round}"),
            AtomicBool::new(false),
        );
        writer.query(&format!("SET {lock} held"));

        thread::scope(|scope| {
            scope.spawn(|| {
                while reader.query(&format!("GET {lock}")) == Reply::Text("held".into()) {
                    is_reading.store(true, Ordering::Relaxed);
                }
                assert_eq!(
                    reader.query(&format!("EXISTS value{round}")),
                    Reply::Integer(1),
                    "round {round}"
                );
            });

            assert!(poll(WAIT_TIMEOUT, || is_reading.load(Ordering::Relaxed)));
            match round % 3 {
                0 => drop(exec(&mut writer, &[&set, &format!("SET {lock} done")])),
                1 => drop(exec(
                    &mut writer,
                    &[&set, &format!("DEL {lock}"), "INCR rounds"],
                )),
                _ => drop(writer.pipeline(&[set, format!("DEL {lock}")])),
            }
        });
    }
}

/// A second attempt would find the keys gone. An expensive command asks for one, and so does a
/// reader whose locks the flush has revoked.
#[test]
fn commands_before_a_flush_see_the_old_keys() {
    let cluster = Cluster::start_with(2, &["--max-memory", "256MiB", "--max-value-size", "8MiB"]);
    let mut client = Client::connect(cluster[1].address);
    client.set_all(&["a".into()], "1");
    let replies = exec(&mut client, &["INCR a", "FLUSHALL", "SETRANGE b 5000000 x"]);
    assert_eq!(replies.array()[0], Reply::Integer(2));
    let replies = exec(
        &mut client,
        &["SELECT 1", "GET a", "SELECT 0", "DBSIZE", "FLUSHDB"],
    );
    assert_eq!(replies.array()[3], Reply::Integer(1));
}

#[test]
fn pop_from_a_large_collection_without_its_end_is_a_syntax_error() {
    let cluster = Cluster::start_with(2, &[]);
    for node in 1..=2 {
        let mut client = Client::connect(cluster[node].address);
        let member = "m".repeat(5000);
        exec(
            &mut client,
            &[
                &format!("RPUSH list {member}"),
                &format!("ZADD sorted 1 {member}"),
            ],
        );
        for reply in exec(&mut client, &["LMPOP 2 list a", "ZMPOP 2 sorted b"]).array() {
            assert_eq!(*reply, Reply::Error("ERR syntax error".into()));
        }
    }
}

#[test]
fn scripts_that_each_delete_one_key_are_no_bulk_delete() {
    let cluster = shared::cluster(2);
    let mut client = Client::connect(cluster[1].address);
    let delete = |number| format!("EVAL return(redis.call('del',KEYS[1])) 1 absent:{number}");
    let deletes = Vec::from_iter((0..1100).map(delete));

    let commands = Vec::from_iter(deletes.iter().map(String::as_str));
    let replies = exec(&mut client, &commands);
    assert!(replies.array() == vec![Reply::Integer(0); deletes.len()]);
}

#[test]
fn transaction_of_many_deletes_is_a_bulk_delete_with_the_same_replies() {
    let cluster = Cluster::start_with(2, &["--max-memory", "4MiB", "--max-value-size", "64KiB"]);
    shoal_kit::full::fill(&cluster);
    let mut client = Client::connect(cluster[1].address);
    let keys = shoal_kit::full::keys("key", 0..1200);
    let deletes = Vec::from_iter(keys[2..].iter().map(|key| format!("DEL {key}")));
    let too_long = format!("DEL key:0 {}", "k".repeat(20_000));
    let transactions = || shoal_kit::full::total(&cluster, "shoal_transactions_total");

    // Any other command makes it atomic.
    for (last, atomic) in [("DEL none", 0), ("EXISTS none", 1)] {
        client.set_all(&keys, "v");
        let first = [&*too_long, "UNLINK key:0 none key:1"].into_iter();
        let commands = Vec::from_iter(
            first
                .chain(deletes.iter().map(String::as_str))
                .chain([last]),
        );
        let before = transactions();
        let replies = exec(&mut client, &commands);

        let [
            Reply::Error(_),
            Reply::Integer(2),
            others @ ..,
            Reply::Integer(0),
        ] = replies.array()
        else {
            panic!("{:?}", &replies.array()[..3]);
        };
        assert_eq!(others, vec![Reply::Integer(1); deletes.len()]);
        assert!(client.existing(&keys).is_empty());
        assert_eq!(transactions() - before, atomic);
    }
}

#[test]
fn transaction_that_reads_more_than_its_limit_changes_nothing() {
    let cluster = Cluster::start_with(2, &["--max-memory", "32MiB", "--max-value-size", "1MiB"]);
    let (mut client, keys) = (
        Client::connect(cluster[1].address),
        shoal_kit::full::keys("key", 0..30),
    );
    client.set_all(&keys, &"v".repeat(300_000));

    let gets: Vec<String> = keys
        .iter()
        .map(|key| format!("GET {key}"))
        .chain(["INCR reads".into()])
        .collect();

    let replies = exec(
        &mut client,
        &gets.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    assert_matches!(&replies, Reply::Error(error) if error.starts_with("TOOLARGE"));

    let replies = exec(
        &mut client,
        &gets[20..].iter().map(String::as_str).collect::<Vec<_>>(),
    );
    assert!(
        replies.array()[..10]
            .iter()
            .all(|reply| reply.text().len() == 300_000)
    );
    assert_eq!(replies.array()[10], Reply::Integer(1));
}

#[test]
fn large_transaction_on_one_slot_commits_in_a_full_cluster_or_changes_nothing() {
    let _heavy = crate::run_as_heavy();
    let cluster = Cluster::start_with(3, &["--max-memory", "16MiB", "--max-value-size", "1MiB"]);
    shoal_kit::full::fill(&cluster);
    shoal_kit::full::wait_until_replicated(&cluster);

    let mut client = Client::connect(cluster[1].address);
    let mut for_each_key = |count: usize, command: &str| {
        let commands: Vec<_> = (0..count)
            .map(|key| command.replace('#', &key.to_string()))
            .collect();
        exec(
            &mut client,
            &commands.iter().map(String::as_str).collect::<Vec<_>>(),
        )
    };

    assert_eq!(
        for_each_key(1000, "INCR {tag}#").array(),
        vec![Reply::Integer(1); 1000]
    );

    let refused = for_each_key(5, "SETRANGE {tag}# 1000000 x");
    assert!(
        matches!(&refused, Reply::Error(error) if error.starts_with("TOOLARGE")),
        "{refused:?}"
    );
    assert_eq!(
        for_each_key(5, "STRLEN {tag}#").array(),
        vec![Reply::Integer(1); 5]
    );
}

/// Runs `client` concurrently at every node, and adds up the results.
fn at_each_node(cluster: &Cluster, client: impl Fn(&mut Client) -> usize + Sync) -> usize {
    thread::scope(|scope| {
        let start = |address| {
            scope.spawn({
                let client = &client;
                move || client(&mut Client::connect(address))
            })
        };
        let clients: Vec<_> = cluster.addresses().into_iter().map(start).collect();
        clients
            .into_iter()
            .map(|client| client.join().expect("client should not panic"))
            .sum()
    })
}

/// Runs a transaction and returns the reply to `EXEC`.
fn exec(client: &mut Client, commands: &[&str]) -> Reply {
    client
        .pipeline(&[&["MULTI"], commands, &["EXEC"]].concat())
        .pop()
        .expect("EXEC should have a reply")
}

fn number(reply: &Reply) -> i64 {
    if *reply == Reply::Nil {
        0
    } else {
        reply.text().parse().expect("value should be a number")
    }
}

#[test]
fn intersection_with_a_small_set_does_not_move_the_large_one() {
    let cluster = Cluster::start_with(2, &["--copies=1"]);
    let mut client = Client::connect(cluster[1].address);
    let remote = format!("{{{}}}", cluster.key_owned_by(2));
    client.add_all(
        &format!("SADD {remote}set"),
        (0..20_000).map(|number| format!("{number:040}")),
    );
    client.add_all(
        &format!("ZADD {remote}sorted"),
        (0..20_000).map(|number| format!("{number}.1 {number:040}")),
    );

    let received = || cluster[1].metric("shoal_link_received_bytes_total");
    let before = received();
    let [across, within] = ["", &remote].map(|tag| {
        let commands = format!(
            "SADD ~small other {0:040},SINTER ~small @set,SDIFF ~small @set,SINTERCARD 2 @set ~none,\
    ZINTERSTORE ~out 2 @sorted ~small WEIGHTS 2 1,ZRANGE ~out 0 -1 WITHSCORES,ZDIFF 3 ~small @sorted @set,\
    SREM @set {0:040},SINTER @set ~small,SADD @set {0:040},SCARD @set,ZCARD @sorted",
            7
        );
        let commands = commands.replace('~', tag).replace('@', &remote);
        exec(&mut client, &Vec::from_iter(commands.split(',')))
    });

    assert_eq!(across, within);
    assert!(received() - before < 400_000);
}
