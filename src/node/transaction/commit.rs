//! Drives a [`Commit`], for this node's transactions and for those whose coordinator is silent.
//!
//! Invariant: a transaction that may have committed stays open until every slot has ended it, also
//! after its client has got an error. Its home keeps the decision for that long.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tracing::debug;

use super::locks::Locks;
use super::message::{CommitRequest, Part};
use crate::commands::{Access, Edit};
use crate::node::coordinator::Coordinator;
use crate::node::deadline::Deadline;
use crate::node::error::{Failure, NodeError, unexpected};
use crate::node::message::{Attempts, Reply, Request};
use crate::node::router::{ByNode, Frame, Frames, Routed, Router};
use crate::replication::transaction::{Commit, CommitId, Step, Token, Verdict};
use crate::replication_driver::{Outcome, Replicas, Retry};
use crate::runtime::run_to_completion;
use crate::types::{NodeId, Slot, is_injected, splitmix};

/// The number of records that a commit has in flight. Other writes queue behind them.
const SLOTS_AT_ONCE: usize = 512;

/// What an attempt commits.
pub(super) struct Proposal {
    pub(super) locks: Locks,
    pub(super) slots: Vec<Slot>,
    /// When the client gets an error, unless a large step has made progress.
    pub(super) deadline: Deadline,
    /// Sorted by key. `None` if confirming the locks is enough.
    pub(super) accesses: Option<Vec<Access>>,
    /// Runs once the transaction has committed, before any key is unlocked.
    pub(super) publish: Option<BoxFuture<'static, ()>>,
}

struct Committer {
    id: CommitId,
    commit: Commit,
    locks: Locks,
    accesses: Vec<Access>,
    /// See [`CommitRequest::removes`].
    removes: bool,
    /// The step that is being sent.
    step: Step,
    /// The last slot that an attempt has sent it to.
    last_sent: Option<Slot>,
    /// Whether a slot has answered since the last call of `has_progressed`.
    has_answer: bool,
}

type Report = oneshot::Sender<Result<Verdict, NodeError>>;

impl Proposal {
    /// Returns the outcome once every slot has it, or the first error.
    pub(super) async fn commit(self, coordinator: Arc<Coordinator>) -> Result<Verdict, NodeError> {
        let (report, mut reported) = oneshot::channel();
        let reported = tokio::select! {
            biased;
            () = run_to_completion(async move { self.run(&coordinator, report).await }) => reported.await,
            reported = &mut reported => reported,
        };
        reported.unwrap_or(Ok(Verdict::Unknown))
    }

    async fn run(mut self, coordinator: &Coordinator, report: Report) {
        let replicas = &coordinator.replicas;
        let mut numbers = self
            .accesses
            .is_some()
            .then(|| replicas.numbers().reserve(CommitId::NUMBERS));
        let home = self.choose_home(replicas);
        // This node's row can be older than a restart of the slot, and the home would then abort every attempt.
        let locked_in = self.locks.locking.token(home).map(Token::epoch);
        let id = CommitId {
            id: self.locks.open.id,
            number: numbers.as_ref().map_or(0, |numbers| numbers.number(0)),
            home,
            since: replicas
                .row(home)
                .map(|row| row.epoch)
                .max(locked_in)
                .unwrap_or_default(),
        };

        let first = if numbers.is_some() {
            Step::Prepare
        } else {
            Step::Confirm
        };
        let commit = Commit::new(replicas.config(), first, home, self.slots);
        let accesses = self.accesses.unwrap_or_default();
        let mut committer = Committer::new(id, commit, self.locks, accesses);
        let mut router = Router::new(coordinator);
        let mut deadline = self.deadline;

        let mut report = Some(report);
        // Sending fails only if the client has gone.
        let mut tell = |result| {
            if let Some(report) = report.take() {
                let _ = report.send(result);
            }
        };

        loop {
            let step = committer.commit.step();
            if let Some(publish) = self
                .publish
                .take_if(|_| step == Step::End(Verdict::Committed))
            {
                publish.await;
                deadline = coordinator.timeouts.start();
            }

            if let Some(outcome) = committer.commit.outcome() {
                committer.locks.asked.clear();
                return tell(Ok(outcome));
            }

            if let Err(failure) = committer.run_step(&mut router, &mut deadline).await {
                let is_aborted = matches!(
                    step,
                    Step::Confirm | Step::Prepare | Step::End(Verdict::Aborted)
                );
                tell(Err(failure.of_write(!is_aborted)));
                // The primaries find out by themselves that a closed transaction has aborted.
                if step == Step::End(Verdict::Aborted) {
                    return;
                }

                // The results of this node's other writes would pile up behind the watermark.
                drop(numbers.take());
                committer.commit.abort();
                deadline = coordinator.timeouts.start();
            }
            committer.accesses = Vec::new();
        }
    }

