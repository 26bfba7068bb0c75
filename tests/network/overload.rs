//! Sustained client load against three full nodes. No load may kill a node, change the ring, cause
//! an election, or fail a request of a client that has its own API key. `LOAD_SECONDS=60` sets how
//! long each load runs, and `LOADS="scans padding"` selects loads.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::files::ApiKeys;
use shoal_kit::full::{self, keys, size, total};
use shoal_kit::measurements::Measurements;
use shoal_kit::needs::{Need, skip_if_missing};
use shoal_kit::node::Node;
use shoal_kit::process::{Signal, WAIT_TIMEOUT, poll};
use shoal_kit::resp::{Client, Reply, encode};
use shoal_kit::workload::{CHURN, GET, INCR, LOCK, Workload};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use crate::memory::Cgroup;

const LIMIT_MIB: usize = 512;
const ELECTIONS: &str = "shoal_elections_total";

fn duration() -> Duration {
    Duration::from_secs(std::env::var("LOAD_SECONDS").map_or(5, |text| {
        text.parse().expect("LOAD_SECONDS should be a number")
    }))
}

/// The connections of one API key.
struct Load {
    name: &'static str,
    api_key: Option<String>,
    senders: Vec<Sender>,
    /// The number of nodes over which the connections are spread.
    nodes: usize,
}

/// Connections that all send the same requests, and reconnect if the node closes them.
struct Sender {
    connections: usize,
    requests: String,
    /// The number of lines to read before the requests are sent again. `None` never reads.
    reply_lines: Option<usize>,
}

fn command(words: &[&str]) -> String {
    String::from_utf8(encode(words)).expect("command should be text")
}

impl Load {
    /// Returns the groups of loads. Each load runs alone, and then together with the others of its
    /// group.
    fn groups(api_keys: &ApiKeys) -> [Vec<Load>; 2] {
        let mut groups = [Load::floods(api_keys), Load::attacks(api_keys)];
        if let Ok(names) = std::env::var("LOADS") {
            let is_selected = |load: &Load| names.split(' ').any(|name| name == load.name);
            for group in &mut groups {
                group.retain(is_selected);
            }
        }
        groups
    }

    /// Loads on all nodes that try to escape a limit, some of them in the slots of the well-behaved
    /// client.
    fn attacks(api_keys: &ApiKeys) -> Vec<Load> {
        let load = |name: &'static str, senders| Load {
            name,
            api_key: Some(api_keys.issue(&[name])),
            senders,
            nodes: 3,
        };
        let send = |connections, requests, lines| Sender {
            connections,
            requests,
            reply_lines: Some(lines),
        };
        let on_slot = |script: &str, number: usize, argument: &str| {
            command(&[
                "EVAL_RO",
                script,
                "1",
                &format!("{{own:{number}}}other"),
                argument,
            ])
        };

        let mut inlined = format!(
            "local x=ARGV[1] local function f0() {}end\n",
            "while x do end ".repeat(200)
        );
        for level in 1..5 {
            inlined += &format!(
                "local function f{level}() {}end\n",
                format!("f{}() ", level - 1).repeat(6)
            );
        }
        inlined += &"f4() ".repeat(200);
        let optimized = [
            "--!optimize 2\n",
            "--!native\n",
            "@native local function g() end\n",
        ]
        .map(|start| {
            send(
                3,
                command(&["EVAL_RO", &format!("{start}{inlined}"), "0"]),
                1,
            )
        });

        let slow = format!("local s,n=('1'):rep(15e6) {}", "n=-s;".repeat(13_000));
        let harmless = "return redis.call('get',KEYS[1])";
        let large = "v".repeat(8 << 20);
        let mut queued = vec![send(3, command(&["EVAL_RO", &slow, "0"]), 1)];
        queued.extend((0..9).map(|number| send(1, on_slot(harmless, number, &large), 1)));
        let mut waiting = vec![send(3, command(&["EVAL_RO", &slow, "0"]), 1)];
        waiting.push(send(
            3,
            on_slot(&format!("redis.call('get',KEYS[1]) {slow}"), 0, ""),
            1,
        ));
        waiting.extend((0..40).map(|number| send(3, on_slot(harmless, number, ""), 1)));

