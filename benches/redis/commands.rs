//! Compares the CPU time per command between three shoal nodes and a Redis primary with one
//! asynchronous replica, in interleaved rounds. CPU time is summed over all servers. Clients
//! connect to one node, except on the cluster port. Both caches are full, and have the same total
//! memory.
//!
//! - `--core`: measures only the basic commands, and only on the plain port. This takes about two
//!   minutes.
//! - `--not-full`: gives the servers more memory than the rows use. `--cluster` always does.
//! - `--base BINARY`: compares with another build of shoal instead of with Redis.
//! - `--nodes N`: compares a cluster of `N` nodes with one of three, instead of with Redis.
//! - `--cluster SERVER`: compares the cluster port with a cluster of six `redis-server` or
//!   `valkey-server` processes. Select rows on one key, other than `EVAL`.
//! - `--rows TEXT`: measures only the rows whose name contains `TEXT`, or is in the list
//!   `NAME;NAME`.
//! - `--rounds N`: the number of rounds per row.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use shoal_kit::baseline::{Pair, Server};
use shoal_kit::cluster::Cluster;
use shoal_kit::full::keys;
use shoal_kit::measurements::{Measurements, flag, has_flag};
use shoal_kit::node::Node;
use shoal_kit::process::binary;
use shoal_kit::resp::{Client, Reply, encode, redis_port, slot_table};
use shoal_types::{Slot, splitmix};

const NODES: usize = 3;
const ROUND: Duration = Duration::from_millis(700);
/// The speed of a shared machine changes within a second. Resolving a few percent takes many short
/// rounds.
const SHORT_ROUND: Duration = Duration::from_millis(80);
/// The ratio to Redis from which the sweep lists a command.
const CLIFF: f64 = 8.0;

/// The memory of each node.
#[derive(Clone, Copy, PartialEq)]
struct Memory {
    mib: usize,
    /// The size of the values that fill it, if any do.
    filler_bytes: Option<usize>,
}

const SMALL: Memory = Memory {
    mib: 16,
    filler_bytes: Some(100),
};
/// For the rows whose own values would not fit in `SMALL`.
const LARGE: Memory = Memory {
    mib: 64,
    filler_bytes: Some(10_000),
};
const AMPLE: Memory = Memory {
    mib: 512,
    filler_bytes: None,
};

impl Memory {
    fn start(self, binary: &str, nodes: usize) -> Cluster {
        let memory = format!("--max-memory={}MiB", self.mib);
        Cluster::start_with_binary(
            binary,
            nodes,
            &[&memory, "--redis-cluster-listen=127.0.0.1:0"],
        )
    }

    /// Writes new keys until they cause about as many evictions, so that every shard is full.
    fn fill(self, address: SocketAddr) {
        let Some(filler_bytes) = self.filler_bytes else {
            return;
        };
        let batch = (self.mib << 20) / filler_bytes / 32;
        let value = format!("{} EX 600", "v".repeat(filler_bytes));
        let mut client = Client::connect(address);
        loop {
            let before = client.query("DBSIZE").integer();
            client.set_all(&keys("filler", unused_numbers(batch)), &value);
            if client.query("DBSIZE").integer() - before < batch as i64 / 20 {
                return;
            }
        }
    }
}

/// One row of the table. In its commands, `#` stands for a key number, `HOT` for a key whose
/// primary is another node, `SCRIPT` for a rate limiter, `HASH` for its SHA-1, `MIX` for one of
/// [`MIX`], and `*N` for a value of `N` bytes.
#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    /// Runs for each key number before every round.
    setup: &'static str,
    /// The commands that count as one, separated by commas.
    commands: &'static str,
    keys: usize,
    /// For how many consecutive keys a command repeats its arguments, or a `MULTI` its commands.
    width: usize,
    /// Whether each command needs a key that no earlier one has used. A round ends early if it runs
    /// out of keys.
    has_new_keys: bool,
    memory: Memory,
    /// How many of those a pipeline has.
    depth: usize,
    clients: usize,
    /// A command that another client sends a thousand times a second. Its CPU time is included.
    beside: &'static str,
}

