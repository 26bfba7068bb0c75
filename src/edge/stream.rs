//! A stream wrapper that enforces a connection's timeouts.
//!
//! The wrapper reports I/O activity to the [`ConnectionState`] and tracks the memory used by
//! request heads. If a request head exceeds a time or memory limit, the wrapper sends the client an
//! error and closes the stream. Invariant: the wrapper never modifies the bytes that it forwards.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::bodies::{NoteGrowth, UNCOUNTED_BYTES};
use super::protocol::Rejection;
use super::timeouts::{ConnectionState, Phase};
use crate::runtime::{Account, MemoryPermit, SMALL_VALUE_BYTES};
use crate::security::Stream;

/// The most memory that a connection takes for itself, nearly all of it with its first request.
pub(crate) const CONNECTION_BYTES: usize = 40 << 10;

/// A stream with timeouts.
pub(crate) struct TimeoutStream {
    stream: Stream,
    state: Arc<ConnectionState>,
    /// The function that encodes the error response for a client that exceeds a limit.
    rejection: fn(Rejection, u8) -> Vec<u8>,
    /// The first byte received from the client.
    first: Option<u8>,
    /// Bytes that were read for protocol detection and then pushed back to be read again.
    unread: Bytes,
    /// The account for request heads, which are read before authentication.
    heads: Account,
    /// The number of bytes received so far for the current request head.
    head_bytes: usize,
    head: MemoryPermit,
    note_growth: NoteGrowth,
}

impl TimeoutStream {
    pub(super) fn new(
        stream: Stream,
        state: Arc<ConnectionState>,
        heads: Account,
        note_growth: NoteGrowth,
        rejection: fn(Rejection, u8) -> Vec<u8>,
    ) -> TimeoutStream {
        let (unread, head) = (Bytes::new(), MemoryPermit::default());
        TimeoutStream {
            stream,
            state,
            rejection,
            first: None,
            unread,
            heads,
            head_bytes: 0,
            head,
            note_growth,
        }
    }

    /// Pushes back bytes that were read for protocol detection, so that the next reads return them.
    pub(crate) fn unread(&mut self, bytes: Bytes) {
        self.unread = bytes;
    }

    /// Unwraps the underlying stream, which has no timeouts. Used when a connection is upgraded.
    pub(crate) fn into_inner(self) -> Stream {
        self.stream
    }

    /// Records that `bytes` more bytes of the request head (request line and headers) have arrived.
    /// Returns `false` if the memory budget for heads is exhausted.
    fn record_head_bytes(&mut self, bytes: usize) -> bool {
        match self.state.phase() {
            Phase::Idle => {
                self.state.enter(Phase::Head);
                self.head_bytes = bytes;
            }
            Phase::Head => self.head_bytes += bytes,
            Phase::Busy | Phase::HeadTimedOut | Phase::Closed => {
                self.release_head();
                return true;
            }
        }
        if self.head_bytes > SMALL_VALUE_BYTES {
            self.state.record_large_head();
        }
        self.head_bytes <= UNCOUNTED_BYTES || self.heads.try_charge(&mut self.head, self.head_bytes)
    }

    /// Sends the error message for `rejection` and marks the connection as closed. Sending is best
    /// effort: if the socket is not writable, the message is dropped.
    fn reject(&mut self, cx: &mut Context<'_>, rejection: Rejection) {
        let last = (self.rejection)(rejection, self.first.unwrap_or_default());
        let _ = Pin::new(&mut self.stream).poll_write(cx, &last);
        let _ = Pin::new(&mut self.stream).poll_flush(cx);
        self.state.enter(Phase::Closed);
    }

    /// Releases the memory reserved for the request head, if the head is complete. Does nothing if
    /// the protocol handler has called [`ConnectionState::keep_head`].
    fn release_head(&mut self) {
        if self.state.phase() != Phase::Head && !self.state.keeps_head() {
            self.head = MemoryPermit::default();
        }
    }

    fn record_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.release_head();
        if let Poll::Ready(Ok(bytes)) = written {
            self.state.metrics.client_sent_bytes.inc_by(bytes as u64);
        }
        self.state.record_write(written)
    }
}

impl AsyncRead for TimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.state.phase() {
            Phase::Idle if self.state.is_closing() => return Poll::Ready(Ok(())),
            Phase::Idle | Phase::Head | Phase::Busy => {}
            Phase::HeadTimedOut => {
                self.reject(cx, Rejection::HeadTimeout);
                return Poll::Ready(Ok(()));
            }
            Phase::Closed => return Poll::Ready(Ok(())),
        }

        if !self.unread.is_empty() {
            let bytes = self.unread.len().min(buf.remaining());
            buf.put_slice(&self.unread[..bytes]);
            // Once all bytes are consumed, the slice is empty and the underlying buffer is freed.
            self.unread = self.unread.slice(bytes..);
            return Poll::Ready(Ok(()));
        }

        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes = buf.filled().len() - before;
        if bytes == 0 {
            return read;
        }

        self.state
            .metrics
            .client_received_bytes
            .inc_by(bytes as u64);
        if self.first.is_none() {
            self.first = Some(buf.filled()[before]);
            (self.note_growth)(CONNECTION_BYTES);
        }
        if !self.record_head_bytes(bytes) {
            // Discard the bytes just read. An empty read signals EOF, so the protocol handler exits
            // and frees its buffers.
            buf.set_filled(before);
            self.state.record_lack_of_head_memory();
            self.reject(cx, Rejection::HeadMemory);
        }
        read
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The protocol handler flushes when it starts serving a request, so this is an early chance
        // to release the request head's memory. The response may not be written until much later.
        self.release_head();
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.state.record_flush(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.state.record_flush(result)
    }
}
