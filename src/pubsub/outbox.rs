//! Sends this node's messages to the other members. Each member has at most one batch in flight, so
//! messages stay in order on any lane or relay, and those that arrive meanwhile share the next
//! frame.
//!
//! Invariant: a publisher waits until each member has its messages, or has failed to respond.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout_at};

use super::{Message, PAYLOAD_BYTES_MAX, PubSub, PublishError, Reply, Request};
use crate::link::{BULK_BYTES, Carries};
use crate::runtime::spawn;
use crate::types::NodeId;

/// The memory for messages whose publishers are waiting. Further publishers wait for it.
const IN_FLIGHT_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + BULK_BYTES;
/// The part of that which one tenant may fill. The members receive all messages in one order, so
/// this bounds how long the other tenants wait behind it.
const WINDOW_BYTES: usize = 256 << 10;
/// The backlog beyond which a member misses messages. The members share the payloads.
const BACKLOG_BYTES_MAX: usize = 2 * IN_FLIGHT_BYTES_MAX;
/// The maximum number of messages that are delivered without a pause.
const BATCH_MESSAGES_MAX: usize = 64;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Numbered messages from one process. The reply is the number of deliveries of each.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    pub(super) node_id: NodeId,
    pub(super) boot_id: u64,
    pub(super) messages: Vec<(u64, Message)>,
}

/// The messages that members have yet to acknowledge.
pub(super) struct Outboxes {
    state: Mutex<State>,
    in_flight: Semaphore,
}

/// Limits the messages in flight of one tenant. A message that exceeds it is sent alone.
pub(crate) struct Window(Semaphore);

#[derive(Default)]
struct State {
    next_number: u64,
    /// Each of these has a task that empties it.
    outboxes: BTreeMap<NodeId, Outbox>,
}

#[derive(Default)]
struct Outbox {
    queue: VecDeque<Queued>,
    bytes: usize,
    /// Whether the last call failed. Publishers do not wait for such a member.
    is_failing: bool,
}

struct Queued {
    number: u64,
    message: Message,
    /// Tells the publisher the number of a message, and how often it was delivered.
    receipt: Option<mpsc::UnboundedSender<(u64, u32)>>,
}

impl Default for Outboxes {
    fn default() -> Outboxes {
        Outboxes {
            state: Mutex::default(),
            in_flight: Semaphore::new(IN_FLIGHT_BYTES_MAX),
        }
    }
}

impl Default for Window {
    fn default() -> Window {
        Window(Semaphore::new(WINDOW_BYTES))
    }
}

impl Outbox {
    fn pop_if(&mut self, condition: impl Fn(&Outbox, &Queued) -> bool) -> Option<Queued> {
        self.queue.front().filter(|first| condition(self, first))?;
        let first = self.queue.pop_front()?;
        self.bytes -= first.message.memory_bytes();
        Some(first)
    }
}

impl<M: Carries<Request, Reply>> PubSub<M> {
    /// The lowest number that `member` may still receive.
    pub(crate) fn next_for(&self, member: &NodeId) -> u64 {
        let state = self.outboxes.state.lock();
        state
            .outboxes
            .get(member)
            .and_then(|outbox| outbox.queue.front())
            .map_or(state.next_number, |first| first.number)
    }

