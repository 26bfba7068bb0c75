//! What a proposer concludes from the promises of one attempt: the view to build on, who is dead or
//! gone, and whether it has a quorum (rules 1, 2 and 5).
//!
//! Invariant: the base is at least as late as the record of every voter and of every proof.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_types::NodeId;

use super::context::Context;
use super::electorate::Electorate;
use super::message::{Promise, Statement};
use super::peer::Peer;
use super::peers::Peers;
use super::roster::Member;
use super::view::View;
use super::vote::Vote;
use crate::{Condition, Epoch, Instance};

#[derive(Clone, Debug, Hash)]
pub(super) struct Promises {
    pub(super) epoch: Epoch,
    /// The highest record, or `None` if the attempt founds a cluster.
    pub(super) base: Option<Arc<View>>,
    pub(super) statements: BTreeMap<Instance, Statement>,
    /// All names under which those nodes vote.
    voters: BTreeSet<Instance>,
    /// The view that each of them has installed.
    installed: BTreeMap<Instance, Epoch>,
    proven: BTreeSet<Instance>,
    /// Each doubted node, and how many voters hear it.
    doubted: BTreeMap<Instance, usize>,
}

/// What the promises so far allow.
pub(super) enum Tally {
    Quorum(Electorate),
    /// There is no quorum, but other members may yet promise.
    Open,
    /// No absent member will ever promise.
    Hopeless,
}

impl Promises {
    pub(super) fn new(epoch: Epoch, record: Option<Arc<View>>, doubted: &[Instance]) -> Promises {
        Promises {
            epoch,
            base: record,
            statements: BTreeMap::new(),
            voters: BTreeSet::new(),
            installed: BTreeMap::new(),
            proven: BTreeSet::new(),
            doubted: doubted.iter().map(|node| (*node, 0)).collect(),
        }
    }

    /// Adds a promise to a proposer that has `installed` a view. Returns the highest epoch that one
    /// of its proofs has promised. Such a proof counts only in a later attempt.
    pub(super) fn add(
        &mut self,
        cx: &Context,
        installed: Option<&View>,
        promise: Promise,
    ) -> Option<Epoch> {
        let slots = cx.settings.config.slots;
        let vote = promise.vote.unpack(installed, slots)?;
        let from = promise.statement.member.instance;
        if vote.promise != self.epoch || self.statements.contains_key(&from) {
            return None;
        }

        if cx.has(Condition::HighestRecord) {
            self.raise_base(&vote);
        }
        self.installed.insert(from, promise.installed);
        self.voters.extend(vote.names);
        self.statements.insert(from, promise.statement);
        for node in promise.heard {
            self.doubted.entry(node).and_modify(|count| *count += 1);
        }

        let proofs = promise.proofs.into_iter();
        let proofs = proofs.filter_map(|proof| proof.unpack(installed, slots));
        proofs.map(|proof| self.add_proof(cx, proof)).max()
    }

    /// Returns whether `node` has promised, or is not expected to.
    pub(super) fn is_settled(&self, node: Instance) -> bool {
        self.voters.contains(&node)
            || self.proven.contains(&node)
            || self.doubted.contains_key(&node)
    }

    pub(super) fn installed_at(&self, voter: Instance) -> Option<Epoch> {
        self.installed.get(&voter).copied()
    }

    pub(super) fn is_dead(&self, node: Instance) -> bool {
        self.proven.contains(&node) && !self.voters.contains(&node)
    }

    /// Returns the doubted nodes that most voters do not hear either.
    pub(super) fn failed(&self, cx: &Context) -> impl Iterator<Item = Instance> {
        let is_confirmed = |hearers: usize| {
            2 * hearers < self.statements.len() || !cx.has(Condition::DoubtIsConfirmed)
        };
        let absent = self
            .doubted
            .iter()
            .filter(|(node, _)| !self.voters.contains(node));
        absent.filter_map(move |(node, hearers)| is_confirmed(*hearers).then_some(*node))
    }

