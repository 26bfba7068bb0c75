//! How processes start and end, and what they learn from gossip, seeds and lifelines.

use std::rc::Rc;

use shoal_replication::Condition;
use shoal_replication::views::{Cause, Health, Input, View};

use super::World;
use crate::node::{Effect, Message, Node};
use crate::oracle::{Verdict, Violation};
use crate::packet::{Content, Packet, node_of};
use crate::scenario::{Fault, Files};
use crate::set::Set;

impl World<'_> {
    /// A process ends only once its file is complete.
    pub(super) fn may_start(&self, node: u8) -> bool {
        let file = self.files[usize::from(node)].as_ref();
        !self.topology.running.has(node) && file.is_none_or(|file| self.now() >= file.complete_at)
    }

    pub(super) fn boot(&mut self, node: u8) -> Verdict {
        self.topology.start(node);
        let settings = self.scenario.settings(self.topology.instance(node));
        let file = self.files[usize::from(node)].as_deref();
        let state = Node::start(&mut self.io, settings, self.scenario.shards, file);
        self.nodes[usize::from(node)] = Some(Rc::new(state));
        if self.scenario.files == Files::Loading {
            self.gossip(node)?;
        }
        self.input(node, Input::Tick)
    }

    pub(super) fn stop(&mut self, node: u8) {
        self.topology.stop(self.now(), node);
        self.nodes[usize::from(node)] = None;
        self.network.retain(|packet| node_of(packet.to) != node);
    }

    /// Stops nodes together, which write their files.
    pub(super) fn save(&mut self, nodes: Set) -> Verdict {
        nodes.iter().for_each(|node| self.write_file(node));
        if self.scenario.files == Files::Loading {
            self.topology.loading = self.topology.loading.union(nodes);
            self.spread_gossip()?;
        }
        Ok(())
    }

    fn write_file(&mut self, node: u8) {
        if self.lacks(Condition::SaveResets) {
            self.close_lifelines(node);
        }
        // An heir that has not voted keeps the file that it has found.
        if self.node(node).lifeline.last.is_some() {
            self.files[usize::from(node)] = self.node(node).clone().save().map(Rc::new);
        }
        self.stop(node);
    }

    pub(super) fn close_lifelines(&mut self, node: u8) {
        let Some(vote) = self.node(node).lifeline.last.clone() else {
            return;
        };
        for other in self.topology.running.iter().filter(|other| *other != node) {
            self.network.push(Packet {
                from: self.node(node).me,
                to: self.node(other).me,
                content: Content::Control(Message::Fin(vote.clone())),
            });
        }
    }

    /// Enough members must stay to hold every copy, unless files that cannot fail keep the others.
    pub(super) fn may_leave(&self, leaver: u8) -> bool {
        let Some(view) = self.node(leaver).control.view() else {
            return true;
        };
        let is_staying = |node: &u8| {
            !self.topology.leaving.has(*node)
                && view.roster().is_member(self.topology.instance(*node))
        };
        let staying = self
            .topology
            .running
            .iter()
            .filter(|node| *node != leaver)
            .filter(is_staying);
        let has_safe_files =
            self.scenario.has_files() && !self.scenario.faults.contains(&Fault::Disk);
        staying.count()
            >= if has_safe_files {
                1
            } else {
                self.scenario.copies.into()
            }
    }

    pub(super) fn spread_gossip(&mut self) -> Verdict {
        let old = self.network.len();
        for node in self.topology.awake.iter() {
            self.gossip(node)?;
        }
        self.settle(old, |_| true)
    }

    pub(super) fn gossip(&mut self, node: u8) -> Verdict {
        if !self.topology.awake.has(node) {
            return Ok(());
        }
        let notices = self.scenario.faults.contains(&Fault::Partition);
        let mut has_changed = false;
        for other in (0..self.scenario.nodes).filter(|other| *other != node) {
            has_changed |= self.topology.revise(self.io.now, node, other, notices);
        }
        if has_changed {
            self.input(node, Input::Gossip(self.topology.contacts(node).collect()))?;
        }
        self.check_seeds(node)
    }

    pub(super) fn spread_rumor(&mut self, viewers: Set, about: u8, health: Health) -> Verdict {
        for viewer in viewers.iter().filter(|viewer| *viewer != about) {
            self.topology.spread_rumor(viewer, about, health);
            self.input(
                viewer,
                Input::Gossip(self.topology.contacts(viewer).collect()),
            )?;
        }
        Ok(())
    }

    fn check_seeds(&mut self, node: u8) -> Verdict {
        if self.node(node).control.view().is_some() {
            return Ok(());
        }
        let others =
            (0..self.scenario.nodes).filter(|other| *other != node && self.scenario.has_seeds);
        let check = |seed: u8| {
            let has_file = self.files[usize::from(seed)].is_some();
            self.topology.check_seed(self.io.now, node, seed, has_file)
        };
        let seeds = others.map(check).collect();
        self.input(node, Input::Seeds(Some(seeds)))
    }

    /// Does what the last step of a node has asked of its machine.
    pub(super) fn follow_effects(&mut self, node: u8) -> Verdict {
        for effect in std::mem::take(&mut self.io.effects) {
            match effect {
                Effect::Voted(vote) => {
                    if !self.lacks(Condition::ConsumeFirst) {
                        self.files[usize::from(node)] = None;
                    }
                    if let Some(view) = vote.record() {
                        self.history.add_accepted(view);
                    }
                }
                Effect::Installed(view) => self.on_install(node, &view)?,
                Effect::StartOver(Cause::Fork) => return Err(Violation::Forked),
                Effect::StartOver(_) => {
                    self.files[usize::from(node)] = None;
                    self.stop(node);
                    return self.boot(node);
                }
            }
        }
        Ok(())
    }

    fn on_install(&mut self, node: u8, view: &View) -> Verdict {
        self.history.add_formed(view)?;
        if view.roster().is_member(self.node(node).me) {
            self.files[usize::from(node)] = None;
        }

        // To its clients, a later cluster is one that has lost every slot.
        if self
            .history
            .served
            .first()
            .is_some_and(|first| *first != view.cluster())
        {
            let founding = self.history.founding(view);
            let state = self.nodes[usize::from(node)].as_mut();
            let store = &mut Rc::make_mut(state.expect("the node runs")).store;
            for slot in self.scenario.all_slots() {
                store.mark_if_new(slot, founding);
            }
        }
        Ok(())
    }

    /// Checks that a node does not serve in a cluster after a later one has served.
    pub(super) fn check_cluster(&mut self, node: u8) -> Verdict {
        let serves = |node: &Node| {
            let mut slots = self.scenario.all_slots();
            let view = node
                .control
                .view()
                .filter(|_| slots.any(|slot| node.routes.is_current(self.io.now, slot)));
            view.map(|view| view.cluster())
        };
        let Some(cluster) = serves(self.node(node)).filter(|_| self.scenario.has_seeds) else {
            return Ok(());
        };
        if self.history.served.last() == Some(&cluster) {
            return Ok(());
        }
        let mut others = self
            .nodes
            .iter()
            .flatten()
            .filter_map(|other| serves(other));
        if self.history.served.contains(&cluster) || others.any(|other| other != cluster) {
            return Err(Violation::Stale);
        }

        // The coordinators of the last cluster have ended with it.
        if !self.history.served.is_empty() {
            self.oracle.forget_epochs();
            let running = self.attempts.keys().filter(|op| self.is_running(**op));
            running
                .copied()
                .collect::<Set>()
                .iter()
                .for_each(|op| self.abandon(op));
        }
        self.history.served.push(cluster);
        Ok(())
    }
}
