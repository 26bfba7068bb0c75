//! A model of how eviction and dropped tombstones affect reads. It checks rule 11 in `docs/consistency.md`:
//! dropping a record may cause a miss, but never a stale read.
//!
//! There are three nodes and one key. The clock counts writes, so the nth write happens at time n and has
//! version n. Deletes are modeled as ordinary writes. Each node tracks two values:
//!
//! - `low_water_mark` is the highest version that the node may have dropped.
//! - `synced_at` is the last time that the node was up to date.
//!
//! Nodes can drop records at any time, and records in flight can be delayed. The model assumes that an owner
//! always knows when it has missed a write. The main model (`lib.rs`) verifies this assumption.

use std::collections::{HashSet, VecDeque};

use crate::world::{Set, each, has, only};

const ALL: Set = 0b111;

/// The safeguards that prevent a stale read after a record is dropped. Each can be disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// A node with no record rejects an incoming record if the node may have dropped a newer version. For
    /// example, the node dropped version 2, and the sender was last up to date at time 1.
    RejectTransfers,
    /// A node that fills a missing record from another node lowers its `synced_at` to the sender's. The copy
    /// is only as up to date as the sender was.
    AdoptTime,
    /// At the end of a sync, the receiver discards its record if the sender may have dropped a newer one. For
    /// example, the sender dropped version 2, and the receiver was last up to date at time 1.
    ///
    /// The receiver keeps its record if the sender or an up-to-date owner confirms it. A node confirms a
    /// record by holding the same version or an older one.
    Discard,
    /// At the end of a sync, the receiver raises its `low_water_mark` (the highest version that it may have
    /// dropped) to match the sender's.
    AdoptMark,
    /// A read that queries all nodes ignores a record if a responding node may have dropped a newer one. For
    /// example, node A holds the only record and was last up to date at time 1. Node B has dropped version 2,
    /// so the read returns a miss.
    IgnoreInFailover,
    /// An owner with no record rejects a delayed client write if the owner may have dropped a newer version.
    /// For example, the write of version 1 arrives after the owner has dropped version 2.
    RejectLateWrites,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Write,
    Forget { node: usize },
    Pause { node: usize },
    Resume,
    ReplaceOwner { former: usize },
    Send { from: usize, to: usize },
    DelayWrite { to: usize },
    Deliver,
    FinishSync { from: usize, to: usize },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    record: Option<u8>,
    low_water_mark: u8,
    synced_at: u8,
    /// The owners that may have missed one of the writes applied by this node.
    behind: Set,
}

impl Node {
    fn forget(&mut self) {
        self.low_water_mark = self.low_water_mark.max(self.record.take().unwrap_or_default());
    }
}

/// A record in flight. It was up to date at time `current_at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Transfer {
    to: usize,
    version: u8,
    current_at: u8,
    /// Whether this is a client write that its coordinator has since completed on another owner.
    is_client_write: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct World {
    nodes: [Node; 3],
    owners: Set,
    running: Set,
    now: u8,
    writes_max: u8,
    in_flight: Option<Transfer>,
}

impl World {
    /// Returns whether the node may serve reads from its own store: it must be a running owner that has
    /// missed no writes. The real protocol uses leases to establish this.
    fn is_current(&self, node: usize) -> bool {
        has(self.owners & self.running, node) && !self.nodes.iter().any(|other| has(other.behind, node))
    }

    /// Returns the successor states. `disabled` is the safeguard to turn off, if any.
    fn next(&self, disabled: Option<Part>) -> Vec<(Event, World)> {
        let mut events = vec![Event::Write, Event::Resume, Event::Deliver];
        for node in each(ALL) {
            events.extend([
                Event::Forget { node },
                Event::Pause { node },
                Event::ReplaceOwner { former: node },
                Event::DelayWrite { to: node },
            ]);
            for to in each(self.owners & self.running & !only(node)).filter(|_| has(self.running, node)) {
                events.extend([Event::Send { from: node, to }, Event::FinishSync { from: node, to }]);
            }
        }
        events.into_iter().filter_map(|event| Some((event, self.after(event, disabled)?))).collect()
    }

    /// Applies an event. Returns `None` if the event is not enabled.
    fn after(mut self, event: Event, disabled: Option<Part>) -> Option<World> {
        match event {
            Event::Write => {
                self.now = Some(self.now + 1).filter(|now| *now <= self.writes_max)?;
                self.replicate(self.now);
            }
            Event::Forget { node } => self.nodes[node].forget(),
            Event::Pause { node } => {
                // Allow only one failure at a time: the cluster must have recovered from the previous one.
                (self.running == ALL && self.nodes.iter().all(|node| node.behind == 0)).then_some(())?;
                self.running &= !only(node);
            }
            Event::Resume => self.running = ALL,
            Event::ReplaceOwner { former } => {
                let new = ALL & !self.owners;
                (has(self.owners, former) && self.owners & !only(former) & self.running != 0).then_some(())?;
                self.owners = ALL & !only(former);
                for node in each(ALL) {
                    self.nodes[node].behind = (self.nodes[node].behind | new) & self.owners & !only(node);
                }
            }
            Event::Send { from, to } => self.in_flight = Some(self.transfer(from, to)?),
            Event::DelayWrite { to } => {
                let version = Some(self.now).filter(|now| *now > 0)?;
                self.in_flight = Some(Transfer { to, version, current_at: version, is_client_write: true });
            }
            Event::Deliver => match self.in_flight.take()? {
                write if write.is_client_write => self.apply_late_write(write, disabled)?,
                transfer => self.receive(transfer, disabled),
            },
            Event::FinishSync { from, to } => self.finish_sync(from, to, disabled)?,
        }
        for node in each(ALL) {
            // A running node with no record has nothing stale to serve, so it counts as up to date too.
            if self.is_current(node) || self.nodes[node].record.is_none() && has(self.running, node) {
                self.nodes[node].synced_at = self.now;
            }
        }
        Some(self)
    }

