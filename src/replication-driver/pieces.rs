//! Transfers a large collection in pieces, while clients change it. The learner keeps a *prefix* of
//! its elements, and applies the deltas to that. Its digest says how long the prefix is, so the
//! primary keeps no state.
//!
//! Invariant: a prefix has the first elements of the value that its version identifies. Only a
//! whole value is stored, as an entry of a chunk, so a lost, late or repeated piece costs only
//! time.

use std::collections::BTreeMap;
use std::iter;
use std::mem::replace;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use shoal_store::{EvictionPolicy, cost_of};
use shoal_types::{Delta, Entry, Key, Kind, Sequence, Slot, Version, packed};

/// Clients can shorten a prefix while its digest is on its way, so a piece repeats
/// `1 / OVERLAP_SHARE` of its size.
const OVERLAP_SHARE: usize = 4;
/// The range of a piece's size without that overlap. It doubles while clients undo most of the
/// progress, as in a busy queue.
pub(crate) const PIECE_BYTES: [usize; 2] = [256 << 10, 16 << 20];

/// Consecutive elements of a collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Piece {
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

/// A learner's request for a piece.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
pub(crate) struct Wanted {
    /// The number of elements that it has.
    known: usize,
    bytes: usize,
}

/// The collections that a shard has received in part.
#[derive(Default)]
pub(crate) struct Prefixes(BTreeMap<Key, Prefix>);

struct Prefix {
    version: Version,
    elements: Sequence,
    /// The number of elements that were missing after the last piece.
    missing: usize,
    piece_bytes: usize,
    /// See [`Piece::cost`].
    cost: usize,
    has_ttl: bool,
}

impl Wanted {
    pub(crate) const FIRST: Wanted = Wanted {
        known: 0,
        bytes: PIECE_BYTES[0],
    };
}

impl Piece {
    /// Takes the wanted elements, and at least one new one.
    pub(crate) fn new(
        key: Key,
        entry: &Entry,
        idle_ms: u64,
        Wanted { known, bytes }: Wanted,
    ) -> Piece {
        let bytes = bytes.min(PIECE_BYTES[1]);
        let all = entry.value.to_sequence();
        let known = known.min(all.len());
        let start = known - count_within(all.iter_back(0..known), bytes / OVERLAP_SHARE);
        let end = known + count_within(all.iter(known..all.len()), bytes).max(1);
        Piece::of(key, entry, idle_ms, start..end)
    }

    /// Returns all pieces of a collection that does not change.
    pub(crate) fn split(key: Key, entry: Entry, idle_ms: u64) -> impl Iterator<Item = Piece> {
        let all = entry.value.to_sequence();
        let mut end = 0;
        iter::from_fn(move || {
            let start = end;
            end += count_within(all.iter(start..all.len()), PIECE_BYTES[0]).max(1);
            (start < all.len()).then(|| Piece::of(key.clone(), &entry, idle_ms, start..end))
        })
    }

