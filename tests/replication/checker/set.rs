//! A set of up to eight nodes, keys or operations.

use std::fmt;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Set(u8);

impl Set {
    pub(crate) fn of(element: u8) -> Set {
        Set(1 << element)
    }

    /// Returns all nonempty sets of the elements below `count`, the whole one first.
    pub(crate) fn subsets(count: u8) -> impl Iterator<Item = Set> {
        (1..1 << count).rev().map(Set)
    }

    pub(crate) fn has(self, element: u8) -> bool {
        self.0 >> element & 1 == 1
    }

    pub(crate) fn len(self) -> u8 {
        self.0.count_ones() as u8
    }

    pub(crate) fn insert(&mut self, element: u8) {
        self.0 |= 1 << element;
    }

    pub(crate) fn remove(&mut self, element: u8) {
        self.0 &= !(1 << element);
    }

    pub(crate) fn union(self, other: Set) -> Set {
        Set(self.0 | other.0)
    }

    pub(crate) fn iter(mut self) -> impl Iterator<Item = u8> {
        std::iter::from_fn(move || {
            let lowest = (self.0 != 0).then_some(self.0.trailing_zeros() as u8)?;
            self.remove(lowest);
            Some(lowest)
        })
    }
}

impl FromIterator<u8> for Set {
    fn from_iter<I: IntoIterator<Item = u8>>(elements: I) -> Set {
        elements
            .into_iter()
            .map(Set::of)
            .fold(Set::default(), Set::union)
    }
}

/// Writes the elements as the names of nodes: `ABD`.
impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for node in self.iter() {
            write!(f, "{}", char::from(b'A' + node))?;
        }
        Ok(())
    }
}
