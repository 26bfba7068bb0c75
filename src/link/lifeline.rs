//! Lifelines: connections whose orderly end proves that the process at the other end has died.
//!
//! The node that dials only writes, and never closes the connection in an orderly way. So a FIN
//! comes from its kernel, after the process has ended. Resets and timeouts prove nothing.
//!
//! Invariant: if the receiver gets a FIN, it has every message for which [`Lifeline::write`] has
//! returned. While the kernel lacks a part of one, the end of the process resets the connection.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_runtime::{NodeClock, set_reset_on_close, socket_addresses};
use shoal_security::{Encryptor, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::buffers::{FrameQueue, Inbox};
use super::config::LinkConfig;
use super::error::LinkError;
use super::frame::{FrameError, Tag};
use super::handshake::Ciphers;
use super::identity::Target;
use super::memory::FrameMemory;
use super::message::Lane;
use super::upgrade::upgrade_as;

/// The value of [`Lane::HEADER`] in the upgrade request of a lifeline.
pub const LIFELINE: &str = "lifeline";
/// The largest message, and the most that may wait for the kernel.
const BYTES_MAX: usize = 8 << 20;

/// The dialing end of a lifeline. Dropping it resets the connection.
pub struct Lifeline {
    writer: Mutex<Writer>,
    clock: NodeClock,
}

struct Writer {
    stream: Stream,
    encryptor: Option<Encryptor>,
    /// What the kernel has not taken yet.
    unsent: BytesMut,
    /// Whether the end of this process sends a FIN.
    is_armed: bool,
    /// Why it never will again.
    failure: Option<io::ErrorKind>,
    /// The task in [`Lifeline::maintain`].
    waker: Waker,
}

/// Why a lifeline has ended without a proof. Its node may still run.
#[derive(Debug, thiserror::Error)]
pub enum NoProof {
    /// A proxy closes its connections whenever it likes.
    #[error(
        "the connection from {claimed} arrives from {seen}, so it passes through NAT or a proxy, and cannot prove a death"
    )]
    Translated {
        /// The dialer's address, according to the dialer.
        claimed: SocketAddr,
        /// The same, according to this node.
        seen: SocketAddr,
    },
    /// The connection was reset, or has timed out.
    #[error("connection failed: {0}")]
    Broken(#[from] io::Error),
    /// The dialer has sent something else than messages.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The connection has ended within a message.
    #[error("peer closed the connection mid-frame")]
    Truncated,
}

impl Lifeline {
    /// Opens a lifeline to `target`.
    ///
    /// # Errors
    /// Like any link.
    pub async fn connect(target: Target<'_>, config: &LinkConfig) -> Result<Lifeline, LinkError> {
        let upgraded = upgrade_as(target, Lane::Control, LIFELINE, config).await?;
        let addresses = socket_addresses(upgraded.stream.tcp())
            .map_err(|error| LinkError::unreachable(target.address, error.to_string()))?;

        let lifeline = Lifeline {
            writer: Mutex::new(Writer {
                stream: upgraded.stream,
                encryptor: upgraded.ciphers.map(|(encryptor, _)| encryptor),
                unsent: BytesMut::new(),
                is_armed: true,
                failure: None,
                waker: Waker::noop().clone(),
            }),
            clock: config.clock.clone(),
        };
        lifeline.write(&addresses);
        Ok(lifeline)
    }

    /// Writes a message without waiting. From now on, a FIN follows it.
    pub fn write<M: Serialize + DeserializeOwned>(&self, message: &M) {
        Lifeline::write_to_all(&[self], message);
    }

    /// Does the same for each of `lines`, and encodes the message only once.
    pub fn write_to_all<M: Serialize + DeserializeOwned>(lines: &[&Lifeline], message: &M) {
        let Some(now) = lines.first().map(|line| line.clock.uptime_ms()) else {
            return;
        };
        let mut frame = FrameQueue::default();
        let fits = frame.push(Tag::default(), message, now, BYTES_MAX);
        for line in lines {
            line.write_frame(frame.clone(), fits);
        }
    }

    fn write_frame(&self, mut frame: FrameQueue, fits: bool) {
        let writer = &mut *self.writer.lock();
        let mut bytes = Vec::new();
        let encoded = frame
            .write_to(&mut bytes, writer.encryptor.as_mut())
            .now_or_never();
        if !fits || !matches!(encoded, Some(Ok(()))) || writer.unsent.len() > BYTES_MAX {
            return writer.fail(io::ErrorKind::OutOfMemory);
        }

        writer.unsent.extend_from_slice(&bytes);
        let waker = writer.waker.clone();
        writer.flush(&mut Context::from_waker(&waker));
    }

