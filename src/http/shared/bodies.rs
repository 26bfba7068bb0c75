//! Reads a request body into one buffer, enforcing limits on size, time and memory.
//!
//! Invariants: an oversized body is discarded. A client cannot cause a large allocation just by
//! sending a large `Content-Length`.

use std::fmt;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::Body;
use hyper::header::CONTENT_LENGTH;
use smallvec::SmallVec;

use super::error::ApiError;
use crate::edge::{BodyLimiter, BodyPermit, UNCOUNTED_BYTES};
use crate::runtime::{MemoryPermit, SMALL_VALUE_BYTES};

/// Once this many bytes of a body have arrived, the buffer is grown to the full `Content-Length`.
const PREALLOCATE_AFTER_BYTES: usize = 512 << 10;

/// Returns how many bytes of an oversized body to read and discard before responding with 413.
fn drain_bytes_max(bytes_max: usize) -> usize {
    bytes_max.saturating_mul(4)
}

/// Reads a body of at most `bytes_max` bytes. The body counts against the memory limit until the
/// returned permit is dropped.
///
/// An oversized body is read to the end and discarded, because a client may not see the 413 until
/// it has finished sending. Bodies larger than four times `bytes_max` are not read to the end.
///
/// # Errors
/// 413 if the body is too large, 408 if it times out, 503 if the body memory limit is reached, 400
/// if it is truncated.
pub(crate) async fn read<B>(
    bodies: &BodyLimiter,
    headers: &HeaderMap,
    body: B,
    bytes_max: usize,
) -> Result<(Bytes, MemoryPermit), ApiError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: fmt::Display,
{
    let content_length = headers
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    if let Some(bytes) = content_length.filter(|bytes| *bytes > drain_bytes_max(bytes_max)) {
        bodies.count_too_large();
        return Err(too_large(bytes, bytes_max));
    }
    let reading = pin!(collect(bodies, content_length, body, bytes_max));
    bodies
        .with_timeout(reading)
        .await
        .unwrap_or_else(|| Err(ApiError::timeout("the request body")))
}

async fn collect<B>(
    bodies: &BodyLimiter,
    content_length: Option<usize>,
    mut body: B,
    bytes_max: usize,
) -> Result<(Bytes, MemoryPermit), ApiError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: fmt::Display,
{
    let mut frames = SmallVec::<Bytes, 2>::new();
    let mut rest = BytesMut::new();
    let mut bytes = 0;
    let mut permit = BodyPermit::default();
    let small_length = content_length.filter(|whole| *whole <= SMALL_VALUE_BYTES);
    // A small body arrives in one or two frames, and a copy before its end would hold it twice. Any
    // further frame could pin one more read buffer.
    let frames_max = if small_length.is_some() { 2 } else { 1 };

    while let Some(frame) = body.frame().await {
        let frame = frame
            .map_err(|error| ApiError::invalid(format!("incomplete request body: {error}")))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };

        bytes += data.len();
        if bytes > drain_bytes_max(bytes_max) {
            break;
        }
        if bytes > bytes_max {
            (frames, rest, permit) = Default::default();
            continue;
        }

        // A small body is charged whole. Otherwise, those of a burst would each hold a part of the
        // budget, and time out waiting for the rest.
        let charged = match small_length {
            Some(whole) if bytes > UNCOUNTED_BYTES => whole.max(bytes),
            _ => bytes,
        };
        bodies
            .count(&mut permit, charged, body.is_end_stream())
            .await?;
        if rest.is_empty() && frames.len() < frames_max {
            frames.push(data);
            continue;
        }

        if !frames.is_empty() {
            // For a small body, allocate the full `Content-Length` now. For a large body, allocate
            // only what has arrived, because the client may never send the rest.
            rest.reserve(small_length.unwrap_or(bytes));
            for frame in frames.drain(..) {
                rest.extend_from_slice(&frame);
            }
        }

        if let Some(whole) =
            content_length.filter(|whole| bytes >= PREALLOCATE_AFTER_BYTES && *whole <= bytes_max)
        {
            // Reserve the full `Content-Length` in one step. Growing the buffer by doubling could
            // make it twice as large as the body.
            rest.reserve(whole.saturating_sub(rest.len()));
        }
        rest.extend_from_slice(&data);
    }

    if bytes > bytes_max {
        bodies.count_too_large();
        return Err(too_large(content_length.unwrap_or(bytes), bytes_max));
    }

    let whole = match &mut frames[..] {
        [] => rest.freeze(),
        [only] => std::mem::take(only),
        both => both.concat().into(),
    };
    Ok((whole, permit.complete(bytes)))
}

