//! The messages that nodes exchange.
//!
//! This module also defines which requests are idempotent, and which *lane* each request uses. A lane is one
//! of the TCP connections to a peer; see [`Lane`].
//!
//! Each feature's module defines its own payload types and handlers. Values and slot sets are sent as raw
//! bytes after the message; see [`wire`]. Invariant: the order of variants and fields defines the wire
//! format, so any change to the order requires a new protocol version in `types/protocols.rs`.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use super::error::Refusal;
pub use super::leases::message::{LeaseRequest, LeaseResponse, SenderState};
pub use super::members::message::{Admission, JoinResult};
pub use super::members::reachability::Unreachable;
pub use super::pubsub::{Batch, Census};
pub use super::repair::low_water::LowWaterMarks;
pub use super::repair::transfer::Offered;
pub use super::replicas::message::{Item, Knowledge, Omit, Origin, PeekResponse, ReplicaAck, ReplicaState};
pub use super::request::message::{FlushRound, RequestContext};
use super::request::operation::{Operation, Outcome};
pub use super::scripts::cache::{Script, ScriptRequest};
use crate::link::{Lane, LinkReply, Message, Pool};
use crate::ring::Fingerprint;
use crate::types::{Filter, Key, NodeId, Position, Scope, Slot, SlotSet, UnixMs, UptimeMs, Version, wire};

/// A node's connection pool for its peers.
pub type Links = Pool<Request>;

