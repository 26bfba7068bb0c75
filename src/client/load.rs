//! Cache-aside loading, and waiting for keys. Of all callers that miss a key, the one with its
//! lease computes the value. Those of one client also share one request for the lease.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::call::Call;
use super::{Client, ClientError, Hit, Version};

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
    /// Of all callers that miss the key, in any process, one runs `compute` and the others wait for
    /// its value. If it fails or is canceled, the next caller runs its own `compute`. So does each
    /// caller that has waited for two leases.
    ///
    /// The value is returned but not stored if the key is written, deleted or flushed meanwhile, if
    /// it takes longer than [`ClientConfig::fill_lease`](crate::ClientConfig::fill_lease), or if the
    /// cluster is unreachable.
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
            let lease = match self.fill(key).await {
                Ok(Fill::Found(value)) => return Ok(value),
                Ok(Fill::Leased(lease)) => Some(lease),
                Err(error) if !error.is_transient() => return Err(error.into()),
                Ok(Fill::Held) | Err(_) => None,
            };

            let value: Bytes = compute().await?.into();
            if let Some(lease) = lease {
                lease.store(value.clone(), ttl.into()).await?;
            }
            Ok(value)
        });
        value.await.cloned()
    }

    /// Reads a key as soon as it exists. Returns `None` if it is still absent after `timeout`, which
    /// is rounded up to whole seconds.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let waiting = cache.wait_for("report", Duration::from_secs(60));
    /// let (report, _) = tokio::try_join!(waiting, cache.put("report", "done").into_future())?;
    /// assert_eq!(report.map(|hit| hit.value), Some("done".into()));
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn wait_for(&self, key: &str, timeout: Duration) -> Result<Option<Hit>, ClientError> {
        // A node holds each read only briefly.
        let started = Instant::now();
        loop {
            let left = timeout.saturating_sub(started.elapsed());
            let hit = self.call(&Call::get(key).waiting(left)?).await?.hit()?;
            if hit.is_some() || started.elapsed() >= timeout {
                return Ok(hit);
            }
        }
    }

    /// Reads a key, treating transient errors as a miss.
    async fn find(&self, key: &str) -> Result<Option<Bytes>, ClientError> {
        match self.get(key).await {
            Ok(hit) => Ok(hit.map(|hit| hit.value)),
            Err(error) if error.is_transient() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Takes the lease on a key, or waits for the caller that has it. The first attempt does not wait,
    /// so that it can use a pooled connection.
    ///
    /// It waits for two leases: if the first holder dies, the second needs its time too.
    async fn fill(&self, key: &str) -> Result<Fill, ClientError> {
        let lease = self.config().fill_lease;
        let started = Instant::now();
        let mut wait = Duration::ZERO;
        loop {
            let response = self.call(&Call::fill(key, lease).waiting(wait)?).await?;
            match (response.version(), response.hit()?) {
                (_, Some(hit)) => return Ok(Fill::Found(hit.value)),
                (Ok(version), None) => {
                    return Ok(Fill::Leased(Lease {
                        client: self.clone(),
                        key: key.into(),
                        version: Some(version),
                    }));
                }
                (Err(_), None) => {}
            }

            wait = (2 * lease + Duration::from_secs(1)).saturating_sub(started.elapsed());
            if wait.is_zero() {
                return Ok(Fill::Held);
            }
        }
    }
}

/// What a caller that has missed a key finds next.
enum Fill {
    Found(Bytes),
    Leased(Lease),
    /// Other callers have had the lease throughout the wait.
    Held,
}

/// The right to fill a key. Dropping it unused passes it on to the next caller.
struct Lease {
    client: Client,
    key: Box<str>,
    /// `None` once it has been used.
    version: Option<Version>,
}

impl Lease {
    /// Stores a value, unless the key has changed or the cluster is unreachable.
    async fn store(mut self, value: Bytes, ttl: Option<Duration>) -> Result<(), ClientError> {
        let Some(version) = &self.version else {
            return Ok(());
        };
        let put = self.client.put(&self.key, value).ttl(ttl);
        match put.if_version(version).await {
            Ok(_) | Err(ClientError::PreconditionFailed(_)) => self.version = None,
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let (Some(version), Ok(runtime)) = (self.version.take(), Handle::try_current()) {
            let (client, key) = (self.client.clone(), std::mem::take(&mut self.key));
            // If this fails, the lease expires.
            runtime.spawn(async move { _ = client.delete(&key).if_version(&version).await });
        }
    }
}
