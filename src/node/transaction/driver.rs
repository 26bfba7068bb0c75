//! Runs the commands of an [`Exec`], or of a group of them, in a [`Transaction`], until one run
//! commits.
//!
//! Invariant: a member of a group gets the result that it would get alone. If that is in doubt, the
//! group ends without an effect.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::eval::Eval;
use super::exec::{Client, Exec, Item, Keyless};
use super::groups::{self, Busy};
use super::{Stop, Transaction};
use crate::commands::{Call, Error, Reply};
use crate::lua::{Request, Step};
use crate::node::batch::Finished;
use crate::node::error::NodeError;
use crate::node::operation::Done;
use crate::pubsub::Message;
use crate::replication::transaction::Mode;
use crate::replication_driver::{Claim, Outcome};
use crate::scripts::Reach;
use crate::types::{Database, Key, is_injected};

pub(super) struct Driver {
    transaction: Transaction,
    /// How scripts lock their keys.
    mode: Mode,
    replies: Vec<Reply>,
    /// What waits for the commit, each with the place of its reply unless a script has published
    /// it.
    messages: Vec<(Message, Option<usize>)>,
    /// For a script without keys, which publishes at once, the replies to its messages so far.
    published: Option<Vec<Reply>>,
    /// Whether a script has called a command without keys.
    has_left_slot: bool,
    /// Whether it has yet to check if its keys are busy.
    may_join: bool,
    /// The keys that it has marked as busy.
    busy: Option<Busy>,
}

/// How a [`Driver`] has ended.
pub(super) enum Ending {
    /// The result of each member.
    Finished(Vec<Finished>),
    /// Nothing has run, because another transaction of this node is writing the key.
    Busy(Key),
    /// Nothing was written, and each member must run alone.
    Alone,
}

/// How an attempt has ended, unless it has stopped early.
enum Attempt {
    Committed { is_degraded: bool },
    Busy(Key),
}

impl Driver {
    /// A single member that `may_join` waits for a group if one of its keys is busy.
    pub(super) fn new(members: &[Exec], may_join: bool) -> Driver {
        let mut scripts = members.iter().flat_map(Exec::scripts);
        Driver {
            transaction: Transaction::new(members),
            mode: if scripts.any(|eval| eval.invocation.may_write()) {
                Mode::Exclusive
            } else {
                Mode::Shared
            },
            replies: Vec::new(),
            messages: Vec::new(),
            published: None,
            has_left_slot: false,
            may_join,
            busy: None,
        }
    }

    pub(super) async fn run(mut self, members: &mut [Exec]) -> Ending {
        let is_divisible = members.len() > 1 && !is_injected("group-shares-errors");
        let result = match self.complete(members).await {
            Ok(Attempt::Committed { is_degraded }) => Ok(is_degraded),
            Ok(Attempt::Busy(key)) => return Ending::Busy(key),
            Err(Stop::Failed(NodeError::TooLarge(_) | NodeError::OutOfMemory)) if is_divisible => {
                return Ending::Alone;
            }
            Err(Stop::Failed(error)) => Err(error),
            Err(Stop::Alone | Stop::Restart) => return Ending::Alone,
        };

        let stale = self.transaction.workspace.take_stale_keys();
        let finished = self.finish(members, &result);
        if result.is_err() && !stale.is_empty() {
            Box::pin(Driver::delete(&members[0], stale)).await;
        }
        Ending::Finished(finished)
    }

    /// Deletes the keys that an undone `exec` was to replace, as an oversized `SET` alone does.
    async fn delete(exec: &Exec, keys: Vec<Key>) {
        let mut deletes = [Exec::new(
            exec.coordinator.clone(),
            exec.share.clone(),
            true,
        )];
        for key in keys {
            deletes[0].push_call(Call::new("del", key, []));
        }
        // The client gets an error either way.
        let _ = Driver::new(&deletes, false).complete(&mut deletes).await;
    }

    /// Repeats the attempt for as long as it must restart.
    async fn complete(&mut self, members: &mut [Exec]) -> Result<Attempt, Stop> {
        self.transaction.check_serving().await?;
        loop {
            match self.attempt(members).await {
                Err(Stop::Restart) => self.transaction.restart().await?,
                result => return result,
            }
        }
    }

