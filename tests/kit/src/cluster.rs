//! A test cluster of node processes, with helpers to kill, pause and restart them.
//!
//! Nodes are numbered from 1, and node 1 has the ID `n1`. A node keeps its number after it is
//! killed or leaves the cluster.

use std::net::SocketAddr;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use crate::http;
use crate::node::{Node, View};
use crate::ports::unused_address;
use crate::process::{Signal, WAIT_TIMEOUT, binary, poll, poll_every};

/// For a node that stops with the last replica of a slot. Under the default timeout, the speed of
/// the machine would decide whether that slot is lost.
pub const DRAIN_FULLY: &str = "--drain-timeout=1h";

/// A group of nodes that form one cluster.
#[derive(Default)]
pub struct Cluster {
    nodes: Vec<Node>,
    /// The path of a binary to run instead of the default `shoal` binary.
    binary: Option<String>,
}

impl std::ops::Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, number: usize) -> &Node {
        &self.nodes[number - 1]
    }
}

impl Cluster {
    /// Starts `nodes` nodes and waits until every slot is at its owners.
    pub fn start(nodes: usize) -> Cluster {
        Cluster::start_with(nodes, &[])
    }

    /// Like `start`, but passes `flags` to every node.
    pub fn start_with(nodes: usize, flags: &[&str]) -> Cluster {
        Cluster::default().grow(nodes, flags)
    }

    /// Like `start_with`, but runs the given binary.
    pub fn start_with_binary(binary: &str, nodes: usize, flags: &[&str]) -> Cluster {
        Cluster {
            binary: Some(binary.into()),
            ..Cluster::default()
        }
        .grow(nodes, flags)
    }

    fn grow(mut self, nodes: usize, flags: &[&str]) -> Cluster {
        for _ in 0..nodes {
            self.add(flags);
        }
        let timeout = WAIT_TIMEOUT * (1 + nodes as u32 / 20);
        self.wait_until_replicated(timeout);
        self
    }

    /// Starts a new node with the first node as its seed. Returns the new node's number.
    pub fn add(&mut self, flags: &[&str]) -> usize {
        let seed = self.nodes.first().map(|first| first.address.to_string());
        let mut flags = flags.to_vec();
        if let Some(seed) = &seed {
            flags.extend(["--join", seed]);
        }
        let id = format!("n{}", self.nodes.len() + 1);
        let binary = self.binary.clone().unwrap_or_else(binary);
        self.adopt(Node::start_with_command(
            &[&binary],
            &id,
            unused_address(),
            &flags,
        ))
    }

    /// Adds a node that the caller has already started. Returns the node's number.
    pub fn adopt(&mut self, node: Node) -> usize {
        self.nodes.push(node);
        self.nodes.len()
    }

    /// Replaces node `number`, which must have exited, with a node that the caller has already
    /// started.
    pub fn replace(&mut self, number: usize, node: Node) {
        self.nodes[number - 1] = node;
    }

