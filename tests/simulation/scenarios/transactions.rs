//! Scenarios for transactions across slots. `run/ledger.rs` checks their isolation under random
//! faults.

use std::cell::Cell;
use std::net::SocketAddr;

use futures_util::future::join_all;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::spawn_local;
use tokio::time::{Duration, Instant, sleep};
use turmoil::net::TcpStream;

use super::{Cluster, nodes_by_role, seeds};
use crate::client::{redis, redis_pipeline};
use crate::world::{NetworkFaults, World};

#[test]
fn killed_coordinator_leaves_all_or_nothing_and_blocks_no_key_for_long() {
    interrupt_coordinator(|world| world.kill(0));
}

/// It learns of no election, so its transaction is stuck, but its own messages still arrive.
#[test]
fn unreachable_coordinator_leaves_all_or_nothing_and_blocks_no_key_for_long() {
    interrupt_coordinator(|world| {
        world.set_network_faults(NetworkFaults {
            unreachable: [0].into(),
            ..NetworkFaults::default()
        });
    });
}

/// Its transaction locks its own slots while it still serves them, and waits behind an older one for
/// the others. It can then prepare only those.
#[test]
fn unreachable_coordinator_keeps_no_intents_that_it_cannot_commit() {
    let (mut cluster, addresses) = start(1);
    cluster.world.set_network_faults(NetworkFaults {
        unreachable: [0].into(),
        ..NetworkFaults::default()
    });

    let blocked = cluster.run(async move |_| {
        let write = format!(
            "MSET{}",
            String::from_iter((0..10).map(|key| format!(" k{key} 1")))
        );
        let later = write.clone();
        spawn_local(async move {
            sleep(Duration::from_millis(100)).await;
            redis(addresses[0], &later).await
        });
        assert_eq!(call(addresses[1], &write).await, "+OK");

        let started = Instant::now();
        assert_eq!(call(addresses[2], &write).await, "+OK");
        started.elapsed()
    });
    assert!(
        blocked < Duration::from_millis(400),
        "seed 1: wrong wait for the intents: {blocked:?}"
    );
}

/// Injects `fault` at each stage of a transaction that the first node coordinates.
fn interrupt_coordinator(fault: impl Fn(&mut World)) {
    let mut outcomes = Vec::new();
    for (seed, after_ms) in seeds().flat_map(|seed| (2..22).step_by(2).map(move |ms| (seed, ms))) {
        let (mut cluster, addresses) = start(seed);

        let write = String::from_iter((0..10).map(|key| format!(" k{key} 1")));
        cluster.run(async move |_| {
            drop(spawn_local(async move {
                redis(addresses[0], &format!("MSET{write}")).await
            }));
        });
        cluster.wait(after_ms);
        fault(&mut cluster.world);

        let (replies, elapsed) = cluster.run(async move |_| {
            let started = Instant::now();
            let increments = (0..10)
                .map(async |key| call(addresses[1 + key % 2], &format!("INCR k{key}")).await);
            (join_all(increments).await.concat(), started.elapsed())
        });

        assert!(
            replies == ":1".repeat(10) || replies == ":2".repeat(10),
            "seed {seed}: wrong values: {replies}"
        );
        assert!(
            elapsed < Duration::from_millis(1700),
            "seed {seed}: blocked for {elapsed:?}"
        );
        outcomes.push(replies);
    }

    assert_ne!(
        outcomes.first(),
        outcomes.last(),
        "the faults should span the commit"
    );
}

/// Neither half can finish the commit that the partition interrupts, for several of its timeouts.
#[test]
fn long_outage_leaves_all_or_nothing_and_what_the_reply_has_said() {
    let mut outcomes = Vec::new();
    for (seed, after_ms) in seeds().flat_map(|seed| (4..24).step_by(4).map(move |ms| (seed, ms))) {
        let (mut cluster, [address, other]) = start_halves(seed);
        assert_eq!(cluster.call(address, "MSET k0 1 k1 1 k2 1"), "+OK");
        let write = redis(address, "MSET k0 2 k1 2 k2 2");
        let write = cluster.run(async move |_| Box::new(spawn_local(write)));
        cluster.wait(after_ms);
        separate_halves(&mut cluster.world);
        cluster.wait(15_000);
        cluster.world.set_network_faults(NetworkFaults::default());
        cluster.wait(5_000);

        let reply = cluster.run(async move |_| write.await.expect("client should not panic"));
        let values = ["k0", "k1", "k2"].map(|key| cluster.call(other, &format!("GET {key}")));
        let is_right = match reply.as_deref() {
            Ok("+OK") => values == ["2"; 3],
            Ok(error) if error.starts_with("-TRYAGAIN") => values == ["1"; 3],
            _ => values == ["1"; 3] || values == ["2"; 3],
        };
        assert!(
            is_right,
            "seed {seed}, after {after_ms} ms: wrong values {values:?} after {reply:?}"
        );
        outcomes.push(values);
    }

    assert_ne!(
        outcomes.first(),
        outcomes.last(),
        "the faults should span the commit"
    );
}

