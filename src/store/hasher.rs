//! The hash function for a shard's hash tables.
//!
//! It is optimized for short keys and uses one multiplication per 8 bytes. The initial state and
//! the multiplier are secret, to prevent hash flooding by untrusted clients.
//!
//! Invariant: a key's hash depends only on the key and the seed.

use std::hash::{BuildHasher, Hasher};

use shoal_types::splitmix::{mix, partial_word};

use super::lru_internals::count_hash;

/// Builds hashers from a fixed seed.
#[derive(Clone, Copy)]
pub(super) struct Seeded {
    start: u64,
    factor: u64,
}

impl Seeded {
    pub(super) fn new(seed: u64) -> Seeded {
        Seeded {
            start: mix(seed),
            factor: mix(!seed) | 1,
        }
    }
}

impl BuildHasher for Seeded {
    type Hasher = KeyHasher;

    #[inline]
    fn build_hasher(&self) -> KeyHasher {
        count_hash();
        KeyHasher {
            state: self.start,
            factor: self.factor,
        }
    }
}

pub(super) struct KeyHasher {
    pub(super) state: u64,
    factor: u64,
}

impl KeyHasher {
    /// Mixes `word` into the state with a 128-bit multiplication, as in wyhash (Wang Yi 2019).
    /// XORing the two halves of the product makes every input bit affect every state bit.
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

    /// Mixes a slice's length into the state. The `Hash` implementation for slices calls this
    /// method before it writes the bytes.
    #[inline]
    fn write_usize(&mut self, length: usize) {
        self.state = self.state.wrapping_add(length as u64);
    }

    /// Restores the state that a key has led to. No key contains a `u64`.
    #[inline]
    fn write_u64(&mut self, state: u64) {
        self.state = state;
    }

    #[inline]
    fn finish(&self) -> u64 {
        // Mix once more, because both the low and the high bits must be well distributed. The hash
        // table selects the bucket from the low bits and stores the top seven bits in its control
        // byte.
        self.state ^ self.state.rotate_right(23).wrapping_mul(self.factor)
    }
}
