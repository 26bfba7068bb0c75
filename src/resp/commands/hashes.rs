//! Small hashes. Each is one value: a read fetches all of it, and a write is an edit at its owner.

use bytes::Bytes;

use super::strings::change;
use super::{Call, Plan, Planned, number};
use crate::model::edit::{Change, EditError};
use crate::model::hash;
use crate::resp::actor::Effect;
use crate::resp::error::Answer;
use crate::resp::reply::Reply;

/// The value of a field, which shares the buffer of its hash.
fn field(hash: &Bytes, name: &[u8]) -> Reply {
    hash::get(hash, name).map(|value| hash.slice_ref(value)).into()
}

/// Fields and values in turn.
fn parts(hash: &Bytes) -> impl Iterator<Item = Reply> {
    hash::pairs(hash).flat_map(<[&[u8]; 2]>::from).map(|part| Reply::Bulk(hash.slice_ref(part)))
}

pub(super) fn hget(call: &mut Call<'_, '_>) -> Planned {
    let name = call.value(2);
    call.read(move |effect| Ok(field(&effect.hash()?, &name)))
}

pub(super) fn hmget(call: &mut Call<'_, '_>) -> Planned {
    // A short command could otherwise name one value so often that its reply is gigabytes long.
    if call.len() - 2 > hash::FIELDS_MAX {
        return Err(EditError::TooManyFields.into());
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

/// The fields if `first` is 0, the values if it is 1.
pub(super) fn half(call: &mut Call<'_, '_>, first: usize) -> Planned {
    call.read(move |effect| Ok(Reply::Array(parts(&effect.hash()?).skip(first).step_by(2).collect())))
}

pub(super) fn hset(call: &mut Call<'_, '_>, finish: fn(Effect) -> Answer) -> Planned {
    if !call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let pairs = (2..call.len()).step_by(2).map(|number| (call.get(number), call.get(number + 1)));
    Plan::edit(call.key(1)?, change(Change::SetFields(hash::encode(pairs))), finish)
}

pub(super) fn hdel(call: &mut Call<'_, '_>) -> Planned {
    let fields = hash::encode(call.command.from(2).map(|name| (name, &[][..])));
    Plan::edit(call.key(1)?, change(Change::DeleteFields(fields)), number)
}

pub(super) fn hincrby(call: &mut Call<'_, '_>) -> Planned {
    Plan::edit(call.key(1)?, change(Change::AddToField(call.value(2), call.integer(3)?)), number)
}