impl Row {
    fn has_scripts(&self) -> bool {
        self.commands.contains("EVAL") || self.commands.starts_with("MIX")
    }
}

const fn row(name: &'static str, setup: &'static str, commands: &'static str) -> Row {
    Row {
        name,
        setup,
        commands,
        keys: 20_000,
        width: 1,
        has_new_keys: false,
        memory: SMALL,
        depth: 1,
        clients: 50,
        beside: "",
    }
}

const STORE: &str = "SET key:# *100";
const LIMITER: &str = "MULTI,INCR rate:#,EXPIRE rate:# 600,EXEC";
const SCRIPT: &str = "local\tn=redis.call('incr',KEYS[1])if(n==1)then\tredis.call('expire',KEYS[1],600)end\treturn(n)";

const SCRIPT_HASH: &str = "ce4fdabaa276960f824748e83ea0005a41913397";

/// An application's commands with their percentages: 76% reads, and 7% scripts and transactions.
const MIX: [(usize, &str); 8] = [
    (66, "GET key:#"),
    (10, "GET none:#"),
    (9, "SET key:# *100 EX 600"),
    (3, "INCR count:#"),
    (3, "SET lock:# token NX PX 100"),
    (2, "DEL lock:#"),
    (4, "EVALSHA HASH 1 rate:#"),
    (3, LIMITER),
];

const CORE_ROWS: &[Row] = &[
    row("GET", STORE, "GET key:#"),
    row("GET miss", "", "GET none:#"),
    Row {
        depth: 16,
        ..row("GET × 16", STORE, "GET key:#")
    },
    Row {
        width: 100,
        ..row("MGET 100, hits", STORE, "MGET key:#")
    },
    Row {
        has_new_keys: true,
        ..row("SET EX, new key", "", "SET new:# *100 EX 600")
    },
    Row {
        has_new_keys: true,
        ..row("SET NX EX, new key", "", "SET lock:# token NX EX 600")
    },
    Row {
        has_new_keys: true,
        ..row("DEL", STORE, "DEL key:#")
    },
    Row {
        keys: 2000,
        ..row("INCR, 2000 keys", "", "INCR count:#")
    },
    Row {
        keys: 2000,
        depth: 16,
        ..row("INCR, 2000 keys × 16", "", "INCR count:#")
    },
    row("MULTI INCR EXPIRE EXEC", "", LIMITER),
    row("EVALSHA of a rate limit", "", "EVALSHA HASH 1 rate:#"),
    row("Mix", STORE, "MIX key:#"),
];

const OTHER_ROWS: &[Row] = &[
    row("SET", "", STORE),
    Row {
        clients: 1,
        ..row("SET, one client", "", STORE)
    },
    row("INCR, one key", "", "INCR HOT"),
    Row {
        depth: 16,
        ..row("EVALSHA × 16", "", "EVALSHA HASH 1 rate:#")
    },
    Row {
        keys: 1000,
        ..row("ZADD, 1000 members", "", "ZADD {HOT}zset INCR 1 member:#")
    },
    Row {
        keys: 1000,
        ..row("HSET, 1000 fields", "", "HSET {HOT}hash field:# *20")
    },
    Row {
        keys: 1000,
        ..row(
            "HGET, 1000 fields",
            "HSET {HOT}hash field:# *20",
            "HGET {HOT}hash field:#",
        )
    },
    Row {
        width: 100,
        beside: "MSET one:# v two:# v",
        ..row("MGET 100, beside transactions", STORE, "MGET key:#")
    },
    Row {
        width: 100,
        ..row("MGET 100, misses", "", "MGET none:#")
    },
    Row {
        depth: 16,
        ..row("GET miss × 16", "", "GET none:#")
    },
    Row {
        depth: 16,
        ..row("SET × 16", "", STORE)
    },
    Row {
        depth: 16,
        ..row("INCR, one key × 16", "", "INCR HOT")
    },
    Row {
        depth: 16,
        ..row("MULTI … × 16", "", LIMITER)
    },
    Row {
        keys: 1,
        memory: LARGE,
        ..row(
            "APPEND to 100 KB, one key",
            "SET {HOT}log *100000",
            "APPEND {HOT}log *10",
        )
    },
    Row {
        keys: 100,
        memory: LARGE,
        ..row(
            "APPEND to 100 KB, many keys",
            "SET log:# *100000",
            "APPEND log:# *10",
        )
    },
    Row {
        width: 100,
        clients: 16,
        memory: LARGE,
        ..row("MSET 100", "", "MSET key:# *100")
    },
    Row {
        width: 100,
        clients: 16,
        memory: LARGE,
        ..row("MULTI of 100 SETs", "", "MULTI,SET key:# *100,EXEC")
    },
    Row {
        width: 100,
        clients: 16,
        memory: LARGE,
        ..row("MULTI of 100 GETs", STORE, "MULTI,GET key:#,EXEC")
    },
    Row {
        width: 2,
        clients: 16,
        memory: LARGE,
        ..row("MULTI of 2 SETs", "", "MULTI,SET key:# *100,EXEC")
    },
    Row {
        keys: 1000,
        memory: LARGE,
        ..row("GET 10 KB", "SET big:# *10000", "GET big:#")
    },
    Row {
        keys: 1000,
        memory: LARGE,
        ..row("SET 10 KB", "", "SET big:# *10000")
    },
    Row {
        keys: 100,
        memory: LARGE,
        ..row("SET 100 KB", "", "SET big:# *100000")
    },
    Row {
        keys: 20,
        clients: 8,
        memory: LARGE,
        ..row("GET 1 MiB", "SET big:# *1048576", "GET big:#")
    },
    Row {
        keys: 20,
        clients: 8,
        memory: LARGE,
        ..row("SET 1 MiB", "", "SET big:# *1048576")
    },
];

