//! A multiplexed connection to a peer.
//!
//! A writer task sends all queued requests in one write. A reader task dispatches each reply to its
//! caller by request ID, or drops the reply if the caller has given up. Invariant: no two
//! outstanding requests share an ID.

mod tasks;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use shoal_runtime::{NodeClock, spawn_critical};
use shoal_security::{KeyId, Session, Stream, Tls};
use shoal_telemetry::{Metrics, traces};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Duration, Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::buffers::{FrameQueue, Inbox};
use super::config::{BULK_BYTES, LinkConfig, ONE_WAY_ID, OUTSTANDING_MAX, QUEUED_BYTES_MAX};
use super::error::LinkError;
use super::frame::Tag;
use super::identity::{PeerIdentity, Target};
use super::liveness::Liveness;
use super::memory::{Flow, Reservation};
use super::message::{Lane, Message};
use super::upgrade::Upgraded;

/// `Connection::retire` checks for in-flight requests at this interval, up to `RETIRE_ROUNDS_MAX`
/// times. The total wait is long enough for every request to time out.
const RETIRE_INTERVAL: Duration = Duration::from_secs(1);
const RETIRE_ROUNDS_MAX: usize = 65;
/// How long `Connection::retire` then waits for one-way requests to arrive.
const RETIRE_FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection is congested while more than this many bytes wait for the writer task.
const CONGESTED_BYTES: usize = 256 << 10;

/// An open connection. When either side closes it, pending calls fail with [`LinkError::Broken`].
pub(super) struct Connection<M: Message> {
    address: SocketAddr,
    lane: Lane,
    /// The ID of the cluster secret that authenticated the peer, and that peer's identity. `None`
    /// if the cluster has no secret.
    authenticated: Option<(KeyId, PeerIdentity)>,
    /// The underlying TLS session, if any.
    session: Option<Session>,
    queue: Mutex<Queue<M>>,
    /// Notifies the writer task.
    writer_wakeup: Notify,
    writer: OnceLock<Weak<tokio::sync::Mutex<tasks::Writer>>>,
    /// Notified when the queue is emptied.
    drained: Notify,
    closed: CancellationToken,
    liveness: Arc<Liveness>,
    pub(super) peer_frame_bytes_max: usize,
    clock: NodeClock,
    /// The negotiated protocol version; see [`Protocols`](shoal_types::Protocols).
    protocol: u8,
    /// The channel that receives the reply to the most recent liveness probe.
    probe: Mutex<Option<oneshot::Receiver<Delivery<M>>>>,
}

/// A reply, and its memory until the caller runs.
type Delivery<M> = (<M as Message>::Reply, Option<Reservation>);

struct Queue<M: Message> {
    out: FrameQueue,
    last_id: u32,
    has_sent_one_way: bool,
    outstanding: BTreeMap<u32, oneshot::Sender<Delivery<M>>>,
}

impl<M: Message> Connection<M> {
    pub(super) fn start(
        address: SocketAddr,
        upgraded: Upgraded,
        liveness: Arc<Liveness>,
        lane: Lane,
        config: &LinkConfig,
        metrics: &Arc<Metrics>,
    ) -> Arc<Connection<M>> {
        let Upgraded {
            stream,
            buffered,
            session,
            authenticated,
            ciphers,
            protocol,
            peer_frame_bytes_max,
        } = upgraded;

        let (encryptor, decryptor) = ciphers.unzip();
        let out = FrameQueue::default();
        let connection = Arc::new(Connection {
            address,
            lane,
            authenticated,
            session,
            queue: Mutex::new(Queue {
                out,
                last_id: 0,
                has_sent_one_way: false,
                outstanding: BTreeMap::new(),
            }),
            writer_wakeup: Notify::new(),
            writer: OnceLock::new(),
            drained: Notify::new(),
            closed: CancellationToken::new(),
            liveness,
            peer_frame_bytes_max,
            clock: config.clock.clone(),
            protocol,
            probe: Mutex::default(),
        });

        let inbox = Inbox::new(
            decryptor,
            config.frame_bytes_max(),
            config.frame_memory_of(lane),
            Flow::of_replies(lane),
        );
        match stream {
            Stream::Plain(stream) => {
                let (reader, writer) = stream.into_split();
                spawn_critical(
                    "link",
                    connection
                        .clone()
                        .read(reader, buffered, inbox, metrics.clone()),
                );
                spawn_critical(
                    "link",
                    connection.clone().write(writer, encryptor, metrics.clone()),
                );
            }
            Stream::Tls(stream) => {
                let (reader, writer) = tokio::io::split(stream);
                spawn_critical(
                    "link",
                    connection
                        .clone()
                        .read(reader, buffered, inbox, metrics.clone()),
                );
                spawn_critical(
                    "link",
                    connection.clone().write(writer, encryptor, metrics.clone()),
                );
            }
        }
        connection
    }

