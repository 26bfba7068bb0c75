//! The answering end of a link.
//!
//! One task reads requests, has them served, and writes all answers of one read in one call. It does not read while it
//! writes, so a peer that does not take its answers cannot ask for more.

use std::future::Future;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use super::buffers::{Inbox, Outbox};
use super::config::{BULK_BYTES, LinkConfig, OUTSTANDING_MAX, UNANSWERED};
use super::frame::{Frame, FrameError, Tag};
use super::handshake::Seals;
use super::message::{Lane, LinkReply, Message};
use crate::runtime::spawn_critical;
use crate::security::Sealer;
use crate::telemetry::{Metrics, traces};
use shoal_model::UptimeMs;

/// Requests of one connection that may wait for their answers at a time: as many as the other end may have under way.
const LATER_MAX: usize = OUTSTANDING_MAX;
/// A peer that takes no answers for this long loses the connection.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of answers after which they are written before more is served.
const OUT_BYTES_MAX: usize = 1 << 20;

/// Serves the requests of peers.
pub trait Service: Send + Sync + 'static {
    /// The requests that it serves.
    type Request: Message;

    /// Serves or refuses one request. The peer does not wait for the answer after `deadline`.
    fn call(&self, request: Self::Request, deadline: Instant) -> Answer<ReplyOf<Self>>;
}

type ReplyOf<S> = <<S as Service>::Request as Message>::Reply;

/// A reply, now or later.
pub enum Answer<R> {
    /// Served without waiting.
    Now(R),
    /// Served by a future that may wait, while other requests of the connection go on. It runs until its first wait before the next
    /// request begins, so that writes of one key do not overtake each other.
    Later(Pin<Box<dyn Future<Output = R> + Send>>),
}

/// The request that an answer belongs to.
#[derive(Clone, Copy)]
struct Asked {
    id: u32,
    /// See [`Message::is_repeatable`].
    is_repeatable: bool,
}

/// A request and its answer; none if the deadline passed first, because the peer no longer waits for it.
type Finished<R> = (Asked, Option<R>);

/// Why a peer's connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// What arrived is no frame.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The peer vanished in mid-frame.
    #[error("the peer closed the connection within a frame")]
    Truncated,
    /// The connection broke.
    #[error("{0}")]
    Stream(#[from] io::Error),
    /// The peer does not read its answers.
    #[error("the peer took no answers for {} s", WRITE_TIMEOUT.as_secs())]
    Stuck,
}

/// Serves one upgraded connection, whose asking end has proved itself, until it closes. `early` are the bytes that arrived
/// together with the upgrade request; `lane` is the connection's lane, `taken` the longest frame that the peer takes; `seals`
/// come from the handshake.
///
/// # Errors
/// Why the connection was closed, if the peer violated the protocol or vanished in mid-frame.
pub async fn serve<S: Service>(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    early: &[u8],
    (lane, taken): (Lane, usize),
    service: Arc<S>,
    seals: Seals,
    config: &LinkConfig,
    metrics: &Metrics,
) -> Result<(), ServeError> {
    let (later, mut finished) = mpsc::channel(LATER_MAX);
    let (sealer, opener) = seals.unzip();
    let mut inbox = Inbox::new(opener, config.frame_bytes_max());
    let out = Outbox::new(sealer.is_some());
    let clock = config.clock.clone();
    let now = clock.now().ms();
    let mut connection = Serving { service, lane, taken, later, waiting: 0, sealer, out, now };
    let mut buffer = BytesMut::with_capacity(16 << 10);
    buffer.extend_from_slice(early);
    loop {
        connection.now = clock.now().ms();
        while connection.serve_some(&mut buffer, &mut inbox)? {
            connection.flush(&mut stream, metrics).await?;
        }
        while let Ok(one) = finished.try_recv() {
            connection.finish(one);
            if connection.out.len() >= OUT_BYTES_MAX {
                connection.flush(&mut stream, metrics).await?;
            }
        }
        connection.flush(&mut stream, metrics).await?;
        // A long value keeps the buffer in which it arrived, so the connection may need a new one.
        buffer.reserve(4 << 10);
        tokio::select! {
            biased;
            read = stream.read_buf(&mut buffer) => match read {
                Ok(0) if buffer.is_empty() => return Ok(()),
                Ok(0) => return Err(ServeError::Truncated),
                Ok(bytes) => metrics.link_received_bytes.inc_by(bytes as u64),
                // Under TLS, the peer dropped the connection without a closing message, which is in order between frames.
                Err(error) if buffer.is_empty() && error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error.into()),
            },
            Some(one) = finished.recv() => {
                connection.now = clock.now().ms();
                connection.finish(one);
            }
        }
    }
}