/// A set of servers, and how clients use them.
struct Target {
    /// The address for each slot.
    routes: Vec<SocketAddr>,
    pids: Vec<u32>,
    /// Whether each pipeline ends with `WAIT 1`, so that Redis waits for its replica as shoal does.
    waits: bool,
}

impl Target {
    fn at(address: SocketAddr, pids: Vec<u32>) -> Target {
        Target {
            routes: vec![address; Slot::COUNT.into()],
            pids,
            waits: false,
        }
    }

    fn plain_port(cluster: &Cluster) -> Target {
        Target::at(
            cluster[1].address,
            cluster.running().map(Node::pid).collect(),
        )
    }

    fn cluster_port(cluster: &Cluster) -> Target {
        Target {
            routes: slot_table(redis_port(&cluster[1], "cluster"), 3),
            ..Target::plain_port(cluster)
        }
    }

    fn address_for(&self, key: &str) -> SocketAddr {
        self.routes[Slot::of(key.as_bytes()).index()]
    }
}

/// The results of all rounds of one row on one target.
#[derive(Default)]
struct Results {
    cpu_us: Measurements,
    per_second: Measurements,
    /// The response time of each pipeline.
    latency_ms: Measurements,
}

/// Prints a Markdown table.
pub(super) fn run() -> bool {
    let [base, server] = ["--base", "--cluster"].map(|name| flag(name, String::new()));
    let nodes = flag("--nodes", NODES);
    let rows = selected_rows();
    let groups = rows.chunk_by(|left, right| left.memory == right.memory);

    if base.is_empty() && server.is_empty() && nodes == NODES {
        println!(
            "| Command | Redis, µs | With `WAIT 1` | With HAProxy | shoal | Range | Cluster port | Rate \
             | Redis p50 / p99, ms | shoal p50 / p99, ms |\n|{}",
            " --- |".repeat(10)
        );
        groups.for_each(compare_with_redis);
        return true;
    }

    println!("| Command | shoal ÷ base | 95% interval |\n| --- | --- | --- |");
    for rows in groups {
        let cluster = rows[0].memory.start(&binary(), nodes);
        if !server.is_empty() {
            let servers = Server::start_cluster(&server);
            let routes = slot_table(servers[0].address, 3);
            let pids = servers.iter().map(Server::pid).collect();
            let targets = [
                Target::cluster_port(&cluster),
                Target {
                    routes,
                    pids,
                    waits: false,
                },
            ];
            compare(rows, &targets.map(|target| (target, "hot".into())));
        } else {
            let base = if base.is_empty() { &binary() } else { &base };
            let clusters = [&cluster, &rows[0].memory.start(base, NODES)];
            compare(
                rows,
                &clusters.map(|cluster| (Target::plain_port(cluster), cluster.key_owned_by(2))),
            );
        }
    }
    true
}

