//! Scenarios for read-modify-writes, transactions and scripts.

use std::cell::Cell;
use std::iter::repeat_n;
use std::rc::Rc;

use futures_util::future::join_all;
use tokio::task::spawn_local;
use tokio::time::Instant;

use super::{Cluster, nodes_by_role, seeds};
use crate::client::{NIL, redis, redis_pipeline};
use crate::run::transfers::{ACCOUNTS_KEY, read_accounts, sum, transfer};
use crate::schedule::{Direction, Schedule};
use crate::world::{NetworkFaults, SMALL_NODE_BYTES, World};

#[test]
fn hot_counter_has_no_errors_while_its_replica_pauses_or_dies() {
    type Inject = fn(&mut World, usize);
    let pause: Inject = |world, node| world.pause(node, true);
    let faults = [(pause, 400), (pause, 3_000), (World::kill, 3_000)];

    for (seed, (inject, ms)) in seeds().flat_map(|seed| faults.map(|fault| (seed, fault))) {
        let (mut cluster, [primary, replica, other]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);

        let (addresses, is_done) = (cluster.world.addresses(), Rc::new(Cell::new(false)));
        let count = |(address, is_done): (_, Rc<Cell<bool>>)| async move {
            let mut replies = Vec::new();
            while !is_done.get() {
                replies.push(
                    redis(address, "INCR k0")
                        .await
                        .expect("node should respond"),
                );
            }
            replies
        };

        let clients = [primary, other]
            .repeat(8)
            .into_iter()
            .map(|node| (addresses[node], is_done.clone()));
        let clients = join_all(clients.map(count));
        let clients = cluster.run(async move |_| Box::new(spawn_local(clients)));

        cluster.wait(100);
        inject(&mut cluster.world, replica);
        cluster.wait(ms);
        cluster.world.pause(replica, false);
        cluster.wait(300);
        is_done.set(true);

        let mut replies = cluster
            .run(async move |_| clients.await.expect("clients should not panic"))
            .concat();
        replies.sort_by_key(|reply| reply[1..].parse::<usize>().ok());
        let wrong = (1..)
            .zip(&replies)
            .find(|(count, reply)| **reply != format!(":{count}"));
        assert_eq!(wrong, None, "seed {seed}, after {ms} ms");
    }
}

/// The primary commits a write when it resumes. By then, the coordinator has stopped waiting for
/// the reply, and its next attempt can come after it has excluded the primary.
#[test]
fn commit_of_a_stalling_primary_is_confirmed_after_its_exclusion() {
    let owners = Schedule {
        nodes: 4,
        copies: 4,
        ..Schedule::default()
    }
    .owners(0);

    for (seed, after_ms) in seeds().flat_map(|seed| (0..200).step_by(40).map(move |ms| (seed, ms)))
    {
        let mut cluster = Cluster::new(seed, 4);
        // The node with the latest heartbeat has the others' reports, and excludes the primary a
        // heartbeat earlier.
        for node in 0..4 {
            cluster.world.set_skew(node, 5 * node as i64);
        }
        cluster.start(0..4);
        cluster.wait(after_ms);

        let (addresses, mut clients) = (cluster.world.addresses(), Vec::new());
        for _ in 0..5 {
            cluster.world.pause(owners[0], true);
            for node in owners[1..].iter().cycle().take(10) {
                let (address, command) = (
                    addresses[*node],
                    format!("SET {{k0}}{} 1 NX", clients.len()),
                );
                let send = async move { redis(address, &command).await };
                clients.push(cluster.run(async move |_| Box::new(spawn_local(send))));
                cluster.wait(19);
            }
            cluster.world.pause(owners[0], false);
            cluster.wait(800);
        }

        for reply in cluster.run(async move |_| join_all(clients).await) {
            let reply = reply
                .expect("client should not panic")
                .expect("node should respond");
            assert!(
                reply == "+OK",
                "seed {seed}, after {after_ms} ms: wrong reply: {reply}"
            );
        }
    }
}

