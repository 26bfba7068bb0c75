//! What hashes, lists, sets, sorted sets and streams have in common. Each is one [`Sequence`], so the
//! store and the replicas need not know their types.
//!
//! | type | elements of a small one | elements of a large one |
//! | --- | --- | --- |
//! | list | the items | the same |
//! | stream | see [`crate::stream`] | the same |
//! | set | the names, in the order of insertion | the *index*: for each member, a hash code and its packed name |
//! | hash | likewise, each packed and followed by its value | the index, with the values |
//! | sorted set | for each member, its score and its name, in order | the index, with scores as values; then the same |
//!
//! A collection with an index ends with an empty element. As in Redis, it keeps its index when it
//! shrinks. The index is sorted, so a hash code is a scan cursor that no change invalidates. Names
//! with the same code only make a page longer; lookups stay logarithmic.
//!
//! Invariant: a stored collection is not empty.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use shoal_types::{Database, Key, Kind, Sequence, Splice, Value, glob, packed, splitmix};

use crate::zset::{SCORE_BYTES, decode_score};
use crate::{Call, Draft, Error, Layout, Reply, blocking, format_double};

/// The number of members, and the size, up to which a collection has no index.
const SMALL_MEMBERS_MAX: usize = 128;
const SMALL_BYTES_MAX: usize = 32 << 10;
const CODE_BYTES: usize = size_of::<u32>();
/// The maximum number of random members with repetitions.
const SAMPLES_MAX: u64 = 50_000;
/// The work of finding or changing one member, of visiting the next one, and of matching one byte
/// of a pattern with one byte of a name; see [`Draft::work_bytes`].
pub(crate) const LOOKUP_WORK_BYTES: usize = 256;
pub(crate) const VISIT_WORK_BYTES: usize = 64;
const MATCH_WORK_BYTES: usize = 4;

/// A member's name, and its value or encoded score. The latter is empty in a set and in a list.
pub(crate) type Member<'a> = (&'a [u8], &'a [u8]);

/// A private copy of a collection. Its changes take effect with [`Collection::save`].
pub(crate) struct Collection {
    pub(crate) kind: Kind,
    pub(crate) sequence: Sequence,
    /// The number of elements in the index, if there is one.
    indexed: Option<usize>,
    splices: Vec<Splice>,
}

impl Collection {
    pub(crate) fn new(kind: Kind, sequence: Sequence) -> Collection {
        let is_marker =
            |last: &usize| *last >= SMALL_MEMBERS_MAX || sequence.get(*last) == Some(&[]);
        let marker = sequence
            .len()
            .checked_sub(1)
            .filter(|last| !matches!(kind, Kind::List | Kind::Stream) && is_marker(last));
        let indexed = marker.map(|marker| {
            if kind == Kind::SortedSet {
                marker / 2
            } else {
                marker
            }
        });
        Collection {
            kind,
            sequence,
            indexed,
            splices: Vec::new(),
        }
    }

    /// Opens the call's first key, and accounts for a lookup and a change for each further
    /// argument.
    pub(crate) fn open(draft: &mut Draft, call: &Call, kind: Kind) -> Result<Collection, Error> {
        draft.spend(2 * LOOKUP_WORK_BYTES * call.from(2).len())?;
        Collection::open_nth(draft, call, 0, &[kind])
    }

    /// Opens the call's key number `index`, which must have one of `kinds`. A missing key is empty.
    pub(crate) fn open_nth(
        draft: &mut Draft,
        call: &Call,
        index: usize,
        kinds: &[Kind],
    ) -> Result<Collection, Error> {
        draft.check_time()?;
        let stored = draft
            .get(&call.keys()[index])
            .map(|entry| (entry.kind, entry.value.clone()));
        let (kind, value) = stored.unwrap_or((kinds[0], Value::default()));
        if !kinds.contains(&kind) {
            return Err(Error::WRONG_TYPE);
        }
        if let Value::Flat(packed) = &value {
            draft.spend(packed.len().saturating_sub(Sequence::LEAF_BYTES_MAX))?;
        }
        Ok(Collection::new(kind, value.to_sequence()))
    }

