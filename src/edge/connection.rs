//! The lifecycle of one client connection: optional TLS, timeouts, and dispatch to its protocol.
//!
//! Invariant: a connection stops accepting requests when shutdown begins, when the node loses its
//! quorum, or when it stops trusting the CA that signed the client's certificate. The in-flight
//! request gets `DRAIN_TIMEOUT` to finish.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::connections::ConnectionPermit;
use super::cpu::CpuMeter;
use super::protocol::{Protocol, Rejection};
use super::state::{Edge, LogKind};
use super::stream::TimeoutStream;
use super::timeouts::ConnectionState;
use crate::runtime::{TcpStream, local_socket, peek_first_byte, set_dead_peer_timeout};
use crate::security::{self, Session, Stream, TlsFailure};
use crate::types::splitmix;

/// How long an in-flight request may continue after the node decides to close its connection.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client machine may be unreachable before the kernel closes its connection. Without
/// this timeout, a dead client's event stream would count toward `--max-event-streams` forever.
const LOSS_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a rejected client has to send its request and read the response.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Information about the client at the other end of a connection.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) address: SocketAddr,
    /// The node's end of the connection, and its file descriptor. `None` in a simulation.
    pub(crate) socket: Option<(SocketAddr, i32)>,
    /// The TLS session, if any.
    pub(crate) session: Option<Arc<Session>>,
    /// The reason for rejecting this client, if any. The node still answers a rejected client's
    /// health probes, but no other requests.
    pub(crate) rejection: Option<Rejection>,
    /// Measures the connection's CPU time; see [`Tenant::turn`](super::Tenant::turn).
    pub(crate) cpu: Arc<CpuMeter>,
    /// See [`Caller::block`].
    is_blocked: Arc<AtomicBool>,
    /// Counts this connection toward the connection limits until the last clone of this `Caller` is
    /// dropped.
    admission: Arc<Admission>,
}

/// Whether a new connection is within the connection limits. A rejected connection stays open
/// briefly to receive its error. The number of such connections is limited too, so both variants
/// hold a permit.
pub(super) enum Admission {
    Admitted(ConnectionPermit),
    /// A connection limit has been reached. The client will be disconnected shortly.
    Rejected(
        Rejection,
        #[expect(dead_code, reason = "held only for its `Drop`")] OwnedSemaphorePermit,
    ),
}

impl Caller {
    /// Waits until it is time to close the connection. For a rejected client, that is after
    /// `REJECTION_TIMEOUT`. For any other client, it is on eviction or shutdown.
    async fn until_evicted(&self) {
        match &*self.admission {
            Admission::Admitted(permit) if self.rejection.is_none() => permit.evicted().await,
            _ => sleep(REJECTION_TIMEOUT).await,
        }
    }

    /// Closes the connection. A request in flight gets `DRAIN_TIMEOUT` to finish.
    pub(crate) fn evict(&self) {
        if let Admission::Admitted(permit) = &*self.admission {
            permit.evict();
        }
    }

    /// Shows the client as waiting for a key, until the guard is dropped.
    pub(crate) fn block(&self) -> Blocked<'_> {
        self.is_blocked.store(true, Ordering::Relaxed);
        Blocked(self)
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Exempts the connection from eviction. Called when the connection is upgraded to a
    /// node-to-node link.
    pub(crate) fn exempt_from_eviction(&self) {
        if let Admission::Admitted(permit) = &*self.admission {
            permit.exempt_from_eviction();
        }
    }
}

/// See [`Caller::block`].
pub(crate) struct Blocked<'a>(&'a Caller);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.is_blocked.store(false, Ordering::Relaxed);
    }
}

/// Serves a connection until it closes.
pub(super) async fn serve<P: Protocol>(
    edge: Edge,
    protocol: Arc<P>,
    stream: TcpStream,
    address: SocketAddr,
    admission: Admission,
) {
    let hash = splitmix::mix(address.port().into()) as usize;
    let cpu = Arc::new(CpuMeter::new(&edge.tenants.unauthenticated.cpu, hash));
    cpu.measure(pin!(run(
        &edge, &*protocol, stream, address, admission, &cpu
    )))
    .await;
}

