//! Flow control across connections: limits how many bytes of large frames a node receives at once.
//!
//! A connection is not read while its next frame waits for room in a window, so TCP holds back the sender.
//!
//! Invariant: frames are admitted in arrival order, and none occupies a window for longer than [`HOLD_TIMEOUT`].

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use shoal_runtime::spawn;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// After this time, an admitted frame makes way for the others. Its sender may have stalled, or it may be a relayed
/// request that waits for the window of another relay.
const HOLD_TIMEOUT: Duration = Duration::from_millis(500);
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
        let holder = spawn(async move {
            let _held = match acquired {
                None => permits.acquire_many_owned(needed).await.ok(),
                acquired => acquired,
            };
            // Sending fails if the frame did not have to wait.
            let _ = admit.send(());
            sleep(HOLD_TIMEOUT).await;
        });
        Ticket { admission, _holder: AbortOnDropHandle::new(holder) }
    }
}

impl Ticket {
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
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frames_wait_in_order_until_room_is_released_or_times_out() {
        let (window, started) = (Window::default(), Instant::now());
        window.resize(1_000_000);
        let fitting = [window.enter(400_000), window.enter(400_000)];
        let mut oversized = window.enter(7_000_000);
        tokio::task::yield_now().await;
        let mut small = window.enter(100_000);
        assert!(!fitting.iter().any(Ticket::is_waiting) && oversized.is_waiting() && small.is_waiting());
        drop(fitting);
        oversized.admitted().await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        small.admitted().await;
        assert_eq!(started.elapsed(), HOLD_TIMEOUT);
    }
}
