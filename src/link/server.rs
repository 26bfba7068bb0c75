//! The server side of a link.
//!
//! One task reads requests and dispatches them to the service. Replies to requests that were read
//! together are sent in a single write. The task stops reading while a write is blocked. This
//! applies backpressure to a peer that does not read its replies.

use std::fmt;
use std::future::Future;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use shoal_runtime::spawn_critical;
use shoal_security::Encryptor;
use shoal_telemetry::{Metrics, traces};
use shoal_types::UptimeMs;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use super::buffers::{FrameQueue, Inbox};
use super::config::{BULK_BYTES, LinkConfig, ONE_WAY_ID, OUTSTANDING_MAX};
use super::frame::{Frame, FrameError, Tag};
use super::handshake::Ciphers;
use super::memory::{Flow, FrameMemory, Reservation, SmallWrite};
use super::message::{Lane, LinkReply, Message};

/// Maximum number of pending asynchronous replies per connection. Equals the peer's limit on
/// in-flight requests per connection.
const DEFERRED_MAX: usize = OUTSTANDING_MAX;
/// The connection is closed if writing replies blocks for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles requests from peers.
pub trait Service: Send + Sync + 'static {
    /// The request type.
    type Request: Message;

    /// Serves or rejects one request. The peer stops waiting for the reply at `deadline`.
    fn call(&self, request: Self::Request, deadline: Instant) -> ServiceReply<ReplyOf<Self>>;
}

type ReplyOf<S> = <<S as Service>::Request as Message>::Reply;

/// A reply that is available immediately, produced by a future, or sent later.
pub enum ServiceReply<R> {
    /// The request was served synchronously.
    Ready(R),
    /// The request is served by a future, concurrently with other requests on the connection. The
    /// server polls the future once before it dispatches the next request, so requests start in
    /// arrival order. This matters for writes to the same key.
    Deferred(Pin<Box<dyn Future<Output = R> + Send>>),
    /// The request is served by the closure, which the server calls before it dispatches the next
    /// request. This needs no task and no timer, so the service itself must drop the sender once
    /// the deadline has passed. If too many requests are in flight, the closure is dropped instead.
    Later(Box<dyn FnOnce(ReplySender<R>) + Send>),
}

/// Sends the reply to one request. The request counts as in flight until this is used or dropped.
/// Dropping it sends no reply.
pub struct ReplySender<R> {
    info: RequestInfo,
    /// `None` once the request has finished.
    finished: Option<mpsc::Sender<Finished<R>>>,
    _memory: (Option<Reservation>, Option<SmallWrite>),
    _span: Option<traces::Span>,
}

impl<R> ReplySender<R> {
    /// Queues the reply. This never blocks, and works on any thread.
    pub fn send(mut self, reply: R) {
        self.finish(Some(reply));
    }

    fn finish(&mut self, reply: Option<R>) {
        if let Some(finished) = self.finished.take() {
            // The channel has room for every request in flight, so this fails only if the
            // connection has closed.
            let _ = finished.try_send((self.info, reply));
        }
    }
}

impl<R> Drop for ReplySender<R> {
    fn drop(&mut self) {
        self.finish(None);
    }
}

impl<R> fmt::Debug for ReplySender<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplySender")
            .field("id", &self.info.id)
            .finish_non_exhaustive()
    }
}

/// The request metadata needed to send a reply.
#[derive(Clone, Copy)]
struct RequestInfo {
    id: u32,
    /// See [`Message::is_idempotent`].
    is_idempotent: bool,
}

/// The result of a request that was served asynchronously. The reply is `None` if the request was
/// abandoned.
type Finished<R> = (RequestInfo, Option<R>);

/// The reason a peer's connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The peer sent an invalid frame.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The peer disconnected in the middle of a frame.
    #[error("peer closed the connection mid-frame")]
    Truncated,
    /// An I/O error occurred.
    #[error("{0}")]
    Stream(#[from] io::Error),
    /// The peer is not reading its replies.
    #[error("write timed out after {} s: peer is not reading replies", WRITE_TIMEOUT.as_secs())]
    WriteTimeout,
}

