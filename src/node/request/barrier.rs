//! Flush barriers. While a flush is in progress, a barrier blocks conditional writes to the keys being
//! flushed; see [`super::flush`].

use std::collections::BTreeSet;

use parking_lot::Mutex;

use super::message::FlushRound;
use crate::types::{Key, Scope, UptimeMs, Version};

/// The maximum time for which a barrier blocks conditional writes. A flush adds the barrier in its first
/// round and removes it in its second. If the barrier expires in between, the flush must start over.
pub(super) const BARRIER_MS: u64 = 1000;

/// The barriers that block conditional writes during a flush, each with its expiry time. There is one barrier
/// for each flush in progress.
#[derive(Debug, Default)]
pub(crate) struct FlushBarriers(Mutex<Vec<(FlushRound, UptimeMs)>>);

impl FlushBarriers {
    /// Adds a barrier in the first round of a flush. Removes the barrier in the second round, or when the
    /// flush is aborted.
    pub(super) fn update(&self, round: FlushRound, now: UptimeMs) {
        let mut barriers = self.0.lock();
        barriers.retain(|(barrier, until)| barrier.id != round.id && now < *until);
        barriers.extend(
            (round.version.is_none() && !round.scopes.is_empty()).then_some((round, now + BARRIER_MS)),
        );
    }

    pub(super) fn scopes(&self, now: UptimeMs) -> BTreeSet<Scope> {
        let barriers = self.0.lock();
        barriers
            .iter()
            .filter(|(_, until)| now < *until)
            .flat_map(|(round, _)| round.scopes.clone())
            .collect()
    }

    /// Whether a barrier currently blocks conditional writes to the key.
    pub(crate) fn blocks(&self, key: &Key, now: UptimeMs) -> bool {
        self.any_covers(key, now, |_| true)
    }

    /// Whether `version` may be that of a flush of the key whose second round has yet to reach this node.
    pub(crate) fn expects(&self, key: &Key, version: Version, now: UptimeMs) -> bool {
        self.any_covers(key, now, |id| id.node() == version.node() && id < version)
    }

    fn any_covers(&self, key: &Key, now: UptimeMs, has_id: impl Fn(Version) -> bool) -> bool {
        let barriers = self.0.lock();
        let active = barriers.iter().filter(|(round, until)| now < *until && has_id(round.id));
        active.flat_map(|(round, _)| &round.scopes).any(|scope| scope.covers(key.as_bytes()))
    }
}
