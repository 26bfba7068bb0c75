//! Runs a blocking command. A pop probes its keys, pops the first that has an element for this
//! client, or sleeps. [`Waiter`] decides whose turn it is. `XREAD` takes nothing, so it needs no turn:
//! it watches its keys, reads them, and sleeps.
//!
//! A sleeping client holds no request number, lock or place in `--max-requests`. A probe or a pop
//! that has certainly failed is repeated, so the client sees nothing of a failover.
//!
//! Invariants:
//! - The client is checked just before each pop. An element is never pushed back, because it could
//!   outlive a flush.
//! - Neither the timeout nor a shutdown cancels a pop in flight.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};

use super::commands::{data, first};
use super::error::{CommandResult, read_error};
use super::requester::Requester;
use super::session::Session;
use super::wire::{InputEnd, Wire};
use super::{pushes, results, tracking};
use crate::commands::{BlockingPop, Call, Error, Program, Reply, StreamRead};
use crate::edge::ConnectionState;
use crate::feed::{Turn, Waiter, Watcher};
use crate::node::{Action, Done, Finished, NodeError, Operation, Order, Outcome};
use crate::types::{Key, is_injected};

/// How long the pushes to a client may hold up the waiters behind it.
const PUSH_TIMEOUT: Duration = Duration::from_millis(200);

const NO_MEMORY: Error = Error::from_static(
    Error::TOO_LARGE,
    "cannot wait: the commands that follow do not fit in memory (--max-body-memory)",
);

/// The delay after a read that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A command that waits.
pub(super) enum Blocking {
    Pop(BlockingPop),
    Read(StreamRead),
}

/// A connection during a blocking command.
pub(super) struct Blocked<'a, 's> {
    session: &'a mut Session<'s>,
    wire: &'a mut Wire,
    state: &'a ConnectionState,
    /// The time of the latest probes and pop.
    elapsed: Duration,
    has_slept: bool,
}

impl<'a, 's> Blocked<'a, 's> {
    pub(super) fn new(
        session: &'a mut Session<'s>,
        wire: &'a mut Wire,
        state: &'a ConnectionState,
    ) -> Blocked<'a, 's> {
        Blocked {
            session,
            wire,
            state,
            elapsed: Duration::ZERO,
            has_slept: false,
        }
    }

    /// Returns the reply, and the time that it has taken apart from waiting. If the session is
    /// closing afterwards, nothing was popped, and the client must get no reply.
    pub(super) async fn run(mut self, command: Blocking) -> io::Result<(CommandResult, Duration)> {
        // A client that does not read must not hold up the waiters behind it.
        self.wire.flush().await?;
        let result = match (self.session.requester().cloned(), command) {
            (Ok(requester), Blocking::Pop(pop)) => self.pop(&requester, &pop).await?,
            (Ok(requester), Blocking::Read(read)) => self.read(&requester, read).await?,
            (Err(error), _) => Err(error),
        };
        Ok((result, self.elapsed))
    }

    async fn pop(&mut self, requester: &Requester, pop: &BlockingPop) -> io::Result<CommandResult> {
        let Requester { edge, tenant, .. } = requester;
        edge.node.metrics.blocking_pops.inc();

        let deadline = deadline_after(pop.timeout);
        let has_timed_out = || deadline.is_some_and(|at| at <= Instant::now());
        let caller = self.session.caller;
        let (mut blocked, mut queued) = (None, None);
        loop {
            let enqueue = || edge.node.waiter(pop, &tenant.subscribers.subscriptions);
            let mut waiter = match queued.map_or_else(enqueue, Ok) {
                Ok(waiter) => waiter,
                Err(error) => return Ok(Err(error.into())),
            };
            let is_last = has_timed_out();
            if let Some(result) = self.attempt(requester, pop, &mut waiter, is_last).await {
                return Ok(result);
            }
            if is_last {
                return Ok(Ok(Reply::NullArray));
            }

            blocked.get_or_insert_with(|| caller.block());
            let until = waiter.next_probe().into_iter().chain(deadline).min();
            queued = self.sleep(waiter, Waiter::poll_woken, until).await?;
            if let Some(result) = self.check_client(pop.call()) {
                return Ok(result);
            }
        }
    }