        let patterns = String::from_iter((0..4096).map(|number| format!(" a/*{number:04}")));
        let messages = format!("PUBLISH a/{} \"\"\r\n", "x".repeat(56)).repeat(256);
        let matching = vec![
            send(3, format!("PSUBSCRIBE{patterns}\r\n"), usize::MAX),
            send(96, messages, 256),
        ];

        let split = |line: String| command(&Vec::from_iter(line.split(' ')));
        let members =
            |bytes: usize| String::from_iter((0..128).map(|number| format!(" {number:0bytes$}")));
        let difference = [
            format!("SADD {{own:0}}short{}", members(1)),
            format!("SADD {{own:0}}long{}", members(2100)),
            format!(
                "SDIFFSTORE {{own:0}}out {{own:0}}short{}",
                " {own:0}long".repeat(8000)
            ),
            format!(
                "ZDIFFSTORE {{own:0}}out 8001 {{own:0}}short{}",
                " {own:0}long".repeat(8000)
            ),
        ];

        let removal = [
            format!("SADD {{own:0}}large{}", members(2100)),
            format!("SREM {{own:0}}large{}", " x".repeat(500_000)),
        ];

        let pops = (0..6).map(|number| {
            let fill = split(format!("RPUSH list:{number}{}", " ".repeat(50_000)));
            // A much longer transaction would be refused for its size, and never run.
            let pops = format!("RPOP list:{number} 1\r\n").repeat(20_000);
            send(
                1,
                format!("DEL list:{number}\r\n{fill}MULTI\r\n{pops}EXEC\r\nQUIT\r\n"),
                usize::MAX,
            )
        });

        let hold = "for i=0,99 do redis.call('incr','{own:'..i..'}held') end while true do redis.call('dbsize') end";
        let wide = |writer| {
            split(format!(
                "MSET{}",
                String::from_iter(
                    (0..5000).map(|number| format!(" {{own:{number}}}{writer} {number:0400}"))
                )
            ))
        };
        let mut locking = vec![send(48, command(&["EVAL", hold, "0"]), 1)];
        locking.extend((0..6).map(|writer: usize| send(3, wide(writer), 1)));

