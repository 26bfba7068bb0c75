//! Owns the flushes that a node remembers. A flush is one tombstone for all keys of a scope.
//!
//! It does not know the records; the store asks it about each. Invariant: nodes that have learned the same flushes, in whatever
//! order, have the same list, and none is forgotten before its time is over unless a newer one contains it.

use serde::{Deserialize, Serialize};

use super::{Scope, Tombstone, UptimeMs, Version, splitmix, wire};

/// Says that no record of a scope counts whose version is older than this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flush {
    scope: Scope,
    version: Version,
    #[serde(with = "wire::time_left")]
    expires_at: UptimeMs,
}

impl Flush {
    /// A flush that is remembered for as long as a delete is.
    pub fn new(scope: Scope, version: Version, now: UptimeMs) -> Flush {
        Flush { scope, version, expires_at: now + Tombstone::LIFE_MS }
    }

    fn replaces(&self, other: &Flush) -> bool {
        self.version >= other.version && self.scope.contains(&other.scope)
    }
}

/// The flushes of the last day.
#[derive(Clone, Debug, Default)]
pub struct Flushes {
    /// Ordered by scope.
    list: Vec<Flush>,
    newest: Option<Version>,
    digest: u64,
}

impl Flushes {
    /// A node begins no flush that would make the list longer than this. Lists that meet after a split may be longer together.
    pub const COUNT_MAX: usize = 1000;
    /// The longest prefix of a flush, in bytes. A whole list then fits the head of one frame.
    pub const PREFIX_BYTES_MAX: usize = 256;

    /// These flushes and `more`, without those whose time is over. None if that is this list.
    pub fn with(&self, more: &[Flush], now: UptimeMs) -> Option<Flushes> {
        let stands = |flush: &&Flush| flush.expires_at > now;
        let is_new = |new: &&Flush| !self.covering(new.scope.prefix()).any(|known| known.replaces(new));
        let mut more = more.iter().filter(stands).filter(is_new).peekable();
        if more.peek().is_none() && self.list.iter().all(|flush| stands(&flush)) {
            return None;
        }
        let mut all: Vec<Flush> = self.list.iter().filter(stands).chain(more).cloned().collect();
        all.sort_by(|one, other| one.scope.cmp(&other.scope).then(other.version.cmp(&one.version)));
        // A scope comes after all that contain it.
        let mut merged = Flushes::default();
        for flush in all {
            if !merged.covering(flush.scope.prefix()).any(|wider| wider.replaces(&flush)) {
                merged.newest = merged.newest.max(Some(flush.version));
                merged.digest = splitmix::hash(merged.digest ^ flush.version.hash64(), flush.scope.prefix());
                merged.list.push(flush);
            }
        }
        Some(merged)
    }

    /// Whether a new flush of these scopes leaves at most [`Flushes::COUNT_MAX`], or at least no more than there are.
    pub fn has_room_for(&self, scopes: &[Scope]) -> bool {
        let stays = |flush: &&Flush| !scopes.iter().any(|scope| scope.contains(&flush.scope));
        self.list.iter().filter(stays).count() + scopes.len() <= Flushes::COUNT_MAX.max(self.list.len())
    }

    /// The tombstone that the newest flush of a key stands for, if it is newer than the version that is `held`.
    ///
    /// It counts as that of an eviction, because it does not tell whether another owner has a record that came after the flush.
    pub fn tombstone(&self, key: &[u8], held: Option<Version>) -> Option<Tombstone> {
        if held >= self.newest {
            return None;
        }
        let covering = self.covering(key).filter(|flush| flush.scope.covers(key));
        let flush = covering.max_by_key(|flush| flush.version).filter(|flush| Some(flush.version) > held)?;
        Some(Tombstone { version: flush.version, expires_at: flush.expires_at, is_evicted: true })
    }

    /// Whether the record of a key with this version is flushed.
    pub fn hide(&self, key: &[u8], version: Version) -> bool {
        self.tombstone(key, Some(version)).is_some()
    }

    /// The flushes whose prefixes `key` begins with. Each step is a binary search for the part of the key that is left.
    fn covering<'a>(&'a self, mut key: &'a [u8]) -> impl Iterator<Item = &'a Flush> {
        let mut list = &self.list[..];
        std::iter::from_fn(move || {
            loop {
                let end = list.partition_point(|flush| flush.scope.prefix() <= key);
                let (last, before) = list[..end].split_last()?;
                let prefix = last.scope.prefix();
                let common = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
                (list, key) = (before, &key[..common]);
                if common == prefix.len() {
                    return Some(last);
                }
            }
        })
    }

    /// All flushes.
    pub fn list(&self) -> &[Flush] {
        &self.list
    }

    /// The greatest version of a flush.
    pub fn newest(&self) -> Option<Version> {
        self.newest
    }

    /// A hash that is equal for equal lists. It is zero for an empty one.
    pub fn digest(&self) -> u64 {
        self.digest
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::Database;

    const NOW: UptimeMs = UptimeMs(5);

    fn flush(prefix: &str, time: u64) -> Flush {
        Flush::new(Scope::new(prefix.as_bytes()), Version::new(time, 0), NOW)
    }

    fn learned<'a>(flushes: impl Iterator<Item = &'a Flush>) -> Flushes {
        flushes.fold(Flushes::default(), |known, one| {
            known.with(std::slice::from_ref(one), NOW).unwrap_or(known)
        })
    }

    fn any_flush() -> impl Strategy<Value = Flush> {
        ("[\x001a]{0,4}", any::<bool>(), 1..20_u64).prop_map(|(prefix, is_of_database_0, time)| {
            let scope = Database::default().scope(prefix.as_bytes());
            let all = flush(&prefix, time);
            if is_of_database_0 { Flush { scope, ..all } } else { all }
        })
    }

    proptest! {
        #[test]
        fn a_key_goes_by_its_newest_flush_in_whatever_order_they_came(
            flushes in vec(any_flush(), 0..12),
            key in "[\x001a]{1,5}",
        ) {
            let (forward, backward) = (learned(flushes.iter()), learned(flushes.iter().rev()));
            prop_assert_eq!((forward.list(), forward.digest()), (backward.list(), backward.digest()));
            let covering = flushes.iter().filter(|flush| flush.scope.covers(key.as_bytes()));
            let found = forward.tombstone(key.as_bytes(), None).map(|tombstone| tombstone.version);
            prop_assert_eq!(found, covering.map(|flush| flush.version).max());
        }
    }

    #[test]
    fn a_full_list_takes_only_a_flush_that_replaces_one() {
        let all: Vec<Flush> =
            (0..Flushes::COUNT_MAX).map(|user| flush(&format!("user:{user}:"), 1)).collect();
        let full = Flushes::default().with(&all, NOW).unwrap();
        assert!(!full.has_room_for(&[Scope::new(b"page:")]));
        assert!(full.has_room_for(&[Scope::new(b"user:7:")]) && full.has_room_for(&[Scope::new(b"user:")]));
        assert_eq!(full.with(&[flush("user:", 2)], NOW).unwrap().list().len(), 1);
    }

    #[test]
    fn a_flush_is_forgotten_after_a_day() {
        let known = learned([flush("a", 1)].iter());
        assert!(known.with(&[], NOW + (Tombstone::LIFE_MS - 1)).is_none());
        assert_eq!(known.with(&[], NOW + Tombstone::LIFE_MS).unwrap().digest(), 0);
    }
}
