//! Per-peer state: the connections to a peer, and the timeouts for calls to that peer.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_runtime::stalled_for;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::config::{SILENCE_TIMEOUT, STALL_THRESHOLD};
use super::connection::Connection;
use super::connector::Connector;
use super::error::LinkError;
use super::identity::Target;
use super::liveness::Liveness;
use super::message::{Lane, Message};
use super::one_way::Backlog;

/// The pool's state for one peer.
pub(super) struct Peer<M: Message> {
    pub(super) address: SocketAddr,
    pub(super) liveness: Arc<Liveness>,
    /// The connectors, indexed by [`Lane`].
    pub(super) lanes: [Arc<Connector<M>>; 5],
    /// The one-way requests that wait to be relayed to the peer, indexed by [`Lane`].
    pub(super) backlogs: [Mutex<Backlog<M>>; 5],
    /// Notified to abort all calls that are waiting for a connection to the peer to open.
    abandoned: Notify,
}

impl<M: Message> Peer<M> {
    pub(super) fn new(address: SocketAddr) -> Peer<M> {
        Peer {
            address,
            liveness: Arc::default(),
            lanes: Default::default(),
            backlogs: Default::default(),
            abandoned: Notify::new(),
        }
    }

    /// Waits for `response` until the deadline.
    ///
    /// Fails early if the peer sends nothing for `SILENCE_TIMEOUT`. This method pings the peer
    /// while it waits, so a healthy peer keeps sending data even if the request is slow or its
    /// workers are busy. Set `waits_for_deadline` to disable the early failure.
    pub(super) async fn wait_for<F: Future>(
        &self,
        response: F,
        waits_for_deadline: bool,
        deadline: Instant,
    ) -> Result<F::Output, LinkError> {
        let mut response = pin!(response);
        let mut alive_at = Instant::now();
        let mut now = alive_at;

        loop {
            let until = if waits_for_deadline {
                deadline
            } else {
                deadline.min(now + SILENCE_TIMEOUT / 2)
            };
            if let Ok(output) = timeout_at(until, &mut response).await {
                return Ok(output);
            }

            now = Instant::now();
            alive_at = if stalled_for(until, now, STALL_THRESHOLD).is_some() {
                now
            } else {
                alive_at.max(self.liveness.last_usable())
            };
            let is_silent = now.duration_since(alive_at) >= SILENCE_TIMEOUT;
            if is_silent {
                self.liveness.mark_silent(now);
            }

            if now >= deadline {
                return Err(LinkError::DeadlineExceeded(self.address));
            }
            if is_silent {
                return Err(LinkError::Silent(self.address));
            }

            let probed =
                [Lane::Control, Lane::Requests].map(|lane| self.lanes[lane as usize].open());
            for connection in probed.into_iter().flatten() {
                connection.probe();
            }
        }
    }

    /// Returns the connection of `lane`, if it is open and leads to `target`.
    pub(super) fn open(&self, lane: Lane, target: Target<'_>) -> Option<Arc<Connection<M>>> {
        self.lanes[lane as usize]
            .open()
            .filter(|connection| connection.is_connected_to(target))
    }

    /// Waits for the next [`Peer::abandon`], and returns the error for a request that has not been
    /// sent.
    pub(super) async fn until_abandoned(&self) -> LinkError {
        self.abandoned.notified().await;
        let reason = "connection attempt abandoned because requests to this peer now use a relay";
        LinkError::unreachable(self.address, reason)
    }

    /// Fails all calls that are waiting for a connection or a reply. Does not close connections or
    /// cancel connection attempts.
    pub(super) fn abandon(&self) {
        self.abandoned.notify_waiters();
        for connection in self.lanes.iter().filter_map(|lane| lane.open()) {
            connection.abandon();
        }
    }

    pub(super) fn close(&self) {
        for connector in &self.lanes {
            connector.close();
        }
    }
}
