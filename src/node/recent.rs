//! A fixed-size cache of recent writes: when they arrived, and whether the conditional ones committed.
//!
//! A coordinator retries a write when it gets no response, so this node may receive the same write twice. The
//! cache lets this node recognize the duplicate.
//!
//! Invariant: a lookup never returns data for a different write. A lookup can miss even for a recent write,
//! because newer writes may have evicted it; see [`Recent::may_have_forgotten`].

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::commands::{Replies, ReplySize};
use crate::types::{Key, UptimeMs, Version, splitmix};

/// The number of writes to track (1.5 MiB of memory). A write must still be tracked when the coordinator
/// retries it, which happens within 150 ms. At 16,000 writes per second, each write is tracked for 500 ms.
const CAPACITY: usize = 8192;
/// The number of entries per set (bucket) of the set-associative cache. With four, the chance that an entry
/// is evicted within 150 writes is about one in a million, compared with 2% for a direct-mapped cache.
const WAYS: usize = 4;

/// The memory budget for the cached replies of programs. It fits `CAPACITY` programs that return one number.
const RESULTS_BYTES_MAX: usize = 2 << 20;
/// The overhead of a cached result in bytes, including its share of spare capacity.
const RESULT_OVERHEAD_BYTES: usize = 192;

/// The outcome of a conditional write on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The write is in progress and its outcome is not known yet.
    Open,
    /// The write was not applied, and may be tried again.
    Deferred,
    /// The write is committed.
    Granted,
    /// The write was not applied and never will be.
    Refused,
    /// The write may have been applied locally, but this node cannot commit it. The client is told that the
    /// outcome is unknown.
    Indeterminate,
}

/// The version that a key had when a write's condition was evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BaseVersion {
    /// The write was unconditional.
    Unconditional,
    /// The condition was evaluated when the key had no version.
    Absent,
    /// The key had this version when the write's condition was evaluated.
    Version(Version),
}

impl BaseVersion {
    /// Creates the base version for a condition that was evaluated against `version`. Pass `None` if the key
    /// had no version.
    pub fn evaluated_against(version: Option<Version>) -> BaseVersion {
        version.map_or(BaseVersion::Absent, BaseVersion::Version)
    }

    /// Returns the version that the condition was evaluated against, if any.
    pub fn version(self) -> Option<Version> {
        if let BaseVersion::Version(version) = self { Some(version) } else { None }
    }
}

/// The error returned when a write is not among the recent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unknown;

/// A cache of recent writes.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    arrived: VersionCache<Arrival>,
    decided: VersionCache<Decision>,
    /// For each key, the version of the newest write that the key's primary may not have seen. Indexed by
    /// [`cache_key`].
    unseen: VersionCache<Version>,
    /// The replies of recent programs, oldest first, and their total size in bytes. Only a retry looks one up, so
    /// they need no index.
    results: Mutex<(VecDeque<(Version, Replies)>, usize)>,
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: UptimeMs,
    base_version: BaseVersion,
}

impl Recent {
    /// Starts an attempt to apply the conditional write `write`. Returns the outcome of the previous attempt,
    /// if one is recorded.
    ///
    /// Marks the write as in progress (`Open`) if it is new or `Deferred`. Any other outcome is kept.
    pub(crate) fn begin(&self, write: Version) -> Option<Decision> {
        let is_final = |earlier: &Decision| *earlier != Decision::Deferred;
        self.decided.change(write, |earlier| earlier.filter(is_final).unwrap_or(Decision::Open))
    }

    /// Returns `Some` if the outcome of `write` may have been evicted from the cache. The returned version is
    /// an upper bound: no higher version has been evicted from the same cache bucket.
    pub(crate) fn may_have_forgotten(&self, write: Version) -> Option<Version> {
        let forgotten = self.decided.set(write).lock().1;
        (write.time() <= forgotten).then_some(Version::new(forgotten, u32::MAX))
    }

    /// Caches the replies of a program in case the coordinator retries. Large replies are not cached, because
    /// they would evict too many others.
    pub(crate) fn record_replies(&self, program: Version, replies: &Replies) {
        let bytes_of = |replies: &Replies| {
            // A reply takes about four times as much space in memory as in a frame.
            let ReplySize { overhead_bytes, value_bytes, .. } = ReplySize::of(replies);
            RESULT_OVERHEAD_BYTES + 4 * overhead_bytes + value_bytes
        };
        if bytes_of(replies) > RESULTS_BYTES_MAX / 4 {
            return;
        }
        // Copy the values, because a slice of a large value would keep all of it alive.
        let mut replies = replies.clone();
        for reply in &mut replies {
            reply.for_each_value(&mut |value| *value = Bytes::copy_from_slice(value));
        }
        let (results, bytes) = &mut *self.results.lock();
        *bytes += bytes_of(&replies);
        results.push_back((program, replies));
        while *bytes > RESULTS_BYTES_MAX
            && let Some((_, oldest)) = results.pop_front()
        {
            *bytes -= bytes_of(&oldest);
        }
    }

