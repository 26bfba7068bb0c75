//! The message types used in link tests. Each request type exercises a different code path in the
//! link.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Lane, LinkReply, Message, NodeId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TestRequest {
    /// An idempotent request. Fails before its deadline if the peer stops responding.
    Get(String),
    /// A non-idempotent request.
    Write,
    /// Like `Ping`, but sent on the connection for bulk transfers.
    Replicate(#[serde(with = "shoal_types::wire::value")] Bytes),
    /// A request that waits until its deadline, even if the peer stops responding.
    Ping,
    /// A one-way request, which gets no reply.
    Notification,
    /// A numbered part of a one-way stream.
    Part(usize, #[serde(with = "shoal_types::wire::value")] Bytes),
    /// Asks the receiver to forward the enclosed request to the node `to`.
    Relay {
        to: NodeId,
        head: Vec<u8>,
        #[serde(with = "shoal_types::wire::value")]
        values: Bytes,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TestReply {
    Done(#[serde(with = "shoal_types::wire::value")] Bytes),
    Count(usize),
    RetryOnBulk,
    Refused(String),
    NotRelayed { is_ambiguous: bool },
}

impl TestReply {
    pub(super) fn value(self) -> Bytes {
        if let TestReply::Done(value) = self {
            value
        } else {
            panic!("{self:?}")
        }
    }
}

pub(super) fn get(text: &str) -> TestRequest {
    TestRequest::Get(text.into())
}

impl Message for TestRequest {
    type Reply = TestReply;

    fn lane(&self) -> Lane {
        if matches!(self, TestRequest::Replicate(_)) {
            Lane::Bulk
        } else {
            Lane::Requests
        }
    }

    fn waits_for_deadline(&self) -> bool {
        matches!(self, TestRequest::Ping | TestRequest::Replicate(_))
    }

    fn is_idempotent(&self) -> bool {
        *self != TestRequest::Write
    }

    fn is_one_way(&self) -> bool {
        matches!(self, TestRequest::Part(..))
    }

    fn is_relayable(&self) -> bool {
        !matches!(self, TestRequest::Relay { .. })
    }

    fn span(&self) -> Option<&'static str> {
        None
    }

    fn probe() -> TestRequest {
        TestRequest::Ping
    }

    fn relay(&self, to: &NodeId, head: Vec<u8>, values: Bytes) -> TestRequest {
        TestRequest::Relay {
            to: to.clone(),
            head,
            values,
        }
    }

    fn link_reply(reply: &TestReply) -> Option<LinkReply> {
        match reply {
            TestReply::RetryOnBulk => Some(LinkReply::RetryOnBulk),
            TestReply::NotRelayed { is_ambiguous } => Some(LinkReply::NotRelayed {
                is_ambiguous: *is_ambiguous,
            }),
            _ => None,
        }
    }
}

impl From<LinkReply> for TestReply {
    fn from(reply: LinkReply) -> TestReply {
        match reply {
            LinkReply::RetryOnBulk => TestReply::RetryOnBulk,
            LinkReply::NotRelayed { is_ambiguous } => TestReply::NotRelayed { is_ambiguous },
            refused => TestReply::Refused(format!("{refused:?}")),
        }
    }
}
