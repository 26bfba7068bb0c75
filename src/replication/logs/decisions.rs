//! The commits that the home slots of one shard have decided; see rule 5 of
//! [`transaction`](crate::transaction).
//!
//! Invariant: a commit in the log of a replica has its decision here, until every slot has ended
//! the transaction or its coordinator is long gone.

use std::collections::BTreeMap;

use shoal_types::Slot;

use crate::transaction::{Open, TransactionId};
use crate::{Condition, Config, Instance};

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Decisions(BTreeMap<Instance, Commits>);

/// The commits of one coordinator. It has at least one.
#[derive(Clone, Debug, Default, Hash)]
struct Commits {
    homes: BTreeMap<TransactionId, Slot>,
    /// Whether the last sweep did not know the coordinator, and it has not answered since.
    is_orphaned: bool,
}

impl Decisions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Estimates their memory. Tree nodes are about half full.
    pub(super) fn bytes(&self) -> usize {
        let count: usize = self.0.values().map(|commits| commits.homes.len()).sum();
        count * 2 * size_of::<(TransactionId, Slot)>()
    }

    pub(super) fn coordinators(&self) -> impl Iterator<Item = Instance> {
        self.0.keys().copied()
    }

    pub(super) fn contains(&self, slot: Slot, id: TransactionId) -> bool {
        self.0
            .get(&id.coordinator)
            .is_some_and(|commits| commits.homes.get(&id) == Some(&slot))
    }

    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = TransactionId> {
        let all = self.0.values().flat_map(|commits| &commits.homes);
        all.filter(move |(_, home)| **home == slot)
            .map(|(id, _)| *id)
    }

    pub(super) fn insert(&mut self, slot: Slot, id: TransactionId) {
        let commits = self.0.entry(id.coordinator).or_default();
        commits.homes.insert(id, slot);
    }

    /// Drops the decisions of the transactions that a coordinator has closed.
    pub(super) fn close(&mut self, open: &Open, config: &Config) {
        let Some(commits) = self.0.get_mut(&open.coordinator) else {
            return;
        };

        let is_later = |id: &TransactionId| {
            id.number > open.last_number && config.has(Condition::AnswerClosesOlder)
        };
        commits.is_orphaned = false;
        commits
            .homes
            .retain(|id, _| is_later(id) || open.ids.binary_search(id).is_ok());

        if commits.homes.is_empty() {
            self.0.remove(&open.coordinator);
        }
    }

    pub(super) fn remove_slot(&mut self, slot: Slot) {
        self.0.retain(|_, commits| {
            commits.homes.retain(|_, home| *home != slot);
            !commits.homes.is_empty()
        });
    }

    /// Drops the decisions of the coordinators that two sweeps in a row have not known.
    pub(super) fn sweep(&mut self, known: &[Instance]) {
        self.0.retain(|coordinator, commits| {
            let was_orphaned = commits.is_orphaned;
            commits.is_orphaned = !known.contains(coordinator);
            !(was_orphaned && commits.is_orphaned)
        });
    }
}
