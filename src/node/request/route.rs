//! The coordinator's side of a request: routes an operation to an owner of its key.
//!
//! The coordinator serves a read locally if it owns the key and holds a *read lease* from each other owner. A
//! lease is a short-lived guarantee that the coordinator is not missing any writes (see
//! [`Placement`](crate::node::leases::placement)). All other operations go to the primary.
//!
//! If the primary is unreachable or may be missing a write, the coordinator asks all owners for the key:
//! - A read returns the newest record.
//! - An unconditional write goes to an owner that responded. If that owner's record is stale, the coordinator
//!   repairs the record first.
//!
//! The code calls this per-request fallback a *failover*, although no replica is promoted. Conditional writes
//! have no fallback: they wait until a primary can commit them.
//!
//! Invariant: no step runs past the request deadline, and no wait for an unresponsive node exceeds
//! [`SILENCE_TIMEOUT`].

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::link::SILENCE_TIMEOUT;
use crate::node::error::{Failure, ambiguous, unexpected};
use crate::node::message::{Reply, Request, RequestContext};
use crate::node::replicas::read_repair::{Query, Replies};
use crate::node::{Done, Node, NodeError, Operation, Outcome};
use crate::ring::Ring;
use crate::runtime::Now;
use crate::telemetry::Route;
use crate::types::{NodeId, Record, is_injected};

/// The initial and maximum delay between retries. An outage can last until the cluster replaces a failed
/// owner, so the coordinator backs off exponentially to avoid overloading the other nodes.
const BACKOFF: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(100)];
/// When less than this much time remains before the deadline, a read returns the newest record found so far,
/// even if a node that has not responded might have a newer one.
const BEST_EFFORT_MARGIN: Duration = Duration::from_millis(400);

/// The limit on how far ahead of the clock a write's version may be set to get it past a hot key's other writes.
const LEAD_MS_MAX: u64 = 500;

pub(crate) type Routed = Result<(Done, Route), NodeError>;