    /// Accounts for `count` changes at any positions. Each can copy a leaf of the stored tree.
    pub(crate) fn hold_changes(&self, draft: &mut Draft, count: usize) -> Result<(), Error> {
        let leaves = if self.kind == Kind::SortedSet { 2 } else { 1 };
        let bytes = count * leaves * Sequence::LEAF_BYTES_MAX;
        let bytes = bytes.min(self.sequence.packed_bytes());
        draft.check_changes(bytes)?;
        draft.hold(bytes)
    }

    /// Stores the changes in `key`, from which the collection was opened.
    pub(crate) fn save(self, draft: &mut Draft, key: &Key) -> Result<(), Error> {
        if self.splices.is_empty() {
            return Ok(());
        }
        let sequence = if self.is_empty() {
            Sequence::default()
        } else {
            self.sequence
        };
        draft.edit(key, self.kind, sequence, self.splices)
    }

    /// The number of members.
    pub(crate) fn len(&self) -> usize {
        self.indexed.unwrap_or(self.sequence.len())
    }

    pub(crate) fn has_index(&self) -> bool {
        self.indexed.is_some()
    }

    /// The elements that have the members in their order.
    pub(crate) fn order(&self) -> Range<usize> {
        match self.indexed {
            Some(indexed) if self.kind == Kind::SortedSet => indexed..self.sequence.len() - 1,
            _ => 0..self.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Replaces a range of elements with a packed list.
    pub(crate) fn splice(&mut self, range: Range<usize>, inserted: Vec<u8>) {
        self.sequence.splice(range.clone(), &inserted);
        self.splices.push(Splice::new(range, inserted.into()));
    }

    /// Iterates over a range of members. Those of a sorted set are in the order of their scores.
    pub(crate) fn members(
        &self,
        range: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = Member<'_>> {
        let order = self.order();
        let range = order.start + range.start..order.end.min(order.start + range.end);
        let forward = (!is_reversed)
            .then(|| self.sequence.iter(range.clone()))
            .into_iter()
            .flatten();
        let backward = is_reversed
            .then(|| self.sequence.iter_back(range))
            .into_iter()
            .flatten();
        forward.chain(backward).map(|element| {
            match (self.kind, element.split_at_checked(SCORE_BYTES)) {
                (Kind::SortedSet, Some((score, name))) => (name, score),
                _ if self.has_index() => decode(element),
                (Kind::Hash, _) => packed::split_first(element).unwrap_or_default(),
                _ => (element, &[][..]),
            }
        })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Member<'_>> {
        self.members(0..self.len(), false)
    }

    /// Iterates over the members whose hash code is at least `first`, with their codes and in that
    /// order.
    pub(crate) fn by_code(&self, first: u32) -> impl Iterator<Item = (u32, Member<'_>)> {
        let small = (!self.has_index())
            .then(|| self.all())
            .into_iter()
            .flatten();
        let mut small = Vec::from_iter(
            small
                .map(|member| (hash_code(member.0), member))
                .filter(|(code, _)| *code >= first),
        );
        small.sort_unstable();
        let end = self.indexed.unwrap_or(0);
        let start = self
            .sequence
            .partition_point(0..end, |element| code_of(element) < first);
        small.into_iter().chain(
            self.sequence
                .iter(start..end)
                .map(|element| (code_of(element), decode(element))),
        )
    }

    /// Looks up a member's value.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.find(name).ok().map(|(_, value)| value)
    }

    /// Adds an index, unless the collection would still be small with `member`.
    pub(crate) fn grow_for(&mut self, member: Member<'_>) {
        if self.has_index() {
            return;
        }
        let len = self.len();
        let has_room = len < SMALL_MEMBERS_MAX || self.get(member.0).is_some();
        if !(has_room && fits(self.kind, self.sequence.packed_bytes(), member)) {
            self.splice(0..len, pack_large(self.kind, &Vec::from_iter(self.all())));
            self.indexed = Some(len);
        }
    }

    /// Adds a member, or replaces its value. Returns whether it is new. Of a sorted set, this
    /// changes only the index.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8]) -> bool {
        self.grow_for((name, value));
        let range = self
            .find(name)
            .map_or_else(|index| index..index, |(index, _)| index..index + 1);
        let is_new = range.is_empty();
        let mut element = Vec::new();
        if let Some(indexed) = &mut self.indexed {
            if is_new {
                *indexed += 1;
            }
            packed::push(&mut element, &[&index_key(name), value]);
        } else {
            push_small(&mut element, self.kind, (name, value));
        }
        self.splice(range, element);
        is_new
    }

