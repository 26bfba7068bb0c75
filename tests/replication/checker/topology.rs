//! Which nodes run and reach each other, and what gossip would say about that.
//!
//! Gossip may be late without limit. It declares a node dead only after that node has been down,
//! paused or partitioned for a lease period, unless a schedule spreads a rumor.

use shoal_replication::timing::LEASE_MS;
use shoal_replication::{Instance, Status, View};
use shoal_types::UptimeMs;

use crate::packet::instance;
use crate::scenario::{Fault, NODES_MAX, Scenario};
use crate::set::Set;

#[derive(Clone, Default, Hash)]
pub(crate) struct Topology {
    /// The nodes that have started and have not left.
    pub(crate) known: Set,
    pub(crate) running: Set,
    /// The running nodes that are not paused.
    pub(crate) awake: Set,
    pub(crate) leaving: Set,
    /// The known nodes that have not been admitted yet. They do not count as running.
    pub(crate) waiting: Set,
    boots: [u8; NODES_MAX],
    stopped_at: [UptimeMs; NODES_MAX],
    /// For each node, the nodes that its messages do not reach.
    blocked: [Set; NODES_MAX],
    cut_at: UptimeMs,
    /// The nodes in the order in which the ring prefers them for the first slot.
    ring: [u8; NODES_MAX],
}

impl Topology {
    pub(crate) fn new() -> Topology {
        Topology {
            ring: std::array::from_fn(|node| node as u8),
            ..Topology::default()
        }
    }

    pub(crate) fn instance(&self, node: u8) -> Instance {
        instance(node, self.boots[usize::from(node)].saturating_sub(1))
    }

    pub(crate) fn start(&mut self, node: u8) {
        self.launch(node);
        self.admit(node);
    }

    pub(crate) fn launch(&mut self, node: u8) {
        self.boots[usize::from(node)] += 1;
        self.known.insert(node);
        self.waiting.insert(node);
    }

    pub(crate) fn admit(&mut self, node: u8) {
        self.waiting.remove(node);
        self.running.insert(node);
        self.awake.insert(node);
    }

    pub(crate) fn pause(&mut self, now: UptimeMs, node: u8) {
        self.awake.remove(node);
        self.stopped_at[usize::from(node)] = now;
    }

    pub(crate) fn stop(&mut self, now: UptimeMs, node: u8) {
        self.pause(now, node);
        self.running.remove(node);
        self.leaving.remove(node);
    }

    pub(crate) fn preferred(&self) -> u8 {
        self.ring[0]
    }

    pub(crate) fn prefer(&mut self, node: u8) {
        self.ring.sort_by_key(|other| *other != node);
    }

    pub(crate) fn block(&mut self, now: UptimeMs, from: u8, to: u8) {
        self.blocked[usize::from(from)].insert(to);
        self.cut_at = now;
    }

    pub(crate) fn reconnect(&mut self, one: u8, other: u8) {
        self.blocked[usize::from(one)].remove(other);
        self.blocked[usize::from(other)].remove(one);
    }

    pub(crate) fn heal(&mut self) {
        self.blocked = Default::default();
        self.cut_at = UptimeMs::default();
    }

    pub(crate) fn has_cut(&self) -> bool {
        self.blocked != [Set::default(); NODES_MAX]
    }

    pub(crate) fn is_cut(&self, one: u8, other: u8) -> bool {
        self.blocked[usize::from(one)].has(other) || self.blocked[usize::from(other)].has(one)
    }

    pub(crate) fn reaches(&self, from: u8, to: u8) -> bool {
        self.awake.has(to) && !self.blocked[usize::from(from)].has(to)
    }

    /// Returns the view of a node that takes some others for dead. The second slot prefers the
    /// second node of the ring.
    pub(crate) fn view(&self, scenario: &Scenario, dead: Set) -> View {
        let status = |node| match node {
            _ if dead.has(node) => Status::Dead,
            _ if self.leaving.has(node) => Status::Leaving,
            _ => Status::Alive,
        };
        let ring = self
            .ring
            .into_iter()
            .filter(|node| self.known.has(*node) && status(*node) == Status::Alive);
        let width = ring.clone().count().min(scenario.copies.into());
        let owners =
            (0..scenario.slots).flat_map(|slot| ring.clone().cycle().skip(slot).take(width));
        let nodes = self
            .known
            .iter()
            .map(|node| (self.instance(node), status(node)));
        View::new(
            nodes.collect(),
            owners.map(|node| self.instance(node)).collect(),
            width,
        )
    }

    /// Returns the nodes that gossip would now report to `viewer` as dead.
    pub(crate) fn dead(&self, scenario: &Scenario, now: UptimeMs, viewer: u8) -> Set {
        self.known
            .iter()
            .filter(|node| self.seems_dead(scenario, now, viewer, *node))
            .collect()
    }

    fn seems_dead(&self, scenario: &Scenario, now: UptimeMs, viewer: u8, node: u8) -> bool {
        if self.running.union(self.waiting).has(node) && self.is_cut(viewer, node) {
            let is_noticed = |fault| matches!(fault, &Fault::Partition | &Fault::Split);
            return scenario.faults.iter().any(is_noticed) && now >= self.cut_at + LEASE_MS;
        }
        !self.awake.union(self.waiting).has(node)
            && now >= self.stopped_at[usize::from(node)] + LEASE_MS
    }
}
