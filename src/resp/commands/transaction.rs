//! `MULTI`, `EXEC` and `WATCH`: the state of a connection's transaction. [`Exec`] executes it.

use std::collections::BTreeMap;
use std::mem::take;

use tokio::time::Instant;

use super::data::{on_key, parse};
use super::{Call, Plan, Planned, Spec, plan, reply};
use crate::commands::{Error, Program, Reply, Workspace};
use crate::resp::exec::Exec;
use crate::resp::parser::Command;
use crate::resp::record::Received;
use crate::resp::requester::Requester;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::{Condition, Key, Version};

/// The memory overhead of each watched key. The nodes of a tree can be half empty.
const WATCH_OVERHEAD_BYTES: usize = size_of::<(Key, Option<Version>)>() * 2;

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
    queued_bytes: usize,
    /// The additional memory that the queued commands take once `EXEC` has arrived.
    execution_bytes: usize,
    /// The time by which the client must finish sending a large transaction.
    pub(crate) deadline: Option<Instant>,
}

/// The watched keys, each with its version at the time of `WATCH`.
#[derive(Default)]
pub(crate) struct Watched {
    versions: BTreeMap<Key, Option<Version>>,
    bytes: usize,
}

impl MultiState {
    pub(crate) fn is_open(&self) -> bool {
        self.queued.is_some()
    }

    /// The memory used by queued commands and watched keys.
    pub(crate) fn bytes(&self) -> usize {
        self.queued_bytes + self.watched.bytes
    }

    /// Returns whether the transaction is large enough to count against the memory budget. The
    /// client must finish sending a large transaction by a deadline, so that it cannot hold the
    /// memory indefinitely.
    pub(crate) fn is_large(&self) -> bool {
        self.bytes() > SMALL_VALUE_BYTES
    }

    pub(crate) fn execution_bytes(&self) -> usize {
        self.execution_bytes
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
            self.queued
                .get_or_insert_default()
                .push((spec, command.detached()));
        }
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
        let wall = requester.edge.node.clock.wall();
        let reads = keys
            .iter()
            .map(|key| on_key("metadata", key.clone(), &[], wall));
        let versions = requester
            .execute(reads.collect())
            .await?
            .into_iter()
            .map(|reply| version(&reply));
        Ok(Watched {
            versions: keys.into_iter().zip(versions).collect(),
            bytes: 0,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.versions.keys()
    }

    /// Returns whether the keys, which `workspace` has locked, still have the versions that `WATCH`
    /// read.
    pub(crate) fn is_unchanged(&self, workspace: &Workspace) -> bool {
        self.versions
            .iter()
            .all(|(key, version)| workspace.stored_version(key) == *version)
    }

    /// Makes `program` depend on the keys, which must be in its slot.
    pub(crate) fn guard(&self, program: &mut Program) {
        for (key, version) in &self.versions {
            program.watch(
                key.clone(),
                version.map_or(Condition::Absent, |version| {
                    Condition::Versions(vec![version])
                }),
            );
        }
    }
}

/// Returns the version in the reply to `metadata`.
fn version(reply: &Reply) -> Option<Version> {
    if let Reply::Metadata(entry) = reply {
        Some(entry.version)
    } else {
        None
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
    let database = call.session.database;
    let planned = plan_all(call, queued.unwrap_or_default(), watched);
    if planned.is_err() {
        call.session.database = database;
    }
    planned
}

fn plan_all(
    exec: &mut Call<'_, '_>,
    queued: Vec<(&'static Spec, Command)>,
    watched: Watched,
) -> Planned {
    let mut transaction = Exec::new(exec.session.shared, exec.requester()?, watched);
    let session = &mut *exec.session;

    for (spec, command) in queued {
        if spec.data.is_some() {
            let parsed = parse(&Call {
                spec,
                command: &command,
                session,
            });
            match parsed.and_then(|call| session.requester()?.check_call(&call).map(|()| call)) {
                Ok(call) => transaction.push_call(call),
                Err(error) => transaction.push(Err(error))?,
            }
        } else if matches!(
            spec.name,
            "scan" | "keys" | "dbsize" | "randomkey" | "flushdb" | "flushall"
        ) {
            transaction.push_keyspace(session.detach()?, session.database, command)?;
        } else {
            transaction.push(plan(session, spec, &command))?;
        }
    }

    transaction.into_plan()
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
    (1..call.len())
        .map(|index| call.key(index))
        .collect::<Result<_, _>>()
        .map(Plan::Watch)
}

pub(super) fn unwatch(call: &mut Call<'_, '_>) -> Planned {
    call.session.transaction = MultiState::default();
    reply(Reply::OK)
}
