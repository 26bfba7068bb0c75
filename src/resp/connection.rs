//! Serves one connection: reads, takes all commands that are whole, sends their replies together, and reads again.
//!
//! Invariant: a command that has begun to arrive has a deadline and counts as memory; a connection between two commands has neither.

use std::io;
use std::mem::take;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};

use super::Resp;
use super::actor::{Effects, check_results};
use super::commands::transaction::{Watched, guard};
use super::commands::{self, Plan, cluster};
use super::error::{Answer, Error};
use super::parser::{Command, Parser};
use super::pipeline::{Pipeline, Style};
use super::reply::Reply;
use super::session::Session;
use super::wire::Wire;
use crate::edge::{Caller, ConnectionState, Rejection, TimeoutStream};
use crate::node::Operation;
use crate::runtime::SHORT_BYTES;
use crate::security::Right;
use crate::telemetry::Limit;

/// After so many commands in a row, other connections have their turn.
const TURN_COMMANDS: usize = 512;
/// The most replies that a transaction keeps back while it can still be aborted.
const KEPT_BACK_MAX: usize = 16;

pub(super) struct Connection<'a> {
    session: Session<'a>,
    wire: Wire<'a>,
    parser: Parser,
    pipeline: Pipeline,
    /// The commands that were taken so far.
    taken: usize,
}

