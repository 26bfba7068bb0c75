//! A set of slots, stored as a bitmap with one bit for each of the 16384 slots.
//!
//! Invariant: encoding a set as bytes and decoding those bytes yields the same set.

use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{key::Slot, wire};

const WORDS: usize = Slot::COUNT as usize / 64;

type Words = [u64; WORDS];

static NO_WORDS: Words = [0; WORDS];

/// A set of slots.
///
/// An empty set does not allocate. This matters because even an idle cluster creates, sends and
/// compares many empty sets.
#[derive(Clone, Default)]
pub struct SlotSet(Option<Box<Words>>);

impl SlotSet {
    /// The encoded size of a non-empty set in bytes. An empty set encodes to zero bytes.
    pub const BYTES: usize = WORDS * 8;

    /// The empty set.
    pub fn empty() -> SlotSet {
        SlotSet(None)
    }

    /// The set of all slots.
    pub fn full() -> SlotSet {
        SlotSet(Some(Box::new([u64::MAX; WORDS])))
    }

    fn as_words(&self) -> &Words {
        self.0.as_deref().unwrap_or(&NO_WORDS)
    }

    fn as_words_mut(&mut self) -> &mut Words {
        self.0.get_or_insert_with(|| Box::new(NO_WORDS))
    }

    /// Adds a slot.
    pub fn insert(&mut self, slot: Slot) {
        let (word, bit) = word_and_bit(slot);
        self.as_words_mut()[word] |= bit;
    }

    /// Removes a slot.
    pub fn remove(&mut self, slot: Slot) {
        if let Some(words) = &mut self.0 {
            let (word, bit) = word_and_bit(slot);
            words[word] &= !bit;
        }
    }

    /// Returns whether the set contains `slot`.
    pub fn contains(&self, slot: Slot) -> bool {
        let (word, bit) = word_and_bit(slot);
        self.as_words()[word] & bit != 0
    }

    /// Adds the slots in `other` to this set.
    pub fn add(&mut self, other: &SlotSet) {
        if let Some(more) = &other.0 {
            for (word, more) in self.as_words_mut().iter_mut().zip(more.iter()) {
                *word |= more;
            }
        }
    }

    /// Removes the slots in `other` from this set.
    pub fn subtract(&mut self, other: &SlotSet) {
        if let (Some(words), Some(less)) = (&mut self.0, &other.0) {
            for (word, less) in words.iter_mut().zip(less.iter()) {
                *word &= !less;
            }
        }
    }

    /// The slots that are in both sets.
    pub fn intersection(&self, other: &SlotSet) -> SlotSet {
        let (Some(words), Some(other)) = (&self.0, &other.0) else {
            return SlotSet::empty();
        };
        let mut both = words.clone();
        for (word, other) in both.iter_mut().zip(other.iter()) {
            *word &= other;
        }
        SlotSet(Some(both))
    }

    /// Keeps only the slots for which `wanted` returns true.
    pub fn retain(&mut self, wanted: impl Fn(Slot) -> bool) {
        *self = self.iter().filter(|slot| wanted(*slot)).collect();
    }

