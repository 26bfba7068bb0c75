//! The messages that nodes exchange.
//!
//! This module also defines which requests are idempotent, and which *lane* each request uses. A
//! lane is one of the TCP connections to a peer; see [`Lane`].
//!
//! Each feature's module defines its own payload types and handlers. Values and slot sets are sent
//! as raw bytes after the message; see [`wire`]. Invariant: the order of variants and fields
//! defines the wire format, so any change to the order requires a new protocol version in
//! `types/protocols.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

pub use super::admin::KeyUsage;
use super::losses::LossReport;
use super::operation::Operation;
pub use super::redirects::Redirect;
pub use super::transaction::message::{CommitRequest, LockReply, LockRequest, Part};
use crate::link::{Carries, Lane, LinkReply, Message, Pool};
use crate::replication::logs::{self, RequestId};
use crate::replication::transaction::Step;
use crate::replication::views::OldFile;
use crate::replication::{Epoch, Instance};
pub use crate::replication_driver::{Attempt, Changes, Envelope, Poll, Refusal};
pub use crate::scripts::{Script, ScriptRequest};
use crate::types::{Filter, Key, NodeId, Position, Scope, Slot, SlotSet, UptimeMs, wire};
use crate::{membership, pubsub};

/// A node's connection pool for its peers.
pub type Links = Pool<Request>;

/// A request from one node to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Runs operations at a node that has their slots.
    Execute(Execute),
    /// Messages of the replication protocol. It is one-way.
    Replication(Envelope),
    /// Lists, counts or flushes keys at the primary of their slots.
    Slots(Box<Query>),
    /// Asks what the receiver's store has of a key, current or not.
    Inspect(Key),
    /// Heartbeats, joins and leaves.
    Membership(membership::Request),
    /// Relays a request to a member that the sender cannot reach.
    Relay {
        /// The final destination, and how to send this request to the relay node.
        route: RelayRoute,
        /// The encoded inner request. Its byte strings are sent separately, in `values`. The
        /// request stays encoded so that deeply nested relays cannot cause unbounded recursion in
        /// the decoder.
        request: Vec<u8>,
        /// The raw values that follow the inner request.
        #[serde(with = "wire::value")]
        values: Bytes,
        /// When the request was sent. The sender uses [`UptimeMs::NEVER`], which is encoded as an
        /// age of zero.
        #[serde(with = "wire::age")]
        sent_at: UptimeMs,
    },
    /// Runs a GET request against the receiver's admin API, as if an operator had sent it.
    Admin {
        /// The path and query.
        target: Box<str>,
    },
    /// Reads or changes the receiver's cache of Lua scripts.
    Scripts(ScriptRequest),
    /// Delivers messages, or counts subscribers.
    PubSub(pubsub::Request),
    /// Locks keys for a transaction.
    Lock(LockRequest),
    /// Confirms, prepares or ends a transaction.
    Commit(CommitRequest),
    /// Reports lost keys.
    Loss(LossReport),
    /// Asks a node that is not a member whether it has accepted a write.
    HasWritten,
    /// Asks a primary which keys have changed.
    Changes(Box<Poll>),
    /// Asks the node that has a client to send it invalidations.
    Redirect(Box<Redirect>),
    /// Asks for the file of format 1 that the receiver imports.
    OldFile,
}

/// The reply to a request. Large, rarely used variants are boxed to keep the enum cheap to move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to `Request::Execute`.
    Executed(Executed),
    /// Reply to `Request::Slots`.
    Slots(SlotsReply),
    /// Reply to `Request::HasWritten`.
    HasWritten(bool),
    /// Reply to `Request::Membership`. Its `Leaving` also rejects other requests while the
    /// responder shuts down.
    Membership(membership::Reply),
    /// Reply to a request that returns nothing.
    Ack,
    /// Reply to `Request::Relay` if the destination did not respond.
    NotRelayed {
        /// Whether the request may have reached the destination anyway.
        may_be_applied: bool,
    },
    /// The sender should retry on another lane; see [`LinkReply::RetryOnBulk`].
    RetryOnBulk,
    /// The request was refused.
    Refused(Refusal),
    /// Reply to `Request::Admin`.
    Admin {
        /// The HTTP response body.
        #[serde(with = "wire::value")]
        body: Bytes,
        /// The HTTP status.
        status: u16,
    },
    /// Reply to `Request::Scripts`.
    Scripts(Vec<Script>),
    /// Reply to `Request::PubSub`.
    PubSub(pubsub::Reply),
    /// Reply to `Request::Lock`.
    Locked(LockReply),
    /// Reply to `Request::Commit`.
    Verdicts(Attempts),
    /// Reply to `Request::Inspect`.
    Inspected(Option<KeyUsage>),
    /// Reply to `Request::Changes`.
    Changes(Box<Changes>),
    /// Reply to `Request::Redirect`: whether the receiver has the client, and has done so.
    Redirected(bool),
    /// Reply to `Request::OldFile`.
    OldFile(Option<Arc<OldFile>>),
}