impl Node {
    /// Executes one operation on an owner of its key. Returns the result and the route taken.
    ///
    /// A local read uses `started` as the current time, to avoid reading the clock again. `started` must not
    /// be earlier than the client's request, or an expired lease could appear valid.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn perform(&self, operation: &Operation, started: Now) -> Routed {
        match self.read_locally(operation, started, |_| true) {
            Some(miss @ Outcome::Miss(_)) => {
                let done = self.confirm_outcome(operation, miss, self.id(), self.deadline()).await?;
                Ok((done, Route::Local))
            }
            Some(outcome) => Ok((Done::at(self.id(), outcome), Route::Local)),
            // Box the slow path, so that the future returned by `perform` stays small. That future is moved
            // several times per request, even on a cache hit.
            None => {
                Box::pin(async {
                    let deadline = self.deadline();
                    self.check_admitted(deadline).await?;
                    self.route_to_primary(operation, deadline).await
                })
                .await
            }
        }
    }

    /// Serves a read from the local store. Returns `None` for a write or an expensive read, or if this node
    /// cannot be sure that its data is up to date at `now`.
    ///
    /// Also returns `None` if `accept` rejects the outcome.
    pub(crate) fn read_locally(
        &self,
        operation: &Operation,
        now: Now,
        accept: impl FnOnce(&Outcome) -> bool,
    ) -> Option<Outcome> {
        let key = Some(operation.key()).filter(|_| operation.is_plain_read())?;
        let (placement, now) = (self.ownership.placement(), now.ms());
        let can_serve_locally =
            self.lifecycle.is_admitted() && self.ownership.can_serve_locally(&placement, key.slot(), now);
        let found = can_serve_locally.then(|| self.local.find(key, now))?;
        let outcome =
            if let Outcome::Miss(_) = found { found } else { self.answer(operation, found, now).ok()? };
        Some(outcome).filter(accept)
    }

    pub(crate) async fn perform_with_deadline(&self, operation: &Operation, deadline: Instant) -> Routed {
        if let Some(outcome) = self.read_locally(operation, self.clock.now(), |_| true) {
            let done = self.confirm_outcome(operation, outcome, self.id(), deadline).await?;
            return Ok((done, Route::Local));
        }
        self.route_to_primary(operation, deadline).await
    }

    /// Executes an operation on the key's primary, which may be this node.
    async fn route_to_primary(&self, operation: &Operation, deadline: Instant) -> Routed {
        let version = self.next_versions(usize::from(operation.is_write()));
        let ring = self.ring();
        let mut context = RequestContext::new(ring.fingerprint(), version, self.clock.uptime_ms());
        let (outcome, holder, route) = self.try_primary(&ring, operation, &mut context, deadline).await?;
        self.complete(operation, outcome, &holder, route, context, deadline).await
    }

    /// Tries the operation once on the key's primary in `ring`. Returns the result, the primary's ID, and the
    /// route taken.
    async fn try_primary(
        &self,
        ring: &Ring,
        operation: &Operation,
        context: &mut RequestContext,
        deadline: Instant,
    ) -> Result<(Result<Outcome, Failure>, NodeId, Route), NodeError> {
        if operation.is_conditional() {
            self.lifecycle.quorum.check(ring)?;
        }
        context.ring = ring.fingerprint();
        let primary = ring
            .primary(operation.key().slot())
            .ok_or_else(|| NodeError::NodeNotFound("no member owns the key".into()))?;
        let route = if primary == self.id() { Route::Local } else { Route::Forwarded };
        Ok((self.call_owner(primary, operation, context, deadline).await, primary.clone(), route))
    }

    /// Executes an operation on `owner`. If the owner rejects a write because it holds a newer version,
    /// retries the write with a greater version.
    async fn call_owner(
        &self,
        owner: &NodeId,
        operation: &Operation,
        context: &mut RequestContext,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let mut lead_ms = None;
        loop {
            let sent_ms = self.request_age_ms(deadline);
            context.retry_age_ms = context.retry_age_ms.map(|_| sent_ms);
            let outcome = if owner == self.id() {
                self.serve(operation, *context, deadline).await.map_err(Failure::from)
            } else {
                self.forward(owner, operation, *context, deadline).await
            };
            match outcome {
                Err(Failure::Superseded(held)) if Instant::now() < deadline => {
                    let held = lead_ms.map_or(held, |ms| self.version_ahead(held, ms));
                    (context.version, context.assigned_at) =
                        (self.next_version_after(held), self.clock.uptime_ms());
                    // On a hot key, faster clients could supersede this write on every attempt. To prevent
                    // starvation, mark an unconditional write as a retry by setting `retry_age_ms`. The owner
                    // can acknowledge a superseded retry, treating it as applied and then overwritten. It
                    // cannot do so among conditional writes, so further attempts get ahead of those.
                    if !operation.needs_primary() {
                        let round_trip_ms = u64::from(self.request_age_ms(deadline).saturating_sub(sent_ms));
                        lead_ms = Some((2 * round_trip_ms.max(lead_ms.unwrap_or(1))).min(LEAD_MS_MAX));
                        context.retry_age_ms = Some(0);
                    }
                }
                outcome => {
                    if matches!(outcome, Err(Failure::Ambiguous(_))) {
                        context.retry_age_ms = Some(0);
                    }
                    return outcome;
                }
            }
        }
    }

    /// Completes an operation, given the result of its first attempt. If that attempt failed with a transient
    /// error, retries the operation, possibly on another owner.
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
            Ok(miss @ Outcome::Miss(_)) => {
                Ok((self.confirm_outcome(operation, miss, holder, deadline).await?, route))
            }
            Ok(outcome) => Ok((Done::at(holder, outcome), route)),
            Err(Failure::Permanent(error)) => Err(error),
            // The owner already has a newer version of the key, so retry with a new version. Only batched
            // writes get here, because `call_owner` does this retry for single writes.
            Err(Failure::Superseded(_)) if Instant::now() < deadline => {
                Box::pin(self.route_to_primary(operation, deadline)).await
            }
            Err(failure) => {
                context.retry_age_ms = matches!(failure, Failure::Ambiguous(_)).then_some(0);
                // Box both retry paths. They are rarely taken, and would otherwise enlarge the future of
                // every operation.
                if operation.needs_primary() {
                    return Box::pin(self.retry_conditional(operation, failure, holder, context, deadline))
                        .await;
                }
                Box::pin(self.fail_over(operation, context, deadline)).await
            }
        }
    }

    /// Converts the outcome that `holder` returned into the client's result. Before reporting a miss, checks
    /// whether another owner has the key.
    async fn confirm_outcome(
        &self,
        operation: &Operation,
        outcome: Outcome,
        holder: &NodeId,
        deadline: Instant,
    ) -> Result<Done, NodeError> {
        let Outcome::Miss(evicted) = outcome else {
            return Ok(Done::at(holder, outcome));
        };
        // The key may have been evicted on `holder` but still exist on another owner. Box this future, so
        // that it does not enlarge the future of every cache hit.
        Box::pin(async move {
            let found =
                self.query_other_owners(Query::for_operation(operation), (holder, evicted), deadline).await;
            self.finish_read(operation, &found, holder, deadline).await
        })
        .await
    }

    /// Retries a conditional write until a primary (the current one or its successor) can commit it.
    ///
    /// If all earlier attempts definitely failed, the retry gets a new version, so that it supersedes any
    /// uncommitted writes left by a former primary.
    ///
    /// If an earlier attempt may have been applied (for example, it timed out), the write must not be applied
    /// again. The write keeps its version, and the next step depends on the primary:
    /// - Same primary: retry. The primary recognizes the version and does not evaluate the write again.
    /// - New primary, program: give up, because the write could be applied twice.
    /// - New primary, other conditional write: give up if a quorum is configured. Otherwise, retry. If the
    ///   earlier attempt took effect, the retry fails its condition check.
    ///
    /// Before it gives up because of a new primary, it asks the former primaries for their result.
    async fn retry_conditional(
        &self,
        operation: &Operation,
        mut failure: Failure,
        holder: &NodeId,
        mut context: RequestContext,
        deadline: Instant,
    ) -> Routed {
        let (mut ambiguous_primaries, mut backoff, mut primary) =
            (Vec::new(), Backoff::until(deadline), holder.clone());
        loop {
            if matches!(failure, Failure::Ambiguous(_)) && operation.is_write() {
                ambiguous_primaries.push(primary);
            }
            if !backoff.wait().await {
                let reason = NodeError::from(failure).to_string();
                // If any attempt may have been applied, report an unknown outcome. Otherwise, return
                // `Undecided`, which tells the client that nothing changed.
                let is_ambiguous = !ambiguous_primaries.is_empty();
                return Err(if is_ambiguous { ambiguous(&reason) } else { NodeError::Undecided(reason) });
            }
            let ring = self.ring();
            let is_other = |node_id: &NodeId| Some(node_id) != ring.primary(operation.key().slot());
            let may_be_applied_elsewhere = ambiguous_primaries.iter().any(is_other);
            let is_pinned_to_primary =
                matches!(operation, Operation::Run(_)) || self.lifecycle.quorum.size() > 0;
            if may_be_applied_elsewhere && is_pinned_to_primary && !is_injected("rmw-twice") {
                let found =
                    self.ask_former_primaries(operation, &ambiguous_primaries, context, deadline).await;
                return found.ok_or_else(|| ambiguous("the key's primary changed during the request"));
            }
            if ambiguous_primaries.is_empty() && !is_injected("retry-with-old-version") {
                (context.version, context.assigned_at) = (self.next_versions(1), self.clock.uptime_ms());
            }
            let tried = self.try_primary(&ring, operation, &mut context, deadline).await;
            let (outcome, target, route) = tried.map_err(|error| after_retries(error, context))?;
            failure = match outcome {
                Ok(outcome) => return Ok((Done::at(&target, outcome), route)),
                // If a former primary applied the write, these errors would be misleading. For example, a
                // retried create-if-absent would fail because its own first attempt created the key. Whenever
                // that is possible, the next arm reports an unknown outcome instead.
                Err(Failure::Permanent(
                    error @ (NodeError::PreconditionFailed(_)
                    | NodeError::TooLarge(_)
                    | NodeError::NeedsMemory(_)
                    | NodeError::NeedsTurn
                    | NodeError::CrossSlot),
                )) if !may_be_applied_elsewhere => {
                    return Err(error);
                }
                Err(Failure::Permanent(error)) => {
                    let found =
                        self.ask_former_primaries(operation, &ambiguous_primaries, context, deadline).await;
                    return found.ok_or_else(|| after_retries(error, context));
                }
                Err(failure) => failure,
            };
            primary = target;
        }
    }

    /// Returns the result of a write if one of `primaries` committed it before it was replaced. Its reply may have
    /// been lost, for example because it was stalled.
    ///
    /// The request names a ring in which the receiver is not the primary, so it cannot apply the write.
    async fn ask_former_primaries(
        &self,
        operation: &Operation,
        primaries: &[NodeId],
        mut context: RequestContext,
        deadline: Instant,
    ) -> Option<(Done, Route)> {
        if is_injected("former-primary-is-ignored") {
            return None;
        }
        let ring = self.ring();
        context.ring = ring.fingerprint();
        let mut former = BTreeSet::from_iter(primaries);
        former.retain(|node_id| Some(*node_id) != ring.primary(operation.key().slot()));
        for primary in former {
            if let Ok(outcome) = self.call_owner(primary, operation, &mut context, deadline).await {
                let route = if primary == self.id() { Route::Local } else { Route::Forwarded };
                return Some((Done::at(primary, outcome), route));
            }
        }
        None
    }

    /// Executes an operation using whichever owners are reachable.
    async fn fail_over(
        &self,
        operation: &Operation,
        mut context: RequestContext,
        deadline: Instant,
    ) -> Routed {
        self.metrics.failovers.inc();
        let mut backoff = Backoff::until(deadline);
        loop {
            let found =
                self.query_owners(Query::for_operation(operation), deadline).await.trimmed_for(operation);
            let failure = match (operation.is_write(), found.first()) {
                // Complete a read once the responses prove that no node has a newer record. A single response
                // can be stale, for example if its sender was paused and missed some writes.
                //
                // Near the deadline, settle for the newest record found so far. If no record was found, do
                // not report a miss, because an unresponsive member may still have the key.
                (false, Some(first))
                    if found.is_conclusive()
                        || found.newest().is_some() && Instant::now() + BEST_EFFORT_MARGIN >= deadline =>
                {
                    let done = self.finish_read(operation, &found, first, deadline).await?;
                    return Ok((done, Route::Forwarded));
                }
                (false, Some(_)) => found.failure(),
                (true, Some(_)) => match self.failover_write(operation, &found, &mut context, deadline).await
                {
                    Ok(done) => return Ok((done, Route::Forwarded)),
                    Err(Failure::Permanent(error)) => return Err(after_retries(error, context)),
                    Err(failure) => failure.into(),
                },
                // No owner responded. Keep retrying: if the owners are down, they will soon be replaced.
                (_, None) => found.failure(),
            };
            drop(found);
            if !backoff.wait().await {
                let is_ambiguous = operation.is_write() && context.retry_age_ms.is_some();
                return Err(if is_ambiguous { ambiguous(&failure.to_string()) } else { failure });
            }
        }
    }

    /// Completes a read with the newest record found, and sends that record to the owners that are missing
    /// it. A large collection is left to the background sync.
    async fn finish_read(
        &self,
        operation: &Operation,
        found: &Replies,
        first: &NodeId,
        deadline: Instant,
    ) -> Result<Done, NodeError> {
        if let Some(((holder, _), answer)) =
            found.newest().zip(found.answer()).filter(|_| !is_injected("omitted-value-is-read"))
        {
            return Ok(Done::at(holder, answer.clone()?));
        }
        let (holder, found) = match found.newest() {
            Some((holder, Record::Entry(entry))) => {
                // Limit the repair time, so that a slow owner does not hold up the read.
                self.repair(operation.key(), found, deadline.min(Instant::now() + SILENCE_TIMEOUT)).await;
                (holder, Outcome::Hit(entry.clone()))
            }
            _ => (first, Outcome::Gone),
        };
        Ok(Done::at(holder, self.answer(operation, found, self.clock.uptime_ms())?))
    }

    /// Tries a write on one owner after another, until one executes it. Only owners with a response in
    /// `found` are tried. If an owner's record of the key is stale, repairs the record first.
    async fn failover_write(
        &self,
        operation: &Operation,
        found: &Replies,
        context: &mut RequestContext,
        deadline: Instant,
    ) -> Result<Done, Failure> {
        let mut failure = Failure::Retry(found.failure());
        for (owner, at) in found.responding_owners() {
            if !self.repair_owner(operation.key(), found, owner, deadline).await {
                failure = Failure::Retry(NodeError::ForwardFailed(format!("read repair failed on {owner}")));
                continue;
            }
            (context.ring, context.failover) = (self.ring().fingerprint(), Some(at));
            match self.call_owner(owner, operation, context, deadline).await {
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
        let request = Request::Execute { first: operation.clone(), more: Vec::new(), context };
        match self.call(owner, &request, deadline).await? {
            Reply::Executed(outcome, _) => Ok(outcome?),
            Reply::Refused(refusal) => Err(refusal.into()),
            other => Err(Failure::Permanent(unexpected(owner, &other))),
        }
    }
}

/// Returns the error to report for a write whose last attempt failed with `error`. If an earlier attempt may
/// have been applied, the result is an "outcome unknown" error.
fn after_retries(error: NodeError, context: RequestContext) -> NodeError {
    if context.retry_age_ms.is_none() || error.may_be_applied() {
        error
    } else {
        ambiguous(&format!("the last attempt failed: {error}"))
    }
}

/// Exponential backoff between the attempts of one request.
pub(crate) struct Backoff {
    next: Duration,
    deadline: Instant,
}

impl Backoff {
    pub(crate) fn until(deadline: Instant) -> Backoff {
        Backoff { next: BACKOFF[0], deadline }
    }

    /// Sleeps until the next attempt is due. Returns `false` if too little time remains for another attempt.
    pub(crate) async fn wait(&mut self) -> bool {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        if remaining > BACKOFF[0] {
            // Sleep for at most half of the remaining time, to leave time for another attempt.
            sleep(self.next.min(remaining / 2)).await;
            self.next = (self.next * 2).min(BACKOFF[1]);
        }
        remaining > BACKOFF[0]
    }
}
