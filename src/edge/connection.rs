//! One connection from its first byte to its end: under TLS if that is spoken, with timeouts, served by its protocol.
//!
//! Invariant: when the node stops, or no longer accepts the client's certificate, the request under way is finished and no
//! other is taken.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::connections::ConnectionPermit;
use super::protocol::{Protocol, Rejection};
use super::state::{Complaint, Edge};
use super::stream::TimeoutStream;
use super::timeouts::ConnectionState;
use crate::runtime::{TcpStream, first_byte, notice_loss};
use crate::security::{self, Session, Stream, TlsFailure};

/// How long open connections may finish what they began when the node stops, or no longer accepts their certificate.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How soon the connection of a client is closed whose machine is gone. A stream of events may hold a place until then.
const LOSS_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a client beyond the limits may take to ask and to read the answer.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The other end of a connection.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) address: SocketAddr,
    /// The session of TLS, if that is spoken.
    pub(crate) session: Option<Arc<Session>>,
    /// Why this client is served nothing but probes, if it is not.
    pub(crate) refused: Option<Rejection>,
    /// Counts the connection for as long as anything has it.
    place: Arc<Place>,
}

/// What a connection counts as.
pub(super) enum Place {
    Taken(ConnectionPermit),
    /// The client is beyond a limit, and soon gone.
    Refused(Rejection, #[expect(dead_code, reason = "counts the connection")] OwnedSemaphorePermit),
}

impl Caller {
    /// Waits until the connection has to end: soon if the client is refused, else when the node stops or others need its place more.
    async fn until_given_up(&self) {
        match &*self.place {
            Place::Taken(permit) if self.refused.is_none() => permit.given_up().await,
            _ => sleep(REFUSAL_TIMEOUT).await,
        }
    }

    /// The connection becomes a link of a member, which keeps its place.
    pub(crate) fn keep_place(&self) {
        if let Place::Taken(permit) = &*self.place {
            permit.keep();
        }
    }
}

/// Serves a connection until it ends.
pub(super) async fn serve<P: Protocol>(
    edge: Edge,
    protocol: Arc<P>,
    stream: TcpStream,
    address: SocketAddr,
    place: Place,
) {
    // Both fail on a connection that is already gone, which the first read then says.
    let _ = stream.set_nodelay(true);
    let _ = notice_loss(&stream, LOSS_TIMEOUT);
    let Some((stream, session)) = secured::<P>(&edge, stream, address).await else { return };
    let refused = match &place {
        Place::Refused(rejection, _) => Some(*rejection),
        Place::Taken(_) => edge.lacks_certificate(session.as_ref()).then_some(Rejection::NoCertificate),
    };
    let caller = Caller { address, session: session.map(Arc::new), refused, place: Arc::new(place) };
    let state = ConnectionState::new(edge.node.metrics().clone());
    let stream = TimeoutStream::new(stream, state.clone(), edge.account.clone(), P::rejection);
    let limits = &edge.limits;
    // Looked at four times in the shortest time that there is for anything.
    let pause = limits.head_timeout.min(limits.body_timeout).min(limits.idle_timeout) / 4;
    let mut seen = state.see();
    let mut serving = pin!(protocol.serve(stream, &caller, &state));
    let ended = pin!(async {
        tokio::select! {
            biased;
            () = caller.until_given_up() => Some("the node stops, or others need its place"),
            () = edge.until_disowned(&caller) => Some("the authority of its certificate was removed"),
        }
    });
    let next_look = || sleep(pause).map(|()| None).right_future();
    // This set polls only the future that was woken. A `select!` would poll the timer and both signals for each request.
    let mut watched = FuturesUnordered::from_iter([ended.left_future(), next_look()]);
    let served = loop {
        let reason = tokio::select! {
            biased;
            served = serving.as_mut() => break served,
            Some(reason) = watched.next() => reason,
        };
        if let Some(reason) = reason {
            // It may finish what it has begun, but a stream of events would never be finished.
            state.close();
            match timeout(STOP_TIMEOUT, serving.as_mut()).await {
                Ok(served) => break served,
                Err(_) => return debug!(peer = %address, reason, "closed a connection"),
            }
        }
        state.check(&mut seen, limits);
        watched.push(next_look());
    };
    if let Err(error) = served {
        debug!(%error, "a connection ended early");
    }
}

/// The connection under TLS, if that is spoken here. None if there was no handshake.
async fn secured<P: Protocol>(
    edge: &Edge,
    mut stream: TcpStream,
    address: SocketAddr,
) -> Option<(Stream, Option<Session>)> {
    let Some(tls) = &edge.tls else { return Some((Stream::Plain(stream), None)) };
    let (metrics, patience) = (edge.node.metrics(), edge.limits.head_timeout);
    match timeout(patience, first_byte(&mut stream)).await {
        Ok(Ok(Some(security::FIRST_BYTE))) => {}
        Ok(Ok(Some(first))) => {
            metrics.refuse(Rejection::NotTls.limit());
            part(&mut stream, &P::rejection(Rejection::NotTls, first)).await;
            return None;
        }
        _ => return None,
    }
    match timeout(patience, tls.accept(stream)).await {
        Ok(Ok((stream, session))) => Some((stream, Some(session))),
        Ok(Err(error)) => {
            metrics.refuse(Rejection::NotTls.limit());
            if edge.complaints.is_due(Complaint::Tls(TlsFailure::of(&error))) {
                warn!(peer = %address, %error, "a TLS handshake failed; more like it are counted, not logged, for a minute");
            }
            None
        }
        Err(_) => {
            metrics.refuse(Rejection::HeadTime.limit());
            None
        }
    }
}

/// Sends a client the last bytes, and returns once the client has read them: closing the connection earlier would take them away
/// with it.
pub(crate) async fn part(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), last: &[u8]) {
    let tell = async {
        stream.write_all(last).await?;
        stream.shutdown().await?;
        let mut unread = vec![0; 4096];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // A client that does not read it is closed all the same.
    let _ = timeout(REFUSAL_TIMEOUT, tell).await;
}
