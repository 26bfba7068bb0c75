//! Buffered I/O for one connection, with memory accounting.
//!
//! Invariant: a full output buffer is flushed before more replies are added to it. This applies
//! backpressure to clients that do not read their replies.

use std::future::{pending, poll_fn};
use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use futures_util::FutureExt;
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::parser::{CommandLimits, Parser};
use super::reply::{Elements, Output, Remainder, RespVersion};
use super::shed::Shed;
use crate::commands::Reply;
use crate::edge::{
    BUFFER_BYTES_MAX, BodyPermit, Buffers, Client, Tenant, TimeoutStream, UNCOUNTED_BYTES,
    send_and_close,
};
use crate::node::NodeError;
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};

/// Maximum size of a single read.
const READ_BYTES_MAX: usize = 256 << 10;
/// The size at which buffered replies are sent.
const OUTPUT_BYTES_MAX: usize = 2 * SMALL_VALUE_BYTES;
/// How long a client may read nothing, while its pipeline exceeds the memory, before the pipeline
/// is refused.
const SHED_AFTER: Duration = Duration::from_secs(1);
/// How long reads run before EOF cancels them. Tools such as `nc` shut down their side of the
/// connection right after the last command, and still expect the replies.
const CANCEL_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Wire {
    pub(super) client: Arc<Client>,
    /// The tenant that pays for the connection's memory and CPU time.
    pub(super) tenant: Arc<Tenant>,
    pub(super) limits: CommandLimits,
    stream: TimeoutStream,
    pub(super) input: BytesMut,
    pub(super) parser: Parser,
    output: Output,
    /// The memory reservation for `input`. A small input buffer does not need a reservation.
    permit: Option<BodyPermit>,
    output_permit: MemoryPermit,
    /// Whether the last read returned as many bytes as requested. If so, more data may be
    /// available.
    is_filled: bool,
    /// Whether input has arrived since this flag was last cleared.
    pub(super) has_new_input: bool,
    /// The commands that were discarded, and are still owed their errors.
    pub(super) shed: Option<Shed>,
    /// From when EOF cancels reads. `None` until a read runs, and again once the connection is
    /// idle.
    pub(super) cancel_at: Option<Instant>,
    /// Whether a read was canceled because the input has ended.
    has_canceled: bool,
    /// Whether the client has closed the connection, so that replies are discarded.
    pub(super) is_disconnected: bool,
}

/// Why [`Wire::read_ahead`] has stopped.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum InputEnd {
    Closed,
    NoMemory,
}

/// What happened while a write was blocked.
enum Progress {
    Written,
    Read { is_eof: bool },
    None,
}

impl Wire {
    pub(super) fn new(client: Arc<Client>, tenant: Arc<Tenant>, stream: TimeoutStream) -> Wire {
        Wire {
            client,
            tenant,
            limits: CommandLimits::UNAUTHENTICATED,
            stream,
            input: BytesMut::new(),
            parser: Parser::default(),
            output: Output::default(),
            permit: None,
            output_permit: MemoryPermit::default(),
            is_filled: false,
            has_new_input: false,
            shed: None,
            cancel_at: None,
            has_canceled: false,
            is_disconnected: false,
        }
    }

    /// Waits until the connection may start new work.
    pub(super) fn turn(&self) -> impl Future<Output = ()> {
        self.tenant.turn(&self.client.caller.cpu)
    }

    /// Updates `buffers` with the current sizes.
    pub(super) fn measure(&self, buffers: &mut Buffers) {
        let (output_bytes, output_capacity) = self.output.buffer_bytes();
        buffers.input = self.input.len();
        buffers.input_free = self.input.capacity() - self.input.len();
        buffers.arguments = self.parser.overhead_bytes();
        buffers.output_capacity = output_capacity;
        buffers.output_peak = buffers.output_peak.max(output_bytes);
    }

    /// Waits for more input. Returns false at EOF.
    pub(super) async fn read(&mut self) -> io::Result<bool> {
        let bytes_max = self.input.len().clamp(UNCOUNTED_BYTES, READ_BYTES_MAX);
        self.read_at_most(bytes_max).await
    }

    async fn read_at_most(&mut self, bytes_max: usize) -> io::Result<bool> {
        self.input.reserve(bytes_max);
        let bytes = self
            .stream
            .read_buf(&mut (&mut self.input).limit(bytes_max))
            .await?;
        self.is_filled = bytes == bytes_max;
        self.has_new_input |= bytes > 0;
        Ok(bytes > 0)
    }

