//! A network of a test's own, in which what is gone swallows what it is sent, as a container does that was removed.
//!
//! Loopback answers for ports on which nothing listens; nothing else does. The test runs itself once more, in a network
//! namespace whose only device is a loopback of its own, and its rules drop those answers.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use crate::needs::Need::Tool;
use crate::needs::{lacks, skip};

const INSIDE: &str = "INSIDE_NAMESPACES_OF_THE_TEST";

/// Sets the namespace up, then becomes the test.
const SET_UP: &str = "ip link set lo up && \
     iptables -A OUTPUT -p tcp --tcp-flags RST RST -j DROP && \
     iptables -A OUTPUT -p icmp -j DROP && \
     exec \"$@\"";

/// Whether the test named `name` is inside already. If not, it has been run there and passed, or it is skipped.
#[track_caller]
pub fn is_inside(name: &str) -> bool {
    !lacks(&[Tool("unshare"), Tool("ip"), Tool("iptables")])
        && is_inside_of(name, &["--map-root-user", "--net"], SET_UP)
}

/// The same for namespaces of these kinds, which `set_up` prepares and then becomes the test.
#[track_caller]
pub fn is_inside_of(name: &str, kinds: &[&str], set_up: &str) -> bool {
    if is_rerun() {
        return true;
    }
    if lacks(&[Tool("unshare")]) {
        return false;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(kinds).args(["sh", "-c", &format!("exec 2>&1; {set_up}"), "sh"]);
        command
    };
    // Only a trial tells: a sysctl, seccomp, AppArmor or a missing kernel module can each refuse a different step.
    let trial = unshare().args(["sh", "-c", ":"]).output().expect("unshare runs");
    if !trial.status.success() {
        let said = String::from_utf8_lossy(&[trial.stderr, trial.stdout].concat()).trim().replace('\n', " ");
        skip(&format!("permission to create and configure namespaces ({said})"));
        return false;
    }
    let test = std::env::current_exe().expect("the test has a path");
    let mut inside = unshare()
        .arg(test)
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env(INSIDE, "1")
        .stdout(Stdio::piped())
        .spawn()
        .expect("unshare runs");
    let mut is_known = true;
    let lines = BufReader::new(inside.stdout.take().expect("it is piped")).lines();
    for line in lines.map_while(Result::ok) {
        // As it comes: whoever watches a long test sees how far it is.
        println!("{line}");
        is_known &= !line.starts_with("test result: ok. 0 passed");
    }
    let ended = inside.wait().expect("a child can be waited for");
    assert!(ended.success() && is_known, "{name} in its namespace: {ended}");
    false
}

/// Whether this process is a test that runs once more, inside.
pub fn is_rerun() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Nothing passes any more.
pub fn cut_all() {
    add_rule(&["-A", "INPUT", "-j", "DROP"]);
}

/// No connection to the node at `address` carries anything any more; datagrams, and its own connections, still pass.
pub fn swallow_connections_to(address: SocketAddr) {
    let port = address.port().to_string();
    for end in ["--sport", "--dport"] {
        add_rule(&["-A", "INPUT", "-p", "tcp", end, &port, "-j", "DROP"]);
    }
}

/// No datagram arrives at `address` any more; connections do.
pub fn close_udp_to(address: SocketAddr) {
    udp_rule("-A", address);
}

/// Datagrams arrive there again.
pub fn open_udp_to(address: SocketAddr) {
    udp_rule("-D", address);
}

fn udp_rule(change: &str, address: SocketAddr) {
    add_rule(&[change, "INPUT", "-p", "udp", "--dport", &address.port().to_string(), "-j", "DROP"]);
}

fn add_rule(rule: &[&str]) {
    let added = Command::new("iptables").args(rule).status().expect("iptables runs");
    assert!(added.success(), "{rule:?}: {added}");
}
