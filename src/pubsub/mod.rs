//! Publish and subscribe. A message goes from the publisher's node to every member, as in Redis
//! Cluster, so it needs no owner and no shared table of subscriptions.
//!
//! Each node numbers the messages that it publishes. `outbox` sends them to each member in order,
//! and repeats them within a bound. The member's `Broker` drops duplicates, and closes all of its
//! subscribers if a number is missing. Heartbeats carry the next number, so they reveal a lost
//! tail.
//!
//! Invariant: a subscriber never receives a message after it has missed an earlier one from the
//! same node.

mod broker;
mod outbox;
mod patterns;

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

pub(crate) use self::broker::{Accounts, Backlog, Broker, Closed, Delivery, Subscriber};
pub use self::outbox::Batch;
use self::outbox::Outboxes;
pub(crate) use self::outbox::Window;
use crate::link::{self, Carries};
use crate::membership::{MembershipError, Peers};
use crate::types::{Database, Event, Key, packed, wire};

/// The maximum length of a channel's name or of a pattern.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// What the channels of keyspace notifications have in common.
const KEYSPACE_PREFIX: &[u8] = b"__key";
/// The maximum length of a payload, however much memory a node has.
const PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// Whether a channel or a pattern is one of keyspace notifications. No other pattern matches those.
pub(crate) fn is_keyspace(name: &[u8]) -> bool {
    name.strip_prefix(KEYSPACE_PREFIX).is_some_and(|rest| {
        let starts: [&[u8]; 5] = [b"space", b"event", b"*", b"?", b"["];
        starts.iter().any(|start| rest.starts_with(start))
    })
}

/// Returns the maximum length of a payload. Several such messages fit in the `unread_bytes` that a
/// tenant's subscribers may hold.
pub(crate) fn payload_bytes_max(unread_bytes: usize) -> usize {
    PAYLOAD_BYTES_MAX.min(unread_bytes / 4)
}

/// One node's subscribers and outgoing messages. `M` is the message type of the links.
pub(crate) struct PubSub<M: link::Message> {
    broker: Broker,
    outboxes: Outboxes,
    peers: Peers<M>,
}

impl<M: Carries<Request, Reply>> PubSub<M> {
    pub(crate) fn new(broker: Broker, peers: Peers<M>) -> PubSub<M> {
        PubSub {
            broker,
            outboxes: Outboxes::default(),
            peers,
        }
    }

    /// The subscriptions on this node.
    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Serves a request from another node.
    pub(crate) fn handle(&self, request: Request) -> Reply {
        match request {
            Request::Publish(batch) => self.broker.receive(&batch),
            Request::Subscriptions(census) => self.broker.census(&census),
        }
    }

    /// Returns the number of subscribers for each name in `census` that has any, on all members
    /// that respond, or only on this one if `is_local` is set.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`] if a member has too many names to match or to list.
    pub(crate) async fn count_subscribers(
        &self,
        census: Census,
        is_local: bool,
    ) -> Result<BTreeMap<Bytes, usize>, Refusal> {
        let own = self.broker.census(&census);
        let ring = self.peers.view().ring.clone();
        let deadline = self.peers.deadline();
        let others = ring
            .members()
            .iter()
            .filter(|member| *member != self.peers.id() && !is_local);
        let call = |member| {
            self.peers
                .call(member, Request::Subscriptions(census.clone()), deadline)
        };
        let replies = join_all(others.map(call)).await;

        let mut totals = BTreeMap::new();
        for reply in replies.into_iter().flatten().chain([own]) {
            match reply {
                Reply::Subscriptions(names, counts) => {
                    for (name, count) in packed::iter(&names).zip(counts) {
                        *totals.entry(names.slice_ref(name)).or_default() += count as usize;
                    }
                }
                Reply::Refused(refusal) => return Err(refusal),
                Reply::Delivered(_) => {}
            }
        }
        Ok(totals)
    }
}

/// A pub/sub request from one node to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Delivers messages to the receiver's subscribers.
    Publish(Batch),
    /// Counts the receiver's subscribers.
    Subscriptions(Census),
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// How often each message was delivered.
    Delivered(Vec<u32>),
    /// A packed list of names, and the number of subscribers of each.
    Subscriptions(#[serde(with = "wire::value")] Bytes, Vec<u32>),
    /// The request was refused.
    Refused(Refusal),
}

/// The reason a node refused a request or a subscription. Nothing changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Refusal {
    /// It exceeds a limit, which the message names.
    TooLarge(String),
    /// The link has too many requests in flight.
    Overloaded,
    /// The request is invalid.
    Invalid(String),
}

/// The reason a message was not published. No subscriber has received it.
#[derive(Clone, Debug)]
pub(crate) enum PublishError {
    /// This node has not joined a cluster yet.
    NotAdmitted(MembershipError),
    /// The message timed out behind other messages.
    Overloaded,
}

/// The kind of a subscription. Sharded channels are like the others, but have their own names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Namespace {
    Channel,
    Pattern,
    Sharded,
}

impl Namespace {
    /// Whether a subscription to `name` gets keyspace notifications.
    pub(crate) fn has_notifications(self, name: &[u8]) -> bool {
        self != Namespace::Sharded && is_keyspace(name)
    }
}

/// A published message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) is_sharded: bool,
    #[serde(with = "wire::value")]
    pub(crate) channel: Bytes,
    #[serde(with = "wire::value")]
    pub(crate) payload: Bytes,
}

/// A query for the subscriptions of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Census {
    pub(crate) namespace: Namespace,
    /// A packed list of names, or of glob patterns for them.
    #[serde(with = "wire::value")]
    pub(crate) names: Bytes,
    pub(crate) is_glob: bool,
    /// The prefixes of the names that the client may see. Empty for all names.
    pub(crate) prefixes: Vec<String>,
}

impl Message {
    /// Returns the two messages of an event. Redis sends them in this order.
    fn of_event(key: &Key, event: Event) -> [Message; 2] {
        let database = Database::of(key.as_bytes()).index();
        let (name, event) = (Database::strip(key.as_bytes()), event.name().as_bytes());
        let message = |kind, suffix, payload| Message {
            is_sharded: false,
            channel: [format!("__key{kind}@{database}__:").as_bytes(), suffix]
                .concat()
                .into(),
            payload: Bytes::copy_from_slice(payload),
        };
        [message("space", name, event), message("event", event, name)]
    }

    /// Returns the key that a keyspace notification is about.
    fn key(&self) -> Option<&[u8]> {
        if self.is_sharded || !is_keyspace(&self.channel) {
            return None;
        }
        let colon = self.channel.iter().position(|byte| *byte == b':')?;
        Some(match self.channel.starts_with(b"__keyspace") {
            true => &self.channel[colon + 1..],
            false => &self.payload,
        })
    }

    /// The memory that the message takes in an outbox or a backlog.
    fn memory_bytes(&self) -> usize {
        self.channel.len() + self.payload.len() + 256
    }

    /// Copies the message, so that it does not keep a network buffer alive.
    fn detached(&self) -> Message {
        let [channel, payload] =
            [&self.channel, &self.payload].map(|bytes| Bytes::copy_from_slice(bytes));
        Message {
            is_sharded: self.is_sharded,
            channel,
            payload,
        }
    }
}
