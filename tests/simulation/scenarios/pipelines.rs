//! Scenarios for the order and the cost of pipelines, and for the reads that take no locks.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use futures_util::future::join_all;
use shoal::types::Slot;
use shoal_kit::round_trips::{ROWS, SCRIPT};
use tokio::task::spawn_local;
use tokio::time::{Duration, Instant, sleep, sleep_until};

use super::{Cluster, seeds};
use crate::client::{Connection, NIL};
use crate::world::World;

/// What happens to the other nodes while the clients of the first and the last one work.
const FAULTS: [fn(&mut Cluster); 5] = [
    |cluster| cluster.wait(500),
    |cluster| cluster.world.kill(1),
    |cluster| cluster.world.leave(2),
    |cluster| cluster.world.start(4, 2),
    |cluster| {
        cluster.world.pause(1, true);
        cluster.wait(1_000);
        cluster.world.pause(1, false);
    },
];

#[test]
fn pipeline_takes_few_round_trips() {
    const ROUND_TRIP_MS: u64 = 40;
    let mut cluster = Cluster::new(1, 3);
    Slot::set_used(Slot::COUNT.into());
    cluster.start(0..3);
    set_latency(&cluster.world, [ROUND_TRIP_MS / 2; 3]);
    let address = cluster.world.addresses()[0];
    cluster.call(address, &format!("SCRIPT LOAD {SCRIPT}"));

    for row in ROWS {
        let commands = row.commands();
        let elapsed = cluster.run(async move |_| {
            let mut client = connect(address).await;
            let started = Instant::now();
            call_all(&mut client, &commands).await;
            started.elapsed()
        });

        let round_trips = elapsed.as_millis() as u64 / ROUND_TRIP_MS;
        println!("100 × {}: {round_trips} round trips", row.name);
        assert!(round_trips <= row.round_trips_max.into(), "{}", row.name);
    }
}

/// A pipeline has one write of each class. A client that sees one of them must see all earlier ones.
#[test]
fn pipeline_keeps_its_order_through_failures() {
    let write = async |address, round: Rc<Cell<usize>>| {
        let mut client = connect(address).await;
        loop {
            let number = round.get() + 1;
            call_all(&mut client, &[format!("SET delete{number} v")]).await;
            round.set(number);

            let commands = format!(
                "APPEND log a;SET lock# v NX;SET value# v;APPEND log b;RPUSH list# v;\
                 EVAL {SCRIPT} 1 script#;GETDEL log;DEL delete#"
            );
            let commands = commands.replace('#', &number.to_string());
            let replies = call_all(&mut client, &Vec::from_iter(commands.split(';'))).await;
            assert_eq!(replies[6], "ab", "wrong order on one key");
        }
    };
    let observe = async |address, round: Rc<Cell<usize>>| {
        let mut client = connect(address).await;
        for turn in 0.. {
            let number = round.get();
            let mut seen = Vec::new();
            for class in ["delete", "script", "list", "value", "lock"]
                .iter()
                .skip(turn % 4)
            {
                let exists = call_all(&mut client, &[format!("EXISTS {class}{number}")]).await;
                seen.push((exists == [":1"]) != (*class == "delete"));
            }
            assert!(number == 0 || seen.is_sorted(), "wrong order: {seen:?}");
        }
    };
    run_through_faults(write, observe);
}

#[test]
fn reads_of_several_keys_see_a_transaction_whole() {
    let write = async |address, round: Rc<Cell<usize>>| {
        let mut client = connect(address).await;
        loop {
            round.set(round.get() + 1);
            let number = round.get();
            let pairs = String::from_iter((0..6).map(|key| format!(" k{key} {number}")));
            call_all(&mut client, &[format!("MSET{pairs}")]).await;
            sleep(Duration::from_millis(number as u64 % 30)).await;
        }
    };
    let observe = async |address, _| {
        let mut client = connect(address).await;
        loop {
            let commands = [
                "MGET k0 k1 k2 k3 k4 k5",
                "GET k0",
                "MGET k0 other",
                "GET k0",
            ];
            let replies = client.pipeline(&commands.repeat(2)).await;
            let replies = replies.expect("node should respond");
            for values in replies.iter().step_by(commands.len()) {
                let is_whole = values.iter().all(|value| *value == values[0]);
                assert!(is_whole, "wrong values: {values:?}");
            }
            let rounds = replies.iter().map(|values| values[0].parse::<usize>().ok());
            assert!(rounds.is_sorted(), "wrong order: {replies:?}");
        }
    };
    run_through_faults(write, observe);
}