/// One attempt of some operations, which are either all reads or all writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Execute {
    /// The sender.
    pub origin: Origin,
    /// The operations.
    pub items: SmallVec<Item, 1>,
    /// Whether the reply must have an [`Executed::commit_age`].
    pub wants_commit_age: bool,
}

/// The answer to an [`Execute`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Executed {
    /// The results.
    pub attempts: Attempts,
    /// For how long no transaction across slots has committed one of the keys at this node.
    pub commit_age: Option<Duration>,
}

/// The result of each part of a request, in request order.
pub type Attempts = SmallVec<Attempt, 1>;

/// The node that a client has called.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The node.
    pub coordinator: Instance,
    /// The lowest request number that it may still retry.
    pub watermark: u64,
}

impl Origin {
    pub(super) fn request(self, slot: Slot, epoch: Epoch, number: u64) -> logs::Request {
        let id = RequestId {
            coordinator: self.coordinator,
            number,
        };
        logs::Request {
            slot,
            epoch,
            id,
            watermark: self.watermark,
        }
    }
}

/// One operation of an [`Execute`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Item {
    /// The operation.
    pub operation: Operation,
    /// The epoch of the row by which it was routed.
    pub epoch: Epoch,
    /// The request number of a write, which is the same in all of its attempts.
    pub number: u64,
}

/// A request about many slots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Query {
    /// Lists the receiver's part of one page.
    Keys {
        /// The keys and the slots to list.
        filter: Filter,
        /// The position at which the page starts.
        first: Position,
        /// The maximum number of keys in the whole page.
        keys_max: usize,
    },
    /// Counts the keys of each database.
    Totals(SlotSet),
    /// Deletes keys.
    Flush {
        /// Their prefixes.
        scopes: Arc<[Scope]>,
        /// The slots, each with the epoch of the sender's row.
        epochs: Vec<(Slot, Epoch)>,
        /// The sender.
        origin: Origin,
        /// The request number.
        number: u64,
    },
}

/// The answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SlotsReply {
    /// The slots that the answer covers. The others must be tried again.
    pub done: SlotSet,
    /// What is in them.
    pub found: Found,
}

/// What a [`Query`] has found.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Found {
    /// For [`Query::Keys`].
    Keys {
        /// The keys, concatenated.
        #[serde(with = "wire::value")]
        text: Bytes,
        /// The length of each key.
        lengths: Vec<u16>,
        /// The position at which the next page starts, or `None` if this is the last page.
        end: Option<Position>,
    },
    /// For each database, its keys and those with a TTL. `None` while flushed keys are being freed.
    Totals(Option<Vec<[u64; 2]>>),
    /// For [`Query::Flush`].
    Nothing,
}

impl From<LinkReply> for Reply {
    fn from(reply: LinkReply) -> Reply {
        match reply {
            LinkReply::RetryOnBulk => Reply::RetryOnBulk,
            LinkReply::Overloaded => Reply::Refused(Refusal::Overloaded),
            LinkReply::TooLarge(reason) => Reply::Refused(Refusal::TooLarge(reason)),
            LinkReply::NotRelayable => {
                Reply::Refused(Refusal::Invalid("the request cannot be relayed".into()))
            }
            LinkReply::NotRelayed {
                is_ambiguous: may_be_applied,
            } => Reply::NotRelayed { may_be_applied },
        }
    }
}

impl Message for Request {
    type Reply = Reply;

    fn lane(&self) -> Lane {
        match self {
            Request::Relay { route, .. } => route.lane,
            Request::Membership(_) => Lane::Control,
            Request::Replication(envelope) => envelope.lane,
            _ => Lane::Requests,
        }
    }

    fn waits_for_deadline(&self) -> bool {
        match self {
            Request::Relay { route, .. } => route.waits_for_deadline,
            // A primary holds a poll on purpose, so there is no need to ping it meanwhile.
            Request::Changes(_) => true,
            // Control requests test whether the peer is reachable, so they must not fail fast even
            // if the peer has been unresponsive.
            _ => self.lane() != Lane::Requests,
        }
    }

    fn is_idempotent(&self) -> bool {
        match self {
            Request::Execute(execute) => {
                !execute.items.iter().any(|item| item.operation.is_write())
            }
            Request::Commit(request) => request.step != Step::Prepare,
            Request::Relay { route, .. } => route.is_repeatable,
            Request::Loss(_) => false,
            _ => true,
        }
    }

    fn is_one_way(&self) -> bool {
        matches!(self, Request::Replication(_))
    }

    fn is_relayable(&self) -> bool {
        !matches!(
            self,
            Request::Relay { .. } | Request::Membership(membership::Request::CallBack { .. })
        )
    }

