//! Publish and subscribe. A message goes from the publisher's node to every member, as in Redis Cluster, so it
//! needs no owner and no shared table of subscriptions.
//!
//! Each node numbers the messages that it publishes. [`outbox`] sends them to each member in order, and repeats
//! them within a bound. The member's [`Broker`] drops duplicates, and closes all of its subscribers if a number
//! is missing. Lease frames carry the next number, so a lost tail shows within a heartbeat.
//!
//! Invariant: a subscriber never receives a message after it has missed an earlier one from the same node.

mod broker;
mod outbox;
mod patterns;

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

pub(crate) use self::broker::{Backlog, Broker, Closed, Delivery, Subscriber};
pub use self::outbox::Batch;
pub(crate) use self::outbox::{Outboxes, Window, publish};
use super::message::{Reply, Request};
use super::{Node, NodeError};
use crate::types::{Key, packed, wire};

/// The maximum length of a channel's name or of a pattern.
pub(crate) const NAME_BYTES_MAX: usize = Key::BYTES_MAX;
/// The maximum length of a payload, however much memory a node has.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// The kind of a subscription. Sharded channels are like the others, but have their own names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Namespace {
    Channel,
    Pattern,
    Sharded,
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
    /// The memory that the message takes in a queue.
    fn memory_bytes(&self) -> usize {
        self.channel.len() + self.payload.len() + 256
    }

    /// Copies the message, so that it does not keep a network buffer alive.
    fn detached(&self) -> Message {
        let [channel, payload] = [&self.channel, &self.payload].map(|bytes| Bytes::copy_from_slice(bytes));
        Message { is_sharded: self.is_sharded, channel, payload }
    }
}

/// Returns the number of subscribers for each name in `census` that has any, on all members that respond, or only
/// on this one if `is_local` is set.
///
/// # Errors
/// [`NodeError::TooLarge`] if a member has too many names to match or to list.
pub(crate) async fn count_subscribers(
    node: &Node,
    census: Census,
    is_local: bool,
) -> Result<BTreeMap<Bytes, usize>, NodeError> {
    let (own, ring, deadline) = (node.broker.census(&census), node.ring(), node.deadline());
    let (request, others) = (
        Request::Subscriptions(census),
        ring.members().iter().filter(|member| *member != node.id() && !is_local),
    );
    let (replies, mut totals) =
        (join_all(others.map(|member| node.call(member, &request, deadline))).await, BTreeMap::new());
    for reply in replies.into_iter().flatten().chain([own]) {
        match reply {
            Reply::Subscriptions(names, counts) => {
                for (name, count) in packed::iter(&names).zip(counts) {
                    *totals.entry(names.slice_ref(name)).or_default() += count as usize;
                }
            }
            Reply::Refused(refusal) => return Err(refusal.into()),
            _ => {}
        }
    }
    Ok(totals)
}
