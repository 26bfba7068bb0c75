//! The read and write buffers of a connection. Frames are sent as plaintext or, on an encrypted link, in
//! encrypted records.
//!
//! In this module, a *record* is a unit of encryption, as in TLS. It consists of the ciphertext length (u32,
//! little-endian), the ciphertext and an authentication tag. To amortize the cost of encryption, frames that
//! are written together share a record until it reaches [`RECORD_BYTES`]. Frames are encrypted, decrypted and
//! parsed in place.
//!
//! Invariant: a frame never spans records, and no frame is decoded before its whole record has been
//! authenticated.

#[cfg(test)]
mod tests;

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_security::{Decryptor, Encryptor, TAG_BYTES};
use shoal_types::UptimeMs;
use shoal_types::wire::Values;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::frame::{self, Frame, FrameError, HEADER_BYTES, Tag};
use super::transit::Transit;

/// Size of the length prefix of an encrypted record.
const LENGTH_BYTES: usize = 4;
/// Once an encrypted record reaches this size, no more frames are added to it. The limit exists because the
/// receiver must buffer a whole record before decrypting it.
const RECORD_BYTES: usize = 64 << 10;

/// A queue of frames waiting to be written. Large values are queued by reference instead of being copied.
#[derive(Debug)]
pub(super) struct Outbox {
    /// The queued large frames, in order. A frame is large if its values add up to more than `RECORD_BYTES`.
    large: Vec<LargeFrame>,
    large_bytes: usize,
    /// The small frames that were queued after the last frame in `large`.
    rest: Records,
    is_encrypted: bool,
}

#[derive(Debug)]
struct LargeFrame {
    /// Holds the preceding small frames, followed by this frame. This frame's values are kept in `values`.
    records: Records,
    values: Values,
}

/// A buffer of encoded frames. On an encrypted link, the frames are grouped into TLS-style records.
#[derive(Debug, Default)]
struct Records {
    bytes: BytesMut,
    /// The offset in `bytes` of the unfinished record, if there is one. New frames are appended to this
    /// record.
    open_record: Option<usize>,
}

impl Outbox {
    pub(super) fn new(is_encrypted: bool) -> Outbox {
        Outbox { large: Vec::new(), large_bytes: 0, rest: Records::default(), is_encrypted }
    }

