//! Dispatches requests from peers.
//!
//! This module does not route requests to owners: the node either serves a request itself or refuses it.
//! Invariant: only a [`Request::Relay`] is forwarded to another node, and it is forwarded at most once.

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Node;
use super::members::join;
use super::message::{Refusal, Reply, Request};
use super::repair::{low_water, transfer};
use super::replicas::replicate::Delivery;
use super::request::{owner, scan};
use crate::link::{Service, ServiceReply};

impl Service for Node {
    type Request = Request;

    fn call(&self, request: Request, deadline: Instant) -> ServiceReply<Reply> {
        ServiceReply::Ready(match request {
            Request::Execute { first, more, context } => {
                return owner::handle(self, (first, more), context, deadline);
            }
            Request::Replicate(theirs, items) => self.handle_replicate(theirs, items, Delivery::Independent),
            Request::Commit { primary, ring, items } => {
                let now = self.clock.uptime_ms();
                let is_one_slot = items.windows(2).all(|pair| pair[0].key.slot() == pair[1].key.slot());
                let is_leased = self.ownership.inspect(|state| state.leases.is_active(&primary, ring, now));
                match is_one_slot && is_leased {
                    true => self.handle_replicate(Some(ring), items, Delivery::Atomic),
                    false => Reply::Refused(Refusal::NotSynced),
                }
            }
            Request::Scripts(request) => Reply::Scripts(self.script_cache.handle(request)),
            Request::Publish(batch) => self.broker.receive(&batch),
            Request::Subscriptions(census) => self.broker.census(&census),
            Request::Totals(slots) => scan::totals(self, &slots),
            Request::Peek { key, ring, is_use, omit } => {
                Reply::Peeked(Box::new(self.peek_locally(&key, ring, is_use, &omit)))
            }
            Request::HasSpace(key, value_bytes) => match self.local.store.has_space_for(&key, value_bytes) {
                true => Reply::Ack,
                false => Reply::Refused(Refusal::OutOfMemory),
            },
            Request::Holds { keys, current_in } => low_water::held(self, &keys, current_in),
            Request::LowWaterMarks(marks) => {
                return defer(self, async move |node| low_water::receive(&node, marks, deadline).await);
            }
            Request::Lease { sender, lease_request, lease_response, respond_now } => {
                self.observe_sender(&sender);
                if let Some(lease_response) = lease_response {
                    self.handle_lease_response(&sender, lease_response);
                }
                self.handle_lease_request(&sender, lease_request, respond_now);
                Reply::Ack
            }
            Request::Digests(theirs) => Reply::Differing(self.local.differing(&theirs)),
            Request::Versions { offered, only_older } => transfer::wanted(self, offered, only_older),
            Request::Delegate(delegated) => {
                return defer(self, async move |node| node.accept_delegated(delegated).await);
            }
            Request::Relay { route, request, values, sent_at } => {
                let Some(address) = self.ownership.placement().addresses.get(&route.to).copied() else {
                    return ServiceReply::Ready(Reply::NotRelayed { may_be_applied: false });
                };
                return defer(self, async move |node| {
                    node.links.relay((&route.to, address), &request, values, sent_at, deadline).await
                });
            }
            Request::Keys { filter, first, keys_max, is_primary } => {
                return defer(self, async move |node| {
                    scan::list(&node, &filter, first, keys_max, is_primary).await
                });
            }
            Request::Count { scope, slots, is_primary } => scan::count(self, &scope, &slots, is_primary),
            Request::Flush(theirs, round) => self.handle_flush_round(theirs, round),
            Request::Admin { target } => {
                return defer(self, async |node| {
                    let (respond_to, response) = oneshot::channel();
                    // Ignore the error. Sending fails only if the admin task has exited during shutdown. In
                    // that case, the next line replies with `Leaving`.
                    let _ = node.admin_requests.send((target, respond_to)).await;
                    response.await.unwrap_or(Reply::Leaving)
                });
            }
            Request::Ping => Reply::Pong { node_id: self.id.clone(), boot_id: self.boot_id },
            Request::Members => {
                return defer(self, async |node| Reply::Members(node.lifecycle.gossip.list().await.into()));
            }
            Request::CallBack { node_id, address } => {
                return defer(self, async move |node| join::call_back(&node, &node_id, address).await);
            }
            Request::UdpReceived { address } => {
                return defer(self, async move |node| {
                    let bytes = node.lifecycle.gossip.largest_challenge_from(address).await;
                    Reply::UdpReceived { bytes: bytes.try_into().unwrap_or(u32::MAX), now: node.clock.wall() }
                });
            }
            Request::Leave => {
                self.lifecycle.request_leave();
                Reply::Leaving
            }
        })
    }
}

/// Returns a deferred reply that resolves when the task completes.
pub(crate) fn defer<T, F>(node: &Node, task: T) -> ServiceReply<Reply>
where
    T: FnOnce(Node) -> F,
    F: Future<Output = Reply> + Send + 'static,
{
    ServiceReply::Deferred(Box::pin(task(node.clone())))
}