/// A primary that can receive but not send applies the first of two requests for a lock. Its
/// successor gets the retries in the other order, and rejects that request.
#[test]
fn rejected_write_on_a_cut_off_primary_is_never_read() {
    for seed in seeds() {
        let (mut cluster, [primary, replica, other]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        let addresses = cluster.world.addresses();

        cluster.block_tcp(primary, Direction::Out);
        cluster.wait(40);
        let address = addresses[other];
        let first =
            cluster.run(async move |_| Box::new(spawn_local(redis(address, "SET k0 first NX"))));
        cluster.wait(40);
        cluster.world.set_latency(other, 40);
        assert_eq!(
            cluster.call(addresses[replica], "SET k0 second NX"),
            "+OK",
            "seed {seed}"
        );
        let first = cluster.run(async move |_| first.await.expect("client should not panic"));
        assert_eq!(first.ok().as_deref(), Some(NIL), "seed {seed}");
        cluster.world.set_latency(other, 1);

        cluster.wait(4_000);
        let values = [primary, replica, other].map(|node| cluster.call(addresses[node], "GET k0"));
        assert!(
            values[0].starts_with("-TRYAGAIN") && values[1..] == ["second"; 2],
            "seed {seed}: wrong values: {values:?}"
        );
        let reply = cluster.call(addresses[primary], "MSET {k0}a 1 {k0}b 1 {k0}c 1");
        assert!(reply.starts_with("-TRYAGAIN"), "seed {seed}: {reply}");

        cluster.world.set_network_faults(NetworkFaults::default());
        cluster.wait(5_000);
        let values = [primary, replica, other].map(|node| cluster.call(addresses[node], "GET k0"));
        assert_eq!(
            values, ["second"; 3],
            "seed {seed}: wrong value after the partition"
        );
    }
}

#[test]
fn commit_completes_as_soon_as_its_replica_responds_again() {
    for (seed, next) in seeds().flat_map(|seed| [(seed, "GET k0"), (seed, "SET k0 5")]) {
        let (mut cluster, [primary, replica, _]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        let primary = cluster.world.addresses()[primary];
        cluster.world.pause(replica, true);
        let increment =
            cluster.run(async move |_| Box::new(spawn_local(redis(primary, "INCR k0"))));
        cluster.wait(20);
        cluster.run(async move |_| drop(spawn_local(redis(primary, next))));
        cluster.wait(200);
        cluster.world.pause(replica, false);
        cluster.wait(100);
        assert!(
            increment.is_finished(),
            "seed {seed}: wrong delay after {next}"
        );
        let reply = cluster.run(async move |_| increment.await.expect("client should not panic"));
        assert_eq!(reply.ok().as_deref(), Some(":1"), "seed {seed}");
    }
}

/// The new process can respond to the commit before it has the cluster's ring, and after the old
/// lease has ended.
#[test]
fn replica_can_restart_at_any_moment_of_a_commit() {
    for (seed, after_ms) in
        seeds().flat_map(|seed| (100..200).step_by(10).map(move |ms| (seed, ms)))
    {
        let (mut cluster, [primary, replica, _]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        let primary = cluster.world.addresses()[primary];
        cluster.world.kill(replica);
        let increment =
            cluster.run(async move |_| Box::new(spawn_local(redis(primary, "INCR k0"))));
        cluster.wait(after_ms);
        cluster.world.set_latency(replica, 10);
        cluster.world.start(replica, 3);
        let reply = cluster.run(async move |_| increment.await.expect("client should not panic"));
        assert!(
            reply.as_deref().is_ok_and(|reply| reply == ":1"),
            "seed {seed}: wrong reply: {reply:?}"
        );
    }
}

/// The former primary can still send, and gives up on its last commit after the others have
/// excluded it.
#[test]
fn late_reply_of_an_excluded_primary_does_not_delay_its_successor() {
    for seed in seeds() {
        let (mut cluster, [primary, successor, _]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        let address = cluster.world.addresses()[successor];
        cluster.call(address, "INCR k0");
        cluster.world.set_latency(primary, 10);
        cluster.run(async move |_| drop(spawn_local(redis(address, "INCR k0"))));
        cluster.wait(20);
        cluster.block_tcp(primary, Direction::In);
        cluster.wait(300);
        let reply = cluster.run(async move |_| redis(address, "SET {k0}lock 1 NX").await);
        assert!(
            reply.as_deref().is_ok_and(|reply| reply == "+OK"),
            "seed {seed}: wrong reply: {reply:?}"
        );
    }
}

#[test]
fn commit_that_waits_for_a_restarted_replica_survives_a_flush() {
    for seed in seeds() {
        let (mut cluster, [primary, replica, other]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        let [primary, other] = [primary, other].map(|node| cluster.world.addresses()[node]);
        cluster.world.kill(replica);
        let increment =
            cluster.run(async move |_| Box::new(spawn_local(redis(primary, "INCR k0"))));
        cluster.wait(100);
        cluster.world.start(replica, 3);
        cluster.wait(150);
        cluster.call(other, "FLUSHDB");
        let reply = cluster.run(async move |_| increment.await.expect("client should not panic"));
        assert_eq!(reply.ok().as_deref(), Some(":1"), "seed {seed}");
    }
}

#[test]
fn distant_set_and_del_are_not_starved_on_a_hot_counter() {
    for seed in seeds() {
        let (mut cluster, [primary, _, distant]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.world.set_latency(distant, 10);
        let addresses = cluster.world.addresses();

        let send = move |(address, command, times): (_, &'static str, _)| async move {
            for _ in 0..times {
                let started = Instant::now();
                let (reply, elapsed_ms) =
                    (redis(address, command).await, started.elapsed().as_millis());
                let is_in_time =
                    reply.as_ref().is_ok_and(|reply| !reply.starts_with('-')) && elapsed_ms <= 200;
                assert!(
                    is_in_time,
                    "seed {seed}, {command}: {reply:?} after {elapsed_ms} ms"
                );
            }
        };

        let plain = ["SET k0 0", "DEL k0"].map(|command| (addresses[distant], command, 5));
        let clients = repeat_n((addresses[primary], "INCR k0", 300), 8).chain(plain);
        cluster.run(async move |_| join_all(clients.map(send)).await);
    }
}

#[test]
fn pipeline_on_one_key_takes_few_round_trips() {
    for (seed, command) in seeds().flat_map(|seed| [(seed, "INCR k0"), (seed, "SET k0 250")]) {
        let (mut cluster, [_, _, distant]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        cluster.world.set_latency(distant, 5);
        let address = cluster.world.addresses()[distant];
        let (replies, elapsed_ms) = cluster.run(async move |_| {
            let (started, commands) = (
                Instant::now(),
                [vec![command.to_owned(); 250], vec!["GET k0".into()]],
            );
            (
                redis_pipeline(address, &commands.concat()).await,
                started.elapsed().as_millis(),
            )
        });
        let last = replies.expect("node should respond").concat().pop();
        assert!(
            last == Some("250".into()) && elapsed_ms <= 150,
            "{command}: {last:?} after {elapsed_ms} ms"
        );
    }
}

/// The shape of Laravel's `Redis::funnel`: read all places, then take a free one.
#[test]
fn script_across_slots_grants_each_lock_once() {
    const TAKE: &str = "EVAL for\ti,held\tin\tipairs(redis.call('mget',unpack(KEYS)))do\n\
        if\tnot\theld\tthen\tredis.call('set',KEYS[i],1)return(i)end\nend\nreturn(0) 3 k0 k1 k2";
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);

        let clients = cluster
            .world
            .addresses()
            .repeat(3)
            .into_iter()
            .map(|address| redis(address, TAKE));
        let mut replies: Vec<_> = cluster
            .run(async move |_| join_all(clients).await)
            .into_iter()
            .flatten()
            .collect();

        replies.sort();
        assert!(
            replies.concat() == ":0:0:0:0:0:0:1:2:3",
            "seed {seed}: wrong grants: {replies:?}"
        );
    }
}

#[test]
fn scripts_across_slots_hand_out_one_permit() {
    let bodies = [
        "c('zremrangebyscore','k1',0,0) if c('pttl','k1')==-2 then return c('zadd','k1',1,me) end",
        "c('zremrangebyscore','k1',0,0) if c('zcard','k1')==0 then return c('zadd','k1',1,me) end",
        "local free=c('sscan','k2',0)[2][1] if free then c('srem','k2',free) c('zadd','k1',1,me) return 1 end",
        "c('zadd','k1',1,me) if c('zcard','k1')==1 then return 1 end c('zrem','k1',me)",
    ];

    for (seed, body) in seeds().flat_map(|seed| bodies.map(|body| (seed, body))) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        let script = format!("local c,me=redis.call,ARGV[1] c('get','k0') {body} return 0")
            .replace(' ', "\t");
        let addresses = cluster.world.addresses();

        let (replies, held) = cluster.run(async move |_| {
            redis(addresses[0], "SADD k2 permit")
                .await
                .expect("node should respond");
            let take =
                async |id: usize| redis(addresses[id % 3], &format!("EVAL {script} 0 {id}")).await;
            (
                join_all((0..6).map(take)).await,
                redis(addresses[0], "ZCARD k1")
                    .await
                    .expect("node should respond"),
            )
        });

        let [refused, granted] = [":0", ":1"].map(|text| {
            replies
                .iter()
                .flatten()
                .filter(|reply| *reply == text)
                .count()
        });
        assert!(
            granted == 1 && refused + granted == 6 && held == format!(":{granted}"),
            "seed {seed}, {body}: {replies:?} {held}"
        );
    }
}

#[test]
fn primary_can_crash_at_any_moment_of_a_transfer() {
    for (seed, after_ms) in seeds().flat_map(|seed| (0..16).step_by(2).map(move |ms| (seed, ms))) {
        let owners = Schedule {
            nodes: 3,
            copies: 2,
            ..Schedule::default()
        }
        .owners(ACCOUNTS_KEY);
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.world.set_latency(owners[1], 3);

        let [primary, successor] = [0, 1].map(|rank| cluster.world.addresses()[owners[rank]]);
        cluster.run(async move |_| {
            drop(spawn_local(async move {
                redis_pipeline(primary, &transfer(0, 10)).await
            }));
        });
        cluster.wait(after_ms);
        cluster.world.kill(owners[0]);
        cluster.wait(3_000);

        let replies =
            cluster.run(async move |_| redis_pipeline(successor, &[read_accounts()]).await);
        let balances = replies.expect("node should respond").concat();
        assert!(
            sum(&balances) == Some(0),
            "seed {seed}: wrong balances: {balances:?}"
        );
    }
}

/// The primary stores a transfer that reaches no other node, and stalls. Its successor changes one
/// of the two keys. When the primary returns, the other key's record is the newest one, but must
/// not win.
#[test]
fn transfer_of_a_stalled_primary_is_reverted_as_a_whole() {
    for (seed, blocked_ms) in seeds().flat_map(|seed| [(seed, 0), (seed, 300)]) {
        let owners = Schedule {
            nodes: 3,
            copies: 2,
            ..Schedule::default()
        }
        .owners(ACCOUNTS_KEY);
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);

        let [primary, successor] = [0, 1].map(|rank| cluster.world.addresses()[owners[rank]]);
        let run = |cluster: &mut Cluster, address, commands: Vec<String>| {
            let replies = cluster.run(async move |_| redis_pipeline(address, &commands).await);
            replies
                .expect("node should respond")
                .pop()
                .expect("pipeline should have a reply")
        };
        assert_eq!(
            run(&mut cluster, primary, transfer(0, 1).into()),
            [":-1", ":1"]
        );

        cluster.block_tcp(owners[0], Direction::Both);
        cluster.run(async move |_| {
            drop(spawn_local(async move {
                redis_pipeline(primary, &transfer(0, 10)).await
            }));
        });
        cluster.wait(20);
        cluster.world.pause(owners[0], true);
        cluster.wait(3_000);

        assert_eq!(
            run(&mut cluster, successor, transfer(1, 100).into()),
            [":-99", ":100"]
        );

        cluster.world.pause(owners[0], false);
        cluster.wait(blocked_ms);
        cluster.world.set_network_faults(NetworkFaults::default());
        for _ in 0..100 {
            let balances = run(&mut cluster, successor, vec![read_accounts()]);
            assert!(
                sum(&balances) == Some(0),
                "seed {seed}: wrong balances: {balances:?}"
            );
            cluster.wait(100);
        }
    }
}

#[test]
fn commit_that_waits_for_a_replica_survives_an_overwrite_and_an_eviction() {
    for seed in seeds() {
        let (mut cluster, [primary, replica, _]) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.world.shrink_memory();
        cluster.start(0..3);
        let primary = cluster.world.addresses()[primary];

        cluster.world.kill(replica);
        let increment =
            cluster.run(async move |_| Box::new(spawn_local(redis(primary, "INCR k0"))));
        cluster.wait(20);
        cluster.run(async move |_| drop(spawn_local(redis(primary, "SET k0 5"))));
        cluster.wait(20);

        cluster.run(async move |_| {
            let value = "v".repeat(2_000);
            for pipeline in 0..10 {
                let set = |number| format!("SET {{k0}}{pipeline}:{number} {value}");
                let sets = Vec::from_iter((0..SMALL_NODE_BYTES / 10_000).map(set));
                drop(spawn_local(
                    async move { redis_pipeline(primary, &sets).await },
                ));
            }
        });

        let reply = cluster.run(async move |_| increment.await.expect("client should not panic"));
        assert_eq!(reply.ok().as_deref(), Some(":1"), "seed {seed}");
    }
}

#[test]
fn commit_in_the_last_of_two_zones_survives_an_overwrite() {
    let cases = [
        (2, "SET k0 5"),
        (2, "DEL k0"),
        (4, "SET k0 5"),
        (4, "DEL k0"),
    ];

    for (seed, (nodes, overwrite)) in seeds().flat_map(|seed| cases.map(|case| (seed, case))) {
        let schedule = Schedule {
            nodes,
            zones: 2,
            copies: 2,
            ..Schedule::default()
        };
        let (mut cluster, owners) = (Cluster::new(seed, nodes), schedule.owners(0));
        cluster
            .world
            .set_zones((0..nodes).map(|node| schedule.zone_of(node)));
        cluster.start(0..nodes);

        let primary = cluster.world.addresses()[owners[0]];
        let lost = (0..nodes).filter(|node| schedule.zone_of(*node) == schedule.zone_of(owners[1]));
        for node in lost {
            cluster.world.kill(node);
        }

        let increment =
            cluster.run(async move |_| Box::new(spawn_local(redis(primary, "INCR k0"))));
        cluster.wait(20);
        cluster.run(async move |_| drop(spawn_local(redis(primary, overwrite))));

        let reply = cluster.run(async move |_| increment.await.expect("client should not panic"));
        assert!(
            reply.as_deref().is_ok_and(|reply| reply == ":1"),
            "seed {seed}: wrong reply: {reply:?}"
        );
    }
}

#[test]
fn large_collection_is_changed_and_read_during_a_failover() {
    for (seed, role) in seeds().flat_map(|seed| [(seed, 0), (seed, 1)]) {
        let (mut cluster, roles) = (Cluster::new(seed, 3), nodes_by_role());
        cluster.start(0..3);
        let survivors = [1 - role, 2].map(|role| cluster.world.addresses()[roles[role]]);

        let fill = format!(
            "SADD k0{}",
            String::from_iter((0..1000).map(|number| format!(" {number}")))
        );
        cluster.call(survivors[0], &fill);

        cluster.world.kill(roles[role]);
        for count in 1000..1010 {
            let replies = cluster.run(async move |_| {
                join_all(survivors.map(|address| redis(address, "SCARD k0"))).await
            });
            assert!(
                replies
                    .iter()
                    .all(|reply| reply.as_deref().ok() == Some(&format!(":{count}"))),
                "seed {seed}: wrong sizes: {replies:?}"
            );
            cluster.call(survivors[1], &format!("SADD k0 {count}"));
        }
    }
}
