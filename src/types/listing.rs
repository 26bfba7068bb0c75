//! Defines the order in which keys are listed, and splits a listing into pages.
//!
//! Keys are ordered by [`Position`]: first by slot, then by a hash of the key. A position serves as
//! a stateless cursor, so a page can end in the middle of a large slot. The store groups keys by
//! position, so it can read a range of positions without scanning all keys.
//!
//! Invariant: a key's position never changes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Database, Kind, Scope, Slot, SlotSet, glob, splitmix};

/// The number of key hash bits in a [`Position`]. With the 14-bit slot number, a position has 52
/// bits, so JavaScript clients can store a cursor in a number without losing precision.
const HASH_BITS: u32 = 38;

/// A key's position in the listing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Position(u64);

impl Position {
    /// The position at which a listing starts.
    pub const START: Position = Position(0);

    /// Returns the position with this number, or `None` if it is out of range.
    pub fn new(number: u64) -> Option<Position> {
        Some(Position(number)).filter(|position| position.slot() < SLOTS)
    }

    /// Returns the position of `key`, which belongs to `slot`.
    pub fn of(slot: Slot, key: &[u8]) -> Position {
        Position(
            (slot.index() as u64) << HASH_BITS | splitmix::hash(0, key) >> (u64::BITS - HASH_BITS),
        )
    }

    /// Returns the first position at or after `self` that lies in one of `slots`.
    pub fn next_in(self, slots: &SlotSet) -> Option<Position> {
        let is_wanted =
            |slot: &usize| Slot::new(*slot as u16).is_some_and(|slot| slots.contains(slot));
        let next = (self.slot()..SLOTS).find(is_wanted)?;
        if next == self.slot() {
            Some(self)
        } else {
            Position::first_of(next)
        }
    }

    /// Returns the first position in the slot with this number, or `None` if the number is out of
    /// range.
    pub fn first_of(slot: usize) -> Option<Position> {
        Position::new((slot as u64) << HASH_BITS)
    }

    /// Returns the slot number.
    pub fn slot(self) -> usize {
        (self.0 >> HASH_BITS) as usize
    }

    /// Locates this position in a store that has `shards` shards (lock stripes). Returns the index
    /// of its shard and the first position of the next shard.
    pub fn shard(self, shards: usize) -> (usize, Option<Position>) {
        let shard = shard_of(self.slot(), shards);
        let next = Position::first_of(((shard + 1) * Slot::used()).div_ceil(shards));
        (shard, next.filter(|_| shard + 1 < shards))
    }
}

impl From<Position> for u64 {
    fn from(position: Position) -> u64 {
        position.0
    }
}

const SLOTS: usize = Slot::COUNT as usize;

/// Returns the index of the store shard (lock stripe) that contains `slot`. The store has `shards`
/// shards, and each holds a contiguous range of slots.
pub fn shard_of(slot: usize, shards: usize) -> usize {
    (slot * shards / Slot::used()).min(shards - 1)
}

/// Selects the keys to list or count.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Filter {
    /// The key prefixes, one of which must match.
    pub scopes: Vec<Scope>,
    /// The slots to include.
    pub slots: SlotSet,
    /// The data type to match, or `None` for all.
    pub kind: Option<Kind>,
    /// A [`glob`] pattern. The key's database prefix is stripped before matching.
    pub pattern: Option<Box<[u8]>>,
}

impl Filter {
    /// Returns whether a key of the given type is listed; see also [`Filter::matches_pattern`].
    pub fn matches(&self, key: &crate::Key, kind: Kind) -> bool {
        self.slots.contains(key.slot())
            && self.kind.is_none_or(|wanted| wanted == kind)
            && self.scopes.iter().any(|scope| scope.covers(key.as_bytes()))
            && self.matches_pattern(key.as_bytes())
    }

    /// Returns whether a stored key matches the pattern. A malicious pattern can take milliseconds
    /// per key, so do not call this while holding a lock.
    pub fn matches_pattern(&self, key: &[u8]) -> bool {
        self.pattern
            .as_ref()
            .is_none_or(|pattern| glob::matches(pattern, Database::strip(key)))
    }
}

impl From<Scope> for Filter {
    fn from(scope: Scope) -> Filter {
        Filter {
            scopes: vec![scope],
            slots: SlotSet::full(),
            kind: None,
            pattern: None,
        }
    }
}

/// One page of a key listing: a limited number of consecutive keys, starting at a given position.
#[derive(Clone, Debug)]
pub struct Listing {
    first: Position,
    keys: BTreeSet<(Position, Box<[u8]>)>,
    bytes: usize,
    keys_max: usize,
    /// The page's upper bound (exclusive). `None` until the page overflows or `end_at` is called.
    end: Option<Position>,
}

impl Listing {
    /// The maximum total size of the keys in a page, in bytes.
    pub const BYTES_MAX: usize = 1 << 20;

