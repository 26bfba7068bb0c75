//! `shoal doctor` detects each fault and suggests a fix.

use std::net::SocketAddr;

use shoal_kit::files::ApiKeys;
use shoal_kit::resp::{Client, redis_port};

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::namespace;
use crate::needs::Need::{OpenFiles, Tool};
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, binary, poll, run};
use crate::tls::{self, TestCa};

/// Returns whether `shoal doctor` reports `problem` for the node and recommends `remedy`.
pub(crate) fn finds(node: SocketAddr, problem: &str, remedy: &str) -> bool {
    let result = run(&["doctor", "--node", &node.to_string()]);
    let is_found = result.stdout.contains(problem) && result.stdout.contains(remedy);
    if !is_found {
        eprintln!("{}{}", result.stdout, result.stderr);
    }
    is_found && result.code == i32::from(result.stdout.starts_with("critical: "))
}

#[test]
fn doctor_finds_nothing_in_a_healthy_cluster() {
    // Skip the test if the open file limit is low, because `shoal doctor` would report that limit
    // as a problem.
    if skip_if_missing(&[OpenFiles(8704)]) {
        return;
    }
    let cluster = Cluster::start(3);
    let result = run(&["doctor", "--node", &cluster[2].address.to_string()]);
    assert_eq!(result.code, 0, "{}", result.stderr);
    assert!(
        result
            .stdout
            .starts_with("no problems found on n2, n1, n3\n")
            && result.stdout.contains("note: all nodes are in one zone"),
        "{}",
        result.stdout
    );
}

#[test]
fn doctor_reports_mismatched_settings_and_low_limits() {
    if skip_if_missing(&[Tool("prlimit")]) {
        return;
    }

    let mut cluster = Cluster::start(1);
    cluster.add(&["--max-value-size", "1KiB"]);
    let seed = cluster[1].address.to_string();
    let low_fd_limit = ["prlimit", "--nofile=600:600", &binary()];
    cluster.adopt(Node::start_with_command(
        &low_fd_limit,
        "n3",
        unused_address(),
        &["--join", &seed],
    ));

    let found = |problem: &str, remedy: &str| {
        poll(WAIT_TIMEOUT, || finds(cluster[1].address, problem, remedy))
    };
    assert!(found(
        "maximum value size mismatch: 1024 bytes on n2; 8388608 bytes on n1, n3",
        "the same --max-value-size"
    ));
    assert!(found(
        "n3 has an open file limit of 600 but needs 8704",
        "raise the limit"
    ));
}

#[test]
fn doctor_explains_why_a_node_cannot_join() {
    let dir = TempDir::new();
    let (ours, theirs) = (dir.write("ours", &secret()), dir.write("theirs", &secret()));
    let member = Node::start("n1", &["--cluster-secret-file", &ours]);
    let seed = member.address.to_string();

    let wrong_secret = Node::start("n2", &["--join", &seed, "--cluster-secret-file", &theirs]);
    assert!(poll(WAIT_TIMEOUT, || finds(
        wrong_secret.address,
        "has not joined: ",
        "the same cluster secret file"
    )));

    let closed = unused_address().to_string();
    let flags = [
        "--join",
        &seed,
        "--cluster-secret-file",
        &ours,
        "--advertise",
        &closed,
    ];
    let wrong_address = Node::start_at("n3", unused_address(), &flags);
    assert!(poll(WAIT_TIMEOUT, || finds(
        wrong_address.address,
        "has not joined: ",
        "--advertise"
    )));
}

#[test]
fn doctor_reports_a_lone_node_with_seeds() {
    let node = Node::start(
        "n1",
        &[
            "--join",
            &unused_address().to_string(),
            "--join-timeout",
            "1s",
        ],
    );
    assert!(node.log().wait_for("waiting for the seeds"));
    assert!(finds(node.address, "waiting for the seeds", "shoal force"));
    assert_eq!(run(&["force", "--node", &node.address.to_string()]).code, 0);
    assert!(
        poll(WAIT_TIMEOUT, || node.is_healthy()),
        "{}",
        node.log().tail(8)
    );
    assert!(finds(
        node.address,
        "n1 has no peers although --join is set: connection refused",
        "check --join"
    ));
}

#[test]
fn doctor_reports_blocked_udp() {
    if !namespace::is_inside() {
        return;
    }
    let cluster = Cluster::start(3);
    namespace::block_udp_to(cluster[3].address);
    let found = || finds(cluster[3].address, "UDP", "allow UDP on the --listen port");
    assert!(poll(WAIT_TIMEOUT, found));
}

#[test]
fn doctor_does_not_blame_a_firewall_for_a_rejected_certificate() {
    let (dir, n3_dir, ours) = (TempDir::new(), TempDir::new(), TestCa::new("ours"));
    let (client, secret) = (ours.client(None), secret());
    let flags = |dir: &TempDir| {
        let mut flags = ours.write_node_files(dir);
        flags.extend(["--cluster-secret-file".into(), dir.write("secret", &secret)]);
        flags
    };

    let mut nodes = tls::start(2, &flags(&dir), &client);
    let join = format!("--join={}", nodes[0].address);
    nodes.push(Node::start(
        "n3",
        &[&tls::strs(&flags(&n3_dir))[..], &[&join]].concat(),
    ));
    assert!(poll(WAIT_TIMEOUT, || tls::members(&nodes[1], &client) == Some(3)));

    let (cert, key) = TestCa::new("theirs").issue(&["127.0.0.1", "localhost"]);
    n3_dir.write("cert", &cert);
    n3_dir.write("key", &key);
    tls::reload(&mut nodes[2..]);
    // Existing connections keep using n3's old certificate, so restart n2 to force a new handshake
    // with n3.
    nodes[1].restart();

    let (node, ca) = (nodes[1].address.to_string(), dir.path("ca"));
    let doctor = [
        "doctor",
        "--node",
        &node,
        "--tls-ca",
        ca.to_str().expect("path should be UTF-8"),
    ];

    let mut found = String::new();
    let is_found = poll(WAIT_TIMEOUT, || {
        let result = run(&doctor);
        found = result.stdout + &result.stderr;
        found.contains("certificate: UnknownIssuer")
    });
    assert!(is_found && !found.contains("firewall"), "{found}");
}

