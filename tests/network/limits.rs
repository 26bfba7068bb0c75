//! The largest requests and collections, in full containers with default settings: what a cluster
//! has accepted, it can read and delete, and no command gets a node killed.

use std::assert_matches;
use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::ops::RangeFrom;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use shoal_kit::cluster::Cluster;
use shoal_kit::files::TempDir;
use shoal_kit::full::{self, SetOnDrop, keys, size};
use shoal_kit::process::{run, status_bytes};
use shoal_kit::resp::{Client, Reply, connect, encode};

use crate::memory::Cgroup;

const MIB: usize = 1 << 20;
/// The Helm chart's default.
const CHART_MIB: usize = 512;

const KINDS: [Kind; 5] = [
    Kind::new("list", "RPUSH", "a"),
    Kind::new("set", "SADD", "#"),
    Kind::new("hash", "HSET", "# 1"),
    Kind::new("zset", "ZADD", "0 #"),
    Kind::new("stream", "XADD", ""),
];
/// The arguments that the sweep tries with each command. `K` is the collection, `D` another key, and
/// `N` about as many members as a command may hold.
const ARGUMENTS: &str = "K|K K|K D|D K|1 K|2 K K|2 K D|2 K D WITHSCORES|D 2 K D|D K 0 N|K N|K -50000|\
    K N WITHVALUES|K N WITHSCORES|K 0 N|K 0 -1|K 0 -1 WITHSCORES|K -inf +inf|K +inf -inf|K - +|K + -|\
    K 0 COUNT 100000000|K a|K 0 a|K N a|K a COUNT N|K AFTER z a|K D a|K D LEFT LEFT|\
    2 K D LEFT COUNT N|2 K D MIN COUNT N|USAGE K|STREAMS K 0|STREAMS K D 0 0|K MAXLEN 1";

/// A type of collection.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    add: &'static str,
    /// The arguments of `add` for the smallest member that has the number `#`.
    member: &'static str,
}

/// Three nodes, each in a cgroup.
struct Containers {
    cluster: Cluster,
    _cgroups: Vec<Cgroup>,
}

/// A command that refuses a collection at once takes the most memory for a smaller one, so it gets
/// those too.
#[test]
fn no_command_on_the_largest_collection_gets_a_node_killed() {
    for &mib in size(&[128][..], &[128, 256, CHART_MIB]) {
        let containers = Containers::start_full(mib);
        let cluster = &containers.cluster;
        let mut client = Client::connect(cluster[1].address);
        let mut destructive = Vec::new();

        while_writing(cluster, || {
            for kind in KINDS {
                let mut commands = sweep(&mut client, kind);
                // To delete or overwrite a key is the same for each type, and slow to undo.
                commands.retain(|command| !destructive.contains(command));
                destructive.extend(commands.iter().filter(|(_, destroys)| *destroys).cloned());

                // The largest, one that can move to another slot, and one whose members can be held.
                for bytes_max in [mib * MIB, mib * MIB / 20, mib * MIB / 100] {
                    let mut numbers = 0..;
                    commands.retain(|(command, _)| {
                        grow(&mut client, kind, &mut numbers, bytes_max);
                        let command = fill_in(command, "large", mib * MIB / 10 / 128);
                        let (peak_mib, reply) = send_to_all(cluster, &command);
                        println!(
                            "{mib} {:<4} +{peak_mib:<3} MiB  {command:<56} {reply:.70}",
                            kind.name
                        );
                        client.retrying(["DEL {t}other other".into()]);
                        reply.starts_with("-TOOLARGE")
                    });
                    client.retrying(["DEL {t}large".into()]);
                }
            }
        });
    }
}

/// Each request is within all limits. Together, they allocate faster than a tick checks the memory.
#[test]
fn requests_on_all_connections_at_once_get_no_node_killed() {
    const SCRIPT: &str =
        "local name=string.rep('x',1000) for i=1,4000 do redis.call('get',i..name) end";
    let listing = b"GET /api/v1/keys HTTP/1.1\r\nhost: localhost\r\n\r\n".to_vec();
    let containers = Containers::start(128);
    let cluster = &containers.cluster;

    for request in [
        &listing,
        &listing,
        &listing,
        &encode(&["EVAL", SCRIPT, "0"]),
    ] {
        full::fill_with(cluster, 8000);
        let mut streams = Vec::from_iter((0..1000).map(|_| connect(cluster[1].address)));
        for stream in &mut streams {
            stream.write_all(request).expect("node should be running");
        }
        for stream in &mut streams {
            stream.read_exact(&mut [0]).expect("node should reply");
        }
    }
}

