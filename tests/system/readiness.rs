//! Tests the health checks that load balancers and scripts use. All of a node's health checks must
//! report the same state.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use shoal_kit::files::{TempDir, secret};
use shoal_kit::resp::redis_port;

use crate::cluster::Cluster;
use crate::http;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{Process, WAIT_TIMEOUT, run};
use crate::redis::Redis;

const REDIS_PORTS: [&str; 4] = [
    "--redis-sentinel-listen",
    "127.0.0.1:0",
    "--redis-cluster-listen",
    "127.0.0.1:0",
];

/// Asserts that all of the node's health checks pass if `role` is `master`, and that they all fail
/// otherwise.
#[track_caller]
fn assert_all_checks_report(node: &Node, role: &str) {
    let serves = role == "master";
    let ports = [
        node.address,
        redis_port(node, "sentinel"),
        redis_port(node, "cluster"),
    ];
    let [mut plain, mut sentinel, mut cluster] = ports.map(Redis::connect);

    let checks = [
        ("HTTP health", node.is_healthy()),
        (
            "INFO loading",
            plain.query("INFO persistence").contains("loading:0"),
        ),
        (
            "Sentinel's master",
            sentinel.query("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster") != "nil",
        ),
        (
            "Sentinel's ROLE",
            sentinel.query("ROLE").contains("mymaster"),
        ),
        (
            "Sentinel's CKQUORUM",
            sentinel
                .query("SENTINEL CKQUORUM mymaster")
                .starts_with("OK"),
        ),
        (
            "CLUSTER INFO",
            cluster.query("CLUSTER INFO").contains("cluster_state:ok"),
        ),
        (
            "CLUSTER NODES",
            cluster.query("CLUSTER NODES").contains("myself"),
        ),
    ];

    let wrong: Vec<_> = checks
        .iter()
        .filter(|(_, passes)| *passes != serves)
        .collect();
    assert!(wrong.is_empty(), "{role}: {wrong:?}");

    assert!(
        plain
            .query("INFO replication")
            .contains(&format!("role:{role}\r\n"))
    );
    plain.expect(&[("ROLE", &format!("[{role} …"))]);
    for mut redis in [plain, sentinel, cluster] {
        redis.expect(&[("PING", if serves { "PONG" } else { "-LOADING …" })]);
    }
}

#[test]
fn every_health_check_fails_while_a_node_joins() {
    let dir = TempDir::new();
    let member = Node::start(
        "n1",
        &["--cluster-secret-file", &dir.write("secret", &secret())],
    );
    let seed = member.address.to_string();
    let without_secret = Node::start("n2", &[&REDIS_PORTS[..], &["--join", &seed]].concat());
    assert_all_checks_report(&without_secret, "joining");
}

#[test]
fn every_health_check_fails_while_a_node_stops() {
    let mut cluster = Cluster::start_with(2, &[&REDIS_PORTS[..], &["--stop-delay", "1m"]].concat());
    let listed = |cluster: &Cluster, at: usize| {
        Redis::connect(redis_port(&cluster[at], "cluster"))
            .query("CLUSTER NODES")
            .lines()
            .count()
    };
    cluster.wait_until("both nodes list two cluster nodes", WAIT_TIMEOUT, || {
        listed(&cluster, 1) + listed(&cluster, 2) == 4
    });
    assert_all_checks_report(&cluster[2], "master");

    cluster.request_shutdown(2);
    cluster.wait_until("both nodes list one cluster node", WAIT_TIMEOUT, || {
        listed(&cluster, 1) + listed(&cluster, 2) == 2
    });
    assert_all_checks_report(&cluster[2], "stopping");
    Redis::connect(cluster[2].address).expect(&[("SET key value", "OK")]);
    let first = cluster[1].address.to_string();
    let waited = run(&[
        "wait",
        "--healthy",
        "2",
        "--timeout",
        "0s",
        "--node",
        &first,
    ]);
    assert!(
        waited.code == 1 && waited.stderr.contains("1 of 2 members"),
        "{}",
        waited.stderr
    );
}

