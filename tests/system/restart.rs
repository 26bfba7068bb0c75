//! A cluster that stops as a whole starts warm. The simulation has more orders and disk faults.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use shoal_kit::baseline::Server;
use shoal_kit::files::{TempDir, secret};
use shoal_kit::full::{FILLER_BYTES, capacity, fill, filler, keys, total, wait_until_replicated};
use shoal_kit::resp::{Client, Reply, connect, encode};

use crate::cluster::Cluster;
use crate::doctor::finds;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::node::{Node, key_path};
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, binary, faketime_variables, poll, poll_every, run};

const SMALL: &[&str] = &["--max-memory=8MiB", "--max-value-size=256KiB"];
/// It ends as soon as all nodes are stopping and one has left, so it costs this only once.
const STOP_DELAY: &str = "--stop-delay=2s";

/// A cluster whose nodes have data directories, and keep their addresses.
pub(crate) struct Saving {
    pub(crate) cluster: Cluster,
    directory: TempDir,
    addresses: Vec<SocketAddr>,
    pub(crate) flags: Vec<String>,
}

impl Saving {
    pub(crate) fn start(nodes: usize, flags: &[&[&str]]) -> Saving {
        let mut saving = Saving {
            cluster: Cluster::default(),
            directory: TempDir::new(),
            addresses: Vec::from_iter((0..nodes).map(|_| unused_address())),
            flags: flags.concat().into_iter().map(String::from).collect(),
        };
        for number in 1..=nodes {
            let node = saving.launch(&[&binary()], number);
            saving.cluster.adopt(node);
        }
        wait_until_replicated(&saving.cluster);
        saving
    }

    fn launch(&self, command: &[&str], number: usize) -> Node {
        let seeds = Vec::from_iter(self.addresses.iter().map(ToString::to_string)).join(",");
        let directory = self
            .directory
            .path(&format!("n{number}"))
            .display()
            .to_string();
        let mut flags = vec!["--join", &seeds, "--data-dir", &directory];
        flags.extend(self.flags.iter().map(String::as_str));
        let address = self.addresses[number - 1];
        Node::start_with_command(command, &format!("n{number}"), address, &flags)
    }

    pub(crate) fn file(&self, number: usize) -> PathBuf {
        self.directory.path(&format!("n{number}/replicas"))
    }

    pub(crate) fn client(&self, number: usize) -> Client {
        Client::connect(self.cluster[number].address)
    }

    pub(crate) fn stop(&mut self, numbers: &[usize]) {
        for number in numbers {
            self.cluster.request_shutdown(*number);
        }
        for number in numbers {
            let status = self.cluster.wait_for_exit(*number);
            assert!(status.success(), "{}", self.cluster[*number].log().tail(9));
        }
    }

    pub(crate) fn begin(&mut self, numbers: &[usize]) {
        for number in numbers {
            let node = self.launch(&[&binary()], *number);
            self.cluster.replace(*number, node);
        }
    }

    pub(crate) fn resume(&mut self, numbers: &[usize]) {
        self.begin(numbers);
        wait_until_replicated(&self.cluster);
    }

    /// Returns the results of a node's saved slots.
    fn results(&self, number: usize) -> Vec<String> {
        let metrics = self.cluster[number].get("/metrics").text();
        let saved = metrics
            .lines()
            .filter(|line| line.starts_with("shoal_saved_slots{"));
        saved
            .filter(|line| !line.ends_with(" 0"))
            .filter_map(|line| Some(line.split_once("result=\"")?.1.split_once('"')?.0.into()))
            .collect()
    }
}

/// Sets pairs of keys in two slots to the same number until the node stops, and returns the last
/// acknowledged one.
fn write_pairs(node: SocketAddr, writer: usize) -> u64 {
    let mut connection = BufReader::new(connect(node));
    let mut acknowledged = 0;
    loop {
        let number = (acknowledged + 1).to_string();
        let [a, b] = ["a", "b"].map(|side| format!("{side}:{writer}"));
        let mut reply = String::new();
        let command = encode(&["MSET", &a, &number, &b, &number]);
        let sent = connection.get_mut().write_all(&command);
        if sent
            .and_then(|()| connection.read_line(&mut reply))
            .is_err()
            || reply != "+OK\r\n"
        {
            return acknowledged;
        }
        acknowledged += 1;
    }
}

