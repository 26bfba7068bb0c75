//! Owns the order in which keys are listed, and the keys of one page.
//!
//! A listing remembers nothing between its pages. It goes through the slots in their order, and through the keys of a slot by a
//! hash, so that a page can end anywhere, whatever a slot holds. A store keeps keys with nearby positions together, and reads only
//! those that a page or a sync needs. Invariant: the position of a key never changes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Scope, Slot, SlotSet, splitmix};

/// A position is the number of a slot, then bits of a hash: 52 bits together, so that JavaScript's numbers can hold it.
const HASH_BITS: u32 = 38;

/// The place of a key in a listing of all keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Position(u64);

impl Position {
    /// Where a listing begins.
    pub const START: Position = Position(0);

    /// The position with this number, unless no key can have it.
    pub fn new(number: u64) -> Option<Position> {
        Some(Position(number)).filter(|position| position.slot() < SLOTS)
    }

    /// The position of a key in this slot.
    pub(crate) fn of(slot: Slot, key: &[u8]) -> Position {
        Position((slot.index() as u64) << HASH_BITS | splitmix::hash(0, key) >> (u64::BITS - HASH_BITS))
    }

    /// The first position from this one on that a key of these slots can have.
    pub fn next_in(self, slots: &SlotSet) -> Option<Position> {
        let is_wanted = |slot: &usize| Slot::new(*slot as u16).is_some_and(|slot| slots.contains(slot));
        let next = (self.slot()..SLOTS).find(is_wanted)?;
        if next == self.slot() { Some(self) } else { Position::first_of(next) }
    }

    fn first_of(slot: usize) -> Option<Position> {
        Position::new((slot as u64) << HASH_BITS)
    }

    /// The number of its slot.
    fn slot(self) -> usize {
        (self.0 >> HASH_BITS) as usize
    }

    /// The shard of this position in a store of `shards`, and the first position after that shard.
    pub(crate) fn shard(self, shards: usize) -> (usize, Option<Position>) {
        let shard = shard_of(self.slot(), shards);
        (shard, Position::first_of(((shard + 1) * SLOTS).div_ceil(shards)))
    }
}

impl From<Position> for u64 {
    fn from(position: Position) -> u64 {
        position.0
    }
}

const SLOTS: usize = Slot::COUNT as usize;

/// The shard of a slot in a store of `shards`. Each shard has slots that follow each other.
pub(crate) fn shard_of(slot: usize, shards: usize) -> usize {
    slot * shards / SLOTS
}

/// Divides slots into at most `parts_max` parts, each of slots that follow each other.
pub(crate) fn parts(slots: &SlotSet, parts_max: usize) -> Vec<SlotSet> {
    let ordered: Vec<Slot> = slots.iter().collect();
    let parts = ordered.chunks(ordered.len().div_ceil(parts_max).max(1));
    parts.map(|part| part.iter().copied().collect()).collect()
}

/// The keys that a listing or a count is about.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Filter {
    /// How they begin.
    pub scope: Scope,
    /// Their slots.
    pub slots: SlotSet,
    /// Whether their values are hashes, if that matters.
    pub is_hash: Option<bool>,
}

impl From<Scope> for Filter {
    fn from(scope: Scope) -> Filter {
        Filter { scope, slots: SlotSet::full(), is_hash: None }
    }
}

/// The keys of one page: those with the first positions, from a given one on.
#[derive(Clone, Debug)]
pub struct Listing {
    first: Position,
    keys: BTreeSet<(Position, Box<[u8]>)>,
    bytes: usize,
    keys_max: usize,
    /// The listing has all keys before this position.
    end: Option<Position>,
}

impl Listing {
    /// The most bytes that the keys of a page have together.
    pub const BYTES_MAX: usize = 1 << 20;

    /// A page of at most `keys_max` keys that begins at `first`.
    pub fn new(first: Position, keys_max: usize) -> Listing {
        Listing { first, keys: BTreeSet::new(), bytes: 0, keys_max, end: None }
    }

    /// Where the page begins.
    pub fn first(&self) -> Position {
        self.first
    }

    /// The most keys that the page has.
    pub fn keys_max(&self) -> usize {
        self.keys_max
    }