impl<'a> Connection<'a> {
    pub(super) fn new(resp: &'a Resp, stream: TimeoutStream, caller: &'a Caller) -> Connection<'a> {
        let (session, wire) = (Session::new(resp, caller), Wire::new(&resp.shared.edge, stream));
        Connection { session, wire, parser: Parser::default(), pipeline: Pipeline::default(), taken: 0 }
    }

    pub(super) async fn serve(mut self, state: &ConnectionState) -> io::Result<()> {
        while self.wire.read().await? {
            let _serving = state.begin();
            self.serve_input(state).await?;
            if self.session.is_over {
                return self.wire.close().await;
            }
            // Pools of Redis clients keep connections for hours, and many fail a command on one that was closed.
            state.set_may_idle(self.session.actor.is_ok());
        }
        Ok(())
    }

    /// Serves commands until nothing of another one or of a long transaction has arrived, or the connection is over.
    async fn serve_input(&mut self, state: &ConnectionState) -> io::Result<()> {
        let (mut deadline, mut answered) = (None, self.taken);
        loop {
            self.session.follow_keys();
            self.wire.may_read_ahead = self.session.actor.is_ok();
            self.wire.read_rest()?;
            self.take_all().await?;
            let left = self.wire.input.len();
            self.settle().await?;
            self.wire.flush().await?;
            self.wire.shrink(self.session.transaction.bytes());
            self.session.is_over |= state.take_closing();
            if self.wire.input.is_empty() && !self.session.transaction.is_long() || self.session.is_over {
                return Ok(());
            }
            if std::mem::replace(&mut answered, self.taken) != self.taken {
                deadline = None;
            }
            // More may have been read while the replies were sent.
            if self.wire.input.len() == left {
                Box::pin(self.read_on(&mut deadline)).await?;
            }
        }
    }

    /// Waits for more of a command that has begun to arrive, or of a long transaction.
    async fn read_on(&mut self, deadline: &mut Option<Instant>) -> io::Result<()> {
        let edge = &self.session.shared.edge;
        let (patience, limit) = match self.session.actor {
            Ok(_) => (edge.limits.body_timeout, Limit::BodyTime),
            Err(_) => (edge.limits.head_timeout, Limit::HeadTime),
        };
        let transaction = &mut self.session.transaction;
        let deadline = if transaction.is_long() { &mut transaction.deadline } else { deadline };
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + patience);
        if let Err(error) = self.wire.count(self.session.transaction.bytes()).await {
            return self.end_with(error.into()).await;
        }
        let Some(read) =
            timeout_at(deadline, self.wire.read()).await.ok().filter(|_| Instant::now() < deadline)
        else {
            edge.node.metrics().refuse(limit);
            return self.end_with(Rejection::HeadTime.into()).await;
        };
        self.session.is_over |= !read?;
        Ok(())
    }

    async fn take_all(&mut self) -> io::Result<()> {
        while !self.session.is_over {
            match self.parser.next(&mut self.wire.input, self.session.bounds()) {
                Ok(Some(command)) => match self.get_at_once(&command) {
                    Some(reply) => self.wire.send(&reply, self.session.dialect).await?,
                    None => self.take(command).await?,
                },
                Ok(None) => break,
                Err(error) => {
                    self.session.shared.edge.node.metrics().refuse(Limit::Malformed);
                    return Box::pin(self.end_with(error.into())).await;
                }
            }
            self.taken += 1;
            if self.taken.is_multiple_of(TURN_COMMANDS) {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Answers a `GET` without a plan, because a plan costs more than the read. Returns None for another command, for an error, and
    /// for a read that has to wait for an earlier command, another node or memory. Nothing was counted then.
    fn get_at_once(&self, command: &Command) -> Option<Reply> {
        let is_get = command.len() == 2 && command.get(0).eq_ignore_ascii_case(b"get");
        if !(is_get && self.pipeline.is_empty() && self.session.is_plain()) {
            return None;
        }
        let (actor, name) = (self.session.actor.as_ref().ok()?, command.get(1));
        actor.principal.check_prefix(Right::Read, name).ok()?;
        actor.edge.get_at_once(self.session.database.key(name).ok()?).map(Reply::from)
    }

    async fn take(&mut self, command: Command) -> io::Result<()> {
        let bytes = command.weight() + self.session.transaction.bytes();
        if bytes > SHORT_BYTES
            && let Err(error) = Box::pin(self.wire.count(bytes)).await
        {
            return Box::pin(self.end_with(error.into())).await;
        }
        // A client repeats a command after `MOVED`, which would change the order within a pipeline.
        let is_alone = self.pipeline.is_empty() && self.wire.input.is_empty();
        let moved = is_alone.then(|| cluster::moved(&mut self.session, &command)).flatten();
        let plan = moved.map_or_else(|| commands::plan(&mut self.session, command), Err);
        let style = self.session.next_style();
        match plan {
            Ok(Plan::Exec(commands, watched)) => Box::pin(self.exec(commands, watched, style)).await,
            plan => self.follow(plan, style).await,
        }
    }

    /// Has a plan carried out with the pipeline, or after it.
    async fn follow(&mut self, plan: Result<Plan, Error>, style: Style) -> io::Result<()> {
        match plan {
            Ok(Plan::Keys(operations, finish)) => {
                if !self.pipeline.takes(&operations) {
                    self.settle().await?;
                }
                self.pipeline.push(operations, finish, style);
                Ok(())
            }
            Ok(Plan::Reply(reply)) => self.answer(Ok(reply), style).await,
            Err(error) => self.answer(Err(error), style).await,
            Ok(plan) => {
                Box::pin(async {
                    self.settle().await?;
                    let answer = self.do_alone(plan).await;
                    self.answer(answer, style).await
                })
                .await
            }
        }
    }

    /// Sends an answer in its turn. Only a short one waits for that.
    async fn answer(&mut self, answer: Answer, style: Style) -> io::Result<()> {
        let is_short = !matches!(answer, Ok(Reply::Array(_) | Reply::Map(_) | Reply::Text(_)));
        if is_short && !self.pipeline.is_empty() && self.pipeline.takes(&[]) {
            self.pipeline.push_answer(answer, style);
            return Ok(());
        }
        if !self.pipeline.is_empty() {
            Box::pin(self.settle()).await?;
        }
        style.send(answer, &mut self.wire).await
    }

    async fn settle(&mut self) -> io::Result<()> {
        if self.pipeline.is_empty() {
            return Ok(());
        }
        self.pipeline.settle(&self.session.shared.edge, &mut self.wire).await
    }

    async fn end_with(&mut self, error: Error) -> io::Result<()> {
        self.session.is_over = true;
        self.answer(Err(error), Style::default()).await
    }

    /// Carries out a plan while nothing else is under way.
    async fn do_alone(&mut self, plan: Plan) -> Answer {
        match plan {
            Plan::Reply(reply) => Ok(reply),
            Plan::Alone(job) => job.await,
            Plan::Keys(operations, finish) => {
                finish(&mut self.session.actor()?.step(operations.into_vec()).await?.into_iter())
            }
            Plan::Watch(keys) => {
                let watched = Watched::read(self.session.actor()?, keys).await?;
                self.session.transaction.watch(watched);
                Ok(Reply::OK)
            }
            Plan::Exec(..) => Err(Error::new("EXEC inside MULTI is not allowed")),
        }
    }

    /// Does the commands of a transaction in their order, unless a watched key has changed. The first write of a watched key takes
    /// place only if that is still so; if it is the first write of all, its failure aborts the transaction.
    async fn exec(&mut self, commands: Vec<Command>, mut watched: Watched, style: Style) -> io::Result<()> {
        if !watched.is_empty() {
            self.settle().await?;
            match async { watched.is_unchanged(self.session.actor()?).await }.await {
                Ok(true) => {}
                other => return self.answer(other.map(|_| Reply::NullArray), style).await,
            }
        }
        let within = Style { is_in_transaction: true, ..style };
        let (mut kept_back, mut may_abort) = (vec![Ok(Reply::ArrayOf(commands.len()))], true);
        let mut commands = commands.into_iter();
        while !watched.is_empty()
            && let Some(command) = commands.next()
        {
            let plan = commands::plan(&mut self.session, command);
            let writes = plan.as_ref().is_ok_and(Plan::may_write);
            match self.do_watched(plan, &mut watched).await {
                Err(Conflict { is_first: true }) if may_abort => {
                    return self.answer(Ok(Reply::NullArray), style).await;
                }
                Err(_) => kept_back
                    .push(Err(Error::new("a watched key has changed while the transaction was under way"))),
                Ok(answer) => kept_back.push(answer),
            }
            may_abort &= !writes && kept_back.len() <= KEPT_BACK_MAX;
            if !may_abort {
                self.answer_all(take(&mut kept_back), within).await?;
            }
        }
        self.answer_all(kept_back, within).await?;
        for command in commands {
            let plan = commands::plan(&mut self.session, command);
            self.follow(plan, within).await?;
        }
        Ok(())
    }

    async fn answer_all(&mut self, answers: Vec<Answer>, style: Style) -> io::Result<()> {
        for answer in answers {
            self.answer(answer, style).await?;
        }
        Ok(())
    }

    /// Carries out one command of a transaction. The watched keys that it writes are watched no more.
    async fn do_watched(
        &mut self,
        plan: Result<Plan, Error>,
        watched: &mut Watched,
    ) -> Result<Answer, Conflict> {
        let (operations, finish) = match plan {
            Ok(Plan::Keys(operations, finish)) => (operations, finish),
            Ok(plan) => return Ok(self.do_alone(plan).await),
            Err(error) => return Ok(Err(error)),
        };
        let (operations, are_watched): (Vec<Operation>, Vec<bool>) =
            operations.into_iter().map(|operation| guard(operation, watched)).unzip();
        let (edge, operations) = (&self.session.shared.edge, Arc::new(operations));
        let Effects { results, .. } = Effects::of(edge, &operations).await;
        let mut effects = results.iter().zip(are_watched);
        if effects
            .any(|(result, is_watched)| is_watched && result.as_ref().is_ok_and(|effect| effect.is_refused))
        {
            let is_first =
                results.iter().all(|result| result.as_ref().is_ok_and(|effect| !effect.is_written));
            return Err(Conflict { is_first });
        }
        Ok(check_results(edge, &operations, &results)
            .and_then(|()| finish(&mut results.into_iter().flatten())))
    }
}

/// A watched key has changed before its write.
struct Conflict {
    /// Whether the command has written no other key either.
    is_first: bool,
}