/// A request from one node to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Executes operations on the receiver, which must own all of their keys.
    Execute {
        /// The first operation.
        first: Operation,
        /// The other operations, if the request is a batch. Usually empty.
        more: Vec<Operation>,
        /// Metadata from the coordinator: its ring fingerprint, the version of the write, and what happened
        /// in earlier attempts.
        context: RequestContext,
    },
    /// Asks the receiver to store these records, unless it has newer ones. The first field is the fingerprint
    /// of the sender's ring if a client is waiting for the write, and `None` for background transfers.
    Replicate(Option<Fingerprint>, Vec<Item>),
    /// Reads a key from the receiver's local store, whether or not the receiver owns it.
    Peek {
        /// The key.
        key: Key,
        /// The fingerprint of the sender's ring.
        ring: Fingerprint,
        /// Whether the read is on behalf of a client. If so, it counts as a use of the key for LRU eviction.
        is_use: bool,
        /// When the receiver may leave out a large collection.
        omit: Omit,
    },
    /// Requests a lease from the receiver. Sent on every heartbeat; see `SyncState`.
    ///
    /// A lease is a time-limited guarantee that the sender has all of the receiver's writes. It lists, as
    /// exceptions, any slots in which the sender may have missed writes.
    Lease {
        /// The sender's state.
        sender: SenderState,
        /// The sender's lease request.
        lease_request: LeaseRequest,
        /// A piggybacked response to the receiver's most recent lease request.
        lease_response: Option<LeaseResponse>,
        /// If `true`, the receiver responds immediately. Otherwise, the receiver piggybacks the response on
        /// its own next lease request.
        respond_now: bool,
    },
    /// Sends slot digests for comparison. The receiver replies with the slots whose digests differ from its
    /// own.
    Digests(Vec<(Slot, u64)>),
    /// Offers records to the receiver by key and version. The receiver replies with the ones that are missing
    /// or outdated in its store. For a record with the same version on both nodes, the receiver keeps the
    /// later of the two LRU access times.
    Versions {
        /// The offered records.
        offered: Vec<Offered>,
        /// If `true`, the receiver requests a record only if it already holds an older version of that
        /// record.
        only_older: bool,
    },
    /// Requests the receiver's node ID and boot ID.
    Ping,
    /// Requests the receiver's member list.
    Members,
    /// Asks the receiver to check that the sender is reachable at the sender's advertised address.
    CallBack {
        /// The sender's node ID.
        node_id: NodeId,
        /// The address that the sender advertises.
        address: SocketAddr,
    },
    /// Asks the receiver to leave the cluster gracefully.
    Leave,
    /// Relays a request to a member that the sender cannot reach.
    Relay {
        /// The final destination, and how to send this request to the relay node.
        route: RelayRoute,
        /// The encoded inner request. Its byte strings are sent separately, in `values`. The request stays
        /// encoded so that deeply nested relays cannot cause unbounded recursion in the decoder.
        request: Vec<u8>,
        /// The raw values that follow the inner request.
        #[serde(with = "wire::value")]
        values: Bytes,
        /// When the request was sent. The sender uses [`UptimeMs::NEVER`], which is encoded as an age of zero.
        #[serde(with = "wire::age")]
        sent_at: UptimeMs,
    },
    /// Asks the receiver to forward the sender's writes to the members that may have missed them. Each pair
    /// is such a member and the affected slots.
    ///
    /// Sent when the sender cannot reach those members or is stopping. The sender must first make sure that
    /// the receiver has the writes.
    Delegate(Vec<(NodeId, SlotSet)>),
    /// Asks the receiver for the size of the largest UDP probe that it recently received from the sender.
    UdpReceived {
        /// The address that the sender advertises.
        address: SocketAddr,
    },
    /// Lists one page of the keys that match a filter.
    Keys {
        /// The filter.
        filter: Filter,
        /// The position at which the page starts.
        first: Position,
        /// The maximum number of keys in the page.
        keys_max: u32,
        /// `true` if the receiver is the primary of the requested slots. A primary refuses the request if it
        /// may be missing writes in those slots.
        ///
        /// The sender merges the replies of all `n` primaries into one page, so each primary returns only
        /// about `keys_max / n` keys.
        is_primary: bool,
    },
    /// Runs a GET request against the receiver's admin API, as if an operator had sent it.
    Admin {
        /// The path and query.
        target: Box<str>,
    },
    /// Executes one round of a flush. The fingerprint identifies the sender's ring.
    Flush(Fingerprint, FlushRound),
    /// Counts the keys of a database in each slot.
    Count {
        /// The database to count. The scope must cover a whole database.
        scope: Scope,
        /// The slots to count.
        slots: SlotSet,
        /// `true` if the receiver is the primary of `slots`. A primary refuses the request if it may be
        /// missing writes in any of those slots.
        is_primary: bool,
    },
    /// Asks which of the given keys exist on the receiver.
    Holds {
        /// The keys.
        keys: Vec<Key>,
        /// The fingerprint of the sender's ring, or `None` to skip the following checks for stale entries:
        /// - The receiver omits a key if it knows that it has missed writes in the key's slot.
        /// - The receiver refuses the request if it cannot verify that it is up to date. Verification
        ///   requires the same ring as the sender, and a lease from each of the slot's other owners.
        current_in: Option<Fingerprint>,
    },
    /// Asks the receiver to remove stale entries that a sync could not overwrite, because the sender has
    /// evicted or dropped the newer record. This is the last step of a sync. The receiver replies after the
    /// removal.
    LowWaterMarks(LowWaterMarks),
    /// Asks whether the receiver has enough memory to store a value for the key. The `usize` is the value's
    /// size in bytes. The receiver replies with `Reply::Ack` or refuses.
    HasSpace(Key, usize),
    /// Like `Replicate`, but for records of one slot that the receiver must store together. The receiver
    /// refuses them unless the lease that it granted to `primary` under `ring` is active.
    Commit {
        /// The sender.
        primary: NodeId,
        /// The fingerprint of the sender's ring.
        ring: Fingerprint,
        /// The records.
        items: Vec<Item>,
    },
    /// Asks for the number of keys that each database has in these slots.
    Totals(SlotSet),
    /// Reads or changes the receiver's cache of Lua scripts.
    Scripts(ScriptRequest),
    /// Delivers messages to the receiver's subscribers.
    Publish(Batch),
    /// Counts the receiver's subscribers.
    Subscriptions(Census),
}