    /// Adds a key if it belongs to this page.
    pub fn add(&mut self, slot: Slot, key: &[u8]) {
        self.add_at(Position::of(slot, key), key);
    }

    /// Adds the page of other slots, which begins at the same position.
    pub fn merge(&mut self, other: &Listing) {
        other.keys.iter().for_each(|(position, key)| self.add_at(*position, key));
        if let Some(end) = other.end {
            self.end_at(end);
        }
    }

    fn add_at(&mut self, position: Position, key: &[u8]) {
        if position < self.first || self.end.is_some_and(|end| end <= position) {
            return;
        }
        if self.keys.insert((position, key.into())) {
            self.bytes += key.len();
        }
        while self.keys.len() > self.keys_max || self.bytes > Listing::BYTES_MAX {
            let Some((last, key)) = self.keys.pop_last() else { break };
            self.bytes -= key.len();
            // A page cannot end between two keys of one position. If somebody has made more of them than a page has room for, the rest
            // is not listed.
            let is_first = self.keys.first().is_none_or(|(first, _)| *first == last);
            self.end_at(if is_first { Position(last.0 + 1) } else { last });
        }
    }

    /// Ends the page before this position, unless it ends earlier.
    pub fn end_at(&mut self, end: Position) {
        if self.end.is_some_and(|earlier| earlier <= end) {
            return;
        }
        self.end = Some(end);
        while self.keys.last().is_some_and(|(last, _)| *last >= end) {
            self.bytes -= self.keys.pop_last().map_or(0, |(_, key)| key.len());
        }
    }

    /// Where the next page begins. `None` if this is the last one.
    pub fn end(&self) -> Option<Position> {
        self.end.filter(|end| end.slot() < SLOTS)
    }

    /// The keys, in the order of their positions.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(_, key)| &**key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_has_slots_that_follow_each_other_whatever_the_number_of_shards() {
        for shards in [1, 2, 5, 36] {
            let (mut at, mut seen) = (Some(Position::START), Vec::new());
            while let Some(position) = at {
                let (shard, next) = position.shard(shards);
                let slots = position.slot()..next.map_or(SLOTS, Position::slot);
                assert!(slots.clone().all(|slot| shard_of(slot, shards) == shard), "{shards}: {slots:?}");
                seen.push(shard);
                at = next;
            }
            assert!(seen.into_iter().eq(0..shards), "{shards}");
        }
    }

    #[test]
    fn a_listing_goes_on_at_the_next_slot_that_is_wanted() {
        let [first, last] = [7, 9000].map(|slot| Slot::new(slot).unwrap());
        let wanted = [first, last].into_iter().collect();
        let within = Position::of(first, b"key");
        assert_eq!(Position::START.next_in(&wanted), Position::first_of(7));
        assert_eq!(within.next_in(&wanted), Some(within), "a slot can end in another list");
        assert_eq!(Position::first_of(8).unwrap().next_in(&wanted), Position::first_of(9000));
        assert_eq!(Position::first_of(9001).unwrap().next_in(&wanted), None);
        assert_eq!(parts(&wanted, 5), [[first].into_iter().collect(), [last].into_iter().collect()]);
        assert_eq!(parts(&SlotSet::full(), 3).len(), 3);
        assert!(parts(&SlotSet::empty(), 3).is_empty());
    }

    #[test]
    fn pages_have_every_key_once_and_are_bounded_whatever_a_slot_holds() {
        let keys: BTreeSet<String> = (0..3000)
            .map(|number| format!("{}{number}", if number % 3 == 0 { "" } else { "{tag}" }))
            .collect();
        for keys_max in [1, 7, 1000, 5000] {
            let (mut first, mut seen, mut pages) = (Some(Position::START), BTreeSet::new(), 0);
            while let Some(from) = first {
                let mut page = Listing::new(from, keys_max);
                keys.iter().for_each(|key| page.add(Slot::of(key.as_bytes()), key.as_bytes()));
                assert!(page.keys().count() <= keys_max);
                for key in page.keys() {
                    assert!(seen.insert(key.to_vec()), "{} is there twice", String::from_utf8_lossy(key));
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
        assert!(page.keys().map(<[u8]>::len).sum::<usize>() <= Listing::BYTES_MAX && page.end().is_some());
    }
}
