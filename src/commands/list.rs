//! Lists. [`crate::collection`] describes how they are stored.

use shoal_types::Kind::List;
use shoal_types::packed;

use crate::collection::{self, Collection, LOOKUP_WORK_BYTES, VISIT_WORK_BYTES, bulk, index_range};
use crate::table::commands;
use crate::{Call, Draft, Error, Layout, Reply, blocking};

commands! {
    "llen"       2 [READ]                 FIRST   |draft, call| collection::len(draft, call, List);
    "lindex"     3 [READ DATA]            FIRST   lindex;
    "lrange"     4 [READ DATA]            FIRST   lrange;
    "lpos"      -3 [READ DATA]            FIRST   lpos;
    "lpush"     -3 [READ WRITE LIST]      FIRST   |draft, call| push(draft, call, LEFT);
    "rpush"     -3 [READ WRITE LIST]      FIRST   |draft, call| push(draft, call, RIGHT);
    "lpushx"    -3 [READ WRITE LIST]      FIRST   |draft, call| pushx(draft, call, LEFT);
    "rpushx"    -3 [READ WRITE LIST]      FIRST   |draft, call| pushx(draft, call, RIGHT);
    "linsert"    5 [READ WRITE LIST]      FIRST   linsert;
    "lset"       4 [READ WRITE LIST]      FIRST   lset;
    "lrem"       4 [READ WRITE LIST]      FIRST   lrem;
    "ltrim"      4 [READ WRITE LIST]      FIRST   ltrim;
    "lpop"      -2 [READ WRITE LIST DATA] FIRST   |draft, call| pop(draft, call, LEFT);
    "rpop"      -2 [READ WRITE LIST DATA] FIRST   |draft, call| pop(draft, call, RIGHT);
    "lmpop"     -4 [READ WRITE LIST DATA] COUNTED lmpop;
    "lmove"      5 [READ WRITE LIST DATA] TWO     |draft, call| lmove(draft, call, call.choice(3, ENDS)?, call.choice(4, ENDS)?);
    "rpoplpush"  3 [READ WRITE LIST DATA] TWO     |draft, call| lmove(draft, call, RIGHT, LEFT);

    "blpop"     -3 [READ WRITE LIST DATA BLOCKING] INITIAL |draft, call| bpop(draft, call, LEFT);
    "brpop"     -3 [READ WRITE LIST DATA BLOCKING] INITIAL |draft, call| bpop(draft, call, RIGHT);
    "blmpop"    -5 [READ WRITE LIST DATA BLOCKING] TIMED   lmpop;
    "blmove"     6 [READ WRITE LIST DATA BLOCKING] TWO     |draft, call| lmove(draft, call, call.choice(3, ENDS)?, call.choice(4, ENDS)?);
    "brpoplpush" 4 [READ WRITE LIST DATA BLOCKING] TWO     |draft, call| lmove(draft, call, RIGHT, LEFT);
}

pub(crate) const ENDS: [&str; 2] = ["left", "right"];
const LEFT: bool = false;
const RIGHT: bool = true;

fn open(draft: &mut Draft, call: &Call) -> Result<Collection, Error> {
    Collection::open(draft, call, List)
}

/// Parses the index in the call's second argument. Returns `None` if it is outside the list.
fn position(list: &Collection, call: &Call) -> Result<Option<usize>, Error> {
    Ok(index_range([call.integer(2)?; 2], list.len()).next())
}

fn lindex(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let list = open(draft, call)?;
    let index = if list.is_empty() {
        None
    } else {
        position(&list, call)?
    };
    bulk(draft, index.and_then(|index| list.sequence.get(index)))
}

fn lrange(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (ends, list) = ([call.integer(2)?, call.integer(3)?], open(draft, call)?);
    list.reply(
        draft,
        Layout::Array,
        list.members(index_range(ends, list.len()), false),
    )
}

/// A linear search for an item. A limit of zero means no limit.
#[derive(Default)]
struct Search {
    is_reversed: bool,
    skipped: usize,
    matches_max: usize,
    visits_max: usize,
}

