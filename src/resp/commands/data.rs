//! Plans the data commands of [`crate::commands`]. By default, a command runs as a program at an
//! owner of its keys, or as a transaction if they are in several slots. The functions here select
//! *fast forms*:
//!
//! - `GET`, a plain `SET` and `DEL` are plain operations, which cost less than a program.
//! - `MGET` and `EXISTS` are one operation for each key, which takes no locks.
//!
//! Invariant: a fast form has the replies and the effects of the general one. Only a command with
//! more than a thousand keys is not atomic.

use super::{Call, Plan, Planned, first, reply};
use crate::commands::{
    self, BULK_DELETES, BlockingPop, Error, Flags, Program, Reply, Spec, StreamRead,
};
use crate::node::{Action, BATCH_OPERATIONS_MAX, Operation};
use crate::resp::blocking::Blocking;
use crate::resp::error::CommandResult;
use crate::resp::requester::Requester;
use crate::security::Right;
use crate::telemetry::Limit;
use crate::types::{Condition, NewValue};

/// Returns the function that plans a data command.
pub(super) fn planner(spec: &Spec) -> fn(&mut Call<'_, '_>) -> Planned {
    match spec.name {
        "get" | "getex" => get,
        "set" | "setex" | "psetex" | "mset" => set,
        "setnx" => setnx,
        "mget" => mget,
        "del" | "unlink" => del,
        "exists" | "touch" => exists,
        "object" => object,
        "xread" => xread,
        _ if spec.flags.contains(Flags::BLOCKING) => block,
        _ => run,
    }
}

pub(super) fn parse(call: &Call<'_, '_>) -> Result<commands::Call, Error> {
    let spec = call
        .spec
        .data
        .expect("a data command should have a row in `commands`");
    let arguments = (1..call.len()).map(|index| call.value(index));
    let parsed = commands::Call::parse(spec, call.session.database, arguments)?;

    if call.command.is_truncated {
        let metrics = &call.session.shared.edge.node.metrics;
        metrics.refuse(Limit::BodySize);
        return Ok(parsed.truncated());
    }
    Ok(parsed)
}

/// The general form.
fn run(call: &mut Call<'_, '_>) -> Planned {
    let action = action(call.session.requester()?, parse(call)?)?;
    Ok(Plan::Run(action, Box::new(first)))
}

/// Returns how to run a command in its general form. The permissions for an [`Action::One`] have yet
/// to be checked.
pub(in crate::resp) fn action(
    requester: &Requester,
    call: commands::Call,
) -> Result<Action, Error> {
    if !call.spans_slots() {
        let wall = requester.edge.node.clock.wall();
        return Ok(Action::One(Program::new(call, wall)?.into()));
    }

    requester.check_call(&call)?;
    let mut exec = requester.exec();
    exec.push_call(call);
    Ok(Action::Exec(exec))
}

fn block(call: &mut Call<'_, '_>) -> Planned {
    let pop = BlockingPop::new(&parse(call)?)?;
    call.session.requester()?.check_call(pop.call())?;
    Ok(Plan::Block(Box::new(Blocking::Pop(pop))))
}

fn xread(call: &mut Call<'_, '_>) -> Planned {
    let (requester, read) = (call.session.requester()?, StreamRead::new(&parse(call)?)?);
    if !read.is_blocking {
        return Ok(Plan::Run(
            action(requester, read.call().clone())?,
            Box::new(first),
        ));
    }
    requester.check_call(read.call())?;
    Ok(Plan::Block(Box::new(Blocking::Read(read))))
}

fn get(call: &mut Call<'_, '_>) -> Planned {
    if call.len() > 2 {
        return run(call);
    }
    Plan::single(Operation::Get(call.key(1)?))
}

fn set(call: &mut Call<'_, '_>) -> Planned {
    if !has_small_values(call) {
        return run(call);
    }
    if call.len() == 3 {
        return Plan::single(put(call, Condition::Always)?);
    }

    let parsed = (call.spec.name != "mset")
        .then(|| parse(call))
        .transpose()?;
    match parsed.and_then(|parsed| parsed.to_put(call.wall())) {
        Some((key, new, condition)) => Plan::single(Operation::Put(key, new.into(), condition)),
        None => run(call),
    }
}

