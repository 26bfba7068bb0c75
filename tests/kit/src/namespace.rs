//! Runs a test in a private network namespace that silently drops packets sent to closed ports.
//! This simulates a container that has been removed.
//!
//! On loopback, the kernel normally responds to such packets with a TCP reset or an ICMP error. To
//! prevent this, the test re-executes itself in a namespace whose firewall rules drop those
//! responses. The namespace has only a loopback device.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use crate::needs::Need::Tool;
use crate::needs::{skip, skip_if_missing};

const INSIDE: &str = "INSIDE_NAMESPACES_OF_THE_TEST";

/// The shell script that configures the namespace and then execs the test.
const SET_UP: &str = "ip link set lo up && \
     iptables -A OUTPUT -p tcp --tcp-flags RST RST -j DROP && \
     iptables -A OUTPUT -p icmp -j DROP && \
     exec \"$@\"";

/// Returns `true` if this process is already inside the test namespace. Otherwise, reruns the
/// calling test in a new namespace and returns `false`. The test is skipped if namespaces are
/// unavailable.
#[track_caller]
pub fn is_inside() -> bool {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let name = thread
        .name()
        .expect("a test should call this on its own thread");

    !skip_if_missing(&[Tool("unshare"), Tool("ip"), Tool("iptables")])
        && is_inside_of(name, &["--map-root-user", "--net"], SET_UP)
}

/// Like `is_inside`, but for the test `name`, with the given `unshare` flags and setup script. The
/// script must end with `exec "$@"`, which runs the test.
#[track_caller]
pub fn is_inside_of(name: &str, kinds: &[&str], set_up: &str) -> bool {
    if is_rerun() {
        return true;
    }
    if skip_if_missing(&[Tool("unshare")]) {
        return false;
    }

    let unshare = || {
        let mut command = Command::new("unshare");
        command
            .args(kinds)
            .args(["sh", "-c", &format!("exec 2>&1; {set_up}"), "sh"]);
        command
    };

    // Do a trial run to find out whether namespaces work here. Setup can be blocked by a sysctl,
    // seccomp, AppArmor or a missing kernel module.
    let trial = unshare()
        .args(["sh", "-c", ":"])
        .output()
        .expect("unshare should start");
    if !trial.status.success() {
        let output = String::from_utf8_lossy(&[trial.stderr, trial.stdout].concat())
            .trim()
            .replace('\n', " ");
        skip(&format!(
            "permission to create and configure namespaces ({output})"
        ));
        return false;
    }

    let test = std::env::current_exe().expect("test executable should have a path");
    let mut inside = unshare()
        .arg(test)
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env(INSIDE, "1")
        .stdout(Stdio::piped())
        .spawn()
        .expect("unshare should start");

    let mut is_known = true;
    let lines = BufReader::new(inside.stdout.take().expect("stdout should be piped")).lines();
    for line in lines.map_while(Result::ok) {
        // Stream the output so that long tests show their progress.
        println!("{line}");
        is_known &= !line.starts_with("test result: ok. 0 passed");
    }

    let status = inside
        .wait()
        .expect("waiting for the child process should succeed");
    assert!(
        status.success() && is_known,
        "{name} failed or was not found in its namespace: {status}"
    );
    false
}

/// Returns whether this process is a test that was re-executed inside a namespace.
pub fn is_rerun() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Drops all traffic.
pub fn block_all() {
    add_rule(&["-A", "INPUT", "-j", "DROP"]);
}

/// Drops all traffic on TCP connections to `address`. UDP traffic and connections opened by the
/// node at `address` are unaffected.
pub fn block_tcp_to(address: SocketAddr) {
    let port = address.port().to_string();
    for end in ["--sport", "--dport"] {
        add_rule(&["-A", "INPUT", "-p", "tcp", end, &port, "-j", "DROP"]);
    }
}

/// Drops UDP datagrams sent to `address`. TCP is unaffected.
pub fn block_udp_to(address: SocketAddr) {
    udp_rule("-A", address);
}

/// Undoes `block_udp_to`.
pub fn unblock_udp_to(address: SocketAddr) {
    udp_rule("-D", address);
}

fn udp_rule(change: &str, address: SocketAddr) {
    add_rule(&[
        change,
        "INPUT",
        "-p",
        "udp",
        "--dport",
        &address.port().to_string(),
        "-j",
        "DROP",
    ]);
}

fn add_rule(rule: &[&str]) {
    let added = Command::new("iptables")
        .args(rule)
        .status()
        .expect("iptables should start");
    assert!(added.success(), "{rule:?}: {added}");
}
