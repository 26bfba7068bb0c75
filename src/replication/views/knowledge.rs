//! What a node knows about the cluster, as the [`Statement`] in its promises, and as the [`Facts`] from
//! which it plans a view.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{Health, Statement};
use super::plan::{Changes, Facts};
use super::promises::Promises;
use super::proposer::Need;
use super::roster::{Departure, Member};
use super::view::View;
use super::{Control, Stage};
use crate::{Epoch, Instance};

impl Control {
    pub(super) fn statement(&self) -> Statement {
        Statement {
            member: self.cx.settings.me.clone(),
            stage: self.stage,
            inherited: self.voter.vote().names[1..].into(),
            saved: self.replicas.saved().collect(),
            active: self.replicas.active().collect(),
            joined: self.replicas.joined(self.cx.me()).collect(),
            learned: self.transfers.learned().collect(),
            unfit: self.replicas.unfit().collect(),
            oversized: self.transfers.oversized().collect(),
            avoided: self.peers.avoided(&self.cx).collect(),
            excluded: self.peers.with_health(Health::Excluded).collect(),
            removed: self.removed.iter().copied().collect(),
        }
    }

    /// Returns the members of this node's record that it takes for failed, but has no proof of.
    pub(super) fn doubted(&self) -> Vec<Instance> {
        let dead = BTreeSet::from_iter(self.voter.dead());
        let names = &self.voter.vote().names;

        let rosters = self.voter.record().into_iter().flat_map(View::rosters);
        let nodes = rosters.flat_map(|roster| roster.nodes());
        let doubted = nodes
            .filter(|(member, standing)| standing.is_member() && self.peers.doubts(member))
            .map(|(member, _)| member.instance)
            .filter(|node| !dead.contains(node) && !names.contains(node));
        Vec::from_iter(BTreeSet::from_iter(doubted))
    }

    /// Returns whether this node needs a view: if it would change one, given that all members which it
    /// does not doubt promise and agree with it.
    pub(super) fn need(&mut self) -> Option<Need> {
        if self.is_waiting_heir() {
            return None;
        }
        let Some(installed) = self.installed.clone() else {
            let is_needed = self.voter.record().is_some() || self.may_found();
            return is_needed.then_some(Need::Urgent);
        };
        let base = &installed.view;
        if self.cx.state.record > base.epoch() {
            return Some(Need::Urgent);
        }

        let epoch = base.epoch().next(self.cx.me());
        let statements = BTreeMap::from([(self.cx.me(), self.statement())]);
        let failed = BTreeSet::from_iter(self.doubted());
        let dead = BTreeSet::from_iter(self.voter.dead());
        let gone = self.removed.clone();

        let mut facts = self.facts(base, epoch, &statements, failed, &dead, &gone);
        let is_expected = |node: &Instance| !facts.failed.contains(node) && !dead.contains(node);
        facts.present = base
            .roster
            .members()
            .filter(is_expected)
            .chain([self.cx.me()])
            .collect();
        facts.owners = Some(&installed.owners);

        let need = Changes::new(&self.cx, base, &facts).need;
        // These depend on the statements of other nodes.
        let is_wanted = || self.has_applicant(base) || self.transfers.needs_split();
        need.or_else(|| is_wanted().then_some(Need::Planned))
    }

    /// Returns the changes that the `promises` call for. The nodes that are `given_up` are gone.
    pub(super) fn plan(
        &mut self,
        base: &View,
        promises: &Promises,
        given_up: &BTreeSet<Instance>,
    ) -> Changes {
        let nodes = || base.roster.nodes().iter().map(|(member, _)| member);
        let dead = nodes()
            .map(|member| member.instance)
            .filter(|node| promises.is_dead(*node));
        let mut gone = promises.gone(&self.peers, nodes());
        gone.extend(given_up);
        let failed = promises.failed(&self.cx).collect();

        let installed = self.installed.clone();
        let mut facts = self.facts(
            base,
            promises.epoch,
            &promises.statements,
            failed,
            &dead.collect(),
            &gone,
        );
        facts.owners = installed.as_ref().map(|installed| &*installed.owners);

        #[cfg(feature = "testing")]
        for node in self
            .mistakes
            .iter()
            .filter(|node| base.roster.is_member(**node))
        {
            facts.failed.insert(*node);
            facts.departed.entry(*node).or_insert(Departure::Failed);
        }
        Changes::new(&self.cx, base, &facts)
    }

    /// Returns whether this node is ready to found a cluster with the nodes that it knows.
    pub(super) fn may_found(&self) -> bool {
        let known = BTreeSet::from_iter(self.peers.known());
        let hears_of_cluster = self
            .peers
            .responsive()
            .any(|(_, state)| state.cluster.is_some());
        self.stage == Stage::Running
            && !hears_of_cluster
            && known.len() + 1 >= self.cx.settings.config.quorum
            && self
                .seeds
                .are_accounted(&self.cx, |node| known.contains(&node))
    }

    /// Returns whether an attempt would only cost this node its file, because too few others answer, or
    /// because one that has not may belong to a cluster that serves in place of this one.
    fn is_waiting_heir(&self) -> bool {
        let Some(record) = self.voter.record().filter(|_| !self.voter.has_voted) else {
            return false;
        };
        let names = &self.voter.vote().names;
        let is_member = record.roster.members().any(|node| names.contains(&node));
        let answering = self.peers.responsive().count() + usize::from(is_member);
        let is_minority = 2 * answering <= record.roster.members().count();
        (is_minority && self.removed.is_empty()) || self.peers.is_any_pending()
    }

    /// Returns whether a node waits to become a member.
    fn has_applicant(&self, view: &View) -> bool {
        self.peers.responsive().any(|(node, state)| {
            !view.roster.is_member(node) && !state.is_stopping && !self.cx.is_foreign(state.cluster)
        })
    }

    fn facts<'a>(
        &mut self,
        base: &View,
        epoch: Epoch,
        statements: &'a BTreeMap<Instance, Statement>,
        failed: BTreeSet<Instance>,
        dead: &BTreeSet<Instance>,
        gone: &BTreeSet<Instance>,
    ) -> Facts<'a> {
        let excluded = BTreeSet::from_iter(self.peers.with_health(Health::Excluded));
        let is_given_up =
            |member: &Member| !self.peers.is_running(member) || excluded.contains(&member.instance);
        let departure = |member: &Member| match &member.instance {
            node if dead.contains(node) => Some(Departure::Dead),
            node if gone.contains(node) => Some(Departure::Gone),
            node if failed.contains(node) && is_given_up(member) => Some(Departure::Failed),
            _ => None,
        };
        let nodes = || base.roster.nodes().iter().map(|(member, _)| member);
        let departed = nodes().filter_map(|member| Some((member.instance, departure(member)?)));
        let loading = nodes().filter(|member| self.peers.has_successor(member));

        let mut expired = self.timers.expired(&self.cx);
        expired.extend(&self.removed);
        Facts {
            epoch,
            statements,
            present: statements.keys().copied().collect(),
            departed: departed.collect(),
            failed,
            expired,
            loading: loading.map(|member| member.instance).collect(),
            waited: self
                .timers
                .waited(&mut self.cx, base, self.long_lease.changed_at()),
            owners: None,
            is_settled: self.timers.is_settled(&mut self.cx),
        }
    }
}
