//! The proposer's side of the election of one slot: whom it waits for (rule 5), and the order of
//! its steps (rule 7).
//!
//! Invariant: `Prepare` and `Commit` each reach a majority of the known nodes, or every voter that
//! is not gone. They also reach the quorum.

use std::sync::Arc;

use shoal_types::{Slot, UptimeMs};

use super::cluster::Cluster;
use super::message::Step;
use super::promises::{Promises, insert};
use crate::local::{Command, Plan};
use crate::timing::HEARTBEAT_MS;
use crate::{Condition, Epoch, History, Instance, Row, View};

/// How many epochs of the new history go to a node that did not promise. Its row is rarely older
/// than these.
const ANCESTORS: usize = 4;

#[derive(Clone, Debug, Hash)]
pub(super) struct Election {
    slot: Slot,
    epoch: Epoch,
    /// Whether a majority can stand in for the *witnesses*, which are the nodes that are not
    /// `involved`.
    may_skip: bool,
    /// The nodes that may hold a complete replica, sorted.
    involved: Vec<Instance>,
    /// The nodes that had failed when the proposer promised.
    failed: Vec<Instance>,
    promises: Promises,
    phase: Phase,
    round: Round,
}

#[derive(Clone, Debug, Hash)]
enum Phase {
    /// The proposer promises first, so that a node whose shard is stuck does not stop the others.
    Fence,
    Prepare,
    Start(Arc<Plan>),
    Commit(Row, History),
}

/// The requests and replies of one phase. The lists are sorted.
#[derive(Clone, Debug, Default, Hash)]
struct Round {
    began: UptimeMs,
    waiting: Vec<Instance>,
    replied: Vec<Instance>,
    /// The starting nodes. They are asked again, because their votes can end the wait for a silent
    /// node.
    abstained: Vec<Instance>,
    votes: usize,
}

/// How an election ends.
pub(super) enum Outcome {
    Activated,
    /// This other node has the best replica.
    Yielded(Instance),
    /// This node may still serve a foreign row.
    Blocked(Instance),
    /// The next attempt needs an epoch above this one.
    Failed(Epoch),
}