/// Writes a key of each kind, and returns the commands that read them.
fn write_samples(client: &mut Client) -> Vec<&'static str> {
    client.set_up(&[
        "HSET hash field value",
        "SADD set member",
        "ZADD zset 1.5 member",
        "XADD stream 5 field value",
        "PFADD visitors a b",
        "SET deleted value",
        "DEL deleted",
        "SET dated value EXAT 4102444800",
        "SELECT 3",
        "SET hash other-database",
        "SELECT 0",
    ]);
    // It is saved in several pieces.
    client.add_all(
        "RPUSH list",
        (0..6_000).map(|number| format!("{number:0100}")),
    );
    vec![
        "HGETALL hash",
        "SMEMBERS set",
        "ZRANGE zset 0 -1 WITHSCORES",
        "XINFO STREAM stream",
        "PFCOUNT visitors",
        "GET deleted",
        "EXPIRETIME dated",
        "LRANGE list 0 -1",
        "SELECT 3",
        "GET hash",
        "SELECT 0",
    ]
}

#[test]
fn full_cluster_that_stops_under_transactions_starts_warm() {
    let _heavy = crate::run_as_heavy();
    for order in [[3, 1, 2], [2, 3, 1]] {
        let mut saving = Saving::start(3, &[SMALL, &[STOP_DELAY]]);
        fill(&saving.cluster);
        let mut client = saving.client(1);
        let reads = write_samples(&mut client);
        let samples = client.pipeline(&reads);
        let png = [("content-type", "image/png")];
        let image = key_path("image");
        saving.cluster[1].request("PUT", &image, &png, b"\x89PNG");
        let etag = saving.cluster[1]
            .get(&image)
            .header("etag")
            .map(String::from);

        // The oldest keys that remain become the most recently used.
        let mut fillers = client.scan("MATCH filler:* COUNT 1000");
        fillers.sort_by_key(|key| key["filler:".len()..].parse::<usize>().unwrap());
        let hot = client.existing(&fillers[200..400]);
        client.set_up(&["SET brief value PX 2500", "SET long value EX 1000"]);
        let set_at = Instant::now();
        let count = client.query("DBSIZE").integer();

        let addresses = saving.addresses.clone();
        let acknowledged = thread::scope(|scope| {
            let write = |writer: usize| {
                let node = addresses[writer % 3];
                scope.spawn(move || write_pairs(node, writer))
            };
            let writers = Vec::from_iter((0..12).map(write));
            saving.stop(&[1, 2, 3]);
            Vec::from_iter(writers.into_iter().map(|writer| writer.join().unwrap()))
        });
        saving.resume(&order);

        let mut client = saving.client(2);
        let elapsed_s = set_at.elapsed().as_secs() as i64;
        assert!((800..=1000 - elapsed_s).contains(&client.query("TTL long").integer()));
        assert_eq!(client.query("GET brief"), Reply::Nil);
        assert!(client.query("DBSIZE").integer() * 100 >= count * 97);
        assert!(client.pipeline(&reads) == samples);
        let response = saving.cluster[3].get(&image);
        assert_eq!(response.header("content-type"), Some("image/png"));
        assert_eq!(response.header("etag").map(String::from), etag);

        for (writer, acknowledged) in acknowledged.into_iter().enumerate() {
            let pair = client.retrying([format!("MGET a:{writer} b:{writer}")]);
            let [a, b] = [0, 1].map(|side| pair[0].array()[side].text().parse::<u64>().unwrap());
            assert!(
                a == b && (acknowledged..=acknowledged + 1).contains(&a),
                "{a} {b} {acknowledged}"
            );
        }

        client.set_all(&keys("new", 0..capacity(&saving.cluster) / 3), &filler());
        assert_eq!(client.existing(&hot).len(), hot.len());
        assert_eq!(client.existing(&fillers[400..600]), [""; 0]);
        assert_eq!(total(&saving.cluster, "shoal_lost_slots_total"), 0);
        assert!(finds(addresses[0], "n1 has restored", ""));
    }
}