        vec![
            load("optimizer", optimized.into()),
            load("queued-arguments", queued),
            load("waiting-scripts", waiting),
            load("channel-patterns", matching),
            load(
                "set-difference",
                vec![send(1, difference.map(split).concat(), 4)],
            ),
            load(
                "absent-members",
                vec![send(1, removal.map(split).concat(), 2)],
            ),
            load("long-transactions", pops.collect()),
            load("held-locks", locking),
        ]
    }

    /// Loads on one node that ask for too much.
    fn floods(api_keys: &ApiKeys) -> Vec<Load> {
        let load = |name: &'static str, connections, requests: String, reply_lines| {
            let api_key = (!name.starts_with("unauthenticated")).then(|| api_keys.issue(&[name]));
            Load {
                name,
                api_key,
                senders: vec![Sender {
                    connections,
                    requests,
                    reply_lines,
                }],
                nodes: 1,
            }
        };

        let gets = (0..512)
            .map(|number| format!("GET none:{number}\r\n"))
            .collect();
        let hscan = format!("HSCAN fields 0 MATCH *{}x\r\n", "a".repeat(1000));
        let http = "GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\n\r\n";

        vec![
            load(
                "unauthenticated-redis",
                400,
                format!("PING\r\n{}", "a\r\n".repeat(2000)),
                Some(2001),
            ),
            load(
                "unauthenticated-http",
                200,
                http.repeat(100),
                Some(usize::MAX),
            ),
            load("pipelines", 1000, gets, Some(512)),
            load(
                "unread-writes",
                64,
                "SETRANGE large 8388607 x\r\nGETEX large PERSIST\r\n".into(),
                None,
            ),
            load(
                "idle-transaction",
                1,
                format!(
                    "MULTI\r\n{}",
                    format!("INFO{}\r\n", " a".repeat(30)).repeat(3000)
                ),
                None,
            ),
            load(
                "endless-scripts",
                100,
                "EVAL \"redis.call('incr', 'spin') while true do end\" 0\r\n".into(),
                Some(1),
            ),
            load(
                "script-memory",
                100,
                "EVAL \"local s = ('x'):rep(7e6) redis.call('mget', 'a', 'b') return s\" 0\r\n"
                    .repeat(9),
                None,
            ),
            load("scans", 16, "KEYS *x\r\n".into(), Some(1)),
            load(
                "slow-patterns",
                64,
                format!("KEYS long/*{}x\r\n", "[ab]".repeat(500)),
                Some(1),
            ),
            load(
                "padding",
                16,
                (0..100)
                    .map(|number| format!("SETRANGE pad:{number} 8388607 x\r\n"))
                    .collect(),
                Some(100),
            ),
            load(
                "field-patterns",
                4,
                format!(
                    "HSET fields {} v\r\n{}",
                    "a".repeat(20_000),
                    hscan.repeat(50)
                ),
                Some(201),
            ),
        ]
    }

    async fn connection(
        &self,
        sender: &Sender,
        node: SocketAddr,
        source: u8,
    ) -> std::io::Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, source], 0).into())?;
        socket.set_zero_linger()?;
        let (mut stream, mut buffer) = (socket.connect(node).await?, [0; 4096]);

        if let Some(api_key) = &self.api_key {
            stream
                .write_all(format!("AUTH {api_key}\r\n").as_bytes())
                .await?;
            stream.read_exact(&mut buffer[..5]).await?;
        }

        loop {
            stream.write_all(sender.requests.as_bytes()).await?;
            let Some(mut lines) = sender.reply_lines else {
                return std::future::pending().await;
            };
            while lines > 0 {
                match stream.read(&mut buffer).await? {
                    0 => return Ok(()),
                    bytes => {
                        lines = lines.saturating_sub(
                            buffer[..bytes].split(|byte| *byte == b'\n').count() - 1,
                        );
                    }
                }
            }
        }
    }
}

fn apply(loads: &[&'static Load], nodes: &[SocketAddr]) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("runtime should start");
    for (source, &load) in (2..).zip(loads) {
        let senders = load
            .senders
            .iter()
            .flat_map(|sender| std::iter::repeat_n(sender, sender.connections));
        for (sender, &node) in senders.zip(nodes[..load.nodes].iter().cycle()) {
            runtime.spawn(async move {
                loop {
                    let _ = load.connection(sender, node, source).await;
                    tokio::task::yield_now().await;
                }
            });
        }
    }
    runtime.block_on(async { tokio::time::sleep(duration()).await });
}

/// Sends a mix of requests until `is_done`. Returns their response times in milliseconds, and the
/// errors.
fn behave(client: &mut Client, is_done: impl Fn() -> bool) -> (Measurements, Vec<Reply>) {
    let (mut took_ms, mut errors, value) =
        (Measurements::default(), Vec::new(), "v".repeat(20_000));
    for number in (0..100).cycle().take_while(|_| !is_done()) {
        let mget = format!("MGET {}", keys("own", 0..64).join(" "));
        for command in [
            format!("SET large:{number} {value}"),
            format!("GET large:{number}"),
            format!("INCR own:{number}"),
            format!("EVAL return(redis.call('incr',KEYS[1])) 1 own:{number}"),
            "INCR own:0".into(),
            "PUBLISH own news".into(),
            mget,
        ] {
            let started = Instant::now();
            if let error @ Reply::Error(_) = client.query(&command) {
                errors.push(error);
            }
            took_ms.add(started.elapsed().as_secs_f64() * 1e3);
            sleep(Duration::from_millis(5));
        }
    }
    (took_ms, errors)
}

fn ring_changes<'a>(nodes: impl Iterator<Item = &'a Node>) -> usize {
    nodes
        .map(|node| node.log().with_message("ring changed").len())
        .sum()
}