impl Election {
    /// Calls an election. It waits for the promises of `holders` even if it may skip other nodes.
    pub(super) fn call(
        cluster: &mut Cluster,
        slot: Slot,
        epoch: Epoch,
        may_skip: bool,
        holders: impl Iterator<Item = Instance>,
    ) -> Election {
        let mut election = Election {
            slot,
            epoch,
            may_skip,
            involved: vec![cluster.me()],
            failed: Vec::new(),
            promises: Promises::default(),
            phase: Phase::Fence,
            round: Round::default(),
        };
        for node in holders {
            insert(&mut election.involved, node);
        }
        election.ask(cluster, cluster.me());
        election
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(super) fn receive(
        &mut self,
        cluster: &mut Cluster,
        from: Instance,
        step: Step,
    ) -> Option<Outcome> {
        let place = self.round.waiting.binary_search(&from).ok()?;

        let mut members = None;
        match (&self.phase, step) {
            (_, Step::Refuse(promised)) => return Some(Outcome::Failed(promised)),
            (Phase::Fence | Phase::Prepare, Step::Promise(promise)) => {
                if from == cluster.me() {
                    let avoided = promise.avoided.iter().copied();
                    self.failed = avoided.filter(|node| *node != from).collect();
                }
                members = promise
                    .replica
                    .as_ref()
                    .map(|replica| replica.row.isr.clone());
                self.promises.add(from, promise);
            }
            (_, Step::Abstain) => {
                insert(&mut self.round.abstained, from);
                return self.advance(cluster);
            }
            (Phase::Start(_), Step::Started) | (Phase::Commit(..), Step::Committed) => {}
            _ => return None,
        }

        self.round.waiting.remove(place);
        insert(&mut self.round.replied, from);
        self.round.votes += cluster.view.votes(from);

        if let Phase::Fence = self.phase {
            self.phase = Phase::Prepare;
            self.round.began = cluster.now;
            self.follow_view(cluster);
        }

        self.involve(cluster, members.as_deref().unwrap_or_default());
        self.advance(cluster)
    }

    /// Asks the known and involved nodes that have not been asked, and stops counting on any
    /// others.
    pub(super) fn follow_view(&mut self, cluster: &mut Cluster) {
        if let Phase::Prepare | Phase::Commit(..) = self.phase {
            let view = cluster.view.clone();
            self.round
                .waiting
                .retain(|node| view.status(*node).is_some() || self.involved.contains(node));
            self.round.votes = self
                .round
                .replied
                .iter()
                .map(|node| view.votes(*node))
                .sum();
            for node in view.nodes().chain(self.involved.clone()) {
                self.ask(cluster, node);
            }
        }
    }

    pub(super) fn retransmit(&self, cluster: &mut Cluster) {
        let is_due = cluster.now >= self.round.began + cluster.multiplier.period_ms(HEARTBEAT_MS);
        for node in self.round.waiting.iter().copied() {
            cluster.expect(node);
            if is_due && !cluster.is_silent(node) && cluster.has_echoed(node, self.round.began) {
                self.send(cluster, node);
            }
        }
    }

    /// Takes the next step if the current one needs no more replies.
    pub(super) fn advance(&mut self, cluster: &mut Cluster) -> Option<Outcome> {
        match &self.phase {
            Phase::Prepare if self.is_outdated(cluster) => Some(Outcome::Failed(self.epoch)),
            Phase::Prepare if self.has_enough_replies(cluster) => self.decide(cluster),
            Phase::Start(plan) => {
                if !self.round.waiting.is_empty()
                    && cluster.config.has(Condition::StartBeforeCommit)
                {
                    return self.check_start(cluster);
                }

                self.enter(
                    cluster,
                    Phase::Commit(plan.row.clone(), plan.lineage.history().newest(ANCESTORS)),
                );
                self.follow_view(cluster);
                None
            }
            Phase::Commit(row, _)
                if self.has_enough_replies(cluster)
                    || !cluster.config.has(Condition::CommitBeforeActivate) =>
            {
                for node in row.isr.iter() {
                    cluster.send(*node, self.slot, self.epoch, Step::Activate);
                }
                Some(Outcome::Activated)
            }
            _ => None,
        }
    }

    /// Promises from before a node's silence do not show whether that node is cut off, or this one.
    /// Those from before its return would keep it out of one ISR with the nodes that have missed it.
    fn is_outdated(&self, cluster: &Cluster) -> bool {
        let became_silent = |node: &Instance| cluster.became_silent_after(*node, self.round.began);
        let has_returned = |node: &Instance| !cluster.has_failed(*node);
        self.failed.iter().any(has_returned)
            || (cluster.config.has(Condition::SilenceRestarts)
                && self.involved.iter().any(became_silent))
    }

    /// Rules 5 and 11.
    fn has_enough_replies(&self, cluster: &Cluster) -> bool {
        if !self.has_quorum(cluster) && cluster.config.has(Condition::Quorum) {
            return false;
        }

        let is_voter =
            |node: &Instance| !self.round.abstained.contains(node) || self.involved.contains(node);
        let mut waiting = self.round.waiting.iter().copied().filter(is_voter);
        if !cluster.view.is_majority(self.round.votes) && cluster.config.has(Condition::Majority) {
            return waiting.all(|node| cluster.is_gone(node));
        }

        let is_witness = |node| {
            !(self.involved.contains(&node) && cluster.config.has(Condition::SkipOnlyWitnesses))
        };
        let gives_up =
            |node| cluster.is_silent(node) && (is_witness(node) || !cluster.yields_to(node));
        self.is_overdue(cluster)
            || waiting.all(|node| (self.may_skip && is_witness(node)) || gives_up(node))
    }

    fn has_quorum(&self, cluster: &Cluster) -> bool {
        View::voters(self.round.votes) >= cluster.quorum.required()
    }

    fn is_overdue(&self, cluster: &Cluster) -> bool {
        cluster.now >= self.round.began + cluster.timeout_ms(cluster.config.lag_ms)
    }

    fn decide(&mut self, cluster: &mut Cluster) -> Option<Outcome> {
        if cluster.quorum.is_strict() && cluster.config.has(Condition::HighestRow) {
            self.promises.keep_highest_row();
        }

        let best = self.promises.best(&cluster.config);
        if best != cluster.me() && cluster.config.has(Condition::BestReplica) {
            cluster.send(best, self.slot, self.epoch, Step::Yield);
            return Some(Outcome::Yielded(best));
        }
        if cluster.config.has(Condition::ForeignRowWaits)
            && let Some(rival) = self.promises.rival(cluster.me())
        {
            return Some(Outcome::Blocked(rival));
        }
        if cluster.config.has(Condition::GapNeedsQuorum) && self.promises.has_unsure_gap(cluster) {
            return Some(Outcome::Failed(self.epoch));
        }

        let has_majority = cluster.quorum.is_strict() || cluster.view.is_majority(self.round.votes);
        let plan = self
            .promises
            .plan(cluster, self.slot, self.epoch, &self.involved, has_majority);
        let plan = Arc::new(plan);
        self.enter(cluster, Phase::Start(plan.clone()));
        self.involve(cluster, &plan.row.isr);
        self.advance(cluster)
    }

    /// `Start` needs every reply, so the failure of a new member ends the election.
    fn check_start(&self, cluster: &mut Cluster) -> Option<Outcome> {
        if self.is_overdue(cluster) {
            for node in &self.round.waiting {
                cluster.exclude(*node);
            }
        }
        self.round
            .waiting
            .iter()
            .any(|node| cluster.has_failed(*node))
            .then_some(Outcome::Failed(self.epoch))
    }

    fn enter(&mut self, cluster: &Cluster, phase: Phase) {
        self.phase = phase;
        self.round = Round {
            began: cluster.now,
            ..Round::default()
        };
    }

    fn involve(&mut self, cluster: &mut Cluster, nodes: &[Instance]) {
        for node in nodes {
            insert(&mut self.involved, *node);
            self.ask(cluster, *node);
        }
    }

    fn ask(&mut self, cluster: &mut Cluster, node: Instance) {
        if self.round.replied.binary_search(&node).is_err() && insert(&mut self.round.waiting, node)
        {
            self.send(cluster, node);
        }
    }

    fn send(&self, cluster: &mut Cluster, to: Instance) {
        cluster.expect(to);
        match &self.phase {
            Phase::Fence | Phase::Prepare => cluster.send(to, self.slot, self.epoch, Step::Prepare),
            Phase::Start(plan) => {
                cluster.command(
                    self.slot,
                    Command::Start(plan.clone(), to, self.promises.position(to)),
                );
            }
            Phase::Commit(row, ancestors) => {
                let ancestors = if self.promises.has(to) {
                    None
                } else {
                    Some(ancestors.clone())
                };
                cluster.send(
                    to,
                    self.slot,
                    self.epoch,
                    Step::Commit(row.isr.clone(), ancestors),
                );
            }
        }
    }
}
