//! Which machines run and reach each other, and what gossip and the seeds' addresses tell each node.
//!
//! Gossip may be late without limit. It declares a node dead only after that node has been out of
//! reach for a lease period, unless a schedule spreads a rumor.

use shoal_replication::Instance;
use shoal_replication::timing::LEASE_MS;
use shoal_replication::views::{Contact, Health, Seed};
use shoal_types::{NodeId, UptimeMs};

use crate::packet::instance;
use crate::scenario::NODES_MAX;
use crate::set::Set;

#[derive(Clone, Default, Hash)]
pub(crate) struct Machines {
    pub(crate) running: Set,
    /// The running nodes that are not paused.
    pub(crate) awake: Set,
    pub(crate) leaving: Set,
    /// The machines that do not even refuse connections.
    pub(crate) off: Set,
    /// The machines whose next process loads a file.
    pub(crate) loading: Set,
    boots: [u8; NODES_MAX],
    stopped_at: [UptimeMs; NODES_MAX],
    /// For each node, the nodes that its messages do not reach.
    blocked: [Set; NODES_MAX],
    cut_at: UptimeMs,
    /// What gossip has last told each node about each other.
    beliefs: [[Option<(Instance, Health)>; NODES_MAX]; NODES_MAX],
    /// What each node has last found at the address of each other.
    seeds: [[Option<Seed>; NODES_MAX]; NODES_MAX],
}

impl Machines {
    pub(crate) fn instance(&self, node: u8) -> Instance {
        instance(node, self.boots[usize::from(node)].saturating_sub(1))
    }

    pub(crate) fn start(&mut self, node: u8) {
        let index = usize::from(node);
        self.boots[index] += 1;
        self.beliefs[index] = Default::default();
        self.seeds[index] = Default::default();
        self.running.insert(node);
        self.awake.insert(node);
        self.off.remove(node);
        self.loading.remove(node);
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

    pub(crate) fn cut(&mut self, now: UptimeMs, is_cut: impl Fn(u8, u8) -> bool) {
        self.cut_at = now;
        for (from, blocked) in (0..).zip(&mut self.blocked) {
            let new = (0..NODES_MAX as u8).filter(|to| from != *to && is_cut(from, *to));
            *blocked = blocked.union(new.collect());
        }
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

    /// Revises what `viewer` believes about `node`, and returns whether that has changed. Gossip takes
    /// other paths around a cut that it does not `notice`.
    pub(crate) fn revise(&mut self, now: UptimeMs, viewer: u8, node: u8, notices: bool) -> bool {
        let is_cut = notices && self.is_cut(viewer, node);
        let belief = self.beliefs[usize::from(viewer)][usize::from(node)];
        let revised = if self.awake.has(node) && !is_cut {
            Some((self.instance(node), Health::Alive))
        } else if self.loading.has(node) {
            Some((instance(node, self.boots[usize::from(node)]), Health::Alive))
        } else {
            let since = if is_cut {
                self.cut_at
            } else {
                self.stopped_at[usize::from(node)]
            };
            let is_dead = now >= since + LEASE_MS;
            belief.map(|(instance, health)| (instance, if is_dead { Health::Dead } else { health }))
        };
        self.beliefs[usize::from(viewer)][usize::from(node)] = revised;
        revised != belief
    }

    pub(crate) fn spread_rumor(&mut self, viewer: u8, node: u8, health: Health) {
        self.beliefs[usize::from(viewer)][usize::from(node)] = Some((self.instance(node), health));
    }

    pub(crate) fn contacts(&self, viewer: u8) -> impl Iterator<Item = Contact> {
        let beliefs = (0..).zip(self.beliefs[usize::from(viewer)]);
        beliefs.filter_map(|(node, belief)| {
            let (instance, health) = belief?;
            Some(Contact {
                instance,
                id: id_of(node),
                health,
            })
        })
    }

    /// Connects from `viewer` to `seed`. A machine with a file is silent, because the guarantees
    /// exclude files that are kept while another cluster serves.
    pub(crate) fn check_seed(
        &mut self,
        now: UptimeMs,
        viewer: u8,
        seed: u8,
        has_file: bool,
    ) -> Seed {
        let is_reached = !self.is_cut(viewer, seed) && !self.off.has(seed);
        let is_refused = is_reached && !self.running.has(seed) && !has_file;

        let found = match self.seeds[usize::from(viewer)][usize::from(seed)] {
            _ if is_reached && self.awake.has(seed) => Seed::Node(self.instance(seed)),
            Some(refused @ Seed::Refused { .. }) if is_refused => refused,
            _ if is_refused => Seed::Refused { since: now },
            Some(silent @ Seed::Silent { .. }) => silent,
            _ => Seed::Silent { since: now },
        };
        self.seeds[usize::from(viewer)][usize::from(seed)] = Some(found);
        found
    }
}

pub(crate) fn id_of(node: u8) -> NodeId {
    NodeId::parse(&Set::of(node).to_string()).expect("a letter is a node ID")
}
