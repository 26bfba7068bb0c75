//! Defines which events can occur in each state of the model, and how they change the state.

use crate::protocol::{learn, next_version, receive, resume};
use crate::rules::{Event, Fault, Model, Rule};
use crate::tick::tick;
use crate::world::{
    Kind, Late, NODES, Node, Op, Phase, Presence, REPORT_TIMEOUT, Set, World, each, has, only,
};

impl Model {
    /// Returns all successor states, each with the event that leads to it.
    pub(crate) fn next(&self, world: &World) -> Vec<(Event, World)> {
        if self.is_finished(world) {
            return Vec::new();
        }
        let events = self.events(world);
        let done = events.into_iter().filter_map(|event| {
            let mut next = world.clone();
            self.apply(&mut next, event)?;
            self.settle(&mut next);
            (next != *world).then_some((event, next))
        });
        done.collect()
    }

    /// Returns `true` if the search can stop here, because the two put-if-absent writes can no longer both
    /// succeed. This is the case once a write has failed, or is certain to find that the key exists.
    fn is_finished(&self, world: &World) -> bool {
        let is_create = |op: &Op| op.kind == Kind::Create;
        let is_settled =
            world.changes_left == 0 && each(world.all()).all(|node| world.nodes[node].ring == world.view);
        let committers = if is_settled { world.owners(world.view) } else { world.all() };
        let tried = world.ops.iter().filter(|op| op.is_tried).count();
        let is_found = tried < 2 && each(committers).all(|node| world.nodes[node].store != 0);
        let has_failed = world.ops.iter().any(|op| op.phase == Phase::Failed);
        world.ops.len() > 1 && world.ops.iter().all(is_create) && (has_failed || is_found)
    }

    fn events(&self, world: &World) -> Vec<Event> {
        let mut events = vec![Event::Tick];
        let running: Set = each(world.all()).filter(|node| world.is_running(*node)).map(only).sum();
        for (op, state) in world.ops.iter().enumerate() {
            match state.phase {
                // Operations of the same kind are interchangeable, so only the first idle one may start
                // (symmetry reduction).
                Phase::Idle
                    if op > 0
                        && world.ops[op - 1].phase == Phase::Idle
                        && !world.ops[op - 1].is_tried
                        && !state.is_tried
                        && state.kind == world.ops[op - 1].kind => {}
                Phase::Idle => each(running).for_each(|coordinator| {
                    events.push(Event::Send { op, coordinator });
                    if state.kind == Kind::Put {
                        let owners = world.owners(world.nodes[coordinator].ring);
                        events.extend(each(owners).map(|owner| Event::FailOver { op, coordinator, owner }));
                    }
                }),
                Phase::Sent | Phase::FailingOver => {
                    events.extend([Event::Serve { op }, Event::TimeOut { op }]);
                }
                Phase::Replicating { left, .. } => {
                    events.extend(each(left).map(|to| Event::Replicate { op, to }));
                    events.push(Event::TimeOut { op });
                }
                Phase::Acknowledged | Phase::Failed => {}
            }
            events.push(Event::Late { op });
        }
        for from in each(running) {
            events.extend(each(world.others(from)).map(|to| Event::RequestLease { from, to }));
            events.extend(each(world.nodes[from].lagging).map(|to| Event::Sync { from, to }));
            let is_isolated = self.fault_kinds.contains(&Fault::Partition) && world.is_isolated(from);
            let changes = world.nodes[from].ring ^ if is_isolated { only(from) } else { world.view };
            events.extend(each(changes).map(|of| Event::Learn { node: from, of }));
            events.extend(self.fault_kinds.contains(&Fault::Leave).then_some(Event::Exit { node: from }));
        }
        events.extend((0..self.nodes).map(|node| Event::Resume { node }));
        if world.changes_left > 0 {
            events.extend(
                (0..self.nodes).flat_map(|node| [Event::DeclareDead { node }, Event::Rejoin { node }]),
            );
            if self.fault_kinds.contains(&Fault::Leave) {
                events.extend(each(running).map(|node| Event::Leave { node }));
            }
        }
        if world.blocked != [0; NODES] || world.refusing != 0 {
            events.push(Event::Heal);
        }
        if world.faults_left > 0 {
            events.extend(each(running).flat_map(|node| self.faults_of(world, node)));
        }
        events
    }

