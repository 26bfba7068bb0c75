//! Rule 10: what a replica remembers about its past, so that diverged replicas can merge without a
//! stale value.
//!
//! A replica *accounts for* a write if it has that write, a later one, or no entry for the key.
//! Invariant: a replica accounts for every acknowledged write of every epoch in its history.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::write_set::SharedScopes;
use crate::{Condition, Config, Epoch, Keys, WriteSet};

/// Where a replica comes from, and which keys clients have written on the way.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
pub(crate) struct Lineage {
    history: History,
    /// The *tail*: the epochs since the last client write, including the one that made it. Bit `i`
    /// stands for the `i`th epoch of the history.
    tail: u32,
    /// The oldest epoch of the tail, once the history no longer lists it. The later ones may all
    /// have failed to commit, so that no other replica knows them.
    tail_start: Option<Epoch>,
    /// The keys of all writes that this replica accounts for, except those that the `bases` account
    /// for.
    written: WriteSet,
    bases: SmallVec<Epoch, 2>,
    /// The last gap for which the slot was emptied.
    emptied_for: Option<Epoch>,
    /// The last epoch that has started without some earlier writes, and therefore without their
    /// results.
    whole_since: Epoch,
    /// The last epoch of the history that a majority has elected.
    majority_epoch: Epoch,
}

/// What an election has found, beside the replica that continues.
#[derive(Clone, Copy, Default)]
pub(crate) struct Succession<'a> {
    pub(crate) epoch: Epoch,
    /// The members that have promised.
    pub(crate) others: &'a [&'a Lineage],
    /// The reported epochs that none of them has, sorted.
    pub(crate) gaps: &'a [Epoch],
    pub(crate) has_majority: bool,
    pub(crate) is_strict: bool,
}

impl Lineage {
    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    pub(crate) fn majority_epoch(&self) -> Epoch {
        self.majority_epoch
    }

    /// Notes a client write in the current epoch.
    #[inline]
    pub(crate) fn record(&mut self, keys: &Keys, config: &Config) {
        (self.tail, self.tail_start) = (1, None);
        match keys {
            Keys::Scopes(_) if !config.has(Condition::FlushMergesScope) => {
                self.written = WriteSet::all();
            }
            _ => self.written.add_keys(keys),
        }
    }

    pub(crate) fn share_scopes(&mut self, shared: &mut SharedScopes) {
        shared.share(&mut self.written);
    }

    /// Returns whether the replica has lost no write after `epoch`.
    pub(crate) fn is_whole_since(&self, epoch: Epoch, config: &Config) -> bool {
        // A slot that starts without a row counts its epochs from the beginning again.
        let descends = self.history.contains(epoch) || !config.has(Condition::ForeignCommitDeletes);
        self.whole_since <= epoch && descends
    }

    /// Returns the keys that this replica must delete to account for the writes of `others`.
    pub(crate) fn cost(&self, others: &[&Lineage], config: &Config) -> WriteSet {
        let mut cost = WriteSet::default();
        for other in others
            .iter()
            .filter(|other| !other.is_covered_by(&self.history))
        {
            let has_bases = other.bases.iter().all(|base| self.history.contains(*base));
            if !has_bases && config.has(Condition::Bases) {
                return WriteSet::all();
            }
            cost.add(&other.written);
        }
        cost
    }

    /// Returns a measure of the keys that are lost if this replica replaces `others`.
    pub(crate) fn loss(&self, others: &[&Lineage], config: &Config) -> u32 {
        let has_returned = |gap| others.iter().any(|other| other.history.contains(gap));
        if config.has(Condition::EmptiedLoses) && self.emptied_for.is_some_and(has_returned) {
            return WriteSet::all().bits_set();
        }
        self.cost(others, config).bits_set()
    }

    /// Starts an empty write set, so that a merge with a replica that leaves now costs only the
    /// later writes. Any epoch of the tail is a valid base, but that replica may never hear of one
    /// that is not `committed`.
    pub(crate) fn rebase(&mut self, committed: &[Epoch]) {
        if !self.written.is_empty() {
            self.written = WriteSet::default();
            self.bases = self
                .tail()
                .min_by_key(|epoch| !committed.contains(epoch))
                .into_iter()
                .collect();
        }
    }

