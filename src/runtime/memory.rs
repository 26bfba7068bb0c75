//! A memory budget for large values that are being received or sent. Values in the store are not counted.
//!
//! `MemoryBudget` only accounts for bytes; it does not allocate them. When the budget is exhausted, a new
//! reservation waits until others are released. Invariant: a value counts against the budget until the last
//! reference to it is dropped.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_telemetry::{Limit, Metrics};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// Values up to this size do not count against the budget, unless the caller uses `charge` or `try_charge`.
/// The limit on concurrent requests already bounds the memory that small values can use.
pub const SMALL_VALUE_BYTES: usize = 16 << 10;
/// Number of bytes per semaphore permit.
const BYTES_PER_PERMIT: usize = 1 << 10;
/// Maximum time to wait for capacity when the budget is exhausted. Most reservations are released within a
/// few milliseconds, but a slow client can hold one for longer.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A limit on the total size of large values in flight.
pub struct MemoryBudget {
    /// Tracks the unreserved capacity. Each permit represents [`BYTES_PER_PERMIT`] bytes.
    semaphore: Arc<Semaphore>,
    permits: usize,
    /// Lets one reservation at a time exceed the budget. This allows a value larger than the whole budget to
    /// be transferred. It also prevents a deadlock in which several transfers each hold part of the budget
    /// and wait for more.
    overdraft: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// A memory reservation that is released on drop. Reserving a small value (see `SMALL_VALUE_BYTES`) returns
/// an empty reservation.
#[derive(Debug, Default)]
pub struct MemoryPermit {
    permit: Option<OwnedSemaphorePermit>,
    overdraft: Option<OwnedSemaphorePermit>,
}

/// The error returned when a reservation times out because the memory budget is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("memory budget exhausted: too many large values in flight")]
pub struct BudgetExhausted;

impl MemoryBudget {
    /// Creates a budget of `bytes_max` bytes. At most one value at a time is allowed to exceed the budget.
    #[must_use]
    pub fn new(bytes_max: usize, metrics: Arc<Metrics>) -> MemoryBudget {
        let permits = (bytes_max / BYTES_PER_PERMIT).min(Semaphore::MAX_PERMITS);
        let [semaphore, overdraft] = [permits, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        MemoryBudget { semaphore, permits, overdraft, metrics }
    }

    /// Returns the number of bytes currently reserved. One reservation at a time may exceed the budget, but
    /// its excess bytes are not counted here.
    #[must_use]
    pub fn reserved_bytes(&self) -> usize {
        (self.permits - self.semaphore.available_permits()) * BYTES_PER_PERMIT
    }

    /// Reserves `bytes` until the returned permit is dropped, waiting briefly if the budget is exhausted.
    ///
    /// # Errors
    /// Returns [`BudgetExhausted`] if the wait times out.
    pub async fn reserve(&self, bytes: usize) -> Result<MemoryPermit, BudgetExhausted> {
        let mut reservation = MemoryPermit::default();
        self.grow(&mut reservation, bytes).await?;
        Ok(reservation)
    }

    /// Reserves `bytes` without waiting. Returns `None` if the budget is exhausted.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> Option<MemoryPermit> {
        let mut reservation = MemoryPermit::default();
        (bytes <= SMALL_VALUE_BYTES || self.try_charge(&mut reservation, bytes)).then_some(reservation)
    }

    /// Like `charge`, but returns `false` instead of waiting if the budget is exhausted.
    pub fn try_charge(&self, reservation: &mut MemoryPermit, bytes: usize) -> bool {
        reservation.overdraft.is_some() || self.try_acquire(reservation, bytes).is_ok()
    }

    /// Like [`MemoryBudget::grow`], but reserves memory even if `bytes` is at most `SMALL_VALUE_BYTES`.
    ///
    /// # Errors
    /// Same as [`MemoryBudget::reserve`].
    pub async fn charge(&self, reservation: &mut MemoryPermit, bytes: usize) -> Result<(), BudgetExhausted> {
        if reservation.overdraft.is_some() {
            return Ok(());
        }
        match self.try_acquire(reservation, bytes) {
            Ok(()) => Ok(()),
            // Box the slow path so that it does not increase the size of this function's future.
            Err(additional) => Box::pin(self.wait(reservation, additional)).await,
        }
    }

    /// Grows `reservation` to at least `bytes`. Does nothing if `bytes` is at most [`SMALL_VALUE_BYTES`].
    ///
    /// # Errors
    /// Same as [`MemoryBudget::reserve`].
    pub async fn grow(&self, reservation: &mut MemoryPermit, bytes: usize) -> Result<(), BudgetExhausted> {
        if bytes <= SMALL_VALUE_BYTES { Ok(()) } else { self.charge(reservation, bytes).await }
    }

