//! Sorted sets. [`crate::collection`] describes how they are stored.
//!
//! Invariant: a score is never NaN or negative zero, and encoded scores are ordered like their
//! numbers.

use std::ops::Range;

use shoal_types::Kind::{self, SortedSet};

use crate::collection::{self, Collection, LOOKUP_WORK_BYTES, VISIT_WORK_BYTES, bulk, index_range};
use crate::set::Operator::{self, Difference, Intersection, Union};
use crate::set::{self, Scored, Sources};
use crate::string::{NOT_FLOAT, float};
use crate::table::commands;
use crate::{Call, Draft, Error, Flags, Layout, Reply, format_double};

commands! {
    "zadd"             -4 [READ WRITE LIST]          FIRST   |draft, call| zadd(draft, call, false);
    "zincrby"           4 [READ WRITE LIST]          FIRST   |draft, call| zadd(draft, call, true);
    "zrem"             -3 [READ WRITE LIST]          FIRST   |draft, call| collection::change_each(draft, call, SortedSet, remove);
    "zremrangebyrank"   4 [READ WRITE LIST]          FIRST   |draft, call| zremrange(draft, call, By::Rank);
    "zremrangebyscore"  4 [READ WRITE LIST]          FIRST   |draft, call| zremrange(draft, call, By::Score);
    "zremrangebylex"    4 [READ WRITE LIST]          FIRST   |draft, call| zremrange(draft, call, By::Name);
    "zpopmin"          -2 [READ WRITE LIST DATA]     FIRST   |draft, call| zpop(draft, call, false);
    "zpopmax"          -2 [READ WRITE LIST DATA]     FIRST   |draft, call| zpop(draft, call, true);
    "zmpop"            -4 [READ WRITE LIST DATA]     COUNTED zmpop;
    "bzpopmin"         -3 [READ WRITE LIST DATA BLOCKING] INITIAL |draft, call| bzpop(draft, call, false);
    "bzpopmax"         -3 [READ WRITE LIST DATA BLOCKING] INITIAL |draft, call| bzpop(draft, call, true);
    "bzmpop"           -5 [READ WRITE LIST DATA BLOCKING] TIMED   zmpop;
    "zcard"             2 [READ]                     FIRST   |draft, call| collection::len(draft, call, SortedSet);
    "zscore"            3 [READ]                     FIRST   |draft, call| Ok(score_reply(open(draft, call)?.get(call.get(2))));
    "zmscore"          -3 [READ DATA]                FIRST   zmscore;
    "zrank"            -3 [READ]                     FIRST   |draft, call| zrank(draft, call, false);
    "zrevrank"         -3 [READ]                     FIRST   |draft, call| zrank(draft, call, true);
    "zcount"            4 [READ]                     FIRST   |draft, call| zcount(draft, call, By::Score);
    "zlexcount"         4 [READ]                     FIRST   |draft, call| zcount(draft, call, By::Name);
    "zrange"           -4 [READ DATA]                FIRST   |draft, call| zrange(draft, call, None);
    "zrevrange"        -4 [READ DATA]                FIRST   |draft, call| zrange(draft, call, Some((By::Rank, true)));
    "zrangebyscore"    -4 [READ DATA]                FIRST   |draft, call| zrange(draft, call, Some((By::Score, false)));
    "zrevrangebyscore" -4 [READ DATA]                FIRST   |draft, call| zrange(draft, call, Some((By::Score, true)));
    "zrangebylex"      -4 [READ DATA]                FIRST   |draft, call| zrange(draft, call, Some((By::Name, false)));
    "zrevrangebylex"   -4 [READ DATA]                FIRST   |draft, call| zrange(draft, call, Some((By::Name, true)));
    "zrangestore"      -5 [READ WRITE LIST COMBINES] TWO     zrangestore;
    "zrandmember"      -2 [READ DATA]                FIRST   |draft, call| collection::sample(draft, call, SortedSet);
    "zscan"            -3 [READ DATA]                FIRST   |draft, call| collection::scan(draft, call, SortedSet);
    "zunion"           -3 [READ DATA COMBINES]       COUNTED |draft, call| combine(draft, call, Union);
    "zinter"           -3 [READ DATA COMBINES]       COUNTED |draft, call| combine(draft, call, Intersection);
    "zdiff"            -3 [READ DATA COMBINES]       COUNTED |draft, call| combine(draft, call, Difference);
    "zintercard"       -3 [READ COMBINES]            COUNTED |draft, call| set::intercard(draft, call, SOURCES);
    "zunionstore"      -4 [READ WRITE LIST COMBINES] STORE   |draft, call| combine(draft, call, Union);
    "zinterstore"      -4 [READ WRITE LIST COMBINES] STORE   |draft, call| combine(draft, call, Intersection);
    "zdiffstore"       -4 [READ WRITE LIST COMBINES] STORE   |draft, call| combine(draft, call, Difference);
}