/// The reply to a request. Large, rarely used variants are boxed to keep the enum cheap to move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to `Request::Execute`: the result of the first operation, followed by the results of the
    /// remaining operations in request order.
    Executed(Result<Outcome, Refusal>, Vec<Result<Outcome, Refusal>>),
    /// Reply to `Request::Replicate` and `Request::Commit`.
    Replicated(ReplicaAck),
    /// Reply to `Request::Peek`.
    Peeked(Box<PeekResponse>),
    /// Reply to `Request::Digests`: the slots that differ.
    Differing(Vec<Slot>),
    /// Reply to `Request::Versions`.
    Wanted {
        /// The indexes of the records that the responder needs.
        indexes: Vec<u32>,
        /// The responder's uptime when it replied. The requester needs this reference point because the
        /// records that it sends next carry a timestamp on the responder's uptime clock.
        at: UptimeMs,
    },
    /// Reply to `Request::Ping`.
    Pong {
        /// The responder's node ID.
        node_id: NodeId,
        /// The responder's boot ID.
        boot_id: u64,
    },
    /// Reply to `Request::Members`: the member list in gossip's encoding.
    Members(#[serde(with = "wire::value")] Bytes),
    /// Reply to `Request::CallBack`.
    JoinChecked(JoinResult),
    /// Reply to `Request::Lease`, `Request::Delegate`, `Request::LowWaterMarks` and `Request::HasSpace`.
    Ack,
    /// Reply to `Request::Relay` if the destination did not respond.
    NotRelayed {
        /// Whether the request may have reached the destination anyway.
        may_be_applied: bool,
    },
    /// Acknowledges `Request::Leave`. Also sent to reject other requests while the responder is leaving the
    /// cluster.
    Leaving,
    /// The sender should retry on another lane; see [`LinkReply::RetryOnBulk`].
    RetryOnBulk,
    /// The request was refused.
    Refused(Refusal),
    /// Reply to `Request::UdpReceived`.
    UdpReceived {
        /// The size of the largest payload received, or zero if none arrived.
        bytes: u32,
        /// The responder's wall clock, in Unix milliseconds.
        now: UnixMs,
    },
    /// Reply to `Request::Keys`.
    Keys {
        /// The keys, concatenated.
        #[serde(with = "wire::value")]
        text: Bytes,
        /// The length of each key.
        lengths: Vec<u16>,
        /// The position at which the next page starts, or `None` if this is the last page.
        end: Option<Position>,
        /// The slots in which the responder has evicted entries. Includes only slots covered by this page.
        evicted: SlotSet,
    },
    /// Reply to `Request::Admin`.
    Admin {
        /// The HTTP response body.
        #[serde(with = "wire::value")]
        body: Bytes,
        /// The HTTP status.
        status: u16,
    },
    /// Reply to `Request::Count`.
    Counted {
        /// The number of keys in each requested slot. `None` while the responder is still freeing flushed
        /// keys, because the counts would include them.
        keys: Option<Vec<u32>>,
        /// The requested slots in which the responder has evicted entries.
        evicted: SlotSet,
    },
    /// Reply to `Request::Flush`.
    Flushed {
        /// The highest version that the responder has ever stored.
        newest: Option<Version>,
        /// `true` if the responder's ring differs from the sender's. Also `true` after a ring change, until
        /// the leases that the responder granted under the old ring are out of use. See also [`ReplicaAck`].
        ring_mismatch: bool,
    },
    /// Reply to `Request::Holds`: the index and version of each requested key that exists on the responder,
    /// in index order.
    Held(Vec<(u32, Version)>),
    /// Reply to `Request::Totals`: for each database, its keys and those with a TTL. `None` while the
    /// responder may be missing writes, or is freeing flushed keys.
    Totals(Option<Vec<[u64; 2]>>),
    /// Reply to `Request::Scripts`.
    Scripts(Vec<Script>),
    /// Reply to `Request::Publish`: how often each message was delivered.
    Delivered(Vec<u32>),
    /// Reply to `Request::Subscriptions`: a packed list of names, and the number of subscribers of each.
    Subscriptions(#[serde(with = "wire::value")] Bytes, Vec<u32>),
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
            LinkReply::NotRelayed { is_ambiguous: may_be_applied } => Reply::NotRelayed { may_be_applied },
        }
    }
}