    async fn attempt(&mut self, members: &mut [Exec]) -> Result<Attempt, Stop> {
        let mut claims = Vec::new();
        for exec in &*members {
            self.claim(exec, &mut claims);
        }

        loop {
            if let Err(key) = self.enter(&mut members[0], &claims) {
                return Ok(Attempt::Busy(key));
            }
            self.run_once(members, claims).await?;

            let workspace = &mut self.transaction.workspace;
            // Without keys, there is no commit to wait for, so the script can learn the number of
            // receivers.
            if matches!(members[0].items[..], [Item::Script(_)])
                && workspace.keys().next().is_none()
                && !self.messages.is_empty()
            {
                self.published = Some(Vec::new());
                self.may_join = false;
            } else if !workspace.is_trial() {
                break;
            }

            let mode = self.mode;
            let assumed = workspace.rewind().into_iter();
            claims = Vec::from_iter(assumed.map(|(key, is_read)| Claim { key, mode, is_read }));
        }

        if let [exec] = &*members
            && let [Item::Script(eval)] = &exec.items[..]
        {
            let needs_transaction = self.has_left_slot
                || !self.messages.is_empty()
                || self.transaction.workspace.spans_slots();
            let reach = if needs_transaction {
                Reach::Cluster
            } else {
                Reach::Varying
            };
            eval.note_reach(&exec.coordinator, reach);
        }
        let is_degraded = self.commit().await?;
        Ok(Attempt::Committed { is_degraded })
    }

    /// Locks further keys, and runs all commands.
    async fn run_once(&mut self, members: &mut [Exec], claims: Vec<Claim>) -> Result<(), Stop> {
        self.replies.clear();
        self.messages.clear();
        self.transaction.begin_run(claims).await?;

        let workspace = &self.transaction.workspace;
        let mut watched = members[0].watched.iter();
        if watched.any(|(key, version)| workspace.watched_version(key) != Some(*version)) {
            let reason = "a watched key has changed".into();
            return Err(NodeError::PreconditionFailed(reason).into());
        }

        for exec in members {
            let is_plain = exec.command_count() == 1;
            for item in &mut exec.items {
                let before = self.replies.len();
                let may_abort = !is_plain && !matches!(item, Item::Ready(_));
                self.execute(item, &exec.calls).await?;

                let mut replies = self.replies[before..].iter();
                if may_abort && let Some(limit) = replies.find_map(Reply::exceeded_limit) {
                    return Err(NodeError::TooLarge(limit.into()).into());
                }
            }
        }
        Ok(())
    }

    /// Adds the keys that are known in advance.
    fn claim(&self, exec: &Exec, claims: &mut Vec<Claim>) {
        let mode = self.mode;
        let claim = |key: &Key, mode, is_read| Claim {
            key: key.clone(),
            mode,
            is_read,
        };

        claims.reserve(exec.calls.len());
        claims.extend(exec.likely.iter().map(|key| claim(key, mode, true)));
        claims.extend(exec.watched.keys().map(|key| claim(key, mode, false)));

        for call in &exec.calls {
            let (read, written) = (call.read_keys(), call.written_keys());
            claims.extend(read.iter().map(|key| claim(key, mode, true)));
            claims.extend(written.iter().map(|key| claim(key, Mode::Exclusive, false)));
            if read.is_empty() && written.is_empty() {
                claims.extend(call.keys().iter().map(|key| claim(key, mode, false)));
            }
        }
    }

    /// Before the first locks, marks their keys as busy. Returns a key that is busy already, for
    /// whose group `exec` must wait instead.
    fn enter(&mut self, exec: &mut Exec, claims: &[Claim]) -> Result<(), Key> {
        if !claims.is_empty()
            && mem::take(&mut self.may_join)
            && claims.len() <= groups::KEYS_MAX
            && claims.iter().any(|claim| claim.mode == Mode::Exclusive)
            && !self.has_left_slot
        {
            if exec.calls.is_empty() {
                exec.likely = claims.iter().map(|claim| claim.key.clone()).collect();
            }
            self.busy = Some(exec.share.groups.enter(claims)?);
        }
        Ok(())
    }

    /// `result` says whether the commit is degraded. The first member reports the statistics of
    /// all.
    fn finish(self, members: &mut [Exec], result: &Result<bool, NodeError>) -> Vec<Finished> {
        let (mut workspace, memory, waited_for) = self.transaction.finish();
        let memory = Arc::new(memory);
        let is_written = workspace.has_writes();
        let mut tally = mem::take(workspace.tally());
        let largest = workspace.largest_key().cloned();
        let mut keys = workspace.into_keys();
        let mut replies = self.replies.into_iter();

        let finish = |exec: &mut Exec| {
            let mut report = exec.report();
            report.memory.1 = Some(memory.clone());
            report.waited_for.clone_from(&waited_for);
            report.largest.clone_from(&largest);
            let result = result.clone().map(|degraded| {
                report.keys = mem::take(&mut keys);
                tally.append(mem::take(&mut exec.tally));
                let outcome = Outcome::Ran {
                    replies: replies.by_ref().take(exec.command_count()).collect(),
                    is_written,
                    degraded,
                    tally: mem::take(&mut tally),
                };
                let node_id = exec.coordinator.id.clone();
                Done { outcome, node_id }
            });
            Finished::of(result, report)
        };
        members.iter_mut().map(finish).collect()
    }

