//! `MULTI`, `EXEC` and `WATCH`.
//!
//! Transactions are not atomic or isolated, because their keys may be on different nodes. Each command is
//! atomic by itself, but commands from other clients may run in between.
//!
//! Invariant: the first write to a watched key succeeds only if the key is unchanged since `WATCH`. The usual
//! check-and-set loop on a single key therefore never loses an update.

use std::collections::HashMap;
use std::mem::take;

use tokio::time::Instant;

use super::strings::change;
use super::{Call, Class, Plan, Planned, Spec, reply};
use crate::node::Operation;
use crate::resp::error::{CommandResult, Error};
use crate::resp::parser::Command;
use crate::resp::reply::Reply;
use crate::resp::requester::Requester;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::rmw::{Change, Guard, Rmw, Ttl};
use crate::types::{Condition, Key, Version};

/// The memory overhead of each watched key. A hash table that has just grown is 7/16 full.
const WATCH_OVERHEAD_BYTES: usize = size_of::<(Key, Option<Version>)>() * 16 / 7;

/// The transaction state of one connection.
#[derive(Default)]
pub(crate) struct Transaction {
    /// The commands queued since `MULTI`, or `None` outside a transaction.
    queued: Option<Vec<Command>>,
    /// Whether a command was rejected since `MULTI`. If so, `EXEC` aborts the transaction.
    has_failed: bool,
    watched: Watched,
    queued_bytes: usize,
    /// The time by which the client must finish sending a large transaction.
    pub(crate) deadline: Option<Instant>,
}

/// The watched keys, each with its version at the time of `WATCH`.
#[derive(Default)]
pub(crate) struct Watched {
    versions: HashMap<Key, Option<Version>>,
    bytes: usize,
}

impl Transaction {
    pub(crate) fn is_open(&self) -> bool {
        self.queued.is_some()
    }

    /// The memory used by queued commands and watched keys.
    pub(crate) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched.bytes
    }

    /// Returns whether the transaction is large enough to count against the memory budget. The client must
    /// finish sending a large transaction by a deadline, so that it cannot hold the memory indefinitely.
    pub(crate) fn is_large(&self) -> bool {
        self.bytes() > SMALL_VALUE_BYTES
    }

    /// Records that a command was rejected, so that `EXEC` aborts the open transaction.
    pub(crate) fn fail(&mut self) {
        self.has_failed |= self.is_open();
    }

    pub(crate) fn queue(&mut self, command: Command, bytes_max: usize) -> CommandResult {
        if self.bytes() + command.memory_bytes() > bytes_max {
            self.fail();
            return Err(Error::new(format!(
                "transaction too large: queued commands are limited to {bytes_max} bytes"
            )));
        }
        self.queued_bytes += command.memory_bytes();
        self.queued.get_or_insert_default().push(command.detached());
        Ok(Reply::Status("QUEUED"))
    }

    /// Adds watched keys. A key that is already watched keeps its original version.
    pub(crate) fn watch(&mut self, added: Watched) {
        for (key, version) in added.versions {
            self.watched.versions.entry(key).or_insert_with_key(|key| {
                self.watched.bytes += key.as_bytes().len() + WATCH_OVERHEAD_BYTES;
                version
            });
        }
    }
}