    /// Reads any pipelined input that has already arrived, without blocking. Does nothing if no
    /// memory can be reserved for the input.
    pub(super) fn read_rest(&mut self) -> io::Result<()> {
        if self.is_filled
            && self.input.len() < BUFFER_BYTES_MAX
            && self.try_reserve(BUFFER_BYTES_MAX)
        {
            self.read_at_most(BUFFER_BYTES_MAX - self.input.len())
                .now_or_never()
                .transpose()?;
        }
        Ok(())
    }

    fn try_reserve(&mut self, bytes: usize) -> bool {
        self.limits.is_authenticated
            && self
                .tenant
                .bodies
                .try_count(self.permit.get_or_insert_default(), bytes)
    }

    /// Reserves memory for the input buffer, plus `taken` bytes for commands that are already
    /// parsed.
    ///
    /// # Errors
    /// Fails if the shared memory budget for large requests is exhausted.
    pub(super) async fn count(&mut self, taken: usize) -> Result<(), NodeError> {
        let bytes = self.input.len() + self.parser.overhead_bytes() + taken;
        if bytes > UNCOUNTED_BYTES {
            self.tenant
                .bodies
                .count(self.permit.get_or_insert_default(), bytes, false)
                .await?;
        }
        Ok(())
    }

    /// Releases the memory of the commands that have completed. `taken` is the size of the
    /// connection's transaction in bytes. Returns whether there was any.
    pub(super) fn shrink(&mut self, taken: usize) -> bool {
        let Some(permit) = &mut self.permit else {
            return false;
        };
        let bytes = self.input.len() + self.parser.overhead_bytes() + taken;
        if bytes <= SMALL_VALUE_BYTES {
            self.permit = None;
        } else if !self.tenant.bodies.shrink(permit, bytes) {
            return false;
        }
        self.input = BytesMut::from(&self.input[..]);
        true
    }

    /// Whether the connection holds memory that the clients of other API keys may be waiting for.
    pub(super) fn has_overdraft(&self) -> bool {
        self.permit.as_ref().is_some_and(BodyPermit::is_unbounded)
    }

    /// Buffers a reply, and flushes if the buffer is full.
    pub(super) async fn send(
        &mut self,
        reply: &Reply,
        resp_version: RespVersion,
    ) -> io::Result<()> {
        if let Some(elements) = self.output.begin(reply, resp_version) {
            // Boxed to keep the fast path's future small.
            Box::pin(self.send_elements(SmallVec::from([elements]), resp_version)).await?;
        }
        if self.is_output_full() {
            self.flush().await
        } else {
            Ok(())
        }
    }

    /// Like `send`, for a message to a subscriber.
    pub(super) async fn push(
        &mut self,
        elements: &[Reply],
        resp_version: RespVersion,
    ) -> io::Result<()> {
        self.output.begin_push(elements.len(), resp_version);
        self.send_elements(SmallVec::from([Elements::Replies(elements)]), resp_version)
            .await
    }

    /// Flushes between elements, so that a large reply is never buffered in full. For example,
    /// `MGET k k k ...` can produce a huge reply from a single stored value.
    async fn send_elements(
        &mut self,
        mut remainder: Remainder<'_>,
        resp_version: RespVersion,
    ) -> io::Result<()> {
        while !remainder.is_empty() && !self.is_disconnected {
            if self.is_output_full() {
                self.flush().await?;
                self.turn().await;
            }
            self.output.resume(&mut remainder, resp_version);
        }
        Ok(())
    }

    /// Whether the output must be flushed before more replies are added. Without memory, it stays
    /// small.
    fn is_output_full(&mut self) -> bool {
        match self.output.copied_bytes() {
            Some(..=UNCOUNTED_BYTES) => false,
            Some(..=OUTPUT_BYTES_MAX) => !self
                .tenant
                .bodies
                .buffers
                .try_charge(&mut self.output_permit, BUFFER_BYTES_MAX),
            _ => true,
        }
    }

