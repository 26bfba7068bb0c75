//! Rule 10: the keys that clients have written, in bounded space, and what a merge deletes.
//!
//! Invariant: a [`WriteSet`] has every key that was added to it, and may have others.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::{array, fmt};

use serde::{Deserialize, Serialize};
use shoal_types::Scope;
use smallvec::SmallVec;

/// The keys that a client write could have changed, whether or not it did.
#[derive(Debug, Clone, Hash, Serialize, Deserialize)]
pub enum Keys {
    /// The keys with these hashes. All nodes use one hash function, which is independent of the
    /// slot.
    Hashes(SmallVec<u16, 8>),
    /// The keys in the scopes of a flush.
    Scopes(Arc<[Scope]>),
}

impl Keys {
    /// Returns no key.
    pub fn none() -> Keys {
        Keys::Hashes(SmallVec::new())
    }

    /// Returns the key with the given hash.
    pub fn one(hash: u16) -> Keys {
        Keys::Hashes(SmallVec::from([hash]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Keys::Hashes(hashes) if hashes.is_empty())
    }
}

/// A superset of some keys of one slot: a Bloom filter of 1024 bits with one hash function, and the
/// scopes of flushes.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteSet {
    words: [u64; WriteSet::WORDS],
    /// Sorted. None contains another.
    scopes: Arc<[Scope]>,
}

impl WriteSet {
    const WORDS: usize = 16;
    const SCOPES_MAX: usize = 16;
    /// Every promise carries a write set, so a longer prefix is cut off.
    const PREFIX_BYTES_MAX: usize = 64;

    /// Returns every key.
    pub fn all() -> WriteSet {
        WriteSet {
            words: [u64::MAX; WriteSet::WORDS],
            scopes: Arc::default(),
        }
    }

    /// Returns whether the set has every hash.
    pub fn is_all(&self) -> bool {
        self.words == [u64::MAX; WriteSet::WORDS]
    }

    /// Returns whether the set has `key`, whose hash is that of [`Keys::Hashes`].
    pub fn contains(&self, key: &[u8], hash: u16) -> bool {
        let (word, mask) = place_of(hash);
        self.words[word] & mask != 0 || self.scopes.iter().any(|scope| scope.covers(key))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bits_set() == 0 && self.scopes.is_empty()
    }

    /// Returns a measure of the number of keys, which leaves out the scopes.
    pub(crate) fn bits_set(&self) -> u32 {
        self.words.iter().map(|word| word.count_ones()).sum()
    }

    #[inline]
    pub(crate) fn add_keys(&mut self, keys: &Keys) {
        match keys {
            Keys::Hashes(hashes) => {
                for hash in hashes {
                    let (word, mask) = place_of(*hash);
                    self.words[word] |= mask;
                }
            }
            Keys::Scopes(scopes) => self.add_scopes(scopes),
        }
    }

    pub(crate) fn add(&mut self, other: &WriteSet) {
        for (word, other) in self.words.iter_mut().zip(other.words) {
            *word |= other;
        }
        self.add_scopes(&other.scopes);
    }

    /// Returns a set with the hashes and flushes that were added to both sets. A key that one has
    /// by its hash and the other by a flush is left out, because those are different writes.
    pub(crate) fn common(&self, other: &WriteSet) -> WriteSet {
        // Such a set stands for every flush too.
        if self.is_all() {
            return other.clone();
        }
        if other.is_all() {
            return self.clone();
        }

        let mut common = WriteSet {
            words: array::from_fn(|word| self.words[word] & other.words[word]),
            scopes: Arc::default(),
        };
        // Either set may have widened the scope of a flush, so equal scopes are not enough.
        for scope in self.scopes.iter() {
            let met = other.scopes.iter().filter_map(|other| scope.meet(other));
            common.add_scopes(&Vec::from_iter(met));
        }
        common
    }

    fn add_scopes(&mut self, added: &[Scope]) {
        let has = |scope| self.scopes.iter().any(|own| own.contains(scope));
        if added.iter().all(has) {
            return;
        }

        let mut scopes = self.scopes.to_vec();
        for scope in added {
            insert(&mut scopes, scope.truncate(WriteSet::PREFIX_BYTES_MAX));

            // In sorted order, the two scopes with the longest common prefix are adjacent.
            if scopes.len() > WriteSet::SCOPES_MAX {
                let joined = scopes.windows(2).map(|pair| pair[0].join(&pair[1]));
                let narrowest = joined.max_by_key(|scope| scope.prefix().len());
                insert(&mut scopes, narrowest.unwrap_or_default());
            }
        }
        self.scopes = scopes.into();
    }
}

impl fmt::Debug for WriteSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bits and {:?}", self.bits_set(), self.scopes)
    }
}

