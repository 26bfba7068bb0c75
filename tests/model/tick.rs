//! What happens without a message: time passes, and nodes draw their conclusions.

use std::collections::BTreeSet;

use crate::protocol::left_of;
use crate::rules::{Model, Rule};
use crate::world::{EXCUSED, Given, Kind, NODES, Node, Op, Phase, Presence, SLEEP, World, each, has};

pub(crate) fn tick(world: &mut World) -> Option<()> {
    let is_up = |node: &Node| node.presence != Presence::Gone;
    let must_wake = world.nodes.iter().any(|node| is_up(node) && node.silent == Some(SLEEP));
    (!must_wake).then_some(())?;
    for node in &mut world.nodes {
        node.bystanders = 0;
        node.lease.iter_mut().for_each(|left| *left = left.saturating_sub(1));
        for given in &mut node.granted {
            given.left = given.left.saturating_sub(1);
            if given.left == 0 {
                *given = Given::default();
            }
        }
        node.silent = node
            .silent
            .map(|ticks| (ticks + 1).min(if node.presence == Presence::Gone { EXCUSED } else { SLEEP }));
    }
    if world.cut != [0; NODES] || world.refusing != 0 {
        world.cut_for = (world.cut_for + 1).min(EXCUSED);
    }
    for op in &mut world.ops {
        op.former_leases = op.former_leases.saturating_sub(1);
        match &mut op.phase {
            // The answers of a failover may be at most a sixth of a lease old, so they expire with a tick.
            Phase::FailingOver => op.phase = Phase::Idle,
            Phase::Copying { wait, .. } => *wait = wait.saturating_sub(1),
            _ => {}
        }
    }
    Some(())
}

impl Model {
    /// Everything that nodes do as soon as they can.
    pub(crate) fn rest(&self, world: &mut World) {
        for me in each(world.all()).filter(|me| world.is_awake(*me)).collect::<Vec<_>>() {
            let mut missing = each(world.others(me) & !world.nodes[me].reported);
            let all_reported = missing.all(|member| world.is_excused(me, member));
            if all_reported && !world.is_bound_elsewhere(me, None) {
                world.nodes[me].complete = true;
            }
            if self.skips_bystanders && world.nodes[me].bystanders == 0 {
                world.nodes[me].bystanders = world.bystanders(me);
            }
        }
        for op in 0..world.ops.len() {
            self.copy_again(world, op);
            let Op { owner, phase, kind, version, former_leases, .. } = world.ops[op];
            let Phase::Copying { left: 0, wait: 0, degraded } = phase else { continue };
            if !world.is_awake(owner) {
                continue;
            }
            let is_create = kind == Kind::Create;
            let has_leases = world.rules_alone(owner) || former_leases > 0;
            if is_create && world.nodes[owner].store != version {
                world.ops[op].phase = Phase::Failed;
            } else if is_create && self.has(Rule::AllHold) && (degraded || !has_leases) {
                // It waits for the next ring.
            } else {
                world.ops[op].phase = Phase::Acknowledged;
                world.ops[op].in_the_open = world.cut == [0; NODES] && world.refusing == 0;
                let others = each(world.all()).map(|node| &world.nodes[node]);
                let has_moved_on =
                    |node: &Node| node.presence == Presence::Here && node.complete && !has(node.ring, owner);
                world.ops[op].by_outsider = others.filter(|node| has_moved_on(node)).count() > 0;
            }
        }
        // Facts that no longer matter are reset, so that they do not make two states differ.
        if self.changes == 0 && !self.skips_bystanders {
            // There is only one ring: only the leases matter that nodes need to act alone.
            let needed = if world.copies == 1 { world.all() } else { world.owners(world.view) };
            for (me, node) in world.nodes.iter_mut().enumerate() {
                for other in (0..NODES).filter(|other| !has(needed, me) || !has(needed, *other)) {
                    (node.lease[other], node.granted[other]) = (0, Given::default());
                }
            }
        }
        for op in &mut world.ops {
            match op.phase {
                Phase::Idle if !op.is_tried => *op = Op { owner: 0, ring: 0, version: 0, ..*op },
                Phase::Idle if self.is_bound_to_primary(op) => op.ring = 0,
                Phase::Idle | Phase::Acknowledged | Phase::Failed => *op = Op { owner: 0, ring: 0, ..*op },
                _ => {}
            }
        }
        renumber(world);
    }

    /// A create that cannot be granted any more under the ring of its copies is copied again, under the ring that its owner has now.
    fn copy_again(&self, world: &mut World, op: usize) {
        let Op { owner, phase, kind, ring, former_leases, .. } = world.ops[op];
        if matches!(phase, Phase::Copying { degraded: false, .. }) && former_leases > 0 {
            return;
        }
        world.ops[op].former_leases = 0;
        if kind == Kind::Create && matches!(phase, Phase::Copying { .. }) && ring != world.nodes[owner].ring {
            // Below its quorum the owner refuses to go on, so the create stays unconfirmed.
            let phase = match self.has_quorum(world, owner, kind) {
                true => Phase::Copying { left: left_of(world, owner), wait: 0, degraded: false },
                false => Phase::Copying { left: 0, wait: 0, degraded: true },
            };
            world.ops[op] = Op { phase, ring: world.nodes[owner].ring, ..world.ops[op] };
        }
    }
}

/// Numbers the versions from 1 on, as only their order matters.
fn renumber(world: &mut World) {
    let held = world.nodes.iter().map(|node| node.store).chain(world.ops.iter().map(|op| op.version));
    let versions: BTreeSet<u8> = held.filter(|version| *version != 0).collect();
    let rank = |version: &mut u8| *version = versions.range(..=*version).count() as u8;
    world.nodes.iter_mut().for_each(|node| rank(&mut node.store));
    world.ops.iter_mut().for_each(|op| rank(&mut op.version));
}
