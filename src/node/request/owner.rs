//! Acts as an owner of a key: reads, stores and has writes copied.
//!
//! An owner acts only with the read leases of the slot (see [`Placement`](crate::node::leases::placement)), or in a failover, after
//! the coordinator has asked all owners that can be reached. Only the primary decides a condition, with the leases of all other
//! owners. A write has the version that its coordinator stamped, so an owner that gets it twice does it once. An edit is known
//! by that version, and its record may get a greater one. Invariant: an owner
//! that may not act has changed nothing.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::link::{Answer, Load, Room, Weight};
use crate::model::{Condition, Decision, Fingerprint, Key, Record, Slot, Unknown, UptimeMs, Version};
use crate::node::local::Applied;
use crate::node::message::{Refusal, Reply};
use crate::node::replicas::replicate::{Judged, Written};
use crate::node::service::later;
use crate::node::{Node, NodeError, Operation, Outcome};
use crate::runtime::Held;

/// How old the answers of the owners may be when a node acts on them in a failover. This is no longer than a coordinator waits
/// for a silent node before it turns to the next: a node that stalled in between must not act late.
const PEEKED_WITHIN: Duration = crate::link::SILENCE;

/// How far in the future the version of another write may be, by this node's clock, to count as one of this moment.
const AHEAD_MS: u64 = 1000;

/// What came of operations, in their order.
pub(crate) type Served = SmallVec<[Result<Outcome, Refusal>; 1]>;

/// An operation and, if it writes, its version.
pub(crate) type Stamped<'a> = (Version, &'a Operation);

/// The result of an operation at an owner that may act, and what it has to copy.
type Begun<'a> = (Outcome, Option<Written<'a>>);

/// Why a node is to act as an owner, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// The ring by which it owns the key.
    pub ring: Fingerprint,
    /// Present if the asking node has asked all owners that it reaches, and has given this one the newest record they had. It is the
    /// uptime of the owner, in milliseconds, as it said when it was asked.
    pub failover: Option<UptimeMs>,
    /// The version of a write, whichever owner does it. In a batch the first operation has this version, and each further one the
    /// next; see [`Version::nth`].
    pub version: Version,
    /// Present if an owner may have done the write already, or has refused a plain one as overtaken: how long ago the client asked for
    /// it, in milliseconds.
    pub tried_ms: Option<u32>,
}

impl RequestContext {
    /// The claim of a node that has not asked the other owners.
    #[must_use]
    pub fn new(ring: Fingerprint, version: Version) -> RequestContext {
        RequestContext { ring, failover: None, version, tried_ms: None }
    }
}

