//! Plans the data commands of [`crate::commands`]. By default, a command runs as a program at an
//! owner of its keys, or as a transaction if they are in several slots. The functions here are the
//! exceptions:
//!
//! - `GET`, a plain `SET` and `DEL` are plain operations, which cost less than a program.
//! - `MGET`, `EXISTS` and a bulk `DEL` are one operation for each key, so they are not isolated.

use super::transaction::Watched;
use super::{Call, Plan, Planned, first};
use crate::commands::{self, BULK_DELETES, Error, Program, Reply, Spec};
use crate::node::Operation;
use crate::resp::error::CommandResult;
use crate::resp::exec::Exec;
use crate::resp::parser::ParseError;
use crate::resp::session::Session;
use crate::telemetry::Limit;
use crate::types::{Condition, Key, NewValue, UnixMs};

/// Returns the function that plans a data command.
pub(super) fn planner(spec: &Spec) -> fn(&mut Call<'_, '_>) -> Planned {
    match spec.name {
        "get" => |call| Plan::single(Operation::Get(call.key(1)?)),
        "getex" => |call| {
            if call.len() == 2 {
                Plan::single(Operation::Get(call.key(1)?))
            } else {
                run(call)
            }
        },
        "set" | "setex" | "psetex" => set,
        "setnx" => |call| {
            Ok(Plan::Keys(
                [put(call, 1, Condition::Absent)?].into(),
                Box::new(was_set),
            ))
        },
        "mget" => mget,
        "mset" => |call| {
            if call.len() == 3 {
                Plan::single(put(call, 1, Condition::Always)?)
            } else {
                run(call)
            }
        },
        "del" | "unlink" => del,
        "exists" | "touch" => exists,
        _ => run,
    }
}

/// Builds the operation that runs one command on `key`; see [`commands::Call::new`].
pub(super) fn on_key(name: &str, key: Key, arguments: &[bytes::Bytes], wall: UnixMs) -> Operation {
    let call = commands::Call::new(name, key, arguments.iter().cloned());
    Program::new(call, wall)
        .expect("a call with one key should have one slot")
        .into()
}

pub(super) fn parse(call: &Call<'_, '_>) -> Result<commands::Call, Error> {
    let spec = call
        .spec
        .data
        .expect("a data command should have a row in `commands`");
    commands::Call::parse(
        spec,
        call.session.database,
        (1..call.len()).map(|index| call.value(index)),
    )
}

fn run(call: &mut Call<'_, '_>) -> Planned {
    let parsed = parse(call)?;
    if parsed.spans_slots() {
        let requester = call.requester()?;
        requester.check_call(&parsed)?;
        let mut exec = Exec::new(call.session.shared, requester, Watched::default());
        exec.push_call(parsed);
        return Ok(Plan::Exec(Box::new(exec)));
    }
    Plan::single(Program::new(parsed, call.wall())?.into())
}

fn set(call: &mut Call<'_, '_>) -> Planned {
    if call.command.is_truncated
        || call.get(if call.spec.name == "set" { 2 } else { 3 }).len()
            > call.session.shared.value_bytes_max
    {
        return refuse_set(call);
    }
    if call.len() == 3 {
        return Plan::single(put(call, 1, Condition::Always)?);
    }
    let (parsed, wall) = (parse(call)?, call.wall());
    Plan::single(match parsed.as_put(wall) {
        Some((new, condition)) => Operation::Put(parsed.keys()[0].clone(), new.into(), condition),
        None => Program::new(parsed, wall)?.into(),
    })
}

/// Refuses a value over the limit. As in memcached, a plain `SET` still removes the value that it
/// was meant to replace, because Rails and other frameworks ignore the errors of a cache and would
/// serve that one.
fn refuse_set(call: &Call<'_, '_>) -> Planned {
    let error = value_too_large(call.session);
    if !matches!(
        parse(call)?.as_put(call.wall()),
        Some((_, Condition::Always))
    ) {
        return Err(error);
    }
    Ok(Plan::Keys(
        [Operation::Delete(call.key(1)?, Condition::Always)].into(),
        Box::new(|_| Err(error)),
    ))
}

pub(super) fn value_too_large(session: &Session<'_>) -> Error {
    session.shared.edge.node.metrics.refuse(Limit::BodySize);
    ParseError::ArgumentLength(session.shared.value_bytes_max).into()
}

/// Builds the write of the key at `index` and the value after it.
fn put(call: &Call<'_, '_>, index: usize, condition: Condition) -> Result<Operation, Error> {
    Ok(Operation::Put(
        call.key(index)?,
        NewValue::string(call.value(index + 1), None).into(),
        condition,
    ))
}

fn was_set(replies: &mut dyn Iterator<Item = Reply>) -> CommandResult {
    Ok((first(replies)? == Reply::OK).into())
}

/// Returns whether the operations have several keys that share a slot, and so can run atomically.
fn share_a_slot(operations: &[Operation]) -> bool {
    let first = operations[0].key();
    operations
        .iter()
        .all(|operation| operation.slot() == first.slot())
        && operations.iter().any(|operation| operation.key() != first)
}

fn mget(call: &mut Call<'_, '_>) -> Planned {
    let gets = call.each(Operation::Get)?;
    if share_a_slot(&gets) {
        return run(call);
    }
    let value = |reply: Reply| reply.into_result().unwrap_or(Reply::Null);
    Ok(Plan::Keys(
        gets,
        Box::new(move |replies| Ok(Reply::Array(replies.map(value).collect()))),
    ))
}

fn exists(call: &mut Call<'_, '_>) -> Planned {
    let wall = call.wall();
    Plan::sum(call.each(|key| on_key("exists", key, &[], wall))?)
}

/// Invalidating a large tag must not fail for the size of a transaction.
fn del(call: &mut Call<'_, '_>) -> Planned {
    if (2..=BULK_DELETES).contains(&(call.len() - 1)) {
        return run(call);
    }
    Plan::sum(call.each(|key| Operation::Delete(key, Condition::Always))?)
}
