//! Error types for cache operations:
//!
//! - [`NodeError`] is returned to clients.
//! - [`Refusal`] is a node's reply when it rejects a request.
//! - `Failure` tells the coordinator whether to retry.
//!
//! Invariant: every error indicates whether the write may have been applied.

use serde::{Deserialize, Serialize};

use super::message::Reply;
use crate::link::LinkError;
use crate::runtime::BudgetExhausted;
use crate::store::StoreError;
use crate::types::{Flushes, NodeId, Version};

const OUT_OF_MEMORY: &str = "out of memory: --eviction-policy volatile-lru found no key with a TTL to evict; \
    delete keys, set TTLs or raise --max-memory";

/// The reason an operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NodeError {
    /// The value exceeds a size limit, so retrying cannot help. Nothing changed.
    #[error("{0}")]
    TooLarge(String),
    /// The precondition of a conditional write was not met. Nothing changed.
    #[error("{0}")]
    PreconditionFailed(String),
    /// The cluster has reached its limit on the number of flushed key prefixes. Nothing changed.
    #[error(
        "too many flushes: the limit is {} prefixes per day, of which one API key may take half; to make room, flush a shorter prefix that covers several earlier flushes",
        Flushes::COUNT_MAX
    )]
    TooManyFlushes,
    /// An owner of the key is out of memory, and its eviction policy does not let it evict enough entries.
    /// Nothing changed.
    #[error("{OUT_OF_MEMORY}")]
    OutOfMemory,
    /// This node has not joined a cluster yet. Nothing changed.
    #[error("{0}")]
    Joining(String),
    /// A bounded queue is full. Nothing changed.
    #[error("{0}")]
    Overloaded(String),
    /// The replies of a write take this many bytes, for which no memory was reserved. Nothing changed.
    #[error("node overloaded: no memory for a reply of {0} bytes (--max-body-memory)")]
    NeedsMemory(usize),
    /// The program is expensive, and must wait for its tenant's [`Turn`](super::Turn). Nothing changed.
    #[error("node overloaded: the command is expensive and must wait for its turn")]
    NeedsTurn,
    /// A script used more than its slot. Nothing changed.
    #[error("the script uses several slots")]
    CrossSlot,
    /// A conditional write, read-modify-write or flush cannot run safely right now, for example because the
    /// cluster has no quorum. Nothing changed.
    #[error("{0}")]
    Undecided(String),
    /// The key has no owner, or the requested node is not a member. Nothing changed.
    #[error("{0}")]
    NodeNotFound(String),
    /// The owner could not be reached in time. If the operation was a write, it may have been applied.
    #[error("{0}")]
    ForwardFailed(String),
    /// The owner's response was invalid. If the operation was a write, it may have been applied.
    #[error("{0}")]
    DecodeFailed(String),
}

impl NodeError {
    /// The error for a request that has waited too long behind its tenant's `others`.
    pub(crate) fn behind(others: &str) -> NodeError {
        NodeError::Overloaded(format!("node overloaded: timed out behind other {others} (--request-timeout)"))
    }

    /// Returns `true` if the write may have been applied despite this error.
    #[must_use]
    pub fn may_be_applied(&self) -> bool {
        matches!(self, NodeError::ForwardFailed(_) | NodeError::DecodeFailed(_))
    }
}

impl From<LinkError> for NodeError {
    fn from(error: LinkError) -> NodeError {
        match error {
            LinkError::NotAMember(_) => NodeError::NodeNotFound(error.to_string()),
            LinkError::Overloaded(_) => NodeError::Overloaded(error.to_string()),
            LinkError::TooLarge => NodeError::TooLarge(error.to_string()),
            _ => NodeError::ForwardFailed(error.to_string()),
        }
    }
}

impl From<BudgetExhausted> for NodeError {
    fn from(error: BudgetExhausted) -> NodeError {
        NodeError::Overloaded(error.to_string())
    }
}

impl From<Refusal> for NodeError {
    fn from(refusal: Refusal) -> NodeError {
        match refusal {
            Refusal::TooLarge(reason) => NodeError::TooLarge(reason),
            Refusal::PreconditionFailed(reason) => NodeError::PreconditionFailed(reason),
            Refusal::OutOfMemory => NodeError::OutOfMemory,
            Refusal::NeedsMemory(bytes) => NodeError::NeedsMemory(bytes),
            Refusal::NeedsTurn => NodeError::NeedsTurn,
            Refusal::CrossSlot => NodeError::CrossSlot,
            Refusal::Overloaded => NodeError::Overloaded(refusal.to_string()),
            Refusal::NoQuorum => NodeError::Undecided(refusal.to_string()),
            Refusal::NotOwner | Refusal::NotSynced => {
                NodeError::ForwardFailed("the members do not yet agree on who owns the key".into())
            }
            Refusal::Unconfirmed | Refusal::Superseded(_) | Refusal::Outdated(_) | Refusal::NoBase => {
                NodeError::ForwardFailed(refusal.to_string())
            }
            Refusal::Indeterminate => ambiguous(&refusal.to_string()),
            Refusal::Invalid(reason) => NodeError::DecodeFailed(reason),
        }
    }
}

