//! String and counter commands.
//!
//! Writes use `Operation::Put` where possible, because an unconditional `Put` can run on another replica if
//! the primary is unavailable. A write uses a read-modify-write instead in two cases:
//!
//! - It depends on the old value.
//! - It has an absolute expiry time. `Put` takes only a relative TTL.

use std::time::Duration;

use bytes::Bytes;

use super::expiry::{self, Unit};
use super::{Call, Plan, Planned, number, ok, string, written};
use crate::node::{NewValue, Operation};
use crate::resp::error::{CommandResult, Error};
use crate::resp::reply::Reply;
use crate::resp::requester::{Effect, Requester};
use crate::types::rmw::{self, Change, Guard, Returning, Rmw, RmwError, Ttl};
use crate::types::{Condition, Key};

pub(super) fn put(key: Key, value: Bytes, ttl: Option<Duration>, condition: Condition) -> Operation {
    Operation::Put(key, NewValue { value, content_type: None, ttl }, condition)
}

/// Builds a read-modify-write that applies `change` unconditionally and preserves the TTL.
pub(super) fn change(change: Change) -> Rmw {
    Rmw { change, ..Rmw::default() }
}

pub(super) fn delete_if(value: Bytes) -> Rmw {
    Rmw { guards: vec![Guard::Equals(value)], ..change(Change::Delete) }
}

pub(super) fn ok_or_null(Effect { is_written, .. }: Effect) -> CommandResult {
    Ok(if is_written { Reply::OK } else { Reply::Null })
}

pub(super) fn mget(call: &mut Call<'_, '_>) -> Planned {
    // As in Redis, `MGET` returns nil rather than an error for a key that holds a hash.
    let value = |effect: Effect| Reply::from(effect.string().unwrap_or_default());
    Ok(Plan::Keys(
        call.each(Operation::Get)?,
        Box::new(move |effects| Ok(Reply::Array(effects.map(value).collect()))),
    ))
}

pub(super) fn strlen(call: &mut Call<'_, '_>) -> Planned {
    call.read(|effect| Ok(Reply::count(effect.string()?.unwrap_or_default().len())))
}

/// `GETRANGE`. Both offsets are inclusive, and negative offsets count from the end.
pub(super) fn getrange(call: &mut Call<'_, '_>) -> Planned {
    let (first, last) = (call.integer(2)?, call.integer(3)?);
    call.read(move |effect| {
        let value = effect.string()?.unwrap_or_default();
        let offset = |end: i64| if end < 0 { (value.len() as i64 + end).max(0) } else { end } as usize;
        let range = offset(first)..offset(last).saturating_add(1).min(value.len());
        let is_empty = range.is_empty() || first < 0 && last < first;
        Ok(Reply::Bulk(if is_empty { Bytes::new() } else { value.slice(range) }))
    })
}

/// `SET key value [NX | XX | IFEQ old] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(call: &mut Call<'_, '_>) -> Planned {
    let (key, value) = (call.key(1)?, call.value(2));
    let (mut guard, mut ttl, mut returns_old_value) = (None, None, false);
    let mut indexes = 3..call.len();
    while let Some(index) = indexes.next() {
        let mut argument = || indexes.next().ok_or(Error::SYNTAX);
        match &*call.keyword(index) {
            "get" => returns_old_value = true,
            "nx" if matches!(guard, None | Some(Guard::Absent)) => guard = Some(Guard::Absent),
            "xx" if matches!(guard, None | Some(Guard::Present)) => guard = Some(Guard::Present),
            "ifeq" if guard.is_none() => guard = Some(Guard::Equals(call.value(argument()?))),
            "keepttl" if ttl.is_none() => ttl = Some(Ttl::Keep),
            word => {
                let unit = Unit::from_option(word).filter(|_| ttl.is_none()).ok_or(Error::SYNTAX)?;
                ttl = Some(expiry::parse_ttl(call, argument()?, unit)?);
            }
        }
    }
    match (guard, ttl.unwrap_or(Ttl::Set(None)), returns_old_value) {
        (None, Ttl::Set(ttl), false) => Plan::single(put(key, value, ttl, Condition::Always), ok),
        (Some(Guard::Absent), Ttl::Set(ttl), false) => {
            Plan::single(put(key, value, ttl, Condition::Absent), ok_or_null)
        }
        (guard, ttl, _) => {
            let rmw = Rmw { guards: guard.into_iter().collect(), ttl, ..change(Change::Set(value)) };
            if returns_old_value {
                Plan::rmw(key, Rmw { returning: Returning::Before, ..rmw }, string)
            } else {
                Plan::rmw(key, rmw, ok_or_null)
            }
        }
    }
}

pub(super) fn setex(call: &mut Call<'_, '_>, unit: Unit) -> Planned {
    let ttl = expiry::positive(call, 2, unit)?;
    Plan::single(put(call.key(1)?, call.value(3), Some(ttl), Condition::Always), ok)
}

