//! Cache-aside loading with request coalescing: concurrent misses for the same key on one client
//! compute the value only once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{Client, ClientError};

/// The values that `get_or_insert_with` is currently computing, by key.
#[derive(Default)]
pub(super) struct Loads(Mutex<HashMap<Box<str>, Arc<OnceCell<Bytes>>>>);

/// One caller's handle to the computation of a key's value. Concurrent callers for the same key
/// share one computation.
struct Load<'a> {
    loads: &'a Loads,
    key: &'a str,
    value: Arc<OnceCell<Bytes>>,
}

impl Loads {
    fn join<'a>(&'a self, key: &'a str) -> Load<'a> {
        let value = self.0.lock().entry(key.into()).or_default().clone();
        Load {
            loads: self,
            key,
            value,
        }
    }
}

impl Drop for Load<'_> {
    /// Removes the key from the in-progress map if its value has been computed, or if this is the
    /// last caller waiting for it.
    fn drop(&mut self) {
        let mut in_progress = self.loads.0.lock();
        // A reference count of 2 means that no other caller is waiting: the map holds one reference
        // and `self` holds the other.
        let is_finished = self.value.initialized() || Arc::strong_count(&self.value) == 2;
        if is_finished
            && in_progress
                .get(self.key)
                .is_some_and(|value| Arc::ptr_eq(value, &self.value))
        {
            in_progress.remove(self.key);
        }
    }
}

impl Client {
    /// Reads a key, or computes and stores its value on a miss.
    ///
    /// Concurrent misses for the same key on this client and its clones share a single call to
    /// `compute`. If that call fails, the next waiting caller runs its own `compute`. If the
    /// cluster is unreachable, the value is still computed and returned.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// # async fn render() -> Result<String, ClientError> { Ok("<h1>Hello</h1>".into()) }
    /// let ttl = Duration::from_secs(60);
    /// let page = cache.get_or_insert_with("page:home", ttl, async || render().await).await?;
    /// assert_eq!(page, "<h1>Hello</h1>");
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// Returns any error from `compute`, and any non-transient [`ClientError`] (for example, if the
    /// key is too long).
    pub async fn get_or_insert_with<V, E>(
        &self,
        key: &str,
        ttl: impl Into<Option<Duration>>,
        compute: impl AsyncFnOnce() -> Result<V, E>,
    ) -> Result<Bytes, E>
    where
        V: Into<Bytes>,
        E: From<ClientError>,
    {
        if let Some(value) = self.find(key).await? {
            return Ok(value);
        }
        let load = self.loads().join(key);
        let value = load.value.get_or_try_init(|| async {
            // Check the cache again, because another caller may have stored the value since the
            // first lookup.
            if let Some(value) = self.find(key).await? {
                return Ok(value);
            }
            let value: Bytes = compute().await?.into();
            match self.put(key, value.clone()).ttl(ttl).await {
                Err(error) if !error.is_transient() => Err(error.into()),
                _ => Ok(value),
            }
        });
        value.await.cloned()
    }

    /// Reads a key, treating transient errors as a miss.
    async fn find(&self, key: &str) -> Result<Option<Bytes>, ClientError> {
        match self.get(key).await {
            Ok(hit) => Ok(hit.map(|hit| hit.value)),
            Err(error) if error.is_transient() => Ok(None),
            Err(error) => Err(error),
        }
    }
}