#[test]
fn bulk_jobs_finish_in_the_default_container_and_fail_no_other_write() {
    let containers = Containers::start_full(CHART_MIB);
    let cluster = &containers.cluster;
    let mut client = Client::connect(cluster[1].address);

    let errors = while_writing(cluster, || {
        for pages in [20_000, 40_000] {
            drop_tag(&mut client, pages);
        }
        delete_in_transaction(&mut client);
        unlink_members(&mut client, 100_000);

        let scores = (0..400_000).map(|number| format!("{number} player:{number:07}"));
        client.add_all("ZADD next", scores);
        assert_eq!(
            timed("RENAME", || client.query("RENAME next board")).text(),
            "OK"
        );
        assert_eq!(client.query("ZCARD board").integer(), 400_000);
    });
    assert_eq!(errors, []);

    let mut idle =
        Vec::from_iter((0..4000).map(|host| connect_from(host % 20, cluster[1].address)));
    for stream in &mut idle {
        let mut reply = [0; 7];
        let answered = stream
            .write_all(b"PING\r\n")
            .and(stream.read_exact(&mut reply));
        assert!(answered.is_ok() && reply == *b"+PONG\r\n", "{answered:?}");
    }
}

#[test]
fn longest_keys_fill_a_small_container_and_are_locked_listed_and_deleted() {
    let containers = Containers::start(128);
    let mut client = Client::connect(containers.cluster[1].address);
    let key = |number: usize| format!("{number:016384}");
    let all = Vec::from_iter((0..10_000).map(key));
    client.set_all(&all, "v EX 3600");
    assert!(full::total(&containers.cluster, "shoal_evictions_total") > 0);

    let newest = &all[all.len() - 300..];
    let set = client.query(&format!("MSET {} w", newest.join(" w ")));
    assert_eq!(set, Reply::Text("OK".into()));
    assert_eq!(client.query(&format!("GET {}", newest[0])).text(), "w");
    assert_eq!(
        client.query(&format!("DEL {}", newest.join(" "))).integer(),
        300
    );

    let count = client.query("DBSIZE").integer();
    assert!(count > 3000 && client.scan("COUNT 1000").len() as i64 <= count);
    assert_eq!(client.query("FLUSHALL").text(), "OK");
    containers
        .cluster
        .wait_until("the keys are freed", Duration::from_secs(20), || {
            full::total(&containers.cluster, "shoal_store_entries") == 0
        });
}

/// A node copies keys more often than values, and evicting them frees no memory at first. The
/// smaller commands just fit in the limit.
#[test]
fn no_command_with_many_long_keys_gets_a_node_killed() {
    let containers = Containers::start(128);
    let cluster = &containers.cluster;
    let mut client = Client::connect(cluster[1].address);
    let keys = Vec::from_iter((0..10_000).map(|number| format!("{number:016384}")));
    client.set_all(&keys, "v");

    for (count, fits) in [(420, true), (800, false)] {
        for name in ["MSET", "MGET", "EXISTS", "WATCH", "SUNION", "DEL"] {
            client.set_all(&keys[..2000], "v");
            let width = if name == "MSET" { 2 } else { 1 };
            let arguments = keys[2000 - count..2000].iter();
            let arguments = arguments.flat_map(|key| [key, "w"].into_iter().take(width));
            let command = Vec::from_iter([name].into_iter().chain(arguments)).join(" ");

            let reply = Client::connect(cluster[1].address).query(&command);
            let is_refused = matches!(&reply, Reply::Error(text) if text.starts_with("TOOLARGE"));
            assert_eq!(is_refused, !fits, "{name} of {count} keys");
        }
    }
    assert_eq!(cluster.running().count(), 3);
}

