//! Buffered I/O for one connection, with memory accounting.
//!
//! Invariant: a full output buffer is flushed before more replies are added to it. This applies backpressure
//! to clients that do not read their replies.

use std::future::poll_fn;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use futures_util::FutureExt;
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::reply::{Output, RespVersion};
use crate::commands::Reply;
use crate::edge::{BodyPermit, Edge, TimeoutStream, UNCOUNTED_BYTES, send_and_close};
use crate::link::BATCH_BYTES_MAX;
use crate::node::NodeError;
use crate::runtime::SMALL_VALUE_BYTES;

/// Maximum number of bytes of pipelined input to read before executing the first command.
const PIPELINE_BYTES: usize = 64 << 10;
/// Maximum size of a single read.
const READ_BYTES_MAX: usize = 256 << 10;

pub(super) struct Wire<'a> {
    edge: &'a Edge,
    stream: TimeoutStream,
    pub(super) input: BytesMut,
    output: Output,
    /// The memory reservation for `input`. A small input buffer does not need a reservation.
    permit: Option<BodyPermit>,
    /// Whether the last read returned as many bytes as requested. If so, more data may be available.
    is_filled: bool,
    /// Whether the connection may reserve memory to read pipelined input in advance. `false` until the client
    /// has authenticated.
    pub(super) may_read_ahead: bool,
    /// Whether the client has closed the connection, so that replies are discarded.
    pub(super) is_disconnected: bool,
}

impl<'a> Wire<'a> {
    pub(super) fn new(edge: &'a Edge, stream: TimeoutStream) -> Wire<'a> {
        let (input, output, is_filled, may_read_ahead, is_disconnected) = Default::default();
        Wire { edge, stream, input, output, permit: None, is_filled, may_read_ahead, is_disconnected }
    }

    /// Waits for more input. Returns false at EOF.
    pub(super) async fn read(&mut self) -> io::Result<bool> {
        let bytes_max = self.input.len().clamp(UNCOUNTED_BYTES, READ_BYTES_MAX);
        self.read_at_most(bytes_max).await
    }

    async fn read_at_most(&mut self, bytes_max: usize) -> io::Result<bool> {
        self.input.reserve(bytes_max);
        let bytes = self.stream.read_buf(&mut (&mut self.input).limit(bytes_max)).await?;
        self.is_filled = bytes == bytes_max;
        Ok(bytes > 0)
    }

    /// Reads any pipelined input that has already arrived, without blocking. Does nothing if no memory can be
    /// reserved for the input.
    pub(super) fn read_rest(&mut self) -> io::Result<()> {
        if self.is_filled && self.input.len() < PIPELINE_BYTES && self.try_reserve(PIPELINE_BYTES) {
            self.read_at_most(PIPELINE_BYTES - self.input.len()).now_or_never().transpose()?;
        }
        Ok(())
    }

    fn try_reserve(&mut self, bytes: usize) -> bool {
        self.may_read_ahead && self.edge.bodies.try_count(self.permit.get_or_insert_default(), bytes)
    }

    /// Reserves memory for the input buffer, plus `taken` bytes for commands that are already parsed.
    ///
    /// # Errors
    /// Fails if the shared memory budget for large requests is exhausted.
    pub(super) async fn count(&mut self, taken: usize) -> Result<(), NodeError> {
        let bytes = self.input.len() + taken;
        if bytes > UNCOUNTED_BYTES {
            self.edge.bodies.count(self.permit.get_or_insert_default(), bytes, false).await?;
        }
        Ok(())
    }

    /// Releases the memory reservation if the input buffer and the connection's transaction together fit in
    /// `SMALL_VALUE_BYTES`. `taken` is the transaction's size in bytes.
    pub(super) fn shrink(&mut self, taken: usize) {
        if self.input.len() + taken <= SMALL_VALUE_BYTES && self.permit.take().is_some() {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Buffers a reply, and flushes if the buffer is full.
    pub(super) async fn send(&mut self, reply: &Reply, resp_version: RespVersion) -> io::Result<()> {
        // Flush between array elements, so that a large reply is never buffered in full. For example,
        // `MGET k k k ...` can produce a huge reply from a single stored value.
        for element in self.output.begin(reply, resp_version) {
            if self.output.is_full() {
                self.flush().await?;
            }
            self.output.push(element, resp_version);
        }
        if self.output.is_full() { self.flush().await } else { Ok(()) }
    }

    /// Sends all buffered replies. Keeps reading input while the socket is not writable, to avoid a deadlock:
    /// many clients write a whole pipeline before they read any replies.
    ///
    /// It is not an error if the client has gone, because the writes that it has sent must still run.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() && !self.is_disconnected {
            let written = poll_fn(|cx| {
                let written = self.poll_write(cx);
                if written.is_pending() {
                    self.read_ahead(cx)?;
                }
                written
            });
            match written.await {
                Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => {
                    self.is_disconnected = true;
                }
                written => written?,
            }
        }
        if self.is_disconnected {
            self.output = Output::default();
            return Ok(());
        }
        self.stream.flush().await
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let slices: SmallVec<[IoSlice<'_>; 16]> = self.output.slices().take(16).collect();
        let stream = Pin::new(&mut self.stream);
        let written = match &slices[..] {
            [only] => ready!(stream.poll_write(cx, only))?,
            several => ready!(stream.poll_write_vectored(cx, several))?,
        };
        drop(slices);
        self.output.advance(written);
        Poll::Ready(if written == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(()) })
    }

    /// Reads available input into the buffer without waiting. Stops once the buffer holds `BATCH_BYTES_MAX`
    /// bytes or a quarter of `--max-body-memory`, whichever is less.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let bytes_max = (self.edge.limits.body_memory_bytes / 4).min(BATCH_BYTES_MAX);
        while self.input.len() < bytes_max && self.try_reserve(self.input.len() + SMALL_VALUE_BYTES) {
            if pin!(self.read_at_most(SMALL_VALUE_BYTES)).poll(cx)? != Poll::Ready(true) {
                break;
            }
        }
        Ok(())
    }

    /// Sends all buffered replies and closes the connection, lingering briefly so that the client can read
    /// them.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.may_read_ahead = false;
        self.flush().await?;
        (self.input, self.permit) = (BytesMut::new(), None);
        send_and_close(&mut self.stream, b"").await;
        Ok(())
    }
}
