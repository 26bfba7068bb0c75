//! The simulated cluster: its clock, its nodes, and what can happen to them.
//!
//! Invariant: a run depends only on its seed.

use std::collections::BTreeMap;
use std::num::NonZeroU8;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use shoal_replication::logs::RequestId;
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_replication::{Config, Instance};
use shoal_ring::Ring;
use shoal_types::Slot;

use crate::control::{self, Input};
use crate::coordinator::Operation;
use crate::gossip::{Belief, Gossip, Status, node_id};
use crate::network::Fault;
use crate::node::{Node, World};
use crate::{Host, Ms, host_of, instance_on};

#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) setup: Setup,
    pub(crate) world: World,
    pub(crate) rng: SmallRng,
    gossip: Gossip,
    nodes: Vec<Option<Node>>,
    /// What gossip says about each host, if it is neither paused nor cut off.
    facts: Vec<Belief>,
    is_paused: Vec<bool>,
    is_cut_off: Vec<bool>,
    next_turns: Vec<Ms>,
    /// Until when each host gets no CPU, which gossip does not notice.
    pub(crate) starved_until: Vec<Ms>,
    /// Whether gossip and the monitor have yet to hear of a fault.
    has_changed: bool,
}

pub(crate) struct FinalRing(Vec<Vec<Instance>>);

impl FinalRing {
    pub(crate) fn owners(&self, slot: Slot) -> &[Instance] {
        &self.0[slot.index()]
    }
}

impl Cluster {
    /// Creates the hosts, with no node on them.
    pub(crate) fn new(setup: Setup, seed: u64) -> Cluster {
        let hosts = setup.hosts();
        Cluster {
            setup,
            world: World::new(hosts),
            rng: SmallRng::seed_from_u64(seed),
            gossip: Gossip::new(setup),
            nodes: vec![None; hosts],
            facts: vec![None; hosts],
            is_paused: vec![false; hosts],
            is_cut_off: vec![false; hosts],
            next_turns: vec![Ms::MAX; hosts],
            starved_until: vec![0; hosts],
            has_changed: false,
        }
    }

    /// Runs one millisecond. Only the nodes that have an input or a timer take a turn, in random
    /// order.
    pub(crate) fn step(&mut self) {
        if std::mem::take(&mut self.has_changed) {
            self.announce_change();
        }
        self.world.now += 1;
        let now = self.world.now;
        for host in self.gossip.advance(now) {
            self.tell_gossip(host);
        }
        for host in self.world.network.advance(now) {
            self.next_turns[host] = now;
        }
        let is_due = |host: &Host| {
            self.next_turns[*host].max(self.starved_until[*host]) <= now && !self.is_paused[*host]
        };
        let mut due: Vec<Host> = (0..self.nodes.len()).filter(is_due).collect();
        due.shuffle(&mut self.rng);
        for host in due {
            self.next_turns[host] = self.nodes[host]
                .as_mut()
                .map_or(Ms::MAX, |node| node.turn(&mut self.world));
            if self.nodes[host].as_ref().is_some_and(Node::has_ended) {
                self.crash(host);
                self.start(&[host]);
            }
        }
        self.measure();
    }

    /// Starts nodes that know each other and all running nodes.
    pub(crate) fn start(&mut self, hosts: &[Host]) {
        self.start_knowing(hosts, self.facts.clone());
    }

    /// Starts nodes that know only each other at first.
    pub(crate) fn start_apart(&mut self, hosts: &[Host]) {
        self.start_knowing(hosts, vec![None; self.nodes.len()]);
    }

    pub(crate) fn crash(&mut self, host: Host) {
        self.set_fact(host, Some((self.node(host).me, Status::Dead)));
        self.nodes[host] = None;
    }

    /// Takes a node out of the ring. It runs until [`Cluster::exit`].
    pub(crate) fn leave(&mut self, host: Host) {
        self.set_fact(host, Some((self.node(host).me, Status::Leaving)));
    }

    pub(crate) fn exit(&mut self, host: Host) {
        self.set_fact(host, None);
        self.nodes[host] = None;
    }

    pub(crate) fn pause(&mut self, host: Host) {
        self.is_paused[host] = true;
        self.has_changed = true;
    }

    pub(crate) fn resume(&mut self, host: Host) {
        self.is_paused[host] = false;
        self.has_changed = true;
    }

    /// Impairs the links between two groups, without gossip noticing.
    pub(crate) fn impair(&mut self, fault: Fault, these: &[Host], those: &[Host]) {
        self.world
            .network
            .impair(fault, [these.to_vec(), those.to_vec()]);
        self.has_changed = true;
    }

    /// Partitions the network. The monitor measures the side without `hosts`.
    pub(crate) fn cut_off(&mut self, fault: Fault, hosts: &[Host]) {
        for host in hosts {
            self.is_cut_off[*host] = true;
        }
        self.impair(fault, hosts, &self.hosts_except(hosts));
    }

    pub(crate) fn heal(&mut self) {
        self.world.network.heal();
        self.is_cut_off.fill(false);
        self.has_changed = true;
    }

    pub(crate) fn tell(&mut self, host: Host, input: Input) {
        if let Some(node) = &mut self.nodes[host] {
            node.inputs.push_back(input);
            self.next_turns[host] = self.world.now;
        }
    }

    pub(crate) fn submit(&mut self, host: Host, operation: Operation) -> RequestId {
        self.next_turns[host] = self.world.now;
        self.nodes[host]
            .as_mut()
            .expect("a running coordinator")
            .coordinator
            .submit(operation)
    }