/// Together, they read more than one transaction may.
#[test]
fn transactions_that_cannot_share_a_commit_each_get_their_own_time() {
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    set_latency(&cluster.world, [40; 3]);
    let address = cluster.world.addresses()[0];
    cluster.run(async move |_| {
        let mut client = connect(address).await;
        call_all(&mut client, &["SETRANGE k0 60000 v"]).await;
        let transaction = [&["MULTI"][..], &["GET k0"; 6], &["INCR k1", "EXEC"]].concat();
        let started = Instant::now();
        call_all(&mut client, &transaction.repeat(30)).await;
        assert!(
            started.elapsed() > Duration::from_secs(4),
            "they have shared a commit"
        );
    });
}

/// The script waits in the slot of its first key, and again when it turns out to need another.
#[test]
fn script_that_leaves_its_slot_keeps_its_deadline() {
    check_deadline_of_a_script(&[]);
}

#[test]
fn script_keeps_its_deadline_behind_a_later_transaction() {
    check_deadline_of_a_script(&["MULTI", "INCR k0", "INCR k1", "EXEC"]);
}

/// Another client sends the `later` commands before the script leaves its slot.
fn check_deadline_of_a_script(later: &'static [&'static str]) {
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    set_latency(&cluster.world, [40; 3]);
    let [primary, follower, other] = super::nodes_by_role();
    let address = cluster.world.addresses()[other];

    cluster.world.pause(primary, true);
    let elapsed = Rc::new(Cell::new(Duration::ZERO));
    let shared = elapsed.clone();
    cluster.run(async move |_| {
        spawn_local(async move {
            let mut client = connect(address).await;
            sleep(Duration::from_millis(500)).await;
            let _ = client.pipeline(later).await;
        });
        spawn_local(async move {
            let mut client = connect(address).await;
            let started = Instant::now();
            let eval = "EVAL redis.call('incr','k0')redis.call('incr','k1') 0";
            let _ = client.pipeline(&[eval]).await;
            shared.set(started.elapsed());
        });
    });
    cluster.wait(1_000);
    cluster.world.pause(primary, false);
    cluster.wait(60);
    for node in [primary, follower] {
        cluster.world.pause(node, true);
    }
    cluster.wait(3_000);

    let elapsed = elapsed.get();
    assert!((1_900..2_200).contains(&elapsed.as_millis()), "{elapsed:?}");
}

#[test]
fn unix_time_does_not_move_while_its_command_waits_for_others() {
    let mut cluster = Cluster::new(1, 3);
    cluster.start(0..3);
    set_latency(&cluster.world, [40; 3]);
    let [primary, ..] = super::nodes_by_role();
    let address = cluster.world.addresses()[primary];
    cluster.run(async move |_| {
        let mut client = connect(address).await;
        let time = client.pipeline(&["TIME"]).await;
        let time = time.expect("node should respond").concat();
        let started = Instant::now();
        let [seconds, us] = [0, 1].map(|part| time[part].parse::<u64>().unwrap());

        let set = format!("SET k0 v PXAT {}", seconds * 1000 + us / 1000 + 5_000);
        call_all(&mut client, &["MSET a v b v c v", &set]).await;
        sleep_until(started + Duration::from_millis(5_100)).await;
        assert_eq!(call_all(&mut client, &["GET k0"]).await, [NIL]);
    });
}

