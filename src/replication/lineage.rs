//! Rule 10: what a replica remembers about its past, so that diverged replicas can merge without a
//! stale value.
//!
//! A replica *accounts for* a write if it has that write, a later one, or no entry for the key.
//! Invariant: a replica accounts for every acknowledged write of every epoch in its history.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::{Condition, Config, Epoch};

/// Where a replica comes from, and which keys clients have written on the way.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
pub(crate) struct Lineage {
    history: History,
    /// The *tail*: the epochs since the last client write, including the one that made it. Bit `i`
    /// stands for the `i`th epoch of the history.
    tail: u32,
    /// The keys of all writes that this replica accounts for, except those that the `bases` account
    /// for.
    written: WriteSet,
    bases: SmallVec<[Epoch; 2]>,
    /// The last gap for which the slot was emptied.
    emptied_for: Option<Epoch>,
    /// The last epoch that has started without some earlier writes, and therefore without their
    /// results.
    whole_since: Epoch,
}

impl Lineage {
    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    /// Notes a client write in the current epoch.
    #[inline]
    pub(crate) fn record(&mut self, keys: &Keys) {
        self.tail = 1;
        self.written.add_keys(keys);
    }

    /// Returns whether the replica has lost no write after `epoch`.
    pub(crate) fn is_whole_since(&self, epoch: Epoch) -> bool {
        self.whole_since <= epoch
    }

    /// Returns the keys that this replica must delete to account for the writes of `others`.
    pub(crate) fn cost(&self, others: &[&Lineage], config: &Config) -> WriteSet {
        let mut cost = WriteSet::default();
        for other in others
            .iter()
            .filter(|other| !other.is_covered_by(&self.history))
        {
            let has_bases = other.bases.iter().all(|base| self.history.contains(*base));
            cost.add(if has_bases || !config.has(Condition::Bases) {
                &other.written
            } else {
                &WriteSet::ALL
            });
        }
        cost
    }

