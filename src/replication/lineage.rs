//! Rule 10: what a replica remembers about its past, so that diverged replicas can merge without a
//! stale value.
//!
//! A replica *accounts for* a write if it has that write, a later one, or no entry for the key.
//! Invariant: a replica accounts for every acknowledged write of every epoch in its history.

use std::iter::once;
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
    /// All writes that this replica accounts for.
    writes: Writes,
    emptied: Option<Box<Emptied>>,
    /// The last epoch that has started without some earlier writes, and therefore without their
    /// results.
    whole_since: Epoch,
    /// The last epoch of the history that a majority has elected.
    majority_epoch: Epoch,
}

/// Some client writes: those that the base epochs account for, and the keys of all others.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
struct Writes {
    keys: WriteSet,
    /// Sorted.
    bases: SmallVec<Epoch, 2>,
}

/// The last gap for which a slot was emptied, until a member of that gap returns.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
struct Emptied {
    gap: Epoch,
    /// The same writes as [`Lineage::writes`], on base epochs that such a member probably has.
    writes: Writes,
}

/// What an election has found, beside the replica that continues.
#[derive(Clone, Copy, Default)]
pub(crate) struct Succession<'a> {
    pub(crate) epoch: Epoch,
    /// The members that have promised.
    pub(crate) others: &'a [&'a Lineage],
    /// The epochs of the reported rows.
    pub(crate) committed: &'a [Epoch],
    /// Those of them that no member has, sorted.
    pub(crate) gaps: &'a [Epoch],
    /// Whether a member or a complete learner has not promised. It may be on the other side of a
    /// partition.
    pub(crate) lacks_holder: bool,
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
        for set in self.write_sets() {
            match keys {
                Keys::Scopes(_) if !config.has(Condition::FlushMergesScope) => {
                    *set = WriteSet::all();
                }
                _ => set.add_keys(keys),
            }
        }
    }

    pub(crate) fn share_scopes(&mut self, shared: &mut SharedScopes) {
        for set in self.write_sets() {
            shared.share(set);
        }
    }

    /// Returns whether the replica has lost no write after `epoch`.
    pub(crate) fn is_whole_since(&self, epoch: Epoch, config: &Config) -> bool {
        // A slot that starts without a row counts its epochs from the beginning again.
        let descends = self.history.contains(epoch) || !config.has(Condition::ForeignCommitDeletes);
        self.whole_since <= epoch && descends
    }

    /// Returns the keys that this replica must delete to account for the writes of `others`.
    pub(crate) fn cost(&self, others: &[&Lineage], config: &Config) -> WriteSet {
        let has_bases = |writes: &&Writes| {
            let mut bases = writes.bases.iter();
            bases.all(|base| self.history.contains(*base)) || !config.has(Condition::Bases)
        };

        let mut cost = WriteSet::default();
        for other in self.uncovered(others) {
            let emptied = other.emptied.as_ref();
            let second = emptied.filter(|_| config.has(Condition::SecondWriteSet));
            let unknown = once(&other.writes)
                .chain(second.map(|emptied| &emptied.writes))
                .filter(has_bases)
                .fold(WriteSet::all(), |keys, writes| keys.common(&writes.keys));
            cost.add(&unknown);
        }
        cost
    }

    /// Returns a measure of the keys that are lost if this replica replaces `others`.
    pub(crate) fn loss(&self, others: &[&Lineage], config: &Config) -> u32 {
        let has_returned = |gap| others.iter().any(|other| other.history.contains(gap));
        if config.has(Condition::EmptiedLoses) && self.gap().is_some_and(has_returned) {
            return WriteSet::all().bits_set();
        }
        self.cost(others, config).bits_set()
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
        let history = self.history.succeed(succession, config);
        let emptied = self.emptied_after(succession, &history, config);

        if succession.lacks_holder {
            self.writes = self.rebased(succession.committed);
        }
        if config.has(Condition::WinnerInherits) && !(cost.is_empty() && gaps.is_empty()) {
            self.inherit(succession, config);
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

        let places = self
            .tail()
            .filter_map(|epoch| history.epochs.iter().position(|other| *other == epoch));
        let tail = places.fold(1, |tail, place| tail | 1 << place);
        let tail_start = self.tail().min().filter(|epoch| !history.lists(*epoch));

        Lineage {
            history,
            tail,
            tail_start,
            emptied,
            ..self
        }
    }

    /// Returns this replica's writes with an empty write set, so that a merge with a replica that
    /// leaves now costs only the later writes. Any epoch of the tail is a valid base, but that replica
    /// may never hear of one that is not `committed`.
    fn rebased(&self, committed: &[Epoch]) -> Writes {
        if self.writes.keys.is_empty() {
            return self.writes.clone();
        }
        let base = self.tail().min_by_key(|epoch| !committed.contains(epoch));
        Writes {
            keys: WriteSet::default(),
            bases: base.into_iter().collect(),
        }
    }

    /// Takes over the writes of the losers, so that the winner of a later merge pays for them too.
    fn inherit(&mut self, succession: Succession<'_>, config: &Config) {
        let mut writes = self.writes.clone();
        for other in self.uncovered(succession.others) {
            let bases = other.writes.bases.iter().copied();
            writes.keys.add(&other.writes.keys);
            writes.add_bases(bases.filter(|base| !self.history.contains(*base)), config);
        }

        // Unless a quorum has waited for it, a gap may still accept writes.
        writes.add_bases(succession.gaps.iter().copied(), config);
        self.writes = writes;
        (self.tail, self.tail_start) = (0, None);
    }

    /// Returns the newest gap for which the new epoch, with this `history`, counts as emptied. That
    /// can be the gap of a loser, because replacing it without that gap costs every key.
    fn emptied_after(
        &self,
        succession: Succession<'_>,
        history: &History,
        config: &Config,
    ) -> Option<Box<Emptied>> {
        let merged = || once(self).chain(self.uncovered(succession.others));
        let found = succession.gaps.iter().copied();
        let gaps = found.chain(merged().filter_map(Lineage::gap));
        let gap = gaps.filter(|gap| !history.contains(*gap)).max()?;

        // The gap probably descends from each replica that was not emptied for it.
        let mut writes = Writes::default();
        for lineage in merged() {
            let part = match &lineage.emptied {
                Some(emptied) if emptied.gap == gap => emptied.writes.clone(),
                _ => lineage.rebased(succession.committed),
            };
            writes.keys.add(&part.keys);
            writes.add_bases(part.bases, config);
        }
        writes.add_bases(succession.gaps.iter().copied(), config);
        Some(Box::new(Emptied { gap, writes }))
    }

    fn gap(&self) -> Option<Epoch> {
        self.emptied.as_ref().map(|emptied| emptied.gap)
    }

    fn write_sets(&mut self) -> impl Iterator<Item = &mut WriteSet> {
        let second = self
            .emptied
            .as_mut()
            .map(|emptied| &mut emptied.writes.keys);
        once(&mut self.writes.keys).chain(second)
    }

    /// Returns those of `others` that may have a write which this replica does not account for.
    fn uncovered<'a>(&'a self, others: &'a [&Lineage]) -> impl Iterator<Item = &'a Lineage> {
        let others = others.iter().copied();
        others.filter(|other| !other.is_covered_by(&self.history))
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

impl Writes {
    fn add_bases(&mut self, bases: impl IntoIterator<Item = Epoch>, config: &Config) {
        self.bases.extend(bases);
        self.bases.sort_unstable();
        self.bases.dedup();

        if self.bases.len() > config.history_epochs {
            // No history can have them all.
            self.bases.clear();
            self.keys = WriteSet::all();
        }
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
