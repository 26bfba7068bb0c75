//! The messages that nodes send each other over links, and how a link is to carry each of them.
//!
//! This is only their list: the folder of each subject defines the contents of its messages, and handles them.
//! Values and sets of slots travel raw behind a message; see `model::wire`. Invariant: the order of variants and fields is the wire
//! format, so a change to it needs another [`PROTOCOL`](crate::link::PROTOCOL).

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use super::error::Refusal;
pub use super::leases::lease::{LeaseAnswer, LeaseQuestion, Sender};
use super::local::Heads;
pub use super::members::admission::{Admission, Greeting};
pub use super::members::reach::Unreached;
pub use super::replicas::read_repair::{Peeked, ReplicaState};
pub use super::request::flush::FlushRound;
use super::request::operation::{Operation, Outcome};
pub use super::request::owner::RequestContext;
use crate::link::{Lane, LinkReply, Message, Pool};
use crate::model::{
    Basis, Filter, Fingerprint, Key, NodeId, Position, Record, Slot, SlotSet, UnixMs, Version, wire,
};

/// The links of a node to its peers.
pub type Links = Pool<Request>;

/// A record that a node is to keep, and what its write was done on, if that is known.
pub type Item = (Key, Record, Option<Basis>);

/// What one node asks of another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Do these operations, as an owner of all their keys.
    Do {
        /// The first operation.
        first: Operation,
        /// The others. Mostly there are none.
        more: Vec<Operation>,
        /// Why the node is to act as an owner.
        context: RequestContext,
    },
    /// Keep these records, unless newer ones are there. If a write waits for the reply, the fingerprint is that of the sender's
    /// ring.
    Copy(Option<Fingerprint>, Vec<Item>),
    /// What does your own store have under this key, whichever node owns it?
    Peek {
        /// The key.
        key: Key,
        /// The ring of the asking node.
        ring: Fingerprint,
    },
    /// In which slots may the sender lack writes? Nodes ask this again and again; see `model::SyncState`.
    Lease {
        /// The asking node.
        sender: Sender,
        /// The question.
        question: LeaseQuestion,
        /// The answer to the receiver's last question.
        answer: Option<LeaseAnswer>,
        /// Whether the receiver answers at once. If not, it answers with its next question.
        at_once: bool,
    },
    /// Which of these slots have another digest at your store?
    Digests(Vec<(Slot, u64)>),
    /// Which of these records do you lack, in this or a newer version?
    Versions {
        /// The records.
        heads: Heads,
        /// Only those count that the receiver has in an older version.
        only_older: bool,
    },
    /// Who are you?
    Ping,
    /// Which members do you know?
    Members,
    /// Can you reach me, the node of this name, at this address?
    CallBack {
        /// The sender.
        node_id: NodeId,
        /// The address that the sender advertises.
        address: SocketAddr,
    },
    /// Leave the cluster gracefully.
    Leave,
    /// Send this request on to a member that the sender cannot call.
    Relay {
        /// The member, and how links carry the request.
        how: Relayed,
        /// The encoded head of the request. It is not decoded with this one, so that requests cannot be nested without end.
        request: Vec<u8>,
        /// What travels behind the request.
        #[serde(with = "wire::value")]
        values: Bytes,
    },
    /// Bring these members up to date, too, each in the slots in which it may lack writes: the sender has just handed over its
    /// records, and cannot do it.
    Delegate(Vec<(NodeId, SlotSet)>),
    /// How long were the datagrams that lately arrived from the sender, which tries the path with them?
    Heard {
        /// The address that the sender advertises.
        address: SocketAddr,
    },
    /// Which keys do you have that pass this filter, if you answer for its slots alone?
    Keys {
        /// The filter.
        filter: Filter,
        /// Where the page begins.
        first: Position,
        /// The most keys of the page. Without it they are only counted.
        keys_max: Option<u32>,
    },
    /// Answer this GET as you would answer an operator. A node's HTTP interface does that.
    Page {
        /// Path and query.
        target: Box<str>,
    },
    /// Do this round of a flush. The fingerprint is that of the sender's ring.
    Flush(Fingerprint, FlushRound),
}