    /// Removes a member, and returns whether it was there. Of a sorted set with an index, this
    /// changes only that.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Ok((index, _)) = self.find(name) else {
            return false;
        };
        self.splice(index..index + 1, Vec::new());
        self.indexed = self.indexed.map(|indexed| indexed - 1);
        true
    }

    /// Removes all other members from the index, in one pass.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(Member<'_>) -> bool) {
        let Some(before) = self.indexed else { return };
        let kept = packed::from_iter(
            self.sequence
                .iter(0..before)
                .filter(|element| is_kept(decode(element))),
        );
        self.indexed = Some(packed::iter(&kept).count());
        self.splice(0..before, kept);
    }

    /// Returns the position and the value of a member, or the position for a new one.
    fn find(&self, name: &[u8]) -> Result<(usize, &[u8]), usize> {
        let Some(indexed) = self.indexed else {
            // Names often share a prefix, so their last bytes save most calls of `memcmp`.
            let is_same = |other: &[u8]| other.last() == name.last() && other == name;
            let mut members = self.all().enumerate();
            return members
                .find_map(|(index, (other, value))| is_same(other).then_some((index, value)))
                .ok_or(self.len());
        };
        let key = index_key(name);
        let index = self
            .sequence
            .partition_point(0..indexed, |element| is_less(element, &key));
        let element = self.sequence.get(index).filter(|_| index < indexed);
        element
            .and_then(|element| Some((index, element.strip_prefix(&key[..])?)))
            .ok_or(index)
    }

    /// Chooses `count` distinct members, or all of them, by a Fisher-Yates shuffle that records
    /// only its swaps.
    pub(crate) fn choose(&self, draft: &mut Draft, count: usize) -> Result<Vec<Member<'_>>, Error> {
        draft.spend(2 * LOOKUP_WORK_BYTES * count.min(self.len()))?;
        draft.hold_members(count.min(self.len()))?;
        if count >= self.len() {
            return Ok(self.all().collect());
        }
        let mut swapped = BTreeMap::new();
        let mut chosen = Vec::with_capacity(count);
        for next in 0..count {
            draft.check_time()?;
            let (other, own) = (
                next + draft.random(self.len() - next),
                swapped.remove(&next).unwrap_or(next),
            );
            let index = if other == next {
                own
            } else {
                swapped.insert(other, own).unwrap_or(other)
            };
            chosen.extend(self.members(index..index + 1, false).next());
        }
        Ok(chosen)
    }

    /// Looks up the value of each of the call's further arguments.
    pub(crate) fn get_each(
        &self,
        draft: &mut Draft,
        call: &Call,
    ) -> Result<Vec<Option<&[u8]>>, Error> {
        call.from(2)
            .map(|name| draft.check_time().map(|()| self.get(name)))
            .collect()
    }

    /// Returns a member's name, followed by its value or score as text if `has_value` is set.
    pub(crate) fn strings<'a>(
        &self,
        (name, value): Member<'a>,
        has_value: bool,
    ) -> impl Iterator<Item = Cow<'a, [u8]>> + use<'a> {
        let text = || {
            if self.kind == Kind::SortedSet {
                format_double(decode_score(value)).into_bytes().into()
            } else {
                value.into()
            }
        };
        std::iter::once(name.into()).chain(has_value.then(text))
    }

    /// Builds a reply of `members`, with their values if the layout has pairs.
    pub(crate) fn reply<'a>(
        &self,
        draft: &mut Draft,
        layout: Layout,
        members: impl IntoIterator<Item = Member<'a>>,
    ) -> Result<Reply, Error> {
        let has_values = !matches!(layout, Layout::Array | Layout::Set);
        strings(
            draft,
            layout,
            members
                .into_iter()
                .flat_map(|member| self.strings(member, has_values)),
        )
    }
}

