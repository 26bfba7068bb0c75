//! The limits on requests that follow from a node's memory settings.

use crate::link::BATCH_BYTES_MAX;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::store::StoreConfig;

/// The replies of a batch may take this many bytes even if the store is small.
const READ_BYTES_MIN: usize = 4 << 20;

/// Returns the limit on the replies of a batch.
#[must_use]
pub fn read_bytes_max(store: &StoreConfig) -> usize {
    (store.memory_bytes_max / 8)
        .max(store.value_bytes_max)
        .clamp(READ_BYTES_MIN, BATCH_BYTES_MAX)
}

/// Returns the limit on the memory of one request, given `--max-body-memory` and
/// `--max-value-size`. A transaction must be able to read the largest value, and to write it under
/// another key.
#[must_use]
pub fn request_bytes_max(body_bytes: usize, value_bytes_max: usize) -> usize {
    body_bytes.max(2 * (value_bytes_max + 2 * SMALL_VALUE_BYTES))
}
