//! Hashes. A hash is stored as one value: a sequence of field-value pairs, in which every string has a 4-byte
//! little-endian length prefix. A lookup is a linear scan, so the number of fields is limited.
//!
//! Invariant: a stored hash is not empty, and its fields are unique and in insertion order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::{BufMut, Bytes};
use shoal_types::{Key, Kind, Splice, glob, integer};

use crate::string::{NOT_FLOAT, float, float_sum, integer_sum};
use crate::table::commands;
use crate::{Call, Error, Reply, Txn};

commands! {
    "hget"          3 [READ DATA]  FIRST |txn, call| Ok(field(&load(txn, call)?, call.get(2)));
    "hmget"        -3 [READ DATA]  FIRST hmget;
    "hgetall"       2 [READ DATA]  FIRST |txn, call| parts(txn, call, 0, 1).map(Reply::Map);
    "hkeys"         2 [READ DATA]  FIRST |txn, call| parts(txn, call, 0, 2).map(Reply::Array);
    "hvals"         2 [READ DATA]  FIRST |txn, call| parts(txn, call, 1, 2).map(Reply::Array);
    "hexists"       3 [READ]       FIRST |txn, call| Ok(get(&load(txn, call)?, call.get(2)).is_some().into());
    "hlen"          2 [READ]       FIRST |txn, call| Ok(Reply::count(pairs(&load(txn, call)?).count()));
    "hstrlen"       3 [READ]       FIRST |txn, call| Ok(Reply::count(get(&load(txn, call)?, call.get(2)).map_or(0, <[u8]>::len)));
    "hscan"        -3 [READ DATA]  FIRST hscan;
    "hrandfield"   -2 [READ DATA]  FIRST hrandfield;
    "hset"         -4 [READ WRITE] FIRST |txn, call| hset(txn, call).map(Reply::count);
    "hmset"        -4 [READ WRITE] FIRST |txn, call| hset(txn, call).map(|_| Reply::OK);
    "hsetnx"        4 [READ WRITE] FIRST hsetnx;
    "hdel"         -3 [READ WRITE] FIRST hdel;
    "hincrby"       4 [READ WRITE] FIRST hincrby;
    "hincrbyfloat"  4 [READ WRITE] FIRST hincrbyfloat;
}

/// The maximum number of fields in a hash. At this size a lookup takes a few microseconds.
const FIELDS_MAX: usize = 1024;
/// The maximum number of fields that `HRANDFIELD` returns with repetitions.
const SAMPLES_MAX: u64 = 50_000;
/// The work of matching one byte of a pattern with one byte of a field; see [`Txn::work_bytes`].
const MATCH_WORK_BYTES: usize = 4;
const LENGTH_BYTES: usize = size_of::<u32>();

/// Iterates over the field-value pairs of an encoded hash.
pub fn pairs(mut hash: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut next = move || {
        let (length, rest) = hash.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        hash = rest;
        Some(bytes)
    };
    std::iter::from_fn(move || next().zip(next()))
}

/// Iterates over the fields of an encoded hash, each with the byte range of its pair.
fn spans(hash: &[u8]) -> impl Iterator<Item = (&[u8], Range<usize>)> {
    pairs(hash).scan(0, |end, (field, value)| {
        let start = std::mem::replace(end, *end + 2 * LENGTH_BYTES + field.len() + value.len());
        Some((field, start..*end))
    })
}

fn encode<'a>(strings: impl IntoIterator<Item = &'a [u8]>) -> Bytes {
    let mut encoded = Vec::new();
    for bytes in strings {
        encoded.put_u32_le(bytes.len() as u32);
        encoded.put_slice(bytes);
    }
    encoded.into()
}

/// Returns the encoded hash at the call's key, for one lookup. A missing key is an empty hash.
fn load(txn: &mut Txn, call: &Call) -> Result<Bytes, Error> {
    let hash = txn.value(call.key(), Kind::Hash)?.cloned().unwrap_or_default();
    txn.spend(lookup_bytes(&hash, call.get(2))).map(|()| hash)
}

/// An upper bound on the bytes that a search for `field` reads.
fn lookup_bytes(hash: &[u8], field: &[u8]) -> usize {
    hash.len().min(FIELDS_MAX * (2 * LENGTH_BYTES).max(field.len()))
}

fn get<'a>(hash: &'a [u8], field: &[u8]) -> Option<&'a [u8]> {
    pairs(hash).find(|(name, _)| *name == field).map(|(_, value)| value)
}

fn field(hash: &Bytes, name: &[u8]) -> Reply {
    get(hash, name).map(|value| hash.slice_ref(value)).into()
}

/// Returns every `step`th of the alternating fields and values, starting with the one at `first`.
fn parts(txn: &mut Txn, call: &Call, first: usize, step: usize) -> Result<Vec<Reply>, Error> {
    let hash = load(txn, call)?;
    txn.spend_on_reply(2 * pairs(&hash).count() / step)?;
    let parts = pairs(&hash).flat_map(<[&[u8]; 2]>::from).skip(first).step_by(step);
    Ok(parts.map(|part| Reply::Bulk(hash.slice_ref(part))).collect())
}

