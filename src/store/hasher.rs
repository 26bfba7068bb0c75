//! The hash function for a shard's hash tables.
//!
//! It is optimized for short keys and uses one multiplication per 8 bytes. The initial state and the
//! multiplier are secret, to prevent hash flooding by untrusted clients.
//!
//! The hasher also counts the keys it hashes. A rehash hashes every key in the table again, so callers can
//! detect it by a jump in the count.
//!
//! Invariant: a key's hash depends only on the key and the seed.

use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use shoal_types::splitmix::{mix, partial_word};

/// The number of keys hashed so far. The shard's lock prevents concurrent updates, so an increment uses a
/// separate `load` and `store`, which is faster than `fetch_add`.
#[derive(Clone, Default)]
pub(super) struct Count(Arc<AtomicUsize>);

impl Count {
    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Builds hashers from a fixed seed.
pub(super) struct Seeded {
    start: u64,
    factor: u64,
    count: Count,
}

impl Seeded {
    pub(super) fn new(seed: u64, count: Count) -> Seeded {
        Seeded { start: mix(seed), factor: mix(!seed) | 1, count }
    }
}

impl BuildHasher for Seeded {
    type Hasher = KeyHasher;

    #[inline]
    fn build_hasher(&self) -> KeyHasher {
        self.count.0.store(self.count.get().wrapping_add(1), Ordering::Relaxed);
        KeyHasher { state: self.start, factor: self.factor }
    }
}

pub(super) struct KeyHasher {
    state: u64,
    factor: u64,
}

impl KeyHasher {
    /// Mixes `word` into the state with a 128-bit multiplication, as in wyhash (Wang Yi 2019). XORing the two
    /// halves of the product makes every input bit affect every state bit.
    #[inline]
    fn fold(&mut self, word: u64) {
        let product = u128::from(self.state ^ word) * u128::from(self.factor);
        self.state = (product as u64) ^ ((product >> 64) as u64);
    }
}

impl Hasher for KeyHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.fold(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            self.fold(partial_word(rest));
        }
    }

    /// Mixes a slice's length into the state. The `Hash` implementation for slices calls this method before
    /// it writes the bytes.
    #[inline]
    fn write_usize(&mut self, length: usize) {
        self.state = self.state.wrapping_add(length as u64);
    }

    #[inline]
    fn finish(&self) -> u64 {
        // Mix once more, because both the low and the high bits must be well distributed. The hash table
        // selects the bucket from the low bits and stores the top seven bits in its control byte.
        self.state ^ self.state.rotate_right(23).wrapping_mul(self.factor)
    }
}
