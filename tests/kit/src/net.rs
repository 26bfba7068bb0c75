//! A private test network. Each node runs in its own network namespace, and a bridge connects the
//! namespaces.
//!
//! The test process runs in the namespace that contains the bridge, so it can reach every node even
//! when traffic between nodes is blocked. The kernel removes all namespaces and processes when the
//! test exits or crashes.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::files::{TempDir, secret};
use crate::namespace::is_inside_of;
use crate::needs::Need::{Root, Tool};
use crate::needs::skip_if_missing;
use crate::node::Node;
use crate::process::{WAIT_TIMEOUT, binary, faketime_variables};

/// The TCP and UDP port on which every node listens.
pub const PORT: &str = "8001";
/// The setup script. It mounts a private /run and /dev/shm, because concurrent tests would
/// otherwise conflict in both directories:
///
/// - `ip` stores namespace names in /run.
/// - `faketime` creates a semaphore in /dev/shm and names it after the process ID, which is not
///   unique across PID namespaces.
const SET_UP: &str = "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /dev/shm && ip link set lo up && exec \"$@\"";

/// Returns `true` if this process is already inside the private network. Otherwise, reruns the test
/// `name` in a new private network and returns `false`. The test is skipped if a prerequisite is
/// missing.
#[track_caller]
pub fn is_in_private_network(name: &str) -> bool {
    let kinds = [
        "--map-root-user",
        "--net",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
    ];
    !skip_if_missing(&[
        Root,
        Tool("unshare"),
        Tool("mount"),
        Tool("ip"),
        Tool("iptables"),
    ]) && is_inside_of(name, &kinds, SET_UP)
}

/// The iptables arguments that match TCP packets sent to a node's listening port.
pub const INBOUND_TCP: &[&str] = &["-p", "tcp", "--dport", PORT];
const RST: &[&str] = &["-j", "REJECT", "--reject-with", "tcp-reset"];

/// The direction in which to drop packets: from a peer, to a peer, or both.
#[derive(Clone, Copy)]
pub enum Direction {
    In,
    Out,
    Both,
}

/// Additional options for starting the nodes.
#[derive(Clone, Copy, Default)]
pub struct NetOptions {
    /// The number of the node that runs with a fake wall clock. Use `Net::set_clock` to change its
    /// time.
    pub clock: Option<usize>,
    /// Limits one node's accept backlog, as `(node number, backlog length)`.
    pub backlog: Option<(usize, usize)>,
    /// Whether to run without a cluster secret.
    pub without_secret: bool,
    /// The number of further hosts, on which [`Net::add`] can start nodes.
    pub spare_hosts: usize,
    /// Extra flags for every node.
    pub flags: &'static [&'static str],
}

/// A cluster whose nodes are connected by one bridge.
pub struct Net {
    number: u8,
    nodes: usize,
    /// The directory that contains the cluster secret (`secret`) and the `faketime` clock offset
    /// (`clock`).
    pub dir: TempDir,
    pub cluster: Cluster,
}

impl Net {
    pub fn start(nodes: usize, options: NetOptions) -> Net {
        static NUMBER: AtomicU8 = AtomicU8::new(1);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let mut net = Net {
            number,
            nodes: nodes + options.spare_hosts,
            dir: TempDir::new(),
            cluster: Cluster::default(),
        };
        net.build();

        net.dir.write("secret", &secret());
        for node in 1..=nodes {
            net.add(node, options);
        }

        net.cluster
            .wait_until("the cluster is ready", WAIT_TIMEOUT, || {
                net.cluster.is_replicated()
            });
        net
    }

    /// Creates the bridge, the namespaces and the veth pairs that connect them.
    fn build(&self) {
        let bridge = format!("br{}", self.number);
        ip(&["link", "add", &bridge, "type", "bridge"]);
        ip(&[
            "addr",
            "add",
            &format!("{}/24", self.host(254)),
            "dev",
            &bridge,
        ]);
        ip(&["link", "set", &bridge, "up"]);

        for node in self.numbers() {
            let (namespace, veth) = (self.namespace(node), format!("wire{}-{node}", self.number));
            ip(&["netns", "add", &namespace]);
            ip(&[
                "link", "add", &veth, "type", "veth", "peer", "name", "eth0", "netns", &namespace,
            ]);
            ip(&["link", "set", &veth, "master", &bridge, "up"]);

            ip(&[
                "-n",
                &namespace,
                "addr",
                "add",
                &format!("{}/24", self.host(node)),
                "dev",
                "eth0",
            ]);
            ip(&["-n", &namespace, "link", "set", "eth0", "up"]);
            ip(&["-n", &namespace, "link", "set", "lo", "up"]);
        }
    }

    /// Starts the next node. Its seeds are all earlier ones.
    pub fn add(&mut self, number: usize, options: NetOptions) {
        let namespace = self.namespace(number);
        let mut command = vec!["ip", "netns", "exec", &namespace];
        let clock = (options.clock == Some(number)).then(|| self.clock_variables());
        if let Some(variables) = &clock {
            command.push("env");
            command.extend(variables.iter().map(String::as_str));
        }
        let shoal = binary();
        command.push(&shoal);

        if let Some((_, length)) = options.backlog.filter(|(node, _)| *node == number) {
            self.exec_in(
                number,
                &[
                    "sysctl",
                    "-q",
                    "-w",
                    &format!("net.core.somaxconn={length}"),
                ],
            );
        }

        let seeds: Vec<String> = (1..number)
            .map(|other| self.address(other).to_string())
            .collect();
        let join = seeds.join(",");
        let join: &[&str] = if seeds.is_empty() {
            &[]
        } else {
            &["--join", &join]
        };

        let id = format!("n{number}");
        let secret = self.dir.path("secret").display().to_string();
        let secret: &[&str] = if options.without_secret {
            &[]
        } else {
            &["--cluster-secret-file", &secret]
        };
        let flags = [&["--insecure"], secret, options.flags, join].concat();
        self.cluster.adopt(Node::start_with_command(
            &command,
            &id,
            self.address(number),
            &flags,
        ));
    }

