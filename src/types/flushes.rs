//! The flushes known to a node. A flush, such as `FLUSHDB`, deletes all keys in a scope (a key prefix or a
//! Redis database). It is stored as a range tombstone.
//!
//! The store checks each record against the list of flushes. Invariants:
//!
//! - Nodes that have received the same flushes have the same list, regardless of arrival order.
//! - A flush is kept until it expires or a newer flush covers its scope.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Database, Scope, Tombstone, UptimeMs, Version, splitmix, wire};

/// A range tombstone for a key prefix or a Redis database. It hides every matching record that has an older
/// version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flush {
    scope: Scope,
    version: Version,
    #[serde(with = "wire::time_left")]
    expires_at: UptimeMs,
}

impl Flush {
    /// How long a node keeps a flush, in milliseconds.
    pub const LIFE_MS: u64 = 24 * 60 * 60 * 1000;

    /// Creates a flush that expires after [`Flush::LIFE_MS`].
    pub fn new(scope: Scope, version: Version, now: UptimeMs) -> Flush {
        Flush { scope, version, expires_at: now + Flush::LIFE_MS }
    }

    /// Returns whether the flush has reached the end of its lifetime.
    pub fn is_expired(&self, now: UptimeMs) -> bool {
        self.expires_at <= now
    }

    fn replaces(&self, other: &Flush) -> bool {
        self.version >= other.version && self.scope.contains(&other.scope)
    }
}

/// The flushes (bulk deletes such as `FLUSHDB`) from the last 24 hours.
#[derive(Clone, Debug, Default)]
pub struct Flushes {
    /// The flushes, sorted by scope.
    list: Vec<Flush>,
    newest: Option<Version>,
    digest: u64,
}

/// How clients share the list of flushes.
#[derive(Debug, Default)]
pub struct FlushQuota<'a> {
    /// The prefixes of all API keys. These and the whole databases can be flushed even if the list is full.
    pub reserved: BTreeSet<Vec<u8>>,
    /// The prefixes of the client's own API key. Flushes within them count twice, so that the client leaves as
    /// many places free as it takes.
    pub own: &'a [String],
}

impl FlushQuota<'_> {
    fn is_reserved(&self, scope: &Scope) -> bool {
        let name = Database::strip(scope.prefix());
        name.is_empty() || self.reserved.contains(name)
    }

    fn weigh<'a>(&self, scopes: impl Iterator<Item = &'a Scope>) -> usize {
        let is_own = |scope: &Scope| {
            self.own.iter().any(|own| Database::strip(scope.prefix()).starts_with(own.as_bytes()))
        };
        scopes.filter(|scope| !self.is_reserved(scope)).map(|scope| 1 + usize::from(is_own(scope))).sum()
    }
}

impl Flushes {
    /// A node rejects a new flush if its list would have more than this many, not counting those of
    /// [`FlushQuota::reserved`] scopes. The limit does not apply when nodes merge their lists, for example after a
    /// network partition.
    pub const COUNT_MAX: usize = 1000;
    /// The limit on the whole list. It leaves room for 400 API keys to flush all databases.
    const RESERVED_COUNT_MAX: usize = 8 * Flushes::COUNT_MAX;
    /// The maximum length of a flush prefix in bytes. This limit ensures that the whole list
    /// fits in one RPC message.
    pub const PREFIX_BYTES_MAX: usize = 256;