    /// Publishes messages in order. Returns for each how often it was delivered on the members that
    /// responded, or why it was not published. After a failure, the later messages fail too.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        window: &Window,
        mut messages: &[Message],
    ) -> Vec<Result<usize, PublishError>> {
        let (mut results, total) = (Vec::with_capacity(messages.len()), messages.len());
        while results.len() < total {
            let batch = messages
                .split_off(..batch_len(messages.iter()))
                .unwrap_or_default();
            match self.publish_batch(window, batch).await {
                Ok(counts) => results.extend(counts.into_iter().map(Ok)),
                Err(error) => results.resize(total, Err(error)),
            }
        }
        results
    }

    async fn publish_batch(
        self: &Arc<Self>,
        window: &Window,
        messages: &[Message],
    ) -> Result<Vec<usize>, PublishError> {
        let (deadline, bytes) = (
            self.peers.deadline(),
            messages.iter().map(Message::memory_bytes).sum::<usize>(),
        );
        self.peers
            .check_serving(deadline)
            .await
            .map_err(PublishError::NotAdmitted)?;

        let admitted = timeout_at(deadline, async {
            let own = window.0.acquire_many(bytes.min(WINDOW_BYTES) as u32).await;
            (
                own,
                self.outboxes.in_flight.acquire_many(bytes as u32).await,
            )
        });
        let _admitted = admitted.await.map_err(|_| PublishError::Overloaded)?;

        let (receipt, mut receipts) = mpsc::unbounded_channel();
        let first = self.enqueue(&Vec::from_iter(messages.iter().map(Message::detached)), &{
            receipt
        });
        let mut counts: Vec<usize> = messages
            .iter()
            .map(|message| self.broker.deliver(message))
            .collect();

        while let Ok(Some((number, count))) = timeout_at(deadline, receipts.recv()).await {
            counts[(number - first) as usize] += count as usize;
        }
        Ok(counts)
    }

    /// Numbers the messages and queues them for each member. Returns the first number.
    fn enqueue(
        self: &Arc<Self>,
        messages: &[Message],
        receipt: &mpsc::UnboundedSender<(u64, u32)>,
    ) -> u64 {
        let (view, mut state) = (self.peers.view(), self.outboxes.state.lock());
        let first = state.next_number;
        state.next_number += messages.len() as u64;

        for (member, _) in view.others() {
            let outbox = state.outboxes.entry(member.clone()).or_insert_with(|| {
                spawn(self.clone().send_all(member.clone()));
                Outbox::default()
            });
            for (number, message) in (first..).zip(messages) {
                outbox.bytes += message.memory_bytes();
                let receipt = (!outbox.is_failing).then(|| receipt.clone());
                outbox.queue.push_back(Queued {
                    number,
                    message: message.clone(),
                    receipt,
                });
            }

            while outbox
                .pop_if(|outbox, _| outbox.bytes > BACKLOG_BYTES_MAX)
                .is_some()
            {}
        }
        first
    }

    async fn send_all(self: Arc<Self>, member: NodeId) {
        while let Some(messages) = self.next_batch(&member) {
            let numbers = Vec::from_iter(messages.iter().map(|(number, _)| *number));
            let request = Request::Publish(Batch {
                node_id: self.peers.id().clone(),
                boot_id: self.peers.boot_id(),
                messages,
            });
            let reply = self
                .peers
                .call(&member, request, self.peers.deadline())
                .await;
            let counts = if let Some(Reply::Delivered(counts)) = reply {
                counts
            } else {
                Vec::new()
            };

            if let Some(outbox) = self.outboxes.state.lock().outboxes.get_mut(&member) {
                outbox.is_failing = counts.is_empty();
                if outbox.is_failing {
                    for queued in &mut outbox.queue {
                        queued.receipt = None;
                    }
                }
                for (number, count) in numbers.into_iter().zip(&counts) {
                    if let Some(Queued {
                        receipt: Some(receipt),
                        ..
                    }) = outbox.pop_if(|_, first| first.number == number)
                    {
                        // Sending fails only if the publisher has stopped waiting.
                        let _ = receipt.send((number, *count));
                    }
                }
            }

            if counts.is_empty() {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns the first messages for `member`. Removes its outbox instead if that is empty, or if
    /// either node is gone.
    fn next_batch(&self, member: &NodeId) -> Option<Vec<(u64, Message)>> {
        let mut state = self.outboxes.state.lock();
        let queue = &state.outboxes.get(member)?.queue;
        if queue.is_empty()
            || self.peers.is_stopped()
            || !self.peers.view().addresses.contains_key(member)
        {
            state.outboxes.remove(member);
            return None;
        }
        let batch = queue
            .iter()
            .take(batch_len(queue.iter().map(|queued| &queued.message)));
        Some(
            batch
                .map(|queued| (queued.number, queued.message.clone()))
                .collect(),
        )
    }
}

/// How many of the first messages fit in a frame of the request lane, but at least one.
fn batch_len<'a>(messages: impl Iterator<Item = &'a Message>) -> usize {
    let mut bytes = 0;
    let fits = |message: &&Message| {
        bytes += message.memory_bytes();
        bytes <= BULK_BYTES
    };
    messages
        .take(BATCH_MESSAGES_MAX)
        .take_while(fits)
        .count()
        .max(1)
}