    fn of(key: Key, entry: &Entry, idle_ms: u64, elements: Range<usize>) -> Piece {
        let all = entry.value.to_sequence();
        let start = elements.start;
        let value = packed::from_iter(all.iter(elements)).into();
        Piece {
            cost: cost_of(&key, entry),
            key,
            entry: Entry {
                value,
                ..entry.without_value()
            },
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
    /// Adds a piece, and returns the entry if that is complete.
    pub(crate) fn add(
        &mut self,
        Piece {
            key,
            entry,
            start,
            len,
            cost,
            ..
        }: &Piece,
    ) -> Option<Entry> {
        let empty = Prefix {
            version: entry.version,
            elements: Sequence::default(),
            missing: usize::MAX,
            piece_bytes: PIECE_BYTES[0],
            cost: 0,
            has_ttl: false,
        };
        let prefix = self.0.entry(key.clone()).or_insert(empty);
        prefix.cost = *cost;
        prefix.has_ttl = entry.expiry.is_some();
        let Prefix {
            version,
            elements,
            missing,
            piece_bytes,
            ..
        } = prefix;

        if replace(version, entry.version) != entry.version {
            *elements = Sequence::default();
        }
        let new = entry.value.clone().into_bytes();
        if let Some(known) = elements.len().checked_sub(*start) {
            elements.splice(
                elements.len()..elements.len(),
                packed::split_at(&new, known).1,
            );
        }

        let before = replace(missing, len.saturating_sub(elements.len()));
        if before.saturating_sub(*missing) <= packed::iter(&new).count() / 2 {
            *piece_bytes = PIECE_BYTES[1].min(2 * *piece_bytes);
        }

        (elements.len() == *len).then(|| Entry {
            value: elements.clone().into(),
            ..entry.without_value()
        })
    }

    /// Follows a write that gives `key` the version `new`.
    pub(crate) fn apply(&mut self, key: &Key, delta: &Delta, new: Version) {
        if let Some(prefix) = self
            .0
            .get_mut(key)
            .filter(|prefix| delta.base == Some(prefix.version))
        {
            delta.apply_to_prefix(&mut prefix.elements);
            prefix.version = new;
        }
    }

    pub(crate) fn wanted(&self, slot: Slot) -> Vec<(Key, Wanted)> {
        let own = self.0.iter().filter(|(key, _)| key.slot() == slot);
        own.map(|(key, prefix)| {
            (
                key.clone(),
                Wanted {
                    known: prefix.elements.len(),
                    bytes: prefix.piece_bytes,
                },
            )
        })
        .collect()
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&Key) -> bool) {
        self.0.retain(|key, _| is_kept(key));
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.0.keys()
    }

    /// Returns the whole size of a collection that is arriving, or 0.
    pub(crate) fn cost_of(&self, key: &Key) -> usize {
        self.0.get(key).map_or(0, |prefix| prefix.cost)
    }

    /// Returns the whole size of the collections that `policy` will not evict. Writes must leave
    /// room for them.
    pub(crate) fn reserved_bytes(&self, policy: EvictionPolicy) -> usize {
        let prefixes = self.0.values();
        let protected = prefixes.filter(|prefix| !policy.evicts(prefix.has_ttl));
        protected.map(|prefix| prefix.cost).sum()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0
            .values()
            .map(|prefix| prefix.elements.memory_bytes())
            .sum()
    }
}

/// Returns whether an entry travels in pieces.
pub(crate) fn is_split(entry: &Entry) -> bool {
    entry.kind != Kind::String && entry.value.len() > PIECE_BYTES[0]
}

/// Counts the first `elements` that fit in `bytes`.
fn count_within<'a>(elements: impl Iterator<Item = &'a [u8]>, mut bytes: usize) -> usize {
    elements
        .map_while(|element| {
            bytes
                .checked_sub(element.len() + 1)
                .map(|left| bytes = left)
        })
        .count()
}

#[cfg(test)]
mod tests {
    use shoal_types::{Kind, Splice, splitmix};

    use super::*;

    #[test]
    fn queue_arrives_although_each_round_trip_pops_more_than_the_first_piece() {
        let key = Key::parse("queue").unwrap();
        let items = |count| packed::from_iter(vec![vec![7; 50_000]; count]);
        let version = Version::new(0, 0);
        let entry = Entry {
            value: Sequence::new(&items(200).into()).into(),
            ..Entry::empty(Kind::List, version)
        };

        let splices = vec![
            Splice::new(0..8, <_>::default()),
            Splice::new(192..192, items(8).into()),
        ];
        let rotation = Delta {
            base: Some(version),
            splices,
        };

        let mut prefixes = Prefixes::default();
        assert!((0..20).any(|_| {
            let wanted = prefixes
                .wanted(key.slot())
                .first()
                .map_or(Wanted::FIRST, |(_, wanted)| *wanted);
            prefixes.apply(&key, &rotation, version);
            prefixes
                .add(&Piece::new(key.clone(), &entry, 0, wanted))
                .is_some()
        }));
    }

    #[test]
    fn collection_arrives_intact_despite_changes_and_lost_messages() {
        let key = Key::parse("list").unwrap();
        for seed in 0..200_u64 {
            let mut numbers = (seed << 32..).map(splitmix::mix);
            let mut below = |end: usize| numbers.next().unwrap() as usize % end;
            let value = packed::from_iter((0..300_u64).map(u64::to_le_bytes)).into();
            let mut entry = Entry {
                value,
                ..Entry::empty(Kind::List, Version::new(0, 0))
            };

            let mut prefixes = Prefixes::default();
            let received = (1000..1200_u64).find_map(|time| {
                let known = prefixes
                    .wanted(key.slot())
                    .first()
                    .map_or(0, |(_, wanted)| wanted.known);

                let start = below(entry.value.to_sequence().len() + 1);
                let inserted = packed::from_iter(vec![time.to_le_bytes(); below(9)]);
                let splices = vec![Splice::new(start..start + below(9), inserted.into())];
                let delta = Delta {
                    base: Some(entry.version),
                    splices,
                };
                entry.value = delta.apply(Kind::List, entry.value.clone(), 0).unwrap();
                entry.version = Version::new(time, 0);

                if below(30) > 0 {
                    prefixes.apply(&key, &delta, entry.version);
                }
                (below(10) > 0).then(|| {
                    prefixes.add(&Piece::new(
                        key.clone(),
                        &entry,
                        0,
                        Wanted { known, bytes: 300 },
                    ))
                })?
            });

            assert_eq!(received, Some(entry), "seed {seed}");
        }
    }
}
