//! The memory of the replies to a client's commands. A few bytes of commands can ask for huge
//! replies, so their total size is limited.
//!
//! Invariant: a reply counts against its tenant's memory from its arrival until it is sent.

use std::mem;

use super::error::NodeError;
use crate::replication_driver::Outcome;
use crate::runtime::{Account, MemoryPermit, SMALL_VALUE_BYTES};

/// The reservation for the replies of one batch. Dropping it releases the memory.
pub(crate) struct ReplyMemory<'a> {
    account: &'a Account,
    permit: MemoryPermit,
    /// The size of the replies, and of what is set aside for those in flight.
    bytes: usize,
    /// The part of `bytes` that does not count toward the limit.
    earlier_bytes: usize,
    bytes_max: usize,
    /// Whether a reply has exceeded the limit. No further one is accepted then, so that the rest of
    /// a batch is not read in vain.
    is_exhausted: bool,
}

impl<'a> ReplyMemory<'a> {
    /// Extends `permit`, an earlier reservation of the same request, by up to `bytes_max`.
    pub(super) fn new(
        account: &'a Account,
        permit: MemoryPermit,
        bytes_max: usize,
    ) -> ReplyMemory<'a> {
        ReplyMemory {
            account,
            bytes: permit.bytes(),
            earlier_bytes: permit.bytes(),
            permit,
            bytes_max,
            is_exhausted: false,
        }
    }

    /// The limit on the total size of the replies, in bytes. It does not apply to a single one.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Reserves `bytes` more, whatever the limit. Waits briefly for other requests to release
    /// memory.
    ///
    /// # Errors
    /// [`NodeError::Overloaded`].
    pub(crate) async fn reserve(&mut self, bytes: usize) -> Result<(), NodeError> {
        let total = self.bytes + bytes;
        self.account.grow(&mut self.permit, total).await?;
        self.bytes = total;
        Ok(())
    }

    /// Returns `bytes` of the reservation, and releases the rest.
    pub(crate) fn keep(self, bytes: usize) -> MemoryPermit {
        self.permit.shrink_to(bytes)
    }

    /// Ties the reservation to the last value of the only reply, so that it is released once that
    /// has been sent.
    pub(super) fn attach_to(self, outcome: &mut Outcome) {
        let mut permit = Some(self.keep(outcome.memory_bytes()));
        let mut left = 0;
        outcome.for_each_value(|_| left += 1);
        outcome.for_each_value(|value| {
            left -= 1;
            if let Some(permit) = permit.take_if(|_| left == 0) {
                *value = permit.attach_to(mem::take(value));
            }
        });
    }

    /// Reserves `bytes` for a reply, if they are within the limit and available at once.
    pub(super) fn try_add(&mut self, bytes: usize) -> bool {
        let total = self.bytes + bytes;
        let fits = self.is_within_limit(bytes)
            && (total <= SMALL_VALUE_BYTES || self.account.try_charge(&mut self.permit, total));
        if fits {
            self.bytes = total;
        }
        fits
    }

    /// Like `try_add`, but waits briefly.
    pub(super) async fn add(&mut self, bytes: usize) -> Result<(), NodeError> {
        self.check_limit(bytes)?;
        self.reserve(bytes).await
    }

    /// Counts a further copy of a reply toward the limit. It shares the memory of the first.
    pub(super) fn add_copy(&mut self, bytes: usize) -> Result<(), NodeError> {
        self.check_limit(bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Takes back `bytes` that were set aside. They stay reserved until the next `trim`.
    pub(super) fn remove(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }

    /// Releases the memory that no reply takes.
    pub(super) fn trim(&mut self) {
        self.permit = mem::take(&mut self.permit).shrink_to(self.bytes);
    }

    /// Notes that all replies but `bytes` have been sent, and applies the limit again.
    pub(super) fn restart(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.earlier_bytes = bytes;
        self.is_exhausted = false;
        self.trim();
    }

    fn is_within_limit(&self, more: usize) -> bool {
        let counted = self.bytes - self.earlier_bytes;
        !self.is_exhausted && (counted == 0 || counted + more <= self.bytes_max)
    }

    fn check_limit(&mut self, more: usize) -> Result<(), NodeError> {
        if self.is_within_limit(more) {
            return Ok(());
        }
        self.is_exhausted = true;
        Err(NodeError::TooLarge(format!(
            "batch too large: the requested values exceed {} bytes in total (an eighth of --max-memory, up to 32 MiB)",
            self.bytes_max
        )))
    }
}
