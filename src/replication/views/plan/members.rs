//! The roster of the next view (rules 1 and 6).
//!
//! Invariant: a node becomes a member only by promising, and a roster always has a member.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use super::Facts;
use crate::views::context::Context;
use crate::views::message::{Stage, Statement};
use crate::views::roster::{Departure, Member, Roster, Standing};
use crate::views::view::View;
use crate::{Condition, Instance};

/// Returns `None` if the roster does not change.
pub(super) fn next(cx: &Context, base: &View, facts: &Facts<'_>) -> Option<Roster> {
    let in_groups = LazyCell::new(|| {
        BTreeSet::from_iter(
            base.groups
                .iter()
                .flat_map(|group| group.nodes.iter().copied()),
        )
    });
    let holds = |node: Instance| in_groups.contains(&node);
    let has_slots =
        |own: &Statement| holds(own.member.instance) || own.inherited.iter().copied().any(holds);

    let mut nodes = base.roster.nodes.clone();
    for (member, standing) in &mut nodes {
        *standing = follow_failures(facts, member.instance, *standing);
    }
    for statement in facts.statements.values() {
        admit(facts, &mut nodes, statement, has_slots);
    }
    for statement in facts.statements.values() {
        release(cx, facts, &mut nodes, statement, has_slots);
    }

    // A former member is listed for at least one view, which tells all nodes its cause.
    let members = nodes.iter().filter(|(_, standing)| standing.is_member());
    let ids = BTreeSet::from_iter(members.map(|(member, _)| member.id.clone()));
    nodes.retain(|(member, standing)| {
        let node = member.instance;
        let is_old = ids.contains(&member.id) || facts.expired.contains(&node);
        standing.is_member() || base.roster.is_member(node) || !is_old || holds(node)
    });

    let next = Roster::new(facts.epoch, nodes, base.roster.size_max);
    (next.nodes != base.roster.nodes && !ids.is_empty()).then_some(next)
}

/// Returns the standing of a node after what others say about it.
fn follow_failures(facts: &Facts<'_>, node: Instance, standing: Standing) -> Standing {
    let mut statements = facts.statements.values();
    match (facts.departed.get(&node), standing) {
        _ if standing.is_final() => standing,
        _ if statements.any(|heir| heir.inherited.contains(&node)) => {
            Standing::Former(Departure::Saved)
        }
        (Some(Departure::Failed), Standing::Former(_)) => standing,
        (Some(departure), _) => Standing::Former(*departure),
        (None, Standing::Active | Standing::Excluded) => {
            standing_by_vote(facts, node, Some(standing))
        }
        (None, _) => standing,
    }
}

/// Returns whether the other voters exclude a node from the ring. Without any, it stays as it is.
fn standing_by_vote(facts: &Facts<'_>, node: Instance, current: Option<Standing>) -> Standing {
    let others = facts
        .statements
        .values()
        .filter(|voter| voter.member.instance != node);
    let votes = others
        .clone()
        .filter(|voter| voter.excluded.contains(&node));
    let is_excluded = match others.count() {
        0 => current == Some(Standing::Excluded),
        voters => 2 * votes.count() > voters,
    };
    if is_excluded {
        Standing::Excluded
    } else {
        Standing::Active
    }
}

/// Makes a voter a member, unless another has its ID. A stopping one returns only to hand off slots.
/// The former members with that ID are gone, unless it is their heir.
fn admit(
    facts: &Facts<'_>,
    nodes: &mut Vec<(Member, Standing)>,
    statement: &Statement,
    has_slots: impl Fn(&Statement) -> bool,
) {
    let Member { instance, id, .. } = &statement.member;
    let rival = nodes
        .iter()
        .find(|(other, standing)| other.id == *id && standing.is_member());
    let current = match rival {
        Some((other, _)) if other.instance != *instance => return,
        rival => rival.map(|(_, standing)| *standing),
    };

    let standing = match statement.stage {
        Stage::Running => standing_by_vote(facts, *instance, current),
        _ if current.is_some() => Standing::Leaving,
        Stage::Leaving | Stage::Resigning if has_slots(statement) => Standing::Leaving,
        _ => return,
    };
    nodes.retain(|(other, _)| other.instance != *instance);
    for (other, old) in nodes.iter_mut().filter(|(other, _)| other.id == *id) {
        if !old.is_final() && !statement.inherited.contains(&other.instance) {
            *old = Standing::Former(Departure::Gone);
        }
    }
    nodes.push((statement.member.clone(), standing));
}

/// Lets a stopping member go, if it is done or saves the rest.
fn release(
    cx: &Context,
    facts: &Facts<'_>,
    nodes: &mut [(Member, Standing)],
    statement: &Statement,
    has_slots: impl Fn(&Statement) -> bool,
) {
    let node = statement.member.instance;
    let departure = match statement.stage {
        Stage::Running => return,
        _ if !has_slots(statement) => Departure::Left,
        Stage::Leaving | Stage::Resigning => return,
        Stage::Saving => Departure::Saved,
    };

    let members = nodes.iter().filter(|(_, standing)| standing.is_member());
    let others = members
        .map(|(member, _)| member.instance)
        .filter(|other| *other != node);
    let present = others
        .clone()
        .filter(|other| facts.present.contains(other))
        .count();
    let keeps_quorum = 2 * present > others.count() || !cx.has(Condition::LeaveKeepsQuorum);

    let own = nodes.iter_mut().find(|(member, _)| member.instance == node);
    if let Some((_, standing @ Standing::Leaving)) = own
        && keeps_quorum
    {
        *standing = Standing::Former(departure);
    }
}
