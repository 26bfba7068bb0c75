//! `MULTI`, `EXEC` and `WATCH`: the state of a connection's transaction. [`Exec`] executes it, unless
//! it is a bulk delete.

use std::mem::take;

use tokio::time::Instant;

use super::data::{parse, sum};
use super::{Call, OPERATION_OVERHEAD_BYTES, Plan, Planned, Spec, plan, reply};
use crate::commands::{self, BULK_DELETES, Error, Reply};
use crate::node::{Action, Exec, NodeError, Operation, Watched};
use crate::resp::parser::Command;
use crate::resp::record::Received;
use crate::resp::session::Session;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::{Condition, Key, Version};

/// The memory overhead of each watched key. The nodes of a tree can be half empty.
const WATCH_OVERHEAD_BYTES: usize = size_of::<(Key, Version)>() * 2;

/// The memory overhead of each queued command, in a vector that may have just doubled.
const QUEUE_OVERHEAD_BYTES: usize = 3 * size_of::<(&Spec, Command)>() / 2;

/// The transaction state of one connection.
#[derive(Default)]
pub(crate) struct MultiState {
    /// The commands queued since `MULTI`, or `None` outside a transaction.
    queued: Option<Vec<(&'static Spec, Command)>>,
    /// Whether a command was rejected since `MULTI`. If so, `EXEC` aborts the transaction.
    has_failed: bool,
    watched: Watched,
    watched_bytes: usize,
    queued_bytes: usize,
    /// The additional memory that the queued commands take once `EXEC` has arrived.
    execution_bytes: usize,
    /// The number of queued commands that are `DEL` or `UNLINK`, and of their keys.
    deletes: usize,
    deleted_keys: usize,
    /// The time by which the client must finish sending a large transaction.
    pub(crate) deadline: Option<Instant>,
}

impl MultiState {
    pub(crate) fn is_open(&self) -> bool {
        self.queued.is_some()
    }

    /// The memory used by queued commands and watched keys.
    pub(crate) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched_bytes
    }

    /// Returns whether the transaction is large enough to count against the memory budget. The
    /// client must finish sending a large transaction by a deadline, so that it cannot hold the
    /// memory indefinitely.
    pub(crate) fn is_large(&self) -> bool {
        self.bytes() > SMALL_VALUE_BYTES
    }

    pub(crate) fn execution_bytes(&self) -> usize {
        if self.is_bulk_delete() {
            // Only its keys become operations.
            self.execution_bytes - OPERATION_OVERHEAD_BYTES * self.deletes
        } else {
            self.execution_bytes
        }
    }

    /// Whether the transaction only deletes, and more keys than one `DEL` does atomically.
    fn is_bulk_delete(&self) -> bool {
        self.deleted_keys > BULK_DELETES
            && self.queued_count() == Some(self.deletes)
            && self.watched.is_empty()
    }

    /// Records that a command was rejected, so that `EXEC` aborts the open transaction. Frees its
    /// commands.
    pub(crate) fn fail(&mut self) {
        if self.is_open() {
            self.abandon();
        }
    }

    /// Frees the queued commands and the watched keys, and makes the next `EXEC` abort.
    pub(crate) fn abandon(&mut self) {
        *self = MultiState {
            queued: self.is_open().then(Vec::new),
            ..MultiState::failed()
        };
    }

    /// Returns an open transaction that `EXEC` will abort.
    pub(crate) fn failed() -> MultiState {
        MultiState {
            queued: Some(Vec::new()),
            has_failed: true,
            ..MultiState::default()
        }
    }

    /// The number of queued commands, or `None` outside a transaction.
    pub(crate) fn queued_count(&self) -> Option<usize> {
        self.queued.as_ref().map(Vec::len)
    }

    /// Describes the queued commands.
    pub(crate) fn received(&self) -> Vec<Received> {
        let queued = self.queued.as_deref().unwrap_or_default();
        queued
            .iter()
            .map(|(spec, command)| Received::new(Some(spec), command.clone()))
            .collect()
    }

    pub(crate) fn queue(&mut self, spec: &'static Spec, command: Command, execution_bytes: usize) {
        if !self.has_failed {
            self.queued_bytes += command.memory_bytes() + QUEUE_OVERHEAD_BYTES;
            self.execution_bytes += execution_bytes;
            if matches!(spec.name, "del" | "unlink") {
                self.deletes += 1;
                self.deleted_keys += command.len() - 1;
            }
            self.queued
                .get_or_insert_default()
                .push((spec, command.detached()));
        }
    }

    /// Adds a watched key. One that is already watched keeps its original version.
    pub(crate) fn watch(&mut self, key: Key, version: Version) {
        self.watched.entry(key).or_insert_with_key(|key| {
            self.watched_bytes += key.as_bytes().len() + WATCH_OVERHEAD_BYTES;
            version
        });
    }
}

pub(super) fn multi(call: &mut Call<'_, '_>) -> Planned {
    if call.session.transaction.is_open() {
        return Err(Error::new("MULTI calls can not be nested"));
    }
    call.session.transaction.queued = Some(Vec::new());
    reply(Reply::OK)
}

