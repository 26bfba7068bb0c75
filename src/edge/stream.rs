//! The stream of a connection, which ends when the client has taken too long.
//!
//! Tells the [`ConnectionState`] what passes, and counts heads. Invariant: bytes pass unchanged, and the
//! last ones say why if a limit was hit while a head arrived.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::account::Account;
use super::bodies::UNCOUNTED_BYTES;
use super::protocol::Rejection;
use super::timeouts::{ConnectionState, Phase};
use crate::runtime::{Held, SHORT_BYTES};
use crate::security::Stream;

/// A stream with timeouts.
pub(crate) struct TimeoutStream {
    stream: Stream,
    state: Arc<ConnectionState>,
    /// What the client is told when it hits a limit.
    rejection: fn(Rejection, u8) -> Vec<u8>,
    /// The first byte that the client has sent.
    first: Option<u8>,
    /// Bytes that were read and put back.
    unread: Bytes,
    account: Arc<Account>,
    /// The part of a head that is here.
    head_bytes: usize,
    head: Held,
}

impl TimeoutStream {
    pub(super) fn new(
        stream: Stream,
        state: Arc<ConnectionState>,
        account: Arc<Account>,
        rejection: fn(Rejection, u8) -> Vec<u8>,
    ) -> TimeoutStream {
        let (unread, head) = (Bytes::new(), Held::default());
        TimeoutStream { stream, state, rejection, first: None, unread, account, head_bytes: 0, head }
    }

    /// Has the next reads return these bytes, which were read before to tell the protocol.
    pub(crate) fn unread(&mut self, bytes: Bytes) {
        self.unread = bytes;
    }

    /// The stream without timeouts, for a connection that goes on as something else.
    pub(crate) fn into_inner(self) -> Stream {
        self.stream
    }

    /// Counts bytes that have arrived, if they are of a head. Returns false if all heads together are too long.
    fn note_head(&mut self, bytes: usize) -> bool {
        match self.state.phase() {
            Phase::Idle => {
                self.state.enter(Phase::Head);
                self.head_bytes = bytes;
            }
            Phase::Head => self.head_bytes += bytes,
            Phase::Busy | Phase::Late | Phase::Over => {
                self.release_head();
                return true;
            }
        }
        if self.head_bytes > SHORT_BYTES {
            self.state.note_long_head();
        }
        self.head_bytes <= UNCOUNTED_BYTES || self.account.heads.try_count(&mut self.head, self.head_bytes)
    }

    /// Sends the last bytes, as far as the client takes them at once: a slow client may not take anything.
    fn end_with(&mut self, cx: &mut Context<'_>, rejection: Rejection) {
        let last = (self.rejection)(rejection, self.first.unwrap_or_default());
        let _ = Pin::new(&mut self.stream).poll_write(cx, &last);
        let _ = Pin::new(&mut self.stream).poll_flush(cx);
        self.state.enter(Phase::Over);
    }

    /// Stops counting a head that is whole, unless the protocol has called [`ConnectionState::keep_head`].
    fn release_head(&mut self) {
        if self.state.phase() != Phase::Head && !self.state.keeps_head() {
            self.head = Held::default();
        }
    }

    fn note_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.release_head();
        self.state.note_write(written)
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
            Phase::Late => {
                self.end_with(cx, Rejection::HeadTime);
                return Poll::Ready(Ok(()));
            }
            Phase::Over => return Poll::Ready(Ok(())),
        }
        if !self.unread.is_empty() {
            let bytes = self.unread.len().min(buf.remaining());
            buf.put_slice(&self.unread[..bytes]);
            // An empty slice lets go of the buffer.
            self.unread = self.unread.slice(bytes..);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes = buf.filled().len() - before;
        self.first = self.first.or_else(|| buf.filled().get(before).copied());
        if bytes > 0 && !self.note_head(bytes) {
            // As if nothing more had come: the protocol ends, and gives back what it has.
            buf.set_filled(before);
            self.state.metrics.refuse(Rejection::HeadMemory.limit());
            self.end_with(cx, Rejection::HeadMemory);
        }
        read
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.note_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Protocols flush after they have begun to serve a request, and write only once it is served, which may take its time.
        self.release_head();
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.state.note_flush(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.state.note_flush(shut)
    }
}
