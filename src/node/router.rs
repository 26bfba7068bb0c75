//! Sends requests to the nodes that have their slots, and repeats them until each slot has
//! answered. Operations, scans, locks and commits all go through it.
//!
//! Invariant: a slot is routed by the newest row that this node has, or that a refusal has brought.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::coordinator::Coordinator;
use super::deadline::Deadline;
use super::error::{Failure, NodeError};
use super::message::{Reply, Request};
use crate::link::{BATCH_BYTES_MAX, BatchLimits, ItemSize, into_batches};
use crate::membership::SILENT_AFTER;
use crate::replication::views::{Member, Standing};
use crate::replication::{Instance, Row};
use crate::replication_driver::Retry;
use crate::types::{NodeId, Slot};
use crate::wording;

/// The range of the delay between two attempts.
const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(25);
pub(super) const FRAME_LIMITS: BatchLimits = BatchLimits {
    items: usize::MAX,
    value_bytes: BATCH_BYTES_MAX,
};

/// Work that needs an answer from each of some slots.
pub(super) trait Routed {
    /// What a reply must be matched with.
    type Sent;

    /// Returns the requests of the next attempt. An error ends the work.
    fn requests(&mut self, router: &Router<'_>) -> Result<Frames<Self::Sent>, Failure>;

    /// Takes a reply. A transient error means that a slot must be asked again, and any other ends
    /// the work.
    fn record(
        &mut self,
        router: &mut Router<'_>,
        sent: Self::Sent,
        reply: Result<(NodeId, Reply), Failure>,
    ) -> Result<(), Failure>;

    fn is_finished(&self) -> bool;

    /// Whether the last attempt counts as [progress](Deadline::progress).
    fn has_progressed(&mut self) -> bool {
        false
    }
}

/// A request, and the node to send it to.
pub(super) struct Frame<S> {
    pub(super) to: Instance,
    pub(super) request: Request,
    pub(super) sent: S,
}

pub(super) type Frames<S> = SmallVec<Frame<S>, 1>;

pub(super) struct Router<'a> {
    pub(super) coordinator: &'a Coordinator,
    /// The rows that refusals have brought.
    reported: BTreeMap<Slot, Row>,
}

impl<'a> Router<'a> {
    pub(super) fn new(coordinator: &'a Coordinator) -> Router<'a> {
        Router {
            coordinator,
            reported: BTreeMap::new(),
        }
    }

    /// Sends the requests of `work` until it is finished.
    ///
    /// # Errors
    /// The first permanent failure, or the last one before the deadline.
    pub(super) async fn run(
        &mut self,
        work: &mut impl Routed,
        deadline: &mut Deadline,
    ) -> Result<(), Failure> {
        let mut backoff = Backoff::default();
        loop {
            let attempted = self.attempt(work, deadline.at()).await;
            if work.has_progressed() {
                deadline.progress();
            }
            if work.is_finished() {
                return Ok(());
            }
            if let Err(failure) = attempted
                && !(failure.is_transient() && backoff.wait(deadline.at()).await)
            {
                return Err(failure);
            }
        }
    }

    pub(super) fn row(&self, slot: Slot) -> Option<Row> {
        let own = self.coordinator.replicas.row(slot);
        match self.reported.get(&slot) {
            Some(reported) if own.as_ref().is_none_or(|own| own.epoch < reported.epoch) => {
                Some(reported.clone())
            }
            _ => own,
        }
    }

    /// Like `row`, but checks that it is worth sending a request in the slot. The wait for the quorum
    /// or for the slot's holders is much longer than a request.
    pub(super) fn available_row(&self, slot: Slot) -> Result<Option<Row>, Failure> {
        let lifecycle = self.coordinator.membership.lifecycle();
        if let Err(error) = lifecycle.check_quorum() {
            return Err(Failure::Permanent(error.into()));
        }

        let row = self.row(slot);
        let Some(holders) = row.as_ref().and_then(|row| self.cut_off(row)) else {
            return Ok(row);
        };
        let nodes = wording::names(holders.iter().map(|(member, _)| &member.id));
        let outlook = if holders.iter().all(|(_, standing)| standing.is_final()) {
            "it restarts empty in a moment"
        } else {
            wording::START_OR_FORCE
        };
        Err(Failure::Permanent(NodeError::Undecided(format!(
            "all replicas of the slot are down ({nodes}): {outlook}"
        ))))
    }

    /// Returns the nodes of `row`, if all are cut off. A former member that has a link is about to
    /// return.
    pub(super) fn cut_off(&self, row: &Row) -> Option<Vec<(Member, Standing)>> {
        let Coordinator {
            replicas, links, ..
        } = self.coordinator;
        let is_linked =
            |(member, _): &(Member, Standing)| links.is_linked(member.address, SILENT_AFTER);
        let nodes = replicas.former_nodes(row);
        nodes.filter(|nodes| !nodes.iter().any(is_linked))
    }

    /// Keeps the row that a node has sent instead of an answer.
    pub(super) fn learn(&mut self, slot: Slot, retry: Retry) -> Failure {
        if let Retry::NotServing(Some(row)) = &retry
            && self.row(slot).is_none_or(|known| known.epoch < row.epoch)
        {
            self.reported.insert(slot, row.clone());
        }
        retry.into()
    }

    /// Sends each request once, and passes each reply on as it arrives.
    async fn attempt(&mut self, work: &mut impl Routed, deadline: Instant) -> Result<(), Failure> {
        let mut frames = work.requests(self)?;
        let coordinator = self.coordinator;
        let send = |Frame { to, request, sent }| async move {
            (sent, call(coordinator, to, request, deadline).await)
        };

        // Most commands have one request, and the set below would allocate twice for it.
        if frames.len() <= 1 {
            let (sent, reply) = send(frames.pop().ok_or(Retry::NotServing(None))?).await;
            return work.record(self, sent, reply);
        }

        let mut calls: FuturesUnordered<_> = frames.into_iter().map(send).collect();
        let mut result = Ok(());
        while let Some((sent, reply)) = calls.next().await {
            if let Err(failure) = work.record(self, sent, reply)
                && result.as_ref().err().is_none_or(Failure::is_transient)
            {
                result = Err(failure);
            }
        }
        result
    }
}

/// Collects parts of requests by their destination.
pub(super) struct ByNode<D, P>(SmallVec<(D, Vec<P>), 2>);

impl<D: Copy + PartialEq, P> ByNode<D, P> {
    pub(super) fn new() -> ByNode<D, P> {
        ByNode(SmallVec::new())
    }