pub(super) fn exec(call: &mut Call<'_, '_>) -> Planned {
    let is_bulk_delete = call.session.transaction.is_bulk_delete();
    let MultiState {
        queued,
        watched,
        has_failed,
        ..
    } = end(call)?;
    if has_failed {
        return Err(Error::from_static(
            "EXECABORT",
            "Transaction discarded because of previous errors.",
        ));
    }
    let queued = queued.unwrap_or_default();
    if is_bulk_delete {
        return plan_bulk_delete(call.session, queued);
    }

    let database = call.session.database;
    let planned = plan_all(call.session, queued, watched);
    if planned.is_err() {
        call.session.database = database;
    }
    planned
}

fn plan_all(
    session: &mut Session<'_>,
    queued: Vec<(&'static Spec, Command)>,
    watched: Watched,
) -> Planned {
    let mut exec = session.requester()?.exec();
    exec.watch(watched);

    for (spec, command) in queued {
        if spec.data.is_some() && !spec.asks_all_owners(&command) {
            match parse_queued(session, spec, &command) {
                Ok(call) => exec.push_call(call),
                // No job is lost to a delete that fails, and the others must still invalidate.
                Err(error) if matches!(spec.name, "del" | "unlink") => {
                    exec.push_reply(Reply::Error(error))?;
                }
                Err(error) => push_error(&mut exec, error)?,
            }
        } else if matches!(
            spec.name,
            "scan" | "keys" | "dbsize" | "randomkey" | "flushdb" | "flushall" | "object"
        ) {
            let mut client = Box::new(session.detach()?);
            client.gone = Some(session.gone.get_or_insert_default().clone());
            let arguments = (0..command.len()).map(|index| command.value(index));
            exec.push_keyspace(client, session.database, arguments.collect())?;
        } else {
            push(&mut exec, plan(session, spec, &command))?;
        }
    }

    let array = |replies: &mut dyn Iterator<Item = Reply>| Ok(Reply::Array(replies.collect()));
    Ok(Plan::Run(Action::Exec(exec), Box::new(array)))
}

/// Deletes each key by itself. As in any transaction, an invalid command fails alone.
fn plan_bulk_delete(session: &mut Session<'_>, queued: Vec<(&'static Spec, Command)>) -> Planned {
    let mut deletes = Vec::with_capacity(queued.len());
    let mut counts = Vec::with_capacity(queued.len());
    for (spec, command) in queued {
        let parsed = parse_queued(session, spec, &command).map_err(Box::new);
        let keys = parsed.iter().flat_map(commands::Call::keys);
        deletes.extend(keys.map(|key| Operation::Delete(key.clone(), Condition::Always)));
        counts.push(parsed.map(|call| call.keys().len()));
    }

    let sums = move |replies: &mut dyn Iterator<Item = Reply>| {
        let reply = |count: Result<usize, Box<Error>>| match count {
            Ok(count) => sum(&mut replies.take(count)),
            Err(error) => Ok(Reply::Error(*error)),
        };
        let replies = counts.into_iter().map(reply).collect::<Result<_, _>>();
        replies.map(Reply::Array)
    };
    Ok(Plan::Run(Action::Each(deletes), Box::new(sums)))
}

/// Parses a data command, and checks the client's permissions for it.
fn parse_queued(
    session: &mut Session<'_>,
    spec: &'static Spec,
    command: &Command,
) -> Result<commands::Call, Error> {
    let call = parse(&Call {
        spec,
        command,
        session,
    })?;
    session.requester()?.check_call(&call)?;
    Ok(call)
}

fn push(exec: &mut Exec, plan: Planned) -> Result<(), NodeError> {
    match plan {
        Ok(Plan::Eval(eval)) => exec.push_script(*eval),
        Ok(Plan::Sequential(job)) => exec.push_job(job),
        Ok(Plan::Run(Action::Publish(message), _)) => {
            exec.push_message(message);
            Ok(())
        }
        Ok(Plan::Reply(reply)) => exec.push_reply(reply),
        Ok(_) => exec.push_reply(Reply::Error(Error::new(
            "command not allowed in a transaction",
        ))),
        Err(error) => push_error(exec, error),
    }
}

/// Adds a command that has failed before it could run. A limit fails the whole transaction.
fn push_error(exec: &mut Exec, error: Error) -> Result<(), NodeError> {
    let reply = Reply::Error(error);
    match reply.exceeded_limit() {
        Some(limit) => Err(NodeError::TooLarge(limit.into())),
        None => exec.push_reply(reply),
    }
}

pub(super) fn discard(call: &mut Call<'_, '_>) -> Planned {
    end(call).and_then(|_| reply(Reply::OK))
}

fn end(call: &mut Call<'_, '_>) -> Result<MultiState, Error> {
    if !call.session.transaction.is_open() {
        return Err(Error::new(format!(
            "{} without MULTI",
            call.spec.name.to_ascii_uppercase()
        )));
    }
    Ok(take(&mut call.session.transaction))
}

pub(super) fn watch(call: &mut Call<'_, '_>) -> Planned {
    if call.session.transaction.is_open() {
        return Err(Error::new("WATCH inside MULTI is not allowed"));
    }
    call.each(Operation::Watch).map(Plan::Watch)
}

pub(super) fn unwatch(call: &mut Call<'_, '_>) -> Planned {
    call.session.transaction = MultiState::default();
    reply(Reply::OK)
}