#[test]
fn nodes_that_stop_together_without_a_data_directory_evict_nothing() {
    let mut cluster = Cluster::start_with(3, &[SMALL, &["--stop-delay=5s"]].concat());
    fill(&cluster);
    let entries = [1, 2, 3].map(|number| cluster[number].metric("shoal_store_entries"));

    for number in 1..=3 {
        cluster.request_shutdown(number);
        sleep(Duration::from_millis(500));
    }
    for (number, before) in (1..).zip(entries) {
        cluster.wait_for_exit(number);
        let log = cluster[number].log();
        let after = &log.only("last member is leaving; its entries will be lost")["entries"];
        // The last evictions of the fill may have been on their way.
        assert!(
            before.abs_diff(after.as_u64().unwrap()) < before / 100,
            "{before} {after}"
        );
    }
}

#[test]
fn one_missing_copied_or_old_file_costs_no_key() {
    let _heavy = crate::run_as_heavy();
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[SMALL, &[STOP_DELAY, "--repair-delay=8s"]]);
    let older = saving.directory.path("older");
    let faults: [&dyn Fn(&Saving); 3] = [
        &|saving| fs::rename(saving.file(3), &older).unwrap(),
        &|saving| _ = fs::copy(saving.file(1), saving.file(3)).unwrap(),
        &|saving| _ = fs::copy(&older, saving.file(3)).unwrap(),
    ];

    for (round, fault) in faults.into_iter().enumerate() {
        fill(&saving.cluster);
        saving.client(1).set_all(&sessions, &round.to_string());
        saving.stop(&[1, 2, 3]);
        fault(&saving);
        saving.resume(&[1, 2, 3]);

        let expected = Reply::Text(round.to_string());
        let reads = sessions.iter().map(|key| format!("GET {key}"));
        let values = saving.client(3).retrying(reads);
        assert!(
            values.iter().all(|value| *value == expected),
            "round {round}"
        );
    }
}

#[test]
fn minority_names_whom_it_awaits_and_a_late_file_revives_no_key() {
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[&[STOP_DELAY, "--join-timeout=1s"]]);
    saving.client(1).set_all(&sessions, "old");
    saving.stop(&[1, 2, 3]);
    saving.begin(&[1]);

    let node = &saving.cluster[1];
    let waiting = "waiting for n2, n3";
    assert!(poll(WAIT_TIMEOUT, || node
        .get("/readyz")
        .text()
        .contains(waiting)));
    assert!(finds(node.address, waiting, "shoal force"));
    assert!(node.log().wait_for("waiting for nodes to return"));

    saving.resume(&[2]);
    assert_eq!(saving.client(1).existing(&sessions), sessions);
    assert_eq!(saving.results(1), ["restored"]);

    saving.client(1).query("FLUSHALL");
    saving.resume(&[3]);
    assert_eq!(saving.client(3).existing(&sessions), [""; 0]);
}

#[test]
fn nodes_that_stop_in_turn_keep_the_writes_in_between() {
    let _heavy = crate::run_as_heavy();
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[SMALL]);
    fill(&saving.cluster);
    saving.client(1).set_all(&sessions, "old");

    saving.stop(&[1]);
    let deletes = sessions[..100].iter().map(|key| format!("DEL {key}"));
    saving.client(3).retrying(deletes);
    saving.stop(&[2]);
    saving.client(3).set_all(&sessions[100..], "new");
    saving.stop(&[3]);

    saving.resume(&[1, 2, 3]);
    let mut client = saving.client(1);
    assert_eq!(client.existing(&sessions), sessions[100..]);
    assert_eq!(client.query("GET session:200").text(), "new");
}

#[test]
fn node_that_starts_while_the_others_stop_waits_for_them() {
    let _heavy = crate::run_as_heavy();
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[SMALL]);
    fill(&saving.cluster);
    saving.client(1).set_all(&sessions, "old");
    saving.stop(&[1, 2, 3]);
    saving.flags.push("--stop-delay=4s".into());
    saving.resume(&[1, 2, 3]);

    saving.stop(&[1]);
    saving.client(2).retrying(["DEL session:0".into()]);
    saving.cluster.request_shutdown(2);
    saving.cluster.request_shutdown(3);
    saving.begin(&[1]);
    for number in [2, 3] {
        saving.cluster.wait_for_exit(number);
        assert!(
            saving.file(1).exists(),
            "n1 has joined the stopping cluster"
        );
    }

    saving.resume(&[2, 3]);
    assert_eq!(saving.client(1).existing(&sessions), sessions[1..]);
}