    /// Merges `more` into the list and drops expired flushes. Returns the new list, or `None` if nothing
    /// changed.
    pub fn with(&self, more: &[Flush], now: UptimeMs) -> Option<Flushes> {
        let is_live = |flush: &&Flush| !flush.is_expired(now);
        let is_new = |new: &&Flush| !self.covering(new.scope.prefix()).any(|known| known.replaces(new));
        let mut more = more.iter().filter(is_live).filter(is_new).peekable();
        if more.peek().is_none() && self.list.iter().all(|flush| is_live(&flush)) {
            return None;
        }
        let mut all: Vec<Flush> = self.list.iter().filter(is_live).chain(more).cloned().collect();
        all.sort_by(|one, other| one.scope.cmp(&other.scope).then(other.version.cmp(&one.version)));
        // Drop a flush if a newer flush covers all of its keys. Wider scopes sort first (`user:` before
        // `user:1`), so the covering flush is already in `merged`.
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

    /// Returns whether the list has room for flushes of `scopes`, beside those that are `in_progress`. Older
    /// flushes within any of them do not count, because the new flushes replace them.
    pub fn has_capacity_for(
        &self,
        scopes: &[Scope],
        in_progress: &BTreeSet<Scope>,
        quota: &FlushQuota<'_>,
    ) -> bool {
        let new: BTreeSet<&Scope> = scopes.iter().chain(in_progress).collect();
        let old = self.list.iter().map(|flush| &flush.scope);
        let kept = old.clone().filter(|old| !new.iter().any(|scope| scope.contains(old)));
        let all = kept.chain(new.iter().copied());
        match scopes.iter().all(|scope| quota.is_reserved(scope)) {
            true => all.count() <= Flushes::RESERVED_COUNT_MAX.max(self.list.len()),
            false => quota.weigh(all) <= Flushes::COUNT_MAX.max(quota.weigh(old)),
        }
    }

    /// Finds the newest flush that covers `key`. If that flush is newer than `held` (the key's stored
    /// version), returns a tombstone with the flush's version.
    ///
    /// The tombstone's cause is `Evicted` rather than `Deleted`, because another replica may hold a value
    /// that was written after the flush.
    pub fn tombstone(&self, key: &[u8], held: Option<Version>) -> Option<Tombstone> {
        if held >= self.newest {
            return None;
        }
        let covering = self.covering(key).filter(|flush| flush.scope.covers(key));
        let flush = covering.max_by_key(|flush| flush.version).filter(|flush| Some(flush.version) > held)?;
        Some(Tombstone::for_evicted(flush.version))
    }

    /// Returns whether a flush newer than `version` covers `key`.
    pub fn hides(&self, key: &[u8], version: Version) -> bool {
        self.tombstone(key, Some(version)).is_some()
    }

    /// Returns the flushes whose prefix matches `key`, longest prefix first.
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

    /// Returns all flushes, ordered by scope.
    pub fn list(&self) -> &[Flush] {
        &self.list
    }

    /// Returns the highest version among the flushes.
    pub fn newest(&self) -> Option<Version> {
        self.newest
    }

    /// Returns a digest for comparing lists between nodes. The digest of an empty list is zero.
    pub fn digest(&self) -> u64 {
        self.digest
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const NOW: UptimeMs = UptimeMs(5);

    fn flush(prefix: &str, time: u64) -> Flush {
        Flush::new(Scope::new(prefix.as_bytes()), Version::new(time, 0), NOW)
    }

    fn merge_all<'a>(flushes: impl Iterator<Item = &'a Flush>) -> Flushes {
        flushes.fold(Flushes::default(), |known, one| {
            known.with(std::slice::from_ref(one), NOW).unwrap_or(known)
        })
    }

    fn any_flush() -> impl Strategy<Value = Flush> {
        ("[\x001a]{0,4}", any::<bool>(), 1..20_u64).prop_map(|(prefix, is_database_0_only, time)| {
            let scope = Database::default().scope(prefix.as_bytes());
            let all = flush(&prefix, time);
            if is_database_0_only { Flush { scope, ..all } } else { all }
        })
    }

    proptest! {
        #[test]
        fn newest_flush_wins_regardless_of_arrival_order(
            flushes in vec(any_flush(), 0..12),
            key in "[\x001a]{1,5}",
        ) {
            let (forward, backward) = (merge_all(flushes.iter()), merge_all(flushes.iter().rev()));
            prop_assert_eq!((forward.list(), forward.digest()), (backward.list(), backward.digest()));
            let covering = flushes.iter().filter(|flush| flush.scope.covers(key.as_bytes()));
            let found = forward.tombstone(key.as_bytes(), None).map(|tombstone| tombstone.version);
            prop_assert_eq!(found, covering.map(|flush| flush.version).max());
        }
    }

    #[test]
    fn full_list_accepts_only_replacing_flushes() {
        let all: Vec<Flush> =
            (0..Flushes::COUNT_MAX).map(|user| flush(&format!("user:{user}:"), 1)).collect();
        let full = Flushes::default().with(&all, NOW).unwrap();
        let accepts = |prefix: &str| {
            full.has_capacity_for(&[Scope::new(prefix.as_bytes())], &BTreeSet::new(), &FlushQuota::default())
        };
        assert_eq!(["page:", "user:7:", "user:"].map(accepts), [false, true, true]);
        assert_eq!(full.with(&[flush("user:", 2)], NOW).unwrap().list().len(), 1);
    }

    #[test]
    fn one_api_key_cannot_fill_the_list() {
        let mut known = Flushes::default();
        // Flushes prefixes until one is rejected, and returns how many were accepted.
        let mut flush_all = |own: &[String], prefixes: &mut dyn Iterator<Item = String>| {
            let quota = FlushQuota { reserved: [b"a/".to_vec(), b"b/".to_vec(), b"c/".to_vec()].into(), own };
            let accepted = prefixes.map_while(|prefix| {
                let new = flush(&prefix, 1);
                let fits = known.has_capacity_for(std::slice::from_ref(&new.scope), &BTreeSet::new(), &quota);
                fits.then(|| known = known.with(&[new], NOW).unwrap())
            });
            accepted.count()
        };
        for (own, accepted) in [("a/", 500), ("b/", 250)] {
            assert_eq!(
                flush_all(&[own.into()], &mut (0..).map(|number| format!("{own}{number}/"))),
                accepted
            );
        }
        assert_eq!(flush_all(&[], &mut (0..).map(|number| format!("{number}/"))), 250);
        let reserved = ["c/", "\x003\0c/", "\x004\0", "c/1"];
        assert_eq!(flush_all(&["c/".into()], &mut reserved.into_iter().map(String::from)), 3);
    }

    #[test]
    fn flush_expires_after_one_day() {
        let known = merge_all([flush("a", 1)].iter());
        assert!(known.with(&[], NOW + (Flush::LIFE_MS - 1)).is_none());
        assert_eq!(known.with(&[], NOW + Flush::LIFE_MS).unwrap().digest(), 0);
    }
}
