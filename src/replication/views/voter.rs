//! Every node's side of an attempt (rules 1 and 2): its promise, its record, and its proofs.
//!
//! Invariant: a change of the vote is an output before any message that depends on it.

use std::sync::Arc;

use shoal_types::UptimeMs;

use super::context::Context;
use super::message::{Message, Output, Prepare, Promise, Statement};
use super::roster::{Departure, Standing};
use super::view::View;
use super::vote::Vote;
use crate::timing::FORGET_MS;
use crate::{Condition, Epoch, Instance};

#[derive(Clone, Debug, Hash)]
pub(super) struct Voter {
    vote: Vote,
    /// The last votes of dead nodes, and when each has arrived.
    proofs: Vec<(Vote, UptimeMs)>,
    /// Whether the vote has changed since the start. Until then, an heir has its file.
    pub(super) has_voted: bool,
    /// The highest request for a promise, while this node pings the nodes that it doubts.
    pub(super) asked: Option<(Instance, Prepare)>,
}

impl Voter {
    pub(super) fn new(cx: &mut Context, vote: Vote) -> Voter {
        let voter = Voter {
            vote,
            proofs: Vec::new(),
            has_voted: false,
            asked: None,
        };
        voter.update_state(cx);
        voter
    }

    pub(super) fn vote(&self) -> &Vote {
        &self.vote
    }

    pub(super) fn record(&self) -> Option<&View> {
        self.vote.record.as_deref()
    }

    /// Returns the nodes of which this one has proofs.
    pub(super) fn dead(&self) -> impl Iterator<Item = Instance> {
        self.proofs
            .iter()
            .flat_map(|(vote, _)| &vote.names)
            .copied()
    }

    pub(super) fn add_proof(&mut self, cx: &Context, vote: Vote) {
        self.proofs.push((vote, cx.now));
    }

    /// Drops the proofs that no attempt on top of the `installed` view needs. A node that the view
    /// does not name may be a member of a later one.
    pub(super) fn prune_proofs(&mut self, cx: &Context, installed: Option<&View>) {
        let standing = |node: &Instance| installed?.roster.standing(*node);
        let is_open = |standing: Standing| standing != Standing::Former(Departure::Dead);
        self.proofs.retain(|(vote, arrived)| {
            let mut standings = vote.names.iter().filter_map(standing).peekable();
            match standings.peek() {
                Some(_) => standings.any(is_open),
                None => cx.now < *arrived + FORGET_MS,
            }
        });
    }

    /// Returns whether a view may become this node's record. The first must have it as a member, or
    /// a node that starts over would return to the cluster that it has given up.
    pub(super) fn may_adopt(&self, cx: &Context, view: &View) -> bool {
        match self.vote.cluster() {
            Some(cluster) => cluster == view.cluster(),
            None => view.roster.is_member(cx.me()),
        }
    }

    pub(super) fn may_accept(&self, cx: &Context, view: &View) -> bool {
        let is_kept = view.epoch() >= self.vote.promise || !cx.has(Condition::PromiseKept);
        is_kept && view.epoch() > cx.state.installed && self.may_adopt(cx, view)
    }

    /// Makes a promise above the last one, and returns the message that says so.
    pub(super) fn promise(
        &mut self,
        cx: &mut Context,
        prepare: &Prepare,
        heard: Vec<Instance>,
        statement: Statement,
    ) -> Message {
        self.change(cx, prepare.epoch, None);

        let proofs = self.proofs.iter().map(|(vote, _)| vote);
        let relevant = proofs.filter(|vote| {
            vote.cluster()
                .is_none_or(|own| Some(own) == prepare.cluster)
        });
        Message::Promise(Box::new(Promise {
            vote: self.vote.since(prepare.installed),
            installed: cx.state.installed,
            proofs: relevant.map(|vote| vote.since(prepare.installed)).collect(),
            heard,
            statement,
        }))
    }

    /// Accepts a view, and returns the message that says so.
    pub(super) fn accept(&mut self, cx: &mut Context, view: Arc<View>) -> Message {
        let epoch = view.epoch();
        self.change(cx, epoch, Some(view));
        Message::Accepted(epoch, self.vote.names.clone())
    }

    pub(super) fn install(&mut self, cx: &mut Context, view: &Arc<View>) {
        if view.epoch() >= self.vote.record_epoch() {
            self.change(cx, view.epoch(), Some(view.clone()));
        }
        self.prune_proofs(cx, Some(view));
    }

    fn change(&mut self, cx: &mut Context, promise: Epoch, record: Option<Arc<View>>) {
        self.has_voted = true;
        self.vote.promise = self.vote.promise.max(promise);
        self.vote.record = record.or(self.vote.record.take());
        self.asked.take_if(|(_, prepare)| prepare.epoch <= promise);
        self.update_state(cx);
        cx.outputs.push(Output::Vote(self.vote.clone()));
    }

    fn update_state(&self, cx: &mut Context) {
        cx.state.cluster = self.vote.cluster();
        cx.state.promise = self.vote.promise;
        cx.state.record = self.vote.record_epoch();
        cx.state.strength.size_max = self.record().map_or(0, |view| view.roster.size_max);
    }
}
