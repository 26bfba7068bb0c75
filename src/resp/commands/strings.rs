//! Strings and numbers.
//!
//! A write that does not depend on the old value is a plain put, which any owner can do in a failover. All others are edits. A write
//! with a Unix time is an edit, too, because a put carries only a duration.

use std::time::Duration;

use bytes::Bytes;

use super::expiry::{self, Unit};
use super::{Call, Plan, Planned, number, ok, string, written};
use crate::model::edit::{self, Change, Edit, EditError, Guard, Show, Ttl};
use crate::model::{Condition, Key};
use crate::node::{NewValue, Operation};
use crate::resp::actor::{Actor, Effect};
use crate::resp::error::{Answer, Error};
use crate::resp::reply::Reply;

pub(super) fn put(key: Key, value: Bytes, ttl: Option<Duration>, condition: Condition) -> Operation {
    Operation::Put(key, NewValue { value, content_type: None, ttl }, condition)
}

/// An edit without guards that keeps the time to live.
pub(super) fn change(change: Change) -> Edit {
    Edit { change, ..Edit::default() }
}

pub(super) fn delete_if(value: Bytes) -> Edit {
    Edit { guards: vec![Guard::Equals(value)], ..change(Change::Delete) }
}

pub(super) fn ok_or_null(Effect { is_written, .. }: Effect) -> Answer {
    Ok(if is_written { Reply::OK } else { Reply::Null })
}

pub(super) fn mget(call: &mut Call<'_, '_>) -> Planned {
    // A hash is no error here.
    let value = |effect: Effect| Reply::from(effect.string().unwrap_or_default());
    Ok(Plan::Keys(
        call.each(Operation::Get)?,
        Box::new(move |effects| Ok(Reply::Array(effects.map(value).collect()))),
    ))
}

pub(super) fn strlen(call: &mut Call<'_, '_>) -> Planned {
    call.read(|effect| Ok(Reply::count(effect.string()?.unwrap_or_default().len())))
}

/// Both ends are included, and negative ones count from the end.
pub(super) fn getrange(call: &mut Call<'_, '_>) -> Planned {
    let (first, last) = (call.integer(2)?, call.integer(3)?);
    call.read(move |effect| {
        let value = effect.string()?.unwrap_or_default();
        let place = |end: i64| if end < 0 { (value.len() as i64 + end).max(0) } else { end } as usize;
        let range = place(first)..place(last).saturating_add(1).min(value.len());
        let is_empty = range.is_empty() || first < 0 && last < first;
        Ok(Reply::Bulk(if is_empty { Bytes::new() } else { value.slice(range) }))
    })
}

/// `SET key value [NX | XX | IFEQ old] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(call: &mut Call<'_, '_>) -> Planned {
    let (key, value) = (call.key(1)?, call.value(2));
    let (mut guard, mut ttl, mut shows) = (None, None, false);
    let mut numbers = 3..call.len();
    while let Some(number) = numbers.next() {
        let mut argument = || numbers.next().ok_or(Error::SYNTAX);
        match &*call.word(number) {
            "get" => shows = true,
            "nx" if matches!(guard, None | Some(Guard::Absent)) => guard = Some(Guard::Absent),
            "xx" if matches!(guard, None | Some(Guard::Present)) => guard = Some(Guard::Present),
            "ifeq" if guard.is_none() => guard = Some(Guard::Equals(call.value(argument()?))),
            "keepttl" if ttl.is_none() => ttl = Some(Ttl::Keep),
            word => {
                let unit = Unit::named(word).filter(|_| ttl.is_none()).ok_or(Error::SYNTAX)?;
                ttl = Some(expiry::set_by(call, argument()?, unit)?);
            }
        }
    }
    match (guard, ttl.unwrap_or(Ttl::Set(None)), shows) {
        (None, Ttl::Set(ttl), false) => Plan::one(put(key, value, ttl, Condition::Always), ok),
        (Some(Guard::Absent), Ttl::Set(ttl), false) => {
            Plan::one(put(key, value, ttl, Condition::Absent), ok_or_null)
        }
        (guard, ttl, _) => {
            let edit = Edit { guards: guard.into_iter().collect(), ttl, ..change(Change::Set(value)) };
            if shows {
                Plan::edit(key, Edit { show: Show::Before, ..edit }, string)
            } else {
                Plan::edit(key, edit, ok_or_null)
            }
        }
    }
}

pub(super) fn setex(call: &mut Call<'_, '_>, unit: Unit) -> Planned {
    let ttl = expiry::positive(call, 2, unit)?;
    Plan::one(put(call.key(1)?, call.value(3), Some(ttl), Condition::Always), ok)
}

