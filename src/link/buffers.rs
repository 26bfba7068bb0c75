//! The read and write buffers of a connection.
//!
//! An encrypted link carries the same stream of frames as any other, cut into Noise messages
//! without regard to frame boundaries. Invariant: no byte is decoded before it has been
//! authenticated.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_security::{Decryptor, Encryptor};
use shoal_types::UptimeMs;
use shoal_types::wire::Values;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::config::BULK_BYTES;
use super::frame::{self, Frame, FrameError, READ_BYTES_MIN, Tag};
use super::memory::{Flow, FrameMemory, Reservation};
use super::transit::Transit;

/// The size of a full batch of frames. A node has several queues for each peer.
const BATCH_BYTES: usize = 256 << 10;

/// A queue of frames waiting to be written. Large values are queued by reference instead of being
/// copied.
#[derive(Clone, Debug, Default)]
pub(super) struct FrameQueue {
    /// The queued large frames, in order. A frame is large if its values add up to more than
    /// `BULK_BYTES`.
    large: Vec<LargeFrame>,
    large_bytes: usize,
    /// The small frames that were queued after the last frame in `large`.
    rest: BytesMut,
}

#[derive(Debug, Clone)]
struct LargeFrame {
    /// Holds the preceding small frames, followed by this frame. This frame's values are kept in
    /// `values`.
    bytes: BytesMut,
    values: Values,
}

impl FrameQueue {
    pub(super) fn len(&self) -> usize {
        self.large_bytes + self.rest.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the frames should be written before more are queued.
    pub(super) fn is_full(&self) -> bool {
        self.len() >= BATCH_BYTES
    }

    /// Encodes `message` as a frame and queues it, with `now` as its send time. Returns `false` and
    /// queues nothing if [`frame::encode`] fails.
    pub(super) fn push<T: Serialize + DeserializeOwned>(
        &mut self,
        tag: Tag,
        message: &T,
        now: UptimeMs,
        bytes_max: usize,
    ) -> bool {
        let Some(values) = frame::encode(&mut self.rest, tag, message, now, bytes_max) else {
            return false;
        };
        let value_bytes: usize = values.iter().map(Bytes::len).sum();
        if value_bytes > BULK_BYTES {
            self.large_bytes += self.rest.len() + value_bytes;
            self.large.push(LargeFrame {
                bytes: std::mem::take(&mut self.rest),
                values,
            });
        } else {
            for value in &values {
                self.rest.put_slice(value);
            }
        }
        true
    }

    /// Writes all queued frames. Call [`FrameQueue::clear`] before pushing more.
    ///
    /// # Errors
    /// Fails on an I/O or encryption error. The connection must then be closed.
    pub(super) async fn write_to(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        mut encryptor: Option<&mut Encryptor>,
    ) -> io::Result<()> {
        for LargeFrame { mut bytes, values } in self.large.drain(..) {
            // Coalesce small values into one write.
            for value in values {
                if bytes.len() + value.len() > BULK_BYTES {
                    write(stream, encryptor.as_deref_mut(), &bytes).await?;
                    bytes.clear();
                }
                if value.len() > BULK_BYTES {
                    write(stream, encryptor.as_deref_mut(), &value).await?;
                } else {
                    bytes.put_slice(&value);
                }
            }
            write(stream, encryptor.as_deref_mut(), &bytes).await?;
        }
        write(stream, encryptor, &self.rest).await?;
        // Flush explicitly, because a TLS stream buffers writes.
        stream.flush().await
    }

    /// Drops all frames, and shrinks the buffer if it has grown unusually large.
    pub(super) fn clear(&mut self) {
        self.large.clear();
        self.large_bytes = 0;
        self.rest.clear();
        if self.rest.capacity() > BULK_BYTES {
            self.rest = BytesMut::with_capacity(16 << 10);
        }
    }
}

async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    encryptor: Option<&mut Encryptor>,
    bytes: &[u8],
) -> io::Result<()> {
    let Some(encryptor) = encryptor else {
        return stream.write_all(bytes).await;
    };
    for plaintext in bytes.chunks(Encryptor::PLAINTEXT_BYTES_MAX) {
        stream
            .write_all(encryptor.encrypt(plaintext).map_err(io::Error::other)?)
            .await?;
    }
    Ok(())
}

/// Decodes frames from received bytes.
pub(super) struct Inbox {
    decryptor: Option<Decryptor>,
    /// Bytes that are decrypted but not yet decoded.
    plaintext: BytesMut,
    bytes_max: usize,
    transit: Transit,
    flow: Option<Flow>,
    /// The memory of the frame that is arriving.
    arriving: Reservation,
    /// The memory of the frame that was decoded last.
    decoded: Option<Reservation>,
}

