//! Changes the eviction policy of a store that has entries.
//!
//! Invariant: from the change on, no entry is evicted that the new policy protects.

use shoal_types::{EvictionPolicy, Position};

use super::Store;

impl Store {
    /// Returns the eviction policy.
    pub fn policy(&self) -> EvictionPolicy {
        self.budget.policy()
    }

    /// Changes it, and returns whether it was another. The entries that are there count under the
    /// old one until [`Store::refile`] has visited them.
    pub fn set_policy(&self, policy: EvictionPolicy) -> bool {
        let mut cursor = self.refile_cursor.lock();
        let has_changed = self.budget.set_policy(policy);
        if has_changed {
            *cursor = Position::first_of(0);
        }
        has_changed
    }

    /// Applies a changed policy to the next LRU list. Returns `false` if none was left.
    pub fn refile(&self) -> bool {
        let mut cursor = self.refile_cursor.lock();
        let Some(position) = *cursor else {
            return false;
        };
        let (number, next_shard) = position.shard(self.shards());

        let mut shard = self.lock(number);
        *cursor = shard.list_after(position).or(next_shard);
        shard.refile(position);
        true
    }
}
