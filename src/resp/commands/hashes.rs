//! Hash commands. A hash is stored as a single value: every read fetches the whole hash, and every write is a
//! read-modify-write on the key's owner. Hashes should therefore be kept small.

use bytes::Bytes;

use super::strings::change;
use super::{Call, Plan, Planned, number};
use crate::resp::error::CommandResult;
use crate::resp::reply::Reply;
use crate::resp::requester::Effect;
use crate::types::hash;
use crate::types::rmw::{Change, RmwError};

/// Returns the value of the field `name` without copying it, or nil if the field does not exist.
fn field(hash: &Bytes, name: &[u8]) -> Reply {
    hash::get(hash, name).map(|value| hash.slice_ref(value)).into()
}

/// Returns the hash's field names and values in alternating order.
fn parts(hash: &Bytes) -> impl Iterator<Item = Reply> {
    hash::pairs(hash).flat_map(<[&[u8]; 2]>::from).map(|part| Reply::Bulk(hash.slice_ref(part)))
}

pub(super) fn hget(call: &mut Call<'_, '_>) -> Planned {
    let name = call.value(2);
    call.read(move |effect| Ok(field(&effect.hash()?, &name)))
}

pub(super) fn hmget(call: &mut Call<'_, '_>) -> Planned {
    // Limit the number of fields. Otherwise, a small command could request the same field many times and
    // produce a multi-gigabyte reply.
    if call.len() - 2 > hash::FIELDS_MAX {
        return Err(RmwError::TooManyFields.into());
    }
    let command = call.command.clone();
    call.read(move |effect| {
        let hash = effect.hash()?;
        Ok(Reply::Array(command.from(2).map(|name| field(&hash, name)).collect()))
    })
}

pub(super) fn hexists(call: &mut Call<'_, '_>) -> Planned {
    let name = call.value(2);
    call.read(move |effect| Ok(hash::get(&effect.hash()?, &name).is_some().into()))
}

pub(super) fn hlen(call: &mut Call<'_, '_>) -> Planned {
    call.read(|effect| Ok(Reply::count(hash::pairs(&effect.hash()?).count())))
}

pub(super) fn hgetall(call: &mut Call<'_, '_>) -> Planned {
    call.read(|effect| Ok(Reply::Map(parts(&effect.hash()?).collect())))
}

/// Implements `HKEYS` (if `first` is 0) and `HVALS` (if `first` is 1).
pub(super) fn fields_or_values(call: &mut Call<'_, '_>, first: usize) -> Planned {
    call.read(move |effect| Ok(Reply::Array(parts(&effect.hash()?).skip(first).step_by(2).collect())))
}

pub(super) fn hset(call: &mut Call<'_, '_>, finish: fn(Effect) -> CommandResult) -> Planned {
    if !call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let pairs = (2..call.len()).step_by(2).map(|index| (call.get(index), call.get(index + 1)));
    Plan::rmw(call.key(1)?, change(Change::SetFields(hash::encode(pairs))), finish)
}

pub(super) fn hdel(call: &mut Call<'_, '_>) -> Planned {
    let fields = hash::encode(call.command.from(2).map(|name| (name, &[][..])));
    Plan::rmw(call.key(1)?, change(Change::DeleteFields(fields)), number)
}

pub(super) fn hincrby(call: &mut Call<'_, '_>) -> Planned {
    Plan::rmw(call.key(1)?, change(Change::AddToField(call.value(2), call.integer(3)?)), number)
}
