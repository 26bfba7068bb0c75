//! The workload of client tracking. Each node has a client that caches the keys of the other clients.
//!
//! Invariant: once its node has returned another value than the cached one, the client gets an
//! invalidation within [`STALE_MS_MAX`]. That holds in any fault, unless the node itself is down. What
//! the node returns is checked by the other clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep, timeout};

use super::{KEYS, Workload, now_ms};
use crate::client::{Connection, Failure, TIMEOUT};

/// See "Waiting" in `docs/guarantees.md`.
pub(crate) const STALE_MS_MAX: u64 = 1_200;
const PAUSE_MS: std::ops::Range<u64> = 10..100;

/// A tracking connection, and the values that it has read.
pub(crate) struct LocalCache {
    connection: Connection,
    pub(crate) values: BTreeMap<String, String>,
}

impl LocalCache {
    /// `options` are those of `CLIENT TRACKING ON`.
    pub(crate) async fn open(node: SocketAddr, options: &str) -> Result<LocalCache, Failure> {
        let mut cache = LocalCache {
            connection: Connection::open(node).await?,
            values: BTreeMap::new(),
        };
        let tracking = format!("CLIENT TRACKING ON {options}");
        match cache.call(&["HELLO 3", tracking.trim()]).await? {
            reply if reply == "+OK" => Ok(cache),
            reply => Err(Failure::Unknown(reply)),
        }
    }

    /// Reads a key into the cache, unless the node fails.
    pub(crate) async fn load(&mut self, key: &str) -> Result<(), Failure> {
        let value = self.call(&[&format!("GET {key}")]).await?;
        if !value.starts_with('-') {
            self.values.insert(key.into(), value);
        }
        Ok(())
    }

    /// Returns the last reply, and applies the invalidations that precede it.
    pub(crate) async fn call(&mut self, commands: &[&str]) -> Result<String, Failure> {
        let replies = timeout(TIMEOUT, self.connection.pipeline(commands)).await;
        let mut replies = replies.map_err(|_| Failure::Unknown("no reply".into()))??;
        for invalidated in self.connection.invalidated.drain(..) {
            match invalidated {
                Some(key) => drop(self.values.remove(&key)),
                None => self.values.clear(),
            }
        }
        Ok(replies.pop().unwrap_or_default().concat())
    }
}

impl Workload {
    pub(super) async fn cache_locally(self: Rc<Workload>, node: usize, mut random: StdRng) {
        while now_ms() < self.until_ms {
            if self.is_started(node) {
                // A client whose connection ends empties its cache.
                let _ = self.use_local_cache(node, &mut random).await;
            }
            sleep(Duration::from_millis(PAUSE_MS.end)).await;
        }
    }

    async fn use_local_cache(&self, node: usize, random: &mut StdRng) -> Result<(), Failure> {
        let (options, before_untracked) = match random.random_ratio(1, 4) {
            true => ("BCAST PREFIX k", "PING"),
            false => ("OPTOUT", "CLIENT CACHING NO"),
        };
        let opened = timeout(TIMEOUT, LocalCache::open(self.address(node), options)).await;
        let mut cache = opened.map_err(|_| Failure::NotSent)??;

        let mut stale_since = BTreeMap::<String, u64>::new();
        while now_ms() < self.until_ms + STALE_MS_MAX {
            let pinged_ms = now_ms();
            cache.call(&["PING"]).await?;
            stale_since.retain(|key, _| cache.values.contains_key(key));
            if let Some((key, since_ms)) = stale_since.iter().find(|(_, since_ms)| {
                pinged_ms > **since_ms + STALE_MS_MAX
                    && (self.injected.borrow()).was_up(node, **since_ms, now_ms())
            }) {
                let node = node + 1;
                self.fail(format!(
                    "old value in a local cache: {key} at node{node} ({options}), since {since_ms} ms"
                ));
                return Ok(());
            }

            let key = format!("k{}", random.random_range(0..KEYS));
            if cache.values.contains_key(&key) {
                let read = format!("GET {key}");
                let current = cache.call(&[before_untracked, &read]).await?;
                let cached = cache.values.get(&key);
                if !current.starts_with('-') && cached.is_some_and(|own| *own != current) {
                    stale_since.entry(key).or_insert_with(now_ms);
                }
            } else {
                cache.load(&key).await?;
            }
            stale_since.retain(|key, _| cache.values.contains_key(key));
            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        }
        Ok(())
    }
}
