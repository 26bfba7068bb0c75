//! The two tasks of a connection: the writer sends queued requests, and the reader dispatches replies to
//! their callers.

use std::pin::pin;
use std::sync::Arc;

use bytes::BytesMut;
use shoal_security::Encryptor;
use shoal_telemetry::Metrics;
use shoal_types::UptimeMs;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::debug;

use super::Connection;
use crate::buffers::{Inbox, Outbox};
use crate::config::BULK_BYTES;
use crate::frame::{Frame, FrameError};
use crate::message::Message;

/// Maximum number of times the writer yields to the scheduler to collect more requests. A yield does not wait
/// for I/O, so the added latency is a few microseconds at most.
const COALESCE_ROUNDS_MAX: usize = 16;
/// The reader yields to the scheduler after this many bytes.
const READ_AHEAD_BYTES: usize = 1 << 20;

impl<M: Message> Connection<M> {
    pub(super) async fn write(
        self: Arc<Connection<M>>,
        mut stream: impl AsyncWrite + Unpin,
        mut encryptor: Option<Encryptor>,
        metrics: Arc<Metrics>,
    ) {
        let mut batch = Outbox::default();
        while !self.closed.is_cancelled() {
            self.writer_wakeup.notified().await;
            self.coalesce().await;
            while !self.closed.is_cancelled() {
                batch.clear(&self.memory);
                std::mem::swap(&mut batch, &mut self.queue.lock().out);
                if batch.is_empty() {
                    break;
                }
                metrics.link_sent_bytes.inc_by(batch.len() as u64);
                // The write can block forever if the peer has stalled, so abort it when the connection is
                // closed.
                let written = tokio::select! {
                    biased;
                    written = batch.write_to(&mut stream, encryptor.as_mut()) => written,
                    () = self.closed.cancelled() => return,
                };
                if let Err(error) = written {
                    debug!(peer = %self.address, %error, "link write failed");
                    return self.close();
                }
            }
        }
    }

    /// Yields to the scheduler while requests keep arriving, so that they can be sent in one write. Does not
    /// yield if all pending requests are one-way: those do not arrive in bursts, so waiting would gain
    /// nothing.
    async fn coalesce(&self) {
        let mut queued_bytes = {
            let queue = self.queue.lock();
            if queue.outstanding.is_empty() {
                return;
            }
            queue.out.len()
        };
        for _ in 0..COALESCE_ROUNDS_MAX {
            tokio::task::yield_now().await;
            let bytes = self.queue.lock().out.len();
            if bytes == queued_bytes || bytes >= BULK_BYTES {
                return;
            }
            queued_bytes = bytes;
        }
    }

    pub(super) async fn read(
        self: Arc<Connection<M>>,
        mut stream: impl AsyncRead + Unpin,
        mut buffer: BytesMut,
        mut inbox: Inbox,
        metrics: Arc<Metrics>,
    ) {
        let mut closing = pin!(self.closed.cancelled());
        let mut unyielded_bytes = 0;
        let reason = loop {
            match self.deliver(&mut buffer, &mut inbox, self.clock.now().ms()) {
                // A reply takes memory until its caller runs, so do not get far ahead of the callers.
                Ok(()) if unyielded_bytes >= READ_AHEAD_BYTES => {
                    unyielded_bytes = 0;
                    tokio::task::yield_now().await;
                }
                Ok(()) => {}
                Err(error) => {
                    metrics.link_rejected.inc();
                    break error.to_string();
                }
            }
            tokio::select! {
                biased;
                read = inbox.receive(&mut stream, &mut buffer) => match read {
                    Ok(None) => break "closed by peer".to_string(),
                    Ok(Some(0)) => {}
                    Ok(Some(bytes)) => {
                        unyielded_bytes += bytes;
                        self.liveness.record_contact(self.lane);
                        metrics.link_received_bytes.inc_by(bytes as u64);
                    }
                    Err(error) => break error.to_string(),
                },
                () = &mut closing => break "closed locally".to_string(),
            }
        };
        debug!(peer = %self.address, reason, "link closed");
        self.close();
    }

    /// Dispatches every complete reply in `buffer` to its caller.
    fn deliver(&self, buffer: &mut BytesMut, inbox: &mut Inbox, now: UptimeMs) -> Result<(), FrameError> {
        while let Some(Frame { tag, message, .. }) = inbox.next::<M::Reply>(buffer, now)? {
            let caller = self.queue.lock().outstanding.remove(&tag.id);
            // `caller` is `None` if the caller has already stopped waiting. In that case, drop the late
            // reply.
            if let Some(caller) = caller {
                let _ = caller.send((message, inbox.take_reservation()));
            }
        }
        Ok(())
    }
}