    fn replicate(&mut self, version: u8) {
        for owner in each(self.owners & self.running) {
            self.nodes[owner].record = self.nodes[owner].record.max(Some(version));
            self.nodes[owner].behind |= self.owners & !self.running;
        }
    }

    fn apply_late_write(&mut self, write: Transfer, disabled: Option<Part>) -> Option<()> {
        let node = self.nodes[write.to];
        let is_doubtful = node.record.is_none()
            && node.low_water_mark > write.current_at
            && disabled != Some(Part::RejectLateWrites);
        let is_accepted = self.is_current(write.to) && node.record < Some(write.version) && !is_doubtful;
        is_accepted.then(|| self.replicate(write.version))
    }

    fn transfer(&self, from: usize, to: usize) -> Option<Transfer> {
        let Node { record, synced_at, .. } = self.nodes[from];
        Some(Transfer { to, version: record?, current_at: synced_at, is_client_write: false })
    }

    fn receive(&mut self, Transfer { to, version, current_at, .. }: Transfer, disabled: Option<Part>) {
        let node = &mut self.nodes[to];
        if node.record.is_none() {
            if node.low_water_mark > current_at && disabled != Some(Part::RejectTransfers) {
                node.low_water_mark = node.low_water_mark.max(version);
                return;
            }
            if disabled != Some(Part::AdoptTime) {
                node.synced_at = node.synced_at.min(current_at);
            }
        }
        node.record = node.record.max(Some(version));
    }

    fn finish_sync(&mut self, from: usize, to: usize, disabled: Option<Part>) -> Option<()> {
        has(self.nodes[from].behind, to).then_some(())?;
        if let Some(transfer) = self.transfer(from, to) {
            self.receive(transfer, disabled);
        }
        let mark = self.nodes[from].low_water_mark;
        let is_not_newer =
            |node: usize| self.nodes[node].record.is_some_and(|held| Some(held) <= self.nodes[to].record);
        let confirms = |node: usize| is_not_newer(node) && (node == from || self.is_current(node));
        if mark > self.nodes[to].synced_at
            && !each(ALL & !only(to)).any(confirms)
            && disabled != Some(Part::Discard)
        {
            self.nodes[to].forget();
        }
        if disabled != Some(Part::AdoptMark) {
            self.nodes[to].low_water_mark = self.nodes[to].low_water_mark.max(mark);
        }
        self.nodes[from].behind &= !only(to);
        Some(())
    }

    /// Returns whether a read could return a stale value. Checks both kinds of read: from one owner's local
    /// store, and from a query to all running nodes.
    fn has_stale_read(&self, disabled: Option<Part>) -> bool {
        let responders = || each(self.running).map(|node| self.nodes[node]);
        let synced_at = responders().filter(|node| node.record.is_some()).map(|node| node.synced_at).max();
        let mark = responders().filter(|node| node.record.is_none()).map(|node| node.low_water_mark).max();
        let is_ignored = mark > synced_at && disabled != Some(Part::IgnoreInFailover);
        let in_failover = responders().filter_map(|node| node.record).max().filter(|_| !is_ignored);
        let local =
            each(ALL).filter(|node| self.is_current(*node)).filter_map(|node| self.nodes[node].record);
        local.chain(in_failover).any(|version| version < self.now)
    }
}

/// Searches all states, breadth first. Returns a shortest sequence of events that ends in a stale read.
fn stale_read(writes_max: u8, disabled: Option<Part>) -> Option<Vec<Event>> {
    let start =
        World { nodes: Default::default(), owners: 0b011, running: ALL, now: 0, writes_max, in_flight: None };
    let (mut seen, mut queue) = (HashSet::from([start]), VecDeque::from([(start, Vec::new())]));
    while let Some((world, schedule)) = queue.pop_front() {
        if world.has_stale_read(disabled) {
            return Some(schedule);
        }
        let unseen = world.next(disabled).into_iter().filter(|(_, next)| seen.insert(*next));
        queue.extend(unseen.map(|(event, next)| (next, [&schedule[..], &[event]].concat())));
    }
    None
}

#[test]
fn forgotten_write_never_causes_a_stale_read() {
    let schedule = stale_read(2, None);
    assert!(schedule.is_none(), "{schedule:?}");
}

#[test]
#[ignore = "takes a minute"]
fn three_forgotten_writes_never_cause_a_stale_read() {
    let schedule = stale_read(3, None);
    assert!(schedule.is_none(), "{schedule:?}");
}

#[test]
fn every_part_of_the_low_water_rule_is_needed() {
    for part in [
        Part::RejectTransfers,
        Part::AdoptTime,
        Part::Discard,
        Part::AdoptMark,
        Part::IgnoreInFailover,
        Part::RejectLateWrites,
    ] {
        let schedule = stale_read(2, Some(part));
        assert!(schedule.is_some(), "no stale read without {part:?}");
        println!("without {part:?}: {schedule:?}");
    }
}