#[test]
fn file_is_used_once() {
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(3, &[SMALL, &[STOP_DELAY]]);
    fill(&saving.cluster);
    saving.client(1).set_all(&sessions, "old");
    saving.stop(&[1, 2, 3]);
    saving.resume(&[1, 2, 3]);
    assert_eq!(saving.client(1).existing(&sessions), sessions);

    saving.client(1).set_all(&sessions, "new");
    for number in 1..=3 {
        saving.cluster.kill(number);
    }
    saving.resume(&[1, 2, 3]);
    assert_eq!(saving.client(1).query("DBSIZE").integer(), 0);
}

#[test]
fn removed_nodes_save_nothing_and_are_not_awaited() {
    let sessions = keys("session", 0..300);
    let mut saving = Saving::start(5, &[&["--join-timeout=1s", "--repair-delay=1h"]]);
    saving.client(1).set_all(&sessions, "v");

    let address = saving.addresses[3].to_string();
    assert_eq!(run(&["leave", "--node", &address]).code, 0);
    saving.cluster.wait_for_exit(4);
    assert!(!saving.file(4).exists());

    saving.stop(&[5]);
    wait_until_replicated(&saving.cluster);
    saving.cluster.kill(3);
    wait_until_replicated(&saving.cluster);
    for node in ["n3", "n5"] {
        let removal = format!("/admin/cluster/leave?node={node}");
        saving.cluster[1]
            .request("POST", &removal, &[], b"")
            .expect(200);
    }
    let cluster = &saving.cluster;
    cluster.wait_until("n3 is removed", WAIT_TIMEOUT, || cluster.is_converged());

    saving.stop(&[1, 2]);
    saving.resume(&[1, 2]);
    assert_eq!(saving.client(1).existing(&sessions), sessions);
}

#[test]
fn bad_file_costs_slots_but_never_the_start_or_a_value() {
    let sessions = keys("session", 0..2000);
    let value = "v".repeat(FILLER_BYTES);
    let mut saving = Saving::start(1, &[]);
    let file = saving.file(1);
    let mut kept_after = |remedy: &str, damage: &dyn Fn(Vec<u8>) -> Vec<u8>| {
        saving.client(1).set_all(&sessions, &value);
        saving.stop(&[1]);
        fs::write(&file, damage(fs::read(&file).unwrap())).unwrap();
        saving.resume(&[1]);

        let reads = sessions.iter().map(|key| format!("GET {key}"));
        let mut values = saving.client(1).retrying(reads);
        values.retain(|found| *found != Reply::Nil);
        assert!(values.iter().all(|found| found.text() == value));
        assert!(finds(
            saving.addresses[0],
            "could not read its saved file",
            remedy
        ));
        values.len()
    };

    let truncated = kept_after("disk", &|file| file[..file.len() * 2 / 3].into());
    let flipped = kept_after("disk", &|mut file| {
        let offset = file.len() * 2 / 3;
        file[offset] ^= 1;
        file
    });
    for kept in [truncated, flipped] {
        assert!((500..1500).contains(&kept), "{kept}");
    }
    assert_eq!(
        kept_after("put back", &|_| b"not a file of shoal".into()),
        0
    );

    let has_crashed_while_loading = |saved| {
        fs::write(file.with_file_name("loading"), "").unwrap();
        saved
    };
    assert_eq!(kept_after("put back", &has_crashed_while_loading), 0);
    // Only the two files of which nothing was used remain.
    let files = fs::read_dir(file.parent().unwrap()).unwrap();
    let is_kept = |name: String| name.starts_with("replicas.kept-");
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    assert_eq!(Vec::from_iter(names.map(is_kept)), [true; 2]);
}

#[test]
fn node_starts_although_its_file_hangs() {
    let mut saving = Saving::start(1, &[]);
    saving.cluster.kill(1);
    let created = Command::new("mkfifo").arg(saving.file(1)).status();
    assert!(created.unwrap().success());

    saving.resume(&[1]);
    assert!(
        saving.cluster[1]
            .log()
            .wait_for("the disk did not respond for 10 s")
    );
}

