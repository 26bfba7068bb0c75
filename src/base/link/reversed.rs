//! Connections that are opened by the end that answers on them, because the other end cannot open any: a firewall may let pass only
//! one direction.
//!
//! The handshake is the usual one, and only the roles change after it. Invariant: a node asks over such a connection only while it
//! has none of its own.

use std::sync::Arc;

use bytes::BytesMut;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::config::{CONNECT_TIMEOUT, SILENCE};
use super::error::LinkError;
use super::handshake::{Answered, Seals};
use super::message::{Lane, Line, Message};
use super::party::Called;
use super::pool::Pool;
use super::server::{Service, serve};
use super::upgrade::{Upgraded, upgrade};
use crate::security::Stream;

/// A connection of its own on which nothing arrived for this long is of no use to a node.
const UNHEARD_FOR: Duration = SILENCE.saturating_mul(3);
/// The pause before each attempt to open the bulk lane.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause before another attempt to open a bulk lane that the other node did not need.
const UNNEEDED_PAUSE: Duration = Duration::from_secs(5);

impl<M: Message> Pool<M> {
    /// Opens connections on which the called node asks and this one answers, and serves them until they close. Does nothing while
    /// it serves that node already.
    pub async fn answer_for<S: Service<Request = M>>(&self, called: Called<'_>, service: Arc<S>) {
        let peer = self.peer(called.address);
        let Ok(_only) = peer.answering.try_lock() else { return };
        let bulk = async {
            let mut pause = PAUSE;
            loop {
                sleep(pause).await;
                let began = Instant::now();
                // Without this lane, the node asks for long values in vain, and reports that.
                let _ = self.answer_on(Lane::Bulk, called, service.clone()).await;
                // A node with a bulk lane of its own closes this one at once.
                pause = if began.elapsed() < UNNEEDED_PAUSE { UNNEEDED_PAUSE } else { PAUSE };
            }
        };
        tokio::select! {
            biased;
            // It fails if this node does not reach the other one either.
            _ = self.answer_on(Lane::Requests, called, service.clone()) => {}
            () = bulk => {}
            () = self.stopped.cancelled() => {}
        }
    }

    async fn answer_on<S: Service<Request = M>>(
        &self,
        lane: Lane,
        called: Called<'_>,
        service: Arc<S>,
    ) -> Result<(), LinkError> {
        let change = self.config.security_change();
        let upgrading = upgrade(called, Line { lane, is_reversed: true }, &self.config);
        let late = |_| LinkError::Late(called.address);
        let Upgraded { stream, early, seals, taken, .. } =
            timeout(CONNECT_TIMEOUT, upgrading).await.map_err(late)??;
        tokio::select! {
            biased;
            // Another connection proves by the new ones.
            () = change => {}
            // The other end reports what was wrong with it.
            _ = serve(stream, &early, (lane, taken), service, seals, &self.config, &self.metrics) => {}
        }
        Ok(())
    }

    /// Asks over a connection that the other end has opened for that, until it closes. Closes it at once if this node needs none.
    pub async fn ask_over(
        &self,
        stream: Stream,
        early: BytesMut,
        (lane, taken): (Lane, usize),
        answered: &Answered,
        seals: Seals,
    ) {
        let Answered { key, asking: Some(asking), protocol, .. } = answered else { return };
        let Some(peer) = self.peers.read().get(&asking.address).cloned() else { return };
        match lane {
            Lane::Requests if self.is_linked(asking.address, UNHEARD_FOR) => return,
            // The bulk lane is as dead as this one, and comes next.
            Lane::Requests => peer.close(),
            Lane::Bulk if peer.lanes[lane as usize].open().is_some() => return,
            Lane::Bulk => {}
        }
        let proved = key.map(|key| (key, asking.clone()));
        let upgraded = Upgraded { stream, early, session: None, proved, seals, taken, protocol: *protocol };
        let connector = &peer.lanes[lane as usize];
        let connection =
            connector.start(asking.address, lane, upgraded, &peer.liveness, &self.config, &self.metrics);
        // The answer shows that the peer can be called again, and needs no relay.
        connection.probe();
        connection.until_closed().await;
    }
}
