//! Nodes that save a file when they stop, and wait for each other before they are admitted.
//!
//! A node that waits is known to gossip, but has no [`Node`] yet.

use std::rc::Rc;
use std::sync::Arc;

use shoal_replication::control::Input;
use shoal_replication::logs::Saved;
use shoal_replication::restart::{Header, Restore};
use shoal_replication::{Condition, Config, Status, View};
use shoal_types::{NodeId, Slot};

use super::World;
use crate::action::Action;
use crate::data::Store;
use crate::node::Node;
use crate::oracle::Verdict;
use crate::packet::node_of;
use crate::scenario::Fault;
use crate::set::Set;

/// The heartbeats for which the nodes of a stopping cluster run on without their links.
const EXIT_BEATS: usize = 6;

#[derive(Clone, Hash)]
pub(crate) struct File {
    pub(crate) header: Header,
    pub(crate) replicas: Vec<(Slot, Saved<Store>)>,
    pub(crate) store: Store,
}

impl World<'_> {
    /// The nodes stop together.
    pub(super) fn shut_down(&mut self, nodes: Set) -> Verdict {
        for node in nodes.iter() {
            self.note_members(node);
            let me = self.node(node).me;
            let alone = View::new(vec![(me, Status::Leaving)], Vec::new(), 0);
            self.input(node, Input::Exit)?;
            self.input(node, Input::View(Arc::new(alone)))?;
        }

        let cut = self.topology.clone();
        self.cut(|from, to| from != to && (nodes.has(from) || nodes.has(to)));
        for _ in 0..EXIT_BEATS {
            self.beat(|_| true)?;
        }
        self.topology = cut;

        let is_whole_cluster = nodes == self.topology.running;
        for node in nodes.iter() {
            self.save(node);
        }
        if is_whole_cluster {
            self.forget_cluster();
        }
        Ok(())
    }

    /// Keys can be lost if nodes stop again before they are ready.
    pub(super) fn may_shut_down(&self, nodes: Set) -> bool {
        let may_stay = self.scenario.faults.contains(&Fault::Straggler);
        let is_ready = self.topology.waiting.len() == 0
            && self.running().all(|node| !node.control.is_starting());
        nodes.iter().all(|node| self.topology.awake.has(node))
            && (may_stay || nodes == self.topology.running)
            && (is_ready || self.scenario.may_lose)
    }

    /// Notes whether a node that has restored no rows hears fewer nodes than the quorum, while one
    /// may have missed an election. See "A fork" in `docs/guarantees.md`.
    pub(super) fn check_for_fork(&mut self) {
        if !self.scenario.faults.contains(&Fault::Straggler) {
            return;
        }
        let is_starting = |node: &u8| self.node(*node).control.is_starting();
        let running = self.topology.running.iter();
        let started = running.filter(|node| !is_starting(node)).collect();
        let may_fork = |node: u8| {
            self.rowless.has(node)
                && is_starting(&node)
                && usize::from(self.reachable(node, started).len()) < self.scenario.quorum
        };
        if self.topology.running.iter().any(may_fork) {
            self.oracle.was_split = true;
            self.oracle.has_dead_branch = true;
        }
    }

    pub(super) fn cut_power(&mut self) {
        for node in self.topology.running.iter() {
            self.stop(node);
        }
        self.forget_cluster();
    }

    /// The next cluster knows no node of this one, and may have lower epochs.
    fn forget_cluster(&mut self) {
        self.topology.known = self.topology.waiting;
        self.oracle.forget_epochs();

        // See "A warm restart" in `docs/guarantees.md`.
        self.oracle.has_dead_branch |= self.has_outsider
            && !self.scenario.is_strict()
            && !self.scenario.faults.contains(&Fault::Amnesia);
    }

    /// Stops a node, which writes its file if the scenario has restarts.
    pub(super) fn save(&mut self, node: u8) {
        if self.scenario.has_restarts() {
            let now = self.now();
            let file = self.node(node).clone().save(id_of(node), now);
            self.files[usize::from(node)] = Some(Rc::new(file));
        }
        self.stop(node);
    }

    /// Puts the members that a node sees on its roster.
    pub(super) fn note_members(&mut self, node: u8) {
        if !self.scenario.has_restarts() {
            return;
        }
        let now = self.now();
        let members = self.reachable(node, self.topology.running);
        let state = self.nodes[usize::from(node)].as_mut();
        let Node { roster, config, .. } = Rc::make_mut(state.expect("the node runs"));
        for member in members.iter() {
            roster.note(&id_of(member), now, config);
        }
    }

    pub(super) fn launch(&mut self, node: u8) {
        self.topology.launch(node);
        let config = self.scenario.config(self.topology.instance(node));
        let file = self.files[usize::from(node)].as_ref();
        self.restores[usize::from(node)] =
            file.map(|file| Restore::new(config, id_of(node), file.header.clone()));
    }

    /// A node asks its peers for their offers, and stops waiting if it may.
    pub(super) fn collect_offers(&mut self, node: u8) {
        let Some(mut restore) = self.restores[usize::from(node)].clone() else {
            return;
        };
        for peer in self.reachable(node, self.topology.waiting).iter() {
            let offer = self.restores[usize::from(peer)].as_ref();
            let instance = self.topology.instance(peer);
            restore.record(instance, id_of(peer), offer.map(Restore::offer));
        }

        let may_time_out = self.scenario.faults.contains(&Fault::Absence);
        if self.could_bootstrap(node) && (may_time_out || restore.missing().is_empty()) {
            restore.end_wait();
        }
        self.restores[usize::from(node)] = Some(restore);
    }

    /// Gossip shows each waiting node which of its peers have gone, restarted or are cut off.
    pub(super) fn drop_offers(&mut self) {
        for node in self.topology.waiting.iter() {
            let peers = self.reachable(node, self.topology.waiting.union(self.topology.running));
            if let Some(restore) = &mut self.restores[usize::from(node)] {
                restore.retain(|peer| {
                    peers.has(node_of(peer)) && self.topology.instance(node_of(peer)) == peer
                });
            }
        }
    }

    pub(super) fn may_enter(&self, node: u8) -> bool {
        let is_ready = |node: u8| {
            let restore = self.restores[usize::from(node)].as_ref();
            restore.is_none_or(Restore::is_ready)
        };
        let peers = self.reachable(node, self.topology.waiting);
        let may_bootstrap =
            self.could_bootstrap(node) && is_ready(node) && peers.iter().all(is_ready);
        self.topology.waiting.has(node)
            && (may_bootstrap || self.reachable(node, self.topology.awake).len() > 0)
    }

    /// A waiting node is admitted.
    pub(super) fn enter(&mut self, node: u8) -> Verdict {
        self.topology.admit(node);
        self.admissions += 1;
        let config = Config {
            // Each admission takes longer than all elections of a schedule.
            started_unix_s: 100 * self.admissions,
            ..self.scenario.config(self.topology.instance(node))
        };

        let restore = self.restores[usize::from(node)].take();
        let file = self.files[usize::from(node)].clone();
        if self.scenario.without != Some(Condition::ConsumeFirst) {
            self.files[usize::from(node)] = None;
        }

        let present = self.topology.running.union(self.topology.waiting);
        self.has_outsider |= file.is_none() && present != self.scenario.all();
        let has_rows = restore.as_ref().is_some_and(Restore::is_ready)
            && file.iter().all(|file| !file.header.rows.contains(&None));
        if has_rows {
            self.rowless.remove(node);
        } else {
            self.rowless.insert(node);
        }

        let view = Arc::new(self.topology.view(self.scenario, self.dead(node)));
        let saved = restore.as_ref().zip(file.as_deref());
        let state = Node::start(&mut self.io, config, self.scenario.shards, view, saved);
        self.nodes[usize::from(node)] = Some(Rc::new(state));
        for member in self.topology.awake.iter() {
            self.note_members(member);
        }
        self.begin_split();
        self.check_for_fork();
        self.with_node(node, |_, _| {})
    }

    /// Starts those of `nodes` that are down, and admits the waiting ones that can be.
    pub(super) fn restart(&mut self, nodes: Set) -> Verdict {
        for node in nodes.iter() {
            if self.allows(Action::Launch(node)) {
                self.launch(node);
            }
        }
        self.drop_offers();
        for node in self.topology.waiting.iter() {
            self.collect_offers(node);
        }
        for node in nodes.iter() {
            if self.may_enter(node) {
                self.enter(node)?;
            }
        }
        Ok(())
    }

    fn could_bootstrap(&self, node: u8) -> bool {
        let peers = self.reachable(node, self.topology.waiting);
        self.reachable(node, self.topology.running).len() == 0
            && usize::from(peers.len()) + 1 >= self.scenario.quorum
    }

    /// Returns the other nodes among `nodes` that are not cut off from `node`.
    fn reachable(&self, node: u8, nodes: Set) -> Set {
        let others = nodes.iter().filter(|other| *other != node);
        others
            .filter(|other| !self.topology.is_cut(node, *other))
            .collect()
    }
}

fn id_of(node: u8) -> NodeId {
    NodeId::parse(&Set::of(node).to_string()).expect("a letter is a node ID")
}