    /// Returns the replies stored by [`Recent::record_replies`], if they are still cached.
    pub(crate) fn replies(&self, program: Version) -> Option<Replies> {
        self.results.lock().0.iter().rfind(|(id, _)| *id == program).map(|(_, replies)| replies.clone())
    }

    /// Returns whether this node has committed `write` as its primary, and still has that outcome cached.
    pub(crate) fn is_granted(&self, write: Version) -> bool {
        self.decided.find(write) == Some(Decision::Granted)
    }

    /// Records the outcome of a conditional write.
    pub(crate) fn record_decision(&self, write: Version, decision: Decision) {
        self.decided.change(write, |_| decision);
    }

    /// Records the arrival time (`now`) and base version of `write`. Keeps the original values if the write
    /// is already recorded.
    pub(crate) fn record_write(&self, write: Version, base_version: BaseVersion, now: UptimeMs) {
        self.arrived.change(write, |earlier| earlier.unwrap_or(Arrival { at: now, base_version }));
    }

    /// Records a write that the key's primary may not have seen. This happens, for example, when the primary
    /// is unavailable and the coordinator sends the write to this node instead.
    pub(crate) fn record_unseen(&self, key: &Key, write: Version) {
        self.unseen.change(cache_key(key), |earlier| earlier.map_or(write, |earlier| earlier.max(write)));
    }

    /// Returns the newest version that `record_unseen` recorded for `key`, if it is still cached. This is not
    /// necessarily the key's current version.
    pub(crate) fn unseen(&self, key: &Key) -> Option<Version> {
        self.unseen.find(cache_key(key))
    }

    /// Returns the `BaseVersion` that was recorded for `write`, if it is still cached.
    pub(crate) fn base_version(&self, write: Version) -> Option<BaseVersion> {
        self.arrived.find(write).map(|arrival| arrival.base_version)
    }

    /// Returns whether `write` is an unconditional write that first arrived at this node at or after `since`.
    pub(crate) fn is_overwrite_since(&self, write: Version, since: UptimeMs) -> bool {
        self.arrived
            .find(write)
            .is_some_and(|arrival| arrival.base_version == BaseVersion::Unconditional && arrival.at >= since)
    }

    /// Decides whether `write` can be acknowledged even though the store already has a newer write,
    /// `greater`. It can if clients could believe that `write` was applied first and then overwritten.
    /// `since` is when the client sent `write`.
    ///
    /// Returns the version to acknowledge, or `None` if `write` cannot be ordered before `greater`:
    /// - `greater` arrived before the client sent `write`, so `write` must take effect after it.
    /// - `greater` is a conditional write that may commit, and its condition may not have seen `write`.
    ///
    /// # Errors
    /// Returns [`Unknown`] if `greater` is not among the recent writes.
    pub(crate) fn before(
        &self,
        greater: Version,
        write: Version,
        since: UptimeMs,
    ) -> Result<Option<Version>, Unknown> {
        let (mut version, mut arrival) = (greater, self.arrived.find(greater).ok_or(Unknown)?);
        loop {
            match arrival.base_version {
                _ if arrival.at < since => return Ok(None),
                // `version` is a conditional write whose condition was evaluated without seeing `write`.
                // Normally, `write` could not be ordered before it. But `version` will never commit, so its
                // condition does not matter. Returning `None` would be worse: `write` would be retried with a
                // new version, and readers could see it take effect twice.
                base_version
                    if base_version.version() < Some(write)
                        && self.decided.find(version) == Some(Decision::Indeterminate) =>
                {
                    return Ok(Some(version.previous(write)));
                }
                // `version` is an unconditional write, so its result does not depend on earlier writes. Order
                // `write` immediately before it, so that no conditional write falls between the two.
                BaseVersion::Unconditional => return Ok(Some(version.previous(write))),
                // `version` is a conditional write that was evaluated against the version `on`. Ordering
                // `write` between the two would invalidate that evaluation, so try to order `write` before
                // `on` instead.
                BaseVersion::Version(on) if on > write && on < version => match self.arrived.find(on) {
                    Some(earlier) => (version, arrival) = (on, earlier),
                    None => return Ok(None),
                },
                BaseVersion::Version(on) => return Ok((on == write).then_some(write)),
                BaseVersion::Absent => return Ok(None),
            }
        }
    }
}

/// Wraps the hash of `key` in a `Version`, so that it can be used as a `VersionCache` key.
fn cache_key(key: &Key) -> Version {
    Version::new(splitmix::hash(0, key.as_bytes()), 0)
}

