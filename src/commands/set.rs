//! Sets, and the unions, intersections and differences that sorted sets share with them.
//! [`crate::collection`] describes how they are stored.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};

use shoal_types::Kind::{self, Set};
use shoal_types::{Key, Sequence, integer, packed};

use self::Operator::{Difference, Intersection, Union};
use crate::collection::{self, Collection, LOOKUP_WORK_BYTES, bulk};
use crate::table::commands;
use crate::zset::{decode_score, encode_score, sort_by_score};
use crate::{Call, Draft, Error, Layout, Reply};

commands! {
    "sadd"        -3 [READ WRITE LIST]          FIRST   |draft, call| collection::change_each(draft, call, Set, add);
    "srem"        -3 [READ WRITE LIST]          FIRST   |draft, call| collection::change_each(draft, call, Set, Collection::remove);
    "spop"        -2 [READ WRITE LIST DATA]     FIRST   spop;
    "smove"        4 [READ WRITE LIST]          TWO     smove;
    "scard"        2 [READ]                     FIRST   |draft, call| collection::len(draft, call, Set);
    "sismember"    3 [READ]                     FIRST   |draft, call| Ok(open(draft, call)?.get(call.get(2)).is_some().into());
    "smismember"  -3 [READ DATA]                FIRST   smismember;
    "smembers"     2 [READ DATA]                FIRST   smembers;
    "srandmember" -2 [READ DATA]                FIRST   |draft, call| collection::sample(draft, call, Set);
    "sscan"       -3 [READ DATA]                FIRST   |draft, call| collection::scan(draft, call, Set);
    "sunion"      -2 [READ DATA COMBINES]       ALL     |draft, call| read(draft, call, Union);
    "sinter"      -2 [READ DATA COMBINES]       ALL     |draft, call| read(draft, call, Intersection);
    "sdiff"       -2 [READ DATA COMBINES]       ALL     |draft, call| read(draft, call, Difference);
    "sunionstore" -3 [READ WRITE LIST COMBINES] ALL     |draft, call| write(draft, call, Union);
    "sinterstore" -3 [READ WRITE LIST COMBINES] ALL     |draft, call| write(draft, call, Intersection);
    "sdiffstore"  -3 [READ WRITE LIST COMBINES] ALL     |draft, call| write(draft, call, Difference);
    "sintercard"  -3 [READ COMBINES]            COUNTED |draft, call| limit(call).and_then(|_| intercard(draft, call, &[Set]));
}

/// The size up to which Redis returns a set of integers in ascending order.
const SORTED_INTEGERS_MAX: usize = 512;

/// A member's name and score. The members of a set have the score 1.
pub(crate) type Scored<'a> = (&'a [u8], f64);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Union,
    Intersection,
    Difference,
}

/// The inputs of an [`Operator`].
pub(crate) struct Sources {
    /// Each collection with the factor for its scores.
    pub(crate) weighted: Vec<(Collection, f64)>,
    /// Combines two scores of one member.
    pub(crate) aggregate: fn(f64, f64) -> f64,
}

impl Sources {
    /// Opens the call's keys from number `first` on.
    pub(crate) fn open(
        draft: &mut Draft,
        call: &Call,
        first: usize,
        kinds: &[Kind],
    ) -> Result<Sources, Error> {
        // Without scores, repeating one of the further keys changes nothing. The copy of another
        // slot's key does not have that key's name.
        let mut seen = HashSet::new();
        let is_needed =
            |&index: &usize| index == first || kinds != [Set] || seen.insert(&call.keys()[index]);
        let open = |index| Ok((Collection::open_nth(draft, call, index, kinds)?, 1.0));
        Ok(Sources {
            weighted: (first..call.keys().len())
                .filter(is_needed)
                .map(open)
                .collect::<Result<_, Error>>()?,
            aggregate: |left, right| left + right,
        })
    }