#[test]
fn no_load_affects_the_ring_or_another_api_key() {
    assert!(!skip_if_missing(&[Need::OpenFiles(8192)]));
    let api_keys = ApiKeys::new();
    let groups = Load::groups(&api_keys).map(|group| &*group.leak());
    let own_key = api_keys.issue(&["own"]);
    let monitor = format!(
        "Bearer {}",
        api_keys.issue(&["monitor", "--rights", "metrics"])
    );

    let count_elections = |nodes: &[Node]| -> u64 {
        nodes
            .iter()
            .map(|node| node.metric_with(&[("authorization", &monitor)], ELECTIONS))
            .sum()
    };

    let cgroups =
        [1, 2, 3].map(|number| Cgroup::new(&format!("overload-{number}"), Some(LIMIT_MIB << 20)));
    let mut nodes = vec![cgroups[0].start("n1", &api_keys.flags())];
    let (address, seed) = (nodes[0].address, nodes[0].address.to_string());
    let flags = [&api_keys.flags()[..], &["--join", &seed]].concat();
    nodes.extend([
        cgroups[1].start("n2", &flags),
        cgroups[2].start("n3", &flags),
    ]);

    let has_all = |node: &Node| {
        node.log()
            .with_message("ring changed")
            .last()
            .is_some_and(|line| line["members"] == 3)
    };
    assert!(poll(WAIT_TIMEOUT, || nodes
        .iter()
        .all(|node| has_all(node) && node.is_ready())));

    let mut client = Client::login(address, &own_key);
    client.set_all(&keys("filler", 0..60_000), &"v".repeat(9000));
    client.set_all(&keys("small", 0..200_000), "v");
    client.set_all(
        &Vec::from_iter((0..1000).map(|number| format!("long/{number}{}", "a".repeat(1000)))),
        "v",
    );
    assert_ne!(client.info("evicted_keys"), "0", "the nodes should be full");

    println!(
        "\n{:22} requests  errors  p50 ms  p99 ms  ring changes  elections  peak MiB",
        "load"
    );

    let elections_before = count_elections(&nodes);
    let (rings, mut failed) = (ring_changes(nodes.iter()), Vec::new());
    let rounds = |group: &'static [Load]| {
        let together = (group.len() > 1).then(|| group.iter().collect());
        group.iter().map(|load| vec![load]).chain(together)
    };

    for loads in groups.into_iter().flat_map(rounds) {
        let name = if let [only] = loads[..] {
            only.name
        } else {
            "all together"
        };
        let addresses = Vec::from_iter(nodes.iter().map(|node| node.address));
        let applied = thread::spawn(move || apply(&loads, &addresses));
        let (took_ms, errors) = behave(&mut client, || applied.is_finished());

        let (changes, peak_mib) = (
            ring_changes(nodes.iter()) - rings,
            cgroups
                .iter()
                .map(Cgroup::peak_bytes)
                .max()
                .unwrap_or_default()
                >> 20,
        );

        let (requests, p50, p99) = (took_ms.len(), took_ms.median(), took_ms.quantile(0.99));
        assert!(
            nodes
                .iter_mut()
                .all(|node| node.process().exit_status().is_none()),
            "{name}: a node was killed"
        );
        let elections = count_elections(&nodes) - elections_before;
        println!(
            "{name:22}{requests:9}{:8}{p50:8.1}{p99:8.1}{changes:14}{elections:11}{peak_mib:10}",
            errors.len()
        );

        let has_failed = changes > 0 || elections > 0 || !errors.is_empty();
        if has_failed {
            failed.push((name, errors.first().cloned()));
        }
    }

    assert!(
        failed.is_empty(),
        "{failed:?}\n{}",
        nodes
            .iter()
            .map(|node| node.log().tail(20))
            .collect::<String>()
    );
}