pub(super) fn setnx(call: &mut Call<'_, '_>) -> Planned {
    Plan::single(put(call.key(1)?, call.value(2), None, Condition::Absent), written)
}

pub(super) fn mset(call: &mut Call<'_, '_>) -> Planned {
    let puts = pairs(call)?.into_iter().map(|(key, value)| put(key, value, None, Condition::Always));
    Ok(Plan::Keys(puts.collect(), Box::new(|_| Ok(Reply::OK))))
}

pub(super) fn msetnx(call: &mut Call<'_, '_>) -> Planned {
    let (requester, pairs) = (call.requester()?, pairs(call)?);
    Plan::sequential(async move { create_all(&requester, pairs, None).await.map(Reply::from) })
}

/// Parses the arguments as key-value pairs. If a key is repeated, the last value wins.
fn pairs(call: &Call<'_, '_>) -> Result<Vec<(Key, Bytes)>, Error> {
    if call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let last: std::collections::BTreeMap<&[u8], usize> =
        (1..call.len()).step_by(2).map(|index| (call.get(index), index)).collect();
    last.into_values().map(|index| Ok((call.key(index)?, call.value(index + 1)))).collect()
}

/// Creates all of the given keys, or none of them if any key already exists. Returns whether the keys were
/// created.
///
/// This is not atomic, because the keys may be on different nodes. If another client creates one of the keys
/// first, this call rolls back by deleting the keys that it created. Readers may see them before the
/// rollback. If two concurrent calls share a key, at most one succeeds.
pub(super) async fn create_all(
    requester: &Requester,
    pairs: Vec<(Key, Bytes)>,
    ttl: Option<Duration>,
) -> Result<bool, Error> {
    let found = requester.execute(pairs.iter().map(|(key, _)| Operation::Get(key.clone())).collect()).await?;
    if found.iter().any(|effect| effect.entry.is_some()) {
        return Ok(false);
    }
    let creates = pairs.iter().cloned().map(|(key, value)| put(key, value, ttl, Condition::Absent));
    let created = requester.execute(creates.collect()).await?;
    if created.iter().all(|effect| effect.is_written) {
        return Ok(true);
    }
    let to_roll_back = pairs.into_iter().zip(created).filter(|(_, effect)| effect.is_written);
    let deletes = to_roll_back.map(|((key, value), _)| Operation::Rmw(key, Box::new(delete_if(value))));
    requester.execute(deletes.collect()).await.map(|_| false).map_err(Error::non_retryable)
}

pub(super) fn getset(call: &mut Call<'_, '_>) -> Planned {
    let rmw = Rmw { ttl: Ttl::Set(None), returning: Returning::Before, ..change(Change::Set(call.value(2))) };
    Plan::rmw(call.key(1)?, rmw, string)
}

pub(super) fn getdel(call: &mut Call<'_, '_>) -> Planned {
    Plan::rmw(call.key(1)?, Rmw { returning: Returning::Before, ..change(Change::Delete) }, string)
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(super) fn getex(call: &mut Call<'_, '_>) -> Planned {
    let word = call.keyword(2);
    let rmw = match (call.len(), Unit::from_option(&word)) {
        (2, _) => return call.read(string),
        (3, None) if word == "persist" => expiry::persisting(),
        (4, Some(unit)) => expiry::expiring(expiry::parse_ttl(call, 3, unit)?),
        _ => return Err(Error::SYNTAX),
    };
    Plan::rmw(call.key(1)?, Rmw { returning: Returning::Before, ..rmw }, string)
}

pub(super) fn append(call: &mut Call<'_, '_>) -> Planned {
    Plan::rmw(call.key(1)?, change(Change::Append(call.value(2))), number)
}

pub(super) fn setrange(call: &mut Call<'_, '_>) -> Planned {
    let offset = u64::try_from(call.integer(2)?).map_err(|_| Error::new("offset is out of range"))?;
    Plan::rmw(call.key(1)?, change(Change::SetRange(offset, call.value(3))), number)
}

pub(super) fn add(call: &Call<'_, '_>, delta: i64) -> Planned {
    Plan::rmw(call.key(1)?, change(Change::Add(delta)), number)
}

pub(super) fn decrby(call: &mut Call<'_, '_>) -> Planned {
    add(call, call.integer(2)?.checked_neg().ok_or(RmwError::Overflow)?)
}

pub(super) fn incrbyfloat(call: &mut Call<'_, '_>) -> Planned {
    let delta = rmw::float(call.get(2)).ok_or(RmwError::NotFloat)?;
    Plan::rmw(call.key(1)?, Rmw { returning: Returning::After, ..change(Change::AddFloat(delta)) }, string)
}
