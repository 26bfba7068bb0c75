//! Changes to a value, so that a replica does not have to receive the whole value again.
//!
//! A version identifies the bytes of a value. Invariant: a delta is applied only to its base version, so it
//! yields the same bytes on every node.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Version, wire};

/// The changes that turn one version of a value into the next.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delta {
    /// The version of the value that is changed, or `None` if the changes start from an empty value.
    pub base: Option<Version>,
    /// The changes, each relative to the result of those before it. Empty if only the TTL changed.
    pub splices: Vec<Splice>,
}

/// Replaces a range of a value. A range that starts beyond the value's end first pads it with zeros.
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
        self.splices.iter().map(|splice| splice.bytes.len()).sum()
    }
}

impl Splice {
    /// Creates a splice that replaces `range` with `bytes`.
    pub fn new(range: Range<usize>, bytes: Bytes) -> Splice {
        Splice { start: range.start, removed: range.len(), bytes }
    }

    /// Returns the length that a value of `length` bytes has after this splice.
    pub fn length_after(&self, length: usize) -> usize {
        self.end().saturating_add(length.saturating_sub(self.start.saturating_add(self.removed)))
    }

    /// Applies `splices` in order. The result's buffer has no spare capacity, unless `splices` is empty.
    ///
    /// A run of splices in ascending order takes one pass. A single splice changes an unshared value in place.
    pub fn apply_all(splices: &[Splice], value: Bytes) -> Bytes {
        let runs = splices.chunk_by(|earlier, next| earlier.end() <= next.start);
        runs.fold(value, |value, run| {
            let length = run.iter().fold(value.len(), |length, splice| splice.length_after(length));
            let changed = match run {
                [only] if value.is_unique() => only.apply_in_place(value.into(), length),
                _ => apply_ascending(run, &value, length),
            };
            changed.into_boxed_slice().into()
        })
    }

    /// Estimates how many bytes [`Splice::apply_all`] copies to give `value` its new `length`.
    pub fn cost(splices: &[Splice], value: &Bytes, length: usize) -> usize {
        match splices {
            [only] if value.is_unique() && length == value.len() => only.bytes.len(),
            [only] if value.is_unique() => length - only.start.min(value.len()),
            _ => length,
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

fn apply_ascending(splices: &[Splice], mut rest: &[u8], length: usize) -> Vec<u8> {
    let mut value = Vec::with_capacity(length);
    for Splice { start, removed, bytes } in splices {
        let (kept, after) = rest.split_at(rest.len().min(start - value.len()));
        value.extend_from_slice(kept);
        value.resize(*start, 0);
        value.extend_from_slice(bytes);
        rest = after.get(*removed..).unwrap_or_default();
    }
    value.extend_from_slice(rest);
    value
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
            let shared = Bytes::from(value.clone());
            prop_assert_eq!(Splice::apply_all(&splices, shared.clone()), &expected);
            prop_assert_eq!(Splice::apply_all(&splices, value.into()), &expected);
        }
    }
}