async fn run<P: Protocol>(
    edge: &Edge,
    protocol: &P,
    stream: TcpStream,
    address: SocketAddr,
    admission: Admission,
    cpu: &Arc<CpuMeter>,
) {
    // Ignore errors from setting the socket options. They occur only if the connection is already
    // closed, which the first read will detect.
    let _ = stream.set_nodelay(true);
    let _ = set_dead_peer_timeout(&stream, LOSS_TIMEOUT);

    let socket = local_socket(&stream);
    let Some((stream, session)) = accept_tls::<P>(edge, stream, address, cpu).await else {
        return;
    };

    let rejection = match &admission {
        Admission::Rejected(rejection, _) => Some(*rejection),
        Admission::Admitted(_) => edge
            .is_missing_certificate(session.as_ref())
            .then_some(Rejection::NoCertificate),
    };
    let report = |rejection: Rejection| {
        let tenant = &edge.tenants.unauthenticated;
        edge.report_closed(tenant, address, "connect", &rejection.to_string());
    };
    if let Admission::Rejected(rejection, _) = &admission {
        report(*rejection);
    }

    let caller = Caller {
        address,
        socket,
        session: session.map(Arc::new),
        rejection,
        cpu: cpu.clone(),
        is_blocked: Arc::default(),
        admission: Arc::new(admission),
    };
    let state = ConnectionState::new(edge.node.metrics.clone());
    let bodies = &edge.tenants.unauthenticated.bodies;
    let (heads, note_growth) = (bodies.buffers.clone(), bodies.note_growth.clone());
    let stream = TimeoutStream::new(stream, state.clone(), heads, note_growth, P::rejection);

    let limits = &edge.limits;
    // Timeouts are checked periodically. The interval is a quarter of the shortest timeout.
    let check_interval = limits
        .head_timeout
        .min(limits.body_timeout)
        .min(limits.idle_timeout)
        / 4;
    let mut snapshot = state.snapshot();

    let mut serving = pin!(protocol.serve(stream, &caller, &state));
    let must_close = pin!(async {
        tokio::select! {
            biased;
            () = caller.until_evicted() => Some("node is shutting down or the connection was evicted"),
            () = edge.until_untrusted(&caller) => Some("client certificate's CA is no longer trusted"),
            () = edge.until_quorum_is_lost() => Some("node has lost its quorum"),
        }
    });
    let next_check = || sleep(check_interval).map(|()| None).right_future();

    // Optimization: avoid polling the timer and `must_close` on every request. `select!` polls its
    // branches on every wakeup, but `FuturesUnordered` polls a future only when that future was
    // woken.
    let mut watched = FuturesUnordered::from_iter([must_close.left_future(), next_check()]);

    let served = loop {
        let reason = tokio::select! {
            biased;
            served = serving.as_mut() => break served,
            Some(reason) = watched.next() => reason,
        };
        if let Some(reason) = reason {
            // Let the current request finish, but limit the wait: the request may be an event
            // stream, which never ends.
            state.close();
            match timeout(DRAIN_TIMEOUT, serving.as_mut()).await {
                Ok(served) => break served,
                Err(_) => {
                    return debug!(peer = %address, reason, "connection closed after the drain timeout");
                }
            }
        }

        state.check_revocation(&edge.authorizer);
        state.check(&mut snapshot, limits);
        watched.push(next_check());
    };

    if state.lacks_head_memory() {
        report(Rejection::HeadMemory);
    }
    if let Err(error) = served {
        debug!(%error, "connection closed with an error");
    }
}

/// Performs the TLS handshake, if TLS is enabled. Returns `None` if the handshake fails.
async fn accept_tls<P: Protocol>(
    edge: &Edge,
    mut stream: TcpStream,
    address: SocketAddr,
    cpu: &CpuMeter,
) -> Option<(Stream, Option<Session>)> {
    let Some(tls) = &edge.tls else {
        return Some((Stream::Plain(stream), None));
    };

    let (metrics, handshake_timeout) = (&edge.node.metrics, edge.limits.head_timeout);
    match timeout(handshake_timeout, peek_first_byte(&mut stream)).await {
        Ok(Ok(Some(security::FIRST_BYTE))) => {}
        Ok(Ok(Some(first))) => {
            metrics.refuse(Rejection::NotTls.limit());
            send_and_close(&mut stream, &P::rejection(Rejection::NotTls, first)).await;
            return None;
        }
        _ => return None,
    }

    // A handshake takes a millisecond of CPU time. Links must not wait behind a flood of them.
    if !edge.node.membership.is_member(address.ip().to_canonical()) {
        edge.tenants.unauthenticated.turn(cpu).await;
    }

    match timeout(handshake_timeout, tls.accept(stream)).await {
        Ok(Ok((stream, session))) => Some((stream, Some(session))),
        Ok(Err(error)) => {
            metrics.refuse(Rejection::NotTls.limit());
            if edge
                .log_limiter
                .should_log(LogKind::Tls(TlsFailure::of(&error)))
            {
                warn!(peer = %address, %error, log_rate_limited = true, "TLS handshake failed");
            }
            None
        }
        Err(_) => {
            metrics.refuse(Rejection::HeadTimeout.limit());
            None
        }
    }
}

/// Sends the message `last`, then waits for the client to close the connection. Closing a socket
/// that has unread input sends a TCP reset, which could make the client lose the message.
pub(crate) async fn send_and_close(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    last: &[u8],
) {
    let send = async {
        stream.write_all(last).await?;
        stream.shutdown().await?;
        let mut unread = vec![0; 4096];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // The timeout ensures that the connection is closed even if the client never reads the data.
    let _ = timeout(REJECTION_TIMEOUT, send).await;
}
