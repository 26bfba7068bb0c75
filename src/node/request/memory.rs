//! Bounds the values that one batch reads, because a few short operations may name long values many times.
//!
//! Invariant: the values that a batch has read count as memory until its answer is sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::route::Routed;
use crate::link::BATCH_BYTES_MAX;
use crate::node::{Done, Node, NodeError, Operation, Outcome};
use crate::runtime::{Held, Memory};

/// How many reads of one batch may be done one by one at a time.
const READING_MAX: usize = 16;

/// Every batch may read this many bytes, however small the store is.
const READ_BYTES_LEAST: usize = 4 << 20;

/// The bound on what one batch reads, and the memory that it holds for that until this is dropped.
pub struct ReadBudget {
    memory: Arc<Memory>,
    held: Mutex<Held>,
    bytes_max: usize,
    /// The bytes of the values that were read so far.
    bytes: AtomicUsize,
    /// Limits the reads under way, because their bytes are not counted yet.
    under_way: Semaphore,
}

impl ReadBudget {
    /// The most bytes that the values read by a batch may have together.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Counts `bytes` more. If there is no room, this waits a moment until other values free some.
    ///
    /// # Errors
    /// The errors of [`Memory::hold`].
    pub async fn hold(&self, bytes: usize) -> Result<(), NodeError> {
        if !self.try_hold(bytes) {
            let more = self.memory.hold(bytes).await?;
            self.held.lock().merge(more);
        }
        Ok(())
    }

    /// Counts `bytes` more if there is room now.
    pub(crate) fn try_hold(&self, bytes: usize) -> bool {
        let mut held = self.held.lock();
        held.is_unbounded() || self.memory.try_hold(bytes).map(|more| held.merge(more)).is_some()
    }

    /// Hands over the memory for `bytes`, and frees the rest.
    #[must_use]
    pub fn keep(&self, bytes: usize) -> Held {
        std::mem::take(&mut *self.held.lock()).shrunk_to(bytes)
    }

    /// Reads values, and holds memory for their `bytes`. If there is no room, it drops the values, waits for room, and reads them
    /// again: values take no memory while they wait.
    pub(crate) async fn within<T, F>(
        &self,
        read: impl Fn() -> F,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<T, NodeError>
    where
        F: Future<Output = T>,
    {
        let found = read().await;
        let wanted = bytes(&found);
        if self.try_hold(wanted) {
            return Ok(found);
        }
        drop(found);
        self.hold(wanted).await?;
        let found = read().await;
        self.hold(bytes(&found).saturating_sub(wanted)).await?;
        Ok(found)
    }

    /// Does an operation. One that brings a value fails if the batch has read too much already.
    pub(crate) async fn bounded<F>(&self, operation: &Operation, perform: F) -> Result<Done, NodeError>
    where
        F: Future<Output = Routed>,
    {
        if operation.is_write() && !operation.shows_entry() {
            return perform.await.map(|(done, _)| done);
        }
        // This fails if the semaphore is closed, which never happens.
        let _permit = self.under_way.acquire().await;
        if self.bytes.load(Ordering::Relaxed) > self.bytes_max {
            return Err(self.too_long());
        }
        let (done, _) = perform.await?;
        let bytes = value_bytes(&done.outcome);
        if operation.is_write() {
            // The edit is done, and an error would say that it is not. Without room its value counts against the next operations.
            let bytes = self.hold(bytes).await.map_or(self.bytes_max + 1, |()| bytes);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            return Ok(done);
        }
        self.hold(bytes).await?;
        self.count(done)
    }

    /// Counts the bytes that an operation has read. Fails if the batch has then read too much.
    pub(crate) fn count(&self, done: Done) -> Result<Done, NodeError> {
        let bytes = value_bytes(&done.outcome);
        if bytes > 0 && self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.bytes_max {
            return Err(self.too_long());
        }
        Ok(done)
    }

    fn too_long(&self) -> NodeError {
        let bytes_max = self.bytes_max;
        NodeError::TooLarge(format!("the values of a batch are longer than {bytes_max} bytes together"))
    }
}

/// The length of the value that was read; zero if there is none.
pub(crate) fn value_bytes(outcome: &Outcome) -> usize {
    outcome.entry().map_or(0, |entry| entry.value.len())
}

impl Node {
    /// A new bound on what one batch reads. The values count against `memory`.
    #[must_use]
    pub fn read_budget(&self, memory: Arc<Memory>) -> ReadBudget {
        let (bytes_max, under_way) = (self.batch_read_bytes_max(), Semaphore::new(READING_MAX));
        ReadBudget { memory, held: Mutex::default(), bytes_max, bytes: AtomicUsize::new(0), under_way }
    }

    /// How many bytes of values a batch may read: an eighth of the store's memory, but no less than the longest value.
    /// The result is between `READ_BYTES_LEAST` and `BATCH_BYTES_MAX`.
    pub(crate) fn batch_read_bytes_max(&self) -> usize {
        let store = &self.0.config.store;
        (store.memory_bytes_max / 8).max(store.value_bytes_max).clamp(READ_BYTES_LEAST, BATCH_BYTES_MAX)
    }
}
