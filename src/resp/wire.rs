//! The bytes of one connection: what has arrived, what is to be sent, and the memory that they take.
//!
//! Invariant: no reply is added while the client has not taken a full buffer, so a client that reads nothing is held back.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use futures_util::FutureExt;
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::reply::{Dialect, Output, Reply};
use crate::edge::{BodyPermit, Edge, TimeoutStream, UNCOUNTED_BYTES, part};
use crate::link::BATCH_BYTES_MAX;
use crate::node::NodeError;
use crate::runtime::SHORT_BYTES;

/// How much of a pipeline is read before its first command is done.
const PIPELINE_BYTES: usize = 64 << 10;
/// The most that one read takes.
const READ_BYTES_MAX: usize = 256 << 10;

pub(super) struct Wire<'a> {
    edge: &'a Edge,
    stream: TimeoutStream,
    pub(super) input: BytesMut,
    output: Output,
    /// The memory of the input, once there is more than a little.
    permit: Option<BodyPermit>,
    /// Whether the last read took all that it had room for, so that more may have arrived.
    is_filled: bool,
    /// Whether more than a little may be read before it is needed. That is not so until the client has shown its API key.
    pub(super) may_read_ahead: bool,
}

impl<'a> Wire<'a> {
    pub(super) fn new(edge: &'a Edge, stream: TimeoutStream) -> Wire<'a> {
        let (input, output) = Default::default();
        Wire { edge, stream, input, output, permit: None, is_filled: false, may_read_ahead: false }
    }

    /// Waits for more bytes. False at the end of the input.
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

    /// Reads what else of a pipeline has arrived, if there is memory for it.
    pub(super) fn read_rest(&mut self) -> io::Result<()> {
        if self.is_filled && self.input.len() < PIPELINE_BYTES && self.has_room(PIPELINE_BYTES) {
            self.read_at_most(PIPELINE_BYTES - self.input.len()).now_or_never().transpose()?;
        }
        Ok(())
    }

    fn has_room(&mut self, bytes: usize) -> bool {
        self.may_read_ahead && self.edge.bodies.try_count(self.permit.get_or_insert_default(), bytes)
    }

    /// Counts the input, and so many bytes of commands that were taken from it.
    ///
    /// # Errors
    /// If the long requests of all clients leave no room.
    pub(super) async fn count(&mut self, taken: usize) -> Result<(), NodeError> {
        let bytes = self.input.len() + taken;
        if bytes > UNCOUNTED_BYTES {
            self.edge.bodies.count(self.permit.get_or_insert_default(), bytes, false).await?;
        }
        Ok(())
    }

    /// Gives back the memory of long commands, unless the input and the `taken` bytes still need it.
    pub(super) fn shrink(&mut self, taken: usize) {
        if self.input.len() + taken <= SHORT_BYTES && self.permit.take().is_some() {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Adds a reply, and sends what has gathered if that is much.
    pub(super) async fn send(&mut self, reply: &Reply, dialect: Dialect) -> io::Result<()> {
        // The elements may be one value many times.
        for element in self.output.begin(reply, dialect) {
            if self.output.is_full() {
                self.flush().await?;
            }
            self.output.push(element, dialect);
        }
        if self.output.is_full() { self.flush().await } else { Ok(()) }
    }

    /// Sends all replies. While the client takes nothing, this reads ahead: many clients write a whole pipeline before they read, and
    /// both sides would wait for each other.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            poll_fn(|cx| {
                let written = self.poll_write(cx);
                if written.is_pending() {
                    self.read_ahead(cx)?;
                }
                written
            })
            .await?;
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

    /// Reads what has arrived, up to a quarter of the memory for all long requests.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let bytes_max = (self.edge.limits.body_memory_bytes / 4).min(BATCH_BYTES_MAX);
        while self.input.len() < bytes_max && self.has_room(self.input.len() + SHORT_BYTES) {
            if pin!(self.read_at_most(SHORT_BYTES)).poll(cx)? != Poll::Ready(true) {
                break;
            }
        }
        Ok(())
    }

    /// Sends all replies, and waits a moment until the client has read them.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.may_read_ahead = false;
        self.flush().await?;
        (self.input, self.permit) = (BytesMut::new(), None);
        part(&mut self.stream, b"").await;
        Ok(())
    }
}