    pub(super) fn len(&self) -> usize {
        self.large_bytes + self.rest.bytes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Encodes `message` as a frame and queues it, with `now` as its send time. Returns `false` and queues
    /// nothing if [`frame::encode`] fails.
    pub(super) fn push<T: Serialize + DeserializeOwned>(
        &mut self,
        tag: Tag,
        message: &T,
        now: UptimeMs,
        bytes_max: usize,
    ) -> bool {
        let Records { bytes, open_record } = &mut self.rest;
        let start = bytes.len();
        if self.is_encrypted && open_record.is_none() {
            *open_record = Some(start);
            bytes.put_bytes(0, LENGTH_BYTES);
        }
        let values = frame::encode(bytes, tag, message, now, bytes_max);
        let value_bytes: usize = values.iter().flatten().map(Bytes::len).sum();
        let record_bytes = bytes.len() - open_record.unwrap_or(start) + value_bytes;
        let Some(values) = values.filter(|_| u32::try_from(record_bytes).is_ok()) else {
            bytes.truncate(start);
            *open_record = open_record.filter(|record| *record < start);
            return false;
        };
        if value_bytes > RECORD_BYTES {
            self.large_bytes += bytes.len() + value_bytes;
            self.large.push(LargeFrame { records: std::mem::take(&mut self.rest), values });
            return true;
        }
        values.iter().for_each(|value| bytes.put_slice(value));
        if record_bytes >= RECORD_BYTES {
            self.rest.finish();
        }
        true
    }

    /// Writes all queued frames. Call [`Outbox::clear`] before pushing more.
    ///
    /// # Errors
    /// Fails on an I/O or encryption error. The connection must then be closed.
    pub(super) async fn write_to(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        mut encryptor: Option<&mut Encryptor>,
    ) -> io::Result<()> {
        for LargeFrame { mut records, values } in self.large.drain(..) {
            if let Some(encryptor) = encryptor.as_deref_mut() {
                records.bytes.reserve(values.iter().map(Bytes::len).sum::<usize>() + TAG_BYTES);
                values.iter().for_each(|value| records.bytes.put_slice(value));
                drop(values);
                stream.write_all(records.encrypt(encryptor)?).await?;
                continue;
            }
            // Coalesce small values into one write.
            let mut bytes = records.bytes;
            for value in values {
                if bytes.len() + value.len() > RECORD_BYTES {
                    stream.write_all(&bytes).await?;
                    bytes.clear();
                }
                if value.len() > RECORD_BYTES {
                    stream.write_all(&value).await?;
                } else {
                    bytes.put_slice(&value);
                }
            }
            stream.write_all(&bytes).await?;
        }
        if let Some(encryptor) = encryptor {
            self.rest.encrypt(encryptor)?;
        }
        stream.write_all(&self.rest.bytes).await?;
        // Flush explicitly, because a TLS stream buffers writes.
        stream.flush().await
    }

    /// Drops all frames, and shrinks the buffer if it has grown unusually large.
    pub(super) fn clear(&mut self) {
        self.large.clear();
        self.large_bytes = 0;
        self.rest.open_record = None;
        self.rest.bytes.clear();
        if self.rest.bytes.capacity() > 1 << 20 {
            self.rest.bytes = BytesMut::with_capacity(16 << 10);
        }
    }
}

impl Records {
    /// Finishes the open record: fills in its length prefix and reserves space for its authentication tag.
    fn finish(&mut self) {
        if let Some(start) = self.open_record.take() {
            let length = (self.bytes.len() - start - LENGTH_BYTES) as u32;
            self.bytes[start..][..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
            self.bytes.put_bytes(0, TAG_BYTES);
        }
    }

    /// Encrypts all records in place.
    fn encrypt(&mut self, encryptor: &mut Encryptor) -> io::Result<&[u8]> {
        self.finish();
        let mut rest = &mut self.bytes[..];
        while let Some((length, tail)) = rest.split_first_chunk_mut::<LENGTH_BYTES>() {
            let (record, tail) = tail.split_at_mut(u32::from_le_bytes(*length) as usize);
            let (tag, tail) = tail.split_at_mut(TAG_BYTES);
            tag.copy_from_slice(&encryptor.encrypt(*length, record).map_err(io::Error::other)?);
            rest = tail;
        }
        Ok(&self.bytes)
    }
}

/// Decodes frames from received bytes.
pub(super) struct Inbox {
    decryptor: Option<Decryptor>,
    /// The number of bytes at the front of the read buffer that are decrypted but not yet decoded.
    decrypted_bytes: usize,
    bytes_max: usize,
    transit: Transit,
}

impl Inbox {
    /// Creates an inbox that accepts frames of up to `bytes_max` bytes.
    pub(super) fn new(decryptor: Option<Decryptor>, bytes_max: usize) -> Inbox {
        Inbox { decryptor, decrypted_bytes: 0, bytes_max, transit: Transit::default() }
    }

    /// Removes and decodes the first frame in `buffer`. If the frame is incomplete, reserves space for the
    /// missing bytes and returns `None`. Pass the time of the last socket read as `now`.
    pub(super) fn next<T: DeserializeOwned>(
        &mut self,
        buffer: &mut BytesMut,
        now: UptimeMs,
    ) -> Result<Option<Frame<T>>, FrameError> {
        self.transit.now = now;
        if self.decryptor.is_none() {
            return frame::decode(buffer, self.bytes_max, &mut self.transit);
        }
        if self.decrypted_bytes == 0 && !self.decrypt(buffer)? {
            return Ok(None);
        }
        let frame = frame::take(buffer, self.decrypted_bytes, self.bytes_max, &mut self.transit);
        let Ok(Some(Frame { bytes, .. })) = &frame else { return frame.and(Err(FrameError::Truncated)) };
        self.decrypted_bytes -= bytes;
        if self.decrypted_bytes == 0 {
            buffer.advance(TAG_BYTES);
        }
        frame
    }

    /// Decrypts the first record in place and strips its length prefix. Returns false if the record is
    /// incomplete.
    fn decrypt(&mut self, buffer: &mut BytesMut) -> Result<bool, FrameError> {
        let (Some(decryptor), Some(length)) = (&mut self.decryptor, buffer.first_chunk().copied()) else {
            return Ok(false);
        };
        let (bytes, max) =
            (u32::from_le_bytes(length) as usize, RECORD_BYTES + HEADER_BYTES + self.bytes_max);
        if bytes > max {
            return Err(FrameError::TooLarge { bytes, max });
        }
        let record = LENGTH_BYTES..LENGTH_BYTES + bytes + TAG_BYTES;
        if buffer.len() < record.end {
            frame::reserve(buffer, record.end);
            return Ok(false);
        }
        decryptor.decrypt(length, &mut buffer[record])?;
        buffer.advance(LENGTH_BYTES);
        self.decrypted_bytes = bytes;
        Ok(true)
    }
}
