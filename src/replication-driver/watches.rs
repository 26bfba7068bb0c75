//! The tokens of absent keys that clients watch. An absent key has no version, so its primary makes
//! one up, and forgets it at the key's next write.
//!
//! Invariant: a key has the same token at two times only if it was absent in between, and this node
//! was its primary. A token that is dropped for room only aborts a transaction.

use foldhash::fast::FixedState;
use lru::LruCache;
use shoal_types::{Key, Position, Version};

/// The memory of one token, with its part of the hash table.
const TOKEN_BYTES: usize = 96;

/// The tokens of one shard, by a hash of their keys. Two keys with one hash share a token.
pub(crate) struct Watches {
    tokens: LruCache<Position, Token, FixedState>,
    count_max: usize,
}

struct Token {
    version: Version,
    /// The activation of the key's slot in which it was made.
    activation: u64,
}

impl Watches {
    pub(crate) fn new(bytes_max: usize) -> Watches {
        Watches {
            // A table with a capacity would allocate all of it at once.
            tokens: LruCache::unbounded_with_hasher(FixedState::default()),
            count_max: bytes_max / TOKEN_BYTES,
        }
    }

    /// Returns the token of an absent key, whose slot is in this `activation`.
    pub(crate) fn get(&mut self, key: &Key, activation: u64) -> Option<Version> {
        let token = self.tokens.get(&key.position())?;
        (token.activation == activation).then_some(token.version)
    }

    /// Gives an absent key a token, which no entry and no other token may have as its version.
    pub(crate) fn insert(&mut self, key: &Key, activation: u64, version: Version) {
        let token = Token {
            version,
            activation,
        };
        self.tokens.put(key.position(), token);
        if self.tokens.len() > self.count_max {
            self.tokens.pop_lru();
        }
    }

    /// Notes a write to `key`.
    pub(crate) fn remove(&mut self, key: &Key) {
        if !self.tokens.is_empty() {
            self.tokens.pop(&key.position());
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.tokens.len() * TOKEN_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_ends_with_a_write_an_activation_or_the_room() {
        let keys = ["a", "b", "c", "d"].map(|name| Key::parse(name).unwrap());
        let mut watches = Watches::new(3 * TOKEN_BYTES);
        for (time, key) in (0..).zip(&keys) {
            watches.insert(key, 1, Version::new(time, 0));
        }
        watches.remove(&keys[1]);

        let tokens = keys
            .each_ref()
            .map(|key| watches.get(key, 1).map(Version::time));
        assert_eq!(tokens, [None, None, Some(2), Some(3)]);
        assert_eq!(watches.get(&keys[2], 2), None);
    }
}
