//! Drives a [`Commit`], for this node's transactions and for those whose coordinator is silent.
//!
//! Invariant: a transaction that may have committed stays open until every slot has ended it, also
//! after its client has got an error. Its home keeps the decision for that long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::locks::Locks;
use super::message::{CommitRequest, Part};
use crate::commands::Access;
use crate::link::into_batches;
use crate::node::coordinator::{Backoff, Coordinator, FRAME_LIMITS};
use crate::node::error::{Failure, NodeError, unexpected};
use crate::node::message::{Attempts, Reply, Request};
use crate::replication::Instance;
use crate::replication::transaction::{Commit, CommitId, Step, Token, Verdict};
use crate::replication_driver::{Outcome, Retry};
use crate::runtime::run_to_completion;
use crate::types::{Slot, is_injected, splitmix};

/// The number of records that a commit has in flight. Other writes queue behind them.
const SLOTS_AT_ONCE: usize = 512;

/// What an attempt commits.
pub(super) struct Proposal {
    pub(super) locks: Locks,
    pub(super) slots: Vec<Slot>,
    /// When the client gets an error, unless a large step has made progress.
    pub(super) deadline: Instant,
    /// Sorted by key. `None` if confirming the locks is enough.
    pub(super) accesses: Option<Vec<Access>>,
    /// Runs once the transaction has committed, before any key is unlocked.
    pub(super) publish: Option<BoxFuture<'static, ()>>,
}

