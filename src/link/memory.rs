//! Reports the memory of large incoming frames, so that the node can make room for them.
//!
//! Invariant: a request is counted until it has been served. A reply is counted until its caller, which has
//! its own budget, resumes.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use shoal_runtime::with_reservation;

use super::config::BULK_BYTES;

type Observer = Box<dyn Fn(usize, usize) + Send + Sync>;

/// The observer of all frames that a node receives. Clones share it.
#[derive(Clone, Default)]
pub struct FrameMemory(Arc<OnceLock<Observer>>);

impl FrameMemory {
    /// Calls `observer` with the old and the new size, in bytes, whenever the buffer of a frame changes. A buffer
    /// starts and ends at 0. Frames of up to [`BULK_BYTES`] and those of the control lane are not reported.
    ///
    /// # Panics
    /// Panics if there is an observer already.
    pub fn observe(&self, observer: impl Fn(usize, usize) + Send + Sync + 'static) {
        assert!(self.0.set(Box::new(observer)).is_ok(), "frame memory should have one observer");
    }

    /// Reports `value` until its last reference is dropped. Use this to keep part of a reply outside any budget.
    #[must_use]
    pub fn track(&self, value: Bytes) -> Bytes {
        let mut reservation = Reservation::new(self.clone());
        reservation.resize(value.len());
        if reservation.bytes == 0 { value } else { with_reservation(value, reservation) }
    }
}

/// The memory of one frame. It is released on drop.
pub(super) struct Reservation {
    memory: FrameMemory,
    bytes: usize,
}

impl Reservation {
    pub(super) fn new(memory: FrameMemory) -> Reservation {
        Reservation { memory, bytes: 0 }
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        let bytes = if bytes > BULK_BYTES { bytes } else { 0 };
        if bytes != self.bytes
            && let Some(observer) = self.memory.0.get()
        {
            observer(std::mem::replace(&mut self.bytes, bytes), bytes);
        }
    }

    /// Moves the reserved memory, if any, to a new reservation.
    pub(super) fn take(&mut self) -> Option<Reservation> {
        (self.bytes > 0).then(|| std::mem::replace(self, Reservation::new(self.memory.clone())))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