/// Runs each line of `sweep.txt`, and prints those that cost more than [`CLIFF`] times what they
/// cost in Redis.
pub(super) fn sweep() -> bool {
    let mut setup = "";
    let mut rows = Vec::new();
    for line in include_str!("sweep.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with("//"))
    {
        match line.strip_prefix("given ") {
            Some(command) => setup = command,
            None => rows.push(Row {
                keys: 500,
                ..row(line, setup, line)
            }),
        }
    }

    let redis = Pair::with_memory((3 * SMALL.mib) << 20);
    let cluster = SMALL.start(&binary(), NODES);
    let targets = [
        Target::at(redis.primary.address, redis.pids()),
        Target::plain_port(&cluster),
    ];
    for target in &targets {
        SMALL.fill(target.routes[0]);
    }

    let mut ratios = Measurements::default();
    println!("| Command | Redis, µs | shoal ÷ Redis |\n| --- | --- | --- |");
    for (number, row) in rows.iter().enumerate() {
        let mut results: [Results; 2] = Default::default();
        for index in [0, 1, 1, 0]
            .into_iter()
            .cycle()
            .take(2 * flag("--rounds", 3))
        {
            round(
                row,
                &number.to_string(),
                &targets[index],
                SHORT_ROUND,
                &mut results[index],
            );
        }

        let ratio = results[1].cpu_us.divided_by(&results[0].cpu_us).median();
        if ratio > CLIFF {
            println!(
                "| {} | {:.1} | {ratio:.1} |",
                row.name,
                results[0].cpu_us.median()
            );
        }
        ratios.add(ratio);
    }

    println!(
        "{} rows: median {:.1}, maximum {:.1}",
        rows.len(),
        ratios.median(),
        ratios.max()
    );
    true
}

/// Prints `rows`, which have the same memory.
fn compare_with_redis(rows: &[Row]) {
    let memory = rows[0].memory;
    let redis = Pair::with_memory((3 * memory.mib) << 20);
    let cluster = memory.start(&binary(), NODES);
    let hot = cluster.key_owned_by(2);
    let proxy = redis.start_proxy();
    let has_all_columns = !has_flag("--core");

    for row in rows {
        memory.fill(redis.primary.address);
        memory.fill(cluster[1].address);

        let at_redis = || Target::at(redis.primary.address, redis.pids());
        let targets = [
            Some(at_redis()),
            (has_all_columns && !row.commands.contains("GET")).then(|| Target {
                waits: true,
                ..at_redis()
            }),
            has_all_columns
                .then(|| Target::at(proxy.address, [redis.pids(), vec![proxy.pid()]].concat())),
            Some(Target::plain_port(&cluster)),
            (has_all_columns && row.width == 1 && !row.has_scripts())
                .then(|| Target::cluster_port(&cluster)),
        ];

        let mut results: [Results; 5] = Default::default();
        for _ in 0..flag("--rounds", 5) {
            for (target, results) in targets.iter().zip(&mut results) {
                if let Some(target) = target {
                    round(row, &hot, target, ROUND, results);
                }
            }
        }

        let [redis, waiting, proxied, shoal, cluster_port] = &results;
        let cell = |ratio: f64| {
            if ratio.is_finite() {
                format!("{ratio:.2}")
            } else {
                "–".into()
            }
        };
        let cpu = |of: &Results, to: &Results| cell(of.cpu_us.divided_by(&to.cpu_us).median());
        let latency = |of: &Results| {
            format!(
                "{:.1} / {:.1}",
                of.latency_ms.median(),
                of.latency_ms.quantile(0.99)
            )
        };

        let ratios = shoal.cpu_us.divided_by(&redis.cpu_us);
        let cells = [
            row.name.into(),
            format!("{:.1}", redis.cpu_us.median()),
            cpu(waiting, redis),
            cpu(proxied, redis),
            format!("**{}**", cpu(shoal, redis)),
            format!("{:.2} to {:.2}", ratios.min(), ratios.max()),
            cpu(cluster_port, redis),
            cell(shoal.per_second.divided_by(&redis.per_second).median()),
            latency(redis),
            latency(shoal),
        ];
        println!("| {} |", cells.join(" | "));
    }
}

/// Prints the median ratio of each row's CPU time on two targets, with its 95% confidence interval
/// from the sign test. Each target comes with its key for `HOT`.
fn compare(rows: &[Row], targets: &[(Target, String); 2]) {
    let rounds = flag("--rounds", 60);
    for row in rows {
        for (target, hot) in targets {
            row.memory.fill(target.address_for(hot));
        }
        let mut results: [Results; 2] = Default::default();
        for index in [0, 1, 1, 0].into_iter().cycle().take(2 * rounds) {
            let (target, hot) = &targets[index];
            round(row, hot, target, SHORT_ROUND, &mut results[index]);
        }
        let (ratios, margin) = (
            results[0].cpu_us.divided_by(&results[1].cpu_us),
            0.98 / (rounds as f64).sqrt(),
        );
        let [median, low, high] =
            [0.0, -margin, margin].map(|offset| ratios.quantile(0.5 + offset));
        println!("| {} | {median:.3} | {low:.3} to {high:.3} |", row.name);
    }
}

fn selected_rows() -> Vec<Row> {
    let selected = flag("--rows", String::new());
    let mut rows = if has_flag("--core") {
        CORE_ROWS.to_vec()
    } else {
        [CORE_ROWS, OTHER_ROWS].concat()
    };
    rows.retain(|row| {
        row.name.contains(&selected) || selected.split(';').any(|name| name == row.name)
    });
    if has_flag("--not-full") || has_flag("--cluster") {
        for row in &mut rows {
            row.memory = AMPLE;
        }
    }
    rows
}

/// Returns key numbers that no earlier call has returned, and that no row uses otherwise.
fn unused_numbers(count: usize) -> Range<usize> {
    static NEXT: AtomicUsize = AtomicUsize::new(1_000_000);
    let first = NEXT.fetch_add(count, Ordering::Relaxed);
    first..first + count
}

/// The CPU time of the running threads of these processes. The kernel reports that of a whole
/// process only in steps of 10 ms.
pub(super) fn cpu_seconds(pids: &[u32]) -> f64 {
    let threads = pids
        .iter()
        .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).expect("process should exist"));
    let nanoseconds = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("schedstat"))
            .expect("thread should have statistics");
        text.split(' ')
            .next()
            .and_then(|time| time.parse::<f64>().ok())
            .expect("run time should be a number")
    };
    threads.flatten().map(nanoseconds).sum::<f64>() / 1e9
}