    /// Returns the members of the result.
    pub(crate) fn combine(
        &self,
        draft: &mut Draft,
        operator: Operator,
    ) -> Result<Vec<Scored<'_>>, Error> {
        let mut members = Vec::new();
        self.for_each(draft, operator, |draft, member| {
            // A union holds its members already.
            draft.hold_members(usize::from(operator != Union))?;
            members.push(member);
            Ok(())
        })?;
        Ok(members)
    }

    /// Visits the members of the result. Only a union takes memory for them.
    fn for_each<'a>(
        &'a self,
        draft: &mut Draft,
        operator: Operator,
        mut visit: impl FnMut(&mut Draft, Scored<'a>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut sources = Vec::from_iter(&self.weighted);
        if operator != Difference {
            sources.sort_by_key(|(source, _)| source.len());
        }
        let aggregate = |sum, score| number((self.aggregate)(sum, score));

        if operator == Union {
            let mut union = BTreeMap::new();
            for (source, weight) in sources {
                draft.spend(LOOKUP_WORK_BYTES * source.len() + source.sequence.packed_bytes())?;
                for (name, value) in source.all() {
                    draft.check_time()?;
                    let score = number(weigh(value, *weight));
                    match union.entry(name) {
                        Entry::Occupied(mut sum) => *sum.get_mut() = aggregate(*sum.get(), score),
                        Entry::Vacant(sum) => {
                            draft.hold_members(1)?;
                            sum.insert(score);
                        }
                    }
                }
            }
            return union
                .into_iter()
                .try_for_each(|member| visit(draft, member));
        }

        let (first, weight) = sources[0];
        draft.spend(collection::VISIT_WORK_BYTES * first.len())?;
        'members: for (name, value) in first.all() {
            let mut score = number(weigh(value, *weight));
            for (other, weight) in &sources[1..] {
                draft.spend(LOOKUP_WORK_BYTES + name.len())?;
                draft.check_time()?;
                match (other.get(name), operator) {
                    (Some(value), Intersection) => score = aggregate(score, weigh(value, *weight)),
                    (None, Difference) => {}
                    _ => continue 'members,
                }
            }
            visit(draft, (name, score))?;
        }
        Ok(())
    }
}

/// Returns the weighted score of a member that has this stored `value`.
fn weigh(value: &[u8], weight: f64) -> f64 {
    match value {
        [] => weight,
        score => weight * decode_score(score),
    }
}

/// As in Redis, infinities that cancel out give zero.
fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// Replaces `key` with a set or sorted set of distinct `members`, and replies with their number.
pub(crate) fn store(
    draft: &mut Draft,
    key: &Key,
    kind: Kind,
    mut members: Vec<Scored<'_>>,
) -> Result<Reply, Error> {
    let name_bytes: usize = members.iter().map(|(name, _)| name.len()).sum();
    draft.check_whole(name_bytes + members.len())?;
    draft.spend(LOOKUP_WORK_BYTES / 2 * members.len() + 4 * name_bytes)?;
    // The names are packed, and then copied into a tree. A sorted set has each twice.
    draft.hold(name_bytes * if kind == Set { 2 } else { 4 })?;

    let mut scores = Vec::new();
    if kind != Set {
        sort_by_score(&mut members);
        scores.extend(members.iter().map(|(_, score)| encode_score(*score)));
    }
    let values = scores
        .iter()
        .map(|score| &score[..])
        .chain(std::iter::repeat(&[][..]));
    let members = Vec::from_iter(members.into_iter().map(|(name, _)| name).zip(values));
    let elements = collection::pack(kind, &members);
    draft
        .replace(key, kind, Sequence::new(&elements.into()))
        .map(|()| Reply::count(members.len()))
}

/// `SINTERCARD` and `ZINTERCARD`: `numkeys key… [LIMIT limit]`.
pub(crate) fn intercard(draft: &mut Draft, call: &Call, kinds: &[Kind]) -> Result<Reply, Error> {
    let (sources, limit) = (Sources::open(draft, call, 0, kinds)?, limit(call)?);
    let mut count = 0;
    sources.for_each(draft, Intersection, |_, _| {
        count += 1;
        Ok(())
    })?;
    Ok(Reply::count(if limit == 0 {
        count
    } else {
        count.min(limit)
    }))
}

fn limit(call: &Call) -> Result<usize, Error> {
    (2 + call.keys().len()..call.len())
        .step_by(2)
        .try_fold(0, |_, index| match &*call.keyword(index) {
            "limit" if index + 1 < call.len() => {
                call.at_least(index + 1, 0, "LIMIT can't be negative")
            }
            _ => Err(Error::SYNTAX),
        })
}