/// The primary learns the second key of the script in one slot only by running it.
#[test]
fn writes_in_one_slot_wait_for_the_transactions_on_their_keys() {
    let commands = [
        eval("redis.call('incr','k0') return redis.call('incr','k1')"),
        eval("redis.call('incr','k1') return redis.call('incr','k0')"),
        eval("redis.call('get','{k0}other') return redis.call('incr','k0')"),
        "INCR k0".into(),
    ];

    for seed in seeds() {
        let (mut cluster, addresses) = start(seed);
        let commands = commands.clone();
        let counts = cluster.run(async move |_| {
            join_all(
                (0..12).map(|client| repeat(10, addresses[client % 3], &commands[client % 4])),
            )
            .await;
            redis_pipeline(addresses[0], &["MGET k0 k1".into()])
                .await
                .expect("node should respond")
                .concat()
        });

        assert!(
            counts == ["120", "60"],
            "seed {seed}: lost updates: {counts:?}"
        );
    }
}

#[test]
fn messages_follow_the_commits_on_a_common_key() {
    for seed in seeds() {
        let (mut cluster, addresses) = start(seed);
        let [primary, _, distant] = nodes_by_role();
        cluster.world.set_latency(distant, 15);

        let received = cluster.run(async move |_| {
            let mut subscriber = TcpStream::connect(addresses[primary])
                .await
                .expect("node should accept");
            subscriber
                .write_all(b"SUBSCRIBE bus\r\n")
                .await
                .expect("node should read");
            sleep(Duration::from_millis(50)).await;

            let script = eval("return redis.call('publish','bus',redis.call('incr','k0'))");
            join_all(
                addresses
                    .repeat(2)
                    .into_iter()
                    .map(|address| repeat(5, address, &script)),
            )
            .await;

            let mut lines = BufReader::new(subscriber).lines();
            let mut received = Vec::new();
            while received.len() < 30 {
                received.extend(
                    lines
                        .next_line()
                        .await
                        .ok()
                        .flatten()
                        .expect("a message should arrive")
                        .parse::<u32>(),
                );
            }
            received
        });

        assert!(
            received.is_sorted(),
            "seed {seed}: wrong order: {received:?}"
        );
    }
}

#[test]
fn scripts_see_one_clock_although_the_nodes_differ() {
    for (seed, skew_ms) in seeds().flat_map(|seed| [-20_000, 4, 300, 20_000].map(|ms| (seed, ms))) {
        let (mut cluster, addresses) = start(seed);
        cluster.world.set_skew(1, skew_ms);
        cluster.wait(1_000);
        let steps = cluster.run(async move |_| {
            let script = eval(
                "local t=redis.call('time') t=t[1]*1e6+t[2] redis.call('incr','k1') return t-(redis.call('getset','k0',t) or t-1)",
            );
            join_all(addresses.map(|address| repeat(10, address, &script))).await.concat()
        });
        assert!(
            steps.iter().all(|us| (1..100_000).contains(us)),
            "seed {seed}: wrong times at {skew_ms} ms: {steps:?}"
        );
    }
}

/// The TTL of a copy is rounded on its way.
#[test]
fn transactions_leave_the_ttl_of_a_busy_key_as_it_is() {
    for seed in seeds() {
        let (mut cluster, addresses) = start(seed);
        let [primary, _, distant] = nodes_by_role();
        cluster.world.set_latency(distant, 5);

        let [before, after] = cluster.run(async move |_| {
            call(addresses[primary], "SET k0 0 EX 60").await;
            let before = repeat(1, addresses[primary], "PEXPIRETIME k0").await[0];
            repeat(
                30,
                addresses[distant],
                &eval("redis.call('incr','k0') return redis.call('incr','k1')"),
            )
            .await;
            [
                before,
                repeat(1, addresses[primary], "PEXPIRETIME k0").await[0],
            ]
        });

        assert!(
            (after - before).abs() <= 2,
            "seed {seed}: wrong TTL by {} ms",
            after - before
        );
    }
}