impl Message for Request {
    type Reply = Reply;

    fn lane(&self) -> Lane {
        match self {
            Request::Relay { route, .. } => route.lane,
            Request::Lease { .. }
            | Request::Ping
            | Request::Members
            | Request::CallBack { .. }
            | Request::UdpReceived { .. }
            | Request::Leave => Lane::Control,
            Request::Replicate(None, _)
            | Request::Digests(_)
            | Request::Versions { .. }
            | Request::LowWaterMarks(_)
            | Request::Delegate(_) => Lane::Bulk,
            _ => Lane::Requests,
        }
    }

    fn waits_for_deadline(&self) -> bool {
        match self {
            Request::Relay { route, .. } => route.waits_for_deadline,
            // Control requests test whether the peer is reachable, so they must not fail fast even if the peer
            // has been unresponsive. Bulk transfers need not, because no client is waiting for them.
            _ => self.lane() != Lane::Requests,
        }
    }

    fn is_idempotent(&self) -> bool {
        match self {
            Request::Execute { first, more, .. } => {
                !first.is_write() && !more.iter().any(Operation::is_write)
            }
            Request::Relay { route, .. } => route.is_repeatable,
            _ => true,
        }
    }

    fn is_relayable(&self) -> bool {
        !matches!(self, Request::Relay { .. } | Request::CallBack { .. })
    }

    fn span(&self) -> Option<&'static str> {
        match self {
            Request::Execute { first, more, .. } => {
                Some(if more.is_empty() { first.name() } else { "batch" })
            }
            Request::Replicate(Some(_), _) | Request::Commit { .. } => Some("replicate"),
            Request::Peek { .. } | Request::Holds { .. } => Some("peek"),
            Request::Relay { .. } => Some("relay"),
            _ => None,
        }
    }

    fn probe() -> Request {
        Request::Ping
    }

    fn relay(&self, to: &NodeId, head: Vec<u8>, values: Bytes) -> Request {
        let route = RelayRoute {
            to: to.clone(),
            lane: self.lane(),
            waits_for_deadline: self.waits_for_deadline(),
            is_repeatable: self.is_idempotent(),
        };
        Request::Relay { route, request: head, values, sent_at: UptimeMs::NEVER }
    }

    fn link_reply(reply: &Reply) -> Option<LinkReply> {
        match reply {
            Reply::RetryOnBulk => Some(LinkReply::RetryOnBulk),
            Reply::NotRelayed { may_be_applied } => {
                Some(LinkReply::NotRelayed { is_ambiguous: *may_be_applied })
            }
            _ => None,
        }
    }
}

/// The final destination of a relayed request, and how to send the request to the relay node.
///
/// The flags are copied from the inner request's [`Message`] methods. `Request::Relay` thus inherits the
/// inner request's connection type, timeout behavior and idempotency.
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

    /// The size of the frame header that precedes the message.
    fn request(first: &Operation, more: &[Operation]) -> Request {
        let context =
            RequestContext::new("0000000000000000".parse().unwrap(), Version::new(0, 0), UptimeMs(0));
        Request::Execute { first: first.clone(), more: more.to_vec(), context }
    }

    fn get_and_delete() -> [Operation; 2] {
        let key = Key::parse("key").unwrap();
        [Operation::Get(key.clone()), Operation::Delete(key, Condition::Always)]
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
        for request in [
            request(&delete, &[]),
            request(&get, &[]),
            Request::Replicate(None, Vec::new()),
            Request::Members,
        ] {
            let relayed = request.relay(&NodeId::parse("n1").unwrap(), Vec::new(), Bytes::new());
            let properties =
                |request: &Request| (request.lane(), request.waits_for_deadline(), request.is_idempotent());
            assert_eq!(properties(&relayed), properties(&request), "{request:?}");
            assert!(request.is_relayable() && !relayed.is_relayable());
        }
    }
}
