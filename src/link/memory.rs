//! Limits the memory of large incoming frames, and reports it, so that the node can make room for
//! them.
//!
//! Invariant: a request is counted until it has been served. A reply is counted until its caller,
//! which has its own budget, resumes.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use shoal_runtime::SMALL_VALUE_BYTES;
use shoal_types::is_injected;

use super::config::BULK_BYTES;
use super::message::Lane;
use super::window::{Ticket, Window};

/// The approximate memory of a write in flight besides its frame.
const WRITE_OVERHEAD_BYTES: usize = 2 << 10;
/// A node with smaller windows than this is short of memory.
const SMALL_WINDOW_BYTES: usize = 4 << 20;

type Observer = Box<dyn Fn(usize, usize) + Send + Sync>;

/// The memory of all frames that a node receives. Clones share it.
#[derive(Clone, Default)]
pub struct FrameMemory(Arc<Shared>);

#[derive(Default)]
struct Shared {
    observer: OnceLock<Observer>,
    /// Indexed by [`Flow`].
    windows: [Window; 4],
    /// The total size of the [`SmallWrite`]s.
    small_write_bytes: AtomicUsize,
}

/// A kind of frame with its own [`Window`]. A frame stays in its window while it waits for frames
/// of the later kinds, so a shared window could deadlock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Flow {
    Writes,
    BulkRequests,
    BulkReplies,
    Replication,
}

impl Flow {
    /// Returns the kind of the requests on `lane`, or `None` if they never wait.
    pub(super) fn of_requests(lane: Lane) -> Option<Flow> {
        match lane {
            Lane::Control | Lane::Requests => None,
            Lane::Replication => Some(Flow::Replication),
            Lane::Bulk => Some(Flow::BulkRequests),
            Lane::Writes => Some(Flow::Writes),
        }
    }

    /// Like `of_requests`, for replies. The caller of a write has reserved the memory for its
    /// reply.
    pub(super) fn of_replies(lane: Lane) -> Option<Flow> {
        (lane == Lane::Bulk).then_some(Flow::BulkReplies)
    }
}

impl FrameMemory {
    /// Makes large frames wait while those in flight take `bytes` bytes. One frame of each
    /// kind is always admitted, whatever its size.
    pub fn set_limit(&self, bytes: usize) {
        // Large read requests are too rare to set a share aside for them.
        for window in &self.0.windows {
            window.resize(bytes / (self.0.windows.len() - 1));
        }
    }

    fn window_bytes(&self) -> usize {
        self.0.windows[Flow::Writes as usize].bytes()
    }

    /// Returns whether connections should use small socket buffers, at a cost in throughput.
    pub(super) fn is_scarce(&self) -> bool {
        self.window_bytes() < SMALL_WINDOW_BYTES
    }

    /// Calls `observer` with the old and the new size, in bytes, whenever the buffer of a frame
    /// changes. A buffer starts and ends at 0. Frames of up to [`SMALL_VALUE_BYTES`] and those of
    /// the control lane are not reported. The observer must not block when a buffer shrinks,
    /// because a [`ReplySender`](super::ReplySender) may be used under a lock.
    ///
    /// # Panics
    /// Panics if there is an observer already.
    pub fn observe(&self, observer: impl Fn(usize, usize) + Send + Sync + 'static) {
        assert!(
            self.0.observer.set(Box::new(observer)).is_ok(),
            "frame memory should have one observer"
        );
    }

    /// Counts a write of `bytes` bytes that has arrived on the request lane, where it cannot wait.
    /// Returns `None` if such writes take as much memory as a window already.
    pub(super) fn admit_small_write(&self, bytes: usize) -> Option<SmallWrite> {
        let write = SmallWrite {
            memory: self.clone(),
            bytes: bytes + WRITE_OVERHEAD_BYTES,
        };
        let others = self.0.small_write_bytes.fetch_add(write.bytes, Relaxed);
        (others < self.window_bytes() && !is_injected("full-request-lane")).then_some(write)
    }
}

/// A write in flight on the request lane. It is counted until it is dropped.
pub(super) struct SmallWrite {
    memory: FrameMemory,
    bytes: usize,
}

impl Drop for SmallWrite {
    fn drop(&mut self) {
        self.memory
            .0
            .small_write_bytes
            .fetch_sub(self.bytes, Relaxed);
    }
}

/// The memory of one frame. It is released on drop.
pub(super) struct Reservation {
    memory: FrameMemory,
    bytes: usize,
    ticket: Option<Ticket>,
}

impl Reservation {
    pub(super) fn new(memory: FrameMemory) -> Reservation {
        Reservation {
            memory,
            bytes: 0,
            ticket: None,
        }
    }

    /// Enters a frame of `bytes` bytes into the window of `flow`, unless it has entered already.
    /// Small frames pass, except for writes that did not fit on the request lane.
    pub(super) fn enter(&mut self, flow: Flow, bytes: usize) {
        if (bytes > BULK_BYTES || flow == Flow::Writes) && self.ticket.is_none() {
            self.ticket = Some(self.memory.0.windows[flow as usize].enter(bytes));
        }
    }

    pub(super) fn ticket(&mut self) -> Option<&mut Ticket> {
        self.ticket.as_mut()
    }

    /// Returns the frame's ticket if it has not been admitted yet.
    pub(super) fn waiting(&mut self) -> Option<&mut Ticket> {
        self.ticket.as_mut().filter(|ticket| ticket.is_waiting())
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        let bytes = if bytes > SMALL_VALUE_BYTES { bytes } else { 0 };
        if bytes != self.bytes
            && let Some(observer) = self.memory.0.observer.get()
        {
            observer(std::mem::replace(&mut self.bytes, bytes), bytes);
        }
    }

    /// Moves the reserved memory, if any, to a new reservation.
    pub(super) fn take(&mut self) -> Option<Reservation> {
        (self.bytes > 0 || self.ticket.is_some())
            .then(|| std::mem::replace(self, Reservation::new(self.memory.clone())))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