    /// Prefers a slot of this node, which saves a round trip. The home is unlocked by the decision,
    /// so a transaction that publishes takes one without its keys.
    fn choose_home(&self, replicas: &Replicas) -> Slot {
        let start = splitmix::mix(self.locks.open.id.number) as usize % Slot::used();
        let spare = (start..Slot::used())
            .chain(0..start)
            .filter_map(|index| Slot::new(index as u16));
        let spare = spare.filter(|slot| self.slots.binary_search(slot).is_err());
        let is_own = |slot: &Slot| {
            let row = replicas.row(*slot);
            row.is_some_and(|row| row.primary() == replicas.me())
        };
        let home = if self.publish.is_some() && !is_injected("unlock-before-publish") {
            spare
                .clone()
                .take(SLOTS_AT_ONCE)
                .find(is_own)
                .or_else(|| { spare }.next())
        } else {
            self.slots.iter().copied().find(is_own)
        };
        home.unwrap_or(self.slots[0])
    }
}

/// Finishes the transactions whose intents wait at this node for a silent coordinator. It never
/// returns.
pub(in crate::node) async fn recover_orphans(coordinator: Arc<Coordinator>) {
    let mut running = FuturesUnordered::new();
    let mut ids = BTreeSet::new();
    loop {
        tokio::select! {
            biased;
            Some(id) = running.next() => { ids.remove(&id); }
            orphans = coordinator.replicas.orphans() => {
                let new = orphans.into_iter().filter(|(id, _)| ids.insert(*id));
                running.extend(new.map(|(id, slots)| recover(&coordinator, id, slots)));
            }
        }
    }
}

/// After a failure, the next tick reports the intents again.
async fn recover(coordinator: &Coordinator, id: CommitId, slots: Vec<Slot>) -> CommitId {
    let commit = Commit::new(
        coordinator.replicas.config(),
        Step::Decide(Verdict::Aborted),
        id.home,
        slots,
    );
    let locks = Locks::new(coordinator, 0, false);
    let mut committer = Committer::new(id, commit, locks, Vec::new());
    let mut router = Router::new(coordinator);
    let mut deadline = coordinator.timeouts.start();
    while committer.commit.outcome().is_none()
        && committer.run_step(&mut router, &mut deadline).await.is_ok()
    {}
    id
}

impl Committer {
    fn new(id: CommitId, commit: Commit, locks: Locks, accesses: Vec<Access>) -> Committer {
        let mut edits = accesses.iter().filter_map(|access| access.edit.as_ref());
        Committer {
            removes: edits.any(Edit::has_removal),
            id,
            step: commit.step(),
            last_sent: None,
            commit,
            locks,
            accesses,
            has_answer: false,
        }
    }

    /// Sends the current step until it is over, or the deadline has passed.
    async fn run_step(
        &mut self,
        router: &mut Router<'_>,
        deadline: &mut Deadline,
    ) -> Result<(), Failure> {
        self.step = self.commit.step();
        self.last_sent = None;
        router.run(self, deadline).await
    }

    fn accesses_in(&self, slot: Slot) -> &[Access] {
        let position = |is_before: fn(Slot, Slot) -> bool| {
            self.accesses
                .partition_point(|access| is_before(access.key.slot(), slot))
        };
        &self.accesses[position(|own, slot| own < slot)..position(|own, slot| own <= slot)]
    }

