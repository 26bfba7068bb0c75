//! The client of one node: for what is asked of that node and of no other.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;
use tokio::time::Instant;

use super::answer::Received;
use super::call::{Call, JSON, WriteOptions};
use super::connections::Connections;
use super::write::Deleted;
use super::{Access, Cluster, Diagnosis, EventStream, Health, Hit, Result};

/// How many calls of one client the node gets at a time.
const CONNECTIONS: usize = 8;

/// A client of one node. It reads and writes all keys of the cluster through that node.
///
/// ```
/// # use shoal_client::{Access, ClientError, NodeClient};
/// # shoal::server::example(async |address| {
/// let node = NodeClient::new(&address, &Access::default());
/// assert_eq!(node.health().await?.status, "healthy");
/// assert!(node.why_not_ready().await?.is_empty(), "another node may be stopped now");
/// # Ok::<(), ClientError>(())
/// # });
/// ```
pub struct NodeClient {
    connections: Connections,
    timeout: Duration,
}

impl NodeClient {
    /// A client of the node at `address`, `host:port`. It connects on first use. Each call may take 5 s.
    #[must_use]
    pub fn new(address: impl AsRef<str>, access: &Access) -> NodeClient {
        let connections = Connections::new(address.as_ref(), access, CONNECTIONS);
        NodeClient { connections, timeout: Duration::from_secs(5) }
    }

    /// The same client, with another time for each call.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> NodeClient {
        NodeClient { timeout, ..self }
    }

    /// The address of the node.
    #[must_use]
    pub fn address(&self) -> &str {
        self.connections.address()
    }

    /// Reads a key. `None` if it has no value.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn get(&self, key: &str) -> Result<Option<Hit>> {
        self.call(&Call::get(key)).await?.hit()
    }

    /// Stores a value with a media type. Without a TTL, it does not expire.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn put(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        content_type: &str,
        ttl: Option<Duration>,
    ) -> Result<()> {
        let options = WriteOptions { ttl, content_type: Some(content_type.into()), condition: None };
        self.call(&Call::put(key, value.into(), &options)?).await?.success()?;
        Ok(())
    }

    /// Removes a key, and tells whether it had a value. If the node closes a kept connection before it answers, the call is made
    /// again, and may then return false although it removed the value.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn delete(&self, key: &str) -> Result<bool> {
        self.call(&Call::delete(key, None)?).await?.json::<Deleted>().map(|deleted| deleted.found)
    }

    /// The cluster as the node sees it.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn cluster(&self) -> Result<Cluster> {
        self.read("/admin/cluster").await?.json()
    }

    /// The node's health. A node that is stopping also gives a [`Health`], not an error.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn health(&self) -> Result<Health> {
        self.read("/api/v1/health").await?.probe()
    }

    /// Succeeds if the node's process is alive. Needs no token.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn alive(&self) -> Result<()> {
        self.read("/livez").await?.success()?;
        Ok(())
    }

    /// Why the node is not ready: it has not joined, it leaves, or some entries lack a copy. Empty if it is ready. Needs no
    /// token.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn why_not_ready(&self) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Readiness {
            reasons: Vec<String>,
        }
        self.read("/readyz").await?.probe::<Readiness>().map(|readiness| readiness.reasons)
    }

    /// How many slots have an owner that may lack entries that the node holds.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn under_replicated_slots(&self) -> Result<u64> {
        #[derive(Deserialize)]
        struct Metrics {
            migration_stats: Moves,
        }
        #[derive(Deserialize)]
        struct Moves {
            under_replicated_slots: u64,
        }
        let metrics = self.read("/admin/metrics").await?.json::<Metrics>()?;
        Ok(metrics.migration_stats.under_replicated_slots)
    }

    /// What may be wrong at the node, and its settings that have to be those of the others.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn diagnose(&self) -> Result<Diagnosis> {
        self.read("/admin/diagnosis").await?.json()
    }

    /// Has the node leave the cluster. It hands over its entries, and its process ends. Returns the node's name.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn leave(&self) -> Result<String> {
        self.command("/admin/cluster/leave").await
    }

    /// Has the node read its settings, secrets, certificates and keys again. Returns the node's name.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError). If a setting or a file is unusable, nothing changes.
    pub async fn reload(&self) -> Result<String> {
        self.command("/admin/reload").await
    }

    async fn command(&self, path: &str) -> Result<String> {
        #[derive(Deserialize)]
        struct Done {
            node_id: String,
        }
        let answer = self.call(&Call::new(Method::POST, path, JSON)).await?;
        answer.json::<Done>().map(|done| done.node_id)
    }

    /// The cluster's events from now on, beginning with a snapshot. They take their own connection.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn events(&self) -> Result<EventStream> {
        EventStream::open(&self.connections, Instant::now() + self.timeout).await
    }

    async fn read(&self, path: &str) -> Result<Received> {
        self.call(&Call::new(Method::GET, path, JSON)).await
    }

    /// Sends a request and reads the whole response, whatever its status.
    async fn call(&self, call: &Call) -> Result<Received> {
        let deadline = Instant::now() + self.timeout;
        self.connections.exchange(call, deadline, deadline).await
    }
}
