//! Flow control across connections: limits how many bytes of large frames a node receives at once.
//!
//! A connection is not read while its next frame waits for room in a window, so TCP holds back the
//! sender.
//!
//! Invariant: frames are admitted in arrival order, and one that stops arriving leaves after
//! [`STALL_TIMEOUT`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// An admitted frame makes way for the others if its next [`PROGRESS_BYTES`] take this long to
/// arrive.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);
const PROGRESS_BYTES: usize = 1 << 20;
/// A window is divided into this many permits, so that its size can change while they are held.
const PERMITS: usize = 1024;

/// A limit on the total size of the admitted frames. A frame that exceeds it is admitted alone.
pub(super) struct Window {
    bytes: AtomicUsize,
    frames: Arc<Mutex<Frames>>,
}

/// The frames of a window, by their number in arrival order.
#[derive(Default)]
struct Frames {
    last_number: u64,
    queued: BTreeMap<u64, Queued>,
    admitted: BTreeMap<u64, Admitted>,
    /// The sum over `admitted`.
    used_permits: usize,
}

struct Queued {
    permits: usize,
    admission: oneshot::Sender<()>,
}

struct Admitted {
    permits: usize,
    /// `None` after [`Ticket::keep`]. The queued frames enforce it, because this frame's connection
    /// may be blocked.
    deadline: Option<Instant>,
}

/// A frame's place in a window or in its queue. It is released on drop.
pub(super) struct Ticket {
    frames: Arc<Mutex<Frames>>,
    number: u64,
    /// `None` once the frame is admitted.
    admission: Option<oneshot::Receiver<()>>,
    /// How many times [`PROGRESS_BYTES`] have arrived.
    progress: usize,
}

impl Default for Window {
    fn default() -> Window {
        Window {
            bytes: usize::MAX.into(),
            frames: Arc::default(),
        }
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
        let permits = bytes
            .saturating_mul(PERMITS)
            .div_ceil(self.bytes().max(1))
            .min(PERMITS);
        let (admission, receiver) = oneshot::channel();
        let mut frames = self.frames.lock();
        frames.last_number += 1;
        let number = frames.last_number;
        frames.queued.insert(number, Queued { permits, admission });
        frames.admit();
        let admission = frames.queued.contains_key(&number).then_some(receiver);
        Ticket {
            frames: self.frames.clone(),
            number,
            admission,
            progress: 0,
        }
    }
}

impl Frames {
    /// Admits frames from the front of the queue while they fit.
    fn admit(&mut self) {
        while let Some(first) = self.queued.first_entry()
            && self.used_permits + first.get().permits <= PERMITS
        {
            let (number, Queued { permits, admission }) = first.remove_entry();
            self.used_permits += permits;
            self.admitted.insert(
                number,
                Admitted {
                    permits,
                    deadline: Some(Instant::now() + STALL_TIMEOUT),
                },
            );
            // Sending cannot fail: a ticket leaves the queue before its receiver is dropped.
            let _ = admission.send(());
        }
    }

    /// Replaces the frames that are past their deadline. Returns the earliest time at which another
    /// can be.
    fn expire(&mut self) -> Instant {
        let now = Instant::now();
        self.admitted
            .retain(|_, frame| frame.deadline.is_none_or(|deadline| deadline > now));
        self.used_permits = self.admitted.values().map(|frame| frame.permits).sum();
        self.admit();
        self.admitted
            .values()
            .filter_map(|frame| frame.deadline)
            .min()
            .unwrap_or(now + STALL_TIMEOUT)
    }
}

impl Ticket {
    /// Records that `bytes` bytes of the frame have arrived in total.
    pub(super) fn advance(&mut self, bytes: usize) {
        if bytes / PROGRESS_BYTES > self.progress {
            self.progress = bytes / PROGRESS_BYTES;
            self.set_deadline(Some(Instant::now() + STALL_TIMEOUT));
        }
    }

    /// Keeps the place of a complete frame until the ticket is dropped.
    pub(super) fn keep(&self) {
        self.set_deadline(None);
    }

    fn set_deadline(&self, deadline: Option<Instant>) {
        if let Some(frame) = self.frames.lock().admitted.get_mut(&self.number) {
            frame.deadline = deadline;
        }
    }

    /// Returns whether the frame is queued, and [`Ticket::admitted`] has yet to return.
    pub(super) fn is_waiting(&self) -> bool {
        self.admission.is_some()
    }

    /// Waits until the frame is admitted. This is cancel safe.
    pub(super) async fn admitted(&mut self) {
        while let Some(admission) = &mut self.admission {
            let next_deadline = self.frames.lock().expire();
            if timeout_at(next_deadline, admission).await.is_ok() {
                self.admission = None;
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut frames = self.frames.lock();
        frames.queued.remove(&self.number);
        if let Some(frame) = frames.admitted.remove(&self.number) {
            frames.used_permits -= frame.permits;
        }
        frames.admit();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frames_wait_in_order_until_room_is_released_or_a_sender_stalls() {
        let (window, started) = (Window::default(), Instant::now());
        window.resize(1_000_000);
        let fitting = [window.enter(400_000), window.enter(400_000)];
        let mut oversized = window.enter(7_000_000);
        let mut small = window.enter(100_000);
        assert!(
            !fitting.iter().any(Ticket::is_waiting) && oversized.is_waiting() && small.is_waiting()
        );

        for ticket in &fitting {
            ticket.keep();
        }
        assert!(
            timeout(3 * STALL_TIMEOUT, oversized.admitted())
                .await
                .is_err()
        );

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

    #[tokio::test(start_paused = true)]
    async fn abandoned_and_blocked_frames_make_way() {
        let (window, started) = (Window::default(), Instant::now());
        window.resize(1000);
        let [first, abandoned, mut next, blocked, mut last] =
            [500, 1000, 500, 1000, 1000].map(|bytes| window.enter(bytes));
        drop(abandoned);
        next.admitted().await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        last.admitted().await;
        assert_eq!(started.elapsed(), 2 * STALL_TIMEOUT);
        drop((first, next, blocked));
        assert!(
            window.enter(1).is_waiting(),
            "expired frames should not be released twice"
        );
    }
}