impl Inbox {
    /// Creates an inbox that accepts frames of up to `bytes_max` bytes. Large ones wait for the
    /// window of `flow`.
    pub(super) fn new(
        decryptor: Option<Decryptor>,
        bytes_max: usize,
        memory: FrameMemory,
        flow: Option<Flow>,
    ) -> Inbox {
        let (arriving, transit) = (Reservation::new(memory), Transit::default());
        Inbox {
            decryptor,
            plaintext: BytesMut::new(),
            bytes_max,
            transit,
            flow,
            arriving,
            decoded: None,
        }
    }

    /// Takes the memory of the frame that [`Inbox::next`] has just returned. Its next call releases
    /// it otherwise.
    pub(super) fn take_reservation(&mut self) -> Option<Reservation> {
        self.decoded.take()
    }

    /// Returns whether a part of a frame has been received, here or in `buffer`.
    pub(super) fn is_mid_frame(&self, buffer: &[u8]) -> bool {
        !buffer.is_empty() || !self.plaintext.is_empty()
    }

    /// Removes and decodes the first frame in `buffer`. Returns `None` if the frame is incomplete
    /// or has not been admitted. Pass the time of the last socket read as `now`.
    pub(super) fn next<T: DeserializeOwned>(
        &mut self,
        buffer: &mut BytesMut,
        now: UptimeMs,
    ) -> Result<Option<Frame<T>>, FrameError> {
        self.transit.now = now;
        self.decoded = None;
        loop {
            let received = if self.decryptor.is_some() {
                &mut self.plaintext
            } else {
                &mut *buffer
            };
            if let Some((bytes, sent_ms)) = frame::peek(received) {
                if let Some(flow) = self.flow {
                    self.arriving.enter(flow, bytes);
                }
                if self.arriving.waiting().is_some() {
                    // Record the header's arrival, or the wait could be taken for the connection's
                    // normal latency.
                    self.transit.delay_ms(sent_ms);
                    return Ok(None);
                }
                if let Some(ticket) = self.arriving.ticket() {
                    ticket.advance(received.len());
                }

                let frame = frame::decode(received, self.bytes_max, &mut self.transit)?;
                self.arriving.resize(if frame.is_some() {
                    bytes
                } else {
                    bytes.min(received.capacity())
                });
                if frame.is_some() {
                    self.decoded = self.arriving.take();
                    return Ok(frame);
                }
            }

            let Some(decryptor) = &mut self.decryptor else {
                return Ok(None);
            };
            if !decryptor.decrypt(buffer, &mut self.plaintext)? {
                return Ok(None);
            }
        }
    }

    /// Waits until [`Inbox::next`] can make progress. Returns the number of bytes read into
    /// `buffer`, or `None` at the end of the stream. Reads nothing if the next frame was waiting
    /// for admission. This is cancel safe.
    pub(super) async fn receive(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut BytesMut,
    ) -> io::Result<Option<usize>> {
        if let Some(ticket) = self.arriving.waiting() {
            ticket.admitted().await;
            return Ok(Some(0));
        }
        // Decoding a large value replaces `buffer` with a new one, which may have no spare
        // capacity.
        buffer.reserve(READ_BYTES_MIN);
        Ok(Some(stream.read_buf(buffer).await?).filter(|bytes| *bytes > 0))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use serde::Deserialize;

    use super::*;
    use crate::fuzz::ciphers;

    #[derive(Serialize, Deserialize)]
    struct Message(#[serde(with = "shoal_types::wire::value")] Bytes);

    const NOW: UptimeMs = UptimeMs(1);
    const BYTES_MAX: usize = 1 << 20;

    #[test]
    fn encrypted_frames_round_trip_with_any_fragmentation() {
        let values = [1, 0, 3 * BULK_BYTES, 2, BULK_BYTES, BULK_BYTES, 3]
            .map(|bytes| Bytes::from(vec![7; bytes]));
        let oversized = Message(vec![7; BYTES_MAX].into());
        for step in [1, 1000, BYTES_MAX] {
            let ((mut encryptor, decryptor), mut queue, mut sent) =
                (ciphers(), FrameQueue::default(), Vec::new());
            for value in &values {
                assert!(queue.push(Tag::for_reply(1), &Message(value.clone()), NOW, BYTES_MAX));
                assert!(!queue.push(Tag::for_reply(2), &oversized, NOW, BYTES_MAX));
            }

            queue
                .write_to(&mut sent, Some(&mut encryptor))
                .now_or_never()
                .unwrap()
                .unwrap();

            let (mut inbox, mut buffer) = (
                Inbox::new(Some(decryptor), BYTES_MAX, FrameMemory::default(), None),
                BytesMut::new(),
            );
            let mut received = Vec::new();
            for bytes in sent.chunks(step) {
                buffer.extend_from_slice(bytes);
                while let Some(frame) = inbox.next::<Message>(&mut buffer, NOW).unwrap() {
                    received.push(frame.message.0);
                }
            }

            assert!(
                received == values && !inbox.is_mid_frame(&buffer),
                "{step} bytes at a time"
            );
        }
    }
}