    async fn read(
        &mut self,
        requester: &Requester,
        mut read: StreamRead,
    ) -> io::Result<CommandResult> {
        let Requester { edge, tenant, .. } = requester;
        let account = &tenant.subscribers.subscriptions;
        let watcher = match edge.node.feed.watcher_of(read.call().keys(), account) {
            Ok(watcher) => watcher,
            Err(error) => return Ok(Err(NodeError::from(error).into())),
        };

        let deadline = deadline_after(read.timeout);
        let caller = self.session.caller;
        let mut blocked = None;
        loop {
            let is_last = deadline.is_some_and(|at| at <= Instant::now());
            watcher.drain().for_each(drop);
            watcher.watch(read.call().keys());
            let retry_at = match self.read_once(requester, &mut read).await {
                Some(Ok(Reply::NullArray)) => None,
                // As for a pop. With further keys, the error would hide their entries.
                Some(Err(error))
                    if error == Error::WRONG_TYPE
                        && self.has_slept
                        && read.call().keys().len() == 1 =>
                {
                    None
                }
                Some(result) => return Ok(result),
                None => Some(Instant::now() + RETRY_DELAY),
            };
            if is_last || self.session.is_closing {
                return Ok(Ok(Reply::NullArray));
            }

            blocked.get_or_insert_with(|| caller.block());
            let until = retry_at.into_iter().chain(deadline).min();
            let has_fired = |watcher: &&Watcher, context: &Context<'_>| watcher.poll_fired(context);
            self.sleep(&watcher, has_fired, until).await?;
            if let Some(result) = self.check_client(read.call()) {
                return Ok(result);
            }
        }
    }

    /// Reads the streams, after replacing each `$` with an ID. Returns `None` if that has failed, and
    /// is worth repeating.
    async fn read_once(
        &mut self,
        requester: &Requester,
        read: &mut StreamRead,
    ) -> Option<CommandResult> {
        self.elapsed = Duration::ZERO;
        let Requester { edge, tenant, .. } = requester;
        let program = |call| Ok(Program::new(call, edge.node.clock.wall())?.into());
        let lookups: Result<Vec<Operation>, Error> = read.lookups().map(program).collect();
        let action = match lookups {
            Ok(lookups) if !lookups.is_empty() => Ok(Action::Each(lookups)),
            _ => data::action(requester, read.call().clone()),
        };
        let is_lookup = matches!(action, Ok(Action::Each(_)));
        let mut finished = match action {
            Ok(action) => self.execute(requester, action).await,
            Err(error) => return Some(Err(error)),
        };

        match finished
            .results
            .iter()
            .find_map(|result| result.as_ref().err())
        {
            Some(error) if error.may_be_applied() || is_transient(error) => None,
            Some(error) => Some(self.fail(error.clone())),
            None if is_lookup => {
                let reply = |done: Done| results::replies(done.outcome).remove(0);
                read.resolve(finished.results.into_iter().flatten().map(reply));
                Box::pin(self.read_once(requester, read)).await
            }
            None => Some(results::reply(edge, tenant, &mut finished, Box::new(first))),
        }
    }

    /// Probes the keys that are due, and pops one if it can. Returns the reply if the command is
    /// over. At its timeout, a waiter pops even out of turn.
    async fn attempt(
        &mut self,
        requester: &Requester,
        pop: &BlockingPop,
        waiter: &mut Waiter,
        is_last: bool,
    ) -> Option<CommandResult> {
        self.elapsed = Duration::ZERO;
        let (indexes, probes): (Vec<_>, Vec<_>) = waiter
            .probes(is_last)
            .into_iter()
            .map(|(index, key, ticket)| (index, Operation::Probe(key, Box::new(ticket))))
            .unzip();
        if probes.is_empty() {
            return None;
        }
        let probed = self.execute(requester, Action::Each(probes)).await;

        let mut turns = Vec::new();
        let results = probed.operations.iter().zip(probed.results);
        for (index, (probe, result)) in indexes.into_iter().zip(results) {
            let turn = match result.map(|done| done.outcome) {
                Ok(Outcome::Probed(probed)) => waiter.record(index, Some(probed)),
                Ok(_) => waiter.record(index, None),
                Err(error) if error.may_be_applied() || is_transient(&error) => {
                    waiter.retry(index);
                    continue;
                }
                Err(error) => return Some(self.fail(error)),
            };
            turns.push((index, probe.key(), turn));
        }

        // A command that ends anyway keeps the priority of its keys. The others' claim may be stale.
        let is_ending = is_last
            || turns.iter().any(|(.., turn)| match turn {
                Turn::Pop => true,
                Turn::WrongType => !self.has_slept,
                Turn::Others | Turn::Empty => false,
            });
        for (index, key, turn) in turns {
            match turn {
                Turn::WrongType if !self.has_slept => return Some(Err(Error::WRONG_TYPE)),
                Turn::Pop => {}
                Turn::Others if is_ending => {}
                Turn::Empty if is_injected("pop-without-probe") => {}
                Turn::Others | Turn::Empty | Turn::WrongType => continue,
            }
            if let Some(result) = self.check_client(pop.call()) {
                return Some(result);
            }
            match self.take(requester, pop, key).await {
                Some(Ok(Reply::Null | Reply::NullArray)) => {}
                Some(result) => return Some(result),
                None => waiter.retry(index),
            }
        }
        None
    }

