//! One-way requests, which get no reply.
//!
//! Invariant: the requests to a peer on one lane arrive in order, and at most once. They can be
//! lost or reordered only if a connection fails or stalls, the route changes, or a relay's queue is
//! full.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_runtime::spawn;
use shoal_types::NodeId;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::config::QUEUED_BYTES_MAX;
use super::connection::Connection;
use super::error::LinkError;
use super::identity::Target;
use super::message::{Lane, Message};
use super::peer::Peer;
use super::pool::Pool;
use super::relay::relay_error;

/// How long [`Pool::send`] waits for a congested connection.
const CONGESTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests that a relay holds while it connects to their target.
pub(super) struct Backlog<M> {
    requests: Vec<M>,
    bytes: usize,
}

impl<M> Default for Backlog<M> {
    fn default() -> Backlog<M> {
        Backlog {
            requests: Vec::new(),
            bytes: 0,
        }
    }
}

impl<M: Message> Pool<M> {
    /// Queues a one-way request on [`Message::lane`], whatever its size. Successive calls arrive in
    /// order.
    ///
    /// Connects if necessary, even to a silent peer, and waits while the connection is congested.
    /// Uses the member's relay if it has one; see [`Message::is_one_way`].
    ///
    /// # Errors
    /// Nothing was sent. The error is [`LinkError::Overloaded`] if the connection stays congested
    /// for a second.
    pub async fn send(&self, target: (&NodeId, SocketAddr), request: &M) -> Result<(), LinkError> {
        let target = Target::from(target);
        let relay = self.relays.load().get(&target.address).cloned();
        let Some((relay, relay_address)) = relay else {
            return self.send_directly(target, request.lane(), request).await;
        };
        let wrapped = self.wrap_for_relay(target, request)?;
        let sent = self
            .send_directly((&relay, relay_address).into(), request.lane(), &wrapped)
            .await;
        sent.map_err(|error| relay_error(target.address, error))
    }

    /// Sends a one-way request over an existing connection. Never waits, and never uses a relay.
    ///
    /// # Errors
    /// Fails without sending anything if no connection is open or the send queue is full.
    pub fn send_one_way<'a>(
        &self,
        target: impl Into<Target<'a>>,
        request: &M,
    ) -> Result<(), LinkError> {
        let target = target.into();
        let connection = self.peer(target.address).open(request.lane(), target);
        connection
            .ok_or(LinkError::Broken(target.address))?
            .send_one_way(request)
    }

    async fn send_directly(
        &self,
        target: Target<'_>,
        lane: Lane,
        request: &M,
    ) -> Result<(), LinkError> {
        let peer = self.peer(target.address);
        let connection = match peer.open(lane, target) {
            Some(connection) if !connection.is_congested() => connection,
            _ => tokio::select! {
                biased;
                error = peer.until_abandoned() => return Err(error),
                connection = self.until_writable(&peer, target, lane) => connection?,
            },
        };
        connection.send_one_way(request)
    }

    async fn until_writable(
        &self,
        peer: &Peer<M>,
        target: Target<'_>,
        lane: Lane,
    ) -> Result<Arc<Connection<M>>, LinkError> {
        let deadline = Instant::now() + CONGESTION_TIMEOUT;
        // The connection can be replaced during each wait.
        while let Some(connection) = peer.open(lane, target) {
            if !connection.is_congested() {
                return Ok(connection);
            }
            timeout_at(deadline, connection.until_drained())
                .await
                .map_err(|_| LinkError::Overloaded(peer.address))?;
        }
        self.connect(peer, target, lane)
            .await
            .map_err(|_| LinkError::Broken(peer.address))?
    }

    /// Queues another node's request of `bytes` bytes, or drops it if the queue is full. Waiting
    /// instead would let one slow target block everything else that the other node sends here.
    pub(super) fn forward(&self, target: Target<'_>, request: M, bytes: usize) {
        let lane = request.lane();
        let peer = self.peer(target.address);
        let mut backlog = peer.backlogs[lane as usize].lock();
        let is_first = backlog.requests.is_empty();
        if is_first && let Some(connection) = peer.open(lane, target) {
            return log_loss(connection.send_one_way(&request));
        }

        if backlog.bytes >= QUEUED_BYTES_MAX {
            return log_loss(Err(LinkError::Overloaded(peer.address)));
        }
        backlog.bytes += bytes + size_of::<M>();
        backlog.requests.push(request);
        drop(backlog);

        if is_first {
            let connecting = self.connect(&peer, target, lane);
            spawn(async move {
                let connected = connecting
                    .await
                    .unwrap_or(Err(LinkError::Broken(peer.address)));

                // The lock keeps later requests from overtaking these.
                let mut backlog = peer.backlogs[lane as usize].lock();
                let requests = std::mem::take(&mut *backlog).requests;
                log_loss(connected.and_then(|connection| {
                    for request in &requests {
                        connection.clone().send_one_way(request)?;
                    }
                    Ok(())
                }));
            });
        }
    }
}

fn log_loss(forwarded: Result<(), LinkError>) {
    if let Err(error) = forwarded {
        debug!(%error, "relayed one-way request dropped");
    }
}
