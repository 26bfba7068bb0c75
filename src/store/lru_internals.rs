//! What the store needs from the `lru` crate, but that does not offer. Each workaround depends on
//! how the crate uses `Hash`, `Eq` and `Borrow`, so `Cargo.toml` pins its version. Check this file
//! before you change that.
//!
//! Invariant: a reader compares equal only to the item that has the same key.

use std::borrow::Borrow;
use std::cell::Cell;
use std::hash::{BuildHasher, Hash, Hasher};

use lru::LruCache;

use super::hasher::Seeded;
use super::item::Item;

thread_local! {
    /// The number of keys that this thread has hashed.
    static HASHED: Cell<usize> = const { Cell::new(0) };
}

/// Notes that a key is hashed.
#[inline]
pub(super) fn count_hash() {
    HASHED.set(HASHED.get().wrapping_add(1));
}

/// Inserts an item, and returns whether that has rehashed the table. Otherwise, it computes only
/// two hashes: one for the lookup, and one for the insertion.
pub(super) fn put(lru: &mut LruCache<Item, (), Seeded>, item: Item) -> bool {
    let before = HASHED.get();
    lru.put(item, ());
    HASHED.get().wrapping_sub(before) > 2
}

/// Calls `read` on the item for `key`, if present, without marking it as used.
///
/// Items are the keys of the `LruCache`, which returns a stored key only by marking it. `contains`
/// leaves the order unchanged, and passes the stored item to the `eq` method of a [`Reader`].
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