impl Search {
    /// Returns the indexes of the matches, in the order of the search.
    fn run(
        mut self,
        draft: &mut Draft,
        list: &Collection,
        wanted: &[u8],
    ) -> Result<Vec<usize>, Error> {
        let mut found = Vec::new();
        for (visited, (item, _)) in (1..).zip(list.members(0..list.len(), self.is_reversed)) {
            draft.spend(VISIT_WORK_BYTES + item.len().min(wanted.len()))?;
            if item == wanted && self.skipped > 0 {
                self.skipped -= 1;
            } else if item == wanted {
                draft.spend(2 * LOOKUP_WORK_BYTES)?;
                found.push(if self.is_reversed {
                    list.len() - visited
                } else {
                    visited - 1
                });
            }
            if visited == self.visits_max || !found.is_empty() && found.len() == self.matches_max {
                break;
            }
        }
        Ok(found)
    }
}

/// `LPOS key item [RANK rank] [COUNT count] [MAXLEN length]`
fn lpos(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (mut search, mut count) = (Search::default(), None);
    for index in (4..=call.len()).step_by(2) {
        match &*call.keyword(index - 1) {
            _ if index == call.len() => return Err(Error::SYNTAX),
            "count" => count = Some(call.at_least(index, 0, "COUNT can't be negative")?),
            "maxlen" => search.visits_max = call.at_least(index, 0, "MAXLEN can't be negative")?,
            "rank" => match call.integer(index)? {
                0 => {
                    return Err(Error::new(
                        "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                    ));
                }
                rank => {
                    (search.is_reversed, search.skipped) =
                        (rank < 0, rank.unsigned_abs() as usize - 1);
                }
            },
            _ => return Err(Error::SYNTAX),
        }
    }

    let (list, search) = (
        open(draft, call)?,
        Search {
            matches_max: count.unwrap_or(1),
            ..search
        },
    );
    let found = search.run(draft, &list, call.get(2))?;
    draft.spend_on_reply(found.len())?;

    let mut found = found.into_iter().map(Reply::count);
    Ok(if count.is_some() {
        Reply::Array(found.collect())
    } else {
        found.next().unwrap_or(Reply::Null)
    })
}

/// Inserts a packed list before `index`, and replies with the new length.
fn insert(
    draft: &mut Draft,
    call: &Call,
    mut list: Collection,
    index: usize,
    items: Vec<u8>,
) -> Result<Reply, Error> {
    list.splice(index..index, items);
    let len = list.len();
    list.save(draft, call.key()).map(|()| Reply::count(len))
}

fn push(draft: &mut Draft, call: &Call, end: bool) -> Result<Reply, Error> {
    let list = Collection::open_nth(draft, call, 0, &[List])?;
    let (index, items) = match end {
        LEFT => (0, packed::from_iter(call.from(2).rev())),
        RIGHT => (list.len(), packed::from_iter(call.from(2))),
    };
    insert(draft, call, list, index, items)
}

fn pushx(draft: &mut Draft, call: &Call, end: bool) -> Result<Reply, Error> {
    if draft.get(call.key()).is_some() {
        push(draft, call, end)
    } else {
        Ok(Reply::Integer(0))
    }
}

/// `LINSERT key BEFORE|AFTER pivot item`
fn linsert(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (is_after, list) = (call.choice(2, ["before", "after"])?, open(draft, call)?);
    let search = Search {
        matches_max: 1,
        ..Search::default()
    };
    match search.run(draft, &list, call.get(3))?.first() {
        Some(pivot) => insert(
            draft,
            call,
            list,
            pivot + usize::from(is_after),
            packed::from_iter(call.from(4)),
        ),
        None => Ok(Reply::Integer(if list.is_empty() { 0 } else { -1 })),
    }
}

fn lset(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let mut list = Some(open(draft, call)?)
        .filter(|list| !list.is_empty())
        .ok_or(Error::NO_SUCH_KEY)?;
    let index = position(&list, call)?.ok_or(Error::new("index out of range"))?;
    list.splice(index..index + 1, packed::from_iter(call.from(3)));
    list.save(draft, call.key()).map(|()| Reply::OK)
}

/// `LREM key count item`. A negative count starts at the right, and zero removes all.
fn lrem(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (count, mut list) = (call.integer(2)?, open(draft, call)?);
    let search = Search {
        is_reversed: count < 0,
        matches_max: count.unsigned_abs() as usize,
        ..Search::default()
    };
    let mut found = search.run(draft, &list, call.get(3))?;
    list.hold_changes(draft, found.len())?;
    found.sort_unstable();
    for run in found.chunk_by(|index, next| index + 1 == *next).rev() {
        draft.check_time()?;
        list.splice(run[0]..run[0] + run.len(), Vec::new());
    }
    list.save(draft, call.key())
        .map(|()| Reply::count(found.len()))
}

fn ltrim(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (ends, mut list) = ([call.integer(2)?, call.integer(3)?], open(draft, call)?);
    let kept = index_range(ends, list.len());
    list.splice(kept.end..list.len(), Vec::new());
    list.splice(0..kept.start, Vec::new());
    list.save(draft, call.key()).map(|()| Reply::OK)
}

/// Removes up to `count` items from one end, and returns them as an array.
fn take(draft: &mut Draft, list: &mut Collection, count: usize, end: bool) -> Result<Reply, Error> {
    let range = if end == RIGHT {
        list.len().saturating_sub(count)..list.len()
    } else {
        0..count.min(list.len())
    };
    let reply = list.reply(draft, Layout::Array, list.members(range.clone(), end))?;
    if !range.is_empty() {
        list.splice(range, Vec::new());
    }
    Ok(reply)
}

fn take_one(draft: &mut Draft, list: &mut Collection, end: bool) -> Result<Reply, Error> {
    let index = if end == RIGHT {
        list.len().saturating_sub(1)
    } else {
        0
    };
    let item = bulk(draft, list.sequence.get(index))?;
    list.splice(index..index + 1, Vec::new());
    Ok(item)
}

fn pop(draft: &mut Draft, call: &Call, end: bool) -> Result<Reply, Error> {
    if call.len() > 3 {
        return Err(call.wrong_arity());
    }
    let (count, mut list) = (collection::pop_count(call)?, open(draft, call)?);
    let reply = match count {
        None => take_one(draft, &mut list, end)?,
        Some(_) if list.is_empty() => Reply::NullArray,
        Some(count) => take(draft, &mut list, count, end)?,
    };
    list.save(draft, call.key()).map(|()| reply)
}

/// `LMPOP numkeys key… LEFT | RIGHT [COUNT count]`, and `BLMPOP`.
fn lmpop(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (end, count) = collection::pop_options(call, ENDS)?;
    collection::pop_first(draft, call, List, |draft, list| {
        Ok(vec![take(draft, list, count, end)?])
    })
}

/// `BLPOP key… timeout`, and `BRPOP`.
fn bpop(draft: &mut Draft, call: &Call, end: bool) -> Result<Reply, Error> {
    collection::pop_first(draft, call, List, |draft, list| {
        Ok(vec![take_one(draft, list, end)?])
    })
}

fn lmove(draft: &mut Draft, call: &Call, from: bool, to: bool) -> Result<Reply, Error> {
    blocking::timeout(call)?;
    let mut source = open(draft, call)?;
    let Reply::Bulk(item) = take_one(draft, &mut source, from)? else {
        return Ok(Reply::Null);
    };
    let push = |list: &mut Collection| {
        let index = if to == RIGHT { list.len() } else { 0 };
        list.splice(index..index, packed::from_iter([&item]));
    };
    if call.keys()[1] == *call.key() {
        push(&mut source);
    } else {
        let mut destination = Collection::open_nth(draft, call, 1, &[List])?;
        push(&mut destination);
        destination.save(draft, &call.keys()[1])?;
    }
    source.save(draft, call.key()).map(|()| Reply::Bulk(item))
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn items_come_and_go_at_both_ends() {
        expect(
            r#"LPUSHX l a => 0
            LPUSH l b a => 2
            RPUSHX l c d e => 5
            EXPIRE l 9 => 1
            RPOPLPUSH l l => "e"
            LRANGE l 0 -1 => ["e" "a" "b" "c" "d"]
            LMOVE l m LEFT RIGHT => "e"
            RPOP l 2 => ["d" "c"]
            TTL l => 9
            LMPOP 2 x l LEFT COUNT 5 => ["{tag}l" ["a" "b"]]
            EXISTS l => 0
            LPOP m => "e"
            LPOP m => nil"#,
        );
    }

    #[test]
    fn items_are_found_by_index_and_by_value() {
        expect(
            r#"RPUSH l a b a a c => 5
            LPOS l a RANK -2 COUNT 0 => [2 0]
            LPOS l c MAXLEN 4 => nil
            LREM l -2 a => 2
            LINSERT l AFTER b x => 4
            LINSERT l BEFORE y x => -1
            LSET l -1 z => OK
            LSET l -5 z => ERR index out of range
            LTRIM l 1 100 => OK
            LINDEX l 2 => "z"
            LLEN l => 3"#,
        );
    }
}