fn read(draft: &mut Draft, call: &Call, operator: Operator) -> Result<Reply, Error> {
    let sources = Sources::open(draft, call, 0, &[Set])?;
    let mut names = Vec::new();
    sources.for_each(draft, operator, |draft, (name, _)| {
        collection::push_string(draft, &mut names, name)
    })?;

    if packed::iter(&names).nth(SORTED_INTEGERS_MAX).is_none() {
        return reply(draft, packed::iter(&names));
    }
    Ok(Reply::Packed(Layout::Set, names.into_boxed_slice().into()))
}

fn write(draft: &mut Draft, call: &Call, operator: Operator) -> Result<Reply, Error> {
    let sources = Sources::open(draft, call, 1, &[Set])?;
    sources
        .combine(draft, operator)
        .and_then(|members| store(draft, call.key(), Set, members))
}

fn reply<'a>(draft: &mut Draft, mut names: impl Iterator<Item = &'a [u8]>) -> Result<Reply, Error> {
    let mut first = Vec::from_iter(names.by_ref().take(SORTED_INTEGERS_MAX));
    if first.iter().all(|name| integer(name).is_some()) {
        first.sort_by_cached_key(|name| integer(name));
    }
    collection::strings(draft, Layout::Set, first.into_iter().chain(names))
}

fn open(draft: &mut Draft, call: &Call) -> Result<Collection, Error> {
    Collection::open(draft, call, Set)
}

fn add(set: &mut Collection, name: &[u8]) -> bool {
    set.get(name).is_none() && set.insert(name, &[])
}

fn smembers(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let set = open(draft, call)?;
    reply(draft, set.all().map(|(name, _)| name))
}

fn smismember(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let set = open(draft, call)?;
    Ok(Reply::Array(
        set.get_each(draft, call)?
            .iter()
            .map(|value| value.is_some().into())
            .collect(),
    ))
}

fn spop(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (count, before, mut set) = (
        collection::pop_count(call)?,
        open(draft, call)?,
        open(draft, call)?,
    );
    if count >= Some(set.len()) {
        let members = smembers(draft, call)?;
        draft.delete(call.key());
        return Ok(members);
    }

    let chosen = before.choose(draft, count.unwrap_or(1))?;
    let names = || chosen.iter().map(|(name, _)| *name);
    let reply = if count.is_some() {
        reply(draft, names())?
    } else {
        bulk(draft, names().next())?
    };

    set.hold_changes(draft, chosen.len())?;
    for name in names() {
        draft.check_time()?;
        set.remove(name);
    }
    set.save(draft, call.key()).map(|()| reply)
}

fn smove(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (mut source, name) = (open(draft, call)?, call.get(3));
    if source.is_empty() {
        return Ok(false.into());
    }
    let mut destination = Collection::open_nth(draft, call, 1, &[Set])?;
    let is_moved = source.remove(name);
    if is_moved && call.keys()[1] != *call.key() {
        add(&mut destination, name);
        destination.save(draft, &call.keys()[1])?;
        source.save(draft, call.key())?;
    }
    Ok(is_moved.into())
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn members_are_distinct() {
        expect(
            r#"SADD s 10 9 10 => 2
            SMEMBERS s => ["9" "10"]
            SMISMEMBER s 9 8 => [1 0]
            SMOVE s s 9 => 1
            SMOVE s t 9 => 1
            SISMEMBER s 9 => 0
            SRANDMEMBER t -2 => ["9" "9"]
            SPOP t => "9"
            SREM s 10 11 => 1
            EXISTS s t => 0"#,
        );
    }

    #[test]
    fn combination_replaces_its_destination() {
        expect(
            r#"SADD a 1 2 3 => 3
            SADD b 2 3 4 => 3
            SUNION a b none => ["1" "2" "3" "4"]
            SINTER a b => ["2" "3"]
            SDIFF a b => ["1"]
            SDIFF a b b a => []
            SINTERCARD 2 a b LIMIT 1 => 1
            SINTERCARD 3 a b => ERR Number of keys can't be greater than number of args
            SETEX c 9 v => OK
            SINTER none c => WRONGTYPE…
            SUNIONSTORE c a b => 4
            TTL c => -1
            SDIFFSTORE c c a => 1
            SINTERSTORE c c a => 0
            EXISTS c => 0"#,
        );
    }
}
