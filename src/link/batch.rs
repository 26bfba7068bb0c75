//! Splits a list of items into batches that each fit in one frame.
//!
//! A frame consists of an encoded message (the *head*) and raw values. The receiver limits the size
//! of both parts, so each item is measured before it is added to a batch.
//!
//! Invariant: only a single-item batch can exceed a receiver's frame size limit.

use serde::Serialize;
use smallvec::SmallVec;

use super::frame;

/// Maximum total encoded size of the items in one frame, excluding their values. Leaves 1 KiB for
/// the message that wraps the items.
const HEADS_BYTES_MAX: usize = frame::HEAD_BYTES_GUARANTEED - 1024;

/// The number of bytes that one item occupies in a frame.
#[derive(Clone, Copy, Debug)]
pub struct ItemSize {
    head_bytes: usize,
    value_bytes: usize,
}

impl ItemSize {
    /// Measures the encoded size of an item.
    pub fn of(item: &impl Serialize) -> ItemSize {
        let (head_bytes, value_bytes) = frame::lengths(item);
        ItemSize {
            head_bytes,
            value_bytes,
        }
    }

    /// Returns the total size of the raw values that the item carries, in bytes.
    #[must_use]
    pub fn value_bytes(self) -> usize {
        self.value_bytes
    }

    /// Returns a size that also has room for `bytes`, in the head or in the values.
    #[must_use]
    pub fn at_least(self, bytes: usize) -> ItemSize {
        ItemSize {
            head_bytes: self.head_bytes.max(bytes),
            value_bytes: self.value_bytes.max(bytes),
        }
    }

    /// Creates an `ItemSize` without encoding the item. `head_bytes` is an upper bound on the
    /// item's encoded size, excluding its values.
    pub fn at_most(head_bytes: usize, value_bytes: usize) -> ItemSize {
        ItemSize {
            head_bytes,
            value_bytes,
        }
    }
}

/// Limits on the number of items and the total value size in one frame.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// Maximum number of items.
    pub items: usize,
    /// Maximum total size of the values, in bytes. Must not exceed
    /// [`BATCH_BYTES_MAX`](super::BATCH_BYTES_MAX).
    pub value_bytes: usize,
}

/// The remaining capacity of a frame.
#[derive(Debug)]
pub struct FrameBudget {
    remaining: BatchLimits,
    head_bytes_left: usize,
}

impl FrameBudget {
    /// Creates a budget with the full capacity of one frame.
    #[must_use]
    pub fn new(limits: BatchLimits) -> FrameBudget {
        FrameBudget {
            remaining: limits,
            head_bytes_left: HEADS_BYTES_MAX,
        }
    }

    /// Reserves capacity for one more item. Returns false if the item does not fit.
    #[must_use]
    pub fn try_reserve(&mut self, size: ItemSize) -> bool {
        let remaining = self.remaining.items.checked_sub(1);
        let (head, value) = (
            self.head_bytes_left.checked_sub(size.head_bytes),
            self.remaining.value_bytes.checked_sub(size.value_bytes),
        );
        let (Some(items), Some(head_bytes_left), Some(value_bytes)) = (remaining, head, value)
        else {
            return false;
        };
        *self = FrameBudget {
            remaining: BatchLimits { items, value_bytes },
            head_bytes_left,
        };
        true
    }
}

/// Accumulates items until a frame is full.
#[derive(Debug)]
pub struct FrameBatch<T> {
    limits: BatchLimits,
    budget: FrameBudget,
    items: Vec<T>,
}

impl<T> FrameBatch<T> {
    /// Creates an empty batch.
    #[must_use]
    pub fn new(limits: BatchLimits) -> FrameBatch<T> {
        FrameBatch {
            limits,
            budget: FrameBudget::new(limits),
            items: Vec::new(),
        }
    }

    /// Adds an item. If the item does not fit, returns the full batch and starts a new batch with
    /// the item.
    ///
    /// An item that exceeds the batch limits by itself gets its own batch. This method does not
    /// reject such an item, because the encoder checks the frame size limit later.
    #[must_use]
    pub fn push(&mut self, item: T, size: ItemSize) -> Option<Vec<T>> {
        if self.budget.try_reserve(size) {
            self.items.push(item);
            return None;
        }
        let full = self.take();
        if !self.budget.try_reserve(size) {
            self.budget = FrameBudget::new(BatchLimits {
                items: 0,
                value_bytes: 0,
            });
        }
        self.items.push(item);
        full
    }

    /// Removes and returns the accumulated items, or `None` if the batch is empty.
    #[must_use]
    pub fn take(&mut self) -> Option<Vec<T>> {
        self.budget = FrameBudget::new(self.limits);
        Some(std::mem::take(&mut self.items)).filter(|items| !items.is_empty())
    }
}

/// Splits `items` into batches. Returns a `SmallVec`, because the items usually fit in one batch.
pub fn into_batches<T>(
    items: impl IntoIterator<Item = T>,
    limits: BatchLimits,
    measure: impl Fn(&T) -> ItemSize,
) -> SmallVec<Vec<T>, 1> {
    let (items, mut batch) = (items.into_iter(), FrameBatch::new(limits));
    batch.items.reserve(items.size_hint().0.min(limits.items));
    let mut batches = SmallVec::new();
    for item in items {
        let size = measure(&item);
        batches.extend(batch.push(item, size));
    }
    batches.extend(batch.take());
    batches
}