#[test]
fn save_on_a_full_disk_fails_and_keeps_the_whole_slots() {
    let sessions = keys("session", 0..4000);
    let mut saving = Saving::start(1, &[]);
    saving.cluster.kill(1);
    // The limit is in blocks of 512 bytes.
    let limit = [
        "sh",
        "-c",
        "trap '' XFSZ; ulimit -f 5000; exec \"$@\"",
        "sh",
        &binary(),
    ];
    let node = saving.launch(&limit, 1);
    saving.cluster.replace(1, node);
    wait_until_replicated(&saving.cluster);
    saving.client(1).set_all(&sessions, &filler());

    assert_eq!(saving.cluster.terminate(1).code(), Some(1));
    assert!(saving.cluster[1].log().wait_for("cannot save the replicas"));
    saving.resume(&[1]);
    assert_eq!(saving.results(1), ["restored", "unread"]);
    assert!((1000..3000).contains(&saving.client(1).existing(&sessions).len()));
}

#[test]
fn cluster_that_is_full_of_small_keys_without_a_ttl_gets_them_all_back() {
    let _heavy = crate::run_as_heavy();
    let memory = [
        "--max-memory=2MiB",
        "--max-value-size=64KiB",
        "--eviction-policy=volatile-lru",
    ];
    let mut saving = Saving::start(3, &[&memory, &[STOP_DELAY]]);
    let mut client = saving.client(1);
    for first in (0..40_000).step_by(100) {
        client.pipeline(&Vec::from_iter(
            (first..first + 100).map(|key| format!("SET {key} v")),
        ));
    }
    let count = client.query("DBSIZE").integer();
    assert!(count < 40_000);

    // The handoff fills the others up to their last limit.
    saving.stop(&[1]);
    saving.stop(&[2, 3]);
    saving.resume(&[1, 2, 3]);
    assert_eq!(saving.client(1).query("DBSIZE").integer(), count);
    assert_eq!([2, 3].map(|node| saving.results(node)), [["restored"]; 2]);
}

#[test]
fn node_with_less_memory_evicts_or_skips_slots() {
    let [cold, hot] = ["cold", "hot"].map(|prefix| keys(prefix, 0..3000));
    let value = "v".repeat(FILLER_BYTES);
    let mut saving = Saving::start(1, &[]);
    saving.client(1).set_all(&cold, &value);
    // The store tells entries apart by age only if they differ by some hundred milliseconds.
    sleep(Duration::from_secs(1));
    saving.client(1).set_all(&hot, &value);
    saving.stop(&[1]);
    let saved = fs::read(saving.file(1)).unwrap();

    saving.flags = vec!["--max-memory=5MiB".into(), "--max-value-size=64KiB".into()];
    saving.resume(&[1]);
    assert_eq!(saving.client(1).existing(&hot).len(), hot.len());
    assert_eq!(saving.client(1).existing(&cold[..1000]), [""; 0]);

    saving.cluster.kill(1);
    fs::write(saving.file(1), saved).unwrap();
    saving.flags.push("--eviction-policy=volatile-lru".into());
    saving.resume(&[1]);
    assert_eq!(saving.results(1), ["no_memory", "restored"]);
    assert!((2000..5000).contains(&saving.client(1).query("DBSIZE").integer()));
}

#[test]
fn clock_that_has_gone_back_ends_all_ttls() {
    if skip_if_missing(&[Tool("faketime")]) {
        return;
    }
    let mut saving = Saving::start(1, &[]);
    saving
        .client(1)
        .set_up(&["SET lasting v", "SET expiring v EX 1000"]);
    saving.stop(&[1]);

    let mut command = vec!["env".into(), "FAKETIME=-1h".into()];
    command.extend(faketime_variables());
    command.push(binary());
    let node = saving.launch(&Vec::from_iter(command.iter().map(String::as_str)), 1);
    saving.cluster.replace(1, node);
    wait_until_replicated(&saving.cluster);
    assert_eq!(saving.client(1).scan("COUNT 1000"), ["lasting"]);
}

