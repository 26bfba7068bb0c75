//! `MULTI`, `EXEC` and `WATCH`.
//!
//! The keys of a transaction have different owners, so it is a sequence and no unit: each command is atomic alone, and those of other
//! clients may come between. Invariant: the first write of a watched key is conditional on the version that `WATCH` saw, so the usual
//! loop around one key loses no update.

use std::collections::HashMap;
use std::mem::take;

use tokio::time::Instant;

use super::strings::change;
use super::{Call, Class, Plan, Planned, Spec, reply};
use crate::model::edit::{Change, Edit, Guard, Ttl};
use crate::model::{Condition, Key, Version};
use crate::node::Operation;
use crate::resp::actor::Actor;
use crate::resp::error::{Answer, Error};
use crate::resp::parser::Command;
use crate::resp::reply::Reply;
use crate::runtime::SHORT_BYTES;

/// What a watched key takes besides its bytes.
const WATCHED_BYTES: usize = 128;

/// The transaction of one connection.
#[derive(Default)]
pub(crate) struct Transaction {
    /// The commands since `MULTI`. None before it.
    queued: Option<Vec<Command>>,
    /// Whether a command was refused since then.
    has_failed: bool,
    watched: Watched,
    queued_bytes: usize,
    /// When it has to be over, if it is long.
    pub(crate) deadline: Option<Instant>,
}

/// Keys, each with the version of the value that it had.
#[derive(Default)]
pub(crate) struct Watched {
    versions: HashMap<Key, Option<Version>>,
    bytes: usize,
}

impl Transaction {
    pub(crate) fn is_open(&self) -> bool {
        self.queued.is_some()
    }

    /// The memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched.bytes
    }

    /// Whether it counts as memory. It then has no more time than a long command.
    pub(crate) fn is_long(&self) -> bool {
        self.bytes() > SHORT_BYTES
    }

    /// Notes that a command was refused. An open transaction is then never done.
    pub(crate) fn fail(&mut self) {
        self.has_failed |= self.is_open();
    }

    pub(crate) fn queue(&mut self, command: Command, bytes_max: usize) -> Answer {
        if self.bytes() + command.weight() > bytes_max {
            self.fail();
            return Err(Error::new(format!(
                "the commands of a transaction may take {bytes_max} bytes together"
            )));
        }
        self.queued_bytes += command.weight();
        self.queued.get_or_insert_default().push(command.detached());
        Ok(Reply::Status("QUEUED"))
    }

    /// Watches more keys. One that is watched already keeps its version.
    pub(crate) fn watch(&mut self, more: Watched) {
        for (key, version) in more.versions {
            self.watched.versions.entry(key).or_insert_with_key(|key| {
                self.watched.bytes += key.as_bytes().len() + WATCHED_BYTES;
                version
            });
        }
    }
}

impl Watched {
    /// The versions that these keys have now.
    pub(crate) async fn read(actor: &Actor, keys: Vec<Key>) -> Result<Watched, Error> {
        let effects = actor.step(keys.iter().cloned().map(Operation::Get).collect()).await?;
        let versions = effects.into_iter().map(|effect| effect.entry.map(|entry| entry.version));
        Ok(Watched { versions: keys.into_iter().zip(versions).collect(), bytes: 0 })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub(crate) async fn is_unchanged(&self, actor: &Actor) -> Result<bool, Error> {
        Ok(Watched::read(actor, self.versions.keys().cloned().collect()).await?.versions == self.versions)
    }
}

/// Makes a write of a watched key conditional, and ends the watch of that key. Also returns whether it did.
pub(crate) fn guard(operation: Operation, watched: &mut Watched) -> (Operation, bool) {
    let version = operation.is_write().then(|| watched.versions.remove(operation.key())).flatten();
    let Some(version) = version else { return (operation, false) };
    let condition = version.map_or(Condition::Absent, |version| Condition::Versions(vec![version]));
    let guarded = match operation {
        Operation::Put(key, new, Condition::Always) => Operation::Put(key, new, condition),
        // A put has one condition, so that of `SET NX` becomes a guard.
        Operation::Put(key, new, _) => {
            let (guards, ttl) = (vec![Guard::Absent], Ttl::Set(new.ttl));
            Operation::Edit(key, Box::new(Edit { condition, guards, ttl, ..change(Change::Set(new.value)) }))
        }
        Operation::Delete(key, _) => Operation::Delete(key, condition),
        Operation::Edit(key, edit) => Operation::Edit(key, Box::new(Edit { condition, ..*edit })),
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
            Err(Error::fixed("EXECABORT", "Transaction discarded because of previous errors."))
        }
        Transaction { queued, watched, .. } => {
            let (queued, node) = (queued.unwrap_or_default(), &call.session.shared.edge.node);
            // Otherwise only its plain writes would take effect.
            if let Err(error) = node.check_quorum(&node.ring())
                && queued.iter().any(|command| needs_quorum(call, command, &watched))
            {
                call.session.shared.edge.count_failure(&error);
                return Err(error.into());
            }
            Ok(Plan::Exec(queued, watched))
        }
    }
}

/// Whether a queued command is more than a read or a plain write.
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
    let (transaction, bytes_max) = (&call.session.transaction, call.session.bounds().command_bytes);
    if transaction.is_open() {
        return Err(Error::new("WATCH inside MULTI is not allowed"));
    }
    if transaction.bytes() + call.command.weight() > bytes_max {
        return Err(Error::new(format!("the watched keys may take {bytes_max} bytes together")));
    }
    (1..call.len()).map(|number| call.key(number)).collect::<Result<_, _>>().map(Plan::Watch)
}

pub(super) fn unwatch(call: &mut Call<'_, '_>) -> Planned {
    (call.session.transaction.watched, call.session.transaction.deadline) = Default::default();
    reply(Reply::OK)
}
