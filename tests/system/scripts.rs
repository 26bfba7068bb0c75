//! Lua scripts on real nodes. `tests/compat/redis` compares their replies with Redis, and `src/lua`
//! tests the sandbox.

use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use shoal_kit::files::ApiKeys;
use shoal_kit::full;
use shoal_kit::resp::{Client, Reply, encode};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::redis::Redis;
use crate::shared;

const CROSS_SLOT_METRIC: &str = "shoal_transactions_total";

fn load(client: &mut Client, script: &str) -> String {
    client.send(&encode(&["SCRIPT", "LOAD", script]));
    client.reply().text().into()
}

fn is_error(reply: &Reply, code: &str) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with(code))
}

#[test]
fn script_in_one_slot_is_atomic_in_a_full_cluster() {
    let cluster = Cluster::start_with(3, &["--max-memory", "16MiB", "--max-value-size", "1MiB"]);
    full::fill(&cluster);

    // It declares no key, and computes the name of one from the value of another.
    let take_ticket = "local n = (redis.call('get', '{t}last') or 0) + 1
        redis.call('set', '{t}last', n)
        assert(redis.call('set', '{t}' .. n, 'taken', 'nx', 'px', 200))
        return n";
    let run = format!(
        "EVALSHA {} 1 not-a-key",
        load(&mut Client::connect(cluster[1].address), take_ticket)
    );

    thread::scope(|scope| {
        for address in cluster.addresses().repeat(2) {
            let (mut client, run) = (Client::connect(address), &*run);
            scope.spawn(move || {
                for _ in 0..40 {
                    let replies = client.pipeline(&[run, "MULTI", run, "GET {t}last", "EXEC"]);
                    let [ticket, last] = replies[4].array() else {
                        panic!("{replies:?}")
                    };
                    assert!(
                        replies[0].integer() < ticket.integer()
                            && ticket.integer().to_string() == last.text()
                    );
                }
            });
        }
    });

    assert_eq!(
        Client::connect(cluster[1].address)
            .query("GET {t}last")
            .text(),
        "480"
    );
    assert_eq!(full::total(&cluster, CROSS_SLOT_METRIC), 0);
}

#[test]
fn scripts_share_a_busy_slot_with_commands_while_their_thread_is_busy() {
    let cluster = Cluster::start(2);
    let key = cluster.key_owned_by(1);
    let other = (0..)
        .map(|number| format!("other{number}"))
        .find(|key| cluster.owners_of(key)[0] == "n1");

    // Unless its second key is declared, the script runs twice.
    let check_time = "local t=redis.call('time')t=t[1]*1e6+t[2]local last='{'..KEYS[1]..'}time'\
        assert(t>tonumber(redis.call('getset',last,t)or(0)))return(redis.call('incr',KEYS[1]))"
        .replace(' ', "\t");
    let commands = [
        format!("INCR {key}"),
        format!("EVAL {check_time} 1 {key}"),
        format!("EVAL {check_time} 2 {key} {{{key}}}time"),
        format!(
            "EVAL return(redis.call('incr',KEYS[1])) 1 {}",
            other.unwrap()
        ),
    ];

    thread::scope(|scope| {
        for command in commands.iter().cycle().take(12) {
            let mut client = Client::connect(cluster[1].address);
            scope.spawn(move || {
                for _ in 0..200 {
                    client.query(command).integer();
                }
            });
        }
    });

    assert_eq!(
        Client::connect(cluster[2].address)
            .query(&format!("GET {key}"))
            .text(),
        "1800"
    );
}

#[test]
fn script_that_derives_a_key_from_a_random_member_finds_it() {
    let cluster = Cluster::start(1);
    let mut client = Client::connect(cluster[1].address);
    client.add_all("SADD {t}ids", (0..50_000).map(|id| id.to_string()));
    let script = "return redis.call('incr', '{t}' .. redis.call('spop', '{t}ids'))";
    for _ in 0..20 {
        assert_eq!(client.eval(script), Reply::Integer(1));
    }
}

