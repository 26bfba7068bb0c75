//! A part of a collection, for clients that do not speak the Redis protocol.
//!
//! Invariant: a page has at least one member, unless it starts beyond the last one.

use bytes::{Buf, BufMut, Bytes};
use shoal_types::{Entry, Kind, packed};

use crate::collection::Collection;

/// A page ends once it has this many members or bytes.
const MEMBERS_MAX: usize = 1024;
const BYTES_MAX: usize = 256 << 10;

/// Consecutive members of a collection.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The number of members in the whole collection.
    pub length: u64,
    /// The offset of the next page, if there is one.
    pub next_offset: Option<u64>,
    /// A [`packed`] list of the members. In a hash and in a sorted set, each is followed by its value or score.
    pub strings: &'a [u8],
}

impl Page<'_> {
    /// Encodes the page of a collection that starts at the member number `offset`.
    #[must_use]
    pub fn encode(entry: &Entry, offset: usize) -> Bytes {
        let (collection, mut out) = (Collection::new(entry.kind, entry.value.to_sequence()), Vec::new());
        let (has_values, mut next) = (matches!(entry.kind, Kind::Hash | Kind::SortedSet), offset);
        for member in collection.members(offset..collection.len(), false).take(MEMBERS_MAX) {
            collection.strings(member, has_values).for_each(|string| packed::push(&mut out, &[&string]));
            next += 1;
            if out.len() >= BYTES_MAX {
                break;
            }
        }
        out.reserve_exact(size_of::<[u64; 2]>());
        [collection.len(), next].into_iter().for_each(|number| out.put_u64(number as u64));
        out.into_boxed_slice().into()
    }

    /// Decodes the result of [`Page::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Page<'_> {
        let (strings, mut numbers) = bytes.split_at(bytes.len().saturating_sub(size_of::<[u64; 2]>()));
        let [length, next] = [(); 2].map(|()| numbers.try_get_u64().unwrap_or_default());
        Page { length, next_offset: (next < length).then_some(next), strings }
    }
}