#[test]
fn scripts_delete_by_pattern_and_by_tag_without_a_container() {
    const BY_KEYS: &str = "local keys = redis.call('KEYS', 'page:*')
        for i = 1, #keys, 5000 do redis.call('DEL', unpack(keys, i, math.min(i + 4999, #keys))) end
        return #keys";
    const ONE_BY_ONE: &str = "local count = 0
        for _, key in ipairs(redis.call('KEYS', 'page:*')) do count = count + redis.call('DEL', key) end
        return count";
    const BY_SCAN: &str = "local cursor, count = '0', 0
        repeat
          local page = redis.call('SCAN', cursor, 'MATCH', 'page:*', 'COUNT', 1000)
          cursor = page[1]
          for _, key in ipairs(page[2]) do count = count + redis.call('UNLINK', key) end
        until cursor == '0'
        return count";

    let cluster = Cluster::start(3);
    full::fill(&cluster);
    let mut client = Client::connect(cluster[1].address);
    let errors = while_writing(&cluster, || {
        for (name, script) in [
            ("KEYS", BY_KEYS),
            ("one by one", ONE_BY_ONE),
            ("SCAN", BY_SCAN),
        ] {
            client.set_all(&names(100_000), "v");
            assert_eq!(timed(name, || client.eval(script)), Reply::Integer(100_000));
            assert_eq!(client.query("KEYS page:*").array(), []);
        }
    });
    assert_eq!(errors, []);
    drop(cluster);

    let cluster = Cluster::start_with(3, &["--max-memory=2GiB"]);
    let errors = while_writing(&cluster, || {
        unlink_members(&mut Client::connect(cluster[1].address), 200_000);
    });
    assert_eq!(errors, []);
}

#[test]
fn saved_collections_that_are_too_large_to_rename_are_loaded() {
    let cluster = Cluster::start_with(3, &["--max-memory=1GiB"]);
    let mut client = Client::connect(cluster[1].address);
    client.add_all(
        "RPUSH list",
        (0..40_000).map(|number| format!("{number:01000}")),
    );
    let scores = (0..500_000).map(|number| format!("{number} member:{number:020}"));
    client.add_all("ZADD board", scores);

    let directory = TempDir::new();
    let (file, url) = (
        directory.path("saved"),
        format!("redis://{}", cluster[1].address),
    );
    let file = file.to_str().expect("path should be UTF-8");
    let copy = |from: &str, to: &str| assert_eq!(run(&["copy", from, to]).code, 0);
    copy(&url, file);
    client.query("FLUSHALL");
    copy(file, &url);

    let replies = client.pipeline(&["LLEN list", "ZCARD board", "TTL list", "DBSIZE"]);
    assert_eq!(replies, [40_000, 500_000, -1, 2].map(Reply::Integer));
}

impl Kind {
    const fn new(name: &'static str, add: &'static str, member: &'static str) -> Kind {
        Kind { name, add, member }
    }

    fn command(self, key: &str, numbers: impl Iterator<Item = usize>) -> String {
        // A command adds only one entry. The script has tabs, because spaces separate arguments.
        if self.name == "stream" {
            let count = numbers.count();
            return format!(
                "EVAL for\ti=1,{count}\tdo\tredis.call('XADD',KEYS[1],'*','','')end 1 {{t}}{key}"
            );
        }
        let members = numbers.map(|number| self.member.replace('#', &format!("{number:x}")));
        format!(
            "{} {{t}}{key} {}",
            self.add,
            Vec::from_iter(members).join(" ")
        )
    }
}

impl Containers {
    fn start(mib: usize) -> Containers {
        let cgroup = |number| Cgroup::new(&format!("limits-{number}"), Some(mib * MIB));
        let cgroups = Vec::from_iter((1..=3).map(cgroup));
        let mut cluster = Cluster::default();
        for (number, cgroup) in (1..).zip(&cgroups) {
            let seed = cluster
                .addresses()
                .first()
                .map(|seed| format!("--join={seed}"));
            let flags = Vec::from_iter(seed.as_deref());
            cluster.adopt(cgroup.start(&format!("n{number}"), &flags));
        }
        full::wait_until_replicated(&cluster);
        Containers {
            cluster,
            _cgroups: cgroups,
        }
    }

    fn start_full(mib: usize) -> Containers {
        let containers = Containers::start(mib);
        full::fill(&containers.cluster);
        containers
    }
}

/// Writes new keys through each node during `work`, which keeps the stores full. Returns the errors.
fn while_writing(cluster: &Cluster, work: impl FnOnce()) -> Vec<Reply> {
    let is_done = AtomicBool::new(false);
    let write = |address: SocketAddr| {
        let (mut client, mut errors) = (Client::connect(address), Vec::new());
        let value = "v".repeat(20_000);
        for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let reply = client.query(&format!("SET {address}:{number} {value}"));
            errors.extend(matches!(reply, Reply::Error(_)).then_some(reply));
            sleep(Duration::from_millis(10));
        }
        errors
    };

    thread::scope(|scope| {
        let stop = SetOnDrop(&is_done);
        let spawn = |address| scope.spawn(move || write(address));
        let writers = Vec::from_iter(cluster.addresses().into_iter().map(spawn));
        work();
        drop(stop);
        let errors = writers.into_iter().map(thread::ScopedJoinHandle::join);
        errors
            .flat_map(|errors| errors.expect("node should stay alive"))
            .collect()
    })
}