#[test]
fn script_that_leaves_its_slot_runs_once_and_is_counted() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[1].address);
    client.set_all(&full::keys("group", 0..1200), "v");

    let flush = "redis.call('incr', 'flushes')
        local cursor, deleted = 0, 0
        repeat
          local page = redis.call('scan', cursor, 'match', 'group*')
          cursor = tonumber(page[1])
          for _, key in ipairs(page[2]) do deleted = deleted + redis.call('del', key) end
        until cursor == 0
        return deleted";

    assert_eq!(client.eval(flush).integer(), 1200);
    assert_eq!(
        (
            client.query("GET flushes").text(),
            client.query("DBSIZE").integer()
        ),
        ("1", 1)
    );
    assert_eq!(cluster[1].metric(CROSS_SLOT_METRIC), 1);

    let run = format!("EVALSHA {} 0", load(&mut client, flush));
    let replies = client.pipeline(&["WATCH flushes", "MULTI", &run, "EXEC", "GET flushes"]);
    assert!(
        replies[3].array() == [Reply::Integer(0)] && replies[4].text() == "2",
        "{replies:?}"
    );
}

#[test]
fn loaded_script_survives_a_rolling_restart() {
    let mut cluster = Cluster::start(2);
    let run = format!(
        "EVALSHA {} 0",
        load(&mut Client::connect(cluster[1].address), "return 7")
    );

    for number in [1, 2] {
        cluster.kill(number);
        cluster.restart(number);
        cluster.wait_until("the node has the script", WAIT_TIMEOUT, || {
            cluster.is_converged()
                && Client::connect(cluster[number].address).info("number_of_cached_scripts") == "1"
        });
    }

    let [mut first, mut second] = [1, 2].map(|number| Redis::connect(cluster[number].address));
    first.expect(&[(&run, ":7"), ("EVAL return(8) 0", ":8")]);
    second.expect(&[
        (
            &format!("EVALSHA {} 0", shoal::lua::sha1(b"return(8)")),
            ":8",
        ),
        ("SCRIPT FLUSH", "OK"),
    ]);
    first.expect(&[(&run, "-NOSCRIPT…")]);
}