/// Serves an upgraded, authenticated connection until it closes.
///
/// `buffered` holds the bytes that were received with the upgrade request. `peer_frame_bytes_max`
/// is the largest frame that the peer accepts. `ciphers` come from the handshake.
///
/// # Errors
/// Fails on a protocol violation, a disconnect in the middle of a frame, an I/O error or a write
/// timeout.
pub async fn serve<S: Service>(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    buffered: &[u8],
    (lane, peer_frame_bytes_max): (Lane, usize),
    service: Arc<S>,
    ciphers: Ciphers,
    config: &LinkConfig,
    metrics: &Metrics,
) -> Result<(), ServeError> {
    let (deferred, mut finished) = mpsc::channel(DEFERRED_MAX);
    let (encryptor, decryptor) = ciphers.unzip();
    let mut inbox = Inbox::new(
        decryptor,
        config.frame_bytes_max(),
        config.frame_memory_of(lane),
        Flow::of_requests(lane),
    );

    let out = FrameQueue::default();
    let clock = config.clock.clone();
    let now = clock.now().ms();
    let mut connection = ServerConnection {
        service,
        lane,
        peer_frame_bytes_max,
        memory: config.frame_memory.clone(),
        deferred,
        deferred_count: 0,
        encryptor,
        out,
        now,
    };

    let mut buffer = BytesMut::with_capacity(16 << 10);
    buffer.extend_from_slice(buffered);
    loop {
        connection.now = clock.now().ms();
        while connection.serve_some(&mut buffer, &mut inbox)? {
            connection.flush(&mut stream, metrics).await?;
        }

        while let Ok(completed) = finished.try_recv() {
            connection.finish(completed);
            if connection.out.is_full() {
                connection.flush(&mut stream, metrics).await?;
            }
        }
        connection.flush(&mut stream, metrics).await?;

        // A transfer or a burst of writes can keep the socket readable for seconds.
        if lane != Lane::Requests && clock.now().ms() > connection.now {
            tokio::task::yield_now().await;
        }

        tokio::select! {
            biased;
            read = inbox.receive(&mut stream, &mut buffer) => match read {
                Ok(None) if !inbox.is_mid_frame(&buffer) => return Ok(()),
                Ok(None) => return Err(ServeError::Truncated),
                Ok(Some(bytes)) => metrics.link_received_bytes.inc_by(bytes as u64),
                // The peer disconnected without a TLS `close_notify`. The buffer is empty, so no
                // frame was cut short. Treat this as a normal close.
                Err(error) if !inbox.is_mid_frame(&buffer) && error.kind() == ErrorKind::UnexpectedEof => {
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            },
            Some(completed) = finished.recv() => {
                // Requests tend to finish together. Let the others do so, so that their replies
                // share one write.
                if connection.deferred_count > 1 {
                    tokio::task::yield_now().await;
                }
                connection.now = clock.now().ms();
                connection.finish(completed);
            }
        }
    }
}

struct ServerConnection<S: Service> {
    service: Arc<S>,
    lane: Lane,
    peer_frame_bytes_max: usize,
    memory: FrameMemory,
    deferred: mpsc::Sender<Finished<ReplyOf<S>>>,
    deferred_count: usize,
    encryptor: Option<Encryptor>,
    out: FrameQueue,
    /// This node's uptime, cached after each socket read.
    now: UptimeMs,
}

impl<S: Service> ServerConnection<S> {
    /// Serves the complete frames in `buffer`. Stops early and returns `true` if the reply buffer
    /// is full and must be flushed.
    fn serve_some(&mut self, buffer: &mut BytesMut, inbox: &mut Inbox) -> Result<bool, FrameError> {
        while let Some(request) = inbox.next::<S::Request>(buffer, self.now)? {
            self.serve_one(request, inbox.take_reservation());
            if self.out.is_full() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn serve_one(
        &mut self,
        Frame {
            tag,
            message,
            delay_ms,
            bytes,
        }: Frame<S::Request>,
        mut memory: Option<Reservation>,
    ) {
        // Drop the request if its deadline passed in transit, because the peer has stopped waiting
        // for the reply.
        if tag.deadline_ms > 0 && delay_ms >= tag.deadline_ms {
            return;
        }

        let deadline =
            Instant::now() + Duration::from_millis(tag.deadline_ms.saturating_sub(delay_ms).into());
        let info = RequestInfo {
            id: tag.id,
            is_idempotent: message.is_idempotent(),
        };

        let is_small_write =
            self.lane == Lane::Requests && !info.is_idempotent && tag.id != ONE_WAY_ID;
        let small_write = is_small_write.then(|| self.memory.admit_small_write(bytes));
        if let Some(None) = small_write {
            return self.send_reply(info, &LinkReply::RetryOnBulk.into());
        }

        // The ticket of a request to relay must time out, because two relays can wait for each
        // other's windows.
        if let Some(ticket) = memory
            .as_mut()
            .and_then(Reservation::ticket)
            .filter(|_| message.is_relayable())
        {
            ticket.keep();
        }

        let span = tag
            .trace
            .zip(message.span())
            .and_then(|(trace, name)| traces::peer_request_span(trace, name));
        let response = match &span {
            None => self.service.call(message, deadline),
            Some(span) => match span.enter(|| self.service.call(message, deadline)) {
                ServiceReply::Deferred(reply) => {
                    ServiceReply::Deferred(Box::pin(span.instrument(reply)))
                }
                response => response,
            },
        };

        let memory = (memory, small_write.flatten());
        match response {
            ServiceReply::Ready(reply) => self.send_reply(info, &reply),
            ServiceReply::Deferred(_) | ServiceReply::Later(_)
                if self.deferred_count >= DEFERRED_MAX =>
            {
                self.send_reply(info, &LinkReply::Overloaded.into());
            }
            ServiceReply::Deferred(mut reply) => {
                // Poll the future once before spawning it, so that requests start in the order they
                // arrived. Spawning alone could reorder them, because Tokio runs the most recently
                // spawned task first.
                if let Some(reply) = (&mut reply).now_or_never() {
                    return self.send_reply(info, &reply);
                }
                let sender = self.defer(info, memory, None);
                spawn_critical("link", async move {
                    if let Ok(reply) = timeout_at(deadline, reply).await {
                        sender.send(reply);
                    }
                });
            }
            ServiceReply::Later(start) => {
                let sender = self.defer(info, memory, span.clone());
                match span {
                    None => start(sender),
                    Some(span) => span.enter(|| start(sender)),
                }
            }
        }
    }

    fn defer(
        &mut self,
        info: RequestInfo,
        memory: (Option<Reservation>, Option<SmallWrite>),
        span: Option<traces::Span>,
    ) -> ReplySender<ReplyOf<S>> {
        self.deferred_count += 1;
        ReplySender {
            info,
            finished: Some(self.deferred.clone()),
            _memory: memory,
            _span: span,
        }
    }

    fn finish(&mut self, (info, response): Finished<ReplyOf<S>>) {
        self.deferred_count -= 1;
        if let Some(reply) = response {
            self.send_reply(info, &reply);
        }
    }

    fn send_reply(&mut self, RequestInfo { id, is_idempotent }: RequestInfo, reply: &ReplyOf<S>) {
        if id == ONE_WAY_ID {
            return;
        }

        let can_retry_on_bulk = self.lane == Lane::Requests && is_idempotent;
        let bytes_max = if can_retry_on_bulk {
            BULK_BYTES
        } else {
            self.peer_frame_bytes_max
        };
        if self
            .out
            .push(Tag::for_reply(id), reply, self.now, bytes_max)
        {
            return;
        }

        let fallback = if can_retry_on_bulk {
            LinkReply::RetryOnBulk
        } else {
            let reason = format!(
                "reply exceeds the caller's maximum frame size of {} bytes",
                self.peer_frame_bytes_max
            );
            LinkReply::TooLarge(reason)
        };
        self.out.push(
            Tag::for_reply(id),
            &ReplyOf::<S>::from(fallback),
            self.now,
            self.peer_frame_bytes_max,
        );
    }

    async fn flush(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        metrics: &Metrics,
    ) -> Result<(), ServeError> {
        if self.out.is_empty() {
            return Ok(());
        }
        metrics.link_sent_bytes.inc_by(self.out.len() as u64);
        match timeout(
            WRITE_TIMEOUT,
            self.out.write_to(stream, self.encryptor.as_mut()),
        )
        .await
        {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => return Err(ServeError::WriteTimeout),
        }
        self.out.clear();
        Ok(())
    }
}
