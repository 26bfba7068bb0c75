//! The two tasks of a connection: the writer sends queued requests, and the reader dispatches
//! replies to their callers.

use std::pin::pin;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::FutureExt;
use shoal_runtime::run_to_completion;
use shoal_security::Encryptor;
use shoal_telemetry::Metrics;
use shoal_types::UptimeMs;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tracing::debug;

use super::Connection;
use crate::buffers::{FrameQueue, Inbox};
use crate::config::BULK_BYTES;
use crate::frame::{Frame, FrameError};
use crate::message::Message;

/// Maximum number of times the writer yields to the scheduler to collect more requests. A yield
/// does not wait for I/O, so the added latency is a few microseconds at most.
const COALESCE_ROUNDS_MAX: usize = 16;
/// The reader yields to the scheduler after this many bytes.
const READ_AHEAD_BYTES: usize = 1 << 20;

/// The sending half of a connection. The writer task owns it, and lends it to
/// [`Connection::flush_now`].
pub(super) struct Writer {
    stream: Box<dyn AsyncWrite + Send + Unpin>,
    encryptor: Option<Encryptor>,
    batch: FrameQueue,
    metrics: Arc<Metrics>,
}

impl<M: Message> Connection<M> {
    pub(super) async fn write(
        self: Arc<Connection<M>>,
        stream: impl AsyncWrite + Send + Unpin + 'static,
        encryptor: Option<Encryptor>,
        metrics: Arc<Metrics>,
    ) {
        let writer = Writer {
            stream: Box::new(stream),
            encryptor,
            batch: FrameQueue::default(),
            metrics,
        };
        let writer = Arc::new(Mutex::new(writer));
        self.writer.get_or_init(|| Arc::downgrade(&writer));
        while !self.closed.is_cancelled() {
            self.writer_wakeup.notified().await;
            self.coalesce().await;
            self.write_queued(&mut *writer.lock().await).await;
        }
    }

    /// Writes what is queued on the caller's task if it can, because waking a task often wakes
    /// another thread.
    pub(super) fn flush_now(self: Arc<Connection<M>>) {
        match self
            .writer
            .get()
            .and_then(|writer| writer.upgrade()?.try_lock_owned().ok())
        {
            Some(mut writer) => {
                _ = run_to_completion(async move { self.write_queued(&mut writer).await })
                    .now_or_never();
            }
            None => self.writer_wakeup.notify_one(),
        }
    }

    async fn write_queued(
        &self,
        Writer {
            stream,
            encryptor,
            batch,
            metrics,
        }: &mut Writer,
    ) {
        while !self.closed.is_cancelled() {
            batch.clear();
            std::mem::swap(batch, &mut self.queue.lock().out);
            if batch.is_empty() {
                return;
            }

            self.drained.notify_waiters();
            metrics.link_sent_bytes.inc_by(batch.len() as u64);
            // The write can block forever if the peer has stalled, so abort it when the connection
            // is closed.
            let written = tokio::select! {
                biased;
                written = batch.write_to(stream, encryptor.as_mut()) => written,
                () = self.closed.cancelled() => return,
            };
            if let Err(error) = written {
                debug!(peer = %self.address, %error, "link write failed");
                return self.close();
            }
        }
    }

    /// Yields to the scheduler while requests keep arriving, so that they can be sent in one write.
    /// Does not yield if all pending requests are one-way: their senders batch them, so waiting
    /// would gain nothing.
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
                // A reply takes memory until its caller runs, so do not get far ahead of the
                // callers.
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
    fn deliver(
        &self,
        buffer: &mut BytesMut,
        inbox: &mut Inbox,
        now: UptimeMs,
    ) -> Result<(), FrameError> {
        while let Some(Frame { tag, message, .. }) = inbox.next::<M::Reply>(buffer, now)? {
            let caller = self.queue.lock().outstanding.remove(&tag.id);
            // `caller` is `None` if the caller has already stopped waiting. In that case, drop the
            // late reply.
            if let Some(caller) = caller {
                let _ = caller.send((message, inbox.take_reservation()));
            }
        }
        Ok(())
    }
}
