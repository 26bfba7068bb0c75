//! Everything that can be in flight: between nodes, between the threads of a node, and to and from
//! clients.

use std::sync::Arc;

use shoal_replication::Instance;
use shoal_replication::local::{Command, Event, Notice};
use shoal_replication::logs::{self, Body, Cursor, Permit, Request};
use shoal_replication::transaction::{self, CommitId, Open, TransactionId, Verdict};
use shoal_types::Slot;

use crate::data::{Digest, Reply, Store};
use crate::node::{Message, is_lease, name_of};
use crate::transaction::{Ask, Tell};

/// Returns a node's instance. Its last hex digit is the node's name, so epochs read like `3.b`.
pub(crate) fn instance(node: u8, boot: u8) -> Instance {
    Instance(u64::from(boot) << 4 | u64::from(0xa + node))
}

pub(crate) fn boot_of(instance: Instance) -> u8 {
    (instance.0 >> 4) as u8
}

pub(crate) fn node_of(instance: Instance) -> u8 {
    (instance.0 & 0xf) as u8 - 0xa
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct Packet {
    pub(crate) from: Instance,
    pub(crate) to: Instance,
    pub(crate) content: Content,
}

#[derive(Clone, Debug, Hash)]
pub(crate) enum Content {
    Control(Message),
    Log(logs::Message<Store>),
    Command(Slot, Command),
    Notice(Notice),
    Event(Slot, Event),
    /// A chunk that waits for the rate limit.
    ReadChunk(Slot, Instance, Cursor, Digest),
    Request(u8, Request),
    /// A write that was admitted, and runs without the lock, as a script does.
    Script(u8, Permit),
    Reply(u8, Reply),
    Ask(Ask),
    Tell(TransactionId, Tell),
    /// The home's answer to a primary that recovers its intent in this slot.
    Decision(CommitId, Slot, Verdict),
    /// A coordinator's answer to a poll.
    Open(Arc<Open>),
}

impl Content {
    pub(crate) fn is_lease(&self) -> bool {
        matches!(self, Content::Control(message) if is_lease(message))
    }

    /// Returns whether it stays within a node, where it cannot be lost.
    pub(crate) fn is_local(&self) -> bool {
        matches!(
            self,
            Content::Command(..) | Content::Notice(_) | Content::Event(..) | Content::ReadChunk(..)
        )
    }

    /// Returns whether it must wait for `earlier`, because both are in one queue between two
    /// threads.
    pub(crate) fn follows(&self, earlier: &Content, shards: usize) -> bool {
        match (self, earlier) {
            (Content::Command(slot, _), Content::Command(other, _))
            | (Content::Event(slot, _), Content::Event(other, _)) => {
                slot.index() % shards == other.index() % shards
            }
            _ => false,
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Content::Control(message) => name_of(message),
            Content::Log(message) => match message.body {
                Body::Append(..) => "Append",
                Body::Ack(_) => "Ack",
                Body::Resend(_) => "Resend",
                Body::Probe(_) => "Probe",
                Body::Trim(_) => "Trim",
                Body::Evict(_) => "Evict",
                Body::Start(..) => "Start",
                Body::Subscribe(_) => "Subscribe",
                Body::Subscribed(..) => "Subscribed",
                Body::Unsubscribe => "Unsubscribe",
                Body::Unsubscribed => "Unsubscribed",
                Body::Fetch(..) => "Fetch",
                Body::Chunk(..) => "Chunk",
                Body::Learned => "Learned",
            },
            Content::Command(..) => "Command",
            Content::Notice(_) => "Notice",
            Content::Event(..) => "Event",
            Content::ReadChunk(..) => "ReadChunk",
            Content::Request(..) => "Request",
            Content::Script(..) => "Script",
            Content::Reply(..) => "Reply",
            Content::Ask(Ask::Lock(..)) => "Lock",
            Content::Ask(Ask::Unlock(..)) => "Unlock",
            Content::Ask(Ask::Step(request)) => match request.step {
                transaction::Step::Confirm => "Confirm",
                transaction::Step::Prepare => "Intent",
                transaction::Step::Decide(_) => "Decide",
                transaction::Step::End(_) => "End",
            },
            Content::Tell(_, Tell::Grant(..)) => "Grant",
            Content::Tell(_, Tell::Signal(..)) => "Signal",
            Content::Tell(_, Tell::Verdict(..)) => "Verdict",
            Content::Decision(..) => "Decision",
            Content::Open(_) => "Open",
        }
    }
}
