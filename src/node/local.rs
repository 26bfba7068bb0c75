//! The values that `/internal/cache` has put at a node that does not own their keys.
//!
//! Invariant: no other API reads them, and they never leave this node.

use lru::LruCache;

use super::operation::{Operation, first_page};
use crate::replication_driver::{Outcome, Refusal};
use crate::runtime::NodeClock;
use crate::store::cost_of;
use crate::types::{Entry, Key, Version};

/// The memory of the table. The latest value stays even if it is larger.
const BYTES_MAX: usize = 1 << 20;

pub(super) struct LocalTable {
    entries: LruCache<Key, Entry>,
    bytes: usize,
    version_time: u64,
    clock: NodeClock,
}

impl LocalTable {
    pub(super) fn new(clock: NodeClock) -> LocalTable {
        LocalTable {
            entries: LruCache::unbounded(),
            bytes: 0,
            version_time: 0,
            clock,
        }
    }

    pub(super) fn apply(&mut self, operation: &Operation) -> Result<Outcome, Refusal> {
        let now = self.clock.uptime_ms();
        let current = self
            .entries
            .get(operation.key())
            .filter(|entry| !entry.is_expired(now));
        let version = current.map(|entry| entry.version);

        match operation {
            Operation::Get(_) => Ok(first_page(current.cloned())),
            Operation::Put(key, new, condition) => {
                condition
                    .check(version)
                    .map_err(Refusal::PreconditionFailed)?;
                self.version_time =
                    (self.version_time + 1).max(Version::first_at(self.clock.wall()).time());
                let version = Version::new(self.version_time, 0);
                // A copy, because the original holds the memory of its request.
                let value = new.value.to_vec().into();
                self.insert(
                    key,
                    Entry {
                        value,
                        ..new.clone().into_entry(version, now)
                    },
                );
                Ok(Outcome::Stored {
                    version,
                    degraded: false,
                })
            }
            Operation::Delete(key, condition) => {
                condition
                    .check(version)
                    .map_err(Refusal::PreconditionFailed)?;
                self.remove(key);
                Ok(Outcome::Deleted {
                    found: version.is_some(),
                    degraded: false,
                })
            }
            Operation::Run(_) | Operation::Watch(_) | Operation::Probe(..) => Err(
                Refusal::Invalid("a program can run only at the primary".into()),
            ),
        }
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.bytes -= self
            .entries
            .pop(key)
            .map_or(0, |entry| cost_of(key, &entry));
    }

    fn insert(&mut self, key: &Key, entry: Entry) {
        self.remove(key);
        self.bytes += cost_of(key, &entry);
        while self.bytes > BYTES_MAX
            && let Some((key, entry)) = self.entries.pop_lru()
        {
            self.bytes -= cost_of(&key, &entry);
        }
        self.entries.put(key.clone(), entry);
    }
}