    /// Returns `true` if the node at the other end is `target`. Always returns `true` if the
    /// cluster has no secret, because the peer's identity cannot be verified.
    pub(super) fn is_connected_to(&self, target: Target<'_>) -> bool {
        self.authenticated
            .as_ref()
            .is_none_or(|(_, peer)| peer.matches_target(target))
    }

    /// Returns the ID of the secret that authenticated this connection.
    pub(super) fn key(&self) -> Option<KeyId> {
        self.authenticated.as_ref().map(|(key, _)| *key)
    }

    /// Returns `true` if this connection's certificates are still trusted and have not been
    /// replaced.
    pub(super) fn is_current(&self, tls: &Tls) -> bool {
        self.session
            .as_ref()
            .is_none_or(|session| tls.is_current(session))
    }

    /// Waits a limited time for the in-flight requests to finish, then closes the connection. The
    /// caller must stop using the connection for new requests.
    pub(super) async fn retire(self: Arc<Connection<M>>) {
        for _ in 0..RETIRE_ROUNDS_MAX {
            // Sleep before the first check: another task may have just obtained this connection and
            // not yet queued its request.
            sleep(RETIRE_INTERVAL).await;
            if self.queue.lock().outstanding.is_empty() {
                break;
            }
        }
        self.flush(RETIRE_FLUSH_TIMEOUT).await;
        self.close();
    }

    /// Waits up to `limit` for the peer to receive the one-way requests that have been queued.
    pub(super) async fn flush(&self, limit: Duration) {
        if !self.queue.lock().has_sent_one_way {
            return;
        }
        let deadline = Instant::now() + limit;
        // The peer reads in order, so its reply to a probe confirms all earlier frames.
        if let Ok(probe) = self.send(&M::probe(), deadline) {
            // After a failure, there is nothing more to wait for.
            let _ = timeout_at(deadline, probe.reply()).await;
        }
    }

    pub(super) fn is_congested(&self) -> bool {
        self.queue.lock().out.len() > CONGESTED_BYTES
    }