impl Node {
    /// Does operations as an owner of their keys. Returns the results in the order of the operations.
    pub(crate) async fn serve_all(
        &self,
        operations: &[Stamped<'_>],
        context: RequestContext,
        deadline: Instant,
    ) -> Served {
        self.0.local.observe(context.version.time(), self.wall());
        let unsure = self.recall_missing(operations, deadline).await;
        let mut results = Served::with_capacity(operations.len());
        let mut written = SmallVec::<[Written<'_>; 1]>::new();
        let mut held = Held::default();
        for (index, operation) in operations.iter().enumerate() {
            let room = self.0.local.hold_for(operation.1, || self.uptime_ms());
            let Some(room) = room.filter(|_| !unsure.contains(&index)) else {
                results.push(Err(Refusal::NotSynced));
                continue;
            };
            held.merge(room);
            results.push(self.begin(index, *operation, context).map(|(outcome, one)| {
                written.extend(one);
                outcome
            }));
        }
        if !written.is_empty() {
            // The placement is loaded after the writes. A later ring change finds them in the store and passes them on itself.
            let placement = self.0.ownership.placement_full();
            for (index, refusal) in self.replicate(&placement, &mut written, deadline).await {
                results[index] = Err(refusal);
            }
            for one in &written {
                let result = &mut results[one.index];
                let decision = match (&mut *result, one.judged) {
                    (Err(_), Some(_)) => Decision::Unsure,
                    (Ok(_), Some(judged)) if self.is_held_by_all(&placement, one, judged) => {
                        Decision::Granted
                    }
                    // The coordinator asks again until every owner has it.
                    (Ok(_), Some(_)) => {
                        *result = Err(Refusal::Unconfirmed);
                        Decision::Incomplete
                    }
                    (Ok(outcome), None) => {
                        outcome.set_degraded(one.degraded);
                        continue;
                    }
                    (Err(_), None) => continue,
                };
                let (id, version) = (operations[one.index].0, one.record.version());
                self.0.local.recent.note_decision(id, decision);
                if version != id {
                    self.0.local.recent.note_decision(version, decision);
                }
            }
        }
        results
    }

    /// Does one operation as an owner of its key.
    pub(crate) async fn serve(
        &self,
        operation: &Operation,
        context: RequestContext,
        deadline: Instant,
    ) -> Result<Outcome, Refusal> {
        if let Operation::Get(key) = operation {
            return self.read(key, context);
        }
        // In a box, so that what reads wait in stays short.
        let operations = [(context.version, operation)];
        let serving = Box::pin(async move { self.serve_all(&operations, context, deadline).await.pop() });
        serving.await.unwrap_or(Err(Refusal::NotSynced))
    }

    /// Reads as an owner.
    pub(crate) fn read(&self, key: &Key, context: RequestContext) -> Result<Outcome, Refusal> {
        let now = self.uptime_ms();
        self.check_entitled(key.slot(), context, now)?;
        Ok(self.0.local.lookup(key, now))
    }

    /// Does one operation in this node's own store.
    fn begin<'a>(
        &self,
        index: usize,
        (version, operation): Stamped<'a>,
        context: RequestContext,
    ) -> Result<Begun<'a>, Refusal> {
        let (key, at) = (operation.key(), self.uptime_ms());
        if operation.is_conditional() {
            return self.decide(index, (version, operation), context, at);
        }
        self.check_entitled(key.slot(), context, at)?;
        match self.0.local.apply(operation, version, at) {
            Ok(Applied { outcome, record, .. }) => {
                if context.failover.is_some() && record.is_some() {
                    self.0.local.recent.note_unseen(key, version);
                }
                Ok((outcome, record.map(|record| Written::new(index, key, record, None))))
            }
            Err(Refusal::Overtaken(held)) => {
                // What is held now has to reach all owners, as the write would.
                let done = self.done_before(version, held, context, at).ok_or(Refusal::Overtaken(held))?;
                let held = self.0.local.store.peek(key, at).ok_or(Refusal::NotSynced)?;
                let by_another = done != version && matches!(held, Record::Tombstone(_));
                Ok((operation.done_before(done, by_another), Some(Written::new(index, key, held, None))))
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// The version of a write that is done already, or counts as done before the version that is held now.
    fn done_before(
        &self,
        write: Version,
        held: Version,
        context: RequestContext,
        at: UptimeMs,
    ) -> Option<Version> {
        if held == write {
            return Some(write);
        }
        let since = at - u64::from(context.tried_ms?);
        // If nothing is known of it, the clocks tell. A version from the future comes from a clock that was wrong, and may be old.
        let is_later = || held.unix_ms() <= self.stamp_ms() + AHEAD_MS;
        let known = self.0.local.recent.before(held, write, since);
        known.unwrap_or_else(|Unknown| is_later().then(|| held.previous(write)))
    }

    /// Decides a conditional write. The primary decides each one once, however often it is asked.
    fn decide<'a>(
        &self,
        index: usize,
        (version, operation): Stamped<'a>,
        context: RequestContext,
        at: UptimeMs,
    ) -> Result<Begun<'a>, Refusal> {
        let (key, recent) = (operation.key(), &self.0.local.recent);
        self.check_may_decide(key.slot(), context, at)?;
        match recent.begin(version) {
            Some(Decision::Granted) => return Ok((self.decided_before((version, operation))?.0, None)),
            // The first request is still under way here: the coordinator asks again.
            Some(Decision::Open) => return Err(Refusal::NotSynced),
            Some(Decision::Incomplete) => return self.go_on(index, (version, operation), at),
            // This version is never written, so the coordinator may ask for another one.
            Some(Decision::Refused) => return Err(Refusal::Overtaken(version)),
            Some(Decision::Unsure) => return Err(Refusal::Unsure),
            None => {}
        }
        // An earlier try may have done this write: at the primary before a ring change, at the process before this one, or here.
        let forgotten = recent.may_have_forgotten(version);
        let was_tried_before_start = context.tried_ms.is_some_and(|tried_ms| at < UptimeMs(tried_ms.into()));
        let applied = match (operation, forgotten) {
            // Nothing in the store tells whether an edit was done. One that arrives late is thus never done under its own version.
            (Operation::Edit(..), Some(forgotten)) => Err(Refusal::Overtaken(forgotten)),
            (Operation::Edit(..), None) if was_tried_before_start => Err(Refusal::Unsure),
            _ => self.0.local.apply(operation, version, at),
        };
        let Applied { outcome, record, on } = applied.map_err(|refusal| {
            let is_unknown = matches!(refusal, Refusal::Overtaken(_)) || forgotten.is_some();
            let is_done = self.0.local.store.peek(key, at).is_some_and(|held| held.version() == version)
                || context.tried_ms.is_some() && is_unknown
                || was_tried_before_start;
            // A first try that arrives late may follow a second one that was done and forgotten.
            let is_refused = !is_done && forgotten.is_none();
            recent.note_decision(version, if is_refused { Decision::Refused } else { Decision::Unsure });
            if is_done { Refusal::Unsure } else { refusal }
        })?;
        let Some(record) = record else {
            recent.note_decision(version, Decision::Refused);
            return Ok((outcome, None));
        };
        if let Outcome::Edited(edited) = &outcome {
            recent.note_answer(version, edited);
            self.0.local.observe(record.version().time(), self.wall());
        }
        Ok((outcome, Some(Written::new(index, key, record, Some(Judged { at, on })))))
    }

    /// The outcome of a conditional write that was done here before, and the version of its record.
    fn decided_before(&self, (version, operation): Stamped<'_>) -> Result<(Outcome, Version), Refusal> {
        let Operation::Edit(..) = operation else {
            return Ok((operation.done_before(version, false), version));
        };
        let edited = self.0.local.recent.answer(version).ok_or(Refusal::Unsure)?;
        let written = edited.version.unwrap_or(version);
        Ok((Outcome::Edited(Box::new(edited)), written))
    }

    /// Copies a conditional write once more that some owner lacks.
    fn go_on<'a>(
        &self,
        index: usize,
        (id, operation): Stamped<'a>,
        at: UptimeMs,
    ) -> Result<Begun<'a>, Refusal> {
        let (outcome, version) = self.decided_before((id, operation))?;
        let held = self.0.local.store.peek(operation.key(), at).filter(|held| held.version() == version);
        let (record, basis) = held.zip(self.0.local.recent.basis(version)).ok_or(Refusal::Unsure)?;
        let judged = Judged { at, on: basis.version() };
        Ok((outcome, Some(Written::new(index, operation.key(), record, Some(judged)))))
    }

    /// Only the primary decides conditions: all owners may have the leases of each other at the same time. What it lacked of the key
    /// was recalled.
    fn check_may_decide(&self, slot: Slot, context: RequestContext, now: UptimeMs) -> Result<(), Refusal> {
        let placement = self.0.ownership.placement();
        let is_primary = placement.ring.primary(slot) == Some(&self.0.id);
        let is_same_ring = context.ring == placement.ring.fingerprint();
        let may_decide = self.is_admitted()
            && is_primary
            && is_same_ring
            && self.0.ownership.rules_alone(&placement, slot, now);
        if may_decide { Ok(()) } else { Err(Refusal::NotSynced) }
    }

    fn check_entitled(&self, slot: Slot, context: RequestContext, now: UptimeMs) -> Result<(), Refusal> {
        let placement = self.0.ownership.placement();
        if !self.is_admitted() || !placement.owns(slot) {
            return Err(Refusal::NotOwner);
        }
        // Read leases and the answers of a failover count only among nodes with the same ring.
        if context.ring != placement.ring.fingerprint() {
            return Err(Refusal::NotSynced);
        }
        if self.0.ownership.may_answer(&placement, slot, now) {
            return Ok(());
        }
        let is_fresh = |peeked_at| now.since(peeked_at) <= PEEKED_WITHIN.as_millis() as u64;
        let is_certain = context.failover.is_some_and(is_fresh) && self.may_act_in_failover(&placement);
        if is_certain { Ok(()) } else { Err(Refusal::NotSynced) }
    }

    /// Does one operation on this node's own store, even if this node does not own the key. A DELETE at an owner holds for the
    /// whole cluster; another node only drops the record that it has.
    ///
    /// # Errors
    /// [`NodeError::TooLarge`], [`NodeError::PreconditionFailed`] and [`NodeError::Joining`]; nothing has changed then.
    pub fn apply_here(&self, operation: &Operation) -> Result<Outcome, NodeError> {
        self.check_admitted_now()?;
        if let Operation::Delete(key, Condition::Always) = operation
            && !self.0.ownership.placement().owns(key.slot())
        {
            // A tombstone stamped here would be newer than the records of the owners.
            let held = self.0.local.store.peek(key, self.uptime_ms());
            let removed =
                held.as_ref().is_some_and(|record| self.0.local.store.remove_version(key, record.version()));
            let found = removed && matches!(held, Some(Record::Entry(_)));
            return Ok(Outcome::Deleted { found, degraded: false });
        }
        let mut version = self.stamp(1);
        let outcome = loop {
            match self.0.local.apply(operation, version, self.uptime_ms()) {
                Err(Refusal::Overtaken(held)) => version = self.stamp_after(held),
                done => break done?.outcome,
            }
        };
        if operation.is_write() && !self.0.ownership.placement().owns(operation.key().slot()) {
            self.pass_on(operation.key().slot());
        }
        Ok(outcome.for_clients())
    }
}

