//! The coordinator's side of a transaction: when it must restart, and which step is due in which
//! slot.
//!
//! The driver repeats each request until it has an answer. Invariant: a slot other than the home is
//! told to commit only after the home has committed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_types::Slot;

use super::{Grant, Signal, Token, Verdict};
use crate::{Condition, Config};

/// The growing phase of one attempt (rules 1 and 2).
#[derive(Clone, Debug, Default, Hash)]
pub struct Locking {
    /// For each slot that has granted locks, its token, unless that has changed since.
    tokens: BTreeMap<Slot, Option<Token>>,
    queued: BTreeSet<Slot>,
    is_wounded: bool,
}

/// The shrinking phase of one attempt (rules 3 to 5).
#[derive(Clone, Debug, Hash)]
pub struct Commit {
    config: Config,
    home: Slot,
    /// The slots, sorted, and whether each has yet to answer the current step.
    slots: Vec<(Slot, bool)>,
    unanswered: usize,
    step: Step,
    outcome: Verdict,
}

/// A request of a [`Commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Step {
    /// See [`Logs::confirm`](crate::Logs::confirm).
    Confirm,
    /// See [`Logs::prepare`](crate::Logs::prepare).
    Prepare,
    /// `End` at the home slot, whose answer is the decision.
    Decide(Verdict),
    /// See [`Logs::end`](crate::Logs::end).
    End(Verdict),
}

impl Locking {
    /// Notes a primary's answer.
    pub fn record<K>(&mut self, slot: Slot, grant: &Grant<K>) {
        match grant {
            Grant::Held(token) => {
                self.tokens
                    .entry(slot)
                    .or_insert(Some(*token))
                    .take_if(|first| first != token);
                self.queued.remove(&slot);
            }
            Grant::Queued(_) => _ = self.queued.insert(slot),
        }
    }

    /// Notes a primary's signal.
    pub fn signal(&mut self, slot: Slot, signal: Signal) {
        match signal {
            Signal::Dequeued => _ = self.queued.remove(&slot),
            Signal::Wounded => self.is_wounded = true,
        }
    }

    /// Due in each heartbeat of a wait, because signals can be lost.
    pub fn tick(&mut self) {
        self.queued.clear();
    }

    /// Returns whether there is no point in asking a slot again yet.
    pub fn is_queued(&self, slot: Slot) -> bool {
        self.queued.contains(&slot)
    }

    /// Returns whether the attempt must release its locks, because it could be part of a deadlock.
    pub fn must_restart(&self) -> bool {
        self.is_wounded && !self.queued.is_empty()
    }

    /// Returns the token with which a slot has granted all of the attempt's locks, if there is one.
    pub fn token(&self, slot: Slot) -> Option<Token> {
        *self.tokens.get(&slot)?
    }
}

impl Commit {
    /// Begins with `first` in the given slots and in `home`. That is `Confirm` for a transaction
    /// that writes nothing, `Prepare` for any other, and `Decide(Aborted)` for one whose
    /// coordinator is silent.
    pub fn new(
        config: Config,
        first: Step,
        home: Slot,
        slots: impl IntoIterator<Item = Slot>,
    ) -> Commit {
        let mut slots: Vec<_> = slots
            .into_iter()
            .chain([home])
            .map(|slot| (slot, false))
            .collect();
        slots.sort();
        slots.dedup();
        let mut commit = Commit {
            config,
            home,
            slots,
            unanswered: 0,
            step: first,
            outcome: Verdict::Committed,
        };
        commit.begin(first, |slot| {
            slot == home || !matches!(first, Step::Decide(_))
        });
        commit
    }

    /// The current step.
    pub fn step(&self) -> Step {
        self.step
    }

    /// The slots that have yet to answer it, in order.
    pub fn unanswered(&self) -> impl Iterator<Item = Slot> {
        self.slots
            .iter()
            .filter(|(_, is_due)| *is_due)
            .map(|(slot, _)| *slot)
    }

    /// Returns what the client may be told, once no step is left.
    pub fn outcome(&self) -> Option<Verdict> {
        (self.unanswered == 0).then_some(self.outcome)
    }

    /// Notes the answer of a slot to `step`.
    pub fn record(&mut self, step: Step, slot: Slot, verdict: Verdict) {
        let (true, Ok(index)) = (step == self.step, self.slots.binary_search(&(slot, true))) else {
            return;
        };

        self.slots[index].1 = false;
        self.unanswered -= 1;

        let home = self.home;
        match (step, verdict) {
            (Step::Prepare, Verdict::Prepared)
                if self.unanswered > 0 && self.config.has(Condition::AllPrepare) => {}
            (Step::Prepare, Verdict::Prepared) if self.config.has(Condition::HomeDecides) => {
                self.begin(Step::Decide(Verdict::Committed), |slot| slot == home);
            }
            (Step::Prepare, Verdict::Prepared) => {
                self.begin(Step::End(Verdict::Committed), |_| true);
            }
            (Step::Prepare, _) => self.abort(),
            (Step::Decide(_), decision) => {
                self.outcome = decision;
                self.begin(Step::End(decision), |slot| slot != home);
            }
            (_, Verdict::Committed) => {}
            (Step::Confirm, _) => self.outcome = Verdict::Aborted,
            (Step::End(Verdict::Committed), _) => self.outcome = Verdict::Unknown,
            (Step::End(_), _) => {}
        }
    }

    /// Notes that a slot has refused `step` because it waits for a failover. That revokes its locks,
    /// so intents in the other slots would only block their keys until then.
    pub fn record_failover(&mut self, step: Step) {
        if step == Step::Prepare {
            self.abort();
        }
    }

    /// Gives up on the slots that have not answered, unless the transaction may have committed.
    pub fn abort(&mut self) {
        if let step @ (Step::Confirm | Step::Prepare) = self.step {
            self.outcome = Verdict::Aborted;
            self.begin(Step::End(Verdict::Aborted), |_| step == Step::Prepare);
        }
    }

    fn begin(&mut self, step: Step, is_due: impl Fn(Slot) -> bool) {
        self.step = step;
        for entry in &mut self.slots {
            entry.1 = is_due(entry.0);
        }
        self.unanswered = self.unanswered().count();
    }
}