/// A reply. Large and rare contents are boxed, because each reply moves through several futures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// To `Request::Do`, in the order of the operations.
    Done(Result<Outcome, Refusal>, Vec<Result<Outcome, Refusal>>),
    /// To `Request::Copy`: this node has all the records, in this or a newer version.
    Copied {
        /// The answering node goes by another ring than the asking one, or a lease that it granted under another one still runs.
        is_elsewhere: bool,
        /// Versions that speak against a record, by its index: a newer one, which stays, or one that a conditional write was decided
        /// without. That one lies above the basis of the write, and not above its own version.
        met: Vec<(u32, Version)>,
    },
    /// To `Request::Peek`.
    Peeked(Box<Peeked>),
    /// To `Request::Digests`: the slots that differ.
    Differ(Vec<Slot>),
    /// To `Request::Versions`: the indices of these records.
    Wanted(Vec<u32>),
    /// To `Request::Ping`.
    Pong {
        /// The answering node.
        node_id: NodeId,
        /// Its process.
        boot: u64,
    },
    /// To `Request::Members`: the list, as gossip writes it.
    Members(#[serde(with = "wire::value")] Bytes),
    /// To `Request::CallBack`.
    Greeted(Greeting),
    /// To `Request::Lease` and `Request::Delegate`.
    Noted,
    /// To `Request::Relay`, if the member did not answer it.
    NotRelayed {
        /// The request may have arrived all the same.
        may_be_done: bool,
    },
    /// To `Request::Leave`: the node will leave. To others: it is leaving, and does not do that any more.
    Leaving,
    /// The answer is too long for this connection; ask again on the bulk connection.
    AskBulk,
    /// The request was refused.
    Refused(Refusal),
    /// To `Request::Heard`.
    Heard {
        /// The length of the longest payload that arrived; zero if none did.
        bytes: u32,
        /// The answering node's clock, in unix milliseconds.
        now: UnixMs,
    },
    /// To `Request::Keys`.
    Keys {
        /// The keys, one after the other.
        #[serde(with = "wire::value")]
        text: Bytes,
        /// The length of each key.
        lengths: Vec<u16>,
        /// Where the next page begins, unless this is the last one.
        end: Option<Position>,
    },
    /// To `Request::Page`.
    Page {
        /// The body.
        #[serde(with = "wire::value")]
        body: Bytes,
        /// The HTTP status.
        status: u16,
    },
    /// To `Request::Keys` without a number of keys.
    Counted {
        /// The number of keys on the page.
        keys: u64,
        /// Where the next page begins, unless this is the last one.
        end: Option<Position>,
    },
    /// To `Request::Flush`.
    Flushed {
        /// The greatest version that the answering node has had.
        newest: Option<Version>,
        /// As in [`Reply::Copied`].
        is_elsewhere: bool,
    },
}

impl From<LinkReply> for Reply {
    fn from(reply: LinkReply) -> Reply {
        match reply {
            LinkReply::AskBulk => Reply::AskBulk,
            LinkReply::Overloaded => Reply::Refused(Refusal::Overloaded),
            LinkReply::TooLarge(reason) => Reply::Refused(Refusal::TooLarge(reason)),
            LinkReply::NotRelayable => Reply::Refused(Refusal::Invalid("it cannot be relayed".into())),
            LinkReply::NotRelayed { may_be_done } => Reply::NotRelayed { may_be_done },
        }
    }
}

impl Message for Request {
    type Reply = Reply;

    fn lane(&self) -> Lane {
        let is_bulk = match self {
            Request::Relay { how, .. } => how.is_bulk,
            Request::Copy(None, _)
            | Request::Digests(_)
            | Request::Versions { .. }
            | Request::Delegate(_) => true,
            _ => false,
        };
        if is_bulk { Lane::Bulk } else { Lane::Requests }
    }

