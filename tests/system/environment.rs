//! Configuration that comes from an orchestrator's environment: environment variables, addresses
//! and host names.

use crate::http;
use crate::namespace::is_inside_of;
use crate::needs::Need::Tool;
use crate::needs::skip_if_missing;
use crate::ports::unused_address;
use crate::process::{Process, WAIT_TIMEOUT, poll, run};

const ANY_PORT_ARGS: [&str; 5] = ["node", "--listen", "127.0.0.1:0", "--log-format", "json"];

fn assert_starts(variables: &[(&str, &str)], arguments: &[&str]) {
    let process = Process::spawn_with(variables, arguments);
    let started = poll(WAIT_TIMEOUT, || process.log().address().is_some());
    assert!(
        started,
        "{variables:?} {arguments:?}: {}",
        process.log().tail(20)
    );
}

#[test]
fn variables_are_accepted_in_orchestrator_formats() {
    let empty = [
        "SHOAL_JOIN",
        "SHOAL_ID",
        "SHOAL_ADVERTISE",
        "SHOAL_MAX_MEMORY",
        "SHOAL_LISTEN",
        "SHOAL_INSECURE",
    ];
    assert_starts(&empty.map(|name| (name, "")), &ANY_PORT_ARGS);
    assert_starts(
        &[
            ("SHOAL_JOIN", "127.0.0.1:1,"),
            ("SHOAL_MAX_MEMORY", "512Mi"),
        ],
        &ANY_PORT_ARGS,
    );

    let non_loopback = [
        "node",
        "--listen",
        "0.0.0.0:0",
        "--advertise",
        "127.0.0.1:9",
        "--log-format",
        "json",
    ];
    for yes in ["1", "true", "yes"] {
        assert_starts(
            &[("SHOAL_INSECURE", yes), ("SHOAL_ACCESS_LOG", yes)],
            &non_loopback,
        );
    }

    // Kubernetes injects these variables for a Service named `shoal`.
    assert_starts(
        &[
            ("SHOAL_PORT", "tcp://10.0.0.1:8001"),
            ("SHOAL_SERVICE_HOST", "10.0.0.1"),
        ],
        &ANY_PORT_ARGS,
    );
}

#[test]
fn unknown_or_invalid_variable_is_rejected_with_a_hint() {
    for (variable, expected) in [
        (
            ("SHOAL_MAX_MEMRY", "1GiB"),
            "unknown environment variable SHOAL_MAX_MEMRY; did you mean SHOAL_MAX_MEMORY?",
        ),
        (("SHOAL_INSECURE", "perhaps"), "perhaps"),
        // An empty value must be an error, because ignoring it would silently disable
        // authentication.
        (("SHOAL_API_KEYS_FILE", ""), "--api-keys-file"),
    ] {
        let mut process = Process::spawn_with(&[variable], ANY_PORT_ARGS);
        assert_eq!(process.wait(WAIT_TIMEOUT).code(), Some(2), "{variable:?}");
        assert!(
            process.log().wait_for(expected),
            "{variable:?}: {}",
            process.log().text()
        );
    }
}

/// A shell script that emulates a container on an internal dual-stack network, with one IPv4
/// address, one IPv6 address and no default route. The machine's host name and the alias `both`
/// each resolve to these two addresses.
const DUAL_STACK: &str = "ip link set lo up && ip link add eth0 type veth peer name eth1 && ip link set eth1 up && \
     ip addr add 10.77.0.5/24 dev eth0 && ip -6 addr add fd00:77::5/64 dev eth0 nodad && ip link set eth0 up && \
     mount -t tmpfs tmpfs /mnt && printf \"fd00:77::5 both $(hostname)\\n10.77.0.5 both $(hostname)\\n127.0.0.1 localhost\\n\" >/mnt/hosts && \
     mount --bind /mnt/hosts /etc/hosts && exec \"$@\"";

/// Starts a node with `flags` and returns the IP address that it advertises.
fn advertised(flags: &[&str]) -> String {
    let process = Process::spawn(
        [
            &["node", "--insecure", "--log-format", "json", "--id", "n1"],
            flags,
        ]
        .concat(),
    );
    let started = poll(WAIT_TIMEOUT, || process.log().address().is_some());
    assert!(started, "{flags:?}: {}", process.log().tail(20));
    let address = process
        .log()
        .address()
        .expect("node should log its address");
    let responds = || http::request(address, "GET", "/api/v1/health", &[], b"").is_ok();
    assert!(
        poll(WAIT_TIMEOUT, responds),
        "{flags:?}: nothing is listening on {address}"
    );
    address.ip().to_string()
}

