//! Encodes a Redis hash as one stored value. The encoding is a sequence of field-value pairs, in which every
//! string has a 4-byte little-endian length prefix.
//!
//! Every update rewrites the whole hash, so large hashes are slow to update. For that reason, the number of
//! fields is limited.
//!
//! Invariant: the fields of a stored hash are unique and in insertion order.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

/// A field and its value.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// The maximum number of fields in a hash. At this size a lookup takes a few microseconds.
pub const FIELDS_MAX: usize = 1024;

/// Iterates over the field-value pairs of an encoded hash.
pub fn pairs(mut hash: &[u8]) -> impl Iterator<Item = Pair<'_>> {
    let mut next = move || {
        let (length, rest) = hash.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        hash = rest;
        Some(bytes)
    };
    std::iter::from_fn(move || next().zip(next()))
}

/// Returns the value of a field.
pub fn get<'a>(hash: &'a [u8], field: &[u8]) -> Option<&'a [u8]> {
    pairs(hash).find(|(name, _)| *name == field).map(|(_, value)| value)
}

/// Encodes field-value pairs as a hash.
pub fn encode<'a>(pairs: impl IntoIterator<Item = Pair<'a>>) -> Bytes {
    let mut hash = Vec::new();
    for bytes in pairs.into_iter().flat_map(<[&[u8]; 2]>::from) {
        hash.put_u32_le(bytes.len() as u32);
        hash.put_slice(bytes);
    }
    hash.into()
}

/// Merges the field-value pairs of `new` into those of `hash`. If a field occurs more than once, its last
/// value wins.
pub(crate) fn merged<'a>(hash: &'a [u8], new: &'a [u8]) -> Vec<Pair<'a>> {
    let (mut indexes, mut all) = (BTreeMap::new(), Vec::new());
    for pair in pairs(hash).chain(pairs(new)) {
        let index = *indexes.entry(pair.0).or_insert(all.len());
        match all.get_mut(index) {
            Some(known) => *known = pair,
            None => all.push(pair),
        }
    }
    all
}