/// The refills lock their entries, and then wait for the tag. Without its tag, no later
/// invalidation finds an entry.
#[test]
fn invalidation_leaves_no_old_or_untagged_entry() {
    const FILL: &str = "redis.call('set',ARGV[1],'new','nx') redis.call('sadd','tag',ARGV[1])";
    for (seed, entries) in seeds().flat_map(|seed| [(seed, 10), (seed, 2_500)]) {
        let (mut cluster, addresses) = start(seed);
        let (values, is_tagged) = cluster.run(async move |_| {
            let keys = String::from_iter((0..entries).map(|key| format!(" e{key}")));
            call(addresses[0], &format!("MSET{}", String::from_iter((0..entries).map(|key| format!(" e{key} old"))))).await;
            call(addresses[0], &format!("SADD tag{keys}")).await;

            let is_done = Cell::new(false);
            let refill = async |client: usize| {
                while !is_done.get() {
                    call(addresses[client % 3], &format!("{} e{client}", eval(FILL))).await;
                }
            };
            let invalidate = async {
                // The refilled entries are in the middle, among the bulk deletes.
                let script = "local n=redis.call('scard','tag') for i=1,n do redis.call('del','e'..(i+n/2)%n) end redis.call('del','tag')";
                call(addresses[0], &eval(script)).await;
                is_done.set(true);
            };
            tokio::join!(join_all((0..6).map(refill)), invalidate);

            let reads = [format!("MGET{keys}"), format!("SMISMEMBER tag{keys}")];
            let mut replies = redis_pipeline(addresses[1], &reads).await.expect("node should respond");
            (replies.remove(0), replies.remove(0))
        });

        for (value, is_tagged) in values.iter().zip(is_tagged) {
            assert!(
                value != "old" && (value == "new") == (is_tagged == ":1"),
                "seed {seed}: wrong entry: {value} {is_tagged}"
            );
        }
    }
}

/// Each page names the keys of its tags, which no trial run knows before the page is locked. Waiting
/// for each key would take thousands of round trips.
#[test]
fn script_that_discovers_thousands_of_keys_locks_them_in_batches() {
    const PAGES: usize = 1500;
    const SCRIPT: &str = "for _,id in pairs(redis.call('smembers','pages')) do redis.call('del','page'..id) \
        redis.call('srem',redis.call('get','tag'..id) or 'none',id) end return redis.call('del','pages')";
    let (mut cluster, addresses) = start(1);

    let (took, left) = cluster.run(async move |_| {
        let each =
            |text: &str| String::from_iter((0..PAGES).map(|id| text.replace('#', &id.to_string())));
        call(addresses[0], &format!("MSET{}", each(" page# v tag# in#"))).await;
        call(addresses[0], &format!("SADD pages{}", each(" #"))).await;
        let add = format!(
            "for id=0,{} do redis.call('sadd','in'..id,id) end",
            PAGES - 1
        );
        call(addresses[0], &eval(&add)).await;

        let started = Instant::now();
        assert_eq!(call(addresses[0], &eval(SCRIPT)).await, ":1");
        let took = started.elapsed();
        (
            took,
            call(addresses[1], &format!("EXISTS{}", each(" page# in#"))).await,
        )
    });
    assert_eq!(left, ":0");
    assert!(took < Duration::from_millis(500), "{took:?}");
}

/// Each trial run finds other keys, so the script has to wait for them one by one.
#[test]
fn script_that_puts_the_time_into_many_keys_commits() {
    const SCRIPT: &str = "local time=redis.call('time') \
        for i=1,300 do redis.call('set',time[1]..time[2]..':'..i,'v') end";
    let (mut cluster, addresses) = start(1);
    cluster.run(async move |_| {
        call(addresses[0], &eval(SCRIPT)).await;
        assert_eq!(call(addresses[1], "DBSIZE").await, ":300");
    });
}

/// Each script returns 1 only if it is the first to run.
#[test]
fn scripts_that_scan_or_delete_in_bulk_have_one_winner() {
    let scripts = [
        "redis.call('keys','none') return redis.call('del','job')",
        "local won=redis.call('del','job') for i=1,1100 do redis.call('del',i) end return won",
        "local n=0 for _,key in ipairs(redis.call('keys','job*')) do n=n+redis.call('getdel',key) end return n",
        "if #redis.call('keys','{id}*')>0 then return 0 end return redis.call('incr','{id}'..redis.call('incr','id'))",
    ];

    for seed in seeds() {
        let (mut cluster, addresses) = start(seed);
        for script in scripts.map(eval) {
            let name = script.clone();
            let replies = cluster.run(async move |_| {
                call(addresses[0], "SET job 1").await;
                join_all(addresses.map(|address| repeat(1, address, &script)))
                    .await
                    .concat()
            });
            assert!(
                replies.iter().sum::<i64>() == 1,
                "seed {seed}: wrong replies to {name}: {replies:?}"
            );
        }
    }
}