/// The reason a node refused an operation. A refused operation has no effect, unless the variant's
/// documentation says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The key, value or request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The value is too large for its owner, or the response is too large for a frame.
    #[error("{0}")]
    TooLarge(String),
    /// The precondition of a conditional write was not met.
    #[error("{0}")]
    PreconditionFailed(String),
    /// This node does not own the key. The coordinator's ring differs from this node's ring, which is a
    /// temporary condition during a ring change.
    #[error("the node does not own the key")]
    NotOwner,
    /// This node owns the key, but may be missing the latest write to it. The coordinator must collect the
    /// key's records from all owners before it retries.
    #[error("the node may be missing the latest write to the key")]
    NotSynced,
    /// This node applied the write, but the other owners did not confirm it. The write may be lost, for
    /// example if they accepted a concurrent write to the same key.
    #[error("write not confirmed: only one owner is known to have applied it, so it may be lost")]
    Unconfirmed,
    /// Too many requests are in flight.
    #[error("node overloaded: too many requests in flight")]
    Overloaded,
    /// The outcome of a conditional write is unknown: the write may have been applied. Possible causes:
    /// - This node applied the write, but another owner did not.
    /// - Another owner had a different record for the key, so the precondition may have been false there.
    /// - This is a retry, and the outcome of an earlier attempt is unknown.
    #[error("conditional write outcome unknown: another replica may have accepted a conflicting write")]
    Indeterminate,
    /// The key's stored version is greater than or equal to the write's version. Contains the stored version.
    /// The write must be retried with a greater version.
    #[error("write superseded by a concurrent write to the same key")]
    Superseded(Version),
    /// An owner of the key is out of memory, and its eviction policy does not let it evict enough entries.
    #[error("{OUT_OF_MEMORY}")]
    OutOfMemory,
    /// The write's version was assigned so long ago that the owner may have stored a newer version since, and
    /// evicted it again. The write must be retried with a version greater than the given one.
    #[error("write was delayed and may have been superseded by a concurrent write to the same key")]
    Outdated(Version),
    /// The receiver of a delta does not have its base version, and needs the whole value.
    #[error("the node does not have the base version of a delta")]
    NoBase,
    /// The replies of a write would take this many bytes, which is more than its coordinator has reserved.
    #[error("the coordinator has not reserved memory for a reply of {0} bytes")]
    NeedsMemory(usize),
    /// The slot has a commit that cannot be completed or reverted until the primary has a quorum again.
    #[error("no quorum: the slot's last write is undecided until the ring has enough members (--quorum)")]
    NoQuorum,
    /// The program needs more work than this node allows one that has not waited for its turn.
    #[error("the command is expensive and must wait for its turn")]
    NeedsTurn,
    /// A script used more than its slot.
    #[error("the script uses several slots")]
    CrossSlot,
}

impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Refusal {
        match error {
            StoreError::TooLarge { .. } => Refusal::TooLarge(error.to_string()),
            StoreError::OutOfMemory => Refusal::OutOfMemory,
        }
    }
}

/// The error from one attempt to run an operation on an owner. The variant determines whether the coordinator
/// retries.
#[derive(Clone)]
pub(crate) enum Failure {
    /// The operation can be retried, either on another owner or later on the same owner.
    Retry(NodeError),
    /// Like [`Failure::Retry`], but the owner may have applied the operation, or may still apply it.
    Ambiguous(NodeError),
    /// The owner already has the same or a newer version of the key. Contains the owner's version. The write
    /// must be retried with a greater version.
    Superseded(Version),
    /// The error is returned to the client without a retry.
    Permanent(NodeError),
}

impl From<LinkError> for Failure {
    fn from(error: LinkError) -> Failure {
        match error {
            LinkError::Overloaded(_) | LinkError::TooLarge | LinkError::Unsupported(_) => {
                Failure::Permanent(error.into())
            }
            _ if error.is_ambiguous() => Failure::Ambiguous(error.into()),
            _ => Failure::Retry(error.into()),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::NotOwner | Refusal::NotSynced => Failure::Retry(refusal.into()),
            Refusal::Unconfirmed => Failure::Ambiguous(refusal.into()),
            Refusal::Superseded(held) | Refusal::Outdated(held) => Failure::Superseded(held),
            other => Failure::Permanent(other.into()),
        }
    }
}

impl From<Failure> for NodeError {
    fn from(failure: Failure) -> NodeError {
        match failure {
            Failure::Retry(error) | Failure::Ambiguous(error) | Failure::Permanent(error) => error,
            Failure::Superseded(held) => Refusal::Superseded(held).into(),
        }
    }
}

/// Builds the error for a write that an owner may have applied without confirming it.
pub(crate) fn ambiguous(reason: &str) -> NodeError {
    NodeError::ForwardFailed(format!("the write may have been applied, but it was not confirmed: {reason}"))
}

/// Builds the error for a response of the wrong type. The response may be large, so it is truncated in the
/// error message.
pub(crate) fn unexpected(node_id: &NodeId, reply: &Reply) -> NodeError {
    let truncated: String = format!("{reply:?}").chars().take(200).collect();
    NodeError::DecodeFailed(format!("unexpected response from {node_id}: {truncated}"))
}
