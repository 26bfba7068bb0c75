//! Routes an operation to an owner of its key, and to the next owner if that one does not answer.
//!
//! This node serves a read itself if it owns the key and holds the read leases (see [`Placement`](crate::node::leases::placement)). Every other
//! operation goes to the primary. If the first owner is gone, silent, or may lack a write, the coordinator starts a
//! *failover*: it asks all owners, gives the newest record to the first one that answers, and has that one act. A conditional write
//! waits instead until a primary can decide it. Invariant: the deadline of the request bounds every step, and [`SILENCE`] bounds
//! every wait for a node that does not answer.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::link::SILENCE;
use crate::model::{NodeId, Record, Ring, is_planted};
use crate::node::error::{Failure, ambiguous, unexpected};
use crate::node::message::{Reply, Request, RequestContext};
use crate::node::replicas::read_repair::Replies;
use crate::node::{Done, Node, NodeError, Operation, Outcome};
use crate::runtime::Now;
use crate::telemetry::Route;

/// Pause before a failover asks again, if no owner could act because the ring is about to change or a lease to run out. The
/// pause doubles each time, from the first value up to the second, so that requests that wait together do not overload the
/// nodes.
const PAUSE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(100)];
/// How long before its deadline a read returns the newest record that was found, if the answers are not conclusive.
const LAST_WORD: Duration = Duration::from_millis(400);

pub(crate) type Routed = Result<(Done, Route), NodeError>;