    /// If the connection is congested, waits until its queue is emptied or it closes.
    pub(super) async fn until_drained(&self) {
        let drained = self.drained.notified();
        if self.is_congested() {
            drained.await;
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Sends a request. Dropping the returned [`Outstanding`] cancels the wait for its reply.
    pub(super) fn send(
        &self,
        request: &M,
        deadline: Instant,
    ) -> Result<Outstanding<'_, M>, LinkError> {
        let (reply_sender, reply) = oneshot::channel();
        let id = self.enqueue(request, Some(deadline), Some(reply_sender))?;
        self.writer_wakeup.notify_one();
        Ok(Outstanding {
            connection: self,
            id,
            reply,
        })
    }

    /// Sends a one-way request, which gets no reply.
    pub(super) fn send_one_way(self: Arc<Self>, request: &M) -> Result<(), LinkError> {
        self.enqueue(request, None, None)?;
        // On the other lanes, the sender has batched its messages. Here, a heartbeat and a lease
        // share one write.
        if self.lane == Lane::Control {
            self.writer_wakeup.notify_one();
        } else {
            self.flush_now();
        }
        Ok(())
    }

    /// Sends a liveness probe, unless the previous one is still pending.
    pub(super) fn probe(&self) {
        let mut probe = self.probe.lock();
        if probe
            .as_mut()
            .is_none_or(|pending| !matches!(pending.try_recv(), Err(TryRecvError::Empty)))
        {
            let (reply_sender, reply) = oneshot::channel();
            self.liveness.expect_response(self.lane);
            *probe = self
                .enqueue(&M::probe(), None, Some(reply_sender))
                .is_ok()
                .then_some(reply);
            self.writer_wakeup.notify_one();
        }
    }

    fn enqueue(
        &self,
        request: &M,
        deadline: Option<Instant>,
        reply_sender: Option<oneshot::Sender<Delivery<M>>>,
    ) -> Result<u32, LinkError> {
        if request.protocol() > self.protocol {
            return Err(LinkError::Unsupported(self.address));
        }

        let trace = request.span().and_then(|_| traces::current());
        // The peer computes the deadline as `now + left_ms`. Read `now` first, so that a pause
        // between these two lines cannot extend the deadline.
        let now = self.clock.now().ms();
        let left_ms =
            deadline.map(|at| at.saturating_duration_since(Instant::now()).as_millis() as u32);
        // Fail an expired request here. It cannot be sent, because the peer would read a `left_ms`
        // of zero as "no deadline".
        if left_ms == Some(0) {
            return Err(LinkError::DeadlineExceeded(self.address));
        }
        let deadline_ms = left_ms.unwrap_or_default();

        let mut queue = self.queue.lock();
        // Check for a closed connection while holding the queue lock. Otherwise a concurrent
        // `close` could miss this request and leave it pending.
        if self.closed.is_cancelled() {
            return Err(LinkError::Broken(self.address));
        }
        let is_call = reply_sender.is_some();
        if (is_call && queue.outstanding.len() >= OUTSTANDING_MAX)
            || queue.out.len() >= QUEUED_BYTES_MAX
        {
            return Err(LinkError::Overloaded(self.address));
        }

        let bytes_max = if is_call && self.lane == Lane::Requests {
            BULK_BYTES
        } else {
            self.peer_frame_bytes_max
        };
        let id = if is_call { queue.free_id() } else { ONE_WAY_ID };
        if !queue.out.push(
            Tag {
                id,
                deadline_ms,
                trace,
            },
            request,
            now,
            bytes_max,
        ) {
            return Err(LinkError::TooLarge);
        }

        if let Some(reply_sender) = reply_sender {
            queue.outstanding.insert(id, reply_sender);
        } else {
            queue.has_sent_one_way = true;
        }
        Ok(id)
    }

    /// Fails all in-flight requests. The connection stays open, because the peer may just be slow.
    pub(super) fn abandon(&self) {
        self.queue.lock().outstanding.clear();
    }

    /// Closes the connection and fails all in-flight requests.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        self.closed.cancel();
        queue.outstanding.clear();
        queue.out.clear();
        drop(queue);
        self.drained.notify_waiters();
        self.writer_wakeup.notify_one();
    }
}

/// A handle to an in-flight request. If the handle is dropped before the reply arrives, the reply
/// is discarded.
pub(super) struct Outstanding<'a, M: Message> {
    connection: &'a Connection<M>,
    id: u32,
    reply: oneshot::Receiver<Delivery<M>>,
}

impl<M: Message> Outstanding<'_, M> {
    pub(super) async fn reply(mut self) -> Result<M::Reply, LinkError> {
        let (reply, _) = (&mut self.reply)
            .await
            .map_err(|_| LinkError::Broken(self.connection.address))?;
        Ok(reply)
    }
}

impl<M: Message> Drop for Outstanding<'_, M> {
    fn drop(&mut self) {
        // Remove the request from `outstanding`, unless a reply or a disconnect has already removed
        // it.
        if !self.reply.is_terminated() {
            self.connection.queue.lock().outstanding.remove(&self.id);
        }
    }
}

impl<M: Message> Queue<M> {
    /// Returns the next ID that no outstanding request uses.
    fn free_id(&mut self) -> u32 {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if self.last_id != ONE_WAY_ID && !self.outstanding.contains_key(&self.last_id) {
                return self.last_id;
            }
        }
    }
}