/// Keeps one pipeline in flight on each connection for one round, and adds the measurements to
/// `results`.
fn round(row: &Row, hot: &str, target: &Target, duration: Duration, results: &mut Results) {
    let numbers = if row.has_new_keys {
        unused_numbers(row.keys)
    } else {
        0..row.keys
    };

    if !row.setup.is_empty() {
        let mut setups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for number in numbers.clone() {
            let address = target.address_for(&first_key(row.setup, hot, number));
            setups
                .entry(address)
                .or_default()
                .push(expand(row.setup, hot, number));
        }
        for (address, commands) in setups {
            Client::connect(address).retrying(commands);
        }
    }
    if row.has_scripts() {
        Client::connect(target.routes[0]).query(&format!("SCRIPT LOAD {SCRIPT}"));
    }

    let pipelines = pipelines(row, numbers, hot, target);
    let turns_max = match pipelines.values().map(Vec::len).min() {
        Some(fewest) if row.has_new_keys => fewest / row.clients.div_ceil(pipelines.len()),
        _ => usize::MAX,
    };
    let mut next: Vec<_> = pipelines
        .values()
        .map(|pipelines| pipelines.iter().cycle())
        .collect();
    let servers = pipelines.keys().enumerate().cycle().take(row.clients);
    let mut clients: Vec<_> = servers
        .map(|(server, address)| (server, Client::connect(*address), None))
        .collect();

    let (mut other, mut other_sent) = (Client::connect(target.routes[0]), 0);
    let (started, before, mut commands) = (Instant::now(), cpu_seconds(&target.pids), 0.0);
    for turn in 0.. {
        let is_running = turn < turns_max && started.elapsed() < duration;
        for (server, client, sent) in &mut clients {
            if let Some((sent_at, replies)) = Option::<(Instant, usize)>::take(sent) {
                for reply in (0..replies).map(|_| client.reply()) {
                    assert!(!matches!(reply, Reply::Error(_)), "{}: {reply:?}", row.name);
                }
                results
                    .latency_ms
                    .add(sent_at.elapsed().as_secs_f64() * 1e3);
                commands += row.depth as f64;
            }

            if is_running {
                let (bytes, replies) = next[*server]
                    .next()
                    .expect("each server should have a pipeline");
                *sent = Some((Instant::now(), *replies));
                client.send(bytes);
            }
        }
        if !is_running {
            break;
        }

        while !row.beside.is_empty() && other_sent < started.elapsed().as_millis() as usize {
            other.send(format!("{}\r\n", expand(row.beside, hot, other_sent)).as_bytes());
            other_sent += 1;
        }
    }
    for _ in 0..other_sent {
        assert_eq!(other.reply().text(), "OK", "{}", row.name);
    }

    results
        .cpu_us
        .add((cpu_seconds(&target.pids) - before) * 1e6 / commands);
    results
        .per_second
        .add(commands / started.elapsed().as_secs_f64());
}