#[test]
fn doctor_and_the_log_name_refused_commands_and_a_full_memory() {
    let flags = [
        "--eviction-policy=volatile-lru",
        "--max-memory=8MiB",
        "--max-value-size=64KiB",
    ];
    let cluster = Cluster::start_with(2, &flags);

    let mut client = Client::connect(cluster[2].address);
    client.pipeline(&[
        "PING",
        "GEOPOS seen 1",
        "GEOPOS seen 1",
        "CLIENT NO-TOUCH on",
        "EVAL redis.pcall('xack','s') 0",
    ]);
    client.pipeline(&[
        "SET a 1",
        "HGET a f",
        "EVALSHA 0 0",
        "EVAL return{err='OOM'} 0",
        "CLIENT MAINT_NOTIFICATIONS on",
        "CLUSTER SLOTS",
    ]);

    let value = "v".repeat(50_000);
    assert!((0..400).any(|number| {
        client
            .query(&format!("SET {number} {value}"))
            .is_out_of_memory()
    }));

    let expected = [
        (
            "GEOPOS was refused with UNSUPPORTED 2 times on n2",
            "keep it on Redis",
        ),
        (
            "CLIENT NO-TOUCH was refused with UNSUPPORTED 1 time",
            "turn off the feature",
        ),
        ("XACK was refused with UNSUPPORTED", "called from a script"),
        ("SET failed with OOM", "give them a TTL"),
    ];
    assert!(
        expected
            .iter()
            .all(|(problem, remedy)| finds(cluster[1].address, problem, remedy))
    );

    let problems = &cluster[2].get("/admin/diagnosis").expect(200)["problems"];
    assert_eq!(
        problems.as_array().map(Vec::len),
        Some(expected.len()),
        "probes are no problems: {problems}"
    );
    assert!(cluster[2].log().wait_for("command failed"));
    assert_eq!(cluster[2].log().with_message("command refused").len(), 3);
}

#[test]
fn refused_command_is_a_warning_and_a_dead_node_is_critical() {
    if skip_if_missing(&[OpenFiles(8704)]) {
        return;
    }
    let mut cluster = Cluster::start(3);
    Client::connect(cluster[2].address).query("GEOPOS seen 1");
    let examine = |node: &Node| {
        let response = node.get("/admin/findings").expect(200);
        let findings = response["findings"].as_array().unwrap().iter();
        let problems = findings.filter(|finding| finding["severity"] != "note");
        let words = problems.flat_map(|finding| {
            ["severity", "kind", "subject"].map(|field| finding[field].as_str().unwrap())
        });
        let doctor = run(&["doctor", "--node", &node.address.to_string()]);
        (Vec::from_iter(words).join(" "), doctor.code)
    };
    assert_eq!(examine(&cluster[1]), ("warning refused GEOPOS".into(), 0));

    cluster.kill(3);
    let expected = ("critical dead n3 warning refused GEOPOS".into(), 1);
    assert!(
        poll(WAIT_TIMEOUT, || examine(&cluster[1]) == expected),
        "{:?}",
        examine(&cluster[1])
    );
}

#[test]
fn doctor_reports_a_failed_reload_until_one_succeeds() {
    let dir = TempDir::new();
    let node = Node::start("n1", &["--config", &dir.write("shoal.toml", "")]);
    for (text, has_failed) in [("malformed", true), ("", false)] {
        dir.write("shoal.toml", text);
        run(&["reload", "--node", &node.address.to_string()]);
        assert_eq!(
            finds(
                node.address,
                "n1 failed to reload its configuration",
                "fix the file"
            ),
            has_failed
        );
        assert_eq!(node.metric("shoal_reload_failed"), u64::from(has_failed));
    }
}

#[test]
fn hash_tag_can_fill_its_owners_and_doctor_names_it() {
    let cluster = Cluster::start_with(3, &["--max-memory=16MiB", "--max-value-size=64KiB"]);
    let mut client = Client::connect(cluster[1].address);
    let keys = shoal_kit::full::keys("{app}", 0..2000);
    for keys in keys.chunks(100) {
        client.set_all(keys, &"v".repeat(10_000));
    }
    assert_eq!(client.existing(&keys[700..]).len(), 1300);
    assert!(finds(
        cluster[1].address,
        "the hash tag or key {app} takes",
        "remove the tag"
    ));
}

#[test]
fn doctor_names_a_sentinel_client_without_a_password() {
    let keys = ApiKeys::new();
    let admin = keys.issue(&["admin", "--rights", "operate"]);
    let sentinel = ["--redis-sentinel-listen", "127.0.0.1:0"];
    let node = Node::start("node", &[&keys.flags()[..], &sentinel].concat());
    let mut client = Client::connect(redis_port(&node, "sentinel"));
    client.pipeline(&["SENTINEL MASTERS", "PING"].repeat(5));

    let (dir, address) = (TempDir::new(), node.address.to_string());
    let key_file = dir.write("key", &admin);
    let report = run(&["doctor", "--node", &address, "--key-file", &key_file]).stdout;
    assert!(
        report.contains("SENTINEL") && report.matches("denied with NOAUTH").count() == 1,
        "{report}"
    );
}