/// The deletion of keys whose latest values are not certain. Each one is a loss, which the driver
/// must report.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub struct Purge {
    /// The keys.
    pub keys: WriteSet,
    /// Why they are lost.
    pub cause: Loss,
}

/// Why a slot has lost keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Loss {
    /// No member of its last epoch is left, so it has restarted empty.
    Replicas,
    /// Two sides have accepted writes, and the keys that one of them has written are deleted.
    Merge,
    /// The decision of a transaction is lost, so the keys that it has written are deleted.
    Transaction,
}

impl Loss {
    /// Every cause.
    pub const ALL: [Loss; 3] = [Loss::Replicas, Loss::Merge, Loss::Transaction];

    /// Returns the cause's name in logs, events and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Loss::Replicas => "replicas",
            Loss::Merge => "merge",
            Loss::Transaction => "transaction",
        }
    }
}

/// The lists of scopes in the write sets of a shard. A flush goes to every slot, so few lists
/// differ, and a copy for each slot would take megabytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedScopes(BTreeSet<Arc<[Scope]>>);

impl SharedScopes {
    /// Lets `set` share its list with an equal one.
    pub(crate) fn share(&mut self, set: &mut WriteSet) {
        if let Some(equal) = self.0.get(&set.scopes) {
            set.scopes = equal.clone();
        } else if !set.scopes.is_empty() {
            self.0.retain(|scopes| Arc::strong_count(scopes) > 1);
            self.0.insert(set.scopes.clone());
        }
    }
}

/// Sharing changes no behavior, so the model checker need not see it.
impl Hash for SharedScopes {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// Returns the word and the bit of a hash.
fn place_of(hash: u16) -> (usize, u64) {
    (usize::from(hash / 64) % WriteSet::WORDS, 1 << (hash % 64))
}

/// Adds a scope to a sorted list in which none contains another.
fn insert(scopes: &mut Vec<Scope>, scope: Scope) {
    if !scopes.iter().any(|other| other.contains(&scope)) {
        scopes.retain(|other| !scope.contains(other));
        scopes.insert(scopes.partition_point(|other| *other < scope), scope);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flushed(prefixes: impl IntoIterator<Item = String>) -> WriteSet {
        let mut set = WriteSet::default();
        for prefix in prefixes {
            set.add_keys(&Keys::Scopes([Scope::new(prefix.as_bytes())].into()));
        }
        set
    }

    #[test]
    fn write_set_matches_one_in_1024_hashes_for_each_key() {
        for hash in [0, 63, 64, 1023, 1024, u16::MAX] {
            let mut set = WriteSet::default();
            set.add_keys(&Keys::one(hash));
            for other in 0..=u16::MAX {
                assert_eq!(set.contains(b"", other), other % 1024 == hash % 1024);
            }
        }
    }

    #[test]
    fn many_flushes_of_one_tenant_stay_within_its_prefix() {
        let prefixes = (0..500).map(|number| format!("tenant-a:{}:", number * 7919));
        let set = flushed(prefixes.clone().chain(["tenant-b:x".into()]));

        assert!(set.scopes.len() <= WriteSet::SCOPES_MAX);
        assert!(
            prefixes
                .into_iter()
                .all(|key| set.contains(key.as_bytes(), 0))
        );
        assert!(set.contains(b"tenant-b:x", 0) && !set.contains(b"tenant-b:y", 0));
    }

    #[test]
    fn common_part_has_the_narrower_scope_of_each_shared_flush() {
        let set = |prefixes: &[&str]| flushed(prefixes.iter().map(ToString::to_string));
        let (mut one, mut other) = (set(&["a", "b:1", "c"]), set(&["a:1", "b", "d"]));
        let mut common = set(&["a:1", "b:1"]);
        one.add_keys(&Keys::Hashes([1, 2].into()));
        other.add_keys(&Keys::Hashes([2, 3].into()));
        common.add_keys(&Keys::one(2));

        assert_eq!(one.common(&other), common);
        assert_eq!(one.common(&WriteSet::all()), one);
        assert_eq!(WriteSet::all().common(&one), one);
    }

    #[test]
    fn long_prefix_is_cut_off() {
        let set = flushed(["p".repeat(200)]);
        assert!(set.contains(&[b'p'; 64], 0) && !set.contains(&[b'p'; 63], 0));
    }

    #[test]
    fn slots_share_equal_scopes_for_as_long_as_one_has_them() {
        let mut shared = SharedScopes::default();
        let mut sets = ["a", "a"].map(|prefix| flushed([prefix.into()]));
        for set in &mut sets {
            shared.share(set);
        }
        assert!(Arc::ptr_eq(&sets[0].scopes, &sets[1].scopes));

        drop(sets);
        shared.share(&mut flushed(["b".into()]));
        assert_eq!(shared.0.len(), 1);
    }
}