#[test]
fn script_has_only_the_rights_and_the_cache_of_its_api_key() {
    let keys = ApiKeys::new();
    let issued = [
        &["all"][..],
        &["narrow", "--prefix", "own/"],
        &["reader", "--rights", "read"],
    ]
    .map(|flags| keys.issue(flags));
    let node = Node::start("n1", &keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let [mut all, mut narrow, mut reader] = issued.map(|key| Client::login(node.address, &key));
    all.query("SET {t}secret kept");

    // The three stages of a script: finding its slot, at the primary, and across slots.
    for start in ["", "redis.call('get', 'own/{t}')", "redis.call('dbsize')"] {
        assert!(is_error(
            &narrow.eval(&format!("{start} return redis.call('get', '{{t}}secret')")),
            "NOPERM"
        ));
        assert!(is_error(
            &reader.eval(&format!("{start} return redis.call('del', '{{t}}secret')")),
            "NOPERM"
        ));
    }

    assert!(is_error(&reader.eval("redis.call('flushall')"), "NOPERM"));
    assert_eq!(
        narrow
            .eval("redis.call('flushall') return redis.call('keys', '*')")
            .array(),
        []
    );

    let run = format!(
        "EVALSHA {} 0",
        load(&mut reader, "return redis.call('get', '{t}secret')")
    );
    assert!(is_error(&all.query(&run), "NOSCRIPT") && all.query("SCRIPT FLUSH").text() == "OK");
    assert_eq!(reader.query(&run).text(), "kept");
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn hostile_script_ends_quickly_and_writes_nothing() {
    let cluster = Cluster::start_with(3, &["--request-timeout=1s"]);
    let (mut client, key) = (Client::connect(cluster[1].address), cluster.key_owned_by(2));
    for body in [
        "while true do pcall(function() while true do end end) end",
        "for i = 1, 1e9 do redis.call('set', '{' .. key .. '}' .. i, i) end",
        "pcall(function() local s = 'x' while true do s = s .. s end end)",
        "string.find(('a'):rep(99), ('a*'):rep(30) .. 'b')",
    ] {
        let started = Instant::now();
        let reply = client.eval(&format!(
            "local key = '{key}' redis.call('set', key, 1) {body}"
        ));
        let elapsed = started.elapsed();
        assert!(
            is_error(&reply, "TOOLARGE") && elapsed < Duration::from_millis(400),
            "{body}: {reply:?} after {elapsed:?}"
        );
    }
    assert!(client.query("DBSIZE").integer() == 0 && cluster.is_converged());
}

#[test]
fn cached_script_behaves_like_a_new_one_if_it_ignores_its_declared_key() {
    let cluster = Cluster::start(2);
    let mut redis = Redis::connect(cluster[1].address);
    redis.expect(&[("EVAL return(redis.call('publish',KEYS[1],1)) 1 a", ":0"); 2]);
    redis.expect(&[("EVAL return(redis.call('set','b',1)) 1 a", "OK"); 2]);
    assert_eq!(
        cluster[1].metric(CROSS_SLOT_METRIC),
        2,
        "only publishing needs a transaction"
    );
}

#[test]
fn ring_change_while_a_script_runs_fails_no_script() {
    let (_heavy, mut cluster) = (crate::run_as_heavy(), Cluster::start(3));
    let (mut client, key) = (Client::connect(cluster[1].address), cluster.key_owned_by(3));
    // The primary spends most of its time in the script, so elections interrupt it.
    let script =
        format!("local count = redis.call('incr', '{key}') for i = 1, 5000 do end return count");
    let (running, stopped) = mpsc::channel::<()>();
    let load = thread::spawn(move || {
        for count in (1..).take_while(|_| stopped.try_recv() == Err(TryRecvError::Empty)) {
            assert_eq!(client.eval(&script), Reply::Integer(count));
        }
    });
    for _ in 0..3 {
        cluster.terminate(3);
        cluster.restart(3);
        full::wait_until_replicated(&cluster);
    }
    drop(running);
    load.join().unwrap();
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn script_works_through_a_backlog_of_20_000_members() {
    let script = "for _, job in ipairs(redis.call('zrange', '{q}due', 0, -1)) do \
        redis.call('lpush', '{q}ready', job) redis.call('zrem', '{q}due', job) end return redis.call('llen', '{q}ready')";
    let cluster = shared::cluster(2);
    let mut client = Client::connect(cluster[1].address);
    client.add_all(
        "ZADD {q}due",
        (0..20_000).map(|number| format!("{number} job:{number:020}")),
    );
    assert_eq!(client.eval(script), Reply::Integer(20_000));
    client.add_all(
        "RPUSH jobs",
        (0..20_000).map(|number| format!("[1,[{number},true],{:0<80}]", "0.")),
    );
    let decode = "local sum = 0 for _, job in ipairs(redis.call('lrange', 'jobs', 0, -1)) do \
    sum = sum + cjson.decode(job)[1] end return sum";
    assert_eq!(client.eval(decode), Reply::Integer(20_000));
}

/// A script that is compiled starts on a worker, where its limits are lower.
#[test]
fn script_that_outgrows_a_worker_runs_exactly_once() {
    let cluster = shared::cluster(2);
    let mut client = Client::connect(cluster[1].address);
    for (key, rare) in [
        "local large = ('x'):rep(3e6)",
        "string.find(('a'):rep(1e4), ('b'):rep(200), 1, true)",
        "redis.call('incr', 'other')",
    ]
    .into_iter()
    .enumerate()
    {
        let sha = load(
            &mut client,
            &format!(
                "local count = redis.call('incr', KEYS[1]) if count % 5 == 0 then {rare} end return count"
            ),
        );

        for count in 1..=20 {
            assert_eq!(
                client.query(&format!("EVALSHA {sha} 1 {key}")),
                Reply::Integer(count),
                "{rare}"
            );
        }
    }
}
