//! Limits the total size of the values that one batch reads. Without this limit, a small request
//! could produce a huge response.
//!
//! Invariant: the values that a batch has read count against the memory budget until the batch's
//! response is sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::coordinator::{Backoff, Coordinator};
use super::error::NodeError;
use super::operation::{Done, Operation};
use super::throttle::Turn;
use super::transaction::Locks;
use crate::link::BATCH_BYTES_MAX;
use crate::runtime::{Account, MemoryPermit, SMALL_VALUE_BYTES};
use crate::store::StoreConfig;

/// The concurrency limit, per batch, for reads that are executed as individual requests.
const CONCURRENT_READS_MAX: usize = 16;

/// The minimum value of [`ReadBudget::bytes_max`]. A batch may read this many bytes even if the
/// store is small.
const READ_BYTES_MIN: usize = 4 << 20;

/// Tracks how many bytes one batch has read, and holds the memory reserved for those values.
/// Dropping the budget releases the memory.
pub struct ReadBudget {
    memory: Account,
    turn: Turn,
    /// Held while waiting for the turn, so that the operations of a batch do not time out behind
    /// each other.
    queued: tokio::sync::Mutex<()>,
    held: Mutex<MemoryPermit>,
    /// Held while waiting for memory, so that one part of a batch never waits for the overdraft of
    /// another.
    growing: tokio::sync::Mutex<()>,
    bytes_max: usize,
    /// The total size of the values read so far.
    bytes: AtomicUsize,
    /// How much of the reservation is set aside for the small replies of writes, and is not in use.
    spare: AtomicUsize,
    /// Limits the number of concurrent reads. The size of a value is known only after it has been
    /// read, so many concurrent reads could overshoot `bytes_max` by a large amount.
    in_flight: Semaphore,
}

impl ReadBudget {
    pub(super) fn new(memory: Account, turn: Turn, bytes_max: usize) -> ReadBudget {
        let (queued, held, growing, bytes) = Default::default();
        let in_flight = Semaphore::new(CONCURRENT_READS_MAX);
        ReadBudget {
            memory,
            turn,
            queued,
            held,
            growing,
            bytes_max,
            bytes,
            spare: SMALL_VALUE_BYTES.into(),
            in_flight,
        }
    }

    /// Makes the batch extend `held`, an earlier reservation of the same request.
    #[must_use]
    pub fn starting_with(self, held: MemoryPermit) -> ReadBudget {
        ReadBudget {
            held: Mutex::new(held),
            ..self
        }
    }

    /// The maximum total size of the values that a batch may read, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Reserves an additional `bytes` bytes of memory. If not enough is available, waits briefly
    /// for other requests to release memory.
    ///
    /// # Errors
    /// Returns an error if [`Account::reserve`] fails.
    pub async fn hold(&self, bytes: usize) -> Result<(), NodeError> {
        if self.try_hold(bytes) {
            Ok(())
        } else {
            self.charge(bytes).await
        }
    }

    /// Like `hold`, but also for a small value.
    async fn charge(&self, bytes: usize) -> Result<(), NodeError> {
        let _growing = self.growing.lock().await;
        let mut held = std::mem::take(&mut *self.held.lock());
        let total = held.bytes() + bytes;
        let charged = self.memory.charge(&mut held, total).await;
        self.held.lock().merge(held);
        charged?;
        Ok(())
    }

    /// Reserves an additional `bytes` bytes of memory without waiting. Returns `false` if not
    /// enough is available.
    pub(crate) fn try_hold(&self, bytes: usize) -> bool {
        if bytes <= SMALL_VALUE_BYTES {
            return true;
        }
        let mut held = self.held.lock();
        let total = held.bytes() + bytes;
        self.memory.try_charge(&mut held, total)
    }

    /// Transfers `bytes` bytes of the reserved memory to the caller and releases the rest.
    #[must_use]
    pub fn keep(&self, bytes: usize) -> MemoryPermit {
        std::mem::take(&mut *self.held.lock()).shrink_to(bytes)
    }

