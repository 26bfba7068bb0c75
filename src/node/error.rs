//! Error types for cache operations:
//!
//! - [`NodeError`] is returned to clients.
//! - [`Refusal`] is a node's reply when it rejects a request.
//! - `Failure` tells the coordinator whether to retry, or what to obtain first.
//!
//! Invariant: every error indicates whether the write may have been applied.

use super::message::Reply;
use crate::commands::Error;
use crate::feed::NoMemory;
use crate::link::LinkError;
use crate::membership::MembershipError;
use crate::pubsub::{self, PublishError};
use crate::replication_driver::{Refusal, Retry};
use crate::runtime::BudgetExhausted;
use crate::scripts::JobError;
use crate::types::NodeId;

/// The reason an operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NodeError {
    /// The value exceeds a size limit, so retrying cannot help. Nothing changed.
    #[error("{0}")]
    TooLarge(String),
    /// The precondition of a conditional write was not met. Nothing changed.
    #[error("{0}")]
    PreconditionFailed(String),
    /// An owner of the key is out of memory, and its eviction policy does not let it evict enough
    /// entries. Nothing changed.
    #[error("{}", Refusal::OutOfMemory)]
    OutOfMemory,
    /// This node has not joined a cluster yet. Nothing changed.
    #[error("{0}")]
    Joining(String),
    /// A bounded queue is full. Nothing changed.
    #[error("{0}")]
    Overloaded(String),
    /// This node sees too few others. Nothing changed.
    #[error("{0}")]
    NoQuorum(String),
    /// A request cannot run right now, for example during a failover. Nothing changed.
    #[error("{0}")]
    Undecided(String),
    /// The key has no owner, or the requested node is not a member. Nothing changed.
    #[error("{0}")]
    NodeNotFound(String),
    /// The owner could not be reached in time. If the operation was a write, it may have been
    /// applied.
    #[error("{0}")]
    ForwardFailed(String),
    /// The owner's response was invalid. If the operation was a write, it may have been applied.
    #[error("{0}")]
    DecodeFailed(String),
}

impl NodeError {
    /// The error for a request that has waited too long behind its tenant's `others`.
    pub(crate) fn behind(others: &str) -> NodeError {
        NodeError::Overloaded(format!(
            "node overloaded: timed out behind other {others} (--request-timeout)"
        ))
    }

    /// The error for a reply of that many `bytes`, for which there is no memory.
    pub(crate) fn no_memory(bytes: usize) -> NodeError {
        NodeError::Overloaded(format!(
            "node overloaded: no memory for a reply of {bytes} bytes (--max-body-memory)"
        ))
    }

