//! Transfers a large collection in pieces, while clients change it. The learner keeps a *prefix* of its elements, and
//! applies the deltas to that. Its digest says how long the prefix is, so the primary keeps no state.
//!
//! Invariant: a prefix has the first elements of the value that its version identifies. Only a whole value is
//! stored, as an entry of a chunk, so a lost, late or repeated piece costs only time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_store::cost_of;
use shoal_types::{Delta, Entry, Key, Sequence, Slot, Version, packed};

/// Clients can shorten a prefix while its digest is on its way, so a piece repeats `1 / OVERLAP_SHARE` of its size.
const OVERLAP_SHARE: usize = 8;

/// Consecutive elements of a collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) key: Key,
    /// The entry, with only these elements.
    pub(crate) entry: Entry,
    pub(crate) idle_ms: u64,
    /// The index of the first.
    start: usize,
    /// The number of elements in the whole collection.
    len: usize,
    /// The memory that the whole entry takes in a store.
    pub(crate) cost: usize,
}

/// The collections that a shard has received in part.
pub(crate) struct Prefixes {
    by_key: BTreeMap<Key, (Version, Sequence)>,
    /// The size above which the store drops a collection.
    bytes_max: usize,
}

impl Piece {
    /// Takes about `bytes` bytes for a learner that has had `known` elements, and at least one more.
    pub(crate) fn new(key: Key, entry: &Entry, idle_ms: u64, known: usize, bytes: usize) -> Piece {
        let all = entry.value.to_sequence();
        let known = known.min(all.len());
        let start = known - count_within(all.iter_back(0..known), bytes / OVERLAP_SHARE);
        let end = known + count_within(all.iter(known..all.len()), bytes).max(1);
        let value = packed::from_iter(all.iter(start..end)).into();
        Piece {
            cost: cost_of(&key, entry),
            key,
            entry: Entry { value, ..entry.without_value() },
            idle_ms,
            start,
            len: all.len(),
        }
    }

    /// Estimates the memory of the elements before this piece.
    pub(crate) fn arrived_cost(&self) -> usize {
        (self.cost / self.len.max(1)).saturating_mul(self.start)
    }
}

impl Prefixes {
    pub(crate) fn new(bytes_max: usize) -> Prefixes {
        Prefixes { by_key: BTreeMap::new(), bytes_max }
    }

    /// Adds a piece, and returns the entry if that is complete, or already so large that the store will drop it.
    pub(crate) fn add(&mut self, Piece { key, entry, start, len, .. }: &Piece) -> Option<Entry> {
        let old = self.by_key.remove(key).filter(|(version, _)| *version == entry.version);
        let (_, prefix) =
            self.by_key.entry(key.clone()).or_insert(old.unwrap_or((entry.version, Sequence::default())));
        let elements = entry.value.clone().into_bytes();
        if let Some(known) = prefix.len().checked_sub(*start) {
            prefix.splice(prefix.len()..prefix.len(), packed::split_at(&elements, known).1);
        }
        (prefix.len() == *len || prefix.packed_bytes() > self.bytes_max)
            .then(|| Entry { value: prefix.clone().into(), ..entry.without_value() })
    }

    /// Follows a write that gives `key` the version `new`.
    pub(crate) fn apply(&mut self, key: &Key, delta: &Delta, new: Version) {
        if let Some((version, prefix)) = self.by_key.get_mut(key)
            && delta.base == Some(*version)
        {
            delta.apply_to_prefix(prefix);
            *version = new;
        }
    }

    /// Returns the number of elements in each prefix of `slot`.
    pub(crate) fn lengths(&self, slot: Slot) -> Vec<(Key, usize)> {
        let own = self.by_key.iter().filter(|(key, _)| key.slot() == slot);
        own.map(|(key, (_, prefix))| (key.clone(), prefix.len())).collect()
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&Key) -> bool) {
        self.by_key.retain(|key, _| is_kept(key));
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_key.values().map(|(_, prefix)| prefix.memory_bytes()).sum()
    }
}

/// Counts the first `elements` that fit in `bytes`.
fn count_within<'a>(elements: impl Iterator<Item = &'a [u8]>, mut bytes: usize) -> usize {
    elements.map_while(|element| bytes.checked_sub(element.len() + 1).map(|left| bytes = left)).count()
}

#[cfg(test)]
mod tests {
    use shoal_types::{Kind, Splice, splitmix};

    use super::*;

    #[test]
    fn collection_arrives_intact_despite_changes_and_lost_messages() {
        let key = Key::parse("list").unwrap();
        for seed in 0..200_u64 {
            let mut numbers = (seed << 32..).map(splitmix::mix);
            let mut below = |end: usize| numbers.next().unwrap() as usize % end;
            let value = packed::from_iter((0..300_u64).map(u64::to_le_bytes)).into();
            let mut entry = Entry { value, ..Entry::empty(Kind::List, Version::new(0, 0)) };
            let mut prefixes = Prefixes::new(usize::MAX);
            let received = (1000..1200_u64).find_map(|time| {
                let known = prefixes.lengths(key.slot()).first().map_or(0, |(_, len)| *len);
                let start = below(entry.value.to_sequence().len() + 1);
                let inserted = packed::from_iter(vec![time.to_le_bytes(); below(9)]);
                let splices = vec![Splice::new(start..start + below(9), inserted.into())];
                let delta = Delta { base: Some(entry.version), splices };
                entry.value = delta.apply(Kind::List, entry.value.clone(), 0).unwrap();
                entry.version = Version::new(time, 0);
                if below(30) > 0 {
                    prefixes.apply(&key, &delta, entry.version);
                }
                (below(10) > 0).then(|| prefixes.add(&Piece::new(key.clone(), &entry, 0, known, 300)))?
            });
            assert_eq!(received, Some(entry), "seed {seed}");
        }
    }
}
