//! Owns the form in which a hash of Redis is one value: each field and each value after its length (four bytes, little-endian).
//!
//! Every change writes the whole hash again, so hashes are small. Invariant: a stored hash has no field twice, and keeps its fields
//! in the order in which they were first set.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

/// A field and its value.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// The most fields of a hash. Finding one takes some microseconds then.
pub const FIELDS_MAX: usize = 1024;

/// The fields of a hash with their values.
pub fn pairs(mut hash: &[u8]) -> impl Iterator<Item = Pair<'_>> {
    let mut next = move || {
        let (length, rest) = hash.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        hash = rest;
        Some(bytes)
    };
    std::iter::from_fn(move || next().zip(next()))
}

/// The value of one field.
pub fn get<'a>(hash: &'a [u8], field: &[u8]) -> Option<&'a [u8]> {
    pairs(hash).find(|(name, _)| *name == field).map(|(_, value)| value)
}

/// Writes fields with their values.
pub fn encode<'a>(pairs: impl IntoIterator<Item = Pair<'a>>) -> Bytes {
    let mut hash = Vec::new();
    for bytes in pairs.into_iter().flat_map(<[&[u8]; 2]>::from) {
        hash.put_u32_le(bytes.len() as u32);
        hash.put_slice(bytes);
    }
    hash.into()
}

/// The fields of a hash after those of `new` were set, one after the other.
pub(crate) fn merged<'a>(hash: &'a [u8], new: &'a [u8]) -> Vec<Pair<'a>> {
    let (mut places, mut all) = (BTreeMap::new(), Vec::new());
    for pair in pairs(hash).chain(pairs(new)) {
        let place = *places.entry(pair.0).or_insert(all.len());
        match all.get_mut(place) {
            Some(known) => *known = pair,
            None => all.push(pair),
        }
    }
    all
}
