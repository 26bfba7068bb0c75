//! Changes to a value, so that a replica does not have to receive the whole value again.
//!
//! A version identifies the bytes of a value. Invariant: a delta is applied only to its base
//! version, so it yields the same bytes on every node.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Kind, Sequence, Value, Version, wire};

/// The changes that turn one version of a value into the next.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delta {
    /// The version of the value that is changed, or `None` if the changes start from an empty
    /// value.
    pub base: Option<Version>,
    /// The changes, each relative to the result of those before it. Empty if only the TTL changed.
    pub splices: Vec<Splice>,
}

/// Replaces a range of a string's bytes, or of a collection's elements with a packed list. A range
/// that starts beyond a string's end first pads it with zeros.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Splice {
    start: usize,
    removed: usize,
    #[serde(with = "wire::value")]
    bytes: Bytes,
}

impl Delta {
    /// Returns the total length of the inserted bytes.
    pub fn value_bytes(&self) -> usize {
        self.splices.iter().map(Splice::value_bytes).sum()
    }

    /// Returns the value that the delta makes of `base`, or `None` if a string would exceed
    /// `bytes_max`.
    pub fn apply(&self, kind: Kind, base: Value, bytes_max: usize) -> Option<Value> {
        if kind != Kind::String {
            let mut sequence = base.to_sequence();
            for Splice {
                start,
                removed,
                bytes,
            } in &self.splices
            {
                sequence.splice(*start..start.saturating_add(*removed), bytes);
            }
            return Some(sequence.into());
        }
        // Check each size first, because a short splice can ask for any amount of padding.
        let apply = |string: Bytes, splice: &Splice| {
            (splice.length_after(string.len()) <= bytes_max).then(|| splice.apply(string))
        };
        self.splices
            .iter()
            .try_fold(base.into_bytes(), apply)
            .map(Value::Flat)
    }

    /// Turns the first elements of the base, which is a collection, into the first elements of the
    /// result.
    pub fn apply_to_prefix(&self, prefix: &mut Sequence) {
        for Splice {
            start,
            removed,
            bytes,
        } in &self.splices
        {
            if *start <= prefix.len() {
                prefix.splice(*start..start.saturating_add(*removed), bytes);
            }
        }
    }
}

impl Splice {
    /// Creates a splice that replaces `range` with `bytes`.
    pub fn new(range: Range<usize>, bytes: Bytes) -> Splice {
        Splice {
            start: range.start,
            removed: range.len(),
            bytes,
        }
    }

    /// Returns the length of the inserted bytes.
    pub fn value_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the length that a string of `length` bytes has after this splice.
    pub fn length_after(&self, length: usize) -> usize {
        self.end()
            .saturating_add(length.saturating_sub(self.start.saturating_add(self.removed)))
    }

    /// Applies the splice to a string, in place if that is not shared. The result's buffer has no
    /// spare capacity.
    pub fn apply(&self, string: Bytes) -> Bytes {
        let length = self.length_after(string.len());
        let own = string
            .try_into_mut()
            .map(Vec::from)
            .unwrap_or_else(|shared| {
                let mut copy = Vec::with_capacity(length.max(shared.len()));
                copy.extend_from_slice(&shared);
                copy
            });
        self.apply_in_place(own, length).into_boxed_slice().into()
    }

    /// Estimates how many bytes [`Splice::apply`] copies.
    pub fn cost(&self, string: &Bytes) -> usize {
        match self.length_after(string.len()) {
            length if !string.is_unique() => length,
            length if length == string.len() => self.bytes.len(),
            length => length - self.start.min(string.len()),
        }
    }

    /// The end of the inserted bytes in the result.
    fn end(&self) -> usize {
        self.start.saturating_add(self.bytes.len())
    }

    fn apply_in_place(&self, mut value: Vec<u8>, length: usize) -> Vec<u8> {
        let tail = value.len() - (length - self.end())..value.len();
        value.reserve_exact(length.saturating_sub(value.len()));
        value.resize(length.max(value.len()), 0);
        value.copy_within(tail, self.end());
        value[self.start..self.end()].copy_from_slice(&self.bytes);
        value.truncate(length);
        value
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn splices_match_a_naive_implementation(
            value in vec(1_u8.., 0..30),
            changes in vec((0_usize..40, 0_usize..10, vec(1_u8.., 0..10)), 0..6),
        ) {
            let (mut expected, mut splices) = (value.clone(), Vec::new());
            for (start, removed, bytes) in changes {
                expected.resize(expected.len().max(start), 0);
                expected.splice(start..expected.len().min(start + removed), bytes.clone());
                splices.push(Splice::new(start..start + removed, bytes.into()));
            }
            let (shared, delta) = (Value::from(value.clone()), Delta { base: None, splices });
            for base in [shared.clone(), value.into()] {
                prop_assert_eq!(delta.apply(Kind::String, base, 200), Some(expected.clone().into()));
            }
        }
    }
}