    fn faults_of(&self, world: &World, node: usize) -> Vec<Event> {
        let is_connected = world.blocked == [0; NODES] && world.refusing == 0;
        let mut events = Vec::new();
        for fault in &self.fault_kinds {
            match fault {
                Fault::Pause => events.push(Event::Pause { node }),
                Fault::Kill => events.push(Event::Kill { node }),
                Fault::BreakLink if is_connected => {
                    events.extend((0..node).map(|b| Event::BreakLink { a: node, b }));
                }
                Fault::Isolate | Fault::Partition if is_connected => events.push(Event::Isolate { node }),
                Fault::BlockPort if is_connected => events.push(Event::BlockPort { node }),
                Fault::Refuse if is_connected => events.push(Event::Refuse { node }),
                _ => {}
            }
        }
        events
    }

    /// Applies an event. Returns `None` if the event is not enabled in this state.
    pub(crate) fn apply(&self, world: &mut World, event: Event) -> Option<()> {
        match event {
            Event::Tick => tick(world)?,
            Event::Send { op, coordinator } => {
                let ring = world.nodes[coordinator].ring;
                let owner = each(world.owners(ring)).next()?;
                (!self.is_bound_to_primary(&world.ops[op]) || world.ops[op].owner == owner).then_some(())?;
                // Sending to a paused owner succeeds, because the operation waits in the owner's socket
                // buffer.
                let is_sent =
                    owner == coordinator || !has(world.blocked[coordinator] | world.refusing, owner);
                (is_sent && world.nodes[owner].presence != Presence::Gone).then_some(())?;
                send(world, op, Phase::Sent, owner, ring);
            }
            Event::FailOver { op, coordinator, owner } => {
                let found = world.query_all(coordinator, !self.has(Rule::RefusedIsNotGone));
                has(found.responded, owner).then_some(())?;
                let ring = world.nodes[coordinator].ring;
                world.nodes[owner].store = found.newest;
                send(world, op, Phase::FailingOver, owner, ring);
            }
            Event::Serve { op } => self.serve(world, op)?,
            Event::TimeOut { op } => {
                let Op { late, owner, ring, phase, .. } = world.ops[op];
                late.is_none().then_some(())?;
                let late = match phase {
                    Phase::Replicating { left, .. } => Late { owner, coordinator_ring: None, left },
                    _ => Late { owner, coordinator_ring: Some(ring), left: 0 },
                };
                world.ops[op] = Op { phase: Phase::Idle, late: Some(late), is_tried: true, ..world.ops[op] };
            }
            Event::Late { op } => self.apply_late(world, op)?,
            Event::Replicate { op, to } => self.replicate(world, op, to)?,
            Event::RequestLease { from, to } => self.request_lease(world, from, to)?,
            Event::Sync { from, to } => {
                world.reaches(from, to).then_some(())?;
                let (store, lagging) = (world.nodes[from].store, world.nodes[from].lagging & !only(to));
                world.nodes[from].lagging = lagging;
                receive(world, to, store);
                if self.has(Rule::HandOffMarks) {
                    world.nodes[to].lagging |= lagging;
                }
            }
            Event::Pause { node } => {
                world.faults_left -= 1;
                world.nodes[node].silent = Some(0);
            }
            Event::Resume { node } => {
                (world.nodes[node].presence != Presence::Gone).then_some(())?;
                world.nodes[node].silent.take()?;
                if self.has(Rule::DiscardLeasesOnResume) {
                    resume(world, node);
                }
            }
            Event::BreakLink { a, b } => {
                world.faults_left -= 1;
                world.blocked[a] |= only(b);
                world.blocked[b] |= only(a);
            }
            Event::Isolate { node } => {
                world.faults_left -= 1;
                let others = world.all() & !only(node);
                world.blocked[node] |= others;
                each(others).for_each(|other| world.blocked[other] |= only(node));
            }
            Event::BlockPort { node } => {
                world.faults_left -= 1;
                each(world.all() & !only(node)).for_each(|other| world.blocked[other] |= only(node));
            }
            Event::Refuse { node } => {
                world.faults_left -= 1;
                world.refusing = only(node);
            }
            Event::Heal => (world.blocked, world.refusing, world.blocked_for) = ([0; NODES], 0, 0),
            Event::Kill { node } => {
                world.faults_left -= 1;
                world.nodes[node].silent = Some(0);
                world.nodes[node].presence = Presence::Gone;
                world.nodes[node].store = 0;
            }
            Event::DeclareDead { node } => {
                has(world.view, node).then_some(())?;
                let is_silent = world.nodes[node].silent.is_some_and(|ticks| ticks >= REPORT_TIMEOUT);
                let others = world.all() & !only(node);
                let is_unreachable = world.blocked_for >= REPORT_TIMEOUT
                    && each(others).all(|other| has(world.blocked[other], node));
                if !is_silent && !is_unreachable {
                    (self.fault_kinds.contains(&Fault::FalseDeath) && world.faults_left > 0).then_some(())?;
                    world.faults_left -= 1;
                }
                world.changes_left -= 1;
                world.view &= !only(node);
            }
            Event::Rejoin { node } => {
                let is_allowed = !has(world.view, node)
                    && world.is_running(node)
                    && world.nodes[node].presence == Presence::Member;
                is_allowed.then_some(())?;
                world.changes_left -= 1;
                world.view |= only(node);
                // The node learns that it was declared dead. The owners may have missed its writes, so it
                // must send its record to each owner.
                world.nodes[node].lagging |= world.owners(world.nodes[node].ring) & !only(node);
                if self.has(Rule::DiscardLeasesOnResume) {
                    resume(world, node);
                }
            }
            Event::Leave { node } => {
                (world.nodes[node].presence == Presence::Member && has(world.view, node)).then_some(())?;
                world.changes_left -= 1;
                world.view &= !only(node);
                world.nodes[node].presence = Presence::Leaving;
            }
            Event::Exit { node } => {
                let me = &world.nodes[node];
                let is_allowed = me.presence == Presence::Leaving && !has(me.ring, node);
                let has_synced = each(me.lagging).all(|member| !world.reaches(node, member));
                (is_allowed && has_synced).then_some(())?;
                let (store, lagging) = (me.store, me.lagging);
                let ring = me.ring;
                if self.has(Rule::HandOffMarks) && lagging != 0 {
                    let successors =
                        each(world.owners(ring)).filter(|successor| world.reaches(node, *successor));
                    let successors: Vec<_> = successors.collect();
                    // The members in `lagging` may be missing the leaving node's writes, but the new owners
                    // do not know that yet. A lease from a new owner could therefore let such a member serve
                    // stale reads. Delay the exit until those leases expire.
                    let misleads = |successor: &usize| {
                        each(lagging).any(|member| world.nodes[*successor].granted[member].left > 0)
                    };
                    (!successors.iter().any(misleads)).then_some(())?;
                    for successor in successors {
                        receive(world, successor, store);
                        world.nodes[successor].lagging |= lagging & !only(successor);
                    }
                }
                world.nodes[node] =
                    Node { presence: Presence::Gone, silent: Some(REPORT_TIMEOUT), ring, ..Node::default() };
            }
            Event::Learn { node, of } => learn(world, node, of)?,
        }
        Some(())
    }
}

/// Sends an operation from the coordinator to an owner. If an earlier attempt may have been applied, the
/// operation keeps its version. Otherwise, it gets a new one.
fn send(world: &mut World, op: usize, phase: Phase, owner: usize, ring: Set) {
    let version = if world.ops[op].is_tried { world.ops[op].version } else { next_version(world) };
    world.ops[op] = Op { phase, owner, ring, version, ..world.ops[op] };
}
