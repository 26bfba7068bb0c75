//! HTTP waits, fill leases, blocking pops and client tracking on real nodes. The simulation has
//! partitions, and `tests/compat/redis` the replies.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use shoal::client::{self, ClientError};
use shoal_kit::files::ApiKeys;
use shoal_kit::full;
use shoal_kit::resp::{Client, encode, redis_port, slot_table};

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::http::{self, Response};
use crate::node::{Node, key_path};
use crate::process::{self, Process, Signal, WAIT_TIMEOUT, poll};
use crate::redis::Redis;
use crate::run_as_heavy;
use crate::shared;
use crate::timing::{Timing, with_timing};

/// A small store, and a timeout that a slow machine does not reach.
const FLAGS: &[&str] = &[
    "--max-memory=2MiB",
    "--max-value-size=64KiB",
    "--request-timeout=10s",
    "--repair-delay=0s",
];
const RAW: (&str, &str) = ("accept", "application/octet-stream");
const BLOCKED: &str = "shoal_blocked_clients";

#[test]
fn callers_of_an_absent_key_compute_it_once_and_overwrite_nothing() {
    let _heavy = run_as_heavy();
    during_faults(|nodes, round| {
        let key = format!("page{round}");
        let computations = AtomicUsize::new(0);
        thread::scope(|scope| {
            for node in nodes.into_iter().cycle().take(200) {
                let (key, computations) = (&key, &computations);
                scope.spawn(move || {
                    let response = fill(node, key);
                    if response.status == 200 {
                        return assert_eq!(response.text(), "computed");
                    }
                    computations.fetch_add(1, Ordering::Relaxed);
                    assert_eq!(store(node, key, &response).status, 204);
                });
            }
        });
        assert_eq!(computations.into_inner(), 1);

        let mut redis = Redis::connect(nodes[0]);
        for (change, expected) in [("DEL #", "nil"), ("SET # new", "new"), ("", "nil")] {
            let key = format!("voided{round}-{}", change.len());
            let lease = fill(nodes[1], &key);
            if change.is_empty() {
                let flush = format!("/api/v1/flush?prefix={key}");
                send(nodes[0], "POST", &flush, &[]).expect(200);
            } else {
                redis.query(&change.replace('#', &key));
            }
            assert_eq!(store(nodes[2], &key, &lease).status, 412);
            assert_eq!(redis.query(&format!("GET {key}")), expected);
        }
    });
}

#[test]
fn blocked_workers_get_each_job_once_in_equal_shares() {
    const WORKERS: usize = 6;
    let _heavy = run_as_heavy();
    let cluster = full_cluster();
    let nodes = [1, 2, 3].map(|node| cluster[node].address);
    let (pushed, taken) = (AtomicUsize::new(0), AtomicUsize::new(0));

    let work = |node| {
        let (mut client, mut jobs) = (Client::connect(node), Vec::new());
        loop {
            match client.query("BLPOP empty jobs 0").array()[1].text() {
                "stop" => return jobs,
                job => jobs.push(job.parse::<usize>().unwrap()),
            }
            taken.fetch_add(1, Ordering::Relaxed);
        }
    };
    let jobs = thread::scope(|scope| {
        let workers = nodes.into_iter().cycle().take(WORKERS);
        let workers = Vec::from_iter(workers.map(|node| scope.spawn(move || work(node))));
        let _cluster = disturb(cluster, |nodes, round| {
            Client::connect(nodes[round % 3]).set_up(&[format!("RPUSH jobs {round}")]);
            pushed.store(round + 1, Ordering::Relaxed);
            let is_taken = || taken.load(Ordering::Relaxed) > round;
            assert!(poll(WAIT_TIMEOUT, is_taken), "job {round} is not taken");
        });
        Client::connect(nodes[0]).set_up(&["RPUSH jobs stop"; WORKERS]);
        Vec::from_iter(workers.into_iter().map(|worker| worker.join().unwrap()))
    });

    let pushed = pushed.into_inner();
    let mut all = jobs.concat();
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(0..pushed));
    let shares = Vec::from_iter(jobs.iter().map(Vec::len));
    let is_fair = |share: &usize| share * WORKERS * 3 >= pushed * 2;
    assert!(shares.iter().all(is_fair), "{shares:?}");
}