    fn record_verdicts(
        &mut self,
        router: &mut Router<'_>,
        slots: Vec<Slot>,
        attempts: Attempts,
    ) -> Result<(), Failure> {
        let step = self.step;
        let mut result = Ok(());
        for (slot, attempt) in slots.into_iter().zip(attempts) {
            let verdict = match attempt {
                Ok(Ok(Outcome::Verdict(verdict))) => verdict,
                Ok(Ok(_)) => Verdict::Unknown,
                Ok(Err(refusal)) => return Err(Failure::Permanent(refusal.into())),
                Err(retry) => {
                    let known = router.row(slot);
                    let is_stopped = matches!(retry, Retry::NotServing(_));
                    result = Err(router.learn(slot, retry));
                    if is_stopped && router.row(slot) == known && !is_injected("late-abort") {
                        self.commit.record_failover(step);
                    }
                    continue;
                }
            };

            if verdict == Verdict::Unknown {
                let row = router.row(slot);
                debug!(commit = ?self.id, ?step, ?slot, ?row, "slot has lost a transaction");
            }
            self.commit.record(step, slot, verdict);
            self.has_answer = true;
        }
        result
    }
}

impl Routed for Committer {
    type Sent = Vec<Slot>;

    fn requests(&mut self, router: &Router<'_>) -> Result<Frames<Self::Sent>, Failure> {
        let has_tokens = matches!(self.step, Step::Confirm | Step::Prepare);
        let mut groups = ByNode::new();
        for slot in next_slots(&self.commit, self.last_sent) {
            self.last_sent = Some(slot);
            let Some(row) = router.row(slot) else {
                continue;
            };
            let part = Part {
                slot,
                epoch: row.epoch,
                token: self.locks.locking.token(slot).filter(|_| has_tokens),
                accesses: self.accesses_in(slot).to_vec(),
            };
            groups.push(row.primary(), part);
        }

        let Coordinator {
            replicas, executor, ..
        } = router.coordinator;
        let watermark = if self.id.id.coordinator == replicas.me() {
            replicas.numbers().watermark()
        } else {
            0
        };
        let frames = groups.into_frames(Part::weight).map(|(to, parts)| Frame {
            to,
            sent: parts.iter().map(|part| part.slot).collect(),
            request: Request::Commit(CommitRequest {
                commit: self.id,
                step: self.step,
                watermark,
                time_us: executor.scripts.clock().now_us(),
                is_large: self.locks.is_large,
                removes: self.removes,
                parts,
            }),
        });
        Ok(frames.collect())
    }

    fn record(
        &mut self,
        router: &mut Router<'_>,
        slots: Vec<Slot>,
        reply: Result<(NodeId, Reply), Failure>,
    ) -> Result<(), Failure> {
        let result = match reply {
            Ok((_, Reply::Verdicts(attempts))) if attempts.len() == slots.len() => {
                self.record_verdicts(router, slots, attempts)
            }
            Ok((node_id, other)) => Err(Failure::Permanent(unexpected(&node_id, &other))),
            Err(failure) => Err(failure),
        };

        match result {
            // A slot may refuse to prepare, but it must take every other step.
            Err(Failure::Permanent(error)) if self.step != Step::Prepare => Err(Failure::Link {
                reason: error.to_string(),
                may_have_arrived: false,
            }),
            result => result,
        }
    }

    fn is_finished(&self) -> bool {
        self.commit.step() != self.step || self.commit.outcome().is_some()
    }

    fn has_progressed(&mut self) -> bool {
        std::mem::take(&mut self.has_answer) && self.locks.is_large
    }
}

/// Returns the slots of the next attempt. It continues after the previous one, so that slots which
/// keep refusing do not leave the keys of all others locked.
fn next_slots(commit: &Commit, last_sent: Option<Slot>) -> impl Iterator<Item = Slot> {
    let was_sent = move |slot: &Slot| Some(*slot) <= last_sent;
    let later = commit.unanswered().skip_while(was_sent);
    let earlier = commit.unanswered().take_while(was_sent);
    later.chain(earlier).take(SLOTS_AT_ONCE)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU8;

    use super::*;
    use crate::replication::{Config, Instance};

    #[test]
    fn every_slot_gets_a_step_although_none_answers() {
        let slots = Vec::from_iter((0..3 * SLOTS_AT_ONCE as u16 - 1).filter_map(Slot::new));
        let config = Config::new(Instance(1), NonZeroU8::MIN);
        let commit = Commit::new(config, Step::Confirm, slots[0], slots.clone());

        let mut sent = Vec::new();
        for _ in 0..3 {
            sent.extend(next_slots(&commit, sent.last().copied()));
        }
        assert_eq!(sent, [&slots[..], &slots[..1]].concat());
    }
}
