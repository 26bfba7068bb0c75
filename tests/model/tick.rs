//! State changes that need no message: the passage of time, and the local steps that follow each event.

use std::collections::BTreeSet;

use crate::protocol::replication_targets;
use crate::rules::{Model, Rule};
use crate::world::{
    Grant, Kind, NODES, Node, Op, PAUSE_MAX, Phase, Presence, REPORT_TIMEOUT, World, each, has,
};

pub(crate) fn tick(world: &mut World) -> Option<()> {
    let is_up = |node: &Node| node.presence != Presence::Gone;
    let must_resume = world.nodes.iter().any(|node| is_up(node) && node.silent == Some(PAUSE_MAX));
    (!must_resume).then_some(())?;
    for node in &mut world.nodes {
        node.drained = 0;
        node.lease.iter_mut().for_each(|left| *left = left.saturating_sub(1));
        for grant in &mut node.granted {
            grant.left = grant.left.saturating_sub(1);
            if grant.left == 0 {
                *grant = Grant::default();
            }
        }
        node.silent = node.silent.map(|ticks| {
            (ticks + 1).min(if node.presence == Presence::Gone { REPORT_TIMEOUT } else { PAUSE_MAX })
        });
    }
    if world.blocked != [0; NODES] || world.refusing != 0 {
        world.blocked_for = (world.blocked_for + 1).min(REPORT_TIMEOUT);
    }
    for op in &mut world.ops {
        op.former_leases = op.former_leases.saturating_sub(1);
        match &mut op.phase {
            // The coordinator queried all members before it sent this operation. In the real protocol, their
            // responses are valid for only 100 ms, so after one tick the coordinator must start over.
            Phase::FailingOver => op.phase = Phase::Idle,
            Phase::Replicating { wait, .. } => *wait = wait.saturating_sub(1),
            _ => {}
        }
    }
    Some(())
}

impl Model {
    /// Applies the local state changes that immediately follow every event. None of them needs a message.
    pub(crate) fn settle(&self, world: &mut World) {
        for me in each(world.all()).filter(|me| world.is_running(*me)).collect::<Vec<_>>() {
            let mut missing = each(world.others(me) & !world.nodes[me].reported);
            let all_reported = missing.all(|member| world.has_timed_out(me, member));
            if all_reported && !world.has_conflicting_lease(me, None) {
                world.nodes[me].complete = true;
            }
            if self.skips_drained && world.nodes[me].drained == 0 {
                world.nodes[me].drained = world.drained(me);
            }
        }
        for op in 0..world.ops.len() {
            self.replicate_again(world, op);
            let Op { owner, phase, kind, version, former_leases, .. } = world.ops[op];
            let Phase::Replicating { left: 0, wait: 0, degraded } = phase else { continue };
            if !world.is_running(owner) {
                continue;
            }
            let is_create = kind == Kind::Create;
            let has_leases = world.holds_all_leases(owner) || former_leases > 0;
            if is_create && world.nodes[owner].store != version {
                world.ops[op].phase = Phase::Failed;
            } else if is_create && self.has(Rule::AllOwnersApply) && (degraded || !has_leases) {
                // Leave the put-if-absent pending, because an owner was unreachable or the primary lacks a
                // lease. A ring change restarts its replication.
            } else {
                world.ops[op].phase = Phase::Acknowledged;
                world.ops[op].acked_while_connected = world.blocked == [0; NODES] && world.refusing == 0;
                let others = each(world.all()).map(|node| &world.nodes[node]);
                let has_moved_on = |node: &Node| {
                    node.presence == Presence::Member && node.complete && !has(node.ring, owner)
                };
                world.ops[op].acked_by_dead_node = others.filter(|node| has_moved_on(node)).count() > 0;
            }
        }
        // Reset state that is no longer relevant, so that equivalent states compare equal.
        if self.changes == 0 && !self.skips_drained {
            // With no ring changes, leases matter only for local reads. Those reads use only the leases
            // between nodes in `needed`, so clear all other leases.
            let needed = if world.copies == 1 { world.all() } else { world.owners(world.view) };
            for (me, node) in world.nodes.iter_mut().enumerate() {
                for other in (0..NODES).filter(|other| !has(needed, me) || !has(needed, *other)) {
                    (node.lease[other], node.granted[other]) = (0, Grant::default());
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

    /// Restarts the replication of a put-if-absent if the replicating node has switched rings. The restart
    /// waits for the old ring's leases to expire, unless replication to an owner has already failed.
    fn replicate_again(&self, world: &mut World, op: usize) {
        let Op { owner, phase, kind, ring, former_leases, .. } = world.ops[op];
        if matches!(phase, Phase::Replicating { degraded: false, .. }) && former_leases > 0 {
            return;
        }
        world.ops[op].former_leases = 0;
        if kind == Kind::Create
            && matches!(phase, Phase::Replicating { .. })
            && ring != world.nodes[owner].ring
        {
            // If the new ring has fewer members than the quorum, the owner stops replicating and does not
            // acknowledge the put-if-absent.
            let phase = match self.has_quorum(world, owner, kind) {
                true => {
                    Phase::Replicating { left: replication_targets(world, owner), wait: 0, degraded: false }
                }
                false => Phase::Replicating { left: 0, wait: 0, degraded: true },
            };
            world.ops[op] = Op { phase, ring: world.nodes[owner].ring, ..world.ops[op] };
        }
    }
}

/// Renumbers the versions starting from 1, because only their order matters.
fn renumber(world: &mut World) {
    let held = world.nodes.iter().map(|node| node.store).chain(world.ops.iter().map(|op| op.version));
    let versions: BTreeSet<u8> = held.filter(|version| *version != 0).collect();
    let rank = |version: &mut u8| *version = versions.range(..=*version).count() as u8;
    world.nodes.iter_mut().for_each(|node| rank(&mut node.store));
    world.ops.iter_mut().for_each(|op| rank(&mut op.version));
}