/// Returns the elements of a new hash, set or sorted set. `members` are distinct, and in their
/// order.
pub(crate) fn pack(kind: Kind, members: &[Member<'_>]) -> Vec<u8> {
    let mut elements = Vec::new();
    for member in members {
        if members.len() > SMALL_MEMBERS_MAX || !fits(kind, elements.len(), *member) {
            return pack_large(kind, members);
        }
        push_small(&mut elements, kind, *member);
    }
    elements
}

fn pack_large(kind: Kind, members: &[Member<'_>]) -> Vec<u8> {
    let mut by_code = Vec::from_iter(members.iter().map(|member| (hash_code(member.0), member)));
    by_code.sort_unstable_by_key(|(code, _)| *code);
    let mut elements = Vec::new();
    for colliding in by_code.chunk_by_mut(|left, right| left.0 == right.0) {
        colliding.sort_by_cached_key(|(_, (name, _))| index_key(name));
        for (_, (name, value)) in colliding {
            packed::push(&mut elements, &[&index_key(name), value]);
        }
    }
    if kind == Kind::SortedSet {
        for member in members {
            push_small(&mut elements, kind, *member);
        }
    }
    packed::push(&mut elements, &[]);
    elements
}

/// Appends the element that a member has outside an index.
pub(crate) fn push_small(out: &mut Vec<u8>, kind: Kind, (name, value): Member<'_>) {
    if kind == Kind::Hash {
        packed::push(out, &[&packed::from_iter([name]), value]);
    } else {
        packed::push(out, &[value, name]);
    }
}

/// Returns whether a small collection of `bytes` bytes can take a member. An empty element would
/// mark an index.
fn fits(kind: Kind, bytes: usize, (name, value): Member<'_>) -> bool {
    bytes + name.len() + value.len() <= SMALL_BYTES_MAX && !(kind == Kind::Set && name.is_empty())
}

/// Returns the start of a member's element in the index. No key is a prefix of another.
fn index_key(name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 * CODE_BYTES + name.len());
    key.extend(hash_code(name).to_be_bytes());
    packed::push(&mut key, &[name]);
    key
}

/// The hash function is a part of the wire format.
pub(crate) fn hash_code(name: &[u8]) -> u32 {
    splitmix::hash(0, name) as u32
}

fn code_of(element: &[u8]) -> u32 {
    element.first_chunk().copied().map_or(0, u32::from_be_bytes)
}

/// The same as `left < right`, but mostly without a call of `memcmp`.
fn is_less(left: &[u8], right: &[u8]) -> bool {
    (code_of(left), left) < (code_of(right), right)
}

fn decode(element: &[u8]) -> Member<'_> {
    element
        .get(CODE_BYTES..)
        .and_then(packed::split_first)
        .unwrap_or_default()
}

