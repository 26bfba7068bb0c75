//! The state of a whole cluster, and what each action does to it.
//!
//! The network delays, reorders, duplicates and loses packets without limit. Invariant: the oracle
//! checks a node after each of its steps, and all nodes whenever a client learns something.

mod clients;
mod faults;
mod phases;
mod restarts;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use shoal_replication::control::{self};
use shoal_replication::restart::Restore;
use shoal_replication::timing::{FORGET_MS, HEARTBEAT_MS, MEMBER_WAIT_MS, Multiplier};
use shoal_replication::transaction::Step;
use shoal_replication::{Epoch, Instance};
use shoal_types::UptimeMs;

pub(crate) use self::restarts::File;
use crate::action::{Action, Label};
use crate::data::{Op, slot_of};
use crate::node::{Io, Node};
use crate::oracle::{Oracle, Verdict, Violation};
use crate::packet::{Content, Packet, node_of};
use crate::scenario::{Budget, Fault, NODES_MAX, Scenario};
use crate::set::Set;
use crate::topology::Topology;
use crate::transaction::Attempt;

/// The coordinator of all operations, and that of the initial writes. They never fail.
const CLIENT: Instance = Instance(1);
const LOADER: Instance = Instance(2);
/// The time that a cluster has to recover, including the time for gossip.
const RECOVERY_MS: u64 = 6000;
/// The same for a strict cluster, which may have to wait for a member first.
const STRICT_RECOVERY_MS: u64 = RECOVERY_MS + MEMBER_WAIT_MS;
/// More packets than this in one instant are an endless exchange.
const SETTLE_PACKETS_MAX: usize = 10_000;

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
    topology: Topology,
    nodes: [Option<Rc<Node>>; NODES_MAX],
    files: [Option<Rc<File>>; NODES_MAX],
    /// The state of each waiting node that has a file.
    restores: [Option<Restore>; NODES_MAX],
    /// How many waiting nodes have been admitted.
    admissions: u32,
    /// Those that have had no slot table to restore.
    rowless: Set,
    /// Whether one has had no file while others were down, so that it may be on no roster of theirs,
    /// and they on none of its own.
    has_outsider: bool,
    /// For each slot, the highest row that any node has committed, if the scenario has forks.
    last_rows: [Option<Epoch>; 2],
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
        let mut world = World {
            scenario,
            oracle: Oracle::default(),
            network: Vec::new(),
            attempts: (0..)
                .zip(scenario.ops)
                .filter_map(|(number, op)| Some((number, Attempt::first(number, *op)?)))
                .collect(),
            crashed: Set::default(),
            topology: Topology::new(),
            nodes: Default::default(),
            files: Default::default(),
            restores: Default::default(),
            admissions: 0,
            rowless: Set::default(),
            has_outsider: false,
            last_rows: [None; 2],
            slow: Set::default(),
            budget: scenario.budget,
            is_traced: false,
            io: Io::default(),
        };
        world
            .form()
            .and_then(|()| world.fill())
            .expect("a new cluster should be correct");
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

    pub(crate) fn label(&self, index: usize) -> Label {
        let packet = &self.network[index];
        let label = Label {
            from: node_of(packet.from),
            to: node_of(packet.to),
            name: packet.content.name(),
            skip: 0,
        };
        Label {
            skip: self
                .matches(label)
                .take_while(|other| *other < index)
                .count(),
            ..label
        }
    }

    pub(crate) fn is_deliverable(&self, index: usize) -> bool {
        let Packet { from, to, content } = &self.network[index];
        let is_ahead = |earlier: &Packet| {
            earlier.to == *to && content.follows(&earlier.content, self.scenario.shards)
        };
        self.topology.reaches(node_of(*from), node_of(*to))
            && !(content.is_local() && self.network[..index].iter().any(is_ahead))
    }

    pub(crate) fn allows(&self, action: Action) -> bool {
        let Topology {
            running,
            awake,
            leaving,
            waiting,
            ..
        } = self.topology;
        let is_down = |node| !running.union(waiting).has(node);
        let has_file = |node: u8| is_down(node) && self.files[usize::from(node)].is_some();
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
            Action::Settle(_)
            | Action::Wait(_)
            | Action::Run(_)
            | Action::Gossip(_)
            | Action::Stabilize
            | Action::Outage
            | Action::Endure
            | Action::Recover => true,
            Action::Shutdown(nodes) => self.may_shut_down(nodes),
            Action::Blackout => running.len() > 0,
            Action::Launch(node) => is_down(node),
            Action::Collect(node) => self.restores[usize::from(node)].is_some(),
            Action::Enter(node) => self.may_enter(node),
            Action::Restart(nodes) => nodes.iter().all(|node| !running.has(node)),
            Action::LoseFile(node) | Action::Truncate(node) => has_file(node),
            Action::CopyFile(from, to) => from != to && has_file(from) && is_down(to),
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
            Action::Elect(node)
            | Action::Memory(node, _)
            | Action::Multiply(node, _)
            | Action::Pause(node) => awake.has(node),
            Action::Prefer(node) => node != self.topology.preferred(),
            Action::Rumor { node, about } | Action::News { node, about } => {
                awake.has(node) && node != about
            }
            Action::Slow(node) => !self.slow.has(node),
            Action::Evict { node, key } | Action::Expire { node, key } => {
                awake.has(node) && self.node(node).store.entry(key).value.count() > 0
            }
            Action::Start(node) => !running.has(node) && awake.len() > 0,
            Action::Leave(node) => {
                let nodes_min = if self.scenario.has_restarts() {
                    1
                } else {
                    self.scenario.copies
                };
                awake.has(node) && !leaving.has(node) && running.len() - leaving.len() > nodes_min
            }
            Action::Resign(node) => awake.has(node) && leaving.has(node),
            Action::Exit(node) => awake.has(node) && leaving.has(node) && self.may_exit(node),
            Action::Crash(node) => {
                self.scenario.mortal.has(node)
                    && awake.has(node)
                    && running.len() - leaving.len() > 1
            }
            Action::Resume(node) => running.has(node) && !awake.has(node),
            Action::Break(one, other) => one < other && self.may_cut(),
            Action::Block(from, to) => from != to && self.may_cut(),
            Action::CutOff(_) | Action::Firewall(_) => self.may_cut(),
            Action::Reconnect(one, other) => one < other && self.topology.is_cut(one, other),
            Action::Heal => self.topology.has_cut(),
        }
    }

    /// Takes an action that the world [allows](World::allows).
    pub(crate) fn step(&mut self, action: Action) -> Verdict {
        if let Some(left) = self.budget.account(self.scenario, action) {
            *left -= 1;
        }
        self.perform(action)?;
        self.drop_offers();
        self.check_for_fork();
        if self.scenario.is_exhaustive {
            self.take_shortcuts(0)?;
            crate::search::normalize(&mut self.network);
        }
        self.end_split()
    }

    fn perform(&mut self, action: Action) -> Verdict {
        let now = self.now();
        match action {
            Action::Deliver(label) => self.deliver(self.find(label).expect("it is allowed"))?,
            Action::Lose(label) => {
                _ = self
                    .network
                    .remove(self.find(label).expect("it is allowed"));
            }
            Action::Duplicate(label) => {
                self.network
                    .push(self.network[self.find(label).expect("it is allowed")].clone());
            }
            Action::Settle(nodes) => {
                self.settle(0, |packet| {
                    nodes.has(node_of(packet.from)) && nodes.has(node_of(packet.to))
                })?;
            }
            Action::Wait(beats) => {
                for _ in 0..beats {
                    self.beat(|packet| packet.content.is_lease())?;
                }
            }
            Action::Run(beats) => {
                for _ in 0..beats {
                    self.beat(|_| true)?;
                }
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
            Action::Abandon(op) => {
                self.attempts.remove(&op);
                self.crashed.insert(op);
                self.oracle.abandoned.insert(op);
            }
            Action::Elect(node) => {
                for slot in self.scenario.all_slots() {
                    self.input(node, control::Input::Elect(slot))?;
                }
            }
            Action::Prefer(node) => self.topology.prefer(node),
            Action::Gossip(nodes) => {
                for node in nodes.iter() {
                    self.gossip(node, self.dead(node))?;
                }
            }
            Action::Rumor { node, about } => {
                self.gossip(node, self.dead(node).union(Set::of(about)))?;
            }
            Action::News { node, about } => self.revise(node, about)?,
            Action::Slow(node) => self.slow.insert(node),
            Action::Evict { node, key } => self.with_node(node, |node, io| node.evict(io, key))?,
            Action::Expire { node, key } => {
                self.with_node(node, |node, io| node.expire(io, key))?;
            }
            Action::Memory(node, memory) => {
                let room = match memory {
                    control::Memory::Exhausted => shoal_types::Room::of(0),
                    _ => shoal_types::Room::UNLIMITED,
                };
                self.input(node, control::Input::Memory(memory))?;
                self.input(node, control::Input::Room(room))?;
            }
            Action::Multiply(node, factor) => {
                self.input(
                    node,
                    control::Input::Multiplier(Multiplier::new(factor.into())),
                )?;
            }
            Action::Start(node) => self.boot(node)?,
            Action::Leave(node) => {
                self.topology.leaving.insert(node);
                self.gossip(node, self.dead(node))?;
            }
            Action::Resign(node) => self.input(node, control::Input::Resign)?,
            Action::Exit(node) => {
                self.topology.known.remove(node);
                self.note_members(node);
                self.save(node);
            }
            Action::Shutdown(nodes) => self.shut_down(nodes)?,
            Action::Blackout => self.cut_power(),
            Action::Launch(node) => self.launch(node),
            Action::Collect(node) => self.collect_offers(node),
            Action::Enter(node) => self.enter(node)?,
            Action::Restart(nodes) => self.restart(nodes)?,
            Action::LoseFile(node) => self.files[usize::from(node)] = None,
            Action::Truncate(node) => {
                let file = self.files[usize::from(node)].as_mut();
                Rc::make_mut(file.expect("it is allowed")).replicas.pop();
            }
            Action::CopyFile(from, to) => {
                self.files[usize::from(to)] = self.files[usize::from(from)].clone();
            }
            Action::Crash(node) => self.stop(node),
            Action::Pause(node) => self.topology.pause(now, node),
            Action::Resume(node) => {
                self.topology.awake.insert(node);
                self.check_all()?;
            }
            Action::Break(one, other) => {
                self.cut(|from, to| [from, to] == [one, other] || [to, from] == [one, other]);
            }
            Action::Block(one, other) => self.cut(|from, to| [from, to] == [one, other]),
            Action::CutOff(side) => {
                self.topology.heal();
                self.cut(|from, to| side.has(from) != side.has(to));
            }
            Action::Firewall(node) => {
                self.topology.heal();
                self.cut(|from, to| from != node && to == node);
            }
            Action::Stabilize => {
                self.perform(Action::Run(3))?;
                self.spread_gossip()?;
                self.perform(Action::Run(3))?;
            }
            Action::Outage => {
                self.io.now = now + FORGET_MS;
                self.beat(|_| false)?;
            }
            Action::Reconnect(one, other) => self.topology.reconnect(one, other),
            Action::Heal => self.topology.heal(),
            Action::Endure => self.endure()?,
            Action::Recover => self.recover()?,
        }
        Ok(())
    }

    /// Lets a heartbeat pass, and delivers those of the new packets that are `wanted`.
    fn beat(&mut self, wanted: fn(&Packet) -> bool) -> Verdict {
        self.io.now = self.io.now + HEARTBEAT_MS;
        for node in self.topology.awake.iter() {
            let old = self.network.len();
            self.with_node(node, Node::tick)?;
            self.settle(old, wanted)?;
        }
        Ok(())
    }

    /// Delivers the `wanted` packets from the given place in the network on, including those that
    /// they cause.
    fn settle(&mut self, mut index: usize, wanted: impl Fn(&Packet) -> bool) -> Verdict {
        for _ in 0..SETTLE_PACKETS_MAX {
            match self.network.get(index) {
                None => return Ok(()),
                Some(packet) if wanted(packet) && self.is_deliverable(index) => {
                    self.deliver(index)?;
                }
                Some(_) => index += 1,
            }
        }
        Err(Violation::Stuck)
    }

    fn deliver(&mut self, index: usize) -> Verdict {
        let Packet { from, to, content } = self.network.remove(index);
        if self.is_traced {
            println!("    {} {:x}>{:x} {content:x?}", self.now().0, from.0, to.0);
        }

        match content {
            Content::Reply(op, reply) => self
                .oracle
                .finish(self.scenario, op, reply)
                .and_then(|()| self.check_all()),
            Content::Tell(id, tell) => self.tell(id, tell),
            Content::Request(op, _) | Content::Script(op, _)
                if self.is_blocked(op, node_of(to)) =>
            {
                Ok(())
            }
            Content::Request(op, request) => match self.run(op, node_of(to)) {
                (Op::Scan(_), seen) => {
                    self.with_node(node_of(to), |node, io| node.scan(io, request, seen.reply))
                }
                (_, write) => {
                    self.with_node(node_of(to), |node, io| _ = node.execute(io, request, write))
                }
            },
            Content::Script(op, permit) => {
                let (op, write) = self.run(op, node_of(to));
                self.with_node(node_of(to), |node, io| {
                    node.write(io, slot_of(op.key()), permit, write);
                })
            }
            content => self.with_node(node_of(to), |node, io| node.receive(io, from, content)),
        }
    }

    fn input(&mut self, node: u8, input: control::Input) -> Verdict {
        self.with_node(node, |node, io| node.step_control(io, input))
    }

    fn with_node(&mut self, node: u8, step: impl FnOnce(&mut Node, &mut Io)) -> Verdict {
        let state = Rc::make_mut(
            self.nodes[usize::from(node)]
                .as_mut()
                .expect("the node runs"),
        );

        let old = self.network.len();
        let was_starting = state.control.is_starting();
        step(state, &mut self.io);
        while let Some(packet) = self.io.sent.pop_front() {
            let to = node_of(packet.to);
            if packet.content.is_local() && !self.slow.has(node) {
                state.receive(&mut self.io, packet.from, packet.content);
            } else if self.topology.running.has(to) && self.topology.instance(to) == packet.to {
                self.network.push(packet);
            }
        }

        if self.admissions > 0 && self.scenario.is_strict() {
            for slot in self.scenario.all_slots() {
                if let Some(row) = state.routes.row(slot)
                    && state.routes.is_serving(slot)
                {
                    state.store.mark_if_new(slot, row.epoch);
                }
            }
        }

        if self.scenario.faults.contains(&Fault::Fork) {
            for slot in self.scenario.all_slots() {
                let last = &mut self.last_rows[slot.index()];
                *last = state.routes.row(slot).map(|row| row.epoch).max(*last);
            }
            if was_starting && !state.control.is_starting() {
                self.begin_fork(node);
            }
        }

        self.check(node)?;
        if self.scenario.is_exhaustive {
            self.take_shortcuts(old)
        } else {
            Ok(())
        }
    }

    /// Keeps an exhaustive search small: a packet that is obsolete, or of a kind that the scenario
    /// does not delay, arrives at once, or is lost if it cannot.
    fn take_shortcuts(&mut self, mut index: usize) -> Verdict {
        while let Some(packet) = self.network.get(index) {
            let is_delayed =
                self.scenario.delayed.contains(&packet.content.name()) && !self.is_obsolete(packet);
            if is_delayed || packet.content.is_local() {
                index += 1;
            } else if self.is_deliverable(index) {
                self.deliver(index)?;
            } else {
                self.network.remove(index);
            }
        }
        Ok(())
    }

    /// Returns whether both ends have promised a later epoch than the packet's.
    fn is_obsolete(&self, packet: &Packet) -> bool {
        let (slot, epoch) = match &packet.content {
            Content::Control(control::Message::Slot(slot, epoch, _)) => (*slot, *epoch),
            Content::Log(message) => (message.slot, message.epoch),
            _ => return false,
        };
        let mut ends = self
            .running()
            .filter(|node| [packet.from, packet.to].contains(&node.me));
        ends.all(|node| node.control.promised(slot) > epoch)
    }

    fn running(&self) -> impl Iterator<Item = &Rc<Node>> {
        self.nodes.iter().flatten()
    }

    /// Checks a node after its step.
    fn check(&mut self, node: u8) -> Verdict {
        let state = self.nodes[usize::from(node)].as_ref();
        let state = state.expect("the node runs");
        if self.oracle.observe_loss(self.scenario, self.io.now, state) {
            self.check_all()?;
        }
        self.oracle.check(self.scenario, self.io.now, state)?;
        self.oracle.observe(self.scenario, self.io.now, state);
        Ok(())
    }

    fn check_all(&self) -> Verdict {
        for node in self.awake() {
            self.oracle.check(self.scenario, self.now(), node)?;
        }
        Ok(())
    }

    fn find(&self, label: Label) -> Option<usize> {
        self.matches(label).nth(label.skip)
    }

    fn matches(&self, label: Label) -> impl Iterator<Item = usize> {
        let is_match = move |packet: &Packet| {
            node_of(packet.from) == label.from
                && node_of(packet.to) == label.to
                && packet.content.name() == label.name
        };
        (0..self.network.len()).filter(move |index| is_match(&self.network[*index]))
    }
}

impl Hash for World<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (
            &self.oracle,
            &self.attempts,
            &self.network,
            &self.topology,
            &self.nodes,
            &self.files,
            &self.restores,
            self.slow,
            self.budget,
            self.now(),
        )
            .hash(hasher);
    }
}

fn all_equal<T: PartialEq>(mut items: impl Iterator<Item = T>) -> bool {
    items
        .next()
        .is_none_or(|first| items.all(|item| item == first))
}
