//! The requests of a transaction, and how a primary serves them. None of them waits for a lock, so
//! a queue for one tenant's keys occupies no link.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::commands::{Access, Snapshot};
use crate::link::ItemSize;
use crate::node::executor::{Executor, collector};
use crate::node::message::Reply;
use crate::node::operation::FIELDS_BYTES;
use crate::replication::Epoch;
use crate::replication::transaction::{CommitId, Grant, Step, Token, TransactionId};
use crate::replication_driver::{Answer, Claim, Retry};
use crate::types::{Key, Slot};

/// Asks a primary for locks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockRequest {
    /// The transaction.
    pub id: TransactionId,
    /// The keys, sorted.
    pub claims: Vec<Claim>,
    /// Whether the transaction is refused where locks and intents take too much memory already.
    pub is_large: bool,
}

/// The answer to a [`LockRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockReply {
    /// The answer of each slot.
    pub grants: Vec<Result<Grant<Key>, Retry>>,
    /// The keys of the slots that have granted their locks.
    pub snapshots: Vec<Snapshot>,
    /// The primary's script clock, in Unix microseconds.
    pub time_us: u64,
}

/// One step of a commit, for some slots of a primary.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CommitRequest {
    /// The transaction.
    pub commit: CommitId,
    /// What to do.
    pub step: Step,
    /// The watermark of the transaction's coordinator, or 0 from another node.
    pub watermark: u64,
    /// The sender's script clock, in Unix microseconds.
    pub time_us: u64,
    /// See [`LockRequest::is_large`].
    pub is_large: bool,
    /// Whether the transaction removes a key or an element in any slot.
    pub removes: bool,
    /// The slots.
    pub parts: Vec<Part>,
}

/// One slot of a [`CommitRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Part {
    /// The slot.
    pub slot: Slot,
    /// The epoch of the row by which it was routed.
    pub epoch: Epoch,
    /// The token of its locks, until it has prepared.
    pub token: Option<Token>,
    /// For [`Step::Prepare`], its keys.
    pub accesses: Vec<Access>,
}

impl LockRequest {
    pub(in crate::node) fn serve(&self, executor: &Executor) -> Reply {
        let mut grants = Vec::with_capacity(self.claims.len());
        let mut snapshots = Vec::with_capacity(self.claims.len());
        let shard_of = |claim: &Claim| executor.replicas.store().shard_of(claim.key.slot());
        for claims in self
            .claims
            .chunk_by(|one, next| shard_of(one) == shard_of(next))
        {
            let mut shard = executor.replicas.lock(claims[0].key.slot(), 0);
            if self.is_large
                && let Err(refusal) = shard.check_lock_memory()
            {
                return Reply::Refused(refusal);
            }

            shard.prefetch(
                claims.iter().map(|claim| claim.key.slot()),
                claims.iter().map(|claim| &claim.key),
            );
            grants
                .extend(by_slot(claims).map(|claims| shard.lock(self.id, claims, &mut snapshots)));
        }

        Reply::Locked(LockReply {
            grants,
            snapshots,
            time_us: executor.scripts.clock().now_us(),
        })
    }
}

impl CommitRequest {
    /// `reply` gets the result of each part, possibly under a shard's lock.
    pub(in crate::node) fn serve(
        self,
        executor: &Arc<Executor>,
        reply: impl FnOnce(Reply) + Send + 'static,
    ) {
        let CommitRequest {
            commit,
            step,
            watermark,
            time_us,
            is_large,
            removes,
            parts,
        } = self;
        let replicas = &executor.replicas;
        executor.scripts.clock().observe(time_us);

        let sink = collector(parts.len(), |attempts| reply(Reply::Verdicts(attempts)));
        for (
            index,
            Part {
                slot,
                epoch,
                token,
                accesses,
            },
        ) in parts.into_iter().enumerate()
        {
            let answer = Answer::new(sink.clone(), index);
            let request = commit.request(step, slot, epoch, watermark);
            match step {
                Step::Confirm => replicas
                    .lock(slot, 0)
                    .confirm(slot, commit.id, token, answer),
                Step::Prepare => {
                    let mut shard = replicas.lock(slot, sizes(&accesses)[1]);
                    match shard.check_lock_memory() {
                        Err(refusal) if is_large => answer.send(Ok(Err(refusal))),
                        _ => shard.prepare(request, commit, token, accesses, removes, answer),
                    }
                }
                // A program that holds the slot must still find the locks on the keys that it has
                // read.
                Step::Decide(_) | Step::End(_) => {
                    replicas
                        .when_free(slot, move |shard| shard.end(request, &commit, step, answer));
                }
            }
        }
    }
}

impl Part {
    /// An upper bound on the space that the part takes in a frame.
    pub(super) fn weight(&self) -> ItemSize {
        let [head_bytes, value_bytes] = sizes(&self.accesses);
        ItemSize::at_most(FIELDS_BYTES + head_bytes, value_bytes)
    }
}

pub(super) fn by_slot(claims: &[Claim]) -> impl Iterator<Item = &[Claim]> {
    claims.chunk_by(|one, next| one.key.slot() == next.key.slot())
}

/// Returns an upper bound on the encoded size of `accesses` without their values, and the size of
/// those.
pub(super) fn sizes(accesses: &[Access]) -> [usize; 2] {
    accesses.iter().fold(
        [0; 2],
        |[head_bytes, value_bytes], Access { key, edit, .. }| match edit {
            Some(edit) => [
                head_bytes + key.as_bytes().len() + edit.overhead_bytes(),
                value_bytes + edit.value_bytes(),
            ],
            None => [
                head_bytes + key.as_bytes().len() + FIELDS_BYTES,
                value_bytes,
            ],
        },
    )
}