#[test]
fn node_advertises_an_address_it_listens_on() {
    if skip_if_missing(&[Tool("ip"), Tool("mount"), Tool("hostname")]) {
        return;
    }
    let name = "environment::node_advertises_an_address_it_listens_on";
    if !is_inside_of(name, &["--map-root-user", "--net", "--mount"], DUAL_STACK) {
        return;
    }

    for (flags, expected_ip) in [
        (&["--listen", ":0"][..], "10.77.0.5"),
        (
            &["--listen", "0.0.0.0:0", "--advertise", "auto"],
            "10.77.0.5",
        ),
        (
            &["--listen", "0.0.0.0:0", "--join", "both:7001"],
            "10.77.0.5",
        ),
        (
            &["--listen", "[::]:0", "--join", "[fd00:77::9]:7001"],
            "fd00:77::5",
        ),
        (
            &["--listen", "[::]:0", "--join", "10.77.0.9:7001"],
            "10.77.0.5",
        ),
        (
            &["--listen", "0.0.0.0:8001", "--advertise", "both:8001"],
            "10.77.0.5",
        ),
        (&["--listen", "0.0.0.0"], "10.77.0.5"),
        (
            &["--listen", ":8001", "--join", "127.0.0.1:7001"],
            "10.77.0.5",
        ),
    ] {
        assert_eq!(advertised(flags), expected_ip, "{flags:?}");
    }

    let refused = run(&[
        "node",
        "--insecure",
        "--listen",
        "0.0.0.0:0",
        "--advertise",
        "[fd00:77::5]:8001",
    ]);
    assert_eq!(refused.code, 2);
    assert!(
        refused
            .stderr
            .contains("resolves to fd00:77::5, but the listen address 0.0.0.0:0"),
        "{}",
        refused.stderr
    );
}

#[test]
fn long_host_names_give_distinct_ids_without_procfs() {
    if skip_if_missing(&[Tool("ip"), Tool("mount"), Tool("hostname")]) {
        return;
    }
    let name = "environment::long_host_names_give_distinct_ids_without_procfs";
    let setup = "ip link set lo up && mount -t tmpfs tmpfs /proc && exec \"$@\"";
    if !is_inside_of(
        name,
        &["--map-root-user", "--net", "--uts", "--mount"],
        setup,
    ) {
        return;
    }

    let id_on = |host: &str| {
        let status = std::process::Command::new("hostname")
            .arg(host)
            .status()
            .expect("hostname should run");
        assert!(status.success(), "{host}: {status}");

        let process = Process::spawn(ANY_PORT_ARGS);
        assert!(
            poll(WAIT_TIMEOUT, || process.log().address().is_some()),
            "{}",
            process.log().tail(20)
        );
        let lines = process.log().with_message("starting node");
        lines[0]["id"]
            .as_str()
            .expect("node ID should be a string")
            .to_string()
    };

    // Use long host names. Linux allows up to 64 characters.
    let pods = ["7d4b9", "x2k8q"].map(|suffix| {
        format!(
            "{}-{suffix}",
            "a-deployment-with-a-name-that-fills-all-there-is-room-for"
        )
    });

    let [first, second] = pods.each_ref().map(|pod| id_on(pod));
    let [first, second] = [first, second].map(|id| {
        id.rsplit_once('-')
            .map(|(host, _)| host.to_string())
            .expect("node ID should end with a port")
    });
    assert!(
        first != second && first.starts_with("a-deployment") && second.starts_with("a-deployment"),
        "{first} {second}"
    );
}

#[test]
fn cli_accepts_multiple_addresses_in_kubernetes_formats() {
    let cluster = crate::cluster::Cluster::start(1);
    let (dead, port) = (unused_address(), cluster[1].address.port());
    let below_quorum = crate::node::Node::start("n2", &["--quorum", "2"]);
    let joining = below_quorum.address;
    let nodes = format!("{dead},{joining}, tcp://[127.0.0.1]:{port},");
    let code = |command: &[&str]| {
        let mut process = Process::spawn_with(&[("SHOAL_NODE", &nodes)], command);
        (process.wait(WAIT_TIMEOUT).code(), process.log().text())
    };

    for command in [
        &["put", "key", "value"][..],
        &["get", "key"],
        &["list"],
        &["nodes"],
        &["wait"],
    ] {
        assert_eq!(code(command), (Some(0), String::new()), "{command:?}");
    }

    let (refused, reason) = code(&["leave"]);
    assert!(
        refused == Some(2) && reason.contains("choose one with --node"),
        "{reason}"
    );
}