    /// Reserves memory for the values that a read has `found`. If not enough is available, drops
    /// them, waits for memory, and calls `read` to get them again. Keeping them during the wait
    /// would use memory that is not reserved.
    pub(crate) async fn hold_or_repeat<T, F: Future<Output = T>>(
        &self,
        found: T,
        read: impl FnOnce() -> F,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<T, NodeError> {
        let needed = bytes(&found);
        if self.try_hold(needed) {
            return Ok(found);
        }
        drop(found);
        self.hold(needed).await?;
        // Boxed to keep the future small for the reads that fit.
        let found = Box::pin(read()).await;
        self.hold(bytes(&found).saturating_sub(needed)).await?;
        Ok(found)
    }

    /// Executes an operation and counts the size of its returned value toward `bytes_max`. Once the
    /// batch has exceeded `bytes_max`, any operation that returns a value fails without being
    /// executed.
    pub(super) async fn bounded(
        &self,
        coordinator: &Coordinator,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<Done, NodeError> {
        if !operation.returns_data() {
            return self.run(coordinator, operation, deadline).await;
        }

        // Ignore the result: `acquire` fails only on a closed semaphore, and this one is never
        // closed.
        let _permit = self.in_flight.acquire().await;
        if self.bytes.load(Ordering::Relaxed) > self.bytes_max {
            return Err(self.too_large());
        }

        // A write must not fail once it is applied, so its memory is reserved first. This covers a
        // small reply. The primary refuses a larger one until `retry_refused` has reserved that
        // too.
        let take_spare = |spare: usize| spare.checked_sub(SMALL_VALUE_BYTES);
        if operation.is_write()
            && self
                .spare
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take_spare)
                .is_err()
        {
            self.charge(SMALL_VALUE_BYTES).await?;
        }

        let done = self.run(coordinator, operation, deadline).await?;
        let bytes = done.outcome.memory_bytes();
        if operation.is_write() {
            self.spare
                .fetch_add(SMALL_VALUE_BYTES.saturating_sub(bytes), Ordering::Relaxed);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            return Ok(done);
        }

        let read = || self.run(coordinator, operation, coordinator.membership.deadline());
        let bytes =
            |found: &Result<Done, _>| found.as_ref().map_or(0, |done| done.outcome.memory_bytes());
        self.count(self.hold_or_repeat(Ok(done), read, bytes).await??)
    }

    async fn run(
        &self,
        coordinator: &Coordinator,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<Done, NodeError> {
        match coordinator.run_one(operation, deadline).await {
            Err(error) => Box::pin(self.retry_refused(coordinator, operation, error)).await,
            done => done,
        }
    }

    /// Adds the size of the value in `done` to the batch's total. Returns an error if the total
    /// exceeds the read limit.
    pub(crate) fn count(&self, done: Done) -> Result<Done, NodeError> {
        let bytes = done.outcome.memory_bytes();
        if bytes > 0 && self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.bytes_max {
            return Err(self.too_large());
        }
        Ok(done)
    }

    fn too_large(&self) -> NodeError {
        let bytes_max = self.bytes_max;
        NodeError::TooLarge(format!(
            "batch too large: the requested values exceed {bytes_max} bytes in total"
        ))
    }

    /// See [`Node::retry_refused`](super::Node::retry_refused).
    pub(super) async fn retry_refused(
        &self,
        coordinator: &Coordinator,
        operation: &Operation,
        mut error: NodeError,
    ) -> Result<Done, NodeError> {
        let deadline = || coordinator.membership.deadline();
        let Operation::Run(mut program) = operation.clone() else {
            return Err(error);
        };

        // The value may grow in the meantime, so the later attempts reserve more than the last one
        // needed.
        let mut factors = [1, 2, 4].into_iter();
        let mut waiting = None;
        let mut has_retried = false;
        loop {
            match error {
                NodeError::NeedsMemory(bytes) => {
                    let more = (factors.next().ok_or(error)? * bytes)
                        .saturating_sub(program.reserved_bytes);
                    self.hold(more).await?;
                    Arc::make_mut(&mut program).reserved_bytes += more;
                }
                NodeError::NeedsTurn if program.turn.is_none() => {
                    Arc::make_mut(&mut program).turn = Some(self.turn.tenant);
                }
                // The holder of the lock may need the turn.
                NodeError::Locked(ref key) if has_retried => {
                    let (locks, backoff) = waiting.get_or_insert_with(|| {
                        (Locks::begin(coordinator), Backoff::until(deadline()))
                    });
                    if !backoff.wait().await {
                        return Err(error);
                    }
                    locks
                        .wait_for(coordinator, &[(operation, key)], &mut deadline())
                        .await?;
                }
                _ => return Err(error),
            }

            let _turn = match program.turn {
                Some(_) => Some((self.queued.lock().await, self.turn.take(deadline()).await?)),
                None => None,
            };
            has_retried = true;
            match coordinator
                .try_run(&[&Operation::Run(program.clone())], None, deadline())
                .await
                .remove(0)
            {
                Err(next) => error = next,
                done => return done,
            }
        }
    }
}

/// Returns the maximum total size of the values that a batch may read.
pub(super) fn read_bytes_max(store: &StoreConfig) -> usize {
    (store.memory_bytes_max / 8)
        .max(store.value_bytes_max)
        .clamp(READ_BYTES_MIN, BATCH_BYTES_MAX)
}