    fn is_patient(&self) -> bool {
        match self {
            Request::Relay { how, .. } => how.is_patient,
            // They ask for news of the peer itself, which an earlier silence must not answer.
            Request::Lease { .. }
            | Request::Ping
            | Request::Members
            | Request::CallBack { .. }
            | Request::Heard { .. }
            | Request::Leave => true,
            // No client waits for what goes in bulk.
            _ => self.lane() == Lane::Bulk,
        }
    }

    fn is_repeatable(&self) -> bool {
        match self {
            Request::Do { first, more, .. } => !first.is_write() && !more.iter().any(Operation::is_write),
            Request::Relay { how, .. } => how.is_repeatable,
            _ => true,
        }
    }

    fn is_relayable(&self) -> bool {
        !matches!(self, Request::Relay { .. } | Request::CallBack { .. })
    }

    fn span(&self) -> Option<&'static str> {
        match self {
            Request::Do { first, more, .. } => Some(if more.is_empty() { first.name() } else { "batch" }),
            Request::Copy(Some(_), _) => Some("copy"),
            Request::Peek { .. } => Some("peek"),
            Request::Relay { .. } => Some("relay"),
            _ => None,
        }
    }

    fn probe() -> Request {
        Request::Ping
    }

    fn relay(&self, to: &NodeId, head: Vec<u8>, values: Bytes) -> Request {
        let how = Relayed {
            to: to.clone(),
            is_bulk: self.lane() == Lane::Bulk,
            is_patient: self.is_patient(),
            is_repeatable: self.is_repeatable(),
        };
        Request::Relay { how, request: head, values }
    }

    fn link_reply(reply: &Reply) -> Option<LinkReply> {
        match reply {
            Reply::AskBulk => Some(LinkReply::AskBulk),
            Reply::NotRelayed { may_be_done } => Some(LinkReply::NotRelayed { may_be_done: *may_be_done }),
            _ => None,
        }
    }
}

/// The member to which a request is sent on, and how links carry it; see [`Message`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {
    /// The member.
    pub to: NodeId,
    is_bulk: bool,
    is_patient: bool,
    is_repeatable: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::fuzz::frame;
    use crate::model::Condition;

    /// A frame's header, ahead of the message.
    const HEADER_BYTES: usize = 20;

    fn request(first: &Operation, more: &[Operation]) -> Request {
        let context = RequestContext::new("0000000000000000".parse().unwrap(), Version::new(0, 0));
        Request::Do { first: first.clone(), more: more.to_vec(), context }
    }

    fn get_and_delete() -> [Operation; 2] {
        let key = Key::parse("key").unwrap();
        [Operation::Get(key.clone()), Operation::Delete(key, Condition::Always)]
    }

    /// Other bytes need another number in `link::PROTOCOL`.
    #[test]
    fn messages_are_written_as_the_protocol_has_them() {
        let n1 = NodeId::parse("n1").unwrap();
        let relayed = Request::Members.relay(&n1, vec![9], Bytes::new());
        for (frame, message) in [
            (frame(&Request::Ping), &[6][..]),
            (frame(&relayed), &[10, 2, b'n', b'1', 0, 1, 1, 1, 9, 0]),
            (frame(&Reply::from(LinkReply::Overloaded)), &[12, 6]),
        ] {
            assert_eq!(&frame[HEADER_BYTES..], message);
        }
    }

    #[test]
    fn a_batch_may_be_asked_twice_if_it_only_reads() {
        let [get, delete] = get_and_delete();
        assert!(request(&get, std::slice::from_ref(&get)).is_repeatable());
        assert!(!request(&get, &[delete]).is_repeatable());
    }

    #[test]
    fn a_relayed_request_is_carried_like_itself_and_never_relayed_again() {
        let [get, delete] = get_and_delete();
        for request in
            [request(&delete, &[]), request(&get, &[]), Request::Copy(None, Vec::new()), Request::Members]
        {
            let relayed = request.relay(&NodeId::parse("n1").unwrap(), Vec::new(), Bytes::new());
            let carriage =
                |request: &Request| (request.lane(), request.is_patient(), request.is_repeatable());
            assert_eq!(carriage(&relayed), carriage(&request), "{request:?}");
            assert!(request.is_relayable() && !relayed.is_relayable());
        }
    }
}