    /// Creates an empty page that starts at `first` and holds at most `keys_max` keys.
    pub fn new(first: Position, keys_max: usize) -> Listing {
        Listing {
            first,
            keys: BTreeSet::new(),
            bytes: 0,
            keys_max,
            end: None,
        }
    }

    /// Returns the page's start position.
    pub fn first(&self) -> Position {
        self.first
    }

    /// Returns the maximum number of keys in the page.
    pub fn keys_max(&self) -> usize {
        self.keys_max
    }

    /// Adds a key if it belongs to this page.
    pub fn add(&mut self, slot: Slot, key: &[u8]) {
        self.add_at(Position::of(slot, key), key.into());
    }

    /// Like [`Listing::add`], for a key whose position is already known.
    pub fn add_at(&mut self, position: Position, key: Box<[u8]>) {
        if position < self.first || self.end.is_some_and(|end| end <= position) {
            return;
        }
        let bytes = key.len();
        if self.keys.insert((position, key)) {
            self.bytes += bytes;
        }
        while self.keys.len() > self.keys_max || self.bytes > Listing::BYTES_MAX {
            let Some((last, key)) = self.keys.pop_last() else {
                break;
            };
            self.bytes -= key.len();
            // A cursor cannot point between keys with the same position (a hash collision), so
            // leave all keys at `last` for the next page. If the page has no other keys, keep those
            // that fit and skip the rest.
            let is_first = self.keys.first().is_none_or(|(first, _)| *first == last);
            self.end_at(if is_first { Position(last.0 + 1) } else { last });
        }
    }

    /// Ends the page at `end`, removing all keys at or after that position. Does nothing if the
    /// page already ends earlier.
    pub fn end_at(&mut self, end: Position) {
        if self.end.is_some_and(|earlier| earlier <= end) {
            return;
        }
        self.end = Some(end);
        while self.keys.last().is_some_and(|(last, _)| *last >= end) {
            self.bytes -= self.keys.pop_last().map_or(0, |(_, key)| key.len());
        }
    }

    /// Returns the start of the next page, or `None` if this is the last page.
    pub fn end(&self) -> Option<Position> {
        self.end.filter(|end| end.slot() < SLOTS)
    }

    /// Returns the number of keys in the page.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns whether the page has no keys.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the keys in position order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(_, key)| &**key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_hold_contiguous_slot_ranges() {
        for shards in [1, 2, 5, 36] {
            let (mut at, mut seen) = (Some(Position::START), Vec::new());
            while let Some(position) = at {
                let (shard, next) = position.shard(shards);
                let slots = position.slot()..next.map_or(SLOTS, Position::slot);
                assert!(
                    slots.clone().all(|slot| shard_of(slot, shards) == shard),
                    "{shards}: {slots:?}"
                );
                seen.push(shard);
                at = next;
            }
            assert!(seen.into_iter().eq(0..shards), "{shards}");
        }
    }

    #[test]
    fn listing_resumes_at_next_selected_slot() {
        let [first, last] = [7, 9000].map(|slot| Slot::new(slot).unwrap());
        let wanted = [first, last].into_iter().collect();
        let within = Position::of(first, b"key");
        assert_eq!(Position::START.next_in(&wanted), Position::first_of(7));
        assert_eq!(
            within.next_in(&wanted),
            Some(within),
            "a listing should resume in the middle of a slot"
        );
        assert_eq!(
            Position::first_of(8).unwrap().next_in(&wanted),
            Position::first_of(9000)
        );
        assert_eq!(Position::first_of(9001).unwrap().next_in(&wanted), None);
    }

    #[test]
    fn pages_are_bounded_and_list_each_key_once() {
        let keys: BTreeSet<String> = (0..3000)
            .map(|number| format!("{}{number}", if number % 3 == 0 { "" } else { "{tag}" }))
            .collect();
        for keys_max in [1, 7, 1000, 5000] {
            let (mut first, mut seen, mut pages) = (Some(Position::START), BTreeSet::new(), 0);
            while let Some(from) = first {
                let mut page = Listing::new(from, keys_max);
                for key in &keys {
                    page.add(Slot::of(key.as_bytes()), key.as_bytes());
                }

                assert!(page.keys().count() <= keys_max);
                for key in page.keys() {
                    assert!(
                        seen.insert(key.to_vec()),
                        "{} was listed twice",
                        String::from_utf8_lossy(key)
                    );
                }

                (first, pages) = (page.end(), pages + 1);
                if keys_max == 1 && pages > 100 {
                    break;
                }
            }
            assert_eq!(seen.len(), if keys_max == 1 { 101 } else { keys.len() });
        }

        let mut page = Listing::new(Position::START, usize::MAX);
        for number in 0..2000 {
            let key = format!("{{tag}}{number:01000}");
            page.add(Slot::of(key.as_bytes()), key.as_bytes());
        }
        assert!(
            page.keys().map(<[u8]>::len).sum::<usize>() <= Listing::BYTES_MAX
                && page.end().is_some()
        );
    }
}