    /// Tries to grow `reservation` to `bytes`. On failure, returns the number of additional permits needed.
    fn try_acquire(&self, reservation: &mut MemoryPermit, bytes: usize) -> Result<(), u32> {
        let permits = reservation.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let additional = bytes.div_ceil(BYTES_PER_PERMIT).saturating_sub(permits) as u32;
        reservation.add(self.semaphore.clone().try_acquire_many_owned(additional).map_err(|_| additional)?);
        Ok(())
    }

    async fn wait(&self, reservation: &mut MemoryPermit, additional: u32) -> Result<(), BudgetExhausted> {
        // The semaphores are never closed, so acquiring cannot fail.
        tokio::select! {
            biased;
            Ok(permit) = self.semaphore.clone().acquire_many_owned(additional) => reservation.add(permit),
            Ok(overdraft) = self.overdraft.clone().acquire_owned() => reservation.overdraft = Some(overdraft),
            () = sleep(WAIT_TIMEOUT) => {
                self.metrics.refuse(Limit::BodyMemory);
                return Err(BudgetExhausted);
            }
        }
        Ok(())
    }
}

impl MemoryPermit {
    fn add(&mut self, additional: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(permit) => permit.merge(additional),
            None => self.permit = Some(additional),
        }
    }

    /// Returns whether this reservation may exceed the budget. Only one reservation at a time can do so.
    #[must_use]
    pub fn is_unbounded(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Merges `other` into this reservation.
    pub fn merge(&mut self, other: MemoryPermit) {
        if let Some(permit) = other.permit {
            self.add(permit);
        }
        // Only one reservation at a time may exceed the budget, so at most one `overdraft` is `Some`.
        self.overdraft = self.overdraft.take().or(other.overdraft);
    }

    /// Shrinks the reservation to `bytes`, releasing the rest.
    pub fn shrink_to(mut self, bytes: usize) -> MemoryPermit {
        let permits = bytes.div_ceil(BYTES_PER_PERMIT);
        if let Some(permit) = self.permit.as_mut().filter(|permit| permit.num_permits() >= permits) {
            drop(permit.split(permit.num_permits() - permits));
            self.overdraft = None;
        }
        self
    }

    /// Attaches the reservation to the buffer `bytes`. The reservation is released when the last reference to
    /// the buffer is dropped.
    #[must_use]
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        if self.permit.is_none() && self.overdraft.is_none() {
            return bytes;
        }
        Bytes::from_owner(ReservedBytes { bytes, reservation: self })
    }
}

struct ReservedBytes {
    bytes: Bytes,
    #[expect(dead_code, reason = "keeps the memory reserved until the bytes are dropped")]
    reservation: MemoryPermit,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_types::NodeId;

    const LARGE: usize = 20 << 10;

    #[tokio::test(start_paused = true)]
    async fn large_value_is_charged_until_last_reference_drops() {
        let memory = MemoryBudget::new(2 * LARGE, Metrics::new(&NodeId::parse("test").unwrap()));
        let value = || Bytes::from(vec![1; LARGE]);
        let first = memory.reserve(LARGE).await.unwrap();
        let second = memory.reserve(LARGE).await.unwrap().attach_to(value());
        let overdraft =
            memory.reserve(10 * LARGE).await.expect("one value should be allowed to exceed the budget");
        assert!(matches!(memory.reserve(LARGE).await, Err(BudgetExhausted)));
        assert!(memory.try_reserve(SMALL_VALUE_BYTES).is_some(), "small values should always fit");
        let part = second.slice(..1);
        drop(second);
        assert!(memory.try_reserve(LARGE).is_none(), "a slice should keep the whole reservation");
        drop(part);
        let third = memory.try_reserve(LARGE);
        assert!(third.is_some() && memory.try_reserve(LARGE).is_none());
        drop((first, third));
        let mut both = memory.reserve(2 * LARGE).await.unwrap();
        both.merge(overdraft);
        let rest = both.shrink_to(LARGE);
        assert!(
            !rest.is_unbounded()
                && memory.try_reserve(LARGE).is_some()
                && memory.try_reserve(2 * LARGE).is_none()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn partially_received_values_do_not_deadlock() {
        let memory = MemoryBudget::new(2 * LARGE, Metrics::new(&NodeId::parse("test").unwrap()));
        let receive = async |_| {
            let mut reservation = MemoryPermit::default();
            for bytes in 1..=4 {
                memory.grow(&mut reservation, bytes * LARGE).await?;
                tokio::task::yield_now().await;
            }
            Ok::<_, BudgetExhausted>(())
        };
        let all = futures_util::future::join_all((0..8).map(receive)).await;
        assert!(all.iter().all(Result::is_ok), "{all:?}");
    }
}