fn setnx(call: &mut Call<'_, '_>) -> Planned {
    if !has_small_values(call) {
        return run(call);
    }
    let was_set =
        |replies: &mut dyn Iterator<Item = Reply>| Ok((first(replies)? == Reply::OK).into());
    let put = put(call, Condition::Absent)?;
    Ok(Plan::Run(Action::One(put), Box::new(was_set)))
}

/// Whether no argument after the key exceeds `--max-value-size`.
fn has_small_values(call: &Call<'_, '_>) -> bool {
    let bytes_max = call.session.shared.value_bytes_max;
    !call.command.is_truncated && call.command.from(2).all(|value| value.len() <= bytes_max)
}

/// Builds the write of a key and the value after it.
fn put(call: &Call<'_, '_>, condition: Condition) -> Result<Operation, Error> {
    let new = NewValue::string(call.value(2), None);
    Ok(Operation::Put(call.key(1)?, new.into(), condition))
}

fn mget(call: &mut Call<'_, '_>) -> Planned {
    let values = |replies: &mut dyn Iterator<Item = Reply>| {
        let value = |reply: Reply| reply.into_result().unwrap_or(Reply::Null);
        Ok(Reply::Array(replies.map(value).collect()))
    };
    match read(call.each(Operation::Get)?) {
        Some(action) => Ok(Plan::Run(action, Box::new(values))),
        None => run(call),
    }
}

fn exists(call: &mut Call<'_, '_>) -> Planned {
    let (name, wall) = (call.spec.name, call.wall());
    let exists = |key| {
        let program = Program::new(commands::Call::new(name, key, []), wall);
        program
            .expect("a call with one key should have one slot")
            .into()
    };
    match read(call.each(exists)?) {
        Some(action) => Ok(Plan::Run(action, Box::new(sum))),
        None => run(call),
    }
}

/// For `OBJECT IDLETIME`, asks all owners, because a replica learns of another's reads only after up
/// to a minute.
fn object(call: &mut Call<'_, '_>) -> Planned {
    if !call.spec.asks_all_owners(call.command) {
        return run(call);
    }
    if call.len() != 3 {
        return Err(Error::wrong_arity("object|idletime"));
    }

    let (requester, key) = (call.requester()?, call.key(2)?);
    requester.check_key(Right::Read, &key)?;
    let uncommitted = call.session.uncommitted.as_ref();
    if let Some([_, kind]) = uncommitted.and_then(|own| own.get(&key)) {
        return reply(kind.map_or(Reply::Null, |_| Reply::Integer(0)));
    }

    Plan::sequential(async move {
        let _in_flight = requester.tenant.begin(1).await?;
        let idle = requester.edge.node.idle_time(&key).await?;
        Ok(idle.map_or(Reply::Null, |idle| Reply::Integer(idle.as_secs() as i64)))
    })
}

/// Returns how to run one read for each key, or `None` if one program can read them all.
fn read(mut reads: Vec<Operation>) -> Option<Action> {
    let slot = reads[0].slot();
    match reads.len() {
        1 => reads.pop().map(Action::One),
        _ if reads.iter().all(|read| read.slot() == slot) => None,
        ..=BATCH_OPERATIONS_MAX => Some(Action::Read(reads)),
        _ => Some(Action::Each(reads)),
    }
}

/// Invalidating a large tag must not fail for the size of a transaction.
fn del(call: &mut Call<'_, '_>) -> Planned {
    let delete = |key| Operation::Delete(key, Condition::Always);
    match call.len() - 1 {
        1 => Plan::single(delete(call.key(1)?)),
        ..=BULK_DELETES => run(call),
        _ => Ok(Plan::Run(Action::Each(call.each(delete)?), Box::new(sum))),
    }
}

/// Adds up integer replies.
pub(super) fn sum(replies: &mut dyn Iterator<Item = Reply>) -> CommandResult {
    let mut sum = 0;
    for reply in replies {
        if let Reply::Integer(number) = reply.into_result()? {
            sum += number;
        }
    }
    Ok(Reply::Integer(sum))
}
