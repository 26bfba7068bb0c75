//! The texts of scripts, by tenant and SHA-1, for `EVALSHA`.
//!
//! A client may send `SCRIPT LOAD` to one node and `EVALSHA` to another. A loaded script therefore
//! goes to all members, a joining node copies the loaded scripts, and a node asks the others before
//! it replies `NOSCRIPT`. A hash determines its text, so there is nothing to keep consistent.
//!
//! Invariant: eviction takes from the largest partition. Neither another tenant nor scripts that
//! are built at run time can push out a few loaded scripts.

use std::collections::BTreeMap;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::lua::sha1;
use crate::types::wire;

/// The memory for the scripts of all tenants.
pub(super) const BYTES_MAX: usize = 2 << 20;
/// What a script takes besides its text. It also keeps the list of all scripts within one frame.
const OVERHEAD_BYTES: usize = 512;

/// A request about the receiver's scripts. The reply is a list of scripts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScriptRequest {
    /// Stores a script.
    Store(Script),
    /// Asks for the script of a tenant that has this SHA-1.
    Find(String, String),
    /// Removes the scripts of a tenant.
    Flush(String),
    /// Asks for all scripts that came from `SCRIPT LOAD`.
    Loaded,
}

/// A script in the cache.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Script {
    pub(crate) tenant: String,
    /// Whether the script came from `SCRIPT LOAD`, and not from `EVAL`.
    pub(crate) is_loaded: bool,
    #[serde(with = "wire::value")]
    pub(crate) source: Bytes,
    #[serde(skip)]
    pub(crate) reach: Reach,
}

/// Where the calls of a script at this node have run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reach {
    /// None has been tried in the slot of its declared keys.
    #[default]
    Unknown,
    /// All have stayed in that slot.
    DeclaredSlot,
    /// One has left it, but the last has needed no transaction.
    Varying,
    /// The last has needed a transaction.
    Cluster,
}

impl Script {
    pub(crate) fn new(tenant: String, is_loaded: bool, source: Bytes) -> Script {
        Script {
            tenant,
            is_loaded,
            source,
            reach: Reach::Unknown,
        }
    }
}

/// The scripts of one node, partitioned by tenant and by [`Script::is_loaded`].
#[derive(Default)]
pub(crate) struct Cache(Mutex<BTreeMap<String, [Partition; 2]>>);

struct Partition {
    scripts: LruCache<String, Script>,
    bytes: usize,
}

impl Default for Partition {
    fn default() -> Partition {
        Partition {
            scripts: LruCache::unbounded(),
            bytes: 0,
        }
    }
}

impl Cache {
    /// Serves a request from another node, or from this one.
    pub(super) fn handle(&self, request: ScriptRequest) -> Vec<Script> {
        match request {
            ScriptRequest::Store(script) => self.insert(script),
            ScriptRequest::Flush(tenant) => _ = self.0.lock().remove(&tenant),
            ScriptRequest::Find(tenant, sha) => {
                return self.get(&tenant, &sha).into_iter().collect();
            }
            ScriptRequest::Loaded => {
                let tenants = self.0.lock();
                return tenants
                    .values()
                    .flat_map(|[_, loaded]| &loaded.scripts)
                    .map(|(_, script)| script.clone())
                    .collect();
            }
        }
        Vec::new()
    }

    pub(crate) fn insert(&self, script: Script) {
        let (sha, mut tenants) = (sha1(&script.source), self.0.lock());
        let partition =
            &mut tenants.entry(script.tenant.clone()).or_default()[usize::from(script.is_loaded)];
        if partition.scripts.get(&sha).is_some() {
            return;
        }

        partition.bytes += OVERHEAD_BYTES + script.source.len();
        // Copy the text, because it may be a slice of a large request.
        partition.scripts.put(
            sha,
            Script {
                source: Bytes::copy_from_slice(&script.source),
                ..script
            },
        );

        while tenants
            .values()
            .flatten()
            .map(|partition| partition.bytes)
            .sum::<usize>()
            > BYTES_MAX
            && let Some(largest) = tenants
                .values_mut()
                .flatten()
                .max_by_key(|partition| partition.bytes)
            && let Some((_, evicted)) = largest.scripts.pop_lru()
        {
            largest.bytes -= OVERHEAD_BYTES + evicted.source.len();
        }
    }

    pub(crate) fn get(&self, tenant: &str, sha: &str) -> Option<Script> {
        self.0
            .lock()
            .get_mut(tenant)?
            .iter_mut()
            .rev()
            .find_map(|partition| partition.scripts.get(sha).cloned())
    }

    /// Notes where a call of a script has run.
    pub(crate) fn note_reach(&self, tenant: &str, sha: &str, reach: Reach) {
        for partition in self.0.lock().get_mut(tenant).into_iter().flatten() {
            if let Some(script) = partition.scripts.peek_mut(sha) {
                script.reach = match (script.reach, reach) {
                    (Reach::Varying | Reach::Cluster, Reach::DeclaredSlot) => Reach::Varying,
                    _ => reach,
                };
            }
        }
    }

    /// The number of scripts of all tenants, or only of `tenant`.
    pub(crate) fn len(&self, tenant: Option<&str>) -> usize {
        let tenants = self.0.lock();
        let counted = tenants
            .iter()
            .filter(|(name, _)| tenant.is_none_or(|tenant| tenant == *name));
        counted
            .flat_map(|(_, partitions)| partitions)
            .map(|partition| partition.scripts.len())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_scripts_evicts_only_its_own_partition() {
        let cache = Cache::default();
        let insert = |tenant: &str, is_loaded, source: String| {
            cache.insert(Script::new(tenant.into(), is_loaded, source.into()));
        };
        insert("a", true, "kept".into());
        for number in 0..100 {
            insert("a", false, format!("{number:60000}"));
            insert("b", true, format!("{number:60000}"));
        }
        assert!(
            cache.get("a", &sha1(b"kept")).is_some() && cache.get("b", &sha1(b"kept")).is_none()
        );
        assert_eq!(cache.len(None), 1 + BYTES_MAX / (60_000 + OVERHEAD_BYTES));
    }
}
