//! Dispatches requests from peers.
//!
//! This module does not route requests to owners: the node either serves a request itself or
//! refuses it. Invariant: only a [`Request::Relay`] is forwarded to another node, and it is
//! forwarded at most once.

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::assembly::Node;
use super::message::{Attempt, Attempts, Execute, Executed, Refusal, Reply, Request};
use super::operation::{FIELDS_BYTES, Operation};
use crate::link::{BatchLimits, FrameBudget, ItemSize, Service, ServiceReply};
use crate::membership;
use crate::replication_driver::Outcome;

impl Service for Node {
    type Request = Request;

    fn call(&self, request: Request, deadline: Instant) -> ServiceReply<Reply> {
        match request {
            Request::Execute(execute) => self.execute(execute, deadline),
            Request::Replication(envelope) => {
                self.replicas.receive(envelope);
                ServiceReply::Ready(Reply::Ack)
            }
            Request::Slots(query) => {
                self.defer(async |node| node.coordinator.queries.serve(*query).await)
            }
            Request::Lock(request) => {
                ServiceReply::Ready(request.serve(&self.coordinator.executor))
            }
            Request::Commit(request) => {
                let executor = self.coordinator.executor.clone();
                ServiceReply::Later(Box::new(move |reply| {
                    request.serve(&executor, |verdicts| reply.send(verdicts));
                }))
            }
            Request::Inspect(key) => ServiceReply::Ready(Reply::Inspected(self.inspect(&key))),
            Request::HasWritten => ServiceReply::Ready(Reply::HasWritten(self.has_written())),
            Request::Changes(poll) => self.defer(async move |node| {
                Reply::Changes(Box::new(node.replicas.changes(&poll).await))
            }),
            Request::Redirect(redirect) => {
                self.defer(async |node| Reply::Redirected(node.redirects.serve(*redirect).await))
            }
            Request::OldFile => ServiceReply::Ready(Reply::OldFile(self.restart.old_file())),
            Request::Loss(report) => {
                self.losses.record(report);
                ServiceReply::Ready(Reply::Ack)
            }
            Request::Scripts(request) => {
                ServiceReply::Ready(Reply::Scripts(self.scripts.handle(request)))
            }
            Request::PubSub(request) => {
                ServiceReply::Ready(Reply::PubSub(self.pubsub.handle(request)))
            }
            Request::Relay {
                route,
                request,
                values,
                sent_at,
            } => {
                let Some(address) = self.membership.view().addresses.get(&route.to).copied() else {
                    return ServiceReply::Ready(Reply::NotRelayed {
                        may_be_applied: false,
                    });
                };
                self.defer(async move |node| {
                    node.links
                        .relay((&route.to, address), &request, values, sent_at, deadline)
                        .await
                })
            }
            Request::Admin { target } => self.defer(async |node| {
                let (respond_to, response) = oneshot::channel();
                // Sending fails only if the admin task has exited during shutdown.
                let _ = node.admin_requests.send((target, respond_to)).await;
                response
                    .await
                    .unwrap_or(Reply::Membership(membership::Reply::Leaving))
            }),
            Request::Membership(request) => {
                if let membership::Request::Heartbeat(heartbeat) = &request {
                    self.pubsub.broker().observe(
                        &heartbeat.node_id,
                        heartbeat.boot_id,
                        heartbeat.next_message,
                    );
                }
                self.membership.handle(request, self)
            }
        }
    }
}

impl Node {
    fn execute(&self, execute: Execute, deadline: Instant) -> ServiceReply<Reply> {
        let executor = &self.coordinator.executor;
        let operations = execute.items.iter().map(|item| &item.operation);
        let slots = operations.clone().map(Operation::slot);
        self.replicas.prefetch(slots.clone());

        if operations.clone().all(Operation::is_plain_read) {
            let attempts = operations.map(|operation| executor.read(operation));
            let attempts = fit_in_frame(attempts, executor.read_bytes_max);
            let commit_age = execute
                .wants_commit_age
                .then(|| self.replicas.commit_age(slots));
            return ServiceReply::Ready(Reply::Executed(Executed {
                attempts,
                commit_age,
            }));
        }

        let executor = executor.clone();
        ServiceReply::Later(Box::new(move |reply| {
            executor.execute(execute, deadline, |executed| reply.send(executed));
        }))
    }

    fn defer<F: Future<Output = Reply> + Send + 'static>(
        &self,
        task: impl FnOnce(Node) -> F,
    ) -> ServiceReply<Reply> {
        ServiceReply::Deferred(Box::pin(task(self.clone())))
    }
}

/// Refuses those reads of a batch that would make the reply exceed a frame, or its values
/// `bytes_max`.
pub(super) fn fit_in_frame(
    attempts: impl ExactSizeIterator<Item = Attempt>,
    bytes_max: usize,
) -> Attempts {
    let is_batch = attempts.len() > 1;
    let mut frame = FrameBudget::new(BatchLimits {
        items: usize::MAX,
        value_bytes: bytes_max,
    });
    let size = |attempt: &Attempt| match attempt {
        Ok(Ok(Outcome::Hit(entry))) if entry.content_type.is_none() => {
            ItemSize::at_most(FIELDS_BYTES, entry.value.len())
        }
        _ => ItemSize::of(attempt),
    };
    let too_large = || {
        Refusal::TooLarge(format!(
            "batch too large: the responses exceed {bytes_max} bytes in total (an eighth of --max-memory, up to 32 MiB)"
        ))
    };

    attempts
        .map(|attempt| {
            if !is_batch || frame.try_reserve(size(&attempt)) {
                attempt
            } else {
                Ok(Err(too_large()))
            }
        })
        .collect()
}