#[test]
fn ring_stays_while_one_client_fills_nodes_on_a_busy_machine() {
    let cluster = Cluster::start_with(3, &["--max-memory", "256MiB"]);
    let (rings, address, is_busy) = (
        ring_changes(cluster.running()),
        cluster[1].address,
        AtomicBool::new(true),
    );
    let busy_loops = 4 * thread::available_parallelism().map_or(2, usize::from);

    let p99_ms = || {
        let started = Instant::now();
        let (took_ms, errors) = behave(&mut Client::connect(address), || {
            started.elapsed() > Duration::from_secs(1)
        });
        assert_eq!(errors, []);
        took_ms.quantile(0.99)
    };

    let (before_ms, mut written, mut errors) = (p99_ms(), 0, 0);
    let elections = total(&cluster, ELECTIONS);
    let until = Instant::now() + 2 * duration();

    thread::scope(|scope| {
        for _ in 0..busy_loops {
            scope.spawn(|| {
                while is_busy.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }

        let filling = scope.spawn(|| {
            let (mut client, value) = (Client::connect(address), "v".repeat(1000));
            while Instant::now() < until {
                client.send(
                    &(written..written + 5000)
                        .flat_map(|number| {
                            format!("SET key:{number} {value} EX 3600\r\n").into_bytes()
                        })
                        .collect::<Vec<_>>(),
                );
                errors += (0..5000)
                    .filter(|_| matches!(client.reply(), Reply::Error(_)))
                    .count();
                written += 5000;
            }
        });

        let filled = filling.join();
        is_busy.store(false, Ordering::Relaxed);
        filled.expect("client should not panic");
    });

    sleep(Duration::from_secs(2));
    let (after_ms, changes) = (p99_ms(), ring_changes(cluster.running()) - rings);
    println!(
        "{written} writes, {errors} errors, {changes} ring changes; p99 {before_ms:.1} ms before, {after_ms:.1} ms after"
    );

    assert_eq!(
        changes,
        0,
        "{}",
        cluster
            .running()
            .map(|node| node.log().tail(20))
            .collect::<String>()
    );
    assert_eq!(total(&cluster, ELECTIONS) - elections, 0, "elections");
    assert!(after_ms <= 50.0_f64.max(2.0 * before_ms));
}

/// A node that keeps stalling while the others do not is excluded from the ring after a few
/// seconds, and its slots move. The fault `stalls` of [`crate::table`] covers that.
#[test]
fn stalls_shorter_than_a_lease_cause_no_election() {
    const STALL: Duration = Duration::from_millis(300);
    for stalled in [&[1, 2, 3][..], &[3]] {
        let cluster = Cluster::start_with(3, &["--max-memory=4MiB"]);
        full::fill(&cluster);
        let signal = |signal| {
            for number in stalled {
                cluster[*number].signal(signal);
            }
        };

        let elections_before = total(&cluster, ELECTIONS);
        let mut workload = Workload::new("", &[GET, INCR, LOCK, CHURN]);
        workload.during(&cluster.addresses(), || {
            for count in 1..=size(2, 10) {
                signal(Signal::STOP);
                sleep(STALL);
                signal(Signal::CONT);
                sleep(Duration::from_secs(1) - STALL);

                let elections = total(&cluster, ELECTIONS) - elections_before;
                if stalled.len() == 1 && count > 2 && total(&cluster, "shoal_excluded_members") > 0
                {
                    println!("  the node is excluded from the ring after {count} stalls");
                    break;
                }
                assert_eq!(
                    elections, 0,
                    "elections after {count} stalls of {stalled:?}"
                );
            }
        });
        workload.assert_exact(&format!("stalls of {stalled:?}"));
    }
}