    pub(super) fn push(&mut self, to: D, part: P) {
        match self.0.iter_mut().find(|(other, _)| *other == to) {
            Some((_, parts)) => parts.push(part),
            None => self.0.push((to, vec![part])),
        }
    }

    pub(super) fn into_groups(self) -> impl Iterator<Item = (D, Vec<P>)> {
        self.0.into_iter()
    }

    /// Like `into_groups`, but divides a group that does not fit in one frame.
    pub(super) fn into_frames(
        self,
        weight: impl Fn(&P) -> ItemSize,
    ) -> impl Iterator<Item = (D, Vec<P>)> {
        self.into_groups().flat_map(move |(to, parts)| {
            let frames = into_batches(parts, FRAME_LIMITS, &weight);
            frames.into_iter().map(move |parts| (to, parts))
        })
    }
}

/// Sends a request to any node, and returns its ID and its reply.
async fn call(
    coordinator: &Coordinator,
    to: Instance,
    request: Request,
    deadline: Instant,
) -> Result<(NodeId, Reply), Failure> {
    let (node_id, reply) = if to == coordinator.replicas.me() {
        let reply = timeout_at(deadline, serve(coordinator, request, deadline)).await;
        let reply = reply.ok().flatten().ok_or(Retry::Interrupted)?;
        (coordinator.id.clone(), reply)
    } else {
        let peer = coordinator.replicas.peer(to);
        let peer = peer.ok_or(Retry::NotServing(None))?;
        let address = (&peer.id, peer.address);
        let reply = coordinator.links.call(address, &request, deadline).await?;
        (peer.id, reply)
    };

    match reply {
        Reply::Refused(refusal) => Err(Failure::Permanent(refusal.into())),
        reply => Ok((node_id, reply)),
    }
}

/// Serves a request that this node has routed to itself.
async fn serve(coordinator: &Coordinator, request: Request, deadline: Instant) -> Option<Reply> {
    let executor = &coordinator.executor;
    let (sender, reply) = oneshot::channel();
    // Sending fails if the request has timed out.
    let respond = |reply| _ = sender.send(reply);
    match request {
        Request::Execute(execute) => executor.execute(execute, deadline, respond),
        Request::Commit(commit) => commit.serve(executor, respond),
        Request::Lock(lock) => respond(lock.serve(executor)),
        // Boxed to keep the future of an operation small.
        Request::Slots(query) => respond(Box::pin(coordinator.queries.serve(*query)).await),
        other => unreachable!("{other:?} should not be routed by slot"),
    }
    reply.await.ok()
}

/// The delays between the attempts of one request. The first retry is immediate, because another
/// node may be able to serve it. Each later one waits for a quarter of the time so far, so a short
/// failover costs a short wait.
#[derive(Default)]
pub(super) struct Backoff {
    first_retry: Option<Instant>,
}

impl Backoff {
    /// Sleeps until the next attempt is due. Returns `false` if its reply might come too late.
    pub(super) async fn wait(&mut self, deadline: Instant) -> bool {
        let now = Instant::now();
        if now + 2 * DELAY_MAX >= deadline {
            return false;
        }
        match self.first_retry {
            Some(first) => sleep(((now - first) / 4).clamp(DELAY_MIN, DELAY_MAX)).await,
            None => self.first_retry = Some(now),
        }
        true
    }
}
