//! `--eviction-policy`, which the store applies and the views carry.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Which entries a full store evicts. The names and meanings are those of Redis'
/// `maxmemory-policy`. A stricter policy is greater.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum EvictionPolicy {
    /// Evicts the least recently used entries.
    #[default]
    AllKeysLru,
    /// Evicts the least recently used entries that have a TTL.
    VolatileLru,
    /// Evicts nothing.
    NoEviction,
}

impl EvictionPolicy {
    /// All policies, in order.
    pub const ALL: [EvictionPolicy; 3] = [
        EvictionPolicy::AllKeysLru,
        EvictionPolicy::VolatileLru,
        EvictionPolicy::NoEviction,
    ];

    /// Whether an entry may be evicted, given whether it has a TTL.
    #[must_use]
    pub fn evicts(self, has_ttl: bool) -> bool {
        match self {
            EvictionPolicy::AllKeysLru => true,
            EvictionPolicy::VolatileLru => has_ttl,
            EvictionPolicy::NoEviction => false,
        }
    }
}

impl fmt::Display for EvictionPolicy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            EvictionPolicy::AllKeysLru => "allkeys-lru",
            EvictionPolicy::VolatileLru => "volatile-lru",
            EvictionPolicy::NoEviction => "noeviction",
        })
    }
}

impl FromStr for EvictionPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<EvictionPolicy, &'static str> {
        EvictionPolicy::ALL
            .into_iter()
            .find(|policy| policy.to_string().eq_ignore_ascii_case(text.trim()))
            .ok_or("expected allkeys-lru, volatile-lru or noeviction")
    }
}