impl Node {
    /// Does one operation, whichever node owns its key, and returns the route that it took. `started` is a moment at which the
    /// client was waiting for the answer already. A read may go by the leases of that moment, so most reads ask no clock here.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn perform(&self, operation: &Operation, started: Now) -> Routed {
        match self.read_by_leases(operation, started, |_| true) {
            Some(miss @ Outcome::Miss(_)) => {
                let done = self.answer(operation, miss, self.id(), self.deadline()).await;
                Ok((done, Route::Local))
            }
            Some(outcome) => Ok((Done::at(self.id(), outcome), Route::Local)),
            // In a box, so that the future of a hit stays short: it is moved several times for each request.
            None => {
                Box::pin(async {
                    let deadline = self.deadline();
                    self.check_admitted(deadline).await?;
                    self.ask_primary(operation, deadline).await
                })
                .await
            }
        }
    }

    /// Reads from this node's own store, if the operation is a read and the read leases of the moment `now` allow that. An outcome
    /// that the caller does not `take` is not counted, because the key is read again.
    pub(crate) fn read_by_leases(
        &self,
        operation: &Operation,
        now: Now,
        take: impl FnOnce(&Outcome) -> bool,
    ) -> Option<Outcome> {
        let Operation::Get(key) = operation else { return None };
        let (placement, now) = (self.0.ownership.placement(), now.ms());
        let may_answer = self.is_admitted() && self.0.ownership.may_answer(&placement, key.slot(), now);
        may_answer.then(|| self.0.local.find(key, now)).filter(take).map(|found| self.0.local.count(found))
    }

    pub(crate) async fn perform_by(&self, operation: &Operation, deadline: Instant) -> Routed {
        if let Some(outcome) = self.read_by_leases(operation, self.now(), |_| true) {
            let done = self.answer(operation, outcome, self.id(), deadline).await;
            return Ok((done, Route::Local));
        }
        self.ask_primary(operation, deadline).await
    }

    /// Has the primary of the key do an operation, which may be this node.
    async fn ask_primary(&self, operation: &Operation, deadline: Instant) -> Routed {
        let version = self.stamp(usize::from(operation.is_write()));
        let ring = self.ring();
        let mut context = RequestContext::new(ring.fingerprint(), version);
        let (outcome, holder, route) = self.try_primary(&ring, operation, &mut context, deadline).await?;
        self.complete(operation, outcome, &holder, route, context, deadline).await
    }

    /// Asks the primary by this ring. Returns its answer, and the primary.
    async fn try_primary(
        &self,
        ring: &Ring,
        operation: &Operation,
        context: &mut RequestContext,
        deadline: Instant,
    ) -> Result<(Result<Outcome, Failure>, NodeId, Route), NodeError> {
        if operation.is_conditional() {
            self.check_quorum(ring)?;
        }
        context.ring = ring.fingerprint();
        let primary = ring
            .primary(operation.key().slot())
            .ok_or_else(|| NodeError::NodeNotFound("no member owns the key".into()))?;
        let route = if primary == self.id() { Route::Local } else { Route::Forwarded };
        Ok((self.ask_owner(primary, operation, context, deadline).await, primary.clone(), route))
    }

    /// Has an owner do an operation. If the owner has a newer version than that of a write, the write gets one that is newer still.
    async fn ask_owner(
        &self,
        owner: &NodeId,
        operation: &Operation,
        context: &mut RequestContext,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        loop {
            context.tried_ms = context.tried_ms.map(|_| self.asked_for_ms(deadline));
            let outcome = if owner == self.id() {
                self.serve(operation, *context, deadline).await.map_err(Failure::from)
            } else {
                self.forward(owner, operation, *context, deadline).await
            };
            match outcome {
                Err(Failure::Overtaken(held)) if Instant::now() < deadline => {
                    context.version = self.stamp_after(held);
                    // A version that overtakes this one, too, arrives while the client waits, so a plain write may count as done
                    // before it. Otherwise the clients of a node that is nearer to the owner could overtake it for ever.
                    context.tried_ms = if operation.is_conditional() { context.tried_ms } else { Some(0) };
                }
                outcome => {
                    if matches!(outcome, Err(Failure::Ambiguous(_))) {
                        context.tried_ms = Some(0);
                    }
                    return outcome;
                }
            }
        }
    }

    /// Completes an operation after the answer of the first owner. Starts a failover if that owner could not do it.
    pub(crate) async fn complete(
        &self,
        operation: &Operation,
        outcome: Result<Outcome, Failure>,
        holder: &NodeId,
        route: Route,
        mut context: RequestContext,
        deadline: Instant,
    ) -> Routed {
        match outcome {
            Ok(miss @ Outcome::Miss(_)) => Ok((self.answer(operation, miss, holder, deadline).await, route)),
            Ok(outcome) => Ok((Done::at(holder, outcome), route)),
            Err(Failure::Permanent(error)) => Err(error),
            // Only a batch gets here with this: its operations are asked for once.
            Err(Failure::Overtaken(_)) => Box::pin(self.ask_primary(operation, deadline)).await,
            Err(failure) => {
                context.tried_ms = matches!(failure, Failure::Ambiguous(_)).then_some(0);
                // In a box, because most operations do without: their futures stay short.
                if operation.is_conditional() {
                    return Box::pin(self.decide_later(operation, failure, holder, context, deadline)).await;
                }
                Box::pin(self.fail_over(operation, context, deadline)).await
            }
        }
    }

    /// The answer to a client, by the outcome at the owner `holder`.
    async fn answer(
        &self,
        operation: &Operation,
        outcome: Outcome,
        holder: &NodeId,
        deadline: Instant,
    ) -> Done {
        let Outcome::Miss(evicted) = outcome else {
            return Done::at(holder, outcome);
        };
        // This owner may have evicted a record that another owner still has. Boxed, so that the future of a hit stays short.
        Box::pin(async move {
            let found = self.ask_owners_besides(operation.key(), (holder, evicted), deadline).await;
            self.found(operation, &found, holder, deadline).await
        })
        .await
    }

    /// Has a conditional write decided as soon as a primary can: it holds the read leases again, or the next ring names another one.
    /// A primary decides each write once, but another one that fell silent before may have done the write, too. A condition then
    /// fails on what was written, but an edit would be done twice, so it goes to no other primary.
    ///
    /// A primary that is cut off may keep unconfirmed writes, whose versions compete with those of the next primary after the
    /// partition. So each try gets a new version while that is safe. Once it is not, a node with a quorum tries no other primary.
    async fn decide_later(
        &self,
        operation: &Operation,
        mut failure: Failure,
        holder: &NodeId,
        mut context: RequestContext,
        deadline: Instant,
    ) -> Routed {
        let (mut silent, mut pauses, mut primary) = (Vec::new(), Pauses::until(deadline), holder.clone());
        loop {
            if matches!(failure, Failure::Ambiguous(_)) {
                silent.push(primary);
            }
            if !pauses.next().await {
                let reason = NodeError::from(failure).to_string();
                // Otherwise no owner has begun to decide the condition.
                let is_ambiguous = !silent.is_empty();
                return Err(if is_ambiguous { ambiguous(&reason) } else { NodeError::Undecided(reason) });
            }
            let ring = self.ring();
            let is_other = |one: &NodeId| Some(one) != ring.primary(operation.key().slot());
            let may_be_done_elsewhere = silent.iter().any(is_other);
            let has_one_primary = matches!(operation, Operation::Edit(..)) || self.quorum() > 0;
            if may_be_done_elsewhere && has_one_primary && !is_planted("edit-twice") {
                return Err(ambiguous("it is not repeated at another primary"));
            }
            if silent.is_empty() && !is_planted("retry-with-old-version") {
                context.version = self.stamp(1);
            }
            let tried = self.try_primary(&ring, operation, &mut context, deadline).await;
            let (outcome, asked, route) = tried.map_err(|error| after_tries(error, context))?;
            failure = match outcome {
                Ok(outcome) => return Ok((Done::at(&asked, outcome), route)),
                // Only the verdict of the primary that was silent shows that it has not done the write.
                Err(Failure::Permanent(error @ (NodeError::PreconditionFailed(_) | NodeError::Unfit(_))))
                    if !may_be_done_elsewhere =>
                {
                    return Err(error);
                }
                Err(Failure::Permanent(error)) => return Err(after_tries(error, context)),
                Err(failure) => failure,
            };
            primary = asked;
        }
    }

    /// Does an operation with the owners that can be reached, whichever they are.
    async fn fail_over(
        &self,
        operation: &Operation,
        mut context: RequestContext,
        deadline: Instant,
    ) -> Routed {
        self.0.metrics.failovers.inc();
        let mut pauses = Pauses::until(deadline);
        loop {
            let found = self.ask_owners(operation.key(), deadline).await;
            let failure = match (operation, found.first()) {
                // A read waits for conclusive answers: a silent member may have acted while this node, or an owner, was
                // stalled. If nothing was found, an error is better than a miss: the silent member may hold the only copy.
                (Operation::Get(_), Some(first))
                    if found.is_conclusive()
                        || found.newest().is_some() && Instant::now() + LAST_WORD >= deadline =>
                {
                    let done = self.found(operation, &found, first, deadline).await;
                    return Ok((done, Route::Forwarded));
                }
                (Operation::Get(_), Some(_)) => found.failure(),
                (_, Some(_)) => match self.act(operation, &found, &mut context, deadline).await {
                    Ok(done) => return Ok((done, Route::Forwarded)),
                    Err(Failure::Permanent(error)) => return Err(after_tries(error, context)),
                    Err(failure) => failure.into(),
                },
                // The failover goes on even if all owners are gone: the ring is about to name others.
                (_, None) => found.failure(),
            };
            if !pauses.next().await {
                let is_ambiguous = operation.is_write() && context.tried_ms.is_some();
                return Err(if is_ambiguous { ambiguous(&failure.to_string()) } else { failure });
            }
        }
    }

    /// Answers a read with the newest record that was found, and gives that record to the owners that lack it.
    async fn found(&self, operation: &Operation, found: &Replies, first: &NodeId, deadline: Instant) -> Done {
        match found.newest() {
            Some((holder, Record::Entry(entry))) => {
                // The read does not wait for an owner that is slow to take the record.
                self.repair(operation.key(), found, deadline.min(Instant::now() + SILENCE)).await;
                Done { outcome: Outcome::Hit(entry.clone()), node_id: holder.clone() }
            }
            _ => Done { outcome: Outcome::Miss(None), node_id: first.clone() },
        }
    }

    /// Gives the newest record that was found to the first owner that is able to act, and has that owner do a write.
    async fn act(
        &self,
        operation: &Operation,
        found: &Replies,
        context: &mut RequestContext,
        deadline: Instant,
    ) -> Result<Done, Failure> {
        let mut failure = Failure::Retry(found.failure());
        for (owner, at) in found.actors() {
            if !self.repair_owner(operation.key(), found, owner, deadline).await {
                failure = Failure::Retry(NodeError::ForwardFailed(format!("{owner} took no copy")));
                continue;
            }
            (context.ring, context.failover) = (self.ring().fingerprint(), Some(at));
            match self.ask_owner(owner, operation, context, deadline).await {
                Ok(outcome) => return Ok(Done { outcome, node_id: owner.clone() }),
                Err(Failure::Retry(error)) => failure = Failure::Retry(error),
                Err(last) => return Err(last),
            }
        }
        Err(failure)
    }

    async fn forward(
        &self,
        owner: &NodeId,
        operation: &Operation,
        context: RequestContext,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let request = Request::Do { first: operation.clone(), more: Vec::new(), context };
        match self.call(owner, &request, deadline).await? {
            Reply::Done(outcome, _) => Ok(outcome?),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(Failure::Permanent(unexpected(owner, &other))),
        }
    }
}

/// The error of the last try of a write, unless that would hide that an earlier one may have done it.
fn after_tries(error: NodeError, context: RequestContext) -> NodeError {
    if context.tried_ms.is_none() || error.may_be_done() { error } else { ambiguous(&format!("now {error}")) }
}

/// The pauses between the tries of one request.
pub(super) struct Pauses {
    next: Duration,
    deadline: Instant,
}

impl Pauses {
    pub(super) fn until(deadline: Instant) -> Pauses {
        Pauses { next: PAUSE[0], deadline }
    }

    /// Waits before another try. False if there is no time for one.
    pub(super) async fn next(&mut self) -> bool {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left > PAUSE[0] {
            // The pause is shorter near the deadline, because a last try may still succeed.
            sleep(self.next.min(left / 2)).await;
            self.next = (self.next * 2).min(PAUSE[1]);
        }
        left > PAUSE[0]
    }
}
