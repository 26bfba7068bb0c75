//! The state of a whole cluster, and what each action does to it.
//!
//! The network delays, reorders, duplicates and loses packets without limit. Invariant: the oracle
//! checks a node after each of its steps, and all nodes whenever a client learns something.

mod clients;
mod history;
mod network;
mod operations;
mod phases;
mod processes;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use shoal_replication::timing::{FORGET_MS, GATHER_MS, HEARTBEAT_MS, Multiplier};
use shoal_replication::transaction::Step;
use shoal_replication::views::{Health, Input, Memory, Stage};
use shoal_replication::{Condition, Instance};
use shoal_types::{Room, UptimeMs};

use self::history::History;
use crate::action::Action;
use crate::machines::Machines;
use crate::node::{File, Io, Node, is_fin};
use crate::oracle::{Oracle, Verdict};
use crate::packet::{Packet, node_of};
use crate::scenario::{Budget, NODES_MAX, Scenario};
use crate::set::Set;
use crate::transaction::Attempt;

/// The coordinator of all operations, and that of the initial writes. They never fail.
const CLIENT: Instance = Instance(1);
const LOADER: Instance = Instance(2);

#[derive(Clone)]
pub(crate) struct World<'a> {
    pub(crate) scenario: &'a Scenario,
    pub(crate) oracle: Oracle,
    /// In the order of sending.
    pub(crate) network: Vec<Packet>,
    /// The transactions that have not ended, by their operation.
    attempts: BTreeMap<u8, Attempt>,
    /// The transactions whose coordinators have crashed.
    crashed: Set,
    topology: Machines,
    nodes: [Option<Rc<Node>>; NODES_MAX],
    files: [Option<Rc<File>>; NODES_MAX],
    history: History,
    /// How often the ring has preferred another node.
    preferences: u8,
    /// The nodes whose threads do not get each other's messages at once.
    slow: Set,
    budget: Budget,
    /// Whether to print each packet that arrives.
    pub(crate) is_traced: bool,
    io: Io,
}