with_timing!(tracked_value_is_invalidated_by_each_write);
fn tracked_value_is_invalidated_by_each_write(timing: Timing) {
    let _heavy = run_as_heavy();
    during_faults(|nodes, round| {
        let keys = full::keys(&format!("tracked{round}"), 0..10);
        let mut caches = nodes.map(tracking);
        for cache in &mut caches {
            for key in &keys {
                cache.send(&encode(&["GET", key]));
            }
        }
        // A key that is invalidated early needs no second invalidation.
        let mut cached = caches.each_mut().map(|cache| {
            let (mut cached, mut replies) = (BTreeSet::from_iter(keys.iter().cloned()), 0);
            while replies < keys.len() {
                let reply = cache.reply();
                replies += usize::from(!invalidate(&mut cached, &reply));
            }
            cached
        });

        Client::connect(nodes[round % 3]).set_all(&keys, "new");
        let written = Instant::now();
        for (cache, cached) in caches.iter_mut().zip(&mut cached) {
            while !cached.is_empty() {
                assert!(invalidate(cached, &cache.reply()));
            }
        }
        timing.assert_below(written.elapsed(), Duration::from_millis(1_200));
    });
}

#[test]
fn blocked_client_gets_earlier_replies_and_one_that_has_left_takes_nothing() {
    let cluster = Cluster::start(3);
    let mut redis = Redis::connect(cluster[1].address);
    let mut gone = Redis::connect(cluster[2].address);
    gone.send(b"SET a 1\r\nBLMOVE jobs active LEFT LEFT 0\r\nSET after 1\r\n");
    assert_eq!(gone.reply(), "OK");
    wait_for_blocked(&cluster[2], 1);
    let mut operator = Redis::connect(cluster[2].address);
    assert!(operator.query("INFO clients").contains("blocked_clients:1"));
    assert!(operator.query("CLIENT LIST").contains("flags=b"));
    assert!(finds(
        cluster[1].address,
        "blocking pops",
        "--eviction-policy noeviction"
    ));

    drop(gone);
    wait_for_blocked(&cluster[2], 0);
    let mut worker = Redis::connect(cluster[2].address);
    worker.send(b"BLMOVE jobs active LEFT LEFT 0\r\nLLEN active\r\n");
    wait_for_blocked(&cluster[2], 1);
    redis.expect(&[
        ("MULTI", "OK"),
        ("BLPOP jobs 0", "QUEUED"),
        ("EVAL return(redis.call('bzpopmin','z',0)) 0", "QUEUED"),
        ("RPUSH jobs a b", "QUEUED"),
        ("SET other-slot 1", "QUEUED"),
        ("EXEC", "[nil nil :2 OK]"),
    ]);
    assert_eq!([worker.reply(), worker.reply()], ["a", ":1"]);
    redis.expect(&[("LRANGE jobs 0 -1", "[b]"), ("GET after", "nil")]);
}

#[test]
fn client_that_has_timed_out_does_not_change_the_priority_of_keys() {
    let cluster = Cluster::start(2);
    Redis::connect(cluster[1].address).expect(&[("BLPOP high 0.01", "nil")]);
    Redis::connect(cluster[2].address).expect(&[
        ("RPUSH high a", ":1"),
        ("RPUSH low b", ":1"),
        ("BLPOP high low 0", "[high a]"),
    ]);

    // A key of the wrong type matters only if those before it are empty.
    Redis::connect(cluster[1].address).expect(&[("BLPOP first 0.01", "nil")]);
    Redis::connect(cluster[2].address).expect(&[
        ("RPUSH first a", ":1"),
        ("SET string b", "OK"),
        ("BLPOP first string 0", "[first a]"),
    ]);
}

#[test]
fn blocked_client_that_does_not_read_holds_up_no_other() {
    let cluster = Cluster::start(1);
    let [mut slow, mut worker, mut redis] = [(); 3].map(|()| Redis::connect(cluster[1].address));
    slow.send(b"HELLO 3\r\nSUBSCRIBE news\r\nBLPOP jobs 0\r\n");
    wait_for_blocked(&cluster[1], 1);
    worker.send(b"BLPOP jobs 0\r\n");
    wait_for_blocked(&cluster[1], 2);
    for _ in 0..70 {
        redis.query(&format!("PUBLISH news {}", "v".repeat(100_000)));
    }
    redis.query("RPUSH jobs a b");
    assert!(worker.reply().starts_with("[jobs"));
}

