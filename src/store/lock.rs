//! The lock of a shard.
//!
//! Invariant: a large collection, which has thousands of allocations, is never freed while its
//! shard is locked.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use shoal_types::Sequence;

use super::shard::Shard;

pub(super) struct ShardLock(Mutex<Shard>);

/// A locked [`Shard`].
pub struct ShardGuard<'a> {
    shard: MutexGuard<'a, Shard>,
    /// Declared after `shard`, so that it is dropped after the lock is released.
    garbage: Vec<Arc<Sequence>>,
}

impl ShardLock {
    pub(super) fn new(shard: Shard) -> ShardLock {
        ShardLock(Mutex::new(shard))
    }

    pub(super) fn lock(&self) -> ShardGuard<'_> {
        ShardGuard {
            shard: self.0.lock(),
            garbage: Vec::new(),
        }
    }
}

impl Deref for ShardGuard<'_> {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.shard
    }
}

impl DerefMut for ShardGuard<'_> {
    fn deref_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }
}

impl Drop for ShardGuard<'_> {
    fn drop(&mut self) {
        self.shard.publish();
        if !self.shard.garbage.is_empty() {
            self.garbage = self.shard.take_small_garbage();
        }
    }
}