impl Watched {
    /// Reads the current versions of `keys`.
    pub(crate) async fn read(requester: &Requester, keys: Vec<Key>) -> Result<Watched, Error> {
        let effects = requester.execute(keys.iter().cloned().map(Operation::Get).collect()).await?;
        let versions = effects.into_iter().map(|effect| effect.entry.map(|entry| entry.version));
        Ok(Watched { versions: keys.into_iter().zip(versions).collect(), bytes: 0 })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub(crate) async fn is_unchanged(&self, requester: &Requester) -> Result<bool, Error> {
        Ok(Watched::read(requester, self.versions.keys().cloned().collect()).await?.versions == self.versions)
    }
}

/// If `operation` writes a watched key, makes the write conditional on the version that `WATCH` read, and
/// removes the key from `watched`. Returns the operation and whether a condition was added.
pub(crate) fn guard(operation: Operation, watched: &mut Watched) -> (Operation, bool) {
    let version = operation.is_write().then(|| watched.versions.remove(operation.key())).flatten();
    let Some(version) = version else { return (operation, false) };
    let condition = version.map_or(Condition::Absent, |version| Condition::Versions(vec![version]));
    let guarded = match operation {
        Operation::Put(key, new, Condition::Always) => Operation::Put(key, new, condition),
        // `SET NX` on a watched key must check both that the key is absent and that it has not changed since
        // `WATCH`. `Operation::Put` can hold only one condition, so use a read-modify-write instead.
        Operation::Put(key, new, _) => {
            let (guards, ttl) = (vec![Guard::Absent], Ttl::Set(new.ttl));
            Operation::Rmw(key, Box::new(Rmw { condition, guards, ttl, ..change(Change::Set(new.value)) }))
        }
        Operation::Delete(key, _) => Operation::Delete(key, condition),
        Operation::Rmw(key, rmw) => Operation::Rmw(key, Box::new(Rmw { condition, ..*rmw })),
        read @ Operation::Get(_) => read,
    };
    (guarded, true)
}

pub(super) fn multi(call: &mut Call<'_, '_>) -> Planned {
    if call.session.transaction.is_open() {
        return Err(Error::new("MULTI calls can not be nested"));
    }
    call.session.transaction.queued = Some(Vec::new());
    reply(Reply::OK)
}

pub(super) fn exec(call: &mut Call<'_, '_>) -> Planned {
    match end(call)? {
        Transaction { has_failed: true, .. } => {
            Err(Error::from_static("EXECABORT", "Transaction discarded because of previous errors."))
        }
        Transaction { queued, watched, .. } => {
            let (queued, node) = (queued.unwrap_or_default(), &call.session.shared.edge.node);
            // While the cluster has fewer than `--quorum` nodes, conditional writes fail but unconditional
            // writes succeed. Reject the whole transaction up front, so that it is not partially applied.
            if let Err(error) = node.lifecycle.quorum.check(&node.ring())
                && queued.iter().any(|command| needs_quorum(call, command, &watched))
            {
                call.session.shared.edge.count_failure(&error);
                return Err(error.into());
            }
            Ok(Plan::Exec(queued, watched))
        }
    }
}

/// Returns whether a queued command needs the cluster to have at least `--quorum` nodes. If any key is
/// watched, all writes do. Otherwise, unconditional writes such as a plain `SET` or `DEL` are exempt.
fn needs_quorum(exec: &mut Call<'_, '_>, command: &Command, watched: &Watched) -> bool {
    let Some(spec) = Spec::find(command.get(0)).filter(|spec| spec.class == Class::Write) else {
        return false;
    };
    match (spec.plan)(&mut Call { name: spec.name, command, session: exec.session }) {
        Ok(Plan::Keys(operations, _)) => {
            !watched.is_empty() || operations.iter().any(Operation::is_conditional)
        }
        plan => plan.is_ok_and(|plan| plan.may_write()),
    }
}

pub(super) fn discard(call: &mut Call<'_, '_>) -> Planned {
    end(call).and_then(|_| reply(Reply::OK))
}

fn end(call: &mut Call<'_, '_>) -> Result<Transaction, Error> {
    if !call.session.transaction.is_open() {
        return Err(Error::new(format!("{} without MULTI", call.name.to_ascii_uppercase())));
    }
    Ok(take(&mut call.session.transaction))
}

pub(super) fn watch(call: &mut Call<'_, '_>) -> Planned {
    let (transaction, bytes_max) = (&call.session.transaction, call.session.command_limits().command_bytes);
    if transaction.is_open() {
        return Err(Error::new("WATCH inside MULTI is not allowed"));
    }
    if transaction.bytes() + call.command.memory_bytes() > bytes_max {
        return Err(Error::new(format!(
            "too many watched keys: their total size is limited to {bytes_max} bytes"
        )));
    }
    (1..call.len()).map(|index| call.key(index)).collect::<Result<_, _>>().map(Plan::Watch)
}

pub(super) fn unwatch(call: &mut Call<'_, '_>) -> Planned {
    (call.session.transaction.watched, call.session.transaction.deadline) = Default::default();
    reply(Reply::OK)
}