pub(super) fn setnx(call: &mut Call<'_, '_>) -> Planned {
    Plan::one(put(call.key(1)?, call.value(2), None, Condition::Absent), written)
}

pub(super) fn mset(call: &mut Call<'_, '_>) -> Planned {
    let puts = pairs(call)?.into_iter().map(|(key, value)| put(key, value, None, Condition::Always));
    Ok(Plan::Keys(puts.collect(), Box::new(|_| Ok(Reply::OK))))
}

pub(super) fn msetnx(call: &mut Call<'_, '_>) -> Planned {
    let (actor, pairs) = (call.actor()?, pairs(call)?);
    Plan::alone(async move { create_all(&actor, pairs, None).await.map(Reply::from) })
}

/// The keys and values that all arguments are. Of a key that is there twice, the last value counts.
fn pairs(call: &Call<'_, '_>) -> Result<Vec<(Key, Bytes)>, Error> {
    if call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let last: std::collections::BTreeMap<&[u8], usize> =
        (1..call.len()).step_by(2).map(|number| (call.get(number), number)).collect();
    last.into_values().map(|number| Ok((call.key(number)?, call.value(number + 1)))).collect()
}

/// Creates all keys or none, and returns which. The keys may have different owners, so a reader can see some of them before another
/// one turns out to exist and they are deleted again. Two callers never both succeed with a key in common.
pub(super) async fn create_all(
    actor: &Actor,
    pairs: Vec<(Key, Bytes)>,
    ttl: Option<Duration>,
) -> Result<bool, Error> {
    let found = actor.step(pairs.iter().map(|(key, _)| Operation::Get(key.clone())).collect()).await?;
    if found.iter().any(|effect| effect.entry.is_some()) {
        return Ok(false);
    }
    let creates = pairs.iter().cloned().map(|(key, value)| put(key, value, ttl, Condition::Absent));
    let created = actor.step(creates.collect()).await?;
    if created.iter().all(|effect| effect.is_written) {
        return Ok(true);
    }
    let own = pairs.into_iter().zip(created).filter(|(_, effect)| effect.is_written);
    let deletes = own.map(|((key, value), _)| Operation::Edit(key, Box::new(delete_if(value))));
    actor.step(deletes.collect()).await.map(|_| false).map_err(Error::not_to_repeat)
}

pub(super) fn getset(call: &mut Call<'_, '_>) -> Planned {
    let edit = Edit { ttl: Ttl::Set(None), show: Show::Before, ..change(Change::Set(call.value(2))) };
    Plan::edit(call.key(1)?, edit, string)
}

pub(super) fn getdel(call: &mut Call<'_, '_>) -> Planned {
    Plan::edit(call.key(1)?, Edit { show: Show::Before, ..change(Change::Delete) }, string)
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(super) fn getex(call: &mut Call<'_, '_>) -> Planned {
    let word = call.word(2);
    let edit = match (call.len(), Unit::named(&word)) {
        (2, _) => return call.read(string),
        (3, None) if word == "persist" => expiry::persisting(),
        (4, Some(unit)) => expiry::expiring(expiry::set_by(call, 3, unit)?),
        _ => return Err(Error::SYNTAX),
    };
    Plan::edit(call.key(1)?, Edit { show: Show::Before, ..edit }, string)
}

pub(super) fn append(call: &mut Call<'_, '_>) -> Planned {
    Plan::edit(call.key(1)?, change(Change::Append(call.value(2))), number)
}

pub(super) fn setrange(call: &mut Call<'_, '_>) -> Planned {
    let offset = u64::try_from(call.integer(2)?).map_err(|_| Error::new("offset is out of range"))?;
    Plan::edit(call.key(1)?, change(Change::SetRange(offset, call.value(3))), number)
}

pub(super) fn add(call: &Call<'_, '_>, more: i64) -> Planned {
    Plan::edit(call.key(1)?, change(Change::Add(more)), number)
}

pub(super) fn decrby(call: &mut Call<'_, '_>) -> Planned {
    add(call, call.integer(2)?.checked_neg().ok_or(EditError::Overflow)?)
}

pub(super) fn incrbyfloat(call: &mut Call<'_, '_>) -> Planned {
    let more = edit::float(call.get(2)).ok_or(EditError::NotFloat)?;
    Plan::edit(call.key(1)?, Edit { show: Show::After, ..change(Change::AddFloat(more)) }, string)
}
