//! The events that are possible in a state, and their effects.

use crate::protocol::{learn, next_version, receive, wake};
use crate::rules::{Event, Fault, Model, Rule};
use crate::tick::tick;
use crate::world::{EXCUSED, Kind, Late, NODES, Node, Op, Phase, Presence, Set, World, each, has, only};

impl Model {
    /// All next states, each with the event that leads to it.
    pub(crate) fn next(&self, world: &World) -> Vec<(Event, World)> {
        if self.is_over(world) {
            return Vec::new();
        }
        let events = self.events(world);
        let done = events.into_iter().filter_map(|event| {
            let mut next = world.clone();
            self.happen(&mut next, event)?;
            self.rest(&mut next);
            (next != *world).then_some((event, next))
        });
        done.collect()
    }

    /// Whether no second create can be granted any more: one was refused, or every node that could decide the second one holds
    /// the first one.
    fn is_over(&self, world: &World) -> bool {
        let is_create = |op: &Op| op.kind == Kind::Create;
        let is_settled =
            world.changes_left == 0 && each(world.all()).all(|node| world.nodes[node].ring == world.view);
        let deciders = if is_settled { world.owners(world.view) } else { world.all() };
        let tried = world.ops.iter().filter(|op| op.is_tried).count();
        let is_found = tried < 2 && each(deciders).all(|node| world.nodes[node].store != 0);
        let has_failed = world.ops.iter().any(|op| op.phase == Phase::Failed);
        world.ops.len() > 1 && world.ops.iter().all(is_create) && (has_failed || is_found)
    }

    fn events(&self, world: &World) -> Vec<Event> {
        let mut events = vec![Event::Tick];
        let awake: Set = each(world.all()).filter(|node| world.is_awake(*node)).map(only).sum();
        for (op, state) in world.ops.iter().enumerate() {
            match state.phase {
                // Operations of one kind are interchangeable, so only the first idle one may begin.
                Phase::Idle
                    if op > 0
                        && world.ops[op - 1].phase == Phase::Idle
                        && !world.ops[op - 1].is_tried
                        && !state.is_tried
                        && state.kind == world.ops[op - 1].kind => {}
                Phase::Idle => each(awake).for_each(|coordinator| {
                    events.push(Event::Send { op, coordinator });
                    if state.kind == Kind::Put {
                        let owners = world.owners(world.nodes[coordinator].ring);
                        events.extend(each(owners).map(|owner| Event::FailOver { op, coordinator, owner }));
                    }
                }),
                Phase::Sent | Phase::FailingOver => {
                    events.extend([Event::Serve { op }, Event::GiveUp { op }]);
                }
                Phase::Copying { left, .. } => {
                    events.extend(each(left).map(|to| Event::Copy { op, to }));
                    events.push(Event::GiveUp { op });
                }
                Phase::Acknowledged | Phase::Failed => {}
            }
            events.push(Event::Late { op });
        }
        for from in each(awake) {
            events.extend(each(world.others(from)).map(|to| Event::Ask { from, to }));
            events.extend(each(world.nodes[from].lagging).map(|to| Event::Sync { from, to }));
            let is_alone = self.menu.contains(&Fault::Partition) && world.is_alone(from);
            let news = world.nodes[from].ring ^ if is_alone { only(from) } else { world.view };
            events.extend(each(news).map(|of| Event::Learn { node: from, of }));
            events.extend(self.menu.contains(&Fault::Leave).then_some(Event::Exit { node: from }));
        }
        events.extend((0..self.nodes).map(|node| Event::Wake { node }));
        if world.changes_left > 0 {
            events.extend(
                (0..self.nodes).flat_map(|node| [Event::DeclareDead { node }, Event::TakeBack { node }]),
            );
            if self.menu.contains(&Fault::Leave) {
                events.extend(each(awake).map(|node| Event::Leave { node }));
            }
        }
        if world.cut != [0; NODES] || world.refusing != 0 {
            events.push(Event::Heal);
        }
        if world.faults_left > 0 {
            events.extend(each(awake).flat_map(|node| self.faults_of(world, node)));
        }
        events
    }

    fn faults_of(&self, world: &World, node: usize) -> Vec<Event> {
        let is_whole = world.cut == [0; NODES] && world.refusing == 0;
        let mut events = Vec::new();
        for fault in &self.menu {
            match fault {
                Fault::Sleep => events.push(Event::Sleep { node }),
                Fault::Kill => events.push(Event::Kill { node }),
                Fault::CutPair if is_whole => {
                    events.extend((0..node).map(|b| Event::CutPair { a: node, b }));
                }
                Fault::Isolate | Fault::Partition if is_whole => events.push(Event::Isolate { node }),
                Fault::CutPort if is_whole => events.push(Event::CutPort { node }),
                Fault::Refuse if is_whole => events.push(Event::Refuse { node }),
                _ => {}
            }
        }
        events
    }