    /// The number of slots in the set.
    pub fn len(&self) -> usize {
        self.words().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|words| **words == NO_WORDS)
    }

    /// Iterates over the slots in ascending order. Most sets are sparse, so the iterator skips
    /// bitmap words that are zero.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        self.within(0..Slot::COUNT.into())
    }

    /// Iterates over the slots whose numbers are in `numbers`, in ascending order.
    pub fn within(&self, numbers: Range<usize>) -> impl Iterator<Item = Slot> + '_ {
        let words = self.0.as_deref().map_or(&[][..], |words| {
            &words[..numbers.end.div_ceil(64).min(WORDS)]
        });
        let mut index = numbers.start / 64;
        let mut rest = words
            .get(index)
            .map_or(0, |word| word & (u64::MAX << (numbers.start % 64)));
        std::iter::from_fn(move || {
            while rest == 0 {
                index += 1;
                rest = *words.get(index)?;
            }
            let number = 64 * index + rest.trailing_zeros() as usize;
            // This clears the lowest bit.
            rest &= rest - 1;
            Slot::new(number as u16).filter(|_| number < numbers.end)
        })
    }

    /// Like [`SlotSet::within`], but yields ranges of up to 64 consecutive numbers.
    pub fn runs(&self, mut numbers: Range<usize>) -> impl Iterator<Item = Range<usize>> + '_ {
        std::iter::from_fn(move || {
            let start = self.within(numbers.clone()).next()?.index();
            let length = (self.as_words()[start / 64] >> (start % 64)).trailing_ones() as usize;
            numbers.start = numbers.end.min(start + length);
            Some(start..numbers.start)
        })
    }

    /// Returns the bitmap as 64-bit words. Slot 0 is the lowest bit of the first word.
    pub fn words(&self) -> impl ExactSizeIterator<Item = u64> + '_ {
        self.as_words().iter().copied()
    }

    /// Encodes the set in its wire format.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Encode the bitmap one `u64` at a time, which is ten times faster than byte by byte. Speed
        // matters here, because a node sends a slot set to every member when the ring changes.
        let words = self.0.as_deref().filter(|words| **words != NO_WORDS);
        words
            .map(|words| words.map(u64::to_le_bytes).as_flattened().to_vec())
            .unwrap_or_default()
    }

    /// Decodes the output of [`SlotSet::to_bytes`]. Returns `None` if the length is invalid.
    pub fn from_bytes(bytes: &[u8]) -> Option<SlotSet> {
        if bytes.is_empty() {
            return Some(SlotSet::empty());
        }
        let (words, rest) = bytes.as_chunks::<8>();
        let words: Vec<u64> = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let words = <Box<Words>>::try_from(words.into_boxed_slice()).ok()?;
        rest.is_empty().then_some(SlotSet(Some(words)))
    }
}

impl PartialEq for SlotSet {
    fn eq(&self, other: &SlotSet) -> bool {
        match (&self.0, &other.0) {
            (None, None) => true,
            _ => self.as_words() == other.as_words(),
        }
    }
}

impl Eq for SlotSet {}

/// The bitmap is sent after the peer message, and the message holds only its length; see
/// `wire::value`.
impl Serialize for SlotSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        wire::value::serialize(&self.to_bytes().into(), serializer)
    }
}

impl<'de> Deserialize<'de> for SlotSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SlotSet, D::Error> {
        let bytes = wire::value::deserialize(deserializer)?;
        SlotSet::from_bytes(&bytes).ok_or_else(|| de::Error::custom("invalid slot set length"))
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> SlotSet {
        let mut set = SlotSet::empty();
        for slot in slots {
            set.insert(slot);
        }
        set
    }
}

impl std::fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set()
            .entries(self.iter().take(16))
            .finish_non_exhaustive()
    }
}

fn word_and_bit(slot: Slot) -> (usize, u64) {
    (slot.index() / 64, 1 << (slot.index() % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn slots() -> impl Strategy<Value = BTreeSet<u16>> {
        prop::collection::btree_set(0..Slot::COUNT, 0..200)
    }

    fn set(numbers: &BTreeSet<u16>) -> SlotSet {
        numbers
            .iter()
            .filter_map(|number| Slot::new(*number))
            .collect()
    }

    fn numbers(set: &SlotSet) -> BTreeSet<u16> {
        set.iter().map(u16::from).collect()
    }

    #[test]
    fn full_set_has_every_slot_and_invalid_lengths_are_rejected() {
        assert_eq!(SlotSet::full().len(), usize::from(Slot::COUNT));
        assert_eq!(SlotSet::full().to_bytes().len(), SlotSet::BYTES);
        assert_eq!(SlotSet::from_bytes(&[0; SlotSet::BYTES - 1]), None);
        assert_eq!(SlotSet::from_bytes(&[0; SlotSet::BYTES + 8]), None);
    }

    proptest! {
        #[test]
        fn set_operations_match_btree_set(a in slots(), b in slots()) {
            let (mut sum, mut rest) = (set(&a), set(&a));
            sum.add(&set(&b));
            rest.subtract(&set(&b));
            prop_assert_eq!(numbers(&sum), &a | &b);
            prop_assert_eq!(numbers(&rest), &a - &b);
            prop_assert_eq!(numbers(&set(&a).intersection(&set(&b))), &a & &b);
            prop_assert_eq!(sum.len(), (&a | &b).len());
            prop_assert_eq!(SlotSet::from_bytes(&sum.to_bytes()), Some(sum.clone()));
            let mut none = set(&a);
            none.subtract(&set(&a));
            prop_assert!(none.is_empty() && none == SlotSet::empty() && none.iter().next().is_none());
            sum.retain(|slot| b.contains(&u16::from(slot)));
            prop_assert_eq!(numbers(&sum), b);
        }
    }
}