fn too_many_fields() -> Error {
    Error::too_large(format!("too many hash fields (limit {FIELDS_MAX})"))
}

fn hmget(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let hash = load(txn, call)?;
    if call.from(2).len() > FIELDS_MAX {
        return Err(too_many_fields());
    }
    txn.spend(call.from(3).map(|name| lookup_bytes(&hash, name)).sum())?;
    Ok(Reply::Array(call.from(2).map(|name| field(&hash, name)).collect()))
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`. As for a small hash in Redis, one page has all
/// fields.
fn hscan(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let is_cursor = str::from_utf8(call.get(2)).is_ok_and(|cursor| cursor.parse::<i128>().is_ok());
    if !is_cursor {
        return Err(Error::new("invalid cursor"));
    }
    let (hash, mut pattern, mut width) = (load(txn, call)?, &b"*"[..], 2);
    let mut indexes = (3..call.len()).filter(|_| !hash.is_empty());
    while let Some(index) = indexes.next() {
        let mut argument = || indexes.next().ok_or(Error::SYNTAX);
        match &*call.keyword(index) {
            "match" => pattern = call.get(argument()?),
            "count" if call.integer(argument()?)? > 0 => {}
            "novalues" => width = 1,
            _ => return Err(Error::SYNTAX),
        }
    }
    if pattern.len() > glob::BYTES_MAX {
        return Err(Error::too_large(format!("pattern too long: limit is {} bytes", glob::BYTES_MAX)));
    }
    let field_bytes: usize = pairs(&hash).map(|(field, _)| field.len()).sum();
    txn.spend(MATCH_WORK_BYTES * pattern.len() * field_bytes)?;
    txn.spend_on_reply(width * pairs(&hash).count())?;
    let matching = pairs(&hash).filter(|(field, _)| glob::matches(pattern, field));
    let page = matching.flat_map(|(field, value)| [field, value].into_iter().take(width));
    let page = page.map(|part| Reply::Bulk(hash.slice_ref(part)));
    Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(page.collect())]))
}

/// `HRANDFIELD key [count [WITHVALUES]]`. A negative count allows repetitions.
fn hrandfield(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let count = if call.len() > 2 { Some(call.integer(2)?) } else { None };
    let width = match (call.len(), &*call.keyword(3)) {
        (..=3, _) => 1,
        (4, "withvalues") => 2,
        _ => return Err(Error::SYNTAX),
    };
    if count.is_some_and(|count| count < 0 && count.unsigned_abs() > SAMPLES_MAX) {
        return Err(Error::too_large(format!("count is out of range: the minimum is -{SAMPLES_MAX}")));
    }
    let hash = load(txn, call)?;
    let (mut rest, mut chosen): (Vec<_>, _) = (pairs(&hash).collect(), Vec::new());
    let wanted = count.unwrap_or(1).unsigned_abs() as usize;
    let samples = if count < Some(0) && !rest.is_empty() { wanted } else { wanted.min(rest.len()) };
    txn.spend_on_reply(width * samples)?;
    for _ in 0..samples {
        let index = txn.random(rest.len());
        chosen.push(if count < Some(0) { rest[index] } else { rest.swap_remove(index) });
    }
    let chosen = chosen.into_iter().flat_map(|(field, value)| [field, value].into_iter().take(width));
    let mut chosen = chosen.map(|part| Reply::Bulk(hash.slice_ref(part)));
    Ok(match (count, width) {
        (None, _) => chosen.next().unwrap_or(Reply::Null),
        (Some(_), 1) => Reply::Array(chosen.collect()),
        (Some(_), _) => Reply::Pairs(chosen.collect()),
    })
}

/// Sets fields, and returns how many of them are new. If a field is repeated, its last value wins.
fn set(txn: &mut Txn, key: &Key, new: &[(&[u8], &[u8])]) -> Result<usize, Error> {
    let hash = txn.value(key, Kind::Hash)?.map_or(&[][..], |hash| hash);
    let mut pending: BTreeMap<&[u8], &[u8]> = new.iter().copied().collect();
    let (mut splices, mut fields, mut length) = (Vec::new(), 0, hash.len());
    // Each splice is relative to the result of the earlier ones, which have moved the rest of the hash.
    let mut replace = |range: Range<usize>, bytes: Bytes| {
        let start = range.start + length - hash.len();
        length = length + bytes.len() - range.len();
        splices.push(Splice::new(start..start + range.len(), bytes));
    };
    for (field, span) in spans(hash) {
        fields += 1;
        if let Some(value) = pending.remove(field) {
            replace(span.start + LENGTH_BYTES + field.len()..span.end, encode([value]));
        }
        if pending.is_empty() {
            break;
        }
    }
    let added = pending.len();
    if fields + added > FIELDS_MAX {
        return Err(too_many_fields());
    }
    if added > 0 {
        let in_order = new.iter().filter_map(|(field, _)| Some([*field, pending.remove(field)?]));
        replace(hash.len()..hash.len(), encode(in_order.flatten()));
    }
    txn.splice(key, Kind::Hash, splices).map(|_| added)
}

fn hset(txn: &mut Txn, call: &Call) -> Result<usize, Error> {
    if !call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    // Do not keep the hash, because a shared value cannot be changed in place.
    load(txn, call)?;
    let new = (2..call.len()).step_by(2).map(|index| (&call.get(index)[..], &call.get(index + 1)[..]));
    set(txn, call.key(), &new.collect::<Vec<_>>())
}

fn hsetnx(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let exists = get(&load(txn, call)?, call.get(2)).is_some();
    if exists { Ok(false.into()) } else { hset(txn, call).map(Reply::count) }
}

fn hdel(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    load(txn, call)?;
    let Some(hash) = txn.value(call.key(), Kind::Hash)? else { return Ok(Reply::Integer(0)) };
    let fields: BTreeSet<&[u8]> = call.from(2).map(|field| &field[..]).collect();
    let (mut splices, mut removed) = (Vec::new(), 0);
    for (_, span) in spans(hash).filter(|(field, _)| fields.contains(field)) {
        splices.push(Splice::new(span.start - removed..span.end - removed, Bytes::new()));
        removed += span.len();
    }
    if removed == hash.len() {
        txn.delete(call.key());
    } else if removed > 0 {
        txn.splice(call.key(), Kind::Hash, &splices)?;
    }
    Ok(Reply::count(splices.len()))
}

fn hincrby(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let step = call.integer(3)?;
    let old = get(&load(txn, call)?, call.get(2)).map_or(Some(0), integer);
    let (sum, digits) = integer_sum(old.ok_or(Error::new("hash value is not an integer"))?, step)?;
    set(txn, call.key(), &[(call.get(2), &digits)]).map(|_| Reply::Integer(sum))
}

fn hincrbyfloat(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let step = float(call.get(3)).ok_or(NOT_FLOAT)?;
    if step.is_infinite() {
        return Err(Error::new("value is NaN or Infinity"));
    }
    let old = get(&load(txn, call)?, call.get(2)).map_or(Some(0.0), float);
    let sum = float_sum(old.ok_or(Error::new("hash value is not a float"))?, step)?;
    set(txn, call.key(), &[(call.get(2), &sum)]).map(|_| Reply::Bulk(sum))
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn hash_keeps_field_order_and_is_deleted_when_empty() {
        expect(
            r#"HSET h b 1 c 1 => 2
            HSET h a 2 c long b '' a 4 => 1
            HGETALL h => ["b" "" "c" "long" "a" "4"]
            HSETNX h a 5 => 0
            HSETNX h d 5 => 1
            HDEL h b a b x => 2
            HKEYS h => ["c" "d"]
            HVALS h => ["long" "5"]
            HMGET h d x => ["5" nil]
            HEXISTS h c => 1
            HLEN h => 2
            HSTRLEN h c => 4
            HSTRLEN h x => 0
            HMSET h odd => ERR wrong number of arguments…
            HDEL h c d => 2
            EXISTS h => 0"#,
        );
    }

    #[test]
    fn types_do_not_mix() {
        expect(
            "SET s v => OK
            HSET s f v => WRONGTYPE…
            HGET s f => WRONGTYPE…
            HSET h f v => 1
            APPEND h v => WRONGTYPE…
            SET h v => OK",
        );
    }

    #[test]
    fn fields_count_like_strings() {
        expect(
            r#"HINCRBY h n 9 => 9
            HINCRBY h n 1 => 10
            HINCRBYFLOAT h n 0.25 => "10.25"
            HINCRBY h n 1 => ERR hash value is not an integer
            HINCRBYFLOAT h n inf => ERR value is NaN or Infinity"#,
        );
    }

    #[test]
    fn scans_and_samples_return_fields() {
        expect(
            r#"HSCAN h 0 => ["0" []]
            HRANDFIELD h => nil
            HSET h ab 1 => 1
            HRANDFIELD h => "ab"
            HRANDFIELD h 2 WITHVALUES => ["ab" "1"]
            HRANDFIELD h -2 => ["ab" "ab"]
            HRANDFIELD h -50001 => TOOLARGE…
            HSET h b 2 => 1
            HSCAN h 0 MATCH a* COUNT 1 => ["0" ["ab" "1"]]
            HSCAN h 0 NOVALUES => ["0" ["ab" "b"]]
            HSCAN h x => ERR invalid cursor"#,
        );
    }

    #[test]
    fn number_of_fields_is_limited() {
        let pair = |number: u32| format!(" {} ''", char::from_u32(0x100 + number).unwrap());
        let full: String = (0..1024).map(pair).collect();
        expect(&format!(
            "HSET h{full} => 1024
            HSET h{} => 0
            HSET h{} more '' => TOOLARGE too many hash fields (limit 1024)",
            pair(1023),
            pair(0)
        ));
    }
}