#[test]
fn pops_block_on_the_cluster_port() {
    let cluster = Cluster::start_with(2, &["--redis-cluster-listen", "127.0.0.1:0"]);
    let ports = [1, 2].map(|node| redis_port(&cluster[node], "cluster"));
    slot_table(ports[0], 2);
    let mut worker = Redis::connect(ports[0]);
    worker.send(b"BZMPOP 0 2 a b MAX COUNT 2\r\n");
    wait_for_blocked(&cluster[1], 1);
    Redis::connect(cluster[2].address).expect(&[("ZADD b 1 x 2 y 3 z", ":3")]);
    assert_eq!(worker.reply(), "[b [[z 3] [y 2]]]");
}

#[test]
fn invalidations_are_redirected_to_a_client_of_any_node() {
    let cluster = shared::cluster(2);
    for node in [1, 2] {
        let mut target = Redis::connect(cluster[node].address);
        let id = target.query("CLIENT ID").replace(':', "");
        target.query("SUBSCRIBE __redis__:invalidate");

        let key = format!("key{node}");
        Redis::connect(cluster[1].address).expect(&[("CLIENT TRACKING ON REDIRECT 1", "-ERR…")]);
        let mut reader = Redis::connect(cluster[1].address);
        reader.expect(&[
            (&format!("CLIENT TRACKING ON REDIRECT {id}"), "OK"),
            ("CLIENT GETREDIR", &format!(":{id}")),
            (&format!("GET {key}"), "nil"),
        ]);
        cluster[2].put(&key, "new");
        let message = target.reply();
        let expected = [format!("[{key}]"), "nil".into()];
        let is_match = |keys| message == format!("[message __redis__:invalidate {keys}]");
        assert!(expected.iter().any(is_match), "{message}");
    }
}

#[test]
fn client_is_told_that_the_target_of_its_invalidations_has_quit() {
    let cluster = Cluster::start(1);
    let (mut reader, mut target) = (
        tracking(cluster[1].address),
        Redis::connect(cluster[1].address),
    );
    let id = target.query("CLIENT ID");
    reader.expect(&[(&format!("CLIENT TRACKING ON REDIRECT {}", &id[1..]), "OK")]);
    target.expect(&[("QUIT", "OK")]);
    assert_eq!(target.reply(), "closed");

    reader.expect(&[("GET key", "null")]);
    cluster[1].put("key", "new");
    assert_eq!(reader.reply(), format!(">[tracking-redir-broken {id}]"));
    assert!(reader.query("CLIENT INFO").contains("flags=tR"));
}

#[test]
fn waiting_stays_within_an_api_key_and_ends_with_it() {
    let keys = ApiKeys::new();
    let narrow = keys.issue(&["narrow", "--prefix", "a/"]);
    let all = keys.issue(&["all", "--rights", "read,write,metrics"]);
    let namesake = keys.issue(&["narrow", "--prefix", "c/"]);
    let node = Node::start("n1", &keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let login = |key: &str| {
        let mut redis = Redis::connect(node.address);
        redis.expect(&[(&format!("HELLO 3 AUTH default {key}"), "{…")]);
        redis
    };
    let (mut other, mut cache, mut worker) = (login(&all), login(&narrow), login(&narrow));

    let mut namesake = login(&namesake);
    let redirect = |target: &mut Redis| {
        format!(
            "CLIENT TRACKING ON REDIRECT {}",
            &target.query("CLIENT ID")[1..]
        )
    };
    cache.expect(&[
        ("BLPOP a/jobs secret 0", "-NOPERM…"),
        ("BLMOVE a/jobs secret LEFT LEFT 0", "-NOPERM…"),
        ("BLMPOP 0 1 secret LEFT", "-NOPERM…"),
        ("CLIENT TRACKING ON BCAST PREFIX secret", "-NOPERM…"),
        (&redirect(&mut other), "-ERR The client ID…"),
        (&redirect(&mut namesake), "-ERR The client ID…"),
        ("CLIENT TRACKING ON BCAST", "OK"),
    ]);
    other.expect(&[("SET secret 1", "OK"), ("SET a/mine 1", "OK")]);
    let push = cache.reply();
    assert!(
        [">[invalidate [a/mine]]", ">[invalidate null]"].contains(&&*push),
        "{push}"
    );

    let headers = [("x-api-key", &*narrow), ("prefer", "wait=15")];
    let wait = |key| send(node.address, "GET", &key_path(key), &headers).status;
    assert_eq!(wait("other"), 403);
    worker.send(b"BLPOP a/jobs 0\r\n");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| wait("a/absent"));
        let blocked = || node.metric_with(&[("x-api-key", &all)], BLOCKED);
        assert!(poll(WAIT_TIMEOUT, || blocked() == 2));
        keys.revoke_all();
        node.signal(Signal::HUP);
        assert_eq!(waiting.join().unwrap(), 401);
    });
    let reply = worker.reply();
    assert!(reply.starts_with("-NOAUTH") || reply == "closed", "{reply}");
    while cache.reply() != "closed" {}
}