struct Committer<'a> {
    coordinator: &'a Coordinator,
    id: CommitId,
    commit: Commit,
    locks: Locks,
    accesses: Vec<Access>,
    deadline: Instant,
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
        let home = self.choose_home(replicas.me());
        // This node's row can be older than a merge, and the home would then abort every attempt.
        let locked_in = self.locks.locking.token(home).map(Token::epoch);
        let id = CommitId {
            id: self.locks.open.id,
            number: numbers.as_ref().map_or(0, |numbers| numbers.number(0)),
            home,
            since: self
                .locks
                .router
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
        let mut committer = Committer {
            coordinator,
            id,
            commit,
            locks: self.locks,
            accesses,
            deadline: self.deadline,
        };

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
                committer.deadline = coordinator.membership.deadline();
            }

            if let Some(outcome) = committer.commit.outcome() {
                committer.locks.asked.clear();
                return tell(Ok(outcome));
            }

            if let Err(failure) = committer.run_step().await {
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
                committer.deadline = coordinator.membership.deadline();
            }
            committer.accesses = Vec::new();
        }
    }

    /// Prefers a slot of this node, which saves a round trip. The home is unlocked by the decision,
    /// so a transaction that publishes takes one without its keys.
    fn choose_home(&self, me: Instance) -> Slot {
        let start = splitmix::mix(self.locks.open.id.number) as usize % Slot::used();
        let spare = (start..Slot::used())
            .chain(0..start)
            .filter_map(|index| Slot::new(index as u16));
        let spare = spare.filter(|slot| self.slots.binary_search(slot).is_err());
        let is_own = |slot: &Slot| {
            self.locks
                .router
                .row(*slot)
                .is_some_and(|row| row.primary() == me)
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
    let mut committer = Committer {
        coordinator,
        id,
        commit,
        locks,
        accesses: Vec::new(),
        deadline: coordinator.membership.deadline(),
    };
    while committer.commit.outcome().is_none() && committer.run_step().await.is_ok() {}
    id
}

impl Committer<'_> {
    /// Sends the current step until it is over, or the deadline has passed.
    async fn run_step(&mut self) -> Result<(), Failure> {
        let step = self.commit.step();
        let mut backoff = Backoff::until(self.deadline);
        let mut slots = Vec::from_iter(self.commit.unanswered());
        loop {
            let mut result = Ok(());
            for chunk in slots.chunks(SLOTS_AT_ONCE) {
                match self.send_all(chunk, self.deadline).await {
                    Ok(()) if self.locks.is_large => {
                        self.deadline = self.coordinator.membership.deadline();
                    }
                    Ok(()) => {}
                    Err(failure) if step == Step::Prepare && !failure.is_transient() => {
                        return Err(failure);
                    }
                    Err(failure) => {
                        if failure.may_be_applied() {
                            self.commit.record_silence();
                        }
                        result = Err(failure);
                    }
                }
                if self.commit.step() != step {
                    return Ok(());
                }
            }

            let before = std::mem::replace(&mut slots, self.commit.unanswered().collect()).len();
            if before > slots.len() && self.locks.is_large {
                self.deadline = self.coordinator.membership.deadline();
                backoff = Backoff::until(self.deadline);
            }
            if result.is_ok() || !backoff.wait().await {
                return result;
            }
        }
    }

    /// Sends the current step to each of `slots` once.
    async fn send_all(&mut self, slots: &[Slot], deadline: Instant) -> Result<(), Failure> {
        let step = self.commit.step();
        let mut result = Ok(());
        let mut groups = BTreeMap::<Instance, Vec<Part>>::new();
        for &slot in slots {
            let Some(row) = self.locks.router.row(slot) else {
                result = Err(Retry::NotServing(None).into());
                continue;
            };
            let token = matches!(step, Step::Confirm | Step::Prepare)
                .then(|| self.locks.locking.token(slot))
                .flatten();
            let rest = &self.accesses[self
                .accesses
                .partition_point(|access| access.key.slot() < slot)..];
            let accesses = rest[..rest
                .iter()
                .take_while(|access| access.key.slot() == slot)
                .count()]
                .to_vec();
            groups.entry(row.primary()).or_default().push(Part {
                slot,
                epoch: row.epoch,
                token,
                accesses,
            });
        }

        let mut frames = Vec::new();
        let mut sent = Vec::new();
        for (to, parts) in groups {
            for parts in into_batches(parts, FRAME_LIMITS, Part::weight) {
                frames.push(Vec::from_iter(parts.iter().map(|part| part.slot)));
                sent.push(self.send(to, parts, deadline));
            }
        }
        let replies = join_all(sent).await;

        for (slots, reply) in frames.into_iter().zip(replies) {
            let attempts = match reply {
                Ok(attempts) => attempts,
                Err(failure) => {
                    result = Err(failure);
                    continue;
                }
            };
            for (slot, attempt) in slots.into_iter().zip(attempts) {
                match attempt {
                    Ok(Ok(Outcome::Verdict(verdict))) if verdict != Verdict::Unknown => {
                        self.commit.record(step, slot, verdict);
                    }
                    Ok(Ok(_)) => {
                        let row = self.locks.router.row(slot);
                        debug!(commit = ?self.id, ?step, ?slot, ?row, "slot has lost a transaction");
                        self.commit.record(step, slot, Verdict::Unknown);
                    }
                    Ok(Err(refusal)) => return Err(Failure::Permanent(refusal.into())),
                    Err(retry) => result = Err(self.locks.router.note(slot, retry)),
                }
            }
        }
        result
    }

    async fn send(
        &self,
        to: Instance,
        parts: Vec<Part>,
        deadline: Instant,
    ) -> Result<Attempts, Failure> {
        let Coordinator {
            replicas, executor, ..
        } = self.coordinator;
        let count = parts.len();
        let request = CommitRequest {
            commit: self.id,
            step: self.commit.step(),
            watermark: if self.id.id.coordinator == replicas.me() {
                replicas.numbers().watermark()
            } else {
                0
            },
            time_us: executor.scripts.clock().now_us(),
            is_large: self.locks.is_large,
            parts,
        };

        if to == replicas.me() {
            let (sender, attempts) = oneshot::channel();
            request.serve(executor, |attempts| _ = sender.send(attempts));
            return timeout_at(deadline, attempts)
                .await
                .ok()
                .and_then(Result::ok)
                .ok_or(Retry::Interrupted.into());
        }

        match self
            .coordinator
            .call(to, &Request::Commit(request), deadline)
            .await?
        {
            (_, Reply::Executed(attempts)) if attempts.len() == count => Ok(attempts),
            (node_id, other) => Err(Failure::Permanent(unexpected(&node_id, &other))),
        }
    }
}
