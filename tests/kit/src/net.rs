//! A network of a test's own: a bridge, and for each node a namespace with one address on it.
//!
//! The test itself runs in a namespace apart, which has the bridge, so that a client reaches every node whatever is lost between
//! the nodes. Invariant: namespaces and processes are gone with the test, however it ends, for the kernel takes them.

use std::net::SocketAddr;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU8, Ordering};

use crate::cluster::Cluster;
use crate::files::{Folder, secret};
use crate::namespace::is_inside_of;
use crate::needs::Need::{Root, Tool};
use crate::needs::lacks;
use crate::node::Node;
use crate::process::{PATIENCE, binary};

/// The port of every node, for TCP and UDP.
pub const PORT: &str = "8001";
/// `ip` keeps the names of namespaces in /run. `faketime` names a semaphore in /dev/shm after its process id, which is the same in
/// the PID namespaces of concurrent tests.
const SET_UP: &str =
    "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /dev/shm && ip link set lo up && exec \"$@\"";

/// Whether the test named `name` has a network of its own. If not, it has been run in one and passed, or it is skipped.
#[track_caller]
pub fn is_apart(name: &str) -> bool {
    let kinds = ["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    !lacks(&[Root, Tool("unshare"), Tool("mount"), Tool("ip"), Tool("iptables")])
        && is_inside_of(name, &kinds, SET_UP)
}

/// Packets of connections to the node where they arrive.
pub const CALLS: &[&str] = &["-p", "tcp", "--dport", PORT];
const RST: &[&str] = &["-j", "REJECT", "--reject-with", "tcp-reset"];

/// Whether packets are lost that come from a peer, go to it, or both.
#[derive(Clone, Copy)]
pub enum Way {
    In,
    Out,
    Both,
}

/// What else a node is started with.
#[derive(Clone, Copy, Default)]
pub struct Extras {
    /// The node whose wall clock can be set.
    pub clock: Option<usize>,
    /// The node whose queue of connections to accept is this short.
    pub queue: Option<(usize, usize)>,
    /// There is no secret.
    pub is_open: bool,
    /// For all.
    pub flags: &'static [&'static str],
}

/// Nodes on one bridge, which all know all.
pub struct Net {
    number: u8,
    nodes: usize,
    /// The `secret` of the nodes, and the clock of the one that has its own.
    pub folder: Folder,
    pub cluster: Cluster,
}

impl Net {
    pub fn start(nodes: usize, extras: Extras) -> Net {
        static NUMBER: AtomicU8 = AtomicU8::new(1);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let mut net = Net { number, nodes, folder: Folder::new(), cluster: Cluster::default() };
        net.build();
        let secret = net.folder.write("secret", &secret());
        let secret = if extras.is_open { &[][..] } else { &["--cluster-secret-file", &*secret] };
        let flags = [&["--insecure"], secret, extras.flags].concat();
        for node in net.numbers() {
            net.add(node, &flags, extras);
        }
        net.cluster.wait_until("all know all", PATIENCE, || net.cluster.is_whole());
        net
    }

    /// Bridge, namespaces and the wires between them.
    fn build(&self) {
        let bridge = format!("br{}", self.number);
        ip(&["link", "add", &bridge, "type", "bridge"]);
        ip(&["addr", "add", &format!("{}/24", self.host(254)), "dev", &bridge]);
        ip(&["link", "set", &bridge, "up"]);
        for node in self.numbers() {
            let (space, wire) = (self.space(node), format!("wire{}-{node}", self.number));
            ip(&["netns", "add", &space]);
            ip(&["link", "add", &wire, "type", "veth", "peer", "name", "eth0", "netns", &space]);
            ip(&["link", "set", &wire, "master", &bridge, "up"]);
            ip(&["-n", &space, "addr", "add", &format!("{}/24", self.host(node)), "dev", "eth0"]);
            ip(&["-n", &space, "link", "set", "eth0", "up"]);
            ip(&["-n", &space, "link", "set", "lo", "up"]);
        }
    }

