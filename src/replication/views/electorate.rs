//! Whose votes a view needs (rules 1 and 2).
//!
//! Invariant: of two attempts on one roster, the quorums share a node, or the later one has the
//! proof of a node in the earlier one's.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::context::Context;
use super::roster::{Member, Roster};
use super::view::View;
use crate::{Condition, Epoch, Instance};

/// The members of which both rounds of an attempt need a quorum.
#[derive(Clone, Debug, Hash)]
pub(super) struct Electorate {
    /// The oldest is first.
    pub(super) rosters: Vec<Arc<Roster>>,
    /// The last view that is known to be formed. If there is none, all members of the first roster
    /// must vote: a founder that has not could still install the first view of another cluster.
    pub(super) formed: Option<Epoch>,
    /// The nodes that have a proof, and so do not count.
    pub(super) dead: BTreeSet<Instance>,
    /// The nodes that no longer vote, but whose last votes are unknown.
    pub(super) gone: BTreeSet<Instance>,
}

impl Electorate {
    /// Returns the electorate of the successor of `base`, if some voter has `installed` that view.
    pub(super) fn after(cx: &Context, base: &View, installed: Option<Epoch>) -> Electorate {
        let installed = installed.filter(|epoch| *epoch > Epoch::default());
        let formed = base.head.formed.max(installed);

        let mut rosters = Vec::from_iter(base.rosters().cloned());
        let is_settled = |roster: &Arc<Roster>| {
            Some(roster.epoch) <= formed || !cx.has(Condition::EarlierRosters)
        };
        rosters.drain(..rosters.iter().rposition(is_settled).unwrap_or(0));
        Electorate::of(rosters, formed)
    }

    pub(super) fn of(rosters: Vec<Arc<Roster>>, formed: Option<Epoch>) -> Electorate {
        Electorate {
            rosters,
            formed,
            dead: BTreeSet::new(),
            gone: BTreeSet::new(),
        }
    }

    /// Returns the members of all rosters. A node can occur more than once.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        let nodes = self.rosters.iter().flat_map(|roster| roster.nodes());
        nodes.filter_map(|(member, standing)| standing.is_member().then_some(member))
    }

    /// Returns the members that are not among `voters`, but may still vote.
    pub(super) fn missing(&self, voters: &BTreeSet<Instance>) -> BTreeSet<&Member> {
        let is_accounted =
            |node: Instance| [voters, &self.dead, &self.gone].map(|set| set.contains(&node));
        self.members()
            .filter(|member| is_accounted(member.instance) == [false; 3])
            .collect()
    }

    pub(super) fn has_quorum(&self, cx: &Context, voters: &BTreeSet<Instance>) -> bool {
        let mut founders = self.rosters[0].members().filter(|_| self.formed.is_none());
        founders.all(|founder| voters.contains(&founder))
            && self
                .rosters
                .iter()
                .all(|roster| self.is_quorum_of(cx, roster, voters))
    }

    fn is_quorum_of(&self, cx: &Context, roster: &Roster, voters: &BTreeSet<Instance>) -> bool {
        let counted = roster.members().filter(|node| !self.dead.contains(node));
        let present = counted.clone().filter(|node| voters.contains(node)).count();
        let mut absent = counted.filter(|node| !voters.contains(node));

        match present.cmp(&absent.clone().count()) {
            _ if present == 0 => false,
            Ordering::Greater => true,
            Ordering::Equal => {
                absent.all(|node| self.gone.contains(&node)) || !cx.has(Condition::HalfNeedsGone)
            }
            Ordering::Less => !cx.has(Condition::Quorum),
        }
    }
}