    pub fn node(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number - 1]
    }

    /// Returns a key whose primary is the given node, according to the first node's ring.
    pub fn key_owned_by(&self, number: usize) -> String {
        let is_owner = |key: &String| self.owners_of(key)[0] == self[number].id;
        (0..1000)
            .map(|index| format!("key-{index}"))
            .find(is_owner)
            .expect("node should be the primary for one of 1000 keys")
    }

    /// Returns the IDs of the key's owners, primary first, according to the first node's ring.
    pub fn owners_of(&self, key: &str) -> Vec<String> {
        let located = self[1]
            .get(&format!("/admin/locate/{}", http::encode(key)))
            .expect(200);
        let owners = located["owners"]
            .as_array()
            .expect("owners should be an array")
            .iter();
        owners
            .map(|owner| {
                owner["node_id"]
                    .as_str()
                    .expect("node_id should be a string")
                    .to_owned()
            })
            .collect()
    }

    /// Returns the running nodes.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// Returns the addresses of the running nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.running().map(|node| node.address).collect()
    }

    /// Returns the addresses of the running nodes other than node `number`.
    pub fn addresses_except(&self, number: usize) -> Vec<SocketAddr> {
        self.addresses()
            .into_iter()
            .filter(|address| *address != self[number].address)
            .collect()
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, number: usize) {
        let node = self.node(number);
        node.process().kill();
        node.set_running(false);
    }

    /// Pauses a node with SIGSTOP.
    pub fn stop(&mut self, number: usize) {
        self.node(number).signal(Signal::STOP);
        self.node(number).set_running(false);
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&mut self, number: usize) {
        self.node(number).signal(Signal::CONT);
        self.node(number).set_running(true);
    }

    /// Starts a node's graceful shutdown with SIGTERM.
    pub fn request_shutdown(&mut self, number: usize) {
        self.node(number).signal(Signal::TERM);
    }

    /// Sends SIGTERM to a node and waits for it to exit.
    pub fn terminate(&mut self, number: usize) -> ExitStatus {
        self.request_shutdown(number);
        self.wait_for_exit(number)
    }

    /// Waits for a node to exit. The node must already be shutting down.
    pub fn wait_for_exit(&mut self, number: usize) -> ExitStatus {
        let node = self.node(number);
        node.set_running(false);
        node.process().wait(WAIT_TIMEOUT)
    }

    /// Restarts a node with the same ID, address and flags.
    pub fn restart(&mut self, number: usize) {
        self.node(number).restart();
    }

    /// Returns `true` if the cluster has converged. Every running node must be ready and use the
    /// same ring. Its member list must contain exactly the running nodes, all marked healthy.
    pub fn is_converged(&self) -> bool {
        let expected: Vec<(&str, &str)> =
            self.running().map(|node| (&*node.id, "healthy")).collect();
        self.agrees_on(&expected)
    }

    /// Returns `true` if all running nodes are ready, use the same ring, and report `members` as
    /// their member list. Each element of `members` is an `(ID, status)` pair.
    pub fn agrees_on(&self, members: &[(&str, &str)]) -> bool {
        let mut expected = members.to_vec();
        expected.sort_unstable();
        self.agrees(|view| view.statuses() == expected)
    }

    /// Returns whether the running nodes form one ring and every entry is fully replicated. Dead
    /// members are ignored.
    pub fn is_replicated(&self) -> bool {
        self.has_one_ring() && self.running().all(Node::is_ready)
    }

    /// Returns whether exactly the running nodes form one ring. Dead members are ignored.
    pub fn has_one_ring(&self) -> bool {
        let mut running: Vec<&str> = self.running().map(|node| &*node.id).collect();
        running.sort_unstable();
        // Also wait until no member is suspected of having failed. Such a member still owns its
        // slots, but may be down.
        self.agrees(|view| view.healthy() == running && !view.has_suspect())
    }

    fn agrees(&self, matches: impl Fn(&View) -> bool) -> bool {
        let mut rings = Vec::new();
        for node in self.running() {
            let Some(view) = node.view() else {
                return false;
            };
            if !matches(&view) || !view.is_settled() || !node.is_healthy() {
                return false;
            }
            rings.push(view.ring);
        }
        rings.windows(2).all(|two| two[0] == two[1])
    }

    /// Waits for `condition` and returns the elapsed time. On timeout, panics with `description`
    /// and each node's view of the cluster.
    #[track_caller]
    pub fn wait_until(
        &self,
        description: &str,
        timeout: Duration,
        condition: impl FnMut() -> bool,
    ) -> Duration {
        let started = Instant::now();
        if !poll(timeout, condition) {
            panic!(
                "timed out after {timeout:?} waiting until: {description}\n{}",
                self.describe()
            );
        }
        started.elapsed()
    }

    /// Waits for [`Cluster::is_replicated`].
    #[track_caller]
    pub fn wait_until_replicated(&self, timeout: Duration) {
        let is_replicated =
            poll_every(Duration::from_millis(100), timeout, || self.is_replicated());
        assert!(
            is_replicated,
            "not fully replicated after {timeout:?}\n{}",
            self.describe()
        );
    }

    fn describe(&self) -> String {
        let describe = |node: &Node| {
            let view = if node.is_running() {
                format!("{:?}", node.view())
            } else {
                "not running".into()
            };
            format!(
                "{} at {}: {view}\n{}\n",
                node.id,
                node.address,
                node.log().tail(8)
            )
        };
        self.nodes.iter().map(describe).collect()
    }
}