    /// Returns a measure of the keys that are lost if this replica replaces `others`.
    pub(crate) fn loss(&self, others: &[&Lineage], config: &Config) -> u32 {
        let has_returned = |gap| others.iter().any(|other| other.history.contains(gap));
        if config.has(Condition::EmptiedLoses) && self.emptied_for.is_some_and(has_returned) {
            return WriteSet::ALL.bits_set();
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

    /// Returns the lineage of `epoch`, in which this replica has replaced `others` and has paid
    /// their cost.
    pub(crate) fn succeed(
        mut self,
        epoch: Epoch,
        others: &[&Lineage],
        gaps: &[Epoch],
        config: &Config,
    ) -> Lineage {
        let cost = self.cost(others, config);
        if config.has(Condition::WinnerInherits) && !(cost.is_empty() && gaps.is_empty()) {
            self.tail = 0;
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

            // A gap stays out of the history: nothing has fenced it, so it may still accept writes.
            self.bases.extend_from_slice(gaps);
            self.bases.sort_unstable();
            self.bases.dedup();
        }

        if self.bases.len() > config.history_epochs {
            // No history can have them all.
            self.bases.clear();
            self.written = WriteSet::ALL;
        }
        if self.history.0.is_empty() || !gaps.is_empty() || !cost.is_empty() {
            self.whole_since = epoch;
        }

        let history = self.history.merge(epoch, others, config.history_epochs);
        let places = self
            .tail()
            .filter_map(|epoch| history.0.iter().position(|other| *other == epoch));
        let tail = places.fold(1, |tail, place| tail | 1 << place);
        let emptied_for = gaps
            .last()
            .copied()
            .or(self.emptied_for)
            .filter(|gap| !history.contains(*gap));

        Lineage {
            history,
            tail,
            emptied_for,
            ..self
        }
    }

    /// Returns whether `history` accounts for all writes that this replica does.
    fn is_covered_by(&self, history: &History) -> bool {
        self.tail().any(|epoch| history.contains(epoch))
    }

    fn tail(&self) -> impl Iterator<Item = Epoch> {
        let epochs = self.history.0.iter().enumerate();
        epochs
            .filter(|(place, _)| self.tail >> place & 1 == 1)
            .map(|(_, epoch)| *epoch)
    }
}

/// The epochs whose writes a replica accounts for, its own first. An epoch that has dropped out is
/// unknown.
#[derive(Clone, Debug, Default, Hash, Serialize, Deserialize)]
pub struct History(Arc<[Epoch]>);

impl History {
    /// The greatest length of a history.
    pub const EPOCHS_MAX: usize = u32::BITS as usize;

    pub(crate) fn contains(&self, epoch: Epoch) -> bool {
        self.0.contains(&epoch)
    }

    pub(crate) fn newest(&self, count: usize) -> History {
        History(self.0[..count.min(self.0.len())].into())
    }

    /// Takes from each history in turn, because the rows of other nodes name the newest epochs of
    /// every branch.
    fn merge(&self, epoch: Epoch, others: &[&Lineage], length: usize) -> History {
        let histories = || {
            [self]
                .into_iter()
                .chain(others.iter().map(|other| &other.history))
        };
        let mut merged = SmallVec::<[Epoch; History::EPOCHS_MAX]>::from_slice(&[epoch]);
        for age in 0..histories()
            .map(|history| history.0.len())
            .max()
            .unwrap_or(0)
        {
            for epoch in histories().filter_map(|history| history.0.get(age)) {
                if merged.len() < length && !merged.contains(epoch) {
                    merged.push(*epoch);
                }
            }
        }
        History(merged[..].into())
    }
}

/// The keys that a client write could have changed, whether or not it did.
#[derive(Debug, Hash, Serialize, Deserialize)]
pub enum Keys {
    /// The keys with these hashes. All nodes use one hash function, which is independent of the
    /// slot.
    Hashes(SmallVec<[u16; 8]>),
    /// Any key of the slot, as in a flush.
    All,
}

impl Keys {
    /// Returns no key.
    pub fn none() -> Keys {
        Keys::Hashes(SmallVec::new())
    }

    /// Returns the key with the given hash.
    pub fn one(hash: u16) -> Keys {
        Keys::Hashes(SmallVec::from_slice(&[hash]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Keys::Hashes(hashes) if hashes.is_empty())
    }
}

/// `SmallVec` would clone the hashes one by one.
impl Clone for Keys {
    #[inline]
    fn clone(&self) -> Keys {
        match self {
            Keys::Hashes(hashes) => Keys::Hashes(SmallVec::from_slice(hashes)),
            Keys::All => Keys::All,
        }
    }
}

/// A superset of some keys of one slot: a Bloom filter of 1024 bits with one hash function.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteSet([u64; WriteSet::WORDS]);

impl WriteSet {
    const WORDS: usize = 16;

    /// Every key.
    pub const ALL: WriteSet = WriteSet([u64::MAX; WriteSet::WORDS]);

    /// Returns whether the set has the keys with this hash; see [`Keys::Hashes`].
    pub fn contains(&self, hash: u16) -> bool {
        self.0[usize::from(hash / 64) % WriteSet::WORDS] >> (hash % 64) & 1 == 1
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    #[inline]
    pub(crate) fn add_keys(&mut self, keys: &Keys) {
        match keys {
            Keys::Hashes(hashes) => {
                for hash in hashes {
                    self.insert(*hash);
                }
            }
            Keys::All => *self = WriteSet::ALL,
        }
    }

    fn bits_set(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    fn insert(&mut self, hash: u16) {
        self.0[usize::from(hash / 64) % WriteSet::WORDS] |= 1 << (hash % 64);
    }

    fn add(&mut self, other: &WriteSet) {
        for (word, other) in self.0.iter_mut().zip(other.0) {
            *word |= other;
        }
    }
}

impl fmt::Debug for WriteSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bits", self.bits_set())
    }
}

#[cfg(test)]
mod tests;