struct Serving<S: Service> {
    service: Arc<S>,
    lane: Lane,
    taken: usize,
    later: mpsc::Sender<Finished<ReplyOf<S>>>,
    waiting: usize,
    sealer: Option<Sealer>,
    out: Outbox,
    /// By the last look at the clock, after the last bytes have arrived.
    now: UptimeMs,
}

impl<S: Service> Serving<S> {
    /// Serves the whole frames in `buffer`. Returns true if it stopped early, because enough answers wait to be written.
    fn serve_some(&mut self, buffer: &mut BytesMut, inbox: &mut Inbox) -> Result<bool, FrameError> {
        while let Some(request) = inbox.next::<S::Request>(buffer, self.now)? {
            self.serve_one(request);
            if self.out.len() >= OUT_BYTES_MAX {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn serve_one(&mut self, Frame { tag, message, held_up_ms, .. }: Frame<S::Request>) {
        // The peer waits no longer: it has turned to another node, or has told its client that this one does not answer.
        if tag.deadline_ms > 0 && held_up_ms >= tag.deadline_ms {
            return;
        }
        let deadline =
            Instant::now() + Duration::from_millis(tag.deadline_ms.saturating_sub(held_up_ms).into());
        let asked = Asked { id: tag.id, is_repeatable: message.is_repeatable() };
        let span = tag.trace.zip(message.span()).and_then(|(trace, name)| traces::of_peer(trace, name));
        let answer = match span {
            None => self.service.call(message, deadline),
            Some(span) => match span.enter(|| self.service.call(message, deadline)) {
                Answer::Later(reply) => Answer::Later(Box::pin(span.around(reply))),
                answer => answer,
            },
        };
        match answer {
            Answer::Now(reply) => self.answer(asked, &reply),
            Answer::Later(_) if self.waiting >= LATER_MAX => {
                self.answer(asked, &LinkReply::Overloaded.into());
            }
            Answer::Later(mut reply) => {
                // Tasks would not keep the order of the frames: tokio runs the newest task first.
                if let Some(reply) = (&mut reply).now_or_never() {
                    return self.answer(asked, &reply);
                }
                self.waiting += 1;
                let later = self.later.clone();
                spawn_critical("link", async move {
                    let answer = timeout_at(deadline, reply).await.ok();
                    // This fails when the connection is gone, and the asking end with it.
                    let _ = later.send((asked, answer)).await;
                });
            }
        }
    }

    fn finish(&mut self, (asked, answer): Finished<ReplyOf<S>>) {
        self.waiting -= 1;
        if let Some(reply) = answer {
            self.answer(asked, &reply);
        }
    }

    fn answer(&mut self, Asked { id, is_repeatable }: Asked, reply: &ReplyOf<S>) {
        if id == UNANSWERED {
            return;
        }
        let may_ask_again = self.lane == Lane::Requests && is_repeatable;
        let bytes_max = if may_ask_again { BULK_BYTES } else { self.taken };
        if self.out.push(Tag::of_reply(id), reply, self.now, bytes_max) {
            return;
        }
        let instead = if may_ask_again {
            LinkReply::AskBulk
        } else {
            let reason =
                format!("the answer is longer than {} bytes, which the asking node takes", self.taken);
            LinkReply::TooLarge(reason)
        };
        self.out.push(Tag::of_reply(id), &ReplyOf::<S>::from(instead), self.now, self.taken);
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
        match timeout(WRITE_TIMEOUT, self.out.write_to(stream, self.sealer.as_mut())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => return Err(ServeError::Stuck),
        }
        self.out.clear();
        Ok(())
    }
}