/// A set-associative cache keyed by version. A new entry evicts the oldest one in its set.
#[derive(Debug)]
struct VersionCache<T>(Box<[CacheSet<T>]>);

/// One set (bucket) of the cache. Holds the entries, most recently updated first, and the highest
/// [`Version::time`] of any entry evicted from the set.
type CacheSet<T> = Mutex<([Option<(Version, T)>; WAYS], u64)>;

impl<T> Default for VersionCache<T> {
    fn default() -> VersionCache<T> {
        VersionCache((0..CAPACITY / WAYS).map(|_| Mutex::default()).collect())
    }
}

impl<T: Copy> VersionCache<T> {
    fn change(&self, version: Version, change: impl FnOnce(Option<T>) -> T) -> Option<T> {
        let (entries, forgotten) = &mut *self.set(version).lock();
        let own = entries.iter().flatten().position(|(of, _)| *of == version);
        entries[..=own.unwrap_or(WAYS - 1)].rotate_right(1);
        let earlier = entries[0].filter(|(of, _)| *of == version).map(|(_, note)| note);
        let replaced = entries[0].replace((version, change(earlier))).filter(|(of, _)| *of != version);
        *forgotten = replaced.map_or(0, |(of, _)| of.time()).max(*forgotten);
        earlier
    }

    fn find(&self, version: Version) -> Option<T> {
        self.set(version).lock().0.iter().flatten().find(|(of, _)| *of == version).map(|(_, note)| *note)
    }

    fn set(&self, version: Version) -> &CacheSet<T> {
        &self.0[version.hash64() as usize % self.0.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::UptimeMs as Ms;

    #[test]
    fn decision_is_found_only_for_its_write() {
        let recent = Recent::default();
        let (mine, other) = (Version::new(5, 1), Version::new(5, 2));
        assert_eq!([recent.begin(mine), recent.begin(mine)], [None, Some(Decision::Open)]);
        recent.record_decision(mine, Decision::Deferred);
        assert_eq!(
            [recent.begin(mine), recent.begin(mine)],
            [Some(Decision::Deferred), Some(Decision::Open)]
        );
        recent.record_decision(mine, Decision::Granted);
        assert_eq!(recent.begin(mine), Some(Decision::Granted));
        assert_eq!(recent.begin(other), None);
    }

    #[test]
    fn evicted_decision_is_reported_as_forgotten() {
        let (recent, first) = (Recent::default(), Version::new(5, 1));
        let collides = |other: &Version| std::ptr::eq(recent.decided.set(*other), recent.decided.set(first));
        let mut colliding = (1..100 * CAPACITY).map(|number| first.nth(number)).filter(collides);
        recent.begin(first);
        recent.record_decision(first, Decision::Granted);
        colliding.by_ref().take(WAYS - 1).for_each(|collision| assert_eq!(recent.begin(collision), None));
        assert_eq!(recent.decided.find(first), Some(Decision::Granted));
        assert_eq!(recent.may_have_forgotten(first), None);
        let collision = colliding.next().unwrap();
        recent.begin(collision);
        assert_eq!([first, collision].map(|write| recent.may_have_forgotten(write).is_some()), [true, false]);
    }

    #[test]
    fn write_is_ordered_before_later_compatible_writes() {
        let recent = Recent::default();
        let [seen, unseen, put, create, update, next, last] =
            [1, 5, 6, 7, 8, 9, 10].map(|time| Version::new(time, 1));
        recent.record_write(put, BaseVersion::Unconditional, Ms(100));
        recent.record_write(create, BaseVersion::evaluated_against(None), Ms(100));
        recent.record_write(update, BaseVersion::evaluated_against(Some(seen)), Ms(100));
        recent.record_write(put, BaseVersion::Unconditional, Ms(200));
        recent.record_write(next, BaseVersion::evaluated_against(Some(update)), Ms(100));
        recent.record_write(last, BaseVersion::evaluated_against(Some(put)), Ms(100));
        let before = |greater| [seen, unseen].map(|write| recent.before(greater, write, Ms(100)).unwrap());
        assert!(before(put).iter().all(|version| version.is_some_and(|version| version < put)));
        assert_eq!((before(create), before(update)), ([None, None], [Some(seen), None]));
        assert_eq!(before(next), before(update), "its base version was committed without seeing the write");
        assert_eq!(before(last), before(put));
        assert_eq!(recent.before(put, seen, Ms(101)), Ok(None), "the newer version arrived first");
        assert_eq!(recent.before(unseen, seen, Ms(0)), Err(Unknown));
        recent.record_decision(update, Decision::Indeterminate);
        assert_eq!(
            before(next),
            [Some(seen), Some(update.previous(unseen))],
            "the conditional write was never granted"
        );
    }
}