    /// Sends all buffered replies.
    ///
    /// It is not an error if the client has gone, because the writes that it has sent must still
    /// run.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() && !self.is_disconnected {
            let written = match poll_fn(|cx| Poll::Ready(self.poll_write(cx))).await {
                Poll::Ready(written) => written,
                // Boxed to keep the fast path's future small.
                Poll::Pending => {
                    self.client.state.lock().buffers.blocked =
                        self.output.slices().map(|slice| slice.len()).sum();
                    let written = Box::pin(self.write_blocked()).await;
                    self.client.state.lock().buffers.blocked = 0;
                    written
                }
            };

            match written {
                Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => {
                    self.is_disconnected = true;
                }
                written => written?,
            }
        }

        self.output_permit = MemoryPermit::default();
        if self.is_disconnected {
            self.output = Output::default();
            return Ok(());
        }
        self.stream.flush().await
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let slices: SmallVec<IoSlice<'_>, 16> = self.output.slices().take(16).collect();
        let stream = Pin::new(&mut self.stream);
        let written = match &slices[..] {
            [only] => ready!(stream.poll_write(cx, only))?,
            several => ready!(stream.poll_write_vectored(cx, several))?,
        };
        drop(slices);
        self.output.advance(written);
        Poll::Ready(if written == 0 {
            Err(io::ErrorKind::WriteZero.into())
        } else {
            Ok(())
        })
    }

    /// Waits until some output has been written. Keeps reading meanwhile, to avoid a deadlock: many
    /// clients write a whole pipeline before they read any replies. If it does not fit in memory,
    /// it is shed.
    async fn write_blocked(&mut self) -> io::Result<()> {
        let (mut stalled, mut expects_input) =
            (pin!(sleep(SHED_AFTER)), self.limits.is_authenticated);
        loop {
            let may_read = expects_input
                && (self.shed.is_some() || self.try_reserve(self.input.len() + SMALL_VALUE_BYTES));
            let progress = poll_fn(|cx| match self.poll_write(cx) {
                Poll::Ready(written) => Poll::Ready(written.map(|()| Progress::Written)),
                Poll::Pending if may_read => pin!(self.read_at_most(SMALL_VALUE_BYTES))
                    .poll(cx)
                    .map_ok(|has_more| Progress::Read { is_eof: !has_more }),
                Poll::Pending if expects_input => {
                    stalled.as_mut().poll(cx).map(|()| Ok(Progress::None))
                }
                Poll::Pending => Poll::Pending,
            });

            match progress.await? {
                Progress::Written => return Ok(()),
                Progress::Read { is_eof } => expects_input = !is_eof,
                // A client whose input has all been read is slow, but is not waiting for this node.
                Progress::None if self.try_reserve(self.input.len() + SMALL_VALUE_BYTES) => {}
                Progress::None => match self
                    .read_at_most(UNCOUNTED_BYTES)
                    .now_or_never()
                    .transpose()?
                {
                    None => stalled.set(sleep(SHED_AFTER)),
                    Some(false) => expects_input = false,
                    Some(true) => self.shed = Some(Shed::default()),
                },
            }

            if let Some(shed) = &mut self.shed {
                shed.discard(&mut self.parser, &mut self.input, self.limits);
            }
            self.turn().await;
        }
    }

    /// Waits until the client has gone. Never returns if there is no memory to read its remaining
    /// input.
    pub(super) async fn until_gone(&mut self) {
        if !self.is_disconnected && !self.has_canceled {
            sleep_until(
                *self
                    .cancel_at
                    .get_or_insert_with(|| Instant::now() + CANCEL_AFTER),
            )
            .await;
        }
        if self.read_ahead().await == InputEnd::NoMemory {
            pending::<()>().await;
        }
    }

    /// Buffers the commands after the present one, to learn when the client has gone.
    pub(super) async fn read_ahead(&mut self) -> InputEnd {
        while !self.is_disconnected && !self.has_canceled {
            if self.input.len() >= UNCOUNTED_BYTES
                && !self.try_reserve(self.input.len() + UNCOUNTED_BYTES)
            {
                return InputEnd::NoMemory;
            }
            self.has_canceled = !matches!(self.read_at_most(UNCOUNTED_BYTES).await, Ok(true));
        }
        InputEnd::Closed
    }

    /// Sends all buffered replies and closes the connection, lingering briefly so that the client
    /// can read them.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.limits = CommandLimits::UNAUTHENTICATED;
        self.flush().await?;
        (self.input, self.permit) = (BytesMut::new(), None);
        send_and_close(&mut self.stream, b"").await;
        Ok(())
    }
}
