//! Why an operation was not done: what a client learns of it, and what a coordinator does about it.
//!
//! Invariant: an error says whether a write may have been done.

use serde::{Deserialize, Serialize};

use super::message::Reply;
use crate::link::LinkError;
use crate::model::edit::EditError;
use crate::model::{Flushes, NodeId, Version};
use crate::runtime::NoRoom;

/// Why an operation could not be done.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NodeError {
    /// The value can never be stored. Nothing changed.
    #[error("{0}")]
    TooLarge(String),
    /// The condition of the write does not hold. Nothing changed.
    #[error("{0}")]
    PreconditionFailed(String),
    /// The edit does not fit the value. Nothing changed.
    #[error("{0}")]
    Unfit(EditError),
    /// The cluster remembers as many flushes as it can. Nothing changed.
    #[error(
        "the cluster remembers {} flushes of the last day, and can take no other: flush a shorter prefix that contains some of them",
        Flushes::COUNT_MAX
    )]
    TooManyFlushes,
    /// This node has not been admitted to the cluster. Nothing changed.
    #[error("{0}")]
    Joining(String),
    /// A bounded queue is full. Nothing changed.
    #[error("{0}")]
    Overloaded(String),
    /// The node cannot tell now whether the condition of the write holds. Nothing changed.
    #[error("{0}")]
    Undecided(String),
    /// No member owns the key, or the named node is not a member. Nothing changed.
    #[error("{0}")]
    NodeNotFound(String),
    /// The owner could not be reached in time. A write may have been done.
    #[error("{0}")]
    ForwardFailed(String),
    /// The owner's answer was invalid. A write may have been done.
    #[error("{0}")]
    DecodeFailed(String),
}

impl NodeError {
    /// Whether a write that failed with this error may have been done.
    #[must_use]
    pub fn may_be_done(&self) -> bool {
        matches!(self, NodeError::ForwardFailed(_) | NodeError::DecodeFailed(_))
    }
}

impl From<LinkError> for NodeError {
    fn from(error: LinkError) -> NodeError {
        match error {
            LinkError::NotAMember(_) => NodeError::NodeNotFound(error.to_string()),
            LinkError::Overloaded(_) => NodeError::Overloaded(error.to_string()),
            LinkError::TooLong => NodeError::TooLarge(error.to_string()),
            _ => NodeError::ForwardFailed(error.to_string()),
        }
    }
}

impl From<NoRoom> for NodeError {
    fn from(error: NoRoom) -> NodeError {
        NodeError::Overloaded(error.to_string())
    }
}

impl From<Refusal> for NodeError {
    fn from(refusal: Refusal) -> NodeError {
        match refusal {
            Refusal::TooLarge(reason) => NodeError::TooLarge(reason),
            Refusal::PreconditionFailed(reason) => NodeError::PreconditionFailed(reason),
            Refusal::Unfit(error) => NodeError::Unfit(error),
            Refusal::Overloaded => NodeError::Overloaded(refusal.to_string()),
            Refusal::NotOwner | Refusal::NotSynced => {
                NodeError::ForwardFailed("the members do not agree yet about who has the key".into())
            }
            Refusal::Unconfirmed | Refusal::Overtaken(_) => NodeError::ForwardFailed(refusal.to_string()),
            Refusal::Unsure => ambiguous(&refusal.to_string()),
            Refusal::Invalid(reason) => NodeError::DecodeFailed(reason),
        }
    }
}

/// Why an operation was not done. Nothing was changed, unless the variant says so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The key, value or request is not acceptable.
    #[error("{0}")]
    Invalid(String),
    /// The value is too large for its owner, or the answer for a frame.
    #[error("{0}")]
    TooLarge(String),
    /// The condition of a write does not hold.
    #[error("{0}")]
    PreconditionFailed(String),
    /// By this node's ring other members own the key: its ring or the asking node's is about to change.
    #[error("the node does not own the key")]
    NotOwner,
    /// The node owns the key, but other owners may have newer writes of it: ask all of them first.
    #[error("the node may lack the newest write of the key")]
    NotSynced,
    /// The write was done here, but other owners may have written meanwhile and not know of it.
    #[error("the write was done at one owner of the key, but the others did not confirm it; it may be lost")]
    Unconfirmed,
    /// Too many requests are under way.
    #[error("the node has too much to do")]
    Overloaded,
    /// The condition held at one owner, which did the write. Another owner lacks it or had another record, or an earlier try decided
    /// the condition: nobody can tell whether it held for the cluster.
    #[error("its condition held at one owner of the key, and others may have acted, too")]
    Unsure,
    /// The node holds this version of the key, which is not older than that of the write: the write needs a newer one.
    #[error("another write of the key came first")]
    Overtaken(Version),
    /// The edit does not fit the value.
    #[error("{0}")]
    Unfit(EditError),
}

/// Why an owner did not do an operation.
#[derive(Clone)]
pub(crate) enum Failure {
    /// Another owner may do it, or this one later.
    Retry(NodeError),
    /// As [`Failure::Retry`], but this owner may have done the operation, or may still do it.
    Ambiguous(NodeError),
    /// This owner holds that version, and the write needs a greater one.
    Overtaken(Version),
    /// The error is the answer to the client.
    Permanent(NodeError),
}

impl From<LinkError> for Failure {
    fn from(error: LinkError) -> Failure {
        match error {
            LinkError::Overloaded(_) | LinkError::TooLong | LinkError::Older(_) => {
                Failure::Permanent(error.into())
            }
            _ if error.may_be_done() => Failure::Ambiguous(error.into()),
            _ => Failure::Retry(error.into()),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::NotOwner | Refusal::NotSynced => Failure::Retry(refusal.into()),
            Refusal::Unconfirmed => Failure::Ambiguous(refusal.into()),
            Refusal::Overtaken(held) => Failure::Overtaken(held),
            other => Failure::Permanent(other.into()),
        }
    }
}

impl From<Failure> for NodeError {
    fn from(failure: Failure) -> NodeError {
        match failure {
            Failure::Retry(error) | Failure::Ambiguous(error) | Failure::Permanent(error) => error,
            Failure::Overtaken(held) => Refusal::Overtaken(held).into(),
        }
    }
}

/// The error for a write that an owner may have done before it fell silent.
pub(crate) fn ambiguous(reason: &str) -> NodeError {
    NodeError::ForwardFailed(format!("the write may have been done before its owner fell silent; {reason}"))
}

/// The error for a reply of the wrong kind. It shows only the beginning, since a reply may be long.
pub(crate) fn unexpected(node_id: &NodeId, reply: &Reply) -> NodeError {
    let shown: String = format!("{reply:?}").chars().take(200).collect();
    NodeError::DecodeFailed(format!("{node_id} gave an answer that does not fit the question: {shown}"))
}