#[test]
fn file_is_private_and_useless_without_its_secret() {
    let directory = TempDir::new();
    let path = directory.write("secret", &secret());
    let mut saving = Saving::start(1, &[&["--cluster-secret-file", &path]]);
    let mut client = saving.client(1);
    client.set_up(&["SET confidential-key confidential-value"]);
    let sha = client.query("SCRIPT LOAD return(1)");
    saving.stop(&[1]);

    let file = fs::read(saving.file(1)).unwrap();
    assert!(!file.windows(12).any(|bytes| bytes == b"confidential"));
    let mode = fs::metadata(saving.file(1)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    saving.resume(&[1]);
    let mut client = saving.client(1);
    assert_eq!(client.query("DBSIZE").integer(), 1);
    let script = client.query(&format!("EVALSHA {} 0", sha.text()));
    assert_matches!(script, Reply::Error(error) if error.starts_with("NOSCRIPT"));

    saving.stop(&[1]);
    directory.write("secret", &secret());
    saving.resume(&[1]);
    assert_eq!(saving.client(1).query("DBSIZE").integer(), 0);
    assert!(saving.cluster[1].log().wait_for("another cluster secret"));
}

#[test]
fn unusable_directory_stops_the_start() {
    let saving = Saving::start(1, &[]);
    let in_use = saving.directory.path("n1");
    let file = saving.directory.write("file", "");
    // Not even root can write in /proc/sys.
    for (directory, reason) in [
        (in_use.to_str().unwrap(), "another node is using it"),
        ("/proc/sys", "this user can write"),
        (&file, "must be a directory"),
    ] {
        let listen = unused_address().to_string();
        let output = run(&["node", "--listen", &listen, "--data-dir", directory]);
        assert_eq!(output.code, 2);
        let names_both = output.stderr.contains("--data-dir") && output.stderr.contains(reason);
        assert!(names_both, "{}", output.stderr);
    }
}

#[test]
#[ignore = "bounds real time; run make test SUITE=timing"]
fn million_keys_are_saved_and_loaded_within_twice_the_time_of_redis() {
    if skip_if_missing(&[Tool("redis-server")]) {
        return;
    }
    const KEYS: usize = 1_000_000;
    let fill = |client: &mut Client| {
        // Random, so that Redis does not compress them.
        let mut random = StdRng::seed_from_u64(0);
        let mut value = || Alphanumeric.sample_string(&mut random, 100);
        for first in (0..KEYS).step_by(10_000) {
            let set = |number| format!("SET key:{number} {}", value());
            client.set_up(&Vec::from_iter((first..first + 10_000).map(set)));
        }
    };
    let time = |work: &mut dyn FnMut()| {
        let started = Instant::now();
        work();
        started.elapsed()
    };
    let mut times = BTreeMap::new();

    let redis = Server::start_with("redis-server", &["--enable-debug-command", "yes"]);
    let mut client = redis.client();
    fill(&mut client);
    times.insert("Redis saves", time(&mut || client.set_up(&["SAVE"])));
    // Unlike FLUSHALL, this leaves the file alone.
    client.set_up(&["FLUSHDB SYNC"]);
    let load = ["DEBUG RELOAD NOSAVE"];
    times.insert("Redis loads", time(&mut || client.set_up(&load)));
    assert_eq!(client.query("DBSIZE").integer(), KEYS as i64);

    let mut saving = Saving::start(1, &[&["--max-memory=1GiB"]]);
    for [stops, starts] in [
        ["empty stops", "empty starts"],
        ["full stops", "full starts"],
    ] {
        times.insert(stops, time(&mut || saving.stop(&[1])));
        let mut start = || {
            saving.begin(&[1]);
            let is_ready = || saving.cluster[1].is_ready();
            assert!(poll_every(
                Duration::from_millis(20),
                WAIT_TIMEOUT,
                is_ready
            ));
        };
        times.insert(starts, time(&mut start));
        if stops == "empty stops" {
            fill(&mut saving.client(1));
        }
    }

    println!("{times:.2?}");
    assert_eq!(saving.client(1).query("DBSIZE").integer(), KEYS as i64);
    assert!(times["full stops"] <= 2 * times["Redis saves"] + times["empty stops"]);
    assert!(times["full starts"] <= 2 * times["Redis loads"] + times["empty starts"]);
}