    /// Returns the lineage of the new epoch, in which this replica has replaced the others and has
    /// paid their cost.
    pub(crate) fn succeed(mut self, succession: Succession<'_>, config: &Config) -> Lineage {
        let Succession {
            epoch,
            others,
            gaps,
            ..
        } = succession;

        let cost = self.cost(others, config);
        if config.has(Condition::WinnerInherits) && !(cost.is_empty() && gaps.is_empty()) {
            (self.tail, self.tail_start) = (0, None);
            for other in others
                .iter()
                .filter(|other| !other.is_covered_by(&self.history))
            {
                self.written.add(&other.written);
                self.bases.extend(
                    other
                        .bases
                        .iter()
                        .copied()
                        .filter(|base| !self.history.contains(*base)),
                );
            }

            // Unless a quorum has waited for it, a gap may still accept writes.
            self.bases.extend(gaps);
            self.bases.sort_unstable();
            self.bases.dedup();
        }

        if self.bases.len() > config.history_epochs {
            // No history can have them all.
            self.bases.clear();
            self.written = WriteSet::all();
        }
        if self.history.epochs.is_empty() || !gaps.is_empty() || cost.bits_set() > 0 {
            self.whole_since = epoch;
        }
        if succession.has_majority {
            self.majority_epoch = epoch;
        }
        for other in others {
            self.majority_epoch = self.majority_epoch.max(other.majority_epoch);
        }

        let history = self.history.succeed(succession, config);
        let places = self
            .tail()
            .filter_map(|epoch| history.epochs.iter().position(|other| *other == epoch));
        let tail = places.fold(1, |tail, place| tail | 1 << place);
        let tail_start = self.tail().min().filter(|epoch| !history.lists(*epoch));
        let emptied_for = gaps
            .last()
            .copied()
            .or(self.emptied_for)
            .filter(|gap| !history.contains(*gap));

        Lineage {
            history,
            tail,
            tail_start,
            emptied_for,
            ..self
        }
    }

    /// Returns whether `history` accounts for all writes that this replica does.
    fn is_covered_by(&self, history: &History) -> bool {
        self.tail().any(|epoch| history.contains(epoch))
    }

    fn tail(&self) -> impl Iterator<Item = Epoch> {
        let epochs = self.history.epochs.iter().enumerate();
        epochs
            .filter(|(place, _)| self.tail >> place & 1 == 1)
            .map(|(_, epoch)| *epoch)
            .chain(self.tail_start)
    }
}

/// The epochs whose writes a replica accounts for.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
pub struct History {
    /// The newest ones, its own first.
    epochs: Arc<[Epoch]>,
    /// All epochs up to this one count too. Only strict elections raise it, because only they form
    /// one line (rule 11).
    floor: Epoch,
}

impl History {
    /// The greatest length of a history.
    pub const EPOCHS_MAX: usize = u32::BITS as usize;

    pub(crate) fn contains(&self, epoch: Epoch) -> bool {
        epoch <= self.floor || self.lists(epoch)
    }

    /// Like [`History::contains`], without the floor.
    pub(crate) fn lists(&self, epoch: Epoch) -> bool {
        self.epochs.contains(&epoch)
    }

    pub(crate) fn newest(&self, count: usize) -> History {
        History {
            epochs: self.epochs[..count.min(self.epochs.len())].into(),
            floor: self.floor,
        }
    }

    /// Takes from each history in turn, because the rows of other nodes name the newest epochs of
    /// every branch.
    fn succeed(&self, succession: Succession<'_>, config: &Config) -> History {
        let others = succession.others.iter().map(|other| &other.history);
        let histories = [self].into_iter().chain(others);

        let mut epochs = SmallVec::<Epoch, { History::EPOCHS_MAX }>::from([succession.epoch]);
        let mut floor = Epoch::default();
        for age in 0..History::EPOCHS_MAX {
            for epoch in histories.clone().filter_map(|other| other.epochs.get(age)) {
                if epochs.contains(epoch) {
                    continue;
                }
                if epochs.len() < config.history_epochs {
                    epochs.push(*epoch);
                } else if config.has(Condition::Floor) {
                    floor = floor.max(*epoch);
                }
            }
        }

        for history in histories {
            floor = floor.max(history.floor);
        }
        if let Some(gap) = succession.gaps.last()
            && config.has(Condition::GapRaisesFloor)
        {
            floor = floor.max(*gap);
        }

        History {
            epochs: epochs[..].into(),
            floor: if succession.is_strict {
                floor
            } else {
                Epoch::default()
            },
        }
    }
}

#[cfg(test)]
mod tests;