    fn span(&self) -> Option<&'static str> {
        match self {
            Request::Execute(execute) => Some(if let [only] = &execute.items[..] {
                only.operation.name()
            } else {
                "batch"
            }),
            Request::Relay { .. } => Some("relay"),
            _ => None,
        }
    }

    fn probe() -> Request {
        Request::Membership(membership::Request::Ping)
    }

    fn relay(&self, to: &NodeId, head: Vec<u8>, values: Bytes) -> Request {
        let route = RelayRoute {
            to: to.clone(),
            lane: self.lane(),
            waits_for_deadline: self.waits_for_deadline(),
            is_repeatable: self.is_idempotent(),
        };
        Request::Relay {
            route,
            request: head,
            values,
            sent_at: UptimeMs::NEVER,
        }
    }

    fn link_reply(reply: &Reply) -> Option<LinkReply> {
        match reply {
            Reply::RetryOnBulk => Some(LinkReply::RetryOnBulk),
            Reply::NotRelayed { may_be_applied } => Some(LinkReply::NotRelayed {
                is_ambiguous: *may_be_applied,
            }),
            _ => None,
        }
    }
}

impl Carries<membership::Request, membership::Reply> for Request {
    fn embed(request: membership::Request) -> Request {
        Request::Membership(request)
    }

    fn extract(reply: Reply) -> Option<membership::Reply> {
        if let Reply::Membership(reply) = reply {
            Some(reply)
        } else {
            None
        }
    }
}

impl From<membership::Reply> for Reply {
    fn from(reply: membership::Reply) -> Reply {
        Reply::Membership(reply)
    }
}

impl Carries<pubsub::Request, pubsub::Reply> for Request {
    fn embed(request: pubsub::Request) -> Request {
        Request::PubSub(request)
    }

    fn extract(reply: Reply) -> Option<pubsub::Reply> {
        match reply {
            Reply::PubSub(reply) => Some(reply),
            // The link itself has refused the request.
            Reply::Refused(refusal) => Some(pubsub::Reply::Refused(match refusal {
                Refusal::TooLarge(reason) => pubsub::Refusal::TooLarge(reason),
                Refusal::Overloaded => pubsub::Refusal::Overloaded,
                other => pubsub::Refusal::Invalid(other.to_string()),
            })),
            _ => None,
        }
    }
}

impl Carries<Poll, Changes> for Request {
    fn embed(poll: Poll) -> Request {
        Request::Changes(Box::new(poll))
    }

    fn extract(reply: Reply) -> Option<Changes> {
        if let Reply::Changes(changes) = reply {
            Some(*changes)
        } else {
            None
        }
    }
}

impl Carries<Redirect, bool> for Request {
    fn embed(redirect: Redirect) -> Request {
        Request::Redirect(Box::new(redirect))
    }

    fn extract(reply: Reply) -> Option<bool> {
        if let Reply::Redirected(is_done) = reply {
            Some(is_done)
        } else {
            None
        }
    }
}

impl Carries<ScriptRequest, Vec<Script>> for Request {
    fn embed(request: ScriptRequest) -> Request {
        Request::Scripts(request)
    }

    fn extract(reply: Reply) -> Option<Vec<Script>> {
        if let Reply::Scripts(scripts) = reply {
            Some(scripts)
        } else {
            None
        }
    }
}

/// The final destination of a relayed request, and how to send the request to the relay node.
///
/// The flags are copied from the inner request's [`Message`] methods. `Request::Relay` thus
/// inherits the inner request's connection type, timeout behavior and idempotency.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRoute {
    /// The destination member.
    pub to: NodeId,
    lane: Lane,
    waits_for_deadline: bool,
    is_repeatable: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Condition;

    fn request(first: &Operation, more: &[Operation]) -> Request {
        let item = |operation: &Operation| Item {
            operation: operation.clone(),
            epoch: Epoch::default(),
            number: 1,
        };
        let origin = Origin {
            coordinator: Instance(1),
            watermark: 1,
        };
        Request::Execute(Execute {
            origin,
            items: std::iter::once(first).chain(more).map(item).collect(),
            wants_commit_age: false,
        })
    }

    fn get_and_delete() -> [Operation; 2] {
        let key = Key::parse("key").unwrap();
        [
            Operation::Get(key.clone()),
            Operation::Delete(key, Condition::Always),
        ]
    }

    #[test]
    fn only_read_only_batches_are_repeatable() {
        let [get, delete] = get_and_delete();
        assert!(request(&get, std::slice::from_ref(&get)).is_idempotent());
        assert!(!request(&get, &[delete]).is_idempotent());
    }

    #[test]
    fn relayed_request_keeps_its_properties_and_is_not_relayed_again() {
        let [get, delete] = get_and_delete();
        let members = Request::Membership(membership::Request::Members);
        for request in [request(&delete, &[]), request(&get, &[]), members] {
            let relayed = request.relay(&NodeId::parse("n1").unwrap(), Vec::new(), Bytes::new());
            let properties = |request: &Request| {
                (
                    request.lane(),
                    request.waits_for_deadline(),
                    request.is_idempotent(),
                )
            };
            assert_eq!(properties(&relayed), properties(&request), "{request:?}");
            assert!(request.is_relayable() && !relayed.is_relayable());
        }
    }
}