/// Restores the large collection, and adds members until it takes `bytes_max`, or most of its nodes.
fn grow(client: &mut Client, kind: Kind, numbers: &mut RangeFrom<usize>, bytes_max: usize) {
    let found = client.retrying(["TYPE {t}large".into(), "PERSIST {t}large".into()]);
    if found[0].text() != kind.name {
        client.retrying(["DEL {t}large".into()]);
        *numbers = 0..;
    }

    let items = kind.command("large", 0..50_000);
    while integer_or_zero(&client.query("MEMORY USAGE {t}large")) < bytes_max as i64 {
        let reply = match kind.name {
            "list" => client.query(&items),
            _ => client.query(&kind.command("large", numbers.take(2000))),
        };
        if reply.is_out_of_memory() {
            let bytes = client.query("MEMORY USAGE {t}large").integer();
            let limit: i64 = client
                .info("maxmemory")
                .parse()
                .expect("limit should be a number");
            assert!(bytes > limit / 2, "OOM at {bytes} of {limit} bytes");
            return;
        }
    }
}

/// Returns the commands to send, each with whether it destroys the collection. It takes their names
/// from the node, and finds the arguments that do the most on a small collection: once within its
/// slot, and once across slots.
fn sweep(client: &mut Client, kind: Kind) -> Vec<(String, bool)> {
    let names = client.query("COMMAND LIST");
    let names = names.array().iter().map(Reply::text);
    let mut commands = Vec::new();

    for name in names.filter(|name| !name.contains("subscribe") && *name != "watch") {
        let candidates = ARGUMENTS
            .split('|')
            .map(|arguments| format!("{name} {arguments}"));
        let mut accepted = Vec::from_iter(candidates.filter_map(|command| {
            let (effect, destroys) = try_out(client, kind, &command)?;
            Some((effect, command, destroys))
        }));
        accepted.sort();

        let across = accepted
            .iter()
            .rfind(|(_, command, _)| command.contains(" D"));
        let across =
            across.map(|(_, command, destroys)| (command.replace(" D", " other"), *destroys));
        commands.extend(
            accepted
                .pop()
                .map(|(_, command, destroys)| (command, destroys)),
        );
        commands.extend(across);
    }
    assert!(commands.len() > 30, "{commands:?}");
    commands
}

/// Runs a command on a small collection. Returns a measure of its effect, and whether it destroys
/// the collection. Returns `None` if it fails, or has other keys than `K` and `D`.
fn try_out(client: &mut Client, kind: Kind, command: &str) -> Option<(i64, bool)> {
    let command = fill_in(command, "small", 100);
    let Reply::Array(keys) = client.query(&format!("COMMAND GETKEYS {command}")) else {
        return None;
    };
    let keys = Vec::from_iter(keys.iter().map(Reply::text));
    if !keys.contains(&"{t}small") || !keys.iter().all(|key| key.starts_with("{t}")) {
        return None;
    }

    let replies = client.pipeline(&[
        "DEL {t}small {t}other",
        &kind.command("small", 0..200),
        &command,
        "MEMORY USAGE {t}other",
        "MEMORY USAGE {t}small",
        "TYPE {t}small",
    ]);
    let [stored_bytes, left_bytes] = [&replies[3], &replies[4]].map(integer_or_zero);
    let effect = format!("{:?}", replies[2]).len() as i64 + stored_bytes - left_bytes;
    let destroys = replies[5].text() != kind.name;
    (!matches!(replies[2], Reply::Error(_))).then_some((effect, destroys))
}

fn integer_or_zero(reply: &Reply) -> i64 {
    match reply {
        Reply::Integer(number) => *number,
        _ => 0,
    }
}

fn fill_in(command: &str, key: &str, count: usize) -> String {
    let word = |word: &str| match word {
        "K" => format!("{{t}}{key}"),
        "D" => "{t}other".into(),
        "N" => count.to_string(),
        other => other.into(),
    };
    Vec::from_iter(command.split(' ').map(word)).join(" ")
}