/// Encodes the row's pipelines for each of the target's addresses. Each comes with its number of
/// replies.
fn pipelines(
    row: &Row,
    numbers: Range<usize>,
    hot: &str,
    target: &Target,
) -> BTreeMap<SocketAddr, Vec<(Vec<u8>, usize)>> {
    let mut units: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for first in numbers.step_by(row.width) {
        units
            .entry(target.address_for(&first_key(row.commands, hot, first)))
            .or_default()
            .push(unit(row, hot, first));
    }
    let join = |units: &[Vec<String>]| {
        let commands = units
            .iter()
            .flatten()
            .map(String::as_str)
            .chain(target.waits.then_some("WAIT 1 0"));
        let encoded = Vec::from_iter(commands.map(|text| encode(&Vec::from_iter(text.split(' ')))));
        (encoded.concat(), encoded.len())
    };
    units
        .into_iter()
        .map(|(address, units)| (address, units.chunks_exact(row.depth).map(join).collect()))
        .collect()
}

/// Returns the commands that count as one, from the key number `first` on.
fn unit(row: &Row, hot: &str, first: usize) -> Vec<String> {
    if row.commands.starts_with("MIX") {
        let mut choices = MIX
            .into_iter()
            .flat_map(|(percent, commands)| std::iter::repeat_n(commands, percent));
        let commands = choices
            .nth(splitmix::mix(first as u64) as usize % 100)
            .expect("percentages should add up");
        return unit(&Row { commands, ..*row }, hot, first);
    }
    let repeat =
        |text| Vec::from_iter((first..first + row.width).map(|number| expand(text, hot, number)));
    let commands = row
        .commands
        .split(',')
        .flat_map(|text| match text.split_once(' ') {
            None => vec![text.into()],
            Some(_) if row.commands.starts_with("MULTI") => repeat(text),
            Some((name, arguments)) => vec![format!("{name} {}", repeat(arguments).join(" "))],
        });
    commands.collect()
}

fn first_key(commands: &str, hot: &str, number: usize) -> String {
    expand(
        commands
            .split(' ')
            .nth(1)
            .unwrap_or_default()
            .split(',')
            .next()
            .unwrap_or_default(),
        hot,
        number,
    )
}

fn expand(command: &str, hot: &str, number: usize) -> String {
    let word = |word: &str| match word.strip_prefix('*') {
        Some(bytes) => "v".repeat(bytes.parse().expect("size should be a number")),
        None => word
            .replace("SCRIPT", SCRIPT)
            .replace("HASH", SCRIPT_HASH)
            .replace("HOT", hot)
            .replace('#', &format!("{number:012}")),
    };
    command.split(' ').map(word).collect::<Vec<_>>().join(" ")
}