#[test]
fn watch_of_an_absent_key_notices_any_write() {
    let writes = [
        "SET row new,DEL row",
        "MULTI,SET row new,DEL row,EXEC",
        "MULTI,SET row new,SET far v,DEL row,EXEC",
        "SET row new PX 1",
    ];
    // In one slot, across slots, and without a write.
    let transactions = ["SET row old", "MSET row old far v", "GET row"];

    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        let addresses = cluster.world.addresses();
        cluster.run(async move |_| {
            for (number, transaction) in (0..9).zip(transactions.iter().cycle()) {
                let mut reader = connect(addresses[number / 3]).await;
                let mut writer = connect(addresses[number % 3]).await;
                let mut has_run = async |write: &str| {
                    call_all(&mut reader, &["DEL row", "WATCH row"]).await;
                    call_all(&mut writer, &Vec::from_iter(write.split(','))).await;
                    sleep(Duration::from_millis(20)).await;
                    // Another watch must not bring the old token back.
                    call_all(&mut writer, &["WATCH row", "UNWATCH"]).await;
                    call_all(&mut reader, &["MULTI", transaction, "EXEC"]).await[2] != "*-1"
                };

                for write in writes {
                    assert!(!has_run(write).await, "seed {seed}: wrong after {write}");
                }
                assert!(has_run("DEL row,SET {row}other v,DEL {row}other").await);
            }
        });
    }
}

/// The first primary has not seen the write, and may have the slot again by the time of `EXEC`.
#[test]
fn watch_of_an_absent_key_notices_a_write_at_another_primary() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        let [primary, _, other] = super::nodes_by_role();
        let address = cluster.world.addresses()[other];
        let mut reader = cluster.run(async move |_| {
            let mut reader = connect(address).await;
            call_all(&mut reader, &["WATCH k0"]).await;
            reader
        });

        cluster.world.pause(primary, true);
        cluster.wait(3_000);
        assert_eq!(cluster.call(address, "SET k0 new"), "+OK");
        assert_eq!(cluster.call(address, "DEL k0"), ":1");
        cluster.world.pause(primary, false);
        cluster.wait(6_000);

        cluster.run(async move |_| call_all(&mut reader, &["MULTI", "SET k0 old", "EXEC"]).await);
        assert_eq!(cluster.call(address, "GET k0"), NIL, "seed {seed}");
    }
}

/// Runs a writer and its observers, which share the number of its round, through each of the
/// [`FAULTS`]. The nodes are at different distances, so that a command which does not wait is often
/// seen first.
fn run_through_faults(
    write: impl AsyncFn(SocketAddr, Rc<Cell<usize>>) + Copy + 'static,
    observe: impl AsyncFn(SocketAddr, Rc<Cell<usize>>) + Copy + 'static,
) {
    for (seed, fault) in seeds().flat_map(|seed| FAULTS.map(|fault| (seed, fault))) {
        let mut cluster = Cluster::new(seed, 5);
        cluster.start(0..4);
        set_latency(&cluster.world, [1, 2, 12, 1]);
        let addresses = cluster.world.addresses();

        let round = Rc::new(Cell::new(0));
        let shared = round.clone();
        let clients = cluster.run(async move |_| {
            let clients = spawn_local(async move {
                let observers = [0, 3, 3].map(|node| observe(addresses[node], shared.clone()));
                tokio::join!(write(addresses[0], shared.clone()), join_all(observers));
            });
            clients.abort_handle()
        });
        cluster.wait(700);
        fault(&mut cluster);
        cluster.wait(2_500);

        assert!(!clients.is_finished(), "seed {seed}: wrong replies");
        assert!(round.get() > 8, "seed {seed}: {} rounds", round.get());
    }
}

/// A link has the latency of its slower end.
fn set_latency<const N: usize>(world: &World, latencies_ms: [u64; N]) {
    let mut nodes = Vec::from_iter(latencies_ms.into_iter().zip(0..));
    nodes.sort_unstable();
    for (ms, node) in nodes {
        world.set_latency(node, ms);
    }
}

async fn connect(address: SocketAddr) -> Connection {
    Connection::open(address).await.expect("node should accept")
}

/// Sends a pipeline that must succeed, and returns each reply as one text.
async fn call_all(client: &mut Connection, commands: &[impl AsRef<str>]) -> Vec<String> {
    let replies = client
        .pipeline(commands)
        .await
        .expect("node should respond");
    let replies = Vec::from_iter(replies.iter().map(|reply| reply.concat()));
    let error = replies.iter().find(|reply| reply.starts_with('-'));
    assert_eq!(error, None, "{}", commands[0].as_ref());
    replies
}