/// Sends a command to all nodes at once. Returns by how many MiB the resident memory of any has
/// risen, and the first line of a reply.
fn send_to_all(cluster: &Cluster, command: &str) -> (u64, String) {
    let reset_peak = |pid| {
        fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("node should be running");
        (pid, status_bytes(pid, "VmRSS:"))
    };
    let before = Vec::from_iter(cluster.running().map(|node| reset_peak(node.pid())));

    // Parsing millions of members would take the test longer than the nodes.
    let send = |address| {
        const END: &[u8] = b"$10\r\nend-of-all\r\n";
        let (mut stream, mut read) = (connect(address), Vec::new());
        let request = format!("{command}\r\nECHO end-of-all\r\n");
        stream
            .write_all(request.as_bytes())
            .expect("node should read");
        let mut buffer = vec![0; MIB];
        while !read.ends_with(END) {
            let bytes = stream.read(&mut buffer).unwrap_or_default();
            assert!(bytes > 0, "{address} has died or hangs in {command}");
            read.extend_from_slice(&buffer[..bytes]);
        }
        let line = read.split(|byte| *byte == b'\r').next().unwrap_or_default();
        String::from_utf8_lossy(line).into_owned()
    };
    let reply = thread::scope(|scope| {
        let spawn = |address| scope.spawn(move || send(address));
        let senders = Vec::from_iter(cluster.addresses().into_iter().map(spawn));
        let replies = senders.into_iter().map(thread::ScopedJoinHandle::join);
        replies.map(|reply| reply.expect("node should reply")).min()
    });

    let risen =
        |(pid, before): (u32, u64)| status_bytes(pid, "VmHWM:").saturating_sub(before) >> 20;
    let peak_mib = before.into_iter().map(risen).max();
    (peak_mib.unwrap_or_default(), reply.unwrap_or_default())
}

/// Each page is in the tag `site` and in a tag of its own, as in the cache of Neos Flow.
fn drop_tag(client: &mut Client, pages: usize) {
    const SCRIPT: &str = "for _, id in pairs(redis.call('SMEMBERS', 'in:site')) do
          redis.call('UNLINK', 'page:' .. id)
          for _, tag in pairs(redis.call('SMEMBERS', 'of:' .. id)) do redis.call('SREM', 'in:' .. tag, id) end
          redis.call('UNLINK', 'of:' .. id)
        end";
    let add = |id| {
        [
            format!("SET page:{id} content"),
            format!("SADD of:{id} site own{id}"),
            format!("SADD in:own{id} {id}"),
        ]
    };
    client.set_up(&Vec::from_iter((0..pages).flat_map(add)));
    client.add_all("SADD in:site", (0..pages).map(|id| id.to_string()));

    let reply = timed(&format!("{pages} pages"), || client.eval(SCRIPT));
    assert_eq!(reply, Reply::Nil);
    for pattern in ["page:*", "of:*", "in:*"] {
        assert_eq!(client.query(&format!("KEYS {pattern}")).array().len(), 0);
    }
}

/// Sends what `delete_pattern()` of django-redis does.
fn delete_in_transaction(client: &mut Client) {
    let keys = keys(":1:views.decorators.cache.cache_page", 0..100_000);
    client.set_all(&keys, "v");
    let deletes = keys.iter().flat_map(|key| encode(&["DEL", key]));
    let commands = [encode(&["MULTI"]), deletes.collect(), encode(&["EXEC"])].concat();

    let replies = timed("MULTI of deletes", || {
        client.send(&commands);
        for _ in 0..=keys.len() {
            assert_matches!(client.reply().text(), "OK" | "QUEUED");
        }
        client.reply()
    });
    assert!(replies.array() == vec![Reply::Integer(1); keys.len()]);
    assert_eq!(client.query("KEYS :1:*").array().len(), 0);
}

fn unlink_members(client: &mut Client, count: usize) {
    const SCRIPT: &str = "local names = redis.call('SMEMBERS', 'tag')
        for _, name in ipairs(names) do redis.call('UNLINK', name) end
        redis.call('UNLINK', 'tag')
        return #names";
    client.set_all(&names(count), "v");
    client.add_all("SADD tag", names(count));

    let reply = timed(&format!("{count} members"), || client.eval(SCRIPT));
    assert_eq!(reply, Reply::Integer(count as i64));
    assert_eq!(client.query("KEYS page:*").array().len(), 0);
}

/// Returns names of 50 bytes.
fn names(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|number| format!("page:{number:045}")))
}

fn timed<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = work();
    println!("{name}: {:.1?}", started.elapsed());
    result
}

/// Connects from the loopback address of one of several hosts.
fn connect_from(host: usize, to: SocketAddr) -> std::net::TcpStream {
    use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
    let from = SocketAddr::from(([127, 0, 1, 1 + host as u8], 0));
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).expect("socket should open");
    let connected = bind(&socket, &from).and_then(|()| connect(&socket, &to));
    connected.expect("node should accept connections");
    socket.into()
}