    /// Returns those of `nodes` whose ID another process has taken, or that an operator has removed.
    pub(super) fn gone<'a>(
        &self,
        peers: &Peers,
        nodes: impl Iterator<Item = &'a Member>,
    ) -> BTreeSet<Instance> {
        let ids = self.ids();
        let removed = self
            .statements
            .values()
            .flat_map(|statement| &statement.removed);
        let removed = BTreeSet::from_iter(removed);

        let ended = nodes.filter(|node| ids.contains(&node.id) || removed.contains(&node.instance));
        let ended = ended.map(|node| node.instance);
        ended
            .filter(|node| self.is_silent_to_all(peers, *node))
            .collect()
    }

    pub(super) fn tally(&self, cx: &mut Context, peers: &mut Peers, base: &View) -> Tally {
        let installed = self
            .installed
            .values()
            .filter(|epoch| **epoch <= base.epoch());
        let mut electorate = Electorate::after(cx, base, installed.max().copied());
        electorate.dead = self.proven.difference(&self.voters).copied().collect();
        electorate.gone = self.gone(peers, electorate.members());
        if electorate.has_quorum(cx, &self.voters) {
            return Tally::Quorum(electorate);
        }

        let missing = Vec::from_iter(electorate.missing(&self.voters));
        for member in &missing {
            peers.expect(cx, member.instance);
        }
        let given_up = match missing[..] {
            [] => return Tally::Hopeless,
            [member] if self.may_give_up(cx, peers, base, member) => member.instance,
            _ => return Tally::Open,
        };

        // That member may have stopped last, and then has the file that an heir needs.
        let is_heir = self
            .statements
            .get(&cx.me())
            .is_none_or(|own| !own.inherited.is_empty());
        electorate.gone.insert(given_up);
        if electorate.has_quorum(cx, &self.voters) {
            Tally::Quorum(electorate)
        } else if is_heir && base.roster.awaits_files() {
            Tally::Open
        } else {
            Tally::Hopeless
        }
    }

    /// Returns whether the only missing member counts as gone.
    fn may_give_up(&self, cx: &Context, peers: &Peers, base: &View, member: &Member) -> bool {
        let silent_since = peers.get(member.instance).and_then(Peer::silent_since);

        let known = BTreeSet::from_iter(base.roster.nodes().iter().map(|(node, _)| &node.id));
        let has_most = 2 * known.intersection(&self.ids()).count() > known.len();

        silent_since.is_some_and(|since| cx.running >= since + cx.settings.give_up_ms)
            && self.is_silent_to_all(peers, member.instance)
            && !peers.has_successor(member)
            && (has_most || !cx.has(Condition::GivingUpNeedsMost))
    }

    /// Returns whether no voter is known to hear `node`.
    fn is_silent_to_all(&self, peers: &Peers, node: Instance) -> bool {
        let is_silent = match self.doubted.get(&node) {
            Some(hearers) => *hearers == 0,
            None => !peers.get(node).is_some_and(Peer::is_responsive),
        };
        is_silent && !self.voters.contains(&node)
    }

    fn ids(&self) -> BTreeSet<&NodeId> {
        let statements = self.statements.values();
        statements.map(|statement| &statement.member.id).collect()
    }

    fn add_proof(&mut self, cx: &Context, proof: Vote) -> Epoch {
        if proof.promise < self.epoch || !cx.has(Condition::ProofHasPromise) {
            if cx.has(Condition::ProofHasRecord) && proof.record_epoch() < self.epoch {
                self.raise_base(&proof);
            }
            self.proven.extend(proof.names);
        }
        proof.promise
    }

    fn raise_base(&mut self, vote: &Vote) {
        let rank = |view: &View| (view.epoch(), view.head.formed);
        if let (Some(base), Some(record)) = (&mut self.base, &vote.record)
            && record.cluster() == base.cluster()
            && rank(record) > rank(base)
        {
            *base = record.clone();
        }
    }
}