#[test]
fn transactions_on_a_busy_key_share_their_round_trips_but_not_their_errors() {
    for seed in seeds() {
        let (mut cluster, addresses) = start(seed);
        let (elapsed, replies) = cluster.run(async move |_| {
            let count = "redis.call('incr','k0') local n=redis.call('incr','k1') if ARGV[1] then redis.call('publish',('x'):rep(9999),1) end return n";
            let started = Instant::now();
            let script = eval(count);
            join_all(addresses.repeat(16).into_iter().map(|address| repeat(2, address, &script))).await;
            let elapsed = started.elapsed();
            let send = async |argument| redis(addresses[0], &format!("{script}{argument}")).await.expect("node should respond");
            (elapsed, join_all(["", "", "", " fail", "", ""].map(send)).await)
        });
        assert!(
            elapsed < Duration::from_millis(300),
            "seed {seed}: took {elapsed:?}"
        );
        let kinds = String::from_iter(replies.iter().map(|reply| &reply[..1]));
        assert!(
            kinds == ":::-::" && replies.contains(&":101".into()),
            "seed {seed}: wrong replies: {replies:?}"
        );
    }
}

/// The second node runs for only a moment at a time, so the first transaction keeps the key busy
/// until it times out. The second has little time left by then, but the third has enough.
#[test]
fn transaction_on_a_busy_key_does_not_share_the_timeout_of_an_older_one() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 2);
        cluster.start(0..2);
        let address = cluster.world.addresses()[0];
        let write = move |delay_ms| async move {
            sleep(Duration::from_millis(delay_ms)).await;
            let pairs = String::from_iter((0..10).map(|key| format!(" k{key} {delay_ms}")));
            let reply = redis(address, &format!("MSET{pairs}")).await;
            reply.expect("node should respond")
        };
        let writes = join_all([0, 100, 1_500].map(write));
        let writes = cluster.run(async move |_| Box::new(spawn_local(writes)));

        for _ in 0..5 {
            cluster.world.pause(1, true);
            cluster.wait(450);
            cluster.world.pause(1, false);
            cluster.wait(1);
        }

        let replies = cluster.run(async move |_| writes.await.expect("client should not panic"));
        let kinds = String::from_iter(replies.iter().map(|reply| &reply[..1]));
        assert!(kinds == "--+", "seed {seed}: wrong replies: {replies:?}");
    }
}

fn start(seed: u64) -> (Cluster, [SocketAddr; 3]) {
    let mut cluster = Cluster::new(seed, 3);
    cluster.start(0..3);
    let addresses = [0, 1, 2].map(|node| cluster.world.addresses()[node]);
    (cluster, addresses)
}

/// Starts a cluster in which no half has the quorum. Returns an address of each.
fn start_halves(seed: u64) -> (Cluster, [SocketAddr; 2]) {
    let mut cluster = Cluster::new(seed, 4);
    cluster.world.set_quorum(3);
    cluster.start(0..4);
    let addresses = [0, 2].map(|node| cluster.world.addresses()[node]);
    (cluster, addresses)
}

fn separate_halves(world: &mut World) {
    let pairs =
        (0..2).flat_map(|left| (2..4).flat_map(move |right| [(left, right), (right, left)]));
    world.set_network_faults(NetworkFaults {
        pairs: pairs.collect(),
        ..NetworkFaults::default()
    });
}

fn eval(script: &str) -> String {
    format!("EVAL {} 0", script.replace(' ', "\t"))
}

/// Runs a command that must succeed.
async fn call(address: SocketAddr, command: &str) -> String {
    let reply = redis(address, command).await.expect("node should respond");
    assert!(!reply.starts_with('-'), "{command:.100}: {reply}");
    reply
}

/// Runs a command that many `times`, and returns its integer replies.
async fn repeat(times: usize, address: SocketAddr, command: &str) -> Vec<i64> {
    let mut replies = Vec::new();
    for _ in 0..times {
        replies.push(
            call(address, command).await[1..]
                .parse()
                .expect("reply should be an integer"),
        );
    }
    replies
}
