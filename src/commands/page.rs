//! A part of a collection, for clients that do not speak the Redis protocol.
//!
//! The cursor of a hash, a set or a sorted set is a hash code, as in `SSCAN`. The items of a list
//! have no identity, so its cursor is an index, with a checksum of the items before it. The
//! checksum detects that the items have moved. The cursor of a stream is the number of an entry.
//!
//! Invariant: the pages from cursor 0 to the end have every member that was present all the time,
//! or one of them fails.

use bytes::{Buf, BufMut, Bytes};
use shoal_types::{Entry, Kind, packed, splitmix};

use crate::collection::{Collection, Member};
use crate::stream::Stream;

/// A page ends once it has this many members or bytes.
const MEMBERS_MAX: usize = 1024;
const BYTES_MAX: usize = 256 << 10;

/// Some members of a collection.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The number of members in the whole collection.
    pub length: u64,
    /// The cursor of the next page, if there is one.
    pub next_cursor: Option<u64>,
    /// A [`packed`] list of the members. In a hash and in a sorted set, each is followed by its
    /// value or score. In a stream, each ID is followed by a packed list of fields and values.
    pub strings: &'a [u8],
}

impl Page<'_> {
    /// The largest cursor. JavaScript would round a larger number.
    pub const CURSOR_MAX: u64 = (1 << 53) - 1;

    /// Encodes the first page of a collection. If it is the only one, it has the collection's own
    /// order.
    #[must_use]
    pub fn first(entry: &Entry) -> Bytes {
        let collection = Collection::new(entry.kind, entry.value.to_sequence());
        if entry.kind == Kind::Stream {
            return stream_page(&Stream::new(collection), 0);
        }
        let count = page_len(collection.all());
        if count == collection.len() {
            encode(&collection, collection.all(), 0)
        } else if entry.kind == Kind::List {
            list_page(&collection, 0)
        } else {
            index_page(&collection, 0)
        }
    }

    /// Encodes a later page. Returns `None` if the entry is a string, or a list that has changed
    /// before the cursor.
    pub(crate) fn at(entry: &Entry, cursor: u64) -> Option<Bytes> {
        let collection = || Collection::new(entry.kind, entry.value.to_sequence());
        match entry.kind {
            Kind::String => None,
            Kind::Stream => Some(stream_page(&Stream::new(collection()), cursor)),
            Kind::List => {
                let list = collection();
                let start = cursor as u32 as usize;
                (start <= list.len() && list_cursor(&list, start) == cursor)
                    .then(|| list_page(&list, start))
            }
            _ => Some(index_page(&collection(), u32::try_from(cursor).ok()?)),
        }
    }

    /// Decodes an encoded page.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Page<'_> {
        let (strings, mut numbers) =
            bytes.split_at(bytes.len().saturating_sub(size_of::<[u64; 2]>()));
        let [length, next] = [(); 2].map(|()| numbers.try_get_u64().unwrap_or_default());
        Page {
            length,
            next_cursor: (next != 0).then_some(next),
            strings,
        }
    }
}

fn index_page(collection: &Collection, cursor: u32) -> Bytes {
    let count = page_len(collection.by_code(cursor).map(|(_, member)| member));
    let mut members = collection.by_code(cursor).peekable();
    let mut page = Vec::from_iter(members.by_ref().take(count));
    // A cursor cannot point between two members with the same code.
    while let Some(member) =
        members.next_if(|(code, _)| page.last().is_some_and(|(last, _)| last == code))
    {
        page.push(member);
    }
    let next = members.next().map_or(0, |(code, _)| code);
    encode(
        collection,
        page.into_iter().map(|(_, member)| member),
        next.into(),
    )
}

fn list_page(list: &Collection, start: usize) -> Bytes {
    let end = start + page_len(list.members(start..list.len(), false));
    let next = if end < list.len() {
        list_cursor(list, end)
    } else {
        0
    };
    encode(list, list.members(start..end, false), next)
}

fn stream_page(stream: &Stream, cursor: u64) -> Bytes {
    let start = stream.position(|item| item.number < cursor);
    let rest = || stream.items(start..stream.len(), false);
    let count = page_len(rest().map(|item| (item.fields, &[][..])));

    let mut items = rest();
    let mut out = Vec::new();
    for item in items.by_ref().take(count) {
        packed::push(&mut out, &[&item.id.text()]);
        packed::push(&mut out, &[item.fields]);
    }
    finish(
        out,
        stream.len(),
        items.next().map_or(0, |item| item.number),
    )
}

/// The checksum covers one page, so that reading a whole list takes linear time.
fn list_cursor(list: &Collection, index: usize) -> u64 {
    let before = || list.members(0..index, true);
    let checksum = before()
        .take(page_len(before()))
        .fold(0, |sum, (item, _)| splitmix::hash(sum, item));
    (checksum << u32::BITS | index as u64) & Page::CURSOR_MAX
}

/// The number of `members` that fill a page.
fn page_len<'a>(members: impl Iterator<Item = Member<'a>>) -> usize {
    let mut bytes = 0;
    let has_room = |(name, value): &Member<'_>| {
        let before = bytes;
        bytes += name.len() + value.len();
        before < BYTES_MAX
    };
    members.take(MEMBERS_MAX).take_while(has_room).count()
}

fn encode<'a>(
    collection: &Collection,
    members: impl Iterator<Item = Member<'a>>,
    next_cursor: u64,
) -> Bytes {
    let has_values = matches!(collection.kind, Kind::Hash | Kind::SortedSet);
    let mut out = Vec::new();
    for string in members.flat_map(|member| collection.strings(member, has_values)) {
        packed::push(&mut out, &[&string]);
    }
    finish(out, collection.len(), next_cursor)
}

fn finish(mut out: Vec<u8>, length: usize, next_cursor: u64) -> Bytes {
    out.reserve_exact(size_of::<[u64; 2]>());
    out.put_u64(length as u64);
    out.put_u64(next_cursor);
    out.into_boxed_slice().into()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use shoal_types::{Sequence, Version};

    use super::*;
    use crate::collection::hash_code;

    /// The members are so large that the index is unsorted, and that each would have its own page.
    #[test]
    fn members_with_the_same_code_share_a_page() {
        let mut seen = HashMap::new();
        let mut names = (0_u32..).map(u32::to_be_bytes);
        let twins = names
            .find_map(|name| Some([seen.insert(hash_code(&name), name)?, name]))
            .unwrap();
        let mut hash = Collection::new(Kind::Hash, Sequence::default());
        for name in [twins[0], *b"one.", *b"two.", twins[1]] {
            hash.insert(&name, &vec![0; BYTES_MAX]);
        }
        let entry = Entry {
            value: hash.sequence.into(),
            ..Entry::empty(Kind::Hash, Version::new(1, 1))
        };
        let next = |page: &Bytes| Page::at(&entry, Page::decode(page).next_cursor?);
        let pages = std::iter::successors(Some(Page::first(&entry)), next).take(10);
        let mut lengths =
            Vec::from_iter(pages.map(|page| packed::iter(Page::decode(&page).strings).count() / 2));
        lengths.sort_unstable();
        assert_eq!(lengths, [1, 1, 2]);
    }
}