/// Does the operations that a coordinator has sent. Writes with other copies to wait for are answered later.
pub(crate) fn handle(
    node: &Node,
    (first, more): (Operation, Vec<Operation>),
    context: RequestContext,
    deadline: Instant,
) -> Answer<Reply> {
    if more.is_empty() {
        return match first {
            Operation::Get(key) => Answer::Now(Reply::Done(node.read(&key, context), Vec::new())),
            write => later(node, async move |node| {
                Reply::Done(node.serve(&write, context, deadline).await, Vec::new())
            }),
        };
    }
    let read_bytes_max = node.batch_read_bytes_max();
    let operations: Vec<Operation> = std::iter::once(first).chain(more).collect();
    if !operations.iter().any(Operation::is_write) {
        let read = operations.iter().map(|operation| node.read(operation.key(), context));
        return Answer::Now(done(read, read_bytes_max));
    }
    later(node, async move |node| {
        let stamped = operations.iter().enumerate();
        let stamped: Vec<_> =
            stamped.map(|(place, operation)| (context.version.nth(place), operation)).collect();
        done(node.serve_all(&stamped, context, deadline).await.into_iter(), read_bytes_max)
    })
}

/// The answers to several operations, with at most `read_bytes_max` bytes of values, and as many as fit one frame.
pub(crate) fn done(outcomes: impl Iterator<Item = Result<Outcome, Refusal>>, read_bytes_max: usize) -> Reply {
    let mut load = Load::new(Room { items: usize::MAX, value_bytes: read_bytes_max });
    let mut bounded = outcomes.map(|outcome| {
        let weight = outcome.as_ref().map_or_else(Weight::of, Outcome::weight);
        if load.take(weight) {
            return outcome;
        }
        let reason = format!("the answers of a batch are longer than {read_bytes_max} bytes together");
        Err(Refusal::TooLarge(reason))
    });
    let first = bounded.next().unwrap_or(Err(Refusal::NotSynced));
    Reply::Done(first, bounded.collect())
}

impl Operation {
    /// The outcome of a write that was done under this version before. Only the first try saw whether a deleted key existed. It counts
    /// as found unless another DELETE has removed it: the client of that DELETE may have been told that it found the key.
    fn done_before(&self, version: Version, deleted_by_another: bool) -> Outcome {
        match self {
            Operation::Delete(_, condition) => Outcome::Deleted {
                found: *condition != Condition::Absent && !deleted_by_another,
                degraded: false,
            },
            _ => Outcome::Stored { version, degraded: false },
        }
    }
}