/// Copies strings into one reply.
pub(crate) fn strings(
    draft: &mut Draft,
    layout: Layout,
    strings: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> Result<Reply, Error> {
    let mut out = Vec::new();
    for string in strings {
        push_string(draft, &mut out, string.as_ref())?;
    }
    Ok(Reply::Packed(layout, out.into_boxed_slice().into()))
}

/// Appends a string to the packed list of a reply.
pub(crate) fn push_string(
    draft: &mut Draft,
    out: &mut Vec<u8>,
    string: &[u8],
) -> Result<(), Error> {
    draft.spend(VISIT_WORK_BYTES + string.len())?;
    draft.check_reply(out.len() + string.len())?;
    draft.hold(string.len() + 1)?;
    packed::push(out, &[string]);
    Ok(())
}

/// Copies a string into a reply.
pub(crate) fn bulk(draft: &mut Draft, string: Option<&[u8]>) -> Result<Reply, Error> {
    draft
        .spend(string.map_or(0, <[u8]>::len))
        .map(|()| string.map(Bytes::copy_from_slice).into())
}

/// Converts inclusive indexes, of which negative ones count from the end, to a range within `len`.
pub(crate) fn index_range([first, last]: [i64; 2], len: usize) -> Range<usize> {
    let [first, last] =
        [first, last].map(|index| if index < 0 { index + len as i64 } else { index });
    let start = first.clamp(0, len as i64);
    start as usize..last.saturating_add(1).clamp(start, len as i64) as usize
}

/// Parses the optional count of `LPOP`, `SPOP` and `ZPOPMIN`.
pub(crate) fn pop_count(call: &Call) -> Result<Option<usize>, Error> {
    match call.len() {
        2 => Ok(None),
        3 => call
            .at_least(2, 0, "value is out of range, must be positive")
            .map(Some),
        _ => Err(Error::SYNTAX),
    }
}

/// `HLEN`, `LLEN`, `SCARD` and `ZCARD`.
pub(crate) fn len(draft: &mut Draft, call: &Call, kind: Kind) -> Result<Reply, Error> {
    Ok(Reply::count(Collection::open(draft, call, kind)?.len()))
}

/// `SADD`, `SREM`, `HDEL` and `ZREM`: applies `change` to each argument, and counts how often it
/// had an effect.
pub(crate) fn change_each(
    draft: &mut Draft,
    call: &Call,
    kind: Kind,
    change: fn(&mut Collection, &[u8]) -> bool,
) -> Result<Reply, Error> {
    let mut collection = Collection::open(draft, call, kind)?;
    collection.hold_changes(draft, call.from(2).len())?;
    let mut count = 0;
    for name in call.from(2) {
        draft.check_time()?;
        if change(&mut collection, name) {
            count += 1;
        }
    }
    collection
        .save(draft, call.key())
        .map(|()| Reply::count(count))
}

/// Parses what follows the keys of `LMPOP` and its relatives: `end [COUNT count]`. Returns whether
/// that is the second of the `ends`, and the count.
pub(crate) fn pop_options(call: &Call, ends: [&str; 2]) -> Result<(bool, usize), Error> {
    let end = call.spec.keys.count.unwrap_or(0) + 1 + call.keys().len();
    let is_last = call.choice(end, ends)?;
    let has_count = call.keyword(end + 1) == "count" && call.len() > end + 2;
    let count = if has_count {
        call.at_least(end + 2, 1, "count should be greater than 0")?
    } else {
        1
    };
    if call.len() != end + if has_count { 3 } else { 1 } {
        return Err(Error::SYNTAX);
    }
    Ok((is_last, count))
}

/// Pops from the first of the call's keys that is not empty. The reply is that key's name, followed
/// by the replies of `pop`.
pub(crate) fn pop_first(
    draft: &mut Draft,
    call: &Call,
    kind: Kind,
    pop: impl FnOnce(&mut Draft, &mut Collection) -> Result<Vec<Reply>, Error>,
) -> Result<Reply, Error> {
    blocking::timeout(call)?;
    for (index, key) in call.keys().iter().enumerate() {
        let mut collection = Collection::open_nth(draft, call, index, &[kind])?;
        if !collection.is_empty() {
            let mut reply = vec![Reply::bulk(Database::strip(key.as_bytes()))];
            reply.extend(pop(draft, &mut collection)?);
            return collection.save(draft, key).map(|()| Reply::Array(reply));
        }
    }
    Ok(Reply::NullArray)
}

/// `HSCAN`, `SSCAN` and `ZSCAN`: `key cursor [MATCH pattern] [COUNT count]`. A small collection is
/// one page.
pub(crate) fn scan(draft: &mut Draft, call: &Call, kind: Kind) -> Result<Reply, Error> {
    // phpredis sends an empty cursor for a null one.
    let cursor = str::from_utf8(call.get(2)).ok().and_then(|text| {
        if text.is_empty() {
            Some(0)
        } else {
            text.parse::<i128>().ok()
        }
    });
    let cursor = cursor.ok_or(Error::new("invalid cursor"))?;
    let collection = Collection::open(draft, call, kind)?;

    let (mut pattern, mut count, mut has_values) = (&b"*"[..], 10, kind != Kind::Set);
    let mut indexes = (3..call.len()).filter(|_| !collection.is_empty());
    while let Some(index) = indexes.next() {
        let mut argument = || indexes.next().ok_or(Error::SYNTAX);
        match &*call.keyword(index) {
            "match" => pattern = call.get(argument()?),
            "count" => {
                count = Some(call.integer(argument()?)?)
                    .filter(|count| *count > 0)
                    .ok_or(Error::SYNTAX)? as usize;
            }
            "novalues" if kind == Kind::Hash => has_values = false,
            _ => return Err(Error::SYNTAX),
        }
    }

    if pattern.len() > glob::BYTES_MAX {
        return Err(Error::too_large(format!(
            "pattern too long: limit is {} bytes",
            glob::BYTES_MAX
        )));
    }

    let (sequence, len) = (&collection.sequence, collection.len());
    draft.spend(VISIT_WORK_BYTES * count.min(len))?;
    // A page is either all members in their order, or a part of the index.
    let (members, index, next) = if len <= SMALL_MEMBERS_MAX {
        (0..len, 0..0, 0)
    } else {
        let start =
            sequence.partition_point(0..len, |element| i128::from(code_of(element)) < cursor);
        let last = sequence.get(len.min(start + count) - 1).map(code_of);
        let end = sequence.partition_point(start..len, |element| Some(code_of(element)) <= last);
        let next = sequence.iter(end..len).next().map_or(0, code_of);
        (0..0, start..end, next)
    };
    let page = || {
        let indexed = sequence.iter(index.clone()).map(decode);
        collection.members(members.clone(), false).chain(indexed)
    };

    let name_bytes: usize = page().map(|(name, _)| name.len()).sum();
    draft.spend(MATCH_WORK_BYTES * pattern.len() * name_bytes)?;
    let matching = page().filter(|(name, _)| glob::matches(pattern, name));
    let page = strings(
        draft,
        Layout::Array,
        matching.flat_map(|member| collection.strings(member, has_values)),
    )?;
    Ok(Reply::Array(vec![Reply::bulk(next.to_string()), page]))
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`: `key [count [WITHVALUES]]`. A negative count
/// allows repetitions.
pub(crate) fn sample(draft: &mut Draft, call: &Call, kind: Kind) -> Result<Reply, Error> {
    let count = match call.len() {
        2 => None,
        4.. if kind == Kind::Set => return Err(Error::SYNTAX),
        _ => Some(call.integer(2)?),
    };
    let layout = match (call.len(), kind, &*call.keyword(3)) {
        (..=3, ..) => Layout::Array,
        (4, Kind::Hash, "withvalues") => Layout::Pairs,
        (4, Kind::SortedSet, "withscores") => Layout::Scores,
        _ => return Err(Error::SYNTAX),
    };

    let collection = Collection::open(draft, call, kind)?;
    let chosen = match count {
        None => {
            let chosen = collection.choose(draft, 1)?;
            return bulk(draft, chosen.first().map(|(name, _)| *name));
        }
        Some(count @ 0..) => collection.choose(draft, count as usize)?,
        Some(count) if count.unsigned_abs() > SAMPLES_MAX => {
            return Err(Error::too_large(format!(
                "value is out of range: the minimum count is -{SAMPLES_MAX}"
            )));
        }
        Some(_) if collection.is_empty() => Vec::new(),
        Some(count) => (count..0)
            .map(|_| Ok(collection.choose(draft, 1)?[0]))
            .collect::<Result<_, Error>>()?,
    };
    collection.reply(draft, layout, chosen)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::testing::Keyspace;

    #[test]
    fn index_matches_a_map_on_both_sides_of_the_threshold() {
        let (mut hash, mut model) = (
            Collection::new(Kind::Hash, Sequence::default()),
            BTreeMap::new(),
        );
        for random in (0..20_000).map(splitmix::mix) {
            let (name, value) = ([random as u8], random.to_be_bytes());
            assert_eq!(hash.get(&name), model.get(&name).map(<[u8; 8]>::as_slice));
            match random >> 63 {
                0 => assert_eq!(
                    hash.insert(&name, &value),
                    model.insert(name, value).is_none()
                ),
                _ => assert_eq!(hash.remove(&name), model.remove(&name).is_some()),
            }
        }
    }

    #[test]
    fn collection_with_an_index_shrinks_until_it_is_deleted() {
        let members = String::from_iter((0..129).map(|number| format!(" {number} m{number}")));
        Keyspace::default().expect(&format!(
            r#"SADD s a '' => 2
            SREM s a => 1
            SMEMBERS s => [""]
            SREM s '' => 1
            ZADD z{members} => 129
            ZREMRANGEBYRANK z 1 127 => 127
            ZADD z 200 m0 => 0
            ZPOPMAX z 5 => ["m0" "200" "m128" "128"]
            EXISTS s z => 0"#
        ));
    }

    #[test]
    fn scan_returns_every_lasting_member_while_others_come_and_go() {
        let (mut keyspace, mut cursor, mut found) =
            (Keyspace::default(), "0".to_owned(), BTreeSet::new());
        for number in 0..300 {
            keyspace.expect(&format!("SADD s kept{number} old{number} => 2"));
        }
        for page in 0.. {
            let reply = keyspace.reply(&format!("SSCAN s {cursor} MATCH kept*"));
            let mut strings = reply.split('"').skip(1).step_by(2).map(str::to_owned);
            cursor = strings.next().unwrap();
            found.extend(strings);
            keyspace.expect(&format!(
                "SREM s old{page} old{} => 2\nSADD s new{page} => 1",
                page + 100
            ));
            if cursor == "0" {
                return assert!(found.len() == 300 && page > 30);
            }
        }
    }

    #[test]
    fn collection_has_no_limit_but_moves_only_if_it_fits_in_a_record() {
        let long = "v".repeat(18_000);
        Keyspace::default().expect(&format!(
            "RPUSH l {long} {long} => 2
            RPUSH other {long} => 1
            RPOPLPUSH other l => \"v…
            RENAME l other => TOOLARGE collection of 54009 bytes is too large to move at once…
            COPY l other => TOOLARGE…
            LLEN l => 3"
        ));
    }

    /// Replicas receive a collection in its stored form, so that form is a part of the protocol.
    #[test]
    fn collections_keep_their_encoding() {
        for (line, expected) in [
            ("HSET k f 1 g 2", &b"\x03\x01f1\x03\x01g2"[..]),
            ("SADD k a b", b"\x01a\x01b"),
            ("RPUSH k a b", b"\x01a\x01b"),
            ("ZADD k -1.5 a", b"\t@\x07\xff\xff\xff\xff\xff\xffa"),
        ] {
            let entry = Keyspace::default().writes(line).remove(0).entry.unwrap();
            assert_eq!(entry.value, Bytes::from(expected).into(), "{line}");
        }
        assert_eq!(
            pack_large(Kind::Hash, &[(b"g", b"2"), (b"f", b"1")]),
            b"\x07\xd2\xd1\xc5Q\x01f1\x07\xfcb\xc1a\x01g2\0"
        );
        assert_eq!(
            pack_large(Kind::SortedSet, &[(b"a", b"12345678")]),
            b"\x0e\xf3\xdb\xe4Q\x01a12345678\t12345678a\0"
        );
    }
}
