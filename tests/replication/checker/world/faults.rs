//! Starts, stops, cuts and gossip, and when they amount to a partition.

use std::rc::Rc;
use std::sync::Arc;

use shoal_replication::{Row, Status, control};
use shoal_types::Slot;

use super::{World, all_equal};
use crate::action::Action;
use crate::node::Node;
use crate::oracle::Verdict;
use crate::packet::node_of;
use crate::scenario::Fault;
use crate::set::Set;

impl World<'_> {
    pub(super) fn create(&mut self, node: u8) {
        let view = Arc::new(self.topology.view(self.scenario, self.dead(node)));
        let config = self.scenario.config(self.topology.instance(node));
        self.nodes[usize::from(node)] = Some(Rc::new(Node::start(
            &mut self.io,
            config,
            self.scenario.shards,
            view,
            None,
        )));
    }

    pub(super) fn boot(&mut self, node: u8) -> Verdict {
        self.topology.start(node);
        self.create(node);
        self.begin_split();
        if self.scenario.faults.contains(&Fault::Fork) && !self.node(node).control.is_starting() {
            self.begin_fork(node);
        }
        self.with_node(node, |_, _| {})
    }

    pub(super) fn stop(&mut self, node: u8) {
        self.oracle.has_dead_branch |= self.scenario.is_strict() && self.oracle.split.len() > 0;
        self.topology.stop(self.now(), node);
        self.nodes[usize::from(node)] = None;
        self.network.retain(|packet| node_of(packet.to) != node);
    }

    pub(super) fn revise(&mut self, node: u8, about: u8) -> Verdict {
        let is_dead = |other: &u8| {
            if *other == about {
                self.dead(node).has(about)
            } else {
                self.takes_for_dead(node, *other)
            }
        };
        self.gossip(node, (0..self.scenario.nodes).filter(is_dead).collect())
    }

    pub(super) fn spread_gossip(&mut self) -> Verdict {
        let old = self.network.len();
        self.perform(Action::Gossip(self.topology.awake))?;
        self.settle(old, |_| true)
    }

    pub(super) fn gossip(&mut self, node: u8, dead: Set) -> Verdict {
        let view = self.topology.view(self.scenario, dead);
        if !self.topology.awake.has(node) || view == *self.node(node).view {
            return Ok(());
        }
        let view = Arc::new(view);
        self.note_members(node);
        self.with_node(node, |node, _| node.view = view.clone())?;
        self.begin_split();
        self.input(node, control::Input::View(view))
    }

    pub(super) fn may_exit(&self, leaver: u8) -> bool {
        let others = || self.topology.running.iter().filter(|node| *node != leaver);
        let knows = |node, other| {
            node != other
                && self
                    .node(node)
                    .view
                    .status(self.topology.instance(other))
                    .is_some()
        };
        let is_stranded =
            |node| self.takes_for_dead(leaver, node) && !others().any(|other| knows(node, other));
        self.node(leaver).control.is_drained()
            && (self.scenario.faults.contains(&Fault::Stranding) || !others().any(is_stranded))
    }

    /// Cutting off a node that gossip takes for dead is a partition, so only scenarios with
    /// partitions do it.
    pub(super) fn may_cut(&self) -> bool {
        self.scenario.faults.contains(&Fault::Partition) || !self.has_false_death(|_, _| true)
    }

    pub(super) fn cut(&mut self, is_cut: impl Fn(u8, u8) -> bool) {
        for from in 0..self.scenario.nodes {
            for to in (0..self.scenario.nodes).filter(|to| is_cut(from, *to)) {
                self.topology.block(self.io.now, from, to);
            }
        }
        self.begin_split();
    }

    /// Returns whether a node takes a running one for dead, among the pairs that count.
    fn has_false_death(&self, counts: impl Fn(u8, u8) -> bool) -> bool {
        let running = self.topology.running;
        running.iter().any(|viewer| {
            running
                .iter()
                .any(|node| counts(viewer, node) && self.takes_for_dead(viewer, node))
        })
    }

    fn takes_for_dead(&self, viewer: u8, node: u8) -> bool {
        self.node(viewer).view.status(self.topology.instance(node)) == Some(Status::Dead)
    }

    pub(super) fn dead(&self, viewer: u8) -> Set {
        self.topology.dead(self.scenario, self.now(), viewer)
    }

    pub(super) fn begin_split(&mut self) {
        if !self.scenario.is_strict()
            && self.has_false_death(|viewer, node| self.topology.is_cut(viewer, node))
        {
            self.split();
        }
    }

    /// Notes whether a node that has just finished its start can fork the cluster. See "A fork" in
    /// `docs/guarantees.md`.
    pub(super) fn begin_fork(&mut self, node: u8) {
        let is_heard = |other: &u8| {
            *other != node
                && !self.takes_for_dead(node, *other)
                && !self.node(*other).control.is_starting()
        };
        if self.topology.running.iter().filter(is_heard).count() >= self.scenario.quorum {
            return;
        }

        for slot in self.scenario.all_slots() {
            let row_of = |node: &Node| node.routes.row(slot).map(|row| row.epoch);
            let own = row_of(self.node(node));
            let last = self.last_rows[slot.index()];
            if own < last {
                // A witness's row alone looks like one that has never served (`HighestRow`).
                let has_survivor = self.running().any(|other| {
                    let row = other.routes.row(slot);
                    row_of(other) == last && row.is_some_and(|row| self.has_running_member(row))
                });
                self.oracle.has_dead_branch |= !has_survivor;
                self.oracle.has_old_branch |= own.is_some();
                self.split();
            }
        }
    }

    fn has_running_member(&self, row: &Row) -> bool {
        let mut running = self.topology.running.iter();
        running.any(|node| row.isr.contains(&self.topology.instance(node)))
    }

    fn split(&mut self) {
        self.oracle.split = (0..self.scenario.slots as u8).collect();
        self.oracle.was_split = true;
    }

    pub(super) fn end_split(&mut self) -> Verdict {
        if self.oracle.split.len() == 0
            || self.topology.has_cut()
            || self.has_false_death(|_, _| true)
        {
            return Ok(());
        }
        let is_merged = |slot| {
            self.has_one_row(slot) && self.running().all(|node| node.control.elections() == 0)
        };
        let split = self
            .scenario
            .all_slots()
            .filter(|slot| !is_merged(*slot))
            .map(|slot| slot.index() as u8);
        self.oracle.split = split.filter(|slot| self.oracle.split.has(*slot)).collect();
        self.check_all()
    }

    pub(super) fn has_one_row(&self, slot: Slot) -> bool {
        all_equal(
            self.running()
                .map(|node| node.routes.row(slot).map(|row| row.epoch)),
        )
    }
}