    /// Applies an event. `None` if it is not possible in this state.
    pub(crate) fn happen(&self, world: &mut World, event: Event) -> Option<()> {
        match event {
            Event::Tick => tick(world)?,
            Event::Send { op, coordinator } => {
                let ring = world.nodes[coordinator].ring;
                let owner = each(world.owners(ring)).next()?;
                (!self.is_bound_to_primary(&world.ops[op]) || world.ops[op].owner == owner).then_some(())?;
                // A paused node also receives the operation: it waits in the node's socket.
                let is_sent = owner == coordinator || !has(world.cut[coordinator] | world.refusing, owner);
                (is_sent && world.nodes[owner].presence != Presence::Gone).then_some(())?;
                send(world, op, Phase::Sent, owner, ring);
            }
            Event::FailOver { op, coordinator, owner } => {
                let found = world.ask_all(coordinator, !self.has(Rule::RefusedIsNotGone));
                has(found.answered, owner).then_some(())?;
                let ring = world.nodes[coordinator].ring;
                world.nodes[owner].store = found.newest;
                send(world, op, Phase::FailingOver, owner, ring);
            }
            Event::Serve { op } => self.serve(world, op)?,
            Event::GiveUp { op } => {
                let Op { late, owner, ring, phase, .. } = world.ops[op];
                late.is_none().then_some(())?;
                let late = match phase {
                    Phase::Copying { left, .. } => Late { owner, asked_by: None, left },
                    _ => Late { owner, asked_by: Some(ring), left: 0 },
                };
                world.ops[op] = Op { phase: Phase::Idle, late: Some(late), is_tried: true, ..world.ops[op] };
            }
            Event::Late { op } => self.do_late(world, op)?,
            Event::Copy { op, to } => self.copy(world, op, to)?,
            Event::Ask { from, to } => self.ask(world, from, to)?,
            Event::Sync { from, to } => {
                world.reaches(from, to).then_some(())?;
                let (store, lagging) = (world.nodes[from].store, world.nodes[from].lagging & !only(to));
                world.nodes[from].lagging = lagging;
                receive(world, to, store);
                if self.has(Rule::MarksTravel) {
                    world.nodes[to].lagging |= lagging;
                }
            }
            Event::Sleep { node } => {
                world.faults_left -= 1;
                world.nodes[node].silent = Some(0);
            }
            Event::Wake { node } => {
                (world.nodes[node].presence != Presence::Gone).then_some(())?;
                world.nodes[node].silent.take()?;
                if self.has(Rule::Wake) {
                    wake(world, node);
                }
            }
            Event::CutPair { a, b } => {
                world.faults_left -= 1;
                world.cut[a] |= only(b);
                world.cut[b] |= only(a);
            }
            Event::Isolate { node } => {
                world.faults_left -= 1;
                let others = world.all() & !only(node);
                world.cut[node] |= others;
                each(others).for_each(|other| world.cut[other] |= only(node));
            }
            Event::CutPort { node } => {
                world.faults_left -= 1;
                each(world.all() & !only(node)).for_each(|other| world.cut[other] |= only(node));
            }
            Event::Refuse { node } => {
                world.faults_left -= 1;
                world.refusing = only(node);
            }
            Event::Heal => (world.cut, world.refusing, world.cut_for) = ([0; NODES], 0, 0),
            Event::Kill { node } => {
                world.faults_left -= 1;
                world.nodes[node].silent = Some(0);
                world.nodes[node].presence = Presence::Gone;
                world.nodes[node].store = 0;
            }
            Event::DeclareDead { node } => {
                has(world.view, node).then_some(())?;
                let is_silent = world.nodes[node].silent.is_some_and(|ticks| ticks >= EXCUSED);
                let others = world.all() & !only(node);
                let is_cut =
                    world.cut_for >= EXCUSED && each(others).all(|other| has(world.cut[other], node));
                if !is_silent && !is_cut {
                    (self.menu.contains(&Fault::FalseDeath) && world.faults_left > 0).then_some(())?;
                    world.faults_left -= 1;
                }
                world.changes_left -= 1;
                world.view &= !only(node);
            }
            Event::TakeBack { node } => {
                let may = !has(world.view, node)
                    && world.is_awake(node)
                    && world.nodes[node].presence == Presence::Here;
                may.then_some(())?;
                world.changes_left -= 1;
                world.view |= only(node);
                // The node learns that it was declared dead.
                world.nodes[node].lagging |= world.owners(world.nodes[node].ring) & !only(node);
                if self.has(Rule::Wake) {
                    wake(world, node);
                }
            }
            Event::Leave { node } => {
                (world.nodes[node].presence == Presence::Here && has(world.view, node)).then_some(())?;
                world.changes_left -= 1;
                world.view &= !only(node);
                world.nodes[node].presence = Presence::Leaving;
            }
            Event::Exit { node } => {
                let me = &world.nodes[node];
                let may = me.presence == Presence::Leaving && !has(me.ring, node);
                let has_synced = each(me.lagging).all(|member| !world.reaches(node, member));
                (may && has_synced).then_some(())?;
                let (store, lagging) = (me.store, me.lagging);
                let ring = me.ring;
                if self.has(Rule::MarksTravel) && lagging != 0 {
                    let heirs = each(world.owners(ring)).filter(|heir| world.reaches(node, *heir));
                    let heirs: Vec<_> = heirs.collect();
                    // An heir may have told a member that is out of sync, with a lease, that it lacks nothing. Such leases have
                    // to end first.
                    let misleads = |heir: &usize| {
                        each(lagging).any(|member| world.nodes[*heir].granted[member].left > 0)
                    };
                    (!heirs.iter().any(misleads)).then_some(())?;
                    for heir in heirs {
                        receive(world, heir, store);
                        world.nodes[heir].lagging |= lagging & !only(heir);
                    }
                }
                world.nodes[node] =
                    Node { presence: Presence::Gone, silent: Some(EXCUSED), ring, ..Node::default() };
            }
            Event::Learn { node, of } => learn(world, node, of)?,
        }
        Some(())
    }
}

/// The coordinator sends an operation to an owner. If no owner can have done it, it gets a new version.
fn send(world: &mut World, op: usize, phase: Phase, owner: usize, ring: Set) {
    let version = if world.ops[op].is_tried { world.ops[op].version } else { next_version(world) };
    world.ops[op] = Op { phase, owner, ring, version, ..world.ops[op] };
}
