//! The steps of an attempt at [`Control`], as a voter and as the proposer (rules 1 and 5).

use std::sync::Arc;

use super::electorate::Electorate;
use super::message::{Cause, Kind, Prepare};
use super::proposer::Outcome;
use super::view::Diff;
use super::{Control, plan};
use crate::{Condition, Epoch, Instance};

impl Control {
    // The voter

    pub(super) fn on_prepare(&mut self, from: Instance, prepare: Prepare) {
        let is_welcome = match prepare.cluster {
            None => self.voter.record().is_none() && self.may_found(),
            cluster => !self.cx.is_foreign(cluster),
        };
        let asked = self.voter.asked.as_ref().map(|(_, other)| other.epoch);
        if is_welcome && prepare.epoch > self.cx.state.promise && Some(prepare.epoch) > asked {
            self.voter.asked = Some((from, prepare));
        } else {
            // This tells the proposer of the higher promise, or of the cluster.
            self.peers.send(&mut self.cx, from, Kind::Notice);
        }
    }

    /// Promises, once this node knows which of the doubted nodes it hears.
    pub(super) fn answer_prepare(&mut self) {
        let Some((from, prepare)) = self.voter.asked.clone() else {
            return;
        };
        let is_foreign = self.voter.record().is_some() && prepare.cluster != self.cx.state.cluster;
        if is_foreign {
            self.voter.asked = None;
            return;
        }
        let Some(heard) = self.peers.heard(&mut self.cx, &prepare.doubted) else {
            return;
        };

        // A proposer that doubts healthy nodes may not receive, and must not hold up the others.
        self.proposer.abandon_below(prepare.epoch);
        if heard.is_empty() && from != self.cx.me() {
            self.proposer.count_attempt();
            self.proposer.defer(&self.cx);
        }
        let statement = self.statement();
        let promise = self.voter.promise(&mut self.cx, &prepare, heard, statement);
        self.cx.send(from, promise);
    }

    pub(super) fn on_accept(&mut self, from: Instance, diff: Diff) {
        let Some(view) = self
            .unpack(diff)
            .filter(|view| self.voter.may_accept(&self.cx, view))
        else {
            return self.peers.send(&mut self.cx, from, Kind::Notice);
        };
        // The proposer may not have known all of this node's seeds.
        let is_founding = view.head.formed.is_none() && self.voter.record().is_none();
        if is_founding
            && !self
                .seeds
                .are_accounted(&self.cx, |node| view.roster.is_member(node))
        {
            return;
        }

        self.proposer.abandon_below(view.epoch());
        self.proposer.defer(&self.cx);
        let accepted = self.voter.accept(&mut self.cx, Arc::new(view));
        self.cx.send(from, accepted);
        self.peers.update_known(&mut self.cx, self.voter.record());
    }

    // The proposer

    pub(super) fn begin_attempt(&mut self) {
        #[cfg(feature = "testing")]
        self.mistakes.clear();
        let doubted = self.doubted();
        let record = self.voter.vote().record.clone();
        self.proposer
            .begin(&mut self.cx, &self.peers, record, doubted);
    }

    pub(super) fn on_accepted(&mut self, epoch: Epoch, names: Vec<Instance>) {
        let Some(view) = self.proposer.add_accepted(&self.cx, epoch, names) else {
            return;
        };
        // A heartbeat that names the view has its receiver install it.
        let told = self.install(&view);
        for node in Vec::from_iter(self.peers.known().filter(|node| !told.contains(node))) {
            self.peers.send(&mut self.cx, node, Kind::Notice);
        }
    }

    /// Proposes a view, once the promises allow that.
    pub(super) fn advance_attempt(&mut self) {
        let proposal = match self.proposer.conclude(&mut self.cx, &mut self.peers) {
            None => return,
            // The proof of a death can come a little after the next process.
            Some(Outcome::Hopeless) if self.cx.state.strength.has_long_lease => None,
            Some(Outcome::Hopeless) if !self.cx.has(Condition::StartOverAlone) => None,
            Some(Outcome::Hopeless) => return self.cx.start_over(Cause::NoQuorum),
            Some(Outcome::Founders(promises)) => {
                let view = plan::found(&self.cx, promises.epoch, &promises.statements);
                let electorate = Electorate::of(vec![view.roster.clone()], None);
                Some((view, electorate))
            }
            Some(Outcome::Quorum(base, promises, electorate)) => {
                let changes = self.plan(&base, &promises, &electorate.gone);
                if changes.need.is_some() || electorate.formed < Some(base.epoch()) {
                    let view = changes.apply(&self.cx, &base, promises.epoch, &electorate);
                    Some((view, electorate))
                } else {
                    if base.epoch() > self.cx.state.installed {
                        self.install(&base);
                    }
                    None
                }
            }
        };
        self.proposer.propose(&mut self.cx, proposal);
    }
}