    /// Pops `source`. Returns `None` if that has certainly failed, and is worth repeating.
    async fn take(
        &mut self,
        requester: &Requester,
        pop: &BlockingPop,
        source: &Key,
    ) -> Option<CommandResult> {
        let action = match data::action(requester, pop.pop(source)) {
            Ok(action) => action,
            Err(error) => return Some(Err(error)),
        };
        let mut finished = self.execute(requester, action).await;
        tracking::note_writes(self.session, || finished.written_slots());

        match &finished.results[0] {
            Err(error) if is_transient(error) => return None,
            Err(error) if error.may_be_applied() && is_injected("ambiguous-pop-is-repeated") => {
                return None;
            }
            _ => {}
        }
        let Requester { edge, tenant, .. } = requester;
        Some(results::reply(edge, tenant, &mut finished, Box::new(first)))
    }

    async fn execute(&mut self, requester: &Requester, action: Action) -> Finished {
        let Requester { edge, tenant, .. } = requester;
        let keys = action.key_count();
        let finished = edge.run(tenant, Order::ByKey, [action], keys).next().await;
        self.elapsed += finished.elapsed;
        finished
    }

    /// Sends pushes until there may be something to do. Returns the waiter, unless the client has lost
    /// its place because it does not read them.
    async fn sleep<W>(
        &mut self,
        waiter: W,
        poll_woken: fn(&W, &Context<'_>) -> Poll<()>,
        until: Option<Instant>,
    ) -> io::Result<Option<W>> {
        // The waiter has the memory of its keys.
        self.wire.shrink(self.session.transaction.bytes());
        self.has_slept = true;

        loop {
            let session = &*self.session;
            // Whatever closes a connection or checks its timeouts also polls it.
            let must_check = |_: &mut Context<'_>| {
                let requester = session.requester.as_ref();
                let authorizer = &session.shared.edge.authorizer;
                let is_valid = requester.is_ok_and(|own| authorizer.is_still_valid(&own.principal));
                if is_valid && !self.state.is_closing() {
                    Poll::Pending
                } else {
                    Poll::Ready(())
                }
            };

            tokio::select! {
                biased;
                () = poll_fn(must_check) => break,
                _ = self.wire.read_ahead(), if !is_injected("pop-for-gone-client") => break,
                () = poll_fn(|context| poll_woken(&waiter, context)) => break,
                Some(()) = OptionFuture::from(until.map(sleep_until)) => break,
                () = pushes::ready(session) => {}
            }
            let mut sending = pin!(pushes::send(self.session, self.wire));
            if let Ok(sent) = timeout(PUSH_TIMEOUT, &mut sending).await {
                sent?;
            } else {
                drop(waiter);
                return sending.await.map(|()| None);
            }
        }

        self.wire.turn().await;
        self.session.arrived = Some(self.session.shared.edge.node.clock.now());
        Ok(Some(waiter))
    }

    /// Ends the command if the client has gone or has lost its rights, or if the node closes the
    /// connection.
    fn check_client(&mut self, call: &Call) -> Option<CommandResult> {
        let input = unconstrained(self.wire.read_ahead()).now_or_never();
        let has_gone = input == Some(InputEnd::Closed) && !is_injected("pop-for-gone-client");
        if has_gone || self.state.is_closing() || self.session.client.is_killed() {
            self.session.is_closing = true;
            return Some(Ok(Reply::NullArray));
        }
        // Behind unread input, the end of the connection would go unnoticed.
        if input == Some(InputEnd::NoMemory) {
            return Some(Err(NO_MEMORY));
        }

        if !self.session.refresh_auth() {
            return None;
        }
        let requester = self.session.requester();
        let allowed = requester.and_then(|requester| requester.check_call(call));
        allowed.err().map(Err)
    }

    /// A node that loses its quorum disconnects its waiters, so that they find one that serves.
    fn fail(&mut self, error: NodeError) -> CommandResult {
        if self.has_slept && matches!(error, NodeError::NoQuorum(_)) {
            self.session.is_closing = true;
            return Ok(Reply::NullArray);
        }
        self.session.shared.edge.count_failure(&error);
        Err(read_error(error))
    }
}

fn deadline_after(timeout: Option<Duration>) -> Option<Instant> {
    timeout.and_then(|time| Instant::now().checked_add(time))
}

/// Whether nothing has changed, and another attempt at this node may succeed.
fn is_transient(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::Overloaded(_) | NodeError::Undecided(_) | NodeError::NodeNotFound(_)
    )
}