impl<'a> World<'a> {
    /// Starts a cluster, and fills it.
    pub(crate) fn new(scenario: &'a Scenario) -> World<'a> {
        let first = |(number, op): (u8, &_)| Some((number, Attempt::first(number, *op)?));
        let mut world = World {
            scenario,
            oracle: Oracle::default(),
            network: Vec::new(),
            attempts: (0..).zip(scenario.ops).filter_map(first).collect(),
            crashed: Set::default(),
            topology: Machines::default(),
            nodes: Default::default(),
            files: Default::default(),
            history: History::default(),
            preferences: 0,
            slow: Set::default(),
            budget: scenario.budget,
            is_traced: false,
            io: Io::default(),
        };
        world.form().expect("a new cluster should be correct");
        world
    }

    pub(crate) fn now(&self) -> UptimeMs {
        self.io.now
    }

    pub(crate) fn node(&self, node: u8) -> &Node {
        self.nodes[usize::from(node)]
            .as_ref()
            .expect("the node runs")
    }

    pub(crate) fn awake(&self) -> impl Iterator<Item = &Node> {
        self.topology.awake.iter().map(|node| self.node(node))
    }

    pub(crate) fn allows(&self, action: Action) -> bool {
        let Machines {
            running,
            awake,
            leaving,
            ..
        } = self.topology;
        let file = |node: u8| {
            self.files[usize::from(node)]
                .as_ref()
                .filter(|_| !running.has(node))
        };
        let mut budget = self.budget;
        if budget
            .account(self.scenario, action)
            .is_some_and(|left| *left == 0)
        {
            return false;
        }

        match action {
            Action::Deliver(label) => self
                .find(label)
                .is_some_and(|index| self.is_deliverable(index)),
            Action::Lose(label) | Action::Duplicate(label) => self
                .find(label)
                .is_some_and(|index| !self.network[index].content.is_local()),
            Action::Spread(node, kind) => self
                .network
                .iter()
                .any(|packet| is_of_kind(packet, node, kind)),
            Action::Settle(_)
            | Action::Blink
            | Action::Wait(_)
            | Action::Run(_)
            | Action::Gossip(_)
            | Action::Stabilize
            | Action::Outage
            | Action::CutOff(_)
            | Action::Firewall(_)
            | Action::Endure
            | Action::Recover => true,
            Action::Submit { op, node }
            | Action::Call { op, node }
            | Action::Admit { op, node }
            | Action::Delay { op, node } => self.may_submit(op, node),
            Action::TimeOut(op) => self.step_of(op) == Some(Step::Prepare),
            Action::GiveUp(op) => {
                matches!(self.step_of(op), Some(Step::Decide(_) | Step::End(_)))
                    && !self.attempts[&op].has_given_up
            }
            Action::Answer { op, node } => running.has(node) && self.open(op).is_some(),
            Action::Abandon(op) => self.is_running(op) && self.crashed.len() == 0,
            Action::Propose(node)
            | Action::Prefer(node)
            | Action::Exclude(node)
            | Action::Memory(node, _)
            | Action::Multiply(node, _)
            | Action::Reset(node)
            | Action::Pause(node) => awake.has(node),
            Action::ProposeWithout(node, nodes) => awake.has(node) && !nodes.has(node),
            Action::Rumor { node, about } => awake.has(node) && node != about,
            Action::Slow(node) => !self.slow.has(node),
            Action::Evict { node, key } | Action::Expire { node, key } => {
                awake.has(node) && self.node(node).store.entry(key).value.count() > 0
            }
            Action::Start(node) => self.may_start(node),
            Action::Leave(node) => awake.has(node) && !leaving.has(node) && self.may_leave(node),
            Action::Resign(node) => awake.has(node) && leaving.has(node),
            Action::Exit(node) => {
                awake.has(node) && leaving.has(node) && self.node(node).control.has_left()
            }
            Action::Save(nodes) => nodes.iter().all(|node| awake.has(node)),
            Action::LoseFile(node) | Action::Truncate(node) => file(node).is_some(),
            Action::Kill(node) | Action::Vanish(node) => running.has(node),
            Action::Resume(node) => running.has(node) && !awake.has(node),
            Action::Break(one, other) => one < other,
            Action::Block(from, to) => from != to,
            Action::Heal => self.topology.has_cut(),
        }
    }

    /// Takes an action that the world [allows](World::allows).
    pub(crate) fn step(&mut self, action: Action) -> Verdict {
        if let Some(left) = self.budget.account(self.scenario, action) {
            *left -= 1;
        }
        self.perform(action)?;
        if self.scenario.is_exhaustive {
            self.take_shortcuts(0)?;
            crate::search::normalize(&mut self.network);
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) -> Verdict {
        let now = self.now();
        let index_of = |label| self.find(label).expect("it is allowed");
        match action {
            Action::Deliver(label) => self.deliver(index_of(label))?,
            Action::Lose(label) if self.is_prompt(&self.network[index_of(label)]) => {}
            Action::Lose(label) => _ = self.network.remove(index_of(label)),
            Action::Duplicate(label) => self.network.push(self.network[index_of(label)].clone()),
            Action::Settle(nodes) => {
                self.settle(0, |packet| {
                    nodes.has(node_of(packet.from)) && nodes.has(node_of(packet.to))
                })?;
            }
            Action::Spread(node, kind) => {
                self.settle(0, |packet| is_of_kind(packet, node, kind))?;
            }
            Action::Blink => self.pass(GATHER_MS + 5, |_| false)?,
            Action::Wait(beats) => self.pass(u64::from(beats) * HEARTBEAT_MS, |packet| {
                packet.content.is_lease()
            })?,
            Action::Run(beats) => self.pass(u64::from(beats) * HEARTBEAT_MS, |_| true)?,
            Action::Outage => {
                self.io.now = now + FORGET_MS;
                for node in self.topology.awake.iter() {
                    self.input(node, Input::Tick)?;
                }
            }
            Action::Stabilize => {
                self.perform(Action::Run(3))?;
                self.spread_gossip()?;
                self.perform(Action::Run(3))?;
            }

            Action::Submit { op, node } => {
                self.submit(op, node);
                self.deliver(self.network.len() - 1)?;
            }
            Action::Admit { op, node } => self.admit(op, node)?,
            Action::Call { op, node } => self.call(op, node)?,
            Action::Delay { op, node } => self.submit(op, node),
            Action::TimeOut(op) => self
                .attempts
                .get_mut(&op)
                .expect("it is allowed")
                .time_out(),
            Action::GiveUp(op) => self.give_up(op)?,
            Action::Answer { op, node } => self.answer_poll(op, node),
            Action::Abandon(op) => self.abandon(op),

            Action::Propose(node) => self.input(node, Input::Propose(Vec::new()))?,
            Action::ProposeWithout(node, nodes) => {
                let suspects = nodes.iter().map(|other| self.topology.instance(other));
                self.input(node, Input::Propose(suspects.collect()))?;
            }
            Action::Prefer(node) => {
                self.preferences += 1;
                self.input(
                    node,
                    Input::Describe(self.scenario.member(self.node(node).me, self.preferences)),
                )?;
            }
            Action::Gossip(nodes) => {
                for node in nodes.iter() {
                    self.gossip(node)?;
                }
            }
            Action::Rumor { node, about } => {
                self.spread_rumor(Set::of(node), about, Health::Dead)?;
            }
            Action::Exclude(node) => {
                self.spread_rumor(self.topology.awake, node, Health::Excluded)?;
            }
            Action::Slow(node) => self.slow.insert(node),
            Action::Evict { node, key } => self.with_node(node, |node, io| node.evict(io, key))?,
            Action::Expire { node, key } => {
                self.with_node(node, |node, io| node.expire(io, key))?;
            }
            Action::Memory(node, memory) => {
                let is_full = memory == Memory::Exhausted;
                self.input(node, Input::Memory(memory))?;
                self.input(
                    node,
                    Input::Room(if is_full {
                        Room::of(0)
                    } else {
                        Room::UNLIMITED
                    }),
                )?;
            }
            Action::Multiply(node, factor) => {
                self.input(node, Input::Multiplier(Multiplier::new(factor.into())))?;
            }

            Action::Start(node) => self.boot(node)?,
            Action::Leave(node) => {
                self.topology.leaving.insert(node);
                self.input(node, Input::Stage(Stage::Leaving))?;
            }
            Action::Resign(node) => {
                let stage = if self.scenario.has_files() {
                    Stage::Saving
                } else {
                    Stage::Resigning
                };
                self.input(node, Input::Stage(stage))?;
            }
            Action::Exit(node) if self.scenario.has_files() => self.save(Set::of(node))?,
            Action::Exit(node) | Action::Kill(node) => {
                self.close_lifelines(node);
                self.stop(node);
            }
            Action::Save(nodes) => self.save(nodes)?,
            Action::LoseFile(node) => self.files[usize::from(node)] = None,
            Action::Truncate(node) => {
                let file = self.files[usize::from(node)].as_mut();
                Rc::make_mut(file.expect("it is allowed")).replicas.pop();
            }
            Action::Vanish(node) => {
                self.stop(node);
                self.topology.off.insert(node);
            }
            Action::Reset(node) if self.lacks(Condition::OnlyFinProves) => {
                self.close_lifelines(node);
            }
            Action::Reset(_) => {}
            Action::Pause(node) => self.topology.pause(now, node),
            Action::Resume(node) => {
                self.topology.awake.insert(node);
                self.check_all()?;
            }

            Action::Break(one, other) => {
                self.topology.cut(now, |from, to| {
                    [from, to] == [one, other] || [to, from] == [one, other]
                });
            }
            Action::Block(one, other) => self
                .topology
                .cut(now, |from, to| [from, to] == [one, other]),
            Action::CutOff(side) => {
                self.topology.heal();
                self.topology
                    .cut(now, |from, to| side.has(from) != side.has(to));
            }
            Action::Firewall(node) => {
                self.topology.heal();
                self.topology.cut(now, |_, to| to == node);
            }
            Action::Heal => self.topology.heal(),
            Action::Endure => self.endure()?,
            Action::Recover => self.recover()?,
        }
        Ok(())
    }

    /// Returns whether a packet arrives before a heartbeat passes, even if it is lost. Without its FIN, a kill is a second kind
    /// of fault.
    fn is_prompt(&self, packet: &Packet) -> bool {
        (is_fin(packet) && !self.scenario.may_lose)
            || (packet.content.is_lease() && self.scenario.has_prompt_heartbeats)
    }

    fn lacks(&self, condition: Condition) -> bool {
        self.scenario.without == Some(condition)
    }

    fn abandon(&mut self, op: u8) {
        self.attempts.remove(&op);
        self.crashed.insert(op);
        self.oracle.abandoned.insert(op);
    }

    /// Lets time pass from one timer to the next, and delivers those of the new packets that are
    /// `wanted`.
    fn pass(&mut self, ms: u64, wanted: fn(&Packet) -> bool) -> Verdict {
        if ms >= HEARTBEAT_MS && !self.scenario.may_lose {
            self.settle(0, is_fin)?;
        }

        let end = self.now() + ms;
        while self.now() < end {
            if self.scenario.has_prompt_heartbeats {
                self.settle(0, |packet| packet.content.is_lease())?;
            }
            let next_beat = UptimeMs((self.now().0 + 1).next_multiple_of(HEARTBEAT_MS));
            let timers = self.awake().map(|node| node.control.next_tick());
            self.io.now = timers.fold(end.min(next_beat), Ord::min).max(self.now());

            for node in self.topology.awake.iter() {
                let old = self.network.len();
                if self.node(node).control.next_tick() <= self.now() {
                    self.input(node, Input::Tick)?;
                }
                if self.now() == next_beat {
                    self.with_node(node, Node::tick_shards)?;
                }
                self.settle(old, wanted)?;
            }
        }
        Ok(())
    }

    fn input(&mut self, node: u8, input: Input) -> Verdict {
        self.with_node(node, |node, io| node.step_control(io, input))
    }

    fn with_node(&mut self, node: u8, step: impl FnOnce(&mut Node, &mut Io)) -> Verdict {
        let state = self.nodes[usize::from(node)].as_mut();
        let state = Rc::make_mut(state.expect("the node runs"));

        let old = self.network.len();
        step(state, &mut self.io);
        while let Some(packet) = self.io.sent.pop_front() {
            let to = node_of(packet.to);
            if packet.content.is_local() && !self.slow.has(node) {
                state.receive(&mut self.io, packet.from, packet.content);
            } else if self.topology.running.has(to) && self.topology.instance(to) == packet.to {
                self.network.push(packet);
            }
        }

        self.follow_effects(node)?;
        self.check_cluster(node)?;
        self.check(node)?;
        if self.scenario.is_exhaustive {
            self.take_shortcuts(old.min(self.network.len()))?;
        }
        Ok(())
    }
}

impl Hash for World<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.oracle, &self.attempts, &self.network, &self.topology).hash(hasher);
        (
            &self.nodes,
            &self.files,
            &self.history,
            self.budget,
            self.now(),
        )
            .hash(hasher);
    }
}

fn is_of_kind(packet: &Packet, from: u8, kind: &str) -> bool {
    node_of(packet.from) == from && packet.content.name() == kind
}