    fn add(&mut self, number: usize, flags: &[&str], extras: Extras) {
        let space = self.space(number);
        let mut command = vec!["ip", "netns", "exec", &space];
        let clock = (extras.clock == Some(number)).then(|| self.clock_variables());
        if let Some(variables) = &clock {
            command.push("env");
            command.extend(variables.iter().map(String::as_str));
        }
        let shoal = binary();
        command.push(&shoal);
        if let Some((_, length)) = extras.queue.filter(|(node, _)| *node == number) {
            self.inside(number, &["sysctl", "-q", "-w", &format!("net.core.somaxconn={length}")]);
        }
        let seeds: Vec<String> = (1..number).map(|other| self.address(other).to_string()).collect();
        let join = seeds.join(",");
        let join: &[&str] = if seeds.is_empty() { &[] } else { &["--join", &join] };
        let id = format!("n{number}");
        let flags = [flags, join].concat();
        self.cluster.admit(Node::start_by(&command, &id, self.address(number), &flags));
    }

    /// Those by which a process asks a file for its wall clock, once a second.
    fn clock_variables(&self) -> Vec<String> {
        let library = Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output();
        let Output { status, stdout: library, stderr } =
            library.expect("faketime is installed (Debian's faketime)");
        assert!(status.success(), "faketime: {}", String::from_utf8_lossy(&stderr));
        self.set_clock(0);
        vec![
            format!("LD_PRELOAD={}", String::from_utf8_lossy(&library).trim()),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.folder.path("clock").display()),
            "FAKETIME_CACHE_DURATION=1".into(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
        ]
    }

    /// The wall clock of the node that has one of its own is so many seconds ahead, within a second from now.
    pub fn set_clock(&self, ahead: i32) {
        self.folder.write("clock", &format!("{ahead:+}\n"));
    }

    /// These packets between a node and a peer are lost; all if `packets` says nothing.
    pub fn lose(&self, node: usize, way: Way, packets: &[&str], peer: usize) {
        if !matches!(way, Way::Out) {
            self.add_rule(node, "INPUT", peer, &[packets, &["-j", "DROP"]].concat());
        }
        if !matches!(way, Way::In) {
            self.add_rule(node, "OUTPUT", peer, &[packets, &["-j", "DROP"]].concat());
        }
    }

    /// Calls of a peer are answered by RST, on connections that there are as well.
    pub fn refuse(&self, node: usize, peer: usize) {
        self.add_rule(node, "INPUT", peer, &[CALLS, RST].concat());
    }

    /// All connections with a peer are reset until the rules are dropped.
    pub fn reset(&self, node: usize, peer: usize) {
        // The answers of each chain pass through the other one.
        let not_reset = &["-p", "tcp", "!", "--tcp-flags", "RST", "RST"];
        for chain in ["INPUT", "OUTPUT"] {
            self.add_rule(node, chain, peer, &[not_reset, RST].concat());
        }
    }

    fn add_rule(&self, node: usize, chain: &str, peer: usize, rule: &[&str]) {
        let end = if chain == "INPUT" { "-s" } else { "-d" };
        self.inside(node, &[&["iptables", "-w", "-A", chain, end, &self.host(peer)], rule].concat());
    }

    /// No rule is left at any node.
    pub fn drop_rules(&self) {
        for node in self.numbers() {
            self.inside(node, &["iptables", "-w", "-F"]);
        }
    }

    /// How many the rules have caught so far.
    pub fn packets_of_rules(&self) -> u64 {
        let listed = self.numbers().map(|node| self.inside(node, &["iptables", "-w", "-nvxL"]));
        let text: String = listed.collect();
        let rules = text.lines().filter(|line| line.contains("DROP") || line.contains("REJECT"));
        rules.filter_map(|rule| rule.split_whitespace().next()?.parse::<u64>().ok()).sum()
    }

    fn inside(&self, node: usize, words: &[&str]) -> String {
        ip(&[&["netns", "exec", &self.space(node)], words].concat())
    }

    pub fn numbers(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes
    }

    pub fn address(&self, node: usize) -> SocketAddr {
        format!("{}:{PORT}", self.host(node)).parse().expect("an address")
    }

    pub fn host(&self, node: usize) -> String {
        format!("10.77.{}.{node}", self.number)
    }

    fn space(&self, node: usize) -> String {
        format!("net{}-n{node}", self.number)
    }
}

/// What it prints.
fn ip(arguments: &[&str]) -> String {
    let ran = Command::new("ip").args(arguments).output().expect("ip runs (Debian's iproute2)");
    assert!(ran.status.success(), "ip {arguments:?}: {}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8_lossy(&ran.stdout).into_owned()
}