pub(crate) const ENDS: [&str; 2] = ["min", "max"];
pub(crate) const SCORE_BYTES: usize = size_of::<f64>();
const SIGN: u64 = 1 << 63;
/// The types that can be combined into a sorted set.
const SOURCES: &[Kind] = &[SortedSet, Kind::Set];
/// Removing more than one in this many members rebuilds the index, which is then faster than the
/// lookups.
const REBUILD_SHARE: usize = 16;
/// What a member takes apart from its name, which is in the index and in the order.
const MEMBER_OVERHEAD_BYTES_MAX: usize = 32;

pub(crate) fn encode_score(score: f64) -> [u8; SCORE_BYTES] {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }.to_be_bytes()
}

/// Decodes the score that `bytes` start with.
pub(crate) fn decode_score(bytes: &[u8]) -> f64 {
    let bits = bytes
        .first_chunk()
        .copied()
        .map_or(SIGN, u64::from_be_bytes);
    f64::from_bits(if bits & SIGN == 0 {
        !bits
    } else {
        bits & !SIGN
    })
}

pub(crate) fn sort_by_score(members: &mut [Scored<'_>]) {
    members.sort_unstable_by_key(|(name, score)| (u64::from_be_bytes(encode_score(*score)), *name));
}

fn open(draft: &mut Draft, call: &Call) -> Result<Collection, Error> {
    Collection::open(draft, call, SortedSet)
}

/// Counts the first members whose score and name satisfy `is_before`.
fn rank(set: &Collection, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
    let is_before = |element: &[u8]| {
        is_before(
            decode_score(element),
            element.get(SCORE_BYTES..).unwrap_or_default(),
        )
    };
    set.sequence.partition_point(set.order(), is_before) - set.order().start
}

fn rank_of(set: &Collection, (name, score): Scored<'_>) -> usize {
    rank(set, |other_score, other| {
        (other_score, other) < (score, name)
    })
}

/// Removes a member from the order, but not from the index.
fn unlink(set: &mut Collection, member: Scored<'_>) {
    let index = set.order().start + rank_of(set, member);
    set.splice(index..index + 1, Vec::new());
}

fn insert(set: &mut Collection, (name, score): Scored<'_>) {
    let encoded = encode_score(score);
    set.grow_for((name, &encoded));
    let index = set.order().start + rank_of(set, (name, score));
    let mut element = Vec::new();
    collection::push_small(&mut element, SortedSet, (name, &encoded));
    set.splice(index..index, element);
    if set.has_index() {
        set.insert(name, &encoded);
    }
}

fn remove(set: &mut Collection, name: &[u8]) -> bool {
    let Some(score) = set.get(name).map(decode_score) else {
        return false;
    };
    if set.has_index() {
        unlink(set, (name, score));
    }
    set.remove(name)
}

fn remove_range(draft: &mut Draft, set: &mut Collection, ranks: Range<usize>) -> Result<(), Error> {
    if ranks.is_empty() {
        return Ok(());
    }
    if set.has_index() {
        remove_from_index(draft, set, &ranks)?;
    }
    let first = set.order().start;
    set.splice(first + ranks.start..first + ranks.end, Vec::new());
    Ok(())
}

fn remove_from_index(
    draft: &mut Draft,
    set: &mut Collection,
    ranks: &Range<usize>,
) -> Result<(), Error> {
    let (before, len) = (Collection::new(SortedSet, set.sequence.clone()), set.len());
    let removed = |is_reversed| {
        before
            .members(ranks.clone(), is_reversed)
            .map(|(name, score)| (score, name))
    };

    // The members that stay can be much longer than the average.
    let bytes = set.sequence.packed_bytes();
    let removed_bytes_max =
        removed(false).map(|(_, name)| 2 * name.len() + MEMBER_OVERHEAD_BYTES_MAX);
    let kept_bytes_min = bytes.saturating_sub(removed_bytes_max.sum());
    let kept_bytes = kept_bytes_min.max(bytes / len * (len - ranks.len()));
    if ranks.len() > REBUILD_SHARE.max(len / REBUILD_SHARE) && draft.fits_in_frame(kept_bytes) {
        draft.spend(VISIT_WORK_BYTES * len + set.sequence.packed_bytes())?;
        draft.hold(kept_bytes)?;
        let ends = removed(false).next()..=removed(true).next();
        set.retain(|(name, score)| !ends.contains(&Some((score, name))));
    } else {
        draft.spend(
            removed(false)
                .map(|(_, name)| 2 * LOOKUP_WORK_BYTES + name.len())
                .sum(),
        )?;
        set.hold_changes(draft, ranks.len())?;
        for (_, name) in removed(false) {
            draft.check_time()?;
            set.remove(name);
        }
    }
    Ok(())
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member…`
fn zadd(draft: &mut Draft, call: &Call, is_increment: bool) -> Result<Reply, Error> {
    const OPTIONS: [&[u8]; 6] = [b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"];
    let (mut options, mut first) = ([false, false, false, false, false, is_increment], 2);
    while let Some(option) = OPTIONS
        .iter()
        .position(|option| call.get(first).eq_ignore_ascii_case(option))
    {
        (options[option], first) = (true, first + 1);
    }

    let [nx, xx, gt, lt, counts_changes, is_increment] = options;
    match call.len() - first {
        left if left == 0 || left % 2 == 1 => return Err(Error::SYNTAX),
        _ if nx && xx => {
            return Err(Error::new(
                "XX and NX options at the same time are not compatible",
            ));
        }
        _ if nx && (gt || lt) || gt && lt => {
            return Err(Error::new(
                "GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        3.. if is_increment => {
            return Err(Error::new(
                "INCR option supports a single increment-element pair",
            ));
        }
        _ => {}
    }

    let scores: Option<Vec<f64>> = call
        .from(first)
        .step_by(2)
        .map(|score| float(score))
        .collect();
    let (scores, mut set, mut count, mut last) =
        (scores.ok_or(NOT_FLOAT)?, open(draft, call)?, 0, Reply::Null);
    set.hold_changes(draft, scores.len())?;

    for (name, score) in call.from(first + 1).step_by(2).zip(scores) {
        draft.check_time()?;
        let old = set.get(name).map(decode_score);
        let score = score + old.filter(|_| is_increment).unwrap_or_default();
        if old.map_or(xx, |old| nx || gt && score <= old || lt && score >= old) {
            continue;
        }
        if score.is_nan() {
            return Err(Error::new("resulting score is not a number (NaN)"));
        }

        last = Reply::Double(score);
        if old != Some(score) {
            if let Some(old) = old {
                unlink(&mut set, (name, old));
            }
            insert(&mut set, (name, score));
            if old.is_none() || counts_changes {
                count += 1;
            }
        }
    }

    set.save(draft, call.key()).map(|()| {
        if is_increment {
            last
        } else {
            Reply::count(count)
        }
    })
}

fn score_reply(score: Option<&[u8]>) -> Reply {
    score.map(decode_score).map_or(Reply::Null, Reply::Double)
}

fn zmscore(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let set = open(draft, call)?;
    Ok(Reply::Array(
        set.get_each(draft, call)?
            .into_iter()
            .map(score_reply)
            .collect(),
    ))
}

/// `ZRANK key member [WITHSCORE]`
fn zrank(draft: &mut Draft, call: &Call, is_reversed: bool) -> Result<Reply, Error> {
    let has_score = match (call.len(), &*call.keyword(3)) {
        (3, _) => false,
        (4, "withscore") => true,
        (4, _) => return Err(Error::SYNTAX),
        _ => return Err(call.wrong_arity()),
    };

    let (set, name) = (open(draft, call)?, call.get(2));
    let Some(score) = set.get(name).map(decode_score) else {
        return Ok(if has_score {
            Reply::NullArray
        } else {
            Reply::Null
        });
    };

    let rank = rank_of(&set, (name, score));
    let rank = Reply::count(if is_reversed {
        set.len().saturating_sub(rank + 1)
    } else {
        rank
    });
    Ok(if has_score {
        Reply::Array(vec![rank, Reply::Double(score)])
    } else {
        rank
    })
}

/// What the ends of an [`Interval`] are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

/// The members from a minimum to a maximum.
enum Interval<'a> {
    Ranks([i64; 2]),
    /// Each score, and whether it is excluded.
    Scores([(f64, bool); 2]),
    /// Each end is `-`, `+`, or a name after `[` or `(`.
    Names([&'a [u8]; 2]),
}

impl Interval<'_> {
    fn parse(call: &Call, by: By, [min, max]: [usize; 2]) -> Result<Interval<'_>, Error> {
        let score = |index| {
            let excluded = call.get(index).strip_prefix(b"(");
            let digits = excluded.unwrap_or(call.get(index));
            let score = if digits.is_empty() {
                Some(0.0)
            } else {
                float(digits.trim_ascii_start())
            };
            score
                .map(|score| (score, excluded.is_some()))
                .ok_or(Error::new("min or max is not a float"))
        };
        let name = |index| match &call.get(index)[..] {
            end @ (b"-" | b"+" | [b'[' | b'(', ..]) => Ok(end),
            _ => Err(Error::new("min or max not valid string range item")),
        };
        Ok(match by {
            By::Rank => Interval::Ranks([call.integer(min)?, call.integer(max)?]),
            By::Score => Interval::Scores([score(min)?, score(max)?]),
            By::Name => Interval::Names([name(min)?, name(max)?]),
        })
    }

    fn ranks(&self, set: &Collection) -> Range<usize> {
        // The members that equal an end come before an excluded minimum, and before an included
        // maximum.
        let by_score = |(end, is_excluded), is_min| {
            rank(set, |score, _| {
                if is_excluded == is_min {
                    score <= end
                } else {
                    score < end
                }
            })
        };

        let by_name = |end: &[u8], is_min| match end {
            b"-" => 0,
            b"+" => set.len(),
            _ => rank(set, |_, name| {
                if (end[0] == b'(') == is_min {
                    name <= &end[1..]
                } else {
                    name < &end[1..]
                }
            }),
        };

        let (start, end) = match *self {
            Interval::Ranks(ends) => return index_range(ends, set.len()),
            Interval::Scores([min, max]) => (by_score(min, true), by_score(max, false)),
            Interval::Names([min, max]) => (by_name(min, true), by_name(max, false)),
        };
        start..end.max(start)
    }
}

/// The arguments of `ZRANGE` after its keys: `start stop [BYSCORE | BYLEX] [REV] [LIMIT offset
/// count] [WITHSCORES]`.
struct Selection<'a> {
    interval: Interval<'a>,
    is_reversed: bool,
    limit: [i64; 2],
    layout: Layout,
}

impl Selection<'_> {
    /// `implied` is what the name of an older command says in place of `BYSCORE`, `BYLEX` and
    /// `REV`.
    fn parse(call: &Call, implied: Option<(By, bool)>) -> Result<Selection<'_>, Error> {
        let ((mut by, mut is_reversed), first) = (implied.unzip(), 1 + call.keys().len());
        let (mut limit, mut layout, mut indexes) = ([0, -1], Layout::Array, first + 2..call.len());
        while let Some(index) = indexes.next() {
            match &*call.keyword(index) {
                "withscores" if first == 2 => layout = Layout::Scores,
                "limit" if indexes.nth(1).is_some() => {
                    limit = [call.integer(index + 1)?, call.integer(index + 2)?];
                }
                "rev" if is_reversed.is_none() => is_reversed = Some(true),
                "byscore" if by.is_none() => by = Some(By::Score),
                "bylex" if by.is_none() => by = Some(By::Name),
                _ => return Err(Error::SYNTAX),
            }
        }

        let (by, is_reversed) = (by.unwrap_or(By::Rank), is_reversed == Some(true));
        let ends = match by {
            By::Rank if limit[1] != -1 => {
                return Err(Error::new(
                    "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
                ));
            }
            By::Name if layout == Layout::Scores => {
                return Err(Error::new(
                    "syntax error, WITHSCORES not supported in combination with BYLEX",
                ));
            }
            By::Score | By::Name if is_reversed => [first + 1, first],
            _ => [first, first + 1],
        };

        Ok(Selection {
            interval: Interval::parse(call, by, ends)?,
            is_reversed,
            limit,
            layout,
        })
    }

    fn ranks(&self, set: &Collection) -> Range<usize> {
        let ranks = self.interval.ranks(set);
        let (within, [offset, count]) = match self.interval {
            Interval::Ranks(_) => (0..set.len(), [ranks.start, ranks.len()]),
            _ => (
                ranks,
                self.limit
                    .map(|number| usize::try_from(number).unwrap_or(usize::MAX)),
            ),
        };
        let [near, far] =
            [offset, offset.saturating_add(count)].map(|distance| distance.min(within.len()));
        if self.is_reversed {
            within.end - far..within.end - near
        } else {
            within.start + near..within.start + far
        }
    }
}

fn zrange(draft: &mut Draft, call: &Call, implied: Option<(By, bool)>) -> Result<Reply, Error> {
    let (selection, set) = (Selection::parse(call, implied)?, open(draft, call)?);
    set.reply(
        draft,
        selection.layout,
        set.members(selection.ranks(&set), selection.is_reversed),
    )
}

fn zrangestore(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (selection, set) = (
        Selection::parse(call, None)?,
        Collection::open_nth(draft, call, 1, &[SortedSet])?,
    );
    let ranks = selection.ranks(&set);
    draft.spend(VISIT_WORK_BYTES * ranks.len())?;
    draft.hold_members(ranks.len())?;
    set::store(
        draft,
        call.key(),
        SortedSet,
        set.members(ranks, false)
            .map(|(name, score)| (name, decode_score(score)))
            .collect(),
    )
}

fn zcount(draft: &mut Draft, call: &Call, by: By) -> Result<Reply, Error> {
    Ok(Reply::count(
        Interval::parse(call, by, [2, 3])?
            .ranks(&open(draft, call)?)
            .len(),
    ))
}

fn zremrange(draft: &mut Draft, call: &Call, by: By) -> Result<Reply, Error> {
    let (interval, mut set) = (Interval::parse(call, by, [2, 3])?, open(draft, call)?);
    let ranks = interval.ranks(&set);
    remove_range(draft, &mut set, ranks.clone())?;
    set.save(draft, call.key())
        .map(|()| Reply::count(ranks.len()))
}

/// The ranks of up to `count` members at one end.
fn end_ranks(set: &Collection, count: usize, is_max: bool) -> Range<usize> {
    if is_max {
        set.len().saturating_sub(count)..set.len()
    } else {
        0..count.min(set.len())
    }
}

fn zpop(draft: &mut Draft, call: &Call, is_max: bool) -> Result<Reply, Error> {
    let (count, mut set) = (collection::pop_count(call)?, open(draft, call)?);
    let reply = match count {
        None => Reply::Array(take_one(draft, &mut set, is_max)?),
        Some(count) => take(draft, &mut set, (count, is_max), Layout::Scores)?,
    };
    set.save(draft, call.key()).map(|()| reply)
}

/// `ZMPOP numkeys key… MIN | MAX [COUNT count]`, and `BZMPOP`.
fn zmpop(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (is_max, count) = collection::pop_options(call, ENDS)?;
    collection::pop_first(draft, call, SortedSet, |draft, set| {
        take(draft, set, (count, is_max), Layout::NestedScores).map(|reply| vec![reply])
    })
}

/// `BZPOPMIN key… timeout`, and `BZPOPMAX`.
fn bzpop(draft: &mut Draft, call: &Call, is_max: bool) -> Result<Reply, Error> {
    collection::pop_first(draft, call, SortedSet, |draft, set| {
        take_one(draft, set, is_max)
    })
}

/// Removes up to `count` members from one end, and returns them with their scores.
fn take(
    draft: &mut Draft,
    set: &mut Collection,
    (count, is_max): (usize, bool),
    layout: Layout,
) -> Result<Reply, Error> {
    let ranks = end_ranks(set, count, is_max);
    let reply = set.reply(draft, layout, set.members(ranks.clone(), is_max))?;
    remove_range(draft, set, ranks).map(|()| reply)
}

/// Removes the member at one end, if there is one, and returns its name and its score.
fn take_one(draft: &mut Draft, set: &mut Collection, is_max: bool) -> Result<Vec<Reply>, Error> {
    let ranks = end_ranks(set, 1, is_max);
    let Some((name, score)) = set.members(ranks.clone(), false).next() else {
        return Ok(Vec::new());
    };
    let replies = vec![bulk(draft, Some(name))?, Reply::Double(decode_score(score))];
    remove_range(draft, set, ranks).map(|()| replies)
}

/// `ZUNION [destination] numkeys key… [WEIGHTS weight…] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`,
/// and its relatives.
fn combine(draft: &mut Draft, call: &Call, operator: Operator) -> Result<Reply, Error> {
    let is_store = call.flags().contains(Flags::WRITE);
    let mut sources = Sources::open(draft, call, is_store.into(), SOURCES)?;

    let (mut layout, mut indexes) = (Layout::Array, 2 + call.keys().len()..call.len());
    while let Some(index) = indexes.next() {
        match &*call.keyword(index) {
            "withscores" if !is_store => layout = Layout::Scores,
            "weights" if operator != Difference && indexes.len() >= sources.weighted.len() => {
                for ((_, weight), index) in sources.weighted.iter_mut().zip(&mut indexes) {
                    *weight =
                        float(call.get(index)).ok_or(Error::new("weight value is not a float"))?;
                }
            }
            "aggregate" if operator != Difference => {
                sources.aggregate = match &*call.keyword(indexes.next().ok_or(Error::SYNTAX)?) {
                    "sum" => |left, right| left + right,
                    "min" => f64::min,
                    "max" => f64::max,
                    _ => return Err(Error::SYNTAX),
                };
            }
            _ => return Err(Error::SYNTAX),
        }
    }

    let mut members = sources.combine(draft, operator)?;
    if is_store {
        return set::store(draft, call.key(), SortedSet, members);
    }

    sort_by_score(&mut members);
    let strings = |(name, score): Scored<'_>| {
        [
            Some(name.to_vec()),
            (layout == Layout::Scores).then(|| format_double(score + 0.0).into_bytes()),
        ]
    };
    collection::strings(
        draft,
        layout,
        members.into_iter().flat_map(strings).flatten(),
    )
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn add_honors_its_options() {
        expect(
            r#"ZADD z XX 1 a => 0
            ZADD z 1 a -inf b 1 c => 3
            ZADD z NX 5 a 5 d => 1
            ZADD z GT CH 0 a 2.5 c => 1
            ZADD z LT INCR 1 a => nil
            ZINCRBY z 0.1 a => 1.1
            ZINCRBY z inf b => ERR resulting score is not a number (NaN)
            ZADD z 1 e nan f => ERR value is not a valid float
            ZMSCORE z b e => [-inf nil]
            ZSCAN z 0 => ["0" ["b" "-inf" "a" "1.1" "c" "2.5" "d" "5"]]
            ZREVRANK z c WITHSCORE => [1 2.5]
            ZREM z a e => 1
            ZRANK z c => 1"#,
        );
    }

    #[test]
    fn ranges_go_by_rank_score_or_name() {
        expect(
            r#"ZADD z -1 a 0 c -0 b 3 d => 4
            ZREVRANGE z 0 1 WITHSCORES => ["d" "3" "c" "0"]
            ZRANGEBYSCORE z (-1 (3 => ["b" "c"]
            ZREVRANGEBYSCORE z +inf -inf LIMIT 1 2 => ["c" "b"]
            ZRANGE z 0 3 BYSCORE LIMIT -1 2 => []
            ZCOUNT z 3 0 => 0
            ZRANGESTORE y z 0 0 BYSCORE => 2
            ZRANGEBYLEX y (b + => ["c"]
            ZREVRANGEBYLEX y [c - => ["c" "b"]
            ZLEXCOUNT y b c => ERR min or max not valid string range item
            ZREMRANGEBYLEX y - + => 2
            ZPOPMAX z => ["d" 3]
            ZPOPMIN z 1 => ["a" "-1"]
            ZMPOP 2 y z MAX => ["{tag}z" ["c" "0"]]
            ZREMRANGEBYRANK z 0 -1 => 1
            EXISTS y z => 0"#,
        );
    }

    #[test]
    fn large_range_is_removed_from_the_index_too() {
        let members =
            String::from_iter((0..400).map(|number| format!(" {} m{number}", number / 2)));
        expect(&format!(
            "ZADD z{members} => 400
            ZUNIONSTORE z 1 z => 400
            ZREMRANGEBYRANK z 11 110 => 100
            ZREMRANGEBYSCORE z 199 199 => 2
            ZMSCORE z m10 m11 m110 m111 m397 m398 => [5 nil nil 55 198 nil]
            ZCARD z => 298"
        ));
    }

    #[test]
    fn combinations_weigh_scores_and_accept_sets() {
        expect(
            r#"ZADD z 2 a inf b => 2
            SADD s a c => 2
            ZUNION 2 z s WEIGHTS 0 3 WITHSCORES => ["b" "0" "a" "3" "c" "3"]
            ZINTER 2 z s AGGREGATE MIN WITHSCORES => ["a" "1"]
            ZDIFF 2 z s => ["b"]
            ZINTERCARD 2 z s => 1
            ZINTERSTORE z 2 z s => 1
            ZSCORE z a => 3
            ZDIFFSTORE z 0 s => ERR at least 1 input key is needed for 'zdiffstore' command"#,
        );
    }
}
