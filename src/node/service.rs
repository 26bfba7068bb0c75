//! Answers the requests of peers.
//!
//! Does not choose an owner: this node serves a request or refuses it. Invariant: only [`Request::Relay`] is sent on to
//! another node, and only once.

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Node;
use super::members::join;
use super::message::{Reply, Request};
use super::repair::transfer;
use super::request::owner;
use crate::link::{Answer, Service};

impl Service for Node {
    type Request = Request;

    fn call(&self, request: Request, deadline: Instant) -> Answer<Reply> {
        let now = || self.uptime_ms();
        Answer::Now(match request {
            Request::Do { first, more, context } => {
                return owner::handle(self, (first, more), context, deadline);
            }
            Request::Copy(theirs, items) => self.keep_copies(theirs, items),
            Request::Peek { key, ring } => Reply::Peeked(Box::new(self.peek_here(&key, ring))),
            Request::Lease { sender, question, answer, at_once } => {
                self.see_sender(&sender);
                if let Some(answer) = answer {
                    self.hear_answer(&sender, answer);
                }
                self.hear_question(&sender, question, at_once);
                Reply::Noted
            }
            Request::Digests(theirs) => Reply::Differ(self.0.local.differing(&theirs, now())),
            Request::Versions { heads, only_older } => {
                Reply::Wanted(transfer::wanted(self, &heads, only_older))
            }
            Request::Delegate(delegated) => {
                return later(self, async move |node| node.accept_delegated(delegated).await);
            }
            Request::Relay { how, request, values } => {
                let Some(address) = self.0.ownership.placement().addresses.get(&how.to).copied() else {
                    return Answer::Now(Reply::NotRelayed { may_be_done: false });
                };
                return later(self, async move |node| {
                    node.0.links.relay((&how.to, address), &request, values, deadline).await
                });
            }
            Request::Keys { filter, first, keys_max } => {
                return later(self, async move |node| node.list(&filter, first, keys_max).await);
            }
            Request::Flush(theirs, round) => self.take_flush(theirs, round),
            Request::Page { target } => {
                return later(self, async |node| {
                    let (answer, page) = oneshot::channel();
                    // The task that answers ends with the node.
                    let _ = node.0.wanted_pages.send((target, answer)).await;
                    page.await.unwrap_or(Reply::Leaving)
                });
            }
            Request::Ping => Reply::Pong { node_id: self.0.id.clone(), boot: self.0.boot },
            Request::Members => {
                return later(self, async |node| Reply::Members(node.0.lifecycle.gossip.list().await.into()));
            }
            Request::CallBack { node_id, address } => {
                return later(self, async move |node| join::call_back(&node, &node_id, address).await);
            }
            Request::Heard { address } => {
                return later(self, async move |node| {
                    let bytes = node.0.lifecycle.gossip.heard(address).await;
                    Reply::Heard { bytes: bytes.try_into().unwrap_or(u32::MAX), now: node.wall() }
                });
            }
            Request::Leave => {
                self.ask_to_leave();
                Reply::Leaving
            }
        })
    }
}

/// Answers when the task is done.
pub(crate) fn later<T, F>(node: &Node, task: T) -> Answer<Reply>
where
    T: FnOnce(Node) -> F,
    F: Future<Output = Reply> + Send + 'static,
{
    Answer::Later(Box::pin(task(node.clone())))
}
