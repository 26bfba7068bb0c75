//! One peer: its two connections, and how long a caller waits for it.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::config::{LATENESS, SILENCE};
use super::connector::Connector;
use super::error::LinkError;
use super::liveness::Liveness;
use super::message::{Lane, Message};
use crate::runtime::stalled_for;

/// What the pool keeps of one peer.
pub(super) struct Peer<M: Message> {
    pub(super) address: SocketAddr,
    pub(super) liveness: Arc<Liveness>,
    /// Held while this node answers the peer over connections that it has opened for it.
    pub(super) answering: tokio::sync::Mutex<()>,
    /// By [`Lane`].
    pub(super) lanes: [Arc<Connector<M>>; 2],
    /// Wakes the calls that wait for a new connection, so that they fail.
    pub(super) abandoned: Notify,
}

impl<M: Message> Peer<M> {
    pub(super) fn new(address: SocketAddr) -> Peer<M> {
        Peer {
            address,
            liveness: Arc::default(),
            answering: tokio::sync::Mutex::default(),
            lanes: Default::default(),
            abandoned: Notify::new(),
        }
    }

    /// Waits for an answer until the deadline; unless `patient`, it gives up once the peer is silent. It probes a peer from
    /// which nothing arrives, because the peer may be busy with just this request.
    pub(super) async fn wait_for<F: Future>(
        &self,
        answer: F,
        patient: bool,
        deadline: Instant,
    ) -> Result<F::Output, LinkError> {
        let mut answer = pin!(answer);
        let mut alive_at = Instant::now();
        let mut now = alive_at;
        loop {
            let until = if patient { deadline } else { deadline.min(now + SILENCE / 2) };
            if let Ok(answered) = timeout_at(until, &mut answer).await {
                return Ok(answered);
            }
            now = Instant::now();
            alive_at = if stalled_for(until, now, LATENESS).is_some() {
                now
            } else {
                alive_at.max(self.liveness.heard_at())
            };
            let is_silent = now.duration_since(alive_at) >= SILENCE;
            if is_silent {
                self.liveness.fall_silent(now);
            }
            if now >= deadline {
                return Err(LinkError::Late(self.address));
            }
            if is_silent {
                return Err(LinkError::Silent(self.address));
            }
            if let Some(connection) = self.lanes[Lane::Requests as usize].open() {
                connection.probe();
            }
        }
    }

    /// Lets all calls fail that wait for a connection or for an answer. The connections stay, and those being opened are still opened.
    pub(super) fn abandon(&self) {
        self.abandoned.notify_waiters();
        self.lanes.iter().filter_map(|lane| lane.open()).for_each(|connection| connection.abandon());
    }

    pub(super) fn close(&self) {
        self.lanes.iter().for_each(|connector| connector.close());
    }
}
