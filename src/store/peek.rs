//! Reads an item without changing the LRU order.
//!
//! Items are stored as the keys of the `LruCache`, and the `lru` crate cannot return a stored key
//! without marking it as most recently used. As a workaround, this module calls `contains`, which
//! leaves the order unchanged, with a [`Reader`] as the lookup key. The reader's `eq` method
//! receives the stored item and reads it.
//!
//! Invariant: a reader compares equal only to the item that has the same key.

use std::{
    borrow::Borrow,
    cell::Cell,
    hash::{BuildHasher, Hash, Hasher},
};

use lru::LruCache;

use super::hasher::Seeded;
use super::item::Item;

/// Calls `read` on the item for `key`, if present, and returns the result.
pub(super) fn peek<R>(
    lru: &LruCache<Item, (), impl BuildHasher>,
    key: &[u8],
    read: impl Fn(&Item) -> R,
) -> Option<R> {
    let reader = Reader {
        key,
        read,
        result: Cell::new(None),
    };
    lru.contains::<dyn Probe + '_>(&reader);
    reader.result.into_inner()
}

/// A lookup key that only loads its item into the CPU's cache. It is hashed beforehand and equal to
/// no item, which makes the lookup so short that the CPU runs several at once.
#[derive(Eq)]
pub(super) struct Hint(u64);

impl Hint {
    pub(super) fn new(hasher: Seeded, key: &[u8]) -> Hint {
        let mut hasher = hasher.build_hasher();
        key.hash(&mut hasher);
        Hint(hasher.state)
    }
}

impl Hash for Hint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0);
    }
}

impl PartialEq for Hint {
    #[inline]
    fn eq(&self, _: &Hint) -> bool {
        false
    }
}

impl Borrow<Hint> for Item {
    #[inline]
    fn borrow(&self) -> &Hint {
        self.prefetch();
        &Hint(0)
    }
}

trait Probe {
    fn key(&self) -> &[u8];

    /// Receives the stored item that matches the lookup key.
    fn found(&self, _equal: &dyn Probe) {}

    fn item(&self) -> Option<&Item> {
        None
    }
}

struct Reader<'a, R, F> {
    key: &'a [u8],
    read: F,
    result: Cell<Option<R>>,
}

impl<R, F: Fn(&Item) -> R> Probe for Reader<'_, R, F> {
    fn key(&self) -> &[u8] {
        self.key
    }

    fn found(&self, equal: &dyn Probe) {
        self.result.set(equal.item().map(&self.read));
    }
}

impl Probe for Item {
    fn key(&self) -> &[u8] {
        Item::key(self)
    }

    fn item(&self) -> Option<&Item> {
        Some(self)
    }
}

impl<'a> Borrow<dyn Probe + 'a> for Item {
    fn borrow(&self) -> &(dyn Probe + 'a) {
        self
    }
}

impl Hash for dyn Probe + '_ {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

impl PartialEq for dyn Probe + '_ {
    fn eq(&self, stored: &Self) -> bool {
        let equal = self.key() == stored.key();
        if equal {
            self.found(stored);
        }
        equal
    }
}

impl Eq for dyn Probe + '_ {}
