//! The subscriptions of one connection.
//!
//! Invariant: the messages of a subscription come after the reply to its `SUBSCRIBE` and before
//! that to its `UNSUBSCRIBE`, and never in the middle of another reply.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::Port;
use super::commands::sentinel;
use super::reply::RespVersion;
use super::requester::Requester;
use super::session::Session;
use super::tracking::INVALIDATE_CHANNEL;
use super::wire::Wire;
use crate::commands::{Error, Reply};
use crate::node::NodeError;
use crate::pubsub::{Backlog, Broker, Namespace, Subscriber};
use crate::runtime::task;
use crate::security::Right;

/// A `SUBSCRIBE` or `UNSUBSCRIBE` that the client has the right to.
pub(super) struct Change {
    pub(super) command: &'static str,
    pub(super) namespace: Namespace,
    pub(super) names: Vec<Bytes>,
    pub(super) is_removal: bool,
}

pub(super) struct Subscriptions {
    subscriber: Subscriber,
    /// The client that has subscribed. Any change to its API key ends the subscriptions.
    requester: Requester,
    /// On the Sentinel port, the task that publishes to this connection.
    _announcer: JoinSet<()>,
}

impl Change {
    /// Changes the session's subscriptions, and sends a confirmation for each name.
    pub(super) async fn apply(
        self,
        session: &mut Session<'_>,
        wire: &mut Wire,
    ) -> io::Result<Result<(), Error>> {
        let mut own = match session
            .subscriptions
            .take()
            .map_or_else(|| Subscriptions::new(session), Ok)
        {
            Ok(own) => own,
            Err(error) => return Ok(Err(error)),
        };
        let result = own.change(self, session.resp_version, wire).await;
        session.subscriptions = Some(own).filter(|own| !own.subscriber.is_empty());
        result
    }
}

impl Subscriptions {
    fn new(session: &Session<'_>) -> Result<Box<Subscriptions>, Error> {
        let (requester, mut announcer) = (session.requester()?.clone(), JoinSet::new());
        let mut broker = requester.edge.node.pubsub.broker().clone();
        if session.port == Port::Sentinel {
            broker = Broker::new(
                requester.edge.node.clock.clone(),
                requester.edge.node.metrics.clone(),
            );
            announcer.spawn(task(sentinel::announce_failovers(session, broker.clone())));
        }
        Ok(Box::new(Subscriptions {
            subscriber: requester.edge.subscriber(&broker, &requester.principal),
            requester,
            _announcer: announcer,
        }))
    }

    /// Waits until there is something for [`Subscriptions::send_messages`] to do.
    pub(super) async fn ready(&self) {
        poll_fn(|context| {
            match self.poll_closed(context).is_ready() || self.subscriber.backlog() > 0 {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Sends the messages that have arrived so far.
    ///
    /// # Errors
    /// Fails as soon as the subscriber is closed, even in the middle of a blocked write.
    pub(super) async fn send_messages(
        &self,
        resp_version: RespVersion,
        wire: &mut Wire,
    ) -> io::Result<()> {
        let address = wire.client.caller.address;
        let sending = async {
            for delivery in (0..self.subscriber.backlog()).map_while(|_| self.subscriber.pop()) {
                let message = &delivery.message;
                if !self.may_read(&message.channel) {
                    continue;
                }
                let [channel, payload] =
                    [&message.channel, &message.payload].map(|bytes| Reply::Bulk(bytes.clone()));
                let kind = |name: &'static str| Reply::Bulk(name.into());
                match &delivery.pattern {
                    Some(pattern) => {
                        wire.push(
                            &[
                                kind("pmessage"),
                                Reply::Bulk(pattern.clone()),
                                channel,
                                payload,
                            ],
                            resp_version,
                        )
                        .await?;
                    }
                    None => {
                        wire.push(
                            &[
                                kind(if message.is_sharded {
                                    "smessage"
                                } else {
                                    "message"
                                }),
                                channel,
                                payload,
                            ],
                            resp_version,
                        )
                        .await?;
                    }
                }
            }
            wire.flush().await
        };

        tokio::select! {
            biased;
            error = poll_fn(|context| self.poll_closed(context)) => {
                let Requester { edge, tenant, .. } = &self.requester;
                edge.report_closed(tenant, address, "subscribe", &error.to_string());
                Err(error)
            }
            sent = sending => sent,
        }
    }

    /// Any API key may subscribe to one channel, and must not get what another publishes there.
    fn may_read(&self, channel: &[u8]) -> bool {
        let principal = &self.requester.principal;
        channel != INVALIDATE_CHANNEL.as_bytes()
            || principal.check_name(Right::Read, channel).is_ok()
    }

    /// No task is woken when a key is revoked, but each timeout check polls the connection.
    fn poll_closed(&self, context: &Context<'_>) -> Poll<io::Error> {
        match self
            .requester
            .edge
            .authorizer
            .is_still_valid(&self.requester.principal)
        {
            true => self.subscriber.poll_closed(context).map(io::Error::other),
            false => Poll::Ready(io::Error::other("the subscriber's API key has changed")),
        }
    }

    async fn change(
        &mut self,
        change: Change,
        resp_version: RespVersion,
        wire: &mut Wire,
    ) -> io::Result<Result<(), Error>> {
        let (
            Change {
                command,
                namespace,
                mut names,
                is_removal,
            },
            subscriber,
        ) = (change, &mut self.subscriber);
        if names.is_empty() {
            names.extend(subscriber.names(namespace));
        }

        let mut count = match namespace {
            Namespace::Sharded => subscriber.names(namespace).len(),
            _ => {
                subscriber.names(Namespace::Channel).len()
                    + subscriber.names(Namespace::Pattern).len()
            }
        };
        let mut changed = BTreeSet::from_iter(
            names
                .iter()
                .filter(|name| subscriber.has(namespace, name) == is_removal),
        );

        if is_removal {
            for name in &names {
                subscriber.unsubscribe(namespace, name);
            }
            self.send_messages(resp_version, wire).await?;
        } else if let Err(error) = subscriber.subscribe(namespace, &names) {
            return Ok(Err(NodeError::from(error).into()));
        } else if names.iter().any(|name| namespace.has_notifications(name)) {
            // Client libraries subscribe again after a closed connection, but not after an error.
            let notifications = &self.requester.edge.node.notifications;
            notifications.confirm().await.map_err(io::Error::other)?;
        }

        for name in names
            .iter()
            .map(Some)
            .chain(names.is_empty().then_some(None))
        {
            if let Some(name) = name
                && changed.remove(name)
            {
                count = if is_removal { count - 1 } else { count + 1 };
            }
            wire.push(
                &[
                    Reply::Bulk(command.into()),
                    name.cloned().into(),
                    Reply::count(count),
                ],
                resp_version,
            )
            .await?;
        }
        Ok(Ok(()))
    }

    /// The number of channels, patterns and sharded channels, and the messages that wait to be
    /// sent.
    pub(super) fn describe(&self) -> ([usize; 3], Backlog) {
        let namespaces = [Namespace::Channel, Namespace::Pattern, Namespace::Sharded];
        (
            namespaces.map(|namespace| self.subscriber.names(namespace).len()),
            self.subscriber.watch_backlog(),
        )
    }

    /// Whether the subscriptions belong to an API key with the name and the rights of `requester`.
    pub(super) fn belongs_to(&self, requester: &Requester) -> bool {
        self.requester.principal.reads_like(&requester.principal)
    }
}
