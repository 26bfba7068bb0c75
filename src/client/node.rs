//! A client for requests that must go to one specific node.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;
use tokio::time::Instant;

use super::call::{Call, JSON, WriteOptions};
use super::connections::ConnectionPool;
use super::response::RawResponse;
use super::write::Deleted;
use super::{Access, Cluster, Diagnosis, EventStream, Health, Hit, Result};

/// Maximum number of concurrent calls per client.
const CONNECTIONS: usize = 8;

/// A client for a single node. It can read and write any key in the cluster through that node.
///
/// ```
/// # use shoal_client::{Access, ClientError, NodeClient};
/// # shoal::server::example(async |address| {
/// let node = NodeClient::new(&address, &Access::default());
/// assert_eq!(node.health().await?.status, "healthy");
/// assert!(node.why_not_ready().await?.is_empty(), "safe to stop another node");
/// # Ok::<(), ClientError>(())
/// # });
/// ```
pub struct NodeClient {
    connections: ConnectionPool,
    timeout: Duration,
}

impl NodeClient {
    /// Creates a client for the node at `address` (`host:port`). Connects on first use. The default
    /// call timeout is 5 s.
    #[must_use]
    pub fn new(address: impl AsRef<str>, access: &Access) -> NodeClient {
        let connections = ConnectionPool::new(address.as_ref(), access, CONNECTIONS);
        NodeClient {
            connections,
            timeout: Duration::from_secs(5),
        }
    }

    /// Sets the timeout for each call.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> NodeClient {
        NodeClient { timeout, ..self }
    }

    /// Returns the node's address.
    #[must_use]
    pub fn address(&self) -> &str {
        self.connections.address()
    }

    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn get(&self, key: &str) -> Result<Option<Hit>> {
        self.call(&Call::get(key)).await?.hit()
    }

    /// Reads the page of a collection that starts at `cursor`; see [`Hit::next_cursor`]. As with
    /// `SSCAN`, the pages have every member that is present from the first to the last.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError). The node refuses the cursor of a list whose items
    /// have moved.
    pub async fn get_page(&self, key: &str, cursor: u64) -> Result<Option<Hit>> {
        self.call(&Call::get_page(key, cursor)).await?.hit()
    }

    /// Stores a value with a media type. Without a TTL, the value does not expire.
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
        let options = WriteOptions {
            ttl,
            content_type: Some(content_type.into()),
            condition: None,
        };
        self.call(&Call::put(key, value.into(), &options)?)
            .await?
            .success()?;
        Ok(())
    }

    /// Deletes a key and returns whether it existed.
    ///
    /// If the node closes a pooled connection before responding, the request is retried. The result
    /// may then be `false` even though this call deleted the key.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn delete(&self, key: &str) -> Result<bool> {
        self.call(&Call::delete(key, None)?)
            .await?
            .json::<Deleted>()
            .map(|deleted| deleted.found)
    }

    /// Returns the node's view of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn cluster(&self) -> Result<Cluster> {
        self.read("/admin/cluster").await?.json()
    }

    /// Returns the node's health. This call succeeds even if the node is shutting down; the
    /// returned [`Health`] shows its state.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn health(&self) -> Result<Health> {
        self.read("/api/v1/health").await?.probe()
    }

    /// Succeeds if the node's process is alive. Requires no API key.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn alive(&self) -> Result<()> {
        self.read("/livez").await?.success()?;
        Ok(())
    }

    /// Returns the reasons why the node is not ready, or an empty list if it is ready. Requires no
    /// API key.
    ///
    /// A node is not ready in these cases:
    /// - It is joining or leaving.
    /// - It does not serve all of the slots that it owns.
    /// - It holds an under-replicated slot.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn why_not_ready(&self) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Readiness {
            reasons: Vec<String>,
        }
        self.read("/readyz")
            .await?
            .probe::<Readiness>()
            .map(|readiness| readiness.reasons)
    }

    /// Returns the number of under-replicated slots: those that this node holds, and whose in-sync
    /// replicas differ from their owners in the ring.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn under_replicated_slots(&self) -> Result<u64> {
        #[derive(Deserialize)]
        struct Metrics {
            migration_stats: MigrationStats,
        }
        #[derive(Deserialize)]
        struct MigrationStats {
            under_replicated_slots: u64,
        }
        let metrics = self.read("/admin/metrics").await?.json::<Metrics>()?;
        Ok(metrics.migration_stats.under_replicated_slots)
    }

    /// Returns the node's diagnostic report: the problems that it has detected, and the settings
    /// that must be identical on all nodes.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn diagnose(&self) -> Result<Diagnosis> {
        self.read("/admin/diagnosis").await?.json()
    }

    /// Asks the node to hand off its entries, leave the cluster and exit. Returns the node's ID.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn leave(&self) -> Result<String> {
        self.command("/admin/cluster/leave").await
    }

    /// Declares the nodes gone for which this one waits, and returns their IDs. Replies can be wrong
    /// if one of them still runs.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError). The node refuses if it waits for none.
    pub async fn force(&self) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Forced {
            gone: Vec<String>,
        }
        let call = Call::new(Method::POST, "/admin/cluster/force", JSON);
        let response = self.call(&call).await?;
        response.json::<Forced>().map(|forced| forced.gone)
    }

    /// Reloads the node's configuration, secrets, certificates and API keys. Returns the node's ID.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError). If any setting or file is invalid, nothing is
    /// changed.
    pub async fn reload(&self) -> Result<String> {
        self.command("/admin/reload").await
    }

    async fn command(&self, path: &str) -> Result<String> {
        #[derive(Deserialize)]
        struct Done {
            node_id: String,
        }
        let response = self.call(&Call::new(Method::POST, path, JSON)).await?;
        response.json::<Done>().map(|done| done.node_id)
    }

    /// Subscribes to cluster events on a dedicated connection. The first event is a snapshot of the
    /// cluster.
    ///
    /// # Errors
    /// See [`ClientError`](super::ClientError).
    pub async fn events(&self) -> Result<EventStream> {
        EventStream::open(
            &self.connections,
            "/admin/events",
            Instant::now() + self.timeout,
        )
        .await
    }

    async fn read(&self, path: &str) -> Result<RawResponse> {
        self.call(&Call::new(Method::GET, path, JSON)).await
    }

    /// Sends a request and reads the full response, regardless of its status code.
    async fn call(&self, call: &Call) -> Result<RawResponse> {
        let deadline = Instant::now() + self.timeout + call.wait;
        self.connections.exchange(call, deadline, deadline).await
    }
}