    /// Returns the environment variables that run a process under `faketime`. The process rereads
    /// its wall clock offset from the `clock` file once per second.
    fn clock_variables(&self) -> Vec<String> {
        self.set_clock(0);
        let file = self.dir.path("clock");
        let mut variables = faketime_variables();
        variables.push(format!("FAKETIME_TIMESTAMP_FILE={}", file.display()));
        variables.push("FAKETIME_CACHE_DURATION=1".into());
        variables
    }

    /// Sets the wall clock of the node in `NetOptions::clock` to the real time plus `ahead`
    /// seconds. The change takes effect within a second.
    pub fn set_clock(&self, ahead: i32) {
        self.dir.write("clock", &format!("{ahead:+}\n"));
    }

    /// Drops traffic between `node` and `peer`. `packets` holds the iptables arguments that select
    /// the packets to drop. If it is empty, all packets are dropped.
    pub fn drop_packets(&self, node: usize, direction: Direction, packets: &[&str], peer: usize) {
        if !matches!(direction, Direction::Out) {
            self.add_rule(node, "INPUT", peer, &[packets, &["-j", "DROP"]].concat());
        }
        if !matches!(direction, Direction::In) {
            self.add_rule(node, "OUTPUT", peer, &[packets, &["-j", "DROP"]].concat());
        }
    }

    /// Drops all traffic between `node` and the other nodes for `duration`, and then clears the
    /// rules of `node`.
    pub fn cut_off_for(&self, node: usize, duration: Duration) {
        let peers = self
            .numbers()
            .filter(|peer| *peer != node)
            .map(|peer| self.host(peer));
        let peers = Vec::from_iter(peers).join(",");
        // A process for each peer would take long enough to prolong a short cut.
        let script = format!(
            "iptables -w -A INPUT -s {peers} -j DROP; sleep {} & \
             iptables -w -A OUTPUT -d {peers} -j DROP; wait; iptables -w -F",
            duration.as_secs_f64()
        );
        self.exec_in(node, &["sh", "-ec", &script]);
    }

    /// Sends a TCP reset in response to every packet from `peer` to the listening port of `node`.
    /// This also breaks established connections.
    pub fn refuse(&self, node: usize, peer: usize) {
        self.add_rule(node, "INPUT", peer, &[INBOUND_TCP, RST].concat());
    }

    /// Resets all connections between `node` and `peer` until the rules are cleared.
    pub fn reset(&self, node: usize, peer: usize) {
        // Exclude RST packets. Otherwise, each of the two rules would reject the RSTs that the
        // other sends.
        let not_reset = &["-p", "tcp", "!", "--tcp-flags", "RST", "RST"];
        for chain in ["INPUT", "OUTPUT"] {
            self.add_rule(node, chain, peer, &[not_reset, RST].concat());
        }
    }

    fn add_rule(&self, node: usize, chain: &str, peer: usize, rule: &[&str]) {
        let end = if chain == "INPUT" { "-s" } else { "-d" };
        self.exec_in(
            node,
            &[
                &["iptables", "-w", "-A", chain, end, &self.host(peer)],
                rule,
            ]
            .concat(),
        );
    }

    /// Clears the firewall rules on all nodes.
    pub fn clear_rules(&self) {
        for node in self.numbers() {
            self.exec_in(node, &["iptables", "-w", "-F"]);
        }
    }

    /// Returns the number of packets that the firewall rules have dropped or rejected so far, on
    /// all nodes.
    pub fn blocked_packets(&self) -> u64 {
        let listed = self
            .numbers()
            .map(|node| self.exec_in(node, &["iptables", "-w", "-nvxL"]));
        let text: String = listed.collect();
        let rules = text
            .lines()
            .filter(|line| line.contains("DROP") || line.contains("REJECT"));
        rules
            .filter_map(|rule| rule.split_whitespace().next()?.parse::<u64>().ok())
            .sum()
    }

    fn exec_in(&self, node: usize, command: &[&str]) -> String {
        ip(&[&["netns", "exec", &self.namespace(node)], command].concat())
    }

    pub fn numbers(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes
    }

    pub fn address(&self, node: usize) -> SocketAddr {
        format!("{}:{PORT}", self.host(node))
            .parse()
            .expect("node address should be valid")
    }

    pub fn host(&self, node: usize) -> String {
        format!("10.77.{}.{node}", self.number)
    }

    fn namespace(&self, node: usize) -> String {
        format!("net{}-n{node}", self.number)
    }
}

/// Runs `ip` and returns its stdout.
fn ip(arguments: &[&str]) -> String {
    let output = Command::new("ip")
        .args(arguments)
        .output()
        .expect("ip should be installed (Debian package iproute2)");
    assert!(
        output.status.success(),
        "ip {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}