    pub(crate) fn node(&self, host: Host) -> &Node {
        self.nodes[host].as_ref().expect("a running node")
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    /// Returns the other hosts that have a node.
    pub(crate) fn hosts_except(&self, hosts: &[Host]) -> Vec<Host> {
        self.nodes()
            .map(|node| host_of(node.me))
            .filter(|host| !hosts.contains(host))
            .collect()
    }

    /// Returns the owners of each slot once gossip has converged, if no node is paused or cut off.
    pub(crate) fn final_ring(&self) -> FinalRing {
        let facts = self.facts.iter().flatten();
        let alive = facts.filter(|(_, status)| *status == Status::Alive);
        let members = BTreeMap::from_iter(alive.map(|(node, _)| (node_id(host_of(*node)), *node)));
        let zones = members
            .iter()
            .map(|(id, node)| (id.clone(), self.setup.zone(host_of(*node))));

        let ring = Ring::with_zones(&zones.collect(), self.setup.copies());
        let owners = |slot| ring.owners(slot).map(|id| members[id]).collect();
        FinalRing(Slot::all().map(owners).collect())
    }

    /// Returns whether gossip has converged, and every node serves all of its slots.
    pub(crate) fn is_healthy(&self) -> bool {
        !self.has_changed
            && self.gossip.has_converged(self.world.now)
            && self.nodes().all(Node::has_its_slots)
    }

    /// Returns whether no attempt or transfer is left, and the views on each side of a partition
    /// are equal.
    pub(crate) fn is_settled(&self) -> bool {
        let mut views = [None; 2];
        let is_done = |node: &Node| {
            let side = usize::from(self.is_cut_off[host_of(node.me)]);
            let view = node.view_epoch();
            node.control.is_idle() && view == *views[side].get_or_insert(view)
        };
        self.nodes().all(is_done) && self.is_healthy()
    }

    fn start_knowing(&mut self, hosts: &[Host], mut beliefs: Vec<Belief>) {
        let instances: Vec<Instance> = hosts
            .iter()
            .map(|host| instance_on(*host, self.rng.random()))
            .collect();
        for me in &instances {
            beliefs[host_of(*me)] = Some((*me, Status::Alive));
        }
        for me in instances {
            let host = host_of(me);
            let config = Config {
                quorum: self.setup.quorum,
                ..Config::new(me, self.setup.copies())
            };
            self.gossip.start(host, &beliefs);
            let delay = self.rng.random_range(0..HEARTBEAT_MS);
            let started = (self.world.now + delay).next_multiple_of(self.setup.phase_ms());
            let control = control::start(config, self.setup);
            self.nodes[host] = Some(Node::new(started, config, self.setup.shards(), control));
            self.tell_gossip(host);
            self.next_turns[host] = started;
            self.set_fact(host, beliefs[host]);
        }
    }

    fn tell_gossip(&mut self, host: Host) {
        for input in control::gossip(host, self.gossip.beliefs(host)) {
            self.tell(host, input);
        }
    }

    fn set_fact(&mut self, host: Host, fact: Belief) {
        self.facts[host] = fact;
        self.has_changed = true;
    }

    fn announce_change(&mut self) {
        self.world.monitor.on_fault(self.world.now);
        self.measure();
        for observer in self.hosts_except(&[]) {
            let facts: Vec<Belief> = (0..self.nodes.len())
                .map(|host| self.observe(observer, host))
                .collect();
            self.gossip
                .spread(self.world.now, &mut self.rng, observer, &facts);
        }
    }

    fn observe(&self, observer: Host, host: Host) -> Belief {
        let (node, status) = self.facts[host]?;
        let is_reachable =
            !self.is_paused[host] && self.is_cut_off[host] == self.is_cut_off[observer];
        Some((
            node,
            if is_reachable || host == observer {
                status
            } else {
                Status::Dead
            },
        ))
    }

    fn measure(&mut self) {
        self.world
            .monitor
            .measure(self.world.now, |primary, member| {
                let host = host_of(member);
                self.nodes[host]
                    .as_ref()
                    .is_some_and(|node| node.me == member)
                    && !self.is_paused[host]
                    && !self.is_cut_off[host]
                    && self.world.network.carries_writes(host_of(primary), host)
            });
    }
}

/// The size and the settings of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Setup {
    pub(crate) nodes: usize,
    pub(crate) copies: u8,
    pub(crate) quorum: usize,
    /// The number of zones, or `None` if each host is its own.
    pub(crate) zones: Option<usize>,
}

impl Setup {
    pub(crate) const fn of(nodes: usize) -> Setup {
        Setup {
            nodes,
            copies: 2,
            quorum: 0,
            zones: None,
        }
    }

    /// The last host is a spare, for a node that joins.
    pub(crate) fn hosts(self) -> usize {
        self.nodes + 1
    }

    pub(crate) fn copies(self) -> NonZeroU8 {
        NonZeroU8::new(self.copies).expect("at least one copy")
    }

    pub(crate) fn zone(self, host: Host) -> usize {
        self.zones.map_or(host, |zones| host % zones)
    }

    pub(crate) fn is_large(self) -> bool {
        self.nodes > 10
    }

    /// Nodes start, and thus send heartbeats, at multiples of this time. A node of a large cluster
    /// then gets many leases in one turn, which takes fewer cache misses.
    fn phase_ms(self) -> Ms {
        if self.is_large() { HEARTBEAT_MS / 4 } else { 1 }
    }

    fn shards(self) -> usize {
        if self.is_large() { 1 } else { 4 }
    }
}