#[test]
fn wait_returns_when_all_nodes_are_ready() {
    for _ in 0..3 {
        let mut cluster = Cluster::default();
        for _ in 0..3 {
            cluster.add(&[]);
        }
        let waited = run(&[
            "wait",
            "--healthy",
            "3",
            "--node",
            &cluster[1].address.to_string(),
        ]);
        assert_eq!(waited.code, 0, "{}", waited.stderr);
        for node in cluster.running() {
            Redis::connect(node.address).expect(&[("SET key value", "OK")]);
        }
    }
}

#[test]
fn haproxy_example_routes_only_to_ready_nodes() {
    if skip_if_missing(&[Tool("haproxy")]) {
        return;
    }

    let files = TempDir::new();
    let keys = files.path("api-keys").display().to_string();
    let password = run(&["key", "web", "--file", &keys]).stdout;
    let flags = ["--api-keys-file", &keys, "--stop-delay", "1m"];

    let mut cluster = Cluster::default();
    let [ours, other] = ["ours", "other"].map(|name| files.write(name, &secret()));
    // The third node has a different secret, so it never joins.
    for secret in [&ours, &ours, &other] {
        cluster.add(&[&flags[..], &["--cluster-secret-file", secret]].concat());
    }
    cluster.wait_until("two nodes are ready", WAIT_TIMEOUT, || {
        cluster[1].is_healthy() && cluster[2].is_healthy()
    });

    let page = include_str!("../../docs/deploy.md");
    let example = page
        .split("```")
        .find_map(|block| block.strip_prefix("haproxy\n"))
        .expect("docs/deploy.md should have an HAProxy example");
    let front = unused_address();
    let mut config = example.replace(":6379", &front.to_string());
    for (documented, node) in ["10.0.0.5:8001", "10.0.0.6:8001", "10.0.0.7:8001"]
        .iter()
        .zip(cluster.addresses())
    {
        config = config.replace(documented, &node.to_string());
    }

    let mut command = Command::new("haproxy");
    command
        .args(["-db", "-f", &files.write("haproxy.cfg", &config)])
        .env("CACHE_PASSWORD", &password);
    let haproxy = Process::of(command.stdout(Stdio::null()).stderr(Stdio::piped()));

    let assert_served_by = |wanted: &[&str]| {
        let served_by = |_| {
            let mut redis = Redis::connect(front);
            redis.expect(&[(&format!("AUTH {password}"), "OK"), ("SET key value", "OK")]);
            let health = http::request(front, "GET", "/api/v1/health", &[], b"")
                .expect("node should respond");
            health.expect(200)["node_id"]
                .as_str()
                .expect("node ID should be a string")
                .to_string()
        };
        let nodes: Vec<String> = (0..20).map(served_by).collect();
        assert!(
            nodes.iter().all(|node| wanted.contains(&&**node)),
            "{nodes:?}"
        );
    };

    assert!(
        haproxy.log().wait_for("shoal/node3 is DOWN"),
        "{}",
        haproxy.log().text()
    );
    assert_served_by(&["n1", "n2"]);

    // The CLI asks for the node's ID, then sends the API key encrypted for that node. Check that
    // both requests reach the same node through the load balancer.
    let key_file = files.write("web-key", &password);
    let get = |node: SocketAddr| {
        run(&[
            "get",
            "key",
            "--node",
            &node.to_string(),
            "--key-file",
            &key_file,
        ])
    };
    assert_eq!([front; 4].map(|front| get(front).stderr), [""; 4]);

    cluster.request_shutdown(2);
    assert!(
        haproxy.log().wait_for("shoal/node2 is DOWN"),
        "{}",
        haproxy.log().text()
    );
    assert_served_by(&["n1"]);
    assert_eq!(
        get(cluster[2].address).stderr,
        "",
        "a stopping node should still serve requests"
    );
}
