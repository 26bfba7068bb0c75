//! The 64-bit mixing function used by the ring, versions and the store's hash tables.
//!
//! The function is not cryptographic, so hash tables that hold untrusted keys use a secret seed.
//! Its output must never change, because nodes that run different releases must compute the same
//! ring.

/// The splitmix64 increment: 2^64 divided by the golden ratio.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// The splitmix64 finalizer: a bijection in which each input bit flips about half of the output
/// bits. Source: Steele, Lea and Flood 2014, "Fast Splittable Pseudorandom Number Generators", with
/// the constants of Stafford's variant 13.
pub const fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// Hashes `bytes` with `seed`. Input is read as little-endian 8-byte words on every platform. The
/// length is mixed in last, so trailing zero bytes change the hash.
pub fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let mut state = mix(seed.wrapping_add(GOLDEN));
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        state = mix(state.wrapping_add(GOLDEN) ^ u64::from_le_bytes(*word));
    }
    state = mix(state.wrapping_add(GOLDEN) ^ partial_word(rest));
    mix(state ^ bytes.len() as u64)
}

/// Reads up to 8 bytes as a little-endian word, padded with zeros. Copying them into a buffer
/// instead would call `memcpy`, which costs more than the hash.
#[inline]
pub fn partial_word(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .rev()
        .fold(0, |word, byte| word << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mix_matches_published_splitmix64() {
        // The first outputs of splitmix64 seeded with 0.
        assert_eq!(mix(GOLDEN), 0xe220_a839_7b1d_cdaf);
        assert_eq!(mix(GOLDEN.wrapping_mul(2)), 0x6e78_9e6a_a1b9_65f4);
    }

    #[test]
    fn hash_depends_on_length_and_seed() {
        assert_ne!(hash(0, b""), hash(0, b"\0"));
        assert_ne!(hash(0, b"1234567"), hash(0, b"1234567\0"));
        assert_ne!(hash(0, b"12345678"), hash(1, b"12345678"));
    }

    #[test]
    fn hash_never_changes() {
        // The expected hash comes from shoal's first release, not from a published test vector.
        assert_eq!(hash(0, b"node1"), 0xc09c_7015_8cf5_cca5);
    }
}