pub(crate) fn too_large(bytes: usize, bytes_max: usize) -> ApiError {
    ApiError::too_large(format!(
        "payload too large: {bytes} bytes, limit is {bytes_max}"
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use futures_util::{FutureExt, StreamExt, stream};
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;
    use tokio::time::{sleep, timeout};

    use super::*;

    const LARGE: usize = 20 << 10;

    async fn read_whole<B>(bodies: &BodyLimiter, body: B) -> Result<Bytes, ApiError>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: fmt::Display,
    {
        let (bytes, held) = read(bodies, &HeaderMap::new(), body, 10 * LARGE).await?;
        Ok(held.attach_to(bytes))
    }

    /// A body of which two parts of 7 KiB arrive, a millisecond apart, and the rest never.
    fn two_parts() -> impl Body<Data = Bytes, Error = std::io::Error> + Unpin {
        let parts = stream::iter(0..2).then(|_| async {
            sleep(Duration::from_millis(1)).await;
            Ok(Frame::data(Bytes::from(vec![1; 7 << 10])))
        });
        StreamBody::new(Box::pin(parts.chain(stream::pending())))
    }

    #[tokio::test]
    async fn small_body_is_whole_in_any_number_of_frames() {
        let bodies = BodyLimiter::for_test(30 << 10, 30 << 10);
        let body = b"0123456789ab";
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, body.len().into())]);
        for frame_bytes in 1..=body.len() {
            let frames = body.chunks(frame_bytes).map(Bytes::from_static);
            let frames = frames.map(|data| Ok::<_, std::io::Error>(Frame::data(data)));
            let reading = read(&bodies, &headers, StreamBody::new(stream::iter(frames)), 99);
            assert_eq!(reading.await.unwrap().0, &body[..], "{frame_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn burst_of_small_bodies_fills_the_budget() {
        let bodies = BodyLimiter::for_test(30 << 10, 30 << 10);
        let headers = HeaderMap::from_iter([(CONTENT_LENGTH, (15 << 10).into())]);
        let burst = (0..8).map(|_| {
            let reading = read(&bodies, &headers, two_parts(), LARGE);
            timeout(Duration::from_secs(5), reading)
        });

        // Each account holds two, and the overdraft one.
        let results = join_all(burst).await;
        let still_read = results.iter().filter(|result| result.is_err());
        assert_eq!(still_read.count(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn body_that_outgrows_the_buffers_is_charged_once() {
        let bodies = BodyLimiter::for_test(LARGE, 12 << 10);
        let mut reading = pin!(read_whole(&bodies, two_parts()));
        assert!(timeout(Duration::from_secs(1), &mut reading).await.is_err());
        assert_eq!(bodies.reserved_bytes(), 14 << 10);
    }

    #[tokio::test(start_paused = true)]
    async fn small_body_is_counted_only_while_incomplete() {
        let bodies = BodyLimiter::for_test(2 * LARGE, 12 << 10);
        let chunk =
            |bytes: usize| Ok::<_, std::io::Error>(Frame::data(Bytes::from(vec![1; bytes])));
        let slow = || {
            let pending = stream::iter([chunk(12 << 10)]);
            StreamBody::new(pending.chain(stream::pending()))
        };

        // Start four incomplete bodies of 12 KiB each. The first fills the 12 KiB memory budget for
        // small bodies. The other three spill over into the 40 KiB budget for large bodies.
        let mut pending = Vec::from_iter((0..4).map(|_| Box::pin(read_whole(&bodies, slow()))));
        assert!(
            pending.iter_mut().all(|body| body.now_or_never().is_none()),
            "incomplete bodies should be pending"
        );
        let held = || {
            [
                bodies.buffers.reserved_bytes(),
                bodies.reserved_bytes() - bodies.buffers.reserved_bytes(),
            ]
            .map(|bytes| bytes >> 10)
        };
        assert_eq!(held(), [12, 36]);

        let whole = read_whole(&bodies, Full::new(Bytes::from(vec![1; 12 << 10]))).await;
        assert!(
            whole.is_ok(),
            "a fully received body should need no reservation"
        );

        // One body at a time may exceed the budget, so the fifth incomplete body is accepted. The
        // sixth waits briefly and is then rejected.
        let mut over_limit = Box::pin(read_whole(&bodies, slow()));
        assert!((&mut over_limit).now_or_never().is_none());
        assert_eq!(
            read_whole(&bodies, slow()).await.unwrap_err().code,
            "overloaded"
        );

        // Free some of the budget, then read a small chunked body. Its reservation should be
        // released once the stream ends.
        pending.pop();
        let chunked = StreamBody::new(stream::iter([chunk(12 << 10)]));
        let whole = read(&bodies, &HeaderMap::new(), chunked, LARGE)
            .await
            .unwrap();
        assert_eq!(
            held(),
            [12, 24],
            "a complete small body should not be counted"
        );

        drop((pending, over_limit, whole));
        assert_eq!(held(), [0, 0]);
    }
}