    /// Ends the lifeline for good, so that the end of this process proves nothing.
    pub fn reset(&self) {
        self.writer.lock().fail(io::ErrorKind::ConnectionAborted);
    }

    /// Passes the rest of the messages to the kernel as it gets room. Returns when the lifeline has
    /// broken, so that the caller can dial again. Only one task may use this.
    pub async fn maintain(&self) -> io::Error {
        poll_fn(|context| {
            let writer = &mut *self.writer.lock();
            writer.waker.clone_from(context.waker());
            writer.flush(context);

            // The receiver never writes, so whatever a read returns is the end.
            let mut byte = [0];
            let read =
                Pin::new(&mut writer.stream).poll_read(context, &mut ReadBuf::new(&mut byte));
            if let Poll::Ready(result) = read {
                writer.fail(
                    result.map_or_else(|error| error.kind(), |()| io::ErrorKind::ConnectionAborted),
                );
            }
            writer
                .failure
                .map_or(Poll::Pending, |kind| Poll::Ready(kind.into()))
        })
        .await
    }
}

impl Drop for Lifeline {
    fn drop(&mut self) {
        self.reset();
    }
}

impl Writer {
    /// Writes as much as the kernel takes, and arms the lifeline only if that is all.
    fn flush(&mut self, context: &mut Context<'_>) {
        if self.failure.is_some() {
            return;
        }
        match self.poll_write_all(context) {
            Poll::Ready(Ok(())) => self.set_armed(true),
            Poll::Ready(Err(error)) => self.fail(error.kind()),
            Poll::Pending => self.set_armed(false),
        }
    }

    fn poll_write_all(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        // A TLS stream has a buffer of its own.
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn fail(&mut self, kind: io::ErrorKind) {
        self.set_armed(false);
        self.unsent = BytesMut::new();
        if self.failure.is_none() {
            self.failure = Some(kind);
            self.waker.wake_by_ref();
        }
    }

    fn set_armed(&mut self, is_armed: bool) {
        // This fails only for a connection that has ended, and so sends no FIN.
        if self.is_armed != is_armed && set_reset_on_close(self.stream.tcp(), !is_armed).is_ok() {
            self.is_armed = is_armed;
        }
    }
}

/// Reads a lifeline that another node has dialed, and passes each message to `receive`. Returns
/// `Ok` if it ends with a FIN: that node has then died, and has made no vote after the last message.
///
/// `buffered` holds the bytes that were received with the upgrade request, and `ciphers` come from
/// the handshake.
///
/// # Errors
/// See [`NoProof`].
pub async fn watch_lifeline<M: DeserializeOwned>(
    mut stream: Stream,
    mut buffered: BytesMut,
    ciphers: Ciphers,
    config: &LinkConfig,
    mut receive: impl FnMut(M),
) -> Result<(), NoProof> {
    let (here, there) = socket_addresses(stream.tcp())?;
    let decryptor = ciphers.map(|(_, decryptor)| decryptor);
    let mut inbox = Inbox::new(decryptor, BYTES_MAX, FrameMemory::default(), None);
    let now = || config.clock.uptime_ms();

    let (claimed, dialed): (SocketAddr, SocketAddr) = loop {
        if let Some(frame) = inbox.next(&mut buffered, now())? {
            break frame.message;
        }
        if !read_more(&mut inbox, &mut stream, &mut buffered).await? {
            return Err(NoProof::Truncated);
        }
    };
    if (claimed, dialed) != (there, here) {
        return Err(NoProof::Translated {
            claimed,
            seen: there,
        });
    }

    loop {
        while let Some(frame) = inbox.next(&mut buffered, now())? {
            receive(frame.message);
        }
        if !read_more(&mut inbox, &mut stream, &mut buffered).await? {
            break;
        }
    }
    if inbox.is_mid_frame(&buffered) {
        return Err(NoProof::Truncated);
    }

    // The kernel reports a reset only once, and later reads are empty too. But only a FIN leaves the
    // socket connected.
    socket_addresses(stream.tcp())?;
    Ok(())
}

/// Returns `false` at the end of the stream. A process that dies sends no TLS `close_notify`.
async fn read_more(
    inbox: &mut Inbox,
    stream: &mut Stream,
    buffer: &mut BytesMut,
) -> io::Result<bool> {
    match inbox.receive(stream, buffer).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|bytes| bytes.is_some()),
    }
}