#[test]
fn http_read_waits_until_the_key_exists_changes_or_expires() {
    let cluster = shared::cluster(2);
    let (node, path) = (cluster[2].address, key_path("key"));
    let wait = |etag: Option<&str>, change: &str| {
        let mut headers = vec![RAW, ("prefer", "wait=15")];
        headers.extend(etag.map(|etag| ("if-none-match", etag)));
        thread::scope(|scope| {
            let waiting = scope.spawn(|| send(node, "GET", &path, &headers));
            wait_for_blocked(&cluster[2], 1);
            Client::connect(cluster[1].address).set_up(&[change]);
            waiting.join().unwrap()
        })
    };

    let first = wait(None, "SET key first");
    assert_eq!(first.text(), "first");
    let second = wait(first.header("etag"), "SET key second");
    assert_eq!(second.text(), "second");

    let etag = ("if-none-match", second.header("etag").unwrap());
    let unchanged = send(node, "GET", &path, &[etag, ("prefer", "wait=1")]);
    assert_eq!(unchanged.status, 304);
    assert_eq!(wait(second.header("etag"), "DEL key").status, 404);

    // A caller that has left while it waited takes no lease.
    let lease = fill(node, "key");
    let mut gone = http::connect(node).unwrap();
    write!(
        gone,
        "GET {path}?fill=60 HTTP/1.1\r\nhost: localhost\r\n\r\n"
    )
    .unwrap();
    wait_for_blocked(&cluster[2], 1);
    drop(gone);
    wait_for_blocked(&cluster[2], 0);
    let condition = ("if-match", lease.header("etag").unwrap());
    send(node, "DELETE", &path, &[condition]).expect(200);

    // The lease of a caller that has died expires, and passes to the next.
    let abandoned = send(node, "GET", &format!("{path}?fill=0.2"), &[]);
    let next = fill(node, "key");
    assert_ne!(abandoned.header("etag"), next.header("etag"));
    let late = send(
        node,
        "GET",
        &format!("{path}?fill=5"),
        &[("prefer", "wait=0")],
    );
    assert_eq!((late.status, late.header("etag")), (404, None));
    assert_eq!(cluster[1].value("key"), None);
    Redis::connect(node).expect(&[("GET key", "nil"), ("MGET key", "[nil]")]);

    for (query, wait, range) in [("", "31", "0 to 30"), ("?fill=0", "1", "0.001 to 300")] {
        let prefer = ("prefer", &*format!("wait={wait}"));
        let refused = send(node, "GET", &format!("{path}{query}"), &[prefer]);
        assert!(
            refused.expect(400)["message"]
                .as_str()
                .unwrap()
                .contains(range)
        );
    }
}

#[test]
fn get_command_waits_for_a_key() {
    let cluster = Cluster::start(1);
    let node = cluster[1].address.to_string();
    let mut get = Process::spawn(["get", "key", "--wait", "1m", "--node", &node]);
    wait_for_blocked(&cluster[1], 1);
    cluster[1].put("key", "value");
    assert!(get.wait(WAIT_TIMEOUT).success());
    assert_eq!(get.output().text().trim(), "value");
    assert_eq!(
        process::run(&["get", "other", "--wait", "1s", "--node", &node]).code,
        1
    );
}