    async fn execute(&mut self, item: &mut Item, calls: &[Call]) -> Result<(), Stop> {
        let reply = match item {
            Item::Script(eval) => match eval.load(&self.transaction.coordinator).await {
                Ok(()) => Box::pin(self.run_script(eval)).await?,
                Err(error) => Reply::Error(error),
            },
            _ if self.transaction.workspace.is_trial() => return Ok(()),
            Item::Calls(range) => {
                let calls = &calls[range.clone()];
                return self.transaction.run(calls, &mut self.replies).await;
            }
            Item::Publish(message) => {
                let place = Some(self.replies.len());
                self.messages.push((Message::clone(message), place));
                Reply::Null
            }
            Item::Keyspace(client, database, command) => {
                self.transaction.workspace.end_trials();
                Box::pin(self.run_keyless(&**client, *database, command)).await?
            }
            Item::Job(job) => {
                let reply = as_reply(job.get_mut().await);
                *item = Item::Ready(reply.clone());
                reply
            }
            Item::Ready(reply) => reply.clone(),
        };

        if !self.transaction.workspace.is_trial() {
            self.transaction.count_output(reply.size().memory_bytes())?;
            self.replies.push(reply);
        }
        Ok(())
    }

    async fn run_script(&mut self, eval: &Eval) -> Result<Reply, Stop> {
        let client = &*eval.client;
        let invocation = eval.invocation.clone();
        let defers_messages = self.published.is_none();
        let mut script = self.transaction.begin_script(invocation, defers_messages);
        let mut reply = Reply::Null;
        let mut sent = 0;

        let reply = loop {
            let resumed = self.transaction.resume(&mut script, self.mode, reply);
            let request = match resumed.await? {
                Step::Request(request) => request,
                Step::Done(reply) => break reply,
            };

            self.has_left_slot = true;
            reply = match self.published.as_mut().filter(|_| request.is_publish()) {
                Some(published) => {
                    if sent == published.len() {
                        let messages = vec![message_of(client, &request)?];
                        let result = self.transaction.publish(messages).await.remove(0);
                        published.push(receivers(result));
                    }
                    sent += 1;
                    published[sent - 1].clone()
                }
                None => {
                    self.run_keyless(client, request.database, &request.arguments)
                        .await?
                }
            };
        };

        if !self.transaction.workspace.is_trial() {
            for request in script.messages.iter().flatten() {
                self.messages.push((message_of(client, request)?, None));
            }
        }
        Ok(reply)
    }

    /// Runs a command without keys as if the client had sent it. If the cluster fails it, the
    /// transaction fails.
    async fn run_keyless(
        &mut self,
        client: &dyn Client,
        database: Database,
        command: &[Bytes],
    ) -> Result<Reply, Stop> {
        let uncommitted = self.transaction.workspace.uncommitted();
        let result = match client.plan(database, uncommitted, command) {
            Ok(Keyless::Flush(scopes, flush)) => {
                self.transaction.note_flush(&scopes);
                flush.await.map(|()| Reply::OK)
            }
            Ok(Keyless::Read(job)) => job.await.map_err(|error| match &*error.code {
                Error::TOO_LARGE => NodeError::TooLarge(error.message.into()),
                _ => NodeError::Undecided(error.message.into()),
            }),
            Err(error) => return Ok(Reply::Error(error)),
        };
        self.transaction.deadline.progress();
        Ok(result?)
    }

    /// Returns whether the write is degraded.
    async fn commit(&mut self) -> Result<bool, Stop> {
        let (messages, places): (Vec<_>, Vec<_>) =
            mem::take(&mut self.messages).into_iter().unzip();
        let (sender, mut results) = oneshot::channel();
        let publish = (!messages.is_empty()).then(|| {
            let published = self.transaction.publish(messages);
            published.map(|results| _ = sender.send(results)).boxed()
        });
        let is_degraded = self.transaction.commit(publish).await?;

        for (place, result) in places
            .into_iter()
            .zip(results.try_recv().unwrap_or_default())
        {
            match (place, result) {
                (Some(place), result) => self.replies[place] = receivers(result),
                (None, Ok(_)) => {}
                (None, Err(error)) => {
                    let reason = format!(
                        "the script's writes were applied, but a message was not published: {error}"
                    );
                    return Err(NodeError::ForwardFailed(reason).into());
                }
            }
        }
        Ok(is_degraded)
    }
}

/// A client must not retry a transaction for the error of one command.
fn as_reply(result: Result<Reply, Error>) -> Reply {
    result.unwrap_or_else(|error| Reply::Error(error.non_retryable()))
}

/// Returns the reply to a `PUBLISH`.
fn receivers(result: Result<usize, NodeError>) -> Reply {
    as_reply(result.map(Reply::count).map_err(Error::from))
}

/// Returns the message of a script's `PUBLISH`, which has been authorized.
fn message_of(
    client: &dyn Client,
    Request { arguments, .. }: &Request,
) -> Result<Message, NodeError> {
    client.check_message(Message {
        is_sharded: arguments[0].eq_ignore_ascii_case(b"spublish"),
        channel: arguments[1].clone(),
        payload: arguments[2].clone(),
    })
}