    /// Returns `true` if the write may have been applied despite this error.
    #[must_use]
    pub fn may_be_applied(&self) -> bool {
        matches!(
            self,
            NodeError::ForwardFailed(_) | NodeError::DecodeFailed(_)
        )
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

impl From<MembershipError> for NodeError {
    fn from(error: MembershipError) -> NodeError {
        match error {
            MembershipError::Joining(_) => NodeError::Joining(error.to_string()),
            MembershipError::NoQuorum { .. } | MembershipError::MembersMissing(_) => {
                NodeError::NoQuorum(error.to_string())
            }
            MembershipError::NodeNotFound(reason) => NodeError::NodeNotFound(reason),
            MembershipError::Link(error) => error.into(),
        }
    }
}

impl From<PublishError> for NodeError {
    fn from(error: PublishError) -> NodeError {
        match error {
            PublishError::NotAdmitted(error) => error.into(),
            PublishError::Overloaded => NodeError::behind("messages"),
        }
    }
}

impl From<pubsub::Refusal> for NodeError {
    fn from(refusal: pubsub::Refusal) -> NodeError {
        NodeError::from(match refusal {
            pubsub::Refusal::TooLarge(reason) => Refusal::TooLarge(reason),
            pubsub::Refusal::Overloaded => Refusal::Overloaded,
            pubsub::Refusal::Invalid(reason) => Refusal::Invalid(reason),
        })
    }
}

impl From<NoMemory> for NodeError {
    fn from(error: NoMemory) -> NodeError {
        NodeError::TooLarge(error.to_string())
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
            Refusal::NeedsMemory(bytes) => NodeError::no_memory(bytes),
            Refusal::Locked(key) => NodeError::Overloaded(format!(
                "timed out waiting for a transaction that has locked the key {key:?} (--request-timeout)"
            )),
            Refusal::Overloaded
            | Refusal::Busy
            | Refusal::Preempted
            | Refusal::NeedsTurn
            | Refusal::CrossSlot => NodeError::Overloaded(refusal.to_string()),
            Refusal::Invalid(reason) => NodeError::DecodeFailed(reason),
        }
    }
}

impl From<JobError> for NodeError {
    fn from(error: JobError) -> NodeError {
        match error {
            JobError::Expired => NodeError::behind("scripts"),
            JobError::Panicked => NodeError::Undecided(
                "internal error while running the script; see the node's log".into(),
            ),
        }
    }
}

/// The Redis reply. A write that may have been applied is `AMBIGUOUS`: clients retry automatically
/// after `TRYAGAIN`, which could apply an increment twice, and phpredis hides `ERR`.
impl From<NodeError> for Error {
    fn from(error: NodeError) -> Error {
        let code = match error {
            NodeError::OutOfMemory => "OOM",
            NodeError::TooLarge(_) => Error::TOO_LARGE,
            NodeError::PreconditionFailed(_) => "ERR",
            NodeError::ForwardFailed(_) | NodeError::DecodeFailed(_) => Error::AMBIGUOUS,
            NodeError::Joining(_)
            | NodeError::Overloaded(_)
            | NodeError::NoQuorum(_)
            | NodeError::Undecided(_)
            | NodeError::NodeNotFound(_) => Error::TRY_AGAIN,
        };
        Error::with_code(code, error.to_string())
    }
}

/// Why an attempt has no outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Retry(#[from] Retry),
    /// No reply has arrived.
    #[error("{reason}")]
    Link {
        reason: String,
        may_have_arrived: bool,
    },
    /// Another attempt would not help.
    #[error(transparent)]
    Permanent(NodeError),
    /// The node has refused the operation. It may accept it once the coordinator has what the
    /// refusal names.
    #[error(transparent)]
    Refused(Refusal),
    /// A read may have seen only a part of a transaction.
    #[error("a transaction has committed during the read")]
    Torn,
}

impl Failure {
    /// No node has taken the request yet.
    pub(super) const UNSENT: Failure = Failure::Retry(Retry::NotServing(None));

    /// Whether the same request is worth sending again.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Failure::Retry(_) | Failure::Link { .. })
    }

    pub(super) fn may_be_applied(&self) -> bool {
        matches!(
            self,
            Failure::Retry(Retry::Interrupted)
                | Failure::Link {
                    may_have_arrived: true,
                    ..
                }
        )
    }

    /// Returns the error of a read whose last attempt has failed in this way.
    pub(super) fn of_read(self) -> NodeError {
        self.into_error(NodeError::ForwardFailed)
    }

    /// Like `of_read`, for a write. `may_be_applied` speaks of all of its attempts.
    pub(super) fn of_write(self, may_be_applied: bool) -> NodeError {
        if may_be_applied {
            NodeError::ForwardFailed(format!(
                "the write may have been applied, but it was not confirmed: {self}"
            ))
        } else {
            self.into_error(NodeError::Undecided)
        }
    }

    fn into_error(self, unavailable: fn(String) -> NodeError) -> NodeError {
        match self {
            Failure::Permanent(error) => error,
            Failure::Refused(refusal) => refusal.into(),
            Failure::Retry(Retry::Busy) => NodeError::Overloaded(self.to_string()),
            _ => unavailable(self.to_string()),
        }
    }
}

/// For a failure that is not transient.
impl From<Failure> for NodeError {
    fn from(failure: Failure) -> NodeError {
        failure.into_error(NodeError::Undecided)
    }
}

impl From<LinkError> for Failure {
    fn from(error: LinkError) -> Failure {
        match error {
            LinkError::Overloaded(_) | LinkError::TooLarge | LinkError::Unsupported(_) => {
                Failure::Permanent(error.into())
            }
            _ => Failure::Link {
                reason: error.to_string(),
                may_have_arrived: error.is_ambiguous(),
            },
        }
    }
}

/// Builds the error for a response of the wrong type. The response may be large, so it is truncated
/// in the error message.
pub(crate) fn unexpected(node_id: &NodeId, reply: &Reply) -> NodeError {
    let truncated: String = format!("{reply:?}").chars().take(200).collect();
    NodeError::DecodeFailed(format!("unexpected response from {node_id}: {truncated}"))
}