#[tokio::test]
async fn sdk_clients_share_one_computation_and_store_none_over_a_delete() {
    let cluster = Cluster::start(2);
    let [one, other] = [1, 2].map(|node| client::Client::new([cluster[node].address.to_string()]));

    let computations = AtomicUsize::new(0);
    let compute = async || {
        computations.fetch_add(1, Ordering::Relaxed);
        // The other client runs meanwhile.
        one.get("unrelated").await?;
        Ok::<_, ClientError>("value")
    };
    let both = tokio::try_join!(
        one.get_or_insert_with("shared", None, compute),
        other.get_or_insert_with("shared", None, compute)
    );
    assert_eq!(both.unwrap(), (Bytes::from("value"), Bytes::from("value")));
    assert_eq!(computations.into_inner(), 1);

    let compute = async || other.delete("key").await.map(|_| "old");
    let value = one.get_or_insert_with("key", None, compute).await;
    assert_eq!(value.unwrap(), "old");
    assert_eq!(cluster[1].value("key"), None);
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn sdk_clients_share_one_computation_after_the_first_holder_has_died() {
    let cluster = Cluster::start(1);
    let [one, other] = [(); 2].map(|()| {
        client::Client::with_config(client::ClientConfig {
            addresses: vec![cluster[1].address.to_string()],
            fill_lease: Duration::from_secs(3),
            ..client::ClientConfig::default()
        })
    });
    assert_eq!(cluster[1].get("/api/v1/cache/page?fill=3").status, 404);

    let computations = AtomicUsize::new(0);
    let compute = async || {
        computations.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok::<_, ClientError>("value")
    };
    let both = tokio::try_join!(
        one.get_or_insert_with("page", None, compute),
        other.get_or_insert_with("page", None, compute)
    );
    assert_eq!(both.unwrap(), (Bytes::from("value"), Bytes::from("value")));
    assert_eq!(computations.into_inner(), 1);
}

/// Five nodes, each of which evicts.
fn full_cluster() -> Cluster {
    let cluster = Cluster::start_with(5, FLAGS);
    full::fill(&cluster);
    cluster
}

fn during_faults(round: impl Fn([SocketAddr; 3], usize) + Sync) {
    disturb(full_cluster(), round);
}

/// Runs numbered rounds at the first three nodes, while the others join, pause, restart and die.
fn disturb(mut cluster: Cluster, round: impl Fn([SocketAddr; 3], usize) + Sync) -> Cluster {
    let faults: [fn(&mut Cluster); 6] = [
        |cluster| _ = cluster.add(FLAGS),
        |cluster| cluster.stop(4),
        |cluster| cluster.resume(4),
        |cluster| _ = cluster.terminate(5),
        |cluster| cluster.restart(5),
        |cluster| cluster.kill(6),
    ];
    let nodes = [1, 2, 3].map(|node| cluster[node].address);
    let (running, is_over) = mpsc::channel::<()>();

    let round = &round;
    thread::scope(|scope| {
        scope.spawn(move || {
            let numbers = (0..).take_while(|_| is_over.try_recv() == Err(TryRecvError::Empty));
            numbers.for_each(|number| round(nodes, number));
        });
        for fault in faults {
            fault(&mut cluster);
            full::wait_until_replicated(&cluster);
        }
        drop(running);
    });
    cluster
}

fn send(node: SocketAddr, method: &str, path: &str, headers: &[(&str, &str)]) -> Response {
    http::request(node, method, path, headers, b"").expect("node should respond")
}

/// Returns the value, or a miss with the lease.
fn fill(node: SocketAddr, key: &str) -> Response {
    let path = format!("{}?fill=60", key_path(key));
    let response = send(node, "GET", &path, &[RAW]);
    assert!(response.header("etag").is_some(), "{}", response.text());
    response
}

fn store(node: SocketAddr, key: &str, lease: &Response) -> Response {
    let condition = (
        "if-match",
        lease.header("etag").expect("miss should have a lease"),
    );
    let headers = [
        condition,
        ("content-type", "text/plain"),
        ("prefer", "return=minimal"),
    ];
    http::request(node, "PUT", &key_path(key), &headers, b"computed").expect("node should respond")
}

fn tracking(node: SocketAddr) -> Redis {
    let mut redis = Redis::connect(node);
    redis.expect(&[("HELLO 3", "{…"), ("CLIENT TRACKING ON", "OK")]);
    redis
}

/// If `frame` is an invalidation, applies it and returns `true`.
fn invalidate(cached: &mut BTreeSet<String>, frame: &str) -> bool {
    let key = frame.strip_prefix(">[invalidate [");
    key.inspect(|key| _ = cached.remove(key.trim_end_matches(']')))
        .is_some()
}

fn wait_for_blocked(node: &Node, clients: u64) {
    assert!(poll(WAIT_TIMEOUT, || node.metric(BLOCKED) == clients));
}
