//! The I/O stream given to hyper. It coalesces small responses, and replaces hyper's built-in error
//! responses with API errors.
//!
//! hyper makes one `write` system call per response. In measurements, that call accounted for half
//! the cost of a pipelined GET. This stream therefore buffers responses until hyper's connection
//! future returns `Pending` or completes. hyper's own `pipeline_flush` option is unsuitable: it
//! holds back responses while the next request is only partly received.
//!
//! hyper responds to a malformed request with an empty body, and has no hook to change that. This
//! stream substitutes a JSON error.
//!
//! Invariant: all other bytes pass through unchanged and in order.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::error::ApiError;
use crate::edge::TimeoutStream;
use crate::security::Stream;
use crate::telemetry::{Limit, Metrics};

/// The capacity of the write buffer. Larger writes go directly to the socket.
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// The first bytes of a `101 Switching Protocols` response. After this response, the stream is
/// handed to another protocol.
const UPGRADE: &[u8] = b"HTTP/1.1 101";

/// The stream that hyper reads requests from and writes responses to.
pub(crate) struct HttpStream(Arc<Mutex<Inner>>);

/// A handle for flushing the responses that hyper has written.
pub(crate) struct WriteBuffer(Arc<Mutex<Inner>>);

struct Inner {
    /// The underlying stream, or `None` after a protocol upgrade has taken it.
    stream: Option<TimeoutStream>,
    /// Bytes written by hyper but not yet sent to the socket.
    buffer: Vec<u8>,
    /// Whether the next write continues a partially written response.
    is_mid_response: bool,
    /// What [`WriteBuffer::has_input_ended`] has read in place of the end.
    peeked: Option<u8>,
    metrics: Arc<Metrics>,
}

impl HttpStream {
    pub(crate) fn new(stream: TimeoutStream, metrics: Arc<Metrics>) -> (HttpStream, WriteBuffer) {
        let inner = Inner {
            stream: Some(stream),
            buffer: Vec::new(),
            is_mid_response: false,
            peeked: None,
            metrics,
        };
        let inner = Arc::new(Mutex::new(inner));
        (HttpStream(inner.clone()), WriteBuffer(inner))
    }

    /// Returns the underlying TCP or TLS stream, for use after a protocol upgrade.
    pub(crate) fn into_inner(self) -> Option<Stream> {
        self.0.lock().stream.take().map(TimeoutStream::into_inner)
    }
}

impl WriteBuffer {
    /// Flushes buffered responses. Must be called after every poll of hyper's connection future.
    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if inner.buffer.is_empty() {
            Poll::Ready(Ok(()))
        } else {
            inner.poll_send(cx)
        }
    }

    /// Whether the client has closed the connection. hyper does not read during a request. An end
    /// behind another request goes unnoticed.
    pub(crate) fn has_input_ended(&self, cx: &mut Context<'_>) -> bool {
        let mut inner = self.0.lock();
        if inner.peeked.is_some() {
            return false;
        }
        let mut byte = [0];
        let mut read = ReadBuf::new(&mut byte);
        let polled = inner.stream().map(|stream| stream.poll_read(cx, &mut read));
        inner.peeked = read.filled().first().copied();
        !matches!(polled, Ok(Poll::Pending)) && inner.peeked.is_none()
    }
}

impl Inner {
    fn stream(&mut self) -> io::Result<Pin<&mut TimeoutStream>> {
        self.stream
            .as_mut()
            .map(Pin::new)
            .ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            let buffer = std::mem::take(&mut self.buffer);
            let written = self.stream()?.poll_write(cx, &buffer);
            self.buffer = buffer;
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                all if all == self.buffer.len() => self.buffer = Vec::new(),
                some => drop(self.buffer.drain(..some)),
            }
        }
        self.stream()?.poll_flush(cx)
    }

    /// Returns a replacement response if `bytes` is one of hyper's built-in error responses.
    fn replacement(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.is_mid_response || !bytes.starts_with(b"HTTP/1.1 4") || !is_empty_response(bytes) {
            return None;
        }
        let status = std::str::from_utf8(bytes.get(9..12)?).ok()?.parse().ok()?;
        let (limit, error) = match StatusCode::from_u16(status).ok()? {
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => {
                (Limit::HeadSize, ApiError::head_too_large())
            }
            StatusCode::URI_TOO_LONG => (Limit::HeadSize, ApiError::target_too_long()),
            StatusCode::BAD_REQUEST => (
                Limit::Malformed,
                ApiError::invalid("malformed HTTP/1.1 request"),
            ),
            _ => return None,
        };
        self.metrics.refuse(limit);
        Some(error.to_bytes())
    }

    /// Appends `slices` to the buffer if they fit, and writes them to the socket otherwise. `bytes`
    /// is their total length.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
        bytes: usize,
    ) -> Poll<io::Result<usize>> {
        let is_upgrade = slices
            .first()
            .is_some_and(|slice| slice.starts_with(UPGRADE));
        if !is_upgrade && self.buffer.len() + bytes <= BUFFER_BYTES_MAX {
            self.buffer.reserve(bytes);
            for slice in slices {
                self.buffer.extend_from_slice(slice);
            }
            self.is_mid_response = false;
            return Poll::Ready(Ok(bytes));
        }
        if !self.buffer.is_empty() {
            ready!(self.poll_send(cx))?;
        }
        let written = ready!(self.stream()?.poll_write_vectored(cx, slices))?;
        self.is_mid_response = written < bytes;
        Poll::Ready(Ok(written))
    }
}

/// Returns `true` if `bytes` is a response without a body. Used to recognize hyper's built-in
/// errors, since shoal's own errors always have a body.
fn is_empty_response(bytes: &[u8]) -> bool {
    let head_end = bytes.windows(4).position(|window| window == b"\r\n\r\n");
    head_end.is_some_and(|end| {
        if end + 4 != bytes.len() {
            return false;
        }
        let head = &bytes[..end + 2];
        let has = |field: &[u8]| {
            head.windows(field.len())
                .any(|part| part.eq_ignore_ascii_case(field))
        };
        has(b"\r\ncontent-length: 0\r\n") && !has(b"\r\ncontent-type:")
    })
}

impl AsyncRead for HttpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if let Some(byte) = inner.peeked.take_if(|_| buf.remaining() > 0) {
            buf.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        inner.stream()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        match inner.replacement(bytes) {
            // Send the JSON error in place of hyper's empty error response. It is safe to exceed
            // the buffer's limit here, because the error is small and the connection closes after
            // it.
            Some(response) => {
                inner.buffer.extend_from_slice(&response);
                Poll::Ready(Ok(bytes.len()))
            }
            None => inner.poll_write(cx, &[io::IoSlice::new(bytes)], bytes.len()),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [slice] = slices {
            return self.poll_write(cx, slice);
        }
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        self.0.lock().poll_write(cx, slices, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does not flush buffered responses, because that would prevent coalescing them.
    /// [`WriteBuffer::poll_send`] sends them later.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if inner.buffer.is_empty() {
            inner.stream()?.poll_flush(cx)
        } else {
            Poll::Ready(Ok(()))
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_send(cx))?;
        inner.stream()?.poll_shutdown(cx)
    }
}
