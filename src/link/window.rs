//! Flow control across connections: limits how many bytes of large frames a node receives at once.
//!
//! A connection is not read while its next frame waits for room in a window, so TCP holds back the sender.
//!
//! Invariant: frames are admitted in arrival order, and one that stops arriving leaves after [`STALL_TIMEOUT`].

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use shoal_runtime::spawn;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// An admitted frame makes way for the others if its next [`PROGRESS_BYTES`] take this long to arrive.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);
const PROGRESS_BYTES: usize = 1 << 20;
/// A window is divided into this many permits, so that its size can change while they are held.
const PERMITS: usize = 1024;

/// A limit on the total size of the admitted frames. A frame that exceeds it is admitted alone.
pub(super) struct Window {
    bytes: AtomicUsize,
    permits: Arc<Semaphore>,
}

/// A frame's place in a window or in its queue. It is released on drop.
pub(super) struct Ticket {
    /// `None` once the frame is admitted.
    admission: Option<oneshot::Receiver<()>>,
    /// How many times [`PROGRESS_BYTES`] have arrived, or `None` after [`Ticket::keep`].
    progress: watch::Sender<Option<usize>>,
    /// A task holds the permits, so that they time out even if the frame's connection is blocked.
    _holder: AbortOnDropHandle<()>,
}

impl Default for Window {
    fn default() -> Window {
        Window { bytes: usize::MAX.into(), permits: Arc::new(Semaphore::new(PERMITS)) }
    }
}

impl Window {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub(super) fn resize(&self, bytes: usize) {
        self.bytes.store(bytes, Relaxed);
    }

    /// Admits or queues a frame of `bytes` bytes.
    pub(super) fn enter(&self, bytes: usize) -> Ticket {
        let needed = bytes.saturating_mul(PERMITS).div_ceil(self.bytes().max(1)).min(PERMITS) as u32;
        let (permits, (admit, admission)) = (self.permits.clone(), oneshot::channel());
        let acquired = permits.clone().try_acquire_many_owned(needed).ok();
        let admission = acquired.is_none().then_some(admission);
        let (progress, mut watched) = watch::channel(Some(0));
        let holder = spawn(async move {
            let _held = match acquired {
                None => permits.acquire_many_owned(needed).await.ok(),
                acquired => acquired,
            };
            // Sending fails if the frame did not have to wait.
            let _ = admit.send(());
            while let Ok(Ok(())) = timeout(STALL_TIMEOUT, watched.changed()).await {}
            if watched.borrow().is_none() {
                std::future::pending::<()>().await;
            }
        });
        Ticket { admission, progress, _holder: AbortOnDropHandle::new(holder) }
    }
}

impl Ticket {
    /// Records that `bytes` bytes of the frame have arrived in total.
    pub(super) fn advance(&self, bytes: usize) {
        let steps = bytes / PROGRESS_BYTES;
        self.progress.send_if_modified(|progress| progress.replace(steps) != Some(steps));
    }

    /// Keeps the place of a complete frame until the ticket is dropped.
    pub(super) fn keep(&self) {
        self.progress.send_replace(None);
    }

    /// Returns whether the frame is queued, and [`Ticket::admitted`] has yet to return.
    pub(super) fn is_waiting(&self) -> bool {
        self.admission.is_some()
    }

    /// Waits until the frame is admitted. This is cancel safe.
    pub(super) async fn admitted(&mut self) {
        if let Some(admission) = &mut self.admission {
            // Receiving fails only if the runtime is shutting down.
            let _ = admission.await;
            self.admission = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frames_wait_in_order_until_room_is_released_or_a_sender_stalls() {
        let (window, started) = (Window::default(), Instant::now());
        window.resize(1_000_000);
        let fitting = [window.enter(400_000), window.enter(400_000)];
        let mut oversized = window.enter(7_000_000);
        tokio::task::yield_now().await;
        let mut small = window.enter(100_000);
        assert!(!fitting.iter().any(Ticket::is_waiting) && oversized.is_waiting() && small.is_waiting());
        fitting.iter().for_each(Ticket::keep);
        assert!(timeout(3 * STALL_TIMEOUT, oversized.admitted()).await.is_err());
        drop(fitting);
        oversized.admitted().await;
        assert_eq!(started.elapsed(), 3 * STALL_TIMEOUT);
        for bytes in [PROGRESS_BYTES, 2 * PROGRESS_BYTES, 2 * PROGRESS_BYTES + 1] {
            sleep(STALL_TIMEOUT / 2).await;
            oversized.advance(bytes);
        }
        small.admitted().await;
        assert_eq!(started.elapsed(), 5 * STALL_TIMEOUT);
    }
}
