//! Reversed connections, which work around firewalls that allow connections in only one direction.
//!
//! If node A cannot connect to node B, then B connects to A. After a normal handshake, the two swap roles: A
//! sends requests, and B serves them. Invariant: A uses the reversed connection only if it has no working
//! outgoing connection to B.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use shoal_runtime::spawn;
use shoal_security::Stream;
use shoal_types::NodeId;
use tokio::time::{Duration, Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::config::{CONNECT_TIMEOUT, SILENCE_TIMEOUT};
use super::error::LinkError;
use super::handshake::Accepted;
use super::identity::Target;
use super::message::{ConnectionKind, Lane, Message};
use super::pool::Pool;
use super::server::{Service, serve};
use super::upgrade::{Upgraded, upgrade};

/// An outgoing connection that has received nothing for this long is considered dead.
const SILENT_AFTER: Duration = SILENCE_TIMEOUT.saturating_mul(3);
/// The delay before opening the other lanes. The peer closes them when it accepts the control lane.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The delay before reopening a lane that closed quickly. A quick close usually means that the peer already has it.
const UNNEEDED_RETRY_DELAY: Duration = Duration::from_secs(1);

impl<M: Message> Pool<M> {
    /// Opens reversed connections to `target`, a node that cannot connect to this one. Serves the target's
    /// requests until the control lane closes. Does nothing if another call is already serving the same target.
    ///
    /// Call this on the control thread.
    pub async fn serve_reversed<S: Service<Request = M>>(
        self: &Arc<Self>,
        target: Target<'_>,
        service: Arc<S>,
    ) {
        let peer = self.peer(target.address);
        let Ok(_guard) = peer.serving_reversed.try_lock() else { return };
        let start_other_lanes = || {
            [Lane::Requests, Lane::Bulk, Lane::Writes].map(|lane| {
                let serving = self.clone().keep_reversed(
                    lane,
                    target.address,
                    target.node_id.cloned(),
                    service.clone(),
                );
                AbortOnDropHandle::new(self.config.on_lane(lane, || spawn(serving)))
            })
        };
        tokio::select! {
            biased;
            _ = self.serve_reversed_lane(Lane::Control, target, service.clone(), start_other_lanes) => {}
            () = self.stopped.cancelled() => {}
        }
    }

    /// Serves a reversed lane, and reopens it whenever it closes.
    async fn keep_reversed<S: Service<Request = M>>(
        self: Arc<Self>,
        lane: Lane,
        address: SocketAddr,
        node_id: Option<NodeId>,
        service: Arc<S>,
    ) {
        let mut delay = RETRY_DELAY;
        loop {
            sleep(delay).await;
            let (started, target) = (Instant::now(), Target { address, node_id: node_id.as_ref() });
            // Ignore errors. Without this lane, the peer's requests fail, and the peer reports those failures.
            let _ = self.serve_reversed_lane(lane, target, service.clone(), || ()).await;
            delay = if started.elapsed() < UNNEEDED_RETRY_DELAY { UNNEEDED_RETRY_DELAY } else { RETRY_DELAY };
        }
    }

    /// Opens a reversed lane and serves it until it closes. Keeps the result of `on_open` for that long.
    async fn serve_reversed_lane<S: Service<Request = M>, T>(
        &self,
        lane: Lane,
        target: Target<'_>,
        service: Arc<S>,
        on_open: impl FnOnce() -> T,
    ) -> Result<(), LinkError> {
        let change = self.config.security_change();
        let upgrading = upgrade(target, ConnectionKind { lane, is_reversed: true }, &self.config);
        let timed_out = |_| LinkError::DeadlineExceeded(target.address);
        let Upgraded { stream, buffered, ciphers, peer_frame_bytes_max, .. } =
            timeout(CONNECT_TIMEOUT, upgrading).await.map_err(timed_out)??;
        let _kept = on_open();
        tokio::select! {
            biased;
            // The secrets or certificates changed. Close the connection, so that its replacement uses the new
            // ones.
            () = change => {}
            // Ignore errors from `serve`. The peer sees its requests fail and reports the problem.
            _ = serve(stream, &buffered, (lane, peer_frame_bytes_max), service, ciphers, &self.config, &self.metrics) => {}
        }
        Ok(())
    }

    /// Sends this node's requests over `stream`, a connection that the peer opened. Returns when `stream`
    /// closes. Closes `stream` immediately if this node already has a working connection to the peer.
    pub async fn use_reversed(
        &self,
        stream: Stream,
        buffered: BytesMut,
        (lane, peer_frame_bytes_max): (Lane, usize),
        accepted: Accepted,
    ) {
        let Accepted { key, initiator: Some(initiator), protocol, ciphers } = accepted else { return };
        let Some(peer) = self.peers.read().get(&initiator.address).cloned() else { return };
        match lane {
            Lane::Control
                if self.is_linked(initiator.address, SILENT_AFTER)
                    && self.silent_for(initiator.address) < SILENT_AFTER =>
            {
                return;
            }
            // Close all lanes, because the next match arm accepts a new one only after the old one is closed.
            Lane::Control => peer.close(),
            _ if peer.lanes[lane as usize].open().is_some() => return,
            _ => {}
        }
        let authenticated = key.map(|key| (key, initiator.clone()));
        let upgraded = Upgraded {
            stream,
            buffered,
            session: None,
            authenticated,
            ciphers,
            peer_frame_bytes_max,
            protocol,
        };
        let connector = &peer.lanes[lane as usize];
        let connection =
            connector.start(initiator.address, lane, upgraded, &peer.liveness, &self.config, &self.metrics);
        // Ping the peer now. When the reply arrives, the peer is marked as directly reachable again.
        connection.probe();
        connection.until_closed().await;
    }
}
